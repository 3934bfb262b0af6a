//! A few hosts with key management, for tests. Nothing is encrypted or probed, and a host learns of a failure only when
//! the test says so.

use std::net::SocketAddr;
use std::num::NonZeroU64;

use fyrd_keys::Key;

use super::*;
use crate::node::{self, NodeConfig};
use crate::serf::keyring::{self, KeyBytes, KeyRestriction};
use crate::serf::{Outgoing, QueryUpdateKind};
use crate::swim::profile::Profile;
use crate::wire::message::{Alive, Dead};
use crate::wire::rotation::Term;
use crate::wire::{KeyResponse, Message, Scratch, SerfMessage, decode_datagram, ext};

/// The numbers of the key that all hosts start with, of the key of the rotation, and of a third one.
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

/// A keyring with the old key, which holds this one back.
pub fn holding(number: u8) -> Keyring {
    let mut ring = ring(&[OLD]);
    ring.hold(key(number)).unwrap();
    ring
}

pub fn id(number: u64) -> RotationId {
    RotationId(NonZeroU64::new(number).unwrap())
}

/// What happens to a keyring that is to be saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Works,
    Fails,
    /// The keyring applies, but only in memory.
    IsFull,
    /// The save ends when the disk gets another state.
    Hangs,
}

pub struct Host {
    pub now: Time,
    pub node: Node,
    pub ring: Option<Keyring>,
    pub shared: Shared,
    pub manager: Manager,
    pub disk: Disk,
    /// True if it receives no datagram.
    pub is_silent: bool,
    /// True if it acknowledges key requests, but never answers them.
    pub ignores_requests: bool,
    /// Makes its key responses those of another version.
    pub edit_response: fn(&mut KeyResponse<'_>),
    /// The requests of peers, such as `install` or `order`. The one that ends a lease is marked `last`.
    pub requests: Vec<String>,
    /// The times at which it began to save a keyring.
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
        let mut profile = Profile::builtin("lan").unwrap();
        profile.probe_interval = Duration::ZERO;
        let mut node = Node::new(NodeConfig::new(name, addr(place), profile, 1), Time::ZERO).unwrap();
        node.set_encrypted(true);
        Host {
            now: Time::ZERO,
            node,
            ring: Some(ring(&[OLD])),
            shared: Shared::default(),
            manager: Manager::default(),
            disk: Disk::Works,
            is_silent: false,
            ignores_requests: false,
            edit_response: |_| {},
            requests: Vec::new(),
            saves: Vec::new(),
            progress: Vec::new(),
            is_saving: false,
            nonces: 0,
        }
    }

    pub fn with<T>(&mut self, work: impl FnOnce(&mut Manager, &mut Context<'_>) -> T) -> T {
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

    /// The numbers of its keys, the primary first.
    pub fn keys(&self) -> Vec<u8> {
        let keys = self.ring.iter().flat_map(Keyring::keys);
        keys.map(|key| key.to_wire()[0]).collect()
    }

    /// Replaces its keyring without the knowledge of any rotation.
    pub fn set_ring(&mut self, ring: Keyring) {
        self.node
            .set_holding(self.now, KeyRestriction::for_keyring(Some(&ring)));
        self.ring = Some(ring);
    }

    /// Lists a member as alive in this incarnation.
    pub fn hear_alive(&mut self, node: &str, place: usize, incarnation: u32) {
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

    /// Lists a member as failed, or as left if `from` is the member itself.
    pub fn hear_dead(&mut self, node: &str, from: &str) {
        let incarnation = self.node.incarnation_of(node).unwrap();
        self.receive(&[Message::Dead(Dead {
            incarnation,
            node,
            from,
        })]);
    }

    pub fn receive(&mut self, messages: &[Message<'_>]) {
        let (from, len) = (addr(250), 100);
        self.node
            .handle(self.now, node::Input::Datagram { from, len, messages });
    }

    /// Does the work of the key management's caller. The key of a rotation travels as plaintext.
    fn work(&mut self) {
        loop {
            if self.disk != Disk::Hangs && std::mem::take(&mut self.is_saving) {
                self.manager.push(match self.disk {
                    Disk::Fails => Input::Saved(Err("I/O error".to_owned())),
                    Disk::IsFull => Input::Unsaved,
                    _ => Input::Saved(Ok(())),
                });
            }
            if self.manager.has_work(self.now) {
                self.with(Manager::work);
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
                Some(Output::Changed { .. }) => {}
            }
        }
    }

    fn note_request(&mut self, effect: &Effect) {
        let request = match effect {
            Effect::Keyring { id, op, .. } => {
                let op = format!("{op:?}").to_lowercase();
                match self.node.key_claim(*id) {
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
                host.hear_alive(NAMES[other], other, 1);
            }
            host
        });
        Cluster { a, b, c }
    }

    pub fn hosts(&mut self) -> [&mut Host; 3] {
        [&mut self.a, &mut self.b, &mut self.c]
    }

    /// Lets this number of milliseconds pass.
    pub fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            while (0..NAMES.len()).any(|place| self.step(place)) {}
            for host in self.hosts() {
                host.now += Duration::from_millis(10);
                if host.node.next_deadline().is_some_and(|due| due <= host.now) {
                    host.node.handle(host.now, node::Input::Tick);
                }
            }
        }
    }

    /// Handles one output of a host's node. Returns false if there is none.
    fn step(&mut self, place: usize) -> bool {
        let hosts = self.hosts();
        hosts[place].work();
        match hosts[place].node.poll_outgoing() {
            None => return false,
            Some(Outgoing::Effect(Effect::Send { to, plain, .. })) => {
                let mut scratch = Scratch::default();
                let mut messages = decode_datagram(&plain, &mut scratch).unwrap().messages;
                messages.retain(|message| matches!(message, Message::User(_)));
                let target = (0..NAMES.len()).find(|other| addr(*other) == to);
                if let Some(target) = target.filter(|target| !hosts[*target].is_silent) {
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
                    *payload = keyring::encode_response(response).to_vec();
                }
                hosts[place].note_request(&effect);
                hosts[place].with(|manager, cx| manager.handle_effect(cx, effect));
            }
            Some(_) => {}
        }
        true
    }

    /// Makes "a" lead rotation 1, whose steps time out after this number of seconds.
    pub fn start(&mut self, plan: Plan, seconds: u64) {
        let (id, timeout) = (id(1), Duration::from_secs(seconds));
        self.a.manager.push(Input::Start { id, plan, timeout });
        self.run(300);
    }

    /// Passes a command to rotation 1, and lets this number of milliseconds pass.
    pub fn command(&mut self, command: Command, millis: u64) {
        self.a.manager.push(Input::Command { id: id(1), command });
        self.run(millis);
    }

    /// The last report of a rotation that "a" leads.
    pub fn last(&self) -> &Progress {
        &self.a.progress.last().expect("a report").1
    }

    #[track_caller]
    pub fn stop(&self) -> &Stop {
        match self.last() {
            Progress::Stopped(stop) => stop,
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    pub fn assert_done(&self) {
        assert!(matches!(self.last(), Progress::Done { .. }), "{:?}", self.last());
        assert_eq!([self.a.keys(), self.b.keys(), self.c.keys()], [[NEW]; 3]);
    }
}

pub fn ordinary() -> Plan {
    let skip = Default::default();
    Plan::Ordinary { skip }
}

/// An exclusive rotation of all three hosts.
pub fn exclusive(number: u8) -> Plan {
    let (key, hosts) = (key(number), NAMES.map(str::to_owned).into());
    Plan::Exclusive { key, hosts }
}

/// The command that replaces these keys. The first is the fallback.
pub fn switch(old: &[u8]) -> Command {
    Command::Switch {
        new: key(NEW),
        old: old.iter().copied().map(key).collect(),
        fallback: Some(key(old[0])),
    }
}
