//! The load that guests (hosts behind NAT) put on a gateway in trouble, and the time that they need to recover.

use std::net::SocketAddr;
use std::time::Duration;

use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const GATEWAY: HostId = HostId(0);

fn add_guest(world: &mut World, number: u8) -> HostId {
    let outer = SocketAddr::from(([192, 0, 2, number], 40_000));
    let guest = world.add_guest(&format!("guest{number}"), GATEWAY, outer);
    world.join_without_replay(guest, GATEWAY);
    guest
}

/// A settled cluster whose first server is the gateway of all guests.
fn cluster(seed: u64, servers: usize, guests: u8) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig::new(seed));
    let mut all = world.add_many(servers);
    world.make_gateway(GATEWAY, 200);
    for &server in &all[1..] {
        world.join_without_replay(server, GATEWAY);
    }
    for number in 0..guests {
        all.push(add_guest(&mut world, number));
        world.run_for(Duration::from_millis(50));
    }

    world.run_for(secs(30));
    assert!(world.all_alive(&all), "seed {seed}");
    (world, all)
}

/// The streams and the datagrams that all hosts send in this time.
fn traffic(world: &mut World, duration: Duration) -> (u64, u64) {
    let totals = |world: &World| {
        let counters = world.hosts().map(|host| world.host(host).counters());
        counters.fold((0, 0), |(streams, datagrams), host| {
            (streams + host.streams_dialled, datagrams + host.datagrams_sent)
        })
    };

    let (streams_before, datagrams_before) = totals(world);
    world.run_for(duration);
    let (streams, datagrams) = totals(world);
    (streams - streams_before, datagrams - datagrams_before)
}

#[test]
fn guests_do_not_flood_a_paused_gateway_with_streams() {
    let (mut world, all) = cluster(1, 1, 20);
    world.freeze(GATEWAY);
    let (streams, _) = traffic(&mut world, secs(10));
    assert!(streams < 20 * 8, "{streams} streams");

    world.thaw(GATEWAY);
    world.run_for(secs(10));
    assert!(world.all_alive(&all));
}

#[test]
fn guests_do_not_flood_a_stopped_gateway_with_control_pings() {
    let (mut world, all) = cluster(1, 1, 24);
    world.crash(GATEWAY);
    let (streams, _) = traffic(&mut world, secs(25));
    assert!(
        streams < 24 * 25 * 6,
        "{} streams a second from each guest",
        streams / (24 * 25)
    );

    world.start(GATEWAY);
    assert!(world.run_until(secs(60), |world| world.all_alive(&all)));
}

#[test]
fn a_guest_whose_port_is_blocked_sends_one_datagram_a_second() {
    let (mut world, _) = cluster(1, 1, 0);
    world.net.links.close_guest_ports(GATEWAY);
    let guest = add_guest(&mut world, 1);
    world.run_for(secs(10));

    let before = world.host(guest).counters().datagrams_sent;
    world.run_for(secs(60));
    assert_eq!(world.host(guest).counters().datagrams_sent - before, 60);
}

#[test]
#[ignore = "manual"]
fn load_after_a_pause_of_the_gateway() {
    for (servers, guests, datagram_us) in [(201, 0, 0), (1, 200, 0), (1, 200, 200), (1, 200, 500)] {
        let (mut world, all) = cluster(1, servers, guests);
        world.set_pace(GATEWAY, Duration::from_micros(datagram_us));
        world.freeze(GATEWAY);
        let during = traffic(&mut world, secs(10));
        world.thaw(GATEWAY);
        let after = [(); 5].map(|()| traffic(&mut world, secs(10)));

        let failures = world.failures(&[GATEWAY], &all).len();
        println!("{guests} guests, {datagram_us} µs a datagram: {failures} false positives at the gateway");
        println!("  streams and datagrams in each 10 s: {during:?} in the pause, then {after:?}");
    }
}

#[derive(Clone, Copy, Debug)]
enum Outage {
    Pause,
    Restart,
    NewAddress,
    Partition,
    /// A partition after which the guests' networks block UDP.
    UdpBlocked,
}

/// The time from the end of the gateway's outage until all hosts list each other as alive for good.
fn recovery_time(seed: u64, servers: usize, outage: Outage, length: Duration) -> Duration {
    let (mut world, all) = cluster(seed, servers, 3);
    match outage {
        Outage::Pause => world.freeze(GATEWAY),
        Outage::Restart | Outage::NewAddress => world.crash(GATEWAY),
        Outage::Partition | Outage::UdpBlocked => world.net.links.partition(&[GATEWAY], &all[1..]),
    }
    world.run_for(length);

    world.net.links.heal();
    match outage {
        Outage::Pause => world.thaw(GATEWAY),
        Outage::Restart | Outage::NewAddress => {
            if let Outage::NewAddress = outage {
                world.move_away(GATEWAY);
            }
            world.start(GATEWAY);
            if servers > 1 {
                world.join_without_replay(GATEWAY, all[1]);
            }
        }
        Outage::Partition => {}
        Outage::UdpBlocked => {
            for &guest in &all[servers..] {
                world.net.links.block_udp(guest, true);
            }
        }
    }

    let end = world.now();
    let mut recovered_at = end;
    while world.now().since(end) < secs(60) {
        world.run_for(Duration::from_millis(100));
        if !world.all_alive(&all) {
            recovered_at = world.now();
        }
    }
    recovered_at.since(end)
}

#[test]
#[ignore = "slow"]
fn a_few_guests_soon_rejoin_a_gateway_that_restarts_without_seeds() {
    let times = (0..60).map(|seed| recovery_time(seed, 1, Outage::Restart, secs(40)));
    let mean = times.sum::<Duration>() / 60;
    assert!(mean < secs(8), "{mean:?}");
}

#[test]
#[ignore = "manual"]
fn recovery_times_of_three_guests() {
    const SEEDS: u32 = 60;
    for (servers, outage) in [
        (1, Outage::Pause),
        (4, Outage::Pause),
        (1, Outage::Restart),
        (4, Outage::Restart),
        (4, Outage::NewAddress),
        (1, Outage::Partition),
        (4, Outage::Partition),
        (1, Outage::UdpBlocked),
        (4, Outage::UdpBlocked),
    ] {
        let means = [2, 10, 40].map(|length| {
            let times = (0..SEEDS).map(|seed| recovery_time(seed.into(), servers, outage, secs(length)));
            (times.sum::<Duration>() / SEEDS).as_secs_f64()
        });
        println!("{servers} servers, {outage:?} of 2, 10 and 40 s: recovered after {means:.1?} s on average");
    }
}
