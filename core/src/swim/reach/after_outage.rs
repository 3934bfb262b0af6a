//! Recovers the user events that were lost while this node's network link was down
//! (docs/internals/user-events.md#after-an-outage).
//!
//! Gossip about an event ends within a second, and the loss goes unnoticed until the event's origin sends
//! another. Anti-entropy by digests needs two probes without an event in between, which a busy cluster rarely
//! has. The only sign of a short outage is an unanswered probe. So after one, this node pings the next member
//! from which it receives a packet, and compares the digest in the ack with its own.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::swim::Context;
use crate::swim::gossip::repair::events_differ;
use crate::swim::members::Facts;
use crate::swim::pending::Purpose;
use crate::swim::view::View;
use crate::time::Time;
use crate::wire::message::Ack;

#[derive(Debug)]
pub struct AfterOutage {
    /// The time of the last direct ping that showed this node to be connected.
    last_contact: Time,
    /// The end of the last period of at least a probe interval in which no message arrived.
    silent_until: Time,
    /// True from a suspected outage until a member has answered the check's ping.
    is_check_due: bool,
    check: Option<Check>,
}

/// A ping that asks for a member's digest.
#[derive(Debug)]
struct Check {
    seq_no: u32,
    peer: Arc<Facts>,
    sent: Time,
}

impl AfterOutage {
    pub fn new(now: Time) -> AfterOutage {
        AfterOutage {
            last_contact: now,
            silent_until: now,
            is_check_due: false,
            check: None,
        }
    }

    /// Records that the direct ping sent at this time was answered, unless an outage is already suspected.
    pub fn note_contact(&mut self, pinged: Time) {
        if !self.is_check_due {
            self.last_contact = pinged;
        }
    }

    /// Records the time between two received messages, if it is long enough to suggest an outage.
    pub fn note_silence(&mut self, cx: &Context<'_>, silence: Duration) {
        if silence >= cx.config.profile.probe_interval {
            self.silent_until = cx.now;
        }
    }

    /// Suspects an outage, because the direct ping sent at this time has got no ack. If the target has
    /// answered over TCP, only a packet was lost, unless a period without any message has ended since the
    /// ping.
    pub fn note_missed_ack(&mut self, cx: &Context<'_>, pinged: Time, has_stream_ack: bool) {
        if !has_stream_ack || pinged < self.silent_until {
            self.is_check_due = !cx.config.profile.behaves_as_serf();
        }
    }

    /// Discards the queued user events when there is no gossip target, and treats them as lost in an outage.
    /// In the queue they would later be sent together, and coalescing would merge them.
    ///
    /// Also discards the queries that may have ended. A query has no timestamp, so the next peer would obey it
    /// however old it is, and could switch to a retired key.
    pub fn note_no_gossip_target(&mut self, cx: &mut Context<'_>) {
        if cx.config.profile.behaves_as_serf() {
            return;
        }

        cx.delegate.discard_stale_queries();
        if cx.delegate.has_queued_events() {
            cx.delegate.discard_queued_events();
            self.is_check_due = true;
        }
    }

    /// Pings the sender of a datagram for its digest, if an outage is suspected and the rate limit allows.
    pub fn note_packet_from(&mut self, cx: &mut Context<'_>, view: &mut View, from: SocketAddr) {
        let is_open = |check: &Check| cx.now.since(check.sent) < cx.config.profile.probe_timeout;
        if !self.is_check_due
            || self.check.as_ref().is_some_and(is_open)
            || !view.repair.is_backoff_over(cx.now)
        {
            return;
        }

        let Some(peer) = view.members.live_at(from).cloned() else {
            return;
        };

        let seq_no = cx.pending_requests.open(Purpose::AfterOutage);
        cx.ping(&peer, seq_no);
        if let Some(unanswered) = self.check.replace(Check {
            seq_no,
            peer,
            sent: cx.now,
        }) {
            cx.pending_requests.close(unanswered.seq_no);
        }
    }

    /// Ends the check, and gossips this node's recent events again. Returns the member if its events differ,
    /// for a push/pull.
    pub fn handle_ack(&mut self, cx: &mut Context<'_>, view: &mut View, ack: &Ack<'_>) -> Option<Arc<Facts>> {
        let check = self.check.take()?;
        cx.pending_requests.close(check.seq_no);
        self.is_check_due = false;
        // Gossip them even if the digests are equal: this member may be the only one that has the events,
        // from a push/pull.
        cx.delegate.contact_regained(cx.now, self.last_contact);
        if !events_differ(cx, ack.digest) {
            return None;
        }
        view.repair.start_backoff(cx, view.members.len());
        Some(check.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::testing::{alive, start};

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn a_missed_udp_ack_is_not_an_outage_if_tcp_acks_and_inbound_traffic_continues() {
        // The length and end of a period without messages, and whether the target of a ping at 5 s answered
        // over TCP.
        for (silence_ms, end, has_stream_ack, is_outage) in [
            (0, 5100, false, true),
            (1000, 5100, true, true),
            (999, 5100, true, false),
            (1000, 4900, true, false),
        ] {
            let (_, mut env) = start(1);
            let mut outage = AfterOutage::new(Time::ZERO);
            outage.note_silence(&env.at(at(end)), Duration::from_millis(silence_ms));
            outage.note_missed_ack(&env.at(at(5500)), at(5000), has_stream_ack);
            outage.note_contact(at(6000));
            assert_eq!(outage.is_check_due, is_outage, "{silence_ms} {end}");
            assert_eq!(outage.last_contact, at(if is_outage { 0 } else { 6000 }));
        }
    }

    #[test]
    fn queued_events_are_discarded_while_the_node_has_no_peer_or_address() {
        for (has_peer, has_address) in [(true, true), (true, false), (false, true)] {
            let (mut swim, mut env) = start(1);
            if has_peer {
                swim.detector
                    .liveness
                    .handle_alive(&mut env.at(at(0)), &alive("peer", 2, 1));
            }
            if !has_address {
                swim.address_mut().use_gateway(&mut env.at(at(0)), None);
            }
            env.has_queued_events = true;
            swim.schedule_gossip(&mut env.at(at(0)));
            assert_eq!(env.has_queued_events, has_peer && has_address);
        }
    }

    /// They are rate-limited, and are not sent while this node is withdrawn.
    #[test]
    fn pings_after_an_outage_repeat_until_a_live_member_answers() {
        let (mut swim, mut env) = start(1);
        let liveness = &mut swim.detector.liveness;
        liveness.handle_alive(&mut env.at(at(0)), &alive("live", 2, 1));
        liveness.handle_alive(&mut env.at(at(0)), &alive("left", 3, 1));
        liveness.handle_dead(&mut env.at(at(0)), "left", 1, "left");
        liveness.view.repair.start_backoff(&env.at(at(0)), 3);
        let silent = liveness.view.members.find("left").expect("a member");
        liveness.note_probe_timeout(&mut env.at(at(0)), silent, at(0), false);

        let addr = |host| Some(SocketAddr::from(([10, 0, 0, host], 7946)));
        for (millis, host, pings) in [
            (999, 2, 0),
            (1000, 3, 0),
            (1000, 4, 0),
            (1000, 2, 1),
            (1499, 2, 1),
            (1500, 2, 2),
        ] {
            liveness.note_message(&mut env.at(at(millis)), addr(host));
            assert_eq!(env.sent.len(), pings, "at {millis} from {host}");
        }

        liveness.view.members.is_withdrawn = true;
        liveness.note_message(&mut env.at(at(3000)), addr(2));
        liveness.view.members.is_withdrawn = false;
        let ack = Ack {
            seq_no: env.shared.pending_requests.next_seq_no() - 1,
            ..Ack::default()
        };
        liveness.handle_ack(&mut env.at(at(3000)), &ack);
        liveness.note_message(&mut env.at(at(9000)), addr(2));
        assert_eq!(env.sent.len(), 2);
    }
}
