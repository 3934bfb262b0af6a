//! The answers of this node to queries from the cluster (docs/internals/protocol.md#b9-queries).

use std::net::SocketAddr;
use std::sync::Arc;

use rand::seq::IndexedRandom;
use tracing::{debug, warn};

use super::Ask;
use super::broadcasts::{user_message, verbatim};
use super::context::Context;
use super::members::{MemberEntry, MemberList};
use super::types::{MemberStatus, NoAnswer, QueryKey};
use crate::addr::RawAddr;
use crate::swim::members::Facts;
use crate::wire::retry::FLAG_STATUS;
use crate::wire::{FLAG_ACK, FLAG_STREAM_ANSWERS, Query, QueryResponse, Relay, SerfMessage};

/// The largest answer to a vote about a name, which holds one member with its tags. This answer may go to an
/// address where no member is known.
const CONFLICT_ANSWER: usize = 1024;

/// The largest answer that is sent by stream, if the node that asks accepts streams.
pub const STREAM_ANSWER_MAX: usize = 1 << 20;

/// The name of the query that every node acknowledges by itself. No handler gets it.
pub const PING_QUERY: &str = "_serf_ping";

/// The name of the query that asks which of two nodes has a name.
pub(super) const CONFLICT_QUERY: &str = "_serf_conflict";

/// The oldest memberlist protocol whose nodes understand a relayed response.
const PMAX_RELAY: u8 = 5;

/// A query that this node may still answer.
#[derive(Clone, Debug)]
pub(super) struct OpenQuery {
    pub key: QueryKey,
    addr: RawAddr,
    port: u16,
    source: Box<str>,
    /// The longest answer to a node that is not a known member at its address. It is about as long as the
    /// query, so that a forged query cannot make every node flood a victim. A vote about a name is an
    /// exception. Members know the node that asks under another address, but it needs the whole answer.
    len: usize,
    relay_factor: u8,
    /// True if the node that asks accepts large answers by stream.
    pub takes_streams: bool,
    /// True if the node that asks repeats the query, and wants to know how far the handlers are.
    pub takes_status: bool,
    /// The member that has relayed the last retry. Responses take the same path back.
    pub via: Option<SocketAddr>,
}

impl OpenQuery {
    /// Responses carry `key`, which differs from the query's own in some retries. Returns `None` if the query has
    /// no address for answers.
    pub fn new(cx: &Context, query: &Query<'_>, key: QueryKey, via: Option<SocketAddr>) -> Option<OpenQuery> {
        let is_conflict = query.name == CONFLICT_QUERY;
        Some(OpenQuery {
            key,
            addr: RawAddr::from_bytes(query.addr)?,
            port: query.port,
            source: query.source_node.into(),
            len: length(query).max(if is_conflict { CONFLICT_ANSWER } else { 0 }),
            relay_factor: query.relay_factor,
            takes_streams: query.flags & FLAG_STREAM_ANSWERS != 0,
            takes_status: query.flags & FLAG_STATUS != 0 && cx.repairs(),
            via,
        })
    }

    /// Tells the node that asks that the query has arrived, and the status if that node understands it.
    pub fn acknowledge(&self, cx: &mut Context, members: &MemberList, status: u32) {
        let flags = FLAG_ACK | if self.takes_status { status } else { 0 };
        if let Err(reason) = self.send(cx, members, flags, &[]) {
            warn!(target: "serf", "failed to send ack: {reason}");
        }
    }

    /// Sends a response with these flags and the reason, if the node that asks understands a status.
    pub fn report(&self, cx: &mut Context, members: &MemberList, flags: u32, reason: NoAnswer) {
        if self.takes_status
            && let Err(error) = self.send(cx, members, flags, &reason.encode())
        {
            debug!(target: "serf", "failed to send the status of a query: {error}");
        }
    }

    /// Sends further responses the way that a retry names. The asker now chooses the relays, so random ones are not
    /// needed.
    pub fn reroute(&mut self, retry: &OpenQuery) {
        self.addr = retry.addr;
        self.port = retry.port;
        self.via = retry.via;
        self.relay_factor = 0;
    }

    /// Sends an answer.
    ///
    /// # Errors
    /// When the answer is too large. The messages are Serf's.
    pub fn respond(&self, cx: &mut Context, members: &MemberList, payload: &[u8]) -> Result<(), String> {
        self.send(cx, members, 0, payload)
    }

    fn send(&self, cx: &mut Context, members: &MemberList, flags: u32, payload: &[u8]) -> Result<(), String> {
        let (ltime, id) = self.key;
        let message = user_message(&SerfMessage::QueryResponse(QueryResponse {
            ltime,
            id,
            from: &cx.facts.name,
            flags,
            payload,
        }));
        let to = self.addr.socket(self.port);
        let len = message.len() - 1;
        let limit = cx.config.query_response_size_limit;
        // A query can name any address, and every node answers it. So the length of the answer depends on
        // whether a member is known there.
        let asker = members.find(&self.source);
        let is_member = asker.is_some_and(|(_, entry)| entry.facts.addr.ip() == to.ip());
        if !is_member && message.len() > self.len {
            cx.refused += 1;
            return Err(format!(
                "failed to respond to key query: no member '{}' is known at {to}, and the answer is longer than \
                 the query",
                self.source
            ));
        }
        if len > limit {
            if self.takes_streams
                && is_member
                && let Some((_, asker)) = asker
                && len <= STREAM_ANSWER_MAX
            {
                match self.via {
                    Some(via) => cx.stream(via, self.wrap(&message)),
                    None => {
                        self.seek_help(cx, &asker.facts.name, &message);
                        cx.stream(to, message);
                    }
                }
                return Ok(());
            }
            let limit = if self.takes_streams {
                STREAM_ANSWER_MAX
            } else {
                limit
            };
            return Err(format!(
                "failed to respond to key query: response exceeds limit of {limit} bytes"
            ));
        }
        let relay = self.relay(cx, members, &message);
        if is_member && let Some((_, asker)) = asker {
            match self.via {
                Some(via) => cx.send_any_size(via, self.wrap(&message)),
                None => self.seek_help(cx, &asker.facts.name, &message),
            }
        }
        cx.send(to, message);
        for (relay, to) in relay? {
            cx.send(to, relay);
        }
        Ok(())
    }

    /// Asks a member to pass the answer on as well, in case this node cannot reach the node that asks.
    fn seek_help(&self, cx: &mut Context, asker: &Arc<str>, message: &[u8]) {
        let limit = cx.config.query_response_size_limit;
        let relay = (message.len() <= limit).then(|| self.wrap(message));
        let relay = relay.filter(|relay| relay.len() - 1 <= limit);
        // Without a relay, the log warns of a loss. But a retry fetches the answer on another path.
        if relay.is_some() || !self.takes_status {
            let to = Arc::clone(asker);
            cx.asks.push_back(Ask::Help { to, relay });
        }
    }

    /// A user message in the form in which another member can pass it on to the node that asks.
    fn wrap(&self, message: &[u8]) -> Vec<u8> {
        wrap((&self.addr, self.port), &self.source, &message[1..])
    }

    /// Copies of the answer for some random members, which pass them on.
    fn relay(
        &self,
        cx: &mut Context,
        members: &MemberList,
        message: &[u8],
    ) -> Result<Vec<(Vec<u8>, SocketAddr)>, String> {
        let wanted = usize::from(self.relay_factor);
        if wanted == 0 || members.len() < wanted + 1 {
            return Ok(Vec::new());
        }
        let message = self.wrap(message);
        let limit = cx.config.query_response_size_limit;
        if message.len() - 1 > limit {
            return Err(format!("relayed response exceeds limit of {limit} bytes"));
        }
        let able = members.iter().filter(|entry| can_relay(cx, entry));
        let able: Vec<SocketAddr> = able.map(|entry| entry.facts.socket()).collect();
        let chosen = able.sample(&mut cx.rng, wanted);
        Ok(chosen.map(|&to| (message.clone(), to)).collect())
    }
}

/// Returns true if this member can pass on a message of this node.
pub(super) fn can_relay(cx: &Context, member: &MemberEntry) -> bool {
    member.status == MemberStatus::Alive && member.facts.pmax() >= PMAX_RELAY && !cx.is_me(&member.facts.name)
}

/// Sends a user message to a member, and also through a relay if this node is known not to reach the member.
pub(super) fn send_direct(cx: &mut Context, to: &Facts, message: Vec<u8>) {
    cx.asks.push_back(Ask::Help {
        to: Arc::clone(&to.name),
        relay: Some(wrap((&to.addr, to.port), &to.name, &message[1..])),
    });
    cx.send(to.socket(), message);
}

/// A message in the form in which another member can pass it on to the node with this address and name.
pub(super) fn wrap((addr, port): (&RawAddr, u16), name: &str, inner: &[u8]) -> Vec<u8> {
    user_message(&SerfMessage::Relay(Relay {
        dest_addr: addr.as_bytes(),
        dest_port: port,
        dest_name: name,
        inner,
    }))
}

/// Passes on a message of another member. The destination must be a member: otherwise any host could choose
/// where this node sends packets.
pub(super) fn pass_on(cx: &mut Context, members: &MemberList, relay: &Relay<'_>) {
    let Some(addr) = RawAddr::from_bytes(relay.dest_addr) else {
        cx.refuse(format_args!("a relay without a destination"));
        return;
    };
    let to = addr.socket(relay.dest_port);
    if cx.holding.blocks(relay.inner) {
        cx.refuse(format_args!(
            "to relay a key message, because this agent is holding back a key or accepts plaintext"
        ));
        return;
    }
    let named = members.find(relay.dest_name).map(|(_, entry)| entry);
    if named
        .into_iter()
        .chain(members.iter())
        .any(|entry| entry.facts.socket() == to)
    {
        cx.send_any_size(to, verbatim(relay.inner));
    } else {
        cx.refuse(format_args!("a relay to {to}, which is not a member"));
    }
}

/// The least length of an encoded query in bytes. It counts the names of all fields, and the values whose
/// length varies.
fn length(query: &Query<'_>) -> usize {
    const NAMES: usize = 90;
    let filters: usize = query.filters.iter().map(|filter| filter.len()).sum();
    NAMES + query.name.len() + query.payload.len() + query.source_node.len() + filters
}
