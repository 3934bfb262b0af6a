//! Dispatches each received message, and the result of each TCP exchange, to the detector's components.
//!
//! The delegate is the Serf layer. With range digests, a push/pull transfers only the parts of the state that
//! differ. A move notice tells a member that this node's address has changed.

use std::net::SocketAddr;

use tracing::{debug, error};

use super::Detector;
use crate::swim::delegate::{JoinId, StreamId};
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::exchange::{full_list, push_pull, ranges};
use crate::swim::failure::Failure;
use crate::swim::pending::{Exchange, Purpose, StreamPingResult};
use crate::swim::probe::answers;
use crate::swim::{Context, PeerError, SyncReason};
use crate::wire::message::{Ack, Message, PushPull, StreamMessage};
use crate::wire::ranges::Ranges;

impl Detector {
    /// Records a received datagram of `len` bytes, for the amplification limit and as evidence of
    /// connectivity. `member_addr` is the advertised address of its sender.
    pub fn note_arrival(
        &mut self,
        cx: &mut Context<'_>,
        from: SocketAddr,
        member_addr: SocketAddr,
        len: usize,
    ) {
        self.responder.note_arrival(from, len);
        // A node also sends datagrams to itself, when it answers its own queries. They do not prove
        // connectivity.
        if member_addr != cx.config.facts.socket() {
            self.liveness.note_message(cx, Some(member_addr));
        }
    }

    /// Handles one message of a datagram. `member_addr` is the advertised address of its sender. A ping that
    /// names no source address is answered at `from`, the datagram's source.
    pub fn handle_message(
        &mut self,
        cx: &mut Context<'_>,
        from: SocketAddr,
        member_addr: SocketAddr,
        message: &Message<'_>,
    ) {
        let liveness = &mut self.liveness;
        let disputes = &liveness.disputes;
        let view = &mut liveness.view;

        match message {
            Message::Ping(ping) if answers::is_from_itself(cx, ping) => liveness.leave_old_address(cx),
            Message::Ping(ping) if answers::is_for_me(cx, &view.members, from, ping) => {
                liveness.suspects.note_life_of(&view.members, ping.source_node);
                let turn = self.prober.turns.number(cx);
                self.responder.answer_ping(cx, view, turn, from, ping);
                self.move_notices.note_ping(cx, &view.members, ping.source_node);
            }
            Message::Ping(_) => {}
            Message::IndirectPing(ping) => self.responder.relay(cx, view, from, ping),
            Message::Ack(ack) => self.handle_ack(cx, member_addr, ack),
            Message::Nack(nack) => {
                if !self.prober.handle_nack(member_addr, nack.seq_no)
                    && let Some(Purpose::Suspect(id)) = cx.pending_requests.get(nack.seq_no)
                {
                    liveness.handle_nack(cx, id, member_addr, nack.seq_no);
                }
            }
            Message::Suspect(suspect) => {
                disputes.correct_accuser(cx, &view.members, suspect.node, suspect.incarnation, suspect.from);
                liveness.handle_suspect(cx, member_addr, suspect);
            }
            Message::Alive(alive) => liveness.handle_alive(cx, alive),
            Message::Dead(dead) => {
                disputes.correct_accuser(cx, &view.members, dead.node, dead.incarnation, dead.from);
                liveness.handle_dead(cx, dead.node, dead.incarnation, dead.from);
            }
            Message::User(bytes) => {
                view.sender.crossing.note(member_addr, bytes);
                self.gaps.note_gossip(member_addr);
                cx.delegate.user_message(cx.now, bytes);
            }
        }
    }

    /// Dispatches an ack to the component that sent the ping with its sequence number.
    pub fn handle_ack(&mut self, cx: &mut Context<'_>, from: SocketAddr, ack: &Ack<'_>) {
        // If another member advertises this node's address, this node sends its acks for that member to
        // itself. Such an ack may have the same sequence number as one of this node's pings, so it is
        // ignored.
        let is_own = from == cx.config.facts.socket();

        let liveness = &mut self.liveness;
        match cx.pending_requests.get(ack.seq_no) {
            _ if is_own => {}
            Some(Purpose::Probe) => {
                cx.delegate.heard_cluster_time(cx.now, ack.cluster_time);
                self.prober.handle_ack(cx, liveness, from, ack);
            }
            Some(Purpose::Relay(_)) => answers::end_relay(cx, &mut liveness.view, ack.seq_no, true),
            Some(
                Purpose::Suspect(_)
                | Purpose::Address(_)
                | Purpose::Return(_)
                | Purpose::AfterPartition
                | Purpose::AfterOutage,
            ) => {
                if let Some((reason, peer)) = liveness.handle_ack(cx, ack) {
                    sync(cx, &liveness.view.members, reason, Peer::Member(&peer));
                }
            }
            Some(Purpose::MoveNotice) => self.move_notices.handle_ack(cx, &liveness.view.members, ack),
            // These pings are sent over TCP, so their acks never arrive as datagrams.
            Some(Purpose::Control(..) | Purpose::Join(..)) => {}
            // The path layer handles these.
            Some(Purpose::Gateway | Purpose::Nearby(_) | Purpose::Watch | Purpose::Echo) | None => {}
        }
    }

    /// Handles the message of an inbound TCP stream, and sends any reply before it returns. With
    /// `needs_full_list`, push/pulls exchange the whole member list instead of range digests.
    pub fn handle_stream(
        &mut self,
        cx: &mut Context<'_>,
        from: SocketAddr,
        stream: StreamId,
        message: &StreamMessage<'_>,
        needs_full_list: bool,
    ) {
        let members = &self.liveness.view.members;
        let accepts_ranges = ranges::can_answer(cx, needs_full_list);

        match message {
            StreamMessage::PushPull(remote) => {
                let request = Ranges::of(remote.user_state);
                let requests = self.joins.requests(cx, None);
                if !request.is_last {
                    cx.delegate.prepare_reply(cx.now, remote.user_state, requests);
                    let plain = accepts_ranges.then(|| ranges::answer(cx, members, remote, &request));
                    let plain = plain.flatten();
                    let plain = plain.unwrap_or_else(|| self.reply_cache.answer(cx, members, remote));
                    cx.delegate.reply(stream, plain);
                }
                // This node may have restarted since it offered range digests. It then merges no partial
                // state; its reply is a full list, which makes the peer send its own.
                let is_full = request == Ranges::default();
                if is_full || (accepts_ranges && !request.is_read_only) {
                    push_pull::merge_request(cx, &mut self.liveness, from, remote, requests);
                }
            }
            StreamMessage::Ping(ping) if answers::is_from_itself(cx, ping) => {
                self.liveness.leave_old_address(cx);
            }
            StreamMessage::Ping(ping) => {
                if answers::is_for_me(cx, members, from, ping) {
                    answers::answer_stream_ping(cx, from, stream, ping, accepts_ranges);
                    self.move_notices.note_ping(cx, members, ping.source_node);
                }
            }
            StreamMessage::User(bytes) => cx.delegate.user_message(cx.now, bytes),
            StreamMessage::Ack(_) | StreamMessage::Err(_) => {
                cx.refuse(format_args!("an unsolicited response from={from}"))
            }
        }
    }

    /// Handles the result of a TCP exchange that this node has started.
    pub fn handle_exchange(
        &mut self,
        cx: &mut Context<'_>,
        exchange: Exchange,
        result: Result<Option<&StreamMessage<'_>>, Failure>,
    ) {
        match exchange {
            Exchange::Ping(seq_no) => {
                let accepts_ranges = ranges::are_accepted(&result);
                let answer = match result {
                    Ok(Some(StreamMessage::Ack(ack))) if ack.seq_no == seq_no => StreamPingResult::Ack,
                    Ok(_) => StreamPingResult::NoAck,
                    Err(failure) => StreamPingResult::Failed(failure),
                };
                self.handle_stream_ping_result(cx, seq_no, answer, accepts_ranges);
            }
            Exchange::DigestPing(peer) if result.is_err() => {
                self.handle_exchange(cx, Exchange::PushPull(peer), result)
            }
            Exchange::DigestPing(peer) if ranges::are_accepted(&result) => {
                let to = peer.socket();
                ranges::request(cx, self.members(), Exchange::PushPull(peer), to);
            }
            Exchange::DigestPing(peer) => full_list::start(cx, self.members(), &peer),
            Exchange::FollowUp => {
                if let Err(reason) = result {
                    debug!(target: "memberlist", "Failed to send the last part of a push/pull: {reason}");
                }
            }
            Exchange::PushPull(peer) => {
                let list = push_pull::peer_state_in(result);
                let requests = self.joins.requests(cx, None);
                match list.and_then(|list| push_pull::merge_reply(cx, &mut self.liveness, list, requests)) {
                    Ok(()) => {
                        cx.peer_errors.repeats.over(PeerError::PushPull, &peer.name);
                        self.liveness.note_reached_at(cx, peer.socket());
                    }
                    Err(reason) if cx.peer_errors.repeats.again(PeerError::PushPull, &peer.name) => {
                        error!(target: "memberlist", "Push/Pull with {} failed: {reason}", peer.name);
                    }
                    Err(_) => {}
                }
            }
            Exchange::Join(id, to) => {
                let list = push_pull::peer_state_in(result);
                let merged = list.and_then(|list| self.merge_join_reply(cx, id, to, list));
                self.joins
                    .end_target(cx, &self.liveness.view.members, id, to, merged);
            }
            Exchange::Identify(id, to, name) => {
                let members = &self.liveness.view.members;
                let list = push_pull::peer_state_in(result);
                self.joins.handle_identity(cx, members, (id, to), &name, list);
            }
            Exchange::MoveNotice(member) => {
                self.end_move_notice(cx, member.as_deref().zip(push_pull::peer_state_in(result).ok()));
            }
            Exchange::UserMessage(to) => {
                if let Err(reason) = result {
                    error!(target: "memberlist", "Failed to send a message to {to} over a stream: {reason}");
                }
            }
            // The caller has already unwrapped these to their inner exchange.
            Exchange::Ranges(_) | Exchange::PreviewOrJoin(_) => {}
            // The path layer handles these.
            Exchange::Preview(..)
            | Exchange::Survey(_)
            | Exchange::ConnectivityCheck(..)
            | Exchange::DialBack(_)
            | Exchange::PortCheck(_)
            | Exchange::Fetch(_) => {}
        }
    }

    /// Merges the state with which the target `to` has answered the join `id`.
    fn merge_join_reply(
        &mut self,
        cx: &mut Context<'_>,
        id: JoinId,
        to: SocketAddr,
        list: &PushPull<'_>,
    ) -> Result<(), Failure> {
        let is_partial =
            self.joins.began_alone(id) && push_pull::peer_lacks_many_members(cx, self.members(), list);
        let requests = self.joins.requests(cx, Some((id, to)));
        push_pull::merge_reply(cx, &mut self.liveness, list, requests)?;
        if !push_pull::lists_this_node(cx, list) {
            cx.delegate.came_back();
        }
        self.liveness.note_reached_at(cx, to);
        // The members learned from another join target were not broadcast, and this target may be in another
        // cluster that lacks them. So send them in a second push/pull.
        if is_partial {
            let peer = full_list::placeholder_facts(cx, to);
            sync(cx, self.members(), SyncReason::PartialJoin, Peer::Member(&peer));
        }
        Ok(())
    }

    /// Handles the result of a TCP ping. For some kinds of ping, a UDP ack may still arrive afterwards.
    fn handle_stream_ping_result(
        &mut self,
        cx: &mut Context<'_>,
        seq_no: u32,
        answer: StreamPingResult,
        accepts_ranges: bool,
    ) {
        let liveness = &mut self.liveness;
        match cx.pending_requests.get(seq_no) {
            Some(Purpose::Probe) => self
                .prober
                .handle_stream_ping_result(cx, liveness, seq_no, answer),
            Some(Purpose::Join(id, to, name)) => {
                cx.pending_requests.close(seq_no);
                self.joins.handle_ping_result(
                    cx,
                    &liveness.view.members,
                    (id, to),
                    &name,
                    (answer, accepts_ranges),
                );
            }
            _ => liveness.handle_stream_ping_result(cx, seq_no, &answer),
        }
    }
}
