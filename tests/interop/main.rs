//! Fyrd beside what others made: the real Serf above all, and clients, balancers, clocks and networks.
#![cfg(target_os = "linux")]

mod addresses;
mod agent_config_against_serf;
mod alerts;
mod autoscaler;
mod balancers;
mod chacha;
mod cli_against_serf;
mod cluster;
mod containers;
mod dns;
mod drain;
mod driver;
mod events;
mod evidence;
mod faults;
mod gateways;
mod handlers;
mod islands;
mod key_rotation;
mod library;
mod lifecycle;
mod manual;
mod mdns;
mod moves;
mod neighbours;
mod once;
mod packages;
mod ping;
mod prometheus;
mod queries;
mod restarts;
mod roaming;
mod rpc;
mod scenario_examples;
mod scenario_handlers;
mod sites;
mod snapshot_cluster;
mod snapshot_serf;
#[path = "../support/mod.rs"]
mod support;
mod syslog;
mod templates;
mod theft;
mod trouble;
mod upgrades;
