//! Sends, deduplicates, orders and delivers user events (docs/internals/protocol.md#b8-user-events,
//! docs/internals/user-events.md).
//!
//! A new event is cached and gossiped at once. It is written to the snapshot only when [`EventOrder`]
//! delivers it, so the next run fetches a held event again.
//!
//! | term | meaning |
//! | --- | --- |
//! | window | the last `event_buffer` Lamport times, for which duplicates are detected |
//! | ring | the last 512 Lamport times, whose events are in each push/pull and in the snapshot |
//! | floor | the Lamport time below which events are ignored |
//! | predecessor | the previous event of the same sender, which each event refers to |
//! | chain | the substitute for the predecessors of restored events, which the snapshot lacks |
//! | gap | a missing Lamport time or predecessor |
//! | held event | one that was received, and waits behind a gap for its delivery |
//! | withheld event | one restored from the snapshot that is not sent to peers, who may be another cluster |
//! | early event | one that this node queues until its first join |
//! | catch-up | fetching the missed events by push/pull after a restart |
//! | job | the run of a `once` handler, which only one member of the cluster executes for each event |
//! | run | one lifetime of the process; the last run is the one before the restart |

mod absence;
mod admission;
mod early;
mod installs;
mod invariants;
mod last_cluster;
mod order;
mod push_pull;
mod reassigned;
mod remembered;
mod send;
mod sent;

use tracing::debug;

pub use last_cluster::LastRun;
pub(super) use last_cluster::PeerState;
pub use order::HELD_EVENT_BYTES_MAX;
pub(super) use remembered::WireRing;
pub use remembered::{EVENT_HASHES_MAX, EVENT_RING_BYTES_MAX};
pub(super) use send::JoinProgress;

use super::Timer;
use super::broadcasts::wrap_encoded;
use super::context::Context;
use super::lamport::LamportClock;
use super::members::MemberList;
use super::memory::{PersistedState, SeenEvent};
use crate::time::Time;
use crate::wire::UserEvent;
use crate::wire::previous::Previous;
use absence::Absence;
use admission::{Admission, Source};
use early::EarlyEvents;
use invariants::LastCheck;
use last_cluster::LastCluster;
use order::EventOrder;
use reassigned::ReassignedEvents;
use remembered::EventCache;
use sent::SentEvents;

/// The state of all user events, both received and sent.
#[derive(Debug)]
pub(super) struct UserEvents {
    cache: EventCache,
    /// The floors, and the withheld events.
    admission: Admission,
    last_cluster: LastCluster,
    ordering: EventOrder,
    early: EarlyEvents,
    /// True if the node has no seeds, and has been joined only to its own address.
    is_sole_survivor: bool,
    /// Tracks the events that were sent while this node was not a live member.
    absence: Absence,
    /// The events whose `once` handlers another member has run, because peers listed this node as gone.
    pub reassigned: ReassignedEvents,
    /// The event clock that the snapshot has restored.
    clock_at_start: u64,
    /// The Lamport time, name and arrival time of a peer's coalescable event that was the first with its
    /// Lamport time. This node's next event may reuse that time, so that receivers coalesce both.
    reusable_ltime: Option<(u64, Box<str>, Time)>,
    pub sent: SentEvents,
    /// True if the agent has left and is about to exit. No event handler runs then, so new events are left to
    /// the next run.
    is_stopped: bool,
    /// The thresholds at the last invariant check; `None` without debug assertions.
    last_check: Option<Box<LastCheck>>,
}

impl UserEvents {
    /// Restores the event clock and the recent events of the last run.
    pub fn new(cx: &mut Context, persisted: &PersistedState) -> UserEvents {
        let mut admission = Admission::default();
        UserEvents {
            cache: EventCache::restore(&mut admission, cx, persisted),
            admission,
            last_cluster: LastCluster::new(persisted, &cx.config, cx.now),
            ordering: EventOrder::new(persisted),
            early: EarlyEvents::new(cx.now, persisted),
            is_sole_survivor: false,
            absence: Absence::new(&cx.config, persisted.marks.event),
            reassigned: ReassignedEvents::new(cx.now, &cx.config.profile),
            clock_at_start: persisted.marks.event,
            reusable_ltime: None,
            sent: SentEvents::default(),
            is_stopped: false,
            last_check: None,
        }
    }

    pub fn set_last_run(&mut self, last_run: LastRun) {
        self.last_cluster.set_last_run(&mut self.admission, last_run);
    }

    /// Makes a new node accept the events from before its join.
    pub fn enable_replay(&mut self) {
        self.last_cluster.enable_replay();
    }

    /// Treats this node as a founding member of a prebuilt cluster, so that it skips no events.
    pub fn assume_joined(&mut self) {
        self.last_cluster.has_joined = true;
        self.enable_replay();
    }

    pub fn clock(&self) -> &LamportClock {
        &self.cache.clock
    }

    /// Events before this Lamport time are ignored.
    pub fn floor(&self) -> u64 {
        self.admission.floor()
    }

    /// Events before this Lamport time were sent while peers listed this node as gone, or did not know it.
    pub fn missed_before(&self) -> u64 {
        self.absence.missed_before
    }

    /// Events before this Lamport time may have been fetched by the catch-up, so the next run could fetch
    /// them again.
    pub fn fetched_before(&self) -> u64 {
        self.last_cluster.fetched_before
    }

    /// A lower bound for the number of events that never arrived.
    pub fn missed_count(&self) -> u64 {
        self.ordering.missed_count
    }

    /// The number of events that were delivered after one with a higher Lamport time.
    pub fn late_count(&self) -> u64 {
        self.ordering.late_count
    }

    /// The name and the size of each table, for tests of memory bounds.
    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let held = ("bytes of held events", self.ordering.held_bytes);
        self.cache.lengths().into_iter().chain([held])
    }

    /// Returns true if the node has restarted with a new key, and has had neither a push/pull nor an event
    /// since. The snapshot then keeps the old key, instead of raising the floor above the stored events. That
    /// floor would also hide the events that the node has missed below them.
    pub fn snapshot_keeps_old_key(&self, members: &MemberList) -> bool {
        self.last_cluster.has_primary_key_changed()
            && !members.has_completed_push_pull()
            && self.cache.clock.time() == self.clock_at_start
            // Under the old key, the next run would drop these.
            && !self.early.has_events_of_this_run()
    }

    /// The floor for the next run. That run knows only the events in the snapshot, so it must ignore earlier
    /// ones.
    pub fn next_run_floor(&self, members: &MemberList) -> u64 {
        let floor = if self.snapshot_keeps_old_key(members) {
            self.admission.floor()
        } else {
            self.admission.next_run_floor()
        };
        floor.max(self.cache.ring_start())
    }

    /// Finalises the event floor after a successful join.
    pub fn end_join(&mut self, has_peers: bool) {
        self.admission.commit_tentative_floor();
        self.ordering.needs_delivery_pass = true;
        self.last_cluster.has_joined |= has_peers;
    }

    /// Delivers the events that are not behind a gap. Once this node is listed as left, no gap can close, so
    /// held events are left to the next run, or delivered at once if there is no snapshot.
    pub fn deliver(&mut self, cx: &mut Context, members: usize, is_listed_as_left: bool) {
        if self.ordering.needs_delivery_pass {
            self.check_invariants();
        }
        self.last_cluster
            .track_first_event(cx.now, self.cache.clock.time());

        if is_listed_as_left && self.ordering.first_held_ltime().is_some() {
            if cx.config.records {
                return;
            }
            self.ordering.expire_gaps(cx.now);
        }
        if let Some(until) = self.absence.up_to_date_peer_deadline(cx.now)
            && (1..=HELD_EVENT_BYTES_MAX).contains(&self.ordering.held_bytes)
        {
            cx.timers.set_earliest(until, Timer::EventGap);
            return;
        }

        self.ordering
            .deliver(cx, &self.cache, self.admission.floor(), members);
    }

    /// Stops waiting for the missing events whose timeout has expired.
    pub fn handle_timeout(&mut self, cx: &Context, members: usize) {
        self.ordering
            .handle_timeout(cx, &self.cache, self.admission.floor(), members);
    }

    /// Counts the old events that never arrived, and reduces the other old events to their hashes.
    pub fn compact_old_events(&mut self, cx: &mut Context) {
        let floor = self.admission.floor();
        let until = self.cache.compaction_end();
        self.ordering.count_missed(&self.cache, floor, until);
        self.cache.compact_propagated_events(&mut self.admission, cx);
        self.ordering.needs_delivery_pass = true;
    }

    /// Emits a record for each delivered event in the ring and each early event, to fill an empty snapshot.
    pub fn record_all(&self, cx: &mut Context) {
        let handled = self
            .cache
            .events_since(0)
            .filter(|event| !self.ordering.is_held(event));
        for event in handled {
            self.cache.write_to_snapshot(cx, event);
        }
        self.early.record_all(cx);
    }

    /// Handles a gossiped user event. If it is new, queues it for delivery and rebroadcasts `message`.
    pub fn receive(&mut self, cx: &mut Context, event: UserEvent<'_>, message: &[u8]) {
        let is_first_at_ltime = event.ltime >= self.cache.clock.time();
        // Most messages are duplicates, whose predecessor is not worth decoding.
        let is_repair_enabled = cx.is_repair_enabled();
        let decode_previous = || {
            if is_repair_enabled {
                Previous::of(message, event.ltime)
            } else {
                None
            }
        };
        let Some(seen) = self.accept(cx, &event, Source::Gossip, decode_previous) else {
            return;
        };

        let previous = decode_previous();
        self.cache.set_previous(&seen, previous);
        let has_caught_up = self.absence.has_caught_up() && event.ltime >= self.floor();
        self.reassigned.classify_gossiped(cx.now, &seen, has_caught_up);
        if is_first_at_ltime && event.coalesce && cx.is_repair_enabled() {
            self.reusable_ltime = Some((event.ltime, event.name.into(), cx.now));
        }
        self.ordering.push(cx.now, seen, event.coalesce, previous);
        cx.broadcasts.events.push(None, wrap_encoded(message), None);
    }

    /// Handles a user event whose name is not UTF-8. It is not delivered, but rebroadcast for members that
    /// run Serf.
    pub fn receive_non_utf8_event(&mut self, cx: &mut Context, ltime: u64, message: &[u8]) {
        if self.skip_non_utf8_event(cx, ltime, Source::Gossip) {
            cx.broadcasts.events.push(None, wrap_encoded(message), None);
        }
    }

    /// Rejects all further events, because the agent is about to exit.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Drops an event whose name is not UTF-8, so that later events do not wait for it. Returns true if it is new.
    fn skip_non_utf8_event(&mut self, cx: &mut Context, ltime: u64, source: Source) -> bool {
        let is_old = self
            .admission
            .is_too_old(ltime, source, self.cache.window_start());
        let is_new = !is_old && self.cache.clock.accepts(ltime) && self.cache.insert_non_utf8(ltime);
        if is_new {
            cx.log_refusal(format_args!(
                "the user event at Lamport time {ltime}: its name is not UTF-8"
            ));
            self.ordering.needs_delivery_pass = true;
        }
        is_new
    }

    /// Witnesses and caches a user event. Returns it if it is new, and not too old.
    fn accept(
        &mut self,
        cx: &mut Context,
        event: &UserEvent<'_>,
        source: Source,
        previous: impl FnOnce() -> Option<Previous>,
    ) -> Option<SeenEvent> {
        let UserEvent {
            ltime, name, payload, ..
        } = *event;
        if self.is_stopped {
            return None;
        }
        if !self.cache.clock.accepts(ltime) {
            cx.log_refusal(format_args!(
                "user event '{name}' at Lamport time {ltime}: too far ahead"
            ));
            return None;
        }

        self.cache.clock.witness(ltime);
        let window_start = self.cache.window_start();
        let now = self.cache.clock.time();
        if self.admission.is_too_old(ltime, source, window_start) {
            // Events below a floor are not logged, because each push/pull repeats them.
            if !self.admission.is_too_old(ltime, source, 0) {
                debug!(target: "serf", "received old event {name} from time {ltime} (current: {now})");
            }
            return None;
        }

        let seen = SeenEvent {
            ltime,
            place: self.cache.index_if_new(&mut self.admission, event, previous)?,
            name: name.into(),
            payload: payload.into(),
        };
        if !self.cache.insert(&mut self.admission, cx, seen.clone()) {
            cx.log_refusal(format_args!("user event '{name}': the event buffer is full"));
            return None;
        }
        self.ordering.needs_delivery_pass = true;
        Some(seen)
    }
}

#[cfg(test)]
mod tests;
