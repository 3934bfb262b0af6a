//! User events. Each event is handled once. It is remembered while its Lamport time is recent, so that
//! repetitions are recognised (docs/internals/protocol.md#b8-user-events).
//!
//! The events of the last 512 Lamport times, the ring, are in every push/pull and in the store. In a burst,
//! an event can be thousands of Lamport times old when it reaches the last member. So events from before the
//! ring keep their contents for a minute or two, for members that miss some of them. After that, only their
//! hashes are left.
//!
//! A new event is remembered and gossiped at once. It is recorded for the store only when [`EventOrder`] lets
//! listeners have it, so the next run fetches a held event again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tracing::{debug, warn};

use super::Timer;
use super::broadcasts::{user_message, verbatim};
use super::context::Context;
use super::early_events::{EarlyEvents, Unstamped};
use super::event_order::{EventOrder, size};
use super::lamport::LamportClock;
use super::limits::USER_EVENT_HARD_LIMIT;
use super::memory::{Memory, Record, SeenEvent};
use super::types::Event;
use crate::hash::stable_hash;
use crate::time::Time;
use crate::wire::previous::Previous;
use crate::wire::{RING_EVENTS_MAX, RingEvent, SerfMessage, UserEvent, UserEvents as WireSlot};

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

/// The number of Lamport times before a held event whose events are gossiped when a push/pull brings them.
const REGOSSIPED: u64 = 32;

/// The time for which coalescable events of one name share a Lamport time. Serf's gossip takes about as long, so its
/// hosts share one too, and scripts rely on that.
const TIE_WINDOW: Duration = Duration::from_millis(500);

/// An event names its sender's previous one if that is at most this old. Gossip has delivered older ones.
const SERIES_PAUSE: Duration = Duration::from_secs(5);

/// The hash of an event. Half of its bits are enough, because nodes compare only half of the sum of these
/// hashes.
fn hash(ltime: u64, name: &str, payload: &[u8]) -> u32 {
    stable_hash([&ltime.to_be_bytes()[..], name.as_bytes(), payload]) as u32
}

/// How the events of a peer compare with the restored ones, at the Lamport times for which both have any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum History {
    Same,
    Different,
    Unknown,
}

#[derive(Debug)]
pub(super) struct UserEvents {
    pub clock: LamportClock,
    /// Events before this Lamport time were sent while peers took this node for gone, or did not know it.
    pub missed_before: u64,
    /// Events before this Lamport time are ignored.
    floor: u64,
    /// The floor for events that arrive by gossip. It is never above `floor`.
    gossip_floor: u64,
    /// The next run ignores events before this Lamport time, and so does not offer them.
    next_floor: u64,
    /// The restored events that may belong to another cluster, by Lamport time and place. They serve only to recognise
    /// repetitions, and are in no push/pull or digest.
    withheld: BTreeSet<(u64, u32)>,
    /// Events before this Lamport time are ignored as well, until it is clear whether this node has missed
    /// them.
    doubtful_before: u64,
    /// The number of recent Lamport times in which repetitions are recognised.
    window: u64,
    /// The number of recent Lamport times whose events are in every push/pull.
    ring: u64,
    /// The remembered events by Lamport time and place, each with its hash.
    recent: BTreeMap<(u64, u32), (SeenEvent, u32)>,
    /// The size of all recent events.
    bytes: usize,
    /// The Lamport times and hashes of events whose contents are forgotten, in order.
    older: VecDeque<(u64, u32)>,
    /// Events before this Lamport time have had a minute or two to reach all members.
    settled: u64,
    /// The time of the clock when the running timer was set. When the timer fires, this becomes `settled`.
    /// `None` if no timer is running.
    settling: Option<u64>,
    /// The time of the clock when this node last asked a peer for events because of a burst.
    exchanged: u64,
    /// The store has no event before this Lamport time.
    stored_from: u64,
    /// The time of the clock at the start of this run.
    restored: u64,
    /// True if no member that this node has met had received any event.
    is_new: bool,
    /// Events before this Lamport time are not counted as missed any more.
    accounted: u64,
    /// The least number of events that did not arrive.
    pub missed: u64,
    pub order: EventOrder,
    pub early: EarlyEvents,
    /// The Lamport time that a peer's coalescable event has opened, with its name and arrival, until this node uses it.
    tie: Option<(u64, Box<str>, Time)>,
    /// The last event of this node, and when it was sent.
    last_sent: Option<(Previous, Time)>,
    /// True if [`UserEvents::deliver`] may have work.
    has_changed: bool,
    /// True if the agent has left and is about to end. No event handler runs then, so the next run handles
    /// the events.
    has_ended: bool,
}

impl UserEvents {
    /// Continues with the clock and the events of the last run.
    pub fn new(cx: &mut Context, memory: &Memory) -> UserEvents {
        let marks = &memory.marks;
        let window = cx.config.profile.serf.event_buffer.max(1);
        let mut events = UserEvents {
            clock: LamportClock::from_time(marks.event),
            missed_before: 0,
            floor: marks.event_floor,
            gossip_floor: 0,
            next_floor: 0,
            withheld: BTreeSet::new(),
            doubtful_before: 0,
            window: window as u64,
            ring: window.min(RING) as u64,
            recent: BTreeMap::new(),
            bytes: 0,
            older: VecDeque::new(),
            settled: marks.event,
            settling: None,
            exchanged: marks.event,
            stored_from: 0,
            restored: marks.event,
            is_new: marks.event == 0,
            accounted: marks.event,
            missed: 0,
            order: EventOrder::new(1, marks.event > 0),
            early: EarlyEvents::default(),
            tie: None,
            last_sent: None,
            has_changed: false,
            has_ended: false,
        };
        let mut seen: Vec<&SeenEvent> = memory.events.iter().collect();
        seen.sort_unstable_by_key(|event| (event.ltime, event.place));
        for event in &seen {
            events.clock.witness(event.ltime);
            events.order.skip_to(event.ltime.saturating_add(1));
        }
        // The store does not have the events before this floor. The node would take them for new events, so
        // it ignores them.
        events.raise_floor(events.floor());
        for event in seen {
            if event.ltime < events.floor {
                cx.record(|| Record::ForgetEvents(event.ltime));
            } else if events.remember(cx, event.clone()) {
                events.withheld.insert((event.ltime, event.place));
            }
        }
        events
    }

    /// Compares the ring of a push/pull with the withheld events.
    pub fn compare(&self, ring: &[Option<WireSlot<'_>>]) -> History {
        let (mut same, mut different) = (0, 0);
        for slot in ring.iter().flatten() {
            let keys = self.withheld.range((slot.ltime, 0)..=(slot.ltime, u32::MAX));
            let mut own = keys.filter_map(|key| self.recent.get(key)).peekable();
            if own.peek().is_some() && !slot.events.is_empty() {
                let is_theirs = |SeenEvent { name, payload, .. }: &SeenEvent| {
                    slot.events.contains(&RingEvent { name, payload })
                };
                match own.any(|(event, _)| is_theirs(event)) {
                    true => same += 1,
                    false => different += 1,
                }
            }
        }
        match (same, different) {
            (0, 0) => History::Unknown,
            _ if same > different => History::Same,
            _ => History::Different,
        }
    }

    /// Call this when a peer has proved to be in the cluster of the last run.
    pub fn offer_restored(&mut self) {
        self.withheld.clear();
        self.next_floor = 0;
    }

    /// Keeps the next run from offering the withheld events. It would take the members of this run for their cluster.
    pub fn disown_restored(&mut self) {
        let end = self.withheld.last().map_or(0, |(ltime, _)| ltime + 1);
        self.next_floor = self.next_floor.max(end);
    }

    /// Returns true if this node has, or had in its last run, the first event of a cluster.
    pub fn has_witnessed_first(&self) -> bool {
        self.restored > 1 || self.recent.contains_key(&(1, 0))
    }

    /// Returns true if members would receive another event of this node in time. Newer events are sent before
    /// older events, so members miss some events if too many wait.
    pub fn has_room(&self, cx: &Context, limit: u32) -> bool {
        let (queue, most) = (&cx.broadcasts.events, self.window as usize / 2);
        self.has_ended || queue.len() * limit as usize <= most || queue.sends_left(limit) <= most
    }

    /// Sends a user event, or queues it until the join.
    ///
    /// # Errors
    /// When the event is too large, or this node has left. The messages are Serf's. After an error, nothing has
    /// changed.
    pub fn send(
        &mut self,
        cx: &mut Context,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), String> {
        if self.has_ended {
            return Err("Serf can't send events after Leave or Shutdown".to_owned());
        }
        let configured = cx.config.user_event_size_limit;
        let check = |size: usize, what: &str, hard: &str, when: &str| {
            let (kind, limit) = match size {
                _ if size > configured => ("configured", configured),
                _ if size > USER_EVENT_HARD_LIMIT => (hard, USER_EVENT_HARD_LIMIT),
                _ => return Ok(()),
            };
            Err(format!(
                "{what} exceeds {kind} limit of {limit} bytes {when} encoding"
            ))
        };
        check(name.len() + payload.len(), "user event", "sane", "before")?;
        let ltime = self.clock.time();
        let event = UserEvent {
            ltime,
            name,
            payload,
            coalesce,
        };
        let message = user_message(&SerfMessage::UserEvent(event));
        check(message.len() - 1, "encoded user event", "reasonable", "after")?;
        if self.early.is_open(cx.now) {
            let (name, payload) = (name.to_owned(), payload.to_vec());
            self.early.push(
                cx.now,
                Unstamped {
                    name,
                    payload,
                    coalesce,
                },
            );
            return Ok(());
        }
        // This event must not overtake those that still wait.
        self.early.give_up();
        self.send_early(cx);
        let ties = self.tie.take().is_some_and(|(opened, by, at)| {
            let is_open = opened + 1 == self.clock.time() && opened >= self.floor.max(self.doubtful_before);
            coalesce && *by == *name && is_open && cx.now.since(at) < TIE_WINDOW
        });
        let ltime = if ties {
            self.clock.share_stamp()
        } else {
            self.clock.stamp()
        };
        self.broadcast(cx, UserEvent { ltime, ..event });
        Ok(())
    }

    /// Stamps and sends the queued events that are due.
    pub fn send_early(&mut self, cx: &mut Context) {
        while let Some(Unstamped {
            name,
            payload,
            coalesce,
        }) = &self.early.pop(cx)
        {
            let (ltime, coalesce) = (self.clock.stamp(), *coalesce);
            self.broadcast(
                cx,
                UserEvent {
                    ltime,
                    name,
                    payload,
                    coalesce,
                },
            );
        }
    }

    /// Handles and gossips an event of this node.
    fn broadcast(&mut self, cx: &mut Context, event: UserEvent<'_>) {
        let (ltime, hash) = (event.ltime, hash(event.ltime, event.name, event.payload) as u16);
        let mut message = user_message(&SerfMessage::UserEvent(event));
        if let Some((previous, sent)) = self.last_sent.replace((Previous { ltime, hash }, cx.now))
            && cx.now.since(sent) <= SERIES_PAUSE
            && cx.repairs()
        {
            previous.add_to(&mut message, ltime, cx.gossip_room());
        }
        // The node's own event is never held: the caller is told that it was sent, so it has to be in the store.
        if let Some(seen) = self.accept(cx, &event, self.floor) {
            self.tell(cx, seen, event.coalesce);
        }
        cx.broadcasts.events.push(None, message, None);
    }

    /// Call this when a member has joined. It skips the Lamport times that are in use, so the next event needs a new one.
    pub fn note_joined(&mut self) {
        self.tie = None;
    }

    /// Handles a user event that gossip has brought in `message`.
    pub fn receive(&mut self, cx: &mut Context, event: UserEvent<'_>, message: &[u8]) {
        let opens = event.ltime >= self.clock.time();
        let Some(seen) = self.accept(cx, &event, self.gossip_floor) else {
            return;
        };
        if opens && event.coalesce && cx.repairs() {
            self.tie = Some((event.ltime, event.name.into(), cx.now));
        }
        let previous = Previous::of(message, event.ltime).filter(|_| cx.repairs());
        self.order.push(cx.now, seen, event.coalesce, previous);
        cx.broadcasts.events.push(None, verbatim(message), None);
    }

    /// Handles the ring of a push/pull. `clock` is the event clock of its sender.
    ///
    /// Its events are not gossiped, because the peer does that. The exception is an event that closes a gap: its
    /// gossip has ended without reaching this node, so others probably wait for it, too.
    pub fn merge(&mut self, cx: &mut Context, clock: u64, ring: &[Option<WireSlot<'_>>]) {
        let was_catching_up = self.order.is_catching_up;
        // A peer that is behind this node's last run, such as a new member, cannot supply the missed events.
        // Without repair, nothing would ask a second peer.
        if clock >= self.restored || !cx.repairs() {
            self.order.is_catching_up = false;
        }
        let held = self.order.first().filter(|_| !was_catching_up).unwrap_or(0);
        let awaited = held.saturating_sub(REGOSSIPED)..held;
        self.has_changed = true;
        // A later event may push earlier ones out of the window, and the slots of a ring have no order.
        let mut slots: Vec<_> = ring.iter().flatten().collect();
        slots.sort_by_key(|slot| slot.ltime);
        for slot in slots {
            // Tied events get the order in which coalescing has delivered them on the other hosts.
            let mut events: Vec<_> = slot
                .events
                .iter()
                .map(|event| (event.name, event.payload))
                .collect();
            events.sort_unstable();
            for (name, payload) in events {
                let (ltime, coalesce) = (slot.ltime, false);
                let event = UserEvent {
                    ltime,
                    name,
                    payload,
                    coalesce,
                };
                let Some(seen) = self.accept(cx, &event, self.floor) else {
                    continue;
                };
                self.order.push(cx.now, seen, coalesce, None);
                let fits = name.len() + payload.len() <= cx.config.profile.udp_buffer_size / 2;
                if fits && awaited.contains(&ltime) {
                    let message = user_message(&SerfMessage::UserEvent(event));
                    cx.broadcasts.events.push(None, message, None);
                }
            }
        }
    }

    /// Delivers the events that need not wait, and sets the timeout for the others.
    pub fn deliver(&mut self, cx: &mut Context, members: usize) {
        if !std::mem::take(&mut self.has_changed) {
            return;
        }
        loop {
            self.order.skip_to(self.first_missing(cx));
            while !self.awaits_previous(cx)
                && let Some(held) = self.order.pop(cx.now)
            {
                self.tell(cx, held.event, held.coalesce);
            }
            if !self.order.make_room() {
                break;
            }
        }
        if let Some(since) = self.order.waits_since() {
            cx.timers
                .set_earliest(since + cx.config.profile.gap_timeout(members), Timer::Gap);
        }
    }

    /// Returns true if the first held event waits for the previous one of its sender, and then sets the timeout.
    fn awaits_previous(&self, cx: &mut Context) -> bool {
        let Some((Previous { ltime, hash }, deadline)) = self.order.awaited(cx.now) else {
            return false;
        };
        let mut known = self.recent.range((ltime, 0)..=(ltime, u32::MAX));
        let waits = ltime >= self.floor && !known.any(|(_, (_, known))| *known as u16 == hash);
        if waits {
            cx.timers.set_earliest(deadline, Timer::Gap);
        }
        waits
    }

    /// The first Lamport time whose event has not arrived, and is worth waiting for.
    fn first_missing(&self, cx: &Context) -> u64 {
        let clock = self.clock.time();
        // Without repair, nothing fetches the event.
        if !cx.repairs() {
            return clock;
        }
        let accepted = self.floor.max(clock.saturating_sub(self.window));
        let mut missing = self.order.expected().max(accepted);
        for (&(ltime, _), _) in self.recent.range((missing, 0)..) {
            if ltime > missing {
                break;
            }
            missing = ltime.saturating_add(1);
        }
        missing
    }

    /// The Lamport time for which events are held, if any are.
    pub fn gap(&self, cx: &Context) -> Option<u64> {
        let last = self.order.last()?;
        let missing = self.first_missing(cx);
        (self.order.is_catching_up || missing <= last).then_some(missing)
    }

    /// Stops waiting for the gaps before the events that have been held for the whole timeout.
    pub fn handle_timeout(&mut self, cx: &Context, members: usize) {
        let timeout = cx.config.profile.gap_timeout(members);
        self.has_changed = true;
        if self
            .order
            .waits_since()
            .is_some_and(|since| since + timeout <= cx.now)
        {
            self.stop_waiting(cx.now - timeout);
            self.count_missed(self.order.expected());
        }
    }

    /// Stops waiting for the gaps before the events that arrived at `until` or earlier.
    pub fn stop_waiting(&mut self, until: Time) {
        self.order.expire(until);
        self.has_changed = true;
    }

    /// Records an event as handled, and gives it to the listeners.
    fn tell(&self, cx: &mut Context, event: SeenEvent, coalesce: bool) {
        let ltime = event.ltime;
        if ltime >= self.stored_from && self.recent.contains_key(&(ltime, event.place)) {
            cx.record(|| Record::Event(event.clone()));
        }
        cx.tell(Event::User {
            ltime,
            name: event.name.into(),
            payload: event.payload.into(),
            coalesce,
        });
    }

    /// Stops the handling of events. Call this when the agent is about to end.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// Ignores events before this Lamport time from now on.
    pub fn raise_floor(&mut self, ltime: u64) {
        self.gossip_floor = self.gossip_floor.max(ltime);
        self.skip_unless_gossiped(ltime);
    }

    /// Like [`UserEvents::raise_floor`], for a node that is a member already. Events that are still being gossiped may
    /// have been sent since it joined.
    pub fn skip_unless_gossiped(&mut self, ltime: u64) {
        self.floor = self.floor.max(ltime);
        self.has_changed = true;
    }

    /// Events before this Lamport time are ignored.
    pub fn ignored_before(&self) -> u64 {
        self.floor
    }

    /// The floor for the next run. That run knows only the events of the store, so it must ignore all earlier
    /// events.
    pub fn floor(&self) -> u64 {
        self.floor.max(self.next_floor).max(self.ring_start())
    }

    /// Call this when a join has reached a peer that does not know the cluster of this node's last run. The
    /// peer's events are ignored, unless the join also reaches a node that knows that cluster.
    pub fn doubt(&mut self, event_ltime: u64) {
        self.doubtful_before = self.doubtful_before.max(event_ltime);
    }

    /// Call this when the node has met the cluster of its last run again. The node has missed events there,
    /// and handles them.
    pub fn want_missed(&mut self) {
        self.doubtful_before = 0;
    }

    /// Call this when the join is over. Events that are still unconfirmed are ignored for good.
    pub fn end_doubt(&mut self) {
        self.raise_floor(self.doubtful_before);
    }

    /// Remembers a user event. Returns it if it is new, and not before `floor`.
    fn accept(&mut self, cx: &mut Context, event: &UserEvent<'_>, floor: u64) -> Option<SeenEvent> {
        let UserEvent {
            ltime, name, payload, ..
        } = *event;
        if self.has_ended {
            return None;
        }
        if !self.clock.accepts(ltime) {
            cx.refuse(format_args!(
                "user event '{name}' at Lamport time {ltime}: too far ahead"
            ));
            return None;
        }
        self.clock.witness(ltime);
        if ltime < floor.max(self.doubtful_before) {
            return None;
        }
        if self.is_old(ltime) {
            let now = self.clock.time();
            debug!(target: "serf", "received old event {name} from time {ltime} (current: {now})");
            return None;
        }
        let seen = SeenEvent {
            ltime,
            place: self.place(event)?,
            name: name.into(),
            payload: payload.into(),
        };
        if !self.remember(cx, seen.clone()) {
            cx.refuse(format_args!("user event '{name}': the event buffer is full"));
            return None;
        }
        self.has_changed = true;
        Some(seen)
    }

    /// Returns true if an event is so old that this node cannot tell whether it was handled.
    fn is_old(&self, ltime: u64) -> bool {
        ltime.saturating_add(self.window) < self.clock.time()
    }

    /// The first Lamport time of the ring.
    fn ring_start(&self) -> u64 {
        self.clock.time().saturating_sub(self.ring)
    }

    /// The place of a new event after the other events of its Lamport time. `None` if the event was handled
    /// before. Such an event is no longer withheld, because this cluster has it.
    fn place(&mut self, event: &UserEvent<'_>) -> Option<u32> {
        let UserEvent {
            ltime, name, payload, ..
        } = *event;
        let mut place = 0;
        for (&(_, last), (seen, _)) in self.recent.range((ltime, 0)..=(ltime, u32::MAX)) {
            if *seen.name == *name && *seen.payload == *payload {
                self.withheld.remove(&(ltime, last));
                return None;
            }
            place = last + 1;
        }
        let may_be_older = self.older.back().is_some_and(|(last, _)| ltime <= *last);
        let is_older = || {
            self.older
                .binary_search(&(ltime, hash(ltime, name, payload)))
                .is_ok()
        };
        (!may_be_older || !is_older()).then_some(place)
    }

    /// Remembers an event with its contents. Returns true if there was room.
    fn remember(&mut self, cx: &mut Context, event: SeenEvent) -> bool {
        let SeenEvent { ltime, place, .. } = event;
        if place >= MAX_EVENTS_PER_LTIME || !self.make_room(cx, size(&event), ltime) {
            return false;
        }
        self.bytes += size(&event);
        let hash = hash(ltime, &event.name, &event.payload);
        self.recent.insert((ltime, place), (event, hash));
        self.trim_store(cx);
        if self.settling.is_none() && self.ring_start() > 0 {
            self.begin_settling(cx);
        }
        true
    }

    /// Forgets the contents of the oldest events until `added` bytes fit. Returns false if events as new as
    /// `ltime` would have to go.
    ///
    /// The store needs the contents of the events in the ring. If such an event loses its contents, it counts
    /// as too old, so that the next run does not handle it again.
    fn make_room(&mut self, cx: &mut Context, added: usize, ltime: u64) -> bool {
        while self.bytes + added > EVENT_RING_BYTES_MAX {
            let oldest = self.recent.keys().next().map(|(oldest, _)| *oldest);
            let Some(oldest) = oldest.filter(|oldest| *oldest < ltime) else {
                return false;
            };
            self.fade(oldest + 1);
            if oldest >= self.stored_from {
                cx.record(|| Record::ForgetEvents(oldest));
                self.raise_floor(oldest + 1);
            }
        }
        true
    }

    /// Forgets the contents of all events before this Lamport time, and keeps their hashes.
    fn fade(&mut self, until: u64) {
        while let Some(first) = self.recent.first_entry().filter(|first| first.key().0 < until) {
            let (event, hash) = first.remove();
            self.bytes -= size(&event);
            // A hash would count in the digest.
            if self.withheld.remove(&(event.ltime, event.place)) {
                self.raise_floor(event.ltime + 1);
                continue;
            }
            let entry = (event.ltime, hash);
            self.older
                .insert(self.older.partition_point(|older| *older < entry), entry);
        }
        let start = self.clock.time().saturating_sub(self.window);
        while let Some((ltime, _)) = self.older.front().copied()
            && (ltime < start || self.older.len() > EVENT_HASHES_MAX)
        {
            self.older.pop_front();
            if ltime >= start {
                self.raise_floor(ltime + 1);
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

    /// Counts the Lamport times before `until` for which no event has arrived. Clocks advance only with
    /// events, so each of these times had an event. A late copy of a handled event does not change the count.
    fn count_missed(&mut self, until: u64) {
        let from = self.accounted.max(self.floor);
        self.accounted = self.accounted.max(until);
        if from >= until {
            return;
        }
        let recent = self
            .recent
            .range((from, 0)..(until, 0))
            .map(|(&(ltime, _), _)| ltime);
        let older = self.older.iter().map(|(ltime, _)| *ltime);
        let older = older.filter(|ltime| (from..until).contains(ltime));
        let seen: BTreeSet<u64> = recent.chain(older).collect();
        let missed = until - from - seen.len() as u64;
        if missed > 0 {
            self.missed = self.missed.saturating_add(missed);
            warn!(
                target: "serf",
                "Missed user events that are no longer being gossiped (count: {missed}, Lamport times {from} to \
                 {until})"
            );
        }
    }

    fn begin_settling(&mut self, cx: &mut Context) {
        self.settling = Some(self.clock.time());
        cx.wait(FADING, Timer::Settled);
    }

    /// Call this when a member's event clock becomes known. Events from before this node became a member do
    /// not count as missed.
    pub fn meet(&mut self, clock: u64, is_first: bool) {
        // The gossip of a member has revealed a gap among the cluster's first events.
        self.is_new &= is_first || self.order.first().is_none();
        if self.is_new {
            self.accounted = self.accounted.max(clock);
            self.exchanged = self.accounted;
            self.is_new = clock <= 1;
            self.order.skip_to(clock.saturating_sub(self.ring));
        }
    }

    /// Call this when the timer has fired. The events from before the timer was set have had the time to
    /// reach all members.
    pub fn fade_settled(&mut self, cx: &mut Context) {
        self.settled = self.settling.take().unwrap_or_default();
        let until = self.settled.min(self.ring_start());
        self.count_missed(until);
        self.fade(until);
        if self.settled < self.ring_start() {
            self.begin_settling(cx);
        }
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
    pub fn wants_older(&self) -> bool {
        self.window > self.ring && (self.order.is_catching_up || self.settled < self.ring_start())
    }

    /// The first Lamport time of the digest: the start of the ring, or an earlier time if there were too many
    /// events for the ring lately.
    fn digest_start(&self) -> u64 {
        let oldest = self.recent.keys().next().map_or(0, |(oldest, _)| *oldest);
        self.floor.max(self.ring_start().min(self.settled.max(oldest)))
    }

    /// Appends a digest of this node's events: the number of Lamport times that it covers, the last of them,
    /// and the sum of the hashes of their events. The low halves of the last two numbers are enough.
    pub fn write_digest(&self, out: &mut Vec<u8>) {
        let clock = self.clock.time();
        let times = clock.saturating_sub(self.digest_start());
        let times = u16::try_from(times).unwrap_or(u16::MAX);
        out.extend_from_slice(&times.to_be_bytes());
        let sum = self.digest(clock.saturating_sub(times.into()));
        for number in [clock as u32, sum] {
            out.extend_from_slice(&number.to_be_bytes());
        }
    }

    /// Returns true if a peer with this digest has the same events as this node. The result is also true if
    /// the digest begins before this node's floor. The peer has more events then, but this node does not want
    /// them.
    pub fn agrees(&self, digest: &[u8]) -> bool {
        let &[t0, t1, c0, c1, c2, c3, s0, s1, s2, s3] = digest else {
            return true;
        };
        let (times, sum) = (u16::from_be_bytes([t0, t1]), u32::from_be_bytes([s0, s1, s2, s3]));
        let own = self.clock.time();
        // If the clocks differ much, the events differ as well, even if the sums of the hashes are equal.
        let ahead = u32::from_be_bytes([c0, c1, c2, c3]).wrapping_sub(own as u32) as i32;
        let clock = own.saturating_add_signed(ahead.into());
        let from = clock.saturating_sub(times.into());
        from < self.floor || (clock == own && sum == self.digest(from))
    }

    /// The events from this Lamport time on that peers may have, each with its hash.
    fn offered(&self, from: u64) -> impl Iterator<Item = &(SeenEvent, u32)> {
        let recent = self.recent.range((from, 0)..);
        recent.filter_map(|(key, event)| (!self.withheld.contains(key)).then_some(event))
    }

    fn digest(&self, from: u64) -> u32 {
        let recent = self.offered(from).map(|(_, hash)| *hash);
        let first = self.older.partition_point(|(ltime, _)| *ltime < from);
        let older = self.older.range(first..).map(|(_, hash)| *hash);
        recent.chain(older).fold(0, u32::wrapping_add)
    }

    /// The ring in the form for a push/pull. With `with_older`, events from before the ring follow the ring.
    pub fn wire_ring(&self, with_older: bool) -> Vec<Option<WireSlot<'_>>> {
        let start = self.ring_start();
        let length = if with_older { self.window } else { self.ring };
        let first = self.clock.time().saturating_sub(length);
        let mut slots: Vec<WireSlot<'_>> = Vec::new();
        for (event, _) in self.offered(first) {
            let ltime = event.ltime;
            let event = RingEvent {
                name: &event.name,
                payload: &event.payload,
            };
            match slots.last_mut().filter(|slot| slot.ltime == ltime) {
                Some(slot) => slot.events.push(event),
                None => slots.push(WireSlot {
                    ltime,
                    events: vec![event],
                }),
            }
        }
        let mut ring = vec![None; self.ring as usize];
        for slot in slots {
            match ring.get_mut((slot.ltime % self.ring) as usize) {
                Some(place) if slot.ltime >= start => *place = Some(slot),
                _ => ring.push(Some(slot)),
            }
        }
        ring
    }

    /// Records again all events that the store keeps, for a store that starts empty.
    pub fn record_all(&self, cx: &mut Context) {
        let stored = self
            .recent
            .range((self.stored_from, 0)..)
            .map(|(_, (event, _))| event);
        for event in stored.filter(|event| !self.order.holds(event)) {
            cx.record(|| Record::Event(event.clone()));
        }
    }

    /// The name and the length of each table.
    pub fn lengths(&self) -> [(&'static str, usize); 4] {
        [
            ("bytes of held events", self.order.bytes()),
            ("remembered events", self.recent.len()),
            ("bytes of remembered events", self.bytes),
            ("hashes of events", self.older.len()),
        ]
    }
}
