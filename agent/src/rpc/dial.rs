//! Connects to an agent at `HOST:PORT` or `unix:PATH`. Errors have the messages of Go's net package, because scripts
//! and people know them from Serf.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::go;
use fyrd_core::addr::is_windows_path;
use fyrd_runtime::blocking;
use fyrd_runtime::problem::Advice;

/// A connection of any kind: TCP, or another stream socket.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The address at which commands look for an agent that has no admin socket.
pub(crate) const DEFAULT_ADDRESS: &str = "127.0.0.1:7373";

/// The prefix of a Unix socket's path.
pub(crate) const UNIX_PREFIX: &str = "unix:";

/// The admin socket (`rpc_socket`) of an agent from Fyrd's packages.
pub(crate) const ADMIN_SOCKET: &str = "/run/fyrd/rpc.sock";

/// The admin socket's path on this operating system (docs/systems.md). macOS and FreeBSD have no /run.
pub(crate) const SYSTEM_ADMIN_SOCKET: &str = if cfg!(target_os = "macos") {
    "/usr/local/var/run/fyrd/rpc.sock"
} else if cfg!(target_os = "freebsd") {
    "/var/run/fyrd/rpc.sock"
} else {
    ADMIN_SOCKET
};

/// The reason why no connection was opened, in the words of Go's net package.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The address is empty.
    #[error("dial tcp: missing address")]
    NoAddress,
    /// The address is not a host and a port.
    #[error("dial tcp: address {address}: {problem}")]
    Address {
        /// The address as given.
        address: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The port is not a number.
    #[error("dial tcp: address tcp/{0}: unknown port")]
    UnknownPort(String),
    /// The port is not from 0 to 65535.
    #[error("dial tcp: address {0}: invalid port")]
    InvalidPort(String),
    /// The host has no address.
    #[error("dial tcp: lookup {0}: no such host")]
    NoSuchHost(String),
    /// The lookup or the connection took too long.
    #[error("dial {0}: i/o timeout")]
    Timeout(String),
    /// The system refused the connection.
    #[error("dial {to}: connect: {}", go::os_error(source))]
    Connect {
        /// The network and the address.
        to: String,
        /// The reason that the system gives.
        source: io::Error,
    },
    /// This system has no Unix sockets.
    #[error("dial unix {0}: Unix sockets are not available on this system")]
    NoUnixSockets(String),
}

impl Advice for DialError {
    fn advice(&self) -> Option<&'static str> {
        match self {
            DialError::NoAddress
            | DialError::Address { .. }
            | DialError::UnknownPort(_)
            | DialError::InvalidPort(_)
            | DialError::NoSuchHost(_) => Some(
                "An agent's address is HOST:PORT, such as 127.0.0.1:7373 or [::1]:7373, or unix:PATH \
                 (-rpc-addr, SERF_RPC_ADDR).",
            ),
            DialError::Timeout(_) => Some(
                "The host may be down, or a firewall may be dropping the connection. Set the agent's address with \
                 -rpc-addr or SERF_RPC_ADDR.",
            ),
            DialError::Connect { source, .. } => match source.kind() {
                io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => Some(
                    "No agent is listening there. Start one with 'fyrd agent' and its usual options, or set its \
                     address with -rpc-addr=HOST:PORT or SERF_RPC_ADDR.",
                ),
                io::ErrorKind::PermissionDenied => Some(
                    "The agent's socket belongs to another user: run this command as that user, or as root.",
                ),
                _ => None,
            },
            DialError::NoUnixSockets(_) => None,
        }
    }
}

/// Connects to `unix:PATH`, or to any other address by TCP. Fails after `limit`.
pub async fn dial(address: &str, limit: Duration) -> Result<Box<dyn Stream>, DialError> {
    if let Some(path) = address.strip_prefix(UNIX_PREFIX) {
        return dial_unix(path, limit).await;
    }
    Ok(Box::new(dial_tcp(address, limit).await?))
}

/// Connects to a host by TCP. Fails after `limit`.
pub(crate) async fn dial_tcp(address: &str, limit: Duration) -> Result<TcpStream, DialError> {
    TcpTarget::resolve(address, limit).await?.dial().await
}

/// The socket addresses of a `HOST:PORT`, IPv4 first, because an agent by default listens on 127.0.0.1.
#[derive(Debug)]
pub(crate) struct TcpTarget {
    addresses: Vec<SocketAddr>,
    has_host: bool,
    deadline: tokio::time::Instant,
}

impl TcpTarget {
    /// Looks up the host. `limit` is the timeout for that and for [`TcpTarget::dial`] together.
    pub(crate) async fn resolve(address: &str, limit: Duration) -> Result<TcpTarget, DialError> {
        let deadline = tokio::time::Instant::now() + limit;
        if address.is_empty() {
            return Err(DialError::NoAddress);
        }
        let (host, port) = split_host_port(address).map_err(|problem| DialError::Address {
            address: address.to_owned(),
            problem,
        })?;
        let port = parse_port(port)?;

        let addresses = tokio::time::timeout_at(deadline, resolve(host, port))
            .await
            .map_err(|_| DialError::Timeout(format!("tcp: lookup {host}")))?
            .ok_or_else(|| DialError::NoSuchHost(host.to_owned()))?;
        Ok(TcpTarget {
            addresses,
            has_host: !host.is_empty(),
            deadline,
        })
    }

    /// The address that is tried first. An agent with the same `HOST:PORT` listens there.
    #[cfg(unix)]
    pub(crate) fn first(&self) -> Option<SocketAddr> {
        self.addresses.first().copied().map(wildcard_to_loopback)
    }

    /// Connects to the first address that answers.
    pub(crate) async fn dial(&self) -> Result<TcpStream, DialError> {
        let name = |target: &SocketAddr| {
            if self.has_host {
                format!("tcp {target}")
            } else {
                format!("tcp :{}", target.port())
            }
        };
        let stream = dial_any(&self.addresses, self.deadline, name).await?;
        // Without this option, requests take longer but still work.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }
}

#[cfg(unix)]
async fn dial_unix(path: &str, limit: Duration) -> Result<Box<dyn Stream>, DialError> {
    let to = format!("unix {path}");
    match tokio::time::timeout(limit, tokio::net::UnixStream::connect(path)).await {
        Ok(Ok(stream)) => Ok(Box::new(stream)),
        Ok(Err(source)) => Err(DialError::Connect { to, source }),
        Err(_) => Err(DialError::Timeout(to)),
    }
}

#[cfg(not(unix))]
async fn dial_unix(path: &str, _: Duration) -> Result<Box<dyn Stream>, DialError> {
    Err(DialError::NoUnixSockets(path.to_owned()))
}

/// Returns the first connection that succeeds, or else the error of the first address. `name` formats an address for
/// errors.
async fn dial_any(
    targets: &[SocketAddr],
    deadline: tokio::time::Instant,
    name: impl Fn(&SocketAddr) -> String,
) -> Result<TcpStream, DialError> {
    let mut first = None;
    let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
    for (untried, target) in (1..=count).rev().zip(targets) {
        // As in Go, an address that does not answer leaves time for the remaining addresses.
        let share = deadline.saturating_duration_since(tokio::time::Instant::now()) / untried;
        let error = match tokio::time::timeout(share, TcpStream::connect(wildcard_to_loopback(*target))).await
        {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(source)) => DialError::Connect {
                to: name(target),
                source,
            },
            Err(_) => DialError::Timeout(name(target)),
        };
        first.get_or_insert(error);
    }
    Err(first.unwrap_or(DialError::NoAddress))
}

/// Replaces a wildcard address by loopback. Linux does that itself, but Windows refuses to connect.
pub(crate) fn wildcard_to_loopback(target: SocketAddr) -> SocketAddr {
    match target.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => (Ipv4Addr::LOCALHOST, target.port()).into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => (Ipv6Addr::LOCALHOST, target.port()).into(),
        _ => target,
    }
}

/// All addresses of a host, IPv4 first; `None` if it has none. An empty name means this host.
pub(crate) async fn resolve(host: &str, port: u16) -> Option<Vec<SocketAddr>> {
    if host.is_empty() {
        return Some(vec![
            (Ipv4Addr::LOCALHOST, port).into(),
            (Ipv6Addr::LOCALHOST, port).into(),
        ]);
    }
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Some(vec![SocketAddr::new(ip, port)]);
    }
    // The system's resolver accepts "127.1" as an address, but Go and therefore Serf do not.
    let is_numeric = host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_numeric {
        return None;
    }
    let mut found: Vec<SocketAddr> = blocking::lookup_host((host.to_owned(), port)).await.ok()?;
    found.sort_by_key(|address| !address.is_ipv4());
    (!found.is_empty()).then_some(found)
}

/// Splits `host:port`, `[v6]:port` and `:port`. The brackets are not part of the host.
fn split_host_port(address: &str) -> Result<(&str, &str), &'static str> {
    if is_windows_path(address) {
        return Err("expected a host and port, not a path");
    }

    const MISSING_PORT: &str = "missing port in address";
    const TOO_MANY_COLONS: &str = "too many colons in address";
    let (before, port) = address.rsplit_once(':').ok_or(MISSING_PORT)?;
    let host = match address.strip_prefix('[') {
        Some(inside) => {
            let (host, after) = inside.split_once(']').ok_or("missing ']' in address")?;
            match after.strip_prefix(':') {
                Some(after) if after.len() == port.len() => {}
                Some(_) => return Err(TOO_MANY_COLONS),
                None => return Err(MISSING_PORT),
            }
            if host.contains('[') {
                return Err("unexpected '[' in address");
            }
            host
        }
        None if before.contains(':') => return Err(TOO_MANY_COLONS),
        None => before,
    };

    let bracketed = address.starts_with('[');
    if port.contains('[') || (!bracketed && host.contains('[')) {
        return Err("unexpected '[' in address");
    }
    if port.contains(']') || host.contains(']') {
        return Err("unexpected ']' in address");
    }
    Ok((host, port))
}

fn parse_port(text: &str) -> Result<u16, DialError> {
    if text.is_empty() {
        return Ok(0);
    }
    let digits = text.trim_prefix(['-', '+']);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(DialError::UnknownPort(text.to_owned()));
    }
    text.parse().map_err(|_| DialError::InvalidPort(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn host_and_port_are_split_as_in_go() {
        let cases = [
            ("127.0.0.1:7373", Ok(("127.0.0.1", "7373"))),
            (":1", Ok(("", "1"))),
            ("[::1]:1", Ok(("::1", "1"))),
            ("host:", Ok(("host", ""))),
            ("127.0.0.1", Err("missing port in address")),
            ("[::1]", Err("missing port in address")),
            ("[::1]x:1", Err("missing port in address")),
            ("[::1", Err("missing ']' in address")),
            ("::1:1", Err("too many colons in address")),
            ("a:b:c", Err("too many colons in address")),
            ("[::1]:1:2", Err("too many colons in address")),
            ("ab[c:1", Err("unexpected '[' in address")),
            ("ab]c:1", Err("unexpected ']' in address")),
            ("[a[b]:1", Err("unexpected '[' in address")),
            (r"C:\fyrd.sock", Err("expected a host and port, not a path")),
            ("C:1", Ok(("C", "1"))),
            ("[a]:1]", Err("unexpected ']' in address")),
        ];
        for (address, expected) in cases {
            assert_eq!(split_host_port(address), expected, "{address}");
        }
    }

    #[tokio::test]
    async fn error_messages_match_go() {
        // The port was free a moment ago, so it refuses connections.
        let port = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let refused = format!("127.0.0.1:{port}");
        let refused_text = format!("dial tcp 127.0.0.1:{port}: connect: connection refused");
        let cases = [
            ("", "dial tcp: missing address"),
            (
                "127.0.0.1",
                "dial tcp: address 127.0.0.1: missing port in address",
            ),
            ("127.0.0.1:99999", "dial tcp: address 99999: invalid port"),
            ("127.0.0.1:-1", "dial tcp: address -1: invalid port"),
            ("127.0.0.1:foo", "dial tcp: address tcp/foo: unknown port"),
            ("127.0.0.1:1x", "dial tcp: address tcp/1x: unknown port"),
            ("127.1:1", "dial tcp: lookup 127.1: no such host"),
            (refused.as_str(), refused_text.as_str()),
        ];

        for (address, expected) in cases {
            // Windows retries for 2 s before it reports a refused connection.
            let error = dial_tcp(address, 30 * SECOND).await.unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_address_that_does_not_answer_leaves_time_for_the_next() {
        use socket2::{Domain, Socket, Type};
        let silent = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        silent
            .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
            .unwrap();
        silent.listen(0).unwrap();
        let address = silent.local_addr().unwrap().as_socket().unwrap();

        // With a full queue, the system ignores further clients.
        let mut queue = Vec::new();
        while let Ok(client) = tokio::time::timeout(SECOND / 2, TcpStream::connect(address)).await {
            queue.push(client.unwrap());
        }

        let open = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let targets = [address, open.local_addr().unwrap()];
        let deadline = tokio::time::Instant::now() + 6 * SECOND;

        let stream = dial_any(&targets, deadline, ToString::to_string).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), targets[1]);
        assert!(tokio::time::Instant::now() < deadline);
    }

    #[tokio::test]
    async fn dial_errors_for_a_malformed_address_or_missing_socket_include_advice() {
        #[cfg(unix)]
        let dir = tempfile::tempdir().unwrap();
        #[cfg(unix)]
        let nowhere = format!("unix:{}/none", dir.path().display());
        for (address, expected) in [
            ("127.0.0.1", "An agent's address is HOST:PORT"),
            ("127.0.0.1:x", "An agent's address is HOST:PORT"),
            ("", "An agent's address is HOST:PORT"),
            #[cfg(unix)]
            (&nowhere, "No agent is listening there"),
        ] {
            let error = dial(address, SECOND).await.err().unwrap();
            assert!(error.advice().unwrap().starts_with(expected), "{error}");
        }
    }

    #[test]
    fn only_wildcard_addresses_are_dialled_as_loopback() {
        for (given, dialled) in [
            ("0.0.0.0:1", "127.0.0.1:1"),
            ("[::]:2", "[::1]:2"),
            ("127.0.0.2:3", "127.0.0.2:3"),
        ] {
            assert_eq!(wildcard_to_loopback(given.parse().unwrap()).to_string(), dialled);
        }
    }
}
