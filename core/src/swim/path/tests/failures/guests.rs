//! What a guest does when its gateway fails, or its own network changes.
//!
//! See [`crate::swim::path`] for the terms.

use super::{ONE_ADDRESS, TWO_ADDRESSES, configured_guest, guest_behind_nat, stop_n2};
use crate::swim::members::State;
use crate::swim::path::tests::network::{Network, Service};
use crate::swim::test_node::*;
use crate::wire::GATEWAY;

/// A node that has just become the guest of "g3". Its own address has never worked, and is not the source of
/// the route.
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
fn a_guest_retests_its_own_address_with_backoff() {
    let mut net = guest_behind_nat();
    net.expect_timeline(180, &["7.5 30 73 156: dial-back 10.0.0.1"]);
}

#[test]
fn a_guest_whose_only_gateway_is_down_reports_itself_unreachable_until_the_gateway_answers() {
    let mut net = configured_guest(&[member(2), gateway(3)]);

    net.peer("g3").is_up = false;
    net.peer("g3").record.state = State::Dead;
    net.expect_within(20, "[GatewayDown]");

    net.peer("g3").is_up = true;
    net.expect_in_order(2, &["[relayed]", "push/pull Reachable"]);
}

#[test]
fn a_guest_reports_its_gateway_down_after_two_member_lists_show_the_guest_as_dead() {
    let mut net = configured_guest(&[member(2), gateway(3)]);

    net.peer("g3").is_up = false;
    net.listed_as = Some(State::Dead);
    net.expect_count(5, "read list", 1).and_no("[GatewayDown]");
    net.expect_count(4, "read list", 1).and("[GatewayDown]");
}

#[test]
fn a_guest_whose_gateway_is_down_announces_a_local_address_that_receives_acks() {
    let mut net = guest_behind_nat();

    net.peer("g3").is_up = false;
    net.expect_count(9, "echo 10.0.0.1", 1).and_no("announces");
    net.expect_in_order(2, &["announces 10.0.0.1", "[direct]"]);
}

#[test]
fn a_guest_keeps_its_port_if_the_gateway_is_back_soon() {
    let mut net = guest_behind_nat();
    net.peer("g3").is_up = false;
    net.expect_within(6, "echo 10.0.0.1").and_no("announces");

    net.peer("g3").is_up = true;
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.expect_no(8, "announces");
}

#[test]
fn a_guest_fails_over_from_a_gateway_that_members_cannot_reach_but_does_not_switch_back() {
    let mut net = configured_guest(&[member(2), gateway(3), gateway(4)]);

    net.block("10.0.0.3");
    net.expect_no(5, "announces");
    net.expect_count(5, "push/pull Moved", 1).and("announces g4");

    net.block("10.0.0.4");
    net.expect_within(25, "[GatewayIsolated]").and_no("announces");
}

#[test]
fn a_guest_reports_an_isolated_gateway_and_retries_it_after_a_hold_down() {
    let mut net = configured_guest(&[member(2), gateway(3)]);

    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.listed_as = Some(State::Suspect);
    net.expect_within(20, "[GatewayIsolated]");

    net.expect_no(35, "[relayed]");
    net.expect_in_order(10, &["[relayed]", "push/pull Reachable"]);
}

#[test]
fn a_guest_does_not_retry_a_gateway_that_members_list_as_failed() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.peer("g3").record.state = State::Dead;
    net.peer("n2").own_list = Some(vec![member(2)]);
    net.expect_within(35, "[GatewayIsolated]").and_no("[relayed]");

    net.peer("g3").record.state = State::Alive;
    net.peer("n2").own_list = Some(vec![member(2), gateway(3)]);
    net.expect_in_order(12, &["[relayed]", "push/pull Reachable"]);
}

#[test]
fn a_guest_with_only_its_gateway_and_other_guests_requests_no_member_lists() {
    let mut net = configured_guest(&[gateway(3), guest("laptop", 3, 100)]);
    net.expect_quiet(40);
}

#[test]
fn a_guest_that_moves_to_another_network_keeps_its_port_and_updates_its_local_address_tag() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.set_addresses("wlan0=192.168.0.5*");
    net.traces_gateways = true;
    net.expect_within(0, "refresh g3");
    net.traces_gateways = false;
    net.expect_quiet(20);
    assert_eq!(
        net.node.swim.address().guest_tag().unwrap().0,
        socket("192.168.0.5:7946")
    );

    let mut net = guest_behind_nat();
    net.firewall("192.168.0.5");
    net.set_addresses("wlan0=192.168.0.5*");
    net.expect_within(5, "dial-back 192.168.0.5").and_no("announces");
    assert_eq!(
        net.node.swim.address().guest_tag().unwrap().0,
        socket("192.168.0.5:7946")
    );
}

#[test]
fn a_guest_without_a_local_address_stays_relayed() {
    let mut net = configured_guest(&[member(2), gateway(3)]);

    net.set_addresses("");
    net.expect_no(10, "[Vanished]").and_no("read list");

    net.peer("n2").is_up = false;
    net.peer("g3").is_up = false;
    net.expect_no(10, "[Vanished]").and_no("announces");
}

#[test]
fn an_unreachable_guest_that_is_listed_as_alive_requests_member_lists_less_often_after_30s() {
    let mut net = configured_guest(&[member(2), gateway(3)]);

    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.expect_count(34, "read list", 10);
    net.expect_count(30, "read list", 3);
}

#[test]
fn a_guest_trusts_the_member_list_of_its_gateway_only_when_no_other_member_answers() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").is_up = false;
    net.node.set_state("n2", State::Dead);

    net.block("10.0.0.3");
    net.expect_no(13, "NotListed");
    net.expect_in_order(15, &["push/pull NotListed", "[GatewayIsolated]"]);
}

#[test]
fn a_guest_does_not_check_its_own_address_while_no_gateway_is_listed_as_alive() {
    let mut net = guest_behind_nat();
    net.node.set_state("g3", State::Suspect);
    net.expect_quiet(40);
}

#[test]
fn a_guest_does_not_fail_over_to_a_spare_that_members_do_not_list_as_alive() {
    let mut net = configured_guest(&[member(2), gateway(3), gateway(4)]);
    net.peer("g4").record.state = State::Suspect;

    net.block("10.0.0.3");
    net.skip(11);
    assert_eq!(
        net.node.swim.address().gateway_client().unwrap().gateway(),
        Some(addr(3))
    );
}

#[test]
fn a_guest_does_not_count_a_silent_gateway_as_a_suspicion_against_itself() {
    let mut net = configured_guest(&[member(2), gateway(3)]);

    net.peer("g3").is_up = false;
    net.expect_within(12, "read list").and_no("NotListed");
    assert_eq!(net.node.swim.recent_accusations(), 0);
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
fn a_guest_waits_for_another_gateway_before_it_announces_a_firewalled_address() {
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
fn a_guest_does_not_confuse_its_failed_gateway_with_another_on_the_same_host() {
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

#[test]
fn a_guest_that_is_suspected_once_skips_the_address_check_even_if_it_sends_from_another_ip() {
    let mut net = guest_with_address_off_the_route();
    net.listed_as = Some(State::Suspect);
    net.expect_no(12, "echo");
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
    net.expect_quiet(20);
}

#[test]
fn a_local_address_change_resets_the_member_list_backoff_of_an_unreachable_guest() {
    let mut net = configured_guest(&[member(2), gateway(3)]);
    net.peer("n2").blocked.push(ip("10.0.0.3"));
    net.peer("n2").own_list = Some(vec![member(2)]);
    net.skip(45);

    net.set_addresses(TWO_ADDRESSES);
    net.expect_count(8, "read list", 3);
}

#[test]
fn a_guest_that_still_hears_its_gateway_requests_few_member_lists() {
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
fn after_a_partition_a_guest_waits_briefly_for_its_gateway_before_using_its_own_address() {
    let mut net = guest_behind_nat();
    net.for_all_peers(|peer| peer.is_up = false);
    net.skip(13);

    net.peer("n2").is_up = true;
    net.expect_no(1, "announces");
    net.expect_within(1, "announces 10.0.0.1");
}

#[test]
fn inbound_pings_confirm_a_relay_port_even_if_the_local_address_is_not_the_route_source() {
    let mut net = guest_with_address_off_the_route();
    for _ in 0..8 {
        net.receive_ping(2);
        net.expect_quiet(1);
    }
}

#[test]
fn a_guest_whose_gateway_is_down_does_not_announce_a_blocked_local_address() {
    let mut net = guest_behind_nat();
    net.peer("n2").blocked.push(ip("10.0.0.1"));

    net.peer("g3").is_up = false;
    net.expect_within(40, "[GatewayDown]").and_no("announces");
}
