//! Limits the number of log lines about events that a peer repeats.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of names whose repeats are counted.
pub const REPEATS_MAX: usize = 1024;

/// Counts how often an event occurred, by kind of event and by name.
#[derive(Debug)]
pub struct Repeats<K> {
    times: BTreeMap<(K, Arc<str>), u32>,
}

impl<K> Default for Repeats<K> {
    fn default() -> Self {
        Repeats {
            times: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Copy> Repeats<K> {
    /// Counts an event. Returns true if the event is worth a log line: the first, the second, the fourth, the
    /// eighth and so on.
    pub fn again(&mut self, kind: K, name: &str) -> bool {
        self.count(kind, name).is_power_of_two()
    }

    /// Counts an event of which only the first is worth a log line. Returns true for the first.
    pub fn first(&mut self, kind: K, name: &str) -> bool {
        self.count(kind, name) == 1
    }

    /// Forgets the events of this kind and name. The next event counts as the first.
    pub fn over(&mut self, kind: K, name: &str) {
        if !self.times.is_empty() {
            self.times.remove(&(kind, Arc::from(name)));
        }
    }

    /// The number of names that are counted.
    pub fn remembered(&self) -> usize {
        self.times.len()
    }

    /// Counts an event, and returns how often it has occurred.
    pub(crate) fn count(&mut self, kind: K, name: &str) -> u32 {
        if self.times.len() >= REPEATS_MAX {
            // When the table is full, all counts are forgotten. Some lines are then logged again, which is
            // better than leaving lines out.
            self.times.clear();
        }
        let times = self.times.entry((kind, Arc::from(name))).or_default();
        *times = times.saturating_add(1);
        *times
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logging_backs_off_exponentially_until_it_is_reset() {
        let mut repeats = Repeats::default();
        let logged: Vec<u32> = (1..=20).filter(|_| repeats.again('a', "n")).collect();
        assert_eq!(logged, [1, 2, 4, 8, 16]);
        assert!(repeats.again('b', "n") && repeats.again('a', "m"));
        repeats.over('a', "n");
        assert!(repeats.again('a', "n"));
        assert!(repeats.first('c', "n") && !repeats.first('c', "n"));
        for i in 0..2 * REPEATS_MAX {
            repeats.again('d', &i.to_string());
            assert!(repeats.remembered() <= REPEATS_MAX);
        }
    }
}
