//! What this host's handlers did with each recent user event, and its format in the store's `runs` tree.
//!
//! The id of an entry is the byte 0xe2 and seven bytes of its number. Its joined parts are an [`EventResult`] in msgpack,
//! with named fields. Fyrd 0.2.0 removes these entries as damaged runs.

use serde::{Deserialize, Serialize};

use super::runs::RunId;

const ID_PREFIX: u64 = 0xe2;
const NUMBER_BITS: u32 = 56;

/// The results of one user event on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EventResult {
    /// The event's [ID](fyrd_core::serf::EventId).
    pub event: u32,
    /// The `required` handlers that keep the host out of service, until they succeed for this event or a later one of its
    /// name. Each is the start of a [digest](crate::snapshot::HandlerIdentity::digest).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<u64>,
    /// True if this host has sent the event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_own: bool,
    /// The age of the event when it arrived, in seconds.
    pub late: u64,
    /// The event's Lamport time.
    pub ltime: u64,
    /// The event's name.
    pub name: String,
    /// One entry for each handler whose filter matches.
    pub runs: Vec<RunResult>,
    /// The event's stamp.
    pub stamp: u64,
}

/// The result of one handler for one event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct RunResult {
    /// The handler's label: its filters and the name of its program.
    pub handler: String,
    /// For a handler with `once`, a hash of the name from which all hosts choose its owner. Otherwise 0.
    pub job: u32,
    /// The duration of a script that has exited, in milliseconds.
    pub millis: u64,
    /// The result.
    pub outcome: Outcome,
    /// The last line that a failed script has printed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub output: String,
    /// Why the run has not succeeded, such as `exit status 1`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// What a handler or a host has done with an event. A host's outcome is the highest of its handlers'.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// No handler has a filter that matches.
    NoHandler,
    /// The host lacks the tag that the handler's `at` asks for.
    Excluded,
    /// The handler has `once`, and the job is another host's.
    OtherOwner,
    /// The event was sent before the host first joined.
    BeforeJoin,
    /// The script has exited with 0.
    Ok,
    /// The host is the event's sender, and has yet to join its cluster.
    WaitsForJoin,
    /// The event has not reached the host.
    NotReceived,
    /// The member has not answered.
    Pending,
    /// The run waits for its turn, or the event for coalescing or for an earlier event.
    Queued,
    /// The script is running.
    Running,
    /// The member acknowledges the request, but does not report results.
    Unsupported,
    /// A newer event of the same name has replaced the event.
    Coalesced,
    /// The run was lost before its start.
    Dropped,
    /// The agent or its host has stopped during the run.
    Interrupted,
    /// The agent has killed the script at its timeout.
    TimedOut,
    /// The script has failed, or could not start.
    Failed,
    /// The host has no record of the event. An outcome of a later version reads as this one.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Outcome {
    /// True if the outcome is still expected to change.
    pub fn is_open(self) -> bool {
        (Outcome::WaitsForJoin..=Outcome::Running).contains(&self)
    }

    /// True if a handler should have succeeded, and has not.
    pub fn is_failure(self) -> bool {
        (Outcome::Dropped..=Outcome::Failed).contains(&self)
    }

    /// True if nothing was meant to run.
    pub fn is_idle(self) -> bool {
        self < Outcome::Ok
    }

    /// The outcome in words, for people.
    pub fn as_str(self) -> &'static str {
        match self {
            Outcome::NoHandler => "no handler",
            Outcome::Excluded => "excluded",
            Outcome::OtherOwner => "other owner",
            Outcome::BeforeJoin => "before join",
            Outcome::Ok => "ok",
            Outcome::WaitsForJoin => "waits for join",
            Outcome::NotReceived => "not received",
            Outcome::Pending => "pending",
            Outcome::Queued => "queued",
            Outcome::Running => "running",
            Outcome::Unsupported => "unsupported",
            Outcome::Coalesced => "coalesced",
            Outcome::Dropped => "dropped",
            Outcome::Interrupted => "interrupted",
            Outcome::TimedOut => "timed out",
            Outcome::Failed => "failed",
            Outcome::Unknown => "unknown",
        }
    }
}

/// The id of the entry with this number.
pub(in crate::snapshot) fn id(number: u64) -> RunId {
    RunId((ID_PREFIX << NUMBER_BITS) | number)
}

/// The number of an entry; `None` if it is no result.
pub(in crate::snapshot) fn number(id: RunId) -> Option<u64> {
    (id.0 >> NUMBER_BITS == ID_PREFIX).then(|| id.0 - (ID_PREFIX << NUMBER_BITS))
}

pub(in crate::snapshot) fn encode(result: &EventResult) -> Vec<u8> {
    // Strings and numbers can always be encoded.
    rmp_serde::to_vec_named(result).unwrap_or_default()
}

pub(in crate::snapshot) fn decode(whole: &[u8]) -> Option<EventResult> {
    rmp_serde::from_slice(whole).ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::snapshot::format::batch::Batch;
    use crate::snapshot::format::image::{Image, SnapshotNode};
    use fyrd_core::time::Time;

    #[test]
    fn a_stored_result_is_restored_and_is_no_handler_run() {
        let result = EventResult {
            event: 7,
            holds: vec![u64::MAX],
            is_own: true,
            name: "deploy".to_owned(),
            stamp: 5,
            late: 9,
            ltime: 3,
            runs: vec![RunResult {
                outcome: Outcome::TimedOut,
                output: "x".repeat(5000),
                ..RunResult::default()
            }],
        };
        let mut batch = Batch::default();
        batch.results.insert(4, Some(Arc::new(result.clone())));

        let image = Image::of(&SnapshotNode::default(), &batch, 1, Time::ZERO);

        assert_eq!(image.results(), [(4, Some(result))].into());
        assert!(image.runs().is_empty());
    }

    #[test]
    fn an_outcome_of_a_later_version_is_unknown() {
        let encoded = rmp_serde::to_vec("retried").unwrap();
        assert_eq!(
            rmp_serde::from_slice::<Outcome>(&encoded).unwrap(),
            Outcome::Unknown
        );
    }
}
