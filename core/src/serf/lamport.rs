//! Lamport clocks (Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System", 1978;
//! docs/internals/protocol.md#b3-lamport-clocks).

/// The highest Lamport time that is accepted from a peer, unless this node's clock is higher. Real clocks
/// count messages, and stay far below it. Up to this limit, a time may exceed this node's clock by any
/// amount, because a node that has missed a jump of the clocks must still accept the other members' messages.
pub const MAX_LTIME: u64 = 1 << 62;

/// The largest step by which a Lamport time may exceed [`MAX_LTIME`], or this node's clock if that is higher.
/// So a cluster still works after an attacker has pushed its clocks to the limit, but the clocks cannot reach
/// the largest number.
pub const MAX_LTIME_STEP: u64 = 1 << 32;

/// A Lamport clock. Its time is the timestamp of this node's next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LamportClock {
    time: u64,
    announced: u64,
}

impl LamportClock {
    /// A clock that continues from `time`. Clocks start at 1, because stamp 0 means "never".
    pub(crate) fn from_time(time: u64) -> Self {
        LamportClock {
            time: time.max(1),
            announced: 0,
        }
    }

    /// The current time.
    pub fn time(self) -> u64 {
        self.time
    }

    /// One more than the timestamp of this node's last message, or 0 if it has sent none.
    pub fn announced(self) -> u64 {
        self.announced
    }

    /// Returns the stamp for a message of this node, and advances the clock.
    pub(crate) fn stamp(&mut self) -> u64 {
        let stamp = self.time;
        self.time = stamp.saturating_add(1);
        self.announced = self.time;
        stamp
    }

    /// Returns the newest timestamp that was seen, for a message of this node that ties with a peer's. The
    /// clock does not advance.
    pub(crate) fn reuse_latest_stamp(&mut self) -> u64 {
        self.announced = self.time;
        self.time - 1
    }

    /// Advances the clock beyond the stamp of a peer's message.
    pub fn witness(&mut self, seen: u64) {
        self.time = self.time.max(seen.saturating_add(1));
    }

    /// Returns true if a peer's timestamp is plausible. Check this before [`LamportClock::witness`]: one
    /// forged timestamp near `u64::MAX` would make all later events and queries too old.
    pub fn accepts(self, seen: u64) -> bool {
        seen <= self.time.max(MAX_LTIME).saturating_add(MAX_LTIME_STEP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lamport_clock_advances_monotonically_past_received_times() {
        let mut clock = LamportClock::from_time(0);
        assert_eq!(clock.time(), 1);
        for (seen, time) in [(0, 1), (1, 2), (77, 78), (5, 78), (78, 79)] {
            clock.witness(seen);
            assert_eq!(clock.time(), time, "after {seen}");
        }
        assert_eq!((clock.announced(), clock.stamp()), (0, 79));
        assert_eq!((clock.announced(), clock.time()), (80, 80));
    }

    #[test]
    fn a_lamport_time_far_above_the_limit_is_rejected() {
        let mut clock = LamportClock::from_time(0);
        assert!(clock.accepts(MAX_LTIME + MAX_LTIME_STEP));
        assert!(!clock.accepts(MAX_LTIME + MAX_LTIME_STEP + 1));
        assert!(!clock.accepts(u64::MAX));
        // A clock at the limit still advances, and clocks far below it accept its timestamps.
        clock.witness(MAX_LTIME);
        assert!(LamportClock::from_time(0).accepts(clock.time()));
        clock.witness(MAX_LTIME + MAX_LTIME_STEP);
        assert!(clock.accepts(clock.time() + MAX_LTIME_STEP));
        assert!(!clock.accepts(u64::MAX));
    }
}
