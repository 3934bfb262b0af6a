//! The node as a guest: its first port, refreshes, failover, tunnels and relayed streams.
//!
//! See [`crate::swim::path`] for the terms, and [`super::timeline`] for the events.

use std::net::SocketAddr;
use std::time::Duration;

use super::network::{Network, Service};
use crate::swim::delegate::StreamId;
use crate::swim::encoded;
use crate::swim::members::{Record, State};
use crate::swim::path::guest::GuestAllocations;
use crate::swim::test_node::*;
use crate::swim::{Context, Swim};
use crate::wire::ext::{GuestMessage, Parcel};
use crate::wire::message::Ping;

/// A node that needs a gateway, and has not been told of any.
fn new_guest(peers: &[Record]) -> Network {
    let mut net = Network::new(peers);
    net.traces_gateways = true;
    net.node.with(|swim, cx| swim.address_mut().use_gateway(cx, None));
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

fn with_via<T>(net: &mut Network, call: impl FnOnce(&mut GuestAllocations, &mut Context<'_>) -> T) -> T {
    net.node
        .with(|swim: &mut Swim, cx| call(swim.address_mut().gateway_client_mut().unwrap(), cx))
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
    net.expect_timeline(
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
    net.expect_count(7, "refresh g2", 5)
        .and("refresh g3")
        .and_no("announces");
}

#[test]
fn a_guest_backs_off_from_a_silent_gateway_until_its_network_changes() {
    let mut net = new_guest(&[gateway(2)]);
    net.peer("g2").is_up = false;

    net.use_gateway(2);
    net.expect_timeline(
        40,
        &[
            "0: [NoPort untested silent], refresh g2",
            "0.25 0.5 1 2 4 8 16 26 36: refresh g2, ping g2",
        ],
    );

    with_via(&mut net, |via, cx| via.refresh_now(cx));
    net.expect_count(1, "refresh g2", 3);
}

#[test]
fn a_host_that_acks_pings_but_is_no_gateway_gets_no_tunnel() {
    let mut net = new_guest(&[gateway(2)]);
    net.peer("g2").service = Service::Off;

    net.use_gateway(2);
    net.expect_count(20, "ping g2", 1).and_no("tunnel");
}

#[test]
fn a_guest_waits_up_to_a_second_for_its_preferred_gateway() {
    let peers = [gateway(2), gateway(3)];
    let mut net = new_guest(&peers);
    offer(&mut net, &[2, 3]);
    net.expect_in_order(1, &["announces g2", "[relayed with spare g3]"]);

    let mut net = new_guest(&peers);
    net.peer("g2").is_up = false;
    offer(&mut net, &[2, 3]);
    net.expect_within(0, "port check g3").and_no("announces");
    net.expect_within(1, "announces g3");

    let mut net = new_guest(&peers);
    net.peer("g2").service = Service::Refuses;
    offer(&mut net, &[2, 3]);
    net.expect_within(0, "announces g3");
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

    refused_by_two(&[2, 3, 4])
        .expect_in_order(1, &["refresh g2", "refresh g3", "refresh g4", "announces g4"]);
    refused_by_two(&[2, 3])
        .expect_count(1, "refresh g3", 2)
        .and_no("announces");
}

#[test]
fn a_guest_drops_only_the_gateways_missing_from_a_new_list() {
    let mut net = new_guest(&[2, 3, 4, 5].map(gateway));
    net.for_all_peers(|peer| peer.is_up = false);
    offer(&mut net, &[2, 3]);
    net.skip(0);

    offer(&mut net, &[3, 2]);
    net.expect_quiet(0);

    offer(&mut net, &[4, 5]);
    net.expect_within(0, "refresh g4").and("refresh g5");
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
    net.expect_timeline(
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
    net.expect_within(4, "refresh g3").and_no("announces");

    net.for_all_peers(|peer| peer.is_up = true);
    net.expect_within(4, "[relayed with spare g3]")
        .and_no("announces");
}

#[test]
fn a_guest_with_a_spare_fails_over_as_soon_as_its_gateway_shuts_down() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.peer("g2").service = Service::ShutsDown;
    net.expect_count(2, "refresh g2", 1).and("announces g3");

    let mut net = guest_of_g2(&[gateway(2)]);
    net.peer("g2").service = Service::ShutsDown;
    net.expect_within(2, "push/pull NoGateway").and_no("announces");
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
    net.expect_in_order(14, &["refresh g3", "[relayed]"]);
    net.expect_no(14, "refresh 10.0.0.4");
    net.expect_within(2, "refresh 10.0.0.4");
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
    net.expect_count(15, "refresh g2", 2)
        .and_no("refresh g3")
        .and_no("refresh g4")
        .and_no("refresh n5");

    // Without its gateway, the node may be wrong about the failure of "g3".
    net.peer("g2").is_up = false;
    net.expect_in_order(3, &["[relayed with spare g3]", "announces g3"])
        .and_no("refresh g4");
}

#[test]
fn a_guest_without_any_working_gateway_starts_a_push_pull_with_a_member() {
    let mut net = guest_of_g2(&[gateway(2), member(5)]);
    net.node.set_state("g2", State::Left);

    net.peer("g2").is_up = false;
    net.expect_within(4, "push/pull NoGateway");
    assert_eq!(net.last_push_pull, Some(addr(5)));
}

/// It also refreshes the active allocation at once, and keeps a spare that a later list still has.
#[test]
fn a_guest_picks_a_spare_gateway_from_a_new_gateway_list() {
    let mut net = guest_of_g2(&[gateway(2)]);

    offer(&mut net, &[2, 3]);
    net.expect_within(0, "refresh 10.0.0.3").and("refresh g2");

    offer(&mut net, &[4, 3]);
    net.expect_within(1, "refresh 10.0.0.3")
        .and_no("refresh 10.0.0.4");
}

#[test]
fn a_configured_gateway_that_resolves_late_becomes_the_spare() {
    let mut net = new_guest(&[gateway(2), gateway(3), gateway(4)]);
    offer(&mut net, &[2]);
    net.skip(0);

    net.use_gateway(2);
    net.expect_quiet(0);

    net.use_gateway(3);
    net.expect_within(0, "[relayed with spare g3]")
        .and_no("announces");

    net.use_gateway(3);
    net.expect_quiet(0);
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
            .address()
            .gateway_client()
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
    net.expect_in_order(1, &["tunnel g2", "announces g2"])
        .and_no("TunnelOpened");
    net.expect_in_order(11, &["tunnel g3", "[relayed with spare g3]", "UDP refresh g2"]);

    net.blocks_udp = false;
    net.expect_within(10, "UDP refresh g2").and("UDP refresh g3");
    net.expect_within(20, "refresh g2").and_no("UDP refresh");
}

#[test]
fn a_guest_retries_soon_after_its_tunnel_has_closed() {
    let mut net = new_guest(&[gateway(2)]);
    net.blocks_udp = true;
    net.use_gateway(2);
    net.skip(3);

    net.node.with(|swim, cx| swim.set_tunnel_open(cx, addr(2), false));
    net.expect_within(1, "refresh g2");
}

#[test]
fn a_guest_accepts_member_traffic_only_through_its_active_gateway() {
    let mut net = new_guest(&[gateway(2), gateway(3)]);
    net.peer("g3").service = Service::PortBlocked;
    offer(&mut net, &[2, 3]);
    net.skip(0);

    let own_public_address = socket("192.0.2.1:40000");
    #[derive(Debug)]
    struct Case {
        gateway: u8,
        source: SocketAddr,
        is_accepted: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { gateway: 2, source: addr(9), is_accepted: true },
        Case { gateway: 3, source: addr(9), is_accepted: false },
        Case { gateway: 3, source: own_public_address, is_accepted: true },
        Case { gateway: 3, source: socket("10.0.0.3:17000"), is_accepted: true },
        Case { gateway: 4, source: own_public_address, is_accepted: false },
    ];

    for case in cases {
        let accepts = with_via(&mut net, |via, cx| {
            via.note_passed(cx.now, addr(case.gateway), case.source)
        });
        assert_eq!(accepts, case.is_accepted, "{case:?}");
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
        assert_eq!(net.node.env.sent, refreshed);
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

    let (stream, ack) = node.env.replies.remove(0);
    let (_, to, plain) = node
        .swim
        .relayed_stream_reply(&mut node.env.shared, stream, &ack)
        .unwrap();
    let expected = Parcel {
        id: 7,
        message: &ack,
        ..Parcel::default()
    };
    assert_eq!(
        (to, plain),
        (addr(2), guest_stream(&GuestMessage::Parcel(expected)))
    );
    assert_eq!(
        node.swim
            .relayed_stream_reply(&mut node.env.shared, StreamId(7), &ack),
        None
    );
}

/// It also refreshes the allocations at both gateways at once.
#[test]
fn a_network_change_restarts_the_countdown_to_gateway_failover() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    with_via(&mut net, |via, cx| via.refresh_now(cx));
    net.expect_within(0, "refresh g2").and("refresh g3");

    net.peer("g2").is_up = false;
    net.node.wait_ms(1250);
    net.skip(0);
    net.node.wait_ms(250);
    net.skip(0);

    with_via(&mut net, |via, cx| via.refresh_now(cx));
    net.expect_count(1, "refresh g2", 3).and("announces g3");
}

#[test]
fn failover_to_a_recovered_spare_gateway_needs_three_answered_refreshes() {
    let mut net = guest_of_g2(&[gateway(2), gateway(3)]);
    net.for_all_peers(|peer| peer.is_up = false);
    net.skip(2);

    net.peer("g3").is_up = true;
    net.expect_count(1, "refresh g3", 3).and("announces g3");
}

/// The gateways at which the node has or requests a port, the active one first.
fn gateways(net: &Network) -> Vec<SocketAddr> {
    let carriers = net.node.swim.address().gateway_client().unwrap().carriers();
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
    for service in [Service::PortBlocked, Service::Refuses] {
        let mut net = new_guest(&[gateway(2)]);
        net.peer("g2").service = service;
        net.use_gateway(2);
        net.skip(60);
        net.expect_count(4, "refresh g2", 2);

        net.peer("g2").service = Service::Allocates;
        net.expect_within(2, "announces g2");
    }
}

#[test]
fn a_guest_starts_no_push_pull_through_a_silent_gateway_with_many_guests() {
    let as_guest = &[(crate::wire::GUEST, "1")][..];
    #[derive(Debug)]
    struct Case<'a> {
        peers: u16,
        host: u8,
        tags: &'a [(&'a str, &'a str)],
        is_dialled: bool,
    }
    #[rustfmt::skip]
    let cases = [
        Case { peers: 8, host: 2, tags: as_guest, is_dialled: true },
        Case { peers: 9, host: 2, tags: as_guest, is_dialled: false },
        Case { peers: 9, host: 3, tags: as_guest, is_dialled: true },
        Case { peers: 9, host: 2, tags: &[], is_dialled: true },
    ];

    for case in cases {
        let mut net = guest_of_g2(&[gateway(2)]);
        for port in 1..=case.peers {
            let at = SocketAddr::new(addr(case.host).ip(), port);
            net.node
                .add_member(&member_at(&format!("peer{port}"), at, case.tags));
        }
        net.node.set_state("g2", State::Left);
        net.peer("g2").is_up = false;

        net.skip(2);
        assert_eq!(net.last_push_pull.is_some(), case.is_dialled, "{case:?}");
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
