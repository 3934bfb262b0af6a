//! Delivers user events in the order of their Lamport times (Lamport, 1978; docs/internals/user-events.md#the-order-of-events).
//!
//! The event clock advances only when an event is sent, so every Lamport time has at least one event. An event above
//! the next expected time therefore proves a gap, and is held until the gap closes or its timeout expires.
//!
//! Another sender's event with the same Lamport time hides a gap. So an event also names its sender's previous one,
//! and a missing predecessor is a gap like any other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tracing::{debug, warn};

use super::remembered::{Remembered, size};
use crate::serf::context::Context;
use crate::serf::memory::{Memory, SeenEvent};
use crate::serf::{Event, Timer};
use crate::time::Time;
use crate::wire::previous::Previous;

/// The limit for the size of the held events in bytes. Above it, the oldest gap is given up.
pub const HELD_EVENT_BYTES_MAX: usize = 8 << 20;

/// The shortest time between two warnings about late events.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// An event of a peer that listeners have not received yet.
#[derive(Debug)]
struct Held {
    event: SeenEvent,
    coalesce: bool,
    arrived: Time,
    /// The event that this one follows, until the wait for it has timed out.
    previous: Option<Previous>,
}

/// Decides when each event of a peer is delivered.
#[derive(Debug, Default)]
pub(super) struct EventOrder {
    /// The first Lamport time that has no event yet and was not given up. Earlier events may be delivered.
    expected: u64,
    /// Events before this Lamport time are from before the join. The floor rises to it only when the join has ended.
    history_before: u64,
    /// The highest Lamport time of a peer's event that was delivered in this run.
    delivered: u64,
    /// The held events by Lamport time and place.
    held: BTreeMap<(u64, u32), Held>,
    pub bytes: usize,
    /// Each arrival that raised the highest held Lamport time, oldest first. The first one starts the timeout.
    arrivals: VecDeque<(Time, u64)>,
    /// True from a restart until the first push/pull with a peer that is up to date. Missed events may share a Lamport
    /// time with known ones and leave no gap, so all events are held.
    pub is_catching_up: bool,
    /// The number of events that were delivered after one with a higher Lamport time.
    pub late: u64,
    last_warning: Option<Time>,
    /// True if no member that this node has met had received any event.
    is_new: bool,
    /// Events before this Lamport time are not counted as missed any more.
    accounted: u64,
    /// The least number of events that did not arrive.
    pub missed: u64,
    /// True if [`EventOrder::deliver`] may have work.
    pub has_changed: bool,
}

impl EventOrder {
    /// Continues after the events of the last run.
    pub fn new(memory: &Memory) -> EventOrder {
        let newest = memory.events.iter().map(|event| event.ltime).max();
        EventOrder {
            expected: newest.unwrap_or(0).saturating_add(1),
            is_catching_up: memory.marks.event > 0,
            is_new: memory.marks.event == 0,
            accounted: memory.marks.event,
            has_changed: true,
            ..EventOrder::default()
        }
    }

    /// Call this when a member's event clock becomes known. Events from before this node became a member do
    /// not count as missed.
    pub fn meet(&mut self, known: &mut Remembered, clock: u64, is_first: bool) {
        // The gossip of a member has revealed a gap among the cluster's first events.
        self.is_new &= is_first || self.first().is_none();
        if self.is_new {
            self.accounted = self.accounted.max(clock);
            known.exchanged = self.accounted;
            self.is_new = clock <= 1;
            self.skip_to(clock.saturating_sub(known.ring));
        }
    }

    /// Delivers the events that need not wait, and sets the timeout for the others.
    pub fn deliver(&mut self, cx: &mut Context, known: &Remembered, floor: u64, members: usize) {
        if !std::mem::take(&mut self.has_changed) {
            return;
        }
        loop {
            self.skip_to(self.first_missing(cx, known, floor));
            while self.missing_previous(known, floor).is_none()
                && let Some(held) = self.pop(cx.now)
            {
                let coalesce = held.coalesce && self.stays_coalescable(cx, &held);
                tell(cx, known, held.event, coalesce);
            }
            if !self.make_room() {
                break;
            }
        }
        debug_assert!(self.bytes <= HELD_EVENT_BYTES_MAX);
        if let Some(since) = self.waits_since(known, floor) {
            cx.timers
                .set_earliest(since + cx.config.profile.gap_timeout(members), Timer::Gap);
        }
    }

    /// Returns true if the event that was just released has hardly waited, or if the next one would have superseded it even
    /// without the gap. Otherwise coalescing would merge events that were sent far apart.
    fn stays_coalescable(&self, cx: &Context, released: &Held) -> bool {
        let quiet_end = released.arrived + cx.config.profile.serf.user_quiescent_period;
        let supersedes = |next: &Held| next.event.name == released.event.name && next.arrived < quiet_end;
        cx.now <= quiet_end || self.held.values().next().is_some_and(supersedes)
    }

    /// The first Lamport time whose event has not arrived, and is worth waiting for.
    fn first_missing(&self, cx: &Context, known: &Remembered, floor: u64) -> u64 {
        // Without repair, nothing fetches the event.
        if !cx.repairs() {
            return known.clock.time();
        }
        let accepted = floor.max(known.window_start());
        let mut ltimes = self.expected.max(accepted)..u64::MAX;
        ltimes.find(|ltime| !known.has_any(*ltime)).unwrap_or(u64::MAX)
    }

    /// The Lamport time for which events are held, if any are.
    pub fn gap(&self, cx: &Context, known: &Remembered, floor: u64) -> Option<u64> {
        let (&(last, _), _) = self.held.last_key_value()?;
        if let Some((previous, _)) = self.missing_previous(known, floor) {
            return Some(previous.ltime);
        }
        let missing = self.first_missing(cx, known, floor);
        (self.is_catching_up || missing <= last).then_some(missing)
    }

    /// Stops waiting for the gaps before the events that have been held for the whole timeout.
    pub fn handle_timeout(&mut self, cx: &Context, known: &Remembered, floor: u64, members: usize) {
        let timeout = cx.config.profile.gap_timeout(members);
        self.has_changed = true;
        if self
            .waits_since(known, floor)
            .is_some_and(|since| since + timeout <= cx.now)
        {
            if let Some((previous, since)) = self.missing_previous(known, floor)
                && since + timeout <= cx.now
                && known.has_any(previous.ltime)
            {
                // Another event has the same Lamport time, so `count_missed` does not see this one.
                self.note_missed(1, previous.ltime..previous.ltime + 1);
            }
            self.expire(cx.now - timeout);
            self.count_missed(known, floor, self.expected);
        }
    }

    /// Counts the Lamport times before `until` for which no event has arrived. Clocks advance only with
    /// events, so each of these times had an event. A late copy of a handled event does not change the count.
    pub fn count_missed(&mut self, known: &Remembered, floor: u64, until: u64) {
        let from = self.accounted.max(floor);
        self.accounted = self.accounted.max(until);
        if from >= until {
            return;
        }
        let seen: BTreeSet<u64> = known.ltimes(from..until).collect();
        let missed = until - from - seen.len() as u64;
        if missed > 0 {
            self.note_missed(missed, from..until);
        }
    }

    fn note_missed(&mut self, count: u64, Range { start, end }: Range<u64>) {
        self.missed = self.missed.saturating_add(count);
        warn!(
            target: "serf",
            "Missed user events that are no longer being gossiped (count: {count}, Lamport times {start} to {end})"
        );
    }

    /// The predecessor for which the first held event waits, and since when. Peers need not offer one from before the
    /// ring, and this node would not take one from below its floor.
    fn missing_previous(&self, known: &Remembered, floor: u64) -> Option<(Previous, Time)> {
        let first = self.held.values().next()?;
        let previous = first.previous?;
        let can_arrive = previous.ltime >= floor.max(self.history_before).max(known.ring_start());
        let may_wait = can_arrive && self.bytes <= HELD_EVENT_BYTES_MAX;
        (may_wait && !known.contains(previous)).then_some((previous, first.arrived))
    }

    /// Takes a new event. Even one that is in order waits for [`EventOrder::pop`], which sorts the events of one
    /// datagram or push/pull.
    pub fn push(&mut self, now: Time, event: SeenEvent, coalesce: bool, previous: Option<Previous>) {
        let held = Held {
            event,
            coalesce,
            arrived: now,
            previous,
        };
        let SeenEvent { ltime, place, .. } = held.event;
        if self.arrivals.back().is_none_or(|(_, highest)| *highest < ltime) {
            self.arrivals.push_back((now, ltime));
        }
        self.bytes += size(&held.event);
        self.held.insert((ltime, place), held);
    }

    /// Stops waiting for the events from before the join, even if later ones name them.
    pub fn skip_history(&mut self, ltime: u64) {
        self.history_before = self.history_before.max(ltime);
        self.skip_to(ltime);
    }

    /// Stops waiting for the Lamport times before this one.
    fn skip_to(&mut self, ltime: u64) {
        self.expected = self.expected.max(ltime);
    }

    /// Gives up the gaps before all events that arrived at `until` or earlier.
    pub fn expire(&mut self, until: Time) {
        self.has_changed = true;
        for held in self.held.values_mut() {
            if held.arrived <= until {
                held.previous = None;
            }
        }
        while let Some((_, ltime)) = self.arrivals.pop_front_if(|(arrived, _)| *arrived <= until) {
            self.skip_to(ltime.saturating_add(1));
            self.is_catching_up = false;
        }
    }

    /// Gives up the first gap if the held events are too large. Returns true if it has.
    fn make_room(&mut self) -> bool {
        if self.bytes <= HELD_EVENT_BYTES_MAX {
            return false;
        }
        let Some(ltime) = self.first() else {
            return false;
        };
        self.skip_to(ltime.saturating_add(1));
        self.is_catching_up = false;
        true
    }

    /// The next event that is behind no gap.
    fn pop(&mut self, now: Time) -> Option<Held> {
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

    /// The beginning of the wait whose timeout comes first.
    fn waits_since(&self, known: &Remembered, floor: u64) -> Option<Time> {
        let for_ltime = self.arrivals.front().map(|(arrived, _)| *arrived);
        let for_previous = self.missing_previous(known, floor).map(|(_, since)| since);
        for_ltime.into_iter().chain(for_previous).min()
    }

    pub fn holds(&self, event: &SeenEvent) -> bool {
        self.held.contains_key(&(event.ltime, event.place))
    }

    pub fn expected(&self) -> u64 {
        self.expected
    }

    pub fn check_invariants(&self) {
        debug_assert!(
            self.delivered < self.expected,
            "an event was delivered across a gap"
        );
        debug_assert_eq!(self.bytes == 0, self.held.is_empty());
        debug_assert!(
            self.arrivals.is_empty() || !self.held.is_empty(),
            "a timeout runs for no event"
        );
    }

    fn note_late(&mut self, now: Time, event: &SeenEvent) {
        self.late += 1;
        let name = event.name.escape_debug();
        let ltime = event.ltime;
        let newest = self.delivered;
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

/// Records an event as handled, and gives it to the listeners.
pub(super) fn tell(cx: &mut Context, known: &Remembered, event: SeenEvent, coalesce: bool) {
    known.record(cx, &event);
    cx.tell(Event::User {
        ltime: event.ltime,
        name: event.name.into(),
        payload: event.payload.into(),
        coalesce,
    });
}
