//! The last phase of some plain worlds: a host is down while others get new disks or names, and then returns with its
//! snapshot. The first time, some of its peers stay as they are. The second time, the whole cluster is rebuilt.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{PLAINTEXT_MARKER, Run};
use crate::HostId;
use crate::check::{CatchesUp, NoOldEvents};
use fyrd_core::serf::Command;

/// How a host goes down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Departure {
    Crash,
    /// It loses its network, sends an event, and is switched off.
    Offline,
    /// A signal: it leaves, and rejoins at its next start.
    Stop,
    /// `fyrd leave`: it stays out until an operator joins it again.
    Leave,
}

impl Run {
    pub(super) fn return_after_reinstalls(&mut self) {
        let mut hosts = self.hosts_where(Run::is_active_member);
        if self.has_failed() || !self.plan.has_reinstalls || hosts.len() < 2 {
            return;
        }

        self.run_until_joined(&hosts);
        self.run_random_time(10_000..20_000);
        self.watch.replace(vec![
            Box::new(CatchesUp::default()),
            Box::new(NoOldEvents::default()),
        ]);
        self.watch.look(&mut self.world);

        for round in [Run::return_to_changed_cluster, Run::return_to_rebuilt_cluster] {
            hosts.shuffle(&mut self.rng);
            for &host in &hosts[..2] {
                self.send_and_wait(host);
            }
            round(self, hosts[0], &hosts[1..]);
            for &host in &hosts[..2] {
                self.send_and_wait(host);
            }
            if self.has_failed() {
                return;
            }
        }
    }

    /// While `away` is down, up to two of the other hosts are reinstalled in turn. The first one stays as it is.
    fn return_to_changed_cluster(&mut self, away: HostId, others: &[HostId]) {
        let departure = self.depart(away, others);
        // A retired host cannot tell a cluster in which half of the names are new from another one
        // (docs/limitations.md#the-receiver-was-new-or-offline).
        let mut renames_left = match departure {
            Departure::Leave => (others.len() - 1) / 2,
            _ => others.len(),
        };
        for &host in others[1..].iter().take(self.rng.random_range(0..=2)) {
            self.take_down(host);
            self.run_random_time(1..60_000);
            let is_renamed = self.rng.random_ratio(1, 3) && renames_left > 0;
            renames_left -= usize::from(is_renamed);
            self.reinstall(host, is_renamed);
            self.world.start(host);
            self.join_manually(host, others[0]);
            self.run_until_joined(others);
        }

        let sender = *others.choose(&mut self.rng).expect("another host");
        self.send_and_wait(sender);
        let has_seed = departure == Departure::Leave || self.rng.random();
        self.return_to(away, others, has_seed);
    }

    /// While `away` is down, all other hosts are reinstalled at once.
    fn return_to_rebuilt_cluster(&mut self, away: HostId, others: &[HostId]) {
        // The snapshot of `away` lists these hosts as failed or left, and the rest as alive.
        let (earlier, later) = others.split_at(self.rng.random_range(0..=others.len()));
        for &host in earlier {
            if self.rng.random() {
                self.leave_and_stop(host);
            } else {
                self.take_down(host);
            }
        }
        self.run_random_time(1..90_000);
        self.depart(away, others);
        for &host in later {
            self.take_down(host);
        }

        for (number, &host) in others.iter().enumerate() {
            let is_renamed = number == 1 && self.rng.random_ratio(1, 4);
            self.reinstall(host, is_renamed);
        }
        self.run_random_time(1..60_000);
        for &host in others {
            self.world.start(host);
            self.join_manually(host, others[0]);
        }
        self.run_until_joined(others);
        if self.rng.random() {
            self.send_and_wait(others[0]);
        }

        self.return_to(away, others, true);
        // By now its snapshot has the new install IDs, so only the stored floor holds the old events back.
        if self.rng.random() {
            self.take_down(away);
            self.run_random_time(1..90_000);
            self.return_to(away, others, false);
        }
    }

    fn depart(&mut self, host: HostId, others: &[HostId]) -> Departure {
        let all = [
            Departure::Crash,
            Departure::Offline,
            Departure::Stop,
            Departure::Leave,
        ];
        let departure = *all.choose(&mut self.rng).expect("a departure");
        self.log(format!("{} goes down: {departure:?}", host.0));
        self.world.host_mut(host).config.rejoin_after_leave = departure == Departure::Stop;

        match departure {
            Departure::Crash => self.take_down(host),
            Departure::Offline => {
                self.world.net.links.partition(&[host], others);
                self.send_numbered_event(host);
                self.run_random_time(1000..90_000);
                self.world.vanish(host);
                self.heal();
            }
            Departure::Stop | Departure::Leave => self.leave_and_stop(host),
        }
        departure
    }

    fn reinstall(&mut self, host: HostId, is_renamed: bool) {
        if is_renamed {
            let name = format!("{}-renamed", self.world.host(host).name());
            self.log(format!("{} is renamed to {name}", host.0));
            self.world.rename(host, &name);
        } else {
            self.log(format!("{} gets a new disk", host.0));
            self.world.replace_disk(host);
        }
    }

    fn return_to(&mut self, away: HostId, others: &[HostId], has_seed: bool) {
        self.start(away);
        if has_seed {
            let seed = *others.choose(&mut self.rng).expect("another host");
            self.join_manually(away, seed);
        }
        self.run_until_joined(&[others, &[away]].concat());
    }

    /// Runs until these hosts list each other as alive, and a little longer. If they never do, [`CatchesUp`] reports the
    /// next event.
    fn run_until_joined(&mut self, hosts: &[HostId]) {
        let end = self.world.now() + self.timeouts().recover;
        loop {
            self.watch.run_for(&mut self.world, Duration::from_secs(5));
            if self.world.all_alive(hosts) || self.world.now() >= end {
                break;
            }
            self.act_as_operator();
        }
        self.watch.run_for(&mut self.world, Duration::from_secs(5));
    }

    fn send_and_wait(&mut self, host: HostId) {
        self.send_numbered_event(host);
        let timeouts = self.timeouts();
        self.run_until_stable(timeouts.recover + timeouts.spread * 2);
    }

    fn send_numbered_event(&mut self, host: HostId) {
        self.messages_sent += 1;
        let event = Command::UserEvent {
            name: format!("{PLAINTEXT_MARKER} {}", self.messages_sent),
            payload: Vec::new(),
            coalesce: false,
        };
        self.world.command(host, event);
    }
}
