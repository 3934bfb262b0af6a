//! Measures how long a condition has held. Most promises tolerate a wrong state, but only for a limited time.

use std::collections::BTreeMap;
use std::time::Duration;

use fyrd_core::time::Time;

/// Tracks since when each condition has held at every check.
#[derive(Debug)]
pub(super) struct ConditionTimer<K> {
    since: BTreeMap<K, (Time, bool)>,
    seen: Vec<K>,
}

impl<K: Ord> Default for ConditionTimer<K> {
    fn default() -> Self {
        ConditionTimer {
            since: BTreeMap::new(),
            seen: Vec::new(),
        }
    }
}

impl<K: Ord + Clone> ConditionTimer<K> {
    /// Records that a condition holds at the current check.
    pub fn note(&mut self, key: K) {
        self.seen.push(key);
    }

    /// Ends the current check, and forgets the conditions that it did not record. Returns those that have lasted longer
    /// than `bound`, each only once.
    pub(crate) fn take_overdue(&mut self, now: Time, bound: Duration) -> Vec<K> {
        let mut seen = std::mem::take(&mut self.seen);
        seen.sort();
        self.since.retain(|key, _| seen.binary_search(key).is_ok());

        let mut overdue = Vec::new();
        for key in seen {
            let (since, reported) = self.since.entry(key.clone()).or_insert((now, false));
            if now.since(*since) > bound && !*reported {
                *reported = true;
                overdue.push(key);
            }
        }
        overdue
    }

    /// Returns true if any condition holds that must end soon.
    pub fn is_waiting(&self) -> bool {
        !self.since.is_empty()
    }

    /// Forgets all conditions, so that their times start again.
    pub fn clear(&mut self) {
        self.since.clear();
        self.seen.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uninterrupted_condition_is_reported_and_only_once() {
        let mut lasting = ConditionTimer::default();
        let mut reported = Vec::new();

        for second in 0..10 {
            lasting.note("always");
            if second != 4 {
                lasting.note("not at four");
            }
            let now = Time::ZERO + Duration::from_secs(second);
            let overdue = lasting.take_overdue(now, Duration::from_secs(5));
            reported.extend(overdue.into_iter().map(|key| (second, key)));
        }

        assert_eq!(reported, [(6, "always")]);
        assert!(lasting.is_waiting());
        lasting.take_overdue(Time::ZERO + Duration::from_secs(10), Duration::ZERO);
        assert!(!lasting.is_waiting());
    }
}
