//! Queues the events that a node is asked to send before it has joined (docs/internals/user-events.md#events-at-the-start).
//!
//! Until then its event clock is behind the cluster's, so members would drop an event with its Lamport time
//! as old. The queue is in the snapshot, and the next run continues with it.

use std::collections::VecDeque;
use std::time::Duration;

use tracing::warn;

use super::last_cluster::ClusterMatch;
use crate::serf::context::Context;
use crate::serf::memory::{EarlyEvent, PersistedState, Record};
use crate::serf::{Event, Origin, Timer};
use crate::time::Time;

/// The longest time for which an event waits for the join before this node's own handlers run. It covers two attempts
/// of `-retry-join`.
const LOCAL_WAIT_MAX: Duration = Duration::from_secs(60);

/// The number of events that may wait for the join.
const EARLY_EVENTS_MAX: usize = 256;

/// The longest wait after the first peer has answered, unless an earlier event is known to be missing. An unreachable seed
/// delays the end of the join.
const WAIT_AFTER_FIRST_PEER: Duration = Duration::from_secs(1);

/// An entry of the queue.
#[derive(Debug)]
pub(super) struct QueuedEvent {
    pub event: EarlyEvent,
    /// For a restored event, this is the start of this run.
    queued_at: Time,
    /// The end of the wait for this node's own handlers.
    due_at: Time,
    /// True if an earlier run has accepted the event.
    is_restored: bool,
    /// True while the snapshot must not have the event, because the node is among hosts that it has not recognised.
    is_hidden_from_next_run: bool,
    /// True if several coalescable events with this name are queued, all within one coalescing period.
    is_in_burst: bool,
}

impl QueuedEvent {
    fn record(&self, cx: &mut Context) {
        if !self.is_hidden_from_next_run {
            cx.emit_record(|| Record::EarlyEvent(self.event.clone()));
        }
    }

    /// Returns true if the event must be sent without its coalescing flag: it has waited so long that
    /// receivers could merge it with one submitted more than a period later. A burst keeps the flag, so that
    /// its handler runs once.
    pub fn must_drop_coalesce_flag(&self, cx: &Context) -> bool {
        let serf = &cx.config.profile.serf;
        let is_delayed = self.is_restored
            || cx.now.since(self.queued_at) + serf.user_quiescent_period > serf.user_coalesce_period;
        self.event.coalesce && is_delayed && !self.is_in_burst
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The driver has not turned queueing on. Restored events stay in the snapshot.
    Off,
    /// The node waits for its join.
    Waiting,
    /// The node has joined, or expects no join.
    Ended,
    /// The node has stopped waiting without a join.
    Abandoned,
}

/// The queue of events that wait for the first join.
#[derive(Debug)]
pub(super) struct EarlyEvents {
    phase: Phase,
    started_at: Time,
    first_peer_at: Option<Time>,
    /// The longest wait after the first peer has answered, while an earlier event is missing.
    gap_wait: Option<Duration>,
    /// True if the node knows of other hosts to join. Otherwise it may be the first host of its cluster, and waits no
    /// longer than [`LOCAL_WAIT_MAX`].
    pub expects_peer: bool,
    /// The events in the order in which they were submitted.
    queue: VecDeque<QueuedEvent>,
    /// The number of events that were dropped in this run.
    pub dropped_count: usize,
    /// The Lamport time after those that listeners have seen with the dropped events.
    dropped_ltimes_end: u64,
}

impl EarlyEvents {
    /// Restores the queue of the last run.
    pub fn new(now: Time, persisted: &PersistedState) -> EarlyEvents {
        let mut events = persisted.early_events.clone();
        events.sort_unstable_by_key(|event| event.number);
        let restore = |event| QueuedEvent {
            event,
            queued_at: now,
            due_at: now + LOCAL_WAIT_MAX,
            is_restored: true,
            is_hidden_from_next_run: false,
            is_in_burst: false,
        };
        EarlyEvents {
            phase: Phase::Off,
            started_at: now,
            first_peer_at: None,
            gap_wait: None,
            expects_peer: false,
            queue: events.into_iter().map(restore).collect(),
            dropped_count: 0,
            dropped_ltimes_end: persisted.marks.event.max(1),
        }
    }

    /// Turns queueing on. If the node expects no join, that only releases the restored events.
    pub fn enable(&mut self, expects_join: bool) {
        self.phase = if expects_join {
            Phase::Waiting
        } else {
            Phase::Ended
        };
    }

    /// Returns true if a new event must be queued: for the join, or so that it does not overtake the queued ones.
    pub fn is_queueing(&self, now: Time) -> bool {
        match self.phase {
            Phase::Off => false,
            Phase::Waiting if self.expects_peer || now < self.started_at + LOCAL_WAIT_MAX => true,
            _ => !self.queue.is_empty(),
        }
    }

    /// Queues an event, and records it for the snapshot.
    ///
    /// # Errors
    /// When the queue is full.
    pub fn push(
        &mut self,
        cx: &mut Context,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), String> {
        if self.len() >= EARLY_EVENTS_MAX {
            return Err(format!(
                "{EARLY_EVENTS_MAX} events are already waiting for this agent to join its cluster; make a seed or \
                 member reachable, and send the event again"
            ));
        }

        let event = EarlyEvent {
            number: self.queue.back().map_or(0, |last| last.event.number + 1),
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce,
            is_handled: false,
        };
        cx.emit_record(|| Record::EarlyEvent(event.clone()));
        let is_in_burst = coalesce && self.update_burst(cx, name);
        self.queue.push_back(QueuedEvent {
            event,
            queued_at: cx.now,
            due_at: cx.now + LOCAL_WAIT_MAX,
            is_restored: false,
            is_hidden_from_next_run: false,
            is_in_burst,
        });

        // This long after the start, a join is not imminent, and the local handlers should not lag behind.
        if self.is_waiting() && cx.now >= self.started_at + LOCAL_WAIT_MAX {
            for queued in &mut self.queue {
                queued.due_at = cx.now;
            }
        }
        Ok(())
    }

    /// Notes that another coalescable event with this name arrives. Returns true if it is part of a burst.
    fn update_burst(&mut self, cx: &Context, name: &str) -> bool {
        let coalesces_with = |other: &QueuedEvent| other.event.coalesce && other.event.name == name;
        let period = cx.config.profile.serf.user_coalesce_period;
        let oldest = self.queue.iter().find(|other| coalesces_with(other));
        let is_in_burst =
            oldest.is_some_and(|oldest| !oldest.is_restored && cx.now.since(oldest.queued_at) <= period);
        for other in self.queue.iter_mut().filter(|other| coalesces_with(other)) {
            other.is_in_burst = is_in_burst;
        }
        is_in_burst
    }

    /// Returns true until the node has joined and caught up, or has given up on that.
    pub fn is_waiting(&self) -> bool {
        self.phase == Phase::Waiting
    }

    /// Returns true if queued events wait for an earlier one, which the node must fetch.
    pub fn waits_for_gap(&self) -> bool {
        self.is_waiting() && self.gap_wait.is_some() && !self.queue.is_empty()
    }

    /// Ends the wait if the join is complete, or if the first peer answered long enough ago. `gap_wait` is set while an
    /// earlier event is missing.
    pub fn update_join_progress(
        &mut self,
        now: Time,
        has_peer: bool,
        has_joined: bool,
        gap_wait: Option<Duration>,
    ) {
        self.gap_wait = gap_wait;
        self.first_peer_at = self.first_peer_at.or(has_peer.then_some(now));
        let has_waited = self.end_of_wait().is_some_and(|end| end <= now);
        if self.is_waiting() && ((has_joined && gap_wait.is_none()) || has_waited) {
            self.phase = Phase::Ended;
        }
    }

    /// Makes all events due, because the node is about to stop. If no peer has answered, and the snapshot `is_recording`,
    /// they are left to the next run instead.
    pub fn prepare_for_stop(&mut self, now: Time, is_recording: bool) {
        if self.is_waiting() {
            self.phase = match self.first_peer_at {
                Some(_) => Phase::Ended,
                None if is_recording => return,
                None => Phase::Abandoned,
            };
        }
        for queued in &mut self.queue {
            queued.due_at = now;
        }
    }

    /// Removes the oldest event if it may be sent now. Drops the restored events if they may be another cluster's.
    pub fn pop_sendable(&mut self, cx: &mut Context, cluster: ClusterMatch) -> Option<QueuedEvent> {
        loop {
            let oldest = self.queue.front()?;
            let is_due = oldest.due_at <= cx.now;
            let is_wait_over = match self.phase {
                Phase::Off => return None,
                Phase::Waiting => is_due && !self.expects_peer,
                Phase::Ended | Phase::Abandoned => true,
            };
            let cluster = if oldest.is_restored {
                cluster
            } else {
                ClusterMatch::Same
            };

            match cluster {
                ClusterMatch::Same if is_wait_over => return self.pop_for_sending(cx),
                ClusterMatch::Unknown if is_wait_over && is_due => {
                    // Without a peer, nothing suggests that the node has been moved.
                    if self.first_peer_at.is_none() {
                        return self.pop_for_sending(cx);
                    }
                    self.drop_oldest(cx, "has not recognised the cluster of the run that accepted it");
                }
                ClusterMatch::OtherKey => self.drop_oldest(cx, "has another key now"),
                ClusterMatch::Same | ClusterMatch::Unknown => return None,
            }
        }
    }

    fn pop_for_sending(&mut self, cx: &mut Context) -> Option<QueuedEvent> {
        let oldest = self.pop(cx)?;
        if self.phase != Phase::Ended || (oldest.is_restored && self.first_peer_at.is_none()) {
            warn!(
                target: "serf",
                "Sending user event '{}' before this agent has joined its cluster: members may skip it as old. After \
                 the join, send it again only if they have not handled it",
                oldest.event.name.escape_debug()
            );
        }
        Some(oldest)
    }

    /// Removes the restored events from the snapshot while the node `is_among_strangers`, and stores them again afterwards.
    /// The next run remembers the current members, and would take them for the cluster that the events are meant for.
    pub fn hide_restored_from_next_run(&mut self, cx: &mut Context, is_among_strangers: bool) {
        for queued in self.queue.iter_mut().filter(|queued| queued.is_restored) {
            if std::mem::replace(&mut queued.is_hidden_from_next_run, is_among_strangers)
                == is_among_strangers
            {
                continue;
            }
            if is_among_strangers {
                cx.emit_record(|| Record::ForgetEarlyEvent(queued.event.number));
            } else {
                queued.record(cx);
            }
        }
    }

    /// Returns true if this node's own listeners have had some of the events. Those are the oldest.
    pub fn has_handled_events(&self) -> bool {
        self.phase != Phase::Off && self.queue.front().is_some_and(|oldest| oldest.event.is_handled)
    }

    /// Drops the events that this node has already handled, because they predate its first peer.
    pub fn drop_handled(&mut self, cx: &mut Context) {
        while self.has_handled_events() {
            self.drop_oldest(cx, "has already handled it, and its first peer is a new host");
        }
    }

    /// The Lamport time after those that listeners have seen with the dropped events.
    pub fn dropped_ltimes_end(&self) -> u64 {
        self.dropped_ltimes_end
    }

    /// `reason` is a statement about "this agent", without its subject.
    fn drop_oldest(&mut self, cx: &mut Context, reason: &str) {
        if let Some(oldest) = self.pop(cx) {
            self.dropped_count += 1;
            self.dropped_ltimes_end += u64::from(oldest.event.is_handled);
            warn!(
                target: "serf",
                "Dropping user event '{}', which has waited for the join: this agent {reason}. Send it again if it is \
                 meant for the current members",
                oldest.event.name.escape_debug()
            );
        }
    }

    fn pop(&mut self, cx: &mut Context) -> Option<QueuedEvent> {
        let oldest = self.queue.pop_front()?;
        cx.emit_record(|| Record::ForgetEarlyEvent(oldest.event.number));
        Some(oldest)
    }

    /// Delivers the events that have waited too long to this node's own listeners, and keeps them queued for the cluster.
    /// Listeners see the Lamport times that the events would get at this `clock`, which does not advance.
    pub fn deliver_overdue(&mut self, cx: &mut Context, clock: u64) {
        if self.phase == Phase::Off {
            return;
        }
        for (ltime, queued) in (clock..).zip(&mut self.queue) {
            if queued.event.is_handled || cx.now < queued.due_at {
                continue;
            }
            queued.event.is_handled = true;
            queued.record(cx);
            warn!(
                target: "serf",
                "Handling user event '{}' on this host only: the other members get it once this agent has joined its \
                 cluster and caught up",
                queued.event.name.escape_debug()
            );
            cx.emit_event(Event::User {
                ltime,
                name: queued.event.name.clone(),
                payload: queued.event.payload.clone(),
                coalesce: queued.event.coalesce && !queued.must_drop_coalesce_flag(cx),
                origin: Origin {
                    stamp: cx.now.as_nanos() / 1_000_000,
                    sender: None,
                    sent_at: cx.now,
                },
            });
        }
    }

    /// Sets the timer for the next time at which an event becomes due, or the wait ends.
    pub fn set_timer(&self, cx: &mut Context) {
        if self.phase == Phase::Off || self.queue.is_empty() {
            return;
        }
        let deadlines = self.queue.iter().map(|queued| queued.due_at);
        let deadlines = deadlines.chain(self.end_of_wait());
        if let Some(next) = deadlines.filter(|deadline| cx.now < *deadline).min() {
            cx.timers.set_earliest(next, Timer::EarlyEvents);
        }
    }

    /// Emits a record for each queued event, to fill an empty snapshot.
    pub fn record_all(&self, cx: &mut Context) {
        for queued in &self.queue {
            queued.record(cx);
        }
    }

    pub fn has_events_of_this_run(&self) -> bool {
        self.queue.back().is_some_and(|newest| !newest.is_restored)
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    fn end_of_wait(&self) -> Option<Time> {
        Some(self.first_peer_at? + self.gap_wait.unwrap_or(WAIT_AFTER_FIRST_PEER))
    }
}
