//! Implements the RPC server's backend: executes the requests of RPC clients on the agent.

mod force_leave;
mod host_keys;
mod key_steps;
mod ping;
mod rotation;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info};

use crate::daemon::log::console::Level;
use crate::daemon::status::{member_reports, stats};
use crate::daemon::{Agent, SHUTDOWN_ERROR, command_result, encryption};
use crate::events::hub::Subscription;
use crate::go;
use crate::results::Follower;
use crate::rpc::server::{Backend, EventOutcome, Groups, Limits, LogTap, RespondError};
use crate::rpc::types::{
    EventResultsRequest, EventResultsResponse, HandlerReport, HostsRequest, HostsResponse, KeyResponse,
    ListedEvent, MemberReport, PingRequest, PingResult, RotateRequest, RotateResponse, RotateWithoutResponse,
    SiteReport,
};
use crate::secret::Secret;
use crate::status::format_timestamp;
use fyrd_core::node::{Node, Site};
use fyrd_core::rotation::Change;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{Answer, Command, Member, PAST_DEADLINE, QueryKey, QueryParams, Tags};
use fyrd_core::swim::measures::Tally;
use fyrd_core::wire::WireCoordinate;
use fyrd_keys::Key;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{CommandError, LocalKey, QueryReplies, Stopped};
use fyrd_runtime::host_keys::lead::Rotation;
use fyrd_runtime::host_keys::recovery_token;
use fyrd_runtime::key_recovery::{self, Recovered};
use fyrd_runtime::members::sites::count_ready;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::seeds::Joined;
use host_keys::Purpose;

/// How long a client's user event may wait for room in the gossip queue. Python's serfclient times out after 3 s.
const USER_EVENT_TIMEOUT: Duration = Duration::from_secs(2);

impl Backend for Agent {
    fn rpc_auth(&self) -> Option<&str> {
        Some(self.0.rpc_auth.expose()).filter(|token| !token.is_empty())
    }

    fn handlers_token(&self) -> Option<&str> {
        self.0.handlers_token.as_ref().map(Secret::expose)
    }

    async fn members(&self) -> Vec<Arc<Member>> {
        self.0.driver.read(Node::members).await.unwrap_or_default()
    }

    async fn members_since(&self, known: Option<u64>) -> Option<(u64, Vec<Arc<Member>>)> {
        let newer = move |node: &Node| {
            let version = node.members_version();
            (known != Some(version)).then(|| (version, node.members()))
        };
        let read = self.0.driver.read(newer).await;
        // An error means that the node has stopped. The agent then closes its clients' connections anyway.
        read.unwrap_or_else(|_| Some((0, Vec::new())))
    }

    async fn counted_members(&self) -> (Vec<Arc<Member>>, Vec<Arc<Member>>) {
        let both = |node: &Node| (node.members(), node.unlisted_members());
        self.0.driver.read(both).await.unwrap_or_default()
    }

    async fn survey(&self, members: &[Arc<Member>]) -> Vec<MemberReport> {
        member_reports::collect_reports(self, members).await
    }

    async fn sites(&self) -> Vec<SiteReport> {
        let Some(sites) = Agent::sites(self).await else {
            return Vec::new();
        };
        let now = clock::now();
        let report = |site: &Site| SiteReport {
            members: site.members.len() as u64,
            name: site.name.clone(),
            own: sites.is_own(site),
            ready: count_ready(site) as u64,
            round_trip: site
                .round_trip
                .and_then(|trip| u64::try_from(trip.as_micros()).ok()),
            silent: site.silent_since.map(|since| now.since(since).as_secs()),
        };
        sites.list.iter().map(report).collect()
    }

    async fn handlers(&self) -> Vec<HandlerReport> {
        let (handlers, ignored) = self.0.handlers.definitions().await;
        let handlers = handlers.into_iter().map(|(handler, error)| HandlerReport {
            mistake: error.unwrap_or_default(),
            last_failure: (self.0.handlers.last_failure(&handler))
                .map_or_default(|(at, reason)| format!("{}: {reason}", format_timestamp(at))),
            on: handler.format_filters(),
            only: handler.conditions.to_string(),
            about: handler.about,
            command: handler.script,
            name: handler.name,
            ignored: String::new(),
        });

        let ignored = ignored.into_iter().map(|file| HandlerReport {
            name: file
                .path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            command: file.path.display().to_string(),
            ignored: file.reason,
            ..HandlerReport::default()
        });
        handlers.chain(ignored).collect()
    }

    async fn join(&self, existing: Vec<String>, replay: bool) -> Result<Joined, Problem> {
        Ok(self.0.seed_joiner.join(&existing, replay).await?)
    }

    async fn leave(&self) -> Result<(), Problem> {
        self.leave_cluster().await
    }

    fn has_left(&self) -> bool {
        self.0.has_left.get()
    }

    async fn force_leave(&self, name: String, prune: bool) -> Result<(), Problem> {
        let kind = if prune { "node (prune)" } else { "node" };
        info!(target: "agent", "Force leaving {kind}: {name}");
        self.run_command(Command::ForceLeave { name, prune }).await
    }

    async fn force_leave_failed_members(&self, age: Duration, prune: bool) -> Result<Vec<String>, Problem> {
        force_leave::force_leave_failed_members(self, age, prune).await
    }

    async fn set_tags(&self, set: Tags, delete: Vec<String>) -> Result<(), Problem> {
        self.0.tags.change(&self.0.checks, set, &delete).await
    }

    async fn end_drain(&self, timeout: Duration) -> Result<(), Problem> {
        self.0.tags.end_drain(&self.0.checks, timeout).await
    }

    async fn stats(&self, shows_commands: bool) -> Result<Groups, Problem> {
        let groups = stats::collect(&self.0, shows_commands).await;
        groups.map_err(|Stopped| SHUTDOWN_ERROR.into())
    }

    async fn relayed_acks(&self) -> BTreeMap<String, String> {
        let read = |node: &Node| {
            let relayed = node.relayed_acks().iter();
            relayed
                .map(|(name, relay)| (name.to_string(), relay.to_string()))
                .collect()
        };
        self.0.driver.read(read).await.unwrap_or_default()
    }

    async fn ping(&self, request: PingRequest) -> Result<Vec<PingResult>, Problem> {
        ping::ping(&self.0.driver, request).await
    }

    async fn coordinate(&self, name: String) -> Option<WireCoordinate> {
        let read = move |node: &Node| node.coordinate(&name);
        self.0.driver.read(read).await.unwrap_or_default()
    }

    async fn user_event(&self, name: String, payload: Vec<u8>, coalesce: bool) -> EventOutcome {
        debug!(target: "agent", "Requesting user event send: {name}. Coalesced: {coalesce}. Payload: \
                                 {}", QuotedPayload(&payload));
        let event = Command::UserEvent {
            name,
            payload,
            coalesce,
        };
        let submitted = self
            .0
            .driver
            .submit_user_event_within(USER_EVENT_TIMEOUT, event)
            .await;
        Box::pin(async move {
            match submitted {
                Ok(answer) => command_result(answer.await),
                Err(CommandError::Refused(reason)) => Err(reason.into()),
                Err(CommandError::Stopped(Stopped)) => Err(SHUTDOWN_ERROR.into()),
            }
        })
    }

    async fn list_events(&self) -> Result<Vec<ListedEvent>, Problem> {
        self.reporter()
            .list()
            .await
            .map_err(|Stopped| SHUTDOWN_ERROR.into())
    }

    async fn event_results(
        &self,
        slot: &mut Option<Follower>,
        request: EventResultsRequest,
    ) -> Result<EventResultsResponse, Problem> {
        let new_follower = || Follower::new(self.reporter(), &self.0.name, &self.0.profile, request.wait);
        let selected = if let Some(event) = request.send {
            let accepted = self.user_event(event.name.clone(), event.payload.clone(), event.coalesce);
            accepted.await.await?;
            slot.insert(new_follower())
                .select_own(event.name, event.payload)
                .await
        } else if let Some(wanted) = &request.event {
            slot.insert(new_follower()).select(wanted).await
        } else {
            Ok(())
        };
        selected.map_err(|Stopped| SHUTDOWN_ERROR)?;

        let follower = slot
            .as_mut()
            .ok_or("The first event-results request of a connection needs Event or Send")?;
        follower.next().await.map_err(|Stopped| SHUTDOWN_ERROR.into())
    }

    fn events(&self, capacity: usize) -> Subscription {
        self.0.event_hub.subscribe(capacity)
    }

    fn log(&self, level: &str, capacity: usize) -> Result<LogTap, Problem> {
        match Level::parse(level) {
            Ok(level) => Ok(self.0.console.subscribe(level, capacity)),
            Err(_) => Err(format!("Unknown log level: {}", level.to_uppercase()).into()),
        }
    }

    async fn query(&self, params: QueryParams) -> Result<QueryReplies, Problem> {
        let payload = QuotedPayload(&params.payload);
        debug!(target: "agent", "Requesting query send: {}. Payload: {payload}", params.name);
        self.send_query(params).await
    }

    async fn respond(&self, (ltime, id): QueryKey, payload: Vec<u8>) -> Result<(), RespondError> {
        let answer = Command::Respond { ltime, id, payload };
        match self.0.driver.command(answer).await {
            Ok(Answer::Failed(reason)) if reason == PAST_DEADLINE => Err(RespondError::Over),
            answer => command_result(answer).map_err(RespondError::Refused),
        }
    }

    async fn keys(&self, op: KeyOp, key: KeyBytes) -> Result<(KeyResponse, String), Problem> {
        key_steps::run_for_serf_client(self, op, key).await
    }

    async fn own_keys(&self, change: Option<Change>) -> Result<Vec<LocalKey>, Problem> {
        encryption::require_full_encryption(&self.0.driver).await?;
        let changed = self.0.driver.change_or_list_local_keys(change).await;
        changed.map_err(|Stopped| SHUTDOWN_ERROR)?.map_err(Problem::from)
    }

    async fn recover_key(&self, key: Key, is_forced: bool) -> Result<Recovered, Problem> {
        encryption::require_full_encryption(&self.0.driver).await?;
        let recovered =
            key_recovery::recover(&self.0.driver, self.0.host_keys.as_deref(), key, is_forced).await;
        recovered.map_err(|error| error.to_string().into())
    }

    async fn redeem_recovery_token(&self, text: &str) -> Result<Vec<LocalKey>, Problem> {
        let hosts = host_keys::require(self, Purpose::Recovery)?;
        encryption::require_full_encryption(&self.0.driver).await?;
        let member = recovery_token::open(hosts, &self.0.driver, text).await?;
        recovery_token::join_issuer(&self.0.driver, &member);
        self.own_keys(None).await
    }

    async fn rotate(
        &self,
        slot: &mut Option<Rotation>,
        request: RotateRequest,
    ) -> Result<RotateResponse, Problem> {
        rotation::rotate(self, slot, request).await
    }

    async fn rotate_without(
        &self,
        slot: &mut Option<Rotation>,
        step: &str,
        members: Vec<String>,
    ) -> Result<RotateWithoutResponse, Problem> {
        rotation::create_recovery_tokens(self, slot, step, members).await
    }

    async fn hosts(&self, request: HostsRequest) -> Result<HostsResponse, Problem> {
        encryption::require_full_encryption(&self.0.driver).await?;
        let hosts = host_keys::require(self, Purpose::of(&request))?;
        let address = self.0.driver.address().announced.to_string();
        host_keys::handle_request(hosts, &address, request).await
    }

    fn limits(&self) -> Limits {
        self.0.rpc_limits
    }

    fn count_client(&self) {
        self.0
            .telemetry
            .add_to_counter("agent.ipc.accept", &Tally::ones(1));
    }

    fn count_request(&self) {
        self.0.telemetry.count_rpc_command();
    }
}

/// Formats a payload with Go's `%q`, like in Serf's log.
struct QuotedPayload<'a>(&'a [u8]);

impl fmt::Display for QuotedPayload<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        for chunk in self.0.utf8_chunks() {
            let quoted = go::quote(chunk.valid());
            f.write_str(quoted.get(1..quoted.len() - 1).unwrap_or_default())?;
            for byte in chunk.invalid() {
                write!(f, "\\x{byte:02x}")?;
            }
        }
        f.write_str("\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_logged_quoted_with_invalid_utf8_escaped() {
        for (payload, shown) in [
            (&b""[..], r#""""#),
            (b"v2", r#""v2""#),
            (b"a\xffb\n\"", r#""a\xffb\n\"""#),
        ] {
            assert_eq!(QuotedPayload(payload).to_string(), shown);
        }
    }
}
