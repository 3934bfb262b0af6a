//! Applies alive, suspect and dead messages to the member list
//! (docs/internals/protocol.md#a17-state-machine), and refutes those that are wrong about this node.
//!
//! A claim is the content of an alive message. An accusation is a suspect or dead message. A refusal is a TCP
//! connection that a suspect's host has refused, which suggests that its process has exited.

mod withdrawal;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, info, warn};

use super::formulas::{expected_confirmations, suspicion_bounds};
use super::gossip::Recognised;
use super::gossip::queue::Subject;
use super::local_health::accusations::Accusations;
use super::local_health::isolation::{self, Isolation};
use super::members::near::is_same_host;
use super::members::{Facts, Members, NodeId, Record, State, may_accuse, may_claim};
use super::pending::StreamPingResult;
use super::timers::Timer;
use super::view::{View, refuse_incarnation};
use super::{Context, PeerError, encoded};
use crate::bounds::MAX_MEMBERS;
use crate::swim::members::claim::Claim;
use crate::swim::reach::after_failure::Returns;
use crate::swim::reach::after_outage::AfterOutage;
use crate::swim::reach::after_partition::AfterPartition;
use crate::swim::reach::new_address::Disputes;
use crate::swim::suspects::evidence::{self, Suspects};
use crate::swim::suspects::outages::{DetectionTimes, Outages};
use crate::swim::suspects::reminders;
use crate::swim::suspects::suspicion::{IndirectProbe, Suspicion};
use crate::time::Time;
use crate::wire::message::{Alive, Dead, Suspect};

/// Decides in which state each member is: alive, suspect, dead or left.
///
/// Every message about a member ends here, whether it comes from a datagram, a push/pull or this node's own
/// probes. [`View`] carries out the decisions. The other fields hold the evidence for them.
#[derive(Debug)]
pub struct Liveness {
    pub view: View,
    pub suspects: Suspects,
    pub outages: Outages,
    pub disputes: Disputes,
    pub returns: Returns,
    pub accusations: Accusations,
    pub isolation: Isolation,
    pub after_partition: AfterPartition,
    pub after_outage: AfterOutage,
    /// An old address at which members still list this node, but no agent answers to its name. The path layer
    /// takes it, and announces the move.
    pub vacated: Option<SocketAddr>,
    /// True while a peer's list is merged whose entries the cluster knows already, so that new members are
    /// not broadcast.
    pub is_catching_up: bool,
}

impl Liveness {
    pub fn new(cx: &Context<'_>, members: Members) -> Liveness {
        Liveness {
            view: View::new(cx, members),
            suspects: Suspects::default(),
            outages: Outages::default(),
            disputes: Disputes::default(),
            returns: Returns::default(),
            accusations: Accusations::default(),
            isolation: Isolation::new(cx.now),
            after_partition: AfterPartition::default(),
            after_outage: AfterOutage::new(cx.now),
            vacated: None,
            is_catching_up: false,
        }
    }

    /// Returns true if this node has announced its leave. After that, it no longer refutes accusations.
    fn has_left(&self) -> bool {
        let me = self.view.members.own();
        me.is_some_and(|me| me.state == State::Left)
    }

    /// Handles an encoded alive message without decoding it, if it repeats what is known of a member or only
    /// raises its incarnation. Returns true if the message was handled.
    pub fn recognise(&mut self, cx: &mut Context<'_>, message: &[u8]) -> bool {
        let recognised = self.view.sender.recognise(cx, &self.view.members, message);
        if let Recognised::Raised(id, incarnation) = recognised
            && self.raise_incarnation(cx, id, incarnation) == Some(State::Suspect)
        {
            self.view.mark_priority(id);
        }
        recognised != Recognised::New
    }

    /// Handles an alive message: lists a new member, updates a known one, or refutes a false claim about
    /// this node.
    pub fn handle_alive(&mut self, cx: &mut Context<'_>, alive: &Alive<'_>) {
        if cx.is_me(alive.node) && self.has_left() {
            return;
        }
        let Some(claim) = Claim::read(cx, alive) else {
            return;
        };
        match self.view.members.find(claim.name) {
            Some(id) => self.update_member(cx, id, &claim),
            None => self.add_member(cx, &claim),
        }
        if alive.reached {
            self.handle_reached(cx, alive.node, alive.incarnation);
        }
    }

    /// Handles the `reached` flag of an alive message: a peer has got an answer from the member in this
    /// incarnation.
    fn handle_reached(&mut self, cx: &mut Context<'_>, name: &str, incarnation: u32) {
        let members = &self.view.members;
        let is_current = |id: &NodeId| {
            let record = members.get(*id);
            record.is_some_and(|record| record.incarnation == incarnation && record.state == State::Alive)
        };
        if let Some(id) = members.find(name).filter(is_current) {
            self.note_reached(cx, id);
        }
    }

    /// Records that a member has answered this node or a peer. If it had failed and returned, its return is
    /// now reported to the delegate.
    pub fn note_reached(&mut self, cx: &mut Context<'_>, id: NodeId) {
        self.returns.note_reached(cx, &mut self.view, id);
    }

    /// Like [`Liveness::note_reached`], for the member that has answered a TCP request to `addr`.
    pub fn note_reached_at(&mut self, cx: &mut Context<'_>, addr: SocketAddr) {
        if let Some(id) = self.returns.at(&self.view.members, addr) {
            self.note_reached(cx, id);
        }
    }

    /// Lists a node that is not known yet, and reports its join.
    fn add_member(&mut self, cx: &mut Context<'_>, claim: &Claim<'_>) {
        let incarnation = claim.incarnation;
        let members = &self.view.members;
        // With memberlist, a new record begins with incarnation 0, and only a higher incarnation makes the
        // node alive.
        if incarnation == 0 || !may_claim(0, incarnation) || members.len() >= MAX_MEMBERS {
            cx.peer_errors.refused += 1;
            return;
        }
        let facts = cx.config.pool.share(claim.to_facts());
        warn_if_unreachable(cx, &facts);
        let is_restarted = members.is_restarted(claim.name, incarnation);
        let id = self.view.add_member(cx, &facts, incarnation);
        cx.measures.alive += 1;
        if !self.is_catching_up {
            self.view.broadcast_alive(id, false);
        }
        if cx.delegate.member_joined(cx.now, &facts, is_restarted) {
            self.returns.begin(cx, &self.view.members, id);
        }
    }

    /// Compares a claim about a listed member with its record, and accepts, refutes or ignores the claim.
    fn update_member(&mut self, cx: &mut Context<'_>, id: NodeId, claim: &Claim<'_>) {
        let me = self.view.members.me();
        let Some(record) = self.view.members.get(id) else {
            return;
        };
        // Most alive messages repeat what is known. They end here, before anything is copied.
        if id != me && claim.incarnation <= record.incarnation && claim.has_address_of(&record.facts) {
            if claim.incarnation < record.incarnation || record.state != State::Alive {
                return;
            }
            if claim.matches(&record.facts) {
                self.view.note_duplicate(cx, id);
                return;
            }
            // The member has restarted and reused an incarnation with other facts. Digests do not show that,
            // and only the member knows which tags are right. So send it this node's record, which it refutes
            // if that is wrong.
            let plain = encoded(|out| record.facts.alive(record.incarnation).encode(out));
            cx.send(&record.facts, plain);
            return;
        }
        let known = &record.facts;
        let current = record.incarnation;
        let incarnation = claim.incarnation;
        let mut reclaimed = false;
        let is_elsewhere = known.socket() != claim.socket();
        let own = self.view.members.own();
        let has_moved =
            is_elsewhere && id != me && own.is_some_and(|own| is_same_host(&own.facts, known, claim.meta));
        if is_elsewhere && (!has_moved || may_reclaim(cx, record)) {
            reclaimed = may_reclaim(cx, record);
            if !reclaimed {
                // If the incarnation is too high, the member could not refute the claim, so the address is
                // not checked.
                if !may_claim(current, incarnation) {
                    refuse_incarnation(cx, claim.name, current, incarnation);
                    return;
                }
                let claimed = claim.to_facts();
                self.disputes.claim(cx, &mut self.view, id, claimed, incarnation);
                return;
            }
            info!(target: "memberlist", "Updating address for left or failed node {} from {}:{} to {}:{}",
                known.name, known.addr, known.port, claim.addr, claim.port);
        }
        if id == me {
            if incarnation > current || (incarnation == current && !claim.matches(known)) {
                self.view.refute(cx, incarnation);
            }
            return;
        }
        if !reclaimed && incarnation <= current {
            return;
        }
        if !may_claim(if reclaimed { 0 } else { current }, incarnation) {
            refuse_incarnation(cx, claim.name, current, incarnation);
            return;
        }
        let new_facts = (!claim.matches(known)).then(|| cx.config.pool.share(claim.to_facts()));
        let updated = has_moved || *known.meta != *claim.meta;
        if has_moved && !reclaimed {
            info!(target: "memberlist", "Updating address for {} from {}:{} to {}:{}; its site-local address is \
                unchanged",
                known.name, known.addr, known.port, claim.addr, claim.port);
            self.disputes.note_move(cx.now, id, known.socket());
        }
        self.accept_alive(cx, id, new_facts, incarnation, updated);
    }

    /// Accepts an alive message and broadcasts it. `new_facts` is `None` for most messages, which bring only a higher
    /// incarnation.
    fn accept_alive(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        new_facts: Option<Arc<Facts>>,
        incarnation: u32,
        updated: bool,
    ) {
        let Some(state) = self.raise_incarnation(cx, id, incarnation) else {
            return;
        };
        let is_back = state.is_gone();
        // A restart is routine, unlike a refutation, or a change of tags or address.
        let is_priority = matches!(state, State::Suspect | State::Dead) || new_facts.is_some() && !is_back;
        if new_facts.is_none() && !is_back {
            self.view.broadcast_alive(id, is_priority);
            return;
        }
        let Some(record) = self.view.members.get_mut(id) else {
            return;
        };
        let facts = new_facts.unwrap_or_else(|| Arc::clone(&record.facts));
        let known = std::mem::replace(&mut record.facts, Arc::clone(&facts));
        warn_if_unreachable(cx, &facts);
        self.view.changed.push_back(Arc::clone(&facts));
        if *known != *facts {
            // The member may return to the facts that it announced before. Messages with these facts must then count
            // as updates.
            self.view.sender.forget_alive(&known);
        }
        self.view.broadcast_alive(id, is_priority);
        if is_back {
            if cx.delegate.member_joined(cx.now, &facts, true) {
                self.returns.begin(cx, &self.view.members, id);
            }
        } else if updated {
            cx.delegate.member_updated(cx.now, &facts);
        }
    }

    /// Accepts a higher incarnation of a member, which makes it alive and ends its suspicion. Returns the
    /// member's former state.
    fn raise_incarnation(&mut self, cx: &mut Context<'_>, id: NodeId, incarnation: u32) -> Option<State> {
        self.suspects.remove(id);
        self.view.raise_incarnation(cx, id, incarnation)
    }

    /// Continues the check of an address that another node claims for this member. If no node with the name
    /// answers at the address in question, the new address is accepted.
    pub fn tick_dispute(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let unanswered = self.disputes.tick(cx, &mut self.view, id);
        let Some((claimed, incarnation)) = unanswered else {
            return;
        };
        if id == self.view.members.me() {
            if !self.has_left() {
                debug!(target: "memberlist", "No member at {} answers to this node's name", claimed.socket());
                self.view.refute(cx, incarnation);
                self.vacated = Some(claimed.socket());
            }
            return;
        }
        // Keep the record unless the claimed incarnation is higher. A node at the claimed address will
        // receive the record and refute it.
        let is_older =
            |record: &&Record| record.facts.name == claimed.name && record.incarnation < incarnation;
        let Some(record) = self.view.members.get(id).filter(is_older) else {
            return;
        };
        info!(target: "memberlist", "Updating address for {} from {}:{}, where it does not answer, to {}:{}",
            claimed.name, record.facts.addr, record.facts.port, claimed.addr, claimed.port);
        self.disputes.note_move(cx.now, id, record.facts.socket());
        let facts = cx.config.pool.share(claimed);
        self.accept_alive(cx, id, Some(facts), incarnation, true);
    }

    /// Broadcasts a leave for this node's old address, after its own ping to that address has come back to
    /// it.
    ///
    /// That happens when the address that is claimed for this node's name belongs to this host, because the
    /// last run announced it. Other members would keep that address, because this node answers there. The
    /// leave lets them accept the new one.
    pub fn leave_old_address(&mut self, cx: &mut Context<'_>) {
        let me = self.view.members.me();
        if let Some(incarnation) = self.disputes.claimed(me)
            && !self.has_left()
        {
            let name = &cx.config.facts.name;
            let left = Dead {
                incarnation,
                node: name,
                from: name,
            };
            let sender = &mut self.view.sender;
            sender.broadcast(Subject::Member(me), None, |out| left.encode(out));
        }
    }

    /// Finds the accused member. Returns its id and its state, or `None` if the accusation is outdated, or if
    /// its incarnation is too high to be refuted.
    fn accused_member(&self, cx: &mut Context<'_>, node: &str, incarnation: u32) -> Option<(NodeId, State)> {
        let id = self.view.members.find(node)?;
        let record = self.view.members.get(id)?;
        let current = record.incarnation;
        if incarnation < current {
            return None;
        }
        if !may_accuse(current, incarnation) {
            refuse_incarnation(cx, node, current, incarnation);
            return None;
        }
        Some((id, record.state))
    }

    /// Handles a suspect message from a datagram. Beyond the suspicion itself, it may report a refused
    /// connection, or show that its sender has missed a refutation or a dead message.
    pub fn handle_suspect(&mut self, cx: &mut Context<'_>, source: SocketAddr, suspect: &Suspect<'_>) {
        let members = &self.view.members;
        let is_old = members
            .own()
            .is_some_and(|me| suspect.incarnation < me.incarnation);
        if cx.is_me(suspect.node) && is_old && cx.uses_refusals() {
            if !self.has_left() && !members.is_withdrawn {
                evidence::repeat_refutation(cx, members, source, suspect.from);
            }
            return;
        }
        let was_broadcast = self.accuse(cx, suspect);
        if !cx.uses_refusals() || cx.is_me(suspect.from) {
            return;
        }
        let members = &self.view.members;
        evidence::repeat_death(cx, members, source, suspect);
        let is_current = |id: &NodeId| {
            let record = members.get(*id);
            record.is_some_and(|record| record.incarnation == suspect.incarnation)
        };
        if let Some(id) = members.find(suspect.node).filter(is_current)
            && self
                .suspects
                .handle_accusation(cx, &mut self.view, id, suspect, was_broadcast)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Suspects a member as if `from` had sent a suspect message. This is for members that a push/pull lists
    /// as suspect or dead.
    pub fn suspect(&mut self, cx: &mut Context<'_>, node: &str, incarnation: u32, from: &str) {
        let suspect = Suspect {
            from,
            incarnation,
            node,
            refused: false,
        };
        self.accuse(cx, &suspect);
    }

    /// Handles an accusation: begins a suspicion, confirms one, or refutes it if this node is accused. Returns true if
    /// the accusation was new, and was broadcast.
    pub fn accuse(&mut self, cx: &mut Context<'_>, suspect: &Suspect<'_>) -> bool {
        let &Suspect {
            from,
            incarnation,
            node,
            ..
        } = suspect;
        if self.view.members.is_withdrawn {
            return false;
        }
        let Some((id, state)) = self.accused_member(cx, node, incarnation) else {
            return false;
        };
        let is_from_neighbour = !cx.is_me(from) && self.apply_site_timeout(cx, id, from);
        if let Some(suspicion) = self.suspects.get_mut(id) {
            if suspicion.confirm(from) || is_from_neighbour {
                // The new deadline may have passed already. A timer in the past would look like a pause of
                // this process, so the timer is set to the present.
                let deadline = suspicion.deadline().max(cx.now);
                cx.timers.set(deadline, Timer::Suspicion(id));
                self.view.broadcast_suspect(id, suspect);
                return true;
            }
            self.view.note_duplicate(cx, id);
            return false;
        }
        if state != State::Alive {
            return false;
        }
        if id == self.view.members.me() {
            self.refute_accusation(cx, "suspect", incarnation, from);
            return false;
        }
        cx.measures.suspect += 1;
        self.view.broadcast_suspect(id, suspect);
        self.start_suspicion(cx, id, incarnation, from);
        if !cx.is_me(from) {
            self.apply_site_timeout(cx, id, from);
        }
        true
    }

    /// Shortens the suspicion timeout to that of the site, if both the suspect and the accuser belong to this
    /// node's site. Returns true if this is a new confirmation within the site, which should be gossiped.
    fn apply_site_timeout(&mut self, cx: &Context<'_>, id: NodeId, from: &str) -> bool {
        let Some(suspicion) = self.suspects.get_mut(id) else {
            return false;
        };
        let View { sites, members, .. } = &self.view;
        let Some(time) = sites.fast_time(cx, members, id, from) else {
            return false;
        };
        suspicion.fast.get_or_insert(time).accuse(from)
    }

    /// Suspects a member that has failed this node's probe `seq_no`, and keeps pinging it so that it can
    /// refute.
    pub fn accuse_after_probe(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        suspect: &Suspect<'_>,
        seq_no: u32,
    ) {
        let was_broadcast = self.accuse(cx, suspect);
        let is_new_at_site = self.apply_site_timeout(cx, id, suspect.from);
        let Some(suspicion) = self.suspects.get_mut(id) else {
            return;
        };
        reminders::begin(cx, suspicion, id);
        let Some(fast) = &mut suspicion.fast else {
            return;
        };
        fast.note_silence(seq_no);
        cx.questions.keep_for_suspect(seq_no, id);
        cx.timers
            .set(suspicion.deadline().max(cx.now), Timer::Suspicion(id));
        if is_new_at_site && !was_broadcast {
            self.view.broadcast_suspect(id, suspect);
        }
    }

    /// Refutes an accusation against this node. `kind` is the kind of the message, for the log.
    fn refute_accusation(&mut self, cx: &mut Context<'_>, kind: &str, incarnation: u32, from: &str) {
        if !self.has_left() && !self.view.members.is_withdrawn {
            warn!(target: "memberlist", "Refuting a {kind} message (from: {from})");
            self.accusations.note(cx, self.view.members.len() - 1, from);
            self.view.refute(cx, incarnation);
        }
    }

    /// Begins a suspicion of a member, which from then on has limited time to refute.
    fn start_suspicion(&mut self, cx: &mut Context<'_>, id: NodeId, incarnation: u32, from: &str) {
        let profile = &cx.config.profile;
        let n = self.view.members.len();
        let k = expected_confirmations(profile.suspicion_mult, n);
        // On hosts that are short of CPU time, a refutation takes longer as well. If probing is turned off,
        // the suspicion timeout is zero.
        let interval = match profile.probe_interval {
            Duration::ZERO => Duration::ZERO,
            interval => interval.saturating_add(cx.slowness.slack()),
        };
        let (min, max) = suspicion_bounds(
            profile.suspicion_mult,
            profile.suspicion_max_timeout_mult,
            n,
            interval,
        );
        let suspicion = Suspicion::new(cx.now, k, min, max, from);
        cx.timers.set(suspicion.deadline(), Timer::Suspicion(id));
        self.suspects.insert(id, suspicion);
        if let Some(record) = self.view.members.get_mut(id) {
            record.incarnation = incarnation;
            record.state = State::Suspect;
            record.changed = cx.now;
        }
    }

    /// Declares a suspect failed if its suspicion has timed out. Called when the timer of the suspicion fires.
    pub fn handle_suspicion_timeout(&mut self, cx: &mut Context<'_>, id: NodeId) {
        let Some(suspicion) = self.suspects.get(id) else {
            return;
        };
        // The deadline may have moved: a sign of life cancels the shorter timeout within a site.
        if cx.now < suspicion.deadline() {
            cx.timers.set(suspicion.deadline(), Timer::Suspicion(id));
            return;
        }
        let delay_ends = suspicion.deadline() + suspicion.max_delay();
        let interval = self.view.sites.pace(cx.config).interval;
        let is_refused = suspicion.evidence.is_first_hand() && self.suspects.is_refused_by_several();
        if cx.now < delay_ends
            && self
                .isolation
                .hears_no_live_member(cx, interval, &self.view.members)
            && !is_refused
        {
            let retry_at = cx.now + interval;
            cx.timers.set(retry_at.min(delay_ends), Timer::Suspicion(id));
            return;
        }
        let confirmations = suspicion.confirmations();
        cx.measures.degraded_timeouts += u64::from(confirmations < suspicion.expected_confirmations());
        if let Some(record) = self.view.members.get(id) {
            let name = &record.facts.name;
            info!(target: "memberlist", "Marking {name} as failed, suspect timeout reached ({confirmations} peer confirmations)");
            self.declare_failed(cx, id);
        }
    }

    /// Declares a member failed in its current incarnation.
    fn declare_failed(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(record) = self.view.members.get(id) {
            let name = Arc::clone(&record.facts.name);
            let incarnation = record.incarnation;
            self.handle_dead(cx, &name, incarnation, &cx.config.facts.name);
        }
    }

    /// Handles a dead message: the member is listed as failed, or as left if it says so itself. If this
    /// node is declared dead, it refutes.
    pub fn handle_dead(&mut self, cx: &mut Context<'_>, node: &str, incarnation: u32, from: &str) {
        let Some((id, state)) = self.accused_member(cx, node, incarnation) else {
            return;
        };
        if id == self.view.members.me() {
            self.refute_accusation(cx, "dead", incarnation, from);
            return;
        }
        self.suspects.remove(id);
        self.returns.forget(cx, id);
        let gone = if node == from { State::Left } else { State::Dead };
        // A member that was declared dead may later announce that it has left. This node accepts that.
        let is_late = (state, gone) == (State::Dead, State::Left);
        if state.is_gone() && !is_late {
            // The member is gone already. Its record gets the incarnation of this death, so that no older
            // alive message brings it back.
            self.view.note_duplicate(cx, id);
            if let Some(record) = self.view.members.get_mut(id) {
                record.incarnation = incarnation;
            }
            return;
        }
        self.note_outage(cx, id, gone);
        cx.measures.dead += 1;
        self.view.repair.note_change(cx.now);
        let message = Dead {
            incarnation,
            node,
            from,
        };
        let queue = &mut self.view.sender.queue;
        let spot = queue.write(Subject::Member(id), None, |out| message.encode(out));
        if gone == State::Dead {
            queue.mark_priority(spot);
        }
        let Some(record) = self.view.members.get_mut(id) else {
            return;
        };
        record.incarnation = incarnation;
        record.state = gone;
        if !is_late {
            record.changed = cx.now;
        }
        let facts = Arc::clone(&record.facts);
        self.isolation.note_gone(facts.socket());
        cx.delegate.member_gone(cx.now, &facts, gone);
    }

    fn note_outage(&mut self, cx: &Context<'_>, id: NodeId, gone: State) {
        let Some(record) = self.view.members.get(id) else {
            return;
        };
        let profile = &cx.config.profile;
        let members = self.view.members.len();
        let (shortest, longest) = suspicion_bounds(
            profile.suspicion_mult,
            profile.suspicion_max_timeout_mult,
            members,
            profile.probe_interval,
        );
        let times = DetectionTimes {
            probe_interval: profile.probe_interval,
            shortest_suspicion: shortest,
            per_silent_member: longest / members as u32,
        };
        self.outages
            .note(cx.now, record, gone, self.suspects.len(), times);
    }

    /// Handles the evidence timer of a suspect, and declares it failed if its host has refused enough
    /// connections.
    pub fn tick_evidence(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if self.suspects.tick(cx, &mut self.view, id) {
            self.declare_failed(cx, id);
        }
    }

    /// Records that the target of a probe has refused a TCP connection at the time `at`, and declares it
    /// failed if the evidence suffices. `indirect` has the members that were asked to ping it too, and
    /// `nacks` those that got no answer.
    pub fn handle_refusal(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        at: Time,
        indirect: IndirectProbe,
        nacks: &[SocketAddr],
    ) {
        let suspects = &mut self.suspects;
        let view = &mut self.view;
        if suspects.adopt_indirect_probe(cx, &view.members, id, indirect, nacks)
            || suspects.note_refusal(cx, view, id, at)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Handles a nack about a suspect: a member that was asked to ping the suspect got no answer either.
    pub fn handle_nack(&mut self, cx: &mut Context<'_>, id: NodeId, from: SocketAddr, seq_no: u32) {
        if self
            .suspects
            .handle_nack(cx, &self.view.members, id, from, seq_no)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Handles the result of a control ping: a ping to another member, which shows whether the network around
    /// the suspect `id` works.
    pub fn handle_control_result(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        round: u32,
        answer: &StreamPingResult,
    ) {
        let members = &self.view.members;
        if self
            .suspects
            .handle_control_result(cx, members, id, round, answer)
        {
            self.declare_failed(cx, id);
        }
    }

    /// Records the arrival of any message, for the detection of isolation. `from` is the source address of a
    /// datagram.
    ///
    /// After a long silence, each suspicion is extended by the length of the silence, in which no refutation
    /// could arrive.
    pub fn note_message(&mut self, cx: &mut Context<'_>, from: Option<SocketAddr>) {
        let silence = self.isolation.note_message(cx.now, from);
        self.after_outage.note_silence(cx, silence);
        if let Some(from) = from {
            self.note_heard(cx, from);
            if !self.view.members.is_withdrawn {
                self.after_outage.note_heard(cx, &mut self.view, from);
            }
        }
        let interval = self.view.sites.pace(cx.config).interval;
        if self.suspects.is_empty() || !isolation::is_long_silence(cx, interval, silence) {
            return;
        }
        warn!(target: "memberlist", "No packets from any member for {silence:?}; extending suspicion timeouts");
        let now = cx.now;
        self.suspects
            .postpone(cx, |suspicion| suspicion.extend_after_silence(now, silence));
    }

    /// Extends the suspicions after a stall of this process. They get the time that it takes to read the
    /// queued messages, but not the whole stall: otherwise a host that stalls repeatedly would never notice
    /// which members have died.
    pub fn resume(&mut self, cx: &mut Context<'_>, pause: Duration) {
        self.isolation.discount_pause(cx.now, pause);
        self.disputes.extend_after_pause(cx);
        let now = cx.now;
        let grace = cx.config.profile.probe_timeout;
        self.suspects
            .postpone(cx, |suspicion| suspicion.extend_after_pause(now, pause, grace));
    }

    /// Records that this node or a peer has received a packet from the member at this address. If that ends a
    /// partition, the members that failed during it are pinged before the end is reported.
    pub fn note_heard(&mut self, cx: &mut Context<'_>, from: SocketAddr) {
        let has_suspects = !self.suspects.is_empty();
        if let Some(since) = self.isolation.note_heard(cx.now, from, has_suspects)
            && self.after_partition.len() == 0
        {
            self.begin_recovery(cx, since);
        }
    }

    /// Records that this member has not acked a direct ping in time. After several such members, this node
    /// reports that it seems to be isolated.
    pub fn note_silence(&mut self, cx: &mut Context<'_>, target: NodeId) {
        if self.isolation.note_silent(cx.now, &self.view.members, target) && !self.view.members.is_withdrawn {
            cx.delegate.isolation_changed(cx.now, true);
        }
    }

    /// Begins to ping the members that failed during a partition, and those that are about to be declared failed.
    fn begin_recovery(&mut self, cx: &mut Context<'_>, since: Time) {
        let unconfirmed = self.suspects.ids().chain(self.returns.ids());
        let unconfirmed = unconfirmed.filter_map(|id| self.view.members.get(id));
        let unconfirmed = unconfirmed.map(|record| Arc::clone(&record.facts)).collect();
        let view = &mut self.view;
        let returns = &mut self.returns;
        let is_over = self.after_partition.begin(cx, view, returns, since, unconfirmed);
        if is_over {
            self.end_isolation(cx);
        }
    }

    /// Continues to ping the members that failed during a partition. Called when the timer for it fires.
    pub fn tick_recovery(&mut self, cx: &mut Context<'_>) {
        let is_over = self.after_partition.tick(cx, &mut self.view, &mut self.returns);
        if is_over {
            self.end_isolation(cx);
        }
    }

    /// Reports the end of the isolation, once each member that failed during the partition has answered or
    /// timed out.
    fn end_isolation(&mut self, cx: &mut Context<'_>) {
        if self.isolation.end() && !self.view.members.is_withdrawn {
            cx.delegate.isolation_changed(cx.now, false);
        }
    }

    /// Pings the sender of the last datagram, if nothing has arrived for a while and a member is suspected.
    /// Call this once in each probe interval.
    ///
    /// A node that has lost most of its cluster receives little from the survivors, because their probes go
    /// to dead members. That must not look like isolation. Two of these pings may be lost before it does.
    pub fn ping_last_sender(&mut self, cx: &mut Context<'_>, interval: Duration) {
        if self.suspects.is_empty() {
            return;
        }
        let Some(last) = self.isolation.last_sender_if_quiet(cx, interval) else {
            return;
        };
        let is_last = |record: &&Record| !record.state.is_gone() && record.facts.socket() == last;
        let found = self.view.members.iter().find(is_last);
        let Some(facts) = found.map(|record| Arc::clone(&record.facts)) else {
            return;
        };
        // The ping only has to make the member send something, so nothing waits for its ack.
        let seq_no = cx.questions.next_seq_no();
        self.view.ping(cx, &facts, seq_no);
    }
}

/// Returns true if another address may take over the name of a member. The member must have left. If the
/// profile allows it, it is enough that the member has been dead for long.
fn may_reclaim(cx: &Context<'_>, record: &Record) -> bool {
    let reclaim = cx.config.profile.dead_node_reclaim_time;
    match record.state {
        State::Left => true,
        State::Dead => !reclaim.is_zero() && cx.now.since(record.changed) > reclaim,
        State::Alive | State::Suspect => false,
    }
}

/// Logs once that a member cannot be reached at the address that it announces. A common cause is the bridge
/// of a container engine, which has the same address on every host.
fn warn_if_unreachable(cx: &mut Context<'_>, facts: &Facts) {
    let Facts { name, addr, port, .. } = facts;
    let is_mine = facts.socket() == cx.config.facts.socket();
    if !is_mine && !addr.ip().is_unspecified() {
        cx.peer_errors.repeats.over(PeerError::Address, name);
        return;
    }
    if !cx.peer_errors.repeats.first(PeerError::Address, name) {
        return;
    }
    if is_mine {
        warn!(target: "memberlist", "{name} advertises this node's address {addr}:{port}; if it runs on another \
            host, set -bind or -advertise on one of the two");
    } else {
        warn!(target: "memberlist", "{name} advertises {addr}:{port}, which no member can reach; set -bind or \
            -advertise on that node");
    }
}

#[cfg(test)]
mod tests;
