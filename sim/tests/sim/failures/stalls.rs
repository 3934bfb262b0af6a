//! Hosts that stall periodically, such as overloaded virtual machines or those taking disk snapshots, still detect
//! failures.

use std::time::Duration;

use fyrd_core::serf::{Command, MemberStatus};
use fyrd_core::wire::{Message, Scratch, decode_datagram};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

/// A cluster of `agents` hosts, in which each survivor stalls for `stall_ms` in every `period_ms`.
#[derive(Clone, Copy, Debug)]
struct StallPattern {
    agents: usize,
    stall_ms: u64,
    period_ms: u64,
}

/// The result of one run.
struct Detection {
    /// The time until the last survivor detected the failure.
    last: Option<Duration>,
    /// How often a live node was declared failed.
    false_positives: usize,
}

/// Kills one agent while the others stall periodically. `as_serf` disables Fyrd's additions to Lifeguard.
fn measure_detection(seed: u64, pattern: StallPattern, as_serf: bool) -> Detection {
    const STEP_MS: u64 = 50;
    let mut config = WorldConfig::new(seed);
    config.profile.refinements.notices_pauses = !as_serf;
    config.profile.refinements.minds_silence = !as_serf;
    let mut world = World::new(config);
    let hosts = world.cluster(pattern.agents);

    let victim = hosts[0];
    let survivors = &hosts[1..];
    let phase = |host: HostId| (seed * 7919 + host.0 as u64 * 2741) % pattern.period_ms;
    let kill_at = 30_000 + seed * 331 % pattern.period_ms / STEP_MS * STEP_MS;
    let mut killed = None;

    for now in (0..400_000).step_by(STEP_MS as usize) {
        for &host in survivors {
            let at = (now + phase(host)) % pattern.period_ms;
            if at < STEP_MS {
                world.freeze(host);
            } else if (pattern.stall_ms..pattern.stall_ms + STEP_MS).contains(&at) {
                world.thaw(host);
            }
        }
        if now == kill_at {
            world.crash(victim);
            killed = Some(world.now());
        }
        world.run_for(Duration::from_millis(STEP_MS));
        let detected = |&host: &HostId| !world.failures(&[host], &[victim]).is_empty();
        if killed.is_some() && survivors.iter().all(detected) {
            break;
        }
    }

    let killed = killed.expect("it was killed");
    let detected = |&host: &HostId| {
        let times = world.failures(&[host], &[victim]);
        times.iter().find(|at| **at >= killed).map(|at| at.since(killed))
    };
    let times: Option<Vec<Duration>> = survivors.iter().map(detected).collect();
    Detection {
        last: times.and_then(|times| times.into_iter().max()),
        false_positives: world.failures(survivors, survivors).len(),
    }
}

#[test]
#[ignore = "slow"]
fn stalling_hosts_detect_failures_about_as_fast_as_with_serf() {
    const SEEDS: u64 = 15;
    for (agents, stall_ms, period_ms) in [
        (2, 1200, 4000),
        (3, 1200, 2500),
        (5, 2000, 5000),
        (10, 2000, 5000),
    ] {
        let pattern = StallPattern {
            agents,
            stall_ms,
            period_ms,
        };
        let [serf, fyrd] = [true, false].map(|as_serf| {
            let mut runs: Vec<Detection> = (1..=SEEDS)
                .map(|seed| measure_detection(seed, pattern, as_serf))
                .collect();
            runs.sort_by_key(|run| run.last);
            let false_positives: usize = runs.iter().map(|run| run.false_positives).sum();
            (runs[runs.len() / 2].last, false_positives)
        });

        let (Some(serf_last), Some(fyrd_last)) = (serf.0, fyrd.0) else {
            panic!("{pattern:?}: not noticed: {serf:?} {fyrd:?}");
        };
        assert!(
            fyrd_last.as_secs_f64() < 1.5 * serf_last.as_secs_f64(),
            "{pattern:?}: {serf:?} {fyrd:?}"
        );
        assert!(fyrd.1 <= serf.1, "{pattern:?}: {serf:?} {fyrd:?}");
    }
}

/// Runs the world while each of these hosts gets the CPU for `STEP` of each `period`.
fn starve(world: &mut World, hosts: &[HostId], period: Duration, duration: Duration) {
    const STEP: Duration = Duration::from_millis(50);
    let steps = |nanos: u128| (nanos / STEP.as_nanos()) as usize;
    for _ in 0..steps(duration.as_nanos()) {
        let turn = steps(world.now().as_nanos().into());
        for &host in hosts {
            match (turn + host.0 * 7) % steps(period.as_nanos()) {
                0 => world.thaw(host),
                _ => world.freeze(host),
            }
        }
        world.run_for(STEP);
    }
}

/// Starves a cluster of CPU time. Returns the packets per node and second after the first 30 s, and the number of false
/// positives.
fn measure_starvation(seed: u64, period: Duration, notices: bool) -> (f64, usize) {
    const HALF_A_MINUTE: Duration = Duration::from_secs(30);
    let mut config = WorldConfig::new(seed);
    config.profile.refinements.notices_pauses = notices;
    let mut world = World::new(config);
    let hosts = world.cluster(40);
    starve(&mut world, &hosts, period, HALF_A_MINUTE);
    world.tap();
    starve(&mut world, &hosts, period, HALF_A_MINUTE);
    (
        world.tapped().len() as f64 / HALF_A_MINUTE.as_secs_f64() / hosts.len() as f64,
        world.failures(&hosts, &hosts).len(),
    )
}

/// Models a host with a thousand agents, or a container with too little CPU time. All acks are late, and more probes
/// would delay them further.
#[test]
#[ignore = "slow"]
fn hosts_that_seldom_get_cpu_time_do_not_amplify_their_traffic() {
    for (seed, period) in [(1, 700), (2, 1000)] {
        let period = Duration::from_millis(period);
        let [as_serf, fyrd] = [false, true].map(|notices| measure_starvation(seed, period, notices));
        assert!(
            fyrd.0 < as_serf.0 / 2.0 && fyrd.0 < 2.5,
            "{period:?}: {as_serf:?} {fyrd:?}"
        );
        assert_eq!(fyrd.1, 0, "{period:?}");
    }
}

/// Runs the world while the timers of these hosts are up to 400 ms late.
fn overload(world: &mut World, hosts: &[HostId], seconds: u64) {
    starve(
        world,
        hosts,
        Duration::from_millis(450),
        Duration::from_secs(seconds),
    );
}

fn with_snapshots(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let link = Link::lan().losing(0.02);
    let mut world = World::new(WorldConfig {
        link,
        ..WorldConfig::new(seed)
    });
    let hosts = world.preformed_with(count, |config| config.records = true);
    (world, hosts)
}

/// Ten hosts of an overloaded cluster take 6 s to restart. Returns the number of datagrams, and of suspicions in them.
fn cost_of_restarts(seed: u64, count: usize) -> (usize, usize) {
    let (mut world, hosts) = with_snapshots(seed, count);
    overload(&mut world, &hosts, 15);

    world.tap();
    let (restarted, others) = hosts.split_at(10);
    for &host in restarted {
        world.crash(host);
    }
    overload(&mut world, others, 6);
    for &host in restarted {
        world.start(host);
    }
    overload(&mut world, &hosts, 15);
    assert!(world.all_alive(&hosts), "seed {seed}");
    assert_eq!(world.failures(&hosts, others), [], "seed {seed}");

    let mut datagrams = 0;
    let mut suspicions = 0;
    for packet in world.tapped().iter().filter(|packet| packet.is_datagram) {
        let mut scratch = Scratch::default();
        let datagram = decode_datagram(&packet.plain, &mut scratch).expect("a datagram");
        let messages = datagram.messages.iter();
        suspicions += messages.filter(|it| matches!(it, Message::Suspect(_))).count();
        datagrams += 1;
    }
    (datagrams, suspicions)
}

/// The rules for overload begin at 100 members, so 99 show the cost without them.
#[test]
#[ignore = "slow"]
fn slow_restarts_in_an_overloaded_cluster_cause_no_suspicions() {
    for seed in 1..=2 {
        let [without, with] = [99, 100].map(|count| cost_of_restarts(seed, count));
        assert!(
            with.0 < without.0 * 3 / 5 && with.1 == 0 && without.1 > 1000,
            "seed {seed}: {without:?} {with:?}"
        );
    }
}

#[test]
fn an_overloaded_cluster_delivers_events_and_detects_failures() {
    // Members that are not overloaded still raise suspicions without delay.
    for (healthy, seconds) in [(0, 60), (50, 15)] {
        let (mut world, hosts) = with_snapshots(1, 110);
        let (victims, others) = hosts.split_at(2);
        let slow = &others[healthy..];
        overload(&mut world, slow, 15);

        world.crash(victims[0]);
        world.vanish(victims[1]);
        let name = "deploy".to_owned();
        let payload = Vec::new();
        let coalesce = false;
        world.thaw(slow[0]);
        world.command(
            slow[0],
            Command::UserEvent {
                name,
                payload,
                coalesce,
            },
        );
        overload(&mut world, slow, 3);
        assert!(
            others
                .iter()
                .all(|&host| world.host(host).user_events().len() == 1)
        );

        overload(&mut world, slow, seconds - 3);
        for &victim in victims {
            assert!(
                world.all_see(others, victim, MemberStatus::Failed),
                "{healthy} healthy, {victim:?}"
            );
        }
        assert_eq!(world.failures(others, others), []);
    }
}
