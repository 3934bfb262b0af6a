//! Metrics, health, members and events of an agent over HTTP/1.1, read-only (docs/interfaces.md#http).
//!
//! The server runs only if -http-addr is given.

mod auth;
mod body;
mod events;
mod feed;
mod members;
mod metrics;
mod page;
mod params;
mod results;
mod route;
mod server;
mod states;
mod text_format;
mod totals;
mod unready_since;

pub use auth::{Auth, is_local};
pub use server::serve;
pub use totals::Totals;

use std::rc::Rc;

use crate::events::source::MemberSource;
use crate::results::Ledger;
use crate::status::Status;
use fyrd_runtime::members::sites::Sites;

/// The functions of the agent that the server needs. `None` means that the agent is shutting down.
pub trait Backend: MemberSource {
    /// The status of the agent.
    async fn status(&self) -> Option<Status>;
    /// The current totals for the metrics.
    async fn totals(&self) -> Option<Totals>;
    /// The members by site; also `None` if no tag names the sites.
    async fn sites(&self) -> Option<Sites>;
    /// The results of this host's handlers.
    fn ledger(&self) -> Rc<Ledger>;
}
