//! The outputs of the [exchange of host keys](crate::serf::host_keys), in which members learn each other's
//! public keys. A statement is a numbered message of this host for all others, such as a key revocation.

use std::sync::Arc;

use fyrd_keys::{Fingerprint, HostId, Key};

use crate::swim::delegate::StreamId;

/// A request from the exchange to its caller. It may be dropped, because the exchange retries.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event {
    /// [`Exchange::unsaved`](crate::serf::host_keys::Exchange::unsaved) has changed, so the caller has to
    /// store it.
    Learned,
    /// A member lacks some of this host's statements, which the caller has to send. The event repeats with
    /// backoff until an [`Input::Delivered`](crate::serf::host_keys::Input::Delivered).
    Due {
        /// The name of the member.
        name: Arc<str>,
        /// The member's public host key.
        key: HostId,
        /// The serial number of the last statement that the member has stored.
        delivered: u64,
        /// False if the member has not said that it takes statements, so that none may be sent to it.
        takes_statements: bool,
    },
    /// A message from another host's [`Input::Send`](crate::serf::host_keys::Input::Send). Any member can forge it.
    Message {
        /// The member that claims to have sent it.
        from: Arc<str>,
        /// The message.
        body: Vec<u8>,
    },
    /// A host that has missed a key rotation requests its recovery token. Answer with
    /// [`Input::Token`](crate::serf::host_keys::Input::Token).
    TokenWanted {
        /// The stream of the request.
        stream: StreamId,
        /// The name that the host claims.
        name: String,
        /// The credential of the request, which the host has derived from a retired cluster key.
        ticket: Key,
    },
    /// This host has fetched a recovery token. Any host that knows this host's key can have created it.
    Token {
        /// The recovery token.
        token: String,
        /// The primary key at the time of the request.
        replaces: Fingerprint,
    },
    /// An operator has removed a host with `force-leave`. The event repeats with each gossiped copy of that intent.
    Removed {
        /// The name of the host. It need not be a member.
        name: String,
        /// True if the command was given to this node.
        is_local: bool,
    },
}
