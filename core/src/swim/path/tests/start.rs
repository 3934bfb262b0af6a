//! How a node chooses its first address.
//!
//! See [`crate::swim::path::address`] for the terms, and [`super::timeline`] for the events.

use std::time::Duration;

use super::network::{Network, Service, USER_STATE};
use crate::swim::encoded;
use crate::swim::gossip::queue::Token;
use crate::swim::members::{Record, State};
use crate::swim::path::gateway::GatewayLimits;
use crate::swim::test_node::*;
use crate::swim::timers::Timer;
use crate::wire::message::{Message, Ping};

/// A node that has found no address to bind to, and so announces 0.0.0.0.
fn without_address(peers: &[Record]) -> Network {
    Network::around(&member_at("me", socket("0.0.0.0:7946"), &[]), peers)
}

fn restarted(peers: &[Record]) -> Network {
    let own = Record {
        incarnation: 2,
        ..me()
    };
    Network::around(&own, peers)
}

#[test]
fn a_node_with_a_fixed_address_never_checks_or_monitors_its_reachability() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.join();

    net.expect_within(2, "joined")
        .and_no("preview")
        .and_no("dial-back");
    net.block("10.0.0.1");
    net.receive_push_pull(2);
    net.suspend(Duration::from_secs(60));
    net.expect_within(30, "answers push/pull")
        .and_no("read list")
        .and_no("dial-back")
        .and_no("announces");
    let swim = &net.node.swim;
    assert_eq!(swim.address().status(addr(1), swim.members()).confirmed, None);
}

#[test]
fn a_host_with_one_address_joins_without_a_connectivity_check() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("eth0=10.0.0.1*");

    net.join();
    net.expect_in_order(10, &["joined", "[direct]"])
        .and_no("preview")
        .and_no("echo")
        .and_no("push/pull");
}

/// It only reads one member list before it joins.
#[test]
fn a_multihomed_host_skips_the_connectivity_check_if_the_route_uses_its_address() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");

    net.join();
    net.expect_in_order(10, &["preview", "[direct]", "joined"])
        .and_no("echo");
}

/// This holds although the route to the seed has another source address.
#[test]
fn a_host_keeps_its_preferred_address_if_an_ack_arrives_there() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1* eth2=10.2.0.1");

    net.join();
    net.expect_in_order(10, &["echo 10.0.0.1", "[direct]", "joined"])
        .and_no("announces")
        .and_no("echo 10.1.0.1");
}

/// Here that is the source address of the route. Gossip is ignored until the check has ended.
#[test]
fn a_host_switches_to_the_only_address_at_which_acks_arrive() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1* eth2=10.2.0.1");
    net.block("10.0.0.1");

    net.join();
    net.expect_within(1, "echo 10.1.0.1")
        .and_no("echo 10.2.0.1")
        .and_no("joined");

    net.node
        .receive(addr(2), &Message::Alive(member(2).facts.alive(1)));
    assert!(
        !net.node.swim.has_peers(),
        "gossip must wait for the end of the test"
    );

    net.expect_in_order(3, &["announces 10.1.0.1", "joined"]);
}

#[test]
fn a_suspected_host_that_gets_no_acks_switches_to_the_routes_source_address() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
    net.block("10.0.0.1");
    net.block("10.1.0.1");

    net.join();
    net.expect_within(2, "joined").and_no("announces");

    net.listed_as = Some(State::Suspect);
    net.expect_within(10, "announces 10.1.0.1");
}

#[test]
fn a_local_address_change_restarts_the_initial_connectivity_check() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
    net.block("10.0.0.1");
    net.join();
    net.skip(1);

    net.set_addresses("eth0=10.1.0.1*");
    net.expect_in_order(3, &["announces 10.1.0.1", "preview", "joined"]);
}

#[test]
fn joins_fail_until_the_host_has_a_usable_address() {
    let mut net = without_address(&[member(2)]);
    net.set_addresses("eth0=8.8.8.8*");
    net.allow_gateways();

    net.join();
    net.expect_in_order(2, &["[OnlyPublic(8.8.8.8)", "join failed"]);

    net.receive_push_pull(2);
    net.set_addresses("eth0=8.8.8.8 vpn0=10.1.0.1*");
    net.join();
    net.expect_in_order(
        2,
        &["ignores push/pull", "announces 10.1.0.1", "silent]", "joined"],
    );
}

#[test]
fn a_host_without_an_address_becomes_a_guest_if_a_gateway_allocates_a_port() {
    let mut net = without_address(&[gateway(2)]);
    net.allow_gateways();
    net.set_addresses("eth0=8.8.8.8*");
    net.join();
    net.expect_in_order(2, &["announces g2", "joined"]);

    let mut net = without_address(&[gateway(2)]);
    net.peer("g2").service = Service::Refuses;
    net.allow_gateways();
    net.set_addresses("eth0=8.8.8.8*");
    net.join();
    net.expect_no(9, "join");
    net.expect_in_order(3, &["[OnlyPublic(8.8.8.8)", "join failed"])
        .and_no("announces");
}

#[test]
fn joining_itself_as_a_seed_needs_no_connectivity_check() {
    let own_socket = member_at("me", socket("10.1.0.1:7946"), &[]);
    let mut net = Network::new(std::slice::from_ref(&own_socket));
    net.peer("me").own_list = Some(vec![me()]);
    net.peer("me").sends_pings = false;
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1*");
    net.join();
    net.expect_within(10, "joined").and_no("echo").and_no("silent");

    let mut net = without_address(&[member_at("me", socket("8.8.8.8:7946"), &[])]);
    net.set_addresses("eth0=8.8.8.8*");
    net.join();
    net.expect_within(1, "join failed");
}

#[test]
fn route_lookups_target_the_first_remote_seed_until_a_member_answers() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");

    net.node.join(1, &[socket("10.1.0.1:7946"), addr(8), addr(2)]);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(8)));

    net.skip(2);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
    net.node.join(2, &[addr(9)]);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
}

#[test]
fn a_host_that_a_gateway_reaches_joins_directly() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();

    net.join();
    net.expect_in_order(10, &["dial-back 10.0.0.1", "[direct]", "joined"])
        .and_no("announces");
}

#[test]
fn a_host_behind_nat_becomes_a_guest_before_it_joins() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.firewall("10.0.0.1");

    net.join();
    net.expect_timeline(
        5,
        &[
            "0: [direct untested], preview, [direct untested silent], dial-back 10.0.0.1",
            "2.5: [NoPort silent], announces g3, [relayed], joined",
        ],
    );
}

#[test]
fn a_host_that_may_not_use_gateways_does_not_ask_them() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");
    net.firewall("10.0.0.1");

    net.join();
    net.expect_in_order(5, &["[direct]", "joined"])
        .and_no("dial-back");
}

#[test]
fn a_host_joins_directly_if_no_gateway_answers_or_allocates_a_port() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.peer("g3").is_up = false;
    net.join();
    net.expect_in_order(6, &["[direct]", "joined"]).and_no("NoPort");

    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.firewall("10.0.0.1");
    net.peer("g3").service = Service::Refuses;
    net.join();
    net.expect_within(3, "[NoPort").and_no("joined");
    net.node.join(2, &[addr(2)]);
    net.expect_in_order(11, &["[direct]", "joined"])
        .and_no("announces");
}

#[test]
fn a_multihomed_host_prefers_the_address_that_a_gateway_can_dial() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");
    net.firewall("10.0.0.1");

    net.join();
    net.expect_in_order(4, &["announces 10.1.0.1", "joined"])
        .and_no("relayed");
}

/// Joins a cluster in which one of two gateways cannot reach the node.
fn join_with_divided_gateways(net: &mut Network) {
    net.allow_gateways();
    net.peer("g4").blocked.push(ip("10.0.0.1"));
    net.peer("g4").service = Service::Refuses;
    net.join();
}

/// A new host, or one that is listed at another address, needs all gateways that answer.
#[test]
fn a_former_member_joins_directly_if_only_one_gateway_reaches_it() {
    let peers = [member(2), gateway(3), gateway(4)];
    let mut new = Network::new(&peers);
    join_with_divided_gateways(&mut new);
    new.expect_in_order(4, &["announces g3", "joined"]);

    let mut forgotten = restarted(&peers);
    join_with_divided_gateways(&mut forgotten);
    forgotten.expect_in_order(1, &["echo 10.0.0.1", "[direct]", "joined"]);

    let mut listed = restarted(&peers);
    listed.listed_as = Some(State::Alive);
    join_with_divided_gateways(&mut listed);
    listed.expect_in_order(1, &["[direct]", "joined"]).and_no("echo");

    let mut own_entry_at_other_address = restarted(&peers);
    own_entry_at_other_address.listed_as = Some(State::Left);
    own_entry_at_other_address.listed_at = Some(addr(9));
    join_with_divided_gateways(&mut own_entry_at_other_address);
    own_entry_at_other_address.expect_in_order(4, &["announces g3", "joined"]);
}

/// Peers still list it at its address. A check that no gateway answers is not retried.
#[test]
fn a_restarted_member_retries_a_failed_connectivity_check_for_ten_seconds() {
    let mut net = restarted(&[member(2), gateway(3)]);
    net.listed_as = Some(State::Alive);
    net.node.swim.address_mut().require_check_before_join(true);
    net.peer("g3").firewalled.push(ip("10.0.0.1"));
    net.join();
    net.expect_count(9, "dial-back", 4).and_no("announces");
    net.expect_in_order(3, &["announces g3", "joined"]);

    let mut net = restarted(&[member(2), gateway(3)]);
    net.listed_as = Some(State::Alive);
    net.allow_gateways();
    net.peer("g3").is_up = false;
    net.join();
    net.expect_count(6, "dial-back", 1)
        .and("joined")
        .and_no("announces");
}

#[test]
fn an_incoming_push_pull_ends_the_initial_connectivity_check() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.peer("g3").blocked.push(ip("10.0.0.1"));
    net.join();
    net.skip(1);

    net.receive_push_pull(2);
    net.expect_in_order(0, &["answers push/pull", "joined", "[direct]"]);
    net.expect_no(5, "announces");
}

#[test]
fn a_seed_checks_its_addresses_when_the_first_node_joins() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
    net.block("10.0.0.1");
    net.expect_no(20, "echo").and_no("announces");

    net.receive_push_pull(2);
    net.expect_in_order(1, &["answers push/pull", "echo 10.1.0.1"])
        .and_no("dial-back");

    net.receive_push_pull(2);
    net.expect_in_order(1, &["answers push/pull", "announces 10.1.0.1", "push/pull Moved"]);

    net.receive_push_pull(2);
    net.expect_within(1, "answers push/pull").and_no("echo");
}

/// A reply would replace that entry with an address that is not tested yet.
#[test]
fn a_restarted_seed_ignores_push_pulls_that_list_it_at_another_local_address() {
    let seed_listed_at = |address| {
        let mut net = restarted(&[member(2)]);
        net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
        net.block("10.0.0.1");
        net.peer("n2").sends_pings = false;
        net.listed_as = Some(State::Alive);
        net.listed_at = Some(socket(address));
        net.receive_push_pull(2);
        net
    };

    seed_listed_at("10.1.0.1:7946")
        .expect_in_order(2, &["ignores push/pull", "silent]", "announces 10.1.0.1"]);
    seed_listed_at("10.0.0.1:7946").expect_within(0, "answers push/pull");
    seed_listed_at("10.9.0.1:7946").expect_within(0, "answers push/pull");
}

#[test]
fn a_multihomed_gateway_does_not_check_its_addresses_with_its_own_guest() {
    let mut net = Network::new(&[guest("laptop", 1, 7950), member(2)]);
    let limits = GatewayLimits {
        ports: 7950..=7950,
        rate: 1,
    };
    net.node.swim.gateway_mut().open(limits);
    net.node.swim.address_mut().note_gateway_role();
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
    net.peer("n2").blocked.push(ip("10.0.0.1"));
    net.peer("n2").blocked.push(ip("10.1.0.1"));

    net.join();
    net.expect_in_order(2, &["announces 10.1.0.1", "joined"]);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
}

#[test]
fn a_lone_node_adopts_local_address_changes_without_connectivity_checks() {
    let mut net = Network::new(&[]);
    net.set_addresses("eth0=10.0.0.1");
    net.skip(1);

    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.expect_no(20, "announces");

    net.set_addresses("eth1=10.1.0.1");
    net.expect_no(9, "announces");
    net.expect_within(3, "announces 10.1.0.1").and_no("echo");

    net.set_addresses("eth1=10.1.0.2");
    net.expect_within(0, "announces 10.1.0.2");
}

#[test]
fn a_configured_guest_stays_silent_towards_members_until_it_has_a_port() {
    let mut net = Network::new(&[gateway(2)]);
    net.peer("g2").is_up = false;
    net.use_gateway(2);
    net.allow_gateways();
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");
    net.add_peers_as_members();

    net.join();
    net.receive_push_pull(2);
    net.expect_in_order(11, &["ignores push/pull", "silent]", "join failed"])
        .and_no("announces");

    let node = &mut net.node;
    let ping = Ping {
        node: "me",
        ..Ping::default()
    };
    node.receive(addr(2), &Message::Ping(ping));
    assert_eq!(
        node.receive_stream(addr(2), &encoded(|out| ping.encode(out))),
        None
    );

    node.env.shared.timers.stop(Timer::Refresh);
    for timer in [Timer::Gossip, Timer::Eager] {
        node.env.shared.timers.set(node.now, timer);
    }
    node.wait_ms(0);
    assert_eq!(node.env.sent, []);
    let next_round = node.now + Duration::from_millis(200);
    assert_eq!(node.env.shared.timers.get(Timer::Gossip), Some(next_round));
}

#[test]
fn a_node_configured_as_a_guest_during_a_connectivity_check_stays_a_guest() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.join();
    let preview = net.node.take_dial("preview");
    let list = member_list_with_state(&[member(2), gateway(3)], USER_STATE);
    net.node.answer(&preview, Some(&list));

    net.use_gateway(3);
    net.expect_in_order(2, &["announces g3", "joined"])
        .and_no("dial-back");

    net.use_gateway(3);
    net.expect_quiet(30);
    assert_eq!(net.node.swim.address().guest_tag().unwrap().0, addr(1));
}

#[test]
fn a_node_that_has_left_runs_a_connectivity_check_only_for_a_join() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.node.with(|swim, cx| swim.leave(cx, Token(1)));

    net.join();
    net.expect_in_order(2, &["dial-back 10.0.0.1", "joined"]);

    net.block("10.0.0.1");
    net.expect_quiet(20);
}

#[test]
fn a_node_that_knows_members_keeps_gossiping_during_its_initial_connectivity_check() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.node.swim.address_mut().require_check_before_join(true);
    net.node
        .receive(addr(2), &Message::Alive(member(2).facts.alive(1)));
    net.peer("g3").is_up = false;

    net.join();
    net.expect_within(1, "dial-back 10.0.0.1").and_no("silent");

    net.node
        .receive(addr(2), &Message::Alive(member(7).facts.alive(1)));
    assert_eq!(net.node.swim.members().len(), 3);
}

/// The join starts during the initial connectivity check.
#[test]
fn a_waiting_join_succeeds_after_the_port_allocation_times_out() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.allow_gateways();
    net.firewall("10.0.0.1");
    net.peer("g3").service = Service::Refuses;
    net.join();
    net.skip(1);

    net.node.join(2, &[addr(2)]);
    net.expect_in_order(12, &["[NoPort", "[direct]", "joined"])
        .and_no("join failed");
}

#[test]
fn an_incoming_stream_updates_the_time_at_which_a_peer_was_last_heard() {
    let mut node = TestNode::new(&[member(2)]);
    node.wait_ms(5000);
    node.receive_stream(addr(2), &member_list(&[]));
    assert_eq!(node.swim.detector.liveness.isolation.last_heard(), node.now);
}

#[test]
fn a_node_that_has_contacted_no_member_since_startup_requests_no_member_lists() {
    let mut net = Network::new(&[member(2)]);
    net.peer("n2").is_up = false;
    net.add_peers_as_members();
    net.set_addresses("eth0=10.0.0.1*");
    net.expect_no(20, "read list");

    let mut net = Network::new(&[guest("laptop", 7, 100)]);
    net.add_peers_as_members();
    net.set_addresses("eth0=10.0.0.1*");
    net.set_addresses("eth0=10.0.0.9*");
    net.expect_no(20, "push/pull");
    assert_eq!(net.announced(), addr(9));
}

#[test]
fn before_its_first_connectivity_check_a_node_follows_the_hosts_preferred_address() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("eth0=10.0.0.1 eth1=10.1.0.1");
    net.set_addresses("eth1=10.1.0.1* eth0=10.0.0.1");
    net.expect_within(0, "announces 10.1.0.1");
}

#[test]
fn the_initial_connectivity_check_covers_all_addresses_if_the_announced_one_has_vanished() {
    let mut net = Network::new(&[member(2)]);
    net.add_peers_as_members();
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1 eth2=10.2.0.1");
    net.set_addresses("eth1=10.1.0.1* eth2=10.2.0.1");
    net.block("10.1.0.1");

    net.join();
    net.expect_within(2, "announces 10.2.0.1");
}

/// A host whose preferred address is not the source of the route. No packet arrives at the blocked addresses.
fn with_container_bridge(peers: &[Record], blocked: &[&str]) -> Network {
    let mut net = Network::new(peers);
    net.set_addresses("docker0=10.0.0.1 eth0=10.1.0.1*");
    for address in blocked {
        net.block(address);
    }
    net
}

#[test]
fn a_host_that_was_pinged_keeps_its_address_at_the_first_suspicion() {
    let mut net = with_container_bridge(&[member(2)], &["10.0.0.1", "10.1.0.1"]);
    net.join();
    net.skip(2);

    net.receive_ping(2);
    net.listed_as = Some(State::Suspect);
    net.expect_no(13, "announces");
    net.expect_within(4, "announces 10.1.0.1");
}

#[test]
fn an_inbound_ping_during_the_initial_check_does_not_override_a_failed_dial_back() {
    let mut net = with_container_bridge(&[member(2), gateway(3)], &["10.0.0.1", "10.1.0.1"]);
    net.allow_gateways();
    net.join();
    net.skip(1);

    net.receive_ping(2);
    net.expect_within(2, "announces g3");
}

/// The acks of the connectivity check arrive at another address.
#[test]
fn a_seed_abandons_its_docker_bridge_address_despite_an_inbound_ping() {
    let mut net = with_container_bridge(&[member(2)], &["10.0.0.1"]);
    net.receive_push_pull(2);
    net.skip(1);

    net.receive_ping(2);
    net.expect_within(1, "announces 10.1.0.1");
}

/// No ack of the connectivity check arrives, so it takes the source address of the route.
#[test]
fn a_gateway_abandons_its_docker_bridge_address_despite_an_inbound_ping() {
    let mut net = with_container_bridge(&[member(2)], &["10.0.0.1", "10.1.0.1"]);
    net.node.swim.address_mut().note_gateway_role();
    net.receive_push_pull(2);
    net.skip(1);

    net.receive_ping(2);
    net.expect_within(1, "announces 10.1.0.1");
}

#[test]
fn a_non_gateway_checks_its_addresses_with_another_agent_on_its_host() {
    let neighbour = member_at("neighbour", socket("10.1.0.1:7947"), &[]);
    let mut net = with_container_bridge(&[neighbour], &["10.0.0.1"]);
    net.join();
    net.skip(2);
    assert_eq!(net.announced(), socket("10.1.0.1:7946"));
}

#[test]
fn an_inbound_ping_confirms_the_address_only_on_a_single_homed_host() {
    for (addresses, needs_test) in [("eth0=10.0.0.1*", false), ("eth0=10.0.0.1* eth1=10.1.0.1", true)] {
        let mut net = Network::new(&[member(2)]);
        net.set_addresses("eth0=10.0.0.1*");
        net.set_addresses(addresses);
        net.receive_ping(2);
        assert_eq!(net.node.swim.address().needs_full_list(), needs_test);
    }
}

#[test]
fn a_running_seed_answers_push_pulls_that_list_it_at_another_local_address() {
    let mut net = Network::new(&[member(2)]);
    net.set_addresses("eth0=10.0.0.1*");
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");
    net.listed_as = Some(State::Alive);
    net.listed_at = Some(socket("10.1.0.1:7946"));

    net.receive_push_pull(2);
    net.expect_within(0, "answers push/pull");
}

/// This holds although the seed has joined itself before.
#[test]
fn route_lookups_of_a_seed_target_the_first_node_that_joins_it() {
    let own_socket = member_at("me", socket("10.1.0.1:7946"), &[]);
    let mut net = Network::new(&[own_socket, member(2)]);
    net.peer("me").own_list = Some(vec![me()]);
    net.peer("me").sends_pings = false;
    net.peer("n2").sends_pings = false;
    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");
    net.join();
    net.skip(1);

    net.receive_push_pull(2);
    net.skip(2);
    net.node.join(2, &[addr(9)]);
    assert_eq!(net.node.swim.address().route_target(), Some(addr(2)));
}

#[test]
fn enabling_gateways_starts_a_connectivity_check_despite_an_earlier_push_pull() {
    let mut net = Network::new(&[member(2), gateway(3)]);
    net.firewall("10.0.0.1");
    net.receive_push_pull(2);
    net.skip(1);

    net.allow_gateways();
    net.join();
    net.expect_within(3, "announces g3");
}

#[test]
fn a_report_of_local_addresses_does_not_release_gossip_before_the_connectivity_check() {
    let mut net = Network::new(&[member(2)]);
    net.node.swim.address_mut().require_check_before_join(true);

    net.set_addresses("eth0=10.0.0.1* eth1=10.1.0.1");
    net.expect_within(2, "silent]")
        .and_no("[direct untested]")
        .and_no("[direct]");
}

#[test]
fn a_configured_guest_without_an_address_waits_for_a_port() {
    let mut net = without_address(&[gateway(2)]);
    net.peer("g2").is_up = false;
    net.use_gateway(2);

    net.set_addresses("");
    net.expect_within(2, "[NoPort").and_no("NoAddress");
}

/// The address changes while the guest waits for a port.
#[test]
fn a_guests_first_tag_has_its_latest_local_address() {
    let mut net = Network::new(&[gateway(2)]);
    net.peer("g2").is_up = false;
    net.use_gateway(2);
    net.set_addresses("eth0=10.0.0.1*");
    net.skip(2);

    net.peer("g2").is_up = true;
    net.set_addresses("wlan0=192.168.0.5*");
    net.expect_within(0, "announces g2");
    assert_eq!(
        net.node.swim.address().guest_tag().unwrap().0,
        socket("192.168.0.5:7946")
    );
}
