//! Scenario tests of the delivery, storage and gossip of user events in a running cluster.

use super::catch_up::{OLD_CLUSTER, Remote, gossip_event, start};
use super::*;
use crate::serf::USER_EVENT_HARD_LIMIT;
use crate::serf::broadcasts::user_message;
use crate::serf::testing::millis;
use crate::swim::queue::Token;

/// A node that has joined a cluster without events.
fn member() -> TestNode {
    let mut node = start(&PersistedState::default(), |config| config.replay = true);
    OLD_CLUSTER.at(1).merge_into(&mut node);
    node
}

fn fetch(node: &mut TestNode, events: &[(u64, &str)]) {
    let clock = events.iter().map(|(ltime, _)| ltime + 1).max().unwrap();
    Remote {
        clock,
        events,
        ..OLD_CLUSTER
    }
    .merge_into(node);
}

/// The last user event that the node has gossiped.
pub(super) fn last_gossiped(node: &mut TestNode) -> UserEvent<'_> {
    node.take();
    match SerfMessage::decode(node.sent.last().unwrap()) {
        Ok(SerfMessage::UserEvent(event)) => event,
        other => panic!("{other:?}"),
    }
}

/// None of them counts as late.
#[test]
fn push_pull_events_with_equal_lamport_time_are_delivered_in_name_order() {
    let mut node = member();
    fetch(&mut node, &[(2, "c"), (1, "b"), (1, "a")]);
    node.expect(&["event 1 a", "event 1 b", "event 2 c"]);
    let refused = node.serf.stats().refused_messages;
    assert_eq!((node.serf.late_events(), refused), (0, 0));
}

#[test]
fn only_the_last_32_events_of_a_gap_filled_by_push_pull_are_gossiped() {
    let mut node = member().ignoring(&["event"]);
    gossip_event(&mut node, 41, "held");
    node.take();
    let events: Vec<_> = (1..=42).rev().map(|ltime| (ltime, "new")).collect();
    fetch(&mut node, &events);
    let expected: Vec<_> = (9..=40)
        .map(|ltime| format!("gossip: event {ltime} new"))
        .collect();
    assert_eq!(node.take(), expected);
}

#[test]
fn a_recovered_event_is_gossiped_only_if_it_fits_half_a_datagram() {
    for (len, expected) in [(700, 1), (701, 0)] {
        let mut node = member().ignoring(&["event"]);
        gossip_event(&mut node, 2, "held");
        node.take();
        fetch(&mut node, &[(1, &"n".repeat(len))]);
        assert_eq!(node.take().len(), expected);
    }
}

#[test]
fn a_second_gap_gets_its_whole_timeout_after_the_first_has_closed() {
    let mut node = member().ignoring(&["gossip"]);
    for (ltime, pause) in [(2, 1), (1, 4), (4, 0)] {
        gossip_event(&mut node, ltime, "new");
        node.wait(secs(pause));
    }
    node.expect(&["event 1 new", "event 2 new"]);
    assert_eq!(node.wait_for_output(secs(60)), secs(13));
    node.expect(&["event 4 new"]);
}

#[test]
fn a_replay_does_not_wait_for_events_the_peer_no_longer_has() {
    let mut node = start(&PersistedState::default(), |config| config.replay = true);
    let events: Vec<_> = (4488..5000).map(|ltime| (ltime, "new")).collect();
    fetch(&mut node, &events);
    assert_eq!(node.take().len(), 512);
    assert!(
        !node.serf.is_exchange_due(),
        "the cluster's earlier events are no burst"
    );

    // From then on, a jump of the clock shows missed events.
    OLD_CLUSTER.at(7048).merge_into(&mut node);
    assert!(!node.serf.is_exchange_due());
    gossip_event(&mut node, 7048, "new");
    assert!(node.serf.is_exchange_due());
    node.wait(secs(13));
    assert_eq!(node.serf.missed_events(), 2048);
}

#[test]
fn in_serf_mode_events_are_delivered_as_they_arrive() {
    let mut message = user_message(&event(3));
    Previous::naming(2, "missing", b"").add_to(&mut message, 3, usize::MAX);
    let mut peer = member();
    peer.serf.user_message(peer.now, &message[1..]);
    let state = peer.serf.local_state(false);

    for is_gossip in [true, false] {
        let mut node = member().behaving_as_serf().ignoring(&["gossip"]);
        if is_gossip {
            node.serf.user_message(node.now, &message[1..]);
        } else {
            node.serf.merge_state(node.now, &state, JoinRequests::default());
        }
        node.expect(&["event 3 deploy"]);
    }
}

#[test]
fn a_node_that_has_left_ignores_events_from_push_pulls_and_gossip() {
    let mut node = member().ignoring(&["gossip"]);
    gossip_event(&mut node, 2, "held");
    node.serf.begin_leave(node.now, Token(1));
    assert_eq!(node.serf.gap(), Some(1));
    node.left("me");
    assert_eq!(node.serf.gap(), None);
    fetch(&mut node, &[(1, "new")]);
    node.expect(&[]);
    assert_eq!(node.length("remembered events"), 1);

    let mut node = member();
    node.serf.end_leave();
    gossip_event(&mut node, 1, "new");
    node.expect(&[]);
}

#[test]
fn the_snapshot_keeps_only_events_of_the_last_512_lamport_times() {
    let mut node = TestNode::in_cluster(&["a"])
        .behaving_as_serf()
        .ignoring(&["event", "gossip"]);
    for (ltime, expected) in [
        (1, &["store: event 1"][..]),
        (1000, &["store: forget events 1", "store: event 1000"]),
        (488, &[]),
        (489, &["store: event 489"]),
    ] {
        gossip_event(&mut node, ltime, "new");
        node.expect(expected);
    }
    assert_eq!(node.serf.snapshot_clocks().event_floor, 489);
}

#[test]
fn compaction_preserves_the_event_digest_and_duplicate_detection() {
    let [mut compacted, mut peer] = [(); 2].map(|()| member().behaving_as_serf());
    for node in [&mut compacted, &mut peer] {
        for (ltime, name) in [(1, "a"), (1, "b"), (1, "c"), (2, "a"), (1000, "a")] {
            gossip_event(node, ltime, name);
        }
    }
    compacted.wait(secs(180));
    assert_eq!(compacted.length("hashes of events"), 4);
    let mut digest = Vec::new();
    peer.serf.write_digest(&mut digest);
    assert!(compacted.serf.agrees(&digest));
    compacted.take();
    for name in ["a", "b", "c", "d"] {
        gossip_event(&mut compacted, 1, name);
    }
    compacted.expect(&["event 1 d", "gossip: event 1 d"]);
}

/// Evicting one from before the last 512 Lamport times does not.
#[test]
fn evicting_a_recent_event_raises_the_minimum_accepted_lamport_time() {
    // With a name of one byte and the overhead, eight events fill the cache exactly.
    let payload = vec![0; EVENT_RING_BYTES_MAX / 8 - 65];
    for (ltimes, floor) in [
        ([1, 2, 2, 2, 2, 2, 2, 2, 2], 2),
        ([488, 489, 999, 999, 999, 999, 999, 1000, 1000], 0),
        ([489, 999, 999, 999, 999, 999, 999, 1000, 1000], 490),
    ] {
        let mut node = member().behaving_as_serf();
        node.serf.cx.config.records = false;
        for (number, ltime) in ltimes.into_iter().enumerate() {
            let name = number.to_string();
            node.receive(user_event(ltime, &name, &payload, false));
        }
        let found = (node.length("remembered events"), node.serf.events.floor());
        assert_eq!(found, (8, floor), "{ltimes:?}");
    }
}

/// Local events are delivered after the events that were received earlier.
#[test]
fn a_push_pull_links_each_local_event_to_the_previous_one() {
    let mut node = member().ignoring(&["gossip"]);
    gossip_event(&mut node, 1, "new");
    for name in ["first", "second"] {
        node.serf.user_event(name, b"", false).unwrap();
    }
    node.expect(&["event 1 new", "event 2 first", "event 3 second"]);
    let (_, predecessors) = node.serf.events.wire_ring(false);
    assert_eq!(predecessors.get(3, 0), Some(Previous::naming(2, "first", b"")));
}

#[test]
fn a_member_join_stops_coalescable_events_from_sharing_a_lamport_time() {
    for (joiners, ltime) in [(&[][..], 1), (&["x"], 2)] {
        let mut node = member();
        node.receive(user_event(1, "deploy", b"peer", true));
        for name in joiners {
            node.alive(name);
        }
        node.serf.user_event("deploy", b"own", true).unwrap();
        assert_eq!(last_gossiped(&mut node).ltime, ltime);
        assert_eq!(node.serf.sent_clocks().event, ltime + 1);
    }
}

/// They also lose their coalescing flag.
#[test]
fn events_resent_after_an_outage_go_out_one_per_gossip_interval() {
    let mut node = member();
    let outage = node.now;
    for name in ["first", "second"] {
        node.serf.user_event(name, b"", true).unwrap();
    }
    assert!(last_gossiped(&mut node).coalesce);
    node.wait(secs(1));
    node.serf.contact_regained(node.now, outage);
    node.expect(&["gossip: event 1 first"]);
    assert_eq!(node.wait_for_output(secs(1)), millis(200));
    assert!(!last_gossiped(&mut node).coalesce);
}

/// Its stamp and sender do not count.
#[test]
fn the_size_of_an_event_is_limited_before_and_after_encoding() {
    let mut node = member();
    node.serf.user_event("deploy", &[0; 300], false).unwrap();
    let event = last_gossiped(&mut node);
    assert_eq!(event.sender, "me");
    let overhead = encoded(user_event(event.ltime, event.name, event.payload, false)).len() - 300;

    for (limit, len, expected) in [
        (512, 512 - overhead, ""),
        (512, 513 - overhead, "configured limit of 512 bytes after"),
        (512, 507, "configured limit of 512 bytes before"),
        (usize::MAX, USER_EVENT_HARD_LIMIT - overhead, ""),
        (
            usize::MAX,
            USER_EVENT_HARD_LIMIT - 6,
            "reasonable limit of 9216 bytes after",
        ),
        (
            usize::MAX,
            USER_EVENT_HARD_LIMIT - 5,
            "sane limit of 9216 bytes before",
        ),
    ] {
        node.serf.cx.config.user_event_size_limit = limit;
        let result = node.serf.user_event("deploy", &vec![0; len], false);
        assert_eq!(result.is_ok(), expected.is_empty(), "{limit} {len}");
        assert!(
            result.err().unwrap_or_default().contains(expected),
            "{limit} {len}"
        );
    }
}

/// A leave ends the wait at once. With the profile option `as_serf`, there is no wait.
#[test]
fn without_a_host_to_join_an_event_waits_for_a_minute_or_a_stop_without_a_snapshot() {
    let queueing = |mut node: TestNode| {
        node.serf.queue_events_until_joined(true);
        node.serf.user_event("own", b"", false).unwrap();
        node.serf.send_early_events(node.now);
        node
    };
    let sent = ["event 1 own", "gossip: event 1 own"];
    let new_node = || start(&PersistedState::default(), |_| {});

    let mut node = queueing(new_node());
    assert_eq!(node.wait_for_output(secs(100)), secs(60));
    node.expect(&sent);

    let mut node = queueing(new_node());
    node.serf.flush_queued_events(node.now, true);
    node.expect(&[]);
    node.serf.flush_queued_events(node.now, false);
    node.expect(&sent);

    queueing(new_node().behaving_as_serf()).expect(&sent);
}

#[test]
fn a_delayed_event_stays_coalescable_only_in_a_same_name_burst() {
    let mut serf = fresh_node();
    serf.queue_events_until_joined(true);
    for name in ["other", "deploy", "deploy"] {
        serf.user_event(name, b"", true).unwrap();
    }
    serf.flush_queued_events(at_millis(10_000), false);
    assert_eq!(coalescing_flags(&mut serf), [false, true, true]);
}
