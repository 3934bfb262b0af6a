//! The records on a simulated disk. Hosts that begin with the same members hold them in memory only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fyrd_core::node::memory::{InMemoryStore, Marks, MemberRecord, PersistedState, Record};

/// Members by name.
pub(crate) type CommonMembers = Arc<BTreeMap<Arc<str>, MemberRecord>>;

#[derive(Debug, Default)]
pub(super) struct Contents {
    common: CommonMembers,
    /// The common members that this disk does not have, or for which `own` has another record.
    replaced: BTreeSet<Arc<str>>,
    own: InMemoryStore,
}

impl Contents {
    /// Adds the records of these members, except that of the host itself. Call this before any other member is stored.
    pub fn share(&mut self, common: CommonMembers, own_name: &str) {
        self.common = common;
        self.replaced.insert(own_name.into());
    }

    pub fn mark(&mut self, marks: Marks) {
        self.own.mark(marks);
    }

    pub fn apply(&mut self, record: Record) {
        let name = match &record {
            Record::Member(member) => &member.facts.name,
            Record::ForgetMember(name) => name,
            _ => {
                self.own.apply(record);
                return;
            }
        };
        if let Some(common) = self.common.get(name)
            && !self.replaced.contains(name)
        {
            if matches!(&record, Record::Member(member) if member == common) {
                return;
            }
            self.replaced.insert(Arc::clone(name));
        }
        self.own.apply(record);
    }

    pub fn persisted_state(&self) -> PersistedState {
        let mut persisted = self.own.persisted_state();
        let common = self
            .common
            .iter()
            .filter(|(name, _)| !self.replaced.contains(*name));
        persisted.members.extend(common.map(|(_, member)| member.clone()));
        persisted.members.sort_by(|a, b| a.facts.name.cmp(&b.facts.name));
        persisted
    }
}
