//! Tests of gossip as a whole: the choice of targets, the timing of rounds, and the saving of
//! retransmissions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::relays::Relays;
use super::rounds::BACKLOG_INTERVAL_DIVISOR;
use super::targets::neighbours;
use crate::swim::Swim;
use crate::swim::testing::{TestEnv, alive, start};
use crate::swim::timers::Timer;
use crate::time::Time;

#[test]
fn random_gossip_targets_are_distinct_and_evenly_distributed() {
    for (listed, wanted) in [(0, 3), (1, 3), (2, 3), (3, 3), (4, 3), (30, 3), (5, 0)] {
        let (mut swim, mut env) = start(listed as u64 + 7);
        let names: Vec<String> = (0..listed).map(|i| format!("n{i}")).collect();
        for (i, name) in names.iter().enumerate() {
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(name, 10 + i as u8, 1));
        }
        let me = swim.members().me();

        let mut picks = BTreeMap::new();
        for _ in 0..400 {
            let picked = swim
                .detector
                .liveness
                .view
                .members
                .pick(&mut env.shared.rng, wanted, |id, _| id != me);
            let distinct: BTreeSet<_> = picked.iter().map(|facts| facts.name.clone()).collect();
            assert_eq!(distinct.len(), wanted.min(listed), "{wanted} of {listed}");
            assert_eq!(picked.len(), distinct.len());
            for name in distinct {
                *picks.entry(name).or_insert(0) += 1;
            }
        }

        if wanted > 0 {
            assert_eq!(picks.len(), listed, "somebody was never picked");
            let mean = 400 * wanted.min(listed) / listed.max(1);
            assert!(picks.values().all(|&n| n > mean / 3 && n < mean * 3), "{picks:?}");
        }
    }
}

fn host(address: std::net::SocketAddr) -> u8 {
    match address.ip() {
        std::net::IpAddr::V4(ip) => ip.octets()[3],
        other => panic!("{other}"),
    }
}

#[test]
fn ring_neighbours_receive_every_message_even_under_backlog() {
    let (mut swim, mut env) = start(3);
    for i in 0..30 {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
    }
    while !swim.detector.liveness.view.sender.queue.is_empty() {
        swim.detector.tick_gossip(&mut env.at(Time::ZERO));
    }

    let ring = neighbours(
        &env.at(Time::ZERO),
        &mut swim.detector.liveness.view.members,
        &Relays::default(),
    );
    assert_eq!(ring.len(), 4);
    let ring: Vec<u8> = ring.iter().map(|facts| host(facts.socket())).collect();

    // A packet holds only nine of these messages, so each neighbour needs several packets.
    let update = |i: u32| [vec![8], i.to_be_bytes().to_vec(), vec![0; 145]].concat();
    for i in 0..90 {
        swim.detector
            .liveness
            .view
            .sender
            .queue
            .push(None, update(i), None);
    }
    env.shared.timers = Default::default();

    let mut heard: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
    let mut sends = vec![0; 90];
    let now = Time::from_nanos(1_000_000_000);
    env.shared.timers.set(now, Timer::Gossip);
    swim.schedule_gossip(&mut env.at(now));
    while let Some(at) = env.shared.timers.next() {
        env.sent.clear();
        env.packets.clear();
        swim.handle_tick(&mut env.at(at));
        swim.schedule_gossip(&mut env.at(at));
        for (to, packet) in env.sent.iter().zip(&env.packets) {
            for i in (0..90).filter(|&i| holds(packet, &update(i))) {
                heard.entry(host(*to)).or_default().push(i);
                sends[i as usize] += 1;
            }
        }
    }

    assert_eq!(sends, vec![8; 90]);
    // The nearest three neighbours get the first, fourth and seventh of each message's eight transmissions.
    for neighbour in &ring[..3] {
        let mut all = heard[neighbour].clone();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all, (0..90).collect::<Vec<_>>());
    }
    assert!(heard.len() > 15, "the others are told by chance");
}

#[test]
fn with_one_gossip_target_per_round_all_members_get_gossip() {
    let (mut swim, mut env) = start(3);
    for i in 0..30 {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
    }
    env.shared.config.profile.gossip_nodes = 1;
    let members = &mut swim.detector.liveness.view.members;
    assert!(neighbours(&env.at(Time::ZERO), members, &Relays::default()).is_empty());

    env.sent.clear();
    for i in 0..200 {
        swim.detector
            .liveness
            .view
            .sender
            .queue
            .push(None, vec![8, i], None);
        swim.detector.tick_gossip(&mut env.at(Time::ZERO));
    }

    let recipients: BTreeSet<_> = env.sent.iter().collect();
    assert_eq!(recipients.len(), 30);
}

fn holds(packet: &[u8], message: &[u8]) -> bool {
    packet.windows(message.len()).any(|part| part == message)
}

/// They resume on their original schedule.
#[test]
fn a_lone_node_suspends_its_timers_until_a_member_joins() {
    let (mut swim, mut env) = start(1);
    let first = env.shared.timers.next().unwrap();
    let profile = env.shared.config.profile.clone();

    swim.handle_tick(&mut env.at(first + profile.probe_interval));
    // Only the push/pull timer is still running, and it has not fired yet.
    let next = env.shared.timers.next().unwrap();
    assert!(next > Time::ZERO + profile.push_pull_interval, "{next:?}");
    let suspended = env.shared.timers.suspended.clone();
    assert_eq!(suspended.len(), 2);

    let now = first + Duration::from_secs(20);
    swim.detector
        .liveness
        .handle_alive(&mut env.at(now), &alive("other", 10, 1));
    assert_eq!(env.shared.timers.suspended, []);
    let soon = env.shared.timers.next().unwrap();
    assert!(soon >= now && soon <= now + profile.gossip_interval, "{soon:?}");
    let step =
        |(_, due, interval): &(Timer, Time, Duration)| soon.since(*due).as_nanos() % interval.as_nanos() == 0;
    assert!(suspended.iter().any(step), "{soon:?} {suspended:?}");
}

/// They resume on their original schedule.
#[test]
fn gossip_rounds_pause_while_the_queue_is_empty() {
    let (mut swim, mut env) = start(1);
    for i in 0..9 {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
    }
    env.shared.timers = Default::default();
    env.shared.timers.set(Time::ZERO, Timer::Gossip);
    let interval = env.shared.config.profile.gossip_interval;

    let mut now = Time::ZERO;
    while let Some(due) = env.shared.timers.next() {
        now = due;
        swim.handle_tick(&mut env.at(now));
        swim.schedule_gossip(&mut env.at(now));
    }
    assert!(swim.detector.liveness.view.sender.queue.is_empty());

    // A quarter of an interval after a round would have been due.
    now = now + interval * 7 + interval / 4;
    swim.schedule_gossip(&mut env.at(now));
    assert_eq!(env.shared.timers.next(), None, "there is nothing to say");

    swim.detector
        .liveness
        .handle_alive(&mut env.at(now), &alive("n3", 13, 2));
    swim.schedule_gossip(&mut env.at(now));
    env.shared.timers.stop(Timer::Eager);
    assert_eq!(env.shared.timers.next(), Some(now + interval * 3 / 4));
    assert_eq!(env.shared.timers.suspended, []);
}

#[test]
fn gossip_rounds_continue_while_a_member_is_suspected() {
    let (mut swim, mut env) = start(1);
    for i in 0..9 {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive(&format!("n{i}"), 10 + i, 1));
    }
    swim.detector
        .liveness
        .suspect(&mut env.at(Time::ZERO), "n3", 1, "n4");
    while !swim.detector.liveness.view.sender.queue.is_empty() {
        swim.detector.tick_gossip(&mut env.at(Time::ZERO));
    }
    env.shared.timers = Default::default();

    swim.detector.tick_gossip(&mut env.at(Time::ZERO));
    assert_eq!(
        env.shared.timers.next(),
        Some(Time::ZERO + env.shared.config.profile.gossip_interval)
    );
}

#[test]
fn dead_members_get_gossip_without_using_up_retransmissions() {
    let (mut swim, mut env) = start(1);
    let now = Time::ZERO;
    for (i, name) in ["living", "dead", "dead too"].into_iter().enumerate() {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(now), &alive(name, 10 + i as u8, 1));
    }
    for name in ["dead", "dead too"] {
        swim.detector
            .liveness
            .handle_dead(&mut env.at(now), name, 1, "living");
    }

    let mut heard = BTreeMap::new();
    while !swim.detector.liveness.view.sender.queue.is_empty() {
        swim.detector.tick_gossip(&mut env.at(now));
    }
    for to in &env.sent {
        *heard.entry(to.ip().to_string()).or_insert(0) += 1;
    }

    // With four members, each message has four transmissions. All go to the live member; the others get
    // copies.
    let each = ["10.0.0.10", "10.0.0.11", "10.0.0.12"].map(|ip| heard.get(ip).copied());
    assert_eq!(each, [Some(4), Some(4), Some(4)], "{heard:?}");
}

#[test]
fn duplicates_of_an_update_reduce_its_retransmissions_in_large_clusters() {
    let sends = |members: u32, least, copy: &dyn Fn(&mut Swim, &mut TestEnv)| {
        let (mut swim, mut env) = start(3);
        env.shared.config.profile.gossip_least = least;
        for i in 0..members {
            let name = format!("n{i}");
            swim.detector
                .liveness
                .handle_alive(&mut env.at(Time::ZERO), &alive(&name, i as u8, 1));
        }
        while !swim.detector.liveness.view.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut env.at(Time::ZERO));
        }
        env.sent.clear();
        env.packets.clear();
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("n7", 7, 5));
        for _ in 0..20 {
            copy(&mut swim, &mut env);
        }
        while !swim.detector.liveness.view.sender.queue.is_empty() {
            swim.detector.tick_gossip(&mut env.at(Time::ZERO));
        }
        env.sent.len()
    };

    let same = |swim: &mut Swim, env: &mut TestEnv| {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("n7", 7, 5));
    };
    let older = |swim: &mut Swim, env: &mut TestEnv| {
        swim.detector
            .liveness
            .handle_alive(&mut env.at(Time::ZERO), &alive("n7", 7, 4));
    };
    let suspect = |swim: &mut Swim, env: &mut TestEnv| {
        swim.detector
            .liveness
            .suspect(&mut env.at(Time::ZERO), "n7", 5, "n8")
    };
    let dead = |swim: &mut Swim, env: &mut TestEnv| {
        swim.detector
            .liveness
            .handle_dead(&mut env.at(Time::ZERO), "n7", 5, "n8")
    };

    assert_eq!(sends(150, 4, &older), 12);
    for copy in [&same as &dyn Fn(&mut Swim, &mut TestEnv), &suspect, &dead] {
        assert_eq!(sends(150, 4, copy), 4);
        assert_eq!(sends(150, 0, copy), 12, "as with Serf");
        assert_eq!(sends(50, 4, copy), 8);
    }
}

/// Before that, the node is alone and keeps its own alive message queued.
#[test]
fn a_backlog_shortens_the_gossip_interval() {
    let (mut swim, mut env) = start(1);
    for i in 1..50 {
        swim.detector
            .tick_gossip(&mut env.at(Time::ZERO + Duration::from_secs(i)));
    }
    assert_eq!(swim.detector.liveness.view.sender.queue.len(), 1);
    assert_eq!(env.sent, []);

    let now = Time::ZERO + Duration::from_secs(100);
    for i in 0..200 {
        let name = format!("a-node-with-quite-a-long-name-{i}");
        swim.detector
            .liveness
            .handle_alive(&mut env.at(now), &alive(&name, 1 + i as u8, 1));
    }
    env.shared.timers = Default::default();

    swim.detector.tick_gossip(&mut env.at(now));
    assert_eq!(env.sent.len(), 3);
    let quick = env.shared.config.profile.gossip_interval / BACKLOG_INTERVAL_DIVISOR;
    assert_eq!(env.shared.timers.next(), Some(now + quick));
}
