//! Checks of the repository: links, generated pages, the order of modules, and the released public items.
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
mod surface;
