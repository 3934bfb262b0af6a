//! Isolation: a node that receives nothing cannot tell whether its peers have failed or it is cut off.

use std::assert_matches;
use std::time::Duration;

use fyrd_core::serf::{Event, MemberStatus};
use fyrd_core::swim::formulas::suspicion_bounds;
use fyrd_core::time::Time;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: [u64; 4] = [1, 2, 3, 4];

fn world(seed: u64, minds_silence: bool) -> World {
    let mut config = WorldConfig::new(seed);
    config.profile.refinements.minds_silence = minds_silence;
    World::new(config)
}

/// Repeatedly blocks the I/O of 12 of 60 hosts for 32 s, with gaps too short to deliver all refutations. Returns how
/// often a healthy host was declared failed: by any host, and by healthy hosts.
fn false_positives(seed: u64, gap: Duration, minds_silence: bool) -> [usize; 2] {
    let mut config = WorldConfig::new(seed);
    let profile = &mut config.profile;
    profile.refinements.minds_silence = minds_silence;
    // Replies to accusers also reduce false positives. Disable them to measure `minds_silence` alone.
    profile.evidence_pause = Duration::ZERO;
    profile.late_ack_max = Duration::ZERO;
    let mut world = World::new(config);
    let hosts = world.preformed(60);
    let (slow, healthy) = hosts.split_at(12);
    for &host in &hosts {
        world.set_pace(host, Duration::from_micros(31));
    }
    world.run_for(secs(5));

    for _ in 0..4 {
        for &host in slow {
            world.block_io(host);
        }
        world.run_for(secs(32));
        for &host in slow {
            world.unblock_io(host);
        }
        world.run_for(gap);
    }

    world.run_for(secs(30));
    [
        world.failures(&hosts, healthy).len(),
        world.failures(healthy, healthy).len(),
    ]
}

#[test]
#[ignore = "slow"]
fn hosts_with_blocked_io_rarely_declare_healthy_ones_failed() {
    // In one millisecond, a host reads about thirty of its oldest queued datagrams.
    let gaps = [
        secs(1),
        secs(1),
        Duration::from_millis(1),
        Duration::from_millis(1),
    ];
    // False positives vary severalfold between seeds, so compare the sums.
    let [without, with] = [false, true].map(|minds_silence| {
        let of = |(seed, gap)| false_positives(seed, gap, minds_silence);
        let sum = |[a, b]: [usize; 2], [c, d]: [usize; 2]| [a + c, b + d];
        SEEDS
            .into_iter()
            .zip(gaps)
            .map(of)
            .reduce(sum)
            .unwrap_or_default()
    });

    println!("{without:?}, {with:?}");
    assert!(without[0] > 300, "only {without:?}, which shows nothing");
    for (with, without) in with.iter().zip(without) {
        assert!(with * 20 < without, "{with} of {without}");
    }
}

/// The peers may really be down, so the host must declare them failed eventually: within twice the maximum suspicion
/// timeout after it suspects the last one.
#[test]
fn an_isolated_host_eventually_declares_all_peers_failed() {
    for seed in SEEDS {
        let mut world = world(seed, true);
        let hosts = world.cluster(12);
        let lonely = hosts[0];
        let others = &hosts[1..];

        world.net.links.partition(&[lonely], others);
        let profile = WorldConfig::new(seed).profile;
        let (_, longest) = suspicion_bounds(
            profile.suspicion_mult,
            profile.suspicion_max_timeout_mult,
            hosts.len(),
            profile.probe_interval,
        );
        // Each of its probes fails, so they slow down with its health score. The first member of this round
        // may be the last of the next.
        let probes = profile.probe_interval * profile.awareness_max_multiplier * 2 * others.len() as u32;

        let alone = |world: &World| {
            others
                .iter()
                .all(|&other| world.all_see(&[lonely], other, MemberStatus::Failed))
        };
        assert!(world.run_until(probes + 2 * longest, alone), "seed {seed}");
        // The peers' detection of the isolated host is not delayed.
        assert!(world.all_see(others, lonely, MemberStatus::Failed), "seed {seed}");
    }
}

/// With few survivors, a node receives little, but must detect failures just as fast. Times vary by a factor of two
/// between seeds, so the sums are compared.
#[test]
#[ignore = "slow"]
fn isolation_handling_does_not_delay_detecting_a_mass_failure() {
    for left in [1, 2, 5, 10, 20] {
        let [without, with] = [false, true].map(|minds_silence| {
            let of = |seed| time_to_detect_mass_failure(world(seed, minds_silence), left);
            (1..=36).map(of).sum::<Duration>()
        });
        let bound = without.mul_f64(1.15);
        assert!(with <= bound, "{left} left: {without:?}, {with:?}");
    }
}

fn time_to_detect_mass_failure(mut world: World, left: usize) -> Duration {
    let hosts = world.preformed(40);
    world.run_for(secs(5));
    let (survivors, victims) = hosts.split_at(left);
    for &host in victims {
        world.vanish(host);
    }

    let before = world.now();

    let gone = |world: &World| {
        victims
            .iter()
            .all(|&host| world.all_see(survivors, host, MemberStatus::Failed))
    };
    assert!(world.run_until(secs(1200), gone), "{left} left");
    world.now().since(before)
}

/// The times at which this host reported its isolation, and the end of it.
fn isolation_events(world: &World, host: HostId) -> Vec<(Time, bool)> {
    let events = world.host(host).events.iter();
    events
        .filter_map(|(at, event)| match **event {
            Event::Isolation { isolated } => Some((*at, isolated)),
            _ => None,
        })
        .collect()
}

#[test]
#[ignore = "slow"]
fn only_an_isolated_host_reports_its_isolation_and_does_so_in_ten_seconds() {
    for seed in 1..=6 {
        for count in [3, 10, 40] {
            let mut world = World::new(WorldConfig::new(seed));
            // Packet loss alone must not count as isolation.
            world.net.links.set_usual(Link::lan().losing(0.1));
            let hosts = world.cluster(count);
            world.run_for(secs(120));
            let (isolated, rest) = hosts.split_first().expect("a host");
            assert!(
                hosts
                    .iter()
                    .all(|&host| isolation_events(&world, host).is_empty()),
                "{seed} {count}"
            );

            world.net.links.partition(&[*isolated], rest);
            let cut = world.now();
            world.run_for(secs(10));
            let first = isolation_events(&world, *isolated);
            assert_matches!(
                first[..],
                [(_, true)],
                "seed {seed}, {count}: {first:?} after {cut:?}"
            );
            // With three hosts, one lost packet from the only remaining peer can look like isolation.
            assert!(
                count == 3 || rest.iter().all(|&host| isolation_events(&world, host).is_empty()),
                "{seed} {count}"
            );

            world.net.links.heal();
            world.run_for(secs(60));
            let all = isolation_events(&world, *isolated);
            assert_matches!(all[..], [(_, true), (_, false)], "seed {seed}, {count}: {all:?}");
        }
    }
}

/// Eight of ten hosts die at once. The two that are left hear each other, but their lists are out of date.
#[test]
fn losing_most_members_is_reported_as_isolation_until_they_are_declared_failed() {
    let mut late = 0;
    let mut very_late = 0;
    let mut again = 0;
    for seed in 1..=10 {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.cluster(10);
        world.run_for(secs(60));
        let (survivors, victims) = hosts.split_at(2);
        for &host in victims {
            world.vanish(host);
        }
        world.run_for(secs(10));
        late += survivors
            .iter()
            .filter(|host| isolation_events(&world, **host).is_empty())
            .count();
        // Local health slows the probes down, so that an answer in between may cost some seconds.
        world.run_for(secs(5));
        very_late += survivors
            .iter()
            .filter(|host| isolation_events(&world, **host).is_empty())
            .count();

        let gone = |world: &World| {
            victims
                .iter()
                .all(|&host| world.all_see(survivors, host, MemberStatus::Failed))
        };
        assert!(world.run_until(secs(180), gone), "seed {seed}");
        world.run_for(secs(30));
        for &host in survivors {
            let all = isolation_events(&world, host);
            // A late reply may end the isolation temporarily.
            let ends = all
                .iter()
                .map(|(_, begins)| *begins)
                .eq([true, false].into_iter().cycle().take(all.len()));
            assert!(
                ends && !all.is_empty() && all.len().is_multiple_of(2),
                "seed {seed}: {all:?}"
            );
            again += usize::from(all.len() > 2);
        }
    }

    assert!(
        late <= 5 && very_late <= 1 && again <= 2,
        "{late}, {very_late}, {again} of 20"
    );
}

/// A rack goes down: three of its hosts may well be probed in a row, but the others are heard meanwhile.
#[test]
#[ignore = "slow"]
fn a_rack_failure_makes_no_survivor_report_isolation() {
    for seed in 1..=3 {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.preformed(100);
        world.run_for(secs(10));

        let (rack, others) = hosts.split_at(30);
        for &host in rack {
            world.vanish(host);
        }
        world.run_for(secs(60));
        for &host in others {
            assert_eq!(isolation_events(&world, host), [], "seed {seed}");
        }
    }
}
