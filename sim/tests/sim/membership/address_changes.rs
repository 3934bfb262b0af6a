//! Hosts that come back at another address, and two that claim one name.

use fyrd_core::serf::{MemberEventKind, MemberStatus};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..21;

/// A cluster that has formed and run for ten seconds.
fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.cluster(count);
    world.run_for(secs(10));
    (world, hosts)
}

/// Returns true if all `hosts` list `moved` as alive at its current address.
fn all_list_current_address(world: &World, hosts: &[HostId], moved: HostId) -> bool {
    let name = world.host(moved).name();
    let addr = world.host(moved).addr();
    hosts.iter().all(|&host| {
        let members = world.node(host).members();
        let member = members.iter().find(|member| *member.name == *name);
        member.is_some_and(|member| {
            member.status == MemberStatus::Alive && member.addr.socket(member.port) == addr
        })
    })
}

/// The state of the address that a host has left.
#[derive(Clone, Copy, Debug, PartialEq)]
enum OldAddress {
    /// Packets to the address are dropped.
    Drops,
    /// Another host is there and refuses connections.
    Refuses,
    /// An agent of another name has it.
    OtherAgent,
}

#[test]
#[ignore = "slow"]
fn a_host_that_crashes_and_comes_back_elsewhere_is_alive_within_seconds() {
    let mut runs = 0;
    let mut late = 0;
    for (seed, old) in SEEDS.zip(
        [OldAddress::Drops, OldAddress::Refuses, OldAddress::OtherAgent]
            .into_iter()
            .cycle(),
    ) {
        // The host returns before it is suspected, while it is suspected, and after it was declared failed.
        for downtime in [1, 6, 20] {
            let (mut world, hosts) = cluster(seed, 7);
            let address = world.host(hosts[2]).addr();
            world.crash(hosts[2]);
            world.run_for(secs(downtime));
            world.move_away(hosts[2]);
            if old != OldAddress::Drops {
                let another = world.add_with("another", |config| config.addr = address.ip().into());
                world.join_without_replay(another, hosts[0]);
                if old == OldAddress::Refuses {
                    world.crash(another);
                }
            }

            world.start(hosts[2]);
            world.join_without_replay(hosts[2], hosts[5]);
            let back = |world: &World| all_list_current_address(world, &hosts, hosts[2]);
            runs += 1;
            // Gossip occasionally misses a member, which then learns of the move through a probe.
            if !world.run_until(secs(5), back) {
                late += 1;
                assert!(
                    world.run_until(secs(25), back),
                    "seed {seed}, {old:?}, away for {downtime} s"
                );
            }
            world.run_for(secs(60));
            assert!(
                world.all_alive(&hosts),
                "seed {seed}, {old:?}, away for {downtime} s"
            );
            assert!(
                hosts.iter().all(|&host| world.host(host).lost_name.is_none()),
                "seed {seed}"
            );
        }
    }
    assert!(late * 20 <= runs, "{late} of {runs} took longer than 5 s");
}

#[test]
fn a_rolling_restart_in_which_every_address_changes_keeps_one_cluster() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 5);
        for (place, &host) in hosts.iter().enumerate() {
            world.crash(host);
            world.move_away(host);
            world.start(host);
            world.join_without_replay(host, hosts[(place + 1) % hosts.len()]);
            world.run_for(secs(4));
        }

        let together = |world: &World| {
            hosts
                .iter()
                .all(|&host| all_list_current_address(world, &hosts, host))
        };
        assert!(world.run_until(secs(10), together), "seed {seed}");
        assert!(
            hosts.iter().all(|&host| world.host(host).lost_name.is_none()),
            "seed {seed}"
        );
    }
}

#[test]
fn one_of_two_nodes_with_one_name_keeps_it_and_all_agree_which() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 6);
        let twin = world.add("n2");
        world.join_without_replay(twin, hosts[0]);
        let over = |world: &World| world.host(twin).lost_name.is_some();
        assert!(world.run_until(secs(60), over), "seed {seed}");

        world.crash(twin);
        world.run_for(secs(30));
        assert!(world.all_alive(&hosts), "seed {seed}");
        assert_eq!(world.host(hosts[2]).lost_name, None, "seed {seed}");
        for &host in &hosts {
            let failed = world.host(host).member_events(MemberEventKind::Failed, "n2");
            assert!(failed.is_empty(), "seed {seed}");
        }
    }
}

/// Each side of a partition gains a member with the same name.
#[test]
fn a_tied_name_conflict_stops_exactly_one_node() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let sides = [["a", "b", "same"], ["c", "d", "same"]].map(|names| names.map(|name| world.add(name)));
        world.net.links.partition(&sides[0], &sides[1]);
        for side in &sides {
            world.join_without_replay(side[1], side[0]);
            world.join_without_replay(side[2], side[0]);
        }
        world.run_for(secs(20));

        world.net.links.heal();
        world.join_without_replay(sides[1][0], sides[0][0]);
        let ended = |world: &World| {
            let twins = [sides[0][2], sides[1][2]];
            twins.map(|twin| world.host(twin).lost_name.is_some())
        };
        let over = |world: &World| ended(world).contains(&true);
        assert!(world.run_until(secs(120), over), "seed {seed}: nobody ended");

        let loser = if ended(&world)[0] {
            sides[0][2]
        } else {
            sides[1][2]
        };
        world.crash(loser);
        world.run_for(secs(60));
        assert_eq!(
            ended(&world).iter().filter(|ended| **ended).count(),
            1,
            "seed {seed}: both ended"
        );
    }
}
