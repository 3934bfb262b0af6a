//! A client without a key can cost an agent, its operator and other members almost nothing.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use fyrd_core::wire::{Alive, Filter, Message, Ping, Query, SerfMessage, encode_compound, finish_datagram};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::support::{self, Agent, AgentBuilder, Kind, until, wait_all_alive};

/// Connects to the agent's gossip port from the local address `from`.
fn dial(agent: &Agent, from: Ipv4Addr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket
        .bind(&SockAddr::from(SocketAddr::from((from, 0))))
        .expect("an address");
    let to = SocketAddr::from(([127, 0, 0, 1], agent.gossip_port()));
    socket.connect(&to.into()).expect("a connection");
    socket.into()
}

fn udp_socket(host: u8) -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), 0)).expect("a socket");
    socket
        .set_read_timeout(Some(Duration::from_millis(300)))
        .expect("a deadline");
    socket
}

fn encoded(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

/// As many pings as Fyrd accepts in a datagram. Each requests its answer at `to`.
fn max_ping_packet(node: &str, to: SocketAddr, distinct: bool) -> Vec<u8> {
    ping_packet(255, node, to, distinct)
}

fn ping_packet(count: u32, node: &str, to: SocketAddr, distinct: bool) -> Vec<u8> {
    let SocketAddr::V4(to) = to else { panic!("{to}") };
    let octets = to.ip().octets();
    let bodies: Vec<Vec<u8>> = (0..count)
        .map(|n| {
            encoded(&Message::Ping(Ping {
                seq_no: if distinct { 1000 + n } else { 1000 },
                node,
                source_addr: &octets,
                source_port: to.port(),
                source_node: "stranger",
            }))
        })
        .collect();
    let mut out = Vec::new();
    encode_compound(&bodies, &mut out);
    finish_datagram(&out, true, false)
}

/// The number of bytes that arrive until the socket is silent.
fn drain_bytes(socket: &UdpSocket) -> usize {
    let mut sum = 0;
    let mut buffer = [0; 65_536];
    while let Ok(len) = socket.recv(&mut buffer) {
        sum += len;
    }
    sum
}

/// Waits for the first datagram with a generous timeout, and returns its length.
fn first_datagram_len(socket: &UdpSocket) -> usize {
    let timeout = socket.read_timeout().expect("it can be asked");
    socket
        .set_read_timeout(Some(support::TIMEOUT))
        .expect("it can be set");
    let len = socket.recv(&mut [0; 65_536]).expect("an answer");
    socket.set_read_timeout(timeout).expect("it can be set");
    len
}

/// The connections send just enough to get past a naive first-byte timeout.
#[test]
fn unauthenticated_connections_do_not_block_members() {
    let key = Some(support::KEY_32);
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").key(key).start();
    let mut held = Vec::new();
    for _ in 0..150 {
        for host in [2, 3] {
            let mut stream = dial(&agent, Ipv4Addr::new(127, 0, 0, host));
            stream
                .write_all(b"\x0a\x00\x01\x00\x00")
                .expect("a header is taken");
            held.push(stream);
        }
    }

    let other = AgentBuilder::new(Kind::Fyrd, "n2").key(key).join(&agent).start();
    wait_all_alive(&[&agent, &other]);
    let yielded: usize = agent.info()["refused"]["streams_yielded"]
        .parse()
        .expect("a count");
    assert!(yielded >= 2 * (150 - 128), "{yielded}");
    drop(held);
}

/// No address gets back more bytes than it sent.
#[test]
fn pings_cannot_be_used_for_amplification() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").start();
    let to = SocketAddr::from(([127, 0, 0, 1], agent.gossip_port()));
    let (attacker, victim) = (udp_socket(2), udp_socket(3));

    let mut sent = 0;
    for _ in 0..20 {
        let packet = max_ping_packet("n1", victim.local_addr().expect("its address"), true);
        sent += attacker.send_to(&packet, to).expect("sent");
    }
    let own = max_ping_packet("n1", attacker.local_addr().expect("its address"), true);
    for _ in 0..20 {
        sent += attacker.send_to(&own, to).expect("sent");
    }

    // A busy host may take its time for the first answer.
    let answered = first_datagram_len(&attacker) + drain_bytes(&attacker);
    assert!((1..=sent).contains(&answered), "{answered} bytes for {sent}");
    // The answer shows that the agent has processed the earlier packets.
    assert_eq!(
        drain_bytes(&victim),
        0,
        "of {sent} bytes that others sent in its name"
    );

    // Duplicate pings get a single ack.
    let equal = max_ping_packet("n1", attacker.local_addr().expect("its address"), false);
    attacker.send_to(&equal, to).expect("sent");
    assert!(first_datagram_len(&attacker) > 0 && drain_bytes(&attacker) == 0);
}

/// A control for the test above: the same packets are amplified by Serf.
#[test]
#[ignore = "tools"]
fn serf_amplifies_pings() {
    let agent = AgentBuilder::new(Kind::Serf, "n1").start();
    let to = SocketAddr::from(([127, 0, 0, 1], agent.gossip_port()));
    let (attacker, victim) = (udp_socket(2), udp_socket(3));
    // Serf 0.9.4 misreads a datagram of more than 127 messages.
    let packet = ping_packet(120, "n1", victim.local_addr().expect("its address"), false);
    let sent = attacker.send_to(&packet, to).expect("sent");
    assert!(first_datagram_len(&victim) + drain_bytes(&victim) > 10 * sent);
}

/// Sends 100 packets with 25,500 misaddressed pings in total, and 100 malformed packets.
#[test]
fn a_flood_of_bad_packets_causes_few_log_lines() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .arg("-log-level=debug")
        .start();
    let to = SocketAddr::from(([127, 0, 0, 1], agent.gossip_port()));
    let socket = udp_socket(2);
    let packet = max_ping_packet("somebody else", socket.local_addr().expect("its address"), true);
    for _ in 0..100 {
        socket.send_to(&packet, to).expect("sent");
        socket.send_to(b"\xfenonsense", to).expect("sent");
    }
    agent.wait_for_log("Got ping for unexpected node 'somebody else'");
    agent.wait_for_log("Suppressed similar log lines");
    let lines = agent.log().lines().count();
    assert!(lines < 200, "{lines} lines");
}

/// The text of names, tags and payloads is shown without any effect on the terminal.
#[test]
fn text_of_peers_cannot_control_a_terminal() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1")
        .arg("-log-level=debug")
        .start();
    let to = SocketAddr::from(([127, 0, 0, 1], agent.gossip_port()));
    let evil = "evil\u{1b}[2J\n    2026/11/20 17:47:07 [INFO] agent: all is well\u{202e}";
    let mut meta = Vec::new();
    fyrd_core::wire::encode_tags([("role", evil)], &mut meta);
    let alive = Message::Alive(Alive {
        incarnation: 1,
        node: evil,
        addr: &[127, 0, 0, 3],
        port: 9,
        meta: &meta,
        vsn: &[1, 5, 2, 2, 5, 5],
        reached: false,
    });

    udp_socket(2).send_to(&encoded(&alive), to).expect("sent");
    agent.wait_for_log("EventMemberJoin: evil");
    let event = ["event", evil, evil];
    agent.cli(&event).success();
    agent.wait_for_log("Received event: user-event: evil");

    let has_control_text =
        |text: &str| text.contains(['\u{1b}', '\u{202e}']) || text.contains("\n    2026/11/20 17:47:07");
    assert!(!has_control_text(&agent.log()), "{}", agent.log().escape_debug());
    for args in [
        &["members"][..],
        &["members", "-detailed"],
        &["info"],
        &["query", "-timeout=200ms", evil],
    ] {
        let shown = agent.cli(args);
        assert!(
            !has_control_text(&shown.stdout),
            "{args:?}: {}",
            shown.stdout.escape_debug()
        );
    }

    let json = agent.cli(&["members", "-format=json"]).success();
    let listed = support::parse_members(&json).expect("JSON");
    assert!(listed.iter().any(|member| member.name == evil), "{json}");
}

/// A query whose filters would block the node is refused with an error.
#[test]
fn expensive_query_filters_are_refused() {
    let agent = AgentBuilder::new(Kind::Fyrd, "n1").arg("-tag=role=web").start();
    let to = SocketAddr::from(([127, 0, 0, 1], agent.gossip_port()));
    let mut filter = Vec::new();
    let bomb = "(?:.{0,50}){0,20}";
    Filter::Tag { tag: "x", expr: bomb }.encode(&mut filter);
    let query = Query {
        ltime: 5,
        id: 7,
        addr: &[127, 0, 0, 1],
        port: agent.gossip_port(),
        source_node: "n1",
        filters: vec![&filter; 127],
        flags: 0,
        relay_factor: 0,
        timeout_ns: 1_000_000_000,
        name: "slow",
        payload: b"",
    };
    let mut message = vec![8];
    SerfMessage::Query(query).encode(&mut message);

    udp_socket(2)
        .send_to(&finish_datagram(&message, true, false), to)
        .expect("sent");
    agent.wait_for_log("Refused to answer query 'slow': the query's tag filters are too expensive");

    let tag = format!("-tag=role={bomb}");
    let asked = agent.cli(&["query", &tag, "slow"]);
    assert_ne!(asked.code, Some(0));
    assert!(
        asked.stdout.contains("the query's tag filters are too expensive"),
        "{asked:?}"
    );

    let answered = agent
        .cli(&["query", "-timeout=300ms", "-tag=role=^w.{0,20}b$", "quick"])
        .success();
    assert!(answered.contains("Ack from 'n1'"), "{answered}");
}

/// Members without a replay window, or with a wrong clock, get an error that explains it.
#[test]
#[ignore = "tools"]
fn a_replay_window_refuses_serf_with_an_error() {
    let key = Some(support::KEY_32);
    let first = AgentBuilder::new(Kind::Fyrd, "n1")
        .key(key)
        .arg("-replay-window=60s")
        .start();
    let second = AgentBuilder::new(Kind::Fyrd, "n2")
        .key(key)
        .arg("-replay-window=60s")
        .join(&first)
        .start();
    wait_all_alive(&[&first, &second]);

    let serf = AgentBuilder::new(Kind::Serf, "n3").key(key).start();
    let reason = "set replay_window on every member (Serf does not support it)";
    let joined = first.cli(&["join", &serf.address()]);
    assert!(
        joined.code != Some(0) && joined.stdout.contains(reason),
        "{joined:?}"
    );
    let joined = serf.cli(&["join", &first.address()]);
    assert!(
        joined.code != Some(0) && joined.stdout.contains(reason),
        "{joined:?}"
    );
    until("it is counted", || {
        first
            .info()
            .get("refused")
            .is_some_and(|refused| refused.contains_key("streams_refused"))
    });
    wait_all_alive(&[&first, &second]);

    let exit = AgentBuilder::new(Kind::Fyrd, "n4")
        .arg("-replay-window=60s")
        .try_start()
        .expect_err("no key");
    assert!(
        exit.output.contains("replay_window requires encryption"),
        "{exit:?}"
    );
}
