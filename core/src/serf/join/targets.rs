//! The dialer's schedule: which nodes to join, in which order, and with which backoff. There is no I/O here.
//!
//! Members of the last run (*peers*) and failed members wait in one queue, the most recently seen first. Only
//! a few dials from that queue run at a time. The delay between two of them is short while this node is
//! alone, and long while it has other members. Seeds and discovered addresses are few, and bypass the queue.
//!
//! See [`crate::serf::join`] for the term *dial*.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::swim::delegate::Contact;
use crate::swim::members::Facts;
use crate::time::Time;
use crate::timers::Backoff;

/// The maximum number of failed members that are queued or being dialled. Each dial may last until the TCP
/// timeout.
const MAX_RECONNECTS: usize = 8;

/// The maximum number of discovered addresses in one join. Any host on the network can announce forged
/// addresses.
const MAX_DISCOVERED_PER_JOIN: usize = 128;

/// The maximum number of discovered addresses whose backoff is tracked.
const MAX_DISCOVERED: usize = 4096;

/// The maximum number of concurrent dials to members of the last run and failed members.
const MAX_PARALLEL_DIALS: usize = 3;

/// The number of members of the last run with which a restarted node does a push/pull, even if all are listed
/// by then. The first ones may have been offline as well.
pub const MIN_PEERS_TO_SYNC: usize = 3;

/// The maximum random delay before the first dial, so that hosts that start together do not dial together.
const START_JITTER: Duration = Duration::from_millis(200);

/// The maximum random delay between two queued dials while this node is alone.
const DIAL_SPACING_ALONE: Duration = Duration::from_millis(50);

/// The maximum random delay between two queued dials while this node has other members.
const DIAL_SPACING_IN_CLUSTER: Duration = Duration::from_secs(1);

/// The backoff for dialling a member of the last run. Its low limit ensures that the first one to return is
/// found soon.
const PEER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The backoff for dialling nodes that ping this node while it is alone. They keep pinging, so one is joined
/// soon.
const PINGER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// The backoff for a discovered address that is not a member's. It is dialled only when discovery finds it
/// again, which happens each minute. The first pause is shorter than that, even with jitter.
const DISCOVERED_BACKOFF: Backoff = Backoff::new(Duration::from_secs(45), Duration::from_secs(64 * 60));

/// The first and the longest pause before a seed that has answered is dialled again, in reconnect intervals. The first is
/// short, because a seed also answers while it leaves, and its successor may start at once.
const SEED_BACKOFF_INTERVALS: (f64, f64) = (0.25, 16.0);

/// Discovered addresses are joined as a batch once no new one has arrived for this time.
const DISCOVERY_QUIET_PERIOD: Duration = Duration::from_millis(100);

/// The longest time for which a batch of discovered addresses is collected, from its first address.
const DISCOVERY_BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A member of the last run, or a failed member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownNode {
    /// The node's name.
    pub name: Arc<str>,
    /// The node's last known address.
    pub addr: SocketAddr,
    /// The time at which the node last joined, failed or pinged this node. More recent nodes are dialled
    /// first.
    pub last_seen: Time,
}

impl KnownNode {
    pub fn new(facts: &Facts, last_seen: Time) -> KnownNode {
        KnownNode {
            name: Arc::clone(&facts.name),
            addr: facts.socket(),
            last_seen,
        }
    }

    /// The contact for a dial. The node must still have this name, because its address may belong to a node
    /// of another cluster by now.
    pub fn contact(&self) -> Contact {
        Contact {
            addr: self.addr,
            name: Some(Arc::clone(&self.name)),
        }
    }
}

impl fmt::Display for KnownNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.addr)
    }
}

/// Identifies a dial target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetId {
    /// A member of the last run.
    Peer(Arc<str>),
    /// A failed member.
    Failed(Arc<str>),
    /// An address of a seed.
    Seed(SocketAddr),
    /// An address where discovery has found an agent.
    Discovered(SocketAddr),
}

/// A join that the dialer starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dial {
    /// A member of the last run.
    Peer {
        /// The member.
        peer: KnownNode,
        /// True if the member was dialled before.
        is_retry: bool,
    },
    /// A failed member.
    Failed(KnownNode),
    /// A node that pings this node while this node sees no other member.
    Pinger(KnownNode),
    /// A seed that is not a member.
    Seed {
        /// The seed's name, as the user gave it.
        name: Arc<str>,
        /// An address of the seed.
        addr: SocketAddr,
        /// The name that the node must have: that of the member last seen at this address. `None` accepts any
        /// node.
        expected_name: Option<Arc<str>>,
    },
    /// The addresses that discovery has found.
    Discovered(Vec<SocketAddr>),
}

/// The next step of the dialer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialStep {
    /// Start this join, and report its end to [`Targets::handle_dial_result`].
    Dial(Dial),
    /// Do nothing before this time, unless a join ends earlier. `None` means that nothing is planned.
    Wait(Option<Time>),
}

/// All nodes that the dialer may join, and the order of the joins.
#[derive(Debug)]
pub struct Targets {
    targets: BTreeMap<TargetId, Target>,
    /// The queue of members of the last run and failed members, in the order in which they are dialled.
    dial_queue: BTreeSet<QueueKey>,
    /// The number of dials from the queue that are in progress.
    active_dials: usize,
    /// The earliest time of the next dial from the queue.
    next_dial_at: Time,
    /// The dials to seeds and pinging nodes, which bypass the queue.
    immediate_dials: VecDeque<Dial>,
    discovery_batch: DiscoveryBatch,
    pinger: PingerState,
    /// True if this node sees no other member.
    is_alone: bool,
    /// True if the queue is dialled as quickly as if this node were alone.
    pub is_fast_dialling: bool,
    /// The number of peers of the last run whose first dial has not ended.
    untried_peer_count: usize,
    /// The number of peers of the last run that have answered.
    reached_peer_count: usize,
    seed_backoff: Backoff,
    rng: Xoshiro256PlusPlus,
}

/// The retry state of one dial target.
#[derive(Debug)]
struct Target {
    addr: Option<SocketAddr>,
    last_seen: Time,
    /// True if the target was dialled before.
    was_dialled: bool,
    /// The number of consecutive failures, which determines the backoff.
    failures: u32,
    /// The name that a seed must have: that of the member last seen at its address. `None` accepts any node.
    expected_name: Option<Arc<str>>,
    state: TargetState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetState {
    /// The target is in the dial queue, and is due at this time.
    Queued(Time),
    Dialling,
    /// The seed or discovered address is ignored until this time. After that, it is dialled when a look-up or
    /// discovery finds it again.
    BackingOff(Time),
}

/// The sort key of the dial queue: the earlier due time comes first, then the more recently seen node.
type QueueKey = (Time, Reverse<Time>, TargetId);

/// Discovered addresses that wait to be joined together.
#[derive(Debug, Default)]
struct DiscoveryBatch {
    addrs: BTreeSet<SocketAddr>,
    first_added_at: Time,
    last_added_at: Time,
    /// True while the previous batch is being joined.
    is_join_running: bool,
}

/// The state of the dials to nodes that ping this node while it sees no other member. One such node is
/// dialled at a time. After a pause, the next node that pings is dialled.
#[derive(Debug, Default)]
struct PingerState {
    dialling: bool,
    /// The number of consecutive dials after which this node was still alone.
    failures: u32,
    /// The earliest time of the next dial.
    next_dial_at: Time,
}

impl Targets {
    /// Starts without targets, for a node that is alone. `reconnect_interval` comes from the profile.
    pub fn new(reconnect_interval: Duration, seed: u64) -> Targets {
        let (first, longest) = SEED_BACKOFF_INTERVALS;
        Targets {
            targets: BTreeMap::new(),
            dial_queue: BTreeSet::new(),
            active_dials: 0,
            next_dial_at: Time::ZERO,
            immediate_dials: VecDeque::new(),
            discovery_batch: DiscoveryBatch::default(),
            pinger: PingerState::default(),
            is_alone: true,
            is_fast_dialling: false,
            untried_peer_count: 0,
            reached_peer_count: 0,
            seed_backoff: Backoff::new(
                reconnect_interval.mul_f64(first),
                reconnect_interval.mul_f64(longest),
            ),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Queues the members of the last run. Call this when the node starts.
    pub fn add_peers(&mut self, now: Time, peers: Vec<KnownNode>) {
        let due = now + START_JITTER.mul_f64(self.rng.random());
        for KnownNode {
            name,
            addr,
            last_seen,
        } in peers
        {
            self.insert(TargetId::Peer(name), addr, last_seen, due);
        }
        self.untried_peer_count = self.targets.len();
    }

    /// The number of targets.
    pub fn len(&self) -> usize {
        self.targets.len() + self.immediate_dials.len() + self.discovery_batch.addrs.len()
    }

    pub fn contains(&self, target_id: &TargetId) -> bool {
        self.targets.contains_key(target_id)
    }

    /// The number of peers of the last run that have answered.
    pub fn reached_peer_count(&self) -> usize {
        self.reached_peer_count
    }

    /// Returns true if the node is still alone after it has dialled every member of the last run.
    pub fn has_rejoin_failed(&self) -> bool {
        self.is_alone && self.untried_peer_count == 0
    }

    /// Sets whether this node has other live members.
    ///
    /// Returns true if that has changed. The backoffs are then reset, and all queued targets become due soon.
    pub fn set_in_cluster(&mut self, now: Time, is_in_cluster: bool) -> bool {
        if self.is_alone != is_in_cluster {
            return false;
        }
        self.is_alone = !is_in_cluster;
        self.pinger.failures = 0;
        let soon = now + self.jittered(PEER_BACKOFF.first);
        self.dial_queue.clear();
        for (target_id, target) in &mut self.targets {
            if let TargetState::Queued(due) = target.state {
                target.failures = 0;
                target.state = TargetState::Queued(due.min(soon));
                self.dial_queue
                    .insert((due.min(soon), Reverse(target.last_seen), target_id.clone()));
            }
        }
        true
    }

    /// Queues a random sample of the failed members. Call this once in each reconnect interval.
    ///
    /// The sample is sized so that all live members together dial each failed member once per interval, on
    /// average. That bounds the cost for each, and still finds many members soon if they return at once after
    /// a long partition.
    pub fn queue_failed_sample(&mut self, now: Time, failed: &[KnownNode], live_count: usize) {
        let share = failed.len() as f64 / live_count.max(1) as f64;
        let one_more = self.rng.random::<f64>() < share.fract();
        let waiting = self
            .targets
            .keys()
            .filter(|target_id| matches!(target_id, TargetId::Failed(_)))
            .count();
        let tries = (share as usize + usize::from(one_more)).min(MAX_RECONNECTS.saturating_sub(waiting));

        let drawn: Vec<KnownNode> = failed.sample(&mut self.rng, tries).cloned().collect();
        for KnownNode {
            name,
            addr,
            last_seen,
        } in drawn
        {
            let target_id = TargetId::Failed(name);
            if !self.targets.contains_key(&target_id) {
                self.insert(target_id, addr, last_seen, now);
            }
        }
    }

    /// Dials a resolved seed address, unless it is a member's or is backing off. `member` is the name of the
    /// member at this address. `by_address` is true if the user gave the address itself and not a host name.
    pub fn update_seed(
        &mut self,
        now: Time,
        name: &Arc<str>,
        addr: SocketAddr,
        member: Option<Arc<str>>,
        by_address: bool,
    ) {
        let target_id = TargetId::Seed(addr);
        let target = self
            .targets
            .entry(target_id)
            .or_insert_with(|| Target::new(now, now));

        if let Some(member) = member {
            // Reset the backoff, in case the seed drops out of the member list later.
            target.failures = 0;
            target.state = TargetState::BackingOff(now);
            target.expected_name = by_address.then_some(member);
        } else if matches!(target.state, TargetState::BackingOff(until) if until <= now) {
            target.state = TargetState::Dialling;
            let name = Arc::clone(name);
            let expected_name = target.expected_name.clone();
            self.immediate_dials.push_back(Dial::Seed {
                name,
                addr,
                expected_name,
            });
        }
    }

    /// Dials a node that has pinged this node while it is alone, unless such a dial is running or backing
    /// off.
    pub fn dial_pinger(&mut self, by: KnownNode) {
        if !self.pinger.dialling && self.pinger.next_dial_at <= by.last_seen {
            self.pinger.dialling = true;
            self.immediate_dials.push_back(Dial::Pinger(by));
        }
    }

    /// Drops all seed addresses but these. A name can resolve to other addresses over time.
    pub fn retain_seeds(&mut self, addrs: &[SocketAddr]) {
        self.targets
            .retain(|target_id, _| !matches!(target_id, TargetId::Seed(addr) if !addrs.contains(addr)));
    }

    /// Adds an address that discovery has found to the next batch, unless it is backing off. `is_member` is
    /// true if a member has the address, which is then dialled only the first time.
    pub fn add_discovered(&mut self, now: Time, addr: SocketAddr, is_member: bool) {
        if is_member && let Some(target) = self.targets.get_mut(&TargetId::Discovered(addr)) {
            if let TargetState::BackingOff(_) = target.state {
                // Reset the backoff, in case the member drops out of the list later.
                target.failures = 0;
                target.state = TargetState::BackingOff(now);
            }
            return;
        }

        if !self.may_dial_discovered(now, addr) || self.discovery_batch.addrs.len() >= MAX_DISCOVERED_PER_JOIN
        {
            return;
        }

        let batch = &mut self.discovery_batch;
        if batch.addrs.is_empty() {
            batch.first_added_at = now;
        }
        if batch.addrs.insert(addr) {
            batch.last_added_at = now;
        }
    }

    /// Returns the next dial, or the time to wait. `is_done` returns true if a queued target need not be
    /// joined any more. Its second argument is true if the target was dialled before.
    pub fn poll(&mut self, now: Time, is_done: impl Fn(&TargetId, bool) -> bool) -> DialStep {
        if let Some(dial) = self.immediate_dials.pop_front() {
            return DialStep::Dial(dial);
        }

        if self.discovery_batch.due().is_some_and(|due| due <= now) {
            let mut addrs: Vec<SocketAddr> = std::mem::take(&mut self.discovery_batch.addrs)
                .into_iter()
                .collect();
            // Some addresses may have been joined while they were waiting.
            addrs.retain(|addr| self.may_dial_discovered(now, *addr));
            if !addrs.is_empty() {
                self.discovery_batch.is_join_running = true;
                return DialStep::Dial(Dial::Discovered(addrs));
            }
        }

        while let Some(due) = self.next_queued_dial()
            && due <= now
            && let Some((_, _, target_id)) = self.dial_queue.pop_first()
        {
            let dialled = self
                .targets
                .get(&target_id)
                .is_some_and(|target| target.was_dialled);
            if is_done(&target_id, dialled) {
                self.forget(&target_id);
            } else if let Some(dial) = self.begin_queued_dial(now, target_id) {
                return DialStep::Dial(dial);
            }
        }

        let times = [self.next_queued_dial(), self.discovery_batch.due()];
        DialStep::Wait(times.into_iter().flatten().min())
    }

    /// Applies the result of a dial, and schedules any retry. `failed` has the addresses that did not answer.
    pub fn handle_dial_result(&mut self, now: Time, dial: &Dial, failed: &[SocketAddr]) {
        match dial {
            Dial::Peer { peer, .. } => {
                let target_id = TargetId::Peer(Arc::clone(&peer.name));
                self.active_dials -= 1;
                if failed.is_empty() {
                    // Drop the peer even if another node has answered, because the peer is then no longer
                    // there.
                    self.reached_peer_count += 1;
                    self.forget(&target_id);
                    return;
                }
                // Add the time for one pass through the queue, so that all other targets are dialled before
                // the retry.
                let round = DIAL_SPACING_ALONE.mul_f64(0.5)
                    * u32::try_from(self.dial_queue.len()).unwrap_or(u32::MAX);
                let Some(target) = self.targets.get_mut(&target_id) else {
                    return;
                };
                self.untried_peer_count -= usize::from(!std::mem::replace(&mut target.was_dialled, true));
                target.failures += 1;
                let pause = PEER_BACKOFF.pause(target.failures.saturating_sub(1));
                let due = now + round + self.jittered(pause);
                self.enqueue(target_id, due);
            }
            Dial::Failed(member) => {
                self.active_dials -= 1;
                self.targets.remove(&TargetId::Failed(Arc::clone(&member.name)));
            }
            Dial::Pinger(_) => {
                let pause = PINGER_BACKOFF.pause(self.pinger.failures);
                self.pinger = PingerState {
                    dialling: false,
                    failures: self.pinger.failures + 1,
                    next_dial_at: now + self.jittered(pause),
                };
            }
            // Back off from a seed that answers. If its member advertises another address, the seed never
            // counts as a member, and each dial costs a push/pull. An unanswered dial is cheap, and follows
            // each look-up.
            Dial::Seed { addr, .. } if failed.is_empty() => {
                self.back_off(now, &TargetId::Seed(*addr), self.seed_backoff)
            }
            Dial::Seed { addr, .. } => {
                if let Some(target) = self.targets.get_mut(&TargetId::Seed(*addr)) {
                    target.state = TargetState::BackingOff(now);
                }
            }
            Dial::Discovered(addrs) => {
                self.discovery_batch.is_join_running = false;
                for addr in addrs {
                    self.back_off_discovered_address(now, *addr);
                }
            }
        }
    }

    /// Drops all targets. Call this when the node leaves.
    pub fn clear(&mut self) {
        self.targets.clear();
        self.dial_queue.clear();
        self.immediate_dials.clear();
        self.discovery_batch.addrs.clear();
    }

    /// Returns true if a discovered address is new, or its backoff has expired.
    fn may_dial_discovered(&self, now: Time, addr: SocketAddr) -> bool {
        match self.targets.get(&TargetId::Discovered(addr)) {
            None => true,
            Some(target) => matches!(target.state, TargetState::BackingOff(until) if until <= now),
        }
    }

    fn insert(&mut self, target_id: TargetId, addr: SocketAddr, last_seen: Time, due: Time) {
        let target = Target {
            addr: Some(addr),
            ..Target::new(last_seen, due)
        };
        self.targets.insert(target_id.clone(), target);
        self.enqueue(target_id, due);
    }

    fn enqueue(&mut self, target_id: TargetId, due: Time) {
        if let Some(target) = self.targets.get_mut(&target_id) {
            target.state = TargetState::Queued(due);
            self.dial_queue
                .insert((due, Reverse(target.last_seen), target_id));
        }
    }

    fn forget(&mut self, target_id: &TargetId) {
        if let (TargetId::Peer(_), Some(target)) = (target_id, self.targets.remove(target_id)) {
            self.untried_peer_count -= usize::from(!target.was_dialled);
        }
    }

    /// The time of the next dial from the queue. `None` if the queue is empty, or too many dials are in
    /// progress.
    fn next_queued_dial(&self) -> Option<Time> {
        if self.active_dials >= MAX_PARALLEL_DIALS {
            return None;
        }
        let (due, ..) = self.dial_queue.first()?;
        Some(self.next_dial_at.max(*due))
    }

    fn begin_queued_dial(&mut self, now: Time, target_id: TargetId) -> Option<Dial> {
        let target = self.targets.get_mut(&target_id)?;
        target.state = TargetState::Dialling;

        let known = |name| {
            Some(KnownNode {
                name,
                addr: target.addr?,
                last_seen: target.last_seen,
            })
        };
        let dial = match target_id {
            TargetId::Peer(name) => Dial::Peer {
                peer: known(name)?,
                is_retry: target.was_dialled,
            },
            TargetId::Failed(name) => Dial::Failed(known(name)?),
            TargetId::Seed(_) | TargetId::Discovered(_) => return None,
        };

        self.active_dials += 1;
        let spacing = if self.is_alone || self.is_fast_dialling {
            DIAL_SPACING_ALONE
        } else {
            DIAL_SPACING_IN_CLUSTER
        };
        self.next_dial_at = now + spacing.mul_f64(self.rng.random());
        Some(dial)
    }

    /// Counts a failure, and ignores the target until its backoff has expired.
    fn back_off(&mut self, now: Time, target_id: &TargetId, backoff: Backoff) {
        let jitter = self.jitter();
        if let Some(target) = self.targets.get_mut(target_id) {
            target.failures += 1;
            target.state = TargetState::BackingOff(
                now + backoff.pause(target.failures.saturating_sub(1)).mul_f64(jitter),
            );
        }
    }

    fn back_off_discovered_address(&mut self, now: Time, addr: SocketAddr) {
        let target_id = TargetId::Discovered(addr);
        if !self.targets.contains_key(&target_id) {
            let discovered = |target_id: &&TargetId| matches!(target_id, TargetId::Discovered(_));
            if self.targets.keys().filter(discovered).count() >= MAX_DISCOVERED {
                return;
            }
            self.targets.insert(target_id.clone(), Target::new(now, now));
        }
        // Back off even after a success. If the node has become a member, gossip keeps track of it. Otherwise
        // each further dial would cost a push/pull.
        self.back_off(now, &target_id, DISCOVERED_BACKOFF);
    }

    /// Makes a pause up to a quarter longer or shorter.
    fn jittered(&mut self, pause: Duration) -> Duration {
        pause.mul_f64(self.jitter())
    }

    fn jitter(&mut self) -> f64 {
        self.rng.random_range(0.75..1.25)
    }
}

impl Target {
    fn new(last_seen: Time, due: Time) -> Target {
        Target {
            addr: None,
            last_seen,
            was_dialled: false,
            failures: 0,
            expected_name: None,
            state: TargetState::BackingOff(due),
        }
    }
}

impl DiscoveryBatch {
    /// The time at which to join the batch; `None` if it is empty, or the previous join is still running.
    fn due(&self) -> Option<Time> {
        let due =
            (self.first_added_at + DISCOVERY_BATCH_TIMEOUT).min(self.last_added_at + DISCOVERY_QUIET_PERIOD);
        (!self.addrs.is_empty() && !self.is_join_running).then_some(due)
    }
}

#[cfg(test)]
mod tests;
