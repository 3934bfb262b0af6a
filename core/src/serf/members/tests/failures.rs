//! Tests of failed members that are not listed: inherited failures, and members lost in a mass failure.

use super::*;
use crate::wire::failures_in;

/// The failures that the node reports to peers, as in "x failed 5, 101 s".
fn reported(node: &mut TestNode) -> Vec<String> {
    node.serf.handle_tick(node.now);
    let state = node.serf.local_state(false);
    let describe = |failure: &WireFailure<'_>| {
        let kind = match (failure.is_cleared, failure.is_pruned) {
            (false, _) => "failed",
            (true, false) => "cleared",
            (true, true) => "pruned",
        };
        format!("{} {kind} {}, {} s", failure.name, failure.ltime, failure.age)
    };
    failures_in(&state).unwrap().iter().map(describe).collect()
}

fn inherited(node: &TestNode) -> Vec<String> {
    let failures = node.serf.inherited_failures();
    failures
        .iter()
        .map(|(member, _)| member.name.to_string())
        .collect()
}

fn dialled(node: &TestNode) -> Vec<String> {
    node.serf
        .sought()
        .iter()
        .map(|facts| facts.name.to_string())
        .collect()
}

fn aged(failure: WireFailure<'_>, age: u64) -> WireFailure<'_> {
    WireFailure { age, ..failure }
}

#[test]
fn a_push_pull_reports_failures_and_tombstones_newest_first() {
    let mut node = cluster(&["a", "b", "c", "d"]);
    node.serf
        .member_updated(node.now, &facts_with_tags("a", &[("v", "2")]));
    node.serf
        .member_updated(node.now, &facts_with_tags("b", &[("v", "2")]));

    node.dead("a");
    node.wait(secs(10));
    node.dead("b");
    node.left("c");
    node.wait(secs(10));
    node.prune_intent("b", 3);
    node.push_pull_with_failures(&[failure("x", 4), aged(tombstone("y", 5), 50)]);

    assert_eq!(
        reported(&mut node),
        [
            "b pruned 3, 11 s",
            "a failed 0, 21 s",
            "y cleared 5, 51 s",
            "x failed 4, 101 s"
        ]
    );

    let state = node.serf.local_state(false);
    let failures = failures_in(&state).unwrap();
    assert_eq!((failures[0].meta.len(), failures[1].meta.len()), (0, 6));
}

#[test]
fn in_serf_mode_push_pulls_neither_send_nor_merge_failure_reports() {
    let mut node = cluster(&["a"]).behaving_as_serf();
    node.dead("a");
    node.push_pull_with_failures(&[failure("x", 4)]);
    assert_eq!(inherited(&node), [""; 0]);
    assert_eq!(failures_in(&node.serf.local_state(false)), None);
}

#[test]
fn the_failures_in_a_push_pull_are_limited_to_two_mebibytes() {
    let mut node = cluster(&[]);
    node.serf.cx.config.records = false;
    // With its name and the overhead, each failure counts as 512 bytes.
    let meta = [b'x'; 443];
    let names: Vec<String> = (1000..5100).map(|number| format!("n{number}")).collect();
    let with_meta = |name| WireFailure {
        meta: &meta,
        ..failure(name, 1)
    };
    let failures: Vec<_> = names.iter().map(|name| with_meta(name)).collect();
    node.push_pull_with_failures(&failures);
    assert_eq!(reported(&mut node).len(), 4096);
}

#[test]
fn a_failure_learned_from_a_peer_is_stored_until_the_reconnect_timeout() {
    let mut node = cluster(&["a"]);
    let tags = facts_with_tags("x", &[("v", "2")]);
    let with_tags = WireFailure {
        meta: &tags.meta,
        ..failure("x", 4)
    };
    let failures = [with_tags, failure("a", 4), failure("me", 4), tombstone("y", 4)];
    assert!(changes_version(&mut node, |node| node.push_pull_with_failures(&failures)));
    node.expect(&["store: x failed 4 fyrd-inherited= v=2", "store: forget y"]);
    assert_eq!(node.members(), "a alive");
    assert_eq!(inherited(&node), ["x"]);

    let next_run = node.restart();
    assert_eq!(next_run.serf.inherited_failures(), node.serf.inherited_failures());
    assert_eq!(next_run.members(), "");

    node.wait(RECONNECT_TIMEOUT - secs(100));
    node.expect(&[]);
    assert!(changes_version(&mut node, |node| node.wait(secs(15))));
    node.expect(&["store: forget x"]);
    assert_eq!(reported(&mut node), [""; 0]);
}

#[test]
fn a_peers_failure_report_that_is_about_to_expire_is_ignored() {
    let mut node = cluster(&[]);
    let oldest = RECONNECT_TIMEOUT.as_secs() - 120;
    node.push_pull_with_failures(&[aged(failure("x", 1), oldest), aged(failure("y", 1), oldest + 1)]);
    assert_eq!(inherited(&node), ["x"]);
}

#[test]
fn conflicting_failure_reports_are_ranked_by_lamport_time_then_tombstone_then_age() {
    for (first, second, expected) in [
        (failure("x", 5), failure("x", 6), "x failed 6, 101 s"),
        (failure("x", 5), aged(failure("x", 4), 500), "x failed 5, 101 s"),
        (failure("x", 5), aged(failure("x", 5), 160), "x failed 5, 101 s"),
        (failure("x", 5), aged(failure("x", 5), 161), "x failed 5, 162 s"),
        (failure("x", 5), aged(failure("x", 5), 1), "x failed 5, 101 s"),
        (failure("x", 5), tombstone("x", 5), "x cleared 5, 101 s"),
        (failure("x", 5), tombstone("x", 4), "x failed 5, 101 s"),
        (tombstone("x", 5), failure("x", 5), "x cleared 5, 101 s"),
        (tombstone("x", 5), failure("x", 6), "x failed 6, 101 s"),
        (tombstone("x", 5), prune_tombstone("x", 5), "x pruned 5, 101 s"),
    ] {
        let mut node = cluster(&[]);
        node.push_pull_with_failures(&[first, second]);
        assert_eq!(reported(&mut node), [expected], "{first:?} {second:?}");
    }
}

#[test]
fn a_leave_intent_clears_a_failure_learned_from_a_peer_whichever_arrives_first() {
    for (is_leave, ltime, expected, stored) in [
        (true, 4, "x failed 5, 101 s", 1),
        (true, 5, "x cleared 5, 101 s", 0),
        (true, 6, "x cleared 6, 101 s", 0),
        (false, 6, "x failed 5, 101 s", 1),
    ] {
        for is_intent_first in [true, false] {
            let mut node = cluster(&[]);
            if !is_intent_first {
                node.push_pull_with_failures(&[failure("x", 5)]);
            }

            let has_changed = changes_version(&mut node, |node| {
                if is_leave {
                    node.leave_intent("x", ltime);
                } else {
                    node.join_intent("x", ltime);
                }
            });
            if is_intent_first {
                node.push_pull_with_failures(&[failure("x", 5)]);
            } else {
                assert_eq!(has_changed, stored == 0);
            }

            assert_eq!(reported(&mut node), [expected]);
            assert_eq!(node.stored().members.len(), stored, "{expected}");
        }
    }
}

#[test]
fn a_later_leave_intent_keeps_the_tombstone_of_a_prune() {
    let mut node = cluster(&[]);
    node.push_pull_with_failures(&[prune_tombstone("x", 5)]);
    node.leave_intent("x", 6);
    assert_eq!(reported(&mut node), ["x pruned 5, 101 s"]);
}

#[test]
fn a_member_join_clears_its_failure_learned_from_a_peer() {
    let mut node = cluster(&[]);
    node.push_pull_with_failures(&[failure("x", 5)]);
    node.take();
    node.alive("x");
    node.expect(&["member-join x", "store: x alive 0"]);
    assert_eq!(reported(&mut node), [""; 0]);
}

#[test]
fn an_unknown_suspect_counts_as_failed_only_if_the_peer_supports_failure_reports() {
    let mut node = cluster(&["a"]);
    node.serf.unknown_suspect((*facts_of("x")).clone());
    node.push_pull(PushPullState::default());
    node.join_intent("y", 5);
    for name in ["a", "y"] {
        node.serf.unknown_suspect((*facts_of(name)).clone());
    }
    node.push_pull_with_failures(&[]);
    assert_eq!(reported(&mut node), ["y failed 5, 1 s"]);
}

#[test]
fn a_prune_tombstone_erases_a_member_that_has_not_rejoined_since() {
    for (status, tombstone, is_erased) in [
        (Failed, prune_tombstone("a", 6), true),
        (Failed, prune_tombstone("a", 5), false),
        (Failed, tombstone("a", 6), false),
        (Left, prune_tombstone("a", 5), true),
        (Left, prune_tombstone("a", 4), false),
        (Alive, prune_tombstone("a", 6), false),
    ] {
        let mut node = restored(&[record("a", status, 5)]);
        if status == Alive {
            node.alive("a");
        }

        node.push_pull_with_failures(&[tombstone]);

        assert_eq!(
            node.serf.status_of("a").is_none(),
            is_erased,
            "{status:?} {tombstone:?}"
        );
        if is_erased {
            assert_eq!(
                reported(&mut node),
                [format!("a pruned {}, 101 s", tombstone.ltime)]
            );
        }
    }
}

#[test]
fn a_node_that_has_left_ignores_its_own_prune_tombstone() {
    let mut node = cluster(&["a"]);
    node.serf.begin_leave(node.now, Token(1));
    node.left("me");
    node.push_pull_with_failures(&[prune_tombstone("me", 9)]);
    assert_eq!(node.serf.status_of("me"), Some(Left));
}

#[test]
fn reaped_members_are_still_dialled_if_half_of_the_cluster_failed_together() {
    // The live peers, the seconds at which "a", "b" and "c" fail, and the members still dialled.
    for (live, failures, expected) in [
        (&["x", "y"][..], [0, 0, 0], &["a", "b", "c"][..]),
        (&["x", "y"], [1, 2, 3], &["a", "b", "c"]),
        (&["x", "y", "z"], [0, 0, 0], &[]),
        (&["x", "y"], [0, 450, 900], &["a", "b", "c"]),
        (&["x", "y"], [0, 450, 901], &[]),
        (&["x"], [0, 0, 900], &["a", "b", "c"]),
        (&["x"], [0, 0, 901], &["a", "b"]),
        (&["x"], [0, 901, 901], &["b", "c"]),
    ] {
        let mut node = cluster(&["c", "b", "a"]).joined(live);

        for (name, second) in ["a", "b", "c"].into_iter().zip(failures) {
            node.wait((START + secs(second)).since(node.now));
            node.dead(name);
        }
        node.wait(RECONNECT_TIMEOUT + secs(15));

        assert_eq!(node.serf.member_count(), 1 + live.len());
        assert_eq!(dialled(&node), expected, "{live:?} {failures:?}");
    }
}

#[test]
fn left_members_are_not_dialled_after_they_are_reaped() {
    let mut node = cluster(&["a", "b", "c"]);
    node.left("a");
    node.dead("b");
    node.dead("c");
    node.wait(2 * RECONNECT_TIMEOUT + secs(15));
    assert_eq!(dialled(&node), ["b", "c"]);
}

/// The return of a member, or a `force-leave`, ends the dials to it sooner.
#[test]
fn reaped_members_are_redialled_until_the_cluster_recovers() {
    let mut node = cluster(&["a", "b", "c"]);
    for name in ["a", "b", "c"] {
        node.join_intent(name, 5);
        node.dead(name);
    }
    node.wait(RECONNECT_TIMEOUT + secs(15));
    let mut node = node.restart();
    assert_eq!(node.members(), "");
    assert_eq!(dialled(&node), ["a", "b", "c"]);
    assert!(
        node.serf
            .unmet()
            .iter()
            .all(|(record, _)| record.incarnation == 0)
    );

    node.leave_intent("a", 5);
    node.join_intent("a", 6);
    assert_eq!(dialled(&node), ["a", "b", "c"]);
    node.leave_intent("a", 7);
    node.expect(&["store: forget a", "gossip: leave a 7"]);

    node.alive("b");
    node.wait(secs(15));
    node.expect(&["member-join b", "store: b alive 0"]);
    assert_eq!(dialled(&node), ["c"]);

    node.alive("x");
    node.take();
    node.wait(secs(15));
    node.expect(&["store: forget c"]);
    assert_eq!(dialled(&node), [""; 0]);
}

#[test]
fn only_the_sixteen_most_recently_reaped_members_are_redialled() {
    let names: Vec<String> = (10..28).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut node = cluster(&names);
    for group in [&names[..2], &names[2..]] {
        for name in group {
            node.dead(name);
        }
        node.wait(secs(900));
    }
    node.wait(RECONNECT_TIMEOUT);
    assert_eq!(dialled(&node), names[2..]);
    assert_eq!(dialled(&node.restart()), names[2..]);
    assert_eq!(node.stored().members.len(), 16);
}

/// The tag `fyrd-lost` hides at most sixteen.
#[test]
fn marker_tags_in_the_snapshot_hide_only_failed_members_from_the_list() {
    let tagged = |name: &str, status, tag| MemberRecord {
        facts: facts_with_tags(name, &[(tag, "99")]),
        ..record(name, status, 1)
    };
    let mut members = vec![
        tagged("a", Left, "fyrd-lost"),
        tagged("b", Left, "fyrd-inherited"),
    ];
    members.extend((10..=26).map(|number| tagged(&format!("n{number}"), Failed, "fyrd-lost")));
    assert_eq!(restored(&members).members(), "a left, b left, n26 failed");
}

#[test]
fn a_prune_learned_by_push_pull_emits_a_leave_before_the_reap() {
    let mut node = restored(&[record("a", Failed, 5)]);
    node.take();
    node.push_pull_with_failures(&[prune_tombstone("a", 6)]);
    let outputs = node.take();
    let position = |kind: &str| outputs.iter().position(|line| line.contains(kind));
    assert!(position("member-leave").is_some(), "{outputs:?}");
    assert!(position("member-leave") < position("member-reap"), "{outputs:?}");
}
