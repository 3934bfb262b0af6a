//! The Fyrd daemon and its command line: everything in the `fyrd` binary that the library does not need.
//!
//! This crate has no stable API: programs use `fyrd`.

#[cfg(unix)]
mod accounts;
mod checks;
pub mod cli;
mod cpu_time;
pub mod daemon;
pub mod definition;
pub mod dns;
mod events;
mod go;
mod hidden_keys;
mod http;
mod listen;
#[cfg(test)]
#[path = "../../runtime/src/logged.rs"]
mod logged;
mod look_alike;
mod pattern;
mod results;
pub mod rpc;
mod sandbox;
mod scripts;
mod secret;
mod status;
mod suggest;
mod templates;
mod unreadable;
