//! Diagnostic pings, for `fyrd ping`: a small datagram, a full-size one and a ping over TCP, all with this cluster's
//! key and label. If UDP gets an answer, a series of small datagrams measures the loss. If not, other members are asked to
//! try, and a ping without a source address shows whether the announced address is to blame.
//!
//! They are ordinary SWIM pings, so Serf answers them. The failure detector never sees them, and they never cause a
//! join: a ping to a host that is not a live member names neither side, and the gossip on its ack is dropped.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{Endpoint, PingError, PingId, PingReport, PingTarget, Route, TcpResult};
use crate::envelope::Received;
use crate::msgpack::Writer;
use crate::node::{Cause, Effect, ExchangeId, Failure};
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::{GATEWAY, GUEST, IndirectPing, Message, Ping, StreamMessage, has_tag};

/// The number of diagnostic pings that may run at the same time.
const PINGS_MAX: usize = 256;

/// A datagram without an answer is sent this many times, [`INTERVAL`] apart.
const ROUNDS: u32 = 3;

const INTERVAL: Duration = Duration::from_secs(1);

/// The number of small datagrams that measure the loss, and the pause between them.
const SERIES: u32 = 20;
const SERIES_PAUSE: Duration = Duration::from_millis(20);

const TCP_TIMEOUT: Duration = Duration::from_secs(4);

/// The number of other members that are asked in each round after the first.
const HELPERS: usize = 2;

/// The time after the last ping for which late acks are recognised.
const LINGER: Duration = Duration::from_secs(300);

/// The size of a small ping. An agent sends a stranger no more bytes than it has received from it.
const SMALL: usize = 96;

// The failure detector counts its sequence numbers and exchanges up from 1, so it does not reach these.
const OWN_SEQ: u32 = 0xe000_0000;
const STRANGER_SEQ: u32 = 0xf000_0000;
const OWN_EXCHANGE: u64 = 1 << 63;

/// The running diagnostic pings.
#[derive(Debug, Default)]
pub(super) struct Pings {
    running: BTreeMap<PingId, Running>,
    last_id: u64,
    last_seq: u32,
    /// `None` if no ack can be late, which keeps the receive path free of this module.
    listen_until: Option<Time>,
}

#[derive(Debug)]
struct Running {
    report: PingReport,
    /// The target's announced facts, if it is another live member.
    member: Option<Arc<Facts>>,
    dialled: Time,
    next_round: Time,
    /// The number of rounds that have begun. The first answer ends them, and begins the series.
    round: u32,
    has_timed_out: bool,
    /// The datagrams without an answer.
    sent: Vec<(u32, Time, Kind)>,
    has_tcp_result: bool,
}

#[derive(Debug)]
enum Kind {
    Small,
    Full,
    /// A ping that names no source address. It has the announced one, for the report.
    Sourceless(SocketAddr),
    Through(Arc<str>),
}

impl Running {
    fn deadline(&self) -> Option<Time> {
        let is_answered = self.report.answered >= SERIES && self.report.full_udp.is_some();
        (!is_answered && !self.has_timed_out).then_some(self.next_round)
    }

    /// The round-trip time of UDP. A full-size datagram proves the path for small ones.
    fn round_trip(&self) -> Option<Duration> {
        self.report.udp.or(self.report.full_udp)
    }

    fn note_ack(&mut self, now: Time, seq_no: u32) {
        let Some(place) = self.sent.iter().position(|(sent, ..)| *sent == seq_no) else {
            return;
        };
        let had_answer = self.round_trip().is_some();
        let report = &mut self.report;
        match self.sent.swap_remove(place) {
            (_, at, Kind::Small) => {
                report.udp.get_or_insert(now.since(at));
                report.answered += 1;
            }
            (_, at, Kind::Full) => report.full_udp = report.full_udp.or(Some(now.since(at))),
            (_, _, Kind::Sourceless(announced)) => report.unreached = Some(announced),
            (_, _, Kind::Through(name)) => report.through = Some(name),
        }
        if !had_answer && self.round_trip().is_some() {
            self.next_round = now + SERIES_PAUSE;
        }
    }
}

impl Pings {
    pub fn next_deadline(&self) -> Option<Time> {
        self.running.values().filter_map(Running::deadline).min()
    }

    /// Notes the acks of a datagram. Returns true if the datagram comes from a stranger, and must be dropped.
    pub fn note_acks(&mut self, now: Time, messages: &[Message<'_>]) -> bool {
        self.listen_until.take_if(|until| *until < now);
        if self.listen_until.is_none() {
            return false;
        }
        let mut is_stranger = false;
        for message in messages {
            if let Message::Ack(ack) = message
                && ack.seq_no >= OWN_SEQ
            {
                is_stranger |= ack.seq_no >= STRANGER_SEQ;
                for ping in self.running.values_mut() {
                    ping.note_ack(now, ack.seq_no);
                }
            }
        }
        is_stranger
    }

    /// The next ping that has ended.
    pub fn poll(&mut self) -> Option<(PingId, Box<PingReport>)> {
        let has_ended = |_: &PingId, ping: &mut Running| ping.has_tcp_result && ping.deadline().is_none();
        let (id, ping) = self.running.extract_if(.., has_ended).next()?;
        let udp = ping.round_trip();
        let mut report = ping.report;
        report.udp = udp;
        if udp.is_some() {
            report.through = None;
            report.unreached = None;
        }
        Some((id, Box::new(report)))
    }

    /// Returns true if this exchange belongs to a diagnostic ping.
    pub fn owns(id: ExchangeId) -> bool {
        id.0 & OWN_EXCHANGE != 0
    }

    fn next_seq(&mut self, is_stranger: bool) -> u32 {
        self.last_seq = (self.last_seq + 1) % (STRANGER_SEQ - OWN_SEQ);
        self.last_seq + if is_stranger { STRANGER_SEQ } else { OWN_SEQ }
    }
}

impl Endpoint {
    /// Starts a diagnostic ping. An [`Output::Pinged`](super::Output::Pinged) follows within a few seconds.
    ///
    /// # Errors
    /// Returns an error if the target is unknown or not one host, or too many pings are running.
    pub fn ping(&mut self, now: Time, target: &PingTarget) -> Result<PingId, PingError> {
        if self.pings.running.len() >= PINGS_MAX {
            return Err(PingError::Busy);
        }
        self.now = now;
        let ping = self.aim(target)?;
        self.pings.last_id += 1;
        self.pings.listen_until = Some(now + LINGER);
        let id = PingId(self.pings.last_id);
        let mut plain = Vec::new();
        let own = self.node.own_facts();
        StreamMessage::Ping(ping_of(&own, &ping, OWN_SEQ)).encode(&mut plain);
        self.send(Effect::Exchange {
            id: ExchangeId(OWN_EXCHANGE | id.0),
            to: ping.report.to,
            plain,
            expect_reply: true,
            timeout: TCP_TIMEOUT,
        });
        self.pings.running.insert(id, ping);
        self.continue_pings(now);
        Ok(id)
    }

    /// Finds the address to which the node itself would send.
    fn aim(&self, target: &PingTarget) -> Result<Running, PingError> {
        let node = &self.node;
        let (facts, to) = match target {
            PingTarget::Member(name) => {
                let facts = node.facts_of(name);
                let facts = facts.ok_or_else(|| PingError::UnknownMember(name.clone()))?;
                let to = node.address_in_use(&facts);
                (Some(facts), to)
            }
            PingTarget::Address(to) => {
                let mut to = *to;
                to.set_ip(to.ip().to_canonical());
                (node.live_facts().find(|facts| facts.socket() == to).cloned(), to)
            }
        };
        let ip = to.ip();
        if ip.is_unspecified() || ip.is_multicast() || ip == IpAddr::from([255; 4]) || to.port() == 0 {
            return Err(PingError::NotUnicast(to));
        }
        let route = match &facts {
            Some(facts) if facts.socket() != to => Route::Inside,
            Some(facts) if has_tag(&facts.meta, GUEST) => {
                let mut there = node.live_facts().filter(|other| other.addr.ip() == ip);
                let gateway = there.find(|other| has_tag(&other.meta, GATEWAY));
                Route::Gateway(gateway.map(|gateway| Arc::clone(&gateway.name)))
            }
            _ => Route::Direct,
        };
        let report = PingReport {
            name: facts.as_ref().map(|facts| Arc::clone(&facts.name)),
            to,
            route,
            is_tunnelled: self.tunnels.route(to).is_some(),
            has_label: !self.envelope.label().is_empty(),
            is_encrypted: self.keyring().is_some(),
            udp: None,
            full_udp: None,
            full_size: node.max_datagram_size(),
            tcp: TcpResult::Failed(Cause::Local),
            through: None,
            unreached: None,
            sent: 0,
            answered: 0,
        };
        Ok(Running {
            report,
            member: facts.filter(|facts| node.is_live_peer(&facts.name)),
            dialled: self.now,
            next_round: self.now,
            round: 0,
            has_timed_out: false,
            sent: Vec::new(),
            has_tcp_result: false,
        })
    }

    /// Begins the rounds that are due.
    pub(super) fn continue_pings(&mut self, now: Time) {
        let is_due = |_: &PingId, ping: &mut Running| ping.deadline().is_some_and(|due| due <= now);
        let due: Vec<_> = self.pings.running.extract_if(.., is_due).collect();
        for (id, mut ping) in due {
            match ping.round_trip() {
                None if ping.round < ROUNDS => self.send_round(now, &mut ping),
                Some(round_trip) if ping.report.sent < SERIES => {
                    self.send_datagrams(now, &mut ping);
                    let is_last = ping.report.sent == SERIES;
                    ping.next_round = now
                        + if is_last {
                            round_trip + INTERVAL
                        } else {
                            SERIES_PAUSE
                        };
                }
                _ => ping.has_timed_out = true,
            }
            self.pings.running.insert(id, ping);
        }
    }

    /// Sends a small datagram, and a full-size one unless that has been answered.
    fn send_datagrams(&mut self, now: Time, ping: &mut Running) {
        let own = self.node.own_facts();
        let overhead = self.envelope.label_overhead() + self.envelope.seal_overhead();
        let full = (Kind::Full, ping.report.full_size.saturating_sub(overhead));
        let full = ping.report.full_udp.is_none().then_some(full);
        for (kind, size) in [(Kind::Small, SMALL)].into_iter().chain(full) {
            let seq_no = self.pings.next_seq(ping.member.is_none());
            self.send_plain(ping.report.to, padded(&ping_of(&own, ping, seq_no), size));
            ping.sent.push((seq_no, now, kind));
        }
        ping.report.sent += 1;
    }

    fn send_round(&mut self, now: Time, ping: &mut Running) {
        ping.round += 1;
        ping.next_round = now + INTERVAL;
        self.send_datagrams(now, ping);
        if ping.round <= 1 {
            return;
        }
        let Some(target) = ping.member.clone() else {
            return;
        };
        let own = self.node.own_facts();
        let seq_no = self.pings.next_seq(true);
        self.send_plain(ping.report.to, padded(&sourceless(seq_no), SMALL));
        ping.sent.push((seq_no, now, Kind::Sourceless(own.socket())));
        if ping.report.through.is_some() {
            return;
        }
        for helper in self.helpers(&target) {
            let seq_no = self.pings.next_seq(false);
            let request = IndirectPing {
                seq_no,
                node: &target.name,
                target: target.addr.as_bytes(),
                port: target.port,
                source_addr: own.addr.as_bytes(),
                source_port: own.port,
                source_node: &own.name,
                nack: false,
            };
            let mut plain = Vec::new();
            request.encode(&mut plain);
            self.send_plain(self.node.address_in_use(&helper), plain);
            ping.sent
                .push((seq_no, now, Kind::Through(Arc::clone(&helper.name))));
        }
    }

    fn helpers(&self, target: &Facts) -> Vec<Arc<Facts>> {
        let is_other =
            |facts: &&Arc<Facts>| facts.name != target.name && *facts.name != *self.node.local_name();
        let others: Vec<_> = self.node.live_facts().filter(is_other).collect();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.pings.last_seq.into());
        let chosen = others.sample(&mut rng, HELPERS);
        chosen.map(|facts| Arc::clone(facts)).collect()
    }

    fn send_plain(&mut self, to: SocketAddr, plain: Vec<u8>) {
        let crc = false;
        self.send(Effect::Send { to, plain, crc });
    }

    /// Handles the result of the ping over TCP. Nothing of the reply is kept but its kind.
    pub(super) fn end_tcp_ping(
        &mut self,
        now: Time,
        id: ExchangeId,
        reply: Result<Option<Received>, Failure>,
    ) {
        let Some(ping) = self.pings.running.get_mut(&PingId(id.0 & !OWN_EXCHANGE)) else {
            return;
        };
        let decrypt = |reply| self.envelope.unseal_stream(ping.report.to, reply);
        ping.has_tcp_result = true;
        ping.report.tcp = match reply.and_then(|reply| Ok(reply.map(decrypt).transpose()?)) {
            Ok(Some(mut opened)) => match opened.message() {
                Ok(StreamMessage::Ack(_)) => TcpResult::Answered(now.since(ping.dialled)),
                Ok(StreamMessage::Err(_)) => TcpResult::Rejected,
                _ => TcpResult::Failed(Cause::Protocol),
            },
            Ok(None) => TcpResult::Failed(Cause::Closed),
            Err(failure) => TcpResult::Failed(failure.cause),
        };
    }
}

/// A live member gets the ping of a probe, so that its ack takes the same way back. An agent that is alone joins whoever
/// pings it by name.
fn ping_of<'a>(own: &'a Facts, ping: &'a Running, seq_no: u32) -> Ping<'a> {
    match &ping.member {
        Some(member) => own.ping(&member.name, seq_no),
        None => sourceless(seq_no),
    }
}

/// A ping whose ack goes to the source of the datagram.
fn sourceless(seq_no: u32) -> Ping<'static> {
    Ping {
        seq_no,
        ..Ping::default()
    }
}

/// Encodes a ping with one more field, which receivers skip, so that it has `size` bytes and cannot be compressed.
fn padded(ping: &Ping<'_>, size: usize) -> Vec<u8> {
    let mut plain = Vec::with_capacity(size);
    ping.encode(&mut plain);
    // The key takes four bytes, and the header of a long value three.
    let room = size.saturating_sub(plain.len() + 7);
    if room > 0
        && let Some(fields) = plain.get_mut(1)
    {
        *fields += 1;
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(0);
        let padding: Vec<u8> = (0..room).map(|_| rng.random()).collect();
        Writer::new(&mut plain).raw("Pad").raw(padding);
    }
    plain
}
