//! Reports the host's addresses to the endpoint, and keeps the sockets of `-iface` at an address of their interface.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::ledger::count;
use super::{Driver, Sockets};
use crate::address::local::{Scope, source_towards};
use crate::clock;
use fyrd_core::endpoint::LinkEvent;
use fyrd_core::node::{LocalAddress, Node};

/// The time between two looks at the addresses where the system reports no changes, or after a failure.
const POLL: Duration = Duration::from_secs(1);

/// The delay after a reported change. DHCP clients set address and routes in several steps, and a busy container host
/// changes something all the time.
const SETTLE: Duration = Duration::from_millis(250);

/// The addresses of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnAddress {
    /// The address that the node announces.
    pub announced: SocketAddr,
    /// The same, but for a guest its address in its own network.
    pub local: SocketAddr,
}

impl OwnAddress {
    pub(super) fn of(node: &Node) -> OwnAddress {
        OwnAddress {
            announced: node.address(),
            local: node.local_address(),
        }
    }
}

/// Watches the host's network interfaces.
pub(super) struct Interfaces {
    scope: Scope,
    bound: SocketAddr,
    /// False if the node announces a configured address, so that only the sockets follow the interface.
    reports: bool,
    /// The peer whose route the endpoint has asked about.
    peer: Option<SocketAddr>,
    reported: Option<Vec<LocalAddress>>,
    changes: Option<Changes>,
    next_look: Option<Instant>,
    has_warned: bool,
}

impl Interfaces {
    pub fn new(scope: Scope, bound: SocketAddr, reports: bool) -> Interfaces {
        Interfaces {
            scope,
            bound,
            reports,
            peer: None,
            reported: None,
            changes: Changes::open(),
            // The addresses may have changed since the configuration was made.
            next_look: Some(Instant::now()),
            has_warned: false,
        }
    }

    /// Waits until the addresses may have changed. Never completes without interfaces to watch.
    pub async fn changed(interfaces: &mut Option<Interfaces>) {
        let Some(this) = interfaces else {
            return std::future::pending().await;
        };
        if let (None, Some(changes)) = (this.next_look, &this.changes) {
            changes.wait().await;
            this.next_look = Some(Instant::now() + SETTLE);
        }
        sleep_until(*this.next_look.get_or_insert_with(|| Instant::now() + POLL)).await;
        this.next_look = None;
        if let Some(changes) = &this.changes {
            changes.clear();
        }
    }

    fn list(&self) -> std::io::Result<Vec<LocalAddress>> {
        let mut list = self.scope.all(self.peer)?;
        list.retain(|local| self.scope != Scope::All || self.bound.is_ipv6() || local.ip.is_ipv4());
        Ok(list)
    }

    /// Tries again soon, and logs the first of a series of failures.
    fn note_failure(&mut self, problem: std::fmt::Arguments<'_>) {
        self.next_look = Some(Instant::now() + POLL);
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(target: "agent", "{problem}");
        }
    }
}

impl Driver {
    /// Reports the addresses even if they have not changed.
    pub(super) fn report_addresses_again(&mut self) {
        if let Some(interfaces) = &mut self.interfaces {
            interfaces.reported = None;
        }
        self.report_addresses(None);
    }

    /// Tells the endpoint of the host's addresses if they have changed. `peer` is a new route target.
    pub(super) fn report_addresses(&mut self, peer: Option<SocketAddr>) {
        let Some(interfaces) = &mut self.interfaces else {
            return;
        };
        interfaces.peer = peer.or(interfaces.peer);
        let mut list = match interfaces.list() {
            Ok(list) => list,
            Err(error) => {
                interfaces.note_failure(format_args!("Failed to list this host's addresses: {error}"));
                return;
            }
        };
        let mut moved = None;
        if let Scope::Interface(_) = interfaces.scope {
            let bound = interfaces.bound;
            let chosen = self.endpoint.choose_bind_address(clock::now(), &list, bound.ip());
            if chosen.is_none() && !list.is_empty() {
                // Another address becomes a fallback after a while.
                interfaces.next_look = Some(Instant::now() + POLL);
            }
            list.retain(|local| Some(local.ip) == chosen);
            let has_route = interfaces.peer.is_none_or(|peer| source_towards(peer).is_some());
            for local in &mut list {
                local.is_routed = has_route;
            }
            moved = chosen
                .filter(|ip| *ip != bound.ip())
                .map(|ip| SocketAddr::new(ip, bound.port()));
        }
        match moved.map(Sockets::bind_once) {
            Some(Ok(sockets)) => {
                interfaces.bound = sockets.local_addr();
                interfaces.has_warned = false;
                info!(target: "agent", "Using interface '{}' address '{}'", list[0].interface, list[0].ip);
                self.datagrams
                    .replace_socket(sockets.udp, interfaces.bound.is_ipv6());
                self.streams.replace_listener(sockets.tcp);
                for (port, problem) in self.ports.rebind(interfaces.bound.ip(), &mut self.streams) {
                    let result = Err(problem.to_string());
                    let event = LinkEvent::Listening { port, result };
                    self.endpoint.handle_link(clock::now(), event);
                }
            }
            Some(Err(error)) => {
                // A new IPv6 address cannot be bound until duplicate address detection has ended.
                interfaces.note_failure(format_args!("{error}"));
                list.clear();
            }
            None => interfaces.has_warned = false,
        }
        if interfaces.reports && interfaces.reported.as_ref() != Some(&list) {
            interfaces.reported = Some(list.clone());
            self.endpoint.handle_addresses(clock::now(), list);
        }
    }

    /// Sends a datagram from a certain address of this host. Such a ping tests the address, so a failure is a result.
    pub(super) fn send_from(&self, source: IpAddr, to: SocketAddr, packet: &[u8]) {
        let socket =
            UdpSocket::bind((source, 0)).and_then(|socket| socket.set_nonblocking(true).map(|()| socket));
        match socket.and_then(|socket| socket.send_to(packet, to)) {
            Ok(len) => self.ledger.sent(len),
            Err(_) => count(&self.ledger.counters.datagrams_unsent),
        }
    }
}

/// The kernel's notifications about links, addresses and routes. The notifier of `if-addrs` only gets those about links.
/// A netlink socket is read like a UDP socket.
#[cfg(target_os = "linux")]
struct Changes(tokio::net::UdpSocket);

#[cfg(target_os = "linux")]
impl Changes {
    fn open() -> Option<Changes> {
        use nix::libc::{
            RTMGRP_IPV4_IFADDR, RTMGRP_IPV4_ROUTE, RTMGRP_IPV6_IFADDR, RTMGRP_IPV6_ROUTE, RTMGRP_LINK,
        };
        use nix::sys::socket::{AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket};
        use std::os::fd::AsRawFd;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            flags,
            SockProtocol::NetlinkRoute,
        )
        .ok()?;
        let groups =
            RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR | RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_ROUTE;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups.cast_unsigned())).ok()?;
        tokio::net::UdpSocket::from_std(socket.into()).ok().map(Changes)
    }

    async fn wait(&self) {
        // An error means that notifications were lost, so something has changed as well.
        let _ = self.0.recv(&mut [0; 16]).await;
    }

    /// Discards the notifications. Their content does not matter.
    fn clear(&self) {
        // The bound keeps a router with a full BGP table from holding up the driver.
        for _ in 0..4096 {
            if self
                .0
                .try_recv(&mut [0; 16])
                .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
            {
                return;
            }
        }
    }
}

/// The notifications of Windows about interfaces. The notifier blocks, so it has a thread, which ends after the driver.
#[cfg(windows)]
struct Changes(std::sync::Arc<tokio::sync::Notify>);

#[cfg(windows)]
impl Changes {
    /// The notifier misses changes of routes and some of addresses, so the driver also looks at this interval.
    const RECHECK: Duration = Duration::from_secs(5);

    fn open() -> Option<Changes> {
        let changes = Changes(std::sync::Arc::default());
        let driver = std::sync::Arc::downgrade(&changes.0);
        let watch = move || {
            let mut notifier = if_addrs::IfChangeNotifier::new();
            while driver.upgrade().inspect(|driver| driver.notify_one()).is_some() {
                match &mut notifier {
                    Ok(notifier) => {
                        let _ = notifier.wait(Some(Changes::RECHECK));
                    }
                    Err(_) => std::thread::sleep(POLL),
                }
            }
        };
        std::thread::Builder::new().spawn(watch).ok().map(|_| changes)
    }

    async fn wait(&self) {
        self.0.notified().await;
    }

    fn clear(&self) {}
}

/// Other systems are polled.
#[cfg(not(any(target_os = "linux", windows)))]
enum Changes {}

#[cfg(not(any(target_os = "linux", windows)))]
impl Changes {
    fn open() -> Option<Changes> {
        None
    }

    async fn wait(&self) {
        match *self {}
    }

    fn clear(&self) {
        match *self {}
    }
}
