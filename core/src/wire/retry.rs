//! The additions to queries and their responses that make retries possible
//! (docs/internals/protocol.md#retries). Serf ignores the flags and skips the field.

use crate::msgpack::{Nested, OmitEmpty, Plain, Reader, Table, Writer, table};

/// Bit of a query's flags: the asker understands [`FLAG_RUNNING`] and [`FLAG_FINISHED`].
pub(crate) const FLAG_STATUS: u32 = 1 << 17;
/// Bit of a response's flags: the member has the query, and may still answer it.
pub(crate) const FLAG_RUNNING: u32 = 4;
/// Bit of a response's flags: the member has no answer, and does not want to be asked again.
pub(crate) const FLAG_FINISHED: u32 = 8;

table! {
    /// Marks a query as a retry of an earlier one.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Retry<'a>, "query retry" {
        /// The milliseconds since the original query was sent.
        2 Age: Plain => pub(crate) age_ms: u64,
        /// The ID of the original query.
        1 ID: Plain => pub(crate) id: u32,
        /// The Lamport time of the original query.
        0 LTime: Plain => pub(crate) ltime: u64,
        /// The member that relays this copy and the response to it, or empty.
        3 Via: OmitEmpty<Plain> => pub(crate) via: &'a str,
    }
}

table! {
    /// The fields of a query that only Fyrd knows.
    #[derive(Default)]
    struct QueryExtension<'a>, "query" {
        11 Retry: Nested => retry: Retry<'a>,
    }
}

impl<'a> Retry<'a> {
    /// Reads the retry field from an encoded query, which begins with its type byte.
    pub(crate) fn of(query: &'a [u8]) -> Option<Retry<'a>> {
        let QueryExtension { retry } = Reader::new(query.get(1..)?).table().ok()?;
        (retry != Retry::default()).then_some(retry)
    }

    /// Appends the retry field to an encoded query whose map begins at the offset `map`, and increments the field
    /// count.
    pub(crate) fn add_to(self, message: &mut Vec<u8>, map: usize) {
        let mut own = Vec::new();
        QueryExtension { retry: self }.write(&mut Writer::new(&mut own));
        message[map] += 1;
        message.extend_from_slice(&own[1..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Query, SerfMessage};

    #[test]
    fn a_retry_is_the_same_query_for_a_decoder_that_skips_the_field() {
        let query = SerfMessage::Query(Query {
            addr: &[10, 0, 0, 1],
            name: "load",
            ..Query::default()
        });
        let mut bytes = Vec::new();
        query.encode(&mut bytes);
        assert_eq!(Retry::of(&bytes), None);
        let retry = Retry {
            age_ms: 800,
            id: 7,
            ltime: 3,
            via: "b",
        };
        retry.add_to(&mut bytes, 1);
        assert_eq!(Retry::of(&bytes), Some(retry));
        assert_eq!(SerfMessage::decode(&bytes), Ok(query));
    }
}
