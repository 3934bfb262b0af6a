//! Lets a host that has missed a key rotation fetch a recovery token, which contains the current key, over
//! one TCP stream (docs/internals/protocol.md#fetching-a-recovery-token).
//!
//! The two sides share no cluster key. So the stream is encrypted with a *ticket*, a key that is derived from
//! the retired one. A ticket has no other use, and the token inside is sealed with the two hosts' keys (HPKE,
//! RFC 9180).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_keys::{Fingerprint, Key, Keyring};
use tracing::warn;

use super::{Endpoint, Output, Queued};
use crate::envelope::{NonceResult, Received};
use crate::node::{ExchangeId, Failure, StreamId};
use crate::serf::host_keys::{Event, ticket};
use crate::serf::keyring::MissedPrimaryKeyChange;
use crate::time::Time;
use crate::wire::put_label;

/// The exchange id of a token fetch. It cannot collide: the node counts its exchanges from 0, and diagnostic
/// pings set the highest bit.
pub(super) const TOKEN_FETCH_ID: ExchangeId = ExchangeId(1 << 62);

/// The minimum time between two token fetches: while the host has lost its cluster, and otherwise. Only a
/// rejected stream triggers a fetch, so the node's connection attempts set the actual rate.
const FETCH_INTERVAL_ISOLATED: Duration = Duration::from_secs(1);
const FETCH_INTERVAL_IN_CLUSTER: Duration = Duration::from_secs(5);

/// The timeout of a token fetch, and the time within which the caller must answer a peer's request.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of an encrypted token request, which contains only a host's name.
const REQUEST_BYTES_MAX: usize = 512;

/// The maximum number of token requests that wait for the caller's answer.
const PENDING_REQUESTS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct TokenRecovery {
    /// The keys with which this member decrypts token requests.
    tickets: Option<Keyring>,
    /// The token requests that the caller has yet to answer, each with its ticket and its arrival time.
    requests: BTreeMap<StreamId, (Key, Time)>,
    /// The fetch in progress: its ticket, and the fingerprint of the key that the ticket is derived from.
    pending_fetch: Option<(Key, Fingerprint)>,
    next_fetch: Time,
}

/// A token request or response that has yet to be encrypted, with the ticket to use as its key.
#[derive(Debug)]
pub(super) enum TokenMessage {
    Request(SocketAddr, Key, String),
    Token(StreamId, Key, String),
}

impl Endpoint {
    /// Handles a member's reply that it cannot decrypt this node's request: fetches a token, and warns if the
    /// reply was encrypted with a `key` that this node has, but not as its primary.
    pub(super) fn handle_key_rejection(&mut self, member: SocketAddr, key: Option<Fingerprint>) {
        self.fetch_token(member);
        let ring = self.keyring();
        let Some((ring, key)) = ring
            .zip(key)
            .filter(|(ring, key)| ring.primary().fingerprint() != *key)
        else {
            return;
        };
        let is_held = ring.held().any(|held| held.fingerprint() == key);
        let missed = MissedPrimaryKeyChange { member, key, is_held };
        if self
            .node
            .set_missed_primary_key_change(Some(missed))
            .is_none_or(|old| old.key != key)
        {
            warn!(target: "serf", "{missed}");
        }
    }

    /// Handles a member's reply that none of this node's keys decrypts, and fetches a token. If that member has used
    /// one of the secondary keys before, it has rotated again, so switching to that key no longer helps.
    pub(super) fn handle_unknown_key(&mut self, member: SocketAddr) {
        self.fetch_token(member);

        let missed = self.node.missed_primary_key_change();
        if missed.is_some_and(|missed| missed.member == member) {
            self.node.set_missed_primary_key_change(None);
        }
    }

    /// Requests a recovery token from the member at this address, which seems to use another key.
    /// Rate-limited.
    pub(super) fn fetch_token(&mut self, from: SocketAddr) {
        let is_free = self.recovery.pending_fetch.is_none() && self.recovery.next_fetch <= self.now;
        if !is_free || self.node.host_keys().is_none() {
            return;
        }
        let Some(ring) = self.keyring().filter(|ring| !ring.holds_back()) else {
            return;
        };
        let ticket = ticket(ring.primary());
        let primary = ring.primary().fingerprint();
        let name = self.node.local_name().to_owned();
        self.recovery.pending_fetch = Some((ticket.clone(), primary));
        self.queue
            .push_back(Queued::RecoveryToken(TokenMessage::Request(from, ticket, name)));
    }

    pub(super) fn finish_token_fetch(&mut self, reply: Result<Option<Received>, Failure>) {
        let gap = if self.node.has_lost_cluster() {
            FETCH_INTERVAL_ISOLATED
        } else {
            FETCH_INTERVAL_IN_CLUSTER
        };
        self.recovery.next_fetch = self.now + gap;
        if let (Some((ticket, replaces)), Ok(Some(reply))) = (self.recovery.pending_fetch.take(), reply)
            && let Some((token, _)) = self.decrypt_with_tickets(&Keyring::new(ticket), &reply)
        {
            self.emit(Output::HostKeys(Event::Token { token, replaces }));
        }
    }

    pub(super) fn set_accepted_tickets(&mut self, tickets: Vec<Key>) {
        self.recovery.tickets = Keyring::from_keys(tickets).ok();
    }

    /// If `request` is a token request with an accepted ticket, passes it to the caller and returns true.
    pub(super) fn take_token_request(&mut self, stream: StreamId, request: &Received) -> bool {
        let is_short = matches!(request, Received::Sealed { block, .. } if block.len() <= REQUEST_BYTES_MAX);
        if !is_short {
            return false;
        }

        let tickets = self.recovery.tickets.as_ref();
        let Some((name, ticket)) = tickets.and_then(|tickets| self.decrypt_with_tickets(tickets, request))
        else {
            return false;
        };

        let requests = &mut self.recovery.requests;
        let now = self.now;
        requests.retain(|_, (_, at)| now.since(*at) < FETCH_TIMEOUT);
        let output = if requests.len() < PENDING_REQUESTS_MAX {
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
                .push_back(Queued::RecoveryToken(TokenMessage::Token(stream, ticket, token))),
            _ => self.emit(Output::Close(stream)),
        }
    }

    pub(super) fn encrypt_with_ticket(
        &mut self,
        message: TokenMessage,
        nonce: &mut dyn FnMut() -> NonceResult,
    ) -> Option<Output> {
        let label = self.envelope.label();
        let mut seal = |ticket, text: String| {
            Keyring::new(ticket)
                .seal_stream(&nonce().ok()?, label, text.as_bytes())
                .ok()
        };

        match message {
            TokenMessage::Token(id, ticket, token) => {
                Some(seal(ticket, token).map_or(Output::Close(id), |bytes| Output::Reply { id, bytes }))
            }
            TokenMessage::Request(to, ticket, name) => {
                let Some(sealed) = seal(ticket, name) else {
                    self.recovery.pending_fetch = None;
                    return None;
                };
                let mut bytes = Vec::new();
                put_label(label, &mut bytes);
                bytes.extend(sealed);
                Some(Output::Dial {
                    id: TOKEN_FETCH_ID,
                    to,
                    bytes,
                    expect_reply: true,
                    timeout: FETCH_TIMEOUT,
                })
            }
        }
    }

    /// Decrypts a message with one of these tickets. Returns the plaintext, and the ticket that decrypted it.
    fn decrypt_with_tickets(&self, tickets: &Keyring, message: &Received) -> Option<(String, Key)> {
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
