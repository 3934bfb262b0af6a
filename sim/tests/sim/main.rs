//! Whole clusters in the simulator. A test that takes more than a CPU second has `#[ignore = "slow"]`, and runs with
//! `tests/run slow`.

mod campaign;
mod checkers;
mod events;
mod failures;
mod gossip;
mod keys;
mod known_serf_bugs;
mod membership;
mod network;
mod rejoin;
mod support;
mod traces;
