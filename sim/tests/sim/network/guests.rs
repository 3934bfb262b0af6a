//! Guests (hosts behind NAT) and the gateways that relay for them.

use std::assert_matches;
use std::net::SocketAddr;
use std::time::Duration;

use fyrd_core::serf::{Answer, Command, MemberEventKind, MemberStatus, QueryParams};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::check::Watch;
use fyrd_sim::link::Link;
use fyrd_sim::{Disk, HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const KEY: &str = "T9jncgl9mbLus+baTTa7q7nPSUrXwbDi2dhbtqir37s=";
const SEEDS: std::ops::Range<u64> = 1..6;

fn nat_address(last: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, last], 40_000))
}

/// Four servers, of which the first is a gateway, and a laptop behind NAT that has joined them.
fn cluster_with_guest(seed: u64) -> (World, Vec<HostId>, HostId) {
    let mut world = World::new(WorldConfig::new(seed));
    let hosts = world.cluster(4);
    world.make_gateway(hosts[0], 4);
    world.join_without_replay(hosts[0], hosts[1]);
    let laptop = world.add_guest("laptop", hosts[0], nat_address(1));
    world.join_without_replay(laptop, hosts[0]);
    let all = [&hosts[..], &[laptop]].concat();
    let joined = world.run_until(secs(20), |world| world.all_alive(&all));
    assert!(joined, "seed {seed}: the laptop is no member");
    (world, hosts, laptop)
}

/// Eight hosts of which the first two are gateways, and a laptop whose gateway is the first. Packets take 20 ms, and 2 % of
/// them are lost.
fn cluster_with_two_gateways(seed: u64) -> (World, Vec<HostId>, HostId) {
    let mut config = WorldConfig::new(seed);
    config.link.latency_min = Duration::from_millis(10);
    config.link.latency_max = Duration::from_millis(30);
    config.link.loss = 0.02;
    let mut world = World::new(config);
    let hosts = world.cluster(8);
    for &gateway in &hosts[..2] {
        world.make_gateway(gateway, 4);
        world.join_without_replay(gateway, hosts[2]);
    }

    let laptop = world.add_guest("laptop", hosts[0], nat_address(1));
    world.join_without_replay(laptop, hosts[0]);
    let all = [&hosts[..], &[laptop]].concat();
    let joined = world.run_until(secs(20), |world| world.all_alive(&all));
    assert!(joined, "seed {seed}: the laptop is no member");
    world.run_for(secs(5));
    (world, hosts, laptop)
}

/// Returns true if all these hosts list a guest as alive at a port of the gateway.
fn all_list_at_gateway(world: &World, hosts: &[HostId], guest: HostId, gateway: HostId) -> bool {
    let ip = world.host(gateway).addr().ip();
    hosts.iter().all(|&host| {
        let members = world.node(host).members();
        let guest = members
            .iter()
            .find(|member| *member.name == *world.host(guest).name());
        guest.is_some_and(|guest| guest.status == MemberStatus::Alive && guest.addr.ip() == ip)
    })
}

/// Adds a guest, and waits until the hosts list it as alive.
fn try_join_guest(world: &mut World, hosts: &[HostId], name: &str, place: u8) -> (HostId, bool) {
    let guest = world.add_guest(name, hosts[0], nat_address(place));
    world.join_without_replay(guest, hosts[0]);
    let joined = world.run_until(secs(30), |world| world.all_see(hosts, guest, MemberStatus::Alive));
    (guest, joined)
}

fn failure_count(world: &World, hosts: &[HostId], of: HostId) -> usize {
    world.failures(hosts, &[of]).len()
}

#[test]
fn a_guest_supports_tags_queries_and_events() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_guest(seed);
        let all = [&hosts[..], &[laptop]].concat();
        for &host in &all {
            world.host_mut(host).responder = Some(b"fine".to_vec());
        }
        world.run_for(secs(600));
        assert_eq!(failure_count(&world, &all, laptop), 0, "seed {seed}");
        let members = world.node(hosts[3]).members();
        for member in members {
            let own = member
                .tags
                .get("fyrd-guest")
                .map(|tag| tag.split_once('/').expect("a network").0);
            let expected = (*member.name == *"laptop").then(|| world.host(laptop).addr().to_string());
            assert_eq!(own, expected.as_deref(), "seed {seed}");
        }

        let tags = Command::SetTags([("role".to_owned(), "desk".to_owned())].into());
        world.ask(laptop, tags);
        world.run_for(secs(5));
        let members = world.node(hosts[3]).members();
        let member = members
            .iter()
            .find(|member| &*member.name == "laptop")
            .expect("a member");
        assert_eq!(member.tags.len(), 2, "seed {seed}: {:?}", member.tags);
        assert_eq!(world.node(laptop).tags().len(), 1, "seed {seed}");

        for asker in [laptop, hosts[2]] {
            let params = QueryParams {
                name: "load".to_owned(),
                request_ack: true,
                ..QueryParams::default()
            };
            let Answer::QueryStarted { id, .. } = world.ask(asker, Command::Query(params)) else {
                panic!("no query");
            };
            world.run_for(secs(4));
            let asker = world.host(asker);
            assert_eq!(
                (asker.acks(id).len(), asker.responses(id).len()),
                (5, 5),
                "seed {seed}"
            );
        }
        let event = user_event("deploy", "");
        world.ask(hosts[3], event);
        let heard = world.run_until(secs(1), |world| !world.host(laptop).user_events().is_empty());
        assert!(heard, "seed {seed}");
    }
}

#[test]
fn a_guests_new_nat_address_causes_no_member_event() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_guest(seed);
        let events = |world: &World| -> usize {
            let kinds = [
                MemberEventKind::Join,
                MemberEventKind::Failed,
                MemberEventKind::Leave,
                MemberEventKind::Update,
            ];
            let host = world.host(hosts[1]);
            kinds
                .map(|kind| host.member_events(kind, "laptop").len())
                .iter()
                .sum()
        };

        let before = events(&world);
        for place in 2..8 {
            world.net.links.hide(laptop, nat_address(place));
            world.run_for(secs(40));
            assert!(world.all_see(&hosts, laptop, MemberStatus::Alive), "seed {seed}");
        }
        assert_eq!(events(&world), before, "seed {seed}");
    }
}

#[test]
fn a_gateway_that_restarts_finds_its_guests_again() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_guest(seed);
        let port = |world: &World| {
            let members = world.node(hosts[1]).members();
            members
                .iter()
                .find(|member| &*member.name == "laptop")
                .map(|member| member.port)
        };

        let before = port(&world);
        for _ in 0..3 {
            world.crash(hosts[0]);
            world.run_for(secs(1));
            world.start(hosts[0]);
            world.join_without_replay(hosts[0], hosts[1]);
            world.run_for(secs(60));
            let others = &hosts[1..];
            assert!(world.all_see(others, laptop, MemberStatus::Alive), "seed {seed}");
            assert_eq!(port(&world), before, "seed {seed}");
        }
        assert_eq!(failure_count(&world, &hosts[1..], laptop), 0, "seed {seed}");
    }
}

#[test]
fn neither_a_replay_nor_a_duplicate_name_takes_over_a_guests_port() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_guest(seed);
        world.tap();
        world.run_for(secs(20));
        let gateway = world.host(hosts[0]).addr();
        let recorded = world.tapped();
        let recorded = recorded
            .iter()
            .filter(|packet| packet.from == laptop && packet.to == gateway);
        let recorded: Vec<_> = recorded.cloned().collect();
        assert!(recorded.len() > 3, "seed {seed}");

        let thief = world.add("thief");
        for packet in recorded {
            let copy = fyrd_sim::Tapped {
                from: thief,
                ..packet
            };
            world.replay(&copy);
            world.run_for(secs(2));
        }

        // Another host of the same name, with the same key.
        let second = world.add_guest("second", hosts[0], nat_address(9));
        world.crash(second);
        world.host_mut(second).config.name = "laptop".to_owned();
        world.start(second);
        world.join_without_replay(second, hosts[1]);
        world.run_for(secs(60));
        assert_eq!(failure_count(&world, &hosts, laptop), 0, "seed {seed}");
        assert_eq!(world.node(second).known(), 1, "seed {seed}: it has joined nobody");
    }
}

#[test]
fn the_gateway_port_of_a_guest_that_has_left_is_reused_for_another_guest() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.cluster(3);
        world.make_gateway(hosts[0], 1);
        world.join_without_replay(hosts[0], hosts[1]);
        let (first, joined) = try_join_guest(&mut world, &hosts, "first", 1);
        assert!(joined, "seed {seed}");

        let (second, joined) = try_join_guest(&mut world, &hosts, "second", 2);
        assert!(!joined, "seed {seed}: the port belongs to the first guest");

        assert_eq!(world.ask(first, Command::Leave), Answer::Done, "seed {seed}");
        world.crash(first);
        world.run_for(secs(200));
        world.join_without_replay(second, hosts[0]);
        let joined = world.run_until(secs(30), |world| {
            world.all_see(&hosts, second, MemberStatus::Alive)
        });
        assert!(joined, "seed {seed}");
    }
}

#[test]
fn streams_reach_a_guest() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_guest(seed);
        world.host_mut(hosts[2]).responder = Some(vec![7; 300_000]);

        let params = QueryParams {
            name: "much".to_owned(),
            ..QueryParams::default()
        };
        let Answer::QueryStarted { id, .. } = world.ask(laptop, Command::Query(params)) else {
            panic!("no query");
        };
        world.run_for(secs(3));
        let answers: Vec<usize> = world
            .host(laptop)
            .responses(id)
            .iter()
            .map(|(_, text)| text.len())
            .collect();
        assert_eq!(answers, [300_000], "seed {seed}");

        // A member joins through the laptop.
        let member = world.node(hosts[1]).members();
        let member = member
            .iter()
            .find(|member| &*member.name == "laptop")
            .expect("a member")
            .clone();
        let new = world.add("new");
        let target = fyrd_core::serf::JoinTarget {
            name: None,
            addr: member.addr.socket(member.port),
        };
        let join = Command::Join {
            targets: vec![target],
            ignore_old: true,
        };
        assert_matches!(world.ask(new, join), Answer::Joined { .. }, "seed {seed}");
        assert!(world.run_until(secs(5), |world| world.all_see(
            &[new],
            hosts[3],
            MemberStatus::Alive
        )));
    }
}

#[test]
#[ignore = "slow"]
fn all_invariants_hold_in_a_cluster_with_guests() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        world.net.links.change_all(|link| link.loss = 0.02);
        let mut hosts = world.cluster(10);
        for gateway in [0, 1] {
            world.make_gateway(hosts[gateway], 5);
            world.join_without_replay(hosts[gateway], hosts[2]);
        }
        for number in 0..5 {
            let guest = world.add_guest(
                &format!("guest{number}"),
                hosts[number % 2],
                nat_address(number as u8),
            );
            world.join_without_replay(guest, hosts[2]);
            hosts.push(guest);
        }
        assert!(
            world.run_until(secs(30), |world| world.all_alive(&hosts)),
            "seed {seed}"
        );

        let mut watch = Watch::all();
        for round in 0..40 {
            let sender = hosts[round * 7 % hosts.len()];
            let event = user_event(&format!("deploy-{round}"), "");
            world.command(sender, event);
            watch.run_for(&mut world, secs(5));
        }

        // One guest crashes and restarts.
        let guest = hosts[12];
        world.crash(guest);
        watch.run_for(&mut world, secs(60));
        world.start(guest);
        world.join_without_replay(guest, hosts[3]);
        watch.run_for(&mut world, secs(120));

        assert!(!watch.is_waiting(), "seed {seed}");
        assert_eq!(watch.findings(), [], "seed {seed}");
    }
}

/// Waits up to five seconds until all `hosts` list the guest at this gateway, and sends events meanwhile. Returns their
/// number.
fn await_failover(world: &mut World, hosts: &[HostId], guest: HostId, gateway: HostId) -> usize {
    let start = world.now();
    let mut events = 0;
    while !all_list_at_gateway(world, hosts, guest, gateway) {
        assert!(world.now().since(start) < secs(5), "it takes too long");
        let event = user_event(&format!("{:?}", world.now()), "");
        world.ask(hosts[5], event);
        events += 1;
        world.run_for(Duration::from_millis(250));
    }
    events
}

#[test]
#[ignore = "slow"]
fn a_guest_goes_to_a_second_gateway_when_its_own_one_dies() {
    for seed in 1..11 {
        let (mut world, hosts, laptop) = cluster_with_two_gateways(seed);
        let mut events = 0;
        for (dying, next) in [(hosts[0], hosts[1]), (hosts[1], hosts[0])] {
            let others: Vec<HostId> = hosts.iter().copied().filter(|host| *host != dying).collect();
            if seed % 2 == 0 {
                world.vanish(dying);
            } else {
                world.crash(dying);
            }
            events += await_failover(&mut world, &others, laptop, next);
            world.run_for(secs(30));
            world.start(dying);
            world.join_without_replay(dying, others[3]);
            world.run_for(secs(40));
            assert!(
                all_list_at_gateway(&world, &hosts, laptop, next),
                "seed {seed}: it wanders"
            );
        }

        // The gateways have failed, and no other host.
        let others = &hosts[2..];
        let all = [others, &[laptop]].concat();
        assert_eq!(world.failures(&all, &all), [], "seed {seed}");
        assert_eq!(world.host(laptop).user_events().len(), events, "seed {seed}");
    }
}

#[test]
fn a_leaving_gateway_hands_over_its_guests_first() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_two_gateways(seed);
        world.command(hosts[0], Command::Leave);
        await_failover(&mut world, &hosts[1..], laptop, hosts[1]);
        world.run_for(secs(20));
        let others = &hosts[1..];
        assert_eq!(failure_count(&world, others, laptop), 0, "seed {seed}");
        let left = world
            .host(hosts[3])
            .member_events(MemberEventKind::Leave, "laptop");
        assert_eq!(left, [], "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_guest_moves_at_once_although_packets_of_its_stopping_gateway_are_lost() {
    let is_slow = |&seed: &u64| {
        let (mut world, hosts, laptop) = cluster_with_two_gateways(seed);
        let lossless = Link::steady(Duration::from_millis(20));
        world.net.links.set_usual(lossless);
        world
            .net
            .links
            .set_one_way(hosts[0], laptop, lossless.losing(0.3));
        world.end_gateway(hosts[0], true);
        world.stop(hosts[0]);
        !world.run_until(secs(1), |world| {
            all_list_at_gateway(world, &[laptop], laptop, hosts[1])
        })
    };

    // A single notice would be lost in about 18 of these worlds.
    let slow: Vec<u64> = (0..60).filter(is_slow).collect();
    assert!(slow.len() <= 7, "seeds {slow:?}");
}

/// Members probe the old address before they accept the new one, and the old gateway is still relaying.
#[test]
fn failover_from_a_live_gateway_causes_no_name_conflict_or_false_failure() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_two_gateways(seed);
        world.end_gateway(hosts[0], true);
        world.end_gateway(hosts[0], false);
        await_failover(&mut world, &hosts, laptop, hosts[1]);
        world.run_for(secs(60));
        assert!(
            all_list_at_gateway(&world, &hosts, laptop, hosts[1]),
            "seed {seed}"
        );
        assert_eq!(failure_count(&world, &hosts, laptop), 0, "seed {seed}");
        assert_eq!(world.node(laptop).has_rival(), Some(false), "seed {seed}");
    }
}

#[test]
fn a_guest_without_a_port_takes_over_another_guests_spare() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_two_gateways(seed);
        world.make_gateway(hosts[1], 1);
        world.join_without_replay(hosts[1], hosts[2]);
        world.run_for(secs(30));
        assert_eq!(world.node(hosts[1]).allocated_ports().count(), 1, "seed {seed}");
        let second = world.add_guest("second", hosts[1], nat_address(2));
        world.join_without_replay(second, hosts[1]);
        let all = [&hosts[..], &[laptop]].concat();
        let joined = world.run_until(secs(10), |world| {
            all_list_at_gateway(world, &all, second, hosts[1])
        });
        assert!(joined, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_guest_keeps_its_gateway_after_a_local_outage_or_sleep() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_two_gateways(seed);
        for tenths in [5, 13, 17, 22, 31, 45] {
            for &host in &hosts {
                world.net.links.cut(laptop, host);
            }
            world.run_for(Duration::from_millis(tenths * 100));
            world.net.links.heal();
            world.run_for(secs(30));
            assert!(
                all_list_at_gateway(&world, &hosts, laptop, hosts[0]),
                "seed {seed}: {tenths} tenths of a second"
            );
        }

        world.freeze(laptop);
        world.run_for(secs(600));
        world.thaw(laptop);
        await_failover(&mut world, &hosts, laptop, hosts[0]);
    }
}

#[test]
fn a_guest_finds_its_only_gateway_at_another_address() {
    for seed in SEEDS {
        let (mut world, hosts, laptop) = cluster_with_guest(seed);

        world.crash(hosts[0]);
        world.move_away(hosts[0]);
        world.start(hosts[0]);
        world.join_without_replay(hosts[0], hosts[1]);
        let is_back = world.run_until(secs(10), |world| {
            all_list_at_gateway(world, &hosts, laptop, hosts[0])
        });
        assert!(is_back, "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_guest_has_at_most_a_fifth_more_traffic_than_other_members() {
    for profile in ["lan", "wan"] {
        let mut config = WorldConfig::new(1);
        config.profile = Profile::builtin(profile).expect("a profile that is compiled in");
        config.key = Some(KEY.parse().expect("a key"));
        let mut world = World::new(config);
        let members = world.cluster(20);
        world.make_gateway(members[0], 10);
        world.join_without_replay(members[0], members[1]);
        let guests: Vec<HostId> = (0..10)
            .map(|number| world.add_guest(&format!("g{number}"), members[0], nat_address(number)))
            .collect();
        for &guest in &guests {
            world.join_without_replay(guest, members[1]);
        }
        let all = [&members[..], &guests].concat();
        assert!(
            world.run_until(secs(60), |world| world.all_alive(&all)),
            "{profile}"
        );
        world.run_for(secs(60));

        // The bytes that a host sends and gets in a second, with the headers of IP and UDP.
        let traffic = |world: &World, hosts: &[HostId]| {
            let counters = hosts.iter().map(|&host| world.host(host).counters());
            let [sent, received] = counters.fold([0, 0], |[sent, received], counters| {
                [
                    sent + counters.bytes_sent + 28 * counters.datagrams_sent + counters.stream_bytes_sent,
                    received + counters.bytes_received + 28 * counters.datagrams_received,
                ]
            });
            [sent, received].map(|bytes| bytes as f64 / hosts.len() as f64 / 600.0)
        };

        let groups = [&guests[..], &members[1..]];
        let before = groups.map(|group| traffic(&world, group));
        world.run_for(secs(600));
        let after = groups.map(|group| traffic(&world, group));

        for (way, name) in [(0, "sent"), (1, "received")] {
            let [guest, other] = [0, 1].map(|group| after[group][way] - before[group][way]);
            println!("{profile}, {name}: {guest:.0} and {other:.0} bytes a second");
            assert!(guest < other * 1.2, "{profile}, {name}: {guest} and {other}");
        }
    }
}

#[test]
fn a_gateway_with_a_broken_disk_keeps_its_guests_and_takes_new_ones() {
    for (seed, disk) in SEEDS.zip([Disk::Fails, Disk::Hangs].into_iter().cycle()) {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.cluster(4);
        world.host_mut(hosts[0]).config.records = true;
        world.make_gateway(hosts[0], 4);
        world.join_without_replay(hosts[0], hosts[1]);
        let (first, joined) = try_join_guest(&mut world, &hosts, "first", 1);
        assert!(joined, "seed {seed}");

        world.set_disk(hosts[0], disk);
        world.run_for(secs(120));

        let (second, joined) = try_join_guest(&mut world, &hosts, "second", 2);
        assert!(joined, "seed {seed}, {disk:?}");

        world.crash(hosts[0]);
        world.run_for(secs(1));
        world.start(hosts[0]);
        world.join_without_replay(hosts[0], hosts[1]);
        world.run_for(secs(60));
        let all = [&hosts[..], &[first, second]].concat();
        assert!(world.all_alive(&all), "seed {seed}, {disk:?}");
        assert_eq!(
            world.failures(&hosts[1..], &[first, second]),
            [],
            "seed {seed}, {disk:?}"
        );
    }
}

#[test]
fn a_gateway_has_no_pending_streams_after_a_guest_has_joined() {
    for seed in SEEDS {
        let (world, hosts, _) = cluster_with_guest(seed);
        let lengths = world.node(hosts[0]).lengths();
        let waiting = lengths.iter().find(|(table, _)| *table == "streams to guests");
        assert_eq!(waiting.map(|(_, length)| *length), Some(0), "seed {seed}");
    }
}

#[test]
fn a_guest_receives_large_query_responses_from_40_members_at_once() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let hosts = world.cluster(40);
        world.make_gateway(hosts[0], 4);
        world.join_without_replay(hosts[0], hosts[1]);
        let (laptop, joined) = try_join_guest(&mut world, &hosts, "laptop", 1);
        assert!(joined, "seed {seed}");
        for &host in &hosts {
            world.host_mut(host).responder = Some(vec![7; 5000]);
        }

        let params = QueryParams {
            name: "much".to_owned(),
            ..QueryParams::default()
        };
        let Answer::QueryStarted { id, .. } = world.ask(laptop, Command::Query(params)) else {
            panic!("no query");
        };
        world.run_for(secs(3));
        assert_eq!(world.host(laptop).responses(id).len(), 40, "seed {seed}");
    }
}
