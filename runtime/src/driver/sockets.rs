//! The UDP socket and the TCP listener of an agent, on the same address and port.
//!
//! The same UDP socket receives and sends, because old peers send their answers to the source port. An IPv6 wildcard
//! also accepts IPv4. Such peers appear with v4-mapped addresses, which this file converts, so the rest of the agent
//! sees plain IPv4 addresses.

use std::env::consts::OS;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::LazyLock;

use rand::TryRng;
use rand::rngs::SysRng;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

use crate::address::{FORMAT_ADVICE, is_misread_port};
use crate::clock;
use crate::go;
use crate::problem::Advice;
use fyrd_core::addr::is_private;
use fyrd_core::time::Time;

/// The size of the receive buffer, which has room for the largest possible datagram.
pub const UDP_RECEIVE_BUFFER: usize = 65_536;

/// The size that the agent requests for the kernel's buffer of waiting datagrams. memberlist requests the same.
const UDP_KERNEL_BUFFER: usize = 2 * 1024 * 1024;

/// The length of the kernel's queue of connections that have not been accepted yet. Many of them only check
/// whether the port is open.
pub const LISTEN_BACKLOG: i32 = 1024;

/// The number of attempts to find a port that is free for both TCP and UDP.
const FREE_PORT_TRIES: u32 = 32;

/// The first port of the dynamic range (RFC 6335), which ends at 65535.
const FIRST_DYNAMIC_PORT: u16 = 0xc000;

/// The sockets of one agent.
#[derive(Debug)]
pub struct Sockets {
    pub(super) udp: UdpSocket,
    pub(super) tcp: TcpListener,
    addr: SocketAddr,
    /// The time from which the kernel queues datagrams.
    pub(super) bound_at: Time,
}

/// The IPv6 scope id of the link to which members' link-local addresses belong. The wire format has no scope
/// ids, so the agent handles addresses on this link without one, and adds it when it passes them to a socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkScope(u32);

impl LinkScope {
    /// Returns the scope of the first link-local address that has one.
    pub fn from_addresses(addrs: impl IntoIterator<Item = SocketAddr>) -> LinkScope {
        let scopes = addrs.into_iter().map(|addr| match addr {
            SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() => v6.scope_id(),
            _ => 0,
        });
        LinkScope(scopes.into_iter().find(|scope| *scope != 0).unwrap_or_default())
    }

    /// Removes the scope id from an address on this link. Call this for every address that a socket reports.
    pub fn strip_scope(self, addr: SocketAddr) -> SocketAddr {
        match addr {
            SocketAddr::V6(v6) if !v6.ip().is_unicast_link_local() || v6.scope_id() == self.0 => {
                SocketAddr::new(IpAddr::V6(*v6.ip()), v6.port())
            }
            _ => addr,
        }
    }

    /// Adds the scope id to a link-local address that has none, because sockets need it.
    pub(super) fn add_scope(self, addr: SocketAddr) -> SocketAddr {
        match addr {
            SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() && v6.scope_id() == 0 => {
                SocketAddrV6::new(*v6.ip(), v6.port(), 0, self.0).into()
            }
            _ => addr,
        }
    }

    /// A hint to append to a socket error if `addr` is link-local and has no scope id; otherwise empty.
    pub(super) fn missing_scope_hint(self, addr: SocketAddr) -> &'static str {
        match self.add_scope(addr) {
            SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() && v6.scope_id() == 0 => {
                ": a link-local address needs an interface; set -iface, or add a scope to -bind, as in [fe80::1%eth0]"
            }
            _ => "",
        }
    }
}

/// The reason why the sockets could not be opened. The message is the same as Serf's.
#[derive(Debug, thiserror::Error)]
#[error(
    "Could not set up network transport: failed to obtain an address: Failed to start {} listener on \
     \"{}\" port {}: listen {} {addr}: {step}: {}",
    .transport.to_uppercase(), .addr.ip(), .addr.port(), .transport, go::os_error(source)
)]
pub struct BindError {
    transport: &'static str,
    addr: SocketAddr,
    step: &'static str,
    source: io::Error,
}

impl Advice for BindError {
    fn advice(&self) -> Option<&'static str> {
        match self.source.kind() {
            io::ErrorKind::AddrInUse => Some(
                "Another program, perhaps another agent, is using this port. Choose a different one with \
                    -bind=IP:PORT.",
            ),
            io::ErrorKind::AddrNotAvailable if is_misread_port(self.addr.ip()) => Some(FORMAT_ADVICE),
            io::ErrorKind::AddrNotAvailable if !is_private(self.addr.ip()) => {
                Some(&MISSING_PUBLIC_ADDRESS_ADVICE)
            }
            io::ErrorKind::AddrNotAvailable => Some(missing_address_advice(OS)),
            _ => None,
        }
    }
}

/// The advice if a socket cannot be bound because this host lacks the address. `os` is a value of [`OS`].
pub fn missing_address_advice(os: &str) -> &'static str {
    match os {
        "linux" => "This host does not have that address; 'ip address' lists its addresses.",
        "windows" => "This host does not have that address; 'ipconfig' lists its addresses.",
        _ => "This host does not have that address; 'ifconfig' lists its addresses.",
    }
}

static MISSING_PUBLIC_ADDRESS_ADVICE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{} If a cloud provider or router translates it (NAT), bind to the private \
         address, and pass the public one as -advertise=IP:PORT.",
        missing_address_advice(OS)
    )
});

impl Sockets {
    /// Like [`Sockets::bind`], but binds the IPv4 wildcard as dual-stack if the host has IPv6. Serf does the
    /// same, because the advertised address may be an IPv6 one.
    pub async fn open(addr: SocketAddr) -> Result<Sockets, BindError> {
        if addr.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
            let both = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), addr.port());
            match Sockets::bind(both).await {
                Ok(sockets) => return Ok(sockets),
                Err(error) if forbids_ipv4_fallback(&error.source) => {
                    return Err(BindError { addr, ..error });
                }
                Err(_) => {}
            }
        }
        Sockets::bind(addr).await
    }

    /// Binds both sockets to one address. For port 0, the function chooses a port that is free for both.
    pub async fn bind(addr: SocketAddr) -> Result<Sockets, BindError> {
        bind_with_retries(addr, Self::bind_once)
    }

    /// The bound address, with the actual port.
    pub fn local_addr(&self) -> SocketAddr {
        self.addr
    }

    /// Binds both sockets to an address, without retrying.
    pub(super) fn bind_once(addr: SocketAddr) -> Result<Sockets, BindError> {
        let tcp = bind_tcp(addr)?;
        let local = tcp
            .local_addr()
            .map_err(|error| BindError::new("tcp", addr, "bind", error))?;
        // Changes only the port, because the address reported by the system may lack the scope.
        let mut addr = addr;
        addr.set_port(local.port());
        let udp = bind_udp(addr)?;
        Ok(Sockets {
            udp,
            tcp,
            addr: local,
            bound_at: clock::now(),
        })
    }
}

impl BindError {
    fn new(transport: &'static str, addr: SocketAddr, step: &'static str, source: io::Error) -> BindError {
        BindError {
            transport,
            addr,
            step,
            source,
        }
    }
}

/// Calls `bind`. For port 0, retries if the port that the system has chosen for TCP is unavailable for UDP.
fn bind_with_retries<T>(
    mut addr: SocketAddr,
    mut bind: impl FnMut(SocketAddr) -> Result<T, BindError>,
) -> Result<T, BindError> {
    let tries = if addr.port() == 0 { FREE_PORT_TRIES } else { 1 };
    for _ in 1..tries {
        match bind(addr) {
            Err(error) if is_port_taken(&error.source) => {}
            result => return result,
        }
        // Windows assigns ports in sequence, and Hyper-V excludes hundreds of consecutive ones.
        if cfg!(windows) {
            addr.set_port(
                SysRng
                    .try_next_u32()
                    .map_or(0, |random| FIRST_DYNAMIC_PORT | random as u16),
            );
        }
    }
    bind(addr)
}

/// Windows reports an excluded or exclusively bound port as a lack of permission.
fn is_port_taken(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrInUse
        || (cfg!(windows) && error.kind() == io::ErrorKind::PermissionDenied)
}

/// True if this error of a dual-stack bind must not be followed by an IPv4-only bind. Windows would allow
/// that although another agent has the port, and divert that agent's IPv4 traffic to this one.
pub fn forbids_ipv4_fallback(error: &io::Error) -> bool {
    cfg!(windows) && is_port_taken(error)
}

/// Converts an address for a socket of the given family. Returns `None` if the socket cannot reach the address.
pub(super) fn to_socket_family(to: SocketAddr, socket_is_v6: bool) -> Option<SocketAddr> {
    match (socket_is_v6, unmap_ipv4(to)) {
        (false, SocketAddr::V6(_)) => None,
        (true, SocketAddr::V4(v4)) => Some(SocketAddr::new(IpAddr::V6(v4.ip().to_ipv6_mapped()), v4.port())),
        (_, addr) => Some(addr),
    }
}

/// Converts a v4-mapped address to IPv4.
pub(super) fn unmap_ipv4(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V6(v6) => match v6.ip().to_ipv4_mapped() {
            Some(v4) => SocketAddr::new(IpAddr::V4(v4), v6.port()),
            None => addr,
        },
        SocketAddr::V4(_) => addr,
    }
}

/// True if a receive error concerns only one datagram. Only Windows has such errors: after a datagram to a closed port,
/// such as the port of a killed member, and for a received datagram that is larger than the buffer. Peers can cause
/// many such errors.
pub fn is_per_datagram_error(error: &io::Error) -> bool {
    /// Windows error codes. They cannot match on other systems, whose codes are much lower.
    const WSAEMSGSIZE: i32 = 10040;
    const WSAENETRESET: i32 = 10052;
    error.kind() == io::ErrorKind::ConnectionReset
        || matches!(error.raw_os_error(), Some(WSAEMSGSIZE | WSAENETRESET))
}

fn open(addr: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, Some(protocol))?;
    if addr.is_ipv6() {
        // Always set IPV6_V6ONLY, because its default depends on the system.
        socket.set_only_v6(!addr.ip().is_unspecified())?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn bind_tcp(addr: SocketAddr) -> Result<TcpListener, BindError> {
    let fail = |step| move |error: io::Error| BindError::new("tcp", addr, step, error);
    let socket = open(addr, Type::STREAM, Protocol::TCP).map_err(fail("socket"))?;
    // On Unix, this option lets a restarted agent use its port while old connections linger. Windows allows that
    // without the option, which would let two agents share a port there. SO_EXCLUSIVEADDRUSE would block a restart for
    // as long as connections linger, so only the UDP socket has it.
    #[cfg(unix)]
    socket.set_reuse_address(true).map_err(fail("setsockopt"))?;
    socket.bind(&addr.into()).map_err(fail("bind"))?;
    socket.listen(LISTEN_BACKLOG).map_err(fail("listen"))?;
    TcpListener::from_std(socket.into()).map_err(fail("listen"))
}

fn bind_udp(addr: SocketAddr) -> Result<UdpSocket, BindError> {
    let fail = |step| move |error: io::Error| BindError::new("udp", addr, step, error);
    let socket = open(addr, Type::DGRAM, Protocol::UDP).map_err(fail("socket"))?;
    #[cfg(windows)]
    socket.set_exclusive_address(true).map_err(fail("setsockopt"))?;
    socket.bind(&addr.into()).map_err(fail("bind"))?;
    enlarge_receive_buffer(&socket);
    UdpSocket::from_std(socket.into()).map_err(fail("bind"))
}

/// Requests a large receive buffer, so that no datagrams are lost while the process is busy.
fn enlarge_receive_buffer(socket: &Socket) {
    let mut size = UDP_KERNEL_BUFFER;
    while size > UDP_RECEIVE_BUFFER && socket.set_recv_buffer_size(size).is_err() {
        size /= 2;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn port_zero_binds_udp_and_tcp_to_the_same_port() {
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let port = sockets.local_addr().port();
        assert_ne!(port, 0);
        assert_eq!(sockets.udp.local_addr().unwrap().port(), port);
        assert_eq!(sockets.tcp.local_addr().unwrap().port(), port);
    }

    #[tokio::test]
    async fn a_port_in_use_gives_the_same_error_as_serf() {
        let held = Sockets::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let port = held.local_addr().port();
        let error = Sockets::bind(held.local_addr()).await.unwrap_err().to_string();
        assert_eq!(
            error,
            format!(
                "Could not set up network transport: failed to obtain an address: Failed to start TCP \
                 listener on \"127.0.0.1\" port {port}: listen tcp 127.0.0.1:{port}: bind: address already \
                 in use"
            )
        );

        drop(held);
        let udp = std::net::UdpSocket::bind(("127.0.0.1", port)).unwrap();
        let error = Sockets::bind(udp.local_addr().unwrap())
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("Failed to start UDP listener on \"127.0.0.1\""),
            "{error}"
        );
        assert!(error.contains(&format!(
            "listen udp 127.0.0.1:{port}: bind: address already in use"
        )));
    }

    #[test]
    fn the_link_scope_id_is_stripped_on_input_and_added_on_output() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        let scope = LinkScope::from_addresses([
            addr("[2001:db8::1]:5"),
            addr("[fe80::1%3]:5"),
            addr("[fe80::1%4]:5"),
        ]);

        for (outside, inside) in [
            ("[fe80::2%3]:5", "[fe80::2]:5"),
            ("[fe80::2%4]:5", "[fe80::2%4]:5"),
            ("[2001:db8::2]:5", "[2001:db8::2]:5"),
            ("10.0.0.1:5", "10.0.0.1:5"),
        ] {
            assert_eq!(scope.strip_scope(addr(outside)), addr(inside));
            assert_eq!(scope.add_scope(addr(inside)), addr(outside));
            assert_eq!(scope.missing_scope_hint(addr(inside)), "");
        }

        let nowhere = LinkScope::default();
        assert_eq!(
            nowhere.strip_scope(addr("[2001:db8::2%3]:5")),
            addr("[2001:db8::2]:5")
        );
        assert_eq!(nowhere.add_scope(addr("[fe80::2]:5")), addr("[fe80::2]:5"));
        assert!(!nowhere.missing_scope_hint(addr("[fe80::2]:5")).is_empty());
        assert_eq!(nowhere.missing_scope_hint(addr("[fe80::2%3]:5")), "");
    }

    #[test]
    fn addresses_are_converted_to_the_address_family_of_the_socket() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        let cases = [
            ("10.0.0.1:5", false, Some("10.0.0.1:5")),
            ("10.0.0.1:5", true, Some("[::ffff:10.0.0.1]:5")),
            ("[::ffff:10.0.0.1]:5", false, Some("10.0.0.1:5")),
            ("[::ffff:10.0.0.1]:5", true, Some("[::ffff:10.0.0.1]:5")),
            ("[2001:db8::1]:5", true, Some("[2001:db8::1]:5")),
            ("[2001:db8::1]:5", false, None),
        ];

        for (to, v6, expected) in cases {
            assert_eq!(
                to_socket_family(addr(to), v6),
                expected.map(addr),
                "{to} on v6={v6}"
            );
        }
        assert_eq!(unmap_ipv4(addr("[::ffff:10.0.0.1]:5")), addr("10.0.0.1:5"));
        assert_eq!(unmap_ipv4(addr("[fe80::1%3]:5")), addr("[fe80::1%3]:5"));
    }

    #[test]
    fn a_failed_bind_suggests_advertise_only_for_a_public_address() {
        for (addr, expected) in [("11.0.0.1:7946", true), ("10.0.0.1:7946", false)] {
            let error = BindError {
                transport: "tcp",
                addr: addr.parse().unwrap(),
                step: "bind",
                source: io::ErrorKind::AddrNotAvailable.into(),
            };
            assert_eq!(
                error.advice().unwrap().contains("-advertise=IP:PORT"),
                expected,
                "{addr}"
            );
        }
    }

    #[test]
    fn the_advice_for_a_missing_address_names_a_command_of_that_system() {
        for (os, command) in [
            ("linux", "'ip address'"),
            ("windows", "'ipconfig'"),
            ("macos", "'ifconfig'"),
            ("freebsd", "'ifconfig'"),
        ] {
            assert!(missing_address_advice(os).contains(command), "{os}");
        }
    }

    #[test]
    fn only_port_zero_on_windows_escapes_an_excluded_range() {
        let excluded = 50_000..51_000;
        let bind = |addr: SocketAddr| {
            // The system's own choice is always in the range.
            if addr.port() == 0 || excluded.contains(&addr.port()) {
                return Err(BindError::new(
                    "udp",
                    addr,
                    "bind",
                    io::ErrorKind::PermissionDenied.into(),
                ));
            }
            Ok(addr.port())
        };
        let bound = |port| bind_with_retries((Ipv4Addr::LOCALHOST, port).into(), bind);

        assert_eq!(
            bound(0).is_ok_and(|port| port >= FIRST_DYNAMIC_PORT),
            cfg!(windows)
        );
        assert!(bound(excluded.start).is_err());
    }
}
