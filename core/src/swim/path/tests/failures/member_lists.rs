//! A node that receives no packets requests member lists from its peers. These tests cover when it asks, and
//! which replies count as evidence against its address.

use super::{ONE_ADDRESS, TWO_ADDRESSES, moved_while_alone, running};
use crate::swim::members::State;
use crate::swim::path::tests::network::Network;
use crate::swim::test_node::*;

#[test]
fn a_partition_changes_no_address_and_backs_off_member_list_requests() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);

    net.peer("n2").is_up = false;
    net.expect_timeline(40, &["4 7.33 10.67 14 24 34: read list"]);

    net.peer("n2").is_up = true;
    net.expect_quiet(20);
}

#[test]
fn a_node_that_members_list_as_alive_keeps_its_address_even_if_it_receives_no_packets() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);

    net.block("10.0.0.1");
    net.listed_as = Some(State::Alive);
    net.expect_within(60, "read list")
        .and_no("echo")
        .and_no("announces")
        .and_no("push/pull");
    assert_eq!(net.node.swim.recent_accusations(), 0);
}

#[test]
fn a_member_list_from_another_cluster_does_not_count_as_a_reachability_failure() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.node.add_member(&in_state(State::Left, member(9)));
    net.block("10.0.0.1");

    net.peer("n2").own_list = Some(vec![member(8)]);
    net.expect_within(20, "read list")
        .and_no("NotListed")
        .and_no("echo");

    net.peer("n2").own_list = Some(vec![member(9)]);
    net.expect_within(40, "read list")
        .and_no("NotListed")
        .and_no("echo");
}

#[test]
fn an_empty_member_list_counts_against_an_unconfirmed_address_only_on_a_host_with_a_public_route() {
    let last_host = |addresses| {
        let mut net = Network::new(&[member(2)]);
        net.block("10.0.0.1");
        net.set_addresses(addresses);
        net.join();
        net.skip(2);
        net.peer("n2").own_list = Some(Vec::new());
        net
    };

    last_host("docker0=10.0.0.1 eth0=8.8.8.8*").expect_within(15, "[OnlyPublic(8.8.8.8)]");
    last_host(ONE_ADDRESS)
        .expect_within(15, "read list")
        .and_no("NotListed")
        .and_no("[Blocked]");

    let mut proven = running("vpn0=10.0.0.1 eth0=8.8.8.8*", &[member(2)]);
    proven.peer("n2").sends_pings = false;
    proven.skip(3);
    proven.block("10.0.0.1");
    proven.peer("n2").own_list = Some(Vec::new());
    proven
        .expect_within(17, "read list")
        .and_no("NotListed")
        .and_no("OnlyPublic");
}

#[test]
fn a_node_checks_the_address_at_which_a_peer_lists_it_as_failed() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.join();
    let join = net.node.take_dial("join");

    let old_entry = in_state(State::Dead, member_at("me", addr(9), &[]));
    net.node
        .answer(&join, Some(&member_list(&[member(2), old_entry])));
    assert!(net.node.env.sent.contains(&addr(9)));
}

#[test]
fn connectivity_checks_do_not_use_a_peer_from_another_cluster() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.node.add_member(&in_state(State::Left, member(9)));
    net.peer("n2").own_list = Some(vec![member(8)]);

    net.set_addresses("eth1=10.1.0.1*");
    net.expect_no(11, "echo");

    net.peer("n2").own_list = Some(vec![member(9)]);
    net.expect_within(15, "announces 10.1.0.1");
}

#[test]
fn two_simultaneous_member_lists_that_omit_this_node_count_only_once() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);

    net.block("10.0.0.1");
    net.peer("n2").own_list = Some(vec![member(2)]);
    net.expect_count(11, "read list", 3).and_no("echo");
    assert_eq!(net.node.swim.recent_accusations(), 3);
}

#[test]
fn a_suspicion_that_a_join_has_refuted_needs_no_further_push_pull() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.peer("n2").blocked.push(ip("10.0.0.1"));
    net.skip(5);

    net.listed_as = Some(State::Suspect);
    net.join();
    net.expect_within(0, "joined").and_no("push/pull");
}

#[test]
fn a_private_address_listed_as_alive_is_kept_on_a_host_with_a_public_route() {
    let mut net = Network::new(&[member(2)]);
    net.block("10.0.0.1");
    net.set_addresses("vpn0=10.0.0.1 eth0=8.8.8.8*");
    net.join();
    net.skip(2);

    net.expect_within(15, "read list")
        .and_no("NotListed")
        .and_no("OnlyPublic");
}

#[test]
fn a_node_with_an_unchecked_address_sends_no_refutation_if_it_is_listed_as_alive() {
    let mut net = moved_while_alone();
    net.for_all_peers(|peer| peer.blocked.push(ip("10.1.0.1")));
    net.expect_in_order(1, &["read list", "dial-back 10.1.0.1"])
        .and_no("push/pull");
}
