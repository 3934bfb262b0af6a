//! Evidence that the process of a suspect has ended: its host refuses connections (docs/internals/membership.md#refused-connections-as-evidence).
//!
//! Silence may have many reasons, so a silent member gets as much time as with Serf. A refused connection has few
//! reasons: the operating system of the member's host answers, but no process listens there. So when members hear of a
//! suspicion, some of them, chosen at random, connect to the suspect themselves. If the connection is refused, the
//! member accuses the suspect, too, and marks the accusation as a refusal.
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
//! - a neighbour of the suspect that cannot be reached either: then a device on the path may be the one that
//!   refuses

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::RngExt;
use tracing::{debug, info};

use crate::bounds::MAX_WITNESSES;
use crate::swim::failure::Cause;
use crate::swim::members::{Facts, Members, NodeId, Record, State};
use crate::swim::questions::{Purpose, StreamPingResult};
use crate::swim::sites::fast_time::FastTime;
use crate::swim::suspects::observers::Observers;
use crate::swim::suspects::suspicion::{Asked, Evidence, Neighbours, Recheck, Suspicion};
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, encoded};
use crate::time::Time;
use crate::timers::Backoff;
use crate::wire::message::{Dead, Suspect};

/// The average number of members that check a suspect themselves. More than two are needed, because some of
/// them check later.
pub const LOOKS: usize = 5;

/// The number of other members that must have been refused as well.
pub const CONFIRMATIONS: usize = 2;

/// The members that this node pings to find out whether the network works: those with the addresses nearest
/// to the suspect's, and random ones. If half of the cluster is cut off, some of the random ones are most
/// likely on the other side.
const NEIGHBOURS: usize = 2;
const STRANGERS: usize = 6;

/// At most this number of members may refuse at the same time, or 1/`CROWD_SHARE` of the members in a larger
/// cluster. If more members refuse, the network is the likely cause.
const CROWD: usize = 2;
const CROWD_SHARE: usize = 10;

/// The number of further draws by which this node decides whether to check a suspect, while there are too few
/// witnesses. Each draw has twice the chance of the last one.
const DRAWS: u32 = 3;

/// All suspicions, with the evidence about each suspect.
///
/// The methods that handle evidence return true if the evidence is enough. The caller must then declare the
/// member failed.
#[derive(Debug, Default)]
pub struct Suspects {
    open: BTreeMap<NodeId, Suspicion>,
    /// Estimates how many members check suspects themselves.
    pub observers: Observers,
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

    /// Adds a suspicion. Call this when a suspicion begins.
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

    /// Changes each suspicion, and sets its timer to the new deadline.
    pub fn postpone(&mut self, cx: &mut Context<'_>, change: impl Fn(&mut Suspicion)) {
        for (&id, suspicion) in &mut self.open {
            change(suspicion);
            cx.timers
                .set(suspicion.deadline().max(cx.now), Timer::Suspicion(id));
        }
    }

    /// Handles an accusation against a suspect in its current incarnation. The accusation may report a refusal.
    /// `passed_on` is true if the accusation was broadcast already.
    pub fn hear(
        &mut self,
        cx: &mut Context<'_>,
        view: &mut View,
        id: NodeId,
        suspect: &Suspect<'_>,
        passed_on: bool,
    ) -> bool {
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        if suspect.refused && evidence.add_witness(suspect.from) {
            if !passed_on {
                view.broadcast_suspect(id, suspect);
            }
            if evidence.is_first_hand() {
                // The queue keeps only the newest message about a member, so gossip could lose a witness.
                // That is why the witnesses also tell each other directly.
                testify_to(cx, &view.members, id, suspect.from);
            }
        }
        self.draw(cx, &mut view.members, id);
        self.weigh(cx, &view.members, id)
    }

    /// Call this when a peer lists a member as failed in a push/pull. For this node, that is only a
    /// suspicion.
    ///
    /// This node may have missed the death, so it checks the member itself. If the member's host refuses the
    /// connection, this node says so in an accusation, and a peer that knows of the death repeats it
    /// ([`repeat_death`]). If there are many suspects, a partition has probably just healed. Then most of
    /// them are alive, and this node checks none.
    pub fn check_death(&mut self, cx: &mut Context<'_>, view: &mut View, name: &str) {
        if !cx.uses_refusals() || self.open.len() > CROWD {
            return;
        }
        let Some(id) = view.members.find(name) else {
            return;
        };
        match self.evidence(id) {
            // This node has reported a refusal already, but no peer knew of the death then. So it reports the
            // refusal again.
            Some(evidence) if evidence.is_first_hand() => self.testify(cx, view, id),
            Some(evidence) if evidence.look.is_none() => self.recheck(cx, &view.members, id),
            _ => {}
        }
    }

    /// Decides by chance whether this node checks a suspect. On average, [`LOOKS`] members do.
    fn draw(&mut self, cx: &mut Context<'_>, members: &mut Members, id: NodeId) {
        let profile = &cx.config.profile;
        let (looks, pause) = (profile.evidence_looks, profile.evidence_pause);
        let suspects = self.open.len();
        let Some(evidence) = self.open.get_mut(&id).map(|suspicion| &mut suspicion.evidence) else {
            return;
        };
        let known = evidence.witnesses.len();
        let is_first = evidence.draws == 0;
        let is_next =
            evidence.due.is_none() && evidence.draws <= DRAWS && (1..MAX_WITNESSES).contains(&known);
        if evidence.looks > 0 || evidence.is_first_hand() || !(is_first || is_next) {
            return;
        }
        let [behind, before] = members.ring_from(members.me());
        let others = (behind.len() + before.len()).saturating_sub(suspects);
        let observers = self.observers.among(others).max(1);
        let chance = looks as f64 * f64::from(1 << evidence.draws) / observers as f64;
        evidence.draws += 1;
        if cx.rng.random::<f64>() < chance {
            return self.recheck(cx, members, id);
        }
        let again = cx.now + pause / 2;
        evidence.due = Some(again);
        cx.timers.set(again, Timer::Evidence(id));
    }

    /// Checks a suspect: pings it by datagram and over a stream.
    fn recheck(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let Some(record) = members.get(id) else { return };
        let facts = &record.facts;
        if !facts.takes_stream_pings() || cx.config.profile.disable_tcp_pings {
            return;
        }
        let late = cx.ack_timeout(facts);
        let seq_no = cx.questions.open(Purpose::Suspect(id));
        let Some(evidence) = self.evidence(id) else { return };
        evidence.looks += 1;
        evidence.due = None;
        evidence.look = Some(Recheck {
            seq_no,
            patient_until: cx.now + late,
            refused: None,
        });
        cx.ping_suspect(facts, record.incarnation, seq_no);
        let timeout = cx.config.profile.evidence_pause * 2;
        cx.ping_over_stream(facts.socket(), &facts.name, seq_no, timeout);
    }

    /// Called when the stream of a check has ended.
    pub fn recheck_ended(
        &mut self,
        cx: &mut Context<'_>,
        id: NodeId,
        seq_no: u32,
        answer: &StreamPingResult,
    ) {
        let Some(evidence) = self.evidence(id) else { return };
        let Some(look) = evidence.look.as_mut().filter(|look| look.seq_no == seq_no) else {
            return;
        };
        match answer {
            StreamPingResult::Failed(failure) if failure.cause == Cause::Refused => {
                look.refused = Some(cx.now);
                let due = look.patient_until.max(cx.now);
                evidence.due = Some(due);
                cx.timers.set(due, Timer::Evidence(id));
            }
            StreamPingResult::Ack => self.note_life(id),
            // Any other result is not a refusal. The suspect then gets as much time as with Serf.
            _ => {
                evidence.look = None;
                evidence.refused = None;
            }
        }
    }

    /// Called when a suspect has answered this node, or a member that was asked to ping it.
    pub fn recheck_answered(&mut self, id: NodeId, seq_no: u32) {
        let suspicion = self.open.get_mut(&id);
        let asks = |suspicion: &&mut Suspicion| {
            let fast = suspicion.fast.as_ref();
            suspicion.evidence.asks(seq_no) || fast.is_some_and(|fast| fast.asks(seq_no))
        };
        suspicion.filter(asks).into_iter().for_each(Suspicion::note_life);
    }

    fn note_life(&mut self, id: NodeId) {
        self.get_mut(id).into_iter().for_each(Suspicion::note_life);
    }

    /// An accused neighbour that this node has not probed since the accusation.
    pub fn accused_neighbour(&self) -> Option<NodeId> {
        let needs_probe = |suspicion: &Suspicion| suspicion.fast.as_ref().is_some_and(FastTime::needs_probe);
        let mut open = self.open.iter();
        open.find_map(|(&id, suspicion)| needs_probe(suspicion).then_some(id))
    }

    /// Call this when a node with this name has pinged this node. If the name is that of a suspect, its
    /// process is alive, and the refusals came from another host.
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
        if let Some(at) = evidence.look.take().and_then(|look| look.refused) {
            return self.note_refusal(cx, view, id, at);
        }
        if evidence.is_first_hand() {
            self.recheck(cx, &view.members, id);
            self.ask_neighbours(cx, &view.members, id);
        } else {
            self.draw(cx, &mut view.members, id);
        }
        false
    }

    /// Notes that a suspect's host has refused this node at the time `at`. Call this only if the suspect has
    /// shown no sign of life since.
    pub fn note_refusal(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId, at: Time) -> bool {
        let profile = &cx.config.profile;
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        let is_first = !evidence.is_first_hand();
        evidence.note_refusal(at);
        // A probe of the suspect may have been refused in the meantime, too. The next check is then planned
        // already.
        if is_first || evidence.due.is_none() {
            // While there are not enough witnesses, the pauses between checks grow.
            let pause = Backoff::new(profile.evidence_pause, profile.evidence_pause.saturating_mul(16))
                .pause(evidence.looks / 2);
            let again = (at + pause).max(cx.now);
            evidence.due = Some(again);
            cx.timers.set(again, Timer::Evidence(id));
        }
        // At the first refusal, the probe of the suspect may have asked other members already.
        let asks = match is_first {
            true => evidence.asked.is_none(),
            false => evidence.witnesses.len() < profile.evidence_confirmations,
        };
        if is_first {
            self.testify(cx, view, id);
        }
        if asks {
            self.ask_others(cx, view, id);
        }
        self.weigh(cx, &view.members, id)
    }

    /// Broadcasts that this node was refused, and tells the other witnesses directly.
    fn testify(&self, cx: &mut Context<'_>, view: &mut View, id: NodeId) {
        let Some(record) = view.members.get(id) else {
            return;
        };
        let facts = Arc::clone(&record.facts);
        let suspect = refusal(&cx.config.facts, &facts, record.incarnation);
        view.broadcast_suspect(id, &suspect);
        let witnesses = self.open.get(&id).map(|suspicion| &suspicion.evidence.witnesses);
        for witness in witnesses.into_iter().flatten() {
            testify_to(cx, &view.members, id, witness);
        }
    }

    /// Asks some members to ping a suspect whose host has refused this node. This is not necessary if all
    /// members check suspects themselves.
    fn ask_others(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId) {
        let Some(record) = view.members.get(id).filter(|_| !self.observers.are_all()) else {
            return;
        };
        let facts = Arc::clone(&record.facts);
        // Answers to earlier indirect pings may still arrive, so their sequence number is used again.
        let asked = self.evidence(id).and_then(|evidence| evidence.asked.as_ref());
        let seq_no = asked.map(|asked| asked.seq_no);
        let seq_no = seq_no.unwrap_or_else(|| cx.questions.open(Purpose::Suspect(id)));
        let (peers, _) = view.ask_relays(cx, id, &facts, seq_no);
        if let Some(evidence) = self.evidence(id) {
            let new = || Asked {
                seq_no,
                peers: Vec::new(),
            };
            evidence.asked.get_or_insert_with(new).peers.extend(peers);
        }
    }

    /// Notes which members the probe of a suspect has asked, and counts the nacks that have arrived. Call
    /// this when a probe ends with a refusal.
    pub fn keep_asked(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: NodeId,
        asked: Asked,
        nacks: &[SocketAddr],
    ) -> bool {
        let seq_no = asked.seq_no;
        if let Some(evidence) = self.evidence(id) {
            evidence.asked = Some(asked);
            cx.questions.keep_for_suspect(seq_no, id);
        }
        nacks
            .iter()
            .any(|&from| self.hear_nack(cx, members, id, from, seq_no))
    }

    /// Handles a nack: a member that was asked to ping a suspect got no answer either.
    pub fn hear_nack(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: NodeId,
        from: SocketAddr,
        seq_no: u32,
    ) -> bool {
        let evidence = self.evidence(id);
        evidence.is_some_and(|evidence| evidence.hear_nack(from, seq_no)) && self.weigh(cx, members, id)
    }

    /// Checks whether the members nearest to a suspect, and some random ones, can be reached. Neighbours that
    /// are suspects themselves are included: if they do not answer either, the path to all of them may be
    /// broken.
    fn ask_neighbours(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let Some(record) = members.get(id) else { return };
        let (suspect, me) = (&record.facts, members.me());
        let mut others: Vec<Arc<Facts>> = members
            .iter()
            .filter(|record| {
                let name = &record.facts.name;
                !record.state.is_gone() && !cx.is_me(name) && *name != suspect.name
            })
            .map(|record| Arc::clone(&record.facts))
            .collect();
        others.sort_by_cached_key(|facts| (apart(facts.socket(), suspect.socket()), Arc::clone(&facts.name)));
        others.truncate(NEIGHBOURS);
        others.extend(members.pick(cx.rng, STRANGERS, |other, record| {
            // Suspects are included: behind a cut link, they are the members on the other side.
            other != me && other != id && !record.state.is_gone()
        }));
        let Some(evidence) = self.evidence(id) else { return };
        let round = evidence.neighbours.round + 1;
        evidence.neighbours = Neighbours {
            round,
            left: Some(others.len()),
        };
        for facts in others {
            let seq_no = cx.questions.open(Purpose::Neighbour(id, round));
            let timeout = cx.config.profile.evidence_pause;
            cx.ping_over_stream(facts.socket(), &facts.name, seq_no, timeout);
        }
    }

    /// Called when the stream to a neighbour of a suspect has ended. A neighbour whose process is frozen
    /// counts as reached, because its system has accepted the connection.
    pub fn neighbour_ended(
        &mut self,
        cx: &mut Context<'_>,
        members: &Members,
        id: NodeId,
        round: u32,
        answer: &StreamPingResult,
    ) -> bool {
        let evidence = self.evidence(id);
        let Some(evidence) = evidence.filter(|evidence| evidence.neighbours.round == round) else {
            return false;
        };
        let left = &mut evidence.neighbours.left;
        let is_reached = !matches!(answer, StreamPingResult::Failed(failure) if failure.reached_nobody());
        *left = left.filter(|_| is_reached).map(|left| left.saturating_sub(1));
        self.weigh(cx, members, id)
    }

    /// Decides whether the evidence against a suspect is enough. If the evidence is out of date, the suspect
    /// is checked again.
    fn weigh(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) -> bool {
        let profile = &cx.config.profile;
        let Some(evidence) = self.evidence(id) else {
            return false;
        };
        let Some((first, last)) = evidence.refused else {
            return false;
        };
        let twice = last.since(first) >= profile.evidence_pause;
        if !twice || evidence.neighbours.left != Some(0) || evidence.look.is_some() {
            return false;
        }
        let Some(record) = members.get(id) else {
            return false;
        };
        let present = |name: &str| {
            let member = members.by_name(name);
            member.is_some_and(|member| member.state == State::Alive)
        };
        let others = members.iter().filter(|member| !member.state.is_gone());
        // This node and the suspect cannot be witnesses.
        let wanted = others.skip(2).take(profile.evidence_confirmations).count();
        let witnesses = evidence.witnesses.iter();
        let witnesses = witnesses.filter(|witness| present(witness)).count();
        if witnesses < wanted {
            return false;
        }
        let name = &record.facts.name;
        let refusing = self
            .open
            .values()
            .filter(|suspicion| suspicion.evidence.is_refused());
        if refusing.count() > CROWD.max(members.len() / CROWD_SHARE) {
            debug!(target: "memberlist", "{name} refuses connections, but so do many other members; not marking it \
                as failed yet");
            return false;
        }
        if cx.now.since(last) >= profile.evidence_pause / 2 {
            self.recheck(cx, members, id);
            self.ask_neighbours(cx, members, id);
            return false;
        }
        info!(target: "memberlist", "Marking {name} as failed, its host refuses connections ({witnesses} peer \
            confirmations)");
        true
    }

    /// Returns true if the hosts of several members refuse connections from this node. Then this node is not isolated,
    /// even if it receives no messages.
    pub fn is_refused_by_several(&self) -> bool {
        let all = self.open.values();
        let mut refusing = all.filter(|suspicion| suspicion.evidence.is_first_hand());
        refusing.nth(1).is_some()
    }
}

/// The accusation by which this node reports that a member's host has refused it.
fn refusal<'a>(own: &'a Facts, facts: &'a Facts, incarnation: u32) -> Suspect<'a> {
    Suspect {
        from: &own.name,
        incarnation,
        node: &facts.name,
        refused: true,
    }
}

/// Tells another witness that the suspect's host has refused this node, too.
fn testify_to(cx: &mut Context<'_>, members: &Members, id: NodeId, witness: &str) {
    if let (Some(record), Some(witness)) = (members.get(id), members.by_name(witness)) {
        let suspect = refusal(&cx.config.facts, &record.facts, record.incarnation);
        let plain = encoded(|out| suspect.encode(out));
        cx.send(&witness.facts, plain);
    }
}

/// Repeats a refutation to a member that has missed it. Call this when this node is accused in an old
/// incarnation.
///
/// Otherwise the accuser would wait in vain for a refutation. Only the accuser itself gets this answer,
/// because other members may only be passing on an old message.
pub fn repeat_refutation(cx: &mut Context<'_>, members: &Members, source: SocketAddr, accuser: &str) {
    if let Some(me) = members.own() {
        let plain = encoded(|out| me.facts.alive(me.incarnation).encode(out));
        tell_accuser(cx, members, source, accuser, plain);
    }
}

/// Repeats a death to a member that has missed it. Call this when a peer accuses a member that has failed,
/// and reports a refusal.
///
/// The other members do not suspect the dead member any more, so they confirm nothing. Without this answer,
/// the peer would wait as long as for a silent host.
pub fn repeat_death(cx: &mut Context<'_>, members: &Members, source: SocketAddr, suspect: &Suspect<'_>) {
    let known = members.by_name(suspect.node).filter(|_| suspect.refused);
    let is_dead = |record: &&Record| record.state == State::Dead && record.incarnation >= suspect.incarnation;
    if let Some(record) = known.filter(is_dead) {
        let dead = Dead {
            incarnation: record.incarnation,
            node: suspect.node,
            from: &cx.config.facts.name,
        };
        let plain = encoded(|out| dead.encode(out));
        tell_accuser(cx, members, source, suspect.from, plain);
    }
}

/// Sends `plain` to the accuser, if the accusation comes from the accuser itself.
fn tell_accuser(cx: &mut Context<'_>, members: &Members, source: SocketAddr, accuser: &str, plain: Vec<u8>) {
    let accuser = members.by_name(accuser).map(|record| &record.facts);
    if let Some(accuser) = accuser.filter(|accuser| accuser.socket() == source) {
        cx.send(accuser, plain);
    }
}

/// The distance between two addresses. Addresses that begin with the same bits are near.
fn apart(a: SocketAddr, b: SocketAddr) -> (u128, u16) {
    let bits = |addr: SocketAddr| match addr.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    (bits(a) ^ bits(b), a.port() ^ b.port())
}

#[cfg(test)]
mod tests;
