//! Hosts that find out by themselves whether they need a gateway.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_core::serf::{Answer, MemberStatus};
use fyrd_core::wire::{STREAM_MESSAGE_MAX, StreamMessage, decode_stream};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const SEEDS: std::ops::Range<u64> = 1..6;

/// Four hosts, of which the first ones are gateways.
fn cluster(seed: u64, gateways: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.cluster(4);
    for &gateway in &hosts[..gateways] {
        world.make_gateway(gateway, 4);
        world.join_without_replay(gateway, hosts[3]);
    }
    let are_known = |world: &World| hosts.iter().all(|&host| known_gateways(world, host) == gateways);
    assert!(world.run_until(secs(60), are_known), "seed {seed}");
    (world, hosts)
}

fn known_gateways(world: &World, host: HostId) -> usize {
    let members = world.node(host).members();
    let is_gateway = |tags: &std::collections::BTreeMap<String, String>| tags.contains_key("fyrd-gateway");
    members
        .iter()
        .filter(|member| member.status == MemberStatus::Alive && is_gateway(&member.tags))
        .count()
}

/// Adds a host with the default settings, optionally behind NAT.
fn add_host(world: &mut World, name: &str, is_behind_nat: bool) -> HostId {
    let host = world.add_with(name, |config| config.records = true);
    if is_behind_nat {
        world
            .net
            .links
            .hide(host, SocketAddr::from(([192, 0, 2, 1], 40_000)));
    }
    world.host_mut(host).may_need_gateway = true;

    world.crash(host);
    world.start(host);
    host
}

/// The address under which `by` lists a host.
fn listed_address(world: &World, by: HostId, host: HostId) -> Option<SocketAddr> {
    let members = world.node(by).members();
    let name = world.host(host).name();
    let member = members.iter().find(|member| *member.name == *name)?;
    Some(member.addr.socket(member.port))
}

/// Runs until all `hosts` list `host` as alive. Returns `Some(true)` if they only ever listed its own address,
/// `Some(false)` if they never did, and `None` otherwise.
fn joins_at_own_address(world: &mut World, hosts: &[HostId], host: HostId) -> Option<bool> {
    let own = world.host(host).addr();
    let mut seen = [false; 2];
    let all = |world: &World| {
        let addrs = hosts.iter().filter_map(|&by| listed_address(world, by, host));
        for addr in addrs {
            seen[usize::from(addr == own)] = true;
        }
        world.all_see(hosts, host, MemberStatus::Alive)
    };
    assert!(world.run_until(secs(30), all), "it is no member");
    (seen[0] != seen[1]).then_some(seen[1])
}

#[test]
fn a_host_behind_nat_becomes_a_guest_and_never_announces_its_own_address() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 2);
        let laptop = add_host(&mut world, "laptop", true);
        for _ in 0..2 {
            world.join_without_replay(laptop, hosts[2]);
            let begun = world.now();
            assert_eq!(
                joins_at_own_address(&mut world, &hosts, laptop),
                Some(false),
                "seed {seed}"
            );
            assert!(world.now().since(begun) < secs(5), "seed {seed}");
            world.run_for(secs(120));
            assert!(world.failures(&hosts, &[laptop]).is_empty(), "seed {seed}");
            world.crash(laptop);
            world.start(laptop);
        }
    }
}

#[test]
fn a_host_behind_nat_with_gateways_disabled_announces_its_own_address() {
    let (mut world, hosts) = cluster(1, 1);
    let laptop = add_host(&mut world, "laptop", true);
    world.host_mut(laptop).may_need_gateway = false;
    world.crash(laptop);
    world.start(laptop);
    world.join_without_replay(laptop, hosts[2]);
    assert_eq!(joins_at_own_address(&mut world, &hosts[2..3], laptop), Some(true));
}

#[test]
fn a_host_that_a_gateway_reaches_joins_at_once_with_its_own_address() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 2);
        // The other gateway is at a site that does not reach the host.
        let host = add_host(&mut world, "server", false);
        world.net.links.refuse(hosts[0], host);
        world.join_without_replay(host, hosts[2]);
        let begun = world.now();
        assert_eq!(
            joins_at_own_address(&mut world, &hosts[1..], host),
            Some(true),
            "seed {seed}"
        );
        assert!(world.now().since(begun) < secs(1), "seed {seed}");
        assert!(world.node(host).via().is_none(), "seed {seed}");
    }
}

#[test]
fn without_gateways_nat_detection_costs_one_exchange_per_start() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 0);
        let host = add_host(&mut world, "server", false);
        world.tap();
        for _ in 0..2 {
            world.join_without_replay(host, hosts[0]);
            let begun = world.now();
            assert_eq!(
                joins_at_own_address(&mut world, &hosts, host),
                Some(true),
                "seed {seed}"
            );
            assert!(world.now().since(begun) < secs(1), "seed {seed}");
            world.join_without_replay(host, hosts[1]);
            world.run_for(secs(5));

            let packets = world.tapped();
            let streams = packets
                .iter()
                .filter(|packet| packet.from == host && !packet.is_datagram);
            assert_eq!(
                streams.filter(|stream| is_empty_push_pull(&stream.plain)).count(),
                1
            );

            world.crash(host);
            world.start(host);
        }
    }
}

/// Returns true if a message is a push/pull without nodes.
fn is_empty_push_pull(plain: &[u8]) -> bool {
    let mut room = Vec::new();
    let message = decode_stream(plain, &mut room, STREAM_MESSAGE_MAX);
    matches!(message, Ok(StreamMessage::PushPull(state)) if state.nodes.is_empty())
}

#[test]
fn a_gateway_failure_during_the_check_is_not_taken_for_nat() {
    for seed in SEEDS {
        for gateways in [1, 2] {
            let (mut world, hosts) = cluster(seed, gateways);
            let laptop = add_host(&mut world, "laptop", true);

            let join = world.join_without_replay(laptop, hosts[2]);
            world.run_for(Duration::from_millis(500));
            world.vanish(hosts[0]);
            world.run_for(secs(20));

            let is_guest = world.node(laptop).via().is_some();
            assert_eq!(is_guest, gateways == 2, "seed {seed}");
            let answer = world.host(laptop).answers.get(&join).map(|(_, answer)| answer);
            assert_matches!(
                answer,
                Some(Answer::Joined { contacted: 1, .. }),
                "seed {seed}: {answer:?}"
            );
        }
    }
}

#[test]
fn a_short_fault_at_restart_does_not_make_a_member_a_guest() {
    for seed in SEEDS {
        for (fault, is_guest) in [(5, false), (60, true)] {
            let (mut world, hosts) = cluster(seed, 1);
            let host = add_host(&mut world, "server", false);
            world.join_without_replay(host, hosts[1]);
            assert_eq!(
                joins_at_own_address(&mut world, &hosts, host),
                Some(true),
                "seed {seed}"
            );
            world.run_for(secs(10));

            world.crash(host);
            world.net.links.refuse(hosts[0], host);
            world.start(host);
            world.run_for(secs(fault));
            world.net.links.heal();
            world.run_for(secs(20));
            assert_eq!(
                world.node(host).via().is_some(),
                is_guest,
                "seed {seed}, {fault} s"
            );
            assert!(world.all_see(&hosts, host, MemberStatus::Alive), "seed {seed}");
        }
    }
}

#[test]
fn a_host_joins_directly_if_the_gateway_has_no_free_port() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        for number in 0..4 {
            let outer = SocketAddr::from(([192, 0, 2, 10 + number], 40_000));
            let guest = world.add_guest(&format!("guest{number}"), hosts[0], outer);
            world.join_without_replay(guest, hosts[0]);
            joins_at_own_address(&mut world, &hosts, guest);
        }
        let laptop = add_host(&mut world, "laptop", true);

        let join = world.join_without_replay(laptop, hosts[2]);
        let has_joined = |world: &World| world.host(laptop).answers.contains_key(&join);
        assert!(world.run_until(secs(25), has_joined), "seed {seed}");
        assert!(world.node(laptop).via().is_none(), "seed {seed}");

        // No member reaches the host, so it asks for a port again when it is suspected. It keeps its address meanwhile.
        world.run_for(secs(25));
        let request = world.node(laptop).via();
        assert!(request.is_some_and(|(_, is_waiting)| is_waiting), "seed {seed}");
        let own = world.host(laptop).addr();
        assert_eq!(world.node(laptop).address(), own, "seed {seed}");
        assert_eq!(listed_address(&world, hosts[2], laptop), Some(own), "seed {seed}");
    }
}
