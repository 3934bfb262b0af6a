//! Finds a host that encrypts with a given key, so that `keys recover` can try a key before it replaces the keyring
//! (docs/internals/keyring.md#recovering-from-a-lock-out).
//!
//! Each host gets an ordinary TCP ping that is encrypted with the key, so Serf answers too. A host encrypts its reply
//! with its primary key, so a readable ack shows that it uses the key, and does not merely have it.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_keys::Key;

use super::{Endpoint, KeyProbeReport, Output};
use crate::envelope::{Mismatch, NonceResult, Received};
use crate::node::{Cause, ExchangeId, Failure};
use crate::swim::delegate::Contact;
use crate::time::Time;
use crate::wire::{Ping, StreamMessage};

/// The time after which a probe has ended.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first pings may take until the end of the probe, which a slow link needs. Later ones have a short timeout,
/// so that hosts that are down make room for others.
const PINGS_WITH_FULL_TIMEOUT: usize = 32;
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The limit of open connections starts low, which spares a thin link, and doubles in each interval.
const CONNECTIONS_AT_FIRST: usize = 8;
const CONNECTIONS_MAX: usize = 128;
const DOUBLING_INTERVAL: Duration = Duration::from_millis(500);

/// No further ping starts once this many hosts use another key, because each of them logs an error.
const REFUSALS_MAX: usize = 128;

/// Marks the exchanges of a probe. Token fetches and diagnostic pings use the two higher bits.
const PROBE_EXCHANGE_BIT: u64 = 1 << 61;

#[derive(Debug, Default)]
pub(super) struct KeyProber {
    running: Option<Box<KeyProbe>>,
    /// Counts across probes, so that a late reply to an earlier one is ignored.
    last_exchange: u64,
}

#[derive(Debug)]
struct KeyProbe {
    key: Key,
    waiting: VecDeque<Contact>,
    open: BTreeMap<ExchangeId, SocketAddr>,
    started_count: usize,
    connection_limit: usize,
    next_doubling: Time,
    ends_at: Time,
    report: KeyProbeReport,
}

impl KeyProber {
    pub fn is_probe_exchange(id: ExchangeId) -> bool {
        id.0 & PROBE_EXCHANGE_BIT != 0
    }

    pub fn next_deadline(&self) -> Option<Time> {
        let probe = self.running.as_ref()?;
        (probe.connection_limit < CONNECTIONS_MAX).then_some(probe.next_doubling)
    }
}

impl KeyProbe {
    /// The next host to ping and the timeout for it, if the limits allow another ping now.
    fn next_ping(&mut self, now: Time) -> Option<(Contact, Duration)> {
        if self.next_doubling <= now {
            self.connection_limit = (2 * self.connection_limit).min(CONNECTIONS_MAX);
            self.next_doubling = now + DOUBLING_INTERVAL;
        }

        let is_decided = self.report.found.is_some() || self.report.other_key >= REFUSALS_MAX;
        if is_decided || self.open.len() >= self.connection_limit || now + SHORT_TIMEOUT > self.ends_at {
            return None;
        }

        let target = self.waiting.pop_front()?;
        self.started_count += 1;
        let timeout = if self.started_count <= PINGS_WITH_FULL_TIMEOUT {
            self.ends_at.since(now)
        } else {
            SHORT_TIMEOUT
        };
        Some((target, timeout))
    }
}

impl Endpoint {
    /// Looks for a known member or seed that encrypts with this key. An [`Output::KeyProbed`] follows within ten
    /// seconds. The keyring is unchanged, and no message contains the key. Abandons an earlier probe.
    #[doc(hidden)]
    pub fn probe_key(&mut self, now: Time, key: Key) {
        self.now = now;
        self.key_prober.running = Some(Box::new(KeyProbe {
            key,
            waiting: self.node.key_probe_targets().into(),
            open: BTreeMap::new(),
            started_count: 0,
            connection_limit: CONNECTIONS_AT_FIRST,
            next_doubling: now + DOUBLING_INTERVAL,
            ends_at: now + PROBE_TIMEOUT,
            report: KeyProbeReport::default(),
        }));
    }

    /// Starts the pings that are due, or ends the probe.
    pub(super) fn continue_key_probe(&mut self, nonce: &mut dyn FnMut() -> NonceResult) {
        let Some(mut probe) = self.key_prober.running.take() else {
            return;
        };

        while let Some((target, timeout)) = probe.next_ping(self.now) {
            let envelope = self.envelope.with_only_key(probe.key.clone());
            let Ok(bytes) = envelope.close_request(&mut *nonce, encode_ping(&target)) else {
                probe.report.untried += 1;
                continue;
            };

            self.key_prober.last_exchange += 1;
            let id = ExchangeId(PROBE_EXCHANGE_BIT | self.key_prober.last_exchange);
            probe.open.insert(id, target.addr);
            self.emit(Output::Dial {
                id,
                to: target.addr,
                bytes,
                expect_reply: true,
                timeout,
            });
        }

        if probe.report.found.is_some() || probe.open.is_empty() {
            probe.report.untried += probe.waiting.len();
            self.emit(Output::KeyProbed(probe.report));
        } else {
            self.key_prober.running = Some(probe);
        }
    }

    pub(super) fn handle_key_probe_reply(
        &mut self,
        id: ExchangeId,
        reply: Result<Option<Received>, Failure>,
    ) {
        let Some(probe) = &mut self.key_prober.running else {
            return;
        };
        let Some(host) = probe.open.remove(&id) else {
            return;
        };

        let envelope = self.envelope.with_only_key(probe.key.clone());
        let is_ack = reply.and_then(|reply| {
            let Some(reply) = reply else { return Ok(false) };
            let mut opened = envelope.unseal_stream(host, reply)?;
            Ok(matches!(opened.message(), Ok(StreamMessage::Ack(_))))
        });
        match is_ack.map_err(|failure| failure.cause) {
            Ok(true) => probe.report.found = Some(host),
            Err(Cause::Encryption(Mismatch::OtherKey)) => probe.report.other_key += 1,
            _ => probe.report.silent += 1,
        }
    }
}

/// The ping names no sender, because an agent that is alone would join that sender.
fn encode_ping(target: &Contact) -> Vec<u8> {
    let ping = Ping {
        node: target.name.as_deref().unwrap_or_default(),
        ..Ping::default()
    };
    let mut plain = Vec::new();
    StreamMessage::Ping(ping).encode(&mut plain);
    plain
}
