//! A returning host catches up, and passes its stored events to its own cluster, whose reinstalled hosts skip them
//! (docs/internals/user-events.md#which-events-a-host-handles).

use fyrd_core::serf::{Answer, Command, MemberEventKind, MemberStatus, NodeConfig, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::InstallId;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, OldSnapshot, World, WorldConfig};

use crate::support::{delivered_names, key, millis, secs, user_event};

/// Runs a scenario in a few encrypted worlds. A failure prints the seed.
fn in_each_world(scenario: impl Fn(&mut World)) {
    for seed in 71..74 {
        println!("seed {seed}");
        scenario(&mut encrypted_world(seed));
    }
}

fn encrypted_world(seed: u64) -> World {
    World::new(WorldConfig {
        key: Some(key(1)),
        ..WorldConfig::new(seed)
    })
}

/// Adds a host with a snapshot.
fn add(world: &mut World, name: &str) -> HostId {
    world.add_with(name, |config| config.records = true)
}

/// Adds hosts with snapshots, and joins them to the first one.
fn cluster<const N: usize>(world: &mut World, names: [&str; N]) -> [HostId; N] {
    let hosts = names.map(|name| add(world, name));
    join_all(world, &hosts);
    hosts
}

fn join_all(world: &mut World, hosts: &[HostId]) {
    for &host in &hosts[1..] {
        join(world, host, hosts[0]);
    }
}

fn join(world: &mut World, host: HostId, seed: HostId) {
    world.join_without_replay(host, seed);
    world.run_for(secs(3));
}

fn start_and_join(world: &mut World, host: HostId, seed: HostId) {
    world.start(host);
    join(world, host, seed);
}

fn send(world: &mut World, from: HostId, name: &str) {
    assert_eq!(world.ask(from, user_event(name, "")), Answer::Done);
    world.run_for(secs(3));
}

/// `fyrd leave`: the next start does not rejoin by itself.
fn leave(world: &mut World, host: HostId) {
    assert_eq!(world.ask(host, Command::Leave), Answer::Done);
    world.run_for(secs(5));
    world.stop(host);
}

fn crash_all(world: &mut World, hosts: &[HostId]) {
    for &host in hosts {
        world.crash(host);
    }
}

/// Gives a host that is down a new disk, and starts it. The events that it has delivered so far no longer count.
fn reinstall(world: &mut World, host: HostId) {
    world.replace_disk(host);
    world.take_events(host);
    world.start(host);
}

/// Reinstalls hosts that are down, and joins them to each other.
fn rebuild(world: &mut World, hosts: &[HostId]) {
    for &host in hosts {
        reinstall(world, host);
    }
    join_all(world, hosts);
}

/// The laptop loses its network, sends the event `offline`, and is switched off. Its peers declare it failed.
fn send_offline_and_power_off(world: &mut World, laptop: HostId, peers: &[HostId]) {
    world.net.links.partition(&[laptop], peers);
    send(world, laptop, "offline");
    world.vanish(laptop);
    world.net.links.heal();
    assert!(world.run_until(secs(120), |world| world.all_see(
        peers,
        laptop,
        MemberStatus::Failed
    )));
}

/// Lets the cluster converge, and asserts that each of these hosts has delivered exactly these events, in order.
#[track_caller]
fn assert_delivered(world: &mut World, hosts: &[HostId], expected: &[&str]) {
    world.run_for(secs(90));
    for &host in hosts {
        assert_eq!(
            delivered_names(world, host),
            expected,
            "{}",
            world.host(host).name()
        );
    }
}

fn behave_as_serf(config: &mut NodeConfig) {
    config.profile = Profile::parse("serf", "base = 'lan'\nas_serf = true").unwrap();
}

#[test]
fn reinstalled_hosts_run_no_old_events_of_a_host_that_was_off() {
    type Stop = fn(&mut World, HostId);
    // A host that stops last lists its peers as left, at incarnations that the new hosts have not reached.
    let stops: [(Stop, bool); 4] = [
        (World::crash, false),
        (World::crash, true),
        (leave, false),
        (leave, true),
    ];

    for (stop, stops_last) in stops {
        in_each_world(|world| {
            let [old, a, b] = cluster(world, ["old", "a", "b"]);
            send(world, a, "deploy");
            send(world, a, "reboot");
            for host in if stops_last { [a, b, old] } else { [old, a, b] } {
                stop(world, host);
                world.run_for(secs(20));
            }

            rebuild(world, &[a, b]);
            start_and_join(world, old, a);
            assert_delivered(world, &[a, b], &[]);

            world.crash(old);
            world.run_for(secs(60));
            start_and_join(world, old, b);
            send(world, old, "new");
            assert_delivered(world, &[a, b], &["new"]);
            assert_delivered(world, &[old], &["deploy", "reboot", "new"]);
        });
    }
}

/// From 12 members on, push/pulls carry only the ranges that differ.
#[test]
fn a_large_rebuilt_cluster_runs_no_old_events() {
    let world = &mut encrypted_world(71);
    let hosts: Vec<HostId> = (0..14).map(|number| add(world, &format!("n{number}"))).collect();
    join_all(world, &hosts);
    send(world, hosts[0], "reboot");
    crash_all(world, &hosts);

    rebuild(world, &hosts[1..]);
    world.start(hosts[0]);
    assert_delivered(world, &hosts[1..], &[]);
    assert!(world.all_alive(&hosts));
}

#[test]
fn the_same_first_events_do_not_make_a_rebuilt_cluster_the_old_one() {
    in_each_world(|world| {
        let [old, a, b] = cluster(world, ["old", "a", "b"]);
        send(world, a, "provision");
        send(world, a, "reboot");
        crash_all(world, &[old, a, b]);

        rebuild(world, &[a, b]);
        send(world, a, "provision");
        world.start(old);
        assert_delivered(world, &[a, b], &["provision"]);
    });
}

#[test]
fn a_host_catches_up_with_reinstalled_hosts_which_skip_its_old_events() {
    in_each_world(|world| {
        let [old, a, b] = cluster(world, ["old", "a", "b"]);
        send(world, a, "reboot");
        crash_all(world, &[old, a, b]);

        rebuild(world, &[a, b]);
        send(world, a, "v1");
        send(world, a, "v2");
        start_and_join(world, old, a);
        assert_delivered(world, &[a, b], &["v1", "v2"]);
        assert_delivered(world, &[old], &["reboot", "v1", "v2"]);
    });
}

#[test]
fn no_event_is_lost_if_all_restart_and_the_seed_is_serf_or_has_no_snapshot_or_a_new_disk() {
    let seeds: [fn(&mut NodeConfig); 3] = [behave_as_serf, |_| {}, |config| config.records = true];
    for configure_seed in seeds {
        in_each_world(|world| {
            let seed = world.add_with("seed", configure_seed);
            let [a, b] = ["a", "b"].map(|name| add(world, name));
            join_all(world, &[seed, a, b]);
            world.crash(b);
            send(world, a, "missed");
            crash_all(world, &[seed, a]);

            reinstall(world, seed);
            start_and_join(world, a, seed);
            world.run_for(secs(60));
            start_and_join(world, b, seed);
            assert_delivered(world, &[a, b], &["missed"]);
        });
    }
}

#[test]
fn no_event_is_lost_if_all_restart_and_two_new_hosts_start_first() {
    in_each_world(|world| {
        let old @ [a, b, c] = cluster(world, ["a", "b", "c"]);
        send(world, a, "v1");
        crash_all(world, &[b, c]);
        send(world, a, "missed");
        world.crash(a);

        let [seed, _] = cluster(world, ["new1", "new2"]);
        world.net.links.partition(&[a], &[b, c]);
        for host in old {
            start_and_join(world, host, seed);
        }
        world.net.links.heal();
        assert_delivered(world, &old, &["v1", "missed"]);
    });
}

#[test]
fn no_event_is_lost_if_both_hosts_restart_and_two_new_hosts_start_first() {
    in_each_world(|world| {
        let old @ [a, b] = cluster(world, ["a", "b"]);
        send(world, a, "v1");
        world.crash(b);
        send(world, a, "missed");
        world.crash(a);

        let [seed, _] = cluster(world, ["new1", "new2"]);
        for host in old {
            start_and_join(world, host, seed);
        }
        assert_delivered(world, &old, &["v1", "missed"]);
    });
}

#[test]
fn no_event_is_lost_if_all_restart_and_two_reinstalled_hosts_start_first() {
    in_each_world(|world| {
        let [a, b, c, d] = cluster(world, ["a", "b", "c", "d"]);
        world.crash(b);
        send(world, a, "missed");
        crash_all(world, &[a, c, d]);

        rebuild(world, &[c, d]);
        start_and_join(world, a, c);
        start_and_join(world, b, d);
        assert_delivered(world, &[a, b], &["missed"]);
    });
}

#[test]
fn hosts_that_move_bring_no_old_events_into_a_cluster_that_has_its_own() {
    // A new member has skipped the events of production, so only its clock shows that there were any.
    for has_new_seed in [false, true] {
        let world = &mut encrypted_world(71);
        let staging @ [first, _] = cluster(world, ["s1", "s2"]);
        let production = cluster(world, ["p1", "p2", "p3"]);
        let mut seed = production[0];
        send(world, first, "seed-db");
        send(world, first, "reset-db");
        let deploys = &["v1", "v2", "v3"][..if has_new_seed { 3 } else { 1 }];
        for name in deploys {
            send(world, seed, name);
        }
        if has_new_seed {
            seed = add(world, "p4");
            join(world, seed, production[0]);
        }
        crash_all(world, &staging);

        for host in staging {
            start_and_join(world, host, seed);
        }
        assert_delivered(world, &production, deploys);
    }
}

#[test]
fn hosts_that_leave_and_move_together_run_no_earlier_events_of_their_new_cluster() {
    for staging_events in [&[][..], &["seed-db"]] {
        let world = &mut encrypted_world(72);
        let staging = cluster(world, ["s1", "s2"]);
        let production = cluster(world, ["p1", "p2", "p3"]);
        for name in staging_events {
            send(world, staging[0], name);
        }
        send(world, production[0], "v1");
        let seed = add(world, "p4");
        join(world, seed, production[0]);
        send(world, seed, "v2");
        send(world, seed, "reboot");

        for host in staging {
            leave(world, host);
        }
        for host in staging {
            start_and_join(world, host, seed);
        }
        assert_delivered(world, &staging, staging_events);
        assert_delivered(world, &production, &["v1", "v2", "reboot"]);
    }
}

#[test]
fn an_event_sent_offline_arrives_through_a_member_that_joined_meanwhile() {
    in_each_world(|world| {
        let [server, laptop] = cluster(world, ["server", "laptop"]);
        send_offline_and_power_off(world, laptop, &[server]);
        let newcomer = add(world, "newcomer");
        join(world, newcomer, server);

        world.net.links.partition(&[laptop], &[server]);
        start_and_join(world, laptop, newcomer);
        world.net.links.heal();
        assert_delivered(world, &[server, laptop], &["offline"]);
    });
}

/// The only event that the new member has differs from the laptop's at the same Lamport time.
#[test]
fn a_host_that_sent_an_event_offline_catches_up_through_a_member_that_joined_meanwhile() {
    in_each_world(|world| {
        let [server, laptop] = cluster(world, ["server", "laptop"]);
        send(world, server, "v1");
        send(world, server, "v2");
        send_offline_and_power_off(world, laptop, &[server]);
        let newcomer = add(world, "newcomer");
        join(world, newcomer, server);
        send(world, server, "missed");

        world.net.links.partition(&[laptop], &[server]);
        start_and_join(world, laptop, newcomer);
        world.net.links.heal();
        world.run_for(secs(300));
        assert_delivered(world, &[laptop], &["v1", "v2", "offline", "missed"]);
        assert_delivered(world, &[server], &["v1", "v2", "missed", "offline"]);
    });
}

#[test]
fn an_event_sent_offline_arrives_after_a_server_reboot_and_temporary_hosts() {
    in_each_world(|world| {
        let [server, laptop] = cluster(world, ["server", "laptop"]);
        send_offline_and_power_off(world, laptop, &[server]);
        world.crash(server);
        world.start(server);
        let [first, second] = cluster(world, ["temporary1", "temporary2"]);
        join(world, server, first);
        leave(world, first);
        world.crash(second);
        world.run_for(secs(120));

        world.start(laptop);
        assert_delivered(world, &[server, laptop], &["offline"]);
    });
}

#[test]
fn no_event_is_lost_if_two_islands_merge_after_restarts() {
    in_each_world(|world| {
        let [a, b, c, d] = cluster(world, ["a", "b", "c", "d"]);
        world.net.links.partition(&[a, b], &[c, d]);
        send(world, a, "east");
        send(world, c, "west");
        world.run_for(secs(120));
        crash_all(world, &[a, b, c, d]);

        // Each island restarts with one new disk.
        for (host, seed) in [(a, b), (c, d)] {
            reinstall(world, seed);
            start_and_join(world, host, seed);
        }
        world.run_for(secs(120));
        world.net.links.heal();
        world.run_for(secs(120));
        assert_delivered(world, &[a], &["east", "west"]);
        assert_delivered(world, &[c], &["west", "east"]);
    });
}

#[test]
fn no_event_is_lost_if_an_isolated_site_restarts_beside_new_hosts() {
    in_each_world(|world| {
        let [a, b, c, d] = cluster(world, ["a", "b", "c", "d"]);
        send(world, a, "v1");
        world.net.links.partition(&[a, b], &[c, d]);
        send(world, c, "site");
        world.run_for(secs(120));
        crash_all(world, &[c, d]);

        let [new1, new2] = cluster(world, ["new1", "new2"]);
        world.net.links.partition(&[a, b], &[new1, new2]);
        start_and_join(world, c, new1);
        start_and_join(world, d, new2);
        send(world, a, "main");
        world.net.links.heal();
        world.run_for(secs(120));
        assert_delivered(world, &[a, b], &["v1", "main", "site"]);
        assert_delivered(world, &[c, d], &["v1", "site", "main"]);
    });
}

#[test]
fn no_event_is_lost_if_a_host_boots_in_1970() {
    in_each_world(|world| {
        let hosts @ [a, b, no_clock] = ["a", "b", "no-clock"].map(|name| add(world, name));
        for host in hosts {
            world.jump_clock(host, secs(57 * 365 * 86_400));
        }
        join_all(world, &hosts);
        send_offline_and_power_off(world, no_clock, &[a, b]);
        send(world, a, "missed");

        world.reset_clock(no_clock);
        world.start(no_clock);
        assert_delivered(world, &[a, b], &["missed", "offline"]);
        assert_delivered(world, &[no_clock], &["offline", "missed"]);
    });
}

#[test]
fn a_rolling_upgrade_loses_no_event_and_causes_no_member_update() {
    in_each_world(|world| {
        let hosts @ [a, b, laptop] = ["a", "b", "laptop"].map(|name| add(world, name));
        for host in hosts {
            world.crash(host);
            world.start_with(host, |config| config.install_id = None);
        }
        join_all(world, &hosts);
        send_offline_and_power_off(world, laptop, &[a, b]);

        for (host, peer, event) in [(a, b, "v1"), (b, a, "v2")] {
            world.crash(host);
            assert_eq!(world.ask(peer, user_event(event, "")), Answer::Done);
            world.start(host);
            world.run_for(secs(10));
            let name = world.host(host).name();
            assert_eq!(world.host(peer).member_events(MemberEventKind::Update, name), []);
        }
        world.start(laptop);
        assert_delivered(world, &[a, b], &["v1", "v2", "offline"]);
        assert_delivered(world, &[laptop], &["offline", "v1", "v2"]);
    });
}

#[test]
fn a_new_install_id_with_new_tags_is_a_member_update() {
    let world = &mut encrypted_world(71);
    let [a, b] = cluster(world, ["a", "b"]);
    world.crash(b);
    world.host_mut(b).config.tags = Tags::from([("role".to_owned(), "db".to_owned())]);
    reinstall(world, b);
    join(world, b, a);
    assert_eq!(world.host(a).member_events(MemberEventKind::Update, "b").len(), 1);
}

/// Fyrd 0.2.0 needs the ID to catch up.
#[test]
fn the_install_id_is_still_announced_after_a_change_of_tags() {
    let world = &mut encrypted_world(71);
    let [a, b] = cluster(world, ["a", "b"]);
    for len in [505, 1] {
        let tags = Tags::from([("k".to_owned(), "v".repeat(len))]);
        assert_eq!(world.ask(a, Command::SetTags(tags)), Answer::Done, "{len}");
    }
    world.run_for(secs(10));
    world.crash(b);
    world.start_with(b, |config| {
        let stored = InstallId::of(&config.memory.members[0].facts.meta);
        assert!(stored.is_some());
    });
}

#[test]
fn a_host_that_is_joined_again_after_a_leave_catches_up_although_no_member_remembers_it() {
    in_each_world(|world| {
        let [a, b, retired] = cluster(world, ["a", "b", "retired"]);
        leave(world, retired);
        crash_all(world, &[a, b]);
        for host in [a, b] {
            world.start_with(host, |config| {
                config
                    .memory
                    .members
                    .retain(|member| &*member.facts.name != "retired");
            });
        }
        world.run_for(secs(10));
        send(world, a, "v1");

        start_and_join(world, retired, a);
        send(world, b, "v2");
        assert_delivered(world, &[retired], &["v1", "v2"]);
    });
}

#[test]
fn a_host_that_has_left_catches_up_with_a_cluster_that_was_rebuilt_with_its_key() {
    in_each_world(|world| {
        let [retired, a, b] = cluster(world, ["retired", "a", "b"]);
        send(world, a, "reboot");
        leave(world, retired);
        crash_all(world, &[a, b]);
        rebuild(world, &[a, b]);
        send(world, a, "v1");

        start_and_join(world, retired, a);
        assert_delivered(world, &[retired], &["reboot", "v1"]);
        assert_delivered(world, &[a, b], &["v1"]);
    });
}

/// The event has Lamport time 1, which the member's snapshot no longer covers.
#[test]
fn the_boot_event_of_a_reinstalled_seed_reaches_a_member_with_a_long_history() {
    let world = &mut encrypted_world(71);
    let [seed, member] = cluster(world, ["seed", "member"]);
    for _ in 0..600 {
        world.ask(seed, user_event("old", ""));
    }
    world.run_for(secs(200));
    crash_all(world, &[seed, member]);
    world.run_for(secs(10));

    reinstall(world, seed);
    send(world, seed, "boot");
    world.take_events(member);
    world.start(member);
    assert_delivered(world, &[member], &["boot"]);

    world.crash(member);
    world.start(member);
    assert_delivered(world, &[member], &["boot"]);
}

/// The sender has its time from a reply that was under way for 400 ms.
#[test]
fn a_new_host_handles_the_event_of_a_sender_whose_time_lags_behind() {
    let world = &mut encrypted_world(71);
    let [seed, sender, new] = ["seed", "sender", "new"].map(|name| add(world, name));
    world.run_for(secs(10));
    world.net.links.set_usual(Link::steady(millis(400)));
    let join = world.join_without_replay(sender, seed);
    assert!(world.run_until(secs(10), |world| world.host(sender).answers.contains_key(&join)));

    world.net.links.set_usual(Link::steady(millis(1)));
    world.join_without_replay(new, seed);
    world.run_for(millis(50));
    send(world, sender, "deploy");
    assert_delivered(world, &[new], &["deploy"]);
}

/// The first peer has not seen the event, and its stamp is within the allowance for senders whose time lags.
#[test]
fn a_host_does_not_repeat_an_event_that_it_handled_as_serf_just_before_its_upgrade() {
    in_each_world(|world| {
        let [first_peer, sender, upgraded] = cluster(world, ["first-peer", "sender", "upgraded"]);
        world.net.links.partition(&[first_peer], &[sender, upgraded]);
        assert_eq!(world.ask(sender, user_event("handled", "")), Answer::Done);
        world.run_for(millis(400));
        assert_eq!(delivered_names(world, upgraded), ["handled"]);

        world.crash(upgraded);
        world.convert_snapshot(upgraded, OldSnapshot::Serf);
        world.net.links.heal();
        world.net.links.partition(&[sender], &[first_peer, upgraded]);
        assert_eq!(world.ask(sender, user_event("missed", "")), Answer::Done);
        world.run_for(millis(100));

        world.start(upgraded);
        world.run_for(secs(3));
        world.net.links.heal();
        assert_delivered(world, &[first_peer, upgraded], &["handled", "missed"]);
    });
}
