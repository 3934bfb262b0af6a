//! The cluster time, with which events are stamped (docs/internals/user-events.md#cluster-time). It counts milliseconds,
//! follows the node's monotonic clock, and rises to every later time that the node hears.

use std::time::Duration;

use crate::serf::lamport::LamportClock;
use crate::time::Time;

/// This node's view of the cluster time.
#[derive(Debug)]
pub(super) struct ClusterClock {
    /// The cluster time at `set_at`.
    time: u64,
    set_at: Time,
    /// The highest stamp that this node has sent or received.
    latest_stamp: u64,
    /// The sum of all jumps since [`ClusterClock::take_jumps`].
    jumps: i64,
}

impl ClusterClock {
    /// A clock that shows this time now.
    pub fn new(time: u64, now: Time) -> ClusterClock {
        ClusterClock {
            // On the wire, 0 stands for no time.
            time: time.max(1),
            set_at: now,
            latest_stamp: 0,
            jumps: 0,
        }
    }

    /// The cluster time, which is below no stamp that this node has seen.
    pub fn read(&self, now: Time) -> u64 {
        let time = self.time.saturating_add(millis(now.since(self.set_at)));
        time.max(self.latest_stamp)
    }

    /// The cluster time at an earlier moment, judged by the present one.
    pub fn time_at(&self, earlier: Time, now: Time) -> u64 {
        self.read(now).saturating_sub(millis(now.since(earlier)))
    }

    /// The moment on the node's clock at which an event got this stamp.
    pub fn moment_of(&self, stamp: u64, now: Time) -> Time {
        now - Duration::from_millis(self.read(now).saturating_sub(stamp))
    }

    pub fn latest_stamp(&self) -> u64 {
        self.latest_stamp
    }

    /// A stamp above every time that this clock has shown.
    pub fn next_stamp(&self, now: Time) -> u64 {
        self.read(now).saturating_add(1)
    }

    /// Returns true if a peer's time is plausible. Times have the bounds of Lamport times.
    pub fn accepts(&self, now: Time, time: u64) -> bool {
        LamportClock::from_time(self.read(now)).accepts(time)
    }

    /// Rises to a peer's time.
    pub fn witness(&mut self, now: Time, time: u64) {
        if time > self.read(now) {
            self.set(now, time);
        }
    }

    /// Rises to the stamp of an event. A new stamp is a millisecond ahead of its sender's clock, which must not add up.
    pub fn witness_stamp(&mut self, now: Time, stamp: u64) {
        self.witness(now, stamp.saturating_sub(1));
        self.latest_stamp = self.latest_stamp.max(stamp);
    }

    /// Takes this time, even a lower one.
    pub fn set(&mut self, now: Time, time: u64) {
        let time = time.max(self.latest_stamp);
        let jump = time.checked_signed_diff(self.read(now)).unwrap_or(0);
        self.jumps = self.jumps.saturating_add(jump);
        self.time = time;
        self.set_at = now;
    }

    /// How far the clock has jumped since the last call.
    pub fn take_jumps(&mut self) -> i64 {
        std::mem::take(&mut self.jumps)
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn stamps_are_distinct_and_do_not_make_the_clock_run_fast() {
        let mut clock = ClusterClock::new(100, at(0));
        for (now, expected) in [(0, 101), (0, 102), (10, 111), (20, 121)] {
            let stamp = clock.next_stamp(at(now));
            clock.witness_stamp(at(now), stamp);
            assert_eq!(stamp, expected);
        }
        assert_eq!((clock.read(at(50)), clock.take_jumps()), (150, 0));
    }

    #[test]
    fn the_clock_is_never_set_below_a_stamp() {
        let mut clock = ClusterClock::new(900, at(0));
        clock.witness_stamp(at(0), 300);
        clock.witness(at(0), 200);
        assert_eq!(clock.read(at(0)), 900);
        clock.set(at(0), 200);
        assert_eq!((clock.read(at(0)), clock.take_jumps()), (300, -600));
    }
}
