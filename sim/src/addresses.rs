//! Changes of a host's addresses while its agent runs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::net::interfaces::{Audience, Extra};
use crate::{HostId, World};

/// A further address that an agent ranks below the main one.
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

    /// Gives a host a further address, which its agent prefers to the main one. Other hosts reach it only if
    /// `is_routable`.
    pub fn add_address(&mut self, id: HostId, ip: IpAddr, name: &'static str, is_routable: bool) {
        let audience = if is_routable {
            Audience::All
        } else {
            Audience::Nobody
        };
        self.add_extra(
            id,
            Extra {
                ip,
                name,
                audience,
                is_preferred: true,
            },
        );
    }

    /// Gives a host a further address of this kind, and returns it.
    #[doc(hidden)]
    pub fn add_fallback(&mut self, id: HostId, kind: Fallback) -> IpAddr {
        let number = id.0 as u16 + 1;
        let v4 = |network: u32| IpAddr::from(Ipv4Addr::from(network + u32::from(number)));
        let (ip, name, audience) = match kind {
            Fallback::Floating => (v4(0xac14_0000), "eth0", Audience::All),
            Fallback::SecondNetwork => (v4(0xac15_0000), "eth1", Audience::Peers),
            Fallback::Ipv6 => (
                Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number).into(),
                "eth0",
                Audience::Peers,
            ),
            Fallback::Bridge => ([172, 17, 0, 1].into(), "docker0", Audience::Nobody),
        };
        self.add_extra(
            id,
            Extra {
                ip,
                name,
                audience,
                is_preferred: false,
            },
        );
        ip
    }

    fn add_extra(&mut self, id: HostId, extra: Extra) {
        self.net.interfaces_mut(id).extra.push(extra);
        self.hosts[id.0].report_addresses(&mut self.net);
    }

    /// Gives the agent of a host that is down `-iface=eth0`.
    #[doc(hidden)]
    pub fn bind_to_interface(&mut self, id: HostId) {
        let first = self.net.interface_addresses(id).first().map(|local| local.ip);
        self.net.interfaces_mut(id).bound = first.or(Some(Ipv4Addr::LOCALHOST.into()));
    }
}
