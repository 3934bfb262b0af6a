//! Decides which user events this node accepts, and which events from its snapshot it sends to peers.
//! [`super::last_cluster`] adjusts this state at each push/pull.
//!
//! See [`crate::serf::events`] for the terms *floor*, *withheld event* and *last run*.

use std::collections::BTreeSet;

/// The way in which an event arrives.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Gossip,
    /// A push/pull, the snapshot, or this node itself.
    NotGossip,
}

/// The event floors of this run and the next. These invariants hold, and [`super::invariants`] checks them:
///
/// * `gossip_floor <= floor`, and neither ever falls.
/// * `tentative_floor` either returns to 0, or is merged into both floors when the join ends.
/// * `next_run_floor` is 0, or above every withheld event. It has no effect on this run.
/// * No event is withheld after the start, and a withheld one is forgotten only below both floors.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// Events before this Lamport time are ignored.
    floor: u64,
    /// The floor for events that arrive by gossip.
    gossip_floor: u64,
    /// The next run ignores events before this Lamport time, and so does not send them to peers.
    next_run_floor: u64,
    /// The Lamport times and indexes of restored events that may belong to another cluster. They serve only
    /// to detect duplicates, and to compare range digests with a peer. Push/pulls and the digests in acks
    /// omit them.
    pub withheld_events: BTreeSet<(u64, u32)>,
    /// A floor that applies during a join. It is dropped if the join finds the cluster of the last run, whose
    /// events this node has missed.
    tentative_floor: u64,
}

impl Admission {
    /// Returns true if an event is below a floor, or before `window_start`, where duplicates cannot be
    /// detected.
    pub fn is_too_old(&self, ltime: u64, source: Source, window_start: u64) -> bool {
        let floor = match source {
            Source::Gossip => self.gossip_floor,
            Source::NotGossip => self.floor,
        };
        ltime < floor.max(self.tentative_floor).max(window_start)
    }

    /// Events before this Lamport time are ignored.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    pub fn gossip_floor(&self) -> u64 {
        self.gossip_floor
    }

    /// The floor to store, which keeps the next run from sending the withheld events to another cluster.
    pub fn next_run_floor(&self) -> u64 {
        self.floor.max(self.next_run_floor)
    }

    /// Ignores events before this Lamport time from now on.
    pub fn raise_floor(&mut self, ltime: u64) {
        self.gossip_floor = self.gossip_floor.max(ltime);
        self.raise_push_pull_floor(ltime);
    }

    /// Raises the floor for push/pulls only. For a node that is already a member, events that are still being
    /// gossiped may have been sent since it joined.
    pub fn raise_push_pull_floor(&mut self, ltime: u64) {
        self.floor = self.floor.max(ltime);
    }

    /// Tentatively ignores the events of a peer that is not in the cluster of the last run. Another target of
    /// the same join may still turn out to be in that cluster.
    pub fn raise_tentative_floor(&mut self, event_ltime: u64) {
        self.tentative_floor = self.tentative_floor.max(event_ltime);
    }

    /// Drops the tentative floor, because the node has found the cluster of its last run and must catch up.
    pub fn clear_tentative_floor(&mut self) {
        self.tentative_floor = 0;
    }

    /// Makes the tentative floor permanent, at the end of a join.
    pub fn commit_tentative_floor(&mut self) {
        self.raise_floor(self.tentative_floor);
        debug_assert!(self.tentative_floor <= self.gossip_floor.min(self.floor));
    }

    /// Stops withholding the restored events, because a peer has proved to be in the cluster of the last run.
    pub fn release_withheld(&mut self) {
        self.withheld_events.clear();
        self.next_run_floor = 0;
    }

    /// Raises the next run's floor above the withheld events. That run would otherwise send them to the
    /// members of this run, which may be another cluster.
    pub fn hide_withheld_from_next_run(&mut self) {
        self.next_run_floor = self.next_run_floor.max(self.withheld_end());
    }

    /// The Lamport time after the last withheld event; 0 if there is none.
    pub fn withheld_end(&self) -> u64 {
        self.withheld_events.last().map_or(0, |(ltime, _)| ltime + 1)
    }

    pub fn check_invariants(&self) {
        debug_assert!(self.gossip_floor <= self.floor, "{self:?}");
        let is_below_next_floor = |(ltime, _): &(u64, u32)| *ltime < self.next_run_floor;
        debug_assert!(
            self.next_run_floor == 0 || self.withheld_events.last().is_none_or(is_below_next_floor),
            "the next run would offer a disowned event: {self:?}"
        );
    }
}
