//! Restores the members of the last run from the snapshot.
//!
//! Failed and left members are listed at once. Members that were alive are listed only when the SWIM layer
//! reports them, and are *missing* until then. Those still missing one reconnect interval after the first
//! push/pull are listed as failed or left.

use std::sync::Arc;

use tracing::warn;

use super::{MemberEntry, MemberId, MemberList};
use crate::bounds::MAX_MEMBERS;
use crate::serf::SwimRequest;
use crate::serf::Timer;
use crate::serf::context::Context;
use crate::serf::memory::MemberRecord;
use crate::serf::types::{Member, MemberEventKind, MemberStatus};
use crate::swim::members::{self, Facts, State};
use crate::time::Time;

impl MemberList {
    /// Restores a member from its snapshot record.
    pub fn restore(&mut self, cx: &mut Context, member: &MemberRecord) {
        let MemberRecord {
            facts,
            status,
            status_ltime,
            since,
            ..
        } = member;

        self.has_stored_members = true;
        let is_known = cx.is_me(&facts.name) || self.table.find(&facts.name).is_some();
        if is_known
            || self.reaped_to_redial.restore(member)
            || self.inherited_failures.restore(member, cx.now)
        {
            return;
        }

        if matches!(status, MemberStatus::Alive | MemberStatus::Leaving) {
            if *status_ltime > 0 {
                let leaves = *status == MemberStatus::Leaving;
                self.buffer_intent(cx, &facts.name, *status_ltime, leaves);
            }
            self.alive_in_last_run
                .insert(Arc::clone(&facts.name), member.clone());
        } else if self.table.len() < MAX_MEMBERS {
            let facts = self.restore_gone_member(member);
            self.insert_gone(
                &facts,
                *status,
                *status_ltime,
                (*since).min(cx.now),
                member.listed_since,
            );
        } else {
            let name = &facts.name;
            warn!(target: "serf", "The member list is full ({MAX_MEMBERS} members); dropping {name}, which has \
                failed or left");
        }
    }

    /// Forgets the members of the last run that have not reappeared, because this node is in another cluster now.
    pub fn forget_last_cluster(&mut self, cx: &mut Context) {
        let restored = self
            .gone_since
            .iter()
            .filter(|(_, since)| **since <= self.started_at);
        let restored: Vec<MemberId> = restored.map(|(id, _)| *id).collect();
        for id in restored {
            self.erase(cx, id, false);
        }

        let unlisted = self.missing_since_restart().chain(self.lost_members());
        let unlisted = unlisted.map(|record| &record.facts.name);
        let unlisted: Vec<Arc<str>> = unlisted
            .chain(self.inherited_failures.unresolved_names())
            .cloned()
            .collect();
        self.alive_in_last_run.clear();
        for name in &unlisted {
            self.reaped_to_redial.forget(name);
            self.inherited_failures.take(name);
        }
        let started_at = self.started_at;
        self.key_holders
            .forget_where(cx, |holder| holder.since <= started_at);
        self.changes_outside_table += 1;
        self.write_unlisted_to_snapshot(cx, unlisted);

        // The remaining members are those of a first contact.
        self.has_stored_members = false;
        let remaining: Vec<MemberId> = self.table.iter().map(|(id, _)| id).collect();
        for id in remaining {
            if let Some(entry) = self.table.get_mut(id) {
                entry.listed_since = None;
            }
            self.request_snapshot_record(cx, id);
        }
    }

    /// The members that were alive in the last run, including those that have reappeared. Empty after
    /// [`MemberList::expire_missing_members`].
    pub fn alive_in_last_run(&self) -> impl Iterator<Item = &MemberRecord> {
        self.alive_in_last_run.values()
    }

    /// Returns true if this member was alive in the last run. Always false after
    /// [`MemberList::expire_missing_members`].
    pub fn was_alive_in_last_run(&self, name: &str) -> bool {
        self.alive_in_last_run.contains_key(name)
    }

    /// The members of the last run that have not reappeared, as a peer probably lists them, each with the
    /// Lamport time of its last intent. The range digests of a push/pull include them.
    ///
    /// Reaped members that are still dialled follow with incarnation 0, which no peer lists. So their ranges
    /// always differ, and the peer's reply shows any `force-leave`.
    pub fn expected_peer_records(&self) -> impl Iterator<Item = (members::Record, u64)> {
        let missing = self
            .missing_since_restart()
            .map(|record| (record, record.incarnation));
        let unmet = missing.chain(self.lost_members().map(|record| (record, 0)));
        unmet.map(|(record, incarnation)| {
            let listed = members::Record {
                facts: Arc::clone(&record.facts),
                incarnation,
                state: State::Alive,
                changed: record.since,
            };
            (listed, record.status_ltime)
        })
    }

    /// Records a member's new incarnation, so that the digests of the next run match those of its peers.
    pub fn record_incarnation(&self, cx: &mut Context, facts: &Facts) {
        if cx.config.records {
            cx.swim_requests
                .push_back(SwimRequest::Record(Arc::clone(&facts.name)));
        }
    }

    /// Returns true if the last run had other live members, and this run has not completed a push/pull yet.
    pub fn awaits_first_peer(&self) -> bool {
        !self.has_completed_push_pull && !self.alive_in_last_run.is_empty()
    }

    /// Gives the members of the last run one reconnect interval to reappear.
    pub(super) fn schedule_expiry_of_missing_members(&self, cx: &mut Context) {
        if !self.alive_in_last_run.is_empty() {
            let wait = cx.config.profile.serf.reconnect_interval;
            cx.set_timer(wait, Timer::ExpireMissingMembers);
        }
    }

    /// Lists the members of the last run that have not reappeared as failed or left. Their events are emitted
    /// as if this node had been online, and the dialer then tries to reach the failed ones.
    pub fn expire_missing_members(&mut self, cx: &mut Context) {
        for record in std::mem::take(&mut self.alive_in_last_run).into_values() {
            self.list_missing_member(cx, &record, self.presumed_status(&record));
        }
    }

    /// Lists a missing member as left, because an operator has removed it at `ltime`. The snapshot would otherwise keep
    /// it as alive, and the next run would list it as failed.
    pub(super) fn list_removed_member(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        if let Some(record) = self.alive_in_last_run.get(name).cloned()
            && self.presumed_status(&record).1 <= ltime
        {
            self.list_missing_member(cx, &record, (MemberStatus::Left, record.status_ltime));
        }
    }

    fn list_missing_member(
        &mut self,
        cx: &mut Context,
        record: &MemberRecord,
        (status, status_ltime): (MemberStatus, u64),
    ) {
        let facts = &record.facts;
        if self.table.find(&facts.name).is_some() || self.table.len() >= MAX_MEMBERS {
            return;
        }

        let kind = match status {
            MemberStatus::Left => MemberEventKind::Leave,
            _ => MemberEventKind::Failed,
        };
        let has_tombstone = self.inherited_failures.tombstone_ltime(&facts.name).is_some();
        let since = self.inherited_failures.take(&facts.name).unwrap_or(cx.now);
        let id = self.insert_gone(facts, status, status_ltime, since, record.listed_since);
        if !has_tombstone || status != MemberStatus::Left {
            self.note_missing_key_holder(cx, id);
        }
        self.request_snapshot_record(cx, id);
        self.log_and_emit_event(cx, kind, id, " (while this node was offline)");
    }

    /// The members of the last run that have not reappeared, with the status that
    /// [`MemberList::expire_missing_members`] would give them now. Those whose failure a peer has reported
    /// are excluded.
    pub fn presumed_gone(&self) -> Vec<Arc<Member>> {
        self.presumed_statuses()
            .map(|(facts, status)| MemberEntry::member_with_status(facts, status))
            .collect()
    }

    /// Like [`MemberList::presumed_gone`], without copying the members.
    pub(super) fn presumed_statuses(&self) -> impl Iterator<Item = (&Arc<Facts>, MemberStatus)> {
        self.missing_since_restart()
            .filter(|record| !self.inherited_failures.is_unresolved(&record.facts.name))
            .map(|record| (&record.facts, self.presumed_status(record).0))
    }

    /// Whether a missing member has left or failed, with the Lamport time of its last intent.
    pub(super) fn presumed_status(&self, record: &MemberRecord) -> (MemberStatus, u64) {
        let intent = self.buffered_intents.get(&*record.facts.name);
        let (leaves, ltime) = match intent.filter(|intent| intent.supersedes(record.status_ltime)) {
            Some(intent) => (intent.is_leave, intent.ltime),
            None => (record.status == MemberStatus::Leaving, record.status_ltime),
        };
        // No peer lists a pruned member, so only its tombstone shows that it has left.
        match self.inherited_failures.tombstone_ltime(&record.facts.name) {
            Some(removed) if removed > ltime => (MemberStatus::Left, removed),
            _ if leaves => (MemberStatus::Left, ltime),
            _ => (MemberStatus::Failed, ltime),
        }
    }

    fn insert_gone(
        &mut self,
        facts: &Arc<Facts>,
        status: MemberStatus,
        status_ltime: u64,
        since: Time,
        listed_since: Option<Time>,
    ) -> MemberId {
        let id = self.table.insert(MemberEntry {
            status,
            status_ltime,
            listed_since,
            ..MemberEntry::new_alive(facts)
        });
        self.gone_since.insert(id, since);
        id
    }
}
