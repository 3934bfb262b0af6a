//! Failure detection: the probe cycle of SWIM, with Lifeguard's nacks (docs/internals/protocol.md#a15-probe-cycle).
//!
//! This node probes one member at a time:
//!
//! 1. It chooses a target, and pings it ([`Prober::start`]).
//! 2. If no ack comes within the probe timeout, it asks a few other members to ping the target
//!    ([`Prober::handle_timeout`]). Each of them answers with an ack or a nack.
//! 3. Any ack ends the probe ([`Prober::handle_ack`]). Without one, the target becomes suspect at the end of the probe
//!    interval ([`Prober::handle_deadline`]).
//!
//! The cycle reports each timeout, ack and failure to [`Liveness`], which draws the conclusions.
//!
//! | file | what it adds to the cycle |
//! | --- | --- |
//! | `targets.rs`, `turns.rs` | which member is next. A *turn* is one step of the order that all members agree on |
//! | `timing.rs` | longer probes while this node is slow |
//! | `stream_ping.rs` | a ping over TCP, in case only datagrams are lost |
//! | `answers.rs`, `amplification.rs` | the answers to the probes of other members |
//!
//! A *neighbour* is a member of this node's own site; neighbours probe each other in a second, faster cycle.

mod amplification;
pub mod answers;
mod stream_ping;
mod targets;
mod timing;
mod turns;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};

use super::Context;
use super::exchange::scheduler::sync_if_digest_differs;
use super::liveness::Liveness;
use super::members::{Facts, NodeId, Record, State};
use super::pending::Purpose;
use super::suspects::suspicion::IndirectProbe;
use super::timers::Timer;
use super::view::View;
use crate::time::Time;
use crate::wire::message::Ack;
use stream_ping::StreamPing;
use turns::ProbeTurns;

/// The members among which a probe chooses its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All members, with the cluster's timing.
    All,
    /// The other members of this node's site, with the site's timing.
    Site,
}

/// The current probe.
#[derive(Debug)]
struct Probe {
    seq_no: u32,
    scope: Scope,
    target: NodeId,
    facts: Arc<Facts>,
    sent: Time,
    /// The timeout of the direct ping, if no host is slow.
    timeout: Duration,
    /// When the direct ping times out. Then indirect pings are sent.
    indirect_at: Time,
    indirect_sent: bool,
    /// True if the operating system failed to send the direct ping.
    send_failed: bool,
    /// The end of the probe. If no ack has arrived by then, the target becomes suspect.
    ends_at: Time,
    /// The members that were asked for an indirect ping.
    relays: Vec<Arc<Facts>>,
    expected_nacks: u32,
    /// The addresses of the members that have sent a nack.
    nacks: Vec<SocketAddr>,
    stream: StreamPing,
    /// The time when the target's host refused a connection, if it did.
    refused: Option<Time>,
    /// True if this process paused during the probe. Then the measured round trip means nothing.
    paused: bool,
}

/// A sequence of probes, of which one runs at a time.
#[derive(Debug, Default)]
struct Cycle {
    probe: Option<Probe>,
    /// True if the next probe is due and waits for the end of the current one.
    is_pending: bool,
}

/// Runs two probe cycles at the same time: one over all members, and one over the members of this node's
/// site.
#[derive(Debug, Default)]
pub struct Prober {
    all: Cycle,
    site: Cycle,
    pub turns: ProbeTurns,
    /// The number of probes since the last UDP ack that were answered only over TCP.
    udp_misses: u32,
}

impl Prober {
    /// Begins the next probe, or defers it until the current one has ended. Called once in each probe interval.
    pub fn tick(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, scope: Scope) {
        let Some(interval) = scope.schedule_next_tick(cx, &mut liveness.view) else {
            return;
        };

        let cycle = self.cycle(scope);
        if cycle.probe.is_some() {
            // If several probes are due during a long probe, only one of them starts when it ends.
            cycle.is_pending = true;
        } else {
            self.start(cx, liveness, scope);
        }
        liveness.ping_last_sender(cx, interval);
    }

    /// Chooses a target, and sends the direct ping.
    fn start(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, scope: Scope) {
        let Some((target, record, pace)) = self.choose_target(cx, liveness, scope) else {
            return;
        };
        let Record { facts, state, .. } = record;

        let seq_no = cx.pending_requests.open(Purpose::Probe);
        let (indirect_at, ends_at) = timing::deadlines(cx, pace);
        let probe = Probe {
            seq_no,
            scope,
            target,
            facts: Arc::clone(&facts),
            sent: cx.now,
            timeout: pace.timeout,
            indirect_at,
            indirect_sent: false,
            send_failed: false,
            ends_at,
            relays: Vec::new(),
            expected_nacks: 0,
            nacks: Vec::new(),
            stream: StreamPing::Idle,
            refused: None,
            paused: false,
        };
        cx.timers.set(indirect_at, Timer::ProbeTimeout(seq_no));
        cx.timers.set(ends_at, Timer::ProbeDeadline(seq_no));
        probe.schedule_stream_ping(cx);
        self.cycle(scope).probe = Some(probe);

        if state == State::Alive || !cx.config.profile.refinements.buddy {
            liveness.view.ping(cx, &facts, seq_no);
            cx.delegate.probe_sent(cx.now, &facts);
        } else {
            // Lifeguard's buddy system: a suspect learns of the suspicion with the ping, so that it can refute.
            cx.ping_suspect(&facts, record.incarnation, seq_no);
        }
    }

    /// Asks other members to ping the target, because the direct ping has timed out.
    pub fn handle_timeout(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, seq_no: u32) {
        if let Some(probe) = self.probe(seq_no).filter(|probe| probe.indirect_at <= cx.now) {
            liveness.note_probe_timeout(cx, probe.target, probe.sent, probe.has_stream_ack());
            probe.ping_indirectly(cx, &mut liveness.view);
        }
    }

    /// Asks other members at once, if the datagram that the operating system failed to send was a direct ping.
    pub fn handle_send_failed(
        &mut self,
        cx: &mut Context<'_>,
        liveness: &mut Liveness,
        to: SocketAddr,
        reason: &str,
    ) {
        let is_direct = |probe: &&mut Probe| probe.facts.socket() == to && !probe.indirect_sent;
        if let Some(probe) = self.probes().find(is_direct) {
            probe.send_failed = true;
            liveness.accusations.note_send_error(cx, &probe.facts, reason);
            probe.ping_indirectly(cx, &mut liveness.view);
        }
    }

    /// Ends a probe with an ack, which comes from the target, or from a member that was asked to ping it.
    pub fn handle_ack(
        &mut self,
        cx: &mut Context<'_>,
        liveness: &mut Liveness,
        from: SocketAddr,
        ack: &Ack<'_>,
    ) {
        let Some(probe) = self.take(ack.seq_no, |_| true) else {
            return;
        };
        cx.pending_requests.close(probe.seq_no);

        // A relayed ack says nothing about the round trip, or about the target's state.
        if !probe.indirect_sent {
            let round_trip = probe.measure_round_trip(cx, ack);
            liveness.note_direct_ack(probe.target, probe.sent, round_trip, ack);
            self.turns.observe(ack.turn);
            sync_if_digest_differs(cx, &mut liveness.view, &probe.facts, ack);
        }
        self.forget_udp_misses(cx, &probe.facts.name);

        let target = (probe.target, &*probe.facts);
        liveness.note_probe_ack(cx, target, &probe.relays, from, probe.has_stream_ack());
        probe.change_health_after_ack(cx, from);
        self.end(cx, liveness, &probe);
    }

    /// Counts a nack. Returns true if it belongs to a probe that is under way.
    pub fn handle_nack(&mut self, from: SocketAddr, seq_no: u32) -> bool {
        let Some(probe) = self.probe(seq_no) else {
            return false;
        };
        if !probe.nacks.contains(&from) {
            probe.nacks.push(from);
        }
        true
    }

    /// Ends a probe at its deadline. The target becomes suspect, unless it has answered over TCP.
    pub fn handle_deadline(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, seq_no: u32) {
        if let Some(probe) = self.probe(seq_no) {
            probe.extend_if_overloaded(cx, &liveness.view.members);
        }
        let Some(probe) = self.take(seq_no, |probe| probe.ends_at <= cx.now) else {
            return;
        };
        cx.pending_requests.close(seq_no);

        let name = &probe.facts.name;
        probe.change_health_at_deadline(cx);
        if probe.has_stream_ack() {
            self.log_udp_miss(cx, name);
            liveness.note_reached(cx, probe.target);
        } else if probe.justifies_suspicion(liveness.is_silent(cx)) {
            info!(target: "memberlist", "Suspect {name} has failed, no acks received");
            let indirect = IndirectProbe {
                seq_no,
                peers: probe.relays.clone(),
            };
            let target = (probe.target, &*probe.facts);
            liveness.note_probe_failure(cx, target, indirect, &probe.nacks, probe.refused);
        } else {
            debug!(target: "memberlist", "The state of {name} is unknown: this host could not send it a probe");
        }
        self.end(cx, liveness, &probe);
    }

    /// Cleans up after a probe, and starts the next one if it is due.
    fn end(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, probe: &Probe) {
        // The timers of the probe would wake the process needlessly.
        for timer in [Timer::LateAck, Timer::ProbeTimeout, Timer::ProbeDeadline] {
            cx.timers.stop(timer(probe.seq_no));
        }
        if std::mem::take(&mut self.cycle(probe.scope).is_pending) {
            self.start(cx, liveness, probe.scope);
        }
    }

    /// The target of the probe with this sequence number, if it is under way.
    pub fn target(&mut self, seq_no: u32) -> Option<Arc<Facts>> {
        self.probe(seq_no).map(|probe| Arc::clone(&probe.facts))
    }

    /// The address of a probe's target, if the direct ping has timed out and the target has not answered.
    pub fn timed_out_target(&mut self, now: Time, seq_no: u32) -> Option<SocketAddr> {
        let probe = self.probe(seq_no)?;
        (probe.indirect_at <= now && !probe.has_stream_ack()).then(|| probe.facts.socket())
    }

    fn cycle(&mut self, scope: Scope) -> &mut Cycle {
        match scope {
            Scope::All => &mut self.all,
            Scope::Site => &mut self.site,
        }
    }

    /// The probes that are under way.
    fn probes(&mut self) -> impl Iterator<Item = &mut Probe> {
        self.all.probe.iter_mut().chain(&mut self.site.probe)
    }

    /// The probe with this sequence number, if it is under way.
    fn probe(&mut self, seq_no: u32) -> Option<&mut Probe> {
        self.probes().find(|probe| probe.seq_no == seq_no)
    }

    /// Removes and returns the probe with this sequence number, if `is_over` returns true.
    fn take(&mut self, seq_no: u32, is_over: impl Fn(&Probe) -> bool) -> Option<Probe> {
        let scope = self.probe(seq_no)?.scope;
        self.cycle(scope).probe.take_if(|probe| is_over(probe))
    }
}

impl Probe {
    /// Asks other members to ping the target, and pings it over a stream. Does nothing the second time.
    fn ping_indirectly(&mut self, cx: &mut Context<'_>, view: &mut View) {
        if !self.indirect_sent {
            self.indirect_sent = true;
            (self.relays, self.expected_nacks) =
                view.send_indirect_pings(cx, self.target, &self.facts, self.seq_no);
            self.send_stream_ping(cx);
        }
    }

    /// Returns true if the missing ack is a reason to suspect the target. `is_silent` is true if this node
    /// receives no messages at all.
    ///
    /// If this host could not send the direct ping, the missing ack means nothing. The target is then suspected only
    /// if another member got no ack either. A nack shows this; members that send no nacks are assumed to have tried.
    /// If there was no other member to ask, the target is suspected only while no messages arrive.
    fn justifies_suspicion(&self, is_silent: bool) -> bool {
        if self.relays.is_empty() {
            return !self.send_failed || is_silent;
        }
        !self.send_failed || !self.nacks.is_empty() || self.expected_nacks == 0
    }
}

#[cfg(test)]
mod tests;
