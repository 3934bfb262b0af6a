//! Hosts with two addresses: one for all members, and one inside their site.

use fyrd_core::node::SiteSettings;
use fyrd_core::serf::{Answer, Command, JoinTarget, MemberStatus, QueryParams, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_core::wire::{Message, STREAM_MESSAGE_MAX, StreamMessage, decode_stream};
use fyrd_sim::link::Map;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

const SITES: usize = 3;
const SEEDS: std::ops::Range<u64> = 1..6;

/// Three sites on three continents, whose hosts have two addresses and a snapshot. No host has joined yet.
fn unjoined_sites(seed: u64, size: usize, has_hairpin: bool) -> (World, Vec<HostId>) {
    let profile = |name| Profile::builtin(name).expect("a profile that is compiled in");
    let mut config = WorldConfig::new(seed);
    config.profile = profile("wan");
    config.site = Some(SiteSettings::new("dc", profile("lan").pace()));
    let mut world = World::new(config);
    world.net.links.set_map(Map::three_regions());

    let hosts = world.add_many(SITES * size);
    for &host in &hosts {
        world.net.links.set_hairpin(host.0 % SITES, has_hairpin);
        world.give_inside_address(host);
        world.host_mut(host).config.records = true;
        world.host_mut(host).responder = Some(b"fine".to_vec());
        world.crash(host);
        world.start(host);
    }
    (world, hosts)
}

/// Like [`unjoined_sites`], but each host has joined a host of another site.
fn joined_sites(seed: u64, size: usize, has_hairpin: bool) -> (World, Vec<HostId>) {
    let (mut world, hosts) = unjoined_sites(seed, size, has_hairpin);
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[usize::from(host.0 % SITES == 0)]);
    }
    assert!(world.run_until(secs(120), |world| world.all_alive(&hosts)));
    (world, hosts)
}

/// The hosts of the first site, and all other hosts.
fn first_site(hosts: &[HostId]) -> (Vec<HostId>, Vec<HostId>) {
    hosts.iter().partition(|host| host.0 % SITES == 0)
}

/// A host joins a neighbour by the address inside their site.
fn join_inside(world: &mut World, host: HostId, seed: HostId) {
    let addr = world.net.links.inside(seed).expect("an address");
    let join = Command::Join {
        targets: vec![JoinTarget { name: None, addr }],
        ignore_old: true,
    };
    world.command(host, join);
}

/// A single-site cluster without hairpinning, so that no other site can relay messages.
fn single_site(seed: u64, size: usize) -> (World, Vec<HostId>) {
    let (mut world, hosts) = unjoined_sites(seed, size, false);
    let (site, _) = first_site(&hosts);
    for &host in &site[1..] {
        join_inside(&mut world, host, site[0]);
    }
    world.run_for(secs(60));
    (world, site)
}

/// The number of members that answer a query of this host.
fn count_answers(world: &mut World, host: HostId) -> usize {
    let params = QueryParams {
        name: "load".to_owned(),
        ..QueryParams::default()
    };
    let Answer::QueryStarted { id, .. } = world.ask(host, Command::Query(params)) else {
        panic!("no query");
    };
    world.run_for(secs(5));
    world.host(host).responses(id).len()
}

/// The sum of these hosts' incarnations, which grows with each refutation.
fn incarnations(world: &World, hosts: &[HostId]) -> u32 {
    hosts.iter().map(|&host| world.node(host).incarnation()).sum()
}

#[test]
fn hosts_reachable_only_at_inside_addresses_answer_queries_at_once_and_are_not_suspected() {
    for seed in SEEDS {
        let (mut world, hosts) = unjoined_sites(seed, 12, false);
        let (site, _) = first_site(&hosts);
        let before = incarnations(&world, &site);

        for (count, &host) in (2..).zip(&site[1..]) {
            join_inside(&mut world, host, site[0]);
            assert!(world.run_until(secs(3), |world| world.all_alive(&site[..count])));
            // While a cluster forms, gossip may miss a member. But no answer may be lost, though it is the first message.
            let asked = |world: &World| {
                site.iter()
                    .map(|&host| world.host(host).queries().len())
                    .sum::<usize>()
            };
            let earlier = asked(&world);
            let answers = count_answers(&mut world, host);
            assert_eq!(answers, asked(&world) - earlier, "seed {seed}");
            assert!(answers + 1 >= count, "seed {seed}");
        }

        world.run_for(secs(300));
        assert!(world.all_alive(&site), "seed {seed}");
        assert_eq!(incarnations(&world, &site), before, "seed {seed}: an accusation");
    }
}

#[test]
fn failure_detection_is_as_fast_without_hairpinning() {
    for seed in SEEDS {
        let (mut world, mut hosts) = single_site(seed, 12);
        let silent = hosts.remove(4);
        let killed = hosts.remove(8);
        world.vanish(silent);
        world.crash(killed);

        let is_known = |world: &World| {
            let mut dead = [silent, killed].into_iter();
            dead.all(|host| world.all_see(&hosts, host, MemberStatus::Failed))
        };
        assert!(world.run_until(secs(14), is_known), "seed {seed}");
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_site_without_hairpinning_has_no_false_failure_or_lost_event_on_lossy_links() {
    for seed in SEEDS {
        let (mut world, hosts) = single_site(seed, 12);
        world.net.links.set_map(Map::three_regions().losing(0.05));
        for number in 0..60 {
            let event = user_event(&format!("e{number}"), "");
            world.ask(hosts[number % hosts.len()], event);
            world.run_for(secs(5));
        }

        let heard = hosts.iter().map(|&host| world.host(host).user_events().len());
        assert_eq!(heard.min(), Some(60), "seed {seed}");
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

/// The datagrams and streams of the next minute that go to an address inside a site, without the pings that
/// check the address, and their acks.
fn messages_inside(world: &mut World, hosts: &[HostId]) -> usize {
    world.tap();
    world.run_for(secs(60));
    let packets = world.tapped();
    let is_inside = |to| hosts.iter().any(|&host| world.net.links.inside(host) == Some(to));
    let messages = packets
        .iter()
        .filter(|packet| match Message::decode(&packet.plain) {
            Ok(Message::Ping(ping)) => !ping.source_addr.is_empty(),
            Ok(Message::Ack(ack)) => !ack.payload.is_empty(),
            _ => true,
        });
    messages.filter(|packet| is_inside(packet.to)).count()
}

#[test]
#[ignore = "slow"]
fn gossip_uses_inside_addresses_only_while_the_announced_ones_fail() {
    for seed in SEEDS {
        let (mut world, hosts) = joined_sites(seed, 6, true);
        world.run_for(secs(30));
        assert_eq!(messages_inside(&mut world, &hosts), 0, "seed {seed}");
        assert_eq!(
            world.node(hosts[0]).nearby().len(),
            5,
            "programs use the other address"
        );
        world.net.links.set_hairpin(0, false);
        assert!(messages_inside(&mut world, &hosts) > 600, "seed {seed}");
        let own = world.node(hosts[0]).nearby().remove(world.host(hosts[0]).name());
        assert_eq!(
            own,
            world.net.links.inside(hosts[0]),
            "the host cannot reach itself either"
        );
        world.net.links.set_hairpin(0, true);
        world.run_for(secs(900));
        assert_eq!(messages_inside(&mut world, &hosts), 0, "seed {seed}");
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

/// The failed router also provides the site's hairpinning.
#[test]
#[ignore = "slow"]
fn a_25_s_outage_of_a_sites_router_causes_no_false_failure() {
    for (seed, size) in SEEDS.zip([3, 6, 6, 12, 30]) {
        let (mut world, hosts) = joined_sites(seed, size, true);
        world.run_for(secs(60));

        let (site, others) = first_site(&hosts);
        world.net.links.partition(&site, &others);
        world.net.links.set_hairpin(0, false);
        world.run_for(secs(10));
        assert_eq!(count_answers(&mut world, site[1]), size, "seed {seed}");
        world.run_for(secs(15));

        world.net.links.heal();
        world.net.links.set_hairpin(0, true);
        world.run_for(secs(120));
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

#[test]
fn a_single_site_rejoins_from_snapshots_after_a_power_cut() {
    for seed in SEEDS {
        let (mut world, site) = single_site(seed, 8);
        for &host in &site {
            world.vanish(host);
        }
        for &host in &site {
            world.start(host);
        }
        assert!(
            world.run_until(secs(5), |world| world.all_alive(&site)),
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn the_halves_of_a_site_find_each_other_after_an_hour() {
    for seed in SEEDS {
        let (mut world, site) = single_site(seed, 6);
        world.net.links.partition(&site[..3], &site[3..]);
        world.run_for(secs(3600));
        assert!(world.all_see(&site[..3], site[4], MemberStatus::Failed));

        world.net.links.heal();
        assert!(
            world.run_until(secs(90), |world| world.all_alive(&site)),
            "seed {seed}"
        );
    }
}

#[test]
fn a_seed_is_recognised_by_its_inside_address() {
    let (mut world, hosts) = joined_sites(1, 4, false);
    let (site, _) = first_site(&hosts);
    let addr = world.net.links.inside(site[0]).expect("an address");

    world.tap();
    for &host in &site {
        let seeds = Seeds {
            joined: vec![addr.to_string()],
            retry: None,
        };
        world.seeds(host, seeds);
    }
    world.run_for(secs(600));

    let joins = world.tapped().into_iter().filter(|packet| {
        let mut room = Vec::new();
        let message = decode_stream(&packet.plain, &mut room, STREAM_MESSAGE_MAX);
        !packet.is_datagram && matches!(message, Ok(StreamMessage::PushPull(state)) if state.join)
    });
    let late = joins.filter(|packet| packet.at > Time::ZERO + secs(60));
    assert_eq!(late.count(), 0);
    let seeds = site.iter().map(|&host| world.node(host).is_seed());
    assert_eq!(seeds.collect::<Vec<_>>(), [true, false, false, false]);
}

/// In a cloud, a restarted host gets a new public address.
#[test]
#[ignore = "slow"]
fn a_new_public_address_with_the_same_inside_address_is_no_name_conflict() {
    for (seed, has_snapshot) in SEEDS.zip([true, false, true, false, true]) {
        let (mut world, hosts) = joined_sites(seed, 6, false);
        world.run_for(secs(60));

        let moved = hosts[3];
        world.crash(moved);
        world.move_away(moved);
        world.start_with(moved, |config| {
            if !has_snapshot {
                config.memory = Default::default();
            }
        });
        join_inside(&mut world, moved, hosts[0]);

        let name = world.host(moved).name().to_owned();
        let addr = world.host(moved).addr();
        let lists_it = |world: &World, host: HostId| {
            let mut members = world.node(host).members().into_iter();
            members.any(|member| *member.name == *name && member.addr.socket(member.port) == addr)
        };

        let is_known = |world: &World| hosts.iter().all(|&host| lists_it(world, host));
        assert!(world.run_until(secs(15), is_known), "seed {seed}");
        world.run_for(secs(60));
        assert_eq!(world.host(moved).lost_name, None, "seed {seed}");
        assert_eq!(count_answers(&mut world, moved), hosts.len(), "seed {seed}");
    }
}
