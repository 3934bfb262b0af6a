//! Detects a series of quick restarts, whose gossip needs no waves (docs/design.md#eager-gossip).
//!
//! A member that restarts before it is suspected only raises its incarnation, which no user sees. Rounds send such
//! updates in fewer and fuller packets.

use crate::swim::Context;
use crate::time::Time;

/// The number of raised incarnations that make a series.
const SERIES: u32 = 3;

/// A series ends after this number of gossip intervals without a raised incarnation.
const SERIES_GAP: u32 = 5;

#[derive(Debug, Default)]
pub struct Restarts {
    count: u32,
    last: Time,
    /// True if a visible change was queued since the last call of [`Restarts::hold`].
    has_change: bool,
    /// The waves of the last visible change may take until this time. No series begins earlier.
    open_until: Time,
}

impl Restarts {
    /// Call this when a member that is listed as alive raises its incarnation.
    pub fn note_raise(&mut self, cx: &Context<'_>) {
        let is_new = cx.now.since(self.last) >= cx.config.profile.gossip_interval * SERIES_GAP;
        if is_new || cx.now < self.open_until {
            self.count = 0;
        }
        (self.count, self.last) = (self.count.saturating_add(1), cx.now);
    }

    /// Call this for any other update about a member.
    pub fn note_change(&mut self) {
        self.has_change = true;
    }

    /// The time until which updates about members get no waves.
    pub fn hold(&mut self, cx: &Context<'_>) -> Time {
        let interval = cx.config.profile.gossip_interval;
        if std::mem::take(&mut self.has_change) {
            (self.count, self.open_until) = (0, cx.now + interval);
        }
        if self.count >= SERIES {
            self.last + interval
        } else {
            Time::ZERO
        }
    }
}
