//! The last phase of encrypted worlds without a theft: hosts reboot cleanly while an operator rotates the key. The
//! leader may have missed their leaves. The rotation may stop, but must lock none of them out.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Role, Run};
use crate::HostId;
use crate::check::SurvivesReboot;
use crate::thief::draw_key;
use fyrd_core::serf::{Command, MemberStatus};

/// The time after the first leave by which all hosts have started again. They have the rest of the rejoin wait to join.
const DOWNTIME_MAX: Duration = Duration::from_secs(100);

/// What happens to the leader while the other hosts leave.
#[derive(Clone, Copy, Debug)]
enum LeaderFault {
    None,
    Offline,
    RestartsAfterwards,
    RebootsFirst,
    RebootsLast,
}

impl Run {
    pub(super) fn rotate_during_reboots(&mut self) {
        if self.has_failed() || self.plan.keys.is_none() || self.plan.theft.is_some() {
            return;
        }
        let Some((leader, rebooting)) = self.choose_leader_and_reboots() else {
            return;
        };

        self.watch.replace(vec![Box::new(SurvivesReboot::default())]);
        let skip = self.names_of_down_hosts();
        let last_boot = self.world.now() + DOWNTIME_MAX;
        self.shut_down_with_leader_fault(leader, &rebooting);
        self.run_random_time(1..15_000);
        let key = draw_key(&mut self.rng);
        self.start_rotation(leader, key, skip, 0);

        for host in rebooting {
            let pause = last_boot.since(self.world.now()).mul_f64(self.rng.random());
            self.watch.run_for(&mut self.world, pause);
            self.start(host);
            self.act_as_operator();
        }
        // The loop ends, because each stage and each rejoin wait has a timeout.
        loop {
            self.run_random_time(1000..3000);
            if !self.is_leading(leader) {
                return;
            }
        }
    }

    /// Chooses a leader, and up to three of its members. Gateways, hosts behind NAT and the common seed stay up, because
    /// a host could otherwise start in time and still be unable to join.
    fn choose_leader_and_reboots(&mut self) -> Option<(HostId, Vec<HostId>)> {
        let mut hosts = self.hosts_where(|run, host| {
            let is_seed = host.0 == 0 && !run.plan.is_plain;
            let is_needed = is_seed || run.plan_of(host).role == Role::Gateway;
            run.is_active_member(host) && !is_needed && !run.world.net.links.is_behind_nat(host)
        });
        hosts.shuffle(&mut self.rng);
        let leader = *hosts
            .iter()
            .find(|&&host| self.plan_of(host).role != Role::Serf)?;

        hosts.retain(|&host| host != leader && self.world.all_see(&[leader], host, MemberStatus::Alive));
        hosts.truncate(self.rng.random_range(1..=3));
        Some((leader, hosts))
    }

    /// Shuts these hosts down. Afterwards the leader is running and connected.
    fn shut_down_with_leader_fault(&mut self, leader: HostId, hosts: &[HostId]) {
        let mut faults = vec![LeaderFault::None, LeaderFault::Offline];
        // Without a snapshot, a restarted leader is new, and knows of no host that has left.
        if self.plan.remembers {
            faults.extend([
                LeaderFault::RestartsAfterwards,
                LeaderFault::RebootsFirst,
                LeaderFault::RebootsLast,
            ]);
        }
        let fault = *faults.choose(&mut self.rng).expect("a fault");
        self.log(format!(
            "{hosts:?} reboot; fault of the leader {}: {fault:?}",
            leader.0
        ));

        match fault {
            LeaderFault::Offline => {
                let others = self.hosts_where(|_, host| host != leader);
                self.world.net.links.partition(&[leader], &others);
            }
            LeaderFault::RebootsFirst => self.shut_down(leader),
            _ => {}
        }
        for &host in hosts {
            self.shut_down(host);
        }
        match fault {
            LeaderFault::RestartsAfterwards => self.world.stop(leader),
            LeaderFault::RebootsLast => self.shut_down(leader),
            _ => {}
        }

        self.run_random_time(1..55_000);
        match fault {
            LeaderFault::None => {}
            LeaderFault::Offline => self.heal(),
            _ => self.start(leader),
        }
    }

    /// Makes a host leave and power off, one time in four between its leave intent and its dead message.
    fn shut_down(&mut self, host: HostId) {
        self.world.host_mut(host).config.rejoin_after_leave = true;
        self.world.command(host, Command::Leave);
        if self.rng.random_ratio(1, 4) {
            self.run_random_time(1..10);
        } else {
            self.run_random_time(3000..7000);
        }
        self.world.vanish(host);
    }
}
