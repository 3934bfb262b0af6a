//! The host's own addresses, and which of them this node may announce.

use std::net::{IpAddr, SocketAddr};

use crate::addr::{RawAddr, is_private};
use crate::swim::Context;
use crate::swim::path::client::Home;
use crate::time::Time;

/// The number of local addresses in one test. Each costs every asked gateway a connection.
const TESTED_MAX: usize = 3;

/// An address of this host at which the node's sockets receive.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LocalAddress {
    /// The address.
    pub ip: IpAddr,
    /// The name of its network interface.
    pub interface: String,
    /// True if it is the source address of the route that the endpoint has last asked about.
    pub is_routed: bool,
}

impl LocalAddress {
    /// An address that is not the source of the route.
    pub fn new(ip: IpAddr, interface: impl Into<String>) -> LocalAddress {
        LocalAddress {
            ip,
            interface: interface.into(),
            is_routed: false,
        }
    }

    /// Sets [`LocalAddress::is_routed`].
    #[must_use]
    pub fn routed(self, is_routed: bool) -> LocalAddress {
        LocalAddress { is_routed, ..self }
    }
}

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
        (self.list, self.is_encrypted) = (Some(list), is_encrypted);
        self.locate(now);
        has_changed
    }

    /// Chooses another address.
    pub fn choose(&mut self, now: Time, home: Home) {
        (self.own, self.interface, self.vanished) = (Some(home), None, None);
        self.locate(now);
    }

    fn locate(&mut self, now: Time) {
        let (Some(list), Some(own)) = (&self.list, self.own_ip()) else {
            return;
        };
        if let Some(local) = list.iter().find(|local| local.ip == own) {
            (self.interface, self.vanished) = (Some(local.interface.clone()), None);
        } else {
            self.vanished.get_or_insert(now);
            self.stays_private |= is_private(own);
        }
    }

    /// Notes that members have reached the chosen address.
    pub fn note_proof(&mut self) {
        self.stays_private |= self.own_ip().is_some_and(is_private);
    }

    /// Notes a peer whose route matters. With `is_seed`, this node joins the peer.
    pub fn aim_at(&mut self, peer: SocketAddr, is_seed: bool) {
        self.target = Some(peer);
        self.has_seed |= is_seed;
    }

    /// The peer for whose route the caller must report the source address.
    pub fn target(&self) -> Option<SocketAddr> {
        self.target.filter(|_| self.list.is_some())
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

    /// Returns true if the interface of the vanished address has another one, as after a new DHCP lease.
    pub fn is_replaced(&self) -> bool {
        let is_successor = |local: &LocalAddress| {
            let is_same_family = self
                .own_ip()
                .is_some_and(|own| own.is_ipv4() == local.ip.is_ipv4());
            is_same_family && Some(&local.interface) == self.interface.as_ref()
        };
        self.vanished.is_some() && self.eligible().any(is_successor)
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
        is_private(local.ip) || local.is_routed && may_go_public || Some(local.ip) == self.own_ip()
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
        let private = self.all().iter().find(|local| is_private(local.ip));
        // The route to a private seed leads through a public address until the VPN is up.
        let is_public_seed = self.target.is_some_and(|seed| !is_private(seed.ip()));
        let public = || self.routed().filter(|_| is_public_seed);
        private.and_then(|local| self.home(local)).or_else(public)
    }

    /// The source address of the route, if it may be announced.
    pub fn routed(&self) -> Option<Home> {
        self.home(self.eligible().find(|local| local.is_routed)?)
    }

    /// The address for the tag of a guest whose chosen address has vanished.
    pub fn for_guest(&self) -> Option<Home> {
        let routed = self.all().iter().find(|local| local.is_routed);
        let private = |local: &&LocalAddress| is_private(local.ip);
        let local = routed.filter(private).or_else(|| self.all().iter().find(private));
        self.home(local?)
    }

    /// The addresses to test, best first: the chosen one, the source of the route, then the others.
    pub fn to_test(&self) -> Vec<Home> {
        let own = self.own.filter(|_| self.vanished.is_none());
        let others = self.eligible().filter_map(|local| self.home(local));
        let mut homes = Vec::new();
        for home in own.into_iter().chain(self.routed()).chain(others) {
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

    /// Members compare the bytes of addresses, so a new address keeps the form of the configured one.
    fn home(&self, local: &LocalAddress) -> Option<Home> {
        let (own, port) = self.own?;
        Some(match own {
            RawAddr::V4(_) => (local.ip.into(), port),
            RawAddr::V16(_) => (RawAddr::mapped(local.ip), port),
        })
    }
}
