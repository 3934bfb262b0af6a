//! Interns [`Facts`] (a member's name, address and metadata), so that the nodes of one process share equal
//! ones.
//!
//! Every node holds the facts of every member. Without a pool, a simulated cluster would hold each member's
//! facts once for each node. Nodes with the same pool share one copy. The pool never changes what a node
//! does.

use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, PoisonError};

use foldhash::fast::FixedState;
use hashbrown::HashTable;

use crate::swim::members::Facts;

/// The size at which a pool first removes its unused entries.
const MIN_SWEEP_ENTRIES: usize = 1024;

/// A pool of facts. The default is no pool: then each node holds its own facts. Clones share one pool.
#[derive(Clone, Debug, Default)]
pub struct FactsPool(Option<Arc<Mutex<PoolState>>>);

#[derive(Debug)]
struct PoolState {
    facts: HashTable<Arc<Facts>>,
    hasher: FixedState,
    sweep_at: usize,
}

impl FactsPool {
    /// Makes an empty pool. Give clones of it to all nodes of a process.
    pub fn shared() -> Self {
        FactsPool(Some(Arc::new(Mutex::new(PoolState {
            facts: HashTable::new(),
            hasher: FixedState::default(),
            sweep_at: MIN_SWEEP_ENTRIES,
        }))))
    }

    /// Returns the pool's copy of these facts, and adds one if there is none.
    pub(crate) fn share(&self, facts: Facts) -> Arc<Facts> {
        let Some(pool) = &self.0 else {
            return Arc::new(facts);
        };
        // After a panic in another thread the pool still holds only valid facts.
        pool.lock().unwrap_or_else(PoisonError::into_inner).share(facts)
    }
}

impl PoolState {
    fn share(&mut self, facts: Facts) -> Arc<Facts> {
        let hasher = &self.hasher;
        let hash = hasher.hash_one(&facts);
        if let Some(known) = self.facts.find(hash, |known| **known == facts) {
            return Arc::clone(known);
        }
        let facts = Arc::new(facts);
        self.facts
            .insert_unique(hash, Arc::clone(&facts), |known| hasher.hash_one(&**known));
        if self.facts.len() >= self.sweep_at {
            self.facts.retain(|known| Arc::strong_count(known) > 1);
            self.sweep_at = MIN_SWEEP_ENTRIES.max(2 * self.facts.len());
        }
        facts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::RawAddr;

    fn facts(name: &str, port: u16) -> Facts {
        Facts {
            name: name.into(),
            addr: RawAddr::V4([10, 0, 0, 1]),
            port,
            meta: Box::from(&b"tags"[..]),
            vsn: [1, 5, 2, 2, 5, 5],
        }
    }

    #[test]
    fn equal_member_metadata_shares_one_allocation_in_the_pool() {
        let pool = FactsPool::shared();
        let first = pool.share(facts("a", 1));
        assert!(Arc::ptr_eq(&first, &pool.clone().share(facts("a", 1))));
        let other = pool.share(facts("a", 2));
        assert_eq!(*other, facts("a", 2));
        let none = FactsPool::default();
        assert!(!Arc::ptr_eq(
            &none.share(facts("a", 1)),
            &none.share(facts("a", 1))
        ));
    }

    #[test]
    fn unreferenced_member_metadata_is_removed_from_the_pool() {
        let pool = FactsPool::shared();
        let held: Vec<_> = (0..10).map(|port| pool.share(facts("held", port))).collect();
        for i in 0..10 * MIN_SWEEP_ENTRIES {
            pool.share(facts(&format!("n{i}"), 1));
        }
        let inner = pool.0.as_ref().expect("a pool").lock().expect("no panic");
        assert!(inner.facts.len() < 2 * MIN_SWEEP_ENTRIES, "{}", inner.facts.len());
        for facts in &held {
            assert!(inner.facts.iter().any(|known| Arc::ptr_eq(known, facts)));
        }
    }
}
