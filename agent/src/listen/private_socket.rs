//! The private socket: a Unix socket that accompanies an agent's TCP port, because there the kernel names the user at each
//! end on every system, and no port relay reaches it.
//!
//! Its name follows from the port's address. On Linux it is an abstract socket, which has the scope of the port: one
//! network namespace. Elsewhere it is a file in /tmp, which is local to the host, and the same for all users. Any user can
//! take such a name, so both ends check the other's user.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use nix::unistd::geteuid;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use super::connection::{Connection, Origin};
use super::unix;
use super::user::{User, identify};
use crate::go;

/// The agent's side of a private socket.
#[derive(Debug)]
pub(super) struct Listener(unix::Listener);

/// The reason why an agent has no private socket.
#[derive(Debug, thiserror::Error)]
pub enum PrivateSocketError {
    /// The socket could not be created.
    #[error(
        "{name}: {}. Stop the process that has this name or remove its file, or set rpc_socket",
        go::os_error(source)
    )]
    Bind {
        /// The socket's name, as `ss -x` shows it.
        name: String,
        /// The reason that the system gives.
        source: io::Error,
    },
    /// The socket could not tell the agent's user from others.
    #[error(
        "all users outside this user namespace appear with the agent's user ID {0}. Run the agent as another user, or \
         set rpc_socket"
    )]
    AmbiguousUser(u32),
}

impl Listener {
    /// Listens on the private socket of the TCP listener at `address`.
    pub(super) fn bind(address: SocketAddr) -> Result<Listener, PrivateSocketError> {
        let uid = geteuid().as_raw();
        if identify(uid).is_none() {
            return Err(PrivateSocketError::AmbiguousUser(uid));
        }

        let name = name(address);
        let bound = system::bind(&name);
        bound
            .map(Listener)
            .map_err(|source| PrivateSocketError::Bind { name, source })
    }

    pub(super) async fn accept(&self) -> io::Result<Connection> {
        let stream = self.0.accept_stream().await?;
        let user = User::with_id(peer_id(&stream));
        let peer = unix::peer_name(&stream);
        let (reader, writer) = stream.into_split();
        Ok(Connection {
            reader: Box::new(reader),
            writer: Box::new(writer),
            peer,
            source: user.to_string(),
            origin: Origin::Main,
            user: Some(user),
        })
    }
}

/// A client's connection to a private socket. Nothing has been sent yet.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub stream: UnixStream,
    /// The user ID of the listener, which may be a stranger who has taken the name.
    pub owner: u32,
    /// True for the socket of a server at all addresses. Another server may have the target nevertheless: one with that
    /// very address, or one behind a NAT rule.
    pub is_wildcard: bool,
}

/// Connects to the private sockets that can belong to the TCP server at `target`: that of its address, and that of a
/// server at all addresses.
pub(crate) async fn connect(target: SocketAddr) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    if !is_local(target) {
        return candidates;
    }

    let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, target.port()));
    for address in [target, wildcard] {
        if let Ok(stream) = connect_when_ready(&name(address)).await
            && let Some(owner) = peer_id(&stream)
        {
            candidates.push(Candidate {
                stream,
                owner,
                is_wildcard: address.ip().is_unspecified(),
            });
        }
    }
    candidates
}

/// Unlike TCP, a Unix socket fails at once while its backlog is full.
async fn connect_when_ready(name: &str) -> io::Result<UnixStream> {
    let deadline = Instant::now() + BACKLOG_WAIT;
    loop {
        match system::connect(name).await {
            Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                sleep(BACKLOG_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// True if the address belongs to this host. Binding a socket would not show that: with `ip_nonlocal_bind`, it succeeds
/// for any address.
fn is_local(target: SocketAddr) -> bool {
    let ip = target.ip().to_canonical();
    // Connecting a UDP socket sends nothing. A local address is its own source, unless it is a secondary one.
    let source = || {
        let socket = match target {
            SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
            SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
        };
        socket.connect(target)?;
        socket.local_addr()
    };
    ip.is_loopback()
        || source().is_ok_and(|source| source.ip().to_canonical() == ip)
        || if_addrs::get_if_addrs().is_ok_and(|own| own.iter().any(|own| own.ip() == ip))
}

fn name(address: SocketAddr) -> String {
    let ip = address.ip().to_canonical();
    let port = address.port();
    if ip.is_unspecified() {
        format!("{}any-{port}", system::NAME_PREFIX)
    } else {
        format!("{}{ip}-{port}", system::NAME_PREFIX)
    }
}

fn peer_id(stream: &UnixStream) -> Option<u32> {
    identify(stream.peer_cred().ok()?.uid())
}

/// How long a client waits for room in the backlog before it uses TCP.
const BACKLOG_WAIT: Duration = Duration::from_secs(1);

const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(2);

#[cfg(target_os = "linux")]
mod system {
    use std::io;

    use tokio::net::UnixStream;

    use crate::listen::unix::Listener;

    /// Tools show the leading NUL byte of an abstract name as `@`.
    pub const NAME_PREFIX: &str = "@fyrd-rpc-";

    pub fn bind(name: &str) -> io::Result<Listener> {
        Listener::bind_abstract(&with_nul(name))
    }

    pub async fn connect(name: &str) -> io::Result<UnixStream> {
        UnixStream::connect(with_nul(name)).await
    }

    fn with_nul(name: &str) -> String {
        name.replacen('@', "\0", 1)
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::io;
    use std::os::unix::fs::FileTypeExt;

    use tokio::net::UnixStream;

    use crate::listen::unix::{Listener, OWNER_MODE};

    /// Not `TMPDIR`, which differs between users and sessions, and can be too long for a socket.
    pub const NAME_PREFIX: &str = "/tmp/fyrd-rpc-";

    pub fn bind(name: &str) -> io::Result<Listener> {
        Listener::bind(name.as_ref(), OWNER_MODE)
    }

    pub async fn connect(name: &str) -> io::Result<UnixStream> {
        // A stranger's symbolic link could lead to another socket of the client's own user.
        if !std::fs::symlink_metadata(name)?.file_type().is_socket() {
            return Err(io::ErrorKind::NotFound.into());
        }
        UnixStream::connect(name).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_depends_on_the_address_and_the_port_but_not_on_their_spelling() {
        let name = |address: &str| name(address.parse().unwrap());
        assert_eq!(name("0.0.0.0:1"), name("[::]:1"));
        assert_eq!(name("127.0.0.1:1"), name("[::ffff:127.0.0.1]:1"));
        for other in ["127.0.0.1:2", "127.0.0.2:1", "[::1]:1", "0.0.0.0:1"] {
            assert_ne!(name("127.0.0.1:1"), name(other));
        }

        // macOS and FreeBSD allow 103 bytes.
        assert!(name("[1111:2222:3333:4444:5555:6666:7777:8888]:65535").len() <= 103);
    }
}
