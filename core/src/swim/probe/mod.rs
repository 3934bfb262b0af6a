//! Failure detection: the probe cycle of SWIM with Lifeguard's nacks and local health
//! (docs/internals/protocol.md#a15-probe-cycle).
//!
//! This node probes one member at a time. It first sends a direct ping. If no ack comes within the probe
//! timeout, a few other members send indirect pings, and this node tries a ping over a TCP stream. If the
//! target has answered none of these by the end of the probe interval, it becomes suspect.
//!
//! A member that was asked for an indirect ping must send an ack or a nack. Each missing answer suggests that
//! this node itself is slow or isolated. So it raises the local health score, which makes the next probes
//! longer.
//!
//! A *neighbour* is a member of this node's own site; neighbours probe each other in a second, faster cycle.
//! A *turn* is one step of the probe order that all members agree on.

mod amplification;
pub mod answers;
mod turns;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info, warn};

use super::failure::Cause;
use super::liveness::Liveness;
use super::local_health::slowness::OVERLOAD_INTERVAL;
use super::members::{Facts, NodeId, State};
use super::pending::{Purpose, StreamPingResult};
use super::timers::Timer;
use super::view::View;
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::probe::turns::ProbeTurns;
use crate::swim::suspects::suspicion::IndirectProbe;
use crate::swim::{Context, PeerError, SyncReason};
use crate::time::Time;
use crate::wire::message::{Ack, Suspect};

/// While there is no suspect, this node makes only one in this many of its scheduled probes of other sites.
/// The members of those sites probe each other more often.
const TURNS_PER_REMOTE_PROBE: u32 = 4;

/// This many probes in a row without a UDP answer suggest a firewall. Two would be too few: a cluster of two
/// hosts has no indirect pings, so at 1 % loss it misses two in a row about once an hour on `lan`.
const UDP_MISSES_BEFORE_WARNING: u32 = 3;

/// The members among which a probe chooses its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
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

impl Probe {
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

/// The state of the fallback ping over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamPing {
    /// The ping was not sent, or has failed.
    Idle,
    InFlight,
    Answered,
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
    /// Begins the next probe. Called once in each probe interval.
    pub fn tick(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness) {
        let interval = cx.config.profile.probe_interval;
        if liveness.view.members.len() == 1 {
            cx.timers.suspend(Timer::Probe, cx.now + interval, interval);
            return;
        }
        cx.timers.set(cx.now + interval, Timer::Probe);
        self.begin(cx, liveness, Scope::All);
        liveness.ping_last_sender(cx, interval);
    }

    /// Begins the next probe within this node's site. Called once in each probe interval of the site.
    pub fn tick_site(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness) {
        let View {
            sites,
            members,
            sender,
            ..
        } = &mut liveness.view;
        let Some(interval) = sites.interval() else {
            return;
        };
        if members.len() == 1 {
            cx.timers.suspend(Timer::SiteProbe, cx.now + interval, interval);
            return;
        }

        cx.timers.set(cx.now + interval, Timer::SiteProbe);
        sites.update(members, &mut sender.crossing);
        if sites.is_judging() {
            self.begin(cx, liveness, Scope::Site);
            liveness.ping_last_sender(cx, interval);
        }
    }

    fn cycle(&mut self, scope: Scope) -> &mut Cycle {
        match scope {
            Scope::All => &mut self.all,
            Scope::Site => &mut self.site,
        }
    }

    /// Begins a probe, or defers it until the current one has ended.
    fn begin(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, scope: Scope) {
        let cycle = self.cycle(scope);
        if cycle.probe.is_some() {
            // If several probes are due during a long probe, only one of them starts when it ends.
            cycle.is_pending = true;
        } else {
            self.start(cx, liveness, scope);
        }
    }

    /// Sends the direct ping of a probe, and sets its timers.
    fn start(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, scope: Scope) {
        let Liveness { view, suspects, .. } = liveness;
        if view.members.is_withdrawn {
            return;
        }

        let (target, pace) = match scope {
            Scope::All => (self.next_target(cx, view), cx.config.profile.pace()),
            Scope::Site => (
                view.sites.next(cx, suspects.unprobed_suspect_in_site()),
                view.sites.pace(cx.config),
            ),
        };
        let Some(mut target) = target else {
            return;
        };
        if scope == Scope::All && suspects.is_empty() && self.is_redundant(cx, view, target) {
            match view.sites.links.next_host_to_probe(cx) {
                Some(host) => target = host,
                None if view.sender.crossing.is_active() => return,
                None => {}
            }
        }

        let Some(record) = view.members.get(target) else {
            return;
        };
        let facts = Arc::clone(&record.facts);
        let state = record.state;
        let incarnation = record.incarnation;

        let seq_no = cx.pending_requests.open(Purpose::Probe);
        let health = cx.slowness.health_score();
        cx.measures.degraded_probes += u64::from(health > 0);
        let interval = pace.interval.saturating_mul(health + 1);
        let extra_timeout = cx.slowness.extra_timeout();
        let interval = interval + extra_timeout;
        let indirect_at = cx.now + pace.timeout + extra_timeout;
        cx.timers.set(indirect_at, Timer::ProbeTimeout(seq_no));
        cx.timers.set(cx.now + interval, Timer::ProbeDeadline(seq_no));

        self.cycle(scope).probe = Some(Probe {
            seq_no,
            scope,
            target,
            facts: Arc::clone(&facts),
            sent: cx.now,
            timeout: pace.timeout,
            indirect_at,
            indirect_sent: false,
            send_failed: false,
            ends_at: cx.now + interval,
            relays: Vec::new(),
            expected_nacks: 0,
            nacks: Vec::new(),
            stream: StreamPing::Idle,
            refused: None,
            paused: false,
        });
        if let Some(late) = cx.slowness.late_ack_timeout(cx, &facts) {
            let late = cx.now + late + cx.slowness.average_extra_time();
            cx.timers.set(late, Timer::LateAck(seq_no));
        }

        if state == State::Alive || !cx.config.profile.refinements.buddy {
            view.ping(cx, &facts, seq_no);
            cx.delegate.probe_sent(cx.now, &facts);
        } else {
            cx.ping_suspect(&facts, incarnation, seq_no);
        }
    }

    /// Returns true if this probe can be skipped or used to check a link between sites, because the members
    /// of the target's own site probe it often.
    fn is_redundant(&self, cx: &Context<'_>, view: &View, target: NodeId) -> bool {
        // The seed staggers the nodes, so that a different quarter of them probes remote sites in each turn.
        let turn = self.turns.number(cx).wrapping_add(cx.config.seed as u32);
        view.sites.is_judging()
            && view.sender.crossing.is_at_remote_site(target)
            && !turn.is_multiple_of(TURNS_PER_REMOTE_PROBE)
    }

    /// Selects the member to probe next.
    pub(super) fn next_target(&mut self, cx: &mut Context<'_>, view: &mut View) -> Option<NodeId> {
        let listed = view.members.len();
        let target = self.turns.next_target(cx, &mut view.members);
        if view.members.len() < listed {
            // Clear the cache of alive messages, because a removed member may come back with the same
            // message.
            view.sender.clear_alive_cache();
            view.relays.forget_unlisted(&view.members);
        }
        target
    }

    /// The probes that are under way.
    fn probes(&mut self) -> impl Iterator<Item = &mut Probe> {
        [&mut self.all, &mut self.site]
            .into_iter()
            .filter_map(|cycle| cycle.probe.as_mut())
    }

    /// The probe with this sequence number, if it is under way.
    fn probe(&mut self, seq_no: u32) -> Option<&mut Probe> {
        self.probes().find(|probe| probe.seq_no == seq_no)
    }

    /// The target of the probe with this sequence number, if it is under way.
    pub fn target(&mut self, seq_no: u32) -> Option<Arc<Facts>> {
        self.probe(seq_no).map(|probe| Arc::clone(&probe.facts))
    }

    /// Removes and returns the probe with this sequence number, if `is_over` returns true.
    fn take(&mut self, seq_no: u32, is_over: impl Fn(&Probe) -> bool) -> Option<Probe> {
        let scope = self.probe(seq_no)?.scope;
        self.cycle(scope).probe.take_if(|probe| is_over(probe))
    }

    /// Pings the target over TCP, because the ack of the direct ping is late. Does nothing if this process
    /// has paused.
    pub fn handle_late_ack(&mut self, cx: &mut Context<'_>, seq_no: u32) {
        if self.probe(seq_no).is_some_and(|probe| !probe.paused) {
            self.send_stream_ping(cx, seq_no);
        }
    }

    /// Pings the target over TCP, unless such a ping is running, was answered or was refused. Called twice:
    /// when the ack of the direct ping is late, and when the direct ping has timed out.
    fn send_stream_ping(&mut self, cx: &mut Context<'_>, seq_no: u32) {
        let is_open = |probe: &&mut Probe| {
            let is_idle = probe.stream == StreamPing::Idle && probe.refused.is_none();
            is_idle && probe.facts.takes_stream_pings()
        };
        let Some(probe) = self.probe(seq_no).filter(is_open) else {
            return;
        };
        if cx.config.profile.disable_tcp_pings {
            return;
        }
        probe.stream = StreamPing::InFlight;
        let timeout = probe.ends_at.since(cx.now).max(Duration::from_millis(1));
        cx.ping_over_stream(probe.facts.socket(), &probe.facts.name, seq_no, timeout);
    }

    /// The address of a probe's target, if the direct ping has timed out and the target has not answered.
    pub fn timed_out_target(&mut self, now: Time, seq_no: u32) -> Option<SocketAddr> {
        let probe = self.probe(seq_no)?;
        (probe.indirect_at <= now && probe.stream != StreamPing::Answered).then(|| probe.facts.socket())
    }

    /// Asks other members to ping the target, because the direct ping has timed out.
    pub fn handle_timeout(&mut self, cx: &mut Context<'_>, liveness: &mut Liveness, seq_no: u32) {
        let now = cx.now;
        if let Some(probe) = self.probe(seq_no).filter(|probe| probe.indirect_at <= now) {
            let has_stream_ack = probe.stream == StreamPing::Answered;
            liveness
                .after_outage
                .note_missed_ack(cx, probe.sent, has_stream_ack);
            if !has_stream_ack {
                liveness.view.relays.note_silence(probe.target);
                liveness.note_silence(cx, probe.target);
            }
            self.ping_indirectly(cx, &mut liveness.view, seq_no);
        }
    }

    /// Asks other members to ping the target, and pings it over a stream.
    fn ping_indirectly(&mut self, cx: &mut Context<'_>, view: &mut View, seq_no: u32) {
        if let Some(probe) = self.probe(seq_no).filter(|probe| !probe.indirect_sent) {
            probe.indirect_sent = true;
            (probe.relays, probe.expected_nacks) =
                view.send_indirect_pings(cx, probe.target, &probe.facts, seq_no);
            self.send_stream_ping(cx, seq_no);
        }
    }

    /// Handles a datagram that the operating system failed to send. If it was the direct ping of a probe,
    /// other members are asked at once to ping the target.
    pub fn handle_send_failed(
        &mut self,
        cx: &mut Context<'_>,
        liveness: &mut Liveness,
        to: SocketAddr,
        reason: &str,
    ) {
        let is_direct = |probe: &&mut Probe| probe.facts.socket() == to && !probe.indirect_sent;
        let probe = self.probes().find(is_direct);
        if let Some(probe) = probe {
            probe.send_failed = true;
            let seq_no = probe.seq_no;
            let accusations = &mut liveness.accusations;
            accusations.note_send_error(cx.now, &probe.facts.name, to, reason);
            self.ping_indirectly(cx, &mut liveness.view, seq_no);
        }
    }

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
                    probe.refused = Some(cx.now);
                    self.shorten_after_refusal(cx, &mut liveness.view, seq_no);
                }
            }
        }
    }

    /// Shortens the probe after the target's host has refused a connection. Other members are asked at once,
    /// and the probe ends as soon as their acks would be late.
    fn shorten_after_refusal(&mut self, cx: &mut Context<'_>, view: &mut View, seq_no: u32) {
        self.ping_indirectly(cx, view, seq_no);
        if let Some(probe) = self.probe(seq_no) {
            let late = cx.ack_timeout(&probe.facts);
            probe.ends_at = probe.ends_at.min(cx.now + late * 2);
            cx.timers.set(probe.ends_at, Timer::ProbeDeadline(seq_no));
        }
    }

    /// Handles an ack for a probe. The ack comes from the target, or from a member that was asked to ping the
    /// target. The probe ends.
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

        if cx.now < probe.indirect_at && !probe.indirect_sent && !probe.paused {
            let round_trip = cx.now.since(probe.sent);
            let View { sites, members, .. } = &mut liveness.view;
            sites.note_round_trip(members, probe.target, round_trip);
            // Leave out the frequent probes within the site, which would hide the latency to other members.
            if probe.scope == Scope::All {
                cx.slowness.round_trips.note(round_trip);
                cx.delegate
                    .ping_answered(cx.now, &probe.facts, round_trip, ack.payload);
            }
        }

        let view = &mut liveness.view;
        // A relayed ack has no digest of the target's state.
        if !probe.indirect_sent {
            liveness.after_outage.note_contact(probe.sent);
            liveness.suspects.checkers.note(ack);
            self.turns.observe(ack.turn);
            let differs = view.repair.compare(cx, &mut view.members, ack.digest);
            // During a burst of events, all digests differ, so they do not show whether events are missing.
            // That is why this node also starts a push/pull when it may have missed events.
            if differs || (ack.is_from_fyrd() && cx.delegate.is_exchange_due()) {
                debug!(target: "memberlist", "The state of {} differs from this node's", probe.facts.name);
                let reason = if differs {
                    SyncReason::Digest
                } else {
                    SyncReason::MissingEvents
                };
                sync(cx, &view.members, reason, Peer::Member(&probe.facts));
            }
        }
        self.udp_misses = 0;
        cx.peer_errors
            .repeats
            .over(PeerError::Datagrams, &probe.facts.name);

        let target = (probe.target, &*probe.facts);
        let has_stream_ack = probe.stream == StreamPing::Answered;
        let View {
            members,
            relays,
            sites,
            ..
        } = view;
        if let Some(path) = relays.note_answer(members, target, &probe.relays, from, has_stream_ack) {
            sites.note_ack_path(cx, members, relays, (probe.target, path));
        }

        liveness.note_packet_from(cx, probe.facts.socket());
        liveness.note_reached(cx, probe.target);
        let change = health_delta(cx, &probe, from);
        cx.slowness.change_health(cx.config, change);
        self.end(cx, liveness, &probe);
    }

    /// Handles a nack. Returns true if the nack belongs to a probe that is under way.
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
        let now = cx.now;
        if cx.slowness.is_overloaded(now, &liveness.view.members) {
            self.ping_again(cx, seq_no);
        }

        let Some(probe) = self.take(seq_no, |probe| probe.ends_at <= now) else {
            return;
        };
        cx.pending_requests.close(probe.seq_no);
        let name = &probe.facts.name;
        if probe.stream == StreamPing::Answered {
            let text = format!(
                "Was able to connect to {name} over TCP but UDP probes failed, network may be misconfigured"
            );
            if self.note_udp_miss(cx, name) && !liveness.accusations.is_confined_to_loopback {
                warn!(target: "memberlist", "{text}");
            } else {
                debug!(target: "memberlist", "{text}");
            }
            liveness.note_reached(cx, probe.target);
            cx.slowness.change_health(cx.config, -1);
            self.end(cx, liveness, &probe);
            return;
        }

        // A refused connection shows that the target is at fault, so missing nacks do not count against this
        // node. Nor do they in a probe within the site: nacks are sent with the cluster's timing, which may
        // be too late.
        if probe.refused.is_none() && probe.scope == Scope::All {
            let missed = match probe.expected_nacks {
                0 => 1,
                expected => expected.saturating_sub(probe.nacks.len() as u32),
            };
            cx.slowness.change_health(cx.config, missed as i32);
        }
        let interval = liveness.view.sites.pace(cx.config).interval;
        if probe.justifies_suspicion(liveness.isolation.is_silent(cx, interval)) {
            info!(target: "memberlist", "Suspect {name} has failed, no acks received");
            accuse(cx, liveness, &probe);
        } else {
            debug!(target: "memberlist", "The state of {name} is unknown: this host could not send it a probe");
        }

        self.end(cx, liveness, &probe);
    }

    /// Counts a probe that was answered only over TCP. Returns true if that is worth a warning. Consecutive
    /// misses count across members too, because in a large cluster the next probe of the same member is
    /// minutes away.
    fn note_udp_miss(&mut self, cx: &mut Context<'_>, name: &str) -> bool {
        self.udp_misses = self.udp_misses.saturating_add(1);
        let of_member = cx.peer_errors.repeats.count(PeerError::Datagrams, name);
        let is_lasting = of_member.max(self.udp_misses) >= UDP_MISSES_BEFORE_WARNING;
        is_lasting && (of_member == UDP_MISSES_BEFORE_WARNING || of_member.is_power_of_two())
    }

    /// Extends a probe that is about to fail by one more ping, while its target may still be restarting.
    fn ping_again(&mut self, cx: &mut Context<'_>, seq_no: u32) {
        if let Some(probe) = self.probe(seq_no)
            && probe.stream != StreamPing::Answered
            && (probe.ends_at..probe.sent + cx.slowness.restart_time()).contains(&cx.now)
        {
            probe.ends_at = cx.now + OVERLOAD_INTERVAL;
            cx.timers.set(probe.ends_at, Timer::ProbeDeadline(seq_no));
            cx.ping(&probe.facts, seq_no);
        }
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
}

/// Returns how the ack of a probe changes this node's health score.
///
/// If the target itself answers late, one of the two hosts is slow. If many targets answer late, this node is
/// slow, or all nodes are, and then probes make them even slower. So the score rises. But the network may
/// also be slow, and a node that probes too slowly notices failures late. So the score rises only to half of
/// its maximum. An ack that another member has relayed does not raise the score: the direct ping may just
/// have been lost.
fn health_delta(cx: &Context<'_>, probe: &Probe, from: SocketAddr) -> i32 {
    let profile = &cx.config.profile;
    let is_late = cx.now.since(probe.sent) > probe.timeout && from == probe.facts.socket();
    if !is_late || !profile.refinements.notices_pauses {
        return -1;
    }
    i32::from(cx.slowness.health_score() < profile.awareness_max_multiplier / 2)
}

/// Suspects the target of a failed probe, unless its entry has since got another name or address.
fn accuse(cx: &mut Context<'_>, liveness: &mut Liveness, probe: &Probe) {
    let facts = &probe.facts;
    let known = liveness.view.members.get(probe.target);
    let known =
        known.filter(|record| record.facts.name == facts.name && record.facts.socket() == facts.socket());
    let Some(incarnation) = known.map(|record| record.incarnation) else {
        return;
    };

    let suspect = Suspect {
        from: &cx.config.facts.name,
        incarnation,
        node: &facts.name,
        refused: probe.refused.is_some(),
    };
    liveness.accuse_after_probe(cx, probe.target, &suspect, probe.seq_no);

    if let Some(at) = probe.refused {
        let indirect = IndirectProbe {
            seq_no: probe.seq_no,
            peers: probe.relays.clone(),
        };
        liveness.handle_refusal(cx, probe.target, at, indirect, &probe.nacks);
    }
}

#[cfg(test)]
mod tests;
