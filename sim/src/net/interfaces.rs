//! The network interfaces of hosts. Each host has a main address, which is the source of all its routes. It can lose that
//! address, and it can have further ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::Net;
use crate::HostId;
use fyrd_core::node::LocalAddress;

/// The interfaces of the hosts that have more than a main address on `eth0`.
pub(super) type Interfaces = BTreeMap<HostId, HostInterfaces>;

#[derive(Debug, Default)]
pub(crate) struct HostInterfaces {
    /// The interface of the main address, if it is not `eth0`.
    pub main: Option<&'static str>,
    pub is_offline: bool,
    pub extra: Vec<SecondaryAddress>,
    /// The only address at which the agent receives, if it runs with `-iface=eth0`.
    pub bound: Option<IpAddr>,
}

/// A secondary address of a host.
#[derive(Debug)]
pub(crate) struct SecondaryAddress {
    pub ip: IpAddr,
    pub name: &'static str,
    pub reachable_from: ReachableFrom,
    /// True if an agent prefers it to the main address.
    pub is_preferred: bool,
}

/// The other hosts that reach an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReachableFrom {
    /// No other host, as on a container bridge.
    Nobody,
    /// Those in the same second network, or with IPv6.
    Peers,
    All,
}

impl Net {
    pub(crate) fn interfaces_mut(&mut self, id: HostId) -> &mut HostInterfaces {
        self.interfaces.entry(id).or_default()
    }

    fn extra(&self, id: HostId) -> impl Iterator<Item = &SecondaryAddress> + Clone {
        self.interfaces.get(&id).into_iter().flat_map(|host| &host.extra)
    }

    pub(crate) fn has_main_address(&self, id: HostId) -> bool {
        self.interfaces.get(&id).is_none_or(|host| !host.is_offline)
    }

    /// Returns true if packets to the main address reach the host.
    pub(crate) fn is_main_open(&self, id: HostId) -> bool {
        self.has_main_address(id) && !self.links.is_main_address_closed(id)
    }

    pub(crate) fn bound(&self, id: HostId) -> Option<IpAddr> {
        self.interfaces.get(&id)?.bound
    }

    /// The source address of a host's packets, or `None` if it has no route.
    pub(crate) fn routed(&self, id: HostId) -> Option<IpAddr> {
        let other = || {
            self.extra(id)
                .find(|extra| extra.reachable_from == ReachableFrom::All)
        };
        let main = self.has_main_address(id).then(|| self.addr(id).ip());
        main.or_else(|| other().map(|extra| extra.ip))
    }

    /// Returns true if packets to this address reach the host's agent. With `-iface`, its sockets move before it has tested
    /// and announced the new address.
    #[cfg(feature = "campaign")]
    pub(crate) fn listens_at(&self, id: HostId, ip: IpAddr) -> bool {
        self.is_routable(id, ip) && self.bound(id).is_none_or(|bound| bound == ip)
    }

    /// Returns true if the network routes this address to the host from everywhere.
    pub(crate) fn is_routable(&self, id: HostId, ip: IpAddr) -> bool {
        let mut routable = self
            .extra(id)
            .filter(|extra| extra.reachable_from == ReachableFrom::All);
        self.is_main_open(id) && self.addr(id).ip() == ip || routable.any(|extra| extra.ip == ip)
    }

    /// Returns true if packets can leave from this address. Those from a container bridge are masqueraded.
    pub(super) fn is_source(&self, id: HostId, ip: IpAddr) -> bool {
        let mut sources = self
            .extra(id)
            .filter(|extra| extra.reachable_from != ReachableFrom::Nobody);
        self.routed(id) == Some(ip) || sources.any(|extra| extra.ip == ip)
    }

    /// The address of `from` in a second network that both hosts are in, and that carries the family of `to`.
    pub(super) fn shared_network(&self, from: HostId, host: HostId, to: IpAddr) -> Option<IpAddr> {
        let fits = |extra: &&SecondaryAddress| {
            extra.reachable_from == ReachableFrom::Peers && extra.ip.is_ipv4() == to.is_ipv4()
        };
        self.extra(host).find(fits)?;
        self.extra(from).find(fits).map(|extra| extra.ip)
    }

    /// The host that `from` reaches at one of the further addresses.
    pub(super) fn owner_of_secondary(&self, from: HostId, to: SocketAddr) -> Option<HostId> {
        let has = |id: HostId| {
            let mut extra = self.extra(id).filter(|extra| extra.ip == to.ip());
            extra.any(|extra| match extra.reachable_from {
                ReachableFrom::Nobody => id == from,
                ReachableFrom::Peers => self.shared_network(from, id, to.ip()).is_some(),
                ReachableFrom::All => true,
            })
        };
        let mut hosts = self.interfaces.keys().copied();
        hosts.find(|&id| has(id) && self.addr(id).port() == to.port())
    }

    /// The main address, whether or not the host has it now.
    pub(crate) fn main_address(&self, id: HostId) -> LocalAddress {
        let name = self.interfaces.get(&id).and_then(|host| host.main);
        LocalAddress::new(self.addr(id).ip(), name.unwrap_or("eth0"))
    }

    /// All addresses of a host, in the order of an agent's preference.
    fn all_addresses(&self, id: HostId) -> impl Iterator<Item = LocalAddress> {
        let extra = |is_preferred| {
            let extra = self
                .extra(id)
                .filter(move |extra| extra.is_preferred == is_preferred);
            extra.map(|extra| LocalAddress::new(extra.ip, extra.name))
        };
        let main = self.has_main_address(id).then(|| self.main_address(id));
        extra(true).chain(main).chain(extra(false))
    }

    /// The addresses of `eth0`, as an agent with `-iface` sees them. The seeds use IPv4.
    pub(crate) fn interface_addresses(&self, id: HostId) -> Vec<LocalAddress> {
        let own = self.all_addresses(id).filter(|local| local.interface == "eth0");
        own.map(|local| local.clone().routed(local.ip.is_ipv4()))
            .collect()
    }

    /// The addresses at which a host's agent receives.
    pub(crate) fn local_addresses(&self, id: HostId) -> Vec<LocalAddress> {
        let bound = self.bound(id);
        let open = self
            .all_addresses(id)
            .filter(|local| bound.is_none_or(|ip| ip == local.ip));
        let is_routed = |ip| bound.is_some() || Some(ip) == self.routed(id);
        open.map(|local| local.clone().routed(is_routed(local.ip)))
            .collect()
    }
}
