//! The failed members in a push/pull (docs/internals/protocol.md#b4-state-in-a-pushpull). Only Fyrd knows this field of Serf's
//! state; other receivers skip it.

use super::forms::{Address, Meta, Name};
use super::serf_state::{PUSH_PULL_NODES_MAX, add_field};
use crate::msgpack::{Fault, FieldCodec, List, Nested, NonEmpty, OmitEmpty, Plain, Reader, Writer, table};

table! {
    /// A member that has failed, or whose failure an operator has cleared.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct WireFailure<'a>, "failed member" {
        /// 4 or 16 raw bytes.
        1 Addr: Address => pub(crate) addr: &'a [u8],
        /// The seconds since the failure. It is relative because the hosts' clocks may differ.
        4 Age: Plain => pub(crate) age: u64,
        /// True after a `force-leave`.
        6 Cleared: OmitEmpty<Plain> => pub(crate) is_cleared: bool,
        /// The Lamport time of the last intent about the member.
        5 LTime: Plain => pub(crate) ltime: u64,
        /// The encoded tags.
        3 Meta: Meta => pub(crate) meta: &'a [u8],
        0 Name: NonEmpty<Name> => pub(crate) name: &'a str,
        2 Port: Plain => pub(crate) port: u16,
        /// True if that `force-leave` had `-prune`.
        7 Pruned: OmitEmpty<Plain> => pub(crate) is_pruned: bool,
    }
}

table! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct State<'a>, "serf push/pull" {
        7 Failed: OptionalList => failed: Option<Vec<WireFailure<'a>>>,
    }
}

/// The failures in an encoded state. `None` if its sender does not report failures.
pub(crate) fn failures_in(state: &[u8]) -> Option<Vec<WireFailure<'_>>> {
    Reader::new(state.get(1..)?).table::<State<'_>>().ok()?.failed
}

/// Adds failures to an encoded state.
pub(crate) fn add_failures(failures: Vec<WireFailure<'_>>, state: &mut Vec<u8>) {
    let failed = Some(failures);
    add_field(&State { failed }, state);
}

/// The codec of an optional list, whose absence differs from an empty list.
struct OptionalList;

type Entries = List<Nested, PUSH_PULL_NODES_MAX>;

impl<'a> FieldCodec<'a, Option<Vec<WireFailure<'a>>>> for OptionalList {
    fn read(reader: &mut Reader<'a>) -> Result<Option<Vec<WireFailure<'a>>>, Fault> {
        Entries::read(reader).map(Some)
    }

    fn write(value: &Option<Vec<WireFailure<'a>>>, writer: &mut Writer<'_>) {
        Entries::write(value.as_ref().unwrap_or(&Vec::new()), writer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{PushPullState, SerfMessage};

    #[test]
    fn the_failures_field_leaves_serfs_state_unchanged() {
        let failure = WireFailure {
            name: "web1",
            addr: &[10, 0, 0, 1],
            age: 90,
            ..WireFailure::default()
        };
        for failures in [vec![], vec![failure]] {
            let mut bytes = Vec::new();
            PushPullState::default().encode(&mut bytes);
            assert_eq!(failures_in(&bytes), None);
            add_failures(failures.clone(), &mut bytes);
            assert_eq!(failures_in(&bytes), Some(failures));
            let plain = SerfMessage::PushPull(PushPullState::default());
            assert_eq!(SerfMessage::decode(&bytes), Ok(plain));
        }
    }
}
