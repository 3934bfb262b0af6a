//! Repair of updates that gossip misses: digests in acks trigger a push/pull when needed, and make most periodic ones
//! unnecessary.

use std::time::Duration;

use fyrd_core::serf::{Command, Event, MemberStatus, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

fn lan() -> Profile {
    Profile::builtin("lan").expect("a profile that is compiled in")
}

/// A profile without digest-based repair, like Serf's.
fn without_repair() -> Profile {
    Profile {
        repair_interval: Duration::ZERO,
        push_pull_thinning: 1,
        ..lan()
    }
}

fn idle_cluster(profile: Profile, nodes: usize, seed: u64) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile = profile;
    config.link = Link::lan();
    config.compress = false;
    let mut world = World::new(config);
    let hosts = world.preformed(nodes);
    world.run_for(secs(40));
    (world, hosts)
}

fn tags(value: String) -> Command {
    Command::SetTags(Tags::from([("version".to_owned(), value)]))
}

fn has_tags(world: &World, host: HostId, of: HostId, value: &str) -> bool {
    let name = world.host(of).name();
    let members = world.node(host).members();
    (members.iter().filter(|member| *member.name == *name))
        .any(|member| member.tags.get("version").is_some_and(|version| version == value))
}

fn dialled(world: &World, hosts: &[HostId]) -> u64 {
    hosts
        .iter()
        .map(|&host| world.host(host).counters().streams_dialled)
        .sum()
}

/// The time that a briefly partitioned host needs to catch up on the updates that it missed.
fn catch_up_time(profile: Profile, seed: u64) -> Duration {
    let (mut world, hosts) = idle_cluster(profile, 30, seed);
    let isolated = hosts[9];

    // The partition is too short for a suspicion, but outlasts the gossip.
    let others: Vec<_> = hosts.iter().copied().filter(|&host| host != isolated).collect();
    world.net.links.partition(&[isolated], &others);
    world.command(hosts[3], tags("2".to_owned()));
    let event = user_event("deploy", "");
    world.command(hosts[4], event);
    world.run_for(Duration::from_millis(450));
    world.net.links.heal();

    let healed = world.now();
    assert!(!has_tags(&world, isolated, hosts[3], "2"), "it was not deaf");
    let knows = |world: &World| {
        let heard = world
            .host(isolated)
            .events
            .iter()
            .any(|(_, event)| matches!(**event, Event::User { .. }));
        heard && has_tags(world, isolated, hosts[3], "2")
    };
    assert!(world.run_until(secs(200), knows), "never");
    world.now().since(healed)
}

#[test]
fn missed_updates_are_repaired_after_two_probes() {
    let [with, plain] = [lan(), without_repair()].map(|profile| {
        (1..=6)
            .map(|seed| catch_up_time(profile.clone(), seed))
            .collect::<Vec<_>>()
    });
    println!("{with:?}, without digests {plain:?}");
    assert!(with.iter().all(|after| *after <= secs(4)), "{with:?}");
    let [sum, plain_sum] = [&with, &plain].map(|delays| delays.iter().sum::<Duration>());
    assert!(sum * 4 < plain_sum, "{with:?}, without digests {plain:?}");
}

#[test]
#[ignore = "slow"]
fn an_idle_cluster_makes_fewer_push_pulls_but_never_stops() {
    let mut bytes = Vec::new();
    // A push/pull by range digests takes two streams.
    for (profile, streams) in [(lan(), 240..=360), (without_repair(), 600..=620)] {
        let (mut world, hosts) = idle_cluster(profile, 60, 4);
        let sum = |world: &World| -> u64 {
            let counters = hosts.iter().map(|&host| world.host(host).counters());
            counters.map(|of| of.bytes_sent + of.stream_bytes_sent).sum()
        };
        let before = (dialled(&world, &hosts), sum(&world));
        world.run_for(secs(600));
        let dialled = dialled(&world, &hosts) - before.0;
        assert!(streams.contains(&dialled), "{dialled} streams");
        bytes.push(sum(&world) - before.1);
    }

    assert!(bytes[0] < bytes[1], "{bytes:?} bytes");
}

/// The number of streams that all nodes open during `per_second` tag changes a second.
fn dialled_in_a_storm(profile: Profile, nodes: usize, per_second: u32) -> u64 {
    let (mut world, hosts) = idle_cluster(profile, nodes, 6);
    let before = dialled(&world, &hosts);
    for number in 0..30 * per_second {
        world.command(hosts[number as usize * 7 % nodes], tags(number.to_string()));
        world.run_for(secs(1) / per_second);
    }
    world.run_for(secs(10));

    let last = (30 * per_second - 1) as usize;
    let source = hosts[last * 7 % nodes];
    assert!(
        hosts
            .iter()
            .all(|&host| has_tags(&world, host, source, &last.to_string()))
    );
    dialled(&world, &hosts) - before
}

#[test]
#[ignore = "slow"]
fn frequent_updates_cause_few_extra_push_pulls() {
    for per_second in [1, 10] {
        let [with, plain] =
            [lan(), without_repair()].map(|profile| dialled_in_a_storm(profile, 100, per_second));
        println!("{per_second} changes a second: {with} streams, without digests {plain}");
        assert!(
            with <= plain * 3 / 2 + 20,
            "{per_second} changes a second: {with} streams, without digests {plain}"
        );
    }
}

/// Whether forty nodes that start together, and join through the first ten, all see each other within three
/// seconds.
fn forms_at_once(profile: &Profile, seed: u64) -> bool {
    let mut config = WorldConfig::new(seed);
    config.profile = profile.clone();
    config.link = Link::lan();
    config.compress = false;
    let mut world = World::new(config);
    let mut hosts: Vec<HostId> = Vec::new();
    for number in 0..40_usize {
        let host = world.add(&format!("n{number}"));
        if let Some(last) = number.checked_sub(1) {
            world.join_without_replay(host, hosts[last % number.min(10)]);
        }
        hosts.push(host);
        world.run_for(Duration::from_millis(if number < 10 { 100 } else { 3 }));
    }
    world.run_until(secs(3), |world| world.all_alive(&hosts))
}

#[test]
#[ignore = "slow"]
fn nodes_that_start_together_and_join_several_seeds_converge_in_seconds() {
    let paced = Profile {
        eager_share: 0,
        gossip_ring: 0,
        ..without_repair()
    };
    let [all, plain] = [lan(), paced].map(|profile| {
        let formed = (1..=10).filter(|&seed| forms_at_once(&profile, seed));
        formed.count()
    });

    println!("{all} of 10, as Serf {plain}");
    assert_eq!(all, 10);
    assert!(plain < 10, "this shows nothing");
}

#[test]
fn among_serf_peers_push_pulls_come_as_often_as_with_serf() {
    let mut config = WorldConfig::new(3);
    config.link = Link::lan();
    config.compress = false;
    let mut world = World::new(config);
    let hosts: Vec<_> = (0..20)
        .map(|i| {
            let profile = if i % 2 == 0 { without_repair() } else { lan() };
            world.add_with(&format!("n{i}"), |config| config.profile = profile)
        })
        .collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    world.run_for(secs(60));

    let before = dialled(&world, &hosts);
    world.run_for(secs(300));
    // Each host starts ten push/pulls, and those of Fyrd begin with an offer of range digests.
    let streams = dialled(&world, &hosts) - before;
    assert!((285..=320).contains(&streams), "{streams} streams");
    assert!(world.all_see(&hosts, hosts[0], MemberStatus::Alive));
}

/// The time until all detect a killed process, under so much loss that gossip misses some members.
fn detection_time_under_loss(seed: u64) -> Duration {
    let wan = Profile::builtin("wan").expect("a profile that is compiled in");
    let (mut world, mut hosts) = idle_cluster(wan, 200, seed);
    world.net.links.change_all(|link| link.loss = 0.4);

    let victim = hosts.remove(7);
    let at = world.now();
    world.crash(victim);
    let known = |world: &World| world.all_see(&hosts, victim, MemberStatus::Failed);
    world.run_until(secs(120), known);
    world.now().since(at)
}

#[test]
#[ignore = "slow"]
fn a_node_that_missed_a_failure_detects_it_by_a_refused_connection() {
    let times: Vec<Duration> = (1..=12).map(detection_time_under_loss).collect();
    println!("{times:?}");
    // Without the refused connection, the suspicion would last more than a minute. At this loss rate, a few
    // worlds in a hundred need over half of that.
    assert!(times.iter().all(|time| *time < secs(60)), "{times:?}");
    assert!(
        times.iter().any(|time| *time > secs(9)),
        "nobody missed it: {times:?}"
    );
}
