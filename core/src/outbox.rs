//! A queue for the effects of a state machine. The driver takes them out.

use std::collections::VecDeque;

/// The capacity that an empty queue keeps. An idle node needs no more.
const RETAINED_CAPACITY: usize = 32;

/// A queue that frees its memory when it becomes empty. One push/pull can produce thousands of effects at
/// once, and a simulator holds thousands of nodes.
#[derive(Debug)]
pub struct Outbox<T>(VecDeque<T>);

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Outbox(VecDeque::new())
    }
}

impl<T> Outbox<T> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Appends an entry.
    pub fn push_back(&mut self, entry: T) {
        self.0.push_back(entry);
    }

    /// Drops the newest entry if `merge` has added it to the one before.
    pub(crate) fn merge_last(&mut self, merge: impl FnOnce(&mut T, &T) -> bool) {
        let Some(last) = self.0.pop_back() else { return };
        if !self.0.back_mut().is_some_and(|before| merge(before, &last)) {
            self.0.push_back(last);
        }
    }

    /// Takes the oldest entry.
    pub fn pop_front(&mut self) -> Option<T> {
        let entry = self.0.pop_front();
        if self.0.is_empty() && self.0.capacity() > RETAINED_CAPACITY {
            self.0 = VecDeque::new();
        }
        entry
    }
}

impl<T> Extend<T> for Outbox<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, entries: I) {
        self.0.extend(entries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_is_fifo_and_shrinks_when_empty() {
        let mut outbox = Outbox::default();
        (0..10_000).for_each(|i| outbox.push_back(i));
        assert!((0..10_000).all(|i| outbox.pop_front() == Some(i)));
        assert_eq!(outbox.pop_front(), None);
        assert_eq!(outbox.0.capacity(), 0);
    }
}
