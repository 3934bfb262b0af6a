//! Finds the user events that were sent while the cluster took this node for gone, whose jobs other members have run
//! (docs/internals/user-events.md#events-from-an-absence).
//!
//! A node that has left knows that it was gone, but not for how many events. Only a peer that is up to date can tell.

use std::time::Duration;

use crate::serf::NodeConfig;
use crate::time::Time;

/// The longest wait for a peer that is up to date, from the first push/pull with one that is not.
const CURRENT_PEER_WAIT: Duration = Duration::from_secs(1);

/// What this node knows about the events of its absence.
#[derive(Debug, Default)]
pub(super) struct Absence {
    /// Events before this Lamport time were sent while peers took this node for gone, or did not know it.
    pub missed_before: u64,
    /// True if the last run ended with a leave.
    follows_leave: bool,
    /// The highest event clock with which this node or a peer has restarted or has seen a member join, until a peer is
    /// up to date.
    stale_before: Option<u64>,
    /// The time after the first push/pull at which this node counts as up to date: all members may have restarted.
    timeout: Duration,
    first_peer: Option<Time>,
    /// The event clock in the latest push/pull.
    pub peer_clock: u64,
}

impl Absence {
    /// Begins a run with the event clock of the last one, or with 0.
    pub fn new(config: &NodeConfig, clock_at_start: u64) -> Absence {
        Absence {
            follows_leave: config.left,
            stale_before: (clock_at_start > 0 && !config.profile.behaves_as_serf()).then_some(clock_at_start),
            timeout: config.profile.serf.reconnect_interval,
            ..Absence::default()
        }
    }

    /// While this node may be behind its cluster: a Lamport time before which all events are older than a restart or a join.
    pub fn behind(&self, now: Time) -> Option<u64> {
        let has_timed_out = self.first_peer.is_some_and(|met| now >= met + self.timeout);
        if has_timed_out { None } else { self.stale_before }
    }

    /// Returns true once a restarted node has the events of a peer that is up to date.
    pub fn has_caught_up(&self) -> bool {
        self.first_peer.is_some() && self.stale_before.is_none()
    }

    /// The end of the wait for a peer that is up to date, while a node that had left has met only others.
    pub fn waits_until(&self, now: Time) -> Option<Time> {
        let until = self.first_peer? + CURRENT_PEER_WAIT;
        (self.follows_leave && self.stale_before.is_some() && now < until).then_some(until)
    }

    /// Call this for a push/pull with another node, which has reported `behind`. `held` is the lowest Lamport time of
    /// the events that wait for their delivery.
    pub fn meet(&mut self, now: Time, behind: Option<u64>, held: Option<u64>) {
        let Some(stale_before) = self.behind(now) else {
            return;
        };
        let clock = self.peer_clock;
        if self.follows_leave {
            let missed = match (self.first_peer, self.waits_until(now)) {
                (None, _) => clock,
                (_, Some(_)) => behind.unwrap_or(clock),
                // What gossip has brought after the wait was sent to a live member.
                _ => behind.unwrap_or(clock).min(held.unwrap_or(clock)),
            };
            self.missed_before = self.missed_before.max(missed);
        }
        self.first_peer.get_or_insert(now);
        let is_current = behind.is_none() && clock >= stale_before;
        self.stale_before = if is_current {
            None
        } else {
            behind.max(Some(stale_before))
        };
    }

    /// Call this with the event clock when a member joins. The jobs of all earlier events were assigned without it, and
    /// its push/pull may come only after this node lists it as alive.
    pub fn note_joined(&mut self, clock: u64) {
        self.stale_before = self.stale_before.map(|stale_before| stale_before.max(clock));
    }

    /// Call this if the latest peer took this node for gone, or did not know it.
    pub fn came_back(&mut self) {
        self.missed_before = self.missed_before.max(self.peer_clock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second of a push/pull, the peer's clock, what it reports as `behind`, and the first held event.
    type Meeting = (u64, u64, Option<u64>, Option<u64>);

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// A node that has restarted with the clock 5.
    fn after(follows_leave: bool, meetings: &[Meeting]) -> Absence {
        let mut absence = Absence {
            follows_leave,
            stale_before: Some(5),
            timeout: Duration::from_secs(30),
            ..Absence::default()
        };
        for &(second, clock, behind, held) in meetings {
            absence.peer_clock = clock;
            absence.meet(at(second), behind, held);
        }
        absence
    }

    const STALE: Meeting = (0, 5, Some(5), None);

    #[test]
    fn a_node_that_had_left_has_missed_the_events_of_the_first_peer_that_is_up_to_date() {
        for (meetings, missed_before, case) in [
            (
                &[(0, 8, None, None), (0, 9, None, None)][..],
                8,
                "later events are its own",
            ),
            (&[(0, 8, Some(6), None)], 8, "no peer knew of it before the first"),
            (
                &[STALE, (0, 8, None, Some(6))],
                8,
                "old events are still gossiped",
            ),
            (
                &[(0, 1, None, None), (0, 8, None, None)],
                8,
                "a new node is not up to date",
            ),
            (&[STALE, (0, 8, Some(6), None)], 6, "a peer has stopped later"),
            (&[STALE, (9, 8, None, None)], 8, "the wait is over"),
            (
                &[STALE, (9, 8, None, Some(7))],
                7,
                "a new event waits behind a gap",
            ),
            (&[STALE, (30, 8, None, None)], 5, "all members have restarted"),
        ] {
            assert_eq!(after(true, meetings).missed_before, missed_before, "{case}");
            assert_eq!(after(false, meetings).missed_before, 0, "{case}");
        }
    }

    #[test]
    fn a_node_is_behind_until_a_peer_is_up_to_date_and_waits_briefly_if_it_had_left() {
        let state = |absence: Absence, second| (absence.behind(at(second)), absence.waits_until(at(second)));
        assert_eq!(state(after(true, &[]), 99), (Some(5), None));
        assert_eq!(state(after(true, &[STALE]), 0), (Some(5), Some(at(1))));
        assert_eq!(state(after(false, &[STALE]), 0), (Some(5), None));
        assert_eq!(state(after(true, &[(0, 8, Some(6), None)]), 1), (Some(6), None));
        assert_eq!(state(after(true, &[STALE]), 30), (None, None));
        assert_eq!(state(after(true, &[STALE, (0, 5, None, None)]), 0), (None, None));
    }

    #[test]
    fn a_node_that_is_behind_reports_the_events_from_before_the_last_join() {
        let mut absence = after(true, &[STALE]);
        absence.note_joined(7);
        absence.note_joined(6);
        assert_eq!((absence.behind(at(9)), absence.missed_before), (Some(7), 5));
        let mut current = after(true, &[(0, 5, None, None)]);
        current.note_joined(7);
        assert_eq!(current.behind(at(9)), None);
    }

    #[test]
    fn a_peer_that_is_behind_takes_back_no_missed_event() {
        let mut absence = after(true, &[(0, 8, None, None), STALE]);
        absence.came_back();
        assert_eq!(absence.missed_before, 8);
    }
}
