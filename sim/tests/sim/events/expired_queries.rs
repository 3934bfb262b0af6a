//! A query or key request that had no gossip target does not reach a host that comes after its end.

use fyrd_core::rotation::Plan;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp};
use fyrd_core::serf::{Command, MemberStatus, QueryParams};
use fyrd_sim::{HostId, World};

use crate::support::{key, lossy_world, secs};

const SEEDS: std::ops::Range<u64> = 0..6;

fn query(name: &str, timeout_secs: u64) -> Command {
    Command::Query(QueryParams {
        name: name.to_owned(),
        timeout: Some(secs(timeout_secs)),
        ..QueryParams::default()
    })
}

fn replace_key(world: &mut World, host: HostId, old: u8, new: u8) {
    for (op, number) in [(KeyOp::Install, new), (KeyOp::Use, new), (KeyOp::Remove, old)] {
        let key = KeyBytes(key(number).to_wire());
        world.ask(host, Command::Keys { op, key });
    }
}

/// A host that joins at once arrives before the requests' timeout, but after their end.
#[test]
fn a_newcomer_gets_no_key_that_its_lone_seed_has_retired() {
    for seed in SEEDS {
        for pause in [0, 300] {
            let mut world = lossy_world(seed, "wan");
            let first = world.add("first");
            replace_key(&mut world, first, 1, 2);
            world.rotate(first, Plan::ordinary(), key(3), |_| {});
            let has_current_key_only = |world: &World, host| {
                let keyring = world.host(host).keyring().unwrap();
                keyring.len() == 1 && *keyring.primary() == key(3)
            };
            assert!(world.run_until(secs(60), |world| has_current_key_only(world, first)));
            world.run_for(secs(pause));

            let newcomer = world.add("newcomer");
            world.set_key(newcomer, Some(key(3)));
            world.join_without_replay(newcomer, first);
            let has_changed = world.run_until(secs(120), |world| !has_current_key_only(world, newcomer));
            assert!(!has_changed, "seed {seed}, after {pause} s");
            assert!(world.all_alive(&[first, newcomer]), "seed {seed}");
        }
    }
}

#[test]
fn a_returning_partner_runs_no_query_that_has_ended() {
    for seed in SEEDS {
        let mut world = lossy_world(seed, "wan");
        let hosts = world.cluster(2);
        world.net.links.cut(hosts[0], hosts[1]);
        world.run_for(secs(400));
        assert!(world.all_see(&hosts[..1], hosts[1], MemberStatus::Failed));
        world.ask(hosts[0], query("reboot", 3));
        world.run_for(secs(120));

        world.net.links.heal();
        world.run_for(secs(120));
        assert!(world.all_alive(&hosts), "seed {seed}");
        assert!(world.host(hosts[1]).queries().is_empty(), "seed {seed}");
    }
}

#[test]
fn a_newcomer_gets_the_queries_that_are_still_running() {
    for seed in SEEDS {
        let mut world = lossy_world(seed, "wan");
        let first = world.add("first");
        world.ask(first, query("running", 60));
        world.ask(first, query("ended", 3));
        world.run_for(secs(20));

        let newcomer = world.add("newcomer");
        world.join_without_replay(newcomer, first);
        world.run_for(secs(10));
        assert_eq!(world.host(newcomer).queries(), ["running"], "seed {seed}");
    }
}
