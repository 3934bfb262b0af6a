//! Delivers user events in the order of their Lamport times (Lamport, 1978; docs/internals/design.md#the-order-of-events).
//!
//! The event clock advances only when an event is sent, so every Lamport time has at least one event. An event above
//! the next expected time therefore proves a gap, and is held until the gap closes or its timeout expires.
//!
//! Another sender's event with the same Lamport time hides a gap. So an event may also name its sender's previous one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tracing::{debug, warn};

use super::memory::SeenEvent;
use crate::time::Time;
use crate::wire::previous::Previous;

/// The limit for the size of the held events in bytes. Above it, the oldest gap is given up.
pub const HELD_EVENT_BYTES_MAX: usize = 8 << 20;

/// The longest time for which an event waits for the previous one of its sender.
const PREVIOUS_WAIT: Duration = Duration::from_secs(1);

/// The shortest time between two warnings about late events.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The size of an event in the ring beside its name and payload, both in memory and in messages. Because of
/// this overhead, the ring never holds more than [`RING_EVENTS_MAX`](crate::wire::RING_EVENTS_MAX) events.
const EVENT_RING_OVERHEAD: usize = 64;

/// The size with which an event counts towards the limits for held and for remembered events.
pub(super) fn size(event: &SeenEvent) -> usize {
    event.name.len() + event.payload.len() + EVENT_RING_OVERHEAD
}

/// An event of a peer that listeners have not received yet.
#[derive(Debug)]
pub(super) struct Held {
    pub event: SeenEvent,
    pub coalesce: bool,
    /// The event that this one follows, and the time since which this one waits for it.
    after: Option<(Previous, Time)>,
}

/// Decides when each event of a peer is delivered.
#[derive(Debug)]
pub(super) struct EventOrder {
    /// The first Lamport time that has no event yet and was not given up. Earlier events may be delivered.
    expected: u64,
    /// The highest Lamport time of a peer's event that was delivered in this run.
    delivered: u64,
    /// The held events by Lamport time and place.
    held: BTreeMap<(u64, u32), Held>,
    bytes: usize,
    /// Each arrival that raised the highest held Lamport time, oldest first. The first one starts the timeout.
    arrivals: VecDeque<(Time, u64)>,
    /// True from a restart until the first push/pull with a peer that is up to date. Missed events may share a Lamport
    /// time with known ones and leave no gap, so all events are held.
    pub is_catching_up: bool,
    /// The number of events that were delivered after one with a higher Lamport time.
    pub late: u64,
    last_warning: Option<Time>,
}

impl EventOrder {
    pub fn new(expected: u64, is_catching_up: bool) -> EventOrder {
        EventOrder {
            expected,
            delivered: 0,
            held: BTreeMap::new(),
            bytes: 0,
            arrivals: VecDeque::new(),
            is_catching_up,
            late: 0,
            last_warning: None,
        }
    }

    pub fn expected(&self) -> u64 {
        self.expected
    }

    /// Takes a new event. Even one that is in order waits for [`EventOrder::pop`], which sorts the events of one
    /// datagram or push/pull.
    pub fn push(&mut self, now: Time, event: SeenEvent, coalesce: bool, previous: Option<Previous>) {
        let after = previous.map(|previous| (previous, now));
        let held = Held {
            event,
            coalesce,
            after,
        };
        let SeenEvent { ltime, place, .. } = held.event;
        if self.arrivals.back().is_none_or(|(_, highest)| *highest < ltime) {
            self.arrivals.push_back((now, ltime));
        }
        self.bytes += size(&held.event);
        self.held.insert((ltime, place), held);
    }

    /// Stops waiting for events before this Lamport time.
    pub fn skip_to(&mut self, ltime: u64) {
        self.expected = self.expected.max(ltime);
    }

    /// Gives up the gaps before all events that arrived at `until` or earlier.
    pub fn expire(&mut self, until: Time) {
        for held in self.held.values_mut() {
            held.after.take_if(|(_, arrived)| *arrived <= until);
        }
        while let Some((_, ltime)) = self.arrivals.pop_front_if(|(arrived, _)| *arrived <= until) {
            self.skip_to(ltime.saturating_add(1));
            self.is_catching_up = false;
        }
    }

    /// Gives up the first gap if the held events are too large. Returns true if it has.
    pub fn make_room(&mut self) -> bool {
        let first = self.first().filter(|_| self.bytes > HELD_EVENT_BYTES_MAX);
        if let Some(ltime) = first {
            self.skip_to(ltime.saturating_add(1));
            self.is_catching_up = false;
        }
        first.is_some()
    }

    /// The event that the first held one follows, and the end of the wait for it. `None` if that wait is over.
    pub fn awaited(&self, now: Time) -> Option<(Previous, Time)> {
        let (previous, arrived) = self.held.first_key_value()?.1.after?;
        let deadline = arrived + PREVIOUS_WAIT;
        (now < deadline && self.bytes <= HELD_EVENT_BYTES_MAX).then_some((previous, deadline))
    }

    /// The next event that is behind no gap.
    pub fn pop(&mut self, now: Time) -> Option<Held> {
        let first = self.held.first_entry()?;
        if self.is_catching_up || first.key().0 >= self.expected {
            return None;
        }
        let held = first.remove();
        let ltime = held.event.ltime;
        self.bytes -= size(&held.event);
        if self.first().is_none_or(|first| first > ltime) {
            while self.arrivals.pop_front_if(|(_, first)| *first <= ltime).is_some() {}
        }
        if ltime < self.delivered {
            self.note_late(now, &held.event);
        }
        self.delivered = self.delivered.max(ltime);
        Some(held)
    }

    /// The lowest Lamport time of a held event.
    pub fn first(&self) -> Option<u64> {
        self.held.first_key_value().map(|((ltime, _), _)| *ltime)
    }

    /// The highest Lamport time of a held event.
    pub fn last(&self) -> Option<u64> {
        self.held.last_key_value().map(|((ltime, _), _)| *ltime)
    }

    /// The arrival time of the event that has waited longest.
    pub fn waits_since(&self) -> Option<Time> {
        self.arrivals.front().map(|(arrived, _)| *arrived)
    }

    pub fn holds(&self, event: &SeenEvent) -> bool {
        self.held.contains_key(&(event.ltime, event.place))
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn note_late(&mut self, now: Time, event: &SeenEvent) {
        self.late += 1;
        let (name, ltime, newest) = (event.name.escape_debug(), event.ltime, self.delivered);
        let text = format_args!(
            "User event '{name}' (Lamport time {ltime}) is delivered after a later one ({newest})"
        );
        // Concurrent senders share Lamport times in a healthy cluster, too.
        let is_concurrent = event.place > 0;
        let is_quiet = self
            .last_warning
            .is_some_and(|last| now.since(last) < WARNING_INTERVAL);
        if is_concurrent || is_quiet {
            debug!(target: "serf", "{text}");
        } else {
            self.last_warning = Some(now);
            warn!(target: "serf", "{text}: no member supplied it in time (late events so far: {})", self.late);
        }
    }
}
