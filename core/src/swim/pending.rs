//! The pending requests, called questions: pings by their sequence number, and exchanges over TCP by their
//! id. Each has a purpose, which shows which module waits for the answer.
//!
//! With range digests, a push/pull transfers only the parts of the state that differ.
//!
//! See [`crate::swim`] for the terms *gateway* and *guest*.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::delegate::{Contact, ExchangeId, JoinId, StreamId};
use super::failure::Failure;
use super::members::{Facts, NodeId};
use super::range_request::Request;

/// A ping without an answer is forgotten after this number of newer pings, at the latest.
const MAX_OPEN_PINGS: u32 = 10_000;

/// The purpose of a ping that this node has sent, or has asked other members to send.
#[derive(Clone, Debug)]
pub enum Purpose {
    /// The current probe.
    Probe,
    /// A ping on behalf of a peer that has requested an indirect ping.
    Relay(RelayedPing),
    /// A check whether this suspect is alive.
    Suspect(NodeId),
    /// A ping to another member, which shows whether the network works while this suspect's host refuses
    /// connections. The number is the round of such control pings.
    Control(NodeId, u32),
    /// A check of the address of this member, after another address was claimed for its name.
    Address(NodeId),
    /// A check that this member, which had failed, is reachable again.
    Return(NodeId),
    /// A check whether a member that was declared failed during a partition is alive.
    AfterPartition,
    /// A check whether this node is connected again after an outage, and whether it has missed user events.
    AfterOutage,
    /// A check before a join that the named member is at this address, and whether it accepts range digests.
    /// The name is empty if any node will do.
    Join(JoinId, SocketAddr, Arc<str>),
    /// A check whether the host of a silent gateway is up.
    Gateway,
    /// A test of either address of the member that announces this one: the announced or the site-local
    /// address.
    Nearby(SocketAddr),
    /// A check that acks arrive at the address that this node announces.
    Watch,
    /// A check that acks arrive at a candidate address of this node.
    Echo,
    /// A check that a member has learned of this node's new address.
    MoveNotice,
}

/// An indirect ping that a peer has asked for.
#[derive(Clone, Copy, Debug)]
pub struct RelayedPing {
    /// True if the peer is a known member at its address.
    pub is_member: bool,
    /// The address for the ack or nack.
    pub reply_to: SocketAddr,
    /// The peer's own sequence number.
    pub seq_no: u32,
    /// True if the peer wants a nack if there is no ack.
    pub nack: bool,
}

/// The result of a ping over a stream.
#[derive(Debug)]
pub enum StreamPingResult {
    /// The node has answered to its name.
    Ack,
    /// The connection was established, but no ack came.
    NoAck,
    Failed(Failure),
}

/// The purpose of an exchange over a stream.
#[derive(Debug)]
pub enum Exchange {
    /// A ping with this sequence number.
    Ping(u32),
    /// A regular push/pull with this member.
    PushPull(Arc<Facts>),
    /// A ping before a push/pull, to learn whether the member accepts range digests.
    DigestPing(Arc<Facts>),
    /// A push/pull with range digests, and its purpose: `PushPull`, `Join` or `Preview`.
    Ranges(Box<(Exchange, Request)>),
    /// The last step of a push/pull with range digests, which sends the entries that the peer lacks. No
    /// reply is read.
    FollowUp,
    /// A message of the delegate, which has no answer.
    UserMessage(SocketAddr),
    /// A push/pull with this address, as part of a join.
    Join(JoinId, SocketAddr),
    /// A push/pull with this target before the join: this node announces nothing, and only reads the member list.
    Preview(JoinId, Contact),
    /// A preview whose reply has not arrived. It counts as a `Join` if the peer accepts its offer.
    PreviewOrJoin(Box<OpenPreview>),
    /// A push/pull that announces nothing, to learn who is at an address where this name has not answered.
    Identify(JoinId, SocketAddr, Arc<str>),
    /// A push/pull that announces nothing, to learn how the member at this address lists this node.
    Survey(SocketAddr),
    /// A request to this gateway to connect back to this node, with the request's random id.
    ConnectivityCheck(SocketAddr, u64),
    /// This gateway's connection to the host that has requested a connectivity check on this stream.
    DialBack(StreamId),
    /// A check whether this node's port at a gateway accepts TCP connections.
    PortCheck(SocketAddr),
    /// The fetch of a stream message for this node that waits at the gateway under this id.
    Fetch(u64),
    /// A push/pull that moves this node to its new address in a member's list. It names the member if a
    /// second push/pull may be needed, because the member may list this node as failed.
    MoveNotice(Option<Arc<Facts>>),
}

/// A preview that waits for its reply.
#[derive(Debug)]
pub struct OpenPreview {
    pub join: JoinId,
    pub target: Contact,
    /// The preview's own request, if it has range digests.
    pub digests: Option<Request>,
    /// The offered request with range digests; `None` without an offer.
    pub offered_digests: Option<Request>,
}

impl Exchange {
    /// The join and target of a request after which the peer may list this node.
    pub fn announcing_join(&self) -> Option<(JoinId, SocketAddr)> {
        match self {
            Exchange::Join(id, to) => Some((*id, *to)),
            Exchange::Ranges(open) => open.0.announcing_join(),
            Exchange::PreviewOrJoin(open) if open.offered_digests.is_some() => {
                Some((open.join, open.target.addr))
            }
            _ => None,
        }
    }
}

/// All pings and exchanges that wait for an answer.
#[derive(Debug, Default)]
pub struct PendingRequests {
    last_seq_no: u32,
    open: BTreeMap<u32, Purpose>,
    /// The number of open pings that this node has sent on behalf of peers.
    relays: usize,
    last_exchange: u64,
    exchanges: BTreeMap<ExchangeId, Exchange>,
}

impl PendingRequests {
    /// Allocates a sequence number without registering it, for a ping whose ack does not matter.
    pub fn next_seq_no(&mut self) -> u32 {
        self.last_seq_no = self.last_seq_no.wrapping_add(1);
        self.close(self.last_seq_no.wrapping_sub(MAX_OPEN_PINGS));
        self.last_seq_no
    }

    /// Registers a ping with this purpose, and returns its sequence number.
    pub fn open(&mut self, purpose: Purpose) -> u32 {
        let seq_no = self.next_seq_no();
        self.relays += usize::from(matches!(purpose, Purpose::Relay(_)));
        self.open.insert(seq_no, purpose);
        seq_no
    }

    /// The purpose of a ping that still waits for an answer.
    pub fn get(&self, seq_no: u32) -> Option<Purpose> {
        self.open.get(&seq_no).cloned()
    }

    /// Keeps the sequence number of a failed probe registered for its suspect, so that late acks and nacks
    /// still count for the suspicion.
    pub fn keep_for_suspect(&mut self, seq_no: u32, suspect: NodeId) {
        self.open.insert(seq_no, Purpose::Suspect(suspect));
    }

    /// Unregisters a ping, and returns its purpose. Later answers to it are ignored.
    pub fn close(&mut self, seq_no: u32) -> Option<Purpose> {
        let purpose = self.open.remove(&seq_no);
        self.relays -= usize::from(matches!(purpose, Some(Purpose::Relay(_))));
        purpose
    }

    /// The number of pings that this node has sent for peers and that still wait.
    pub fn relays(&self) -> usize {
        self.relays
    }

    /// Notes an exchange over a stream that begins. Returns its id.
    pub fn open_exchange(&mut self, exchange: Exchange) -> ExchangeId {
        self.last_exchange += 1;
        let id = ExchangeId(self.last_exchange);
        self.exchanges.insert(id, exchange);
        id
    }

    /// The purpose of an exchange that is under way.
    pub fn exchange(&self, id: ExchangeId) -> Option<&Exchange> {
        self.exchanges.get(&id)
    }

    /// Notes that an exchange has ended. Returns its purpose.
    pub fn close_exchange(&mut self, id: ExchangeId) -> Option<Exchange> {
        self.exchanges.remove(&id)
    }

    /// The name and length of each table, for statistics.
    pub fn lengths(&self) -> [(&'static str, usize); 2] {
        [
            ("relayed pings", self.relays),
            ("exchanges", self.exchanges.len()),
        ]
    }

    #[cfg(test)]
    pub fn exchanges(&self) -> &BTreeMap<ExchangeId, Exchange> {
        &self.exchanges
    }
}
