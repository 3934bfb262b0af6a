//! Installs, configures, starts and stops the hosts of a walk.

use std::time::Duration;

use rand::RngExt;

use super::{Family, Walk, cluster_key};
use crate::campaign::setup::serf_profile;
use crate::{HostId, OldSnapshot};
use fyrd_core::serf::{Command, RetryJoin, Seeds};

/// The default of `-retry-interval`.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// How long an agent gets to leave before it is stopped.
const LEAVE_TIME: Duration = Duration::from_secs(7);

/// The greatest error of an ordinary wall clock.
const CLOCK_SKEW_MS: i64 = 500;

/// What the operator knows about a host.
#[derive(Debug)]
pub(super) struct Machine {
    pub cluster: usize,
    /// A host that its configuration names besides the seed name of its cluster.
    pub extra_seed: Option<HostId>,
    /// True if it is on the smaller side of the network partition.
    pub is_isolated: bool,
    /// The error of its wall clock while that is right.
    pub clock_skew_ms: i64,
}

impl Walk {
    /// Adds a host that is down and has an empty disk.
    pub(super) fn add_host(&mut self, cluster: usize) -> HostId {
        let is_serf = self.family == Family::OldVersions && self.rng.random();
        let name = format!("h{}", self.world.hosts().count());
        let id = self.world.add(&name);
        self.world.crash(id);
        self.world.replace_disk(id);
        self.world.move_to_cluster(id, cluster, cluster_key(cluster));

        let clock_skew_ms = self.rng.random_range(-CLOCK_SKEW_MS..=CLOCK_SKEW_MS);
        let host = self.world.host_mut(id);
        host.config.records = true;
        host.has_seeds = true;
        host.wall_clock_error_ms = clock_skew_ms;
        if is_serf {
            host.config.profile = serf_profile(self.profile);
            host.keys.is_as_serf = true;
        }

        let machine = Machine {
            cluster,
            extra_seed: None,
            is_isolated: false,
            clock_skew_ms,
        };
        self.machines.insert(id, machine);
        self.apply_partition();
        id
    }

    /// Takes a host out of service for good.
    pub(super) fn scrap(&mut self, host: HostId) {
        self.power_off(host);
        self.world.replace_disk(host);
        self.machines.remove(&host);
    }

    /// Points the seed name of a cluster at these hosts.
    pub(super) fn set_seeds(&mut self, cluster: usize, hosts: &[HostId]) {
        self.log(format!("the seeds of cluster {cluster} are {hosts:?}"));
        self.world.name_hosts(&seed_name(cluster), hosts);
        self.seeds[cluster] = hosts.to_vec();
    }

    pub(super) fn is_seed(&self, host: HostId) -> bool {
        self.seeds[self.machines[&host].cluster].contains(&host)
    }

    pub(super) fn is_serf(&self, host: HostId) -> bool {
        self.world.host(host).config.profile.behaves_as_serf()
    }

    /// Starts a host unless it is running. It may send an event at boot.
    pub(super) fn start(&mut self, host: HostId) {
        self.start_and_join(host, None);
    }

    /// Like [`Walk::start`], and runs `fyrd join` for `peer` before any seed has answered.
    pub(super) fn start_and_join(&mut self, host: HostId, peer: Option<HostId>) {
        if self.is_up(host) {
            return;
        }

        let machine = &self.machines[&host];
        let mut names = vec![seed_name(machine.cluster)];
        names.extend(
            machine
                .extra_seed
                .map(|seed| self.world.host(seed).addr().to_string()),
        );
        self.world.host_mut(host).seeds_hash = hash_seeds(&names);
        self.world.start(host);

        if let Some(peer) = peer {
            self.world.join_without_replay(host, peer);
        }
        let retry = Some(RetryJoin {
            names,
            every: RETRY_INTERVAL,
            max: None,
        });
        let joined = Vec::new();
        self.world.seeds(host, Seeds { joined, retry });

        if self.rng.random_ratio(1, 4) {
            self.send(host);
        }
    }

    pub(super) fn send(&mut self, host: HostId) {
        self.events_sent += 1;
        let event = Command::UserEvent {
            name: format!("e{}", self.events_sent),
            payload: Vec::new(),
            coalesce: false,
        };
        self.world.command(host, event);
    }

    /// Ends a host's agent without a leave, by a crash or a loss of power.
    pub(super) fn power_off(&mut self, host: HostId) {
        if !self.is_up(host) {
            return;
        }
        if self.rng.random() {
            self.world.crash(host);
        } else {
            self.world.vanish(host);
        }
        self.keep_only_what_serf_stores(host);
    }

    /// Lets a host leave and stop. It `rejoins` after a signal, but not after `fyrd leave`.
    pub(super) fn leave(&mut self, host: HostId, rejoins: bool) {
        if !self.is_up(host) {
            return;
        }
        self.world.host_mut(host).config.rejoin_after_leave = rejoins;
        self.world.command(host, Command::Leave);
        self.run_for(LEAVE_TIME);
        self.world.stop(host);
        self.keep_only_what_serf_stores(host);
    }

    fn keep_only_what_serf_stores(&mut self, host: HostId) {
        if self.is_serf(host) && self.world.host(host).config.records {
            self.world.convert_snapshot(host, OldSnapshot::Serf);
        }
    }

    pub(super) fn apply_partition(&mut self) {
        let isolated = self.hosts_where(|walk, host| walk.machines[&host].is_isolated);
        let others = self.hosts_where(|walk, host| !walk.machines[&host].is_isolated);
        self.world.net.links.heal();
        self.world.net.links.partition(&isolated, &others);
    }
}

fn seed_name(cluster: usize) -> String {
    format!("seeds-{cluster}")
}

/// FNV-1a, which is the same in every build.
fn hash_seeds(names: &[String]) -> u64 {
    names.join(" ").bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
