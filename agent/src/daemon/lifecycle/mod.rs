//! Start, reload and shutdown, with the signals and the service manager that control them.

mod boot;
mod file_limit;
mod first_checks;
mod predecessor;
mod reload;
pub mod service_manager;
mod shutdown;
pub mod signals;
pub(super) mod startup;
