//! The reasons why a member has not answered a query (docs/internals/protocol.md#retries).

use std::fmt;

use super::QueryKey;

/// The reason why a member has not answered a query. `Display` gives its name on the wire and in `fyrd query`.
///
/// If several handlers of a member give no answer, it reports the reason that sorts last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum NoAnswer {
    /// The member has given no reason. It may be unreachable, or run Serf.
    #[default]
    Silent,
    /// The member has received the query, and has not finished with it.
    Running,
    /// No handler matches the query.
    NoHandler,
    /// The handler has succeeded without output.
    NoOutput,
    /// The handler could not be started, was killed by a signal, or had a full queue.
    Failed,
    /// The handler has exited with this status.
    ExitStatus(i32),
    /// The handler has exceeded its own timeout.
    TimedOut,
    /// The handler's output is too large for an answer.
    TooLarge,
}

impl NoAnswer {
    /// Decodes the payload of a status response. An unknown reason, as from a later release, becomes
    /// `Silent`.
    pub(in crate::serf) fn decode(payload: &[u8]) -> NoAnswer {
        use NoAnswer::*;
        let text = str::from_utf8(payload).unwrap_or_default();
        let status = text.rsplit_once(' ').and_then(|(_, status)| status.parse().ok());
        let plain = [Running, NoHandler, NoOutput, Failed, TimedOut, TooLarge];
        let mut known = plain.into_iter().chain(status.map(ExitStatus));
        known.find(|reason| reason.to_string() == text).unwrap_or(Silent)
    }

    pub(in crate::serf) fn encode(self) -> Vec<u8> {
        match self {
            NoAnswer::Silent => Vec::new(),
            reason => reason.to_string().into_bytes(),
        }
    }
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NoAnswer::Silent => "silent",
            NoAnswer::Running => "still running",
            NoAnswer::NoHandler => "no handler",
            NoAnswer::NoOutput => "no output",
            NoAnswer::Failed => "handler failed",
            NoAnswer::ExitStatus(status) => return write!(f, "exit status {status}"),
            NoAnswer::TimedOut => "handler timed out",
            NoAnswer::TooLarge => "response too large",
        })
    }
}

/// A member's report that it has no answer to a query of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueryStatus {
    /// The query's Lamport time and ID.
    pub query: QueryKey,
    /// The name of the member.
    pub from: String,
    /// The reason. It replaces that of an earlier report.
    pub reason: NoAnswer,
    /// False if the member may still answer.
    pub is_final: bool,
}

#[cfg(test)]
mod tests {
    use super::NoAnswer::{self, *};

    #[test]
    fn no_answer_reasons_round_trip_with_stable_wire_names() {
        for (reason, name) in [
            (Silent, ""),
            (Running, "still running"),
            (NoHandler, "no handler"),
            (NoOutput, "no output"),
            (Failed, "handler failed"),
            (ExitStatus(3), "exit status 3"),
            (ExitStatus(i32::MIN), "exit status -2147483648"),
            (TimedOut, "handler timed out"),
            (TooLarge, "response too large"),
        ] {
            assert_eq!(reason.encode(), name.as_bytes());
            assert_eq!(NoAnswer::decode(name.as_bytes()), reason);
        }
    }

    #[test]
    fn an_unknown_no_answer_reason_decodes_as_silent() {
        for payload in [&b"signal 9"[..], b"exit status", b"exit status 1x", b"\xff"] {
            assert_eq!(NoAnswer::decode(payload), Silent);
        }
    }
}
