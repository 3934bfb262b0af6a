//! The requests that wait for a response, called questions: pings by their sequence numbers, and exchanges over
//! streams. They show which part of the SWIM layer waits for an answer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::delegate::{ExchangeId, JoinId, StreamId};
use super::failure::Failure;
use super::members::{Facts, NodeId};
use super::range_request::Request;

/// A ping without an answer is forgotten after this number of newer pings, at the latest.
const MAX_OPEN_PINGS: u32 = 10_000;

/// The question behind a ping that this node has sent, or that it has asked other members to send.
#[derive(Clone, Debug)]
pub enum Purpose {
    /// Does the target of the current probe answer?
    Probe,
    /// Does the target of a peer's indirect ping answer?
    Relay(RelayedPing),
    /// Is this suspect alive?
    Suspect(NodeId),
    /// Can other members be reached while this suspect refuses connections? The number is the round of control pings.
    Control(NodeId, u32),
    /// Does this member answer at an address that another node claims?
    Address(NodeId),
    /// Is this member, which had failed, back?
    Return(NodeId),
    /// Is a member that failed during a partition still alive?
    AfterPartition,
    /// Is this node connected again, and has it missed user events?
    AfterOutage,
    /// Is the member that a join expects at this address, and does it accept range digests? The name is empty if any node
    /// will do.
    Join(JoinId, SocketAddr, Arc<str>),
    /// Does the gateway answer?
    Gateway,
    /// Does the member that announces this address answer there, or at its address for hosts near it?
    Nearby(SocketAddr),
    /// Does an ack arrive at the address that this node announces?
    Watch,
    /// Does an ack arrive at an address that this node tests?
    Echo,
    /// Does this member list the new address of this node?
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
    /// A ping before such a push/pull, to learn whether the member accepts range digests.
    Offer(Arc<Facts>),
    /// A push/pull with range digests, and its purpose: `PushPull`, `Join` or `Preview`.
    Ranges(Box<(Exchange, Request)>),
    /// The entries that the peer of such a push/pull lacks. It has no answer.
    FollowUp,
    /// A message of the delegate, which has no answer.
    UserMessage(SocketAddr),
    /// A push/pull with this address, as part of a join.
    Join(JoinId, SocketAddr),
    /// A push/pull with this address before the join: this node announces nothing, and only reads the member list.
    Preview(JoinId, SocketAddr),
    /// A push/pull that announces nothing, to learn who is at an address where this name has not answered.
    Identify(JoinId, SocketAddr, Arc<str>),
    /// A push/pull that announces nothing, to learn how the member at this address lists this node.
    Survey(SocketAddr),
    /// A question to this gateway whether it reaches this node, with its random number.
    ConnectivityCheck(SocketAddr, u64),
    /// A check whether this gateway reaches the host that has asked on this stream.
    DialBack(StreamId),
    /// A check whether this node's port at the gateway takes connections.
    PortCheck(SocketAddr),
    /// The message of a stream to this node that waits at the gateway.
    Fetch(u64),
    /// A push/pull that moves this node to its new address in a member's list. It has the member if another one may
    /// have to follow.
    MoveNotice(Option<Arc<Facts>>),
}

/// All questions that wait for an answer.
#[derive(Debug, Default)]
pub struct Questions {
    last_seq_no: u32,
    open: BTreeMap<u32, Purpose>,
    /// The number of open questions that are relays.
    relays: usize,
    last_exchange: u64,
    exchanges: BTreeMap<ExchangeId, Exchange>,
}

impl Questions {
    /// The sequence number for a ping whose answer does not matter.
    pub fn next_seq_no(&mut self) -> u32 {
        self.last_seq_no = self.last_seq_no.wrapping_add(1);
        self.close(self.last_seq_no.wrapping_sub(MAX_OPEN_PINGS));
        self.last_seq_no
    }

    /// Opens a question. Returns the sequence number for its pings.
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

    /// Turns a probe that has ended with a suspicion into a question about the suspect. Late answers to the
    /// probe then count for the suspicion.
    pub fn keep_for_suspect(&mut self, seq_no: u32, suspect: NodeId) {
        self.open.insert(seq_no, Purpose::Suspect(suspect));
    }

    /// Closes a question. Later answers to it are ignored.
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

    /// Notes that an exchange has ended. Returns its purpose.
    pub fn close_exchange(&mut self, id: ExchangeId) -> Option<Exchange> {
        self.exchanges.remove(&id)
    }

    /// The length of every table by name.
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
