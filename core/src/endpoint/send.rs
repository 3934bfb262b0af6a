//! The send path: all outputs pass through one queue, and messages are encrypted as they leave it.
//!
//! See [`crate::endpoint`] for the terms *gateway*, *guest*, *guest port* and *tunnel*.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tracing::error;

use super::{Endpoint, Link, Output, Queued, frames};
use crate::envelope::NonceResult;
use crate::node::{Cause, Failure};
use crate::serf::{Outgoing, Packet};
use crate::swim::{Egress, PathTest};

impl Endpoint {
    /// The next output for the caller to execute. Call this after each input, until it returns `None`.
    ///
    /// `nonce` is called for each packet that is encrypted. A nonce that is used twice breaks the key, so draw them
    /// from the operating system. If `nonce` fails, the packet is not sent.
    pub fn poll(&mut self, nonce: impl FnMut() -> NonceResult) -> Option<Output> {
        self.poll_filtered(nonce, Some)
    }

    /// For the simulator: like [`Endpoint::poll`], but `filter` may record, change or drop each packet before it is
    /// encrypted.
    #[doc(hidden)]
    pub fn poll_filtered(
        &mut self,
        mut nonce: impl FnMut() -> NonceResult,
        mut filter: impl FnMut(Packet) -> Option<Packet>,
    ) -> Option<Output> {
        loop {
            self.queue_state_changes(&mut nonce);
            let next = self.queue.pop_front();
            let Some(next) = next.or_else(|| self.node.poll_outgoing().map(Queued::Unencrypted)) else {
                // The node has no more output, so the remaining inbound streams get no reply and can be
                // closed.
                return self.close_next_unanswered_stream();
            };

            let (packet, by) = match next {
                Queued::Ready(output) => return Some(output),
                Queued::RecoveryToken(message) => match self.encrypt_with_ticket(message, &mut nonce) {
                    None => continue,
                    output => return output,
                },
                Queued::Unencrypted(Outgoing::HostKeys(event)) => return Some(Output::HostKeys(event)),
                Queued::Unencrypted(Outgoing::QueryStatus(status)) => {
                    return Some(Output::QueryStatus(status));
                }
                Queued::Unencrypted(Outgoing::Keys(effect)) if self.keys.is_some() => {
                    self.with_key_manager(&mut nonce, |manager, cx| manager.handle_effect(cx, effect));
                    continue;
                }
                Queued::Unencrypted(Outgoing::Effect(effect) | Outgoing::Keys(effect)) => {
                    return Some(Output::Node(effect));
                }
                Queued::Unencrypted(Outgoing::Packet(packet)) => (packet, Egress::Any),
                Queued::Unencrypted(Outgoing::PathTest(PathTest { by, to, plain })) => (
                    Packet::Send {
                        to,
                        plain,
                        crc: false,
                    },
                    by,
                ),
            };

            if let Some(output) = filter(packet).and_then(|packet| self.encrypt(packet, by, &mut nonce)) {
                return Some(output);
            }
        }
    }

    /// Queues an output that needs no encryption.
    pub(super) fn emit(&mut self, output: Output) {
        self.queue.push_back(Queued::Ready(output));
    }

    /// Queues a message that the endpoint itself sends, to be encrypted like those of the node.
    pub(super) fn send(&mut self, message: Packet) {
        self.queue.push_back(Queued::Unencrypted(message.into()));
    }

    /// Queues the outputs that follow from state changes: tunnels and ports to open or close, key management,
    /// key probes, finished pings, and route lookups.
    fn queue_state_changes(&mut self, random: &mut dyn FnMut() -> NonceResult) {
        let queue = &mut self.queue;
        self.tunnels.sync_with_node(self.node.wanted_tunnels(), |output| {
            queue.push_back(Queued::Ready(output))
        });
        self.sync_guest_ports();
        self.run_key_management(random);
        self.continue_key_probe(random);
        self.finish_idle_pings();

        if let Some(target) = self.node.route_target()
            && self.route_target.replace(target) != Some(target)
        {
            self.emit(Output::FindRoute(target));
        }
        if let Some(test) = self.node.poll_udp_test() {
            self.queue
                .push_back(Queued::Unencrypted(Outgoing::PathTest(test)));
        }
    }

    fn encrypt(
        &mut self,
        packet: Packet,
        by: Egress,
        nonce: &mut dyn FnMut() -> NonceResult,
    ) -> Option<Output> {
        match packet {
            Packet::Send { to, plain, crc } => Some(match self.envelope.close_datagram(nonce, &plain, crc) {
                Ok(packet) => {
                    // Reuse the plaintext's buffer for the packet, but zero it first, because it may contain
                    // keys.
                    let mut bytes = plain;
                    bytes.fill(0);
                    packet.clone_into(&mut bytes);
                    self.transmit(by, to, bytes)
                }
                Err(reason) => Output::Unsent { to, reason },
            }),
            Packet::Exchange {
                id,
                to,
                plain,
                expect_reply,
                timeout,
            } => match self.envelope.close_request(nonce, plain) {
                Ok(bytes) => Some(Output::Dial {
                    id,
                    to,
                    bytes,
                    expect_reply,
                    timeout,
                }),
                Err(reason) => {
                    let result = Err(Failure::new(Cause::Local, reason));
                    self.node.handle_exchange(self.now, id, result);
                    None
                }
            },
            Packet::Reply { id, plain } => {
                self.unanswered_streams.retain(|stream| *stream != id);
                Some(match self.envelope.close_reply(nonce, plain) {
                    Ok(bytes) => Output::Reply { id, bytes },
                    Err(reason) => {
                        error!(target: "memberlist", "Failed to push local state: {reason}");
                        Output::Close(id)
                    }
                })
            }
        }
    }

    /// Chooses the socket or tunnel for an encrypted datagram.
    pub(super) fn transmit(&self, by: Egress, to: SocketAddr, bytes: Vec<u8>) -> Output {
        let (link, tunnel) = match by {
            Egress::Any => (Link::Gossip, self.tunnels.route(to)),
            Egress::Udp => (Link::Gossip, None),
            Egress::Source(ip) => (Link::Source(ip), None),
        };
        let Some((id, forward_to)) = tunnel else {
            return Output::Transmit { link, to, bytes };
        };
        match frames::encode(forward_to, &bytes) {
            Some(bytes) => Output::WriteTunnel { id, bytes },
            None => Output::Unsent {
                to,
                reason: "message too long for the tunnel".to_owned(),
            },
        }
    }

    /// Tells the caller to open or close the guest ports that the node has allocated or released.
    fn sync_guest_ports(&mut self) {
        let version = self.node.allocations_version();
        if std::mem::replace(&mut self.guest_ports_version, version) == version {
            return;
        }
        let wanted: BTreeSet<u16> = self.node.allocated_ports().collect();
        let closed = self
            .guest_ports
            .difference(&wanted)
            .copied()
            .map(Output::Unlisten);
        let opened = wanted.difference(&self.guest_ports).copied().map(Output::Listen);
        self.queue.extend(closed.chain(opened).map(Queued::Ready));
        self.guest_ports = wanted;
    }
}
