//! Decides when events that are held back are delivered. The first event starts a period, and each event
//! restarts a quiet time. The delivery is due when the period or the quiet time ends.

use std::time::Duration;

use fyrd_core::time::Time;

/// The period and the quiet time of one kind of event.
#[derive(Debug)]
pub(super) struct Window {
    period: Duration,
    quiet: Duration,
    /// The ends of the period and of the quiet time.
    ends: Option<(Time, Time)>,
}

impl Window {
    /// Creates a closed window. With a period of zero, events are due at once.
    pub fn new(period: Duration, quiet: Duration) -> Self {
        Window {
            period,
            quiet: quiet.min(period),
            ends: None,
        }
    }

    /// Notes an event. This opens the window or restarts the quiet time.
    pub fn extend(&mut self, now: Time) {
        let period_ends = self
            .ends
            .map_or(now + self.period, |(period_ends, _)| period_ends);
        self.ends = Some((period_ends, now + self.quiet));
    }

    /// Makes all events due at once.
    pub fn end(&mut self, now: Time) {
        self.ends = Some((now, now));
    }

    /// The time at which the window closes; `None` if it is closed.
    pub fn deadline(&self) -> Option<Time> {
        self.ends
            .map(|(period_ends, quiet_ends)| period_ends.min(quiet_ends))
    }

    /// Closes the window if its time has come. Returns true in that case.
    pub fn close_if_due(&mut self, now: Time) -> bool {
        let due = self.deadline().is_some_and(|deadline| now >= deadline);
        if due {
            self.ends = None;
        }
        due
    }
}
