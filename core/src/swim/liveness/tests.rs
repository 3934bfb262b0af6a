mod accusations;
mod claims;
mod isolation;
mod reminders;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::addr::RawAddr;
use crate::bounds::{MAX_INCARNATION, MAX_INCARNATION_STEP, MAX_MEMBERS};
use crate::swim::gossip::packet::PacketBuilder;
use crate::swim::gossip::queue::{MessageSelection, Token};
use crate::swim::members::{may_accuse, may_claim};
use crate::swim::suspects::suspicion::IndirectProbe;
use crate::swim::testing::{TestEnv, alive, start};
use crate::swim::timers::Timer;
use crate::swim::{PeerError, Swim, encoded};
use crate::time::Time;
use crate::wire::message::{Alive, Dead, Suspect};

const T0: Time = Time::ZERO;

impl Liveness {
    /// Suspects a member as if `from` had sent a suspect message.
    pub fn suspect(&mut self, cx: &mut Context<'_>, node: &str, incarnation: u32, from: &str) {
        let suspect = Suspect {
            from,
            incarnation,
            node,
            refused: false,
        };
        self.accuse(cx, &suspect);
    }
}

fn dead<'a>(node: &'a str, from: &'a str, incarnation: u32) -> Dead<'a> {
    Dead {
        incarnation,
        node,
        from,
    }
}

fn state(swim: &Swim, node: &str) -> Option<(State, u32)> {
    let record = swim.members().by_name(node)?;
    Some((record.state, record.incarnation))
}

/// Starts a node that lists these members, at the addresses from 10.0.0.2 upwards.
fn node_with_members(names: &[&str]) -> (Swim, TestEnv) {
    let (mut swim, mut env) = start(1);
    for (host, name) in (2..).zip(names) {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive(name, host, 1));
    }
    (swim, env)
}

fn addr(host: u8) -> SocketAddr {
    ([10, 0, 0, host], 7946).into()
}

fn tags(tags: &[(&str, &str)]) -> Vec<u8> {
    encoded(|out| crate::wire::encode_tags(tags.iter().copied(), out))
}

/// Empties the broadcast queue.
fn finish_gossip(liveness: &mut Liveness) {
    let queue = &mut liveness.view.sender.queue;
    while !queue.is_empty() {
        queue.fill(&mut PacketBuilder::new(1400, 0), 1, MessageSelection::ALL);
    }
}

#[test]
fn incarnations_too_high_to_refute_are_rejected() {
    let (half, step) = (MAX_INCARNATION, MAX_INCARNATION_STEP);
    for (current, claimed, claim, accuse) in [
        (1, 2, true, true),
        (1, half, true, true),
        (1, half + 1, true, false),
        (1, half + step, true, false),
        (1, half + step + 1, false, false),
        (half + 7, half + 7, true, true),
        (half + 7, half + 8, true, false),
        (half + 7, half + 7 + step, true, false),
        (1, u32::MAX, false, false),
        (u32::MAX - 1, u32::MAX, false, false),
        (u32::MAX - 1, u32::MAX - 1, true, true),
    ] {
        assert_eq!(may_claim(current, claimed), claim, "{current} {claimed}");
        assert_eq!(may_accuse(current, claimed), accuse, "{current} {claimed}");
    }
}

/// The deadlines of other suspicions do not move.
#[test]
fn confirmations_after_the_minimum_timeout_end_a_suspicion_at_once() {
    let (mut swim, mut env) = start(1);
    for (host, name) in (2..).zip(["b", "c", "d", "e"]) {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive(name, host, 1));
    }
    // Run only the suspicion timers, and do not extend them for silence.
    env.shared.timers = Default::default();
    env.shared.config.profile.refinements.minds_silence = false;

    swim.detector.liveness.suspect(&mut env.at(T0), "b", 1, "c");
    swim.detector
        .liveness
        .suspect(&mut env.at(T0 + Duration::from_secs(2)), "d", 1, "c");
    let now = T0 + Duration::from_secs(10);
    // An overdue reminder would look like a pause of the process.
    run_suspicions(&mut swim, &mut env, now);
    let others_end = swim.detector.liveness.suspects.deadlines().into_iter().max();
    for from in ["d", "e"] {
        swim.detector.liveness.suspect(&mut env.at(now), "b", 1, from);
    }
    swim.handle_tick(&mut env.at(now));

    assert_eq!(state(&swim, "b"), Some((State::Dead, 1)));
    assert_eq!(state(&swim, "d"), Some((State::Suspect, 1)));
    let left = swim.detector.liveness.suspects.deadlines();
    assert_eq!(Some(left), others_end.map(|end| vec![end]));
}

/// Fires all timers that are due up to `end`.
fn run_suspicions(swim: &mut Swim, env: &mut TestEnv, end: Time) {
    while let Some(due) = env.shared.timers.next().filter(|due| *due <= end) {
        swim.handle_tick(&mut env.at(due));
    }
}

#[test]
fn a_node_that_receives_nothing_delays_declaring_a_failure_up_to_a_limit() {
    let secs = |secs| T0 + Duration::from_secs(secs);
    // With five members, an unconfirmed suspicion takes 24 s, and is delayed by at most another 24 s.
    for (others, hears_at, ends_at) in [
        // Other members are alive, so the silence suggests that this node is isolated.
        (3, None, 48),
        // Messages arrive from the start.
        (3, Some(1), 24),
        // The silence ends, and the suspicion is extended by its length, up to the limit.
        (3, Some(20), 44),
        (3, Some(30), 48),
        // All other members are dead, so silence is expected.
        (0, None, 24),
    ] {
        let (mut swim, mut env) = start(1);
        let names = ["b", "c", "d", "e"];
        for (host, name) in (2..).zip(names) {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive(name, host, 1));
        }
        for name in &names[1 + others..] {
            swim.detector.liveness.handle_dead(&mut env.at(T0), name, 1, "me");
        }
        // Run only the suspicion's timer.
        env.shared.timers = Default::default();

        swim.detector.liveness.suspect(&mut env.at(T0), "b", 1, "me");
        if let Some(at) = hears_at {
            run_suspicions(&mut swim, &mut env, secs(at));
            // A datagram that carries no new information.
            swim.record_datagram(&mut env.at(secs(at)), ([10, 0, 0, 3], 7946).into(), 1400);
        }

        // From then on, a message arrives each second; without `hears_at`, none ever does.
        let first = hears_at.unwrap_or(100);
        let mut ended = None;
        for second in 1..100 {
            run_suspicions(&mut swim, &mut env, secs(second));
            if second > first {
                swim.detector
                    .liveness
                    .note_message(&mut env.at(secs(second)), None);
            }
            if ended.is_none() && state(&swim, "b") == Some((State::Dead, 1)) {
                ended = Some(second);
            }
        }

        assert_eq!(ended, Some(ends_at), "{others} others, hears at {hears_at:?}");
    }
}

#[test]
fn a_datagram_from_the_node_itself_does_not_count_as_traffic_for_isolation_detection() {
    let (mut swim, mut env) = start(1);
    for (host, name) in (2..).zip(["b", "c", "d"]) {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive(name, host, 1));
    }

    let own = env.shared.config.facts.socket();
    for (from, is_silent) in [(own, true), (([10, 0, 0, 2], 7946).into(), false)] {
        let now = T0 + Duration::from_secs(10);
        swim.record_datagram(&mut env.at(now), from, 100);
        assert_eq!(
            swim.detector
                .liveness
                .isolation
                .is_silent(&env.at(now), Duration::from_secs(1)),
            is_silent,
            "{from}"
        );
    }
}

#[test]
fn alive_suspect_and_dead_messages_override_by_incarnation() {
    // Each step is a message, and the state and incarnation of "b" afterwards.
    enum Received {
        Alive(u32),
        Suspect(u32),
        Dead(u32),
        Left(u32),
    }
    use State::{Alive as A, Dead as D, Left as L, Suspect as S};

    let (mut swim, mut env) = start(1);
    for (i, (input, expected)) in [
        (Received::Dead(1), None),
        (Received::Suspect(1), None),
        (Received::Alive(0), None),
        (Received::Alive(3), Some((A, 3))),
        (Received::Alive(2), Some((A, 3))),
        (Received::Suspect(2), Some((A, 3))),
        (Received::Suspect(3), Some((S, 3))),
        (Received::Alive(3), Some((S, 3))),
        (Received::Alive(4), Some((A, 4))),
        (Received::Suspect(5), Some((S, 5))),
        (Received::Dead(4), Some((S, 5))),
        (Received::Dead(5), Some((D, 5))),
        (Received::Suspect(9), Some((D, 5))),
        (Received::Alive(5), Some((D, 5))),
        // A dead message with a higher incarnation blocks older alive messages.
        (Received::Dead(7), Some((D, 7))),
        (Received::Alive(6), Some((D, 7))),
        (Received::Alive(8), Some((A, 8))),
        (Received::Left(8), Some((L, 8))),
        (Received::Dead(8), Some((L, 8))),
        (Received::Alive(8), Some((L, 8))),
        (Received::Alive(9), Some((A, 9))),
        // The member has rejoined unnoticed, and then failed.
        (Received::Left(9), Some((L, 9))),
        (Received::Left(10), Some((L, 10))),
        (Received::Dead(11), Some((D, 11))),
    ]
    .into_iter()
    .enumerate()
    {
        match input {
            Received::Alive(i) => swim
                .detector
                .liveness
                .handle_alive(&mut env.at(T0), &alive("b", 2, i)),
            Received::Suspect(i) => swim.detector.liveness.suspect(&mut env.at(T0), "b", i, "x"),
            Received::Dead(i) => {
                let dead = dead("b", "x", i);
                swim.detector
                    .liveness
                    .handle_dead(&mut env.at(T0), dead.node, dead.incarnation, dead.from);
            }
            Received::Left(i) => swim.detector.liveness.handle_dead(&mut env.at(T0), "b", i, "b"),
        }
        assert_eq!(state(&swim, "b"), expected, "step {i}");
    }

    assert_eq!(env.joined, ["me", "b", "b", "b"]);
    assert_eq!(env.gone, ["b", "b", "b"]);
}

/// After a failure it does.
#[test]
fn a_members_new_address_needs_no_verification_after_a_leave() {
    for (from, moves) in [("x", false), ("b", true)] {
        let (mut swim, mut env) = start(1);
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 2, 5));
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 5, from);
        // The new owner starts at incarnation 1 and need not know the old one's.
        swim.detector
            .liveness
            .handle_alive(&mut env.at(T0), &alive("b", 3, 1));
        let moved =
            swim.members().by_name("b").map(|record| record.facts.addr) == Some(RawAddr::V4([10, 0, 0, 3]));
        assert_eq!(moved, moves, "after a death from {from}");
        assert_eq!(swim.detector.liveness.disputes.len().0, usize::from(!moves));
    }
}

#[test]
fn an_unusable_address_is_reported_again_when_its_member_returns() {
    let (mut swim, mut env) = start(1);
    // "b" announces the address of this node.
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("b", 1, 1));

    env.shared.peer_errors.repeats.over(PeerError::Address, "b");
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("b", 1, 2));
    assert_eq!(
        env.shared.peer_errors.repeats.remembered(),
        0,
        "nothing is new about it"
    );

    swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 2, "x");
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("b", 1, 3));
    assert_eq!(env.shared.peer_errors.repeats.remembered(), 1);
}

fn bytes(alive: Alive<'_>) -> Vec<u8> {
    encoded(|out| alive.encode(out))
}

#[test]
fn a_duplicate_alive_message_hits_the_cache_until_the_member_changes_its_address() {
    let (mut swim, mut env) = start(1);
    let (here, there) = (alive("b", 2, 5), alive("b", 3, 4));
    assert!(!swim.handle_cached_alive(&mut env.at(T0), &bytes(here)));
    swim.detector.liveness.handle_alive(&mut env.at(T0), &here);
    assert!(swim.handle_cached_alive(&mut env.at(T0), &bytes(here)));
    assert!(!swim.handle_cached_alive(&mut env.at(T0), &bytes(there)));
    // After a leave, the name may move to any address, including an earlier one.
    for (old, new) in [(here, there), (there, here), (here, there)] {
        swim.detector.liveness.handle_dead(&mut env.at(T0), "b", 9, "b");
        assert!(swim.handle_cached_alive(&mut env.at(T0), &bytes(old)));
        swim.detector.liveness.handle_alive(&mut env.at(T0), &new);
        assert_eq!(state(&swim, "b"), Some((State::Alive, new.incarnation)));
        assert!(swim.handle_cached_alive(&mut env.at(T0), &bytes(new)));
        assert!(!swim.handle_cached_alive(&mut env.at(T0), &bytes(old)));
    }
}

#[test]
fn duplicates_of_an_alive_message_count_towards_its_retransmit_limit() {
    let (mut swim, mut env) = start(1);
    env.shared.config.profile.gossip_least = 1;
    let (old, new) = (alive("b", 2, 1), alive("b", 2, 2));
    swim.detector.liveness.handle_alive(&mut env.at(T0), &old);
    swim.detector.liveness.handle_alive(&mut env.at(T0), &new);

    // Send each broadcast once. Without duplicates from peers, it would be sent four times.
    let limit = swim
        .detector
        .liveness
        .view
        .sender
        .retransmit_limit(&env.at(Time::ZERO), swim.members());
    swim.detector.liveness.view.sender.queue.fill(
        &mut PacketBuilder::new(1400, 0),
        limit,
        MessageSelection::ALL,
    );

    for (message, waiting) in [(old, 2), (new, 1)] {
        for _ in 1..limit {
            assert!(swim.handle_cached_alive(&mut env.at(T0), &bytes(message)));
        }
        assert_eq!(swim.detector.liveness.view.sender.queue.len(), waiting);
    }
}

#[test]
fn a_node_refutes_suspect_and_dead_messages_until_it_leaves() {
    let (mut swim, mut env) = start(1);
    swim.detector.liveness.suspect(&mut env.at(T0), "me", 50, "x");
    assert_eq!(swim.incarnation(), 51);

    swim.detector
        .liveness
        .handle_dead(&mut env.at(T0), "me", 60, "me");
    assert_eq!(swim.incarnation(), 61);
    assert_eq!(env.shared.health_score(), 2);

    swim.detector.liveness.suspect(&mut env.at(T0), "me", 60, "x");
    assert_eq!(swim.incarnation(), 61, "old news");

    // The check of this claimed address is still running when the node leaves.
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("me", 9, 70));
    swim.leave(&mut env.at(T0), Token(1));
    run_suspicions(&mut swim, &mut env, T0 + Duration::from_secs(1));
    swim.detector.liveness.suspect(&mut env.at(T0), "me", 61, "x");
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("me", 1, 99));
    swim.detector.liveness.handle_dead(&mut env.at(T0), "me", 61, "x");
    assert_eq!(state(&swim, "me"), Some((State::Left, 61)));
}

#[test]
fn a_system_suspend_does_not_extend_a_later_suspicion() {
    // Otherwise a node that was suspended for an hour would keep a dead member for another hour.
    let (mut swim, mut env) = start(1);
    swim.detector
        .liveness
        .handle_alive(&mut env.at(T0), &alive("b", 2, 1));
    let woke = T0 + Duration::from_secs(300);
    swim.detector.liveness.suspect(&mut env.at(woke), "b", 1, "x");
    for step in 0..=40 {
        assert_eq!(state(&swim, "b"), Some((State::Suspect, 1)), "step {step}");
        swim.handle_tick(&mut env.at(woke + step * Duration::from_millis(100)));
    }
    assert_eq!(state(&swim, "b"), Some((State::Dead, 1)));
}
