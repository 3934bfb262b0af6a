//! Makes probes longer while this node is slow: Lifeguard's local health awareness, and its extensions in
//! [`crate::swim::local_health`].
//!
//! A member that was asked for an indirect ping must send an ack or a nack. Each missing answer suggests that
//! this node itself is slow or isolated. So it raises the local health score, which makes the next probes
//! longer.

use std::net::SocketAddr;
use std::time::Duration;

use super::{Probe, Prober, Scope};
use crate::swim::Context;
use crate::swim::local_health::slowness::OVERLOAD_INTERVAL;
use crate::swim::members::Members;
use crate::swim::sites::ProbePace;
use crate::swim::timers::Timer;
use crate::time::Time;
use crate::wire::message::Ack;

/// The times at which a probe that starts now asks other members, and at which it ends.
pub(super) fn deadlines(cx: &mut Context<'_>, pace: ProbePace) -> (Time, Time) {
    let health = cx.slowness.health_score();
    cx.measures.degraded_probes += u64::from(health > 0);
    let start = cx.now + cx.slowness.extra_timeout();
    let interval = pace.interval.saturating_mul(health + 1);
    (start + pace.timeout, start + interval)
}

impl Prober {
    /// Extends each running probe by `pause`, the time for which this process did not run. Its round trip is
    /// not measured.
    pub fn extend_after_pause(&mut self, cx: &mut Context<'_>, pause: Duration) {
        for probe in self.probes() {
            probe.indirect_at = (probe.indirect_at + pause).max(cx.now);
            probe.ends_at = (probe.ends_at + pause).max(cx.now);
            probe.paused = true;
            cx.timers
                .set(probe.indirect_at, Timer::ProbeTimeout(probe.seq_no));
            cx.timers.set(probe.ends_at, Timer::ProbeDeadline(probe.seq_no));
        }
    }
}

impl Probe {
    /// Extends a probe that is about to fail by one more ping, while hosts are overloaded and its target may still be
    /// restarting.
    pub(super) fn extend_if_overloaded(&mut self, cx: &mut Context<'_>, members: &Members) {
        if cx.slowness.is_overloaded(cx.now, members)
            && !self.has_stream_ack()
            && (self.ends_at..self.sent + cx.slowness.restart_time()).contains(&cx.now)
        {
            self.ends_at = cx.now + OVERLOAD_INTERVAL;
            cx.timers.set(self.ends_at, Timer::ProbeDeadline(self.seq_no));
            cx.ping(&self.facts, self.seq_no);
        }
    }

    /// Records and returns the round trip of a direct ack, unless the ack is late or this process has paused.
    pub(super) fn measure_round_trip(&self, cx: &mut Context<'_>, ack: &Ack<'_>) -> Option<Duration> {
        if cx.now >= self.indirect_at || self.paused {
            return None;
        }

        let round_trip = cx.now.since(self.sent);
        // Leave out the frequent probes within the site, which would hide the latency to other members.
        if self.scope == Scope::All {
            cx.slowness.round_trips.note(round_trip);
            cx.delegate
                .ping_answered(cx.now, &self.facts, round_trip, ack.payload);
        }
        Some(round_trip)
    }

    /// Lowers the health score after an ack, unless the target itself has answered late.
    ///
    /// Then one of the two hosts is slow. If many targets answer late, this node is slow, or all nodes are, and then
    /// probes make them even slower. So the score rises. But the network may also be slow, and a node that probes too
    /// slowly notices failures late. So the score rises only to half of its maximum. An ack that another member has
    /// relayed does not raise the score: the direct ping may just have been lost.
    pub(super) fn change_health_after_ack(&self, cx: &mut Context<'_>, from: SocketAddr) {
        let profile = &cx.config.profile;
        let is_late = cx.now.since(self.sent) > self.timeout && from == self.facts.socket();
        if !is_late || !profile.refinements.notices_pauses {
            cx.slowness.change_health(cx.config, -1);
        } else if cx.slowness.health_score() < profile.awareness_max_multiplier / 2 {
            cx.slowness.change_health(cx.config, 1);
        }
    }

    /// Raises the health score by the number of missing nacks, unless the target has answered over TCP.
    ///
    /// A refused connection shows that the target is at fault, so missing nacks then do not count against this node.
    /// Nor do they in a probe within the site: nacks are sent with the cluster's timing, which may be too late.
    pub(super) fn change_health_at_deadline(&self, cx: &mut Context<'_>) {
        if self.has_stream_ack() {
            cx.slowness.change_health(cx.config, -1);
        } else if self.refused.is_none() && self.scope == Scope::All {
            let missed = match self.expected_nacks {
                0 => 1,
                expected => expected.saturating_sub(self.nacks.len() as u32),
            };
            cx.slowness.change_health(cx.config, missed as i32);
        }
    }
}
