//! Whole clusters in the simulator. A test that takes more than a CPU second has `#[ignore = "slow"]`, and runs with
//! `tests/run slow`.

mod address;
mod address_changes;
mod bursts;
mod campaign;
mod checkers;
mod churn;
mod cluster_merging;
mod coalescing;
mod cross_site_gossip;
mod encryption;
mod event_traffic;
mod expired_queries;
mod gossip;
mod guest_load;
mod guests;
mod host_keys;
mod hostile;
mod hub_outages;
mod isolation;
mod known_serf_bugs;
mod membership;
mod minority;
mod nat_detection;
mod old_events;
mod once_jobs;
mod order;
mod order_after_restart;
mod queries;
mod quiet_outages;
mod quorums;
mod range_digests;
mod reconnection;
mod refused_connections;
mod rejoin_without_seeds;
mod repair;
mod repeated_joins;
mod replay;
mod restarts;
mod rotation;
mod senders;
mod serf;
mod short_outages;
mod site_addresses;
mod site_failure_detection;
mod sites;
mod slow_links;
mod snapshot;
mod soak;
mod stalls;
mod traces;
mod trouble;
mod tunnels;
mod unready;
mod wan_outages;
mod wrong_leaves;

use std::time::Duration;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}
