//! Facts about this run of the agent.

use std::time::Duration;

use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::members::ready::Search;

/// The time and the circumstances of the agent's start.
#[derive(Debug)]
pub(super) struct ThisRun {
    /// The time of the agent's start.
    pub at: Time,
    /// The search for a first member.
    pub search: Search,
    /// True if the configuration names members to join.
    pub has_seeds: bool,
    /// True if members were alive in the last run.
    pub remembers: bool,
    /// The name of the timing profile.
    pub profile: String,
}

impl ThisRun {
    /// Describes a start at this moment. `seeks` is true if there are members to join, from the configuration or the
    /// last run.
    pub fn now(seeks: bool, has_seeds: bool, profile: String) -> ThisRun {
        ThisRun {
            at: clock::now(),
            search: Search::new(seeks),
            has_seeds,
            remembers: false,
            profile,
        }
    }

    /// Describes a start that happened `age` ago, with members to join.
    #[cfg(test)]
    pub fn ago(age: Duration, has_seeds: bool) -> ThisRun {
        ThisRun {
            at: clock::now() - age,
            ..ThisRun::now(true, has_seeds, String::new())
        }
    }

    /// The time since the start.
    pub fn uptime(&self) -> Duration {
        clock::now().since(self.at)
    }
}
