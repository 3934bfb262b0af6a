//! Facts about this run of the agent.

use std::time::Duration;

use fyrd_core::time::Time;
use fyrd_runtime::clock;

/// The time and the circumstances of the agent's start.
#[derive(Debug)]
pub(super) struct ThisRun {
    /// The time of the agent's start.
    pub at: Time,
    /// The name of the timing profile.
    pub profile: String,
}

impl ThisRun {
    /// The time since the start.
    pub fn uptime(&self) -> Duration {
        clock::now().since(self.at)
    }
}
