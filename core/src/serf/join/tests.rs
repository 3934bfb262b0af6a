//! Scenario tests of the dialer, driven through the whole Serf layer.

mod reconnects;
mod seeds_and_discovery;

use super::*;
use crate::envelope::Mismatch;
use crate::serf::Seeds;
use crate::serf::memory::{MemberRecord, PersistedState};
use crate::serf::tags::INSIDE;
use crate::serf::testing::{START, TestNode, addr_of, facts_at, facts_of, facts_with_tags, millis, secs};
use crate::serf::{NodeConfig, RetryJoin};
use crate::swim::delegate::Delegate;
use crate::swim::failure::Cause;
use crate::swim::queue::Token;
use crate::wire::{EventFlags, PushPullState, SerfMessage};

const NOISE: &[&str] = &["store", "member", "isolated"];

/// The name of a second address of the tested node.
const ALIAS: &str = "v";

fn cluster(names: &[&str]) -> TestNode {
    TestNode::in_cluster(names).ignoring(NOISE)
}

fn lone_node() -> TestNode {
    TestNode::new().ignoring(NOISE)
}

fn record(name: &str, status: MemberStatus) -> MemberRecord {
    MemberRecord {
        facts: facts_of(name),
        incarnation: 1,
        status,
        status_ltime: 0,
        since: START,
        listed_since: None,
    }
}

/// A node whose last run had the event clock 5 and these live members, which it dials in alphabetical order.
fn restarted(names: &[&str], configure: impl FnOnce(&mut NodeConfig)) -> TestNode {
    let mut persisted = PersistedState::default();
    persisted.marks.event = 5;
    persisted.members = names
        .iter()
        .map(|name| record(name, MemberStatus::Alive))
        .collect();
    TestNode::start(&persisted, configure).ignoring(NOISE)
}

/// Ends the oldest join, after a push/pull that has listed these members.
fn succeed(node: &mut TestNode, members: &[&str]) {
    for name in members {
        node.alive(name);
    }
    node.push_pull(PushPullState::default());
    let (id, _) = node.joins.pop_front().unwrap();
    node.serf.join_ended(node.now, id, 1, Vec::new());
}

/// Ends the oldest join with this error for each of its targets.
fn fail(node: &mut TestNode, cause: Cause) {
    let (id, targets) = node.joins.pop_front().unwrap();
    let errors = targets
        .iter()
        .map(|target| (target.addr, Failure::new(cause, "failed")));
    node.serf.join_ended(node.now, id, 0, errors.collect());
}

/// Asserts the next outputs, and returns the time until them.
#[track_caller]
fn expect_next(node: &mut TestNode, lines: &[&str]) -> Duration {
    let waited = node.wait_for_output(secs(100));
    node.expect(lines);
    waited
}

fn targets(names: &[&str]) -> Vec<JoinTarget> {
    let target = |name: &&str| JoinTarget {
        name: None,
        addr: addr_of(name),
    };
    names.iter().map(target).collect()
}

/// Answers a look-up. Each seed resolves to the addresses of these members, and fails if there are none.
fn resolve(node: &mut TestNode, seeds: &[(&str, &[&str])]) {
    let looked_up = seeds.iter().map(|&(name, members)| LookedUp {
        name: name.into(),
        found: match members {
            [] => Err("no such host".to_owned()),
            _ => Ok(targets(members)),
        },
    });
    let is_own_socket = |addr| addr == addr_of("me") || addr == addr_of(ALIAS);
    node.serf
        .handle_resolved_seeds(node.now, looked_up.collect(), is_own_socket);
}

fn set_seeds(node: &mut TestNode, names: &[&str]) {
    let joined = names.iter().map(ToString::to_string).collect();
    node.serf.handle_seeds(node.now, Seeds { joined, retry: None });
}

/// Starts `-retry-join` with the seed "web" and an interval of 7 s.
fn start_retry_join(node: &mut TestNode, max: Option<u64>) {
    let retry = RetryJoin {
        names: vec!["web".to_owned()],
        every: secs(7),
        max,
    };
    let seeds = Seeds {
        joined: Vec::new(),
        retry: Some(retry),
    };
    node.serf.handle_seeds(node.now, seeds);
    node.expect(&["look up web"]);
}

fn refusal(node: &TestNode) -> Option<String> {
    node.serf.encryption_mismatch().map(ToString::to_string)
}

const OTHER_KEY: Cause = Cause::Encryption(Mismatch::OtherKey);

/// The command is answered in either case.
#[test]
fn a_join_command_broadcasts_a_join_intent_only_on_success() {
    let mut node = lone_node();
    node.serf.join(CommandId(1), targets(&["a", "b"]), true);
    node.serf.join(CommandId(2), targets(&["c"]), false);
    node.expect(&["dial a b", "dial c"]);
    fail(&mut node, OTHER_KEY);
    node.expect(&["joined 0, 2 failed"]);
    assert_eq!(refusal(&node), None, "the user may have named another cluster");
    succeed(&mut node, &["c"]);
    node.expect(&["joined 1, 0 failed", "gossip: join me 1"]);
    assert_eq!(node.length("joins under way"), 0);
}

/// Nor does it broadcast a join intent when an earlier join succeeds.
#[test]
fn a_leaving_node_starts_no_join() {
    let mut node = restarted(&["a", "b", "c", "d"], |_| {});
    set_seeds(&mut node, &["web"]);
    node.serf.join(CommandId(1), targets(&["x"]), true);
    node.wait(secs(1));
    node.serf.handle_discovered(node.now, &[addr_of("y")]);
    node.take();
    node.serf.begin_leave(node.now, Token(1));

    node.serf.join(CommandId(2), targets(&["x"]), true);
    node.serf.pinged(node.now, "z", addr_of("z"));
    assert_eq!(node.length("dial targets"), 5);
    succeed(&mut node, &[]);
    fail(&mut node, Cause::Refused);
    node.wait(secs(100));
    node.expect(&[
        "error: Serf can't Join after Leave or Shutdown",
        "joined 1, 0 failed",
    ]);
    assert_eq!(node.length("dial targets"), 0);
}

#[test]
fn an_encryption_mismatch_is_reported_until_a_dial_has_another_result() {
    let mut node = restarted(&["a"], |_| {});
    for (cause, expected) in [
        (OTHER_KEY, Some("a uses a different key")),
        (Cause::Refused, None),
        (OTHER_KEY, Some("a uses a different key")),
    ] {
        expect_next(&mut node, &["dial a@a"]);
        fail(&mut node, cause);
        assert_eq!(refusal(&node).as_deref(), expected);
    }
    node.alive("x");
    assert_eq!(refusal(&node), None, "the node is not alone");
    node.left("x");
    assert!(refusal(&node).is_some());
    expect_next(&mut node, &["dial a@a"]);
    succeed(&mut node, &[]);
    assert_eq!(refusal(&node), None);
}

#[test]
fn an_encryption_mismatch_expires_after_twelve_minutes_without_a_dial() {
    let mut node = lone_node();
    node.serf.pinged(node.now, "a", addr_of("a"));
    node.take();
    fail(&mut node, OTHER_KEY);
    node.wait(secs(719));
    assert_eq!(refusal(&node).unwrap(), "10.0.0.97:7946 uses a different key");
    node.wait(secs(1));
    assert_eq!(refusal(&node), None);
}

#[test]
fn a_full_table_of_encryption_mismatches_accepts_no_new_address() {
    let mut node = lone_node();
    let mut discover = |names: &[String], mismatch| {
        let addrs: Vec<_> = names.iter().map(|name| addr_of(name)).collect();
        node.serf.handle_discovered(node.now, &addrs);
        node.wait(secs(1));
        fail(&mut node, Cause::Encryption(mismatch));
        node.wait(secs(60));
        refusal(&node).unwrap()
    };
    let names: Vec<String> = (0..=64).map(|number| format!("n{number}")).collect();
    discover(&names[1..], Mismatch::OtherKey);
    let refusal = discover(&names[..2], Mismatch::PeerIsPlain);
    assert!(
        refusal.starts_with("10.1.0.1:7946 does not use encryption"),
        "{refusal}"
    );
}

#[test]
fn only_the_first_node_of_a_cluster_sends_events_before_joining() {
    type Step = fn(&mut TestNode);
    let table: [(&str, Step, bool); 6] = [
        (
            "is its only seed",
            |node| resolve(node, &[("web", &["me"])]),
            true,
        ),
        (
            "dials another seed",
            |node| resolve(node, &[("web", &["me", "a"])]),
            false,
        ),
        (
            "is the only seed that answers",
            |node| {
                resolve(node, &[("web", &["me", "a"])]);
                node.take();
                fail(node, Cause::Refused);
            },
            true,
        ),
        (
            "reaches no seed",
            |node| {
                resolve(node, &[("web", &["a"])]);
                node.take();
                fail(node, Cause::Refused);
            },
            false,
        ),
        (
            "has joined itself under another address",
            |node| {
                resolve(node, &[("web", &["a"])]);
                node.take();
                succeed(node, &[]);
            },
            true,
        ),
        (
            "is contacted before its own join",
            |node| {
                node.alive("a");
                node.push_pull(PushPullState::default());
            },
            false,
        ),
    ];

    for (case, step, is_sent) in table {
        let mut node = lone_node();
        node.serf.queue_events_until_joined(true);
        node.serf.user_event("deploy", b"", false).unwrap();
        start_retry_join(&mut node, None);
        step(&mut node);
        node.serf.send_early_events(node.now);
        assert_eq!(node.serf.events_awaiting_join_count() == 0, is_sent, "{case}");
    }
}

#[test]
fn a_restarted_seed_queues_events_until_it_rejoins_its_former_members() {
    let mut node = restarted(&["a"], |_| {});
    node.serf.queue_events_until_joined(true);
    node.serf.user_event("deploy", b"", false).unwrap();
    start_retry_join(&mut node, None);
    resolve(&mut node, &[("web", &["me"])]);
    node.serf.send_early_events(node.now);
    assert_eq!(node.serf.events_awaiting_join_count(), 1);
}
