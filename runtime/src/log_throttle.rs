//! Limits how often something is logged.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Decides whether the next log line is allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogThrottle {
    interval: Duration,
    next_allowed_at: Cell<Option<Instant>>,
}

impl LogThrottle {
    /// Creates a throttle that allows one line per interval.
    pub fn new(interval: Duration) -> LogThrottle {
        let next_allowed_at = Cell::new(None);
        LogThrottle {
            interval,
            next_allowed_at,
        }
    }

    /// Returns true if a line may be logged at `now`. The interval then starts again.
    pub fn allows(&self, now: Instant) -> bool {
        let allows = self
            .next_allowed_at
            .get()
            .is_none_or(|next_allowed_at| next_allowed_at <= now);
        if allows {
            self.next_allowed_at.set(Some(now + self.interval));
        }
        allows
    }

    /// Allows the next line immediately.
    pub fn reset(&self) {
        self.next_allowed_at.set(None);
    }
}
