//! Endpoints on a simulated network. A datagram and the opening of a tunnel take one [`STEP`]. All other TCP
//! traffic takes no time.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::*;
use crate::node::{ExchangeId, Failure};

pub const STEP: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub struct Datagram {
    pub from: SocketAddr,
    pub to: SocketAddr,
    pub bytes: Vec<u8>,
}

/// Returns the cause if the dial with this request fails.
pub type DialFilter = fn(&[u8]) -> Option<Cause>;

/// Hosts are numbered from 1. Each is reached at any IPv4 address that ends with its number.
pub struct Network {
    pub now: Time,
    endpoints: Vec<Endpoint>,
    /// Returns false for a datagram that is lost. It may change the datagram, as a NAT does.
    pub filter: fn(&mut Datagram) -> bool,
    /// Decides which dials fail. Tunnels are not affected.
    pub dial_filter: DialFilter,
    /// The time that passes before a dial fails.
    pub dial_failure_delay: Duration,
    /// All datagrams that were sent, including lost ones.
    pub sent: Vec<Datagram>,
    /// The outputs that the network does not carry out, each with the number of its host.
    pub outputs: Vec<(u8, Output)>,
    /// The other end of each open tunnel.
    tunnels: BTreeMap<(u8, TunnelId), (u8, TunnelId)>,
    /// The tunnels whose guest learns in the next step that they are open.
    opening: Vec<(u8, TunnelId)>,
    in_flight: Vec<Datagram>,
    /// For each stream that may get a reply: the dialling host, its exchange, and the dialled address.
    streams: BTreeMap<StreamId, (u8, ExchangeId, SocketAddr)>,
    last_stream: u64,
}

pub fn host_at(addr: SocketAddr) -> u8 {
    match addr.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => unreachable!("the network has no IPv6"),
    }
}

fn link_at(addr: SocketAddr) -> Link {
    match addr.port() {
        7946 => Link::Gossip,
        port => Link::GuestPort(port),
    }
}

impl Network {
    pub fn new(configs: impl IntoIterator<Item = Config>) -> Network {
        let start = |config| Endpoint::new(config, Time::ZERO).unwrap();
        Network {
            now: Time::ZERO,
            endpoints: configs.into_iter().map(start).collect(),
            filter: |_| true,
            dial_filter: |_| None,
            dial_failure_delay: Duration::ZERO,
            sent: Vec::new(),
            outputs: Vec::new(),
            tunnels: BTreeMap::new(),
            opening: Vec::new(),
            in_flight: Vec::new(),
            streams: BTreeMap::new(),
            last_stream: 0,
        }
    }

    /// Lets all other hosts join host 1, and waits until the gossip about that has ended.
    pub fn joined(mut self) -> Network {
        for host in 2..=self.endpoints.len() as u8 {
            self.join(host, 1);
        }
        self.run(10_000);
        self.sent.clear();
        self.outputs.clear();
        self
    }

    pub fn host(&mut self, host: u8) -> &mut Endpoint {
        &mut self.endpoints[usize::from(host) - 1]
    }

    pub fn command(&mut self, host: u8, command: Command) {
        let now = self.now;
        self.host(host).handle_command(now, CommandId(1), command);
        self.settle();
    }

    pub fn join(&mut self, host: u8, seed: u8) {
        let targets = vec![JoinTarget {
            name: None,
            addr: addr(seed),
        }];
        let ignore_old = false;
        self.command(host, Command::Join { targets, ignore_old });
    }

    /// Lets this number of milliseconds pass.
    pub fn run(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        self.settle();

        while self.now < end {
            self.now += STEP;
            let now = self.now;
            for (host, id) in std::mem::take(&mut self.opening) {
                self.host(host).handle_link(now, LinkEvent::TunnelOpened(id));
            }
            for Datagram { from, to, mut bytes } in std::mem::take(&mut self.in_flight) {
                self.host(host_at(to))
                    .handle_datagram(now, link_at(to), from, &mut bytes);
            }

            for endpoint in &mut self.endpoints {
                if endpoint.next_deadline().is_some_and(|due| due <= now) {
                    endpoint.handle_timeout(now);
                }
            }
            self.settle();
        }
    }

    /// Carries out all outputs, without letting time pass.
    pub fn settle(&mut self) {
        let hosts = 1..=self.endpoints.len() as u8;
        while let Some((host, output)) = hosts
            .clone()
            .find_map(|host| Some((host, self.host(host).poll(nonce)?)))
        {
            self.carry_out(host, output);
        }
    }

    /// Closes a tunnel, and tells the other end.
    fn close_tunnel(&mut self, end: (u8, TunnelId)) {
        let now = self.now;
        if let Some((peer, id)) = self.tunnels.remove(&end) {
            self.tunnels.remove(&(peer, id));
            self.host(peer).handle_link(now, LinkEvent::TunnelClosed(id));
        }
    }

    fn carry_out(&mut self, host: u8, output: Output) {
        let now = self.now;
        match output {
            Output::Transmit { link, to, bytes } => {
                let from = match link {
                    Link::Gossip => addr(host),
                    Link::GuestPort(port) => SocketAddr::new(addr(host).ip(), port),
                    Link::Source(ip) => SocketAddr::new(ip, 50_000),
                };
                let mut datagram = Datagram { from, to, bytes };
                self.sent.push(datagram.clone());
                if (self.filter)(&mut datagram) {
                    self.in_flight.push(datagram);
                }
            }
            Output::Dial {
                id,
                to,
                bytes,
                expect_reply,
                ..
            } => {
                if let Some(cause) = (self.dial_filter)(&bytes) {
                    self.now += self.dial_failure_delay;
                    let now = self.now;
                    let failure = Failure::new(cause, "i/o timeout");
                    self.host(host).handle_dialled(now, id, to, Err(failure));
                    return;
                }

                self.last_stream += 1;
                let stream = StreamId(self.last_stream);
                let peer = self.host(host_at(to));
                let request = assemble(peer.framing().request(), bytes);
                peer.handle_stream(now, link_at(to), addr(host), stream, request);
                if expect_reply {
                    self.streams.insert(stream, (host, id, to));
                } else {
                    self.host(host).handle_dialled(now, id, to, Ok(None));
                }
            }
            Output::Reply { id, bytes } => self.end_stream(id, Some(bytes)),
            Output::Close(id) => self.end_stream(id, None),
            Output::Listen(port) => {
                let result = Ok(());
                self.host(host)
                    .handle_link(now, LinkEvent::Listening { port, result });
            }
            Output::OpenTunnel { id, to } => {
                let gateway = host_at(to);
                let from = SocketAddr::new(addr(host).ip(), 40_000 + id.0 as u16);
                let accepted = self.host(gateway).accept_tunnel(now, from);
                self.tunnels.insert((host, id), (gateway, accepted));
                self.tunnels.insert((gateway, accepted), (host, id));
                self.opening.push((host, id));
            }
            Output::WriteTunnel { id, bytes } => {
                if let Some(&(peer, id)) = self.tunnels.get(&(host, id)) {
                    self.host(peer).handle_tunnel(now, id, &bytes);
                }
            }
            Output::CloseTunnel(id) => self.close_tunnel((host, id)),
            output => self.outputs.push((host, output)),
        }
    }

    fn end_stream(&mut self, stream: StreamId, reply: Option<Vec<u8>>) {
        let Some((host, id, to)) = self.streams.remove(&stream) else {
            return;
        };
        let now = self.now;
        let endpoint = self.host(host);
        let reply = match reply {
            Some(bytes) => assemble(endpoint.framing().reply(), bytes).map_err(Failure::from),
            None => Err(Failure::new(Cause::Closed, "EOF")),
        };
        endpoint.handle_dialled(now, id, to, reply.map(Some));
    }
}
