//! Tests of which left members block a change of the primary key.

use fyrd_keys::{Fingerprint, Key};

use super::*;
use crate::wire::{LeaveIntent, SerfMessage};

fn blocking(node: &TestNode) -> String {
    let mut names: Vec<&str> = node.serf.left_without_exemption().map(|name| &**name).collect();
    names.sort_unstable();
    names.join(" ")
}

fn key(number: u8) -> Fingerprint {
    Key::from_wire(&[number; 16]).unwrap().fingerprint()
}

/// The ways in which the member "a" leaves, and becomes exempt.
const EXEMPTIONS: [fn(&mut TestNode); 5] = [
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
        node.dead("a");
        node.leave_intent("a", 5);
    },
    |node| {
        node.dead("a");
        node.left("a");
    },
    |node| {
        node.left("a");
        node.serf.handle_primary_key_change(key(1), key(2));
    },
];

#[test]
fn a_member_that_was_shut_down_blocks_until_it_is_reaped() {
    let mut node = cluster(&["a", "b", "c"]);
    node.leave_intent("a", 1);
    node.left("a");
    node.leave_intent("a", 2);
    node.dead("b");
    node.wait(RECONNECT_TIMEOUT);
    assert_eq!(blocking(&node), "a");
    assert_eq!(
        blocking(&restored(&[record("a", Left, 1), record("b", Leaving, 1)])),
        "a b"
    );

    node.wait(2 * RECONNECT_TIMEOUT);
    assert_eq!(blocking(&node), "");
}

#[test]
fn an_exemption_lasts_until_the_member_rejoins() {
    for (case, exempt) in EXEMPTIONS.into_iter().enumerate() {
        let mut node = cluster(&["a"]);
        exempt(&mut node);
        assert_eq!(
            (node.members(), blocking(&node)),
            ("a left".into(), "".into()),
            "{case}"
        );

        node.serf.member_joined(node.now, &facts_of("a"), true);
        node.left("a");
        assert_eq!(blocking(&node), "a", "{case}");
    }
}

#[test]
fn an_exemption_survives_a_restart_without_showing_in_the_tags() {
    for (case, exempt) in EXEMPTIONS.into_iter().enumerate() {
        let mut node = cluster(&["a"]);
        exempt(&mut node);
        let node = restored(&node.stored().members);
        assert_eq!(
            (node.members(), blocking(&node)),
            ("a left".into(), "".into()),
            "{case}"
        );
        assert!(
            node.serf
                .members()
                .iter()
                .all(|member| !member.tags.contains_key("fyrd-exempt")),
            "{case}"
        );
    }
}

#[test]
fn a_member_blocks_again_if_the_switch_that_it_missed_is_rolled_back() {
    let mut node = cluster(&["a", "b"]);
    node.left("a");
    node.serf.handle_primary_key_change(key(1), key(2));
    node.serf.handle_primary_key_change(key(2), key(1));
    assert_eq!(blocking(&node), "a");

    node.serf.handle_primary_key_change(key(1), key(2));
    node.serf.handle_primary_key_change(key(2), key(3));
    node.serf.handle_primary_key_change(key(3), key(2));
    assert_eq!(blocking(&node), "");
}

#[test]
fn a_member_that_only_a_peer_lists_blocks_only_on_a_node_without_stored_members() {
    for (stored, expected) in [(vec![], "x"), (vec![record("a", Alive, 1)], "")] {
        let mut node = restored(&stored).joined(&["a"]);
        node.push_pull(state_with_left("x", 3));
        node.wait(secs(1000));
        node.push_pull(state_with_left("reaped-here", 3));
        assert_eq!(blocking(&node), expected);

        node.serf.force_leave(node.now, "x", false, Token(1));
        assert_eq!(blocking(&node), "");
    }
}

#[test]
fn a_member_that_is_removed_just_after_a_restart_stays_removed() {
    for (has_reappeared, prune, expected) in [(false, true, ""), (true, true, ""), (false, false, "a left")] {
        let mut node = restored(&[record("a", Alive, 1)]);
        node.serf.members.clock.witness(1);
        node.serf.record_everything();
        if has_reappeared {
            node.alive("a");
            node.dead("a");
        }
        node.serf.force_leave(node.now, "a", prune, Token(1));
        node.push_pull_with_failures(&[prune_tombstone("b", 9)]);
        assert!(node.serf.presumed_gone().is_empty());

        let mut node = restored(&node.stored().members);
        node.push_pull(PushPullState::default());
        node.wait(secs(60));
        assert_eq!((node.members(), blocking(&node)), (expected.into(), "".into()));
    }
}
