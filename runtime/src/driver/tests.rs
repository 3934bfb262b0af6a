//! Tests of the driver's loop, with a real node, real sockets, and peers that may misbehave.

mod ipv6;
mod tcp;
mod tunnels;
mod udp;

use std::assert_matches;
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
use crate::logged::LogCounter;
use crate::snapshot::Restored;
use fyrd_core::addr::RawAddr;
use fyrd_core::endpoint::Config;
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
    let endpoint = Config::new(node)
        .with_keyring(setup.key.map(|key| Keyring::new(key.parse().unwrap())))
        .with_label(setup.label)
        .with_nat_mode(setup.nat_mode);
    let mut config = DriverConfig {
        restored: Restored {
            recorder: setup.recorder,
            ..Restored::default()
        },
        ..DriverConfig::new(endpoint)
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
        ..UserEvent::default()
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

/// With a snapshot, outgoing messages are held until the clocks in them have been stored.
#[tokio::test]
async fn an_agent_with_a_snapshot_persists_received_members_and_events() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let settings = crate::snapshot::SnapshotConfig::new(&path, "n");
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
    first.handle.stop().await;

    let kept = crate::snapshot::read(&path).unwrap().memory;
    assert_eq!((kept.events.len(), kept.members.len()), (1, 1));
    assert_eq!(kept.marks.incarnation, 1);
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
    assert_matches!(&*event, Event::Member { members, .. } if *members[0].name == *name);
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
        assert_matches!(&*event, Event::User { payload, .. } if *payload == [n]);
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
    let Err(CommandError::Refused(reason)) =
        agent.handle.submit_user_event_within(limit, event("late")).await
    else {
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

#[tokio::test]
async fn a_panic_in_a_read_fails_only_its_request_and_never_reaches_another_thread() {
    let agent = start(setup(None)).await;
    let request = crate::panics::isolate("a request", agent.handle.read(|_| panic!("planted")));
    assert!(request.await.is_err());
    assert!(agent.handle.read(|_| ()).await.is_ok());

    let handle = agent.handle.clone();
    let program = tokio::task::spawn_blocking(move || {
        tokio::runtime::Handle::current().block_on(handle.read(|_| panic!("planted")))
    });
    assert_matches!(program.await, Ok(Err(Stopped)));
}
