//! Operators who rotate the cluster's key: one on the first host, and now and then a second one on another host at the
//! same time.

use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_keys::{Key, Keyring};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::plan::KEYS;
use super::{Role, Run};
use crate::check::Finding;
use crate::{HostId, Power};
use fyrd_core::rotation::{LEASE, Plan, REJOIN_WAIT};

/// The new key of the second operator.
pub(super) const SECOND_OPERATOR_KEY: &str = "QEFCQ0RFRkdISUpLTE1OTw==";

/// The progress of the rotation.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    has_begun: bool,
    is_complete: bool,
}

impl Run {
    /// Returns true if an operator knows which key a new host needs.
    pub(super) fn has_current_key(&self) -> bool {
        !self.rotation.has_begun || self.rotation.is_complete
    }

    /// Restarts the hosts that have lost a key change with the current keys, as the warning of the key command advises.
    pub(super) fn update_outdated_keys(&mut self) {
        let is_outdated = |host: &HostId| self.world.host(*host).keys.is_outdated;
        let (outdated, intact): (Vec<HostId>, Vec<HostId>) =
            self.hosts.iter().copied().partition(is_outdated);
        let current = match intact.first() {
            Some(&host) => self.world.host(host).keyring().cloned(),
            None => self.world.config.key.clone().map(Keyring::new),
        };

        for id in outdated {
            let was_running = self.is_active_member(id);
            self.log(format!("{} gets the current keys", id.0));
            self.world.crash(id);
            let host = self.world.host_mut(id);
            host.change_keyring(|ring| ring.clone_from(&current));
            host.keys.is_outdated = false;
            if was_running {
                self.start(id);
            }
        }
    }

    /// The key at the start and the key after the rotation; `None` without encryption.
    pub(super) fn keys(pair: Option<usize>) -> Option<[Key; 2]> {
        Some(KEYS[pair?].map(|text| text.parse().expect("a key")))
    }

    /// Starts rotations during the faults, until one succeeds. Hosts that are down may return, so the operators require
    /// all hosts, and cancel when one leaves.
    pub(super) fn continue_rotation(&mut self) {
        let leaders = self.hosts_where(Run::is_leading);
        let has_left =
            |run: &Run, host| run.world.host(host).power() == Power::Up && !run.is_active_member(host);
        if !self.hosts_where(has_left).is_empty() {
            for host in leaders {
                self.world.cancel_rotations(host);
            }
            return;
        }
        if !leaders.is_empty() || self.rotation.is_complete || self.check_completion(&self.hosts.clone()) {
            return;
        }

        let candidates =
            self.hosts_where(|run, host| run.is_active_member(host) && run.plan_of(host).role != Role::Serf);
        let (Some([_, new]), Some(&first)) = (Run::keys(self.plan.keys), candidates.first()) else {
            return;
        };
        let all = self.hosts.len();
        self.start_rotation(first, new, BTreeSet::new(), all);
        if let Some(&second) = candidates.choose(&mut self.rng)
            && self.rng.random()
        {
            self.world
                .run_for(Duration::from_millis(self.rng.random_range(0..100)));
            self.start_rotation(
                second,
                SECOND_OPERATOR_KEY.parse().expect("a key"),
                BTreeSet::new(),
                all,
            );
        }
    }

    /// Completes the rotation in a network that loses nothing, without the hosts that are down.
    pub(super) fn finish_rotation(&mut self) {
        if self.rotation.is_complete || self.has_failed() {
            return;
        }
        let Some([_, new]) = Run::keys(self.plan.keys) else {
            return;
        };

        self.world.net.links.change_all(|link| link.loss = 0.0);
        let running = self.hosts_where(|run, host| run.world.host(host).power() == Power::Up);
        for &host in &running {
            self.world.cancel_rotations(host);
        }
        // After this time no earlier suspicion is left, so the checkers blame new ones on the rotation.
        let rest = self.timeouts().detect + Duration::from_secs(5);
        self.watch.run_for(
            &mut self.world,
            if self.rotation.has_begun { LEASE } else { rest },
        );

        // A host without a working address accuses nobody, so it goes on listing the hosts that are down.
        let can_lead = |&&host: &&HostId| {
            self.plan_of(host).role != Role::Serf && self.world.node(host).reachability().obstacle().is_none()
        };
        let Some(&leader) = running.iter().find(can_lead) else {
            return;
        };
        self.start_rotation(leader, new, self.names_of_down_hosts(), 0);
        // The loop ends, because each stage has a timeout.
        while self.is_leading(leader) {
            self.watch.run_for(&mut self.world, Duration::from_millis(100));
        }

        let rotation = self.world.host(leader).keys.led.last();
        let last = rotation.and_then(|rotation| rotation.progress.last()).cloned();
        if !rotation.is_some_and(|rotation| rotation.is_done()) || !self.check_completion(&running) {
            self.findings.push(Finding {
                at: self.world.now(),
                promise: "in a clean network a rotation succeeds",
                what: format!("{last:?}"),
            });
            return;
        }

        self.watch.run_for(&mut self.world, Duration::from_secs(10));
        self.send_load();
    }

    pub(super) fn names_of_down_hosts(&self) -> BTreeSet<String> {
        let hosts = self.hosts.iter().map(|&host| self.world.host(host));
        let down = hosts.filter(|host| host.power() == Power::Down);
        down.map(|host| host.name().to_owned()).collect()
    }

    pub(super) fn is_leading(&self, host: HostId) -> bool {
        self.world
            .host(host)
            .keys
            .led
            .iter()
            .any(|rotation| rotation.is_running())
    }

    /// Starts a rotation as `fyrd keys rotate` does with default flags.
    pub(super) fn start_rotation(
        &mut self,
        leader: HostId,
        new: Key,
        skip: BTreeSet<String>,
        least_members: usize,
    ) {
        self.log(format!("{} rotates the key", self.world.host(leader).name()));
        self.rotation.has_begun = true;
        let plan = Plan::Ordinary {
            skip,
            rejoin_wait: REJOIN_WAIT,
            skip_left: false,
        };
        self.world.rotate(leader, plan, new, |rotation| {
            rotation.least_members = least_members
        });
    }

    /// Marks the rotation complete and returns true if these hosts all have only the same new key. Hosts added later
    /// get that key.
    fn check_completion(&mut self, hosts: &[HostId]) -> bool {
        let only = |host: &HostId| {
            let ring = self.world.host(*host).keyring().filter(|ring| ring.len() == 1);
            ring.map(Keyring::primary)
        };
        let key = hosts.first().and_then(only).cloned();
        let is_everywhere = hosts.iter().all(|host| only(host) == key.as_ref());
        self.rotation.is_complete = key.is_some() && is_everywhere && key != self.world.config.key;
        if self.rotation.is_complete {
            self.world.config.key = key;
        }
        self.rotation.is_complete
    }
}
