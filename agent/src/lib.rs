//! The Fyrd daemon and its command line: everything in the `fyrd` binary that the library does not need.
//!
//! This crate has no stable API: programs use `fyrd`.

#[cfg(unix)]
mod accounts;
pub mod checks;
pub mod cli;
mod cpu_time;
pub mod daemon;
pub mod definition;
pub mod dns;
pub mod events;
pub mod go;
mod hidden_keys;
pub mod http;
pub mod listen;
#[cfg(test)]
#[path = "../../runtime/src/logged.rs"]
mod logged;
mod look_alike;
mod pattern;
pub mod rpc;
mod sandbox;
pub mod scripts;
mod secret;
mod suggest;
pub mod templates;
mod unreadable;
