//! Tests of the members that a node restores from its snapshot.

use super::*;
use crate::serf::tags::GATEWAY;

fn presumed_gone(node: &TestNode) -> String {
    let members = node.serf.presumed_gone();
    let members = members.iter();
    let members = members.map(|member| format!("{} {}", member.name, member.status.as_str()));
    members.collect::<Vec<_>>().join(", ")
}

#[test]
fn after_a_restart_only_failed_and_left_members_are_listed_at_once() {
    let from_the_future = MemberRecord {
        since: START + secs(100),
        ..record("d", Left, 4)
    };
    let mut node = restored(&[
        record("a", Alive, 1),
        record("b", Leaving, 2),
        record("c", Failed, 3),
        record("c", Left, 3),
        from_the_future,
        record("e", Alive, 0),
    ]);
    node.expect(&[]);
    assert_eq!(node.members(), "c failed, d left");
    assert_eq!(node.serf.live_count(), 1);
    assert_eq!(node.serf.status_since("c"), Some(START - secs(100)));
    assert_eq!(node.serf.status_since("d"), Some(START));
    assert_eq!(presumed_gone(&node), "a failed, b left, e failed");
    assert_eq!(node.length("recent intents"), 2);
    assert!(node.serf.awaits_rejoin());

    node.alive("e");
    node.push_pull(PushPullState::default());
    assert!(!node.serf.awaits_rejoin());
    assert!(!restored(&[]).serf.awaits_rejoin());
    assert_eq!(node.serf.missing_member_count(), 2);
    assert!(node.serf.remembers("e") && !node.serf.remembers("c"));
    assert_eq!(node.serf.sought(), ["a", "b", "c"].map(facts_of));
    let unmet = node.serf.unmet();
    let unmet = unmet.iter().map(|(record, ltime)| (record.incarnation, *ltime));
    assert_eq!(unmet.collect::<Vec<_>>(), [(3, 1), (3, 2)]);
}

/// The interval starts at the first push/pull.
#[test]
fn members_missing_after_a_restart_are_declared_gone_after_a_reconnect_interval() {
    let mut node = restored(&["a", "b", "c", "d", "e"].map(|name| record(name, Alive, 5)));
    node.wait(secs(100));
    node.alive("a");
    node.push_pull(state_with_left("b", 5));
    node.wait(secs(10));
    node.push_pull_with_failures(&[failure("c", 5), tombstone("d", 6), tombstone("e", 5)]);
    assert_eq!(presumed_gone(&node), "b left, d left, e failed");
    let reported_at = node.now;
    node.take();

    assert_eq!(node.wait_for_output(secs(60)), secs(20));
    node.expect(&[
        "member-leave b",
        "member-failed c",
        "member-leave d",
        "member-failed e",
        "store: b left 5",
        "store: c failed 5",
        "store: d left 6",
        "store: e failed 5",
    ]);
    assert_eq!(node.serf.status_since("c"), Some(reported_at - secs(100)));
    assert_eq!(node.serf.status_since("e"), Some(node.now));
    assert_eq!(node.length("inherited failures"), 0);
    assert!(!node.serf.remembers("a"));
}

#[test]
fn an_intent_decides_whether_a_missing_member_counts_as_failed_or_left() {
    let mut node = restored(&[record("a", Alive, 5), record("b", Leaving, 5)]);
    assert!(changes_version(&mut node, |node| node.leave_intent("a", 6)));
    node.join_intent("b", 6);
    assert_eq!(presumed_gone(&node), "a left, b failed");

    // The buffered intents have expired by then, so the stored status applies.
    node.wait(secs(400));
    node.join_intent("b", 5);
    assert_eq!(presumed_gone(&node), "a failed, b left");
}

#[test]
fn a_member_keeps_its_join_time_if_a_push_pull_repeats_its_stored_intent() {
    let mut node = restored(&[record("a", Alive, 5)]);
    node.wait(secs(400));
    node.alive("a");
    node.push_pull(state_with_intent("a", 5));
    assert_eq!(node.serf.status_since("a"), Some(START - secs(100)));
}

#[test]
fn an_empty_snapshot_is_refilled_with_all_tracked_members() {
    let lost = MemberRecord {
        facts: facts_with_tags("d", &[("fyrd-lost", "9")]),
        ..record("d", Failed, 4)
    };
    let mut node = restored(&[
        record("a", Alive, 1),
        record("b", Alive, 2),
        record("c", Left, 3),
        lost,
    ]);
    node.alive("a");
    node.push_pull_with_failures(&[failure("x", 5), tombstone("y", 6), failure("b", 2)]);
    node.take();

    node.serf.record_everything();

    let mut lines = node.take();
    lines.sort();
    lines.dedup();
    let expected = [
        "store: a alive 1",
        "store: b alive 2",
        "store: c left 3",
        "store: d failed 4 fyrd-lost=9",
        "store: x failed 5 fyrd-inherited=",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_nat_relay_is_restored_from_the_snapshot_whether_alive_or_failed() {
    for status in [Alive, Failed] {
        let gateway = MemberRecord {
            facts: facts_with_tags("a", &[(GATEWAY, "1")]),
            ..record("a", status, 1)
        };
        assert!(restored(&[gateway]).serf.remembers_gateway());
        assert!(!restored(&[record("a", status, 1)]).serf.remembers_gateway());
    }
}

#[test]
fn a_push_pull_advances_a_clock_that_is_behind_the_stored_intents() {
    let mut node = restored(&[record("a", Failed, 1), record("b", Failed, 9)]);
    for (name, ltime) in [("a", 1), ("b", 9)] {
        node.push_pull(state_with_intent(name, ltime));
        assert_eq!(node.serf.stats().member_time, ltime + 1);
    }
}
