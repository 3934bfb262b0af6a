//! The agent as a process: its start and exit, its log, and its use of the host.

mod devices;
mod file_owner;
mod leave;
mod lifecycle;
mod logs;
mod memory;
mod overload;
mod service_manager;
mod signal_mask;
mod syslog;
