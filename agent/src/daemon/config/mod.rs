//! Reads the agent's options from flags, environment variables and files.

pub mod decode;
pub mod encode;
pub mod files;
pub(super) mod fingerprint;
pub mod groups;
pub mod mistake;
pub mod options;
pub mod paths;
#[cfg(windows)]
pub mod permissions;
pub mod schema;
pub mod seeds;
#[cfg(unix)]
mod world_readable;
