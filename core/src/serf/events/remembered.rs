//! The cache of recent user events, which detects duplicates and supplies the events for push/pulls.
//!
//! The events of the last 512 Lamport times, the *ring*, are in every push/pull and in the snapshot. In a
//! burst, an event can be thousands of Lamport times old when it reaches the last member. So events before
//! the ring keep their name and payload for a minute or two, for members that have missed them. They are then
//! *compacted*: only a hash remains, until they leave the *window* of `event_buffer` Lamport times.
//!
//! See [`crate::serf::events`] for the terms *stamp*, *guess* and *withheld event*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::serf::Timer;
use crate::serf::context::Context;
use crate::serf::lamport::LamportClock;
use crate::serf::memory::{EventRole, PersistedState, Record, SeenEvent};
use crate::wire::previous::{Predecessors, Previous, event_hash};
use crate::wire::{EventFilter, RING_EVENTS_MAX, RingEvent, UserEvent, UserEvents as WireSlot};

/// The number of Lamport times in the event ring of a push/pull. Serf has the same number.
const RING_LEN: usize = 512;

/// Events before the ring keep their name and payload for between one and two of these intervals. By then,
/// members have found and repaired their gaps.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);

/// In a burst of events, the number of push/pulls that a node starts before a missed event leaves the window.
const PUSH_PULLS_PER_WINDOW: u64 = 4;

/// The maximum number of cached events with one Lamport time. Senders choose the same time until they receive
/// each other's events, so a burst from every node of a large cluster must fit.
const MAX_EVENTS_PER_LTIME: u32 = 4096;

/// The limit for the size of the remembered user events in bytes. They are part of push/pulls, and peers
/// refuse more than 20 MiB.
pub const EVENT_RING_BYTES_MAX: usize = 8 << 20;

/// The maximum number of compacted events, of which only the hash is kept.
pub const EVENT_HASHES_MAX: usize = RING_EVENTS_MAX;

/// The bytes that each event takes besides its name, payload and sender, both in memory and in messages. Because of
/// this overhead, the ring never holds more than [`RING_EVENTS_MAX`] events.
const EVENT_RING_OVERHEAD: usize = 64;

/// The size of an event, as counted against the byte limits of the cache and the reorder buffer.
pub(super) fn event_size(event: &SeenEvent) -> usize {
    let sender = event.sender.as_deref().unwrap_or_default();
    event.name.len() + event.payload.len() + sender.len() + EVENT_RING_OVERHEAD
}

/// The events of a push/pull, and for each the reference to its sender's previous event.
pub(in crate::serf) type WireRing<'a> = (Vec<Option<WireSlot<'a>>>, Predecessors);

/// A cached event that still has its name and payload.
#[derive(Debug)]
pub(super) struct CachedEvent {
    pub event: SeenEvent,
    pub hash: u32,
    /// True if the event comes from the snapshot.
    pub is_restored: bool,
    /// The sender's previous event. The snapshot does not store it, so restored events are chained instead.
    previous: Option<Previous>,
}

/// What remains of an event to recognise it, and to include it in a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fingerprint {
    pub ltime: u64,
    pub hash: u32,
    /// The sender's stamp, or 0 for a guess.
    pub stamp: u64,
}

impl CachedEvent {
    fn fingerprint(&self) -> Fingerprint {
        Fingerprint {
            ltime: self.event.ltime,
            hash: self.hash,
            stamp: self.event.senders_stamp().unwrap_or(0),
        }
    }
}

/// The result of looking up an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The event is new, and gets this index among those with its Lamport time.
    New(u32),
    /// The cache has the event at this index.
    Cached(u32),
    Compacted,
}

/// The event clock and the recent user events.
#[derive(Debug)]
pub(super) struct EventCache {
    pub clock: LamportClock,
    /// The number of recent Lamport times for which duplicates are detected.
    pub window_len: u64,
    /// The number of recent Lamport times whose events are in every push/pull.
    pub ring_len: u64,
    /// The events that still have their name and payload, by Lamport time and index.
    recent: BTreeMap<(u64, u32), CachedEvent>,
    /// The total size of the events in `recent`.
    pub bytes: usize,
    /// The compacted events, sorted.
    compacted: VecDeque<Fingerprint>,
    /// The events that cannot be duplicates of those that the cache has forgotten: they have a later Lamport time, or were
    /// stamped afterwards.
    pub forgotten: EventFilter,
    /// The Lamport times of events whose names are not UTF-8. They are neither stored nor part of the digest.
    non_utf8_ltimes: BTreeSet<u64>,
    /// Events before this Lamport time have had a minute or two to reach all members.
    propagated_before: u64,
    /// The event clock when the compaction timer was set, which becomes `propagated_before` when it fires.
    /// `None` if the timer is not running.
    clock_at_compaction_timer: Option<u64>,
    /// The event clock at the last push/pull that a burst of events has triggered.
    pub burst_push_pull_clock: u64,
    /// The snapshot has no event before this Lamport time.
    snapshot_start_ltime: u64,
}

impl EventCache {
    /// Restores the clock and the events of the last run. `last_write` is the cluster time of the snapshot. With another key,
    /// the received events are withheld, because an excluded host may have sent them.
    pub fn restore(
        cx: &mut Context,
        persisted: &PersistedState,
        last_write: u64,
        has_other_key: bool,
    ) -> EventCache {
        let marks = &persisted.marks;
        let window = cx.config.profile.serf.event_buffer.max(1);
        let mut events = EventCache {
            clock: LamportClock::from_time(marks.event),
            window_len: window as u64,
            ring_len: window.min(RING_LEN) as u64,
            recent: BTreeMap::new(),
            bytes: 0,
            compacted: VecDeque::new(),
            forgotten: EventFilter::default(),
            non_utf8_ltimes: BTreeSet::new(),
            propagated_before: marks.event,
            clock_at_compaction_timer: None,
            burst_push_pull_clock: marks.event,
            snapshot_start_ltime: 0,
        };
        let mut seen: Vec<&SeenEvent> = persisted.events.iter().collect();
        seen.sort_unstable_by_key(|event| (event.ltime, event.place));
        for event in &seen {
            events.clock.witness(event.ltime);
        }
        events.forgotten = EventFilter {
            floor: marks.event_floor.max(events.ring_start()),
            since: last_write,
        };

        for stored in seen {
            if stored.ltime < events.forgotten.floor {
                cx.emit_record(|| Record::ForgetEvents(stored.ltime));
                continue;
            }
            let mut event = stored.clone();
            if event.stamp == 0 {
                event.stamp = last_write;
                cx.emit_record(|| Record::Event(event.clone()));
            }
            if has_other_key && event.role == EventRole::Received {
                event.role = EventRole::Withheld;
            }
            events.insert(cx, event, None, last_write);
        }

        for cached in events.recent.values_mut() {
            cached.is_restored = true;
        }
        if cx.is_repair_enabled() {
            events.chain_restored_events();
        }
        events
    }

    /// Gives each event its sender's previous one as the predecessor, which the snapshot does not store. The events without a
    /// sender form one chain.
    fn chain_restored_events(&mut self) {
        let mut ends: BTreeMap<Option<Arc<str>>, Previous> = BTreeMap::new();
        for CachedEvent { event, previous, .. } in self.recent.values_mut() {
            let end = ends.get(&event.sender).copied();
            if event.role != EventRole::Withheld && end.is_none_or(|end| end.ltime < event.ltime) {
                *previous = end;
                ends.insert(
                    event.sender.clone(),
                    Previous::naming(event.ltime, &event.name, &event.payload),
                );
            }
        }
    }

    /// Stops treating the floor of an old version's snapshot as the start of its events. The install keeps that floor.
    pub fn forget_stored_floor(&mut self) {
        self.forgotten.floor = 0;
    }

    /// Stores that events are withheld, once the snapshot names the new key.
    pub fn record_withheld(&self, cx: &mut Context) {
        for event in self
            .events_since(0)
            .filter(|event| event.role == EventRole::Withheld)
        {
            self.write_to_snapshot(cx, event);
        }
    }

    /// Drops all events but this node's own that were stamped after this cluster time. Returns the number of dropped ones.
    pub fn forget_events_before(&mut self, cx: &mut Context, time: u64) -> usize {
        let is_new = |event: &SeenEvent| event.is_own() && event.stamp > time;
        // The node has received nothing since, so its new events have the last Lamport times.
        let first_new = self.events_since(0).find(|event| is_new(event));
        let first_new = first_new.map_or(u64::MAX, |event| event.ltime);
        let kept = self.recent.split_off(&(first_new, 0));

        let dropped = std::mem::replace(&mut self.recent, kept);
        for CachedEvent { event, .. } in dropped.values() {
            self.bytes -= event_size(event);
            cx.emit_record(|| Record::ForgetEvents(event.ltime));
        }
        if let Some(mut first) = self.recent.first_entry() {
            first.get_mut().previous = None;
        }
        dropped.len()
    }

    pub fn is_empty(&self) -> bool {
        self.recent.is_empty()
    }

    /// The cached event with this Lamport time and index.
    pub fn get(&self, ltime: u64, place: u32) -> Option<&SeenEvent> {
        self.recent.get(&(ltime, place)).map(|cached| &cached.event)
    }

    /// A reference to the last cached event that this node has sent.
    pub fn last_own_event(&self) -> Option<Previous> {
        let mut events = self.recent.values().map(|cached| &cached.event);
        let own = events.rfind(|event| event.is_own())?;
        Some(Previous::naming(own.ltime, &own.name, &own.payload))
    }

    /// The first Lamport time for which duplicates are detected.
    pub fn window_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.window_len)
    }

    /// The uncompacted events, in order.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &CachedEvent> {
        self.recent.values()
    }

    /// The uncompacted events from this Lamport time on, in order.
    pub fn events_since(&self, ltime: u64) -> impl Iterator<Item = &SeenEvent> {
        self.recent.range((ltime, 0)..).map(|(_, recent)| &recent.event)
    }

    /// The Lamport time of each known event in this range, including compacted events and those with invalid
    /// names.
    pub fn ltimes(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        let known = self.recent.keys().map(|(ltime, _)| *ltime);
        let known = known.chain(self.compacted.iter().map(|compacted| compacted.ltime));
        let known = known.chain(self.non_utf8_ltimes.iter().copied());
        known.filter(move |ltime| range.contains(ltime))
    }

    /// Returns true if an uncompacted event, or one whose name is not UTF-8, has this Lamport time.
    pub fn has_event_at(&self, ltime: u64) -> bool {
        self.events_since(ltime)
            .next()
            .is_some_and(|event| event.ltime == ltime)
            || self.non_utf8_ltimes.contains(&ltime)
    }

    /// The uncompacted events that fit this reference.
    pub fn referenced(&self, Previous { ltime, hash }: Previous) -> impl Iterator<Item = &SeenEvent> {
        let known = self.recent.range((ltime, 0)..=(ltime, u32::MAX));
        let fitting = known.filter(move |(_, recent)| recent.hash as u16 == hash);
        fitting.map(|(_, recent)| &recent.event)
    }

    /// Writes a delivered event to the snapshot, unless it is older than the ring or already compacted.
    pub fn write_to_snapshot(&self, cx: &mut Context, event: &SeenEvent) {
        if event.ltime >= self.snapshot_start_ltime && self.recent.contains_key(&(event.ltime, event.place)) {
            cx.emit_record(|| Record::Event(event.clone()));
        }
    }

    /// The Lamport time before which [`EventCache::compact_propagated_events`] will compact events.
    pub fn compaction_end(&self) -> u64 {
        self.clock_at_compaction_timer
            .unwrap_or_default()
            .min(self.ring_start())
    }

    /// Compacts the events that predate both the ring and the compaction timer, which has just fired. They
    /// have had time to reach all members. `now` is the cluster time.
    pub fn compact_propagated_events(&mut self, cx: &mut Context, now: u64) {
        self.compact_before(self.compaction_end(), now);
        self.propagated_before = self.clock_at_compaction_timer.take().unwrap_or_default();
        if self.propagated_before < self.ring_start() {
            self.start_compaction_timer(cx);
        }
    }

    /// The first Lamport time of the ring.
    pub fn ring_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.ring_len)
    }

    /// Looks for an event. A guessed stamp equals any other, but the copy with the same stamp and sender is preferred.
    pub fn look_up(&self, event: &UserEvent<'_>) -> Lookup {
        let ltime = event.ltime;
        let mut found = Lookup::New(0);
        for (&(_, place), CachedEvent { event: known, .. }) in
            self.recent.range((ltime, 0)..=(ltime, u32::MAX))
        {
            let is_equal = *known.name == *event.name && *known.payload == *event.payload;
            let sender = known.sender.as_deref().unwrap_or_default();
            if is_equal && sender == event.sender && (sender.is_empty() || known.stamp == event.stamp) {
                return Lookup::Cached(place);
            }
            if is_equal && (sender.is_empty() || event.sender.is_empty()) {
                found = Lookup::Cached(place);
            } else if let Lookup::New(next) = &mut found {
                *next = place + 1;
            }
        }

        if matches!(found, Lookup::New(_)) && self.has_compacted(event) {
            return Lookup::Compacted;
        }
        found
    }

    fn has_compacted(&self, event: &UserEvent<'_>) -> bool {
        if self.compacted.back().is_none_or(|last| last.ltime < event.ltime) {
            return false;
        }
        let key = (event.ltime, event_hash(event.ltime, event.name, event.payload));
        let first = self
            .compacted
            .partition_point(|known| (known.ltime, known.hash) < key);
        let mut equal = self
            .compacted
            .range(first..)
            .take_while(|known| (known.ltime, known.hash) == key);
        equal.any(|known| known.stamp == 0 || event.sender.is_empty() || known.stamp == event.stamp)
    }

    /// Replaces a cached event by a copy with another stamp, sender or role.
    pub fn replace(&mut self, event: SeenEvent) {
        if let Some(cached) = self.recent.get_mut(&(event.ltime, event.place)) {
            self.bytes = self.bytes - event_size(&cached.event) + event_size(&event);
            cached.event = event;
        }
    }

    /// Adds an event to the cache. `now` is the cluster time. Returns false if there is no room.
    pub fn insert(
        &mut self,
        cx: &mut Context,
        event: SeenEvent,
        previous: Option<Previous>,
        now: u64,
    ) -> bool {
        let SeenEvent { ltime, place, .. } = event;
        if place >= MAX_EVENTS_PER_LTIME || !self.make_room(cx, event_size(&event), ltime, now) {
            return false;
        }

        self.bytes += event_size(&event);
        let hash = event_hash(ltime, &event.name, &event.payload);
        self.recent.insert(
            (ltime, place),
            CachedEvent {
                event,
                hash,
                is_restored: false,
                previous,
            },
        );

        self.trim_snapshot(cx);
        if self.clock_at_compaction_timer.is_none() && self.ring_start() > 0 {
            self.start_compaction_timer(cx);
        }
        true
    }

    /// Remembers the Lamport time of an event whose name is not UTF-8. Returns true if it is new.
    pub fn insert_non_utf8(&mut self, ltime: u64) -> bool {
        self.clock.witness(ltime);
        self.non_utf8_ltimes = self.non_utf8_ltimes.split_off(&self.window_start());
        self.non_utf8_ltimes.insert(ltime)
    }

    /// Compacts the oldest events until `added` more bytes fit. Returns false if that would compact events as
    /// new as `ltime`.
    ///
    /// The snapshot cannot store a compacted event. So one that is still in the ring counts as forgotten,
    /// and the next run does not deliver it again.
    fn make_room(&mut self, cx: &mut Context, added: usize, ltime: u64, now: u64) -> bool {
        while self.bytes + added > EVENT_RING_BYTES_MAX {
            let oldest = self.recent.keys().next().map(|(oldest, _)| *oldest);
            let Some(oldest) = oldest.filter(|oldest| *oldest < ltime) else {
                return false;
            };
            self.compact_before(oldest + 1, now);
            if oldest >= self.snapshot_start_ltime {
                cx.emit_record(|| Record::ForgetEvents(oldest));
                self.mark_forgotten(oldest, now);
            }
        }
        true
    }

    /// Replaces all events before this Lamport time by their hashes, and drops expired and excess hashes.
    fn compact_before(&mut self, until: u64, now: u64) {
        while let Some(first) = self.recent.first_entry().filter(|first| first.key().0 < until) {
            let cached = first.remove();
            self.bytes -= event_size(&cached.event);
            // A withheld event leaves no hash, because that would change the digest that peers see.
            if cached.event.role == EventRole::Withheld {
                self.mark_forgotten(cached.event.ltime, now);
                continue;
            }
            let entry = cached.fingerprint();
            self.compacted
                .insert(self.compacted.partition_point(|older| *older < entry), entry);
        }

        let start = self.window_start();
        while let Some(Fingerprint { ltime, .. }) = self.compacted.front().copied()
            && (ltime < start || self.compacted.len() > EVENT_HASHES_MAX)
        {
            self.compacted.pop_front();
            if ltime >= start {
                self.mark_forgotten(ltime, now);
            }
        }
    }

    fn mark_forgotten(&mut self, ltime: u64, now: u64) {
        self.forgotten.floor = self.forgotten.floor.max(ltime + 1);
        self.forgotten.since = self.forgotten.since.max(now);
    }

    /// Deletes the events that are older than the ring from the snapshot.
    fn trim_snapshot(&mut self, cx: &mut Context) {
        let start = self.ring_start();
        while let Some((&(ltime, _), _)) = self
            .recent
            .range((self.snapshot_start_ltime, 0)..(start, 0))
            .next()
        {
            cx.emit_record(|| Record::ForgetEvents(ltime));
            self.snapshot_start_ltime = ltime + 1;
        }
        self.snapshot_start_ltime = start;
    }

    fn start_compaction_timer(&mut self, cx: &mut Context) {
        self.clock_at_compaction_timer = Some(self.clock.time());
        cx.set_timer(COMPACTION_INTERVAL, Timer::CompactEvents);
    }

    /// Returns true if a burst of events calls for a push/pull, once for each quarter of the window. Gossip
    /// loses a few events of a long burst, which must be fetched before they leave the window. The first peer
    /// may have missed them too, so there is time to try several.
    pub fn take_push_pull_request(&mut self) -> bool {
        let clock = self.clock.time();
        let is_due = self.window_len > self.ring_len
            && clock.saturating_sub(self.burst_push_pull_clock) > self.window_len / PUSH_PULLS_PER_WINDOW;
        if is_due {
            self.burst_push_pull_clock = clock;
        }
        is_due
    }

    /// Returns true if peers should also send the events before their ring. This node needs those during its
    /// catch-up, and after a burst that was longer than the ring.
    pub fn wants_older_events(&self, is_catching_up: bool) -> bool {
        self.window_len > self.ring_len && (is_catching_up || self.propagated_before < self.ring_start())
    }

    /// The first Lamport time that a digest may cover: the start of the ring, or earlier after a burst that was longer than
    /// the ring.
    pub fn digest_start(&self) -> u64 {
        let oldest = self.recent.keys().next().map_or(0, |(oldest, _)| *oldest);
        self.ring_start().min(self.propagated_before.max(oldest))
    }

    /// The fingerprints of the events from this Lamport time on that are not withheld.
    pub fn fingerprints_since(&self, from: u64) -> impl Iterator<Item = Fingerprint> {
        let first = self.compacted.partition_point(|compacted| compacted.ltime < from);
        let recent = self.shareable_since(from).map(CachedEvent::fingerprint);
        recent.chain(self.compacted.range(first..).copied())
    }

    fn shareable_since(&self, from: u64) -> impl Iterator<Item = &CachedEvent> {
        let recent = self.recent.range((from, 0)..).map(|(_, cached)| cached);
        recent.filter(|cached| cached.event.role != EventRole::Withheld)
    }

    /// The ring in the format of a push/pull. `with_older` appends the uncompacted events before the ring.
    pub fn wire_ring(&self, with_older: bool) -> WireRing<'_> {
        let start = self.ring_start();
        let length = if with_older {
            self.window_len
        } else {
            self.ring_len
        };
        let first = self.clock.time().saturating_sub(length);

        let mut slots: Vec<WireSlot<'_>> = Vec::new();
        let mut predecessors = Predecessors::default();
        for CachedEvent { event, previous, .. } in self.shareable_since(first) {
            let ltime = event.ltime;
            let mut events = slots
                .pop_if(|slot| slot.ltime == ltime)
                .unwrap_or_default()
                .events;
            if let Some(previous) = previous {
                predecessors.insert(ltime, events.len(), *previous);
            }
            events.push(RingEvent {
                early_id: event.early_id.0,
                name: &event.name,
                payload: &event.payload,
                sender: event.sender.as_deref().unwrap_or_default(),
                stamp: event.stamp,
            });
            slots.push(WireSlot { ltime, events });
        }

        let mut ring = vec![None; self.ring_len as usize];
        // An empty slot tells a Fyrd peer not to wait for that Lamport time. Serf ignores it.
        for &ltime in self.non_utf8_ltimes.range(start..) {
            let events = Vec::new();
            ring[(ltime % self.ring_len) as usize] = Some(WireSlot { ltime, events });
        }
        for slot in slots {
            match ring.get_mut((slot.ltime % self.ring_len) as usize) {
                Some(place) if slot.ltime >= start => *place = Some(slot),
                _ => ring.push(Some(slot)),
            }
        }
        (ring, predecessors)
    }

    pub fn check_invariants(&self) {
        debug_assert_eq!(self.bytes == 0, self.recent.is_empty());
        debug_assert!(self.compacted.len() <= EVENT_HASHES_MAX);
        debug_assert!(
            self.snapshot_start_ltime <= self.ring_start(),
            "the store lacks a part of the ring"
        );
    }

    pub fn lengths(&self) -> [(&'static str, usize); 3] {
        [
            ("remembered events", self.recent.len()),
            ("bytes of remembered events", self.bytes),
            ("hashes of events", self.compacted.len()),
        ]
    }
}
