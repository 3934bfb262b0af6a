//! Delivers user events in the order of their Lamport times (Lamport, 1978; docs/internals/user-events.md#the-order-of-events).
//!
//! The event clock advances only when an event is sent, so every Lamport time has at least one event. An event above
//! the next expected time therefore proves a gap, and is held until the gap closes or its timeout expires.
//!
//! Another sender's event with the same Lamport time hides a gap. So an event also refers to its predecessor,
//! the previous event of its sender, and a missing predecessor is a gap like any other.
//!
//! See [`crate::serf::events`] for the terms *floor* and *ring*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tracing::{debug, warn};

use super::install::Install;
use super::remembered::{EventCache, event_size};
use crate::escape::escaped;
use crate::serf::context::Context;
use crate::serf::memory::{EventRole, SeenEvent};
use crate::serf::{Event, Timer};
use crate::time::Time;
use crate::wire::previous::Previous;

/// The limit for the total size of undelivered events in bytes. Above it, the node stops waiting for the
/// oldest gap.
pub const HELD_EVENT_BYTES_MAX: usize = 8 << 20;

/// The shortest time between two warnings about late events.
const LATE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A received event that has not been delivered yet.
#[derive(Debug)]
struct HeldEvent {
    event: SeenEvent,
    coalesce: bool,
    arrived_at: Time,
    /// The sender's previous event; `None` if it is unknown, or the wait for it has timed out.
    previous: Option<Previous>,
}

/// The reorder buffer, which holds received events until all earlier ones have arrived or timed out.
#[derive(Debug, Default)]
pub(super) struct EventOrder {
    /// The first Lamport time whose event is still awaited. Earlier events may be delivered.
    expected: u64,
    /// The highest Lamport time of a peer's event that was delivered in this run.
    highest_delivered_ltime: u64,
    /// The undelivered events, by Lamport time and index.
    held: BTreeMap<(u64, u32), HeldEvent>,
    pub held_bytes: usize,
    /// The arrival time and Lamport time of each event that was the highest held one when it arrived, oldest
    /// first. The gap timeout runs from the first entry.
    arrivals: VecDeque<(Time, u64)>,
    /// True from a restart until the first push/pull with a peer that is up to date. Missed events may share a Lamport
    /// time with known ones and leave no gap, so all events are held.
    pub is_catching_up: bool,
    /// The number of events that were delivered after one with a higher Lamport time.
    pub late_count: u64,
    last_late_warning: Option<Time>,
    /// True until a push/pull shows that the cluster has had events. Events from before that push/pull are
    /// not counted as missed.
    is_new_node: bool,
    /// Lamport times before this one have been checked for missed events, or are exempt.
    gap_check_start_ltime: u64,
    /// A lower bound for the number of events that never arrived.
    pub missed_count: u64,
    /// True if [`EventOrder::deliver`] may have work.
    pub needs_delivery_pass: bool,
}

impl EventOrder {
    /// Expects the event after the newest one that was restored. This node's own unhandled events are held again.
    pub fn new(now: Time, cache: &EventCache, has_joined: bool) -> EventOrder {
        let mut order = EventOrder {
            expected: 1,
            is_catching_up: has_joined,
            is_new_node: !has_joined,
            gap_check_start_ltime: cache.clock.time(),
            needs_delivery_pass: true,
            ..EventOrder::default()
        };
        for event in cache.events_since(0) {
            if event.role == EventRole::SentUnhandled {
                order.push(now, event.clone(), false, None);
            } else {
                order.skip_to(event.ltime.saturating_add(1));
            }
        }
        order
    }

    /// Ends the catch-up, and drops the held events that are no longer in the cache.
    pub fn begin_new_install(&mut self, cache: &EventCache) {
        self.is_catching_up = false;
        self.is_new_node = true;
        self.needs_delivery_pass = true;
        self.arrivals.clear();
        self.held_bytes = 0;
        for held in std::mem::take(&mut self.held).into_values() {
            if cache.get(held.event.ltime, held.event.place).is_some() {
                self.push(held.arrived_at, held.event, held.coalesce, held.previous);
            }
        }
    }

    /// Takes a peer's event clock from a push/pull. For a new node, the events before it do not count as
    /// missed.
    pub fn handle_peer_clock(&mut self, cache: &mut EventCache, clock: u64, is_first: bool) {
        // If gossip has already revealed a gap, this node was a member when those events were sent.
        self.is_new_node &= is_first || self.first_held_ltime().is_none();
        if self.is_new_node {
            self.gap_check_start_ltime = self.gap_check_start_ltime.max(clock);
            cache.burst_push_pull_clock = self.gap_check_start_ltime;
            self.is_new_node = clock <= 1;
            self.skip_to(clock.saturating_sub(cache.ring_len));
        }
    }

    /// Delivers the events that are not behind a gap, and sets the timer for the others.
    pub fn deliver(
        &mut self,
        cx: &mut Context,
        cache: &mut EventCache,
        install: &Install,
        floor: u64,
        members: usize,
    ) {
        if !std::mem::take(&mut self.needs_delivery_pass) {
            return;
        }

        loop {
            self.skip_to(self.first_missing_ltime(cx, cache, floor));
            while self.missing_predecessor(cache, floor).is_none()
                && let Some(held) = self.pop_deliverable(cx.now)
            {
                let coalesce = held.coalesce && self.stays_coalescable(cx, &held);
                deliver_event(cx, cache, install, held.event, coalesce);
            }
            if !self.skip_gap_if_full() {
                break;
            }
        }

        debug_assert!(self.held_bytes <= HELD_EVENT_BYTES_MAX);
        if let Some(since) = self.oldest_wait_start(cache, floor) {
            cx.timers
                .set_earliest(since + cx.config.profile.gap_timeout(members), Timer::EventGap);
        }
    }

    /// Returns true if a released event keeps its coalescing flag: it was held only briefly, or the next
    /// event would have superseded it even without the gap. Otherwise coalescing would merge events that were
    /// sent far apart.
    fn stays_coalescable(&self, cx: &Context, released: &HeldEvent) -> bool {
        let quiet_end = released.arrived_at + cx.config.profile.serf.user_quiescent_period;
        let supersedes =
            |next: &HeldEvent| next.event.name == released.event.name && next.arrived_at < quiet_end;
        cx.now <= quiet_end || self.held.values().next().is_some_and(supersedes)
    }

    /// The first Lamport time that has no event yet, and is recent enough for its event to be accepted.
    fn first_missing_ltime(&self, cx: &Context, cache: &EventCache, floor: u64) -> u64 {
        // Without repair, nothing fetches the event.
        if !cx.is_repair_enabled() {
            return cache.clock.time();
        }
        let accepted = floor.max(cache.window_start());
        let mut ltimes = self.expected.max(accepted)..u64::MAX;
        ltimes
            .find(|ltime| !cache.has_event_at(*ltime))
            .unwrap_or(u64::MAX)
    }

    /// The missing Lamport time that blocks the held events, if any.
    pub fn gap(&self, cx: &Context, cache: &EventCache, floor: u64) -> Option<u64> {
        let (&(last, _), _) = self.held.last_key_value()?;
        if let Some((previous, _)) = self.missing_predecessor(cache, floor) {
            return Some(previous.ltime);
        }
        let missing = self.first_missing_ltime(cx, cache, floor);
        (self.is_catching_up || missing <= last).then_some(missing)
    }

    /// Returns true if an event before this node's newest one may be missing. A peer's clock can show that while no event is
    /// held.
    pub fn is_behind(&self, cx: &Context, cache: &EventCache, floor: u64) -> bool {
        let newest = cache.clock.time() - 1;
        self.is_catching_up || !self.held.is_empty() || self.first_missing_ltime(cx, cache, floor) < newest
    }

    /// Stops waiting for the gaps before the events that have been held for the whole timeout.
    pub fn handle_timeout(&mut self, cx: &Context, cache: &EventCache, floor: u64, members: usize) {
        let timeout = cx.config.profile.gap_timeout(members);
        self.needs_delivery_pass = true;
        if self
            .oldest_wait_start(cache, floor)
            .is_some_and(|since| since + timeout <= cx.now)
        {
            if let Some((previous, since)) = self.missing_predecessor(cache, floor)
                && since + timeout <= cx.now
                && cache.has_event_at(previous.ltime)
            {
                // Another event has the same Lamport time, so `count_missed` would not notice the missing
                // one.
                self.report_missed(1, previous.ltime..previous.ltime + 1);
            }
            self.expire_gaps(cx.now - timeout);
            self.count_missed(cache, floor, self.expected);
        }
    }

    /// Counts the Lamport times before `until` for which no event has arrived. Clocks advance only with
    /// events, so each of these times had an event. A late copy of a handled event does not change the count.
    pub fn count_missed(&mut self, cache: &EventCache, floor: u64, until: u64) {
        let from = self.gap_check_start_ltime.max(floor);
        self.gap_check_start_ltime = self.gap_check_start_ltime.max(until);
        if from >= until {
            return;
        }
        let seen: BTreeSet<u64> = cache.ltimes(from..until).collect();
        let missed = until - from - seen.len() as u64;
        if missed > 0 {
            self.report_missed(missed, from..until);
        }
    }

    fn report_missed(&mut self, count: u64, Range { start, end }: Range<u64>) {
        self.missed_count = self.missed_count.saturating_add(count);
        warn!(
            target: "serf",
            "Missed user events that are no longer being gossiped (count: {count}, Lamport times {start} to {end})"
        );
    }

    /// The predecessor that blocks the first held event, and the time when that wait began. A predecessor
    /// before the ring or below the floor is not awaited, because no push/pull would supply it.
    fn missing_predecessor(&self, cache: &EventCache, floor: u64) -> Option<(Previous, Time)> {
        let first = self.held.values().next()?;
        let previous = first.previous?;
        let can_arrive = previous.ltime >= floor.max(cache.ring_start());
        let may_wait = can_arrive && self.held_bytes <= HELD_EVENT_BYTES_MAX;
        let sender = first.event.sender.as_deref();
        let has_arrived = cache.referenced(previous).any(|event| event.may_be_from(sender));
        (may_wait && !has_arrived).then_some((previous, first.arrived_at))
    }

    /// Buffers a new event. Even one that is in order waits for the next delivery pass, which sorts the
    /// events of one datagram or push/pull.
    pub fn push(&mut self, now: Time, event: SeenEvent, coalesce: bool, previous: Option<Previous>) {
        let held = HeldEvent {
            event,
            coalesce,
            arrived_at: now,
            previous,
        };
        let SeenEvent { ltime, place, .. } = held.event;
        if self.arrivals.back().is_none_or(|(_, highest)| *highest < ltime) {
            self.arrivals.push_back((now, ltime));
        }
        self.held_bytes += event_size(&held.event);
        self.held.insert((ltime, place), held);
        self.needs_delivery_pass = true;
    }

    /// Stops waiting for the Lamport times before this one.
    fn skip_to(&mut self, ltime: u64) {
        self.expected = self.expected.max(ltime);
    }

    /// Stops waiting for the gaps before all events that arrived at `until` or earlier.
    pub fn expire_gaps(&mut self, until: Time) {
        self.needs_delivery_pass = true;
        for held in self.held.values_mut() {
            if held.arrived_at <= until {
                held.previous = None;
            }
        }
        while let Some((_, ltime)) = self.arrivals.pop_front_if(|(arrived, _)| *arrived <= until) {
            self.skip_to(ltime.saturating_add(1));
            self.is_catching_up = false;
        }
    }

    /// Stops waiting for the first gap if the held events exceed their size limit. Returns true if they do.
    fn skip_gap_if_full(&mut self) -> bool {
        if self.held_bytes <= HELD_EVENT_BYTES_MAX {
            return false;
        }
        let Some(ltime) = self.first_held_ltime() else {
            return false;
        };
        self.skip_to(ltime.saturating_add(1));
        self.is_catching_up = false;
        true
    }

    /// Removes the first held event, unless an earlier Lamport time is missing or the catch-up is not over.
    fn pop_deliverable(&mut self, now: Time) -> Option<HeldEvent> {
        let first = self.held.first_entry()?;
        if self.is_catching_up || first.key().0 >= self.expected {
            return None;
        }
        let held = first.remove();
        let ltime = held.event.ltime;
        self.held_bytes -= event_size(&held.event);
        if self.first_held_ltime().is_none_or(|first| first > ltime) {
            while self.arrivals.pop_front_if(|(_, first)| *first <= ltime).is_some() {}
        }
        if ltime < self.highest_delivered_ltime {
            self.report_late(now, &held.event);
        }
        self.highest_delivered_ltime = self.highest_delivered_ltime.max(ltime);
        Some(held)
    }

    /// The lowest Lamport time of a held event.
    pub fn first_held_ltime(&self) -> Option<u64> {
        self.held.first_key_value().map(|((ltime, _), _)| *ltime)
    }

    /// The start of the oldest wait for a gap, from which the next timeout runs.
    fn oldest_wait_start(&self, cache: &EventCache, floor: u64) -> Option<Time> {
        let for_ltime = self.arrivals.front().map(|(arrived, _)| *arrived);
        let for_previous = self.missing_predecessor(cache, floor).map(|(_, since)| since);
        for_ltime.into_iter().chain(for_previous).min()
    }

    pub fn is_held(&self, event: &SeenEvent) -> bool {
        self.held.contains_key(&(event.ltime, event.place))
    }

    /// Returns true if one of this node's own events is held.
    pub fn holds_own_event(&self) -> bool {
        let mut events = self.held.values().map(|held| &held.event);
        events.any(|event| event.role == EventRole::SentUnhandled)
    }

    pub fn check_invariants(&self) {
        debug_assert!(
            self.highest_delivered_ltime < self.expected,
            "an event was delivered across a gap"
        );
        debug_assert_eq!(self.held_bytes == 0, self.held.is_empty());
        debug_assert!(
            self.arrivals.is_empty() || !self.held.is_empty(),
            "a timeout runs for no event"
        );
    }

    fn report_late(&mut self, now: Time, event: &SeenEvent) {
        self.late_count += 1;
        let name = escaped(&event.name);
        let ltime = event.ltime;
        let newest = self.highest_delivered_ltime;
        let text = format_args!(
            "User event '{name}' (Lamport time {ltime}) is delivered after a later one ({newest})"
        );

        // Concurrent senders share Lamport times even in a healthy cluster, so that needs no warning.
        let is_concurrent = event.place > 0;
        let is_quiet = self
            .last_late_warning
            .is_some_and(|last| now.since(last) < LATE_WARNING_INTERVAL);
        if is_concurrent || is_quiet {
            debug!(target: "serf", "{text}");
        } else {
            self.last_late_warning = Some(now);
            warn!(target: "serf", "{text}: no member supplied it in time (late events so far: {})", self.late_count);
        }
    }
}

/// Writes an event to the snapshot, and delivers it to event handlers and other subscribers.
pub(super) fn deliver_event(
    cx: &mut Context,
    cache: &mut EventCache,
    install: &Install,
    event: SeenEvent,
    coalesce: bool,
) {
    // The sender's stamp may have replaced a guess while the event was held.
    let mut event = cache.get(event.ltime, event.place).cloned().unwrap_or(event);
    if event.role == EventRole::SentUnhandled {
        event.role = EventRole::Sent;
        cache.replace(event.clone());
    }

    cache.write_to_snapshot(cx, &event);
    let id = event.id();
    cx.emit_event(Event::User {
        ltime: event.ltime,
        name: event.name.into(),
        payload: event.payload.into(),
        coalesce,
        origin: install.origin(cx.now, id, event.stamp, event.sender),
    });
}
