//! The received queries whose timeout has not expired. Their answers are cached, so that a retry gets the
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

/// The limit for the total size of cached answers in bytes. Above it, the answers to the oldest queries are
/// dropped.
pub const CACHED_ANSWER_BYTES_MAX: usize = 8 << 20;

/// The longest time for which a query can be answered, even if the query asks for more. So no query stays in
/// memory for ever.
pub(super) const QUERY_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// The TCP timeout divided by this is the initial backoff for resending an answer over TCP. The first copy
/// may still be in transit when a retry arrives. The backoff doubles with each resend.
const STREAM_BACKOFF_DIVISOR: u32 = 8;

/// Serf's error message for an answer after the query's timeout.
pub const PAST_DEADLINE: &str = "failed to respond to key query: response is past the deadline";

/// Serf's error message for a second answer to a query.
const ALREADY_SENT_ERROR: &str = "failed to respond to key query: response already sent";

struct Entry {
    query: OpenQuery,
    progress: HandlerProgress,
    /// Why there is no answer yet, as sent in status reports.
    reason: NoAnswer,
    /// The backoff for resending the answer over TCP: directly, and through a relay.
    stream_backoffs: [ResendBackoff; 2],
}

enum HandlerProgress {
    Running,
    /// The handlers have finished without an answer.
    Finished,
    /// The cached answer, or `None` if it is not cached. It is zeroized, because it may contain keys.
    Answered(Option<Zeroizing<Vec<u8>>>),
}

#[derive(Clone, Copy, Debug)]
struct ResendBackoff {
    sends: u32,
    not_before: Time,
}

impl ResendBackoff {
    /// Returns true, and counts a send, if the backoff since the last send has expired.
    fn try_send(&mut self, cx: &Context) -> bool {
        if cx.now < self.not_before {
            return false;
        }
        let first = cx.config.profile.tcp_timeout / STREAM_BACKOFF_DIVISOR;
        self.not_before = cx.now + Backoff::new(first, QUERY_TIMEOUT_MAX).pause(self.sends);
        self.sends += 1;
        true
    }
}

#[derive(Default)]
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
            cx.log_refusal(format_args!(
                "an old query, because {MAX_OPEN_QUERIES} newer ones are open"
            ));
        }

        cx.set_timer(timeout.min(QUERY_TIMEOUT_MAX), Timer::OpenQueryTimeout(query.key));
        let backoff = ResendBackoff {
            sends: 0,
            not_before: cx.now,
        };
        let entry = Entry {
            query,
            progress: HandlerProgress::Running,
            reason: NoAnswer::Running,
            stream_backoffs: [backoff; 2],
        };
        self.entries.insert(entry.query.key, entry);
    }

    pub fn contains(&self, key: QueryKey) -> bool {
        self.entries.contains_key(&key)
    }

    /// Sends the answer to a query. A query can be answered only once.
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
        if matches!(entry.progress, HandlerProgress::Answered(_)) {
            return Err(ALREADY_SENT_ERROR.to_owned());
        }
        entry.query.respond(cx, members, payload)?;
        self.mark_answered(cx, key, payload);
        Ok(())
    }

    /// Marks a query as answered, and caches the payload if the query's sender may retry.
    pub fn mark_answered(&mut self, cx: &Context, key: QueryKey, payload: &[u8]) {
        let Some(entry) = self.entries.get_mut(&key) else {
            return;
        };
        let answer = entry
            .query
            .accepts_status
            .then(|| Zeroizing::new(payload.to_vec()));
        if answer.is_some() {
            self.cached.insert(key);
            self.cached_bytes += payload.len();
        }

        entry.progress = HandlerProgress::Answered(answer);
        entry.reason = NoAnswer::Silent;
        for backoff in &mut entry.stream_backoffs {
            backoff.try_send(cx);
        }

        while self.cached_bytes > CACHED_ANSWER_BYTES_MAX
            && let Some(&oldest) = self.cached.first()
        {
            self.forget_answer(oldest);
        }
    }

    /// Reports to the query's sender why there is no answer, unless the handlers have already finished. A
    /// final reason stops the sender's retries.
    pub fn report_no_answer(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        key: QueryKey,
        reason: NoAnswer,
        is_final: bool,
    ) {
        let entry = self.entries.get_mut(&key);
        if let Some(entry) = entry.filter(|entry| matches!(entry.progress, HandlerProgress::Running)) {
            entry.reason = reason;
            let status = if is_final {
                entry.progress = HandlerProgress::Finished;
                FLAG_FINISHED
            } else {
                FLAG_RUNNING
            };
            entry.query.send_status(cx, members, FLAG_ACK | status, reason);
        }
    }

    /// Replies to a retry with the cached answer, or else with the status.
    pub fn reply_to_retry(&mut self, cx: &mut Context, members: &MemberList, retry: &OpenQuery) {
        let Some(entry) = self.entries.get_mut(&retry.key) else {
            return;
        };
        entry.query.reroute(retry);

        let status = match &entry.progress {
            HandlerProgress::Running => FLAG_RUNNING,
            HandlerProgress::Finished | HandlerProgress::Answered(None) => FLAG_FINISHED,
            HandlerProgress::Answered(Some(answer)) => {
                let is_stream = answer.len() > cx.config.query_response_size_limit;
                // Send no status during the backoff: the sender would trust a path that may not carry the
                // large answer.
                if (!is_stream
                    || entry.stream_backoffs[usize::from(retry.retry_relay.is_some())].try_send(cx))
                    && let Err(reason) = entry.query.respond(cx, members, answer)
                {
                    debug!(target: "serf", "response not resent: {reason}");
                }
                return;
            }
        };

        entry
            .query
            .send_status(cx, members, FLAG_ACK | status, entry.reason);
    }

    /// Removes a query whose timeout has expired, with its cached answer.
    pub fn close(&mut self, key: QueryKey) {
        self.forget_answer(key);
        self.entries.remove(&key);
    }

    fn forget_answer(&mut self, key: QueryKey) {
        if self.cached.remove(&key)
            && let Some(HandlerProgress::Answered(answer)) =
                self.entries.get_mut(&key).map(|it| &mut it.progress)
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
