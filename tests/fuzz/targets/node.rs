//! A node among peers that say anything: the input is a list of what happens to it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fyrd_core::bounds::MAX_MEMBERS;
use fyrd_core::node::{
    Cause, CommandId, Effect, ExchangeId, Failure, Input, Node, NodeConfig, StoreStatus, StreamId,
};
use fyrd_core::serf::keyring::{self, KeyBytes, KeyOp};
use fyrd_core::serf::memory::{InMemoryStore, Marks};
use fyrd_core::serf::{Command, JoinTarget, LookedUp, Outgoing, Packet, QueryParams, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_core::wire::{
    Ack, Message, PushNodeState, PushPull, PushPullState, RingEvent, STREAM_MESSAGE_MAX, Scratch,
    SerfMessage, StreamMessage, UserEvent, UserEvents, decode_datagram, decode_stream,
};
use fyrd_keys::{Cipher, Key, Keyring};

/// Nothing makes a node do more than this at once: a full datagram of indirect pings or suspicions, each
/// with a few effects of its own.
const EFFECTS_MAX: usize = 4096;

/// The longest time by which one step moves the node's clock.
const LONGEST_STEP: Duration = Duration::from_secs(3600);

/// A node with at most this many members records each change at once.
const FIRST_PEERS: usize = 8;

/// The opcode of a message on a stream.
const STREAM: u8 = 2;

/// Why an exchange failed: a single byte names the cause, what is longer was an answer.
fn cause_of(content: &[u8]) -> Cause {
    match content {
        [0] => Cause::Refused,
        [1] => Cause::Unanswered,
        [2] => Cause::Unreachable,
        [3] => Cause::Stalled,
        [4] => Cause::Reset,
        [5] => Cause::Closed,
        [6] => Cause::Local,
        _ => Cause::Protocol,
    }
}

/// The configuration of a node with this profile.
pub(super) fn config_of(profile: Profile, seed: u64) -> NodeConfig {
    NodeConfig {
        records: true,
        ..NodeConfig::new("self", ([10, 0, 0, 1], 7946).into(), profile, seed)
    }
}

/// Reading it takes longer than most inputs do.
pub(super) fn local() -> Profile {
    static PROFILE: OnceLock<Profile> = OnceLock::new();
    PROFILE
        .get_or_init(|| Profile::builtin("local").expect("a profile"))
        .clone()
}

/// A node, and the world around it that does what it wants.
struct Bench {
    node: Node,
    now: Time,
    ring: Keyring,
    exchanges: VecDeque<ExchangeId>,
    /// The message of the last exchange.
    dialled: Vec<u8>,
    steps: u64,
    udp_limit: usize,
    /// The state that a restart would find.
    store: InMemoryStore,
    marks: Marks,
    /// True if the node is leaving. From then on, the messages of others only show how they see it go, and
    /// are not recorded.
    leaves: bool,
    /// True once the node has had so many members that it may delay their records.
    defers: bool,
}

/// Runs the steps of the input, and restarts the node.
pub fn node(input: &[u8]) {
    let mut bench = Bench::new();
    for (opcode, content) in super::steps(input) {
        bench.step(opcode, content);
        bench.check();
    }
    bench.restart();
}

/// Gives the input to a node that uses range digests: as a peer's request or follow-up, and as the reply to its own
/// request.
pub fn ranges(input: &[u8]) {
    let mut bench = Bench::new();
    bench.step(STREAM, &member_list(0..16, &[]));
    bench.step(STREAM, input);
    bench.check();

    let mut bench = Bench::new();
    bench.step(STREAM, &member_list(0..16, &[]));
    bench.command(&[7]);
    let mut scratch = Vec::new();
    let Ok(StreamMessage::Ping(offer)) = decode_stream(&bench.dialled, &mut scratch, STREAM_MESSAGE_MAX)
    else {
        panic!("the join does not offer digests");
    };
    let ack = Ack {
        seq_no: offer.seq_no,
        payload: b"S",
        ..Ack::default()
    };
    bench.end_exchange(&super::encoded(|out| ack.encode(out)));
    assert!(bench.dialled.windows(7).any(|field| field == b"Digests"));
    // The second reply answers a request for deferred ranges, or ends a follow-up.
    for _ in 0..2 {
        bench.end_exchange(input);
        bench.check();
    }
    bench.restart();
}

/// A push/pull with these hosts, an install and a stamped event. `ranges` is the encoded value of the field `Sums`, or empty.
pub fn member_list(hosts: Range<u8>, ranges: &[u8]) -> Vec<u8> {
    let hosts: Vec<_> = hosts.map(|host| (format!("n{host}"), [10, 0, 1, host])).collect();
    let nodes = hosts.iter().map(|(name, addr)| PushNodeState {
        name,
        addr,
        port: 7946,
        meta: &[],
        incarnation: 1,
        state: 0,
        vsn: &[1, 5, 2, 2, 5, 5],
    });
    let events = vec![RingEvent {
        early_id: 0,
        name: "deploy",
        payload: b"1",
        sender: "n0",
        stamp: 2000,
    }];
    let state = PushPullState {
        status_ltimes: hosts.iter().map(|(name, _)| (name.as_str(), 1)).collect(),
        events: vec![Some(UserEvents { ltime: 1, events })],
        ..PushPullState::default()
    };
    let mut state = super::encoded(|out| SerfMessage::PushPull(state).encode(out));
    // The map's header has the number of its fields.
    state[1] += 1;
    state.extend(b"\xa7Install\x83\xa7Founded\x91\x07\xa6Synced\xc3\xa4Time\xcd\x03\xe8");
    if !ranges.is_empty() {
        state[1] += 1;
        state.extend([b"\xa4Sums", ranges].concat());
    }
    let list = PushPull {
        nodes: nodes.collect(),
        user_state: &state,
        ..PushPull::default()
    };
    super::encoded(|out| StreamMessage::PushPull(list).encode(out))
}

impl Bench {
    fn new() -> Bench {
        let profile = local();
        let udp_limit = profile.udp_buffer_size;
        let now = Time::from_nanos(1_000_000_000);
        let mut bench = Bench {
            node: Node::new(config_of(profile, 7), now).expect("a right configuration"),
            now,
            ring: Keyring::new(Key::from_bytes(Cipher::Aes128Gcm, &[7; 16]).expect("16 bytes")),
            exchanges: VecDeque::new(),
            dialled: Vec::new(),
            steps: 0,
            udp_limit,
            store: InMemoryStore::default(),
            marks: Marks::default(),
            leaves: false,
            defers: false,
        };
        bench.drain();
        bench
    }

    fn step(&mut self, opcode: u8, content: &[u8]) {
        self.steps += 1;
        let from: SocketAddr = ([10, 0, 0, opcode], 7946).into();
        match opcode % 8 {
            1 if opcode & 0x80 != 0 => self.gossip_event(from, content),
            0 | 1 => self.receive_datagram(from, content),
            STREAM => {
                let mut scratch = Vec::new();
                let Ok(message) = decode_stream(content, &mut scratch, STREAM_MESSAGE_MAX) else {
                    return;
                };
                let id = StreamId(self.steps);
                self.node.handle_stream(self.now, from, id, &message);
                self.drain();
            }
            3 => self.end_exchange(content),
            4 | 5 => self.wait(content),
            6 if content.is_empty() => {
                self.node.handle_send_failed(self.now, from, "permission denied");
                self.drain();
            }
            6 => self.dial(content),
            _ => self.command(content),
        }
    }

    /// Gossips an event whose Lamport time, sender and stamp are one byte each, so that mutations often yield equal events.
    /// The stamp is a part of twice the node's time.
    fn gossip_event(&mut self, from: SocketAddr, content: &[u8]) {
        let Some((&[ltime, sender, stamp], payload)) = content.split_first_chunk() else {
            return;
        };
        let event = SerfMessage::UserEvent(UserEvent {
            early_id: 0,
            ltime: ltime.into(),
            name: "deploy",
            payload: &payload[..payload.len().min(512)],
            coalesce: sender & 0x80 != 0,
            sender: ["", "n0", "n1", "self"][usize::from(sender % 4)],
            stamp: self.now.as_nanos() / 1_000_000 * u64::from(stamp) / 128,
        });
        let event = super::encoded(|out| event.encode(out));
        let datagram = super::encoded(|out| Message::User(&event).encode(out));
        self.receive_datagram(from, &datagram);
    }

    fn receive_datagram(&mut self, from: SocketAddr, plain: &[u8]) {
        let mut scratch = Scratch::default();
        let Ok(datagram) = decode_datagram(plain, &mut scratch) else {
            return;
        };
        self.node
            .handle_datagram(self.now, from, 1400, &datagram.messages);
        self.drain();
    }

    /// Ends the oldest exchange, with what the peer has said, or without.
    fn end_exchange(&mut self, content: &[u8]) {
        let Some(id) = self.exchanges.pop_front() else {
            return;
        };
        let mut scratch = Vec::new();
        let message = decode_stream(content, &mut scratch, STREAM_MESSAGE_MAX);
        let result = match &message {
            Ok(message) => Ok(Some(message)),
            Err(_) if content.is_empty() => Ok(None),
            Err(error) => Err(Failure::new(cause_of(content), error.to_string())),
        };
        self.node.handle_exchange(self.now, id, result);
        self.drain();
    }

    /// Lets time pass up to the next deadline, or beyond it.
    fn wait(&mut self, content: &[u8]) {
        let millis = content
            .iter()
            .fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
        let jump = Duration::from_millis(millis).min(LONGEST_STEP);
        let due = self.node.next_deadline().unwrap_or(self.now);
        self.now = if content.is_empty() {
            self.now.max(due)
        } else {
            self.now + jump
        };
        self.node.handle_timeout(self.now);
        self.drain();
        let next = self.node.next_deadline();
        assert!(
            next.is_none_or(|next| next > self.now),
            "a timer is due again at once"
        );
    }

    /// Names seeds, or tells of addresses that discovery has found.
    fn dial(&mut self, content: &[u8]) {
        let (&kind, rest) = content.split_first().unwrap_or((&0, &[]));
        if kind % 2 == 0 {
            let found = rest.iter().map(|host| ([10, 0, 0, *host], 7946).into());
            return self.handle(Input::Discovered(found.collect()));
        }
        let names = || rest.iter().map(u8::to_string).collect();
        let retry = (kind & 0x80 != 0).then(|| RetryJoin {
            names: names(),
            every: Duration::from_secs(1),
            max: (kind & 0x40 != 0).then_some(3),
        });
        let joined = names();
        self.handle(Input::Seeds(Seeds { joined, retry }));
    }

    fn command(&mut self, content: &[u8]) {
        let (&kind, rest) = content.split_first().unwrap_or((&0, &[]));
        let text = String::from_utf8_lossy(rest).into_owned();
        let command = match kind % 7 {
            0 => Command::Join {
                targets: vec![JoinTarget {
                    name: None,
                    addr: ([10, 0, 0, kind], 7946).into(),
                }],
                ignore_old: kind & 0x80 != 0,
            },
            1 => Command::ForceLeave {
                name: text,
                prune: kind & 0x80 != 0,
            },
            2 => Command::SetTags([("tag".to_owned(), text)].into()),
            3 => Command::UserEvent {
                name: text,
                payload: rest.to_vec(),
                coalesce: kind & 0x80 != 0,
            },
            4 => Command::Query(QueryParams {
                name: text,
                payload: rest.to_vec(),
                ..QueryParams::default()
            }),
            5 => Command::Keys {
                op: KeyOp::Install,
                key: KeyBytes(rest.to_vec().into()),
            },
            _ => Command::Leave,
        };
        let id = CommandId(self.steps);
        self.node.handle_command(self.now, id, command);
        self.drain();
    }

    fn handle(&mut self, input: Input) {
        self.node.handle(self.now, input);
        self.drain();
    }

    /// Does what the node wants, and looks at it: all that it sends can be read.
    fn drain(&mut self) {
        let mut effects = 0;
        while let Some(output) = self.node.poll_outgoing() {
            effects += 1;
            assert!(effects <= EFFECTS_MAX, "no end of effects");
            match output {
                Outgoing::Packet(packet) => self.send(packet),
                Outgoing::PathTest(test) => self.send(Packet::Send {
                    to: test.to,
                    plain: test.plain,
                    crc: false,
                }),
                Outgoing::Effect(effect) | Outgoing::Keys(effect) => self.execute(effect),
                Outgoing::HostKeys(_) | Outgoing::QueryStatus(_) => {}
            }
        }
    }

    fn send(&mut self, packet: Packet) {
        match packet {
            Packet::Send { plain, .. } => {
                assert!(
                    plain.len() <= self.udp_limit,
                    "{} bytes in a datagram",
                    plain.len()
                );
                let mut scratch = Scratch::default();
                let read = decode_datagram(&plain, &mut scratch).expect("a readable datagram");
                assert_eq!(read.refused, 0, "{:?}", read.first_refusal);
            }
            Packet::Exchange { id, plain, .. } => {
                readable(&plain);
                self.exchanges.push_back(id);
                self.dialled = plain;
            }
            Packet::Reply { plain, .. } => readable(&plain),
        }
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Keyring { id, op, key } => {
                let result = keyring::apply(Some(&mut self.ring), op, &key);
                self.node.handle(self.now, Input::Keyring { id, result });
            }
            Effect::LookUp(names) => {
                let looked_up = names.into_iter().map(look_up).collect();
                self.node.handle(self.now, Input::LookedUp(looked_up));
            }
            Effect::Record(record) => self.store.apply(record),
            Effect::Commit(commit) => {
                self.store.mark(commit.marks);
                self.leaves |= commit.left;
                let status = StoreStatus::Stored(commit.number);
                self.node.handle(self.now, Input::Store(status));
            }
            Effect::Event(_)
            | Effect::QueryUpdate(_)
            | Effect::Answer { .. }
            | Effect::JoinFailed { .. }
            | Effect::LostName => {}
        }
    }

    /// Checks invariants.
    fn check(&mut self) {
        let members = self.node.members();
        assert!(members.len() <= MAX_MEMBERS);
        assert!(
            members.iter().any(|member| &*member.name == "self"),
            "it does not know itself"
        );
        assert!(self.node.stats().health_score <= 8);

        let marks = self.node.marks();
        assert!(marks.cover(&self.marks), "{:?}, then {marks:?}", self.marks);
        self.marks = marks;
        self.defers |= members.len() > FIRST_PEERS;
        if self.leaves || self.defers {
            return;
        }
        // The recorded members are the known ones.
        let recorded = self.store.persisted_state().members;
        let mut recorded: Vec<_> = recorded
            .iter()
            .map(|record| (&*record.facts.name, record.status))
            .collect();
        recorded.sort();
        let known = members.iter().filter(|member| &*member.name != "self");
        let mut known: Vec<_> = known.map(|member| (&*member.name, member.status)).collect();
        known.sort();
        recorded.retain(|(name, _)| *name != "self");
        assert_eq!(recorded, known, "records and members");
    }

    /// A restart from what is recorded goes on where the node was.
    fn restart(self) {
        let config = NodeConfig {
            memory: self.store.persisted_state(),
            ..config_of(local(), 8)
        };
        let again = Node::new(config, self.now).expect("a right configuration");
        assert!(again.marks().cover(&self.marks), "{:?}", again.marks());
    }
}

/// Even hosts have an address, odd ones have none.
fn look_up(name: Arc<str>) -> LookedUp {
    let host: u8 = name.parse().expect("a name that was given");
    let addr = SocketAddr::from(([10, 0, 0, host], 7946));
    let found = match host % 2 {
        0 => Ok(vec![JoinTarget { name: None, addr }]),
        _ => Err("no such host".to_owned()),
    };
    LookedUp { name, found }
}

fn readable(plain: &[u8]) {
    let mut scratch = Vec::new();
    decode_stream(plain, &mut scratch, STREAM_MESSAGE_MAX).expect("a readable stream message");
}
