//! The types exchanged between an endpoint and its caller.
//!
//! See [`crate::endpoint`] for the terms *gateway* and *guest*.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::ping_report::{PingId, PingReport};
use crate::envelope::{Sealed, Unopened, Unreadable};
use crate::node::{Effect, ExchangeId, StreamId};
use crate::time::Time;
use crate::wire::DecodeError;

/// The local port, with its UDP socket and TCP listener, at which a packet arrives or leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Link {
    /// The member's own port.
    Gossip,
    /// A port that this gateway has allocated to a guest ([`Output::Listen`]).
    GuestPort(u16),
    /// An ephemeral UDP port on this local address. A few pings are sent from it to test the address, and
    /// their acks arrive at the member's own port. Only an endpoint with
    /// [`Addresses::Local`](super::Addresses::Local) uses it.
    Source(IpAddr),
}

/// Identifies a tunnel: a TCP connection that carries the datagrams between a gateway and a guest whose network blocks
/// UDP. An endpoint never uses an id twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TunnelId(pub(super) u64);

/// An action for the caller to execute. Only gateways (relays) get outputs about ports, and only their guests
/// (hosts behind NAT) open tunnels.
#[derive(Debug)]
#[non_exhaustive]
pub enum Output {
    /// Send a UDP datagram. If the gossip socket refuses it, report [`LinkEvent::SendFailed`].
    Transmit {
        /// The socket to send from.
        link: Link,
        /// The destination.
        to: SocketAddr,
        /// The complete UDP payload.
        bytes: Vec<u8>,
    },
    /// Open a TCP connection and write a request. Report the result to
    /// [`Endpoint::handle_dialled`](super::Endpoint::handle_dialled).
    Dial {
        /// The id to pass along with the result.
        id: ExchangeId,
        /// The address to connect to.
        to: SocketAddr,
        /// The complete request to write.
        bytes: Vec<u8>,
        /// True if a reply must be read. Otherwise, close the connection after the request.
        expect_reply: bool,
        /// The timeout for the whole exchange.
        timeout: Duration,
    },
    /// Write the reply on an inbound stream, then close the stream.
    Reply {
        /// The inbound stream to reply on.
        id: StreamId,
        /// The complete reply to write.
        bytes: Vec<u8>,
    },
    /// Close an inbound stream without a reply.
    Close(StreamId),
    /// Bind a UDP socket and a TCP listener to this port for a guest. Report [`LinkEvent::Listening`].
    Listen(u16),
    /// Close the sockets at this guest port.
    Unlisten(u16),
    /// Open a TCP tunnel to a gateway, and report [`LinkEvent::TunnelOpened`] or [`LinkEvent::TunnelClosed`].
    /// The caller needs no timeout, because the endpoint has its own.
    OpenTunnel {
        /// The id of the new tunnel.
        id: TunnelId,
        /// The gateway's gossip address.
        to: SocketAddr,
    },
    /// Write to a tunnel. If it is congested, the caller may drop the bytes, but never only a part of them.
    WriteTunnel {
        /// The tunnel to write to.
        id: TunnelId,
        /// The bytes to write.
        bytes: Vec<u8>,
    },
    /// Close a tunnel, or stop connecting. Nothing needs to be reported.
    CloseTunnel(TunnelId),
    /// Find the source address of the route to this peer, and mark it in this and all later calls of
    /// [`Endpoint::handle_addresses`](super::Endpoint::handle_addresses). Only an endpoint with
    /// [`Addresses::Local`](super::Addresses::Local) asks for that.
    FindRoute(SocketAddr),
    /// Bytes from a peer were rejected. This is for logs and metrics; anyone who can reach a port can cause it.
    Rejected {
        /// The address that the bytes came from.
        from: SocketAddr,
        /// Why they were rejected.
        reason: Rejection,
    },
    /// A datagram was dropped before it reached a socket, for example because there was no nonce. Treat this like an
    /// error of the gossip socket.
    Unsent {
        /// The destination.
        to: SocketAddr,
        /// The reason, for the log.
        reason: String,
    },
    /// A diagnostic ping has finished.
    Pinged {
        /// The id that [`Endpoint::ping`](super::Endpoint::ping) has returned.
        id: PingId,
        /// What the ping has measured.
        report: Box<PingReport>,
    },
    /// A member reports why it has not responded to a query that this member sent.
    QueryStatus(crate::serf::QueryStatus),
    /// Work for a caller that has started the [exchange of host keys](crate::serf::host_keys).
    HostKeys(crate::serf::host_keys::Event),
    /// An effect that does not concern the network: an event, a command's result, or a request to the
    /// keyring, the resolver or the store.
    Node(Effect),
    /// An output of the key management, such as a keyring to save or the progress of a rotation. Only an
    /// endpoint with [key management](super::Config::with_key_management) emits it.
    Keys(crate::rotation::Output),
    /// The result of [`Endpoint::probe_key`](super::Endpoint::probe_key).
    #[doc(hidden)]
    KeyProbed(KeyProbeReport),
}

/// How the known hosts have answered a key probe.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyProbeReport {
    /// The first host that has answered with the key.
    pub found: Option<SocketAddr>,
    /// The number of hosts that encrypt with another key.
    pub other_key: usize,
    /// The number of hosts that have sent no valid reply.
    pub silent: usize,
    /// The number of known hosts that were not pinged.
    pub untried: usize,
}

/// A change of a socket or tunnel, for [`Endpoint::handle_link`](super::Endpoint::handle_link).
#[derive(Debug)]
#[non_exhaustive]
pub enum LinkEvent<'a> {
    /// The operating system has refused to send a datagram.
    SendFailed {
        /// The destination.
        to: SocketAddr,
        /// The error, for example `network is unreachable`.
        reason: &'a str,
    },
    /// The connection of an [`Output::Dial`] is established. A new member handles the user events from that moment on, so
    /// report it before the exchange ends.
    Connected {
        /// The id from the output.
        id: ExchangeId,
        /// The time just before the request was written.
        at: Time,
    },
    /// The result of an [`Output::Listen`].
    Listening {
        /// The port that the caller was asked to bind.
        port: u16,
        /// The error for the log, if the port could not be bound.
        result: Result<(), String>,
    },
    /// The connection of an [`Output::OpenTunnel`] is established.
    TunnelOpened(TunnelId),
    /// A tunnel has ended, or could not be opened.
    TunnelClosed(TunnelId),
}

/// The reason why bytes from a peer were rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// A datagram has another label, cannot be decrypted, or is outside the replay window.
    #[error("{0}")]
    Datagram(Unopened),
    /// A datagram cannot be decoded.
    #[error("{0}")]
    Malformed(DecodeError),
    /// Some messages of a datagram cannot be decoded. The others were handled.
    #[error("{0}")]
    PartlyMalformed(DecodeError),
    /// A host that is not this member's gateway has relayed a datagram. A former gateway does so for some minutes.
    #[error("relayed by a host that is not this member's gateway")]
    NotFromGateway,
    /// A stream has another label, or does not contain a message.
    #[error("{0}")]
    StreamFraming(Unreadable),
    /// The message of a stream cannot be decrypted, or is outside the replay window.
    #[error("{0}")]
    StreamEncryption(Sealed),
    /// The message of a stream cannot be decoded.
    #[error("{0}")]
    StreamMalformed(DecodeError),
}

/// An endpoint's packet counters since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Datagrams received at any port or through a tunnel, including rejected ones.
    pub datagrams_received: u64,
    /// Datagrams whose messages have reached the node.
    pub datagrams_handled: u64,
    /// Bytes of the datagrams that this gateway has relayed to its guests.
    pub bytes_relayed: u64,
}
