//! Prebuilt member lists for the simulator, whose clusters can be too large to form by joining.

use std::sync::Arc;

use crate::node::Node;
use crate::serf;
use crate::serf::memory::MemberRecord;
use crate::swim::members::Members;
use crate::time::Time;

/// A prebuilt member list for a simulated cluster in which all nodes know each other. Nodes that load it with
/// [`Node::preform`](crate::node::Node::preform) share its memory, except for their later changes.
#[derive(Debug)]
pub struct PreformedCluster {
    pub(super) swim: Members,
    pub(super) serf: serf::Members,
}

impl PreformedCluster {
    /// Builds the member list of a cluster that consists of these nodes.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> PreformedCluster {
        let mut swim = Members::new(0);
        let mut serf = serf::Members::new(0);
        let mut site_tag = None;

        for node in nodes {
            site_tag = site_tag.or(node.swim.sites().tag());
            if let Some(record) = node.swim.own_record()
                && swim.find(&record.facts.name).is_none()
            {
                serf.insert(serf::MemberEntry::new_alive(&record.facts));
                swim.insert(record.clone(), usize::MAX);
            }
        }

        if let Some(tag) = site_tag {
            swim.update_sites(tag);
        }
        swim.share();
        serf.share();
        PreformedCluster { swim, serf }
    }

    /// The member records that each node would have stored if the cluster had formed by joining.
    pub fn records(&self) -> impl Iterator<Item = MemberRecord> {
        self.swim.iter().map(|record| MemberRecord {
            facts: Arc::clone(&record.facts),
            incarnation: record.incarnation,
            status: serf::MemberStatus::Alive,
            status_ltime: 0,
            since: Time::ZERO,
            listed_since: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{CommandId, NodeConfig};
    use crate::serf::{Command, Tags};
    use crate::swim::profile::Profile;

    /// Loading the list sends no messages, and has no effect on a node that is not in it.
    #[test]
    fn nodes_that_share_a_prebuilt_member_list_do_not_see_each_others_changes() {
        let start = |(name, host): (&str, u8)| {
            let profile = Profile::builtin("lan").unwrap();
            let config = NodeConfig::new(name, ([10, 0, 0, host], 7946).into(), profile, 1);
            let mut node = Node::new(config, Time::ZERO).unwrap();
            while node.poll_outgoing().is_some() {}
            node
        };
        let names = ["a", "b", "c", "stranger"];
        let mut nodes: Vec<Node> = names.into_iter().zip(1..).map(start).collect();
        let cluster = PreformedCluster::of(&nodes[..3]);
        for node in &mut nodes {
            node.preform(Time::ZERO, &cluster);
            assert!(node.poll_outgoing().is_none(), "{}", node.local_name());
        }
        let known: Vec<usize> = nodes.iter().map(|node| node.members().len()).collect();
        assert_eq!(known, [3, 3, 3, 1]);

        let tags = Tags::from([("role".to_owned(), "db".to_owned())]);
        let (id, command) = (CommandId(1), Command::SetTags(tags.clone()));
        nodes[0].handle_command(Time::ZERO, id, command);
        let seen = |node: &Node| node.members()[0].tags.clone();
        assert_eq!((seen(&nodes[0]), seen(&nodes[1])), (tags, Tags::new()));
    }
}
