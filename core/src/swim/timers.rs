//! The timers of the SWIM layer. Loops can rest while they have nothing to do.

use std::net::SocketAddr;
use std::time::Duration;

use super::members::NodeId;
use crate::deadline::Deadlines;
use crate::time::Time;

/// The action of the SWIM layer when a timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Probe the next member.
    Probe,
    /// The time for the direct ping with this sequence number is over: ask other members to ping the target.
    ProbeTimeout(u32),
    /// The time for the probe with this sequence number is over: end the probe.
    ProbeDeadline(u32),
    /// The time for the ping with this sequence number, which a peer has asked for, is over: send a nack.
    Relay(u32),
    /// The time to refute may be over for this suspect: declare the member failed.
    Suspicion(NodeId),
    /// The ack of the ping with this sequence number is late: ping the target over a stream as well.
    LateAck(u32),
    /// Take the next step in gathering evidence about this suspect.
    Evidence(NodeId),
    /// Take the next step in checking an address that is claimed for this member.
    Look(NodeId),
    /// Ping this member, which has returned after a failure.
    Return(NodeId),
    /// Ping the members that failed during a partition.
    AfterCut,
    /// Send the next gossip round.
    Gossip,
    /// Send the next wave of eager gossip.
    Eager,
    /// Start a push/pull with a random member.
    PushPull,
    /// The extra push/pull of a new member.
    AfterJoin,
    /// Start a push/pull if the gap in the user events is still open.
    Gap,
    /// Give up the join with this number, because the gateway has given this node no address in time.
    Join(u64),
    /// Read the list of another target of a join, because the first ones have not answered yet.
    NextLook,
    /// Take the next step in choosing this node's own address.
    Address,
    /// The host that has asked on the stream of this number was not reached in time.
    DialBack(u64),
    /// Refresh the allocations at the gateways.
    Refresh,
    /// Tell the next members that this node has moved.
    Call,
    /// Tell a guest again that a stream waits for it.
    RelayedStream(u64),
    /// Probe the next neighbour.
    Neighbour,
    /// Repeat the broadcasts to other sites that have not come back from there.
    Crossing,
    /// The pings to the two addresses of the member that announces this one have had their time.
    Nearby(SocketAddr),
}

/// The timers that are set, and the loops that rest.
#[derive(Debug, Default)]
pub struct Timers {
    deadlines: Deadlines<Timer>,
    /// The resting loops. Each has the time of its next turn, and its interval.
    pub(super) resting: Vec<(Timer, Time, Duration)>,
}

impl Timers {
    pub fn set(&mut self, at: Time, timer: Timer) {
        self.deadlines.set(at, timer);
    }

    /// Cancels all timers for which `is_outdated` returns true.
    pub fn cancel(&mut self, is_outdated: impl Fn(&Timer) -> bool) {
        self.resting.retain(|(timer, ..)| !is_outdated(timer));
        self.deadlines.cancel(is_outdated);
    }

    /// The time of the earliest timer.
    pub fn next(&self) -> Option<Time> {
        self.deadlines.next()
    }

    /// Removes the earliest timer that is due, and returns it.
    pub fn pop_due(&mut self, now: Time) -> Option<Timer> {
        self.deadlines.pop_due(now)
    }

    pub fn len(&self) -> usize {
        self.deadlines.len()
    }

    /// Lets a loop rest whose next turn would be at `next`. The process is not woken for it until
    /// [`Timers::wake`].
    pub fn rest(&mut self, timer: Timer, next: Time, interval: Duration) {
        self.resting.push((timer, next, interval));
    }

    /// Resumes the resting loops for which `which` returns true, at the times that they would have kept.
    pub fn wake(&mut self, now: Time, which: impl Fn(Timer) -> bool) {
        for (timer, due, interval) in self.resting.extract_if(.., |(timer, ..)| which(*timer)) {
            let missed = now.since(due).as_nanos().div_ceil(interval.as_nanos());
            let missed = u32::try_from(missed).unwrap_or(u32::MAX);
            self.deadlines.set(due + interval.saturating_mul(missed), timer);
        }
    }
}
