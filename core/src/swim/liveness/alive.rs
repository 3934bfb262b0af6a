//! Applies alive messages: adds and updates members, resolves conflicts between addresses, and refutes false
//! claims about this node.
//!
//! A claim is the content of a valid alive message, and a member's facts are its name, address, metadata and
//! protocol versions. A dispute is the check of a claim that puts a known member at another address.

use std::net::SocketAddr;
use std::sync::Arc;

use tracing::{debug, info, warn};

use super::Liveness;
use crate::bounds::MAX_MEMBERS;
use crate::swim::gossip::AliveLookup;
use crate::swim::gossip::queue::Subject;
use crate::swim::members::claim::Claim;
use crate::swim::members::near::is_same_host;
use crate::swim::members::{Facts, NodeId, Record, State, may_claim};
use crate::swim::view::refuse_incarnation;
use crate::swim::{Context, PeerError, encoded};
use crate::wire::message::Alive;

impl Liveness {
    /// Handles an encoded alive message without decoding it, if it repeats what is known of a member or only
    /// raises its incarnation. Returns true if the message was handled.
    pub fn handle_cached_alive(&mut self, cx: &mut Context<'_>, message: &[u8]) -> bool {
        let recognised = self
            .view
            .sender
            .handle_cached_alive(cx, &self.view.members, message);
        if let AliveLookup::Raised(id, incarnation) = recognised
            && self.raise_incarnation(cx, id, incarnation) == Some(State::Suspect)
        {
            self.view.mark_priority(id);
        }
        recognised != AliveLookup::New
    }

    /// Handles an alive message: lists a new member, updates a known one, or refutes a false claim about
    /// this node.
    pub fn handle_alive(&mut self, cx: &mut Context<'_>, alive: &Alive<'_>) {
        if cx.is_me(alive.node) && self.has_left() {
            return;
        }
        let Some(claim) = Claim::read(cx, alive) else {
            return;
        };
        match self.view.members.find(claim.name) {
            Some(id) => self.update_member(cx, id, &claim),
            None => self.add_member(cx, &claim),
        }
        // With this flag, a peer reports that the member has answered it in this incarnation.
        if alive.reached
            && let Some((id, record)) = self.view.members.entry(alive.node)
            && (record.incarnation, record.state) == (alive.incarnation, State::Alive)
        {
            self.note_reached(cx, id);
        }
    }

    /// Records that a member has answered this node or a peer. If it had failed and returned, its return is
    /// now reported to the delegate.
    pub fn note_reached(&mut self, cx: &mut Context<'_>, id: NodeId) {
        self.returns.note_reached(cx, &mut self.view, id);
    }

    /// Like [`Liveness::note_reached`], for the member that has answered a TCP request to `addr`.
    pub fn note_reached_at(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        if let Some(id) = self.returns.at(&self.view.members, addr) {
            self.note_reached(cx, id);
        }
    }

    /// Lists a node that is not known yet, and reports its join.
    fn add_member(&mut self, cx: &mut Context<'_>, claim: &Claim<'_>) {
        let incarnation = claim.incarnation;
        let members = &self.view.members;
        // With memberlist, a new record begins with incarnation 0, and only a higher incarnation makes the
        // node alive.
        if incarnation == 0 || !may_claim(0, incarnation) || members.len() >= MAX_MEMBERS {
            cx.peer_errors.refused += 1;
            return;
        }

        let facts = cx.config.pool.share(claim.to_facts());
        warn_if_unreachable(cx, &facts);
        let is_restarted = members.is_restarted(claim.name, incarnation);
        let id = self.view.add_member(cx, &facts, incarnation);

        cx.measures.alive += 1;
        if !self.is_catching_up {
            self.view.broadcast_alive(id, false);
        }
        if cx.delegate.member_joined(cx.now, &facts, is_restarted) {
            self.returns.begin(cx, &self.view.members, id);
        }
    }

    /// Compares a claim about a listed member with its record, and accepts, refutes or ignores the claim.
    fn update_member(&mut self, cx: &mut Context<'_>, id: NodeId, claim: &Claim<'_>) {
        let me = self.view.members.me();
        let Some(record) = self.view.members.get(id) else {
            return;
        };

        // Most alive messages repeat what is known. They end here, before anything is copied.
        if id != me && claim.incarnation <= record.incarnation && claim.has_address_of(&record.facts) {
            if claim.incarnation < record.incarnation || record.state != State::Alive {
                return;
            }
            if claim.matches(&record.facts) {
                self.view.note_duplicate(cx, id);
                return;
            }
            // The member has restarted and reused an incarnation with other facts. Digests do not show that,
            // and only the member knows which tags are right. So send it this node's record, which it refutes
            // if that is wrong.
            let plain = encoded(|out| record.facts.alive(record.incarnation).encode(out));
            cx.send(&record.facts, plain);
            return;
        }

        let known = &record.facts;
        let current = record.incarnation;
        let incarnation = claim.incarnation;
        let mut reclaimed = false;

        let is_elsewhere = known.socket() != claim.socket();
        let own = self.view.members.own();
        let has_moved =
            is_elsewhere && id != me && own.is_some_and(|own| is_same_host(&own.facts, known, claim.meta));
        if is_elsewhere && (!has_moved || may_reclaim(cx, record)) {
            reclaimed = may_reclaim(cx, record);
            if !reclaimed {
                // Refuse an incarnation that is too high to be refuted, before the new address is checked.
                if !may_claim(current, incarnation) {
                    refuse_incarnation(cx, claim.name, current, incarnation);
                    return;
                }
                let claimed = claim.to_facts();
                self.disputes.claim(cx, &mut self.view, id, claimed, incarnation);
                return;
            }
            info!(target: "memberlist", "Updating address for left or failed node {} from {}:{} to {}:{}",
                known.name, known.addr, known.port, claim.addr, claim.port);
        }

        if id == me {
            if incarnation > current || (incarnation == current && !claim.matches(known)) {
                self.view.refute(cx, incarnation);
            }
            return;
        }

        if !reclaimed && incarnation <= current {
            return;
        }
        if !may_claim(if reclaimed { 0 } else { current }, incarnation) {
            refuse_incarnation(cx, claim.name, current, incarnation);
            return;
        }

        let new_facts = (!claim.matches(known)).then(|| cx.config.pool.share(claim.to_facts()));
        let updated = has_moved || *known.meta != *claim.meta;
        if has_moved && !reclaimed {
            info!(target: "memberlist", "Updating address for {} from {}:{} to {}:{}; its site-local address is \
                unchanged",
                known.name, known.addr, known.port, claim.addr, claim.port);
            self.disputes.note_move(cx.now, id, known.socket());
        }
        self.accept_alive(cx, id, new_facts, incarnation, updated);
    }

    /// Accepts an alive message and broadcasts it. `new_facts` is `None` for most messages, which bring only a higher
    /// incarnation.
    fn accept_alive(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        new_facts: Option<Arc<Facts>>,
        incarnation: u32,
        updated: bool,
    ) {
        let Some(state) = self.raise_incarnation(cx, id, incarnation) else {
            return;
        };

        let is_back = state.is_gone();
        // A restart is routine, unlike a refutation, or a change of tags or address.
        let is_priority = matches!(state, State::Suspect | State::Dead) || new_facts.is_some() && !is_back;
        if new_facts.is_none() && !is_back {
            self.view.broadcast_alive(id, is_priority);
            return;
        }

        let Some(record) = self.view.members.get_mut(id) else {
            return;
        };
        let facts = new_facts.unwrap_or_else(|| Arc::clone(&record.facts));
        let known = std::mem::replace(&mut record.facts, Arc::clone(&facts));
        warn_if_unreachable(cx, &facts);
        self.view.changed.push_back(Arc::clone(&facts));
        if *known != *facts {
            // The member may return to the facts that it announced before. Messages with these facts must then count
            // as updates.
            self.view.sender.forget_alive(&known);
        }

        self.view.broadcast_alive(id, is_priority);
        if is_back {
            if cx.delegate.member_joined(cx.now, &facts, true) {
                self.returns.begin(cx, &self.view.members, id);
            }
        } else if updated {
            cx.delegate.member_updated(cx.now, &facts);
        }
    }

    /// Accepts a higher incarnation of a member, which makes it alive and ends its suspicion. Returns the
    /// member's former state.
    fn raise_incarnation(&mut self, cx: &mut Context<'_>, id: NodeId, incarnation: u32) -> Option<State> {
        self.suspects.remove(id);
        self.view.raise_incarnation(cx, id, incarnation)
    }

    /// Continues the check of an address that another node claims for this member. If no node with the name
    /// answers at the address in question, the new address is accepted.
    ///
    /// If the member is this node, returns the address: members still list it there, so the caller announces a move.
    pub fn tick_dispute(&mut self, cx: &mut Context<'_>, id: NodeId) -> Option<SocketAddr> {
        let (claimed, incarnation) = self.disputes.tick(cx, &mut self.view, id)?;
        if id == self.view.members.me() {
            if self.has_left() {
                return None;
            }
            debug!(target: "memberlist", "No member at {} answers to this node's name", claimed.socket());
            self.view.refute(cx, incarnation);
            return Some(claimed.socket());
        }

        // Keep the record unless the claimed incarnation is higher. A node at the claimed address will
        // receive the record and refute it.
        let is_older =
            |record: &&Record| record.facts.name == claimed.name && record.incarnation < incarnation;
        let record = self.view.members.get(id).filter(is_older)?;

        info!(target: "memberlist", "Updating address for {} from {}:{}, where it does not answer, to {}:{}",
            claimed.name, record.facts.addr, record.facts.port, claimed.addr, claimed.port);
        self.disputes.note_move(cx.now, id, record.facts.socket());
        let facts = cx.config.pool.share(claimed);
        self.accept_alive(cx, id, Some(facts), incarnation, true);
        None
    }

    /// Broadcasts a leave for this node's old address, after its own ping to that address has come back to
    /// it.
    ///
    /// That happens when the address that is claimed for this node's name belongs to this host, because the
    /// last run announced it. Other members would keep that address, because this node answers there. The
    /// leave lets them accept the new one.
    pub fn leave_old_address(&mut self, cx: &mut Context<'_>) {
        let me = self.view.members.me();
        if let Some(incarnation) = self.disputes.claimed(me)
            && !self.has_left()
        {
            let own = &cx.config.facts;
            let left = own.dead(&own.name, incarnation);
            let sender = &mut self.view.sender;
            sender.broadcast(Subject::Member(me), None, |out| left.encode(out));
        }
    }
}

/// Returns true if another address may take over the name of a member. The member must have left. If the
/// profile allows it, it is enough that the member has been dead for long.
fn may_reclaim(cx: &Context<'_>, record: &Record) -> bool {
    let reclaim = cx.config.profile.dead_node_reclaim_time;
    match record.state {
        State::Left => true,
        State::Dead => !reclaim.is_zero() && cx.now.since(record.changed) > reclaim,
        State::Alive | State::Suspect => false,
    }
}

/// Logs once that a member cannot be reached at the address that it announces. A common cause is the bridge
/// of a container engine, which has the same address on every host.
fn warn_if_unreachable(cx: &mut Context<'_>, facts: &Facts) {
    let Facts { name, addr, port, .. } = facts;
    let is_mine = facts.socket() == cx.config.facts.socket();
    if !is_mine && !addr.ip().is_unspecified() {
        cx.peer_errors.repeats.over(PeerError::Address, name);
        return;
    }
    if !cx.peer_errors.repeats.first(PeerError::Address, name) {
        return;
    }
    if is_mine {
        warn!(target: "memberlist", "{name} advertises this node's address {addr}:{port}; if it runs on another \
            host, set -bind or -advertise on one of the two");
    } else {
        warn!(target: "memberlist", "{name} advertises {addr}:{port}, which no member can reach; set -bind or \
            -advertise on that node");
    }
}
