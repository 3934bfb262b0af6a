//! The send path: the node's effects are encrypted, and each datagram gets its link.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use tracing::error;

use super::{Endpoint, Link, Output, frames};
use crate::envelope::Drawn;
use crate::node::{Cause, Effect, Failure, Input};

impl Endpoint {
    /// The next piece of work for the caller. Call this after each input, until it returns `None`.
    ///
    /// `nonce` is called for each packet that is encrypted. A nonce that is used twice breaks the key, so draw them
    /// from the operating system. If `nonce` fails, the packet is not sent.
    pub fn poll(&mut self, nonce: impl FnMut() -> Drawn) -> Option<Output> {
        self.poll_filtered(nonce, Some)
    }

    /// For the simulator: like [`Endpoint::poll`], but `filter` may record, change or drop each effect before it is
    /// encrypted.
    #[doc(hidden)]
    pub fn poll_filtered(
        &mut self,
        mut nonce: impl FnMut() -> Drawn,
        mut filter: impl FnMut(Effect) -> Option<Effect>,
    ) -> Option<Output> {
        loop {
            self.tunnels.follow(self.node.wanted_tunnels(), &mut self.outputs);
            if let Some(output) = self.outputs.pop_front().or_else(|| self.poll_keys(&mut nonce)) {
                return Some(output);
            }
            if let Some(output) = self.poll_recovery(&mut nonce) {
                return Some(output);
            }
            if let Some(event) = self.node.poll_host_keys() {
                return Some(Output::HostKeys(event));
            }
            if let Some(status) = self.node.poll_query_status() {
                return Some(Output::QueryStatus(status));
            }
            let target = self.node.route_target();
            if let Some(target) =
                target.filter(|_| std::mem::replace(&mut self.route_target, target) != target)
            {
                return Some(Output::FindRoute(target));
            }
            // These datagrams test a certain path, so they must not take a tunnel.
            let udp_check = self
                .node
                .take_udp_check()
                .map(|(to, plain)| (Link::Gossip, to, plain));
            let sourced = || {
                self.node
                    .take_sourced_ping()
                    .map(|(ip, to, plain)| (Link::Source(ip), to, plain))
            };
            let test = udp_check.or_else(sourced);
            let link = test.as_ref().map(|(link, ..)| *link);
            let effect = test.map(|(_, to, plain)| Effect::Send {
                to,
                plain,
                crc: false,
            });
            let effect = effect.or_else(|| self.own_effects.pop_front());
            let Some(effect) = effect.or_else(|| self.node.poll_effect()) else {
                return self.poll_unanswered().or_else(|| self.poll_ports()).or_else(|| {
                    self.pings
                        .poll()
                        .map(|(id, report)| Output::Pinged { id, report })
                });
            };
            let effect = filter(effect).and_then(|effect| self.offer_to_keys(effect, &mut nonce));
            if let Some(output) = effect.and_then(|effect| self.encrypt(effect, link, &mut nonce)) {
                return Some(output);
            }
        }
    }

    fn encrypt(
        &mut self,
        effect: Effect,
        link: Option<Link>,
        nonce: &mut dyn FnMut() -> Drawn,
    ) -> Option<Output> {
        match effect {
            Effect::Send { to, plain, crc } => Some(match self.envelope.close_datagram(nonce, &plain, crc) {
                Ok(packet) => {
                    // The buffer of the plaintext usually has room for the packet. The plaintext may contain keys.
                    let mut bytes = plain;
                    bytes.fill(0);
                    packet.clone_into(&mut bytes);
                    match link {
                        Some(link) => Output::Transmit { link, to, bytes },
                        None => self.route(to, bytes),
                    }
                }
                Err(reason) => Output::Unsent { to, reason },
            }),
            Effect::Exchange {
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
                    self.node.handle(self.now, Input::Exchange { id, result });
                    None
                }
            },
            Effect::Reply { id, plain } => {
                self.unanswered.retain(|stream| *stream != id);
                Some(match self.envelope.close_reply(nonce, plain) {
                    Ok(bytes) => Output::Reply { id, bytes },
                    Err(reason) => {
                        error!(target: "memberlist", "Failed to push local state: {reason}");
                        Output::Close(id)
                    }
                })
            }
            effect => Some(Output::Node(effect)),
        }
    }

    /// Chooses between UDP and a tunnel for an encrypted datagram.
    pub(super) fn route(&self, to: SocketAddr, packet: Vec<u8>) -> Output {
        let Some((id, beyond)) = self.tunnels.route(to) else {
            return by_udp(to, packet);
        };
        match frames::encode(beyond, &packet) {
            Some(bytes) => Output::WriteTunnel { id, bytes },
            None => Output::Unsent {
                to,
                reason: "message too long for the tunnel".to_owned(),
            },
        }
    }

    /// Tells the caller of the ports that the node has allocated or released.
    fn poll_ports(&mut self) -> Option<Output> {
        let version = self.node.allocations_version();
        if std::mem::replace(&mut self.ports_version, version) == version {
            return None;
        }
        let wanted: BTreeSet<u16> = self.node.allocated_ports().collect();
        self.outputs
            .extend(self.ports.difference(&wanted).copied().map(Output::Unlisten));
        self.outputs
            .extend(wanted.difference(&self.ports).copied().map(Output::Listen));
        self.ports = wanted;
        self.outputs.pop_front()
    }
}

fn by_udp(to: SocketAddr, bytes: Vec<u8>) -> Output {
    Output::Transmit {
        link: Link::Gossip,
        to,
        bytes,
    }
}
