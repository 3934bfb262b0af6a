//! The agent's side of the Serf RPC protocol.
//!
//! Each client has a task that reads a request, performs it through the [`Backend`], answers, and only then reads the
//! next request. Only consecutive `event` requests overlap, so that they share the flushes of the snapshot.
//! Subscriptions (events, log lines, answers to a query) have tasks of their own. An outbox writes header
//! and body together, so that messages never mix. Each subscription has a bounded queue. A slow client loses records,
//! which are counted in the log, but delays no other client.
//!
//! Where Serf closes a connection without an error, so does this server. There is one exception: a bad pattern in
//! `members-filtered` is answered with an error.

mod admission;
mod auth_throttle;
mod client;
mod events;
mod filter_throttle;
mod groups;
mod keys;
mod members;
mod monitor;
mod outbox;
mod pending;
mod permissions;
mod query;
mod session;
mod stream;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tracing::{debug, error, warn};

use crate::events::hub::Subscription;
use crate::listen::{self, Connection, Listener, Slot, Slots};
use crate::results::Follower;
use crate::rpc::types::{
    EventResultsRequest, EventResultsResponse, HandlerReport, HostsRequest, HostsResponse, KeyResponse,
    ListedEvent, MemberReport, PingRequest, PingResult, RotateRequest, RotateResponse, RotateWithoutResponse,
    SiteReport,
};
use fyrd_core::rotation::Change;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{self, QueryKey, QueryParams, Tags};
use fyrd_core::wire::WireCoordinate;
use fyrd_keys::Key;
use fyrd_runtime::driver::{LocalKey, QueryReplies};
use fyrd_runtime::host_keys::lead::Rotation;
use fyrd_runtime::key_recovery::Recovered;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::seeds::Joined;

pub use events::EventOutcome;
pub use groups::Groups;
pub(crate) use keys::key_response;
pub use monitor::LogTap;

use admission::{Admission, readers_max};
use auth_throttle::AuthThrottle;
use client::Client;
use filter_throttle::FilterThrottle;
use members::MemberListCache;

/// The default for the maximum number of RPC clients (`rpc_max_clients`). Serf has no limit. A request has at most one
/// mebibyte, so this also limits the memory.
const RPC_CLIENTS_MAX: usize = 4096;

/// The default for the maximum number of event streams and running queries of one RPC client together
/// (`rpc_max_subscriptions`). Each has a queue.
const RPC_SUBSCRIPTIONS_MAX: usize = 128;

/// The maximum number of records that wait for an RPC client, for each event stream and each log monitor. Serf has the
/// same limit.
const RPC_QUEUED_RECORDS_MAX: usize = 512;

/// The functions of the agent that the server needs.
#[expect(
    async_fn_in_trait,
    reason = "all clients are served on the agent's own thread"
)]
pub trait Backend: Clone + 'static {
    /// The token that clients must present, if there is one.
    fn rpc_auth(&self) -> Option<&str>;
    /// The token of the agent's own event handlers, if they need a token.
    fn handlers_token(&self) -> Option<&str>;
    /// All known members.
    async fn members(&self) -> Vec<Arc<serf::Member>>;
    /// All known members and the version of the list. `None` if the list still has the version `known`.
    async fn members_since(&self, known: Option<u64>) -> Option<(u64, Vec<Arc<serf::Member>>)>;
    /// All listed members, and the inherited ones: those that count for quorums although the agent has not seen them
    /// since it started.
    async fn counted_members(&self) -> (Vec<Arc<serf::Member>>, Vec<Arc<serf::Member>>);
    /// The reports of these members, in the same order.
    async fn survey(&self, members: &[Arc<serf::Member>]) -> Vec<MemberReport>;
    /// The sites, if a tag names them.
    async fn sites(&self) -> Vec<SiteReport>;
    /// The event handlers, and the files that cannot be handlers.
    async fn handlers(&self) -> Vec<HandlerReport>;
    /// Joins the cluster through these addresses. Fails if none answers.
    async fn join(&self, existing: Vec<String>, replay: bool) -> Result<Joined, Problem>;
    /// Leaves the cluster, and returns when the node has left. The agent must not exit before [`serve`] reports the
    /// leave, or the client gets no answer.
    async fn leave(&self) -> Result<(), Problem>;
    /// True once the node has left the cluster.
    fn has_left(&self) -> bool;
    /// Marks a failed member as left, or removes it.
    async fn force_leave(&self, name: String, prune: bool) -> Result<(), Problem>;
    /// Marks all members as left that have been failed for at least `age`. Returns their names.
    async fn force_leave_failed_members(&self, age: Duration, prune: bool) -> Result<Vec<String>, Problem>;
    /// Deletes the tags `delete`, then adds the tags `set`.
    async fn set_tags(&self, set: Tags, delete: Vec<String>) -> Result<(), Problem>;
    /// Ends a drain once the checks pass, or after `timeout`. In the second case, the error names the failing checks.
    async fn end_drain(&self, timeout: Duration) -> Result<(), Problem>;
    /// The agent's statistics, in groups. They contain the commands of handlers and templates only if `shows_commands`.
    async fn stats(&self, shows_commands: bool) -> Result<Groups, Problem>;
    /// The members whose last acknowledgement was relayed, each with its relay.
    async fn relayed_acks(&self) -> BTreeMap<String, String>;
    /// Tests the network path to other hosts.
    async fn ping(&self, request: PingRequest) -> Result<Vec<PingResult>, Problem>;
    /// A node's network coordinate, if the agent knows it.
    async fn coordinate(&self, name: String) -> Option<WireCoordinate>;
    /// Sends a user event. Returns once the node has accepted or refused it, so that later events cannot overtake it.
    async fn user_event(&self, name: String, payload: Vec<u8>, coalesce: bool) -> EventOutcome;
    /// The recent user events, each with its result on this host.
    async fn list_events(&self) -> Result<Vec<ListedEvent>, Problem>;
    /// Begins or continues to ask the members about the user event of a client, which `slot` holds.
    async fn event_results(
        &self,
        slot: &mut Option<Follower>,
        request: EventResultsRequest,
    ) -> Result<EventResultsResponse, Problem>;
    /// Subscribes to events. Up to `capacity` events wait for the subscriber.
    fn events(&self, capacity: usize) -> Subscription;
    /// Taps the log: the recent lines and all future lines, from the named level upwards. The case of `level`
    /// does not matter. Up to `capacity` lines wait for the client.
    fn log(&self, level: &str, capacity: usize) -> Result<LogTap, Problem>;
    /// Sends a query to the cluster.
    async fn query(&self, params: QueryParams) -> Result<QueryReplies, Problem>;
    /// Answers a query that came as an event.
    async fn respond(&self, query: QueryKey, payload: Vec<u8>) -> Result<(), RespondError>;
    /// Performs a key operation on all members, unless that could lock one out. For a listing, pass an empty key. Returns
    /// the members' answers, and the error, which is empty after a success.
    async fn keys(&self, op: KeyOp, key: KeyBytes) -> Result<(KeyResponse, String), Problem>;
    /// Changes or lists the keys of this agent alone.
    async fn own_keys(&self, change: Option<Change>) -> Result<Vec<LocalKey>, Problem>;
    /// Makes the cluster's current key the only key, and rejoins. `is_forced` skips the checks and the join.
    async fn recover_key(&self, key: Key, is_forced: bool) -> Result<Recovered, Problem>;
    /// Lists the host keys, after the changes that the request asks for.
    async fn hosts(&self, request: HostsRequest) -> Result<HostsResponse, Problem>;
    /// Takes the new key of a rotation from a recovery token, and makes it the only key. Returns the agent's keys.
    async fn redeem_recovery_token(&self, text: &str) -> Result<Vec<LocalKey>, Problem>;
    /// Starts, continues or follows the rotation of a client, which `slot` holds.
    async fn rotate(
        &self,
        slot: &mut Option<Rotation>,
        request: RotateRequest,
    ) -> Result<RotateResponse, Problem>;
    /// Creates recovery tokens for these members, with the new key of the rotation in `slot`.
    async fn rotate_without(
        &self,
        slot: &mut Option<Rotation>,
        step: &str,
        members: Vec<String>,
    ) -> Result<RotateWithoutResponse, Problem>;
    /// The limits for clients.
    fn limits(&self) -> Limits;
    /// Counts a client that has connected.
    fn count_client(&self);
    /// Counts a request.
    fn count_request(&self);
}

/// The reason why an answer to a query was not sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RespondError {
    /// The query's deadline has passed.
    Over,
    /// The agent refused the answer.
    Refused(Problem),
}

/// The limits for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of clients at a time.
    pub clients: usize,
    /// The maximum number of event streams and queries of one client at a time.
    pub subscriptions: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            clients: RPC_CLIENTS_MAX,
            subscriptions: RPC_SUBSCRIPTIONS_MAX,
        }
    }
}

/// Serves clients, and notifies `left` when one of them has made the agent leave and has got its answer. Dropping the
/// future closes all connections. Call this within a `LocalRuntime`.
pub async fn serve<B: Backend>(listener: impl Into<Listener>, backend: B, left: Rc<Notify>) {
    let listener: Listener = listener.into();
    let auth_throttle = AuthThrottle::default();
    let filter_throttle = FilterThrottle::default();
    let member_cache = Rc::new(MemberListCache::default());
    let max = backend.limits().clients;
    let warn: fn(&str) = |line| warn!(target: "agent.ipc", "{line}");
    let slots = Slots::new(max, "client", " (rpc_max_clients)", warn);
    let reader_slots = Slots::new(
        readers_max(max),
        "read-only client",
        " (half of rpc_max_clients)",
        warn,
    );

    let serve = |connection: Connection, slot: Slot| {
        debug!(target: "agent.ipc", "Accepted client: {}", connection.peer);
        backend.count_client();
        let backend = backend.clone();
        let auth_throttle = auth_throttle.clone();
        let filter_throttle = filter_throttle.clone();
        let member_cache = Rc::clone(&member_cache);
        let preempted = slot.preempted();
        Client::new(
            connection,
            backend,
            Admission::new(slot, Rc::clone(&reader_slots)),
            auth_throttle,
            filter_throttle,
            member_cache,
        )
        .run(preempted, left.clone())
    };

    let log = |error| error!(target: "agent.ipc", "Failed to accept client: {error}");
    let refuse = |connection| client::refuse(connection, max);
    listen::serve("an RPC connection", &listener, &slots, log, serve, refuse).await;
}
