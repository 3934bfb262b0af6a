//! The state that a node keeps over a restart (docs/internals/storage.md#the-snapshot).
//!
//! The node sends each change to its store as a [`Record`]. From the records the store makes the [`Memory`]
//! with which the same node starts again. Times are those of the node's clock. They keep their meaning after
//! a restart only if the driver counts time from the Unix epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{MemberStatus, QueryKey};
use crate::swim::members::Facts;
use crate::time::Time;

/// The state with which a node starts. A new node has the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The clocks with which the node continues.
    pub marks: Marks,
    /// The other members. Members that were gone are listed at once. For members that were alive, only the
    /// Lamport time of their last intent counts until they are met again.
    pub members: Vec<MemberRecord>,
    /// The user events that are remembered to recognise repetitions, in any order.
    pub events: Vec<SeenEvent>,
    /// The queries that are remembered to recognise repetitions, in any order.
    pub queries: Vec<QueryKey>,
}

impl Memory {
    /// Forgets the other members, and returns their names.
    ///
    /// Call this after a graceful leave that is to last. Call it also if the memory belongs to another node,
    /// as on a copied disk, because the members of that node are not members of this node's cluster. The
    /// clocks, events and queries stay, because other nodes may have seen them.
    pub fn forget_members(&mut self) -> Vec<Arc<str>> {
        let members = self.members.drain(..);
        members.map(|member| Arc::clone(&member.facts.name)).collect()
    }
}

/// The numbers of a node that must never become lower, except as described for `event_floor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// The incarnation that this node announces.
    pub incarnation: u32,
    /// The member clock: its next stamp, one above the highest time seen. 0 means that the clock has never
    /// started.
    pub member: u64,
    /// The next stamp of the event clock.
    pub event: u64,
    /// The next stamp of the query clock.
    pub query: u64,
    /// User events before this Lamport time are ignored. A restarted node raises it when it meets unknown hosts, and
    /// lowers it again if it then finds its cluster. If a store keeps the higher value, the next run neither passes on nor
    /// accepts the events below it.
    pub event_floor: u64,
    /// Queries before this Lamport time are ignored.
    pub query_floor: u64,
}

impl Marks {
    /// Returns true if all these numbers are at least as high as in `other`.
    pub fn cover(&self, other: &Marks) -> bool {
        self.incarnation >= other.incarnation
            && self.member >= other.member
            && self.event >= other.event
            && self.query >= other.query
            && self.event_floor >= other.event_floor
            && self.query_floor >= other.query_floor
    }
}

/// A member in the form that the store keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// The announced name, address, tags and versions.
    pub facts: Arc<Facts>,
    /// The newest incarnation of the member, or 0 if it has been forgotten.
    pub incarnation: u32,
    /// The status.
    pub status: MemberStatus,
    /// The Lamport time of the last intent about the member that was accepted.
    pub status_ltime: u64,
    /// The time at which the member joined, or since which it is gone.
    pub since: Time,
}

/// A user event that was handled, or that this node has decided to ignore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeenEvent {
    /// The event's Lamport time.
    pub ltime: u64,
    /// The event's place among the events of its Lamport time, counted from 0.
    pub place: u32,
    /// The event's name.
    pub name: Box<str>,
    /// The event's payload.
    pub payload: Box<[u8]>,
}

/// One change for the store. A record replaces an earlier record with the same name, or with the same Lamport
/// time and place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A member joined or changed.
    Member(MemberRecord),
    /// The member with this name is no longer known.
    ForgetMember(Arc<str>),
    /// This event was handled or ignored.
    Event(SeenEvent),
    /// Events of this Lamport time need not be remembered any more.
    ForgetEvents(u64),
    /// This query was handled.
    Query(QueryKey),
    /// Queries of this Lamport time need not be remembered any more.
    ForgetQueries(u64),
}

/// Closes the records since the last commit. The store must write either all of them or none, so that no
/// record is ever newer than the clocks in the same commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Commit {
    /// The number of the commit, counted from 1. If a number repeats, the commit only asks the store to
    /// hurry.
    pub number: u64,
    /// The clocks at the time of the commit.
    pub marks: Marks,
    /// True if the node has begun to leave for good.
    pub left: bool,
    /// True if output waits until the store has this commit and all commits before it.
    pub hurry: bool,
}

/// Makes a [`Memory`] from records. A store on a disk must give the same result.
#[derive(Clone, Debug, Default)]
pub struct Keeper {
    marks: Marks,
    members: BTreeMap<Arc<str>, MemberRecord>,
    events: BTreeMap<(u64, u32), SeenEvent>,
    queries: BTreeSet<QueryKey>,
}

impl Keeper {
    /// Applies the clocks of a commit.
    pub fn mark(&mut self, marks: Marks) {
        self.marks = marks;
    }

    /// Applies a record.
    pub fn apply(&mut self, record: Record) {
        match record {
            Record::Member(member) => {
                self.members.insert(Arc::clone(&member.facts.name), member);
            }
            Record::ForgetMember(name) => {
                self.members.remove(&name);
            }
            Record::Event(event) => {
                self.events.insert((event.ltime, event.place), event);
            }
            Record::ForgetEvents(ltime) => self.events.retain(|(held, _), _| *held != ltime),
            Record::Query(query) => {
                self.queries.insert(query);
            }
            Record::ForgetQueries(ltime) => self.queries.retain(|(held, _)| *held != ltime),
        }
    }

    /// The memory that follows from all records.
    pub fn memory(&self) -> Memory {
        Memory {
            marks: self.marks,
            members: self.members.values().cloned().collect(),
            events: self.events.values().cloned().collect(),
            queries: self.queries.iter().copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_cover_only_what_is_nowhere_above_them() {
        let marks = Marks {
            incarnation: 5,
            member: 5,
            event: 5,
            query: 5,
            event_floor: 5,
            query_floor: 5,
        };
        assert!(marks.cover(&marks) && marks.cover(&Marks::default()));
        for higher in [
            Marks {
                incarnation: 6,
                ..marks
            },
            Marks { member: 6, ..marks },
            Marks { event: 6, ..marks },
            Marks { query: 6, ..marks },
            Marks {
                event_floor: 6,
                ..marks
            },
            Marks {
                query_floor: 6,
                ..marks
            },
        ] {
            assert!(!marks.cover(&higher), "{higher:?}");
            assert!(higher.cover(&marks), "{higher:?}");
        }
    }
}
