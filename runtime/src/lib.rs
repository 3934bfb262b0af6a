//! Runs a Fyrd node on tokio: its sockets, clock, snapshot and host keys.
//!
//! The `fyrd` library and the agent share this crate. It has no stable API: programs use `fyrd`.

pub mod address;
pub mod blocking;
pub mod build;
pub mod clock;
pub mod driver;
pub mod go;
pub mod host_keys;
pub mod instance;
pub mod key_recovery;
pub mod keys;
pub mod log_throttle;
#[cfg(test)]
mod logged;
pub mod members;
pub mod panics;
pub mod problem;
pub mod queue;
pub mod seeds;
pub mod snapshot;
pub mod survey;
