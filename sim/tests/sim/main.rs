//! Whole clusters in the simulator. A test that takes more than a CPU second has `#[ignore = "slow"]`, and runs with
//! `tests/run slow`.

mod absence;
mod address;
mod bursts;
mod campaign;
mod checkers;
mod churn;
mod crossing;
mod cut;
mod encryption;
mod evidence;
mod guests;
mod home;
mod host_keys;
mod hostile;
mod inside;
mod islands;
mod lost;
mod membership;
mod memory;
mod minority;
mod moves;
mod needs;
mod neighbours;
mod order;
mod queries;
mod quorums;
mod ranges;
mod repair;
mod replay;
mod restarts;
mod rotation;
mod senders;
mod serf;
mod silence;
mod sites;
mod soak;
mod spread;
mod stalls;
mod traces;
mod trouble;
mod tunnels;
mod unready;
mod weaknesses;

use std::time::Duration;

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}
