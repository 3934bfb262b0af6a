//! Draws the conclusions from this node's own probes: about the target, about the path to it, and about this node's
//! own link.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Liveness;
use crate::swim::Context;
use crate::swim::members::{Facts, NodeId};
use crate::swim::suspects::reminders;
use crate::swim::suspects::suspicion::IndirectProbe;
use crate::swim::timers::Timer;
use crate::time::Time;
use crate::wire::message::{Ack, Suspect};

impl Liveness {
    /// Records that the direct ping sent at `sent` has timed out.
    pub fn note_probe_timeout(&mut self, cx: &mut Context<'_>, id: NodeId, sent: Time, has_stream_ack: bool) {
        self.after_outage.note_missed_ack(cx, sent, has_stream_ack);
        if !has_stream_ack {
            self.view.relays.note_silence(id);
            self.note_silence(cx, id);
        }
    }

    /// Records that the direct ping sent at `sent` was answered before other members were asked.
    pub fn note_direct_ack(&mut self, id: NodeId, sent: Time, round_trip: Option<Duration>, ack: &Ack<'_>) {
        if let Some(trip) = round_trip {
            self.view.sites.note_round_trip(&self.view.members, id, trip);
        }
        self.after_outage.note_contact(sent);
        self.suspects.checkers.note(ack);
    }

    /// Records the ack that ends a probe. `from` is its source: the target, or one of the `asked` members.
    pub fn note_probe_ack(
        &mut self,
        cx: &mut Context<'_>,
        (id, facts): (NodeId, &Facts),
        asked: &[Arc<Facts>],
        from: SocketAddr,
        has_stream_ack: bool,
    ) {
        let members = &self.view.members;
        let relays = &mut self.view.relays;
        if let Some(path) = relays.note_answer(members, (id, facts), asked, from, has_stream_ack) {
            self.view.sites.note_ack_path(cx, members, relays, (id, path));
        }
        self.note_packet_from(cx, facts.socket());
        self.note_reached(cx, id);
    }

    /// Suspects the target of a failed probe, unless its entry has since got another name or address. `refused` is the
    /// time at which its host refused a connection, if it did.
    pub fn note_probe_failure(
        &mut self,
        cx: &mut Context<'_>,
        (id, facts): (NodeId, &Facts),
        indirect: IndirectProbe,
        nacks: &[SocketAddr],
        refused: Option<Time>,
    ) {
        let Some(known) = self.view.members.get(id) else {
            return;
        };
        if known.facts.name != facts.name || known.facts.socket() != facts.socket() {
            return;
        }

        let suspect = Suspect {
            refused: refused.is_some(),
            ..cx.config.facts.suspect(&facts.name, known.incarnation)
        };
        self.accuse_after_probe(cx, id, &suspect, indirect.seq_no);
        if let Some(at) = refused {
            self.handle_refusal(cx, id, at, indirect, nacks);
        }
    }

    /// Suspects a member that has failed this node's probe `seq_no`, and keeps pinging it so that it can
    /// refute.
    pub(super) fn accuse_after_probe(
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

    /// Shortens the suspicion timeout to that of the site, if both the suspect and the accuser belong to this
    /// node's site. Returns true if this is a new confirmation within the site, which should be gossiped.
    pub(super) fn apply_site_timeout(&mut self, cx: &Context<'_>, id: NodeId, from: &str) -> bool {
        let Some(suspicion) = self.suspects.get_mut(id) else {
            return false;
        };
        let Some(time) = self.view.sites.fast_time(cx, &self.view.members, id, from) else {
            return false;
        };
        suspicion.fast.get_or_insert(time).accuse(from)
    }
}
