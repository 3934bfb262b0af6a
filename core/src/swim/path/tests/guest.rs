//! The node as a guest: its first port, refreshes, failover, tunnels and relayed streams.
//!
//! A guest is a host behind NAT that announces a port of a relay, its gateway. A refresh requests or renews
//! that port, and the spare is a second gateway for failover. A timeline has lines of the form `SECONDS:
//! EVENTS`, in which brackets show a change of the node's status.

use std::net::SocketAddr;
use std::time::Duration;

use super::network::{Network, Service};
use crate::swim::delegate::StreamId;
use crate::swim::encoded;
use crate::swim::members::{Record, State};
use crate::swim::path::client::Via;
use crate::swim::test_node::*;
use crate::swim::{Context, Swim};
use crate::wire::ext::{GuestMessage, Parcel};
use crate::wire::message::Ping;

/// A node that needs a gateway, and has not been told of any.
fn new_guest(peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.traces_gateways = true;
    net.node.with(|swim, cx| swim.visit(cx, None));
    net
}

/// The guest of "g2", which lists all these peers. It has had time to find a spare.
fn guest_of_g2(peers: &[Record]) -> Network {
    let mut net = new_guest(peers);
    net.use_gateway(2);
    net.add_peers_as_members();
    net.skip(2);
    net
}

fn with_via<T>(net: &mut Network, call: impl FnOnce(&mut Via, &mut Context<'_>) -> T) -> T {
    net.node
        .with(|swim: &mut Swim, cx| call(swim.via_mut().unwrap(), cx))
}

fn offer(net: &mut Network, hosts: &[u8]) {
    let gateways = Vec::from_iter(hosts.iter().copied().map(addr));
    with_via(net, |via, cx| via.offer_gateways(cx, &gateways));
}

/// From then on it refreshes its allocations periodically.
#[test]
fn a_guest_checks_its_allocated_port_before_announcing_it() {
    let mut net = new_guest(&[gateway(2), gateway(3)]);
    net.use_gateway(2);
    net.add_peers_as_members();
    net.expect(
        32,
        &[
            "0: [NoPort untested silent], refresh g2, port check g2, announces g2",
            "0: [relayed]",
            "1: refresh g3, port check g3, [relayed with spare g3]",
            "10: refresh g2",
            "16: refresh g3",
            "20 30: refresh g2",
            "31: refresh g3",
        ],
    );
}

#[test]
fn a_guest_keeps_refreshing_its_gateways_when_no_traffic_arrives_through_its_port() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.peer("g2").sends_pings = false;
    net.expect(7, &["1.25 2.5 3.75 5 6.25: refresh g2, refresh g3"]);
}

#[test]
fn a_guest_backs_off_from_a_silent_gateway_until_its_network_changes() {
    let mut net = new_guest(&[gateway(2)]);
    net.peer("g2").is_up = false;
    net.use_gateway(2);
    net.expect(
        40,
        &[
            "0: [NoPort untested silent], refresh g2",
            "0.25 0.5 1 2 4 8 16 26 36: refresh g2, ping g2",
        ],
    );
    with_via(&mut net, |via, cx| via.refresh_now(cx));
    net.expect(1, &["0 0.25 0.75: refresh g2, ping g2"]);
}

#[test]
fn a_host_that_acks_pings_but_is_no_gateway_gets_no_tunnel() {
    let mut net = new_guest(&[gateway(2)]);
    net.peer("g2").service = Service::Off;
    net.use_gateway(2);
    net.expect(
        20,
        &[
            "0: [NoPort untested silent], refresh g2",
            "0.25: refresh g2, ping g2",
            "0.5 1 2 4 8 16: refresh g2",
        ],
    );
}

#[test]
fn a_guest_waits_up_to_a_second_for_its_preferred_gateway() {
    let peers = [gateway(2), gateway(3)];
    let mut net = new_guest(&peers);
    offer(&mut net, &[2, 3]);
    net.expect(
        1,
        &[
            "0: [NoPort untested silent], refresh g2, refresh g3, port check g2",
            "0: port check g3, announces g2, [relayed with spare g3]",
        ],
    );

    let mut net = new_guest(&peers);
    net.peer("g2").is_up = false;
    offer(&mut net, &[2, 3]);
    net.expect(
        2,
        &[
            "0: [NoPort untested silent], refresh g2, refresh g3, port check g3",
            "0.25 0.5: refresh g2, ping g2",
            "1: announces g3, [relayed], refresh g2, ping g2",
        ],
    );

    let mut net = new_guest(&peers);
    net.peer("g2").service = Service::Refuses;
    offer(&mut net, &[2, 3]);
    net.expect(
        0,
        &[
            "0: [NoPort untested silent], refresh g2, refresh g3, port check g3",
            "0: announces g3, [relayed]",
        ],
    );
}

#[test]
fn a_guest_without_a_port_tries_all_offered_gateways_in_turn() {
    let refused_by_two = |offered: &[u8]| {
        let mut net = new_guest(&[gateway(2), gateway(3), gateway(4)]);
        net.peer("g2").service = Service::Refuses;
        net.peer("g3").service = Service::Refuses;
        offer(&mut net, offered);
        net
    };
    refused_by_two(&[2, 3, 4]).expect(
        1,
        &[
            "0: [NoPort untested silent], refresh g2, refresh g3",
            "0.5: refresh g2, ping g2",
            "0.75: refresh g4, port check g4, announces g4, [relayed]",
        ],
    );
    refused_by_two(&[2, 3]).expect(
        1,
        &[
            "0: [NoPort untested silent], refresh g2, refresh g3",
            "0.5: refresh g2, ping g2",
            "0.75: refresh g3",
            "1: refresh g2",
        ],
    );
}

#[test]
fn a_guest_drops_only_the_gateways_missing_from_a_new_list() {
    let mut net = new_guest(&[2, 3, 4, 5].map(gateway));
    net.for_all_peers(|peer| peer.is_up = false);
    offer(&mut net, &[2, 3]);
    net.skip(0);
    offer(&mut net, &[3, 2]);
    net.expect(0, &[]);
    offer(&mut net, &[4, 5]);
    net.expect(0, &["0: refresh g4, refresh g5"]);
}

#[test]
fn a_guest_fails_over_after_three_refreshes_that_only_the_spare_gateway_answers() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3), gateway(4)]);
    net.node.set_state("g4", State::Dead);
    net.node.set_state("g3", State::Alive);
    offer(&mut net, &[3]);
    net.skip(0);
    net.node.set_state("g4", State::Alive);
    net.peer("g2").is_up = false;
    net.expect(
        5,
        &[
            "1.25: refresh g2, refresh g3",
            "1.5 1.75: refresh g2, ping g2, refresh g3",
            "2: announces g3, [relayed]",
            "3: refresh g4, port check g4, [relayed with spare g4]",
        ],
    );
}

#[test]
fn a_guest_does_not_fail_over_if_both_gateways_are_unresponsive() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.for_all_peers(|peer| peer.is_up = false);
    net.expect(
        4,
        &[
            "1.25: refresh g2, refresh g3",
            "1.5: [relayed], refresh g2, ping g2, refresh g3",
            "1.5: ping g3",
            "1.75 2.25 3.25: refresh g2, ping g2, refresh g3, ping g3",
        ],
    );
    net.for_all_peers(|peer| peer.is_up = true);
    net.expect(
        4,
        &[
            "1.25: refresh g2, ping g2, refresh g3, ping g3",
            "1.5: refresh g3, port check g3, [relayed with spare g3]",
        ],
    );
}

#[test]
fn a_guest_with_a_spare_fails_over_as_soon_as_its_gateway_shuts_down() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.peer("g2").service = Service::ShutsDown;
    net.expect(
        4,
        &[
            "1.25: refresh g2, refresh g3, announces g3, [relayed]",
            "2.25: refresh g2, port check g2",
        ],
    );

    let mut net = guest_of_g2(&[gateway(2)]);
    net.peer("g2").service = Service::ShutsDown;
    net.expect(2, &["1.25: push/pull NoGateway, refresh g2"]);
}

#[test]
fn a_guest_does_not_fail_over_to_a_spare_that_cannot_relay() {
    for service in [Service::ShutsDown, Service::PortBlocked] {
        let mut net = new_guest(&[gateway(2), gateway(3)]);
        net.peer("g3").service = service;
        net.use_gateway(2);
        net.add_peers_as_members();
        net.skip(1);
        assert_eq!(with_via(&mut net, |via, _| via.ready_spare()), None);
        assert!(!with_via(&mut net, |via, cx| via.force_failover(cx, "is isolated")));
    }
}

#[test]
fn an_unusable_spare_is_replaced_by_another_gateway_after_15_seconds() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.peer("g3").service = Service::Refuses;
    net.node.add_member(&gateway(4));
    net.expect(
        30,
        &[
            "8: refresh g2",
            "14: refresh g3, [relayed]",
            "18 28: refresh g2",
            "29.25: refresh 10.0.0.4",
            "29.5 29.75: refresh 10.0.0.4, ping 10.0.0.4",
        ],
    );
}

#[test]
fn a_guest_picks_a_live_gateway_on_another_host_as_its_spare() {
    let same_host = member_at(
        "same host",
        socket("10.0.0.2:7947"),
        &[(crate::wire::GATEWAY, "1")],
    );
    let peers = [
        gateway(2),
        same_host,
        in_state(State::Dead, gateway(3)),
        in_state(State::Left, gateway(4)),
        member(5),
    ];
    let mut net = guest_of_g2(&peers);
    with_via(&mut net, |via, cx| {
        via.offer_gateways(cx, &[addr(2), socket("10.0.0.2:7947")])
    });
    net.expect(15, &["0 10: refresh g2"]);
    // Without its gateway, the node may be wrong about the failure of "g3".
    net.peer("g2").is_up = false;
    net.expect(
        3,
        &[
            "1.25: refresh g2, refresh g3, port check g3, [relayed with spare g3]",
            "1.5 1.75: refresh g2, ping g2, refresh g3",
            "2: announces g3, [relayed]",
            "3: refresh g2, port check g2",
        ],
    );
}

#[test]
fn a_guest_without_any_working_gateway_starts_a_push_pull_with_a_member() {
    let mut net = guest_of_g2(&[gateway(2), member(5)]);
    net.node.set_state("g2", State::Left);
    net.peer("g2").is_up = false;
    net.expect(
        4,
        &[
            "1.25: push/pull NoGateway, refresh g2",
            "1.5 1.75: push/pull NoGateway, refresh g2, ping g2",
            "2.25: push/pull NoGateway, refresh g2, ping g2, read list",
            "3.25: push/pull NoGateway, refresh g2, ping g2",
        ],
    );
    assert_eq!(net.last_push_pull, Some(addr(5)));
}

/// It also refreshes the active allocation at once, and keeps a spare that a later list still has.
#[test]
fn a_guest_picks_a_spare_gateway_from_a_new_gateway_list() {
    let mut net = guest_of_g2(&[gateway(2)]);
    offer(&mut net, &[2, 3]);
    net.expect(0, &["0: refresh 10.0.0.3, refresh g2"]);
    offer(&mut net, &[4, 3]);
    net.expect(1, &["0.25 0.5 1: refresh 10.0.0.3, ping 10.0.0.3"]);
}

#[test]
fn a_configured_gateway_that_resolves_late_becomes_the_spare() {
    let mut net = new_guest(&[gateway(2), gateway(3), gateway(4)]);
    offer(&mut net, &[2]);
    net.skip(0);
    net.use_gateway(2);
    net.expect(0, &[]);
    net.use_gateway(3);
    net.expect(0, &["0: refresh g3, port check g3, [relayed with spare g3]"]);
    net.use_gateway(3);
    net.expect(0, &[]);
}

#[test]
fn the_configured_gateway_is_preferred_as_the_spare_unless_it_is_dead() {
    for (state, expected) in [(State::Alive, 2), (State::Dead, 4)] {
        let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
        assert!(with_via(&mut net, |via, cx| via.force_failover(cx, "is isolated")));
        net.node.set_state("g2", state);
        if state == State::Dead {
            net.node.add_member(&gateway(4));
        }
        net.skip(1);
        let gateways = net
            .node
            .swim
            .via()
            .unwrap()
            .carriers()
            .map(|(gateway, _)| gateway);
        assert_eq!(Vec::from_iter(gateways), [addr(3), addr(expected)]);
    }
}

#[test]
fn a_guest_tunnels_over_tcp_while_udp_is_blocked() {
    let mut net = new_guest(&[gateway(2), gateway(3)]);
    net.blocks_udp = true;
    net.use_gateway(2);
    net.add_peers_as_members();
    net.expect(
        12,
        &[
            "0: [NoPort untested silent], refresh g2",
            "0.25 0.5: refresh g2, ping g2",
            "1: refresh g2, ping g2, tunnel g2, port check g2",
            "1: announces g2, [relayed]",
            "2: refresh g3",
            "2.25 2.5: refresh g3, ping g3",
            "3: refresh g3, ping g3, tunnel g3, push/pull TunnelOpened",
            "3: port check g3, [relayed with spare g3]",
            "11: refresh g2, UDP refresh g2",
        ],
    );
    net.blocks_udp = false;
    net.expect(
        20,
        &[
            "6: refresh g3, UDP refresh g3",
            "9: refresh g2, UDP refresh g2",
            "19: refresh g2",
        ],
    );
}

#[test]
fn a_guest_retries_soon_after_its_tunnel_has_closed() {
    let mut net = new_guest(&[gateway(2)]);
    net.blocks_udp = true;
    net.use_gateway(2);
    net.skip(3);
    net.node.with(|swim, cx| swim.note_carrier(cx, addr(2), false));
    net.expect(1, &["0: refresh g2, ping g2"]);
}

#[test]
fn a_guest_accepts_member_traffic_only_through_its_active_gateway() {
    let mut net = new_guest(&[gateway(2), gateway(3)]);
    net.peer("g3").service = Service::PortBlocked;
    offer(&mut net, &[2, 3]);
    net.skip(0);
    let own_public_address = socket("192.0.2.1:40000");
    for (by, source, is_accepted) in [
        (2, addr(9), true),
        (3, addr(9), false),
        (3, own_public_address, true),
        (3, socket("10.0.0.3:17000"), true),
        (4, own_public_address, false),
    ] {
        let accepts = with_via(&mut net, |via, cx| via.note_passed(cx.now, addr(by), source));
        assert_eq!(accepts, is_accepted, "{source} through {by}");
    }
}

fn notify(node: &mut TestNode, gateway: u8, id: u64) {
    let parcel = Parcel {
        id,
        ..Parcel::default()
    };
    node.receive_guest_message(addr(gateway), &GuestMessage::Parcel(parcel));
}

#[test]
fn a_guest_refreshes_when_one_of_its_gateways_asks() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    for (gateway, refreshed) in [(2, &[addr(2)][..]), (3, &[addr(3)]), (4, &[])] {
        notify(&mut net.node, gateway, 0);
        assert_eq!(net.node.lab.sent, refreshed);
        net.skip(0);
    }
}

/// The reply to the fetched message goes back through the gateway.
#[test]
fn repeated_notices_of_a_relayed_stream_start_only_one_fetch() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    let node = &mut net.node;
    notify(node, 3, 6);
    for _ in 0..2 {
        notify(node, 2, 7);
    }
    let lost = node.take_dial("fetch");
    node.answer(&lost, None);
    notify(node, 2, 7);
    let fetch = node.take_dial("fetch");
    assert_eq!((fetch.to, fetch.timeout), (addr(2), Duration::from_secs(10)));

    let ping = encoded(|out| Ping::default().encode(out));
    let parcel = Parcel {
        addr: &[10, 0, 0, 9],
        id: 7,
        message: &ping,
        port: 7946,
    };
    node.answer(&fetch, Some(&guest_stream(&GuestMessage::Parcel(parcel))));
    let (stream, ack) = node.lab.replies.remove(0);
    let (_, to, plain) = node.swim.send_back(&mut node.lab.shared, stream, &ack).unwrap();
    let expected = Parcel {
        id: 7,
        message: &ack,
        ..Parcel::default()
    };
    assert_eq!(
        (to, plain),
        (addr(2), guest_stream(&GuestMessage::Parcel(expected)))
    );
    assert_eq!(node.swim.send_back(&mut node.lab.shared, StreamId(7), &ack), None);
}

/// It also refreshes the allocations at both gateways at once.
#[test]
fn a_network_change_restarts_the_countdown_to_gateway_failover() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    with_via(&mut net, |via, cx| via.refresh_now(cx));
    net.expect(0, &["0: refresh g2, refresh g3"]);
    net.peer("g2").is_up = false;
    net.node.wait_ms(1250);
    net.skip(0);
    net.node.wait_ms(250);
    net.skip(0);
    with_via(&mut net, |via, cx| via.refresh_now(cx));
    net.expect(
        1,
        &[
            "0: [relayed], refresh g2, ping g2, refresh g3",
            "0: ping g3, [relayed with spare g3]",
            "0.25 0.5: refresh g2, ping g2, refresh g3",
            "0.75: announces g3, [relayed]",
        ],
    );
}

#[test]
fn failover_to_a_recovered_spare_gateway_needs_three_answered_refreshes() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.for_all_peers(|peer| peer.is_up = false);
    net.skip(2);
    net.peer("g3").is_up = true;
    net.expect(
        2,
        &[
            "0.25: refresh g2, ping g2, refresh g3, ping g3",
            "0.25: [relayed with spare g3]",
            "0.5 0.75: refresh g2, ping g2, refresh g3",
            "1: announces g3, [relayed]",
            "2: refresh g2",
        ],
    );
}

/// The gateways at which the node has or requests a port, the active one first.
fn gateways(net: &Network) -> Vec<SocketAddr> {
    let carriers = net.node.swim.via().unwrap().carriers();
    carriers.map(|(gateway, _)| gateway).collect()
}

#[test]
fn the_configured_gateway_is_retried_as_a_spare_while_it_is_only_suspected() {
    let mut net = new_guest(&[2, 3].map(gateway));
    offer(&mut net, &[2]);
    net.skip(0);
    net.use_gateway(3);
    net.peer("g3").service = Service::Refuses;
    net.skip(1);
    assert_eq!(gateways(&net), [addr(2)]);
    net.node.add_member(&gateway(3));
    net.peer("g3").service = Service::Allocates;
    net.node.set_state("g3", State::Suspect);
    net.skip(16);
    assert_eq!(gateways(&net), [addr(2), addr(3)]);
}

#[test]
fn a_configured_gateway_that_was_unusable_is_avoided_as_the_spare() {
    let mut net = new_guest(&[2, 3, 4].map(gateway));
    offer(&mut net, &[2]);
    net.skip(0);
    net.peer("g3").service = Service::Refuses;
    net.use_gateway(3);
    net.add_peers_as_members();
    net.skip(17);
    assert_eq!(gateways(&net), [addr(2), addr(4)]);
}

#[test]
fn a_gateway_that_allocates_ports_at_another_address_is_not_its_own_spare() {
    let mut net = new_guest(&[gateway(2), member(9)]);
    net.peer("g2").relay_ip = ip("10.0.0.9");
    net.use_gateway(2);
    net.add_peers_as_members();
    net.expect_within(1, "[relayed]");
    assert_eq!(gateways(&net), [addr(2)]);
    offer(&mut net, &[2]);
    assert_eq!(gateways(&net), [addr(2)]);
}

#[test]
fn a_second_address_of_the_active_gateway_is_dropped_as_a_spare() {
    let mut net = new_guest(&[gateway(2), gateway(3)]);
    net.peer("g3").relay_ip = ip("10.0.0.2");
    net.use_gateway(2);
    net.add_peers_as_members();
    net.expect_within(11, "refresh g3");
    assert_eq!(gateways(&net), [addr(2)]);
}

#[test]
fn a_guest_without_a_port_keeps_asking_two_silent_gateways() {
    let mut net = new_guest(&[gateway(2), gateway(3)]);
    net.for_all_peers(|peer| peer.is_up = false);
    offer(&mut net, &[2, 3]);
    net.skip(1);
    assert_eq!(gateways(&net), [addr(2), addr(3)]);
}

#[test]
fn a_guest_with_a_port_replaces_a_refusing_spare_only_after_a_delay() {
    let mut net = new_guest(&[2, 3, 4].map(gateway));
    net.peer("g3").service = Service::Refuses;
    net.add_peers_as_members();
    offer(&mut net, &[2, 3, 4]);
    net.expect_no(14, "refresh g4");
    net.expect_within(12, "[relayed with spare g4]");
}

#[test]
fn a_guest_without_a_usable_port_backs_off_to_two_seconds() {
    for (service, retries) in [
        (
            Service::PortBlocked,
            &["0.75 2.75: refresh g2, port check g2"][..],
        ),
        (Service::Refuses, &["2: refresh g2", "4: refresh g2, ping g2"]),
    ] {
        let mut net = new_guest(&[gateway(2)]);
        net.peer("g2").service = service;
        net.use_gateway(2);
        net.skip(60);
        net.expect(4, retries);

        net.peer("g2").service = Service::Allocates;
        net.expect_within(2, "announces g2");
    }
}

#[test]
fn a_guest_starts_no_push_pull_through_a_silent_gateway_with_many_guests() {
    // Each row has the number of peers, their host, and their tags.
    let as_guest = &[(crate::wire::GUEST, "1")][..];
    for (count, host, tags, is_dialled) in [
        (8, 2, as_guest, true),
        (9, 2, as_guest, false),
        (9, 3, as_guest, true),
        (9, 2, &[], true),
    ] {
        let mut net = guest_of_g2(&[gateway(2)]);
        for port in 1..=count {
            let at = SocketAddr::new(addr(host).ip(), port);
            net.node.add_member(&member_at(&format!("peer{port}"), at, tags));
        }
        net.node.set_state("g2", State::Left);
        net.peer("g2").is_up = false;

        net.skip(2);
        assert_eq!(net.last_push_pull.is_some(), is_dialled, "{count} at {host}");
    }
}

#[test]
fn a_guest_of_a_crowded_gateway_still_starts_push_pulls_with_servers() {
    let mut net = guest_of_g2(&[gateway(2)]);
    for port in 1..=9 {
        net.node.add_member(&guest(&format!("peer{port}"), 2, port));
    }
    net.peer("g2").sends_pings = false;

    net.expect_within(120, "push/pull NoGateway");
}

#[test]
fn a_tunnel_causes_a_push_pull_only_when_the_gateway_first_answers_over_it() {
    let mut net = guest_of_g2(&[gateway(2)]);
    net.blocks_udp = true;
    net.peer("g2").service = Service::Off;
    net.expect_no(3, "TunnelOpened");
    let gateway_and_tunnel = with_via(&mut net, |via, _| via.active_gateway());
    assert_eq!(gateway_and_tunnel, Some((addr(2), true)));

    net.peer("g2").service = Service::Allocates;
    net.expect_within(10, "TunnelOpened");
    net.expect_no(30, "TunnelOpened");
}
