//! The state that a node keeps while it waits for the reply to a push/pull with range digests.

use std::net::SocketAddr;

use super::members::Record;
use crate::wire::EventFilter;
use crate::wire::contents::Layout;

/// A request that waits for its reply.
#[derive(Debug)]
pub struct Request {
    pub(super) to: SocketAddr,
    pub(super) expected: List,
    pub(super) layout: Layout,
    /// The digests cover only the events that pass this filter.
    pub(super) event_filter: EventFilter,
    /// The hash of this node's entries in the request. `None` if the request is read-only.
    pub(super) announced: Option<u64>,
    pub(super) round: u32,
}

/// A copy of the members and user state from which the request's digests were computed.
#[derive(Debug)]
pub(super) struct List {
    pub(super) nodes: Vec<Record>,
    /// The encoded state of the delegate.
    pub(super) state: Vec<u8>,
    /// The members from before the last restart that are not in `nodes` yet, each with the Lamport time of
    /// its last intent.
    pub(super) unmet: Vec<(Record, u64)>,
}
