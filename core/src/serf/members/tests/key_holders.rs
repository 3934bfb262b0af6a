//! Tests of which hosts block a change of the primary key.

use super::*;
use crate::rotation::testing::ring;
use crate::serf::members::key_holders::UNLISTED_HOLDERS_MAX;
use crate::wire::{LeaveIntent, SerfMessage};

fn blocking(node: &TestNode) -> String {
    let holders = node.serf.absent_key_holders();
    let mut names: Vec<&str> = holders.iter().map(|holder| &*holder.name).collect();
    names.sort_unstable();
    names.join(" ")
}

/// Gives the node the test keys with these numbers, the primary first.
fn with_keys(mut node: TestNode, numbers: &[u8]) -> TestNode {
    node.serf.set_keyring(&ring(numbers));
    node
}

fn encrypted(names: &[&str]) -> TestNode {
    with_keys(cluster(names), &[1])
}

/// Restarts the node with the keys that it has.
fn restarted(node: &mut TestNode) -> TestNode {
    let is_key = |number: &u8| node.serf.cx.keys.primary() == Some(ring(&[*number]).primary().fingerprint());
    let primary = (1..=3).find(is_key).unwrap();
    let keys: Vec<u8> = [primary]
        .into_iter()
        .chain((1..=3).filter(|other| *other != primary))
        .collect();
    with_keys(TestNode::start(&node.stored(), |_| {}), &keys)
}

/// The ways in which the member "a" leaves without blocking.
const EXEMPTIONS: [fn(&mut TestNode); 6] = [
    |node| {
        node.left("a");
        node.serf.force_leave(node.now, "a", false, Token(1));
    },
    |node| {
        node.left("a");
        node.receive(SerfMessage::Leave(LeaveIntent {
            ltime: 5,
            node: "a",
            prune: false,
            forced: true,
        }));
    },
    |node| {
        node.serf.force_leave(node.now, "a", false, Token(1));
        node.dead("a");
    },
    |node| {
        node.dead("a");
        node.leave_intent("a", 5);
    },
    |node| {
        node.dead("a");
        node.left("a");
    },
    |node| {
        node.left("a");
        node.serf.set_keyring(&ring(&[2, 1]));
    },
];

#[test]
fn a_host_that_has_left_or_failed_blocks_after_it_is_reaped_and_after_a_restart() {
    let mut node = encrypted(&["a", "b", "c", "d", "e"]);
    node.leave_intent("a", 1);
    node.left("a");
    node.dead("b");
    assert_eq!(blocking(&node), "a b");

    node.wait(3 * RECONNECT_TIMEOUT);
    assert_eq!(
        (node.members(), blocking(&node)),
        ("c alive, d alive, e alive".into(), "a b".into())
    );
    let mut node = restarted(&mut node).joined(&["c", "d", "e"]);
    assert_eq!(blocking(&node), "a b");

    node.serf.force_leave(node.now, "a", false, Token(1));
    node.alive("b");
    assert_eq!(blocking(&node), "");
    assert_eq!(blocking(&restarted(&mut node).joined(&["b", "c", "d", "e"])), "");
}

#[test]
fn an_exemption_survives_a_restart_and_ends_when_the_host_rejoins() {
    for (case, exempt) in EXEMPTIONS.into_iter().enumerate() {
        let mut node = encrypted(&["a"]);
        exempt(&mut node);
        assert_eq!(
            (node.members(), blocking(&node)),
            ("a left".into(), "".into()),
            "{case}"
        );
        assert_eq!(blocking(&restarted(&mut node)), "", "{case}");

        node.serf.member_joined(node.now, &facts_of("a"), true);
        node.left("a");
        assert_eq!(blocking(&node), "a", "{case}");
    }
}

#[test]
fn a_host_blocks_again_after_a_rollback_unless_its_key_was_removed() {
    let mut node = encrypted(&["a", "b"]);
    node.left("a");
    for (keys, expected) in [(&[2, 1][..], ""), (&[1, 2], "a"), (&[2], ""), (&[1, 2], "")] {
        node.serf.set_keyring(&ring(keys));
        assert_eq!(blocking(&node), expected, "{keys:?}");
    }
    assert_eq!(node.stored().key_holders, []);
}

#[test]
fn a_member_that_is_missing_after_a_restart_holds_the_key_of_the_last_run() {
    let stored = encrypted(&["a", "b"]).stored();
    for (keys, expected) in [(&[1][..], "a"), (&[2], ""), (&[2, 1], "")] {
        let mut node = with_keys(TestNode::start(&stored, |_| {}), keys).joined(&["b"]);
        assert_eq!(blocking(&node), expected, "{keys:?}");
        node.wait(secs(60));
        assert_eq!(
            (node.members(), blocking(&node)),
            ("a failed, b alive".into(), expected.into())
        );
    }
}

#[test]
fn the_exemptions_in_a_snapshot_of_0_2_0_stay_without_showing_in_the_tags() {
    let exempt = MemberRecord {
        facts: facts_with_tags("a", &[("fyrd-exempt", "")]),
        ..record("a", Left, 1)
    };
    let stored = [
        exempt,
        record("b", Left, 1),
        record("c", Leaving, 1),
        record("d", Failed, 1),
    ];
    let mut node = with_keys(restored(&stored), &[1]);
    assert_eq!(blocking(&node), "b c d");
    assert_eq!(blocking(&restarted(&mut node)), "b c d");
    assert!(
        node.serf
            .members()
            .iter()
            .all(|member| !member.tags.contains_key("fyrd-exempt"))
    );
}

#[test]
fn a_list_that_has_overflowed_blocks_until_the_primary_key_changes() {
    let names: Vec<String> = (0..=UNLISTED_HOLDERS_MAX)
        .map(|number| format!("n{number}"))
        .collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for is_one_removed in [true, false] {
        let mut node = encrypted(&names);
        for name in &names {
            node.left(name);
        }
        if is_one_removed {
            node.serf.force_leave(node.now, "n7", false, Token(1));
        }
        node.wait(secs(60));
        assert!(
            node.serf.overflowed_key().is_none(),
            "listed members do not count"
        );

        node.wait(3 * RECONNECT_TIMEOUT);
        let mut node = restarted(&mut node);
        assert_eq!(node.serf.absent_key_holders().len(), UNLISTED_HOLDERS_MAX);
        assert_eq!(node.serf.overflowed_key().is_some(), !is_one_removed);
        node.serf.set_keyring(&ring(&[2, 1]));
        assert!(node.serf.overflowed_key().is_none());
    }
}

#[test]
fn a_member_that_is_removed_just_after_a_restart_stays_removed() {
    for (has_reappeared, prune, expected) in [(false, true, ""), (true, true, ""), (false, false, "a left")] {
        let mut node = with_keys(restored(&[record("a", Alive, 1)]), &[1]);
        node.serf.members.clock.witness(1);
        node.serf.record_everything();
        if has_reappeared {
            node.alive("a");
            node.dead("a");
        }
        node.serf.force_leave(node.now, "a", prune, Token(1));
        node.push_pull_with_failures(&[prune_tombstone("b", 9)]);
        assert!(node.serf.presumed_gone().is_empty());

        let mut node = restarted(&mut node);
        node.push_pull(PushPullState::default());
        node.wait(secs(60));
        assert_eq!((node.members(), blocking(&node)), (expected.into(), "".into()));
    }
}
