//! The [`Input`]s that the driver gives to a node.
//!
//! The *driver* is the code that does the node's I/O.
//!
//! See [`crate::node`] for the terms *gateway*, *guest* and *site*.

use std::net::SocketAddr;

use crate::serf::keyring::KeyringResult;
use crate::serf::{Command, CommandId, KeyringId, LookedUp, Seeds};
use crate::swim::delegate::{ExchangeId, StreamId};
use crate::swim::failure::Failure;
use crate::swim::gateway::GatewayLimits;
use crate::swim::sites::SiteSettings;
use crate::wire::message::{Message, StreamMessage};

/// An event that the driver reports to a node by [`Node::handle`](crate::node::Node::handle).
#[derive(Debug)]
pub enum Input<'a> {
    /// A deadline may have passed.
    Tick,
    /// A datagram has arrived, and the driver has decrypted and decoded it.
    Datagram {
        /// The sender's UDP address. It is never used to identify a peer.
        from: SocketAddr,
        /// The number of bytes that the datagram had on the wire.
        len: usize,
        /// The datagram's messages, without those that [`recognise`](crate::node::Node::recognise) has
        /// handled.
        messages: &'a [Message<'a>],
    },
    /// A peer opened a stream, and its message has arrived.
    ///
    /// The node answers with an [`Effect::Reply`](crate::serf::Effect::Reply), or not at all. If there is no
    /// reply among the effects, and no reply is held back ([`holds_reply`](crate::node::Node::holds_reply)),
    /// the driver closes the stream.
    Stream {
        /// The address of the peer that opened the stream.
        from: SocketAddr,
        /// Identifies the stream in the reply.
        id: StreamId,
        /// The message of the stream.
        message: &'a StreamMessage<'a>,
    },
    /// An outbound TCP exchange that the node has requested, such as a push/pull, has finished.
    Exchange {
        /// The id of the exchange.
        id: ExchangeId,
        /// The reply, `None` if no reply was expected, or the reason for the failure.
        result: Result<Option<&'a StreamMessage<'a>>, Failure>,
    },
    /// The operating system refused to send a datagram to this address.
    SendFailed {
        /// The destination of the datagram.
        to: SocketAddr,
        /// The reason, as a message for users (for example `network is unreachable`).
        reason: &'a str,
    },
    /// The result of an [`Effect::Keyring`](crate::serf::Effect::Keyring), which asked the driver to change
    /// or list the keyring.
    Keyring {
        /// The id from the effect.
        id: KeyringId,
        /// The result of the change.
        result: KeyringResult,
    },
    /// The initial join has finished. From now on, the node keeps reconnecting to these seeds when necessary.
    Seeds(Seeds),
    /// The driver has resolved the names of seeds, as [`Effect::LookUp`](crate::serf::Effect::LookUp) asked.
    LookedUp(Vec<LookedUp>),
    /// Discovery on the local network has found agents of this cluster at these addresses.
    Discovered(Vec<SocketAddr>),
    /// Makes this node a gateway: a relay that allocates ports to hosts behind NAT
    /// ([`Node::allocated_ports`](super::Node::allocated_ports)).
    Gateway(GatewayLimits),
    /// True if this gateway is shutting down or draining. Its guests then move to another gateway, if they
    /// know one. A leave has the same effect.
    GatewayEnds(bool),
    /// The result of opening the sockets at a port that this gateway has allocated to a guest.
    Opened {
        /// The guest's port.
        port: u16,
        /// The error message, if the port could not be bound.
        result: Result<(), String>,
    },
    /// A stream to a guest's port has delivered its message. The driver keeps the stream as it does with
    /// [`Input::Stream`].
    StreamToGuest {
        /// The guest's port, at which the stream has arrived.
        port: u16,
        /// The address of the peer that opened the stream.
        from: SocketAddr,
        /// Identifies the stream in the reply.
        id: StreamId,
        /// The message of the stream.
        message: &'a StreamMessage<'a>,
    },
    /// Makes this node a guest (a relayed host) of the gateway at this address, which is `None` while the
    /// driver is still resolving it. The first such input must come before all other inputs. The node joins
    /// no member until the gateway has allocated a port for it.
    Via(Option<SocketAddr>),
    /// The TCP tunnel to one of this node's gateways has been opened or closed.
    Carrier {
        /// The address of the gateway.
        gateway: SocketAddr,
        /// True if the connection is open.
        is_open: bool,
    },
    /// Makes this node test at its first join whether other members can reach it. If a gateway cannot, the
    /// node becomes that gateway's guest. This input must come before all others.
    MayNeedGateway,
    /// Configures this node's site. The driver gives this input at the start, if a tag that names sites is
    /// set.
    Site(SiteSettings),
    /// Gives this node a second address, for hosts in the same site. This input must come before all others.
    Inside {
        /// The address at which hosts in the same site reach this node.
        addr: SocketAddr,
        /// The name of the tag whose value identifies a host's site.
        tag: String,
    },
    /// A status report from the store, which persists the node's state.
    Store(StoreStatus),
    /// A user gives a command.
    Command {
        /// An id chosen by the driver, which the answer repeats.
        id: CommandId,
        /// The command to execute.
        command: Command,
    },
}

/// A status report from the store, which persists the node's state, to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreStatus {
    /// All commits up to this number are on the disk.
    Stored(u64),
    /// The store has failed. It has dropped the records that were not on the disk, and accepts none for now.
    Fails,
    /// The store is being rebuilt, and needs the node's full state. It has dropped the records that were not
    /// on the disk.
    WantsEverything,
}
