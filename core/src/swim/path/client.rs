//! This node as a guest: a host behind NAT that other members reach through a gateway. The allocation and its refreshes
//! are modelled on TURN (RFC 8656).
//!
//! The node asks the gateway for a port, checks that packets to this port come back to it, and only then announces the
//! port as its address: Serf's members keep the first address that they hear. From then on it refreshes the allocation
//! often enough for its NAT mapping to stay open. It also does so when nothing has come through the port for longer
//! than a probe interval.
//!
//! The node keeps a port at a second gateway, a spare. It fails over to the spare if the first one shuts down. If the
//! first one is silent, the node refreshes both at the same moment. It fails over if only the second one answers,
//! several times in a row. If neither answers, the node's own network is down.
//!
//! Until the node has an address, it joins no other node and says nothing.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;
use tracing::{debug, info, warn};

pub use super::allocation::Home;
use super::allocation::{Allocation, Identity};
use crate::addr::RawAddr;
use crate::hash::stable_hash;
use crate::swim::delegate::{ExchangeId, StreamId};
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::{Members, Record, State};
use crate::swim::questions::{Exchange, Questions};
use crate::swim::timers::Timer;
use crate::swim::{Context, SyncReason, encoded};
use crate::time::Time;
use crate::wire::ext::{GuestMessage, Parcel};
use crate::wire::message::StreamMessage;
use crate::wire::{GATEWAY, has_tag};

/// The longest time between two refreshes. Many routers drop a NAT mapping after 30 s without a packet.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15);

/// Probe intervals between two refreshes of the allocation in use, if that is less.
const REFRESH_PROBES: u32 = 10;

/// The shortest pause before a refresh is repeated.
const RETRY: Duration = Duration::from_millis(250);

/// The number of refreshes in a row that only the second gateway answers before this node goes there. With two, a guest
/// whose network loses 2 % of the packets would move several times a day.
const LOST: u32 = 3;

/// The time for which the first port waits for the preferred gateway, although another one is ready.
const HEAD_START: Duration = Duration::from_secs(1);

/// Marks the streams that were relayed. The driver counts its own from 1.
const RELAYED: u64 = 1 << 63;

/// The gateways over which other members reach this node.
#[derive(Debug)]
pub struct Via {
    /// Random.
    id: u64,
    /// The gateway that the user has named, once its name was looked up. It is the first choice.
    named: Option<SocketAddr>,
    /// The gateway in use.
    allocation: Option<Allocation>,
    /// Another gateway, for the case that the first one ends.
    spare: Option<Allocation>,
    /// The last gateway that was no help. Another one is preferred.
    useless: Option<SocketAddr>,
    /// When to look for another gateway, if there is no spare.
    next_look: Time,
    /// The number of refreshes in a row that only the second gateway has answered. `None` if not both were refreshed.
    lost: Option<u32>,
    /// The last packet that came through the port.
    last_passed: Time,
    /// The gateways that may give this node its first port, in the order in which they are tried.
    offered: VecDeque<SocketAddr>,
    /// The time since which the second gateway has had a port, while this node still has no address.
    spare_ready: Option<Time>,
    /// The port that this node announces.
    home: Option<Home>,
    /// Whether [`Via::take_home`] has something new.
    has_moved: bool,
    /// Relayed streams that are being fetched.
    fetching: BTreeSet<u64>,
}

impl Via {
    /// For a node that has announced nothing yet.
    pub fn new(cx: &mut Context<'_>) -> Via {
        Via {
            id: cx.rng.random(),
            named: None,
            allocation: None,
            spare: None,
            useless: None,
            next_look: cx.now,
            lost: None,
            last_passed: cx.now,
            offered: VecDeque::new(),
            spare_ready: None,
            home: None,
            has_moved: false,
            fetching: BTreeSet::new(),
        }
    }

    /// Whether this node has no address yet at which others reach it.
    pub fn is_waiting(&self) -> bool {
        self.home.is_none()
    }

    /// The address of the gateway in use, if it is known.
    pub fn gateway(&self) -> Option<SocketAddr> {
        self.allocation.as_ref().map(Allocation::gateway)
    }

    /// A number that is the same for all guests whose packets come from one outer address. It does not show the
    /// address.
    pub fn network(&self) -> Option<u32> {
        let outer = match self.allocation.as_ref()?.outer()? {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        Some((stable_hash([&outer.octets()[..]]) >> 32) as u32)
    }

    /// Takes the address that this node has to announce from now on.
    pub fn take_home(&mut self) -> Option<Home> {
        std::mem::take(&mut self.has_moved).then_some(self.home)?
    }

    /// The gateway that the user has named is at this address. If this node has a port at another one, it stays there
    /// while that one answers.
    pub fn find(&mut self, cx: &mut Context<'_>, gateway: SocketAddr) {
        if self.named.replace(gateway) == Some(gateway) || self.gateway() == Some(gateway) {
            return;
        }
        let allocation = Some(Allocation::new(cx, gateway));
        if self.home.is_none() {
            self.allocation = allocation;
            self.refresh(cx);
        } else {
            self.spare = allocation;
            self.refresh_spare(cx);
        }
        self.wait(cx);
    }

    /// Returns true if the port in use is open, and at most one refresh is under way.
    pub(crate) fn is_ready(&self) -> bool {
        self.allocation.as_ref().is_some_and(Allocation::is_answering)
    }

    /// The gateway in use, and whether a tunnel leads there.
    pub(crate) fn in_use(&self) -> Option<(SocketAddr, bool)> {
        self.allocation.as_ref().map(describe)
    }

    /// The same for the second gateway, if this node could go there.
    pub(crate) fn ready_spare(&self) -> Option<(SocketAddr, bool)> {
        let spare = self.spare.as_ref();
        spare
            .filter(|spare| spare.is_answering() && !spare.ends())
            .map(describe)
    }

    /// Takes the gateways that a member has just listed as alive, the best first.
    pub(crate) fn offer(&mut self, cx: &mut Context<'_>, gateways: &[SocketAddr]) {
        let is_listed = |allocation: &Allocation| gateways.contains(&allocation.gateway());
        if self.home.is_none() {
            self.allocation.take_if(|allocation| !is_listed(allocation));
            self.spare.take_if(|spare| !is_listed(spare));
            self.offered = gateways.iter().copied().collect();
            self.seek_first_port(cx);
            self.wait(cx);
            return;
        }
        let here = self.home.map(|(addr, _)| addr.ip());
        let others = gateways
            .iter()
            .filter(|other| Some(other.ip()) != here && Some(**other) != self.gateway());
        let other = others.min_by_key(|other| Some(**other) == self.useless).copied();
        if let Some(other) = other
            && !self.spare.as_ref().is_some_and(is_listed)
        {
            self.spare = Some(Allocation::new(cx, other));
            self.refresh_spare(cx);
        }
        // The member's answer shows that this host's network works, so the backoff is out of place.
        let is_late = |allocation: &Allocation| cx.now.since(allocation.last_refresh()) > interval(cx);
        if self.allocation.as_ref().is_some_and(is_late) {
            self.refresh(cx);
        }
        self.wait(cx);
    }

    /// Asks two of the offered gateways at a time, and takes the second if the first is no help.
    fn seek_first_port(&mut self, cx: &mut Context<'_>) {
        if self.home.is_some() || self.offered.is_empty() {
            return;
        }
        let is_spare_ready = self.spare.as_ref().is_some_and(Allocation::is_ready);
        self.spare_ready = is_spare_ready.then(|| self.spare_ready.unwrap_or(cx.now));
        let is_overtaken = self
            .spare_ready
            .is_some_and(|since| cx.now.since(since) >= HEAD_START);
        let is_useless = self.allocation.as_ref().is_some_and(Allocation::is_useless);
        if (is_overtaken || is_useless && is_spare_ready)
            && self.change_over(cx, "has no usable port for this host")
        {
            return;
        }
        if self.allocation.is_none() {
            self.allocation = self.spare.take().or_else(|| self.next_offered(cx));
            self.refresh(cx);
        }
        if self.spare.is_none() && self.next_look <= cx.now {
            self.spare = self.next_offered(cx);
            self.refresh_spare(cx);
        }
    }

    fn next_offered(&mut self, cx: &mut Context<'_>) -> Option<Allocation> {
        let place = self
            .offered
            .iter()
            .position(|gateway| Some(*gateway) != self.gateway())?;
        let gateway = self.offered.remove(place)?;
        self.offered.push_back(gateway);
        Some(Allocation::new(cx, gateway))
    }

    /// Refreshes the allocations at once, because this host is in another network.
    pub(crate) fn hurry(&mut self, cx: &mut Context<'_>) {
        for allocation in self.allocation.iter_mut().chain(&mut self.spare) {
            allocation.end_backoff();
        }
        self.lost = None;
        self.refresh(cx);
        self.refresh_spare(cx);
        self.wait(cx);
    }

    /// Goes to the second gateway for this reason, if that has a port for this node. Returns true if it has.
    pub(crate) fn leave(&mut self, cx: &mut Context<'_>, reason: &str) -> bool {
        let has_moved = self.change_over(cx, reason);
        self.wait(cx);
        has_moved
    }

    /// The gateways of this node, each with the connection that has to carry the datagrams to it. The first one is in use.
    pub fn carriers(&self) -> impl Iterator<Item = (SocketAddr, Option<u32>)> + Clone {
        let allocations = self.allocation.iter().chain(&self.spare);
        allocations.map(|allocation| (allocation.gateway(), allocation.tunnel().number()))
    }

    /// Takes a refresh that has to go by UDP although a connection is open.
    pub fn take_udp_visit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        let mut allocations = self.allocation.iter_mut().chain(&mut self.spare);
        allocations.find_map(|allocation| Some((allocation.gateway(), allocation.take_udp_refresh()?)))
    }

    /// The connection to a gateway is open, or has ended.
    pub fn note_carrier(&mut self, cx: &mut Context<'_>, gateway: SocketAddr, is_open: bool) {
        let mut allocations = self.allocation.iter_mut().chain(&mut self.spare);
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
        self.wait(cx);
    }

    /// A datagram from `source` was passed on by the gateway `by`. Returns whether this node takes it.
    pub fn note_passed(&mut self, now: Time, by: SocketAddr, source: SocketAddr) -> bool {
        if self.gateway() == Some(by) {
            self.last_passed = now;
            return true;
        }
        // This node does not announce its port at the second gateway. Only what it has sent there itself comes back: an
        // answer to another member would show that it is still at an address that it has left.
        let spare = self.spare.as_ref().filter(|spare| spare.gateway() == by);
        spare.is_some_and(|spare| spare.sends_from(source))
    }

    /// Refreshes the allocations, unless that has time.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members) {
        if self.next_refresh(cx).is_some_and(|next| next <= cx.now) {
            self.refresh(cx);
        }
        let is_lost = self.allocation.as_ref().is_some_and(Allocation::is_unanswered);
        // A host name may lead to another address of the same gateway.
        let here = if is_lost {
            None
        } else {
            self.home.map(|(addr, _)| addr)
        };
        let is_same = |spare: &Allocation| here.is_some() && spare.home().map(|(addr, _)| addr) == here;
        if let Some(useless) = self.spare.take_if(|spare| spare.is_useless() || is_same(spare)) {
            self.useless = Some(useless.gateway());
            let is_urgent = is_lost || self.home.is_none() && self.offered.len() > 2;
            self.next_look = cx.now + if is_urgent { RETRY } else { REFRESH_INTERVAL };
        }
        self.seek_first_port(cx);
        match self.next_refresh_to_spare() {
            Some(next) if next <= cx.now => self.refresh_spare(cx),
            None if self.next_look <= cx.now => self.look(cx, members),
            _ => {}
        }
        self.wait(cx);
    }

    fn next_refresh(&self, cx: &Context<'_>) -> Option<Time> {
        let allocation = self.allocation.as_ref()?;
        let profile = &cx.config.profile;
        let most = (interval(cx) * REFRESH_PROBES).min(REFRESH_INTERVAL);
        if self.home.is_none() {
            return Some(allocation.retry(RETRY, most));
        }
        if allocation.is_unanswered() {
            let pause = (profile.probe_timeout / 2).max(RETRY);
            // If the second gateway answers, it is soon clear whether the first one does.
            let most = if self.spare.as_ref().is_some_and(Allocation::is_ready) {
                pause
            } else {
                most
            };
            return Some(allocation.retry(pause, most));
        }
        Some(
            self.silent_at(cx, allocation)
                .min(allocation.last_refresh() + most),
        )
    }

    /// When the silence is so long that the gateway may be gone: each probe of this node brings a packet.
    fn silent_at(&self, cx: &Context<'_>, allocation: &Allocation) -> Time {
        self.last_passed.max(allocation.last_refresh()) + interval(cx) + cx.config.profile.probe_timeout / 2
    }

    fn next_refresh_to_spare(&self) -> Option<Time> {
        let spare = self.spare.as_ref()?;
        Some(if spare.is_ready() {
            spare.last_refresh() + REFRESH_INTERVAL
        } else {
            spare.retry(RETRY, REFRESH_INTERVAL)
        })
    }

    fn wait(&self, cx: &mut Context<'_>) {
        cx.timers.stop(Timer::Refresh);
        let look = self.home.map(|_| self.next_look);
        let spare = self.next_refresh_to_spare().or(look);
        if let Some(next) = self.next_refresh(cx).into_iter().chain(spare).min() {
            cx.timers.set(next.max(cx.now), Timer::Refresh);
        }
    }

    /// Refreshes the allocation in use. If it was silent, this node refreshes the second one as well, or goes there.
    fn refresh(&mut self, cx: &mut Context<'_>) {
        let identity = self.identity();
        let Some(allocation) = &self.allocation else {
            return;
        };
        let is_silent =
            self.home.is_some() && (allocation.is_unanswered() || self.silent_at(cx, allocation) <= cx.now);
        self.lost = match self.lost {
            Some(lost)
                if is_silent
                    && allocation.is_unanswered()
                    && self.spare.as_ref().is_some_and(Allocation::is_ready) =>
            {
                Some(lost + 1)
            }
            _ => is_silent.then_some(0),
        };
        if self.lost >= Some(LOST) && self.change_over(cx, "does not answer") {
            return;
        }
        if let Some(allocation) = &mut self.allocation {
            allocation.refresh(cx, identity);
        }
        if is_silent {
            self.refresh_spare(cx);
            self.next_look = self.next_look.min(cx.now);
        }
    }

    fn refresh_spare(&mut self, cx: &mut Context<'_>) {
        let identity = self.identity();
        if let Some(spare) = &mut self.spare {
            spare.refresh(cx, identity);
        }
    }

    fn identity(&self) -> Identity {
        Identity {
            id: self.id,
            port: self.home.map(|(_, port)| port),
        }
    }

    /// Looks for a second gateway among the members. If there is none and the first one is silent, this node asks a member
    /// for its list: the gateway may be back at another address.
    fn look(&mut self, cx: &mut Context<'_>, members: &Members) {
        let Some((here, _)) = self.home else { return };
        self.next_look = cx.now + REFRESH_INTERVAL;
        // A second agent on the host of the gateway would end with it.
        let is_other = |addr: &SocketAddr| addr.ip() != here.ip() && Some(*addr) != self.gateway();
        let is_gone = |addr: &SocketAddr| {
            let mut gone = members.iter().filter(|record| record.state.is_gone());
            gone.any(|record| record.facts.socket() == *addr)
        };
        let named = self.named.filter(|named| !is_gone(named));
        // While nothing comes through the port, this node may be wrong about the others.
        let is_lost = self.allocation.as_ref().is_some_and(Allocation::is_unanswered);
        let may_live =
            |record: &Record| record.state == State::Alive || is_lost && record.state != State::Left;
        let gateways = members
            .iter()
            .filter(|record| may_live(record) && has_tag(&record.facts.meta, GATEWAY));
        let known = gateways.map(|record| record.facts.socket()).chain(named);
        let mut others: BTreeSet<SocketAddr> = known.filter(is_other).collect();
        if let Some(useless) = self.useless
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
            self.spare = Some(Allocation::new(cx, gateway));
            self.refresh_spare(cx);
        } else if is_lost {
            sync(
                cx,
                members,
                SyncReason::NoGateway,
                Peer::Among(&|_, record| may_live(record)),
            );
        }
    }

    /// Goes to the second gateway, if that has a port for this node. Returns whether it had.
    fn change_over(&mut self, cx: &mut Context<'_>, reason: &str) -> bool {
        let Some(spare) = self.spare.take_if(|spare| spare.is_ready()) else {
            return false;
        };
        if let Some(old) = self.allocation.replace(spare) {
            warn!(target: "memberlist", "The gateway {} {reason}", old.gateway());
            self.useless = Some(old.gateway());
        }
        self.lost = None;
        self.last_passed = cx.now;
        self.next_look = cx.now + interval(cx);
        self.adopt_port(cx);
        true
    }

    /// The port takes connections, or does not.
    pub fn end_stream_knock(&mut self, to: SocketAddr, error: Option<&str>) {
        for allocation in self.allocation.iter_mut().chain(&mut self.spare) {
            allocation.end_port_check(to, error);
        }
    }

    /// The host of a gateway has answered a ping.
    pub fn note_ack(&mut self, from: SocketAddr) {
        let mut allocations = self.allocation.iter_mut().chain(&mut self.spare);
        if let Some(allocation) = allocations.find(|allocation| allocation.gateway() == from) {
            allocation.note_ack();
        }
    }

    /// Takes a message of a gateway, or one of this node that has come back from its port.
    pub fn handle(&mut self, cx: &mut Context<'_>, from: SocketAddr, message: &GuestMessage<'_>) {
        let is_in_use = self.gateway() == Some(from);
        let mut allocations = self.allocation.iter_mut().chain(&mut self.spare);
        let refreshes_again = match message {
            GuestMessage::Visit(refresh) if refresh.id == self.id => {
                for allocation in allocations {
                    allocation.note_return(cx, refresh);
                }
                self.adopt_port(cx);
                false
            }
            GuestMessage::Welcome(welcome) => {
                let allocation = allocations.find(|allocation| allocation.gateway() == from);
                allocation.is_some_and(|allocation| allocation.handle_welcome(cx, welcome))
            }
            GuestMessage::Parcel(relayed) if relayed.id == 0 => {
                allocations.any(|allocation| allocation.gateway() == from)
            }
            GuestMessage::Parcel(relayed) if is_in_use => {
                self.fetch(cx, relayed.id);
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
        if self.allocation.as_ref().is_some_and(Allocation::ends) {
            self.next_look = self.next_look.min(cx.now);
            self.change_over(cx, "is shutting down");
        }
        self.seek_first_port(cx);
        self.wait(cx);
    }

    /// The port is open: it is this node's address.
    fn adopt_port(&mut self, cx: &mut Context<'_>) {
        let Some((allocation, home)) = self
            .allocation
            .as_ref()
            .and_then(|allocation| Some((allocation, allocation.home()?)))
        else {
            return;
        };
        if self.home.replace(home) != Some(home) {
            self.has_moved = true;
            self.next_look = self.next_look.max(cx.now + interval(cx));
            let (addr, port) = home;
            let gateway = allocation.gateway();
            info!(target: "memberlist", "Other members reach this host at {addr}:{port}, through the gateway \
                {gateway}");
        }
    }

    fn fetch(&mut self, cx: &mut Context<'_>, id: u64) {
        let Some(gateway) = self.gateway() else {
            return;
        };
        if !self.fetching.insert(id) {
            return;
        }
        let plain = relayed_stream(id, &[]);
        cx.dial(Exchange::Fetch(id), gateway, plain, cx.config.profile.tcp_timeout);
    }

    /// A relayed stream was fetched, or could not be. Returns its sender and its message.
    pub fn fetched<'a>(
        &mut self,
        id: u64,
        reply: Option<&StreamMessage<'a>>,
    ) -> Option<(SocketAddr, StreamId, &'a [u8])> {
        self.fetching.remove(&id);
        let Some(&StreamMessage::User(bytes)) = reply else {
            debug!(target: "memberlist", "Failed to fetch a relayed stream from the gateway");
            return None;
        };
        let Some(Ok(GuestMessage::Parcel(relayed))) = GuestMessage::decode(bytes) else {
            return None;
        };
        let from = RawAddr::from_bytes(relayed.addr)?.socket(relayed.port);
        let stream = StreamId(id | RELAYED);
        (!relayed.message.is_empty()).then_some((from, stream, relayed.message))
    }

    /// If the reply is for a stream that was relayed: the exchange that brings it back.
    pub fn send_back(
        &self,
        questions: &mut Questions,
        stream: StreamId,
        reply: &[u8],
    ) -> Option<(ExchangeId, SocketAddr, Vec<u8>)> {
        if stream.0 & RELAYED == 0 {
            return None;
        }
        let gateway = self.gateway()?;
        let id = questions.open_exchange(Exchange::UserMessage(gateway));
        Some((id, gateway, relayed_stream(stream.0 & !RELAYED, reply)))
    }
}

fn describe(allocation: &Allocation) -> (SocketAddr, bool) {
    (allocation.gateway(), allocation.tunnel().is_open())
}

/// The time between two probes of this node, each of which brings a packet.
fn interval(cx: &Context<'_>) -> Duration {
    match cx.config.profile.probe_interval {
        Duration::ZERO => REFRESH_INTERVAL,
        interval => interval.max(RETRY),
    }
}

/// A relayed stream as the message of a stream.
fn relayed_stream(id: u64, message: &[u8]) -> Vec<u8> {
    let relayed = Parcel {
        id,
        message,
        ..Parcel::default()
    };
    let inner = encoded(|out| relayed.encode(out));
    encoded(|out| StreamMessage::User(&inner).encode(out))
}
