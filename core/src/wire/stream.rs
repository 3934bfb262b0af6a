//! Messages on streams: push/pull, user messages, probes over TCP, and errors (docs/internals/protocol.md#a12-streams).

use super::error::{DecodeError, Fault};
use super::kind;
use super::lzw;
use super::message::{
    ErrorText, NameOnly, PushPull, PushPullHeader, RefusedNodes, StreamMessage, UserHeader,
};
use super::stream_scan::StreamScan;
use crate::msgpack::{self, Reader};

/// The default limit for one stream message in bytes, both compressed and plain. memberlist limits the user
/// state, the user message and the encrypted frame to 20 MiB each.
pub const STREAM_MESSAGE_MAX: usize = 20 * 1024 * 1024;

/// Collects an unencrypted stream message while its bytes arrive. The length of an encrypted one is known: decrypt its
/// frame and call [`decode_stream`].
#[derive(Clone, Debug)]
pub struct StreamDecoder {
    received: Vec<u8>,
    inflated: Vec<u8>,
    scan: StreamScan,
    limit: usize,
    failed: Option<DecodeError>,
}

impl Default for StreamDecoder {
    fn default() -> StreamDecoder {
        StreamDecoder::new(STREAM_MESSAGE_MAX)
    }
}

impl StreamDecoder {
    /// Makes a decoder for one message. `limit` bounds the message, both as it arrives and decompressed.
    pub fn new(limit: usize) -> StreamDecoder {
        let scan = StreamScan::new(limit, true);
        StreamDecoder {
            received: Vec::new(),
            inflated: Vec::new(),
            scan,
            limit,
            failed: None,
        }
    }

    /// Adds bytes from the stream. Bytes beyond the limit are dropped. The next
    /// [`StreamDecoder::is_complete`] returns an error for them, unless the message ends before the limit.
    pub fn push(&mut self, bytes: &[u8]) {
        // One byte beyond the limit is kept. It shows that the message may be too long.
        let room = self.limit.saturating_add(1).saturating_sub(self.received.len());
        self.received
            .extend_from_slice(bytes.get(..room).unwrap_or(bytes));
    }

    /// The number of bytes held. The caller counts these bytes against a budget.
    pub fn received(&self) -> usize {
        self.received.len()
    }

    /// Returns true if the whole message has arrived. After an error, each call returns that error.
    pub fn is_complete(&mut self) -> Result<bool, DecodeError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let result = match self.scan.advance(&self.received) {
            Ok(false) if self.received.len() > self.limit => {
                let len = self.received.len() as u64;
                let max = self.limit as u64;
                Err(DecodeError::new(
                    "stream message",
                    self.limit,
                    Fault::Value(msgpack::Fault::TooMany { len, max }),
                ))
            }
            result => result,
        };
        self.failed = result.err();
        result
    }

    /// The message. Call this after [`StreamDecoder::is_complete`] returned true. Bytes after the message are
    /// ignored.
    pub fn message(&mut self) -> Result<StreamMessage<'_>, DecodeError> {
        if !self.is_complete()? {
            return Err(DecodeError::new(
                "stream message",
                self.received.len(),
                Fault::Value(msgpack::Fault::Truncated),
            ));
        }
        decode_stream(&self.received, &mut self.inflated, self.limit)
    }
}

/// Reads a whole stream message, decrypted and with at most one compression around it. Bytes after the
/// message are ignored.
///
/// `limit` bounds the message, both compressed and plain. Its default is [`STREAM_MESSAGE_MAX`]. If the
/// message was compressed, `scratch` receives the decompressed bytes.
pub fn decode_stream<'a>(
    plain: &'a [u8],
    scratch: &'a mut Vec<u8>,
    limit: usize,
) -> Result<StreamMessage<'a>, DecodeError> {
    let plain = match plain.split_first() {
        Some((&kind::COMPRESS, body)) => {
            lzw::inflate(body, limit, scratch, &mut Vec::new())?;
            scratch.as_slice()
        }
        _ => plain,
    };

    // The scan enforces the limits for nodes and structs, and finds out whether the message is complete.
    if !StreamScan::new(limit, false).advance(plain)? {
        return Err(DecodeError::new(
            "stream message",
            plain.len(),
            Fault::Value(msgpack::Fault::Truncated),
        ));
    }
    decode_plain(plain)
}

fn decode_plain(plain: &[u8]) -> Result<StreamMessage<'_>, DecodeError> {
    let (&kind, body) = plain
        .split_first()
        .ok_or_else(|| DecodeError::new("stream message", 0, Fault::Value(msgpack::Fault::Truncated)))?;
    let mut reader = Reader::new(body);
    Ok(match kind {
        kind::PUSH_PULL => StreamMessage::PushPull(read_push_pull(reader)?),
        kind::USER => {
            let header: UserHeader = reader.table()?;
            StreamMessage::User(raw(&reader, "UserMsgLen", header.len)?)
        }
        kind::PING => StreamMessage::Ping(reader.table()?),
        kind::ACK => StreamMessage::Ack(reader.table()?),
        kind::ERR => StreamMessage::Err(reader.table::<ErrorText<'_>>()?.text),
        other => return Err(DecodeError::new("stream message", 0, Fault::Type(other))),
    })
}

/// Decodes an uncompressed push/pull, as an offer has it.
pub(crate) fn decode_push_pull(plain: &[u8]) -> Option<PushPull<'_>> {
    read_push_pull(Reader::new(plain.strip_prefix(&[kind::PUSH_PULL])?)).ok()
}

fn read_push_pull(mut reader: Reader<'_>) -> Result<PushPull<'_>, DecodeError> {
    let header: PushPullHeader<'_> = reader.table()?;
    let mut nodes = Vec::new();
    let mut refused = RefusedNodes::default();
    for _ in 0..header.nodes {
        let start = reader.rest();
        match reader.table_or_skip()? {
            Ok(node) => nodes.push(node),
            Err(error) => refused.add(node_name(start), error.into()),
        }
    }
    let user_state = raw(&reader, "UserStateLen", header.user_state_len)?;
    Ok(PushPull {
        join: header.join,
        nodes,
        user_state,
        refused,
        offer: header.offer,
    })
}

/// The name of a refused node. It is empty if it cannot be read.
fn node_name(node: &[u8]) -> &str {
    Reader::new(node)
        .table::<NameOnly<'_>>()
        .map_or("", |found| found.name)
}

/// The raw bytes at the end of a message.
fn raw<'a>(reader: &Reader<'a>, field: &'static str, len: u64) -> Result<&'a [u8], DecodeError> {
    usize::try_from(len)
        .ok()
        .and_then(|len| reader.rest().get(..len))
        .ok_or(DecodeError {
            message: "stream message",
            field,
            offset: reader.offset(),
            fault: Fault::Value(msgpack::Fault::Truncated),
        })
}

/// Compresses a stream message if `compress` is set and the message is not compressed yet. As in memberlist,
/// this is done even if the message gets longer. The caller encrypts the message.
pub fn finish_stream(plain: Vec<u8>, compress: bool) -> Vec<u8> {
    let is_compressed = plain.first() == Some(&kind::COMPRESS);
    if compress && !is_compressed {
        lzw::deflate(&plain)
    } else {
        plain
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::message::{Ack, Ping, PushNodeState};
    use super::*;
    use crate::msgpack::Fault::{Empty, Kind, Length, Range, TooMany, Truncated};
    use crate::wire::serf_state::PUSH_PULL_NODES_MAX;
    use crate::wire::stream_scan::STREAM_STRUCT_MAX;

    fn node() -> PushNodeState<'static> {
        PushNodeState {
            name: "alpha",
            addr: &[127, 0, 0, 1],
            port: 7946,
            meta: b"\xff\x80",
            incarnation: 3,
            state: 2,
            vsn: &[1, 5, 2, 2, 5, 5],
        }
    }

    fn messages() -> Vec<StreamMessage<'static>> {
        vec![
            StreamMessage::PushPull(PushPull {
                join: true,
                nodes: vec![node(); 3],
                user_state: b"state",
                ..PushPull::default()
            }),
            StreamMessage::PushPull(PushPull::default()),
            StreamMessage::User(b"bytes"),
            StreamMessage::User(b""),
            StreamMessage::Ping(Ping {
                seq_no: 4,
                node: "alpha",
                ..Ping::default()
            }),
            StreamMessage::Ack(Ack {
                seq_no: 4,
                ..Ack::default()
            }),
            StreamMessage::Err("no"),
        ]
    }

    fn encoded(message: &StreamMessage<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        message.encode(&mut out);
        out
    }

    fn fault(bytes: &[u8]) -> Fault {
        let mut decoder = StreamDecoder::default();
        decoder.push(bytes);
        match decoder.message() {
            Err(error) => error.fault,
            Ok(message) => panic!("{message:?}"),
        }
    }

    #[test]
    fn messages_are_complete_with_their_last_byte_and_not_before() {
        for message in messages() {
            for compress in [false, true] {
                let bytes = finish_stream(encoded(&message), compress);
                let mut decoder = StreamDecoder::default();
                for byte in &bytes {
                    assert_eq!(decoder.is_complete(), Ok(false));
                    assert!(decoder.message().is_err());
                    decoder.push(std::slice::from_ref(byte));
                }
                assert_eq!(decoder.is_complete(), Ok(true));
                decoder.push(b"what follows does not matter");
                assert_eq!(decoder.message(), Ok(message.clone()));
            }
        }
    }

    #[test]
    fn an_empty_push_pull_is_written_in_full() {
        let bytes = encoded(&StreamMessage::PushPull(PushPull::default()));
        assert_eq!(bytes, b"\x06\x83\xa4Join\xc2\xa5Nodes\x00\xacUserStateLen\x00");
        assert_eq!(
            encoded(&StreamMessage::User(b"x")),
            b"\x08\x81\xaaUserMsgLen\x01x"
        );
    }

    #[test]
    fn headers_alone_allocate_nothing() {
        let header = |nodes: &[u8], len: &[u8]| {
            [b"\x06\x83\xa4Join\xc3\xa5Nodes", nodes, b"\xacUserStateLen", len].concat()
        };
        let nodes_max = PUSH_PULL_NODES_MAX as u64;

        let bytes = header(b"\xce\x80\0\0\0", b"\0");
        assert_eq!(
            fault(&bytes),
            Fault::Value(TooMany {
                len: 1 << 31,
                max: nodes_max
            })
        );
        let bytes = header(b"\xd2\x00\x10\0\x01", b"\0");
        assert_eq!(
            fault(&bytes),
            Fault::Value(TooMany {
                len: nodes_max + 1,
                max: nodes_max
            })
        );

        assert_eq!(
            fault(&header(b"\x00", b"\xce\xff\xff\xff\xff")),
            Fault::Value(TooMany {
                len: u64::from(u32::MAX),
                max: STREAM_MESSAGE_MAX as u64
            })
        );
        assert_matches!(
            fault(&header(b"\xff", b"\0")),
            Fault::Value(Range(_)),
            "a negative count"
        );
        assert_matches!(
            fault(&header(b"\x00", b"\xd3\xff\xff\xff\xff\xff\xff\xff\xff")),
            Fault::Value(Range(_))
        );
        assert_eq!(
            fault(b"\x08\x81\xaaUserMsgLen\xce\xff\xff\xff\xff"),
            Fault::Value(TooMany {
                len: u64::from(u32::MAX),
                max: STREAM_MESSAGE_MAX as u64
            })
        );

        // A header may announce the maximum number of nodes; no memory is reserved for them.
        let mut decoder = StreamDecoder::default();
        decoder.push(&header(b"\xce\x00\x10\0\0", b"\0"));
        assert_eq!(decoder.is_complete(), Ok(false));
        assert!(decoder.received.capacity() < 1024);
    }

    #[test]
    fn a_single_struct_is_bounded() {
        let max = STREAM_STRUCT_MAX as u64;
        assert_matches!(fault(b"\x0d\x81\xa5Error\xdb\xff\xff\xff\xff"), Fault::Value(TooMany { max: m, .. }) if m == max
        );
        assert_matches!(fault(b"\x06\xdf\xff\xff\xff\xff"), Fault::Value(TooMany { max: m, .. }) if m == max
        );
        let limit = STREAM_MESSAGE_MAX as u64;
        let announced = b"\x09\x82\xa4Algo\x00\xa3Buf\xdb\xff\xff\xff\xff";
        assert_matches!(fault(announced), Fault::Value(TooMany { max, .. }) if max == limit);
    }

    #[test]
    fn the_limit_holds_for_the_whole_message() {
        let message = StreamMessage::User(&[1; 1000]);
        let plain = encoded(&message);
        let run = |limit: usize, bytes: &[u8]| {
            let mut decoder = StreamDecoder::new(limit);
            for chunk in bytes.chunks(100) {
                decoder.push(chunk);
            }
            assert!(decoder.received() <= limit + 1);
            decoder.message().map(|_| ()).map_err(|error| error.fault)
        };

        assert_eq!(run(plain.len(), &plain), Ok(()));
        assert_matches!(run(plain.len() - 1, &plain), Err(Fault::Value(TooMany { .. })));

        let compressed = finish_stream(plain.clone(), true);
        assert_eq!(run(plain.len(), &compressed), Ok(()));
        assert_eq!(
            run(plain.len() - 1, &compressed),
            Err(Fault::Inflates(plain.len() - 1))
        );
    }

    #[test]
    fn an_endless_stream_is_refused() {
        let mut decoder = StreamDecoder::new(10_000);
        decoder.push(b"\x06\x83\xa4Join\xc3\xa5Nodes\xce\x00\x10\0\0\xacUserStateLen\0");
        let mut body = Vec::new();
        node().encode(&mut body);
        let failed_at = (0..1000).find(|_| {
            decoder.push(&body);
            decoder.is_complete().is_err()
        });
        assert!(failed_at.is_some_and(|nodes| nodes < 10_000 / body.len() + 1));
        assert!(decoder.is_complete().is_err(), "it stays failed");
    }

    #[test]
    fn nested_compression_is_refused() {
        let once = finish_stream(encoded(&StreamMessage::Err("no")), true);
        assert_eq!(finish_stream(once.clone(), true), once);
        let twice = lzw::deflate(&once);
        assert_eq!(fault(&twice), Fault::Type(kind::COMPRESS));
        let cut = finish_stream(b"\x06\x83\xa4Join".to_vec(), true);
        assert_eq!(fault(&cut), Fault::Value(Truncated));
    }

    #[test]
    fn datagram_only_types_are_refused_on_a_stream() {
        for kind in [
            kind::SUSPECT,
            kind::ALIVE,
            kind::COMPOUND,
            kind::CRC,
            kind::ENCRYPT,
            kind::LABEL,
            99,
        ] {
            assert_eq!(fault(&[kind, 0x80]), Fault::Type(kind));
        }
    }

    #[test]
    fn an_invalid_node_is_skipped_and_reported_by_name() {
        let long = "ä".repeat(750);
        let table: [(PushNodeState<'_>, &str, Fault); 6] = [
            (
                PushNodeState {
                    name: &long,
                    ..node()
                },
                &long[..1400],
                Fault::Value(TooMany { len: 1500, max: 1400 }),
            ),
            (PushNodeState { name: "", ..node() }, "", Fault::Value(Empty)),
            (
                PushNodeState {
                    meta: &[b'm'; 513],
                    ..node()
                },
                "alpha",
                Fault::Value(TooMany { len: 513, max: 512 }),
            ),
            (
                PushNodeState { addr: b"", ..node() },
                "alpha",
                Fault::Value(Length {
                    found: 0,
                    expected: "4 or 16",
                }),
            ),
            (
                PushNodeState {
                    addr: &[1; 5],
                    ..node()
                },
                "alpha",
                Fault::Value(Length {
                    found: 5,
                    expected: "4 or 16",
                }),
            ),
            (
                PushNodeState { state: 4, ..node() },
                "alpha",
                Fault::Value(Range("0..=3")),
            ),
        ];

        for (invalid, name, fault) in table {
            let state = PushPull {
                join: true,
                nodes: vec![node(), invalid, invalid, node()],
                user_state: b"state",
                ..PushPull::default()
            };
            let bytes = encoded(&StreamMessage::PushPull(state));

            let mut decoder = StreamDecoder::default();
            decoder.push(&bytes);
            let Ok(StreamMessage::PushPull(read)) = decoder.message() else {
                panic!("{name} {fault}");
            };

            assert_eq!(read.nodes, [node(), node()], "{fault}");
            assert_eq!(read.user_state, b"state", "{fault}");
            assert_eq!(read.refused.count, 2, "{fault}");
            let first = read.refused.first.map(|(name, error)| (name, error.fault));
            assert_eq!(first, Some((name, fault)));
        }
    }

    #[test]
    fn a_push_pull_decodes_version_vectors_of_any_length() {
        for vsn in [&b""[..], b"\x01\x05\x02", b"\x01\x05\x02\x02\x05\x05\x09"] {
            let nodes = vec![PushNodeState { vsn, ..node() }];
            let message = StreamMessage::PushPull(PushPull {
                nodes,
                ..PushPull::default()
            });
            let bytes = encoded(&message);
            let mut decoder = StreamDecoder::default();
            decoder.push(&bytes);
            assert_eq!(decoder.message(), Ok(message));
        }
    }

    #[test]
    fn malformed_msgpack_in_one_node_rejects_the_push_pull() {
        let mut bytes = b"\x06\x83\xa4Join\xc3\xa5Nodes\x01\xacUserStateLen\0".to_vec();
        bytes.extend_from_slice(b"\x81\xa4Name\xc1");
        assert_matches!(fault(&bytes), Fault::Value(Kind { .. }));
    }

    #[test]
    fn a_message_may_compress_by_any_ratio_but_not_exceed_the_limit() {
        let padding = vec![b' '; STREAM_MESSAGE_MAX];
        let compressed =
            |length: usize| finish_stream(encoded(&StreamMessage::User(&padding[..length])), true);

        let full_ring = 8 << 20;
        let (bytes, mut scratch) = (compressed(full_ring), Vec::new());
        let message = decode_stream(&bytes, &mut scratch, STREAM_MESSAGE_MAX).unwrap();
        assert!(message == StreamMessage::User(&padding[..full_ring]));

        assert_eq!(
            fault(&compressed(STREAM_MESSAGE_MAX)),
            Fault::Inflates(STREAM_MESSAGE_MAX)
        );
    }
}
