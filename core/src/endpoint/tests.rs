//! Tests of the endpoint, at the level of packets.
//!
//! See [`crate::endpoint`] for the terms *gateway* and *guest*.

mod guests;
mod keys;
mod lockout;
mod network;
mod pings;
mod recovery;

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_keys::Keyring;

use super::*;
use crate::envelope::{Assembly, Mismatch, NonceResult, Received, Sealed, Unreadable};
use crate::node::Effect;
use crate::node::{Cause, GatewayLimits, NodeConfig};
use crate::serf::{Answer, JoinTarget};
use crate::swim::profile::Profile;
use crate::wire::guest::{CARRIER as PREAMBLE, GuestMessage, Visit, put_source};
use crate::wire::{Message, StreamMessage, decode_datagram};
use network::Network;

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const OTHER_KEY: &str = "EBESExQVFhcYGRobHB0eHw==";
const GUEST_PORT: u16 = 17_946;

fn addr(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7946).into()
}

fn at(seconds: u64) -> Time {
    Time::ZERO + Duration::from_secs(seconds)
}

fn nonce() -> NonceResult {
    Ok([1; 12])
}

fn ring(key: &str) -> Keyring {
    Keyring::new(key.parse().unwrap())
}

fn config(host: u8) -> Config {
    let lan = Profile::builtin("lan").unwrap();
    Config::new(NodeConfig::new(&format!("n{host}"), addr(host), lan, 1)).with_keyring(ring(KEY))
}

fn start(config: Config) -> Endpoint {
    let mut endpoint = Endpoint::new(config, Time::ZERO).unwrap();
    outputs(&mut endpoint);
    endpoint
}

/// Drains the endpoint, and returns its network outputs. Requests to listen on a guest port succeed at once.
fn outputs(endpoint: &mut Endpoint) -> Vec<Output> {
    let mut found = Vec::new();
    while let Some(output) = endpoint.poll(nonce) {
        match output {
            Output::Node(_) => {}
            Output::Listen(port) => {
                endpoint.handle_link(endpoint.now, LinkEvent::Listening { port, result: Ok(()) })
            }
            output => found.push(output),
        }
    }
    found
}

fn join(endpoint: &mut Endpoint, to: SocketAddr) {
    let targets = vec![JoinTarget { name: None, addr: to }];
    endpoint.handle_command(
        Time::ZERO,
        CommandId(1),
        Command::Join {
            targets,
            ignore_old: false,
        },
    );
}

fn deliver_request(endpoint: &mut Endpoint, bytes: Vec<u8>) -> bool {
    let framing = endpoint.framing();
    let mut assembly = framing.request();
    assembly.bytes = bytes;
    let request = assembly.advance().transpose().expect("the request is whole");
    endpoint.handle_stream(Time::ZERO, Link::Gossip, addr(9), StreamId(1), request)
}

/// Lets `joiner` join `seed`. Returns the number of contacted members, and the seed's rejections.
fn run_join(joiner: &mut Endpoint, seed: &mut Endpoint) -> (usize, Vec<Rejection>) {
    join(joiner, addr(2));
    let Some(Output::Dial { id, to, bytes, .. }) = outputs(joiner).pop() else {
        panic!("no dial");
    };

    let is_member = deliver_request(seed, bytes);

    let mut rejections = Vec::new();
    for output in outputs(seed) {
        match output {
            Output::Rejected { reason, .. } => rejections.push(reason),
            Output::Reply { bytes, .. } => {
                let mut assembly = joiner.framing().reply();
                assembly.bytes = bytes;
                joiner.handle_dialled(Time::ZERO, id, to, assembly.advance().map_err(Into::into));
            }
            Output::Close(_) => {
                let closed = crate::node::Failure::new(Cause::Closed, "EOF");
                joiner.handle_dialled(Time::ZERO, id, to, Err(closed));
            }
            _ => {}
        }
    }

    assert_eq!(is_member, rejections.is_empty());
    (poll_join_result(joiner, nonce), rejections)
}

fn poll_join_result(endpoint: &mut Endpoint, nonce: fn() -> NonceResult) -> usize {
    let answer = std::iter::from_fn(|| endpoint.poll(nonce)).find_map(|output| match output {
        Output::Node(Effect::Answer {
            answer: Answer::Joined { contacted, .. },
            ..
        }) => Some(contacted),
        _ => None,
    });
    answer.expect("the join has ended")
}

#[test]
fn a_join_succeeds_only_with_the_same_key_and_label() {
    let seed = || start(config(2).with_label("blue"));
    let mut joiner = start(config(1).with_label("blue"));
    assert_matches!(run_join(&mut joiner, &mut seed()), (1, rejections) if rejections.is_empty());
    assert_eq!(joiner.node().known(), 2);

    let mut joiner = start(config(1).with_label("blue").with_keyring(ring(OTHER_KEY)));
    let (contacted, rejections) = run_join(&mut joiner, &mut seed());
    assert_eq!(contacted, 0);
    assert_matches!(
        rejections[..],
        [Rejection::StreamEncryption(Sealed::Mismatch(Mismatch::OtherKey))]
    );
    assert!(joiner.node().mismatch().is_some(), "the seed has said why");

    let (contacted, rejections) = run_join(&mut start(config(1)), &mut seed());
    assert_matches!((contacted, &rejections[..]), (0, [Rejection::StreamFraming(_)]));
}

#[test]
fn a_stream_without_a_reply_is_closed() {
    let mut endpoint = start(config(1));
    let mut plain = Vec::new();
    StreamMessage::User(b"\x63").encode(&mut plain);
    assert!(deliver_request(
        &mut endpoint,
        envelope(KEY).close_request(nonce, plain).unwrap()
    ));
    assert_matches!(outputs(&mut endpoint)[..], [Output::Close(StreamId(1))]);
}

#[test]
fn without_a_nonce_a_join_fails_and_nothing_is_sent() {
    let mut endpoint = start(config(1));
    join(&mut endpoint, addr(2));
    assert_eq!(
        poll_join_result(&mut endpoint, || Err("no randomness".to_owned())),
        0
    );
    assert!(outputs(&mut endpoint).is_empty());
}

#[test]
fn a_new_endpoint_applies_its_label_and_nat_settings() {
    let too_long = Endpoint::new(config(1).with_label([b'x'; 256]), Time::ZERO);
    assert_eq!(too_long.err(), Some(ConfigError::LabelTooLong(256)));
    start(config(1).with_label([b'x'; 255]));
    let endpoint = start(gateway_config().with_inside_address(addr(7), "dc"));
    let members = endpoint.node().members();
    let tags: Vec<&str> = members[0].tags.keys().map(String::as_str).collect();
    assert_eq!(tags, ["fyrd-gateway", "fyrd-inside"]);
    let mut guest = start(config(1).with_nat_mode(NatMode::Guest(None)));
    join(&mut guest, addr(2));
    assert!(outputs(&mut guest).is_empty(), "it has no address to announce");
}

#[test]
fn the_check_refuses_the_same_settings_as_a_new_endpoint() {
    type Change = fn(&mut NodeConfig);
    let cases: [(Change, usize, bool); 5] = [
        (|_| {}, 255, true),
        (|_| {}, 256, false),
        (|node| node.protocol = 9, 0, false),
        (|node| node.profile.udp_buffer_size = 1100, 74, true),
        (|node| node.profile.udp_buffer_size = 1100, 75, false),
    ];
    for (change, label_len, is_valid) in cases {
        let mut node = NodeConfig::new("n1", addr(1), Profile::builtin("lan").unwrap(), 1);
        change(&mut node);
        let config = Config::new(node).with_label("x".repeat(label_len));

        let checked = config.check();
        assert_eq!(checked.is_ok(), is_valid, "{config:?}");
        assert_eq!(checked.err(), Endpoint::new(config, Time::ZERO).err());
    }
}

fn gateway_mode() -> NatMode {
    NatMode::Gateway(GatewayLimits {
        ports: GUEST_PORT..=GUEST_PORT,
        rate: 1 << 20,
    })
}

fn gateway_config() -> Config {
    config(1).with_nat_mode(gateway_mode())
}

fn envelope(key: &str) -> Envelope {
    Envelope::new(Some(ring(key)), Vec::new(), true)
}

/// A guest's request for a port, encrypted.
fn port_request(key: &str, pass: u64) -> Vec<u8> {
    let (mut inner, mut plain) = (Vec::new(), Vec::new());
    Visit {
        node: "laptop",
        pass,
        ..Visit::default()
    }
    .encode(&mut inner);
    Message::User(&inner).encode(&mut plain);
    envelope(key)
        .close_datagram(nonce, &plain, false)
        .unwrap()
        .to_vec()
}

fn frame(forward_to: Option<SocketAddr>, packet: &[u8]) -> Vec<u8> {
    frames::encode(forward_to, packet).unwrap()
}

/// A gateway, and the tunnel of its only guest.
fn gateway_with_guest() -> (Endpoint, TunnelId) {
    let mut gateway = start(gateway_config());
    let id = gateway.accept_tunnel(Time::ZERO, addr(5));
    let first = [&[PREAMBLE][..], &frame(None, &port_request(KEY, 0))].concat();
    assert!(
        !gateway.handle_tunnel(Time::ZERO, id, &first),
        "it has no port yet"
    );

    let Some(Output::WriteTunnel { mut bytes, .. }) = outputs(&mut gateway).pop() else {
        panic!("no answer");
    };
    let plain = envelope(KEY).open_datagram(addr(1), &mut bytes[2..]).unwrap();
    let mut scratch = Scratch::default();
    let [Message::User(answer)] = decode_datagram(plain, &mut scratch).unwrap().messages[..] else {
        panic!("no user message");
    };
    let Some(Ok(GuestMessage::Welcome(answer))) = GuestMessage::decode(answer) else {
        panic!("no answer");
    };

    assert!(gateway.handle_tunnel(Time::ZERO, id, &frame(None, &port_request(KEY, answer.pass))));
    outputs(&mut gateway);
    (gateway, id)
}

/// Runs the endpoint's timers until it closes the tunnel, and returns that time.
fn closed_at(endpoint: &mut Endpoint, id: TunnelId) -> Time {
    loop {
        let is_close = |output: &Output| matches!(output, Output::CloseTunnel(closed) if *closed == id);
        if outputs(endpoint).iter().any(is_close) {
            return endpoint.now;
        }
        let due = endpoint.next_deadline().filter(|due| *due < at(600));
        endpoint.handle_timeout(due.expect("the tunnel is never closed"));
    }
}

#[test]
fn an_inbound_tunnel_gets_a_longer_timeout_with_each_authentication_step() {
    let after_preamble = |bytes: &[u8]| [&[PREAMBLE], bytes].concat();
    for (what, bytes, thirds) in [
        ("no preamble", vec![6], 0),
        (
            "another key",
            after_preamble(&frame(None, &port_request(OTHER_KEY, 0))),
            0,
        ),
        ("an empty frame", after_preamble(&[0, 0]), 0),
        ("silence", after_preamble(&[]), 1),
        ("half a frame", after_preamble(&[255, 255, 1]), 1),
        (
            "a key, but no request for a port",
            after_preamble(&frame(None, &compound(&[]))),
            3,
        ),
        (
            "a key, but no port",
            after_preamble(&frame(None, &port_request(KEY, 0))),
            3,
        ),
    ] {
        let mut gateway = start(gateway_config());
        let id = gateway.accept_tunnel(Time::ZERO, addr(5));
        assert!(!gateway.handle_tunnel(Time::ZERO, id, &bytes), "{what}");
        let timeout = gateway.node().profile().tcp_timeout * thirds / 3;
        assert_eq!(closed_at(&mut gateway, id), Time::ZERO + timeout, "{what}");
    }

    let (mut gateway, id) = gateway_with_guest();
    assert_eq!(closed_at(&mut gateway, id), at(60));
    assert_eq!(gateway.node().guests(at(60)).count(), 0);
}

#[test]
fn a_silent_tunnel_stays_open_for_a_second_unless_the_tcp_timeout_is_shorter() {
    for (tcp_timeout, expected) in [(2000, 1000), (500, 500)] {
        let mut profile = Profile::builtin("lan").unwrap();
        profile.tcp_timeout = Duration::from_millis(tcp_timeout);
        let config = Config::new(NodeConfig::new("n1", addr(1), profile, 1));
        let mut gateway = start(config.with_keyring(ring(KEY)).with_nat_mode(gateway_mode()));
        let id = gateway.accept_tunnel(Time::ZERO, addr(5));
        gateway.handle_tunnel(Time::ZERO, id, &[PREAMBLE]);

        let open_for = closed_at(&mut gateway, id).since(Time::ZERO);
        assert_eq!(open_for, Duration::from_millis(expected), "{tcp_timeout} ms");
    }
}

#[test]
fn a_relay_forwards_only_packets_of_its_cluster() {
    let (mut gateway, id) = gateway_with_guest();
    let port = Link::GuestPort(GUEST_PORT);
    gateway.handle_datagram(Time::ZERO, port, addr(3), &mut port_request(OTHER_KEY, 0));
    assert_matches!(outputs(&mut gateway)[..], [Output::Rejected { .. }]);
    let packet = port_request(KEY, 0);
    gateway.handle_datagram(Time::ZERO, port, addr(3), &mut packet.clone());
    let mut relayed = Vec::new();
    put_source(addr(3), &mut relayed);
    relayed.extend(&packet);
    let expected = (id, frame(None, &relayed));
    assert_matches!(&outputs(&mut gateway)[..], [Output::WriteTunnel { id, bytes }] if (*id, bytes.clone()) == expected
    );
    assert_eq!(gateway.counters().bytes_relayed, packet.len() as u64);

    // In the other direction, a guest reaches members and no other address.
    gateway.handle_tunnel(Time::ZERO, id, &frame(Some(addr(3)), &packet));
    assert!(outputs(&mut gateway).is_empty());
    gateway.handle_tunnel(Time::ZERO, id, &frame(Some(addr(1)), &packet));
    assert_matches!(&outputs(&mut gateway)[..], [Output::Transmit { link, bytes, .. }] if *link == port && *bytes == packet
    );
}

/// TCP and UDP have separate port spaces, so another host behind the guest's NAT can connect from the same
/// address.
#[test]
fn an_unauthenticated_tunnel_does_not_evict_the_relayed_host_at_its_address() {
    let (mut gateway, _) = gateway_with_guest();
    let stranger = gateway.accept_tunnel(Time::ZERO, addr(5));
    let bytes = [&[PREAMBLE][..], &frame(None, &port_request(OTHER_KEY, 0))].concat();
    assert!(!gateway.handle_tunnel(Time::ZERO, stranger, &bytes));
    assert_eq!(closed_at(&mut gateway, stranger), Time::ZERO);
    assert_eq!(gateway.node().guests(Time::ZERO).count(), 1);
}

#[test]
fn a_diagnostic_ping_rejects_addresses_that_are_not_unicast() {
    let mut endpoint = start(config(1));
    for to in [
        "0.0.0.0:1",
        "[::]:1",
        "224.0.0.1:1",
        "[ff02::1]:1",
        "[::ffff:255.255.255.255]:1",
        "10.0.0.2:0",
    ] {
        let started = endpoint.ping(at(0), &PingTarget::Address(to.parse().unwrap()));
        assert_matches!(started, Err(PingError::NotUnicast(_)), "{to}");
    }
    assert!(outputs(&mut endpoint).is_empty());
}

#[test]
fn an_unanswered_diagnostic_ping_sends_three_small_and_three_full_datagrams() {
    let mut endpoint = start(config(1).with_label("blue"));
    endpoint.ping(at(0), &PingTarget::Address(addr(2))).unwrap();
    let mut sizes = Vec::new();
    for second in 0..10 {
        endpoint.handle_timeout(at(second));
        sizes.extend(outputs(&mut endpoint).iter().filter_map(|output| match output {
            Output::Transmit { to, bytes, .. } if *to == addr(2) => Some(bytes.len()),
            _ => None,
        }));
    }
    let full = sizes.iter().filter(|size| **size == 1400).count();
    assert_eq!((sizes.len(), full), (6, 3), "{sizes:?}");
}

/// Reads the whole message of a stream.
fn assemble(mut assembly: Assembly<'_>, bytes: Vec<u8>) -> Result<Received, Unreadable> {
    assembly.bytes = bytes;
    assembly.advance().transpose().expect("the message is whole")
}

/// A host that sends no probes, so that it declares no member failed.
fn config_without_probes(host: u8) -> Config {
    let mut profile = Profile::builtin("lan").unwrap();
    profile.probe_interval = Duration::ZERO;
    Config::new(NodeConfig::new(&format!("n{host}"), addr(host), profile, 1)).with_keyring(ring(KEY))
}

/// Encrypts a datagram with these encoded messages.
fn compound(parts: &[&[u8]]) -> Vec<u8> {
    let mut plain = vec![7, parts.len() as u8];
    plain.extend(parts.iter().flat_map(|part| (part.len() as u16).to_be_bytes()));
    plain.extend(parts.concat());
    envelope(KEY)
        .close_datagram(nonce, &plain, false)
        .unwrap()
        .to_vec()
}

/// The message that host 2 is alive, encoded.
fn alive_message() -> Vec<u8> {
    let mut plain = Vec::new();
    let alive = crate::wire::message::Alive {
        incarnation: 1,
        node: "n2",
        addr: &[10, 0, 0, 2],
        port: 7946,
        meta: &[],
        vsn: &[1, 5, 2, 2, 5, 5],
        reached: true,
    };
    Message::Alive(alive).encode(&mut plain);
    plain
}

/// The malformed part is reported. An empty datagram is ignored, and not even counted.
#[test]
fn the_valid_messages_of_a_partly_malformed_datagram_are_handled() {
    let mut endpoint = start(config(1));
    endpoint.handle_datagram(at(0), Link::Gossip, addr(2), &mut []);
    assert!(outputs(&mut endpoint).is_empty());
    assert_eq!(endpoint.counters(), Counters::default());

    let mut packet = compound(&[&alive_message(), &[0, 0xc1]]);
    endpoint.handle_datagram(at(0), Link::Gossip, addr(2), &mut packet);
    let is_report = |output: &Output| {
        matches!(
            output,
            Output::Rejected {
                reason: Rejection::PartlyMalformed(_),
                ..
            }
        )
    };
    assert!(outputs(&mut endpoint).iter().any(is_report));
    assert_eq!(endpoint.node().known(), 2);
}

#[test]
fn each_stream_gets_either_one_reply_or_one_close() {
    let mut endpoint = start(config(1));
    let messages = [
        StreamMessage::User(b"\x63"),
        StreamMessage::Ping(Default::default()),
    ];

    for (id, message) in (1..).zip(messages) {
        let mut plain = Vec::new();
        message.encode(&mut plain);
        let bytes = envelope(KEY).close_request(nonce, plain).unwrap();
        let request = assemble(endpoint.framing().request(), bytes);
        endpoint.handle_stream(at(0), Link::Gossip, addr(9), StreamId(id), request);
    }

    let found = outputs(&mut endpoint);
    assert_matches!(
        found[..],
        [Output::Reply { id: StreamId(2), .. }, Output::Close(StreamId(1))],
        "{found:?}"
    );
}

/// The time of the last input is the only clock of the work that runs during a poll.
#[test]
fn every_kind_of_input_lets_an_overdue_key_rotation_time_out() {
    use crate::rotation::{self, Plan, Progress, RotationId};

    let inputs: [fn(&mut Endpoint, Time); 11] = [
        |endpoint, now| endpoint.handle_keys(now, rotation::Input::Unsaved),
        |endpoint, now| endpoint.flush_queued_events(now),
        |endpoint, now| endpoint.finish_query(now, (1, 1)),
        |endpoint, now| endpoint.decline_query(now, (1, 1), NoAnswer::Silent, true),
        |endpoint, now| endpoint.handle_addresses(now, Vec::new()),
        |endpoint, now| endpoint.handle_host_keys(now, host_keys::Input::Tickets(Vec::new())),
        |endpoint, now| endpoint.set_encryption_step(now, EncryptionStep::Done),
        |endpoint, now| endpoint.handle_dialled(now, super::recovery::TOKEN_FETCH_ID, addr(2), Ok(None)),
        |endpoint, now| assert!(endpoint.ping(now, &PingTarget::Address(addr(2))).is_ok()),
        |endpoint, now| assert!(!endpoint.handle_tunnel(now, TunnelId(1), &[])),
        |endpoint, now| {
            let request = assemble(endpoint.framing().request(), port_request(KEY, 0));
            endpoint.handle_stream(now, Link::Gossip, addr(2), StreamId(1), request);
        },
    ];
    for (row, input) in inputs.into_iter().enumerate() {
        let mut endpoint = start(config(1).with_key_management());
        // This rotation times out, because its host is not a member.
        let rotation = rotation::Input::Start {
            id: RotationId(std::num::NonZeroU64::MIN),
            plan: Plan::Exclusive {
                key: OTHER_KEY.parse().unwrap(),
                hosts: ["missing".to_owned()].into(),
            },
            timeout: Duration::from_secs(30),
        };
        endpoint.handle_keys(at(0), rotation);
        outputs(&mut endpoint);
        input(&mut endpoint, at(100));
        let is_stop = |output: &Output| {
            matches!(
                output,
                Output::Keys(rotation::Output::Progress {
                    progress: Progress::Stopped(_),
                    ..
                })
            )
        };
        assert!(outputs(&mut endpoint).iter().any(is_stop), "row {row}");
    }
}

/// The query of host 3 for the keys of all members, encoded.
fn key_query() -> Vec<u8> {
    let query = crate::wire::Query {
        ltime: 1,
        id: 1,
        addr: &[10, 0, 0, 3],
        port: 7946,
        source_node: "n3",
        filters: Vec::new(),
        flags: 0,
        relay_factor: 0,
        timeout_ns: 1_000_000_000,
        name: &format!("{}list-keys", crate::serf::INTERNAL_PREFIX),
        payload: &[],
    };
    let mut message = Vec::new();
    crate::wire::SerfMessage::Query(query).encode(&mut message);
    message
}

/// A keyring with [`KEY`] and a held-back key: one that replaces a stolen key, and that other members must
/// not learn from this host.
fn holding_ring() -> Keyring {
    let mut keys = ring(KEY);
    keys.hold(fyrd_keys::Key::from_wire(&[9; 16]).unwrap()).unwrap();
    keys
}

#[test]
fn a_query_sender_is_told_when_all_handlers_finish_without_responding() {
    let mut network = Network::new([1, 2].map(config)).joined();
    let params = crate::serf::QueryParams {
        name: "load".to_owned(),
        ..Default::default()
    };
    network.command(1, Command::Query(params));
    network.run(300);

    let query = network.outputs.iter().find_map(|(_, output)| match output {
        Output::Node(Effect::Answer {
            answer: Answer::QueryStarted { ltime, id, .. },
            ..
        }) => Some((*ltime, *id)),
        _ => None,
    });
    let now = network.now;
    network.host(2).finish_query(now, query.unwrap());
    network.run(1000);

    let is_status = |(host, output): &(u8, Output)| {
        *host == 1 && matches!(output, Output::QueryStatus(status) if status.from == "n2" && status.is_final)
    };
    assert!(network.outputs.iter().any(is_status), "{:?}", network.outputs);
}

#[test]
fn a_tag_update_completes_at_once_while_the_host_is_unreachable() {
    use crate::node::{LocalAddress, Reach};

    let local = |host| Addresses::Local(vec![LocalAddress::new(addr(host).ip(), "eth0")]);
    let mut network = Network::new((1..=8).map(|host| config(host).with_addresses(local(host)))).joined();
    network.filter = |datagram| datagram.from != addr(2) && datagram.to != addr(2);
    network.dial_filter = |_| Some(Cause::Unanswered);
    let now = network.now;
    network.host(2).handle_addresses(now, Vec::new());
    while !matches!(network.host(2).node().reachability().reach, Reach::Unreachable(_)) {
        assert!(network.now < at(70), "the host still counts as reachable");
        network.run(100);
    }
    network.outputs.clear();
    let tags = [("role".to_owned(), "db".to_owned())].into();
    network.command(2, Command::SetTags(tags));
    let is_done = |output: &Output| {
        matches!(
            output,
            Output::Node(Effect::Answer {
                answer: Answer::Done,
                ..
            })
        )
    };
    assert!(network.outputs.iter().any(|(_, output)| is_done(output)));
}
