//! What a node does when the host's addresses change: a new DHCP lease, a lost interface or a new route.
//!
//! The route target is the peer whose route supplies the source address that the node prefers.

use super::{ONE_ADDRESS, TWO_ADDRESSES, on_fallback, running, running_with_gateway};
use crate::swim::members::State;
use crate::swim::path::tests::network::Network;
use crate::swim::pending::Purpose;
use crate::swim::test_node::*;
use crate::wire::ext::{GuestMessage, Visit};

#[test]
fn a_local_address_change_rechecks_the_preferred_address_at_once() {
    let mut net = on_fallback();
    net.skip(30);
    net.unblock();

    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1 eth2=10.2.0.1");
    net.expect_within(0, "echo 10.0.0.1");
    net.expect_within(6, "announces 10.0.0.1");
}

#[test]
fn a_new_dhcp_lease_replaces_the_address_without_a_grace_period() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);

    net.set_addresses("eth0=10.0.0.7*");
    net.expect_in_order(4, &["announces 10.0.0.7", "[direct]"])
        .and_no("[Vanished]");
}

#[test]
fn an_unconfirmed_dhcp_lease_is_announced_once_it_is_the_source_address_of_the_route() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.peer("n2").blocked.push(ip("10.0.0.7"));

    net.set_addresses("eth0=10.0.0.7");
    net.expect_within(2, "echo 10.0.0.7").and_no("announces");

    net.set_addresses("eth0=10.0.0.7*");
    net.expect_within(5, "announces 10.0.0.7");
}

#[test]
fn a_new_route_counts_as_a_network_change_only_soon_after_a_new_address() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.skip(1);

    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.expect_quiet(8);

    net.set_addresses(TWO_ADDRESSES);
    net.expect_within(0, "network changed");

    net.set_addresses(TWO_ADDRESSES);
    net.expect_quiet(1);

    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.set_addresses(TWO_ADDRESSES);
    net.expect_quiet(1);
}

#[test]
fn another_interface_takes_over_ten_seconds_after_the_address_has_vanished() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);

    net.set_addresses("eth1=10.1.0.1*");
    net.listed_as = Some(State::Suspect);
    net.expect_within(9, "[Vanished]")
        .and_no("announces")
        .and_no("push/pull");
    net.expect_in_order(1, &["announces 10.1.0.1", "[direct fallback]"]);

    net.set_addresses("eth0=10.0.0.1");
    net.expect_in_order(5, &["announces 10.0.0.1", "[direct]"]);
}

#[test]
fn a_node_whose_only_address_vanishes_reports_itself_unreachable_until_it_is_back() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);

    net.set_addresses("");
    net.expect_within(5, "[Vanished]");
    net.expect_no(25, "[direct");

    net.receive_push_pull(2);
    net.expect_within(0, "answers push/pull").and_no("[direct");

    net.set_addresses(ONE_ADDRESS);
    net.expect_in_order(0, &["[direct]", "push/pull Reachable"]);
}

#[test]
fn a_dropped_vpn_does_not_move_gossip_to_a_public_address() {
    let mut net = running("vpn0=10.0.0.1* eth0=8.8.8.8", &[member(2)]);

    net.set_addresses("eth0=8.8.8.8*");
    net.expect_within(12, "[OnlyPublic(8.8.8.8)]").and_no("announces");
}

#[test]
fn a_node_whose_only_peers_are_guests_changes_its_address_without_a_connectivity_check() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.node.set_state("n2", State::Dead);
    net.node.add_member(&guest("laptop", 7, 100));
    net.peer("n2").is_up = false;

    net.set_addresses("eth1=10.1.0.1*");
    net.expect_no(9, "announces");
    net.expect_in_order(3, &["announces 10.1.0.1", "untested]"])
        .and_no("echo");

    net.set_addresses(TWO_ADDRESSES);
    net.expect_within(1, "announces 10.0.0.1").and_no("echo");
}

#[test]
fn a_node_without_live_members_is_not_reported_as_unreachable() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.node.set_state("n2", State::Dead);
    net.peer("n2").is_up = false;

    net.set_addresses("");
    net.expect_no(12, "[Vanished]");
}

#[test]
fn a_node_whose_peers_are_down_picks_its_address_by_the_route_to_a_host_that_contacts_it() {
    let refresh = GuestMessage::Visit(Visit {
        node: "laptop",
        ..Visit::default()
    });
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.peer("n2").is_up = false;
    net.set_addresses("eth1=10.1.0.1*");

    net.node.receive_guest_message(addr(9), &refresh);
    net.expect_within(12, "[Vanished]").and_no("announces");

    net.node.receive_guest_message(socket("10.1.0.1:50000"), &refresh);
    net.expect_quiet(0);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));

    net.node.receive_guest_message(addr(9), &refresh);
    net.expect_within(2, "announces 10.1.0.1");
}

#[test]
fn one_suspicion_soon_after_a_local_address_change_makes_a_node_switch_its_address() {
    for listed_as in [State::Suspect, State::Alive] {
        let mut net = running(ONE_ADDRESS, &[member(2)]);
        net.set_addresses(TWO_ADDRESSES);
        net.block("10.0.0.1");
        net.listed_as = Some(listed_as);
        net.skip(10);
        let has_moved = net.node.swim.own_record().unwrap().facts.socket() != addr(1);
        assert_eq!(has_moved, listed_as == State::Suspect);
    }
}

#[test]
fn a_local_address_change_or_an_inbound_packet_resets_the_backoff_of_member_list_requests() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.peer("n2").is_up = false;
    net.skip(15);

    net.set_addresses(TWO_ADDRESSES);
    net.expect_count(11, "read list", 4);

    net.peer("n2").is_up = true;
    net.skip(1);
    net.peer("n2").is_up = false;
    net.expect_count(8, "read list", 2);
}

#[test]
fn a_local_address_change_allows_an_immediate_retry_of_failed_addresses() {
    let mut net = on_fallback();
    net.unblock();
    net.skip(10);
    net.block("10.0.0.1");
    net.skip(16);

    net.set_addresses("eth1=10.1.0.1 eth0=10.0.0.1* eth2=8.8.8.8");
    net.expect_within(2, "announces 10.1.0.1");
}

#[test]
fn a_relay_port_is_preferred_to_a_new_address_behind_a_stateful_firewall() {
    let mut net = running_with_gateway(TWO_ADDRESSES);
    net.firewall("10.1.0.1");

    net.set_addresses("eth1=10.1.0.1*");
    net.expect_within(11, "announces g3").and_no("announces 10.1.0.1");
}

#[test]
fn a_message_from_an_unknown_guest_does_not_change_the_route_target_of_a_blocked_or_connected_node() {
    let refresh = GuestMessage::Visit(Visit {
        node: "laptop",
        ..Visit::default()
    });

    let mut has_member = running(ONE_ADDRESS, &[member(2)]);
    has_member.set_addresses("");
    has_member.skip(11);

    let mut blocked = running(ONE_ADDRESS, &[member(2)]);
    blocked.block("10.0.0.1");
    blocked.skip(16);
    blocked.peer("n2").is_up = false;
    blocked.skip(15);

    for mut net in [has_member, blocked] {
        net.node.receive_guest_message(addr(9), &refresh);
        assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
    }
}

#[test]
fn a_node_without_live_members_finishes_a_running_check_before_it_picks_an_address() {
    let mut net = running("eth0=10.0.0.1* eth1=10.1.0.1 eth2=10.2.0.1", &[member(2)]);
    net.node.set_state("n2", State::Dead);
    net.block("10.1.0.1");
    net.set_addresses("eth1=10.1.0.1* eth2=10.2.0.1");
    net.skip(9);

    // The test starts again, and is still running when the address has been missing for 10 s.
    net.set_addresses("eth1=10.1.0.1* eth2=10.2.0.1 eth3=10.3.0.1");
    net.expect_no(1, "announces");
    net.expect_within(1, "announces 10.2.0.1");
}

#[test]
fn a_node_announces_an_unconfirmed_dhcp_lease_rather_than_report_itself_unreachable() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.node.set_state("n2", State::Suspect);
    net.peer("n2").blocked.push(ip("10.0.0.7"));

    net.set_addresses("eth0=10.0.0.7*");
    net.expect_within(2, "announces 10.0.0.7");
}

#[test]
fn a_node_becomes_a_guest_at_the_first_suspicion_after_its_addresses_have_changed() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.set_addresses(TWO_ADDRESSES);

    net.block("10.0.0.1");
    net.block("10.1.0.1");
    net.expect_no(9, "announces");
    net.expect_within(2, "announces g3");
}

#[test]
fn a_local_address_change_cancels_the_pending_echo_requests_of_a_connectivity_check() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(14);
    let open_echoes = |net: &Network| {
        let pending_requests = &net.node.env.shared.pending_requests;
        (0..200)
            .filter(|&seq_no| matches!(pending_requests.get(seq_no), Some(Purpose::Echo)))
            .count()
    };
    assert_eq!(open_echoes(&net), 2);

    net.set_addresses(ONE_ADDRESS);
    assert_eq!(open_echoes(&net), 0);
}
