//! The queries of other nodes whose timeout has not passed. Their answers are cached, so that a retry gets the
//! same answer without running the handler again (docs/internals/protocol.md#retries).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tracing::debug;
use zeroize::Zeroizing;

use crate::serf::Timer;
use crate::serf::context::Context;
use crate::serf::keys::MAX_OPEN_QUERIES;
use crate::serf::members::MemberList;
use crate::serf::responses::OpenQuery;
use crate::serf::types::{NoAnswer, QueryKey};
use crate::time::Time;
use crate::timers::Backoff;
use crate::wire::FLAG_ACK;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING};

/// The total size of cached answers in bytes. Above it, the answers to the oldest queries are dropped.
pub const CACHED_ANSWER_BYTES_MAX: usize = 8 << 20;

/// The longest time for which a query can be answered, even if the query asks for more. So no query stays in
/// memory for ever.
pub(super) const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// An answer by stream may still be on its way when the retry arrives. It is sent again after this fraction of
/// the TCP timeout at the earliest, and the pause doubles each time.
const STREAM_PAUSES_PER_TIMEOUT: u32 = 8;

/// The error for an answer after the end of the query, as Serf words it.
pub const PAST_DEADLINE: &str = "failed to respond to key query: response is past the deadline";

/// The error for a second answer to a query, in Serf's words.
const ALREADY_SENT: &str = "failed to respond to key query: response already sent";

#[derive(Debug)]
struct Entry {
    query: OpenQuery,
    progress: Progress,
    /// The reason that each status carries.
    reason: NoAnswer,
    /// Limits the repetitions of an answer by stream: those sent directly, and those sent through a relay.
    streams: [Resends; 2],
}

enum Progress {
    Running,
    /// The handlers have finished without an answer.
    Finished,
    /// The answer may contain keys. It is `None` if it is not cached.
    Answered(Option<Zeroizing<Vec<u8>>>),
}

impl std::fmt::Debug for Progress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Progress::Running => "Running",
            Progress::Finished => "Finished",
            Progress::Answered(_) => "Answered([hidden])",
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct Resends {
    sends: u32,
    not_before: Time,
}

impl Resends {
    /// Returns true, and counts a send, if the pause since the last send is over.
    fn allows(&mut self, cx: &Context) -> bool {
        if cx.now < self.not_before {
            return false;
        }
        let first = cx.config.profile.tcp_timeout / STREAM_PAUSES_PER_TIMEOUT;
        self.not_before = cx.now + Backoff::new(first, QUERY_TIMEOUT_MAX).pause(self.sends);
        self.sends += 1;
        true
    }
}

#[derive(Debug, Default)]
pub(in crate::serf) struct OpenQueries {
    entries: BTreeMap<QueryKey, Entry>,
    /// The queries with a cached answer, and the total size of these answers.
    cached: BTreeSet<QueryKey>,
    cached_bytes: usize,
}

impl OpenQueries {
    /// Keeps a query until its timeout.
    pub fn insert(&mut self, cx: &mut Context, query: OpenQuery, timeout: Duration) {
        if self.entries.len() >= MAX_OPEN_QUERIES
            && let Some(&oldest) = self.entries.keys().next()
        {
            // The oldest query is the least likely to be answered.
            self.close(oldest);
            cx.refuse(format_args!(
                "an old query, because {MAX_OPEN_QUERIES} newer ones are open"
            ));
        }
        cx.wait(timeout.min(QUERY_TIMEOUT_MAX), Timer::OpenQuery(query.key));
        let backoff = Resends {
            sends: 0,
            not_before: cx.now,
        };
        let entry = Entry {
            query,
            progress: Progress::Running,
            reason: NoAnswer::Running,
            streams: [backoff; 2],
        };
        self.entries.insert(entry.query.key, entry);
    }

    pub fn contains(&self, key: QueryKey) -> bool {
        self.entries.contains_key(&key)
    }

    /// Sends the answer to a query. Each query takes one answer.
    ///
    /// # Errors
    /// When the query is over or was answered already, or when the answer is too large. The messages are Serf's.
    pub fn respond(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        key: QueryKey,
        payload: &[u8],
    ) -> Result<(), String> {
        let entry = self.entries.get(&key).ok_or(PAST_DEADLINE)?;
        if matches!(entry.progress, Progress::Answered(_)) {
            return Err(ALREADY_SENT.to_owned());
        }
        entry.query.respond(cx, members, payload)?;
        self.note_answer(cx, key, payload);
        Ok(())
    }

    /// Notes that a query was answered with this payload.
    pub fn note_answer(&mut self, cx: &Context, key: QueryKey, payload: &[u8]) {
        let Some(entry) = self.entries.get_mut(&key) else {
            return;
        };
        let answer = entry.query.takes_status.then(|| Zeroizing::new(payload.to_vec()));
        if answer.is_some() {
            self.cached.insert(key);
            self.cached_bytes += payload.len();
        }
        entry.progress = Progress::Answered(answer);
        entry.reason = NoAnswer::Silent;
        for backoff in &mut entry.streams {
            backoff.allows(cx);
        }
        while self.cached_bytes > CACHED_ANSWER_BYTES_MAX
            && let Some(&oldest) = self.cached.first()
        {
            self.forget_answer(oldest);
        }
    }

    /// Tells the asker why there is no answer, unless the query was answered. After a final reason, it stops asking.
    pub fn decline(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        key: QueryKey,
        reason: NoAnswer,
        is_final: bool,
    ) {
        let entry = self.entries.get_mut(&key);
        if let Some(entry) = entry.filter(|entry| matches!(entry.progress, Progress::Running)) {
            entry.reason = reason;
            let status = if is_final {
                entry.progress = Progress::Finished;
                FLAG_FINISHED
            } else {
                FLAG_RUNNING
            };
            entry.query.report(cx, members, FLAG_ACK | status, reason);
        }
    }

    /// Replies to a retry with the cached answer, or else with the status.
    pub fn repeat(&mut self, cx: &mut Context, members: &MemberList, retry: &OpenQuery) {
        let Some(entry) = self.entries.get_mut(&retry.key) else {
            return;
        };
        entry.query.reroute(retry);
        let status = match &entry.progress {
            Progress::Running => FLAG_RUNNING,
            Progress::Finished | Progress::Answered(None) => FLAG_FINISHED,
            Progress::Answered(Some(answer)) => {
                let is_stream = answer.len() > cx.config.query_response_size_limit;
                // While a stream waits, a status would make the asker trust a path that may not carry the answer.
                if (!is_stream || entry.streams[usize::from(retry.via.is_some())].allows(cx))
                    && let Err(reason) = entry.query.respond(cx, members, answer)
                {
                    debug!(target: "serf", "response not resent: {reason}");
                }
                return;
            }
        };
        entry.query.report(cx, members, FLAG_ACK | status, entry.reason);
    }

    /// Forgets a query whose time is over.
    pub fn close(&mut self, key: QueryKey) {
        self.forget_answer(key);
        self.entries.remove(&key);
    }

    fn forget_answer(&mut self, key: QueryKey) {
        if self.cached.remove(&key)
            && let Some(Progress::Answered(answer)) = self.entries.get_mut(&key).map(|it| &mut it.progress)
        {
            self.cached_bytes -= answer.take().map_or(0, |answer| answer.len());
        }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }
}
