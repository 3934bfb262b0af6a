//! Finds other members on the same network by multicast DNS (mDNS, RFC 6762, with RFC 6763 records). The protocol is
//! Serf's, so agents of Fyrd and Serf find each other (docs/internals/serf-reference.md#mdns-discovery).
//!
//! At startup and then every minute, an agent sends a query. It reports the replies to its node, which joins
//! unknown members. Queries from other agents arrive at a socket in the multicast group, and are answered by
//! unicast.

mod records;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::rc::Rc;
use std::time::Duration;

use rand::TryRng;
use rand::rngs::SysRng;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, error, info};

use crate::daemon::Agent;
use crate::go;
use fyrd_core::node::Input;
use fyrd_runtime::panics::{isolate_call, supervise};
use fyrd_runtime::problem::Problem;
use records::{DiscoveryRound, MAX_PACKET_BYTES, Reply, Service};

const MULTICAST_GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const MULTICAST_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
const MDNS_PORT: u16 = 5353;

/// The interval between mDNS queries.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// The initial backoff if the sockets cannot be opened, or the first query cannot be sent. It is doubled
/// before each retry, even the first.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// How long to wait for replies to a query.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before the next receive after a socket error.
const SOCKET_ERROR_DELAY: Duration = Duration::from_millis(100);

/// The maximum number of answers that wait to be processed.
const REPLY_QUEUE_CAPACITY: usize = 64;

/// The maximum number of answers per second on each socket. Legitimate queries stay below this rate.
const MAX_ANSWERS_PER_SECOND: u32 = 200;

/// The maximum number of network interfaces to use for IPv6.
const MAX_IPV6_INTERFACES: usize = 32;

/// The settings for mDNS discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The cluster's name.
    pub cluster: String,
    /// The only interface to use; `None` for all interfaces.
    pub interface: Option<String>,
    /// True to use IPv4.
    pub ipv4: bool,
    /// True to use IPv6.
    pub ipv6: bool,
}

impl Settings {
    /// Fails if these settings are invalid on any host: no IP version is enabled, or the cluster name is too
    /// long.
    pub fn check(&self) -> Result<(), Problem> {
        if !self.ipv4 && !self.ipv6 {
            return Err("mDNS needs IPv4 or IPv6, and both are disabled".into());
        }
        Service::new(&self.cluster, "", "", Ipv4Addr::UNSPECIFIED.into(), 0).map(drop)
    }
}

/// The sockets and the service record for mDNS discovery.
#[derive(Debug)]
pub struct Discovery {
    settings: Settings,
    service: Rc<Service>,
    /// Sockets in the multicast group, which receive queries.
    multicast_sockets: Vec<UdpSocket>,
    /// Sockets that send queries, each with its destinations.
    query_sockets: Vec<(UdpSocket, Vec<SocketAddr>)>,
}

impl Discovery {
    /// Opens the sockets. `addr` is the node's address, which the mDNS answers advertise.
    pub fn open(settings: &Settings, node: &str, addr: SocketAddr) -> Result<Discovery, Problem> {
        let host = gethostname::gethostname().to_string_lossy().into_owned();
        let service = Service::new(&settings.cluster, node, &host, addr.ip(), addr.port())?;
        let interfaces = MulticastInterfaces::find(settings.interface.as_deref())?;
        let mut discovery = Discovery {
            settings: settings.clone(),
            service: Rc::new(service),
            multicast_sockets: Vec::new(),
            query_sockets: Vec::new(),
        };

        let mut reasons = Vec::new();
        for (wanted, open) in [
            (
                settings.ipv4,
                MulticastInterfaces::open_v4 as fn(&MulticastInterfaces) -> io::Result<_>,
            ),
            (settings.ipv6, MulticastInterfaces::open_v6),
        ] {
            match wanted.then(|| open(&interfaces)) {
                None => {}
                Some(Ok((group, query_socket, targets))) => {
                    discovery.multicast_sockets.push(group);
                    discovery.query_sockets.push((query_socket, targets));
                }
                Some(Err(error)) => reasons.push(go::os_error(&error)),
            }
        }

        for reason in &reasons {
            debug!(target: "agent.mdns", "one address family is unavailable: {reason}");
        }
        if discovery.multicast_sockets.is_empty() {
            let reasons = if reasons.is_empty() {
                "both IPv4 and IPv6 are disabled".to_string()
            } else {
                reasons.join("; ")
            };
            return Err(format!("No multicast listeners could be started: {reasons}").into());
        }
        Ok(discovery)
    }

    /// Like [`Discovery::open`]. If the host has no address yet, the sockets are opened once it has one.
    pub(crate) fn open_or_wait(
        settings: &Settings,
        node: &str,
        addr: SocketAddr,
    ) -> Result<Discovery, Problem> {
        match Discovery::open(settings, node, addr) {
            Err(_) if addr.ip().is_unspecified() => Ok(Discovery {
                settings: settings.clone(),
                service: Rc::new(Service::new(&settings.cluster, "", "", addr.ip(), 0)?),
                multicast_sockets: Vec::new(),
                query_sockets: Vec::new(),
            }),
            opened => opened,
        }
    }

    /// Answers mDNS queries, polls for other members and joins them. Runs until the agent stops.
    pub(crate) async fn run(self, agent: Agent) {
        let settings = self.settings.clone();
        let mut address = agent.0.driver.watch_address();
        let mut local = address.borrow().local;
        let mut discovery = Some(self).filter(|discovery| !discovery.multicast_sockets.is_empty());

        loop {
            let is_complete = discovery.as_ref().is_some_and(|open| open.covers(local));
            let reopen = Discovery::reopen(&settings, &agent.0.name, local, discovery.is_some());
            let serve = async {
                match discovery.take() {
                    Some(discovery) => discovery.serve(&agent).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = serve => return,
                reopened = reopen, if !is_complete && !local.ip().is_unspecified() => {
                    discovery = Some(reopened);
                    continue;
                }
                changed = address.changed() => if changed.is_err() { return },
            }

            // The new address may be on a link whose multicast group the old sockets have not joined.
            local = address.borrow().local;
            let opened = Discovery::open(&settings, &agent.0.name, local);
            discovery = opened
                .inspect_err(
                    |problem| error!(target: "agent.mdns", "Error restarting mDNS listener: {problem}"),
                )
                .ok();
        }
    }

    /// False if the IP version of this address is enabled, but has no socket.
    fn covers(&self, addr: SocketAddr) -> bool {
        let is_enabled = if addr.is_ipv4() {
            self.settings.ipv4
        } else {
            self.settings.ipv6
        };
        let mut targets = self.query_sockets.iter().flat_map(|(_, targets)| targets);
        !is_enabled || targets.any(|target| target.is_ipv4() == addr.is_ipv4())
    }

    /// Retries [`Discovery::open`], because an address can arrive before the route that its multicast group
    /// needs. With `is_partly_open`, the other IP version already works, and is not enough.
    async fn reopen(settings: &Settings, node: &str, addr: SocketAddr, is_partly_open: bool) -> Discovery {
        let mut pause = INITIAL_BACKOFF;
        loop {
            pause = next_backoff(pause);
            sleep(pause).await;
            if let Ok(discovery) = Discovery::open(settings, node, addr)
                && (!is_partly_open || discovery.covers(addr))
            {
                info!(target: "agent.mdns", "Restarted the mDNS listener");
                return discovery;
            }
        }
    }

    async fn serve(self, agent: &Agent) {
        let mut listeners = JoinSet::new();
        let (replies, mut reply_receiver) = mpsc::channel(REPLY_QUEUE_CAPACITY);
        let mut query_sockets = Vec::new();
        for (socket, targets) in self.query_sockets {
            let socket = Rc::new(socket);
            listeners.spawn_local(supervise(
                "the mDNS listener",
                listen(Rc::clone(&socket), Rc::clone(&self.service), replies.clone()),
            ));
            query_sockets.push((socket, targets));
        }
        for socket in self.multicast_sockets {
            listeners.spawn_local(supervise(
                "the mDNS listener",
                listen(Rc::new(socket), Rc::clone(&self.service), replies.clone()),
            ));
        }

        let mut pause = INITIAL_BACKOFF;
        loop {
            let begin = Instant::now();
            let asked = run_discovery_round(&self.service, &query_sockets, &mut reply_receiver, agent).await;
            // After a failure, retry sooner than usual, because the host's network may still be starting.
            pause = if asked { POLL_INTERVAL } else { next_backoff(pause) };
            sleep_until(begin + pause).await;
        }
    }
}

fn next_backoff(pause: Duration) -> Duration {
    (2 * pause).min(POLL_INTERVAL)
}

/// Sends a query, collects the replies, and passes the members found to the node. Returns false if the query
/// could not be sent.
async fn run_discovery_round(
    service: &Service,
    query_sockets: &[(Rc<UdpSocket>, Vec<SocketAddr>)],
    reply_receiver: &mut mpsc::Receiver<Reply>,
    agent: &Agent,
) -> bool {
    // The ID does not matter, because answers are recognised by their content.
    let id = SysRng.try_next_u32().unwrap_or_default() as u16;
    let Some(query) = service.query(id) else {
        return false;
    };
    let asked = send_all(query_sockets, &query).await;

    let end = Instant::now() + REPLY_TIMEOUT;
    let mut round = DiscoveryRound::default();
    loop {
        tokio::select! {
            Some(reply) = reply_receiver.recv() => {
                let added = isolate_call("an mDNS reply", || round.add_reply(reply));
                let (found, questions) = added.unwrap_or_default();
                let home = &agent.0.seed_joiner.link_scope;
                let found = found.into_iter().map(|addr| home.strip_scope(addr)).collect();
                // An error means that the node has stopped.
                let _ = agent.0.driver.send_input(Input::Discovered(found)).await;
                for question in questions {
                    let _ = send_all(query_sockets, &question).await;
                }
            }
            () = sleep_until(end) => return asked,
        }
    }
}

/// Sends a query to all destinations. Returns false if every send failed. A partial failure is only logged at
/// debug level, because one address family often has no route.
async fn send_all(query_sockets: &[(Rc<UdpSocket>, Vec<SocketAddr>)], packet: &[u8]) -> bool {
    let mut sent = 0;
    let mut reasons = Vec::new();
    for (socket, targets) in query_sockets {
        for target in targets {
            match socket.send_to(packet, target).await {
                Ok(_) => sent += 1,
                Err(error) => reasons.push(format!("write udp {target}: {}", go::os_error(&error))),
            }
        }
    }
    let reasons = reasons.join("; ");
    if sent == 0 {
        error!(target: "agent.mdns", "Failed to poll for new hosts: {reasons}");
    } else if !reasons.is_empty() {
        debug!(target: "agent.mdns", "Failed to poll for new hosts: {reasons}");
    }
    sent > 0
}

/// Answers the queries that arrive at a socket, and forwards replies to `replies` until that is closed.
async fn listen(socket: Rc<UdpSocket>, service: Rc<Service>, replies: mpsc::Sender<Reply>) {
    let mut packet = vec![0; MAX_PACKET_BYTES];
    let mut second = Instant::now();
    let mut answered = 0;

    while !replies.is_closed() {
        let (len, from) = match socket.recv_from(&mut packet).await {
            Ok(received) => received,
            Err(error) => {
                debug!(target: "agent.mdns", "failed to receive: {}", go::os_error(&error));
                sleep(SOCKET_ERROR_DELAY).await;
                continue;
            }
        };

        let packet = packet.get(..len).unwrap_or_default();
        if let Ok(Some(answer)) = isolate_call("an mDNS query", || service.answer(packet)) {
            if second.elapsed() >= Duration::from_secs(1) {
                second = Instant::now();
                answered = 0;
            }
            answered += 1;
            if answered <= MAX_ANSWERS_PER_SECOND {
                // If the answer is lost, the other agent asks again in a minute.
                let _ = socket.try_send_to(&answer, from);
            }
        } else if let Ok(Some(reply)) = isolate_call("an mDNS reply", || service.read_reply(from, packet)) {
            // If the queue is full, drop the reply. The next poll gets it again.
            let _ = replies.try_send(reply);
        }
    }
}

/// The network interfaces to use for multicast.
struct MulticastInterfaces {
    /// The IPv4 address of the configured interface; `None` for the default interface.
    v4_addr: Option<Ipv4Addr>,
    /// False if an interface is configured and has no IPv4 address.
    has_v4: bool,
    /// The indexes of the interfaces to use for IPv6.
    v6_indexes: Vec<u32>,
}

/// The sockets of one address family: one in the multicast group, one for sending queries, and the
/// destinations of the queries.
type FamilySockets = (UdpSocket, UdpSocket, Vec<SocketAddr>);

impl MulticastInterfaces {
    fn find(interface: Option<&str>) -> Result<MulticastInterfaces, Problem> {
        let all = if_addrs::get_if_addrs().map_err(|e| go::os_error(&e))?;
        let mut interfaces = MulticastInterfaces {
            v4_addr: None,
            has_v4: interface.is_none(),
            v6_indexes: Vec::new(),
        };

        for one in all
            .iter()
            .filter(|one| interface.is_none_or(|name| one.name == name))
        {
            match (one.ip(), one.index) {
                (IpAddr::V4(ip), _) if interface.is_some() => {
                    interfaces.v4_addr.get_or_insert(ip);
                    interfaces.has_v4 = true;
                }
                (IpAddr::V6(ip), Some(index))
                    if (ip.is_unicast_link_local() || interface.is_some())
                        && !interfaces.v6_indexes.contains(&index)
                        && interfaces.v6_indexes.len() < MAX_IPV6_INTERFACES =>
                {
                    interfaces.v6_indexes.push(index);
                }
                _ => {}
            }
        }
        Ok(interfaces)
    }

    fn open_v4(&self) -> io::Result<FamilySockets> {
        if !self.has_v4 {
            return Err(io::Error::other("the interface has no IPv4 address"));
        }

        let group = reusable_port_socket(Domain::IPV4)?;
        // A socket that is bound to the group's address receives only the group's packets. Windows does not allow such
        // an address.
        let bind = if cfg!(windows) {
            Ipv4Addr::UNSPECIFIED
        } else {
            MULTICAST_GROUP_V4
        };
        group.bind(&SocketAddr::from((bind, MDNS_PORT)).into())?;
        // By default, Linux also delivers packets from interfaces on which only another socket has joined the
        // group.
        #[cfg(target_os = "linux")]
        group.set_multicast_all_v4(self.v4_addr.is_none())?;
        group.join_multicast_v4(
            &MULTICAST_GROUP_V4,
            &self.v4_addr.unwrap_or(Ipv4Addr::UNSPECIFIED),
        )?;

        let query_socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
        if let Some(ip) = &self.v4_addr {
            query_socket.set_multicast_if_v4(ip)?;
        }
        query_socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
        let targets = vec![SocketAddr::from((MULTICAST_GROUP_V4, MDNS_PORT))];
        Ok((into_tokio(group)?, into_tokio(query_socket)?, targets))
    }

    fn open_v6(&self) -> io::Result<FamilySockets> {
        let group = reusable_port_socket(Domain::IPV6)?;
        group.set_only_v6(true)?;
        group.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, MDNS_PORT)).into())?;
        #[cfg(target_os = "linux")]
        group.set_multicast_all_v6(false)?;

        let mut targets = Vec::new();
        let mut last = io::Error::other("no interface has an IPv6 link-local address");
        for index in &self.v6_indexes {
            match group.join_multicast_v6(&MULTICAST_GROUP_V6, *index) {
                Ok(()) => targets.push(SocketAddrV6::new(MULTICAST_GROUP_V6, MDNS_PORT, 0, *index).into()),
                Err(error) => last = error,
            }
        }
        if targets.is_empty() {
            return Err(last);
        }

        let query_socket = Socket::new(Domain::IPV6, Type::DGRAM, Some(Protocol::UDP))?;
        query_socket.set_only_v6(true)?;
        query_socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)).into())?;
        Ok((into_tokio(group)?, into_tokio(query_socket)?, targets))
    }
}

/// Creates a UDP socket that can share the mDNS port with the other mDNS programs on this host.
fn reusable_port_socket(domain: Domain) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    #[cfg(unix)]
    socket.set_reuse_port(true)?;
    Ok(socket)
}

fn into_tokio(socket: Socket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn open_fails_if_neither_ipv4_nor_ipv6_is_usable() {
        let mut settings = Settings {
            cluster: "c".to_string(),
            interface: None,
            ipv4: false,
            ipv6: false,
        };
        let addr = "10.0.0.1:7946".parse().unwrap();
        assert_eq!(
            Discovery::open(&settings, "n", addr).unwrap_err().to_string(),
            "No multicast listeners could be started: both IPv4 and IPv6 are disabled"
        );
        settings.ipv4 = true;
        settings.interface = Some("nosuch".to_string());
        assert_eq!(
            Discovery::open(&settings, "n", addr).unwrap_err().to_string(),
            "No multicast listeners could be started: the interface has no IPv4 address"
        );
    }
}
