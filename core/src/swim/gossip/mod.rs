//! Gossip: decides which messages go into a packet, when packets are sent, and to which members
//! (docs/internals/protocol.md#a19-gossip).
//!
//! A message waits in the [`queue`] until it was sent as often as the retransmit limit says. Most of its sends go out
//! in [`waves`] as soon as there is an update, the others in gossip [`rounds`]. Pings and acks are filled up with messages,
//! too.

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
use crate::wire::Words;
use alive_cache::AliveCache;
use compressor::Compressor;
use crossing::Crossing;
use packet::PacketBuilder;
use queue::{GossipQueue, Pace, Subject, Token};
use waves::Waves;

/// In one packet of this number, the broadcasts of the delegate come first. So a storm of membership messages does
/// not delay them.
const DELEGATE_FIRST_EVERY: u32 = 4;

/// The default number of neighbours on the ring that take turns as one target of each round.
pub(super) const RING_NEIGHBOURS: usize = 4;

/// The layers whose messages go into a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layers {
    Both,
    Swim,
    Delegate,
}

/// The result of [`Sender::recognise`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recognised {
    /// The message may be new. It has to be decoded.
    New,
    /// The message is known already.
    Repeated,
    /// The message is known except for a higher incarnation of this member. It was queued to be passed on.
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
    /// True while the time between rounds is shorter, because this node leaves.
    is_leaving: bool,
    /// The number of packets that were filled. It determines whether the broadcasts of this layer or those of the
    /// delegate come first in a packet.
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

    /// Queues a priority message. It replaces the older message about the same subject. `token` is reported by
    /// [`Sender::take_finished`] when the broadcast has ended.
    pub fn broadcast(
        &mut self,
        subject: Subject<'_>,
        token: Option<Token>,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let spot = self.queue.write(subject, token, write);
        self.queue.mark_priority(spot);
    }

    /// The tokens of the broadcasts that have ended since the last call.
    pub fn take_finished(&mut self) -> Vec<Token> {
        self.queue.take_finished()
    }

    /// Drops all waiting messages.
    pub fn clear_queue(&mut self, seed: u64) {
        self.queue = GossipQueue::new(seed);
    }

    /// Forgets that an alive message with these facts is known, because the facts are outdated. Such a message is new
    /// again.
    pub fn forget_alive(&mut self, facts: &Facts) {
        self.alive_cache.forget(facts);
    }

    /// Forgets which alive messages are known. Call this when members were removed from the list.
    pub fn clear_alive_cache(&mut self) {
        self.alive_cache.clear();
    }

    /// Queues an alive message with a member's record, and remembers it, because peers will send the same
    /// message.
    pub fn broadcast_alive(&mut self, members: &Members, id: NodeId) {
        let Some(record) = members.get(id) else { return };
        let message = record.facts.alive(record.incarnation);
        let spot = self
            .queue
            .write(Subject::Member(id), None, |out| message.encode(out));
        self.alive_cache.note(self.queue.message(spot), id, spot);
    }

    /// Compares an encoded alive message with the last accepted message about its member. If it is the same,
    /// a peer has passed the message on, and this node sends it fewer times.
    pub fn recognise(&mut self, cx: &Context<'_>, members: &Members, message: &[u8]) -> Recognised {
        let Some((words, incarnation)) = Words::split(message) else {
            return Recognised::New;
        };
        let Some(cached) = self.alive_cache.find_mut(&words) else {
            return Recognised::New;
        };
        if incarnation < cached.incarnation {
            return Recognised::Repeated;
        }
        if incarnation == cached.incarnation {
            let profile = &cx.config.profile;
            let limit = || retransmit_limit(profile.retransmit_mult, members.len());
            self.queue.spare_at(&mut cached.spot, limit, profile.gossip_least);
            return Recognised::Repeated;
        }
        // The message must be decoded if its member is gone, or if its incarnation is too high.
        let only_raises_incarnation = |record: &Record| {
            incarnation > record.incarnation
                && !record.state.is_gone()
                && may_claim(record.incarnation, incarnation)
        };
        let id = cached.id;
        if !members.get(id).is_some_and(only_raises_incarnation) {
            return Recognised::New;
        }
        let write = |out: &mut Vec<u8>| words.write(incarnation, out);
        cached.spot = self.queue.rewrite(cached.spot, Subject::Member(id), write);
        cached.incarnation = incarnation;
        Recognised::Raised(id, incarnation)
    }

    /// Call this when a member was added to the list. Its id may have belonged to a forgotten member. Queued
    /// messages about that member are still sent.
    pub fn note_new_member(&mut self, cx: &Context<'_>, members: &Members, id: NodeId) {
        self.waves.note_growth(cx, members.len() - 1);
        self.queue.detach(Subject::Member(id));
    }

    /// Call this when a peer has sent the message that is queued about this member, or a newer report of its failure.
    /// This node then sends the message fewer times.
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

    /// Sends one message, and fills the packet with gossip. The packet has no checksum, because memberlist
    /// adds one only to pure gossip (docs/internals/protocol.md#a6-crc).
    pub fn send(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        to: SocketAddr,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let mut packet = PacketBuilder::new(cx.config.profile.udp_buffer_size, cx.config.overhead);
        packet.push_base(write);
        let part = self.waves.part_outside_waves(cx, members);
        let layers = if self.crossing.may_piggyback(cx, to) {
            Layers::Both
        } else {
            Layers::Swim
        };
        self.fill(cx, members, &mut packet, Pace { part, lane: None }, layers);
        cx.delegate.send(to, packet.finish(), false);
    }

    /// Pings a member, and fills the packet with gossip.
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
        pace: Pace,
        layers: Layers,
    ) -> bool {
        let limit = self.retransmit_limit(cx, members);
        match layers {
            Layers::Both => {}
            Layers::Swim => return self.queue.fill(packet, limit, pace),
            Layers::Delegate => return cx.delegate.fill(packet, pace),
        }
        self.packets = self.packets.wrapping_add(1);
        if self.packets.is_multiple_of(DELEGATE_FIRST_EVERY) {
            let has_backlog = cx.delegate.fill(packet, pace);
            self.queue.fill(packet, limit, pace) | has_backlog
        } else {
            let has_backlog = self.queue.fill(packet, limit, pace);
            cx.delegate.fill(packet, pace) | has_backlog
        }
    }
}

#[cfg(test)]
mod tests;
