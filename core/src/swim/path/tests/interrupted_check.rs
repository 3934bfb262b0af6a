//! Which address a node announces if a peer starts a push/pull during its first connectivity check.
//!
//! See [`crate::swim::path::address`] for the terms, and [`super::timeline`] for the events.

use super::network::Network;
use crate::swim::members::{Record, State};
use crate::swim::test_node::*;

const SWITCHES_AND_ANSWERS: &[&str] = &["announces 10.1.0.1", "answers push/pull", "joined"];

/// A host that prefers its LAN address, which these peers do not reach.
fn on_vpn(peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.allow_gateways();
    net.set_addresses("lan0=10.0.0.1 vpn0=10.1.0.1* eth2=10.2.0.1");
    net.block("10.0.0.1");
    net
}

fn begin_check(net: &mut Network) {
    net.join();
    net.expect_no(1, "joined").and_no("announces");
}

#[test]
fn the_reply_names_the_address_that_has_echoed_or_that_a_gateway_has_reached() {
    for other in [member(3), gateway(3)] {
        let mut net = on_vpn(&[member(2), other]);
        begin_check(&mut net);

        net.receive_push_pull(2);
        net.expect_in_order(0, SWITCHES_AND_ANSWERS);
        net.expect_no(20, "announces");
    }
}

#[test]
fn before_any_echo_the_reply_names_the_preferred_address() {
    let mut net = on_vpn(&[member(2), member(3)]);
    net.block("10.1.0.1");
    begin_check(&mut net);

    net.receive_push_pull(2);
    net.expect_within(0, "answers push/pull").and_no("announces");
}

/// The second gateway would have reported that the address is unreachable.
#[test]
fn a_preferred_address_with_a_partial_result_is_tested_again_with_the_peer() {
    let mut net = on_vpn(&[member(2), gateway(3), gateway(4)]);
    net.peer("g3").blocked.clear();
    begin_check(&mut net);

    net.receive_push_pull(2);
    net.expect_in_order(1, &["answers push/pull", "echo 10.0.0.1"]);
}

#[test]
fn a_peer_that_only_reads_the_list_does_not_end_the_check() {
    let mut net = on_vpn(&[member(2)]);
    begin_check(&mut net);

    net.receive_list(2, &member_list(&[]));
    net.expect_within(0, "answers push/pull")
        .and_no("announces")
        .and_no("joined");
}

#[test]
fn a_host_keeps_the_address_at_which_it_is_listed_although_its_echo_is_late() {
    let mut net = on_vpn(&[member(2), member(3)]);
    net.listed_as = Some(State::Alive);
    begin_check(&mut net);

    net.unblock();
    net.receive_list(3, &member_list(&[member(3)]));
    net.expect_within(20, "answers push/pull").and_no("announces");
}

#[test]
fn a_peer_that_lists_another_local_address_gets_a_reply_only_if_that_has_echoed() {
    let mut net = on_vpn(&[member(2)]);
    begin_check(&mut net);
    net.listed_as = Some(State::Alive);

    net.listed_at = Some(socket("10.2.0.1:7946"));
    net.receive_push_pull(2);
    net.expect_within(0, "ignores push/pull").and_no("announces");

    net.listed_at = Some(socket("10.1.0.1:7946"));
    net.receive_push_pull(2);
    net.expect_in_order(0, SWITCHES_AND_ANSWERS);
}
