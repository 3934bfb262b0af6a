//! The names of addresses, as in `5.0.0.10.in-addr.arpa` and `….ip6.arpa` (RFC 1035, 3.5, and RFC 3596, 2.5).

use std::net::IpAddr;
use std::sync::Arc;

use simple_dns::Name;

use super::names::Resolution;
use fyrd_core::serf::Member;

/// Finds the members with the address that this name stands for. An address without a live member has no name here,
/// because other servers may know a name for it.
pub(super) fn find<'a>(name: &Name<'_>, live: &'a [Arc<Member>]) -> Resolution<'a> {
    let Some(asked) = AddressPrefix::of_name(name) else {
        return Resolution::NxDomain;
    };
    let below = live.iter().filter_map(|member| {
        let own = AddressPrefix::of(member.addr.ip());
        let is_below = own.radix == asked.radix && own.values.starts_with(&asked.values);
        is_below.then_some((member, own.values.len() == asked.values.len()))
    });

    let below: Vec<(&Arc<Member>, bool)> = below.collect();
    let named = below.iter().filter(|(_, is_whole)| *is_whole);
    let names: Vec<&str> = named.map(|(member, _)| &*member.name).collect();
    match (below.is_empty(), names.is_empty()) {
        (true, _) => Resolution::NxDomain,
        (false, true) => Resolution::NoData,
        (false, false) => Resolution::Members(names),
    }
}

/// An address, or its beginning, from the labels of a name.
#[derive(Debug, PartialEq, Eq)]
struct AddressPrefix {
    /// 10 for the bytes of IPv4, 16 for the nibbles of IPv6.
    radix: u32,
    values: Vec<u8>,
}

impl AddressPrefix {
    fn of(ip: IpAddr) -> AddressPrefix {
        match ip {
            IpAddr::V4(ip) => AddressPrefix {
                radix: 10,
                values: ip.octets().to_vec(),
            },
            IpAddr::V6(ip) => AddressPrefix {
                radix: 16,
                values: ip
                    .octets()
                    .iter()
                    .flat_map(|byte| [byte >> 4, byte & 0xf])
                    .collect(),
            },
        }
    }

    fn of_name(name: &Name<'_>) -> Option<AddressPrefix> {
        let labels = name.get_labels().iter().rev().map(AsRef::as_ref);
        let mut labels = labels.map(str::from_utf8);
        let (Some(Ok(arpa)), Some(Ok(family))) = (labels.next(), labels.next()) else {
            return None;
        };
        let radix = match family.to_ascii_lowercase().as_str() {
            _ if !arpa.eq_ignore_ascii_case("arpa") => return None,
            "in-addr" => 10,
            "ip6" => 16,
            _ => return None,
        };
        let value = |label: Result<&str, _>| u8::from_str_radix(label.ok()?, radix).ok();
        Some(AddressPrefix {
            radix,
            values: labels.map(value).collect::<Option<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::names::tests::member;

    #[test]
    fn reverse_lookups_find_all_members_with_the_address() {
        let cluster = [
            member("a,10.0.0.5"),
            member("b,2001:db8::2"),
            member("c,10.0.0.5"),
            member("d,::ffff:10.1.0.6"),
        ];
        let ipv6 = format!("2.{}8.b.d.0.1.0.0.2.ip6.arpa", "0.".repeat(23));

        for (name, expected) in [
            ("5.0.0.10.in-addr.arpa", Resolution::Members(vec!["a", "c"])),
            ("5.0.0.10.IN-ADDR.Arpa", Resolution::Members(vec!["a", "c"])),
            ("6.0.1.10.in-addr.arpa", Resolution::Members(vec!["d"])),
            (&ipv6, Resolution::Members(vec!["b"])),
            ("0.10.in-addr.arpa", Resolution::NoData),
            ("in-addr.arpa", Resolution::NoData),
            ("8.b.d.0.1.0.0.2.ip6.arpa", Resolution::NoData),
            ("9.0.0.10.in-addr.arpa", Resolution::NxDomain),
            ("1.5.0.0.10.in-addr.arpa", Resolution::NxDomain),
            ("x.10.in-addr.arpa", Resolution::NxDomain),
            ("256.in-addr.arpa", Resolution::NxDomain),
            ("10.ip6.arpa", Resolution::NxDomain),
            ("5.0.0.10.in-addr.fyrd", Resolution::NxDomain),
            ("arpa", Resolution::NxDomain),
        ] {
            assert_eq!(find(&Name::new(name).unwrap(), &cluster), expected, "{name}");
        }
    }
}
