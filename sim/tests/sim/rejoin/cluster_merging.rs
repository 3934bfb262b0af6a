//! Disconnected parts of one cluster merge, but foreign nodes at a former member's address are not joined.

use std::time::Duration;

use fyrd_core::serf::{Command, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_keys::{Cipher, Key};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..11;

/// Four hosts that use one shared DNS name as their seed, as on a container platform. They are partitioned in two from
/// the start.
fn partitioned_from_start(seed: u64, retry: bool, duration: Duration) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.add_many(4);
    world.name_hosts("cluster", &hosts);
    world.net.links.partition(&hosts[..2], &hosts[2..]);
    for &host in &hosts {
        let names = vec!["cluster".to_owned()];
        let seeds = if retry {
            let retry = RetryJoin {
                names,
                every: secs(30),
                max: None,
            };
            Seeds {
                joined: Vec::new(),
                retry: Some(retry),
            }
        } else {
            world.join_without_replay(host, host);
            Seeds {
                joined: names,
                retry: None,
            }
        };
        world.seeds(host, seeds);
    }
    world.run_for(duration);
    (world, hosts)
}

#[test]
#[ignore = "slow"]
fn partitions_that_share_a_seed_name_merge_within_30_s() {
    for seed in SEEDS {
        for retry in [false, true] {
            for length in [secs(60), secs(600)] {
                let (mut world, hosts) = partitioned_from_start(seed, retry, length);
                assert!(!world.all_alive(&hosts), "seed {seed}: no islands");
                world.net.links.heal();

                let together = world.run_until(secs(30), |world| world.all_alive(&hosts));
                assert!(together, "seed {seed}, retry {retry}, after {length:?}");
            }
        }
    }
}

#[test]
fn retry_join_continues_while_the_seed_name_resolves_only_to_the_node_itself() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.add_many(2);
        world.name_hosts("cluster", &hosts[..1]);
        let retry = RetryJoin {
            names: vec!["cluster".to_owned()],
            every: secs(10),
            max: None,
        };
        let seeds = Seeds {
            joined: Vec::new(),
            retry: Some(retry),
        };
        world.seeds(hosts[0], seeds);
        world.run_for(secs(60));
        world.name_hosts("cluster", &hosts);

        let together = world.run_until(secs(15), |world| world.all_alive(&hosts));
        assert!(together, "seed {seed}");
    }
}

/// A seed that leaves gracefully and restarts knows no member, and no member contacts it.
#[test]
fn a_seed_that_left_and_restarted_is_rejoined() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.cluster(4);
        world.name_hosts("seed", &hosts[..1]);
        for &host in &hosts[1..] {
            let joined = vec!["seed".to_owned()];
            world.seeds(host, Seeds { joined, retry: None });
        }

        world.ask(hosts[0], Command::Leave);
        world.crash(hosts[0]);
        world.run_for(secs(60));
        world.start(hosts[0]);

        let together = world.run_until(secs(60), |world| world.all_alive(&hosts));
        assert!(together, "seed {seed}");
    }
}

/// A member may dial the old seed during its leave, and get an answer. That must not keep it from dialling the new one.
#[test]
fn the_only_seed_is_joined_within_40_s_of_its_replacement_under_a_new_name() {
    for seed in 0..60 {
        let mut config = WorldConfig::new(seed);
        config.profile = Profile::builtin("wan").expect("a profile");
        config.key = some_key();
        let mut world = World::new(config);
        let hosts = world.cluster(2);
        let address = world.host(hosts[0]).addr().to_string();
        world.name_hosts(&address, &hosts[..1]);
        let joined = vec![address];
        world.seeds(hosts[1], Seeds { joined, retry: None });
        world.run_for(secs(60 + seed));

        world.ask(hosts[0], Command::Leave);
        // The agent waits for its handlers.
        world.run_for(secs(3));
        world.stop(hosts[0]);
        world.replace_disk(hosts[0]);
        world.rename(hosts[0], "replacement");
        world.start(hosts[0]);

        let together = world.run_until(secs(40), |world| world.all_alive(&hosts));
        assert!(together, "seed {seed}");
    }
}

fn some_key() -> Option<Key> {
    Key::from_bytes(Cipher::Aes256Gcm, &[1; 32]).ok()
}

/// A renamed host knows no member. Without a key, or at another address than a seed's, it could be any agent.
#[test]
fn a_lone_host_with_a_new_name_is_joined_only_at_a_seed_address_and_with_a_key() {
    for seed in SEEDS {
        for case @ (has_key, is_seed, leaves) in [
            (true, true, true),
            (true, true, false),
            (false, true, true),
            (true, false, false),
        ] {
            let mut world = World::new(WorldConfig {
                key: if has_key { some_key() } else { None },
                profile: Profile::builtin("wan").unwrap(),
                ..WorldConfig::new(seed)
            });
            let hosts = world.cluster(3);
            let address = world.host(hosts[0]).addr();
            if is_seed {
                for &host in &hosts[1..] {
                    let joined = vec![address.to_string()];
                    world.seeds(host, Seeds { joined, retry: None });
                }
            }
            world.run_for(secs(60));

            if leaves {
                world.ask(hosts[0], Command::Leave);
            }
            world.crash(hosts[0]);
            world.move_away(hosts[0]);

            // Gossip for the old name would reveal the members.
            world.run_for(secs(120));
            let renamed = world.add_with("renamed", |config| config.addr = address.ip().into());
            let all = [renamed, hosts[1], hosts[2]];
            let is_joined =
                world.run_until(secs(if leaves { 30 } else { 180 }), |world| world.all_alive(&all));
            assert_eq!(is_joined, has_key && is_seed, "seed {seed}: {case:?}");
        }
    }
}

/// The address of a member that is gone now belongs to another cluster with the same key.
#[test]
#[ignore = "slow"]
fn a_foreign_cluster_at_a_former_members_address_is_not_joined() {
    for (seed, key) in SEEDS.flat_map(|seed| [(seed, None), (seed, some_key())]) {
        // The old address is dialled for two reasons: it belongs to a failed member, and it is a seed.
        let mut world = World::new(WorldConfig {
            key,
            ..WorldConfig::new(seed)
        });
        let ours = world.cluster(3);
        let address = world.host(ours[0]).addr();
        let joined = vec![address.to_string()];
        world.seeds(ours[1], Seeds { joined, retry: None });
        world.run_for(secs(60));

        world.crash(ours[0]);
        world.move_away(ours[0]);
        // Gossip goes to a dead member's address until SWIM drops the member. Only a label would keep it out.
        world.run_for(secs(120));
        let theirs = [
            world.add_with("theirs", |config| {
                config.addr = address.ip().into();
            }),
            world.add("theirs2"),
        ];
        world.join_without_replay(theirs[1], theirs[0]);
        world.run_for(secs(300));

        // Prune the failed member, so that the address is dialled only as a seed.
        let name = world.host(ours[0]).name().to_owned();
        world.ask(ours[1], Command::ForceLeave { name, prune: true });
        world.run_for(secs(300));

        for &host in &ours[1..] {
            assert_eq!(world.host(host).status_of("theirs2"), None, "seed {seed}");
        }
        for &host in &theirs {
            assert_eq!(world.host(host).status_of("n1"), None, "seed {seed}");
        }
    }
}

/// Discovery runs once a minute, and rejoins every node that answers but is no longer a member.
#[test]
#[ignore = "slow"]
fn discovery_rejoins_members_that_were_pruned() {
    for seed in SEEDS {
        let mut config = WorldConfig::new(seed);
        config.profile.serf.reconnect_timeout = secs(60);
        let mut world = World::new(config);
        let hosts = world.add_many(4);
        let (left, right) = hosts.split_at(2);
        let round = |world: &mut World, found: [&[HostId]; 2]| {
            for (own, found) in [left, right].into_iter().zip(found) {
                for &host in own {
                    world.discover(host, found);
                }
            }
            world.run_for(secs(60));
        };

        for _ in 0..3 {
            round(&mut world, [&hosts, &hosts]);
        }
        assert!(world.all_alive(&hosts), "seed {seed}");

        let dialled = |world: &World| -> Vec<u64> {
            let counters = hosts.iter().map(|&host| world.host(host).counters());
            counters.map(|counters| counters.streams_dialled).collect()
        };
        let before = dialled(&world);
        for _ in 0..10 {
            round(&mut world, [&hosts, &hosts]);
        }
        for (before, after) in before.iter().zip(dialled(&world)) {
            // A push/pull each half a minute, on average.
            assert!(
                after - before <= 25,
                "seed {seed}: {} streams in ten minutes",
                after - before
            );
        }

        world.net.links.partition(left, right);
        for _ in 0..10 {
            round(&mut world, [left, right]);
        }
        super::rejoin_without_seeds::forget_each_other(&mut world, left, right);
        world.net.links.heal();
        world.run_for(secs(120));
        assert_eq!(world.host(left[0]).status_of(world.host(right[0]).name()), None);
        round(&mut world, [&hosts, &hosts]);
        assert!(world.all_alive(&hosts), "seed {seed}: two clusters for good");
    }
}

/// Two clusters share a key. Each host learns of the other cluster: by join, as a seed, and by discovery.
#[test]
fn clusters_of_one_key_and_two_labels_never_merge() {
    let key: Key = "AAECAwQFBgcICQoLDA0ODw==".parse().expect("a key");
    for (ours, theirs) in [(&b"blue"[..], &b"green"[..]), (b"blue", b""), (b"", b"green")] {
        for key in [None, Some(key.clone())] {
            let mut world = World::new(WorldConfig {
                key,
                ..WorldConfig::new(1)
            });
            let mut clusters = Vec::new();
            for (name, label) in [("a", ours), ("b", theirs)] {
                let add = |i| world.add_labelled(&format!("{name}{i}"), label, |_| {});
                let hosts: Vec<HostId> = (0..3).map(add).collect();
                for &host in &hosts[1..] {
                    world.join_without_replay(host, hosts[0]);
                }
                clusters.push(hosts);
            }
            world.run_for(secs(10));

            for (own, others) in [(0, 1), (1, 0)] {
                let others = clusters[others].clone();
                for &host in &clusters[own] {
                    world.join_without_replay(host, others[0]);
                    world.discover(host, &others);
                    let seed = world.host(others[1]).name().to_owned();
                    let joined = vec![seed];
                    world.seeds(host, Seeds { joined, retry: None });
                }
            }
            world.run_for(secs(100));

            // Members keep gossiping to a member that has just died, without first checking its identity over TCP.
            let dead = clusters[0].remove(2);
            let address = world.host(dead).addr();
            world.crash(dead);
            world.move_away(dead);
            let new_owner = world.add_labelled("heir", theirs, |config| config.addr = address.ip().into());
            world.join_without_replay(new_owner, clusters[1][0]);
            clusters[1].push(new_owner);
            world.run_for(secs(200));

            for (own, others) in [(0, 1), (1, 0)] {
                let own = &clusters[own];
                let others = &clusters[others];
                assert!(world.all_alive(own), "{ours:?} and {theirs:?}: one is not whole");
                for &host in own {
                    for &other in others {
                        let seen = world.host(host).status_of(world.host(other).name());
                        assert_eq!(seen, None, "{ours:?} and {theirs:?} have met");
                    }
                }
            }
            assert!(world.host(new_owner).counters().unreadable > 10);
        }
    }
}
