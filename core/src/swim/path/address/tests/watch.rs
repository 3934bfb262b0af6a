//! Whom a node pings and asks for member lists when packets stop, and how often.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use crate::swim::members::{Record, State};
use crate::swim::path::address::watch::{ReachabilityMonitor, Witnesses};
use crate::swim::test_node::*;
use crate::wire::message::Message;

/// Lets the next request for a member list become due, and returns the hosts that are asked.
fn read_list(node: &mut TestNode, watch: &mut ReachabilityMonitor, witnesses: Witnesses) -> Vec<SocketAddr> {
    node.now += Duration::from_secs(10);
    node.with(|swim, cx| watch.request_member_list(cx, swim.members(), witnesses, false));
    node.take_dials().iter().map(|dial| dial.to).collect()
}

/// All hosts that a node may ask for its list after `unanswered` requests, while it still receives packets.
fn possible_peers(
    members: &[Record],
    sought: &[Record],
    witnesses: Witnesses,
    unanswered: u32,
) -> Vec<SocketAddr> {
    let mut node = TestNode::new(members);
    for member in sought {
        node.seek(member);
    }

    let mut peers = BTreeSet::new();
    for _ in 0..20 {
        let mut watch = ReachabilityMonitor::default();
        for request in 0..=unanswered {
            watch.note_packet(node.now + Duration::from_secs(10));
            let asked = read_list(&mut node, &mut watch, witnesses);
            assert_eq!(asked.len(), 1);
            if request == unanswered {
                peers.extend(asked);
            }
        }
    }
    peers.into_iter().collect()
}

/// Otherwise only witnesses are asked, unless there are none.
#[test]
fn a_guest_includes_its_gateway_only_in_every_fourth_member_list_request() {
    let twin = member_at("twin", addr(1), &[]);
    let members = [member(2), gateway(3), guest("laptop", 4, 100), twin];
    let beyond = Witnesses::BeyondGateway(addr(3).ip());
    assert_eq!(possible_peers(&members, &[], Witnesses::All, 0), [2, 3].map(addr));
    assert_eq!(possible_peers(&members, &[], Witnesses::NoGateways, 0), [addr(2)]);
    assert_eq!(possible_peers(&members, &[], beyond, 2), [addr(2)]);
    assert_eq!(possible_peers(&members, &[], beyond, 3), [2, 3].map(addr));
    assert_eq!(possible_peers(&members[1..], &[], beyond, 0), [addr(3)]);
}

/// The requests then alternate between failed and live members.
#[test]
fn failed_members_are_asked_for_member_lists_if_live_ones_stay_silent() {
    let sought = [member(5), guest("laptop", 4, 100)];
    for (unanswered, host) in [(0, 2), (2, 2), (3, 2), (4, 5), (5, 2), (6, 5)] {
        assert_eq!(
            possible_peers(&[member(2)], &sought, Witnesses::All, unanswered),
            [addr(host)]
        );
    }
    let dead = in_state(State::Dead, member(2));
    assert_eq!(possible_peers(&[dead], &sought, Witnesses::All, 0), [addr(5)]);
}

/// From the second request on, they include the last peer that has answered.
#[test]
fn an_isolated_node_requests_member_lists_from_several_peers_at_once() {
    let mut node = TestNode::new(&Vec::from_iter((2..5).map(member)));
    let mut watch = ReachabilityMonitor::default();
    watch.note_peer(node.now, addr(9));

    let mut counts = Vec::new();
    for request in 0..30 {
        let asked = read_list(&mut node, &mut watch, Witnesses::All);
        assert_eq!(BTreeSet::from_iter(&asked).len(), asked.len());
        assert_eq!(asked.contains(&addr(9)), request > 0);
        counts.push(asked.len());
    }

    assert_eq!(counts[..4], [1, 2, 2, 2]);
    assert_eq!(counts.iter().max(), Some(&4));
}

/// It does so at most twice a second.
#[test]
fn a_node_pings_a_peer_after_two_intervals_without_inbound_packets() {
    let mut node = TestNode::new(&[member(2), gateway(3), guest("laptop", 4, 100)]);
    let mut watch = ReachabilityMonitor::default();
    let witnesses = Witnesses::BeyondGateway(addr(3).ip());
    let mut ping = |node: &mut TestNode, millis| {
        node.now += Duration::from_millis(millis);
        assert!(node.with(|swim, cx| watch.ping_witness(cx, swim.members(), witnesses)));
        let (to, plain) = node.take_datagrams().pop()?;
        assert_eq!(to, addr(2));
        match Message::decode(&plain) {
            Ok(Message::Ping(ping)) => Some(ping.seq_no),
            other => panic!("{other:?}"),
        }
    };

    let pings = [1999, 1, 499, 1, 500].map(|millis| ping(&mut node, millis));
    assert_eq!(pings, [None, Some(1), None, Some(1), Some(1)]);

    // The node forgets a ping after many newer ones.
    node.env.shared.pending_requests.close(1);
    assert_eq!(ping(&mut node, 500), Some(2));

    node.with(|_, cx| watch.note_address_reached(cx));
    assert!(node.env.shared.pending_requests.get(2).is_none());

    node.set_state("n2", State::Dead);
    node.now += Duration::from_secs(2);
    assert!(!node.with(|swim, cx| watch.ping_witness(cx, swim.members(), witnesses)));
}

/// Signs in quick succession count as one, and a packet from a witness resets the count.
#[test]
fn an_address_fails_after_four_separate_signs_of_unreachability() {
    let mut node = TestNode::new(&[]);
    let mut watch = ReachabilityMonitor::default();
    for (millis, misses) in [(0, 1), (2499, 1), (1, 2), (2500, 3), (2500, 4)] {
        assert!(!watch.address_has_failed());
        node.now += Duration::from_millis(millis);
        node.with(|_, cx| watch.note_miss(cx));
        assert_eq!(watch.misses(), misses);
    }
    assert!(watch.address_has_failed());
    node.with(|_, cx| watch.note_address_reached(cx));
    assert_eq!(watch.misses(), 0);
}

/// The dead messages must be for different incarnations, neither older than the monitor's restart.
#[test]
fn a_node_declared_dead_twice_counts_as_flapping_for_two_minutes() {
    #[derive(Debug)]
    struct Case {
        incarnations: [u32; 2],
        seconds_later: u64,
        is_flapping: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { incarnations: [5, 6], seconds_later: 119, is_flapping: true },
        Case { incarnations: [5, 6], seconds_later: 120, is_flapping: false },
        Case { incarnations: [5, 5], seconds_later: 0, is_flapping: false },
        Case { incarnations: [4, 5], seconds_later: 0, is_flapping: false },
    ];

    for case in cases {
        let mut node = TestNode::new(&[]);
        let mut watch = ReachabilityMonitor::default();
        node.with(|_, cx| watch.restart(cx, 5));
        for incarnation in case.incarnations {
            watch.note_declared_dead(node.now, incarnation);
        }
        node.now += Duration::from_secs(case.seconds_later);
        assert_eq!(
            node.with(|_, cx| watch.is_flapping(cx)),
            case.is_flapping,
            "{case:?}"
        );
    }
}

#[test]
fn a_restarted_monitor_confirms_the_address_only_when_a_packet_arrives() {
    let mut node = TestNode::new(&[]);
    let mut watch = ReachabilityMonitor::default();
    node.with(|_, cx| watch.restart(cx, 1));
    assert_eq!(watch.confirmed_at(), None);

    node.now += Duration::from_secs(4);
    watch.note_packet(node.now);
    assert_eq!(watch.confirmed_at(), Some(node.now));
    assert!(node.with(|_, cx| watch.lacks_recent_witness_packet(cx) && !watch.receives_nothing(cx)));
}
