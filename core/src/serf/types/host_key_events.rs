//! What the [exchange of host keys](crate::serf::host_keys) asks of its caller.

use std::sync::Arc;

use fyrd_keys::{Fingerprint, HostId, Key};

use crate::swim::delegate::StreamId;

/// Work for the caller. An event may be dropped: the exchange repeats what is needed.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event {
    /// [`Exchange::unsaved`](crate::serf::host_keys::Exchange::unsaved) has changed.
    Learned,
    /// A member lacks statements. This repeats, with growing pauses, until an [`Input::Delivered`](crate::serf::host_keys::Input::Delivered).
    Due {
        /// The member.
        name: Arc<str>,
        /// The key in its answer.
        key: HostId,
        /// The number of the last statement that it has.
        delivered: u64,
        /// False if it runs an older version, to which nothing may be sent.
        takes_statements: bool,
    },
    /// A message from another host's [`Input::Send`](crate::serf::host_keys::Input::Send). Any member can forge it.
    Message {
        /// The member that claims to have sent it.
        from: Arc<str>,
        /// The message.
        body: Vec<u8>,
    },
    /// A host that has missed a rotation asks for its recovery token. Answer with [`Input::Token`](crate::serf::host_keys::Input::Token).
    TokenWanted {
        /// The stream of the request.
        stream: StreamId,
        /// The name that the host claims.
        name: String,
        /// The ticket that it has shown.
        ticket: Key,
    },
    /// This host has fetched a recovery token. Any host with its key can have made it.
    Token {
        /// The token.
        token: String,
        /// The primary key at the time of the request.
        replaces: Fingerprint,
    },
}
