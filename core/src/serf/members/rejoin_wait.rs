//! Decides which members may be rebooting, so that a key change has to wait for them
//! (docs/internals/keyring.md#members-that-have-just-left).
//!
//! A gossiped leave intent does not say whether it comes from the member or from `force-leave`. A needless wait
//! is better than a lock-out, so only a `force-leave` on this node, or a prune, ends the wait.

use std::sync::Arc;
use std::time::Duration;

use super::MemberList;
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
            .filter(|name| !self.forced_here.contains(*name));

        let returning = self
            .unconfirmed_returns
            .values()
            .filter(|known| known.entry.status == MemberStatus::Left)
            .map(|known| &known.entry.facts.name);
        recent.chain(returning)
    }

    /// Ends the wait for a missing member that was pruned at `ltime`, unless it has rejoined since.
    pub(super) fn end_rejoin_wait_after_missed_prune(&mut self, name: &str, ltime: u64) {
        if self.table.find(name).is_none()
            && let Some(record) = self.alive_in_last_run.get(name)
            && self.presumed_status(record).1 <= ltime
        {
            self.end_rejoin_wait(name);
        }
    }

    /// Records a `force-leave` on this node. An unknown name is ignored, because nothing would remove it again.
    pub(super) fn end_rejoin_wait(&mut self, name: &str) {
        if self.table.find(name).is_some() || self.was_alive_in_last_run(name) {
            self.forced_here.insert(name.into());
        }
    }
}
