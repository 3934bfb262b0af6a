//! The state that the parts of the Serf layer share: the time, the facts about this node, and the queues for
//! output.

use std::fmt::Arguments;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use tracing::warn;

use super::broadcasts::Broadcasts;
use super::keyring::{Holding, MissedSwitch};
use super::measures::SerfMeasures;
use super::memory::Record;
use super::types::{Answer, CommandId, Effect, Event, Outgoing};
use super::{Ask, NodeConfig, Timer};
use crate::outbox::Outbox;
use crate::swim::members::Facts;
use crate::swim::packet::PacketBuilder;
use crate::time::Time;
use crate::timers::Timers;
use crate::wire::with_message;

/// The shared state of the Serf layer. Each part gets it together with the input that the part handles.
#[derive(Debug)]
pub(super) struct Context {
    /// The time of the input.
    pub now: Time,
    pub config: NodeConfig,
    /// The name, address, tags and versions that this node announces.
    pub facts: Facts,
    /// True if this node has begun to leave.
    pub is_leaving: bool,
    pub holding: Holding,
    /// True if this node has a keyring, and rejects plaintext.
    pub is_encrypted: bool,
    /// Cleared by the next change of the keyring.
    pub missed_switch: Option<MissedSwitch>,
    pub rng: Xoshiro256PlusPlus,
    pub timers: Timers<Timer>,
    pub broadcasts: Broadcasts,
    /// Work for the caller. The SWIM layer puts its messages here, too.
    pub outgoing: Outbox<Outgoing>,
    pub asks: Outbox<Ask>,
    /// User messages of this node to itself.
    pub loopback: Outbox<Vec<u8>>,
    /// The number of messages from peers that were refused.
    pub refused: u64,
    pub measures: SerfMeasures,
}

impl Context {
    pub fn new(now: Time, config: NodeConfig, facts: Facts, rng: Xoshiro256PlusPlus) -> Context {
        Context {
            now,
            config,
            facts,
            is_leaving: false,
            holding: Holding::Nothing,
            is_encrypted: false,
            missed_switch: None,
            rng,
            timers: Timers::default(),
            broadcasts: Broadcasts::default(),
            outgoing: Outbox::default(),
            asks: Outbox::default(),
            loopback: Outbox::default(),
            refused: 0,
            measures: SerfMeasures::default(),
        }
    }

    /// Returns true if `name` is the name of this node.
    pub fn is_me(&self, name: &str) -> bool {
        *self.facts.name == *name
    }

    /// Sets a timer that fires `after` the time of this input.
    pub fn wait(&mut self, after: Duration, timer: Timer) {
        self.timers.set(self.now + after, timer);
    }

    /// Queues work for the caller.
    pub fn emit(&mut self, work: impl Into<Outgoing>) {
        self.outgoing.push_back(work.into());
    }

    pub fn tell(&mut self, event: Event) {
        self.emit(Effect::Event(Arc::new(event)));
    }

    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        self.emit(Effect::Answer { id, answer });
    }

    /// Sends a user message by datagram, without a checksum: memberlist adds one only to gossip.
    ///
    /// A message to this node skips the network, because a NAT without hairpinning would drop it.
    pub fn send(&mut self, to: SocketAddr, plain: Vec<u8>) {
        if to == self.facts.socket() {
            self.loopback.push_back(plain);
            return;
        }
        let crc = false;
        self.emit(Effect::Send { to, plain, crc });
    }

    /// Moves the message that was just sent into the datagram before it, if that is a ping or an ack to the same address.
    pub fn share_datagram(&mut self) {
        let room = self.datagram_room();
        self.outgoing.merge_last(|first, second| {
            let (
                Outgoing::Effect(Effect::Send {
                    to,
                    plain,
                    crc: false,
                }),
                Outgoing::Effect(Effect::Send {
                    to: next,
                    plain: message,
                    ..
                }),
            ) = (first, second)
            else {
                return false;
            };
            let both = with_message(plain, message).filter(|both| to == next && both.len() <= room);
            both.map(|both| *plain = both).is_some()
        });
    }

    fn datagram_room(&self) -> usize {
        let overhead = self.config.seal_overhead + self.config.label_overhead;
        self.config.profile.udp_buffer_size.saturating_sub(overhead)
    }

    /// The length of the longest message that gossip can carry.
    pub fn gossip_room(&self) -> usize {
        PacketBuilder::new(self.datagram_room(), 0).whole()
    }

    /// Sends a user message over a stream.
    pub fn stream(&mut self, to: SocketAddr, plain: Vec<u8>) {
        if to == self.facts.socket() {
            self.loopback.push_back(plain);
            return;
        }
        let message = plain[1..].to_vec();
        self.asks.push_back(Ask::Stream { to, message });
    }

    /// Sends a user message by datagram if it fits one, and otherwise over a stream.
    pub fn send_any_size(&mut self, to: SocketAddr, plain: Vec<u8>) {
        if plain.len() <= self.datagram_room() {
            self.send(to, plain);
        } else {
            self.stream(to, plain);
        }
    }

    /// Returns true if this node repairs what gossip has lost. A profile with `as_serf` does not.
    pub fn repairs(&self) -> bool {
        !self.config.profile.behaves_as_serf()
    }

    /// Returns true if this is a key command, which a node neither sends nor obeys while it accepts plaintext.
    pub fn bars_query(&self, name: &str, payload: &[u8]) -> bool {
        self.holding == Holding::Unencrypted && self.holding.blocks_query(name, payload)
    }

    /// Sends a change to the store, if there is one.
    pub fn record(&mut self, record: impl FnOnce() -> Record) {
        if self.config.records {
            self.emit(Effect::Record(record()));
        }
    }

    /// Counts and logs a message from a peer that is refused.
    pub fn refuse(&mut self, what: Arguments<'_>) {
        self.refused += 1;
        warn!(target: "serf", "Refused {what} ({} refused in total)", self.refused);
    }
}
