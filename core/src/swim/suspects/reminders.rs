//! Pings a suspect repeatedly with the suspect message, so that it can refute
//! (docs/internals/membership.md#pinging-a-suspect).
//!
//! If a probe has failed because of an outage, the gossip about the suspicion is lost in the same outage. The prober also
//! slows down its probes, so a healthy suspect might not hear of the suspicion before it times out.
//!
//! If this node reaches the suspect only through a relay, it also sends the suspect message there. The relay
//! answers with the refutation if it has one, and otherwise pings the suspect in turn.

use std::time::Duration;

use super::evidence::Suspects;
use super::suspicion::Suspicion;
use crate::swim::members::{NodeId, Record};
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, encoded};

/// With more suspects than this, a node sends only one reminder for each that it has merely heard of. Repeats
/// from all members would flood the relay when a whole site fails behind it.
const MAX_SUSPECTS_FOR_REPEATS: usize = 8;

/// Schedules the first reminder of a node that has merely heard of a suspicion. Gossip gets half of the minimum
/// timeout to bring the refutation.
pub fn schedule_first(cx: &mut Context<'_>, id: NodeId, min_timeout: Duration) {
    if !cx.config.profile.behaves_as_serf() {
        cx.timers.set(cx.now + min_timeout / 2, Timer::PingSuspect(id));
    }
}

/// Starts the pings to a suspect that has not answered a probe of this node.
pub fn begin(cx: &mut Context<'_>, suspicion: &mut Suspicion, id: NodeId) {
    suspicion.has_failed_own_probe = true;
    if !cx.config.profile.behaves_as_serf() {
        schedule(cx, id);
    }
}

/// Sends a reminder, unless the suspicion has ended.
pub fn send(cx: &mut Context<'_>, view: &View, suspects: &Suspects, id: NodeId) {
    let (Some(suspicion), Some(record)) = (suspects.get(id), view.members.get(id)) else {
        return;
    };

    send_to_relay(cx, view, id, record);
    if suspicion.has_failed_own_probe {
        ping(cx, record);
    }
    if suspicion.has_failed_own_probe || suspects.len() <= MAX_SUSPECTS_FOR_REPEATS {
        schedule(cx, id);
    }
}

/// Pings a suspect for a member that repeats its own accusation, at most once per `probe_timeout`. This node may be
/// the only one that reaches the suspect, and its gossip goes to only a few members.
pub fn forward(cx: &mut Context<'_>, suspicion: &mut Suspicion, record: &Record) {
    if cx.now >= suspicion.next_forward_at {
        suspicion.next_forward_at = cx.now + cx.config.profile.probe_timeout;
        ping(cx, record);
    }
}

fn ping(cx: &mut Context<'_>, record: &Record) {
    // Only a refutation ends the suspicion, so nothing waits for the ack.
    let seq_no = cx.pending_requests.next_seq_no();
    cx.ping_suspect(&record.facts, record.incarnation, seq_no);
}

fn send_to_relay(cx: &mut Context<'_>, view: &View, id: NodeId, record: &Record) {
    let Some(relay) = view.relays.relay_for(&view.members, id) else {
        return;
    };
    let suspect = cx.config.facts.suspect(&record.facts.name, record.incarnation);
    let plain = encoded(|out| suspect.encode(out));
    cx.send(&relay, plain);
}

fn schedule(cx: &mut Context<'_>, id: NodeId) {
    let at = cx.now + cx.config.profile.probe_timeout;
    cx.timers.set_earliest(at, Timer::PingSuspect(id));
}
