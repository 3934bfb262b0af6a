//! What members report about their keys beyond Serf's fields (docs/internals/protocol.md#reports-about-keys).

use super::forms::Name;
use super::serf_state::add_field;
use crate::msgpack::{List, Nested, NonEmpty, OmitEmpty, Plain, Reader, table};

/// The number of absent key holders that a member names.
pub(crate) const NAMED_HOLDERS_MAX: usize = 10;

/// The number of removed keys that a member remembers and reports.
pub(crate) const REMOVED_KEYS_MAX: usize = 16;

table! {
    /// The field `Report` of a key response.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct WireKeyReport<'a>, "key report" {
        /// The number of absent key holders.
        0 Absent: OmitEmpty<Plain> => pub(crate) absent_count: u64,
        /// The most recent of them.
        1 Holders: OmitEmpty<List<Nested, NAMED_HOLDERS_MAX>> => pub(crate) holders: Vec<WireHolder<'a>>,
        /// Whether the keyring survives a restart; 0 if that was not requested.
        2 Storage: OmitEmpty<Plain> => pub(crate) storage: u8,
    }
}

table! {
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct WireHolder<'a>, "key holder" {
        1 LTime: Plain => pub(crate) ltime: u64,
        0 Name: NonEmpty<Name> => pub(crate) name: &'a str,
    }
}

table! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct Response<'a>, "key response" {
        4 Report: OmitEmpty<Nested> => report: WireKeyReport<'a>,
    }
}

impl<'a> WireKeyReport<'a> {
    /// Reads the report in an encoded key response. It is empty if there is none.
    pub(crate) fn of(response: &'a [u8]) -> WireKeyReport<'a> {
        let read = Reader::new(response.get(1..).unwrap_or_default()).table::<Response<'_>>();
        read.unwrap_or_default().report
    }

    /// An upper bound for the bytes that [`WireKeyReport::add_to`] appends.
    pub(crate) fn size_limit(&self) -> usize {
        let names = self.holders.iter().map(|holder| holder.name.len() + 32);
        64 + names.sum::<usize>()
    }

    pub(crate) fn add_to(self, response: &mut Vec<u8>) {
        add_field(&Response { report: self }, response);
    }
}

table! {
    /// The field `Removed` of a push/pull: the keys that `remove` has deleted on its sender.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct RemovedKeys, "removed keys" {
        /// The fingerprints of the removed keys.
        1 Keys: List<Plain, REMOVED_KEYS_MAX> => pub(crate) keys: Vec<u32>,
        /// For each of those, the Lamport time of the query that has removed it.
        2 LTimes: List<Plain, REMOVED_KEYS_MAX> => pub(crate) ltimes: Vec<u64>,
        /// The fingerprint of the sender's primary key.
        0 Primary: Plain => pub(crate) primary: u32,
    }
}

table! {
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct State, "serf push/pull" {
        13 Removed: OmitEmpty<Nested> => removed: RemovedKeys,
    }
}

impl RemovedKeys {
    /// Reads the removed keys in an encoded state.
    pub(crate) fn of(state: &[u8]) -> RemovedKeys {
        let read = Reader::new(state.get(1..).unwrap_or_default()).table::<State>();
        read.unwrap_or_default().removed
    }

    pub(crate) fn add_to(self, state: &mut Vec<u8>) {
        add_field(&State { removed: self }, state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{KeyResponse, PushPullState, SerfMessage};

    #[test]
    fn a_key_response_with_a_report_still_reads_as_serfs() {
        let plain = SerfMessage::KeyResponse(KeyResponse {
            result: true,
            ..KeyResponse::default()
        });
        let mut bytes = Vec::new();
        plain.encode(&mut bytes);
        assert_eq!(WireKeyReport::of(&bytes), WireKeyReport::default());

        let name = "n".repeat(300);
        let holder = WireHolder {
            ltime: u64::MAX,
            name: &name,
        };
        let report = WireKeyReport {
            absent_count: u64::MAX,
            holders: vec![holder; NAMED_HOLDERS_MAX],
            storage: 3,
        };
        let limit = bytes.len() + report.size_limit();
        report.clone().add_to(&mut bytes);

        assert!(bytes.len() <= limit);
        assert_eq!(WireKeyReport::of(&bytes), report);
        assert_eq!(SerfMessage::decode(&bytes), Ok(plain));
    }

    #[test]
    fn a_state_with_removed_keys_still_reads_as_serfs() {
        let mut bytes = Vec::new();
        PushPullState::default().encode(&mut bytes);
        let removed = RemovedKeys {
            keys: vec![7, u32::MAX],
            ltimes: vec![1, 2],
            primary: 9,
        };
        removed.clone().add_to(&mut bytes);

        assert_eq!(RemovedKeys::of(&bytes), removed);
        let plain = SerfMessage::PushPull(PushPullState::default());
        assert_eq!(SerfMessage::decode(&bytes), Ok(plain));
    }
}
