//! Checks that a quorum of the members is reachable.
//!
//! In a network partition, members are declared failed one by one. For a while, the smaller side still lists most
//! members of the other side as alive. Therefore an agent asks the members before it runs a handler that needs a
//! quorum.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::time::timeout;
use tracing::info;

use super::rule::Rule;
use super::spec::HandlerSpec;
use fyrd_core::serf::{Member, MemberStatus, PING_QUERY, QueryParams, Tags};
use fyrd_runtime::driver::{Handle, QueryReply};
use fyrd_runtime::members::counted;
use fyrd_runtime::members::owner::Quorum;

/// The time that members get to answer. Half of a large cluster answers within two seconds.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// The number of attempts, because answers can get lost.
const ROLL_CALLS: usize = 2;

/// The time for which answers stay valid. A burst of events needs only one query a second.
const ANSWERS_VALID: Duration = Duration::from_secs(1);

/// The maximum size of all candidates' names for which the query names the candidates as its receivers. If
/// the names are longer, the query goes to all members. By default, a query is limited to 1024 bytes.
const NAMES_MAX: usize = 512;

/// The members that answered the last query, and the time of that query.
#[derive(Debug, Default)]
pub(super) struct RollCall(Mutex<Option<(Instant, BTreeSet<String>)>>);

impl RollCall {
    /// True if enough candidates for the handler answer this agent, whose name is `me`. Always true for a handler
    /// without a quorum.
    pub(super) async fn finds_quorum(&self, node: &Handle, me: &str, spec: &HandlerSpec) -> bool {
        let quorum = spec.rule.once.unwrap_or_default();
        if quorum == Quorum::None {
            return true;
        }
        // Other handlers of the same event wait here for the lock, and then use the same answers.
        let mut last = self.0.lock().await;
        last.take_if(|(asked, _)| asked.elapsed() >= ANSWERS_VALID);
        let mut calls = 0;
        loop {
            let Some(Candidates { alive, total }) = Candidates::read(node, me, &spec.rule).await else {
                // The node has ended. Its last list of members named this agent the owner, and must suffice.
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
            if calls == ROLL_CALLS {
                let name = &spec.name;
                let count = answered.unwrap_or_default();
                info!(target: "agent", "Skipping handler {name}: no quorum, only {count} of {total} candidates \
                    answered");
                return false;
            }
            calls += 1;
            let asked = Instant::now();
            let mut names = BTreeSet::from([me.to_owned()]);
            let is_enough = |count| quorum.is_met(count, total);
            // After the time limit, the answers so far count.
            let _ = timeout(ANSWER_TIME, ask(node, &alive, &mut names, is_enough)).await;
            *last = Some((asked, names));
        }
    }
}

/// The members that count for a handler's quorum.
struct Candidates {
    alive: BTreeSet<String>,
    /// The number of alive and failed members.
    total: usize,
}

impl Candidates {
    async fn read(node: &Handle, me: &str, rule: &Rule) -> Option<Candidates> {
        let members = node.read(counted).await.ok()?;
        // An owner runs its last jobs while it leaves, and still counts for them.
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
                status_of(member) == status && at.is_none_or(|at| at.is_in(&member.tags))
            })
        };
        let alive: BTreeSet<String> = with(MemberStatus::Alive)
            .map(|member| member.name.to_string())
            .collect();
        let total = alive.len() + with(MemberStatus::Failed).count();
        Some(Candidates { alive, total })
    }
}

/// Sends a ping query to the members, and collects the names of the candidates that answer until there are enough.
async fn ask(
    node: &Handle,
    candidates: &BTreeSet<String>,
    names: &mut BTreeSet<String>,
    is_enough: impl Fn(usize) -> bool,
) {
    let few = Some(candidates).filter(|names| names.iter().map(String::len).sum::<usize>() <= NAMES_MAX);
    // Members acknowledge this query without telling their handlers. Serf's members do the same.
    let params = QueryParams {
        name: PING_QUERY.to_owned(),
        payload: Vec::new(),
        filter_nodes: few.into_iter().flatten().cloned().collect(),
        filter_tags: Tags::new(),
        request_ack: true,
        relay_factor: 0,
        timeout: Some(ANSWER_TIME),
    };
    let Ok(mut answers) = node.query(params).await else {
        // An old protocol version has no queries. Members that are listed as alive then count as reachable.
        names.extend(candidates.iter().cloned());
        return;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::test_node::TestNode;
    use crate::scripts::shell::Shell;

    #[tokio::test]
    async fn failed_members_count_against_the_quorum_only_if_they_are_candidates() {
        let tags = Tags::from([("role".to_owned(), "db".to_owned())]);
        let node = TestNode::start("a", &["b", "c"], |config| config.node.tags = tags).await;
        for (text, has_quorum) in [
            (r#"{"command": "job", "once": "majority"}"#, false),
            (r#"{"command": "job", "once": "majority", "at": "role=db"}"#, true),
        ] {
            let spec = HandlerSpec::parse(text, Shell::System).unwrap();
            let found = RollCall::default().finds_quorum(&node.handle, "a", &spec).await;
            assert_eq!(found, has_quorum, "{text}");
        }
        node.stop().await;
    }

    /// The answers that host `a` collects in a cluster with `b`, if one answer is enough.
    async fn first_answers(candidates: &[&str]) -> Vec<String> {
        let a = TestNode::start("a", &[], |_| ()).await;
        let b = TestNode::start("b", &[], |_| ()).await;
        a.join(&b).await;
        let candidates = candidates.iter().map(ToString::to_string).collect();
        let mut names = BTreeSet::new();
        ask(&a.handle, &candidates, &mut names, |count| count >= 1).await;
        tokio::join!(a.stop(), b.stop());
        Vec::from_iter(names)
    }

    #[tokio::test]
    async fn a_handler_waits_for_no_more_answers_than_its_quorum_needs() {
        assert_eq!(first_answers(&["a", "b"]).await.len(), 1);
    }

    #[tokio::test]
    async fn answers_of_members_that_are_no_candidates_do_not_count() {
        // The names do not fit into the query, so all members answer.
        assert_eq!(first_answers(&["b", &"c".repeat(NAMES_MAX)]).await, ["b"]);
    }

    #[tokio::test]
    async fn acks_prove_a_quorum_only_until_they_expire() {
        let a = TestNode::start("a", &[], |_| ()).await;
        let b = TestNode::start("b", &[], |_| ()).await;
        a.join(&b).await;
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        let checker = RollCall::default();
        assert!(checker.finds_quorum(&a.handle, "a", &spec).await);

        b.stop().await;
        // Lets the time pass for the cached acks.
        checker.0.lock().await.as_mut().unwrap().0 -= ANSWERS_VALID;
        let found = timeout(
            Duration::from_millis(50),
            checker.finds_quorum(&a.handle, "a", &spec),
        )
        .await;
        assert_ne!(found, Ok(true));
        a.stop().await;
    }

    #[tokio::test]
    async fn members_listed_as_alive_form_the_quorum_if_the_protocol_has_no_queries() {
        let a = TestNode::start("a", &[], |config| config.node.protocol = 3).await;
        let b = TestNode::start("b", &[], |_| ()).await;
        a.join(&b).await;
        let spec = HandlerSpec::parse(r#"{"command": "job", "once": "majority"}"#, Shell::System).unwrap();
        assert!(RollCall::default().finds_quorum(&a.handle, "a", &spec).await);
        tokio::join!(a.stop(), b.stop());
    }
}
