//! Information derived from the member list and its tags: which members are ready for work, which member owns a job,
//! and on which port a member serves.

pub mod list_trust;
pub mod owner;
pub mod probe_timing;
pub mod reach;
pub mod ready;
pub mod report;
pub mod reserved;
pub mod sites;
pub mod tag_port;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use fyrd_core::node::Node;
use fyrd_core::serf::{Member, MemberStatus, RawAddr, tags};

/// The members, each with the address at which programs on this host can reach it. `nearby` holds the local addresses
/// at which members have answered this host.
///
/// Other hosts behind NAT are omitted: their address is that of their gateway, which relays only agent traffic. The
/// local host, `me`, is always included.
pub fn with_reachable_addresses(
    members: Vec<Arc<Member>>,
    nearby: &BTreeMap<Arc<str>, SocketAddr>,
    me: &str,
) -> Vec<Arc<Member>> {
    let with_usable_address = |member: Arc<Member>| match nearby.get(&member.name) {
        Some(at) => Some(Arc::new(Member {
            addr: RawAddr::from(at.ip()),
            port: at.port(),
            ..(*member).clone()
        })),
        None => Some(member).filter(|member| *member.name == *me || !member.tags.contains_key(tags::GUEST)),
    };
    members.into_iter().filter_map(with_usable_address).collect()
}

/// The failed members that count towards a quorum, but are not in the member list.
pub fn unlisted_failed_members(node: &Node) -> Vec<Arc<Member>> {
    let mut members = node.unlisted_members();
    members.retain(|member| member.status == MemberStatus::Failed);
    members
}

/// The members that a quorum counts, sorted by name.
pub fn quorum_members(node: &Node) -> Vec<Arc<Member>> {
    let mut members = node.members();
    members.extend(unlisted_failed_members(node));
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_get_their_site_local_address_and_unreachable_hosts_behind_nat_are_omitted() {
        let member = |name: &str, tag: Option<&str>| {
            Arc::new(Member {
                name: name.into(),
                addr: RawAddr::V4([192, 0, 2, 1]),
                port: 7946,
                tags: tag
                    .map(|tag| (tag.to_owned(), "x".to_owned()))
                    .into_iter()
                    .collect(),
                status: MemberStatus::Alive,
                protocol: [1, 5, 2],
                delegate: [2, 5, 5],
            })
        };
        let members = vec![
            member("far", Some(tags::INSIDE)),
            member("near", Some(tags::INSIDE)),
            member("guest", Some(tags::GUEST)),
            member("my-neighbour", Some(tags::GUEST)),
            member("me", Some(tags::GUEST)),
        ];
        let at = |host| (Arc::from(host), SocketAddr::from(([10, 0, 0, 5], 7947)));
        let nearby = BTreeMap::from([at("near"), at("my-neighbour"), at("unknown")]);

        let reached = with_reachable_addresses(members, &nearby, "me");

        let seen = reached
            .iter()
            .map(|member| format!("{} {}", member.name, member.addr.socket(member.port)));
        assert_eq!(
            seen.collect::<Vec<_>>(),
            [
                "far 192.0.2.1:7946",
                "near 10.0.0.5:7947",
                "my-neighbour 10.0.0.5:7947",
                "me 192.0.2.1:7946"
            ]
        );
    }
}
