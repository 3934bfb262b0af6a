//! The interface through which the agent's servers and templates read the member list and subscribe to
//! events.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::hub::Subscription;
use fyrd_core::serf::{Member, MemberStatus};
use fyrd_core::time::Time;
use fyrd_core::wire::WireCoordinate;
use fyrd_runtime::members::with_reachable_addresses;

/// How far the member list can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListTrust {
    /// The agent has members to join, and none of them has answered since the start.
    #[default]
    NotJoined,
    /// This host is isolated, so the list is out of date.
    Isolated,
    /// This host is on the smaller side of a network partition. The list is out of date for the other side.
    Minority,
    /// The list is reliable: this host is in contact with other members, or has none to join.
    Full,
}

/// A copy of the member list at one moment, with its reliability.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The name of the agent.
    pub local_name: String,
    /// A number that changes with each change of the members.
    pub version: u64,
    /// All known members, sorted by name. Empty if the caller has the list of this version already.
    pub members: Vec<Arc<Member>>,
    /// The local network addresses of the members that this host can reach directly at such an address, by
    /// name.
    pub local_addrs: BTreeMap<Arc<str>, SocketAddr>,
    /// The members that are listed as failed, but may only be on the other side of a network partition.
    pub unconfirmed_failures: BTreeSet<Arc<str>>,
    /// The reliability of the list.
    pub trust: ListTrust,
    /// The reasons why the list may be incomplete; empty if it is reliable.
    pub warnings: Vec<String>,
    /// The reasons why the list cannot be used to choose the one host that runs a `once` handler or a similar
    /// task; empty if it can.
    pub owner_warnings: Vec<String>,
    /// The reason why templates must not be rendered from this list, if there is one.
    pub render_blocked_reason: Option<String>,
}

impl View {
    /// Moves the members out of the view, each with the address at which programs on this host can reach it.
    pub(crate) fn take_with_reachable_addrs(&mut self) -> Vec<Arc<Member>> {
        with_reachable_addresses(
            std::mem::take(&mut self.members),
            &self.local_addrs,
            &self.local_name,
        )
    }

    /// Like [`View::take_with_reachable_addrs`], with unconfirmed failures listed as alive. Otherwise an
    /// isolated load balancer would drop healthy hosts one by one, and send all traffic to the last of them
    /// when the partition heals.
    pub(crate) fn take_for_routing(&mut self) -> Vec<Arc<Member>> {
        for member in &mut self.members {
            if self.unconfirmed_failures.contains(&member.name) {
                Arc::make_mut(member).status = MemberStatus::Alive;
            }
        }
        self.take_with_reachable_addrs()
    }
}

/// Information about a member that is not part of its entry in the member list.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberDetails {
    /// The time at which the member joined, failed or left.
    pub since: Option<Time>,
    /// The last known network coordinate.
    pub coordinate: Option<WireCoordinate>,
}

/// Read access to the agent's node. Methods return `None` if the agent is shutting down.
#[expect(async_fn_in_trait, reason = "all is done on the agent's own thread")]
pub trait MemberSource: Clone + 'static {
    /// The member list. If its version equals `known`, the members are omitted, because the caller has them
    /// already.
    async fn view(&self, known: Option<u64>) -> Option<View>;
    /// The details of the members with these names, in the same order, and last the details of the agent itself.
    async fn details(&self, names: Vec<Arc<str>>) -> Option<Vec<MemberDetails>>;
    /// The failed members that this node knows only from its peers. They count for a quorum, but are not in
    /// the list.
    async fn inherited_failures(&self) -> Vec<Arc<Member>> {
        Vec::new()
    }
    /// Subscribes to all future events of the node, without coalescing.
    async fn events(&self) -> Option<Subscription>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::{RawAddr, Tags};

    #[test]
    fn failed_member_counts_as_alive_for_routing_only_while_its_failure_is_unconfirmed() {
        let failed = |name: &str| Member {
            name: name.into(),
            addr: RawAddr::V4([127, 0, 0, 1]),
            port: 7946,
            tags: Tags::new(),
            status: MemberStatus::Failed,
            protocol: [1, 5, 2],
            delegate: [2, 5, 5],
        };
        let mut view = View {
            members: vec![failed("confirmed").into(), failed("unconfirmed").into()],
            unconfirmed_failures: ["unconfirmed".into()].into(),
            ..View::default()
        };

        let statuses: Vec<_> = view
            .take_for_routing()
            .iter()
            .map(|member| member.status)
            .collect();
        assert_eq!(statuses, [MemberStatus::Failed, MemberStatus::Alive]);
    }
}
