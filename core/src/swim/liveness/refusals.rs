//! Passes refused connections, and the reports of other members about them, to [`evidence`]. Declares a suspect failed
//! as soon as they suffice.
//!
//! See [`crate::swim::liveness`] for the term *refusal*.

use std::net::SocketAddr;

use super::Liveness;
use crate::swim::Context;
use crate::swim::members::NodeId;
use crate::swim::suspects::suspicion::IndirectProbe;
use crate::swim::suspects::{evidence, reminders};
use crate::time::Time;
use crate::wire::message::Suspect;

impl Liveness {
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

        let entry = members.entry(suspect.node);
        let Some((id, record)) = entry.filter(|(_, record)| record.incarnation == suspect.incarnation) else {
            return;
        };

        if !was_broadcast
            && evidence::direct_accuser(members, source, suspect.from).is_some()
            && let Some(suspicion) = self.suspects.get_mut(id)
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
}
