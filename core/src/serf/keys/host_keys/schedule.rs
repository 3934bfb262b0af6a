//! Schedules and rate-limits the requests for members' host keys.
//!
//! The rate limit is a token bucket. Each request costs one credit; credit grows slowly with time, and
//! quickly with answers from idle members. So a single new host queries a stable cluster at the highest rate.
//! In a mass start, hosts answer that they are busy, and then piggyback their requests on probes, which needs
//! no extra packets.
//!
//! A *mass start* is many hosts starting at once. *Statements* are numbered messages of this host for all
//! others, such as revocations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::answer::HostKeyAnswer;
use crate::serf::QueryKey;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::time::Time;
use crate::timers::Backoff;

/// The pause before a request is repeated. It doubles with each further try, up to the limit.
pub(super) const INITIAL_BACKOFF: Duration = Duration::from_secs(3);
const MAX_BACKOFF: Duration = Duration::from_secs(6 * 3600);

/// The first request gets a random delay of up to this time multiplied by the cluster size, because all
/// members ask a new host. The delay also keeps hosts that start in sequence busy for long enough to detect a
/// mass start.
const JITTER_PER_MEMBER: Duration = Duration::from_millis(100);
const MAX_JITTER: Duration = Duration::from_secs(30);

/// The shortest time between two requests.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// The time that earns one credit. It limits the rate of a mass start.
const CREDIT_INTERVAL: Duration = Duration::from_millis(500);

/// The capacity of the token bucket. It sustains 100 requests a second at a round trip of 300 ms.
const MAX_CREDIT: u32 = 32;

/// A node reports that it is busy if more members than this wait for their first request.
const BUSY_THRESHOLD: usize = 16;

/// Each busy answer adds this much time to `busy_until`. A backlog of [`MASS_START_BUSY_ANSWERS`] indicates a mass start.
const BUSY_ANSWER_LIFETIME: Duration = Duration::from_secs(5);
const MASS_START_BUSY_ANSWERS: u32 = 4;

/// The longest time for which a request waits to be piggybacked on a probe.
const PROBE_WAIT_MAX: Duration = Duration::from_secs(600);

/// After this many requests without an ack, packet loss is an unlikely cause, so a new Lamport time is tried.
const TRIES_BEFORE_NEW_LTIME: u32 = 3;

/// The pending requests by member, and their rate limit.
#[derive(Debug)]
pub(super) struct Schedule {
    tasks: BTreeMap<Arc<str>, Task>,
    /// The tasks by due time. The task of a failed or left member is not queued until the member is back.
    queue: BTreeSet<(Time, Arc<str>)>,
    /// The number of queued tasks whose first request has not been sent.
    unsent_first_requests: usize,
    /// The number of tokens in the bucket.
    credit: u32,
    /// The time of the last refill of the token bucket.
    credited_until: Time,
    last_sent: Time,
    /// A leaky bucket of busy answers: each one moves this time further into the future.
    busy_until: Time,
}

/// The retry state of the requests to one member.
#[derive(Debug, Default)]
struct Task {
    due: Option<Time>,
    tries: u32,
    /// The ID of the unanswered request, and whether it was acknowledged.
    outstanding: Option<(QueryKey, bool)>,
    /// The number of requests that were acknowledged since the last answer.
    acks: u32,
    /// True if the member's key is known, and it only has to confirm the delivery of statements.
    awaits_delivery: bool,
    /// True if the first request has been deferred to be piggybacked on a probe.
    is_deferred_to_probe: bool,
}

impl Schedule {
    pub fn new(now: Time) -> Schedule {
        Schedule {
            tasks: BTreeMap::new(),
            queue: BTreeSet::new(),
            unsent_first_requests: 0,
            credit: MAX_CREDIT,
            credited_until: now,
            last_sent: now,
            busy_until: now,
        }
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.tasks.contains_key(name)
    }

    /// Returns true if this node has a backlog of requests, or sees a mass start. Its answers report that.
    pub fn is_busy(&self, now: Time) -> bool {
        self.unsent_first_requests > BUSY_THRESHOLD || self.is_mass_start(now)
    }

    fn is_mass_start(&self, now: Time) -> bool {
        self.busy_until > now + BUSY_ANSWER_LIFETIME * (MASS_START_BUSY_ANSWERS - 1)
    }

    /// Returns true if the first request to this member is scheduled, but not sent yet.
    pub fn awaits_first_request(&self, name: &str) -> bool {
        let task = self.tasks.get(name);
        task.is_some_and(|task| task.tries == 0 && task.due.is_some())
    }

    /// The Lamport time for the next request to a member. It is normally one that was already used, which
    /// advances no clock. A member that stays silent gets a new one, because Serf with a snapshot rejects
    /// times before its start.
    pub fn next_request_ltime(&self, name: &str, clock: u64) -> u64 {
        let is_silent = |task: &Task| {
            task.tries >= TRIES_BEFORE_NEW_LTIME && task.acks == 0 && task.outstanding.is_some()
        };
        if self.tasks.get(name).is_some_and(is_silent) {
            clock
        } else {
            clock - 1
        }
    }

    /// Schedules a first request to a member, unless one is due soon.
    pub fn add(&mut self, cx: &mut Context, members: &MemberList, name: &Arc<str>) {
        if self.awaits_first_request(name) && !self.tasks[name].is_deferred_to_probe {
            return;
        }
        self.remove(name);
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        let spread = JITTER_PER_MEMBER.saturating_mul(count).min(MAX_JITTER);
        self.tasks.insert(Arc::clone(name), Task::default());
        self.set_due(name, Some(cx.now + spread.mul_f64(cx.rng.random())));
    }

    /// Resets the backoff of a member whose next request is far off, because the member has just proved
    /// reachable.
    pub fn reset_long_backoff(&mut self, cx: &mut Context, members: &MemberList, name: &Arc<str>) {
        let task = self
            .tasks
            .get(name)
            .filter(|task| task.outstanding.is_some() || task.tries == u32::MAX);
        if task.is_some_and(|task| task.due > Some(cx.now + MAX_JITTER)) {
            self.add(cx, members, name);
        }
    }

    pub fn remove(&mut self, name: &str) {
        self.set_due(name, None);
        self.tasks.remove(name);
    }

    pub fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        let dropped: Vec<Arc<str>> = self.tasks.keys().filter(|name| !keeps(name)).cloned().collect();
        for name in &dropped {
            self.remove(name);
        }
    }

    pub fn next_deadline(&self) -> Option<Time> {
        let (due, _) = self.queue.first()?;
        let allowed = match self.credit {
            0 => self.credited_until + CREDIT_INTERVAL,
            _ => Time::ZERO,
        };
        Some((*due).max(allowed).max(self.last_sent + MIN_REQUEST_INTERVAL))
    }

    /// Dequeues the next member that is due, if the rate limit allows. Also returns how many requests it has
    /// acknowledged without answering.
    pub fn pop_due(&mut self, now: Time) -> Option<(Arc<str>, u32)> {
        self.next_deadline().filter(|deadline| *deadline <= now)?;
        let earned = now.since(self.credited_until).as_nanos() / CREDIT_INTERVAL.as_nanos();
        if earned > 0 {
            self.credited_until = now;
            self.add_credit(u32::try_from(earned).unwrap_or(MAX_CREDIT));
        }
        let name = Arc::clone(&self.queue.first()?.1);
        self.set_due(&name, None);
        let acks = self.tasks.get(&name)?.acks;
        Some((name, acks))
    }

    /// During a mass start, defers the first request to a member from [`Schedule::pop_due`], so that it can
    /// be piggybacked on a probe. Returns true if the request is deferred.
    pub fn defer_to_probe(&mut self, now: Time, name: &str) -> bool {
        let is_crowded = self.is_mass_start(now);
        let is_new = |task: &&mut Task| is_crowded && task.tries == 0 && !task.is_deferred_to_probe;
        let Some(task) = self.tasks.get_mut(name).filter(is_new) else {
            return false;
        };
        task.is_deferred_to_probe = true;
        self.set_due(name, Some(now + PROBE_WAIT_MAX));
        true
    }

    /// Charges the rate limit for a request that was sent in a packet of its own.
    pub fn spend_credit(&mut self, now: Time) {
        self.credit = self.credit.saturating_sub(1);
        self.last_sent = now;
    }

    /// Records a sent request, and schedules its retry.
    pub fn record_sent(&mut self, now: Time, name: &str, request: QueryKey) {
        self.set_due(name, None);
        let Some(task) = self.tasks.get_mut(name) else {
            return;
        };
        let pause = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).pause(task.tries);
        task.tries = task.tries.saturating_add(1);
        task.outstanding = Some((request, false));
        self.set_due(name, Some(now + pause));
    }

    pub fn is_outstanding(&self, name: &str, request: QueryKey) -> bool {
        let open = self.tasks.get(name).and_then(|task| task.outstanding);
        open.is_some_and(|(open, _)| open == request)
    }

    /// Counts an ack, which only members without the exchange send, such as Serf. It refunds the request's credit: the
    /// more such members a cluster has, the fewer members send requests at this rate.
    pub fn record_ack(&mut self, name: &str) {
        if let Some(task) = self.tasks.get_mut(name)
            && let Some((_, is_acked @ false)) = &mut task.outstanding
        {
            *is_acked = true;
            task.acks += 1;
            self.add_credit(1);
        }
    }

    pub fn record_answer(&mut self, now: Time, name: &str, answer: &HostKeyAnswer) {
        if let Some(task) = self.tasks.get_mut(name) {
            task.outstanding = None;
            task.acks = 0;
            task.awaits_delivery = false;
        }
        if answer.is_busy {
            self.busy_until = self
                .busy_until
                .clamp(now, now + BUSY_ANSWER_LIFETIME * MASS_START_BUSY_ANSWERS)
                + BUSY_ANSWER_LIFETIME;
        } else if answer.accepts_statements {
            self.add_credit(2);
        }
    }

    /// Keeps the task of a member that lacks statements. One that cannot receive them gets the longest
    /// backoff.
    pub fn await_delivery(&mut self, now: Time, name: &str, takes_statements: bool) {
        let Some(task) = self.tasks.get_mut(name) else {
            return;
        };
        task.awaits_delivery = true;
        if !takes_statements {
            task.tries = u32::MAX;
            self.set_due(name, Some(now + MAX_BACKOFF));
        }
    }

    /// Drops the task of a member that has all statements, unless its key still has to be checked.
    pub fn end_delivery(&mut self, name: &str) {
        if self.tasks.get(name).is_some_and(|task| task.awaits_delivery) {
            self.remove(name);
        }
    }

    fn add_credit(&mut self, credit: u32) {
        self.credit = self.credit.saturating_add(credit).min(MAX_CREDIT);
    }

    fn set_due(&mut self, name: &str, due: Option<Time>) {
        let Some(name) = self.tasks.get_key_value(name).map(|(name, _)| Arc::clone(name)) else {
            return;
        };
        let Some(task) = self.tasks.get_mut(&name) else {
            return;
        };
        let is_untried = usize::from(task.tries == 0);
        if let Some(old) = std::mem::replace(&mut task.due, due) {
            self.queue.remove(&(old, Arc::clone(&name)));
            self.unsent_first_requests -= is_untried;
        }
        if let Some(due) = due {
            self.queue.insert((due, name));
            self.unsent_first_requests += is_untried;
        }
    }
}
