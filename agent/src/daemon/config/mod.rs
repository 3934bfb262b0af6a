//! Reads the agent's options from flags, environment variables and files.
//!
//! Terms that the files of this directory share (see also docs/configuration.md):
//!
//! * An *option* is a row of the option table in [`options`]. Its *key* is its name in a configuration file.
//! * A *source* of options is the defaults, a configuration file, the environment or the flags.
//! * A *definition* is one event handler, health check or template, given as a string or a JSON object.
//! * A *cause* is a line of advice that is attached to an error.

pub(super) mod addresses;
pub mod decode;
pub mod encode;
pub mod files;
pub(super) mod fingerprint;
pub mod groups;
pub(crate) mod json;
pub mod options;
pub mod paths;
#[cfg(windows)]
pub mod permissions;
pub mod profile;
pub mod schema;
pub(crate) mod secret_files;
pub mod seeds;
mod syntax_hints;
pub mod tags_file;
#[cfg(test)]
mod testing;
pub mod variables;
#[cfg(unix)]
mod world_readable;
