//! Finds out whether an operator has moved this host to another cluster, with its snapshot
//! (docs/internals/user-events.md#moves). A moved host becomes a new install, so that neither cluster runs the other's events.
//!
//! See [`crate::serf::events`] for the terms.

use std::collections::BTreeSet;
use std::sync::Arc;

use tracing::warn;

use super::UserEvents;
use super::install::{Contact, Install, Startup, Thresholds};
use crate::serf::context::Context;
use crate::serf::memory::PersistedState;
use crate::swim::delegate::JoinId;
use crate::wire::Founded;

/// The outcome of a doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::serf) enum Verdict {
    /// The cluster has been rebuilt since the last contact, and the install continues in it.
    Rebuilt,
    Moved,
}

/// What this run knows about its cluster.
#[derive(Debug)]
pub(super) struct Moves {
    pub is_in_doubt: bool,
    pub has_other_key: bool,
    /// The cluster time of the move, if there was one. Only the events that the node has accepted since then survive it.
    pub moved_at: u64,
    /// The members of the last run, until this run has met a peer.
    former_members: BTreeSet<Arc<str>>,
    /// The first peer, if it has not resolved the doubt, and the thresholds that it would give to a new install.
    stranger: Option<(Contact, Thresholds)>,
    /// True if a doubt has ended, which has kept events out of a push/pull.
    needs_sync: bool,
}

impl Moves {
    pub fn new(cx: &Context, install: &mut Install, persisted: &PersistedState, startup: &Startup) -> Moves {
        let is_retired = cx.config.left && !(startup.was_stopped && cx.config.rejoin_after_leave);
        let members = persisted.members.iter().map(|member| &member.facts.name);
        let members = members.chain(&startup.former_members);
        let is_in_doubt =
            install.has_cluster() && (is_retired || startup.has_other_key || install.may_have_moved());
        Moves {
            is_in_doubt,
            moved_at: install.note_start(cx.now, is_in_doubt),
            has_other_key: startup.has_other_key,
            former_members: members.filter(|name| !cx.is_me(name)).cloned().collect(),
            stranger: None,
            needs_sync: false,
        }
    }
}

impl UserEvents {
    pub fn is_in_doubt(&self) -> bool {
        self.moves.is_in_doubt
    }

    /// Returns true once this run has had a push/pull with a peer, and has no doubt about its cluster.
    pub fn has_met_peer(&self) -> bool {
        self.met_peer_at.is_some()
    }

    /// Returns true once this run has had a push/pull with a peer, even if that has left it in doubt.
    pub(super) fn has_heard_from_peer(&self) -> bool {
        self.has_met_peer() || self.moves.stranger.is_some()
    }

    /// Returns true if this node has only known old versions.
    pub fn is_upgraded(&self) -> bool {
        self.install.is_upgraded()
    }

    /// Returns true if this was a member in the last run. Always false once this run has met a peer.
    pub fn remembers(&self, name: &str) -> bool {
        self.moves.former_members.contains(name)
    }

    /// Returns true while the snapshot must name the last run's key, so that the next run is in doubt too.
    pub fn snapshot_keeps_old_key(&self) -> bool {
        self.moves.has_other_key && self.moves.is_in_doubt
    }

    /// Notes that a user joins this node to others, which may be another cluster.
    pub fn handle_manual_join(&mut self) {
        self.moves.is_in_doubt |= self.install.has_joined() && !self.has_met_peer();
    }

    /// Returns true once after a doubt that calls for another push/pull.
    pub fn take_sync_request(&mut self) -> bool {
        std::mem::take(&mut self.moves.needs_sync)
    }

    /// Handles the install of a peer in a push/pull, before its events are merged.
    pub fn meet(&mut self, cx: &mut Context, contact: &Contact) {
        if let Some(peer) = &contact.install {
            self.install.sync_time(cx.now, peer);
        }
        let thresholds = self
            .install
            .thresholds(cx.now, contact, self.deferred.first.as_ref());
        if !self.moves.is_in_doubt || self.is_in_last_cluster(contact) {
            self.join_cluster(cx, contact, thresholds);
        } else if self.moves.stranger.is_none() {
            let thresholds = self.install.store_doubt(cx, self.moves.moved_at, thresholds);
            self.moves.stranger = Some((*contact, thresholds));
        }
    }

    /// Judges by the first peer, once the joins that were in progress when it answered have ended without a peer of the last
    /// cluster.
    pub fn resolve_doubt(&mut self, cx: &mut Context, oldest_open_join: Option<JoinId>) -> Option<Verdict> {
        let (contact, thresholds) = self.moves.stranger?;
        if oldest_open_join.is_some() && oldest_open_join <= contact.last_open_join {
            return None;
        }

        let verdict = if self.is_in_rebuilt_cluster(&contact) {
            self.install.forget_founded();
            Verdict::Rebuilt
        } else {
            self.become_new_install(cx);
            Verdict::Moved
        };
        self.join_cluster(cx, &contact, thresholds);
        Some(verdict)
    }

    fn is_in_last_cluster(&self, contact: &Contact) -> bool {
        match contact.install {
            Some(peer) if !peer.is_upgraded && !self.install.is_upgraded() => {
                peer.founded.shares_time_with(self.install.founded())
            }
            // Old versions have no founding times.
            _ => contact.lists_former_member,
        }
    }

    fn is_in_rebuilt_cluster(&self, contact: &Contact) -> bool {
        let Some(peer) = contact.install else {
            return false;
        };
        let is_newer = |founded| founded > self.install.last_contact();
        let has_old_version = peer.is_upgraded || self.install.is_upgraded();
        !self.moves.has_other_key && !has_old_version && peer.founded.earliest().is_none_or(is_newer)
    }

    fn become_new_install(&mut self, cx: &mut Context) {
        self.install.forget_cluster();
        let stored = self.cache.forget_events_before(cx, self.moves.moved_at);
        let waiting = self.early.forget_events_before(cx, self.moves.moved_at);
        self.sent.forget_withheld();
        self.ordering.begin_new_install(&self.cache);
        warn!(
            target: "serf",
            "This host is in another cluster than in its last run, and joins it as a new member: dropping the former \
             members, and the user events from before the move ({stored} stored, {waiting} not yet sent)"
        );
    }

    /// Continues this install in the cluster of a peer.
    fn join_cluster(&mut self, cx: &mut Context, contact: &Contact, thresholds: Thresholds) {
        let is_new_install = !self.install.has_joined();
        let founded = match contact.install {
            Some(peer) if !peer.is_in_doubt => peer.founded,
            _ => Founded::default(),
        };
        self.install.meet(cx, thresholds, founded);
        if self.has_met_peer() {
            return;
        }

        self.met_peer_at = Some((cx.now, self.install.clock.read(cx.now)));
        self.moves.former_members.clear();
        let has_ignored_reply = self.moves.stranger.take().is_some();
        if std::mem::take(&mut self.moves.is_in_doubt) {
            self.moves.needs_sync = has_ignored_reply || !self.cache.is_empty();
            self.cache.record_withheld(cx);
        }
        self.sent.release_withheld(cx);
        let jumps = self.install.clock.take_jumps();
        self.early.move_stamps(cx, jumps, is_new_install);
        self.receive_deferred_gossip(cx);
    }
}
