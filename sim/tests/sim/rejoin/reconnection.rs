//! A host reconnects after a network outage, after its peers have changed keys, or after it was its own only seed.

use std::time::Duration;

use fyrd_core::serf::{MemberStatus, RetryJoin, Seeds};
use fyrd_keys::Key;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..11;

/// The number of members that this host lists as alive.
fn seen_alive(world: &World, host: HostId) -> usize {
    let members = world.node(host).members();
    let alive = members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive);
    alive.count()
}

/// If the isolation ended while the member list was incomplete, templates would drop healthy hosts.
#[test]
#[ignore = "slow"]
fn a_host_stays_isolated_until_its_member_list_is_complete() {
    for seed in SEEDS {
        for (count, length) in [(5, 20), (5, 60), (5, 600), (40, 120)] {
            let mut world = World::new(WorldConfig::new(seed));
            let hosts = world.cluster(count);
            world.run_for(secs(20));

            // One of the others dies meanwhile.
            let lone = hosts[0];
            let dead = hosts[1];
            let live = hosts.len() - 1;
            world.net.links.partition(&hosts[..1], &hosts[1..]);
            world.crash(dead);
            world.run_for(secs(length));

            world.net.links.heal();
            let healed = world.now();
            let is_over = |world: &World| !world.node(lone).stats().isolated;
            assert!(
                world.run_until(secs(120), is_over),
                "seed {seed}, {count} hosts, {length} s"
            );

            let took = world.now().since(healed);
            println!("seed {seed}, {count} hosts, {length} s: {took:?}");
            for _ in 0..300 {
                let alive = seen_alive(&world, lone);
                assert!(
                    alive >= live,
                    "seed {seed}, {count} hosts, {length} s: {alive} of {live} after {took:?}"
                );
                world.run_for(Duration::from_millis(100));
            }
        }
    }
}

#[test]
fn a_host_with_an_outdated_key_reports_the_key_mismatch() {
    let key = |text: &str| text.parse::<Key>().ok();
    let old = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    for seed in SEEDS {
        let mut config = WorldConfig::new(seed);
        config.key = key(old);
        let mut world = World::new(config);
        let hosts = world.cluster(3);

        let late = hosts[2];
        world.net.links.partition(&[late], &hosts[..2]);
        for &host in &hosts[..2] {
            world.set_key(host, key("EBESExQVFhcYGRobHB0eHw=="));
        }
        world.run_for(secs(60));
        assert_eq!(world.node(late).refusal(), None, "seed {seed}: it reaches nobody");

        world.net.links.heal();
        let knows = |world: &World| world.node(late).refusal().is_some();
        assert!(world.run_until(secs(90), knows), "seed {seed}");
        let text = world.node(late).refusal().map(ToString::to_string);
        let expected = ["n0 uses a different key", "n1 uses a different key"];
        assert!(
            expected.contains(&text.as_deref().unwrap_or_default()),
            "{text:?}"
        );
        world.run_for(secs(300));
        assert!(
            knows(&world),
            "seed {seed}: it holds for as long as they refuse it"
        );
        for &host in &hosts[..2] {
            world.set_key(host, key(old));
        }
        let together = world.run_until(secs(120), |world| world.all_alive(&hosts));
        assert!(together, "seed {seed}");
        assert_eq!(world.node(late).refusal(), None, "seed {seed}");
    }
}

/// The first host is configured with itself as its seed.
#[test]
fn a_host_that_is_its_own_seed_has_not_failed_to_join() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.add_many(3);
        let retry = RetryJoin {
            names: vec!["n0".to_owned()],
            every: secs(30),
            max: Some(2),
        };
        let seeds = Seeds {
            joined: Vec::new(),
            retry: Some(retry),
        };

        world.seeds(hosts[0], seeds);
        world.run_for(secs(300));
        assert_eq!(world.host(hosts[0]).failed_joins, [], "seed {seed}");

        // The seed's name may later resolve to the other hosts too.
        world.name_hosts("n0", &hosts);
        let together = world.run_until(secs(60), |world| world.all_alive(&hosts));
        assert!(together, "seed {seed}");
    }
}

/// The seed is gone for good, and others have joined through this host.
#[test]
fn a_host_with_peers_keeps_retrying_a_dead_seed_beyond_the_retry_limit() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.add_many(3);
        world.crash(hosts[2]);
        world.join_without_replay(hosts[1], hosts[0]);
        world.run_for(secs(5));
        let retry = RetryJoin {
            names: vec!["n2".to_owned()],
            every: secs(10),
            max: Some(2),
        };
        let seeds = Seeds {
            joined: Vec::new(),
            retry: Some(retry),
        };

        world.seeds(hosts[0], seeds);
        world.run_for(secs(300));
        assert_eq!(world.host(hosts[0]).failed_joins, [], "seed {seed}");

        world.start(hosts[2]);
        let together = world.run_until(secs(60), |world| world.all_alive(&hosts));
        assert!(together, "seed {seed}: it goes on looking");
    }
}
