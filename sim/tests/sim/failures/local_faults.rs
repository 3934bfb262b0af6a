//! A host with a local fault (firewall, routes or address) declares no healthy peer failed, and still detects real
//! failures.

use std::time::Duration;

use fyrd_core::serf::{Command, MemberEventKind, MemberStatus};
use fyrd_core::wire::Ping;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..6;

fn world(seed: u64) -> World {
    World::new(WorldConfig::new(seed))
}

#[test]
fn a_host_that_cannot_send_declares_no_peer_failed() {
    for seed in SEEDS {
        for count in [3, 5, 10] {
            let mut world = world(seed);
            let hosts = world.cluster(count);
            let mute = hosts[0];
            let others = &hosts[1..];
            world.run_for(secs(5));
            for &other in others {
                world.net.links.forbid(mute, other);
            }
            world.run_for(secs(300));
            assert_eq!(
                world.failures(&[mute], others).len(),
                0,
                "seed {seed}, {count} hosts"
            );
            assert!(world.node(mute).stats().health_score > 0);
            assert!(world.all_see(others, mute, MemberStatus::Failed));

            world.net.links.heal();
            let healed = world.run_until(secs(90), |world| world.all_alive(&hosts));
            assert!(healed, "seed {seed}, {count} hosts");
        }
    }
}

#[test]
fn a_missing_route_to_a_member_causes_no_suspicion() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(5);
        world.net.links.forbid(hosts[0], hosts[4]);
        world.run_for(secs(120));
        assert_eq!(
            world.node(hosts[4]).incarnation(),
            1,
            "it had to refute something"
        );
        assert!(world.all_alive(&hosts));
    }
}

/// The time until the first host detects the crash of the last. With `refused`, its sends to that host fail locally.
fn detection_time(seed: u64, count: usize, refused: bool) -> Option<Duration> {
    let mut world = world(seed);
    let hosts = world.cluster(count);
    world.run_for(secs(5));
    let first = hosts[0];
    let dead = hosts[count - 1];
    if refused {
        world.net.links.forbid(first, dead);
    }

    world.crash(dead);
    let began = world.now();
    let seen = world.run_until(secs(60), |world| !world.failures(&[first], &[dead]).is_empty());
    seen.then(|| world.now().since(began))
}

#[test]
fn a_route_lost_to_a_member_that_dies_does_not_hide_its_death() {
    for count in [2, 3, 5] {
        let mean = |refused| {
            let times: Option<Vec<Duration>> =
                SEEDS.map(|seed| detection_time(seed, count, refused)).collect();
            let times = times.unwrap_or_else(|| panic!("not noticed, {count} hosts, refused: {refused}"));
            times.iter().sum::<Duration>() / times.len() as u32
        };
        let usual = mean(false);
        let refused = mean(true);
        assert!(refused < usual + secs(5), "{count} hosts: {usual:?}, {refused:?}");
    }
}

#[test]
fn a_seed_that_starts_empty_joins_the_nodes_that_ping_it() {
    for seed in SEEDS {
        for count in [2, 3, 10] {
            let mut world = world(seed);
            let hosts = world.cluster(count);
            world.run_for(secs(20));

            world.crash(hosts[0]);
            world.start(hosts[0]);
            let joined = world.run_until(secs(12), |world| world.all_alive(&hosts));
            assert!(joined, "seed {seed}, {count} hosts");
        }
    }
}

/// One of ten hosts restarts without a snapshot. All others ping it, but it cannot open a stream to any.
#[test]
fn a_node_without_members_rate_limits_its_attempts_to_join_nodes_that_ping_it() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(10);
        let restarted = hosts[0];
        let others = &hosts[1..];
        // The gossip of the cluster's formation has ended.
        world.run_for(secs(20));

        world.crash(restarted);
        world.start(restarted);
        for &other in others {
            world.net.links.block_streams(restarted, other);
        }
        world.run_for(secs(120));
        let dialled = world.host(restarted).counters().streams_dialled;
        assert!((2..20).contains(&dialled), "seed {seed}: {dialled}");

        world.net.links.heal();
        let joined = world.run_until(secs(40), |world| world.all_alive(&hosts));
        assert!(joined, "seed {seed}");
    }
}

#[test]
fn a_node_that_has_left_joins_no_pinger() {
    let mut world = world(1);
    let hosts = world.cluster(3);
    world.ask(hosts[0], Command::Leave);
    let dialled = world.host(hosts[0]).counters().streams_dialled;
    let from = world.host(hosts[1]).addr();
    for node in ["n0", "n1"] {
        let mut plain = Vec::new();
        let ping = Ping {
            seq_no: 77,
            node,
            source_addr: &[10, 0, 0, 2],
            source_port: 7946,
            source_node: "n1",
        };
        ping.encode(&mut plain);
        world.forge(from, hosts[0], plain.clone());

        // A lone node does not join either, if the ping is addressed to another name.
        let lone = world.add("lone");
        world.forge(from, lone, plain);
        world.run_for(secs(10));
        assert_eq!(world.host(lone).counters().streams_dialled, 0);
    }
    assert_eq!(world.host(hosts[0]).counters().streams_dialled, dialled);
}

/// Connects two sites of four hosts only through a ninth. After five minutes to adapt, returns the fraction of member
/// list entries that are not alive over the next five.
fn wrong_views_through_a_hub(seed: u64) -> f64 {
    let mut world = world(seed);
    let hosts = world.cluster(9);
    world.net.links.partition(&hosts[..4], &hosts[4..8]);
    world.run_for(secs(300));

    let mut wrong = 0;
    let mut all = 0;
    for _ in 0..300 {
        world.run_for(secs(1));
        for &subject in &hosts {
            let name = world.host(subject).name();
            let sees = |host: &&HostId| world.host(**host).status_of(name) == Some(MemberStatus::Alive);
            wrong += hosts.iter().filter(|host| !sees(host)).count();
            all += hosts.len();
        }
    }
    wrong as f64 / all as f64
}

#[test]
#[ignore = "slow"]
fn sites_connected_only_through_one_host_rarely_list_each_other_as_failed() {
    let runs: Vec<f64> = SEEDS.map(wrong_views_through_a_hub).collect();
    // It would be a tenth of the time if the members for indirect pings were drawn only at random.
    assert!(runs.iter().sum::<f64>() / (runs.len() as f64) < 0.005, "{runs:?}");
}

/// A host is unreachable for four minutes and keeps refuting. Members must report one failure, not one for each flap.
#[test]
fn an_unreachable_host_causes_no_flapping_events() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(4);
        world.run_for(secs(5));
        let closed = hosts[3];
        let others = &hosts[..3];
        world.net.links.close(closed);
        let event_counts = |world: &World, kind| -> Vec<usize> {
            let events = others
                .iter()
                .map(|&host| world.host(host).member_events(kind, "n3"));
            events.map(|times| times.len()).collect()
        };

        let mut changes = 0;
        let mut accused = 0;
        let mut seen = world.all_see(others, closed, MemberStatus::Alive);
        for _ in 0..240 {
            world.run_for(secs(1));
            let sees = world.all_see(others, closed, MemberStatus::Alive);
            changes += u32::from(sees != seen);
            seen = sees;
            accused = accused.max(world.node(closed).stats().accused);
            for &other in others {
                let failed = !world.failures(&[other], &[closed]).is_empty();
                let listed = world.node(other).members();
                let listed = listed.iter().find(|member| &*member.name == "n3");
                let listed = listed.map(|member| member.status);
                let expected = if failed {
                    MemberStatus::Failed
                } else {
                    MemberStatus::Alive
                };
                assert_eq!(listed, Some(expected), "seed {seed}");
            }
        }
        assert!(
            changes > 4,
            "seed {seed}: the list follows what it says: {changes}"
        );
        assert_eq!(event_counts(&world, MemberEventKind::Join), [1; 3], "seed {seed}");
        assert_eq!(
            event_counts(&world, MemberEventKind::Failed),
            [1; 3],
            "seed {seed}"
        );
        assert!(accused >= 3, "seed {seed}: its operator is told: {accused}");

        world.net.links.heal();
        let healed = world.run_until(secs(90), |world| {
            event_counts(world, MemberEventKind::Join) == [2; 3]
        });
        assert!(
            healed,
            "seed {seed}: {:?}",
            event_counts(&world, MemberEventKind::Join)
        );
        world.run_for(secs(200));
        assert_eq!(world.node(closed).stats().accused, 0);
        assert_eq!(
            event_counts(&world, MemberEventKind::Failed),
            [1; 3],
            "seed {seed}"
        );
    }
}
