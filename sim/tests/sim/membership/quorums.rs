//! Every host counts the same members for a quorum, however late it has joined (docs/members.md#quorums).

use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_core::node::SiteSettings;
use fyrd_core::serf::{Command, MemberEventKind, MemberStatus};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Map;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..9;

const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3600);

fn add(world: &mut World, name: &str) -> HostId {
    world.add_with(name, |config| config.records = true)
}

fn cluster(seed: u64) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile.serf.reconnect_timeout = RECONNECT_TIMEOUT;
    let mut world = World::new(config);
    let hosts: Vec<HostId> = (0..5)
        .map(|number| add(&mut world, &format!("n{number}")))
        .collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    world.run_for(secs(10));
    (world, hosts)
}

/// Adds a host that joins through `seed` and cannot reach the hosts in `unreachable`.
fn join_new_host(world: &mut World, name: &str, seed: HostId, unreachable: &[HostId]) -> HostId {
    let host = add(world, name);
    world.net.links.partition(&[host], unreachable);
    world.join_without_replay(host, seed);
    assert!(world.run_until(secs(5), |world| world.node(host).stats().has_merged));
    host
}

/// The names that a quorum counts on this host, and how many of them are alive.
fn quorum_members(world: &World, host: HostId) -> (BTreeSet<String>, usize) {
    let node = world.node(host);
    let inherited = node.inherited_failures().into_iter().map(|(member, _)| member);
    let mut members: Vec<_> = node.members().into_iter().chain(inherited).collect();
    members.retain(|member| matches!(member.status, MemberStatus::Alive | MemberStatus::Failed));
    let alive = members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive);
    let alive = alive.count();
    (
        members.iter().map(|member| member.name.to_string()).collect(),
        alive,
    )
}

fn has_majority(world: &World, host: HostId) -> bool {
    let (all, alive) = quorum_members(world, host);
    alive * 2 > all.len()
}

fn inherited(world: &World, host: HostId) -> Vec<String> {
    let failures = world.node(host).inherited_failures();
    failures
        .iter()
        .map(|(member, _)| member.name.to_string())
        .collect()
}

/// A cluster whose last host has failed, and a host that has joined afterwards.
fn after_a_failure(seed: u64) -> (World, Vec<HostId>, HostId) {
    let (mut world, hosts) = cluster(seed);
    world.crash(hosts[4]);
    world.run_for(secs(600));
    let new = join_new_host(&mut world, "new", hosts[0], &[]);
    assert_eq!(inherited(&world, new), ["n4"]);
    (world, hosts, new)
}

#[test]
#[ignore = "slow"]
fn a_host_that_joins_a_minority_partition_counts_both_sides_for_its_quorum() {
    for seed in SEEDS {
        for after in [0, 2, 4, 8, 16, 120] {
            let (mut world, hosts) = cluster(seed);
            let (large, small) = hosts.split_at(3);
            world.net.links.partition(large, small);
            world.run_for(secs(after));
            let new = join_new_host(&mut world, "new", small[0], large);

            let case = format!("seed {seed}, after {after} s");
            assert_eq!(quorum_members(&world, new).0.len(), 6, "{case}");
            world.run_for(secs(120));
            assert_eq!(
                quorum_members(&world, new),
                quorum_members(&world, small[0]),
                "{case}"
            );
            assert!(!has_majority(&world, new), "{case}");

            world.net.links.heal();
            let all: Vec<HostId> = world.hosts().collect();
            assert!(
                world.run_until(secs(120), |world| world.all_alive(&all)),
                "{case}"
            );
            assert_eq!(inherited(&world, new), [""; 0], "{case}");
        }
    }
}

#[test]
fn a_failure_from_before_a_host_joined_is_not_listed_there_and_causes_no_member_event() {
    let (mut world, _, new) = after_a_failure(1);
    world.run_for(secs(120));
    assert_eq!(world.node(new).status_of("n4"), None);
    for kind in [MemberEventKind::Join, MemberEventKind::Failed] {
        assert!(world.host(new).member_events(kind, "n4").is_empty());
    }
}

#[test]
fn an_inherited_failure_keeps_its_age_from_host_to_host_and_expires_with_the_original() {
    let (mut world, hosts, mut last) = after_a_failure(2);
    let failed = world.node(hosts[0]).since("n4").expect("it is listed");

    for number in 0..5 {
        world.run_for(secs(300));
        last = join_new_host(&mut world, &format!("later{number}"), last, &[]);
        let since = world.node(last).inherited_failures()[0].1;
        assert!(
            since.since(failed).max(failed.since(since)) < secs(10),
            "{since:?}, {failed:?}"
        );
    }

    world.run_for((failed + RECONNECT_TIMEOUT + secs(60)).since(world.now()));
    for host in world.hosts().filter(|host| *host != hosts[4]) {
        assert!(!quorum_members(&world, host).0.contains("n4"), "{host:?}");
    }
}

#[test]
fn an_inherited_failure_survives_a_restart_without_peers() {
    let (mut world, hosts, new) = after_a_failure(3);
    world.run_for(secs(10));
    let before = world.node(new).inherited_failures();

    world.crash(new);
    world.net.links.partition(&[new], &hosts);
    world.start(new);
    assert_eq!(world.node(new).inherited_failures(), before);
    assert_eq!(world.node(new).status_of("n4"), None);
}

#[test]
fn a_missed_prune_is_applied_later_unless_the_member_has_returned() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed);
        let isolated = hosts[3];
        let dead = hosts[4];
        world.crash(dead);
        assert!(world.run_until(secs(60), |world| world.all_see(
            &hosts[..4],
            dead,
            MemberStatus::Failed
        )));

        world.net.links.partition(&[isolated], &hosts[..3]);
        let name = "n4".to_owned();
        let prune = true;
        world.ask(hosts[0], Command::ForceLeave { name, prune });
        world.run_for(secs(3));
        world.net.links.heal();
        assert_eq!(world.host(isolated).status_of("n4"), Some(MemberStatus::Failed));
        assert!(
            world.run_until(secs(150), |world| world.host(isolated).status_of("n4").is_none()),
            "seed {seed}"
        );

        // Only the isolated host keeps its tombstone.
        world
            .net
            .links
            .partition(&[isolated], &[hosts[0], hosts[1], hosts[2], dead]);
        world.start(dead);
        world.join_without_replay(dead, hosts[0]);
        assert!(world.run_until(secs(60), |world| world.all_see(
            &hosts[..3],
            dead,
            MemberStatus::Alive
        )));
        world.run_for(secs(5));
        world.crash(dead);
        assert!(world.run_until(secs(60), |world| world.all_see(
            &hosts[..3],
            dead,
            MemberStatus::Failed
        )));
        world.run_for(secs(40));
        world.net.links.heal();
        world.run_for(secs(240));
        assert!(
            world.all_see(&hosts[..3], dead, MemberStatus::Failed),
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn force_leave_on_any_host_clears_a_failure_even_for_a_host_that_missed_the_command() {
    for seed in SEEDS {
        let (mut world, hosts, new) = after_a_failure(seed);
        let offline = join_new_host(&mut world, "asleep", new, &[]);
        world.run_for(secs(10));
        world.crash(offline);

        let operator = [hosts[0], new][seed as usize % 2];
        let prune = seed % 4 < 2;
        let name = "n4".to_owned();
        world.ask(operator, Command::ForceLeave { name, prune });
        world.run_for(secs(900));
        let later = join_new_host(&mut world, "later", new, &[]);
        world.start(offline);
        world.run_for(secs(600));

        for host in [hosts[0], hosts[1], new, offline, later] {
            assert!(
                !quorum_members(&world, host).0.contains("n4"),
                "seed {seed}, {host:?}"
            );
        }
    }
}

/// The time from a partition until the last of six hosts, one site of three, has given up its majority.
fn time_to_lose_quorum(seed: u64, profile: &str, has_sites: bool) -> Duration {
    let builtin = |name| Profile::builtin(name).expect("a profile");
    let mut config = WorldConfig::new(seed);
    config.profile = builtin(profile);
    config.site = has_sites.then(|| SiteSettings::new("dc", builtin("lan").pace()));
    let mut world = World::new(config);
    if profile == "wan" {
        world.net.links.set_map(Map::three_regions());
    }
    let hosts = world.preformed(18);
    world.run_for(secs(180));

    // The map puts the hosts into its regions in turn.
    let (small, large): (Vec<HostId>, Vec<HostId>) = hosts
        .iter()
        .partition(|host| hosts.iter().step_by(3).any(|first| first == *host));
    world.net.links.partition(&small, &large);
    let start = world.now();
    while small.iter().any(|host| has_majority(&world, *host)) {
        assert!(world.now().since(start) < secs(900), "seed {seed}");
        world.run_for(secs(1));
    }
    world.now().since(start)
}

#[test]
#[ignore = "slow"]
fn the_smaller_side_gives_up_its_majority_within_the_documented_time() {
    for (profile, has_sites, bound) in [("lan", false, 35), ("wan", false, 130), ("wan", true, 130)] {
        let mut times: Vec<_> = (1..5)
            .map(|seed| time_to_lose_quorum(seed, profile, has_sites))
            .collect();
        times.sort();
        assert!(
            times.last() <= Some(&secs(bound)),
            "{profile}, sites {has_sites}: {times:?}"
        );
    }
}
