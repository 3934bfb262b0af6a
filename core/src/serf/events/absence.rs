//! Finds the user events that were sent while the cluster listed this node as failed or left. Other members
//! have run the `once` handlers for those (docs/internals/handlers.md#events-from-an-absence).
//!
//! A node that restarts after a leave does not know how many events it has missed. It learns that from a peer
//! that is *up to date*. A peer is *behind* instead if it has restarted too, and has not caught up yet.
//!
//! See [`crate::serf::events`] for the terms *job* and *held event*.

use std::time::Duration;

use crate::serf::NodeConfig;
use crate::time::Time;

/// The longest wait for an up-to-date peer, from the first push/pull with a peer that is behind.
const UP_TO_DATE_PEER_WAIT: Duration = Duration::from_secs(1);

/// Tracks which events were sent while this node was not a live member, and whether it has caught up.
#[derive(Debug, Default)]
pub(super) struct Absence {
    /// Events before this Lamport time were sent while peers listed this node as gone, or did not know it.
    pub missed_before: u64,
    /// True if the last run ended with a leave.
    last_run_left: bool,
    /// The event clock that a peer needs to count as up to date: the highest one at which this node or a peer
    /// has restarted, or has seen a member join. `None` once a push/pull with an up-to-date peer has ended
    /// the catch-up.
    catch_up_ltime: Option<u64>,
    /// The time after the first push/pull at which this node stops reporting that it is behind. If all
    /// members have restarted, no peer is up to date.
    catch_up_timeout: Duration,
    first_push_pull_at: Option<Time>,
    /// The peer's event clock in the latest push/pull.
    pub peer_clock: u64,
}

impl Absence {
    /// `clock_at_start` is the event clock in the snapshot, or 0 for a new node.
    pub fn new(config: &NodeConfig, clock_at_start: u64) -> Absence {
        Absence {
            last_run_left: config.left,
            catch_up_ltime: (clock_at_start > 0 && !config.profile.behaves_as_serf())
                .then_some(clock_at_start),
            catch_up_timeout: config.profile.serf.reconnect_interval,
            ..Absence::default()
        }
    }

    /// The Lamport time that this node reports to peers while it is behind: all earlier events predate a
    /// restart or a join. `None` if it is up to date.
    pub fn reported_catch_up_ltime(&self, now: Time) -> Option<u64> {
        let has_timed_out = self
            .first_push_pull_at
            .is_some_and(|first_push_pull| now >= first_push_pull + self.catch_up_timeout);
        if has_timed_out { None } else { self.catch_up_ltime }
    }

    /// Returns true once a restarted node has completed a push/pull with an up-to-date peer.
    pub fn has_caught_up(&self) -> bool {
        self.first_push_pull_at.is_some() && self.catch_up_ltime.is_none()
    }

    /// The deadline until which a node that restarts after a leave holds events, while all its peers are
    /// behind.
    pub fn up_to_date_peer_deadline(&self, now: Time) -> Option<Time> {
        let until = self.first_push_pull_at? + UP_TO_DATE_PEER_WAIT;
        (self.last_run_left && self.catch_up_ltime.is_some() && now < until).then_some(until)
    }

    /// Updates `missed_before` and the catch-up state after a push/pull. `behind` is what the peer has
    /// reported, and `held` is the lowest Lamport time of the events that wait for delivery.
    pub fn handle_push_pull(&mut self, now: Time, behind: Option<u64>, held: Option<u64>) {
        let Some(catch_up_ltime) = self.reported_catch_up_ltime(now) else {
            return;
        };
        let clock = self.peer_clock;

        if self.last_run_left {
            let missed = match (self.first_push_pull_at, self.up_to_date_peer_deadline(now)) {
                (None, _) => clock,
                (_, Some(_)) => behind.unwrap_or(clock),
                // Events that gossip has brought after the wait were sent when this node was a live member.
                _ => behind.unwrap_or(clock).min(held.unwrap_or(clock)),
            };
            self.missed_before = self.missed_before.max(missed);
        }
        self.first_push_pull_at.get_or_insert(now);

        let is_current = behind.is_none() && clock >= catch_up_ltime;
        self.catch_up_ltime = if is_current {
            None
        } else {
            behind.max(Some(catch_up_ltime))
        };
    }

    /// Raises the reported Lamport time to the event clock when a member joins. The jobs of all earlier
    /// events were assigned without that member, and its push/pull may come only after this node lists it as
    /// alive.
    pub fn handle_member_joined(&mut self, clock: u64) {
        self.catch_up_ltime = self.catch_up_ltime.map(|ltime| ltime.max(clock));
    }

    /// Marks all events of the latest push/pull as missed, because its peer listed this node as gone, or not
    /// at all.
    pub fn mark_peer_events_missed(&mut self) {
        self.missed_before = self.missed_before.max(self.peer_clock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A push/pull: its time in seconds, the peer's event clock, the peer's `behind`, and this node's first
    /// held event.
    type PushPull = (u64, u64, Option<u64>, Option<u64>);

    fn at(second: u64) -> Time {
        Time::ZERO + Duration::from_secs(second)
    }

    /// The state of a node that has restarted with event clock 5, after these push/pulls.
    fn after_push_pulls(follows_leave: bool, push_pulls: &[PushPull]) -> Absence {
        let mut absence = Absence {
            last_run_left: follows_leave,
            catch_up_ltime: Some(5),
            catch_up_timeout: Duration::from_secs(30),
            ..Absence::default()
        };
        for &(second, clock, behind, held) in push_pulls {
            absence.peer_clock = clock;
            absence.handle_push_pull(at(second), behind, held);
        }
        absence
    }

    const PEER_BEHIND: PushPull = (0, 5, Some(5), None);

    /// These are the events below the clock of the first peer that is up to date.
    #[test]
    fn events_sent_between_a_leave_and_the_rejoin_count_as_missed() {
        for (meetings, missed_before, case) in [
            (
                &[(0, 8, None, None), (0, 9, None, None)][..],
                8,
                "later events are its own",
            ),
            (&[(0, 8, Some(6), None)], 8, "no peer knew of it before the first"),
            (
                &[PEER_BEHIND, (0, 8, None, Some(6))],
                8,
                "old events are still gossiped",
            ),
            (
                &[(0, 1, None, None), (0, 8, None, None)],
                8,
                "a new node is not up to date",
            ),
            (
                &[PEER_BEHIND, (0, 8, Some(6), None)],
                6,
                "a peer has stopped later",
            ),
            (&[PEER_BEHIND, (9, 8, None, None)], 8, "the wait is over"),
            (
                &[PEER_BEHIND, (9, 8, None, Some(7))],
                7,
                "a new event waits behind a gap",
            ),
            (
                &[PEER_BEHIND, (30, 8, None, None)],
                5,
                "all members have restarted",
            ),
        ] {
            assert_eq!(
                after_push_pulls(true, meetings).missed_before,
                missed_before,
                "{case}"
            );
            assert_eq!(after_push_pulls(false, meetings).missed_before, 0, "{case}");
        }
    }

    #[test]
    fn a_restarted_node_is_catching_up_until_it_syncs_with_a_current_peer() {
        let state = |absence: Absence, second| {
            (
                absence.reported_catch_up_ltime(at(second)),
                absence.up_to_date_peer_deadline(at(second)),
            )
        };

        assert_eq!(state(after_push_pulls(true, &[]), 99), (Some(5), None));
        assert_eq!(
            state(after_push_pulls(true, &[PEER_BEHIND]), 0),
            (Some(5), Some(at(1)))
        );
        assert_eq!(state(after_push_pulls(false, &[PEER_BEHIND]), 0), (Some(5), None));
        assert_eq!(
            state(after_push_pulls(true, &[(0, 8, Some(6), None)]), 1),
            (Some(6), None)
        );
        assert_eq!(state(after_push_pulls(true, &[PEER_BEHIND]), 30), (None, None));
        assert_eq!(
            state(after_push_pulls(true, &[PEER_BEHIND, (0, 5, None, None)]), 0),
            (None, None)
        );
    }

    #[test]
    fn a_member_join_raises_the_lamport_time_to_catch_up_to() {
        let mut absence = after_push_pulls(true, &[PEER_BEHIND]);
        absence.handle_member_joined(7);
        absence.handle_member_joined(6);
        assert_eq!(
            (absence.reported_catch_up_ltime(at(9)), absence.missed_before),
            (Some(7), 5)
        );
        let mut current = after_push_pulls(true, &[(0, 5, None, None)]);
        current.handle_member_joined(7);
        assert_eq!(current.reported_catch_up_ltime(at(9)), None);
    }

    #[test]
    fn events_stay_marked_as_missed_after_syncing_with_a_lagging_peer() {
        let mut absence = after_push_pulls(true, &[(0, 8, None, None), PEER_BEHIND]);
        absence.mark_peer_events_missed();
        assert_eq!(absence.missed_before, 8);
    }
}
