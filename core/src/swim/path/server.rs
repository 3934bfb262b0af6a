//! This node as a gateway: a relay that allocates ports to guests, which are hosts behind NAT.
//!
//! A guest sends requests to the gateway's gossip port, and announces its allocated port as its address. The endpoint
//! relays what arrives at that port to the source address of those requests.
//!
//! * The port belongs to the guest's name. It stays with the guest when the guest moves to another network, and when the
//!   gateway restarts.
//! * Before the gateway sends packets to another address, a guest must answer there: a recorded packet cannot.
//! * If another process with the name of a guest comes, the gateway first asks the known one. While that one answers,
//!   it keeps the port.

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
use crate::wire::ext::{DialBack, GuestMessage, Parcel, Visit, Welcome};
use crate::wire::message::{Message, StreamMessage};
use crate::wire::{GUEST, has_tag};

/// A guest that has been silent for so long has no route back: its router has forgotten the gateway.
const SILENT: Duration = Duration::from_secs(180);

/// A guest that is asked has so long to answer, on top of the profile's `probe_timeout`.
const ANSWER: Duration = Duration::from_millis(200);

/// The longest time for which a port waits for a guest that is gone but has not left the cluster. Members forget it after
/// that time as well.
const KEPT: Duration = Duration::from_secs(24 * 3600);

/// Streams that wait for a guest to fetch them. Members seldom dial each other, but long answers to a query of the guest
/// come at once.
const RELAYED_STREAMS_MAX: usize = 128;

/// How often a gateway tells each guest to move. The copies leave at once, because the process may be about to exit.
const END_NOTICE_COPIES: usize = 3;

/// The limits of a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayLimits {
    /// The ports for guests, one for each.
    pub ports: RangeInclusive<u16>,
    /// The bytes that pass to each guest in a second.
    pub rate: u64,
}

/// A guest refreshes a spare port every 15 s. After three missed refreshes it has departed.
const SPARE_SILENT: Duration = Duration::from_secs(50);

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

/// A port that is kept for a guest.
#[derive(Debug)]
struct Guest {
    name: Arc<str>,
    /// Which process of that name it is.
    id: u64,
    /// The number of its last request.
    number: u32,
    /// Whether the driver listens there.
    is_open: bool,
    /// The address from which the guest speaks, once it has answered there.
    route: Option<SocketAddr>,
    /// When it last did.
    heard: Time,
    /// When it last left the cluster.
    left: Option<Time>,
    /// A host that speaks for it from another address.
    claimant: Option<Claimant>,
    /// The datagrams that have passed to it.
    passed: Flow,
    /// Those that it has sent to others over a connection.
    sent: Flow,
}

/// The bytes that have passed since a time.
#[derive(Clone, Copy, Debug)]
struct Flow(Time, u64);

/// Speaks for a guest from another address than the known one.
#[derive(Clone, Copy, Debug)]
struct Claimant {
    from: SocketAddr,
    /// Shows that it gets answers there.
    pass: u64,
    /// When the known guest was asked whether it is still there.
    asked: Option<Time>,
}

/// A stream to a guest.
#[derive(Debug)]
struct RelayedStream {
    port: u16,
    /// `None` if its message has no answer.
    stream: Option<StreamId>,
    from: SocketAddr,
    /// Its message, until the guest fetches it.
    message: Vec<u8>,
    until: Time,
}

/// Keeps ports for guests.
#[derive(Debug, Default)]
pub struct Gateway {
    /// `None` if this node is no gateway.
    limits: Option<GatewayLimits>,
    /// By port.
    guests: BTreeMap<u16, Guest>,
    /// Ports that the system did not give.
    taken: BTreeSet<u16>,
    /// By the number of the relayed.
    waiting: BTreeMap<u64, RelayedStream>,
    /// Hosts that have asked whether they need a port.
    dial_backs: DialBacks,
    /// Grows when a port is added or given up.
    changes: u64,
    /// True if guests have to go to other gateways.
    is_ending: bool,
}

impl Gateway {
    /// Takes guests from now on.
    pub fn open(&mut self, limits: GatewayLimits) {
        self.limits = Some(limits);
    }

    /// Sends the guests to other gateways, because this one is about to end. Guests that know no other one stay. With
    /// `is_ending` false, it takes guests again.
    pub fn send_away(&mut self, cx: &mut Context<'_>, is_ending: bool) {
        if std::mem::replace(&mut self.is_ending, is_ending) || !is_ending {
            return;
        }
        for _ in 0..END_NOTICE_COPIES {
            for (&port, guest) in &self.guests {
                if let Some(route) = guest.live_route(cx.now) {
                    answer(cx, route, guest.number, Ok(port), 0, true);
                }
            }
        }
    }

    /// The ports at which the driver has to listen.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.guests.keys().copied()
    }

    /// Grows when the ports change.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The names of the guests that are here.
    pub fn guests(&self, now: Time) -> impl Iterator<Item = (&Arc<str>, u16)> {
        let here = self
            .guests
            .iter()
            .filter(move |(_, guest)| guest.live_route(now).is_some());
        here.map(|(&port, guest)| (&guest.name, port))
    }

    /// Counts the ports by their use. `own` is the gateway's IP address.
    pub(crate) fn counts(&self, now: Time, own: IpAddr, members: &Members) -> GuestCounts {
        let mut counts = GuestCounts::default();
        for (&port, guest) in &self.guests {
            let member = members
                .by_name(&guest.name)
                .filter(|record| !record.state.is_gone());
            let is_refreshed = guest.route.is_some() && now.since(guest.heard) < SPARE_SILENT;
            *match member {
                Some(member) if member.facts.socket() == SocketAddr::new(own, port) => &mut counts.active,
                Some(member) if is_refreshed && has_tag(&member.facts.meta, GUEST) => &mut counts.spare,
                _ => &mut counts.departed,
            } += 1;
        }
        counts
    }

    /// The driver listens at a port, or cannot.
    pub fn note_opened(&mut self, port: u16, result: Result<(), String>) {
        match result {
            Ok(()) => {
                if let Some(guest) = self.guests.get_mut(&port) {
                    guest.is_open = true;
                }
            }
            Err(reason) => {
                if let Some(guest) = self.guests.remove(&port) {
                    warn!(target: "memberlist", "Failed to open port {port} for the guest {}: {reason}", guest.name);
                    self.taken.insert(port);
                    self.changes += 1;
                }
            }
        }
    }

    /// Where a datagram of this length goes that has come to a guest's port; `None` if it is dropped.
    pub fn pass(&mut self, now: Time, port: u16, len: usize) -> Option<SocketAddr> {
        let rate = self.limits.as_ref()?.rate;
        let guest = self.guests.get_mut(&port)?;
        guest
            .passed
            .takes(now, len, rate)
            .then(|| guest.live_route(now))?
    }

    /// The port from which a datagram of this length goes on that the guest at this address has sent to another member;
    /// `None` if it is dropped.
    pub fn pass_from(&mut self, now: Time, from: SocketAddr, len: usize) -> Option<u16> {
        let rate = self.limits.as_ref()?.rate;
        let mut guests = self.guests.iter_mut();
        let (&port, guest) = guests.find(|(_, guest)| guest.route == Some(from))?;
        guest.sent.takes(now, len, rate).then_some(port)
    }

    /// Returns true if a guest speaks from this address.
    pub fn is_guest(&self, from: SocketAddr) -> bool {
        self.guests.values().any(|guest| guest.route == Some(from))
    }

    /// The connection from this address has ended. If a guest spoke over it, it has no address until its next request.
    pub fn note_ended(&mut self, from: SocketAddr) {
        let mut guests = self.guests.values_mut();
        if let Some(guest) = guests.find(|guest| guest.route == Some(from)) {
            guest.route = None;
        }
    }

    /// Keeps the ports of members that announce one of this node: guests from before its restart. Their ports
    /// do not refuse connections until they come back.
    pub fn remember(&mut self, cx: &Context<'_>, members: &Members) {
        let Some(GatewayLimits { ports, .. }) = &self.limits else {
            return;
        };
        let here = cx.config.facts.addr.ip();
        for record in members.iter().filter(|record| !record.state.is_gone()) {
            let facts = &record.facts;
            let is_guest = facts.addr.ip() == here && ports.contains(&facts.port) && !cx.is_me(&facts.name);
            let is_free = !self.guests.contains_key(&facts.port) && !self.taken.contains(&facts.port);
            if is_guest && is_free && self.port_of(&facts.name).is_none() {
                self.guests.insert(facts.port, Guest::new(&facts.name, cx.now));
                self.changes += 1;
            }
        }
    }

    /// A member has left the cluster. If it is a guest, its port does not wait for it.
    pub fn note_left(&mut self, now: Time, name: &str) {
        let mut guests = self.guests.values_mut();
        if let Some(guest) = guests.find(|guest| *guest.name == *name) {
            guest.left = Some(now);
        }
    }

    fn port_of(&self, name: &str) -> Option<u16> {
        let mut guests = self.guests.iter();
        guests
            .find(|(_, guest)| *guest.name == *name)
            .map(|(&port, _)| port)
    }

    /// Finds a port for a new guest: the one that it has announced, or else one that follows from its name.
    fn keep_port(&mut self, cx: &Context<'_>, members: &Members, request: &Visit<'_>) -> Option<u16> {
        let ports = self.limits.as_ref()?.ports.clone();
        let here = cx.config.facts.addr.ip();
        let announced = members.iter().filter(|record| record.facts.addr.ip() == here);
        let others = announced.filter(|record| *record.facts.name != *request.node);
        let others: BTreeSet<u16> = others.map(|record| record.facts.port).collect();
        let own = members
            .by_name(request.node)
            .filter(|record| record.facts.addr.ip() == here);
        let own = own.map_or(request.port, |record| record.facts.port);
        let count = u64::from(ports.end() - ports.start()) + 1;
        let first = stable_hash([request.node.as_bytes()]) % count;
        let by_name = (0..count).map(|step| *ports.start() + ((first + step) % count) as u16);
        let is_free = |port: &u16| {
            ports.contains(port)
                && !others.contains(port)
                && !self.taken.contains(port)
                && !self.guests.contains_key(port)
        };
        let free = [own].into_iter().chain(by_name).find(is_free);
        let port = free.or_else(|| {
            // The guest that has been away for longest makes room.
            let gone = self.guests.iter().filter(|(_, guest)| guest.is_gone(cx.now));
            gone.min_by_key(|(_, guest)| guest.heard).map(|(&port, _)| port)
        });
        // Guests of other gateways have a port here only for the case that theirs ends.
        let is_elsewhere = |name: &str| {
            let record = members.by_name(name);
            record.is_some_and(|record| record.state == State::Alive && record.facts.addr.ip() != here)
        };
        let port = port.or_else(|| {
            if is_elsewhere(request.node) {
                return None;
            }
            let spare = self.guests.iter().find(|(_, guest)| is_elsewhere(&guest.name));
            spare.map(|(&port, _)| port)
        })?;
        // The driver listens there already if another guest had the port.
        let is_open = self.guests.get(&port).is_some_and(|guest| guest.is_open);
        let guest = Guest {
            is_open,
            ..Guest::new(&request.node.into(), cx.now)
        };
        self.guests.insert(port, guest);
        self.changes += 1;
        Some(port)
    }

    /// Answers a host that asks for a port, or shows that it is still there.
    pub fn handle_visit(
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
        let ends = self.is_ending;
        if cx.is_me(request.node) {
            answer(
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
            .or_else(|| self.keep_port(cx, members, request))
        else {
            if cx.peer_errors.repeats.again(PeerError::Guest, request.node) {
                warn!(target: "memberlist", "No free port for the guest {}: ports {first} to {last} are all \
                    allocated; widen gateway_ports", request.node);
            }
            answer(
                cx,
                from,
                request.number,
                Err("all of the gateway's ports are allocated to other guests"),
                0,
                ends,
            );
            return;
        };
        let Some(guest) = self.guests.get_mut(&port) else {
            return;
        };
        if guest.route != Some(from) {
            match guest.judge(cx, from, request) {
                Verdict::Comes => {
                    info!(target: "memberlist", "The guest {} has port {port} and connects from {from}", request.node);
                    guest.route = Some(from);
                    guest.claimant = None;
                }
                Verdict::Waits(pass) => {
                    answer(cx, from, request.number, Ok(0), pass, ends);
                    return;
                }
                Verdict::IsAnother => {
                    if cx.peer_errors.repeats.again(PeerError::Conflict, request.node) {
                        warn!(target: "memberlist", "Two guests are named {}: the one at {:?} keeps the port, and \
                            the one at {from} is refused", request.node, guest.route);
                    }
                    answer(
                        cx,
                        from,
                        request.number,
                        Err("another live guest has the same name"),
                        0,
                        ends,
                    );
                    return;
                }
            }
        }
        guest.id = request.id;
        guest.number = request.number;
        guest.heard = cx.now;
        if !guest.is_open {
            // The driver opens it at this moment.
            answer(cx, from, request.number, Ok(0), 0, ends);
            return;
        }
        for (is_closed, transport) in [(request.closed_udp, "UDP"), (request.closed_tcp, "TCP")] {
            if is_closed && cx.peer_errors.repeats.again(PeerError::Guest, request.node) {
                warn!(target: "memberlist", "The guest {} cannot reach its port {port} on this gateway over \
                    {transport}: open ports {first} to {last} (gateway_ports) in the firewall", request.node);
            }
        }
        answer(cx, from, request.number, Ok(port), 0, ends);
    }

    /// A stream has come to a guest's port. It waits until the guest fetches it.
    pub fn hold_stream(
        &mut self,
        cx: &mut Context<'_>,
        port: u16,
        stream: StreamId,
        from: SocketAddr,
        message: &StreamMessage<'_>,
    ) {
        self.waiting.retain(|_, waiting| waiting.until > cx.now);
        let is_full = self
            .waiting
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
            until: cx.now + cx.config.profile.tcp_timeout,
        };
        // The guest marks the stream by the highest bit, and 0 names none.
        let id = cx.rng.random_range(1..1 << 63);
        self.waiting.insert(id, waiting);
        call(cx, route, id);
        cx.timers.set(
            cx.now + cx.config.profile.probe_timeout / 2,
            Timer::RelayedStream(id),
        );
    }

    /// Drops the streams that wait for a guest, or for its reply.
    pub(crate) fn drop_streams(&mut self) {
        self.waiting.clear();
    }

    /// Calls a guest again that has not fetched its relayed. The call may be lost.
    pub fn tick_parcel(&mut self, cx: &mut Context<'_>, id: u64) {
        let Some(waiting) = self.waiting.get(&id) else {
            return;
        };
        if waiting.until <= cx.now {
            self.waiting.remove(&id);
            return;
        }
        let route = self
            .guests
            .get(&waiting.port)
            .and_then(|guest| guest.live_route(cx.now));
        if let Some(route) = route
            && !waiting.message.is_empty()
        {
            call(cx, route, id);
            cx.timers.set(
                cx.now + cx.config.profile.probe_timeout / 2,
                Timer::RelayedStream(id),
            );
        }
    }

    /// A guest fetches its relayed, or sends the answer to one.
    pub fn handle_parcel(&mut self, cx: &mut Context<'_>, stream: StreamId, relayed: &Parcel<'_>) {
        let Some(waiting) = self.waiting.get_mut(&relayed.id) else {
            return;
        };
        if !relayed.message.is_empty() {
            let answered = waiting.stream;
            self.waiting.remove(&relayed.id);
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
            self.waiting.remove(&relayed.id);
        }
    }

    /// A host asks whether this gateway reaches it.
    pub fn handle_question(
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

    /// The hosts that this gateway dials because they have asked.
    pub fn dial_backs(&mut self) -> &mut DialBacks {
        &mut self.dial_backs
    }

    /// Returns true if the stream waits for a guest, or for a host that is dialled.
    pub fn holds(&self, stream: StreamId) -> bool {
        let mut waiting = self.waiting.values();
        self.dial_backs.holds(stream) || waiting.any(|waiting| waiting.stream == Some(stream))
    }

    /// Each table with its length.
    pub fn lengths(&self) -> [(&'static str, usize); 3] {
        [
            ("dial-backs", self.dial_backs.len()),
            ("guests", self.guests.len()),
            ("streams to guests", self.waiting.len()),
        ]
    }
}

/// What becomes of a host that speaks for a guest from another address.
enum Verdict {
    /// The port is its own.
    Comes,
    /// It has to repeat its request, with this pass.
    Waits(u64),
    /// The known guest is another process, and still there.
    IsAnother,
}

impl Guest {
    fn new(name: &Arc<str>, now: Time) -> Guest {
        Guest {
            name: Arc::clone(name),
            id: 0,
            number: 0,
            is_open: false,
            route: None,
            heard: now,
            left: None,
            claimant: None,
            passed: Flow(now, 0),
            sent: Flow(now, 0),
        }
    }

    /// Where it gets its packets, unless it has been silent for too long.
    fn live_route(&self, now: Time) -> Option<SocketAddr> {
        if now.since(self.heard) < SILENT {
            self.route
        } else {
            None
        }
    }

    /// Whether another guest may have the port.
    fn is_gone(&self, now: Time) -> bool {
        // A guest that leaves may send one more refresh before it exits. One that is back keeps refreshing.
        let has_left = self.left.is_some_and(|left| self.heard.since(left) < SILENT);
        now.since(self.heard) > if has_left { SILENT } else { KEPT }
    }

    fn judge(&mut self, cx: &mut Context<'_>, from: SocketAddr, request: &Visit<'_>) -> Verdict {
        let known = self
            .claimant
            .filter(|claimant| claimant.from == from && claimant.pass == request.pass);
        let Some(claimant) = known else {
            let pass = cx.rng.random_range(1..=u64::MAX);
            let asked = None;
            self.claimant = Some(Claimant { from, pass, asked });
            return Verdict::Waits(pass);
        };
        if self.id == request.id {
            return Verdict::Comes;
        }
        let Some(old) = self.live_route(cx.now) else {
            return Verdict::Comes;
        };
        match claimant.asked {
            Some(asked) if self.heard > asked => {
                self.claimant = None;
                Verdict::IsAnother
            }
            Some(asked) if cx.now.since(asked) >= cx.config.profile.probe_timeout + ANSWER => Verdict::Comes,
            Some(_) => Verdict::Waits(claimant.pass),
            None => {
                self.claimant = Some(Claimant {
                    asked: Some(cx.now),
                    ..claimant
                });
                call(cx, old, 0);
                Verdict::Waits(claimant.pass)
            }
        }
    }
}

impl Flow {
    /// Counts a datagram. Returns true if it may pass.
    fn takes(&mut self, now: Time, len: usize, rate: u64) -> bool {
        let Flow(since, passed) = self;
        if now.since(*since) >= Duration::from_secs(1) {
            *since = now;
            *passed = 0;
        }
        *passed += len as u64;
        *passed <= rate
    }
}

/// Tells a guest that a stream waits for it. With the number 0 it only has to request.
fn call(cx: &mut Context<'_>, to: SocketAddr, id: u64) {
    let relayed = Parcel {
        id,
        ..Parcel::default()
    };
    tell(cx, to, &GuestMessage::Parcel(relayed));
}

/// Sends one of these messages by datagram.
pub(super) fn tell(cx: &mut Context<'_>, to: SocketAddr, message: &GuestMessage<'_>) {
    cx.delegate.send(to, datagram(message), false);
}

pub(super) fn datagram(message: &GuestMessage<'_>) -> Vec<u8> {
    let inner = encoded(|out| message.encode(out));
    encoded(|out| Message::User(&inner).encode(out))
}

/// Answers the request of this number with a port, with 0 if it has to come again, or with the reason why there is none.
fn answer(cx: &mut Context<'_>, to: SocketAddr, number: u32, port: Result<u16, &str>, pass: u64, ends: bool) {
    let outer = RawAddr::from(to.ip());
    let own = cx.config.facts.addr;
    let welcome = Welcome {
        addr: own.as_bytes(),
        ends,
        number,
        outer: outer.as_bytes(),
        pass,
        port: port.unwrap_or(0),
        refusal: port.err().unwrap_or_default(),
    };
    tell(cx, to, &GuestMessage::Welcome(welcome));
}
