//! A stolen member that attempts to keep a key in the keyrings of the others, and to learn their new one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_keys::{Cipher, Key, Keyring, MAX_KEYS};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::{HostId, Power, World};
use fyrd_core::endpoint::Link;
use fyrd_core::node::ExchangeId;
use fyrd_core::rotation::Plan;
use fyrd_core::wire::{
    FLAG_NO_BROADCAST, FLAG_STREAM_ANSWERS, KeyRequest, Message, Query, Relay, SerfMessage, StreamMessage,
};

/// The ways in which a thief interferes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Tactic {
    /// Installs its own key and lists the members' keys. It causes no partition, so rotations usually complete.
    Stealth,
    /// Also switches and removes keys.
    Sabotage,
    /// Also leads rotations of its own, whose key is sealed with its trusted host key.
    Rotations,
}

/// Sends any key request at any time: by datagram or stream, directly or through nested relays, and under each key
/// that it knows.
#[derive(Debug)]
pub struct Thief {
    host: HostId,
    tactic: Tactic,
    rng: Xoshiro256PlusPlus,
    /// The cluster's keys that it has had, and its own.
    keys: Vec<Key>,
    own_key: Key,
    dials: u64,
}

impl Thief {
    /// Takes over a host.
    pub fn new(host: HostId, tactic: Tactic, seed: u64) -> Thief {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let own_key = draw_key(&mut rng);
        Thief {
            host,
            tactic,
            rng,
            keys: vec![own_key.clone()],
            own_key,
            dials: 0,
        }
    }

    /// Makes one random attack, if the stolen host is running.
    pub fn strike(&mut self, world: &mut World) {
        let host = world.host(self.host);
        if host.power() != Power::Up {
            return;
        }
        let Some(ring) = host.keyring() else {
            return;
        };

        let learned: Vec<Key> = ring
            .keys()
            .filter(|key| !self.keys.contains(key))
            .cloned()
            .collect();
        self.keys.extend(learned);

        let some_key = self.keys.choose(&mut self.rng).unwrap_or(&self.own_key).clone();
        match (self.rng.random_range(0..10), self.tactic) {
            (0, Tactic::Rotations) => self.start_rotation(world),
            (1, Tactic::Sabotage | Tactic::Rotations) => self.send(world, "use", Some(&some_key)),
            (2, Tactic::Sabotage | Tactic::Rotations) => self.send(world, "remove", Some(&some_key)),
            (3 | 4, _) => self.send(world, "list", None),
            _ => self.send(world, "install", Some(&self.own_key.clone())),
        }
    }

    /// Installs as many keys on a host as a keyring can hold.
    pub fn fill_ring(&mut self, world: &mut World, victim: HostId) {
        for _ in 0..MAX_KEYS {
            let key = draw_key(&mut self.rng);
            let query = self.query(world, "install", Some(&key), FLAG_NO_BROADCAST);
            world.forge(
                world.host(self.host).addr(),
                victim,
                encoded(|out| Message::User(&query).encode(out)),
            );
        }
    }

    /// Starts an exclusive rotation that leaves out a random subset of the hosts.
    fn start_rotation(&mut self, world: &mut World) {
        let host = world.host(self.host);
        if host.keys.is_as_serf
            || host.keys.led.iter().any(|run| run.is_running()) && self.rng.random_range(0..20) > 0
        {
            return;
        }

        let chosen = world.hosts().filter(|_| self.rng.random_range(0..4) > 0);
        let hosts: BTreeSet<String> = chosen.map(|id| world.host(id).name().to_owned()).collect();
        let key = draw_key(&mut self.rng);
        world.cancel_rotations(self.host);
        world.rotate(
            self.host,
            Plan::Exclusive {
                key: key.clone(),
                hosts,
            },
            key,
            |_| {},
        );
    }

    fn send(&mut self, world: &mut World, op: &str, key: Option<&Key>) {
        let members = world.node(self.host).members();
        let addrs: Vec<SocketAddr> = members
            .iter()
            .map(|member| member.addr.socket(member.port))
            .collect();
        let flags = if self.rng.random() { FLAG_NO_BROADCAST } else { 0 };
        let mut message = self.query(world, op, key, flags);
        let mut to = *addrs.choose(&mut self.rng).expect("a node lists itself");
        for _ in 0..self.rng.random_range(0..4) {
            let relay = SerfMessage::Relay(Relay {
                dest_addr: &octets(to),
                dest_port: to.port(),
                dest_name: "",
                inner: &message,
            });
            message = encoded(|out| relay.encode(out));
            to = *addrs.choose(&mut self.rng).expect("a node lists itself");
        }

        let host = &mut world.hosts[self.host.0];
        let net = &mut world.net;
        let mut envelope = host.envelope(net);
        // The newest key works best, but any may still be in some ring.
        let key = if self.rng.random() {
            self.keys.last()
        } else {
            self.keys.choose(&mut self.rng)
        };
        *envelope.keyring_mut() = key.cloned().map(Keyring::new);

        let nonce = self.rng.random();
        if self.rng.random_range(0..3) > 0 {
            let plain = encoded(|out| Message::User(&message).encode(out));
            let bytes = envelope
                .close_datagram(|| Ok(nonce), &plain, false)
                .expect("a nonce");
            host.transport.send(net, Link::Gossip, to, bytes.to_vec(), None);
        } else {
            let plain = encoded(|out| StreamMessage::User(&message).encode(out));
            let bytes = envelope.close_request(|| Ok(nonce), plain).expect("a nonce");
            self.dials += 1;
            // The endpoint counts its own exchanges up from 1.
            let id = ExchangeId(u64::MAX - self.dials);
            host.transport
                .dial(net, id, to, bytes, false, Duration::from_secs(1));
        }
    }

    fn query(&mut self, world: &World, op: &str, key: Option<&Key>, flags: u32) -> Vec<u8> {
        let host = world.host(self.host);
        let key = key.map_or_default(Key::to_wire);
        let clocks = world
            .hosts()
            .filter_map(|id| Some(world.host(id).node()?.marks().query));

        let query = SerfMessage::Query(Query {
            // A thief that listens knows the cluster's clock.
            ltime: clocks.max().unwrap_or(1) - 1,
            id: self.rng.random_range(0..1 << 31),
            addr: &octets(host.addr()),
            port: host.addr().port(),
            source_node: host.name(),
            flags: flags | FLAG_STREAM_ANSWERS,
            relay_factor: self.rng.random_range(0..3),
            timeout_ns: 1_000_000_000,
            name: &format!("_serf_{op}-key{}", if op == "list" { "s" } else { "" }),
            payload: &encoded(|out| SerfMessage::KeyRequest(KeyRequest { key: &key }).encode(out)),
            ..Query::default()
        });
        encoded(|out| query.encode(out))
    }
}

/// A random key.
pub(crate) fn draw_key(rng: &mut Xoshiro256PlusPlus) -> Key {
    Key::from_bytes(Cipher::Aes256Gcm, &rng.random::<[u8; 32]>()).expect("32 bytes are a key")
}

fn octets(addr: SocketAddr) -> Vec<u8> {
    fyrd_core::addr::RawAddr::from(addr.ip()).as_bytes().to_vec()
}

fn encoded(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out);
    out
}
