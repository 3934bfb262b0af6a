//! A user joins a host that is already a member, but has restarted and does not list this one yet.

use fyrd_sim::{HostId, World};

use crate::support::{lossy_world, secs, user_event};

fn send(world: &mut World, host: HostId, name: &str) {
    let event = user_event(name, "");
    world.ask(host, event);
}

/// Two members that cannot reach each other.
fn separated_pair(seed: u64) -> (World, [HostId; 2]) {
    let mut world = lossy_world(seed, "wan");
    let [a, b] = ["a", "b"].map(|name| world.add_with(name, |config| config.records = true));
    world.join_without_replay(b, a);
    world.run_for(secs(60));
    world.net.links.cut(a, b);
    (world, [a, b])
}

fn event_count_after_join(world: &mut World, host: HostId, target: HostId) -> usize {
    world.net.links.heal();
    world.join_without_replay(host, target);
    world.run_for(secs(120));
    assert!(world.all_alive(&[host, target]));
    world.host(host).user_events().len()
}

#[test]
fn joining_a_restarted_member_skips_none_of_its_events() {
    for seed in 0..4 {
        for outage in [10, 400] {
            let (mut world, [a, b]) = separated_pair(seed);
            send(&mut world, a, "missed");
            world.run_for(secs(outage));
            world.crash(a);
            world.start(a);
            world.run_for(secs(2));
            assert_eq!(
                event_count_after_join(&mut world, b, a),
                1,
                "seed {seed}, {outage} s"
            );
        }
    }
}

#[test]
fn a_running_host_that_joins_another_cluster_runs_only_its_events_since_its_own_first_join() {
    let mut world = lossy_world(1, "wan");
    let [a, b, stranger] = ["a", "b", "stranger"].map(|name| world.add(name));
    send(&mut world, stranger, "old");
    world.run_for(secs(10));
    world.join_without_replay(b, a);
    world.run_for(secs(10));
    send(&mut world, stranger, "recent");
    world.run_for(secs(400));
    assert_eq!(event_count_after_join(&mut world, b, stranger), 1);
}
