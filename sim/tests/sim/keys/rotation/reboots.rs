//! Hosts that reboot during `fyrd keys rotate` with default flags, on `wan`. The first host leads.

use std::assert_matches;

use fyrd_sim::check::SurvivesReboot;

use super::*;

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn wan_cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.key = Some(key(0));
    config.link = Link::wan();
    config.profile = Profile::builtin("wan").expect("a profile");
    let mut world = World::new(config);
    let hosts = world.cluster(count);
    (world, hosts)
}

fn rotate_with_default_flags(world: &mut World, leader: HostId) {
    world.rotate(leader, Plan::ordinary(), key(1), |_| {});
}

fn shut_down(world: &mut World, host: HostId) {
    world.ask(host, Command::Leave);
    world.stop(host);
}

fn boot(world: &mut World, host: HostId, seed: HostId) {
    world.start(host);
    world.join_without_replay(host, seed);
}

#[track_caller]
fn assert_all_get_the_key(world: &mut World, hosts: &[HostId]) {
    let end = await_outcome(world, hosts[0]);
    assert_matches!(end, Progress::Done { members, .. } if members == hosts.len());
    assert_keyrings(world, hosts, &[1]);
}

/// Asserts how long the rotation took, with a margin for its steps and for the leave.
#[track_caller]
fn assert_duration(world: &World, leader: HostId, seconds: u64) {
    let progress = &last_rotation(world, leader).progress;
    let took = progress[progress.len() - 1].0.since(progress[0].0).as_secs();
    assert!(took.abs_diff(seconds) < 12, "{took} s instead of {seconds}");
}

#[test]
fn a_host_that_reboots_in_any_stage_gets_the_new_key() {
    let removal = Stage::Remove(Some(key(0).fingerprint()));
    for seed in 0..5 {
        for stage in [None, Some(Stage::Install), Some(Stage::Use), Some(removal)] {
            let (mut world, hosts) = wan_cluster(seed, 4);
            // The rotation lasts longer than the leave.
            world.host_mut(hosts[2]).keys.save_time = millis(2500);
            if let Some(stage) = stage {
                rotate_with_default_flags(&mut world, hosts[0]);
                run_to_stage(&mut world, hosts[0], stage);
            }
            shut_down(&mut world, hosts[3]);
            if stage.is_none() {
                rotate_with_default_flags(&mut world, hosts[0]);
            }

            world.run_for(secs(110));
            boot(&mut world, hosts[3], hosts[1]);
            assert_all_get_the_key(&mut world, &hosts);
        }
    }
}

/// The first host reboots twice. `-timeout=2m` has the same effect as the default.
#[test]
fn hosts_that_reboot_in_the_second_and_fourth_minute_get_the_new_key() {
    for has_timeout in [false, true] {
        let (mut world, hosts) = wan_cluster(1, 4);
        shut_down(&mut world, hosts[2]);
        if has_timeout {
            rotate_with_timeout(&mut world, hosts[0], secs(120));
        } else {
            rotate_with_default_flags(&mut world, hosts[0]);
        }

        for (leaving, returning) in [(3, 2), (2, 3)] {
            world.run_for(secs(95));
            shut_down(&mut world, hosts[leaving]);
            boot(&mut world, hosts[returning], hosts[0]);
        }
        world.run_for(secs(95));
        boot(&mut world, hosts[2], hosts[0]);
        assert_all_get_the_key(&mut world, &hosts);
    }
}

#[test]
fn the_wait_for_a_host_that_is_gone_ends_two_minutes_after_its_leave() {
    for (age, seconds) in [(0, 120), (80, 40), (121, 0)] {
        let (mut world, hosts) = wan_cluster(2, 4);
        shut_down(&mut world, hosts[3]);
        world.run_for(secs(age));
        rotate_with_default_flags(&mut world, hosts[0]);

        await_outcome(&mut world, hosts[0]);
        assert_eq!(last_rotation(&world, hosts[0]).cause(), Some(&Cause::MembersLeft));
        assert_keyrings(&world, &hosts[..3], &[0]);
        assert_duration(&world, hosts[0], seconds);
    }
}

#[test]
fn force_leave_on_any_host_ends_the_wait() {
    for seed in 0..10 {
        for operator in [0, 1] {
            let (mut world, hosts) = wan_cluster(seed, 4);
            shut_down(&mut world, hosts[3]);
            rotate_with_default_flags(&mut world, hosts[0]);
            world.run_for(secs(80));
            let name = "n3".to_owned();
            world.command(hosts[operator], Command::ForceLeave { name, prune: false });

            assert_all_get_the_key(&mut world, &hosts[..3]);
            assert_duration(&world, hosts[0], 80);
        }
    }
}

#[test]
fn a_silent_or_failed_host_stops_the_rotation_after_30_s_even_during_a_reboot() {
    for (down_for, has_reboot) in [(0, false), (0, true), (300, false), (300, true)] {
        let (mut world, hosts) = wan_cluster(3, 5);
        world.crash(hosts[4]);
        world.run_for(secs(down_for));
        if has_reboot {
            shut_down(&mut world, hosts[3]);
        }
        rotate_with_default_flags(&mut world, hosts[0]);

        await_outcome(&mut world, hosts[0]);
        assert_eq!(last_rotation(&world, hosts[0]).cause(), Some(&Cause::Timeout));
        // A host counts as silent once a request has timed out, and the releases take a few seconds.
        assert_duration(&world, hosts[0], 35);
        assert_keyrings(&world, &hosts[..3], &[0]);
    }
}

/// In some of these worlds, the dead message of the leave reaches the leader before the leave intent.
#[test]
fn packet_loss_does_not_end_the_wait() {
    for seed in 0..3 {
        let (mut world, hosts) = wan_cluster(seed, 30);
        world.net.links.change_all(|link| link.loss = 0.1);
        shut_down(&mut world, hosts[3]);
        rotate_with_default_flags(&mut world, hosts[0]);
        world.run_for(secs(100));
        boot(&mut world, hosts[3], hosts[0]);
        assert_all_get_the_key(&mut world, &hosts);
    }
}

#[test]
fn a_cluster_that_keeps_shrinking_delays_a_rotation_by_at_most_six_minutes() {
    let (mut world, hosts) = wan_cluster(4, 9);
    shut_down(&mut world, hosts[8]);
    rotate_with_timeout(&mut world, hosts[0], secs(120));
    let start = world.now();
    for (host, second) in [(7, 100), (6, 200), (5, 230), (4, 260), (3, 320)] {
        world.run_for((start + secs(second)).since(world.now()));
        shut_down(&mut world, hosts[host]);
    }

    assert_all_get_the_key(&mut world, &hosts[..3]);
    assert_duration(&world, hosts[0], 230 + 120);
}

/// Hosts that have snapshots, and rejoin after a leave.
fn cluster_with_snapshots(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let (mut world, hosts) = wan_cluster(seed, count);
    for &host in &hosts {
        world.stop(host);
        let config = &mut world.host_mut(host).config;
        config.records = true;
        config.rejoin_after_leave = true;
    }
    world.start(hosts[0]);
    for &host in &hosts[1..] {
        boot(&mut world, host, hosts[0]);
    }
    world.run_for(secs(30));
    (world, hosts)
}

/// Runs `before_rotation`, which shuts the last host down. That host boots 110 s later.
#[track_caller]
fn assert_reboot_is_awaited(before_rotation: fn(&mut World, &[HostId])) {
    for seed in 0..5 {
        let (mut world, hosts) = cluster_with_snapshots(seed, 4);
        let boot_at = world.now() + secs(110);
        before_rotation(&mut world, &hosts);
        rotate_with_default_flags(&mut world, hosts[0]);

        world.run_for(boot_at.since(world.now()));
        world.start(hosts[3]);
        assert_all_get_the_key(&mut world, &hosts);
    }
}

#[test]
fn a_leader_that_has_restarted_since_the_leave_waits() {
    assert_reboot_is_awaited(|world, hosts| {
        shut_down(world, hosts[3]);
        world.run_for(secs(10));
        world.stop(hosts[0]);
        world.start(hosts[0]);
        world.run_for(secs(5));
    });
}

#[test]
fn a_leader_that_was_rebooting_during_the_leave_waits() {
    assert_reboot_is_awaited(|world, hosts| {
        shut_down(world, hosts[0]);
        shut_down(world, hosts[3]);
        world.run_for(secs(20));
        world.start(hosts[0]);
        world.run_for(secs(5));
    });
}

#[test]
fn a_rebooted_leader_waits_for_a_host_that_has_returned_in_its_absence() {
    for seed in 0..6 {
        let (mut world, hosts) = cluster_with_snapshots(seed, 2);
        shut_down(&mut world, hosts[1]);
        world.run_for(secs(50));
        shut_down(&mut world, hosts[0]);
        world.run_for(secs(28));
        world.start(hosts[1]);
        world.run_for(secs(52));
        world.start(hosts[0]);
        world.run_for(secs(2));

        rotate_with_default_flags(&mut world, hosts[0]);
        assert_all_get_the_key(&mut world, &hosts);
    }
}

/// Three hosts, whose first has restarted ten minutes after a fourth has left and was forced to leave.
fn restarted_after_force_leave(prune: bool) -> (World, Vec<HostId>) {
    let (mut world, mut hosts) = cluster_with_snapshots(1, 4);
    shut_down(&mut world, hosts.remove(3));
    let name = "n3".to_owned();
    world.ask(hosts[0], Command::ForceLeave { name, prune });
    world.run_for(secs(600));

    world.stop(hosts[0]);
    world.start(hosts[0]);
    world.run_for(secs(2));
    (world, hosts)
}

#[test]
fn a_retired_host_delays_a_rotation_only_after_the_leaders_start_and_unless_it_is_pruned() {
    for (prune, uptime, seconds) in [(false, 0, 120), (false, 80, 40), (false, 120, 0), (true, 0, 0)] {
        let (mut world, hosts) = restarted_after_force_leave(prune);
        world.run_for(secs(uptime));
        rotate_with_default_flags(&mut world, hosts[0]);

        assert_all_get_the_key(&mut world, &hosts);
        assert_duration(&world, hosts[0], seconds);
    }
}

#[test]
fn a_leader_that_was_offline_during_the_leave_waits() {
    assert_reboot_is_awaited(|world, hosts| {
        world.net.links.partition(&hosts[..1], &hosts[1..]);
        shut_down(world, hosts[3]);
        world.run_for(secs(75));
        world.net.links.heal();
        world.run_for(secs(10));
    });
}

#[test]
fn a_host_that_sends_its_leave_intent_but_no_dead_message_is_awaited() {
    assert_reboot_is_awaited(|world, hosts| {
        world.command(hosts[3], Command::Leave);
        world.run_for(millis(1));
        world.vanish(hosts[3]);
        world.run_for(secs(5));
        assert!(world.all_see(&hosts[..1], hosts[3], MemberStatus::Leaving));
        world.run_for(secs(80));
    });
}

#[test]
fn a_long_timeout_also_covers_a_host_that_left_over_two_minutes_ago() {
    for (age, seconds) in [(130, 110), (241, 0)] {
        let (mut world, hosts) = wan_cluster(2, 4);
        shut_down(&mut world, hosts[3]);
        world.run_for(secs(age));
        rotate_with_timeout(&mut world, hosts[0], secs(240));

        assert_all_get_the_key(&mut world, &hosts[..3]);
        assert_duration(&world, hosts[0], seconds);
    }
}

#[test]
fn the_checker_detects_a_lock_out_only_after_a_short_reboot() {
    for (has_bug, down_for, is_found) in [(true, 60, true), (false, 60, false), (false, 150, false)] {
        let (mut world, hosts) = wan_cluster(1, 3);
        let mut watch = Watch::with(vec![Box::new(SurvivesReboot::default())]);
        if has_bug {
            world.plant(Fault::SkipRejoinWait(hosts[0]));
        }
        world.command(hosts[2], Command::Leave);
        watch.run_for(&mut world, secs(10));
        world.stop(hosts[2]);

        rotate_with_default_flags(&mut world, hosts[0]);
        watch.run_for(&mut world, secs(down_for));
        boot(&mut world, hosts[2], hosts[0]);
        watch.run_for(&mut world, secs(20));
        assert_eq!(findings(&watch).contains("n2 lacks"), is_found, "{down_for} s");
    }
}
