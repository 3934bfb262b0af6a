//! Checks the invariants of the event thresholds (docs/internals/user-events.md#event-thresholds) in builds
//! with debug assertions, and so in every test and simulation. Each component checks its own state; this
//! module checks the invariants between components, and those over time.
//!
//! See [`crate::serf::events`] for the terms *floor* and *withheld event*.

use super::UserEvents;

/// The values at the last check, against which the next check compares.
#[derive(Debug)]
pub(super) struct LastCheck {
    /// The thresholds that never fall.
    monotonic_thresholds: [(&'static str, u64); 6],
    withheld_count: usize,
}

impl UserEvents {
    /// Panics if an invariant is broken. Its cost does not grow with the number of events.
    pub(super) fn check_invariants(&mut self) {
        if !cfg!(debug_assertions) {
            return;
        }
        self.admission.check_invariants();
        self.cache.check_invariants(&self.admission);
        self.ordering.check_invariants();

        // Otherwise a new event of this node would count as one that it has missed.
        let clock = self.clock().time();
        debug_assert!(
            self.missed_before() <= clock,
            "missed_before is ahead of the clock"
        );
        debug_assert!(
            self.fetched_before() <= clock,
            "fetched_before is ahead of the clock"
        );

        let now = LastCheck {
            monotonic_thresholds: [
                ("the clock", clock),
                ("floor", self.floor()),
                ("gossip_floor", self.admission.gossip_floor()),
                ("expected", self.ordering.expected()),
                ("missed_before", self.missed_before()),
                ("fetched_before", self.fetched_before()),
            ],
            withheld_count: self.admission.withheld_events.len(),
        };
        if let Some(before) = &self.last_check {
            for ((name, old), (_, new)) in before.monotonic_thresholds.iter().zip(&now.monotonic_thresholds) {
                debug_assert!(old <= new, "{name} has fallen from {old} to {new}");
            }
            debug_assert!(
                now.withheld_count <= before.withheld_count,
                "an event was withheld after the start"
            );
        }
        self.last_check = Some(Box::new(now));
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;
    use crate::serf::events::admission::Admission;
    use crate::serf::tests::{catching_up_node, delivered_ltimes, event, gossip};

    /// Corrupts the state of a node with floor 5 between two events, so that the next check sees the bug.
    fn run_with_bug(bug: fn(&mut UserEvents)) {
        let mut serf = catching_up_node();
        gossip(&mut serf, event(5));
        delivered_ltimes(&mut serf);
        bug(&mut serf.events);
        gossip(&mut serf, event(6));
        delivered_ltimes(&mut serf);
    }

    #[test]
    #[should_panic(expected = "floor has fallen")]
    fn lowering_the_minimum_accepted_lamport_time_fails_the_invariant_check() {
        run_with_bug(|events| events.admission = Admission::default());
    }

    #[test]
    #[should_panic(expected = "withheld after the start")]
    fn hiding_an_event_from_peers_after_startup_fails_the_invariant_check() {
        run_with_bug(|events| events.admission.withheld_events.extend([(5, 0)]));
    }

    #[test]
    #[should_panic(expected = "missed_before is ahead")]
    fn marking_future_events_as_missed_fails_the_invariant_check() {
        run_with_bug(|events| events.absence.missed_before = 100);
    }
}
