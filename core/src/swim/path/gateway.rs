//! This node as a gateway: a relay that allocates ports to guests, which are hosts behind NAT.
//!
//! A guest sends periodic requests (refreshes) to the gateway's gossip port, and announces its allocated port
//! as its address. The endpoint relays what arrives at that port to the source address of those requests,
//! which is called the guest's route.
//!
//! * The port belongs to the guest's name. It stays with the guest when the guest moves to another network, and when the
//!   gateway restarts.
//! * Before the route changes, the guest must return a cookie from the new address. So a replayed request
//!   cannot divert its traffic.
//! * If another process claims a guest's name, the gateway first asks the known process for a refresh. As
//!   long as that one answers, it keeps the port.
//!
//! On the wire, a refresh is a `Visit`, its answer is a `Welcome`, and a relayed TCP stream is a `Parcel`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tracing::{info, warn};

use super::dial_back::DialBacks;
use crate::addr::RawAddr;
use crate::hash::stable_hash;
use crate::swim::delegate::StreamId;
use crate::swim::members::{Members, State};
use crate::swim::timers::Timer;
use crate::swim::{Context, PeerError, encoded};
use crate::time::Time;
use crate::timers::Backoff;
use crate::wire::ext::{DialBack, GuestMessage, Parcel, Visit, Welcome};
use crate::wire::message::{Message, StreamMessage};
use crate::wire::{GUEST, has_tag};

/// A guest's route expires after this time without a refresh, because its NAT mapping has expired too.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(180);

/// The time, in addition to `probe_timeout`, in which a guest must answer when another process claims its
/// name.
const CLAIM_GRACE: Duration = Duration::from_millis(200);

/// How long a port stays reserved for a guest that is offline but has not left the cluster. Members forget a
/// failed member after the same time.
const PORT_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The limit for open relayed streams to one guest. Members seldom dial each other, but the long responses to
/// a guest's query all arrive at once.
const RELAYED_STREAMS_MAX: usize = 128;

/// How often the notification of a relayed stream is repeated before its interval starts to double. Each one
/// makes the guest connect again, which a gateway at its stream limit cannot afford.
const PROMPT_NOTIFICATION_REPEATS: u32 = 3;

/// How many copies of the shutdown notice each guest gets. All are sent at once, because the process may be
/// about to exit.
const SHUTDOWN_NOTICE_COPIES: usize = 3;

/// The limits of a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayLimits {
    /// The range of ports to allocate, one for each guest.
    pub ports: RangeInclusive<u16>,
    /// The maximum number of bytes per second that are relayed to each guest.
    pub rate: u64,
}

/// A spare port counts as departed after this time, in which its guest has missed three refreshes of 15 s.
const SPARE_TIMEOUT: Duration = Duration::from_secs(50);

/// The allocated ports of a gateway, by their use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GuestCounts {
    /// Ports that live members announce. These members move or fail if the gateway stops.
    pub active: usize,
    /// Ports that guests of other gateways keep for a failover.
    pub spare: usize,
    /// Ports that are reserved for guests that are offline, or need them no longer.
    pub departed: usize,
}

/// The allocation of one port, and the guest that owns it.
#[derive(Debug)]
struct Guest {
    name: Arc<str>,
    /// The random id of the guest's process, which tells apart two processes with the same name.
    process_id: u64,
    /// The sequence number of the guest's last refresh.
    refresh_number: u32,
    /// True once the driver listens on the port.
    is_port_bound: bool,
    /// The source address of the guest's refreshes, once it has returned a cookie from there.
    route: Option<SocketAddr>,
    /// When the last refresh was accepted.
    refreshed_at: Time,
    /// When the guest last left the cluster.
    left_at: Option<Time>,
    /// A host that requests this guest's port from another address than `route`.
    claimant: Option<Claimant>,
    /// Limits the datagrams that are relayed to the guest.
    inbound_limiter: RateWindow,
    /// Limits the datagrams that the guest sends to members through its tunnel.
    outbound_limiter: RateWindow,
}

/// A rate limiter that counts the bytes in the current one-second window.
#[derive(Clone, Copy, Debug)]
struct RateWindow {
    started_at: Time,
    bytes: u64,
}

/// A host that requests a guest's port from a new address. It may be the guest itself, after a move.
#[derive(Clone, Copy, Debug)]
struct Claimant {
    from: SocketAddr,
    /// The random cookie that the host must return, to prove that it receives packets at `from`.
    cookie: u64,
    /// When the port's current owner was asked to show that it is still alive.
    owner_asked_at: Option<Time>,
}

/// A TCP stream that has arrived at a guest's port, and waits for the guest to fetch or answer its message.
#[derive(Debug)]
struct RelayedStream {
    port: u16,
    /// The stream on which the sender waits for a reply; `None` if the message needs none.
    stream: Option<StreamId>,
    from: SocketAddr,
    /// The encoded message. It is empty once the guest has fetched it.
    message: Vec<u8>,
    /// How often the notification to the guest has been repeated.
    repeats: u32,
    expires_at: Time,
}

/// Allocates ports to guests, and decides which datagrams and streams are relayed to them.
#[derive(Debug, Default)]
pub struct Gateway {
    /// `None` if this node is not a gateway.
    limits: Option<GatewayLimits>,
    /// The allocations by port.
    guests: BTreeMap<u16, Guest>,
    /// Ports that the driver has failed to bind. They are not allocated again.
    unbindable_ports: BTreeSet<u16>,
    /// The relayed streams by their random id.
    relayed_streams: BTreeMap<u64, RelayedStream>,
    /// The connectivity checks that this gateway runs for other hosts.
    dial_backs: DialBacks,
    /// A counter that grows whenever an allocation is added or removed.
    change_count: u64,
    /// True while this gateway is shutting down, so that its guests have to fail over.
    is_shutting_down: bool,
}

impl Gateway {
    /// Makes this node a gateway, which accepts guests within these limits.
    pub fn open(&mut self, limits: GatewayLimits) {
        self.limits = Some(limits);
    }

    /// With `is_shutting_down` true, tells the guests to fail over, because this gateway is shutting down. Guests
    /// that know no other gateway stay. With `is_shutting_down` false, returns to normal service.
    pub(crate) fn send_away(&mut self, cx: &mut Context<'_>, is_shutting_down: bool) {
        if std::mem::replace(&mut self.is_shutting_down, is_shutting_down) || !is_shutting_down {
            return;
        }
        for _ in 0..SHUTDOWN_NOTICE_COPIES {
            for (&port, guest) in &self.guests {
                if let Some(route) = guest.live_route(cx.now) {
                    send_refresh_reply(cx, route, guest.refresh_number, Ok(port), 0, true);
                }
            }
        }
    }

    /// The ports at which the driver has to listen.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.guests.keys().copied()
    }

    /// A counter that grows whenever [`Gateway::ports`] may have changed.
    pub fn changes(&self) -> u64 {
        self.change_count
    }

    /// The name and port of each guest whose route has not expired.
    pub fn guests(&self, now: Time) -> impl Iterator<Item = (&Arc<str>, u16)> {
        let connected = self
            .guests
            .iter()
            .filter(move |(_, guest)| guest.live_route(now).is_some());
        connected.map(|(&port, guest)| (&guest.name, port))
    }

    /// Counts the ports by their use. `own` is the gateway's IP address.
    pub(crate) fn guest_counts(&self, now: Time, own: IpAddr, members: &Members) -> GuestCounts {
        let mut counts = GuestCounts::default();
        for (&port, guest) in &self.guests {
            let is_refreshed = guest.route.is_some() && now.since(guest.refreshed_at) < SPARE_TIMEOUT;
            match members.live_named(&guest.name) {
                Some(member) if member.socket() == SocketAddr::new(own, port) => counts.active += 1,
                Some(member) if is_refreshed && has_tag(&member.meta, GUEST) => counts.spare += 1,
                _ => counts.departed += 1,
            }
        }
        counts
    }

    /// Records whether the driver could bind `port`. If not, the allocation is dropped, and the guest gets
    /// another port with its next refresh.
    pub(crate) fn note_opened(&mut self, port: u16, result: Result<(), String>) {
        match result {
            Ok(()) => {
                if let Some(guest) = self.guests.get_mut(&port) {
                    guest.is_port_bound = true;
                }
            }
            Err(reason) => {
                if let Some(guest) = self.guests.remove(&port) {
                    warn!(target: "memberlist", "Failed to open port {port} for the guest {}: {reason}", guest.name);
                    self.unbindable_ports.insert(port);
                    self.change_count += 1;
                }
            }
        }
    }

    /// Returns where to relay a datagram of `len` bytes that has arrived at a guest's port. `None` if it must
    /// be dropped, because the guest has no route or is over the rate limit.
    pub fn pass(&mut self, now: Time, port: u16, len: usize) -> Option<SocketAddr> {
        let rate = self.limits.as_ref()?.rate;
        let guest = self.guests.get_mut(&port)?;
        if !guest.inbound_limiter.admit(now, len, rate) {
            return None;
        }
        guest.live_route(now)
    }

    /// Returns the port from which to forward a datagram of `len` bytes that the guest at `from` has
    /// tunnelled to another member. `None` if it must be dropped, because there is no such guest or it is
    /// over the rate limit.
    pub(crate) fn pass_from(&mut self, now: Time, from: SocketAddr, len: usize) -> Option<u16> {
        let rate = self.limits.as_ref()?.rate;
        let mut guests = self.guests.iter_mut();
        let (&port, guest) = guests.find(|(_, guest)| guest.route == Some(from))?;
        guest.outbound_limiter.admit(now, len, rate).then_some(port)
    }

    /// Returns true if `from` is the source address of a guest.
    pub fn is_guest(&self, from: SocketAddr) -> bool {
        self.guests.values().any(|guest| guest.route == Some(from))
    }

    /// Records that the tunnel from this address has closed. Its guest has no route until its next refresh.
    pub(crate) fn note_ended(&mut self, from: SocketAddr) {
        let mut guests = self.guests.values_mut();
        if let Some(guest) = guests.find(|guest| guest.route == Some(from)) {
            guest.route = None;
        }
    }

    /// Restores the allocations from before a restart: reserves each port of this gateway that a live member
    /// announces. So these ports do not refuse connections while their guests have yet to refresh.
    pub fn remember(&mut self, cx: &Context<'_>, members: &Members) {
        let Some(GatewayLimits { ports, .. }) = &self.limits else {
            return;
        };
        let own_ip = cx.config.facts.addr.ip();
        for record in members.live() {
            let facts = &record.facts;
            let is_guest = facts.addr.ip() == own_ip && ports.contains(&facts.port) && !cx.is_me(&facts.name);
            let is_free =
                !self.guests.contains_key(&facts.port) && !self.unbindable_ports.contains(&facts.port);
            if is_guest && is_free && self.port_of(&facts.name).is_none() {
                self.guests.insert(facts.port, Guest::new(&facts.name, cx.now));
                self.change_count += 1;
            }
        }
    }

    /// Records that a member has left the cluster. If it is a guest, its port can be reused much sooner.
    pub(crate) fn note_left(&mut self, now: Time, name: &str) {
        let mut guests = self.guests.values_mut();
        if let Some(guest) = guests.find(|guest| *guest.name == *name) {
            guest.left_at = Some(now);
        }
    }

    fn port_of(&self, name: &str) -> Option<u16> {
        let mut guests = self.guests.iter();
        guests
            .find(|(_, guest)| *guest.name == *name)
            .map(|(&port, _)| port)
    }

    /// Allocates a port to a new guest: the one that it announces or requests, else the first free one from a
    /// hash of its name. If none is free, takes the port of an expired guest, or else a spare port.
    fn allocate_port(&mut self, cx: &Context<'_>, members: &Members, request: &Visit<'_>) -> Option<u16> {
        let ports = self.limits.as_ref()?.ports.clone();
        let own_ip = cx.config.facts.addr.ip();
        let announced = members.iter().filter(|record| record.facts.addr.ip() == own_ip);
        let others = announced.filter(|record| *record.facts.name != *request.node);
        let others: BTreeSet<u16> = others.map(|record| record.facts.port).collect();
        let own = members
            .by_name(request.node)
            .filter(|record| record.facts.addr.ip() == own_ip);
        let own = own.map_or(request.port, |record| record.facts.port);

        let count = u64::from(ports.end() - ports.start()) + 1;
        let first = stable_hash([request.node.as_bytes()]) % count;
        let by_name = (0..count).map(|step| *ports.start() + ((first + step) % count) as u16);
        let is_free = |port: &u16| {
            ports.contains(port)
                && !others.contains(port)
                && !self.unbindable_ports.contains(port)
                && !self.guests.contains_key(port)
        };
        let free = [own].into_iter().chain(by_name).find(is_free);

        let port = free.or_else(|| {
            // Evict the expired guest that has been offline for longest.
            let gone = self.guests.iter().filter(|(_, guest)| guest.is_expired(cx.now));
            gone.min_by_key(|(_, guest)| guest.refreshed_at)
                .map(|(&port, _)| port)
        });

        // Guests of other gateways hold only a spare port here, which a guest without any port may take over.
        let is_elsewhere = |name: &str| {
            let record = members.by_name(name);
            record.is_some_and(|record| record.state == State::Alive && record.facts.addr.ip() != own_ip)
        };
        let port = port.or_else(|| {
            if is_elsewhere(request.node) {
                return None;
            }
            let spare = self.guests.iter().find(|(_, guest)| is_elsewhere(&guest.name));
            spare.map(|(&port, _)| port)
        })?;

        // The driver listens there already if another guest had the port.
        let is_open = self.guests.get(&port).is_some_and(|guest| guest.is_port_bound);
        let guest = Guest {
            is_port_bound: is_open,
            ..Guest::new(&request.node.into(), cx.now)
        };
        self.guests.insert(port, guest);
        self.change_count += 1;
        Some(port)
    }

    /// Handles a guest's request to create or refresh its allocation, and sends the answer.
    pub(crate) fn handle_visit(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        from: SocketAddr,
        request: &Visit<'_>,
    ) {
        let Some(limits) = &self.limits else {
            cx.refuse(format_args!(
                "the guest {} from={from}: this agent is not a gateway (-gateway)",
                request.node
            ));
            return;
        };
        let first = *limits.ports.start();
        let last = *limits.ports.end();
        let is_shutting_down = self.is_shutting_down;

        if cx.is_me(request.node) {
            send_refresh_reply(
                cx,
                from,
                request.number,
                Err("the gateway itself has this node name"),
                0,
                false,
            );
            return;
        }

        let Some(port) = self
            .port_of(request.node)
            .or_else(|| self.allocate_port(cx, members, request))
        else {
            if cx.peer_errors.repeats.again(PeerError::Guest, request.node) {
                warn!(target: "memberlist", "No free port for the guest {}: ports {first} to {last} are all \
                    allocated; widen gateway_ports", request.node);
            }
            send_refresh_reply(
                cx,
                from,
                request.number,
                Err("all of the gateway's ports are allocated to other guests"),
                0,
                is_shutting_down,
            );
            return;
        };
        let Some(guest) = self.guests.get_mut(&port) else {
            return;
        };

        if guest.route != Some(from) {
            match guest.handle_claim(cx, from, request) {
                ClaimResult::Granted => {
                    info!(target: "memberlist", "The guest {} has port {port} and connects from {from}", request.node);
                    guest.route = Some(from);
                    guest.claimant = None;
                }
                ClaimResult::Retry(pass) => {
                    send_refresh_reply(cx, from, request.number, Ok(0), pass, is_shutting_down);
                    return;
                }
                ClaimResult::NameInUse => {
                    if cx.peer_errors.repeats.again(PeerError::Conflict, request.node) {
                        warn!(target: "memberlist", "Two guests are named {}: the one at {:?} keeps the port, and \
                            the one at {from} is refused", request.node, guest.route);
                    }
                    send_refresh_reply(
                        cx,
                        from,
                        request.number,
                        Err("another live guest has the same name"),
                        0,
                        is_shutting_down,
                    );
                    return;
                }
            }
        }

        guest.process_id = request.id;
        guest.refresh_number = request.number;
        guest.refreshed_at = cx.now;
        if !guest.is_port_bound {
            // The driver has yet to bind the port, so the guest must ask again.
            send_refresh_reply(cx, from, request.number, Ok(0), 0, is_shutting_down);
            return;
        }

        for (is_closed, transport) in [(request.closed_udp, "UDP"), (request.closed_tcp, "TCP")] {
            if is_closed && cx.peer_errors.repeats.again(PeerError::Guest, request.node) {
                warn!(target: "memberlist", "The guest {} cannot reach its port {port} on this gateway over \
                    {transport}: open ports {first} to {last} (gateway_ports) in the firewall", request.node);
            }
        }
        send_refresh_reply(cx, from, request.number, Ok(port), 0, is_shutting_down);
    }

    /// Stores the message of a stream that has arrived at a guest's port, and notifies the guest to fetch it.
    pub(crate) fn hold_stream(
        &mut self,
        cx: &mut Context<'_>,
        port: u16,
        stream: StreamId,
        from: SocketAddr,
        message: &StreamMessage<'_>,
    ) {
        self.relayed_streams
            .retain(|_, waiting| waiting.expires_at > cx.now);
        let is_full = self
            .relayed_streams
            .values()
            .filter(|waiting| waiting.port == port)
            .count()
            >= RELAYED_STREAMS_MAX;
        let Some(route) = self.guests.get(&port).and_then(|guest| guest.live_route(cx.now)) else {
            return;
        };
        if is_full {
            cx.refuse(format_args!(
                "a stream to the guest on port {port}: {RELAYED_STREAMS_MAX} relayed streams are already open"
            ));
            return;
        }

        let has_answer = !matches!(message, StreamMessage::User(_));
        let waiting = RelayedStream {
            port,
            stream: has_answer.then_some(stream),
            from,
            message: encoded(|out| message.encode(out)),
            repeats: 0,
            expires_at: cx.now + cx.config.profile.tcp_timeout,
        };
        // The guest uses the highest bit to mark relayed streams, and the id 0 asks it for a refresh.
        let id = cx.rng.random_range(1..1 << 63);
        self.relayed_streams.insert(id, waiting);

        notify_guest(cx, route, id);
        cx.timers.set(
            cx.now + cx.config.profile.probe_timeout / 2,
            Timer::RelayedStream(id),
        );
    }

    /// Drops the streams that wait for a guest, or for its reply.
    pub(crate) fn drop_streams(&mut self) {
        self.relayed_streams.clear();
    }

    /// Handles the timer of the relayed stream `id`. Drops the stream if it has expired, or else repeats the
    /// notification, which may have been lost, until the guest has fetched the message.
    pub(crate) fn tick_parcel(&mut self, cx: &mut Context<'_>, id: u64) {
        let Some(waiting) = self.relayed_streams.get_mut(&id) else {
            return;
        };
        if waiting.expires_at <= cx.now {
            self.relayed_streams.remove(&id);
            return;
        }

        let route = self
            .guests
            .get(&waiting.port)
            .and_then(|guest| guest.live_route(cx.now));
        if let Some(route) = route
            && !waiting.message.is_empty()
        {
            notify_guest(cx, route, id);
            waiting.repeats += 1;

            let time_left = waiting.expires_at.since(cx.now);
            let doublings = (waiting.repeats + 1).saturating_sub(PROMPT_NOTIFICATION_REPEATS);
            let pause = Backoff::new(cx.config.profile.probe_timeout / 2, time_left).pause(doublings);
            cx.timers.set(cx.now + pause, Timer::RelayedStream(id));
        }
    }

    /// Handles a guest's stream about a relayed stream: a fetch if `relayed` has no message, or else the
    /// reply, which is passed on to the original sender.
    pub(crate) fn handle_parcel(&mut self, cx: &mut Context<'_>, stream: StreamId, relayed: &Parcel<'_>) {
        let Some(waiting) = self.relayed_streams.get_mut(&relayed.id) else {
            return;
        };
        if !relayed.message.is_empty() {
            let answered = waiting.stream;
            self.relayed_streams.remove(&relayed.id);
            if let Some(stream) = answered {
                cx.delegate.reply(stream, relayed.message.to_vec());
            }
            return;
        }

        let is_over = waiting.stream.is_none();
        let addr = RawAddr::from(waiting.from.ip());
        let relayed = Parcel {
            id: relayed.id,
            addr: addr.as_bytes(),
            port: waiting.from.port(),
            message: &std::mem::take(&mut waiting.message),
        };
        let inner = encoded(|out| relayed.encode(out));
        cx.delegate
            .reply(stream, encoded(|out| StreamMessage::User(&inner).encode(out)));

        if is_over {
            self.relayed_streams.remove(&relayed.id);
        }
    }

    /// Handles a host's request for a dial-back, which is a connectivity check. Only a gateway serves it.
    pub(crate) fn handle_question(
        &mut self,
        cx: &mut Context<'_>,
        stream: StreamId,
        from: SocketAddr,
        question: &DialBack<'_>,
    ) {
        if self.limits.is_some() {
            self.dial_backs.begin(cx, stream, from, question);
        }
    }

    /// The connectivity checks that this gateway runs for other hosts.
    pub(crate) fn dial_backs(&mut self) -> &mut DialBacks {
        &mut self.dial_backs
    }

    /// Returns true if `stream` must stay open, because it waits for a guest's reply or the result of a
    /// dial-back.
    pub fn holds(&self, stream: StreamId) -> bool {
        let mut waiting = self.relayed_streams.values();
        self.dial_backs.holds(stream) || waiting.any(|waiting| waiting.stream == Some(stream))
    }

    /// The name and length of each table, for statistics.
    pub fn lengths(&self) -> [(&'static str, usize); 3] {
        [
            ("dial-backs", self.dial_backs.len()),
            ("guests", self.guests.len()),
            ("streams to guests", self.relayed_streams.len()),
        ]
    }
}

/// The decision about a host that requests a guest's port from a new address.
enum ClaimResult {
    /// The host gets the port.
    Granted,
    /// The host has to repeat its request with this cookie.
    Retry(u64),
    /// The port belongs to another process with the same name, which is still alive.
    NameInUse,
}

impl Guest {
    fn new(name: &Arc<str>, now: Time) -> Guest {
        Guest {
            name: Arc::clone(name),
            process_id: 0,
            refresh_number: 0,
            is_port_bound: false,
            route: None,
            refreshed_at: now,
            left_at: None,
            claimant: None,
            inbound_limiter: RateWindow::new(now),
            outbound_limiter: RateWindow::new(now),
        }
    }

    /// The address to which the guest's packets are relayed, unless the route has expired.
    fn live_route(&self, now: Time) -> Option<SocketAddr> {
        if now.since(self.refreshed_at) < ROUTE_TIMEOUT {
            self.route
        } else {
            None
        }
    }

    /// Returns true if the reservation has expired, so that another guest may have the port.
    fn is_expired(&self, now: Time) -> bool {
        // A guest that leaves may send one more refresh before it exits. One that is back keeps refreshing.
        let has_left = self
            .left_at
            .is_some_and(|left| self.refreshed_at.since(left) < ROUTE_TIMEOUT);
        now.since(self.refreshed_at) > if has_left { ROUTE_TIMEOUT } else { PORT_RETENTION }
    }

    /// Decides about a request for this guest's port from a new address. The sender must first return a
    /// cookie. If it is another process, the current owner must also fail to answer.
    fn handle_claim(&mut self, cx: &mut Context<'_>, from: SocketAddr, request: &Visit<'_>) -> ClaimResult {
        let known = self
            .claimant
            .filter(|claimant| claimant.from == from && claimant.cookie == request.pass);
        let Some(claimant) = known else {
            let pass = cx.rng.random_range(1..=u64::MAX);
            self.claimant = Some(Claimant {
                from,
                cookie: pass,
                owner_asked_at: None,
            });
            return ClaimResult::Retry(pass);
        };

        if self.process_id == request.id {
            return ClaimResult::Granted;
        }
        let Some(old) = self.live_route(cx.now) else {
            return ClaimResult::Granted;
        };

        match claimant.owner_asked_at {
            Some(asked) if self.refreshed_at > asked => {
                self.claimant = None;
                ClaimResult::NameInUse
            }
            Some(asked) if cx.now.since(asked) >= cx.config.profile.probe_timeout + CLAIM_GRACE => {
                ClaimResult::Granted
            }
            Some(_) => ClaimResult::Retry(claimant.cookie),
            None => {
                self.claimant = Some(Claimant {
                    owner_asked_at: Some(cx.now),
                    ..claimant
                });
                notify_guest(cx, old, 0);
                ClaimResult::Retry(claimant.cookie)
            }
        }
    }
}

impl RateWindow {
    fn new(now: Time) -> RateWindow {
        RateWindow {
            started_at: now,
            bytes: 0,
        }
    }

    /// Counts a datagram of `len` bytes. Returns true if it is within `rate` bytes for the current second.
    fn admit(&mut self, now: Time, len: usize, rate: u64) -> bool {
        if now.since(self.started_at) >= Duration::from_secs(1) {
            *self = RateWindow::new(now);
        }
        self.bytes += len as u64;
        self.bytes <= rate
    }
}

/// Notifies a guest that the relayed stream `id` waits for it. The id 0 asks the guest for a refresh instead.
fn notify_guest(cx: &mut Context<'_>, to: SocketAddr, id: u64) {
    let relayed = Parcel {
        id,
        ..Parcel::default()
    };
    send_guest_message(cx, to, &GuestMessage::Parcel(relayed));
}

/// Sends a message between a guest and a gateway as a datagram.
pub(super) fn send_guest_message(cx: &mut Context<'_>, to: SocketAddr, message: &GuestMessage<'_>) {
    cx.delegate.send(to, encode_guest_message(message), false);
}

pub(super) fn encode_guest_message(message: &GuestMessage<'_>) -> Vec<u8> {
    let inner = encoded(|out| message.encode(out));
    encoded(|out| Message::User(&inner).encode(out))
}

/// Answers the refresh `number`. `port` is the allocated port, 0 if the guest has to ask again, or the reason
/// for a refusal. `cookie` is 0 unless the guest has to return it.
fn send_refresh_reply(
    cx: &mut Context<'_>,
    to: SocketAddr,
    number: u32,
    port: Result<u16, &str>,
    cookie: u64,
    is_shutting_down: bool,
) {
    let outer = RawAddr::from(to.ip());
    let own = cx.config.facts.addr;
    let welcome = Welcome {
        addr: own.as_bytes(),
        ends: is_shutting_down,
        number,
        outer: outer.as_bytes(),
        pass: cookie,
        port: port.unwrap_or(0),
        refusal: port.err().unwrap_or_default(),
    };
    send_guest_message(cx, to, &GuestMessage::Welcome(welcome));
}
