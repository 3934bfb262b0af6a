//! The msgpack dialect of Go's codec (docs/internals/protocol.md#a3-msgpack-dialect).
//!
//! There are two generations of this codec. Fyrd writes only the forms that the oldest peers understand:
//! "raw" for text and bytes alike, the shortest unsigned integers, and structs as maps with sorted keys.
//!
//! Fyrd reads the forms of both generations: every integer code for every integer field, str and bin for both
//! text and bytes, nil as the zero value, structs as arrays in declaration order, and unknown keys. An array
//! of small integers in place of bytes is refused. No known peer sends this form, and it cannot be borrowed
//! from the input.

mod fault;
mod read;
mod scan;
mod table;
mod write;

pub use fault::{DecodeError, Fault, MSGPACK_DEPTH_MAX};
pub(crate) use read::Table;
pub use read::{Reader, Shape};
pub use scan::ValueScan;
pub(crate) use table::{
    AtMost, FieldCodec, List, Nested, NonEmpty, OmitEmpty, OrNil, Pairs, Plain, key, table,
};
pub(crate) use write::Writer;
