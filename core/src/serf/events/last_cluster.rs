//! Decides whether a peer is in the cluster of this node's last run, and so which earlier user events the two
//! exchange (docs/internals/user-events.md#events-from-before-a-join).
//!
//! A restarted node has missed events in the cluster of its last run, and may have some that others have
//! missed. With any other cluster, it exchanges no events from before its join. A cluster has no ID, so the
//! node compares the encryption key, the member names, their install IDs and the event history.
//!
//! Events restored from the snapshot are *withheld*, not sent to peers, until a peer proves to be in the cluster of the
//! last run.
//!
//! See [`crate::serf::events`] for the term *floor*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::admission::Admission;
use super::installs::{FormerMembers, Installs};
use super::order::EventOrder;
use super::remembered::{EventCache, HistoryMatch};
use crate::serf::NodeConfig;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::memory::PersistedState;
use crate::serf::types::MemberStatus;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::previous::Predecessors;
use crate::wire::{InstallId, PushNodeState, PushPullState};

/// What this node knows about the cluster of its last run, and the progress of its first join in this run.
#[derive(Debug)]
pub(super) struct LastCluster {
    /// The members of the last run, until a peer has proved to be in that cluster. Empty if the node was in
    /// no cluster, or has started from another node's snapshot.
    former_members: FormerMembers,
    installs: Installs,
    /// True after the first push/pull with another node. A later peer may know this node from this run alone.
    has_met_peer: bool,
    /// True if the first peer listed this node as failed. Its cluster then descends from that of the last run, even if
    /// all its hosts have new disks.
    was_listed_as_failed: bool,
    /// True if the node has left that cluster and does not rejoin it by itself. It may be meant for another cluster now.
    has_left_permanently: bool,
    /// False if the keyring lacks the primary key of the last run.
    has_same_key: bool,
    /// Used by a node whose snapshot lists no members: the members in the first push/pull that a peer has
    /// started. `None` for other nodes, and once this node has itself contacted an unknown host, as a moved
    /// host would.
    first_inbound_members: Option<BTreeSet<Arc<str>>>,
    /// Requests a second push/pull after the first inbound one, because a restarted peer sends its events
    /// only then. Also requests one when a member of the last run returns, for the proof that it may bring.
    pub wants_push_pull: bool,
    /// The time at which the node first found the cluster of its last run again.
    rejoined_at: Option<Time>,
    /// The highest event clock of the peers in the first join, or in the reconnect interval after the rejoin.
    pub fetched_before: u64,
    /// True once a join has ended, or a peer has started a push/pull.
    pub has_joined: bool,
    newcomer: NewcomerState,
    /// True if the last run has seen any event.
    had_events: bool,
    /// An upper bound for the time of the cluster's first event.
    first_event_at: Option<Time>,
}

/// Facts about the last run that [`PersistedState`] lacks.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct LastRun {
    /// True if the keyring lacks the last run's primary key, or only one of the two runs is encrypted. The member
    /// may then be in a different cluster, so it forwards none of its restored user events.
    pub has_other_key: bool,
    /// True if the restored state is this member's own, and comes from a run whose key is in this keyring. Only then
    /// does a member without restored peers forward its restored user events.
    pub has_same_key: bool,
    /// The members that were not restored, because the last run left their cluster gracefully. If the member joins
    /// them again, it catches up, and forwards the user events that they have missed.
    pub former_members: Vec<Arc<Facts>>,
}

/// Whether a node without a previous cluster still has to skip the events from before its join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewcomerState {
    /// The node has had no push/pull with another node.
    Alone,
    /// Since this time, the node has known only other new nodes, which had no events either.
    AmongNewNodes(Time),
    /// The node has already skipped the earlier events, or accepts them.
    NothingToSkip,
}

/// Whether this node is in the cluster of its last run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterMatch {
    /// The node has recognised that cluster, or the last run had no members.
    Same,
    /// The node has not recognised it so far.
    Unknown,
    /// The keyring lacks the primary key of the last run.
    OtherKey,
}

/// A peer's state from a push/pull, with the circumstances of that push/pull.
pub(in crate::serf) struct PeerState<'a> {
    pub state: &'a PushPullState<'a>,
    pub predecessors: Predecessors,
    /// False if the state has only the ranges whose digests differ.
    pub is_full_state: bool,
    /// True if the peer lists this node, even as failed.
    pub lists_me: bool,
    /// True if the peer is a member of this node's cluster, and has reached no other host, as after a restart.
    pub is_lone_member: bool,
    /// A lower bound for the age of the first event in the peer's cluster. Serf does not send it.
    pub events_age: Option<Duration>,
    /// Set while the peer has not caught up after its own restart; see
    /// [`Absence::reported_catch_up_ltime`](super::absence::Absence::reported_catch_up_ltime). Serf does not
    /// send it.
    pub catch_up_ltime: Option<u64>,
    /// True if the state is the reply to a join that skips earlier events.
    pub ignore_old: bool,
    /// True if the peer has started the push/pull.
    pub is_inbound: bool,
    /// True for the first push/pull of this run.
    pub is_first_push_pull: bool,
    pub lists_me_as_failed: bool,
}

impl PeerState<'_> {
    /// Returns true if this run's first push/pull shows that the cluster had declared this node failed. A
    /// peer may reconnect before the node's own join has ended, and that join then finds the node listed as
    /// alive.
    pub fn is_return_from_failure(&self) -> bool {
        self.is_first_push_pull && self.lists_me_as_failed
    }
}

impl LastCluster {
    /// Takes the members and the event clock from the state of the last run.
    pub fn new(persisted: &PersistedState, config: &NodeConfig, now: Time) -> LastCluster {
        let has_left_for_good = config.left && !config.rejoin_after_leave;
        let members = persisted.members.iter().map(|member| &member.facts);
        let others = members.filter(|facts| *facts.name != *config.name);
        let former_members: FormerMembers = others.map(name_and_install_id).collect();

        LastCluster {
            newcomer: if (has_left_for_good || former_members.is_empty()) && !config.replay {
                NewcomerState::Alone
            } else {
                NewcomerState::NothingToSkip
            },
            former_members,
            installs: Installs::default(),
            has_met_peer: false,
            was_listed_as_failed: false,
            has_left_permanently: has_left_for_good,
            has_same_key: true,
            first_inbound_members: None,
            wants_push_pull: false,
            rejoined_at: None,
            fetched_before: 0,
            has_joined: false,
            had_events: persisted.marks.event > 1,
            first_event_at: (persisted.marks.event > 1).then_some(now),
        }
    }

    pub fn set_last_run(&mut self, admission: &mut Admission, last_run: LastRun) {
        self.former_members
            .extend(last_run.former_members.iter().map(name_and_install_id));
        if last_run.has_other_key {
            self.has_same_key = false;
            admission.hide_withheld_from_next_run();
        } else if last_run.has_same_key && self.former_members.is_empty() && self.had_events {
            self.first_inbound_members = Some(BTreeSet::new());
        }
    }

    /// Returns true if the last run had members, and its primary key is no longer in the keyring.
    pub fn has_primary_key_changed(&self) -> bool {
        !self.has_same_key && !self.former_members.is_empty()
    }

    /// Tells whether the early events of the last run are meant for the current members.
    pub fn cluster_match(&self) -> ClusterMatch {
        // The proof that releases the withheld events would lose these whenever half of the members are new.
        let is_recognised = self.former_members.is_empty() || self.rejoined_at.is_some();
        if !self.has_same_key {
            ClusterMatch::OtherKey
        } else if is_recognised && !self.is_among_reinstalled_hosts() {
            ClusterMatch::Same
        } else {
            ClusterMatch::Unknown
        }
    }

    /// Returns true after the first push/pull with another node.
    pub fn has_met_peer(&self) -> bool {
        self.has_met_peer
    }

    /// Returns true while this node looks for the members of its last run, and has not left them for good.
    pub fn expects_to_rejoin(&self) -> bool {
        !self.former_members.is_empty() && !self.has_left_permanently
    }

    /// Records the time of the cluster's first event, once the event clock shows that there was one.
    pub fn track_first_event(&mut self, now: Time, clock: u64) {
        if clock > 1 {
            self.first_event_at.get_or_insert(now);
        }
    }

    /// A lower bound for the age of the cluster's first event, if there was one.
    pub fn events_age(&self, now: Time) -> Option<Duration> {
        self.first_event_at.map(|first| now.since(first))
    }

    /// Makes a new node accept the events from before its join.
    pub fn enable_replay(&mut self) {
        self.newcomer = NewcomerState::NothingToSkip;
    }

    /// Returns true if this node has had no push/pull, and wants no events from before its join, whoever its peer is.
    pub fn is_new_and_alone(&self) -> bool {
        self.newcomer == NewcomerState::Alone && self.former_members.is_empty()
    }

    /// Returns true if this node has not joined yet, and wants the events from before its join.
    pub fn awaits_replay(&self) -> bool {
        self.newcomer == NewcomerState::NothingToSkip && !self.has_joined
    }

    /// Requests a push/pull if a member of the last run has returned while events are withheld. Those are in no digest,
    /// so they would otherwise wait for a regular push/pull.
    pub fn handle_member_joined(&mut self, admission: &Admission, facts: &Facts) {
        if let Some(Some(id)) = self.former_members.get(&facts.name)
            && !admission.withheld_events.is_empty()
        {
            self.wants_push_pull |= InstallId::of(&facts.meta) == Some(*id);
        }
    }

    /// Compares the install IDs in a peer's member list with those of the last run.
    pub fn compare_installs(&mut self, nodes: &[PushNodeState<'_>]) {
        if !self.former_members.is_empty() {
            self.installs.compare(&self.former_members, nodes);
        }
    }

    /// Adjusts the floors for a push/pull, according to whether its peer is in the cluster of the last run.
    pub fn handle_push_pull(
        &mut self,
        cx: &Context,
        members: &MemberList,
        cache: &EventCache,
        admission: &mut Admission,
        order: &mut EventOrder,
        peer: &PeerState<'_>,
    ) {
        let first_event = peer.events_age.map(|age| cx.now - age);
        self.first_event_at = self.first_event_at.into_iter().chain(first_event).min();

        // Ignore a push/pull with this node itself, which may be its own seed.
        if peer.state.status_ltimes.iter().all(|(name, _)| cx.is_me(name)) {
            return;
        }
        if !self.has_met_peer {
            self.was_listed_as_failed = peer.lists_me_as_failed;
        }
        if self.detect_peer_in_last_cluster(cx, members, cache, admission, peer) {
            self.rejoined_at.get_or_insert(cx.now);
            self.newcomer = NewcomerState::NothingToSkip;
            admission.clear_tentative_floor();
        } else if peer.ignore_old && !self.was_already_member(cx, peer) {
            admission.raise_tentative_floor(peer.state.event_ltime);
            // Without a previous cluster to find, these events are certain to be skipped. So later events
            // need not wait for the end of the join.
            if self.has_left_permanently || self.former_members.is_empty() {
                order.skip_history(peer.state.event_ltime);
            }
        }

        if !self.has_joined || self.has_just_rejoined(cx) {
            self.fetched_before = self.fetched_before.max(peer.state.event_ltime);
        }
        self.skip_history_if_new_node(cx.now, cache, admission, peer);
        self.has_joined |= !peer.ignore_old;
        self.has_met_peer = true;
    }

    /// Returns true if the peer is probably in the cluster of the last run. Also releases the withheld
    /// events, but only on stronger evidence, because a wrong guess runs them on every host of another
    /// cluster.
    fn detect_peer_in_last_cluster(
        &mut self,
        cx: &Context,
        members: &MemberList,
        cache: &EventCache,
        admission: &mut Admission,
        peer: &PeerState<'_>,
    ) -> bool {
        let listed = peer.state.status_ltimes.iter().map(|(name, _)| *name);
        let listed = listed.filter(|name| !cx.is_me(name));
        let known = listed
            .clone()
            .filter(|name| self.former_members.contains_key(*name))
            .count();

        let mut is_last_cluster = false;
        let mut is_proved = false;
        if known > 0 {
            let live = listed.filter(|name| members.status_of(name) == Some(MemberStatus::Alive));
            let (old, new): (Vec<_>, Vec<_>) = live.partition(|name| self.former_members.contains_key(*name));
            // A peer that has yet to refute its own failure may list no live member at all.
            let knows_most = peer.is_full_state && (new.is_empty() || old.len() > new.len());
            let history = cache.compare_history(admission, &peer.state.events);
            // Hosts that were moved to another cluster together also find each other's IDs unchanged. So IDs count only
            // if this node and its former members are most of the live members.
            let is_majority = peer.is_full_state && old.len() >= new.len();
            // After a restart of all hosts, half is enough, so that two hosts lose no event beside two new ones.
            let is_at_least_half = peer.is_full_state && old.len() + 1 >= new.len();
            let is_reassembled = is_at_least_half
                && !self.has_left_permanently
                && history == HistoryMatch::Unknown
                && self.has_reassembled(admission, peer);
            is_proved = self.has_same_key && (knows_most || history == HistoryMatch::Same || is_reassembled);
            is_last_cluster = match history {
                HistoryMatch::Same => true,
                HistoryMatch::Unknown => {
                    self.has_same_key || (knows_most && 2 * known > self.former_members.len())
                }
                // Different events do not rule the cluster out: both sides of a partition reuse Lamport
                // times. A peer that has joined since then has only such events to compare.
                HistoryMatch::Different => {
                    let has_unchanged_member =
                        is_majority && self.has_same_key && self.installs.unchanged_count > 0;
                    is_proved || (has_unchanged_member && lacks_oldest_withheld_ltime(admission, peer))
                }
            };

            // A host that has left may have been given to another cluster, so names alone are not enough.
            if self.has_left_permanently {
                let knew_me = peer.lists_me && !self.has_met_peer;
                let has_unchanged_member = knows_most && self.installs.unchanged_count > 0;
                is_last_cluster &= knew_me || history == HistoryMatch::Same || has_unchanged_member;
            }
            if is_proved && !admission.withheld_events.is_empty() && self.is_among_reinstalled_hosts() {
                is_proved = false;
                if peer.is_full_state {
                    self.installs
                        .warn_of_withheld_events(admission.withheld_events.len());
                }
            }
            self.wants_push_pull &= !is_proved;
        } else if let Some(inbound_members) = &mut self.first_inbound_members {
            if peer.is_inbound && inbound_members.is_empty() {
                inbound_members.extend(listed.clone().map(Arc::from));
                self.wants_push_pull = true;
            }
            if peer.is_inbound || listed.clone().any(|name| inbound_members.contains(name)) {
                is_proved = cache.compare_history(admission, &peer.state.events) == HistoryMatch::Same;
            } else if peer.is_full_state {
                self.first_inbound_members = None;
            }
        }

        if is_proved {
            self.first_inbound_members = None;
            self.former_members.clear();
            admission.release_withheld();
        } else if peer.is_full_state {
            admission.hide_withheld_from_next_run();
        }
        is_last_cluster
    }

    /// Returns true if most members of the last run are back with their install IDs, among hosts that have had no later
    /// event. No history can match while all of them withhold their events.
    fn has_reassembled(&self, admission: &Admission, peer: &PeerState<'_>) -> bool {
        2 * self.installs.unchanged_count > self.former_members.len()
            && peer.state.event_ltime <= admission.withheld_end()
    }

    /// Returns true if the names that this node shares with its peers belong to other hosts now.
    fn is_among_reinstalled_hosts(&self) -> bool {
        self.installs.are_all_reinstalled() && !self.was_listed_as_failed
    }

    /// Returns true if this node was in the peer's cluster before this join, so that the join must skip no
    /// events. That is assumed just after a rejoin, when the peer may be too new to list this node or its
    /// former members.
    fn was_already_member(&self, cx: &Context, peer: &PeerState<'_>) -> bool {
        // If the peer sends no age, a new node cannot tell whether the events predate its own membership.
        let may_be_older =
            matches!(self.newcomer, NewcomerState::AmongNewNodes(_)) && peer.events_age.is_none();
        let is_same_cluster = peer.lists_me || peer.is_lone_member && peer.is_full_state;
        (self.has_joined && is_same_cluster && !may_be_older) || self.has_just_rejoined(cx)
    }

    fn has_just_rejoined(&self, cx: &Context) -> bool {
        let soon = cx.config.profile.serf.reconnect_interval;
        self.rejoined_at.is_some_and(|returned| cx.now < returned + soon)
    }

    /// Makes a new node skip the events of the first existing cluster that it reaches, whichever side has
    /// dialled.
    fn skip_history_if_new_node(
        &mut self,
        now: Time,
        cache: &EventCache,
        admission: &mut Admission,
        peer: &PeerState<'_>,
    ) {
        let clock = peer.state.event_ltime;
        self.newcomer = match self.newcomer {
            NewcomerState::Alone if clock > 1 => {
                admission.raise_floor(clock);
                NewcomerState::NothingToSkip
            }
            _ if self.had_events || cache.events_since(1).next().is_some_and(|first| first.ltime == 1) => {
                NewcomerState::NothingToSkip
            }
            NewcomerState::Alone => NewcomerState::AmongNewNodes(now),
            NewcomerState::AmongNewNodes(since)
                if peer.events_age.is_some_and(|age| age > now.since(since)) =>
            {
                admission.raise_push_pull_floor(clock);
                NewcomerState::NothingToSkip
            }
            unchanged => unchanged,
        };
    }
}

/// Returns true if the peer's events begin after the oldest withheld one.
fn lacks_oldest_withheld_ltime(admission: &Admission, peer: &PeerState<'_>) -> bool {
    let oldest = admission.withheld_events.first().map_or(0, |(ltime, _)| *ltime);
    peer.is_full_state && peer.state.events.iter().flatten().all(|slot| slot.ltime > oldest)
}

fn name_and_install_id(facts: &Arc<Facts>) -> (Arc<str>, Option<InstallId>) {
    (Arc::clone(&facts.name), InstallId::of(&facts.meta))
}
