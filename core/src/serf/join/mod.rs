//! The dialer joins nodes without a user's command.
//!
//! | target | when |
//! | --- | --- |
//! | members of the last run | after a restart, until one has answered and a few more have been asked |
//! | failed members | until they are forgotten |
//! | a few reaped members | while this node has lost at least half of its cluster |
//! | seeds: nodes that the user named to join through | until the user removes them |
//! | nodes that discovery finds | when it finds them |
//! | the first member to return from a long partition | once |
//! | a node that pings this one | while this node sees no other |
//!
//! After a crash of the whole cluster, members can find each other in separate groups that know nothing of
//! each other. That is why a node joins a few more members of the last run even after the first has answered.
//! [`targets`] and [`seeds`] hold the rules. The driver resolves names and runs discovery.

mod errors;
mod refusals;
mod seeds;
mod targets;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;
use tracing::{debug, error, info, warn};

pub use errors::{join_errors, list_errors};
pub use refusals::Refusal;

use super::context::Context;
use super::members::MemberList;
use super::types::{Answer, CommandId, Effect, JoinTarget, LookedUp, MemberStatus, Seeds};
use super::{Ask, Timer};
use crate::swim::delegate::{Contact, JoinId};
use crate::swim::failure::{Cause, Failure};
use crate::swim::members::Facts;
use crate::time::Time;
use refusals::Refusals;
use seeds::{SeedStep, SeedWatch};
use targets::{Dial, DialStep, ENOUGH, KnownNode, TargetId, Targets};

/// The shortest time between two warnings that no member of the last run answers.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The number of peers that a node asks in quick succession for one that is up to date.
const HURRIED_DIALS: usize = 8;

/// The reason for a join.
#[derive(Debug)]
enum Purpose {
    /// A user has given the command.
    Command(CommandId),
    /// The rules of [`Targets`] have chosen the node.
    Dial(Dial),
    /// `-retry-join`, which repeats the join until a seed answers. The value has the addresses of the seeds.
    RetryJoin(Vec<LookedUp>),
    /// A partition has healed.
    Healed,
}

/// Joins nodes without a user's command. Decides when to dial which node, and handles the results.
#[derive(Debug)]
pub(super) struct Dialer {
    targets: Targets,
    seeds: SeedWatch,
    refusals: Refusals,
    /// The joins that the SWIM layer is carrying out.
    joins: BTreeMap<JoinId, Purpose>,
    last_join: u64,
    /// The time of the last warning that no member of the last run answers.
    reported: Option<Time>,
    /// True if this node is one of its own seeds, as the first node of a cluster is.
    is_seed: bool,
    /// True if this node has started with members to rejoin.
    pub rejoins: bool,
    /// Until this time, events wait for a peer that is up to date.
    pub hurries_until: Option<Time>,
}

/// A contact that accepts any node at this address.
fn contact(addr: SocketAddr) -> Contact {
    Contact { addr, name: None }
}

impl Dialer {
    /// Makes a dialer without targets. `reconnect_interval` comes from the profile.
    pub fn new(reconnect_interval: Duration, seed: u64) -> Dialer {
        Dialer {
            targets: Targets::new(reconnect_interval, seed),
            seeds: SeedWatch::new(reconnect_interval, seed),
            refusals: Refusals::default(),
            joins: BTreeMap::new(),
            last_join: 0,
            reported: None,
            is_seed: false,
            rejoins: false,
            hurries_until: None,
        }
    }

    /// Returns true if this node is one of its own seeds.
    pub fn is_seed(&self) -> bool {
        self.is_seed
    }

    /// Returns true if the last look-up of the seeds has found this address.
    pub fn has_seed_at(&self, addr: SocketAddr) -> bool {
        self.targets.contains(&TargetId::Seed(addr))
    }

    /// Returns true if an attempt to join has ended, and no other is under way.
    pub fn has_tried(&self) -> bool {
        (self.last_join > 0 || self.is_seed) && self.joins.is_empty()
    }

    /// The first node that refuses this one, if all that it reaches do.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.refusals.first()
    }

    /// Joins these nodes for a user. The command is answered once each node has answered or failed.
    pub fn join(&mut self, cx: &mut Context, id: CommandId, targets: Vec<JoinTarget>, ignore_old: bool) {
        if cx.is_leaving {
            let reason = "Serf can't Join after Leave or Shutdown".to_owned();
            cx.answer(id, Answer::Failed(reason));
            return;
        }
        let targets = targets.into_iter().map(|target| contact(target.addr)).collect();
        self.start_join(cx, Purpose::Command(id), targets, ignore_old);
    }

    /// Starts a join. With `ignore_old`, user events from before the join are ignored.
    fn start_join(&mut self, cx: &mut Context, purpose: Purpose, targets: Vec<Contact>, ignore_old: bool) {
        self.last_join += 1;
        let id = JoinId(self.last_join);
        self.joins.insert(id, purpose);
        cx.asks.push_back(Ask::Join {
            id,
            targets,
            ignore_old,
        });
    }

    /// Ends a join. Returns true if this node has to announce its join. That is so if a user's command,
    /// `-retry-join` or discovery has reached a node. A node that only comes back to its members announces
    /// nothing.
    pub fn end_join(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        id: JoinId,
        contacted: usize,
        errors: Vec<(SocketAddr, Failure)>,
    ) -> bool {
        let purpose = self.joins.remove(&id);
        // A user may join a wrong cluster by mistake. The errors of such a join say nothing about this node's
        // own cluster.
        if !matches!(purpose, Some(Purpose::Command(_))) {
            self.refusals.note(cx.now, members, contacted, &errors);
        }
        let by_user = match purpose {
            Some(Purpose::Command(id)) => {
                let errors = errors.into_iter();
                let errors = errors.map(|(addr, failure)| (addr, failure.text)).collect();
                cx.answer(id, Answer::Joined { contacted, errors });
                true
            }
            _ if cx.is_leaving => false,
            Some(Purpose::Dial(dial)) => {
                self.end_dial(cx, members, &dial, contacted, &errors);
                matches!(dial, Dial::Discovered(_))
            }
            Some(Purpose::RetryJoin(looked_up)) => {
                self.end_retry(cx, members, &looked_up, contacted, &errors);
                true
            }
            Some(Purpose::Healed) | None => false,
        };
        by_user && contacted > 0
    }

    /// Takes the seeds that the user has named.
    pub fn handle_seeds(&mut self, cx: &mut Context, members: &MemberList, seeds: Seeds) {
        self.seeds.begin(cx.now, seeds);
        // The next look-up drops the addresses of removed seeds, but without names there is none.
        if self.seeds.names().is_empty() {
            self.targets.keep_seeds(&[]);
        }
        self.dial(cx, members);
    }

    /// Looks up the seeds and dials failed members at once, if this node is alone.
    pub fn hurry_seeds(&mut self, cx: &mut Context, members: &MemberList) {
        if !members.has_company() {
            self.seeds.hurry(cx.now);
            self.reconnect(cx, members);
            self.dial(cx, members);
        }
    }

    /// Takes the addresses to which the driver has resolved the names of the seeds.
    pub fn handle_looked_up(&mut self, cx: &mut Context, members: &MemberList, mut looked_up: Vec<LookedUp>) {
        let me = cx.facts.socket();
        // A seed of this node's site may be named by its address there.
        let near = members.near(cx);
        let found = looked_up.iter_mut().filter_map(|seed| seed.found.as_mut().ok());
        for target in found.flatten() {
            if near.get(&target.addr).is_some_and(|name| cx.is_me(name)) {
                target.addr = me;
            }
        }
        let mut found = looked_up
            .iter()
            .filter_map(|seed| seed.found.as_ref().ok())
            .flatten();
        self.is_seed |= found.any(|target| target.addr == me);
        if self.seeds.retrying().is_some() {
            self.retry_join(cx, members, looked_up);
        } else {
            // The user may have removed a seed while the driver was resolving it.
            looked_up.retain(|seed| self.seeds.names().contains(&seed.name));
            let found = looked_up.iter().filter_map(|seed| seed.found.as_ref().ok());
            let addrs: Vec<SocketAddr> = found.flatten().map(|target| target.addr).collect();
            // While a name cannot be resolved, its old addresses stay seeds.
            if looked_up.iter().all(|seed| seed.found.is_ok()) {
                self.targets.keep_seeds(&addrs);
            }
            let mut is_missing = false;
            for seed in looked_up {
                is_missing |= self.look_at_seed(cx, members, &near, seed);
            }
            self.seeds.look_again(cx.now, is_missing);
        }
        self.dial(cx, members);
    }

    /// Takes the addresses at which discovery has found agents.
    pub fn handle_discovered(&mut self, cx: &mut Context, members: &MemberList, addrs: &[SocketAddr]) {
        let me = cx.facts.socket();
        for &addr in addrs.iter().filter(|addr| **addr != me) {
            self.targets.discover(cx.now, addr, members.at(addr).is_some());
        }
        self.dial(cx, members);
    }

    /// Call this for each ping that names this node.
    ///
    /// If this node sees no other member, the sender's cluster still lists this node from before a restart or a network
    /// partition. So this node joins the sender, and becomes a member again.
    pub fn note_pinger(&mut self, cx: &mut Context, members: &MemberList, name: &str, addr: SocketAddr) {
        if members.here() > 1 || cx.is_leaving {
            return;
        }
        let name = Arc::from(name);
        let heard = cx.now;
        self.targets.knock(KnownNode { name, addr, heard });
        self.dial(cx, members);
    }

    /// Fetches the list of the first member that returns after a partition. Gossip brings back the others only one by one,
    /// and a load balancer would meanwhile send all traffic to the first.
    pub fn note_healed(&mut self, cx: &mut Context, member: &Facts) {
        if !cx.is_leaving {
            let contact = KnownNode::new(member, cx.now).contact();
            self.start_join(cx, Purpose::Healed, vec![contact], false);
        }
    }

    /// Selects some failed members to be joined next. Called once in each reconnect interval.
    pub fn reconnect(&mut self, cx: &mut Context, members: &MemberList) {
        self.refusals
            .forget_old(cx.now, cx.config.profile.serf.reconnect_interval);
        let failed = members
            .failed()
            .map(|(facts, since)| KnownNode::new(facts, since));
        let failed: Vec<KnownNode> = failed.collect();
        // The living members together dial one lost member in each interval.
        let lost = members.lost().choose(&mut cx.rng);
        let lost = lost.map(|record| KnownNode::new(&record.facts, record.since));
        for nodes in [&failed, lost.as_slice()] {
            if !nodes.is_empty() {
                self.targets.draw_failed(cx.now, nodes, members.here());
                self.dial(cx, members);
            }
        }
    }

    /// Call this when members have joined, left or failed.
    pub fn note_company(&mut self, cx: &mut Context, members: &MemberList) {
        if self.targets.company(cx.now, members.has_company()) {
            cx.timers.set_earliest(cx.now, Timer::Dial);
        }
    }

    /// Begins to look for the members of the last run. Nothing happens if the last run ended with a graceful
    /// leave, unless the configuration says to rejoin.
    pub fn rejoin(&mut self, cx: &mut Context, members: &MemberList) {
        let me = cx.facts.socket();
        let there = members
            .absent()
            .filter(|record| record.status == MemberStatus::Alive);
        let others = there.filter(|record| record.facts.socket() != me);
        let peers: Vec<KnownNode> = others
            .map(|record| KnownNode::new(&record.facts, record.since))
            .collect();
        if peers.is_empty() || (cx.config.left && !cx.config.rejoin_after_leave) {
            return;
        }
        if cx.config.left {
            info!(target: "serf", "Ignoring previous leave in snapshot");
        }
        self.rejoins = true;
        self.targets.look_for(cx.now, peers);
        self.dial(cx, members);
    }

    /// Starts all joins that are due, and sets the timer for the next step.
    pub fn dial(&mut self, cx: &mut Context, members: &MemberList) {
        if cx.is_leaving {
            self.targets.clear();
            self.seeds.clear();
            return;
        }
        let next_look = self.look_up_seeds(cx);
        let next_dial = loop {
            let reached = self.targets.reached();
            self.targets.hurries = reached < HURRIED_DIALS && self.hurries_until > Some(cx.now);
            let has_enough = reached >= ENOUGH && !self.targets.hurries;
            let step = self.targets.poll(cx.now, |who, dialled| match who {
                // The first node that answers may have been away as well. So a few members of the last run
                // are asked for the missed events.
                TargetId::Peer(name) => {
                    members.has_merged()
                        && (has_enough || dialled)
                        && members.find(name).is_some()
                        && (dialled || !members.may_have_swapped(name))
                }
                TargetId::Failed(name) => !members.is_failed_or_lost(name),
                TargetId::Seed(_) | TargetId::Discovered(_) => false,
            });
            match step {
                DialStep::Dial(dial) => self.start_dial(cx, members, dial),
                DialStep::Wait(next) => break next,
            }
        };
        if let Some(next) = [next_look, next_dial].into_iter().flatten().min() {
            cx.timers.set_earliest(next, Timer::Dial);
        }
    }

    /// Asks the driver to resolve the names of the seeds, if that is due. Returns the time of the next
    /// look-up.
    fn look_up_seeds(&mut self, cx: &mut Context) -> Option<Time> {
        match self.seeds.poll(cx.now) {
            SeedStep::Wait(next) => return next,
            SeedStep::LookUp | SeedStep::LookBeyondItself => {}
            SeedStep::RetryJoin => {
                let replay = cx.config.replay;
                info!(target: "agent", "Joining cluster...(replay: {replay})");
                info!(target: "agent", "joining: [{}] replay: {replay}", self.seeds.names().join(" "));
            }
        }
        cx.emit(Effect::LookUp(self.seeds.names().to_vec()));
        None
    }

    fn retry_join(&mut self, cx: &mut Context, members: &MemberList, looked_up: Vec<LookedUp>) {
        let me = cx.facts.socket();
        let found = looked_up.iter().filter_map(|seed| seed.found.as_ref().ok());
        let addrs = found.flatten().map(|target| target.addr);
        let (itself, others): (Vec<SocketAddr>, Vec<SocketAddr>) = addrs.partition(|addr| *addr == me);
        let all_found = looked_up.iter().all(|seed| seed.found.is_ok());
        if !others.is_empty() {
            let others = others.into_iter().map(contact).collect();
            self.start_join(cx, Purpose::RetryJoin(looked_up), others, !cx.config.replay);
        } else if !all_found || itself.is_empty() {
            let itself = [(me, Failure::new(Cause::Local, "that address is this node itself"))];
            self.end_retry(cx, members, &looked_up, 0, &itself);
        } else if self.seeds.found_itself(cx.now) {
            info!(
                target: "agent",
                "The retry-join seeds resolve only to this node; checking for others periodically"
            );
        }
    }

    /// Handles the end of a try of `-retry-join`.
    fn end_retry(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        looked_up: &[LookedUp],
        contacted: usize,
        errors: &[(SocketAddr, Failure)],
    ) {
        if cx.is_leaving {
            return;
        }
        if contacted > 0 {
            info!(target: "agent", "joined: {contacted} nodes");
            info!(target: "agent", "Join completed. Synced with {contacted} initial agents");
            self.seeds.look_again(cx.now, true);
            self.dial(cx, members);
            return;
        }
        let reason = list_errors(&join_errors(looked_up, errors));
        warn!(target: "agent", "error joining: {reason}");
        if members.has_company() {
            let others = members.here() - 1;
            info!(
                target: "agent",
                "No retry-join seed answers, but this node has found other members ({others}); retrying the seeds \
                 periodically"
            );
            self.seeds.look_again(cx.now, true);
        } else {
            let again = self.seeds.retry_failed(cx.now);
            cx.emit(Effect::JoinFailed { reason, again });
        }
        self.dial(cx, members);
    }

    /// Handles one seed after a look-up. Each address of its name is a target of its own, because some
    /// addresses may be on the other side of a partition. Returns true if the seed is missing: its name
    /// cannot be resolved, or no member has one of the addresses. `near` is [`MemberList::near`].
    fn look_at_seed(
        &mut self,
        cx: &Context,
        members: &MemberList,
        near: &BTreeMap<SocketAddr, Arc<str>>,
        seed: LookedUp,
    ) -> bool {
        let LookedUp { name, found } = seed;
        let found = match found {
            Ok(found) => found,
            Err(reason) => {
                debug!(target: "agent", "Failed to resolve {name}: {reason}");
                return true;
            }
        };
        // A name stands for the node to which it leads at present. An address stands for the member that was
        // there.
        let is_address = name.parse::<SocketAddr>().is_ok() || name.parse::<IpAddr>().is_ok();
        let me = cx.facts.socket();
        let mut is_missing = false;
        for addr in found
            .into_iter()
            .map(|target| target.addr)
            .filter(|addr| *addr != me)
        {
            let member = members.at(addr).or(near.get(&addr)).cloned();
            is_missing |= member.is_none();
            self.targets.look_at_seed(cx.now, &name, addr, member, is_address);
        }
        is_missing
    }

    fn start_dial(&mut self, cx: &mut Context, members: &MemberList, dial: Dial) {
        let replay = cx.config.replay;
        // Another member may have the peer's address by now. It can send the missed events just as well.
        let at_address_of = |peer: &KnownNode| Contact {
            addr: peer.addr,
            name: members.living_at(peer.addr).cloned().or(peer.contact().name),
        };
        let contacts = match &dial {
            Dial::Peer { peer, again: true } => {
                debug!(target: "serf", "Attempting re-join to previously known node: {peer}");
                vec![at_address_of(peer)]
            }
            Dial::Peer { peer, again: false } => {
                info!(target: "serf", "Attempting re-join to previously known node: {peer}");
                vec![at_address_of(peer)]
            }
            Dial::Failed(member) => {
                info!(target: "serf", "attempting reconnect to {} {}", member.name, member.addr);
                vec![member.contact()]
            }
            // A member goes on probing while it announces its leave.
            Dial::Pinger(member) if members.status_of(&member.name) == Some(MemberStatus::Left) => {
                debug!(target: "serf", "{member} has left, but pinged this node; checking whether it is back");
                vec![member.contact()]
            }
            Dial::Pinger(member) => {
                info!(target: "serf", "No other member is known, but {member} pinged this node; joining it");
                vec![member.contact()]
            }
            Dial::Seed { name, addr, met } => {
                debug!(target: "agent", "Seed {name} is not a member; connecting to it");
                let addr = *addr;
                let name = met.clone();
                vec![Contact { addr, name }]
            }
            Dial::Discovered(addrs) => {
                let shown: Vec<String> = addrs.iter().map(SocketAddr::to_string).collect();
                info!(target: "agent", "joining: [{}] replay: {replay}", shown.join(" "));
                addrs.iter().copied().map(contact).collect()
            }
        };
        // If a seed leads to other nodes for the first time, this is the first join of this node.
        let is_first =
            matches!(dial, Dial::Discovered(_)) || matches!(dial, Dial::Seed { .. }) && members.len() <= 1;
        let ignore_old = is_first && !replay;
        self.start_join(cx, Purpose::Dial(dial), contacts, ignore_old);
    }

    fn end_dial(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        dial: &Dial,
        contacted: usize,
        errors: &[(SocketAddr, Failure)],
    ) {
        match dial {
            Dial::Peer { peer, .. } if contacted > 0 => {
                info!(target: "serf", "Re-joined to previously known node: {peer}");
            }
            Dial::Failed(member) if contacted > 0 => {
                debug!(target: "serf", "reconnected to {} {}", member.name, member.addr);
            }
            Dial::Pinger(member)
                if contacted > 0 && members.status_of(&member.name) != Some(MemberStatus::Left) =>
            {
                info!(target: "serf", "Joined {}, which had pinged this node", member.name);
            }
            Dial::Seed { name, .. } if contacted > 0 => {
                info!(target: "agent", "Rejoined seed {name}, which was no longer a member");
            }
            Dial::Discovered(_) if contacted > 0 => {
                info!(target: "agent", "joined: {contacted} nodes");
                info!(target: "agent.mdns", "Joined {contacted} hosts");
            }
            Dial::Discovered(_) => {
                let failed = errors
                    .iter()
                    .map(|(addr, reason)| format!("Failed to join {addr}: {reason}"));
                error!(target: "agent.mdns", "Failed to join: {}", list_errors(&failed.collect::<Vec<_>>()));
            }
            Dial::Peer {
                peer: KnownNode { name, .. },
                ..
            }
            | Dial::Failed(KnownNode { name, .. })
            | Dial::Pinger(KnownNode { name, .. })
            | Dial::Seed { name, .. } => {
                for (addr, reason) in errors {
                    debug!(target: "serf", "Failed to re-join {name}: {addr}: {reason}");
                }
            }
        }
        // A node that answers but belongs to another cluster is dialled less and less often. A silent node is
        // dialled after each look-up.
        let counts = |failure: &Failure| !matches!(dial, Dial::Seed { .. }) || failure.reached_nobody();
        let failed = errors.iter().filter(|(_, failure)| counts(failure));
        let failed: Vec<SocketAddr> = failed.map(|(addr, _)| *addr).collect();
        self.targets.ended(cx.now, dial, &failed);
        if matches!(dial, Dial::Peer { .. }) && contacted == 0 {
            self.report_missing_peers(cx.now);
        }
        self.dial(cx, members);
    }

    fn report_missing_peers(&mut self, now: Time) {
        let is_due = self.reported.is_none_or(|at| now.since(at) >= REPORT_INTERVAL);
        if self.targets.has_failed() && is_due {
            self.reported = Some(now);
            warn!(target: "serf", "Failed to re-join any previously known node");
        }
    }

    /// The name and the length of each table.
    pub fn lengths(&self) -> [(&'static str, usize); 2] {
        [
            ("dial targets", self.targets.len()),
            ("joins under way", self.joins.len()),
        ]
    }
}

#[cfg(test)]
mod tests;
