//! Decides which left members block a change of the primary key, because it would lock them out
//! (docs/internals/keyring.md#members-that-stay-off).
//!
//! A host that was shut down may return, so it blocks unless it is *exempt*. An exemption lasts until the member rejoins.
//! The snapshot stores it as the tag [`EXEMPT_TAG`] of a left member.

use std::sync::Arc;
use std::time::Duration;

use fyrd_keys::Fingerprint;

use super::{MemberList, encode_meta, with_marker_tag};
use crate::bounds::MAX_MEMBERS;
use crate::serf::context::Context;
use crate::serf::memory::MemberRecord;
use crate::serf::tags;
use crate::serf::types::MemberStatus;
use crate::swim::members::Facts;
use crate::time::Time;

const EXEMPT_TAG: &str = "fyrd-exempt";

/// The time after its first peer in which a new node learns which members had left before.
const JOIN_PERIOD: Duration = Duration::from_secs(120);

/// Why a left member blocks no key change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exemption {
    /// An operator has removed it with `force-leave`. Only this exemption also ends the rejoin wait.
    Removed,
    /// It went from failed to left, as after a `force-leave` on a Serf agent.
    Failed,
    /// It has missed the change from this primary key to another.
    MissedSwitchFrom(Fingerprint),
    /// It was exempt in the last run.
    Stored,
}

impl MemberList {
    /// The left members that a change of the primary key would newly lock out.
    pub fn left_without_exemption<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = &'a Arc<str>> {
        let gone = self.gone_since.keys().filter_map(|&id| self.table.get(id));
        let listed = gone
            .chain(self.unconfirmed_returns.values().map(|known| &known.entry))
            .map(|entry| (&entry.facts, entry.status));
        let known = listed
            .chain(self.presumed_statuses())
            .filter(|(_, status)| *status == MemberStatus::Left)
            .map(|(facts, _)| &facts.name);

        known.chain(self.left_before_join.keys()).filter(|name| {
            let has_tombstone = self.inherited_failures.tombstone_ltime(name).is_some();
            !cx.is_me(name) && !self.exemptions.contains_key(*name) && !has_tombstone
        })
    }

    /// Exempts the members that have missed a change of the primary key. A rollback of that change undoes this.
    pub fn handle_primary_key_change(&mut self, cx: &mut Context, old: Fingerprint, new: Fingerprint) {
        let missed: Vec<Arc<str>> = self.left_without_exemption(cx).cloned().collect();
        let rolled_back = self
            .exemptions
            .extract_if(.., |_, exemption| *exemption == Exemption::MissedSwitchFrom(new));
        let rolled_back: Vec<Arc<str>> = rolled_back.map(|(name, _)| name).collect();

        for name in &missed {
            self.exemptions
                .insert(Arc::clone(name), Exemption::MissedSwitchFrom(old));
        }
        for id in missed
            .iter()
            .chain(&rolled_back)
            .filter_map(|name| self.table.find(name))
        {
            self.request_snapshot_record(cx, id);
        }
    }

    /// Exempts a member. An unknown name is ignored, because nothing would remove it again.
    pub(super) fn exempt(&mut self, name: &str, exemption: Exemption) {
        let is_known = self.table.find(name).is_some()
            || self.was_alive_in_last_run(name)
            || self.left_before_join.contains_key(name);
        if is_known && !self.is_removed(name) {
            self.exemptions.insert(name.into(), exemption);
        }
    }

    pub(super) fn is_removed(&self, name: &str) -> bool {
        self.exemptions.get(name) == Some(&Exemption::Removed)
    }

    /// Notes an unlisted member that a peer lists as left. This applies only to the first minutes of a node that has
    /// started without members. Otherwise the name is one that this node has reaped or pruned before the peer.
    pub(super) fn note_leave_before_join(&mut self, now: Time, name: &str) {
        let is_new = !self.has_stored_members && now.since(self.first_peer_at) < JOIN_PERIOD;
        if is_new && self.left_before_join.len() < MAX_MEMBERS {
            self.left_before_join.entry(name.into()).or_insert(now);
        }
    }

    /// Forgets those members when their tombstones would have expired.
    pub(super) fn reap_leaves_before_join(&mut self, cx: &Context) {
        let timeout = cx.config.profile.serf.tombstone_timeout;
        for (name, _) in self
            .left_before_join
            .extract_if(.., |_, since| cx.now.since(*since) > timeout)
        {
            self.exemptions.remove(&name);
        }
    }

    /// The facts for the snapshot record of a member with this status.
    pub(super) fn facts_to_store(&self, facts: &Arc<Facts>, status: MemberStatus) -> Arc<Facts> {
        if status == MemberStatus::Left && self.exemptions.contains_key(&facts.name) {
            Arc::new(with_marker_tag(facts, EXEMPT_TAG, String::new()))
        } else {
            Arc::clone(facts)
        }
    }

    /// Restores the exemption in a snapshot record, if it has one. Returns the member's own facts.
    pub(super) fn restore_exemption(&mut self, record: &MemberRecord) -> Arc<Facts> {
        let mut own = tags::read(&record.facts.meta);
        if record.status != MemberStatus::Left || own.remove(EXEMPT_TAG).is_none() {
            return Arc::clone(&record.facts);
        }

        self.exemptions
            .insert(Arc::clone(&record.facts.name), Exemption::Stored);
        Arc::new(Facts {
            meta: encode_meta(&record.facts, &own).unwrap_or_default(),
            ..(*record.facts).clone()
        })
    }
}
