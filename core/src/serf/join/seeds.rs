//! Decides when to resolve the names of the seeds, and when to repeat a failed join.
//!
//! The SWIM and Serf layers forget failed members after a while. After a longer partition, the two sides know
//! nothing of each other, and only the seeds can reconnect them. That is why the names are resolved for as
//! long as the node runs, even while it has other members.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::serf::types::{RetryJoin, Seeds};
use crate::time::Time;

/// The number of look-ups in each reconnect interval while a seed is not a member.
const LOOKUPS_PER_INTERVAL_IF_MISSING: u32 = 3;

/// The next step of the dialer for the seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedStep {
    /// Resolve [`SeedSchedule::names`], to check that all seeds are members.
    LookUp,
    /// Resolve [`SeedSchedule::names`], for another attempt of `-retry-join`.
    RetryJoin,
    /// Like `RetryJoin`, but without logging: at the last look-up, the names resolved only to this node.
    RetryJoinQuietly,
    /// Do nothing before this time; `None` means that there is nothing to do.
    Wait(Option<Time>),
}

/// The seeds, and the time of the next look-up.
#[derive(Debug)]
pub struct SeedSchedule {
    names: Vec<Arc<str>>,
    retry: Option<RetryJoinState>,
    /// The time of the next look-up; `None` while a look-up or a join is under way.
    next_lookup: Option<Time>,
    reconnect_interval: Duration,
    rng: Xoshiro256PlusPlus,
}

/// The join that `-retry-join` repeats until a seed answers.
#[derive(Debug)]
struct RetryJoinState {
    names: Vec<Arc<str>>,
    join: RetryJoin,
    /// The number of failed attempts.
    failures: u64,
    /// True if the last look-up returned only this node's own address.
    resolved_to_self: bool,
    /// True if the host's addresses have changed during the current attempt, so that a failure is retried at
    /// once.
    skips_next_pause: bool,
}

impl SeedSchedule {
    /// Starts without seeds. `interval` is the profile's reconnect interval.
    pub fn new(interval: Duration, seed: u64) -> SeedSchedule {
        SeedSchedule {
            names: Vec::new(),
            retry: None,
            next_lookup: None,
            reconnect_interval: interval,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Replaces the seeds, and schedules the first look-up.
    pub fn set_seeds(&mut self, now: Time, seeds: Seeds) {
        let shared = |names: &[String]| -> Vec<Arc<str>> {
            names.iter().map(|name| Arc::from(name.as_str())).collect()
        };
        self.names = shared(&seeds.joined);
        self.retry = seeds
            .retry
            .filter(|join| !join.names.is_empty())
            .map(|join| RetryJoinState {
                names: shared(&join.names),
                join,
                failures: 0,
                resolved_to_self: false,
                skips_next_pause: false,
            });

        match &self.retry {
            Some(retry) => {
                self.names.extend(retry.names.iter().cloned());
                self.next_lookup = Some(now);
            }
            None => self.schedule_next_lookup(now, true),
        }
    }

    /// Makes the next look-up due now. If an attempt is in progress and fails, it is repeated at once.
    ///
    /// Does nothing while `-retry-max` limits the attempts, because extra ones would make the agent exit early.
    pub fn look_up_now(&mut self, now: Time) {
        if let Some(retry) = &mut self.retry {
            if retry.join.max.is_some() {
                return;
            }
            retry.skips_next_pause = self.next_lookup.is_none();
        }
        self.next_lookup = self.next_lookup.map(|next| next.min(now));
    }

    /// Drops all seeds. Call this when the node leaves.
    pub fn clear(&mut self) {
        self.names.clear();
        self.retry = None;
        self.next_lookup = None;
    }

    /// The names to resolve next.
    pub fn names(&self) -> &[Arc<str>] {
        self.retry.as_ref().map_or(&self.names, |retry| &retry.names)
    }

    /// The settings of `-retry-join`, while none of its seeds has answered.
    pub fn pending_retry_join(&self) -> Option<&RetryJoin> {
        self.retry.as_ref().map(|retry| &retry.join)
    }

    /// The step that is due at `now`.
    pub fn poll(&mut self, now: Time) -> SeedStep {
        match self.next_lookup {
            Some(next) if next <= now => {
                self.next_lookup = None;
                match &self.retry {
                    Some(retry) if retry.resolved_to_self => SeedStep::RetryJoinQuietly,
                    Some(_) => SeedStep::RetryJoin,
                    None => SeedStep::LookUp,
                }
            }
            next => SeedStep::Wait(next),
        }
    }

    /// Ends `-retry-join`, and schedules the next periodic look-up. That comes sooner while a seed is
    /// `missing` from the member list, because a partition may end at any time.
    pub fn schedule_next_lookup(&mut self, now: Time, missing: bool) {
        self.retry = None;
        let pause = if missing {
            self.reconnect_interval / LOOKUPS_PER_INTERVAL_IF_MISSING
        } else {
            self.reconnect_interval
        };
        // Add jitter, so that hosts that were partitioned together do not dial together.
        let pause = pause.mul_f64(self.rng.random_range(0.5..1.5));
        self.next_lookup = (!self.names.is_empty()).then_some(now + pause);
    }

    /// Schedules the next attempt after all names have resolved to this node. That is no failure, because
    /// this node may be the first of several behind one name. Returns true if the previous look-up had
    /// another result.
    pub fn handle_resolved_to_self(&mut self, now: Time) -> bool {
        let Some(retry) = &mut self.retry else {
            return false;
        };
        self.next_lookup = Some(now + retry.join.every);
        !std::mem::replace(&mut retry.resolved_to_self, true)
    }

    /// Counts a failed attempt of `-retry-join`. Returns the pause before the next one, or `None` if the
    /// limit is reached.
    pub fn handle_failed_attempt(&mut self, now: Time) -> Option<Duration> {
        // The seeds may have been replaced during the attempt. Its failure must then not stop the agent.
        let Some(retry) = &mut self.retry else {
            return Some(self.reconnect_interval);
        };
        retry.failures += 1;
        retry.resolved_to_self = false;
        if retry.join.max.is_some_and(|max| retry.failures > max) {
            self.clear();
            return None;
        }
        let every = if std::mem::take(&mut retry.skips_next_pause) {
            Duration::ZERO
        } else {
            retry.join.every
        };
        self.next_lookup = Some(now + every);
        Some(every)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    fn seeds_with_retry_join(max: Option<u64>) -> Seeds {
        Seeds {
            joined: vec!["a".to_owned()],
            retry: Some(RetryJoin {
                names: vec!["b".to_owned()],
                every: secs(7),
                max,
            }),
        }
    }

    #[test]
    fn retry_join_repeats_at_its_interval_until_success_or_the_attempt_limit() {
        let mut now = Time::ZERO;
        for (max, works_at) in [(None, Some(50)), (Some(2), None), (Some(2), Some(3))] {
            let mut schedule = SeedSchedule::new(INTERVAL, 1);
            schedule.set_seeds(now, seeds_with_retry_join(max));

            let mut tries = 0;
            let given_up = loop {
                assert_eq!(schedule.poll(now), SeedStep::RetryJoin);
                assert_eq!(schedule.names(), [Arc::from("b")]);
                assert_eq!(schedule.poll(now), SeedStep::Wait(None), "while it is under way");
                tries += 1;
                if works_at == Some(tries) {
                    schedule.schedule_next_lookup(now, false);
                    break false;
                }
                match schedule.handle_failed_attempt(now) {
                    None => break true,
                    Some(every) => {
                        assert_eq!(every, secs(7));
                        assert_eq!(schedule.poll(now), SeedStep::Wait(Some(now + every)));
                        now += every;
                    }
                }
            };

            assert_eq!(given_up, works_at.is_none());
            assert_eq!(tries, works_at.unwrap_or(3));

            let after = schedule.poll(now + 2 * INTERVAL);
            let expected = if given_up {
                SeedStep::Wait(None)
            } else {
                SeedStep::LookUp
            };
            assert_eq!(after, expected);
            assert_eq!(schedule.names().len(), if given_up { 0 } else { 2 });
        }
    }

    #[test]
    fn address_changes_cause_extra_attempts_only_without_an_attempt_limit() {
        let now = Time::ZERO;
        for (max, expected) in [
            (Some(3), SeedStep::Wait(Some(now + secs(7)))),
            (None, SeedStep::RetryJoin),
        ] {
            let mut schedule = SeedSchedule::new(INTERVAL, 1);
            schedule.set_seeds(now, seeds_with_retry_join(max));
            assert_eq!(schedule.poll(now), SeedStep::RetryJoin);
            schedule.look_up_now(now);
            schedule.handle_failed_attempt(now);
            assert_eq!(schedule.poll(now), expected, "during an attempt");

            schedule.set_seeds(now, seeds_with_retry_join(max));
            assert_eq!(schedule.poll(now), SeedStep::RetryJoin);
            schedule.handle_failed_attempt(now);
            schedule.look_up_now(now);
            assert_eq!(schedule.poll(now), expected, "between attempts");
        }
    }

    #[test]
    fn the_attempt_limit_delays_no_look_up_after_the_first_join() {
        let now = Time::ZERO;
        let mut schedule = SeedSchedule::new(INTERVAL, 1);
        schedule.set_seeds(now, seeds_with_retry_join(Some(3)));
        schedule.schedule_next_lookup(now, false);
        schedule.look_up_now(now);
        assert_eq!(schedule.poll(now), SeedStep::LookUp);
    }

    #[test]
    fn seeds_that_resolve_to_the_node_itself_do_not_count_as_a_failed_attempt() {
        let mut schedule = SeedSchedule::new(INTERVAL, 1);
        let mut now = Time::ZERO;
        schedule.set_seeds(now, seeds_with_retry_join(Some(0)));
        assert_eq!(schedule.poll(now), SeedStep::RetryJoin);

        for look in 0..10 {
            assert_eq!(
                schedule.handle_resolved_to_self(now),
                look == 0,
                "it is news once"
            );
            now += secs(7);
            assert_eq!(schedule.poll(now), SeedStep::RetryJoinQuietly);
        }
        assert_eq!(
            schedule.handle_failed_attempt(now),
            None,
            "a failure counts as ever"
        );
    }

    #[test]
    fn seeds_are_resolved_periodically_with_jitter() {
        let looks = |seed| {
            let mut schedule = SeedSchedule::new(INTERVAL, seed);
            let joined = vec!["a".to_owned()];
            schedule.set_seeds(Time::ZERO, Seeds { joined, retry: None });
            let mut looks = vec![Time::ZERO];
            while looks.len() < 100 {
                let SeedStep::Wait(Some(next)) = schedule.poll(looks[looks.len() - 1]) else {
                    panic!("a look too early")
                };
                assert_eq!(schedule.poll(next), SeedStep::LookUp);
                schedule.schedule_next_lookup(next, false);
                looks.push(next);
            }
            looks
        };

        let (one, other) = (looks(1), looks(2));
        for (place, pair) in one.windows(2).enumerate() {
            let pause = pair[1].since(pair[0]);
            // The first look-up comes sooner, as it does while a seed is missing.
            let interval = if place == 0 {
                INTERVAL / LOOKUPS_PER_INTERVAL_IF_MISSING
            } else {
                INTERVAL
            };
            assert!(pause >= interval / 2 && pause <= interval * 3 / 2, "{pause:?}");
        }
        assert_ne!(one, other);

        let mut none = SeedSchedule::new(INTERVAL, 1);
        none.set_seeds(Time::ZERO, Seeds::default());
        assert_eq!(none.poll(Time::ZERO + INTERVAL * 2), SeedStep::Wait(None));
    }

    #[test]
    fn a_failed_join_to_since_removed_seeds_does_not_stop_the_agent() {
        let mut schedule = SeedSchedule::new(Duration::from_secs(30), 1);
        schedule.set_seeds(Time::ZERO, seeds_with_retry_join(Some(0)));
        assert_eq!(schedule.poll(Time::ZERO), SeedStep::RetryJoin);
        schedule.set_seeds(Time::ZERO, Seeds::default());
        assert!(schedule.handle_failed_attempt(Time::ZERO).is_some());
        assert_eq!(schedule.poll(Time::ZERO), SeedStep::Wait(None));
    }
}
