//! Estimates when each failed member went down, which is earlier than its detection. A member that takes over
//! work from the failed one catches up from that time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::members::{Record, State};
use crate::time::Time;

/// The outage of a member that went silent, and is now listed as dead or left.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The sequence number of this outage among those that this node has seen, from 1.
    pub number: u64,
    pub member: Arc<str>,
    /// A time at which the member was almost certainly still working.
    pub last_alive: Time,
    /// When this node listed the member as gone.
    pub declared: Time,
}

/// The times that failure detection takes in this cluster.
#[derive(Clone, Copy, Debug)]
pub struct DetectionTimes {
    pub probe_interval: Duration,
    pub shortest_suspicion: Duration,
    /// The delay in detection that each other silent member adds. Such a member does not probe, drops gossip
    /// and sends no nacks, which makes the live members probe up to eight times more slowly.
    pub per_silent_member: Duration,
}

impl DetectionTimes {
    pub fn of(cx: &Context<'_>, members: usize) -> DetectionTimes {
        let profile = &cx.config.profile;
        let (shortest, longest) = profile.suspicion_bounds(members, profile.probe_interval);
        DetectionTimes {
            probe_interval: profile.probe_interval,
            shortest_suspicion: shortest,
            per_silent_member: longest / members as u32,
        }
    }
}

/// The latest outages, oldest first. An outage is kept even if its member returns.
#[derive(Debug, Default)]
pub struct Outages(VecDeque<Outage>);

impl Outages {
    /// Records an outage, unless the member has left without being suspected. Call this before `record`
    /// changes to the state `gone`. `suspects` is the number of other suspects.
    pub fn note(&mut self, now: Time, record: &Record, gone: State, suspects: usize, times: DetectionTimes) {
        let suspected = match (record.state, gone) {
            // This includes a suspect that leaves, because it has not caught up on what it missed while
            // silent.
            (State::Suspect, _) => record.changed,
            (State::Alive, State::Dead) => now - times.shortest_suspicion,
            _ => return,
        };

        let number = self.0.back().map_or(1, |last| last.number + 1);
        let expired = self
            .0
            .partition_point(|outage| outage.declared + OUTAGE_RETENTION < now);
        self.0.drain(..expired);

        let silent_since = suspected - times.probe_interval.saturating_mul(UNNOTICED_INTERVALS);
        let earlier = self.0.partition_point(|outage| outage.declared < silent_since);
        let also_silent = (suspects + self.0.len() - earlier) as u32;
        self.0.push_back(Outage {
            number,
            member: Arc::clone(&record.facts.name),
            last_alive: silent_since - times.per_silent_member.saturating_mul(also_silent),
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

/// The least time for which an outage is kept. It covers the suspicions of members that have gone down with it.
const OUTAGE_RETENTION: Duration = Duration::from_secs(10 * 60);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::record;

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// Records that a member of a six-node `wan` cluster changes from `state`, which it entered 3 s ago, to
    /// `gone`.
    fn note(outages: &mut Outages, second: u64, state: State, gone: State, suspects: usize) {
        let record = Record {
            state,
            changed: at(second - 3),
            ..record(1)
        };
        let times = DetectionTimes {
            probe_interval: Duration::from_secs(5),
            shortest_suspicion: Duration::from_secs(30),
            per_silent_member: Duration::from_secs(30),
        };
        outages.note(at(second), &record, gone, suspects, times);
    }

    #[test]
    fn an_outage_is_backdated_to_a_few_probe_intervals_before_the_suspicion() {
        use State::{Alive, Dead, Left, Suspect};
        for row @ (state, gone, suspects, last_alive) in [
            (Suspect, Dead, 0, Some(77)),
            (Suspect, Dead, 2, Some(17)),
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

    /// Old outages expire, and the others are read by their sequence number.
    #[test]
    fn an_outage_that_overlaps_another_is_backdated_further() {
        let mut outages = Outages::default();
        for second in [100, 800, 900, 901] {
            note(&mut outages, second, State::Suspect, State::Dead, 0);
        }
        let read = |after| Vec::from_iter(outages.after(after).iter().map(|it| (it.number, it.last_alive)));
        assert_eq!(read(0), [(2, at(777)), (3, at(877)), (4, at(848))]);
        assert_eq!(read(3), [(4, at(848))]);
    }
}
