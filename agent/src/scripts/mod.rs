//! Runs the operator's scripts and programs: event handlers, health checks, template commands, and seed
//! commands.
//!
//! A *script* is any such command line, with or without a shell. A *survivor* is a handler script that keeps
//! running after the agent that started it has exited; the next agent process adopts it. An *orphan* is a
//! process that a script has left behind, and that the agent inherits and must reap.

pub mod environment;
#[cfg(unix)]
pub(crate) mod orphans;
pub(crate) mod program;
pub(crate) mod script;
pub mod shell;
pub(crate) mod survivor;
pub(crate) mod tmpdir;
