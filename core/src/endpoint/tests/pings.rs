//! Diagnostic pings from host 1.

use std::assert_matches;

use super::network::{Datagram, DialFilter, STEP, host_at};
use super::*;
use crate::node::Failure;
use crate::serf::Tags;
use crate::wire::message::Ack;

const ROUND_TRIP: Option<Duration> = Some(STEP.saturating_mul(2));

fn three_members() -> Network {
    Network::new([1, 2, 3].map(config_without_probes)).joined()
}

fn member(name: &str) -> PingTarget {
    PingTarget::Member(name.to_owned())
}

/// Runs a ping to its end. Returns the report, and the time that it has taken in milliseconds.
fn ping(network: &mut Network, target: &PingTarget) -> (PingReport, u128) {
    let started = network.now;
    let id = network.host(1).ping(started, target).unwrap();
    for _ in 0..1000 {
        network.run(10);
        for (_, output) in std::mem::take(&mut network.outputs) {
            if let Output::Pinged { id: ended, report } = output {
                assert_eq!(ended, id);
                return (*report, network.now.since(started).as_millis());
            }
        }
    }
    panic!("the ping never ends");
}

fn is_between(datagram: &Datagram, from: u8, to: u8) -> bool {
    host_at(datagram.from) == from && host_at(datagram.to) == to
}

fn count_sent(network: &Network, from: u8, to: u8) -> usize {
    network
        .sent
        .iter()
        .filter(|datagram| is_between(datagram, from, to))
        .count()
}

#[test]
fn a_healthy_member_answers_every_kind_of_ping() {
    let mut network = three_members();
    let expected = PingReport {
        name: Some("n2".into()),
        to: addr(2),
        route: Route::Direct,
        is_tunnelled: false,
        has_label: false,
        is_encrypted: true,
        udp: ROUND_TRIP,
        full_udp: ROUND_TRIP,
        full_size: 1400,
        tcp: TcpResult::Answered(Duration::ZERO),
        through: None,
        unreached: None,
        sent: 20,
        answered: 20,
        has_padded_tcp_stalled: false,
    };

    for target in [member("n2"), PingTarget::Address(addr(2))] {
        network.sent.clear();
        assert_eq!(ping(&mut network, &target), (expected.clone(), 420));
        assert_eq!((count_sent(&network, 1, 2), count_sent(&network, 1, 3)), (21, 0));
    }
}

/// The report comes a second after the last datagram. Without an ack for the full-size one, the series also starts a
/// second late.
#[test]
fn a_ping_report_shows_the_loss_of_small_and_full_size_datagrams_separately() {
    let only_small: fn(&mut Datagram) -> bool = |datagram| datagram.bytes.len() < 1400;
    let only_full: fn(&mut Datagram) -> bool =
        |datagram| !is_between(datagram, 1, 2) || datagram.bytes.len() == 1400;
    for (filter, full_udp, answered, expected_millis) in
        [(only_small, None, 20, 2400), (only_full, ROUND_TRIP, 0, 1420)]
    {
        let mut network = three_members();
        network.filter = filter;
        let (report, millis) = ping(&mut network, &member("n2"));
        assert_eq!((report.udp, report.full_udp), (ROUND_TRIP, full_udp));
        assert_eq!(
            (report.sent, report.answered, millis),
            (20, answered, expected_millis)
        );
    }
}

fn is_full_size(datagram: &Datagram) -> bool {
    datagram.bytes.len() == 1400
}

/// Starts a ping whose full-size datagrams do not arrive by themselves.
fn ping_without_full_size_datagrams() -> Network {
    let mut network = three_members();
    network.filter = |datagram| !is_full_size(datagram);
    let now = network.now;
    network.host(1).ping(now, &member("n2")).unwrap();
    network
}

fn deliver_first_full_size_datagram(network: &mut Network) {
    let datagram = network.sent.iter().find(|datagram| is_full_size(datagram));
    let mut bytes = datagram.unwrap().bytes.clone();
    let now = network.now;
    network
        .host(2)
        .handle_datagram(now, Link::Gossip, addr(1), &mut bytes);
}

#[test]
fn the_loss_series_waits_for_the_ack_of_a_slow_full_size_datagram_and_no_longer() {
    let mut network = ping_without_full_size_datagrams();
    network.run(300);
    deliver_first_full_size_datagram(&mut network);
    network.run(500);

    let [(1, Output::Pinged { report, .. })] = &network.outputs[..] else {
        panic!("{:?}", network.outputs);
    };
    assert_eq!((report.answered, report.full_udp.is_some()), (20, true));
    let full_size = network.sent.iter().filter(|datagram| is_full_size(datagram));
    assert_eq!(full_size.count(), 1);
}

#[test]
fn a_full_size_ack_after_the_loss_series_does_not_shorten_the_wait_for_other_acks() {
    let mut network = ping_without_full_size_datagrams();
    network.run(1300);
    network.filter = |datagram| !is_between(datagram, 1, 2);
    network.run(200);
    deliver_first_full_size_datagram(&mut network);

    network.run(800);
    assert!(network.outputs.is_empty(), "{:?}", network.outputs);
    network.run(200);
    assert_matches!(network.outputs[..], [(1, Output::Pinged { .. })]);
}

/// Lets small dials pass, and fails those that fill a segment.
fn fail_large_dial(bytes: &[u8], cause: Cause) -> Option<Cause> {
    (bytes.len() > 1460).then_some(cause)
}

#[test]
fn only_a_padded_tcp_ping_that_connects_and_times_out_at_either_end_is_reported() {
    let cases: [(DialFilter, u64, bool); 7] = [
        (|bytes| fail_large_dial(bytes, Cause::Stalled), 0, true),
        (|bytes| fail_large_dial(bytes, Cause::Closed), 1000, true),
        (|bytes| fail_large_dial(bytes, Cause::Reset), 1000, true),
        (|bytes| fail_large_dial(bytes, Cause::Closed), 400, false),
        (|bytes| fail_large_dial(bytes, Cause::Reset), 0, false),
        (|bytes| fail_large_dial(bytes, Cause::Unanswered), 1000, false),
        (|_| None, 0, false),
    ];
    let mut network = three_members();
    for (row, (dial_filter, delay_ms, has_stalled)) in cases.into_iter().enumerate() {
        network.dial_filter = dial_filter;
        network.dial_failure_delay = Duration::from_millis(delay_ms);
        let (report, _) = ping(&mut network, &member("n2"));
        assert_eq!(
            (report.has_padded_tcp_stalled, report.tcp),
            (has_stalled, TcpResult::Answered(Duration::ZERO)),
            "row {row}"
        );
    }
}

#[test]
fn no_padded_tcp_ping_follows_another_fault() {
    let mut network = three_members();
    network.dial_filter = |_| Some(Cause::Stalled);
    let (report, _) = ping(&mut network, &member("n2"));
    assert_eq!(
        (report.tcp, report.has_padded_tcp_stalled),
        (TcpResult::Failed(Cause::Stalled), false)
    );

    network.dial_filter = |bytes| fail_large_dial(bytes, Cause::Stalled);
    network.filter = |datagram| datagram.bytes.len() < 1400;
    let (report, _) = ping(&mut network, &member("n2"));
    assert_eq!((report.full_udp, report.has_padded_tcp_stalled), (None, false));
}

#[test]
fn the_padded_tcp_ping_is_sent_unless_packet_loss_is_reported() {
    for (lost, has_loss) in [(1, false), (2, true)] {
        let mut network = three_members();
        network.dial_filter = |bytes| fail_large_dial(bytes, Cause::Stalled);
        let now = network.now;
        network.host(1).ping(now, &member("n2")).unwrap();
        network.run(100);
        // A small datagram leaves every 20 ms.
        network.filter = |datagram| !is_between(datagram, 1, 2);
        network.run(20 * u64::from(lost));
        network.filter = |_| true;
        network.run(2000);

        let [(1, Output::Pinged { report, .. })] = &network.outputs[..] else {
            panic!("{:?}", network.outputs);
        };
        assert_eq!(
            (
                report.answered,
                report.has_packet_loss(),
                report.has_padded_tcp_stalled
            ),
            (20 - lost, has_loss, !has_loss)
        );
    }
}

#[test]
fn exactly_one_indirect_ping_request_is_sent_if_the_direct_path_is_blocked() {
    let mut network = three_members();
    network.filter = |datagram| !is_between(datagram, 1, 2);
    let (report, millis) = ping(&mut network, &member("n2"));
    assert_eq!(
        (report.udp, report.through, report.unreached),
        (None, Some("n3".into()), None)
    );
    assert_eq!((report.sent, report.answered, millis), (3, 0, 3000));
    // Each round has two datagrams, and each after the first also one without a source address.
    assert_eq!([1, 2, 3].map(|to| count_sent(&network, 1, to)), [0, 8, 1]);
}

#[test]
fn a_late_direct_ack_takes_precedence_over_an_indirect_ack_in_the_ping_report() {
    let mut network = three_members();
    network.filter = |datagram| !is_between(datagram, 1, 2);
    let now = network.now;
    network.host(1).ping(now, &member("n2")).unwrap();
    network.run(1500);
    network.filter = |_| true;
    network.run(3000);
    let [(1, Output::Pinged { report, .. })] = &network.outputs[..] else {
        panic!("{:?}", network.outputs);
    };
    assert_eq!(
        (report.udp, &report.through, report.unreached),
        (ROUND_TRIP, &None, None)
    );
    assert_eq!((report.sent, report.answered), (20, 18));
}

#[test]
fn a_ping_report_shows_that_the_local_advertised_address_is_unreachable() {
    let mut network = three_members();
    network.filter = |datagram| {
        if datagram.from == addr(1) {
            datagram.from = ([172, 16, 0, 1], 7946).into();
        }
        datagram.to != addr(1)
    };
    let (report, _) = ping(&mut network, &member("n2"));
    assert_eq!(
        (report.udp, report.through, report.unreached),
        (None, None, Some(addr(1)))
    );
}

#[test]
fn no_indirect_ping_is_sent_to_the_local_host_or_to_a_member_that_has_left() {
    for name in ["n1", "n2"] {
        let mut network = three_members();
        network.command(2, Command::Leave);
        network.run(10_000);
        network.sent.clear();
        network.filter = |_| false;
        let (report, _) = ping(&mut network, &member(name));
        assert_eq!(report.name, Some(name.into()));
        assert_eq!(network.sent.len(), 6, "{name}");
        assert_eq!(ping(&mut network, &PingTarget::Address(addr(2))).0.name, None);
    }
}

#[test]
fn pinging_a_host_of_another_cluster_causes_no_join() {
    let mut network = Network::new([1, 2].map(config));
    let (report, _) = ping(&mut network, &PingTarget::Address(addr(2)));
    assert_eq!((report.name, report.answered), (None, 20));
    network.run(5000);
    assert_eq!([1, 2].map(|host| network.host(host).node().known()), [1, 1]);
}

#[test]
fn gossip_piggybacked_on_a_non_members_ack_is_dropped_for_five_minutes() {
    for (seconds, is_dropped) in [(0, true), (300, true), (301, false)] {
        let mut endpoint = start(config(1));
        endpoint.ping(at(0), &PingTarget::Address(addr(2))).unwrap();
        let mut packet = ack_with_gossip(first_ping_number(&mut endpoint));
        endpoint.handle_datagram(at(seconds), Link::Gossip, addr(2), &mut packet);
        assert_eq!(endpoint.node().known() == 1, is_dropped, "{seconds}");
    }
}

#[test]
fn gossip_piggybacked_on_a_members_ack_is_handled() {
    let mut network = Network::new([
        config_without_probes(1),
        config_without_probes(2),
        config_without_probes(3),
    ]);
    network.join(3, 1);
    network.run(10_000);
    let now = network.now;
    let endpoint = network.host(1);
    endpoint.ping(now, &member("n3")).unwrap();
    let mut packet = ack_with_gossip(first_ping_number(endpoint));
    endpoint.handle_datagram(now, Link::Gossip, addr(3), &mut packet);
    assert_eq!(endpoint.node().known(), 3);
}

/// The sequence number of the first ping that an endpoint sends by UDP.
fn first_ping_number(endpoint: &mut Endpoint) -> u32 {
    for output in outputs(endpoint) {
        if let Output::Transmit { mut bytes, .. } = output {
            let plain = envelope(KEY).open_datagram(addr(1), &mut bytes).unwrap();
            if let [Message::Ping(ping)] =
                &decode_datagram(plain, &mut Scratch::default()).unwrap().messages[..]
            {
                return ping.seq_no;
            }
        }
    }
    panic!("no ping");
}

/// An ack that carries the message that host 2 is alive.
fn ack_with_gossip(seq_no: u32) -> Vec<u8> {
    let mut ack = Vec::new();
    Message::Ack(Ack {
        seq_no,
        ..Ack::default()
    })
    .encode(&mut ack);
    compound(&[&ack, &alive_message()])
}

#[test]
fn a_ping_report_waits_for_the_tcp_result() {
    let mut error = Vec::new();
    StreamMessage::Err("no").encode(&mut error);
    let error = envelope(KEY).close_reply(nonce, error).unwrap();
    let error = assemble(start(config(1)).framing().reply(), error).unwrap();

    for (reply, expected) in [
        (Ok(Some(error)), TcpResult::Rejected),
        (Ok(None), TcpResult::Failed(Cause::Closed)),
        (
            Err(Failure::protocol("junk".to_owned())),
            TcpResult::Failed(Cause::Protocol),
        ),
    ] {
        let mut endpoint = start(config(1));
        endpoint.ping(at(0), &PingTarget::Address(addr(2))).unwrap();
        let Output::Dial { id, to, .. } = outputs(&mut endpoint).remove(0) else {
            panic!("no dial");
        };

        for second in 1..10 {
            endpoint.handle_timeout(at(second));
        }
        assert!(
            outputs(&mut endpoint)
                .iter()
                .all(|output| matches!(output, Output::Transmit { .. }))
        );

        endpoint.handle_dialled(at(10), id, to, reply);
        assert_matches!(&outputs(&mut endpoint)[..], [Output::Pinged { report, .. }] if report.tcp == expected
        );
    }
}

#[test]
fn the_number_of_running_pings_is_limited() {
    let mut endpoint = start(config(1));
    let target = PingTarget::Address(addr(2));
    let ids: BTreeSet<PingId> = (0..256).map(|_| endpoint.ping(at(0), &target).unwrap()).collect();
    assert_eq!(ids.len(), 256);
    assert_eq!(endpoint.ping(at(0), &target), Err(PingError::Busy));
}

#[test]
fn a_member_whose_name_leaves_no_room_for_padding_answers_small_pings() {
    let lan = Profile::builtin("lan").unwrap();
    let name = "n".repeat(100);
    let long = Config::new(NodeConfig::new(&name, addr(2), lan, 1)).with_keyring(ring(KEY));
    let mut network = Network::new([config(1), long]).joined();
    assert_eq!(ping(&mut network, &member(&name)).0.answered, 20);
}

#[test]
fn a_member_of_the_same_site_is_pinged_at_its_private_address() {
    let inside = |host| SocketAddr::from(([192, 168, 0, host], 7946));
    let in_site = |host| {
        let lan = Profile::builtin("lan").unwrap();
        let node = NodeConfig {
            tags: Tags::from([("dc".to_owned(), "east".to_owned())]),
            ..NodeConfig::new(&format!("n{host}"), addr(host), lan, 1)
        };
        Config::new(node)
            .with_keyring(ring(KEY))
            .with_inside_address(inside(host), "dc")
    };
    let mut network = Network::new([1, 2].map(in_site)).joined();
    let (report, _) = ping(&mut network, &member("n2"));
    assert_eq!((report.route, report.to), (Route::Inside, inside(2)));
    assert_eq!(network.host(1).node().nearby(), [("n2".into(), inside(2))].into());

    // Without hairpinning, local programs need the inside address of their own host, too.
    let mut network = Network::new([1, 2].map(in_site));
    network.filter = |datagram| {
        if datagram.from == addr(1) && datagram.to == SocketAddr::from(([192, 168, 0, 1], 7946)) {
            datagram.from = datagram.to;
            return true;
        }
        datagram.from != datagram.to
    };
    let both = [("n1".into(), inside(1)), ("n2".into(), inside(2))];
    assert_eq!(network.joined().host(1).node().nearby(), both.into());
}

#[test]
fn a_host_behind_nat_is_pinged_at_its_relay_port() {
    let gateway = |host| {
        let limits = GatewayLimits {
            ports: GUEST_PORT..=GUEST_PORT,
            rate: 1 << 20,
        };
        config(host).with_nat_mode(NatMode::Gateway(limits))
    };
    for in_use in [1, 2] {
        let guest = config(3).with_nat_mode(NatMode::Guest(Some(addr(in_use))));
        let mut network = Network::new([gateway(1), gateway(2), guest]).joined();
        let (report, _) = ping(&mut network, &member("n3"));
        assert_eq!(report.route, Route::Gateway(Some(format!("n{in_use}").into())));
        assert_eq!(report.to, SocketAddr::new(addr(in_use).ip(), GUEST_PORT));
        assert_eq!((report.answered, report.has_padded_tcp_stalled), (20, false));
    }
}

#[test]
fn a_ping_on_wan_waits_for_round_trips_of_four_seconds() {
    let config = || {
        Config::new(NodeConfig::new(
            "n1",
            addr(1),
            Profile::builtin("wan").unwrap(),
            1,
        ))
    };
    let target = PingTarget::Address(addr(2));

    let mut endpoint = start(config());
    endpoint.ping(Time::ZERO, &target).unwrap();
    let is_patient =
        |output: &Output| matches!(output, Output::Dial { timeout, .. } if timeout.as_secs() > 8);
    assert!(outputs(&mut endpoint).iter().any(is_patient));

    let mut network = Network::new([config(), config_without_probes(2)]);
    network.filter = |_| false;
    assert_eq!(ping(&mut network, &target).1, 5000);
}
