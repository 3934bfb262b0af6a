//! Limits how often something is logged.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Decides whether the next log line is allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogThrottle {
    every: Duration,
    next: Cell<Option<Instant>>,
}

impl LogThrottle {
    /// Creates a pace that allows one line in each interval.
    pub fn new(every: Duration) -> LogThrottle {
        let next = Cell::new(None);
        LogThrottle { every, next }
    }

    /// Returns true if a line may be logged at `now`. The interval then starts again.
    pub fn allows(&self, now: Instant) -> bool {
        let allows = self.next.get().is_none_or(|next| next <= now);
        if allows {
            self.next.set(Some(now + self.every));
        }
        allows
    }

    /// Makes the next line allowed at once.
    pub fn reset(&self) {
        self.next.set(None);
    }
}
