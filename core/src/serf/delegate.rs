//! Implements the SWIM layer's [`Delegate`] callbacks: membership changes, received messages, gossip, and
//! Serf's part of a push/pull (docs/internals/protocol.md#b5-member-table).
//!
//! A job is *reassigned* if peers have chosen another member for it, because they listed this node as failed or left.
//!
//! See [`crate::serf::events`] for the term *job*.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{error, info, warn};

use super::broadcasts::transmit_limit;
use super::events::{PeerState, WireRing};
use super::queries::{NameVote, QueryOwner};
use super::responses::CONFLICT_QUERY;
use super::types::{Event, Member, MemberStatus, Packet, QueryParams};
use super::{Serf, coordinate, responses};
use crate::addr::RawAddr;
use crate::swim::delegate::{Delegate, ExchangeId, JoinId, JoinRequests, StreamId};
use crate::swim::failure::Failure;
use crate::swim::members::{Facts, Record, State};
use crate::swim::packet::PacketBuilder;
use crate::swim::queue::MessageSelection;
use crate::time::Time;
use crate::wire::previous::Predecessors;
use crate::wire::ranges::Ranges;
use crate::wire::{
    EventFilter, EventFlags, FLAG_ACK, PushPullState, SerfMessage, WireCoordinate, WireFailure, add_failures,
    failures_in, non_utf8_event_ltime,
};

impl Serf {
    /// The members that peers report as failed and [`Serf::members`] does not list, each with its failure
    /// time.
    pub fn inherited_failures(&self) -> Vec<(Arc<Member>, Time)> {
        self.members.inherited_failures()
    }

    /// Returns true if the snapshot must keep the last run's primary key, because the new one has not
    /// reached a cluster yet.
    pub(crate) fn snapshot_keeps_old_key(&self) -> bool {
        self.events.snapshot_keeps_old_key()
    }

    /// Returns true if peers have given this user event's `once` jobs to another member while this node was
    /// away.
    pub(crate) fn was_handled_during_absence(&self, ltime: u64, name: &str, payload: &[u8]) -> bool {
        self.events.reassigned.contains(ltime, name, payload)
    }

    /// The members that were declared failed while this node was isolated, and so may be alive.
    pub(crate) fn unconfirmed_failures(&self) -> BTreeSet<Arc<str>> {
        self.members.unconfirmed_failures()
    }

    /// The number of members that were alive in the last run and have not reappeared.
    pub(crate) fn missing_member_count(&self) -> usize {
        self.members.missing_since_restart().count()
    }

    /// The members of the last run that have not reappeared, with the status that they will be listed with.
    pub(crate) fn presumed_gone(&self) -> Vec<Arc<Member>> {
        self.members.presumed_gone()
    }
}

impl Delegate for Serf {
    fn send(&mut self, to: SocketAddr, plain: Vec<u8>, crc: bool) {
        self.cx.emit(Packet::Send { to, plain, crc });
    }

    fn exchange(
        &mut self,
        id: ExchangeId,
        to: SocketAddr,
        plain: Vec<u8>,
        expect_reply: bool,
        timeout: Duration,
    ) {
        self.cx.emit(Packet::Exchange {
            id,
            to,
            plain,
            expect_reply,
            timeout,
        });
    }

    fn reply(&mut self, id: StreamId, plain: Vec<u8>) {
        self.cx.emit(Packet::Reply { id, plain });
    }

    fn join_ended(&mut self, now: Time, id: JoinId, contacted: usize, errors: Vec<(SocketAddr, Failure)>) {
        self.cx.now = now;
        let has_joined = self
            .dialer
            .end_join(&mut self.cx, &self.members, id, contacted, errors);
        // A join intent during a leave would cancel the leave.
        if has_joined && !self.cx.is_leaving {
            self.members.announce_join(&mut self.cx);
        }
    }

    fn member_joined(&mut self, now: Time, facts: &Arc<Facts>, is_restarted: bool) -> bool {
        self.cx.now = now;
        self.events.handle_member_joined();
        let must_answer = self.members.handle_joined(&mut self.cx, facts, is_restarted);
        if self.members.detect_healed_partition(&facts.name) {
            // Gossip would bring back the others only one by one, and a load balancer would meanwhile send all traffic to
            // the first.
            self.dialer.sync_with(&mut self.cx, facts);
        }
        self.dialer.handle_membership_change(&mut self.cx, &self.members);
        if let Some(exchange) = &mut self.keys.host_key_exchange {
            exchange.handle_member_joined(&mut self.cx, &self.members, &facts.name);
        }
        must_answer
    }

    fn member_answered(&mut self, _now: Time, facts: &Arc<Facts>) {
        self.members.confirm_return(&mut self.cx, facts);
    }

    fn member_gone(&mut self, now: Time, facts: &Arc<Facts>, gone: State) {
        self.cx.now = now;
        self.members.handle_gone(&mut self.cx, facts, gone);
        self.dialer.handle_membership_change(&mut self.cx, &self.members);
    }

    fn member_updated(&mut self, now: Time, facts: &Arc<Facts>) {
        self.cx.now = now;
        self.members.handle_updated(&mut self.cx, facts);
    }

    fn incarnation_raised(&mut self, facts: &Facts) {
        self.members.record_incarnation(&mut self.cx, facts);
    }

    fn name_conflict(&mut self, now: Time, known: &Facts, addr: RawAddr, port: u16) {
        if !self.cx.is_me(&known.name) {
            warn!(target: "serf", "Name conflict for '{}' both {}:{} and {addr}:{port} are claiming",
                known.name, known.addr, known.port);
            return;
        }

        let resolve = self.cx.config.resolve_name_conflicts;
        error!(
            target: "serf",
            "Node name conflicts with another node at {addr}:{port}. Names must be unique! \
             (Resolution enabled: {resolve})"
        );

        if !resolve || self.queries.is_name_vote_running() || self.cx.is_leaving {
            return;
        }
        let params = QueryParams {
            name: CONFLICT_QUERY.to_owned(),
            payload: known.name.as_bytes().to_vec(),
            ..QueryParams::default()
        };
        let vote = QueryOwner::Vote(NameVote::new(addr.socket(port)));
        if let Err(reason) = self.start_query(now, &params, vote, None) {
            error!(target: "serf", "Failed to start name resolution query: {reason}");
        }
    }

    fn isolation_changed(&mut self, now: Time, isolated: bool) {
        if isolated {
            warn!(
                target: "serf",
                "Several members in a row did not answer, and few or no others are in contact: this host may be \
                 isolated, and its member list out of date"
            );
        } else {
            info!(
                target: "serf",
                "This host is no longer isolated: other members are in contact again, or all silent members are \
                 marked as failed"
            );
        }
        self.events.reassigned.set_isolated(now, isolated);
        self.members.set_isolated(isolated);
        self.cx.emit_event(Event::Isolation { isolated });
    }

    fn contact_regained(&mut self, now: Time, last_contact: Time) {
        self.cx.now = now;
        self.events.sent.regossip_since(&mut self.cx, last_contact);
    }

    fn has_queued_events(&self) -> bool {
        !self.cx.broadcasts.events.is_empty()
    }

    fn discard_queued_events(&mut self) {
        self.cx.broadcasts.events.prune(0);
    }

    fn has_queued_queries(&self) -> bool {
        !self.cx.broadcasts.queries.is_empty()
    }

    fn discard_stale_queries(&mut self) {
        self.queries.discard_stale_broadcasts(&mut self.cx);
    }

    fn failed_since(&self, at: Time) -> Vec<Arc<Facts>> {
        let failed = self.members.failed().filter(|(_, since)| *since >= at);
        failed.map(|(facts, _)| Arc::clone(facts)).collect()
    }

    fn sought(&self) -> Vec<Arc<Facts>> {
        self.members.reconnect_candidates().cloned().collect()
    }

    fn is_encrypted_seed(&self, addr: SocketAddr) -> bool {
        self.cx.is_encrypted && self.dialer.has_seed_at(addr)
    }

    fn unmet(&self) -> Vec<(Record, u64)> {
        self.members.expected_peer_records().collect()
    }

    fn remembers(&self, name: &str) -> bool {
        self.members.was_alive_in_last_run(name)
    }

    fn pinged(&mut self, now: Time, by: &str, at: SocketAddr) {
        self.cx.now = now;
        self.events.reassigned.record_contact(now);
        self.dialer.handle_ping(&mut self.cx, &self.members, by, at);
    }

    fn probe_sent(&mut self, now: Time, facts: &Facts) {
        if let Some(exchange) = &mut self.keys.host_key_exchange {
            self.cx.now = now;
            exchange.piggyback_on_probe(&mut self.cx, facts, self.queries.clock.time());
        }
    }

    fn ack_payload(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        if !self.cx.config.disable_coordinates {
            self.members.coordinates.own().encode_payload(&mut payload);
        }
        payload
    }

    fn write_digest(&self, out: &mut Vec<u8>) {
        self.events.write_digest(out);
    }

    fn agrees(&self, digest: &[u8]) -> bool {
        self.events.matches_digest(digest)
    }

    fn cluster_time(&self, now: Time) -> u64 {
        self.events.synced_time(now).unwrap_or(0)
    }

    fn heard_cluster_time(&mut self, now: Time, cluster_time: u64) {
        self.cx.now = now;
        self.events.handle_ack(&mut self.cx, cluster_time);
    }

    fn ping_answered(&mut self, _now: Time, facts: &Facts, rtt: Duration, payload: &[u8]) {
        if self.cx.config.disable_coordinates {
            return;
        }
        let coordinate = match WireCoordinate::decode_payload(payload) {
            Ok(Some(coordinate)) => coordinate,
            Ok(None) => return,
            Err(error) => {
                self.cx
                    .log_refusal(format_args!("the coordinate of {}: {error}", facts.name));
                return;
            }
        };

        let measures = &mut self.cx.measures;
        measures.round_trips.add(rtt);
        measures.zero_round_trips += u64::from(rtt.is_zero());
        match self.members.coordinates.observe(&facts.name, &coordinate, rtt) {
            Some(moved) => measures.adjustment_ms.add(moved * 1e3),
            None => measures.rejected_coordinates += 1,
        }
    }

    fn round_trip(&self, node: &str) -> Option<Duration> {
        let coordinates = &self.members.coordinates;
        Duration::try_from_secs_f64(coordinate::distance(coordinates.own(), coordinates.of(node)?)).ok()
    }

    fn user_message(&mut self, now: Time, bytes: &[u8]) {
        self.cx.now = now;
        self.cx.measures.received.add(bytes.len() as f64);
        let message = match SerfMessage::decode(bytes) {
            Ok(message) => message,
            Err(error) => {
                match non_utf8_event_ltime(bytes) {
                    Some(ltime) => self.events.receive_non_utf8_event(&mut self.cx, ltime, bytes),
                    None => self.cx.log_refusal(format_args!("a message: {error}")),
                }
                return;
            }
        };

        let misses_events = self.is_listed_as_left();
        let cx = &mut self.cx;
        let members = &mut self.members;
        match message {
            SerfMessage::Leave(intent) => members.receive_leave(cx, &intent, bytes),
            SerfMessage::Join(intent) => members.receive_join(cx, &intent, bytes),
            SerfMessage::UserEvent(_) if misses_events => {}
            SerfMessage::UserEvent(event) => self.events.receive(cx, event, bytes),
            SerfMessage::Query(query) => self.handle_query(&query, bytes),
            SerfMessage::QueryResponse(response) => {
                let exchange = self.keys.host_key_exchange.as_mut();
                if !exchange.is_some_and(|exchange| exchange.handle_response(cx, members, &response)) {
                    self.queries.handle_response(cx, members, &response);
                } else if response.flags & FLAG_ACK != 0 {
                    // Only a member without host keys sends an ack. It has witnessed the request's Lamport
                    // time.
                    self.queries.advance_clock_if_ltime_used(cx, response.ltime);
                }
            }
            SerfMessage::Relay(relay) => responses::forward_relayed(cx, members, &relay),
            SerfMessage::PushPull(_)
            | SerfMessage::ConflictResponse(_)
            | SerfMessage::KeyRequest(_)
            | SerfMessage::KeyResponse(_) => {
                warn!(target: "serf", "Received a message type that is not valid on its own");
                cx.refused_messages += 1;
            }
        }
    }

    fn is_quiet(&self) -> bool {
        self.cx.broadcasts.is_empty()
    }

    fn has_due(&self, selection: MessageSelection) -> bool {
        let limit = transmit_limit(&self.cx.config.profile, self.members.len());
        self.cx.broadcasts.has_due(selection, limit)
    }

    fn has_urgent(&self, selection: MessageSelection) -> bool {
        let limit = transmit_limit(&self.cx.config.profile, self.members.len());
        let broadcasts = &self.cx.broadcasts;
        broadcasts.events.has_due(selection, limit) || broadcasts.queries.has_due(selection, limit)
    }

    fn has_priority(&self, selection: MessageSelection) -> bool {
        let limit = transmit_limit(&self.cx.config.profile, self.members.len());
        self.cx.broadcasts.intents.has_priority(selection, limit)
    }

    fn fill(&mut self, packet: &mut PacketBuilder, selection: MessageSelection) -> bool {
        let limit = transmit_limit(&self.cx.config.profile, self.members.len());
        self.cx
            .broadcasts
            .fill(packet, selection, limit, &mut self.cx.measures)
    }

    fn is_exchange_due(&mut self) -> bool {
        self.events.take_push_pull_request()
    }

    fn gap(&self) -> Option<u64> {
        if self.is_listed_as_left() {
            return None;
        }
        self.events.gap(&self.cx)
    }

    fn wants_older_events(&self, state: &[u8]) -> bool {
        EventFlags::of(state).older_events
    }

    fn requests_older_events(&self) -> bool {
        self.events.wants_older_events()
    }

    fn event_filter(&self) -> EventFilter {
        self.events.filter()
    }

    fn skips_all_events(&self) -> bool {
        self.events.skips_all()
    }

    fn needs_full_state(&self) -> bool {
        !self.members.is_in_cluster() || !self.events.has_met_peer() || self.events.is_catching_up()
    }

    fn local_state(&self, with_older_events: bool) -> Vec<u8> {
        self.encode_state(self.events.wire_ring(with_older_events))
    }

    fn state_with_withheld_events(&self) -> Option<Vec<u8>> {
        Some(self.encode_state(self.events.ring_with_withheld()?))
    }

    fn event_bytes(&self) -> usize {
        self.events.cached_bytes()
    }

    fn unknown_suspect(&mut self, facts: Facts) {
        self.members.add_unknown_suspect(facts);
    }

    fn came_back(&mut self) {
        self.events.mark_peer_events_missed(self.cx.now);
        self.members.reset_own_join_time(&self.cx);
    }

    fn merge_state(&mut self, now: Time, state: &[u8], requests: JoinRequests) {
        self.cx.now = now;
        match self.decode_state(state) {
            Ok((remote, flags)) => self.merge_push_pull(state, &remote, flags, requests),
            Err(invalid) => self.cx.log_refusal(format_args!("{invalid}")),
        }
    }

    fn prepare_reply(&mut self, now: Time, state: &[u8], requests: JoinRequests) {
        self.cx.now = now;
        self.meet_before_reply(state, requests);
    }
}

impl Serf {
    /// Encodes Serf's part of a push/pull: the clocks, the time of each member's last intent, and recent user
    /// events (docs/internals/protocol.md#b4-state-in-a-pushpull).
    fn encode_state(&self, (events, predecessors): WireRing<'_>) -> Vec<u8> {
        let left = self
            .members
            .iter()
            .filter(|entry| entry.status == MemberStatus::Left);
        let state = PushPullState {
            ltime: self.members.clock.time(),
            status_ltimes: self
                .members
                .iter()
                .map(|entry| (&*entry.facts.name, entry.status_ltime))
                .collect(),
            left_members: left.map(|entry| &*entry.facts.name).collect(),
            event_ltime: self.events.clock().time(),
            events,
            query_ltime: self.queries.clock.time(),
        };

        let mut out = Vec::with_capacity(1024);
        state.encode(&mut out);
        predecessors.add_to(&mut out, &state.events);
        self.events.flags(&self.cx).add_to(&mut out);
        if self.cx.is_repair_enabled() {
            add_failures(self.members.wire_failures(self.cx.now), &mut out);
            if let Some(removals) = self.cx.keys.removals() {
                removals.add_to(&mut out);
            }
        }
        out
    }

    /// Merges Serf's part of a peer's push/pull. `remote` and `flags` are decoded from `state`.
    fn merge_push_pull(
        &mut self,
        state: &[u8],
        remote: &PushPullState<'_>,
        flags: EventFlags,
        requests: JoinRequests,
    ) {
        let now = self.cx.now;
        self.meet(remote, flags, requests);
        self.members.clock.witness(remote.ltime.saturating_sub(1));
        self.queries.clock.witness(remote.query_ltime.saturating_sub(1));
        self.queries.sync_clocks(&mut self.cx);
        self.merge_removed_keys(state);

        let is_first = !self.members.has_completed_push_pull();
        self.members.mark_push_pull_completed(&mut self.cx);
        self.dialer.handle_membership_change(&mut self.cx, &self.members);
        self.members.merge_intents(&mut self.cx, remote);

        let failures = if self.cx.is_repair_enabled() {
            failures_in(state)
        } else {
            None
        };
        self.members.merge_failures(&mut self.cx, failures.as_deref());
        let mut failed = failures.iter().flatten();
        let has_failed_there = failed.any(|failure| self.cx.is_me(failure.name));

        let predecessors = if self.cx.is_repair_enabled() {
            Predecessors::of(state, &remote.events)
        } else {
            Predecessors::default()
        };
        let peer = PeerState {
            state: remote,
            predecessors,
            is_full_state: Ranges::of(state) == Ranges::default(),
            lists_me: has_failed_there || remote.status_ltimes.iter().any(|(name, _)| self.cx.is_me(name)),
            catch_up_ltime: (flags.behind > 0).then_some(flags.behind),
            is_first_push_pull: is_first,
            lists_me_as_failed: has_failed_there,
        };
        let is_stranger = peer.is_full_state && !peer.lists_me;
        self.queries
            .record_peer_clock(&self.members, remote.query_ltime, is_stranger);
        if self.members.is_in_cluster() {
            let failures = failures.as_deref().unwrap_or_default();
            self.events
                .reassigned
                .begin_push_pull(now, self.has_peer_excluded_this_node(&peer, failures));
        }

        let is_listed_as_left = self.is_listed_as_left();
        self.events
            .merge(&mut self.cx, &self.members, &peer, is_listed_as_left);
        if peer.is_return_from_failure() {
            self.members.reset_own_join_time(&self.cx);
        }
        self.dialer.fast_dial_until = self.events.up_to_date_peer_deadline(now);
    }

    /// Returns true if the peer has assigned jobs without this node, because it lists this node as failed or
    /// has reaped it. Two peers are excluded: one that has just restarted, and so may not know this node yet,
    /// and one that lists half of the members as failed, and so may have been isolated itself.
    fn has_peer_excluded_this_node(&self, peer: &PeerState<'_>, failures: &[WireFailure<'_>]) -> bool {
        let has_forgotten_me = peer.is_full_state && !peer.lists_me && peer.catch_up_ltime.is_none();
        let failed = failures.iter().filter(|failure| !failure.is_cleared).count();
        (peer.lists_me_as_failed || has_forgotten_me) && 2 * failed < self.members.len()
    }
}

#[cfg(test)]
mod tests;
