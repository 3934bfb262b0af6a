//! The messages of memberlist, by which nodes tell each other the state of members.
//!
//! Decoded messages borrow from their datagram, so the hot path copies nothing. The fields and their order
//! are in docs/internals/protocol.md#a4-structs.

use super::error::{DecodeError, Fault};
use super::forms::{Address, Meta, Name, SenderName, Versions};
use super::kind;
use crate::msgpack::{
    self, FieldCodec, Nested, NonEmpty, OmitEmpty, OrNil, Plain, Reader, Table, Writer, table,
};

table! {
    /// A probe: asks a member for an [`Ack`] with the same sequence number.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Ping<'a>, "ping", kind::PING {
        /// The name that the sender expects the target to have. A member with another name does not answer.
        /// May be empty.
        1 Node: Name => pub node: &'a str,
        /// The number that the ack repeats. Only this number tells the sender which ping was answered.
        0 SeqNo: Plain => pub seq_no: u32,
        /// The address for the ack: 4 or 16 bytes. If it is empty, the ack goes to the address from which the
        /// ping came.
        2 SourceAddr: OmitEmpty<Address> => pub source_addr: &'a [u8],
        /// The sender's name; may be empty.
        4 SourceNode: OmitEmpty<SenderName> => pub source_node: &'a str,
        /// The port that belongs to `source_addr`; 0 when absent.
        3 SourcePort: OmitEmpty<Plain> => pub source_port: u16,
    }
}

table! {
    /// Asks a member to ping `target`, which has not answered the sender's own ping.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct IndirectPing<'a>, "indirect ping", kind::INDIRECT_PING {
        /// True if the sender understands a [`Nack`].
        4 Nack: Plain => pub nack: bool,
        /// Name of the node to ping. If the name is not UTF-8, the receiver knows no such member, and answers
        /// with a nack.
        3 Node: SenderName => pub node: &'a str,
        /// Port of the node to ping.
        2 Port: Plain => pub port: u16,
        /// The sender's sequence number, which the ack or nack repeats.
        0 SeqNo: Plain => pub seq_no: u32,
        /// As in [`Ping`].
        5 SourceAddr: OmitEmpty<Address> => pub source_addr: &'a [u8],
        /// As in [`Ping`].
        7 SourceNode: OmitEmpty<SenderName> => pub source_node: &'a str,
        /// As in [`Ping`].
        6 SourcePort: OmitEmpty<Plain> => pub source_port: u16,
        /// Address of the node to ping: 4 or 16 bytes.
        1 Target: Address => pub target: &'a [u8],
    }
}

table! {
    /// The answer to a [`Ping`].
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Ack<'a>, "ack", kind::ACK {
        /// The sender's cluster time, or 0 until it has compared that with a peer's. Serf skips the field.
        4 Clock: OmitEmpty<Plain> => pub cluster_time: u64,
        /// A digest of the sender's members and events (docs/internals/protocol.md#a15-probe-cycle), or empty. Serf
        /// and Fyrd 0.2.0 skip the field.
        2 Hash: OmitEmpty<Plain> => pub digest: &'a [u8],
        /// The payload of the layer above: Serf's network coordinate. An empty payload is the same as nil.
        1 Payload: OrNil<Plain> => pub payload: &'a [u8],
        /// The sequence number of the ping.
        0 SeqNo: Plain => pub seq_no: u32,
        /// The sender's position in the shared probe order (docs/internals/protocol.md#a15-probe-cycle), or 0. Serf
        /// skips the field.
        3 Turn: OmitEmpty<Plain> => pub turn: u32,
    }
}

table! {
    /// The answer to an indirect ping whose target sent no ack in time (Lifeguard).
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Nack, "nack", kind::NACK {
        /// The sequence number of the indirect ping.
        0 SeqNo: Plain => pub seq_no: u32,
    }
}

table! {
    /// Announces that `from` suspects `node` of having failed.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Suspect<'a>, "suspect", kind::SUSPECT {
        /// The node that has the suspicion.
        2 From: SenderName => pub from: &'a str,
        /// The incarnation of `node` that is suspected.
        0 Incarnation: Plain => pub incarnation: u32,
        /// The suspected node.
        1 Node: NonEmpty<Name> => pub node: &'a str,
        /// True if the host of `node` refused a connection from `from`. Serf does not send this field, and
        /// skips it.
        3 Refused: OmitEmpty<Plain> => pub refused: bool,
    }
}

table! {
    /// Announces that `node` is alive at this address with this metadata.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Alive<'a>, "alive", kind::ALIVE {
        /// 4 or 16 raw bytes, kept and passed on exactly as received (docs/internals/protocol.md#a23-addresses).
        2 Addr: Address => pub addr: &'a [u8],
        /// The incarnation of `node`. It grows with each statement that the node makes about itself.
        0 Incarnation: Plain => pub incarnation: u32,
        /// Metadata that only the layer above reads: Serf's tags.
        4 Meta: OrNil<Meta> => pub meta: &'a [u8],
        /// The node's name.
        1 Node: NonEmpty<Name> => pub node: &'a str,
        /// The gossip port; 0 means "the receiver's own port".
        3 Port: Plain => pub port: u16,
        /// True if the node has answered a member since it was declared failed. Serf skips this field.
        6 Reached: OmitEmpty<Plain> => pub reached: bool,
        /// Protocol versions, 6 bytes or absent.
        5 Vsn: OrNil<Versions> => pub vsn: &'a [u8],
    }
}

table! {
    /// Announces that `node` has failed. If `from` is `node` itself, the node has left.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Dead<'a>, "dead", kind::DEAD {
        /// The node that declares the death. In a graceful leave this is `node` itself.
        2 From: SenderName => pub from: &'a str,
        /// The incarnation that is declared dead.
        0 Incarnation: Plain => pub incarnation: u32,
        /// The dead node.
        1 Node: NonEmpty<Name> => pub node: &'a str,
    }
}

/// One message of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// Type 0.
    Ping(Ping<'a>),
    /// Type 1.
    IndirectPing(IndirectPing<'a>),
    /// Type 2.
    Ack(Ack<'a>),
    /// Type 11.
    Nack(Nack),
    /// Type 3.
    Suspect(Suspect<'a>),
    /// Type 4.
    Alive(Alive<'a>),
    /// Type 5.
    Dead(Dead<'a>),
    /// Type 8: bytes for the layer above, without the type byte.
    User(&'a [u8]),
}

impl<'a> Message<'a> {
    /// Decodes one message, which begins with its type byte. Bytes after the message are ignored.
    pub fn decode(body: &'a [u8]) -> Result<Message<'a>, DecodeError> {
        let (&kind, body) = body
            .split_first()
            .ok_or_else(|| DecodeError::new("message", 0, msgpack::Fault::Truncated))?;
        let mut reader = Reader::new(body);
        Ok(match kind {
            kind::PING => Message::Ping(reader.table()?),
            kind::INDIRECT_PING => Message::IndirectPing(reader.table()?),
            kind::ACK => Message::Ack(reader.table()?),
            kind::NACK => Message::Nack(reader.table()?),
            kind::SUSPECT => Message::Suspect(reader.table()?),
            kind::ALIVE => Message::Alive(reader.table()?),
            kind::DEAD => Message::Dead(reader.table()?),
            kind::USER => Message::User(body),
            other => return Err(DecodeError::new("message", 0, Fault::Type(other))),
        })
    }

    /// Appends the message, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Message::Ping(ping) => ping.encode(out),
            Message::IndirectPing(ping) => ping.encode(out),
            Message::Ack(ack) => ack.encode(out),
            Message::Nack(nack) => nack.encode(out),
            Message::Suspect(suspect) => suspect.encode(out),
            Message::Alive(alive) => alive.encode(out),
            Message::Dead(dead) => dead.encode(out),
            Message::User(bytes) => {
                out.push(kind::USER);
                out.extend_from_slice(bytes);
            }
        }
    }
}

table! {
    /// One node in a push/pull.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct PushNodeState<'a>, "push/pull node" {
        /// As in [`Alive`].
        1 Addr: Address => pub addr: &'a [u8],
        /// As in [`Alive`].
        4 Incarnation: Plain => pub incarnation: u32,
        /// As in [`Alive`].
        3 Meta: OrNil<Meta> => pub meta: &'a [u8],
        /// The node's name. The field is called `Name` here, and `Node` in other messages.
        0 Name: NonEmpty<Name> => pub name: &'a str,
        /// As in [`Alive`].
        2 Port: Plain => pub port: u16,
        /// 0 alive, 1 suspect, 2 dead, 3 left; any other value is refused while decoding.
        5 State: NodeState => pub state: u8,
        /// As in [`Alive`], but of any length, because a later check compares the versions of all nodes.
        6 Vsn: OrNil<Plain> => pub vsn: &'a [u8],
    }
}

impl PushNodeState<'_> {
    /// Appends the struct, without a type byte.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.write(&mut Writer::new(out));
    }
}

/// The state of a node in a push/pull.
struct NodeState;

impl<'a> FieldCodec<'a, u8> for NodeState {
    fn read(reader: &mut Reader<'a>) -> Result<u8, msgpack::Fault> {
        reader.u8()
    }

    fn write(value: &u8, writer: &mut Writer<'_>) {
        writer.uint(*value);
    }

    fn check(value: &u8) -> Result<(), msgpack::Fault> {
        if *value > 3 {
            Err(msgpack::Fault::Range("0..=3"))
        } else {
            Ok(())
        }
    }
}

table! {
    /// The name of a node whose other fields cannot be read.
    pub(super) struct NameOnly<'a>, "push/pull node" {
        0 Name: SenderName => pub(super) name: &'a str,
    }
}

/// The full state of a node, sent over a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PushPull<'a> {
    /// True if the node that opened the stream is joining. The answer repeats this value.
    pub join: bool,
    /// All nodes that the sender knows.
    pub nodes: Vec<PushNodeState<'a>>,
    /// The raw state of the layer above. If it is empty, there is none.
    pub user_state: &'a [u8],
    /// The entries of the sender's list that the decoder has rejected. Never sent.
    pub refused: RefusedNodes<'a>,
    /// The request of a join, which the receiver may answer instead of this push/pull.
    pub offer: Offer<'a>,
}

table! {
    /// The request of a join inside another push/pull. It is empty if there is none.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Offer<'a>, "offer" {
        /// The encoded request with range digests.
        0 Digests: OmitEmpty<Plain> => pub digests: &'a [u8],
        /// The encoded request with the full list, if that is short.
        1 List: OmitEmpty<Plain> => pub full_list: &'a [u8],
        /// The name that the receiver must have, if any.
        2 To: OmitEmpty<Plain> => pub to: &'a [u8],
    }
}

/// The entries of a push/pull that exceed a limit. They are skipped, so that one bad entry does not invalidate the
/// whole list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RefusedNodes<'a> {
    /// The number of refused nodes.
    pub count: u64,
    /// The name of the first refused node, and the error in the node. The name is empty if it cannot be read.
    pub first: Option<(&'a str, DecodeError)>,
}

impl<'a> RefusedNodes<'a> {
    pub(super) fn add(&mut self, name: &'a str, error: DecodeError) {
        self.count += 1;
        self.first.get_or_insert((name, error));
    }
}

/// One complete message of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamMessage<'a> {
    /// Type 6.
    PushPull(PushPull<'a>),
    /// Type 8: bytes for the layer above.
    User(&'a [u8]),
    /// Type 0: the fallback probe.
    Ping(Ping<'a>),
    /// Type 2: the answer to the fallback probe.
    Ack(Ack<'a>),
    /// Type 13: the node that accepted the stream could not read the message.
    Err(&'a str),
}

impl PushPull<'_> {
    /// Appends type byte, header, nodes and user state.
    pub fn encode(&self, out: &mut Vec<u8>) {
        PushPullHeader {
            join: self.join,
            nodes: self.nodes.len() as u64,
            offer: self.offer,
            user_state_len: self.user_state.len() as u64,
        }
        .encode(out);
        for node in &self.nodes {
            node.encode(out);
        }
        out.extend_from_slice(self.user_state);
    }
}

table! {
    /// The header of a push/pull, before its nodes.
    pub(super) struct PushPullHeader<'a>, "push/pull header", kind::PUSH_PULL {
        2 Join: Plain => pub(super) join: bool,
        0 Nodes: Plain => pub(super) nodes: u64,
        3 Offer: OmitEmpty<Nested> => pub(super) offer: Offer<'a>,
        1 UserStateLen: Plain => pub(super) user_state_len: u64,
    }
}

table! {
    /// The header of a user message on a stream.
    pub(super) struct UserHeader, "user message header", kind::USER {
        0 UserMsgLen: Plain => pub(super) len: u64,
    }
}

table! {
    /// The error text of a stream.
    pub(super) struct ErrorText<'a>, "error", kind::ERR {
        0 Error: Plain => pub(super) text: &'a str,
    }
}

impl StreamMessage<'_> {
    /// Appends the message in its plain form, type byte included.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            StreamMessage::PushPull(push_pull) => push_pull.encode(out),
            StreamMessage::User(bytes) => {
                UserHeader {
                    len: bytes.len() as u64,
                }
                .encode(out);
                out.extend_from_slice(bytes);
            }
            StreamMessage::Ping(ping) => ping.encode(out),
            StreamMessage::Ack(ack) => ack.encode(out),
            StreamMessage::Err(text) => ErrorText { text }.encode(out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::msgpack::Fault::{Empty, Length, TooMany};

    fn encoded(message: Message<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        message.encode(&mut out);
        out
    }

    fn fault(bytes: &[u8]) -> Option<(&'static str, Fault)> {
        Message::decode(bytes)
            .err()
            .map(|error| (error.field, error.fault))
    }

    #[test]
    fn empty_source_fields_are_left_out() {
        let ping = Ping {
            seq_no: 7,
            node: "alpha",
            ..Ping::default()
        };
        assert_eq!(
            encoded(Message::Ping(ping)),
            b"\x00\x82\xa4Node\xa5alpha\xa5SeqNo\x07"
        );
        let ping = Ping {
            source_port: 1,
            ..ping
        };
        assert_eq!(
            encoded(Message::Ping(ping)),
            b"\x00\x83\xa4Node\xa5alpha\xa5SeqNo\x07\xaaSourcePort\x01"
        );
    }

    #[test]
    fn empty_bytes_are_written_as_nil() {
        assert_eq!(
            encoded(Message::Ack(Ack::default())),
            b"\x02\x82\xa7Payload\xc0\xa5SeqNo\x00"
        );
        let alive = Alive {
            node: "a",
            addr: &[1, 2, 3, 4],
            ..Alive::default()
        };
        let bytes = encoded(Message::Alive(alive));
        assert!(bytes.windows(6).any(|window| window == b"\xa4Meta\xc0"));
        assert!(bytes.ends_with(b"\xa3Vsn\xc0"));
        assert_eq!(Message::decode(&bytes), Ok(Message::Alive(alive)));
    }

    #[test]
    fn addresses_have_4_or_16_bytes() {
        for (len, ok) in [
            (0, false),
            (3, false),
            (4, true),
            (5, false),
            (16, true),
            (17, false),
        ] {
            let alive = Alive {
                node: "a",
                addr: &[9; 17][..len],
                ..Alive::default()
            };
            let length = Fault::Value(Length {
                found: len,
                expected: "4 or 16",
            });
            let expected = if ok { None } else { Some(("Addr", length)) };
            assert_eq!(fault(&encoded(Message::Alive(alive))), expected);

            let ping = Ping {
                source_addr: &[9; 17][..len],
                ..Ping::default()
            };
            let expected = if ok || len == 0 {
                None
            } else {
                Some(("SourceAddr", length))
            };
            assert_eq!(fault(&encoded(Message::Ping(ping))), expected);

            let ping = IndirectPing {
                target: &[9; 17][..len],
                ..IndirectPing::default()
            };
            let expected = if ok { None } else { Some(("Target", length)) };
            assert_eq!(fault(&encoded(Message::IndirectPing(ping))), expected);
        }
    }

    #[test]
    fn version_vectors_have_6_bytes_or_none() {
        for len in 0..8 {
            let alive = Alive {
                node: "a",
                addr: &[1, 2, 3, 4],
                vsn: &[1; 8][..len],
                ..Alive::default()
            };

            let expected = match len {
                0 | 6 => None,
                found => Some((
                    "Vsn",
                    Fault::Value(Length {
                        found,
                        expected: "0 or 6",
                    }),
                )),
            };
            assert_eq!(fault(&encoded(Message::Alive(alive))), expected);
        }
    }

    #[test]
    fn metadata_has_at_most_512_bytes() {
        for len in [512, 513] {
            let alive = Alive {
                node: "a",
                addr: &[1, 2, 3, 4],
                meta: &[1; 513][..len],
                ..Alive::default()
            };
            let expected = (len > 512).then_some(("Meta", Fault::Value(TooMany { len: 513, max: 512 })));
            assert_eq!(fault(&encoded(Message::Alive(alive))), expected);
        }
    }

    #[test]
    fn messages_about_a_node_need_its_name() {
        for message in [
            Message::Alive(Alive {
                addr: &[1, 2, 3, 4],
                ..Alive::default()
            }),
            Message::Suspect(Suspect::default()),
            Message::Dead(Dead::default()),
        ] {
            assert_eq!(fault(&encoded(message)), Some(("Node", Fault::Value(Empty))));
        }
        assert_eq!(fault(&encoded(Message::Ping(Ping::default()))), None);
    }
}
