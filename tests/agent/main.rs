//! Agents as processes, by subject: alone, in clusters, and beside Serf and other programs.
//!
//! They take too long for `cargo test`. `tests/run agent [FILTER...]` runs them.
#![cfg(target_os = "linux")]

mod checks;
mod cli;
mod config;
mod daemon;
mod events;
mod handlers;
mod interfaces;
mod keys;
mod library;
mod manual;
mod membership;
mod monitoring;
mod network;
mod operator_campaign;
mod packages;
mod sick_host;
mod snapshot;
#[path = "../support/mod.rs"]
mod support;
mod templates;
mod windows;
