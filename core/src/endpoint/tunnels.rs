//! Tunnels: TCP connections that carry the datagrams between a gateway (a relay) and a guest (a host behind
//! NAT) whose network blocks UDP.
//!
//! On a guest, the node decides when a tunnel is needed. On a gateway, the node treats the far end of a
//! tunnel like any other address, and the endpoint routes datagrams for that address into the tunnel.
//!
//! Anyone can connect to a gateway. So the first datagram must arrive immediately and be encrypted with a
//! cluster key, and the peer must have obtained a port within the TCP timeout.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::frames::Decoder;
use super::{Endpoint, Link, Output, TunnelId};
use crate::time::Time;
use crate::timers::Timers;
use crate::wire::guest::{CARRIER as PREAMBLE, split_source};

/// The minimum timeout for the first datagram of an inbound tunnel. It allows for one TCP retransmission.
const FIRST_DATAGRAM_TIMEOUT: Duration = Duration::from_secs(1);

/// The time after which the tunnel of a silent guest is closed. Guests refresh their allocation four times as often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The tunnels of an endpoint.
#[derive(Debug)]
pub(super) struct Tunnels {
    by_id: BTreeMap<TunnelId, Tunnel>,
    last_id: u64,
    /// The gateways of this guest, the active one first.
    gateways: Vec<Gateway>,
    /// The inbound tunnels that have delivered a datagram with a valid key, by the address of their peer.
    guests: BTreeMap<SocketAddr, TunnelId>,
    /// When each inbound tunnel is closed unless its peer makes progress.
    pub deadlines: Timers<TunnelId>,
    stream_timeout: Duration,
}

#[derive(Debug)]
struct Tunnel {
    peer: SocketAddr,
    state: State,
    frames: Decoder,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// An outbound tunnel that is not connected yet.
    Connecting,
    /// An established outbound tunnel.
    ToGateway,
    /// An inbound tunnel, accepted at this time, whose first byte has not arrived yet.
    Accepted(Time),
    /// An inbound tunnel, accepted at this time, whose peer has not been allocated a port yet.
    AwaitingAllocation(Time),
    /// An inbound tunnel whose peer has been allocated a port.
    FromGuest,
}

/// A gateway of this guest.
#[derive(Debug)]
struct Gateway {
    addr: SocketAddr,
    /// The node's id for the connection that it wants to this gateway; `None` while UDP works.
    wanted_connection: Option<u32>,
    /// The tunnel that was opened for that id. It may have closed since.
    tunnel: Option<TunnelId>,
}

impl Endpoint {
    /// Registers an inbound connection that is a tunnel ([`Framing::is_tunnel`](super::Framing::is_tunnel)). Pass all
    /// its bytes, including the first, to [`Endpoint::handle_tunnel`]. The caller limits the number of connections.
    pub fn accept_tunnel(&mut self, now: Time, from: SocketAddr) -> TunnelId {
        let id = self.tunnels.add(from, State::Accepted(now));
        let timeout = self.tunnels.stream_timeout;
        let first_datagram = (timeout / 3).max(FIRST_DATAGRAM_TIMEOUT).min(timeout);
        self.tunnels.deadlines.set(now + first_datagram, id);
        id
    }

    /// Handles bytes that have arrived on a tunnel, in chunks of any size.
    ///
    /// Returns true if the peer is a guest or a gateway of this member. Limits for unauthenticated peers then no longer
    /// need to apply.
    pub fn handle_tunnel(&mut self, now: Time, id: TunnelId, mut bytes: &[u8]) -> bool {
        self.now = now;
        while let Some(tunnel) = self.tunnels.by_id.get_mut(&id) {
            let peer = tunnel.peer;
            let state = tunnel.state;
            if let State::Accepted(since) = state {
                match bytes.split_off_first() {
                    Some(&PREAMBLE) => tunnel.state = State::AwaitingAllocation(since),
                    Some(_) => self.close_tunnel(id),
                    None => break,
                }
                continue;
            }

            let Some(mut packet) = tunnel.frames.read(&mut bytes) else {
                return matches!(state, State::ToGateway | State::FromGuest);
            };
            self.counters.datagrams_received += 1;
            match state {
                State::Connecting | State::ToGateway => self.receive(peer, &mut packet),
                _ => self.receive_inbound(id, peer, state, packet),
            }
        }
        false
    }

    fn receive_inbound(&mut self, id: TunnelId, peer: SocketAddr, state: State, packet: Vec<u8>) {
        let has_key = self.deliver_or_forward(id, peer, packet);
        let is_guest = self.tunnels.guests.get(&peer) == Some(&id) && self.node.has_guest_at(peer);
        match state {
            _ if is_guest => {
                self.tunnels.set_state(id, State::FromGuest);
                self.tunnels.deadlines.set(self.now + IDLE_TIMEOUT, id);
            }
            State::AwaitingAllocation(since) if has_key => {
                self.tunnels
                    .deadlines
                    .set(since + self.tunnels.stream_timeout, id);
            }
            // The peer lacks the cluster's key, or its port allocation has moved to another address.
            _ => self.close_tunnel(id),
        }
    }

    /// Passes a tunnelled datagram to the node, or forwards it from the guest's port to the address in its
    /// header. Returns true if it decrypts with a cluster key.
    fn deliver_or_forward(&mut self, id: TunnelId, peer: SocketAddr, mut packet: Vec<u8>) -> bool {
        let Some((to, header)) = split_source(&packet) else {
            let len = packet.len();
            let Some(plain) = self.decrypt(peer, &mut packet) else {
                return false;
            };
            self.tunnels.guests.insert(peer, id);
            self.decode_and_handle(peer, len, plain);
            return true;
        };

        let bytes = packet[header..].to_vec();
        if self.decrypt(peer, &mut packet[header..]).is_none() {
            return false;
        }

        if let Some(port) = self.node.relay_from_guest(self.now, peer, to, bytes.len()) {
            let link = Link::GuestPort(port);
            self.emit(Output::Transmit { link, to, bytes });
        }
        true
    }

    pub(super) fn handle_tunnel_opened(&mut self, now: Time, id: TunnelId) {
        let tunnel = self.tunnels.by_id.get_mut(&id);
        let Some(tunnel) = tunnel.filter(|tunnel| tunnel.state == State::Connecting) else {
            return;
        };
        tunnel.state = State::ToGateway;
        let gateway = tunnel.peer;
        let is_open = true;
        let bytes = vec![PREAMBLE];
        self.emit(Output::WriteTunnel { id, bytes });
        self.now = now;
        self.node.handle_tunnel_state(now, gateway, is_open);
    }

    pub(super) fn handle_tunnel_closed(&mut self, now: Time, id: TunnelId) {
        // A gateway closes a tunnel whose first datagram it cannot decrypt. A guest without a port opens no
        // other connection, so this is its only sign of a missed key rotation.
        let opened = self
            .tunnels
            .by_id
            .get(&id)
            .filter(|tunnel| tunnel.state == State::ToGateway);
        let gateway = opened.map(|tunnel| tunnel.peer);
        if let Some(gateway) = gateway
            && self.node.has_lost_cluster()
        {
            self.now = now;
            self.fetch_token(gateway);
        }

        let Some(Tunnel { peer, state, .. }) = self.tunnels.remove(id) else {
            return;
        };
        if matches!(state, State::Connecting | State::ToGateway) {
            let gateway = peer;
            let is_open = false;
            self.now = now;
            self.node.handle_tunnel_state(now, gateway, is_open);
        } else if self.tunnels.guests.get(&peer) == Some(&id) {
            self.tunnels.guests.remove(&peer);
            self.node.mark_guest_unreachable(peer);
        }
    }

    /// Closes an inbound tunnel.
    pub(super) fn close_tunnel(&mut self, id: TunnelId) {
        self.handle_tunnel_closed(self.now, id);
        self.emit(Output::CloseTunnel(id));
    }
}

impl Tunnels {
    pub fn new(stream_timeout: Duration) -> Tunnels {
        Tunnels {
            by_id: BTreeMap::new(),
            last_id: 0,
            gateways: Vec::new(),
            guests: BTreeMap::new(),
            deadlines: Timers::default(),
            stream_timeout,
        }
    }

    /// Opens and closes outbound tunnels until they match `wanted`, the node's gateways and connection ids.
    pub fn sync_with_node(
        &mut self,
        wanted: impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone,
        mut emit: impl FnMut(Output),
    ) {
        let known = self
            .gateways
            .iter()
            .map(|known| (known.addr, known.wanted_connection));
        if wanted.clone().eq(known) {
            return;
        }

        let mut old = std::mem::take(&mut self.gateways);
        for (addr, wanted) in wanted {
            let gateway = match old
                .iter()
                .position(|old| (old.addr, old.wanted_connection) == (addr, wanted))
            {
                Some(known) => old.swap_remove(known),
                None => {
                    let tunnel = wanted.map(|_| self.add(addr, State::Connecting));
                    if let Some(id) = tunnel {
                        emit(Output::OpenTunnel { id, to: addr });
                    }
                    Gateway {
                        addr,
                        wanted_connection: wanted,
                        tunnel,
                    }
                }
            };
            self.gateways.push(gateway);
        }

        for id in old.into_iter().filter_map(|old| old.tunnel) {
            if self.remove(id).is_some() {
                emit(Output::CloseTunnel(id));
            }
        }
    }

    /// The tunnel for a datagram to `to`, or `None` to send it by UDP. The second value is `Some(to)` if the
    /// gateway has to forward the datagram.
    pub fn route(&self, to: SocketAddr) -> Option<(TunnelId, Option<SocketAddr>)> {
        let Some(in_use) = self.gateways.first() else {
            return Some((*self.guests.get(&to)?, None));
        };
        let open = |gateway: &Gateway| {
            let is_open = |id: &TunnelId| {
                self.by_id
                    .get(id)
                    .is_some_and(|tunnel| tunnel.state == State::ToGateway)
            };
            gateway.tunnel.filter(is_open)
        };

        if let Some(gateway) = self.gateways.iter().find(|gateway| gateway.addr == to) {
            return Some((open(gateway)?, None));
        }

        // Prefer a gateway on the target's host, because only it forwards to a port that it has just
        // allocated.
        let mut on_that_host = self
            .gateways
            .iter()
            .filter(|gateway| gateway.addr.ip() == to.ip());
        let id = on_that_host.find_map(open).or_else(|| open(in_use))?;
        Some((id, Some(to)))
    }

    fn add(&mut self, peer: SocketAddr, state: State) -> TunnelId {
        self.last_id += 1;
        let id = TunnelId(self.last_id);
        let tunnel = Tunnel {
            peer,
            state,
            frames: Decoder::default(),
        };
        self.by_id.insert(id, tunnel);
        id
    }

    fn remove(&mut self, id: TunnelId) -> Option<Tunnel> {
        self.deadlines.stop(id);
        self.by_id.remove(&id)
    }

    fn set_state(&mut self, id: TunnelId, state: State) {
        if let Some(tunnel) = self.by_id.get_mut(&id) {
            tunnel.state = state;
        }
    }
}
