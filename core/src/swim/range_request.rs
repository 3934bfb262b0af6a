//! What a node keeps of a push/pull with range digests until the reply arrives.

use std::net::SocketAddr;

use super::members::Record;
use crate::wire::contents::Layout;

/// A request that waits for its reply.
#[derive(Debug)]
pub struct Request {
    pub(super) to: SocketAddr,
    pub(super) expected: List,
    pub(super) layout: Layout,
    /// The digests cover no events before this Lamport time.
    pub(super) event_floor: u64,
    /// The hash of this node's entries in the request. `None` if the request is read-only.
    pub(super) announced: Option<u64>,
    pub(super) round: u32,
}

/// A member list at one moment.
#[derive(Debug)]
pub(super) struct List {
    pub(super) nodes: Vec<Record>,
    /// The encoded state of the delegate.
    pub(super) state: Vec<u8>,
    /// True if the state has restored events that this node does not offer yet.
    pub(super) has_withheld_events: bool,
    /// The members of the last run that this node has not met, each with the Lamport time of its last intent.
    pub(super) unmet: Vec<(Record, u64)>,
}
