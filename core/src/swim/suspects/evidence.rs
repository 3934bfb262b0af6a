//! Declares a suspect failed early if its host refuses connections, which shows that its process has exited
//! (docs/internals/membership.md#refused-connections-as-evidence).
//!
//! Silence may have many causes, so a silent member gets as much time as with Serf. A refused TCP connection
//! (a refusal) has few: the host answers, but no process listens on the port. So when members learn of a
//! suspicion, a random few of them check the suspect by connecting to it. One that is refused becomes a
//! witness: it sends a suspect message of its own, with the `refused` flag.
//!
//! Members that run Serf do not report refusals. But they answer indirect pings: with a nack if the suspect
//! does not answer them either (Lifeguard, section "LHA Probe"), and with an ack if it does. So a single
//! member that runs Fyrd is enough for all members to learn of a killed agent within seconds.
//!
//! The suspect is declared failed if its host has refused this node twice, and other members as well. The
//! pause between the two refusals is long enough for an agent to restart. Three things count against a
//! failure:
//!
//! - any sign of life of the suspect
//! - many members whose hosts refuse at the same time
//! - a control (a member with a similar address, or a random one) that cannot be reached either: then a
//!   device on the path may be the one that refuses

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::RngExt;
use tracing::{debug, info};

use crate::bounds::MAX_WITNESSES;
use crate::swim::failure::Cause;
use crate::swim::members::{Facts, Members, NodeId, Record, State};
use crate::swim::pending::{Purpose, StreamPingResult};
use crate::swim::sites::fast_time::FastTime;
use crate::swim::suspects::checkers::CheckerEstimate;
use crate::swim::suspects::suspicion::{Check, ControlPings, Evidence, IndirectProbe, Refusals, Suspicion};
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, encoded};
use crate::time::Time;
use crate::timers::Backoff;
use crate::wire::message::Suspect;

/// The average number of members that check a suspect themselves. More than two are needed, because some of
/// them check with a delay.
pub const MEAN_CHECKERS: usize = 5;

/// The number of other members whose connections the suspect's host must have refused as well.
pub const REQUIRED_WITNESSES: usize = 2;

/// The number of controls with the addresses nearest to the suspect's. Controls are other members that this
/// node pings to find out whether the network works.
const NEAREST_CONTROLS: usize = 2;
/// The number of random controls. If half of the cluster is behind a partition, some of these are most likely
/// on the other side.
const RANDOM_CONTROLS: usize = 6;

/// At most this number of members may refuse at the same time, or 1/`MEMBERS_PER_REFUSAL` of the members in a larger
/// cluster. If more members refuse, the network is the likely cause.
const MAX_SIMULTANEOUS_REFUSALS: usize = 2;
const MEMBERS_PER_REFUSAL: usize = 10;

/// How often this node repeats its random decision whether to check a suspect, while there are too few
/// witnesses. Each draw has twice the chance of the last one.
const MAX_REDRAWS: u32 = 3;

/// The pause between two checks grows to this multiple of the profile's `evidence_pause`.
const MAX_CHECK_PAUSE_MULT: u32 = 16;

/// All suspicions, with the evidence about each suspect.
///
/// The methods that handle evidence return true if the evidence is enough. The caller must then declare the
/// member failed.
#[derive(Debug, Default)]
pub struct Suspects {
    open: BTreeMap<NodeId, Suspicion>,
    /// Estimates how many members check suspects themselves.
    pub checkers: CheckerEstimate,
}

impl Suspects {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub fn len(&self) -> usize {
        self.open.len()
    }

    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.open.keys().copied()
    }

    pub fn get(&self, id: NodeId) -> Option<&Suspicion> {
        self.open.get(&id)
    }

    pub fn get_mut(&mut self, id: NodeId) -> Option<&mut Suspicion> {
        self.open.get_mut(&id)
    }

    /// Adds the suspicion of a member.
    pub fn insert(&mut self, id: NodeId, suspicion: Suspicion) {
        self.open.insert(id, suspicion);
    }

    /// Removes a suspicion. Call this when it was refuted, or when the member is declared failed.
    pub fn remove(&mut self, id: NodeId) {
        self.open.remove(&id);
    }

    #[cfg(test)]
    pub fn deadlines(&self) -> Vec<Time> {
        self.open.values().map(Suspicion::deadline).collect()
    }

    fn evidence(&mut self, id: NodeId) -> Option<&mut Evidence> {
        self.open.get_mut(&id).map(|suspicion| &mut suspicion.evidence)
    }

    /// Applies `change` to each suspicion, and moves its timer to the new deadline.
    pub fn postpone(&mut self, cx: &mut Context<'_>, change: impl Fn(&mut Suspicion)) {
        for (&id, suspicion) in &mut self.open {
            change(suspicion);
            cx.timers
                .set(suspicion.deadline().max(cx.now), Timer::Suspicion(id));
        }
    }

    /// Handles a suspect message about a current suspect. If it reports a refused connection, its sender
    /// becomes a witness. `was_broadcast` is true if this node has gossiped the message already.
    pub fn handle_accusation(
        &mut self,
        cx: &mut Context<'_>,
        view: &mut View,
        id: NodeId,
        suspect: &Suspect<'_>,
        was_broadcast: bool,
    ) -> bool {
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        if suspect.refused && evidence.add_witness(suspect.from) {
            if !was_broadcast {
                view.broadcast_suspect(id, suspect);
            }
            if evidence.has_refused_this_node() {
                // The queue keeps only the newest message about a member, so gossip could lose a witness.
                // That is why the witnesses also tell each other directly.
                send_refusal(cx, &view.members, id, suspect.from);
            }
        }
        self.check_at_random(cx, &mut view.members, id);
        self.evaluate(cx, &view.members, id)
    }

    /// Checks a member that a peer's push/pull lists as dead. For this node, such an entry is only a
    /// suspicion.
    ///
    /// This node may have missed the dead message. If the member's host refuses the connection, this node
    /// reports that in a suspect message, and a peer that knows of the failure resends the dead message
    /// ([`resend_dead_message`]). If there are many suspects, a partition has probably just healed. Then most of
    /// them are alive, and this node checks none.
    pub fn verify_reported_death(&mut self, cx: &mut Context<'_>, view: &mut View, name: &str) {
        if !cx.refusals_are_evidence() || self.open.len() > MAX_SIMULTANEOUS_REFUSALS {
            return;
        }
        let Some(id) = view.members.find(name) else {
            return;
        };
        match self.evidence(id) {
            // This node has reported a refusal already, but no peer knew of the death then. So it reports the
            // refusal again.
            Some(evidence) if evidence.has_refused_this_node() => self.broadcast_refusal(cx, view, id),
            Some(evidence) if evidence.check.is_none() => self.start_check(cx, &view.members, id),
            _ => {}
        }
    }

    /// Decides at random whether this node checks a suspect. On average, [`MEAN_CHECKERS`] members do.
    fn check_at_random(&mut self, cx: &mut Context<'_>, members: &mut Members, id: NodeId) {
        let profile = &cx.config.profile;
        let wanted_checkers = profile.evidence_looks;
        let pause = profile.evidence_pause;
        let suspects = self.open.len();
        let Some(evidence) = self.open.get_mut(&id).map(|suspicion| &mut suspicion.evidence) else {
            return;
        };

        let known = evidence.witnesses.len();
        let is_first = evidence.draws == 0;
        let is_next =
            evidence.due.is_none() && evidence.draws <= MAX_REDRAWS && (1..MAX_WITNESSES).contains(&known);
        if evidence.checks > 0 || evidence.has_refused_this_node() || !(is_first || is_next) {
            return;
        }

        let [behind, before] = members.ring_from(members.me());
        let others = (behind.len() + before.len()).saturating_sub(suspects);
        let checkers = self.checkers.estimated_count(others).max(1);
        let chance = wanted_checkers as f64 * f64::from(1 << evidence.draws) / checkers as f64;
        evidence.draws += 1;
        if cx.rng.random::<f64>() < chance {
            self.start_check(cx, members, id);
            return;
        }

        let due = cx.now + pause / 2;
        evidence.due = Some(due);
        cx.timers.set(due, Timer::Evidence(id));
    }

    /// Checks a suspect: pings it by datagram and over a stream.
    fn start_check(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let Some(record) = members.get(id) else { return };
        let facts = &record.facts;
        if !facts.takes_stream_pings() || cx.config.profile.disable_tcp_pings {
            return;
        }

        let late = cx.ack_timeout(facts);
        let seq_no = cx.pending_requests.open(Purpose::Suspect(id));
        let Some(evidence) = self.evidence(id) else { return };
        evidence.checks += 1;
        evidence.due = None;
        evidence.check = Some(Check {
            seq_no,
            ack_deadline: cx.now + late,
            refused: None,
        });

        cx.ping_suspect(facts, record.incarnation, seq_no);
        let timeout = cx.config.profile.evidence_pause * 2;
        cx.ping_over_stream(facts.socket(), &facts.name, seq_no, timeout);
    }

    /// Handles the result of the TCP ping with which this node has checked a suspect.
    pub fn handle_check_result(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        seq_no: u32,
        answer: &StreamPingResult,
    ) {
        let Some(evidence) = self.evidence(id) else { return };
        let Some(check) = evidence.check.as_mut().filter(|check| check.seq_no == seq_no) else {
            return;
        };

        match answer {
            StreamPingResult::Failed(failure) if failure.cause == Cause::Refused => {
                check.refused = Some(cx.now);
                let due = check.ack_deadline.max(cx.now);
                evidence.due = Some(due);
                cx.timers.set(due, Timer::Evidence(id));
            }
            StreamPingResult::Ack => self.note_life(id),
            // Any other result is not a refusal. The suspect then gets as much time as with Serf.
            _ => {
                evidence.check = None;
                evidence.refused = None;
            }
        }
    }

    /// Handles a direct or indirect ack from a suspect. It clears the evidence if it answers a pending ping.
    pub fn handle_ack(&mut self, id: NodeId, seq_no: u32) {
        let suspicion = self.open.get_mut(&id);
        let awaits_ack = |suspicion: &&mut Suspicion| {
            let fast = suspicion.fast.as_ref();
            suspicion.evidence.awaits_ack(seq_no) || fast.is_some_and(|fast| fast.asks(seq_no))
        };
        if let Some(suspicion) = suspicion.filter(awaits_ack) {
            suspicion.note_life();
        }
    }

    fn note_life(&mut self, id: NodeId) {
        if let Some(suspicion) = self.get_mut(id) {
            suspicion.note_life();
        }
    }

    /// A suspect in this node's site that this node has not probed since the suspicion began.
    pub fn unprobed_suspect_in_site(&self) -> Option<NodeId> {
        let needs_probe = |suspicion: &Suspicion| suspicion.fast.as_ref().is_some_and(FastTime::needs_probe);
        let mut open = self.open.iter();
        open.find_map(|(&id, suspicion)| needs_probe(suspicion).then_some(id))
    }

    /// Clears the evidence against the member `name`, which has just pinged this node. Its process is alive,
    /// so any refused connections came from another host.
    pub fn note_life_of(&mut self, members: &Members, name: &str) {
        if !self.open.is_empty()
            && let Some(id) = members.find(name)
        {
            self.note_life(id);
        }
    }

    /// Takes the next step in gathering evidence about a suspect. Called when the timer for that fires.
    pub fn tick(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId) -> bool {
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        if evidence.due.is_none_or(|due| cx.now < due) {
            return false;
        }
        evidence.due = None;
        if let Some(at) = evidence.check.take().and_then(|check| check.refused) {
            return self.note_refusal(cx, view, id, at);
        }
        if evidence.has_refused_this_node() {
            self.start_check(cx, &view.members, id);
            self.ping_controls(cx, &view.members, id);
        } else {
            self.check_at_random(cx, &mut view.members, id);
        }
        false
    }

    /// Records that a suspect's host has refused a connection at the time `at`, and plans the next check.
    /// Call this only if the suspect has shown no sign of life since.
    pub fn note_refusal(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId, at: Time) -> bool {
        let profile = &cx.config.profile;
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        let is_first = !evidence.has_refused_this_node();
        evidence.note_refusal(at);

        // A probe of the suspect may have been refused in the meantime, too. The next check is then planned
        // already.
        if is_first || evidence.due.is_none() {
            // While there are not enough witnesses, the pauses between checks grow.
            let max_pause = profile.evidence_pause.saturating_mul(MAX_CHECK_PAUSE_MULT);
            let pause = Backoff::new(profile.evidence_pause, max_pause).pause(evidence.checks / 2);
            let due = (at + pause).max(cx.now);
            evidence.due = Some(due);
            cx.timers.set(due, Timer::Evidence(id));
        }

        // At the first refusal, the failed probe may have requested indirect pings already.
        let needs_indirect_ping = if is_first {
            evidence.indirect.is_none()
        } else {
            evidence.witnesses.len() < profile.evidence_confirmations
        };
        if is_first {
            self.broadcast_refusal(cx, view, id);
        }
        if needs_indirect_ping {
            self.ping_indirectly(cx, view, id);
        }

        self.evaluate(cx, &view.members, id)
    }

    /// Broadcasts that the suspect's host has refused this node, and also sends that directly to the other
    /// witnesses.
    fn broadcast_refusal(&self, cx: &mut Context<'_>, view: &mut View, id: NodeId) {
        let Some(record) = view.members.get(id) else {
            return;
        };
        let facts = Arc::clone(&record.facts);
        let suspect = refusal(&cx.config.facts, &facts, record.incarnation);
        view.broadcast_suspect(id, &suspect);
        let witnesses = self.open.get(&id).map(|suspicion| &suspicion.evidence.witnesses);
        for witness in witnesses.into_iter().flatten() {
            send_refusal(cx, &view.members, id, witness);
        }
    }

    /// Asks some members to ping a suspect whose host has refused this node. This is not necessary if all
    /// members check suspects themselves.
    fn ping_indirectly(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId) {
        if self.checkers.all_seem_to_check() {
            return;
        }
        let Some(record) = view.members.get(id) else {
            return;
        };
        let facts = Arc::clone(&record.facts);

        // Answers to earlier indirect pings may still arrive, so their sequence number is used again.
        let indirect = self.evidence(id).and_then(|evidence| evidence.indirect.as_ref());
        let seq_no = indirect.map(|indirect| indirect.seq_no);
        let seq_no = seq_no.unwrap_or_else(|| cx.pending_requests.open(Purpose::Suspect(id)));
        let (peers, _) = view.send_indirect_pings(cx, id, &facts, seq_no);

        if let Some(evidence) = self.evidence(id) {
            let new = || IndirectProbe {
                seq_no,
                peers: Vec::new(),
            };
            evidence.indirect.get_or_insert_with(new).peers.extend(peers);
        }
    }

    /// Takes over the indirect pings of a probe whose TCP connection was refused, and counts the nacks that
    /// have arrived as witnesses.
    pub fn adopt_indirect_probe(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: NodeId,
        indirect: IndirectProbe,
        nacks: &[SocketAddr],
    ) -> bool {
        let seq_no = indirect.seq_no;
        if let Some(evidence) = self.evidence(id) {
            evidence.indirect = Some(indirect);
            cx.pending_requests.keep_for_suspect(seq_no, id);
        }
        nacks
            .iter()
            .any(|&from| self.handle_nack(cx, members, id, from, seq_no))
    }

    /// Handles a nack: a member that was asked to ping a suspect got no answer either.
    pub fn handle_nack(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: NodeId,
        from: SocketAddr,
        seq_no: u32,
    ) -> bool {
        let evidence = self.evidence(id);
        evidence.is_some_and(|evidence| evidence.handle_nack(from, seq_no)) && self.evaluate(cx, members, id)
    }

    /// Pings a control group: the members whose addresses are closest to the suspect's, and some random ones. Other
    /// suspects are included: if they do not answer either, the path to all of them may be broken.
    fn ping_controls(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        // No verdict is possible then, and the pings would flood a gateway that all these members share.
        if self.are_too_many_refusing(members) {
            if let Some(evidence) = self.evidence(id) {
                evidence.controls.outstanding = None;
            }
            return;
        }

        let Some(record) = members.get(id) else { return };
        let suspect = &record.facts;
        let me = members.me();

        let mut others: Vec<Arc<Facts>> = members
            .live()
            .filter(|record| !cx.is_me(&record.facts.name) && record.facts.name != suspect.name)
            .map(|record| Arc::clone(&record.facts))
            .collect();
        others.sort_by_cached_key(|facts| {
            (
                address_distance(facts.socket(), suspect.socket()),
                Arc::clone(&facts.name),
            )
        });
        others.truncate(NEAREST_CONTROLS);
        others.extend(members.pick(cx.rng, RANDOM_CONTROLS, |other, record| {
            // Suspects are included: in a partition, they are the members on the other side.
            other != me && other != id && !record.state.is_gone()
        }));

        let Some(evidence) = self.evidence(id) else { return };
        let round = evidence.controls.round + 1;
        evidence.controls = ControlPings {
            round,
            outstanding: Some(others.len()),
        };

        for facts in others {
            let seq_no = cx.pending_requests.open(Purpose::Control(id, round));
            let timeout = cx.config.profile.evidence_pause;
            cx.ping_over_stream(facts.socket(), &facts.name, seq_no, timeout);
        }
    }

    /// Handles the result of the TCP ping of a control. A control whose process is frozen counts as reached,
    /// because its kernel has accepted the connection.
    pub fn handle_control_result(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: NodeId,
        round: u32,
        answer: &StreamPingResult,
    ) -> bool {
        let evidence = self.evidence(id);
        let Some(evidence) = evidence.filter(|evidence| evidence.controls.round == round) else {
            return false;
        };
        let outstanding = &mut evidence.controls.outstanding;
        let is_reached = !matches!(answer, StreamPingResult::Failed(failure) if failure.reached_nobody());
        *outstanding = if is_reached {
            outstanding.map(|count| count.saturating_sub(1))
        } else {
            None
        };
        self.evaluate(cx, members, id)
    }

    /// Decides whether the evidence against a suspect is enough. If the evidence is out of date, the suspect
    /// is checked again.
    fn evaluate(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) -> bool {
        let profile = &cx.config.profile;
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        let Some(Refusals { first, last }) = evidence.refused else {
            return false;
        };
        let is_refused_twice = last.since(first) >= profile.evidence_pause;
        if !is_refused_twice || evidence.controls.outstanding != Some(0) || evidence.check.is_some() {
            return false;
        }

        let Some(record) = members.get(id) else {
            return false;
        };
        let is_alive = |name: &str| {
            let member = members.by_name(name);
            member.is_some_and(|member| member.state == State::Alive)
        };
        let others = members.live();
        // This node and the suspect cannot be witnesses.
        let wanted = others.skip(2).take(profile.evidence_confirmations).count();
        let witnesses = evidence.witnesses.iter();
        let witnesses = witnesses.filter(|witness| is_alive(witness)).count();
        if witnesses < wanted {
            return false;
        }

        let name = &record.facts.name;
        if self.are_too_many_refusing(members) {
            debug!(target: "memberlist", "{name} refuses connections, but so do many other members; not marking it \
                as failed yet");
            return false;
        }
        // A refusal is recorded only after the wait for the suspect's ack, so it is that old at once. The controls can
        // take longer still: the ping to a distant one needs two round trips.
        if cx.now.since(last) >= cx.ack_timeout(&record.facts) + profile.evidence_pause {
            self.start_check(cx, members, id);
            self.ping_controls(cx, members, id);
            return false;
        }

        info!(target: "memberlist", "Marking {name} as failed, its host refuses connections ({witnesses} peer \
            confirmations)");
        true
    }

    /// Returns true if so many members refuse connections that the network is the likely cause.
    fn are_too_many_refusing(&self, members: &Members) -> bool {
        let refusing = self
            .open
            .values()
            .filter(|suspicion| suspicion.evidence.is_refused());
        refusing.count() > MAX_SIMULTANEOUS_REFUSALS.max(members.len() / MEMBERS_PER_REFUSAL)
    }

    /// Returns true if the hosts of several members refuse connections from this node. Then this node is not isolated,
    /// even if it receives no messages.
    pub fn is_refused_by_several(&self) -> bool {
        let all = self.open.values();
        let mut refusing = all.filter(|suspicion| suspicion.evidence.has_refused_this_node());
        refusing.nth(1).is_some()
    }
}

/// Builds the suspect message by which this node reports that a member's host has refused a connection.
fn refusal<'a>(own: &'a Facts, facts: &'a Facts, incarnation: u32) -> Suspect<'a> {
    Suspect {
        refused: true,
        ..own.suspect(&facts.name, incarnation)
    }
}

/// Tells another witness that the suspect's host has refused this node, too.
fn send_refusal(cx: &mut Context<'_>, members: &Members, id: NodeId, witness: &str) {
    if let (Some(record), Some(witness)) = (members.get(id), members.by_name(witness)) {
        let suspect = refusal(&cx.config.facts, &record.facts, record.incarnation);
        let plain = encoded(|out| suspect.encode(out));
        cx.send(&witness.facts, plain);
    }
}

/// Repeats a refutation to a member that has missed it, if this node lists the suspect as alive with a higher
/// incarnation. The suspect may be this node.
///
/// Otherwise the accuser would wait in vain for a refutation. Only the accuser itself gets this answer,
/// because other members may only be passing on an old message.
pub fn resend_refutation(cx: &mut Context<'_>, members: &Members, source: SocketAddr, suspect: &Suspect<'_>) {
    if let Some(record) = members.by_name(suspect.node)
        && record.state == State::Alive
        && record.incarnation > suspect.incarnation
        && let Some(accuser) = direct_accuser(members, source, suspect.from)
    {
        let plain = encoded(|out| record.facts.alive(record.incarnation).encode(out));
        cx.send(&accuser.facts, plain);
    }
}

/// Resends the dead message to a peer that reports a refused connection for a member that is already dead.
///
/// The other members do not suspect the dead member any more, so they confirm nothing. Without this answer,
/// the peer would wait as long as for a silent host.
pub fn resend_dead_message(
    cx: &mut Context<'_>,
    members: &Members,
    source: SocketAddr,
    suspect: &Suspect<'_>,
) {
    if !suspect.refused {
        return;
    }
    let known = members.by_name(suspect.node);
    let is_dead = |record: &&Record| record.state == State::Dead && record.incarnation >= suspect.incarnation;
    if let Some(record) = known.filter(is_dead)
        && let Some(accuser) = direct_accuser(members, source, suspect.from)
    {
        let dead = cx.config.facts.dead(suspect.node, record.incarnation);
        let plain = encoded(|out| dead.encode(out));
        cx.send(&accuser.facts, plain);
    }
}

/// The accuser, if the accusation comes from its own address and not through another member's gossip.
pub fn direct_accuser<'a>(members: &'a Members, source: SocketAddr, name: &str) -> Option<&'a Record> {
    members
        .by_name(name)
        .filter(|accuser| accuser.facts.socket() == source)
}

/// The XOR distance between two addresses, which is small if they share a long prefix.
fn address_distance(a: SocketAddr, b: SocketAddr) -> (u128, u16) {
    let bits = |addr: SocketAddr| match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    (bits(a) ^ bits(b), a.port() ^ b.port())
}

#[cfg(test)]
mod tests;
