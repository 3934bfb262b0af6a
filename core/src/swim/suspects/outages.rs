//! Estimates since when each member that has just failed was down. Another member takes over its work from that time on.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::swim::members::{Record, State};
use crate::time::Time;

/// A member that went silent, and is now listed as gone.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// Counts the outages that this node has seen, from 1.
    pub number: u64,
    pub member: Arc<str>,
    /// A time at which the member was almost certainly still working.
    pub last_alive: Time,
    /// When this node listed the member as gone.
    pub declared: Time,
}

/// The latest outages, oldest first. They outlast the member's return.
#[derive(Debug, Default)]
pub struct Outages(VecDeque<Outage>);

impl Outages {
    /// Call this before `record` changes to `gone`. `suspects` counts the other suspects.
    pub fn note(
        &mut self,
        now: Time,
        record: &Record,
        gone: State,
        suspects: usize,
        probe_interval: Duration,
        suspicion_timeout: Duration,
    ) {
        let suspected = match (record.state, gone) {
            // A suspect that leaves has not caught up on what it has missed.
            (State::Suspect, _) => record.changed,
            (State::Alive, State::Dead) => now - suspicion_timeout,
            _ => return,
        };
        let number = self.0.back().map_or(1, |last| last.number + 1);
        let expired = self
            .0
            .partition_point(|outage| outage.declared + OUTAGE_RETENTION < now);
        self.0.drain(..expired);
        let silent_probers = (suspects + self.0.len()).min(SILENT_PROBERS_MAX) as u32;
        self.0.push_back(Outage {
            number,
            member: Arc::clone(&record.facts.name),
            last_alive: suspected - probe_interval.saturating_mul(UNNOTICED_INTERVALS + silent_probers),
            declared: now,
        });
    }

    pub fn after(&self, number: u64) -> Vec<Outage> {
        let first = self.0.partition_point(|outage| outage.number <= number);
        self.0.range(first..).cloned().collect()
    }
}

/// The number of probe intervals for which a silent member can go unsuspected: two until its next probe, one for that
/// probe, and one for gossip.
const UNNOTICED_INTERVALS: u32 = 4;

/// Each other member that is down may have had the turn to probe, which adds an interval. This many count.
const SILENT_PROBERS_MAX: usize = 4;

/// The least time for which an outage can be read.
const OUTAGE_RETENTION: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::record;

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// A member of six on `wan`, whose state last changed at second 97, is gone.
    fn note(outages: &mut Outages, second: u64, state: State, gone: State, suspects: usize) {
        let record = Record {
            state,
            changed: at(97),
            ..record(1)
        };
        let [interval, timeout] = [5, 30].map(Duration::from_secs);
        outages.note(at(second), &record, gone, suspects, interval, timeout);
    }

    #[test]
    fn an_outage_begins_a_few_probes_before_its_suspicion() {
        use State::{Alive, Dead, Left, Suspect};
        for row @ (state, gone, suspects, last_alive) in [
            (Suspect, Dead, 0, Some(77)),
            (Suspect, Dead, 2, Some(67)),
            (Suspect, Dead, 99, Some(57)),
            (Suspect, Left, 0, Some(77)),
            (Alive, Dead, 0, Some(50)),
            (Alive, Left, 0, None),
            (Dead, Left, 0, None),
        ] {
            let mut outages = Outages::default();
            note(&mut outages, 100, state, gone, suspects);
            let found = outages.after(0).pop().map(|outage| outage.last_alive);
            assert_eq!(found, last_alive.map(at), "{row:?}");
        }
    }

    #[test]
    fn a_reader_gets_each_recent_outage_once() {
        let mut outages = Outages::default();
        for second in [100, 200, 201] {
            note(&mut outages, second, State::Suspect, State::Dead, 0);
        }
        let read = |after| Vec::from_iter(outages.after(after).iter().map(|it| (it.number, it.last_alive)));
        assert_eq!(read(0), [(2, at(77)), (3, at(72))]);
        assert_eq!(read(2), [(3, at(72))]);
    }
}
