//! A user joins a host that is already a member, but has restarted and does not list this one yet.

use fyrd_sim::{HostId, World};

use crate::support::{lossy_world, secs, user_event};

fn send(world: &mut World, host: HostId, name: &str) {
    let event = user_event(name, "");
    world.ask(host, event);
}

/// Two members that cannot reach each other.
fn separated_pair(seed: u64, has_snapshots: bool) -> (World, [HostId; 2]) {
    let mut world = lossy_world(seed, "wan");
    let [a, b] = ["a", "b"].map(|name| world.add_with(name, |config| config.records = has_snapshots));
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
            let (mut world, [a, b]) = separated_pair(seed, true);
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
fn joining_a_member_that_has_moved_skips_the_events_of_its_new_cluster() {
    for seed in 0..4 {
        let (mut world, [a, b]) = separated_pair(seed, false);
        let stranger = world.add("stranger");
        world.crash(a);
        world.start(a);
        world.join_without_replay(a, stranger);
        world.run_for(secs(10));
        send(&mut world, stranger, "old");
        world.run_for(secs(400));
        assert_eq!(event_count_after_join(&mut world, b, a), 0, "seed {seed}");
    }
}

#[test]
fn joining_a_lone_stranger_skips_its_events() {
    let (mut world, [a, b]) = separated_pair(1, false);
    world.crash(a);
    let stranger = world.add("stranger");
    send(&mut world, stranger, "old");
    world.run_for(secs(400));
    assert_eq!(event_count_after_join(&mut world, b, stranger), 0);
}
