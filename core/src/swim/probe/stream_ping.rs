//! The fallback ping over TCP. It saves a target that only datagrams fail to reach, and a refused connection shows
//! early that the target's process has exited.

use std::time::Duration;

use tracing::{debug, warn};

use super::{Probe, Prober};
use crate::swim::failure::Cause;
use crate::swim::liveness::Liveness;
use crate::swim::pending::StreamPingResult;
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, PeerError};

/// This many probes in a row without a UDP answer suggest a firewall. Two would be too few: a cluster of two
/// hosts has no indirect pings, so at 1 % loss it misses two in a row about once an hour on `lan`.
const UDP_MISSES_BEFORE_WARNING: u32 = 3;

/// The state of a probe's ping over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamPing {
    /// The ping was not sent, or has failed.
    Idle,
    InFlight,
    Answered,
}

impl Prober {
    /// Pings the target over TCP, because the ack of the direct ping is late. Does nothing if this process
    /// has paused.
    pub fn handle_late_ack(&mut self, cx: &mut Context<'_>, seq_no: u32) {
        if let Some(probe) = self.probe(seq_no).filter(|probe| !probe.paused) {
            probe.send_stream_ping(cx);
        }
    }

    /// Records the result of the TCP ping. A refused connection shortens the probe.
    pub fn handle_stream_ping_result(
        &mut self,
        cx: &mut Context<'_>,
        liveness: &mut Liveness,
        seq_no: u32,
        answer: StreamPingResult,
    ) {
        let Some(probe) = self.probe(seq_no) else { return };
        probe.stream = StreamPing::Idle;

        match answer {
            StreamPingResult::Ack => {
                probe.stream = StreamPing::Answered;
                liveness.note_packet_from(cx, probe.facts.socket());
            }
            StreamPingResult::NoAck => {
                debug!(target: "memberlist", "Fallback ping of {} got no ack", probe.facts.name)
            }
            StreamPingResult::Failed(failure) => {
                debug!(target: "memberlist", "Failed fallback ping: {failure}");
                // If the local system has rejected the UDP ping, it may also be what has refused the
                // connection.
                if failure.cause == Cause::Refused && !probe.send_failed && cx.refusals_are_evidence() {
                    probe.shorten_after_refusal(cx, &mut liveness.view);
                }
            }
        }
    }

    /// Logs a probe that was answered only over TCP.
    pub(super) fn log_udp_miss(&mut self, cx: &mut Context<'_>, name: &str) {
        let text = format!(
            "Was able to connect to {name} over TCP but UDP probes failed, network may be misconfigured"
        );
        if self.note_udp_miss(cx, name) && !cx.is_confined_to_loopback {
            warn!(target: "memberlist", "{text}");
        } else {
            debug!(target: "memberlist", "{text}");
        }
    }

    /// Counts a probe that was answered only over TCP. Returns true if that is worth a warning. Consecutive
    /// misses count across members too, because in a large cluster the next probe of the same member is
    /// minutes away.
    pub(super) fn note_udp_miss(&mut self, cx: &mut Context<'_>, name: &str) -> bool {
        self.udp_misses = self.udp_misses.saturating_add(1);
        let of_member = cx.peer_errors.repeats.count(PeerError::Datagrams, name);
        let is_lasting = of_member.max(self.udp_misses) >= UDP_MISSES_BEFORE_WARNING;
        is_lasting && (of_member == UDP_MISSES_BEFORE_WARNING || of_member.is_power_of_two())
    }

    pub(super) fn forget_udp_misses(&mut self, cx: &mut Context<'_>, name: &str) {
        self.udp_misses = 0;
        cx.peer_errors.repeats.over(PeerError::Datagrams, name);
    }
}

impl Probe {
    pub(super) fn has_stream_ack(&self) -> bool {
        self.stream == StreamPing::Answered
    }

    /// Sets the timer at which the ack of the direct ping counts as late, if the profile has such a time.
    pub(super) fn schedule_stream_ping(&self, cx: &mut Context<'_>) {
        if let Some(late) = cx.slowness.stream_ping_delay(cx, &self.facts) {
            let late = cx.now + late.min(self.timeout) + cx.slowness.average_extra_time();
            cx.timers.set(late, Timer::LateAck(self.seq_no));
        }
    }

    /// Pings the target over TCP, unless such a ping is running, was answered or was refused. Called twice:
    /// when the ack of the direct ping is late, and when the direct ping has timed out.
    pub(super) fn send_stream_ping(&mut self, cx: &mut Context<'_>) {
        let is_idle = self.stream == StreamPing::Idle && self.refused.is_none();
        if is_idle && self.facts.takes_stream_pings() && !cx.config.profile.disable_tcp_pings {
            self.stream = StreamPing::InFlight;
            let timeout = self.ends_at.since(cx.now).max(Duration::from_millis(1));
            cx.ping_over_stream(self.facts.socket(), &self.facts.name, self.seq_no, timeout);
        }
    }

    /// Shortens the probe after the target's host has refused a connection. Other members are asked at once,
    /// and the probe ends as soon as their acks would be late.
    fn shorten_after_refusal(&mut self, cx: &mut Context<'_>, view: &mut View) {
        self.refused = Some(cx.now);
        self.ping_indirectly(cx, view);
        self.ends_at = self.ends_at.min(cx.now + cx.ack_timeout(&self.facts) * 2);
        cx.timers.set(self.ends_at, Timer::ProbeDeadline(self.seq_no));
    }
}
