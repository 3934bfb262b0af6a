//! `force-leave -failed-for`: marks all members as left that have been failed for some time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::daemon::{Agent, SHUTDOWN_ERROR};
use crate::rpc::server::Backend;
use fyrd_core::node::Node;
use fyrd_core::serf::MemberStatus;
use fyrd_runtime::clock;
use fyrd_runtime::problem::Problem;

/// The number of leave intents that are gossiped at the same time. Each waits for its broadcast, and members drop
/// intents from a queue that grows too long.
const MAX_CONCURRENT_LEAVES: usize = 256;

pub(super) async fn force_leave_failed_members(
    agent: &Agent,
    age: Duration,
    prune: bool,
) -> Result<Vec<String>, Problem> {
    let now = clock::now();
    let failed = move |node: &Node| -> Vec<Arc<str>> {
        let members = node.members().into_iter();
        let failed = members.filter(|member| node.status_of(&member.name) == Some(MemberStatus::Failed));
        let listed = failed.filter_map(|member| node.since(&member.name).map(|since| (member, since)));
        let all = listed.chain(node.inherited_failures());
        let old = all.filter(|(_, since)| now.since(*since) >= age);
        let names = old.map(|(member, _)| Arc::clone(&member.name));

        // A host that is no longer listed still blocks a new primary key.
        let remembered: BTreeSet<_> = node
            .unlisted_members()
            .iter()
            .map(|member| Arc::clone(&member.name))
            .collect();
        let holders = node.absent_key_holders().into_iter();
        let unlisted = holders
            .filter(|holder| node.status_of(&holder.name).is_none() && !remembered.contains(&holder.name));
        let old = unlisted.filter(|holder| now.since(holder.since) >= age);
        names.chain(old.map(|holder| holder.name)).collect()
    };

    let mut names = agent.0.driver.read(failed).await.map_err(|_| SHUTDOWN_ERROR)?;
    names.sort();

    for batch in names.chunks(MAX_CONCURRENT_LEAVES) {
        let mut running = JoinSet::new();
        for name in batch {
            let agent = agent.clone();
            let name = name.to_string();
            // Bare spawn: `join_all` passes a panic on to the request.
            running.spawn_local(async move { agent.force_leave(name, prune).await });
        }
        // An error only means that a broadcast is slow. The intent has been applied, and push/pull spreads
        // it.
        running.join_all().await;
    }
    Ok(names.iter().map(ToString::to_string).collect())
}
