//! The life of a suspicion: an accusation begins or confirms it, and its timeout or a dead message ends it. An accusation
//! against this node is refuted.
//!
//! See [`crate::swim`] for the terms *accusation*, *site* and *withdrawn*.

use std::sync::Arc;
use std::time::Duration;

use tracing::{info, warn};

use super::Liveness;
use crate::swim::Context;
use crate::swim::formulas::expected_confirmations;
use crate::swim::members::{NodeId, State, may_accuse};
use crate::swim::suspects::outages::DetectionTimes;
use crate::swim::suspects::reminders;
use crate::swim::suspects::suspicion::Suspicion;
use crate::swim::timers::Timer;
use crate::swim::view::refuse_incarnation;
use crate::wire::message::{Dead, Suspect};

impl Liveness {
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
        let (min, max) = profile.suspicion_bounds(n, interval);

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
    pub(super) fn handle_suspicion_timeout(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let Some(suspicion) = self.suspects.get(id) else {
            return;
        };
        // The deadline may have moved: a sign of life cancels the shorter timeout within a site.
        if cx.now < suspicion.deadline() {
            cx.timers.set(suspicion.deadline(), Timer::Suspicion(id));
            return;
        }
        if let Some(retry_at) = self.delay_during_silence(cx, suspicion) {
            cx.timers.set(retry_at, Timer::Suspicion(id));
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
    pub(super) fn declare_failed(&mut self, cx: &mut Context<'_>, id: NodeId) {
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
        cx.measures.dead += 1;

        let message = Dead {
            incarnation,
            node,
            from,
        };
        self.view.broadcast_dead(cx, id, &message);

        let times = DetectionTimes::of(cx, self.view.members.len());
        let Some(record) = self.view.members.get_mut(id) else {
            return;
        };
        self.outages
            .note(cx.now, record, gone, self.suspects.len(), times);
        record.incarnation = incarnation;
        record.state = gone;
        if !is_late {
            record.changed = cx.now;
        }

        let facts = Arc::clone(&record.facts);
        self.isolation.note_gone(facts.socket());
        cx.delegate.member_gone(cx.now, &facts, gone);
    }

    /// Finds the accused member. Returns its id and its state, or `None` if the accusation is outdated, or if
    /// its incarnation is too high to be refuted.
    fn accused_member(&self, cx: &mut Context<'_>, node: &str, incarnation: u32) -> Option<(NodeId, State)> {
        let (id, record) = self.view.members.entry(node)?;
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

    /// Refutes an accusation against this node. `kind` is the kind of the message, for the log.
    fn refute_accusation(&mut self, cx: &mut Context<'_>, kind: &str, incarnation: u32, from: &str) {
        if !self.has_left() && !self.view.members.is_withdrawn {
            warn!(target: "memberlist", "Refuting a {kind} message (from: {from})");
            self.accusations.note(cx, self.view.members.len() - 1, from);
            self.view.refute(cx, incarnation);
        }
    }
}
