//! Delivers the node's events to subscribers and handler scripts, with coalescing and filters.
//!
//! Terms that the files of this directory share (see also docs/handlers.md):
//!
//! * A *handler* is a script with filters and conditions. A *run* is one invocation of it for one event.
//! * A handler with `once` runs on only one host of the cluster, its *owner*,
//!   which every host computes from its own member list. The members that can be the owner are the
//!   *candidates*. A *once job*, or *job*, is a run of such a handler, and a *plain run* is a run of any
//!   other.
//! * A *stored run* is recorded in the snapshot, so that it survives a restart. The *previous agent* and the
//!   *next agent* are the agent processes on this host before and after a restart.
//! * A *departure* is the leave, failure or reap of members.
//! * A host is *isolated* while it is out of contact with its cluster, so that it cannot trust its member
//!   list.

pub mod coalesce;
pub mod directory;
pub mod environment;
pub mod filter;
pub mod handlers;
pub mod hub;
pub(crate) mod label;
mod lint;
mod once;
mod quorum;
pub mod rule;
pub mod source;
pub mod spec;
mod standby;
#[cfg(test)]
mod test_node;
pub(crate) mod user_coalesce;
mod window;
