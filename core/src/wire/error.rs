//! The errors of reading messages from peers.

use crate::msgpack;

/// A decoding error: the message and field, the offset, and the cause.
pub type DecodeError = msgpack::DecodeError<Fault>;

/// The reasons why a message or layer cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A msgpack value or a length prefix is invalid.
    #[error(transparent)]
    Value(#[from] msgpack::Fault),
    /// The type byte is unknown, or not allowed in this layer.
    #[error("type {0} is not allowed here")]
    Type(u8),
    /// The checksum does not match.
    #[error("checksum mismatch: got {found:08x}, expected {computed:08x}")]
    Checksum {
        /// The checksum in the datagram.
        found: u32,
        /// The checksum of the bytes that arrived.
        computed: u32,
    },
    /// The message is compressed by another algorithm than LZW.
    #[error("unknown compression algorithm {0}, only 0 (LZW) is supported")]
    Algorithm(u8),
    /// The LZW data is broken or has no end code.
    #[error("the compressed data is corrupt or has no end code")]
    Lzw,
    /// The decompressed message exceeds this number of bytes.
    #[error("the compressed data inflates to more than {0} bytes")]
    Inflates(usize),
}

impl From<msgpack::DecodeError<msgpack::Fault>> for DecodeError {
    fn from(error: msgpack::DecodeError<msgpack::Fault>) -> DecodeError {
        DecodeError::in_field(error.message, error.field, error.offset, error.fault)
    }
}
