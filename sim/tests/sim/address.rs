//! An agent keeps a working address while its network changes.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use fyrd_core::node::{GatewayLimits, Obstacle, Reach};
use fyrd_core::serf::{Answer, MemberEventKind, MemberStatus, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::{Message, STREAM_MESSAGE_MAX, Scratch, StreamMessage, decode_datagram, decode_stream};
use fyrd_sim::check::{AdmitsFailure, Checker, KeepsAddress, StaysPut, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

const SEEDS: std::ops::Range<u64> = 1..4;
const KEY: &str = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=";
const BRIDGE: [u8; 4] = [172, 17, 0, 1];

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Five servers, of which the first ones are gateways.
fn cluster(seed: u64, gateways: usize) -> (World, Vec<HostId>) {
    cluster_of(WorldConfig::new(seed), gateways)
}

fn cluster_of(config: WorldConfig, gateways: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(config);
    let hosts = world.cluster(5);
    for &gateway in &hosts[..gateways] {
        world.make_gateway(gateway, 16);
        world.join(gateway, hosts[4]);
    }
    world.run_for(secs(20));
    (world, hosts)
}

/// Adds a host that is down, and whose agent has no setting.
fn add(world: &mut World, name: &str) -> HostId {
    let host = world.add(name);
    world.crash(host);
    let agent = world.host_mut(host);
    (agent.may_need_gateway, agent.follows_addresses) = (true, true);
    host
}

fn hide(world: &mut World, host: HostId) {
    let outer = SocketAddr::from(([192, 0, 2, 1], 40_000 + host.0 as u16));
    world.net.links.hide(host, outer);
}

/// Starts an agent with `-retry-join`.
fn start(world: &mut World, host: HostId, seeds: &[HostId]) {
    world.start(host);
    let retry = Some(RetryJoin {
        names: seeds
            .iter()
            .map(|&seed| world.host(seed).name().to_owned())
            .collect(),
        every: secs(30),
        max: None,
    });
    world.seeds(
        host,
        Seeds {
            joined: Vec::new(),
            retry,
        },
    );
}

/// Adds a member, behind NAT or not.
fn member(world: &mut World, hosts: &[HostId], name: &str, is_hidden: bool) -> HostId {
    let host = add(world, name);
    if is_hidden {
        hide(world, host);
    }
    start(world, host, &hosts[4..]);
    world.run_for(secs(8));
    host
}

/// Returns true if all these hosts list another one as alive at the IP address of `at`.
fn is_at(world: &World, hosts: &[HostId], host: HostId, at: HostId) -> bool {
    let (name, ip) = (world.host(host).name(), world.host(at).addr().ip());
    hosts.iter().all(|&by| {
        let mut members = world.node(by).members().into_iter();
        members.any(|member| {
            *member.name == *name && member.status == MemberStatus::Alive && member.addr.ip() == ip
        })
    })
}

#[track_caller]
fn arrives(world: &mut World, hosts: &[HostId], (host, at): (HostId, HostId), within: u64) {
    let has_arrived = world.run_until(secs(within), |world| is_at(world, hosts, host, at));
    assert!(has_arrived, "{:?}", world.node(host).reachability());
}

fn obstacle(world: &World, host: HostId) -> Option<Obstacle> {
    world.node(host).reachability().obstacle()
}

fn moves(world: &World, by: HostId, host: HostId) -> usize {
    let count = |kind| world.host(by).member_events(kind, world.host(host).name()).len();
    count(MemberEventKind::Update) + count(MemberEventKind::Join) - 1
}

#[test]
fn a_running_host_follows_its_new_address() {
    for (seed, (profile, within)) in SEEDS.zip([("lan", 15), ("wan", 45), ("local", 15)]) {
        for (gateways, interface) in [(0, "eth0"), (0, "wg0"), (1, "eth0"), (1, "wg0")] {
            let mut config = WorldConfig::new(seed);
            config.profile = Profile::builtin(profile).expect("a profile that is compiled in");
            let (mut world, hosts) = cluster_of(config, gateways);
            let host = member(&mut world, &hosts, "server", false);
            world.renumber(host, interface);
            arrives(&mut world, &hosts, (host, host), within);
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
        let host = member(&mut world, &hosts, "server", false);
        world.renumber(host, "wg0");
        world.run_for(secs(8));
        world.jump_clock(host, secs(37));
        arrives(&mut world, &hosts, (host, host), 7);
    }
}

#[test]
fn an_address_that_is_back_within_ten_seconds_is_kept() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let host = member(&mut world, &hosts, "server", false);
        world.add_address(host, [10, 7, 0, 1].into(), "eth1", true);
        world.set_online(host, false);
        world.run_for(secs(8));
        assert_eq!(obstacle(&world, host), Some(Obstacle::Vanished));
        world.set_online(host, true);
        arrives(&mut world, &hosts, (host, host), 5);
        world.run_for(secs(30));
        assert!(is_at(&world, &hosts, host, host) && obstacle(&world, host).is_none());
    }
}

#[test]
fn a_laptop_goes_home_and_back_to_the_office_without_a_restart() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let laptop = member(&mut world, &hosts, "laptop", false);
        let tag = |world: &World| {
            let mut members = world.node(hosts[3]).members().into_iter();
            members
                .find(|member| &*member.name == "laptop")?
                .tags
                .get("fyrd-guest")
                .cloned()
        };
        for _ in 0..2 {
            hide(&mut world, laptop);
            world.renumber(laptop, "wlan0");
            world.run_for(secs(15));
            assert!(is_at(&world, &hosts, laptop, hosts[0]), "seed {seed}");
            assert!(tag(&world).is_some_and(|tag| tag.starts_with(&world.host(laptop).addr().to_string())));
        }
        world.net.links.reveal(laptop);
        world.renumber(laptop, "eth0");
        arrives(&mut world, &hosts, (laptop, laptop), 15);
        assert_eq!(tag(&world), None);
    }
}

#[test]
fn a_laptop_takes_a_gateway_that_comes_later() {
    for (seed, wait) in SEEDS.zip([2, 40, 600]) {
        let (mut world, hosts) = cluster(seed, 0);
        let laptop = member(&mut world, &hosts, "laptop", true);
        world.run_for(secs(wait));
        assert!(wait < 40 || obstacle(&world, laptop) == Some(Obstacle::Blocked));
        assert!(world.failures(&hosts[2..3], &[laptop]).len() <= 1);
        world.make_gateway(hosts[0], 4);
        world.join(hosts[0], hosts[1]);
        arrives(&mut world, &hosts, (laptop, hosts[0]), 30);
    }
}

#[test]
fn an_agent_without_an_address_waits_for_one() {
    for is_hidden in [false, true] {
        let (mut world, hosts) = cluster(1, 1);
        let host = add(&mut world, "server");
        world.set_online(host, false);
        if is_hidden {
            hide(&mut world, host);
        }
        start(&mut world, host, &hosts[4..]);
        world.run_for(secs(41));
        assert_eq!(obstacle(&world, host), Some(Obstacle::NoAddress));
        assert_eq!(world.host(hosts[4]).status_of("server"), None);
        world.set_online(host, true);
        arrives(
            &mut world,
            &hosts,
            (host, if is_hidden { hosts[0] } else { host }),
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
        (agent.may_need_gateway, agent.follows_addresses) = (true, true);
        if has_docker {
            world.add_address(host, BRIDGE.into(), "docker0", false);
        }
    }
    for &host in &hosts {
        start(&mut world, host, &hosts);
        world.run_for(secs(seed - 1));
    }
    (world, hosts)
}

#[test]
fn servers_with_a_public_address_form_one_cluster_with_or_without_docker() {
    for seed in SEEDS {
        for has_docker in [true, false] {
            let (mut world, hosts) = public_servers(seed, true, has_docker);
            let is_formed = |world: &World| hosts.iter().all(|&host| is_at(world, &hosts, host, host));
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
            assert_ne!(world.node(host).address().ip(), public);
            assert_eq!(
                obstacle(&world, host),
                Some(Obstacle::OnlyPublic(public)),
                "{has_docker}"
            );
        }
    }
}

#[test]
fn a_dropped_vpn_does_not_move_gossip_onto_the_internet() {
    let mut config = WorldConfig::new(1);
    config.key = Some(KEY.parse().expect("a key"));
    let (mut world, hosts) = cluster_of(config, 0);
    let (host, public) = (add(&mut world, "server"), IpAddr::from([203, 0, 113, 9]));
    world.add_address(host, public, "eth1", true);
    start(&mut world, host, &hosts[4..]);
    arrives(&mut world, &hosts, (host, host), 5);
    world.set_online(host, false);
    world.run_for(secs(120));
    assert_eq!(world.node(host).address(), world.host(host).addr());
    assert_eq!(obstacle(&world, host), Some(Obstacle::OnlyPublic(public)));
    world.set_online(host, true);
    arrives(&mut world, &hosts, (host, host), 5);
}

#[test]
fn the_first_private_address_is_kept_if_it_works_and_gives_way_to_the_route_if_not() {
    for (gateways, works) in [(0, true), (0, false), (1, true), (1, false)] {
        let (mut world, hosts) = cluster(1, gateways);
        let (host, first) = (add(&mut world, "server"), IpAddr::from([192, 168, 9, 1]));
        world.add_address(host, first, "eth1", works);
        start(&mut world, host, &hosts[4..]);
        world.run_for(secs(60));
        let expected = if works {
            first
        } else {
            world.host(host).addr().ip()
        };
        assert_eq!(world.node(host).address().ip(), expected, "{gateways} {works}");
        assert!(world.all_see(&hosts, host, MemberStatus::Alive));
        assert_eq!(moves(&world, hosts[2], host), 0, "{gateways} {works}");
    }
}

#[test]
fn a_server_with_docker_restarts_without_a_move() {
    for seed in 1..9 {
        let (mut world, hosts) = cluster(seed, 0);
        let host = add(&mut world, "server");
        world.add_address(host, BRIDGE.into(), "docker0", false);
        for pause in [1, 12] {
            start(&mut world, host, &hosts[4..]);
            world.run_for(secs(40));
            assert!(is_at(&world, &hosts, host, host), "seed {seed}");
            world.vanish(host);
            world.run_for(secs(pause));
        }
        let updates = world
            .host(hosts[2])
            .member_events(MemberEventKind::Update, "server");
        assert_eq!(updates, [], "seed {seed}");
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
            let laptop = add(&mut world, &format!("laptop{number}"));
            hide(&mut world, laptop);
            for (gateway, millis) in [(near, 5), (far, 60)] {
                world
                    .net
                    .links
                    .set(laptop, gateway, Link::steady(Duration::from_millis(millis)));
            }
            start(&mut world, laptop, &hosts[4..]);
            arrives(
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
        let laptop = add(&mut world, "laptop");
        hide(&mut world, laptop);
        let far = Link::steady(Duration::from_millis(millis));
        world.net.links.set(laptop, hosts[0], far);
        start(&mut world, laptop, &hosts[4..]);
        arrives(&mut world, &hosts, (laptop, hosts[0]), 30);
    }
}

#[test]
fn a_guest_tries_a_third_gateway() {
    for seed in 1..7 {
        let (mut world, hosts) = cluster(seed, 3);
        world.net.links.close_guest_ports(hosts[0]);
        world.net.links.close_guest_ports(hosts[1]);
        let laptop = member(&mut world, &hosts, "laptop", true);
        assert!(is_at(&world, &hosts, laptop, hosts[2]), "seed {seed}");
    }
}

fn gateway_of(world: &World, guest: HostId) -> HostId {
    let ip = world.node(guest).address().ip();
    let gateway = world.hosts().find(|&host| world.host(host).addr().ip() == ip);
    gateway.expect("it announces the address of a host")
}

#[test]
fn a_guest_leaves_a_gateway_that_has_lost_the_other_servers() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 2);
        let laptops = ["one", "two", "three"].map(|name| member(&mut world, &hosts, name, true));
        let lost = gateway_of(&world, laptops[0]);
        let others: Vec<HostId> = hosts.iter().copied().filter(|host| *host != lost).collect();
        world.net.links.partition(&[lost], &others);
        world.run_for(secs(15));
        for laptop in laptops {
            assert!(is_at(&world, &others, laptop, others[0]), "seed {seed}");
        }
    }
}

#[test]
fn a_guest_whose_only_gateway_has_lost_the_servers_says_so_until_it_is_back() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let laptop = member(&mut world, &hosts, "laptop", true);
        world.net.links.partition(&hosts[..1], &hosts[1..]);
        world.run_for(secs(120));
        assert_eq!(
            obstacle(&world, laptop),
            Some(Obstacle::GatewayIsolated),
            "seed {seed}"
        );
        world.net.links.heal();
        world.join(hosts[0], hosts[1]);
        arrives(&mut world, &hosts, (laptop, hosts[0]), 30);
    }
}

#[test]
fn a_server_whose_firewall_opens_late_takes_its_own_address_back() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let server = add(&mut world, "server");
        let own = world.host(server).addr();
        world.net.links.hide(server, own);
        start(&mut world, server, &hosts[4..]);
        world.run_for(secs(8));
        assert!(is_at(&world, &hosts, server, hosts[0]));
        world.net.links.reveal(server);
        arrives(&mut world, &hosts, (server, server), 20);
        world.run_for(secs(120));
        assert_eq!(moves(&world, hosts[2], server), 1, "seed {seed}");
        assert_eq!(world.failures(&hosts, &[server]), [], "seed {seed}");
        let counts = world.node(hosts[0]).guest_counts(world.now());
        assert_eq!((counts.active, counts.spare, counts.departed), (0, 0, 1));
    }
}

#[test]
fn a_new_host_takes_a_gateway_if_the_gateways_disagree_about_it() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 2);
        let container = add(&mut world, "container");
        for &host in &hosts[1..] {
            world.net.links.refuse(host, container);
        }
        start(&mut world, container, &hosts[4..]);
        arrives(&mut world, &hosts, (container, hosts[0]), 5);
        world.run_for(secs(600));
        assert_eq!(moves(&world, hosts[2], container), 0, "seed {seed}");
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
fn a_guest_without_any_gateway_neither_refutes_nor_accuses() {
    for seed in SEEDS {
        let (mut world, hosts) = cluster(seed, 1);
        let laptop = member(&mut world, &hosts, "laptop", true);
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
        world.join(hosts[0], hosts[1]);
        arrives(&mut world, &hosts, (laptop, hosts[0]), 15);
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

/// The simulator's members do not refuse a move as Serf does, so this looks for the push/pull that Serf needs.
#[test]
fn a_restart_at_another_address_moves_the_host_at_members_that_run_serf() {
    let mut world = World::new(WorldConfig::new(1));
    let serf = Profile::parse("serf", "base = 'lan'\nas_serf = true").expect("a valid profile");
    let seed = world.add_with("serf", |node| node.profile = serf);
    let host = add(&mut world, "server");
    start(&mut world, host, &[seed]);
    world.run_for(secs(10));
    world.vanish(host);
    world.move_away(host);
    world.tap();
    start(&mut world, host, &[seed]);
    world.run_for(secs(3));
    let lists_twice = |plain: &[u8]| {
        let mut room = Vec::new();
        let message = decode_stream(plain, &mut room, STREAM_MESSAGE_MAX);
        matches!(message, Ok(StreamMessage::PushPull(list)) if list.nodes.iter().filter(|node| node.name == "server").count() == 2)
    };
    assert!(
        world
            .tapped()
            .iter()
            .any(|packet| !packet.is_datagram && lists_twice(&packet.plain))
    );
}

#[test]
fn a_host_that_members_reach_by_tcp_alone_or_through_a_stateful_firewall_stays() {
    for seed in SEEDS {
        for has_firewall in [false, true] {
            let (mut world, hosts) = cluster(seed, 0);
            let host = add(&mut world, "server");
            let own = world.host(host).addr();
            match has_firewall {
                true => world.net.links.hide(host, own),
                false => world.net.links.block_udp(host, true),
            }
            start(&mut world, host, &hosts[4..]);
            let admits = |world: &World| obstacle(world, host).is_some();
            assert!(!world.run_until(secs(120), admits), "seed {seed}, {has_firewall}");
            world.net.links.partition(&[host], &hosts);
            assert!(!world.run_until(secs(90), admits), "seed {seed}, {has_firewall}");
            world.net.links.heal();
            assert!(!world.run_until(secs(120), admits), "seed {seed}, {has_firewall}");
            assert!(is_at(&world, &hosts, host, host), "seed {seed}, {has_firewall}");
        }
    }
}

/// A peer that dials is not always at this node's port, so the guess of its address can be this node itself.
#[test]
fn the_last_agent_on_a_machine_declares_the_others_failed() {
    let mut world = World::new(WorldConfig::new(1));
    let first = add(&mut world, "first");
    world.start(first);
    let ip = world.host(first).addr().ip();
    let others = [1, 2, 3].map(|n| {
        world.add_with(&format!("n{n}"), |node| {
            (node.addr, node.port) = (ip.into(), 7946 + n)
        })
    });
    for other in others {
        world.join(other, first);
    }
    world.run_for(secs(10));
    others.into_iter().for_each(|other| world.crash(other));
    let have_failed = |world: &World| {
        others
            .iter()
            .all(|&other| world.all_see(&[first], other, MemberStatus::Failed))
    };
    assert!(world.run_until(secs(80), have_failed));
}

#[test]
fn a_join_waits_for_a_tunnel_even_with_the_local_profile() {
    let mut config = WorldConfig::new(1);
    config.profile = Profile::builtin("local").expect("a profile that is compiled in");
    let (mut world, hosts) = cluster_of(config, 1);
    let laptop = add(&mut world, "laptop");
    hide(&mut world, laptop);
    world.net.links.block_udp(laptop, true);
    world.start(laptop);
    let join = world.join(laptop, hosts[4]);
    arrives(&mut world, &hosts, (laptop, hosts[0]), 8);
    assert_eq!(moves(&world, hosts[2], laptop), 0);
    assert!(matches!(
        world.host(laptop).answers[&join].1,
        Answer::Joined { contacted: 1, .. }
    ));
}

fn wan(seed: u64) -> WorldConfig {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin("wan").expect("a profile that is compiled in");
    config
}

/// Adds a host that is down, and whose agent has no setting but `-gateway`.
fn add_gateway(world: &mut World) -> HostId {
    let gateway = add(world, "gateway");
    world.host_mut(gateway).gateway = Some(GatewayLimits {
        ports: 17_946..=17_999,
        rate: 1 << 20,
    });
    gateway
}

/// Adds a member behind a NAT that blocks UDP.
fn tunnelled(world: &mut World, seed: HostId, name: &str) -> HostId {
    let host = add(world, name);
    hide(world, host);
    world.net.links.block_udp(host, true);
    start(world, host, &[seed]);
    world.run_for(secs(15));
    host
}

/// A tunnelled packet leaves from the gateway's own host, so it reaches the bridge as well.
#[test]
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
            start(&mut world, gateway, &hosts);
            world.run_for(secs(5));
            let laptops = ["one", "two", "three"].map(|name| tunnelled(&mut world, gateway, name));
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
                let story = format!("seed {seed}, {servers} servers, {is_cut}: {state:?}");
                assert!(is_at(&world, &hosts, host, gateway), "{story}");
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
        world.join(hosts[0], hosts[1]);
        world.run_for(secs(20));
        let laptops = [1, 2, 3, 4, 5, 6].map(|number| {
            let laptop = add(&mut world, &format!("laptop{number}"));
            hide(&mut world, laptop);
            start(&mut world, laptop, &hosts[1..]);
            laptop
        });
        world.run_for(secs(60));
        world.vanish(hosts[0]);
        let admits = |world: &World, laptop| obstacle(world, laptop) == Some(Obstacle::GatewayDown);
        let any_admits = |world: &World| laptops.iter().any(|&laptop| admits(world, laptop));
        assert!(!world.run_until(secs(30), any_admits), "seed {seed}: a restart");
        let all_admit = |world: &World| laptops.iter().all(|&laptop| admits(world, laptop));
        assert!(world.run_until(secs(60), all_admit), "seed {seed}");
    }
}

#[test]
fn guests_on_a_wan_take_their_own_addresses_when_their_only_gateway_fails() {
    for seed in SEEDS {
        let (mut world, mut hosts) = cluster_of(wan(seed), 1);
        let laptops = ["one", "two", "three"].map(|name| member(&mut world, &hosts, name, true));
        world.run_for(secs(60));
        let gateway = hosts.remove(0);
        world.vanish(gateway);
        laptops.iter().for_each(|&laptop| world.net.links.reveal(laptop));
        hosts.extend(laptops);
        let are_direct = |world: &World| laptops.iter().all(|&laptop| is_at(world, &hosts, laptop, laptop));
        assert!(world.run_until(secs(45), are_direct), "seed {seed}");
    }
}

/// The firewall lets the echo of the guest's own address in.
#[test]
fn a_guest_behind_a_stateful_firewall_keeps_its_port_after_a_partition() {
    for (seed, outage) in (1..9).zip((25..).step_by(7)) {
        let (mut world, hosts) = cluster_of(wan(seed), 1);
        let laptop = add(&mut world, "laptop");
        let own = world.host(laptop).addr();
        world.net.links.hide(laptop, own);
        let far = Link::steady(Duration::from_millis(100));
        world.net.links.set(laptop, hosts[0], far);
        start(&mut world, laptop, &hosts[4..]);
        arrives(&mut world, &hosts, (laptop, hosts[0]), 30);
        world.net.links.partition(&[laptop], &hosts);
        world.run_for(secs(outage));
        world.net.links.heal();
        let has_moved = |world: &World| world.node(laptop).address() == own;
        assert!(!world.run_until(secs(120), has_moved), "seed {seed}");
    }
}

/// Each of them tells the others of its move at the ports that they have just lost.
#[test]
fn guests_that_fail_over_together_learn_of_each_other() {
    for seed in 1..7 {
        let mut world = World::new(wan(seed));
        let mut hosts = world.cluster(12);
        world.make_gateway(hosts[0], 16);
        world.join(hosts[0], hosts[4]);
        world.run_for(secs(20));
        let laptops =
            [1, 2, 3, 4, 5, 6, 7, 8].map(|n| tunnelled(&mut world, hosts[4], &format!("laptop{n}")));
        world.make_gateway(hosts[1], 16);
        world.join(hosts[1], hosts[4]);
        world.run_for(secs(60));
        world.vanish(hosts.remove(0));
        hosts.extend(laptops);
        let have_moved = |world: &World| {
            laptops
                .iter()
                .all(|&laptop| is_at(world, &hosts, laptop, hosts[0]))
        };
        assert!(world.run_until(secs(30), have_moved), "seed {seed}");
    }
}

/// The gateway still lists the failed server as alive, and waits for it to test the new address.
#[test]
fn a_gateway_whose_address_is_gone_follows_the_route_once_a_host_connects_to_it() {
    for has_via in [false, true] {
        let mut world = World::new(WorldConfig::new(1));
        let server = world.add("server");
        let gateway = add_gateway(&mut world);
        start(&mut world, gateway, &[server]);
        world.run_for(secs(10));
        world.vanish(server);
        world.renumber(gateway, "wlan0");
        world.run_for(secs(60));
        assert_eq!(obstacle(&world, gateway), Some(Obstacle::Vanished));
        let laptop = add(&mut world, "laptop");
        hide(&mut world, laptop);
        world.host_mut(laptop).via = has_via.then(|| world.host(gateway).addr());
        start(&mut world, laptop, &[gateway]);
        arrives(&mut world, &[gateway], (gateway, gateway), 15);
        arrives(&mut world, &[gateway, laptop], (laptop, gateway), 60);
    }
}

/// Runs a story with and without a bug in one member. Returns what the checker finds with it.
fn bites(
    checker: fn() -> Box<dyn Checker>,
    fault: fn(HostId) -> Fault,
    story: fn(&mut World, HostId),
) -> String {
    let [clean, found] = [false, true].map(|has_bug| {
        let (mut world, hosts) = cluster(1, 0);
        let host = member(&mut world, &hosts, "server", false);
        let mut watch = Watch::with(vec![checker()]);
        watch.run_for(&mut world, secs(10));
        if has_bug {
            world.plant(fault(host));
        }
        story(&mut world, host);
        watch.run_for(&mut world, secs(70));
        watch.findings().first().map(ToString::to_string)
    });
    assert_eq!(clean, None);
    found.expect("the planted bug is found")
}

#[test]
fn each_checker_of_addresses_finds_its_planted_bug() {
    let renumber = |world: &mut World, host| world.renumber(host, "eth0");
    let found = bites(
        || Box::new(KeepsAddress::default()),
        Fault::MissAddresses,
        renumber,
    );
    assert!(found.contains("15.5s after the change, server has"), "{found}");
    let found = bites(|| Box::new(AdmitsFailure::default()), Fault::SwallowResults, hide);
    assert!(
        found.contains("server is behind NAT without a gateway"),
        "{found}"
    );
    let found = bites(|| Box::new(StaysPut::default()), Fault::InventAddress, |_, _| {});
    assert!(found.contains("server has left 10.0.0.6:7946"), "{found}");
}
