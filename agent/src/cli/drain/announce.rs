//! Makes sure that a change of the drain reaches other members: gossip is not acknowledged, and a firewall may drop all
//! of it. Uses only requests that Serf agents and all versions of Fyrd offer.

use std::collections::HashMap;
use std::time::Duration;

use fyrd_core::serf::PING_QUERY;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cli::flags::Flags;
use crate::cli::{Failure, members, rpc};
use crate::rpc::client::{Client, Record};
use crate::rpc::stats::{self, Stats};
use crate::rpc::types::{QueryRecordKind, QueryRequest};

/// How far a change has spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Propagation {
    /// All live members have it. In a large cluster, one that can gossip it is enough.
    Cluster,
    /// This number of live members have not confirmed it, and gossip may not reach them.
    AllBut(usize),
    /// There are other live members, and none has answered.
    Nobody,
}

/// Tells up to [`PEERS_MAX`] live members over TCP. If there are more, one is enough if UDP to it works.
pub(super) async fn announce(
    flags: &Flags,
    client: &mut Client,
    stats: &Stats,
) -> Result<Propagation, Failure> {
    let all = client
        .members()
        .await
        .map_err(rpc::failed("Error retrieving members"))?;
    let is_other = |name: &str| Some(name) != stats::NAME.get(stats);
    let live = all
        .iter()
        .filter(|member| member.status == "alive" && is_other(&member.name));
    // The order of a hash map is random, so the members that are tried are not all in one rack.
    let peers: HashMap<String, String> = live
        .map(|member| (member.name.clone(), members::address(member)))
        .collect();
    let count = peers.len();
    if count == 0 {
        return Ok(Propagation::Cluster);
    }

    let mut push_pulls = PushPulls {
        flags,
        untried: peers.into_iter().take(PEERS_MAX).collect(),
        running: JoinSet::new(),
    };
    let Some(first) = push_pulls.sync_with_one().await? else {
        return Ok(Propagation::Nobody);
    };

    if count > PEERS_MAX && answers_over_udp(client, first).await {
        return Ok(Propagation::Cluster);
    }
    Ok(match count - 1 - push_pulls.sync_with_rest().await {
        0 => Propagation::Cluster,
        unconfirmed => Propagation::AllBut(unconfirmed),
    })
}

/// Push/pulls with the chosen members. Each has an RPC connection of its own, so that they run in parallel.
struct PushPulls<'a> {
    flags: &'a Flags,
    /// Names and addresses.
    untried: Vec<(String, String)>,
    /// Each returns the member's name if it has answered.
    running: JoinSet<Option<String>>,
}

impl PushPulls<'_> {
    /// Tries members until one has answered, and returns its name.
    async fn sync_with_one(&mut self) -> Result<Option<String>, Failure> {
        while !(self.untried.is_empty() && self.running.is_empty()) {
            self.start_next().await?;
            if let Ok(Some(Ok(Some(name)))) = timeout(NEXT_PEER_DELAY, self.running.join_next()).await {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Tries all remaining members at once, and returns how many have answered.
    async fn sync_with_rest(mut self) -> usize {
        while !self.untried.is_empty() {
            if self.start_next().await.is_err() {
                // One member has the change, so the command succeeds, and reports the others as unconfirmed.
                break;
            }
        }

        let deadline = Instant::now() + REMAINING_PEERS_TIMEOUT;
        let mut confirmed = 0;
        while let Ok(Some(result)) = timeout_at(deadline, self.running.join_next()).await {
            confirmed += usize::from(matches!(result, Ok(Some(_))));
        }
        confirmed
    }

    async fn start_next(&mut self) -> Result<(), Failure> {
        let Some((name, address)) = self.untried.pop() else {
            return Ok(());
        };
        let mut client = rpc::connect(self.flags)
            .await
            .map_err(rpc::failed("Error connecting to Serf agent"))?;
        // Bare spawn: this is a command, not the agent, and it reads the result.
        self.running.spawn(async move {
            // A join is a push/pull. Without `replay`, Serf would skip the events that it has not yet received.
            let joined = client.join(vec![address], true).await;
            joined.is_ok_and(|joined| joined.num > 0).then_some(name)
        });
        Ok(())
    }
}

/// True if the member acknowledges a query. Both the query and the ack are datagrams.
async fn answers_over_udp(client: &mut Client, member: String) -> bool {
    let ping = QueryRequest {
        name: PING_QUERY.to_owned(),
        filter_nodes: vec![member],
        request_ack: true,
        timeout: ACK_TIMEOUT.as_nanos() as i64,
        ..QueryRequest::default()
    };
    if client.query(ping).await.is_err() {
        return false;
    }
    let first = client.next_record().await;
    matches!(first, Ok((_, Record::Query(record))) if record.r#type == QueryRecordKind::Ack)
}

/// The maximum number of members that are tried. Each push/pull carries the whole member list.
const PEERS_MAX: usize = 16;

/// The time after which another member is tried as well. A member may be down without being listed as failed yet.
const NEXT_PEER_DELAY: Duration = Duration::from_millis(500);

/// Allows for several retries of the query, or for six gossip rounds of a Serf agent on `wan`.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps a member that is down from delaying the command for a whole TCP timeout.
const REMAINING_PEERS_TIMEOUT: Duration = Duration::from_secs(5);
