//! A delay must not make coalescing merge events that were sent apart, and a burst must still run its handler once
//! (docs/internals/user-events.md#delayed-events-and-coalescing).

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use fyrd_core::serf::{Command, Event, MemberStatus};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: Range<u64> = 0..5;

/// The payloads for which a host's agent would run a handler, in order.
///
/// This models Serf's coalescer (docs/internals/protocol.md#b12-coalescing). Fyrd's also lets an event that is not
/// coalescable release the older ones.
pub(crate) fn handled_payloads(world: &World, host: HostId) -> Vec<&[u8]> {
    let profile = &world.host(host).config.profile;
    let is_serf = profile.repair_interval.is_zero();
    let mut handled = Vec::new();
    let mut collected: Vec<(u64, &String, &[u8])> = Vec::new();
    let mut period_end = Time::ZERO;
    let mut quiet_end = Time::ZERO;

    for (at, event) in &world.host(host).events {
        let Event::User {
            ltime,
            name,
            payload,
            coalesce,
            ..
        } = &**event
        else {
            continue;
        };
        if *at >= period_end.min(quiet_end) {
            handled.append(&mut collected);
            period_end = *at + profile.serf.user_coalesce_period;
        }
        if !coalesce {
            handled.extend(collected.extract_if(.., |(older, ..)| !is_serf && *older <= *ltime));
            handled.push((*ltime, name, payload));
            continue;
        }
        quiet_end = *at + profile.serf.user_quiescent_period;
        collected.retain(|(other_ltime, other_name, _)| *other_name != name || other_ltime >= ltime);
        let is_superseded = collected
            .iter()
            .any(|(other_ltime, other_name, _)| *other_name == name && other_ltime > ltime);
        if !is_superseded {
            collected.push((*ltime, name, payload));
        }
    }

    handled.append(&mut collected);
    handled.into_iter().map(|(.., payload)| payload).collect()
}

/// A settled cluster. The first host is the sender, and the last `serf_members` behave as Serf.
fn cluster(seed: u64, profile: &str, count: usize, serf_members: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig {
        profile: Profile::builtin(profile).unwrap(),
        link: Link::steady(Duration::from_millis(60)),
        ..WorldConfig::new(seed)
    });
    let as_serf = Profile::parse("serf", &format!("base = '{profile}'\nas_serf = true")).unwrap();
    let add = |number| {
        world.add_with(&format!("n{number}"), |config| {
            config.records = true;
            if number + serf_members >= count {
                config.profile = as_serf.clone();
                // A regular push/pull would make up for faults of gossip.
                config.profile.push_pull_interval = secs(3600);
            }
        })
    };
    let hosts: Vec<HostId> = (0..count).map(add).collect();

    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
        world.run_for(secs(1));
    }
    assert!(world.run_until(secs(120), |world| world.all_alive(&hosts)));
    world.run_for(secs(70));
    (world, hosts)
}

/// Sends each version, followed by a pause. The payloads differ in size, because gossip sends the longest message first.
fn deploy(world: &mut World, from: HostId, versions: RangeInclusive<u8>, pause: Duration) {
    for version in versions {
        let event = Command::UserEvent {
            name: "deploy".to_owned(),
            payload: vec![version; 1 + usize::from(version) * 37 % 100],
            coalesce: true,
        };
        world.command(from, event);
        world.run_for(pause);
    }
}

fn handled_versions(world: &World, host: HostId) -> Vec<u8> {
    let payloads = handled_payloads(world, host);
    payloads.iter().map(|payload| payload[0]).collect()
}

#[track_caller]
fn assert_all_handle(world: &World, hosts: &[HostId], versions: RangeInclusive<u8>, case: &str) {
    let expected = Vec::from_iter(versions);
    for &host in hosts {
        assert_eq!(handled_versions(world, host), expected, "{case}, {host:?}");
    }
}

#[test]
fn events_sent_seconds_apart_in_an_outage_are_neither_coalesced_nor_reordered() {
    for (count, serf_members) in [(2, 0), (2, 1), (3, 0), (5, 2)] {
        for seed in SEEDS {
            let (mut world, hosts) = cluster(seed, "wan", count, serf_members);
            world.net.links.partition(&hosts[..1], &hosts[1..]);
            deploy(&mut world, hosts[0], 1..=3, secs(6));

            world.net.links.heal();
            world.run_for(secs(20));
            assert_all_handle(&world, &hosts, 1..=3, &format!("{count} hosts, seed {seed}"));
        }
    }
}

#[test]
fn events_sent_seconds_apart_with_all_peers_failed_are_neither_coalesced_nor_reordered() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, "lan", 5, 0);
        let (sender, others) = hosts.split_at(1);
        world.net.links.partition(sender, others);
        assert!(world.run_until(secs(300), |world| {
            others
                .iter()
                .all(|&other| world.all_see(sender, other, MemberStatus::Failed))
        }));
        world.run_for(secs(40));
        deploy(&mut world, hosts[0], 1..=3, secs(6));

        world.net.links.heal();
        assert!(world.run_until(secs(45), |world| world.all_alive(&hosts)));
        world.run_for(secs(3));
        assert_all_handle(&world, &hosts, 1..=3, &format!("seed {seed}"));
    }
}

#[test]
fn events_sent_seconds_apart_and_held_for_a_missing_predecessor_are_not_coalesced() {
    let (mut world, hosts) = cluster(1, "wan", 3, 0);
    world.net.links.partition(&hosts[..2], &hosts[2..]);
    deploy(&mut world, hosts[1], 1..=1, secs(2));
    world.crash(hosts[1]);

    world.net.links.heal();
    world.net.links.block_streams(hosts[0], hosts[2]);

    deploy(&mut world, hosts[0], 2..=4, secs(4));
    assert_eq!(handled_versions(&world, hosts[2]), [0; 0]);

    world.net.links.heal();
    world.run_for(secs(30));
    assert_all_handle(&world, &hosts[2..], 1..=4, "after the gap");
}

/// A mixed cluster whose first host has just begun to retransmit the events that it sent during an outage.
fn cluster_during_retransmission(seed: u64, events: u8) -> (World, Vec<HostId>) {
    let (mut world, hosts) = cluster(seed, "wan", 4, 2);
    world.net.links.partition(&hosts[..1], &hosts[1..]);
    deploy(&mut world, hosts[0], 1..=events, Duration::from_millis(200));
    world.run_for(secs(10));

    world.net.links.heal();
    assert!(world.run_until(secs(20), |world| !world.host(hosts[3]).user_events().is_empty()));
    world.run_for(secs(3));
    (world, hosts)
}

#[test]
fn a_new_event_neither_waits_for_retransmitted_events_nor_overtakes_them() {
    for missed in [32, 40] {
        for seed in SEEDS {
            let (mut world, hosts) = cluster_during_retransmission(seed, missed);
            let newest = missed + 1;
            let case = format!("{missed} events, seed {seed}");
            deploy(&mut world, hosts[0], newest..=newest, secs(1));
            assert_all_handle(&world, &hosts[1..2], 1..=newest, &case);
            world.run_for(secs(20));

            for &serf_member in &hosts[2..] {
                let versions = handled_versions(&world, serf_member);
                assert!(versions.len() > 32, "{case}: {versions:?}");
                assert_eq!(versions.last(), Some(&newest), "{case}: {versions:?}");
            }
        }
    }
}

#[test]
fn a_host_that_leaves_or_stops_flushes_its_pending_event_retransmissions() {
    for leaves in [true, false] {
        for seed in SEEDS {
            let (mut world, hosts) = cluster_during_retransmission(seed, 32);
            if leaves {
                world.ask(hosts[0], Command::Leave);
                world.crash(hosts[0]);
            } else {
                world.stop(hosts[0]);
            }
            world.run_for(secs(2));
            for &host in &hosts[1..] {
                assert_eq!(handled_versions(&world, host).len(), 32, "{leaves}, seed {seed}");
            }
        }
    }
}

/// Restarts the first host, whose link comes up only after it has accepted three events with this pause.
fn cluster_after_offline_boot(seed: u64, pause: Duration) -> (World, Vec<HostId>) {
    let (mut world, hosts) = cluster(seed, "wan", 3, 1);
    world.vanish(hosts[0]);
    world.net.links.partition(&hosts[..1], &hosts[1..]);
    world.start(hosts[0]);
    deploy(&mut world, hosts[0], 1..=3, pause);
    world.run_for(secs(5));
    assert_eq!(world.node(hosts[0]).events_awaiting_join_count(), 3);

    world.net.links.heal();
    world.run_for(secs(40));
    (world, hosts)
}

#[test]
fn events_sent_seconds_apart_at_boot_are_neither_coalesced_nor_reordered() {
    for seed in SEEDS {
        let (world, hosts) = cluster_after_offline_boot(seed, secs(4));
        assert_all_handle(&world, &hosts, 1..=3, &format!("seed {seed}"));
    }
}

#[test]
fn a_burst_at_boot_is_handled_once() {
    for seed in SEEDS {
        let (world, hosts) = cluster_after_offline_boot(seed, Duration::from_millis(100));
        assert_all_handle(&world, &hosts, 3..=3, &format!("seed {seed}"));
    }
}

#[test]
fn a_burst_in_a_healthy_cluster_is_handled_once() {
    for (count, events) in [(2, 5), (5, 5), (5, 250)] {
        for seed in SEEDS {
            let (mut world, hosts) = cluster(seed, "wan", count, 0);
            deploy(&mut world, hosts[0], 1..=events, Duration::from_millis(1));
            world.run_for(secs(20));
            assert_all_handle(
                &world,
                &hosts,
                events..=events,
                &format!("{count} hosts, seed {seed}"),
            );
        }
    }
}

#[test]
fn events_of_a_lone_host_are_gossiped_when_it_meets_its_cluster() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, "wan", 4, 0);
        let lone = world.add("lone");
        deploy(&mut world, lone, 1..=3, secs(6));
        for &other in &hosts[1..] {
            for &peer in [lone].iter().chain(&hosts) {
                world.net.links.block_streams(other, peer);
            }
        }

        world.join_without_replay(lone, hosts[0]);
        world.run_for(secs(10));
        assert_all_handle(&world, &hosts, 1..=3, &format!("seed {seed}"));
    }
}
