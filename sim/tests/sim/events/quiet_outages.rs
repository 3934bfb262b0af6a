//! Outages in a quiet cluster whose hosts have joined between events, and so have different event floors. No later
//! event shows a host that it has missed one (docs/internals/user-events.md#after-an-outage).

use std::time::Duration;

use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World};

use crate::support::{lossy_world, secs, user_event};

fn send(world: &mut World, host: HostId, name: &str) {
    let event = user_event(name, "");
    world.ask(host, event);
}

fn has_event(world: &World, host: HostId, name: &str) -> bool {
    let events = world.host(host).user_events();
    events.iter().any(|(found, _)| found == name)
}

/// Grows a `wan` cluster one host at a time. The `founders` join before the first event, and each other host after one.
fn grown_cluster(seed: u64, founders: usize, count: usize) -> (World, Vec<HostId>) {
    let mut world = lossy_world(seed, "wan");
    world.net.links.set_usual(Link::steady(Duration::from_millis(60)));
    let mut hosts = vec![world.add("n0")];
    for number in 1..count {
        if number >= founders {
            send(&mut world, hosts[number - 1], &format!("before n{number}"));
            world.run_for(secs(20));
        }
        hosts.push(world.add(&format!("n{number}")));
        world.join_without_replay(hosts[number], hosts[0]);
        world.run_for(secs(20));
    }
    world.run_for(secs(120));
    assert!(world.all_alive(&hosts), "seed {seed}");
    (world, hosts)
}

/// Takes a host's link down for 9 s, in which the `senders` each send an event with this name.
fn run_outage(world: &mut World, host: HostId, senders: &[(HostId, &str)]) {
    let others: Vec<HostId> = world.hosts().filter(|other| *other != host).collect();
    world.net.links.partition(&[host], &others);
    world.run_for(secs(1));
    for &(sender, name) in senders {
        send(world, sender, name);
    }
    world.run_for(secs(8));
    world.net.links.heal();
}

#[test]
fn every_host_of_a_grown_cluster_catches_up_within_ten_seconds() {
    for seed in 0..8 {
        for count in [2, 3, 5] {
            let (mut world, hosts) = grown_cluster(seed, 1, count);
            for &host in hosts.iter().rev() {
                let name = format!("missed by n{}", host.0);
                run_outage(&mut world, host, &[(hosts[(host.0 + 1) % count], &name)]);
                let has_caught_up = world.run_until(secs(10), |world| has_event(world, host, &name));
                assert!(has_caught_up, "seed {seed}, {count} hosts: {name}");

                world.run_for(secs(90));
                assert!(!has_event(&world, host, &format!("before n{}", host.0)));
            }
        }
    }
}

/// The two events have the same Lamport time, so the clocks do not show the difference.
#[test]
fn a_founder_that_sends_during_its_outage_catches_up_within_ten_seconds() {
    for seed in 0..20 {
        let (mut world, hosts) = grown_cluster(seed, 3, 3);
        run_outage(&mut world, hosts[2], &[(hosts[1], "missed"), (hosts[2], "own")]);
        let has_caught_up = world.run_until(secs(10), |world| has_event(world, hosts[2], "missed"));
        assert!(has_caught_up, "seed {seed}");
    }
}

#[test]
fn different_floors_cause_no_push_pulls_in_an_idle_cluster() {
    let streams = |world: &World| -> u64 {
        let counters = world.hosts().map(|host| world.host(host).counters());
        counters.map(|counters| counters.streams_dialled).sum()
    };

    for seed in 0..4 {
        let (mut world, hosts) = grown_cluster(seed, 2, 5);
        run_outage(&mut world, hosts[4], &[(hosts[0], "missed")]);
        world.run_for(secs(300));

        let before = streams(&world);
        world.run_for(secs(1200));
        // A host whose digests match starts one push/pull in four minutes.
        let push_pulls = streams(&world) - before;
        assert!(push_pulls <= 5 * 5, "seed {seed}: {push_pulls}");
    }
}
