//! The rules of the dialer: which nodes to join, in which order, and with which pauses. There is no I/O here.
//!
//! Members of the last run and failed members take turns, the most recently seen first. A few turns run at a
//! time. The space between two turns is short while this node is alone, and long while it sees other members.
//! Seeds and discovered addresses are few, and are dialled without a turn. The pauses grow for a target that
//! does not answer.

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

/// The number of failed members that wait for a turn or are being dialled. Each dial may last until the
/// deadline of its stream.
const MAX_RECONNECTS: usize = 8;

/// The number of discovered addresses that are joined together. Any host on the network can announce invented
/// addresses.
const DISCOVERED_AT_ONCE: usize = 128;

/// The number of discovered addresses that are remembered because they were joined or have failed.
const MAX_DISCOVERED: usize = 4096;

/// The number of turns that run at the same time.
const AT_ONCE: usize = 3;

/// The number of peers of the last run that are asked for their whole state, even if all peers are members by then. The
/// first peers may have been offline as well.
pub const ENOUGH: usize = 3;

/// The longest wait before the first turn. It is random, so that hosts that start together do not dial
/// together.
const START_JITTER: Duration = Duration::from_millis(200);

/// The longest space between two turns while this node is alone. The average is half of it.
const ALONE_SPACING: Duration = Duration::from_millis(50);

/// The longest space between two turns while this node sees other members, when there is no hurry.
const COMPANY_SPACING: Duration = Duration::from_secs(1);

/// The pauses before a peer of the last run is dialled again. With the limit of half a minute, the first peer
/// that comes back is found soon.
const PEER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The pauses between dials of nodes that ping this node. These nodes go on pinging, so a node that is alone
/// joins one of them soon.
const PINGER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));

/// The pauses before a discovered address that no member has is joined again. Discovery finds the address
/// each minute, and only then is it dialled. With any jitter, the first pause ends before the next minute
/// does.
const DISCOVERED_BACKOFF: Backoff = Backoff::new(Duration::from_secs(45), Duration::from_secs(64 * 60));

/// The first and the longest pause before a seed is dialled again, in reconnect intervals.
const SEED_PAUSES: (u32, u32) = (2, 16);

/// The pause that starts the join of discovered addresses. They are gathered until no new address has arrived
/// for this time.
const QUIET_TIME: Duration = Duration::from_millis(100);

/// The longest time for which discovered addresses are gathered, counted from the first address.
const GATHER_TIME: Duration = Duration::from_secs(1);

/// A member of the last run, or a failed member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownNode {
    /// The node's name.
    pub name: Arc<str>,
    /// The node's last known address.
    pub addr: SocketAddr,
    /// The time of the last sign of life from the node. Only the order of these times matters.
    pub heard: Time,
}

impl KnownNode {
    pub fn new(facts: &Facts, heard: Time) -> KnownNode {
        KnownNode {
            name: Arc::clone(&facts.name),
            addr: facts.socket(),
            heard,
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

/// Identifies a target that waits for a turn or for the end of a pause.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TargetId {
    /// A member of the last run that has not been met in this run.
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
        again: bool,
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
        /// The name of the member that was at this address, if no other node is to be joined there.
        met: Option<Arc<str>>,
    },
    /// The addresses that discovery has found.
    Discovered(Vec<SocketAddr>),
}

/// The next step of the dialer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialStep {
    /// Start this join, and report its end to [`Targets::ended`].
    Dial(Dial),
    /// Do nothing before this time, unless a join ends earlier. `None` means that nothing is planned.
    Wait(Option<Time>),
}

/// All nodes that the dialer may join, and the order of the joins.
#[derive(Debug)]
pub struct Targets {
    targets: BTreeMap<TargetId, Target>,
    /// The targets that wait for a turn, in the order of their turns.
    turns: BTreeSet<Turn>,
    /// The number of turns that are running.
    turns_taken: usize,
    /// The earliest time of the next turn.
    next_turn: Time,
    /// Joins that need no turn.
    ready: VecDeque<Dial>,
    gathered: Gathered,
    pinger: Pinger,
    /// True if this node sees no other member.
    alone: bool,
    /// True if the turns follow each other as quickly as if this node were alone.
    pub hurries: bool,
    /// The number of peers of the last run whose first dial has not ended.
    untried: usize,
    /// The number of peers of the last run that have answered.
    reached: usize,
    seed_backoff: Backoff,
    rng: Xoshiro256PlusPlus,
}

/// A node or address that is joined again after a failure.
#[derive(Debug)]
struct Target {
    addr: Option<SocketAddr>,
    heard: Time,
    /// True if the target was dialled before.
    dialled: bool,
    /// The number of failures in a row. It decides the next pause.
    failures: u32,
    /// The name of the member that was at this address, if no other node is to be joined there.
    met: Option<Arc<str>>,
    state: TargetState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetState {
    /// The target waits for its turn, which comes no earlier than this time.
    Waiting(Time),
    Dialling,
    /// The seed or discovered address is ignored until this time. After that, it is dialled when a look-up or
    /// discovery finds it again.
    Resting(Time),
}

/// The place of a target in the order of turns. An earlier due time comes first, then a more recently seen
/// node.
type Turn = (Time, Reverse<Time>, TargetId);

/// Discovered addresses that wait to be joined together.
#[derive(Debug, Default)]
struct Gathered {
    addrs: BTreeSet<SocketAddr>,
    first: Time,
    last: Time,
    /// True if other discovered addresses are being joined.
    joining: bool,
}

/// The state of the dials to nodes that ping this node while it sees no other member. One such node is
/// dialled at a time. After a pause, the next node that pings is dialled.
#[derive(Debug, Default)]
struct Pinger {
    dialling: bool,
    /// The number of dials in a row that have left this node alone.
    failures: u32,
    /// The earliest time of the next dial.
    next: Time,
}

impl Targets {
    /// Starts without targets, for a node that is alone. `reconnect_interval` comes from the profile.
    pub fn new(reconnect_interval: Duration, seed: u64) -> Targets {
        let (first, longest) = SEED_PAUSES;
        Targets {
            targets: BTreeMap::new(),
            turns: BTreeSet::new(),
            turns_taken: 0,
            next_turn: Time::ZERO,
            ready: VecDeque::new(),
            gathered: Gathered::default(),
            pinger: Pinger::default(),
            alone: true,
            hurries: false,
            untried: 0,
            reached: 0,
            seed_backoff: Backoff::new(reconnect_interval * first, reconnect_interval * longest),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Adds the peers of the last run as targets. Call this when the node starts.
    pub fn look_for(&mut self, now: Time, peers: Vec<KnownNode>) {
        let due = now + START_JITTER.mul_f64(self.rng.random());
        for KnownNode { name, addr, heard } in peers {
            self.insert(TargetId::Peer(name), addr, heard, due);
        }
        self.untried = self.targets.len();
    }

    /// The number of targets.
    pub fn len(&self) -> usize {
        self.targets.len() + self.ready.len() + self.gathered.addrs.len()
    }

    pub fn contains(&self, who: &TargetId) -> bool {
        self.targets.contains_key(who)
    }

    /// The number of peers of the last run that have answered.
    pub fn reached(&self) -> usize {
        self.reached
    }

    /// Returns true if the node is alone, and every peer of the last run has been dialled in vain.
    pub fn has_failed(&self) -> bool {
        self.alone && self.untried == 0
    }

    /// Call this when members have joined or gone. `company` is true if this node sees other members.
    ///
    /// Returns true if that has changed. Then the pauses start again, and the next turns come soon.
    pub fn company(&mut self, now: Time, company: bool) -> bool {
        if self.alone != company {
            return false;
        }
        self.alone = !company;
        self.pinger.failures = 0;
        let soon = now + self.jittered(PEER_BACKOFF.first);
        self.turns.clear();
        for (who, target) in &mut self.targets {
            if let TargetState::Waiting(due) = target.state {
                target.failures = 0;
                target.state = TargetState::Waiting(due.min(soon));
                self.turns
                    .insert((due.min(soon), Reverse(target.heard), who.clone()));
            }
        }
        true
    }

    /// Gives turns to a random part of the failed members. Call this once in each reconnect interval.
    ///
    /// `here` is the number of live members. Together they dial each failed member once an interval, on average. So a
    /// few live members do not spend their time on failed members. If many members come back at once after a long
    /// partition, all of them are found soon.
    pub fn draw_failed(&mut self, now: Time, failed: &[KnownNode], here: usize) {
        let share = failed.len() as f64 / here.max(1) as f64;
        let one_more = self.rng.random::<f64>() < share.fract();
        let waiting = self
            .targets
            .keys()
            .filter(|who| matches!(who, TargetId::Failed(_)))
            .count();
        let tries = (share as usize + usize::from(one_more)).min(MAX_RECONNECTS.saturating_sub(waiting));
        let drawn: Vec<KnownNode> = failed.sample(&mut self.rng, tries).cloned().collect();
        for KnownNode { name, addr, heard } in drawn {
            let who = TargetId::Failed(name);
            if !self.targets.contains_key(&who) {
                self.insert(who, addr, heard, now);
            }
        }
    }

    /// Call this for each address of a seed after a look-up. `member` is the name of the member at this
    /// address. `by_address` is true if the user gave the address itself and not a name.
    pub fn look_at_seed(
        &mut self,
        now: Time,
        name: &Arc<str>,
        addr: SocketAddr,
        member: Option<Arc<str>>,
        by_address: bool,
    ) {
        let who = TargetId::Seed(addr);
        let target = self.targets.entry(who).or_insert_with(|| Target::new(now, now));
        if let Some(member) = member {
            // If the seed is missing later, its pauses start from the beginning.
            target.failures = 0;
            target.state = TargetState::Resting(now);
            target.met = by_address.then_some(member);
        } else if matches!(target.state, TargetState::Resting(until) if until <= now) {
            target.state = TargetState::Dialling;
            let name = Arc::clone(name);
            let met = target.met.clone();
            self.ready.push_back(Dial::Seed { name, addr, met });
        }
    }

    /// Call this when a node pings this node while this node sees no other member.
    pub fn knock(&mut self, by: KnownNode) {
        if !self.pinger.dialling && self.pinger.next <= by.heard {
            self.pinger.dialling = true;
            self.ready.push_back(Dial::Pinger(by));
        }
    }

    /// Keeps only these addresses of seeds. A name can lead to other addresses over time.
    pub fn keep_seeds(&mut self, addrs: &[SocketAddr]) {
        self.targets
            .retain(|who, _| !matches!(who, TargetId::Seed(addr) if !addrs.contains(addr)));
    }

    /// Call this when discovery has found an agent at this address. `is_member` is true if a member has the
    /// address.
    pub fn discover(&mut self, now: Time, addr: SocketAddr, is_member: bool) {
        if is_member && let Some(target) = self.targets.get_mut(&TargetId::Discovered(addr)) {
            if let TargetState::Resting(_) = target.state {
                // If the member is missing later, its pauses start from the beginning.
                target.failures = 0;
                target.state = TargetState::Resting(now);
            }
            return;
        }
        if !self.is_wanted(now, addr) || self.gathered.addrs.len() >= DISCOVERED_AT_ONCE {
            return;
        }
        let gathered = &mut self.gathered;
        if gathered.addrs.is_empty() {
            gathered.first = now;
        }
        if gathered.addrs.insert(addr) {
            gathered.last = now;
        }
    }

    /// The next step. `is_done` returns true if a target need not be joined any more. Its second argument is
    /// true if the target was dialled before.
    pub fn poll(&mut self, now: Time, is_done: impl Fn(&TargetId, bool) -> bool) -> DialStep {
        if let Some(dial) = self.ready.pop_front() {
            return DialStep::Dial(dial);
        }
        if self.gathered.due().is_some_and(|due| due <= now) {
            let mut addrs: Vec<SocketAddr> = std::mem::take(&mut self.gathered.addrs).into_iter().collect();
            // Some addresses may have been joined while they were waiting.
            addrs.retain(|addr| self.is_wanted(now, *addr));
            if !addrs.is_empty() {
                self.gathered.joining = true;
                return DialStep::Dial(Dial::Discovered(addrs));
            }
        }
        while let Some(due) = self.next_turn()
            && due <= now
            && let Some((_, _, who)) = self.turns.pop_first()
        {
            let dialled = self.targets.get(&who).is_some_and(|target| target.dialled);
            if is_done(&who, dialled) {
                self.forget(&who);
            } else if let Some(dial) = self.take_turn(now, who) {
                return DialStep::Dial(dial);
            }
        }
        let times = [self.next_turn(), self.gathered.due()];
        DialStep::Wait(times.into_iter().flatten().min())
    }

    /// Call this when a join has ended. `failed` has the addresses that did not answer.
    pub fn ended(&mut self, now: Time, dial: &Dial, failed: &[SocketAddr]) {
        match dial {
            Dial::Peer { peer, .. } => {
                let who = TargetId::Peer(Arc::clone(&peer.name));
                self.turns_taken -= 1;
                if failed.is_empty() {
                    // Another node may have answered. Then the peer is no longer there.
                    self.reached += 1;
                    self.forget(&who);
                    return;
                }
                // All other targets get a turn between two dials of the same peer.
                let round = ALONE_SPACING.mul_f64(0.5) * u32::try_from(self.turns.len()).unwrap_or(u32::MAX);
                let Some(target) = self.targets.get_mut(&who) else {
                    return;
                };
                self.untried -= usize::from(!std::mem::replace(&mut target.dialled, true));
                target.failures += 1;
                let pause = PEER_BACKOFF.pause(target.failures.saturating_sub(1));
                let due = now + round + self.jittered(pause);
                self.wait(who, due);
            }
            Dial::Failed(member) => {
                self.turns_taken -= 1;
                self.targets.remove(&TargetId::Failed(Arc::clone(&member.name)));
            }
            Dial::Pinger(_) => {
                let pause = PINGER_BACKOFF.pause(self.pinger.failures);
                self.pinger = Pinger {
                    dialling: false,
                    failures: self.pinger.failures + 1,
                    next: now + self.jittered(pause),
                };
            }
            // A dial without an answer costs little, so a silent seed is dialled after each look-up. If the
            // member behind a seed announces another address, the seed answers each time, and each answer
            // costs a push/pull. So pauses follow an answer.
            Dial::Seed { addr, .. } if failed.is_empty() => {
                self.rest(now, &TargetId::Seed(*addr), self.seed_backoff)
            }
            Dial::Seed { addr, .. } => {
                if let Some(target) = self.targets.get_mut(&TargetId::Seed(*addr)) {
                    target.state = TargetState::Resting(now);
                }
            }
            Dial::Discovered(addrs) => {
                self.gathered.joining = false;
                for addr in addrs {
                    self.end_discovered(now, *addr);
                }
            }
        }
    }

    /// Drops all targets. Call this when the node leaves.
    pub fn clear(&mut self) {
        self.targets.clear();
        self.turns.clear();
        self.ready.clear();
        self.gathered.addrs.clear();
    }

    /// Returns true if a discovered address is to be joined.
    fn is_wanted(&self, now: Time, addr: SocketAddr) -> bool {
        match self.targets.get(&TargetId::Discovered(addr)) {
            None => true,
            Some(target) => matches!(target.state, TargetState::Resting(until) if until <= now),
        }
    }

    fn insert(&mut self, who: TargetId, addr: SocketAddr, heard: Time, due: Time) {
        let target = Target {
            addr: Some(addr),
            ..Target::new(heard, due)
        };
        self.targets.insert(who.clone(), target);
        self.wait(who, due);
    }

    fn wait(&mut self, who: TargetId, due: Time) {
        if let Some(target) = self.targets.get_mut(&who) {
            target.state = TargetState::Waiting(due);
            self.turns.insert((due, Reverse(target.heard), who));
        }
    }

    fn forget(&mut self, who: &TargetId) {
        if let (TargetId::Peer(_), Some(target)) = (who, self.targets.remove(who)) {
            self.untried -= usize::from(!target.dialled);
        }
    }

    /// The time of the next turn. `None` if no target waits, or if a running turn has to end first.
    fn next_turn(&self) -> Option<Time> {
        if self.turns_taken >= AT_ONCE {
            return None;
        }
        let (due, ..) = self.turns.first()?;
        Some(self.next_turn.max(*due))
    }

    fn take_turn(&mut self, now: Time, who: TargetId) -> Option<Dial> {
        let target = self.targets.get_mut(&who)?;
        target.state = TargetState::Dialling;
        let known = |name| {
            Some(KnownNode {
                name,
                addr: target.addr?,
                heard: target.heard,
            })
        };
        let dial = match who {
            TargetId::Peer(name) => Dial::Peer {
                peer: known(name)?,
                again: target.dialled,
            },
            TargetId::Failed(name) => Dial::Failed(known(name)?),
            TargetId::Seed(_) | TargetId::Discovered(_) => return None,
        };
        self.turns_taken += 1;
        let spacing = if self.alone || self.hurries {
            ALONE_SPACING
        } else {
            COMPANY_SPACING
        };
        self.next_turn = now + spacing.mul_f64(self.rng.random());
        Some(dial)
    }

    /// Counts a failure, and lets the target rest for a pause.
    fn rest(&mut self, now: Time, who: &TargetId, backoff: Backoff) {
        let jitter = self.jitter();
        if let Some(target) = self.targets.get_mut(who) {
            target.failures += 1;
            target.state =
                TargetState::Resting(now + backoff.pause(target.failures.saturating_sub(1)).mul_f64(jitter));
        }
    }

    fn end_discovered(&mut self, now: Time, addr: SocketAddr) {
        let who = TargetId::Discovered(addr);
        if !self.targets.contains_key(&who) {
            let discovered = |who: &&TargetId| matches!(who, TargetId::Discovered(_));
            if self.targets.keys().filter(discovered).count() >= MAX_DISCOVERED {
                return;
            }
            self.targets.insert(who.clone(), Target::new(now, now));
        }
        // After a successful join, gossip takes care of members. A node that answers but is not a member
        // costs a push/pull each time. So both rest.
        self.rest(now, &who, DISCOVERED_BACKOFF);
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
    fn new(heard: Time, due: Time) -> Target {
        Target {
            addr: None,
            heard,
            dialled: false,
            failures: 0,
            met: None,
            state: TargetState::Resting(due),
        }
    }
}

impl Gathered {
    /// The time at which to join the gathered addresses.
    fn due(&self) -> Option<Time> {
        let due = (self.first + GATHER_TIME).min(self.last + QUIET_TIME);
        (!self.addrs.is_empty() && !self.joining).then_some(due)
    }
}

#[cfg(test)]
mod tests;
