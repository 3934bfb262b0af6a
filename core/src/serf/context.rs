//! The state that all components of the Serf layer share: the current time, this node's identity, the timers,
//! and the output queues.
//!
//! *Repair* is Fyrd's recovery of lost gossip: it fetches missed events and retries queries, which Serf does
//! not.

use std::fmt::Arguments;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use tracing::warn;

use super::broadcasts::Broadcasts;
use super::key_history::OwnKeys;
use super::keyring::{KeyRestriction, MissedPrimaryKeyChange};
use super::measures::SerfMeasures;
use super::memory::{KeyHistory, Record};
use super::types::{Answer, CommandId, Effect, Event, Outgoing, Packet};
use super::{NodeConfig, SwimRequest, Timer};
use crate::outbox::Outbox;
use crate::swim::members::Facts;
use crate::swim::packet::PacketBuilder;
use crate::time::Time;
use crate::timers::Timers;
use crate::wire::with_message;

/// The shared state of the Serf layer, which each component receives with every input.
#[derive(Debug)]
pub(super) struct Context {
    /// The time of the input that is being handled.
    pub now: Time,
    pub config: NodeConfig,
    /// The number of bytes that the label and encryption add to a datagram.
    overhead: usize,
    /// The name, address, tags and versions that this node announces.
    pub facts: Facts,
    /// True if this node has begun to leave.
    pub is_leaving: bool,
    pub keys: OwnKeys,
    pub key_restriction: KeyRestriction,
    /// True if this node has a keyring, and rejects plaintext.
    pub is_encrypted: bool,
    /// Evidence that the cluster uses another primary key. The next change of the keyring clears it.
    pub missed_primary_key_change: Option<MissedPrimaryKeyChange>,
    pub rng: Xoshiro256PlusPlus,
    pub timers: Timers<Timer>,
    pub broadcasts: Broadcasts,
    /// The output queue for the driver. The SWIM layer puts its packets here, too.
    pub outgoing: Outbox<Outgoing>,
    /// Requests to the SWIM layer.
    pub swim_requests: Outbox<SwimRequest>,
    /// Messages that this node has addressed to itself, which bypass the network.
    pub loopback: Outbox<Vec<u8>>,
    /// The number of messages from peers that were refused.
    pub refused_messages: u64,
    pub measures: SerfMeasures,
}

impl Context {
    pub fn new(
        now: Time,
        config: NodeConfig,
        overhead: usize,
        facts: Facts,
        rng: Xoshiro256PlusPlus,
    ) -> Context {
        Context {
            now,
            config,
            overhead,
            facts,
            is_leaving: false,
            keys: OwnKeys::default(),
            key_restriction: KeyRestriction::Unrestricted,
            is_encrypted: false,
            missed_primary_key_change: None,
            rng,
            timers: Timers::default(),
            broadcasts: Broadcasts::default(),
            outgoing: Outbox::default(),
            swim_requests: Outbox::default(),
            loopback: Outbox::default(),
            refused_messages: 0,
            measures: SerfMeasures::default(),
        }
    }

    /// Returns true if `name` is the name of this node.
    pub fn is_me(&self, name: &str) -> bool {
        *self.facts.name == *name
    }

    /// Sets a timer that fires `after` the current time.
    pub fn set_timer(&mut self, after: Duration, timer: Timer) {
        self.timers.set(self.now + after, timer);
    }

    /// Queues an output for the driver.
    pub fn emit(&mut self, work: impl Into<Outgoing>) {
        self.outgoing.push_back(work.into());
    }

    pub fn emit_event(&mut self, event: Event) {
        self.emit(Effect::Event(Arc::new(event)));
    }

    /// Changes the key history, if there is one, and stores the result.
    pub fn update_key_history(&mut self, change: impl FnOnce(&mut KeyHistory)) {
        let Some(mut history) = self.keys.history.clone() else {
            return;
        };
        change(&mut history);
        if self.keys.history.as_ref() != Some(&history) {
            self.keys.history = Some(history);
            self.record_key_history();
        }
    }

    pub fn record_key_history(&mut self) {
        if let Some(history) = self.keys.history.clone() {
            self.emit_record(|| Record::KeyHistory(history));
        }
    }

    pub fn answer_command(&mut self, id: CommandId, answer: Answer) {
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
        self.emit(Packet::Send { to, plain, crc });
    }

    /// Piggybacks the last queued datagram on the one before it, if that is a ping or an ack to the same
    /// address.
    pub fn piggyback_last_message(&mut self) {
        let room = self.max_datagram_len();
        self.outgoing.merge_last(|first, second| {
            let (
                Outgoing::Packet(Packet::Send {
                    to,
                    plain,
                    crc: false,
                }),
                Outgoing::Packet(Packet::Send {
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

    fn max_datagram_len(&self) -> usize {
        self.config.profile.udp_buffer_size.saturating_sub(self.overhead)
    }

    /// The length of the longest message that gossip can carry.
    pub fn max_gossip_len(&self) -> usize {
        PacketBuilder::new(self.max_datagram_len(), 0).whole()
    }

    /// Sends a user message over a stream.
    pub fn send_by_stream(&mut self, to: SocketAddr, plain: Vec<u8>) {
        if to == self.facts.socket() {
            self.loopback.push_back(plain);
            return;
        }
        let message = plain[1..].to_vec();
        self.swim_requests.push_back(SwimRequest::Stream { to, message });
    }

    /// Sends a user message by datagram if it fits one, and otherwise over a stream.
    pub fn send_by_datagram_or_stream(&mut self, to: SocketAddr, plain: Vec<u8>) {
        if plain.len() <= self.max_datagram_len() {
            self.send(to, plain);
        } else {
            self.send_by_stream(to, plain);
        }
    }

    /// Returns true if Fyrd's repair of lost gossip is enabled. A profile with `as_serf` turns it off.
    pub fn is_repair_enabled(&self) -> bool {
        !self.config.profile.behaves_as_serf()
    }

    /// Returns true if the query is a key command and this node still accepts plaintext, so that it must
    /// neither send nor execute the query.
    pub fn is_forbidden_key_query(&self, name: &str, payload: &[u8]) -> bool {
        self.key_restriction == KeyRestriction::AcceptsPlaintext
            && self.key_restriction.blocks_query(name, payload)
    }

    /// Emits a record for the snapshot, if the node has a snapshot.
    pub fn emit_record(&mut self, record: impl FnOnce() -> Record) {
        if self.config.records {
            self.emit(Effect::Record(record()));
        }
    }

    /// Counts and logs a rejected message from a peer.
    pub fn log_refusal(&mut self, what: Arguments<'_>) {
        self.refused_messages += 1;
        warn!(target: "serf", "Refused {what} ({} refused in total)", self.refused_messages);
    }
}
