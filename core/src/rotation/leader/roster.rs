//! Tracks which members take part in a rotation, and which of their confirmations are still valid.
//!
//! A *task* is a step that every member must confirm, such as installing the key. A [`Doubt`] is the reason why a
//! member has not confirmed a task.
//!
//! See [`crate::rotation`] for the terms *exclusive rotation* and *order*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::requests::PendingRequest;
use super::{Kind, Leader, Task};
use crate::rotation::holders::Handled;
use crate::rotation::{Context, Doubt, Doubts, LEASE, Primary, REJOIN_WAIT, rejoin_wait_cutoff};
use crate::serf::MemberStatus;
use crate::serf::keyring::KeyBytes;
use crate::time::Time;

/// The age of a member's last confirmation at which the leader renews the lease. A renewal that times out is
/// repeated before the lease expires, but on `wan` the repeat has only 2 s.
const RENEWAL_AGE: Duration = Duration::from_secs(LEASE.as_secs() / 3);

/// The number of refusals after which a member is not asked again. The first may be due to a restart.
const REFUSALS_MAX: u32 = 2;

/// The delay before the installation is repeated on a member that could not save the new key.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Which members take part in a rotation.
#[derive(Debug)]
pub(super) enum Scope {
    /// All members that have not left, or may be restarting. The named ones take part only while they are
    /// alive.
    AllBut(BTreeSet<String>),
    /// Only the members that are alive.
    Live,
    /// Exactly the named members, whatever their status.
    Chosen(BTreeSet<String>),
}

/// The leader's record of one member's progress in the rotation.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The number of tasks that the member has confirmed.
    pub confirmed_task_count: usize,
    /// When the leader sent the last request that the member has confirmed. The lease is timed from then.
    pub lease_renewed_at: Time,
    /// The member's incarnation when it was sent the first task. A change may mean that it has restarted.
    pub incarnation: Option<u32>,
    /// The random id that the member reports for its current process. A change means that it has restarted.
    pub run_id: Option<u64>,
    pub may_have_lease: bool,
    pub has_installed_key: bool,
    /// True if the member could not authenticate an order, so the new key must be sent to it again.
    pub needs_key_resent: bool,
    /// True from the request to switch to the new key until the member confirms a rollback.
    pub may_use_new_key: bool,
    pub has_held_back_key: bool,
    /// The member's encoded key response to [`Task::Survey`].
    pub survey_response: KeyBytes,
    pub pending_request: Option<PendingRequest>,
    /// True once the member has been sent the current rollback or lease release, which is not retried.
    pub was_sent_rollback_or_release: bool,
    pub retry_at: Time,
    pub refusals: u32,
    /// Why the member's last request failed, if it did.
    pub last_failure: Option<Doubt>,
    /// A [`Doubt::Absent`] while the member is not alive.
    pub not_alive_reason: Option<Doubt>,
}

impl Peer {
    pub fn has_pending_request(&self) -> bool {
        self.pending_request.is_some()
    }

    pub fn is_unreachable(&self) -> bool {
        self.not_alive_reason.is_some() || self.last_failure == Some(Doubt::Silent)
    }

    pub fn has_reached_refusal_limit(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    pub fn blocking_reason(&self) -> Option<Doubt> {
        self.not_alive_reason
            .as_ref()
            .or(self.last_failure.as_ref())
            .cloned()
    }

    pub fn overdue_reason(&self, now: Time) -> Option<Doubt> {
        self.pending_request.as_ref()?.overdue_reason(now)
    }

    pub fn is_due_for_renewal(&self, now: Time) -> bool {
        now.since(self.lease_renewed_at) >= RENEWAL_AGE
    }
}

impl Leader {
    /// Updates `peers` from the member list, and resets the members that are not alive or whose lease has
    /// expired.
    pub(super) fn sync_with_member_list(&mut self, cx: &mut Context<'_>) {
        let version = Some(cx.node.members_version());
        let has_changed = std::mem::replace(&mut self.members_version, version) != version;
        if self.update_restarting(cx) || has_changed {
            self.update_peers(cx);
        }

        let is_void = |(name, peer): &(&Arc<str>, &Peer)| {
            let is_expired = cx.now.since(peer.lease_renewed_at) >= LEASE;
            peer.confirmed_task_count > 0
                && (peer.not_alive_reason.is_some()
                    || is_expired && self.needs_renewals(peer, **name == self.local_name))
        };
        let void: Vec<Arc<str>> = self
            .peers
            .iter()
            .filter(is_void)
            .map(|(name, _)| Arc::clone(name))
            .collect();
        for name in &void {
            self.reset_member(cx, name);
        }
    }

    /// Resets the members whose incarnation has changed, because they may have restarted and lost a key. Call
    /// this before treating a task as confirmed.
    pub(super) fn reset_restarted_members(&mut self, cx: &mut Context<'_>) {
        let has_changed = |(name, peer): &(&Arc<str>, &Peer)| {
            peer.confirmed_task_count > 0
                && **name != self.local_name
                && peer.incarnation != cx.node.incarnation_of(name)
        };
        let changed: Vec<Arc<str>> = self
            .peers
            .iter()
            .filter(has_changed)
            .map(|(name, _)| Arc::clone(name))
            .collect();
        for name in &changed {
            self.reset_member(cx, name);
        }
    }

    /// Schedules another installation on the members that could not save the new key. Call this only after
    /// all have confirmed the task, so that all get the key even if the leader is among those members.
    pub(super) fn retry_unsaved_installs(&mut self, cx: &Context<'_>) {
        let install = self.index_of(Task::Install);
        for peer in self
            .peers
            .values_mut()
            .filter(|peer| peer.last_failure == Some(Doubt::Unsaved))
        {
            peer.confirmed_task_count = peer.confirmed_task_count.min(install);
            peer.retry_at = cx.now + SAVE_RETRY_DELAY;
        }
    }

    /// Discards a member's confirmations, so that it starts again at the first task.
    pub(super) fn reset_member(&mut self, cx: &mut Context<'_>, name: &str) {
        // An exclusive rotation resets no host once one may have removed its old keys. Its hosts have keyring
        // files, so a restart loses nothing. A reset would delay the removal of their old keys, and could
        // make them use this key again after a later rotation has taken over.
        let is_committed = self.kind.is_exclusive() && self.primary_key_state == Primary::New;
        if is_committed
            || self
                .peers
                .get(name)
                .is_none_or(|peer| self.has_confirmed_all(peer))
        {
            return;
        }

        self.abandon_request(cx, name);
        if let Some(peer) = self.peers.get_mut(name) {
            peer.confirmed_task_count = 0;
            peer.run_id = None;
        }
    }

    /// Returns true if the leader must keep renewing a member's lease.
    pub(super) fn needs_renewals(&self, peer: &Peer, is_own: bool) -> bool {
        !is_own && peer.confirmed_task_count > 0 && !self.has_confirmed_all(peer)
    }

    /// The absent key holders for which the rotation does not wait, and which it must not lock out. There are none once the
    /// leader has switched: it switches last, so a member that has left since has that key.
    pub(super) fn members_at_risk(&self, cx: &Context<'_>) -> Doubts {
        let (Some(new), Some(ring), Scope::AllBut(skip)) = (&self.key, &*cx.ring, &self.scope) else {
            return Doubts::new();
        };
        let has_switched = new == ring.primary() && self.highest_open_task_count > self.index_of(Task::Use);
        if self.skips_left || has_switched {
            return Doubts::new();
        }

        let handled = Handled {
            includes: &|name| self.peers.contains_key(name) || skip.contains(name),
            absent_count: self.absence_count + skip.len(),
        };
        self.reported_holders.at_risk(cx.node, &handled)
    }

    pub(super) fn has_confirmed(&self, peer: &Peer, task: Task) -> bool {
        peer.confirmed_task_count > self.index_of(task)
    }

    fn has_confirmed_all(&self, peer: &Peer) -> bool {
        self.has_all_tasks && peer.confirmed_task_count >= self.tasks.len()
    }

    /// Updates `restarting`, the members that have left and get time to rejoin. Returns true if it has
    /// changed.
    fn update_restarting(&mut self, cx: &Context<'_>) -> bool {
        if self.kind != Kind::Ordinary {
            return false;
        }

        // A short wait still applies to a member that left earlier, because its reboot may be about to end.
        let window = self.rejoin_wait.max(REJOIN_WAIT);
        let left: BTreeSet<&Arc<str>> = cx.node.left_within(cx.now, window).collect();
        // A member that returns and leaves again gets a new wait.
        self.rejoin_deadlines.retain(|name, _| left.contains(name));

        let may_begin_wait = cx.now.since(self.started_at) < rejoin_wait_cutoff(self.rejoin_wait);
        let mut restarting = BTreeSet::new();
        for name in left {
            if may_begin_wait && !self.rejoin_deadlines.contains_key(name) {
                self.rejoin_deadlines
                    .insert(Arc::clone(name), cx.now + self.rejoin_wait);
            }
            if self.rejoin_deadlines.get(name).is_some_and(|end| cx.now < *end) {
                restarting.insert(Arc::clone(name));
            }
        }
        // The wait does not count against the timeout of a step, but gives other missing members no extra time.
        if !self.restarting_members.is_empty() && !self.is_paused && !self.is_missing_other_members() {
            self.deadline = cx.now + self.timeout;
        }

        let has_changed = restarting != self.restarting_members;
        self.restarting_members = restarting;
        has_changed
    }

    /// Returns true if the current task waits for an unreachable member that is not restarting.
    fn is_missing_other_members(&self) -> bool {
        self.peers.iter().any(|(name, peer)| {
            peer.confirmed_task_count < self.open_task_count
                && peer.is_unreachable()
                && !self.restarting_members.contains(name)
        })
    }

    fn update_peers(&mut self, cx: &mut Context<'_>) {
        let members = cx.node.members().into_iter().chain(cx.node.unlisted_members());
        let statuses: BTreeMap<Arc<str>, MemberStatus> = members
            .map(|member| (Arc::clone(&member.name), member.status))
            .collect();
        let names: BTreeSet<Arc<str>> = match &self.scope {
            Scope::Chosen(names) => names.iter().map(|name| name.as_str().into()).collect(),
            scope => {
                let members = statuses.iter().filter(|(name, status)| match (status, scope) {
                    _ if **name == self.local_name => true,
                    (MemberStatus::Alive, _) => true,
                    (MemberStatus::Left, _) if !self.restarting_members.contains(*name) => false,
                    (_, Scope::AllBut(skip)) => !skip.contains(&***name),
                    _ => false,
                });
                members.map(|(name, _)| Arc::clone(name)).collect()
            }
        };

        let gone: Vec<Arc<str>> = self
            .peers
            .keys()
            .filter(|name| !names.contains(*name))
            .cloned()
            .collect();
        for name in gone {
            self.abandon_request(cx, &name);
            self.peers.remove(&name);
        }

        for name in names {
            let status = statuses.get(&name).copied();
            let absence = (status != Some(MemberStatus::Alive) && name != self.local_name)
                .then_some(Doubt::Absent(status));
            let peer = self.peers.entry(name).or_default();
            self.absence_count += usize::from(peer.not_alive_reason.is_none() && absence.is_some());
            peer.not_alive_reason = absence;
        }
    }
}
