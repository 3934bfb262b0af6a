//! Most members vanish, and the others still hear each other (docs/templates.md#when-most-members-vanish).

use std::time::Duration;

use fyrd_core::serf::{Command, MemberStatus};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..21;

fn cluster(seed: u64, profile: &str, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig {
        profile: Profile::builtin(profile).unwrap(),
        ..WorldConfig::new(seed)
    });
    let hosts = world.cluster(count);
    world.run_for(secs(30));
    (world, hosts)
}

/// How many of `servers` the templates and DNS of a host list.
fn routable_count(world: &World, host: HostId, servers: &[HostId]) -> usize {
    let node = world.node(host);
    let unconfirmed = node.unconfirmed_failures();
    let mut members = node.members();
    members.retain(|member| servers.iter().any(|&id| *member.name == *world.host(id).name()));
    members.retain(|member| member.status == MemberStatus::Alive || unconfirmed.contains(&member.name));
    members.len()
}

fn hears_nobody(world: &World, host: HostId) -> bool {
    let node = world.node(host);
    node.stats().isolated && !node.is_in_minority(world.now())
}

#[test]
#[ignore = "slow"]
fn survivors_of_losing_half_the_cluster_never_report_that_no_peer_is_reachable() {
    let mut isolations = 0;
    for (seed, profile) in SEEDS.flat_map(|seed| [(seed, "lan"), (seed, "wan")]) {
        let (mut world, hosts) = cluster(seed, profile, 6);
        let (survivors, lost) = hosts.split_at(3);
        for &host in lost {
            world.vanish(host);
        }

        let mut was_isolated = false;
        let is_alone = world.run_until(secs(300), |world| {
            was_isolated |= world.node(survivors[0]).stats().isolated;
            survivors.iter().any(|&host| hears_nobody(world, host))
        });
        assert!(!is_alone, "seed {seed}, {profile}: at {:?}", world.now());
        assert_eq!(
            routable_count(&world, survivors[0], lost),
            0,
            "seed {seed}, {profile}"
        );
        isolations += usize::from(was_isolated);
    }

    assert!(isolations >= 10, "{isolations}");
}

#[test]
fn a_host_reports_being_in_a_minority_only_while_some_peer_is_reachable() {
    for (seed, count) in SEEDS.flat_map(|seed| [(seed, 3), (seed, 6)]) {
        let (mut world, hosts) = cluster(seed, "wan", count);
        let balancer = hosts[0];
        let old = &hosts[1..];
        for &host in old {
            world.vanish(host);
        }
        assert!(world.run_until(secs(120), |world| world.node(balancer).stats().isolated));
        assert!(hears_nobody(&world, balancer), "seed {seed}");

        let new = world.add("new");
        world.join_without_replay(new, balancer);
        world.run_for(secs(1));
        assert!(!hears_nobody(&world, balancer), "seed {seed}");
        assert_eq!(routable_count(&world, balancer, &[new]), 1, "seed {seed}");

        world.vanish(new);
        world.run_for(secs(16));
        assert!(!world.node(balancer).is_in_minority(world.now()), "seed {seed}");
    }
}

/// If no server is listed, a template's `min` keeps the old file. If just one were listed, it would get all traffic
/// after the partition.
#[test]
#[ignore = "slow"]
fn two_load_balancers_that_are_cut_off_together_list_all_servers_or_none() {
    for (seed, profile) in SEEDS.flat_map(|seed| [(seed, "lan"), (seed, "wan")]) {
        let (mut world, hosts) = cluster(seed, profile, 7);
        let (balancers, servers) = hosts.split_at(2);
        world.net.links.partition(balancers, servers);

        // For each load balancer, the number of steps for which its list has been partial.
        let mut partial = [0; 2];
        for step in 0..4200 {
            if step == 3000 {
                world.net.links.heal();
            }
            world.run_for(Duration::from_millis(100));
            for (&host, steps) in balancers.iter().zip(&mut partial) {
                let count = routable_count(&world, host, servers);
                *steps = if matches!(count, 0 | 5) { 0 } else { *steps + 1 };
                // A template is written after 500 ms without a change.
                assert!(*steps < 5, "seed {seed}, {profile}, step {step}: {count} servers");
            }
        }
        assert!(world.all_alive(&hosts), "seed {seed}, {profile}");
    }
}

#[test]
fn failures_during_isolation_stay_unconfirmed_until_force_leave() {
    let (mut world, hosts) = cluster(1, "lan", 6);
    let lone = hosts[0];
    world.crash(hosts[1]);
    world.run_for(secs(30));
    for &host in &hosts[2..] {
        world.vanish(host);
    }
    world.run_for(secs(600));

    for (name, prune) in [("n2", false), ("n3", true)] {
        let name = name.to_owned();
        world.ask(lone, Command::ForceLeave { name, prune });
    }
    world.run_for(secs(30));

    let unconfirmed = Vec::from_iter(world.node(lone).unconfirmed_failures());
    assert_eq!(unconfirmed, ["n4".into(), "n5".into()]);
}

#[test]
fn a_dead_member_reported_alive_after_a_partition_is_routable_only_until_declared_failed() {
    let (mut world, hosts) = cluster(1, "lan", 7);
    let (balancers, servers) = hosts.split_at(2);
    world.net.links.partition(balancers, servers);
    world.run_for(secs(300));

    world.net.links.heal();
    world.vanish(servers[4]);
    world.join_without_replay(balancers[0], servers[0]);
    world.run_for(Duration::from_millis(100));
    assert_eq!(routable_count(&world, balancers[0], servers), 5);

    let changes = world.node(balancers[0]).silent_changes();
    world.run_for(secs(60));
    assert_eq!(routable_count(&world, balancers[0], servers), 4);
    assert!(
        world.node(balancers[0]).silent_changes() > changes,
        "no event tells the templates"
    );
}
