//! When, and with whom, a node starts a push/pull outside a join.
//!
//! See [`crate::swim::exchange`] for the term *gap*.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use crate::swim::SyncReason;
use crate::swim::exchange::scheduler::{Peer, sync};
use crate::swim::members::State;
use crate::swim::pending::Exchange;
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::message::Message;

/// Delivers gossip from `sender`, after which the delegate misses the event `gap`.
fn reveal_gap(node: &mut TestNode, sender: u8, gap: u64) {
    node.env.gap = Some(gap);
    node.receive(addr(sender), &Message::User(b"event"));
    node.with(|swim, cx| swim.schedule_gossip(cx));
}

/// The time in milliseconds and the peer of each push/pull in the next `millis`, in steps of 10 ms.
fn push_pulls_within(node: &mut TestNode, millis: u64) -> Vec<(u64, SocketAddr)> {
    let mut push_pulls = Vec::new();
    for step in 1..=millis / 10 {
        node.wait_ms(10);
        push_pulls.extend(node.take_dials().iter().map(|dial| (step * 10, dial.to)));
    }
    push_pulls
}

/// The first one goes to the peer whose gossip has revealed the gap.
#[test]
fn a_missing_event_triggers_push_pulls_with_exponential_backoff() {
    for sender in 2..6 {
        let mut node = TestNode::new(&[2, 3, 4, 5].map(member));
        reveal_gap(&mut node, sender, 7);
        let first = push_pulls_within(&mut node, 400);
        assert_matches!(first[..], [(200.., to)] if to == addr(sender),
            "{first:?}"
        );
        assert!(!node.swim.detector.liveness.view.repair.is_backoff_over(node.now));
        let later = push_pulls_within(&mut node, 10_000);
        let pauses = later.iter().map(|(at, _)| 400 + at - first[0].0);
        assert_eq!(Vec::from_iter(pauses), [1000, 3000, 7000]);
    }
}

#[test]
fn a_missing_event_that_arrives_by_gossip_causes_no_push_pull() {
    let mut node = TestNode::new(&[member(2)]);
    reveal_gap(&mut node, 2, 7);
    node.env.gap = None;
    assert_eq!(push_pulls_within(&mut node, 3000), []);
    reveal_gap(&mut node, 2, 8);
    assert_eq!(push_pulls_within(&mut node, 400).len(), 1);
}

#[test]
fn push_pulls_for_different_missing_events_are_a_repair_interval_apart() {
    let mut node = TestNode::new(&[member(2)]);
    reveal_gap(&mut node, 2, 7);
    let first = push_pulls_within(&mut node, 400)[0].0;
    reveal_gap(&mut node, 2, 8);
    let next = push_pulls_within(&mut node, first + 1000);
    assert_matches!(next[..], [(at, _)] if 400 + at >= first + 1200,
        "{next:?}"
    );
}

#[test]
fn resetting_the_backoff_for_a_newly_missing_event_keeps_the_rate_limit() {
    let mut node = TestNode::new(&[member(2)]);
    reveal_gap(&mut node, 2, 7);
    let second = push_pulls_within(&mut node, 1400)[1].0;
    reveal_gap(&mut node, 2, 8);
    assert_eq!(push_pulls_within(&mut node, 1000), [(second - 400, addr(2))]);
}

#[test]
fn push_pull_retries_stop_once_the_missing_event_arrives() {
    let mut node = TestNode::new(&[member(2)]);
    reveal_gap(&mut node, 2, 7);
    assert_eq!(push_pulls_within(&mut node, 1400).len(), 2);
    node.env.gap = None;
    node.with(|swim, cx| swim.schedule_gossip(cx));
    assert_eq!(push_pulls_within(&mut node, 5000), []);
}

#[test]
fn a_node_in_serf_mode_does_not_fetch_missing_events() {
    let mut node = TestNode::new(&[member(2)]);
    node.env.shared.config.profile.repair_interval = Duration::ZERO;
    reveal_gap(&mut node, 2, 7);
    assert_eq!(node.env.shared.timers.get(Timer::Gap), None);
}

/// Starts a push/pull, and returns the name and address of its peer.
fn start_push_pull(node: &mut TestNode, peer: Peer<'_>) -> Option<(String, SocketAddr)> {
    node.with(|swim, cx| sync(cx, swim.members(), SyncReason::Moved, peer));
    let dial = node.take_dials().pop()?;
    match &node.env.shared.pending_requests.exchanges()[&dial.id] {
        Exchange::PushPull(peer) => Some((peer.name.to_string(), dial.to)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_node_that_never_had_members_starts_no_push_pull_by_address() {
    let mut node = TestNode::new(&[]);
    assert_eq!(start_push_pull(&mut node, Peer::At(addr(2))), None);
    node.seek(&member(2));
    assert_eq!(
        start_push_pull(&mut node, Peer::At(addr(2))),
        Some(("n2".into(), addr(2)))
    );

    let mut node = TestNode::new(&[member(2), member(3)]);
    for (host, name) in [(2, "n2"), (3, "n3"), (9, "10.0.0.9:7946"), (1, "10.0.0.1:7946")] {
        let peer = start_push_pull(&mut node, Peer::At(addr(host)));
        assert_eq!(peer, Some((name.into(), addr(host))));
    }
    assert_eq!(node.env.shared.syncs[&SyncReason::Moved], 4);
}

#[test]
fn a_random_push_pull_goes_only_to_another_alive_member() {
    let dead = in_state(State::Dead, member(3));
    let mut node = TestNode::new(&[member(2), dead, in_state(State::Suspect, member(4))]);
    for _ in 0..20 {
        assert_eq!(
            start_push_pull(&mut node, Peer::Any),
            Some(("n2".into(), addr(2)))
        );
    }
}
