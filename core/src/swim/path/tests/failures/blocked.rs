//! What a node does when its address is blocked: it moves to another local address or to a port of a gateway,
//! and returns when its preferred address works again.
//!
//! See [`crate::swim::path`] for the terms.

use super::{ONE_ADDRESS, TWO_ADDRESSES, moved_while_alone, on_fallback, running, running_with_gateway};
use crate::swim::members::{Record, State};
use crate::swim::path::tests::network::{Network, Service};
use crate::swim::test_node::*;

#[test]
fn a_blocked_node_without_another_address_reports_itself_unreachable_until_traffic_returns() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);

    net.block("10.0.0.1");
    net.expect_timeline(
        16,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "15.3: [Blocked]",
        ],
    );
    assert!(net.node.swim.recent_accusations() >= 4);
    assert!(net.node.swim.is_isolated());

    net.expect_timeline(
        25,
        &[
            "1.33: read list, echo 10.0.0.1",
            "1.73 2.13: echo 10.0.0.1",
            "4.67: read list, echo 10.0.0.1",
            "5.07 5.47: echo 10.0.0.1",
            "14.67: read list, echo 10.0.0.1",
            "15.07 15.47: echo 10.0.0.1",
            "24.67: read list, echo 10.0.0.1",
        ],
    );

    net.unblock();
    net.expect_in_order(1, &["[direct]", "push/pull Reachable"]);
    assert!(!net.node.swim.is_isolated());
}

#[test]
fn a_blocked_node_moves_to_a_fallback_address_and_returns_after_two_successful_checks() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);

    net.block("10.0.0.1");
    net.expect_no(13, "announces");
    net.expect_in_order(3, &["announces 10.1.0.1", "[direct fallback]", "push/pull Moved"]);
    net.expect_timeline(
        45,
        &[
            "0.8: push/pull Moved",
            "3.3 3.7 4.1 12.6 13 13.4 25.9 26.3 26.7 39.2: echo 10.0.0.1",
            "39.6 40: echo 10.0.0.1",
        ],
    );

    net.unblock();
    net.expect_count(20, "echo 10.0.0.1", 2)
        .and("announces 10.0.0.1")
        .and("[direct]");
}

#[test]
fn a_node_moves_to_the_same_fallback_address_again_only_after_a_delay() {
    let mut net = on_fallback();
    net.unblock();
    net.skip(10);

    net.block("10.0.0.1");
    net.expect_no(30, "announces");
    net.expect_within(10, "announces 10.1.0.1");
}

#[test]
fn rechecking_the_preferred_address_needs_a_live_member_of_the_same_address_family() {
    let mut net = on_fallback();
    net.node.set_state("n2", State::Suspect);
    net.node
        .add_member(&member_at("v6", socket("[fd00::2]:7946"), &[]));
    net.node.add_member(&guest("laptop", 7, 100));

    net.unblock();
    net.expect_no(9, "echo");

    net.node.set_state("n2", State::Alive);
    net.expect_within(8, "announces 10.0.0.1");
}

#[test]
fn rechecking_the_preferred_address_uses_dial_backs_only_if_gateways_are_allowed() {
    let mut net = running_with_gateway(TWO_ADDRESSES);
    net.block("10.0.0.1");
    net.expect_within(17, "announces 10.1.0.1");
    net.unblock();
    net.expect_in_order(10, &["dial-back 10.0.0.1", "announces 10.0.0.1"])
        .and_no("echo");

    let mut net = running(TWO_ADDRESSES, &[member(2), gateway(3)]);
    net.block("10.0.0.1");
    net.skip(16);
    net.unblock();
    net.expect_in_order(10, &["echo 10.0.0.1", "announces 10.0.0.1"])
        .and_no("dial-back");
}

#[test]
fn a_node_behind_a_new_firewall_becomes_a_guest_and_goes_direct_again_once_unblocked() {
    let mut net = running_with_gateway(ONE_ADDRESS);

    net.block("10.0.0.1");
    net.expect_in_order(20, &["announces g3", "[relayed]", "push/pull Moved"]);
    assert_eq!(net.last_push_pull, Some(addr(3)));

    net.unblock();
    net.expect_count(15, "dial-back 10.0.0.1", 1).and_no("announces");
    net.expect_in_order(5, &["announces 10.0.0.1", "[direct]"]);
}

#[test]
fn a_blocked_node_is_unreachable_while_its_gateway_gives_no_port() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;

    net.block("10.0.0.1");
    net.expect_within(25, "[NoPort]").and_no("announces");

    net.unblock();
    net.expect_in_order(3, &["[direct]", "push/pull Reachable"]);
    assert!(net.node.swim.address().gateway_client().is_none());
}

#[test]
fn a_fallback_address_that_members_reach_is_kept_even_if_a_gateway_cannot_reach_it() {
    let mut net = moved_while_alone();
    net.peer("g3").blocked.push(ip("10.1.0.1"));
    net.expect_quiet(2);

    net.join();
    net.expect_in_order(13, &["dial-back 10.1.0.1", "[direct fallback]"])
        .and_no("announces");
}

#[test]
fn an_unchecked_fallback_address_that_nobody_reaches_is_replaced_by_a_gateway_port() {
    let mut net = moved_while_alone();

    net.block("10.1.0.1");
    net.expect_within(10, "push/pull NotListed").and_no("announces");
    net.expect_within(5, "announces g3");
}

#[test]
fn a_node_returns_to_its_preferred_address_while_no_packet_reaches_its_fallback() {
    let mut net = on_fallback();
    net.peer("n2").blocked.push(ip("10.1.0.1"));
    net.skip(10);

    net.peer("n2").blocked = vec![ip("10.1.0.1")];
    net.expect_within(20, "announces 10.0.0.1");
}

#[test]
fn an_address_that_only_some_gateways_reach_is_replaced_by_a_relay_port() {
    let peers = [gateway(4), gateway(3)];
    let restarted = Record {
        incarnation: 2,
        ..me()
    };

    for list_without_node in [None, Some(peers.to_vec())] {
        let mut net = Network::around(&restarted, &peers);
        net.allow_gateways();
        net.set_addresses(ONE_ADDRESS);
        net.join();
        net.skip(20);

        // Only "g3" reaches the node, and the two exchange no pings.
        net.node.set_state("g3", State::Dead);
        net.peer("g3").sends_pings = false;
        net.peer("g4").blocked.push(ip("10.0.0.1"));
        net.peer("g4").own_list = list_without_node;
        net.listed_as = Some(State::Suspect);
        net.expect_within(20, "announces g");
    }
}

#[test]
fn a_node_that_waits_for_a_port_asks_a_gateway_that_appears_later() {
    let mut net = Network::new(&[member(2), gateway(3), in_state(State::Dead, gateway(4))]);
    net.peer("g3").service = Service::Refuses;
    net.allow_gateways();
    net.set_addresses(ONE_ADDRESS);
    net.join();
    net.skip(20);

    net.block("10.0.0.1");
    net.expect_within(21, "[NoPort]");

    net.peer("g4").record.state = State::Alive;
    net.expect_within(15, "announces g4");
}

#[test]
fn a_checked_address_that_replaces_an_unchecked_one_needs_no_second_check() {
    let mut net = moved_while_alone();

    net.set_addresses("eth2=10.2.0.1*");
    net.expect_within(6, "[Vanished untested]");
    net.expect_in_order(6, &["announces 10.2.0.1", "[direct fallback]"])
        .and_no("untested")
        .and_no("dial-back");
}
