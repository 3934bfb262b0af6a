//! What each host did with a user event (docs/internals/event-results.md).
//!
//! The [`Ledger`] records the results of this host's handlers. The [`Reporter`] combines them with what the node knows
//! about an event, and answers other members. A [`Follower`] asks all members on behalf of one RPC client.
//!
//! A result is *open* while it is expected to change.

mod follower;
mod ledger;
mod messages;
mod reporter;
pub mod types;

pub use follower::Follower;
pub(crate) use ledger::Ledger;
pub(crate) use reporter::Reporter;
