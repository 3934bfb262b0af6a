//! Decides when to resolve the names of the seeds, and when to repeat a failed join.
//!
//! The SWIM and Serf layers forget failed members after a while. After a longer partition, the two sides know
//! nothing of each other, and only the seeds can join them again. That is why the names are resolved for as
//! long as the node lives, even while it sees other members.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::serf::types::{RetryJoin, Seeds};
use crate::time::Time;

/// The number of look-ups in each reconnect interval while a seed is missing.
const MISSING_LOOKS: u32 = 3;

/// The next step of the dialer for the seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedStep {
    /// Resolve [`SeedWatch::names`].
    LookUp,
    /// Resolve [`SeedWatch::names`], to try `-retry-join` again.
    RetryJoin,
    /// Resolve [`SeedWatch::names`]. At the last look-up they led only to this node itself.
    LookBeyondItself,
    /// Do nothing before this time; `None` means that there is nothing to do.
    Wait(Option<Time>),
}

/// The seeds, and the time of the next look-up.
#[derive(Debug)]
pub struct SeedWatch {
    names: Vec<Arc<str>>,
    retry: Option<Retry>,
    /// The time of the next look-up; `None` while a look-up or a join is under way.
    next: Option<Time>,
    interval: Duration,
    rng: Xoshiro256PlusPlus,
}

/// The join that `-retry-join` repeats until a seed answers.
#[derive(Debug)]
struct Retry {
    names: Vec<Arc<str>>,
    join: RetryJoin,
    /// The number of failed tries.
    failures: u64,
    /// True if the last look-up led only to this node itself.
    found_itself: bool,
    /// True if the host's addresses have changed during the present try.
    is_hurried: bool,
}

impl SeedWatch {
    /// Starts without seeds. `interval` is the profile's reconnect interval.
    pub fn new(interval: Duration, seed: u64) -> SeedWatch {
        SeedWatch {
            names: Vec::new(),
            retry: None,
            next: None,
            interval,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Takes the seeds of this node, and plans the first look-up.
    pub fn begin(&mut self, now: Time, seeds: Seeds) {
        let shared = |names: &[String]| -> Vec<Arc<str>> {
            names.iter().map(|name| Arc::from(name.as_str())).collect()
        };
        self.names = shared(&seeds.joined);
        self.retry = seeds
            .retry
            .filter(|join| !join.names.is_empty())
            .map(|join| Retry {
                names: shared(&join.names),
                join,
                failures: 0,
                found_itself: false,
                is_hurried: false,
            });
        match &self.retry {
            Some(retry) => {
                self.names.extend(retry.names.iter().cloned());
                self.next = Some(now);
            }
            None => self.look_again(now, true),
        }
    }

    /// Makes the next look-up due. A try that is under way is repeated at once if it fails.
    pub fn hurry(&mut self, now: Time) {
        if let Some(retry) = &mut self.retry {
            retry.is_hurried = self.next.is_none();
        }
        self.next = self.next.map(|next| next.min(now));
    }

    /// Drops all seeds. Call this when the node leaves.
    pub fn clear(&mut self) {
        self.names.clear();
        self.retry = None;
        self.next = None;
    }

    /// The names to resolve next.
    pub fn names(&self) -> &[Arc<str>] {
        self.retry.as_ref().map_or(&self.names, |retry| &retry.names)
    }

    /// The join that is being repeated, if no seed has answered yet.
    pub fn retrying(&self) -> Option<&RetryJoin> {
        self.retry.as_ref().map(|retry| &retry.join)
    }

    /// The step that is due at `now`.
    pub fn poll(&mut self, now: Time) -> SeedStep {
        match self.next {
            Some(next) if next <= now => {
                self.next = None;
                match &self.retry {
                    Some(retry) if retry.found_itself => SeedStep::LookBeyondItself,
                    Some(_) => SeedStep::RetryJoin,
                    None => SeedStep::LookUp,
                }
            }
            next => SeedStep::Wait(next),
        }
    }

    /// Plans the next look-up after a look-up or a successful join. It comes sooner while a seed is missing,
    /// because a partition may have ended.
    pub fn look_again(&mut self, now: Time, missing: bool) {
        self.retry = None;
        let pause = if missing {
            self.interval / MISSING_LOOKS
        } else {
            self.interval
        };
        // The pause is random, so that hosts that were cut off together do not dial together.
        let pause = pause.mul_f64(self.rng.random_range(0.5..1.5));
        self.next = (!self.names.is_empty()).then_some(now + pause);
    }

    /// Call this if all names lead to this node itself. That is no failure, because this node may be the
    /// first of several nodes behind one name. Returns true if the last look-up had another result.
    pub fn found_itself(&mut self, now: Time) -> bool {
        let Some(retry) = &mut self.retry else {
            return false;
        };
        self.next = Some(now + retry.join.every);
        !std::mem::replace(&mut retry.found_itself, true)
    }

    /// Call this after a failed try to join. Returns the pause before the next try, or `None` if no more
    /// tries are allowed.
    pub fn retry_failed(&mut self, now: Time) -> Option<Duration> {
        // A try can outlast its seeds, if they are replaced meanwhile. Its failure must not end the node.
        let Some(retry) = &mut self.retry else {
            return Some(self.interval);
        };
        retry.failures += 1;
        retry.found_itself = false;
        if retry.join.max.is_some_and(|max| retry.failures > max) {
            self.clear();
            return None;
        }
        let every = if std::mem::take(&mut retry.is_hurried) {
            Duration::ZERO
        } else {
            retry.join.every
        };
        self.next = Some(now + every);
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

    fn retry(max: Option<u64>) -> Seeds {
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
    fn a_join_is_retried_at_its_interval_until_it_works_or_was_tried_often_enough() {
        let mut now = Time::ZERO;
        for (max, works_at) in [(None, Some(50)), (Some(2), None), (Some(2), Some(3))] {
            let mut watch = SeedWatch::new(INTERVAL, 1);
            watch.begin(now, retry(max));
            let mut tries = 0;
            let given_up = loop {
                assert_eq!(watch.poll(now), SeedStep::RetryJoin);
                assert_eq!(watch.names(), [Arc::from("b")]);
                assert_eq!(watch.poll(now), SeedStep::Wait(None), "while it is under way");
                tries += 1;
                if works_at == Some(tries) {
                    watch.look_again(now, false);
                    break false;
                }
                match watch.retry_failed(now) {
                    None => break true,
                    Some(every) => {
                        assert_eq!(every, secs(7));
                        assert_eq!(watch.poll(now), SeedStep::Wait(Some(now + every)));
                        now += every;
                    }
                }
            };
            assert_eq!(given_up, works_at.is_none());
            assert_eq!(tries, works_at.unwrap_or(3));
            let after = watch.poll(now + 2 * INTERVAL);
            let expected = if given_up {
                SeedStep::Wait(None)
            } else {
                SeedStep::LookUp
            };
            assert_eq!(after, expected);
            assert_eq!(watch.names().len(), if given_up { 0 } else { 2 });
        }
    }

    #[test]
    fn a_node_that_is_its_own_seed_looks_on_without_a_failure() {
        let mut watch = SeedWatch::new(INTERVAL, 1);
        let mut now = Time::ZERO;
        watch.begin(now, retry(Some(0)));
        assert_eq!(watch.poll(now), SeedStep::RetryJoin);
        for look in 0..10 {
            assert_eq!(watch.found_itself(now), look == 0, "it is news once");
            now += secs(7);
            assert_eq!(watch.poll(now), SeedStep::LookBeyondItself);
        }
        assert_eq!(watch.retry_failed(now), None, "a failure counts as ever");
    }

    #[test]
    fn seeds_are_looked_up_for_ever_but_not_by_all_hosts_together() {
        let looks = |seed| {
            let mut watch = SeedWatch::new(INTERVAL, seed);
            let joined = vec!["a".to_owned()];
            watch.begin(Time::ZERO, Seeds { joined, retry: None });
            let mut looks = vec![Time::ZERO];
            while looks.len() < 100 {
                let SeedStep::Wait(Some(next)) = watch.poll(looks[looks.len() - 1]) else {
                    panic!("a look too early")
                };
                assert_eq!(watch.poll(next), SeedStep::LookUp);
                watch.look_again(next, false);
                looks.push(next);
            }
            looks
        };
        let (one, other) = (looks(1), looks(2));
        for (place, pair) in one.windows(2).enumerate() {
            let pause = pair[1].since(pair[0]);
            // At first, and while a seed is missing, there are more looks.
            let interval = if place == 0 {
                INTERVAL / MISSING_LOOKS
            } else {
                INTERVAL
            };
            assert!(pause >= interval / 2 && pause <= interval * 3 / 2, "{pause:?}");
        }
        assert_ne!(one, other);
        let mut none = SeedWatch::new(INTERVAL, 1);
        none.begin(Time::ZERO, Seeds::default());
        assert_eq!(none.poll(Time::ZERO + INTERVAL * 2), SeedStep::Wait(None));
    }

    #[test]
    fn a_try_that_outlasts_its_seeds_is_not_the_last_one() {
        let mut watch = SeedWatch::new(Duration::from_secs(30), 1);
        watch.begin(Time::ZERO, retry(Some(0)));
        assert_eq!(watch.poll(Time::ZERO), SeedStep::RetryJoin);
        watch.begin(Time::ZERO, Seeds::default());
        assert!(watch.retry_failed(Time::ZERO).is_some());
        assert_eq!(watch.poll(Time::ZERO), SeedStep::Wait(None));
    }
}
