//! Resends this node's queries to members that have not responded (docs/internals/protocol.md#retries).
//!
//! The asker knows which members match the query. Once gossip has had its time, it sends the query straight to
//! those that are still silent, in rounds with growing pauses. A member that stays silent also gets copies through
//! other members, and responds on the same path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use zeroize::Zeroizing;

use crate::serf::Ask;
use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::serf::responses::{PING_QUERY, can_relay, wrap};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::retry::{FLAG_FINISHED, FLAG_RUNNING, Retry};
use crate::wire::{FLAG_ACK, FLAG_NO_BROADCAST, Query, SerfMessage};

/// The most relays that get a copy for one member in one round.
const RELAYS: usize = 3;

/// The number of retries of all queries that leave within [`BATCH_INTERVAL`]. Their responses must fit the
/// receive buffer of this node's socket.
const BATCH: usize = 128;
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// The first round begins after this fraction of the default timeout. The longest pause between two rounds is the
/// same fraction of the query's own timeout.
const ROUNDS_PER_TIMEOUT: u32 = 8;

/// An early round begins after this fraction of the time until the first regular one.
const EARLY_ROUND_DIVISOR: u32 = 4;

/// The number of times that a report is requested again from a member that only acknowledges. Such a member runs
/// Serf, or an older release whose answer was lost.
const REPORT_REPEATS: u32 = 2;

/// The number of unanswered retries after which an internal query gets a Lamport time that the member has not
/// seen. A restarted Serf refuses all earlier times, and an older release takes only 4,096 IDs for each.
const MISSES_BEFORE_NEW_TIME: u32 = 2;

/// What the asker waits for. It decides how Serf and older releases are asked again: they drop a known ID, so
/// only queries that may run twice get a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expect {
    /// An answer, if the member has a handler. The query must not run twice.
    Handler,
    /// Only the acknowledgement of a ping.
    Ack,
    /// A report, which Serf does not send.
    Report,
    /// The answer to another internal query.
    Answer,
}

/// A member whose response is incomplete.
#[derive(Clone, Copy, Debug, Default)]
struct Awaited {
    heard: Heard,
    /// The number of regular retries since the member last responded.
    misses: u32,
    /// The number of retries since its first plain acknowledgement.
    repeats: u32,
    /// The place of its next relay in [`Retries::relays`].
    next_relay: usize,
    /// The query clock at the last retry. If it has moved since, the member may accept a time that is already used.
    clock: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Heard {
    #[default]
    Nothing,
    /// An acknowledgement without a status, as from Serf and older releases.
    Ack,
    Running,
}

/// Limits the rate of all retries of this node.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// The end of the current batch.
    until: Option<Time>,
    left: usize,
}

/// The retries of one query.
pub(super) struct Retries {
    /// The encoded query. It may contain a key.
    query: Zeroizing<Vec<u8>>,
    expect: Expect,
    started: Time,
    timeout: Duration,
    awaited: BTreeMap<Arc<str>, Awaited>,
    /// The members that are still to be asked in this round.
    due: Vec<Arc<str>>,
    /// The IDs under which the rounds have repeated an internal query, the current one last.
    aliases: Vec<u32>,
    /// The members that can relay, in random order. Filled when the first relay is needed.
    relays: Vec<Arc<Facts>>,
    /// The pause after the early round, until that round is over.
    early_pause: Option<Duration>,
    /// The number of regular rounds.
    rounds: u32,
    pause: Duration,
    longest_pause: Duration,
}

impl std::fmt::Debug for Retries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut retries = f.debug_struct("Retries");
        retries.field("awaited", &self.awaited).finish_non_exhaustive()
    }
}

impl Retries {
    /// Awaits the responses of `members` to an encoded query. Also returns the time until the first round.
    pub fn new(
        cx: &Context,
        query: &[u8],
        expect: Expect,
        members: Vec<Arc<str>>,
        (timeout, default_timeout): (Duration, Duration),
    ) -> (Retries, Duration) {
        let longest_pause = (timeout / ROUNDS_PER_TIMEOUT)
            .min(default_timeout)
            .max(BATCH_INTERVAL);
        let awaited = members.into_iter().map(|name| (name, Awaited::default()));
        let retries = Retries {
            query: Zeroizing::new(query.to_vec()),
            expect,
            started: cx.now,
            timeout,
            awaited: awaited.collect(),
            due: Vec::new(),
            aliases: Vec::new(),
            relays: Vec::new(),
            early_pause: None,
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

    /// Adds a round before the `first` regular one, and returns the time until it. It keeps the query's ID, because
    /// Serf's slower gossip may still be under way, and would otherwise run the query again after a later one.
    pub fn add_early_round(&mut self, first: Duration) -> Duration {
        let early = first / EARLY_ROUND_DIVISOR;
        self.early_pause = Some(first - early);
        early
    }

    /// Notes a response with these flags. Returns true if its sender was awaited.
    pub fn note_response(&mut self, from: &str, flags: u32) -> bool {
        let heard = match flags & (FLAG_ACK | FLAG_RUNNING | FLAG_FINISHED) {
            FLAG_ACK if matches!(self.expect, Expect::Report | Expect::Answer) => Heard::Ack,
            status if status & FLAG_RUNNING != 0 => Heard::Running,
            _ => return self.awaited.remove(from).is_some(),
        };
        let Some(member) = self.awaited.get_mut(from) else {
            return false;
        };
        member.heard = heard;
        member.misses = 0;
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

    /// Returns true if the query was repeated under this ID.
    pub fn has_alias(&self, id: u32) -> bool {
        self.aliases.contains(&id)
    }

    /// Sends the retries that are due. `clock` is the time of the query clock. Returns the time until the next
    /// call, or `None` if no further round is needed.
    pub fn send(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        clock: u64,
        budget: &mut Budget,
    ) -> Option<Duration> {
        if cx.now.since(self.started) >= self.timeout {
            return None;
        }
        if budget.until.is_none_or(|until| until <= cx.now) {
            budget.until = Some(cx.now + BATCH_INTERVAL);
            budget.left = BATCH;
        }
        if self.due.is_empty() {
            self.begin_round(cx, members);
        }
        while budget.left > 0
            && let Some(name) = self.due.pop()
        {
            let member = members.find(&name).filter(|(_, entry)| !entry.is_gone());
            if let Some((_, entry)) = member {
                budget.left = budget.left.saturating_sub(self.ask(cx, &entry.facts, clock));
            }
        }
        if !self.due.is_empty() {
            return budget.until.map(|until| until.since(cx.now));
        }
        if let Some(pause) = self.early_pause.take() {
            return (!self.is_complete()).then_some(pause);
        }
        let pause = self.pause;
        self.pause = (pause + pause / 2).min(self.longest_pause);
        (!self.is_complete()).then_some(pause)
    }

    fn begin_round(&mut self, cx: &mut Context, members: &MemberList) {
        let is_report = self.expect == Expect::Report;
        if is_report {
            self.awaited.retain(|_, member| member.repeats < REPORT_REPEATS);
        }
        // A member that has responded to the last retry is reachable and busy, so it sits out the fast rounds.
        let is_for_all = is_report || self.rounds == 0 || self.pause == self.longest_pause;
        let is_due = |member: &Awaited| is_for_all || member.misses > 0;
        let due = self.awaited.iter().filter(|(_, member)| is_due(member));
        self.due = due.map(|(name, _)| Arc::clone(name)).collect();
        if self.early_pause.is_some() {
            return;
        }
        self.rounds += 1;
        if self.expect != Expect::Handler {
            self.aliases.push(cx.rng.random_range(0..1 << 31));
        }
        if self.relays.is_empty() && self.awaited.values().any(|member| member.misses > 0) {
            let able = members.iter().filter(|entry| can_relay(cx, entry));
            self.relays = able.map(|entry| Arc::clone(&entry.facts)).collect();
            self.relays.shuffle(&mut cx.rng);
            for (place, member) in self.awaited.values_mut().enumerate() {
                member.next_relay = place * RELAYS;
            }
        }
    }

    /// Repeats the query for one member. Returns the number of copies.
    fn ask(&mut self, cx: &mut Context, to: &Facts, clock: u64) -> usize {
        let Some(mut member) = self.awaited.get(&to.name).copied() else {
            return 0;
        };
        let relays = self.pick_relays(&mut member, to);
        let Ok(SerfMessage::Query(original)) = SerfMessage::decode(&self.query) else {
            return 0;
        };
        let age = cx.now.since(self.started);
        let retry = Retry {
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            id: original.id,
            ltime: original.ltime,
            via: "",
        };
        // This node may have moved since the query began.
        let own = cx.facts.addr;
        let query = SerfMessage::Query(Query {
            addr: own.as_bytes(),
            port: cx.facts.port,
            ..self.copy_for(&member, original, clock, age)
        });
        let encode = |via| {
            let mut message = user_message(&query);
            Retry { via, ..retry }.add_to(&mut message, 2);
            message
        };
        let relayed = |message: &[u8]| wrap((&to.addr, to.port), &to.name, &message[1..]);
        let direct = encode("");
        let relay = Some(relayed(&direct));
        cx.send_any_size(to.socket(), direct);
        let name = Arc::clone(&to.name);
        cx.asks.push_back(Ask::Help { to: name, relay });
        for relay in &relays {
            cx.send_any_size(relay.socket(), relayed(&encode(&relay.name)));
        }
        member.clock = clock;
        member.misses += u32::from(self.early_pause.is_none());
        member.repeats += u32::from(member.heard == Heard::Ack);
        self.awaited.insert(Arc::clone(&to.name), member);
        1 + relays.len()
    }

    /// The query as it is repeated for this member.
    fn copy_for<'a>(&self, member: &Awaited, original: Query<'a>, clock: u64, age: Duration) -> Query<'a> {
        let left = self.timeout.saturating_sub(age);
        let mut query = Query {
            flags: original.flags | FLAG_NO_BROADCAST,
            timeout_ns: i64::try_from(left.as_nanos()).unwrap_or(i64::MAX),
            relay_factor: 0,
            ..original
        };
        if let Some(&alias) = self.aliases.last() {
            let is_refusing = member.heard == Heard::Nothing
                && member.misses >= MISSES_BEFORE_NEW_TIME
                && member.clock == clock;
            query.ltime = clock.saturating_sub(u64::from(!is_refusing));
            query.id = alias;
        } else if member.heard == Heard::Running && self.expect == Expect::Handler {
            // The member has the query, so its key is enough.
            query.name = PING_QUERY;
            query.payload = &[];
            query.filters.clear();
        }
        query
    }

    /// One relay for each unanswered retry, and other ones in each round. Members that are silent themselves are
    /// passed over, unless there are hardly any others.
    fn pick_relays(&self, member: &mut Awaited, to: &Facts) -> Vec<Arc<Facts>> {
        const SEARCH: usize = 32;
        let is_silent = |relay: &Facts| self.awaited.get(&relay.name).is_some_and(|it| it.misses > 0);
        let wanted = RELAYS.min(member.misses as usize);
        let mut picked = Vec::new();
        let mut fallback = None;
        for _ in 0..self.relays.len().min(SEARCH) {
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
