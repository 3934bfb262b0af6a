//! Runs the operator's scripts and programs: event handlers, checks, commands of templates, seeds.

pub mod environment;
#[cfg(unix)]
pub(crate) mod orphans;
pub(crate) mod program;
pub(crate) mod script;
pub mod shell;
pub(crate) mod survivor;
