//! Which inbound traffic confirms that the announced address works, and what a confirmation cancels.

use std::time::Duration;

use super::{ONE_ADDRESS, TWO_ADDRESSES, configured_guest, running, running_with_gateway};
use crate::swim::members::State;
use crate::swim::path::tests::network::{Network, Service};
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::INSIDE;
use crate::wire::message::{Message, Ping};

#[test]
fn inbound_pings_or_acks_confirm_the_address_without_a_connectivity_check() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.expect_quiet(30);

    net.peer("n2").sends_pings = false;
    net.expect_quiet(30);
    let swim = &net.node.swim;
    assert_eq!(
        swim.address().status(addr(1), swim.members()).confirmed,
        Some(net.node.now)
    );
}

#[test]
fn each_incoming_push_pull_gives_a_blocked_address_another_try() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(16);

    net.receive_push_pull(2);
    net.expect_in_order(16, &["[direct]", "push/pull Reachable", "[Blocked]"]);

    net.receive_push_pull(2);
    net.expect_in_order(0, &["[direct]", "push/pull Reachable"]);
}

#[test]
fn packets_to_the_site_local_address_do_not_confirm_a_vanished_announced_address() {
    let own = member_at("me", addr(1), &[(INSIDE, "10.1.0.1:7946/dc")]);
    let mut net = Network::around(&own, &[member(2)]);
    net.set_addresses(TWO_ADDRESSES);
    net.join();
    net.skip(5);

    net.set_addresses("eth1=10.1.0.1");
    net.listed_at = Some(socket("10.1.0.1:7946"));
    net.expect_within(5, "[Vanished]");
}

#[test]
fn an_inbound_ping_ends_the_wait_for_a_gateway_port() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.skip(17);
    assert!(net.node.swim.address().gateway_client().is_some());

    net.unblock();
    net.expect_no(3, "announces").and_no("[NoPort]");
    assert!(net.node.swim.address().gateway_client().is_none());
}

#[test]
fn a_probe_ack_confirms_the_address_only_if_it_comes_from_another_node() {
    for (from, is_confirmed) in [(2, true), (1, false)] {
        let mut node = TestNode::new(&[member(2)]);
        node.with(|swim, cx| swim.address_mut().enable_monitoring(cx));
        node.env.shared.timers.set(node.now, Timer::Probe);
        node.wait_ms(1);
        node.receive_ack(addr(from), 1);
        let status = node.swim.address().status(addr(1), node.swim.members());
        assert_eq!(status.confirmed, is_confirmed.then_some(node.now));
    }
}

#[test]
fn a_ping_in_the_nodes_own_name_does_not_confirm_the_address() {
    let mut node = TestNode::new(&[member(2)]);
    node.with(|swim, cx| swim.address_mut().enable_monitoring(cx));
    node.receive(addr(1), &Message::Ping(me().facts.ping("me", 1)));
    assert_eq!(
        node.swim.address().status(addr(1), node.swim.members()).confirmed,
        None
    );
}

#[test]
fn pings_from_its_guests_do_not_confirm_the_address_of_a_gateway_with_several_addresses() {
    let gateway_that_only_its_guest_reaches = |addresses| {
        let mut net = running(addresses, &[member(2), guest("laptop", 1, 7950)]);
        net.node.swim.address_mut().note_gateway_role();
        net.peer("n2").blocked.push(ip("10.0.0.1"));
        net.listed_as = Some(State::Suspect);
        net
    };

    gateway_that_only_its_guest_reaches(ONE_ADDRESS).expect_quiet(16);
    gateway_that_only_its_guest_reaches(TWO_ADDRESSES).expect_within(16, "announces 10.1.0.1");
}

#[test]
fn an_incoming_push_pull_does_not_affect_a_guest_or_a_node_with_a_working_address() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("g3").is_up = false;
    net.skip(15);
    net.receive_push_pull(2);
    net.expect_within(0, "answers push/pull")
        .and_no("[relayed]")
        .and_no("Reachable");

    let mut net = running("eth0=10.0.0.1 eth1=10.1.0.1*", &[member(2)]);
    net.receive_push_pull(2);
    net.expect_within(2, "answers push/pull")
        .and_no("echo")
        .and_no("Reachable");
}

#[test]
fn a_node_with_a_fixed_address_does_not_record_acks_as_address_confirmations() {
    let mut node = TestNode::new(&[member(2)]);
    node.env.shared.timers.set(node.now, Timer::Probe);
    node.wait_ms(1);
    node.receive_ack(addr(2), 1);
    assert_eq!(
        node.swim.address().status(addr(1), node.swim.members()).confirmed,
        None
    );
}

#[test]
fn an_ack_from_a_guests_own_port_does_not_confirm_the_port() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    let own = net.announced();
    let node = &mut net.node;
    let confirmed = |node: &TestNode| node.swim.address().status(own, node.swim.members()).confirmed;
    let before = confirmed(node);

    node.now += Duration::from_secs(2);
    node.with(|swim, cx| swim.path.address_selector.step(cx, &mut swim.detector));
    let (_, plain) = node.take_datagrams().remove(0);
    let Ok(Message::Ping(ping)) = Message::decode(&plain) else {
        panic!("expected a ping");
    };

    node.receive_ack(own, ping.seq_no);
    assert_eq!(confirmed(node), before);

    node.receive_ack(addr(2), ping.seq_no);
    assert_eq!(confirmed(node), Some(node.now));
}

#[test]
fn an_inbound_ping_cancels_the_connectivity_check_that_would_change_the_address() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(14);

    net.receive_ping(2);
    net.expect_quiet(3);
}

#[test]
fn an_inbound_ping_cancels_the_request_for_a_gateway_port_at_once() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.skip(17);

    net.peer("g3").service = Service::Allocates;
    net.receive_ping(2);
    net.expect_quiet(3);
    assert_eq!(net.announced(), addr(1));
}

#[test]
fn an_inbound_push_pull_makes_an_unreachable_node_keep_its_own_address() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.expect_within(21, "[NoPort]");

    net.peer("g3").service = Service::Allocates;
    net.receive_push_pull(2);
    net.expect_in_order(3, &["[direct]", "push/pull Reachable"])
        .and_no("announces");
}

#[test]
fn an_unreachable_node_refutes_its_failure_as_soon_as_a_ping_arrives() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.block("10.0.0.1");
    net.expect_within(20, "[Blocked]");
    let old_incarnation = net.node.swim.own_record().unwrap().incarnation;

    net.receive_ping(2);
    assert!(net.node.swim.own_record().unwrap().incarnation > old_incarnation);
}

#[test]
fn a_ping_for_another_node_does_not_confirm_the_address() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.block("10.0.0.1");
    net.expect_within(20, "[Blocked]");

    let ping = Ping {
        node: "other",
        source_node: "n2",
        ..Ping::default()
    };
    net.node.receive(addr(2), &Message::Ping(ping));
    net.expect_no(1, "[direct]");
}
