//! The questions about user events that agents send each other, and their answers
//! (docs/internals/event-results.md#messages). Both are msgpack maps.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::types::{EventInfo, HostResult};
use fyrd_core::serf::{EventId, EventKey, KeptEvent};

/// The limit for an answer. With its header and the longest node name, it stays below Serf's 1,024 bytes for a response.
const ANSWER_BYTES_MAX: usize = 800;

/// The number of bytes that a message has of a name, a payload, a label or a reason.
const TEXT_BYTES_MAX: usize = 160;

/// A question to one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Question {
    /// Asks for the event that a search selects. The answer is an `Option<FoundEvent>`.
    Find(Search),
    /// Asks for the member's [`HostResult`]. It may hold an open one back for this many milliseconds.
    Result {
        #[serde(with = "WireKey")]
        key: EventKey,
        hold_ms: u64,
    },
}

/// Selects the event with an ID, or else the newest one with a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Search {
    /// The start of the ID or name.
    prefix: String,
    len: usize,
}

/// An event that a member keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FoundEvent {
    #[serde(with = "WireKey")]
    pub key: EventKey,
    pub info: EventInfo,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "EventKey")]
struct WireKey {
    #[serde(with = "WireId")]
    id: EventId,
    #[serde(with = "WireId")]
    content_id: EventId,
    ltime: u64,
    stamp: u64,
    is_guess: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "EventId")]
struct WireId(u32);

impl Search {
    pub fn new(id_or_name: &str) -> Search {
        Search {
            prefix: id_or_name[..id_or_name.floor_char_boundary(TEXT_BYTES_MAX)].to_owned(),
            len: id_or_name.len(),
        }
    }

    /// True if the search is for this event's ID.
    pub fn has_id_of(&self, key: &EventKey) -> bool {
        EventId::parse(&self.prefix).is_some_and(|id| id == key.id || id == key.content_id)
    }

    /// True if `key` is a better choice than `other`, where both match the search.
    pub fn prefers(&self, key: &EventKey, other: &EventKey) -> bool {
        if key.matches(other) {
            other.is_guess && !key.is_guess
        } else if self.has_id_of(key) == self.has_id_of(other) {
            key.is_newer_than(other)
        } else {
            self.has_id_of(key)
        }
    }

    /// The best of the events that match.
    pub fn select<'a>(&self, events: impl Iterator<Item = KeptEvent<'a>>) -> Option<KeptEvent<'a>> {
        let has_name = |name: &str| name.len() == self.len && name.starts_with(&self.prefix);
        events
            .filter(|event| has_name(event.name) || self.has_id_of(&event.key))
            .reduce(|best, event| {
                if self.prefers(&event.key, &best.key) {
                    event
                } else {
                    best
                }
            })
    }
}

pub(super) fn encode(message: &impl Serialize) -> Vec<u8> {
    // Strings and numbers can always be encoded.
    rmp_serde::to_vec_named(message).unwrap_or_default()
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    rmp_serde::from_slice(bytes).ok()
}

/// Encodes the answer to a search, with a shortened name and payload.
pub(super) fn encode_found(mut found: Option<FoundEvent>) -> Vec<u8> {
    if let Some(FoundEvent { info, .. }) = &mut found {
        info.shortened = info.name.len().max(info.payload.len()) > TEXT_BYTES_MAX;
        shorten(&mut info.name, TEXT_BYTES_MAX);
        shorten(&mut info.sender, TEXT_BYTES_MAX);
        info.payload.truncate(TEXT_BYTES_MAX);
    }
    encode(&found)
}

/// Encodes a result with as many runs as fit, failures first.
pub(super) fn encode_result(mut result: HostResult) -> Vec<u8> {
    result.runs.sort_by_key(|run| std::cmp::Reverse(run.outcome));
    let mut runs = std::mem::take(&mut result.runs).into_iter();
    result.omitted = runs.len() as u64;
    let mut encoded = encode(&result);
    for mut run in runs.by_ref() {
        shorten(&mut run.handler, TEXT_BYTES_MAX);
        shorten(&mut run.reason, TEXT_BYTES_MAX);
        result.runs.push(run);
        result.omitted -= 1;
        let longer = encode(&result);
        if longer.len() > ANSWER_BYTES_MAX {
            break;
        }
        encoded = longer;
    }
    encoded
}

fn shorten(text: &mut String, bytes: usize) {
    text.truncate(text.floor_char_boundary(bytes));
}

#[cfg(test)]
mod tests {
    use fyrd_runtime::snapshot::{Outcome, RunResult};

    use super::*;

    #[test]
    fn an_answer_fits_a_packet_and_keeps_the_failure() {
        let run = |outcome| RunResult {
            handler: "é".repeat(500),
            job: u32::MAX,
            millis: u64::MAX,
            outcome,
            output: "x".repeat(200),
            reason: "y".repeat(500),
        };
        let mut runs = vec![run(Outcome::Ok); 50];
        runs.push(run(Outcome::Failed));
        let encoded = encode_result(HostResult {
            runs,
            ..HostResult::default()
        });

        let result: HostResult = decode(&encoded).unwrap();
        assert!(encoded.len() <= ANSWER_BYTES_MAX);
        assert_eq!((result.runs[0].outcome, result.omitted), (Outcome::Failed, 50));

        let info = EventInfo {
            name: "n".repeat(4000),
            payload: vec![255; 4000],
            sender: "s".repeat(4000),
            ..EventInfo::default()
        };
        let key = EventKey::default();
        assert!(encode_found(Some(FoundEvent { key, info })).len() <= ANSWER_BYTES_MAX);
    }

    #[test]
    fn a_search_prefers_the_id_then_the_stamp_and_with_a_guess_the_lamport_time() {
        let key = |id, ltime, stamp, is_guess| EventKey {
            id: EventId(id),
            content_id: EventId(ltime as u32 + 100),
            ltime,
            stamp,
            is_guess,
        };
        let search = Search::new("0000000a");
        for (better, worse) in [
            (key(10, 1, 1, false), key(2, 2, 2, false)),
            (key(1, 1, 9, false), key(2, 2, 2, false)),
            (key(2, 2, 2, false), key(1, 1, 9, true)),
            (key(1, 1, 1, false), key(101, 1, 9, true)),
        ] {
            assert!(
                search.prefers(&better, &worse) && !search.prefers(&worse, &better),
                "{better:?}"
            );
        }
    }
}
