//! Resends this node's queries to members that have not responded (docs/internals/protocol.md#retries).
//!
//! The sender knows which members match the query. After gossip has had time to spread, it sends the query
//! directly to those that have not responded, in rounds with backoff. A member that stays silent also gets
//! copies through other members, and responds on the same path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use zeroize::Zeroizing;

use crate::serf::SwimRequest;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::responses::{PING_QUERY, can_relay, relay_message};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING, Retry};
use crate::wire::{FLAG_ACK, FLAG_NO_BROADCAST, Query, SerfMessage};

/// The maximum number of relays through which one member gets a copy in one round.
const MAX_RELAYS_PER_ROUND: usize = 3;

/// The maximum number of retries, over all queries, in one [`BATCH_INTERVAL`]. Their responses must fit the
/// receive buffer of this node's socket.
const RETRIES_PER_BATCH: usize = 128;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The first round starts after this fraction of the default query timeout: one eighth. The pause between two
/// rounds is at most the same fraction of the query's own timeout.
const ROUNDS_PER_TIMEOUT: u32 = 8;

/// The delay of the first regular round divided by this is the delay of the optional early round.
const EARLY_ROUND_DIVISOR: u32 = 4;

/// The number of retries of a member report request to a member that only acknowledges. Such a member runs
/// Serf, or its answer was lost.
const REPORT_RETRIES_AFTER_ACK: u32 = 2;

/// The number of unanswered retries after which an internal query gets a Lamport time that the member has not
/// seen. A restarted Serf rejects all earlier times.
const MISSES_BEFORE_NEW_LTIME: u32 = 2;

/// The kind of response that ends the retries to a member. It also decides whether a retry gets a new ID:
/// Serf drops a known ID, but only idempotent queries may run twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedResponse {
    /// The answer of a user's handler, if the member has one. The query must not run twice.
    Handler,
    /// Only the acknowledgement of a ping.
    Ack,
    /// A member's report about itself, as for `members -long`. Serf sends none.
    Report,
    /// What a member knows about a user event. Serf and older versions of Fyrd acknowledge each copy, and send nothing.
    Results,
    /// The answer to another internal query.
    Answer,
}

/// The retry state of a member that has not sent its final response.
#[derive(Clone, Copy, Debug, Default)]
struct AwaitedMember {
    last_response: LastResponse,
    /// The number of regular retries since the member last responded.
    unanswered_retries: u32,
    /// The number of retries that the member has got although it had acknowledged the query, as one without an answer does.
    retries_since_ack: u32,
    /// The index in [`Retries::relays`] of the next relay for this member.
    next_relay: usize,
    /// The query clock at the last retry. If the clock has advanced since, the member may accept the latest
    /// used Lamport time, so that no new one is needed.
    clock_at_last_retry: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LastResponse {
    #[default]
    Nothing,
    /// An acknowledgement without a status, as from Serf.
    Ack,
    Running,
}

/// Limits the rate of all retries of this node.
#[derive(Debug, Default)]
pub(super) struct RetryBudget {
    /// The end of the current batch.
    batch_end: Option<Time>,
    remaining: usize,
}

/// The retries of one query.
pub(super) struct Retries {
    /// The encoded query. It may contain a key.
    query: Zeroizing<Vec<u8>>,
    expected: ExpectedResponse,
    started_at: Time,
    timeout: Duration,
    awaited: BTreeMap<Arc<str>, AwaitedMember>,
    /// The members that are still to be asked in this round.
    due: Vec<Arc<str>>,
    /// The new query ID of each round of an internal query, the current one last.
    retry_ids: Vec<u32>,
    /// The members that can relay, in random order. Filled when the first relay is needed.
    relays: Vec<Arc<Facts>>,
    /// The pause between the early round and the first regular one; `None` once the early round is over, or
    /// without one.
    pause_after_early_round: Option<Duration>,
    /// The number of regular rounds.
    rounds: u32,
    pause: Duration,
    longest_pause: Duration,
}

impl Retries {
    /// Prepares the retries of an encoded query to `members`. Also returns the delay of the first round.
    pub fn new(
        cx: &Context,
        query: &[u8],
        expect: ExpectedResponse,
        members: Vec<Arc<str>>,
        (timeout, default_timeout): (Duration, Duration),
    ) -> (Retries, Duration) {
        let longest_pause = (timeout / ROUNDS_PER_TIMEOUT)
            .min(default_timeout)
            .max(BATCH_INTERVAL);
        let awaited = members.into_iter().map(|name| (name, AwaitedMember::default()));
        let retries = Retries {
            query: Zeroizing::new(query.to_vec()),
            expected: expect,
            started_at: cx.now,
            timeout,
            awaited: awaited.collect(),
            due: Vec::new(),
            retry_ids: Vec::new(),
            relays: Vec::new(),
            pause_after_early_round: None,
            rounds: 0,
            pause: cx
                .config
                .profile
                .gossip_interval
                .clamp(BATCH_INTERVAL, longest_pause),
            longest_pause,
        };

        let first = (default_timeout / ROUNDS_PER_TIMEOUT).min(2 * longest_pause);
        (retries, first.max(BATCH_INTERVAL))
    }

    /// Adds a round before the `first` regular one, and returns its delay. It keeps the query's ID: with a
    /// new one, Serf's slower gossip could deliver the original later, and run the query again after a newer
    /// one.
    pub fn add_early_round(&mut self, first: Duration) -> Duration {
        let early = first / EARLY_ROUND_DIVISOR;
        self.pause_after_early_round = Some(first - early);
        early
    }

    /// Records a response with these flags. Returns true if its sender was still awaited.
    pub fn record_response(&mut self, from: &str, flags: u32) -> bool {
        let heard = match flags & (FLAG_ACK | FLAG_RUNNING | FLAG_FINISHED) {
            FLAG_ACK if !matches!(self.expected, ExpectedResponse::Handler | ExpectedResponse::Ack) => {
                LastResponse::Ack
            }
            status if status & FLAG_RUNNING != 0 => LastResponse::Running,
            _ => return self.awaited.remove(from).is_some(),
        };
        let Some(member) = self.awaited.get_mut(from) else {
            return false;
        };
        member.last_response = heard;
        member.unanswered_retries = 0;
        true
    }

    /// Sends no further retry.
    pub fn stop(&mut self) {
        self.timeout = Duration::ZERO;
    }

    /// Returns true if no response is missing.
    pub fn is_complete(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Returns true if a retry of the query has used this ID.
    pub fn has_retry_id(&self, id: u32) -> bool {
        self.retry_ids.contains(&id)
    }

    /// Sends the retries that are due. `clock` is the time of the query clock. Returns the time until the next
    /// call, or `None` if no further round is needed.
    pub fn send(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        clock: u64,
        budget: &mut RetryBudget,
    ) -> Option<Duration> {
        if cx.now.since(self.started_at) >= self.timeout {
            return None;
        }

        if budget.batch_end.is_none_or(|until| until <= cx.now) {
            budget.batch_end = Some(cx.now + BATCH_INTERVAL);
            budget.remaining = RETRIES_PER_BATCH;
        }
        if self.due.is_empty() {
            self.begin_round(cx, members);
        }

        while budget.remaining > 0
            && let Some(name) = self.due.pop()
        {
            let member = members.find(&name).filter(|(_, entry)| !entry.is_gone());
            if let Some((_, entry)) = member {
                budget.remaining = budget
                    .remaining
                    .saturating_sub(self.resend_to(cx, &entry.facts, clock));
            }
        }

        if !self.due.is_empty() {
            return budget.batch_end.map(|until| until.since(cx.now));
        }
        if let Some(pause) = self.pause_after_early_round.take() {
            return (!self.is_complete()).then_some(pause);
        }
        let pause = self.pause;
        self.pause = (pause + pause / 2).min(self.longest_pause);
        (!self.is_complete()).then_some(pause)
    }

    fn begin_round(&mut self, cx: &mut Context, members: &MemberList) {
        let is_report = matches!(
            self.expected,
            ExpectedResponse::Report | ExpectedResponse::Results
        );
        if is_report {
            self.awaited
                .retain(|_, member| member.retries_since_ack < REPORT_RETRIES_AFTER_ACK);
        }

        // A member that has responded to the last retry is reachable and busy, so only the slowest rounds
        // include it.
        let is_for_all = is_report || self.rounds == 0 || self.pause == self.longest_pause;
        let is_due = |member: &AwaitedMember| is_for_all || member.unanswered_retries > 0;
        let due = self.awaited.iter().filter(|(_, member)| is_due(member));
        self.due = due.map(|(name, _)| Arc::clone(name)).collect();

        if self.pause_after_early_round.is_some() {
            return;
        }
        self.rounds += 1;
        if self.expected != ExpectedResponse::Handler {
            self.retry_ids.push(cx.rng.random_range(0..1 << 31));
        }

        if self.relays.is_empty() && self.awaited.values().any(|member| member.unanswered_retries > 0) {
            let able = members.iter().filter(|entry| can_relay(cx, entry));
            self.relays = able.map(|entry| Arc::clone(&entry.facts)).collect();
            self.relays.shuffle(&mut cx.rng);
            for (place, member) in self.awaited.values_mut().enumerate() {
                member.next_relay = place * MAX_RELAYS_PER_ROUND;
            }
        }
    }

    /// Resends the query to one member, directly and through relays. Returns the number of copies.
    fn resend_to(&mut self, cx: &mut Context, to: &Facts, clock: u64) -> usize {
        let Some(mut member) = self.awaited.get(&to.name).copied() else {
            return 0;
        };
        let relays = self.pick_relays(&mut member, to);
        let Ok(SerfMessage::Query(original)) = SerfMessage::decode(&self.query) else {
            return 0;
        };

        let age = cx.now.since(self.started_at);
        let retry = Retry {
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            id: original.id,
            ltime: original.ltime,
            via: "",
        };
        // This node's address may have changed since the query began.
        let own = cx.facts.addr;
        let query = SerfMessage::Query(Query {
            addr: own.as_bytes(),
            port: cx.facts.port,
            ..self.retry_for(&member, original, clock, age)
        });
        let encode = |via| {
            let mut message = user_message(&query);
            Retry { via, ..retry }.add_to(&mut message, 2);
            message
        };
        let relayed = |message: &[u8]| relay_message((&to.addr, to.port), &to.name, &message[1..]);

        let direct = encode("");
        let relay = Some(relayed(&direct));
        cx.send_by_datagram_or_stream(to.socket(), direct);
        let name = Arc::clone(&to.name);
        cx.swim_requests.push_back(SwimRequest::Help { to: name, relay });
        for relay in &relays {
            cx.send_by_datagram_or_stream(relay.socket(), relayed(&encode(&relay.name)));
        }

        member.clock_at_last_retry = clock;
        member.retries_since_ack += u32::from(match self.expected {
            // Lost packets must not make a member look like an old version, so each retry needs a new acknowledgement.
            ExpectedResponse::Results => {
                member.last_response != LastResponse::Nothing && member.unanswered_retries == 0
            }
            _ => member.last_response == LastResponse::Ack,
        });
        member.unanswered_retries += u32::from(self.pause_after_early_round.is_none());
        self.awaited.insert(Arc::clone(&to.name), member);
        1 + relays.len()
    }

    /// Builds the retry of the query for this member.
    fn retry_for<'a>(
        &self,
        member: &AwaitedMember,
        original: Query<'a>,
        clock: u64,
        age: Duration,
    ) -> Query<'a> {
        let left = self.timeout.saturating_sub(age);
        let mut query = Query {
            flags: original.flags | FLAG_NO_BROADCAST,
            timeout_ns: i64::try_from(left.as_nanos()).unwrap_or(i64::MAX),
            relay_factor: 0,
            ..original
        };

        if let Some(&alias) = self.retry_ids.last() {
            let is_refusing = member.last_response == LastResponse::Nothing
                && member.unanswered_retries >= MISSES_BEFORE_NEW_LTIME
                && member.clock_at_last_retry == clock;
            query.ltime = clock.saturating_sub(u64::from(!is_refusing));
            query.id = alias;
        } else if member.last_response == LastResponse::Running && self.expected == ExpectedResponse::Handler
        {
            // The member already has the query, so a ping that refers to it is enough.
            query.name = PING_QUERY;
            query.payload = &[];
            query.filters.clear();
        }
        query
    }

    /// Picks one relay for each unanswered retry, and different ones in each round. A relay that has not
    /// responded itself is used only if no other is found.
    fn pick_relays(&self, member: &mut AwaitedMember, to: &Facts) -> Vec<Arc<Facts>> {
        const MAX_CANDIDATES: usize = 32;
        let is_silent = |relay: &Facts| {
            self.awaited
                .get(&relay.name)
                .is_some_and(|it| it.unanswered_retries > 0)
        };
        let wanted = MAX_RELAYS_PER_ROUND.min(member.unanswered_retries as usize);

        let mut picked = Vec::new();
        let mut fallback = None;
        for _ in 0..self.relays.len().min(MAX_CANDIDATES) {
            if picked.len() == wanted {
                break;
            }
            let relay = &self.relays[member.next_relay % self.relays.len()];
            member.next_relay += 1;
            if !is_silent(relay) {
                picked.push(Arc::clone(relay));
            } else if relay.name != to.name {
                fallback = fallback.or(Some(relay));
            }
        }

        if picked.is_empty() {
            picked.extend(fallback.cloned());
        }
        picked
    }
}
