//! Failure detection within a site uses `lan` timing, while the cluster uses the `wan` profile.

use std::time::Duration;

use fyrd_core::node::SiteSettings;
use fyrd_core::serf::MemberStatus;
use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Map;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{secs, user_event};

fn profile(name: &str) -> Profile {
    Profile::builtin(name).expect("a profile that is compiled in")
}

/// Three sites on three continents with `size` hosts each. `pace` names the profile used within a site.
fn three_sites(seed: u64, size: usize, pace: &str) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile = profile("wan");
    config.site = Some(SiteSettings::new("dc", profile(pace).pace()));
    let mut world = World::new(config);
    world.net.links.set_map(Map::three_regions());
    let hosts = world.preformed(3 * size);
    world.run_for(secs(60));
    (world, hosts)
}

/// The hosts of a site: 0, 1 or 2.
fn of_site(hosts: &[HostId], site: usize) -> Vec<HostId> {
    hosts.iter().copied().skip(site).step_by(3).collect()
}

/// Cuts a host's power, and returns the time until all others list it as failed.
fn time_to_detect(world: &mut World, hosts: &[HostId], dead: HostId) -> Duration {
    let live: Vec<HostId> = hosts.iter().copied().filter(|&host| host != dead).collect();
    let begin = world.now();
    world.vanish(dead);
    let known = world.run_until(secs(200), |world| {
        world.all_see(&live, dead, MemberStatus::Failed)
    });
    assert!(known, "some members miss the failure");
    assert_eq!(world.failures(&live, &live), [], "all others are alive");
    world.now().since(begin)
}

/// The sorted times until all members detect a power failure, one for each seed.
fn detection_times(size: usize, pace: &str, seeds: u64) -> Vec<Duration> {
    let mut times: Vec<Duration> = (1..=seeds)
        .map(|seed| {
            let (mut world, hosts) = three_sites(seed, size, pace);
            time_to_detect(&mut world, &hosts, hosts[4])
        })
        .collect();
    times.sort_unstable();
    println!("sites of {size}, {pace}: {times:?}");
    times
}

#[test]
#[ignore = "slow"]
fn a_power_failure_is_detected_everywhere_in_about_ten_seconds() {
    for (size, seeds) in [(3, 20), (10, 10), (50, 2)] {
        let found = detection_times(size, "lan", seeds);
        assert!(found[found.len() / 2] <= secs(10), "sites of {size}: {found:?}");
        assert!(found[found.len() - 1] <= secs(14), "sites of {size}: {found:?}");
        let without = detection_times(size, "wan", 2);
        assert!(without[0] > secs(30), "sites of {size}: {without:?}");
    }
}

#[test]
#[ignore = "slow"]
fn partitioning_a_site_for_30_s_causes_no_false_failure() {
    for seed in 1..=5 {
        let (mut world, hosts) = three_sites(seed, 6, "lan");
        let site = of_site(&hosts, 0);
        let others: Vec<HostId> = hosts
            .iter()
            .copied()
            .filter(|host| !site.contains(host))
            .collect();

        world.net.links.partition(&site, &others);
        world.run_for(secs(30));
        world.net.links.heal();
        world.run_for(secs(120));
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

#[test]
fn a_lan_outage_in_a_site_causes_no_false_failure_while_other_sites_reach_its_hosts() {
    for seed in 1..=5 {
        let (mut world, hosts) = three_sites(seed, 6, "lan");
        let site = of_site(&hosts, 2);
        for (number, &host) in site.iter().enumerate() {
            for &other in &site[..number] {
                world.net.links.cut(host, other);
            }
        }
        world.run_for(secs(60));
        world.net.links.heal();
        world.run_for(secs(60));
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }
}

/// Nearly all members are in one site, so a random choice would rarely pick an outside member for an indirect ping.
#[test]
#[ignore = "slow"]
fn a_large_site_whose_inner_network_breaks_accuses_few_hosts() {
    let mut accusations = 0;
    for seed in 1..=5 {
        let mut config = WorldConfig::new(seed);
        config.profile = profile("wan");
        let mut world = World::new(config);
        let hosts = world.preformed(32);
        let (site, outside) = hosts.split_at(30);
        for &host in &hosts {
            let name = if outside.contains(&host) { "west" } else { "east" };
            let host_mut = world.host_mut(host);
            host_mut.site = Some(SiteSettings::new("dc", profile("lan").pace()));
            host_mut.config.tags.insert("dc".to_owned(), name.to_owned());
            world.crash(host);
            world.start(host);
        }
        for &host in &hosts {
            world.join_without_replay(host, hosts[31]);
        }
        world.run_for(secs(60));
        assert!(world.all_alive(&hosts));

        let before: u32 = site.iter().map(|&host| world.node(host).incarnation()).sum();
        for (number, &host) in site.iter().enumerate() {
            for &other in &site[..number] {
                world.net.links.cut(host, other);
            }
        }
        world.run_for(secs(20));

        let after: u32 = site.iter().map(|&host| world.node(host).incarnation()).sum();
        println!("seed {seed}: {} refutations", after - before);
        accusations += after - before;
        assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}");
    }

    assert!(accusations < 10, "{accusations}");
}

/// Freezes a host for `pause`. Returns true if any member declared it failed. Asserts that it recovers and declares no
/// peer failed.
fn is_failed_after(world: &mut World, hosts: &[HostId], host: HostId, pause: Duration) -> bool {
    world.freeze(host);
    world.run_for(pause);
    world.thaw(host);
    world.run_for(secs(30));
    assert!(world.all_alive(hosts), "it is back");
    assert_eq!(world.failures(&[host], hosts), [], "it has judged nobody");
    !world.failures(hosts, &[host]).is_empty()
}

#[test]
#[ignore = "slow"]
fn a_paused_host_is_declared_failed_with_its_sites_timing() {
    for seed in 1..=5 {
        for (size, pace, pause, fails) in [
            (10, "lan", 4, false),
            (10, "lan", 20, true),
            (10, "wan", 20, false),
            (2, "lan", 20, false),
            (1, "lan", 20, false),
        ] {
            let (mut world, hosts) = three_sites(seed, size, pace);
            let failed = is_failed_after(&mut world, &hosts, hosts[1], secs(pause));
            assert_eq!(failed, fails, "seed {seed}: {size} {pace} {pause}");
        }
    }
}

#[test]
fn a_host_with_a_wrong_site_tag_gets_the_clusters_timing() {
    for seed in 1..=5 {
        let (mut world, hosts) = three_sites(seed, 6, "lan");
        let mistagged = hosts[3];
        world
            .host_mut(mistagged)
            .config
            .tags
            .insert("dc".to_owned(), "site-1".to_owned());
        world.crash(mistagged);
        world.run_for(secs(1));
        world.start(mistagged);
        world.join_without_replay(mistagged, hosts[0]);
        world.run_for(secs(120));
        let failed = is_failed_after(&mut world, &hosts, mistagged, secs(20));
        assert!(!failed, "seed {seed}");
    }
}

/// Half of each site's members run without `-site-tag`.
#[test]
fn members_without_site_settings_get_all_events_and_fast_failure_reports() {
    for seed in 1..=5 {
        let (mut world, hosts) = three_sites(seed, 6, "lan");
        for &host in &hosts[..9] {
            world.host_mut(host).site = None;
            world.crash(host);
            world.start(host);
            world.join_without_replay(host, hosts[17]);
        }
        world.run_for(secs(60));

        for number in 0..12 {
            let event = user_event(&format!("e{number}"), "");
            world.ask(hosts[number], event);
            world.run_for(secs(1));
            let heard = hosts.iter().map(|&host| world.host(host).user_events().len());
            assert_eq!(heard.min(), Some(number + 1), "seed {seed}: an event is missing");
        }

        let took = time_to_detect(&mut world, &hosts, hosts[10]);
        println!("seed {seed}: {took:?}");
        assert!(took <= secs(14), "seed {seed}: {took:?}");
    }
}

/// Each host restarts with a new `-site-tag`, while the others still use the old one.
#[test]
fn the_site_tag_can_change_in_a_rolling_restart() {
    for seed in 1..=3 {
        let (mut world, hosts) = three_sites(seed, 6, "lan");
        for (number, &host) in hosts.iter().enumerate() {
            let host_mut = world.host_mut(host);
            let site = host_mut.config.tags["dc"].clone();
            host_mut.config.tags.insert("zone".to_owned(), site);
            host_mut.site = Some(SiteSettings::new("zone", profile("lan").pace()));
            world.crash(host);
            world.start(host);
            world.join_without_replay(host, hosts[(number + 1) % hosts.len()]);
            world.run_for(secs(10));
            assert_eq!(world.failures(&hosts, &hosts), [], "seed {seed}: host {number}");
        }

        let took = time_to_detect(&mut world, &hosts, hosts[4]);
        assert!(took <= secs(14), "seed {seed}: {took:?}");
    }
}
