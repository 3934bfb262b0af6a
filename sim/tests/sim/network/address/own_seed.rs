//! Hosts that share one seed list, and so find their own addresses in it. They meet over a VPN, and each also has a home
//! address, which it prefers but no other host reaches.

use std::assert_matches;

use fyrd_core::serf::{Answer, Command, Event};
use fyrd_sim::link::Link;

use super::*;

/// The first host as a seed: by its VPN address, and by the address to which Debian resolves a host's own name.
const OWN_NAMES: [&str; 2] = ["n0", "127.0.1.1:7946"];

fn stopped_hosts(seed: u64) -> (World, Vec<HostId>) {
    let mut world = World::new(wan(seed));
    let mut hosts = Vec::new();
    for number in 0..3 {
        let host = add_stopped_host(&mut world, &format!("n{number}"));
        world.add_address(host, [192, 168, number, 2].into(), "wlan0", false);
        world.host_mut(host).config.records = true;
        world.host_mut(host).has_seeds = true;
        hosts.push(host);
    }
    (world, hosts)
}

/// Starts an agent with `-retry-join` and `-retry-max=1`.
fn start(world: &mut World, host: HostId, seeds: &[&str]) {
    world.start(host);
    let retry = Some(RetryJoin {
        names: seeds.iter().map(ToString::to_string).collect(),
        every: secs(30),
        max: Some(1),
    });
    let joined = Vec::new();
    world.seeds(host, Seeds { joined, retry });
}

fn vpn_cluster(seed: u64, seeds_of_first: &[&str]) -> (World, Vec<HostId>) {
    let (mut world, hosts) = stopped_hosts(seed);
    start(&mut world, hosts[0], seeds_of_first);
    for &host in &hosts[1..] {
        world.run_for(secs(60));
        start(&mut world, host, &["n0", "n1"]);
    }
    world.run_for(secs(300));
    for &host in &hosts {
        assert!(all_list_at(&world, &hosts, host, host), "seed {seed}: {host:?}");
    }
    (world, hosts)
}

/// The addresses of the first host in the member events that `by` has reported since the last call.
fn take_reported_addresses(world: &mut World, by: HostId) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for (_, event) in world.take_events(by) {
        if let Event::Member { members, .. } = &*event {
            let first = members.iter().filter(|member| &*member.name == "n0");
            addresses.extend(first.map(|member| member.addr.ip()));
        }
    }
    addresses
}

/// Restarts the first host, whose link comes up after `link_delay`.
fn assert_restart_keeps_the_vpn_address(seeds: &[&str], link_delay: Duration) {
    for seed in SEEDS {
        let (mut world, hosts) = vpn_cluster(seed, seeds);
        world
            .net
            .links
            .change_all(|link| *link = Link::steady(Duration::from_millis(60)));
        world.net.links.set(hosts[0], hosts[0], Link::lan());
        world.host_mut(hosts[0]).config.rejoin_after_leave = true;
        world.ask(hosts[0], Command::Leave);
        world.crash(hosts[0]);
        world.run_for(secs(20));
        world.take_events(hosts[2]);

        if !link_delay.is_zero() {
            // A peer that dials first gets the untested address (docs/addresses.md).
            for &peer in &hosts[1..] {
                world.seeds(peer, Seeds::default());
            }
            world.net.links.partition(&hosts[..1], &hosts[1..]);
        }
        start(&mut world, hosts[0], seeds);
        world.run_for(link_delay);
        world.net.links.heal();
        world.run_for(secs(200));
        let reported = take_reported_addresses(&mut world, hosts[2]);
        assert_eq!(
            reported,
            [world.host(hosts[0]).addr().ip()],
            "seed {seed}, {seeds:?}"
        );
    }
}

#[test]
fn a_restarted_first_seed_announces_only_its_vpn_address() {
    for own in OWN_NAMES {
        assert_restart_keeps_the_vpn_address(&[own, "n1"], Duration::ZERO);
    }
}

#[test]
fn a_first_seed_whose_link_comes_up_late_announces_only_its_vpn_address() {
    for own in OWN_NAMES {
        assert_restart_keeps_the_vpn_address(&[own, "n1"], secs(100));
    }
}

#[test]
fn a_restarted_only_seed_announces_only_its_vpn_address() {
    for own in OWN_NAMES {
        assert_restart_keeps_the_vpn_address(&[own], secs(3));
    }
}

fn send_boot_event(world: &mut World, host: HostId) {
    let event = user_event("boot", "");
    world.command(host, event);
}

#[test]
fn a_first_host_whose_other_seed_is_down_runs_boot_events_and_outlives_retry_max() {
    for own in OWN_NAMES {
        let (mut world, hosts) = stopped_hosts(1);
        start(&mut world, hosts[0], &[own, "n1"]);
        send_boot_event(&mut world, hosts[0]);
        world.run_for(secs(2));
        assert_eq!(world.host(hosts[0]).user_events().len(), 1, "{own}");

        world.run_for(secs(300));
        assert_eq!(world.host(hosts[0]).failed_joins, [], "{own}");

        // The other seed dials no host, so the first one has to find it.
        world.start(hosts[1]);
        assert!(world.run_until(secs(30), |world| world.all_alive(&hosts[..2])));
    }
}

/// A host that still awaits its members owns no job.
#[test]
fn a_restarted_first_host_keeps_waiting_for_members_that_are_down() {
    for seeds in [&["n0", "n1"][..], &["n0", "unresolved"], &["n0"]] {
        let (mut world, hosts) = vpn_cluster(1, seeds);
        for &host in &hosts {
            world.vanish(host);
        }
        start(&mut world, hosts[0], seeds);
        send_boot_event(&mut world, hosts[0]);
        world.run_for(secs(61));
        assert_eq!(world.host(hosts[0]).unstamped_deliveries().len(), 1, "{seeds:?}");

        world.run_for(secs(300));
        assert!(world.node(hosts[0]).misses_all(), "{seeds:?}");
        assert_eq!(world.host(hosts[0]).failed_joins, [], "{seeds:?}");

        start(&mut world, hosts[1], &["n0", "n1"]);
        let has_noticed = |world: &World| world.all_see(&hosts[..1], hosts[2], MemberStatus::Failed);
        assert!(world.run_until(secs(120), has_noticed), "{seeds:?}");
        assert!(!world.node(hosts[0]).misses_all(), "{seeds:?}");
    }
}

#[test]
fn a_seed_that_restarts_twice_while_it_is_isolated_reports_no_member_as_failed() {
    for own in OWN_NAMES {
        let (mut world, hosts) = vpn_cluster(1, &[own, "n1"]);
        world.net.links.partition(&hosts[..1], &hosts[1..]);
        for restart in 1..=2 {
            world.crash(hosts[0]);
            start(&mut world, hosts[0], &[own, "n1"]);
            world.run_for(secs(300));
            assert!(world.node(hosts[0]).misses_all(), "{own}, restart {restart}");
        }

        world.net.links.heal();
        assert!(
            world.run_until(secs(120), |world| world.all_alive(&hosts)),
            "{own}"
        );
        for peer in ["n1", "n2"] {
            let failures = world.host(hosts[0]).member_events(MemberEventKind::Failed, peer);
            assert!(failures.is_empty(), "{own}, {peer}");
        }
    }
}

#[test]
fn a_host_that_is_no_seed_gives_up_after_retry_max() {
    let (mut world, hosts) = stopped_hosts(1);
    start(&mut world, hosts[0], &["127.0.1.1:7947", "n1"]);
    world.run_for(secs(300));
    assert_matches!(world.host(hosts[0]).failed_joins.last(), Some((_, None)));
    assert!(!world.node(hosts[0]).is_seed());
}

/// Only the route to a seed lets a host choose a public address.
#[test]
fn a_public_host_that_is_its_own_only_seed_can_be_joined() {
    for seeds in [&["first"][..], &["first", "unresolved"]] {
        let mut config = wan(1);
        config.key = KEY.parse().ok();
        let mut world = World::new(config);
        let first = world.add_with("first", |node| node.addr = IpAddr::from([203, 0, 113, 1]).into());
        world.crash(first);
        world.host_mut(first).follows_addresses = true;
        world.host_mut(first).may_need_gateway = true;
        start(&mut world, first, seeds);
        world.run_for(secs(100));

        let second = world.add("second");
        world.join_without_replay(second, first);
        assert_listed_within(&mut world, &[second], (first, first), 5);
    }
}

/// Its peers no longer list its address, and each dials it every 10 s. One that does so in the first round trips, before
/// any echo, still gets the home address.
#[test]
fn a_seed_that_was_off_for_minutes_answers_with_the_address_that_has_echoed() {
    let mut wrong = Vec::new();
    for seed in 1..=20 {
        let (mut world, hosts) = vpn_cluster(seed, &["n0", "n1"]);
        world.net.links.set_usual(Link::steady(Duration::from_millis(60)));
        world.host_mut(hosts[0]).config.rejoin_after_leave = true;
        world.ask(hosts[0], Command::Leave);
        world.crash(hosts[0]);
        world.run_for(secs(300));
        world.take_events(hosts[2]);

        start(&mut world, hosts[0], &["n0", "n1"]);
        world.run_for(secs(60));
        if take_reported_addresses(&mut world, hosts[2]) != [world.host(hosts[0]).addr().ip()] {
            wrong.push(seed);
        }
    }
    assert!(wrong.len() <= 2, "seeds {wrong:?}");
}

fn join_succeeds(world: &mut World, host: HostId, target: HostId) -> bool {
    let join = world.join_without_replay(host, target);
    world.run_for(secs(30));
    matches!(
        world.host(host).answers[&join],
        (_, Answer::Joined { contacted: 1, .. })
    )
}

#[test]
fn a_starting_agent_can_join_a_seed_during_its_address_check() {
    let (mut world, hosts) = stopped_hosts(1);
    world.add("member");
    start(&mut world, hosts[0], &["n0", "member"]);
    world.run_for(secs(1));
    assert_eq!(world.host(hosts[0]).status_of("member"), None);

    let newcomer = world.add("newcomer");
    assert!(join_succeeds(&mut world, newcomer, hosts[0]));
}

/// An agent with a snapshot can meet a neighbour before it dials the seed of its `-join`.
#[test]
fn a_host_that_knows_a_member_can_join_a_seed_during_its_address_check() {
    let (mut world, hosts) = stopped_hosts(1);
    let [_, joiner, neighbour] = ["member", "joiner", "neighbour"].map(|name| world.add(name));
    assert!(join_succeeds(&mut world, joiner, neighbour));
    start(&mut world, hosts[0], &["n0", "member"]);
    world.run_for(secs(1));
    assert_eq!(world.host(hosts[0]).status_of("member"), None);

    // Gossip could overtake the reply, and hide a wrong address in it.
    world.net.links.close(joiner);
    let join = world.join_without_replay(joiner, hosts[0]);
    assert!(world.run_until(secs(1), |world| world.host(joiner).answers.contains_key(&join)));
    let reported = take_reported_addresses(&mut world, joiner);
    assert_eq!(reported, [world.host(hosts[0]).addr().ip()]);
}

fn assert_power_cut_keeps_the_vpn_address(start_interval: Duration) {
    for seed in SEEDS {
        let (mut world, hosts) = vpn_cluster(seed, &["n0", "n1"]);
        world.net.links.set_usual(Link::steady(Duration::from_millis(60)));
        for &host in &hosts {
            world.vanish(host);
        }
        for &host in hosts.iter().rev() {
            start(&mut world, host, &["n0", "n1"]);
            world.run_for(start_interval);
        }
        world.take_events(hosts[2]);

        world.run_for(secs(120));
        let reported = take_reported_addresses(&mut world, hosts[2]);
        assert_eq!(
            reported,
            [world.host(hosts[0]).addr().ip()],
            "seed {seed}, {start_interval:?}"
        );
    }
}

/// The first host to end its address check joins the others, which may still be in theirs.
#[test]
fn a_seed_announces_only_its_vpn_address_after_all_hosts_have_lost_power() {
    for millis in [0, 500, 800, 1000] {
        assert_power_cut_keeps_the_vpn_address(Duration::from_millis(millis));
    }
}

#[test]
fn a_cluster_can_join_a_seed_that_has_reached_no_host() {
    let (mut world, hosts) = stopped_hosts(1);
    start(&mut world, hosts[0], &["n0", "n1"]);
    let [one, other] = ["one", "other"].map(|name| world.add(name));
    assert!(join_succeeds(&mut world, one, other));
    assert!(join_succeeds(&mut world, one, hosts[0]));
}
