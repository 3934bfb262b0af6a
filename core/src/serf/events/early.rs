//! Queues the events that a node is asked to send before it has joined (docs/internals/user-events.md#events-at-the-start).
//!
//! Such an event has its stamp, but no Lamport time: the node's event clock is behind the cluster's, so Serf members would
//! drop the event as old. The queue is in the snapshot, and the next run continues with it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use super::cluster_time::millis;
use super::install::Install;
use crate::escape::escaped;
use crate::serf::context::Context;
use crate::serf::memory::{EarlyEvent, PersistedState, Record};
use crate::serf::{Event, EventId, Timer};
use crate::time::Time;
use crate::wire::UserEvent;
use crate::wire::previous::event_hash;

/// The longest time for which an event waits for the join before this node's own handlers run. It covers two attempts
/// of `-retry-join`.
const LOCAL_WAIT_MAX: Duration = Duration::from_secs(60);

/// The number of events that may wait for the join.
const EARLY_EVENTS_MAX: usize = 256;

/// The events of a new install count as sent up to this much later. Its boot event is meant for the hosts that start with it.
const BOOT_ALLOWANCE: Duration = Duration::from_secs(60);

/// The longest wait for the other targets of the join, after the first has answered. They may have a higher event clock.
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
    /// True if several coalescable events with this name are queued, all within one coalescing period.
    is_in_burst: bool,
}

impl QueuedEvent {
    fn record(&self, cx: &mut Context) {
        cx.emit_record(|| Record::EarlyEvent(self.event.clone()));
    }

    /// Returns true if an earlier run has stamped the event up to this cluster time.
    pub fn is_from_before(&self, time: u64) -> bool {
        self.is_restored && self.event.stamp <= time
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
    /// True once the node has met a peer, or knows that it is the only host.
    has_joined: bool,
    /// True if the node knows of other hosts to join. Otherwise it may be the first host of its cluster, and waits no
    /// longer than [`LOCAL_WAIT_MAX`].
    pub expects_peer: bool,
    /// The events in the order in which they were submitted.
    queue: VecDeque<QueuedEvent>,
}

impl EarlyEvents {
    /// Restores the queue of the last run. An event without a stamp gets the cluster time of the snapshot's `last_write`.
    pub fn new(cx: &mut Context, persisted: &PersistedState, last_write: u64) -> EarlyEvents {
        let mut events = persisted.early_events.clone();
        events.sort_unstable_by_key(|event| event.number);
        let restore = |event| QueuedEvent {
            event,
            queued_at: cx.now,
            due_at: cx.now + LOCAL_WAIT_MAX,
            is_restored: true,
            is_in_burst: false,
        };
        let mut queue: VecDeque<QueuedEvent> = events.into_iter().map(restore).collect();

        let unstamped = queue.iter_mut().filter(|queued| queued.event.stamp == 0);
        for (stamp, queued) in (last_write..).zip(unstamped) {
            queued.event.stamp = stamp;
        }
        for queued in queue
            .iter_mut()
            .filter(|queued| queued.event.id == EventId::default())
        {
            let EarlyEvent {
                stamp, name, payload, ..
            } = &queued.event;
            queued.event.id = new_id(cx, *stamp, name, payload);
            queued.record(cx);
        }
        EarlyEvents {
            phase: Phase::Off,
            started_at: cx.now,
            first_peer_at: None,
            has_joined: false,
            expects_peer: false,
            queue,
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
    pub fn push(&mut self, cx: &mut Context, event: &UserEvent<'_>) -> Result<(), String> {
        if self.len() >= EARLY_EVENTS_MAX {
            return Err(format!(
                "{EARLY_EVENTS_MAX} events are already waiting for this agent to join its cluster; make a seed or \
                 member reachable, and send the event again"
            ));
        }

        let last = self.queue.back().map(|last| &last.event);
        let stamp = event.stamp.max(last.map_or(0, |last| last.stamp + 1));
        let event = EarlyEvent {
            number: last.map_or(0, |last| last.number + 1),
            id: new_id(cx, stamp, event.name, event.payload),
            name: event.name.to_owned(),
            payload: event.payload.to_vec(),
            stamp,
            coalesce: event.coalesce,
            is_handled: false,
        };
        cx.emit_record(|| Record::EarlyEvent(event.clone()));
        let is_in_burst = event.coalesce && self.update_burst(cx, &event.name);
        self.queue.push_back(QueuedEvent {
            event,
            queued_at: cx.now,
            due_at: cx.now + LOCAL_WAIT_MAX,
            is_restored: false,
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

    /// Returns true until the node has joined, or has given up on that.
    fn is_waiting(&self) -> bool {
        self.phase == Phase::Waiting
    }

    /// Moves the stamps by as much as the cluster time has jumped up to the first contact of this run. They may then be in the
    /// future, so each is limited when its event is sent.
    pub fn move_stamps(&mut self, cx: &mut Context, jumps: i64, is_new_install: bool) {
        let allowance = if is_new_install { millis(BOOT_ALLOWANCE) } else { 0 };
        for queued in &mut self.queue {
            let moved = queued.event.stamp.saturating_add_signed(jumps);
            queued.event.stamp = moved.saturating_add(allowance).max(1);
            queued.record(cx);
        }
    }

    /// Drops the restored events that were stamped up to this cluster time, and returns their number.
    pub fn forget_events_before(&mut self, cx: &mut Context, time: u64) -> usize {
        let is_old = |queued: &&QueuedEvent| queued.is_from_before(time);
        let count = self.queue.iter().take_while(is_old).count();
        for queued in self.queue.drain(..count) {
            cx.emit_record(|| Record::ForgetEarlyEvent(queued.event.number));
        }
        count
    }

    /// Ends the wait if the join is complete, or if a peer has answered and the others take too long.
    pub fn update_join_progress(&mut self, now: Time, has_peer: bool, has_joined: bool) {
        self.first_peer_at = self.first_peer_at.or(has_peer.then_some(now));
        let has_waited = self
            .end_of_wait()
            .is_some_and(|end| end <= now || self.len() >= EARLY_EVENTS_MAX);
        self.has_joined |= has_joined || has_waited;
        if self.is_waiting() && self.has_joined {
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

    /// Removes the oldest event if it may be sent now.
    pub fn pop_sendable(&mut self, cx: &mut Context) -> Option<QueuedEvent> {
        let oldest = self.queue.pop_front_if(|oldest| match self.phase {
            Phase::Off => false,
            Phase::Waiting => oldest.due_at <= cx.now && !self.expects_peer,
            // A node without hosts to join leaves a user the time to join it, before it sends the last run's events.
            Phase::Ended if oldest.is_restored && !self.has_joined => oldest.due_at <= cx.now,
            Phase::Ended | Phase::Abandoned => true,
        })?;
        cx.emit_record(|| Record::ForgetEarlyEvent(oldest.event.number));

        if self.first_peer_at.is_none() && !self.has_joined {
            warn!(
                target: "serf",
                "Sending user event '{}' before this agent has joined its cluster: members that run Serf may skip it \
                 as old",
                escaped(&oldest.event.name)
            );
        }
        Some(oldest)
    }

    /// Delivers the events that have waited too long to this node's own listeners, and keeps them queued for the cluster.
    /// Listeners see the Lamport times that the events would get at this `clock`, which does not advance.
    pub fn deliver_overdue(&mut self, cx: &mut Context, install: &Install, clock: u64) {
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
                 cluster",
                escaped(&queued.event.name)
            );
            let stamp = queued.event.stamp.min(install.clock.next_stamp(cx.now));
            cx.emit_event(Event::User {
                ltime,
                name: queued.event.name.clone(),
                payload: queued.event.payload.clone(),
                coalesce: queued.event.coalesce && !queued.must_drop_coalesce_flag(cx),
                origin: install.origin(cx.now, queued.event.id, stamp, Some(Arc::clone(&cx.facts.name))),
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

    /// The events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &EarlyEvent> {
        self.queue.iter().map(|queued| &queued.event)
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    fn end_of_wait(&self) -> Option<Time> {
        Some(self.first_peer_at? + WAIT_AFTER_FIRST_PEER)
    }
}

/// The ID of an event that is accepted at this stamp, and has no Lamport time yet.
fn new_id(cx: &Context, stamp: u64, name: &str, payload: &[u8]) -> EventId {
    EventId::of(&cx.facts.name, stamp, event_hash(0, name, payload))
}
