//! A client's connection over any kind of socket.

use std::rc::Rc;

use tokio::io::{AsyncRead, AsyncWrite};

/// A client that has just connected.
pub struct Connection {
    /// The client's requests.
    pub reader: Reader,
    /// The connection to the client.
    pub writer: Writer,
    /// The client's name in the log.
    pub peer: String,
    /// The client's address, without a port.
    pub source: String,
    /// The kind of socket through which the client has connected.
    pub origin: Origin,
}

/// The receiving side of a connection.
pub type Reader = Box<dyn AsyncRead + Unpin>;
/// The sending side of a connection.
pub type Writer = Box<dyn AsyncWrite + Unpin>;

/// The kind of socket through which a client has connected. It determines the client's permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The agent's only socket. If the agent has a token, clients must send it. Then they may send all
    /// requests.
    SoleSocket,
    /// The admin socket: a Unix socket that only users who may send all requests can open.
    AdminSocket,
    /// A TCP port, from this host. The agent also has an admin socket, with this path.
    Local(Rc<str>),
    /// A TCP port, from another host. The agent also has an admin socket, with this path.
    Remote(Rc<str>),
}
