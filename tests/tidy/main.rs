//! What keeps the repository readable: its pointers lead somewhere, and its rooms stand in one order. And the libraries keep
//! what they have released.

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
mod surface;
