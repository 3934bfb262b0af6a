//! The node's output path: each message is held until its clocks are stored, and is then routed to the
//! address at which its target can be reached.
//!
//! See [`crate::node`] for the terms *gateway* and *guest*.

use std::net::SocketAddr;

use super::{Node, StreamId};
use crate::serf::{Effect, Outgoing, Packet};
use crate::swim::{Egress, PathTest};

/// The maximum number of messages that may wait for a route. Further ones go to their target's announced
/// address.
pub const UNROUTED_MAX: usize = 1024;

impl Node {
    /// The next output. Pings that test a route come first, because other messages may wait for their acks.
    #[doc(hidden)]
    pub fn poll_outgoing(&mut self) -> Option<Outgoing> {
        loop {
            if let Some(test) = self.shared.path_tests.pop_front() {
                return Some(Outgoing::PathTest(test));
            }

            if self.swim.near_addresses_mut().take_route_decision_flag() {
                self.output_hold
                    .requeue_released(std::mem::take(&mut self.unrouted));
            }

            let unheld = match self.output_hold.poll_released() {
                None => match self.serf.poll_outgoing() {
                    Some(output) => self.output_hold.filter(output),
                    None => return self.poll_commit().map(Outgoing::Effect),
                },
                released => released,
            };
            match unheld {
                Some(Outgoing::Packet(packet)) => {
                    let recipient = match packet {
                        Packet::Send { to, .. } => Some(to),
                        Packet::Exchange { .. } | Packet::Reply { .. } => None,
                    };
                    if let Some(packet) = self.route(packet) {
                        if let Some(recipient) = recipient {
                            self.note_sent_events(recipient, &packet);
                        }
                        return Some(Outgoing::Packet(packet));
                    }
                }
                Some(other) => return Some(other),
                None => {}
            }
        }
    }

    /// The next output of a commit. The cluster time changes all the time, so it causes no commit, and is a part of each.
    fn poll_commit(&mut self) -> Option<Effect> {
        let serf = &self.serf;
        self.output_hold
            .poll_commit_with(|| serf.install_record(self.now), || serf.max_stored_clock_lag())
    }

    /// While UDP is blocked, a guest reaches its gateway through a TCP tunnel. Returns the next datagram that
    /// tests whether UDP works again.
    pub(crate) fn poll_udp_test(&mut self) -> Option<PathTest> {
        let (to, plain) = self.swim.address_mut().gateway_client_mut()?.take_udp_visit()?;
        let by = Egress::Udp;
        Some(PathTest { by, to, plain })
    }

    /// Notes which awaited user events leave in this routed packet, if `recipient` is the address of a live peer.
    fn note_sent_events(&mut self, recipient: SocketAddr, packet: &Packet) {
        if let Packet::Send { to, plain, .. } = packet
            && !self.event_waits.is_empty()
            && recipient != self.serf.own_facts().socket()
        {
            let is_live = || {
                self.swim
                    .members()
                    .live()
                    .any(|member| member.facts.socket() == recipient)
            };
            self.event_waits.note_datagram(self.now, *to, plain, is_live);
        }
    }

    /// Sets a message's next hop. Queues the message and returns `None` if the SWIM layer has yet to find
    /// that hop.
    fn route(&mut self, mut packet: Packet) -> Option<Packet> {
        match &mut packet {
            Packet::Send { to, .. } | Packet::Exchange { to, .. } => {
                match self
                    .swim
                    .route(&mut self.shared.at(self.now, &mut self.serf), *to)
                {
                    Some(at) => *to = at,
                    None if self.unrouted.len() >= UNROUTED_MAX => {}
                    None => {
                        self.unrouted.push(packet);
                        return None;
                    }
                }
            }
            // A request that was relayed by the gateway gets its reply through the gateway too.
            Packet::Reply { id, plain } => {
                if let Some((id, to, plain)) = self.swim.relayed_stream_reply(&mut self.shared, *id, plain) {
                    return Some(Packet::Exchange {
                        id,
                        to,
                        plain,
                        expect_reply: false,
                        timeout: self.serf.config().profile.tcp_timeout,
                    });
                }
            }
        }
        Some(packet)
    }

    /// Returns true if every clock value that this node has sent is stored, so that a restart cannot lose it.
    /// Returns false without a store, and after the store has failed or been too slow, until it has caught
    /// up.
    pub fn vouches(&self) -> bool {
        self.output_hold.are_sent_clocks_stored()
    }

    /// Returns true while the reply on this stream is delayed: until the store has the clocks in it, or, on a
    /// gateway, until the guest has sent it.
    pub(crate) fn holds_reply(&self, stream: StreamId) -> bool {
        self.output_hold.holds_reply(stream) || self.swim.gateway().holds(stream)
    }
}
