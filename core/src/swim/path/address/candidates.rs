//! The host's own addresses, and which of them this node may announce.
//!
//! An [`AnnouncedAddr`] is an IP address with a port.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::first_choice::FirstChoice;
use super::local_address::LocalAddress;
use crate::addr::{RawAddr, is_private};
use crate::swim::Context;
use crate::swim::path::guest::AnnouncedAddr;
use crate::time::Time;

/// The maximum number of local addresses in one connectivity check. Each costs every asked gateway a
/// connection.
const TESTED_ADDRESSES_MAX: usize = 3;

/// A running node leaves an address only after it has failed for this long.
pub const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// The local addresses, and the one that this node has chosen.
#[derive(Debug, Default)]
pub struct Candidates {
    /// The host's addresses in the caller's order of preference. `None` if the address is configured and
    /// fixed.
    host_addresses: Option<Vec<LocalAddress>>,
    /// The chosen local address. A guest, which announces a gateway's port, shows it only in its tag.
    chosen: Option<AnnouncedAddr>,
    /// The interface on which the chosen address was last seen.
    interface: Option<String>,
    /// Since when the host has lacked the chosen address.
    vanished_at: Option<Time>,
    first_choice: FirstChoice,
    /// The address to which the sockets are bound, if they are confined to one interface. Then
    /// `host_addresses` has only that address.
    bound_ip: Option<IpAddr>,
    /// The address to which the sockets are bound, if it is a wildcard.
    wildcard: Option<SocketAddr>,
    /// The peer whose route decides which address is the routed one.
    route_target: Option<SocketAddr>,
    is_encrypted: bool,
    has_seed: bool,
    /// True once a private address has worked or vanished. A dropped VPN must not move gossip onto the internet.
    requires_private_address: bool,
}

impl Candidates {
    /// Records the configured address as the chosen one, unless one is chosen. Call this before the first
    /// move overwrites the configuration.
    pub fn init_from_config(&mut self, cx: &Context<'_>) {
        self.chosen
            .get_or_insert((cx.config.facts.addr, cx.config.facts.port));
    }

    /// Replaces the list of the host's addresses. Returns true if one has appeared or vanished.
    pub fn update(&mut self, now: Time, list: Vec<LocalAddress>, is_encrypted: bool) -> bool {
        let is_same = |old: &[LocalAddress]| {
            old.len() == list.len() && old.iter().all(|old| list.iter().any(|new| new.ip == old.ip))
        };
        let has_changed = self.host_addresses.as_deref().is_some_and(|old| !is_same(old));
        self.host_addresses = Some(list);
        self.is_encrypted = is_encrypted;
        if let (Some(list), None) = (&self.host_addresses, self.bound_ip) {
            let best = self.startup_address().cloned();
            self.first_choice.update(now, list, best.as_ref());
        }
        self.locate_chosen_address(now);
        has_changed
    }

    /// Returns the address to bind to, given the addresses of the interface to which the sockets are
    /// confined. An address cannot be tested without sockets, so they leave an address only when it is gone,
    /// and return to the first choice at once.
    pub fn choose_socket(&mut self, now: Time, list: &[LocalAddress], bound: IpAddr) -> Option<IpAddr> {
        if self.bound_ip.replace(bound).is_none() {
            self.first_choice = FirstChoice::default();
        }
        self.first_choice.update(now, list, list.first());

        let is_allowed = |local: &&LocalAddress| {
            !self.has_address_list() || !self.requires_private_address || is_private(local.ip)
        };
        let current = list.iter().find(|local| local.ip == bound);
        // Rebind after half of the grace period, which leaves the other half for testing the fallback.
        let is_due = self
            .first_choice
            .vanished_at()
            .is_some_and(|since| since + FAILOVER_GRACE / 2 <= now);
        let fallback = list
            .iter()
            .filter(is_allowed)
            .find(|local| local.is_routed && is_due);

        let chosen = self
            .first_choice
            .best_available()
            .filter(is_allowed)
            .or(current)
            .or(fallback)?;
        self.bound_ip = Some(chosen.ip);
        self.bound_ip
    }

    /// Makes `home` the chosen address.
    pub fn choose(&mut self, now: Time, home: AnnouncedAddr) {
        self.chosen = Some(home);
        self.interface = None;
        self.vanished_at = None;
        self.locate_chosen_address(now);
    }

    /// Looks up the chosen address among the host's addresses, and records its interface or that it has
    /// vanished.
    fn locate_chosen_address(&mut self, now: Time) {
        let (Some(list), Some(own)) = (&self.host_addresses, self.chosen_ip()) else {
            return;
        };
        if let Some(local) = list.iter().find(|local| local.ip == own) {
            self.interface = Some(local.interface.clone());
            self.vanished_at = None;
        } else {
            self.vanished_at.get_or_insert(now);
            let is_lost = !self.first_choice.is_on_host(own) && self.fallback_from().is_none();
            self.requires_private_address |= is_private(own) && is_lost;
        }
    }

    /// Records that members have reached the chosen address, which may make it the first choice.
    pub fn note_address_reached(&mut self) {
        self.requires_private_address |= self.chosen_ip().is_some_and(is_private);
        if let Some(ip) = self.bound_ip.or(self.chosen_ip()) {
            self.first_choice
                .note_address_reached(ip, self.route_target().is_some());
        }
    }

    /// Sets the peer whose route decides which address is the routed one. `is_seed` is true for a join
    /// target.
    pub fn set_route_target(&mut self, peer: SocketAddr, is_seed: bool) {
        self.route_target = Some(peer);
        self.has_seed |= is_seed;
    }

    /// The peer to which the caller must look up the route, and report the route's source address.
    pub fn route_target(&self) -> Option<SocketAddr> {
        if self.host_addresses.is_some() {
            self.route_target
        } else {
            None
        }
    }

    pub fn chosen(&self) -> Option<AnnouncedAddr> {
        self.chosen
    }

    fn chosen_ip(&self) -> Option<IpAddr> {
        self.chosen.map(|(addr, _)| addr.ip())
    }

    pub fn interface(&self) -> Option<&str> {
        self.interface.as_deref()
    }

    /// The time since which the host lacks the chosen address.
    pub fn vanished_at(&self) -> Option<Time> {
        self.vanished_at
    }

    /// Returns true if the chosen address has vanished, and a new DHCP lease or the first choice can take
    /// over.
    pub fn has_replacement_address(&self) -> bool {
        let (Some(vanished), Some(ip), Some(name)) = (self.vanished_at, self.chosen_ip(), self.interface())
        else {
            return false;
        };
        let newcomer = self
            .first_choice
            .replacement_for(&LocalAddress::new(ip, name), vanished);
        self.better_address().is_some()
            || self
                .announceable_addresses()
                .any(|local| Some(local.ip) == newcomer.map(|new| new.ip))
    }

    /// The first choice, if the chosen address is another one.
    pub fn fallback_from(&self) -> Option<IpAddr> {
        self.first_choice
            .settled_ip()
            .filter(|first| Some(*first) != self.chosen_ip())
    }

    /// The first choice, if the host has it and may announce it.
    fn available_first_choice(&self) -> Option<AnnouncedAddr> {
        let first = self.first_choice.best_available()?;
        self.with_gossip_port(self.announceable_addresses().find(|local| local.ip == first.ip)?)
    }

    /// A better address than the chosen one: the first choice or, while that is gone, the routed address with
    /// which the node would start now.
    pub fn better_address(&self) -> Option<AnnouncedAddr> {
        let is_on_fallback = self.vanished_at.is_none() && self.fallback_from().is_some();
        let stand_in = || {
            self.with_gossip_port(
                self.startup_address()
                    .filter(|local| local.is_routed && is_on_fallback)?,
            )
        };
        self.available_first_choice()
            .or_else(stand_in)
            .filter(|better| Some(*better) != self.chosen)
    }

    /// Returns true if the caller reports the host's addresses.
    pub fn has_address_list(&self) -> bool {
        self.host_addresses.is_some()
    }

    pub fn has_several_addresses(&self) -> bool {
        self.host_addresses().len() > 1
    }

    pub fn set_bind_address(&mut self, bound: SocketAddr) {
        self.wildcard = bound.ip().is_unspecified().then_some(bound);
    }

    /// Returns true if this node's own sockets are at this address.
    pub fn is_own_socket(&self, addr: SocketAddr) -> bool {
        let ip = addr.ip().to_canonical();
        // Without a wildcard, another agent may have the same port at another loopback address.
        if let Some(wildcard) = self.wildcard
            && ip.is_loopback()
            && addr.port() == wildcard.port()
        {
            return ip.is_ipv4() || wildcard.is_ipv6();
        }
        self.is_on_host(addr) && self.chosen.is_some_and(|(_, port)| port == addr.port())
    }

    /// Returns true if the IP address belongs to this host, whatever the port.
    pub fn is_on_host(&self, addr: SocketAddr) -> bool {
        self.chosen_ip() == Some(addr.ip()) || self.host_addresses().iter().any(|local| local.ip == addr.ip())
    }

    fn host_addresses(&self) -> &[LocalAddress] {
        self.host_addresses.as_deref().unwrap_or_default()
    }

    /// Returns true if this node may announce `local`: a private address, or the chosen one. Unless
    /// `requires_private_address` is set, it may also announce a public address that is the first choice or,
    /// with encryption and a seed, the routed address.
    fn may_announce(&self, local: &LocalAddress) -> bool {
        let may_go_public = self.is_encrypted && self.has_seed && !self.requires_private_address;
        let has_worked = Some(local.ip) == self.first_choice.settled_ip() && !self.requires_private_address;
        is_private(local.ip)
            || local.is_routed && may_go_public
            || has_worked
            || Some(local.ip) == self.chosen_ip()
    }

    fn announceable_addresses(&self) -> impl Iterator<Item = &LocalAddress> {
        self.host_addresses()
            .iter()
            .filter(|local| self.may_announce(local))
    }

    /// The routed address, if it is a public one that this node may not announce without `-advertise`.
    pub fn forbidden_public_ip(&self) -> Option<IpAddr> {
        let mut routed = self.host_addresses().iter().filter(|local| local.is_routed);
        routed
            .find(|local| !self.may_announce(local))
            .map(|local| local.ip)
    }

    /// The address to announce while no member can test one.
    pub fn best_untested_address(&self) -> Option<AnnouncedAddr> {
        self.available_first_choice()
            .or_else(|| self.with_gossip_port(self.startup_address()?))
    }

    /// The address with which the node would start now: the first private one, else the source address of the
    /// route to a public seed.
    fn startup_address(&self) -> Option<&LocalAddress> {
        let private = self.host_addresses().iter().find(|local| is_private(local.ip));
        // The route to a private seed leads through a public address until the VPN is up.
        let is_public_seed = self.route_target.is_some_and(|seed| !is_private(seed.ip()));
        private.or_else(|| {
            self.announceable_addresses()
                .find(|local| local.is_routed && is_public_seed)
        })
    }

    /// The source address of the route to the cluster, if it may be announced.
    pub fn route_source_address(&self) -> Option<AnnouncedAddr> {
        self.with_gossip_port(self.announceable_addresses().find(|local| local.is_routed)?)
    }

    /// The address that a guest should switch to in its tag, if there is a better one than the chosen one.
    pub fn better_guest_tag_address(&self) -> Option<AnnouncedAddr> {
        if self.vanished_at.is_none() {
            return self.better_address();
        }
        let routed = self.host_addresses().iter().find(|local| local.is_routed);
        let private = |local: &&LocalAddress| is_private(local.ip);
        let local = routed
            .filter(private)
            .or_else(|| self.host_addresses().iter().find(private));
        self.with_gossip_port(local?)
    }

    /// The addresses to test, best first: the first choice, the chosen one, the source of the route, then the others.
    pub fn addresses_to_test(&self) -> Vec<AnnouncedAddr> {
        let own = if self.vanished_at.is_none() {
            self.chosen
        } else {
            None
        };
        let others = self
            .announceable_addresses()
            .filter_map(|local| self.with_gossip_port(local));

        let mut homes = Vec::new();
        for home in [self.better_address(), own, self.route_source_address()]
            .into_iter()
            .flatten()
            .chain(others)
        {
            if homes.len() < TESTED_ADDRESSES_MAX && !homes.contains(&home) {
                homes.push(home);
            }
        }
        homes
    }

    /// Returns true if packets to the cluster leave from another local address than `ip`.
    pub fn is_off_route(&self, ip: IpAddr) -> bool {
        self.host_addresses()
            .iter()
            .any(|local| local.is_routed && local.ip != ip)
    }

    pub fn has_route(&self) -> bool {
        self.host_addresses().iter().any(|local| local.is_routed)
    }

    /// Returns true if no address has worked yet, and the chosen one is not the source of the route.
    pub fn is_unproven_off_route(&self) -> bool {
        self.first_choice.settled_ip().is_none() && self.chosen_ip().is_some_and(|own| self.is_off_route(own))
    }

    /// Combines a local IP address with the gossip port. Members compare addresses byte by byte, so the
    /// result has the same encoding (4 or 16 bytes) as the configured address.
    fn with_gossip_port(&self, local: &LocalAddress) -> Option<AnnouncedAddr> {
        let (own, port) = self.chosen?;
        Some(match own {
            RawAddr::V4(_) => (local.ip.into(), port),
            RawAddr::V16(_) => (RawAddr::mapped(local.ip), port),
        })
    }
}
