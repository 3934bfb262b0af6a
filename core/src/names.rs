//! A table of entries that have a name and a small, stable id.
//!
//! The entries are stored in numbered slots, and a hash index finds them by name. So an entry costs only a few machine
//! words more than its content. Iteration is in slot order, never in hash order, which keeps the core deterministic.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};
use std::marker::PhantomData;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashTable;

use crate::slots::Slots;

/// The id of an entry in a [`NameTable<T>`], valid until the entry is removed. A later entry may get the same
/// id. The type `T` prevents the use of an id in the wrong table.
pub struct Id<T>(u32, PhantomData<fn() -> T>);

impl<T> Id<T> {
    /// The id of the first entry of a table.
    pub(crate) const FIRST: Self = Id(0, PhantomData);

    fn of(slot: u32) -> Self {
        Id(slot, PhantomData)
    }
}

impl<T> Clone for Id<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Id<T> {}

impl<T> fmt::Debug for Id<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Id({})", self.0)
    }
}

impl<T> PartialEq for Id<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T> Eq for Id<T> {}

impl<T> Hash for Id<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

impl<T> PartialOrd for Id<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for Id<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
    }
}

/// A set of ids of one table. It takes one bit for each id that the table has ever used.
#[derive(Clone, Debug)]
pub(crate) struct IdSet<T>(Vec<u64>, PhantomData<fn() -> T>);

impl<T> Default for IdSet<T> {
    fn default() -> Self {
        IdSet(Vec::new(), PhantomData)
    }
}

impl<T> IdSet<T> {
    /// Adds an id. Returns true if the id is new in the set.
    pub fn insert(&mut self, id: Id<T>) -> bool {
        let at = id.0 as usize / 64;
        let bit = 1 << (id.0 % 64);
        if at >= self.0.len() {
            self.0.resize(at + 1, 0);
        }
        let is_new = self.0[at] & bit == 0;
        self.0[at] |= bit;
        is_new
    }

    /// Removes an id.
    pub fn remove(&mut self, id: Id<T>) {
        if let Some(bits) = self.0.get_mut(id.0 as usize / 64) {
            *bits &= !(1 << (id.0 % 64));
        }
    }

    /// Returns true if the set has this id.
    pub fn contains(&self, id: Id<T>) -> bool {
        let bits = self.0.get(id.0 as usize / 64).copied().unwrap_or(0);
        bits >> (id.0 % 64) & 1 == 1
    }

    /// The number of ids.
    pub fn len(&self) -> usize {
        self.0.iter().map(|bits| bits.count_ones() as usize).sum()
    }

    /// All ids, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Id<T>> {
        let filled = (0..).zip(&self.0).filter(|(_, bits)| **bits != 0);
        filled.flat_map(|(at, bits)| {
            let bits = (0..64).filter(move |bit| bits >> bit & 1 == 1);
            bits.map(move |bit| Id::of(at * 64 + bit))
        })
    }
}

/// An entry that a [`NameTable`] can hold.
pub trait Named {
    /// The name by which the table finds the entry. It must not change while the entry is in a table.
    fn name(&self) -> &str;
}

/// A table of entries with an index by name.
#[derive(Clone, Debug)]
pub struct NameTable<T> {
    slots: Slots<T>,
    free: Vec<u32>,
    index: Arc<HashTable<u32>>,
    hasher: FixedState,
    changes: u64,
}

impl<T: Named + Clone> NameTable<T> {
    /// Makes an empty table. The seed is secret, so that peers cannot choose names with equal hashes.
    pub fn new(seed: u64) -> Self {
        NameTable {
            slots: Slots::Own(Vec::new()),
            free: Vec::new(),
            index: Arc::default(),
            hasher: FixedState::with_seed(seed),
            changes: 0,
        }
    }

    /// Prepares the table for cloning. Clones that are made after this call share all names, and those
    /// entries that neither clone changes.
    pub fn share(&mut self) {
        self.slots.share();
    }

    /// A counter that grows with each change, and sometimes without one. While the counter stays the same, so
    /// do all entries.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.index.len()
    }

    /// The id of this name.
    pub fn find(&self, name: &str) -> Option<Id<T>> {
        let slots = &self.slots;
        self.index
            .find(self.hasher.hash_one(name), |&slot| {
                named(slots, slot) == Some(name)
            })
            .map(|&slot| Id::of(slot))
    }

    /// The entry with this id, if it has not been removed.
    pub fn get(&self, id: Id<T>) -> Option<&T> {
        self.slots.get(id.0 as usize)
    }

    /// The entry with this id, if it has not been removed.
    pub fn get_mut(&mut self, id: Id<T>) -> Option<&mut T> {
        self.changes += 1;
        self.slots.get_mut(id.0 as usize)
    }

    /// The entry with this name.
    pub fn by_name(&self, name: &str) -> Option<&T> {
        self.get(self.find(name)?)
    }

    /// Adds an entry. The caller must make sure that the table has no entry with this name.
    pub fn insert(&mut self, entry: T) -> Id<T> {
        debug_assert!(self.find(entry.name()).is_none());
        self.changes += 1;
        let hash = self.hasher.hash_one(entry.name());
        let slot = self.free.pop().unwrap_or(self.slots.len() as u32);
        self.slots.replace(slot as usize, Some(entry));
        let slots = &self.slots;
        let hasher = &self.hasher;
        Arc::make_mut(&mut self.index).insert_unique(hash, slot, |&slot| {
            hasher.hash_one(named(slots, slot).unwrap_or_default())
        });
        Id::of(slot)
    }

    /// Removes an entry and returns it.
    pub fn remove(&mut self, id: Id<T>) -> Option<T> {
        self.changes += 1;
        let name = self.get(id)?.name();
        let hash = self.hasher.hash_one(name);
        if let Ok(found) = Arc::make_mut(&mut self.index).find_entry(hash, |&slot| slot == id.0) {
            found.remove();
        }
        self.free.push(id.0);
        self.slots.replace(id.0 as usize, None)
    }

    /// All entries, in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (Id<T>, &T)> {
        (0..self.slots.len()).filter_map(|slot| Some((Id::of(slot as u32), self.slots.get(slot)?)))
    }

    /// All entries, without their ids.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, entry)| entry)
    }
}

fn named<T: Named + Clone>(slots: &Slots<T>, slot: u32) -> Option<&str> {
    Some(slots.get(slot as usize)?.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Named for String {
        fn name(&self) -> &str {
            self
        }
    }

    #[test]
    fn every_access_that_may_change_an_entry_is_counted() {
        let mut table = NameTable::new(7);
        let id = table.insert("a".to_owned());
        let mut last = table.changes();
        let mut is_counted = |table: &NameTable<String>| {
            let before = std::mem::replace(&mut last, table.changes());
            table.changes() > before
        };
        let _ = (table.get(id), table.by_name("a"), table.iter().count());
        assert!(!is_counted(&table));
        table.get_mut(id);
        assert!(is_counted(&table));
        table.remove(id);
        assert!(is_counted(&table));
        table.insert("b".to_owned());
        assert!(is_counted(&table));
    }

    #[test]
    fn a_set_holds_each_id_once_and_in_order() {
        let mut set = IdSet::<String>::default();
        for slot in [700, 3, 64, 3, 63, 0] {
            set.insert(Id::of(slot));
        }
        assert!(!set.insert(Id::of(63)) && set.insert(Id::of(65)));
        let slots: Vec<u32> = set.iter().map(|id| id.0).collect();
        assert_eq!(slots, [0, 3, 63, 64, 65, 700]);
        assert_eq!(set.len(), 6);
    }

    #[test]
    fn ids_stay_valid_across_inserts_and_removals() {
        let mut table = NameTable::new(7);
        let ids: Vec<Id<String>> = (0..1000).map(|i| table.insert(format!("n{i}"))).collect();
        for id in ids.iter().step_by(2) {
            table.remove(*id);
        }
        assert_eq!(table.len(), 500);
        assert_eq!(table.find("n4"), None);
        assert_eq!(table.find("n5"), Some(ids[5]));
        let again = table.insert("n4".to_owned());
        assert_eq!(table.get(again).map(String::as_str), Some("n4"));
        assert_eq!(table.values().count(), 501);
        assert!(
            (0..1000)
                .filter(|i| i % 2 == 1)
                .all(|i| table.find(&format!("n{i}")) == Some(ids[i]))
        );
    }
}
