//! Applies suspect and dead messages: starts and confirms suspicions, declares members failed, and refutes
//! accusations (such messages) against this node.
//!
//! See [`crate::swim::liveness`] for the term *refusal*. See [`crate::swim`] for the terms *site* and *withdrawn*.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

use super::Liveness;
use crate::swim::Context;
use crate::swim::formulas::{expected_confirmations, suspicion_bounds};
use crate::swim::gossip::queue::Subject;
use crate::swim::members::{NodeId, State, may_accuse};
use crate::swim::pending::StreamPingResult;
use crate::swim::suspects::evidence;
use crate::swim::suspects::outages::DetectionTimes;
use crate::swim::suspects::reminders;
use crate::swim::suspects::suspicion::{IndirectProbe, Suspicion};
use crate::swim::timers::Timer;
use crate::swim::view::{View, refuse_incarnation};
use crate::time::Time;
use crate::wire::message::{Dead, Suspect};

impl Liveness {
    /// Finds the accused member. Returns its id and its state, or `None` if the accusation is outdated, or if
    /// its incarnation is too high to be refuted.
    fn accused_member(&self, cx: &mut Context<'_>, node: &str, incarnation: u32) -> Option<(NodeId, State)> {
        let id = self.view.members.find(node)?;
        let record = self.view.members.get(id)?;
        let current = record.incarnation;
        if incarnation < current {
            return None;
        }
        if !may_accuse(current, incarnation) {
            refuse_incarnation(cx, node, current, incarnation);
            return None;
        }
        Some((id, record.state))
    }

    /// Handles a suspect message from a datagram. Beyond the suspicion itself, it may report a refused
    /// connection, or show that its sender has missed a refutation or a dead message.
    pub fn handle_suspect(&mut self, cx: &mut Context<'_>, source: SocketAddr, suspect: &Suspect<'_>) {
        if cx.refusals_are_evidence() && !self.has_left() && !self.view.members.is_withdrawn {
            evidence::resend_refutation(cx, &self.view.members, source, suspect);
        }

        let was_broadcast = self.accuse(cx, suspect);
        if !cx.refusals_are_evidence() || cx.is_me(suspect.from) {
            return;
        }
        let members = &self.view.members;
        evidence::resend_dead_message(cx, members, source, suspect);

        let is_current = |id: &NodeId| {
            let record = members.get(*id);
            record.is_some_and(|record| record.incarnation == suspect.incarnation)
        };
        let Some(id) = members.find(suspect.node).filter(is_current) else {
            return;
        };

        if !was_broadcast
            && evidence::direct_accuser(members, source, suspect.from).is_some()
            && let (Some(suspicion), Some(record)) = (self.suspects.get_mut(id), members.get(id))
        {
            reminders::forward(cx, suspicion, record);
        }
        if self
            .suspects
            .handle_accusation(cx, &mut self.view, id, suspect, was_broadcast)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Suspects a member as if `from` had sent a suspect message. This is for members that a push/pull lists
    /// as suspect or dead.
    pub fn suspect(&mut self, cx: &mut Context<'_>, node: &str, incarnation: u32, from: &str) {
        let suspect = Suspect {
            from,
            incarnation,
            node,
            refused: false,
        };
        self.accuse(cx, &suspect);
    }

    /// Handles an accusation: begins a suspicion, confirms one, or refutes it if this node is accused. Returns true if
    /// the accusation was new, and was broadcast.
    pub fn accuse(&mut self, cx: &mut Context<'_>, suspect: &Suspect<'_>) -> bool {
        let &Suspect {
            from,
            incarnation,
            node,
            ..
        } = suspect;
        if self.view.members.is_withdrawn {
            return false;
        }
        let Some((id, state)) = self.accused_member(cx, node, incarnation) else {
            return false;
        };

        let is_from_neighbour = !cx.is_me(from) && self.apply_site_timeout(cx, id, from);
        if let Some(suspicion) = self.suspects.get_mut(id) {
            if suspicion.confirm(from) || is_from_neighbour {
                // The new deadline may have passed already. A timer in the past would look like a pause of
                // this process, so the timer is set to the present.
                let deadline = suspicion.deadline().max(cx.now);
                cx.timers.set(deadline, Timer::Suspicion(id));
                self.view.broadcast_suspect(id, suspect);
                return true;
            }
            self.view.note_duplicate(cx, id);
            return false;
        }

        if state != State::Alive {
            return false;
        }
        if id == self.view.members.me() {
            self.refute_accusation(cx, "suspect", incarnation, from);
            return false;
        }

        cx.measures.suspect += 1;
        self.view.broadcast_suspect(id, suspect);
        self.start_suspicion(cx, id, incarnation, from);
        if !cx.is_me(from) {
            self.apply_site_timeout(cx, id, from);
        }
        true
    }

    /// Shortens the suspicion timeout to that of the site, if both the suspect and the accuser belong to this
    /// node's site. Returns true if this is a new confirmation within the site, which should be gossiped.
    fn apply_site_timeout(&mut self, cx: &Context<'_>, id: NodeId, from: &str) -> bool {
        let Some(suspicion) = self.suspects.get_mut(id) else {
            return false;
        };
        let View { sites, members, .. } = &self.view;
        let Some(time) = sites.fast_time(cx, members, id, from) else {
            return false;
        };
        suspicion.fast.get_or_insert(time).accuse(from)
    }

    /// Suspects a member that has failed this node's probe `seq_no`, and keeps pinging it so that it can
    /// refute.
    pub fn accuse_after_probe(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        suspect: &Suspect<'_>,
        seq_no: u32,
    ) {
        let was_broadcast = self.accuse(cx, suspect);
        let is_new_at_site = self.apply_site_timeout(cx, id, suspect.from);
        let Some(suspicion) = self.suspects.get_mut(id) else {
            return;
        };
        reminders::begin(cx, suspicion, id);
        let Some(fast) = &mut suspicion.fast else {
            return;
        };
        fast.note_silence(seq_no);
        cx.pending_requests.keep_for_suspect(seq_no, id);
        cx.timers
            .set(suspicion.deadline().max(cx.now), Timer::Suspicion(id));
        if is_new_at_site && !was_broadcast {
            self.view.broadcast_suspect(id, suspect);
        }
    }

    /// Refutes an accusation against this node. `kind` is the kind of the message, for the log.
    fn refute_accusation(&mut self, cx: &mut Context<'_>, kind: &str, incarnation: u32, from: &str) {
        if !self.has_left() && !self.view.members.is_withdrawn {
            warn!(target: "memberlist", "Refuting a {kind} message (from: {from})");
            self.accusations.note(cx, self.view.members.len() - 1, from);
            self.view.refute(cx, incarnation);
        }
    }

    /// Begins a suspicion of a member, which from then on has limited time to refute.
    fn start_suspicion(&mut self, cx: &mut Context<'_>, id: NodeId, incarnation: u32, from: &str) {
        let profile = &cx.config.profile;
        let n = self.view.members.len();
        let k = expected_confirmations(profile.suspicion_mult, n);
        // On hosts that are short of CPU time, a refutation takes longer as well. If probing is turned off,
        // the suspicion timeout is zero.
        let interval = match profile.probe_interval {
            Duration::ZERO => Duration::ZERO,
            interval => interval.saturating_add(cx.slowness.average_extra_time()),
        };
        let (min, max) = suspicion_bounds(
            profile.suspicion_mult,
            profile.suspicion_max_timeout_mult,
            n,
            interval,
        );

        let suspicion = Suspicion::new(cx.now, k, min, max, from);
        cx.timers.set(suspicion.deadline(), Timer::Suspicion(id));
        self.suspects.insert(id, suspicion);
        reminders::schedule_first(cx, id, min);

        if let Some(record) = self.view.members.get_mut(id) {
            record.incarnation = incarnation;
            record.state = State::Suspect;
            record.changed = cx.now;
        }
    }

    /// Declares a suspect failed if its suspicion has timed out. Called when the timer of the suspicion fires.
    pub fn handle_suspicion_timeout(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let Some(suspicion) = self.suspects.get(id) else {
            return;
        };
        // The deadline may have moved: a sign of life cancels the shorter timeout within a site.
        if cx.now < suspicion.deadline() {
            cx.timers.set(suspicion.deadline(), Timer::Suspicion(id));
            return;
        }

        let delay_ends = suspicion.deadline() + suspicion.max_delay();
        let interval = self.view.sites.pace(cx.config).interval;
        let is_refused = suspicion.evidence.has_refused_this_node() && self.suspects.is_refused_by_several();
        if cx.now < delay_ends
            && self
                .isolation
                .is_silent_despite_live_members(cx, interval, &self.view.members)
            && !is_refused
        {
            let retry_at = cx.now + interval;
            cx.timers.set(retry_at.min(delay_ends), Timer::Suspicion(id));
            return;
        }

        let confirmations = suspicion.confirmations();
        cx.measures.degraded_timeouts += u64::from(confirmations < suspicion.expected_confirmations());
        if let Some(record) = self.view.members.get(id) {
            let name = &record.facts.name;
            info!(target: "memberlist", "Marking {name} as failed, suspect timeout reached ({confirmations} peer confirmations)");
            self.declare_failed(cx, id);
        }
    }

    /// Declares a member failed in its current incarnation.
    fn declare_failed(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(record) = self.view.members.get(id) {
            let name = Arc::clone(&record.facts.name);
            let incarnation = record.incarnation;
            self.handle_dead(cx, &name, incarnation, &cx.config.facts.name);
        }
    }

    /// Handles a dead message: the member is listed as failed, or as left if it says so itself. If this
    /// node is declared dead, it refutes.
    pub fn handle_dead(&mut self, cx: &mut Context<'_>, node: &str, incarnation: u32, from: &str) {
        let Some((id, state)) = self.accused_member(cx, node, incarnation) else {
            return;
        };
        if id == self.view.members.me() {
            self.refute_accusation(cx, "dead", incarnation, from);
            return;
        }

        self.suspects.remove(id);
        self.returns.forget(cx, id);
        let gone = if node == from { State::Left } else { State::Dead };
        // A member that was declared dead may later announce that it has left. This node accepts that.
        let is_late = (state, gone) == (State::Dead, State::Left);
        if state.is_gone() && !is_late {
            // The member is gone already. Its record gets the incarnation of this death, so that no older
            // alive message brings it back. It gets the state too: a push/pull would otherwise report an old
            // leave with this incarnation, which overrides the failure on all peers.
            self.view.note_duplicate(cx, id);
            if let Some(record) = self.view.members.get_mut(id)
                && incarnation > record.incarnation
            {
                record.incarnation = incarnation;
                record.state = gone;
            }
            return;
        }

        // If this node declares the failure, it has already logged the reason.
        if gone == State::Dead && !cx.is_me(from) {
            info!(target: "memberlist", "Marking {node} as failed, reported by {from}");
        }
        self.note_outage(cx, id, gone);
        cx.measures.dead += 1;
        self.view.repair.note_change(cx.now);

        let message = Dead {
            incarnation,
            node,
            from,
        };
        let queue = &mut self.view.sender.queue;
        let handle = queue.write(Subject::Member(id), None, |out| message.encode(out));
        if gone == State::Dead {
            queue.mark_priority(handle);
        }

        let Some(record) = self.view.members.get_mut(id) else {
            return;
        };
        record.incarnation = incarnation;
        record.state = gone;
        if !is_late {
            record.changed = cx.now;
        }

        let facts = Arc::clone(&record.facts);
        self.isolation.note_gone(facts.socket());
        cx.delegate.member_gone(cx.now, &facts, gone);
    }

    fn note_outage(&mut self, cx: &Context<'_>, id: NodeId, gone: State) {
        let Some(record) = self.view.members.get(id) else {
            return;
        };

        let profile = &cx.config.profile;
        let members = self.view.members.len();
        let (shortest, longest) = suspicion_bounds(
            profile.suspicion_mult,
            profile.suspicion_max_timeout_mult,
            members,
            profile.probe_interval,
        );
        let times = DetectionTimes {
            probe_interval: profile.probe_interval,
            shortest_suspicion: shortest,
            per_silent_member: longest / members as u32,
        };

        self.outages
            .note(cx.now, record, gone, self.suspects.len(), times);
    }

    /// Handles the evidence timer of a suspect, and declares it failed if its host has refused enough
    /// connections.
    pub fn tick_evidence(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if self.suspects.tick(cx, &mut self.view, id) {
            self.declare_failed(cx, id);
        }
    }

    /// Records that the target of a probe has refused a TCP connection at the time `at`, and declares it
    /// failed if the evidence suffices. `indirect` has the members that were asked to ping it too, and
    /// `nacks` those that got no answer.
    pub fn handle_refusal(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        at: Time,
        indirect: IndirectProbe,
        nacks: &[SocketAddr],
    ) {
        let suspects = &mut self.suspects;
        let view = &mut self.view;
        if suspects.adopt_indirect_probe(cx, &view.members, id, indirect, nacks)
            || suspects.note_refusal(cx, view, id, at)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Handles a nack about a suspect: a member that was asked to ping the suspect got no answer either.
    pub fn handle_nack(&mut self, cx: &mut Context<'_>, id: NodeId, from: SocketAddr, seq_no: u32) {
        if self
            .suspects
            .handle_nack(cx, &self.view.members, id, from, seq_no)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Handles the result of a control ping: a ping to another member, which shows whether the network around
    /// the suspect `id` works.
    pub fn handle_control_result(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        round: u32,
        answer: &StreamPingResult,
    ) {
        let members = &self.view.members;
        if self
            .suspects
            .handle_control_result(cx, members, id, round, answer)
        {
            self.declare_failed(cx, id);
        }
    }
}
