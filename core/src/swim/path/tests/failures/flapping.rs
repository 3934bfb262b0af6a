//! A node is flapping if members declare it dead repeatedly although it refutes that, as behind a firewall
//! that lets only acks through. Its address then gets a hold-down: a delay before the node may use it again.

use super::{ONE_ADDRESS, TWO_ADDRESSES, guest_behind_nat, running, running_with_gateway, stop_n2};
use crate::swim::members::{Record, State};
use crate::swim::path::tests::network::{Network, Service};
use crate::swim::test_node::*;

/// A member that "n2" has just declared failed twice, because only acks pass its firewall. "g3" reaches it.
fn flapping(addresses: &str) -> Network {
    let mut net = running_with_gateway(addresses);
    net.peer("n2").firewalled.push(ip("10.0.0.1"));
    for _ in 0..2 {
        net.node.receive_dead("me", "n2");
    }
    net
}

#[test]
fn a_node_that_is_repeatedly_declared_dead_switches_to_a_relay_although_it_receives_acks() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("n2").firewalled.push(ip("10.0.0.1"));

    net.node.receive_dead("me", "n2");
    for _ in 0..2 {
        net.node.receive_dead("g3", "n2");
    }
    net.node.set_state("g3", State::Alive);
    net.expect_quiet(10);

    net.node.receive_dead("me", "n2");
    net.expect_within(25, "announces g3").and_no("announces 10.0.0.1");
}

#[test]
fn acks_stop_confirming_the_address_only_if_member_lists_repeatedly_show_this_node_as_dead() {
    let behind_firewall = |listed_as| {
        let dead = Record {
            incarnation: 50,
            ..in_state(State::Dead, member(8))
        };
        let mut net = running(ONE_ADDRESS, &[member(2), dead]);
        net.peer("n8").is_up = false;
        net.firewall("10.0.0.1");
        net.listed_as = Some(listed_as);
        for _ in 0..2 {
            net.peer("n8").record.incarnation += 1;
            net.join();
            net.skip(0);
        }
        net.listed_as = Some(State::Alive);
        net
    };

    behind_firewall(State::Alive).expect_quiet(15);
    behind_firewall(State::Dead).expect_within(15, "[Blocked]");
}

#[test]
fn a_flapping_node_that_only_a_gateway_still_reaches_keeps_its_address() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("n2").firewalled.push(ip("10.0.0.1"));
    for _ in 0..2 {
        net.node.receive_dead("me", "n2");
    }
    net.skip(8);

    net.peer("n2").is_up = false;
    net.node.set_state("n2", State::Dead);
    net.listed_as = Some(State::Suspect);
    net.expect_no(50, "announces").and_no("dial-back");
}

#[test]
fn a_flapping_node_that_gets_no_relay_port_retries_its_own_address_after_a_delay() {
    let mut net = flapping(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.expect_within(20, "[NoPort]");

    net.receive_push_pull(2);
    net.expect_no(33, "[direct]");
    net.expect_within(12, "[direct]");
}

#[test]
fn an_unreachable_flapping_node_keeps_requesting_dial_backs_when_only_a_gateway_is_left() {
    let mut net = flapping(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.expect_within(20, "[NoPort]");

    stop_n2(&mut net);
    net.skip(5);
    net.expect_within(20, "dial-back 10.0.0.1");
}

#[test]
fn a_second_address_does_not_shorten_the_time_that_a_flapping_node_stays_relayed() {
    let mut net = flapping(TWO_ADDRESSES);
    net.for_all_peers(|peer| peer.blocked.push(ip("10.1.0.1")));
    net.expect_within(17, "announces g3");
    net.expect_no(36, "announces");
    net.expect_within(90, "announces 10.0.0.1");
}

#[test]
fn a_flapping_node_tests_a_new_lease_with_a_gateway_at_once() {
    let mut net = flapping(ONE_ADDRESS);
    stop_n2(&mut net);
    net.node.set_state("g3", State::Suspect);

    net.set_addresses("eth0=10.0.0.7*");
    net.expect_within(1, "announces 10.0.0.7");
}

#[test]
fn a_flapping_node_keeps_its_address_while_a_gateway_lists_it_as_alive() {
    let mut net = flapping(ONE_ADDRESS);
    stop_n2(&mut net);
    net.peer("g3").blocked.push(ip("10.0.0.1"));
    net.expect_no(60, "dial-back");
    assert_eq!(net.announced(), addr(1));
}

#[test]
fn a_node_that_falls_back_to_a_relay_again_does_not_switch_back_at_once() {
    let mut net = guest_behind_nat();
    net.unblock();
    net.peer("n2").firewalled.push(ip("10.0.0.1"));
    net.expect_within(18, "announces 10.0.0.1");

    for _ in 0..2 {
        net.node.receive_dead("me", "n2");
    }
    net.expect_within(16, "announces g3");
    net.expect_no(30, "announces");
}
