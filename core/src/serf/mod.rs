//! The Serf layer: events, queries, tags, and members as users see them.
//!
//! [`Serf`] builds on the SWIM layer, which reports nodes that come and go
//! ([`crate::swim::delegate::Delegate`]) and gossips the messages of this layer. Each part owns its state,
//! and gets the [`Context`] with each input.
//!
//! The directories `events`, `queries`, `members`, `keys` and `join` have one part each. All other modules are shared.

mod broadcasts;
mod config;
mod context;
mod delegate;
mod events;
mod join;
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
    pub use super::join::{join_errors, list_errors};
}

pub use config::NodeConfig;
pub(crate) use events::LastRun;
pub use events::{EVENT_HASHES_MAX, EVENT_RING_BYTES_MAX, HELD_EVENT_BYTES_MAX};
pub use join::Refusal;
pub use keys::{MAX_OPEN_QUERIES, host_keys};
pub use limits::USER_EVENT_HARD_LIMIT;
pub use members::{MAX_RECENT_INTENTS, coordinate};
pub(crate) use members::{MemberEntry, Members};
pub(crate) use queries::QueryOwner;
pub use queries::{CACHED_ANSWER_BYTES_MAX, MAX_OWN_QUERIES, PAST_DEADLINE};
pub use responses::{PING_QUERY, STREAM_ANSWER_MAX};
pub use types::keyring::{self, INTERNAL_PREFIX, KeyReport};
pub use types::{memory, *};

use std::net::SocketAddr;
use std::sync::Arc;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::serf::context::Context;
use crate::serf::coordinate::Coordinates;
use crate::serf::events::{JoinProgress, UserEvents};
use crate::serf::join::Dialer;
use crate::serf::keyring::{HELD_BACK, Holding, KeyBytes, KeyOp, KeyringResult};
use crate::serf::keys::Keys;
use crate::serf::measures::SerfMeasures;
use crate::serf::members::{MemberId, MemberList};
use crate::serf::memory::{Marks, MemberRecord, Memory, Record};
use crate::serf::queries::Queries;
use crate::swim::delegate::{Contact, Delegate, JoinId};
use crate::swim::members::Facts;
use crate::swim::queue::Token;
use crate::time::Time;
use crate::wire::WireCoordinate;

/// A request of the Serf layer to the SWIM layer. The node passes it on.
#[derive(Debug)]
#[doc(hidden)]
pub enum Ask {
    /// Exchange states with all of these nodes. [`Delegate::join_ended`](crate::swim::delegate::Delegate)
    /// reports the end.
    Join {
        /// The id by which the result names the join.
        id: JoinId,
        /// The nodes to dial.
        targets: Vec<Contact>,
        /// True if user events from before the join are ignored.
        ignore_old: bool,
    },
    /// Send a Serf message that is too large for a datagram.
    Stream {
        /// The destination.
        to: SocketAddr,
        /// The message.
        message: Vec<u8>,
    },
    /// This node has sent a message to another node, but may not reach that node. If it does not, a member
    /// that reaches the node also passes the message on.
    Help {
        /// The name of the node.
        to: Arc<str>,
        /// The message in the form in which another member can pass it on, or `None` if that form is too long.
        relay: Option<Vec<u8>>,
    },
    /// Record this member for the store. The SWIM layer adds its incarnation.
    Record(Arc<str>),
}

/// The timers of the Serf layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Forget members and intents that are too old.
    Reap,
    /// Select failed members to be joined next.
    Reconnect,
    /// Continue the dialer's work.
    Dial,
    /// Check the length of the queues.
    CheckQueues,
    /// Stop waiting for missing events, and deliver the later ones that were held.
    Gap,
    /// Send the events that have waited for the join long enough.
    EarlyEvents,
    /// Gossip the next of this node's delayed events.
    DelayedEvents,
    /// Treat the events from before the timer was set as complete. They have had the time to reach all
    /// members.
    Settled,
    /// List as gone the members of the last run that this node has not met.
    Absent,
    /// End a query of this node.
    OwnQuery(QueryKey),
    /// Repeat a query of this node for the members that have not responded.
    Retry(QueryKey),
    /// Close a query of another node.
    OpenQuery(QueryKey),
    /// Erase a pruned member, unless it has refuted the intent of this Lamport time.
    Prune(MemberId, u64),
}

/// The Serf state machine. [`Node`](crate::node::Node) calls it together with the SWIM layer.
#[derive(Debug)]
#[doc(hidden)]
pub struct Serf {
    cx: Context,
    members: MemberList,
    events: UserEvents,
    queries: Queries,
    keys: Keys,
    dialer: Dialer,
}

impl Serf {
    /// Starts a node with the memory of its last run. At first, the node lists only the members that were
    /// gone. The SWIM layer then reports the other members and this node itself.
    pub fn new(config: NodeConfig, facts: Facts, memory: &Memory, now: Time) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(config.seed);
        let coordinates = Coordinates::new(Xoshiro256PlusPlus::seed_from_u64(rng.random()));
        let mut members = MemberList::new(coordinates, rng.random());
        members.restore_clock(memory.marks.member, config.left);
        let reconnect_interval = config.profile.serf.reconnect_interval;
        let dialer = Dialer::new(reconnect_interval, rng.random());
        let mut cx = Context::new(now, config, facts, rng);
        cx.wait(cx.config.profile.serf.reap_interval, Timer::Reap);
        cx.wait(reconnect_interval, Timer::Reconnect);
        cx.wait(cx.config.profile.serf.queue_check_interval, Timer::CheckQueues);
        for record in &memory.members {
            members.restore(&mut cx, record);
        }
        let mut serf = Serf {
            members,
            events: UserEvents::new(&mut cx, memory),
            queries: Queries::new(&mut cx, memory),
            keys: Keys::default(),
            dialer,
            cx,
        };
        serf.dialer.rejoin(&mut serf.cx, &serf.members);
        serf
    }

    /// The configuration, without the memory and the tags.
    pub fn config(&self) -> &NodeConfig {
        &self.cx.config
    }

    pub(crate) fn note_last_run(&mut self, last_run: LastRun) {
        self.events.set_last_run(last_run);
    }

    /// See [`Endpoint::queue_early_events`](crate::endpoint::Endpoint::queue_early_events).
    pub(crate) fn queue_early_events(&mut self, has_seeds: bool) {
        if (has_seeds || self.dialer.is_rejoining) && self.cx.repairs() {
            self.events.start_queueing(self.cx.now);
        }
    }

    /// Sends the queued events that need not wait any longer. Call this after each input, and before each new event.
    pub(crate) fn send_early_events(&mut self, now: Time) {
        self.cx.now = now;
        let progress = JoinProgress {
            has_peer: self.members.is_in_cluster(),
            // A node that has merged a state and is still alone has joined itself.
            is_founder: !self.dialer.is_rejoining && (self.is_seed() || self.members.has_merged()),
            has_attempt_ended: self.dialer.has_attempt_ended(),
        };
        self.events.update_join_progress(now, progress);
        if self.early_events() > 0 {
            self.deliver_events();
            self.events.send_early_events(&mut self.cx);
        }
    }

    /// Queues all early and delayed events for gossip, because the node is about to stop.
    pub(crate) fn flush_early_events(&mut self, now: Time) {
        self.events.stop_waiting_for_join();
        self.send_early_events(now);
        self.events.sent.flush(&mut self.cx);
    }

    pub(crate) fn early_events(&self) -> usize {
        self.events.early_event_count()
    }

    pub(crate) fn own_facts(&self) -> &Facts {
        &self.cx.facts
    }

    /// Announces another address of this node from now on.
    pub fn move_to(&mut self, addr: crate::addr::RawAddr, port: u16) {
        let Context { config, facts, .. } = &mut self.cx;
        config.addr = addr;
        config.port = port;
        facts.addr = addr;
        facts.port = port;
    }

    /// Handles the timers that are due. Call this at [`Serf::next_deadline`].
    pub fn handle_tick(&mut self, now: Time) {
        self.cx.now = now;
        if let Some(exchange) = &mut self.keys.host_key_exchange {
            exchange.handle_tick(&mut self.cx, &self.members, self.queries.clock.time());
        }
        while let Some(timer) = self.cx.timers.pop_due(now) {
            let cx = &mut self.cx;
            let members = &mut self.members;
            match timer {
                Timer::Reap => {
                    cx.wait(cx.config.profile.serf.reap_interval, Timer::Reap);
                    members.reap(cx);
                    members.rebroadcast_leave_intents(cx);
                }
                Timer::Reconnect => {
                    cx.wait(cx.config.profile.serf.reconnect_interval, Timer::Reconnect);
                    self.dialer.reconnect(cx, members);
                }
                Timer::CheckQueues => {
                    cx.wait(cx.config.profile.serf.queue_check_interval, Timer::CheckQueues);
                    cx.broadcasts
                        .check(&cx.config.profile, members.len(), &mut cx.measures);
                }
                Timer::Gap => self.events.handle_timeout(cx, members.len()),
                Timer::EarlyEvents => self.send_early_events(now),
                Timer::DelayedEvents => self.events.sent.gossip_due(cx),
                Timer::Settled => self.events.compact_old_events(cx),
                Timer::Dial => self.dialer.start_due_dials(cx, members),
                Timer::Absent => members.expire_absent(cx),
                Timer::OwnQuery(key) => self.queries.end(cx, key),
                Timer::Retry(key) => self.queries.retry(cx, members, key),
                Timer::OpenQuery(key) => self.queries.open.close(key),
                Timer::Prune(id, ltime) => members.continue_prune(cx, id, ltime),
            }
        }
    }

    /// The time at which to call [`Serf::handle_tick`].
    pub fn next_deadline(&self) -> Option<Time> {
        let exchange = self.host_keys().and_then(host_keys::Exchange::next_deadline);
        self.cx.timers.next().into_iter().chain(exchange).min()
    }

    /// The next effect for the driver.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        std::iter::from_fn(|| self.poll_outgoing()).find_map(Outgoing::into_effect)
    }

    pub(crate) fn poll_outgoing(&mut self) -> Option<Outgoing> {
        self.deliver_events();
        self.cx.outgoing.pop_front()
    }

    /// The next request for the SWIM layer.
    pub fn poll_ask(&mut self) -> Option<Ask> {
        while let Some(message) = self.cx.loopback.pop_front() {
            self.user_message(self.cx.now, &message[1..]);
        }
        self.cx.asks.pop_front()
    }

    /// Answers a command.
    pub fn answer(&mut self, id: CommandId, answer: Answer) {
        self.cx.answer(id, answer);
    }

    /// The tokens of broadcasts that have ended since the last call.
    pub fn take_finished(&mut self) -> Vec<Token> {
        self.cx.broadcasts.take_finished()
    }

    /// Joins these nodes. The command is answered once each node has answered or failed.
    pub fn join(&mut self, id: CommandId, targets: Vec<JoinTarget>, ignore_old: bool) {
        if !ignore_old {
            self.events.enable_replay();
        }
        self.dialer.join(&mut self.cx, id, targets, ignore_old);
    }

    /// Begins to leave. From then on this node does not refute intents about its leave. Returns true if there
    /// is another member to receive the broadcast. Then `token` is reported when the broadcast has ended.
    pub fn begin_leave(&mut self, now: Time, token: Token) -> bool {
        self.flush_early_events(now);
        self.cx.is_leaving = true;
        let name = Arc::clone(&self.cx.facts.name);
        self.force_leave(now, &name, false, token)
    }

    /// Returns true if this node has begun to leave.
    pub fn is_leaving(&self) -> bool {
        self.cx.is_leaving
    }

    /// Ends the leave. The agent is about to end.
    pub fn end_leave(&mut self) {
        self.events.stop();
    }

    /// Announces the leave of another node. Returns true if there is another member to receive the broadcast.
    /// Then `token` is reported when the broadcast has ended.
    pub fn force_leave(&mut self, now: Time, name: &str, prune: bool, token: Token) -> bool {
        self.cx.now = now;
        self.members.announce_leave(&mut self.cx, name, prune, token)
    }

    /// Returns true if members would receive another user event of this node in time.
    pub fn has_room_for_event(&self) -> bool {
        let limit = broadcasts::sends(&self.cx.config.profile, self.members.len());
        self.events.has_room(&self.cx, limit)
    }

    /// Sends a user event.
    ///
    /// # Errors
    /// When the event is too large, or this node has left. The messages are Serf's. After an error, nothing has
    /// changed.
    pub fn user_event(&mut self, name: &str, payload: &[u8], coalesce: bool) -> Result<(), String> {
        self.deliver_events();
        self.events.send(&mut self.cx, name, payload, coalesce)
    }

    /// Sends a query. Its answers come as [`Effect::QueryUpdate`]s. The last update is `Done`.
    ///
    /// # Errors
    /// When the encoded query is too large (Serf's text), or too many queries are under way.
    pub fn query(&mut self, now: Time, params: &QueryParams) -> Result<QueryKey, String> {
        self.start_query(now, params, QueryOwner::User, None)
    }

    fn start_query(
        &mut self,
        now: Time,
        params: &QueryParams,
        asker: QueryOwner,
        to: Option<&Facts>,
    ) -> Result<QueryKey, String> {
        self.cx.now = now;
        self.queries
            .start(&mut self.cx, &self.members, &mut self.keys, params, asker, to)
    }

    /// Asks every member to change its keyring. The command is answered once all members have answered, or
    /// when the time is up.
    pub fn key_query(&mut self, now: Time, command: CommandId, op: KeyOp, key: &KeyBytes) {
        let report = KeyReport {
            nodes: self.members.iter().filter(|entry| !entry.is_gone()).count(),
            ..KeyReport::default()
        };
        if matches!(self.cx.holding, Holding::Unused | Holding::Primary) && op != KeyOp::List {
            self.answer(command, Answer::Failed(HELD_BACK.to_owned()));
            return;
        }
        if let Err(reason) = self.start_query(
            now,
            &Keys::query_params(op, key),
            QueryOwner::Keys { command, report },
            None,
        ) {
            self.answer(command, Answer::Failed(reason));
        }
    }

    /// Sets whether the keyring has a key that no other member may learn.
    pub fn hold_key_back(&mut self, is_held: bool) {
        self.set_key_restriction(if is_held {
            Holding::Primary
        } else {
            Holding::Nothing
        });
    }

    /// Takes the result of an [`Effect::Keyring`].
    pub fn handle_keyring(&mut self, id: KeyringId, result: &KeyringResult) {
        self.answer_key_query(id, result, "");
    }

    /// Answers a query that was delivered as an event. Each query takes one answer.
    ///
    /// # Errors
    /// When the query is over or was answered already, or when the answer is too large. The messages are Serf's.
    pub fn respond(&mut self, key: QueryKey, payload: &[u8]) -> Result<(), String> {
        self.queries
            .open
            .respond(&mut self.cx, &self.members, key, payload)
    }

    /// Tells the asker of a query why there is no answer. Does nothing if the query was answered.
    pub(crate) fn decline_query(&mut self, key: QueryKey, reason: NoAnswer, is_final: bool) {
        self.queries
            .open
            .decline(&mut self.cx, &self.members, key, reason, is_final);
    }

    /// Takes the seeds that the user has named. The dialer joins them again whenever they are missing.
    pub fn handle_seeds(&mut self, now: Time, seeds: Seeds) {
        self.cx.now = now;
        self.dialer.handle_seeds(&mut self.cx, &self.members, seeds);
    }

    /// Tries the seeds at once, because the host's addresses have changed.
    pub(crate) fn hurry_seeds(&mut self, now: Time) {
        self.cx.now = now;
        self.dialer.retry_seeds_now(&mut self.cx, &self.members);
    }

    /// Takes the result of an [`Effect::LookUp`].
    pub fn handle_looked_up(&mut self, now: Time, seeds: Vec<LookedUp>) {
        self.cx.now = now;
        self.dialer.handle_looked_up(&mut self.cx, &self.members, seeds);
    }

    /// Takes the addresses at which discovery has found agents.
    pub fn handle_discovered(&mut self, now: Time, addrs: &[SocketAddr]) {
        self.cx.now = now;
        self.dialer.handle_discovered(&mut self.cx, &self.members, addrs);
    }

    /// All members by name, with the status that listeners know. A member that is back but has not answered
    /// yet is listed as failed.
    pub fn members(&self) -> Vec<Arc<Member>> {
        self.members.sorted_members()
    }

    /// A counter that grows with each change of [`Serf::members`], and sometimes without one.
    pub fn members_version(&self) -> u64 {
        self.members.version()
    }

    /// A counter that grows when the status of a member changes without an event.
    pub fn silent_changes(&self) -> u64 {
        self.members.silent_changes
    }

    /// Replaces the list of members by those of a cluster that formed without messages. There are no events
    /// and no records.
    pub fn acquaint(&mut self, members: &Members) {
        self.members.install_prebuilt(members);
        self.events.assume_joined();
    }

    /// The number of known members, including failed and left members.
    pub fn known(&self) -> usize {
        self.members.len()
    }

    /// The number of members that have neither failed nor left.
    pub(crate) fn live(&self) -> usize {
        self.members.live_count()
    }

    /// The current status of a member. Listeners may not know it yet.
    pub fn status_of(&self, name: &str) -> Option<MemberStatus> {
        self.members.status_of(name)
    }

    /// The time at which a live member joined, or since which a member is gone.
    pub fn since(&self, name: &str) -> Option<Time> {
        self.members.status_since(name)
    }

    /// The last known coordinate of a member or of this node.
    pub fn coordinate(&self, name: &str) -> Option<WireCoordinate> {
        let coordinates = &self.members.coordinates;
        match name {
            _ if self.cx.config.disable_coordinates => None,
            _ if self.cx.is_me(name) => Some(*coordinates.own()),
            _ => coordinates.of(name).copied(),
        }
    }

    /// The node that refuses this node, if this node is alone and all nodes that it reaches refuse it.
    pub fn refusal(&self) -> Option<&Refusal> {
        if self.members.live_count() > 1 {
            return None;
        }
        self.dialer.refusal()
    }

    /// The Lamport time before which events were sent while peers took this node for gone, or did not know
    /// it. Such events may still arrive.
    pub fn missed_before(&self) -> u64 {
        self.events.missed_before()
    }

    pub(crate) fn fetched_before(&self) -> u64 {
        self.events.fetched_before()
    }

    /// The least number of user events that did not arrive.
    pub fn missed_events(&self) -> u64 {
        self.events.missed_count()
    }

    /// The number of user events that were delivered after one with a higher Lamport time.
    pub fn late_events(&self) -> u64 {
        self.events.late_count()
    }

    /// Returns true if the last run had other members, and this run has met none of them.
    pub fn misses_all(&self) -> bool {
        self.members.awaits_first_peer()
    }

    /// Returns true if one of the members of the last run was a gateway.
    pub fn remembers_gateway(&self) -> bool {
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

    /// Statistics for operators. The SWIM layer fills in the health score, the isolation and the accusations.
    pub fn stats(&self) -> Stats {
        let broadcasts = &self.cx.broadcasts;
        Stats {
            members: self.members.len(),
            failed: self.members.count_gone(MemberStatus::Failed),
            left: self.members.count_gone(MemberStatus::Left),
            has_merged: self.members.has_merged(),
            member_time: self.members.clock.time(),
            event_time: self.events.clock().time(),
            query_time: self.queries.clock.time(),
            intent_queue: broadcasts.intents.len(),
            event_queue: broadcasts.events.len(),
            query_queue: broadcasts.queries.len(),
            coordinate_resets: self.members.coordinates.resets(),
            refused_messages: self.cx.refused,
            ..Stats::default()
        }
    }

    /// The counts and measurements since the last call.
    pub fn take_measures(&mut self) -> SerfMeasures {
        std::mem::take(&mut self.cx.measures)
    }

    /// The current clocks. The SWIM layer adds the incarnation.
    pub fn marks(&self) -> Marks {
        Marks {
            incarnation: 0,
            member: self.members.clock.time(),
            event: self.events.clock().time(),
            query: self.queries.clock.time(),
            event_floor: self.events.next_floor(&self.members),
            query_floor: self.queries.floor(),
        }
    }

    /// For each clock, the time after the last stamp that this node has sent, or 0 if it has sent none.
    pub fn announced(&self) -> Marks {
        Marks {
            member: self.members.clock.announced(),
            event: self.events.clock().announced(),
            query: self.queries.clock.announced(),
            ..Marks::default()
        }
    }

    /// The record of a member for the store. The SWIM layer adds the incarnation.
    pub fn member_record(&self, now: Time, name: &str) -> Option<MemberRecord> {
        self.members.record_of(now, name)
    }

    /// Sends a change to the store, if there is one.
    pub fn record(&mut self, record: impl FnOnce() -> Record) {
        self.cx.record(record);
    }

    /// Records the whole state that must outlast a restart. Call this for a store that starts empty.
    pub fn record_everything(&mut self) {
        self.members.record_all(&mut self.cx);
        self.events.record_all(&mut self.cx);
        self.queries.record_all(&mut self.cx);
    }

    fn deliver_events(&mut self) {
        let is_listed_as_left = self.misses_events();
        self.events
            .deliver(&mut self.cx, self.members.len(), is_listed_as_left);
    }

    /// Returns true if members know that this node has left. They no longer gossip to this node, so it
    /// receives only some of the newest events. It ignores all events, and its next run gets them.
    fn misses_events(&self) -> bool {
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
            ("wishes to swim", self.cx.asks.len()),
        ];
        let parts = self.members.lengths().into_iter().chain(self.events.lengths());
        own.into_iter()
            .chain(parts)
            .chain(self.queries.lengths())
            .chain(self.dialer.lengths())
    }
}
