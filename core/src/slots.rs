//! Numbered slots for the entries of a table. Clones of a table share the entries that are equal.
//!
//! Each simulated node has a table of all the others. For 30,000 nodes these tables would need some 50 GB,
//! although nearly all of their entries are equal. So clones of shared slots hold their common entries once,
//! and each clone holds its own changes. An agent has only one table. For the agent, the sharing costs no
//! more than a test whether its slots are shared.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

/// Numbered slots. Each has an entry or is empty.
#[derive(Clone, Debug)]
pub enum Slots<T> {
    /// The slots belong to one table alone.
    Own(Vec<Option<T>>),
    /// The slots are shared with other tables, except for the changes of this table.
    Shared {
        /// The slots as they were when they became shared.
        common: Arc<Vec<Option<T>>>,
        /// The slots that this table has changed or added.
        own: BTreeMap<usize, Option<T>>,
    },
}

impl<T: Clone> Slots<T> {
    /// The number of slots, including empty ones.
    pub fn len(&self) -> usize {
        match self {
            Slots::Own(slots) => slots.len(),
            Slots::Shared { common, own } => {
                let last = own.last_key_value().map_or(0, |(slot, _)| slot + 1);
                common.len().max(last)
            }
        }
    }

    /// The entry in this slot.
    #[inline]
    pub fn get(&self, slot: usize) -> Option<&T> {
        match self {
            Slots::Own(slots) => slots.get(slot)?.as_ref(),
            Slots::Shared { common, own } => own.get(&slot).or_else(|| common.get(slot))?.as_ref(),
        }
    }

    /// Mutable access to the entry in this slot.
    #[inline]
    pub fn get_mut(&mut self, slot: usize) -> Option<&mut T> {
        match self {
            Slots::Own(slots) => slots.get_mut(slot)?.as_mut(),
            Slots::Shared { common, own } => match own.entry(slot) {
                Entry::Occupied(entry) => entry.into_mut().as_mut(),
                Entry::Vacant(place) => place.insert(Some(common.get(slot)?.clone()?)).as_mut(),
            },
        }
    }

    /// Fills or empties a slot, and returns its former entry. To add a slot, pass the number of slots.
    pub fn replace(&mut self, slot: usize, entry: Option<T>) -> Option<T> {
        match self {
            Slots::Own(slots) if slot == slots.len() => {
                reserve_an_eighth(slots);
                slots.push(entry);
                None
            }
            Slots::Own(slots) => std::mem::replace(slots.get_mut(slot)?, entry),
            Slots::Shared { common, own } => match own.insert(slot, entry) {
                Some(before) => before,
                None => common.get(slot)?.clone(),
            },
        }
    }

    /// Prepares the slots for cloning: clones that are made after this call share their common entries.
    pub fn share(&mut self) {
        if let Slots::Own(slots) = self {
            *self = Slots::Shared {
                common: Arc::new(std::mem::take(slots)),
                own: BTreeMap::new(),
            };
        }
    }
}

/// Reserves capacity for another element, plus an eighth. Member tables take most of the memory of a simulated cluster.
/// If they doubled when full, a quarter of this memory would be unused on average.
pub fn reserve_an_eighth<T>(elements: &mut Vec<T>) {
    if elements.len() == elements.capacity() {
        elements.reserve_exact((elements.len() / 8).max(8));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shared_slots_behave_like_unshared_ones(
            first in proptest::collection::vec(any::<Option<u8>>(), 0..20),
            changes in proptest::collection::vec((any::<prop::sample::Index>(), 0..3, any::<u8>()), 0..60),
        ) {
            let mut own = Slots::Own(first.clone());
            let mut origin = Slots::Own(first.clone());
            origin.share();
            let mut shared = origin.clone();

            for (index, change, value) in changes {
                let slot = index.index(own.len() + 1);
                match change {
                    0 => prop_assert_eq!(own.replace(slot, Some(value)), shared.replace(slot, Some(value))),
                    1 => prop_assert_eq!(own.replace(slot, None), shared.replace(slot, None)),
                    _ => {
                        let (own, shared) = (own.get_mut(slot), shared.get_mut(slot));
                        prop_assert_eq!(&own, &shared);
                        own.into_iter().chain(shared).for_each(|entry| *entry = value);
                    }
                }
                prop_assert_eq!(own.len(), shared.len());
                for slot in 0..=own.len() {
                    prop_assert_eq!(own.get(slot), shared.get(slot));
                }
            }

            // Changes to one table do not affect the others.
            for (slot, entry) in first.iter().enumerate() {
                prop_assert_eq!(origin.get(slot), entry.as_ref());
            }
        }
    }
}
