//! The host's own addresses, and which of them this node may announce.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::first_choice::FirstChoice;
use super::local_address::LocalAddress;
use crate::addr::{RawAddr, is_private};
use crate::swim::Context;
use crate::swim::path::client::Home;
use crate::time::Time;

/// The number of local addresses in one test. Each costs every asked gateway a connection.
const TESTED_MAX: usize = 3;

/// A running node leaves an address only after it has failed for this long.
pub const GRACE: Duration = Duration::from_secs(10);

/// The local addresses, and the one that this node has chosen.
#[derive(Debug, Default)]
pub struct Candidates {
    /// In the caller's order of preference. `None` if the address is configured and cannot be replaced.
    list: Option<Vec<LocalAddress>>,
    /// The chosen address. A guest shows it only in its tag.
    own: Option<Home>,
    /// The interface on which that address was last seen.
    interface: Option<String>,
    vanished: Option<Time>,
    first: FirstChoice,
    /// The address of the sockets, if they are bound to one address of an interface. Then `list` has only that one.
    socket: Option<IpAddr>,
    /// The peer whose route matters.
    target: Option<SocketAddr>,
    is_encrypted: bool,
    has_seed: bool,
    /// True once a private address has worked or vanished. A dropped VPN must not move gossip onto the internet.
    stays_private: bool,
}

impl Candidates {
    /// Notes the configured address, before the first move overwrites it.
    pub fn begin(&mut self, cx: &Context<'_>) {
        self.own
            .get_or_insert((cx.config.facts.addr, cx.config.facts.port));
    }

    /// Takes the current addresses. Returns true if one has appeared or vanished.
    pub fn update(&mut self, now: Time, list: Vec<LocalAddress>, is_encrypted: bool) -> bool {
        let is_same = |old: &[LocalAddress]| {
            old.len() == list.len() && old.iter().all(|old| list.iter().any(|new| new.ip == old.ip))
        };
        let has_changed = self.list.as_deref().is_some_and(|old| !is_same(old));
        self.list = Some(list);
        self.is_encrypted = is_encrypted;
        if let (Some(list), None) = (&self.list, self.socket) {
            let best = self.preferred().cloned();
            self.first.update(now, list, best.as_ref());
        }
        self.locate(now);
        has_changed
    }

    /// Takes the addresses of the interface to which the sockets are confined, and returns the one to bind them to. Nothing
    /// can test an address without sockets, so they leave only one that is gone, and go back at once.
    pub fn choose_socket(&mut self, now: Time, list: &[LocalAddress], bound: IpAddr) -> Option<IpAddr> {
        if self.socket.replace(bound).is_none() {
            self.first = FirstChoice::default();
        }
        self.first.update(now, list, list.first());
        let is_allowed =
            |local: &&LocalAddress| !self.is_listed() || !self.stays_private || is_private(local.ip);
        let current = list.iter().find(|local| local.ip == bound);
        // The fallback is tested in the rest of the grace period.
        let is_due = self
            .first
            .vanished()
            .is_some_and(|since| since + GRACE / 2 <= now);
        let fallback = list
            .iter()
            .filter(is_allowed)
            .find(|local| local.is_routed && is_due);
        let chosen = self.first.present().filter(is_allowed).or(current).or(fallback)?;
        self.socket = Some(chosen.ip);
        self.socket
    }

    /// Chooses another address.
    pub fn choose(&mut self, now: Time, home: Home) {
        self.own = Some(home);
        self.interface = None;
        self.vanished = None;
        self.locate(now);
    }

    fn locate(&mut self, now: Time) {
        let (Some(list), Some(own)) = (&self.list, self.own_ip()) else {
            return;
        };
        if let Some(local) = list.iter().find(|local| local.ip == own) {
            self.interface = Some(local.interface.clone());
            self.vanished = None;
        } else {
            self.vanished.get_or_insert(now);
            let is_lost = !self.first.is_on_host(own) && self.fallback_from().is_none();
            self.stays_private |= is_private(own) && is_lost;
        }
    }

    /// Notes that members have reached the chosen address.
    pub fn note_proof(&mut self) {
        self.stays_private |= self.own_ip().is_some_and(is_private);
        if let Some(ip) = self.socket.or(self.own_ip()) {
            self.first.note_proof(ip, self.target().is_some());
        }
    }

    /// Notes a peer whose route matters. With `is_seed`, this node joins the peer.
    pub fn aim_at(&mut self, peer: SocketAddr, is_seed: bool) {
        self.target = Some(peer);
        self.has_seed |= is_seed;
    }

    /// The peer for whose route the caller must report the source address.
    pub fn target(&self) -> Option<SocketAddr> {
        if self.list.is_some() { self.target } else { None }
    }

    pub fn own(&self) -> Option<Home> {
        self.own
    }

    fn own_ip(&self) -> Option<IpAddr> {
        self.own.map(|(addr, _)| addr.ip())
    }

    pub fn interface(&self) -> Option<&str> {
        self.interface.as_deref()
    }

    /// The time since which the host lacks the chosen address.
    pub fn vanished(&self) -> Option<Time> {
        self.vanished
    }

    /// Returns true if the chosen address has vanished, and a new lease or the first choice can take over.
    pub fn is_replaced(&self) -> bool {
        let (Some(vanished), Some(ip), Some(name)) = (self.vanished, self.own_ip(), self.interface()) else {
            return false;
        };
        let newcomer = self.first.newcomer(&LocalAddress::new(ip, name), vanished);
        self.way_back().is_some()
            || self
                .eligible()
                .any(|local| Some(local.ip) == newcomer.map(|new| new.ip))
    }

    /// The first choice, if the chosen address is another one.
    pub fn fallback_from(&self) -> Option<IpAddr> {
        self.first.settled().filter(|first| Some(*first) != self.own_ip())
    }

    /// The first choice, if the host has it and may announce it.
    fn first_choice(&self) -> Option<Home> {
        let first = self.first.present()?;
        self.home(self.eligible().find(|local| local.ip == first.ip)?)
    }

    /// A better address than the chosen one: the first choice, or while that is gone, the one with which a node would start.
    pub fn way_back(&self) -> Option<Home> {
        let is_on_fallback = self.vanished.is_none() && self.fallback_from().is_some();
        let stand_in = || {
            self.home(
                self.preferred()
                    .filter(|local| local.is_routed && is_on_fallback)?,
            )
        };
        self.first_choice()
            .or_else(stand_in)
            .filter(|better| Some(*better) != self.own)
    }

    /// Returns true if the caller reports the host's addresses.
    pub fn is_listed(&self) -> bool {
        self.list.is_some()
    }

    pub fn has_choice(&self) -> bool {
        self.all().len() > 1
    }

    /// Returns true if this node's own sockets are at this address.
    pub fn is_own(&self, addr: SocketAddr) -> bool {
        self.is_on_host(addr) && self.own.is_some_and(|(_, port)| port == addr.port())
    }

    /// Returns true for any port of this host.
    pub fn is_on_host(&self, addr: SocketAddr) -> bool {
        self.own_ip() == Some(addr.ip()) || self.all().iter().any(|local| local.ip == addr.ip())
    }

    fn all(&self) -> &[LocalAddress] {
        self.list.as_deref().unwrap_or_default()
    }

    fn may_announce(&self, local: &LocalAddress) -> bool {
        let may_go_public = self.is_encrypted && self.has_seed && !self.stays_private;
        let has_worked = Some(local.ip) == self.first.settled() && !self.stays_private;
        is_private(local.ip)
            || local.is_routed && may_go_public
            || has_worked
            || Some(local.ip) == self.own_ip()
    }

    fn eligible(&self) -> impl Iterator<Item = &LocalAddress> {
        self.all().iter().filter(|local| self.may_announce(local))
    }

    /// The public address that only `-advertise` can choose, if the route leads through one.
    pub fn forbidden(&self) -> Option<IpAddr> {
        let mut routed = self.all().iter().filter(|local| local.is_routed);
        routed
            .find(|local| !self.may_announce(local))
            .map(|local| local.ip)
    }

    /// The address to announce while nobody can test it.
    pub fn untested(&self) -> Option<Home> {
        self.first_choice().or_else(|| self.home(self.preferred()?))
    }

    /// The address with which a node starts.
    fn preferred(&self) -> Option<&LocalAddress> {
        let private = self.all().iter().find(|local| is_private(local.ip));
        // The route to a private seed leads through a public address until the VPN is up.
        let is_public_seed = self.target.is_some_and(|seed| !is_private(seed.ip()));
        private.or_else(|| self.eligible().find(|local| local.is_routed && is_public_seed))
    }

    /// The source address of the route, if it may be announced.
    pub fn routed(&self) -> Option<Home> {
        self.home(self.eligible().find(|local| local.is_routed)?)
    }

    /// A better address for the tag of a guest than the chosen one.
    pub fn for_guest(&self) -> Option<Home> {
        if self.vanished.is_none() {
            return self.way_back();
        }
        let routed = self.all().iter().find(|local| local.is_routed);
        let private = |local: &&LocalAddress| is_private(local.ip);
        let local = routed.filter(private).or_else(|| self.all().iter().find(private));
        self.home(local?)
    }

    /// The addresses to test, best first: the first choice, the chosen one, the source of the route, then the others.
    pub fn to_test(&self) -> Vec<Home> {
        let own = if self.vanished.is_none() { self.own } else { None };
        let others = self.eligible().filter_map(|local| self.home(local));
        let mut homes = Vec::new();
        for home in [self.way_back(), own, self.routed()]
            .into_iter()
            .flatten()
            .chain(others)
        {
            if homes.len() < TESTED_MAX && !homes.contains(&home) {
                homes.push(home);
            }
        }
        homes
    }

    /// Returns true if packets to the peer leave from another local address than this one.
    pub fn is_off_route(&self, ip: IpAddr) -> bool {
        self.all().iter().any(|local| local.is_routed && local.ip != ip)
    }

    pub fn has_route(&self) -> bool {
        self.all().iter().any(|local| local.is_routed)
    }

    /// Returns true if no address has worked yet, and the chosen one is not the source of the route.
    pub fn is_unproven_off_route(&self) -> bool {
        self.first.settled().is_none() && self.own_ip().is_some_and(|own| self.is_off_route(own))
    }

    /// Members compare the bytes of addresses, so a new address keeps the form of the configured one.
    fn home(&self, local: &LocalAddress) -> Option<Home> {
        let (own, port) = self.own?;
        Some(match own {
            RawAddr::V4(_) => (local.ip.into(), port),
            RawAddr::V16(_) => (RawAddr::mapped(local.ip), port),
        })
    }
}
