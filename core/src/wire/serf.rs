//! The messages of Serf (docs/internals/protocol.md#b1-serf-messages). memberlist carries them as user messages or as
//! the user state of a push/pull. The large messages are in `serf_state`.
//!
//! Empty payloads, filters and key lists are written as nil. An empty key and an empty string are written as empty
//! raws. Serf does both.

use super::error::{DecodeError, Fault};
use super::forms::{Address, Name, SenderName};
use super::kind::serf as kind;
use super::serf_state::{PushPullState, WireMember};
use crate::msgpack::{
    self, FieldCodec, List, Nested, NonEmpty, OmitEmpty, OrNil, Plain, Reader, Writer, table,
};

/// The number of filters in a query. Clients send one filter for names and one for each tag.
pub const QUERY_FILTERS_MAX: usize = 128;

/// Any message of Serf.
#[derive(Clone, Debug, PartialEq)]
pub enum SerfMessage<'a> {
    /// Type 0.
    Leave(LeaveIntent<'a>),
    /// Type 1.
    Join(JoinIntent<'a>),
    /// Type 2.
    PushPull(PushPullState<'a>),
    /// Type 3.
    UserEvent(UserEvent<'a>),
    /// Type 4.
    Query(Query<'a>),
    /// Type 5.
    QueryResponse(QueryResponse<'a>),
    /// Type 6; `None` means that the sender does not know the member.
    ConflictResponse(Option<WireMember<'a>>),
    /// Type 7.
    KeyRequest(KeyRequest<'a>),
    /// Type 8.
    KeyResponse(KeyResponse<'a>),
    /// Type 9.
    Relay(Relay<'a>),
}

impl<'a> SerfMessage<'a> {
    /// Reads a Serf message, which begins with its type byte. Bytes after the message are ignored, except for
    /// a relay, whose inner message they are.
    pub fn decode(message: &'a [u8]) -> Result<SerfMessage<'a>, DecodeError> {
        let fail = |fault: Fault| DecodeError::new("serf message", 0, fault);
        let (&kind, body) = message
            .split_first()
            .ok_or_else(|| fail(Fault::Value(msgpack::Fault::Empty)))?;

        let mut reader = Reader::new(body);
        Ok(match kind {
            kind::LEAVE => SerfMessage::Leave(reader.table()?),
            kind::JOIN => SerfMessage::Join(reader.table()?),
            kind::PUSH_PULL => SerfMessage::PushPull(reader.table()?),
            kind::USER_EVENT => SerfMessage::UserEvent(reader.table()?),
            kind::QUERY => SerfMessage::Query(reader.table()?),
            kind::QUERY_RESPONSE => SerfMessage::QueryResponse(reader.table()?),
            kind::CONFLICT_RESPONSE if reader.nil() => SerfMessage::ConflictResponse(None),
            kind::CONFLICT_RESPONSE => SerfMessage::ConflictResponse(Some(reader.table()?)),
            kind::KEY_REQUEST => SerfMessage::KeyRequest(reader.table()?),
            kind::KEY_RESPONSE => SerfMessage::KeyResponse(reader.table()?),
            kind::RELAY => SerfMessage::Relay(decode_relay(reader)?),
            other => return Err(fail(Fault::Type(other))),
        })
    }

    /// Appends the message, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            SerfMessage::Leave(leave) => leave.encode(out),
            SerfMessage::Join(join) => join.encode(out),
            SerfMessage::PushPull(state) => state.encode(out),
            SerfMessage::UserEvent(event) => event.encode(out),
            SerfMessage::Query(query) => query.encode(out),
            SerfMessage::QueryResponse(response) => response.encode(out),
            SerfMessage::ConflictResponse(Some(member)) => member.encode(out),
            SerfMessage::ConflictResponse(None) => out.extend_from_slice(&[kind::CONFLICT_RESPONSE, 0xc0]),
            SerfMessage::KeyRequest(request) => request.encode(out),
            SerfMessage::KeyResponse(response) => response.encode(out),
            SerfMessage::Relay(relay) => relay.encode(out),
        }
    }
}

/// Bit of [`Query::flags`]: the sender wants an ack. Bit of [`QueryResponse::flags`]: the response is an ack.
pub const FLAG_ACK: u32 = 1;
/// Bit of [`Query::flags`]: receivers do not pass the query on.
pub const FLAG_NO_BROADCAST: u32 = 2;
/// Bit of [`Query::flags`] that only Fyrd knows: an answer that is too large for a datagram may come as a
/// user message over a stream. Serf ignores unknown bits.
pub const FLAG_STREAM_ANSWERS: u32 = 1 << 16;

table! {
    /// Announces that `node` is about to leave.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct LeaveIntent<'a>, "leave intent", kind::LEAVE {
        /// True if the intent comes from `force-leave` on another host. Serf neither sends nor reads this field.
        3 Forced: OmitEmpty<Plain> => pub forced: bool,
        /// Lamport time of the member clock.
        0 LTime: Plain => pub ltime: u64,
        /// The node that leaves.
        1 Node: NonEmpty<Name> => pub node: &'a str,
        /// True if the member is also erased.
        2 Prune: Plain => pub prune: bool,
    }
}

table! {
    /// Announces that `node` joins.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct JoinIntent<'a>, "join intent", kind::JOIN {
        /// Lamport time of the member clock.
        0 LTime: Plain => pub ltime: u64,
        /// The node that joins.
        1 Node: NonEmpty<Name> => pub node: &'a str,
    }
}

table! {
    /// A user event.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct UserEvent<'a>, "user event", kind::USER_EVENT {
        /// True if receivers may merge this event with other events of its name.
        3 CC: Plain => pub coalesce: bool,
        /// The ID of an event that has waited for its sender's join, or 0. Serf treats it like the sender.
        7 I: OmitEmpty<Plain> => pub early_id: u32,
        /// Lamport time of the event clock.
        0 LTime: Plain => pub ltime: u64,
        /// The event's name.
        1 Name: Plain => pub name: &'a str,
        /// The payload. An empty payload is the same as nil.
        2 Payload: OrNil<Plain> => pub payload: &'a [u8],
        /// The sender's name, or empty if the stamp is a guess. Serf skips the field, and passes it on in gossip.
        5 S: OmitEmpty<Name> => pub sender: &'a str,
        /// The cluster time at which the event was accepted, or 0. Serf treats it like the sender.
        6 T: OmitEmpty<Plain> => pub stamp: u64,
    }
}

table! {
    /// The part of a [`UserEvent`] that can be read whatever its name is.
    #[derive(Default)]
    struct EventTime, "user event" {
        0 LTime: Plain => ltime: u64,
    }
}

/// The Lamport time of a message that is a user event whose name is not UTF-8.
pub(crate) fn non_utf8_event_ltime(message: &[u8]) -> Option<u64> {
    let body = message.strip_prefix(&[kind::USER_EVENT])?;
    let fault = Reader::new(body).table::<UserEvent<'_>>().err()?.fault;
    let time: EventTime = Reader::new(body).table().ok()?;
    (fault == msgpack::Fault::Utf8).then_some(time.ltime)
}

table! {
    /// A query: a request to all members that match its filters.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Query<'a>, "query", kind::QUERY {
        /// The address for answers: 4 or 16 bytes.
        2 Addr: Address => pub addr: &'a [u8],
        /// Encoded filters: each is a type byte and a body, see [`Filter::decode`](super::Filter::decode).
        /// Never send an empty filter.
        5 Filters: OrNil<List<Plain, QUERY_FILTERS_MAX>> => pub filters: Vec<&'a [u8]>,
        /// [`FLAG_ACK`], [`FLAG_NO_BROADCAST`] and [`FLAG_STREAM_ANSWERS`].
        6 Flags: Plain => pub flags: u32,
        /// A random number. This number and `ltime` together identify a query.
        1 ID: Plain => pub id: u32,
        /// Lamport time of the query clock.
        0 LTime: Plain => pub ltime: u64,
        /// The query's name.
        9 Name: Plain => pub name: &'a str,
        /// The payload. An empty payload is the same as nil.
        10 Payload: OrNil<Plain> => pub payload: &'a [u8],
        /// Port that belongs to `addr`.
        3 Port: Plain => pub port: u16,
        /// The number of members that relay an extra copy of each answer.
        7 RelayFactor: Plain => pub relay_factor: u8,
        /// The name of the node that sent the query.
        4 SourceNode: SenderName => pub source_node: &'a str,
        /// The time for answers in nanoseconds, counted from the arrival of the query.
        8 Timeout: Plain => pub timeout_ns: i64,
    }
}

table! {
    /// An ack of a query, or an answer to it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct QueryResponse<'a>, "query response", kind::QUERY_RESPONSE {
        /// [`FLAG_ACK`] marks an ack.
        3 Flags: Plain => pub flags: u32,
        /// The node that answers.
        2 From: NonEmpty<SenderName> => pub from: &'a str,
        /// The query's ID.
        1 ID: Plain => pub id: u32,
        /// The query's Lamport time.
        0 LTime: Plain => pub ltime: u64,
        /// The answer; nil or empty in an ack.
        4 Payload: OrNil<Plain> => pub payload: &'a [u8],
    }
}

table! {
    /// The argument of a key operation.
    #[derive(Clone, Copy, PartialEq, Eq, Default)]
    pub struct KeyRequest<'a>, "key request", kind::KEY_REQUEST {
        /// The raw bytes of the key; empty for a listing. `Debug` does not show them.
        0 Key: Plain => pub key: &'a [u8],
    }
}

impl std::fmt::Debug for KeyRequest<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyRequest { key: [hidden] }")
    }
}

table! {
    /// The result of a key operation at one node.
    #[derive(Clone, PartialEq, Eq, Default)]
    pub struct KeyResponse<'a>, "key response", kind::KEY_RESPONSE {
        /// The keys in the order of the ring, as base64. Only a listing has them. `Debug` does not show them.
        2 Keys: OrNil<List<Plain, { usize::MAX }>> => pub keys: Vec<&'a str>,
        /// An error or a remark.
        1 Message: Plain => pub message: &'a str,
        /// The primary key as base64. Only a listing has it. `Debug` does not show it.
        3 PrimaryKey: Plain => pub primary_key: &'a str,
        /// True if the operation succeeded.
        0 Result: Plain => pub result: bool,
    }
}

impl std::fmt::Debug for KeyResponse<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyResponse")
            .field("result", &self.result)
            .field("message", &self.message)
            .field("keys", &self.keys.len())
            .finish_non_exhaustive()
    }
}

/// Asks the receiver to pass `inner` on to an address as a user message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Relay<'a> {
    /// The address of the destination: 4 or 16 bytes.
    pub dest_addr: &'a [u8],
    /// Port that belongs to `dest_addr`.
    pub dest_port: u16,
    /// Name of the destination.
    pub dest_name: &'a str,
    /// The raw inner Serf message, type byte included.
    pub inner: &'a [u8],
}

impl Relay<'_> {
    /// Appends the type byte, the header and the inner message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let dest = UdpAddr {
            ip: self.dest_addr,
            port: self.dest_port,
            zone: (),
        };
        let name = self.dest_name;
        RelayHeader { dest, name }.encode(out);
        out.extend_from_slice(self.inner);
    }
}

fn decode_relay(mut reader: Reader<'_>) -> Result<Relay<'_>, DecodeError> {
    let RelayHeader { dest, name } = reader.table()?;
    let inner = reader.rest();
    if inner.is_empty() {
        return Err(DecodeError::new("relay", reader.offset(), msgpack::Fault::Empty));
    }
    Ok(Relay {
        dest_addr: dest.ip,
        dest_port: dest.port,
        dest_name: name,
        inner,
    })
}

table! {
    struct RelayHeader<'a>, "relay", kind::RELAY {
        0 DestAddr: Nested => dest: UdpAddr<'a>,
        1 DestName: Name => name: &'a str,
    }
}

table! {
    /// A UDP address as Go encodes it.
    #[derive(Default)]
    struct UdpAddr<'a>, "relay address" {
        0 IP: Address => ip: &'a [u8],
        1 Port: Plain => port: u16,
        2 Zone: NoZone => zone: (),
    }
}

/// The IPv6 zone of an address. A zone has a meaning only on the sender's host, so it is skipped when read,
/// and written as empty.
struct NoZone;

impl<'a> FieldCodec<'a, ()> for NoZone {
    fn read(reader: &mut Reader<'a>) -> Result<(), msgpack::Fault> {
        reader.skip()
    }

    fn write(_: &(), writer: &mut Writer<'_>) {
        writer.raw("");
    }
}

/// Returns true if an encoded Serf message is a query response, without decoding it.
pub(crate) fn is_query_response(message: &[u8]) -> bool {
    message.first() == Some(&kind::QUERY_RESPONSE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::msgpack::Fault::{Empty, TooMany};

    fn fault(bytes: &[u8]) -> Option<Fault> {
        SerfMessage::decode(bytes).err().map(|error| error.fault)
    }

    fn encoded(message: SerfMessage<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        message.encode(&mut out);
        out
    }

    #[test]
    fn debug_output_hides_the_keys_of_requests_and_responses() {
        let request = |key| format!("{:?}", SerfMessage::KeyRequest(KeyRequest { key }));
        assert_eq!(request(b"one key"), request(b"another"));

        let response = SerfMessage::KeyResponse(KeyResponse {
            keys: vec!["secret"],
            primary_key: "secret",
            message: "a remark",
            result: true,
        });
        let output = format!("{response:?}");
        assert!(
            output.contains("a remark") && !output.contains("secret"),
            "{output}"
        );
    }

    #[test]
    fn nil_and_empty_are_written_as_serf_does() {
        assert_eq!(
            encoded(SerfMessage::KeyRequest(KeyRequest::default())),
            b"\x07\x81\xa3Key\xa0"
        );
        assert_eq!(encoded(SerfMessage::ConflictResponse(None)), b"\x06\xc0");

        let response = KeyResponse {
            result: true,
            ..KeyResponse::default()
        };
        assert_eq!(
            encoded(SerfMessage::KeyResponse(response)),
            b"\x08\x84\xa4Keys\xc0\xa7Message\xa0\xaaPrimaryKey\xa0\xa6Result\xc3"
        );

        let event = UserEvent {
            ltime: 2,
            name: "restart",
            payload: b"",
            coalesce: true,
            ..UserEvent::default()
        };
        let stamped = UserEvent {
            sender: "a",
            stamp: 7,
            ..event
        };
        assert_eq!(
            encoded(SerfMessage::UserEvent(stamped)),
            b"\x03\x86\xa2CC\xc3\xa5LTime\x02\xa4Name\xa7restart\xa7Payload\xc0\xa1S\xa1a\xa1T\x07"
        );
        assert_eq!(
            encoded(SerfMessage::UserEvent(event)),
            b"\x03\x84\xa2CC\xc3\xa5LTime\x02\xa4Name\xa7restart\xa7Payload\xc0"
        );
    }

    #[test]
    fn a_key_of_32_bytes_is_written_with_a_two_byte_length() {
        let bytes = encoded(SerfMessage::KeyRequest(KeyRequest { key: &[7; 32] }));
        assert!(bytes.starts_with(b"\x07\x81\xa3Key\xda\x00\x20\x07"));
    }

    #[test]
    fn a_key_query_is_read_whatever_its_first_byte() {
        let key = |payload| {
            crate::wire::RotationRequest::decode_payload(payload).map(|request| request.key.to_vec())
        };
        assert_eq!(key(b"\x07\x81\xa3Key\xa2ab"), Ok(b"ab".to_vec()));
        assert_eq!(key(b"\x63\x81\xa3Key\xa2ab"), Ok(b"ab".to_vec()));
        assert!(key(b"").is_err());
        assert!(key(b"\x07").is_err());
    }

    #[test]
    fn key_bytes_are_not_in_errors() {
        let error = SerfMessage::decode(b"\x07\x81\xa3Key\xa9secre").expect_err("cut off");
        assert!(!format!("{error} {error:?}").contains("secre"));
    }

    #[test]
    fn empty_unknown_and_broken_messages_are_errors() {
        assert_eq!(fault(b""), Some(Fault::Value(Empty)));
        assert_eq!(fault(b"\x0a\x80"), Some(Fault::Type(10)));
        assert_eq!(
            fault(b"\x01\x81\xa5LTime\x01"),
            Some(Fault::Value(Empty)),
            "a join of nobody"
        );
        assert_eq!(
            fault(b"\x09\x82\xa8DestAddr\x81\xa2IP\xa4abcd\xa8DestName\xa1a"),
            Some(Fault::Value(Empty))
        );

        let query = Query {
            addr: &[1, 2, 3, 4],
            filters: vec![b"x"; 129],
            ..Query::default()
        };
        let bytes = encoded(SerfMessage::Query(query));
        assert_eq!(fault(&bytes), Some(Fault::Value(TooMany { len: 129, max: 128 })));
    }

    #[test]
    fn signed_integers_of_the_newer_go_codec_are_accepted() {
        let bytes = b"\x04\x82\xa4Addr\xa4abcd\xa7Timeout\xd3\0\0\0\0\xbe\xbc\x20\0";
        match SerfMessage::decode(bytes) {
            Ok(SerfMessage::Query(query)) => assert_eq!(query.timeout_ns, 3_200_000_000),
            other => panic!("{other:?}"),
        }
    }
}
