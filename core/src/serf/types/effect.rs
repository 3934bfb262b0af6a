//! The effects of a node: work that the driver carries out, in order and without decisions of its own.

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

/// Identifies a change of the keyring until the driver returns its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyringId(pub(in crate::serf) QueryKey);

/// An entry of the queue through which all work leaves a node. [`Effect`] is closed, so other kinds of work are variants
/// of this type. The [endpoint](crate::endpoint) turns each into an output.
#[derive(Debug)]
pub(crate) enum Outgoing {
    Effect(Effect),
    /// An effect for the [key management](crate::rotation). Without one, the caller gets it.
    Keys(Effect),
    PathTest(PathTest),
    HostKeys(host_key_events::Event),
    QueryStatus(QueryStatus),
}

impl Outgoing {
    /// The view of a caller that drives the node without an endpoint.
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

/// Work for the driver.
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
        /// True if the driver has to add a checksum. That is so if the receiver understands checksums, and
        /// memberlist sends such a message with a checksum (docs/internals/protocol.md#a6-crc).
        crc: bool,
    },
    /// Open a stream, send `plain`, which the driver compresses and encrypts, and read the answer if one is
    /// expected. The result comes back as [`Input::Exchange`](crate::node::Input::Exchange).
    Exchange {
        /// The id by which the result names the exchange.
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
    /// Pass an event to the listeners.
    Event(Arc<Event>),
    /// Pass on an answer to a query of this node, an acknowledgement, or the end of the query.
    QueryUpdate(QueryUpdate),
    /// A command has ended.
    Answer {
        /// The id of the command.
        id: CommandId,
        /// The result.
        answer: Answer,
    },
    /// Change or list the keyring. The result comes back as [`Input::Keyring`](crate::node::Input::Keyring).
    Keyring {
        /// The id by which the result names the change.
        id: KeyringId,
        /// The operation.
        op: KeyOp,
        /// The key for the operation; empty for a listing.
        key: KeyBytes,
    },
    /// Resolve the names of these seeds. The result comes back as
    /// [`Input::LookedUp`](crate::node::Input::LookedUp).
    LookUp(Vec<Arc<str>>),
    /// A try of `-retry-join` has failed.
    JoinFailed {
        /// The reason, as a message for users.
        reason: String,
        /// The time until the next try. `None` after the last try: then the agent has to end without leaving.
        again: Option<Duration>,
    },
    /// Store this record together with the next commit.
    Record(Record),
    /// Store the records since the last commit.
    Commit(Commit),
    /// The node has lost its name to another node. The agent has to end without leaving.
    LostName,
}
