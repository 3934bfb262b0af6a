//! The network interface of one host: it counts and taps what the endpoint sends, and tracks connections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::HostId;
use super::event::{Arrival, Connection, Departure, Segment};
use super::net::{Net, Tapped};
use super::sockets::Sockets;
use fyrd_core::endpoint::{Link, TunnelId};
use fyrd_core::envelope::{Assembly, Received, Unreadable};
use fyrd_core::node::{ExchangeId, StreamId};
use fyrd_core::serf::Packet;
use fyrd_core::time::Time;
use fyrd_core::wire::guest::split_source;

/// Counters for a host's packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of datagrams sent.
    pub datagrams_sent: u64,
    /// The number of bytes in these datagrams, encryption included.
    pub bytes_sent: u64,
    /// The length of the longest datagram sent.
    pub datagram_max: usize,
    /// The number of datagrams received that could be read.
    pub datagrams_received: u64,
    /// The number of bytes in all datagrams received, encryption included.
    pub bytes_received: u64,
    /// The number of streams opened.
    pub streams_dialled: u64,
    /// The number of bytes in stream messages sent, requests and replies.
    pub stream_bytes_sent: u64,
    /// The number of packets that could not be decrypted or decoded.
    pub unreadable: u64,
}

/// A message of the host's own node, before it was compressed and encrypted.
#[derive(Debug)]
pub(super) struct Plaintext {
    /// The destination, unless the message is a reply.
    to: Option<SocketAddr>,
    pub bytes: Vec<u8>,
}

impl Plaintext {
    pub fn of(packet: &Packet) -> Plaintext {
        let (to, plain) = match packet {
            Packet::Send { to, plain, .. } | Packet::Exchange { to, plain, .. } => (Some(*to), plain),
            Packet::Reply { plain, .. } => (None, plain),
        };
        Plaintext {
            to,
            bytes: plain.clone(),
        }
    }
}

/// An exchange under way.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exchange {
    pub to: SocketAddr,
    pub dialled_at: Time,
    /// True if the other side has accepted the connection.
    pub is_connected: bool,
    /// Without a reply, the exchange ends when its message has been sent.
    pub expects_reply: bool,
    #[cfg(feature = "campaign")]
    pub deadline: Time,
}

/// Sends the packets of a host, and keeps the state that is needed to receive answers.
#[derive(Debug)]
pub(super) struct Transport {
    id: HostId,
    /// The host's start counter, which identifies packets from before a restart.
    pub life: u32,
    pub counters: Counters,
    pub sockets: Sockets,
    /// The exchanges under way.
    pub exchanges: BTreeMap<ExchangeId, Exchange>,
    /// The open tunnels, with the ids that this host's endpoint has for them.
    pub tunnels: BTreeMap<Connection, TunnelId>,
    /// The destinations of failed sends that have not been reported to the node yet.
    pub refused_sends: Vec<SocketAddr>,
}

impl Transport {
    pub fn new(id: HostId) -> Transport {
        Transport {
            id,
            life: 0,
            counters: Counters::default(),
            sockets: Sockets::default(),
            exchanges: BTreeMap::new(),
            tunnels: BTreeMap::new(),
            refused_sends: Vec::new(),
        }
    }

    /// Notes that the operating system of the other side has accepted a connection. Returns the exchange if it is still open.
    pub fn note_connected(&mut self, life: u32, exchange: ExchangeId) -> Option<Exchange> {
        let exchange = self.exchanges.get_mut(&exchange).filter(|_| self.life == life)?;
        exchange.is_connected = true;
        Some(*exchange)
    }

    /// Drops all waiting packets and exchanges, as when the process exits.
    pub fn clear(&mut self) {
        self.sockets.clear();
        self.exchanges.clear();
        self.tunnels.clear();
        self.refused_sends.clear();
    }

    /// Sends a datagram. Without `plain`, it is one that this gateway relays.
    pub fn send(
        &mut self,
        net: &mut Net,
        link: Link,
        to: SocketAddr,
        bytes: Vec<u8>,
        plain: Option<Plaintext>,
    ) {
        self.note_datagram(net, &bytes, plain);
        self.depart(net, Departure::Datagram { link, to, bytes });
    }

    fn note_datagram(&mut self, net: &mut Net, bytes: &[u8], plain: Option<Plaintext>) {
        self.counters.datagrams_sent += 1;
        self.counters.bytes_sent += bytes.len() as u64;
        if let Some(to) = plain.as_ref().and_then(|plain| plain.to) {
            self.counters.datagram_max = self.counters.datagram_max.max(bytes.len());
            self.capture_packet(net, to, plain, bytes, true);
        }
    }

    pub fn open_tunnel(&mut self, net: &mut Net, id: TunnelId, to: SocketAddr) {
        let connection = Connection {
            guest: self.id,
            life: self.life,
            id,
        };
        self.tunnels.insert(connection, id);
        self.depart(net, Departure::Tunnel(connection, Segment::Connect(to)));
    }

    pub fn write_tunnel(&mut self, net: &mut Net, id: TunnelId, bytes: Vec<u8>, plain: Option<Plaintext>) {
        let Some(connection) = self.connection(id) else {
            return;
        };
        // Counters and checkers see the datagram without the length and the address in front of it.
        if let Some(framed) = bytes.get(size_of::<u16>()..) {
            let header = split_source(framed).map_or(0, |(_, header)| header);
            self.note_datagram(net, &framed[header..], plain);
        }
        self.depart(net, Departure::Tunnel(connection, Segment::Data(bytes)));
    }

    pub fn close_tunnel(&mut self, net: &mut Net, id: TunnelId) {
        if let Some(connection) = self.connection(id) {
            self.tunnels.remove(&connection);
            self.depart(net, Departure::Tunnel(connection, Segment::Close));
        }
    }

    fn connection(&self, id: TunnelId) -> Option<Connection> {
        let found = self.tunnels.iter().find(|(_, known)| **known == id);
        found.map(|(connection, _)| *connection)
    }

    pub fn dial(
        &mut self,
        net: &mut Net,
        exchange: ExchangeId,
        to: SocketAddr,
        bytes: Vec<u8>,
        expects_reply: bool,
        timeout: Duration,
    ) {
        self.counters.streams_dialled += 1;
        self.counters.stream_bytes_sent += bytes.len() as u64;
        let begun = Exchange {
            to,
            dialled_at: net.now,
            is_connected: false,
            expects_reply,
            #[cfg(feature = "campaign")]
            deadline: net.now + timeout,
        };
        self.exchanges.insert(exchange, begun);
        let life = self.life;
        net.deliver(timeout, self.id, Arrival::TimedOut { life, exchange, to });
        let dial = Departure::Dial {
            to,
            life,
            exchange,
            bytes,
        };
        self.depart(net, dial);
    }

    pub fn reply(&mut self, net: &mut Net, stream: StreamId, bytes: Vec<u8>, plain: Option<Plaintext>) {
        let Some(path) = net.take_reply(stream) else {
            return;
        };
        self.counters.stream_bytes_sent += bytes.len() as u64;
        let to = net.addr(path.dialler);
        self.capture_packet(net, to, plain, &bytes, false);
        net.send_reply(path, Ok(bytes));
    }

    /// Sends a packet, or lets it wait.
    fn depart(&mut self, net: &mut Net, departure: Departure) {
        if let Some(departure) = self.sockets.depart(departure) {
            self.transmit(net, departure);
        }
    }

    fn transmit(&mut self, net: &mut Net, departure: Departure) {
        // A waiting request may have passed its deadline.
        let is_over =
            matches!(&departure, Departure::Dial { exchange, .. } if !self.exchanges.contains_key(exchange));
        if !is_over {
            self.refused_sends.extend(net.transmit(self.id, departure));
        }
    }

    /// Ends the hold on packets. Waiting output leaves at once. Returns the streams that have waited to be
    /// read.
    pub fn unblock(&mut self, net: &mut Net) -> impl Iterator<Item = Arrival> + use<> {
        let (unsent, streams) = self.sockets.unblock();
        for departure in unsent {
            self.transmit(net, departure);
        }
        streams.into_iter()
    }

    pub fn capture_packet(
        &self,
        net: &mut Net,
        to: SocketAddr,
        plain: Option<Plaintext>,
        bytes: &[u8],
        is_datagram: bool,
    ) {
        if let (Some(tap), Some(plain)) = (&mut net.tap, plain) {
            tap.push(Tapped {
                at: net.now,
                from: self.id,
                life: self.life,
                to,
                is_datagram,
                plain: plain.bytes,
                bytes: bytes.to_vec(),
            });
        }
    }
}

/// Reads the message of a stream whose bytes have all arrived.
pub(super) fn assemble(mut assembly: Assembly<'_>, bytes: Vec<u8>) -> Result<Received, Unreadable> {
    assembly.bytes = bytes;
    assembly
        .advance()?
        .ok_or_else(|| Unreadable::Dropped("unexpected EOF".to_owned()))
}

/// Decrypts the message of a stream, for checkers and planted bugs. `label` is the label that must come first.
#[cfg(feature = "campaign")]
pub(super) fn open_stream(
    envelope: &fyrd_core::envelope::Envelope,
    from: SocketAddr,
    label: Option<&[u8]>,
    bytes: Vec<u8>,
) -> Result<fyrd_core::envelope::Opened, fyrd_core::node::Failure> {
    let received = assemble(Assembly::new(label, envelope.keyring().is_some()), bytes)?;
    Ok(envelope.unseal_stream(from, received)?)
}
