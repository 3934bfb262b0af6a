//! A client's connection over any kind of socket.

use std::rc::Rc;

use tokio::io::{AsyncRead, AsyncWrite};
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
    /// The client's user. `None` if [`ClientReader::look_up_user`] has to find it.
    pub user: Option<User>,
}

/// The receiving side of a connection.
pub type Reader = Box<dyn ClientReader>;
/// The sending side of a connection.
pub type Writer = Box<dyn AsyncWrite + Unpin>;

/// The receiving side of any kind of socket.
pub trait ClientReader: AsyncRead + Unpin {
    /// Looks up the user who owns the client's socket. Call this once the client has sent something: before that, Wine
    /// does not know the socket's process.
    fn look_up_user(&self) -> User {
        User::Unknown
    }
}

impl ClientReader for OwnedReadHalf {
    fn look_up_user(&self) -> User {
        let client = self.peer_addr();
        client.map_or(User::Unknown, |client| User::of(self.as_ref(), client))
    }
}

#[cfg(unix)]
impl ClientReader for tokio::net::unix::OwnedReadHalf {}

#[cfg(test)]
impl ClientReader for tokio::io::ReadHalf<tokio::io::DuplexStream> {}

/// The kind of socket through which a client has connected. Together with the client's user and token, it determines
/// the client's permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The configured address of an agent without an admin socket, or the private socket that accompanies it.
    Main,
    /// The admin socket: a Unix socket that only users who may send all requests can open.
    AdminSocket,
    /// A TCP port, from this host. The agent also has an admin socket, with this path.
    Local(Rc<str>),
    /// A TCP port, from another host. The agent also has an admin socket, with this path.
    Remote(Rc<str>),
}
