//! The field `Sums` of a push/pull, with which two Fyrd agents exchange only the ranges whose digests differ
//! (docs/internals/protocol.md#a27-range-digests).

use super::serf_state::{EventFilter, add_field};
use crate::msgpack::{AtMost, Nested, OmitEmpty, Plain, Reader, table};

/// The payload of a stream ping's ack if its sender accepts range digests. Fyrd 0.2.0 has another, because its
/// digests do not cover stamps.
pub(crate) const ACCEPTS_RANGES: &[u8] = b"S";

/// The highest number of ranges in one push/pull.
pub(crate) const RANGES_MAX: usize = 1 << 16;

/// The length of one range's digest in bytes.
pub(crate) const DIGEST_LEN: usize = 4;

/// The verdicts on a range: the digests are equal; the reply has the range; the range differs, but does not fit.
pub(crate) const SAME: u8 = 0;
pub(crate) const SENT: u8 = 1;
pub(crate) const DEFERRED: u8 = 2;

table! {
    /// A request has `digests`, its reply has `verdicts`, and a follow-up has `is_last`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct Ranges<'a>, "ranges" {
        /// The digests of the ranges of events, then those of the ranges of members.
        0 Digests: OmitEmpty<AtMost<{ RANGES_MAX * DIGEST_LEN }>> => pub(crate) digests: &'a [u8],
        /// The number of ranges of events.
        1 Events: OmitEmpty<Plain> => pub(crate) event_ranges: u32,
        /// The sender keeps the events from this Lamport time on.
        2 Floor: OmitEmpty<Plain> => pub(crate) event_floor: u64,
        /// True if the push/pull gets no reply.
        3 Last: OmitEmpty<Plain> => pub(crate) is_last: bool,
        /// The range of the sender's own name. The reply always has it.
        4 Own: OmitEmpty<Plain> => pub(crate) own: u32,
        /// True if the receiver must merge nothing.
        5 ReadOnly: OmitEmpty<Plain> => pub(crate) is_read_only: bool,
        /// The sender also keeps the events that are stamped after this cluster time.
        7 Since: OmitEmpty<Plain> => pub(crate) since: u64,
        /// One byte for each range.
        6 Verdicts: OmitEmpty<AtMost<RANGES_MAX>> => pub(crate) verdicts: &'a [u8],
    }
}

table! {
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    struct State<'a>, "serf push/pull" {
        8 Sums: OmitEmpty<Nested> => ranges: Ranges<'a>,
    }
}

impl<'a> Ranges<'a> {
    /// Reads the field from an encoded state. It is empty if the state lacks it, or cannot be read.
    pub(crate) fn of(state: &'a [u8]) -> Ranges<'a> {
        let mut reader = Reader::new(state.get(1..).unwrap_or_default());
        reader.table::<State<'_>>().unwrap_or_default().ranges
    }

    /// The events that the sender keeps.
    pub(crate) fn event_filter(&self) -> EventFilter {
        EventFilter {
            floor: self.event_floor,
            since: self.since,
        }
    }

    pub(crate) fn add_to(self, state: &mut Vec<u8>) {
        add_field(&State { ranges: self }, state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{PushPullState, SerfMessage};

    fn state_with(ranges: Ranges<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        PushPullState::default().encode(&mut bytes);
        ranges.add_to(&mut bytes);
        bytes
    }

    #[test]
    fn the_ranges_field_leaves_serfs_state_unchanged() {
        let ranges = Ranges {
            digests: &[7; 8],
            event_ranges: 1,
            own: 1,
            ..Ranges::default()
        };
        let bytes = state_with(ranges);
        assert_eq!(Ranges::of(&bytes), ranges);
        let plain = SerfMessage::PushPull(PushPullState::default());
        assert_eq!(SerfMessage::decode(&bytes), Ok(plain));
    }

    #[test]
    fn too_many_digests_and_truncated_states_count_as_no_field() {
        let digests = &vec![7; (RANGES_MAX + 1) * DIGEST_LEN];
        let bytes = state_with(Ranges {
            digests,
            ..Ranges::default()
        });
        for len in [0, 1, 80, bytes.len()] {
            assert_eq!(Ranges::of(&bytes[..len]), Ranges::default());
        }
    }
}
