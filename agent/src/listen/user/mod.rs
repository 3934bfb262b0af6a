//! Asks the kernel which user owns the other end of a connection.
//!
//! Root and the agent's own user are *trusted*, because they can read the agent's files and memory anyway. On Windows,
//! an administrator's elevated process takes the place of root.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "linux")]
mod namespace;
#[cfg(windows)]
mod windows;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

#[cfg(unix)]
use nix::unistd::geteuid;
use tokio::net::TcpStream;
use tracing::warn;

#[cfg(unix)]
use crate::accounts::ROOT_ID;
#[cfg(target_os = "linux")]
use linux::{find_owner, find_socket};
#[cfg(windows)]
use windows::find_socket;

/// True if this system can tell the user of a TCP client.
pub(super) const HAS_USER_LOOKUP: bool = cfg!(any(target_os = "linux", windows));

/// The user of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum User {
    /// There was no lookup, because the listener needs none.
    Unchecked,
    /// Root, or the agent's own user.
    Trusted,
    /// A TCP client that may be trusted, where the agent cannot verify that: the lookup does not work, or a container's
    /// port relay may have connected for somebody else.
    Unverified,
    /// Another user of this host, with its user ID or SID.
    Other(String),
    /// The client is on another host or in another network namespace, it has closed its socket, or the lookup failed.
    Unknown,
}

impl User {
    /// The user with an ID from [`identify`].
    #[cfg(unix)]
    pub(super) fn with_id(uid: Option<u32>) -> User {
        match uid {
            Some(uid) if uid == ROOT_ID || uid == geteuid().as_raw() => User::Trusted,
            Some(uid) => User::Other(uid.to_string()),
            None => User::Unknown,
        }
    }

    /// Looks up the user at the other end of a connection from `client`.
    pub(super) fn of(stream: &TcpStream, client: SocketAddr) -> User {
        let found = stream
            .local_addr()
            .and_then(|server| find_socket(canonical(client), canonical(server)));
        match found {
            // After a reset, the client's address may belong to a new connection of another user, while the requests of
            // the old one can still be read. So the connection must have outlasted the lookup.
            Ok(Some(socket)) if socket.is_connected && stream.peer_addr().is_ok() => match socket.owner {
                User::Trusted if is_in_user_namespace() => User::Unverified,
                owner => owner,
            },
            Ok(_) => User::Unknown,
            Err(error) => {
                warn!(target: "agent.ipc", "Failed to look up the user of client {client}: {error}");
                User::Unknown
            }
        }
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            User::Trusted => f.write_str("root or the agent's user"),
            User::Other(id) => write!(f, "user {id}"),
            User::Unverified => f.write_str("unverified user"),
            User::Unchecked | User::Unknown => f.write_str("unknown user"),
        }
    }
}

/// Checks that the lookup works, by looking up the agent's own listener.
pub(super) fn try_lookup(listener: SocketAddr) -> io::Result<()> {
    match find_socket(canonical(listener), no_peer(listener))? {
        Some(socket) if socket.owner == User::Trusted => Ok(()),
        // Wine knows the process of a socket only once that has sent something.
        Some(_) if cfg!(windows) => Ok(()),
        Some(_) => Err(io::Error::other(
            "the kernel does not identify the agent's own user",
        )),
        None => Err(io::Error::other(
            "the kernel does not report the agent's own socket",
        )),
    }
}

/// The user ID of the server at a local TCP address: of its connection to `client`, or else of its listener. `None` if
/// there is no such socket, or its user is unknown.
#[cfg(unix)]
pub(crate) fn server_owner(server: SocketAddr, client: Option<SocketAddr>) -> io::Result<Option<u32>> {
    find_owner(canonical(server), client.map_or(no_peer(server), canonical))
}

/// Checks a user ID that the kernel has reported for a local socket. `None` if it may stand for several users.
#[cfg(unix)]
pub(super) fn identify(uid: u32) -> Option<u32> {
    #[cfg(target_os = "linux")]
    if namespace::is_ambiguous(uid) {
        return None;
    }
    Some(uid)
}

/// True in a user namespace. The relay that publishes a port of a rootless container connects as the container's root,
/// whoever its client is.
pub(super) fn is_in_user_namespace() -> bool {
    #[cfg(target_os = "linux")]
    return namespace::is_inside();
    #[cfg(not(target_os = "linux"))]
    return false;
}

/// A TCP socket of this host.
#[derive(Debug)]
struct Socket {
    owner: User,
    /// True if the socket has connected and can still receive. It may have shut down its sending side.
    is_connected: bool,
}

#[cfg(not(any(target_os = "linux", windows)))]
fn find_socket(_local: SocketAddr, _remote: SocketAddr) -> io::Result<Option<Socket>> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(all(unix, not(target_os = "linux")))]
fn find_owner(_local: SocketAddr, _remote: SocketAddr) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The remote address with which a lookup finds a listener.
fn no_peer(listener: SocketAddr) -> SocketAddr {
    let any: IpAddr = match canonical(listener) {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(any, 0)
}

/// Converts an IPv4-mapped address, which a socket for both families reports, to IPv4.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

#[cfg(all(test, any(target_os = "linux", windows)))]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// A client, the server's end of its connection, and the client's address.
    async fn connect(listener: &TcpListener) -> (TcpStream, TcpStream, SocketAddr) {
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(b"request").await.unwrap();
        let (server, address) = listener.accept().await.unwrap();
        (client, server, address)
    }

    /// The user of this process's own TCP clients. The tests may run in a rootless container.
    fn own_user() -> User {
        if is_in_user_namespace() {
            User::Unverified
        } else {
            User::Trusted
        }
    }

    #[tokio::test]
    async fn a_client_of_the_same_user_is_trusted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        try_lookup(listener.local_addr().unwrap()).unwrap();

        let (_client, server, address) = connect(&listener).await;
        assert_eq!(User::of(&server, address), own_user());
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_client_stays_trusted_after_a_half_close_but_not_after_a_close() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (mut client, server, address) = connect(&listener).await;

        client.shutdown().await.unwrap();
        assert_eq!(User::of(&server, address), own_user());

        // A child process of another test holds a copy of the socket until its exec.
        drop(client);
        let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
        while User::of(&server, address) != User::Unknown {
            assert!(
                tokio::time::Instant::now() < deadline,
                "a closed socket has a user"
            );
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_listener_on_the_port_of_a_remote_client_does_not_count_as_that_client() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (_client, server, _) = connect(&listener).await;

        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(User::of(&server, other.local_addr().unwrap()), User::Unknown);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_reset_connection_does_not_get_the_user_of_the_next_one_from_its_port() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (client, reset, _) = connect(&listener).await;
        socket2::SockRef::from(&client)
            .set_linger(Some(std::time::Duration::ZERO))
            .unwrap();
        drop(client);
        reset.ready(tokio::io::Interest::ERROR).await.unwrap();

        let (_next, _server, address) = connect(&listener).await;
        assert_eq!(User::of(&reset, address), User::Unknown);
    }
}
