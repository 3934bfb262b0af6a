//! Hosts that stand still now and then (overloaded virtual machines, snapshots of their disks) still notice
//! who has died.

use std::time::Duration;

use fyrd_core::serf::{Command, MemberStatus};
use fyrd_core::wire::{Message, Scratch, decode_datagram};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

/// So many agents, of which the survivors stand still for so long in each period, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Shape {
    agents: usize,
    stall_ms: u64,
    period_ms: u64,
}

/// The result of one run.
struct Notice {
    /// After what time the last of the survivors knew.
    last: Option<Duration>,
    /// The number of living nodes that were taken for dead.
    mistakes: usize,
}

/// Kills one agent of a cluster whose survivors stand still now and then. `as_serf`: without Fyrd's additions
/// to Lifeguard.
fn noticed(seed: u64, shape: Shape, as_serf: bool) -> Notice {
    const STEP_MS: u64 = 50;
    let mut config = WorldConfig::new(seed);
    config.profile.refinements.notices_pauses = !as_serf;
    config.profile.refinements.minds_silence = !as_serf;
    let mut world = World::new(config);
    let hosts = world.cluster(shape.agents);
    let (victim, survivors) = (hosts[0], &hosts[1..]);
    let phase = |host: HostId| (seed * 7919 + host.0 as u64 * 2741) % shape.period_ms;
    let kill_at = 30_000 + seed * 331 % shape.period_ms / STEP_MS * STEP_MS;
    let mut killed = None;
    for now in (0..400_000).step_by(STEP_MS as usize) {
        for &host in survivors {
            let at = (now + phase(host)) % shape.period_ms;
            if at < STEP_MS {
                world.freeze(host);
            } else if (shape.stall_ms..shape.stall_ms + STEP_MS).contains(&at) {
                world.thaw(host);
            }
        }
        if now == kill_at {
            world.crash(victim);
            killed = Some(world.now());
        }
        world.run_for(Duration::from_millis(STEP_MS));
        let told = |&host: &HostId| !world.failures(&[host], &[victim]).is_empty();
        if killed.is_some() && survivors.iter().all(told) {
            break;
        }
    }
    let killed = killed.expect("it was killed");
    let told = |&host: &HostId| {
        let times = world.failures(&[host], &[victim]);
        times.iter().find(|at| **at >= killed).map(|at| at.since(killed))
    };
    let times: Option<Vec<Duration>> = survivors.iter().map(told).collect();
    Notice {
        last: times.and_then(|times| times.into_iter().max()),
        mistakes: world.failures(survivors, survivors).len(),
    }
}

#[test]
#[ignore = "slow"]
fn hosts_that_stand_still_at_times_notice_deaths_about_as_soon_as_with_serf() {
    const SEEDS: u64 = 15;
    for (agents, stall_ms, period_ms) in [
        (2, 1200, 4000),
        (3, 1200, 2500),
        (5, 2000, 5000),
        (10, 2000, 5000),
    ] {
        let shape = Shape {
            agents,
            stall_ms,
            period_ms,
        };
        let [serf, fyrd] = [true, false].map(|as_serf| {
            let mut runs: Vec<Notice> = (1..=SEEDS).map(|seed| noticed(seed, shape, as_serf)).collect();
            runs.sort_by_key(|run| run.last);
            let mistakes: usize = runs.iter().map(|run| run.mistakes).sum();
            (runs[runs.len() / 2].last, mistakes)
        });
        let (Some(serf_last), Some(fyrd_last)) = (serf.0, fyrd.0) else {
            panic!("{shape:?}: not noticed: {serf:?} {fyrd:?}");
        };
        assert!(
            fyrd_last.as_secs_f64() < 1.5 * serf_last.as_secs_f64(),
            "{shape:?}: {serf:?} {fyrd:?}"
        );
        assert!(fyrd.1 <= serf.1, "{shape:?}: {serf:?} {fyrd:?}");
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

/// Returns the packets of a node in a second once its cluster has starved for half a minute, and the number of false
/// failures.
fn starved(seed: u64, period: Duration, notices: bool) -> (f64, usize) {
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

/// A host runs a thousand agents, or its container has too little processor time. All answer late, and more
/// questions make all answers later still.
#[test]
#[ignore = "slow"]
fn hosts_that_seldom_get_a_processor_make_no_more_work_for_each_other() {
    for (seed, period) in [(1, 700), (2, 1000)] {
        let period = Duration::from_millis(period);
        let [as_serf, fyrd] = [false, true].map(|notices| starved(seed, period, notices));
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
    let hosts = world.acquainted_with(count, |config| config.records = true);
    (world, hosts)
}

/// Ten hosts of an overloaded cluster take 6 s to restart. Returns the number of datagrams, and of suspicions in them.
fn cost_of_restarts(seed: u64, count: usize) -> (usize, usize) {
    let (mut world, hosts) = with_snapshots(seed, count);
    overload(&mut world, &hosts, 15);
    world.tap();
    let (restarted, others) = hosts.split_at(10);
    restarted.iter().for_each(|&host| world.crash(host));
    overload(&mut world, others, 6);
    restarted.iter().for_each(|&host| world.start(host));
    overload(&mut world, &hosts, 15);
    assert!(world.all_alive(&hosts), "seed {seed}");
    assert_eq!(world.failures(&hosts, others), [], "seed {seed}");

    let (mut datagrams, mut suspicions) = (0, 0);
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
            with.0 < without.0 / 2 && with.1 == 0 && without.1 > 1000,
            "seed {seed}: {without:?} {with:?}"
        );
    }
}

#[test]
fn an_overloaded_cluster_delivers_events_and_detects_failures() {
    // Healthy members accuse as early as ever.
    for (healthy, seconds) in [(0, 60), (50, 15)] {
        let (mut world, hosts) = with_snapshots(1, 110);
        let (victims, others) = hosts.split_at(2);
        let slow = &others[healthy..];
        overload(&mut world, slow, 15);
        world.crash(victims[0]);
        world.vanish(victims[1]);
        let (name, payload, coalesce) = ("deploy".to_owned(), Vec::new(), false);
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
