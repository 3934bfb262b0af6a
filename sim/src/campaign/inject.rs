//! Injects the faults of a plan. Most faults last until a later injection of the same kind ends them.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Role, Run, Trouble};
use crate::{Disk, HostId, Power};
use fyrd_core::serf::Command;

impl Run {
    pub(super) fn inject(&mut self, trouble: Trouble) {
        match trouble {
            Trouble::Loss => {
                let loss = self.rng.random_range(0.0..0.3);
                self.world.net.links.change_all(|link| link.loss = loss);
            }
            Trouble::Disorder => {
                let share = self.rng.random_range(0.0..0.3);
                self.world.net.links.change_all(|link| {
                    link.duplicate = share;
                    link.reorder = share;
                });
            }
            Trouble::Damage => {
                let share = self.rng.random_range(0.0..0.1);
                self.world.net.links.change_all(|link| link.corrupt = share);
            }
            Trouble::SmallMtu => {
                let mtu = *[700, 1200, usize::MAX]
                    .choose(&mut self.rng)
                    .unwrap_or(&usize::MAX);
                self.world.net.links.change_all(|link| link.mtu = mtu);
            }
            Trouble::EventBursts => self.send_event_burst(),
            Trouble::OneWayCuts => self.cut_one_way(),
            Trouble::Partition => self.partition(),
            Trouble::Stalls => self.toggle_stall(),
            Trouble::ClockJumps => self.jump_some_clock(),
            Trouble::Crashes => self.toggle_crash(),
            Trouble::BlockedIo => self.toggle_blocked_io(),
            Trouble::SlowDisks => {
                let takes = Duration::from_millis(self.rng.random_range(1..400));
                self.toggle_disk_fault(Disk::Slow(takes));
            }
            Trouble::HungDisks => self.toggle_disk_fault(Disk::Hangs),
            Trouble::FullDisks => self.toggle_disk_fault(Disk::Fails),
            Trouble::Churn => self.add_or_remove_host(),
            Trouble::Restarts => self.restart_some_host(),
            Trouble::Blackouts if self.rng.random_range(0..4) > 0 => {}
            Trouble::Blackouts => self.restart_all_hosts(),
            Trouble::Stops => self.stop_and_restart(),
            Trouble::ForceLeaves => self.force_leave(),
            Trouble::GatewayOutages => self.toggle_gateway(),
            Trouble::Roaming => self.move_some_guest(),
            Trouble::Renumbering => self.renumber_some_host(),
            Trouble::Travel => self.toggle_nat(),
            Trouble::AddressOutages => self.toggle_outage(),
            Trouble::SiteLinks | Trouble::SiteOutages | Trouble::GatewayLinks
                if self.rng.random_range(0..3) > 0 =>
            {
                self.heal()
            }
            Trouble::GatewayLinks => self.isolate_gateway(),
            Trouble::SiteLinks => self.cut_site_link(),
            Trouble::SiteOutages => self.isolate_site(),
        }
    }

    fn cut_one_way(&mut self) {
        let from = self.rng.random_range(0..self.hosts.len());
        let to = self.rng.random_range(0..self.hosts.len());
        match self.rng.random_range(0..3) {
            0 => self.heal(),
            _ => {
                self.log(format!("{from} does not reach {to}"));
                self.world.net.links.cut_one_way(self.hosts[from], self.hosts[to]);
            }
        }
    }

    fn partition(&mut self) {
        match self.rng.random_range(0..3) {
            0 => {
                let (one, other) = self.hosts.split_at(self.rng.random_range(1..self.hosts.len()));
                self.world.net.links.partition(one, other);
            }
            _ => self.heal(),
        }
    }

    fn toggle_stall(&mut self) {
        if let Some(host) = self.random_host(Power::Frozen)
            && self.rng.random_range(0..3) > 0
        {
            self.world.thaw(host);
        } else if let Some(host) = self.random_host(Power::Up) {
            self.world.freeze(host);
        }
    }

    fn jump_some_clock(&mut self) {
        let by = Duration::from_millis(self.rng.random_range(100..60_000));
        if let Some(host) = self.random_host(Power::Up) {
            self.log(format!("the clock of {} jumps by {by:?}", host.0));
            self.world.jump_clock(host, by);
        }
    }

    fn toggle_crash(&mut self) {
        if let Some(host) = self.random_host(Power::Down)
            && self.rng.random()
        {
            self.start(host);
        } else if let Some(host) = self.random_host(Power::Up) {
            // The worst moment for a crash is just after the host has sent a message that its disk
            // does not have yet.
            if self.plan.remembers && self.is_active_member(host) && self.rng.random() {
                self.send_random_command(host);
                let pause = Duration::from_millis(self.rng.random_range(1..500));
                self.watch.run_for(&mut self.world, pause);
            }
            self.world.crash(host);
        }
    }

    fn toggle_blocked_io(&mut self) {
        let blocked = self
            .hosts
            .iter()
            .copied()
            .find(|&id| self.world.host(id).is_blocked());
        if let Some(host) = blocked
            && self.rng.random_range(0..3) > 0
        {
            self.world.unblock_io(host);
        } else if let Some(host) = self.random_host(Power::Up) {
            self.world.block_io(host);
        }
    }

    fn add_or_remove_host(&mut self) {
        let may_grow = self.hosts.len() < self.plan.hosts.len() && self.has_current_key();
        if self.rng.random() && may_grow {
            let host = self.add_host();
            self.start(host);
        } else if let Some(host) = self.random_host(Power::Up) {
            self.world.command(host, Command::Leave);
        }
    }

    fn move_some_guest(&mut self) {
        let guests = self.hosts_where(|run, host| run.plan_of(host).is_guest());
        if let Some(&guest) = guests.choose(&mut self.rng) {
            self.put_behind_nat(guest);
        }
    }

    fn cut_site_link(&mut self) {
        let [one, other] = [(); 2].map(|()| self.some_site());
        if one != other {
            let [one, other] =
                [one, other].map(|site| self.hosts_where(|run, host| run.plan_of(host).site == site));
            self.world.net.links.partition(&one, &other);
        }
    }

    fn isolate_site(&mut self) {
        let site = self.some_site();
        let (inside, outside): (Vec<HostId>, Vec<HostId>) = self
            .hosts
            .iter()
            .partition(|&&host| self.plan_of(host).site == site);
        if !outside.is_empty() {
            self.world.net.links.partition(&inside, &outside);
            self.world.net.links.set_hairpin(site, false);
        }
    }

    fn random_host(&mut self, power: Power) -> Option<HostId> {
        // Where the first host is everyone's seed, it is never taken down.
        let others = self.hosts.iter().copied().skip(usize::from(!self.plan.is_plain));
        let fitting: Vec<HostId> = others
            .filter(|&host| self.world.host(host).power() == power)
            .collect();
        fitting.choose(&mut self.rng).copied()
    }

    /// The site of a random host, so that large sites are hit more often and empty ones never.
    fn some_site(&mut self) -> usize {
        self.plan.hosts[self.rng.random_range(0..self.hosts.len())].site
    }

    /// Kills the process of a host, or cuts its power. Only the first refuses connections afterwards.
    pub(super) fn take_down(&mut self, host: HostId) {
        self.watch.look(&mut self.world);
        if self.rng.random() {
            self.world.crash(host);
        } else {
            self.world.vanish(host);
        }
    }

    /// Restarts a host within seconds. Now and then another host goes down first and comes back afterwards,
    /// so that the snapshot lists a member that has just failed.
    fn restart_some_host(&mut self) {
        let candidate = self.random_host(Power::Up);
        let other = if candidate.is_some() && self.rng.random_range(0..3) == 0 {
            candidate
        } else {
            None
        };
        if let Some(other) = other {
            self.take_down(other);
            self.run_random_time(2000..10_000);
        }

        if let Some(host) = self.random_host(Power::Up) {
            self.take_down(host);
            self.run_random_time(1..3000);
            self.start(host);
        }

        if let Some(other) = other {
            self.run_random_time(1..3000);
            self.start(other);
        }
    }

    fn restart_all_hosts(&mut self) {
        let mut running = self.hosts_where(|run, host| run.world.host(host).power() != Power::Down);
        for &host in &running {
            self.take_down(host);
        }
        self.run_random_time(1..60_000);
        running.shuffle(&mut self.rng);
        for host in running {
            self.start(host);
            self.run_random_time(1..3000);
        }
    }

    /// Stops a host as Ctrl-C does, or one time in eight all hosts in turn, and starts them again.
    fn stop_and_restart(&mut self) {
        let mut hosts = self.hosts_where(Run::is_active_member);
        hosts.shuffle(&mut self.rng);
        if !self.rng.random_ratio(1, 8) {
            hosts.truncate(1);
        }

        for &host in &hosts {
            self.leave_and_stop(host);
        }
        self.run_random_time(1..20_000);
        hosts.shuffle(&mut self.rng);
        for host in hosts {
            self.world.host_mut(host).config.rejoin_after_leave = true;
            self.start(host);
            self.world.host_mut(host).config.rejoin_after_leave = false;
            self.run_random_time(1..3000);
        }
    }

    pub(super) fn leave_and_stop(&mut self, host: HostId) {
        self.world.command(host, Command::Leave);
        self.run_random_time(3000..7000);
        self.world.stop(host);
    }

    /// Runs `force-leave`, one time in four for a live member, which must refute it. Does nothing during a key
    /// rotation, which would continue without that host and lock it out.
    fn force_leave(&mut self) {
        if !self.hosts_where(Run::is_leading).is_empty() {
            return;
        }

        let power = if self.rng.random_range(0..4) == 0 {
            Power::Up
        } else {
            Power::Down
        };
        let subject = self.random_host(power);
        let others = self.hosts_where(|run, host| run.is_active_member(host) && Some(host) != subject);

        if let Some((subject, &host)) = subject.zip(others.choose(&mut self.rng)) {
            let name = self.world.host(subject).name().to_owned();
            let prune = self.rng.random();
            self.log(format!("{} forces {name} to leave, prune: {prune}", host.0));
            self.world.command(host, Command::ForceLeave { name, prune });
        }
    }

    /// Stops a gateway that runs, or starts one that is down.
    fn toggle_gateway(&mut self) {
        let gateways = self.hosts_where(|run, host| host.0 != 0 && run.plan_of(host).role == Role::Gateway);
        let Some(&gateway) = gateways.choose(&mut self.rng) else {
            return;
        };
        match self.world.host(gateway).power() {
            Power::Down => self.start(gateway),
            Power::Up if self.is_active_member(gateway) && self.rng.random_range(0..3) == 0 => {
                self.world.command(gateway, Command::Leave);
            }
            Power::Up | Power::Frozen => self.take_down(gateway),
        }
    }

    /// Gives a random host a bad disk, or repairs its disk.
    fn toggle_disk_fault(&mut self, disk: Disk) {
        let bad = |id: &HostId| self.world.disk(*id) != Disk::Swift;
        let bad: Vec<HostId> = self.hosts.iter().copied().filter(bad).collect();
        match bad.choose(&mut self.rng) {
            Some(&host) if self.rng.random() => self.world.set_disk(host, Disk::Swift),
            _ => {
                if let Some(host) = self.random_host(Power::Up) {
                    self.world.set_disk(host, disk);
                }
            }
        }
    }
}
