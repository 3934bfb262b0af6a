//! Metrics, health, members and events of an agent over HTTP/1.1, read-only (docs/interfaces.md#http).
//!
//! The server runs only if -http-addr is given.

mod auth;
mod body;
mod clock;
mod events;
mod feed;
mod members;
mod metrics;
mod page;
mod params;
mod route;
mod server;
mod states;
mod statistics;
mod text_format;
mod unready_since;

pub use auth::{Auth, is_local};
pub use server::serve;
pub use statistics::{Statistics, Totals};

use crate::events::source::MemberSource;

/// The functions of the agent that the server needs. `None` means that the agent is shutting down.
pub trait Backend: MemberSource {
    /// The statistics of the agent.
    async fn statistics(&self) -> Option<Statistics>;
}
