//! Remembers the last incarnations of members that are not listed any more.
//!
//! A member that is gone stays in the list for half a minute, so that an old message does not bring it back. A host
//! that was isolated for longer still reports the member as alive. Only a higher incarnation shows that the member has
//! started again.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of members whose last incarnation is remembered after their removal from the list. Each takes
/// about 100 bytes. If an evicted member returns, its join is reported only once it has answered.
const MAX_FORGOTTEN_MEMBERS: usize = 1 << 14;

/// The highest incarnation in which each forgotten member was listed, by name. It shows whether a message
/// about such a member is old, or whether the member has started again.
#[derive(Clone, Debug, Default)]
pub struct RemovedIncarnations(BTreeMap<Arc<str>, u32>);

impl RemovedIncarnations {
    /// Remembers the last incarnation of a member. Call this when the member is removed from the list.
    pub fn note(&mut self, name: &Arc<str>, incarnation: u32) {
        let last = self.0.entry(Arc::clone(name)).or_default();
        *last = incarnation.max(*last);
        if self.0.len() > MAX_FORGOTTEN_MEMBERS {
            self.0.pop_first();
        }
    }

    /// Returns true if `incarnation` is higher than the member's last one, which shows that it has restarted.
    /// Returns false for an unknown name.
    pub fn is_restarted(&self, name: &str, incarnation: u32) -> bool {
        self.0.get(name).is_some_and(|last| incarnation > *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_member_counts_as_restarted_only_above_its_highest_known_incarnation() {
        let mut forgotten = RemovedIncarnations::default();
        for incarnation in [5, 7, 6] {
            forgotten.note(&"n1".into(), incarnation);
        }
        assert!(!forgotten.is_restarted("n1", 7) && forgotten.is_restarted("n1", 8));
        assert!(!forgotten.is_restarted("n2", 8), "nothing is known of it");
    }

    #[test]
    fn incarnations_are_remembered_for_a_bounded_number_of_removed_members() {
        let mut forgotten = RemovedIncarnations::default();
        for number in 0..MAX_FORGOTTEN_MEMBERS + 9 {
            forgotten.note(&number.to_string().into(), 1);
        }
        assert_eq!(forgotten.0.len(), MAX_FORGOTTEN_MEMBERS);
    }
}
