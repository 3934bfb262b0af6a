//! The interface between the SWIM layer and the layer above it, which is called the delegate, as in
//! memberlist. The SWIM layer sends packets, reports changes and asks for data through [`Delegate`], and
//! knows nothing else of Serf.
//!
//! See [`crate::swim`] for the terms *facts*, *gone* and *exchange*.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::addr::RawAddr;
use crate::swim::failure::Failure;
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::gossip::queue::MessageSelection;
use crate::swim::members::{Facts, Record, State};
use crate::time::Time;
use crate::wire::EventFilter;

/// Identifies an exchange over a stream that this node has begun, until its result is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExchangeId(pub u64);

/// Identifies a stream that a peer has opened, while it waits for a reply. The driver chooses the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// A node to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The address of the node.
    pub addr: SocketAddr,
    /// The name that the node must have. Without a name, any node will do. An address that was a member's may
    /// belong to another cluster by now, so this node asks for the name before it exchanges states.
    pub name: Option<Arc<str>>,
}

/// Identifies a join until it ends. The delegate chooses the id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JoinId(pub u64);

/// When the push/pull requests of this node's joins were sent, of those that were under way when a peer's state arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JoinRequests {
    /// The request to which that state is the reply.
    pub answered: Option<Time>,
    /// The oldest other request. Its target may have listed this node since then.
    pub oldest_unanswered: Option<Time>,
}

/// The layer above SWIM. Its methods are called while the SWIM layer handles an input.
pub trait Delegate {
    /// Sends a datagram, which is a message or a compound. With `crc`, a checksum is added.
    fn send(&mut self, to: SocketAddr, plain: Vec<u8>, crc: bool);
    /// Opens a stream, sends one encoded message, and reads the reply if one is expected. The result must
    /// come to [`Swim::handle_exchange`](super::Swim::handle_exchange) within `timeout`.
    fn exchange(
        &mut self,
        id: ExchangeId,
        to: SocketAddr,
        plain: Vec<u8>,
        expect_reply: bool,
        timeout: Duration,
    );
    /// Answers on a stream that a peer has opened, with one encoded message.
    fn reply(&mut self, stream: StreamId, plain: Vec<u8>);
    /// Called when all targets of a join have answered or failed. `contacted` is the number of those that
    /// have answered.
    fn join_ended(&mut self, now: Time, id: JoinId, contacted: usize, errors: Vec<(SocketAddr, Failure)>);
    /// Called when a node has appeared that was unknown, dead or left. `is_restarted` is true if its incarnation
    /// is higher than any in which it was listed before.
    ///
    /// Returns true if the join should be reported only once the node is known to be reachable. Then
    /// [`Delegate::member_answered`] follows, unless the node is gone before.
    fn member_joined(&mut self, now: Time, facts: &Arc<Facts>, is_restarted: bool) -> bool;
    /// Called when a node for which [`Delegate::member_joined`] returned true has answered, or has gone
    /// unsuspected for long enough.
    fn member_answered(&mut self, now: Time, facts: &Arc<Facts>);
    /// Called when a node was declared dead, or has left. For a node that was declared dead, a second call
    /// may report that it has left.
    fn member_gone(&mut self, now: Time, facts: &Arc<Facts>, gone: State);
    /// Called when a live node has changed its metadata.
    fn member_updated(&mut self, now: Time, facts: &Arc<Facts>);
    /// Called when a live node has raised its incarnation.
    fn incarnation_raised(&mut self, _facts: &Facts) {}
    /// Called when another node at this address claims the name of `known`.
    fn name_conflict(&mut self, now: Time, known: &Facts, addr: RawAddr, port: u16);
    /// Called when this node seems to be isolated, alone or with a few others, and again when the partition is over.
    fn isolation_changed(&mut self, now: Time, isolated: bool);
    /// Called when a member answers after a probe has got no ack. Gossip since `last_contact` may have been lost.
    #[doc(hidden)]
    fn contact_regained(&mut self, _now: Time, _last_contact: Time) {}
    /// Returns true if user events wait for gossip.
    #[doc(hidden)]
    fn has_queued_events(&self) -> bool {
        false
    }
    /// Drops the user events that wait for gossip, because there is no member to send them to.
    #[doc(hidden)]
    fn discard_queued_events(&mut self) {}
    /// Returns true if queries wait for gossip.
    #[doc(hidden)]
    fn has_queued_queries(&self) -> bool {
        false
    }
    /// Drops the queries that wait for gossip, except for this node's own running ones.
    #[doc(hidden)]
    fn discard_stale_queries(&mut self) {}
    /// The members that have failed at `at` or later, and have not returned. Called after a partition.
    fn failed_since(&self, at: Time) -> Vec<Arc<Facts>>;
    /// The nodes that the delegate tries to reconnect to: failed members, and members from before the last
    /// restart.
    fn sought(&self) -> Vec<Arc<Facts>>;
    /// Returns true if this is the address of a seed, and this node accepts only encrypted streams.
    #[doc(hidden)]
    fn is_encrypted_seed(&self, _addr: SocketAddr) -> bool {
        false
    }
    /// The members from before the last restart that are not in the member list yet, each with the Lamport
    /// time of its last intent. A peer probably lists them in the same way.
    fn unmet(&self) -> Vec<(Record, u64)> {
        Vec::new()
    }
    /// Returns true if this node has just restarted, and the named member was alive before the restart.
    fn remembers(&self, _name: &str) -> bool {
        false
    }
    /// Called when a node has pinged this node by its name. `by` is the name of that node, and `at` its
    /// address.
    fn pinged(&mut self, now: Time, by: &str, at: SocketAddr);
    /// Called right after the ping of a probe was sent to a live member.
    #[doc(hidden)]
    fn probe_sent(&mut self, _now: Time, _facts: &Facts) {}
    /// The user payload for an ack.
    fn ack_payload(&self) -> Vec<u8>;
    /// Appends a digest of the state of the delegate. Each ack carries the digest.
    fn write_digest(&self, out: &mut Vec<u8>);
    /// Returns true if a peer with this digest has the same state as this node, as far as the digest shows.
    fn agrees(&self, digest: &[u8]) -> bool;
    /// The time for an ack, in the delegate's own unit; 0 if it has none to announce.
    fn cluster_time(&self, _now: Time) -> u64 {
        0
    }
    /// Called with the time in the ack of a probe.
    fn heard_cluster_time(&mut self, _now: Time, _cluster_time: u64) {}
    /// Called when a direct ping was answered in time.
    fn ping_answered(&mut self, now: Time, facts: &Facts, rtt: Duration, payload: &[u8]);
    /// The expected time of a round trip to a node, or `None` if it is not known.
    fn round_trip(&self, node: &str) -> Option<Duration>;
    /// Called for each user message from a peer.
    fn user_message(&mut self, now: Time, bytes: &[u8]);
    /// Returns true if the delegate has no broadcast to send.
    fn is_quiet(&self) -> bool;
    /// Returns true if the delegate has a queued broadcast that `selection` includes, by transmit count and gossip target.
    fn has_due(&self, selection: MessageSelection) -> bool;
    /// Like [`Delegate::has_due`], but only for urgent broadcasts, which membership updates must not delay.
    fn has_urgent(&self, _pace: MessageSelection) -> bool {
        false
    }
    /// Like [`Delegate::has_due`], but only for membership updates that are marked as priority.
    #[doc(hidden)]
    fn has_priority(&self, _pace: MessageSelection) -> bool {
        false
    }
    /// Fills the rest of a packet with broadcasts of the delegate. Returns true if a broadcast did not fit.
    fn fill(&mut self, packet: &mut PacketBuilder, selection: MessageSelection) -> bool;
    /// Returns true if this node should exchange states with the next Fyrd member that answers, because it
    /// may have missed events that will soon be too old. After a true result, the next result is false.
    fn is_exchange_due(&mut self) -> bool;
    /// Identifies the first missing event for which the delegate holds later ones. While the same gap lasts, this
    /// node exchanges states with peers.
    fn gap(&self) -> Option<u64> {
        None
    }
    /// Returns true if the sender of this part of a push/pull wants older events in the answer.
    fn wants_older_events(&self, state: &[u8]) -> bool;
    /// Returns true if the delegate's own part of a push/pull asks for older events.
    #[doc(hidden)]
    fn requests_older_events(&self) -> bool {
        false
    }
    /// The user events that the delegate keeps.
    fn event_filter(&self) -> EventFilter {
        EventFilter::default()
    }
    /// Returns true if the delegate has no user events, and will skip all that its first peer has.
    #[doc(hidden)]
    fn skips_all_events(&self) -> bool {
        false
    }
    /// Returns true if the delegate needs a peer's complete state next, so that range digests must not be
    /// used.
    fn needs_full_state(&self) -> bool {
        true
    }
    /// The state of the delegate, for a push/pull.
    fn local_state(&self, with_older_events: bool) -> Vec<u8>;
    /// Like [`Delegate::local_state`], but including the events that this node does not send to peers while
    /// it may be in another cluster; `None` at other times. A peer probably has the same events. Only
    /// digests of this state may leave the node.
    #[doc(hidden)]
    fn state_with_withheld_events(&self) -> Option<Vec<u8>> {
        None
    }
    /// The approximate size of the user events that this node remembers, in bytes.
    #[doc(hidden)]
    fn event_bytes(&self) -> usize {
        0
    }
    /// Called with the peer's part of a push/pull.
    fn merge_state(&mut self, now: Time, state: &[u8], requests: JoinRequests);
    /// Called with the peer's part of a push/pull that it has started, before this node encodes its reply.
    #[doc(hidden)]
    fn prepare_reply(&mut self, _now: Time, _state: &[u8], _requests: JoinRequests) {}
    /// Called when a push/pull lists a suspect that this node does not know and will not add. The user state
    /// of that push/pull is merged next.
    fn unknown_suspect(&mut self, _facts: Facts) {}
    /// Called when this node has joined a peer that listed it as dead or left, or did not know it.
    fn came_back(&mut self);
}

/// A delegate that records its calls, for tests of the SWIM layer alone.
#[cfg(test)]
#[derive(Debug, Default)]
pub(crate) struct RecordingDelegate {
    pub joined: Vec<String>,
    /// The result of `member_joined`: true if each new node must answer before its join is reported.
    pub requires_ack: bool,
    /// For each reported join, the value of `is_restarted`.
    pub restarted: Vec<bool>,
    pub answered: Vec<String>,
    pub gone: Vec<String>,
    pub updated: Vec<String>,
    pub conflicts: Vec<String>,
    /// The destinations of all datagrams.
    pub sent: Vec<SocketAddr>,
    /// The bytes of all datagrams.
    pub packets: Vec<Vec<u8>>,
    /// The expected time of every round trip.
    pub round_trip: Option<Duration>,
    /// The argument of each call of `isolation_changed`.
    pub isolation: Vec<bool>,
    /// The digest of the delegate.
    pub digest: Vec<u8>,
    pub gap: Option<u64>,
    pub has_queued_events: bool,
    /// The members that have failed, with the times of their failure.
    pub failed: Vec<(Time, Arc<Facts>)>,
    /// The nodes that have pinged this node by its name.
    pub pingers: Vec<String>,
    /// True if the delegate wants a push/pull.
    pub is_exchange_due: bool,
    /// The id, destination, message and timeout of each exchange that was started.
    pub exchanges: Vec<(ExchangeId, SocketAddr, Vec<u8>, Duration)>,
    pub replies: Vec<(StreamId, Vec<u8>)>,
    pub join_results: Vec<JoinResult>,
    /// The user states that peers have sent in push/pulls.
    pub merged_states: Vec<Vec<u8>>,
    pub unknown_suspects: Vec<Facts>,
    pub came_back_count: usize,
    pub encrypted_seeds: Vec<SocketAddr>,
    /// The members from before a restart that are not in the member list yet.
    pub unmet: Vec<Record>,
    /// The names of the members that were alive before a restart.
    pub remembered: Vec<String>,
    pub user_state: Vec<u8>,
    pub state_with_withheld_events: Option<Vec<u8>>,
    pub event_filter: EventFilter,
    pub event_bytes: usize,
    pub skips_all_events: bool,
    pub accepts_range_digests: bool,
    pub wants_older_events: bool,
}

/// The arguments of one call of [`Delegate::join_ended`].
#[cfg(test)]
#[derive(Debug)]
pub(crate) struct JoinResult {
    pub contacted: usize,
    pub errors: Vec<(SocketAddr, Failure)>,
}

#[cfg(test)]
impl Delegate for RecordingDelegate {
    fn send(&mut self, to: SocketAddr, plain: Vec<u8>, _: bool) {
        self.sent.push(to);
        self.packets.push(plain);
    }
    fn exchange(&mut self, id: ExchangeId, to: SocketAddr, plain: Vec<u8>, _: bool, timeout: Duration) {
        self.exchanges.push((id, to, plain, timeout));
    }
    fn reply(&mut self, stream: StreamId, plain: Vec<u8>) {
        self.replies.push((stream, plain));
    }
    fn join_ended(&mut self, _: Time, _: JoinId, contacted: usize, errors: Vec<(SocketAddr, Failure)>) {
        self.join_results.push(JoinResult { contacted, errors });
    }
    fn member_joined(&mut self, _: Time, facts: &Arc<Facts>, is_restarted: bool) -> bool {
        self.restarted.push(is_restarted);
        self.joined.push(facts.name.to_string());
        self.requires_ack
    }
    fn member_answered(&mut self, _: Time, facts: &Arc<Facts>) {
        self.answered.push(facts.name.to_string());
    }
    fn member_gone(&mut self, _: Time, facts: &Arc<Facts>, _: State) {
        self.gone.push(facts.name.to_string());
    }
    fn member_updated(&mut self, _: Time, facts: &Arc<Facts>) {
        self.updated.push(facts.name.to_string());
    }
    fn name_conflict(&mut self, _: Time, known: &Facts, _: RawAddr, _: u16) {
        self.conflicts.push(known.name.to_string());
    }
    fn isolation_changed(&mut self, _: Time, isolated: bool) {
        self.isolation.push(isolated);
    }
    fn has_queued_events(&self) -> bool {
        self.has_queued_events
    }
    fn discard_queued_events(&mut self) {
        self.has_queued_events = false;
    }
    fn failed_since(&self, at: Time) -> Vec<Arc<Facts>> {
        let failed = self.failed.iter().filter(|(since, _)| *since >= at);
        failed.map(|(_, facts)| Arc::clone(facts)).collect()
    }
    fn sought(&self) -> Vec<Arc<Facts>> {
        self.failed_since(Time::ZERO)
    }
    fn pinged(&mut self, _: Time, by: &str, _: SocketAddr) {
        self.pingers.push(by.to_owned());
    }
    fn ack_payload(&self) -> Vec<u8> {
        Vec::new()
    }
    fn write_digest(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.digest);
    }
    fn agrees(&self, _: &[u8]) -> bool {
        true
    }
    fn ping_answered(&mut self, _: Time, _: &Facts, _: Duration, _: &[u8]) {}
    fn round_trip(&self, _: &str) -> Option<Duration> {
        self.round_trip
    }
    fn user_message(&mut self, _: Time, _: &[u8]) {}
    fn is_quiet(&self) -> bool {
        true
    }
    fn has_due(&self, _: MessageSelection) -> bool {
        false
    }
    fn fill(&mut self, _: &mut PacketBuilder, _: MessageSelection) -> bool {
        false
    }
    fn is_exchange_due(&mut self) -> bool {
        std::mem::take(&mut self.is_exchange_due)
    }
    fn gap(&self) -> Option<u64> {
        self.gap
    }
    fn wants_older_events(&self, _: &[u8]) -> bool {
        self.wants_older_events
    }
    fn local_state(&self, _: bool) -> Vec<u8> {
        self.user_state.clone()
    }
    fn merge_state(&mut self, _: Time, state: &[u8], _: JoinRequests) {
        self.merged_states.push(state.to_vec());
    }
    fn came_back(&mut self) {
        self.came_back_count += 1;
    }
    fn unknown_suspect(&mut self, facts: Facts) {
        self.unknown_suspects.push(facts);
    }
    fn is_encrypted_seed(&self, addr: SocketAddr) -> bool {
        self.encrypted_seeds.contains(&addr)
    }
    fn unmet(&self) -> Vec<(Record, u64)> {
        self.unmet.iter().map(|record| (record.clone(), 0)).collect()
    }
    fn remembers(&self, name: &str) -> bool {
        self.remembered.iter().any(|known| known == name)
    }
    fn state_with_withheld_events(&self) -> Option<Vec<u8>> {
        self.state_with_withheld_events.clone()
    }
    fn event_filter(&self) -> EventFilter {
        self.event_filter
    }
    fn skips_all_events(&self) -> bool {
        self.skips_all_events
    }
    fn event_bytes(&self) -> usize {
        self.event_bytes
    }
    fn needs_full_state(&self) -> bool {
        !self.accepts_range_digests
    }
}
