//! A new host does not download the events that it skips, and misses none that it is owed.

use fyrd_core::serf::MemberStatus;

use super::*;

const OLD_EVENTS: usize = 200;

fn cluster_with_events(seed: u64) -> (World, Vec<HostId>) {
    let (mut world, hosts) = cluster(seed, 3, 0);
    send_large_events(&mut world, hosts[0], 0..OLD_EVENTS);
    world.run_for(secs(30));
    (world, hosts)
}

/// With the short round trip, the first seed accepts the offer before the others are asked.
#[test]
fn a_new_host_downloads_no_old_events_in_its_join_or_later() {
    for round_trip in [millis(50), secs(3)] {
        let (mut world, hosts) = cluster_with_events(1);
        let far = add_host(&mut world, 7946);
        set_round_trip(&mut world, far, round_trip);
        world.tap();
        world.start(far);
        retry_join(&mut world, far, &hosts);
        world.run_for(secs(180));

        assert!(world.all_alive(&[hosts[0], far]));
        let bytes: usize = streams_to(&mut world, far)
            .iter()
            .map(|packet| packet.bytes.len())
            .sum();
        assert!(bytes < 15_000, "{round_trip:?}: {bytes} bytes");
    }
}

#[test]
fn a_new_host_handles_each_event_from_its_join_on_once() {
    for round_trip in [10, 600, 3000] {
        let (mut world, hosts) = cluster_with_events(round_trip);
        let far = add_host(&mut world, 7946);
        set_round_trip(&mut world, far, millis(round_trip));
        world.start(far);
        retry_join(&mut world, far, &hosts);

        let mut owed = Vec::new();
        for number in 0..100 {
            if world.all_alive(&[hosts[1], far]) {
                owed.push(number.to_string());
            }
            send_event(&mut world, hosts[1], &number.to_string(), Vec::new());
            world.run_for(millis(300));
        }
        world.run_for(secs(10));

        let handled = delivered_names(&world, far);
        assert!(!owed.is_empty() && handled.ends_with(&owed), "{handled:?}");
        assert!(
            delivered_names(&world, hosts[1])[OLD_EVENTS..].ends_with(&handled),
            "{handled:?}"
        );
    }
}

#[test]
fn a_replay_and_a_restart_get_their_events_in_the_join() {
    let (mut world, hosts) = cluster_with_events(1);
    let far = add_host(&mut world, 7946);
    world.start_with(far, |config| config.replay = true);
    retry_join(&mut world, far, &hosts);
    world.run_for(millis(400));
    assert_eq!(delivered_names(&world, far).len(), OLD_EVENTS);

    world.run_for(secs(30));
    world.crash(far);
    world.take_events(far);
    send_event(&mut world, hosts[0], "missed", Vec::new());
    world.run_for(secs(30));
    world.start(far);
    world.run_for(millis(400));
    assert_eq!(delivered_names(&world, far), ["missed"]);
}

/// Starts a host whose seeds are 20, 110 and 290 ms away.
fn join_distant_seeds(world: &mut World, host: HostId, seeds: &[HostId]) {
    for (&seed, round_trip) in seeds.iter().zip([20, 110, 290]) {
        world
            .net
            .links
            .set(host, seed, Link::steady(millis(round_trip) / 2));
    }
    world.start(host);
    retry_join(world, host, seeds);
}

/// Acts as a script that polls `seed`, and sends `deploy` shortly after it lists the host. The event's gossip
/// misses that host, as it can while few members know it.
fn deploy_once_listed(world: &mut World, seed: HostId, host: HostId) {
    assert!(world.run_until(secs(5), |world| world.all_see(&[seed], host, MemberStatus::Alive)));
    // The request to the most distant seed takes one and a half round trips.
    world.run_for(millis(450));
    world.net.links.block_udp(host, true);
    send_event(world, seed, "deploy", Vec::new());
    world.run_for(millis(500));
    world.net.links.block_udp(host, false);
    world.run_for(secs(130));
}

#[test]
fn a_distant_seed_does_not_make_a_new_host_skip_an_event_sent_after_it_was_listed() {
    for polled in 0..3 {
        let (mut world, hosts) = cluster_with_events(1);
        let new = add_host(&mut world, 7946);
        join_distant_seeds(&mut world, new, &hosts);
        deploy_once_listed(&mut world, hosts[polled], new);
        assert_eq!(delivered_names(&world, new), ["deploy"], "seed {polled}");
    }
}

#[test]
fn a_new_host_joins_seeds_that_accept_no_digests() {
    for serf_seeds in [0, 2] {
        let (mut world, mut hosts) = cluster(1, 1, 0);
        for number in 0..serf_seeds {
            let serf = world.add_with(&format!("serf{number}"), |config| {
                config.profile =
                    Profile::parse("serf.toml", "base = 'wan'\nas_serf = true").expect("a profile");
            });
            world.join_without_replay(serf, hosts[0]);
            hosts.push(serf);
        }
        send_large_events(&mut world, hosts[0], 0..OLD_EVENTS);
        world.run_for(secs(180));

        let new = add_host(&mut world, 7946);
        join_distant_seeds(&mut world, new, &hosts);
        deploy_once_listed(&mut world, hosts[0], new);
        assert_eq!(
            delivered_names(&world, new),
            ["deploy"],
            "{serf_seeds} Serf seeds"
        );
        assert!(world.all_see(&hosts, new, MemberStatus::Alive));
    }
}

/// The other seeds still list a reinstalled host, which must not take that for an earlier membership.
#[test]
fn a_new_host_skips_an_old_event_that_its_nearest_seed_has_missed() {
    for (outage, is_reinstalled) in [(10, false), (10, true), (300, false), (300, true)] {
        let (mut world, hosts) = cluster_with_events(1);
        let new = add_host(&mut world, 7946);
        world.host_mut(new).config.records = false;
        if is_reinstalled {
            join_distant_seeds(&mut world, new, &hosts);
            world.run_for(secs(10));
            world.ask(new, Command::Leave);
            world.stop(new);
        }
        world.net.links.partition(&hosts[..1], &hosts[1..]);
        send_event(&mut world, hosts[1], "reboot", Vec::new());
        world.run_for(secs(outage));

        join_distant_seeds(&mut world, new, &hosts);
        world.run_for(secs(10));
        world.net.links.heal();
        send_event(&mut world, hosts[1], "deploy", Vec::new());
        world.run_for(secs(130));
        assert_eq!(
            delivered_names(&world, new),
            ["deploy"],
            "{outage} s, reinstalled: {is_reinstalled}"
        );
    }
}
