//! Sends gossip to its targets: random members, this node's neighbours on the ring of all members, and other
//! sites.
//!
//! See [`crate::swim::gossip`] for the terms *ring* and *wave*. See [`crate::swim`] for the term *site*.

use std::sync::Arc;

use super::queue::{Lane, MessageSelection, Part};
use super::relays::Relays;
use super::{Layers, Sender, crossing};
use crate::swim::Context;
use crate::swim::members::{Facts, Members};

/// The result of sending one gossip round or wave.
#[derive(Debug, Default)]
pub(super) struct SendOutcome {
    /// The number of packets, for the rate limit. A compressed packet counts as many as its messages would
    /// fill uncompressed, because a peer handles messages one by one.
    pub packets: usize,
    /// True if due messages were left out because they did not fit.
    pub has_backlog: bool,
    /// A copy of the first packet. Dead and unreachable members get it, too.
    pub first: Vec<u8>,
}

impl Sender {
    /// Sends the due messages to these targets. If the cluster has sites, these targets get only SWIM's
    /// messages. Serf's broadcasts then go to members of this site, except that their first transmission also
    /// goes to the other sites.
    pub(super) fn send_due_messages(
        &mut self,
        cx: &mut Context<'_>,
        members: &mut Members,
        relays: &Relays,
        ring: &[Arc<Facts>],
        targets: Vec<Arc<Facts>>,
        part: Part,
    ) -> SendOutcome {
        self.crossing.is_partitioned = relays.partition_relay(members).is_some();
        let crossed = self.crossing.send_new(cx, members, relays);
        let layers = if self.crossing.is_active() {
            Layers::Swim
        } else {
            Layers::Both
        };
        let mut sent = self.send_to_targets(cx, members, ring, targets, part, layers);
        sent.packets += crossed;
        if layers == Layers::Swim && !cx.delegate.is_quiet() {
            let at_site = self.send_within_site(cx, members, relays, !ring.is_empty(), part);
            sent.packets += at_site.packets;
            sent.has_backlog |= at_site.has_backlog;
        }
        sent
    }

    /// Sends Serf's due broadcasts to hosts of this node's site.
    fn send_within_site(
        &mut self,
        cx: &mut Context<'_>,
        members: &mut Members,
        relays: &Relays,
        has_ring: bool,
        part: Part,
    ) -> SendOutcome {
        let profile = &cx.config.profile;
        let targets = self
            .crossing
            .pick_at_site(cx, members, relays, profile.gossip_nodes);
        let ring =
            self.crossing
                .ring_at_site(members, relays, if has_ring { profile.gossip_ring } else { 0 });
        if !targets.is_empty() || !ring.is_empty() {
            return self.send_to_targets(cx, members, &ring, targets, part, Layers::Delegate);
        }

        // A host that is alone at its site has no target. It still counts transmissions at the usual rate,
        // because the length of its queue throttles a burst of events until the other sites have spread them.
        let mut sent = SendOutcome::default();
        for _ in 0..profile.gossip_nodes {
            let mut packet = crossing::new_packet(cx);
            sent.has_backlog |= cx
                .delegate
                .fill(&mut packet, MessageSelection { part, lane: None });
            sent.packets += usize::from(!packet.is_empty());
        }
        sent
    }

    /// Sends the due messages to these targets. A message's transmissions go to the targets round-robin.
    ///
    /// The neighbours in `ring`, if any, alternate in place of the first target: a message goes first to the
    /// nearest neighbour, and the next time to the second nearest.
    ///
    /// A packet is filled only if it has a target, because its messages count as sent. For example, the alive
    /// message of a node that is still alone has to wait for the first peer.
    fn send_to_targets(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        ring: &[Arc<Facts>],
        mut targets: Vec<Arc<Facts>>,
        part: Part,
        layers: Layers,
    ) -> SendOutcome {
        let mut sent = SendOutcome::default();
        let number = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let lanes = number(targets.len().max(ring.len().min(1)));
        let turns = number(ring.len());
        let selection = |lane, turn| MessageSelection {
            part,
            lane: Some(Lane { lanes, lane, turn }),
        };

        let mut served = None;
        for (turn, neighbour) in (0..).zip(ring) {
            let before = sent.packets;
            self.send_gossip(
                cx,
                members,
                neighbour,
                selection(0, Some((turn, turns))),
                layers,
                &mut sent,
            );
            served = served.or((sent.packets > before).then_some(neighbour));
            if sent.has_backlog {
                break;
            }
        }

        targets.retain(|target| served.is_none_or(|served| served.name != target.name));
        let random = if ring.is_empty() { 0..lanes } else { 1..lanes };
        for (lane, target) in random.zip(&targets) {
            self.send_gossip(cx, members, target, selection(lane, None), layers, &mut sent);
        }
        sent
    }

    /// Sends the messages that `selection` includes to one target, if there are any.
    fn send_gossip(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        target: &Facts,
        selection: MessageSelection,
        layers: Layers,
        sent: &mut SendOutcome,
    ) {
        let size = cx.config.profile.udp_buffer_size;
        let mut packet = self.compressor.packet(size, cx.config.overhead);
        sent.has_backlog |= self.fill(cx, members, &mut packet, selection, layers);
        if packet.is_empty() {
            return;
        }
        sent.packets += packet.worth();
        for datagram in self.compressor.finish(packet) {
            if sent.first.is_empty() {
                sent.first.clone_from(&datagram);
            }
            cx.send(target, datagram);
        }
    }
}

/// This node's successors on the ring of all members, which alternate as one gossip target; the nearest
/// first.
///
/// With random targets alone, gossip misses some members: one in e^L if each member sends L times. The ring leads to
/// every member. So an update misses a member only if no random send reaches it, and if the members before it on the
/// ring were missed, too (Voulgaris, van Steen: Hybrid Dissemination, Middleware 2007).
///
/// Unreachable members are skipped. If there are any, each message first goes to the member through which
/// they can be reached.
pub(super) fn neighbours(cx: &Context<'_>, members: &mut Members, relays: &Relays) -> Vec<Arc<Facts>> {
    let count = cx.config.profile.gossip_ring;
    if cx.config.profile.gossip_nodes < 2 || count == 0 {
        // Each round has a single target. If it were a neighbour, the other members would never get gossip.
        return Vec::new();
    }
    let mut ring = members.neighbours(count, |id| !relays.needs_relay(id));
    if let Some(partition_relay) = relays.partition_relay(members) {
        ring.retain(|neighbour| neighbour.name != partition_relay.name);
        ring.insert(0, partition_relay);
        ring.truncate(count);
    }
    ring
}
