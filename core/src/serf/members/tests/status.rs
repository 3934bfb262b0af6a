//! Tests of the reports of the SWIM layer: joins, failures, returns and updates.

use super::*;
use crate::bounds::MAX_MEMBERS;
use crate::serf::testing::facts_at;
use crate::serf::{Serf, Startup};

fn unconfirmed_failures(node: &TestNode) -> Vec<String> {
    let names = node.serf.unconfirmed_failures();
    names.iter().map(ToString::to_string).collect()
}

/// The numbers of live, failed and left members in the statistics.
fn counts(node: &TestNode) -> (usize, usize, usize) {
    let stats = node.serf.stats();
    (node.serf.live_count(), stats.failed, stats.left)
}

#[test]
fn each_change_of_status_is_emitted_and_stored_once() {
    let mut node = cluster(&[]);
    node.wait(secs(2));
    assert!(!node.alive("a"));
    node.expect(&["member-join a", "store: a alive 0"]);
    assert_eq!(node.serf.status_since("a"), Some(node.now));

    node.wait(secs(2));
    let failed_at = node.now;
    node.dead("a");
    node.dead("a");
    node.expect(&["member-failed a", "store: a failed 0"]);
    assert_eq!(counts(&node), (1, 1, 0));
    assert_eq!(node.serf.failed_since(failed_at), [facts_of("a")]);
    assert_eq!(node.serf.failed_since(failed_at + secs(1)), []);

    node.wait(secs(2));
    node.left("a");
    node.left("a");
    node.dead("a");
    node.dead("x");
    node.expect(&["member-leave a", "store: a left 0"]);
    assert_eq!(counts(&node), (1, 0, 1));
    assert_eq!(node.serf.status_since("a"), Some(failed_at));
    assert_eq!(node.serf.failed_since(START), []);
}

#[test]
fn a_failed_member_reported_alive_stays_listed_as_failed_until_it_answers() {
    let mut node = cluster(&["a"]);
    node.dead("a");
    node.take();
    node.wait(secs(2));
    assert!(node.serf.member_joined(node.now, &facts_at("a", "b"), true));
    node.serf
        .member_updated(node.now, &facts_with_tags("a", &[("v", "2")]));
    node.expect(&["store: a alive 0 v=2", "store: a alive 0 v=2"]);
    assert_eq!(node.members(), "a failed");
    assert_eq!(counts(&node), (2, 1, 0));
    assert_eq!(recently_left(&node), [""; 0]);

    let answer = |node: &mut TestNode| node.serf.member_answered(node.now, &facts_of("a"));
    assert!(changes_version(&mut node, answer));
    answer(&mut node);
    node.expect(&["member-join a"]);
    assert_eq!(node.members(), "a alive");
    assert_eq!(counts(&node), (2, 0, 0));
    assert_eq!(node.serf.status_since("a"), Some(node.now));
}

#[test]
fn a_member_that_fails_again_before_it_answers_causes_no_event() {
    let mut node = cluster(&["a"]);
    node.dead("a");
    node.take();
    node.serf.member_joined(node.now, &facts_at("a", "b"), true);
    node.take();
    node.dead("a");
    node.serf.member_answered(node.now, &facts_of("a"));
    node.expect(&["store: a failed 0"]);
    assert_eq!(counts(&node), (1, 1, 0));
    assert_eq!(node.serf.sought(), [facts_at("a", "b")]);
}

#[test]
fn a_stale_report_about_a_left_member_changes_nothing() {
    let mut node = cluster(&["a"]);
    node.left("a");
    node.wait(secs(200));
    node.take();
    assert!(node.serf.member_joined(node.now, &facts_at("a", "b"), false));
    node.expect(&["store: a alive 0"]);
    assert_eq!(node.members(), "a left");
    assert_eq!(recently_left(&node), ["a"]);

    node.left("a");
    node.expect(&["store: a left 0"]);
    assert_eq!(node.stored().members[0].facts, facts_of("a"));
    assert_eq!(recently_left(&node), [""; 0]);

    // A higher incarnation proves a restart.
    assert!(!node.serf.member_joined(node.now, &facts_at("a", "b"), true));
    node.expect(&["member-join a", "store: a alive 0"]);
    assert_eq!(node.stored().members[0].facts, facts_at("a", "b"));
}

#[test]
fn an_unconfirmed_return_keeps_the_time_of_the_old_leave_unless_the_member_leaves_again() {
    let stored_ltime = |end: fn(&mut TestNode)| {
        let mut node = cluster(&["a"]);
        node.leave_intent("a", 3);
        node.left("a");
        node.serf.member_joined(node.now, &facts_of("a"), false);
        node.push_pull(state_with_intent("a", 5));
        end(&mut node);
        assert_eq!(node.members(), "a left");
        node.stored().members[0].status_ltime
    };
    assert_eq!(stored_ltime(|node| node.dead("a")), 3);
    assert_eq!(stored_ltime(|node| node.left("a")), 5);
    let force_leave = |node: &mut TestNode| {
        node.leave_intent("a", 7);
        node.dead("a");
    };
    assert_eq!(stored_ltime(force_leave), 7);
}

/// Other updates of a member do emit one.
#[test]
fn an_address_change_of_a_lone_node_emits_no_update_event() {
    let mut node = cluster(&[]);
    node.serf.member_updated(node.now, &facts_at("me", "g"));
    node.expect(&[]);
    assert_eq!(node.serf.changes_without_event(), 1);
    assert_eq!(*node.serf.own_facts(), *facts_at("me", "g"));
    node.serf.member_updated(node.now, &facts_at("me", "g"));
    node.expect(&["member-update me"]);

    node.alive("a");
    node.take();
    node.serf.member_updated(node.now, &facts_of("me"));
    node.serf
        .member_updated(node.now, &facts_with_tags("a", &[("v", "2")]));
    node.serf.member_updated(node.now, &facts_of("x"));
    node.expect(&["member-update me", "member-update a", "store: a alive 0 v=2"]);
    assert_eq!(*node.serf.own_facts(), *facts_of("me"));
    assert_eq!(node.serf.changes_without_event(), 1);
}

#[test]
fn failures_count_as_unconfirmed_while_this_node_is_isolated() {
    let mut node = cluster(&["a", "b", "c", "d", "e"]);
    node.dead("a");
    node.take();
    let isolate = |node: &mut TestNode| node.serf.isolation_changed(node.now, true);
    assert!(changes_version(&mut node, isolate));
    node.expect(&["isolated: true"]);
    for name in ["b", "c", "d"] {
        node.dead(name);
    }
    node.left("e");
    node.left("d");
    node.alive("a");
    node.dead("a");
    assert_eq!(unconfirmed_failures(&node), ["b", "c"]);

    // Afterwards, only a member that is reported alive and has not answered stays unconfirmed.
    node.serf.isolation_changed(node.now, false);
    assert_eq!(unconfirmed_failures(&node), [""; 0]);
    node.alive("b");
    assert_eq!(unconfirmed_failures(&node), ["b"]);
    node.dead("b");
    assert_eq!(node.serf.changes_without_event(), 1);
    node.alive("b");
    assert_eq!(unconfirmed_failures(&node), [""; 0]);

    isolate(&mut node);
    assert_eq!(unconfirmed_failures(&node), [""; 0]);
}

#[test]
fn a_new_member_does_not_inherit_the_unconfirmed_failure_of_a_pruned_member() {
    let mut node = cluster(&["a"]);
    node.serf.isolation_changed(node.now, true);
    node.dead("a");
    node.prune_intent("a", 1);
    node.alive("b");
    node.serf.isolation_changed(node.now, false);
    node.dead("b");
    assert_eq!(node.serf.changes_without_event(), 0);
    assert_eq!(counts(&node), (1, 1, 0));
}

#[test]
fn failed_and_left_members_are_reaped_after_their_own_timeouts() {
    let mut node = cluster(&["a", "b", "c", "d"]);
    let mut payload = Vec::new();
    crate::serf::coordinate::ORIGIN.encode_payload(&mut payload);
    node.serf
        .ping_answered(node.now, &facts_of("a"), millis(5), &payload);
    assert!(node.serf.coordinate("a").is_some());

    node.dead("a");
    node.left("b");
    node.take();
    for name in ["a", "b"] {
        node.wait(RECONNECT_TIMEOUT - (node.now.since(START).min(secs(15))));
        node.expect(&[]);
        node.wait(secs(15));
        node.expect(&[&format!("member-reap {name}"), &format!("store: forget {name}")]);
    }

    assert_eq!(node.members(), "c alive, d alive");
    assert_eq!(counts(&node), (3, 0, 0));
    assert_eq!(node.serf.coordinate("a"), None);
    assert_eq!(node.length("inherited failures"), 0);
}

#[test]
fn with_snapshots_disabled_a_node_emits_no_snapshot_records() {
    let mut node = TestNode::start(&PersistedState::default(), |config| config.records = false);
    node.alive("a");
    node.serf.incarnation_raised(&facts_of("a"));
    node.push_pull_with_failures(&[failure("x", 1)]);
    node.expect(&["member-join a"]);

    let mut node = cluster(&["a"]);
    node.serf.incarnation_raised(&facts_of("a"));
    node.expect(&["store: a alive 0"]);
}

#[test]
fn a_full_member_list_drops_the_members_that_are_gone_longest() {
    // The lower its number, the longer a member has been gone. There is no room for "a" and "b".
    let gone = (0..MAX_MEMBERS as u64).rev().map(|number| MemberRecord {
        since: START - secs(MAX_MEMBERS as u64 - number),
        ..record(&format!("n{number}"), Left, 1)
    });
    let mut members: Vec<_> = gone.collect();
    members.extend([record("a", Alive, 1), record("b", Left, 1)]);
    let persisted = PersistedState {
        members,
        ..PersistedState::default()
    };
    let mut config = restored(&[]).serf.config().clone();
    config.records = false;
    let mut serf = Serf::new(
        config,
        0,
        (*facts_of("me")).clone(),
        &persisted,
        &Startup::default(),
        START,
    );
    serf.members.expire_missing_members(&mut serf.cx);
    assert_eq!((serf.member_count(), serf.status_of("b")), (MAX_MEMBERS, None));

    serf.member_joined(START, &facts_of("c"), true);
    let dropped = MAX_MEMBERS / 8;
    assert_eq!(serf.member_count(), MAX_MEMBERS - dropped + 1);
    let statuses = [dropped - 1, dropped].map(|number| serf.status_of(&format!("n{number}")));
    assert_eq!(statuses, [None, Some(Left)]);
    assert_eq!(
        serf.members.inherited_failures.len(),
        0,
        "only a prune leaves a tombstone"
    );
}
