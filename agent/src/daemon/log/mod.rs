//! The agent's log. It takes lines from `tracing`, and passes them to the console, a file, syslog and
//! monitors.
//!
//! Terms that the files of this directory share:
//!
//! * The *console* is the agent's standard output. A *sink* is any other output: a file, syslog or the
//!   Windows event log.
//! * A *monitor* is an RPC client that streams the log, such as `fyrd monitor`.
//! * A *headline* is a status line, `==> text`, and a *detail* is an indented line below it. Neither is a log
//!   line.

pub mod console;
#[cfg(windows)]
pub(crate) mod event_log;
pub(super) mod file;
pub(super) mod form;
mod line;
mod output_thread;
mod printer;
mod rate_limit;
pub(super) mod syslog;
