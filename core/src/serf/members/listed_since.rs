//! Tracks since when this node has listed each member's present install. A member handles no event that was sent
//! before its first join, so it cannot own that event's jobs (docs/internals/handlers.md#jobs-of-late-events).

use std::sync::Arc;

use super::{MemberEntry, MemberList};
use crate::serf::context::Context;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::InstallId;

impl MemberList {
    /// The time since which this node has listed a member's present install. `None` if it always has, or does not list
    /// the member.
    pub fn listed_since(&self, name: &str) -> Option<Time> {
        self.table.by_name(name)?.listed_since
    }

    /// The [`MemberEntry::listed_since`] of a member that is about to be added to the list.
    pub(super) fn listed_since_of_new_entry(&self, cx: &Context, facts: &Facts) -> Option<Time> {
        let remembered = self
            .alive_in_last_run
            .get(&facts.name)
            .or(self.reaped_to_redial.get(&facts.name));
        let is_first_contact = !self.has_stored_members && !self.has_completed_push_pull;
        match remembered {
            Some(record) if !is_reinstalled(&record.facts, facts) => record.listed_since,
            None if is_first_contact || cx.is_me(&facts.name) => None,
            _ => Some(cx.now),
        }
    }
}

impl MemberEntry {
    /// Replaces the member's facts, which may be those of a new install.
    pub(super) fn update_facts(&mut self, now: Time, facts: &Arc<Facts>) {
        if is_reinstalled(&self.facts, facts) {
            self.listed_since = Some(now);
        }
        self.facts = Arc::clone(facts);
    }
}

/// An ID that only appears or disappears proves nothing: the member may have migrated from Serf, or filled its tags.
fn is_reinstalled(old: &Facts, new: &Facts) -> bool {
    let ids = InstallId::of(&old.meta).zip(InstallId::of(&new.meta));
    ids.is_some_and(|(old, new)| old != new)
}
