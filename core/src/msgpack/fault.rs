//! The errors of reading msgpack.

/// The deepest nesting of msgpack values that is read. The deepest known message, Serf's push/pull, needs
/// five levels. The other levels are room for fields of later versions.
pub const MSGPACK_DEPTH_MAX: usize = 8;

/// Why and where the decoding of a message failed. The error is small and needs no allocation, because hostile input
/// causes many of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}{field} at byte {offset}: {fault}", if .field.is_empty() { "" } else { " " })]
pub struct DecodeError<F> {
    /// The message, struct or layer that was being read.
    pub message: &'static str,
    /// The field that could not be read. Empty when the fault is not in a known field.
    pub field: &'static str,
    /// The byte offset at which decoding stopped, from the start of the message's body (in a datagram: from the byte
    /// after the type byte).
    pub offset: usize,
    /// The cause of the error.
    pub fault: F,
}

impl<F> DecodeError<F> {
    pub(crate) fn new(message: &'static str, offset: usize, fault: impl Into<F>) -> DecodeError<F> {
        DecodeError::in_field(message, "", offset, fault)
    }

    pub(crate) fn in_field(
        message: &'static str,
        field: &'static str,
        offset: usize,
        fault: impl Into<F>,
    ) -> DecodeError<F> {
        DecodeError {
            message,
            field,
            offset,
            fault: fault.into(),
        }
    }
}

/// The reasons why a value cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The input ends before the value does.
    #[error("unexpected end of input")]
    Truncated,
    /// The value has another type than the field.
    #[error("expected {expected}, found msgpack code 0x{found:02x}")]
    Kind {
        /// The type that the field takes.
        expected: &'static str,
        /// The msgpack code that was found.
        found: u8,
    },
    /// The number is outside of the field's range, which this text names.
    #[error("the number is out of range, it must be within {0}")]
    Range(&'static str),
    /// The value has more bytes or entries than the bound allows.
    #[error("length {len} exceeds the limit of {max}")]
    TooMany {
        /// The number that was announced or found.
        len: u64,
        /// The bound.
        max: u64,
    },
    /// The text is not UTF-8.
    #[error("the string is not valid UTF-8")]
    Utf8,
    /// A required value is missing or empty.
    #[error("must not be empty")]
    Empty,
    /// The value has a length that the field does not allow.
    #[error("length is {found}, expected {expected}")]
    Length {
        /// The length found.
        found: usize,
        /// The lengths allowed.
        expected: &'static str,
    },
    /// The value is nested deeper than [`MSGPACK_DEPTH_MAX`].
    #[error("nested deeper than {} levels", MSGPACK_DEPTH_MAX)]
    Depth,
    /// The number is NaN or infinite.
    #[error("the number is not finite")]
    NotFinite,
}

impl Fault {
    /// Returns an error if `len` is above `max`.
    pub(crate) fn bound(len: usize, max: usize) -> Result<(), Fault> {
        if len <= max {
            return Ok(());
        }
        Err(Fault::TooMany {
            len: len as u64,
            max: max as u64,
        })
    }
}
