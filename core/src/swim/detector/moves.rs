//! Handles a change of this node's own address, a *move*: notifies the members, and corrects those that still
//! list an old address.
//!
//! A *rival* is another node with this node's name.
//!
//! See [`crate::swim`] for the term *withdrawn*.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use super::Detector;
use crate::addr::RawAddr;
use crate::swim::Context;
use crate::swim::members::{Facts, State, may_accuse};
use crate::wire::message::PushPull;

impl Detector {
    /// Advertises the address that is now in the configuration. With `old_addr_answers`, this node still
    /// receives at the old one, so Fyrd members would mistake the move for a name conflict.
    pub fn announce_address(&mut self, cx: &mut Context<'_>, meta: Option<Vec<u8>>, old_addr_answers: bool) {
        let Facts { addr, port, .. } = cx.config.facts;
        let old_addr = self.members().own().map(|me| me.facts.socket());
        self.liveness.end_withdrawal(cx);
        self.announce(cx, None, |facts| {
            facts.addr = addr;
            facts.port = port;
            if let Some(meta) = meta {
                facts.meta = meta.into();
            }
        });
        if let Some(old_addr) = old_addr {
            self.announce_move(cx, old_addr, old_addr_answers);
        }
    }

    /// Announces a move from an address of the last run, at which members still list this node. Call this
    /// once no agent has answered to its name there.
    pub fn reclaim_name(&mut self, cx: &mut Context<'_>, old_addr: SocketAddr, old_addr_answers: bool) {
        let has_rival = self.liveness.disputes.has_rival(self.members().me()) == Some(true);
        if !has_rival && !self.move_notices.is_old_addr(old_addr) && !self.members().is_withdrawn {
            self.announce_move(cx, old_addr, old_addr_answers);
        }
    }

    fn announce_move(&mut self, cx: &mut Context<'_>, old_addr: SocketAddr, old_addr_answers: bool) {
        let may_have_serf = !self.all_peers_run_fyrd();
        let members = &self.liveness.view.members;
        self.move_notices.note_old_addr(old_addr, old_addr_answers);
        if members.has_others() {
            self.liveness.disputes.note_move(cx.now, members.me(), old_addr);
            self.move_notices.begin(cx, members, may_have_serf);
            self.liveness.returns.restart_pings(cx, members);
        }
    }

    /// Corrects a peer whose push/pull lists this node at another address.
    pub fn correct_stale_own_address(&mut self, cx: &mut Context<'_>, peer: SocketAddr, list: &PushPull<'_>) {
        let Some((listed, incarnation, state)) = own_entry_at_other_address(cx, list) else {
            return;
        };
        let view = &mut self.liveness.view;
        if view.members.is_withdrawn {
            return;
        }
        let Some(me) = view.members.own() else {
            return;
        };

        if self.move_notices.is_old_addr(listed.socket()) {
            let owner = view.members.iter().find(|record| record.facts.socket() == peer);
            if let Some(owner) = owner
                && incarnation < me.incarnation
            {
                self.move_notices.add(cx, &view.members, Arc::clone(&owner.facts));
            }
        } else if state != State::Alive.code() && may_accuse(me.incarnation, incarnation) {
            // The merge checks the address only of alive entries, so start the dispute for this one here.
            let id = view.members.me();
            self.liveness.disputes.claim(cx, view, id, listed, incarnation);
        }
    }

    /// Handles the end of a push/pull that has announced this node's move. `answer` is the peer, and its
    /// member list from before the move.
    pub(super) fn end_move_notice(&mut self, cx: &mut Context<'_>, answer: Option<(&Facts, &PushPull<'_>)>) {
        let view = &mut self.liveness.view;
        if let Some((peer, _)) = answer {
            self.move_notices.note_confirmed(&view.members, &peer.name);
        }

        if let Some((peer, list)) = answer
            && let Some((listed, incarnation, state)) = own_entry_at_other_address(cx, list)
            && state == State::Dead.code()
            && self.move_notices.is_old_addr(listed.socket())
        {
            // The peer's entry needs one incarnation to become alive at the old address, and another to move.
            let revived = incarnation.saturating_add(1);
            if view.members.own_incarnation() <= revived {
                view.refute(cx, revived);
            }
            self.move_notices
                .revive(cx, &view.members, peer.socket(), &listed);
        }

        self.move_notices.end_dial(cx, &view.members);
    }

    /// Returns true if a peer's member list has another member that this node knows. An empty list, as sent
    /// by a peer that no member can reach, counts as well.
    pub fn is_own_cluster(&self, cx: &Context<'_>, list: &PushPull<'_>) -> bool {
        let mut names = list
            .nodes
            .iter()
            .map(|node| node.name)
            .filter(|name| !cx.is_me(name));
        if list.nodes.is_empty() || names.clone().any(|name| self.members().find(name).is_some()) {
            return true;
        }
        let sought = cx.delegate.sought();
        let sought: BTreeSet<&str> = sought.iter().map(|facts| &*facts.name).collect();
        names.any(|name| sought.contains(name))
    }
}

/// The facts, incarnation and state of this node's entry in a list, if it has another address and has not left.
fn own_entry_at_other_address(cx: &Context<'_>, list: &PushPull<'_>) -> Option<(Facts, u32, u8)> {
    let node = list.nodes.iter().find(|node| cx.is_me(node.name))?;
    let addr = RawAddr::from_bytes(node.addr)?;
    let is_elsewhere = addr.socket(node.port) != cx.config.facts.socket();
    if !is_elsewhere || node.state == State::Left.code() {
        return None;
    }
    let facts = Facts {
        addr,
        port: node.port,
        ..cx.config.facts.clone()
    };
    Some((facts, node.incarnation, node.state))
}
