//! Checks that a quorum of the members is reachable.
//!
//! In a network partition, members are declared failed one by one. For a while, the smaller side still lists most
//! members of the other side as alive. Therefore an agent asks the members before it runs a handler that needs a
//! quorum.
//!
//! Only a handler's *candidates* count: the members whose tags allow them to run it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::time::timeout;
use tracing::{info, warn};

use super::rule::HandlerConditions;
use super::spec::HandlerSpec;
use fyrd_core::node::Node;
use fyrd_core::serf::{Member, MemberStatus, PING_QUERY, QueryParams, Tags};
use fyrd_runtime::driver::{CommandError, Handle, QueryReplies, QueryReply};
use fyrd_runtime::members::owner::Quorum;
use fyrd_runtime::members::quorum_members;

/// How long members get to ack a quorum ping. Half of a large cluster answers within two seconds.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of pings for one quorum check. Acks can get lost.
const MAX_PING_ATTEMPTS: usize = 2;

/// How long the acks of a ping are reused, so that a burst of events needs only one ping a second.
const ACK_CACHE_TTL: Duration = Duration::from_secs(1);

/// The maximum total length of the candidates' names in the node filter of a ping. With longer names, the
/// ping has no filter and goes to all members. By default, a query is limited to 1024 bytes.
const NODE_FILTER_MAX_BYTES: usize = 512;

/// Checks quorums by pinging the members. It caches the time of the last ping, and the members that acked it.
#[derive(Debug, Default)]
pub(super) struct QuorumChecker(Mutex<Option<(Instant, BTreeSet<String>)>>);

impl QuorumChecker {
    /// True if a quorum of the handler's candidates (the members that may run it) acks a ping from this
    /// agent, whose name is `me`. Always true for a handler without a quorum.
    pub(super) async fn has_quorum(&self, node: &Handle, me: &str, spec: &HandlerSpec) -> bool {
        let quorum = spec.conditions.once.unwrap_or_default();
        if quorum == Quorum::None {
            return true;
        }

        // Other handlers of the same event wait here for the lock, and then use the same answers.
        let mut last = self.0.lock().await;
        last.take_if(|(pinged_at, _)| pinged_at.elapsed() >= ACK_CACHE_TTL);
        let mut attempts = 0;
        loop {
            let Some(Candidates { alive, total }) = Candidates::read(node, me, &spec.conditions).await else {
                // The node has stopped, so no ping is possible. Trust its last member list, which made this
                // agent the owner.
                return true;
            };

            let answered = last.as_ref().map(|(_, names)| alive.intersection(names).count());
            if answered.is_some_and(|count| quorum.is_met(count, total)) {
                return true;
            }
            if !quorum.is_met(alive.len(), total) {
                let name = &spec.name;
                let count = alive.len();
                info!(target: "agent", "Skipping handler {name}: no quorum, only {count} of {total} candidates are alive");
                return false;
            }
            if attempts == MAX_PING_ATTEMPTS {
                let name = &spec.name;
                let count = answered.unwrap_or_default();
                info!(target: "agent", "Skipping handler {name}: no quorum, only {count} of {total} candidates \
                    answered");
                return false;
            }

            attempts += 1;
            let pinged_at = Instant::now();
            let mut names = BTreeSet::from([me.to_owned()]);
            let is_enough = |count| quorum.is_met(count, total);
            // On timeout, keep the acks that have arrived so far.
            let _ = timeout(ACK_TIMEOUT, collect_acks(node, &alive, &mut names, is_enough)).await;
            *last = Some((pinged_at, names));
        }
    }
}

/// The members that count for a handler's quorum: those with the tag in its `at` condition, or all members.
struct Candidates {
    alive: BTreeSet<String>,
    /// The number of alive and failed members.
    total: usize,
}

impl Candidates {
    async fn read(node: &Handle, me: &str, rule: &HandlerConditions) -> Option<Candidates> {
        let members = node.read(quorum_members).await.ok()?;

        // Count this host as alive even while it leaves, because it still runs its last jobs then.
        let status_of = |member: &Member| {
            if *member.name == *me {
                MemberStatus::Alive
            } else {
                member.status
            }
        };
        let with = |status| {
            let at = rule.at.as_ref();
            members.iter().filter(move |member| {
                status_of(member) == status && at.is_none_or(|at| at.matches(&member.tags))
            })
        };

        let alive: BTreeSet<String> = with(MemberStatus::Alive)
            .map(|member| member.name.to_string())
            .collect();
        let total = alive.len() + with(MemberStatus::Failed).count();
        Some(Candidates { alive, total })
    }
}

/// Sends a ping query, and adds the candidates that ack it to `names` until `is_enough` accepts their number.
async fn collect_acks(
    node: &Handle,
    candidates: &BTreeSet<String>,
    names: &mut BTreeSet<String>,
    is_enough: impl Fn(usize) -> bool,
) {
    if matches!(node.read(Node::supports_queries).await, Ok(false)) {
        // An old protocol version has no queries. Members that are listed as alive then count as reachable.
        names.extend(candidates.iter().cloned());
        return;
    }

    let mut answers = match send_ping(node, candidates).await {
        Ok(answers) => answers,
        Err(error) => {
            warn!(target: "agent", "Failed to ping members for a handler's quorum: {error}");
            return;
        }
    };
    while !is_enough(names.len())
        && let Some(answer) = answers.recv().await
    {
        if let QueryReply::Ack { from } = answer
            && candidates.contains(&from)
        {
            names.insert(from);
        }
    }
}

/// Pings the candidates, or all members if the candidates' names do not fit into a query.
async fn send_ping(node: &Handle, candidates: &BTreeSet<String>) -> Result<QueryReplies, CommandError> {
    // Members, including those that run Serf, ack this query without passing it to their handlers.
    let ping = |filter_nodes| QueryParams {
        name: PING_QUERY.to_owned(),
        payload: Vec::new(),
        filter_nodes,
        filter_tags: Tags::new(),
        request_ack: true,
        relay_factor: 0,
        timeout: Some(ACK_TIMEOUT),
    };

    // With a low `query_size_limit`, the node refuses even a short filter.
    if candidates.iter().map(String::len).sum::<usize>() <= NODE_FILTER_MAX_BYTES
        && let Ok(answers) = node.query(ping(candidates.iter().cloned().collect())).await
    {
        return Ok(answers);
    }
    node.query(ping(Vec::new())).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::test_node::TestNode;
    use crate::scripts::shell::Shell;

    #[tokio::test]
    async fn failed_members_count_against_the_quorum_only_if_their_tags_match() {
        let tags = Tags::from([("role".to_owned(), "db".to_owned())]);
        let node = TestNode::start("a", &["b", "c"], |config| config.endpoint.node.tags = tags).await;
        for (text, has_quorum) in [
            (r#"{"command": "job", "once": "majority"}"#, false),
            (r#"{"command": "job", "once": "majority", "at": "role=db"}"#, true),
        ] {
            let spec = HandlerSpec::parse(text, Shell::System).unwrap();
            let found = QuorumChecker::default()
                .has_quorum(&node.handle, "a", &spec)
                .await;
            assert_eq!(found, has_quorum, "{text}");
        }
        node.stop().await;
    }

    /// The members whose acks host `a` collects in a cluster with `b`, if one ack is enough.
    async fn acks_until_quorum_of_one(candidates: &[&str]) -> Vec<String> {
        let a = TestNode::start("a", &[], |_| ()).await;
        let b = TestNode::start("b", &[], |_| ()).await;
        a.join(&b).await;
        let candidates = candidates.iter().map(ToString::to_string).collect();
        let mut names = BTreeSet::new();
        collect_acks(&a.handle, &candidates, &mut names, |count| count >= 1).await;
        tokio::join!(a.stop(), b.stop());
        Vec::from_iter(names)
    }

    #[tokio::test]
    async fn ack_collection_stops_once_the_quorum_is_reached() {
        assert_eq!(acks_until_quorum_of_one(&["a", "b"]).await.len(), 1);
    }

    #[tokio::test]
    async fn acks_from_members_that_are_not_candidates_are_ignored() {
        // The names do not fit into the query, so all members answer.
        assert_eq!(
            acks_until_quorum_of_one(&["b", &"c".repeat(NODE_FILTER_MAX_BYTES)]).await,
            ["b"]
        );
    }

    #[tokio::test]
    async fn cached_acks_count_towards_the_quorum_only_until_they_expire() {
        let a = TestNode::start("a", &[], |_| ()).await;
        let b = TestNode::start("b", &[], |_| ()).await;
        a.join(&b).await;
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        let checker = QuorumChecker::default();
        assert!(checker.has_quorum(&a.handle, "a", &spec).await);

        b.stop().await;
        // Lets the time pass for the cached acks.
        checker.0.lock().await.as_mut().unwrap().0 -= ACK_CACHE_TTL;
        let found = timeout(
            Duration::from_millis(50),
            checker.has_quorum(&a.handle, "a", &spec),
        )
        .await;
        assert_ne!(found, Ok(true));
        a.stop().await;
    }

    /// Whether a host with this `query_size_limit` finds a majority in a healthy pair.
    async fn has_majority(query_size_limit: usize, peer: &str) -> bool {
        let a = TestNode::start("a", &[], |config| {
            config.endpoint.node.query_size_limit = query_size_limit
        })
        .await;
        let b = TestNode::start(peer, &[], |_| ()).await;
        a.join(&b).await;
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        let found = QuorumChecker::default().has_quorum(&a.handle, "a", &spec).await;
        tokio::join!(a.stop(), b.stop());
        found
    }

    #[tokio::test]
    async fn ping_that_cannot_be_sent_confirms_no_quorum() {
        assert!(!has_majority(100, "b").await);
    }

    #[tokio::test]
    async fn ping_goes_to_all_members_if_its_filter_exceeds_the_query_size_limit() {
        assert!(has_majority(200, &"b".repeat(100)).await);
    }

    #[tokio::test]
    async fn quorum_is_taken_from_the_member_list_if_the_protocol_has_no_queries() {
        let a = TestNode::start("a", &[], |config| config.endpoint.node.protocol = 3).await;
        let b = TestNode::start("b", &[], |_| ()).await;
        a.join(&b).await;
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        assert!(QuorumChecker::default().has_quorum(&a.handle, "a", &spec).await);
        tokio::join!(a.stop(), b.stop());
    }
}
