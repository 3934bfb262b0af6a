//! The SWIM layer as one state machine: the path layer, and the failure detector above it. This file has its inputs:
//! datagrams, streams and timers.
//!
//! The path layer decides at which addresses this node and its peers are reached.

mod commands;
mod paths;
mod status;

use std::net::SocketAddr;

use super::Context;
use super::delegate::{ExchangeId, StreamId};
use super::detector::Detector;
use super::exchange::{offers, ranges};
use super::failure::Failure;
use super::members::Record;
use super::path::Path;
use super::pending::Exchange;
use crate::time::Time;
use crate::wire::message::{Message, StreamMessage};

/// The SWIM layer, which decides which members are alive. [`Node`](crate::node::Node) passes all inputs about
/// members to it.
///
/// Call `Swim::schedule_gossip` after each input. A [`Context`] carries the time and the shared state into each
/// call.
#[derive(Debug)]
pub struct Swim {
    pub(super) detector: Detector,
    pub(super) path: Path,
}

impl Swim {
    /// Starts the SWIM layer of a node that is alive and alone. `gone` has the members that were gone at the
    /// end of the last run. The node's own alive message is queued.
    pub fn new(cx: &mut Context<'_>, gone: Vec<Record>) -> Self {
        let mut detector = Detector::new(cx, gone);
        let mut path = Path::default();
        path.note_own_tags(cx, &mut detector);
        Swim { detector, path }
    }

    /// Notes that a datagram of `len` bytes has arrived. Call this before [`Swim::handle_message`] for its
    /// messages.
    pub(crate) fn record_datagram(&mut self, cx: &mut Context<'_>, from: SocketAddr, len: usize) {
        self.detector
            .note_arrival(cx, from, self.path.near_routes.announced_sender(from), len);
    }

    /// Handles an encoded alive message without decoding it, if it repeats what is known of a member or only
    /// raises its incarnation. Returns true if the message was handled. If not, pass it to
    /// [`Swim::handle_message`].
    pub(crate) fn handle_cached_alive(&mut self, cx: &mut Context<'_>, message: &[u8]) -> bool {
        let is_handled = self.detector.liveness.handle_cached_alive(cx, message);
        self.path.apply_member_changes(cx, &mut self.detector);
        is_handled
    }

    /// Handles one message of a datagram. Call `Swim::record_datagram` for the datagram first.
    pub(crate) fn handle_message(&mut self, cx: &mut Context<'_>, from: SocketAddr, message: &Message<'_>) {
        self.path.handle_message(cx, &mut self.detector, from, message);
    }

    /// The request of a join that `message` offers, if this node accepts it. Handle that instead of `message`.
    pub(crate) fn accepted_offer<'a>(
        &self,
        cx: &Context<'_>,
        from: SocketAddr,
        message: &StreamMessage<'a>,
    ) -> Option<StreamMessage<'a>> {
        let StreamMessage::PushPull(preview) = message else {
            return None;
        };
        let accepts_ranges = ranges::can_answer(cx, self.path.address_selector.needs_full_list());
        offers::accepted_request(cx, self.detector.members(), from, preview.offer, accepts_ranges)
            .map(StreamMessage::PushPull)
    }

    /// Chooses the address that the reply to this message has to name. Announce any change before
    /// [`Swim::handle_stream`].
    pub(crate) fn choose_address_for_reply(&mut self, cx: &mut Context<'_>, message: &StreamMessage<'_>) {
        if let StreamMessage::PushPull(list) = message {
            self.path
                .address_selector
                .conclude_first_test(cx, &mut self.detector, list);
        }
    }

    /// Handles the message of a stream that a peer has opened. If there is a reply, it is sent before this
    /// method returns.
    pub fn handle_stream(
        &mut self,
        cx: &mut Context<'_>,
        from: SocketAddr,
        stream: StreamId,
        message: &StreamMessage<'_>,
    ) {
        self.path
            .handle_stream(cx, &mut self.detector, from, stream, message);
    }

    /// Notes that the peer of an exchange has accepted the connection at `at`, so that the request is on its way.
    pub(crate) fn note_connected(&mut self, cx: &Context<'_>, id: ExchangeId, at: Time) {
        if let Some(exchange) = cx.pending_requests.exchange(id)
            && let Some((join, to)) = exchange.announcing_join()
        {
            let is_offer = matches!(exchange, Exchange::PreviewOrJoin(_));
            self.detector.joins.note_request(join, to, at, is_offer);
        }
    }

    /// Handles the result of an exchange that this node has begun.
    pub fn handle_exchange(
        &mut self,
        cx: &mut Context<'_>,
        id: ExchangeId,
        result: Result<Option<&StreamMessage<'_>>, Failure>,
    ) {
        let exchange = cx.pending_requests.close_exchange(id);
        // A member list that was only read may come from another cluster. Such a reply must not count as the
        // end of a silence, which would extend the suspicions of dead members.
        if matches!(result, Ok(Some(_))) && !matches!(exchange, Some(Exchange::Survey(_))) {
            self.detector.liveness.note_message(cx, None);
        }

        let exchange = match exchange {
            Some(Exchange::PreviewOrJoin(open)) => {
                offers::answered_exchange(&mut self.detector.liveness.view.members, *open, &result)
            }
            Some(exchange) => exchange,
            None => return,
        };
        let Swim { detector, path } = self;
        match (exchange, &result) {
            (Exchange::Ranges(open), Ok(Some(StreamMessage::PushPull(list)))) => {
                let (exchange, request) = *open;
                let reply = request.read(list);
                let mut state = Vec::new();
                let restored = reply.as_ref().map(|reply| request.restore(reply, &mut state));
                let restored = restored.map(StreamMessage::PushPull);
                let result = restored.as_ref().map_or(result, |list| Ok(Some(list)));
                path.handle_exchange(cx, detector, exchange, result);
                request.follow_up(cx, detector.members(), reply.as_ref());
            }
            (Exchange::Ranges(open), _) => path.handle_exchange(cx, detector, open.0, result),
            (exchange, _) => path.handle_exchange(cx, detector, exchange, result),
        }
    }

    /// Handles the operating system's refusal to send a datagram to `to`. This is a local error, and no sign
    /// that the member has failed.
    pub fn handle_send_failed(&mut self, cx: &mut Context<'_>, to: SocketAddr, reason: &str) {
        let to = self.path.near_routes.announced_recipient(to);
        let detector = &mut self.detector;
        detector
            .prober
            .handle_send_failed(cx, &mut detector.liveness, to, reason);
    }

    /// Handles all timers that are due. Call this at [`Shared::next_deadline`](super::Shared::next_deadline).
    pub(crate) fn handle_tick(&mut self, cx: &mut Context<'_>) {
        if let Some(due) = cx.timers.next().filter(|due| *due <= cx.now) {
            self.detector.note_late_timer(cx, cx.now.since(due));
            self.path
                .address_selector
                .note_process_stall(cx, &self.detector, cx.now.since(due));
        }
        while let Some(timer) = cx.timers.pop_due(cx.now) {
            self.path.handle_timer(cx, &mut self.detector, timer);
        }
    }

    /// Schedules the gossip of newly queued broadcasts. Call this after each input.
    pub(crate) fn schedule_gossip(&mut self, cx: &mut Context<'_>) {
        let may_gossip = self.path.may_gossip(&self.detector);
        self.detector.liveness.discard_unsendable(cx, may_gossip);
        if may_gossip {
            self.detector.schedule_gossip(cx);
        }
    }
}
