//! Fyrd's extensions of the wire protocol. Serf ignores or skips all that this table lists.
//!
//! | extension | travels as | handled by |
//! | --- | --- | --- |
//! | [`GuestMessage`]: allocation, relayed stream, connectivity check | user message with a type byte from 240 | the path layer |
//! | relayed datagram ([`put_source`]), tunnel ([`CARRIER`]) | header before an encrypted packet | the endpoint |
//! | [`Request`]: member report, results of an event, steps of a key rotation, statements about host keys | payload of the query `_serf_ping` | the agent's `hosts::answer`, [`rotation`](crate::rotation) |
//! | the identity of a key rotation | fields of a key request | [`rotation`](crate::rotation) |
//! | exchange of host keys | flag and payload of the query `_serf_ping` | the Serf layer |
//! | request for a recovery token | stream that is encrypted with a ticket | the endpoint |
//! | digest, cluster time and turn | fields of an ack | the failure detector |
//! | `Reached` of an alive message, `Refused` of a suspicion | fields | the failure detector |
//! | `OlderEvents`, `Install`, `Behind`, and the failed members | fields of Serf's state in a push/pull | the Serf layer |
//! | `S`, `T`, `P` and `I`: the sender, its stamp, its previous event, and the ID | fields of a user event | the Serf layer |
//! | `fyrd-gateway`, `fyrd-guest`, `fyrd-inside` | tags | the path layer |
//! | [`InstallId`](super::InstallId) | bytes after the tags | the Serf layer |
//! | `unready`, `drain` | tags | the runtime |
//! | range digests | payload of a stream ping's ack, field of a push/pull | the failure detector |
//! | answers over a stream | flag of a query | the Serf layer |
//! | retry of a query, status of its handler | field and flag of a query, flags of a response | the Serf layer |
//!
//! Two options change the encryption itself, and exclude Serf members: ChaCha20-Poly1305, and the timestamps of the
//! replay window (docs/internals/protocol.md#a8-encryption).
//!
//! A peer counts as Fyrd if its ack has a digest or a turn. docs/internals/protocol.md#a25-gateways has the gateways' messages.

use std::net::{IpAddr, SocketAddr};

use super::forms::{Address, Name};
use super::{Ack, DecodeError, kind::guest as kind};
use crate::msgpack::{NonEmpty, OmitEmpty, Plain, Reader, table};

/// A request to another agent, as the payload of the query `_serf_ping`. Serf only acknowledges that query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Request<'a> {
    /// Asks for the member's report.
    Report,
    /// Asks about a user event. The agent defines the question.
    Results(&'a [u8]),
    /// Asks for a challenge, which binds the next step of a key rotation to this exchange.
    Challenge,
    /// Carries a new key, encrypted for the member.
    Key(&'a [u8]),
    /// Carries the command for a step of the rotation.
    Step(&'a [u8]),
    /// Carries statements about host keys, or their acknowledgement. If empty, it asks the member to fetch the sender's
    /// key again.
    HostKeys(&'a [u8]),
}

impl<'a> Request<'a> {
    /// Reads a payload. `None` if it is no request that this version knows.
    pub fn decode(payload: &'a [u8]) -> Option<Request<'a>> {
        match payload.split_at_checked(7).unwrap_or((payload, &[])) {
            (b"report", []) => Some(Request::Report),
            (b"results", question) => Some(Request::Results(question)),
            (b"rotate?", []) => Some(Request::Challenge),
            (b"rotate=", sealed) => Some(Request::Key(sealed)),
            (b"rotate!", sealed) => Some(Request::Step(sealed)),
            (b"hostkey", body) => Some(Request::HostKeys(body)),
            _ => None,
        }
    }

    /// The payload of the query.
    pub fn encode(self) -> Vec<u8> {
        match self {
            Request::Report => b"report".to_vec(),
            Request::Results(question) => [b"results", question].concat(),
            Request::Challenge => b"rotate?".to_vec(),
            Request::Key(sealed) => [b"rotate=", sealed].concat(),
            Request::Step(sealed) => [b"rotate!", sealed].concat(),
            Request::HostKeys(body) => [b"hostkey", body].concat(),
        }
    }
}

/// Bit of a query's flags: a [`Request::Report`] asks only for the member's host key.
pub(crate) const FLAG_HOST_KEYS: u32 = 1 << 20;

impl Ack<'_> {
    /// Returns true if the sender runs Fyrd, and not with `as_serf`.
    pub(crate) fn is_from_fyrd(&self) -> bool {
        !self.digest.is_empty() || self.turn != 0
    }
}

table! {
    /// An allocation request: a host behind NAT (a guest) asks its relay (the gateway) for a port. It also serves as a
    /// keepalive.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Visit<'a>, "visit", kind::VISIT {
        /// True if the port from the last answer is unreachable over TCP.
        5 ClosedTCP: OmitEmpty<Plain> => pub closed_tcp: bool,
        /// True if the port from the last answer is unreachable over UDP.
        4 ClosedUDP: OmitEmpty<Plain> => pub closed_udp: bool,
        /// A random id that changes with each start of the guest.
        2 ID: Plain => pub id: u64,
        /// The guest's name, to which the port belongs.
        0 Node: NonEmpty<Name> => pub node: &'a str,
        /// The sequence number, which the answer repeats.
        1 Number: Plain => pub number: u32,
        /// The cookie from the last answer. It proves that the guest receives packets at its source address.
        6 Pass: OmitEmpty<Plain> => pub pass: u64,
        /// The port that the guest announces, or 0.
        3 Port: OmitEmpty<Plain> => pub port: u16,
    }
}

table! {
    /// The gateway's answer to an allocation request. If it has no port, the guest must repeat the request with the
    /// cookie in `pass`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Welcome<'a>, "welcome", kind::WELCOME {
        /// The address that the guest announces: the gateway's own.
        2 Addr: Address => pub addr: &'a [u8],
        /// True if the gateway is about to stop. A guest that has a port at another gateway fails over to it.
        6 Ends: OmitEmpty<Plain> => pub ends: bool,
        /// The number of the allocation request.
        0 Number: Plain => pub number: u32,
        /// The guest's source address, as the gateway sees it.
        3 Outer: Address => pub outer: &'a [u8],
        /// A random cookie for the next allocation request, or 0.
        4 Pass: OmitEmpty<Plain> => pub pass: u64,
        /// The port that the guest announces, or 0.
        1 Port: OmitEmpty<Plain> => pub port: u16,
        /// Why there is no port, or empty.
        5 Refusal: OmitEmpty<Plain> => pub refusal: &'a str,
    }
}

table! {
    /// Relays the message of a stream that a peer has opened to a guest's port. The gateway first notifies the guest by
    /// a datagram without the message. The guest then connects to the gateway, echoes the notice, and gets the message.
    /// It sends its reply in another `Parcel`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Parcel<'a>, "parcel", kind::PARCEL {
        /// The address of the peer that has opened the stream, or empty.
        1 Addr: OmitEmpty<Address> => pub addr: &'a [u8],
        /// The random id of the stream.
        0 ID: Plain => pub id: u64,
        /// One message of a stream, or empty.
        3 Message: OmitEmpty<Plain> => pub message: &'a [u8],
        /// The port that belongs to `addr`.
        2 Port: OmitEmpty<Plain> => pub port: u16,
    }
}

table! {
    /// A connectivity check: a host asks a gateway, over a stream, to connect to the address that the host would
    /// announce. The gateway sends the same id there, without an address, and the host echoes it. Then the gateway
    /// answers.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct DialBack<'a>, "dial-back", kind::DIAL_BACK {
        /// The address to dial, or empty.
        1 Addr: OmitEmpty<Address> => pub addr: &'a [u8],
        /// A random id that only the requesting host knows.
        0 ID: Plain => pub id: u64,
        /// The port that belongs to `addr`.
        2 Port: OmitEmpty<Plain> => pub port: u16,
        /// In the gateway's answer: whether the host was reached.
        3 Reached: OmitEmpty<Plain> => pub reached: bool,
    }
}

/// A message between a gateway (a relay) and a guest (a host behind NAT).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuestMessage<'a> {
    /// An allocation request, sent to a gateway.
    Visit(Visit<'a>),
    /// The answer to an allocation request, sent to a guest.
    Welcome(Welcome<'a>),
    /// A relayed stream message, in either direction.
    Parcel(Parcel<'a>),
    /// A connectivity check, in either direction, before a host becomes a guest.
    DialBack(DialBack<'a>),
}

impl<'a> GuestMessage<'a> {
    /// Reads the bytes of a user message; `None` if they are for the layer above.
    pub fn decode(bytes: &'a [u8]) -> Option<Result<GuestMessage<'a>, DecodeError>> {
        let (&kind, body) = bytes.split_first()?;
        let mut reader = Reader::new(body);
        let message = match kind {
            kind::VISIT => reader.table().map(GuestMessage::Visit),
            kind::WELCOME => reader.table().map(GuestMessage::Welcome),
            kind::PARCEL => reader.table().map(GuestMessage::Parcel),
            kind::DIAL_BACK => reader.table().map(GuestMessage::DialBack),
            _ => return None,
        };
        Some(message.map_err(DecodeError::from))
    }

    /// Appends the bytes of a user message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            GuestMessage::Visit(visit) => visit.encode(out),
            GuestMessage::Welcome(welcome) => welcome.encode(out),
            GuestMessage::Parcel(parcel) => parcel.encode(out),
            GuestMessage::DialBack(dial_back) => dial_back.encode(out),
        }
    }
}

/// The first byte of a TCP tunnel between a guest and its gateway. Other streams never begin with it.
pub const CARRIER: u8 = kind::CARRIER;

/// Puts the relay header before a datagram that a gateway passes on: the address that it came from, or that a guest
/// sends it to. The datagram stays encrypted, and is at most 19 bytes longer.
pub fn put_source(from: SocketAddr, out: &mut Vec<u8>) {
    match from.ip() {
        IpAddr::V4(ip) => {
            out.push(kind::RELAYED_V4);
            out.extend_from_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.push(kind::RELAYED_V6);
            out.extend_from_slice(&ip.octets());
        }
    }
    out.extend_from_slice(&from.port().to_be_bytes());
}

/// Reads the relay header. Returns its address and its length, or `None` if the datagram has none.
pub fn split_source(packet: &[u8]) -> Option<(SocketAddr, usize)> {
    let (&kind, rest) = packet.split_first()?;
    let (ip, rest): (IpAddr, &[u8]) = match kind {
        kind::RELAYED_V4 => {
            let (ip, rest) = rest.split_first_chunk::<4>()?;
            ((*ip).into(), rest)
        }
        kind::RELAYED_V6 => {
            let (ip, rest) = rest.split_first_chunk::<16>()?;
            ((*ip).into(), rest)
        }
        _ => return None,
    };
    let (port, rest) = rest.split_first_chunk()?;
    let from = SocketAddr::new(ip, u16::from_be_bytes(*port));
    Some((from, packet.len() - rest.len()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::wire::Message;

    #[test]
    fn guest_messages_round_trip_and_other_types_are_ignored() {
        let visit = Visit {
            id: u64::MAX,
            node: "laptop",
            number: 7,
            ..Visit::default()
        };
        let welcome = Welcome {
            addr: &[10, 0, 0, 1],
            outer: &[192, 0, 2, 1],
            port: 17_946,
            ..Welcome::default()
        };
        let parcel = Parcel {
            id: 3,
            ..Parcel::default()
        };
        let dial_back = DialBack {
            id: 3,
            addr: &[10, 0, 0, 1],
            port: 7946,
            reached: true,
        };

        for message in [
            GuestMessage::Visit(visit),
            GuestMessage::Welcome(welcome),
            GuestMessage::Parcel(parcel),
            GuestMessage::DialBack(dial_back),
        ] {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert_eq!(GuestMessage::decode(&bytes), Some(Ok(message)));
            bytes.truncate(bytes.len() - 1);
            assert_matches!(GuestMessage::decode(&bytes), Some(Err(_)));
        }

        assert_eq!(GuestMessage::decode(b""), None);
        assert_eq!(GuestMessage::decode(b"\x09relay"), None);
    }

    #[test]
    fn the_relay_header_round_trips_and_is_unambiguous() {
        for (from, length) in [("192.0.2.1:7946", 7), ("[2001:db8::1]:1", 19)] {
            let from: SocketAddr = from.parse().unwrap();
            let mut packet = Vec::new();
            put_source(from, &mut packet);
            packet.extend_from_slice(b"sealed");
            assert_eq!(split_source(&packet), Some((from, length)));
            assert_eq!(split_source(&packet[..length - 1]), None);
            assert!(Message::decode(&packet).is_err());
        }
        for other in [&b""[..], b"\x01sealed", b"\xf4\x01a"] {
            assert_eq!(split_source(other), None);
        }
    }
}
