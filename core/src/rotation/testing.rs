//! A test cluster of three hosts with key management. Datagrams are not encrypted and probing is off, so a
//! host learns of a failure only when the test injects it.

use std::net::SocketAddr;
use std::num::NonZeroU64;

use fyrd_keys::Key;

use super::*;
use crate::node::NodeConfig;
use crate::serf::keyring::{self, KeyBytes, KeyRestriction, Storage};
use crate::serf::{Outgoing, Packet, QueryUpdateKind};
use crate::swim::profile::Profile;
use crate::wire::key_reports::WireKeyReport;
use crate::wire::message::{Alive, Dead};
use crate::wire::rotation::Term;
use crate::wire::{KeyResponse, Message, Scratch, SerfMessage, decode_datagram, ext};

/// Arguments for [`key`]: the key that all hosts start with, the rotation's new key, and an unrelated one.
pub const OLD: u8 = 1;
pub const NEW: u8 = 2;
pub const OTHER: u8 = 3;

pub fn key(number: u8) -> Key {
    Key::from_wire(&[number; 16]).unwrap()
}

/// A keyring whose first key is the primary.
pub fn ring(numbers: &[u8]) -> Keyring {
    Keyring::from_keys(numbers.iter().copied().map(key).collect()).unwrap()
}

/// A keyring with the old key as its primary, and the test key `number` held back.
pub fn ring_with_held_back(number: u8) -> Keyring {
    let mut ring = ring(&[OLD]);
    ring.hold(key(number)).unwrap();
    ring
}

pub fn rotation_id(number: u64) -> RotationId {
    RotationId(NonZeroU64::new(number).unwrap())
}

/// How a host's simulated disk responds when a keyring is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Works,
    Fails,
    /// The save reports [`Input::Unsaved`]: the keyring takes effect, but only in memory.
    IsFull,
    /// The save stays pending until the test sets another state.
    Hangs,
}

pub struct Host {
    pub now: Time,
    pub node: Node,
    pub ring: Option<Keyring>,
    pub shared: Shared,
    pub manager: Manager,
    pub disk: Disk,
    /// True if all datagrams to this host are dropped.
    pub is_unreachable: bool,
    /// True if the host acknowledges key requests, but never responds to them.
    pub ignores_requests: bool,
    /// Modifies the host's key responses, for example to imitate Serf.
    pub edit_response: fn(&mut KeyResponse<'_>),
    /// The requests received from peers, such as `install`. One that releases the lease has the prefix
    /// `last`.
    pub requests: Vec<String>,
    /// The start time of each keyring save.
    pub saves: Vec<Time>,
    pub progress: Vec<(RotationId, Progress)>,
    is_saving: bool,
    nonces: u64,
}

fn addr(place: usize) -> SocketAddr {
    ([10, 0, 0, place as u8 + 1], 7946).into()
}

impl Host {
    pub fn new(name: &str, place: usize) -> Host {
        Host::with_profile(name, place, "lan")
    }

    pub fn with_profile(name: &str, place: usize, profile: &str) -> Host {
        let mut profile = Profile::builtin(profile).unwrap();
        profile.probe_interval = Duration::ZERO;
        let mut node = Node::new(
            NodeConfig::new(name, addr(place), profile, 1 + place as u64),
            Time::ZERO,
        )
        .unwrap();
        node.set_encrypted(true);
        node.set_keyring(Time::ZERO, &ring(&[OLD]));

        Host {
            now: Time::ZERO,
            node,
            ring: Some(ring(&[OLD])),
            shared: Shared::default(),
            manager: Manager::default(),
            disk: Disk::Works,
            is_unreachable: false,
            ignores_requests: false,
            edit_response: |_| {},
            requests: Vec::new(),
            saves: Vec::new(),
            progress: Vec::new(),
            is_saving: false,
            nonces: 0,
        }
    }

    /// Calls `work` with the host's key manager and a context for it.
    pub fn with_manager<T>(&mut self, work: impl FnOnce(&mut Manager, &mut Context<'_>) -> T) -> T {
        let mut random = || {
            self.nonces += 1;
            let mut nonce = [0; 12];
            nonce[..8].copy_from_slice(&self.nonces.to_le_bytes());
            Ok(nonce)
        };
        let mut cx = Context {
            now: self.now,
            node: &mut self.node,
            ring: &mut self.ring,
            random: &mut random,
            shared: &mut self.shared,
        };
        work(&mut self.manager, &mut cx)
    }

    /// The numbers of the host's test keys, the primary first.
    pub fn keys(&self) -> Vec<u8> {
        let keys = self.ring.iter().flat_map(Keyring::keys);
        keys.map(|key| key.to_wire()[0]).collect()
    }

    /// Replaces the keyring directly, bypassing the key manager.
    pub fn set_ring(&mut self, ring: Keyring) {
        self.node
            .set_key_restriction(self.now, KeyRestriction::for_keyring(Some(&ring)));
        self.node.set_keyring(self.now, &ring);
        self.ring = Some(ring);
    }

    /// Delivers an alive message about `node`, which has the address with the index `place`.
    pub fn receive_alive(&mut self, node: &str, place: usize, incarnation: u32) {
        self.receive(&[Message::Alive(Alive {
            incarnation,
            node,
            addr: &[10, 0, 0, place as u8 + 1],
            port: 7946,
            meta: &[],
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: true,
        })]);
    }

    /// Delivers a dead message about `node`. It has left if `from` is the node itself, and failed otherwise.
    pub fn receive_dead(&mut self, node: &str, from: &str) {
        let incarnation = self.node.incarnation_of(node).unwrap();
        self.receive(&[Message::Dead(Dead {
            incarnation,
            node,
            from,
        })]);
    }

    pub fn receive(&mut self, messages: &[Message<'_>]) {
        let (from, len) = (addr(250), 100);
        self.node.handle_datagram(self.now, from, len, messages);
    }

    /// Runs the key manager, and performs its saves and jobs. The HPKE jobs pass the key on as plaintext.
    fn drive_manager(&mut self) {
        loop {
            if self.disk != Disk::Hangs && std::mem::take(&mut self.is_saving) {
                self.manager.push(match self.disk {
                    Disk::Fails => Input::Saved(Err("I/O error".to_owned())),
                    Disk::IsFull => Input::Unsaved,
                    _ => Input::Saved(Ok(())),
                });
            }
            if self.manager.has_work(self.now) {
                self.with_manager(Manager::run_pending);
            }

            match self.shared.outputs.pop_front() {
                None => return,
                Some(Output::Save { .. }) => {
                    self.is_saving = true;
                    self.saves.push(self.now);
                }
                Some(Output::Job { id, job }) => {
                    let bytes = match job {
                        Job::Seal { key, .. } => key.to_text().as_bytes().to_vec(),
                        Job::Open { sealed, .. } => sealed,
                        Job::Store { .. } => Vec::new(),
                    };
                    let result = Ok(KeyBytes(bytes.into()));
                    self.manager.push(Input::JobDone { id, result });
                }
                Some(Output::Progress { id, progress }) => self.progress.push((id, progress)),
                Some(Output::CheckStorage) => self.manager.push(Input::Storage(match self.disk {
                    Disk::Works => Storage::Durable,
                    _ => Storage::Failing,
                })),
                Some(Output::Changed { .. }) => {}
            }
        }
    }

    fn record_request(&mut self, effect: &Effect) {
        let request = match effect {
            Effect::Keyring { id, op, .. } => {
                let op = format!("{op:?}").to_lowercase();
                match self.node.key_query_extras(*id).claim {
                    Some(claim) if claim.term == Term::Last => format!("last {op}"),
                    _ => op,
                }
            }
            Effect::Event(event) => match &**event {
                Event::Query { payload, .. } => match ext::Request::decode(payload) {
                    Some(ext::Request::Challenge) => "challenge".to_owned(),
                    Some(ext::Request::Key(_)) => "key".to_owned(),
                    _ => "order".to_owned(),
                },
                _ => return,
            },
            _ => return,
        };
        self.requests.push(request);
    }
}

/// The hosts "a", "b" and "c", which list each other as alive.
pub struct Cluster {
    pub a: Host,
    pub b: Host,
    pub c: Host,
}

const NAMES: [&str; 3] = ["a", "b", "c"];

impl Cluster {
    pub fn new() -> Cluster {
        let [a, b, c] = std::array::from_fn(|place| {
            let mut host = Host::new(NAMES[place], place);
            for other in (0..NAMES.len()).filter(|other| *other != place) {
                host.receive_alive(NAMES[other], other, 1);
            }
            host
        });
        Cluster { a, b, c }
    }

    pub fn hosts(&mut self) -> [&mut Host; 3] {
        [&mut self.a, &mut self.b, &mut self.c]
    }

    /// Runs the cluster for `millis` milliseconds of simulated time.
    pub fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            while (0..NAMES.len()).any(|place| self.step(place)) {}
            for host in self.hosts() {
                host.now += Duration::from_millis(10);
                if host.node.next_deadline().is_some_and(|due| due <= host.now) {
                    host.node.handle_timeout(host.now);
                }
            }
        }
    }

    /// Handles one output of a host's node. Returns false if there is none.
    fn step(&mut self, place: usize) -> bool {
        let hosts = self.hosts();
        hosts[place].drive_manager();

        match hosts[place].node.poll_outgoing() {
            None => return false,
            Some(Outgoing::Packet(Packet::Send { to, plain, .. })) => {
                let mut scratch = Scratch::default();
                let mut messages = decode_datagram(&plain, &mut scratch).unwrap().messages;
                messages.retain(|message| matches!(message, Message::User(_)));
                let target = (0..NAMES.len()).find(|other| addr(*other) == to);
                if let Some(target) = target.filter(|target| !hosts[*target].is_unreachable) {
                    hosts[target].receive(&messages);
                }
            }
            Some(Outgoing::Keys(_)) if hosts[place].ignores_requests => {}
            Some(Outgoing::Keys(mut effect)) => {
                if let Effect::QueryUpdate(update) = &mut effect
                    && let QueryUpdateKind::Response { from, payload } = &mut update.kind
                    && let Ok(SerfMessage::KeyResponse(mut response)) = SerfMessage::decode(payload)
                {
                    let sender = hosts.iter().find(|host| host.node.local_name() == from);
                    (sender.unwrap().edit_response)(&mut response);
                    *payload =
                        keyring::encode_response_with_report(response, WireKeyReport::of(payload)).to_vec();
                }
                hosts[place].record_request(&effect);
                hosts[place].with_manager(|manager, cx| manager.handle_effect(cx, effect));
            }
            Some(_) => {}
        }
        true
    }

    /// Starts rotation 1 on "a", with a step timeout of `seconds`, and runs the cluster for 300 ms.
    pub fn start(&mut self, plan: Plan, seconds: u64) {
        let (id, timeout) = (rotation_id(1), Duration::from_secs(seconds));
        self.a.manager.push(Input::Start { id, plan, timeout });
        self.run(300);
    }

    /// Sends a command to rotation 1, and runs the cluster for `millis` milliseconds.
    pub fn command(&mut self, command: Command, millis: u64) {
        self.a.manager.push(Input::Command {
            id: rotation_id(1),
            command,
        });
        self.run(millis);
    }

    /// The latest progress report on "a".
    pub fn last_progress(&self) -> &Progress {
        &self.a.progress.last().expect("a report").1
    }

    /// The details of the latest progress report, which must be [`Progress::Stopped`].
    #[track_caller]
    pub fn expect_stopped(&self) -> &Stop {
        match self.last_progress() {
            Progress::Stopped(stop) => stop,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    pub fn assert_done(&self) {
        assert!(
            matches!(self.last_progress(), Progress::Done { .. }),
            "{:?}",
            self.last_progress()
        );
        assert_eq!([self.a.keys(), self.b.keys(), self.c.keys()], [[NEW]; 3]);
    }
}

/// The plan for an ordinary rotation that waits five seconds for a member that has left, and then skips it.
pub fn ordinary_plan() -> Plan {
    Plan::Ordinary {
        skip: Default::default(),
        rejoin_wait: Duration::from_secs(5),
        skip_left: true,
    }
}

/// The plan for an exclusive rotation of all three hosts to the test key `number`.
pub fn exclusive_plan(number: u8) -> Plan {
    let (key, hosts) = (key(number), NAMES.map(str::to_owned).into());
    Plan::Exclusive { key, hosts }
}

/// The command to switch from the keys `old` to [`NEW`]. The first old key is the fallback.
pub fn switch_command(old: &[u8]) -> Command {
    Command::Switch {
        new: key(NEW),
        old: old.iter().copied().map(key).collect(),
        fallback: Some(key(old[0])),
    }
}
