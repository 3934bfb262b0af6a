//! A sorted set with access by rank, whose clones share most of their memory.
//!
//! The elements are stored in short runs. A change copies or moves one run, however large the set is.

use std::sync::Arc;

/// The maximum number of elements in a run. A longer run is split in two.
const MAX_RUN_LEN: usize = 128;

/// A sorted set. Clones share the runs that neither has changed.
#[derive(Clone, Debug)]
pub struct SortedSet<T> {
    /// The elements in ascending order, in chunks. No chunk is empty.
    runs: Vec<Arc<Vec<T>>>,
    len: usize,
}

impl<T> Default for SortedSet<T> {
    fn default() -> Self {
        SortedSet {
            runs: Vec::new(),
            len: 0,
        }
    }
}

impl<T: Copy + Ord> SortedSet<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    /// The index of the run that has this element, or would get it.
    fn run_of(&self, element: &T) -> usize {
        let before = self.runs.partition_point(|run| run.last() < Some(element));
        before.min(self.runs.len().saturating_sub(1))
    }

    /// The smallest element that is not less than this one.
    pub fn first_from(&self, element: &T) -> Option<T> {
        let run = self.runs.get(self.run_of(element))?;
        run.get(run.partition_point(|other| other < element)).copied()
    }

    pub fn contains(&self, element: &T) -> bool {
        self.first_from(element) == Some(*element)
    }

    pub fn insert(&mut self, element: T) {
        if self.runs.is_empty() {
            self.runs.push(Arc::default());
        }
        let index = self.run_of(&element);
        let Err(place) = self.runs[index].binary_search(&element) else {
            return;
        };
        let run = Arc::make_mut(&mut self.runs[index]);
        crate::slots::reserve_an_eighth(run);
        run.insert(place, element);
        self.len += 1;
        if run.len() > MAX_RUN_LEN {
            let upper = run.split_off(MAX_RUN_LEN / 2);
            run.shrink_to_fit();
            self.runs.insert(index + 1, Arc::new(upper));
        }
    }

    pub fn remove(&mut self, element: &T) {
        let index = self.run_of(element);
        let Some(Ok(place)) = self.runs.get(index).map(|run| run.binary_search(element)) else {
            return;
        };
        Arc::make_mut(&mut self.runs[index]).remove(place);
        self.len -= 1;
        if self.runs[index].is_empty() {
            self.runs.remove(index);
        }
    }

    /// All elements in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = T> {
        self.runs.iter().flat_map(|run| run.iter().copied())
    }

    /// All elements, beginning with the one of this rank and wrapping around.
    pub fn iter_from(&self, rank: usize) -> impl Iterator<Item = T> {
        let all = || self.runs.iter().flat_map(|run| run.iter());
        all().skip(rank).chain(all().take(rank)).copied()
    }

    /// The element at the index `rank` in ascending order.
    pub fn get(&self, rank: usize) -> Option<T> {
        self.runs.iter().flat_map(|run| run.iter()).nth(rank).copied()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Changes to the set do not affect its clones.
    #[test]
    fn a_sorted_set_behaves_like_a_btree_set() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let (mut set, mut model) = (SortedSet::default(), BTreeSet::new());

        for inserts in [0.9, 0.5, 0.0, 0.9] {
            let (clone, before) = (set.clone(), model.clone());
            for _ in 0..8000 {
                let element = rng.random_range(0..1000);
                if rng.random_bool(inserts) {
                    set.insert(element);
                    model.insert(element);
                } else {
                    set.remove(&element);
                    model.remove(&element);
                }
                let other = rng.random_range(0..1000);
                assert_eq!(set.first_from(&other), model.range(other..).next().copied());
                assert_eq!(set.len(), model.len());
            }

            assert!(clone.iter().eq(before));
            let mut all: Vec<_> = model.iter().copied().collect();
            assert!((0..=all.len()).all(|rank| set.get(rank) == all.get(rank).copied()));
            all.rotate_left(model.len() / 3);
            assert!(set.iter_from(model.len() / 3).eq(all));
        }
    }
}
