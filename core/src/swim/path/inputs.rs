//! Dispatches messages, streams, exchange results and timers. The path layer handles those that concern
//! addresses and gateways, and passes the others on to the failure detector.
//!
//! See [`crate::swim::path`] for the terms.

use std::net::SocketAddr;

use super::Path;
use crate::swim::delegate::{JoinId, StreamId};
use crate::swim::detector::Detector;
use crate::swim::exchange::joins::JoinMode;
use crate::swim::exchange::push_pull;
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::failure::Failure;
use crate::swim::members::Members;
use crate::swim::pending::{Exchange, Purpose};
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason};
use crate::wire::ext::GuestMessage;
use crate::wire::message::{Ack, Message, StreamMessage};
use crate::wire::{DecodeError, STREAM_MESSAGE_MAX, decode_stream};

impl Path {
    pub fn handle_message(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        message: &Message<'_>,
    ) {
        if let Message::User(bytes) = message
            && let Some(message) = GuestMessage::decode(bytes)
        {
            self.handle_guest_message(cx, detector.members(), from, message);
            return;
        }

        let sender = self.near_routes.announced_sender(from);
        match message {
            Message::Ack(ack) => self.handle_ack(cx, detector, sender, ack),
            _ if self.address_selector.lacks_address() => return,
            // Serf piggybacks gossip on the acks that answer an address test. Learning of a member now would
            // make this node announce an untested address.
            Message::Alive(_)
                if self
                    .address_selector
                    .is_testing_addresses_without_peers(detector.members()) =>
            {
                return;
            }
            Message::Ping(ping) => self.address_selector.note_ping(cx, detector, ping),
            Message::Dead(dead) if cx.is_me(dead.node) => {
                self.address_selector.note_declared_dead(cx, dead.incarnation)
            }
            Message::Dead(dead) if dead.node == dead.from => self.gateway.note_left(cx.now, dead.node),
            _ => {}
        }

        detector.handle_message(cx, from, sender, message);
        self.apply_member_changes(cx, detector);
    }

    /// Handles a message from a guest to this gateway, or from a gateway to this guest.
    fn handle_guest_message(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        from: SocketAddr,
        message: Result<GuestMessage<'_>, DecodeError>,
    ) {
        match (message, self.address_selector.gateway_client_mut()) {
            (Err(error), _) => cx.refuse(format_args!("a message from={from}: {error}")),
            (Ok(message), Some(via)) => {
                let had_tunnel = via.is_tunnel_confirmed(from);
                via.handle(cx, from, &message);

                // No gossip has arrived while the tunnel was down. The push/pull waits for the gateway's first
                // answer, because the kernel of a stalled gateway accepts one connection after another.
                if !had_tunnel && via.is_tunnel_confirmed(from) && !self.address_selector.lacks_address() {
                    sync(cx, members, SyncReason::TunnelOpened, Peer::Any);
                }
            }
            (Ok(GuestMessage::Visit(request)), None) => {
                self.address_selector.note_incoming_contact(cx, from);
                self.gateway.handle_visit(cx, members, from, &request)
            }
            (Ok(_), None) => {}
        }
    }

    /// Passes an ack to the part of the path layer that has sent the ping, or that watches this node's
    /// address.
    pub(super) fn handle_ack(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        ack: &Ack<'_>,
    ) {
        // If another member announces this node's address, this node answers its own pings to that member.
        let is_own = from == cx.config.facts.socket();
        let is_local = is_own || self.address_selector.is_own_socket(from);

        match (
            cx.pending_requests.get(ack.seq_no),
            self.address_selector.gateway_client_mut(),
        ) {
            // An ack from this node itself is valid only for the pings that test its own near address.
            (Some(Purpose::Nearby(announced)), _) if !is_own || announced == from => {
                self.near_routes.note_ack(cx, announced, ack.seq_no);
            }
            _ if is_local => {}
            (Some(Purpose::Gateway), Some(via)) => via.note_ack(from),
            (Some(Purpose::Echo), _) => self.address_selector.note_echo(cx, detector, from, ack.seq_no),
            (Some(Purpose::Watch), _) => self.address_selector.note_ack(cx, detector, from, None),
            (Some(Purpose::Probe), _) => {
                if let Some(target) = detector.prober.target(ack.seq_no) {
                    self.address_selector.note_ack(cx, detector, from, Some(&target));
                }
            }
            _ => {}
        }
    }

    pub fn handle_stream(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        from: SocketAddr,
        stream: StreamId,
        message: &StreamMessage<'_>,
    ) {
        let guest_message = match message {
            StreamMessage::User(bytes) => GuestMessage::decode(bytes),
            _ => None,
        };
        if let Some(Ok(GuestMessage::DialBack(dial_back))) = &guest_message
            && let Some(answer) = self.address_selector.reply_to_dial_back(dial_back)
        {
            cx.delegate.reply(stream, answer);
            return;
        }

        if self.address_selector.lacks_address() {
            return;
        }
        detector.liveness.note_message(cx, None);

        match guest_message {
            Some(Ok(GuestMessage::Parcel(relayed))) => self.gateway.handle_parcel(cx, stream, &relayed),
            Some(Ok(GuestMessage::DialBack(question))) => {
                self.gateway.handle_question(cx, stream, from, &question)
            }
            // A guest checks whether its port accepts TCP connections. That needs no reply.
            Some(_) => {}
            None => {
                match message {
                    StreamMessage::Ping(ping) => self.address_selector.note_ping(cx, detector, ping),
                    StreamMessage::PushPull(list)
                        if !self
                            .address_selector
                            .note_incoming_push_pull(cx, detector, from, list) =>
                    {
                        return;
                    }
                    _ => {}
                }
                detector.handle_stream(cx, from, stream, message, self.address_selector.needs_full_list());
                self.apply_member_changes(cx, detector);
            }
        }
    }

    pub fn handle_exchange(
        &mut self,
        cx: &mut Context<'_>,
        detector: &mut Detector,
        exchange: Exchange,
        result: Result<Option<&StreamMessage<'_>>, Failure>,
    ) {
        match exchange {
            Exchange::Preview(id, target) => {
                let to = target.addr;
                let members = &mut detector.liveness.view.members;
                let list = push_pull::peer_state_in(result);
                if let Some(list) = detector.joins.end_preview(cx, members, (id, target), list) {
                    members.has_peer_with_many_events |= list.user_state.is_empty();
                    self.address_selector
                        .note_member_list(cx, detector, (to, false), list);
                    detector.resume_joins(cx, self.address_selector.join_mode());
                }
            }
            Exchange::Survey(to) => {
                // The address of a failed member may belong to another cluster by now.
                let list = push_pull::peer_state_in(result).ok();
                if let Some(list) = list.filter(|list| detector.is_own_cluster(cx, list)) {
                    self.address_selector
                        .note_member_list(cx, detector, (to, false), list);
                }
            }
            Exchange::ConnectivityCheck(gateway, id) => {
                self.address_selector
                    .note_dial_back_result(cx, detector, (gateway, id), result);
            }
            Exchange::DialBack(stream) => {
                self.gateway
                    .dial_backs()
                    .answered(cx, stream, result.ok().flatten())
            }
            Exchange::PortCheck(to) => {
                let error = result.err().map(|failure| failure.to_string());
                if let Some(via) = self.address_selector.gateway_client_mut() {
                    via.end_stream_knock(to, error.as_deref());
                }
            }
            Exchange::Fetch(id) => {
                let via = self.address_selector.gateway_client_mut();
                if let Some((from, stream, bytes)) =
                    via.and_then(|via| via.fetched(id, result.ok().flatten()))
                {
                    let mut scratch = Vec::new();
                    match decode_stream(bytes, &mut scratch, STREAM_MESSAGE_MAX) {
                        Ok(message) => self.handle_stream(cx, detector, from, stream, &message),
                        Err(error) => cx.refuse(format_args!("a relayed stream from={from}: {error}")),
                    }
                }
            }
            exchange => {
                let is_join = matches!(exchange, Exchange::Join(..));
                let answer = match (&exchange, &result) {
                    (Exchange::Join(_, to), Ok(Some(StreamMessage::PushPull(list)))) => Some((*to, list)),
                    (Exchange::PushPull(peer), Ok(Some(StreamMessage::PushPull(list)))) => {
                        Some((peer.socket(), list))
                    }
                    _ => None,
                };

                // After an accepted offer, the next target needs no preview, so it waits for the address test.
                let is_accepted_offer = is_join && detector.joins.mode() == JoinMode::ReadOnly;
                if is_accepted_offer {
                    detector.resume_joins(cx, JoinMode::Closed);
                }
                detector.handle_exchange(cx, exchange, result);
                if let Some((peer, list)) = answer {
                    self.address_selector
                        .note_member_list(cx, detector, (peer, true), list);
                }
                if is_accepted_offer {
                    detector.update_join_mode(cx, self.address_selector.join_mode());
                }
                self.apply_member_changes(cx, detector);
                if is_join {
                    self.gateway.remember(cx, detector.members());
                }
            }
        }
    }

    pub fn handle_timer(&mut self, cx: &mut Context<'_>, detector: &mut Detector, timer: Timer) {
        match timer {
            Timer::Gossip if !self.may_gossip(detector) => {
                cx.timers
                    .set(cx.now + cx.config.profile.gossip_interval, Timer::Gossip);
            }
            Timer::Eager if self.address_selector.lacks_address() => {}
            // Only a node that is configured as a guest fails its join here. After a failed connectivity
            // check, the allocation has its own timeout, after which the join goes on without a gateway.
            Timer::Join(id) if self.address_selector.awaits_required_gateway_port() => {
                detector.joins.give_up(cx, JoinId(id));
            }
            Timer::NextPreview => detector
                .joins
                .allow_next_preview(cx, &detector.liveness.view.members),
            Timer::Address => self.address_selector.handle_timer(cx, detector),
            Timer::Dispute(id) => {
                if let Some(old_addr) = detector.liveness.tick_dispute(cx, id)
                    && self.address_selector.is_monitored()
                {
                    detector.reclaim_name(cx, old_addr, self.address_selector.is_own_socket(old_addr));
                }
            }
            Timer::DialBack(id) => self.gateway.dial_backs().end(cx, StreamId(id), false),
            Timer::Refresh => {
                if let Some(via) = self.address_selector.gateway_client_mut() {
                    via.tick(cx, detector.members());
                }
            }
            Timer::RelayedStream(id) => self.gateway.tick_parcel(cx, id),
            Timer::Nearby(announced) => self.near_routes.end_round(cx, announced),
            Timer::Probe => {
                detector.handle_timer(cx, timer);
                self.near_routes.tick(cx, &mut detector.liveness.view.members);
                self.address_selector.step(cx, detector);
            }
            Timer::ProbeTimeout(seq_no) => {
                if let Some(announced) = detector.prober.timed_out_target(cx.now, seq_no) {
                    self.near_routes.note_probe_timeout(cx, announced);
                }
                detector.handle_timer(cx, timer);
            }
            timer => detector.handle_timer(cx, timer),
        }

        self.apply_member_changes(cx, detector);
    }
}
