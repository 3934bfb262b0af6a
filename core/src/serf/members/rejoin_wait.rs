//! Decides which members may be rebooting, so that a key change has to wait for them
//! (docs/internals/keyring.md#members-that-have-just-left).
//!
//! Serf's leave intent does not say whether it comes from the member or from `force-leave`. A needless wait is
//! better than a lock-out, so only a prune, or an intent that is marked as forced, ends the wait.

use std::sync::Arc;
use std::time::Duration;

use super::MemberList;
use crate::serf::context::Context;
use crate::serf::types::MemberStatus;
use crate::time::Time;

/// The default time after a leave in which a member may be only rebooting.
pub(crate) const REJOIN_WAIT: Duration = Duration::from_secs(120);

impl MemberList {
    /// The members that have left, but may be rebooting: their leave or this node's start was less than `window`
    /// ago, or they are reported alive and have not answered yet.
    ///
    /// The start counts because a member may have returned while this node was down.
    pub fn left_within(&self, now: Time, window: Duration) -> impl Iterator<Item = &Arc<str>> {
        let listed = self.gone_since.iter().filter_map(|(&id, &since)| {
            let entry = self.table.get(id)?;
            Some((&entry.facts.name, entry.status, since.max(self.started_at)))
        });
        let missing = self
            .presumed_statuses()
            .map(|(facts, status)| (&facts.name, status, self.started_at));
        let recent = listed
            .chain(missing)
            .filter(move |&(_, status, since)| status == MemberStatus::Left && now.since(since) < window)
            .map(|(name, ..)| name)
            .filter(|name| !self.removed.contains(*name));

        let returning = self
            .unconfirmed_returns
            .values()
            .filter(|known| known.entry.status == MemberStatus::Left)
            .map(|known| &known.entry.facts.name);
        recent.chain(returning)
    }

    /// Ends the wait for a missing member that was pruned at `ltime`, unless it has rejoined since.
    pub(super) fn end_rejoin_wait_after_missed_prune(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        if self.table.find(name).is_none()
            && let Some(record) = self.alive_in_last_run.get(name)
            && self.presumed_status(record).1 <= ltime
        {
            self.note_removal(cx, name, ltime);
        }
    }

    /// Records a `force-leave` at `ltime`: key changes neither wait for the member, nor refuse because of it.
    pub(super) fn note_removal(&mut self, cx: &mut Context, name: &str, ltime: u64) {
        // Nothing would delete an unknown name again.
        if self.table.find(name).is_some() || self.was_alive_in_last_run(name) {
            self.removed.insert(name.into());
        }
        self.remove_key_holder(cx, name, ltime);
    }

    /// Records that a member is back in the cluster, so that its next leave may be a reboot.
    pub(super) fn note_return(&mut self, cx: &mut Context, name: &str) {
        self.removed.remove(name);
        self.key_holders.forget(cx, name);
    }
}
