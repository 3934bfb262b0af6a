//! Decides which user events belong to this node (docs/internals/user-events.md#events-from-before-a-join).
//!
//! A restarted node has missed events in the cluster of its last run, and may have some that others have missed. With
//! any other cluster, it exchanges no events from before its join.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::admission::Admission;
use super::order::EventOrder;
use super::remembered::{History, Remembered};
use crate::serf::NodeConfig;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::memory::Memory;
use crate::serf::types::MemberStatus;
use crate::time::Time;
use crate::wire::PushPullState;
use crate::wire::previous::Predecessors;

/// What this node knows of the cluster of its last run, and of its arrival in the present one.
#[derive(Debug)]
pub(super) struct LastCluster {
    /// The members of the last run, until a peer has proved to be in that cluster. There are none if the node was in no
    /// cluster, or is a clone.
    names: BTreeSet<Arc<str>>,
    /// True if the node has left that cluster, and does not rejoin it. It has then missed nothing there.
    has_left_for_good: bool,
    /// False if the keyring lacks the primary key of the last run.
    shares_key: bool,
    /// For a node that has outlived all its members, and so knows no name: those in the first push/pull, if a peer has
    /// started it. `None` for other nodes, and once this node has contacted a stranger, as one does that was moved.
    callers: Option<BTreeSet<Arc<str>>>,
    /// True after the first caller. If it has restarted, it shows its events only in the next push/pull.
    pub wants_exchange: bool,
    /// The time at which the node first met the cluster of its last run again.
    returned: Option<Time>,
    /// The highest event clock of the peers that the node has met in its first join, or just after its return.
    pub fetched_before: u64,
    /// True once a join has ended, or a peer has started a push/pull.
    pub has_joined: bool,
    newcomer: Newcomer,
    /// True if the last run has had any event.
    had_events: bool,
    /// A time by which the cluster's first event had been sent.
    first_event: Option<Time>,
}

/// What the memory does not say about the last run. [`Config`](crate::endpoint::Config) describes the fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastRun {
    pub has_other_key: bool,
    pub has_same_key: bool,
    pub former_members: Vec<Arc<str>>,
}

/// Whether a node without a last cluster still has to skip the events from before its join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Newcomer {
    /// It has met no other node.
    Alone,
    /// Since this time, it has been with nodes that had no events either.
    AmongNew(Time),
    /// It has skipped them, or wants them.
    No,
}

/// The state of a peer, and how it has arrived.
pub(in crate::serf) struct Peer<'a> {
    pub state: &'a PushPullState<'a>,
    pub predecessors: Predecessors,
    /// False if the state has only the ranges that differ.
    pub is_whole: bool,
    /// True if the peer lists this node, even as failed.
    pub lists_me: bool,
    /// The least time since the first event in the peer's cluster. Serf and older versions do not tell.
    pub events_age: Option<Duration>,
    /// See [`Absence::behind`](super::absence::Absence::behind). Serf and older versions do not tell.
    pub behind: Option<u64>,
    /// True if the state answers a join that wants no events from before it.
    pub ignore_old: bool,
    /// True if the peer has started the push/pull.
    pub is_caller: bool,
    /// True for the first push/pull of this run.
    pub is_first: bool,
    pub lists_me_as_failed: bool,
}

impl Peer<'_> {
    /// Returns true if this push/pull brings the node back from a failure. A peer may reconnect before the node's own
    /// join has ended. That join then finds the node listed as alive.
    pub fn ends_failure(&self) -> bool {
        self.is_first && self.lists_me_as_failed
    }
}

impl LastCluster {
    /// Reads the names from the memory of the last run.
    pub fn of(memory: &Memory, config: &NodeConfig, now: Time) -> LastCluster {
        let has_left_for_good = config.left && !config.rejoin_after_leave;
        let names = memory.members.iter().map(|member| Arc::clone(&member.facts.name));
        let names: BTreeSet<_> = names.filter(|name| **name != *config.name).collect();
        LastCluster {
            newcomer: if (has_left_for_good || names.is_empty()) && !config.replay {
                Newcomer::Alone
            } else {
                Newcomer::No
            },
            names,
            has_left_for_good,
            shares_key: true,
            callers: None,
            wants_exchange: false,
            returned: None,
            fetched_before: 0,
            has_joined: false,
            had_events: memory.marks.event > 1,
            first_event: (memory.marks.event > 1).then_some(now),
        }
    }

    pub fn note_last_run(&mut self, admission: &mut Admission, last_run: LastRun) {
        self.names.extend(last_run.former_members);
        if last_run.has_other_key {
            self.shares_key = false;
            admission.disown_restored();
        } else if last_run.has_same_key && self.names.is_empty() && self.had_events {
            self.callers = Some(BTreeSet::new());
        }
    }

    /// Returns true if the node remembers members, and lacks the key that it had among them.
    pub fn has_other_key(&self) -> bool {
        !self.shares_key && !self.names.is_empty()
    }

    /// Call this when the event clock may have moved.
    pub fn note_clock(&mut self, now: Time, clock: u64) {
        if clock > 1 {
            self.first_event.get_or_insert(now);
        }
    }

    /// The least time since the cluster's first event, if it has had one.
    pub fn events_age(&self, now: Time) -> Option<Duration> {
        self.first_event.map(|first| now.since(first))
    }

    /// Lets a new node take the events from before its join.
    pub fn want_old_events(&mut self) {
        self.newcomer = Newcomer::No;
    }

    /// Returns true if this node has not joined yet, and wants the events from before its join.
    pub fn awaits_history(&self) -> bool {
        self.newcomer == Newcomer::No && !self.has_joined
    }

    /// See [`UserEvents::meet`](super::UserEvents::meet).
    pub fn meet(
        &mut self,
        cx: &Context,
        members: &MemberList,
        events: &Remembered,
        admission: &mut Admission,
        order: &mut EventOrder,
        peer: &Peer<'_>,
    ) {
        let first_event = peer.events_age.map(|age| cx.now - age);
        self.first_event = self.first_event.into_iter().chain(first_event).min();
        // A node may be its own seed.
        if peer.state.status_ltimes.iter().all(|(name, _)| cx.is_me(name)) {
            return;
        }
        if self.recognise(cx, members, events, admission, peer) && !self.has_left_for_good {
            self.returned.get_or_insert(cx.now);
            admission.want_missed();
        } else if peer.ignore_old && !self.is_member(cx, peer) {
            admission.doubt(peer.state.event_ltime);
            // No other target of the join can bring these events back, so later ones need not wait for its end.
            if self.has_left_for_good || self.names.is_empty() {
                order.skip_history(peer.state.event_ltime);
            }
        }
        if !self.has_joined || self.is_just_back(cx) {
            self.fetched_before = self.fetched_before.max(peer.state.event_ltime);
        }
        self.skip_as_newcomer(cx.now, events, admission, peer);
        self.has_joined |= !peer.ignore_old;
    }

    /// Returns true if the peer seems to be in the cluster of the last run. The restored events are offered only on
    /// better evidence, because a wrong guess runs them on every host of another cluster.
    fn recognise(
        &mut self,
        cx: &Context,
        members: &MemberList,
        events: &Remembered,
        admission: &mut Admission,
        peer: &Peer<'_>,
    ) -> bool {
        let listed = peer.state.status_ltimes.iter().map(|(name, _)| *name);
        let listed = listed.filter(|name| !cx.is_me(name));
        let known = listed.clone().filter(|name| self.names.contains(*name)).count();
        let mut is_home = false;
        let mut is_proved = false;
        if known > 0 {
            let live = listed.filter(|name| members.status_of(name) == Some(MemberStatus::Alive));
            let (old, new): (Vec<_>, Vec<_>) = live.partition(|name| self.names.contains(*name));
            // A peer that has yet to refute its failure may bring no live member at all.
            let knows_most = peer.is_whole && (new.is_empty() || old.len() > new.len());
            let history = events.compare(admission, &peer.state.events);
            is_proved = self.shares_key && (knows_most || history == History::Same);
            is_home = match history {
                History::Same => true,
                History::Unknown => self.shares_key || (knows_most && 2 * known > self.names.len()),
                // The sides of a partition use the same Lamport times, too.
                History::Different => is_proved,
            };
        } else if let Some(callers) = &mut self.callers {
            if peer.is_caller && callers.is_empty() {
                callers.extend(listed.clone().map(Arc::from));
                self.wants_exchange = true;
            }
            if peer.is_caller || listed.clone().any(|name| callers.contains(name)) {
                is_proved = events.compare(admission, &peer.state.events) == History::Same;
            } else if peer.is_whole {
                self.callers = None;
            }
        }
        if is_proved {
            self.callers = None;
            self.names.clear();
            admission.offer_restored();
        } else if peer.is_whole {
            admission.disown_restored();
        }
        is_home
    }

    /// Returns true if this node was in the peer's cluster before this join, which then skips nothing. Just after a
    /// return, the peer may be too new to list this node or any member of its last run.
    fn is_member(&self, cx: &Context, peer: &Peer<'_>) -> bool {
        // Without an age, new nodes cannot tell their own first events from those of an older cluster.
        let may_be_older = matches!(self.newcomer, Newcomer::AmongNew(_)) && peer.events_age.is_none();
        (self.has_joined && peer.lists_me && !may_be_older) || self.is_just_back(cx)
    }

    fn is_just_back(&self, cx: &Context) -> bool {
        let soon = cx.config.profile.serf.reconnect_interval;
        self.returned.is_some_and(|returned| cx.now < returned + soon)
    }

    /// Skips the events of the first existing cluster that a new node meets, whoever has started the push/pull.
    fn skip_as_newcomer(
        &mut self,
        now: Time,
        events: &Remembered,
        admission: &mut Admission,
        peer: &Peer<'_>,
    ) {
        let clock = peer.state.event_ltime;
        self.newcomer = match self.newcomer {
            Newcomer::Alone if clock > 1 => {
                admission.raise_floor(clock);
                Newcomer::No
            }
            _ if self.had_events || events.since(1).next().is_some_and(|first| first.ltime == 1) => {
                Newcomer::No
            }
            Newcomer::Alone => Newcomer::AmongNew(now),
            Newcomer::AmongNew(since) if peer.events_age.is_some_and(|age| age > now.since(since)) => {
                admission.skip_unless_gossiped(clock);
                Newcomer::No
            }
            unchanged => unchanged,
        };
    }
}
