//! Tests of invalid input from peers, coordinates, and measurements.

use super::*;
use crate::serf::memory::PersistedState;
use crate::serf::testing::{TestNode, encode, facts_of, millis, query_from_a, secs};
use crate::swim::queue::Token;
use crate::wire::{JoinIntent, KeyRequest, UserEvent};

/// They cause no output, and advance no clock.
#[test]
fn invalid_gossip_and_push_pulls_are_counted_as_refused() {
    let state = |ltime, event_ltime, query_ltime| {
        encode(&SerfMessage::PushPull(PushPullState {
            ltime,
            event_ltime,
            query_ltime,
            ..PushPullState::default()
        }))
    };
    let join = encode(&SerfMessage::Join(JoinIntent { ltime: 5, node: "a" }));
    let far_ahead = encode(&SerfMessage::UserEvent(UserEvent {
        ltime: u64::MAX,
        ..UserEvent::default()
    }));
    let key_request = encode(&SerfMessage::KeyRequest(KeyRequest { key: b"k1" }));

    let mut node = TestNode::new();
    node.serf.events.assume_joined(node.now);
    let marks = node.serf.snapshot_clocks();

    for state in [
        state(u64::MAX, 5, 5),
        state(5, u64::MAX, 5),
        state(5, 5, u64::MAX),
        join,
        vec![99],
    ] {
        node.serf.merge_state(node.now, &state, JoinRequests::default());
    }
    for message in [state(5, 5, 5), key_request, far_ahead, vec![99]] {
        node.serf.user_message(node.now, &message);
    }

    node.expect(&[]);
    let stats = node.serf.stats();
    assert_eq!((stats.refused_messages, stats.has_merged), (9, false));
    assert_eq!(node.serf.snapshot_clocks(), marks);
    assert_eq!(node.serf.take_measures().received.count, 4);
}

#[test]
fn acks_carry_network_coordinates_unless_coordinates_are_disabled() {
    let payload = TestNode::new().serf.ack_payload();
    for is_disabled in [false, true] {
        let mut node = TestNode::start(&PersistedState::default(), |config| {
            config.disable_coordinates = is_disabled
        });
        assert_eq!(node.serf.ack_payload().is_empty(), is_disabled);

        for (rtt, payload) in [
            (Duration::ZERO, &payload[..]),
            (millis(5), &payload),
            (secs(11), &payload),
            (millis(5), &[]),
            (millis(5), &payload[..5]),
        ] {
            node.serf.ping_answered(node.now, &facts_of("a"), rtt, payload);
        }

        let measures = node.serf.take_measures();
        let counts = [
            measures.round_trips.count,
            measures.zero_round_trips,
            measures.rejected_coordinates,
            node.serf.stats().refused_messages,
        ];
        assert_eq!(counts, if is_disabled { [0; 4] } else { [3, 1, 1, 1] });
        assert_eq!(node.serf.round_trip("a").is_none(), is_disabled);
        for name in ["me", "a"] {
            assert_eq!(node.serf.coordinate(name).is_none(), is_disabled, "{name}");
        }
    }
}

#[test]
fn queries_and_events_are_urgent_gossip() {
    let mut node = TestNode::in_cluster(&["a"]);
    node.receive(SerfMessage::Query(query_from_a(1, "load")));
    assert!(node.serf.has_urgent(MessageSelection::ALL) && !node.serf.has_queued_events());
    node.take();
    node.serf.user_event("deploy", b"", false).unwrap();
    assert!(node.serf.has_urgent(MessageSelection::ALL) && node.serf.has_queued_events());
    node.serf.discard_queued_events();
    assert!(node.serf.is_quiet());
}

#[test]
fn the_gossip_queues_are_measured_at_each_check_interval() {
    let mut node = TestNode::new();
    node.wait(secs(90));
    assert_eq!(node.serf.take_measures().event_queue.count, 3);
}

#[test]
fn the_prune_delay_is_measured_from_the_force_leave_command() {
    let mut node = TestNode::in_cluster(&["a", "b"]).ignoring(&["store", "gossip"]);
    node.wait(secs(2));
    node.serf.force_leave(node.now, "a", true, Token(1));
    node.dead("a");
    node.take();
    assert_eq!(node.wait_for_output(secs(10)), secs(6));
}

/// So its first push/pull skips no events.
#[test]
fn a_node_with_a_prebuilt_member_list_counts_as_joined() {
    let mut members = crate::serf::Members::new(1);
    for name in ["me", "a"] {
        members.insert(crate::serf::MemberEntry::new_alive(&facts_of(name)));
    }
    let mut node = TestNode::new();
    node.serf.install_members(&members);
    assert_eq!(node.members(), "a alive");
    assert!(node.serf.stats().has_merged);
    node.wait(secs(60));
    node.push_pull(PushPullState {
        status_ltimes: vec![("a", 0)],
        event_ltime: 9,
        ..PushPullState::default()
    });
    assert_eq!((node.serf.events.floor(), node.serf.fetched_before()), (0, 0));
}
