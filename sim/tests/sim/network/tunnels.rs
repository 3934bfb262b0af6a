//! Guests whose network blocks UDP, so that a TCP tunnel carries their datagrams.

use std::net::SocketAddr;

use fyrd_core::serf::{Answer, Command, MemberStatus, QueryParams};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const KEY: &str = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=";
const SEEDS: std::ops::Range<u64> = 1..6;

fn nat_address(last: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, last], 40_000))
}

/// Five servers and a laptop, in this order. The first two are gateways. The laptop has no UDP, and uses the first.
fn cluster_with_tunnelled_guest(seed: u64) -> (World, Vec<HostId>, HostId) {
    let mut config = WorldConfig::new(seed);
    config.key = Some(KEY.parse().expect("a key"));
    config.label = b"blue".to_vec();
    let mut world = World::new(config);
    let mut all = world.cluster(5);
    for &gateway in &all[..2] {
        world.make_gateway(gateway, 4);
        world.join_without_replay(gateway, all[2]);
    }

    world.net.links.block_udp(HostId(all.len()), true);
    let laptop = world.add_guest("laptop", all[0], nat_address(1));
    world.join_without_replay(laptop, all[0]);
    all.push(laptop);
    let joined = world.run_until(secs(10), |world| world.all_alive(&all));
    assert!(joined, "seed {seed}: the laptop is no member");
    world.run_for(secs(20));
    (world, all, laptop)
}

/// The number of hosts that acknowledge a query of this host.
fn acks(world: &mut World, asker: HostId) -> usize {
    let query = QueryParams {
        name: "q".to_owned(),
        request_ack: true,
        ..QueryParams::default()
    };
    let Answer::QueryStarted { id, .. } = world.ask(asker, Command::Query(query)) else {
        panic!("the query has not started");
    };
    world.run_for(secs(2));
    world.host(asker).acks(id).len()
}

fn tunnels(world: &World, hosts: &[HostId]) -> Vec<usize> {
    hosts.iter().map(|&host| world.host(host).tunnels()).collect()
}

#[test]
fn a_guest_without_udp_is_a_full_member() {
    for seed in SEEDS {
        let (mut world, all, laptop) = cluster_with_tunnelled_guest(seed);
        world.run_for(secs(300));
        assert_eq!(world.failures(&all, &all), [], "seed {seed}");
        assert_eq!(tunnels(&world, &all), [1, 1, 0, 0, 0, 2], "seed {seed}");
        for asker in [laptop, all[3]] {
            assert_eq!(acks(&mut world, asker), all.len(), "seed {seed}");
        }
    }
}

#[test]
fn tunnels_close_when_udp_works_and_open_when_it_stops() {
    for seed in SEEDS {
        let (mut world, all, laptop) = cluster_with_tunnelled_guest(seed);

        world.net.links.block_udp(laptop, false);
        let closed = world.run_until(secs(20), |world| tunnels(world, &all) == [0; 6]);
        assert!(closed, "seed {seed}: {:?}", tunnels(&world, &all));
        world.run_for(secs(30));
        assert_eq!(world.failures(&all, &all), [], "seed {seed}");

        world.net.links.block_udp(laptop, true);
        world.run_for(secs(30));
        assert!(world.all_alive(&all), "seed {seed}");
        assert_eq!(acks(&mut world, laptop), all.len(), "seed {seed}");
    }
}

#[test]
fn a_guest_without_udp_fails_over_to_its_second_gateway() {
    for (seed, end) in SEEDS.zip([World::crash, World::vanish].into_iter().cycle()) {
        let (mut world, all, laptop) = cluster_with_tunnelled_guest(seed);
        end(&mut world, all[0]);
        world.run_for(secs(30));

        let second = Some(world.host(all[1]).addr());
        assert_eq!(world.node(laptop).via(), Some((second, false)), "seed {seed}");
        assert!(
            world.all_see(&all[1..], laptop, MemberStatus::Alive),
            "seed {seed}"
        );
        assert_eq!(acks(&mut world, laptop), all.len() - 1, "seed {seed}");
    }
}

#[test]
fn a_tunnel_that_goes_silent_is_replaced_and_its_gateway_forgets_it() {
    for seed in SEEDS {
        let (mut world, all, laptop) = cluster_with_tunnelled_guest(seed);
        world.net.links.hide(laptop, nat_address(2));
        world.run_for(secs(70));
        assert!(world.all_alive(&all), "seed {seed}");
        assert_eq!(tunnels(&world, &all), [1, 1, 0, 0, 0, 2], "seed {seed}");

        world.vanish(laptop);
        world.run_for(secs(61));
        assert_eq!(tunnels(&world, &all), [0; 6], "seed {seed}");
    }
}
