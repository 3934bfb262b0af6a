//! Decides disputes over addresses: a message claims that a known member is at another address. This node
//! pings one of the two addresses before it decides.
//!
//! memberlist treats every such claim as a conflict. So a host that comes back at a new address is kept out for as
//! long as its old record exists, and its agent may even have to exit. Fyrd first checks whether there really are two
//! nodes:
//!
//! - If the claim is about another member, this node pings the listed address. If a node with the name
//!   answers there, the two nodes are in conflict. Otherwise the new address is accepted, provided that the
//!   incarnation is higher.
//! - If the claim is about this node's own name, this node pings the claimed address. If a node with the name
//!   answers there, the two nodes are in conflict. Otherwise this node refutes the claim.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use tracing::{error, info};

use crate::bounds::MAX_ADDRESS_DISPUTES;
use crate::swim::members::{Facts, Members, NodeId, Record, State};
use crate::swim::pending::Purpose;
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::swim::{Context, PeerError, encoded};
use crate::time::Time;

/// The number of pings in one dispute. On a lossy network, a single ping tells little.
const PINGS_PER_DISPUTE: u32 = 2;

/// How long a member's old address is remembered after it has changed. By then, push/pulls have updated all
/// members.
const MOVE_RETENTION: Duration = Duration::from_secs(120);

/// The average number of members that send a correction to the same peer. Corrections are sent if a peer
/// accuses a member in an old incarnation, or if two nodes have the same name.
const MEAN_CORRECTORS: f64 = 3.0;

/// The cooldown after a confirmed name conflict, in probe timeouts. In this time the name is not checked
/// again, although both nodes keep claiming it.
const COOLDOWN_TIMEOUTS: u32 = 10;

/// A running check of a message that puts a known member at another address.
#[derive(Debug)]
struct Dispute {
    /// The facts of the node in the newest claim.
    claimed: Facts,
    incarnation: u32,
    /// The facts of the node that is pinged: the listed facts of another member, or the claimed facts if the
    /// claim is about this node's own name.
    target: Facts,
    seq_no: u32,
    pings: u32,
    acked: bool,
}

/// A change of a member's listed address.
#[derive(Debug)]
struct Move {
    at: Time,
    old_addr: SocketAddr,
}

/// Finds out at which address a member is, when messages contradict each other.
#[derive(Debug, Default)]
pub struct AddressDisputes {
    open: BTreeMap<NodeId, Dispute>,
    /// The members that have moved, with the time of the move and the old address.
    moved: BTreeMap<NodeId, Move>,
    /// True if another node with this node's name has ever answered.
    has_rival: bool,
}

impl AddressDisputes {
    /// Handles a claim that contradicts the address of a listed node. Begins a dispute, unless a dispute
    /// about this name is open.
    pub fn claim(
        &mut self,
        cx: &mut Context<'_>,
        view: &mut View,
        id: NodeId,
        claimed: Facts,
        incarnation: u32,
    ) {
        let known = self.open.get_mut(&id);
        if let Some(dispute) = known.filter(|dispute| dispute.claimed.name == claimed.name) {
            if !dispute.acked && incarnation > dispute.incarnation {
                dispute.claimed = claimed;
                dispute.incarnation = incarnation;
            }
            return;
        }

        if self.open.len() >= MAX_ADDRESS_DISPUTES {
            cx.refuse(format_args!(
                "a new address for {}: {MAX_ADDRESS_DISPUTES} address changes are already being verified",
                claimed.name
            ));
            return;
        }
        let Some(record) = view.members.get(id) else {
            return;
        };
        // Ignore an old message with the old address, from a peer that has not learned of the change yet.
        let old_addr = self.old_addr(cx.now, id);
        if incarnation < record.incarnation && old_addr == Some(claimed.socket()) {
            return;
        }

        let target = if id == view.members.me() {
            claimed.clone()
        } else {
            (*record.facts).clone()
        };
        if cx.peer_errors.repeats.again(PeerError::Claim, &claimed.name) {
            info!(target: "memberlist", "{} is listed at {}:{}, but reported at {}:{}; probing {}",
                claimed.name, record.facts.addr, record.facts.port, claimed.addr, claimed.port, target.socket());
        }
        let seq_no = cx.pending_requests.open(Purpose::Address(id));
        if target.takes_stream_pings() && !cx.config.profile.disable_tcp_pings {
            // The stream must end a little earlier than the dispute, so that its result counts.
            let timeout = cx.config.profile.probe_timeout * 3 / 4;
            cx.ping_over_stream(target.socket(), &target.name, seq_no, timeout);
        }

        let dispute = Dispute {
            claimed,
            incarnation,
            target,
            seq_no,
            pings: 0,
            acked: false,
        };
        // If a dispute with this id is still open, it is about a former member with the same id.
        if let Some(outdated) = self.open.insert(id, dispute) {
            cx.pending_requests.close(outdated.seq_no);
        }
        self.tick(cx, view, id);
    }

    /// The old address of this member, if it has moved within [`MOVE_RETENTION`].
    fn old_addr(&self, now: Time, id: NodeId) -> Option<SocketAddr> {
        let moved = self.moved.get(&id);
        moved
            .filter(|moved| now.since(moved.at) < MOVE_RETENTION)
            .map(|moved| moved.old_addr)
    }

    /// Pings again, or ends the dispute. Called when its timer fires. If no node has answered, returns the
    /// claimed facts and their incarnation. The caller must then accept the claim, or refute it if it is
    /// about this node.
    pub fn tick(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId) -> Option<(Facts, u32)> {
        let dispute = self.open.get_mut(&id)?;
        if dispute.acked || dispute.pings == PINGS_PER_DISPUTE {
            let dispute = self.open.remove(&id)?;
            cx.pending_requests.close(dispute.seq_no);
            return (!dispute.acked).then_some((dispute.claimed, dispute.incarnation));
        }
        dispute.pings += 1;
        let next = cx.now + cx.config.profile.probe_timeout / PINGS_PER_DISPUTE;
        cx.timers.set(next, Timer::Dispute(id));
        view.ping(cx, &dispute.target, dispute.seq_no);
        None
    }

    /// Reports a name conflict, because a node with the disputed name has answered at the pinged address.
    pub fn handle_ack(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let Some(dispute) = self.open.get_mut(&id).filter(|dispute| !dispute.acked) else {
            return;
        };
        dispute.acked = true;
        self.has_rival |= id == members.me();
        let cooldown_ends = cx.now + cx.config.profile.probe_timeout * COOLDOWN_TIMEOUTS;
        cx.timers.set(cooldown_ends, Timer::Dispute(id));

        let addr = dispute.claimed.addr;
        let port = dispute.claimed.port;

        let Some(record) = members.get(id) else { return };
        let known = Arc::clone(&record.facts);
        let state = record.state;
        let should_log = cx.peer_errors.repeats.again(PeerError::Conflict, &known.name);
        if should_log {
            error!(target: "memberlist", "Conflicting address for {}. Mine: {}:{} Theirs: {addr}:{port} Old state: {state:?}",
                known.name, known.addr, known.port);
        }

        // A conflict between two other nodes is only logged, so it is subject to the log's rate limit.
        if should_log || id == members.me() {
            cx.delegate.name_conflict(cx.now, &known, addr, port);
        }
        // Members that list one of the two nodes send no gossip to the other. But both must learn of the
        // conflict. Otherwise only one of them starts a vote, and if the votes are evenly split, both stay.
        if id != members.me() {
            maybe_send_correction(cx, members, dispute.claimed.socket(), record);
        }
    }

    /// The incarnation in which this member is claimed to be at another address, if a dispute about it is
    /// open.
    pub fn claimed(&self, id: NodeId) -> Option<u32> {
        self.open.get(&id).map(|dispute| dispute.incarnation)
    }

    /// Whether another node with this node's name has answered; `None` while that check is still running.
    pub fn has_rival(&self, me: NodeId) -> Option<bool> {
        (self.has_rival || !self.open.contains_key(&me)).then_some(self.has_rival)
    }

    /// Notes that the listed address of a member has changed.
    pub fn note_move(&mut self, now: Time, id: NodeId, old_addr: SocketAddr) {
        self.moved.retain(|_, moved| now.since(moved.at) < MOVE_RETENTION);
        self.moved.insert(id, Move { at: now, old_addr });
    }

    /// Sends a member's new address to a peer that accuses it at the old one. Call this for each suspect or
    /// dead message.
    ///
    /// The peer accuses a member in an old incarnation, because it still probes the old address. Other members ignore
    /// such an accusation, so the peer would learn of the move only by the next push/pull. Each member decides at
    /// random whether it corrects the peer, so that in a large cluster only a few do.
    pub fn correct_accuser(
        &self,
        cx: &mut Context<'_>,
        members: &Members,
        node: &str,
        incarnation: u32,
        accuser: &str,
    ) {
        if cx.is_me(accuser) || node == accuser {
            return;
        }

        if let Some((id, record)) = members.entry(node)
            && self.old_addr(cx.now, id).is_some()
            && record.state == State::Alive
            && record.incarnation > incarnation
            && let Some(accuser) = members.live_named(accuser)
        {
            maybe_send_correction(cx, members, accuser.socket(), record);
        }
    }

    /// Gives all disputes the time of one more ping, because no answer could be read during a pause of this process.
    pub fn extend_after_pause(&self, cx: &mut Context<'_>) {
        let next = cx.now + cx.config.profile.probe_timeout / PINGS_PER_DISPUTE;
        for timer in self.open.keys().map(|id| Timer::Dispute(*id)) {
            if cx.timers.get(timer) < Some(next) {
                cx.timers.set(next, timer);
            }
        }
    }

    /// The number of open disputes, and the number of members that have moved.
    pub fn len(&self) -> (usize, usize) {
        (self.open.len(), self.moved.len())
    }
}

/// Sends a member's alive message to a node, with a probability such that on average [`MEAN_CORRECTORS`]
/// members do so.
fn maybe_send_correction(cx: &mut Context<'_>, members: &Members, to: SocketAddr, record: &Record) {
    let chance = MEAN_CORRECTORS / members.len() as f64;
    if cx.rng.random::<f64>() < chance {
        let plain = encoded(|out| record.facts.alive(record.incarnation).encode(out));
        cx.delegate.send(to, plain, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addr::RawAddr;
    use crate::swim::Swim;
    use crate::swim::delegate::StreamId;
    use crate::swim::packet::PacketBuilder;
    use crate::swim::queue::MessageSelection;
    use crate::swim::testing::{TestEnv, alive, start};
    use crate::wire::message::{Ack, Dead, Message, StreamMessage, Suspect};

    const T0: Time = Time::ZERO;

    /// Runs the open dispute to its end. With `answers`, the pinged node sends an ack.
    fn finish_dispute(swim: &mut Swim, env: &mut TestEnv, answers: bool) {
        let dispute = swim
            .detector
            .liveness
            .disputes
            .open
            .values()
            .next()
            .expect("a dispute");

        if answers {
            let seq_no = dispute.seq_no;
            let payload = &[][..];
            let from = dispute.target.socket();
            swim.detector.handle_ack(
                &mut env.at(T0),
                from,
                &Ack {
                    seq_no,
                    payload,
                    ..Ack::default()
                },
            );
        }

        env.shared.timers = Default::default();
        let end = T0 + env.shared.config.profile.probe_timeout;
        for id in [1, 2].map(|part| (part, swim.detector.liveness.disputes.open.keys().next().copied())) {
            if let (part, Some(id)) = id {
                swim.detector
                    .liveness
                    .tick_dispute(&mut env.at(T0 + (end.since(T0) / 2) * part), id);
            }
        }
    }

    /// The last byte of a member's listed address, and its incarnation.
    fn listed(swim: &Swim, name: &str) -> (u8, u32) {
        let record = swim.members().by_name(name).expect("a member");
        let RawAddr::V4([.., last]) = record.facts.addr else {
            panic!("{:?}", record.facts.addr)
        };
        (last, record.incarnation)
    }

    /// The incarnation must also be higher.
    #[test]
    fn a_new_address_is_accepted_only_if_the_old_one_is_silent() {
        for (answers, claimed, listed_after, conflicts) in [
            (false, 6, (3, 6), 0),
            (false, 5, (2, 5), 0),
            (true, 6, (2, 5), 1),
            (true, 1, (2, 5), 1),
        ] {
            let (mut swim, mut env) = start(1);
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("b", 2, 5));

            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("b", 3, claimed));
            assert_eq!(env.sent, ["10.0.0.2:7946".parse().expect("an address")]);
            assert_eq!(env.conflicts.len(), 0, "before it is clear");

            finish_dispute(&mut swim, &mut env, answers);
            assert_eq!(listed(&swim, "b"), listed_after, "{answers} {claimed}");
            assert_eq!(env.conflicts.len(), conflicts, "{answers} {claimed}");
        }
    }

    #[test]
    fn only_a_few_members_report_a_name_conflict_to_the_node_that_claims_the_name() {
        for (others, correctors) in [(1, 20..21), (200, 0..5)] {
            let mut corrections = 0;
            for seed in 0..20 {
                let (mut swim, mut env) = start(seed);
                for i in 0..others {
                    swim.detector
                        .liveness
                        .handle_alive(&mut env.at(T0), &alive(&format!("n{i}"), 10 + i as u8, 2));
                }
                swim.detector
                    .liveness
                    .handle_alive(&mut env.at(T0), &alive("n0", 9, 2));
                env.sent.clear();
                finish_dispute(&mut swim, &mut env, true);
                corrections += env.sent.len();
                assert!(env.sent.iter().all(|to| to.ip().to_string() == "10.0.0.9"));
            }

            assert!(correctors.contains(&corrections), "{others}: {corrections}");
        }
    }

    #[test]
    fn a_stale_alive_message_with_the_old_address_is_ignored() {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 5));
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 3, 6));
        finish_dispute(&mut swim, &mut env, false);
        assert_eq!(listed(&swim, "b"), (3, 6));

        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 5));
        assert_eq!(swim.detector.liveness.disputes.open.len(), 0, "left behind");

        // A dispute does open for a higher incarnation, for a third address, or long after the move.
        for (host, incarnation, later) in [(2, 7, 0), (4, 5, 0), (2, 5, 121)] {
            swim.detector.liveness.handle_alive(
                &mut env.at(T0 + Duration::from_secs(later)),
                &alive("b", host, incarnation),
            );
            assert_eq!(
                swim.detector.liveness.disputes.open.len(),
                1,
                "{host} {incarnation} {later}"
            );
            swim.detector.liveness.disputes.open.clear();
        }
    }

    #[test]
    fn stale_alive_messages_are_ignored_however_many_members_have_moved() {
        let (mut swim, mut env) = start(1);
        let names: Vec<String> = (0..2 * MAX_ADDRESS_DISPUTES)
            .map(|number| format!("n{number}"))
            .collect();
        for name in &names {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(name, 3, 6));
            let id = swim.members().find(name).expect("a member");
            let old_addr = ([10, 0, 0, 2], 7946).into();
            swim.detector.liveness.disputes.note_move(T0, id, old_addr);
        }
        for name in &names {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(name, 2, 5));
        }
        assert_eq!(swim.detector.liveness.disputes.open.len(), 0);
    }

    #[test]
    fn a_node_refutes_another_address_for_its_name_unless_that_address_answers() {
        for (answers, incarnation, conflicts) in [(false, 10, 0), (true, 1, 1)] {
            let (mut swim, mut env) = start(1);
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("me", 9, 9));
            assert_eq!(env.sent, ["10.0.0.9:7946".parse().expect("an address")]);
            finish_dispute(&mut swim, &mut env, answers);
            assert_eq!(listed(&swim, "me"), (1, incarnation));
            assert_eq!(env.conflicts.len(), conflicts);
        }
    }

    /// The node's last run has advertised another address of the same host.
    #[test]
    fn a_node_broadcasts_a_leave_for_an_old_address_that_still_reaches_it() {
        for is_stream in [false, true] {
            let (mut swim, mut env) = start(1);
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("me", 9, 9));

            let own = env.shared.config.facts.clone();
            let (from, ping) = (own.socket(), own.ping("me", 1));
            if is_stream {
                swim.handle_stream(&mut env.at(T0), from, StreamId(1), &StreamMessage::Ping(ping));
            } else {
                swim.handle_message(&mut env.at(T0), from, &Message::Ping(ping));
            }

            let mut packet = PacketBuilder::new(1400, 0);
            let queue = &mut swim.detector.liveness.view.sender.queue;
            queue.fill(&mut packet, 4, MessageSelection::ALL);
            let (incarnation, node) = (9, "me");
            let leave = Dead {
                incarnation,
                node,
                from: node,
            };
            assert_eq!(packet.finish(), encoded(|out| leave.encode(out)), "{is_stream}");

            finish_dispute(&mut swim, &mut env, false);
            assert_eq!((listed(&swim, "me"), env.conflicts.len()), ((1, 10), 0));
        }
    }

    #[test]
    fn conflicts_over_this_nodes_name_are_reported_without_a_rate_limit() {
        // A conflict over another name is reported only the first, second and fourth time.
        for (name, said) in [("me", 5), ("b", 3)] {
            let (mut swim, mut env) = start(1);
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("b", 2, 5));
            for incarnation in 6..11 {
                swim.detector
                    .liveness
                    .handle_alive(&mut env.at(T0), &alive(name, 9, incarnation));
                finish_dispute(&mut swim, &mut env, true);
                swim.detector.liveness.disputes.open.clear();
            }
            assert_eq!(env.conflicts.len(), said, "{name}");
        }
    }

    #[test]
    fn an_alive_message_with_an_irrefutably_high_incarnation_is_rejected_without_a_ping() {
        for name in ["b", "me"] {
            let (mut swim, mut env) = start(1);
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("b", 2, 5));
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(name, 9, u32::MAX - 1));
            assert_eq!(
                (
                    swim.detector.liveness.disputes.open.len(),
                    env.sent.len(),
                    env.shared.peer_errors.refused
                ),
                (0, 0, 1)
            );
        }
    }

    /// There is at most one for each member, and `MAX_ADDRESS_DISPUTES` in all.
    #[test]
    fn pending_address_conflict_checks_are_bounded() {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 5));

        for host in 3..100 {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("b", host, 6));
        }
        assert_eq!(
            (swim.detector.liveness.disputes.open.len(), env.sent.len()),
            (1, 1)
        );

        for i in 0..2 * MAX_ADDRESS_DISPUTES {
            let name = format!("n{i}");
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(&name, 2, 5));
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(&name, 3, 6));
        }
        assert_eq!(swim.detector.liveness.disputes.open.len(), MAX_ADDRESS_DISPUTES);
    }

    #[test]
    fn only_a_few_members_correct_a_peer_that_probes_an_old_address() {
        // The cluster size, whether the accusation has an old incarnation, and the corrections expected in 20
        // runs.
        for (members, old, correctors) in [(3, true, 20..21), (3, false, 0..1), (200, true, 0..5)] {
            let mut corrections = 0;
            for seed in 0..20 {
                let (mut swim, mut env) = start(seed);
                env.shared.config.profile.evidence_looks = 0;
                for i in 0..members - 1 {
                    swim.detector
                        .liveness
                        .handle_alive(&mut env.at(T0), &alive(&format!("n{i}"), 10 + i as u8, 2));
                }

                let suspect = Suspect {
                    refused: false,
                    incarnation: if old { 1 } else { 2 },
                    node: "n0",
                    from: "n1",
                };
                let from = "10.0.0.9:7946".parse().expect("an address");
                swim.handle_message(&mut env.at(T0), from, &Message::Suspect(suspect));
                assert_eq!(env.sent, [], "nobody has moved");

                let id = swim.members().find("n0").expect("a member");
                swim.detector.liveness.disputes.note_move(T0, id, from);
                swim.handle_message(&mut env.at(T0), from, &Message::Suspect(suspect));
                corrections += env.sent.len();
                assert!(env.sent.iter().all(|to| to.ip().to_string() == "10.0.0.11"));
            }

            assert!(
                correctors.contains(&corrections),
                "{members} {old}: {corrections}"
            );
        }
    }

    /// A host that restarts with the default bind address advertises its IPv4 address in 16 bytes instead of
    /// 4.
    #[test]
    fn an_ipv4_mapped_form_of_the_same_address_starts_no_address_conflict_check() {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 5));
        let long = RawAddr::mapped("10.0.0.2".parse().expect("an address"));
        for incarnation in [5, 6] {
            let mut claim = alive("b", 2, incarnation);
            claim.addr = long.as_bytes();
            swim.detector.liveness.handle_alive(&mut env.at(T0), &claim);
        }

        assert!(swim.detector.liveness.disputes.open.is_empty());
        assert_eq!(
            swim.members().by_name("b").map(|record| record.facts.addr),
            Some(long)
        );

        let long = RawAddr::mapped("10.0.0.1".parse().expect("an address"));
        let mut claim = alive("me", 1, 5);
        claim.addr = long.as_bytes();
        swim.detector.liveness.handle_alive(&mut env.at(T0), &claim);
        assert!(swim.detector.liveness.disputes.open.is_empty());
        assert_eq!(
            swim.incarnation(),
            6,
            "refuted, for it is not what this node says"
        );
    }
}
