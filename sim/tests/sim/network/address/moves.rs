//! A running agent follows a new address, and keeps one that works.

use fyrd_core::wire::{STREAM_MESSAGE_MAX, StreamMessage, decode_stream};

use super::*;

#[test]
fn a_running_host_whose_address_changes_is_listed_at_the_new_one() {
    for (seed, (profile, within)) in SEEDS.zip([("lan", 15), ("wan", 45), ("local", 15)]) {
        for (gateways, interface) in [(0, "eth0"), (0, "wg0"), (1, "eth0"), (1, "wg0")] {
            let mut config = WorldConfig::new(seed);
            config.profile = Profile::builtin(profile).expect("a profile that is compiled in");
            let (mut world, hosts) = cluster_of(config, gateways);
            let host = add_member(&mut world, &hosts, "server", false);

            world.renumber(host, interface);
            assert_listed_within(&mut world, &hosts, (host, host), within);
            assert_eq!(world.failures(&hosts, &hosts), [], "{profile}, {interface}");
            if interface == "eth0" {
                assert_eq!(world.failures(&hosts, &[host]), [], "{profile}: a new lease");
            }
            assert!(world.run_until(secs(within), |world| !world.node(host).stats().isolated));
        }
    }
}

#[test]
fn a_sleep_does_not_restart_the_wait_for_a_vanished_address() {
    for (seed, gateways) in SEEDS.zip([0, 1, 1]) {
        let (mut world, hosts) = cluster(seed, gateways);
        let host = add_member(&mut world, &hosts, "server", false);
        world.renumber(host, "wg0");
        world.run_for(secs(8));
        world.jump_clock(host, secs(37));
        assert_listed_within(&mut world, &hosts, (host, host), 7);
    }
}

#[test]
fn an_address_that_is_back_within_ten_seconds_is_kept() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let host = add_member(&mut world, &hosts, "server", false);
        world.add_address(host, [10, 7, 0, 1].into(), "eth1", true);

        world.set_online(host, false);
        world.run_for(secs(8));
        assert_eq!(obstacle(&world, host), Some(Obstacle::Vanished));

        world.set_online(host, true);
        assert_listed_within(&mut world, &hosts, (host, host), 5);
        world.run_for(secs(30));
        assert!(all_list_at(&world, &hosts, host, host) && obstacle(&world, host).is_none());
    }
}

#[test]
fn a_dropped_vpn_does_not_move_gossip_onto_the_internet() {
    let mut config = WorldConfig::new(1);
    config.key = Some(KEY.parse().expect("a key"));
    let (mut world, hosts) = cluster_of(config, 0);
    let host = add_stopped_host(&mut world, "server");
    let public = IpAddr::from([203, 0, 113, 9]);
    world.add_address(host, public, "eth1", true);
    start_with_seeds(&mut world, host, &hosts[4..]);
    assert_listed_within(&mut world, &hosts, (host, host), 5);

    world.set_online(host, false);
    world.run_for(secs(120));
    assert_eq!(world.node(host).address(), world.host(host).addr());
    assert_eq!(obstacle(&world, host), Some(Obstacle::OnlyPublic(public)));

    world.set_online(host, true);
    assert_listed_within(&mut world, &hosts, (host, host), 5);
}

/// Unlike Serf, simulated members accept a move anyway, so this test checks for the push/pull that Serf needs.
#[test]
fn a_host_restarted_at_a_new_address_lists_itself_twice_in_a_push_pull_for_serf() {
    let mut world = World::new(WorldConfig::new(1));
    let serf = Profile::parse("serf", "base = 'lan'\nas_serf = true").expect("a valid profile");
    let seed = world.add_with("serf", |node| node.profile = serf);
    let host = add_stopped_host(&mut world, "server");
    start_with_seeds(&mut world, host, &[seed]);
    world.run_for(secs(10));

    world.vanish(host);
    world.move_away(host);
    world.tap();
    start_with_seeds(&mut world, host, &[seed]);
    world.run_for(secs(3));

    let lists_twice = |plain: &[u8]| {
        let mut room = Vec::new();
        let message = decode_stream(plain, &mut room, STREAM_MESSAGE_MAX);
        matches!(message, Ok(StreamMessage::PushPull(list)) if list.nodes.iter().filter(|node| node.name == "server").count() > 1)
    };
    assert!(
        world
            .tapped()
            .iter()
            .any(|packet| !packet.is_datagram && lists_twice(&packet.plain))
    );
}

#[test]
fn a_host_reachable_only_by_tcp_or_through_a_stateful_firewall_keeps_its_address() {
    for seed in SEEDS {
        for has_firewall in [false, true] {
            let (mut world, hosts) = cluster(seed, 0);
            let host = add_stopped_host(&mut world, "server");
            let own = world.host(host).addr();
            if has_firewall {
                world.net.links.hide(host, own);
            } else {
                world.net.links.block_udp(host, true);
            }
            start_with_seeds(&mut world, host, &hosts[4..]);
            let reports_obstacle = |world: &World| obstacle(world, host).is_some();
            assert!(
                !world.run_until(secs(120), reports_obstacle),
                "seed {seed}, {has_firewall}"
            );

            world.net.links.partition(&[host], &hosts);
            assert!(
                !world.run_until(secs(90), reports_obstacle),
                "seed {seed}, {has_firewall}"
            );
            world.net.links.heal();
            assert!(
                !world.run_until(secs(120), reports_obstacle),
                "seed {seed}, {has_firewall}"
            );
            assert!(
                all_list_at(&world, &hosts, host, host),
                "seed {seed}, {has_firewall}"
            );
        }
    }
}

#[test]
fn on_wan_a_new_address_is_listed_within_45_s_although_the_first_connection_fails() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster_of(wan(seed), 0);
        let host = add_member(&mut world, &hosts, "server", false);

        world.set_online(host, false);
        world.run_for(secs(40));
        assert_eq!(obstacle(&world, host), Some(Obstacle::Vanished));

        world.net.links.partition(&[host], &hosts);
        world.renumber(host, "eth0");
        world.run_for(secs(12));
        world.net.links.heal();
        assert_listed_within(&mut world, &hosts, (host, host), 33);
    }
}

/// Returns a `wan` host that has just joined, and that no member has pinged yet.
fn fresh_member(seed: u64) -> (World, Vec<HostId>, HostId) {
    let (mut world, hosts) = cluster_of(wan(seed), 1);
    let host = add_stopped_host(&mut world, "server");
    start_with_seeds(&mut world, host, &hosts[4..]);
    assert_listed_within(&mut world, &hosts[4..], (host, host), 10);
    (world, hosts, host)
}

#[test]
fn a_host_that_moves_behind_nat_just_after_its_start_becomes_a_guest_at_the_first_suspicion() {
    for seed in 1..9 {
        let (mut world, hosts, host) = fresh_member(seed);
        put_behind_nat(&mut world, host);
        assert_listed_within(&mut world, &hosts[..1], (host, hosts[0]), 45);
    }
}

#[test]
fn an_outage_just_after_the_start_changes_no_address() {
    for seed in 1..9 {
        let (mut world, hosts, host) = fresh_member(seed);
        world.net.links.partition(&[host], &hosts);
        world.run_for(secs(15 * seed));
        world.net.links.heal();
        let has_moved = |world: &World| world.node(host).address() != world.host(host).addr();
        assert!(!world.run_until(secs(200), has_moved), "seed {seed}");
        assert!(all_list_at(&world, &hosts, host, host), "seed {seed}");
    }
}
