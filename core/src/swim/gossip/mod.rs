//! Gossip: decides which messages go into a packet, when packets are sent, and to which members
//! (docs/internals/protocol.md#a19-gossip).
//!
//! A message stays in the [`queue`] until it has reached the retransmit limit. Most of its transmissions go
//! out in [`waves`], the others in [`rounds`]. Messages are also piggybacked on pings and acks.
//!
//! | term | meaning |
//! | --- | --- |
//! | send | one transmission of a queued message, which counts against its retransmit limit |
//! | round | gossip at the regular interval, as in memberlist |
//! | wave | gossip that is sent as soon as a message is queued |
//! | ring | all live members ordered by the hashes of their names; one gossip target is a neighbour on it |
//! | delegate | the layer above, Serf, which has its own queues of events, queries and intents |

pub mod alive_cache;
pub mod compressor;
pub mod crossing;
pub mod packet;
pub mod queue;
pub mod relays;
pub mod repair;
mod rounds;
mod targets;
pub mod waves;

use std::net::SocketAddr;

use super::members::{Facts, Members, NodeId, Record, may_claim};
use super::{Context, SwimConfig};
use crate::swim::formulas::retransmit_limit;
use crate::wire::AliveFields;
use alive_cache::AliveCache;
use compressor::Compressor;
use crossing::Crossing;
use packet::PacketBuilder;
use queue::{GossipQueue, MessageSelection, Subject, Token};
use waves::Waves;

/// In one of this many packets, Serf's broadcasts come first, so that a storm of membership messages does not
/// starve them.
const DELEGATE_FIRST_EVERY: u32 = 4;

/// The default number of ring neighbours that alternate as one target of each gossip round.
pub(super) const RING_NEIGHBOURS: usize = 4;

/// The layers whose messages go into a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layers {
    Both,
    Swim,
    Delegate,
}

/// The result of [`Sender::handle_cached_alive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AliveLookup {
    /// The message may be new. It has to be decoded.
    New,
    /// The message is a duplicate, or outdated.
    Repeated,
    /// The message only raises this member's incarnation. It has been queued for rebroadcast.
    Raised(NodeId, u32),
}

/// Sends gossip: selects the messages, the time and the targets.
#[derive(Debug)]
pub struct Sender {
    pub(super) queue: GossipQueue,
    pub(super) alive_cache: AliveCache,
    pub(super) crossing: Crossing,
    compressor: Compressor,
    waves: Waves,
    /// True while this node leaves, which shortens the gossip interval.
    is_leaving: bool,
    /// The number of packets filled so far. It decides whether SWIM's or Serf's broadcasts come first in a
    /// packet.
    packets: u32,
}

impl Sender {
    pub fn new(config: &SwimConfig) -> Sender {
        Sender {
            queue: GossipQueue::new(config.seed),
            alive_cache: AliveCache::new(config.seed),
            crossing: Crossing::default(),
            compressor: Compressor::new(config.compress),
            waves: Waves::default(),
            is_leaving: false,
            packets: 0,
        }
    }

    /// Queues a priority message, which replaces any older one about the same subject.
    /// [`Sender::take_finished`] returns `token` when its gossip has finished.
    pub fn broadcast(
        &mut self,
        subject: Subject<'_>,
        token: Option<Token>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let handle = self.queue.write(subject, token, write);
        self.queue.mark_priority(handle);
    }

    /// Returns the tokens of the broadcasts whose gossip has finished since the last call.
    pub fn take_finished(&mut self) -> Vec<Token> {
        self.queue.take_finished()
    }

    /// Drops all waiting messages.
    pub fn clear_queue(&mut self, seed: u64) {
        self.queue = GossipQueue::new(seed);
    }

    /// Removes the alive message with these outdated facts from the cache, so that another copy of it is
    /// decoded.
    pub fn forget_alive(&mut self, facts: &Facts) {
        self.alive_cache.forget(facts);
    }

    /// Clears the cache of alive messages. Call this when members were removed from the list.
    pub fn clear_alive_cache(&mut self) {
        self.alive_cache.clear();
    }

    /// Queues an alive message for a member, and caches it to recognise the copies that peers will send.
    pub fn broadcast_alive(&mut self, members: &Members, id: NodeId) {
        let Some(record) = members.get(id) else { return };
        let message = record.facts.alive(record.incarnation);
        let handle = self
            .queue
            .write(Subject::Member(id), None, |out| message.encode(out));
        self.alive_cache.note(self.queue.message(handle), id, handle);
    }

    /// Compares an encoded alive message with the cached one for its member. A duplicate shows that a peer
    /// has rebroadcast it, so this node transmits its own copy fewer times.
    pub fn handle_cached_alive(
        &mut self,
        cx: &Context<'_>,
        members: &Members,
        message: &[u8],
    ) -> AliveLookup {
        let Some((fields, incarnation)) = AliveFields::split(message) else {
            return AliveLookup::New;
        };
        let Some(cached) = self.alive_cache.find_mut(&fields) else {
            return AliveLookup::New;
        };

        if incarnation < cached.incarnation {
            return AliveLookup::Repeated;
        }
        if incarnation == cached.incarnation {
            let profile = &cx.config.profile;
            let limit = || retransmit_limit(profile.retransmit_mult, members.len());
            self.queue
                .spare_at(&mut cached.handle, limit, profile.gossip_least);
            return AliveLookup::Repeated;
        }

        // The message must be decoded if its member is gone, or if its incarnation is too high.
        let only_raises_incarnation = |record: &Record| {
            incarnation > record.incarnation
                && !record.state.is_gone()
                && may_claim(record.incarnation, incarnation)
        };
        let id = cached.id;
        if !members.get(id).is_some_and(only_raises_incarnation) {
            return AliveLookup::New;
        }

        let write = |out: &mut Vec<u8>| fields.write(incarnation, out);
        cached.handle = self.queue.rewrite(cached.handle, Subject::Member(id), write);
        cached.incarnation = incarnation;
        AliveLookup::Raised(id, incarnation)
    }

    /// Records that a member was added to the list. If its id belonged to a removed member, the queued
    /// message about that one is protected from being replaced.
    pub fn note_new_member(&mut self, cx: &Context<'_>, members: &Members, id: NodeId) {
        self.waves.note_growth(cx, members.len() - 1);
        self.queue.detach(Subject::Member(id));
    }

    /// Reduces the retransmissions of the queued message about this member, because a peer has sent the same
    /// message, or a newer report of its failure.
    pub fn note_duplicate(&mut self, cx: &Context<'_>, members: &Members, id: NodeId) {
        if !self.queue.is_empty() {
            let least = cx.config.profile.gossip_least;
            let limit = self.retransmit_limit(cx, members);
            self.queue.spare(Subject::Member(id), limit, least, |_| true);
        }
    }

    /// The number of times that each message is sent.
    pub(super) fn retransmit_limit(&self, cx: &Context<'_>, members: &Members) -> u32 {
        retransmit_limit(cx.config.profile.retransmit_mult, members.len())
    }

    /// Sends one message with piggybacked gossip. The packet has no checksum, because memberlist adds one
    /// only to pure gossip (docs/internals/protocol.md#a6-crc).
    pub fn send(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        to: SocketAddr,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut packet = PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead);
        packet.push_base(write);
        let part = self.waves.sends_outside_waves(cx, members);
        let layers = if self.crossing.may_piggyback(cx, to) {
            Layers::Both
        } else {
            Layers::Swim
        };
        self.fill(
            cx,
            members,
            &mut packet,
            MessageSelection { part, lane: None },
            layers,
        );
        cx.delegate.send(to, packet.finish(), false);
    }

    /// Pings a member, with piggybacked gossip.
    pub fn ping(&mut self, cx: &mut Context<'_>, members: &Members, to: &Facts, seq_no: u32) {
        let ping = cx.config.facts.ping(&to.name, seq_no);
        self.send(cx, members, to.socket(), |out| ping.encode(out));
    }

    /// Fills a packet with broadcasts of the SWIM layer and the delegate. Returns true if a due message did not fit.
    fn fill(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        packet: &mut PacketBuilder,
        selection: MessageSelection,
        layers: Layers,
    ) -> bool {
        let limit = self.retransmit_limit(cx, members);
        match layers {
            Layers::Both => {}
            Layers::Swim => return self.queue.fill(packet, limit, selection),
            Layers::Delegate => return cx.delegate.fill(packet, selection),
        }
        self.packets = self.packets.wrapping_add(1);
        if self.packets.is_multiple_of(DELEGATE_FIRST_EVERY) {
            let has_backlog = cx.delegate.fill(packet, selection);
            self.queue.fill(packet, limit, selection) | has_backlog
        } else {
            let has_backlog = self.queue.fill(packet, limit, selection);
            cx.delegate.fill(packet, selection) | has_backlog
        }
    }
}

#[cfg(test)]
mod tests;
