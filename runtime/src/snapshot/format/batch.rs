//! A batch of state changes (records) that have not been written yet. A later record replaces an earlier one
//! about the same member or Lamport time.
//!
//! See the [module documentation](crate::snapshot) for the terms.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::num::NonZeroU64;
use std::sync::Arc;

use super::leave::SeedsHash;
use super::results::EventResult;
use super::runs::{Run, RunId};
use fyrd_core::node::memory::{
    EarlyEvent, InstallRecord, KeyHistory, KeyHolder, Marks, MemberRecord, PersistedState, Record, SeenEvent,
};

/// Changes that are written to the store atomically.
#[derive(Clone, Debug, Default)]
pub(in crate::snapshot) struct Batch {
    pub marks: Marks,
    /// Members by name. `None` removes a member.
    pub members: HashMap<Arc<str>, Option<MemberRecord>>,
    /// Events by Lamport time.
    pub events: BTreeMap<u64, SeenChanges<BTreeMap<u32, SeenEvent>>>,
    /// Queries by Lamport time.
    pub queries: BTreeMap<u64, SeenChanges<BTreeSet<u32>>>,
    /// The events that wait for the join, by number. `None` removes one.
    pub early_events: BTreeMap<u64, Option<EarlyEvent>>,
    /// Queued or started executions of event handlers. `None` removes one.
    pub runs: BTreeMap<RunId, Option<Arc<Run>>>,
    /// The results of user events, by number. `None` removes one.
    pub results: BTreeMap<u64, Option<Arc<EventResult>>>,
    /// The key holders by name. `None` removes one.
    pub key_holders: BTreeMap<Arc<str>, Option<KeyHolder>>,
    /// The changes of the keyring. `None` keeps the stored value.
    pub key_history: Option<KeyHistory>,
    /// True if the node has left the cluster gracefully.
    pub left: bool,
    /// The node's seeds, if that leave was a stop.
    pub stop: Option<SeedsHash>,
    /// A tag derived from the primary encryption key. `None` keeps the stored value.
    pub key: Option<NonZeroU64>,
    /// True if the node sends encrypted messages. `None` keeps the stored value.
    pub encrypts: Option<bool>,
    /// When the node joined, and which cluster. `None` keeps the stored value.
    pub install: Option<InstallRecord>,
}

/// The changes to the seen events or queries of one Lamport time.
#[derive(Clone, Debug, Default)]
pub(in crate::snapshot) struct SeenChanges<T> {
    /// True if the entries already stored for this Lamport time must be removed first.
    pub clears_stored: bool,
    pub seen: T,
}

impl Batch {
    /// Creates a batch that writes the node's complete state.
    pub fn of(persisted: PersistedState) -> Self {
        let mut batch = Batch {
            marks: persisted.marks,
            install: persisted.install,
            key_history: persisted.key_history,
            ..Batch::default()
        };
        let members = persisted.members.into_iter().map(Record::Member);
        let events = persisted.events.into_iter().map(Record::Event);
        let queries = persisted.queries.into_iter().map(Record::Query);
        let early_events = persisted.early_events.into_iter().map(Record::EarlyEvent);
        let key_holders = persisted.key_holders.into_iter().map(Record::KeyHolder);
        for record in members
            .chain(events)
            .chain(queries)
            .chain(early_events)
            .chain(key_holders)
        {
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
            Record::EarlyEvent(event) => {
                self.early_events.insert(event.number, Some(event));
            }
            Record::ForgetEarlyEvent(number) => {
                self.early_events.insert(number, None);
            }
            Record::Install(install) => self.install = Some(install),
            Record::KeyHolder(holder) => {
                self.key_holders.insert(Arc::clone(&holder.name), Some(holder));
            }
            Record::ForgetKeyHolder(name) => {
                self.key_holders.insert(name, None);
            }
            Record::KeyHistory(history) => self.key_history = Some(history),
            Record::ForgetEvents(ltime) => {
                let seen = BTreeMap::new();
                self.events.insert(
                    ltime,
                    SeenChanges {
                        clears_stored: true,
                        seen,
                    },
                );
            }
            Record::ForgetQueries(ltime) => {
                let seen = BTreeSet::new();
                self.queries.insert(
                    ltime,
                    SeenChanges {
                        clears_stored: true,
                        seen,
                    },
                );
            }
        }
    }

    /// The number of pending records, without handler runs. The events or queries of one Lamport time count
    /// as one.
    pub fn len(&self) -> usize {
        self.members.len()
            + self.events.len()
            + self.queries.len()
            + self.early_events.len()
            + self.key_holders.len()
            + usize::from(self.key_history.is_some())
    }

    /// Returns the batch, and leaves an empty one with the same clocks. The next commit sets `left` and `stop` again.
    pub fn take(&mut self) -> Batch {
        let rest = Batch {
            marks: self.marks,
            ..Batch::default()
        };
        mem::replace(self, rest)
    }
}

/// The maximum of each clock in `a` and `b`, so that no clock goes backwards.
pub(in crate::snapshot) fn max_marks(a: Marks, b: Marks) -> Marks {
    Marks {
        incarnation: a.incarnation.max(b.incarnation),
        member: a.member.max(b.member),
        event: a.event.max(b.event),
        query: a.query.max(b.query),
        event_floor: a.event_floor.max(b.event_floor),
        query_floor: a.query_floor.max(b.query_floor),
    }
}
