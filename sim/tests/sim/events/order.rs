//! One sender's user events are delivered in order (docs/internals/user-events.md#the-order-of-events).

use std::time::Duration;

use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Link;
use fyrd_sim::{Disk, HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const SEEDS: std::ops::Range<u64> = 0..12;

fn world(seed: u64, profile: &str) -> World {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin(profile).unwrap();
    if profile == "wan" {
        config.link = Link::wan();
    }
    World::new(config)
}

fn cluster(seed: u64, profile: &str, count: usize) -> (World, Vec<HostId>) {
    let mut world = world(seed, profile);
    let add = |number| world.add_with(&format!("n{number}"), |config| config.records = true);
    let hosts: Vec<HostId> = (0..count).map(add).collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(120), |world| world.all_alive(&hosts)));
    world.run_for(secs(70));
    (world, hosts)
}

/// Sends a numbered event. The payload sizes vary, because gossip sends the longest message first.
fn deploy(world: &mut World, from: HostId, version: usize) {
    let event = user_event(&version.to_string(), vec![b'x'; version * 37 % 300]);
    world.command(from, event);
}

fn versions(world: &World, host: HostId) -> Vec<usize> {
    let events = world.host(host).user_events();
    events.iter().map(|(name, _)| name.parse().unwrap()).collect()
}

fn assert_all_get(world: &mut World, hosts: &[HostId], last: usize, within: Duration, case: &str) {
    world.run_until(within, |world| {
        hosts.iter().all(|&host| versions(world, host).len() == last)
    });
    let wanted: Vec<usize> = (1..=last).collect();
    for &host in hosts {
        assert_eq!(versions(world, host), wanted, "{case}, {host:?}");
    }
}

#[test]
#[ignore = "slow"]
fn an_event_missed_in_an_outage_is_delivered_before_the_next_one() {
    // The cluster size, the number of isolated hosts, and the outage in seconds.
    for (count, isolated, outage) in [(3, 1, 4), (18, 6, 20)] {
        for seed in SEEDS {
            let (mut world, hosts) = cluster(seed, "wan", count);
            let (behind, others) = hosts.split_at(isolated);

            world.net.links.partition(behind, others);
            deploy(&mut world, others[0], 1);
            world.run_for(secs(outage));
            world.net.links.heal();
            deploy(&mut world, others[0], 2);

            let case = format!("{isolated} of {count}, seed {seed}");
            assert_all_get(&mut world, &hosts, 2, secs(120), &case);
        }
    }
}

#[test]
fn an_event_that_only_its_sender_has_reaches_a_large_cluster_before_the_next_one() {
    // Serf does not gossip its events again after an outage.
    for profile in ["base = 'lan'", "base = 'lan'\nas_serf = true"] {
        let mut world = world(1, "lan");
        let hosts = world.preformed_with(300, |config| {
            if &*config.name == "n0" {
                config.profile = Profile::parse("sender", profile).unwrap();
            }
        });
        world.run_for(secs(5));

        world.net.links.partition(&hosts[..1], &hosts[1..]);
        deploy(&mut world, hosts[0], 1);
        world.run_for(secs(3));
        world.net.links.heal();
        deploy(&mut world, hosts[0], 2);
        assert_all_get(&mut world, &hosts, 2, secs(3), profile);
    }
}

#[test]
#[ignore = "slow"]
fn events_from_an_outage_stay_in_order_when_others_use_their_lamport_times() {
    for missed in [3, 50, 200] {
        let mut world = world(1, "wan");
        let hosts = world.preformed(100);
        world.run_for(secs(5));

        world.net.links.partition(&hosts[..1], &hosts[1..]);
        for version in 1..=missed {
            deploy(&mut world, hosts[0], version);
            deploy(&mut world, hosts[1], 1000 + version);
        }
        world.run_for(secs(30));
        world.net.links.heal();
        world.run_for(secs(45));

        for &host in &hosts {
            let own: Vec<usize> = versions(&world, host)
                .into_iter()
                .filter(|version| *version < 1000)
                .collect();
            assert_eq!(own, Vec::from_iter(1..=missed), "{host:?}");
        }
    }
}

#[test]
fn a_predecessor_that_is_too_old_to_fetch_delays_no_event() {
    for others in [10, 600] {
        let (mut world, mut hosts) = cluster(1, "wan", 3);
        deploy(&mut world, hosts[0], 0);
        for version in 1..=others {
            world.run_for(Duration::from_millis(100));
            deploy(&mut world, hosts[1], version);
        }
        world.run_for(secs(130));

        hosts.push(world.add("new"));
        world.join_without_replay(hosts[3], hosts[0]);
        world.run_for(secs(5));
        deploy(&mut world, hosts[0], 1000);
        let all_have = |world: &World| hosts.iter().all(|&host| versions(world, host).contains(&1000));
        assert!(world.run_until(secs(1), all_have), "after {others} events");
    }
}

#[test]
fn a_predecessor_that_died_with_its_sender_costs_one_timeout() {
    let (mut world, hosts) = cluster(1, "wan", 4);
    let sender = hosts[0];
    let others = &hosts[1..];
    let all_have =
        |world: &World, wanted: &[usize]| others.iter().all(|&host| versions(world, host) == wanted);

    world.net.links.partition(&[sender], others);
    deploy(&mut world, sender, 0);
    deploy(&mut world, others[0], 1);
    world.run_for(secs(2));
    world.net.links.heal();
    deploy(&mut world, sender, 2);
    world.run_for(Duration::from_millis(100));
    world.vanish(sender);

    world.run_for(secs(32));
    assert!(all_have(&world, &[1]));
    assert!(world.run_until(secs(2), |world| all_have(world, &[1, 2])));
}

#[test]
fn events_sent_at_once_are_delivered_in_order_without_a_push_pull() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, "lan", 6);
        for version in 1..=10 {
            deploy(&mut world, hosts[0], version);
        }

        let case = format!("seed {seed}");
        assert_all_get(&mut world, &hosts, 10, Duration::from_millis(150), &case);
    }
}

#[test]
fn a_restarted_host_whose_network_comes_up_late_replays_in_order() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, "wan", 4);
        let sender = hosts[0];
        let restarted = hosts[3];
        deploy(&mut world, sender, 1);
        world.run_for(secs(5));
        world.vanish(restarted);

        world.net.links.partition(&hosts[3..], &hosts[..3]);
        world.start(restarted);
        for version in 2..=8 {
            deploy(&mut world, sender, version);
            world.run_for(secs(1));
        }
        world.net.links.heal();
        deploy(&mut world, sender, 9);
        assert_all_get(&mut world, &hosts, 9, secs(120), &format!("seed {seed}"));
    }
}

#[test]
fn a_held_event_is_not_lost_in_a_crash() {
    let (mut world, hosts) = cluster(3, "lan", 3);
    let sender = hosts[0];
    let host = hosts[2];

    world.net.links.partition(&hosts[2..], &hosts[..2]);
    deploy(&mut world, sender, 1);
    world.run_for(secs(3));
    world.net.links.heal();
    for &other in &hosts[..2] {
        world.net.links.block_streams(host, other);
    }
    deploy(&mut world, sender, 2);
    world.run_for(secs(3));
    assert_eq!(world.node(host).marks().event, 3, "the second event has arrived");

    // A store that is written anew must not mark the event as handled either.
    for disk in [Disk::Fails, Disk::Swift] {
        world.set_disk(host, disk);
        world.run_for(Duration::from_millis(100));
    }
    assert_eq!(versions(&world, host), [0; 0]);

    world.crash(host);
    world.net.links.heal();
    world.start(host);
    assert_all_get(&mut world, &hosts, 2, secs(10), "after the restart");
}

#[test]
fn a_gap_that_cannot_close_delays_events_once_and_causes_few_push_pulls() {
    let (mut world, hosts) = cluster(5, "lan", 6);
    let sender = hosts[0];
    let others = &hosts[1..];
    // Like Serf, this sender does not gossip its event again.
    world.crash(sender);
    world.start_with(sender, |config| config.profile.repair_interval = Duration::ZERO);
    world.run_for(secs(10));

    world.net.links.partition(&hosts[..1], others);
    deploy(&mut world, sender, 1);
    world.run_for(secs(3));
    world.net.links.heal();
    for &other in others {
        world.net.links.block_streams(sender, other);
    }
    deploy(&mut world, sender, 2);

    let dials = |world: &World| world.host(others[0]).counters().streams_dialled;
    let before = dials(&world);
    let all_have =
        |world: &World, wanted: &[usize]| others.iter().all(|&host| versions(world, host) == wanted);
    world.run_for(secs(12));
    assert!(all_have(&world, &[]));
    assert!(world.run_until(secs(2), |world| all_have(world, &[2])));
    assert_eq!(world.node(others[0]).missed_events(), 1);
    let dialled = dials(&world) - before;
    assert!((2..=8).contains(&dialled), "{dialled}");

    deploy(&mut world, sender, 3);
    assert!(world.run_until(Duration::from_millis(100), |world| all_have(world, &[2, 3])));
    world.net.links.heal();
    assert!(world.run_until(secs(60), |world| all_have(world, &[2, 3, 1])));
}
