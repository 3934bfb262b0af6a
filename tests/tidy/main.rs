//! Checks of the repository: links, generated pages, and the order of modules.
#![cfg(unix)]

mod commands;
mod configuration;
mod cycles;
mod docs;
mod errors;
mod files;
mod generated;
mod interfaces;
mod layers;
mod limits;
mod manual;
mod packages;
#[cfg(target_os = "linux")]
mod runner;
mod sources;
mod spawns;
