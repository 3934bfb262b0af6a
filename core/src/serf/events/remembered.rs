//! The cache of recent user events, which detects duplicates and supplies the events for push/pulls.
//!
//! The events of the last 512 Lamport times, the *ring*, are in every push/pull and in the snapshot. In a
//! burst, an event can be thousands of Lamport times old when it reaches the last member. So events before
//! the ring keep their name and payload for a minute or two, for members that have missed them. They are then
//! *compacted*: only a hash remains, until they leave the *window* of `event_buffer` Lamport times.
//!
//! See [`crate::serf::events`] for the terms *floor* and *withheld event*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::admission::{Admission, Source};
use crate::serf::Timer;
use crate::serf::context::Context;
use crate::serf::lamport::LamportClock;
use crate::serf::memory::{PersistedState, Record, SeenEvent};
use crate::wire::previous::{Predecessors, Previous, event_hash};
use crate::wire::{RING_EVENTS_MAX, RingEvent, UserEvent, UserEvents as WireSlot};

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

/// The bytes that each event takes besides its name and payload, both in memory and in messages. Because of
/// this overhead, the ring never holds more than [`RING_EVENTS_MAX`] events.
const EVENT_RING_OVERHEAD: usize = 64;

/// The size of an event, as counted against the byte limits of the cache and the reorder buffer.
pub(super) fn event_size(event: &SeenEvent) -> usize {
    event.name.len() + event.payload.len() + EVENT_RING_OVERHEAD
}

/// The events of a push/pull, and for each the reference to its sender's previous event.
pub(in crate::serf) type WireRing<'a> = (Vec<Option<WireSlot<'a>>>, Predecessors);

/// A cached event that still has its name and payload.
#[derive(Debug)]
struct CachedEvent {
    event: SeenEvent,
    hash: u32,
    /// The sender's previous event. The snapshot does not store it, so restored events are chained instead.
    previous: Option<Previous>,
}

/// How a peer's events compare with those restored from the snapshot, at the Lamport times where both have
/// any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HistoryMatch {
    Same,
    Different,
    Unknown,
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
    /// The Lamport times and hashes of the compacted events, sorted.
    compacted: VecDeque<(u64, u32)>,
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
    /// The last link in the chain of restored events.
    pub restored_chain_end: Option<Previous>,
}

impl EventCache {
    /// Restores the clock and the events of the last run. The events are withheld from peers at first.
    pub fn restore(admission: &mut Admission, cx: &mut Context, persisted: &PersistedState) -> EventCache {
        let marks = &persisted.marks;
        let window = cx.config.profile.serf.event_buffer.max(1);
        let mut events = EventCache {
            clock: LamportClock::from_time(marks.event),
            window_len: window as u64,
            ring_len: window.min(RING_LEN) as u64,
            recent: BTreeMap::new(),
            bytes: 0,
            compacted: VecDeque::new(),
            non_utf8_ltimes: BTreeSet::new(),
            propagated_before: marks.event,
            clock_at_compaction_timer: None,
            burst_push_pull_clock: marks.event,
            snapshot_start_ltime: 0,
            restored_chain_end: None,
        };
        let mut seen: Vec<&SeenEvent> = persisted.events.iter().collect();
        seen.sort_unstable_by_key(|event| (event.ltime, event.place));
        for event in &seen {
            events.clock.witness(event.ltime);
        }
        // The snapshot lacks the events before this floor, so they could not be recognised as duplicates.
        admission.raise_floor(marks.event_floor.max(events.ring_start()));
        for event in seen {
            if admission.is_too_old(event.ltime, Source::NotGossip, events.window_start()) {
                cx.emit_record(|| Record::ForgetEvents(event.ltime));
            } else if events.insert(admission, cx, event.clone()) {
                admission.withheld_events.insert((event.ltime, event.place));
            }
        }

        if cx.is_repair_enabled() {
            events.chain_restored_events();
        }
        events
    }

    /// Makes the first event of each Lamport time the predecessor of the first one of the next time. The
    /// snapshot does not say which events this node has sent, but each of them was the first of its time here,
    /// unless it has tied with a peer's.
    fn chain_restored_events(&mut self) {
        for CachedEvent { event, previous, .. } in self.recent.values_mut() {
            if self.restored_chain_end.is_none_or(|end| end.ltime < event.ltime) {
                *previous = self.restored_chain_end;
                self.restored_chain_end = Some(Previous::naming(event.ltime, &event.name, &event.payload));
            }
        }
    }

    /// The first Lamport time for which duplicates are detected.
    pub fn window_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.window_len)
    }

    /// The uncompacted events from this Lamport time on, in order.
    pub fn events_since(&self, ltime: u64) -> impl Iterator<Item = &SeenEvent> {
        self.recent.range((ltime, 0)..).map(|(_, recent)| &recent.event)
    }

    /// The Lamport time of each known event in this range, including compacted events and those with invalid
    /// names.
    pub fn ltimes(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        let known = self.recent.keys().chain(&self.compacted).map(|(ltime, _)| *ltime);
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

    /// Returns true if the referenced event is cached, and not compacted.
    pub fn contains(&self, Previous { ltime, hash }: Previous) -> bool {
        let mut known = self.recent.range((ltime, 0)..=(ltime, u32::MAX));
        known.any(|(_, recent)| recent.hash as u16 == hash)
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
    /// have had time to reach all members.
    pub fn compact_propagated_events(&mut self, admission: &mut Admission, cx: &mut Context) {
        self.compact_before(admission, self.compaction_end());
        self.propagated_before = self.clock_at_compaction_timer.take().unwrap_or_default();
        if self.propagated_before < self.ring_start() {
            self.start_compaction_timer(cx);
        }
    }

    /// Compares a peer's events with the restored events that are withheld from peers.
    pub fn compare_history(&self, admission: &Admission, ring: &[Option<WireSlot<'_>>]) -> HistoryMatch {
        let mut same = 0;
        let mut different = 0;
        for slot in ring.iter().flatten() {
            let keys = admission
                .withheld_events
                .range((slot.ltime, 0)..=(slot.ltime, u32::MAX));
            let mut own = keys.filter_map(|key| self.recent.get(key)).peekable();
            if own.peek().is_some() && !slot.events.is_empty() {
                let is_theirs = |SeenEvent { name, payload, .. }: &SeenEvent| {
                    slot.events.contains(&RingEvent { name, payload })
                };
                if own.any(|recent| is_theirs(&recent.event)) {
                    same += 1;
                } else {
                    different += 1;
                }
            }
        }

        match (same, different) {
            (0, 0) => HistoryMatch::Unknown,
            _ if same > different => HistoryMatch::Same,
            _ => HistoryMatch::Different,
        }
    }

    /// The first Lamport time of the ring.
    pub fn ring_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.ring_len)
    }

    /// Returns the index that a new event gets among those with its Lamport time, or `None` for a duplicate.
    /// If the duplicate was withheld from peers, it is released, because this cluster evidently has it.
    /// It then takes its predecessor from the arriving copy, which `previous` decodes.
    pub fn index_if_new(
        &mut self,
        admission: &mut Admission,
        event: &UserEvent<'_>,
        previous: impl FnOnce() -> Option<Previous>,
    ) -> Option<u32> {
        let UserEvent {
            ltime, name, payload, ..
        } = *event;
        let mut place = 0;
        for (&(_, last), cached) in self.recent.range_mut((ltime, 0)..=(ltime, u32::MAX)) {
            if *cached.event.name == *name && *cached.event.payload == *payload {
                if admission.withheld_events.remove(&(ltime, last)) {
                    // The restored link may lead to another cluster's event, for which peers would wait in vain.
                    cached.previous = previous();
                }
                return None;
            }
            place = last + 1;
        }

        let may_be_older = self.compacted.back().is_some_and(|(last, _)| ltime <= *last);
        let is_older = || {
            self.compacted
                .binary_search(&(ltime, event_hash(ltime, name, payload)))
                .is_ok()
        };
        (!may_be_older || !is_older()).then_some(place)
    }

    /// Adds an event to the cache. Returns false if there is no room.
    pub fn insert(&mut self, admission: &mut Admission, cx: &mut Context, event: SeenEvent) -> bool {
        let SeenEvent { ltime, place, .. } = event;
        if place >= MAX_EVENTS_PER_LTIME || !self.make_room(admission, cx, event_size(&event), ltime) {
            return false;
        }

        self.bytes += event_size(&event);
        let hash = event_hash(ltime, &event.name, &event.payload);
        self.recent.insert(
            (ltime, place),
            CachedEvent {
                event,
                hash,
                previous: None,
            },
        );

        self.trim_snapshot(cx);
        if self.clock_at_compaction_timer.is_none() && self.ring_start() > 0 {
            self.start_compaction_timer(cx);
        }
        true
    }

    /// Stores the predecessor of a new event, so that push/pulls include it.
    pub fn set_previous(&mut self, event: &SeenEvent, previous: Option<Previous>) {
        if let Some(recent) = self.recent.get_mut(&(event.ltime, event.place)) {
            recent.previous = previous;
        }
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
    /// The snapshot cannot store a compacted event. So if one is still in the ring, the floor rises above it,
    /// and the next run does not deliver it again.
    fn make_room(&mut self, admission: &mut Admission, cx: &mut Context, added: usize, ltime: u64) -> bool {
        while self.bytes + added > EVENT_RING_BYTES_MAX {
            let oldest = self.recent.keys().next().map(|(oldest, _)| *oldest);
            let Some(oldest) = oldest.filter(|oldest| *oldest < ltime) else {
                return false;
            };
            self.compact_before(admission, oldest + 1);
            if oldest >= self.snapshot_start_ltime {
                cx.emit_record(|| Record::ForgetEvents(oldest));
                admission.raise_floor(oldest + 1);
            }
        }
        true
    }

    /// Replaces all events before this Lamport time by their hashes, and drops expired and excess hashes.
    fn compact_before(&mut self, admission: &mut Admission, until: u64) {
        while let Some(first) = self.recent.first_entry().filter(|first| first.key().0 < until) {
            let CachedEvent { event, hash, .. } = first.remove();
            self.bytes -= event_size(&event);
            // A withheld event leaves no hash, because that would change the digest that peers see.
            if admission.withheld_events.remove(&(event.ltime, event.place)) {
                admission.raise_floor(event.ltime + 1);
                debug_assert!(admission.is_too_old(event.ltime, Source::Gossip, 0));
                continue;
            }
            let entry = (event.ltime, hash);
            self.compacted
                .insert(self.compacted.partition_point(|older| *older < entry), entry);
        }

        let start = self.window_start();
        while let Some((ltime, _)) = self.compacted.front().copied()
            && (ltime < start || self.compacted.len() > EVENT_HASHES_MAX)
        {
            self.compacted.pop_front();
            if ltime >= start {
                admission.raise_floor(ltime + 1);
            }
        }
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

    /// The first Lamport time that the digest covers: the start of the ring, or earlier after a burst that
    /// was longer than the ring.
    fn digest_start(&self, admission: &Admission) -> u64 {
        let oldest = self.recent.keys().next().map_or(0, |(oldest, _)| *oldest);
        admission
            .floor()
            .max(self.ring_start().min(self.propagated_before.max(oldest)))
    }

    /// Appends a digest of this node's events: the number of Lamport times that it covers, the event clock,
    /// and the sum of the events' hashes. The last two are truncated to 32 bits.
    pub fn write_digest(&self, admission: &Admission, out: &mut Vec<u8>) {
        let clock = self.clock.time();
        let times = clock.saturating_sub(self.digest_start(admission));
        let times = u16::try_from(times).unwrap_or(u16::MAX);
        out.extend_from_slice(&times.to_be_bytes());
        let sum = self.hash_sum(admission, clock.saturating_sub(times.into()));
        for number in [clock as u32, sum] {
            out.extend_from_slice(&number.to_be_bytes());
        }
    }

    /// Returns true if a peer with this digest has the same events as this node. A digest that begins below
    /// this node's floor may cover events that this node ignores, so then only a later clock is a difference.
    pub fn matches_digest(&self, admission: &Admission, digest: &[u8]) -> bool {
        let &[t0, t1, c0, c1, c2, c3, s0, s1, s2, s3] = digest else {
            return true;
        };
        let times = u16::from_be_bytes([t0, t1]);
        let sum = u32::from_be_bytes([s0, s1, s2, s3]);
        let own = self.clock.time();
        // Restore the peer's full clock from its low 32 bits. The digests differ if the clocks do, even with
        // equal sums.
        let ahead = u32::from_be_bytes([c0, c1, c2, c3]).wrapping_sub(own as u32) as i32;
        let clock = own.saturating_add_signed(ahead.into());
        let from = clock.saturating_sub(times.into());

        // The first event has Lamport time 1, so a floor of 1 hides none.
        if from.max(1) < admission.floor() {
            return clock <= own;
        }
        clock == own && sum == self.hash_sum(admission, from)
    }

    /// The events from this Lamport time on that are not withheld from peers.
    fn shareable_since(&self, admission: &Admission, from: u64) -> impl Iterator<Item = &CachedEvent> {
        let recent = self.recent.range((from, 0)..);
        recent.filter_map(|(key, event)| (!admission.withheld_events.contains(key)).then_some(event))
    }

    fn hash_sum(&self, admission: &Admission, from: u64) -> u32 {
        let recent = self.shareable_since(admission, from).map(|recent| recent.hash);
        let first = self.compacted.partition_point(|(ltime, _)| *ltime < from);
        let older = self.compacted.range(first..).map(|(_, hash)| *hash);
        recent.chain(older).fold(0, u32::wrapping_add)
    }

    /// The ring in the format of a push/pull. `with_older` appends the uncompacted events before the ring.
    pub fn wire_ring(&self, admission: &Admission, with_older: bool) -> WireRing<'_> {
        let start = self.ring_start();
        let length = if with_older {
            self.window_len
        } else {
            self.ring_len
        };
        let first = self.clock.time().saturating_sub(length);

        let mut slots: Vec<WireSlot<'_>> = Vec::new();
        let mut predecessors = Predecessors::default();
        for CachedEvent { event, previous, .. } in self.shareable_since(admission, first) {
            let ltime = event.ltime;
            let mut events = slots
                .pop_if(|slot| slot.ltime == ltime)
                .unwrap_or_default()
                .events;
            if let Some(previous) = previous {
                predecessors.insert(ltime, events.len(), *previous);
            }
            events.push(RingEvent {
                name: &event.name,
                payload: &event.payload,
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

    pub fn check_invariants(&self, admission: &Admission) {
        debug_assert!(self.bytes <= EVENT_RING_BYTES_MAX);
        debug_assert_eq!(self.bytes == 0, self.recent.is_empty());
        debug_assert!(self.compacted.len() <= EVENT_HASHES_MAX);
        debug_assert!(
            self.snapshot_start_ltime <= self.ring_start(),
            "the store lacks a part of the ring"
        );
        // Events are compacted oldest first, so it is enough to check the oldest.
        let oldest = admission.withheld_events.first();
        debug_assert!(
            oldest.is_none_or(|key| self.recent.contains_key(key)),
            "a withheld event is forgotten"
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
