//! Sends this node's acknowledgements and responses to queries, directly or through relays, and relays those
//! of other members (docs/internals/protocol.md#b9-queries). The *asker* is the node that sent the query.

use std::net::SocketAddr;
use std::sync::Arc;

use rand::seq::IndexedRandom;
use tracing::{debug, warn};

use super::SwimRequest;
use super::broadcasts::{user_message, wrap_encoded};
use super::context::Context;
use super::members::{MemberEntry, MemberList};
use super::types::{MemberStatus, NoAnswer, QueryKey};
use crate::addr::RawAddr;
use crate::swim::members::Facts;
use crate::wire::retry::FLAG_STATUS;
use crate::wire::{FLAG_ACK, FLAG_STREAM_ANSWERS, Query, QueryResponse, Relay, SerfMessage};

/// The size limit for the response to a name conflict query, which holds one member with its tags. This
/// response may go to an address at which no member is known.
const CONFLICT_RESPONSE_MAX: usize = 1024;

/// The size limit for a response over TCP, which is used if the asker accepts it.
pub const STREAM_ANSWER_MAX: usize = 1 << 20;

/// The name of the internal ping query, which every node acknowledges without running a handler.
pub const PING_QUERY: &str = "_serf_ping";

/// The name of the internal query that resolves a name conflict.
pub(super) const CONFLICT_QUERY: &str = "_serf_conflict";

/// The oldest memberlist protocol whose nodes understand a relayed response.
const MIN_RELAY_PROTOCOL: u8 = 5;

/// The return address and response options of a received query that this node may still answer.
#[derive(Clone, Debug)]
pub(super) struct OpenQuery {
    pub key: QueryKey,
    addr: RawAddr,
    port: u16,
    source: Box<str>,
    /// The size limit for a response to an address that is not the asker's in the member list. It is about
    /// the length of the query, which prevents amplification attacks. A name conflict query gets a higher
    /// limit, because members list its asker at the other node's address.
    unverified_response_max: usize,
    relay_factor: u8,
    /// True if the asker accepts large responses over TCP.
    pub accepts_streams: bool,
    /// True if the asker retries the query, and wants status reports about the handlers.
    pub accepts_status: bool,
    /// The member that has relayed the last retry. Responses take the same path back.
    pub retry_relay: Option<SocketAddr>,
}

impl OpenQuery {
    /// Returns `None` if the query has no valid return address. `key` is the Lamport time and ID for
    /// responses; for a retry, these are the original query's.
    pub fn new(cx: &Context, query: &Query<'_>, key: QueryKey, via: Option<SocketAddr>) -> Option<OpenQuery> {
        let is_conflict = query.name == CONFLICT_QUERY;
        Some(OpenQuery {
            key,
            addr: RawAddr::from_bytes(query.addr)?,
            port: query.port,
            source: query.source_node.into(),
            unverified_response_max: min_encoded_len(query).max(if is_conflict {
                CONFLICT_RESPONSE_MAX
            } else {
                0
            }),
            relay_factor: query.relay_factor,
            accepts_streams: query.flags & FLAG_STREAM_ANSWERS != 0,
            accepts_status: query.flags & FLAG_STATUS != 0 && cx.is_repair_enabled(),
            retry_relay: via,
        })
    }

    /// Acknowledges the query, with the `status` flags if the asker accepts status reports.
    pub fn acknowledge(&self, cx: &mut Context, members: &MemberList, status: u32) {
        let flags = FLAG_ACK | if self.accepts_status { status } else { 0 };
        if let Err(reason) = self.send(cx, members, flags, &[]) {
            warn!(target: "serf", "failed to send ack: {reason}");
        }
    }

    /// Sends a status report with these flags and the reason for the missing answer, if the asker accepts
    /// reports.
    pub fn send_status(&self, cx: &mut Context, members: &MemberList, flags: u32, reason: NoAnswer) {
        if self.accepts_status
            && let Err(error) = self.send(cx, members, flags, &reason.encode())
        {
            debug!(target: "serf", "failed to send the status of a query: {error}");
        }
    }

    /// Sends further responses to the address and through the relay that a retry names. The asker now chooses
    /// the relays, so random ones are no longer used.
    pub fn reroute(&mut self, retry: &OpenQuery) {
        self.addr = retry.addr;
        self.port = retry.port;
        self.retry_relay = retry.retry_relay;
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

        // A query can name any return address, and every node responds. To prevent amplification, only a
        // member's address gets a response that is longer than the query.
        let asker = members.find(&self.source);
        let is_member = asker.is_some_and(|(_, entry)| entry.facts.addr.ip() == to.ip());
        if !is_member && message.len() > self.unverified_response_max {
            cx.refused_messages += 1;
            return Err(format!(
                "failed to respond to key query: no member '{}' is known at {to}, and the answer is longer than \
                 the query",
                self.source
            ));
        }

        if len > limit {
            if self.accepts_streams
                && is_member
                && let Some((_, asker)) = asker
                && len <= STREAM_ANSWER_MAX
            {
                match self.retry_relay {
                    Some(via) => cx.send_by_stream(via, self.wrap_for_relay(&message)),
                    None => {
                        self.request_fallback_relay(cx, &asker.facts.name, &message);
                        cx.send_by_stream(to, message);
                    }
                }
                return Ok(());
            }
            let limit = if self.accepts_streams {
                STREAM_ANSWER_MAX
            } else {
                limit
            };
            return Err(format!(
                "failed to respond to key query: response exceeds limit of {limit} bytes"
            ));
        }

        let relay = self.relay_copies(cx, members, &message);
        if is_member && let Some((_, asker)) = asker {
            match self.retry_relay {
                Some(via) => cx.send_by_datagram_or_stream(via, self.wrap_for_relay(&message)),
                None => self.request_fallback_relay(cx, &asker.facts.name, &message),
            }
        }
        cx.send(to, message);
        for (relay, to) in relay? {
            cx.send(to, relay);
        }
        Ok(())
    }

    /// Asks the SWIM layer to relay the response too, if the asker is known to be unreachable from this node.
    fn request_fallback_relay(&self, cx: &mut Context, asker: &Arc<str>, message: &[u8]) {
        let limit = cx.config.query_response_size_limit;
        let relay = (message.len() <= limit).then(|| self.wrap_for_relay(message));
        let relay = relay.filter(|relay| relay.len() - 1 <= limit);
        // A request without a relay message only logs a possible loss. Skip that if the asker retries,
        // because a retry fetches the response on another path.
        if relay.is_some() || !self.accepts_status {
            let to = Arc::clone(asker);
            cx.swim_requests.push_back(SwimRequest::Help { to, relay });
        }
    }

    /// Wraps a response in a relay message addressed to the asker.
    fn wrap_for_relay(&self, message: &[u8]) -> Vec<u8> {
        relay_message((&self.addr, self.port), &self.source, &message[1..])
    }

    /// Returns `relay_factor` copies of the response, each with the address of a random member that relays
    /// it.
    fn relay_copies(
        &self,
        cx: &mut Context,
        members: &MemberList,
        message: &[u8],
    ) -> Result<Vec<(Vec<u8>, SocketAddr)>, String> {
        let wanted = usize::from(self.relay_factor);
        if wanted == 0 || members.len() < wanted + 1 {
            return Ok(Vec::new());
        }
        let message = self.wrap_for_relay(message);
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

/// Returns true if this member can relay a message of this node.
pub(super) fn can_relay(cx: &Context, member: &MemberEntry) -> bool {
    member.status == MemberStatus::Alive
        && member.facts.pmax() >= MIN_RELAY_PROTOCOL
        && !cx.is_me(&member.facts.name)
}

/// Sends a user message to a member, and also through a relay if this node is known not to reach the member.
pub(super) fn send_direct(cx: &mut Context, to: &Facts, message: Vec<u8>) {
    cx.swim_requests.push_back(SwimRequest::Help {
        to: Arc::clone(&to.name),
        relay: Some(relay_message((&to.addr, to.port), &to.name, &message[1..])),
    });
    cx.send(to.socket(), message);
}

/// Wraps a Serf message in a relay message for the node with this address and name.
pub(super) fn relay_message((addr, port): (&RawAddr, u16), name: &str, inner: &[u8]) -> Vec<u8> {
    user_message(&SerfMessage::Relay(Relay {
        dest_addr: addr.as_bytes(),
        dest_port: port,
        dest_name: name,
        inner,
    }))
}

/// Forwards the content of a relay message. The destination must be a member: otherwise any host could choose
/// where this node sends packets.
pub(super) fn forward_relayed(cx: &mut Context, members: &MemberList, relay: &Relay<'_>) {
    let Some(addr) = RawAddr::from_bytes(relay.dest_addr) else {
        cx.log_refusal(format_args!("a relay without a destination"));
        return;
    };
    let to = addr.socket(relay.dest_port);

    if cx.key_restriction.blocks(relay.inner) {
        cx.log_refusal(format_args!(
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
        cx.send_by_datagram_or_stream(to, wrap_encoded(relay.inner));
    } else {
        cx.log_refusal(format_args!("a relay to {to}, which is not a member"));
    }
}

/// A lower bound for the encoded length of a query: the field names, and the values of variable length.
fn min_encoded_len(query: &Query<'_>) -> usize {
    const FIELD_NAME_BYTES: usize = 90;
    let filters: usize = query.filters.iter().map(|filter| filter.len()).sum();
    FIELD_NAME_BYTES + query.name.len() + query.payload.len() + query.source_node.len() + filters
}
