//! A node takes and offers only the user events of its own cluster, and none from before its join
//! (docs/internals/user-events.md#which-events-a-host-handles).

use std::assert_matches;

use fyrd_core::serf::{Answer, Command, JoinTarget, MemberStatus, Seeds, Tags};
use fyrd_keys::Key;
use fyrd_sim::{Disk, HostId, World, WorldConfig};

use crate::support::{delivered_names, key, secs, user_event};

const SEEDS: [u64; 4] = [61, 62, 63, 64];

fn send(world: &mut World, from: HostId, name: &str) {
    let event = user_event(name, "");
    assert_eq!(world.ask(from, event), Answer::Done);
}

/// Joins without replaying old events, as `fyrd join` and `-retry-join` do.
fn join(world: &mut World, host: HostId, seeds: &[HostId]) {
    let target = |seed: &HostId| JoinTarget {
        name: None,
        addr: world.host(*seed).addr(),
    };
    let targets: Vec<JoinTarget> = seeds.iter().map(target).collect();
    let contacted = targets.len();
    let ignore_old = true;
    let joined = world.ask(host, Command::Join { targets, ignore_old });
    assert_matches!(joined, Answer::Joined { contacted: all, .. } if all == contacted);
}

/// Adds hosts with snapshots.
fn add_hosts(world: &mut World, names: &[&str]) -> Vec<HostId> {
    let add = |name: &&str| world.add_with(name, |config| config.records = true);
    names.iter().map(add).collect()
}

fn leave(world: &mut World, host: HostId) {
    assert_eq!(world.ask(host, Command::Leave), Answer::Done);
    world.run_for(secs(5));
    world.crash(host);
}

/// A restart with `-rejoin`.
fn start_with_rejoin(world: &mut World, host: HostId) {
    world.start_with(host, |config| config.rejoin_after_leave = true);
}

#[test]
fn a_host_that_joins_a_new_cluster_replays_none_of_its_old_events() {
    for (seed, was_alone, leaves) in SEEDS
        .into_iter()
        .flat_map(|seed| [(seed, true, true), (seed, false, true), (seed, false, false)])
    {
        let mut world = World::new(WorldConfig::new(seed));
        let all = add_hosts(&mut world, &["a", "b", "old", "new"]);
        let [a, b, old, new] = all[..] else { unreachable!() };
        join(&mut world, b, &[a]);
        world.run_for(secs(1));
        if !was_alone {
            join(&mut world, new, &[old]);
            world.run_for(secs(10));
        }
        for name in ["v1", "v2", "v3"] {
            send(&mut world, a, name);
        }
        world.run_for(secs(1));
        if leaves {
            leave(&mut world, new);
        }
        world.crash(new);
        world.crash(old);

        start_with_rejoin(&mut world, new);
        // Depending on the seed, join immediately or after start-up has finished.
        world.run_for(secs(seed % 2 * 10));
        join(&mut world, new, &[a, b]);
        world.run_for(secs(120));
        send(&mut world, b, "v4");
        world.run_for(secs(10));

        let case = format!("seed {seed}, alone: {was_alone}, leaves: {leaves}");
        assert_eq!(delivered_names(&world, new), ["v4"], "{case}");

        // As a member of the new cluster, the host catches up on events missed there, but on no older ones.
        world.crash(new);
        send(&mut world, a, "v5");

        start_with_rejoin(&mut world, new);
        join(&mut world, new, &[a]);
        world.run_for(secs(60));
        assert_eq!(delivered_names(&world, new), ["v4", "v5"], "{case}");
    }
}

/// All members in the host's snapshot have since left or failed. Of the current members, only `c` ever knew them.
#[test]
fn a_node_whose_cluster_has_new_members_gets_the_events_that_it_missed() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let all = add_hosts(&mut world, &["a", "b", "away"]);
        let [a, b, away] = all[..] else { unreachable!() };
        for host in [b, away] {
            join(&mut world, host, &[a]);
        }
        send(&mut world, a, "before");
        world.run_for(secs(10));

        world.crash(away);
        let c = world.add("c");
        join(&mut world, c, &[a]);
        send(&mut world, a, "missed1");
        world.run_for(secs(10));
        leave(&mut world, a);
        world.crash(b);
        let is_over = |world: &World| world.host(c).status_of("b") == Some(MemberStatus::Failed);
        assert!(world.run_until(secs(120), is_over), "seed {seed}");
        world.run_for(secs(600));
        let d = world.add("d");
        join(&mut world, d, &[c]);
        send(&mut world, d, "missed2");
        world.run_for(secs(10));

        world.start(away);
        // The result must not depend on which seed answers first.
        let seeds = if seed % 2 == 0 { [c, d] } else { [d, c] };
        join(&mut world, away, &seeds);
        world.run_for(secs(30));
        assert_eq!(
            delivered_names(&world, away),
            ["before", "missed1", "missed2"],
            "seed {seed}"
        );
    }
}

#[test]
fn a_host_recognises_its_cluster_after_all_addresses_change() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let all = add_hosts(&mut world, &["a", "b"]);
        let [a, b] = all[..] else { unreachable!() };
        join(&mut world, b, &[a]);
        world.run_for(secs(10));
        world.crash(b);
        send(&mut world, a, "missed");
        world.crash(a);

        for host in [a, b] {
            world.move_away(host);
            world.start(host);
        }
        join(&mut world, b, &[a]);
        world.run_for(secs(30));
        assert_eq!(delivered_names(&world, b), ["missed"], "seed {seed}");
    }
}

/// As on the first host with `-join=cluster`: the name resolves only to the host itself, and to the others later.
#[test]
fn a_node_that_was_the_only_seed_gets_no_old_events_when_it_finds_others() {
    for seed in SEEDS {
        let mut world = World::new(WorldConfig::new(seed));
        let all = add_hosts(&mut world, &["a", "b"]);
        let [a, b] = all[..] else { unreachable!() };
        world.name_hosts("cluster", &[b]);
        let joined = vec!["cluster".to_owned()];
        world.seeds(b, Seeds { joined, retry: None });
        send(&mut world, a, "old");
        world.run_for(secs(60));

        world.name_hosts("cluster", &all);
        assert!(world.run_until(secs(120), |world| world.all_alive(&all)));
        send(&mut world, a, "new");
        world.run_for(secs(60));
        assert_eq!(delivered_names(&world, b), ["new"], "seed {seed}");
    }
}

/// A cluster of new hosts with this key.
fn cluster(world: &mut World, names: &[&str], key: &Key) -> Vec<HostId> {
    let all = add_hosts(world, names);
    for &host in &all {
        world.set_key(host, Some(key.clone()));
    }
    for &host in &all[1..] {
        join(world, host, &all[..1]);
    }
    world.run_for(secs(10));
    all
}

fn encrypted_world(seed: u64) -> World {
    World::new(WorldConfig {
        key: Some(key(1)),
        ..WorldConfig::new(seed)
    })
}

fn send_all(world: &mut World, from: HostId, names: &[&str]) {
    for name in names {
        send(world, from, name);
    }
    world.run_for(secs(5));
}

fn assert_delivered(world: &World, hosts: &[HostId], expected: &[&str], case: &str) {
    for &host in hosts {
        assert_eq!(
            delivered_names(world, host),
            expected,
            "{case}: {}",
            world.host(host).name()
        );
    }
}

#[test]
fn hosts_moved_to_another_cluster_neither_import_nor_replay_events() {
    for (seed, production_key, has_events) in [(61, 2, true), (62, 2, false), (63, 1, true), (64, 1, false)] {
        let mut world = encrypted_world(seed);
        let staging = cluster(&mut world, &["s1", "s2", "s3"], &key(1));
        let production = cluster(&mut world, &["p1", "p2", "p3"], &key(production_key));
        let mut expected = if has_events { vec!["v1"] } else { Vec::new() };
        send_all(&mut world, production[0], &expected);
        send_all(&mut world, staging[0], &["reset-db", "seed-db"]);
        for &host in &staging {
            world.crash(host);
        }

        for &moved in &staging[1..] {
            world.take_events(moved);
            world.set_key(moved, Some(key(production_key)));
            world.start(moved);
            join(&mut world, moved, &production[..1]);
            world.run_for(secs(90));
            // Restart again, now with a snapshot from the production cluster.
            world.crash(moved);
            world.start(moved);
            world.run_for(secs(60));
        }
        send(&mut world, production[1], "v2");
        world.run_for(secs(60));
        expected.push("v2");

        let case = format!("seed {seed}");

        assert_delivered(&world, &production, &expected, &case);

        assert_delivered(&world, &staging[1..], &["v2"], &case);
    }
}

#[test]
fn old_events_do_not_cross_between_clusters_with_equal_host_names_but_different_keys() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let staging = cluster(&mut world, &["web1", "web2", "web3"], &key(1));
        let production = cluster(&mut world, &["web1", "web2"], &key(2));
        send_all(&mut world, staging[0], &["v1", "reset-db"]);
        send_all(&mut world, production[0], &["v1", "v2", "v3"]);

        let moved = staging[2];
        world.crash(moved);
        world.take_events(moved);
        world.set_key(moved, Some(key(2)));
        // After this extra start, the next one sees no change of key.
        if seed % 2 == 0 {
            world.start(moved);
            world.run_for(secs(5));
            world.crash(moved);
        }
        world.start(moved);
        join(&mut world, moved, &production);
        world.run_for(secs(120));

        let case = format!("seed {seed}");

        assert_delivered(&world, &production, &["v1", "v2", "v3"], &case);
        if seed % 2 == 1 {
            assert_delivered(&world, &[moved], &[], &case);
        }
    }
}

#[test]
fn a_moved_host_gets_an_event_whose_lamport_time_its_old_cluster_has_used() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let staging = cluster(&mut world, &["s1", "s2"], &key(1));
        let production = cluster(&mut world, &["p1", "p2"], &key(2));
        send_all(&mut world, staging[0], &["reset-db"]);

        let moved = staging[1];
        world.crash(moved);
        world.take_events(moved);
        world.set_key(moved, Some(key(2)));
        world.start(moved);
        join(&mut world, moved, &production[..1]);
        send(&mut world, production[1], "v1");
        world.run_for(secs(60));

        assert_delivered(&world, &[moved, production[0]], &["v1"], &format!("seed {seed}"));
    }
}

#[test]
fn a_cloned_host_sends_no_stored_events_even_to_a_member_named_in_its_snapshot() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let staging = cluster(&mut world, &["a", "clone"], &key(1));
        send_all(&mut world, staging[0], &["reset-db"]);
        for &host in &staging {
            world.crash(host);
        }
        let production = cluster(&mut world, &["a", "b"], &key(1));
        world.start_with(staging[1], |config| {
            config.memory.forget_members();
        });
        join(&mut world, staging[1], &production);
        world.run_for(secs(120));

        assert_delivered(&world, &production, &[], &format!("seed {seed}"));
    }
}

#[test]
fn a_rebuilt_cluster_gets_no_old_events_from_a_host_that_kept_its_snapshot() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let old = cluster(&mut world, &["a", "b", "c"], &key(1));
        send_all(&mut world, old[0], &["reset-db"]);
        for &host in &old {
            world.crash(host);
        }
        let new = cluster(&mut world, &["x", "y"], &key(1));
        world.start(old[0]);
        join(&mut world, old[0], &new);
        world.run_for(secs(120));

        assert_delivered(&world, &new, &[], &format!("seed {seed}"));
    }
}

#[test]
fn missed_events_are_delivered_after_a_full_cluster_restart() {
    // From 12 members on, push/pulls carry only the ranges that differ.
    for (seed, size) in SEEDS.into_iter().zip([2, 3, 5, 14]) {
        let mut world = encrypted_world(seed);
        let names: Vec<String> = (0..size).map(|number| format!("n{number}")).collect();
        let all = cluster(
            &mut world,
            &names.iter().map(String::as_str).collect::<Vec<_>>(),
            &key(1),
        );
        for &host in &all[1..] {
            world.crash(host);
        }
        send_all(&mut world, all[0], &["v1", "v2"]);
        world.crash(all[0]);
        for &host in &all {
            world.start(host);
        }
        world.run_for(secs(60));

        assert_delivered(&world, &all, &["v1", "v2"], &format!("seed {seed}"));
    }
}

/// With its full disk, `b` starts below the incarnation in which it has failed, so at first `a` sees no live member.
#[test]
fn stored_events_are_still_offered_after_meeting_only_a_failed_member() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let all = cluster(&mut world, &["a", "b", "c"], &key(1));
        let [a, b, c] = all[..] else { unreachable!() };

        world.crash(c);
        world.set_disk(b, Disk::Fails);
        for role in ["web", "db"] {
            let tags = Tags::from([("role".to_owned(), role.to_owned())]);
            world.command(b, Command::SetTags(tags));
            world.run_for(secs(5));
        }
        world.crash(b);
        assert!(world.run_until(secs(30), |world| world.all_see(&[a], b, MemberStatus::Failed)));
        send(&mut world, a, "v1");
        world.run_for(secs(5));

        // The second iteration crashes both before `b` can refute its failure. Otherwise `a` would see `b` alive,
        // and recognise its cluster by that.
        for next in [b, c] {
            world.crash(a);
            world.crash(b);
            world.start(a);
            world.start(next);
            join(&mut world, next, &[a]);
        }
        world.run_for(secs(60));
        assert_eq!(delivered_names(&world, c), ["v1"], "seed {seed}");
    }
}

#[test]
fn stored_events_are_still_offered_after_meeting_a_new_host_first() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let all = cluster(&mut world, &["a", "b", "c"], &key(1));
        let [a, b, c] = all[..] else { unreachable!() };

        world.crash(c);
        send_all(&mut world, a, &["v1"]);
        world.crash(a);
        world.crash(b);
        world.start(a);
        let new = world.add("new");
        join(&mut world, new, &[a]);
        world.start(b);
        world.run_for(secs(10));

        for host in [a, b, new] {
            world.crash(host);
        }
        world.start(a);
        world.start(c);
        world.run_for(secs(60));
        assert_eq!(delivered_names(&world, c), ["v1"], "seed {seed}");
    }
}

#[test]
fn a_host_that_leaves_and_rejoins_still_sends_peers_the_events_that_they_missed() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let all = cluster(&mut world, &["a", "b"], &key(1));
        world.crash(all[1]);
        send_all(&mut world, all[0], &["v1"]);
        leave(&mut world, all[0]);
        for &host in &all {
            world.start(host);
        }
        join(&mut world, all[0], &all[1..]);
        world.run_for(secs(60));

        assert_delivered(&world, &all, &["v1"], &format!("seed {seed}"));
    }
}

#[test]
fn a_host_that_missed_a_rotation_catches_up() {
    for (seed, before) in SEEDS.into_iter().zip([&[][..], &["v1"]].into_iter().cycle()) {
        let mut world = encrypted_world(seed);
        let all = cluster(&mut world, &["a", "b", "away"], &key(1));
        send_all(&mut world, all[0], before);
        world.crash(all[2]);
        for &host in &all {
            world.set_key(host, Some(key(2)));
        }
        send_all(&mut world, all[0], &["missed"]);
        world.start(all[2]);
        join(&mut world, all[2], &all[..1]);
        world.run_for(secs(30));

        assert_delivered(
            &world,
            &all,
            &[before, &["missed"]].concat(),
            &format!("seed {seed}"),
        );
    }
}

/// Three hosts that have run two events. The first two have then lost their state, and are down.
fn seeds_without_state(world: &mut World) -> [HostId; 3] {
    let all = world.cluster(3);
    send_all(world, all[2], &["v1", "v2"]);
    for &seed in &all[..2] {
        world.crash(seed);
        world.take_events(seed);
    }
    world.run_for(secs(120));
    [all[0], all[1], all[2]]
}

#[test]
fn a_fresh_node_that_a_peer_dials_skips_old_events_unless_replay_is_set() {
    for (seed, replay) in SEEDS.into_iter().zip([false, false, false, true]) {
        let mut world = World::new(WorldConfig::new(seed));
        let [fresh, _, member] = seeds_without_state(&mut world);
        world.start_with(fresh, |config| config.replay = replay);
        assert!(world.run_until(secs(300), |world| world.all_alive(&[fresh, member])));
        send(&mut world, member, "v3");
        world.run_for(secs(60));
        let expected = &["v1", "v2", "v3"][if replay { 0 } else { 2 }..];

        assert_delivered(&world, &[fresh], expected, &format!("seed {seed}"));
    }
}

#[test]
fn two_fresh_seeds_that_meet_each_other_first_skip_old_events_and_no_new_one() {
    for seed in 61..81 {
        let mut world = World::new(WorldConfig::new(seed));
        let all = seeds_without_state(&mut world);
        for &host in &all[..2] {
            world.start(host);
        }
        join(&mut world, all[1], &all[..1]);
        assert!(world.run_until(secs(300), |world| world.all_alive(&all)));
        send(&mut world, all[2], "v3");
        world.run_for(secs(60));

        assert_delivered(&world, &all[..2], &["v3"], &format!("seed {seed}"));
    }
}

/// Slow seeds, or an operator, make a member join its own cluster again.
#[test]
fn an_event_that_is_sent_after_the_join_is_not_skipped() {
    for (seed, joins_again) in SEEDS.into_iter().zip([false, true].into_iter().cycle()) {
        let mut world = encrypted_world(seed);
        let all = cluster(&mut world, &["a", "b"], &key(1));

        // No packet reaches `b`, so only a push/pull can bring the cluster's first event.
        world.set_key(all[1], Some(key(2)));
        send_all(&mut world, all[0], &["v1"]);
        world.set_key(all[1], Some(key(1)));
        if joins_again {
            join(&mut world, all[1], &all[..1]);
        }
        world.run_for(secs(120));

        assert_delivered(&world, &all, &["v1"], &format!("seed {seed}"));
    }
}

/// The hosts `behind`, `ahead` and `away`. The last one is down, and has missed `v1` and `v2`. Only `ahead` has `v2`.
fn peers_with_different_events(world: &mut World, stop: fn(&mut World, HostId)) -> [HostId; 3] {
    let all = cluster(world, &["behind", "ahead", "away"], &key(1));
    stop(world, all[2]);
    send_all(world, all[0], &["v1"]);
    world.net.links.partition(&all[..1], &all[1..2]);
    send_all(world, all[1], &["v2"]);
    [all[0], all[1], all[2]]
}

#[test]
fn a_host_that_joins_after_a_leave_takes_the_events_of_every_seed() {
    for (seed, remembers_members) in SEEDS.into_iter().flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut world = encrypted_world(seed);
        let [behind, ahead, away] = peers_with_different_events(&mut world, leave);

        world.start_with(away, |config| config.memory.members.retain(|_| remembers_members));
        join(&mut world, away, &[behind, ahead]);
        send_all(&mut world, ahead, &["v3"]);
        world.run_for(secs(60));

        assert_delivered(&world, &[away], &["v1", "v2", "v3"], &format!("seed {seed}"));
    }
}

/// The agent stores the start of a handler for a fetched event first, because that handler may have caused the crash.
#[test]
fn push_pull_events_from_any_peer_are_marked_as_fetched_only_just_after_a_restart() {
    for seed in SEEDS {
        let mut world = encrypted_world(seed);
        let [behind, ahead, away] = peers_with_different_events(&mut world, World::crash);
        let fetched_after_join = |world: &mut World, peer| {
            join(world, away, &[peer]);
            world.host(away).node().unwrap().fetched_before()
        };
        world.net.links.partition(&[away], &[ahead]);

        world.start(away);
        assert_eq!(fetched_after_join(&mut world, behind), 2, "seed {seed}");
        world.net.links.heal();
        assert_eq!(fetched_after_join(&mut world, ahead), 3, "seed {seed}");
        world.run_for(secs(60));
        send_all(&mut world, ahead, &["v3"]);
        assert_eq!(fetched_after_join(&mut world, ahead), 3, "seed {seed}");
    }
}

#[test]
fn a_host_recognises_its_cluster_by_a_large_history_that_it_does_not_download() {
    for is_same_cluster in [true, false] {
        let mut world = encrypted_world(SEEDS[0]);
        let old = cluster(&mut world, &["a", "away"], &key(1));
        let away = old[1];
        // These events fill whole digest ranges, so the next event starts a new range.
        let send_history = |world: &mut World, from: HostId, name: &str| {
            for _ in 1..128 {
                send(world, from, &name.repeat(100));
            }
            world.run_for(secs(30));
        };
        send_history(&mut world, away, "old");
        world.net.links.cut(old[0], away);
        send(&mut world, away, "unsent");
        world.run_for(secs(3));

        world.crash(away);
        world.net.links.heal();
        let mut peer = old[0];
        if !is_same_cluster {
            world.vanish(peer);
            peer = cluster(&mut world, &["a", "b"], &key(1))[0];
            send_history(&mut world, peer, "new");
        }

        // With mostly unknown members, the names prove nothing.
        for newcomer in cluster(&mut world, &["c", "d"], &key(1)) {
            join(&mut world, newcomer, &[peer]);
        }

        start_with_rejoin(&mut world, away);
        join(&mut world, away, &[peer]);
        world.run_for(secs(1));
        assert_eq!(
            delivered_names(&world, peer).contains(&"unsent".to_owned()),
            is_same_cluster
        );
    }
}
