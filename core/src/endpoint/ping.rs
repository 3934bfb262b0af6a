//! Diagnostic pings for `fyrd ping`: a small datagram, a full-size one and a ping over TCP, all with this
//! cluster's key and label. If UDP gets an ack, a series of small datagrams measures the packet loss. If not,
//! other members are asked to ping the target, and a ping without a source address shows whether this node's
//! announced address is at fault. If all of that works, a padded ping over TCP tests full-size segments, which
//! are larger than any datagram.
//!
//! They are ordinary SWIM pings, so Serf answers them. The failure detector never sees them, and they never
//! cause a join: a ping to a *stranger*, a host that is not a live member, names neither side, and the gossip
//! that is piggybacked on its ack is dropped.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{Endpoint, Output, PingError, PingId, PingReport, PingTarget, Route, TcpResult};
use crate::envelope::Received;
use crate::msgpack::Writer;
use crate::node::{Cause, ExchangeId, Failure};
use crate::serf::Packet;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::{GATEWAY, GUEST, IndirectPing, Message, Ping, StreamMessage, has_tag};

/// The number of diagnostic pings that may run at the same time.
const PINGS_MAX: usize = 256;

/// The number of attempts, [`ROUND_INTERVAL`] apart, while no datagram has been acknowledged.
const ROUNDS_MAX: u32 = 3;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The number of small datagrams that measure the packet loss, and the interval between them.
const LOSS_SERIES_LEN: u32 = 20;
const LOSS_SERIES_INTERVAL: Duration = Duration::from_millis(20);

/// The timeout of the TCP ping in probe timeouts, and its minimum. The ping takes two round trips.
const TCP_PROBE_TIMEOUTS: u32 = 3;
const TCP_TIMEOUT_MIN: Duration = Duration::from_secs(4);

/// The number of other members that are asked for an indirect ping in each round after the first.
const INDIRECT_PINGS_PER_ROUND: usize = 2;

/// How long after the start of the last ping late acks are still recognised.
const LATE_ACK_WINDOW: Duration = Duration::from_secs(300);

/// The size to which a small ping is padded, because an agent sends a non-member no more bytes than it has
/// received.
const SMALL_PING_BYTES: usize = 96;

/// The size of the padded TCP ping. It fills several segments, and is below the 8 KiB that Fyrd accepts for a ping.
const PADDED_TCP_PING_BYTES: usize = 4000;

/// A padded ping has stalled if the target ends it this much later than it has answered the small one. A Fyrd agent
/// waits at least a second for a request, but may give up before this node's timeout.
const PADDED_TCP_STALL: Duration = Duration::from_millis(500);

// Diagnostic pings use sequence numbers and exchange ids from these values on. The failure detector counts
// its own up from 1, so they do not collide.
const MEMBER_SEQ_BASE: u32 = 0xe000_0000;
const NON_MEMBER_SEQ_BASE: u32 = 0xf000_0000;
const PING_EXCHANGE_BIT: u64 = 1 << 63;

/// The running diagnostic pings.
#[derive(Debug, Default)]
pub(super) struct Pings {
    running: BTreeMap<PingId, RunningPing>,
    last_id: u64,
    last_seq: u32,
    /// Until when incoming acks are checked for diagnostic pings. While it is `None`, the receive path skips
    /// that.
    check_acks_until: Option<Time>,
}

#[derive(Debug)]
struct RunningPing {
    report: PingReport,
    /// The target's name and address, if it is another live member.
    member: Option<Arc<Facts>>,
    tcp_started_at: Time,
    next_round: Time,
    /// The number of rounds that have begun. The first ack ends the rounds, and starts the loss measurement.
    round: u32,
    has_timed_out: bool,
    /// The datagrams that have not been acknowledged: sequence number, send time and kind.
    unacked: Vec<(u32, Time, ProbeKind)>,
    tcp_stage: TcpStage,
}

/// The progress of the two pings over TCP. They run one after the other, so they share an exchange id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TcpStage {
    SmallSent,
    SmallEnded,
    PaddedSent,
    PaddedEnded,
}

#[derive(Debug)]
enum ProbeKind {
    Small,
    FullSize,
    /// A ping without a source address. Holds this node's announced address, for the report.
    Sourceless(SocketAddr),
    Indirect(Arc<str>),
}

impl RunningPing {
    fn deadline(&self) -> Option<Time> {
        let is_answered = self.report.answered >= LOSS_SERIES_LEN && self.report.full_udp.is_some();
        (!is_answered && !self.has_timed_out).then_some(self.next_round)
    }

    /// True if the ping waits for neither a datagram nor a TCP exchange.
    fn is_idle(&self) -> bool {
        matches!(self.tcp_stage, TcpStage::SmallEnded | TcpStage::PaddedEnded) && self.deadline().is_none()
    }

    /// True if only the padded TCP ping is left. After any other fault, its timeout would say nothing about the MTU.
    fn needs_padded_ping(&self) -> bool {
        self.tcp_stage == TcpStage::SmallEnded
            && matches!(self.report.tcp, TcpResult::Answered(_))
            && self.report.full_udp.is_some()
            && !self.report.has_packet_loss()
    }

    /// True if this failure of the padded TCP ping shows that its segments were dropped. A handshake has only small
    /// packets, so a failure to connect says nothing about the MTU.
    fn is_stall(&self, now: Time, cause: Cause) -> bool {
        match (cause, &self.report.tcp) {
            (Cause::Stalled, _) => true,
            (Cause::Closed | Cause::Reset, &TcpResult::Answered(small)) => {
                now.since(self.tcp_started_at) >= small + PADDED_TCP_STALL
            }
            _ => false,
        }
    }

    fn into_report(self) -> PingReport {
        let udp = self.round_trip();
        let mut report = self.report;
        report.udp = udp;
        if udp.is_some() {
            report.through = None;
            report.unreached = None;
        }
        report
    }

    /// The UDP round-trip time. If only the full-size datagram was acknowledged, its time is used.
    fn round_trip(&self) -> Option<Duration> {
        self.report.udp.or(self.report.full_udp)
    }

    fn record_ack(&mut self, now: Time, seq_no: u32) {
        let Some(index) = self.unacked.iter().position(|(sent, ..)| *sent == seq_no) else {
            return;
        };
        let had_answer = self.round_trip().is_some();
        let had_full_size_answer = self.report.full_udp.is_some();
        let report = &mut self.report;
        match self.unacked.swap_remove(index) {
            (_, at, ProbeKind::Small) => {
                report.udp.get_or_insert(now.since(at));
                report.answered += 1;
            }
            (_, at, ProbeKind::FullSize) => report.full_udp = report.full_udp.or(Some(now.since(at))),
            (_, _, ProbeKind::Sourceless(announced)) => report.unreached = Some(announced),
            (_, _, ProbeKind::Indirect(name)) => report.through = Some(name),
        }

        let has_series_begun = self.report.sent > self.round;
        if has_series_begun {
            return;
        }
        // The series repeats the full-size datagram until its ack arrives, which would flood a slow link. So it first
        // waits for that ack.
        if !had_full_size_answer && self.report.full_udp.is_some() {
            self.next_round = now + LOSS_SERIES_INTERVAL;
        } else if !had_answer && self.round_trip().is_some() {
            self.next_round = now + ROUND_INTERVAL;
        }
    }
}

impl Pings {
    pub fn next_deadline(&self) -> Option<Time> {
        self.running.values().filter_map(RunningPing::deadline).min()
    }

    /// Records the acks in a datagram. Returns true if one answers a ping to a non-member; the datagram must
    /// then be dropped, so that its gossip causes no join.
    pub fn record_acks(&mut self, now: Time, messages: &[Message<'_>]) -> bool {
        self.check_acks_until.take_if(|until| *until < now);
        if self.check_acks_until.is_none() {
            return false;
        }
        let mut is_stranger = false;
        for message in messages {
            if let Message::Ack(ack) = message
                && ack.seq_no >= MEMBER_SEQ_BASE
            {
                is_stranger |= ack.seq_no >= NON_MEMBER_SEQ_BASE;
                for ping in self.running.values_mut() {
                    ping.record_ack(now, ack.seq_no);
                }
            }
        }
        is_stranger
    }

    fn take_idle(&mut self) -> Option<(PingId, RunningPing)> {
        self.running.extract_if(.., |_, ping| ping.is_idle()).next()
    }

    /// Returns true if this exchange belongs to a diagnostic ping.
    pub fn is_ping_exchange(id: ExchangeId) -> bool {
        id.0 & PING_EXCHANGE_BIT != 0
    }

    fn next_seq(&mut self, is_stranger: bool) -> u32 {
        self.last_seq = (self.last_seq + 1) % (NON_MEMBER_SEQ_BASE - MEMBER_SEQ_BASE);
        self.last_seq
            + if is_stranger {
                NON_MEMBER_SEQ_BASE
            } else {
                MEMBER_SEQ_BASE
            }
    }
}

impl Endpoint {
    /// Starts a diagnostic ping. An [`Output::Pinged`] follows within a few seconds.
    ///
    /// # Errors
    /// Returns an error if the target is unknown or not a unicast address, or too many pings are running.
    pub fn ping(&mut self, now: Time, target: &PingTarget) -> Result<PingId, PingError> {
        if self.pings.running.len() >= PINGS_MAX {
            return Err(PingError::Busy);
        }

        self.now = now;
        let ping = self.prepare_ping(target)?;
        self.pings.last_id += 1;
        self.pings.check_acks_until = Some(now + LATE_ACK_WINDOW);
        let id = PingId(self.pings.last_id);

        let mut plain = Vec::new();
        let own = self.node.own_facts();
        StreamMessage::Ping(ping_message(&own, &ping, MEMBER_SEQ_BASE)).encode(&mut plain);
        self.send_tcp_ping(id, ping.report.to, plain);

        self.pings.running.insert(id, ping);
        self.continue_pings(now);
        Ok(id)
    }

    /// Resolves the target to the address that the node itself would send to, and creates the ping's state.
    fn prepare_ping(&self, target: &PingTarget) -> Result<RunningPing, PingError> {
        let node = &self.node;
        let (facts, to) = match target {
            PingTarget::Member(name) => {
                let facts = node.facts_of(name);
                let facts = facts.ok_or_else(|| PingError::UnknownMember(name.clone()))?;
                let to = node.gossip_address_of(&facts);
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
                let mut on_same_host = node.live_facts().filter(|other| other.addr.ip() == ip);
                let gateway = on_same_host.find(|other| has_tag(&other.meta, GATEWAY));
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
            has_padded_tcp_stalled: false,
        };
        Ok(RunningPing {
            report,
            member: facts.filter(|facts| node.is_live_peer(&facts.name)),
            tcp_started_at: self.now,
            next_round: self.now,
            round: 0,
            has_timed_out: false,
            unacked: Vec::new(),
            tcp_stage: TcpStage::SmallSent,
        })
    }

    /// Sends the datagrams that are due, and marks the pings whose time is up.
    pub(super) fn continue_pings(&mut self, now: Time) {
        let is_due = |_: &PingId, ping: &mut RunningPing| ping.deadline().is_some_and(|due| due <= now);
        let due: Vec<_> = self.pings.running.extract_if(.., is_due).collect();

        for (id, mut ping) in due {
            match ping.round_trip() {
                None if ping.round < ROUNDS_MAX => self.send_round(now, &mut ping),
                Some(round_trip) if ping.report.sent < LOSS_SERIES_LEN => {
                    self.send_datagrams(now, &mut ping);
                    let is_last = ping.report.sent == LOSS_SERIES_LEN;
                    ping.next_round = now
                        + if is_last {
                            round_trip + ROUND_INTERVAL
                        } else {
                            LOSS_SERIES_INTERVAL
                        };
                }
                _ => ping.has_timed_out = true,
            }
            self.pings.running.insert(id, ping);
        }
    }

    /// Reports each ping that has all its results, unless its padded TCP ping is still to be sent.
    pub(super) fn finish_idle_pings(&mut self) {
        while let Some((id, mut ping)) = self.pings.take_idle() {
            if ping.needs_padded_ping() {
                let own = self.node.own_facts();
                let message = ping_message(&own, &ping, MEMBER_SEQ_BASE);
                self.send_tcp_ping(id, ping.report.to, encode_padded(&message, PADDED_TCP_PING_BYTES));
                ping.tcp_stage = TcpStage::PaddedSent;
                ping.tcp_started_at = self.now;
                self.pings.running.insert(id, ping);
            } else {
                let report = Box::new(ping.into_report());
                self.emit(Output::Pinged { id, report });
            }
        }
    }

    /// Sends a small datagram, and a full-size one unless one has been acknowledged.
    fn send_datagrams(&mut self, now: Time, ping: &mut RunningPing) {
        let own = self.node.own_facts();
        let overhead = self.envelope.label_overhead() + self.envelope.seal_overhead();
        let full = (
            ProbeKind::FullSize,
            ping.report.full_size.saturating_sub(overhead),
        );
        let full = ping.report.full_udp.is_none().then_some(full);
        for (kind, size) in [(ProbeKind::Small, SMALL_PING_BYTES)].into_iter().chain(full) {
            let seq_no = self.pings.next_seq(ping.member.is_none());
            self.send_plain(
                ping.report.to,
                encode_padded(&ping_message(&own, ping, seq_no), size),
            );
            ping.unacked.push((seq_no, now, kind));
        }
        ping.report.sent += 1;
    }

    fn send_round(&mut self, now: Time, ping: &mut RunningPing) {
        ping.round += 1;
        let wait = if ping.round == ROUNDS_MAX {
            ROUND_INTERVAL.max(self.node.profile().probe_timeout)
        } else {
            ROUND_INTERVAL
        };
        ping.next_round = now + wait;
        self.send_datagrams(now, ping);

        if ping.round <= 1 {
            return;
        }
        let Some(target) = ping.member.clone() else {
            return;
        };

        let own = self.node.own_facts();
        let seq_no = self.pings.next_seq(true);
        self.send_plain(
            ping.report.to,
            encode_padded(&anonymous_ping(seq_no), SMALL_PING_BYTES),
        );
        ping.unacked
            .push((seq_no, now, ProbeKind::Sourceless(own.socket())));

        if ping.report.through.is_some() {
            return;
        }
        for helper in self.choose_indirect_pingers(&target) {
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
            self.send_plain(self.node.gossip_address_of(&helper), plain);
            ping.unacked
                .push((seq_no, now, ProbeKind::Indirect(Arc::clone(&helper.name))));
        }
    }

    fn choose_indirect_pingers(&self, target: &Facts) -> Vec<Arc<Facts>> {
        let is_other =
            |facts: &&Arc<Facts>| facts.name != target.name && *facts.name != *self.node.local_name();
        let others: Vec<_> = self.node.live_facts().filter(is_other).collect();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.pings.last_seq.into());
        let chosen = others.sample(&mut rng, INDIRECT_PINGS_PER_ROUND);
        chosen.map(|facts| Arc::clone(facts)).collect()
    }

    fn send_plain(&mut self, to: SocketAddr, plain: Vec<u8>) {
        let crc = false;
        self.send(Packet::Send { to, plain, crc });
    }

    fn send_tcp_ping(&mut self, id: PingId, to: SocketAddr, plain: Vec<u8>) {
        self.send(Packet::Exchange {
            id: ExchangeId(PING_EXCHANGE_BIT | id.0),
            to,
            plain,
            expect_reply: true,
            timeout: TCP_TIMEOUT_MIN.max(self.node.profile().probe_timeout * TCP_PROBE_TIMEOUTS),
        });
    }

    /// Handles the result of a ping over TCP. Only the type of the reply is used.
    pub(super) fn finish_tcp_ping(
        &mut self,
        now: Time,
        id: ExchangeId,
        reply: Result<Option<Received>, Failure>,
    ) {
        let Some(ping) = self.pings.running.get_mut(&PingId(id.0 & !PING_EXCHANGE_BIT)) else {
            return;
        };
        if ping.tcp_stage == TcpStage::PaddedSent {
            ping.tcp_stage = TcpStage::PaddedEnded;
            ping.report.has_padded_tcp_stalled =
                reply.is_err_and(|failure| ping.is_stall(now, failure.cause));
            return;
        }

        let decrypt = |reply| self.envelope.unseal_stream(ping.report.to, reply);
        ping.tcp_stage = TcpStage::SmallEnded;
        ping.report.tcp = match reply.and_then(|reply| Ok(reply.map(decrypt).transpose()?)) {
            Ok(Some(mut opened)) => match opened.message() {
                Ok(StreamMessage::Ack(_)) => TcpResult::Answered(now.since(ping.tcp_started_at)),
                Ok(StreamMessage::Err(_)) => TcpResult::Rejected,
                _ => TcpResult::Failed(Cause::Protocol),
            },
            Ok(None) => TcpResult::Failed(Cause::Closed),
            Err(failure) => TcpResult::Failed(failure.cause),
        };
    }
}

/// Builds the ping message. A live member gets the same one as in a probe, so that its ack takes the same
/// path. Other hosts get an anonymous one, because an agent that is alone joins whoever pings it by name.
fn ping_message<'a>(own: &'a Facts, ping: &'a RunningPing, seq_no: u32) -> Ping<'a> {
    match &ping.member {
        Some(member) => own.ping(&member.name, seq_no),
        None => anonymous_ping(seq_no),
    }
}

/// A ping without names or a source address, whose ack goes to the datagram's source.
fn anonymous_ping(seq_no: u32) -> Ping<'static> {
    Ping {
        seq_no,
        ..Ping::default()
    }
}

/// Encodes a ping, and pads it to `size` bytes with an incompressible field that receivers skip.
fn encode_padded(ping: &Ping<'_>, size: usize) -> Vec<u8> {
    let mut plain = Vec::with_capacity(size);
    ping.encode(&mut plain);
    // The field's name takes four bytes, and the header of a long value three.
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
