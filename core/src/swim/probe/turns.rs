//! Decides which member this node probes next. All members agree on the order.
//!
//! In SWIM, each member probes the others in a random order of its own (section 4.3). On average, a member is
//! then probed once in each interval, but one pause in twenty is longer than three intervals.
//!
//! In Fyrd, all members lie on the same ring ([`Members::ring_from`]), and probe in numbered *turns*. The
//! turn number determines the offset on the ring from each member to its target. So in each turn every member
//! is probed once, each time by a different one. A turn lasts one interval. While all members agree and
//! probe, no pause is longer than two intervals.
//!
//! The turn number spreads in acks, like a Lamport clock: a member that sees a later turn continues from
//! there.

use rand::seq::SliceRandom;

use crate::swim::Context;
use crate::swim::members::{Members, NodeId};

/// The fractional part of the golden ratio, times 2^32. It is odd, so the offsets stay evenly spread when the
/// turn number wraps around.
const GOLDEN_RATIO_FRACTION: u32 = 0x9e37_79b9;

/// Selects the member to probe next.
#[derive(Debug, Default)]
pub struct ProbeTurns {
    /// The number of the current turn. It wraps around.
    current: u32,
    /// The number of probes in the current pass over the member list. After each pass, members that failed or
    /// left long ago are removed.
    probed: usize,
}

impl ProbeTurns {
    #[cfg(test)]
    pub fn at(current: u32) -> ProbeTurns {
        ProbeTurns { current, probed: 0 }
    }

    /// Begins the next turn. Called once for each probe.
    pub fn advance(&mut self) {
        self.current = self.current.wrapping_add(1);
    }

    /// Adopts the turn number of an ack if it is later. The comparison allows for wrap-around.
    pub fn observe(&mut self, theirs: u32) {
        if theirs.wrapping_sub(self.current) as i32 > 0 {
            self.current = theirs;
        }
    }

    /// The offset on the ring from this node to its target in this turn; `None` if there is no other member.
    ///
    /// The offset is taken from the fractional part of a multiple of the golden ratio. Such fractions are
    /// spread evenly: in any 2n consecutive turns, a node reaches each of n others. (The gaps between n such
    /// points are below 1.9/n, by the three-distance theorem.) With another factor, this also holds for every
    /// second or third turn, so a slow node that skips some turns still reaches all others. When a member
    /// joins or leaves, each offset changes by at most one, so the order of the others stays nearly the same.
    fn offset(&self, others: usize) -> Option<usize> {
        let others = u64::try_from(others).ok().filter(|others| *others > 0)?;
        Some(((u64::from(self.current.wrapping_mul(GOLDEN_RATIO_FRACTION)) * others) >> 32) as usize)
    }

    /// The member that `me` probes in the current turn.
    fn target(&self, me: NodeId, members: &mut Members) -> Option<NodeId> {
        let [behind, before] = members.ring_from(me);
        let offset = self.offset(behind.len() + before.len())?;
        let found = behind.get(offset).or_else(|| before.get(offset - behind.len()));
        found.map(|&(_, id)| id)
    }

    /// The number of the current turn for an ack, or 0 if turns are off.
    pub fn number(&self, cx: &Context<'_>) -> u32 {
        if cx.config.profile.probe_turns {
            self.current
        } else {
            0
        }
    }

    /// Begins a turn and returns the member to probe, which is alive or suspect. After each round of probes,
    /// members that have been gone for long are removed from the list.
    pub fn next_target(&mut self, cx: &mut Context<'_>, members: &mut Members) -> Option<NodeId> {
        if !cx.config.profile.probe_turns {
            return self.next_round_robin(cx, members);
        }
        // The turn advances with each probe, not with each interval. So a node whose unanswered probes take
        // several intervals still goes through all members. The next ack resynchronises it with the others.
        self.advance();
        self.probed += 1;
        if self.probed > members.len() {
            self.end_round(cx, members);
        }
        self.target(members.me(), members)
    }

    /// The next member in this node's own random order, for use without turns. The order is shuffled after
    /// each round, which limits the time until a given node is probed (SWIM, section 4.3).
    fn next_round_robin(&mut self, cx: &mut Context<'_>, members: &mut Members) -> Option<NodeId> {
        for _ in 0..=members.len() {
            let Some(id) = members.at(self.probed) else {
                self.end_round(cx, members);
                members.order_mut().shuffle(cx.rng);
                continue;
            };
            self.probed += 1;
            if id != members.me() && members.is_live(id) {
                return Some(id);
            }
        }
        None
    }

    /// Removes members that have been gone for long, and begins a new round.
    fn end_round(&mut self, cx: &Context<'_>, members: &mut Members) {
        members.drop_gone(cx.config.profile.gossip_to_the_dead_time, cx.now);
        self.probed = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::encoded;
    use crate::swim::members::State;
    use crate::swim::testing::{TestEnv, alive, record, start};
    use crate::time::Time;

    /// Ends a round of probes, and begins the next one.
    fn end_round(swim: &mut Swim, env: &mut TestEnv, now: Time) {
        swim.detector.prober.turns.probed = 1000;
        swim.detector
            .prober
            .next_target(&mut env.at(now), &mut swim.detector.liveness.view);
    }

    fn ring(count: usize) -> (Members, Vec<NodeId>) {
        let mut members = Members::new(1);
        let ids = (0..count)
            .map(|number| members.insert(record(number), number))
            .collect();
        (members, ids)
    }

    #[test]
    fn a_removed_member_can_rejoin_with_the_same_alive_message() {
        let (mut swim, mut env) = start(1);
        let message = encoded(|out| alive("b", 2, 1).encode(out));
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("b", 2, 1));
        swim.detector
            .liveness
            .handle_dead(&mut env.at(Time::ZERO), "b", 1, "x");

        end_round(&mut swim, &mut env, Time::ZERO);
        assert!(
            swim.handle_cached_alive(&mut env.at(Time::ZERO), &message),
            "it is listed still"
        );

        let later = Time::ZERO + env.shared.config.profile.gossip_to_the_dead_time * 2;
        end_round(&mut swim, &mut env, later);
        assert!(!swim.handle_cached_alive(&mut env.at(Time::ZERO), &message));
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("b", 2, 1));
        assert_eq!(env.joined, ["me", "b", "b"]);
    }

    #[test]
    fn reusing_a_member_id_keeps_queued_broadcasts_about_the_removed_member() {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("b", 2, 1));
        swim.detector
            .liveness
            .handle_dead(&mut env.at(Time::ZERO), "b", 1, "x");
        let (id, waiting) = (
            swim.members().find("b"),
            swim.detector.liveness.view.sender.queue.len(),
        );

        let later = Time::ZERO + env.shared.config.profile.gossip_to_the_dead_time * 2;
        end_round(&mut swim, &mut env, later);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("c", 3, 1));

        assert_eq!(swim.members().find("c"), id, "an id is used again");
        assert_eq!(swim.detector.liveness.view.sender.queue.len(), waiting + 1);
    }

    /// With n other members, 2n rounds also cover every pair of prober and target.
    #[test]
    fn each_probe_round_targets_every_member_exactly_once() {
        for count in [2, 3, 4, 20, 50] {
            let (mut members, ids) = ring(count);
            let others = count as u32 - 1;

            for first in [0, 1, 7, 1000, u32::MAX - others] {
                let mut pairs = std::collections::BTreeSet::new();
                for turn in (0..2 * others).map(|turn| first.wrapping_add(turn)) {
                    let mut targets = Vec::new();
                    for &id in &ids {
                        let target = ProbeTurns::at(turn).target(id, &mut members).unwrap();
                        assert_ne!(target, id);
                        targets.push(target);
                        pairs.insert((id, target));
                    }
                    targets.sort();
                    assert_eq!(targets, ids, "turn {turn} of {count}");
                }
                assert_eq!(pairs.len(), count * (count - 1), "from turn {first} of {count}");
            }
        }
    }

    #[test]
    fn a_node_that_skips_probe_rounds_still_probes_all_members() {
        let (mut members, ids) = ring(21);
        for (step, turns) in [(2, 100), (3, 100), (4, 100), (8, 200)] {
            let probed = (0..turns).map(|turn| ProbeTurns::at(step * turn).target(ids[0], &mut members));
            let probed: std::collections::BTreeSet<_> = probed.collect();
            assert_eq!(probed.len(), 20, "each {step}th");
        }
    }

    #[test]
    fn adding_a_member_shifts_each_probe_offset_by_at_most_one() {
        for turn in 0..1000 {
            let offset = |others| ProbeTurns::at(turn).offset(others).unwrap();
            for others in 1..60 {
                assert!(
                    offset(others + 1).abs_diff(offset(others)) <= 1,
                    "{turn} {others}"
                );
            }
        }
    }

    #[test]
    fn probe_rounds_target_only_live_members() {
        let (mut members, ids) = ring(5);
        for gone in &ids[1..4] {
            members.get_mut(*gone).unwrap().state = State::Dead;
        }
        for turn in 0..9 {
            assert_eq!(ProbeTurns::at(turn).target(ids[0], &mut members), Some(ids[4]));
            assert_eq!(ProbeTurns::at(turn).target(ids[4], &mut members), Some(ids[0]));
        }
        members.get_mut(ids[4]).unwrap().state = State::Left;
        assert_eq!(ProbeTurns::at(1).target(ids[0], &mut members), None);
        // A node that has left still probes the others.
        assert_eq!(ProbeTurns::at(1).target(ids[4], &mut members), Some(ids[0]));
    }

    #[test]
    fn the_later_probe_round_number_wins_across_wraparound() {
        for (own, theirs, then) in [
            (5, 9, 9),
            (9, 5, 9),
            (5, 0, 5),
            (u32::MAX, 3, 3),
            (3, u32::MAX, 3),
        ] {
            let mut turns = ProbeTurns::at(own);
            turns.observe(theirs);
            assert_eq!(turns.current, then, "{own} {theirs}");
        }
        let mut last = ProbeTurns::at(u32::MAX);
        last.advance();
        assert_eq!(last.current, 0);
    }

    #[test]
    fn with_random_probe_order_a_node_probes_neither_itself_nor_failed_members() {
        let (mut swim, mut env) = start(1);
        env.shared.config.profile.probe_turns = false;
        let liveness = &mut swim.detector.liveness;
        let cx = &mut env.at(Time::ZERO);
        liveness.handle_alive(cx, &alive("b", 2, 1));
        liveness.handle_alive(cx, &alive("c", 3, 1));
        liveness.handle_dead(cx, "c", 1, "b");
        let members = &mut liveness.view.members;
        let mut turns = ProbeTurns::default();
        // A search that spans the shuffle between two rounds may find no target.
        let mut targets: Vec<_> = (0..6).filter_map(|_| turns.next_target(cx, members)).collect();
        targets.dedup();
        assert_eq!(targets, [members.find("b").unwrap()]);
    }
}
