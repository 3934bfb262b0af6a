//! Removes members from the list: when they failed or left long ago, when an operator prunes them, or when it
//! is full.

use std::sync::Arc;

use tracing::{info, warn};

use super::{MemberId, MemberList};
use crate::bounds::MAX_MEMBERS;
use crate::serf::context::Context;
use crate::serf::memory::Record;
use crate::serf::types::{MemberEventKind, MemberStatus};
use crate::time::Time;

impl MemberList {
    /// Removes the failed and left members whose timeout has expired, and expired intents. Called
    /// periodically.
    pub fn reap(&mut self, cx: &mut Context) {
        let serf = &cx.config.profile.serf;
        let now = cx.now;
        let intents_last = serf.recent_intent_timeout;

        let expired = self.gone_since.iter().filter(|&(&id, &since)| {
            let is_failed = self
                .table
                .get(id)
                .is_some_and(|entry| entry.status == MemberStatus::Failed);
            let keep = if is_failed {
                serf.reconnect_timeout
            } else {
                serf.tombstone_timeout
            };
            now.since(since) > keep
        });
        let mut expired: Vec<_> = expired.map(|(&id, &since)| (since, id)).collect();
        expired.sort_unstable();

        let mut failures: Vec<Time> = self.failed().map(|(_, since)| since).collect();
        failures.sort_unstable();
        let live_count = self.live_count();
        let mut changed = self.reaped_to_redial.drop_recovered(live_count);
        for (since, id) in expired {
            let failed = self
                .table
                .get(id)
                .filter(|entry| entry.status == MemberStatus::Failed)
                .cloned();
            self.erase(cx, id, false);
            if let Some(member) = failed {
                changed.extend(
                    self.reaped_to_redial
                        .keep_if_mass_failure(cx, &member, since, &failures, live_count),
                );
            }
        }

        changed.extend(self.inherited_failures.reap(cx));
        self.write_unlisted_to_snapshot(cx, changed);
        self.trim_key_holders(cx);
        self.buffered_intents
            .retain(|_, intent| now.since(intent.received_at) <= intents_last);
    }

    /// Removes a member with its coordinate and its snapshot record. `is_forced` is true for a prune.
    pub fn erase(&mut self, cx: &mut Context, id: MemberId, is_forced: bool) {
        self.emit_event(cx, MemberEventKind::Reap, id);
        let Some(entry) = self.table.remove(id) else {
            return;
        };
        let since = self.gone_since.remove(&id);
        self.failed_in_isolation.remove(&id);
        let name = &entry.facts.name;
        let addr = entry.facts.addr;
        if is_forced {
            self.inherited_failures
                .add_prune_tombstone(&entry, since.unwrap_or(cx.now));
            info!(target: "serf", "EventMemberReap (forced): {name} {addr}");
        } else {
            info!(target: "serf", "EventMemberReap: {name}");
        }
        self.removed.remove(name);
        // Otherwise the member would count as missing, and return to the list and the snapshot.
        self.alive_in_last_run.remove(name);
        self.coordinates.forget(name);
        cx.emit_record(|| Record::ForgetMember(Arc::clone(name)));
    }

    /// If the list is full, removes the members that failed or left longest ago. The SWIM layer has the same
    /// limit, but forgets dead members after seconds, while this layer keeps them for a day.
    pub(super) fn make_room(&mut self, cx: &mut Context) {
        if self.table.len() < MAX_MEMBERS {
            return;
        }
        let mut gone: Vec<_> = self.gone_since.iter().map(|(&id, &since)| (since, id)).collect();
        gone.sort_unstable();
        // Remove many at once, so that a flood of forged names does not cost a scan of all members for each
        // name.
        gone.truncate(MAX_MEMBERS / 8);
        let known = self.len();
        let count = gone.len();
        warn!(target: "serf", "The member list is full ({known} members); removing the {count} that failed or left \
            longest ago");
        for (_, id) in gone {
            self.erase(cx, id, false);
        }
    }
}
