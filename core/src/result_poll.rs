//! Decides when to ask each member for its result of a user event (docs/internals/event-results.md#asking-the-members).
//!
//! A member whose handlers have not finished *holds* its answer for a moment, and sends it as soon as they have. So the
//! first requests follow each other without a pause. Later, the pauses grow with the time since the start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::swim::profile::Profile;
use crate::time::Time;

/// The number of requests that may be unanswered. Their answers must fit the receive buffer of the socket.
const REQUESTS_MAX: usize = 128;

/// A result is noticed at most this fraction of the waiting time late.
const BACKOFF_DIVISOR: u32 = 4;

const PAUSE_MAX: Duration = Duration::from_secs(10);

/// The default query timeout of a small cluster, divided by this, is half the time until a query's first retry.
const HOLD_DIVISOR: u32 = 16;

/// The members that are to be asked, or are being asked.
#[derive(Debug)]
pub struct ResultPoll {
    started_at: Time,
    hold: Duration,
    queue: BTreeSet<(Time, Arc<str>)>,
    /// When each member in the queue is due.
    due_at: BTreeMap<Arc<str>, Time>,
    unanswered: BTreeSet<Arc<str>>,
}

impl ResultPoll {
    /// A poll that begins now, without members.
    pub fn new(now: Time, profile: &Profile) -> ResultPoll {
        ResultPoll {
            started_at: now,
            hold: profile
                .gossip_interval
                .saturating_mul(profile.serf.query_timeout_mult)
                / HOLD_DIVISOR,
            queue: BTreeSet::new(),
            due_at: BTreeMap::new(),
            unanswered: BTreeSet::new(),
        }
    }

    /// How long a member may hold its answer.
    pub fn hold(&self) -> Duration {
        self.hold
    }

    /// Asks a member as soon as possible, unless it is being asked.
    pub fn add(&mut self, now: Time, member: Arc<str>) {
        if !self.unanswered.contains(&member) {
            self.schedule(now, member);
        }
    }

    /// Notes that a request has ended. With `asks_again`, the member is due after a pause.
    pub fn handle_reply(&mut self, now: Time, member: Arc<str>, asks_again: bool) {
        self.unanswered.remove(&member);
        if asks_again {
            let pause = (now.since(self.started_at) / BACKOFF_DIVISOR).saturating_sub(self.hold);
            self.schedule(now + pause.min(PAUSE_MAX), member);
        }
    }

    /// The next member to ask now. Call [`ResultPoll::handle_reply`] for each.
    pub fn poll_request(&mut self, now: Time) -> Option<Arc<str>> {
        if self.deadline()? > now {
            return None;
        }
        let (_, member) = self.queue.pop_first()?;
        self.due_at.remove(&member);
        self.unanswered.insert(Arc::clone(&member));
        Some(member)
    }

    /// The time at which the next request is due; `None` if there is none, or it must wait for a reply.
    pub fn deadline(&self) -> Option<Time> {
        let (first, _) = self.queue.first()?;
        (self.unanswered.len() < REQUESTS_MAX).then_some(*first)
    }

    /// Returns true if no member is due or being asked.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.unanswered.is_empty()
    }

    fn schedule(&mut self, at: Time, member: Arc<str>) {
        if let Some(earlier) = self.due_at.insert(Arc::clone(&member), at) {
            self.queue.remove(&(earlier, Arc::clone(&member)));
        }
        self.queue.insert((at, member));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn pauses_begin_after_four_holds_and_grow_to_ten_seconds() {
        for (answered, due) in [(500, 500), (2000, 2000), (10_000, 12_000), (100_000, 110_000)] {
            let mut poll = ResultPoll::new(at(0), &Profile::builtin("wan").unwrap());
            poll.add(at(0), "a".into());
            let member = poll.poll_request(at(0)).unwrap();
            poll.handle_reply(at(answered), member, true);
            assert_eq!(poll.poll_request(at(due - 1)), None);
            assert!(poll.poll_request(at(due)).is_some(), "{answered}");
        }
    }

    #[test]
    fn a_member_is_asked_once_at_a_time_and_at_once_if_it_is_added_again() {
        let mut poll = ResultPoll::new(at(0), &Profile::builtin("wan").unwrap());
        poll.add(at(0), "a".into());
        let member = poll.poll_request(at(0)).unwrap();
        poll.add(at(0), "a".into());
        assert_eq!(poll.deadline(), None);

        poll.handle_reply(at(60_000), member, true);
        poll.add(at(60_001), "a".into());
        let member = poll.poll_request(at(60_001)).unwrap();
        assert!(!poll.is_idle());
        poll.handle_reply(at(60_002), member, false);
        assert!(poll.is_idle());
    }

    #[test]
    fn further_members_wait_for_a_reply() {
        let mut poll = ResultPoll::new(at(0), &Profile::builtin("lan").unwrap());
        for number in 0..200 {
            poll.add(at(0), number.to_string().into());
        }
        assert_eq!(std::iter::from_fn(|| poll.poll_request(at(0))).count(), 128);
        poll.handle_reply(at(1), "0".into(), false);
        assert_eq!(std::iter::from_fn(|| poll.poll_request(at(1))).count(), 1);
    }
}
