//! Queues the events that a node is asked to send before it has joined (docs/internals/user-events.md#events-at-the-start).
//!
//! Until then its clock is behind the cluster's, and members would take an event with that stamp for an old one.

use std::collections::VecDeque;
use std::time::Duration;

use tracing::warn;

use crate::serf::Timer;
use crate::serf::context::Context;
use crate::time::Time;
use crate::wire::UserEvent;

/// The time after the start in which events are queued, and the longest time for which one waits for the join. It covers
/// two tries of `-retry-join`.
const START: Duration = Duration::from_secs(60);

/// The number of events that may wait for the join.
const EARLY_EVENTS_MAX: usize = 256;

/// The longest wait after the first peer has answered. A silent seed keeps a join open until its timeout.
const AFTER_FIRST_PEER: Duration = Duration::from_secs(1);

/// An event of this node that has no Lamport time yet.
#[derive(Debug)]
pub(super) struct Unstamped {
    pub name: String,
    pub payload: Vec<u8>,
    pub coalesce: bool,
}

impl Unstamped {
    pub fn stamped(&self, ltime: u64) -> UserEvent<'_> {
        UserEvent {
            ltime,
            name: &self.name,
            payload: &self.payload,
            coalesce: self.coalesce,
        }
    }
}

/// An event that waits for the join.
#[derive(Debug)]
pub(super) struct EarlyEvent {
    pub event: Unstamped,
    accepted: Time,
    /// True if several coalescable events of its name wait, and all were accepted within one coalescing period.
    is_in_burst: bool,
}

impl EarlyEvent {
    /// Returns true if the event has waited so long that coalescing could merge it with one that was sent more than a
    /// period later. A burst stays coalescable, so that its handler runs once.
    pub fn loses_coalescing(&self, cx: &Context) -> bool {
        let serf = &cx.config.profile.serf;
        let is_delayed = cx.now.since(self.accepted) + serf.user_quiescent_period > serf.user_coalesce_period;
        self.event.coalesce && is_delayed && !self.is_in_burst
    }
}

/// The events that wait for the join. The default queues nothing.
#[derive(Debug, Default)]
pub(super) struct EarlyEvents {
    /// The end of the time in which events are queued; `None` once the wait is over.
    until: Option<Time>,
    first_peer: Option<Time>,
    /// The events in the order of their commands.
    queue: VecDeque<EarlyEvent>,
    /// True if the wait has ended without a join.
    has_given_up: bool,
}

impl EarlyEvents {
    pub fn open(&mut self, now: Time) {
        self.until = Some(now + START);
    }

    pub fn is_open(&self, now: Time) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    pub fn push(&mut self, cx: &Context, event: Unstamped) {
        let mut is_in_burst = false;
        if event.coalesce {
            let coalesces_with = |other: &EarlyEvent| other.event.coalesce && other.event.name == event.name;
            let period = cx.config.profile.serf.user_coalesce_period;
            let oldest = self.queue.iter().find(|other| coalesces_with(other));
            is_in_burst = oldest.is_some_and(|oldest| cx.now.since(oldest.accepted) <= period);
            for other in self.queue.iter_mut().filter(|other| coalesces_with(other)) {
                other.is_in_burst = is_in_burst;
            }
        }
        self.queue.push_back(EarlyEvent {
            event,
            accepted: cx.now,
            is_in_burst,
        });
    }

    /// Call this after each input.
    pub fn note_progress(&mut self, now: Time, has_peer: bool, has_joined: bool) {
        self.first_peer = self.first_peer.or(has_peer.then_some(now));
        if has_joined || self.first_peer.is_some_and(|met| met + AFTER_FIRST_PEER <= now) {
            self.until = None;
        }
    }

    /// Makes all events due, and queues no more.
    pub fn give_up(&mut self) {
        self.until = None;
        self.has_given_up = true;
    }

    /// The next event that is due. If it is not due yet, this sets the timer.
    pub fn pop(&mut self, cx: &mut Context) -> Option<EarlyEvent> {
        let deadline = self.queue.front()?.accepted + START;
        let waits = self.until.is_some();
        if waits && cx.now < deadline && self.len() <= EARLY_EVENTS_MAX {
            let joined = self.first_peer.map_or(deadline, |met| met + AFTER_FIRST_PEER);
            cx.timers.set_earliest(deadline.min(joined), Timer::EarlyEvents);
            return None;
        }
        let due = self.queue.pop_front()?;
        if waits || self.has_given_up {
            warn!(
                target: "serf",
                "Sending user event '{}' before this agent has joined its cluster: members may skip it as old, so \
                 send it again after the join",
                due.event.name.escape_debug()
            );
        }
        Some(due)
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }
}
