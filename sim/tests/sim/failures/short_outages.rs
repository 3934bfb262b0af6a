//! A short outage gets no healthy host declared failed (docs/internals/membership.md#pinging-a-suspect).

use std::time::Duration;

use fyrd_core::serf::MemberStatus;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::support::{bytes_sent, chosen_seeds, lossy_world, secs};

/// Cuts off one of 2 to 9 hosts, or half of them, for 5 to 30 s.
fn outage_causes_a_failure(seed: u64) -> bool {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut world = lossy_world(seed, "wan");
    let hosts = world.preformed(rng.random_range(2..=9));
    world.run_for(rng.random_range(secs(70)..secs(130)));

    let isolated = if rng.random() { 1 } else { hosts.len() / 2 };
    world.net.links.partition(&hosts[..isolated], &hosts[isolated..]);
    world.run_for(rng.random_range(secs(5)..=secs(30)));
    world.net.links.heal();
    // The longest suspicion lasts 180 s.
    world.run_for(secs(240));
    !world.failures(&hosts, &hosts).is_empty()
}

#[test]
#[ignore = "slow"]
fn at_most_five_of_1000_short_outages_cause_a_false_failure() {
    let seeds = chosen_seeds(0).unwrap_or(0..1000);
    let outages = seeds.clone().count();
    let failed: Vec<u64> = seeds.filter(|&seed| outage_causes_a_failure(seed)).collect();
    println!("{} of {outages} outages caused a false failure", failed.len());
    assert!(failed.len() * 1000 <= 5 * outages, "seeds {failed:?}");
}

/// Cuts the power of `lost` hosts. Returns the time until all others list them as failed, and the bytes that each
/// sends in 60 probe intervals.
fn lose_hosts(seed: u64, profile: &str, count: usize, lost: usize) -> (Duration, u64) {
    let mut world = lossy_world(seed, profile);
    let hosts = world.preformed(count);
    let interval = world.host(hosts[0]).config.profile.probe_interval;
    world.run_for(interval * 5);

    let (silent, survivors) = hosts.split_at(lost);
    for &host in silent {
        world.vanish(host);
    }
    let began = world.now();
    let bytes_before = bytes_sent(&world);
    world.run_for(interval * 60);

    for &host in silent {
        assert!(
            world.all_see(survivors, host, MemberStatus::Failed),
            "seed {seed}"
        );
    }
    let detected = world.failures(survivors, silent).into_iter().max().unwrap();
    let bytes = (bytes_sent(&world) - bytes_before) / survivors.len() as u64;
    (detected.since(began), bytes)
}

/// Measures the detection of real failures, to compare two versions.
#[test]
#[ignore = "manual"]
fn cost_of_silent_hosts() {
    for profile in ["lan", "wan"] {
        for (count, lost, seeds) in [(2, 1, 200), (5, 1, 200), (9, 1, 200), (300, 100, 3)] {
            let runs: Vec<_> = (0..seeds)
                .map(|seed| lose_hosts(seed, profile, count, lost))
                .collect();
            let time = runs.iter().map(|(time, _)| *time).sum::<Duration>() / seeds as u32;
            let bytes = runs.iter().map(|(_, bytes)| bytes).sum::<u64>() / seeds;
            println!(
                "{profile}, {lost} of {count} hosts: known to all after {time:.1?}, {bytes} bytes per host"
            );
        }
    }
}
