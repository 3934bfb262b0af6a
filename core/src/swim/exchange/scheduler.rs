//! Starts every push/pull outside a join: chooses its peer, and counts it by its reason.
//!
//! Only push/pulls for differing digests and for missing events are rate-limited, by
//! [`Repair`](crate::swim::gossip::repair::Repair), because they can repeat without end. The other reasons
//! occur once, and an address change has a deadline.

use std::net::SocketAddr;
use std::sync::Arc;

use tracing::debug;

use super::{full_list, ranges};
use crate::swim::members::{Facts, Members, NodeId, Record, State};
use crate::swim::pending::Exchange;
use crate::swim::view::View;
use crate::swim::{Context, SyncReason};
use crate::wire::message::Ack;

/// Selects the peer of a push/pull.
#[derive(Clone, Copy)]
pub enum Peer<'a> {
    Member(&'a Arc<Facts>),
    /// The node at this address, which need not be the one that it announces. If this node has not joined
    /// yet, no push/pull starts: that is left to the join, which may have to ignore older events.
    At(SocketAddr),
    /// A random live member.
    Any,
    /// A random member for which the function returns true.
    Among(&'a dyn Fn(NodeId, &Record) -> bool),
}

impl From<Option<SocketAddr>> for Peer<'_> {
    fn from(addr: Option<SocketAddr>) -> Self {
        addr.map_or(Peer::Any, Peer::At)
    }
}

/// Starts a push/pull, unless there is no such peer. The answer comes to
/// [`merge_reply`](super::push_pull::merge_reply).
pub fn sync(cx: &mut Context<'_>, members: &Members, reason: SyncReason, peer: Peer<'_>) {
    let Some(peer) = choose(cx, members, peer) else {
        return;
    };
    let to = peer.socket();
    let count = cx.syncs.entry(reason).or_default();
    *count += 1;
    debug!(target: "memberlist", "Initiating push/pull sync with: {} {to} (reason: {reason:?}, count: {count})", peer.name);
    if !ranges::are_worthwhile(cx, members) {
        full_list::start(cx, members, &peer);
        return;
    }
    let plain = ranges::anonymous_ping(cx.pending_requests.next_seq_no());
    cx.dial(
        Exchange::DigestPing(peer),
        to,
        plain,
        cx.config.profile.tcp_timeout,
    );
}

/// Starts a push/pull with a member whose ack shows that its state differs from this node's.
///
/// During a burst of events, all digests differ, so they do not show whether events are missing. That is why this node
/// also starts a push/pull when it may have missed events.
pub fn sync_if_digest_differs(cx: &mut Context<'_>, view: &mut View, peer: &Arc<Facts>, ack: &Ack<'_>) {
    let reason = if view.repair.compare(cx, &mut view.members, ack.digest) {
        SyncReason::Digest
    } else if ack.is_from_fyrd() && cx.delegate.is_exchange_due() {
        SyncReason::MissingEvents
    } else {
        return;
    };
    debug!(target: "memberlist", "The state of {} differs from this node's", peer.name);
    sync(cx, &view.members, reason, Peer::Member(peer));
}

fn choose(cx: &mut Context<'_>, members: &Members, peer: Peer<'_>) -> Option<Arc<Facts>> {
    match peer {
        Peer::Member(facts) => Some(Arc::clone(facts)),
        Peer::At(addr) if members.has_others() || !cx.delegate.sought().is_empty() => {
            let sought = cx.delegate.sought();
            let mut known = members.iter().map(|record| &record.facts).chain(&sought);
            let facts = known.find(|facts| facts.socket() == addr && !cx.is_me(&facts.name));
            Some(
                facts
                    .cloned()
                    .unwrap_or_else(|| full_list::placeholder_facts(cx, addr)),
            )
        }
        Peer::At(_) | Peer::Any => choose(
            cx,
            members,
            Peer::Among(&|_, record| record.state == State::Alive),
        ),
        Peer::Among(fits) => {
            let is_peer = |id, record: &Record| id != members.me() && fits(id, record);
            members.pick(cx.rng, 1, is_peer).pop()
        }
    }
}
