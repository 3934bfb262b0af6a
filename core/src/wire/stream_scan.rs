//! Finds the end of a stream message while its bytes are still arriving (docs/internals/protocol.md#a12-streams).
//!
//! A plain stream message does not begin with its length. The scan remembers its place, so it looks at each
//! byte once, even if the bytes arrive one by one. It holds only counters, and allocates no memory for the
//! numbers that a header announces. A number above its limit is refused at once.

use super::error::{DecodeError, Fault};
use super::kind;
use super::message::{PushPullHeader, UserHeader};
use super::serf_state::PUSH_PULL_NODES_MAX;
use crate::msgpack::{self, MSGPACK_DEPTH_MAX, Reader, ValueScan};

/// The length in bytes of a single msgpack struct in a stream: a header, a node, a ping, an ack or an error.
/// The largest of them, a node, needs about 750 bytes. The other bytes are room for unknown fields.
pub const STREAM_STRUCT_MAX: usize = 8 * 1024;

/// The part of the message that is being scanned.
#[derive(Clone, Debug)]
enum Stage {
    /// Before the type byte.
    Kind,
    /// In a message that is a single struct.
    Single(ValueScan),
    /// In the header of a push/pull.
    PushPullHeader(ValueScan),
    /// In a node of a push/pull.
    Node {
        scan: ValueScan,
        nodes_left: u64,
        user_len: u64,
    },
    /// In the header of a user message.
    UserHeader(ValueScan),
    /// In the raw bytes at the end of the message.
    Raw { end: usize },
}

/// The scan of one message. It continues each time that bytes arrive.
#[derive(Clone, Debug)]
pub(super) struct StreamScan {
    stage: Stage,
    limit: usize,
    /// True if a compress message is allowed. It is not allowed within another compress message.
    outermost: bool,
}

impl StreamScan {
    /// Starts the scan of a message of at most `limit` bytes.
    pub(super) fn new(limit: usize, outermost: bool) -> StreamScan {
        StreamScan {
            stage: Stage::Kind,
            limit,
            outermost,
        }
    }

    /// Continues the scan. `bytes` holds all bytes that have arrived, from the type byte on. Returns true
    /// once the message is complete.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> Result<bool, DecodeError> {
        loop {
            let next = match &mut self.stage {
                Stage::Kind => match bytes.first() {
                    None => return Ok(false),
                    Some(&kind) => self.after_kind(kind)?,
                },
                Stage::Single(scan) => return Ok(step(scan, bytes, "stream message")?.is_some()),
                Stage::PushPullHeader(scan) => {
                    let Some(end) = step(scan, bytes, "push/pull header")? else {
                        return Ok(false);
                    };
                    let header: PushPullHeader<'_> =
                        Reader::new(bytes.get(1..end).unwrap_or_default()).table()?;
                    check("Nodes", header.nodes, PUSH_PULL_NODES_MAX)?;
                    check("UserStateLen", header.user_state_len, self.limit)?;
                    self.nodes_or_raw(end, header.nodes, header.user_state_len)?
                }
                Stage::Node {
                    scan,
                    nodes_left,
                    user_len,
                } => {
                    let Some(end) = step(scan, bytes, "push/pull node")? else {
                        return Ok(false);
                    };
                    let nodes_left = *nodes_left;
                    let user_len = *user_len;
                    self.nodes_or_raw(end, nodes_left, user_len)?
                }
                Stage::UserHeader(scan) => {
                    let Some(end) = step(scan, bytes, "user message header")? else {
                        return Ok(false);
                    };
                    let header: UserHeader = Reader::new(bytes.get(1..end).unwrap_or_default()).table()?;
                    check("UserMsgLen", header.len, self.limit)?;
                    self.nodes_or_raw(end, 0, header.len)?
                }
                Stage::Raw { end } => return Ok(bytes.len() >= *end),
            };
            self.stage = next;
        }
    }

    fn after_kind(&self, kind: u8) -> Result<Stage, DecodeError> {
        let scan = |max_bytes| ValueScan::new(1, MSGPACK_DEPTH_MAX, max_bytes);
        Ok(match kind {
            kind::PUSH_PULL => Stage::PushPullHeader(scan(STREAM_STRUCT_MAX)),
            kind::USER => Stage::UserHeader(scan(STREAM_STRUCT_MAX)),
            kind::PING | kind::ACK | kind::ERR => Stage::Single(scan(STREAM_STRUCT_MAX)),
            kind::COMPRESS if self.outermost => Stage::Single(scan(self.limit)),
            other => return Err(DecodeError::new("stream message", 0, Fault::Type(other))),
        })
    }

    /// The stage that follows a header or a node that ends at `start`.
    fn nodes_or_raw(&self, start: usize, nodes_left: u64, user_len: u64) -> Result<Stage, DecodeError> {
        match nodes_left.checked_sub(1) {
            Some(nodes_left) => {
                check("", start as u64, self.limit)?;
                let scan = ValueScan::new(start, MSGPACK_DEPTH_MAX, STREAM_STRUCT_MAX);
                Ok(Stage::Node {
                    scan,
                    nodes_left,
                    user_len,
                })
            }
            None => {
                let end = (start as u64).saturating_add(user_len);
                check("", end, self.limit)?;
                Ok(Stage::Raw { end: end as usize })
            }
        }
    }
}

fn step(scan: &mut ValueScan, bytes: &[u8], message: &'static str) -> Result<Option<usize>, DecodeError> {
    scan.advance(bytes)
        .map_err(|fault| DecodeError::new(message, scan.offset(), fault))
}

fn check(field: &'static str, len: u64, max: usize) -> Result<(), DecodeError> {
    let max = max as u64;
    if len <= max {
        return Ok(());
    }
    let fault = msgpack::Fault::TooMany { len, max };
    Err(DecodeError::in_field("stream message", field, 0, fault))
}
