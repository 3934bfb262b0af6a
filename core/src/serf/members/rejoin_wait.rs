//! Decides which members may be rebooting, so that a key change has to wait for them
//! (docs/internals/keyring.md#members-that-have-just-left).
//!
//! A gossiped leave intent does not say whether it comes from the member or from `force-leave`. A needless wait
//! is better than a lock-out, so only a `force-leave` on this node ends the wait.

use std::sync::Arc;
use std::time::Duration;

use super::MemberList;
use crate::serf::types::MemberStatus;
use crate::time::Time;

/// The default time after a leave in which a member may be only rebooting.
pub(crate) const REJOIN_WAIT: Duration = Duration::from_secs(120);

impl MemberList {
    /// The members that have left, but may be rebooting: they have been gone for less than `window`, or are
    /// reported alive and have not answered yet.
    pub fn left_within(&self, now: Time, window: Duration) -> impl Iterator<Item = &Arc<str>> {
        let listed = self.gone_since.iter().filter_map(|(&id, &since)| {
            let entry = self.table.get(id)?;
            Some((&entry.facts.name, entry.status, since))
        });
        // The time of a missing member's leave is unknown, so its wait begins with this run.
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

    /// Records a `force-leave` on this node. An unknown name is ignored, because nothing would remove it again.
    pub(super) fn end_rejoin_wait(&mut self, name: &str) {
        if self.table.find(name).is_some() || self.was_alive_in_last_run(name) {
            self.forced_here.insert(name.into());
        }
    }
}
