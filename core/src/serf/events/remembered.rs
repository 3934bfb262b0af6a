//! The events that a node remembers, to recognise repetitions and to offer them to peers.
//!
//! The events of the last 512 Lamport times, the ring, are in every push/pull and in the store. In a burst,
//! an event can be thousands of Lamport times old when it reaches the last member. So events from before the
//! ring keep their contents for a minute or two, for members that miss some of them. After that, only their
//! hashes are left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use super::admission::{Admission, Source};
use crate::serf::Timer;
use crate::serf::context::Context;
use crate::serf::lamport::LamportClock;
use crate::serf::memory::{Memory, Record, SeenEvent};
use crate::wire::previous::{Predecessors, Previous, event_hash};
use crate::wire::{RING_EVENTS_MAX, RingEvent, UserEvent, UserEvents as WireSlot};

/// The number of Lamport times in the event ring of a push/pull. Serf has the same number.
const RING: usize = 512;

/// The least time for which events from before the ring keep their contents. They keep them for at most twice
/// this time. By then, members have found and repaired their gaps.
const FADING: Duration = Duration::from_secs(60);

/// The number of peers that a node asks for events in a burst before any event gets too old.
const EXCHANGES: u64 = 4;

/// The number of user events that are remembered for one Lamport time. Senders choose the same time until
/// they receive each other's events, so a burst from every node of a large cluster must fit.
const MAX_EVENTS_PER_LTIME: u32 = 4096;

/// The limit for the size of the remembered user events in bytes. They are part of push/pulls, and peers
/// refuse more than 20 MiB.
pub const EVENT_RING_BYTES_MAX: usize = 8 << 20;

/// The number of hashes of older user events that are remembered.
pub const EVENT_HASHES_MAX: usize = RING_EVENTS_MAX;

/// The size of an event in the ring beside its name and payload, both in memory and in messages. Because of
/// this overhead, the ring never holds more than [`RING_EVENTS_MAX`] events.
const EVENT_RING_OVERHEAD: usize = 64;

/// The size with which an event counts towards the limits for held and for remembered events.
pub(super) fn size(event: &SeenEvent) -> usize {
    event.name.len() + event.payload.len() + EVENT_RING_OVERHEAD
}

/// The events of a push/pull, and the names of their predecessors.
pub(in crate::serf) type WireRing<'a> = (Vec<Option<WireSlot<'a>>>, Predecessors);

/// An event whose contents are remembered.
#[derive(Debug)]
struct Recent {
    event: SeenEvent,
    hash: u32,
    /// The store does not keep this.
    previous: Option<Previous>,
}

/// How the events of a peer compare with the restored ones, at the Lamport times for which both have any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum History {
    Same,
    Different,
    Unknown,
}

#[derive(Debug)]
pub(super) struct Remembered {
    pub clock: LamportClock,
    /// The number of recent Lamport times in which repetitions are recognised.
    pub window: u64,
    /// The number of recent Lamport times whose events are in every push/pull.
    pub ring: u64,
    /// The remembered events by Lamport time and place.
    recent: BTreeMap<(u64, u32), Recent>,
    /// The size of all recent events.
    pub bytes: usize,
    /// The Lamport times and hashes of events whose contents are forgotten, in order.
    older: VecDeque<(u64, u32)>,
    /// The Lamport times of events whose names are not UTF-8. They are neither stored nor part of the digest.
    unreadable: BTreeSet<u64>,
    /// Events before this Lamport time have had a minute or two to reach all members.
    settled: u64,
    /// The time of the clock when the running timer was set. When the timer fires, this becomes `settled`.
    /// `None` if no timer is running.
    settling: Option<u64>,
    /// The time of the clock when this node last asked a peer for events because of a burst.
    pub exchanged: u64,
    /// The store has no event before this Lamport time.
    stored_from: u64,
}

impl Remembered {
    /// Continues with the clock and the events of the last run, which are withheld at first.
    pub fn restore(admission: &mut Admission, cx: &mut Context, memory: &Memory) -> Remembered {
        let marks = &memory.marks;
        let window = cx.config.profile.serf.event_buffer.max(1);
        let mut events = Remembered {
            clock: LamportClock::from_time(marks.event),
            window: window as u64,
            ring: window.min(RING) as u64,
            recent: BTreeMap::new(),
            bytes: 0,
            older: VecDeque::new(),
            unreadable: BTreeSet::new(),
            settled: marks.event,
            settling: None,
            exchanged: marks.event,
            stored_from: 0,
        };
        let mut seen: Vec<&SeenEvent> = memory.events.iter().collect();
        seen.sort_unstable_by_key(|event| (event.ltime, event.place));
        for event in &seen {
            events.clock.witness(event.ltime);
        }
        // The store does not have the events before this floor. The node would take them for new events, so
        // it ignores them.
        admission.raise_floor(marks.event_floor.max(events.ring_start()));
        for event in seen {
            if admission.is_too_old(event.ltime, Source::Other, events.window_start()) {
                cx.record(|| Record::ForgetEvents(event.ltime));
            } else if events.remember(admission, cx, event.clone()) {
                admission.withheld.insert((event.ltime, event.place));
            }
        }
        events
    }

    /// The first Lamport time at which repetitions are recognised.
    pub fn window_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.window)
    }

    /// The events from this Lamport time on whose contents are remembered, in order.
    pub fn since(&self, ltime: u64) -> impl Iterator<Item = &SeenEvent> {
        self.recent.range((ltime, 0)..).map(|(_, recent)| &recent.event)
    }

    /// The Lamport time of each event in this range, also of those of which only the hash is left.
    pub fn ltimes(&self, range: Range<u64>) -> impl Iterator<Item = u64> {
        let known = self.recent.keys().chain(&self.older).map(|(ltime, _)| *ltime);
        let known = known.chain(self.unreadable.iter().copied());
        known.filter(move |ltime| range.contains(ltime))
    }

    /// Returns true if a recent or an unreadable event has this Lamport time.
    pub fn has_any(&self, ltime: u64) -> bool {
        self.since(ltime).next().is_some_and(|event| event.ltime == ltime) || self.unreadable.contains(&ltime)
    }

    pub fn contains(&self, Previous { ltime, hash }: Previous) -> bool {
        let mut known = self.recent.range((ltime, 0)..=(ltime, u32::MAX));
        known.any(|(_, recent)| recent.hash as u16 == hash)
    }

    /// Records an event as handled, if it is among those that the store keeps.
    pub fn record(&self, cx: &mut Context, event: &SeenEvent) {
        if event.ltime >= self.stored_from && self.recent.contains_key(&(event.ltime, event.place)) {
            cx.record(|| Record::Event(event.clone()));
        }
    }

    /// The end of the events that [`Remembered::fade_settled`] is about to fade.
    pub fn fading_until(&self) -> u64 {
        self.settling.unwrap_or_default().min(self.ring_start())
    }

    /// Call this when the timer has fired. The events from before the timer was set have had the time to
    /// reach all members.
    pub fn fade_settled(&mut self, admission: &mut Admission, cx: &mut Context) {
        self.fade(admission, self.fading_until());
        self.settled = self.settling.take().unwrap_or_default();
        if self.settled < self.ring_start() {
            self.begin_settling(cx);
        }
    }

    /// Compares the ring of a push/pull with the withheld events.
    pub fn compare(&self, admission: &Admission, ring: &[Option<WireSlot<'_>>]) -> History {
        let mut same = 0;
        let mut different = 0;
        for slot in ring.iter().flatten() {
            let keys = admission.withheld.range((slot.ltime, 0)..=(slot.ltime, u32::MAX));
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
            (0, 0) => History::Unknown,
            _ if same > different => History::Same,
            _ => History::Different,
        }
    }

    /// The first Lamport time of the ring.
    pub fn ring_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.ring)
    }

    /// The place of a new event after the other events of its Lamport time. `None` if the event was handled
    /// before. Such an event is no longer withheld, because this cluster has it.
    pub fn place(&mut self, admission: &mut Admission, event: &UserEvent<'_>) -> Option<u32> {
        let UserEvent {
            ltime, name, payload, ..
        } = *event;
        let mut place = 0;
        for (&(_, last), Recent { event: seen, .. }) in self.recent.range((ltime, 0)..=(ltime, u32::MAX)) {
            if *seen.name == *name && *seen.payload == *payload {
                admission.withheld.remove(&(ltime, last));
                return None;
            }
            place = last + 1;
        }
        let may_be_older = self.older.back().is_some_and(|(last, _)| ltime <= *last);
        let is_older = || {
            self.older
                .binary_search(&(ltime, event_hash(ltime, name, payload)))
                .is_ok()
        };
        (!may_be_older || !is_older()).then_some(place)
    }

    /// Remembers an event with its contents. Returns true if there was room.
    pub fn remember(&mut self, admission: &mut Admission, cx: &mut Context, event: SeenEvent) -> bool {
        let SeenEvent { ltime, place, .. } = event;
        if place >= MAX_EVENTS_PER_LTIME || !self.make_room(admission, cx, size(&event), ltime) {
            return false;
        }
        self.bytes += size(&event);
        let hash = event_hash(ltime, &event.name, &event.payload);
        self.recent.insert(
            (ltime, place),
            Recent {
                event,
                hash,
                previous: None,
            },
        );
        self.trim_store(cx);
        if self.settling.is_none() && self.ring_start() > 0 {
            self.begin_settling(cx);
        }
        true
    }

    /// Remembers the predecessor of a new event, so that push/pulls pass it on.
    pub fn note_previous(&mut self, event: &SeenEvent, previous: Option<Previous>) {
        if let Some(recent) = self.recent.get_mut(&(event.ltime, event.place)) {
            recent.previous = previous;
        }
    }

    /// Remembers the Lamport time of an event whose name is not UTF-8. Returns true if it is new.
    pub fn remember_unreadable(&mut self, ltime: u64) -> bool {
        self.clock.witness(ltime);
        self.unreadable = self.unreadable.split_off(&self.window_start());
        self.unreadable.insert(ltime)
    }

    /// Forgets the contents of the oldest events until `added` bytes fit. Returns false if events as new as
    /// `ltime` would have to go.
    ///
    /// The store needs the contents of the events in the ring. If such an event loses its contents, it counts
    /// as too old, so that the next run does not handle it again.
    fn make_room(&mut self, admission: &mut Admission, cx: &mut Context, added: usize, ltime: u64) -> bool {
        while self.bytes + added > EVENT_RING_BYTES_MAX {
            let oldest = self.recent.keys().next().map(|(oldest, _)| *oldest);
            let Some(oldest) = oldest.filter(|oldest| *oldest < ltime) else {
                return false;
            };
            self.fade(admission, oldest + 1);
            if oldest >= self.stored_from {
                cx.record(|| Record::ForgetEvents(oldest));
                admission.raise_floor(oldest + 1);
            }
        }
        true
    }

    /// Forgets the contents of all events before this Lamport time, and keeps their hashes.
    fn fade(&mut self, admission: &mut Admission, until: u64) {
        while let Some(first) = self.recent.first_entry().filter(|first| first.key().0 < until) {
            let Recent { event, hash, .. } = first.remove();
            self.bytes -= size(&event);
            // A hash would count in the digest.
            if admission.withheld.remove(&(event.ltime, event.place)) {
                admission.raise_floor(event.ltime + 1);
                debug_assert!(admission.is_too_old(event.ltime, Source::Gossip, 0));
                continue;
            }
            let entry = (event.ltime, hash);
            self.older
                .insert(self.older.partition_point(|older| *older < entry), entry);
        }
        let start = self.window_start();
        while let Some((ltime, _)) = self.older.front().copied()
            && (ltime < start || self.older.len() > EVENT_HASHES_MAX)
        {
            self.older.pop_front();
            if ltime >= start {
                admission.raise_floor(ltime + 1);
            }
        }
    }

    /// Removes events from the store that are older than the ring.
    fn trim_store(&mut self, cx: &mut Context) {
        let start = self.ring_start();
        while let Some((&(ltime, _), _)) = self.recent.range((self.stored_from, 0)..(start, 0)).next() {
            cx.record(|| Record::ForgetEvents(ltime));
            self.stored_from = ltime + 1;
        }
        self.stored_from = start;
    }

    fn begin_settling(&mut self, cx: &mut Context) {
        self.settling = Some(self.clock.time());
        cx.wait(FADING, Timer::Settled);
    }

    /// Returns true if this node should ask a peer for its events. In a long burst, gossip leaves out a few
    /// events, and they have to arrive before they are too old. The first peer may have missed them too, so
    /// this node asks early enough to try several peers.
    pub fn is_exchange_due(&mut self) -> bool {
        let clock = self.clock.time();
        let is_due =
            self.window > self.ring && clock.saturating_sub(self.exchanged) > self.window / EXCHANGES;
        if is_due {
            self.exchanged = clock;
        }
        is_due
    }

    /// Returns true if peers should also send events from before their ring. This node needs such events
    /// while it waits for the events that it missed, and after a burst that was longer than the ring.
    pub fn wants_older(&self, is_catching_up: bool) -> bool {
        self.window > self.ring && (is_catching_up || self.settled < self.ring_start())
    }

    /// The first Lamport time of the digest: the start of the ring, or an earlier time if there were too many
    /// events for the ring lately.
    fn digest_start(&self, admission: &Admission) -> u64 {
        let oldest = self.recent.keys().next().map_or(0, |(oldest, _)| *oldest);
        admission
            .floor()
            .max(self.ring_start().min(self.settled.max(oldest)))
    }

    /// Appends a digest of this node's events: the number of Lamport times that it covers, the last of them,
    /// and the sum of the hashes of their events. The low halves of the last two numbers are enough.
    pub fn write_digest(&self, admission: &Admission, out: &mut Vec<u8>) {
        let clock = self.clock.time();
        let times = clock.saturating_sub(self.digest_start(admission));
        let times = u16::try_from(times).unwrap_or(u16::MAX);
        out.extend_from_slice(&times.to_be_bytes());
        let sum = self.digest(admission, clock.saturating_sub(times.into()));
        for number in [clock as u32, sum] {
            out.extend_from_slice(&number.to_be_bytes());
        }
    }

    /// Returns true if a peer with this digest has the same events as this node. The result is also true if
    /// the digest begins before this node's floor. The peer has more events then, but this node does not want
    /// them.
    pub fn agrees(&self, admission: &Admission, digest: &[u8]) -> bool {
        let &[t0, t1, c0, c1, c2, c3, s0, s1, s2, s3] = digest else {
            return true;
        };
        let times = u16::from_be_bytes([t0, t1]);
        let sum = u32::from_be_bytes([s0, s1, s2, s3]);
        let own = self.clock.time();
        // If the clocks differ much, the events differ as well, even if the sums of the hashes are equal.
        let ahead = u32::from_be_bytes([c0, c1, c2, c3]).wrapping_sub(own as u32) as i32;
        let clock = own.saturating_add_signed(ahead.into());
        let from = clock.saturating_sub(times.into());
        from < admission.floor() || (clock == own && sum == self.digest(admission, from))
    }

    /// The events from this Lamport time on that peers may have.
    fn offered(&self, admission: &Admission, from: u64) -> impl Iterator<Item = &Recent> {
        let recent = self.recent.range((from, 0)..);
        recent.filter_map(|(key, event)| (!admission.withheld.contains(key)).then_some(event))
    }

    fn digest(&self, admission: &Admission, from: u64) -> u32 {
        let recent = self.offered(admission, from).map(|recent| recent.hash);
        let first = self.older.partition_point(|(ltime, _)| *ltime < from);
        let older = self.older.range(first..).map(|(_, hash)| *hash);
        recent.chain(older).fold(0, u32::wrapping_add)
    }

    /// The ring in the form for a push/pull. With `with_older`, events from before the ring follow the ring.
    pub fn wire_ring(&self, admission: &Admission, with_older: bool) -> WireRing<'_> {
        let start = self.ring_start();
        let length = if with_older { self.window } else { self.ring };
        let first = self.clock.time().saturating_sub(length);
        let mut slots: Vec<WireSlot<'_>> = Vec::new();
        let mut predecessors = Predecessors::default();
        for Recent { event, previous, .. } in self.offered(admission, first) {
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
        let mut ring = vec![None; self.ring as usize];
        // An empty slot tells a Fyrd peer not to wait for that Lamport time, and means nothing to Serf.
        for &ltime in self.unreadable.range(start..) {
            let events = Vec::new();
            ring[(ltime % self.ring) as usize] = Some(WireSlot { ltime, events });
        }
        for slot in slots {
            match ring.get_mut((slot.ltime % self.ring) as usize) {
                Some(place) if slot.ltime >= start => *place = Some(slot),
                _ => ring.push(Some(slot)),
            }
        }
        (ring, predecessors)
    }

    pub fn check_invariants(&self, admission: &Admission) {
        debug_assert!(self.bytes <= EVENT_RING_BYTES_MAX);
        debug_assert_eq!(self.bytes == 0, self.recent.is_empty());
        debug_assert!(self.older.len() <= EVENT_HASHES_MAX);
        debug_assert!(
            self.stored_from <= self.ring_start(),
            "the store lacks a part of the ring"
        );
        // Events are forgotten oldest first.
        let oldest = admission.withheld.first();
        debug_assert!(
            oldest.is_none_or(|key| self.recent.contains_key(key)),
            "a withheld event is forgotten"
        );
    }

    pub fn lengths(&self) -> [(&'static str, usize); 3] {
        [
            ("remembered events", self.recent.len()),
            ("bytes of remembered events", self.bytes),
            ("hashes of events", self.older.len()),
        ]
    }
}
