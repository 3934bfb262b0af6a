//! What keeps the repository readable: its pointers lead somewhere, and its rooms stand in one order. And the libraries keep
//! what they have released.

mod circles;
mod commands;
mod configuration;
mod docs;
mod errors;
mod files;
mod generated;
mod interfaces;
mod limits;
mod manual;
mod packages;
mod picture;
#[cfg(target_os = "linux")]
mod runner;
mod sources;
mod surface;
