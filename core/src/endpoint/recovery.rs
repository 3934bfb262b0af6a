//! A host that has missed a rotation fetches its recovery token over one outgoing stream
//! (docs/internals/protocol.md#fetching-a-recovery-token).
//!
//! The two sides share no cluster key. So the stream is encrypted with a ticket, a key that is derived from the retired
//! one. A ticket has no other use, and the token inside is sealed with the two hosts' keys (HPKE, RFC 9180).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};
use tracing::warn;

use super::{Endpoint, Output, Queued};
use crate::envelope::{Drawn, Received};
use crate::node::{ExchangeId, Failure, StreamId};
use crate::serf::host_keys::{Event, ticket};
use crate::serf::keyring::MissedSwitch;
use crate::time::Time;
use crate::wire::put_label;

/// The ID of a fetch. The node counts its exchanges from 0, and diagnostic pings set the highest bit.
pub(super) const FETCH: ExchangeId = ExchangeId(1 << 62);

/// The shortest time between two fetches of a host that has lost its cluster, and of any other. Each follows a refused
/// stream, so the node's dialling sets the rate.
const FETCH_GAP: Duration = Duration::from_secs(1);
const FETCH_GAP_IN_CLUSTER: Duration = Duration::from_secs(5);

/// The timeout of a fetch, and the time for which the caller may answer a request.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest encrypted request, which has the name of a host.
const REQUEST_MAX: usize = 512;

/// The number of requests that wait for the caller.
const REQUESTS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// The tickets that this member accepts.
    tickets: Option<Keyring>,
    /// The requests that the caller has to answer, each with its ticket and its time.
    requests: BTreeMap<StreamId, (Key, Time)>,
    /// The running fetch: its ticket, and the key that this is derived from.
    fetch: Option<(Key, Fingerprint)>,
    next_fetch: Time,
}

/// A message that waits for its nonce, with the ticket that encrypts it.
#[derive(Debug)]
pub(super) enum Ticketed {
    Request(SocketAddr, Key, String),
    Token(StreamId, Key, String),
}

impl Endpoint {
    /// Call this when a member has replied, under `key`, that it cannot decrypt this node's request.
    pub(super) fn note_rejected_key(&mut self, member: SocketAddr, key: Option<Fingerprint>) {
        self.fetch_token(member);
        let ring = self.keyring();
        let Some((ring, key)) = ring
            .zip(key)
            .filter(|(ring, key)| ring.primary().fingerprint() != *key)
        else {
            return;
        };
        let is_held = ring.held().any(|held| held.fingerprint() == key);
        let missed = MissedSwitch { member, key, is_held };
        if self
            .node
            .set_missed_switch(Some(missed))
            .is_none_or(|old| old.key != key)
        {
            warn!(target: "serf", "{missed}");
        }
    }

    /// Asks the member at this address for a token, because it seems to have another key.
    pub(super) fn fetch_token(&mut self, from: SocketAddr) {
        let is_free = self.recovery.fetch.is_none() && self.recovery.next_fetch <= self.now;
        if !is_free || self.node.host_keys().is_none() {
            return;
        }
        let Some(ring) = self.keyring().filter(|ring| !ring.holds_back()) else {
            return;
        };
        let ticket = ticket(ring.primary());
        let primary = ring.primary().fingerprint();
        let name = self.node.local_name().to_owned();
        self.recovery.fetch = Some((ticket.clone(), primary));
        self.queue
            .push_back(Queued::Ticketed(Ticketed::Request(from, ticket, name)));
    }

    pub(super) fn end_fetch(&mut self, reply: Result<Option<Received>, Failure>) {
        let gap = if self.node.has_lost_cluster() {
            FETCH_GAP
        } else {
            FETCH_GAP_IN_CLUSTER
        };
        self.recovery.next_fetch = self.now + gap;
        if let (Some((ticket, replaces)), Ok(Some(reply))) = (self.recovery.fetch.take(), reply)
            && let Some((token, _)) = self.open_with(&Keyring::new(ticket), &reply)
        {
            self.emit(Output::HostKeys(Event::Token { token, replaces }));
        }
    }

    pub(super) fn accept_tickets(&mut self, tickets: Vec<Key>) {
        self.recovery.tickets = Keyring::from_keys(tickets).ok();
    }

    /// Returns true if the request of a stream asks for a token.
    pub(super) fn take_token_request(&mut self, stream: StreamId, request: &Received) -> bool {
        let is_short = matches!(request, Received::Sealed { block, .. } if block.len() <= REQUEST_MAX);
        if !is_short {
            return false;
        }
        let tickets = self.recovery.tickets.as_ref();
        let Some((name, ticket)) = tickets.and_then(|tickets| self.open_with(tickets, request)) else {
            return false;
        };
        let requests = &mut self.recovery.requests;
        let now = self.now;
        requests.retain(|_, (_, at)| now.since(*at) < FETCH_TIMEOUT);
        let output = if requests.len() < REQUESTS_MAX {
            requests.insert(stream, (ticket.clone(), now));
            Output::HostKeys(Event::TokenWanted { stream, name, ticket })
        } else {
            Output::Close(stream)
        };
        self.emit(output);
        true
    }

    pub(super) fn answer_token_request(&mut self, stream: StreamId, token: Option<String>) {
        match (self.recovery.requests.remove(&stream), token) {
            (Some((ticket, _)), Some(token)) => self
                .queue
                .push_back(Queued::Ticketed(Ticketed::Token(stream, ticket, token))),
            _ => self.emit(Output::Close(stream)),
        }
    }

    pub(super) fn encrypt_with_ticket(
        &mut self,
        message: Ticketed,
        nonce: &mut dyn FnMut() -> Drawn,
    ) -> Option<Output> {
        let label = self.envelope.label();
        let mut seal = |ticket, text: String| {
            Keyring::new(ticket)
                .seal_stream(&nonce().ok()?, label, text.as_bytes())
                .ok()
        };
        match message {
            Ticketed::Token(id, ticket, token) => {
                Some(seal(ticket, token).map_or(Output::Close(id), |bytes| Output::Reply { id, bytes }))
            }
            Ticketed::Request(to, ticket, name) => {
                let Some(sealed) = seal(ticket, name) else {
                    self.recovery.fetch = None;
                    return None;
                };
                let mut bytes = Vec::new();
                put_label(label, &mut bytes);
                bytes.extend(sealed);
                Some(Output::Dial {
                    id: FETCH,
                    to,
                    bytes,
                    expect_reply: true,
                    timeout: FETCH_TIMEOUT,
                })
            }
        }
    }

    /// Decrypts a message with one of these tickets. Returns its text and that ticket.
    fn open_with(&self, tickets: &Keyring, message: &Received) -> Option<(String, Key)> {
        let Received::Sealed { header, block } = message else {
            return None;
        };
        let mut block = block.clone();
        let (plain, used) = tickets
            .open_stream(header, self.envelope.label(), &mut block, None)
            .ok()?;
        let ticket = tickets.keys().find(|ticket| ticket.fingerprint() == used)?;
        Some((std::str::from_utf8(plain).ok()?.to_owned(), ticket.clone()))
    }
}
