//! A client's connection over any kind of socket.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::tcp::OwnedReadHalf;

use super::User;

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
pub type Reader = Box<dyn ClientReader>;
/// The sending side of a connection.
pub type Writer = Box<dyn AsyncWrite + Unpin>;

/// The receiving side of any kind of socket.
pub trait ClientReader: AsyncRead + Unpin {
    /// Looks up the user who owns the client's socket. Call this once the client has sent something: before that, Wine
    /// does not know the socket's process.
    fn user(&self) -> User {
        User::Unchecked
    }
}

impl ClientReader for OwnedReadHalf {}

#[cfg(unix)]
impl ClientReader for tokio::net::unix::OwnedReadHalf {}

#[cfg(test)]
impl ClientReader for tokio::io::ReadHalf<tokio::io::DuplexStream> {}

/// The receiving side of a TCP connection whose client's user can be looked up.
pub(super) struct UserReader(pub OwnedReadHalf);

impl ClientReader for UserReader {
    fn user(&self) -> User {
        let client = self.0.peer_addr();
        client.map_or(User::Unknown, |client| User::of(self.0.as_ref(), client))
    }
}

impl AsyncRead for UserReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

/// The kind of socket through which a client has connected. Together with the client's user and token, it determines
/// the client's permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The agent's only socket.
    SoleSocket,
    /// The admin socket: a Unix socket that only users who may send all requests can open.
    AdminSocket,
    /// A TCP port, from this host. The agent also has an admin socket, with this path.
    Local(Rc<str>),
    /// A TCP port, from another host. The agent also has an admin socket, with this path.
    Remote(Rc<str>),
}
