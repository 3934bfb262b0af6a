//! Upper bounds on the time that the protocol may take in a healthy network.

use std::time::Duration;

use fyrd_core::swim::formulas::{push_pull_interval, suspicion_bounds};
use fyrd_core::swim::profile::Profile;

/// Timeouts for a healthy network. They follow from the profile.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// The time until all nodes list a dead node as failed. Nodes probe it, perhaps with the worst health
    /// score, and then suspect it for the longest time. A node that misses the gossip learns of the failure
    /// in a push/pull.
    pub detect: Duration,
    /// The time until a live node that was declared dead is alive again in all lists. First the false suspicions end,
    /// then other members dial the node again.
    pub recover: Duration,
    /// The time until a change has reached all nodes. Gossip usually brings it, and push/pulls at the latest.
    pub spread: Duration,
}

impl Timeouts {
    /// The limits for a cluster of `n` nodes.
    pub fn of(profile: &Profile, n: usize) -> Self {
        let (_, suspicion) = suspicion_bounds(
            profile.suspicion_mult,
            profile.suspicion_max_timeout_mult,
            n,
            profile.probe_interval,
        );
        let exchange = push_pull_interval(profile.push_pull_interval, n);
        let slow_probe = profile.probe_interval * profile.awareness_max_multiplier;
        let detect = slow_probe * 2 + suspicion + exchange * 2;
        Timeouts {
            detect,
            recover: detect + profile.serf.reconnect_interval * 6 + exchange * 2,
            spread: exchange * 4,
        }
    }
}
