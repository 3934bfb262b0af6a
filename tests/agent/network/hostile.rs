//! An agent under hostile traffic keeps running, leaks no memory or descriptors, answers RPC and pings, and stays alive
//! for its peers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use crate::support::process::{descriptors, memory, memory_peak};
use crate::support::{self, Agent, AgentBuilder, Kind, TIMEOUT, eventually, wait_all_alive};
use fyrd_keys::{Key, Keyring, NONCE_LEN};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use socket2::SockRef;

/// Far above normal use, and far below what any of the decompression bombs would take.
const MAX_MEMORY_GROWTH: u64 = 64 << 20;

/// A few descriptors come and go with probes and commands.
const DESCRIPTOR_SLACK: usize = 8;

/// Nothing encrypted here is secret, so one nonce is enough.
const NONCE: [u8; NONCE_LEN] = [7; NONCE_LEN];

/// How many connections are opened in turn, how many of them are kept open, and how many are held half-open. The open
/// ones of all tests together stay below the usual descriptor limit.
const CONNECTIONS: usize = 10_000;
const HELD_CONNECTIONS: usize = 100;
const HALF_OPEN_CONNECTIONS: usize = 300;

#[test]
fn an_unencrypted_agent_survives_mutated_packets() {
    check_mutated_packets(None);
}

#[test]
fn an_encrypted_agent_survives_mutated_packets() {
    check_mutated_packets(Some(support::KEY_32));
}

fn check_mutated_packets(key: Option<&str>) {
    let mut fixture = Fixture::start(key);
    let mut rng = StdRng::seed_from_u64(0x5eed);

    for (count, vector) in vectors().into_iter().enumerate() {
        let mut packets = truncated(&vector.bytes, &mut rng);
        packets.extend(flipped(&vector.bytes, &mut rng));
        // Also mutate the packet without its checksum, which would reject nearly all mutations before decoding.
        if let [0x0c, _, _, _, _, inside @ ..] = vector.bytes.as_slice() {
            packets.extend(truncated(inside, &mut rng));
            packets.extend(flipped(inside, &mut rng));
        }

        let every = if vector.transport == "tcp" { 1 } else { 16 };
        for (index, packet) in packets.iter().enumerate() {
            fixture.send_datagram(packet);
            if index % every == 0 {
                fixture.send_stream(packet);
            }
        }
        if count % 8 == 0 {
            fixture.assert_responsive();
        }
    }

    fixture.assert_unharmed();
}

#[test]
fn an_agent_survives_random_garbage() {
    for key in [None, Some(support::KEY_16)] {
        let mut fixture = Fixture::start(key);
        let mut rng = StdRng::seed_from_u64(0x6a4ba6e);

        for round in 0..2_000_usize {
            let length = if round % 100 == 0 {
                60_000
            } else {
                rng.random_range(0..2_000)
            };
            let mut packet = vec![0_u8; length];
            rng.fill(packet.as_mut_slice());
            if let Some(first) = packet.first_mut() {
                // A valid type, three times in four, leads deeper into the decoders.
                *first = if round % 4 == 0 {
                    *first
                } else {
                    (round % 14) as u8
                };
            }

            fixture.send_datagram(&packet);
            if round % 5 == 0 {
                fixture.send_stream(&packet);
            }
            if round % 200 == 0 {
                fixture.assert_responsive();
            }
        }

        fixture.assert_unharmed_and_joinable();
    }
}

/// The agent must not allocate the memory that a header announces.
#[test]
fn oversized_length_headers_allocate_no_memory() {
    let huge: [&[u8]; 4] = [
        &[0xce, 0x80, 0, 0, 0],
        &[0xce, 0xff, 0xff, 0xff, 0xff],
        &[0xcf, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
        &[0xd3, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
    ];
    let mut messages: Vec<Vec<u8>> = Vec::new();
    for count in huge {
        let zero: &[u8] = &[0];
        for (nodes, user) in [(count, zero), (zero, count), (count, count)] {
            let header = [b"\x06\x83\xa4Join\xc3\xa5Nodes", nodes, b"\xacUserStateLen", user].concat();
            messages.push(header);
        }
        messages.push([b"\x08\x81\xaaUserMsgLen", count].concat());
    }
    for lengths in [
        b"\xdb\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
    ] {
        messages.push([b"\x00\x82\xa4Node", lengths.as_slice(), b"abc"].concat());
        messages.push([b"\x04\x86\xa4Addr", lengths.as_slice(), b"abc"].concat());
        messages.push([b"\x09\x82\xa4Algo\x00\xa3Buf", lengths.as_slice(), b"abc"].concat());
        messages.push([b"\x06", lengths.as_slice(), b"abc"].concat());
    }
    for length in [20 << 20, (20 << 20) + 1, u32::MAX] {
        messages.push([b"\x0a".as_slice(), &length.to_be_bytes(), b"\x01abc"].concat());
    }
    // As many compound parts as a byte can count, each longer than the packet.
    messages.push([b"\x07\xff".as_slice(), &[0xff; 510], b"abc"].concat());

    for key in [None, Some(support::KEY_24)] {
        let mut fixture = Fixture::start(key);
        let mut held = Vec::new();
        for message in &messages {
            fixture.send_datagram(message);
            fixture.send_stream(message);
            held.extend((0..4).map(|_| fixture.open_connection(fixture.gossip, message)));
        }
        fixture.assert_responsive();
        drop(held);
        fixture.assert_unharmed_and_joinable();
    }
}

#[test]
fn an_unencrypted_agent_survives_decompression_bombs() {
    check_decompression_bombs(None);
}

#[test]
fn an_encrypted_agent_survives_decompression_bombs() {
    check_decompression_bombs(Some(support::KEY_16));
}

/// Packets that expand by compression and by nesting.
fn check_decompression_bombs(key: Option<&str>) {
    let fixture = Fixture::start(key);
    // 198 KB that expand to 256 MiB, and a datagram that expands to 64 MiB.
    for megabytes in [256, 64] {
        let bomb = compressed(&compress(&vec![0x06_u8; megabytes << 20]));
        for _ in 0..4 {
            fixture.send_stream(&bomb);
            fixture.send_datagram(&bomb);
        }
        let checked = [b"\x0c".as_slice(), &crc32fast::hash(&bomb).to_be_bytes(), &bomb].concat();
        fixture.send_datagram(&checked);
    }

    let ping = fixture.encode_ping(1 << 20);
    for wrap in [compound_of, compressed_of] as [fn(&[u8]) -> Vec<u8>; 2] {
        let mut nested = ping.clone();
        loop {
            let outer = wrap(&nested);
            if outer.len() > 60_000 || outer.len() < nested.len() {
                break;
            }
            nested = outer;
        }
        fixture.send_datagram(&nested);
        fixture.send_stream(&nested);
    }

    // Nested arrays, as the value of an unknown field.
    for depth in [100, 10_000, 60_000] {
        for opening in [0x91_u8, 0x81] {
            let deep = [b"\x00\x83\xa1x".as_slice(), &vec![opening; depth]].concat();
            fixture.send_datagram(&deep);
            fixture.send_stream(&deep);
        }
    }

    fixture.assert_unharmed_and_joinable();
}

#[test]
fn half_open_connections_do_not_block_the_agent() {
    let mut fixture = Fixture::start(Some(support::KEY_16));
    let beginning = b"\x06\x83\xa4Join\xc3\xa5Nodes\x03\xacUserState";
    let mut held: Vec<TcpStream> = Vec::new();
    for (port, begun) in [
        (fixture.gossip, beginning.as_slice()),
        (fixture.rpc, b"\x82\xa7Comm"),
    ] {
        for index in 0..HALF_OPEN_CONNECTIONS / 2 {
            held.push(fixture.open_connection(port, &begun[..index % begun.len()]));
        }
    }

    // Trickling bytes would defeat a timeout that restarts on each read.
    for _ in 0..10 {
        for stream in &mut held {
            let _ = stream.write(b"\xa1");
        }
        fixture.assert_responsive();
    }

    fixture.assert_alive_for_peer();
    drop(held);
    fixture.assert_unharmed_and_joinable();
}

#[test]
fn the_gossip_port_survives_ten_thousand_connections() {
    let mut fixture = Fixture::start(None);
    fixture.connection_storm(fixture.gossip, b"\x06\x83\xa4Join");
    fixture.assert_unharmed_and_joinable();
}

#[test]
fn the_rpc_port_survives_ten_thousand_connections() {
    let mut fixture = Fixture::start(Some(support::KEY_32));
    fixture.connection_storm(
        fixture.rpc,
        b"\x82\xa7Command\xa9handshake\xa3Seq\x01\x81\xa7Version\x01",
    );
    fixture.assert_unharmed_and_joinable();
}

#[test]
fn an_agent_survives_malformed_rpc_frames() {
    let mut fixture = Fixture::start(None);
    let handshake = b"\x82\xa7Command\xa9handshake\xa3Seq\x01\x81\xa7Version\x01";
    let join = b"\x82\xa7Command\xa4join\xa3Seq\x02";
    let mut frames: Vec<Vec<u8>> = Vec::new();
    for length in [
        b"\xdf\xff\xff\xff\xff",
        b"\xdd\xff\xff\xff\xff",
        b"\xdb\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
    ] {
        frames.push(length.to_vec());
        frames.push([b"\x82", length.as_slice()].concat());
        frames.push([b"\x82\xa7Command", length.as_slice()].concat());
        frames.push([handshake, join.as_slice(), length].concat());
        frames.push([handshake, join.as_slice(), b"\x82\xa8Existing", length].concat());
        frames.push(
            [
                handshake,
                join.as_slice(),
                b"\x82\xa8Existing\x91",
                length,
                b"abc",
            ]
            .concat(),
        );
    }
    for opening in [0x91_u8, 0x81, 0xdd, 0xc1, 0xd4] {
        frames.push(vec![opening; 200_000]);
        frames.push([handshake, join.as_slice(), b"\x82\xa1x", &vec![opening; 200_000]].concat());
    }

    let mut rng = StdRng::seed_from_u64(0xf4a3e);
    let valid = [handshake, b"\x82\xa7Command\xa7members\xa3Seq\x03".as_slice()].concat();
    frames.extend(truncated(&valid, &mut rng));
    frames.extend(flipped(&valid, &mut rng));

    let mut held = Vec::new();
    for frame in &frames {
        fixture.exchange(fixture.rpc, frame);
        held.push(fixture.open_connection(fixture.rpc, frame));
    }
    fixture.assert_responsive();
    drop(held);
    fixture.assert_unharmed_and_joinable();
}

/// The agent under attack, with a peer that watches it.
struct Fixture {
    target: Agent,
    peer: Agent,
    /// The cluster's keys, so that the input also reaches the code behind decryption.
    ring: Option<Keyring>,
    gossip: u16,
    rpc: u16,
    socket: UdpSocket,
    memory: u64,
    descriptors: usize,
    next_seq: u32,
}

impl Fixture {
    fn start(key: Option<&str>) -> Fixture {
        let target = AgentBuilder::new(Kind::Fyrd, "target").key(key).start();
        let peer = AgentBuilder::new(Kind::Fyrd, "peer")
            .key(key)
            .join(&target)
            .start();
        wait_all_alive(&[&target, &peer]);

        let socket = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        socket
            .set_read_timeout(Some(Duration::from_millis(500)))
            .expect("a deadline");
        let (gossip, rpc) = (target.gossip_port(), target.rpc_port());
        let memory = memory(target.pid());
        let descriptors = descriptors(target.pid());
        let ring = key.map(|key| Keyring::new(Key::parse(key).expect("a key")));
        Fixture {
            target,
            peer,
            ring,
            gossip,
            rpc,
            socket,
            memory,
            descriptors,
            next_seq: 1 << 24,
        }
    }

    /// Sends a datagram in plain text, and also encrypted if the agent has a key.
    fn send_datagram(&self, bytes: &[u8]) {
        // Ignore the error for input that does not fit into a datagram.
        let _ = self.socket.send_to(bytes, ("127.0.0.1", self.gossip));
        if let Some(ring) = &self.ring {
            let mut encrypted = bytes.to_vec();
            ring.seal_datagram(&NONCE, b"", &mut encrypted);
            let _ = self.socket.send_to(&encrypted, ("127.0.0.1", self.gossip));
        }
    }

    /// Like [`Self::send_datagram`], but over TCP.
    fn send_stream(&self, bytes: &[u8]) {
        self.exchange(self.gossip, bytes);
        if let Some(ring) = &self.ring {
            let encrypted = ring.seal_stream(&NONCE, b"", bytes);
            self.exchange(self.gossip, &encrypted.expect("a sealed message"));
        }
    }

    /// Sends `bytes`, half-closes the connection, and reads until EOF.
    fn exchange(&self, port: u16, bytes: &[u8]) {
        let mut stream = self.open_connection(port, bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let _ = stream.read_to_end(&mut Vec::new());
    }

    /// Opens a connection and sends `bytes`, which the agent need not read in full.
    fn open_connection(&self, port: u16, bytes: &[u8]) -> TcpStream {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).expect("a connection");
        stream
            .set_write_timeout(Some(Duration::from_secs(5)))
            .expect("a deadline");
        stream
            .set_read_timeout(Some(Duration::from_secs(5)))
            .expect("a deadline");
        let _ = stream.write_all(bytes);
        stream
    }

    /// Opens many connections in turn. Most are closed or reset at once, and some are held until the end.
    fn connection_storm(&mut self, port: u16, bytes: &[u8]) {
        let mut held = Vec::new();
        for index in 0..CONNECTIONS {
            let stream = self.open_connection(port, &bytes[..index % (bytes.len() + 1)]);
            if index % 4 != 0 {
                SockRef::from(&stream)
                    .set_linger(Some(Duration::ZERO))
                    .expect("an option");
            }
            if index % (CONNECTIONS / HELD_CONNECTIONS) == 0 {
                held.push(stream);
            }
            if index % (CONNECTIONS / 5) == 0 {
                self.assert_responsive();
            }
        }
        self.assert_responsive();
        self.assert_alive_for_peer();
    }

    /// Asserts that the agent is running, and answers an RPC command and a ping.
    fn assert_responsive(&mut self) {
        self.target.assert_running();
        eventually("the target answers `members`", TIMEOUT, || self.target.members());
        eventually("the target answers a ping", TIMEOUT, || self.try_ping());
    }

    fn try_ping(&mut self) -> Result<(), String> {
        self.next_seq += 1;
        let ping = self.encode_ping(self.next_seq);
        self.send_datagram(&ping);

        let expected = [b"\xa5SeqNo\xce".as_slice(), &self.next_seq.to_be_bytes()].concat();
        let mut buffer = [0; 65_536];
        // Responses to the hostile packets may arrive first.
        for _ in 0..10_000 {
            let (length, _) = self
                .socket
                .recv_from(&mut buffer)
                .map_err(|error| error.to_string())?;
            let packet = &mut buffer[..length];
            let answer = match &self.ring {
                None => packet,
                Some(ring) => match ring.open_datagram(b"", packet, None) {
                    Ok((plain, _)) => plain,
                    Err(_) => continue,
                },
            };
            if answer.windows(expected.len()).any(|window| window == expected) {
                return Ok(());
            }
        }
        Err("ten thousand other packets".to_owned())
    }

    /// A ping of a Serf agent whose name is not UTF-8. Serf allows such names, and a node that does not
    /// answer counts as failed.
    fn encode_ping(&self, seq: u32) -> Vec<u8> {
        [
            b"\x00\x83\xa4Node\xa6target\xaaSourceNode\xa5b\xfcro1\xa5SeqNo\xce".as_slice(),
            &seq.to_be_bytes(),
        ]
        .concat()
    }

    fn assert_alive_for_peer(&self) {
        eventually("the peer sees the target alive", TIMEOUT, || {
            let statuses = self.peer.statuses()?;
            if statuses.get("target").is_some_and(|s| s == "alive") {
                Ok(())
            } else {
                Err(format!("{statuses:?}"))
            }
        });
    }

    /// Checks everything that an attack must not have changed.
    fn assert_unharmed(mut self) {
        self.assert_responsive();
        self.peer.assert_running();
        self.assert_alive_for_peer();

        let peak = memory_peak(self.target.pid());
        let now = memory(self.target.pid());
        let bound = self.memory + MAX_MEMORY_GROWTH;
        assert!(
            peak < bound,
            "memory grew from {} to {now} bytes, with a peak of {peak}",
            self.memory
        );

        let most = self.descriptors + DESCRIPTOR_SLACK;
        eventually("the descriptors are given back", TIMEOUT, || {
            let count = descriptors(self.target.pid());
            if count <= most {
                Ok(())
            } else {
                Err(format!("{count} open, {} before", self.descriptors))
            }
        });
    }

    /// Also checks that a push/pull succeeds. That does not hold once the input has added members with invalid protocol
    /// versions, because the protocol then refuses every push/pull.
    fn assert_unharmed_and_joinable(self) {
        let join = self.peer.cli(&["join", &self.target.address()]);
        assert_eq!(
            join.success(),
            "Successfully joined cluster by contacting 1 nodes.\n"
        );
        self.assert_unharmed();
    }
}

/// A captured packet.
#[derive(serde::Deserialize)]
struct Vector {
    transport: String,
    hex: String,
    #[serde(skip)]
    bytes: Vec<u8>,
}

fn vectors() -> Vec<Vector> {
    let text = include_str!("../../../core/tests/wire/vectors.json");
    let mut vectors: Vec<Vector> = serde_json::from_str(text).expect("the vectors");
    for vector in &mut vectors {
        let digits = vector
            .hex
            .as_bytes()
            .chunks(2)
            .map(|pair| std::str::from_utf8(pair).expect("hex"));
        vector.bytes = digits
            .map(|pair| u8::from_str_radix(pair, 16).expect("hex"))
            .collect();
    }
    assert!(vectors.len() > 50);
    vectors
}

/// A sample of the packet's prefixes, including the shortest ones.
fn truncated(packet: &[u8], rng: &mut StdRng) -> Vec<Vec<u8>> {
    let short = 0..packet.len().min(8);
    let sampled: Vec<usize> = (0..16).map(|_| rng.random_range(0..packet.len())).collect();
    short
        .chain(sampled)
        .map(|length| packet[..length].to_vec())
        .collect()
}

/// A sample of the packets that differ in one bit.
fn flipped(packet: &[u8], rng: &mut StdRng) -> Vec<Vec<u8>> {
    let sampled: Vec<usize> = (0..40).map(|_| rng.random_range(0..packet.len())).collect();
    // The agent sends to addresses that it reads from a packet, so keep them on loopback.
    let address = |at: &usize| (at.saturating_sub(3)..=*at).any(|i| packet[i..].starts_with(&[127, 0, 0, 1]));
    let flip = |at: usize| {
        let mut packet = packet.to_vec();
        packet[at] ^= 1 << (at % 8);
        packet
    };
    sampled.into_iter().filter(|at| !address(at)).map(flip).collect()
}

fn compress(bytes: &[u8]) -> Vec<u8> {
    weezl::encode::Encoder::new(weezl::BitOrder::Lsb, 8)
        .encode(bytes)
        .expect("compression")
}

fn compressed(buffer: &[u8]) -> Vec<u8> {
    let length = (buffer.len() as u32).to_be_bytes();
    [b"\x09\x82\xa4Algo\x00\xa3Buf\xdb".as_slice(), &length, buffer].concat()
}

fn compressed_of(message: &[u8]) -> Vec<u8> {
    compressed(&compress(message))
}

fn compound_of(message: &[u8]) -> Vec<u8> {
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX).to_be_bytes();
    [b"\x07\x01".as_slice(), &length, message].concat()
}
