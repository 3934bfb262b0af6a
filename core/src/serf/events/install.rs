//! Decides which events this node handles: those that were stamped after its install first met a peer
//! (docs/internals/user-events.md#which-events-a-host-handles).
//!
//! See [`crate::serf::events`] for the terms.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::cluster_time::{ClusterClock, millis};
use crate::serf::context::Context;
use crate::serf::memory::{FirstDoubt, InstallRecord, PersistedState, Record, SeenEvent};
use crate::serf::types::{EventId, Origin};
use crate::swim::delegate::{JoinId, JoinRequests};
use crate::time::Time;
use crate::wire::{EventFilter, Founded, InstallState};

/// For this long after the first contact, `since` rises with each jump of the cluster time. The first peer's time may have
/// been too low.
const SETTLING_TIME: Duration = Duration::from_secs(300);

/// An event that the first peer has not seen counts as new if its stamp is at most this old. Its sender's time lags
/// behind by as much as the last message with the time was under way.
const CLOCK_LAG_MAX: Duration = Duration::from_secs(1);

/// What the driver knows about a start, besides the [`PersistedState`].
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct Startup {
    /// The time since the Unix epoch, from which the cluster time continues. The default is the node's clock.
    pub time_of_day: Option<Time>,
    /// The time since the Unix epoch at which the snapshot was last written, if that is known.
    pub last_write: Option<Time>,
    /// A hash of the configured seeds.
    pub seeds_hash: u64,
    /// True if the keyring lacks the last run's primary key, or only one of the two runs is encrypted.
    pub has_other_key: bool,
    /// True if a signal has caused the last run's leave, and not `fyrd leave`.
    pub was_stopped: bool,
    /// The members that were not restored, because the last run has left them.
    pub former_members: Vec<Arc<str>>,
}

/// A peer's side of a push/pull.
#[derive(Clone, Copy, Debug)]
pub(in crate::serf) struct Contact {
    /// `None` if the peer runs an old version.
    pub install: Option<InstallState>,
    pub event_clock: u64,
    /// True if this node is in doubt, and the peer lists a member of its last run.
    pub lists_former_member: bool,
    pub requests: JoinRequests,
    /// The newest of this node's joins that are in progress.
    pub last_open_join: Option<JoinId>,
}

/// The gossip that a node has had before its first push/pull.
#[derive(Debug)]
pub(super) struct FirstGossip {
    pub at: Time,
    pub ltimes: BTreeSet<u64>,
}

impl FirstGossip {
    /// Lowers a peer's event clock past the gossiped events just below it. A sender that is behind must not lower it past others.
    fn floor_below(&self, clock: u64) -> u64 {
        let gossiped = (0..clock).rev().take_while(|ltime| self.ltimes.contains(ltime));
        gossiped.last().unwrap_or(clock)
    }
}

/// The thresholds that a peer gives to a new install.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thresholds {
    /// `None` if the peer runs an old version.
    since: Option<u64>,
    floor: u64,
    /// The earliest moment from which a peer may list this node; `None` if that was in an earlier run.
    listed_at: Option<Time>,
}

#[derive(Debug)]
pub(super) struct Install {
    pub clock: ClusterClock,
    /// The stored state, with the time of the last run's last write.
    state: InstallRecord,
    seeds_hash: u64,
    started_at: Time,
    /// True once this run has compared its time with a peer's.
    is_synced: bool,
    /// True if a first contact accepts the events from before it.
    pub replays: bool,
    /// The moment of the first contact, while `since` still follows the jumps of the time.
    settles_from: Option<Time>,
}

impl Install {
    pub fn new(cx: &Context, persisted: &PersistedState, startup: &Startup) -> Install {
        let time_of_day = startup.time_of_day.unwrap_or(cx.now);
        let state = persisted
            .install
            .unwrap_or_else(|| first_record(time_of_day, persisted, startup));
        let downtime = millis(time_of_day.since(state.recorded_at));
        let mut clock = ClusterClock::new(state.time.saturating_add(downtime), cx.now);
        for stamp in persisted.events.iter().filter_map(SeenEvent::senders_stamp) {
            clock.witness_stamp(cx.now, stamp);
        }
        Install {
            clock,
            state,
            seeds_hash: startup.seeds_hash,
            started_at: cx.now,
            is_synced: false,
            replays: cx.config.replay,
            settles_from: None,
        }
    }

    /// Returns true after the install's first contact.
    pub fn has_joined(&self) -> bool {
        self.state.since.is_some() || self.state.trusts_floor
    }

    /// Returns true if the install has joined, or has sent events as the first host of a cluster.
    pub fn has_cluster(&self) -> bool {
        self.has_joined() || self.state.founded.earliest().is_some()
    }

    /// Returns true if the install has only known old versions, so that its time may be far from the cluster's.
    pub fn is_upgraded(&self) -> bool {
        self.state.trusts_floor && self.state.since.is_none()
    }

    /// Returns true if the last run had other seeds, or ended in doubt.
    pub fn may_have_moved(&self) -> bool {
        self.state.is_in_doubt || self.state.seeds_hash != self.seeds_hash
    }

    /// The cluster time at which the snapshot was last written.
    pub fn last_write(&self) -> u64 {
        self.state.time.max(self.clock.latest_stamp())
    }

    pub fn floor(&self) -> u64 {
        self.state.floor
    }

    pub fn founded(&self) -> Founded {
        self.state.founded
    }

    pub fn last_contact(&self) -> u64 {
        self.state.last_contact
    }

    /// Returns true if this node's listeners get the event.
    pub fn handles(&self, event: &SeenEvent) -> bool {
        let is_after_join = self.state.since.is_some_and(|since| event.stamp > since);
        let passes_floor = event.ltime >= self.state.floor;
        // A guessed stamp is too late if the event was delayed.
        (is_after_join && (event.sender.is_some() || passes_floor))
            || (self.state.trusts_floor && passes_floor)
    }

    /// The events that this node fetches, keeps and passes on.
    pub fn filter(&self) -> EventFilter {
        EventFilter {
            floor: if self.state.keeps_all_events {
                0
            } else {
                self.state.floor
            },
            since: self.state.since.unwrap_or(u64::MAX),
        }
    }

    /// What listeners learn about the sending of an event.
    pub fn origin(&self, now: Time, id: EventId, stamp: u64, sender: Option<Arc<str>>) -> Origin {
        Origin {
            id,
            stamp,
            sender,
            sent_at: self.clock.moment_of(stamp, now),
        }
    }

    /// The time for an ack. One that only comes from the wall clock must not raise the cluster's.
    pub fn synced_time(&self, now: Time) -> Option<u64> {
        self.is_synced.then(|| self.clock.read(now))
    }

    pub fn wire_state(&self, now: Time, is_in_doubt: bool) -> InstallState {
        InstallState {
            is_in_doubt,
            founded: self.state.founded,
            latest_stamp: self.clock.latest_stamp(),
            is_synced: self.is_synced,
            time: self.clock.read(now),
            is_upgraded: self.is_upgraded(),
        }
    }

    /// Compares times in a push/pull. A wall clock counts only if neither host has had a peer in its run.
    pub fn sync_time(&mut self, now: Time, peer: &InstallState) {
        if peer.is_synced && !self.is_synced {
            self.clock.set(now, peer.time.max(self.state.last_contact));
        } else if peer.is_synced || !self.is_synced {
            self.clock.witness(now, peer.time);
        }
        self.is_synced = true;
    }

    /// The thresholds for a first contact with this peer. Call this after [`Install::sync_time`].
    pub fn thresholds(&self, now: Time, contact: &Contact, gossip: Option<&FirstGossip>) -> Thresholds {
        let JoinRequests {
            answered,
            oldest_unanswered,
        } = contact.requests;
        // Members may list this node without its request, as after a restart without a snapshot.
        let gossip = gossip.filter(|gossip| !self.has_joined() && gossip.at < answered.unwrap_or(now));
        let gossiped_at = gossip.map_or(now, |gossip| gossip.at - CLOCK_LAG_MAX);
        let listed_elsewhere_at = oldest_unanswered.unwrap_or(now).min(gossiped_at);
        let listed_at = answered.unwrap_or(now).min(listed_elsewhere_at);

        let since = contact.install.map(|peer| {
            // The peer's events are old, unless they were sent after another target had listed this node.
            let newest_old_stamp = peer
                .latest_stamp
                .min(self.clock.time_at(listed_elsewhere_at, now));
            let since = self.earliest_new_stamp(listed_at, now).max(newest_old_stamp);
            since.max(self.state.last_contact).max(self.end_of_serf_run(now))
        });
        Thresholds {
            since,
            floor: gossip.map_or(contact.event_clock, |gossip| {
                gossip.floor_below(contact.event_clock)
            }),
            listed_at: Some(listed_at),
        }
    }

    /// Handles a push/pull with a peer of this install's cluster. `founded` has the founding times that it adds.
    pub fn meet(&mut self, cx: &mut Context, thresholds: Thresholds, founded: Founded) {
        let before = self.state;
        let now = self.clock.read(cx.now);
        let is_replay = self.replays && !self.has_joined();
        if !self.has_joined() {
            self.state.floor = if is_replay { 0 } else { thresholds.floor };
            self.state.trusts_floor = thresholds.since.is_none();
        }

        if thresholds.since.is_some() {
            if is_replay {
                self.state.since = Some(0);
            } else if self.state.since.is_none() {
                self.state.since = thresholds.since;
                self.settles_from = thresholds.listed_at;
            }
            self.add_founded(founded, now);
        }
        self.state.seeds_hash = self.seeds_hash;
        self.state.is_in_doubt = false;
        self.state.first_doubt = None;
        if self.state != before {
            self.record(cx);
        }
        self.note_contact(cx);
    }

    /// Notes that a peer of this install's cluster was heard, after any jump of the time that it has caused.
    pub fn note_contact(&mut self, cx: &mut Context) {
        if self.is_synced {
            self.state.last_contact = self.clock.read(cx.now);
        }

        self.settles_from
            .take_if(|from| cx.now.since(*from) > SETTLING_TIME);
        if let (Some(from), Some(since)) = (self.settles_from, self.state.since) {
            let settled = since.max(self.earliest_new_stamp(from, cx.now));
            self.state.since = Some(settled);
            // Each ack may bring a small jump, which the next commit stores.
            if settled - since > millis(CLOCK_LAG_MAX) {
                self.record(cx);
            }
        }
    }

    /// Counts the event of a host that has never had a peer as the founding of a cluster.
    pub fn note_own_event(&mut self, stamp: u64) {
        if !self.has_cluster() {
            self.add_founded(Founded::default(), stamp);
            self.state.last_contact = stamp;
            self.state.seeds_hash = self.seeds_hash;
        }
    }

    /// Notes whether this run starts in doubt. Returns the cluster time from which its own events are meant for the present
    /// seeds: that of this start, or of an earlier one in the same doubt.
    pub fn note_start(&mut self, now: Time, is_in_doubt: bool) -> u64 {
        let this_start = FirstDoubt {
            time: self.clock.read(now),
            seeds_hash: self.seeds_hash,
            since: None,
        };
        let earlier = self.state.first_doubt.take();
        if !is_in_doubt {
            return this_start.time;
        }
        let earlier = earlier.filter(|earlier| earlier.seeds_hash == self.seeds_hash);
        self.state.first_doubt.insert(earlier.unwrap_or(this_start)).time
    }

    /// Makes the next run doubt too: it would take the present peers for those that it has always had. Returns the thresholds
    /// for a new install, which date from the first peer in this doubt, even if an earlier run has met it.
    pub fn store_doubt(&mut self, cx: &mut Context, moved_at: u64, mut thresholds: Thresholds) -> Thresholds {
        let doubt = self.state.first_doubt.get_or_insert(FirstDoubt {
            time: moved_at,
            seeds_hash: self.seeds_hash,
            since: None,
        });
        if doubt.since.is_some() && thresholds.since.is_some() {
            thresholds.since = doubt.since;
            thresholds.listed_at = None;
        }
        doubt.since = doubt.since.or(thresholds.since);

        self.state.is_in_doubt = true;
        self.record(cx);
        thresholds
    }

    /// Drops the founding times, because the cluster has been rebuilt with new ones.
    pub fn forget_founded(&mut self) {
        self.state.founded = Founded::default();
    }

    /// Becomes a new install.
    pub fn forget_cluster(&mut self) {
        self.state = self.state.without_cluster();
    }

    /// Makes this node a founder of a prebuilt cluster.
    pub fn assume_joined(&mut self) {
        self.state.since = Some(0);
        self.state.founded = Founded::from_iter([1]);
        self.state.seeds_hash = self.seeds_hash;
        self.is_synced = true;
    }

    pub fn to_record(&self, now: Time) -> InstallRecord {
        InstallRecord {
            time: self.clock.read(now),
            recorded_at: now,
            ..self.state
        }
    }

    fn record(&self, cx: &mut Context) {
        let record = self.to_record(cx.now);
        cx.emit_record(|| Record::Install(record));
    }

    /// Adds a peer's founding times. If neither host has one, the cluster is founded `now`.
    fn add_founded(&mut self, founded: Founded, now: u64) {
        self.state.founded = self.state.founded.times().chain(founded.times()).collect();
        if self.state.founded.earliest().is_none() {
            self.state.founded = Founded::from_iter([now]);
        }
    }

    /// The cluster time up to which Serf may have handled events on this host, or 0. Its snapshot cannot reveal a repeat.
    fn end_of_serf_run(&self, now: Time) -> u64 {
        if self.state.keeps_all_events {
            self.clock.time_at(self.started_at, now)
        } else {
            0
        }
    }

    fn earliest_new_stamp(&self, listed_at: Time, now: Time) -> u64 {
        let listed = self.clock.time_at(listed_at, now);
        listed.saturating_sub(millis(CLOCK_LAG_MAX))
    }
}

/// The record of a new node, or of one whose snapshot was written by an old version. That has joined if it has members.
fn first_record(time_of_day: Time, persisted: &PersistedState, startup: &Startup) -> InstallRecord {
    let last_write = startup.last_write.unwrap_or(time_of_day).min(time_of_day);
    let record = InstallRecord {
        time: millis(last_write.since(Time::ZERO)),
        recorded_at: last_write,
        seeds_hash: startup.seeds_hash,
        ..InstallRecord::default()
    };
    if persisted.members.is_empty() && startup.former_members.is_empty() {
        return record;
    }
    InstallRecord {
        floor: persisted.marks.event_floor,
        trusts_floor: true,
        // Serf stores no events, so a host that is off during the migration depends on those that are fetched again.
        keeps_all_events: persisted.events.is_empty(),
        ..record
    }
}
