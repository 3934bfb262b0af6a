//! This node as a guest: a host behind NAT that other members reach through a gateway. The allocation and its refreshes
//! are modelled on TURN (RFC 8656).
//!
//! The node asks the gateway for a port, checks that packets to this port are relayed back to it, and only
//! then announces the port as its address, because Serf's members keep the first address that they learn.
//! From then on it renews the allocation (a refresh) often enough to keep its NAT mapping open. It also does
//! so when no packet has come through the port for longer than a probe interval.
//!
//! The node keeps a spare allocation at a second gateway, and fails over to it if the active gateway shuts
//! down. If the active gateway is silent, the node refreshes both at the same moment. It fails over if only
//! the spare answers, several times in a row. If neither answers, the node's own network is down.
//!
//! Until the node has an address, it neither joins nor gossips.
//!
//! On the wire, a refresh is a `Visit`, its answer is a `Welcome`, and a relayed TCP stream is a `Parcel`.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use tracing::{debug, info, warn};

pub use super::allocation::AnnouncedAddr;
use super::allocation::{Allocation, GuestIdentity, MIN_RETRY_INTERVAL};
use crate::addr::RawAddr;
use crate::hash::stable_hash;
use crate::swim::delegate::{ExchangeId, StreamId};
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::{Facts, Members, Record, State};
use crate::swim::pending::{Exchange, PendingRequests};
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason, encoded};
use crate::time::Time;
use crate::wire::ext::{GuestMessage, Parcel};
use crate::wire::message::StreamMessage;
use crate::wire::{GATEWAY, GUEST, has_tag};

/// The longest time between two refreshes. Many routers drop a NAT mapping after 30 s without a packet.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// The active allocation is refreshed after this many probe intervals, or after [`REFRESH_INTERVAL`] if that
/// is shorter.
const PROBE_INTERVALS_PER_REFRESH: u32 = 10;

/// This node fails over after this many refreshes in a row that only the spare gateway has answered. With
/// two, a guest whose network loses 2 % of the packets would fail over several times a day.
const FAILOVER_THRESHOLD: u32 = 3;

/// How long a node without an address waits for its preferred gateway after another one has a port ready.
const PREFERRED_GATEWAY_WAIT: Duration = Duration::from_secs(1);

/// Up to this many guests of a silent gateway start push/pulls with each other, which can reunite them when it
/// returns. More would flood it, because it has to relay each one.
const SYNCING_GUESTS_MAX: usize = 8;

/// The bit that marks the ids of streams relayed by the gateway. The driver numbers its own streams from 1.
const RELAYED_STREAM_BIT: u64 = 1 << 63;

/// A guest's allocations: the active one, through which members reach this node, and a spare.
#[derive(Debug)]
pub struct GuestAllocations {
    /// A random id of this process, by which a gateway tells apart two guests with the same name.
    process_id: u64,
    /// The gateway that the user has configured, once its name is resolved. It is preferred to all others.
    configured_gateway: Option<SocketAddr>,
    /// The active allocation.
    active_allocation: Option<Allocation>,
    /// An allocation at another gateway, for failover.
    spare_allocation: Option<Allocation>,
    /// The last gateway that was dropped as unusable. Any other is preferred.
    last_unusable_gateway: Option<SocketAddr>,
    /// When to search for a spare gateway, if there is none.
    next_spare_search: Time,
    /// The number of refreshes in a row that only the spare gateway has answered. `None` unless the active
    /// gateway is silent, so that both are refreshed together.
    spare_only_answers: Option<u32>,
    /// When the active gateway last relayed a packet to this node.
    last_relayed_at: Time,
    /// The gateways that may give this node its first port, in the order in which they are tried.
    offered_gateways: VecDeque<SocketAddr>,
    /// Since when the spare has had an open port while this node still has no address.
    spare_ready_since: Option<Time>,
    /// The gateway's IP address and port that this node announces.
    announced_address: Option<AnnouncedAddr>,
    /// True if the address to announce has changed since the last call of [`GuestAllocations::take_home`].
    has_moved: bool,
    /// The ids of the relayed streams whose message is being fetched from the gateway.
    streams_being_fetched: BTreeSet<u64>,
}

impl GuestAllocations {
    /// Creates the state of a guest that has no gateway and no port yet.
    pub fn new(cx: &mut Context<'_>) -> GuestAllocations {
        GuestAllocations {
            process_id: cx.rng.random(),
            configured_gateway: None,
            active_allocation: None,
            spare_allocation: None,
            last_unusable_gateway: None,
            next_spare_search: cx.now,
            spare_only_answers: None,
            last_relayed_at: cx.now,
            offered_gateways: VecDeque::new(),
            spare_ready_since: None,
            announced_address: None,
            has_moved: false,
            streams_being_fetched: BTreeSet::new(),
        }
    }

    /// Returns true if this node still waits for its first port.
    pub fn is_waiting(&self) -> bool {
        self.announced_address.is_none()
    }

    /// The address of the gateway in use, if it is known.
    pub fn gateway(&self) -> Option<SocketAddr> {
        self.active_allocation.as_ref().map(Allocation::gateway)
    }

    /// Identifies this guest's network: a hash of its public IP address. It is the same for all guests behind
    /// one NAT, and does not show the address.
    pub fn network(&self) -> Option<u32> {
        let outer = match self.active_allocation.as_ref()?.public_ip()? {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        Some((stable_hash([&outer.octets()[..]]) >> 32) as u32)
    }

    /// Takes the address that this node has to announce from now on.
    pub fn take_home(&mut self) -> Option<AnnouncedAddr> {
        if std::mem::take(&mut self.has_moved) {
            self.announced_address
        } else {
            None
        }
    }

    /// Sets the resolved address of the gateway that the user has configured. If this node already announces
    /// a port of another gateway, it stays there, and the configured one becomes the spare.
    pub fn find(&mut self, cx: &mut Context<'_>, gateway: SocketAddr) {
        if self.configured_gateway.replace(gateway) == Some(gateway) || self.gateway() == Some(gateway) {
            return;
        }
        let allocation = Some(Allocation::new(cx, gateway));
        if self.announced_address.is_none() {
            self.active_allocation = allocation;
            self.refresh(cx);
        } else {
            self.spare_allocation = allocation;
            self.refresh_spare(cx);
        }
        self.set_timer(cx);
    }

    /// Returns true if the active port is open, and at most one refresh is unanswered.
    pub(crate) fn is_gateway_answering(&self) -> bool {
        self.active_allocation
            .as_ref()
            .is_some_and(Allocation::is_answering)
    }

    /// The address of the active gateway, and whether a TCP tunnel to it is open.
    pub(crate) fn active_gateway(&self) -> Option<(SocketAddr, bool)> {
        self.active_allocation.as_ref().map(gateway_and_tunnel_state)
    }

    /// The address of the spare gateway and whether a TCP tunnel to it is open, if this node could fail over
    /// to it.
    pub(crate) fn ready_spare(&self) -> Option<(SocketAddr, bool)> {
        let spare = self.spare_allocation.as_ref();
        spare
            .filter(|spare| spare.is_answering() && !spare.is_shutting_down())
            .map(gateway_and_tunnel_state)
    }

    /// Supplies the gateways that a member has just listed as alive, the best first. This node requests its
    /// first port from them, or picks a spare among them.
    pub(crate) fn offer_gateways(&mut self, cx: &mut Context<'_>, gateways: &[SocketAddr]) {
        let is_listed = |allocation: &Allocation| gateways.contains(&allocation.gateway());
        if self.announced_address.is_none() {
            self.active_allocation
                .take_if(|allocation| !is_listed(allocation));
            self.spare_allocation.take_if(|spare| !is_listed(spare));
            self.offered_gateways = gateways.iter().copied().collect();
            self.request_first_port(cx);
            self.set_timer(cx);
            return;
        }

        let active_ip = self.announced_address.map(|(addr, _)| addr.ip());
        let others = gateways
            .iter()
            .filter(|other| Some(other.ip()) != active_ip && Some(**other) != self.gateway());
        let other = others
            .min_by_key(|other| Some(**other) == self.last_unusable_gateway)
            .copied();
        if let Some(other) = other
            && !self.spare_allocation.as_ref().is_some_and(is_listed)
        {
            self.spare_allocation = Some(Allocation::new(cx, other));
            self.refresh_spare(cx);
        }

        // The member's answer shows that this host's network works, so do not wait for the backoff.
        let is_late = |allocation: &Allocation| {
            cx.now.since(allocation.last_refresh_at()) > expected_packet_interval(cx)
        };
        if self.active_allocation.as_ref().is_some_and(is_late) {
            self.refresh(cx);
        }
        self.set_timer(cx);
    }

    /// Requests a first port from two of the offered gateways at a time. Takes the second one's port if the
    /// preferred gateway is unusable or too slow.
    fn request_first_port(&mut self, cx: &mut Context<'_>) {
        if self.announced_address.is_some() || self.offered_gateways.is_empty() {
            return;
        }

        let is_spare_ready = self.spare_allocation.as_ref().is_some_and(Allocation::is_ready);
        self.spare_ready_since = is_spare_ready.then(|| self.spare_ready_since.unwrap_or(cx.now));
        let is_overtaken = self
            .spare_ready_since
            .is_some_and(|since| cx.now.since(since) >= PREFERRED_GATEWAY_WAIT);
        let is_useless = self
            .active_allocation
            .as_ref()
            .is_some_and(Allocation::is_unusable);
        if (is_overtaken || is_useless && is_spare_ready)
            && self.fail_over(cx, "has no usable port for this host")
        {
            return;
        }

        if self.active_allocation.is_none() {
            self.active_allocation = self
                .spare_allocation
                .take()
                .or_else(|| self.allocate_at_next_offered_gateway(cx));
            self.refresh(cx);
        }
        if self.spare_allocation.is_none() && self.next_spare_search <= cx.now {
            self.spare_allocation = self.allocate_at_next_offered_gateway(cx);
            self.refresh_spare(cx);
        }
    }

    /// Starts an allocation at the next offered gateway other than the active one, in round-robin order.
    fn allocate_at_next_offered_gateway(&mut self, cx: &mut Context<'_>) -> Option<Allocation> {
        let index = self
            .offered_gateways
            .iter()
            .position(|gateway| Some(*gateway) != self.gateway())?;
        let gateway = self.offered_gateways.remove(index)?;
        self.offered_gateways.push_back(gateway);
        Some(Allocation::new(cx, gateway))
    }

    /// Refreshes both allocations at once and resets their backoff, because the host's network has changed.
    pub(crate) fn refresh_now(&mut self, cx: &mut Context<'_>) {
        for allocation in self
            .active_allocation
            .iter_mut()
            .chain(&mut self.spare_allocation)
        {
            allocation.reset_backoff();
        }
        self.spare_only_answers = None;
        self.refresh(cx);
        self.refresh_spare(cx);
        self.set_timer(cx);
    }

    /// Fails over to the spare gateway if it has an open port, and logs `reason`. Returns true on success.
    pub(crate) fn force_failover(&mut self, cx: &mut Context<'_>, reason: &str) -> bool {
        let has_moved = self.fail_over(cx, reason);
        self.set_timer(cx);
        has_moved
    }

    /// The gateways of this node, the active one first. Each comes with the id of the TCP tunnel that the
    /// driver has to keep open to it, or `None` while UDP works.
    pub fn carriers(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone {
        let allocations = self.active_allocation.iter().chain(&self.spare_allocation);
        allocations.map(|allocation| (allocation.gateway(), allocation.tunnel().wanted_connection()))
    }

    /// Returns true if `gateway` has answered over the latest TCP tunnel to it.
    pub(super) fn is_tunnel_confirmed(&self, gateway: SocketAddr) -> bool {
        let mut allocations = self.active_allocation.iter().chain(&self.spare_allocation);
        allocations.any(|allocation| allocation.gateway() == gateway && allocation.tunnel().is_confirmed())
    }

    /// Takes a refresh that must bypass an open tunnel to test whether UDP works again, with its destination.
    pub fn take_udp_visit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        let mut allocations = self
            .active_allocation
            .iter_mut()
            .chain(&mut self.spare_allocation);
        allocations.find_map(|allocation| Some((allocation.gateway(), allocation.take_udp_refresh()?)))
    }

    /// Records that the TCP tunnel to `gateway` has opened or closed. A new tunnel gets a refresh at once.
    pub fn note_carrier(&mut self, cx: &mut Context<'_>, gateway: SocketAddr, is_open: bool) {
        let mut allocations = self
            .active_allocation
            .iter_mut()
            .chain(&mut self.spare_allocation);
        let Some(allocation) = allocations.find(|allocation| allocation.gateway() == gateway) else {
            return;
        };

        allocation.note_tunnel(is_open);
        if is_open {
            if self.gateway() == Some(gateway) {
                self.refresh(cx);
            } else {
                self.refresh_spare(cx);
            }
        }
        self.set_timer(cx);
    }

    /// Records that the gateway `by` has relayed a datagram from `source`. Returns false if it must be
    /// dropped.
    pub fn note_passed(&mut self, now: Time, by: SocketAddr, source: SocketAddr) -> bool {
        if self.gateway() == Some(by) {
            self.last_relayed_at = now;
            return true;
        }
        // The port at the spare is not announced, so accept only this node's own port checks there. An answer
        // to a member would suggest that this node is still at an address that it has left.
        let spare = self
            .spare_allocation
            .as_ref()
            .filter(|spare| spare.gateway() == by);
        spare.is_some_and(|spare| spare.may_be_own_port_check(source))
    }

    /// Sends the refreshes that are due, replaces an unusable spare, and sets the next timer.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        if self.next_refresh(cx).is_some_and(|next| next <= cx.now) {
            self.refresh(cx);
        }

        let is_unanswered = self
            .active_allocation
            .as_ref()
            .is_some_and(Allocation::has_unanswered_refresh);
        // A host name may resolve to another address of the active gateway, which is of no use as a spare.
        let active_addr = if is_unanswered {
            None
        } else {
            self.announced_address.map(|(addr, _)| addr)
        };
        let is_same = |spare: &Allocation| {
            active_addr.is_some() && spare.verified_port().map(|(addr, _)| addr) == active_addr
        };
        if let Some(useless) = self
            .spare_allocation
            .take_if(|spare| spare.is_unusable() || is_same(spare))
        {
            self.last_unusable_gateway = Some(useless.gateway());
            let is_urgent =
                is_unanswered || self.announced_address.is_none() && self.offered_gateways.len() > 2;
            let delay = if is_urgent {
                MIN_RETRY_INTERVAL
            } else {
                REFRESH_INTERVAL
            };
            self.next_spare_search = cx.now + delay;
        }

        self.request_first_port(cx);
        match self.next_spare_refresh() {
            Some(next) if next <= cx.now => self.refresh_spare(cx),
            None if self.next_spare_search <= cx.now => self.search_for_spare(cx, members),
            _ => {}
        }
        self.set_timer(cx);
    }

    /// When the active allocation has to be refreshed next; `None` if there is none.
    fn next_refresh(&self, cx: &Context<'_>) -> Option<Time> {
        let allocation = self.active_allocation.as_ref()?;
        let profile = &cx.config.profile;
        let max_pause = (expected_packet_interval(cx) * PROBE_INTERVALS_PER_REFRESH).min(REFRESH_INTERVAL);
        if self.announced_address.is_none() {
            return Some(allocation.next_retry(MIN_RETRY_INTERVAL, max_pause));
        }

        if allocation.has_unanswered_refresh() {
            let pause = (profile.probe_timeout / 2).max(MIN_RETRY_INTERVAL);
            // With a ready spare there is no backoff, so that the failover is decided soon.
            let max_pause = if self.spare_allocation.as_ref().is_some_and(Allocation::is_ready) {
                pause
            } else {
                max_pause
            };
            return Some(allocation.next_retry(pause, max_pause));
        }

        Some(
            self.silence_deadline(cx, allocation)
                .min(allocation.last_refresh_at() + max_pause),
        )
    }

    /// The time at which the gateway counts as silent if it relays nothing until then. A working gateway
    /// relays at least one ack in each probe interval.
    fn silence_deadline(&self, cx: &Context<'_>, allocation: &Allocation) -> Time {
        self.last_relayed_at.max(allocation.last_refresh_at())
            + expected_packet_interval(cx)
            + cx.config.profile.probe_timeout / 2
    }

    fn next_spare_refresh(&self) -> Option<Time> {
        let spare = self.spare_allocation.as_ref()?;
        Some(if spare.is_ready() {
            spare.last_refresh_at() + REFRESH_INTERVAL
        } else {
            spare.next_retry(MIN_RETRY_INTERVAL, REFRESH_INTERVAL)
        })
    }

    /// Sets the timer for the next refresh, or for the next search for a spare.
    fn set_timer(&self, cx: &mut Context<'_>) {
        cx.timers.stop(Timer::Refresh);
        // Without an address, a search that is overdue has found no gateway to try.
        let is_searching = self.announced_address.is_some() || cx.now < self.next_spare_search;
        let spare_search = is_searching.then_some(self.next_spare_search);
        let spare = self.next_spare_refresh().or(spare_search);
        if let Some(next) = self.next_refresh(cx).into_iter().chain(spare).min() {
            cx.timers.set(next.max(cx.now), Timer::Refresh);
        }
    }

    /// Refreshes the active allocation. If its gateway is silent, also refreshes the spare, or fails over to
    /// it.
    fn refresh(&mut self, cx: &mut Context<'_>) {
        let identity = self.identity();
        let Some(allocation) = &self.active_allocation else {
            return;
        };

        let is_silent = self.announced_address.is_some()
            && (allocation.has_unanswered_refresh() || self.silence_deadline(cx, allocation) <= cx.now);
        self.spare_only_answers = match self.spare_only_answers {
            Some(lost)
                if is_silent
                    && allocation.has_unanswered_refresh()
                    && self.spare_allocation.as_ref().is_some_and(Allocation::is_ready) =>
            {
                Some(lost + 1)
            }
            _ => is_silent.then_some(0),
        };
        if self.spare_only_answers >= Some(FAILOVER_THRESHOLD) && self.fail_over(cx, "does not answer") {
            return;
        }

        if let Some(allocation) = &mut self.active_allocation {
            allocation.refresh(cx, identity);
        }
        if is_silent {
            self.refresh_spare(cx);
            self.next_spare_search = self.next_spare_search.min(cx.now);
        }
    }

    fn refresh_spare(&mut self, cx: &mut Context<'_>) {
        let identity = self.identity();
        if let Some(spare) = &mut self.spare_allocation {
            spare.refresh(cx, identity);
        }
    }

    fn identity(&self) -> GuestIdentity {
        GuestIdentity {
            process_id: self.process_id,
            port: self.announced_address.map(|(_, port)| port),
        }
    }

    /// Picks a spare gateway among the members. If there is none and the active one is silent, starts a
    /// push/pull, because the gateway may be back at another address.
    fn search_for_spare(&mut self, cx: &mut Context<'_>, members: &Members) {
        let Some((active_addr, _)) = self.announced_address else {
            return;
        };
        self.next_spare_search = cx.now + REFRESH_INTERVAL;

        // A second agent on the active gateway's host would fail together with it.
        let is_other = |addr: &SocketAddr| addr.ip() != active_addr.ip() && Some(*addr) != self.gateway();
        let is_gone = |addr: &SocketAddr| {
            let mut gone = members.iter().filter(|record| record.state.is_gone());
            gone.any(|record| record.facts.socket() == *addr)
        };
        let named = self.configured_gateway.filter(|named| !is_gone(named));

        // While no gossip comes through the port, members that this node lists as failed may be alive.
        let is_unanswered = self
            .active_allocation
            .as_ref()
            .is_some_and(Allocation::has_unanswered_refresh);
        let may_be_alive =
            |record: &Record| record.state == State::Alive || is_unanswered && record.state != State::Left;
        let gateways = members
            .iter()
            .filter(|record| may_be_alive(record) && has_tag(&record.facts.meta, GATEWAY));
        let known = gateways.map(|record| record.facts.socket()).chain(named);
        let mut others: BTreeSet<SocketAddr> = known.filter(is_other).collect();
        if let Some(useless) = self.last_unusable_gateway
            && others.len() > 1
        {
            others.remove(&useless);
        }

        let first = named.filter(|named| others.contains(named));
        let mut others: Vec<SocketAddr> = others.into_iter().collect();
        others.shuffle(cx.rng);
        let distance = |gateway: &SocketAddr| {
            let member = members.iter().find(|record| record.facts.socket() == *gateway);
            member
                .and_then(|record| cx.delegate.round_trip(&record.facts.name))
                .unwrap_or(Duration::MAX)
        };

        if let Some(gateway) = first.or_else(|| others.into_iter().min_by_key(distance)) {
            self.spare_allocation = Some(Allocation::new(cx, gateway));
            self.refresh_spare(cx);
        } else if is_unanswered {
            // A guest of a crowded gateway is skipped rather than replaced by another member, so that many
            // guests do not flood a few servers instead.
            let is_peer = |id, record: &Record| id != members.me() && may_be_alive(record);
            if let Some(peer) = members.pick(cx.rng, 1, is_peer).pop()
                && !is_guest_of_crowded_gateway(members, &peer, active_addr.ip())
            {
                sync(cx, members, SyncReason::NoGateway, Peer::Member(&peer));
            }
        }
    }

    /// Makes the spare the active allocation if it has an open port, and logs `reason`. Returns true on
    /// success.
    fn fail_over(&mut self, cx: &mut Context<'_>, reason: &str) -> bool {
        let Some(spare) = self.spare_allocation.take_if(|spare| spare.is_ready()) else {
            return false;
        };
        if let Some(old) = self.active_allocation.replace(spare) {
            warn!(target: "memberlist", "The gateway {} {reason}", old.gateway());
            self.last_unusable_gateway = Some(old.gateway());
        }
        self.spare_only_answers = None;
        self.last_relayed_at = cx.now;
        self.next_spare_search = cx.now + expected_packet_interval(cx);
        self.adopt_active_port(cx);
        true
    }

    /// Records the result of the TCP check of the allocated port `to`. `error` is `None` if it succeeded.
    pub fn end_stream_knock(&mut self, to: SocketAddr, error: Option<&str>) {
        for allocation in self
            .active_allocation
            .iter_mut()
            .chain(&mut self.spare_allocation)
        {
            allocation.note_tcp_check_result(to, error);
        }
    }

    /// Records that the host of the gateway at `from` has acked a ping.
    pub fn note_ack(&mut self, from: SocketAddr) {
        let mut allocations = self
            .active_allocation
            .iter_mut()
            .chain(&mut self.spare_allocation);
        if let Some(allocation) = allocations.find(|allocation| allocation.gateway() == from) {
            allocation.note_ack();
        }
    }

    /// Handles a message from a gateway, or a port check of this node that a gateway has relayed back.
    pub fn handle(&mut self, cx: &mut Context<'_>, from: SocketAddr, message: &GuestMessage<'_>) {
        let is_in_use = self.gateway() == Some(from);
        let mut allocations = self
            .active_allocation
            .iter_mut()
            .chain(&mut self.spare_allocation);
        let refreshes_again = match message {
            GuestMessage::Visit(refresh) if refresh.id == self.process_id => {
                for allocation in allocations {
                    allocation.handle_returned_port_check(cx, refresh);
                }
                self.adopt_active_port(cx);
                false
            }
            GuestMessage::Welcome(welcome) => {
                let allocation = allocations.find(|allocation| allocation.gateway() == from);
                allocation.is_some_and(|allocation| allocation.handle_refresh_reply(cx, welcome))
            }
            GuestMessage::Parcel(relayed) if relayed.id == 0 => {
                allocations.any(|allocation| allocation.gateway() == from)
            }
            GuestMessage::Parcel(relayed) if is_in_use => {
                self.fetch_relayed_stream(cx, relayed.id);
                return;
            }
            _ => return,
        };

        if refreshes_again {
            if is_in_use {
                self.refresh(cx);
            } else {
                self.refresh_spare(cx);
            }
        }

        if self
            .active_allocation
            .as_ref()
            .is_some_and(Allocation::is_shutting_down)
        {
            self.next_spare_search = self.next_spare_search.min(cx.now);
            self.fail_over(cx, "is shutting down");
        }

        self.request_first_port(cx);
        self.set_timer(cx);
    }

    /// Makes the active allocation's port the address to announce, if the port is open.
    fn adopt_active_port(&mut self, cx: &mut Context<'_>) {
        let Some((allocation, home)) = self
            .active_allocation
            .as_ref()
            .and_then(|allocation| Some((allocation, allocation.verified_port()?)))
        else {
            return;
        };

        if self.announced_address.replace(home) != Some(home) {
            self.has_moved = true;
            self.next_spare_search = self.next_spare_search.max(cx.now + expected_packet_interval(cx));
            let (addr, port) = home;
            let gateway = allocation.gateway();
            info!(target: "memberlist", "Other members reach this host at {addr}:{port}, through the gateway \
                {gateway}");
        }
    }

    /// Fetches the message of the relayed stream `id` from the active gateway, unless that is in progress.
    fn fetch_relayed_stream(&mut self, cx: &mut Context<'_>, id: u64) {
        let Some(gateway) = self.gateway() else {
            return;
        };
        if !self.streams_being_fetched.insert(id) {
            return;
        }
        let plain = encode_relayed_stream(id, &[]);
        cx.dial(Exchange::Fetch(id), gateway, plain, cx.config.profile.tcp_timeout);
    }

    /// Handles the gateway's reply to the fetch of the relayed stream `id`. Returns the original sender, a
    /// local stream id and the message, or `None` if the fetch has failed.
    pub fn fetched<'a>(
        &mut self,
        id: u64,
        reply: Option<&StreamMessage<'a>>,
    ) -> Option<(SocketAddr, StreamId, &'a [u8])> {
        self.streams_being_fetched.remove(&id);
        let Some(&StreamMessage::User(bytes)) = reply else {
            debug!(target: "memberlist", "Failed to fetch a relayed stream from the gateway");
            return None;
        };
        let Some(Ok(GuestMessage::Parcel(relayed))) = GuestMessage::decode(bytes) else {
            return None;
        };

        let from = RawAddr::from_bytes(relayed.addr)?.socket(relayed.port);
        let stream = StreamId(id | RELAYED_STREAM_BIT);
        (!relayed.message.is_empty()).then_some((from, stream, relayed.message))
    }

    /// If `stream` was relayed by the gateway, opens the exchange that carries `reply` back. Returns its id,
    /// the gateway's address and the encoded message.
    pub fn send_back(
        &self,
        pending_requests: &mut PendingRequests,
        stream: StreamId,
        reply: &[u8],
    ) -> Option<(ExchangeId, SocketAddr, Vec<u8>)> {
        if stream.0 & RELAYED_STREAM_BIT == 0 {
            return None;
        }
        let gateway = self.gateway()?;
        let id = pending_requests.open_exchange(Exchange::UserMessage(gateway));
        Some((
            id,
            gateway,
            encode_relayed_stream(stream.0 & !RELAYED_STREAM_BIT, reply),
        ))
    }
}

/// Returns true if `member` is one of more than [`SYNCING_GUESTS_MAX`] guests of the gateway at this address.
fn is_guest_of_crowded_gateway(members: &Members, member: &Facts, gateway: IpAddr) -> bool {
    let is_guest = |facts: &Facts| facts.addr.ip() == gateway && has_tag(&facts.meta, GUEST);
    is_guest(member) && members.iter().filter(|record| is_guest(&record.facts)).count() > SYNCING_GUESTS_MAX
}

/// The gateway's address, and whether a TCP tunnel to it is open.
fn gateway_and_tunnel_state(allocation: &Allocation) -> (SocketAddr, bool) {
    (allocation.gateway(), allocation.tunnel().is_open())
}

/// The interval in which a working gateway relays at least one packet: the probe interval, within limits.
fn expected_packet_interval(cx: &Context<'_>) -> Duration {
    match cx.config.profile.probe_interval {
        Duration::ZERO => REFRESH_INTERVAL,
        interval => interval.max(MIN_RETRY_INTERVAL),
    }
}

/// Encodes the stream message that fetches the relayed stream `id` if `message` is empty, or else replies to
/// it.
fn encode_relayed_stream(id: u64, message: &[u8]) -> Vec<u8> {
    let relayed = Parcel {
        id,
        message,
        ..Parcel::default()
    };
    let inner = encoded(|out| relayed.encode(out));
    encoded(|out| StreamMessage::User(&inner).encode(out))
}
