//! Pings a suspect repeatedly with the suspect message, so that it can refute
//! (docs/internals/membership.md#pinging-a-suspect).
//!
//! If a probe has failed because of an outage, the gossip about the suspicion is lost in the same outage. The prober also
//! slows down its probes, so a healthy suspect might not hear of the suspicion before it times out.

use super::evidence::Suspects;
use super::suspicion::Suspicion;
use crate::swim::Context;
use crate::swim::members::{Members, NodeId};
use crate::swim::timers::Timer;

/// Starts the pings to a suspect that has not answered a probe of this node.
pub fn begin(cx: &mut Context<'_>, suspicion: &mut Suspicion, id: NodeId) {
    suspicion.has_failed_own_probe = true;
    if !cx.config.profile.behaves_as_serf() {
        schedule(cx, id);
    }
}

/// Pings the member, unless the suspicion has ended.
pub fn send(cx: &mut Context<'_>, members: &Members, suspects: &Suspects, id: NodeId) {
    let is_suspected = suspects
        .get(id)
        .is_some_and(|suspicion| suspicion.has_failed_own_probe);
    if is_suspected && let Some(record) = members.get(id) {
        // Only a refutation ends the suspicion, so nothing waits for the ack.
        let seq_no = cx.questions.next_seq_no();
        cx.ping_suspect(&record.facts, record.incarnation, seq_no);
        schedule(cx, id);
    }
}

fn schedule(cx: &mut Context<'_>, id: NodeId) {
    let at = cx.now + cx.config.profile.probe_timeout;
    cx.timers.set_earliest(at, Timer::PingSuspect(id));
}
