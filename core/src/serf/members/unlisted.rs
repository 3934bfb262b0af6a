//! The members that this node tracks outside the member list, and their snapshot records.
//!
//! | category | the member | is tracked until |
//! | --- | --- | --- |
//! | missing ([`restart`](super::restart)) | was alive in the last run | soon after the first push/pull |
//! | [`lost_members`](super::lost) | was reaped in a mass failure, and is still dialled | the cluster recovers |
//! | [`inherited`](super::inherited) | has failed according to a peer | the failure would be reaped |
//!
//! A member may be in several categories, each with its own facts and times, but the snapshot has one record
//! for it. Only this file writes that record.

use std::sync::Arc;

use super::MemberList;
use crate::serf::context::Context;
use crate::serf::memory::{MemberRecord, Record};
use crate::swim::members::Facts;

impl MemberList {
    /// The members that were alive in the last run, and that the SWIM layer has not reported in this run.
    pub fn missing_since_restart(&self) -> impl Iterator<Item = &MemberRecord> {
        let absent = self.alive_in_last_run.values();
        absent.filter(|record| self.table.find(&record.facts.name).is_none())
    }

    /// The reaped members that are still dialled.
    pub fn lost_members(&self) -> impl Iterator<Item = &MemberRecord> {
        self.reaped_to_redial.records()
    }

    /// The members to dial: those of the last run that have not reappeared, reaped ones that are kept, and
    /// failed ones.
    pub fn reconnect_candidates(&self) -> impl Iterator<Item = &Arc<Facts>> {
        let unlisted = self
            .missing_since_restart()
            .chain(self.lost_members())
            .map(|record| &record.facts);
        unlisted.chain(self.failed().map(|(facts, _)| facts))
    }

    /// Emits a record for every member, listed or not, to fill an empty snapshot.
    pub fn record_all(&self, cx: &mut Context) {
        for (id, _) in self.table.iter() {
            self.request_snapshot_record(cx, id);
        }
        self.key_holders.record_all(cx);
        let known = self
            .missing_since_restart()
            .chain(self.lost_members())
            .map(|record| &record.facts.name);
        self.write_unlisted_to_snapshot(cx, self.inherited_failures.unresolved_names().chain(known));
    }

    /// Rewrites or deletes the snapshot records of these unlisted members. The record from the last run, or
    /// that of a lost member, takes precedence over an inherited failure, because the next run has to dial
    /// such a member.
    pub(super) fn write_unlisted_to_snapshot(
        &self,
        cx: &mut Context,
        names: impl IntoIterator<Item = impl AsRef<str>>,
    ) {
        for name in names {
            let name = name.as_ref();
            cx.emit_record(|| {
                let own = self
                    .alive_in_last_run
                    .get(name)
                    .or(self.reaped_to_redial.get(name))
                    .cloned();
                let record = own.or_else(|| self.inherited_failures.record(name));
                record.map_or_else(|| Record::ForgetMember(name.into()), Record::Member)
            });
        }
    }
}
