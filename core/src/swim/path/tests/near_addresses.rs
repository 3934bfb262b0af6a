//! Which of a nearby member's two addresses the node uses, and when it pings them.
//!
//! A neighbour is a member of the same site. Besides the address that it announces to the cluster, it has a
//! site-local ("near") one. A route records which of the two answers.
//!
//! See [`crate::swim::path`] for the terms.

use std::net::SocketAddr;

use crate::swim::gossip::queue::Token;
use crate::swim::members::{Record, State};
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::message::Message;
use crate::wire::{GUEST, INSIDE};

/// The address of a host inside the site.
fn inside(host: u8) -> SocketAddr {
    ([192, 168, 0, host], 7946).into()
}

fn site_member(name: &str, announced: SocketAddr, near: SocketAddr) -> Record {
    member_at(
        name,
        announced,
        &[("dc", "east"), (INSIDE, &format!("{near}/dc"))],
    )
}

fn neighbour(host: u8) -> Record {
    site_member(&format!("n{host}"), addr(host), inside(host))
}

fn node_in_site(members: &[Record]) -> TestNode {
    TestNode::start_as(&member_at("me", addr(1), &[("dc", "east")]), members)
}

fn route(node: &mut TestNode, host: u8) -> Option<SocketAddr> {
    node.with(|swim, cx| swim.route(cx, addr(host)))
}

/// Takes the pings that the node has sent, and acks those to the `answering` addresses. Returns all
/// destinations.
fn answer_pings(node: &mut TestNode, answering: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut pinged = Vec::new();
    while let Some(test) = node.env.shared.path_tests.pop_front() {
        let Ok(Message::Ping(ping)) = Message::decode(&test.plain) else {
            panic!("not a ping");
        };
        if answering.contains(&test.to) {
            node.receive_ack(test.to, ping.seq_no);
        }
        pinged.push(test.to);
    }
    pinged
}

/// Lets a second pass, and runs the part of a probe interval that pings near addresses.
fn tick(node: &mut TestNode) {
    node.wait_ms(1000);
    node.with(|swim, cx| {
        swim.path
            .near_routes
            .tick(cx, &mut swim.detector.liveness.view.members)
    });
}

/// A node with these neighbours, each of which has answered at the `answering` ones of its addresses.
fn node_after_first_round(hosts: &[u8], answering: &[SocketAddr]) -> TestNode {
    let mut node = node_in_site(&Vec::from_iter(hosts.iter().copied().map(neighbour)));
    for &host in hosts {
        route(&mut node, host);
    }
    answer_pings(&mut node, answering);
    node.wait_ms(1000);
    node.swim.near_addresses_mut().take_route_decision_flag();
    node
}

/// The near addresses that work, with the names of their members.
fn working(node: &TestNode) -> Vec<(String, SocketAddr)> {
    let addresses = node.swim.near_addresses().addresses();
    addresses.map(|(name, addr)| (name.to_string(), addr)).collect()
}

/// The number of pings of the node that still wait for an ack.
fn open_pings(node: &TestNode) -> usize {
    let pending_requests = &node.env.shared.pending_requests;
    (0..200)
        .filter(|&seq_no| pending_requests.get(seq_no).is_some())
        .count()
}

/// It goes to the site-local address only if that alone answers.
#[test]
fn the_first_message_to_a_neighbour_waits_for_pings_to_both_addresses() {
    let announced = addr(2);
    let near = inside(2);
    let table: [(&[SocketAddr], SocketAddr); 4] = [
        (&[announced, near], announced),
        (&[announced], announced),
        (&[near], near),
        (&[], announced),
    ];

    for (answering, expected) in table {
        let mut node = node_in_site(&[neighbour(2)]);
        assert_eq!(route(&mut node, 2), None);
        assert_eq!(route(&mut node, 2), None);
        assert!(!node.swim.near_addresses_mut().take_route_decision_flag());

        assert_eq!(answer_pings(&mut node, answering), [announced, near]);
        assert_eq!(open_pings(&node), 2 - answering.len());
        if answering.is_empty() {
            node.wait_ms(99);
            node.with(|swim, cx| {
                swim.path
                    .near_routes
                    .tick(cx, &mut swim.detector.liveness.view.members)
            });
            assert!(!node.swim.near_addresses_mut().take_route_decision_flag());
            assert_eq!(route(&mut node, 2), None);
            node.wait_ms(1);
        }

        assert!(
            node.swim.near_addresses_mut().take_route_decision_flag(),
            "{answering:?}"
        );
        assert_eq!(route(&mut node, 2), Some(expected), "{answering:?}");
        assert!(!node.swim.near_addresses().is_silent(announced));

        node.wait_ms(100);
        let nearby = node.swim.near_addresses_mut();
        assert!(!nearby.take_route_decision_flag());
        assert_eq!(nearby.is_silent(announced), expected == near);
        assert_eq!(
            nearby.announced_sender(near) == announced,
            answering.contains(&near)
        );
        assert_eq!(nearby.announced_recipient(near) == announced, expected == near);
    }
}

#[test]
fn sending_to_a_neighbour_pings_its_addresses_once_a_second_until_one_answers() {
    for answering in [addr(2), inside(2)] {
        let mut node = node_in_site(&[neighbour(2)]);
        let mut pings_after_ms = |millis, answering: &[SocketAddr]| {
            node.wait_ms(millis);
            route(&mut node, 2);
            let pinged = answer_pings(&mut node, answering);
            assert!(open_pings(&node) <= 2);
            pinged.len()
        };

        assert_eq!(pings_after_ms(0, &[]), 2);
        assert_eq!(pings_after_ms(999, &[]), 0);
        assert_eq!(pings_after_ms(1, &[answering]), 2);
        assert_eq!(pings_after_ms(5000, &[]), 0);
    }
}

/// An announced address counts as broken if a probe fails there while the site-local address answers.
#[test]
fn one_broken_announced_address_switches_all_neighbours_to_site_local_addresses() {
    let all = [addr(2), inside(2), addr(3), inside(3), inside(4)];
    // Which addresses of n2 answer after its probe has failed, and the routes to n2 and n3 afterwards.
    let table: [(&[SocketAddr], _); 3] = [
        (&[inside(2)], [inside(2), inside(3)]),
        (&[addr(2), inside(2)], [addr(2), addr(3)]),
        (&[], [inside(2), addr(3)]),
    ];

    for (answering, expected) in table {
        let mut node = node_after_first_round(&[2, 3, 4], &all);
        for host in [2, 4] {
            node.with(|swim, cx| swim.near_addresses_mut().note_probe_timeout(cx, addr(host)));
        }
        assert_eq!(answer_pings(&mut node, answering), [addr(2), inside(2)]);

        node.wait_ms(100);
        assert_eq!([2, 3].map(|host| route(&mut node, host).unwrap()), expected);
        assert!(node.swim.near_addresses().is_silent(addr(4)));
    }
}

#[test]
fn a_probe_without_an_ack_pings_both_addresses_of_its_target() {
    let mut node = node_after_first_round(&[2], &[addr(2), inside(2)]);
    node.env.shared.timers.set(node.now, Timer::Probe);
    node.wait_ms(1);
    answer_pings(&mut node, &[addr(2), inside(2)]);

    node.wait_ms(499);
    assert_eq!(answer_pings(&mut node, &[]), [addr(2), inside(2)]);
}

#[test]
fn a_site_local_address_is_pinged_rarely_once_its_reachability_is_known() {
    // With 100 routes, the chance of a ping is 1 for an unclear address, and 1/20 for a clear one.
    let hosts = 10..110;
    for (answering, frequent) in [(vec![], 5), (Vec::from_iter(hosts.clone().map(inside)), 1)] {
        let mut node = node_in_site(&Vec::from_iter(hosts.clone().map(neighbour)));
        let mut rounds = Vec::new();
        for _ in 0..8 {
            tick(&mut node);
            rounds.push(answer_pings(&mut node, &answering).len() / 2);
        }
        assert!(
            rounds[..frequent].iter().all(|&pinged| pinged == 100),
            "{rounds:?}"
        );
        assert!(rounds[frequent..].iter().all(|&pinged| pinged < 30), "{rounds:?}");
    }
}

#[test]
fn the_route_to_a_failed_member_is_kept_only_for_reconnect_attempts() {
    for is_sought in [false, true] {
        let mut node = node_after_first_round(&[2, 3], &[inside(2), inside(3)]);
        let changes = node.swim.near_addresses().changes();
        node.set_state("n2", State::Dead);
        if is_sought {
            node.seek(&neighbour(2));
        }

        tick(&mut node);
        assert_eq!(answer_pings(&mut node, &[inside(3)]), [addr(3), inside(3)]);
        assert_eq!(working(&node), [("n3".into(), inside(3))]);
        assert_eq!(node.swim.near_addresses().changes(), changes + 1);
        assert_eq!(node.swim.near_addresses().announced_sender(inside(2)), inside(2));
        assert_eq!(node.swim.near_addresses().len(), 1 + usize::from(is_sought));
        assert_eq!(route(&mut node, 2), (!is_sought).then_some(addr(2)));

        node.env.failed.clear();
        node.add_member(&member(9));
        tick(&mut node);
        assert_eq!(node.swim.near_addresses().len(), 1);
        assert!(node.swim.near_addresses_mut().take_route_decision_flag());
        assert_eq!(open_pings(&node), 2);
    }
}

#[test]
fn a_member_that_returns_is_tested_at_its_announced_address_again() {
    let mut node = node_after_first_round(&[2, 3], &[addr(2), inside(2)]);
    node.set_state("n2", State::Dead);
    node.seek(&neighbour(2));
    tick(&mut node);

    node.add_member(&Record {
        incarnation: 2,
        ..neighbour(2)
    });
    assert_eq!(route(&mut node, 2), None);
}

#[test]
fn a_tag_change_resets_a_route_only_if_the_site_local_address_changes() {
    let mut node = node_after_first_round(&[2], &[addr(2), inside(2)]);
    let announce = |node: &mut TestNode, incarnation, near: SocketAddr| {
        let near = format!("{near}/dc");
        let record = member_at("n2", addr(2), &[("dc", "east"), (INSIDE, &near), ("role", "db")]);
        node.receive(addr(9), &Message::Alive(record.facts.alive(incarnation)));
    };

    announce(&mut node, 2, inside(2));
    assert_eq!(working(&node), [("n2".into(), inside(2))]);
    assert_eq!(route(&mut node, 2), Some(addr(2)));

    announce(&mut node, 3, inside(7));
    assert_eq!(working(&node), []);
    route(&mut node, 2);
    assert_eq!(answer_pings(&mut node, &[inside(7)]), [addr(2), inside(7)]);
    assert_eq!(node.swim.near_addresses().announced_sender(inside(2)), inside(2));
}

#[test]
fn a_member_keeps_its_site_local_address_when_its_announced_address_changes() {
    let mut node = node_after_first_round(&[2], &[inside(2)]);
    let moved = Record {
        incarnation: 2,
        ..site_member("n2", addr(5), inside(2))
    };

    node.receive_stream(addr(9), &member_list(&[moved]));
    assert_eq!(route(&mut node, 5), None);
    answer_pings(&mut node, &[inside(2)]);

    tick(&mut node);
    assert_eq!(node.swim.near_addresses().len(), 1);
    assert_eq!(node.swim.near_addresses().announced_sender(inside(2)), addr(5));
}

#[test]
fn a_failed_members_route_is_unused_while_another_member_has_its_address() {
    for rebuilds in [false, true] {
        let mut node = node_after_first_round(&[2, 3], &[inside(2)]);
        node.set_state("n2", State::Dead);
        node.seek(&neighbour(2));
        tick(&mut node);

        node.add_member(&member_at("successor", addr(2), &[]));
        if rebuilds {
            node.with(|swim, cx| swim.path.note_own_tags(cx, &mut swim.detector));
        }
        node.set_state("n3", State::Dead);
        tick(&mut node);
        assert_eq!(route(&mut node, 2), Some(addr(2)));

        node.set_state("successor", State::Dead);
        tick(&mut node);
        assert_eq!(route(&mut node, 2), None, "the message waits for the pings to n2");
    }
}

#[test]
fn site_local_routes_are_rebuilt_when_the_site_tag_of_this_node_changes() {
    let mut node = TestNode::new(&[neighbour(2)]);
    for (site, routes) in [("east", 1), ("west", 0)] {
        let meta = member_at("me", addr(1), &[("dc", site)]).facts.meta.to_vec();
        node.with(|swim, cx| swim.set_meta(cx, meta, Token(1)));
        assert_eq!(node.swim.near_addresses().len(), routes);
    }
}

/// The address of a guest in the same network is still tested, and reported to other programs.
#[test]
fn gossip_never_uses_the_local_address_of_a_guest() {
    let own = member_at("me", addr(1), &[(GUEST, "192.168.0.1:7946/0000abcd")]);
    let mut node = TestNode::start_as(&own, &[guest("laptop", 2, 7946)]);
    assert_eq!(route(&mut node, 2), Some(addr(2)));
    assert_eq!(answer_pings(&mut node, &[]), []);

    tick(&mut node);
    assert_eq!(node.env.shared.next_deadline(), None);
    assert_eq!(answer_pings(&mut node, &[inside(9)]), [inside(9)]);
    assert_eq!(working(&node), [("laptop".into(), inside(9))]);
    assert_eq!(route(&mut node, 2), Some(addr(2)));
    assert_eq!(node.swim.near_addresses().announced_sender(inside(9)), inside(9));
}

#[test]
fn an_ack_from_the_node_itself_confirms_only_its_own_address() {
    let own = site_member("me", addr(1), inside(1));
    let mut node = TestNode::start_as(&own, &[neighbour(2)]);
    route(&mut node, 1);
    route(&mut node, 2);

    for seq_no in 1..=4 {
        node.receive_ack(addr(1), seq_no);
    }
    assert_eq!(working(&node), [("me".into(), inside(1))]);
}

#[test]
fn members_learned_from_a_join_get_their_site_local_routes_at_once() {
    let mut node = node_in_site(&[]);
    node.join(1, &[addr(9)]);
    let join = node.take_dial("join");
    node.answer(&join, Some(&member_list(&[neighbour(2)])));
    assert_eq!(node.swim.near_addresses().len(), 1);
}

#[test]
fn a_round_of_pings_is_evaluated_only_at_its_timeout() {
    let mut node = node_after_first_round(&[2], &[addr(2), inside(2)]);
    node.with(|swim, cx| swim.near_addresses_mut().note_probe_timeout(cx, addr(2)));
    answer_pings(&mut node, &[inside(2)]);

    node.with(|swim, cx| swim.near_addresses_mut().end_round(cx, addr(2)));
    assert_eq!(route(&mut node, 2), Some(addr(2)));

    node.wait_ms(100);
    node.with(|swim, cx| swim.near_addresses_mut().end_round(cx, addr(2)));
    assert!(
        !node.swim.near_addresses().is_silent(addr(2)),
        "one lost ping proves nothing"
    );
}

#[test]
fn a_working_address_that_misses_a_ping_is_pinged_in_each_interval_again() {
    let mut node = node_in_site(&Vec::from_iter((10..110).map(neighbour)));
    tick(&mut node);
    answer_pings(
        &mut node,
        &Vec::from_iter((10..110).flat_map(|host| [addr(host), inside(host)])),
    );

    for host in 10..110 {
        node.with(|swim, cx| swim.near_addresses_mut().note_probe_timeout(cx, addr(host)));
    }
    answer_pings(&mut node, &[]);

    tick(&mut node);
    assert_eq!(answer_pings(&mut node, &[]).len(), 200);
}

#[test]
fn rebuilding_site_local_routes_keeps_those_that_work() {
    let mut node = node_after_first_round(&[2], &[inside(2)]);
    assert_eq!(route(&mut node, 2), Some(inside(2)));
    node.with(|swim, cx| {
        swim.path
            .near_routes
            .rebuild_routes(cx, &mut swim.detector.liveness.view.members)
    });
    assert_eq!(route(&mut node, 2), Some(inside(2)));
}
