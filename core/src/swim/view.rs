//! The list of members, and the messages that this node sends about them.
//!
//! While this node is withdrawn, because no member reaches it, it neither refutes nor broadcasts its own alive message.
//!
//! See [`crate::swim`] for the term *facts*.

use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;
use tracing::debug;

use super::Context;
use super::gossip::Sender;
use super::gossip::queue::{Subject, Token};
use super::members::{Facts, Members, NodeId, Record, State, may_claim};
use crate::outbox::Outbox;
use crate::swim::encoded;
use crate::swim::gossip::relays::Relays;
use crate::swim::gossip::repair::Repair;
use crate::swim::sites::Sites;
use crate::wire::encode_compound;
use crate::wire::message::{Dead, IndirectPing, Suspect};

/// The oldest memberlist protocol that has nacks.
const PMAX_NACK: u8 = 4;

/// Holds the list of members, and sends the messages about them.
/// [`Liveness`](super::liveness::Liveness) decides about states and calls these methods.
#[derive(Debug)]
pub struct View {
    pub members: Members,
    pub sender: Sender,
    pub repair: Repair,
    pub relays: Relays,
    pub sites: Sites,
    /// The facts of members that have joined, returned or changed, queued for the path layer.
    pub changed: Outbox<Arc<Facts>>,
}

impl View {
    pub fn new(cx: &Context<'_>, members: Members) -> View {
        View {
            members,
            sender: Sender::new(cx.config),
            repair: Repair::new(cx.now),
            relays: Relays::default(),
            sites: Sites::default(),
            changed: Outbox::default(),
        }
    }

    /// Adds a live member to the list, at a random position in the probe order.
    pub fn add_member(&mut self, cx: &mut Context<'_>, facts: &Arc<Facts>, incarnation: u32) -> NodeId {
        cx.timers.wake(cx.now, |_| true);
        self.repair.note_change(cx.now);
        let place = cx.rng.random_range(0..=self.members.len());
        let record = Record {
            facts: Arc::clone(facts),
            incarnation,
            state: State::Alive,
            changed: cx.now,
        };
        let id = self.members.insert(record, place);
        self.sender.note_new_member(cx, &self.members, id);
        self.changed.push_back(Arc::clone(facts));
        id
    }

    /// Raises the incarnation of a member, which makes it alive. Returns the member's former state.
    pub fn raise_incarnation(&mut self, cx: &mut Context<'_>, id: NodeId, incarnation: u32) -> Option<State> {
        self.repair.note_change(cx.now);
        cx.measures.alive += 1;
        let record = self.members.get_mut(id)?;
        record.incarnation = incarnation;
        let state = record.state;
        if !state.is_gone() {
            cx.delegate.incarnation_raised(&record.facts);
        }
        if state != State::Alive {
            record.state = State::Alive;
            record.changed = cx.now;
        }
        Some(state)
    }

    /// Refutes a suspect or dead message about this node: broadcasts an alive message with a higher
    /// incarnation than `accused`. The sender has missed this node's acks, so the local health score rises,
    /// too (Lifeguard).
    pub fn refute(&mut self, cx: &mut Context<'_>, accused: u32) {
        if self.members.is_withdrawn {
            return;
        }
        let Some(record) = self.members.get_mut(self.members.me()) else {
            return;
        };
        let current = record.incarnation;
        if !may_claim(current, accused) {
            refuse_incarnation(cx, &cx.config.facts.name, current, accused);
            return;
        }
        record.incarnation = current.saturating_add(1).max(accused.saturating_add(1));
        let message = record.facts.alive(record.incarnation);
        debug!(target: "memberlist", "Refuting with incarnation {}", message.incarnation);
        cx.slowness.change_health(cx.config, 1);
        self.sender
            .broadcast(Subject::Refutation, None, |out| message.encode(out));
    }

    /// Broadcasts this node's own record. `token` is reported when the broadcast has ended.
    pub fn announce_self(&mut self, cx: &mut Context<'_>, token: Option<Token>) {
        if self.members.is_withdrawn {
            return;
        }
        let Some(record) = self.members.own() else {
            return;
        };
        cx.measures.alive += 1;
        let message = record.facts.alive(record.incarnation);
        self.sender
            .broadcast(Subject::Member(self.members.me()), token, |out| {
                message.encode(out)
            });
    }

    /// Broadcasts that this node has left, in its current incarnation.
    pub fn announce_leave(&mut self, cx: &mut Context<'_>, token: Token) {
        let me = self.members.me();
        let Some(record) = self.members.get_mut(me) else {
            return;
        };
        record.state = State::Left;
        record.changed = cx.now;
        cx.measures.dead += 1;
        let facts = Arc::clone(&record.facts);
        let message = facts.dead(&facts.name, record.incarnation);
        self.sender
            .broadcast(Subject::Member(me), Some(token), |out| message.encode(out));
        cx.delegate.member_gone(cx.now, &facts, State::Left);
    }

    /// Sends `intent` and this node's dead message to some live members.
    pub fn repeat_leave(&self, cx: &mut Context<'_>, intent: &[u8]) {
        let Some(me) = self.members.own() else { return };
        let dead = encoded(|out| me.facts.dead(&me.facts.name, me.incarnation).encode(out));
        let plain = encoded(|out| encode_compound(&[intent, &dead], out));

        let count = cx.config.profile.gossip_nodes;
        for target in self
            .members
            .pick(cx.rng, count, |_, record| !record.state.is_gone())
        {
            cx.send(&target, plain.clone());
        }
    }

    /// Broadcasts the record of a live member. Call this after the record has changed.
    pub fn broadcast_alive(&mut self, id: NodeId, is_priority: bool) {
        self.sender.broadcast_alive(&self.members, id);
        if is_priority {
            self.mark_priority(id);
        }
    }

    /// Marks the broadcast about a member as a priority update.
    pub fn mark_priority(&mut self, id: NodeId) {
        if let Some(handle) = self.sender.queue.handle_of(Subject::Member(id)) {
            self.sender.queue.mark_priority(handle);
        }
    }

    /// Broadcasts a suspicion. Call this when the suspicion or a confirmation is new.
    pub fn broadcast_suspect(&mut self, id: NodeId, suspect: &Suspect<'_>) {
        self.sender
            .broadcast(Subject::Member(id), None, |out| suspect.encode(out));
    }

    /// Broadcasts that a member has failed or left. A failure is a priority update.
    pub fn broadcast_dead(&mut self, cx: &Context<'_>, id: NodeId, dead: &Dead<'_>) {
        self.repair.note_change(cx.now);
        let queue = &mut self.sender.queue;
        let handle = queue.write(Subject::Member(id), None, |out| dead.encode(out));
        if dead.from != dead.node {
            queue.mark_priority(handle);
        }
    }

    /// Records that a peer has gossiped a known update about a member. This node then retransmits its own
    /// broadcast about the member fewer times.
    pub fn note_duplicate(&mut self, cx: &Context<'_>, id: NodeId) {
        self.sender.note_duplicate(cx, &self.members, id);
    }

    /// Sends one message, and fills the packet with gossip.
    pub fn send(&mut self, cx: &mut Context<'_>, to: SocketAddr, write: impl FnOnce(&mut Vec<u8>)) {
        self.sender.send(cx, &self.members, to, write);
    }

    /// Pings a member, and fills the packet with gossip.
    pub fn ping(&mut self, cx: &mut Context<'_>, to: &Facts, seq_no: u32) {
        self.sender.ping(cx, &self.members, to, seq_no);
    }

    /// Asks some members to ping a member that does not answer. Returns these members, and the number of
    /// nacks that are expected from them.
    pub fn send_indirect_pings(
        &mut self,
        cx: &mut Context<'_>,
        target: NodeId,
        facts: &Facts,
        seq_no: u32,
    ) -> (Vec<Arc<Facts>>, u32) {
        let mut peers = self.relays.pick(cx, &self.members, target);
        self.sites.ask_outside(cx, &self.members, target, &mut peers);

        let source = &cx.config.facts;
        let mut expected_nacks = 0;
        for peer in &peers {
            let nack = peer.pmax() >= PMAX_NACK && cx.config.profile.refinements.nacks;
            expected_nacks += u32::from(nack);
            let ping = IndirectPing {
                seq_no,
                target: facts.addr.as_bytes(),
                port: facts.port,
                node: &facts.name,
                nack,
                source_addr: source.addr.as_bytes(),
                source_port: source.port,
                source_node: &source.name,
            };
            self.send(cx, peer.socket(), |out| ping.encode(out));
        }
        (peers, expected_nacks)
    }
}

/// Refuses a message whose incarnation is so high that it could not be refuted.
pub fn refuse_incarnation(cx: &mut Context<'_>, name: &str, current: u32, claimed: u32) {
    cx.refuse(format_args!(
        "incarnation {claimed} for {name}: too far ahead of {current}"
    ));
}
