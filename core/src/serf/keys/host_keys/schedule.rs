//! When each member is asked for its host key.
//!
//! Each request costs one credit. Credit grows slowly with time, and quickly with answers from members that are idle.
//! So one new host asks a settled cluster at the highest rate. Hosts that start together answer that they are busy, and
//! then leave their requests to the probes, with which they cost no packet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::answer::Answer;
use crate::serf::QueryKey;
use crate::serf::context::Context;
use crate::serf::members::MemberList;
use crate::time::Time;
use crate::timers::Backoff;

/// The pause before a request is repeated. It doubles with each further try, up to the limit.
pub(super) const FIRST_PAUSE: Duration = Duration::from_secs(3);
const LONGEST_PAUSE: Duration = Duration::from_secs(6 * 3600);

/// First requests are spread over this time for each member of the cluster, because all members ask a new host. It
/// also keeps hosts that start one after the other busy for long enough that they notice each other.
const SPREAD_PER_MEMBER: Duration = Duration::from_millis(100);
const LONGEST_SPREAD: Duration = Duration::from_secs(30);

/// The shortest time between two requests.
const GAP: Duration = Duration::from_millis(5);

/// The time that earns one credit. It limits the rate of a mass start.
const CREDIT_INTERVAL: Duration = Duration::from_millis(500);

/// The most credit. It sustains 100 requests a second at a round trip of 300 ms.
const MAX_CREDIT: u32 = 32;

/// A node with more members than this to ask is busy.
const BUSY_ABOVE: usize = 16;

/// Each busy answer counts for this long. With [`CROWD`] of them, many hosts are starting.
const BUSY_FOR: Duration = Duration::from_secs(5);
const CROWD: u32 = 4;

/// The longest time for which a request waits for a probe.
const PROBE_WAIT: Duration = Duration::from_secs(600);

/// After this many requests without an ack, packet loss is unlikely to be the cause.
const TRIES_BEFORE_NEW_TIME: u32 = 3;

#[derive(Debug)]
pub(super) struct Schedule {
    tasks: BTreeMap<Arc<str>, Task>,
    /// The tasks by their time. Those of members that are gone are left out until the member is back.
    queue: BTreeSet<(Time, Arc<str>)>,
    /// The number of tasks in the queue that have had no request.
    untried: usize,
    credit: u32,
    /// The time up to which credit has been counted.
    credited: Time,
    last_sent: Time,
    /// The time until which the busy answers count, one after the other.
    busy_until: Time,
}

/// The requests to one member.
#[derive(Debug, Default)]
struct Task {
    due: Option<Time>,
    tries: u32,
    /// The last request, until it is answered, and whether it was acknowledged.
    open: Option<(QueryKey, bool)>,
    /// The number of requests that were acknowledged since the last answer.
    acks: u32,
    /// True if only the delivery of statements is left.
    awaits_delivery: bool,
    /// True if the first request was left to a probe.
    has_waited: bool,
}

impl Schedule {
    pub fn new(now: Time) -> Schedule {
        Schedule {
            tasks: BTreeMap::new(),
            queue: BTreeSet::new(),
            untried: 0,
            credit: MAX_CREDIT,
            credited: now,
            last_sent: now,
            busy_until: now,
        }
    }

    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn has(&self, name: &str) -> bool {
        self.tasks.contains_key(name)
    }

    pub fn is_busy(&self, now: Time) -> bool {
        self.untried > BUSY_ABOVE || self.is_crowded(now)
    }

    fn is_crowded(&self, now: Time) -> bool {
        self.busy_until > now + BUSY_FOR * (CROWD - 1)
    }

    /// Returns true if the first request to this member waits.
    pub fn is_untried(&self, name: &str) -> bool {
        let task = self.tasks.get(name);
        task.is_some_and(|task| task.tries == 0 && task.due.is_some())
    }

    /// The Lamport time for the next request to a member. A time that is already used advances no clock. But Serf refuses
    /// those from before its start if it has a snapshot, so a silent member gets the next one.
    pub fn ltime_for(&self, name: &str, clock: u64) -> u64 {
        let is_silent =
            |task: &Task| task.tries >= TRIES_BEFORE_NEW_TIME && task.acks == 0 && task.open.is_some();
        if self.tasks.get(name).is_some_and(is_silent) {
            clock
        } else {
            clock - 1
        }
    }

    /// Schedules a first request to a member, unless one is due soon.
    pub fn add(&mut self, cx: &mut Context, members: &MemberList, name: &Arc<str>) {
        if self.is_untried(name) && !self.tasks[name].has_waited {
            return;
        }
        self.remove(name);
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        let spread = SPREAD_PER_MEMBER.saturating_mul(count).min(LONGEST_SPREAD);
        self.tasks.insert(Arc::clone(name), Task::default());
        self.set_due(name, Some(cx.now + spread.mul_f64(cx.rng.random())));
    }

    /// Asks a member soon if it has been silent for long, and has just shown that it can answer.
    pub fn end_long_pause(&mut self, cx: &mut Context, members: &MemberList, name: &Arc<str>) {
        let task = self
            .tasks
            .get(name)
            .filter(|task| task.open.is_some() || task.tries == u32::MAX);
        if task.is_some_and(|task| task.due > Some(cx.now + LONGEST_SPREAD)) {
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
            0 => self.credited + CREDIT_INTERVAL,
            _ => Time::ZERO,
        };
        Some((*due).max(allowed).max(self.last_sent + GAP))
    }

    /// Takes the member that may be asked now out of the queue. Also returns how many requests it has only
    /// acknowledged.
    pub fn pop_due(&mut self, now: Time) -> Option<(Arc<str>, u32)> {
        self.next_deadline().filter(|deadline| *deadline <= now)?;
        let earned = now.since(self.credited).as_nanos() / CREDIT_INTERVAL.as_nanos();
        if earned > 0 {
            self.credited = now;
            self.earn(u32::try_from(earned).unwrap_or(MAX_CREDIT));
        }
        let name = Arc::clone(&self.queue.first()?.1);
        self.set_due(&name, None);
        let acks = self.tasks.get(&name)?.acks;
        Some((name, acks))
    }

    /// Lets the first request to a member from [`Schedule::pop_due`] wait for a probe, if many hosts are starting. Returns
    /// true if it waits.
    pub fn leave_to_probe(&mut self, now: Time, name: &str) -> bool {
        let is_crowded = self.is_crowded(now);
        let is_new = |task: &&mut Task| is_crowded && task.tries == 0 && !task.has_waited;
        let Some(task) = self.tasks.get_mut(name).filter(is_new) else {
            return false;
        };
        task.has_waited = true;
        self.set_due(name, Some(now + PROBE_WAIT));
        true
    }

    /// Counts a request that has taken a packet of its own.
    pub fn pay(&mut self, now: Time) {
        self.credit = self.credit.saturating_sub(1);
        self.last_sent = now;
    }

    /// Notes a request, and schedules its repetition.
    pub fn note_sent(&mut self, now: Time, name: &str, request: QueryKey) {
        self.set_due(name, None);
        let Some(task) = self.tasks.get_mut(name) else {
            return;
        };
        let pause = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE).pause(task.tries);
        task.tries = task.tries.saturating_add(1);
        task.open = Some((request, false));
        self.set_due(name, Some(now + pause));
    }

    pub fn awaits(&self, name: &str, request: QueryKey) -> bool {
        let open = self.tasks.get(name).and_then(|task| task.open);
        open.is_some_and(|(open, _)| open == request)
    }

    /// Only Serf and older versions send an ack. It returns the credit: the more of them a cluster has, the fewer
    /// members ask at this rate.
    pub fn note_ack(&mut self, name: &str) {
        if let Some(task) = self.tasks.get_mut(name)
            && let Some((_, is_acked @ false)) = &mut task.open
        {
            *is_acked = true;
            task.acks += 1;
            self.earn(1);
        }
    }

    pub fn note_answer(&mut self, now: Time, name: &str, answer: &Answer) {
        if let Some(task) = self.tasks.get_mut(name) {
            task.open = None;
            task.acks = 0;
            task.awaits_delivery = false;
        }
        if answer.is_busy {
            self.busy_until = self.busy_until.clamp(now, now + BUSY_FOR * CROWD) + BUSY_FOR;
        } else if answer.is_current {
            self.earn(2);
        }
    }

    /// Keeps the task of a member that lacks statements. One that cannot take them is seldom checked for an upgrade.
    pub fn await_delivery(&mut self, now: Time, name: &str, takes_statements: bool) {
        let Some(task) = self.tasks.get_mut(name) else {
            return;
        };
        task.awaits_delivery = true;
        if !takes_statements {
            task.tries = u32::MAX;
            self.set_due(name, Some(now + LONGEST_PAUSE));
        }
    }

    pub fn end_delivery(&mut self, name: &str) {
        if self.tasks.get(name).is_some_and(|task| task.awaits_delivery) {
            self.remove(name);
        }
    }

    fn earn(&mut self, credit: u32) {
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
            self.untried -= is_untried;
        }
        if let Some(due) = due {
            self.queue.insert((due, name));
            self.untried += is_untried;
        }
    }
}
