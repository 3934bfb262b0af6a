//! The SWIM layer as one state machine: the path layer, and the failure detector above it.
//!
//! The path layer decides at which addresses this node and its peers are reached.
//!
//! See [`crate::swim`] for the terms *gateway*, *guest* and *site*.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::delegate::{Contact, ExchangeId, JoinId, StreamId};
use super::detector::Detector;
use super::failure::Failure;
use super::gossip::queue::Token;
use super::members::{Members, Record};
use super::path::Path;
use super::path::address::{AddressSelector, LocalAddress};
use super::path::gateway::Gateway;
use super::path::guest::{AnnouncedAddr, GuestAllocations};
use super::path::local::Nearby;
use super::pending::Exchange;
use super::sites::SiteSettings;
use super::{Context, Shared};
use crate::envelope::Mismatch;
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
    pub fn handle_message(&mut self, cx: &mut Context<'_>, from: SocketAddr, message: &Message<'_>) {
        self.path.handle_message(cx, &mut self.detector, from, message);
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

        let list = match result {
            Ok(Some(StreamMessage::PushPull(list))) => Some(list),
            _ => None,
        };
        let path = &mut self.path;
        let detector = &mut self.detector;
        match (exchange, list) {
            (Some(Exchange::Ranges(open)), Some(list)) => {
                let (exchange, request) = *open;
                let reply = request.read(list);
                let mut state = Vec::new();
                let restored = reply.as_ref().map(|reply| request.restore(reply, &mut state));
                let restored = restored.map(StreamMessage::PushPull);
                let result = restored.as_ref().map_or(result, |list| Ok(Some(list)));
                path.handle_exchange(cx, detector, exchange, result);
                request.follow_up(cx, detector.members(), reply.as_ref());
            }
            (Some(Exchange::Ranges(open)), None) => {
                let (exchange, _) = *open;
                path.handle_exchange(cx, detector, exchange, result);
            }
            (Some(exchange), _) => path.handle_exchange(cx, detector, exchange, result),
            (None, _) => {}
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
    pub fn handle_tick(&mut self, cx: &mut Context<'_>) {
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
        let may_announce = self.path.may_gossip(&self.detector);
        let has_queued = cx.delegate.has_queued_events() || cx.delegate.has_queued_queries();
        // The search for a live peer comes last, because it reads the whole list if there is none.
        if has_queued && (!may_announce || !self.has_peers()) {
            self.detector.liveness.after_outage.note_no_gossip_target(cx);
        }
        if may_announce {
            self.detector.schedule_gossip(cx);
        }
    }

    /// Sends the queued user events without waiting for a timer, because the node is about to stop.
    pub(crate) fn flush_events(&mut self, cx: &mut Context<'_>) {
        if self.path.may_gossip(&self.detector) {
            let view = &mut self.detector.liveness.view;
            view.sender.flush_urgent(cx, &mut view.members, &view.relays);
        }
    }

    /// Makes this node a guest: a host that is reached through a port of a gateway. `gateway` is `None` while
    /// the gateway's name is not resolved.
    pub(crate) fn use_gateway(&mut self, cx: &mut Context<'_>, gateway: Option<SocketAddr>) {
        self.path.address_selector.use_gateway(cx, gateway);
    }

    /// Returns true while this node has no address at which other members reach it. Until it has one, it
    /// joins no member.
    pub(crate) fn lacks_address(&self) -> bool {
        self.path.address_selector.lacks_address()
    }

    /// Makes the next join begin with a connectivity check, which shows whether this node needs a gateway.
    /// With `knows_gateway` (one is known from the last run), the node sends no gossip until then.
    pub(crate) fn require_check_before_join(&mut self, knows_gateway: bool) {
        self.path
            .address_selector
            .require_check_before_join(knows_gateway);
    }

    /// This node's allocations at gateways, if it has or requests any.
    pub(crate) fn gateway_client(&self) -> Option<&GuestAllocations> {
        self.path.address_selector.gateway_client()
    }

    /// Like [`Swim::gateway_client`], but mutable, so that the caller can report relayed packets.
    pub(crate) fn gateway_client_mut(&mut self) -> Option<&mut GuestAllocations> {
        self.path.address_selector.gateway_client_mut()
    }

    /// Records that the TCP tunnel to `gateway` has opened or closed.
    pub(crate) fn set_tunnel_open(&mut self, cx: &mut Context<'_>, gateway: SocketAddr, is_open: bool) {
        self.path.note_tunnel(cx, gateway, is_open);
    }

    /// The new address that this node has to announce, if it has changed since the last call.
    pub(crate) fn take_address_change(&mut self) -> Option<AnnouncedAddr> {
        self.path.address_selector.take_new_address()
    }

    /// The state machine of this node's own address.
    pub(crate) fn address(&self) -> &AddressSelector {
        &self.path.address_selector
    }

    pub(crate) fn address_mut(&mut self) -> &mut AddressSelector {
        &mut self.path.address_selector
    }

    /// Handles a report of the host's addresses. Returns true if one has appeared or vanished, or has just
    /// got its route.
    pub(crate) fn handle_addresses(
        &mut self,
        cx: &mut Context<'_>,
        list: Vec<LocalAddress>,
        is_encrypted: bool,
    ) -> bool {
        self.path
            .address_selector
            .handle_addresses(cx, &mut self.detector, list, is_encrypted)
    }

    /// If `stream` was relayed by this node's gateway, returns the exchange that carries `reply` back: its
    /// id, the gateway's address and the encoded message.
    pub(crate) fn relayed_stream_reply(
        &self,
        shared: &mut Shared,
        stream: StreamId,
        reply: &[u8],
    ) -> Option<(ExchangeId, SocketAddr, Vec<u8>)> {
        self.gateway_client()?
            .send_back(&mut shared.pending_requests, stream, reply)
    }

    /// With `is_ending` true, tells this gateway's guests to fail over to other gateways. With false, returns
    /// to normal service.
    pub(crate) fn set_gateway_draining(&mut self, cx: &mut Context<'_>, is_ending: bool) {
        self.path.gateway.send_away(cx, is_ending);
    }

    /// This node's state as a gateway: the ports that it has allocated to hosts behind NAT.
    pub fn gateway(&self) -> &Gateway {
        &self.path.gateway
    }

    /// Like [`Swim::gateway`], for a caller that opens the gateway or passes packets through it.
    pub fn gateway_mut(&mut self) -> &mut Gateway {
        &mut self.path.gateway
    }

    /// Cancels the retransmission to other sites of those user messages for which `keep` returns false.
    pub(crate) fn retain_cross_site_retransmits(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.detector.liveness.view.sender.crossing.retain(keep);
    }

    /// The members' second addresses, which only hosts of the same site or network can use.
    pub(crate) fn near_addresses(&self) -> &Nearby {
        &self.path.near_routes
    }

    /// Like [`Swim::near_addresses`], but mutable, for a caller that routes packets.
    pub(crate) fn near_addresses_mut(&mut self) -> &mut Nearby {
        &mut self.path.near_routes
    }

    /// The address to which a message for `to` goes, or `None` if the message has to wait (`Nearby::route`).
    pub fn route(&mut self, cx: &mut Context<'_>, to: SocketAddr) -> Option<SocketAddr> {
        self.path.route(cx, to)
    }

    /// Begins a join: starts a push/pull with every target, several at a time. When all have ended,
    /// [`Delegate::join_ended`](super::delegate::Delegate::join_ended) is called.
    pub fn join(&mut self, cx: &mut Context<'_>, id: JoinId, targets: Vec<Contact>, ignore_old: bool) {
        self.path.address_selector.note_join_targets(cx, &targets);
        let members = &self.detector.liveness.view.members;
        let mode = self.path.address_selector.join_mode();
        self.detector
            .joins
            .begin(cx, members, id, targets, ignore_old, mode);
    }

    /// Relays a copy of a message to a member that this node may not reach. Call this after the message was sent to
    /// the member itself.
    ///
    /// If another member is known to reach `to`, `relay` goes to that member, which passes the message on.
    /// `relay` is `None` if the message is too long for that.
    pub(crate) fn relay_if_unreachable(&mut self, cx: &mut Context<'_>, to: &str, relay: Option<Vec<u8>>) {
        self.detector.relay_if_unreachable(cx, to, relay);
    }

    /// Sends a message of the delegate over a stream of its own.
    pub fn send_stream(&mut self, cx: &mut Context<'_>, to: SocketAddr, bytes: &[u8]) {
        self.detector.send_stream(cx, to, bytes);
    }

    /// Enables site-aware failure detection: among the members of its own site, this node uses the timing in
    /// `settings`.
    pub(crate) fn enable_sites(&mut self, cx: &mut Context<'_>, settings: SiteSettings) {
        self.detector.liveness.view.sites.begin(cx, settings);
    }

    /// What this node knows about the sites of the cluster.
    pub(crate) fn sites(&self) -> &super::sites::Sites {
        &self.detector.liveness.view.sites
    }

    /// The names of the members whose round-trip times suggest that their site tag is wrong.
    pub(crate) fn members_with_wrong_site(&self) -> Vec<Arc<str>> {
        let view = &self.detector.liveness.view;
        view.sites.misplaced(&view.members)
    }

    /// Announces new metadata of this node. `token` is reported by `Swim::take_finished_broadcasts` when the
    /// broadcast has ended.
    pub fn set_meta(&mut self, cx: &mut Context<'_>, meta: Vec<u8>, token: Token) {
        self.detector.set_meta(cx, meta, token);
        self.path.note_own_tags(cx, &mut self.detector);
    }

    /// Announces the address that is now in the configuration, after a move, and releases the joins that have
    /// waited for it.
    pub fn announce_address(&mut self, cx: &mut Context<'_>, meta: Option<Vec<u8>>) {
        let old_addr = self.own_record().map(|me| me.facts.socket());
        let old_addr_answers =
            old_addr.is_some_and(|old_addr| self.path.address_selector.is_own_socket(old_addr));
        self.detector.announce_address(cx, meta, old_addr_answers);
        self.path.note_own_tags(cx, &mut self.detector);
        self.path
            .address_selector
            .note_address_announced(cx, &mut self.detector);
    }

    /// Replaces the member list by a prebuilt one, as if the cluster had formed long ago; queued broadcasts
    /// are dropped. Returns false, and changes nothing, if this node is not in the list.
    pub(crate) fn install_members(&mut self, cx: &mut Context<'_>, members: &Members) -> bool {
        let is_listed = self.detector.install_members(cx, members);
        self.path.note_own_tags(cx, &mut self.detector);
        is_listed
    }

    /// Shortens the time between gossip rounds. Call this when the node begins to leave.
    pub(crate) fn begin_leave(&mut self, cx: &mut Context<'_>) {
        let view = &mut self.detector.liveness.view;
        view.sender.begin_leave(cx, &view.members);
    }

    /// Announces that this node leaves. `token` is reported by `Swim::take_finished_broadcasts` when the broadcast
    /// has ended. The node still answers probes until its process exits.
    pub fn leave(&mut self, cx: &mut Context<'_>, token: Token) {
        self.detector.liveness.view.announce_leave(cx, token);
    }

    /// Sends the delegate's leave `intent` and the dead message once more. All their transmissions fall within a
    /// moment, so a short gap in the link can swallow them.
    pub(crate) fn repeat_leave(&mut self, cx: &mut Context<'_>, intent: &[u8]) {
        if self.path.may_gossip(&self.detector) {
            self.detector.liveness.view.repeat_leave(cx, intent);
        }
    }

    /// The tokens of the broadcasts that have ended since the last call.
    pub(crate) fn take_finished_broadcasts(&mut self) -> Vec<Token> {
        self.detector.liveness.view.sender.take_finished()
    }

    /// The list of members. It includes members that are gone, for a while.
    pub fn members(&self) -> &Members {
        &self.detector.liveness.view.members
    }

    /// The record of this node itself.
    pub fn own_record(&self) -> Option<&Record> {
        self.members().own()
    }

    /// The incarnation of this node.
    pub fn incarnation(&self) -> u32 {
        self.own_record().map_or(0, |me| me.incarnation)
    }

    /// Returns true if another node is listed as alive or suspect.
    pub fn has_peers(&self) -> bool {
        self.members().has_others()
    }

    /// Whether another node with this node's name has answered; `None` while that check is still running.
    pub(crate) fn has_name_conflict(&self) -> Option<bool> {
        self.detector.liveness.disputes.has_rival(self.members().me())
    }

    /// The last node that could not be joined because its encryption differs, if this node sees no other
    /// member.
    pub(crate) fn encryption_mismatch(&self) -> Option<(SocketAddr, Mismatch)> {
        if self.has_peers() {
            return None;
        }
        self.detector.joins.mismatch
    }

    /// Records that the socket cannot send to other hosts, because it is bound to a loopback address.
    pub(crate) fn note_confined_to_loopback(&mut self) {
        self.detector.liveness.accusations.is_confined_to_loopback = true;
    }

    pub(crate) fn is_confined_to_loopback(&self) -> bool {
        self.detector.liveness.accusations.is_confined_to_loopback
    }

    /// Returns true if this node seems to be isolated from most of the cluster, or if no member reaches its
    /// address.
    pub fn is_isolated(&self) -> bool {
        self.detector.liveness.isolation.is_isolated() || self.path.address_selector.is_unreachable()
    }

    pub(crate) fn outages_after(&self, number: u64) -> Vec<super::Outage> {
        self.detector.liveness.outages.after(number)
    }

    /// Returns true if this node is isolated together with at least one other member.
    pub(crate) fn is_in_minority(&self, now: Time, interval: Duration) -> bool {
        self.detector.liveness.isolation.is_in_minority(now, interval)
            && !self.path.address_selector.is_unreachable()
    }

    /// The number of recent suspect and dead messages about this node, or 0 if they are too few to suggest a
    /// fault of this host.
    pub(crate) fn recent_accusations(&self) -> usize {
        let heard = self.detector.liveness.isolation.last_heard();
        self.detector
            .liveness
            .accusations
            .count(heard, self.members().len() - 1)
    }

    /// The number of listed members in each state, in the order of [`State`](super::members::State). Members
    /// that are gone are listed for a while.
    pub(crate) fn member_counts_by_state(&self) -> [usize; 4] {
        let mut counts = [0; 4];
        for record in self.members().iter() {
            counts[usize::from(record.state.code())] += 1;
        }
        counts
    }

    /// Returns true if all other live members run Fyrd, as far as their acks show.
    pub(crate) fn all_peers_run_fyrd(&self) -> bool {
        self.detector.all_peers_run_fyrd()
    }

    /// The name and length of each internal table and queue, for statistics.
    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let nearby = ("addresses for hosts near a member", self.near_addresses().len());
        self.detector
            .lengths()
            .chain([nearby])
            .chain(self.gateway().lengths())
    }
}
