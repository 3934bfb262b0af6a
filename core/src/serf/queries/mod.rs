//! Queries: requests that are gossiped to all members, which respond directly to the sender
//! (docs/internals/protocol.md#b9-queries). This file handles received queries, and delivers each one once.
//!
//! | term | meaning |
//! | --- | --- |
//! | asker | the node that sent a query |
//! | own query | one that this node has sent, and collects responses for |
//! | open query | one that this node has received, and may still answer |
//! | retry | a copy of a query that the asker sends directly to a member that has not responded |
//! | status | a response that says that the handler is still running, or why there is no answer |
//! | request | a query to a single member, sent as a ping with a payload |
//! | floor | the Lamport time below which queries are ignored |

mod clock;
mod conflict;
mod open;
mod own;
mod requests;
mod retries;

pub(super) use conflict::NameVote;
pub use open::{CACHED_ANSWER_BYTES_MAX, PAST_DEADLINE};
pub use own::MAX_OWN_QUERIES;
pub(crate) use own::{KeyQueryOwner, QueryOwner};

use std::time::Duration;

use tracing::{debug, warn};

use super::broadcasts::user_message;
use super::context::Context;
use super::keyring::{INTERNAL_PREFIX, KeyOp};
use super::keys::Keys;
use super::lamport::LamportClock;
use super::members::MemberList;
use super::memory::{PersistedState, Record};
use super::responses::{OpenQuery, PING_QUERY};
use super::tags;
use super::types::{Effect, Event, NoAnswer, Outgoing, QueryKey};
use crate::re2::{Budget, Filters, Refusal};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING, FLAG_STATUS, Retry};
use crate::wire::{FLAG_ACK, FLAG_NO_BROADCAST, Filter, Query, SerfMessage};
use clock::{ClockSync, clock_sync_ping};
use open::OpenQueries;

/// The maximum number of query IDs that are remembered for one Lamport time. User events have the same limit.
const MAX_QUERIES_PER_LTIME: usize = 4096;

/// The error for tag filters that exceed the work limit, which every member enforces.
const FILTERS_TOO_EXPENSIVE: &str = "the query's tag filters are too expensive: use fewer filters, smaller repetition \
    counts, or no (?i)";

pub(super) struct Queries {
    pub clock: LamportClock,
    /// Queries before this Lamport time are ignored.
    floor: u64,
    /// Gossiped key changes before this Lamport time began before this node joined.
    key_change_floor: u64,
    /// True once a push/pull with another member has set `key_change_floor`.
    has_joined: bool,
    /// A ring buffer of the IDs of handled queries, for duplicate detection. Lamport time `t` has the slot
    /// `t` modulo the length.
    seen: Vec<(u64, Vec<u32>)>,
    /// The queries that an event handler or a client may still answer.
    pub open: OpenQueries,
    clock_sync: ClockSync,
    /// The time at which this run started. The last run may have handled any query that is older.
    started_at: Time,
    /// The longest time for which a query that is being received may have waited unread.
    pub receive_delay: Duration,
    own: own::OwnQueries,
    filters: Filters,
}

impl Queries {
    /// Restores the query clock and the handled queries of the last run.
    pub fn new(cx: &mut Context, persisted: &PersistedState) -> Queries {
        let mut queries = Queries {
            clock: LamportClock::from_time(persisted.marks.query),
            floor: persisted.marks.query_floor,
            key_change_floor: 0,
            has_joined: false,
            seen: vec![(0, Vec::new()); cx.config.profile.serf.query_buffer.max(1)],
            open: OpenQueries::default(),
            clock_sync: ClockSync::new(persisted.marks.query),
            started_at: cx.now,
            receive_delay: Duration::ZERO,
            own: own::OwnQueries::default(),
            filters: Filters::default(),
        };

        let mut seen = persisted.queries.clone();
        seen.sort_unstable();
        for (ltime, id) in seen {
            queries.clock.witness(ltime);
            if queries.is_too_old(ltime) {
                cx.emit_record(|| Record::ForgetQueries(ltime));
            } else {
                queries.remember(cx, (ltime, id));
            }
        }
        queries
    }

    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// Records the query clock in a push/pull, if this node joins its cluster with it. `is_stranger` is true if the
    /// peer does not know this node.
    pub fn record_peer_clock(&mut self, members: &MemberList, clock: u64, is_stranger: bool) {
        if !self.has_joined || is_stranger {
            self.key_change_floor = self.key_change_floor.max(clock);
            self.has_joined |= members.is_in_cluster();
        }
    }

    /// Returns true for a key change from before this node joined. Gossip repeats it for seconds after it has ended, and
    /// in any order with later changes, so it could bring a retired key back.
    fn is_earlier_key_change(&self, cx: &Context, members: &MemberList, query: &Query<'_>) -> bool {
        let op = query
            .name
            .strip_prefix(INTERNAL_PREFIX)
            .and_then(KeyOp::from_query_name);
        let is_earlier = query.ltime < self.key_change_floor || !members.has_completed_push_pull();
        op.is_some_and(|op| op != KeyOp::List)
            && is_earlier
            && !cx.is_me(query.source_node)
            && cx.is_repair_enabled()
    }

    /// Handles a query, which was decoded from `bytes`. Returns true if the caller has to rebroadcast it.
    /// `recipient` wraps the event of a query that this layer does not answer itself, and so selects who
    /// receives it.
    fn handle(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        keys: &mut Keys,
        query: &Query<'_>,
        bytes: &[u8],
        recipient: fn(Effect) -> Outgoing,
    ) -> bool {
        let is_direct = query.flags & FLAG_NO_BROADCAST != 0;
        let retry = (is_direct && cx.is_repair_enabled())
            .then(|| Retry::of(bytes))
            .flatten();
        let key = retry.map_or((query.ltime, query.id), |retry| (retry.ltime, retry.id));
        let ltime = key.0;
        let name = query.name;

        if !self.clock.accepts(ltime) {
            cx.log_refusal(format_args!(
                "query '{name}' at Lamport time {ltime}: too far ahead"
            ));
            return false;
        }

        let timeout = Duration::from_nanos(u64::try_from(query.timeout_ns).unwrap_or(0));
        if timeout < self.receive_delay && !cx.is_me(query.source_node) {
            debug!(target: "serf", "ignoring query {name}, which may have expired while the agent was starting");
            return false;
        }

        // A direct ping is idempotent, so it needs neither the clock nor duplicate detection. But Serf,
        // which sets no status flag, advances its clock for each query, and the other clocks must follow.
        let is_direct_ping = is_direct && name == PING_QUERY && cx.is_repair_enabled();
        if !is_direct_ping || query.flags & FLAG_STATUS == 0 {
            self.clock.witness(ltime);
        }
        if !is_direct {
            self.clock_sync.observe_gossiped(ltime);
            // The query is not remembered, so a retry still applies: its sender is waiting for this node.
            if self.is_earlier_key_change(cx, members, query) {
                return false;
            }
        }

        let may_have_run = retry.is_some_and(|retry| self.may_have_run_before_start(cx, name, &retry));
        let is_new = is_direct_ping || !may_have_run && self.remember_if_new(cx, key, name);
        let via = retry.and_then(|retry| Some(members.find(retry.via)?.1.facts.socket()));
        if cx.is_forbidden_key_query(name, query.payload) {
            if (is_new || retry.is_some())
                && let Some(open) = OpenQuery::new(cx, query, key, via)
            {
                Keys::refuse_while_accepting_plaintext(cx, members, &open);
            }
        } else if self.open.contains(key) {
            if let Some(retry) = retry.and_then(|_| OpenQuery::new(cx, query, key, via)) {
                self.open.reply_to_retry(cx, members, &retry);
            }
        } else if is_new && self.count_query_and_match_filters(cx, query) {
            if let Some(open) = OpenQuery::new(cx, query, key, via) {
                self.deliver(cx, members, keys, query, open, recipient);
            }
        } else if let Some(open) = retry.and_then(|_| OpenQuery::new(cx, query, key, via)) {
            open.send_status(cx, members, FLAG_FINISHED, NoAnswer::Silent);
        }
        is_new && !is_direct
    }

    /// Broadcasts the query clock if it has run far ahead of the gossiped queries.
    pub fn sync_clocks(&mut self, cx: &mut Context) {
        let due = self
            .clock_sync
            .ltime_to_broadcast(self.clock.time(), self.seen.len());
        if let Some(ltime) = due {
            self.broadcast_clock(cx, ltime);
        }
    }

    /// Advances and broadcasts the clock if a member has responded to a request with a still unused Lamport
    /// time. That time cannot be used again: after a restart, Serf rejects every time that it has seen.
    pub fn advance_clock_if_ltime_used(&mut self, cx: &mut Context, ltime: u64) {
        if ltime == self.clock.time() {
            self.clock.witness(ltime);
            self.broadcast_clock(cx, ltime);
        }
    }

    fn broadcast_clock(&mut self, cx: &mut Context, ltime: u64) {
        if !cx.is_repair_enabled() {
            return;
        }
        self.clock_sync.observe_gossiped(ltime);
        let ping = clock_sync_ping(cx, ltime);
        let key = (ltime, ping.id);
        let message = user_message(&SerfMessage::Query(ping));
        self.remember_if_new(cx, key, PING_QUERY);
        cx.broadcasts.queries.push(None, message, None);
    }

    /// Returns true if a retried user query predates this run, so that the last run may have started its
    /// handler. The retry is assumed to have spent at most the probe timeout in transit.
    fn may_have_run_before_start(&self, cx: &Context, name: &str, retry: &Retry<'_>) -> bool {
        let age = Duration::from_millis(retry.age_ms).saturating_add(cx.config.profile.probe_timeout);
        !name.starts_with(INTERNAL_PREFIX) && cx.now.since(self.started_at) < age
    }

    /// Returns true, and remembers the query, if it is new and not too old.
    fn remember_if_new(&mut self, cx: &mut Context, key: QueryKey, name: &str) -> bool {
        let ltime = key.0;
        if ltime < self.floor {
            return false;
        }
        if self.is_too_old(ltime) {
            let now = self.clock.time();
            debug!(target: "serf", "received old query {name} from time {ltime} (current: {now})");
            return false;
        }
        let is_new = self.remember(cx, key);
        if is_new {
            cx.emit_record(|| Record::Query(key));
        }
        is_new
    }

    /// Counts a new query in the metrics. Returns true if its filters match this node.
    fn count_query_and_match_filters(&mut self, cx: &mut Context, query: &Query<'_>) -> bool {
        cx.measures.queries += 1;
        self.filters_match(&cx.facts, &query.filters)
            .unwrap_or_else(|reason| {
                cx.log_refusal(format_args!("to answer query '{}': {reason}", query.name));
                false
            })
    }

    /// Returns true if a query is too old for duplicate detection.
    fn is_too_old(&self, ltime: u64) -> bool {
        ltime.saturating_add(self.seen.len() as u64) < self.clock.time()
    }

    /// Remembers a query. Returns true if the query was new and there was room.
    fn remember(&mut self, cx: &mut Context, (ltime, id): QueryKey) -> bool {
        let at = (ltime % self.seen.len() as u64) as usize;
        let (held, ids) = &mut self.seen[at];
        if *held != ltime {
            let old = std::mem::replace(held, ltime);
            if !std::mem::take(ids).is_empty() {
                cx.emit_record(|| Record::ForgetQueries(old));
            }
        }

        if ids.contains(&id) {
            return false;
        }

        let has_room = ids.len() < MAX_QUERIES_PER_LTIME;
        if has_room {
            ids.push(id);
        } else {
            cx.log_refusal(format_args!(
                "a query: {MAX_QUERIES_PER_LTIME} others have the same Lamport time, {ltime}"
            ));
        }
        has_room
    }

    /// Returns true if all filters match the node with these facts. A malformed filter matches no node.
    ///
    /// # Errors
    /// When the filters exceed the work limit.
    fn filters_match(&mut self, facts: &Facts, filters: &[&[u8]]) -> Result<bool, String> {
        let own = tags::read(&facts.meta);
        let mut budget = Budget::for_query();

        // All filters are compiled, even after a mismatch, so that every node refuses the same queries.
        let mut addressed = true;
        for filter in filters {
            addressed &= match Filter::decode(filter) {
                Ok(Filter::Nodes(names)) => names.contains(&&*facts.name),
                Ok(Filter::Tag { tag, expr }) => match self.filters.compile(expr, &mut budget) {
                    Ok(regex) => regex.is_match(own.get(tag).map_or("", String::as_str)),
                    Err(Refusal::TooMuch) => return Err(FILTERS_TOO_EXPENSIVE.to_owned()),
                    Err(Refusal::Malformed(error)) => {
                        warn!(target: "serf", "failed to evaluate tag filter '{expr}': {error}");
                        false
                    }
                },
                Err(error) => {
                    warn!(target: "serf", "failed to read a query filter: {error}");
                    false
                }
            };
        }

        Ok(addressed)
    }

    /// Returns true if `expr` can be used in a tag filter.
    fn is_valid_filter(&mut self, expr: &str) -> bool {
        self.filters.compile(expr, &mut Budget::for_query()).is_ok()
    }

    fn deliver(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        keys: &mut Keys,
        query: &Query<'_>,
        open: OpenQuery,
        recipient: fn(Effect) -> Outgoing,
    ) {
        // Serf ignores the payload of a ping. Fyrd delivers a ping with a payload to the caller, as a
        // request.
        let is_request = query.name == PING_QUERY && !query.payload.is_empty();
        let internal = if is_request {
            None
        } else {
            query.name.strip_prefix(INTERNAL_PREFIX)
        };
        let key_op = internal.and_then(KeyOp::from_query_name);
        let is_answered_later = internal.is_none() || key_op.is_some();

        if query.flags & FLAG_ACK != 0 {
            let status = if is_answered_later {
                FLAG_RUNNING
            } else {
                FLAG_FINISHED
            };
            open.acknowledge(cx, members, status);
        }
        if is_answered_later {
            let timeout = Duration::from_nanos(u64::try_from(query.timeout_ns).unwrap_or(0));
            self.open.insert(cx, open.clone(), timeout);
        }

        if let Some(op) = key_op {
            keys.handle_query(cx, op, query.payload, open);
            return;
        }
        if let Some(name) = internal {
            Self::answer_internal_query(cx, members, name, query.payload, &open);
            return;
        }

        let (ltime, id) = open.key;
        let event = Event::Query {
            ltime,
            id,
            name: query.name.to_owned(),
            payload: query.payload.to_vec(),
            source: query.source_node.to_owned(),
        };
        cx.emit(recipient(Effect::Event(event.into())));
    }

    fn answer_internal_query(
        cx: &mut Context,
        members: &MemberList,
        name: &str,
        payload: &[u8],
        open: &OpenQuery,
    ) {
        match name {
            // A ping needs no response besides the acknowledgement.
            "ping" => {}
            "conflict" => {
                let answer = conflict::encode_response(cx, members, payload);
                if let Some(Err(reason)) = answer.map(|answer| open.respond(cx, members, &answer)) {
                    warn!(target: "serf", "{reason}");
                }
            }
            _ => warn!(target: "serf", "Unhandled internal query '{INTERNAL_PREFIX}{name}'"),
        }
    }

    /// Emits a record for each remembered query, to fill an empty snapshot.
    pub fn record_all(&self, cx: &mut Context) {
        for (ltime, ids) in &self.seen {
            for id in ids {
                cx.emit_record(|| Record::Query((*ltime, *id)));
            }
        }
    }

    /// The name and the length of each table.
    pub fn lengths(&self) -> [(&'static str, usize); 4] {
        [
            (
                "remembered queries",
                self.seen.iter().map(|(_, ids)| ids.len()).sum(),
            ),
            ("open queries", self.open.len()),
            ("bytes of cached answers", self.open.cached_bytes()),
            ("own queries", self.own_query_count()),
        ]
    }
}

#[cfg(test)]
mod tests;
