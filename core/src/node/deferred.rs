//! Decides when changes are committed to the store (the snapshot) if no output waits for them.
//!
//! The node's own clocks, and the events and queries that it has handled, are committed at once. Changes to
//! other members are batched, because a large cluster changes constantly, and a restarted node relearns them
//! from any peer.
//!
//! See [`crate::node`] for the terms *record* and *commit*.

use std::time::Duration;

use crate::outbox::Outbox;
use crate::serf::memory::{Marks, Record};
use crate::time::Time;

/// The maximum delay before a change to another member is committed.
pub(super) const MEMBER_COMMIT_DELAY: Duration = Duration::from_secs(5);

/// Changes are not deferred while the store has at most this many live members, which a restarted node needs
/// to rejoin.
pub(super) const MIN_STORED_PEERS: usize = 8;

/// The number of deferred records at which they are committed without further delay.
pub(super) const DEFERRED_RECORDS_MAX: usize = 4096;

/// The records that are deferred to the next commit, and when that commit is due.
#[derive(Debug, Default)]
pub(super) struct DeferredCommit {
    /// Records about other members, which the store has not received yet.
    records: Outbox<Record>,
    /// The time of the next commit; `None` if nothing has changed.
    due: Option<Time>,
    /// The number of live members at the last commit.
    stored_live_members: usize,
}

impl DeferredCommit {
    /// Makes the next commit due now.
    pub fn commit_now(&mut self, now: Time) {
        self.commit_by(now);
    }

    /// Schedules a commit for changed clocks. It may be deferred if only the member clock has changed, which
    /// every join and leave of another member advances.
    pub fn schedule_for_clocks(&mut self, now: Time, old: Marks, new: Marks) {
        let member = new.member;
        if new == (Marks { member, ..old }) {
            self.schedule_for_member_change(now);
        } else {
            self.commit_now(now);
        }
    }

    /// Defers a record about another member to the next commit.
    pub fn push(&mut self, now: Time, record: Record) {
        self.records.push_back(record);
        self.schedule_for_member_change(now);
    }

    /// Takes the oldest record.
    pub fn pop(&mut self) -> Option<Record> {
        self.records.pop_front()
    }

    pub fn due(&self) -> Option<Time> {
        self.due
    }

    /// Resets the schedule once all records have been taken for a commit. `live` is the number of live
    /// members.
    pub fn mark_committed(&mut self, live: usize) {
        self.due = None;
        self.stored_live_members = live;
    }

    fn schedule_for_member_change(&mut self, now: Time) {
        let may_wait =
            self.stored_live_members > MIN_STORED_PEERS && self.records.len() < DEFERRED_RECORDS_MAX;
        self.commit_by(if may_wait { now + MEMBER_COMMIT_DELAY } else { now });
    }

    fn commit_by(&mut self, at: Time) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }
}
