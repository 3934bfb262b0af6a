//! Chooses the addresses to bind to and to announce (docs/internals/serf-reference.md#addresses).

pub mod local;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, ToSocketAddrs};

use if_addrs::Interface;

use crate::go;
use crate::problem::{Advice, Problem};
use fyrd_core::addr::{is_private, is_windows_path};
use fyrd_core::serf::RawAddr;

/// The port for addresses without one.
pub const DEFAULT_PORT: u16 = 7946;

/// The error if the host has no address to announce. It starts with the same words as Serf's.
pub(crate) const NO_PRIVATE_ADDRESS: &str =
    "No private IP address found, and explicit IP not provided; set -bind or -advertise";

/// The advice for an address that lacks its host or its port.
pub(crate) const FORMAT_ADVICE: &str = "Write the address as IP:PORT.";

/// True for an address such as 0.0.31.10, which the system's resolver returns for a port such as 7946.
pub(crate) fn is_misread_port(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if u16::try_from(ip.to_bits()).is_ok())
}

/// Parses an address to bind to: `host`, `host:port`, `v6`, `[v6]` or `[v6]:port`. Names are looked up. An empty host
/// means all addresses, in the notation of IPv6 as in Serf.
pub fn parse(text: &str, default_port: Option<u16>) -> Result<SocketAddr, Problem> {
    let (host, port) = split(text, default_port)?;
    if host.is_empty() {
        return Ok(SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port));
    }
    if let Some((bare, zone)) = host.split_once('%')
        && let Ok(ip) = bare.parse::<Ipv6Addr>()
    {
        let scope = scope_id(zone).ok_or_else(|| format!("address {text}: no network interface '{zone}'"))?;
        return Ok(SocketAddrV6::new(ip, port, 0, scope).into());
    }
    match host.parse::<IpAddr>() {
        Ok(ip) => Ok(SocketAddr::new(ip, port)),
        Err(_) => Ok(look_up(&host, port)?[0]),
    }
}

/// Parses the gossip address, like [`parse`]. An interface name or a subnet, which other programs accept here, gets
/// an error that points to `-iface`.
pub fn parse_bind(text: &str) -> Result<SocketAddr, Problem> {
    const USE_IFACE: &str = "to use the address of a network interface, pass its name to -iface";
    if text
        .split_once('/')
        .is_some_and(|(network, _)| network.parse::<IpAddr>().is_ok())
    {
        return Err(format!("address {text}: expected an address, not a subnet; {USE_IFACE}").into());
    }

    parse(text, Some(DEFAULT_PORT)).map_err(|problem| {
        let (host, _) = split(text, Some(DEFAULT_PORT)).unwrap_or_default();
        match interface_addresses(&host) {
            Ok(_) | Err(InterfaceError::NoAddresses(_)) if !host.is_empty() => {
                format!("'{host}' is a network interface, not an address; use -iface={host}").into()
            }
            _ => problem,
        }
    })
}

/// Parses an address that other members use to reach this node. The forms are those of [`parse`].
pub fn parse_announced(text: &str, default_port: u16) -> Result<SocketAddr, Problem> {
    let addr = parse(text, Some(default_port))?;
    if addr.ip().to_canonical().is_unspecified() {
        return Err(format!("address {text}: peers need a specific host address, such as 10.1.2.3").into());
    }
    Ok(addr)
}

/// Splits an address into host and port. The forms are those of [`parse`], but no name is looked up.
pub fn split(text: &str, default_port: Option<u16>) -> Result<(String, u16), Problem> {
    if is_windows_path(text) {
        return Err(format!("address {text}: expected a host and port, not a path").into());
    }

    let is_v6 = |host: &str| {
        host.split('%')
            .next()
            .is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok())
    };
    let missing_port =
        || Problem::from(format!("address {text}: missing port in address")).with_advice(FORMAT_ADVICE);
    let port_or_error = || default_port.ok_or_else(missing_port);
    if is_v6(text) && default_port.is_some() {
        return Ok((text.to_string(), port_or_error()?));
    }

    let (host, port) = if let Some(inner) = text.strip_prefix('[') {
        let (host, rest) = inner
            .split_once(']')
            .ok_or_else(|| format!("address {text}: missing ']' in address"))?;
        match rest.strip_prefix(':') {
            _ if rest.is_empty() => return Ok((host.to_string(), port_or_error()?)),
            Some(port) if !port.contains(':') => (host, port),
            Some(_) => return Err(format!("address {text}: too many colons in address").into()),
            None => {
                return Err(
                    format!("address {text}: after ']' only a port may follow, as in [::1]:7946").into(),
                );
            }
        }
    } else {
        match text.split_once(':') {
            None => return Ok((text.to_string(), port_or_error()?)),
            Some((_, port)) if port.contains(':') => {
                return Err(format!("address {text}: too many colons in address").into());
            }
            Some(parts) => parts,
        }
    };
    Ok((host.to_string(), parse_port(port)?))
}

fn parse_port(port: &str) -> Result<u16, Problem> {
    if port.is_empty() {
        return Ok(0);
    }
    match port.parse::<i64>() {
        Ok(number) => u16::try_from(number).map_err(|_| format!("address {port}: invalid port").into()),
        Err(_) if port.bytes().all(|b| b.is_ascii_digit()) => {
            Err(format!("address {port}: invalid port").into())
        }
        Err(_) => Err(format!("address tcp/{port}: unknown port").into()),
    }
}

/// Like [`parse`], but returns all addresses of a name.
#[doc(hidden)]
pub fn parse_all(text: &str, default_port: u16) -> Result<Vec<SocketAddr>, Problem> {
    match split(text, Some(default_port))? {
        (host, port) if !host.is_empty() && !host.contains(':') => look_up(&host, port),
        _ => Ok(vec![parse(text, Some(default_port))?]),
    }
}

/// Resolves a host name. Returns at least one address, IPv4 first.
fn look_up(host: &str, port: u16) -> Result<Vec<SocketAddr>, Problem> {
    let found = (host, port).to_socket_addrs();
    let mut found: Vec<SocketAddr> = found.map_err(|e| go::lookup_error(host, &e))?.collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    found.dedup();
    if found.is_empty() {
        Err(format!("lookup {host}: no such host").into())
    } else {
        Ok(found)
    }
}

/// Converts the zone of an IPv6 address into its number. As in Go, a zone is an interface's name if such an interface
/// exists, and otherwise a number.
fn scope_id(zone: &str) -> Option<u32> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let named = interfaces.iter().find(|interface| interface.name == zone);
    let scope = named.and_then(|interface| interface.index);
    scope
        .or_else(|| zone.parse().ok())
        .filter(|scope: &u32| *scope != 0)
}

/// Adds the scope to a link-local address of this host, because the system needs it. The scope is that of `interface`.
/// If `interface` is empty, only one interface may have the address.
pub fn with_scope(addr: SocketAddr, interface: &str) -> Result<SocketAddr, Problem> {
    let SocketAddr::V6(mut v6) = addr else {
        return Ok(addr);
    };
    if !v6.ip().is_unicast_link_local() || v6.scope_id() != 0 {
        return Ok(addr);
    }

    let all = if_addrs::get_if_addrs().unwrap_or_default();
    let matching = all
        .iter()
        .filter(|entry| entry.ip() == addr.ip() && (interface.is_empty() || entry.name == interface));
    match matching.filter_map(|entry| entry.index).collect::<Vec<u32>>()[..] {
        [scope] => {
            v6.set_scope_id(scope);
            Ok(v6.into())
        }
        _ => Err(format!(
            "address {}: a link-local address needs an interface, as in [{}%eth0]",
            v6.ip(),
            v6.ip()
        )
        .into()),
    }
}

/// The reason why the addresses of an interface are unknown.
#[derive(Debug, thiserror::Error)]
pub enum InterfaceError {
    /// The interface does not exist, or the system lists no interfaces.
    #[error("Invalid network interface: {0}")]
    Invalid(String),
    /// The interface has no addresses.
    #[error("Interface '{0}' has no addresses")]
    NoAddresses(String),
}

impl Advice for InterfaceError {}

/// The addresses of an interface, the preferred one first.
pub fn interface_addresses(name: &str) -> Result<Vec<IpAddr>, InterfaceError> {
    let all = local::interfaces().map_err(|e| InterfaceError::Invalid(go::os_error(&e)))?;
    let addresses: Vec<IpAddr> = all.iter().filter(|i| i.name == name).map(Interface::ip).collect();
    if !addresses.is_empty() {
        return Ok(addresses);
    }

    // The system's list omits interfaces without addresses.
    if std::path::Path::new("/sys/class/net").join(name).exists() && !name.contains('/') {
        return Err(InterfaceError::NoAddresses(name.to_owned()));
    }
    Err(InterfaceError::Invalid(
        "route ip+net: no such network interface".to_owned(),
    ))
}

/// True if this host has the address.
pub fn is_local(ip: IpAddr) -> bool {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    ip.is_loopback() || interfaces.iter().any(|interface| interface.ip() == ip)
}

/// True if an address can be reached from everywhere: it is in none of the special blocks of RFC 6890. Serf uses the
/// same rule.
pub fn is_public(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => !SPECIAL_V4.iter().any(|(block, bits)| {
            let differing = u32::from(ip) ^ u32::from(Ipv4Addr::from(*block));
            differing.leading_zeros() >= *bits
        }),
        IpAddr::V6(ip) => !SPECIAL_V6.iter().any(|(block, bits)| {
            let differing = u128::from(ip) ^ u128::from(Ipv6Addr::from(*block));
            differing.leading_zeros() >= *bits
        }),
    }
}

const SPECIAL_V4: [([u8; 4], u32); 15] = [
    ([0, 0, 0, 0], 8),
    ([10, 0, 0, 0], 8),
    ([100, 64, 0, 0], 10),
    ([127, 0, 0, 0], 8),
    ([169, 254, 0, 0], 16),
    ([172, 16, 0, 0], 12),
    ([192, 0, 0, 0], 24),
    ([192, 0, 2, 0], 24),
    ([192, 88, 99, 0], 24),
    ([192, 168, 0, 0], 16),
    ([198, 18, 0, 0], 15),
    ([198, 51, 100, 0], 24),
    ([203, 0, 113, 0], 24),
    ([240, 0, 0, 0], 4),
    ([255, 255, 255, 255], 32),
];

/// Serf treats all of 2001::/16 as special. This list does not, because that block contains public addresses.
const SPECIAL_V6: [([u16; 8], u32); 9] = [
    ([0, 0, 0, 0, 0, 0, 0, 0], 128),
    ([0, 0, 0, 0, 0, 0, 0, 1], 128),
    ([0x64, 0xff9b, 0, 0, 0, 0, 0, 0], 96),
    ([0x100, 0, 0, 0, 0, 0, 0, 0], 64),
    ([0x2001, 0, 0, 0, 0, 0, 0, 0], 23),
    ([0x2001, 0xdb8, 0, 0, 0, 0, 0, 0], 32),
    ([0x2002, 0, 0, 0, 0, 0, 0, 0], 16),
    ([0xfc00, 0, 0, 0, 0, 0, 0, 0], 7),
    ([0xfe80, 0, 0, 0, 0, 0, 0, 0], 10),
];

/// A link-local address of an interface, with its scope.
pub fn link_local_address(interface: &str) -> Option<SocketAddr> {
    let all = if_addrs::get_if_addrs().unwrap_or_default();
    let mut matching = all.iter().filter(|entry| entry.name == interface);
    matching.find_map(|entry| match entry.ip() {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => {
            Some(SocketAddrV6::new(ip, 0, 0, entry.index?).into())
        }
        _ => None,
    })
}

/// Applies `-iface` to the bind address. A wildcard is replaced by an address of the interface, and the result contains
/// `true`. Any other address must belong to the interface.
pub fn bind_to_interface(
    bind: SocketAddr,
    name: &str,
    interface_ips: &[IpAddr],
) -> Result<(SocketAddr, bool), Problem> {
    if !bind.ip().is_unspecified() {
        return if interface_ips.contains(&bind.ip()) {
            Ok((bind, false))
        } else {
            Err(format!("Interface '{name}' has no '{}' address", bind.ip()).into())
        };
    }

    let usable = interface_ips.iter().find(|ip| match ip {
        IpAddr::V4(ip) => !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    });
    match usable {
        Some(ip) => Ok((SocketAddr::new(*ip, bind.port()), true)),
        None => Err(format!("Failed to find usable address for interface '{name}'").into()),
    }
}

/// The address to announce if the node is bound to `bound` and has no `-advertise`. For a wildcard, it is a private
/// address of this host. That address has the 16-byte form, as in Serf, because members compare the bytes.
pub fn announced(bound: IpAddr) -> Result<RawAddr, Problem> {
    if !bound.to_canonical().is_unspecified() {
        return Ok(RawAddr::from(bound));
    }

    let interfaces = local::interfaces().map_err(|e| go::os_error(&e))?;
    let addresses = order_for_announcing(&interfaces, default_route_source());
    let private = pick_private(&addresses).ok_or(NO_PRIVATE_ADDRESS)?;
    Ok(to_16_byte_form(private))
}

/// Lists the addresses with floating ones last, and marks those on the interface of the default route, whose source
/// is `default`.
fn order_for_announcing(interfaces: &[Interface], default: Option<IpAddr>) -> Vec<(IpAddr, bool)> {
    let is_routed = |name: &str| {
        interfaces
            .iter()
            .any(|entry| entry.name == name && Some(entry.ip()) == default)
    };
    let mut sorted = interfaces.to_vec();
    sorted.sort_by_key(|entry| {
        is_routed(&entry.name) && local::is_floating(entry.ip(), local::prefix_len(entry), default)
    });
    sorted
        .iter()
        .map(|entry| (entry.ip(), is_routed(&entry.name)))
        .collect()
}

/// The source address of packets on the default route. This sends no packet.
fn default_route_source() -> Option<IpAddr> {
    // The targets are reserved for documentation, so only the default route covers them.
    let source = |target: &str| local::source_towards(target.parse().ok()?);
    source("192.0.2.1:9").or_else(|| source("[2001:db8::1]:9"))
}

/// The 16-byte form of an address, also for IPv4.
fn to_16_byte_form(ip: IpAddr) -> RawAddr {
    RawAddr::V16(match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    })
}

/// Chooses a private address. Addresses on the interface of the default route come first, because other interfaces may
/// be container bridges, whose addresses are the same on every host. Within each group, IPv4 comes before IPv6.
fn pick_private(addresses: &[(IpAddr, bool)]) -> Option<IpAddr> {
    let private = addresses.iter().filter(|(ip, _)| is_private(*ip));
    let best = private.min_by_key(|(ip, routed)| (!routed, ip.is_ipv6()));
    best.map(|(ip, _)| *ip)
}

/// True for a name that resolves to the local host everywhere, such as `localhost`. If a member had this name, other
/// hosts that look it up would reach themselves.
pub fn is_localhost_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let mut labels = name.split('.');
    name.starts_with("ip6-") || labels.next() == Some("localhost") || labels.next_back() == Some("localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The addresses at which Serf 0.9.4 did and did not warn with `-advertise`.
    #[test]
    fn public_addresses_are_those_that_serf_warns_about() {
        let public = "8.8.8.8 172.32.0.1 192.0.1.1 198.20.0.1 224.0.0.1 239.255.0.1 2606:4700::1 \
                      ::ffff:8.8.8.8 fec0::1 ff02::1 100:0:0:1::1 2003::1 64:ff9b:1::1 64:ff9b::1:0:1 ::2 \
                      ::8.8.8.8";
        let special = "0.1.2.3 10.1.1.1 100.64.0.1 127.0.0.1 169.254.1.1 172.16.1.1 192.0.0.1 192.0.0.255 \
                       192.0.2.1 192.168.1.1 192.88.99.1 198.18.0.1 198.19.255.1 198.51.100.1 203.0.113.1 \
                       240.0.0.1 255.255.255.255 100::1 100::1:0:0:1 2001:10::1 2001:2::1 2001::1 \
                       2001:db8::1 2002::1 64:ff9b::1 fc00::1 fd00::2 fe80::1 fe90::1 ::1";

        for (addresses, expected) in [(public, true), (special, false)] {
            for address in addresses.split_whitespace() {
                assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
            }
        }

        // Serf does not warn here, although the address is public.
        assert!(is_public("2001:4860::8888".parse().unwrap()));
    }

    #[test]
    fn addresses_parse_with_optional_host_port_brackets_and_ipv6_zone() {
        #[rustfmt::skip]
        let table = [
            ("127.0.0.1", Ok("127.0.0.1:7946")), ("127.0.0.1:99", Ok("127.0.0.1:99")), ("127.0.0.1:", Ok("127.0.0.1:0")),
            ("[::1]", Ok("[::1]:7946")), ("[::1]:99", Ok("[::1]:99")), ("::1", Ok("[::1]:7946")), ("::", Ok("[::]:7946")),
            (":99", Ok("[::]:99")), ("fe80::1%7", Ok("[fe80::1%7]:7946")), ("[fe80::1%7]:5", Ok("[fe80::1%7]:5")),
            ("127.0.0.1:bar", Err("address tcp/bar: unknown port")),
            ("127.0.0.1:99999", Err("address 99999: invalid port")),
            ("127.0.0.1:-1", Err("address -1: invalid port")),
            ("127.0.0.1:99999999999999999999", Err("address 99999999999999999999: invalid port")),
            ("[::1", Err("address [::1: missing ']' in address")),
            ("[::1]:1:2", Err("address [::1]:1:2: too many colons in address")),
            ("[::1]x", Err("address [::1]x: after ']' only a port may follow, as in [::1]:7946")),
            ("1.2.3.4:5:6", Err("address 1.2.3.4:5:6: too many colons in address")),
            ("fe80::1%0", Err("address fe80::1%0: no network interface '0'")),
            ("fe80::1%nosuch", Err("address fe80::1%nosuch: no network interface 'nosuch'")),
        ];

        for (text, expected) in table {
            let parsed = parse(text, Some(DEFAULT_PORT)).map(|addr| addr.to_string());
            assert_eq!(
                parsed,
                expected.map(str::to_string).map_err(Problem::from),
                "{text}"
            );
        }

        assert_eq!(
            parse("127.0.0.1", None).unwrap_err().to_string(),
            "address 127.0.0.1: missing port in address"
        );
        assert_eq!(
            parse("::1", None).unwrap_err().to_string(),
            "address ::1: too many colons in address"
        );
    }

    #[test]
    fn the_announced_address_is_encoded_as_in_serf() {
        assert_eq!(
            announced("10.0.0.1".parse().unwrap()),
            Ok(RawAddr::V4([10, 0, 0, 1]))
        );
        let mapped = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0, 1];
        assert_eq!(to_16_byte_form("10.0.0.1".parse().unwrap()), RawAddr::V16(mapped));

        // Whether or not this host has a private address, the result is never a wildcard or in the short
        // form.
        for wildcard in ["0.0.0.0", "::", "::ffff:0.0.0.0"] {
            let announced = announced(wildcard.parse().unwrap());
            assert!(!matches!(announced, Ok(RawAddr::V4(_))), "{wildcard}");
            assert!(
                !announced.is_ok_and(|addr| addr.ip().is_unspecified()),
                "{wildcard}"
            );
        }
    }

    #[test]
    fn private_addresses_on_the_default_route_come_first() {
        // `*` marks the addresses on the interface of the default route.
        let ips = |list: &[&str]| {
            let marked = |text: &&str| (text.trim_end_matches('*').parse().unwrap(), text.ends_with('*'));
            list.iter().map(marked).collect::<Vec<(IpAddr, bool)>>()
        };
        #[rustfmt::skip]
        let table = [
            (vec!["127.0.0.1", "192.0.2.2", "fd00::2", "fe80::1"], Some("fd00::2")),
            (vec!["fd00::2", "8.8.8.8", "192.168.1.1", "10.0.0.1"], Some("192.168.1.1")),
            (vec!["172.17.0.1", "10.0.0.1*"], Some("10.0.0.1")), (vec!["172.17.0.1", "fd00::2*"], Some("fd00::2")),
            (vec!["172.17.0.1", "8.8.8.8*", "fe80::1*"], Some("172.17.0.1")),
            (vec!["100.64.0.1"], Some("100.64.0.1")), (vec!["100.128.0.1"], None),
            (vec!["172.16.0.1"], Some("172.16.0.1")), (vec!["172.32.0.1"], None),
            (vec!["169.254.0.1", "::1", "2001:4860::1"], None),
        ];

        for (list, expected) in table {
            assert_eq!(
                pick_private(&ips(&list)),
                expected.map(|ip| ip.parse().unwrap()),
                "{list:?}"
            );
        }
    }

    #[test]
    fn a_fixed_address_avoids_a_floating_one_only_on_the_default_route() {
        let entry = |name: &str, ip: &str, prefixlen| Interface {
            name: name.to_owned(),
            addr: if_addrs::IfAddr::V4(if_addrs::Ifv4Addr {
                ip: ip.parse().unwrap(),
                netmask: Ipv4Addr::UNSPECIFIED,
                prefixlen,
                broadcast: None,
            }),
            // The other fields differ between systems.
            ..if_addrs::get_if_addrs().unwrap().remove(0)
        };
        let interfaces = [
            entry("e0", "10.0.0.9", 32),
            entry("e0", "10.0.0.1", 24),
            entry("e1", "8.8.8.8", 24),
        ];

        for (default, expected) in [
            ("10.0.0.1", "10.0.0.1"),
            ("10.0.0.9", "10.0.0.9"),
            ("8.8.8.8", "10.0.0.9"),
        ] {
            let addresses = order_for_announcing(&interfaces, default.parse().ok());
            assert_eq!(pick_private(&addresses), expected.parse().ok(), "{default}");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn binding_to_an_interface_name_or_subnet_suggests_the_iface_flag() {
        for text in ["lo", "lo:7946", "10.1.0.0/24", "fd00::/64"] {
            let error = parse_bind(text).unwrap_err().to_string();
            assert!(error.contains("-iface"), "{text}: {error}");
        }
    }

    #[test]
    fn the_bind_address_is_chosen_from_or_checked_against_the_interface() {
        let interface_ips: Vec<IpAddr> = ["fe80::1", "10.0.0.1", "fd00::1"]
            .iter()
            .map(|ip| ip.parse().unwrap())
            .collect();
        let bind = |text: &str| bind_to_interface(text.parse().unwrap(), "eth7", &interface_ips);

        assert_eq!(bind("0.0.0.0:5"), Ok(("10.0.0.1:5".parse().unwrap(), true)));
        assert_eq!(bind("[::]:5"), bind("0.0.0.0:5"));
        assert_eq!(bind("10.0.0.1:5"), Ok(("10.0.0.1:5".parse().unwrap(), false)));
        assert_eq!(
            bind("10.9.9.9:5"),
            Err("Interface 'eth7' has no '10.9.9.9' address".into())
        );

        let only_local: Vec<IpAddr> = vec!["fe80::1".parse().unwrap(), "169.254.1.1".parse().unwrap()];
        assert_eq!(
            bind_to_interface("0.0.0.0:5".parse().unwrap(), "eth7", &only_local),
            Err("Failed to find usable address for interface 'eth7'".into())
        );

        assert_eq!(
            interface_addresses("nosuch").unwrap_err().to_string(),
            "Invalid network interface: route ip+net: no such network interface"
        );

        // The loopback interface is named lo, lo0 or "Loopback Pseudo-Interface 1", depending on the system.
        let all = if_addrs::get_if_addrs().unwrap();
        let loopback = all.iter().find(|it| it.ip() == Ipv4Addr::LOCALHOST).unwrap();
        assert!(
            interface_addresses(&loopback.name)
                .unwrap()
                .contains(&Ipv4Addr::LOCALHOST.into())
        );
    }
}
