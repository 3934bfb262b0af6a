//! Scenario tests of the dialer, driven through the whole Serf layer.

use super::*;
use crate::envelope::Mismatch;
use crate::serf::memory::{MemberRecord, Memory};
use crate::serf::tags::INSIDE;
use crate::serf::testing::{START, TestNode, addr_of, facts_at, facts_of, facts_with_tags, millis, secs};
use crate::serf::{NodeConfig, RetryJoin};
use crate::swim::delegate::Delegate;
use crate::swim::queue::Token;
use crate::wire::{EventFlags, PushPullState, SerfMessage};

const NOISE: &[&str] = &["store", "member", "isolated"];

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
    }
}

/// A node whose last run had the event clock 5 and these live members, which it dials in alphabetical order.
fn restarted(names: &[&str], configure: impl FnOnce(&mut NodeConfig)) -> TestNode {
    let mut memory = Memory::default();
    memory.marks.event = 5;
    memory.members = names
        .iter()
        .map(|name| record(name, MemberStatus::Alive))
        .collect();
    TestNode::start(&memory, configure).ignoring(NOISE)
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
    node.serf.handle_looked_up(node.now, looked_up.collect());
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
    node.serf.refusal().map(ToString::to_string)
}

const OTHER_KEY: Cause = Cause::Encryption(Mismatch::OtherKey);

/// The command is answered in either case.
#[test]
fn a_join_command_broadcasts_a_join_intent_only_on_success() {
    let mut node = lone_node();
    node.serf.join(CommandId(1), targets(&["a", "b"]), true);
    node.serf.join(CommandId(2), targets(&["c"]), false);
    node.expect(&["dial a b, skipping old events", "dial c"]);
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

/// After a leave it dials none, unless `rejoin_after_leave` is set.
#[test]
fn a_restarted_node_dials_only_members_that_were_alive() {
    let at_own_address = MemberRecord {
        facts: facts_at("c", "me"),
        ..record("c", MemberStatus::Alive)
    };
    let others = [record("b", MemberStatus::Leaving), at_own_address];
    for (has_live_member, left, rejoin_after_leave, rejoins) in [
        (true, false, false, true),
        (true, true, false, false),
        (true, true, true, true),
        (false, false, false, false),
    ] {
        let mut memory = Memory::default();
        memory.members.extend(others.clone());
        memory
            .members
            .extend(has_live_member.then(|| record("a", MemberStatus::Alive)));
        let mut node = TestNode::start(&memory, |config| {
            config.left = left;
            config.rejoin_after_leave = rejoin_after_leave;
        });
        node.wait(secs(1));
        node.expect(&["dial a@a"][..usize::from(rejoins)]);

        // A node that rejoins queues its events until then.
        node.serf.queue_events_until_joined(false);
        node.serf.user_event("deploy", b"", false).unwrap();
        assert_eq!(node.serf.events_awaiting_join_count(), usize::from(rejoins));
    }
}

#[test]
fn a_restarted_node_dials_only_missing_peers_after_three_push_pulls() {
    let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
    expect_next(&mut node, &["dial a@a"]);
    succeed(&mut node, &["a", "b", "c", "d"]);
    for name in ["b", "c", "e"] {
        expect_next(&mut node, &[&format!("dial {name}@{name}")]);
        if name != "e" {
            succeed(&mut node, &[]);
        }
    }
    fail(&mut node, Cause::Refused);
    expect_next(&mut node, &["dial e@e"]);
    fail(&mut node, Cause::Refused);
    node.alive("e");
    expect_next(&mut node, &[]);
}

#[test]
fn a_peer_known_to_be_alive_is_redialled_only_until_the_first_push_pull() {
    let mut node = restarted(&["a"], |_| {});
    node.alive("a");
    for _ in 0..2 {
        expect_next(&mut node, &["dial a@a"]);
        fail(&mut node, Cause::Refused);
    }
    node.push_pull(PushPullState::default());
    expect_next(&mut node, &[]);
}

/// The missing member may have taken over that address.
#[test]
fn a_moved_peers_old_address_is_dialled_while_another_member_is_missing() {
    // Where "d" is now, where "e" is if it is listed, and the dials after the first three.
    for (d_at, e_at, expected) in [
        ("x", None, &["dial d@d", "dial e@e"][..]),
        ("d", None, &["dial e@e"]),
        ("x", Some("e"), &[]),
        ("x", Some("d"), &[]),
    ] {
        let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
        node.serf.member_joined(node.now, &facts_at("d", d_at), true);
        if let Some(e_at) = e_at {
            node.serf.member_joined(node.now, &facts_at("e", e_at), true);
        }

        for name in ["a", "b", "c"] {
            expect_next(&mut node, &[&format!("dial {name}@{name}")]);
            succeed(&mut node, &[name]);
        }

        node.wait(secs(5));
        node.expect(expected);
    }
}

#[test]
fn a_moved_peers_old_address_is_not_dialled_if_another_live_member_uses_it() {
    let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
    node.serf.member_joined(node.now, &facts_at("d", "x"), true);
    node.serf.member_joined(node.now, &facts_at("y", "d"), true);
    for name in ["a", "b", "c"] {
        expect_next(&mut node, &[&format!("dial {name}@{name}")]);
        succeed(&mut node, &[name]);
    }
    node.wait(secs(5));
    node.expect(&["dial e@e"]);
}

#[test]
fn a_restarted_node_does_not_dial_a_peer_that_has_since_left() {
    let mut node = restarted(&["a", "b", "c", "d", "e"], |_| {});
    node.alive("d");
    node.left("d");
    for name in ["a", "b", "c"] {
        expect_next(&mut node, &[&format!("dial {name}@{name}")]);
        succeed(&mut node, &[name]);
    }
    node.wait(secs(5));
    node.expect(&["dial e@e"]);
}

#[test]
fn a_peer_that_reappears_elsewhere_after_a_failed_dial_is_not_dialled_again() {
    let mut node = restarted(&["a", "b"], |_| {});
    node.wait(secs(1));
    node.take();
    fail(&mut node, Cause::Refused);
    node.serf.member_joined(node.now, &facts_at("a", "x"), true);
    node.push_pull(PushPullState::default());
    node.wait(secs(10));
    node.expect(&[]);
}

#[test]
fn dialling_a_reused_address_expects_the_name_of_its_current_member() {
    let mut node = restarted(&["a", "b"], |_| {});
    node.serf.member_joined(node.now, &facts_at("x", "a"), true);
    node.serf.member_joined(node.now, &facts_at("y", "b"), true);
    node.dead("y");
    node.wait(secs(1));
    node.expect(&["dial x@a", "dial b@b"]);
}

/// It stops at three if a peer is up to date.
#[test]
fn a_rejoining_node_quickly_tries_eight_peers_to_fetch_missed_events() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    for (behind, dials, longest) in [(5, 8, millis(350)), (0, 3, secs(2))] {
        let mut node = restarted(&names, |config| {
            config.left = true;
            config.rejoin_after_leave = true;
        });
        let mut state = crate::serf::testing::encode(&SerfMessage::PushPull(PushPullState {
            event_ltime: 5,
            ..PushPullState::default()
        }));
        let flags = EventFlags {
            behind,
            ..EventFlags::default()
        };
        flags.add_to(&mut state);
        for name in names {
            node.alive(name);
        }

        let mut times = Vec::new();
        while node.wait_for_output(secs(10)) < secs(10) {
            node.take();
            times.push(node.now);
            node.serf.merge_state(node.now, &state, false);
            let (id, _) = node.joins.pop_front().unwrap();
            node.serf.join_ended(node.now, id, 1, Vec::new());
        }

        assert_eq!(times.len(), dials);
        assert!(times[dials - 1].since(times[0]) <= longest, "{times:?}");
    }
}

#[test]
fn losing_the_last_live_member_resets_the_dial_backoff() {
    let mut node = restarted(&["a"], |_| {});
    for _ in 0..6 {
        expect_next(&mut node, &["dial a@a"]);
        fail(&mut node, Cause::Refused);
    }
    node.push_pull(PushPullState::default());
    node.alive("x");
    for limit_ms in [1250, 1250, 2500, 5000] {
        assert!(expect_next(&mut node, &["dial a@a"]) <= millis(limit_ms));
        fail(&mut node, Cause::Refused);
    }
    node.left("x");
    assert!(expect_next(&mut node, &["dial a@a"]) <= millis(1250));
    node.wait(secs(15));
    node.expect(&[]);
}

#[test]
fn a_failed_member_is_dialled_in_each_reconnect_interval_until_it_returns() {
    let mut node = cluster(&["a", "b"]);
    node.dead("a");
    node.left("b");
    for _ in 0..2 {
        assert_eq!(expect_next(&mut node, &["dial a@a"]), secs(30));
        fail(&mut node, Cause::Refused);
    }
    expect_next(&mut node, &["dial a@a"]);
    node.wait(secs(60));
    node.expect(&[]);
    succeed(&mut node, &["a"]);
    expect_next(&mut node, &[]);
}

#[test]
fn many_seeds_do_not_keep_a_failed_member_from_being_dialled() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let mut node = cluster(&names);
    set_seeds(&mut node, &["web"]);
    resolve(&mut node, &[("web", &names)]);
    for name in &names[1..] {
        node.dead(name);
    }
    node.left("a");
    node.wait(secs(31));
    assert_eq!(node.joins.len(), 3);
}

#[test]
fn a_queued_reconnect_is_dropped_when_the_member_returns() {
    let mut node = cluster(&["a", "b"]);
    node.dead("a");
    node.dead("b");
    expect_next(&mut node, &["dial a@a"]);
    succeed(&mut node, &["a", "b"]);
    expect_next(&mut node, &[]);
    assert_eq!(node.length("dial targets"), 0);
}

#[test]
fn a_member_that_was_reaped_in_a_mass_failure_is_still_dialled() {
    let lost = MemberRecord {
        facts: facts_with_tags("a", &[("fyrd-lost", "2")]),
        ..record("a", MemberStatus::Failed)
    };
    let memory = Memory {
        members: vec![lost],
        ..Memory::default()
    };
    let mut node = TestNode::start(&memory, |_| {});
    assert_eq!(expect_next(&mut node, &["dial a@a"]), secs(30));
}

#[test]
fn only_the_first_member_to_return_after_an_isolation_gets_a_push_pull() {
    for is_leaving in [false, true] {
        let mut node = cluster(&["a", "b", "c", "d"]).ignoring(&["gossip"]);
        node.dead("a");
        node.serf.isolation_changed(node.now, true);
        for name in ["b", "c", "d"] {
            node.dead(name);
        }
        node.alive("b");
        node.serf.isolation_changed(node.now, false);
        if is_leaving {
            node.serf.begin_leave(node.now, Token(1));
        }
        for name in ["a", "c", "d"] {
            node.alive(name);
        }
        node.expect(&["dial c@c"][usize::from(is_leaving)..]);
    }
}

#[test]
fn a_lone_node_joins_a_node_that_pings_it_with_backoff() {
    let mut node = lone_node();
    let ping = |node: &mut TestNode| node.serf.pinged(node.now, "a", addr_of("a"));
    for pause_ms in [1000, 2000, 4000] {
        ping(&mut node);
        ping(&mut node);
        node.expect(&["dial a@a"]);
        fail(&mut node, Cause::Refused);
        node.wait(millis(pause_ms * 3 / 4 - 1));
        ping(&mut node);
        node.wait(millis(pause_ms / 2 + 1));
        node.expect(&[]);
    }
    ping(&mut node);
    node.take();
    succeed(&mut node, &["a"]);
    node.wait(secs(2));
    ping(&mut node);
    node.expect(&[]);

    // The successful join has reset the backoff.
    node.left("a");
    ping(&mut node);
    node.expect(&["dial a@a"]);
}

/// A join intent follows.
#[test]
fn discovered_agents_are_joined_in_one_batch() {
    for (replay, dial) in [(false, "dial a b, skipping old events"), (true, "dial a b")] {
        let mut node = TestNode::start(&Memory::default(), |config| config.replay = replay).ignoring(NOISE);
        node.wait(secs(1));
        node.serf.handle_discovered(node.now, &["a", "me"].map(addr_of));
        node.wait(millis(60));
        node.serf.handle_discovered(node.now, &["b"].map(addr_of));
        node.wait(millis(60));
        node.serf.handle_discovered(node.now, &["b"].map(addr_of));
        assert_eq!(expect_next(&mut node, &[dial]), millis(40));
        succeed(&mut node, &["a", "b"]);
        node.expect(&["gossip: join me 1"]);

        // An agent that has left may have restarted without an announcement.
        node.left("b");
        node.wait(secs(60));
        node.serf.handle_discovered(node.now, &["a", "b"].map(addr_of));
        expect_next(&mut node, &[&dial.replace("a b", "b")]);
    }
}

#[test]
fn a_steady_stream_of_discoveries_is_joined_after_one_second() {
    let mut node = lone_node();
    node.wait(secs(5));
    for number in 0..20 {
        node.expect(&[]);
        node.serf
            .handle_discovered(node.now, &[addr_of(&format!("n{number}"))]);
        node.wait(millis(50));
    }
    assert_eq!(node.joins[0].1.len(), 20);
}

#[test]
fn retry_join_repeats_until_a_seed_answers_or_the_limit_is_reached() {
    let mut node = lone_node();
    start_retry_join(&mut node, Some(1));
    resolve(&mut node, &[("web", &["a", "me"])]);
    node.expect(&["dial a, skipping old events"]);
    node.wait(secs(1));
    fail(&mut node, Cause::Refused);
    node.expect(&["join failed, again: Some(7s)"]);
    assert_eq!(expect_next(&mut node, &["look up web"]), secs(7));
    resolve(&mut node, &[("web", &[])]);
    node.wait(secs(100));
    node.expect(&["join failed, again: None"]);

    let mut node = TestNode::start(&Memory::default(), |config| config.replay = true).ignoring(NOISE);
    start_retry_join(&mut node, Some(0));
    resolve(&mut node, &[("web", &["a"])]);
    node.expect(&["dial a"]);
    succeed(&mut node, &[]);
    node.expect(&["gossip: join me 1"]);
    assert!((secs(5)..=secs(15)).contains(&expect_next(&mut node, &["look up web"])));
}

/// Seeds that resolve only to this node are no failure.
#[test]
fn retry_join_gives_up_only_if_the_node_is_alone_and_a_seed_fails() {
    let mut node = lone_node();
    start_retry_join(&mut node, Some(0));
    node.wait(secs(1));
    resolve(&mut node, &[("web", &["me"])]);
    assert_eq!(expect_next(&mut node, &["look up web"]), secs(7));
    assert!(node.serf.is_seed());
    resolve(&mut node, &[("web", &["me"]), ("db", &[])]);
    node.expect(&["join failed, again: None"]);

    let mut node = lone_node();
    start_retry_join(&mut node, Some(0));
    resolve(&mut node, &[]);
    node.expect(&["join failed, again: None"]);

    let mut node = cluster(&["b"]);
    start_retry_join(&mut node, Some(0));
    resolve(&mut node, &[("web", &["a"])]);
    node.take();
    fail(&mut node, Cause::Refused);
    assert!((secs(5)..=secs(15)).contains(&expect_next(&mut node, &["look up web"])));

    let mut node = lone_node();
    start_retry_join(&mut node, Some(0));
    node.serf.begin_leave(node.now, Token(1));
    resolve(&mut node, &[("web", &[])]);
    node.wait(secs(100));
    node.expect(&[]);
}

#[test]
fn an_address_change_makes_a_lone_node_retry_at_once() {
    let mut node = lone_node();
    start_retry_join(&mut node, None);
    node.serf.retry_seeds_now(node.now);
    resolve(&mut node, &[("web", &[])]);
    node.expect(&["join failed, again: Some(0ns)", "look up web"]);
    for _ in 0..2 {
        resolve(&mut node, &[("web", &[])]);
        node.expect(&["join failed, again: Some(7s)"]);
        node.wait(secs(1));
        node.serf.retry_seeds_now(node.now);
        node.expect(&["look up web"]);
    }

    let mut node = cluster(&["a", "b"]);
    set_seeds(&mut node, &["web"]);
    node.dead("a");
    node.serf.retry_seeds_now(node.now);
    node.expect(&[]);
    node.left("b");
    node.serf.retry_seeds_now(node.now);
    node.expect(&["look up web", "dial a@a"]);

    // Before its first push/pull, a node counts as alone even if gossip has listed a member.
    let mut node = lone_node();
    node.alive("a");
    set_seeds(&mut node, &["web"]);
    node.serf.retry_seeds_now(node.now);
    node.expect(&["look up web"]);
}

#[test]
fn seeds_are_looked_up_three_times_as_often_while_one_is_missing() {
    for (members, interval) in [(&["a", "me"][..], 30), (&["x", "a"], 10), (&[], 10)] {
        let mut node = cluster(&["a"]).ignoring(&["dial"]);
        node.wait(secs(100));
        set_seeds(&mut node, &["web", "db"]);
        for _ in 0..40 {
            assert!(expect_next(&mut node, &["look up web db"]) >= secs(5));
            resolve(&mut node, &[("web", members), ("db", &["a"])]);
        }
        let mean = node.now.since(START + secs(100)) / 40;
        assert!(
            mean.abs_diff(secs(interval)) < secs(interval) / 5,
            "{members:?}: {mean:?}"
        );
    }
}

#[test]
fn a_non_member_seed_is_dialled_with_backoff_only_if_it_answers() {
    for (cause, is_dialled_again) in [(Cause::Refused, true), (Cause::Closed, false)] {
        let mut node = lone_node();
        set_seeds(&mut node, &["web"]);
        resolve(&mut node, &[("web", &["a", "me"])]);
        resolve(&mut node, &[("web", &["a", "me"])]);
        node.expect(&["dial a, skipping old events"]);
        fail(&mut node, cause);
        resolve(&mut node, &[("web", &["a"])]);
        assert_eq!(node.take().len(), usize::from(is_dialled_again), "{cause:?}");
    }
}

#[test]
fn the_dial_backoff_of_a_seed_is_reset_when_the_seed_becomes_a_member() {
    let mut node = cluster(&["b"]).ignoring(&["look up"]);
    set_seeds(&mut node, &["web"]);
    for (pause, is_member) in [(0, false), (75, false), (150, true), (0, false), (75, false)] {
        node.wait(secs(pause));
        resolve(&mut node, &[("web", &["a"])]);
        node.expect(&["dial a"]);
        succeed(&mut node, &["a"][..usize::from(is_member)]);
        if is_member {
            resolve(&mut node, &[("web", &["a"])]);
            node.left("a");
        }
    }
}

#[test]
fn a_discovered_member_that_leaves_is_dialled_again_without_backoff() {
    let mut node = lone_node().ignoring(&["gossip"]);
    let discover = |node: &mut TestNode| {
        node.serf.handle_discovered(node.now, &[addr_of("a")]);
        node.wait(secs(1));
        node.take().len()
    };
    assert_eq!(discover(&mut node), 1);
    succeed(&mut node, &["a"]);
    assert_eq!(discover(&mut node), 0);
    node.left("a");
    assert_eq!(discover(&mut node), 1);
    succeed(&mut node, &[]);

    // An address that backs off does not delay the join of another one.
    node.serf.handle_discovered(node.now, &[addr_of("b")]);
    node.wait(millis(60));
    node.serf.handle_discovered(node.now, &[addr_of("a")]);
    assert_eq!(
        expect_next(&mut node, &["dial b, skipping old events"]),
        millis(40)
    );
}

#[test]
fn at_most_4096_discovered_addresses_are_remembered() {
    let mut node = lone_node();
    for batch in 0..33 {
        let numbers = batch * 128..(batch + 1) * 128;
        let addrs: Vec<_> = numbers.map(|number| addr_of(&format!("n{number}"))).collect();
        node.serf.handle_discovered(node.now, &addrs);
        node.wait(millis(100));
        let (id, _) = node.joins.pop_front().unwrap();
        node.serf.join_ended(node.now, id, 0, Vec::new());
    }
    assert_eq!(node.length("dial targets"), 4096);
}

#[test]
fn retry_join_without_seeds_starts_nothing() {
    let mut node = lone_node();
    let retry = RetryJoin {
        names: Vec::new(),
        every: secs(7),
        max: Some(0),
    };
    let seeds = Seeds {
        joined: Vec::new(),
        retry: Some(retry),
    };
    node.serf.handle_seeds(node.now, seeds);
    expect_next(&mut node, &[]);
}

#[test]
fn rejoining_a_seed_by_ip_address_expects_the_same_node_name() {
    for (seed, dial) in [
        ("web", "dial a"),
        ("10.0.0.97", "dial a@a"),
        ("10.0.0.97:7946", "dial a@a"),
    ] {
        let mut node = cluster(&["a"]);
        set_seeds(&mut node, &[seed]);
        resolve(&mut node, &[(seed, &["a"])]);
        node.expect(&[]);
        node.left("a");
        resolve(&mut node, &[(seed, &["a"])]);
        node.expect(&[dial]);
        succeed(&mut node, &[]);
        node.expect(&[]);
    }
}

#[test]
fn a_failed_dns_lookup_keeps_the_previous_seed_addresses() {
    let mut node = cluster(&["a", "b"]);
    let are_seeds = |node: &TestNode| ["a", "b"].map(|name| node.serf.is_encrypted_seed(addr_of(name)));
    set_seeds(&mut node, &["web"]);
    resolve(&mut node, &[("web", &["a"])]);
    assert_eq!(are_seeds(&node), [false, false], "this node accepts plaintext");
    node.serf.set_encrypted(true);
    resolve(&mut node, &[("web", &[])]);
    set_seeds(&mut node, &["web", "db"]);
    assert_eq!(are_seeds(&node), [true, false]);
    resolve(&mut node, &[("web", &["b"])]);
    assert_eq!(are_seeds(&node), [false, true]);
    set_seeds(&mut node, &[]);
    assert_eq!(are_seeds(&node), [false, false]);
}

#[test]
fn a_seed_at_a_members_lan_address_is_recognised_as_that_member() {
    let mut node = cluster(&["a", "b"]);
    for (name, local) in [("me", "w"), ("a", "x"), ("b", "y")] {
        let inside = format!("{}/dc", addr_of(local));
        let facts = facts_with_tags(name, &[("dc", "east"), (INSIDE, &inside)]);
        node.serf.member_updated(node.now, &facts);
    }
    node.left("b");
    set_seeds(&mut node, &["web"]);
    resolve(&mut node, &[("web", &["x", "y"])]);
    node.expect(&["dial y"]);
    assert!(!node.serf.is_seed());
    resolve(&mut node, &[("web", &["w"])]);
    resolve(&mut node, &[("web", &["x"])]);
    node.expect(&[]);
    assert!(node.serf.is_seed());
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
