//! The members, and the events from now on, for the servers and the templates of an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::hub::Subscription;
use fyrd_core::serf::{Member, MemberStatus};
use fyrd_core::time::Time;
use fyrd_core::wire::WireCoordinate;
use fyrd_runtime::members::reached;

/// The reliability of the list of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trust {
    /// The agent has members to join, and none of them has answered since the start.
    #[default]
    Unmet,
    /// This host is cut off, and the list is out of date.
    CutOff,
    /// This host is cut off together with some members. The list is out of date for all others.
    Minority,
    /// The list is as good as it can be. This host hears other members, or has no members to join.
    Full,
}

/// The members at one moment.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The name of the agent.
    pub me: String,
    /// A number that changes with each change of the members.
    pub version: u64,
    /// All known members, sorted by name. Empty if the caller has the list of this version already.
    pub members: Vec<Arc<Member>>,
    /// The addresses of members that only hosts near them can use, and that answer this host.
    pub nearby: BTreeMap<Arc<str>, SocketAddr>,
    /// The failed members that may only be on the other side of a partition.
    pub unconfirmed: BTreeSet<Arc<str>>,
    /// The reliability of the list.
    pub trust: Trust,
    /// The reasons why the list may be incomplete; empty if it is reliable.
    pub doubts: Vec<String>,
    /// The reasons why the list cannot name the owner of a job.
    pub owner_doubts: Vec<String>,
    /// The reason why no file may be written from the list, if there is one.
    pub unwritable: Option<String>,
}

impl View {
    /// Takes the members out, under the addresses at which programs on this host reach them.
    pub fn take_reached(&mut self) -> Vec<Arc<Member>> {
        reached(std::mem::take(&mut self.members), &self.nearby, &self.me)
    }

    /// Like [`View::take_reached`], with unconfirmed failures listed as alive. Otherwise a load balancer that is cut off
    /// would drop healthy hosts one by one, and send all traffic to the last of them when the partition heals.
    pub fn take_for_routing(&mut self) -> Vec<Arc<Member>> {
        for member in &mut self.members {
            if self.unconfirmed.contains(&member.name) {
                Arc::make_mut(member).status = MemberStatus::Alive;
            }
        }
        self.take_reached()
    }
}

/// Facts about a member that the agent keeps beside the member's entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Details {
    /// The time at which the member joined, failed or left.
    pub since: Option<Time>,
    /// The last known network coordinate.
    pub coordinate: Option<WireCoordinate>,
}

/// The node of an agent. `None` means that the agent is about to end.
#[expect(async_fn_in_trait, reason = "all is done on the agent's own thread")]
pub trait Source: Clone + 'static {
    /// The members. A caller that has the list of version `known` gets a new list only if the version differs.
    async fn view(&self, known: Option<u64>) -> Option<View>;
    /// The details of the members with these names, in the same order, and last the details of the agent itself.
    async fn details(&self, names: Vec<Arc<str>>) -> Option<Vec<Details>>;
    /// The failed members that count for a quorum, but are not in the list.
    async fn inherited_failures(&self) -> Vec<Arc<Member>> {
        Vec::new()
    }
    /// All events of the node from now on. They are not delayed to coalesce them.
    async fn events(&self) -> Option<Subscription>;
}

#[cfg(test)]
mod tests {
    use super::*;
    use fyrd_core::serf::{RawAddr, Tags};

    #[test]
    fn only_unconfirmed_failures_are_routed_to_as_alive() {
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
            unconfirmed: ["unconfirmed".into()].into(),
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
