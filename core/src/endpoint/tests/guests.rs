//! Gateways (relays) and their guests (hosts behind NAT): ports, TCP tunnels and relayed streams.

use std::assert_matches;

use super::network::host_at;
use super::*;
use crate::node::LocalAddress;
use crate::serf::MemberStatus;
use crate::wire::GUEST;

#[test]
fn a_relay_forgets_a_tunnel_that_the_peer_has_closed() {
    let (mut gateway, id) = gateway_with_guest();
    gateway.handle_link(at(0), LinkEvent::TunnelClosed(id));
    // The same address now asks for a port by UDP.
    gateway.handle_datagram(at(0), Link::Gossip, addr(5), &mut port_request(KEY, 0));
    assert_matches!(outputs(&mut gateway)[..], [Output::Transmit { .. }]);
    gateway.handle_timeout(at(100));
    assert!(
        !outputs(&mut gateway)
            .iter()
            .any(|output| matches!(output, Output::CloseTunnel(_)))
    );
}

#[test]
fn a_relay_rejects_a_tunnelled_packet_encrypted_with_another_key() {
    let (mut gateway, id) = gateway_with_guest();
    gateway.handle_tunnel(at(0), id, &frame(Some(addr(1)), &port_request(OTHER_KEY, 0)));
    assert_matches!(outputs(&mut gateway)[..], [Output::Rejected { .. }]);
}

/// Passes a key query to the guest's port, on stream 1.
fn send_key_query_to_guest(gateway: &mut Endpoint) {
    let mut plain = Vec::new();
    StreamMessage::User(&key_query()).encode(&mut plain);
    let request = assemble(
        gateway.framing().request(),
        envelope(KEY).close_request(nonce, plain).unwrap(),
    );
    gateway.handle_stream(at(0), Link::GuestPort(GUEST_PORT), addr(3), StreamId(1), request);
}

/// The gateway would encrypt the query with a key that its sender may not have.
#[test]
fn a_relay_forwards_no_key_query_while_it_replaces_a_stolen_key() {
    let calls_guest = |gateway: &mut Endpoint| {
        outputs(gateway)
            .iter()
            .any(|output| matches!(output, Output::WriteTunnel { .. }))
    };
    for is_held in [false, true] {
        let (mut gateway, _) = gateway_with_guest();
        send_key_query_to_guest(&mut gateway);
        assert!(calls_guest(&mut gateway));
        if is_held {
            gateway.change_keyring(|keys| *keys = Some(holding_ring()));
        }
        gateway.handle_timeout(at(1));
        assert_eq!(calls_guest(&mut gateway), !is_held, "the first call is repeated");
        send_key_query_to_guest(&mut gateway);
        assert_eq!(calls_guest(&mut gateway), !is_held);
    }
}

#[test]
fn a_host_behind_nat_moves_away_from_a_draining_or_leaving_relay() {
    let limits = GatewayLimits {
        ports: GUEST_PORT..=GUEST_PORT,
        rate: 1 << 20,
    };
    for (is_draining, leaves, expected) in [(false, false, 1), (true, false, 2), (false, true, 2)] {
        let mut network = Network::new([
            gateway_config().with_draining(is_draining),
            config(2).with_nat_mode(NatMode::Gateway(limits.clone())),
            config(3).with_nat_mode(NatMode::Guest(Some(addr(1)))),
        ])
        .joined();

        network.run(30_000);
        if leaves {
            network.command(1, Command::Leave);
            network.run(50);
        }

        assert_eq!(
            host_at(network.host(3).node().address()),
            expected,
            "{is_draining} {leaves}"
        );
    }
}

#[test]
fn a_host_behind_nat_announces_a_new_local_address_unless_it_has_left() {
    let local = |subnet| vec![LocalAddress::new([10, 0, subnet, 2].into(), "eth0").routed(true)];
    for has_left in [false, true] {
        let guest = config(2)
            .with_nat_mode(NatMode::Guest(Some(addr(1))))
            .with_addresses(Addresses::Local(local(0)));
        let mut network = Network::new([gateway_config(), guest]).joined();
        if has_left {
            network.command(2, Command::Leave);
        }

        let now = network.now;
        network.host(2).handle_addresses(now, local(1));
        network.run(30_000);

        for host in [1, 2] {
            let members = network.host(host).node().members();
            let guest = members.iter().find(|member| &*member.name == "n2").unwrap();
            let expected = if has_left { "10.0.0.2:" } else { "10.0.1.2:" };
            assert!(guest.tags[GUEST].starts_with(expected), "{guest:?}");
            assert_eq!(guest.status == MemberStatus::Left, has_left);
        }
    }
}
