//! Tests of the driver's loop, with a real node, real sockets, and peers that may misbehave.

mod tunnels;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use fyrd_keys::Keyring;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::datagrams::{CONSECUTIVE_ERRORS_MAX, CONSECUTIVE_RESETS_MAX};
use super::streams::FIRST_BYTES_TIMEOUT;
use super::*;
use crate::logged::Lines;
use crate::snapshot::Restored;
use fyrd_core::addr::RawAddr;
use fyrd_core::endpoint::NatMode;
use fyrd_core::envelope::Envelope;
use fyrd_core::node::{Cause, Effect, ExchangeId, Failure, NodeConfig};
use fyrd_core::serf::{Command, JoinTarget};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::guest::{put_source, split_source};
use fyrd_core::wire::{self, Ack, Alive, Ping, SerfMessage, StreamDecoder, StreamMessage, UserEvent};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const OTHER_KEY: &str = "EBESExQVFhcYGRobHB0eHw==";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The configuration of a test's agent.
struct Setup {
    bind: &'static str,
    key: Option<&'static str>,
    label: &'static str,
    tcp_timeout: Duration,
    change_profile: fn(&mut Profile),
    limits: Limits,
    nat_mode: NatMode,
    recorder: Option<Recorder>,
}

fn setup(key: Option<&'static str>) -> Setup {
    Setup {
        bind: "127.0.0.1:0",
        key,
        label: "",
        tcp_timeout: Duration::from_secs(10),
        change_profile: |_| (),
        limits: Limits::default(),
        nat_mode: NatMode::Off,
        recorder: None,
    }
}

struct Agent {
    name: String,
    handle: Handle,
    events: queue::Receiver<Arc<Event>>,
    addr: SocketAddr,
    run: JoinHandle<StopReason>,
}

impl Agent {
    /// The next user event's name and payload.
    async fn next_user_event(&mut self) -> (String, Vec<u8>) {
        loop {
            match &*timeout(TIMEOUT, self.events.recv()).await.unwrap().unwrap() {
                Event::User { name, payload, .. } => return (name.clone(), payload.clone()),
                Event::Member { .. } => {}
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    async fn send_user_event(&self, name: &str, payload: &[u8]) {
        let event = Command::UserEvent {
            name: name.to_owned(),
            payload: payload.to_vec(),
            coalesce: false,
        };
        assert_eq!(self.handle.command(event).await, Ok(Answer::Done));
    }

    /// Joins the agent at `to`. Returns the error message if that fails.
    async fn join(&self, to: SocketAddr) -> Result<(), String> {
        let targets = vec![JoinTarget { name: None, addr: to }];
        let join = self.handle.command(Command::Join {
            targets,
            ignore_old: false,
        });
        match timeout(TIMEOUT, join).await.unwrap().unwrap() {
            Answer::Joined { contacted: 1, .. } => Ok(()),
            Answer::Joined { errors, .. } => {
                let [(of, reason)] = &errors[..] else {
                    panic!("{errors:?}")
                };
                assert_eq!(*of, to);
                Err(reason.clone())
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    async fn wait_for_counters(&self, what: &str, holds: impl Fn(DriverCounters) -> bool) {
        let waiting = async {
            while !holds(self.handle.counters()) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let done = timeout(TIMEOUT, waiting).await;
        assert!(done.is_ok(), "{what}: {:?}", self.handle.counters());
    }
}

/// Creates a driver without running it. Also returns its handle, and its node's name and address.
async fn new_driver(setup: Setup) -> (Driver, Handle, String, SocketAddr) {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let sockets = Sockets::bind(setup.bind.parse().unwrap()).await.unwrap();
    let addr = sockets.local_addr();
    let name = format!("n{}", COUNT.fetch_add(1, Ordering::Relaxed));
    let mut profile = Profile::builtin("local").unwrap();
    profile.tcp_timeout = setup.tcp_timeout;
    (setup.change_profile)(&mut profile);
    let node = NodeConfig {
        addr: RawAddr::V4([127, 0, 0, 1]),
        ..NodeConfig::new(&name, addr, profile, 7)
    };
    let mut config = DriverConfig {
        keyring: setup.key.map(|key| Keyring::new(key.parse().unwrap())),
        label: setup.label.to_owned(),
        nat_mode: setup.nat_mode,
        restored: Restored {
            recorder: setup.recorder,
            ..Restored::default()
        },
        ..DriverConfig::new(node)
    };
    let (driver, handle) = Driver::with_limits(sockets, &mut config, setup.limits).unwrap();
    (driver, handle, name, addr)
}

async fn start(setup: Setup) -> Agent {
    let (driver, handle, name, addr) = new_driver(setup).await;
    let run = tokio::spawn(driver.run());
    let events = handle.subscribe(10_000).await.unwrap();
    Agent {
        name,
        handle,
        events,
        addr,
        run,
    }
}

/// A UDP peer that labels and encrypts its datagrams like an agent.
struct Peer {
    socket: UdpSocket,
    envelope: Envelope,
}

impl Peer {
    async fn new(key: Option<&str>, label: &str) -> Peer {
        let keyring = key.map(|key| Keyring::new(key.parse().unwrap()));
        Peer {
            socket: UdpSocket::bind("127.0.0.1:0").await.unwrap(),
            envelope: Envelope::new(keyring, label.as_bytes().to_vec(), true),
        }
    }

    async fn send(&mut self, to: SocketAddr, plain: Vec<u8>) {
        let packet = self
            .envelope
            .close_datagram(|| Ok([1; 12]), &plain, false)
            .unwrap();
        self.socket.send_to(packet, to).await.unwrap();
    }
}

/// Encodes a datagram with a user event, without label, checksum or encryption.
fn user_event_datagram(name: &str, payload: &[u8]) -> Vec<u8> {
    let mut plain = vec![8];
    SerfMessage::UserEvent(UserEvent {
        ltime: 1,
        name,
        payload,
        coalesce: false,
    })
    .encode(&mut plain);
    plain
}

/// Reads a stream until the peer closes it, and returns the bytes.
async fn read_to_end(stream: &mut TcpStream) -> Vec<u8> {
    let mut answer = Vec::new();
    let reading = timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
    // A connection reset also counts as closed.
    let _ = reading.expect("the stream must be closed");
    answer
}

fn plain_error(answer: &[u8]) -> String {
    let mut decoder = StreamDecoder::default();
    decoder.push(answer);
    match decoder.message() {
        Ok(StreamMessage::Err(text)) => text.to_owned(),
        other => panic!("expected an error answer, not {other:?}"),
    }
}

fn encrypted_error(key: &str, answer: &[u8]) -> String {
    let ring = Keyring::new(key.parse().unwrap());
    let (header, block) = answer.split_first_chunk().unwrap();
    let mut block = block.to_vec();
    let (plain, _) = ring.open_stream(header, b"", &mut block, None).unwrap();
    plain_error(plain)
}

#[tokio::test]
async fn only_datagrams_with_a_known_key_are_accepted() {
    let labelled = || Setup {
        label: "lab",
        ..setup(Some(KEY))
    };
    let mut receiver = start(labelled()).await;
    for (key, label) in [
        (None, ""),
        (None, "lab"),
        (Some(OTHER_KEY), "lab"),
        (Some(KEY), ""),
    ] {
        let mut stranger = Peer::new(key, label).await;
        stranger
            .send(receiver.addr, user_event_datagram("stranger", b""))
            .await;
    }
    receiver
        .wait_for_counters("strangers are refused", |counters| {
            counters.datagrams_received == 4
        })
        .await;
    let counters = receiver.handle.counters();
    assert_eq!(
        (
            counters.datagrams_undecryptable,
            counters.datagrams_mislabelled,
            counters.datagrams_refused
        ),
        (2, 2, 0)
    );
    let mut friend = Peer::new(Some(KEY), "lab").await;
    friend
        .send(receiver.addr, user_event_datagram("friend", b""))
        .await;
    assert_eq!(receiver.next_user_event().await.0, "friend");
    friend
        .send(receiver.addr, user_event_datagram("long", &[b'x'; 9000]))
        .await;
    assert_eq!(receiver.next_user_event().await.1, vec![b'x'; 9000]);
    // Datagrams from a real agent are accepted too.
    let sender = start(labelled()).await;
    assert_eq!(sender.join(receiver.addr).await, Ok(()));
    sender.send_user_event("agent", b"hello").await;
    assert_eq!(
        receiver.next_user_event().await,
        ("agent".to_owned(), b"hello".to_vec())
    );
}

/// A gateway keeps relaying for some minutes after a host behind NAT has switched to another gateway.
#[tokio::test]
async fn datagrams_from_a_former_relay_are_dropped_silently() {
    let receiver = start(setup(Some(KEY))).await;
    let gateway = Peer::new(Some(KEY), "").await;
    let mut passed = Vec::new();
    put_source("192.0.2.1:7946".parse().unwrap(), &mut passed);
    passed.extend([0; 60]);
    gateway.socket.send_to(&passed, receiver.addr).await.unwrap();
    let dropped = |counters: &DriverCounters| (counters.datagrams_refused, counters.datagrams_undecryptable);
    receiver
        .wait_for_counters("it is dropped", |counters| dropped(&counters) != (0, 0))
        .await;
    assert_eq!(dropped(&receiver.handle.counters()), (1, 0));
    assert!(receiver.handle.rejected_senders().is_empty());
}

#[tokio::test]
async fn ipv4_and_dual_stack_sockets_exchange_datagrams() {
    let Ok(probe) = Sockets::bind("[::]:0".parse().unwrap()).await else {
        return;
    };
    drop(probe);
    let at = |bind| Setup { bind, ..setup(None) };
    let mut dual = start(at("[::]:0")).await;
    let mut v4 = start(at("0.0.0.0:0")).await;
    let local = |agent: &Agent| SocketAddr::from(([127, 0, 0, 1], agent.addr.port()));
    let mut peer = Peer::new(None, "").await;
    let source: &str = format!("from={}", peer.socket.local_addr().unwrap()).leak();
    let told = Lines::with(source);
    peer.send(local(&dual), vec![99]).await;
    dual.wait_for_counters("a bad one came", |counters| counters.datagrams_refused == 1)
        .await;
    assert_eq!(told.count(), 1, "never in v4-mapped form");
    assert_eq!(v4.join(local(&dual)).await, Ok(()));
    v4.send_user_event("up", b"").await;
    assert_eq!(dual.next_user_event().await.0, "up");
    dual.send_user_event("down", b"").await;
    while v4.next_user_event().await.0 != "down" {}
    let mapped = SocketAddr::new("::ffff:127.0.0.1".parse().unwrap(), v4.addr.port());
    assert_eq!(dual.join(mapped).await, Ok(()));
    let v6 = SocketAddr::new("::1".parse().unwrap(), dual.addr.port());
    assert_eq!(start(at("[::]:0")).await.join(v6).await, Ok(()));
    // A peer that an IPv4 socket cannot reach.
    assert_eq!(v4.handle.counters().datagrams_unsent, 0);
    let mut plain = Vec::new();
    Alive {
        incarnation: 1,
        node: "far",
        addr: &std::net::Ipv6Addr::LOCALHOST.octets(),
        port: 9,
        meta: b"",
        vsn: &[1, 5, 2, 2, 5, 5],
        reached: false,
    }
    .encode(&mut plain);
    peer.send(local(&v4), plain).await;
    v4.wait_for_counters("it is tried", |counters| counters.datagrams_unsent > 0)
        .await;
}

#[tokio::test]
async fn failed_joins_give_the_same_errors_as_serf() {
    let plain = start(setup(None)).await;
    let keyed = start(setup(Some(KEY))).await;
    let twin = start(setup(Some(KEY))).await;
    let stranger = start(setup(Some(OTHER_KEY))).await;
    assert_eq!(twin.join(keyed.addr).await, Ok(()));
    assert_eq!(start(setup(None)).await.join(plain.addr).await, Ok(()));
    let failed = |text: &str| Err(text.to_owned());
    assert_eq!(
        plain.join(keyed.addr).await,
        failed("Remote state is encrypted and encryption is not configured")
    );
    assert_eq!(
        keyed.join(plain.addr).await,
        failed("Encryption is configured but remote state is not encrypted")
    );
    assert_eq!(
        stranger.join(keyed.addr).await,
        failed("No installed keys could decrypt the message")
    );
    plain.handle.stop().await;
    assert_eq!(
        twin.join(plain.addr).await,
        Err(format!("dial tcp {}: connect: connection refused", plain.addr))
    );
}

/// With a snapshot, outgoing messages are held until the clocks in them have been stored.
#[tokio::test]
async fn an_agent_with_a_snapshot_persists_received_members_and_events() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let settings = crate::snapshot::SnapshotConfig {
        path: path.clone(),
        node: "n".to_owned(),
        forget_left_members: true,
    };
    let (_, recorder) = crate::snapshot::open(settings, unix_time()).unwrap();
    let mut first = start(Setup {
        recorder: Some(recorder),
        ..setup(None)
    })
    .await;
    let second = start(setup(None)).await;
    assert_eq!(second.join(first.addr).await, Ok(()));
    second.send_user_event("hello", b"").await;
    assert_eq!(first.next_user_event().await.0, "hello");
    assert_eq!(first.handle.wait_for_snapshot().await, Ok(()));
    first.handle.stop().await;
    let kept = crate::snapshot::read(&path).unwrap().memory;
    assert_eq!((kept.events.len(), kept.members.len()), (1, 1));
    assert_eq!(kept.marks.incarnation, 1);
}

#[tokio::test]
async fn a_join_to_a_misbehaving_peer_fails_with_a_specific_error() {
    let agent = start(Setup {
        tcp_timeout: Duration::from_millis(300),
        ..setup(None)
    })
    .await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let odd = listener.local_addr().unwrap();
    let peer = tokio::spawn(async move {
        let mut request = [0; 1000];
        let mut error = Vec::new();
        StreamMessage::Err("no, thanks").encode(&mut error);
        for answer in [&b""[..], &error, b"\x63hello", b"\x02\x81"] {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut request).await.unwrap(), 0);
            stream.write_all(answer).await.unwrap();
        }
        let (mut silent, _) = listener.accept().await.unwrap();
        read_to_end(&mut silent).await;
    });
    assert_eq!(agent.join(odd).await, Err("EOF".to_owned()));
    assert_eq!(agent.join(odd).await, Err("remote error: no, thanks".to_owned()));
    let reason = agent.join(odd).await.unwrap_err();
    assert!(reason.ends_with(&format!(" from={odd}")), "{reason}");
    assert_eq!(agent.join(odd).await, Err(format!("unexpected EOF from={odd}")));
    let reason = agent.join(odd).await.unwrap_err();
    assert!(reason.starts_with("read tcp 127.0.0.1:"), "{reason}");
    assert!(reason.ends_with(&format!("->{odd}: i/o timeout")), "{reason}");
    peer.await.unwrap();
}

#[tokio::test]
async fn bad_streams_are_answered_or_closed_as_serf_does() {
    let plain = start(setup(None)).await;
    let keyed = start(setup(Some(KEY))).await;
    let sealed = |key: &str| {
        Keyring::new(key.parse().unwrap())
            .seal_stream(&[1; 12], b"", b"\x00\x80")
            .unwrap()
    };
    let send = async |to: SocketAddr, bytes: &[u8]| {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        read_to_end(&mut stream).await
    };
    // The error reply must reach the peer although the agent closes the stream with unread bytes.
    let mut long = vec![6; 200_000];
    let answer = send(keyed.addr, &long).await;
    assert_eq!(
        encrypted_error(KEY, &answer),
        "Encryption is configured but remote state is not encrypted"
    );
    assert_eq!(
        encrypted_error(KEY, &send(keyed.addr, &sealed(OTHER_KEY)).await),
        "No installed keys could decrypt the message"
    );
    assert_eq!(
        encrypted_error(KEY, &send(keyed.addr, b"\x0a\x7f\xff\xff\xff").await),
        "Remote node state is larger than limit (2147483647)"
    );
    assert_eq!(
        plain_error(&send(plain.addr, &sealed(KEY)).await),
        "Remote state is encrypted and encryption is not configured"
    );
    let broken_compression = b"\x09\x82\xa4Algo\x00\xa3Buf\xa3abc";
    assert!(!send(plain.addr, broken_compression).await.is_empty());
    long.fill(0xff);
    for garbage in [
        &b"\x63hello"[..],
        b"\x06\xc1",
        b"\x0c\0\0\0\0\x06",
        b"\xf4\x00",
        b"\xf4\x03lab\x00\x80",
        &long,
    ] {
        assert_eq!(send(plain.addr, garbage).await, b"", "{:x?}", garbage.get(..4));
    }
    let empty_plaintext = Keyring::new(KEY.parse().unwrap())
        .seal_stream(&[1; 12], b"", b"")
        .unwrap();
    assert_eq!(send(keyed.addr, &empty_plaintext).await, b"");
    assert_eq!(plain.handle.counters().streams_refused, 7);
    assert_eq!(plain.handle.counters().streams_mislabelled, 1);
    assert_eq!(keyed.handle.counters().streams_refused, 4);
}

#[tokio::test]
async fn a_stream_that_arrives_byte_by_byte_is_read() {
    let agent = start(setup(None)).await;
    let mut message = Vec::new();
    StreamMessage::Ping(Ping {
        seq_no: 3,
        node: &agent.name,
        ..Ping::default()
    })
    .encode(&mut message);
    let mut stream = TcpStream::connect(agent.addr).await.unwrap();
    stream.set_nodelay(true).unwrap();
    for byte in message {
        stream.write_all(&[byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut decoder = StreamDecoder::default();
    decoder.push(&read_to_end(&mut stream).await);
    assert_eq!(
        decoder.message(),
        Ok(StreamMessage::Ack(Ack {
            seq_no: 3,
            ..Ack::default()
        }))
    );
}

#[tokio::test]
async fn a_slow_stream_is_closed_at_its_deadline() {
    let agent = start(Setup {
        tcp_timeout: Duration::from_millis(200),
        ..setup(None)
    })
    .await;
    let begun = Instant::now();
    let (mut reader, mut writer) = TcpStream::connect(agent.addr).await.unwrap().into_split();
    let drip = tokio::spawn(async move {
        // A user message whose header begins with a name of 255 bytes, which arrive one at a time.
        let mut alive = writer.write_all(b"\x08\x81\xd9\xff").await.is_ok();
        while alive {
            tokio::time::sleep(Duration::from_millis(20)).await;
            alive = writer.write_all(b"a").await.is_ok();
        }
    });
    let mut answer = Vec::new();
    let end = timeout(TIMEOUT, reader.read_to_end(&mut answer)).await;
    assert!(end.is_ok() && answer.is_empty());
    agent
        .wait_for_counters("the stream is counted", |counters| counters.streams_refused == 1)
        .await;
    drip.abort();
    let elapsed = begun.elapsed();
    assert!(
        elapsed >= Duration::from_millis(200) && elapsed < Duration::from_secs(4),
        "{elapsed:?}"
    );

    let mut idle = TcpStream::connect(agent.addr).await.unwrap();
    assert_eq!(read_to_end(&mut idle).await, b"");
    agent
        .wait_for_counters("the idle one too", |counters| counters.streams_refused == 2)
        .await;
}

#[tokio::test]
async fn unauthenticated_streams_are_evicted_to_admit_new_ones() {
    let limits = Limits {
        streams: 8,
        streams_per_source: 4,
        bytes: 1 << 20,
    };
    let agent = start(Setup {
        limits,
        ..setup(Some(KEY))
    })
    .await;
    // Each stream sends a complete header, so that the timeout for the first bytes does not close it.
    let mut held = Vec::new();
    for count in 1..=40 {
        let mut stream = TcpStream::connect(agent.addr).await.unwrap();
        stream.write_all(b"\x0a\0\0\x01\0").await.unwrap();
        held.push(stream);
        agent
            .wait_for_counters("it is in", |counters| counters.streams_accepted == count)
            .await;
    }
    agent
        .wait_for_counters("the older ones have yielded", |counters| {
            counters.streams_yielded == 36
        })
        .await;
    assert_eq!(read_to_end(&mut held[0]).await, b"");
    assert_eq!(agent.handle.read(Node::known).await, Ok(1));
    let dialler = start(setup(Some(KEY))).await;
    assert_eq!(dialler.join(agent.addr).await, Ok(()));
}

#[tokio::test]
async fn a_silent_stream_is_closed_after_a_second() {
    let agent = start(setup(Some(KEY))).await;
    let begun = Instant::now();
    let mut silent = TcpStream::connect(agent.addr).await.unwrap();
    silent.write_all(b"\x0a").await.unwrap();
    assert_eq!(read_to_end(&mut silent).await, b"");
    // The stream's deadline is ten seconds.
    let elapsed = begun.elapsed();
    assert!(
        elapsed >= FIRST_BYTES_TIMEOUT && elapsed < Duration::from_secs(8),
        "{elapsed:?}"
    );
}

#[tokio::test]
async fn a_stream_that_exceeds_the_shared_byte_budget_is_closed() {
    let limits = Limits {
        streams: 8,
        streams_per_source: 8,
        bytes: 100_000,
    };
    let agent = start(Setup {
        limits,
        ..setup(None)
    })
    .await;
    // A user message that announces a megabyte.
    let mut stream = TcpStream::connect(agent.addr).await.unwrap();
    stream
        .write_all(b"\x08\x81\xaaUserMsgLen\xce\x00\x10\x00\x00")
        .await
        .unwrap();
    let _ = stream.write_all(&vec![0; 200_000]).await;
    assert_eq!(read_to_end(&mut stream).await, b"");
    agent
        .wait_for_counters("closed for its greed", |counters| counters.streams_refused == 1)
        .await;
}

#[tokio::test]
async fn a_flood_of_garbage_stops_neither_commands_nor_timers() {
    let agent = start(setup(Some(KEY))).await;
    let (target, stop) = (agent.addr, Arc::new(AtomicBool::new(false)));
    let flood = std::thread::spawn({
        let stop = stop.clone();
        move || {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            let packet = [1; 1400];
            while !stop.load(Ordering::Relaxed) {
                let _ = socket.send_to(&packet, target);
            }
        }
    });
    agent
        .wait_for_counters("the flood is on", |counters| {
            counters.datagrams_undecryptable > 1000
        })
        .await;
    let before = agent.handle.read(Node::next_deadline).await.unwrap();
    let mut asked = Vec::new();
    for _ in 0..200 {
        let start = Instant::now();
        agent.handle.read(|_| ()).await.unwrap();
        asked.push(start.elapsed());
    }
    agent
        .wait_for_counters("the flood goes on", |counters| {
            counters.datagrams_undecryptable > 5_000
        })
        .await;
    let timers = async { while agent.handle.read(Node::next_deadline).await.unwrap() <= before {} };
    let went_on = timeout(TIMEOUT, timers).await;
    stop.store(true, Ordering::Relaxed);
    flood.join().unwrap();
    // A busy machine may delay one command, but not all of them while the flood goes on.
    asked.sort();
    let median = asked[asked.len() / 2];
    assert!(
        median < Duration::from_millis(500),
        "half of the commands took {median:?}"
    );
    assert!(went_on.is_ok(), "the timers stood still");
}

#[tokio::test]
async fn stopping_the_driver_releases_its_sockets_and_waiting_callers() {
    let agent = start(setup(None)).await;
    // A peer that accepts a connection and never replies.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = silent.local_addr().unwrap();
    let waiting = tokio::spawn({
        let handle = agent.handle.clone();
        let join = Command::Join {
            targets: vec![JoinTarget { name: None, addr }],
            ignore_old: false,
        };
        async move { handle.command(join).await }
    });
    let _open = silent.accept().await.unwrap();
    let mut open = TcpStream::connect(agent.addr).await.unwrap();
    agent
        .wait_for_counters("the stream is in", |counters| counters.streams_accepted == 1)
        .await;
    agent.handle.stop().await;
    // The port can be bound again immediately.
    Sockets::bind(agent.addr).await.unwrap();
    assert_eq!(agent.run.await.unwrap(), StopReason::Stopped);
    assert_eq!(waiting.await.unwrap(), Err(Stopped));
    assert_eq!(agent.handle.read(|_| ()).await, Err(Stopped));
    assert!(agent.handle.subscribe(1).await.is_err());
    assert_eq!(read_to_end(&mut open).await, b"");
    agent.handle.stop().await;
}

#[tokio::test]
async fn the_driver_stops_after_losing_a_name_conflict_or_its_last_handle() {
    let (mut driver, _handle, ..) = new_driver(setup(None)).await;
    driver.execute_effect(Effect::LostName);
    assert_eq!(
        timeout(TIMEOUT, driver.run()).await,
        Ok(StopReason::LostNameConflict)
    );

    let Agent {
        handle, events, run, ..
    } = start(setup(None)).await;
    drop((handle, events));
    assert_eq!(timeout(TIMEOUT, run).await.unwrap().unwrap(), StopReason::Stopped);
}

#[tokio::test]
async fn a_slow_subscriber_loses_events_without_delaying_other_subscribers() {
    let mut agent = start(setup(None)).await;
    // Wait until the node's own join event is published, so that the new subscriber does not get it.
    assert_eq!(agent.handle.read(Node::known).await, Ok(1));
    let mut slow = agent.handle.subscribe(2).await.unwrap();
    for n in 0..5 {
        agent.send_user_event("count", &[n]).await;
        assert_eq!(agent.next_user_event().await.1, [n]);
    }
    assert_eq!(agent.handle.counters().events_dropped, 3);
    let mut kept = Vec::new();
    while let Ok(event) = slow.try_recv() {
        if let Event::User { payload, .. } = &*event {
            kept.extend_from_slice(payload);
        }
    }
    assert_eq!(kept, [0, 1]);
    drop(slow);
    agent.send_user_event("count", &[9]).await;
    agent.next_user_event().await;
    assert_eq!(agent.handle.counters().events_dropped, 3);
}

#[tokio::test]
async fn an_early_subscriber_gets_the_join_event_of_the_local_node() {
    let (driver, handle, name, _) = new_driver(setup(None)).await;
    handle.send_input(Input::Discovered(Vec::new())).await.unwrap();
    let mut events = handle.subscribe(10).await.unwrap();
    tokio::spawn(driver.run());
    let event = timeout(TIMEOUT, events.recv()).await.unwrap().unwrap();
    assert!(matches!(&*event, Event::Member { members, .. } if *members[0].name == *name));
}

#[tokio::test]
async fn a_subscriber_gets_each_event_that_is_sent_after_its_subscription() {
    let agent = start(setup(None)).await;
    // The node's own join comes first.
    assert_eq!(agent.handle.read(Node::known).await, Ok(1));
    for n in 0..100 {
        let mut events = agent.handle.subscribe(10).await.unwrap();
        agent.send_user_event("count", &[n]).await;
        let event = events.try_recv().expect("an event was lost");
        assert!(matches!(&*event, Event::User { payload, .. } if *payload == [n]));
    }
}

#[tokio::test]
async fn backpressure_delays_user_events_until_the_last_peer_leaves() {
    let without_probes = Setup {
        change_profile: |profile| profile.probe_interval = Duration::ZERO,
        ..setup(None)
    };
    let without_gossip = Setup {
        change_profile: |profile| {
            profile.probe_interval = Duration::ZERO;
            profile.gossip_interval = Duration::from_secs(3600);
            profile.eager_share = 0;
            // There is room for two events, as each is sent four times.
            profile.serf.event_buffer = 8;
        },
        ..setup(None)
    };
    let peer = start(without_probes).await;
    let mut agent = start(without_gossip).await;
    agent.join(peer.addr).await.unwrap();
    let event = |name: &str| Command::UserEvent {
        name: name.to_owned(),
        payload: Vec::new(),
        coalesce: false,
    };
    agent.send_user_event("first", b"").await;
    agent.send_user_event("second", b"").await;
    let limit = Duration::from_millis(50);
    let Ok(Answer::Failed(reason)) = agent.handle.send_user_event_within(limit, event("late")).await else {
        panic!("it was sent");
    };
    assert!(reason.contains("was not sent"), "{reason}");
    let handle = agent.handle.clone();
    let third = tokio::spawn(async move { handle.command(event("third")).await });
    assert_eq!(peer.handle.command(Command::Leave).await, Ok(Answer::Done));
    assert_eq!(timeout(TIMEOUT, third).await.unwrap().unwrap(), Ok(Answer::Done));
    for name in ["first", "second", "third"] {
        assert_eq!(agent.next_user_event().await.0, name);
    }
}

/// The error that Windows reports after a datagram to a closed port.
fn connection_reset() -> io::Error {
    if cfg!(windows) {
        io::Error::from_raw_os_error(10054)
    } else {
        io::ErrorKind::ConnectionReset.into()
    }
}

/// The error that Windows reports for a datagram that is larger than the buffer.
fn message_too_long() -> io::Error {
    io::Error::from_raw_os_error(10040)
}

#[tokio::test]
async fn repeated_receive_errors_cause_a_backoff_but_do_not_stop_the_driver() {
    let (mut driver, handle, name, addr) = new_driver(setup(None)).await;
    let other = || io::Error::from(io::ErrorKind::InvalidInput);
    for n in 1..CONSECUTIVE_ERRORS_MAX {
        driver.handle_wake(Wake::ReceiveError(other()));
        assert_eq!(driver.datagrams.backoff_until(), None, "after {n} errors");
    }
    driver.handle_wake(Wake::ReceiveError(other()));
    assert!(
        driver.datagrams.backoff_until().is_some(),
        "a socket that only fails is left alone for a moment"
    );
    assert_eq!(driver.stop_reason, None);
    let run = tokio::spawn(driver.run());
    let events = handle.subscribe(10).await.unwrap();
    let mut agent = Agent {
        name,
        handle,
        events,
        addr,
        run,
    };
    Peer::new(None, "")
        .await
        .send(addr, user_event_datagram("still here", b""))
        .await;
    assert_eq!(agent.next_user_event().await.0, "still here");
}

/// Windows reports a reset for each datagram to a stopped member. Even if half of a large cluster has
/// stopped, the datagrams of live members must be read without delay.
#[tokio::test]
async fn per_datagram_receive_errors_do_not_delay_valid_datagrams() {
    let (mut driver, handle, _, addr) = new_driver(setup(None)).await;
    let packet = user_event_datagram("alive", b"");
    let mut left = 10 * DATAGRAM_BATCH;
    let mut queue = |_: &UdpSocket, buffer: &mut [u8]| {
        if left == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        left -= 1;
        match left {
            n if n % 3 == 0 => Err(message_too_long()),
            n if n > 1 => Err(connection_reset()),
            _ => {
                buffer[..packet.len()].copy_from_slice(&packet);
                Ok((packet.len(), addr))
            }
        }
    };
    let mut turns = 1;
    while driver.receive_batch(&mut queue) == ReceiveBacklog::More {
        turns += 1;
    }
    // The queue was read in batches, and without a backoff.
    assert_eq!(
        (turns, driver.datagrams.backoff_until(), driver.stop_reason),
        (11, None, None)
    );
    let counters = handle.counters();
    assert_eq!(counters.datagrams_received, 1);
    assert_eq!(counters.receive_errors as usize, 10 * DATAGRAM_BATCH - 1);
    // A socket that returns nothing but resets eventually gets a backoff.
    let mut turns = 0;
    while driver.datagrams.backoff_until().is_none() {
        driver.receive_batch(|_, _| Err(connection_reset()));
        turns += 1;
        assert!(turns <= CONSECUTIVE_RESETS_MAX, "it spins");
    }
    assert_eq!(driver.stop_reason, None);
}

/// An agent that serves thousands of push/pulls at once must still answer pings, or it would be declared
/// failed.
#[tokio::test]
async fn pending_datagrams_are_read_before_a_stream_event_is_handled() {
    let (mut driver, handle, _, addr) = new_driver(setup(None)).await;
    Peer::new(None, "")
        .await
        .send(addr, user_event_datagram("waits", b""))
        .await;
    timeout(TIMEOUT, driver.datagrams.readable())
        .await
        .unwrap()
        .unwrap();
    driver.handle_wake(Wake::Stream(StreamEvent::ExchangeFinished {
        id: ExchangeId(0),
        to: addr,
        result: Err(Failure::new(Cause::Closed, "EOF")),
        permit: driver.stream_limiter.outbound_permit(),
    }));
    assert_eq!(handle.counters().datagrams_received, 1);
}

/// A process image that is restored twice must not reuse a nonce, so nonces must not come from a generator in
/// the process's memory.
#[tokio::test]
async fn every_datagram_needs_a_fresh_nonce_from_the_operating_system() {
    static DRAWN: std::sync::Mutex<Vec<[u8; 12]>> = std::sync::Mutex::new(Vec::new());
    let (mut driver, handle, _, _) = new_driver(setup(Some(KEY))).await;
    let draw = driver.generate_nonce;
    assert_ne!(draw().unwrap(), draw().unwrap());
    driver.generate_nonce = || {
        let nonce = system_nonce()?;
        DRAWN.lock().unwrap().push(nonce);
        Ok(nonce)
    };
    let Peer { socket, mut envelope } = Peer::new(Some(KEY), "").await;
    let mut ping = |driver: &mut Driver| {
        let mut plain = Vec::new();
        // The agent sends a non-member no ack that is longer than its ping, so pad the ping.
        let padding = "a stranger with a name that makes its ping longer than any ack: 0123456789";
        Ping {
            source_node: padding,
            ..Ping::default()
        }
        .encode(&mut plain);
        let mut packet = envelope
            .close_datagram(system_nonce, &plain, false)
            .unwrap()
            .to_vec();
        let from = socket.local_addr().unwrap();
        driver
            .endpoint
            .handle_datagram(clock::now(), Link::Gossip, from, &mut packet);
        driver.execute_pending_outputs();
    };
    let mut seen = Vec::new();
    for _ in 0..3 {
        ping(&mut driver);
        driver.datagrams.finish().await;
        let mut packet = [0; 1500];
        let received = timeout(TIMEOUT, socket.recv(&mut packet)).await;
        assert!(received.unwrap().unwrap() > 13);
        seen.push(*packet[1..].first_chunk::<12>().unwrap());
    }
    assert_eq!(seen, *DRAWN.lock().unwrap());
    let keyring = driver.endpoint.keyring().unwrap();
    driver.stats.check_key_usage(keyring, 1);
    assert_eq!(handle.local_key_usage(), 3);
    driver.generate_nonce = || Err("no randomness".to_owned());
    ping(&mut driver);
    assert_eq!(handle.counters().datagrams_unsent, 1);
    let nothing = timeout(Duration::from_millis(100), socket.recv(&mut [0; 1500])).await;
    assert!(nothing.is_err());
}
