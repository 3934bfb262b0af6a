//! Watches the host's addresses and reports them to the endpoint. With `-iface`, also rebinds the sockets
//! when the interface's address changes.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::counters::increment;
use super::{Driver, Sockets};
use crate::address::local::{Scope, source_towards};
use crate::clock;
use fyrd_core::endpoint::LinkEvent;
use fyrd_core::node::{LocalAddress, Node};

/// The interval for polling the addresses, on systems without change notifications or after a failure.
const POLL: Duration = Duration::from_secs(1);

/// The delay between a change notification and reading the addresses. DHCP clients set the address and the
/// routes in several steps, and on a busy container host notifications never stop.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(250);

/// The addresses of the local node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnAddress {
    /// The address that the node advertises to other members.
    pub announced: SocketAddr,
    /// The node's address in its own network. It differs from `announced` only for a host behind NAT.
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
pub(super) struct InterfaceWatcher {
    scope: Scope,
    bound: SocketAddr,
    /// False if the node advertises a configured address. Then only the sockets follow the interface.
    reports_to_endpoint: bool,
    /// The peer to which the endpoint wants to know the route, and thus the source address.
    route_target: Option<SocketAddr>,
    last_reported: Option<Vec<LocalAddress>>,
    changes: Option<Changes>,
    next_check: Option<Instant>,
    has_warned: bool,
}

impl InterfaceWatcher {
    pub fn new(scope: Scope, bound: SocketAddr, reports: bool) -> InterfaceWatcher {
        InterfaceWatcher {
            scope,
            bound,
            reports_to_endpoint: reports,
            route_target: None,
            last_reported: None,
            changes: Changes::open(),
            // The addresses may have changed since the configuration was made.
            next_check: Some(Instant::now()),
            has_warned: false,
        }
    }

    /// Waits until the addresses may have changed. Never completes without interfaces to watch.
    pub async fn changed(interfaces: &mut Option<InterfaceWatcher>) {
        let Some(this) = interfaces else {
            return std::future::pending().await;
        };
        if let (None, Some(changes)) = (this.next_check, &this.changes) {
            changes.wait().await;
            this.next_check = Some(Instant::now() + DEBOUNCE_DELAY);
        }
        sleep_until(*this.next_check.get_or_insert_with(|| Instant::now() + POLL)).await;
        this.next_check = None;
        if let Some(changes) = &this.changes {
            changes.clear();
        }
    }

    fn list(&self) -> std::io::Result<Vec<LocalAddress>> {
        let mut list = self.scope.all(self.route_target)?;
        list.retain(|local| self.scope != Scope::All || self.bound.is_ipv6() || local.ip.is_ipv4());
        Ok(list)
    }

    /// Schedules a retry, and logs the problem if it is the first of a series.
    fn retry_after_failure(&mut self, problem: std::fmt::Arguments<'_>) {
        self.next_check = Some(Instant::now() + POLL);
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(target: "agent", "{problem}");
        }
    }
}

impl Driver {
    /// Reports the addresses even if they have not changed.
    pub(super) fn report_addresses_again(&mut self) {
        if let Some(interfaces) = &mut self.interfaces {
            interfaces.last_reported = None;
        }
        self.report_addresses(None);
    }

    /// Reads the host's addresses, rebinds the sockets if necessary, and reports a change to the endpoint.
    /// `peer` replaces the host to which the route is looked up.
    pub(super) fn report_addresses(&mut self, peer: Option<SocketAddr>) {
        let Some(interfaces) = &mut self.interfaces else {
            return;
        };

        interfaces.route_target = peer.or(interfaces.route_target);
        let mut list = match interfaces.list() {
            Ok(list) => list,
            Err(error) => {
                interfaces.retry_after_failure(format_args!("Failed to list this host's addresses: {error}"));
                return;
            }
        };

        let mut moved = None;
        if let Scope::Interface(_) = interfaces.scope {
            let bound = interfaces.bound;
            let chosen = self.endpoint.choose_bind_address(clock::now(), &list, bound.ip());
            if chosen.is_none() && !list.is_empty() {
                // The endpoint may accept another address as a fallback after a while, so ask again.
                interfaces.next_check = Some(Instant::now() + POLL);
            }
            list.retain(|local| Some(local.ip) == chosen);
            let has_route = interfaces
                .route_target
                .is_none_or(|peer| source_towards(peer).is_some());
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
                for (port, problem) in self.guest_ports.rebind(interfaces.bound.ip(), &mut self.streams) {
                    let result = Err(problem.to_string());
                    let event = LinkEvent::Listening { port, result };
                    self.endpoint.handle_link(clock::now(), event);
                }
            }
            Some(Err(error)) => {
                // A new IPv6 address cannot be bound until duplicate address detection has ended.
                interfaces.retry_after_failure(format_args!("{error}"));
                list.clear();
            }
            None => interfaces.has_warned = false,
        }

        if interfaces.reports_to_endpoint && interfaces.last_reported.as_ref() != Some(&list) {
            interfaces.last_reported = Some(list.clone());
            self.endpoint.handle_addresses(clock::now(), list);
        }
    }

    /// Sends a datagram from a specific local address, to test that address. A failure is counted, but not
    /// logged.
    pub(super) fn send_from(&self, source: IpAddr, to: SocketAddr, packet: &[u8]) {
        let socket =
            UdpSocket::bind((source, 0)).and_then(|socket| socket.set_nonblocking(true).map(|()| socket));
        match socket.and_then(|socket| socket.send_to(packet, to)) {
            Ok(len) => self.stats.count_sent_datagram(len),
            Err(_) => increment(&self.stats.counters.datagrams_unsent),
        }
    }
}

/// A netlink socket, read like a UDP socket, for the kernel's notifications about links, addresses and
/// routes. The notifier of the `if-addrs` crate only reports those about links.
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
        // The limit keeps the route updates of a router with a full BGP table from stalling the driver.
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

/// Interface change notifications on Windows. The notifier blocks, so it runs on a thread, which exits after
/// the driver has stopped.
#[cfg(windows)]
struct Changes(std::sync::Arc<tokio::sync::Notify>);

#[cfg(windows)]
impl Changes {
    /// The notifier misses route changes and some address changes, so the driver also polls at this interval.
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
        crate::panics::supervise_thread("interfaces", "the interface watcher", watch).ok()?;
        Some(changes)
    }

    async fn wait(&self) {
        self.0.notified().await;
    }

    fn clear(&self) {}
}

/// Other systems have no change notifications, so the driver polls their addresses.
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
