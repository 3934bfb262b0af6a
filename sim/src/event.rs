//! The entries in a world's event queue: packets, timers and answers that will arrive.

use std::net::SocketAddr;

use super::HostId;
use fyrd_core::endpoint::{Link, TunnelId};
use fyrd_core::node::{ExchangeId, Failure};

/// The state of a host's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Power {
    /// The host runs.
    Up,
    /// The host's process is stopped (SIGSTOP). Its packets wait, while time goes on.
    Frozen,
    /// The process has crashed or was stopped. Only the state on the disk is left.
    Down,
}

#[derive(Debug)]
pub(super) enum QueuedEvent {
    Arrive(HostId, Arrival),
    Wake(HostId),
    /// A flush of the host's disk begins or ends.
    Disk(HostId),
    /// The host's keyring file is written.
    KeyringSaved(HostId),
    /// The host has finished processing one datagram.
    DatagramProcessed(HostId),
    /// The next segment that this host has sent on a tunnel is due.
    Segment(HostId, Connection),
}

/// A packet, answer or timeout that arrives at a host.
#[derive(Clone, Debug)]
pub(super) enum Arrival {
    Datagram {
        from: SocketAddr,
        bytes: Vec<u8>,
    },
    Dial {
        from: HostId,
        life: u32,
        exchange: ExchangeId,
        bytes: Vec<u8>,
    },
    Replied {
        life: u32,
        exchange: ExchangeId,
        /// The reply. It is empty if the exchange has none.
        result: Result<Vec<u8>, Failure>,
    },
    Tunnel(Connection, Segment),
    /// An arrival at a port that a gateway keeps for a guest.
    AtGuestPort(u16, Box<Arrival>),
    /// A connection attempt has timed out. This is a local timer of the dialling host, not a packet.
    TimedOut {
        life: u32,
        exchange: ExchangeId,
        to: SocketAddr,
    },
}

/// An encrypted packet that leaves a host.
#[derive(Debug)]
pub(super) enum Departure {
    Tunnel(Connection, Segment),
    Datagram {
        link: Link,
        to: SocketAddr,
        bytes: Vec<u8>,
    },
    Dial {
        to: SocketAddr,
        life: u32,
        exchange: ExchangeId,
        bytes: Vec<u8>,
    },
}

/// Identifies the TCP connection of a tunnel by the host that has opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub guest: HostId,
    pub life: u32,
    pub id: TunnelId,
}

/// A TCP segment on a tunnel's connection.
#[derive(Clone, Debug)]
pub(super) enum Segment {
    /// The handshake. It leaves with the destination, and arrives with the source.
    Connect(SocketAddr),
    Accept,
    Data(Vec<u8>),
    /// A FIN or a reset.
    Close,
}
