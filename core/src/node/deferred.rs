//! Decides when changes are committed to the store if no output waits for them.
//!
//! What the node has announced or handled is committed at once. Changes to other members are collected first, because
//! a large cluster changes all the time, and a restarted node learns them again from any peer.

use std::time::Duration;

use crate::outbox::Outbox;
use crate::serf::memory::{Marks, Record};
use crate::time::Time;

/// The longest delay of a change to another member.
pub(super) const MEMBER_DELAY: Duration = Duration::from_secs(5);

/// Nothing is delayed while the store lists at most this many live members. A restarted node needs them to rejoin.
pub(super) const FIRST_PEERS: usize = 8;

/// The number of collected records that is committed without further delay.
pub(super) const DEFERRED_RECORDS: usize = 4096;

/// The changes since the last commit.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// Records about other members, which the store has not received yet.
    records: Outbox<Record>,
    /// The time of the next commit; `None` if nothing has changed.
    due: Option<Time>,
    /// The number of live members at the last commit.
    stored_peers: usize,
}

impl Deferred {
    /// Notes a change that is committed at once.
    pub fn note_urgent(&mut self, now: Time) {
        self.commit_by(now);
    }

    /// Notes a change of the clocks. Other members advance the member clock whenever they join or leave.
    pub fn note_marks(&mut self, now: Time, old: Marks, new: Marks) {
        let member = new.member;
        if new == (Marks { member, ..old }) {
            self.note_member_change(now);
        } else {
            self.note_urgent(now);
        }
    }

    /// Keeps a record about another member for the next commit.
    pub fn push(&mut self, now: Time, record: Record) {
        self.records.push_back(record);
        self.note_member_change(now);
    }

    /// Takes the oldest record.
    pub fn pop(&mut self) -> Option<Record> {
        self.records.pop_front()
    }

    pub fn due(&self) -> Option<Time> {
        self.due
    }

    /// Call this once all records are taken. `live` is the number of live members.
    pub fn note_commit(&mut self, live: usize) {
        self.due = None;
        self.stored_peers = live;
    }

    fn note_member_change(&mut self, now: Time) {
        let may_wait = self.stored_peers > FIRST_PEERS && self.records.len() < DEFERRED_RECORDS;
        self.commit_by(if may_wait { now + MEMBER_DELAY } else { now });
    }

    fn commit_by(&mut self, at: Time) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }
}
