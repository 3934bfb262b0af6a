//! Resolves a DNS name to members, addresses or services.
//!
//! | name, without the zone | stands for |
//! | --- | --- |
//! | `NAME.node` | the member of this name |
//! | `VALUE.KEY`, and more such pairs | the healthiest members with all these tags |
//! | `_PORT._tcp.VALUE.KEY` | the same members, each with the port in its tag `PORT` |
//! | `0a000005.addr` | the address 10.0.0.5 |
//!
//! DNS ignores case. So names and tags that differ only in case have the same DNS name.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use fyrd_core::serf::Member;
use fyrd_runtime::members::ready::retain_ready;
use fyrd_runtime::members::tag_port;

/// The last label in the DNS names of members.
pub(super) const NODE_LABEL: &[u8] = b"node";

/// The last label in the DNS names of addresses.
const ADDR_LABEL: &[u8] = b"addr";

/// The tag with the weight of a service.
const WEIGHT_TAG: &[u8] = b"weight";

/// What a name resolves to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Resolution<'a> {
    /// The name does not exist.
    NxDomain,
    /// The name exists but has no records. Longer names that end with it may have some.
    NoData,
    /// The addresses of hosts.
    Hosts(Vec<IpAddr>),
    /// The addresses and ports of programs.
    Services(Vec<Service>),
    /// The names of members.
    Members(Vec<&'a str>),
}

/// The address and port of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Service {
    pub(super) ip: IpAddr,
    pub(super) port: u16,
    pub(super) weight: u16,
}

/// Resolves a name. `labels` are its labels before the zone. The result has the order of `live`. For `ready_threshold`,
/// see [`retain_ready`].
pub(super) fn find(labels: &[&[u8]], live: &[Arc<Member>], ready_threshold: f64) -> Resolution<'static> {
    match labels {
        [] => Resolution::NoData,
        [name @ .., last] if last.eq_ignore_ascii_case(NODE_LABEL) => resolve_node(name, live),
        [name @ .., last] if last.eq_ignore_ascii_case(ADDR_LABEL) => resolve_address(name),
        [service, protocol, pairs @ ..] if is_protocol(protocol) => match service.split_first() {
            Some((b'_', tag)) if !tag.is_empty() => services(tag, pairs, live, ready_threshold),
            _ => Resolution::NxDomain,
        },
        [protocol, pairs @ ..] if is_protocol(protocol) => no_data_if(!with_tags(pairs, live).is_empty()),
        // The name begins with a key and lacks the value. It exists if a member has this key and the other tags.
        [key, pairs @ ..] if pairs.len().is_multiple_of(2) => {
            let has_key = |member: &&Arc<Member>| tag(member, key).is_some();
            let has_others = |member: &&Arc<Member>| has_tags(member, pairs);
            no_data_if(live.iter().filter(has_key).any(|member| has_others(&member)))
        }
        pairs => {
            let mut members = with_tags(pairs, live);
            if members.is_empty() {
                return Resolution::NxDomain;
            }
            retain_ready(&mut members, ready_threshold, |member| &member.tags);
            hosts(&members)
        }
    }
}

fn no_data_if(name_exists: bool) -> Resolution<'static> {
    if name_exists {
        Resolution::NoData
    } else {
        Resolution::NxDomain
    }
}

fn is_protocol(label: &[u8]) -> bool {
    label.eq_ignore_ascii_case(b"_tcp") || label.eq_ignore_ascii_case(b"_udp")
}

/// The members with this name. If the names of several members differ only in case, the result has the
/// addresses of all these members.
fn resolve_node(labels: &[&[u8]], live: &[Arc<Member>]) -> Resolution<'static> {
    // The number of labels that a member's name has before the given labels. `None` if the name does not end
    // with the given labels.
    let rest = |member: &Arc<Member>| {
        let mut own = member.name.as_bytes().rsplit(|byte| *byte == b'.');
        let is_same = |label: &&[u8]| own.next().is_some_and(|own| matches_label(own, label));
        labels.iter().rev().all(is_same).then(|| own.count())
    };

    let found: Vec<(&Arc<Member>, usize)> = live
        .iter()
        .filter_map(|member| Some((member, rest(member)?)))
        .collect();
    let named: Vec<&Arc<Member>> = found
        .iter()
        .filter(|(_, rest)| *rest == 0)
        .map(|(member, _)| *member)
        .collect();
    if named.is_empty() {
        no_data_if(labels.is_empty() || !found.is_empty())
    } else {
        hosts(&named)
    }
}

/// The address that a label encodes. Every address has a name, so a client can keep using the name of a host that has
/// left.
fn resolve_address(labels: &[&[u8]]) -> Resolution<'static> {
    let [label] = labels else {
        return no_data_if(labels.is_empty());
    };
    let digits = std::str::from_utf8(label)
        .ok()
        .filter(|text| text.bytes().all(|byte| byte.is_ascii_hexdigit()));
    let ip = digits.and_then(|digits| match digits.len() {
        8 => Some(Ipv4Addr::from(u32::from_str_radix(digits, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from(u128::from_str_radix(digits, 16).ok()?).into()),
        _ => None,
    });
    ip.map_or(Resolution::NxDomain, |ip| Resolution::Hosts(vec![ip]))
}

/// The label that encodes an address. The label of [`addr_suffix_label`] follows it.
pub(super) fn ip_label(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => format!("{:08x}", u32::from(ip)),
        IpAddr::V6(ip) => format!("{:032x}", u128::from(ip)),
    }
}

/// The label that follows the label of an address.
pub(super) fn addr_suffix_label() -> &'static [u8] {
    ADDR_LABEL
}

fn hosts(members: &[&Arc<Member>]) -> Resolution<'static> {
    let mut seen = BTreeSet::new();
    let all = members.iter().map(|member| member.addr.ip());
    Resolution::Hosts(all.filter(|ip| seen.insert(*ip)).collect())
}

fn services(key: &[u8], pairs: &[&[u8]], live: &[Arc<Member>], ready_threshold: f64) -> Resolution<'static> {
    let mut members = with_tags(pairs, live);
    members.retain(|member| tag(member, key).is_some());
    if members.is_empty() {
        return Resolution::NxDomain;
    }

    let port = |member: &Arc<Member>| tag_port::parse(tag(member, key)?);
    members.retain(|member| port(member).is_some());
    retain_ready(&mut members, ready_threshold, |member| &member.tags);

    let mut seen = BTreeSet::new();
    let all = members.iter().filter_map(|member| {
        let weight = tag(member, WEIGHT_TAG).and_then(|weight| weight.parse().ok());
        Some(Service {
            ip: member.addr.ip(),
            port: port(member)?,
            weight: weight.unwrap_or(1),
        })
    });
    let all: Vec<Service> = all
        .filter(|service| seen.insert((service.ip, service.port)))
        .collect();
    if all.is_empty() {
        Resolution::NoData
    } else {
        Resolution::Services(all)
    }
}

/// The members that have all these tags. Without a whole pair of value and key, no member is returned.
fn with_tags<'a>(pairs: &[&[u8]], live: &'a [Arc<Member>]) -> Vec<&'a Arc<Member>> {
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Vec::new();
    }
    live.iter().filter(|member| has_tags(member, pairs)).collect()
}

/// True if a member has all these tags, each given as a value and its key.
fn has_tags(member: &Member, pairs: &[&[u8]]) -> bool {
    pairs.as_chunks::<2>().0.iter().all(|[value, key]| {
        let mut tags = member.tags.iter();
        tags.any(|(own_key, own)| {
            matches_label(own_key.as_bytes(), key) && matches_label(own.as_bytes(), value)
        })
    })
}

fn tag<'a>(member: &'a Member, key: &[u8]) -> Option<&'a str> {
    let mut tags = member.tags.iter();
    tags.find(|(own, _)| matches_label(own.as_bytes(), key))
        .map(|(_, value)| value.as_str())
}

fn matches_label(text: &[u8], label: &[u8]) -> bool {
    text.eq_ignore_ascii_case(label) || !text.is_ascii() && is_punycode_of(text, label)
}

/// True if `label` is the form in which browsers ask for `text`, such as `xn--bro-pc-3ya` for `büro-pc`.
fn is_punycode_of(text: &[u8], label: &[u8]) -> bool {
    let label = label.to_ascii_lowercase();
    let code = label
        .strip_prefix(b"xn--")
        .and_then(|code| str::from_utf8(code).ok());
    let decoded = code.and_then(|code| punycode::decode(code).ok());
    decoded.is_some_and(|decoded| decoded == String::from_utf8_lossy(text).to_lowercase())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use fyrd_core::serf::{MemberStatus, RawAddr};
    use fyrd_runtime::members::ready::{DRAIN, UNREADY};

    /// A member from `NAME ADDRESS KEY=VALUE...`, with commas between them.
    pub(in crate::dns) fn member(text: &str) -> Arc<Member> {
        let mut words = text.split(',');
        let name = words.next().unwrap();
        let ip: IpAddr = words.next().unwrap().parse().unwrap();
        let tags = words.filter_map(|pair| pair.split_once('='));
        Arc::new(Member {
            name: name.into(),
            addr: RawAddr::from(ip),
            port: 7946,
            tags: tags
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            status: MemberStatus::Alive,
            protocol: [1, 5, 2],
            delegate: [2, 5, 4],
        })
    }

    /// What a name resolves to, as a short string. A vertical bar separates labels.
    fn resolution(name: &str, live: &[&str]) -> String {
        let live: Vec<Arc<Member>> = live.iter().map(|text| member(text)).collect();
        let labels: Vec<&[u8]> = match name {
            "" => Vec::new(),
            name => name.split('|').map(str::as_bytes).collect(),
        };

        let texts: Vec<String> = match find(&labels, &live, 0.0) {
            Resolution::NxDomain => return "nothing".to_owned(),
            Resolution::NoData => return "empty".to_owned(),
            Resolution::Hosts(ips) => ips.iter().map(ToString::to_string).collect(),
            Resolution::Services(all) => all
                .iter()
                .map(|service| format!("{}:{}/{}", service.ip, service.port, service.weight))
                .collect(),
            Resolution::Members(names) => names.iter().map(ToString::to_string).collect(),
        };
        texts.join(" ")
    }

    #[test]
    fn members_are_found_by_name() {
        let cluster = [
            "web-1.example.com,10.0.0.1",
            "Web,10.0.0.2",
            "my host,10.0.0.3",
            "höst,2001:db8::4",
            "mapped,::ffff:10.0.0.5",
            "a..b,10.0.0.6",
            "web,10.0.0.7",
            "büro-pc,10.0.0.8",
            "Büro-PC.example,10.0.0.9",
        ];

        for (name, expected) in [
            ("web-1|example|com|node", "10.0.0.1"),
            ("WEB-1|Example|com|NODE", "10.0.0.1"),
            // Two members whose names differ only in case.
            ("web|node", "10.0.0.2 10.0.0.7"),
            ("my host|node", "10.0.0.3"),
            ("höst|node", "2001:db8::4"),
            // Punycode, as browsers and curl send it.
            ("xn--bro-pc-3ya|node", "10.0.0.8"),
            ("XN--BRO-PC-3YA|example|node", "10.0.0.9"),
            ("xn--kln-sna|node", "nothing"),
            ("mapped|node", "10.0.0.5"),
            // Names that only have names below them.
            ("example|com|node", "empty"),
            ("com|node", "empty"),
            ("node", "empty"),
            ("", "empty"),
            ("web-1|node", "nothing"),
            ("x|web-1|example|com|node", "nothing"),
            ("web-1.example.com|node", "nothing"),
            ("a|b|node", "nothing"),
            ("nobody|node", "nothing"),
        ] {
            assert_eq!(resolution(name, &cluster), expected, "{name}");
        }
    }

    #[test]
    fn hex_labels_resolve_to_their_address() {
        for (name, expected) in [
            ("0a000005|addr", "10.0.0.5"),
            ("0A0000fF|ADDR", "10.0.0.255"),
            ("20010db8000000000000000000000004|addr", "2001:db8::4"),
            ("addr", "empty"),
            ("+a000005|addr", "nothing"),
            ("0a0005|addr", "nothing"),
            ("x|0a000005|addr", "nothing"),
        ] {
            assert_eq!(resolution(name, &[]), expected, "{name}");
        }
        for ip in ["10.0.0.5", "2001:db8::4", "::1"] {
            assert_eq!(
                resolution(&format!("{}|addr", ip_label(ip.parse().unwrap())), &[]),
                ip
            );
        }
    }

    #[test]
    fn members_are_found_by_their_tags() {
        let cluster = [
            "a,10.0.0.1,role=web,dc=eu,http=8080",
            "b,10.0.0.2,role=web,dc=us,http=80/tcp,weight=5",
            "c,10.0.0.3,role=db,dc=eu,v=1.2,x=",
            "d,10.0.0.1,role=web,dc=eu,http=8081,weight=300,Team=Blue Sky",
            "e,10.0.0.1,role=web,dc=eu,http=8080",
            "f,10.0.0.6,role=mail,smtp=+025",
        ];

        for (name, expected) in [
            ("web|role", "10.0.0.1 10.0.0.2"),
            ("WEB|Role", "10.0.0.1 10.0.0.2"),
            ("web|role|eu|dc", "10.0.0.1"),
            ("eu|dc|web|role", "10.0.0.1"),
            ("db|role|us|dc", "nothing"),
            ("1.2|v", "10.0.0.3"),
            ("1|2|v", "nothing"),
            ("blue sky|team", "10.0.0.1"),
            ("|x", "10.0.0.3"),
            ("role", "empty"),
            ("role|eu|dc", "empty"),
            ("v|us|dc", "nothing"),
            ("color", "nothing"),
            ("_http|_tcp|web|role", "10.0.0.1:8080/1 10.0.0.1:8081/300"),
            ("_HTTP|_udp|eu|dc|web|role", "10.0.0.1:8080/1 10.0.0.1:8081/300"),
            ("_http|_tcp|us|dc", "empty"),
            ("_smtp|_tcp|mail|role", "10.0.0.6:25/1"),
            ("_http|_tcp|db|role", "nothing"),
            ("_tcp|web|role", "empty"),
            ("_tcp|no|role", "nothing"),
            ("_tcp", "nothing"),
            ("_http|_tcp", "nothing"),
            ("http|_tcp|web|role", "nothing"),
            ("_|_tcp|web|role", "nothing"),
            ("_http|_tcp|role", "nothing"),
            ("x|_http|_tcp|web|role", "nothing"),
        ] {
            assert_eq!(resolution(name, &cluster), expected, "{name}");
        }
    }

    #[test]
    fn unready_members_are_omitted_while_ready_ones_exist() {
        let ready = "a,10.0.0.1,role=web,http=1";
        let unready = format!("b,10.0.0.2,role=web,http=2,{UNREADY}=web");
        let drained = format!("c,10.0.0.3,role=web,http=3,{DRAIN}=disk");
        let without_port = "d,10.0.0.4,role=web";

        for (cluster, hosts, services) in [
            (&[ready, &unready, &drained][..], "10.0.0.1", "10.0.0.1:1/1"),
            (&[&unready, &drained], "10.0.0.2", "10.0.0.2:2/1"),
            (&[&drained], "10.0.0.3", "10.0.0.3:3/1"),
            // A ready host that does not offer the service does not displace the others.
            (&[&unready, without_port], "10.0.0.4", "10.0.0.2:2/1"),
        ] {
            assert_eq!(resolution("web|role", cluster), hosts, "{cluster:?}");
            assert_eq!(
                resolution("_http|_tcp|web|role", cluster),
                services,
                "{cluster:?}"
            );
        }
        assert_eq!(
            resolution("c|node", &[ready, &drained]),
            "10.0.0.3",
            "a host keeps its name"
        );
    }
}
