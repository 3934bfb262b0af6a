//! The address that an agent announces when it starts.

use fyrd_core::envelope::EncryptionStep;

use super::*;

#[test]
fn an_agent_without_an_address_waits_for_one() {
    for is_behind_nat in [false, true] {
        let (mut world, hosts) = cluster(1, 1);
        let host = add_stopped_host(&mut world, "server");
        world.set_online(host, false);
        if is_behind_nat {
            put_behind_nat(&mut world, host);
        }
        start_with_seeds(&mut world, host, &hosts[4..]);
        world.run_for(secs(41));
        assert_eq!(obstacle(&world, host), Some(Obstacle::NoAddress));
        assert_eq!(world.host(hosts[4]).status_of("server"), None);

        world.set_online(host, true);
        assert_listed_within(
            &mut world,
            &hosts,
            (host, if is_behind_nat { hosts[0] } else { host }),
            15,
        );
    }
}

/// Three servers with public addresses, each of which has all three as seeds.
fn public_servers(seed: u64, is_encrypted: bool, has_docker: bool) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.key = is_encrypted.then(|| KEY.parse().expect("a key"));
    let mut world = World::new(config);
    let hosts: Vec<HostId> = (1..=3)
        .map(|last| {
            world.add_with(&format!("n{last}"), |node| {
                node.addr = IpAddr::from([203, 0, 113, last]).into()
            })
        })
        .collect();

    for &host in &hosts {
        world.crash(host);
        let agent = world.host_mut(host);
        agent.may_need_gateway = true;
        agent.follows_addresses = true;
        if has_docker {
            world.add_address(host, BRIDGE.into(), "docker0", false);
        }
    }

    for &host in &hosts {
        start_with_seeds(&mut world, host, &hosts);
        world.run_for(secs(seed - 1));
    }
    (world, hosts)
}

#[test]
fn servers_with_a_public_address_form_one_cluster_with_or_without_docker() {
    for seed in SEEDS {
        for has_docker in [true, false] {
            let (mut world, hosts) = public_servers(seed, true, has_docker);
            let is_formed = |world: &World| hosts.iter().all(|&host| all_list_at(world, &hosts, host, host));
            assert!(world.run_until(secs(10), is_formed), "seed {seed}, {has_docker}");
        }
    }
}

#[test]
fn a_public_address_is_not_chosen_without_encryption() {
    for has_docker in [true, false] {
        let (mut world, hosts) = public_servers(2, false, has_docker);
        world.run_for(secs(60));
        for &host in &hosts {
            let public = world.host(host).addr().ip();
            // Each dial of a seed makes that seed try its bridge address again for a while.
            let is_reported = world.run_until(secs(30), |world| {
                assert_ne!(world.node(host).address().ip(), public);
                obstacle(world, host) == Some(Obstacle::OnlyPublic(public))
            });
            assert!(is_reported, "{has_docker}");
        }
    }
}

#[test]
fn a_public_address_is_chosen_only_at_the_last_step_of_turning_encryption_on() {
    let (mut world, hosts) = public_servers(2, true, false);
    let host = hosts[0];
    world.crash(host);
    world.set_encryption_step(host, EncryptionStep::Encrypts);
    start_with_seeds(&mut world, host, &hosts);
    world.run_for(secs(60));
    let public = world.host(host).addr().ip();
    assert_eq!(obstacle(&world, host), Some(Obstacle::OnlyPublic(public)));

    world.set_encryption_step(host, EncryptionStep::Done);
    assert!(world.run_until(secs(60), |world| all_list_at(world, &hosts, host, host)));
}

#[test]
fn the_first_private_address_is_replaced_by_the_routed_one_only_if_it_fails() {
    for (gateways, works) in [(0, true), (0, false), (1, true), (1, false)] {
        let (mut world, hosts) = cluster(1, gateways);
        let host = add_stopped_host(&mut world, "server");
        let first = IpAddr::from([192, 168, 9, 1]);
        world.add_address(host, first, "eth1", works);
        start_with_seeds(&mut world, host, &hosts[4..]);
        world.run_for(secs(60));

        let expected = if works {
            first
        } else {
            world.host(host).addr().ip()
        };
        assert_eq!(world.node(host).address().ip(), expected, "{gateways} {works}");
        assert!(world.all_see(&hosts, host, MemberStatus::Alive));
        assert_eq!(
            address_change_count(&world, hosts[2], host),
            0,
            "{gateways} {works}"
        );
    }
}

#[test]
fn a_server_with_docker_restarts_without_a_move() {
    for seed in 1..9 {
        let (mut world, hosts) = cluster(seed, 0);
        let host = add_stopped_host(&mut world, "server");
        world.add_address(host, BRIDGE.into(), "docker0", false);
        for pause in [1, 12] {
            start_with_seeds(&mut world, host, &hosts[4..]);
            world.run_for(secs(40));
            assert!(all_list_at(&world, &hosts, host, host), "seed {seed}");
            world.vanish(host);
            world.run_for(secs(pause));
        }

        let updates = world
            .host(hosts[2])
            .member_events(MemberEventKind::Update, "server");
        assert_eq!(updates, [], "seed {seed}");
    }
}

/// The member that cannot answer still lists the main address, and goes on to ping the host there.
#[test]
fn pings_to_another_address_do_not_confirm_a_bridge_address() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 0);
        let host = add_member(&mut world, &hosts, "server", false);
        world.crash(host);
        world.add_address(host, BRIDGE.into(), "docker0", false);
        world.net.links.forbid(host, hosts[0]);
        world.net.links.close_main_address(host, true);
        start_with_seeds(&mut world, host, &hosts[4..]);
        world.run_for(secs(2));
        assert_eq!(world.node(host).address().ip(), IpAddr::from(BRIDGE));

        world.net.links.close_main_address(host, false);
        assert_listed_within(&mut world, &hosts[1..], (host, host), 60);
        world.run_for(secs(10));
        assert_eq!(world.node(host).reachability().fallback_from, None, "seed {seed}");
    }
}

/// The NAT changes the source of the test's pings, so members echo neither address.
#[test]
fn an_unconfirmed_bridge_address_is_dropped_at_the_first_suspicion() {
    for seed in 1..9 {
        let (mut world, hosts) = cluster_of(wan(seed), 0);
        let host = add_stopped_host(&mut world, "server");
        world.add_address(host, BRIDGE.into(), "docker0", false);
        let source = SocketAddr::from(([198, 51, 100, 1], 40_000));
        world.net.links.translate(host, source);
        start_with_seeds(&mut world, host, &hosts[4..]);
        world.run_for(secs(10));
        assert_eq!(world.node(host).address().ip(), IpAddr::from(BRIDGE));
        assert_listed_within(&mut world, &hosts, (host, host), 40);
    }
}

/// A connecting peer may listen on another port, so the address that this node guesses for it can be the node's own.
#[test]
fn the_last_agent_on_a_machine_declares_the_others_failed() {
    let mut world = World::new(WorldConfig::new(1));
    let first = add_stopped_host(&mut world, "first");
    world.start(first);
    let ip = world.host(first).addr().ip();
    let others = [1, 2, 3].map(|n| {
        world.add_with(&format!("n{n}"), |node| {
            node.addr = ip.into();
            node.port = 7946 + n;
        })
    });
    for other in others {
        world.join_without_replay(other, first);
    }
    world.run_for(secs(10));

    for other in others {
        world.crash(other);
    }
    let have_failed = |world: &World| {
        others
            .iter()
            .all(|&other| world.all_see(&[first], other, MemberStatus::Failed))
    };
    assert!(world.run_until(secs(80), have_failed));
}
