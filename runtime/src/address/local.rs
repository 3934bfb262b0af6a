//! Lists the addresses of this host that the agent may announce, in the order of its preference.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};

use fyrd_core::addr::is_private;
use fyrd_core::node::LocalAddress;

/// The addresses that the gossip sockets can have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All addresses, because the sockets are bound to a wildcard.
    All,
    /// One address of this interface. The sockets follow it.
    Interface(String),
    /// This address alone.
    One(IpAddr),
}

impl Scope {
    /// The addresses in this scope, for sockets that are bound to `bound`.
    pub fn list(&self, bound: IpAddr, peer: Option<SocketAddr>) -> std::io::Result<Vec<LocalAddress>> {
        Ok(match self {
            Scope::All => candidates(peer)?,
            Scope::Interface(name) => one_address(bound, Some(name))?.into_iter().collect(),
            Scope::One(ip) => one_address(*ip, None)?.into_iter().collect(),
        })
    }
}

/// An address as the system reports it.
#[derive(Clone, Debug)]
struct Found {
    ip: IpAddr,
    interface: String,
    /// True on `lo`, on a link that is down, and on a bridge without ports.
    is_idle: bool,
    /// True for an IPv6 privacy address, which lasts a day.
    is_temporary: bool,
}

/// All addresses that other hosts could reach, the preferred one first. The source of the route to `peer` is marked.
fn candidates(peer: Option<SocketAddr>) -> std::io::Result<Vec<LocalAddress>> {
    let temporary = temporary_addresses(&std::fs::read_to_string("/proc/net/if_inet6").unwrap_or_default());
    let interfaces = if_addrs::get_if_addrs()?;
    let is_loopback = |name: &str| interfaces.iter().any(|one| one.name == name && one.is_loopback());
    let usable = interfaces
        .iter()
        .filter(|one| !one.is_loopback() && !one.is_link_local());
    let found = usable.map(|one| Found {
        ip: one.ip(),
        interface: one.name.clone(),
        is_idle: !one.is_oper_up() || is_loopback(&one.name) || is_empty_bridge(&one.name),
        is_temporary: temporary.contains(&one.ip()),
    });
    let default = super::source_of_the_default_route();
    Ok(rank(found.collect(), default, peer.and_then(source_towards)))
}

/// The address of this host that is `ip`, or else the first usable one of `interface`.
fn one_address(ip: IpAddr, interface: Option<&str>) -> std::io::Result<Option<LocalAddress>> {
    let mut all = if_addrs::get_if_addrs()?;
    all.retain(|one| interface.is_none_or(|name| one.name == name));
    let other = || all.iter().find(|one| interface.is_some() && !one.is_link_local());
    let found = all.iter().find(|one| one.ip() == ip).or_else(other);
    Ok(found.map(|one| LocalAddress::new(one.ip(), &one.name).routed(true)))
}

/// The source address of packets to this peer. This sends no packet.
pub(super) fn source_towards(peer: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(peer).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip())
}

/// Orders addresses as [`announced`](super::announced) does, and drops those that are only a last resort. `default` and
/// `routed` are the sources of the default route, and of the route to the peer.
fn rank(mut found: Vec<Found>, default: Option<IpAddr>, routed: Option<IpAddr>) -> Vec<LocalAddress> {
    let locate = |ip| found.iter().find(|one| Some(one.ip) == ip).cloned();
    let (main, source) = (locate(default), locate(routed));
    // Hosts that speak BGP have the source of all their routes on `lo`.
    let is_good = |one: &Found| !one.is_temporary && (!one.is_idle || Some(one.ip) == default);
    let has_good = |private: bool| {
        found
            .iter()
            .any(|one| is_good(one) && is_private(one.ip) == private)
    };
    let has_good = [has_good(false), has_good(true)];
    found.retain(|one| is_good(one) || !has_good[usize::from(is_private(one.ip))]);
    let is_main = |one: &Found| main.as_ref().is_some_and(|main| main.interface == one.interface);
    found.sort_by_key(|one| (!is_private(one.ip), !is_main(one), one.ip.is_ipv6()));
    // The stable address beside a temporary one has the same route.
    let stands_in = |one: &&Found| {
        source.as_ref().is_some_and(|source| {
            let is_alike = one.ip.is_ipv6() && is_private(one.ip) == is_private(source.ip);
            source.is_temporary && source.interface == one.interface && is_alike
        })
    };
    let routed = found.iter().find(stands_in).map(|one| one.ip).or(routed);
    let local = |one: Found| LocalAddress::new(one.ip, one.interface).routed(Some(one.ip) == routed);
    found.into_iter().map(local).collect()
}

fn is_empty_bridge(name: &str) -> bool {
    let ports = std::fs::read_dir(format!("/sys/class/net/{name}/brif"));
    ports.is_ok_and(|mut ports| ports.next().is_none())
}

/// The temporary addresses in the content of Linux's `/proc/net/if_inet6`.
fn temporary_addresses(table: &str) -> Vec<IpAddr> {
    const IFA_F_TEMPORARY: u32 = 1;
    let temporary = |line: &str| {
        let mut fields = line.split_whitespace();
        let ip = u128::from_str_radix(fields.next()?, 16).ok()?;
        let flags = u32::from_str_radix(fields.nth(3)?, 16).ok()?;
        (flags & IFA_F_TEMPORARY != 0).then_some(Ipv6Addr::from(ip).into())
    };
    table.lines().filter_map(temporary).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranks addresses of the form `interface=IP`, in which `-` marks an idle one and `~` a temporary one. In the result,
    /// `*` marks the source of the route.
    fn ranked(list: &str, default: &str, routed: &str) -> String {
        let found = list.split(' ').map(|text| {
            let (interface, ip) = text.trim_end_matches(['-', '~']).split_once('=').unwrap();
            Found {
                ip: ip.parse().unwrap(),
                interface: interface.to_owned(),
                is_idle: text.ends_with('-'),
                is_temporary: text.ends_with('~'),
            }
        });
        let ranked = rank(found.collect(), default.parse().ok(), routed.parse().ok());
        let show = |one: &LocalAddress| format!("{}{}", one.ip, if one.is_routed { "*" } else { "" });
        ranked.iter().map(show).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn idle_and_temporary_addresses_are_a_last_resort() {
        #[rustfmt::skip]
        let table = [
            ("d0=172.17.0.1 e0=10.0.0.1 w0=10.8.0.1", "10.0.0.1", "10.8.0.1", "10.0.0.1 172.17.0.1 10.8.0.1*"),
            ("d0=172.17.0.1- e0=8.8.8.8 w0=10.8.0.1", "8.8.8.8", "8.8.8.8", "10.8.0.1 8.8.8.8*"),
            ("e0=8.8.8.8 d0=172.17.0.1-", "8.8.8.8", "", "172.17.0.1 8.8.8.8"),
            ("lo=10.9.9.9- e0=10.0.0.1", "10.0.0.1", "", "10.0.0.1"),
            ("lo=10.9.9.9- e0=10.0.0.1", "10.9.9.9", "", "10.9.9.9 10.0.0.1"),
            ("e0=fd00::9~ e0=2606::1 e0=fd00::1", "", "fd00::9", "fd00::1* 2606::1"),
        ];
        for (list, default, routed, expected) in table {
            assert_eq!(ranked(list, default, routed), expected, "{list}");
        }
    }

    #[test]
    fn temporary_addresses_are_read_from_the_kernels_table() {
        let table = "fd000000000000000000000000000009 02 40 00 01     eth0\n\
                     fd000000000000000000000000000001 02 40 00 80     eth0\n";
        assert_eq!(temporary_addresses(table), ["fd00::9".parse::<IpAddr>().unwrap()]);
    }
}
