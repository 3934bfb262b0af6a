//! The full member list in a push/pull, as Serf sends and expects it. The alternative is range digests, with
//! which two Fyrd nodes transfer only the parts of the list that differ.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::addr::RawAddr;
use crate::swim::members::{Facts, Members, Record};
use crate::swim::pending::Exchange;
use crate::swim::{Context, encoded};
use crate::wire::message::{PushNodeState, PushPull};

/// Starts a push/pull with the full list, without asking whether the peer accepts range digests.
pub fn start(cx: &mut Context<'_>, members: &Members, peer: &Arc<Facts>) {
    let plain = encode_state(cx, members, false, false);
    let exchange = Exchange::PushPull(Arc::clone(peer));
    cx.dial(exchange, peer.socket(), plain, cx.config.profile.tcp_timeout);
}

/// Encodes the state of this node: all listed nodes, itself included, and the state of the delegate. Older events are
/// added only for a peer that wants them.
pub fn encode_state(cx: &Context<'_>, members: &Members, join: bool, with_older_events: bool) -> Vec<u8> {
    encode_list(members, join, &cx.delegate.local_state(with_older_events))
}

/// Encodes all listed nodes, followed by this state of the delegate.
pub fn encode_list(members: &Members, join: bool, user_state: &[u8]) -> Vec<u8> {
    let message = PushPull {
        join,
        nodes: listed(members).map(wire_node).collect(),
        user_state,
        ..PushPull::default()
    };
    encoded(|out| message.encode(out))
}

/// The records to send in a push/pull: none while this node is withdrawn, because no member reaches it. Its
/// list is then out of date, and its own entry would revive an address that does not work.
pub fn listed(members: &Members) -> impl Iterator<Item = &Record> {
    members.iter().filter(|_| !members.is_withdrawn)
}

pub fn wire_node(record: &Record) -> PushNodeState<'_> {
    PushNodeState {
        name: &record.facts.name,
        addr: record.facts.addr.as_bytes(),
        port: record.facts.port,
        meta: &record.facts.meta,
        incarnation: record.incarnation,
        state: record.state.code(),
        vsn: &record.facts.vsn,
    }
}

pub fn address_of(node: &PushNodeState<'_>) -> Option<SocketAddr> {
    Some(RawAddr::from_bytes(node.addr)?.socket(node.port))
}

/// Makes up the facts for a peer of which only the address is known. The address serves as its name.
pub fn placeholder_facts(cx: &Context<'_>, peer: SocketAddr) -> Arc<Facts> {
    Arc::new(Facts {
        name: peer.to_string().into(),
        addr: peer.ip().into(),
        port: peer.port(),
        ..cx.config.facts.clone()
    })
}
