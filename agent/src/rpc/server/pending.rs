//! The queries that a client may answer.

use std::cell::RefCell;
use std::collections::BTreeMap;

use fyrd_core::serf::{MAX_OPEN_QUERIES, QueryKey};

/// The queries that a connection has received, by their numbers on this connection: 1, 2, and so on. A query
/// that matches two streams has two numbers.
///
/// Expired queries may stay here until newer queries replace them. The node knows whether a query can still be
/// answered.
#[derive(Debug, Default)]
pub(super) struct PendingQueries(RefCell<Numbered>);

#[derive(Debug, Default)]
struct Numbered {
    last: u64,
    queries: BTreeMap<u64, QueryKey>,
}

impl PendingQueries {
    pub(super) fn register(&self, query: QueryKey) -> u64 {
        let mut numbered = self.0.borrow_mut();
        numbered.last += 1;
        let number = numbered.last;
        numbered.queries.insert(number, query);
        if numbered.queries.len() > MAX_OPEN_QUERIES {
            numbered.queries.pop_first();
        }
        number
    }

    pub(super) fn query(&self, number: u64) -> Option<QueryKey> {
        self.0.borrow().queries.get(&number).copied()
    }

    pub(super) fn forget(&self, number: u64) {
        self.0.borrow_mut().queries.remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_queries_get_sequential_ids_and_the_oldest_is_evicted_at_the_limit() {
        let pending = PendingQueries::default();
        assert_eq!((pending.register((7, 1)), pending.register((7, 1))), (1, 2));
        assert_eq!(pending.query(2), Some((7, 1)));
        for ltime in 0..MAX_OPEN_QUERIES as u64 {
            pending.register((ltime, 9));
        }
        assert_eq!((pending.query(2), pending.query(3)), (None, Some((0, 9))));
        pending.forget(3);
        assert_eq!(pending.query(3), None);
    }
}
