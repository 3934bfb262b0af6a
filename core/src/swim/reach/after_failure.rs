//! Checks whether failed members can be reached when they claim to be alive.
//!
//! Some hosts reach all members but cannot be reached themselves. Examples are a host behind NAT, and a host
//! that advertises an address which it has lost. Such a member is declared failed, refutes, and is declared
//! failed again, for as long as it runs. All members must have the same list, so they gossip each of these
//! changes. But users and event handlers see the return only once the member has answered over UDP or TCP.
//! The node that got the answer broadcasts that.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use crate::swim::Context;
use crate::swim::gossip::queue::Subject;
use crate::swim::members::{Members, NodeId, State};
use crate::swim::pending::Purpose;
use crate::swim::timers::Timer;
use crate::swim::view::View;
use crate::time::Time;
use crate::wire::message::Alive;

/// The maximum number of pings that this node sends to a returning member. After that, only regular probes
/// reach it.
const MAX_PINGS: u32 = 3;

/// The average number of members that ping a returning member at first. It doubles with each probe interval,
/// until a ping is answered.
const INITIAL_PINGERS: u32 = 5;

/// The limit for the average number of members that ping in one probe interval. More pings would harm a host
/// that was overloaded, or a cluster to which many hosts return at once.
const MAX_PINGERS: u32 = 200;

/// A failed member that claims to be alive, and has not answered yet.
#[derive(Debug)]
struct ReturnCheck {
    since: Time,
    seq_no: u32,
    pings: u32,
    /// The average number of members that ping in the next probe interval.
    pingers: u32,
}

/// The failed members that claim to be alive and have not answered yet.
#[derive(Debug, Default)]
pub struct ReturnChecks {
    pending: BTreeMap<NodeId, ReturnCheck>,
}

impl ReturnChecks {
    /// Starts to check whether a failed member that claims to be alive can be reached.
    pub fn begin(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) {
        let returned = ReturnCheck {
            since: cx.now,
            seq_no: cx.pending_requests.open(Purpose::Return(id)),
            pings: 0,
            pingers: INITIAL_PINGERS,
        };
        self.pending.insert(id, returned);
        // Delay the first ping. The member would piggyback its own alive message on the ack, and so waste a
        // transmission on a node that has it already.
        self.schedule_ping(cx, members, id, cx.config.profile.gossip_interval);
    }

    /// Restarts all checks after this node's address has changed, because the acks went to the old one.
    pub fn restart_pings(&mut self, cx: &mut Context<'_>, members: &Members) {
        for id in self.ids().collect::<Vec<_>>() {
            self.forget(cx, id);
            self.begin(cx, members, id);
        }
    }

    /// Schedules this node's next ping in a random time slot. The first slot is after `delay`, and the others
    /// follow one probe interval apart.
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

    /// Pings the member when its timer fires. If it is not declared failed again within twice the longest
    /// suspicion timeout, its return is accepted even without an answer.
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
            // Piggyback no gossip, or the member's own alive message would waste a transmission on that
            // member.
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

    /// Ends the check, and reports the member's return to the Serf layer. Returns false if no check was
    /// running.
    fn end(&mut self, cx: &mut Context<'_>, members: &Members, id: NodeId) -> bool {
        let was_running = self.forget(cx, id);
        if was_running && let Some(record) = members.get(id) {
            cx.delegate.member_answered(cx.now, &record.facts);
        }
        was_running
    }

    /// Confirms a member's return, because it has answered this node or a peer. The confirmation is
    /// broadcast, so that not every member has to ping it.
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

    /// Cancels the check without a report. Returns false if no check was running.
    pub fn forget(&mut self, cx: &mut Context<'_>, id: NodeId) -> bool {
        let Some(returned) = self.pending.remove(&id) else {
            return false;
        };
        cx.pending_requests.close(returned.seq_no);
        cx.timers.stop(Timer::Return(id));
        true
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
    use crate::swim::testing::{TestEnv, alive, start};
    use crate::wire::message::Ack;

    const T0: Time = Time::ZERO;

    /// A node that has just received an alive message from the failed member "b". Its other timers are
    /// cleared.
    fn returned() -> (Swim, TestEnv, NodeId) {
        let (mut swim, mut env) = start(1);
        env.requires_ack = true;
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 1));
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 1, "c");
        env.shared.timers = Default::default();
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 2));
        let id = swim.members().find("b").expect("a member");
        assert!(swim.detector.liveness.returns.pending.contains_key(&id));
        (swim, env, id)
    }

    /// Lets the timers run until `secs` seconds are over.
    fn run(swim: &mut Swim, env: &mut TestEnv, secs: u64) {
        let end = T0 + Duration::from_secs(secs);
        while let Some(due) = env.shared.timers.next().filter(|due| *due <= end) {
            swim.handle_tick(&mut env.at(due));
        }
    }

    #[test]
    fn a_failed_member_is_reported_as_recovered_when_it_acks_a_ping() {
        let (mut swim, mut env, _) = returned();
        run(&mut swim, &mut env, 2);
        assert!(!env.sent.is_empty() && env.sent.len() <= MAX_PINGS as usize);
        assert_eq!(env.answered.len(), 0);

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

        swim.detector.handle_ack(&mut env.at(T0), from, &ack);
        swim.detector.liveness.note_reached_at(&mut env.at(T0), from);
        assert_eq!(env.answered, ["b"]);
    }

    #[test]
    fn a_gossiped_recovery_confirmation_applies_only_to_its_own_incarnation() {
        let (mut swim, mut env, _) = returned();
        for (incarnation, answered) in [(1, 0), (2, 1), (2, 1)] {
            let reached_alive = Alive {
                reached: true,
                ..alive("b", 2, incarnation)
            };
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &reached_alive);
            assert_eq!(env.answered.len(), answered, "{incarnation}");
        }

        // The confirmation is rebroadcast.
        env.packets.clear();
        run(&mut swim, &mut env, 1);
        swim.detector.tick_gossip(&mut env.at(T0));
        let has_reached_flag = |packet: &Vec<u8>| packet.windows(7).any(|part| part == b"Reached");
        assert!(env.packets.iter().any(has_reached_flag));

        // A node that has missed the return learns of it and of its confirmation from one message.
        let (mut swim, mut env, id) = returned();
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 2, "c");
        let reached_alive = Alive {
            reached: true,
            ..alive("b", 2, 3)
        };
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &reached_alive);
        assert_eq!(
            (
                env.answered.len(),
                swim.detector.liveness.returns.pending.contains_key(&id)
            ),
            (1, false)
        );
    }

    #[test]
    fn a_member_that_fails_and_returns_again_has_only_one_ping_timer() {
        let (mut swim, mut env, id) = returned();
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 2, "c");
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 3));
        let all = env.shared.timers.len();
        env.shared.timers.stop(Timer::Return(id));
        assert_eq!(all - env.shared.timers.len(), 1);
    }

    #[test]
    fn the_number_of_members_that_ping_a_returning_member_grows_gradually() {
        const MEMBERS: u8 = 100;
        let first_ping_times: Vec<u64> = (1..=200)
            .map(|seed| {
                let (mut swim, mut env) = start(seed);
                env.requires_ack = true;
                for host in 2..=MEMBERS {
                    swim.detector
                        .liveness
                        .handle_alive(&mut env.at(T0), &alive(&format!("n{host}"), host, 1));
                }
                env.shared.timers = Default::default();
                swim.detector.liveness.returns.pending.clear();
                let id = swim.members().find("n9").expect("a member");
                swim.detector.liveness.returns.begin(
                    &mut env.at(T0),
                    &swim.detector.liveness.view.members,
                    id,
                );
                env.shared.timers.next().expect("its turn").since(T0).as_secs()
            })
            .collect();

        let pings_in = |second| first_ping_times.iter().filter(|at| **at == second).count();
        // 5 of 100 ping in the first second, then 10, 20, 40 and 80 % of those that have not pinged yet.
        assert!((3..=20).contains(&pings_in(0)), "{first_ping_times:?}");
        assert!(pings_in(0) < pings_in(2), "{first_ping_times:?}");
        assert!(
            first_ping_times.iter().all(|at| (0..=5).contains(at)),
            "{first_ping_times:?}"
        );
    }

    #[test]
    fn a_recovery_without_an_ack_is_accepted_after_twice_the_suspicion_timeout() {
        let (mut swim, mut env, _) = returned();
        // With two members a suspicion takes 24 s at most.
        run(&mut swim, &mut env, 47);
        assert_eq!((env.answered.len(), env.sent.len()), (0, MAX_PINGS as usize));
        run(&mut swim, &mut env, 50);
        assert_eq!(env.answered, ["b"]);
    }

    #[test]
    fn a_recovery_without_an_ack_is_not_accepted_while_the_member_is_suspected() {
        let (mut swim, mut env, _) = returned();
        run(&mut swim, &mut env, 47);
        swim.detector
            .liveness
            .suspect(&mut env.at(T0 + Duration::from_secs(47)), "b", 2, "c");
        run(&mut swim, &mut env, 50);
        assert_eq!(env.answered.len(), 0);
        run(&mut swim, &mut env, 100);
        assert_eq!(
            (env.answered.len(), swim.detector.liveness.returns.pending.len()),
            (0, 0)
        );
    }

    #[test]
    fn the_recovery_of_a_member_that_fails_again_is_not_reported() {
        let (mut swim, mut env, id) = returned();
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 2, "c");
        assert!(!swim.detector.liveness.returns.pending.contains_key(&id));
        run(&mut swim, &mut env, 100);
        assert_eq!(env.answered.len(), 0);
    }
}
