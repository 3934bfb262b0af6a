//! An agent returns from a fallback to the address that first worked.

use fyrd_sim::Fallback;
use fyrd_sim::link::Link;

use super::*;

/// Runs `scenario` on `lan` and `wan`, with and without a gateway. Its last argument is the factor that scales the
/// deadlines.
fn in_each_cluster(scenario: impl Fn(World, Vec<HostId>, u64)) {
    for seed in SEEDS {
        for (config, times) in [(WorldConfig::new(seed), 1), (wan(seed), 3)] {
            for gateways in [0, 1] {
                println!("seed {seed}, {times} times the deadlines, {gateways} gateways");
                let (world, hosts) = cluster_of(config.clone(), gateways);
                scenario(world, hosts, times);
            }
        }
    }
}

/// Adds a member with a further address, and returns both. With `has_iface`, it runs with `-iface=eth0`.
fn add_member_with_fallback(
    world: &mut World,
    hosts: &[HostId],
    kind: Fallback,
    has_iface: bool,
) -> (HostId, IpAddr) {
    let host = add_stopped_host(world, "server");
    // Keep the host from taking a gateway instead of the fallback address.
    world.host_mut(host).may_need_gateway = kind != Fallback::SecondNetwork;
    let fallback = world.add_fallback(host, kind);
    if has_iface {
        world.bind_to_interface(host);
    }
    start_with_seeds(world, host, &hosts[4..]);
    world.run_for(secs(20));
    assert!(all_list_at(world, hosts, host, host));
    (host, fallback)
}

#[track_caller]
fn assert_falls_back(world: &mut World, host: HostId, fallback: IpAddr, within: u64) {
    let has_moved = world.run_until(secs(within), |world| world.node(host).address().ip() == fallback);
    let state = world.node(host).reachability();
    assert!(has_moved, "{state:?}");
    assert_eq!(state.fallback_from, Some(world.host(host).addr().ip()));
}

#[track_caller]
fn assert_keeps_address(world: &mut World, host: HostId, time: u64) {
    let before = world.node(host).address();
    let has_moved = world.run_until(secs(time), |world| world.node(host).address() != before);
    assert!(!has_moved, "{:?}", world.node(host).reachability());
}

#[track_caller]
fn assert_returns_to_main(world: &mut World, hosts: &[HostId], host: HostId, within: u64) {
    let is_back = |world: &World| {
        world.node(host).address() == world.host(host).addr() && all_list_at(world, hosts, host, host)
    };
    assert!(
        world.run_until(secs(within), is_back),
        "{:?}",
        world.node(host).reachability()
    );
    assert_keeps_address(world, host, 120);
    assert_eq!(world.node(host).reachability().fallback_from, None);
}

#[test]
fn a_short_address_loss_causes_no_move_on_the_same_interface() {
    for kind in [Fallback::Floating, Fallback::Ipv6] {
        for has_iface in [false, true] {
            in_each_cluster(|mut world, hosts, _| {
                let (host, _) = add_member_with_fallback(&mut world, &hosts, kind, has_iface);
                world.set_online(host, false);
                assert_keeps_address(&mut world, host, 2);
                world.set_online(host, true);
                assert_keeps_address(&mut world, host, 60);
                assert!(all_list_at(&world, &hosts, host, host));
            });
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_floating_address_is_used_only_while_the_main_one_is_gone() {
    for has_iface in [false, true] {
        in_each_cluster(|mut world, hosts, times| {
            let (host, floating) =
                add_member_with_fallback(&mut world, &hosts, Fallback::Floating, has_iface);
            for _ in 0..2 {
                world.set_online(host, false);
                assert_falls_back(&mut world, host, floating, 15 * times);
                assert_keeps_address(&mut world, host, 100);
                world.set_online(host, true);
                assert_returns_to_main(&mut world, &hosts, host, 15 * times);
            }
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_host_moves_back_from_a_storage_network_once_its_main_address_is_reachable() {
    for (is_firewall, peers) in [(true, 1), (true, 5), (false, 1), (false, 5)] {
        in_each_cluster(|mut world, hosts, times| {
            for &peer in hosts.iter().rev().take(peers) {
                world.add_fallback(peer, Fallback::SecondNetwork);
            }
            let (host, storage) =
                add_member_with_fallback(&mut world, &hosts, Fallback::SecondNetwork, false);
            let set_fault = |world: &mut World, is_on: bool| {
                if is_firewall {
                    world.net.links.close_main_address(host, is_on)
                } else {
                    world.set_online(host, !is_on)
                }
            };

            set_fault(&mut world, true);
            assert_falls_back(&mut world, host, storage, 200 * times);
            assert_keeps_address(&mut world, host, 300);

            set_fault(&mut world, false);
            assert_returns_to_main(
                &mut world,
                &hosts,
                host,
                if is_firewall { 60 } else { 15 } * times,
            );
        });
    }
}

#[test]
fn a_host_that_starts_behind_a_closed_firewall_takes_its_main_address_later() {
    in_each_cluster(|mut world, hosts, times| {
        let host = add_stopped_host(&mut world, "server");
        let floating = world.add_fallback(host, Fallback::Floating);
        world.net.links.close_main_address(host, true);
        start_with_seeds(&mut world, host, &hosts[4..]);
        world.run_for(secs(90 * times));
        assert_falls_back(&mut world, host, floating, 0);
        world.net.links.close_main_address(host, false);
        assert_returns_to_main(&mut world, &hosts, host, 60 * times);
    });
}

#[test]
fn a_new_dhcp_address_is_preferred_to_a_floating_address() {
    for has_iface in [false, true] {
        in_each_cluster(|mut world, hosts, times| {
            let (host, _) = add_member_with_fallback(&mut world, &hosts, Fallback::Floating, has_iface);
            world.set_online(host, false);
            world.run_for(secs(40));
            world.renumber(host, "eth0");
            assert_returns_to_main(&mut world, &hosts, host, 15 * times);
        });
    }
}

#[test]
fn an_agent_with_iface_takes_ipv4_when_that_arrives_after_ipv6() {
    in_each_cluster(|mut world, hosts, times| {
        let host = add_stopped_host(&mut world, "server");
        world.set_online(host, false);
        let ipv6 = world.add_fallback(host, Fallback::Ipv6);
        world.bind_to_interface(host);
        start_with_seeds(&mut world, host, &hosts[4..]);
        world.run_for(secs(5));
        assert_eq!(world.node(host).address().ip(), ipv6);
        world.set_online(host, true);
        assert_returns_to_main(&mut world, &hosts, host, 15 * times);
    });
}

#[test]
fn hosts_on_a_docker_bridge_address_move_back_at_once_after_a_cluster_wide_outage() {
    for (seed, outage) in (1..7).zip([12, 20, 30, 45, 60, 300]) {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = ["a", "b", "c", "d"].map(|name| add_stopped_host(&mut world, name));
        for host in hosts {
            world.add_fallback(host, Fallback::Bridge);
            start_with_seeds(&mut world, host, &hosts[..1]);
        }
        world.run_for(secs(60));

        // A host moves to an untested address only if no member is left to test it.
        world.net.links.partition(&hosts, &hosts);
        world.run_for(secs(90));
        for &host in &hosts {
            world.set_online(host, false);
        }
        world.net.links.heal();
        world.run_for(secs(outage));
        for host in hosts {
            assert_eq!(
                world.node(host).address().ip(),
                IpAddr::from(BRIDGE),
                "{outage} s"
            );
            world.set_online(host, true);
            assert_eq!(world.node(host).address(), world.host(host).addr(), "{outage} s");
        }

        let has_healed = |world: &World| hosts.iter().all(|&host| all_list_at(world, &hosts, host, host));
        assert!(world.run_until(secs(15), has_healed), "{outage} s");
    }
}

#[test]
fn a_guest_does_not_keep_a_bridge_address_as_its_local_address_after_an_outage() {
    let (mut world, hosts) = cluster(1, 1);
    let laptop = add_member(&mut world, &hosts, "laptop", true);
    world.add_fallback(laptop, Fallback::Bridge);

    for is_online in [false, true] {
        world.set_online(laptop, is_online);
        world.run_for(secs(15));
    }

    assert_eq!(world.node(laptop).local_address(), world.host(laptop).addr());
}

#[test]
fn a_host_does_not_return_from_a_private_address_to_a_public_one() {
    let mut config = WorldConfig::new(1);
    config.key = Some(KEY.parse().expect("a key"));
    let (mut world, hosts) = cluster_of(config, 0);
    let host = world.add_with("server", |node| node.addr = IpAddr::from([203, 0, 113, 1]).into());
    world.crash(host);
    world.host_mut(host).follows_addresses = true;
    start_with_seeds(&mut world, host, &hosts[4..]);
    world.run_for(secs(20));
    assert!(all_list_at(&world, &hosts, host, host));

    let private = world.add_fallback(host, Fallback::Floating);
    world.run_for(secs(20));
    world.set_online(host, false);
    assert_falls_back(&mut world, host, private, 15);
    world.run_for(secs(10));

    world.set_online(host, true);
    assert_keeps_address(&mut world, host, 300);
}

#[test]
fn a_host_does_not_flap_between_a_fallback_and_an_address_that_comes_and_goes() {
    let (mut world, hosts) = cluster(1, 0);
    let (host, floating) = add_member_with_fallback(&mut world, &hosts, Fallback::Floating, false);
    world.set_online(host, false);
    assert_falls_back(&mut world, host, floating, 15);

    for is_online in [false, true].repeat(20) {
        world.set_online(host, is_online);
        assert_keeps_address(&mut world, host, 3);
    }
    assert_returns_to_main(&mut world, &hosts, host, 15);
}

/// The fallback address still answers, so gossip about the main address looks like a name conflict.
#[test]
fn a_partitioned_member_learns_of_a_return_to_the_main_address() {
    for seed in 1..7 {
        let (mut world, hosts) = cluster(seed, 0);
        let (host, floating) = add_member_with_fallback(&mut world, &hosts, Fallback::Floating, false);
        world.set_online(host, false);
        assert_falls_back(&mut world, host, floating, 15);
        world.run_for(secs(10));
        world.set_online(host, true);
        assert!(world.run_until(secs(15), |world| world.node(host).address().ip() != floating));

        world.net.links.cut(host, hosts[0]);
        world.run_for(secs(15));
        world.net.links.heal();
        assert_listed_within(&mut world, &hosts, (host, host), 15);
    }
}

#[test]
fn a_host_that_lost_its_first_address_returns_to_its_best_fallback() {
    let (mut world, hosts) = cluster(1, 0);
    let (host, floating) = add_member_with_fallback(&mut world, &hosts, Fallback::Floating, false);
    world.renumber(host, "wlan0");
    assert_listed_within(&mut world, &hosts, (host, host), 15);

    world.net.links.close_main_address(host, true);
    assert!(world.run_until(secs(60), |world| world.node(host).address().ip() == floating));
    world.run_for(secs(10));
    world.net.links.close_main_address(host, false);
    assert_listed_within(&mut world, &hosts, (host, host), 60);
}

/// The firewall opens between the failed check and the address test, so the address seems to fail although the gateway
/// confirms it.
#[test]
#[ignore = "slow"]
fn a_host_that_falls_back_just_as_its_firewall_opens_returns_to_its_main_address() {
    let blocked_after_return = |seed| {
        let mut config = WorldConfig::new(seed);
        config.profile = Profile::builtin("local").expect("a profile that is compiled in");
        config.link = Link::steady(Duration::from_millis(100));
        let (mut world, hosts) = cluster_of(config, 1);
        let (host, floating) = add_member_with_fallback(&mut world, &hosts, Fallback::Floating, false);
        world.set_online(host, false);
        assert_falls_back(&mut world, host, floating, 15);
        world.set_online(host, true);
        assert!(world.run_until(secs(15), |world| world.node(host).address().ip() != floating));
        world.run_for(secs(3));

        // A host that has failed twice distrusts its gateway.
        for _ in 0..2 {
            world.net.links.close_main_address(host, true);
            let has_failed = |world: &World| world.all_see(&hosts, host, MemberStatus::Failed);
            assert!(world.run_until(secs(30), has_failed));
            world.net.links.close_main_address(host, false);
            assert!(world.run_until(secs(30), |world| all_list_at(world, &hosts, host, host)));
        }
        world.net.links.close_main_address(host, true);
        (world, hosts, host, floating)
    };

    let mut late_fallbacks = 0;
    for seed in SEEDS {
        let (mut world, _, host, floating) = blocked_after_return(seed);
        let blocked = world.now();
        assert_falls_back(&mut world, host, floating, 60);
        let outage = world.now().since(blocked);
        for early in (1..12).map(|step| Duration::from_millis(300 * step)) {
            let (mut world, hosts, ..) = blocked_after_return(seed);
            world.run_for(outage - early);
            world.net.links.close_main_address(host, false);
            world.run_for(secs(5));
            late_fallbacks += usize::from(world.node(host).address().ip() == floating);
            assert_returns_to_main(&mut world, &hosts, host, 55);
        }
    }

    assert!(late_fallbacks > 0);
}
