//! Events and results as RPC clients (docs/interfaces.md) and other members get them.

use serde::{Deserialize, Serialize};

use fyrd_runtime::snapshot::{EventResult, Outcome, RunResult};

/// The answer to `event-results`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EventResultsResponse {
    /// True if nothing further will come: no member has the event, or each was asked and the client does not wait.
    pub done: bool,
    /// The reasons why the agent may not know all members.
    pub doubts: Vec<String>,
    /// The event, once it is found.
    pub event: Option<EventInfo>,
    /// The members whose state has changed since the last answer.
    pub members: Vec<MemberResult>,
}

/// The answer to `list-events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ListEventsResponse {
    /// The events, newest first.
    pub events: Vec<ListedEvent>,
}

/// An event, and the result on the agent's own host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ListedEvent {
    /// The event.
    pub event: EventInfo,
    /// Its result.
    pub result: HostResult,
}

/// A user event that a host keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct EventInfo {
    /// The time since its sender accepted it.
    pub age_millis: u64,
    /// The ID, in hexadecimal.
    #[serde(rename = "ID")]
    pub id: String,
    /// The Lamport time; 0 while the event waits for its sender's join.
    #[serde(rename = "LTime")]
    pub ltime: u64,
    /// The name.
    pub name: String,
    /// The payload.
    #[serde(with = "serde_bytes")]
    pub payload: Vec<u8>,
    /// The sender's name; empty if the event has come from Serf, or through it.
    pub sender: String,
    /// True if the name or the payload is cut off, because only another member has the event.
    pub shortened: bool,
}

/// What one member did with an event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct MemberResult {
    /// The member's name.
    pub name: String,
    /// Its last answer.
    pub result: HostResult,
    /// Whether it can be asked.
    pub status: Presence,
}

/// A member's status, where one that is leaving or was removed counts as left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the variants are those of a member's status")]
pub enum Presence {
    #[default]
    Alive,
    Failed,
    Left,
}

/// What a host did with an event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostResult {
    /// The age of the event when it reached the host, in seconds.
    pub late: u64,
    /// The number of further runs, which did not fit the host's answer.
    pub omitted: u64,
    /// True if the result is expected to change. After a failure, other handlers may still run.
    pub open: bool,
    /// The highest outcome of the runs, or the reason why there are none.
    pub outcome: Outcome,
    /// The result of each handler whose filter matches.
    pub runs: Vec<RunResult>,
}

impl HostResult {
    /// Sums up a host's record.
    pub fn of(record: &EventResult) -> HostResult {
        let outcomes = || record.runs.iter().map(|run| run.outcome);
        HostResult {
            late: record.late,
            omitted: 0,
            open: outcomes().any(Outcome::is_open),
            outcome: outcomes().max().unwrap_or(Outcome::NoHandler),
            runs: record.runs.clone(),
        }
    }
}

impl From<Outcome> for HostResult {
    fn from(outcome: Outcome) -> HostResult {
        HostResult {
            open: outcome.is_open(),
            outcome,
            ..HostResult::default()
        }
    }
}
