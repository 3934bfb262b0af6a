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

/// An entry of the node's output queue. The public [`Effect`] cannot gain variants, so newer kinds of output
/// are variants of this type. The [endpoint](crate::endpoint) converts each to its own output type.
#[derive(Debug)]
pub(crate) enum Outgoing {
    Effect(Effect),
    /// An effect for the [key manager](crate::rotation). If the endpoint has none, its caller gets the
    /// effect.
    Keys(Effect),
    PathTest(PathTest),
    HostKeys(host_key_events::Event),
    QueryStatus(QueryStatus),
}

impl Outgoing {
    /// Converts the output for a caller that drives the node without an endpoint. `None` if it has no such
    /// form.
    pub fn into_effect(self) -> Option<Effect> {
        match self {
            Outgoing::Effect(effect) | Outgoing::Keys(effect) => Some(effect),
            Outgoing::PathTest(PathTest { to, plain, .. }) => Some(Effect::Send {
                to,
                plain,
                crc: false,
            }),
            _ => None,
        }
    }
}

impl From<Effect> for Outgoing {
    fn from(effect: Effect) -> Outgoing {
        Outgoing::Effect(effect)
    }
}

/// An I/O request from the node to its caller, the driver.
#[derive(Debug)]
pub enum Effect {
    /// Send a datagram. `plain` is a single message or a compound. The driver has to compress it (if
    /// compression is on and makes it smaller), add the checksum if `crc` is set, encrypt it, and add the
    /// label.
    Send {
        /// The destination.
        to: SocketAddr,
        /// The encoded message or compound.
        plain: Vec<u8>,
        /// True if the driver has to add a checksum: the receiver supports checksums, and memberlist would
        /// add one to this kind of message (docs/internals/protocol.md#a6-crc).
        crc: bool,
    },
    /// Open a stream, send `plain`, which the driver compresses and encrypts, and read the answer if one is
    /// expected. The result comes back as [`Input::Exchange`](crate::node::Input::Exchange).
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
