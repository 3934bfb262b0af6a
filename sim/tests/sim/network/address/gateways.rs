//! An agent takes, changes and leaves gateways as its network changes.

use std::assert_matches;

use fyrd_core::node::{GatewayLimits, Reach};
use fyrd_core::serf::Answer;
use fyrd_core::wire::{Message, STREAM_MESSAGE_MAX, Scratch, StreamMessage, decode_datagram, decode_stream};
use fyrd_sim::link::Link;

use super::*;

#[test]
fn a_host_moves_behind_nat_and_back_without_a_restart() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let laptop = add_member(&mut world, &hosts, "laptop", false);
        let tag = |world: &World| {
            let mut members = world.node(hosts[3]).members().into_iter();
            members
                .find(|member| &*member.name == "laptop")?
                .tags
                .get("fyrd-guest")
                .cloned()
        };

        for _ in 0..2 {
            put_behind_nat(&mut world, laptop);
            world.renumber(laptop, "wlan0");
            world.run_for(secs(15));
            assert!(all_list_at(&world, &hosts, laptop, hosts[0]), "seed {seed}");
            assert!(tag(&world).is_some_and(|tag| tag.starts_with(&world.host(laptop).addr().to_string())));
        }

        world.net.links.reveal(laptop);
        world.renumber(laptop, "eth0");
        assert_listed_within(&mut world, &hosts, (laptop, laptop), 15);
        assert_eq!(tag(&world), None);
    }
}

#[test]
fn a_host_behind_nat_uses_a_gateway_that_starts_later() {
    for (seed, wait) in SEEDS.zip([2, 40, 600]) {
        let (mut world, hosts) = cluster(seed, 0);
        let laptop = add_member(&mut world, &hosts, "laptop", true);
        world.run_for(secs(wait));
        assert!(wait < 40 || obstacle(&world, laptop) == Some(Obstacle::Blocked));
        assert!(world.failures(&hosts[2..3], &[laptop]).len() <= 1);
        world.make_gateway(hosts[0], 4);
        world.join_without_replay(hosts[0], hosts[1]);
        assert_listed_within(&mut world, &hosts, (laptop, hosts[0]), 30);
    }
}

#[test]
fn guests_take_the_nearest_gateway_whose_ports_are_open() {
    for (near, is_closed) in [(0, false), (1, false), (0, true), (1, true)] {
        let (mut world, hosts) = cluster(1, 2);
        let (near, far) = (hosts[near], hosts[1 - near]);
        if is_closed {
            world.net.links.close_guest_ports(near);
        }

        for number in 0..4 {
            let laptop = add_stopped_host(&mut world, &format!("laptop{number}"));
            put_behind_nat(&mut world, laptop);
            for (gateway, millis) in [(near, 5), (far, 60)] {
                world
                    .net
                    .links
                    .set(laptop, gateway, Link::steady(Duration::from_millis(millis)));
            }
            start_with_seeds(&mut world, laptop, &hosts[4..]);
            assert_listed_within(
                &mut world,
                &hosts,
                (laptop, if is_closed { far } else { near }),
                6,
            );
        }
    }
}

/// Each answer arrives after the guest has repeated its request.
#[test]
fn a_guest_gets_a_port_at_a_distant_gateway() {
    for (seed, millis) in SEEDS.zip([130, 300, 450]) {
        let (mut world, hosts) = cluster_of(wan(seed), 1);
        let laptop = add_stopped_host(&mut world, "laptop");
        put_behind_nat(&mut world, laptop);
        let far = Link::steady(Duration::from_millis(millis));
        world.net.links.set(laptop, hosts[0], far);
        start_with_seeds(&mut world, laptop, &hosts[4..]);
        assert_listed_within(&mut world, &hosts, (laptop, hosts[0]), 30);
    }
}

#[test]
fn a_guest_uses_the_third_gateway_if_the_relay_ports_of_two_are_closed() {
    for seed in 1..7 {
        let (mut world, hosts) = cluster(seed, 3);
        world.net.links.close_guest_ports(hosts[0]);
        world.net.links.close_guest_ports(hosts[1]);
        let laptop = add_member(&mut world, &hosts, "laptop", true);
        assert!(all_list_at(&world, &hosts, laptop, hosts[2]), "seed {seed}");
    }
}

fn gateway_of(world: &World, guest: HostId) -> HostId {
    let ip = world.node(guest).address().ip();
    let gateway = world.hosts().find(|&host| world.host(host).addr().ip() == ip);
    gateway.expect("it announces the address of a host")
}

#[test]
fn a_guest_fails_over_when_its_gateway_is_partitioned_from_the_other_servers() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 2);
        let laptops = ["one", "two", "three"].map(|name| add_member(&mut world, &hosts, name, true));
        let lost = gateway_of(&world, laptops[0]);
        let others: Vec<HostId> = hosts.iter().copied().filter(|host| *host != lost).collect();

        world.net.links.partition(&[lost], &others);
        world.run_for(secs(15));
        for laptop in laptops {
            assert!(all_list_at(&world, &others, laptop, others[0]), "seed {seed}");
        }
    }
}

#[test]
fn a_guest_reports_its_isolated_gateway_until_the_partition_heals() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let laptop = add_member(&mut world, &hosts, "laptop", true);

        world.net.links.partition(&hosts[..1], &hosts[1..]);
        world.run_for(secs(120));
        assert_eq!(
            obstacle(&world, laptop),
            Some(Obstacle::GatewayIsolated),
            "seed {seed}"
        );
        world.net.links.heal();
        world.join_without_replay(hosts[0], hosts[1]);
        assert_listed_within(&mut world, &hosts, (laptop, hosts[0]), 30);
    }
}

#[test]
fn a_server_whose_firewall_opens_late_takes_its_own_address_back() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let server = add_stopped_host(&mut world, "server");
        let own = world.host(server).addr();
        world.net.links.hide(server, own);
        start_with_seeds(&mut world, server, &hosts[4..]);
        world.run_for(secs(8));
        assert!(all_list_at(&world, &hosts, server, hosts[0]));

        world.net.links.reveal(server);
        assert_listed_within(&mut world, &hosts, (server, server), 20);
        world.run_for(secs(120));
        assert_eq!(address_change_count(&world, hosts[2], server), 1, "seed {seed}");
        assert_eq!(world.failures(&hosts, &[server]), [], "seed {seed}");

        let counts = world.node(hosts[0]).guest_counts(world.now());
        assert_eq!((counts.active, counts.spare, counts.departed), (0, 0, 1));
    }
}

#[test]
fn a_new_host_becomes_a_guest_if_only_one_of_two_gateways_can_reach_it() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 2);
        let container = add_stopped_host(&mut world, "container");
        for &host in &hosts[1..] {
            world.net.links.refuse(host, container);
        }
        start_with_seeds(&mut world, container, &hosts[4..]);
        assert_listed_within(&mut world, &hosts, (container, hosts[0]), 5);
        world.run_for(secs(600));
        assert_eq!(
            address_change_count(&world, hosts[2], container),
            0,
            "seed {seed}"
        );

        let Reach::Relayed { gateway, spare, .. } = world.node(container).reachability().reach else {
            panic!("seed {seed}: it is no guest");
        };
        assert_eq!(
            (gateway.to_string(), spare.map(|spare| spare.to_string())),
            ("n0".into(), Some("n1".into()))
        );

        let counts = [0, 1].map(|gateway| world.node(hosts[gateway]).guest_counts(world.now()));
        assert_eq!(
            counts.map(|counts| (counts.active, counts.spare)),
            [(1, 0), (0, 1)]
        );
    }
}

#[test]
fn a_guest_whose_only_gateway_is_down_sends_no_refutations_or_suspicions() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let laptop = add_member(&mut world, &hosts, "laptop", true);

        world.vanish(hosts[0]);
        world.run_for(secs(25));
        assert_eq!(
            obstacle(&world, laptop),
            Some(Obstacle::GatewayDown),
            "seed {seed}"
        );
        assert!(world.node(laptop).stats().isolated);

        world.tap();
        world.run_for(secs(300));
        for packet in world.tapped().iter().filter(|packet| packet.from == laptop) {
            assert!(
                !is_about_members(&packet.plain, packet.is_datagram),
                "seed {seed}: {packet:?}"
            );
        }

        world.start(hosts[0]);
        world.join_without_replay(hosts[0], hosts[1]);
        assert_listed_within(&mut world, &hosts, (laptop, hosts[0]), 15);
        assert_eq!(obstacle(&world, laptop), None);
    }
}

fn is_about_members(plain: &[u8], is_datagram: bool) -> bool {
    if !is_datagram {
        let mut room = Vec::new();
        let message = decode_stream(plain, &mut room, STREAM_MESSAGE_MAX);
        return matches!(message, Ok(StreamMessage::PushPull(list)) if !list.nodes.is_empty());
    }
    let mut scratch = Scratch::default();
    let datagram = decode_datagram(plain, &mut scratch).expect("a datagram");
    let mut messages = datagram.messages.iter();
    messages.any(|message| {
        matches!(
            message,
            Message::Alive(_) | Message::Suspect(_) | Message::Dead(_)
        )
    })
}

#[test]
fn a_join_waits_for_a_tunnel_even_with_the_local_profile() {
    let mut config = WorldConfig::new(1);
    config.profile = Profile::builtin("local").expect("a profile that is compiled in");
    let (mut world, hosts) = cluster_of(config, 1);
    let laptop = add_stopped_host(&mut world, "laptop");
    put_behind_nat(&mut world, laptop);
    world.net.links.block_udp(laptop, true);

    world.start(laptop);
    let join = world.join_without_replay(laptop, hosts[4]);
    assert_listed_within(&mut world, &hosts, (laptop, hosts[0]), 8);
    assert_eq!(address_change_count(&world, hosts[2], laptop), 0);
    assert_matches!(
        world.host(laptop).answers[&join].1,
        Answer::Joined { contacted: 1, .. }
    );
}

/// Adds a host that is down, and whose agent has no setting but `-gateway`.
fn add_gateway(world: &mut World) -> HostId {
    let gateway = add_stopped_host(world, "gateway");
    world.host_mut(gateway).gateway = Some(GatewayLimits {
        ports: 17_946..=17_999,
        rate: 1 << 20,
    });
    gateway
}

/// Adds a member behind a NAT that blocks UDP.
fn add_tunnelled_guest(world: &mut World, seed: HostId, name: &str) -> HostId {
    let host = add_stopped_host(world, name);
    put_behind_nat(world, host);
    world.net.links.block_udp(host, true);
    start_with_seeds(world, host, &[seed]);
    world.run_for(secs(15));
    host
}

/// A tunnelled packet leaves from the gateway's own host, so it reaches the bridge as well.
#[test]
#[ignore = "slow"]
fn a_restarted_gateway_does_not_announce_a_bridge_that_only_its_tunnelled_guests_reach() {
    for seed in 1..7 {
        for (servers, is_cut) in [(0, false), (2, false), (2, true)] {
            let mut world = World::new(WorldConfig::new(seed));
            let mut hosts = if servers > 0 {
                world.cluster(servers)
            } else {
                Vec::new()
            };
            let gateway = add_gateway(&mut world);
            start_with_seeds(&mut world, gateway, &hosts);
            world.run_for(secs(5));
            let laptops = ["one", "two", "three"].map(|name| add_tunnelled_guest(&mut world, gateway, name));

            world.crash(gateway);
            world.add_address(gateway, BRIDGE.into(), "docker0", false);
            world.run_for(secs(2 * seed));
            if is_cut {
                world.net.links.partition(&[gateway], &hosts);
            }

            world.start(gateway);
            world.run_for(secs(15));
            world.net.links.heal();
            world.run_for(secs(60));
            hosts.extend(laptops);

            for host in laptops.into_iter().chain([gateway]) {
                let state = world.node(gateway).reachability();
                let case = format!("seed {seed}, {servers} servers, {is_cut}: {state:?}");
                assert!(all_list_at(&world, &hosts, host, gateway), "{case}");
            }
        }
    }
}

/// The only server probes few of its many failed members, and guests refute its suspicions.
#[test]
fn guests_on_a_wan_report_the_loss_of_their_only_gateway_before_members_notice_it() {
    for seed in SEEDS {
        let mut world = World::new(wan(seed));
        let hosts = world.cluster(2);
        world.make_gateway(hosts[0], 16);
        world.join_without_replay(hosts[0], hosts[1]);
        world.run_for(secs(20));
        let laptops = [1, 2, 3, 4, 5, 6].map(|number| {
            let laptop = add_stopped_host(&mut world, &format!("laptop{number}"));
            put_behind_nat(&mut world, laptop);
            start_with_seeds(&mut world, laptop, &hosts[1..]);
            laptop
        });
        world.run_for(secs(60));

        world.vanish(hosts[0]);
        let reports_loss = |world: &World, laptop| obstacle(world, laptop) == Some(Obstacle::GatewayDown);
        let any_reports_loss = |world: &World| laptops.iter().any(|&laptop| reports_loss(world, laptop));
        assert!(
            !world.run_until(secs(30), any_reports_loss),
            "seed {seed}: a restart"
        );
        let all_report_loss = |world: &World| laptops.iter().all(|&laptop| reports_loss(world, laptop));
        assert!(world.run_until(secs(60), all_report_loss), "seed {seed}");
    }
}

#[test]
fn guests_on_a_wan_take_their_own_addresses_when_their_only_gateway_fails() {
    for seed in SEEDS {
        let (mut world, mut hosts) = cluster_of(wan(seed), 1);
        let laptops = ["one", "two", "three"].map(|name| add_member(&mut world, &hosts, name, true));
        world.run_for(secs(60));
        let gateway = hosts.remove(0);

        world.vanish(gateway);
        for &laptop in &laptops {
            world.net.links.reveal(laptop);
        }
        hosts.extend(laptops);
        let are_direct = |world: &World| {
            laptops
                .iter()
                .all(|&laptop| all_list_at(world, &hosts, laptop, laptop))
        };
        assert!(world.run_until(secs(45), are_direct), "seed {seed}");
    }
}

/// The stateful firewall admits the reply to the guest's address test, so its own address seems to work.
#[test]
fn a_guest_behind_a_stateful_firewall_keeps_its_port_after_a_partition() {
    for (seed, outage) in (1..9).zip((25..).step_by(7)) {
        let (mut world, hosts) = cluster_of(wan(seed), 1);
        let laptop = add_stopped_host(&mut world, "laptop");
        let own = world.host(laptop).addr();
        world.net.links.hide(laptop, own);
        let far = Link::steady(Duration::from_millis(100));
        world.net.links.set(laptop, hosts[0], far);
        start_with_seeds(&mut world, laptop, &hosts[4..]);
        assert_listed_within(&mut world, &hosts, (laptop, hosts[0]), 30);

        world.net.links.partition(&[laptop], &hosts);
        world.run_for(secs(outage));
        world.net.links.heal();
        let has_moved = |world: &World| world.node(laptop).address() == own;
        assert!(!world.run_until(secs(120), has_moved), "seed {seed}");
    }
}

/// Each guest announces its move to the other guests' old gateway ports, which no longer exist.
#[test]
#[ignore = "slow"]
fn guests_that_fail_over_together_learn_of_each_other() {
    for seed in 1..7 {
        let mut world = World::new(wan(seed));
        let mut hosts = world.cluster(12);
        world.make_gateway(hosts[0], 16);
        world.join_without_replay(hosts[0], hosts[4]);
        world.run_for(secs(20));
        let laptops = [1, 2, 3, 4, 5, 6, 7, 8]
            .map(|n| add_tunnelled_guest(&mut world, hosts[4], &format!("laptop{n}")));
        world.make_gateway(hosts[1], 16);
        world.join_without_replay(hosts[1], hosts[4]);
        world.run_for(secs(60));

        world.vanish(hosts.remove(0));
        hosts.extend(laptops);

        let have_moved = |world: &World| {
            laptops
                .iter()
                .all(|&laptop| all_list_at(world, &hosts, laptop, hosts[0]))
        };
        assert!(world.run_until(secs(30), have_moved), "seed {seed}");
    }
}

/// The gateway still lists the failed server as alive, and waits for it to test the new address.
#[test]
fn a_gateway_that_lost_its_address_announces_the_new_one_once_a_host_connects() {
    for has_via in [false, true] {
        let mut world = World::new(WorldConfig::new(1));
        let server = world.add("server");
        let gateway = add_gateway(&mut world);
        start_with_seeds(&mut world, gateway, &[server]);
        world.run_for(secs(10));

        world.vanish(server);
        world.renumber(gateway, "wlan0");
        world.run_for(secs(60));
        assert_eq!(obstacle(&world, gateway), Some(Obstacle::Vanished));
        let laptop = add_stopped_host(&mut world, "laptop");
        put_behind_nat(&mut world, laptop);
        world.host_mut(laptop).via = has_via.then(|| world.host(gateway).addr());
        start_with_seeds(&mut world, laptop, &[gateway]);
        assert_listed_within(&mut world, &[gateway], (gateway, gateway), 15);
        assert_listed_within(&mut world, &[gateway, laptop], (laptop, gateway), 60);
    }
}

/// The first address answers again, so the member treats the new gateway port as a name conflict until the host
/// contacts it.
#[test]
fn a_member_that_missed_two_moves_catches_up_while_the_old_address_answers() {
    for seed in 1..=4 {
        let (mut world, hosts) = cluster(seed, 2);
        let host = add_member(&mut world, &hosts, "server", false);
        let absent = add_member(&mut world, &hosts, "absent", false);

        world.set_online(absent, false);
        world.run_for(secs(15));
        world.net.links.close_main_address(host, true);
        world.run_for(secs(200));
        let is_first = |gateway: &HostId| all_list_at(&world, &hosts, host, *gateway);
        let first = hosts[..2].iter().position(is_first).expect("it is a guest");
        let second = hosts[1 - first];

        world.crash(hosts[first]);
        assert_listed_within(&mut world, &hosts[2..], (host, second), 15);
        world.run_for(secs(5));
        world.net.links.close_main_address(host, false);
        world.set_online(absent, true);
        assert_listed_within(&mut world, &[absent], (host, second), 15);
    }
}
