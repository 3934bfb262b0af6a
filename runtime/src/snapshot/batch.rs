//! A batch of records that wait for the disk. A later record replaces an earlier record about the same member
//! or Lamport time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::num::NonZeroU64;
use std::sync::Arc;

use super::runs::{Run, RunId};
use fyrd_core::node::memory::{Marks, MemberRecord, Memory, Record, SeenEvent};

/// Changes that the store takes over completely or not at all.
#[derive(Clone, Debug, Default)]
pub(super) struct Batch {
    pub marks: Marks,
    /// Members by name. `None` removes a member.
    pub members: HashMap<Arc<str>, Option<MemberRecord>>,
    /// Events by Lamport time.
    pub events: BTreeMap<u64, Slot<BTreeMap<u32, SeenEvent>>>,
    /// Queries by Lamport time.
    pub queries: BTreeMap<u64, Slot<BTreeSet<u32>>>,
    /// Runs of event handlers. `None` removes a run.
    pub runs: BTreeMap<RunId, Option<Arc<Run>>>,
    /// True if the node has left.
    pub left: bool,
    /// Identifies the primary key. `None` keeps the stored value.
    pub key: Option<NonZeroU64>,
}

/// The changes at one Lamport time.
#[derive(Clone, Debug, Default)]
pub(super) struct Slot<T> {
    /// True if the store must first remove all its entries of this time.
    pub forget: bool,
    pub seen: T,
}

impl Batch {
    /// A batch with everything that `memory` holds.
    pub fn of(memory: Memory) -> Self {
        let mut batch = Batch {
            marks: memory.marks,
            ..Batch::default()
        };
        let members = memory.members.into_iter().map(Record::Member);
        let events = memory.events.into_iter().map(Record::Event);
        let queries = memory.queries.into_iter().map(Record::Query);
        for record in members.chain(events).chain(queries) {
            batch.note(record);
        }
        batch
    }

    pub fn note(&mut self, record: Record) {
        match record {
            Record::Member(member) => {
                self.members.insert(member.facts.name.clone(), Some(member));
            }
            Record::ForgetMember(name) => {
                self.members.insert(name, None);
            }
            Record::Event(event) => {
                let slot = self.events.entry(event.ltime).or_default();
                slot.seen.insert(event.place, event);
            }
            Record::Query((ltime, id)) => {
                self.queries.entry(ltime).or_default().seen.insert(id);
            }
            Record::ForgetEvents(ltime) => {
                let seen = BTreeMap::new();
                self.events.insert(ltime, Slot { forget: true, seen });
            }
            Record::ForgetQueries(ltime) => {
                let seen = BTreeSet::new();
                self.queries.insert(ltime, Slot { forget: true, seen });
            }
        }
    }

    /// The number of the node's records. All records of one Lamport time count as one.
    pub fn len(&self) -> usize {
        self.members.len() + self.events.len() + self.queries.len()
    }

    /// Takes out all records. The clocks stay, and the next commit sets `left` again.
    pub fn take(&mut self) -> Batch {
        let rest = Batch {
            marks: self.marks,
            ..Batch::default()
        };
        mem::replace(self, rest)
    }
}

/// The higher value of each clock, because no clock runs backwards.
pub(super) fn max_marks(a: Marks, b: Marks) -> Marks {
    Marks {
        incarnation: a.incarnation.max(b.incarnation),
        member: a.member.max(b.member),
        event: a.event.max(b.event),
        query: a.query.max(b.query),
        event_floor: a.event_floor.max(b.event_floor),
        query_floor: a.query_floor.max(b.query_floor),
    }
}
