//! The network between the hosts. It delivers packets, and has the state that all hosts share: the clock, the event
//! queue, the links and the random numbers.

pub(crate) mod interfaces;
mod tunnel;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::event::{Arrival, Departure, QueuedEvent};
use super::link::Links;
use super::trace::Trace;
use super::{HostId, WorldConfig};
use fyrd_core::deadline::Deadlines;
use fyrd_core::endpoint::Link;
use fyrd_core::node::{Cause, CommandId, ExchangeId, Failure, StreamId};
use fyrd_core::serf::{JoinTarget, LookedUp};
use fyrd_core::swim::pool::FactsPool;
use fyrd_core::time::Time;
use interfaces::Interfaces;
use tunnel::Tunnels;

/// A copy of a packet, made when it left its sender.
#[derive(Clone, Debug)]
pub struct Tapped {
    /// The time at which the packet was sent.
    pub at: Time,
    /// The sender.
    pub from: HostId,
    /// The sender's start counter when it sent the packet, counted from 1.
    pub life: u32,
    /// The destination.
    pub to: SocketAddr,
    /// True if the packet is a datagram. Otherwise it is a message on a stream.
    pub is_datagram: bool,
    /// The message before it was compressed and encrypted.
    pub plain: Vec<u8>,
    /// The bytes as they were sent.
    pub bytes: Vec<u8>,
}

#[derive(Debug)]
struct HostEntry {
    name: String,
    addr: SocketAddr,
}

/// The destination of the answer on a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyPath {
    /// The host that accepted the stream.
    pub host: HostId,
    pub dialler: HostId,
    /// The start counter of the host that opened the stream.
    pub life: u32,
    pub exchange: ExchangeId,
}

/// The network between the hosts.
#[derive(Debug)]
pub struct Net {
    /// The links between the hosts. Change them to partition the network.
    pub links: Links,
    pub(super) now: Time,
    pub(super) event_queue: Deadlines<QueuedEvent>,
    /// The longest time by which a node's timer fires late.
    pub(super) max_timer_lag: Duration,
    pub(super) rng: Xoshiro256PlusPlus,
    pub(super) trace: Trace,
    /// The interned names, addresses and tags of members, shared by all nodes.
    pub(super) pool: FactsPool,
    #[cfg(feature = "campaign")]
    pub(super) history: Option<crate::history::History>,
    pub(super) tap: Option<Vec<Tapped>>,
    tunnels: Tunnels,
    interfaces: Interfaces,
    /// The name and address of each host, by its number.
    hosts: Vec<HostEntry>,
    by_addr: BTreeMap<SocketAddr, HostId>,
    /// The ports that gateways keep for guests.
    guest_ports: BTreeMap<SocketAddr, HostId>,
    /// Names that stand for several hosts.
    names: BTreeMap<String, Vec<HostId>>,
    leases: u32,
    commands: u64,
    streams: u64,
    /// The accepted streams whose node may still reply.
    replies: BTreeMap<StreamId, ReplyPath>,
}

impl Net {
    pub(super) fn new(config: &WorldConfig) -> Self {
        Net {
            links: Links::new(config.link),
            now: Time::ZERO + Duration::from_secs(1),
            event_queue: Deadlines::default(),
            max_timer_lag: Duration::ZERO,
            rng: Xoshiro256PlusPlus::seed_from_u64(config.seed),
            trace: Trace::default(),
            pool: FactsPool::shared(),
            #[cfg(feature = "campaign")]
            history: None,
            tap: None,
            tunnels: Tunnels::default(),
            interfaces: Interfaces::default(),
            hosts: Vec::new(),
            by_addr: BTreeMap::new(),
            guest_ports: BTreeMap::new(),
            names: BTreeMap::new(),
            leases: 0,
            commands: 0,
            streams: 0,
            replies: BTreeMap::new(),
        }
    }

    /// Adds the next host.
    pub(super) fn add(&mut self, name: &str, addr: SocketAddr) {
        self.by_addr.insert(addr, HostId(self.hosts.len()));
        self.hosts.push(HostEntry {
            name: name.to_owned(),
            addr,
        });
    }

    pub(super) fn rename(&mut self, id: HostId, name: &str) {
        name.clone_into(&mut self.hosts[id.0].name);
    }

    /// The time at which a timer with this deadline fires. A host asks again after each input, so the lag depends only
    /// on the deadline.
    pub(super) fn timer_expiry(&self, deadline: Time) -> Time {
        if self.max_timer_lag.is_zero() {
            return deadline;
        }
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(deadline.as_nanos());
        deadline + rng.random_range(Duration::ZERO..=self.max_timer_lag)
    }

    pub(super) fn addr(&self, id: HostId) -> SocketAddr {
        self.hosts[id.0].addr
    }

    pub(super) fn host_at(&self, addr: SocketAddr) -> Option<HostId> {
        self.by_addr.get(&addr).copied()
    }

    /// Opens a port of a gateway for a guest.
    pub(super) fn listen(&mut self, gateway: HostId, port: u16) {
        let addr = SocketAddr::new(self.addr(gateway).ip(), port);
        self.guest_ports.insert(addr, gateway);
    }

    /// Closes those guest ports of a gateway for which `closes` returns true.
    pub(super) fn unlisten(&mut self, gateway: HostId, closes: impl Fn(u16) -> bool) {
        self.guest_ports
            .retain(|addr, host| *host != gateway || !closes(addr.port()));
    }

    /// The host that `from` reaches at an address. The port is set if the host keeps it for a guest.
    fn listener_at(&self, from: HostId, to: SocketAddr) -> Option<(HostId, Option<u16>)> {
        if let Some(neighbour) = self.links.neighbour_at(from, to) {
            return Some((neighbour, None));
        }
        if to.ip().is_loopback() && self.host_at(to).is_none() {
            let is_listening = self.bound(from).is_none() && self.addr(from).port() == to.port();
            return is_listening.then_some((from, None));
        }

        let gateway = self
            .guest_ports
            .get(&to)
            .filter(|gateway| !self.links.has_closed_ports(**gateway));
        let main = self.host_at(to).map(|host| (host, None));
        let main = main.or(gateway.map(|gateway| (*gateway, Some(to.port()))));
        let other = || {
            self.links
                .host_behind_nat(to)
                .or_else(|| self.owner_of_secondary(from, to))
        };
        let listener = main.filter(|(host, _)| self.is_main_open(*host));
        let listener = listener.or_else(|| Some((other()?, None)));

        listener.filter(|(host, _)| {
            let is_connected = self.routed(from).is_some() && self.routed(*host).is_some()
                || self.shared_network(from, *host, to.ip()).is_some();
            let has_socket =
                self.links.is_behind_nat(*host) || self.bound(*host).is_none_or(|ip| ip == to.ip());
            (*host == from || is_connected) && has_socket && !self.links.lacks_hairpin(from, *host)
        })
    }

    pub(super) fn host_named(&self, name: &str) -> Option<HostId> {
        let index = self.hosts.iter().position(|host| host.name == name);
        index.map(HostId)
    }

    /// Gives a host a new address. Nothing answers at the old address any more.
    pub(super) fn relocate(&mut self, id: HostId) -> Ipv4Addr {
        let last = self.by_addr.keys().next_back().map(SocketAddr::ip);
        let ip = match last {
            Some(IpAddr::V4(last)) => Ipv4Addr::from(u32::from(last) + 1),
            _ => unreachable!("all simulated hosts have IPv4 addresses"),
        };
        self.move_to(id, ip);
        ip
    }

    /// Like [`Net::relocate`], with an address that no host will get later.
    pub(super) fn lease(&mut self, id: HostId) -> IpAddr {
        self.leases += 1;
        let ip = Ipv4Addr::from(0x0ac8_0000 + self.leases);
        self.move_to(id, ip);
        ip.into()
    }

    fn move_to(&mut self, id: HostId, ip: Ipv4Addr) {
        let addr = &mut self.hosts[id.0].addr;
        self.by_addr.remove(addr);
        addr.set_ip(ip.into());
        self.by_addr.insert(*addr, id);
        let ports = self.guest_ports.extract_if(.., |_, host| *host == id);
        for port in ports.map(|(addr, _)| addr.port()).collect::<Vec<_>>() {
            self.listen(id, port);
        }
    }

    /// Makes a name resolve to these hosts.
    pub(super) fn name_hosts(&mut self, name: &str, hosts: &[HostId]) {
        self.names.insert(name.to_owned(), hosts.to_vec());
    }

    /// Resolves the name of a seed to the hosts that share this name, or to the host of this name. An address
    /// stands for itself.
    pub(super) fn look_up(&self, name: Arc<str>) -> LookedUp {
        let addrs: Vec<SocketAddr> = match self.names.get(&*name) {
            Some(hosts) => hosts.iter().map(|id| self.addr(*id)).collect(),
            None => {
                let named = self.hosts.iter().filter(|host| host.name == *name);
                named.map(|host| host.addr).chain(name.parse()).collect()
            }
        };
        let targets = addrs.into_iter().map(|addr| JoinTarget { name: None, addr });
        let targets: Vec<JoinTarget> = targets.collect();
        let found = if targets.is_empty() {
            Err("no such host".to_owned())
        } else {
            Ok(targets)
        };
        LookedUp { name, found }
    }

    pub(super) fn next_command(&mut self) -> CommandId {
        self.commands += 1;
        CommandId(self.commands)
    }

    pub(super) fn next_stream(&mut self) -> StreamId {
        self.streams += 1;
        StreamId(self.streams)
    }

    /// The source address that other hosts see in a host's packets.
    pub(super) fn source(&self, id: HostId) -> SocketAddr {
        let own = self.addr(id);
        let ip = self.routed(id).unwrap_or(own.ip());
        self.links.source(id, SocketAddr::new(ip, own.port()))
    }

    /// Lets a packet, an answer or a timeout arrive at a host after this time.
    pub(super) fn deliver(&mut self, after: Duration, to: HostId, arrival: Arrival) {
        self.event_queue
            .set(self.now + after, QueuedEvent::Arrive(to, arrival));
    }

    /// Sends a packet. Returns the target of a datagram that the host's own system refuses to send.
    pub(super) fn transmit(&mut self, from: HostId, departure: Departure) -> Option<SocketAddr> {
        match departure {
            Departure::Datagram { link, to, bytes } => return self.transmit_datagram(from, link, to, &bytes),
            Departure::Tunnel(connection, segment) => self.send_segment(from, connection, segment),
            Departure::Dial {
                to,
                life,
                exchange,
                bytes,
            } => self.transmit_dial(from, to, life, exchange, bytes),
        }
        None
    }

    fn transmit_datagram(
        &mut self,
        from: HostId,
        link: Link,
        to: SocketAddr,
        bytes: &[u8],
    ) -> Option<SocketAddr> {
        let (target, guest_port) = self.listener_at(from, to)?;
        if self.links.is_forbidden(from, target) {
            return (link == Link::Gossip).then_some(to);
        }
        if !self.links.lets_through(self.now, from, target, to) {
            return None;
        }

        let is_inside = self.links.inside(target) == Some(to);
        let inside = if is_inside { self.links.inside(from) } else { None };
        let mut source = inside.unwrap_or_else(|| self.source(from));
        let is_off_main = self.routed(from).is_none() || !self.is_routable(target, to.ip());
        if is_off_main && let Some(ip) = self.shared_network(from, target, to.ip()) {
            source.set_ip(ip);
        }
        match link {
            Link::GuestPort(port) => source = SocketAddr::new(self.addr(from).ip(), port),
            Link::Source(ip) if self.is_source(from, ip) => {
                source = self.links.source(from, SocketAddr::new(ip, 40_000));
            }
            _ => {}
        }

        let copies = self.links.datagram(&mut self.rng, from, target, bytes.len());
        for latency in copies.into_iter().flatten() {
            let mut bytes = bytes.to_vec();
            self.links.damage(&mut self.rng, from, target, &mut bytes);
            let arrival = Arrival::Datagram { from: source, bytes };
            self.deliver(latency, target, at_port(guest_port, arrival));
        }
        None
    }

    fn transmit_dial(
        &mut self,
        from: HostId,
        to: SocketAddr,
        life: u32,
        exchange: ExchangeId,
        bytes: Vec<u8>,
    ) {
        let Some((target, guest_port)) = self.listener_at(from, to) else {
            return;
        };
        let failed = |failure| Arrival::Replied {
            life,
            exchange,
            result: Err(failure),
        };

        if self.links.is_forbidden(from, target) {
            let text = format!("dial tcp {to}: connect: no route to host");
            let failure = Failure::new(Cause::Unreachable, text);
            self.deliver(Duration::ZERO, from, failed(failure));
            return;
        }
        if self.links.refuses(from, target) {
            // The refusal comes from the target or from a device on the path, so it takes a round trip.
            let latency = self.links.between(from, target).latency(&mut self.rng);
            self.deliver(latency * 2, from, failed(refused(to)));
            return;
        }
        // A connection needs both directions.
        if !self.links.has_streams(from, target) {
            return;
        }

        // The handshake takes one round trip before the request is sent.
        let link = self.links.between(from, target);
        let latency = (0..3).map(|_| link.latency(&mut self.rng)).sum::<Duration>();
        let dial = Arrival::Dial {
            from,
            life,
            exchange,
            bytes,
        };
        self.deliver(latency, target, at_port(guest_port, dial));
    }

    /// Keeps an accepted stream open until its node replies.
    pub(super) fn hold_reply(&mut self, stream: StreamId, path: ReplyPath) {
        self.replies.insert(stream, path);
    }

    pub(super) fn take_reply(&mut self, stream: StreamId) -> Option<ReplyPath> {
        self.replies.remove(&stream)
    }

    /// Ends the streams on which this host has not replied yet. The hosts that opened them get an error,
    /// unless this host is silent.
    pub(super) fn end_replies(&mut self, host: HostId, is_silent: bool) {
        let replies = std::mem::take(&mut self.replies);
        let (ended, others): (BTreeMap<_, _>, _) =
            replies.into_iter().partition(|(_, reply)| reply.host == host);
        self.replies = others;
        if !is_silent {
            for (_, reply) in ended {
                self.send_reply(reply, Err(closed()));
            }
        }
    }

    /// Sends the result of an exchange back to the host that opened the stream. If that direction is cut, the
    /// host's own deadline ends the exchange.
    pub(super) fn send_reply(&mut self, path: ReplyPath, result: Result<Vec<u8>, Failure>) {
        let from = path.host;
        let to = path.dialler;
        if self.links.is_cut(from, to) {
            return;
        }
        let latency = self.links.between(from, to).latency(&mut self.rng);
        let transfer_time = self
            .links
            .transfer_time(from, to, result.as_ref().map_or(0, Vec::len));
        let reply = Arrival::Replied {
            life: path.life,
            exchange: path.exchange,
            result,
        };
        self.deliver(latency + transfer_time, to, reply);
    }
}

/// Wraps an arrival at a guest's port.
fn at_port(guest_port: Option<u16>, arrival: Arrival) -> Arrival {
    match guest_port {
        Some(port) => Arrival::AtGuestPort(port, Box::new(arrival)),
        None => arrival,
    }
}

/// The error of a connection that was refused.
pub(super) fn refused(to: SocketAddr) -> Failure {
    Failure::new(
        Cause::Refused,
        format!("dial tcp {to}: connect: connection refused"),
    )
}

/// The error of a stream that was closed without an answer.
pub(super) fn closed() -> Failure {
    Failure::new(Cause::Closed, "EOF")
}
