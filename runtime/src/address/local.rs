//! Lists the addresses of this host that the agent may announce, in the order of its preference.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use if_addrs::{IfAddr, Interface};

use fyrd_core::addr::is_private;
use fyrd_core::node::LocalAddress;

/// The local addresses that the gossip sockets may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All addresses, because the sockets are bound to a wildcard.
    All,
    /// One address of this interface. The sockets are rebound when it changes.
    Interface(String),
    /// This address alone.
    One(IpAddr),
}

impl Scope {
    /// The addresses that the node can announce. For a wildcard, these are all of them. Otherwise it is `bound`, or
    /// the best replacement if the host no longer has that address.
    pub fn list(&self, bound: IpAddr, peer: Option<SocketAddr>) -> std::io::Result<Vec<LocalAddress>> {
        let mut all = self.all(peer)?;
        if *self != Scope::All {
            all.sort_by_key(|local| local.ip != bound);
            all.truncate(1);
        }
        Ok(all)
    }

    /// All addresses in this scope, the preferred one first.
    pub(crate) fn all(&self, peer: Option<SocketAddr>) -> std::io::Result<Vec<LocalAddress>> {
        let mut all = match self {
            Scope::All => return candidates(peer),
            _ => interfaces()?,
        };
        all.retain(|entry| match self {
            Scope::Interface(name) => entry.name == *name && !entry.is_link_local(),
            _ => *self == Scope::One(entry.ip()),
        });

        // The operator has chosen the interface, so only the family can be wrong.
        let is_routed =
            |ip: IpAddr| *self == Scope::One(ip) || peer.is_none_or(|peer| peer.is_ipv4() == ip.is_ipv4());
        let local =
            |entry: Interface| LocalAddress::new(entry.ip(), &entry.name).routed(is_routed(entry.ip()));
        Ok(all.into_iter().map(local).collect())
    }
}

/// An address as the system reports it.
#[derive(Clone, Debug)]
struct SystemAddress {
    ip: IpAddr,
    prefix_len: u8,
    interface: String,
    /// True on `lo`, on a link that is down, and on a bridge without ports.
    is_inactive: bool,
    /// True for an IPv6 privacy address, which lasts a day.
    is_temporary: bool,
    /// True for an IPv6 address that is about to expire (RFC 6724, rule 3).
    is_deprecated: bool,
}

/// The flags of IPv6 addresses in Linux.
const IFA_F_TEMPORARY: u32 = 0x01;
const IFA_F_DEPRECATED: u32 = 0x20;

/// The host's addresses in the system's order, but deprecated and temporary ones last.
pub(super) fn interfaces() -> std::io::Result<Vec<Interface>> {
    let mut all = if_addrs::get_if_addrs()?;
    let table = read_if_inet6();
    all.sort_by_cached_key(|entry| {
        [IFA_F_DEPRECATED, IFA_F_TEMPORARY].map(|flag| has_flag(&table, entry.ip(), flag))
    });
    Ok(all)
}

/// All addresses that other hosts could reach, the preferred one first. The source of the route to `peer` is marked.
fn candidates(peer: Option<SocketAddr>) -> std::io::Result<Vec<LocalAddress>> {
    let interfaces = if_addrs::get_if_addrs()?;
    let table = read_if_inet6();
    let is_loopback = |name: &str| {
        interfaces
            .iter()
            .any(|entry| entry.name == name && entry.is_loopback())
    };

    let usable = interfaces
        .iter()
        .filter(|entry| !entry.is_loopback() && !entry.is_link_local());
    let found = usable.map(|entry| SystemAddress {
        ip: entry.ip(),
        prefix_len: prefix_len(entry),
        interface: entry.name.clone(),
        is_inactive: !entry.is_oper_up() || is_loopback(&entry.name) || is_empty_bridge(&entry.name),
        is_temporary: has_flag(&table, entry.ip(), IFA_F_TEMPORARY),
        is_deprecated: has_flag(&table, entry.ip(), IFA_F_DEPRECATED),
    });

    let default = super::default_route_source();
    Ok(rank(found.collect(), default, peer.and_then(source_towards)))
}

/// The source address of packets to this peer. This sends no packet.
pub(crate) fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip())
}

/// Orders addresses as [`announced`](super::announced) does, and drops those that are only a last resort. `default` and
/// `routed` are the sources of the default route, and of the route to the peer.
fn rank(mut found: Vec<SystemAddress>, default: Option<IpAddr>, routed: Option<IpAddr>) -> Vec<LocalAddress> {
    let locate = |ip| found.iter().find(|entry| Some(entry.ip) == ip).cloned();
    let main = locate(default);
    let source = locate(routed);

    // A host that runs BGP has the source address of all its routes on `lo`.
    let is_good =
        |entry: &SystemAddress| !entry.is_temporary && (!entry.is_inactive || Some(entry.ip) == default);
    let has_good = |private: bool| {
        found
            .iter()
            .any(|entry| is_good(entry) && is_private(entry.ip) == private)
    };
    let has_good = [has_good(false), has_good(true)];
    found.retain(|entry| is_good(entry) || !has_good[usize::from(is_private(entry.ip))]);

    let is_main = |entry: &SystemAddress| {
        main.as_ref()
            .is_some_and(|main| main.interface == entry.interface)
    };
    found.sort_by_key(|entry| {
        (
            !is_private(entry.ip),
            !is_main(entry),
            entry.ip.is_ipv6(),
            entry.is_deprecated,
            is_main(entry) && is_floating(entry.ip, entry.prefix_len, default),
        )
    });

    // If the route's source is a temporary address, use the stable address of the same interface instead.
    let is_stable_equivalent = |entry: &&SystemAddress| {
        source.as_ref().is_some_and(|source| {
            let is_same_kind = entry.ip.is_ipv6() && is_private(entry.ip) == is_private(source.ip);
            source.is_temporary && source.interface == entry.interface && is_same_kind
        })
    };
    let routed = found
        .iter()
        .find(is_stable_equivalent)
        .map(|entry| entry.ip)
        .or(routed);
    let local =
        |entry: SystemAddress| LocalAddress::new(entry.ip, entry.interface).routed(Some(entry.ip) == routed);
    found.into_iter().map(local).collect()
}

/// True if an address of the default route's interface probably moves between hosts: tools like keepalived add a
/// /32. Some clouds also assign the host's own address as a /32, but that one is `default`, the route's source.
/// IPv6 gives no such hint, because each DHCPv6 lease is a /128.
pub(super) fn is_floating(ip: IpAddr, prefix_len: u8, default: Option<IpAddr>) -> bool {
    ip.is_ipv4() && prefix_len == 32 && Some(ip) != default
}

pub(super) fn prefix_len(entry: &Interface) -> u8 {
    match &entry.addr {
        IfAddr::V4(addr) => addr.prefixlen,
        IfAddr::V6(addr) => addr.prefixlen,
    }
}

fn is_empty_bridge(name: &str) -> bool {
    let ports = std::fs::read_dir(format!("/sys/class/net/{name}/brif"));
    ports.is_ok_and(|mut ports| ports.next().is_none())
}

fn read_if_inet6() -> String {
    std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default()
}

/// Returns true if an address has this flag in the content of Linux's `/proc/net/if_inet6`.
fn has_flag(table: &str, ip: IpAddr, flag: u32) -> bool {
    let IpAddr::V6(ip) = ip else { return false };
    let hex = format!("{:032x}", ip.to_bits());
    let line = table.lines().find(|line| line.starts_with(&hex));
    let flags = line.and_then(|line| u32::from_str_radix(line.split_whitespace().nth(4)?, 16).ok());
    flags.is_some_and(|flags| flags & flag != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranks addresses of the form `interface=IP[/PREFIX]`. A trailing `-` marks an inactive one, `~` a temporary one
    /// and `!` a deprecated one. In the result, `*` marks the source of the route.
    fn ranked(list: &str, default: &str, routed: &str) -> String {
        let found = list.split(' ').map(|text| {
            let (interface, ip) = text.trim_end_matches(['-', '~', '!']).split_once('=').unwrap();
            let (ip, prefix_len) = ip.split_once('/').unwrap_or((ip, "24"));
            SystemAddress {
                ip: ip.parse().unwrap(),
                prefix_len: prefix_len.parse().unwrap(),
                interface: interface.to_owned(),
                is_inactive: text.ends_with('-'),
                is_temporary: text.ends_with('~'),
                is_deprecated: text.ends_with('!'),
            }
        });
        let ranked = rank(found.collect(), default.parse().ok(), routed.parse().ok());
        let show = |entry: &LocalAddress| format!("{}{}", entry.ip, if entry.is_routed { "*" } else { "" });
        ranked.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn inactive_temporary_and_deprecated_addresses_are_a_last_resort() {
        #[rustfmt::skip]
        let table = [
            ("d0=172.17.0.1 e0=10.0.0.1 w0=10.8.0.1", "10.0.0.1", "10.8.0.1", "10.0.0.1 172.17.0.1 10.8.0.1*"),
            ("d0=172.17.0.1- e0=8.8.8.8 w0=10.8.0.1", "8.8.8.8", "8.8.8.8", "10.8.0.1 8.8.8.8*"),
            ("e0=8.8.8.8 d0=172.17.0.1-", "8.8.8.8", "", "172.17.0.1 8.8.8.8"),
            ("lo=10.9.9.9- e0=10.0.0.1", "10.0.0.1", "", "10.0.0.1"),
            ("lo=10.9.9.9- e0=10.0.0.1", "10.9.9.9", "", "10.9.9.9 10.0.0.1"),
            ("e0=fd00::9~ e0=2606::1 e0=fd00::1", "", "fd00::9", "fd00::1* 2606::1"),
            ("e0=fd00::9! e0=fd01::1", "", "", "fd01::1 fd00::9"),
        ];

        for (list, default, routed, expected) in table {
            assert_eq!(ranked(list, default, routed), expected, "{list}");
        }
    }

    #[test]
    fn only_a_floating_address_on_the_main_interface_loses_its_place() {
        #[rustfmt::skip]
        let table = [
            ("e0=10.0.0.9/32 e0=10.0.0.1", "10.0.0.1", "10.0.0.1 10.0.0.9"),
            ("e0=10.0.0.9/32 e0=10.0.0.1/32", "10.0.0.1", "10.0.0.1 10.0.0.9"),
            ("e0=10.0.0.1/32 e0=10.1.0.1", "10.0.0.1", "10.0.0.1 10.1.0.1"),
            ("e0=10.1.0.1 e0=10.0.0.1", "10.0.0.1", "10.1.0.1 10.0.0.1"),
            ("e0=8.8.8.8 w0=10.8.0.1/32 d0=172.17.0.1", "8.8.8.8", "10.8.0.1 172.17.0.1 8.8.8.8"),
            ("d0=172.17.0.1 e0=8.8.8.8 e0=10.0.0.1/32", "8.8.8.8", "10.0.0.1 172.17.0.1 8.8.8.8"),
            ("e0=8.8.8.8 e0=10.0.0.1/32 e0=fd00::1", "8.8.8.8", "10.0.0.1 fd00::1 8.8.8.8"),
            ("e0=fd00::9/128 e0=fd00::8/32 e0=fd00::1", "fd00::1", "fd00::9 fd00::8 fd00::1"),
            ("e0=10.0.0.9/32 e0=10.0.0.1", "", "10.0.0.9 10.0.0.1"),
        ];

        for (list, default, expected) in table {
            assert_eq!(ranked(list, default, ""), expected, "{list}");
        }
    }

    #[test]
    fn temporary_and_deprecated_ipv6_flags_are_parsed_from_the_kernels_address_table() {
        let table = "fd000000000000000000000000000009 02 40 00 01     eth0\n\
                     fd000000000000000000000000000001 02 40 00 a0     eth0\n";
        let flags = |ip: &str| {
            [IFA_F_TEMPORARY, IFA_F_DEPRECATED].map(|flag| has_flag(table, ip.parse().unwrap(), flag))
        };
        assert_eq!(
            ["fd00::9", "fd00::1", "10.0.0.1"].map(flags),
            [[true, false], [false, true], [false, false]]
        );
    }
}
