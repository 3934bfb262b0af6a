//! Monitors whether members reach the announced address.
//!
//! Members send their pings and acks to the announced address, so a healthy node needs no extra packets for
//! this. A witness is a member whose packets are accepted as proof ([`Witnesses`]). When proofs stop, the
//! node pings a witness, and then reads member lists over TCP, without announcing anything.
//!
//! Silence alone may be a network partition, so only a list counts against the address. Such a list is a
//! miss: it does not have this node as alive, or it arrives while this node's gateway does not answer.
//!
//! See [`crate::swim::path::address`] for the terms.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;

use crate::swim::Context;
use crate::swim::exchange::joins::empty_state;
use crate::swim::members::{Facts, Members};
use crate::swim::pending::{Exchange, Purpose};
use crate::time::Time;
use crate::wire::{GATEWAY, GUEST, has_tag};

/// The number of probe intervals without proof after which this node pings a witness.
const PING_AFTER_INTERVALS: u32 = 2;
/// The number of probe intervals without proof after which this node reads member lists.
const LIST_REQUEST_AFTER_INTERVALS: u32 = 4;

/// The address has failed after this many misses in a row. They span ten probe intervals.
const MISSES_FOR_FAILURE: u32 = 4;

/// After this many unanswered requests for a list, this node asks less often, and also accepts lists from
/// members that are not witnesses.
const UNANSWERED_LIST_REQUESTS_MAX: u32 = 3;

/// The number of members that an isolated node asks for their lists at a time. Most of those that it lists as
/// alive may be gone by now.
const PEERS_ASKED_WHEN_ISOLATED: usize = 5;

/// If this node is declared failed twice within this many probe intervals, too few members reach its address.
const FLAP_WINDOW_INTERVALS: u32 = 120;

/// The members whose packets prove that the address works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Witnesses {
    All,
    /// All members except guests and the gateway at this IP address, to which the announced address belongs.
    /// Guests may still reach a gateway that the other members cannot.
    BeyondGateway(IpAddr),
    /// All members except gateways. This is for a node that fails repeatedly, although a nearby gateway may
    /// reach it.
    NoGateways,
}

impl Witnesses {
    /// Returns true if this member is a witness.
    pub fn includes(self, member: &Facts) -> bool {
        match self {
            Witnesses::All => true,
            Witnesses::BeyondGateway(gateway) => member.addr.ip() != gateway && !has_tag(&member.meta, GUEST),
            Witnesses::NoGateways => !has_tag(&member.meta, GATEWAY),
        }
    }
}

/// The evidence for and against the announced address.
#[derive(Debug, Default)]
pub struct ReachabilityMonitor {
    /// When the last packet came from any member.
    last_packet_at: Time,
    /// When the last packet came from a witness.
    last_witness_packet_at: Time,
    /// False while `last_witness_packet_at` is only the time at which the monitoring started.
    has_witness_packet: bool,
    /// The sequence number of the pings since the last proof, and the time of the last one.
    pending_ping: Option<(u32, Time)>,
    /// The number of misses since the last proof.
    misses: u32,
    last_miss_at: Time,
    /// The number of requests for a member list since a witness last answered one.
    unanswered_list_requests: u32,
    last_list_request_at: Option<Time>,
    /// When the first list of a witness came after the last proof.
    first_list_at: Option<Time>,
    /// The address of the last peer that has sent its list.
    last_peer: Option<SocketAddr>,
    /// When `last_peer` answered at that address; `None` if the address is only a guess.
    last_peer_answered_at: Option<Time>,
    /// The last two times at which this node was declared failed, the older one first.
    declared_dead_at: [Option<Time>; 2],
    /// The lowest incarnation in which a dead message about this node counts as a new failure.
    next_failure_incarnation: u32,
}

impl ReachabilityMonitor {
    /// Discards all evidence, because the address is new or this process was suspended.
    pub fn restart(&mut self, cx: &mut Context<'_>, incarnation: u32) {
        self.note_address_reached(cx);
        self.has_witness_packet = false;
        self.declared_dead_at = [None; 2];
        self.next_failure_incarnation = incarnation;
    }

    /// Records a packet from a member that is not a witness.
    pub fn note_packet(&mut self, now: Time) {
        self.last_packet_at = now;
    }

    /// Records a packet from a witness, which clears all misses.
    pub fn note_address_reached(&mut self, cx: &mut Context<'_>) {
        self.last_packet_at = cx.now;
        self.last_witness_packet_at = cx.now;
        self.has_witness_packet = true;
        self.misses = 0;
        self.first_list_at = None;
        self.reset_list_request_backoff();
        if let Some((seq_no, _)) = self.pending_ping.take() {
            cx.pending_requests.close(seq_no);
        }
    }

    /// Resets the backoff, so that the next member list can be read at once.
    pub fn reset_list_request_backoff(&mut self) {
        self.unanswered_list_requests = 0;
        self.last_list_request_at = None;
    }

    /// Notes that a member has declared this node failed in this incarnation.
    pub fn note_declared_dead(&mut self, now: Time, incarnation: u32) {
        if incarnation >= self.next_failure_incarnation {
            self.next_failure_incarnation = incarnation.saturating_add(1);
            self.declared_dead_at = [self.declared_dead_at[1], Some(now)];
        }
    }

    /// Returns true if this node was declared failed twice within a short time.
    pub fn is_flapping(&self, cx: &Context<'_>) -> bool {
        self.declared_dead_at[0]
            .is_some_and(|first| cx.now.since(first) < monitor_interval(cx) * FLAP_WINDOW_INTERVALS)
    }

    pub fn last_packet_at(&self) -> Time {
        self.last_packet_at
    }

    pub fn last_witness_packet_at(&self) -> Time {
        self.last_witness_packet_at
    }

    /// The last time at which a member reached the address.
    pub fn confirmed_at(&self) -> Option<Time> {
        (self.has_witness_packet || self.last_packet_at > self.last_witness_packet_at)
            .then_some(self.last_packet_at)
    }

    /// Returns true if no witness has reached the address for a while.
    pub fn lacks_recent_witness_packet(&self, cx: &Context<'_>) -> bool {
        cx.now.since(self.last_witness_packet_at) >= monitor_interval(cx) * LIST_REQUEST_AFTER_INTERVALS
    }

    /// Returns true if no member at all has reached the address for a while.
    pub fn receives_nothing(&self, cx: &Context<'_>) -> bool {
        cx.now.since(self.last_packet_at) >= monitor_interval(cx) * LIST_REQUEST_AFTER_INTERVALS
    }

    pub fn misses(&self) -> u32 {
        self.misses
    }

    /// Returns true if there were enough misses to conclude that the address has failed.
    pub fn address_has_failed(&self) -> bool {
        self.misses >= MISSES_FOR_FAILURE
    }

    pub fn last_peer(&self) -> Option<SocketAddr> {
        self.last_peer
    }

    /// The last peer that has sent its list, if it did so recently. An older address may belong to another
    /// cluster by now.
    pub fn recent_peer(&self, cx: &Context<'_>) -> Option<SocketAddr> {
        let is_fresh = self
            .last_peer_answered_at
            .is_some_and(|at| cx.now.since(at) < list_request_interval(cx) * 3);
        if is_fresh { self.last_peer } else { None }
    }

    /// Records that a member has sent its list when it was dialled at `peer`.
    pub fn note_peer(&mut self, now: Time, peer: SocketAddr) {
        self.last_peer = Some(peer);
        self.last_peer_answered_at = Some(now);
        self.unanswered_list_requests = 0;
    }

    /// Records the probable address of a peer that has dialled this node, unless a peer is known already.
    pub fn note_probable_peer(&mut self, peer: SocketAddr) {
        self.last_peer.get_or_insert(peer);
    }

    /// Records that a witness has sent its list. Returns true if such lists have been arriving for a while
    /// without any proof of the address.
    pub fn note_witness_list(&mut self, cx: &Context<'_>) -> bool {
        cx.now.since(*self.first_list_at.get_or_insert(cx.now)) >= list_request_interval(cx) * 3 / 4
    }

    /// Counts a miss. Returns false, and does not count it, if it came too soon after the last one.
    pub fn note_miss(&mut self, cx: &Context<'_>) -> bool {
        let counts = self.misses == 0 || cx.now.since(self.last_miss_at) >= list_request_interval(cx) * 3 / 4;
        if counts {
            self.misses = self.misses.saturating_add(1);
            self.last_miss_at = cx.now;
        }
        counts
    }

    /// Returns true if no witness has sent its list for a while. Perhaps none is left.
    pub fn are_witnesses_unresponsive(&self) -> bool {
        self.unanswered_list_requests > UNANSWERED_LIST_REQUESTS_MAX
    }

    pub fn forget_misses(&mut self) {
        self.misses = 0;
    }

    /// Pings a witness if proofs have stopped. Returns false if a ping is needed, but no witness is alive.
    pub fn ping_witness(&mut self, cx: &mut Context<'_>, members: &Members, witnesses: Witnesses) -> bool {
        if cx.now.since(self.last_witness_packet_at) < monitor_interval(cx) * PING_AFTER_INTERVALS {
            return true;
        }
        let Some(witness) = pick_live_member(cx, members, |facts| witnesses.includes(facts)) else {
            return false;
        };

        if self
            .pending_ping
            .is_none_or(|(_, at)| cx.now.since(at) >= monitor_interval(cx) / 2)
        {
            let open = self
                .pending_ping
                .filter(|(seq_no, _)| cx.pending_requests.get(*seq_no).is_some());
            let seq_no = open.map_or_else(|| cx.pending_requests.open(Purpose::Watch), |(seq_no, _)| seq_no);
            self.pending_ping = Some((seq_no, cx.now));
            cx.ping(&witness, seq_no);
        }
        true
    }

    /// Requests a member's list, if that is due. Returns the time of the next request, or `None` if no member
    /// is known. With `use_slow_rate`, the interval is three times as long.
    pub fn request_member_list(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        witnesses: Witnesses,
        use_slow_rate: bool,
    ) -> Option<Time> {
        let is_stuck = self.misses == 0
            && self
                .first_list_at
                .is_some_and(|at| cx.now.since(at) > monitor_interval(cx) * 30);
        let is_slow = use_slow_rate || is_stuck || self.are_witnesses_unresponsive();
        let pause = list_request_interval(cx) * if is_slow { 3 } else { 1 };
        if let Some(next) = self
            .last_list_request_at
            .map(|asked| asked + pause)
            .filter(|next| cx.now < *next)
        {
            return Some(next);
        }

        let is_isolated = self.receives_nothing(cx) && self.are_witnesses_unresponsive();
        let picks = if is_isolated { PEERS_ASKED_WHEN_ISOLATED } else { 1 };
        let mut peers: Vec<_> = (0..picks)
            .map(|_| self.pick_peer(cx, members, witnesses))
            .collect::<Option<_>>()?;
        // The last peer that has answered is asked, too, because many members may be down.
        if self.unanswered_list_requests > 0 {
            peers.extend(self.last_peer);
        }
        peers.sort_unstable();
        peers.dedup();

        for to in peers {
            cx.dial(
                Exchange::Survey(to),
                to,
                empty_state(),
                cx.config.profile.tcp_timeout,
            );
        }
        self.unanswered_list_requests = self.unanswered_list_requests.saturating_add(1);
        self.last_list_request_at = Some(cx.now);
        Some(cx.now + pause)
    }

    /// Picks the member to ask for its list: preferably a witness, else any member that is not a guest, else
    /// the last peer.
    fn pick_peer(&self, cx: &mut Context<'_>, members: &Members, witnesses: Witnesses) -> Option<SocketAddr> {
        let own = cx.config.facts.socket();
        let is_peer = |facts: &Facts| !has_tag(&facts.meta, GUEST) && facts.socket() != own;
        let mut pick = |fits: &dyn Fn(&Facts) -> bool| {
            let live = pick_live_member(cx, members, fits);
            // After an outage, the members that this node lists as alive may be the wrong ones.
            let is_sought_due = live.is_none()
                || self.unanswered_list_requests > UNANSWERED_LIST_REQUESTS_MAX
                    && self.unanswered_list_requests.is_multiple_of(2);
            let sought = if is_sought_due {
                cx.delegate.sought()
            } else {
                Vec::new()
            };
            sought
                .into_iter()
                .filter(|facts| fits(facts))
                .choose(cx.rng)
                .or(live)
        };

        let takes_any = self.unanswered_list_requests % (UNANSWERED_LIST_REQUESTS_MAX + 1)
            == UNANSWERED_LIST_REQUESTS_MAX;
        let witness = pick(&|facts| is_peer(facts) && (takes_any || witnesses.includes(facts)));
        let peer = witness.or_else(|| pick(&is_peer));
        peer.map(|facts| facts.socket()).or(self.last_peer)
    }
}

fn pick_live_member(
    cx: &mut Context<'_>,
    members: &Members,
    fits: impl Fn(&Facts) -> bool,
) -> Option<Arc<Facts>> {
    let me = members.me();
    let mut picked = members.pick(cx.rng, 1, |id, record| {
        id != me && !record.state.is_gone() && fits(&record.facts)
    });
    picked.pop()
}

/// The probe interval, but at least 1 s. In this time a healthy node receives a ping and an ack.
pub fn monitor_interval(cx: &Context<'_>) -> Duration {
    cx.config.profile.probe_interval.max(Duration::from_secs(1))
}

/// The normal interval between two requests for a member list.
fn list_request_interval(cx: &Context<'_>) -> Duration {
    monitor_interval(cx) * 10 / (MISSES_FOR_FAILURE - 1)
}
