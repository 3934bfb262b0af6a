//! The timer for coalescing. The first event starts a period, and each event restarts a quiet time. The held
//! events are delivered when either of the two ends.

use std::time::Duration;

use fyrd_core::time::Time;

/// The time window during which events of one kind are held for coalescing.
#[derive(Debug)]
pub(super) struct CoalescingWindow {
    period: Duration,
    quiet_time: Duration,
    /// The ends of the period and of the quiet time; `None` while no events are held.
    deadlines: Option<(Time, Time)>,
}

impl CoalescingWindow {
    /// Creates a closed window. With a period of zero, events are due at once.
    pub fn new(period: Duration, quiet: Duration) -> Self {
        CoalescingWindow {
            period,
            quiet_time: quiet.min(period),
            deadlines: None,
        }
    }

    /// Records the arrival of an event, which opens the window or restarts the quiet time.
    pub fn record_event(&mut self, now: Time) {
        let period_ends = self
            .deadlines
            .map_or(now + self.period, |(period_ends, _)| period_ends);
        self.deadlines = Some((period_ends, now + self.quiet_time));
    }

    /// Makes all events due at once.
    pub fn expire_now(&mut self, now: Time) {
        self.deadlines = Some((now, now));
    }

    /// The time at which the window closes; `None` if it is closed.
    pub fn deadline(&self) -> Option<Time> {
        self.deadlines
            .map(|(period_ends, quiet_ends)| period_ends.min(quiet_ends))
    }

    /// Closes the window if its time has come. Returns true in that case.
    pub fn close_if_due(&mut self, now: Time) -> bool {
        let due = self.deadline().is_some_and(|deadline| now >= deadline);
        if due {
            self.deadlines = None;
        }
        due
    }
}
