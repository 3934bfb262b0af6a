//! The agent's start, reload and shutdown, with the signals and the service manager that control them.
//!
//! A *leave* announces to the cluster that this host is going away; an agent that stops without one is
//! declared failed. A host is *out of service* while its tags mark it as drained or not ready, so that load
//! balancers send it no traffic.
//!
//! See [`crate::daemon`] for the terms *node* and *driver*.

mod boot;
mod file_limit;
mod first_checks;
mod predecessor;
mod reload;
pub(super) mod run;
pub mod service_manager;
mod service_wait;
mod shutdown;
pub mod signals;
mod startup;
