//! The queries of this node: sends them to the cluster and collects the answers
//! (docs/internals/protocol.md#b9-queries).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tracing::debug;

use super::Queries;
use super::conflict::NameVote;
use super::open::QUERY_TIMEOUT_MAX;
use super::retries::{ExpectedResponse, Retries, RetryBudget};
use crate::serf::Timer;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::keyring::{INTERNAL_PREFIX, KeyOp, KeyReport, KeyRestriction, NOT_FULLY_ENCRYPTED};
use crate::serf::keys::Keys;
use crate::serf::members::MemberList;
use crate::serf::responses::{PING_QUERY, send_direct};
use crate::serf::types::{
    Answer, CommandId, Effect, NoAnswer, Outgoing, QueryKey, QueryParams, QueryStatus, QueryUpdate,
    QueryUpdateKind,
};
use crate::swim::members::Facts;
use crate::wire::ext::Request;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING, FLAG_STATUS};
use crate::wire::{
    FLAG_ACK, FLAG_NO_BROADCAST, FLAG_STREAM_ANSWERS, Filter, Query, QueryResponse, SerfMessage,
};

/// The maximum number of this node's queries that can run at the same time.
pub const MAX_OWN_QUERIES: usize = 1024;

/// In clusters up to this size, key queries get an early retry, because gossip ends long before the first
/// regular one.
const EARLY_RETRY_MEMBERS_MAX: usize = 32;

/// The component that has started a query, and receives its responses.
#[derive(Debug)]
pub(crate) enum QueryOwner {
    /// A user, who receives each response as an update.
    User,
    /// The leader of a key rotation.
    Rotation,
    /// The vote on a conflict over this node's name.
    Vote(NameVote),
    /// A key operation on all members. `owner` gets the report when the query ends.
    Keys { owner: KeyQueryOwner, report: KeyReport },
}

/// Who gets the result of a key operation, as the answer to the command with this id.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyQueryOwner {
    User(CommandId),
    /// A single step of a rotation.
    Step(CommandId),
}

impl KeyQueryOwner {
    pub(in crate::serf) fn answer(self, cx: &mut Context, answer: Answer) {
        match self {
            KeyQueryOwner::User(id) => cx.answer_command(id, answer),
            KeyQueryOwner::Step(id) => cx.emit(Outgoing::Keys(Effect::Answer { id, answer })),
        }
    }
}

impl QueryOwner {
    /// Emits a query update for a user or a rotation. The other owners collect the responses themselves.
    fn emit_update(&self, cx: &mut Context, (ltime, id): QueryKey, kind: QueryUpdateKind) {
        let update = Effect::QueryUpdate(QueryUpdate { ltime, id, kind });
        match self {
            QueryOwner::User => cx.emit(update),
            QueryOwner::Rotation => cx.emit(Outgoing::Keys(update)),
            QueryOwner::Vote(_) | QueryOwner::Keys { .. } => {}
        }
    }
}

/// A running query of this node.
struct OwnQuery {
    acks: BTreeSet<Box<str>>,
    responses: BTreeSet<Box<str>>,
    /// The last status of each member without an answer: whether it is final, and the reason. `None` for internal
    /// queries.
    statuses: Option<BTreeMap<Box<str>, (bool, NoAnswer)>>,
    owner: QueryOwner,
    /// True if the owner wants acknowledgements. Retries request them even if it does not.
    wants_acks: bool,
    /// True if the query ends before its timeout, as soon as all members have responded.
    ends_early: bool,
    /// True if the query installs, uses or removes a key on all members.
    changes_keys: bool,
    retries: Option<Retries>,
}

#[derive(Default)]
pub(super) struct OwnQueries {
    running: BTreeMap<QueryKey, OwnQuery>,
    retry_budget: RetryBudget,
}

impl Queries {
    /// Sends a query: to all members by gossip, or directly `to` one member.
    ///
    /// # Errors
    /// When the encoded query is too large (with Serf's message), or too many queries are running.
    pub fn start(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        keys: &mut Keys,
        params: &QueryParams,
        owner: QueryOwner,
        to: Option<&Facts>,
    ) -> Result<QueryKey, String> {
        if self.own.running.len() >= MAX_OWN_QUERIES {
            return Err(format!(
                "{MAX_OWN_QUERIES} queries are already running; wait for some to finish"
            ));
        }
        if cx.is_forbidden_key_query(&params.name, &params.payload) {
            return Err(NOT_FULLY_ENCRYPTED.to_owned());
        }

        let profile = &cx.config.profile;
        let default = default_timeout(
            profile.gossip_interval,
            profile.serf.query_timeout_mult,
            members.live_count(),
        );
        let timeout = params
            .timeout
            .filter(|timeout| !timeout.is_zero())
            .unwrap_or(default);
        let expect = expected_response(cx, params, &owner);

        let filters = encode_filters(params);
        let facts = cx.facts.clone();
        let query = Query {
            // A query to a single member reuses the last Lamport time, so that it advances no clock.
            ltime: self.clock.time() - u64::from(to.is_some()),
            id: cx.rng.random_range(0..1 << 31),
            addr: facts.addr.as_bytes(),
            port: facts.port,
            source_node: &facts.name,
            filters: filters.iter().map(Vec::as_slice).collect(),
            flags: query_flags(params, expect, to.is_some()),
            relay_factor: params.relay_factor,
            timeout_ns: i64::try_from(timeout.as_nanos()).unwrap_or(i64::MAX),
            name: &params.name,
            payload: &params.payload,
        };
        let key = (query.ltime, query.id);
        let message = user_message(&SerfMessage::Query(query.clone()));

        let limit = cx.config.query_size_limit;
        if message.len() - 1 > limit {
            return Err(format!("query exceeds limit of {limit} bytes"));
        }
        self.filters_match(&facts, &query.filters)?;

        let retries = expect.map(|expect| {
            let addressed = matching_members(members, self, params, &query.filters);
            let timeouts = (timeout.min(QUERY_TIMEOUT_MAX), default);
            let (mut retries, mut first) = Retries::new(cx, &message[1..], expect, addressed, timeouts);
            if matches!(owner, QueryOwner::Keys { .. } | QueryOwner::Rotation)
                && members.live_count() <= EARLY_RETRY_MEMBERS_MAX
            {
                first = retries.add_early_round(first);
            }
            cx.set_timer(first, Timer::RetryQuery(key));
            retries
        });
        let query_state = OwnQuery {
            acks: BTreeSet::new(),
            responses: BTreeSet::new(),
            statuses: (expect == Some(ExpectedResponse::Handler)).then(BTreeMap::new),
            changes_keys: matches!(owner, QueryOwner::Keys { .. })
                && !params.name.ends_with(KeyOp::List.query_name()),
            owner,
            wants_acks: params.request_ack,
            ends_early: to.is_some() || expect == Some(ExpectedResponse::Report),
            retries,
        };
        self.own.running.insert(key, query_state);
        cx.set_timer(timeout, Timer::OwnQueryTimeout(key));

        match to {
            Some(to) => send_direct(cx, to, message),
            None => {
                self.clock.stamp();
                self.handle(cx, members, keys, &query, &message[1..], Outgoing::Effect);
                cx.broadcasts.queries.push(None, message, None);
            }
        }
        Ok(key)
    }

    /// Handles an answer, an acknowledgement or a status.
    pub fn handle_response(&mut self, cx: &mut Context, members: &MemberList, response: &QueryResponse<'_>) {
        let QueryResponse {
            ltime,
            id,
            from,
            flags,
            payload,
        } = *response;
        let Some((key, query)) = self.find((ltime, id)) else {
            debug!(target: "serf", "reply for non-running query (LTime: {ltime}, ID: {id})");
            return;
        };

        // A host that this node does not list yet may respond, too. Names can be forged, so the number of
        // such responses is limited. Responses of members are always accepted.
        let is_known =
            members.find(from).is_some() || query.acks.contains(from) || query.responses.contains(from);
        if !is_known && query.acks.len().max(query.responses.len()) >= 2 * members.len() {
            cx.log_refusal(format_args!("a response of {from}, which is no member"));
            return;
        }

        let is_answer = flags & (FLAG_ACK | FLAG_RUNNING | FLAG_FINISHED) == 0;
        // An answer shows that the query has arrived, even if the acknowledgement was lost.
        if query.wants_acks && (flags & FLAG_ACK != 0 || is_answer) {
            query.record_ack(cx, key, from, flags == FLAG_ACK);
        }
        let was_awaited = query
            .retries
            .as_mut()
            .is_some_and(|it| it.record_response(from, flags));

        if let QueryOwner::Keys { report, .. } = &mut query.owner {
            let is_newcomer = !was_awaited && !query.responses.contains(from);
            report.nodes += usize::from(is_answer && is_newcomer);
        }
        let is_last_answer = is_answer && query.record_answer(cx, key, from, payload);
        if let Some(status) = members
            .find(from)
            .and_then(|_| query.record_status(key, response))
        {
            cx.emit(Outgoing::QueryStatus(status));
        }

        if is_last_answer || query.can_end_early() {
            self.end(cx, key);
        }
        self.advance_clock_if_ltime_used(cx, ltime);
    }

    /// Finds the running query that a response belongs to. Serf responds with the ID of a retry.
    fn find(&mut self, key: QueryKey) -> Option<(QueryKey, &mut OwnQuery)> {
        if self.own.running.contains_key(&key) {
            return Some((key, self.own.running.get_mut(&key)?));
        }
        let (_, id) = key;
        let has_alias = |query: &OwnQuery| query.retries.as_ref().is_some_and(|it| it.has_retry_id(id));
        let (key, query) = self.own.running.iter_mut().find(|(_, query)| has_alias(query))?;
        Some((*key, query))
    }

    /// Resends a query to the members that have not responded, when its retry timer fires.
    pub fn retry(&mut self, cx: &mut Context, members: &MemberList, key: QueryKey) {
        let Some(query) = self.own.running.get_mut(&key) else {
            return;
        };
        if cx.key_restriction == KeyRestriction::AcceptsPlaintext
            && matches!(query.owner, QueryOwner::Keys { .. } | QueryOwner::Rotation)
        {
            return;
        }
        let retries = query.retries.as_mut();
        let clock = self.clock.time();
        match retries.and_then(|retries| retries.send(cx, members, clock, &mut self.own.retry_budget)) {
            Some(pause) => cx.set_timer(pause, Timer::RetryQuery(key)),
            None if query.can_end_early() => self.end(cx, key),
            None => {}
        }
    }

    /// Stops the retries of all key changes but one. The queries still collect responses.
    pub fn stop_key_change_retries(&mut self, except: Option<QueryKey>) {
        for (key, query) in &mut self.own.running {
            if let Some(retries) = &mut query.retries
                && query.changes_keys
                && Some(*key) != except
            {
                retries.stop();
            }
        }
    }

    /// Ends a query and reports its result, after its timeout or when all members have answered.
    pub fn end(&mut self, cx: &mut Context, key: QueryKey) {
        match self.own.running.remove(&key).map(|query| query.owner) {
            Some(QueryOwner::Vote(vote)) => vote.end(cx),
            Some(QueryOwner::Keys { owner, report }) => owner.answer(cx, Answer::Keys(report)),
            Some(owner) => owner.emit_update(cx, key, QueryUpdateKind::Done),
            None => {}
        }
    }

    /// Removes all queries from the gossip queue except this node's running ones. Only the asker knows whether
    /// a query has ended.
    pub fn discard_stale_broadcasts(&self, cx: &mut Context) {
        let is_running = |message: &[u8]| match SerfMessage::decode(&message[1..]) {
            Ok(SerfMessage::Query(query)) => self.own.running.contains_key(&(query.ltime, query.id)),
            _ => false,
        };
        cx.broadcasts.queries.retain(is_running);
    }

    /// Returns true if the cluster is voting about this node's name.
    pub fn is_name_vote_running(&self) -> bool {
        self.own
            .running
            .values()
            .any(|query| matches!(query.owner, QueryOwner::Vote(_)))
    }

    /// Returns true if the running vote on this node's name is going against it.
    pub fn is_losing_name_vote(&self, cx: &Context) -> bool {
        let mut running = self.own.running.values();
        running.any(|query| matches!(&query.owner, QueryOwner::Vote(vote) if vote.is_losing(cx)))
    }

    pub fn own_query_count(&self) -> usize {
        self.own.running.len()
    }
}

impl OwnQuery {
    /// Records an acknowledgement. Each status report repeats it, so only a plain one counts as a duplicate.
    fn record_ack(&mut self, cx: &mut Context, key: QueryKey, from: &str, is_plain: bool) {
        if !self.acks.insert(from.into()) {
            cx.measures.duplicate_acks += u64::from(is_plain);
            return;
        }
        cx.measures.acks += 1;
        let from = from.to_owned();
        self.owner.emit_update(cx, key, QueryUpdateKind::Ack { from });
    }

    /// Records an answer, unless it is a duplicate. Returns true if it completes a key operation.
    fn record_answer(&mut self, cx: &mut Context, key: QueryKey, from: &str, payload: &[u8]) -> bool {
        // Answers arrive more than once if they are relayed or repeated.
        if !self.responses.insert(from.into()) {
            cx.measures.duplicate_responses += 1;
            return false;
        }
        cx.measures.responses += 1;
        match &mut self.owner {
            QueryOwner::User | QueryOwner::Rotation => {
                let from = from.to_owned();
                let payload = payload.to_vec();
                self.owner
                    .emit_update(cx, key, QueryUpdateKind::Response { from, payload });
            }
            QueryOwner::Vote(vote) => vote.add_response(cx, payload),
            QueryOwner::Keys { report, .. } => return report.add_response(from, payload),
        }
        false
    }

    /// Records the status in a response, and returns it if it supersedes the member's previous one. Status
    /// reports may be duplicated or reordered.
    fn record_status(&mut self, query: QueryKey, response: &QueryResponse<'_>) -> Option<QueryStatus> {
        let from = response.from;
        if response.flags & (FLAG_RUNNING | FLAG_FINISHED) == 0 || self.responses.contains(from) {
            return None;
        }
        let last = self.statuses.as_mut()?.entry(from.into()).or_default();
        let is_final = response.flags & FLAG_FINISHED != 0;
        let reason = NoAnswer::decode(response.payload);
        (*last < (is_final, reason)).then(|| {
            *last = (is_final, reason);
            let from = from.to_owned();
            QueryStatus {
                query,
                from,
                reason,
                is_final,
            }
        })
    }

    fn can_end_early(&self) -> bool {
        self.ends_early && self.retries.as_ref().is_some_and(Retries::is_complete)
    }
}

/// The kind of response that ends the retries to a member. `None` if the query is not retried.
fn expected_response(cx: &Context, params: &QueryParams, owner: &QueryOwner) -> Option<ExpectedResponse> {
    match owner {
        // Members list this name at the other node's address, so they would not relay responses to this node.
        QueryOwner::Vote(_) => None,
        QueryOwner::Keys { .. } | QueryOwner::Rotation => Some(ExpectedResponse::Answer),
        QueryOwner::User if params.name == PING_QUERY => Some(match Request::decode(&params.payload) {
            _ if params.payload.is_empty() => ExpectedResponse::Ack,
            Some(Request::Report) => ExpectedResponse::Report,
            Some(Request::Results(_)) => ExpectedResponse::Results,
            _ => ExpectedResponse::Answer,
        }),
        QueryOwner::User if params.name.starts_with(INTERNAL_PREFIX) => None,
        QueryOwner::User => cx.is_repair_enabled().then_some(ExpectedResponse::Handler),
    }
}

fn query_flags(params: &QueryParams, expect: Option<ExpectedResponse>, is_direct: bool) -> u32 {
    // Without an acknowledgement, a member that has no answer would look like one that the query has missed.
    let needs_ack = params.request_ack || expect.is_some_and(|expect| expect != ExpectedResponse::Answer);
    FLAG_STREAM_ANSWERS
        | if expect.is_some() { FLAG_STATUS } else { 0 }
        | if needs_ack { FLAG_ACK } else { 0 }
        | if is_direct { FLAG_NO_BROADCAST } else { 0 }
}

/// The names of the live members that match a query, as far as this node knows their tags.
fn matching_members(
    members: &MemberList,
    queries: &mut Queries,
    params: &QueryParams,
    filters: &[&[u8]],
) -> Vec<Arc<str>> {
    let named = params
        .filter_nodes
        .iter()
        .filter_map(|name| Some(members.find(name)?.1));
    let all = params.filter_nodes.is_empty().then(|| members.iter());
    let live = named
        .chain(all.into_iter().flatten())
        .filter(|entry| !entry.is_gone());

    // A malformed filter matches no member, and would be logged for each.
    let is_valid = params
        .filter_tags
        .values()
        .all(|expr| queries.is_valid_filter(expr));
    let mut matches = |facts: &Facts| {
        params.filter_tags.is_empty() || is_valid && queries.filters_match(facts, filters) == Ok(true)
    };
    let matching = live.filter(|entry| matches(&entry.facts));
    matching.map(|entry| Arc::clone(&entry.facts.name)).collect()
}

/// The default time to collect answers. It grows with the cluster, as the time for gossip does.
fn default_timeout(gossip_interval: Duration, mult: u32, members: usize) -> Duration {
    let digits = (members as f64 + 1.0).log10().ceil() as u32;
    gossip_interval.saturating_mul(mult).saturating_mul(digits.max(1))
}

fn encode_filters(params: &QueryParams) -> Vec<Vec<u8>> {
    let names: Vec<&str> = params.filter_nodes.iter().map(String::as_str).collect();
    let nodes = (!names.is_empty()).then_some(Filter::Nodes(names));
    let tags = params
        .filter_tags
        .iter()
        .map(|(tag, expr)| Filter::Tag { tag, expr });
    let encoded = nodes.into_iter().chain(tags).map(|filter| {
        let mut out = Vec::new();
        filter.encode(&mut out);
        out
    });
    encoded.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_query_timeout_grows_with_the_logarithm_of_the_cluster_size() {
        let lan = Duration::from_millis(200);
        for (members, millis) in [
            (0, 3200),
            (1, 3200),
            (9, 3200),
            (10, 6400),
            (99, 6400),
            (100, 9600),
        ] {
            assert_eq!(
                default_timeout(lan, 16, members),
                Duration::from_millis(millis),
                "{members} members"
            );
        }

        assert_eq!(
            default_timeout(Duration::from_millis(500), 16, 5),
            Duration::from_secs(8)
        );
        assert_eq!(
            default_timeout(Duration::from_millis(100), 16, 5),
            Duration::from_millis(1600)
        );
    }
}
