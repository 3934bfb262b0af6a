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
//! | stamp | the cluster time at which an event was accepted; a *guess* if the event came from an old version |
//! | old version | Serf or Fyrd 0.2.0, which know no stamps |
//! | install | one snapshot in one cluster, from its first contact with a peer on |
//! | since, floor | the cluster time and the peer's event clock at that contact |
//! | in doubt | the state of a node that may have been moved to another cluster; it exchanges no events |
//! | predecessor | the previous event of the same sender, which each event refers to |
//! | chain | the substitute for the predecessors of restored events, which the snapshot lacks |
//! | gap | a missing Lamport time or predecessor |
//! | held event | one that was received, and waits behind a gap for its delivery |
//! | withheld event | one from under a former key or node name, which is not sent to peers |
//! | early event | one that this node queues until its first join |
//! | catch-up | fetching the missed events by push/pull after a restart |
//! | job | the run of a `once` handler, which only one member of the cluster executes for each event |
//! | run | one lifetime of the process; the last run is the one before the restart |

mod absence;
mod cluster_time;
mod digest;
mod early;
mod install;
mod listing;
mod moves;
mod order;
mod push_pull;
mod reassigned;
mod receive;
mod remembered;
mod send;
mod sent;

pub(super) use install::Contact;
pub use install::Startup;
pub use listing::{EventKey, EventStage, KeptEvent};
pub(super) use moves::Verdict;
pub use order::HELD_EVENT_BYTES_MAX;
pub(super) use push_pull::PeerState;
pub use receive::DEFERRED_BYTES_MAX;
pub(super) use remembered::WireRing;
pub use remembered::{EVENT_HASHES_MAX, EVENT_RING_BYTES_MAX};
pub(super) use send::JoinProgress;

use super::Timer;
use super::context::Context;
use super::lamport::LamportClock;
use super::memory::{EventRole, InstallRecord, PersistedState};
use crate::time::Time;
use crate::wire::EventFilter;
use absence::Absence;
use early::EarlyEvents;
use install::Install;
use moves::Moves;
use order::EventOrder;
use reassigned::ReassignedEvents;
use receive::DeferredGossip;
use remembered::EventCache;
use sent::SentEvents;

/// The state of all user events, both received and sent.
#[derive(Debug)]
pub(super) struct UserEvents {
    cache: EventCache,
    install: Install,
    moves: Moves,
    /// When this run first met a peer of its cluster, on the node's clock and in cluster time.
    met_peer_at: Option<(Time, u64)>,
    deferred: DeferredGossip,
    /// The highest event clock of the peers in the first reconnect interval after that.
    fetched_before: u64,
    ordering: EventOrder,
    early: EarlyEvents,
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
}

impl UserEvents {
    /// Restores the event clock and the recent events of the last run.
    pub fn new(cx: &mut Context, persisted: &PersistedState, startup: &Startup) -> UserEvents {
        let mut install = Install::new(cx, persisted, startup);
        let moves = Moves::new(cx, &mut install, persisted, startup);
        let last_write = install.last_write();

        let mut cache = EventCache::restore(cx, persisted, last_write, startup.has_other_key);
        if persisted.install.is_none() && install.has_joined() {
            cache.forget_stored_floor();
        }
        if !moves.is_in_doubt {
            cache.record_withheld(cx);
        }

        UserEvents {
            ordering: EventOrder::new(cx.now, &cache, install.has_joined()),
            early: EarlyEvents::new(cx, persisted, last_write),
            cache,
            install,
            moves,
            met_peer_at: None,
            deferred: DeferredGossip::default(),
            fetched_before: 0,
            absence: Absence::new(&cx.config, persisted.marks.event),
            reassigned: ReassignedEvents::new(cx.now, &cx.config.profile),
            clock_at_start: persisted.marks.event,
            reusable_ltime: None,
            sent: SentEvents::default(),
            is_stopped: false,
        }
    }

    /// Sets whether a new install accepts the events from before its join.
    pub fn set_replay(&mut self, replays: bool) {
        self.install.replays = replays;
    }

    /// Treats this node as a founding member of a prebuilt cluster, so that it skips no events.
    pub fn assume_joined(&mut self, now: Time) {
        self.install.assume_joined();
        self.met_peer_at = Some((now, 0));
    }

    pub fn clock(&self) -> &LamportClock {
        &self.cache.clock
    }

    /// No event before this Lamport time is awaited.
    pub fn floor(&self) -> u64 {
        self.install.floor().max(self.cache.forgotten.floor)
    }

    /// The events that this node takes from peers.
    pub fn filter(&self) -> EventFilter {
        let kept = self.install.filter();
        let forgotten = self.cache.forgotten;
        if forgotten.floor <= kept.floor.max(self.cache.ring_start()) {
            return kept;
        }
        EventFilter {
            floor: forgotten.floor,
            since: kept.since.max(forgotten.since),
        }
    }

    /// The Lamport time before which the snapshot lacks events.
    pub fn stored_floor(&self) -> u64 {
        self.cache.forgotten.floor.max(self.cache.ring_start())
    }

    pub fn install_record(&self, now: Time) -> InstallRecord {
        self.install.to_record(now)
    }

    /// Returns true if a peer's cluster time is plausible.
    pub fn accepts_time(&self, now: Time, time: u64) -> bool {
        self.install.clock.accepts(now, time)
    }

    /// The cluster time for an ack, once a peer has confirmed it.
    pub fn synced_time(&self, now: Time) -> Option<u64> {
        self.install.synced_time(now)
    }

    /// Handles the cluster time in the ack of a probe.
    pub fn handle_ack(&mut self, cx: &mut Context, time: u64) {
        if self.has_met_peer() && self.accepts_time(cx.now, time) && cx.is_repair_enabled() {
            self.install.clock.witness(cx.now, time);
            self.install.note_contact(cx);
        }
    }

    /// Events before this Lamport time were sent while peers listed this node as gone, or did not know it.
    pub fn missed_before(&self) -> u64 {
        self.absence.missed_before
    }

    /// Events before this Lamport time may have been fetched by the catch-up, so the next run could fetch
    /// them again.
    pub fn fetched_before(&self) -> u64 {
        self.fetched_before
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
        let deferred = ("bytes of deferred gossip", self.deferred.bytes);
        self.cache.lengths().into_iter().chain([held, deferred])
    }

    /// Delivers the events that are not behind a gap. Once this node is listed as left, no gap can close, so
    /// held events are left to the next run, or delivered at once if there is no snapshot.
    pub fn deliver(&mut self, cx: &mut Context, members: usize, is_listed_as_left: bool) {
        if self.ordering.needs_delivery_pass {
            self.cache.check_invariants();
            self.ordering.check_invariants();
        }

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

        let floor = self.floor();
        self.ordering
            .deliver(cx, &mut self.cache, &self.install, floor, members);
    }

    /// Stops waiting for the missing events whose timeout has expired.
    pub fn handle_timeout(&mut self, cx: &Context, members: usize) {
        self.ordering
            .handle_timeout(cx, &self.cache, self.floor(), members);
    }

    /// Counts the old events that never arrived, and reduces the other old events to their hashes.
    pub fn compact_old_events(&mut self, cx: &mut Context) {
        let floor = self.floor();
        let until = self.cache.compaction_end();
        self.ordering.count_missed(&self.cache, floor, until);
        self.cache
            .compact_propagated_events(cx, self.install.clock.read(cx.now));
        self.ordering.needs_delivery_pass = true;
    }

    /// Emits a record for each delivered event in the ring and each early event, to fill an empty snapshot.
    pub fn record_all(&self, cx: &mut Context) {
        let handled = self
            .cache
            .events_since(0)
            .filter(|event| event.role == EventRole::SentUnhandled || !self.ordering.is_held(event));
        for event in handled {
            self.cache.write_to_snapshot(cx, event);
        }
        self.early.record_all(cx);
    }

    /// Rejects all further events, because the agent is about to exit.
    pub fn stop(&mut self) {
        self.is_stopped = true;
    }
}

#[cfg(test)]
mod tests;
