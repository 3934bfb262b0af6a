//! Checks whether failed members can be reached when they claim to be alive.
//!
//! Some hosts reach all members but cannot be reached themselves. Examples are a host behind NAT, and a host that
//! announces an address which it has lost. Such a member is declared failed, refutes, and is declared failed again, for
//! as long as it runs. All members must have the same list, so they gossip about each of these changes. But users and
//! listeners see the return only once the member has answered a ping, a probe or a stream. The node that got the answer
//! broadcasts it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use crate::swim::Context;
use crate::swim::gossip::queue::Subject;
use crate::swim::members::{Members, NodeId, State};
use crate::swim::questions::Purpose;
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::time::Time;
use crate::wire::message::Alive;

/// The number of pings that this node sends to a returned member. After that, only the regular probes can get
/// an answer.
const MAX_PINGS: u32 = 3;

/// The average number of members that ping a returned member in the first turn. The number doubles in each further
/// turn, until a ping is answered.
const INITIAL_PINGERS: u32 = 5;

/// The largest average number of members that ping in one turn. More pings would harm a host that was
/// overloaded, or a cluster to which many hosts return at once.
const MAX_PINGERS: u32 = 200;

/// A failed member that claims to be alive, and has not answered yet.
#[derive(Debug)]
struct Return {
    since: Time,
    seq_no: u32,
    pings: u32,
    /// The average number of members that ping in the next turn.
    pingers: u32,
}

/// The failed members that claim to be alive and have not answered yet.
#[derive(Debug, Default)]
pub struct Returns {
    pending: BTreeMap<NodeId, Return>,
}

impl Returns {
    /// Call this when a failed member claims to be alive.
    pub fn begin(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let returned = Return {
            since: cx.now,
            seq_no: cx.questions.open(Purpose::Return(id)),
            pings: 0,
            pingers: INITIAL_PINGERS,
        };
        self.pending.insert(id, returned);
        // The first ping is not sent at once. The returned member would fill its ack with the update about its
        // return, and waste a send on a node that knows of it already.
        self.schedule_ping(cx, members, id, cx.config.profile.gossip_interval);
    }

    /// Pings all returned members again. Call this after a move, because their answers went to the old address.
    pub fn restart_pings(&mut self, cx: &mut Context<'_>, members: &Members) {
        for id in self.ids().collect::<Vec<_>>() {
            self.forget(cx, id);
            self.begin(cx, members, id);
        }
    }

    /// Sets the timer for this node's next ping to a random turn. The next one is after `delay`, and the others follow
    /// one probe interval apart.
    fn schedule_ping(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId, delay: Duration) {
        let Some(returned) = self.pending.get_mut(&id) else {
            return;
        };
        let mut turn = cx.now + delay;
        loop {
            let chance = f64::from(returned.pingers) / members.len() as f64;
            returned.pingers = (returned.pingers * 2).min(MAX_PINGERS);
            if cx.rng.random::<f64>() < chance {
                cx.timers.set(turn, Timer::Return(id));
                return;
            }
            turn += cx.config.profile.probe_interval;
        }
    }

    /// Pings the member. Called when its timer fires. If no member has declared it failed again within twice
    /// the longest suspicion, the member counts as back even without an answer.
    pub fn tick(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let profile = &cx.config.profile;
        let longest = profile.longest_suspicion(members.len());
        let Some((returned, record)) = self.pending.get_mut(&id).zip(members.get(id)) else {
            return;
        };
        if returned.pings < MAX_PINGS {
            returned.pings += 1;
            let seq_no = returned.seq_no;
            self.schedule_ping(cx, members, id, cx.config.profile.probe_interval);
            // The ping carries no gossip. The update about the return would waste one of its sends on the member that
            // it is about.
            cx.ping(&record.facts, seq_no);
            return;
        }
        let probation_ends = returned.since + 2 * longest;
        if record.state == State::Suspect || cx.now < probation_ends {
            let retry_at = probation_ends.max(cx.now + profile.probe_interval);
            cx.timers.set(retry_at, Timer::Return(id));
            return;
        }
        self.end(cx, members, id);
    }

    /// Reports a returned member to listeners. Returns false if the member did not have to answer first.
    fn end(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) -> bool {
        let Some(returned) = self.pending.remove(&id) else {
            return false;
        };
        cx.questions.close(returned.seq_no);
        cx.timers.stop(Timer::Return(id));
        if let Some(record) = members.get(id) {
            cx.delegate.member_answered(cx.now, &record.facts);
        }
        true
    }

    /// Call this when the member has answered this node or a peer. The answer is broadcast, so that not every
    /// member has to ping it.
    pub fn note_reached(&mut self, cx: &mut Context<'_>, view: &mut View, id: NodeId) {
        if self.end(cx, &view.members, id)
            && let Some(record) = view.members.get(id)
        {
            let message = Alive {
                reached: true,
                ..record.facts.alive(record.incarnation)
            };
            let sender = &mut view.sender;
            sender.broadcast(Subject::Member(id), None, |out| message.encode(out));
        }
    }

    /// The returned member at this address that has not answered yet.
    pub fn at(&self, members: &Members, addr: SocketAddr) -> Option<NodeId> {
        let is_there = |id: &NodeId| {
            members
                .get(*id)
                .is_some_and(|record| record.facts.socket() == addr)
        };
        self.ids().find(is_there)
    }

    /// Call this when the member has failed again.
    pub fn forget(&mut self, cx: &mut Context<'_>, id: NodeId) {
        if let Some(returned) = self.pending.remove(&id) {
            cx.questions.close(returned.seq_no);
            cx.timers.stop(Timer::Return(id));
        }
    }

    /// Returns true if this member has returned and has not answered yet.
    pub fn awaits(&self, id: NodeId) -> bool {
        self.pending.contains_key(&id)
    }

    /// The members that have returned and have not answered yet.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.pending.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Swim;
    use crate::swim::testing::{Lab, alive, start};
    use crate::wire::message::Ack;

    const T: Time = Time::ZERO;

    /// A node that has just been told by "b", which was failed, that it lives; only that is of interest.
    fn returned() -> (Swim, Lab, NodeId) {
        let (mut swim, mut lab) = start(1);
        lab.requires_ack = true;
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("b", 2, 1));
        swim.detector.liveness.handle_dead(&mut lab.at(T), "b", 1, "c");
        lab.shared.timers = Default::default();
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("b", 2, 2));
        let id = swim.members().find("b").expect("a member");
        assert!(swim.detector.liveness.returns.pending.contains_key(&id));
        (swim, lab, id)
    }

    /// Lets the timers run until `secs` seconds are over.
    fn run(swim: &mut Swim, lab: &mut Lab, secs: u64) {
        let end = T + Duration::from_secs(secs);
        while let Some(due) = lab.shared.timers.next().filter(|due| *due <= end) {
            swim.handle_tick(&mut lab.at(due));
        }
    }

    #[test]
    fn a_return_is_reported_when_the_member_answers() {
        let (mut swim, mut lab, _) = returned();
        run(&mut swim, &mut lab, 2);
        assert!(!lab.sent.is_empty() && lab.sent.len() <= MAX_PINGS as usize);
        assert_eq!(lab.answered.len(), 0);
        let seq_no = swim
            .detector
            .liveness
            .returns
            .pending
            .values()
            .next()
            .expect("it is awaited")
            .seq_no;
        let from = "10.0.0.2:7946".parse().expect("an address");
        let ack = Ack {
            seq_no,
            ..Ack::default()
        };
        swim.detector.handle_ack(&mut lab.at(T), from, &ack);
        swim.detector.liveness.note_reached_at(&mut lab.at(T), from);
        assert_eq!(lab.answered, ["b"]);
    }

    #[test]
    fn a_member_that_was_answered_tells_all_and_they_believe_it_of_this_life_alone() {
        let (mut swim, mut lab, _) = returned();
        for (incarnation, answered) in [(1, 0), (2, 1), (2, 1)] {
            let told = Alive {
                reached: true,
                ..alive("b", 2, incarnation)
            };
            swim.detector.liveness.handle_alive(&mut lab.at(T), &told);
            assert_eq!(lab.answered.len(), answered, "{incarnation}");
        }
        // It is passed on, once.
        lab.packets.clear();
        run(&mut swim, &mut lab, 1);
        swim.detector.tick_gossip(&mut lab.at(T));
        let says_so = |packet: &Vec<u8>| packet.windows(7).any(|part| part == b"Reached");
        assert!(lab.packets.iter().any(says_so));
        // A member that had not heard of the return takes all from one message.
        let (mut swim, mut lab, id) = returned();
        swim.detector.liveness.handle_dead(&mut lab.at(T), "b", 2, "c");
        let told = Alive {
            reached: true,
            ..alive("b", 2, 3)
        };
        swim.detector.liveness.handle_alive(&mut lab.at(T), &told);
        assert_eq!(
            (
                lab.answered.len(),
                swim.detector.liveness.returns.pending.contains_key(&id)
            ),
            (1, false)
        );
    }

    #[test]
    fn a_member_that_fails_again_and_returns_is_asked_at_the_same_pace() {
        let (mut swim, mut lab, id) = returned();
        swim.detector.liveness.handle_dead(&mut lab.at(T), "b", 2, "c");
        swim.detector
            .liveness
            .handle_alive(&mut lab.at(T), &alive("b", 2, 3));
        let all = lab.shared.timers.len();
        lab.shared.timers.stop(Timer::Return(id));
        assert_eq!(all - lab.shared.timers.len(), 1);
    }

    #[test]
    fn few_ask_at_first_and_all_in_time() {
        const MEMBERS: u8 = 100;
        let first_asks: Vec<u64> = (1..=200)
            .map(|seed| {
                let (mut swim, mut lab) = start(seed);
                lab.requires_ack = true;
                for host in 2..=MEMBERS {
                    swim.detector
                        .liveness
                        .handle_alive(&mut lab.at(T), &alive(&format!("n{host}"), host, 1));
                }
                lab.shared.timers = Default::default();
                swim.detector.liveness.returns.pending.clear();
                let id = swim.members().find("n9").expect("a member");
                swim.detector.liveness.returns.begin(
                    &mut lab.at(T),
                    &swim.detector.liveness.view.members,
                    id,
                );
                lab.shared.timers.next().expect("its turn").since(T).as_secs()
            })
            .collect();
        let asks = |second| first_asks.iter().filter(|at| **at == second).count();
        // 5 of 100 in the first second, then 10, 20, 40 and 80 of those that have not asked yet.
        assert!((3..=20).contains(&asks(0)), "{first_asks:?}");
        assert!(asks(0) < asks(2), "{first_asks:?}");
        assert!(first_asks.iter().all(|at| (0..=5).contains(at)), "{first_asks:?}");
    }

    #[test]
    fn a_member_that_answers_no_other_is_told_once_it_could_have_failed_again_twice() {
        let (mut swim, mut lab, _) = returned();
        // With two members a suspicion takes 24 s at most.
        run(&mut swim, &mut lab, 47);
        assert_eq!((lab.answered.len(), lab.sent.len()), (0, MAX_PINGS as usize));
        run(&mut swim, &mut lab, 50);
        assert_eq!(lab.answered, ["b"]);
    }

    #[test]
    fn a_member_that_is_suspected_when_its_time_is_over_waits_for_the_verdict() {
        let (mut swim, mut lab, _) = returned();
        run(&mut swim, &mut lab, 47);
        swim.detector
            .liveness
            .suspect(&mut lab.at(T + Duration::from_secs(47)), "b", 2, "c");
        run(&mut swim, &mut lab, 50);
        assert_eq!(lab.answered.len(), 0);
        run(&mut swim, &mut lab, 100);
        assert_eq!(
            (lab.answered.len(), swim.detector.liveness.returns.pending.len()),
            (0, 0)
        );
    }

    #[test]
    fn the_return_of_a_member_that_fails_again_is_not_reported() {
        let (mut swim, mut lab, id) = returned();
        swim.detector.liveness.handle_dead(&mut lab.at(T), "b", 2, "c");
        assert!(!swim.detector.liveness.returns.pending.contains_key(&id));
        run(&mut swim, &mut lab, 100);
        assert_eq!(lab.answered.len(), 0);
    }
}
