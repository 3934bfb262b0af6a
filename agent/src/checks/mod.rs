//! Health checks: commands that tell whether this host is ready for traffic (docs/checks.md).

mod runner;
mod spec;
mod state;

pub use runner::{Checks, Host, Report};
pub use spec::{CHECKS_MAX, Spec};
pub use state::{BOOTING, MANY, State, tag};
