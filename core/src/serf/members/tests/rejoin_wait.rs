//! Tests of which members a key change waits for.

use super::*;

const NOBODY: [&str; 0] = [];

fn force_leave(node: &mut TestNode, name: &str) {
    node.serf.force_leave(node.now, name, false, Token(1));
}

/// Reports a member as alive, with an incarnation that does not prove a restart.
fn report_alive(node: &mut TestNode, name: &str) {
    assert!(node.serf.member_joined(node.now, &facts_of(name), false));
}

#[test]
fn a_left_member_is_awaited_for_two_minutes_however_its_leave_became_known() {
    let mut node = cluster(&["a", "b", "c", "d"]);
    node.left("a");
    node.leave_intent("b", 1);
    for name in ["b", "c", "d"] {
        node.dead(name);
    }
    node.wait(secs(119));
    node.push_pull(state_with_left("c", 2));
    assert_eq!(recently_left(&node), ["a", "b", "c"]);

    node.wait(secs(1));
    assert_eq!(recently_left(&node), NOBODY);
}

#[test]
fn a_member_that_left_before_the_start_is_awaited_for_two_minutes_from_the_start() {
    let mut node = restored(&[record("a", Left, 1)]);
    node.wait(secs(119));
    assert_eq!(recently_left(&node), ["a"]);
    node.wait(secs(1));
    assert_eq!(recently_left(&node), NOBODY);
}

#[test]
fn a_leave_that_is_stored_with_a_future_time_is_awaited_for_only_two_minutes() {
    let mut node = restored(&[MemberRecord {
        since: START + secs(3600),
        ..record("a", Left, 1)
    }]);
    assert_eq!(recently_left(&node), ["a"]);
    node.wait(secs(120));
    assert_eq!(recently_left(&node), NOBODY);
}

#[test]
fn a_missing_member_that_is_presumed_left_is_awaited_for_two_minutes_from_the_start() {
    let mut node = restored(&[record("a", Leaving, 1), record("b", Alive, 1)]);
    node.wait(secs(119));
    assert_eq!(recently_left(&node), ["a"]);
    node.wait(secs(1));
    assert_eq!(recently_left(&node), NOBODY);
}

#[test]
fn a_second_leave_intent_ends_the_wait_only_if_it_is_forced() {
    let mut node = cluster(&["a", "b"]);
    for name in ["a", "b"] {
        node.leave_intent(name, 1);
        node.left(name);
    }
    node.leave_intent("a", 2);
    force_leave(&mut node, "b");
    assert_eq!(recently_left(&node), ["a"]);
}

#[test]
fn a_force_leave_of_a_missing_member_still_applies_once_it_is_listed() {
    let mut node = restored(&[record("a", Leaving, 1)]);
    force_leave(&mut node, "a");
    assert_eq!(recently_left(&node), NOBODY);

    node.push_pull(PushPullState::default());
    node.wait(secs(60));
    assert_eq!(node.members(), "a left");
    assert_eq!(recently_left(&node), NOBODY);
}

#[test]
fn a_forced_member_that_has_rejoined_is_awaited_after_its_next_leave() {
    for is_restarted in [false, true] {
        let mut node = cluster(&["a"]);
        node.dead("a");
        force_leave(&mut node, "a");
        node.serf.member_joined(node.now, &facts_of("a"), is_restarted);
        node.serf.member_answered(node.now, &facts_of("a"));
        assert_eq!(recently_left(&node), NOBODY);

        node.left("a");
        assert_eq!(recently_left(&node), ["a"], "restarted: {is_restarted}");
    }
}

#[test]
fn a_member_that_has_refuted_a_force_leave_is_awaited_after_its_next_leave() {
    let mut node = cluster(&["a", "b"]);
    node.join_intent("b", 5);
    force_leave(&mut node, "a");
    force_leave(&mut node, "b");
    node.join_intent("a", 20);
    // An old join intent refutes nothing.
    node.join_intent("b", 5);

    node.left("a");
    node.left("b");
    assert_eq!(recently_left(&node), ["a"]);
}

#[test]
fn no_force_leave_is_remembered_for_an_erased_or_unknown_member() {
    let mut node = cluster(&["a"]);
    node.dead("a");
    node.serf.force_leave(node.now, "a", true, Token(1));
    force_leave(&mut node, "x");
    assert!(node.serf.members.removed.is_empty());
}

#[test]
fn a_stale_report_neither_ends_nor_extends_the_wait() {
    for end_report in [TestNode::dead, TestNode::left] {
        let mut node = cluster(&["a"]);
        node.left("a");
        node.wait(secs(100));
        report_alive(&mut node, "a");
        end_report(&mut node, "a");
        assert_eq!(recently_left(&node), ["a"]);

        node.wait(secs(20));
        assert_eq!(recently_left(&node), NOBODY);
    }
}

#[test]
fn a_forced_member_is_awaited_only_while_it_is_reported_alive() {
    let mut node = cluster(&["a"]);
    node.left("a");
    force_leave(&mut node, "a");
    report_alive(&mut node, "a");
    assert_eq!(recently_left(&node), ["a"]);
    node.dead("a");
    assert_eq!(recently_left(&node), NOBODY);
}

#[test]
fn a_member_that_leaves_again_before_it_answers_gets_a_new_wait() {
    let mut node = cluster(&["a"]);
    node.left("a");
    node.wait(secs(200));
    report_alive(&mut node, "a");
    node.leave_intent("a", 9);
    node.left("a");
    assert_eq!(recently_left(&node), ["a"]);
}

#[test]
fn a_member_that_was_pruned_while_this_node_was_down_is_not_awaited() {
    for status in [Alive, Leaving, Left] {
        let mut node = restored(&[record("a", status, 5)]);
        node.push_pull_with_failures(&[prune_tombstone("a", 6)]);
        assert_eq!(recently_left(&node), NOBODY, "{status:?}");
        node.wait(secs(60));
        assert_eq!(recently_left(&node), NOBODY, "{status:?}");
    }
}

#[test]
fn a_prune_from_before_the_last_leave_does_not_end_the_wait() {
    let mut node = restored(&[record("a", Leaving, 7), record("b", Alive, 5)]);
    node.serf.member_joined(node.now, &facts_of("b"), true);
    node.leave_intent("b", 8);
    node.left("b");

    node.push_pull_with_failures(&[prune_tombstone("a", 6), prune_tombstone("b", 6)]);
    let mut awaited = recently_left(&node);
    awaited.sort();
    assert_eq!(awaited, ["a", "b"]);
}
