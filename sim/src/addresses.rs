//! Changes of a host's addresses while its agent runs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::net::interfaces::{ReachableFrom, SecondaryAddress};
use crate::{HostId, World};

/// A secondary address, which an agent ranks below the main one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fallback {
    /// A floating address on `eth0`, which all hosts reach.
    Floating,
    /// An address on `eth1`, which only the hosts in the same second network reach.
    SecondNetwork,
    /// An IPv6 address on `eth0`, which only hosts with IPv6 reach.
    Ipv6,
    /// Docker's bridge, which has the same address on every host.
    Bridge,
}

impl World {
    /// Gives a host a new main address on this interface, as DHCP or a VPN does. Nothing answers at the old one any more.
    pub fn renumber(&mut self, id: HostId, interface: &'static str) {
        self.hosts[id.0].config.addr = self.net.lease(id).into();
        self.net.interfaces_mut(id).main = Some(interface);
        self.set_online(id, true);
    }

    /// Takes a host's main address away, or gives it back.
    pub fn set_online(&mut self, id: HostId, is_online: bool) {
        self.net.interfaces_mut(id).is_offline = !is_online;
        self.hosts[id.0].report_addresses(&mut self.net);
    }

    /// Adds an address that the host's agent prefers to the main one. Other hosts reach it only if `is_routable`.
    pub fn add_address(&mut self, id: HostId, ip: IpAddr, name: &'static str, is_routable: bool) {
        let reachable_from = if is_routable {
            ReachableFrom::All
        } else {
            ReachableFrom::Nobody
        };
        self.add_secondary(
            id,
            SecondaryAddress {
                ip,
                name,
                reachable_from,
                is_preferred: true,
            },
        );
    }

    /// Adds a secondary address of this kind to a host, and returns it.
    #[doc(hidden)]
    pub fn add_fallback(&mut self, id: HostId, kind: Fallback) -> IpAddr {
        let number = id.0 as u16 + 1;
        let v4 = |network: u32| IpAddr::from(Ipv4Addr::from(network + u32::from(number)));
        let (ip, name, reachable_from) = match kind {
            Fallback::Floating => (v4(0xac14_0000), "eth0", ReachableFrom::All),
            Fallback::SecondNetwork => (v4(0xac15_0000), "eth1", ReachableFrom::Peers),
            Fallback::Ipv6 => (
                Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number).into(),
                "eth0",
                ReachableFrom::Peers,
            ),
            Fallback::Bridge => ([172, 17, 0, 1].into(), "docker0", ReachableFrom::Nobody),
        };

        self.add_secondary(
            id,
            SecondaryAddress {
                ip,
                name,
                reachable_from,
                is_preferred: false,
            },
        );
        ip
    }

    fn add_secondary(&mut self, id: HostId, extra: SecondaryAddress) {
        self.net.interfaces_mut(id).extra.push(extra);
        self.hosts[id.0].report_addresses(&mut self.net);
    }

    /// Configures a stopped host's agent with `-iface=eth0`.
    #[doc(hidden)]
    pub fn bind_to_interface(&mut self, id: HostId) {
        let first = self.net.interface_addresses(id).first().map(|local| local.ip);
        self.net.interfaces_mut(id).bound = first.or(Some(Ipv4Addr::LOCALHOST.into()));
    }
}
