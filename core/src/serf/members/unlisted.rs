//! The members that this node knows but does not list.
//!
//! | reason | the member | ends |
//! | --- | --- | --- |
//! | absent ([`restart`](super::restart)) | was alive in the last run | soon after the first push/pull |
//! | [`lost`](super::lost) | was reaped with half of the cluster, and is still dialled | when the cluster has recovered |
//! | [`inherited`](super::inherited) | has failed according to a peer | when the failure would be reaped |
//!
//! A name may have several reasons, each with its own facts and times, but the store has one record for it. Only this file
//! writes that record.

use std::sync::Arc;

use super::MemberList;
use crate::serf::context::Context;
use crate::serf::memory::{MemberRecord, Record};
use crate::swim::members::Facts;

impl MemberList {
    /// The members of the last run that have not been met.
    pub fn missing(&self) -> impl Iterator<Item = &MemberRecord> {
        let absent = self.absent.values();
        absent.filter(|record| self.table.find(&record.facts.name).is_none())
    }

    /// The reaped members that are still dialled.
    pub fn lost(&self) -> impl Iterator<Item = &MemberRecord> {
        self.lost.records()
    }

    /// The members to dial: missing, lost and failed ones.
    pub fn sought(&self) -> impl Iterator<Item = &Arc<Facts>> {
        let unlisted = self.missing().chain(self.lost()).map(|record| &record.facts);
        unlisted.chain(self.failed().map(|(facts, _)| facts))
    }

    /// Records all members again for a store that starts empty.
    pub fn record_all(&self, cx: &mut Context) {
        for (id, _) in self.table.iter() {
            self.record(cx, id);
        }
        let known = self.missing().chain(self.lost()).map(|record| &record.facts.name);
        self.record_unlisted(cx, self.inherited.open_names().chain(known));
    }

    /// Call this when the reasons of these names have changed. What this node has seen itself counts before the report of
    /// a peer, because the next run has to dial such a member.
    pub(super) fn record_unlisted(&self, cx: &mut Context, names: impl IntoIterator<Item = impl AsRef<str>>) {
        for name in names {
            let name = name.as_ref();
            cx.record(|| {
                let own = self.absent.get(name).or(self.lost.get(name)).cloned();
                let record = own.or_else(|| self.inherited.record(name));
                record.map_or_else(|| Record::ForgetMember(name.into()), Record::Member)
            });
        }
    }
}
