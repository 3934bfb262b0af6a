//! Timers with one slot for each key, as in quinn. Setting a timer again moves it, so its owner need not remember when it
//! fires.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::time::Time;

/// The running timers, and the suspended periodic ones. Timers with the same deadline fire in the order in which they
/// were set.
#[derive(Debug)]
pub(crate) struct Timers<K> {
    slots: BTreeMap<K, (Time, u64)>,
    queue: BTreeMap<(Time, u64), K>,
    sets: u64,
    /// The suspended periodic timers, each with the time of its next tick and its interval.
    pub suspended: Vec<(K, Time, Duration)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Timers {
            slots: BTreeMap::new(),
            queue: BTreeMap::new(),
            sets: 0,
            suspended: Vec::new(),
        }
    }
}

impl<K: Copy + Ord> Timers<K> {
    /// Sets the timer to fire at `at`, replacing any previous deadline.
    pub fn set(&mut self, at: Time, key: K) {
        self.stop(key);
        self.sets += 1;
        self.slots.insert(key, (at, self.sets));
        self.queue.insert((at, self.sets), key);
    }

    /// Sets the timer, unless it fires by `at` anyway.
    pub fn set_earliest(&mut self, at: Time, key: K) {
        if self.get(key).is_none_or(|set| at < set) {
            self.set(at, key);
        }
    }

    pub fn stop(&mut self, key: K) {
        self.suspended.retain(|(suspended, ..)| *suspended != key);
        if let Some(place) = self.slots.remove(&key) {
            self.queue.remove(&place);
        }
    }

    /// The time at which this timer fires.
    pub fn get(&self, key: K) -> Option<Time> {
        self.slots.get(&key).map(|(at, _)| *at)
    }

    /// The time of the earliest timer.
    pub fn next(&self) -> Option<Time> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes the earliest timer if it is due, and returns it.
    pub fn pop_due(&mut self, now: Time) -> Option<K> {
        let key = self
            .queue
            .first_entry()
            .filter(|first| first.key().0 <= now)?
            .remove();
        self.slots.remove(&key);
        Some(key)
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Suspends a periodic timer whose next tick would be at `next`. It does not fire until [`Timers::wake`].
    pub fn suspend(&mut self, key: K, next: Time, interval: Duration) {
        self.suspended.push((key, next, interval));
    }

    /// Resumes the suspended timers for which `which` returns true, on their original schedule.
    pub fn wake(&mut self, now: Time, which: impl Fn(K) -> bool) {
        while let Some(&(key, due, interval)) = self.suspended.iter().find(|(key, ..)| which(*key)) {
            let missed = now.since(due).as_nanos().div_ceil(interval.as_nanos());
            let missed = u32::try_from(missed).unwrap_or(u32::MAX);
            self.set(due + interval.saturating_mul(missed), key);
        }
    }
}

/// An exponential backoff: delays that double from `first` up to `longest`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    pub first: Duration,
    pub longest: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest }
    }

    pub fn pause(self, doublings: u32) -> Duration {
        self.first
            .saturating_mul(2u32.saturating_pow(doublings))
            .min(self.longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: fn(u64) -> Time = Time::from_nanos;

    fn fired(timers: &mut Timers<char>, now: u64) -> String {
        std::iter::from_fn(|| timers.pop_due(AT(now))).collect()
    }

    #[test]
    fn each_timer_fires_once_by_time_and_then_in_the_order_set() {
        let mut timers = Timers::default();
        for (at, key) in [(1, 'm'), (5, 'c'), (3, 'z'), (3, 'a'), (9, 'm'), (2, 's')] {
            timers.set(AT(at), key);
        }
        timers.stop('s');
        assert_eq!(fired(&mut timers, 5), "zac");
        assert_eq!((timers.next(), timers.len()), (Some(AT(9)), 1));
    }

    #[test]
    fn set_earliest_never_delays_a_timer_and_sets_one_that_has_fired() {
        let mut timers = Timers::default();
        for at in [7, 4, 6] {
            timers.set_earliest(AT(at), 'a');
        }
        assert_eq!(timers.get('a'), Some(AT(4)));
        assert_eq!(fired(&mut timers, 7), "a");
        timers.set_earliest(AT(8), 'a');
        assert_eq!(timers.next(), Some(AT(8)));
    }

    #[test]
    fn a_suspended_timer_keeps_its_schedule_unless_it_is_set() {
        let mut timers = Timers::default();
        for key in ['a', 'b'] {
            timers.suspend(key, AT(10), Duration::from_nanos(10));
        }
        timers.set(AT(36), 'b');
        timers.wake(AT(35), |_| true);
        assert_eq!([timers.get('a'), timers.get('b')], [Some(AT(40)), Some(AT(36))]);
    }

    #[test]
    fn the_backoff_doubles_up_to_its_maximum() {
        let backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(9));
        assert_eq!(
            [0, 1, 2, 3, u32::MAX].map(|n| backoff.pause(n).as_secs()),
            [2, 4, 8, 9, 9]
        );
    }
}
