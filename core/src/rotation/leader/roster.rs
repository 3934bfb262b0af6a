//! The members of a rotation, and which of their confirmations still count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::requests::Asked;
use super::{Kind, Leader, Task};
use crate::rotation::{Context, Doubt, LEASE, Primary, RETURN_WAIT};
use crate::serf::MemberStatus;
use crate::serf::keyring::KeyBytes;
use crate::time::Time;

/// The age at which a confirmation is renewed. It leaves time for two more attempts before the lease expires.
const RENEWAL_AGE: Duration = Duration::from_secs(LEASE.as_secs() / 3);

/// The number of refusals after which a member is not asked again. The first may be due to a restart.
const REFUSALS_MAX: u32 = 2;

/// The time after the start of a rotation from which it waits for no further member that leaves. Otherwise it would
/// never end in a fleet that shrinks all the time.
const LAST_RETURN_WAIT: Duration = Duration::from_secs(60);

/// The pause before a member that could not store the new key tries again.
const STORE_PAUSE: Duration = Duration::from_secs(1);

/// Who takes part.
#[derive(Debug)]
pub(super) enum Scope {
    /// All members that have not left, or may be restarting. The named ones count only while they are alive.
    AllBut(BTreeSet<String>),
    Live,
    Chosen(BTreeSet<String>),
}

/// What the leader knows about a member.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The number of tasks that the member has confirmed.
    pub done: usize,
    /// When the last request that it has confirmed was sent.
    pub confirmed: Time,
    /// Its incarnation at the first confirmation, and the run that it has reported.
    pub incarnation: Option<u32>,
    pub run: Option<u64>,
    /// True if it runs a version that has leases.
    pub is_current: bool,
    pub may_have_lease: bool,
    pub has_key: bool,
    /// True if it has refused a sealed order, so that it gets the key again.
    pub lacks_key: bool,
    pub may_use_new: bool,
    pub holds_back: bool,
    /// Its answer to the survey.
    pub listing: KeyBytes,
    pub asked: Option<Asked>,
    /// True once it was asked to go back, or to release the lease.
    pub was_told: bool,
    pub not_before: Time,
    pub refusals: u32,
    /// What went wrong with its last request.
    pub doubt: Option<Doubt>,
    /// A [`Doubt::Absent`] while it is not alive.
    pub absence: Option<Doubt>,
}

impl Peer {
    pub fn is_asked(&self) -> bool {
        self.asked.is_some()
    }

    pub fn is_missing(&self) -> bool {
        self.absence.is_some() || self.doubt == Some(Doubt::Silent)
    }

    pub fn has_refused(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    pub fn trouble(&self) -> Option<Doubt> {
        self.absence.as_ref().or(self.doubt.as_ref()).cloned()
    }

    pub fn is_due_for_renewal(&self, now: Time) -> bool {
        now.since(self.confirmed) >= RENEWAL_AGE
    }
}

impl Leader {
    /// Follows the member list, and voids the confirmations of members that are gone or whose lease has expired.
    pub(super) fn follow_members(&mut self, cx: &mut Context<'_>) {
        let version = Some(cx.node.members_version());
        let has_changed = std::mem::replace(&mut self.version, version) != version;
        if self.follow_departures(cx) || has_changed {
            self.update_peers(cx);
        }
        let is_void = |(name, peer): &(&Arc<str>, &Peer)| {
            let is_expired = cx.now.since(peer.confirmed) >= LEASE;
            peer.done > 0
                && (peer.absence.is_some() || is_expired && self.needs_renewals(peer, **name == self.own))
        };
        let void: Vec<Arc<str>> = self
            .peers
            .iter()
            .filter(is_void)
            .map(|(name, _)| Arc::clone(name))
            .collect();
        for name in &void {
            self.void(cx, name);
        }
    }

    /// Voids the confirmations of members that may have restarted since. Call this before a task counts as confirmed.
    pub(super) fn check_restarts(&mut self, cx: &mut Context<'_>) {
        let has_changed = |(name, peer): &(&Arc<str>, &Peer)| {
            peer.done > 0 && **name != self.own && peer.incarnation != cx.node.incarnation_of(name)
        };
        let changed: Vec<Arc<str>> = self
            .peers
            .iter()
            .filter(has_changed)
            .map(|(name, _)| Arc::clone(name))
            .collect();
        for name in &changed {
            self.void(cx, name);
        }
    }

    /// Repeats the installation on members that could not store the key. Call this only when all have confirmed it, so
    /// that all have the key even if the leader is among those members.
    pub(super) fn repeat_unsaved(&mut self, cx: &Context<'_>) {
        let install = self.place_of(Task::Install);
        for peer in self
            .peers
            .values_mut()
            .filter(|peer| peer.doubt == Some(Doubt::Unsaved))
        {
            peer.done = peer.done.min(install);
            peer.not_before = cx.now + STORE_PAUSE;
        }
    }

    /// Makes a member start again at the first task.
    pub(super) fn void(&mut self, cx: &mut Context<'_>, name: &str) {
        // The hosts of an exclusive rotation have keyring files. Once one of them may have removed its old keys, the
        // others must follow at once, and must not be ordered to use this key if a later rotation has taken over.
        let is_committed = self.kind.is_sealed() && self.primary == Primary::New;
        if self.kind == Kind::Stepwise
            || is_committed
            || self.peers.get(name).is_none_or(|peer| self.is_through(peer))
        {
            return;
        }
        self.abandon_request(cx, name);
        if let Some(peer) = self.peers.get_mut(name) {
            peer.done = 0;
            peer.run = None;
        }
    }

    /// Returns true if the confirmations of a member expire. Older releases understand no renewal of a sealed order.
    pub(super) fn needs_renewals(&self, peer: &Peer, is_own: bool) -> bool {
        let can_renew = match self.kind {
            Kind::Ordinary | Kind::Withdrawal => true,
            Kind::Exclusive => peer.is_current,
            Kind::Stepwise => false,
        };
        can_renew && !is_own && peer.done > 0 && !self.is_through(peer)
    }

    /// Sets the hosts for the next step of a stepwise rotation.
    pub(super) fn choose(&mut self, cx: &mut Context<'_>, members: BTreeSet<String>) {
        for peer in self.peers.values_mut() {
            peer.done = 1;
            peer.doubt = None;
        }
        for name in &members {
            self.peers.entry(name.as_str().into()).or_default().done = 0;
        }
        self.scope = Scope::Chosen(members);
        self.update_peers(cx);
    }

    pub(super) fn has_confirmed(&self, peer: &Peer, task: Task) -> bool {
        peer.done > self.place_of(task)
    }

    fn is_through(&self, peer: &Peer) -> bool {
        self.is_final && peer.done >= self.tasks.len()
    }

    /// Finds the members that have left and get time to return. Returns true if they have changed.
    fn follow_departures(&mut self, cx: &Context<'_>) -> bool {
        if self.kind != Kind::Ordinary {
            return false;
        }
        let mut restarting = BTreeSet::new();
        for name in cx.node.recently_left(cx.now) {
            if !self.return_by.contains_key(name) && cx.now.since(self.started) < LAST_RETURN_WAIT {
                self.return_by
                    .insert(Arc::clone(name), cx.now + RETURN_WAIT.min(self.timeout));
            }
            if self.return_by.get(name).is_some_and(|end| cx.now < *end) {
                restarting.insert(Arc::clone(name));
            }
        }
        // The wait does not count against the timeout of a step.
        if !self.restarting.is_empty() && !self.is_paused {
            self.deadline = cx.now + self.timeout;
        }
        let has_changed = restarting != self.restarting;
        self.restarting = restarting;
        has_changed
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
                    _ if **name == self.own => true,
                    (MemberStatus::Alive, _) => true,
                    (MemberStatus::Left, _) if !self.restarting.contains(*name) => false,
                    (_, Scope::AllBut(skip)) => !skip.contains(&***name),
                    _ => false,
                });
                members.map(|(name, _)| Arc::clone(name)).collect()
            }
        };
        if self.kind != Kind::Stepwise {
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
        }
        for name in names {
            let status = statuses.get(&name).copied();
            let absence =
                (status != Some(MemberStatus::Alive) && name != self.own).then_some(Doubt::Absent(status));
            self.peers.entry(name).or_default().absence = absence;
        }
    }
}
