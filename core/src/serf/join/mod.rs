//! The dialer, which decides when to join which node, and tracks the joins that users request
//! (docs/internals/membership.md#dialling). To *dial* a node is to start a push/pull with it. The node is
//! *alone* while it lists no other live member. An *alias* is an address of this node that it does not announce.
//!
//! | target | is dialled |
//! | --- | --- |
//! | peers: members of the last run | after a restart, until one has answered and a few more were asked |
//! | failed members | until they are reaped |
//! | a few reaped members | while this node has lost at least half of its cluster |
//! | seeds: the addresses of `-join` and `-retry-join` | whenever they are not members |
//! | nodes that mDNS discovery finds | when it finds them |
//! | the first member to return from a long partition | once |
//! | any member | once, when this node is no longer in doubt about its cluster |
//! | a node that pings this one | while this node is alone |
//!
//! After a crash of the whole cluster, members can form separate groups that know nothing of each other. That
//! is why a node joins a few more members of the last run even after the first has answered. [`targets`] and
//! [`seeds`] hold the rules. The driver resolves names and runs discovery.

mod errors;
mod lockout;
mod refusals;
mod seed_joins;
mod seeds;
mod targets;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::seq::IteratorRandom;
use tracing::{debug, error, info, warn};

pub use errors::{join_errors, list_errors};
pub use refusals::{OTHER_KEY_ADVICE, Refusal};

use super::context::Context;
use super::members::MemberList;
use super::types::{Answer, CommandId, JoinTarget, LookedUp, MemberStatus};
use super::{SwimRequest, Timer};
use crate::swim::delegate::{Contact, JoinId};
use crate::swim::failure::Failure;
use crate::swim::members::Facts;
use crate::time::Time;
use refusals::Refusals;
use seeds::SeedSchedule;
use targets::{Dial, DialStep, KnownNode, MIN_PEERS_TO_SYNC, TargetId, Targets};

/// The shortest time between two warnings that no member of the last run answers.
const REJOIN_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of peers that a restarted node dials in quick succession, to find one that has all
/// recent events.
const MAX_FAST_DIALS: usize = 8;

const JOIN_AFTER_LEAVE_ERROR: &str = "Serf can't Join after Leave or Shutdown";

/// The reason for a join.
#[derive(Debug)]
enum JoinPurpose {
    /// A user has given the command.
    Command(CommandId),
    /// A user has given this node the key of its own cluster.
    AfterLockout(CommandId),
    /// An automatic join that [`Targets`] has scheduled.
    Dial(Dial),
    /// An attempt of `-retry-join`, with the resolved addresses of its seeds.
    RetryJoin(Vec<LookedUp>),
    /// A partition has healed, or this node has found out which cluster it is in.
    Sync,
}

/// Joins nodes without a user's command. Decides when to dial which node, and handles the results.
#[derive(Debug)]
pub(super) struct Dialer {
    targets: Targets,
    seeds: SeedSchedule,
    /// The addresses from the last look-up of the seeds.
    resolved_seeds: Vec<SocketAddr>,
    refusals: Refusals,
    /// The joins in progress.
    joins: BTreeMap<JoinId, JoinPurpose>,
    last_join_id: u64,
    /// The time of the last warning that no member of the last run answers.
    last_rejoin_warning: Option<Time>,
    /// True if this node is one of its own seeds, as the first node of a cluster is.
    is_seed: bool,
    /// True once `-retry-join` has skipped an alias of this node among the current seeds. That counts as a seed
    /// that has answered, so the node keeps running while all others are down.
    has_skipped_alias: bool,
    /// True if this node has started with members of its last run to rejoin.
    pub is_rejoining: bool,
    /// True if this node was started with seeds or discovery. A join to its own address may then be its start's.
    pub has_started_with_seeds: bool,
    /// True once a user's join has failed at some address in a way that a wrong key can cause.
    pub key_may_explain_failed_join: bool,
    /// Until this time, peers are dialled in quick succession, because the delivery of user events waits for
    /// a peer that has all recent ones.
    pub fast_dial_until: Option<Time>,
}

/// A join target that accepts a node of any name at this address.
fn unnamed_contact(addr: SocketAddr) -> Contact {
    Contact { addr, name: None }
}

impl Dialer {
    /// Makes a dialer without targets. `reconnect_interval` comes from the profile.
    pub fn new(reconnect_interval: Duration, seed: u64) -> Dialer {
        Dialer {
            targets: Targets::new(reconnect_interval, seed),
            seeds: SeedSchedule::new(reconnect_interval, seed),
            resolved_seeds: Vec::new(),
            refusals: Refusals::default(),
            joins: BTreeMap::new(),
            last_join_id: 0,
            last_rejoin_warning: None,
            is_seed: false,
            has_skipped_alias: false,
            is_rejoining: false,
            has_started_with_seeds: false,
            key_may_explain_failed_join: false,
            fast_dial_until: None,
        }
    }

    /// Returns true if this node is one of its own seeds.
    pub fn is_seed(&self) -> bool {
        self.is_seed
    }

    /// Returns true if seeds are configured, or a user's join is in progress.
    pub fn has_hosts_to_join(&self) -> bool {
        let is_command = |purpose: &JoinPurpose| matches!(purpose, JoinPurpose::Command(_));
        !self.seeds.names().is_empty() || self.joins.values().any(is_command)
    }

    /// Returns true if the last look-up of the seeds has found this address.
    pub fn has_seed_at(&self, addr: SocketAddr) -> bool {
        self.targets.contains(&TargetId::Seed(addr))
    }

    /// Returns true if a join has ended or this node is its own seed, and no join is in progress.
    pub fn has_join_attempt_ended(&self) -> bool {
        (self.last_join_id > 0 || self.is_seed) && self.joins.is_empty()
    }

    /// A node whose encryption differs from this node's, if no automatic join has succeeded since it was
    /// dialled.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.refusals.first()
    }

    /// Joins these nodes for a user. The command is answered once each node has answered or failed.
    pub fn join(&mut self, cx: &mut Context, id: CommandId, targets: Vec<JoinTarget>) {
        if cx.is_leaving {
            cx.answer_command(id, Answer::Failed(JOIN_AFTER_LEAVE_ERROR.to_owned()));
            return;
        }

        let targets = targets.into_iter().map(|target| unnamed_contact(target.addr));
        self.start_join(cx, JoinPurpose::Command(id), targets.collect());
    }

    /// The joins in progress.
    pub fn open_joins(&self) -> impl Iterator<Item = JoinId> {
        self.joins.keys().copied()
    }

    /// Stops dialling the members of the last run, because this node is in another cluster now.
    pub fn forget_last_cluster(&mut self) {
        self.is_rejoining = false;
        self.targets.clear();
    }

    fn start_join(&mut self, cx: &mut Context, purpose: JoinPurpose, targets: Vec<Contact>) {
        self.last_join_id += 1;
        let id = JoinId(self.last_join_id);
        self.joins.insert(id, purpose);
        cx.swim_requests.push_back(SwimRequest::Join { id, targets });
    }

    /// Handles the result of a join. Returns true if this node has to broadcast a join intent: a user's
    /// command, `-retry-join` or discovery has reached a node. A reconnect to known members needs no intent.
    pub fn end_join(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        id: JoinId,
        contacted: usize,
        errors: Vec<(SocketAddr, Failure)>,
    ) -> bool {
        let purpose = self.joins.remove(&id);
        // A user may join the wrong cluster by accident. The errors of such a join say nothing about this
        // node's own cluster.
        if !matches!(purpose, Some(JoinPurpose::Command(_))) {
            self.refusals.record_join_result(cx, members, contacted, &errors);
        }

        let by_user = match purpose {
            Some(JoinPurpose::Command(id) | JoinPurpose::AfterLockout(id)) => {
                self.key_may_explain_failed_join |=
                    errors.iter().any(|(_, failure)| failure.may_be_due_to_key());
                let errors = errors.into_iter();
                let errors = errors.map(|(addr, failure)| (addr, failure.text)).collect();
                cx.answer_command(id, Answer::Joined { contacted, errors });
                true
            }
            _ if cx.is_leaving => false,
            Some(JoinPurpose::Dial(dial)) => {
                self.end_dial(cx, members, &dial, contacted, &errors);
                matches!(dial, Dial::Discovered(_))
            }
            Some(JoinPurpose::RetryJoin(looked_up)) => {
                self.end_retry_join(cx, members, &looked_up, contacted, &errors);
                true
            }
            Some(JoinPurpose::Sync) | None => false,
        };
        by_user && contacted > 0
    }

    /// Schedules joins to the addresses at which mDNS discovery has found agents.
    pub fn handle_discovered(&mut self, cx: &mut Context, members: &MemberList, addrs: &[SocketAddr]) {
        let me = cx.facts.socket();
        for &addr in addrs.iter().filter(|addr| **addr != me) {
            self.targets
                .add_discovered(cx.now, addr, members.live_or_failed_at(addr).is_some());
        }
        self.start_due_dials(cx, members);
    }

    /// Joins the sender of a ping that is addressed to this node's name, if this node is alone.
    ///
    /// The sender's cluster then still lists this node from before a restart or a network partition.
    pub fn handle_ping(&mut self, cx: &mut Context, members: &MemberList, name: &str, addr: SocketAddr) {
        if members.live_count() > 1 || cx.is_leaving {
            return;
        }
        let name = Arc::from(name);
        let last_seen = cx.now;
        self.targets.dial_pinger(KnownNode {
            name,
            addr,
            last_seen,
        });
        self.start_due_dials(cx, members);
    }

    /// Starts a push/pull with a member at once.
    pub fn sync_with(&mut self, cx: &mut Context, member: &Facts) {
        if !cx.is_leaving {
            let contact = KnownNode::new(member, cx.now).contact();
            self.start_join(cx, JoinPurpose::Sync, vec![contact]);
        }
    }

    /// Dials a random selection of the failed members. Called once in each reconnect interval.
    pub fn reconnect(&mut self, cx: &mut Context, members: &MemberList) {
        self.refusals
            .forget_old(cx.now, cx.config.profile.serf.reconnect_interval);
        let failed = members
            .failed()
            .map(|(facts, since)| KnownNode::new(facts, since));
        let failed: Vec<KnownNode> = failed.collect();
        // The live members together dial one reaped member in each interval.
        let lost = members.lost_members().choose(&mut cx.rng);
        let lost = lost.map(|record| KnownNode::new(&record.facts, record.since));
        for nodes in [&failed, lost.as_slice()] {
            if !nodes.is_empty() {
                self.targets
                    .queue_failed_sample(cx.now, nodes, members.live_count());
                self.start_due_dials(cx, members);
            }
        }
    }

    /// Reschedules the dials if this node has become alone, or is no longer alone.
    pub fn handle_membership_change(&mut self, cx: &mut Context, members: &MemberList) {
        if self.targets.set_in_cluster(cx.now, members.is_in_cluster()) {
            cx.timers.set_earliest(cx.now, Timer::Dial);
        }
    }

    /// Starts to dial the members of the last run. Does nothing if that run ended with a graceful leave,
    /// unless `rejoin_after_leave` is set.
    pub fn rejoin(&mut self, cx: &mut Context, members: &MemberList) {
        let me = cx.facts.socket();
        let there = members
            .alive_in_last_run()
            .filter(|record| record.status == MemberStatus::Alive);
        let others = there.filter(|record| record.facts.socket() != me);
        // Each host has its own exact times. Whole seconds give hosts that restart together a common order of dials.
        let to_second = |time: Time| Time::ZERO + Duration::from_secs(time.since(Time::ZERO).as_secs());
        let peers: Vec<KnownNode> = others
            .map(|record| KnownNode::new(&record.facts, to_second(record.since)))
            .collect();
        if peers.is_empty() || (cx.config.left && !cx.config.rejoin_after_leave) {
            return;
        }
        if cx.config.left {
            info!(target: "serf", "Ignoring previous leave in snapshot");
        }
        self.is_rejoining = true;
        self.targets.add_peers(cx.now, peers);
        self.start_due_dials(cx, members);
    }

    /// Starts all joins that are due, and sets the timer for the next step.
    pub fn start_due_dials(&mut self, cx: &mut Context, members: &MemberList) {
        if cx.is_leaving {
            self.targets.clear();
            self.seeds.clear();
            return;
        }

        let next_look = self.look_up_seeds(cx);
        let next_dial = loop {
            let reached = self.targets.reached_peer_count();
            self.targets.is_fast_dialling = reached < MAX_FAST_DIALS && self.fast_dial_until > Some(cx.now);
            let has_enough = reached >= MIN_PEERS_TO_SYNC && !self.targets.is_fast_dialling;
            let step = self.targets.poll(cx.now, |target_id, dialled| match target_id {
                // The first peer that answers may have been offline as well. So a few members of the last run
                // are asked for the missed events, even if they are already listed.
                TargetId::Peer(name) => {
                    members.has_completed_push_pull()
                        && (has_enough || dialled)
                        && members.find(name).is_some()
                        && (dialled || !members.may_have_swapped_address(name))
                }
                TargetId::Failed(name) => !members.is_failed_or_redialled(name),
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

    fn start_dial(&mut self, cx: &mut Context, members: &MemberList, dial: Dial) {
        let replay = cx.config.replay;
        // Another member may have the peer's address by now. It can send the missed events just as well.
        let at_address_of = |peer: &KnownNode| Contact {
            addr: peer.addr,
            name: members.live_member_at(peer.addr).cloned().or(peer.contact().name),
        };
        let contacts = match &dial {
            Dial::Peer { peer, is_retry: true } => {
                debug!(target: "serf", "Attempting re-join to previously known node: {peer}");
                vec![at_address_of(peer)]
            }
            Dial::Peer {
                peer,
                is_retry: false,
            } => {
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
                info!(target: "serf", "No other live member is known, but {member} pinged this node; joining it");
                vec![member.contact()]
            }
            Dial::Seed {
                name,
                addr,
                expected_name,
            } => {
                debug!(target: "agent", "Seed {name} is not a member; connecting to it");
                let addr = *addr;
                let name = expected_name.clone();
                vec![Contact { addr, name }]
            }
            Dial::Discovered(addrs) => {
                let shown: Vec<String> = addrs.iter().map(SocketAddr::to_string).collect();
                info!(target: "agent", "joining: [{}] replay: {replay}", shown.join(" "));
                addrs.iter().copied().map(unnamed_contact).collect()
            }
        };

        self.start_join(cx, JoinPurpose::Dial(dial), contacts);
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

        // Only an unreachable seed counts as failed, and is dialled again after each look-up. A seed that
        // answers but belongs to another cluster gets a backoff instead.
        let counts = |failure: &Failure| !matches!(dial, Dial::Seed { .. }) || failure.reached_nobody();
        let failed = errors.iter().filter(|(_, failure)| counts(failure));
        let failed: Vec<SocketAddr> = failed.map(|(addr, _)| *addr).collect();

        self.targets.handle_dial_result(cx.now, dial, &failed);
        if matches!(dial, Dial::Peer { .. }) && contacted == 0 {
            self.warn_if_rejoin_failed(cx.now);
        }
        self.start_due_dials(cx, members);
    }

    fn warn_if_rejoin_failed(&mut self, now: Time) {
        let is_due = self
            .last_rejoin_warning
            .is_none_or(|at| now.since(at) >= REJOIN_WARNING_INTERVAL);
        if self.targets.has_rejoin_failed() && is_due {
            self.last_rejoin_warning = Some(now);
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
