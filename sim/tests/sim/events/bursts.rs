//! Bursts of more user events than a push/pull normally carries.

use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_core::serf::{Command, Event};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

/// An idle cluster of six nodes.
fn idle_cluster(seed: u64, link: Link) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.link = link;
    let mut world = World::new(config);
    let hosts = world.preformed(6);
    world.run_for(secs(40));
    (world, hosts)
}

/// An event with 30 bytes of payload.
fn numbered_event(host: HostId, number: usize) -> Command {
    user_event("e", format!("{:02} {number:027}", host.0))
}

fn delivered_count(world: &World, host: HostId) -> usize {
    let events = world.host(host).events.iter();
    let mut payloads = BTreeSet::new();
    for (_, event) in events {
        if let Event::User { payload, .. } = &**event {
            assert!(payloads.insert(payload), "handled twice: {event:?}");
        }
    }
    payloads.len()
}

/// The number of missing deliveries of `count` events, summed over all hosts.
fn missed_deliveries(world: &World, hosts: &[HostId], count: usize) -> usize {
    hosts
        .iter()
        .map(|&host| count - delivered_count(world, host))
        .sum()
}

#[test]
#[ignore = "slow"]
fn a_burst_of_thousands_of_events_reaches_every_member() {
    for (senders, each) in [(1, 8000), (3, 3000)] {
        for seed in 1..=2 {
            let (mut world, hosts) = idle_cluster(seed, Link::lan());
            for number in 0..each {
                for &host in &hosts[..senders] {
                    world.command(host, numbered_event(host, number));
                }
            }
            world.run_for(secs(40));
            let missed = missed_deliveries(&world, &hosts, senders * each);
            assert_eq!(missed, 0, "{senders} senders, seed {seed}");
        }
    }
}

fn stream_bytes(world: &World, hosts: &[HostId]) -> u64 {
    let counters = hosts.iter().map(|&host| world.host(host).counters());
    counters.map(|counters| counters.stream_bytes_sent).sum()
}

/// A node that is partitioned during part of a burst fetches the missed events from its peers, which keep them only
/// briefly.
#[test]
#[ignore = "slow"]
fn gaps_in_a_burst_are_repaired_and_push_pulls_are_small_again_soon() {
    let (mut world, hosts) = idle_cluster(5, Link::lan());
    let push_pulls = |world: &mut World| {
        let before = stream_bytes(world, &hosts);
        world.run_for(secs(600));
        stream_bytes(world, &hosts) - before
    };

    for number in 0..600 {
        world.command(hosts[0], numbered_event(hosts[0], number));
    }
    world.run_for(secs(180));
    let usual = push_pulls(&mut world);

    for number in 600..5000 {
        world.command(hosts[0], numbered_event(hosts[0], number));
        match number {
            1000 => world.net.links.partition(&hosts[5..], &hosts[..5]),
            2000 => world.net.links.heal(),
            _ => {}
        }
        world.run_for(Duration::from_millis(1));
    }

    world.run_for(secs(30));
    assert_eq!(missed_deliveries(&world, &hosts, 5000), 0);
    world.run_for(secs(150));
    let later = push_pulls(&mut world);
    assert!(later < usual * 6 / 5, "{later} bytes, before the burst {usual}");
}

/// The senders wait for `takes_events`, which is how the driver applies backpressure.
#[test]
#[ignore = "slow"]
fn senders_that_wait_on_backpressure_lose_no_events() {
    for (senders, each, loss) in [(1, 20_000, 0.05), (3, 3000, 0.0)] {
        let (mut world, hosts) = idle_cluster(7, Link::lan().losing(loss));
        let begun = world.now();
        let mut sent = vec![0; senders];

        while sent.iter().any(|sent| *sent < each) {
            for (&host, sent) in hosts.iter().zip(&mut sent) {
                while *sent < each && world.node(host).takes_events() {
                    world.command(host, numbered_event(host, *sent));
                    *sent += 1;
                }
            }
            world.run_for(Duration::from_millis(1));
        }

        let count = senders * each;
        let rate = count as f64 / world.now().since(begun).as_secs_f64();
        let shown = format!("{senders} senders, {loss} lost: {rate:.0} events a second");
        println!("{shown}");
        assert!(rate > 300.0, "{shown}");
        world.run_for(secs(40));
        assert_eq!(missed_deliveries(&world, &hosts, count), 0, "{shown}");
    }
}
