//! Tests of the time since which a node has listed a member's present install.

use std::sync::Arc;

use super::*;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::InstallId;

/// What happens before "b" is reported as alive again.
type Interlude = fn(&mut TestNode);

/// The facts of the member "b", with this install ID.
fn install(id: Option<u64>) -> Arc<Facts> {
    let mut meta = b"\xff\x80".to_vec();
    if let Some(id) = id {
        InstallId(id).append_to(&mut meta);
    }
    Arc::new(Facts {
        meta: meta.into(),
        ..(*facts_of("b")).clone()
    })
}

/// A node that has always listed "a", and has listed "b" since `START`, which is 10 s ago.
fn with_newcomer(id: Option<u64>) -> TestNode {
    let mut node = cluster(&["a"]);
    node.serf.member_joined(node.now, &install(id), false);
    node.wait(secs(10));
    node
}

/// Runs `interlude`, reports "b" as alive with this install ID, and returns since when it is listed.
fn listed_after(node: &mut TestNode, interlude: Interlude, id: Option<u64>) -> Option<Time> {
    interlude(node);
    node.serf.member_joined(node.now, &install(id), true);
    node.serf.listed_since("b")
}

const INTERLUDES: [(&str, Interlude); 6] = [
    ("a failure", |node| node.dead("b")),
    ("a leave", |node| node.left("b")),
    ("a restart", |node| *node = node.restart()),
    ("a failure and a restart", |node| {
        node.dead("b");
        *node = node.restart();
    }),
    ("a failure while the node is down", |node| {
        *node = node.restart().joined(&["a"]);
        node.wait(secs(60));
        assert_eq!(node.members(), "a alive, b failed");
    }),
    ("a partition that outlasts the reconnect timeout", |node| {
        node.dead("a");
        node.dead("b");
        node.wait(RECONNECT_TIMEOUT + secs(60));
        assert_eq!(node.members(), "");
    }),
];

#[test]
fn only_the_members_of_the_first_contact_were_always_listed() {
    let mut node = with_newcomer(None);
    assert_eq!(node.serf.listed_since("a"), None);
    assert_eq!(node.serf.listed_since("b"), Some(START));

    let node = node.restart().joined(&["a", "c"]);
    assert_eq!(node.serf.listed_since("me"), None);
    assert_eq!(node.serf.listed_since("a"), None);
    assert_eq!(node.serf.listed_since("c"), Some(node.now));
}

#[test]
fn a_member_that_returns_keeps_its_time_unless_it_has_another_install_id() {
    for (what, interlude) in INTERLUDES {
        for ids @ (old, new) in [(Some(1), Some(1)), (None, Some(1)), (Some(1), None)] {
            let listed = listed_after(&mut with_newcomer(old), interlude, new);
            assert_eq!(listed, Some(START), "{what}, {ids:?}");
        }

        let mut node = with_newcomer(Some(1));
        let listed = listed_after(&mut node, interlude, Some(2));
        assert_eq!(listed, Some(node.now), "{what}");
    }
}

#[test]
fn a_member_that_is_reinstalled_before_it_is_declared_failed_is_listed_anew() {
    let mut node = with_newcomer(Some(1));
    let version = node.serf.members_version();
    node.serf.member_updated(node.now, &install(Some(2)));
    assert_eq!(node.serf.listed_since("b"), Some(node.now));
    assert!(node.serf.members_version() > version);
}

#[test]
fn a_stale_report_of_another_install_leaves_the_time_of_a_left_member_unchanged() {
    let mut node = with_newcomer(Some(2));
    node.left("b");
    node.serf.member_joined(node.now, &install(Some(1)), false);
    node.dead("b");
    assert_eq!(node.serf.listed_since("b"), Some(START));
}
