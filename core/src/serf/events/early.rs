//! Queues the events that a node is asked to send before it has joined (docs/internals/user-events.md#events-at-the-start).
//!
//! Until then its event clock is behind the cluster's, so members would drop an event with its Lamport time
//! as old.

use std::collections::VecDeque;
use std::time::Duration;

use tracing::warn;

use crate::serf::Timer;
use crate::serf::context::Context;
use crate::time::Time;
use crate::wire::UserEvent;

/// The period after the start in which events are queued, and the longest time that each waits for the join.
/// It covers two attempts of `-retry-join`.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(60);

/// The number of events that may wait for the join.
const EARLY_EVENTS_MAX: usize = 256;

/// The longest wait after the first peer has answered, because an unreachable seed delays the end of the
/// join.
const WAIT_AFTER_FIRST_PEER: Duration = Duration::from_secs(1);

/// An event of this node that has no Lamport time yet.
#[derive(Debug)]
pub(super) struct UnstampedEvent {
    pub name: String,
    pub payload: Vec<u8>,
    pub coalesce: bool,
}

impl UnstampedEvent {
    pub fn with_ltime(&self, ltime: u64) -> UserEvent<'_> {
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
    pub event: UnstampedEvent,
    queued_at: Time,
    /// True if several coalescable events with this name are queued, all within one coalescing period.
    is_in_burst: bool,
}

impl EarlyEvent {
    /// Returns true if the event must be sent without its coalescing flag: it has waited so long that
    /// receivers could merge it with one submitted more than a period later. A burst keeps the flag, so that
    /// its handler runs once.
    pub fn must_drop_coalesce_flag(&self, cx: &Context) -> bool {
        let serf = &cx.config.profile.serf;
        let is_delayed =
            cx.now.since(self.queued_at) + serf.user_quiescent_period > serf.user_coalesce_period;
        self.event.coalesce && is_delayed && !self.is_in_burst
    }
}

/// The queue of events that wait for the first join. Queueing is off by default.
#[derive(Debug, Default)]
pub(super) struct EarlyEvents {
    /// The end of the time in which events are queued; `None` once the wait is over.
    queue_until: Option<Time>,
    first_peer_at: Option<Time>,
    /// The events in the order in which they were submitted.
    queue: VecDeque<EarlyEvent>,
    /// True if the wait has ended without a join.
    has_given_up: bool,
}

impl EarlyEvents {
    pub fn start_queueing(&mut self, now: Time) {
        self.queue_until = Some(now + JOIN_WAIT_MAX);
    }

    pub fn is_queueing(&self, now: Time) -> bool {
        self.queue_until.is_some_and(|until| now < until)
    }

    pub fn push(&mut self, cx: &Context, event: UnstampedEvent) {
        let mut is_in_burst = false;
        if event.coalesce {
            let coalesces_with = |other: &EarlyEvent| other.event.coalesce && other.event.name == event.name;
            let period = cx.config.profile.serf.user_coalesce_period;
            let oldest = self.queue.iter().find(|other| coalesces_with(other));
            is_in_burst = oldest.is_some_and(|oldest| cx.now.since(oldest.queued_at) <= period);
            for other in self.queue.iter_mut().filter(|other| coalesces_with(other)) {
                other.is_in_burst = is_in_burst;
            }
        }
        self.queue.push_back(EarlyEvent {
            event,
            queued_at: cx.now,
            is_in_burst,
        });
    }

    /// Ends the wait if the join is complete, or if the first peer answered long enough ago.
    pub fn update_join_progress(&mut self, now: Time, has_peer: bool, has_joined: bool) {
        self.first_peer_at = self.first_peer_at.or(has_peer.then_some(now));
        if has_joined
            || self
                .first_peer_at
                .is_some_and(|first_peer_at| first_peer_at + WAIT_AFTER_FIRST_PEER <= now)
        {
            self.queue_until = None;
        }
    }

    /// Stops waiting for the join: all queued events become due, and new ones are not queued.
    pub fn stop_waiting_for_join(&mut self) {
        self.queue_until = None;
        self.has_given_up = true;
    }

    /// Removes the oldest event if it is due. Otherwise sets the timer for it.
    pub fn pop_due(&mut self, cx: &mut Context) -> Option<EarlyEvent> {
        let deadline = self.queue.front()?.queued_at + JOIN_WAIT_MAX;
        let waits = self.queue_until.is_some();
        if waits && cx.now < deadline && self.len() <= EARLY_EVENTS_MAX {
            let joined = self
                .first_peer_at
                .map_or(deadline, |first_peer_at| first_peer_at + WAIT_AFTER_FIRST_PEER);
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
