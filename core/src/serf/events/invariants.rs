//! Checks the invariants of the event thresholds (docs/internals/user-events.md#event-thresholds) in builds with debug
//! assertions, and so in every test and simulation. Each part checks its own state; this module checks what spans parts
//! or time.

use super::UserEvents;

/// The state at the last check.
#[derive(Debug)]
pub(super) struct Checked {
    /// The thresholds that never fall.
    rising: [(&'static str, u64); 6],
    withheld: usize,
}

impl UserEvents {
    /// Panics if an invariant is broken. Its cost does not grow with the number of events.
    pub(super) fn check_invariants(&mut self) {
        if !cfg!(debug_assertions) {
            return;
        }
        self.admission.check_invariants();
        self.known.check_invariants(&self.admission);
        self.order.check_invariants();

        // Otherwise an event that this node sends now would count as one from its absence.
        let clock = self.clock().time();
        debug_assert!(
            self.missed_before() <= clock,
            "missed_before is ahead of the clock"
        );
        debug_assert!(
            self.fetched_before() <= clock,
            "fetched_before is ahead of the clock"
        );

        let now = Checked {
            rising: [
                ("the clock", clock),
                ("floor", self.floor()),
                ("gossip_floor", self.admission.gossip_floor()),
                ("expected", self.order.expected()),
                ("missed_before", self.missed_before()),
                ("fetched_before", self.fetched_before()),
            ],
            withheld: self.admission.withheld.len(),
        };
        if let Some(before) = &self.checked {
            for ((name, old), (_, new)) in before.rising.iter().zip(&now.rising) {
                debug_assert!(old <= new, "{name} has fallen from {old} to {new}");
            }
            debug_assert!(
                now.withheld <= before.withheld,
                "an event was withheld after the start"
            );
        }
        self.checked = Some(Box::new(now));
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;
    use crate::serf::events::admission::Admission;
    use crate::serf::tests::{event, gossip, handled, returned};

    /// Plants a bug between two events of a node that has the floor 5.
    fn plant(bug: fn(&mut UserEvents)) {
        let mut serf = returned();
        gossip(&mut serf, event(5));
        handled(&mut serf);
        bug(&mut serf.events);
        gossip(&mut serf, event(6));
        handled(&mut serf);
    }

    #[test]
    #[should_panic(expected = "floor has fallen")]
    fn a_floor_that_falls_is_caught() {
        plant(|events| events.admission = Admission::default());
    }

    #[test]
    #[should_panic(expected = "withheld after the start")]
    fn an_event_of_this_run_that_is_withheld_is_caught() {
        plant(|events| events.admission.withheld.extend([(5, 0)]));
    }

    #[test]
    #[should_panic(expected = "missed_before is ahead")]
    fn an_absence_that_covers_future_events_is_caught() {
        plant(|events| events.absence.missed_before = 100);
    }
}
