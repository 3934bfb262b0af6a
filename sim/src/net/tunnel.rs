//! The TCP connections that serve as tunnels. Unlike a stream, which is one request and one reply, a tunnel lasts.
//!
//! Segments arrive in order. One that is lost delays those behind it until it is retransmitted, and during a network
//! partition all of them wait. If the guest's NAT mapping or the gateway's address changes, the connection goes silent for
//! good.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use super::Net;
use crate::HostId;
use crate::event::{Arrival, Connection, QueuedEvent, Segment};
use fyrd_core::time::Time;

/// The delay that a lost segment causes: Linux's minimum retransmission timeout.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// The time between two retransmissions during a partition.
const PARTITION_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The segments that may be in flight in one direction. Later data is dropped, as by an agent whose queue is full.
const WINDOW: usize = 256;

/// All connections.
#[derive(Debug, Default)]
pub(super) struct Tunnels {
    open: BTreeMap<Connection, TunnelState>,
    count: u64,
}

#[derive(Debug)]
struct TunnelState {
    gateway: HostId,
    /// The guest's public address when it connected.
    mapping: SocketAddr,
    /// The gateway's main address at that time.
    gateway_addr: SocketAddr,
    /// The two directions: from the guest, and from the gateway.
    directions: [Direction; 2],
}

#[derive(Debug, Default)]
struct Direction {
    /// The segments with their earliest arrival times. Only the first has an entry in the event queue.
    in_flight: VecDeque<(Time, Segment)>,
    is_closed: bool,
}

impl Net {
    /// Sends a segment from one end of a connection to the other.
    pub(crate) fn send_segment(&mut self, from: HostId, connection: Connection, mut segment: Segment) {
        if let Segment::Connect(to) = segment {
            let Some(source) = self.connect(connection, to) else {
                return;
            };
            segment = Segment::Connect(source);
        }

        let Some(pipe) = self.tunnels.open.get_mut(&connection) else {
            return;
        };
        let (side, to) = pipe.side_of(from, connection);
        let direction = &mut pipe.directions[side];
        let is_close = matches!(segment, Segment::Close);
        if direction.is_closed || direction.in_flight.len() >= WINDOW && !is_close {
            return;
        }
        direction.is_closed = is_close;

        let link = self.links.between(from, to);
        let mut at = self.now + link.latency(&mut self.rng);
        if link.loses(&mut self.rng) {
            at += RETRANSMISSION_DELAY;
        }
        if direction.in_flight.is_empty() {
            self.event_queue.set(at, QueuedEvent::Segment(from, connection));
        }
        direction.in_flight.push_back((at, segment));
    }

    /// Begins a connection. Returns the source that the gateway sees, or `None` if the handshake does not get there.
    fn connect(&mut self, connection: Connection, to: SocketAddr) -> Option<SocketAddr> {
        let guest = connection.guest;
        let (gateway, _) = self
            .listener_at(guest, to)
            .filter(|(host, port)| *host != guest && port.is_none())?;
        if self.links.is_forbidden(guest, gateway) || self.links.refuses(guest, gateway) {
            let round_trip = self.links.between(guest, gateway).latency(&mut self.rng) * 2;
            self.deliver(round_trip, guest, Arrival::Tunnel(connection, Segment::Close));
            return None;
        }
        if !self.links.has_streams(guest, gateway) {
            return None;
        }

        let mapping = self.source(guest);
        let pipe = TunnelState {
            gateway,
            mapping,
            gateway_addr: self.addr(gateway),
            directions: Default::default(),
        };
        self.tunnels.open.insert(connection, pipe);

        // These ports are below those of gossip and of the NAT mappings for UDP.
        self.tunnels.count += 1;
        Some(SocketAddr::new(
            mapping.ip(),
            1024 + (self.tunnels.count % 4096) as u16,
        ))
    }

    /// Takes the first segment that `from` has in flight, with its receiver, unless the network holds it up.
    pub(crate) fn take_segment(&mut self, from: HostId, connection: Connection) -> Option<(HostId, Arrival)> {
        let gateway = self.tunnels.open.get(&connection)?.gateway;
        let ends = (self.source(connection.guest), self.addr(gateway));
        let pipe = self.tunnels.open.get_mut(&connection)?;
        let (side, to) = pipe.side_of(from, connection);
        let next = QueuedEvent::Segment(from, connection);

        let is_cut = !self.links.has_streams(connection.guest, pipe.gateway);
        let has_moved = (pipe.mapping, pipe.gateway_addr) != ends;
        if has_moved || is_cut && pipe.directions.iter().all(|direction| direction.is_closed) {
            self.tunnels.open.remove(&connection);
            return None;
        }
        if is_cut {
            self.event_queue.set(self.now + PARTITION_RETRY_INTERVAL, next);
            return None;
        }

        let in_flight = &mut pipe.directions[side].in_flight;
        let (_, segment) = in_flight.pop_front()?;
        if let Some((at, _)) = in_flight.front() {
            self.event_queue.set(self.now.max(*at), next);
        }
        if matches!(segment, Segment::Close) {
            self.tunnels.open.remove(&connection);
        }
        Some((to, Arrival::Tunnel(connection, segment)))
    }
}

impl TunnelState {
    /// The direction in which this host sends, and the host at the other end.
    fn side_of(&self, from: HostId, connection: Connection) -> (usize, HostId) {
        if from == connection.guest {
            (0, self.gateway)
        } else {
            (1, connection.guest)
        }
    }
}
