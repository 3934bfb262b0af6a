//! Broadcasts cross between sites through a few forwarders, and still arrive if those fail.

use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_core::node::SiteSettings;
use fyrd_core::serf::{Command, MemberStatus, QueryParams};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Map;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{chosen_seeds, secs, user_event};

const SITES: usize = 3;

/// Three sites on three continents, with this packet loss. Hosts are assigned to them round-robin.
fn three_sites(seed: u64, count: usize, loss: f64, has_site_tag: bool) -> (World, Vec<HostId>) {
    let profile = |name| Profile::builtin(name).expect("a profile that is compiled in");
    let mut config = WorldConfig::new(seed);
    config.profile = profile("wan");
    config.site = has_site_tag.then(|| SiteSettings::new("dc", profile("lan").pace()));
    let mut world = World::new(config);
    world.net.links.set_map(Map::three_regions().losing(loss));
    let hosts = world.preformed(count);
    world.run_for(secs(60));
    (world, hosts)
}

fn numbered_event(number: usize, size: usize) -> Command {
    user_event(&format!("e{number}"), vec![b'x'; size])
}

/// The bytes of all datagrams and streams between sites in the next ten seconds.
fn cross_site_bytes(world: &mut World, hosts: &[HostId]) -> usize {
    world.tap();
    world.run_for(secs(10));
    let site = |is_it: &dyn Fn(HostId) -> bool| {
        hosts
            .iter()
            .position(|&host| is_it(host))
            .map(|host| host % SITES)
    };
    let packets = world.tapped();
    let crosses = packets.iter().filter(|packet| {
        let from = site(&|host| host == packet.from);
        from != site(&|host| world.host(host).addr() == packet.to)
    });
    crosses.map(|packet| packet.bytes.len()).sum()
}

/// Returns the cross-site bytes per second when idle, and the additional bytes for one 100-byte event.
fn traffic(has_site_tag: bool) -> (usize, usize) {
    let mut rest = 0;
    let mut with_event = 0;
    const SEEDS: usize = 20;
    for seed in 1..=SEEDS as u64 {
        let (mut world, hosts) = three_sites(seed, 18, 0.0, has_site_tag);
        // After a minute, nodes are still measuring their links to the other sites.
        world.run_for(secs(60));
        rest += cross_site_bytes(&mut world, &hosts);
        world.ask(hosts[4], numbered_event(0, 98));
        with_event += cross_site_bytes(&mut world, &hosts);
    }
    (rest / SEEDS / 10, with_event.saturating_sub(rest) / SEEDS)
}

#[test]
#[ignore = "slow"]
fn the_site_tag_reduces_cross_site_traffic() {
    let with = traffic(true);
    let without = traffic(false);
    println!("bytes a second at rest, and for an event: {with:?} with site_tag, {without:?} without");
    assert!(with.0 * 3 < without.0, "{with:?} {without:?}");
    assert!(with.1 * 5 < without.1, "{with:?} {without:?}");
}

/// Digests in acks repair what a member has missed, so a regular push/pull seldom has anything to bring.
#[test]
#[ignore = "slow"]
fn the_site_tag_cuts_cross_site_push_pulls_to_about_a_quarter() {
    let streams = |has_site_tag| {
        let (mut world, hosts) = three_sites(1, 18, 0.0, has_site_tag);
        world.net.links.change_all(|link| link.loss = 0.0);
        world.tap();
        world.run_for(secs(7200));
        let packets = world.tapped();
        let site_at = |to| hosts.iter().position(|&host| world.host(host).addr() == to);
        let streams = packets.iter().filter(|packet| !packet.is_datagram);
        streams
            .filter(|packet| site_at(packet.to).is_some_and(|to| to % SITES != packet.from.0 % SITES))
            .count()
    };

    let with = streams(true);
    let without = streams(false);
    assert!((without / 6..without / 3).contains(&with), "{with} {without}");
}

/// The sorted times until an event has reached all of 60 hosts.
fn delivery_times(loss: f64, has_site_tag: bool) -> Vec<Duration> {
    let (mut world, hosts) = three_sites(1, 60, loss, has_site_tag);
    let time = |number| {
        world.ask(hosts[number], numbered_event(number, 0));
        let begin = world.now();
        let has_all = |world: &World, host: HostId| world.host(host).user_events().len() > number;
        let reached = world.run_until(secs(60), |world| hosts.iter().all(|&host| has_all(world, host)));
        assert!(reached, "event {number} is lost");
        world.now().since(begin)
    };

    let mut times: Vec<Duration> = (0..30).map(time).collect();
    times.sort_unstable();
    times
}

#[test]
#[ignore = "slow"]
fn events_reach_all_members_as_soon_as_without_sites() {
    for loss in [0.0, 0.05] {
        let with = delivery_times(loss, true);
        let without = delivery_times(loss, false);
        println!(
            "loss {loss}: {:?} with site_tag, {:?} without",
            (with[15], with[29]),
            (without[15], without[29])
        );
        // A round trip between the two most distant sites takes 230 ms.
        assert!(
            with[15] <= without[15] + Duration::from_millis(230),
            "{with:?} {without:?}"
        );
        assert!(with[29] <= secs(5), "{with:?}");
    }
}

#[test]
fn queries_reach_all_members_over_lossy_links() {
    for seed in 1..=3 {
        let (mut world, hosts) = three_sites(seed, 18, 0.05, true);
        for number in 0..20 {
            let params = QueryParams {
                name: format!("q{number}"),
                ..QueryParams::default()
            };
            world.ask(hosts[number % hosts.len()], Command::Query(params));
            world.run_for(secs(4));
        }

        let heard = hosts.iter().map(|&host| world.host(host).queries().len());
        assert_eq!(heard.min(), Some(20), "seed {seed}");
    }
}

#[test]
fn events_cross_sites_despite_an_undetected_failure_in_each() {
    for seed in 1..=12 {
        let (mut world, hosts) = three_sites(seed, 18, 0.02, true);
        let first = seed as usize * 7;
        let dead: Vec<HostId> = (0..SITES).map(|place| hosts[(first + place * 4) % 18]).collect();
        for &host in &dead {
            world.vanish(host);
        }
        let live: Vec<HostId> = hosts
            .iter()
            .copied()
            .filter(|host| !dead.contains(host))
            .collect();

        for (number, &host) in live.iter().enumerate() {
            world.ask(host, numbered_event(number, 0));
        }
        let has_all = |world: &World, host: HostId| world.host(host).user_events().len() == live.len();
        let reached = world.run_until(secs(10), |world| live.iter().all(|&host| has_all(world, host)));
        assert!(reached, "seed {seed}");
    }
}

/// Queries that were on their way to the dead host still arrive.
#[test]
#[ignore = "slow"]
fn a_failure_in_a_small_site_loses_no_more_queries_than_without_sites() {
    let missed = |seed, has_site_tag| {
        let (mut world, mut hosts) = three_sites(seed, 9, 0.0, has_site_tag);
        world.net.links.change_all(|link| link.loss = 0.0);
        world.vanish(hosts.remove(seed as usize - 1));
        for number in 0..50 {
            let params = QueryParams {
                name: format!("q{number}"),
                ..QueryParams::default()
            };
            world.ask(hosts[number % hosts.len()], Command::Query(params));
            world.run_for(Duration::from_millis(200));
        }
        world.run_for(secs(5));
        let missed = hosts.iter().map(|&host| 50 - world.host(host).queries().len());
        missed.sum::<usize>()
    };

    let sum = |has_site_tag| (1..=9).map(|seed| missed(seed, has_site_tag)).sum::<usize>();
    let with = sum(true);
    let without = sum(false);
    assert!(with <= without, "{with} {without} of 3,600");
}

/// Sites with these numbers of hosts, in a network without loss. Returns the site of each host, too.
fn sites_of(seed: u64, sizes: &[usize]) -> (World, Vec<HostId>, Vec<usize>) {
    let profile = |name| Profile::builtin(name).expect("a profile that is compiled in");
    let mut config = WorldConfig::new(seed);
    config.profile = profile("wan");
    config.site = Some(SiteSettings::new("dc", profile("lan").pace()));
    config.compress = false;
    let mut world = World::new(config);

    let host_sites: Vec<usize> = (0..sizes.len())
        .flat_map(|site| vec![site; sizes[site]])
        .collect();
    let add = |(number, site)| {
        let host = world.add_with(&format!("n{number}"), |config| {
            config.tags.insert("dc".to_owned(), format!("site-{site}"));
        });
        world.join_without_replay(host, HostId(0));
        host
    };
    let hosts: Vec<HostId> = host_sites.iter().enumerate().map(add).collect();

    assert!(world.run_until(secs(120), |world| world.all_alive(&hosts)));
    world.run_for(secs(20));
    (world, hosts, host_sites)
}

fn have_event(world: &World, hosts: &[HostId], number: usize) -> bool {
    hosts
        .iter()
        .all(|&host| world.host(host).user_events().len() > number)
}

#[test]
#[ignore = "slow"]
fn an_event_reaches_sites_of_any_size_by_gossip_in_at_most_three_copies_each() {
    let layouts: [&[usize]; 6] = [&[3; 6], &[2; 30], &[12, 2, 1], &[3, 3, 1, 1, 1], &[4, 4], &[1, 1]];
    for sizes in layouts {
        let (mut world, hosts, host_sites) = sites_of(1, sizes);
        for number in 0..20 {
            world.tap();
            world.ask(hosts[number * 7 % hosts.len()], numbered_event(number, 100));
            world.run_for(Duration::from_millis(200));
            assert!(have_event(&world, &hosts, number), "{sizes:?}: event {number}");
            world.run_for(secs(3));

            let copies = world.tapped().into_iter().filter(|packet| {
                let to = hosts
                    .iter()
                    .position(|&host| world.host(host).addr() == packet.to);
                let has_event = packet.plain.windows(100).any(|part| part == [b'x'; 100]);
                packet.is_datagram
                    && has_event
                    && to.is_some_and(|to| host_sites[to] != host_sites[packet.from.0])
            });
            let copies = copies.count();
            assert!(copies <= 3 * sizes.len(), "{sizes:?}: {copies} copies");
        }
    }
}

/// Cuts the link between two sites.
fn cut_link(world: &mut World, host_sites: &[usize], sites: [usize; 2]) {
    let hosts = |site| {
        (0..host_sites.len())
            .filter(|&host| host_sites[host] == site)
            .map(HostId)
            .collect::<Vec<_>>()
    };
    world.net.links.partition(&hosts(sites[0]), &hosts(sites[1]));
}

#[test]
fn an_event_bypasses_any_link_that_has_just_failed() {
    for count in [3, 6] {
        for other in 1..count {
            let (mut world, hosts, host_sites) = sites_of(1, &vec![3; count]);
            cut_link(&mut world, &host_sites, [0, other]);

            for (number, &host) in hosts.iter().enumerate() {
                world.ask(host, numbered_event(number, 0));
                world.run_for(Duration::from_millis(200));
                assert!(have_event(&world, &hosts, number), "{count} {other} {number}");
            }
        }
    }
}

#[test]
fn events_reach_sites_that_are_linked_only_to_a_hub() {
    let (mut world, hosts, host_sites) = sites_of(1, &[3; 6]);
    for one in 1..6 {
        for other in 1..one {
            cut_link(&mut world, &host_sites, [one, other]);
        }
    }
    world.run_for(secs(300));

    for (number, &host) in hosts.iter().enumerate() {
        world.ask(host, numbered_event(number, 0));
        assert!(
            world.run_until(secs(2), |world| have_event(world, &hosts, number)),
            "{number}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn both_sites_report_a_dead_link_until_it_recovers() {
    for seed in chosen_seeds(0).unwrap_or(0..8) {
        cut_and_restore_link(seed);
    }
}

/// A host probes other sites only in every fourth turn, so a pass over its 17 peers takes up to 19 times 20 s. It repeats
/// that pass if it has skipped the right turn, as it does when an ack brings a later turn number.
const DEAD_LINK_DEADLINE: Duration = Duration::from_secs(2 * 19 * 20);

fn cut_and_restore_link(seed: u64) {
    println!("seed {seed}");
    let (mut world, hosts) = three_sites(seed, 18, 0.1, true);
    let dead = |world: &World| -> Vec<Vec<String>> {
        let of = |&host: &HostId| {
            world
                .node(host)
                .dead_links()
                .into_iter()
                .map(|link| link.site)
                .collect()
        };
        hosts.iter().map(of).collect()
    };
    let is_none_dead = |world: &World| dead(world).concat().is_empty();

    assert!(
        !world.run_until(secs(300), |world| !is_none_dead(world)),
        "loss is no dead link"
    );

    world.net.links.set_map(Map::three_regions());
    let host_sites: Vec<usize> = hosts.iter().map(|host| host.0 % SITES).collect();
    cut_link(&mut world, &host_sites, [0, 2]);
    let ends: [&[&str]; 3] = [&["site-2"], &[], &["site-0"]];
    let expected: Vec<&[&str]> = host_sites.iter().map(|&site| ends[site]).collect();
    let begin = world.now();
    assert!(
        world.run_until(DEAD_LINK_DEADLINE, |world| dead(world) == expected),
        "{:?}",
        dead(&world)
    );
    println!("all hosts name the link after {:?}", world.now().since(begin));

    world.net.links.heal();
    assert!(world.run_until(secs(60), is_none_dead));
}

#[test]
fn the_round_trips_to_all_sites_are_measured_within_two_minutes() {
    let (mut world, hosts) = three_sites(1, 18, 0.0, true);
    world.run_for(secs(60));
    for &host in hosts.iter().step_by(SITES) {
        let sites = world.node(host).sites("dc");
        for (site, expected) in sites.iter().zip([0..3, 80..120, 230..280]) {
            let measured = site.round_trip.map(|trip| trip.as_millis());
            assert!(
                measured.is_some_and(|ms| expected.contains(&ms)),
                "{}: {measured:?}",
                site.name
            );
        }
    }
}

/// The hosts of a site that send an event to other sites, or get it from there.
fn forwarders(world: &mut World, hosts: &[HostId], site: usize, number: usize) -> BTreeSet<HostId> {
    world.tap();
    let origin = hosts.iter().find(|host| host.0 % SITES == site);
    world.ask(*origin.expect("a host of the site"), numbered_event(number, 100));
    world.run_for(secs(2));

    let mut forwarders = BTreeSet::new();
    for packet in world.tapped() {
        let to = hosts.iter().find(|&&host| world.host(host).addr() == packet.to);
        let has_event = packet.is_datagram && packet.plain.windows(100).any(|part| part == [b'x'; 100]);
        if let Some(&to) = to.filter(|to| has_event && to.0 % SITES != packet.from.0 % SITES) {
            forwarders.extend(
                [packet.from, to]
                    .into_iter()
                    .filter(|host| host.0 % SITES == site),
            );
        }
    }
    forwarders
}

#[test]
#[ignore = "slow"]
fn no_event_is_lost_while_all_cross_site_forwarders_fail() {
    let (mut world, mut hosts) = three_sites(1, 90, 0.0, true);
    let mut sent = 0;
    // Each site loses its forwarders in turn, and then all sites do at once.
    for sites in [0..1, 1..2, 2..3, 0..3] {
        let mut dead = BTreeSet::new();
        for site in sites {
            let found = forwarders(&mut world, &hosts, site, sent);
            assert!((2..=5).contains(&found.len()), "{found:?}");
            dead.extend(found);
            sent += 1;
        }
        for &host in &dead {
            world.vanish(host);
        }
        hosts.retain(|host| !dead.contains(host));

        for _ in 0..150 {
            world.ask(hosts[sent % hosts.len()], numbered_event(sent, 0));
            world.run_for(Duration::from_millis(100));
            sent += 1;
        }
        let begin = world.now();
        let has_all = |world: &World, host: HostId| world.host(host).user_events().len() == sent;
        let reached = world.run_until(secs(120), |world| hosts.iter().all(|&host| has_all(world, host)));
        println!(
            "{} dead: all are there {:?} after the last",
            dead.len(),
            world.now().since(begin)
        );
        assert!(reached, "an event of {sent} is lost");
    }

    assert!(
        sent * hosts.len() >= 36_000,
        "{sent} events, {} hosts",
        hosts.len()
    );
}

/// A guest has a site's tag, but is located elsewhere.
#[test]
fn guests_with_site_tags_exchange_all_events_and_survive_a_pause() {
    for seed in 1..=3 {
        let (mut world, mut hosts) = three_sites(seed, 18, 0.0, true);
        world.make_gateway(hosts[0], 10);
        world.join_without_replay(hosts[0], hosts[1]);
        for number in 1..=3 {
            let outer = ([192, 0, 2, number], 40_000).into();
            let guest = world.add_guest(&format!("guest{number}"), hosts[0], outer);
            world.join_without_replay(guest, hosts[0]);
            hosts.push(guest);
        }
        assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));

        for (number, &host) in hosts.iter().enumerate() {
            world.ask(host, numbered_event(number, 0));
            let has_all = |world: &World, host: HostId| world.host(host).user_events().len() > number;
            let reached = world.run_until(secs(3), |world| hosts.iter().all(|&host| has_all(world, host)));
            assert!(reached, "seed {seed}: event {number}");
        }

        world.freeze(hosts[20]);
        world.run_for(secs(15));
        world.thaw(hosts[20]);
        world.run_for(secs(60));
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn a_site_without_power_is_declared_failed_by_all_others() {
    let time = |seed, has_site_tag| {
        let (mut world, hosts) = three_sites(seed, 18, 0.0, has_site_tag);
        let (dead, live): (Vec<HostId>, Vec<HostId>) = hosts.iter().partition(|host| host.0 % SITES == 0);
        for &host in &dead {
            world.vanish(host);
        }
        let begin = world.now();
        let is_known = |world: &World| {
            dead.iter()
                .all(|&host| world.all_see(&live, host, MemberStatus::Failed))
        };
        assert!(world.run_until(secs(200), is_known), "seed {seed}");
        assert_eq!(world.failures(&live, &live), [], "seed {seed}");
        world.now().since(begin)
    };

    let sum = |has_site_tag| (1..=6).map(|seed| time(seed, has_site_tag)).sum::<Duration>() / 6;
    let with = sum(true);
    let without = sum(false);
    println!("{with:?} with site_tag, {without:?} without");
    assert!(with < without * 3 / 2, "{with:?} {without:?}");
}
