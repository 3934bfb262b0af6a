//! The I/O that a node asks its caller, the driver, to perform. The driver executes the effects in order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::memory::{Commit, Record};
use super::no_answer::QueryStatus;
use super::{Answer, Event, QueryKey, QueryUpdate, host_key_events};
use crate::serf::keyring::{KeyBytes, KeyOp};
use crate::swim::PathTest;
use crate::swim::delegate::{ExchangeId, StreamId};

/// Identifies a command until it is answered. The caller chooses the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Identifies a keyring operation until the driver returns its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyringId(pub(in crate::serf) QueryKey);

impl KeyringId {
    /// The Lamport time of the operation's query.
    pub(crate) fn ltime(self) -> u64 {
        let (ltime, _) = self.0;
        ltime
    }
}

/// An entry of the node's output queue. The [endpoint](crate::endpoint) converts each to its own output type.
#[doc(hidden)]
#[derive(Debug)]
pub enum Outgoing {
    /// A message to a peer.
    Packet(Packet),
    /// Work for the endpoint's caller.
    Effect(Effect),
    /// An effect for the [key manager](crate::rotation). If the endpoint has none, its caller gets the
    /// effect.
    Keys(Effect),
    /// A datagram that must take a particular path.
    PathTest(PathTest),
    /// Work for the exchange of host keys.
    HostKeys(host_key_events::Event),
    /// A member's reason for not responding to a query.
    QueryStatus(QueryStatus),
}

impl From<Effect> for Outgoing {
    fn from(effect: Effect) -> Outgoing {
        Outgoing::Effect(effect)
    }
}

impl From<Packet> for Outgoing {
    fn from(packet: Packet) -> Outgoing {
        Outgoing::Packet(packet)
    }
}

/// A message to a peer, which the endpoint has yet to compress, encrypt and label.
#[doc(hidden)]
#[derive(Debug)]
pub enum Packet {
    /// Send a datagram. `plain` is a single message or a compound.
    Send {
        /// The destination.
        to: SocketAddr,
        /// The encoded message or compound.
        plain: Vec<u8>,
        /// True if the endpoint has to add a checksum: the receiver supports checksums, and memberlist would
        /// add one to this kind of message (docs/internals/protocol.md#a6-crc).
        crc: bool,
    },
    /// Open a stream, send `plain`, and read the answer if one is expected. The result goes to
    /// [`Node::handle_exchange`](crate::node::Node::handle_exchange).
    Exchange {
        /// The id that the driver returns with the result.
        id: ExchangeId,
        /// The address to dial.
        to: SocketAddr,
        /// One encoded stream message.
        plain: Vec<u8>,
        /// True if the peer sends an answer.
        expect_reply: bool,
        /// The timeout for the whole exchange.
        timeout: Duration,
    },
    /// Answer on a stream that a peer has opened, then close the stream.
    Reply {
        /// The id of the stream.
        id: StreamId,
        /// One encoded stream message.
        plain: Vec<u8>,
    },
}

/// Work for the caller that does not concern the network.
#[derive(Debug)]
pub enum Effect {
    /// Deliver an event to event handlers and other subscribers.
    Event(Arc<Event>),
    /// Deliver a response, an acknowledgement, or the end of a query that this node has sent.
    QueryUpdate(QueryUpdate),
    /// Return the result of a command to its caller.
    Answer {
        /// The id of the command.
        id: CommandId,
        /// The result.
        answer: Answer,
    },
    /// Change or list the keyring. The result comes back as [`Input::Keyring`](crate::node::Input::Keyring).
    Keyring {
        /// The id that the driver returns with the result.
        id: KeyringId,
        /// The operation.
        op: KeyOp,
        /// The key for the operation; empty for a listing.
        key: KeyBytes,
    },
    /// Resolve the names of these seeds. The result comes back as
    /// [`Input::LookedUp`](crate::node::Input::LookedUp).
    LookUp(Vec<Arc<str>>),
    /// An attempt of `-retry-join` has failed.
    JoinFailed {
        /// The reason, as a message for users.
        reason: String,
        /// The time until the next attempt. `None` after the last one: the agent then has to exit without
        /// leaving.
        again: Option<Duration>,
    },
    /// Write this record to the snapshot with the next commit.
    Record(Record),
    /// Atomically write the records since the last commit to the snapshot.
    Commit(Commit),
    /// The node has lost a name conflict to another node. The agent has to exit without leaving.
    LostName,
}
