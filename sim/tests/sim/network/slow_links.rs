//! The `wan` profile on links with round trips of seconds, and with short gaps (docs/tuning.md#slow-links).

mod gateways;
mod joins;
mod leaves;
mod offers;
mod rejoins;
mod repairs;
mod rotation;

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use fyrd_core::rotation::Plan;
use fyrd_core::serf::{Command, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, Tapped, World, WorldConfig};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::support::{delivered_names, key, millis, secs, user_event};

fn ordinary() -> Plan {
    Plan::ordinary()
}

fn public_address() -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 1], 40_000))
}

/// A settled, encrypted cluster whose first hosts are gateways.
fn cluster(seed: u64, size: usize, gateways: usize) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin("wan").expect("a profile");
    config.key = Some(key(0));
    let mut world = World::new(config);
    let hosts = world.add_many(size);
    for &gateway in &hosts[..gateways] {
        world.make_gateway(gateway, 4);
    }
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }

    world.run_for(secs(30));
    assert!(world.all_alive(&hosts));
    (world, hosts)
}

/// Adds a host with default flags and a snapshot. Its agent does not run yet.
fn add_host(world: &mut World, port: u16) -> HostId {
    let name = format!("far{}", world.hosts().count());
    let host = world.add_with(&name, |config| {
        config.records = true;
        config.rejoin_after_leave = true;
        config.port = port;
        config.bind_port = port;
    });
    world.host_mut(host).may_need_gateway = true;
    world.crash(host);
    host
}

fn retry_join(world: &mut World, host: HostId, seeds: &[HostId]) {
    let retry = Some(RetryJoin {
        names: seeds
            .iter()
            .map(|&seed| world.host(seed).name().to_owned())
            .collect(),
        every: secs(30),
        max: None,
    });
    let joined = Vec::new();
    world.seeds(host, Seeds { joined, retry });
}

fn set_round_trip(world: &mut World, host: HostId, round_trip: Duration) {
    for other in world.hosts() {
        world.net.links.set(host, other, Link::steady(round_trip / 2));
    }
}

fn send_event(world: &mut World, from: HostId, name: &str, payload: Vec<u8>) {
    let name = name.to_owned();
    world.command(from, user_event(&name, payload));
}

/// Sends an event for each number, with the number as its name and 300 incompressible bytes, 20 a second.
fn send_large_events(world: &mut World, from: HostId, numbers: Range<usize>) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(numbers.start as u64);
    for name in numbered(numbers) {
        send_event(world, from, &name, (0..300).map(|_| rng.random()).collect());
        world.run_for(millis(50));
    }
}

fn numbered(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

/// Takes the tapped stream messages that were sent to a host.
fn streams_to(world: &mut World, host: HostId) -> Vec<Tapped> {
    let mut packets = world.tapped();
    packets.retain(|packet| packet.to == world.host(host).addr() && !packet.is_datagram);
    packets
}

/// Runs for 20 s in which the host's round trip varies up to 3 s, and its link drops all datagrams for up to 2 s.
fn run_on_mobile_link(world: &mut World, host: HostId, rng: &mut Xoshiro256PlusPlus) {
    for _ in 0..10 {
        set_round_trip(world, host, millis(rng.random_range(100..3000)));
        world.run_for(secs(2));
    }
    for other in world.hosts() {
        world
            .net
            .links
            .set(host, other, Link::steady(millis(1500)).losing(1.0));
    }
    world.run_for(millis(rng.random_range(500..2000)));
}

#[test]
fn varying_delays_and_short_gaps_lose_no_event_member_or_rotation() {
    for seed in 0..8 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let (mut world, mut hosts) = cluster(seed, 3, 1);
        let far = add_host(&mut world, 7946);
        if seed % 2 == 0 {
            world.net.links.hide(far, public_address());
        }
        world.start(far);
        retry_join(&mut world, far, &hosts);
        hosts.push(far);
        for _ in 0..3 {
            run_on_mobile_link(&mut world, far, &mut rng);
        }
        assert!(world.all_alive(&hosts), "seed {seed}");

        let mut sent = Vec::new();
        for (number, &leader) in (1..).zip(&hosts) {
            world.rotate(leader, ordinary(), key(number), |_| {});
            for &sender in &hosts {
                let name = format!("{:02}", sent.len());
                send_event(&mut world, sender, &name, Vec::new());
                sent.push(name);
                run_on_mobile_link(&mut world, far, &mut rng);
            }
            let run = &world.host(leader).keys.led[0];
            assert!(run.is_done(), "seed {seed}: {:?}", run.progress);
        }

        run_on_mobile_link(&mut world, far, &mut rng);
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
        for &host in &hosts {
            assert_eq!(delivered_names(&world, host), sent, "seed {seed}");
        }
    }
}
