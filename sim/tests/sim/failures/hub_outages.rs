//! Hosts, the spokes, reach each other only through one hub (docs/internals/membership.md#pinging-a-suspect).

use std::ops::Range;
use std::time::Duration;

use fyrd_core::serf::{MemberEventKind, MemberStatus};
use fyrd_sim::{HostId, World};

use crate::support::{bytes_sent, chosen_seeds, lossy_world, secs};

const HUB: HostId = HostId(0);

/// The shortest suspicion on `wan`, with up to ten members.
const MIN_SUSPICION: Duration = Duration::from_secs(30);

/// A settled cluster whose first host is the hub.
fn star(seed: u64, spokes: usize) -> (World, Vec<HostId>) {
    let mut world = lossy_world(seed, "wan");
    let hosts = world.preformed(spokes + 1);
    separate(&mut world, &hosts[1..]);
    world.run_for(secs(240 + seed % 60));
    (world, hosts)
}

fn separate(world: &mut World, spokes: &[HostId]) {
    for (index, &spoke) in spokes.iter().enumerate() {
        world.net.links.partition(&spokes[..index], &[spoke]);
    }
}

fn outage_causes_a_failure(seed: u64, spokes: usize) -> bool {
    let (mut world, hosts) = star(seed, spokes);
    let began = world.now();
    world.net.links.partition(&[HUB], &hosts[1..]);
    world.run_for(secs(12));
    world.net.links.heal();
    separate(&mut world, &hosts[1..]);

    // The longest suspicion lasts 180 s.
    world.run_for(secs(240));
    world.failures(&hosts, &hosts).iter().any(|&at| at > began)
}

#[test]
#[ignore = "slow"]
fn under_one_percent_of_short_hub_outages_cause_a_false_failure() {
    let seeds = chosen_seeds(0).unwrap_or(0..40);
    let mut outages = 0;
    let mut failures = 0;
    for spokes in [2, 4, 8] {
        let fails = |&seed: &u64| outage_causes_a_failure(seed, spokes);
        let failed: Vec<u64> = seeds.clone().filter(fails).collect();
        println!(
            "{spokes} spokes: {} false failures, seeds {failed:?}",
            failed.len()
        );
        outages += seeds.clone().count();
        failures += failed.len();
    }
    assert!(failures * 100 < outages, "{failures} of {outages} outages");
}

/// Cuts the power of a spoke. Returns the time until the first host reports it, and until the last does.
fn lose_spoke(seed: u64, spokes: usize) -> Range<Duration> {
    let (mut world, hosts) = star(seed, spokes);
    let (&silent, survivors) = hosts.split_last().unwrap();
    // Packet loss starts suspicions, which would end early.
    world.net.links.change_all(|link| link.loss = 0.0);
    world.run_for(secs(120));
    for &host in survivors {
        world.take_events(host);
    }

    let began = world.now();
    world.vanish(silent);
    world.run_for(secs(400));

    assert!(
        world.all_see(survivors, silent, MemberStatus::Failed),
        "seed {seed}"
    );
    let name = world.host(silent).name();
    for &host in survivors {
        let returns = world.host(host).member_events(MemberEventKind::Join, name);
        assert_eq!(returns, [], "seed {seed}");
    }
    let mut times = world.failures(survivors, &[silent]);
    times.sort();
    times[0].since(began)..times[times.len() - 1].since(began)
}

#[test]
#[ignore = "slow"]
fn a_silent_spoke_fails_after_the_minimum_timeout_and_stays_failed() {
    // With eight spokes, the hub's gossip misses some, which then wait for their own suspicion to time out.
    for (spokes, limit) in [(2, 40), (4, 40), (8, 180)] {
        let mut runs: Vec<_> = (0..21).map(|seed| lose_spoke(seed, spokes)).collect();
        assert!(runs.iter().all(|times| times.start >= MIN_SUSPICION));

        runs.sort_by_key(|times| times.end);
        let median = runs[runs.len() / 2].end;
        println!("{spokes} spokes: known to all after a median of {median:.1?}");
        assert!(median < secs(limit), "{spokes} spokes: {median:?}");
    }
}

/// Measures the five minutes after one of two sites has lost power, to compare two versions.
#[test]
#[ignore = "manual"]
fn cost_of_a_site_that_fails_behind_the_hub() {
    for size in [5, 50] {
        let mut world = lossy_world(1, "wan");
        let hosts = world.preformed(1 + 2 * size);
        let (survivors, lost) = hosts.split_at(1 + size);
        world.net.links.partition(&survivors[1..], lost);
        world.run_for(secs(600));

        for &host in lost {
            world.vanish(host);
        }
        let began = world.now();
        let sent_before = bytes_sent(&world);
        let received_before = world.host(HUB).counters().datagrams_received;
        world.run_for(secs(300));

        let sent = (bytes_sent(&world) - sent_before) / survivors.len() as u64;
        let received = world.host(HUB).counters().datagrams_received - received_before;
        let last = world.failures(survivors, lost).into_iter().max().unwrap();
        println!(
            "sites of {size}: {sent} bytes per host, {received} datagrams to the hub, last failure after {:.0?}",
            last.since(began)
        );
    }
}
