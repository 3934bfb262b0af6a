//! The exchange of host keys, in which members learn each other's public keys
//! (docs/internals/protocol.md#the-exchange-of-host-keys).
//!
//! A node asks each live member whose public key it lacks, and accepts a key only in the answer to its own
//! request. An answer also has the key that the member has stored for the requester. So a host whose key has
//! changed finds out who must fetch it again, and a restart needs only a few spot checks.
//!
//! The caller stores the keys, and decides which of them to trust. It may also have *statements*: numbered
//! messages for all hosts, such as revocations. This module schedules their delivery, and treats their bytes
//! as opaque.
//!
//! See `serf::keys` for the term *held-back key*.

mod answer;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use fyrd_keys::{HostId, Key};
use rand::RngExt;

use crate::serf::broadcasts::user_message;
use crate::serf::context::Context;
use crate::serf::keyring::KeyRestriction;
use crate::serf::members::MemberList;
use crate::serf::responses::{OpenQuery, send_direct};
use crate::serf::types::Outgoing;
use crate::serf::{MemberStatus, PING_QUERY, Serf};
use crate::swim::delegate::StreamId;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::wire::ext::{FLAG_HOST_KEYS, Request};
use crate::wire::{FLAG_ACK, FLAG_NO_BROADCAST, Filter, Query, QueryResponse, SerfMessage};
use answer::HostKeyAnswer;
use schedule::Schedule;

pub use crate::serf::types::host_key_events::Event;

/// The number of known members that a node asks after its start, to learn whether they have its current key.
const SPOT_CHECKS: u8 = 3;

/// A member that acknowledges this many requests without answering has no host key. Fewer could be packet
/// loss.
const MAX_ACKS_WITHOUT_ANSWER: u32 = 4;

/// The host keys and delivery progress that the caller has stored on disk.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Directory {
    /// The public key of this host.
    pub own: HostId,
    /// The serial number of this host's last statement, such as a revocation.
    pub serial: u64,
    /// The other hosts. A member that is missing here is asked after each start, and whenever it joins.
    pub peers: Arc<BTreeMap<Arc<str>, Peer>>,
}

impl Directory {
    /// Makes a directory from its fields.
    pub fn new(own: HostId, serial: u64, peers: Arc<BTreeMap<Arc<str>, Peer>>) -> Directory {
        Directory { own, serial, peers }
    }
}

/// What this node knows about another host: its public key, and which statements it has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    /// The key in the host's last answer; `None` if it has none.
    pub key: Option<HostId>,
    /// The serial number of the last of this host's statements that the peer has stored.
    pub delivered: u64,
}

impl Peer {
    /// Makes a peer from its fields.
    pub fn new(key: Option<HostId>, delivered: u64) -> Peer {
        Peer { key, delivered }
    }
}

/// An input for [`Endpoint::handle_host_keys`](crate::endpoint::Endpoint::handle_host_keys).
#[derive(Debug)]
#[non_exhaustive]
pub enum Input {
    /// The stored state. The first directory starts the exchange; pass another one after each change.
    Stored(Directory),
    /// Sends statements after an [`Event::Due`], or the reply to an [`Event::Message`].
    Send {
        /// The name of the recipient.
        to: Arc<str>,
        /// The message. It must not be empty, and must fit into a datagram.
        body: Vec<u8>,
    },
    /// Records that a member has stored all statements up to a serial number, or needs none of them.
    Delivered {
        /// The name of the member.
        to: Arc<str>,
        /// The serial number of the last statement that the member has stored.
        serial: u64,
    },
    /// Sets the [tickets](ticket) that authorise a request for a recovery token.
    Tickets(Vec<Key>),
    /// Answers an [`Event::TokenWanted`].
    Token {
        /// The stream of the request.
        stream: StreamId,
        /// The recovery token; `None` refuses the request.
        token: Option<String>,
    },
}

/// Derives the credential with which a host that has only this retired cluster key requests its recovery
/// token.
pub fn ticket(retired: &Key) -> Key {
    retired.derive(b"fyrd recovery ticket")
}

/// The state machine that fetches the members' host keys, and schedules the delivery of statements.
#[derive(Debug)]
pub struct Exchange {
    stored: Directory,
    /// The changes to peers that the caller has not stored yet.
    unsaved: BTreeMap<Arc<str>, Peer>,
    schedule: Schedule,
    spot_checks_left: u8,
    /// True once a member has reported an outdated key for this host. All members are then checked.
    must_check_all: bool,
    /// The members that are known not to have an outdated key for this host.
    checked_members: BTreeSet<Arc<str>>,
}

impl Exchange {
    /// The changes to peers that the caller has to add to its [`Directory`].
    pub fn unsaved(&self) -> &BTreeMap<Arc<str>, Peer> {
        &self.unsaved
    }

    /// What is known about a host, including changes that are not stored yet.
    pub fn peer(&self, name: &str) -> Option<Peer> {
        let stored = || self.stored.peers.get(name);
        self.unsaved.get(name).or_else(stored).copied()
    }

    /// The number of live members that still have to be asked, or to answer.
    pub fn pending(&self) -> usize {
        self.schedule.len()
    }

    fn new(stored: Directory, now: Time) -> Exchange {
        Exchange {
            stored,
            unsaved: BTreeMap::new(),
            schedule: Schedule::new(now),
            spot_checks_left: SPOT_CHECKS,
            must_check_all: false,
            checked_members: BTreeSet::new(),
        }
    }

    fn handle_stored(&mut self, cx: &mut Context, members: &MemberList, stored: Directory) {
        let old = std::mem::replace(&mut self.stored, stored);
        let peers = &self.stored.peers;
        let serial = self.stored.serial;
        let is_listed = |name: &str| members.find(name).is_some();
        self.unsaved.retain(|name, new| {
            let is_saved = |peer: &Peer| peer.key == new.key && peer.delivered >= new.delivered;
            is_listed(name) && new.delivered <= serial && !peers.get(name).is_some_and(is_saved)
        });
        self.checked_members.retain(|name| is_listed(name));
        self.schedule.retain(is_listed);
        self.schedule_requests(cx, members, serial != old.serial);
    }

    /// Schedules all live members that need a request. `is_urgent` also resets the backoff of those already
    /// scheduled.
    fn schedule_requests(&mut self, cx: &mut Context, members: &MemberList, is_urgent: bool) {
        for entry in members.iter().filter(|entry| !entry.is_gone()) {
            let name = &entry.facts.name;
            if !cx.is_me(name) && (is_urgent || !self.schedule.contains(name)) && self.needs_request(name) {
                self.schedule.add(cx, members, name);
            }
        }
    }

    /// Returns true if this member has to be asked. This may use up a spot check.
    fn needs_request(&mut self, name: &str) -> bool {
        let Some(peer) = self.peer(name) else {
            return true;
        };
        if peer.key.is_none() {
            return false;
        }
        if peer.delivered < self.stored.serial
            || (self.must_check_all && !self.checked_members.contains(name))
        {
            return true;
        }
        let is_checked = self.spot_checks_left > 0 && !self.checked_members.contains(name);
        self.spot_checks_left -= u8::from(is_checked);
        is_checked
    }

    pub(in crate::serf) fn handle_member_joined(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        name: &Arc<str>,
    ) {
        let is_open = self.schedule.contains(name) || !self.stored.peers.contains_key(name);
        if !cx.is_me(name) && (is_open || self.needs_request(name)) {
            self.schedule.add(cx, members, name);
        }
    }

    /// Piggybacks the first request to a member on the probe that has just been sent to it.
    pub(in crate::serf) fn piggyback_on_probe(&mut self, cx: &mut Context, member: &Facts, clock: u64) {
        if self.schedule.awaits_first_request(&member.name) {
            let ltime = self.schedule.next_request_ltime(&member.name, clock);
            let id = send_request(cx, member, ltime, Request::Report);
            cx.piggyback_last_message();
            self.schedule.record_sent(cx.now, &member.name, (ltime, id));
        }
    }

    pub(in crate::serf) fn next_deadline(&self) -> Option<Time> {
        self.schedule.next_deadline()
    }

    /// Sends the requests that are due. `clock` is the time of the query clock.
    pub(in crate::serf) fn handle_tick(&mut self, cx: &mut Context, members: &MemberList, clock: u64) {
        while let Some((name, acks)) = self.schedule.pop_due(cx.now) {
            let member = members.find(&name).map(|(_, entry)| entry);
            let Some(member) = member.filter(|entry| !entry.is_gone()) else {
                if member.is_none() {
                    self.schedule.remove(&name);
                }
                continue;
            };
            if acks >= MAX_ACKS_WITHOUT_ANSWER || (acks > 0 && self.peer(&name).is_none()) {
                self.update_peer_key(cx, &name, None);
            }
            if acks >= MAX_ACKS_WITHOUT_ANSWER {
                self.schedule.remove(&name);
                continue;
            }
            // Only a request for an unknown key may wait for a probe, and only if there are no statements to
            // deliver.
            let may_wait = self.stored.serial == 0 && self.peer(&name).is_none();
            if may_wait && self.schedule.defer_to_probe(cx.now, &name) {
                continue;
            }
            let ltime = self.schedule.next_request_ltime(&name, clock);
            let id = send_request(cx, &member.facts, ltime, Request::Report);
            self.schedule.spend_credit(cx.now);
            self.schedule.record_sent(cx.now, &name, (ltime, id));
        }
    }

    /// Passes statements or their receipt to the caller. An empty body asks this node to fetch the sender's
    /// key again.
    pub(in crate::serf) fn handle_statements(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        query: &Query<'_>,
        body: &[u8],
    ) {
        match requesting_member(cx, members, query) {
            Some(name) if body.is_empty() => self.schedule.add(cx, members, name),
            // Drop the message while a key is held back, because its sender may be the stolen host.
            Some(name) if cx.key_restriction == KeyRestriction::Unrestricted => {
                let from = Arc::clone(name);
                let body = body.to_vec();
                cx.emit(Outgoing::HostKeys(Event::Message { from, body }));
            }
            _ => {}
        }
    }

    /// Answers a request for this host's key. An unknown requester is ignored; it retries, and will be a
    /// member by then.
    pub(in crate::serf) fn answer_key_request(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        query: &Query<'_>,
    ) {
        let Some(name) = requesting_member(cx, members, query) else {
            return;
        };
        let answer = HostKeyAnswer {
            key: Some(self.stored.own),
            accepts_statements: true,
            is_busy: self.schedule.is_busy(cx.now),
            requester_key: self.peer(query.source_node).map(|peer| peer.key),
        };
        // This fails only if the requester is listed at another address. It will retry.
        if let Some(open) = OpenQuery::new(cx, query, (query.ltime, query.id), None)
            && open.respond(cx, members, &answer.encode()).is_ok()
        {
            cx.piggyback_last_message();
        }
        self.schedule.reset_long_backoff(cx, members, name);
    }

    /// Handles a response to a host key request. Returns false if the response belongs to another query.
    pub(in crate::serf) fn handle_response(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        response: &QueryResponse<'_>,
    ) -> bool {
        let key = (response.ltime, response.id);
        if !self.schedule.is_outstanding(response.from, key) {
            return false;
        }
        if response.flags & FLAG_ACK != 0 {
            self.schedule.record_ack(response.from);
        } else if let Some((_, member)) = members.find(response.from) {
            let answer = HostKeyAnswer::decode(response.payload);
            self.schedule.record_answer(cx.now, response.from, &answer);
            self.handle_answer(cx, members, &member.facts, &answer);
        }
        true
    }

    fn handle_answer(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        from: &Facts,
        answer: &HostKeyAnswer,
    ) {
        let name = &from.name;
        let Peer { key, delivered } = self.update_peer_key(cx, name, answer.key);
        if answer
            .requester_key
            .is_some_and(|key| key != Some(self.stored.own))
        {
            send_request(cx, from, 0, Request::HostKeys(&[]));
            self.checked_members.remove(name);
            if !std::mem::replace(&mut self.must_check_all, true) {
                self.schedule_requests(cx, members, false);
            }
            return;
        }

        self.checked_members.insert(Arc::clone(name));
        let recipient = if delivered < self.stored.serial { key } else { None };
        let Some(key) = recipient else {
            self.schedule.remove(name);
            return;
        };

        self.schedule
            .await_delivery(cx.now, name, answer.accepts_statements);
        if cx.key_restriction == KeyRestriction::Unrestricted {
            cx.emit(Outgoing::HostKeys(Event::Due {
                name: Arc::clone(name),
                key,
                delivered,
                takes_statements: answer.accepts_statements,
            }));
        }
    }

    /// Stores a member's key if it has changed, which restarts the delivery of statements. Returns the
    /// member's state.
    fn update_peer_key(&mut self, cx: &mut Context, name: &Arc<str>, key: Option<HostId>) -> Peer {
        self.peer(name).filter(|peer| peer.key == key).unwrap_or_else(|| {
            let peer = Peer { key, delivered: 0 };
            self.unsaved.insert(Arc::clone(name), peer);
            cx.emit(Outgoing::HostKeys(Event::Learned));
            peer
        })
    }

    fn handle_delivered(&mut self, cx: &mut Context, members: &MemberList, name: Arc<str>, serial: u64) {
        let Some(peer) = self.peer(&name).filter(|peer| peer.delivered < serial) else {
            return;
        };
        if serial < self.stored.serial {
            self.schedule.add(cx, members, &name);
        } else {
            self.schedule.end_delivery(&name);
        }
        self.unsaved.insert(name, Peer::new(peer.key, serial));
        cx.emit(Outgoing::HostKeys(Event::Learned));
    }
}

impl Serf {
    /// The exchange of host keys; `None` until the caller has started it.
    pub(crate) fn host_keys(&self) -> Option<&Exchange> {
        self.keys.host_key_exchange.as_deref()
    }

    pub(crate) fn handle_host_keys(&mut self, now: Time, input: Input) {
        self.cx.now = now;
        let cx = &mut self.cx;
        let members = &self.members;

        match (input, &mut self.keys.host_key_exchange) {
            (Input::Stored(stored), _) if cx.key_restriction == KeyRestriction::AcceptsPlaintext => {
                self.keys.paused_directory = Some(stored)
            }
            (Input::Stored(stored), Some(exchange)) => exchange.handle_stored(cx, members, stored),
            (Input::Stored(stored), slot) => {
                let exchange = slot.insert(Box::new(Exchange::new(stored, now)));
                exchange.schedule_requests(cx, members, false);
            }
            (Input::Send { to, body }, Some(_)) => {
                let member = members.find(&to).map(|(_, entry)| entry);
                if let Some(member) = member.filter(|entry| entry.status == MemberStatus::Alive) {
                    send_request(cx, &member.facts, 0, Request::HostKeys(&body));
                }
            }
            (Input::Delivered { to, serial }, Some(exchange)) => {
                exchange.handle_delivered(cx, members, to, serial);
            }
            // The endpoint handles tickets and tokens.
            (Input::Tickets(_) | Input::Token { .. }, _) | (_, None) => {}
        }
    }

    /// Pauses or resumes the exchange. It is paused while plaintext is accepted, because a host key learned
    /// then could be forged, and would be trusted from then on.
    pub(crate) fn pause_host_keys(&mut self, now: Time, is_paused: bool) {
        if let Some(exchange) = self.keys.host_key_exchange.take_if(|_| is_paused) {
            self.keys.paused_directory = Some(exchange.stored);
        } else if let Some(stored) = self.keys.paused_directory.take_if(|_| !is_paused) {
            self.handle_host_keys(now, Input::Stored(stored));
        }
    }
}

/// The name of the member that has sent a request; `None` if it is unknown, or this node itself.
fn requesting_member<'a>(cx: &Context, members: &'a MemberList, query: &Query<'_>) -> Option<&'a Arc<str>> {
    let (_, entry) = members.find(query.source_node)?;
    (!cx.is_me(query.source_node)).then_some(&entry.facts.name)
}

/// Sends a request to one member, and returns its ID. It is encoded as a query, which Serf understands too.
/// It bypasses the query machinery: [`Schedule`] retries it, under one rate limit for all members.
fn send_request(cx: &mut Context, to: &Facts, ltime: u64, request: Request<'_>) -> u32 {
    let id = cx.rng.random_range(0..1 << 31);
    let mut filter = Vec::new();
    Filter::Nodes(vec![&to.name]).encode(&mut filter);

    let message = user_message(&SerfMessage::Query(Query {
        ltime,
        id,
        addr: cx.facts.addr.as_bytes(),
        port: cx.facts.port,
        source_node: &cx.facts.name,
        filters: vec![&filter],
        flags: FLAG_ACK | FLAG_NO_BROADCAST | FLAG_HOST_KEYS,
        relay_factor: 0,
        timeout_ns: schedule::INITIAL_BACKOFF.as_nanos() as i64,
        name: PING_QUERY,
        payload: &request.encode(),
    }));
    send_direct(cx, to, message);
    id
}

#[cfg(test)]
mod tests;
