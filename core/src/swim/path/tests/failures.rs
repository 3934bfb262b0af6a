//! What a running node does when its address fails, and when a better one works again. In the timelines,
//! brackets show a change of the node's status.

use std::time::Duration;

use super::network::{Network, Service};
use crate::swim::members::{Record, State};
use crate::swim::pending::Purpose;
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::ext::{GuestMessage, Visit};
use crate::wire::message::Message;
use crate::wire::{GATEWAY, INSIDE};

const ONE_ADDRESS: &str = "eth0=10.0.0.1*";
const TWO_ADDRESSES: &str = "eth0=10.0.0.1* eth1=10.1.0.1";

/// A member at 10.0.0.1 that may not use gateways.
fn running(addresses: &str, peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.set_addresses(addresses);
    net.join();
    net.skip(20);
    net
}

/// A member at 10.0.0.1 that may use the gateway "g3".
fn running_with_gateway(addresses: &str) -> Network {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses(addresses);
    net.join();
    net.skip(20);
    net
}

/// A member that is configured as the guest of "g3".
fn configured_guest(peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.use_gateway(3);
    net.set_addresses(ONE_ADDRESS);
    net.join();
    net.skip(20);
    net
}

/// A member that has found itself behind NAT at its start, and is the guest of "g3".
fn guest_behind_nat() -> Network {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses(ONE_ADDRESS);
    net.firewall("10.0.0.1");
    net.join();
    net.skip(5);
    net
}

/// A member that has just moved to 10.1.0.1, because 10.0.0.1 is blocked.
fn on_fallback() -> Network {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(16);
    net
}

#[test]
fn inbound_pings_or_acks_alone_confirm_the_address_so_no_connectivity_check_runs() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.expect(30, &[]);
    net.peer("n2").sends_pings = false;
    net.expect(30, &[]);
    let swim = &net.node.swim;
    assert_eq!(
        swim.address().status(addr(1), swim.members()).confirmed,
        Some(net.node.now)
    );
}

#[test]
fn a_partition_changes_no_address_and_backs_off_member_list_requests() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.peer("n2").is_up = false;
    net.expect(40, &["4 7.33 10.67 14 24 34: read list"]);
    net.peer("n2").is_up = true;
    net.expect(20, &[]);
}

#[test]
fn a_node_that_members_list_as_alive_keeps_its_address_even_if_it_receives_no_packets() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.listed_as = Some(State::Alive);
    net.expect(
        60,
        &[
            "4 7.33 10.67 14 17.33 20.67 24 27.33 30.67: read list",
            "34 37.33 40.67 44 47.33 50.67 54 57.33: read list",
        ],
    );
    assert_eq!(net.node.swim.accused(), 0);
}

#[test]
fn a_blocked_node_without_another_address_reports_itself_unreachable_until_traffic_returns() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.block("10.0.0.1");
    net.expect(
        16,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "15.3: [Blocked]",
        ],
    );
    assert!(net.node.swim.accused() >= 4);
    assert!(net.node.swim.is_isolated());
    net.expect(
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
    net.expect(5, &["0.07: echo 10.0.0.1, [direct], push/pull Reachable"]);
    assert!(!net.node.swim.is_isolated());
}

#[test]
fn each_incoming_push_pull_gives_a_blocked_address_another_try() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(16);
    net.receive_push_pull(2);
    net.expect(
        16,
        &[
            "0: answers push/pull, [direct], push/pull Reachable",
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "15.3: [Blocked]",
        ],
    );
    net.receive_push_pull(2);
    net.expect(0, &["0: answers push/pull, [direct], push/pull Reachable"]);
}

#[test]
fn a_blocked_node_moves_to_a_fallback_address_and_returns_after_two_successful_checks() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.expect(
        16,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1, echo 10.1.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "15.3: announces 10.1.0.1, [direct fallback], push/pull Moved",
        ],
    );
    net.expect(
        45,
        &[
            "0.8: push/pull Moved",
            "3.3 3.7 4.1 12.6 13 13.4 25.9 26.3 26.7 39.2: echo 10.0.0.1",
            "39.6 40: echo 10.0.0.1",
        ],
    );
    net.unblock();
    net.expect(
        20,
        &[
            "7.5: echo 10.0.0.1",
            "11.5: echo 10.0.0.1, announces 10.0.0.1, [direct], push/pull Moved",
            "13: push/pull Moved",
        ],
    );
}

#[test]
fn a_node_takes_the_same_fallback_again_only_after_its_hold_down() {
    let mut net = on_fallback();
    net.unblock();
    net.skip(10);
    net.block("10.0.0.1");
    net.expect(
        40,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1, echo 10.1.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "15.3: [Blocked]",
            "17.33: read list, echo 10.0.0.1, echo 10.1.0.1",
            "17.73 18.13: echo 10.0.0.1",
            "20.67: read list, echo 10.0.0.1, echo 10.1.0.1",
            "21.07 21.47: echo 10.0.0.1",
            "30.67: read list, echo 10.0.0.1, echo 10.1.0.1",
            "31.07 31.47: echo 10.0.0.1",
            "31.97: announces 10.1.0.1, [direct fallback], push/pull Moved",
            "33.47: push/pull Moved",
            "35.97 36.37 36.77: echo 10.0.0.1",
        ],
    );
}

#[test]
fn a_local_address_change_rechecks_the_preferred_address_at_once() {
    let mut net = on_fallback();
    net.skip(30);
    net.unblock();
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1 eth2=10.2.0.1");
    net.expect(
        6,
        &[
            "0: network changed, echo 10.0.0.1",
            "4: echo 10.0.0.1, announces 10.0.0.1, [direct], push/pull Moved",
            "5.5: push/pull Moved",
        ],
    );
}

#[test]
fn rechecking_the_preferred_address_needs_a_live_member_of_the_same_address_family() {
    let mut net = on_fallback();
    net.node.set_state("n2", State::Suspect);
    net.node
        .add_member(&member_at("v6", socket("[fd00::2]:7946"), &[]));
    net.node.add_member(&guest("laptop", 7, 100));
    net.unblock();
    net.expect(9, &["0.8: push/pull Moved"]);
    net.node.set_state("n2", State::Alive);
    net.expect(
        8,
        &[
            "2.3: echo 10.0.0.1",
            "6.3: echo 10.0.0.1, announces 10.0.0.1, [direct], push/pull Moved",
            "7.8: push/pull Moved",
        ],
    );
}

#[test]
fn rechecking_the_preferred_address_uses_dial_backs_only_if_gateways_are_allowed() {
    let mut net = running_with_gateway(TWO_ADDRESSES);
    net.block("10.0.0.1");
    net.expect(
        17,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, dial-back 10.0.0.1, dial-back 10.1.0.1, echo 10.0.0.1",
            "14: echo 10.1.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "16.5: announces 10.1.0.1, [direct fallback], push/pull Moved",
        ],
    );
    net.unblock();
    net.expect(
        10,
        &[
            "1: push/pull Moved",
            "3.5: dial-back 10.0.0.1",
            "7.5: dial-back 10.0.0.1, announces 10.0.0.1, [direct], push/pull Moved",
            "9: push/pull Moved",
        ],
    );

    let mut net = running(TWO_ADDRESSES, &[member(2), gateway(3)]);
    net.block("10.0.0.1");
    net.skip(16);
    net.unblock();
    net.expect(
        10,
        &[
            "0.8: push/pull Moved",
            "3.3: echo 10.0.0.1",
            "7.3: echo 10.0.0.1, announces 10.0.0.1, [direct], push/pull Moved",
            "8.8: push/pull Moved",
        ],
    );
}

#[test]
fn a_new_lease_replaces_the_address_without_the_grace_period() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.set_addresses("eth0=10.0.0.7*");
    net.expect(
        10,
        &[
            "0: network changed, [direct fallback], read list, echo 10.0.0.7",
            "3.33: read list, echo 10.0.0.7, announces 10.0.0.7, [direct]",
            "3.33 4.83: push/pull Moved",
        ],
    );
}

#[test]
fn a_new_dhcp_lease_that_gets_no_echo_is_announced_if_it_is_the_route_source() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.peer("n2").blocked.push(ip("10.0.0.7"));
    net.set_addresses("eth0=10.0.0.7");
    net.expect(
        2,
        &[
            "0: network changed, [direct fallback], read list, echo 10.0.0.7",
            "0.4 0.8: echo 10.0.0.7",
        ],
    );
    net.set_addresses("eth0=10.0.0.7*");
    net.expect(
        5,
        &[
            "0: network changed",
            "1.33: read list, echo 10.0.0.7",
            "1.73: echo 10.0.0.7",
            "2: [Vanished]",
            "2.13: echo 10.0.0.7",
            "2.63: announces 10.0.0.7, [direct], push/pull Moved",
            "4.13: push/pull Moved",
        ],
    );
}

#[test]
fn a_new_route_counts_as_a_network_change_only_soon_after_a_new_address() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.skip(1);
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.expect(8, &[]);
    net.set_addresses(TWO_ADDRESSES);
    net.expect(0, &["0: network changed"]);
    net.set_addresses(TWO_ADDRESSES);
    net.expect(1, &[]);
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.set_addresses(TWO_ADDRESSES);
    net.expect(1, &[]);
}

#[test]
fn another_interface_takes_over_ten_seconds_after_the_address_has_vanished() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.set_addresses("eth1=10.1.0.1*");
    net.listed_as = Some(State::Suspect);
    net.expect(
        13,
        &[
            "0: network changed",
            "4: [Vanished], read list, echo 10.1.0.1",
            "7.33: read list",
            "10: announces 10.1.0.1, [direct fallback], push/pull Moved",
            "11.5: push/pull Moved",
        ],
    );
    net.set_addresses("eth0=10.0.0.1");
    net.expect(
        5,
        &[
            "0: network changed, read list, echo 10.0.0.1",
            "3.33: read list, echo 10.0.0.1, announces 10.0.0.1, [direct]",
            "3.33 4.83: push/pull Moved",
        ],
    );
}

#[test]
fn a_node_whose_only_address_vanishes_reports_itself_unreachable_until_it_is_back() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.set_addresses("");
    net.expect(
        30,
        &[
            "0: network changed",
            "4: [Vanished], read list",
            "7.33 10.67 20.67: read list",
        ],
    );
    net.receive_push_pull(2);
    net.expect(0, &["0: answers push/pull"]);
    net.set_addresses(ONE_ADDRESS);
    net.expect(5, &["0: network changed, [direct], push/pull Reachable"]);
}

#[test]
fn a_dropped_vpn_does_not_move_gossip_to_a_public_address() {
    let mut net = running("vpn0=10.0.0.1* eth0=8.8.8.8", &[member(2)]);
    net.set_addresses("eth0=8.8.8.8*");
    net.expect(
        12,
        &[
            "0: network changed",
            "4: [OnlyPublic(8.8.8.8)], read list",
            "7.33 10.67: read list",
        ],
    );
}

#[test]
fn a_node_whose_only_peers_are_guests_changes_its_address_without_a_connectivity_check() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.node.set_state("n2", State::Dead);
    net.node.add_member(&guest("laptop", 7, 100));
    net.peer("n2").is_up = false;
    net.set_addresses("eth1=10.1.0.1*");
    net.expect(
        12,
        &[
            "0: network changed",
            "4: [Vanished], read list",
            "7.33: read list",
            "10: announces 10.1.0.1, [direct fallback untested], push/pull Moved",
            "11.5: push/pull Moved",
        ],
    );
    net.set_addresses(TWO_ADDRESSES);
    net.expect(
        1,
        &["0: network changed, announces 10.0.0.1, [direct untested], push/pull Moved"],
    );
}

#[test]
fn a_node_without_live_members_is_not_reported_as_unreachable() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.node.set_state("n2", State::Dead);
    net.peer("n2").is_up = false;
    net.set_addresses("");
    net.expect(12, &["0: network changed", "4 7.33 10.67: read list"]);
}

#[test]
fn a_node_whose_peers_are_down_announces_the_source_address_of_the_route_to_an_inbound_peer() {
    let refresh = GuestMessage::Visit(Visit {
        node: "laptop",
        ..Visit::default()
    });
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.peer("n2").is_up = false;
    net.set_addresses("eth1=10.1.0.1*");
    net.node.receive_guest_message(addr(9), &refresh);
    net.expect(
        12,
        &[
            "0: network changed",
            "4: [Vanished], read list",
            "7.33 10.67: read list",
        ],
    );
    net.node.receive_guest_message(socket("10.1.0.1:50000"), &refresh);
    net.expect(0, &[]);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
    net.node.receive_guest_message(addr(9), &refresh);
    net.expect(
        2,
        &["1.3: announces 10.1.0.1, [direct fallback], push/pull Moved"],
    );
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
    net.expect(
        5,
        &["0: network changed", "4: [Vanished], read list, echo 10.1.0.1"],
    );
}

#[test]
fn a_member_list_from_another_cluster_does_not_count_as_a_reachability_failure() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.node.add_member(&in_state(State::Left, member(9)));
    net.block("10.0.0.1");
    net.peer("n2").own_list = Some(vec![member(8)]);
    net.expect(20, &["4 7.33 10.67 14: read list"]);
    net.peer("n2").own_list = Some(vec![member(9)]);
    net.expect(40, &["4 14 24 34: read list"]);
}

#[test]
fn an_empty_member_list_fails_an_unconfirmed_address_only_if_the_route_source_is_public() {
    let last_host = |addresses| {
        let mut net = Network::new(&[member(2)]);
        net.block("10.0.0.1");
        net.set_addresses(addresses);
        net.join();
        net.skip(2);
        net.peer("n2").own_list = Some(Vec::new());
        net
    };
    last_host("docker0=10.0.0.1 eth0=8.8.8.8*").expect(
        15,
        &[
            "2: read list, push/pull NotListed, echo 10.0.0.1",
            "2.4 2.8: echo 10.0.0.1",
            "5.33: read list",
            "8.67: read list, echo 10.0.0.1",
            "9.07 9.47: echo 10.0.0.1",
            "12: read list, echo 10.0.0.1",
            "12.4 12.8: echo 10.0.0.1",
            "13.3: [OnlyPublic(8.8.8.8)]",
        ],
    );
    last_host(ONE_ADDRESS).expect(15, &["2 5.33 8.67 12: read list"]);

    let mut proven = running("vpn0=10.0.0.1 eth0=8.8.8.8*", &[member(2)]);
    proven.peer("n2").sends_pings = false;
    proven.skip(3);
    proven.block("10.0.0.1");
    proven.peer("n2").own_list = Some(Vec::new());
    proven.expect(17, &["3 6.33 9.67 13 16.33: read list"]);
}

#[test]
fn a_system_suspend_resets_the_count_of_member_lists_that_show_this_node_as_unreachable() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(8);
    net.suspend(Duration::from_secs(2));
    net.expect(2, &["0.67: read list"]);
    net.suspend(Duration::from_secs(3));
    net.expect(9, &["4: read list, push/pull NotListed", "7.33: read list"]);
}

#[test]
fn a_system_suspend_cancels_a_running_connectivity_check_and_brings_the_next_one_forward() {
    let mut net = guest_behind_nat();
    net.skip(68);
    net.expect(14, &["5: dial-back 10.0.0.1"]);
    net.suspend(Duration::from_secs(3));
    net.expect(13, &["10: dial-back 10.0.0.1"]);
}

#[test]
fn a_node_behind_a_new_firewall_becomes_a_guest_and_goes_direct_again_once_unblocked() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.block("10.0.0.1");
    net.expect(
        20,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, dial-back 10.0.0.1, echo 10.0.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "16.5: announces g3, [relayed], push/pull Moved",
            "18: push/pull Moved",
        ],
    );
    assert_eq!(net.last_push_pull, Some(addr(3)));
    net.unblock();
    net.expect(
        25,
        &[
            "7: dial-back 10.0.0.1",
            "17: dial-back 10.0.0.1, announces 10.0.0.1, [direct], push/pull Moved",
            "18.5: push/pull Moved",
        ],
    );
}

#[test]
fn a_blocked_node_is_unreachable_while_its_gateway_gives_no_port() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.expect(
        25,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, dial-back 10.0.0.1, echo 10.0.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "17.33: read list, dial-back 10.0.0.1, echo 10.0.0.1",
            "17.73 18.13: echo 10.0.0.1",
            "19.83: [NoPort]",
            "20.67: read list, dial-back 10.0.0.1, echo 10.0.0.1",
            "21.07 21.47: echo 10.0.0.1",
            "24: read list, dial-back 10.0.0.1, echo 10.0.0.1",
            "24.4 24.8: echo 10.0.0.1",
        ],
    );
    net.unblock();
    net.expect(3, &["1: [direct], push/pull Reachable"]);
    assert!(net.node.swim.via().is_none());
}

#[test]
fn an_inbound_ping_ends_the_wait_for_a_gateway_port() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.skip(17);
    assert!(net.node.swim.via().is_some());
    net.unblock();
    net.expect(3, &["0.33: read list, dial-back 10.0.0.1"]);
    assert!(net.node.swim.via().is_none());
}

#[test]
fn a_guest_retests_its_own_address_with_backoff() {
    let mut net = guest_behind_nat();
    net.expect(180, &["7.5 30 73 156: dial-back 10.0.0.1"]);
}

#[test]
fn a_node_declared_dead_repeatedly_becomes_a_guest_despite_acks_and_a_successful_dial_back() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("n2").firewalled.push(ip("10.0.0.1"));
    net.node.receive_dead("me", "n2");
    for _ in 0..2 {
        net.node.receive_dead("g3", "n2");
    }
    net.node.set_state("g3", State::Alive);
    net.expect(10, &[]);
    net.node.receive_dead("me", "n2");
    net.expect(
        25,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, dial-back 10.0.0.1, announces g3, [relayed]",
            "14 15.5: push/pull Moved",
            "24: dial-back 10.0.0.1",
        ],
    );
}

#[test]
fn a_guest_whose_only_gateway_is_down_reports_itself_unreachable_until_the_gateway_answers() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("g3").is_up = false;
    net.peer("g3").record.state = State::Dead;
    net.expect(
        20,
        &[
            "4 7.33 10.67: read list",
            "14: read list, [GatewayDown]",
            "17.33: read list",
        ],
    );
    net.peer("g3").is_up = true;
    net.expect(
        15,
        &[
            "0.67: read list, [GatewayIsolated]",
            "1: [relayed], push/pull Reachable",
        ],
    );
}

#[test]
fn a_guest_reports_its_gateway_down_after_two_member_lists_show_the_guest_as_dead() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("g3").is_up = false;
    net.listed_as = Some(State::Dead);
    net.expect(9, &["4: read list", "7.33: read list, [GatewayDown]"]);
}

#[test]
fn a_guest_without_its_gateway_takes_an_address_of_its_own_that_gets_an_echo() {
    let mut net = guest_behind_nat();
    net.peer("g3").is_up = false;
    net.expect(
        20,
        &[
            "4: read list, echo 10.0.0.1",
            "7.33: read list",
            "10: announces 10.0.0.1, [direct], push/pull Moved",
            "11.5: push/pull Moved",
        ],
    );
}

#[test]
fn a_guest_keeps_its_port_if_the_gateway_is_back_soon() {
    let mut net = guest_behind_nat();
    net.peer("g3").is_up = false;
    net.expect(6, &["4: read list, echo 10.0.0.1"]);
    net.peer("g3").is_up = true;
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.expect(8, &["1.33 4.67 8: read list"]);
}

#[test]
fn a_guest_fails_over_from_a_gateway_that_members_cannot_reach_but_does_not_switch_back() {
    let mut net = configured_guest(&[member(2), gateway(3), gateway(4)]);
    net.block("10.0.0.3");
    net.expect(
        10,
        &[
            "4: read list, push/pull NotListed",
            "7.33: read list, announces g4, [relayed]",
            "8.33: [relayed with spare g3]",
            "8.83: push/pull Moved",
        ],
    );
    net.block("10.0.0.4");
    net.expect(
        25,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, [GatewayIsolated]",
            "17.33 20.67: read list",
        ],
    );
}

#[test]
fn a_guest_reports_an_isolated_gateway_and_retries_it_after_a_hold_down() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.listed_as = Some(State::Suspect);
    net.expect(
        20,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, [GatewayIsolated]",
            "17.33: read list",
        ],
    );
    net.expect(
        50,
        &[
            "0.67 10.67 20.67 30.67: read list",
            "40.67: read list, [relayed], push/pull Reachable",
            "45: read list, push/pull NotListed",
            "48.33: read list",
        ],
    );
}

#[test]
fn a_guest_does_not_retry_a_gateway_that_members_list_as_failed() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.peer("g3").record.state = State::Dead;
    net.peer("n2").own_list = Some(vec![member(2)]);
    net.expect(
        35,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, [GatewayIsolated]",
            "17.33 20.67 30.67: read list",
        ],
    );
    net.peer("g3").record.state = State::Alive;
    net.peer("n2").own_list = Some(vec![member(2), gateway(3)]);
    net.expect(
        12,
        &[
            "5.67: read list, [relayed], push/pull Reachable",
            "10: read list, push/pull NotListed",
        ],
    );
}

#[test]
fn a_guest_with_only_its_gateway_and_other_guests_requests_no_member_lists() {
    let mut net = configured_guest(&[gateway(3), guest("laptop", 3, 100)]);
    net.expect(40, &[]);
}

#[test]
fn a_guest_that_moves_to_another_network_keeps_its_port_and_updates_its_local_address_tag() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.set_addresses("wlan0=192.168.0.5*");
    net.traces_gateways = true;
    net.expect(0, &["0: network changed, refresh g3"]);
    net.traces_gateways = false;
    net.expect(20, &[]);
    assert_eq!(
        net.node.swim.address().guest_tag().unwrap().0,
        socket("192.168.0.5:7946")
    );

    let mut net = guest_behind_nat();
    net.firewall("192.168.0.5");
    net.set_addresses("wlan0=192.168.0.5*");
    net.expect(5, &["0: network changed, dial-back 192.168.0.5"]);
    assert_eq!(
        net.node.swim.address().guest_tag().unwrap().0,
        socket("192.168.0.5:7946")
    );
}

#[test]
fn a_guest_without_a_local_address_stays_relayed() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.set_addresses("");
    net.expect(10, &["0: network changed"]);
    net.peer("n2").is_up = false;
    net.peer("g3").is_up = false;
    net.expect(10, &["4 7.33: read list"]);
}

#[test]
fn the_ack_of_a_probe_confirms_the_address_unless_the_node_has_sent_it_itself() {
    for (from, is_confirmed) in [(2, true), (1, false)] {
        let mut node = TestNode::new(&[member(2)]);
        node.with(|swim, cx| swim.address_mut().begin_watch(cx));
        node.lab.shared.timers.set(node.now, Timer::Probe);
        node.wait_ms(1);
        node.receive_ack(addr(from), 1);
        let status = node.swim.address().status(addr(1), node.swim.members());
        assert_eq!(status.confirmed, is_confirmed.then_some(node.now));
    }
}

#[test]
fn a_ping_in_the_nodes_own_name_does_not_confirm_the_address() {
    let mut node = TestNode::new(&[member(2)]);
    node.with(|swim, cx| swim.address_mut().begin_watch(cx));
    node.receive(addr(1), &Message::Ping(me().facts.ping("me", 1)));
    assert_eq!(
        node.swim.address().status(addr(1), node.swim.members()).confirmed,
        None
    );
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
    net.expect(11, &["0: network changed, read list", "3.33 6.67 10: read list"]);
    net.peer("n2").is_up = true;
    net.skip(1);
    net.peer("n2").is_up = false;
    net.expect(8, &["4 7.33: read list"]);
}

#[test]
fn a_change_of_the_addresses_clears_the_hold_downs() {
    let mut net = on_fallback();
    net.unblock();
    net.skip(10);
    net.block("10.0.0.1");
    net.skip(16);
    net.set_addresses("eth1=10.1.0.1 eth0=10.0.0.1* eth2=8.8.8.8");
    net.expect(
        2,
        &[
            "0: network changed, read list, echo 10.0.0.1, echo 10.1.0.1",
            "0.4 0.8: echo 10.0.0.1",
            "1.3: announces 10.1.0.1, [direct fallback], push/pull Moved",
        ],
    );
}

#[test]
fn a_dial_back_that_a_suspend_has_interrupted_does_not_count() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.block("10.0.0.1");
    net.skip(15);
    net.suspend(Duration::from_secs(3));
    net.expect(3, &[]);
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
    gateway_that_only_its_guest_reaches(ONE_ADDRESS).expect(16, &[]);
    gateway_that_only_its_guest_reaches(TWO_ADDRESSES).expect(
        16,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1, echo 10.1.0.1",
            "14.4 14.8: echo 10.0.0.1",
            "15.3: announces 10.1.0.1, [direct fallback], push/pull Moved",
        ],
    );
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
    behind_firewall(State::Alive).expect(15, &[]);
    behind_firewall(State::Dead).expect(
        15,
        &[
            "4: read list, push/pull NotListed",
            "7.33 10.67: read list",
            "14: read list, echo 10.0.0.1, [Blocked]",
        ],
    );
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
    net.expect(50, &["2.67 6 9.33 12.67: read list"]);
}

#[test]
fn a_gateways_port_is_preferred_to_a_new_address_that_only_gets_echoes() {
    let mut net = running_with_gateway(TWO_ADDRESSES);
    net.firewall("10.1.0.1");
    net.set_addresses("eth1=10.1.0.1*");
    net.expect(
        11,
        &[
            "0: network changed",
            "4: [Vanished], read list, dial-back 10.1.0.1, echo 10.1.0.1",
            "7.33: read list",
            "10: announces g3, [relayed], push/pull Moved",
        ],
    );
}

#[test]
fn an_unreachable_guest_that_is_listed_as_alive_requests_member_lists_less_often_after_30s() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.expect(
        60,
        &[
            "4 7.33 10.67 14 17.33 20.67 24 27.33 30.67: read list",
            "34 44 54: read list",
        ],
    );
}

#[test]
fn a_guest_trusts_the_member_list_of_its_gateway_only_when_no_other_member_answers() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").is_up = false;
    net.node.set_state("n2", State::Dead);
    net.block("10.0.0.3");
    net.expect(
        50,
        &[
            "4 7.33 10.67: read list",
            "14: read list, push/pull NotListed",
            "24: read list, [GatewayIsolated]",
            "34 44: read list",
        ],
    );
}

#[test]
fn an_incoming_push_pull_does_not_revive_a_guest_or_retest_a_working_address() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("g3").is_up = false;
    net.skip(15);
    net.receive_push_pull(2);
    net.expect(0, &["0: answers push/pull"]);

    let mut net = running("eth0=10.0.0.1 eth1=10.1.0.1*", &[member(2)]);
    net.receive_push_pull(2);
    net.expect(2, &["0: answers push/pull"]);
}

/// A member that has moved to 10.1.0.1 without a test while its peers were down. They are back now.
fn moved_while_alone() -> Network {
    let mut net = running_with_gateway(TWO_ADDRESSES);
    for name in ["n2", "g3"] {
        net.node.set_state(name, State::Dead);
        net.peer(name).is_up = false;
    }
    net.set_addresses("eth1=10.1.0.1*");
    net.skip(13);
    for name in ["n2", "g3"] {
        net.node.set_state(name, State::Alive);
        net.peer(name).is_up = true;
    }
    net
}

#[test]
fn an_unchecked_fallback_address_is_kept_if_members_reach_it_although_a_gateway_does_not() {
    let mut net = moved_while_alone();
    net.peer("g3").blocked.push(ip("10.1.0.1"));
    net.expect(2, &[]);
    net.join();
    net.expect(13, &["0: joined, dial-back 10.1.0.1", "2.5: [direct fallback]"]);
}

#[test]
fn an_unchecked_fallback_address_that_nobody_reaches_is_replaced_by_a_gateway_port() {
    let mut net = moved_while_alone();
    net.block("10.1.0.1");
    net.expect(
        15,
        &[
            "1: read list, push/pull NotListed, dial-back 10.1.0.1",
            "3.5: dial-back 10.1.0.1",
            "5: read list",
            "6: dial-back 10.1.0.1",
            "8.33: read list",
            "8.5: dial-back 10.1.0.1",
            "11: [direct fallback], announces g3, [relayed], push/pull Moved",
            "12.5: push/pull Moved",
        ],
    );
}

#[test]
fn a_node_checks_the_address_at_which_a_peer_lists_it_as_failed() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.join();
    let join = net.node.take_dial("join");
    let old_entry = in_state(State::Dead, member_at("me", addr(9), &[]));
    net.node
        .answer(&join, Some(&member_list(&[member(2), old_entry])));
    assert!(net.node.lab.sent.contains(&addr(9)));
}

#[test]
fn a_guest_does_not_check_its_own_address_while_no_gateway_is_listed_as_alive() {
    let mut net = guest_behind_nat();
    net.node.set_state("g3", State::Suspect);
    net.expect(40, &[]);
}

#[test]
fn a_node_with_a_fixed_address_does_not_record_acks_as_address_confirmations() {
    let mut node = TestNode::new(&[member(2)]);
    node.lab.shared.timers.set(node.now, Timer::Probe);
    node.wait_ms(1);
    node.receive_ack(addr(2), 1);
    assert_eq!(
        node.swim.address().status(addr(1), node.swim.members()).confirmed,
        None
    );
}

#[test]
fn an_inbound_refresh_does_not_change_the_route_target_if_the_node_is_blocked_or_has_a_peer() {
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
fn a_guest_does_not_fail_over_to_a_spare_that_members_do_not_list_as_alive() {
    let mut net = configured_guest(&[member(2), gateway(3), gateway(4)]);
    net.peer("g4").record.state = State::Suspect;
    net.block("10.0.0.3");
    net.skip(11);
    assert_eq!(net.node.swim.via().unwrap().gateway(), Some(addr(3)));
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
fn a_node_without_live_members_awaits_a_running_check_before_it_picks_the_route_source() {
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
fn time_in_system_suspend_counts_towards_the_ten_second_grace_period_of_a_vanished_address() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.set_addresses("eth1=10.1.0.1*");
    net.suspend(Duration::from_secs(60));
    net.expect_within(5, "announces 10.1.0.1");
}

#[test]
fn a_new_dhcp_lease_is_announced_without_an_echo_before_the_node_reports_itself_unreachable() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.node.set_state("n2", State::Suspect);
    net.peer("n2").blocked.push(ip("10.0.0.7"));
    net.set_addresses("eth0=10.0.0.7*");
    net.expect_within(2, "announces 10.0.0.7");
}

#[test]
fn an_unreachable_node_runs_checks_only_with_a_peer_whose_member_list_names_a_known_member() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.node.add_member(&in_state(State::Left, member(9)));
    net.peer("n2").own_list = Some(vec![member(8)]);
    net.set_addresses("eth1=10.1.0.1*");
    net.expect_no(11, "echo");
    net.peer("n2").own_list = Some(vec![member(9)]);
    net.expect_within(15, "announces 10.1.0.1");
}

#[test]
fn two_simultaneous_member_lists_that_omit_this_node_count_as_one_accusation() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.block("10.0.0.1");
    net.peer("n2").own_list = Some(vec![member(2)]);
    net.expect(
        11,
        &["4: read list, push/pull NotListed", "7.33 10.67: read list"],
    );
    assert_eq!(net.node.swim.accused(), 3);
}

#[test]
fn a_suspicion_that_a_join_has_refuted_needs_no_further_push_pull() {
    let mut net = running(ONE_ADDRESS, &[member(2)]);
    net.peer("n2").blocked.push(ip("10.0.0.1"));
    net.skip(5);
    net.listed_as = Some(State::Suspect);
    net.join();
    net.expect(0, &["0: joined"]);
}

#[test]
fn an_unconfirmed_private_address_listed_as_alive_is_kept_despite_a_public_route() {
    let mut net = Network::new(&[member(2)]);
    net.block("10.0.0.1");
    net.set_addresses("vpn0=10.0.0.1 eth0=8.8.8.8*");
    net.join();
    net.skip(2);
    net.expect(15, &["2 5.33 8.67 12: read list"]);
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
fn a_failed_address_is_given_up_unless_all_gateways_that_answer_reach_it() {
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

/// A member that "n2" has just declared failed twice, because only acks pass its firewall. "g3" reaches it.
fn flapping(addresses: &str) -> Network {
    let mut net = running_with_gateway(addresses);
    net.peer("n2").firewalled.push(ip("10.0.0.1"));
    for _ in 0..2 {
        net.node.receive_dead("me", "n2");
    }
    net
}

fn stop_n2(net: &mut Network) {
    net.peer("n2").is_up = false;
    net.node.set_state("n2", State::Dead);
}

#[test]
fn a_flapping_node_without_a_gateway_port_retries_its_address_only_after_the_hold_down() {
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
fn a_flapping_node_stays_a_guest_for_the_hold_down_even_if_it_has_a_second_address() {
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
fn an_unresponsive_gateway_does_not_raise_the_accusation_count_of_its_guest() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("g3").is_up = false;
    net.expect(12, &["4 7.33 10.67: read list"]);
    assert_eq!(net.node.swim.accused(), 0);
}

#[test]
fn a_guest_reports_its_gateway_down_after_ten_seconds_even_during_a_connectivity_check() {
    let mut net = guest_behind_nat();
    net.peer("n2").blocked.push(ip("10.0.0.1"));
    net.peer("g3").is_up = false;
    net.expect_no(13, "[GatewayDown]");
    net.expect_within(1, "[GatewayDown]");
}

#[test]
fn a_guest_waits_for_another_gateway_before_it_takes_an_address_that_only_gets_echoes() {
    let mut net = Network::new(&[member(2), gateway(3), gateway(4)]);
    net.peer("g4").service = Service::Refuses;
    net.allow_gateways();
    net.set_addresses(ONE_ADDRESS);
    net.firewall("10.0.0.1");
    net.join();
    net.expect_within(5, "announces g3");
    net.peer("g3").is_up = false;
    net.peer("g4").sends_pings = false;
    net.expect_no(13, "announces");
    net.expect_within(10, "announces 10.0.0.1");
}

#[test]
fn another_live_gateway_on_the_same_host_does_not_make_a_guest_retry_its_unresponsive_one() {
    let same_host = member_at("same host", socket("10.0.0.3:7947"), &[(GATEWAY, "1")]);
    let mut net = configured_guest(&[member(2), gateway(3), same_host]);
    net.peer("g3").is_up = false;
    net.expect_within(20, "[GatewayDown]");
    net.expect_no(60, "[relayed");
}

#[test]
fn member_lists_from_its_own_gateway_do_not_make_a_guest_fail_over() {
    let mut net = configured_guest(&[member(2), gateway(3), gateway(4)]);
    stop_n2(&mut net);
    net.node.set_state("g4", State::Dead);
    net.block("10.0.0.3");
    net.expect_no(40, "announces");
}

#[test]
fn one_suspicion_after_a_local_address_change_does_not_make_a_guest_check_its_own_addresses() {
    let mut net = guest_behind_nat();
    net.firewall("10.1.0.1");
    net.set_addresses(TWO_ADDRESSES);
    net.block("10.0.0.3");
    net.expect_no(13, "echo");
}

/// A node that has just become the guest of "g3". Its own address has never worked, and is not the source of the route.
fn guest_with_address_off_the_route() -> Network {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
    for address in ["10.0.0.1", "10.1.0.1", "10.0.0.3"] {
        net.block(address);
    }
    net.join();
    net.expect_within(3, "announces g3");
    net
}

#[test]
fn one_suspicion_does_not_make_a_guest_with_an_off_route_address_check_its_own_addresses() {
    let mut net = guest_with_address_off_the_route();
    net.listed_as = Some(State::Suspect);
    net.expect_no(12, "echo");
}

#[test]
fn inbound_pings_confirm_a_gateway_port_even_if_the_local_address_is_off_the_route() {
    let mut net = guest_with_address_off_the_route();
    for _ in 0..8 {
        net.receive_ping(2);
        net.expect(1, &[]);
    }
}

#[test]
fn a_new_public_dhcp_lease_triggers_no_connectivity_check_on_a_guest() {
    let own = member_at("me", socket("8.8.8.8:7946"), &[]);
    let mut net = Network::around(&own, &[member(2), gateway(3)]);
    let set_encrypted = |net: &mut Network, addresses| {
        let list = local_addresses(addresses);
        net.node.with(|swim, cx| swim.handle_addresses(cx, list, true));
    };
    net.use_gateway(3);
    set_encrypted(&mut net, "eth0=8.8.8.8*");
    net.join();
    net.skip(20);
    set_encrypted(&mut net, "eth0=8.8.4.4*");
    net.expect(20, &[]);
}

#[test]
fn a_local_address_change_resets_the_member_list_backoff_of_an_unreachable_guest() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.peer("n2").own_list = Some(vec![member(2)]);
    net.skip(45);
    net.set_addresses(TWO_ADDRESSES);
    net.expect(8, &["0: network changed, read list", "3.33 6.67: read list"]);
}

#[test]
fn a_guest_that_still_hears_its_gateway_does_not_request_five_member_lists_at_a_time() {
    let mut peers = vec![gateway(3)];
    peers.extend((10..30).map(member));
    let mut net = configured_guest(&peers);
    net.for_all_peers(|peer| peer.is_up = false);
    net.peer("g3").is_up = true;
    net.skip(15);
    net.lists_requested = 0;
    net.skip(10);
    assert!((1..=2).contains(&net.lists_requested), "{}", net.lists_requested);
}

#[test]
fn an_inbound_push_pull_does_not_change_the_route_target_of_a_configured_guest() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
    net.peer("g3").is_up = false;
    net.expect_within(15, "[GatewayDown]");
    net.peer("n2").is_up = false;
    net.set_addresses("");
    net.skip(15);
    net.receive_push_pull(9);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
}

#[test]
fn an_ack_from_a_guests_own_port_does_not_confirm_the_port() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    let own = net.announced();
    let node = &mut net.node;
    let confirmed = |node: &TestNode| node.swim.address().status(own, node.swim.members()).confirmed;
    let before = confirmed(node);
    node.now += Duration::from_secs(2);
    node.with(|swim, cx| swim.path.address.step(cx, &mut swim.detector));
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
fn a_node_with_an_unchecked_address_sends_no_refutation_if_it_is_listed_as_alive() {
    let mut net = moved_while_alone();
    net.for_all_peers(|peer| peer.blocked.push(ip("10.1.0.1")));
    net.expect(1, &["1: read list, dial-back 10.1.0.1"]);
}

#[test]
fn a_node_that_becomes_a_guest_again_stays_one_until_the_hold_down_of_its_address_ends() {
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

#[test]
fn a_local_address_change_cancels_the_pending_echo_requests_of_a_connectivity_check() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(14);
    let open_echoes = |net: &Network| {
        let questions = &net.node.lab.shared.questions;
        (0..200)
            .filter(|&seq_no| matches!(questions.get(seq_no), Some(Purpose::Echo)))
            .count()
    };
    assert_eq!(open_echoes(&net), 2);
    net.set_addresses(ONE_ADDRESS);
    assert_eq!(open_echoes(&net), 0);
}

#[test]
fn an_inbound_ping_cancels_the_connectivity_check_that_would_change_the_address() {
    let mut net = running(TWO_ADDRESSES, &[member(2)]);
    net.block("10.0.0.1");
    net.skip(14);
    net.receive_ping(2);
    net.expect(3, &[]);
}

#[test]
fn an_inbound_ping_cancels_the_request_for_a_gateway_port_at_once() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.skip(17);
    net.peer("g3").service = Service::Allocates;
    net.receive_ping(2);
    net.expect(3, &[]);
    assert_eq!(net.announced(), addr(1));
}

#[test]
fn an_inbound_push_pull_cancels_the_check_and_the_port_request_of_an_unreachable_node() {
    let mut net = running_with_gateway(ONE_ADDRESS);
    net.peer("g3").service = Service::Refuses;
    net.block("10.0.0.1");
    net.expect_within(21, "[NoPort]");
    net.peer("g3").service = Service::Allocates;
    net.receive_push_pull(2);
    net.expect(3, &["0: answers push/pull, [direct], push/pull Reachable"]);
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
fn a_guest_retests_its_own_address_again_after_its_gateway_was_isolated() {
    let mut net = guest_behind_nat();
    net.peer("n2").blocked = vec![ip("10.0.0.1"), ip("10.0.0.3")];
    net.peer("g3").blocked.push(ip("10.0.0.1"));
    net.listed_as = Some(State::Suspect);
    net.expect_within(20, "[GatewayIsolated]");
    net.peer("n2").blocked = vec![ip("10.0.0.1")];
    net.listed_as = Some(State::Alive);
    net.expect_within(1, "[relayed]");
    net.unblock();
    net.expect_within(40, "announces 10.0.0.1");
}

#[test]
fn an_address_that_passed_its_check_is_not_rechecked_when_it_replaces_an_unchecked_fallback() {
    let mut net = moved_while_alone();
    net.set_addresses("eth2=10.2.0.1*");
    net.expect_within(6, "[Vanished untested]");
    net.expect(
        6,
        &[
            "1: announces 10.2.0.1, [direct fallback], push/pull Moved",
            "2.5: push/pull Moved",
        ],
    );
}

#[test]
fn after_a_partition_a_guest_waits_briefly_for_its_gateway_before_using_its_own_address() {
    let mut net = guest_behind_nat();
    net.for_all_peers(|peer| peer.is_up = false);
    net.skip(13);
    net.peer("n2").is_up = true;
    net.expect_no(1, "announces");
    net.expect_within(1, "announces 10.0.0.1");
}
