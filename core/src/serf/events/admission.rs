//! Decides which events this node may take and offer. [`super::last_cluster`] moves these limits when the node meets a peer.

use std::collections::BTreeSet;

/// The way in which an event arrives.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Gossip,
    /// A push/pull, the store, or this node itself.
    Other,
}

/// The limits on the events of this run and the next. These invariants hold, and [`super::invariants`] checks them:
///
/// * `gossip_floor <= floor`, and neither ever falls.
/// * `doubtful_before` either returns to 0, or becomes part of both floors when the join ends.
/// * `next_floor` is 0, or above every withheld event. It has no effect on this run.
/// * No event is withheld after the start, and a withheld one is forgotten only below both floors.
#[derive(Debug, Default)]
pub(super) struct Admission {
    /// Events before this Lamport time are ignored.
    floor: u64,
    /// The floor for events that arrive by gossip.
    gossip_floor: u64,
    /// The next run ignores events before this Lamport time, and so does not offer them.
    next_floor: u64,
    /// The restored events that may belong to another cluster, by Lamport time and place. They serve only to recognise
    /// repetitions, and to compare ranges with a peer. They are in no push/pull, and not in the digest of an ack.
    pub withheld: BTreeSet<(u64, u32)>,
    /// Events before this Lamport time are ignored as well, until it is clear whether this node has missed
    /// them.
    doubtful_before: u64,
}

impl Admission {
    /// Returns true if this node must ignore an event. Before `window_start`, it cannot tell whether it has handled one.
    pub fn is_too_old(&self, ltime: u64, source: Source, window_start: u64) -> bool {
        let floor = match source {
            Source::Gossip => self.gossip_floor,
            Source::Other => self.floor,
        };
        ltime < floor.max(self.doubtful_before).max(window_start)
    }

    /// Events before this Lamport time are ignored.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    pub fn gossip_floor(&self) -> u64 {
        self.gossip_floor
    }

    /// The floor that keeps the next run from offering disowned events.
    pub fn next_floor(&self) -> u64 {
        self.floor.max(self.next_floor)
    }

    /// Ignores events before this Lamport time from now on.
    pub fn raise_floor(&mut self, ltime: u64) {
        self.gossip_floor = self.gossip_floor.max(ltime);
        self.skip_unless_gossiped(ltime);
    }

    /// Like [`Admission::raise_floor`], for a node that is a member already. Events that are still being gossiped may
    /// have been sent since it joined.
    pub fn skip_unless_gossiped(&mut self, ltime: u64) {
        self.floor = self.floor.max(ltime);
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
        debug_assert!(self.doubtful_before <= self.gossip_floor.min(self.floor));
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

    pub fn check_invariants(&self) {
        debug_assert!(self.gossip_floor <= self.floor, "{self:?}");
        let is_below_next_floor = |(ltime, _): &(u64, u32)| *ltime < self.next_floor;
        debug_assert!(
            self.next_floor == 0 || self.withheld.last().is_none_or(is_below_next_floor),
            "the next run would offer a disowned event: {self:?}"
        );
    }
}
