//! The agent's log. It takes lines from `tracing`, and passes them to the console, a file, syslog and monitors.

pub mod console;
#[cfg(windows)]
pub mod event_log;
pub(super) mod file;
pub(super) mod form;
mod line;
mod output_thread;
mod printer;
pub(super) mod syslog;
