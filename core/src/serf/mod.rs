//! The Serf layer: user events, queries, tags, and the member list that users see.
//!
//! `Serf` builds on the SWIM layer, which detects joins and failures
//! (`swim::delegate::Delegate`) and gossips the messages of this layer. The directories `events`,
//! `queries`, `members`, `keys` and `join` have one component each, which owns its state and gets the
//! shared `Context` with each input. All other modules are shared.
//!
//! | term | meaning |
//! | --- | --- |
//! | driver | the caller, which does all I/O and carries out each [`Effect`] |
//! | listeners | the consumers of [`Event`]s: event handlers and RPC streams |
//! | run | one lifetime of the node's process; the last run is the one before the restart |
//! | store | the snapshot on disk, which receives [`Record`]s and supplies the next run's [`PersistedState`] |
//! | intent | a gossiped announcement that a member joins or leaves |
//! | gone | failed or left |
//! | floor | the Lamport time below which queries, or events without a later stamp, are ignored |
//! | early event | a user event of this node that is queued until its first join |
//! | user message | memberlist's message type that carries a Serf message |

mod broadcasts;
mod config;
mod contact;
mod context;
mod delegate;
mod events;
mod join;
mod key_history;
mod keys;
#[doc(hidden)]
pub mod lamport;
pub mod limits;
pub mod measures;
mod members;
mod queries;
mod responses;
pub mod tags;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod types;

#[doc(hidden)]
pub mod dial {
    pub use super::join::{OTHER_KEY_ADVICE, join_errors, list_errors};
}

pub use config::NodeConfig;
#[doc(hidden)]
pub use events::Startup;
pub use events::{DEFERRED_BYTES_MAX, EVENT_HASHES_MAX, EVENT_RING_BYTES_MAX, HELD_EVENT_BYTES_MAX};
#[doc(hidden)]
pub use events::{EventKey, EventStage, KeptEvent};
pub use join::Refusal;
pub use keys::{MAX_OPEN_QUERIES, host_keys};
pub use limits::USER_EVENT_HARD_LIMIT;
pub use members::{MAX_RECENT_INTENTS, coordinate};
pub(crate) use members::{MemberEntry, Members, REJOIN_WAIT};
pub use queries::{CACHED_ANSWER_BYTES_MAX, MAX_OWN_QUERIES, PAST_DEADLINE};
pub(crate) use queries::{KeyQueryOwner, QueryOwner};
pub use responses::{PING_QUERY, STREAM_ANSWER_MAX};
pub use types::keyring::{self, INTERNAL_PREFIX, KeyReport};
pub use types::{memory, *};

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::serf::context::Context;
use crate::serf::coordinate::Coordinates;
use crate::serf::events::{JoinProgress, UserEvents};
use crate::serf::join::Dialer;
use crate::serf::keyring::{HELD_BACK, KeyBytes, KeyOp, KeyRestriction, KeyringResult};
use crate::serf::keys::Keys;
use crate::serf::measures::SerfMeasures;
use crate::serf::members::{MemberId, MemberList};
use crate::serf::memory::{InstallRecord, Marks, MemberRecord, PersistedState, Record};
use crate::serf::queries::Queries;
use crate::swim::delegate::{Contact, Delegate, JoinId};
use crate::swim::members::Facts;
use crate::swim::queue::Token;
use crate::time::Time;
use crate::wire::WireCoordinate;
use crate::wire::rotation::Extras;

/// A request from the Serf layer to the SWIM layer, which the node forwards.
#[derive(Debug)]
pub(crate) enum SwimRequest {
    /// Exchange states with all of these nodes. [`Delegate::join_ended`](crate::swim::delegate::Delegate)
    /// reports the end.
    Join {
        /// The id by which the result names the join.
        id: JoinId,
        /// The nodes to dial.
        targets: Vec<Contact>,
    },
    /// Send a Serf message over TCP, because it is too large for a datagram.
    Stream {
        /// The destination.
        to: SocketAddr,
        /// The message.
        message: Vec<u8>,
    },
    /// Relay a message through another member if its destination is known to be unreachable from this node.
    /// The message has already been sent directly.
    Help {
        /// The name of the destination.
        to: Arc<str>,
        /// The message wrapped for a relay, or `None` if that exceeds the size limit.
        relay: Option<Vec<u8>>,
    },
    /// Write this member to the snapshot. The SWIM layer adds its incarnation.
    Record(Arc<str>),
}

/// A quarter of the default window of Lamport times, because other hosts may not share a larger one.
const STORED_CLOCK_LAG_MAX: u64 = 128;

/// The timers of the Serf layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Remove expired members and buffered intents.
    Reap,
    /// Select the failed members to dial in this reconnect interval.
    Reconnect,
    /// Start the joins and seed look-ups that are due.
    Dial,
    /// Measure the broadcast queues, and truncate those that are too long.
    CheckQueues,
    /// Stop waiting for missing events, and deliver the later ones that were held.
    EventGap,
    /// Send or locally deliver the user events whose wait for the first join has timed out.
    EarlyEvents,
    /// Gossip the next of this node's user events that an outage or the first join has delayed.
    DelayedEvents,
    /// Drop the payloads of old user events, which have had time to reach all members.
    CompactEvents,
    /// Mark the members of the last run that have not reappeared as failed or left.
    ExpireMissingMembers,
    /// End a query that this node has sent, because its timeout has expired.
    OwnQueryTimeout(QueryKey),
    /// Repeat a query of this node for the members that have not responded.
    RetryQuery(QueryKey),
    /// Stop accepting answers to a received query, because its timeout has expired.
    OpenQueryTimeout(QueryKey),
    /// Erase a member after `force-leave -prune`, unless it has refuted the leave intent with this Lamport
    /// time.
    Prune(MemberId, u64),
}

/// The Serf state machine. [`Node`](crate::node::Node) calls it together with the SWIM layer.
pub(crate) struct Serf {
    cx: Context,
    members: MemberList,
    events: UserEvents,
    queries: Queries,
    keys: Keys,
    dialer: Dialer,
}

/// Shows no fields, because a queued message may contain a key.
impl std::fmt::Debug for Serf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Serf").finish_non_exhaustive()
    }
}

impl Serf {
    /// Starts a node from the state that its last run has stored. At first, the node lists only the failed
    /// and left members. The SWIM layer then reports the live members and this node itself. The label and encryption
    /// add `overhead` bytes to each datagram.
    pub fn new(
        config: NodeConfig,
        overhead: usize,
        facts: Facts,
        persisted: &PersistedState,
        startup: &Startup,
        now: Time,
    ) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(config.seed);
        let coordinates = Coordinates::new(Xoshiro256PlusPlus::seed_from_u64(rng.random()));
        let mut members = MemberList::new(coordinates, rng.random(), now);
        members.restore_clock(persisted.marks.member, config.left);
        let reconnect_interval = config.profile.serf.reconnect_interval;
        let dialer = Dialer::new(reconnect_interval, rng.random());

        let mut cx = Context::new(now, config, overhead, facts, rng);
        cx.set_timer(cx.config.profile.serf.reap_interval, Timer::Reap);
        cx.set_timer(reconnect_interval, Timer::Reconnect);
        cx.set_timer(cx.config.profile.serf.queue_check_interval, Timer::CheckQueues);

        cx.keys.history.clone_from(&persisted.key_history);
        members.restore_key_holders(persisted);
        for record in &persisted.members {
            members.restore(&mut cx, record);
        }

        let mut serf = Serf {
            members,
            events: UserEvents::new(&mut cx, persisted, startup),
            queries: Queries::new(&mut cx, persisted),
            keys: Keys::default(),
            dialer,
            cx,
        };
        serf.dialer.rejoin(&mut serf.cx, &serf.members);
        serf
    }

    /// The node's configuration, without the restored state and the initial tags.
    pub fn config(&self) -> &NodeConfig {
        &self.cx.config
    }

    /// Queues user events until the first join, if the node expects one. See
    /// [`Endpoint::queue_events_until_joined`](crate::endpoint::Endpoint::queue_events_until_joined).
    pub(crate) fn queue_events_until_joined(&mut self, has_seeds: bool) {
        let expects_join = (has_seeds || self.dialer.is_rejoining) && self.cx.is_repair_enabled();
        self.dialer.has_started_with_seeds = has_seeds;
        self.events.start_queueing(expects_join);
    }

    /// Sends the user events that were queued until the first join, if that wait is over. Call this after
    /// each input, and before each new event.
    pub(crate) fn send_early_events(&mut self, now: Time) {
        self.cx.now = now;
        self.resolve_doubt();
        self.sync_after_doubt();

        // A leave drops the seeds.
        let has_hosts_to_join = self.cx.is_leaving || self.dialer.has_hosts_to_join();
        let progress = JoinProgress {
            has_peer: self.members.is_in_cluster() && self.events.has_met_peer(),
            // A node that has completed a push/pull and is still alone has joined its own address.
            is_first_node_of_cluster: !self.dialer.is_rejoining
                && (self.is_seed() || self.members.has_completed_push_pull()),
            has_finished_joining: self.members.has_completed_push_pull()
                && !has_hosts_to_join
                && !self.dialer.has_started_with_seeds,
            expects_peer: has_hosts_to_join || self.dialer.is_rejoining,
            has_attempt_ended: self.dialer.has_join_attempt_ended(),
        };
        let has_queued_events = self.events_awaiting_join_count() > 0;
        if has_queued_events {
            // The events that this node has missed come before its own.
            self.deliver_events();
        }
        self.events.update_join_progress(&self.cx, progress);
        if has_queued_events {
            self.events.send_early_events(&mut self.cx, self.members.len());
        }
    }

    /// Moves this node's pending user events to the gossip queue, because the node is about to stop. Those that wait for a
    /// peer stay in the snapshot, if that `is_recording`.
    pub(crate) fn flush_queued_events(&mut self, now: Time, is_recording: bool) {
        self.events.prepare_for_stop(now, is_recording);
        self.send_early_events(now);
        self.events.sent.flush(&mut self.cx);
        if !is_recording {
            self.events.release_own_events(now);
        }
    }

    /// The number of user events that are queued until the first join.
    pub(crate) fn events_awaiting_join_count(&self) -> usize {
        self.events.events_awaiting_join_count()
    }

    pub(crate) fn own_facts(&self) -> &Facts {
        &self.cx.facts
    }

    /// Changes the address that this node advertises.
    pub(crate) fn set_address(&mut self, addr: crate::addr::RawAddr, port: u16) {
        let Context { config, facts, .. } = &mut self.cx;
        config.addr = addr;
        config.port = port;
        facts.addr = addr;
        facts.port = port;
    }

    /// Handles the timers that are due. Call this at [`Serf::next_deadline`].
    pub(crate) fn handle_tick(&mut self, now: Time) {
        self.cx.now = now;
        if let Some(exchange) = &mut self.keys.host_key_exchange {
            exchange.handle_tick(&mut self.cx, &self.members, self.queries.clock.time());
        }

        while let Some(timer) = self.cx.timers.pop_due(now) {
            let cx = &mut self.cx;
            let members = &mut self.members;
            match timer {
                Timer::Reap => {
                    cx.set_timer(cx.config.profile.serf.reap_interval, Timer::Reap);
                    members.reap(cx);
                    members.rebroadcast_leave_intents(cx);
                }
                Timer::Reconnect => {
                    cx.set_timer(cx.config.profile.serf.reconnect_interval, Timer::Reconnect);
                    self.dialer.reconnect(cx, members);
                }
                Timer::CheckQueues => {
                    cx.set_timer(cx.config.profile.serf.queue_check_interval, Timer::CheckQueues);
                    cx.broadcasts
                        .measure_and_truncate(&cx.config.profile, members.len(), &mut cx.measures);
                }
                Timer::EventGap => self.events.handle_timeout(cx, members.len()),
                Timer::EarlyEvents => self.send_early_events(now),
                Timer::DelayedEvents => self.events.sent.gossip_due(cx),
                Timer::CompactEvents => self.events.compact_old_events(cx),
                Timer::Dial => self.dialer.start_due_dials(cx, members),
                Timer::ExpireMissingMembers => members.expire_missing_members(cx),
                Timer::OwnQueryTimeout(key) => self.queries.end(cx, key),
                Timer::RetryQuery(key) => self.queries.retry(cx, members, key),
                Timer::OpenQueryTimeout(key) => self.queries.open.close(key),
                Timer::Prune(id, ltime) => members.continue_prune(cx, id, ltime),
            }
        }
    }

    /// The time at which to call [`Serf::handle_tick`].
    pub fn next_deadline(&self) -> Option<Time> {
        let exchange = self.host_keys().and_then(host_keys::Exchange::next_deadline);
        self.cx.timers.next().into_iter().chain(exchange).min()
    }

    /// The next output for the layers above.
    pub(crate) fn poll_outgoing(&mut self) -> Option<Outgoing> {
        self.deliver_events();
        self.cx.outgoing.pop_front()
    }

    /// The next request for the SWIM layer.
    pub(crate) fn poll_swim_request(&mut self) -> Option<SwimRequest> {
        while let Some(message) = self.cx.loopback.pop_front() {
            self.user_message(self.cx.now, &message[1..]);
        }
        self.cx.swim_requests.pop_front()
    }

    /// Emits the result of a command.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        self.cx.answer_command(id, answer);
    }

    /// Returns the tokens of the broadcasts whose gossip has finished since the last call.
    pub(crate) fn take_finished_broadcasts(&mut self) -> Vec<Token> {
        self.cx.broadcasts.take_finished()
    }

    /// Joins the nodes that a user has named, which may be another cluster. The command is answered once each node has
    /// answered or failed.
    pub fn join(&mut self, id: CommandId, targets: Vec<JoinTarget>, ignore_old: bool) {
        self.events.handle_manual_join();
        self.join_seeds(id, targets, ignore_old);
    }

    /// Like [`Serf::join`], for the configured seeds.
    pub fn join_seeds(&mut self, id: CommandId, targets: Vec<JoinTarget>, ignore_old: bool) {
        if !ignore_old {
            self.events.set_replay(true);
        }
        self.dialer.join(&mut self.cx, id, targets);
    }

    /// Starts a graceful leave; this node no longer refutes leave intents about itself. Returns true if
    /// another member can receive the intent. [`Serf::take_finished_broadcasts`] then returns `token` when its gossip
    /// has finished.
    pub fn begin_leave(&mut self, now: Time, token: Token) -> bool {
        self.begin_unannounced_leave(now);
        let name = Arc::clone(&self.cx.facts.name);
        self.force_leave(now, &name, false, token)
    }

    /// Like [`Serf::begin_leave`], but without the intent.
    pub(crate) fn begin_unannounced_leave(&mut self, now: Time) {
        self.cx.now = now;
        self.cx.is_leaving = true;
    }

    /// Returns true if the running vote on this node's name is going against it.
    pub(crate) fn is_losing_name_vote(&self) -> bool {
        self.queries.is_losing_name_vote(&self.cx)
    }

    /// Returns true if this node has begun to leave.
    pub fn is_leaving(&self) -> bool {
        self.cx.is_leaving
    }

    /// The intent to repeat at the end of this node's leave; `None` if repair is disabled.
    pub(crate) fn leave_intent_to_repeat(&self) -> Option<Vec<u8>> {
        if !self.cx.is_repair_enabled() {
            return None;
        }
        self.members.own_leave_intent(&self.cx)
    }

    /// Completes the leave. The agent is about to exit, so user events are rejected from now on.
    pub(crate) fn end_leave(&mut self) {
        self.events.stop();
    }

    /// Broadcasts a leave intent for a node. Returns true if another member can receive the intent.
    /// [`Serf::take_finished_broadcasts`] then returns `token` when its gossip has finished.
    pub fn force_leave(&mut self, now: Time, name: &str, prune: bool, token: Token) -> bool {
        self.cx.now = now;
        self.members.announce_leave(&mut self.cx, name, prune, token)
    }

    /// Returns true if the gossip queue is short enough for another user event to reach all members in time.
    pub(crate) fn has_room_for_event(&self) -> bool {
        let limit = broadcasts::transmit_limit(&self.cx.config.profile, self.members.len());
        self.events.has_room_in_gossip_queue(&self.cx, limit)
    }

    /// Sends a user event.
    ///
    /// # Errors
    /// When the event is too large or this node has left, with Serf's messages, or when too many events wait for the
    /// join. After an error, nothing has changed.
    pub fn user_event(&mut self, name: &str, payload: &[u8], coalesce: bool) -> Result<(), String> {
        self.deliver_events();
        self.events
            .send(&mut self.cx, self.members.len(), name, payload, coalesce)
    }

    /// The event clock: the Lamport time that the next user event gets.
    pub(crate) fn event_time(&self) -> u64 {
        self.events.clock().time()
    }

    /// See [`Endpoint::set_receive_delay`](crate::endpoint::Endpoint::set_receive_delay).
    pub(crate) fn set_receive_delay(&mut self, delay: Duration) {
        self.queries.receive_delay = delay;
    }

    /// Sends a query. Its answers come as [`Effect::QueryUpdate`]s. The last update is `Done`.
    ///
    /// # Errors
    /// When the encoded query is too large (with Serf's message), or too many queries are running.
    pub fn query(&mut self, now: Time, params: &QueryParams) -> Result<QueryKey, String> {
        self.start_query(now, params, QueryOwner::User, None)
    }

    fn start_query(
        &mut self,
        now: Time,
        params: &QueryParams,
        owner: QueryOwner,
        to: Option<&Facts>,
    ) -> Result<QueryKey, String> {
        self.cx.now = now;
        self.queries
            .start(&mut self.cx, &self.members, &mut self.keys, params, owner, to)
    }

    /// Asks every member to change or list its keyring. `owner` is answered once all members have answered, or when the
    /// query times out.
    pub(crate) fn key_query(
        &mut self,
        now: Time,
        owner: KeyQueryOwner,
        op: KeyOp,
        key: &KeyBytes,
        extras: &Extras,
    ) {
        let holds_back = matches!(
            self.cx.key_restriction,
            KeyRestriction::SecondaryHeldBack | KeyRestriction::PrimaryHeldBack
        );
        if holds_back && op != KeyOp::List {
            owner.answer(&mut self.cx, Answer::Failed(HELD_BACK.to_owned()));
            return;
        }

        let report = KeyReport {
            nodes: self.members.live_count(),
            ..KeyReport::default()
        };
        let params = Keys::query_params(op, key, extras);
        if let Err(reason) = self.start_query(now, &params, QueryOwner::Keys { owner, report }, None) {
            owner.answer(&mut self.cx, Answer::Failed(reason));
        }
    }

    /// Answers a key query with the result of its [`Effect::Keyring`].
    pub(crate) fn handle_keyring(&mut self, id: KeyringId, result: &KeyringResult) {
        self.answer_key_query(id, result, "", None);
    }

    /// Answers a query that was delivered as an event. A query can be answered only once.
    ///
    /// # Errors
    /// When the query is over or was answered already, or when the answer is too large. The messages are Serf's.
    pub fn respond(&mut self, key: QueryKey, payload: &[u8]) -> Result<(), String> {
        self.queries
            .open
            .respond(&mut self.cx, &self.members, key, payload)
    }

    /// Reports to the sender of a query why this node has no answer. Does nothing if the query was answered.
    pub(crate) fn decline_query(&mut self, key: QueryKey, reason: NoAnswer, is_final: bool) {
        self.queries
            .open
            .report_no_answer(&mut self.cx, &self.members, key, reason, is_final);
    }

    /// Sets the configured seeds. The node rejoins a seed whenever it is not a member.
    pub(crate) fn handle_seeds(&mut self, now: Time, seeds: Seeds) {
        self.cx.now = now;
        self.dialer.handle_seeds(&mut self.cx, &self.members, seeds);
    }

    /// Retries the seeds at once if this node is alone, because the host's addresses have changed.
    pub(crate) fn retry_seeds_now(&mut self, now: Time) {
        self.cx.now = now;
        self.dialer.retry_seeds_now(&mut self.cx, &self.members);
    }

    /// Handles the resolved seed addresses that an [`Effect::LookUp`] has requested. `is_own_socket` tells
    /// whether an address leads to this node.
    pub(crate) fn handle_resolved_seeds(
        &mut self,
        now: Time,
        seeds: Vec<LookedUp>,
        is_own_socket: impl Fn(SocketAddr) -> bool,
    ) {
        self.cx.now = now;
        self.dialer
            .handle_looked_up(&mut self.cx, &self.members, seeds, is_own_socket);
    }

    /// Schedules joins to the addresses at which mDNS discovery has found agents.
    pub(crate) fn handle_discovered(&mut self, now: Time, addrs: &[SocketAddr]) {
        self.cx.now = now;
        self.dialer.handle_discovered(&mut self.cx, &self.members, addrs);
    }

    /// All members, sorted by name, with the status that events have reported. A failed member that peers
    /// report as alive again is listed as failed until it answers a ping.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.members.sorted_members()
    }

    /// A counter that grows with each change of [`Serf::members`], and sometimes without one.
    pub fn members_version(&self) -> u64 {
        self.members.version()
    }

    /// A counter that grows when the status of a member changes without an event.
    pub(crate) fn changes_without_event(&self) -> u64 {
        self.members.changes_without_event
    }

    /// Installs a prebuilt member list, so that a simulation can start with a formed cluster. Emits no events
    /// and no snapshot records.
    pub(crate) fn install_members(&mut self, members: &Members) {
        self.members.install_prebuilt(members);
        self.events.assume_joined(self.cx.now);
    }

    /// The number of known members, including failed and left members.
    pub(crate) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// The number of members that have neither failed nor left.
    pub(crate) fn live_count(&self) -> usize {
        self.members.live_count()
    }

    /// The current status of a member, which may not have been reported in an event yet.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.members.status_of(name)
    }

    /// The time at which a live member joined, or at which a member failed or left.
    pub(crate) fn status_since(&self, name: &str) -> Option<Time> {
        self.members.status_since(name)
    }

    /// The time since which this node has listed a member's present install; `None` if it always has.
    pub(crate) fn listed_since(&self, name: &str) -> Option<Time> {
        self.members.listed_since(name)
    }

    /// The last known network coordinate of a member or of this node.
    pub fn coordinate(&self, name: &str) -> Option<WireCoordinate> {
        let coordinates = &self.members.coordinates;
        match name {
            _ if self.cx.config.disable_coordinates => None,
            _ if self.cx.is_me(name) => Some(*coordinates.own()),
            _ => coordinates.of(name).copied(),
        }
    }

    /// A node that this node cannot join because their encryption differs. `None` unless this node is alone.
    pub(crate) fn encryption_mismatch(&self) -> Option<&Refusal> {
        if self.members.live_count() > 1 {
            return None;
        }
        self.dialer.refusal()
    }

    /// Returns true once a user's join has failed at some address in a way that a wrong key can cause.
    pub(crate) fn key_may_explain_failed_join(&self) -> bool {
        self.dialer.key_may_explain_failed_join
    }

    /// User events before this Lamport time were sent while peers listed this node as failed or left, or did
    /// not know it. Such events may still arrive.
    pub fn missed_before(&self) -> u64 {
        self.events.missed_before()
    }

    /// User events before this Lamport time may have been fetched by the catch-up after the start.
    pub(crate) fn fetched_before(&self) -> u64 {
        self.events.fetched_before()
    }

    pub(crate) fn kept_events(&self) -> impl Iterator<Item = KeptEvent<'_>> {
        self.events.kept(&self.cx)
    }

    pub(crate) fn stage_of_unkept_event(&self, key: &EventKey) -> EventStage {
        self.events.stage_of_unkept(key)
    }

    pub(crate) fn is_behind_with_events(&self) -> bool {
        self.events.is_behind(&self.cx)
    }

    /// A lower bound for the number of user events that never arrived.
    pub fn missed_events(&self) -> u64 {
        self.events.missed_count()
    }

    /// The number of user events that were delivered after one with a higher Lamport time.
    pub fn late_events(&self) -> u64 {
        self.events.late_count()
    }

    /// Returns true if the last run had other members, and this run has not completed a push/pull yet.
    pub(crate) fn awaits_rejoin(&self) -> bool {
        self.members.awaits_first_peer()
    }

    /// Returns true if a member of this run or the last one is a gateway: a relay for hosts behind NAT.
    pub(crate) fn remembers_gateway(&self) -> bool {
        let listed = self.members.iter().map(|entry| &entry.facts);
        let absent = self.members.alive_in_last_run().map(|record| &record.facts);
        listed
            .chain(absent)
            .any(|facts| crate::wire::has_tag(&facts.meta, tags::GATEWAY))
    }

    /// Returns true if this node is one of its own seeds.
    pub fn is_seed(&self) -> bool {
        self.dialer.is_seed()
    }

    /// Statistics for operators. The SWIM layer fills in `health_score`, `isolated` and `accused`.
    pub fn stats(&self) -> Stats {
        let broadcasts = &self.cx.broadcasts;
        Stats {
            members: self.members.len(),
            failed: self.members.count_gone(MemberStatus::Failed),
            left: self.members.count_gone(MemberStatus::Left),
            has_merged: self.members.has_completed_push_pull(),
            member_time: self.members.clock.time(),
            event_time: self.events.clock().time(),
            query_time: self.queries.clock.time(),
            intent_queue: broadcasts.intents.len(),
            event_queue: broadcasts.events.len(),
            query_queue: broadcasts.queries.len(),
            coordinate_resets: self.members.coordinates.resets(),
            refused_messages: self.cx.refused_messages,
            ..Stats::default()
        }
    }

    /// The counts and measurements since the last call.
    pub fn take_measures(&mut self) -> SerfMeasures {
        std::mem::take(&mut self.cx.measures)
    }

    /// The Lamport clocks and floors for the snapshot. The SWIM layer adds the incarnation.
    pub(crate) fn snapshot_clocks(&self) -> Marks {
        Marks {
            incarnation: 0,
            member: self.members.clock.time(),
            event: self.events.clock().time(),
            query: self.queries.clock.time(),
            event_floor: self.events.stored_floor(),
            query_floor: self.queries.floor(),
        }
    }

    /// How far the stored query clock may fall behind. After a crash of all hosts, the next query may
    /// have the stored time. Fyrd accepts any time in its window, but a restarted Serf none that it has seen.
    pub(crate) fn max_stored_clock_lag(&self) -> u64 {
        if self.members.may_list_serf() {
            return 0;
        }
        let window = self.config().profile.serf.query_buffer;
        (window as u64 / 4).min(STORED_CLOCK_LAG_MAX)
    }

    /// The snapshot record of this install.
    pub(crate) fn install_record(&self, now: Time) -> InstallRecord {
        self.events.install_record(now)
    }

    /// Emits that record, which causes a commit.
    pub(crate) fn record_install(&mut self, now: Time) {
        let install = self.install_record(now);
        self.cx.emit_record(|| Record::Install(install));
    }

    /// For each Lamport clock, one more than the time of the last message that this node has sent, or 0 if it
    /// has sent none.
    pub(crate) fn sent_clocks(&self) -> Marks {
        Marks {
            member: self.members.clock.announced(),
            event: self.events.clock().announced(),
            query: self.queries.clock.announced(),
            ..Marks::default()
        }
    }

    /// The snapshot record of a member. The SWIM layer adds the incarnation.
    pub(crate) fn member_record(&self, now: Time, name: &str) -> Option<MemberRecord> {
        self.members.snapshot_record_of(now, name)
    }

    /// Emits a record for the snapshot, if the node has a snapshot.
    pub fn record(&mut self, record: impl FnOnce() -> Record) {
        self.cx.emit_record(record);
    }

    /// Emits records for all state that must survive a restart, to fill an empty snapshot.
    pub(crate) fn record_everything(&mut self) {
        self.members.record_all(&mut self.cx);
        self.events.record_all(&mut self.cx);
        self.queries.record_all(&mut self.cx);
        self.cx.record_key_history();
    }

    fn deliver_events(&mut self) {
        let is_listed_as_left = self.is_listed_as_left();
        self.events
            .deliver(&mut self.cx, self.members.len(), is_listed_as_left);
    }

    /// Returns true once this node's leave has reached the SWIM layer. Members no longer gossip to it, so it
    /// would see only some new user events. It ignores them all, and its next run fetches them.
    fn is_listed_as_left(&self) -> bool {
        let me = &self.cx.facts.name;
        self.cx.is_leaving && self.members.status_of(me) == Some(MemberStatus::Left)
    }

    /// The length of every table and queue by name. Tests use the lengths to prove that nothing grows without
    /// bound.
    pub fn lengths(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let broadcasts = &self.cx.broadcasts;
        let own = [
            ("open key queries", self.keys.pending_query_count()),
            ("intent broadcasts", broadcasts.intents.len()),
            ("query broadcasts", broadcasts.queries.len()),
            ("event broadcasts", broadcasts.events.len()),
            ("serf timers", self.cx.timers.len()),
            ("effects", self.cx.outgoing.len()),
            ("wishes to swim", self.cx.swim_requests.len()),
        ];
        let parts = self.members.lengths().into_iter().chain(self.events.lengths());
        own.into_iter()
            .chain(parts)
            .chain(self.queries.lengths())
            .chain(self.dialer.lengths())
    }
}
