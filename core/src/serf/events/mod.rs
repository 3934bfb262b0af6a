//! User events. Each event is handled once. It is remembered while its Lamport time is recent, so that
//! repetitions are recognised (docs/internals/protocol.md#b8-user-events).
//!
//! A new event is remembered and gossiped at once. It is recorded for the store only when [`EventOrder`] lets
//! listeners have it, so the next run fetches a held event again.

mod absence;
mod admission;
mod early;
mod invariants;
mod last_cluster;
mod order;
mod push_pull;
mod reassigned;
mod remembered;
mod send;
mod sent;

use tracing::debug;

pub(crate) use last_cluster::LastRun;
pub(super) use last_cluster::Peer;
pub use order::HELD_EVENT_BYTES_MAX;
pub(super) use remembered::WireRing;
pub use remembered::{EVENT_HASHES_MAX, EVENT_RING_BYTES_MAX};
pub(super) use send::JoinProgress;

use super::Timer;
use super::broadcasts::verbatim;
use super::context::Context;
use super::lamport::LamportClock;
use super::members::MemberList;
use super::memory::{Memory, SeenEvent};
use crate::time::Time;
use crate::wire::UserEvent;
use crate::wire::previous::Previous;
use absence::Absence;
use admission::{Admission, Source};
use early::EarlyEvents;
use invariants::Checked;
use last_cluster::LastCluster;
use order::EventOrder;
use reassigned::Reassigned;
use remembered::Remembered;
use sent::SentEvents;

#[derive(Debug)]
pub(super) struct UserEvents {
    known: Remembered,
    admission: Admission,
    last_cluster: LastCluster,
    order: EventOrder,
    early: EarlyEvents,
    absence: Absence,
    pub reassigned: Reassigned,
    /// The time of the clock at the start of this run.
    clock_at_start: u64,
    /// The Lamport time that a peer's coalescable event has opened, with its name and arrival, until this node uses it.
    tie: Option<(u64, Box<str>, Time)>,
    pub sent: SentEvents,
    /// True if the agent has left and is about to end. No event handler runs then, so the next run handles
    /// the events.
    has_ended: bool,
    /// `None` without debug assertions.
    checked: Option<Box<Checked>>,
}

impl UserEvents {
    /// Continues with the clock and the events of the last run.
    pub fn new(cx: &mut Context, memory: &Memory) -> UserEvents {
        let mut admission = Admission::default();
        UserEvents {
            known: Remembered::restore(&mut admission, cx, memory),
            admission,
            last_cluster: LastCluster::of(memory, &cx.config, cx.now),
            order: EventOrder::new(memory),
            early: EarlyEvents::default(),
            absence: Absence::new(&cx.config, memory.marks.event),
            reassigned: Reassigned::new(cx.now, &cx.config.profile),
            clock_at_start: memory.marks.event,
            tie: None,
            sent: SentEvents::default(),
            has_ended: false,
            checked: None,
        }
    }

    pub fn note_last_run(&mut self, last_run: LastRun) {
        self.last_cluster.note_last_run(&mut self.admission, last_run);
    }

    /// Lets a new node take the events from before its join.
    pub fn want_old_events(&mut self) {
        self.last_cluster.want_old_events();
    }

    /// Makes this node a founding member of a cluster that has formed without messages.
    pub fn acquaint(&mut self) {
        self.last_cluster.has_joined = true;
        self.want_old_events();
    }

    pub fn clock(&self) -> &LamportClock {
        &self.known.clock
    }

    /// Events before this Lamport time are ignored.
    pub fn floor(&self) -> u64 {
        self.admission.floor()
    }

    /// See [`Serf::missed_before`](super::Serf::missed_before).
    pub fn missed_before(&self) -> u64 {
        self.absence.missed_before
    }

    /// Events before this Lamport time may have come from a catch-up, which the next run would repeat.
    pub fn fetched_before(&self) -> u64 {
        self.last_cluster.fetched_before
    }

    /// The least number of events that did not arrive.
    pub fn missed(&self) -> u64 {
        self.order.missed
    }

    /// The number of events that were delivered after one with a higher Lamport time.
    pub fn late(&self) -> u64 {
        self.order.late
    }

    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let held = ("bytes of held events", self.order.bytes);
        self.known.lengths().into_iter().chain([held])
    }

    /// Returns true if the node has a new key, and has neither met a peer nor handled an event with it. The store then keeps
    /// the old key instead of a floor, which would also hide the events that the node has missed below its stored ones.
    pub fn keeps_last_key(&self, members: &MemberList) -> bool {
        self.last_cluster.has_other_key()
            && !members.has_merged()
            && self.known.clock.time() == self.clock_at_start
    }

    /// The floor for the next run. That run knows only the events of the store, so it must ignore all earlier events.
    pub fn next_floor(&self, members: &MemberList) -> u64 {
        let floor = if self.keeps_last_key(members) {
            self.admission.floor()
        } else {
            self.admission.next_floor()
        };
        floor.max(self.known.ring_start())
    }

    /// Call this when a join has reached a node.
    pub fn end_join(&mut self, has_company: bool) {
        self.admission.end_doubt();
        self.order.has_changed = true;
        self.last_cluster.has_joined |= has_company;
    }

    /// Delivers the events that need not wait. Once this node `is_listed_as_left`, no gap closes any more: held events are left
    /// to the next run, or delivered at once if there is no store.
    pub fn deliver(&mut self, cx: &mut Context, members: usize, is_listed_as_left: bool) {
        if self.order.has_changed {
            self.check_invariants();
        }
        self.last_cluster.note_clock(cx.now, self.known.clock.time());
        if is_listed_as_left && self.order.first().is_some() {
            if cx.config.records {
                return;
            }
            self.order.expire(cx.now);
        }
        if let Some(until) = self.absence.waits_until(cx.now)
            && (1..=HELD_EVENT_BYTES_MAX).contains(&self.order.bytes)
        {
            cx.timers.set_earliest(until, Timer::Gap);
            return;
        }
        self.order
            .deliver(cx, &self.known, self.admission.floor(), members);
    }

    pub fn handle_timeout(&mut self, cx: &Context, members: usize) {
        self.order
            .handle_timeout(cx, &self.known, self.admission.floor(), members);
    }

    /// Counts the settled events that have not arrived, and forgets the contents of the others.
    pub fn fade_settled(&mut self, cx: &mut Context) {
        let floor = self.admission.floor();
        let until = self.known.fading_until();
        self.order.count_missed(&self.known, floor, until);
        self.known.fade_settled(&mut self.admission, cx);
        self.order.has_changed = true;
    }

    /// Records again all events that the store keeps, for a store that starts empty.
    pub fn record_all(&self, cx: &mut Context) {
        let handled = self.known.since(0).filter(|event| !self.order.holds(event));
        for event in handled {
            self.known.record(cx, event);
        }
    }

    /// Handles a user event that gossip has brought in `message`.
    pub fn receive(&mut self, cx: &mut Context, event: UserEvent<'_>, message: &[u8]) {
        let opens = event.ltime >= self.known.clock.time();
        let Some(seen) = self.accept(cx, &event, Source::Gossip) else {
            return;
        };
        let previous = if cx.repairs() {
            Previous::of(message, event.ltime)
        } else {
            None
        };
        self.known.note_previous(&seen, previous);
        let has_caught_up = self.absence.has_caught_up() && event.ltime >= self.floor();
        self.reassigned.note_gossiped(cx.now, &seen, has_caught_up);
        if opens && event.coalesce && cx.repairs() {
            self.tie = Some((event.ltime, event.name.into(), cx.now));
        }
        self.order.push(cx.now, seen, event.coalesce, previous);
        cx.broadcasts.events.push(None, verbatim(message), None);
    }

    /// Handles a user event whose name is not UTF-8. It is passed on, because Serf members can read it.
    pub fn receive_unreadable(&mut self, cx: &mut Context, ltime: u64, message: &[u8]) {
        if self.skip_unreadable(cx, ltime, Source::Gossip) {
            cx.broadcasts.events.push(None, verbatim(message), None);
        }
    }

    /// Stops the handling of events. Call this when the agent is about to end.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// Drops an event whose name is not UTF-8, so that later events do not wait for it. Returns true if it is new.
    fn skip_unreadable(&mut self, cx: &mut Context, ltime: u64, source: Source) -> bool {
        let is_old = self
            .admission
            .is_too_old(ltime, source, self.known.window_start());
        let is_new = !is_old && self.known.clock.accepts(ltime) && self.known.remember_unreadable(ltime);
        if is_new {
            cx.refuse(format_args!(
                "the user event at Lamport time {ltime}: its name is not UTF-8"
            ));
            self.order.has_changed = true;
        }
        is_new
    }

    /// Remembers a user event. Returns it if it is new, and not too old.
    fn accept(&mut self, cx: &mut Context, event: &UserEvent<'_>, source: Source) -> Option<SeenEvent> {
        let UserEvent {
            ltime, name, payload, ..
        } = *event;
        if self.has_ended {
            return None;
        }
        if !self.known.clock.accepts(ltime) {
            cx.refuse(format_args!(
                "user event '{name}' at Lamport time {ltime}: too far ahead"
            ));
            return None;
        }
        self.known.clock.witness(ltime);
        let window_start = self.known.window_start();
        let now = self.known.clock.time();
        if self.admission.is_too_old(ltime, source, window_start) {
            // Events below a floor are not logged, because each push/pull repeats them.
            if !self.admission.is_too_old(ltime, source, 0) {
                debug!(target: "serf", "received old event {name} from time {ltime} (current: {now})");
            }
            return None;
        }
        let seen = SeenEvent {
            ltime,
            place: self.known.place(&mut self.admission, event)?,
            name: name.into(),
            payload: payload.into(),
        };
        if !self.known.remember(&mut self.admission, cx, seen.clone()) {
            cx.refuse(format_args!("user event '{name}': the event buffer is full"));
            return None;
        }
        self.order.has_changed = true;
        Some(seen)
    }
}

#[cfg(test)]
mod tests;
