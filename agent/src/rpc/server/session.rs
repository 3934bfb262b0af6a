//! Performs the requests of one client.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use subtle::ConstantTimeEq;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::auth_throttle::AuthThrottle;
use super::events::UnansweredEvents;
use super::filter_throttle::FilterThrottle;
use super::members::{MemberFilter, MemberListCache, coordinate_response, members_response};
use super::outbox::{RPC_WRITE_TIMEOUT, Reply, encode_body};
use super::permissions::Permissions;
use super::subscriptions::Subscriptions;
use super::{Backend, keys};
use crate::listen::{Origin, User};
use crate::results::Follower;
use crate::rpc::types::{
    AuthRequest, CountedMembers, ForceLeaveFailedResponse, HandlersResponse, HandshakeRequest, IPC_VERSION,
    JoinRequest, JoinResponse, ListEventsResponse, MembersFilteredRequest, MembersLongResponse,
    MembersResponse, PingResponse, RelayedAcksResponse, Request,
};
use fyrd_core::serf::keyring::KeyOp;
use fyrd_runtime::host_keys::lead::Rotation;
use fyrd_runtime::problem::Problem;

/// The next step after a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Continue,
    /// The connection ends for this reason.
    Close(Problem),
    /// The agent has left, and the client has been told.
    Left,
}

/// The state of one client's requests.
pub(super) struct Session<B> {
    pub backend: B,
    pub subscriptions: Subscriptions,
    pub events: UnansweredEvents,
    /// The key rotation that this client has started. It ends with the connection.
    pub rotation: Option<Rotation>,
    /// The event whose results this client has asked for.
    follower: Option<Follower>,
    has_handshake: bool,
    /// The permissions that the client's tokens have granted.
    granted: Permissions,
    /// The client's address.
    source: String,
    pub origin: Origin,
    /// The client's user. `None` until the handshake, if it has to be looked up.
    pub user: Option<User>,
    auth_throttle: AuthThrottle,
    filter_throttle: FilterThrottle,
    member_cache: Rc<MemberListCache>,
}

/// Refuses a request without performing it. For some commands, clients wait for a body even with an error.
pub(super) async fn deny(reply: &Reply, request: &Request, reason: String) -> Result<(), Problem> {
    match request {
        Request::Join(_)
        | Request::EventResults(_)
        | Request::ListEvents
        | Request::ForceLeaveFailed(_)
        | Request::Ping(_)
        | Request::InstallKey(_)
        | Request::OwnKeys(_)
        | Request::RecoverKey(_)
        | Request::Hosts(_)
        | Request::Rotate(_)
        | Request::RotateWithout(_)
        | Request::UseKey(_)
        | Request::RemoveKey(_)
        | Request::ListKeys
        | Request::Members
        | Request::MembersFiltered(_)
        | Request::MembersLong(_)
        | Request::Stats
        | Request::RelayedAcks
        | Request::GetCoordinate(_)
        | Request::Handlers => reply.send(&reason, Some(&BTreeMap::<(), ()>::new())).await,
        Request::Handshake(_)
        | Request::Auth(_)
        | Request::Event(_)
        | Request::ForceLeave(_)
        | Request::Tags(_)
        | Request::Stream(_)
        | Request::Monitor(_)
        | Request::Stop(_)
        | Request::Query(_)
        | Request::Respond(_)
        | Request::Leave => reply.refuse(reason).await,
    }
}

/// The error text and the body of an answer. Clients read the body even after an error.
fn split_error<T: Default>(result: Result<T, Problem>) -> (String, T) {
    match result {
        Ok(body) => (String::new(), body),
        Err(problem) => (problem.to_string(), T::default()),
    }
}

impl<B: Backend> Session<B> {
    pub fn new(
        backend: B,
        subscriptions: Subscriptions,
        (source, origin, user): (String, Origin, Option<User>),
        auth_throttle: AuthThrottle,
        filter_throttle: FilterThrottle,
        member_cache: Rc<MemberListCache>,
    ) -> Session<B> {
        Session {
            backend,
            subscriptions,
            events: UnansweredEvents::default(),
            rotation: None,
            follower: None,
            has_handshake: false,
            granted: Permissions::None,
            source,
            origin,
            user,
            auth_throttle,
            filter_throttle,
            member_cache,
        }
    }

    /// True once the client has performed the handshake, which must be its first request.
    pub fn has_handshake(&self) -> bool {
        self.has_handshake
    }

    /// The client's user, as far as it is known.
    pub fn user(&self) -> &User {
        self.user.as_ref().unwrap_or(&User::Unknown)
    }

    /// The requests that the client may make.
    pub fn permissions(&self) -> Permissions {
        let has_token = self.backend.rpc_auth().is_some();
        Permissions::of(&self.origin, self.user(), has_token).max(self.granted)
    }

    pub async fn perform(&mut self, reply: &Reply, request: Request) -> Result<Next, Problem> {
        // Only the answers to `event` and `stats` may wait for the next answer. Other requests take longer, or their
        // answers are larger.
        if !matches!(request, Request::Event(_) | Request::Stats) {
            reply.outbox.flush().await?;
        }

        let has_full_access = self.permissions() == Permissions::All;
        let backend = &self.backend;
        let subscriptions = &mut self.subscriptions;
        match request {
            Request::Handshake(body) => self.handshake(reply, &body).await?,
            Request::Auth(body) => self.auth(reply, &body).await?,
            Request::Members => self.list_members(reply).await?,
            Request::MembersFiltered(body) => self.members_filtered(reply, &body).await?,
            Request::MembersLong(body) => self.members_long(reply, &body).await?,
            Request::Join(body) => self.join(reply, body).await?,
            Request::Leave => return self.leave(reply).await,
            Request::ForceLeave(body) => {
                let result = backend.force_leave(body.node, body.prune).await;
                reply.acknowledge(result).await?;
            }
            Request::ForceLeaveFailed(body) => {
                let age = Duration::from_nanos(body.failed_for);
                let (error, names) = split_error(backend.force_leave_failed_members(age, body.prune).await);
                reply
                    .send(&error, Some(&ForceLeaveFailedResponse { names }))
                    .await?;
            }
            Request::Tags(body) => {
                let result = match body.end_drain {
                    Some(max_wait) => backend.end_drain(Duration::from_nanos(max_wait)).await,
                    None => backend.set_tags(body.tags, body.delete_tags).await,
                };
                reply.acknowledge(result).await?;
            }
            Request::Stats => {
                let stats = reply.outbox.flush_if_slow(backend.stats(has_full_access)).await?;
                let (error, stats) = split_error(stats);
                reply.outbox.buffer(reply.seq, &error, Some(&stats)).await?;
            }
            Request::Handlers => {
                let handlers = backend.handlers().await;
                reply.answer(&HandlersResponse { handlers }).await?;
            }
            Request::RelayedAcks => {
                let relays = backend.relayed_acks().await;
                reply.answer(&RelayedAcksResponse { relays }).await?;
            }
            Request::Ping(body) => {
                let (error, results) = split_error(backend.ping(body).await);
                reply.send(&error, Some(&PingResponse { results })).await?;
            }
            Request::GetCoordinate(body) => {
                let coordinate = backend.coordinate(body.node).await;
                reply.answer(&coordinate_response(coordinate)).await?;
            }
            Request::Event(body) => {
                let accepting = backend.user_event(body.name, body.payload, body.coalesce);
                self.events.add(reply, accepting).await?;
            }
            Request::EventResults(body) => {
                let (error, results) = split_error(backend.event_results(&mut self.follower, body).await);
                reply.send(&error, Some(&results)).await?;
            }
            Request::ListEvents => {
                let (error, events) = split_error(backend.list_events().await);
                reply.send(&error, Some(&ListEventsResponse { events })).await?;
            }
            Request::Stream(body) => {
                let filters = &body.r#type;
                subscriptions.open_stream(backend, reply, filters).await?;
            }
            Request::Monitor(body) => {
                let level = &body.log_level;
                subscriptions.open_monitor(backend, reply, level).await?;
            }
            Request::Stop(body) => {
                // Stopping comes first, so that no record follows the answer.
                subscriptions.stop(body.stop);
                reply.acknowledge(Ok(())).await?;
            }
            Request::Query(body) => subscriptions.start_query(backend, reply, body).await?,
            Request::Respond(body) => subscriptions.respond(backend, reply, body).await?,
            Request::InstallKey(body) => keys::change(backend, reply, KeyOp::Install, &body.key).await?,
            Request::UseKey(body) => keys::change(backend, reply, KeyOp::Use, &body.key).await?,
            Request::RemoveKey(body) => keys::change(backend, reply, KeyOp::Remove, &body.key).await?,
            Request::RecoverKey(body) => keys::recover(backend, reply, &body).await?,
            Request::OwnKeys(body) => keys::change_own(backend, reply, &body).await?,
            Request::Hosts(body) => keys::hosts(backend, reply, body).await?,
            Request::Rotate(body) => keys::rotate(backend, reply, &mut self.rotation, body).await?,
            Request::RotateWithout(body) => {
                keys::rotate_without(backend, reply, &mut self.rotation, body).await?
            }
            Request::ListKeys => keys::list(backend, reply).await?,
        }

        Ok(Next::Continue)
    }

    async fn handshake(&mut self, reply: &Reply, body: &HandshakeRequest) -> Result<(), Problem> {
        if body.version != IPC_VERSION {
            return reply.refuse("Unsupported IPC version").await;
        }
        if self.has_handshake {
            return reply.refuse("Handshake already performed").await;
        }
        self.has_handshake = true;
        reply.acknowledge(Ok(())).await
    }

    /// Checks a token. If the agent has no token, the empty token is right, as in Serf.
    async fn auth(&mut self, reply: &Reply, body: &AuthRequest) -> Result<(), Problem> {
        // A handler that has outlived the previous agent still sends that agent's token. So accept any from a client
        // that needs none.
        let needs_no_token = self.granted == Permissions::None && self.permissions() == Permissions::All;
        if needs_no_token && self.backend.handlers_token().is_some() {
            return reply.acknowledge(Ok(())).await;
        }

        let delay = self.auth_throttle.delay(&self.source);
        if !delay.is_zero() {
            sleep(delay).await;
        }

        let presented = body.auth_key.as_bytes();
        let is_presented = |token: &str| bool::from(token.as_bytes().ct_eq(presented));
        let is_agents = is_presented(self.backend.rpc_auth().unwrap_or_default());
        let is_handlers = self.backend.handlers_token().is_some_and(is_presented);
        if !is_agents && !is_handlers {
            let source = &self.source;
            let count = self.auth_throttle.record_failure(&self.source);
            warn!(target: "agent.ipc", "Wrong token from {source} (count: {count})");
            return reply.refuse("Invalid authentication token").await;
        }

        let granted = if is_handlers {
            Permissions::of_handlers_token(self.user())
        } else if presented.is_empty() {
            Permissions::None
        } else {
            Permissions::All
        };
        // A token that grants less must not let its holder go on guessing the agent's.
        if granted != Permissions::Read {
            self.auth_throttle.reset(&self.source);
        }
        self.granted = self.granted.max(granted);
        reply.acknowledge(Ok(())).await
    }

    /// Lists all members. The list is encoded again only after a change.
    async fn list_members(&self, reply: &Reply) -> Result<(), Problem> {
        let known = self.member_cache.version();
        if let Some((version, members)) = self.backend.members_since(known).await {
            let body = encode_body(&members_response(members.iter()))?;
            self.member_cache.replace(version, body);
        }
        let body = self.member_cache.body();
        reply.outbox.answer_encoded(reply.seq, &body).await
    }

    async fn members_filtered(&self, reply: &Reply, filter: &MembersFilteredRequest) -> Result<(), Problem> {
        if *filter == MembersFilteredRequest::default() {
            return self.list_members(reply).await;
        }
        let wants_inherited = filter.inherited;
        let (members, inherited) = if wants_inherited {
            self.backend.counted_members().await
        } else {
            (self.backend.members().await, Vec::new())
        };

        let selected = self.run_filter(filter, |filter| {
            let mut select = |members| filter.select(members).map(|found| members_response(found.iter()));
            Ok((select(members)?, select(inherited)?))
        });
        match selected.await {
            Ok((members, _)) if !wants_inherited => reply.answer(&members).await,
            Ok((MembersResponse { members }, MembersResponse { members: inherited })) => {
                reply.answer(&CountedMembers { inherited, members }).await
            }
            Err(problem) => {
                let none = MembersResponse::default();
                reply.send(&problem.to_string(), Some(&none)).await
            }
        }
    }

    async fn members_long(&self, reply: &Reply, filter: &MembersFilteredRequest) -> Result<(), Problem> {
        let members = self.backend.members().await;
        let known = members.len();
        let selected = self.run_filter(filter, |filter| filter.select(members));
        let members = match selected.await {
            Ok(members) => members,
            Err(problem) => {
                let none = MembersLongResponse::default();
                return reply.send(&problem.to_string(), Some(&none)).await;
            }
        };
        let all_match = members.len() == known;

        let reports = self.backend.survey(&members).await;
        let sites = if all_match {
            self.backend.sites().await
        } else {
            Vec::new()
        };

        let MembersResponse { members } = members_response(members.iter());
        let answer = MembersLongResponse {
            members,
            reports,
            sites,
        };
        reply.answer(&answer).await
    }

    /// Compiles a member filter, and passes it to `select`. A read-only client waits for its turn.
    async fn run_filter<T>(
        &self,
        request: &MembersFilteredRequest,
        select: impl FnOnce(&mut MemberFilter) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        let run = || select(&mut MemberFilter::new(request)?);
        if self.permissions() == Permissions::All {
            run()
        } else {
            self.filter_throttle.run(run).await
        }
    }

    /// Joins a cluster. The answer has a body even with an error, because clients read it.
    async fn join(&self, reply: &Reply, request: JoinRequest) -> Result<(), Problem> {
        let result = self.backend.join(request.existing, request.replay).await;
        let advice = result.as_ref().err().and_then(Problem::advice).map(str::to_owned);
        let (error, joined) = split_error(result);

        let mut response = JoinResponse {
            num: i32::try_from(joined.contacted).unwrap_or(i32::MAX),
            ..JoinResponse::default()
        };
        if request.detail {
            response.advice = advice.unwrap_or_default();
            response.failed = joined.failed;
        }
        reply.send(&error, Some(&response)).await
    }

    async fn leave(&self, reply: &Reply) -> Result<Next, Problem> {
        let result = self.backend.leave().await;
        let left = result.is_ok();
        let acknowledging = reply.acknowledge(result);
        if left {
            // The agent exits even if the client is gone or does not read.
            let _ = timeout(RPC_WRITE_TIMEOUT, acknowledging).await;
            return Ok(Next::Left);
        }
        acknowledging.await.map(|()| Next::Continue)
    }
}
