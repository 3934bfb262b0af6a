//! Answers to push/pulls, and the merge of a peer's member list.

use std::time::Duration;

use crate::swim::delegate::StreamId;
use crate::swim::exchange::joins::empty_state;
use crate::swim::gossip::queue::Subject;
use crate::swim::members::{Facts, Record, State};
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::message::{PushPull, RefusedNodes, StreamMessage};
use crate::wire::{decode_stream, deflate};

fn reply(node: &mut TestNode) -> Vec<u8> {
    node.receive_stream(addr(250), &empty_state()).unwrap()
}

fn is_gossiped(node: &TestNode, name: &str) -> bool {
    let view = &node.swim.detector.liveness.view;
    let id = view.members.find(name).unwrap();
    view.sender.queue.handle_of(Subject::Member(id)).is_some()
}

#[test]
fn only_large_clusters_briefly_cache_push_pull_replies() {
    // The members before one more joins, the pause, and whether the second reply has the new member.
    for (members, millis, is_fresh) in [(198, 0, true), (199, 0, false), (199, 19, false), (199, 20, true)] {
        let mut node = TestNode::new(&Vec::from_iter((2..=members).map(member)));
        reply(&mut node);
        node.add_member(&member(240));
        node.wait_ms(millis);
        let names = names_in(&reply(&mut node));
        assert_eq!(
            names.contains(&"n240".into()),
            is_fresh,
            "{members} members, {millis} ms"
        );
    }
}

#[test]
fn a_request_for_older_events_bypasses_a_cached_reply_without_them() {
    let mut node = TestNode::new(&Vec::from_iter((2..=200).map(member)));
    reply(&mut node);
    node.env.wants_older_events = true;
    node.env.user_state = b"older events".to_vec();
    with_push_pull(&reply(&mut node), |list| {
        assert_eq!(list.user_state, b"older events")
    });
}

#[test]
fn replies_with_and_without_events_are_cached_separately() {
    let mut node = TestNode::new(&Vec::from_iter((2..=200).map(member)));
    node.env.user_state = b"events".to_vec();
    node.env.event_bytes = 1 << 20;
    let request = PushPull {
        join: true,
        user_state: b"state",
        ..PushPull::default()
    };
    let join = crate::swim::encoded(|out| request.encode(out));

    let without_events = reply(&mut node);
    let with_events = node.receive_stream(addr(250), &join).unwrap();
    with_push_pull(&without_events, |list| assert_eq!(list.user_state, b""));
    with_push_pull(&with_events, |list| assert_eq!(list.user_state, b"events"));

    node.add_member(&member(240));
    assert_eq!(reply(&mut node), without_events);
    assert_eq!(node.receive_stream(addr(250), &join), Some(with_events));

    node.wait_ms(30);
    assert!(names_in(&reply(&mut node)).contains(&"n240".into()));
}

#[test]
fn a_reply_is_compressed_only_if_compression_is_on() {
    let mut node = TestNode::new(&[member(2)]);
    let plain = reply(&mut node);
    node.env.shared.config.compress = true;
    assert_eq!(reply(&mut node), deflate(&plain));
}

#[test]
fn many_members_learned_in_a_push_pull_are_gossiped_unless_this_node_is_catching_up() {
    type Setup = fn(&mut TestNode, &mut Vec<Record>);
    fn add_restarted_members(node: &mut TestNode, count: u8) {
        for host in 100..100 + count {
            node.add_member(&member(host));
            node.env.remembered.push(format!("n{host}"));
        }
    }

    // The peer lists twelve new members. The results are: are they gossiped, and does an extra push/pull
    // follow?
    let table: [(&str, Setup, bool, bool); 9] = [
        ("new node", |_, _| {}, false, true),
        (
            "restarted node",
            |node, _| node.env.unmet.push(member(50)),
            false,
            false,
        ),
        (
            "eleven are alive",
            |_, list| list[11].state = State::Dead,
            true,
            false,
        ),
        (
            "eleven are new",
            |node, _| node.add_member(&member(13)),
            true,
            false,
        ),
        (
            "two clusters",
            |node, _| node.add_member(&member(100)),
            true,
            false,
        ),
        (
            "the peer lacks a dead member",
            |node, _| node.add_member(&in_state(State::Dead, member(100))),
            false,
            true,
        ),
        (
            "a few have restarted",
            |node, _| add_restarted_members(node, 11),
            false,
            true,
        ),
        (
            "many have restarted",
            |node, _| add_restarted_members(node, 12),
            true,
            false,
        ),
        (
            "as Serf",
            |node, _| node.env.shared.config.profile.repair_interval = Duration::ZERO,
            true,
            false,
        ),
    ];

    for (case, setup, gossips, follows_up) in table {
        let mut node = TestNode::new(&[]);
        let mut list = Vec::from_iter((2..14).map(member));
        setup(&mut node, &mut list);
        node.receive_stream(addr(2), &member_list(&list));
        assert_eq!(is_gossiped(&node, "n2"), gossips, "{case}");
        let timer = node.env.shared.timers.get(Timer::AfterJoin);
        assert_eq!(timer.is_some(), follows_up, "{case}");
        node.add_member(&member(200));
        assert!(is_gossiped(&node, "n200"), "{case}");
    }
}

/// It is also pinged, unlike a member that the peer lists as suspect.
#[test]
fn a_member_that_a_peer_lists_as_dead_is_only_suspected() {
    let mut node = TestNode::new(&[2, 3, 4].map(member));
    let list = [
        in_state(State::Suspect, member(2)),
        in_state(State::Dead, member(3)),
        in_state(State::Left, member(4)),
        in_state(State::Suspect, member(5)),
        in_state(State::Dead, member(6)),
    ];

    node.receive_stream(addr(9), &member_list(&list));

    let state = |name| node.swim.members().by_name(name).map(|record| record.state);
    assert_eq!(
        ["n2", "n3", "n4", "n5", "n6"].map(state),
        [
            Some(State::Suspect),
            Some(State::Suspect),
            Some(State::Left),
            None,
            None
        ]
    );
    assert_eq!(node.take_dial("ping").to, addr(3));
    let unknown = Facts {
        vsn: [0; 6],
        ..Facts::clone(&member(5).facts)
    };
    assert_eq!(node.env.unknown_suspects, [unknown]);
    assert!(node.env.merged_states.is_empty(), "the list has no user state");
}

#[test]
fn invalid_entries_of_a_peers_list_are_counted_as_refused() {
    let mut node = TestNode::new(&[]);
    let error = decode_stream(&[], &mut Vec::new(), 1).unwrap_err();
    let list = StreamMessage::PushPull(PushPull {
        refused: RefusedNodes {
            count: 3,
            first: Some(("bad", error)),
        },
        ..PushPull::default()
    });
    node.with(|swim, cx| swim.handle_stream(cx, addr(2), StreamId(1), &list));
    assert_eq!(node.env.shared.refused(), 3);
}
