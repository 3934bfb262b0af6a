//! Summarises a peer's member list: how it lists this node, and which gateways and members could test this
//! node's address.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rand::seq::{IteratorRandom, SliceRandom};

use crate::swim::Context;
use crate::swim::exchange::full_list::address_of;
use crate::swim::members::{Members, State};
use crate::wire::message::{PushNodeState, PushPull};
use crate::wire::{GATEWAY, GUEST, has_tag};

/// The number of gateways that a node considers at a time.
pub const GATEWAYS_MAX: usize = 3;

/// The summary of one member list.
#[derive(Clone, Debug)]
pub struct MemberListSummary {
    /// The address at which this node reaches the list's owner.
    pub peer: SocketAddr,
    /// The members to ping for a test of an address: the peer, and a random other one that is not behind NAT.
    pub echo_peers: Vec<SocketAddr>,
    /// The live gateways in random order. If the list has this node at a port of one, that one comes first.
    pub gateways: Vec<SocketAddr>,
    /// This node's entry in the list.
    pub own_entry: Option<OwnEntry>,
    /// False if the list names no other member: the peer is this node itself, or has no working address.
    pub lists_other_members: bool,
}

/// The entry of this node in a peer's list.
#[derive(Clone, Copy, Debug)]
pub struct OwnEntry {
    pub addr: SocketAddr,
    pub is_alive: bool,
    pub is_failed: bool,
    pub has_guest_tag: bool,
}

impl MemberListSummary {
    /// Summarises the member list that `peer` has sent.
    pub fn from_list(cx: &mut Context<'_>, peer: SocketAddr, list: &PushPull<'_>) -> MemberListSummary {
        let own = cx.config;
        let is_other = |node: &&PushNodeState<'_>| node.name != &*own.facts.name;
        let listing = OwnEntry::from_list(cx, list);

        let live = list.nodes.iter().filter(is_other);
        let live = live.filter(|node| node.state == State::Alive.code());
        let gateways = live.clone().filter(|node| has_tag(node.meta, GATEWAY));
        let mut gateways: Vec<SocketAddr> = gateways.filter_map(address_of).collect();
        gateways.shuffle(cx.rng);
        gateways.sort_by_key(|gateway| !listing.is_some_and(|listing| listing.is_at_gateway(*gateway)));

        let direct = live
            .filter(|node| !has_tag(node.meta, GUEST))
            .filter_map(address_of);
        let other = direct.filter(|addr| *addr != peer && *addr != own.facts.socket());
        MemberListSummary {
            peer,
            echo_peers: [peer].into_iter().chain(other.choose(cx.rng)).collect(),
            gateways,
            own_entry: listing,
            lists_other_members: list.nodes.iter().any(|node| is_other(&node)),
        }
    }

    /// Creates a survey without a member list, from only a peer and perhaps some gateways.
    pub fn without_list(peer: SocketAddr, gateways: Vec<SocketAddr>) -> MemberListSummary {
        MemberListSummary {
            peer,
            echo_peers: Vec::new(),
            gateways,
            own_entry: None,
            lists_other_members: true,
        }
    }

    /// Returns true if the peer has declared this node failed, or has forgotten it.
    pub fn lists_me_as_failed(&self) -> bool {
        self.lists_other_members && self.own_entry.is_none_or(|listing| listing.is_failed)
    }

    /// Returns true if the peer does not list this node as alive, which suggests that its packets do not
    /// arrive.
    pub fn lacks_me_as_alive(&self) -> bool {
        self.lists_other_members && self.own_entry.is_none_or(|listing| !listing.is_alive)
    }
}

/// Returns true if this list belongs to another cluster: it names neither this node nor any of its live or failed
/// members. A host that has left and started on its own sends such a list.
pub fn is_from_other_cluster(cx: &Context<'_>, members: &Members, list: &PushPull<'_>) -> bool {
    let sought = cx.delegate.sought();
    let sought: BTreeSet<&str> = sought.iter().map(|facts| &*facts.name).collect();
    let is_member = |name| cx.is_me(name) || sought.contains(name) || members.live_named(name).is_some();
    !list.nodes.is_empty() && !list.nodes.iter().any(|node| is_member(node.name))
}

impl OwnEntry {
    /// Finds this node's entry in a peer's list.
    pub(super) fn from_list(cx: &Context<'_>, list: &PushPull<'_>) -> Option<OwnEntry> {
        let node = list.nodes.iter().find(|node| cx.is_me(node.name))?;
        Some(OwnEntry {
            addr: address_of(node)?,
            is_alive: node.state == State::Alive.code(),
            is_failed: node.state >= State::Dead.code(),
            has_guest_tag: has_tag(node.meta, GUEST),
        })
    }

    /// Returns true if the entry is a port of this gateway.
    pub fn is_at_gateway(&self, gateway: SocketAddr) -> bool {
        self.has_guest_tag && self.addr.ip() == gateway.ip()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::swim::members::Facts;
    use crate::swim::testing::{alive, start};
    use crate::time::Time;

    #[test]
    fn a_member_list_is_from_another_cluster_only_if_it_names_no_known_member() {
        let (mut swim, mut env) = start(1);
        let liveness = &mut swim.detector.liveness;
        liveness.handle_alive(&mut env.at(Time::ZERO), &alive("live", 2, 1));
        let failed = Facts {
            name: "failed".into(),
            ..(*swim.members().own().unwrap().facts).clone()
        };
        env.failed.push((Time::ZERO, Arc::new(failed)));

        for (names, expected) in [
            ("x y", true),
            ("x me", false),
            ("x live", false),
            ("x failed", false),
            ("", false),
        ] {
            let node = |name| PushNodeState {
                name,
                ..Default::default()
            };
            let list = PushPull {
                nodes: names.split_whitespace().map(node).collect(),
                ..Default::default()
            };
            assert_eq!(
                is_from_other_cluster(&env.at(Time::ZERO), swim.members(), &list),
                expected,
                "{names}"
            );
        }
    }
}
