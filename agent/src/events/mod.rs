//! Delivers the node's events to subscribers and handler scripts, with coalescing and filters.

pub mod coalesce;
pub mod directory;
pub mod environment;
pub mod filter;
pub mod handlers;
pub mod hub;
pub(crate) mod label;
mod once;
mod quorum;
pub mod rule;
pub mod source;
pub mod spec;
mod standby;
#[cfg(test)]
mod test_node;
pub mod user_coalesce;
mod window;
