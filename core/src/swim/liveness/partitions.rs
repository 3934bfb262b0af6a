//! Detects that this node was isolated or paused, and rechecks the members that it declared failed or
//! suspected during that time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;

use super::Liveness;
use crate::swim::Context;
use crate::swim::local_health::isolation;
use crate::swim::members::{NodeId, State};
use crate::swim::suspects::suspicion::Suspicion;
use crate::time::Time;

impl Liveness {
    /// Records the arrival of any message, for the detection of isolation. `from` is the source address of a
    /// datagram.
    ///
    /// After a long silence, each suspicion is extended by the length of the silence, in which no refutation
    /// could arrive.
    pub fn note_message(&mut self, cx: &mut Context<'_>, from: Option<SocketAddr>) {
        let silence = self.isolation.note_message(cx.now, from);
        self.after_outage.note_silence(cx, silence);
        if let Some(from) = from {
            self.note_packet_from(cx, from);
            if !self.view.members.is_withdrawn {
                self.after_outage.note_packet_from(cx, &mut self.view, from);
            }
        }
        let interval = self.view.sites.pace(cx.config).interval;
        if self.suspects.is_empty() || !isolation::is_long_silence(cx, interval, silence) {
            return;
        }
        warn!(target: "memberlist", "No packets from any member for {silence:?}; extending suspicion timeouts");
        let now = cx.now;
        self.suspects
            .postpone(cx, |suspicion| suspicion.extend_after_silence(now, silence));
    }

    /// Returns true if this node has received no message for an unusually long time.
    pub fn is_silent(&self, cx: &Context<'_>) -> bool {
        let interval = self.view.sites.pace(cx.config).interval;
        self.isolation.is_silent(cx, interval)
    }

    /// The time at which to look again at a suspicion that has timed out, if the fault may be this node's: it receives
    /// nothing, although other members are listed as alive. Refusals by several hosts show that its link works.
    pub(super) fn delay_during_silence(&self, cx: &Context<'_>, suspicion: &Suspicion) -> Option<Time> {
        let delay_ends = suspicion.deadline() + suspicion.max_delay();
        let is_refused = suspicion.evidence.has_refused_this_node() && self.suspects.is_refused_by_several();
        if cx.now >= delay_ends || is_refused || !self.is_silent(cx) {
            return None;
        }

        let mut others = self
            .view
            .members
            .iter()
            .filter(|record| !cx.is_me(&record.facts.name));
        let retry_at = delay_ends.min(cx.now + self.view.sites.pace(cx.config).interval);
        others
            .any(|record| record.state == State::Alive)
            .then_some(retry_at)
    }

    /// Extends the suspicions after a stall of this process. They get the time that it takes to read the
    /// queued messages, but not the whole stall: otherwise a host that stalls repeatedly would never notice
    /// which members have died.
    pub fn resume(&mut self, cx: &mut Context<'_>, pause: Duration) {
        self.isolation.discount_pause(cx.now, pause);
        self.disputes.extend_after_pause(cx);
        let now = cx.now;
        let grace = cx.config.profile.probe_timeout;
        self.suspects
            .postpone(cx, |suspicion| suspicion.extend_after_pause(now, pause, grace));
    }

    /// Records that this node or a peer has received a packet from the member at this address. If that ends a
    /// partition, the members that failed during it are pinged before the end is reported.
    pub fn note_packet_from(&mut self, cx: &mut Context<'_>, from: SocketAddr) {
        let has_suspects = !self.suspects.is_empty();
        if let Some(since) = self.isolation.note_packet_from(cx.now, from, has_suspects)
            && self.after_partition.len() == 0
        {
            self.begin_recovery(cx, since);
        }
    }

    /// Records that this member has not acked a direct ping in time. After several such members, this node
    /// reports that it seems to be isolated.
    pub fn note_silence(&mut self, cx: &mut Context<'_>, target: NodeId) {
        if self.isolation.note_silent(cx.now, &self.view.members, target) && !self.view.members.is_withdrawn {
            cx.delegate.isolation_changed(cx.now, true);
        }
    }

    /// Begins to ping the members that failed during a partition, and those that are about to be declared failed.
    fn begin_recovery(&mut self, cx: &mut Context<'_>, since: Time) {
        let unconfirmed = self.suspects.ids().chain(self.returns.ids());
        let unconfirmed = unconfirmed.filter_map(|id| self.view.members.get(id));
        let unconfirmed = unconfirmed.map(|record| Arc::clone(&record.facts)).collect();
        let view = &mut self.view;
        let returns = &mut self.returns;
        let is_over = self.after_partition.begin(cx, view, returns, since, unconfirmed);
        if is_over {
            self.end_isolation(cx);
        }
    }

    /// Reports the end of the isolation, once each member that failed during the partition has answered or
    /// timed out.
    pub(super) fn end_isolation(&mut self, cx: &mut Context<'_>) {
        if self.isolation.end() && !self.view.members.is_withdrawn {
            cx.delegate.isolation_changed(cx.now, false);
        }
    }

    /// Treats the queued events and queries as lost in an outage, if this node cannot gossip them.
    pub fn discard_unsendable(&mut self, cx: &mut Context<'_>, may_gossip: bool) {
        let has_queued = cx.delegate.has_queued_events() || cx.delegate.has_queued_queries();
        // The search for a live peer comes last, because it reads the whole list if there is none.
        if has_queued && (!may_gossip || !self.view.members.has_others()) {
            self.after_outage.note_no_gossip_target(cx);
        }
    }

    /// Pings the sender of the last datagram, if nothing has arrived for a while and a member is suspected.
    /// Call this once in each probe interval.
    ///
    /// A node that has lost most of its cluster receives little from the survivors, because their probes go
    /// to dead members. That must not look like isolation. Two of these pings may be lost before it does.
    pub fn ping_last_sender(&mut self, cx: &mut Context<'_>, interval: Duration) {
        if self.suspects.is_empty() {
            return;
        }
        let last = self.isolation.last_sender_if_quiet(cx, interval);
        let Some(facts) = last.and_then(|last| self.view.members.live_at(last)).cloned() else {
            return;
        };
        // The ping only has to make the member send something, so nothing waits for its ack.
        let seq_no = cx.pending_requests.next_seq_no();
        self.view.ping(cx, &facts, seq_no);
    }
}
