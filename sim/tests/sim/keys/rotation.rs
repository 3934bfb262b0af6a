//! Key rotations: under loss, with restarts, with two operators, and against a thief.

mod reboots;
mod theft;

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use fyrd_core::rotation::{Cause, Change, Doubt, LEASE, Plan, Primary, Progress, REJOIN_WAIT, Stage};
use fyrd_core::serf::keyring::{KeyBytes, KeyOp, key_verdict};
use fyrd_core::serf::{Answer, Command, MemberStatus};
use fyrd_core::swim::profile::Profile;
use fyrd_keys::{Key, Keyring};
use fyrd_sim::check::{Readable, Watch};
use fyrd_sim::fault::Fault;
use fyrd_sim::host::keys::RotationRun;
use fyrd_sim::link::Link;
use fyrd_sim::{Disk, HostId, World, WorldConfig};

use crate::support::{key, millis};

fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.key = Some(key(0));
    let mut world = World::new(config);
    let hosts = world.cluster(count);
    for &host in &hosts {
        world.host_mut(host).keys.save_time = millis(5 + 10 * host.0 as u64);
    }
    world.tap();
    (world, hosts)
}

fn rotate(world: &mut World, leader: HostId, new: u8) {
    world.rotate(leader, Plan::ordinary(), key(new), |_| {});
}

fn plan_skipping(name: &str) -> Plan {
    Plan::Ordinary {
        skip: [name.to_owned()].into(),
        rejoin_wait: REJOIN_WAIT,
        skip_left: true,
    }
}

/// Rotates to key 1 as `fyrd keys rotate -skip-left -timeout` does, where the timeout also sets the rejoin wait.
fn rotate_with_timeout(world: &mut World, leader: HostId, timeout: Duration) {
    let plan = Plan::Ordinary {
        skip: BTreeSet::new(),
        rejoin_wait: timeout,
        skip_left: true,
    };
    world.rotate(leader, plan, key(1), |run| run.timeout = timeout);
}

fn rotate_exclusively(world: &mut World, leader: HostId, chosen: &[HostId], new: u8) {
    let hosts = chosen
        .iter()
        .map(|&host| world.host(host).name().to_owned())
        .collect();
    world.rotate(leader, Plan::Exclusive { key: key(new), hosts }, key(new), |_| {});
}

fn last_rotation(world: &World, leader: HostId) -> &RotationRun {
    world.host(leader).keys.led.last().expect("a rotation")
}

/// Runs the world until the last rotation of `leader` has ended.
fn await_outcome(world: &mut World, leader: HostId) -> Progress {
    assert!(world.run_until(Duration::from_secs(200), |world| {
        !last_rotation(world, leader).is_running()
    }));
    last_rotation(world, leader)
        .progress
        .last()
        .expect("a report")
        .1
        .clone()
}

fn run_to_stage(world: &mut World, leader: HostId, stage: Stage) {
    let start = world.now();
    while !last_rotation(world, leader)
        .progress
        .iter()
        .any(|(_, it)| *it == Progress::Began(stage))
    {
        assert!(
            world.now().since(start) < Duration::from_secs(60),
            "{:?}",
            last_rotation(world, leader)
        );
        world.run_for(millis(1));
    }
}

fn keys_of(world: &World, host: HostId) -> Vec<Key> {
    world
        .host(host)
        .keyring()
        .into_iter()
        .flat_map(Keyring::keys)
        .cloned()
        .collect()
}

#[track_caller]
fn assert_keyrings(world: &World, hosts: &[HostId], numbers: &[u8]) {
    for &host in hosts {
        assert_eq!(
            keys_of(world, host),
            numbers.iter().copied().map(key).collect::<Vec<_>>(),
            "{host:?}"
        );
    }
}

fn findings(watch: &Watch) -> String {
    watch
        .findings()
        .iter()
        .map(|finding| format!("{finding}\n"))
        .collect()
}

/// Rotates the key of a pre-formed cluster over this link. Returns how long it took.
fn time_under_loss(seed: u64, count: usize, profile: &str, link: Link) -> Duration {
    let mut config = WorldConfig::new(seed);
    config.key = Some(key(0));
    config.link = link;
    config.profile = Profile::builtin(profile).expect("a profile");
    let mut world = World::new(config);
    let hosts = world.preformed(count);

    let start = world.now();
    rotate(&mut world, hosts[0], 1);
    let outcome = await_outcome(&mut world, hosts[0]);
    assert_matches!(outcome, Progress::Done { members, .. } if members == count);
    assert_keyrings(&world, &hosts, &[1]);
    world.now().since(start)
}

#[test]
fn confirmations_accumulate_under_heavy_loss() {
    for seed in 0..10 {
        let took = time_under_loss(seed, 18, "lan", Link::lan().losing(0.1));
        assert!(took < Duration::from_secs(20), "seed {seed}: {took:?}");
    }
}

#[test]
#[ignore = "nightly"]
fn three_thousand_hosts_rotate_within_half_a_minute_at_two_percent_loss() {
    let took = time_under_loss(1, 3000, "wan", Link::wan().losing(0.02));
    println!("{took:?}");
    assert!(took < Duration::from_secs(30), "{took:?}");
}

#[test]
fn a_member_that_restarts_without_the_new_key_gets_it_again() {
    for (stage, delay) in [
        (Stage::Install, 100),
        (Stage::Use, 0),
        (Stage::Use, 60),
        (Stage::Use, 100),
    ] {
        let (mut world, hosts) = cluster(1, 5);
        world.host_mut(hosts[4]).keys.save_time = millis(200);
        rotate(&mut world, hosts[0], 1);
        run_to_stage(&mut world, hosts[0], stage);
        world.run_for(millis(delay));

        world.crash(hosts[1]);
        world.set_key(hosts[1], Some(key(0)));
        world.start(hosts[1]);
        world.join_without_replay(hosts[1], hosts[0]);
        let outcome = await_outcome(&mut world, hosts[0]);
        assert!(
            last_rotation(&world, hosts[0]).is_done(),
            "{stage:?} + {delay} ms: {outcome:?}"
        );
        assert_keyrings(&world, &hosts, &[1]);
    }
}

#[test]
fn a_rotation_restores_the_old_primary_key_if_a_member_fails_during_the_switch() {
    let (mut world, hosts) = cluster(2, 5);
    rotate(&mut world, hosts[0], 1);
    run_to_stage(&mut world, hosts[0], Stage::Use);
    world.vanish(hosts[4]);

    let Progress::Stopped(stop) = await_outcome(&mut world, hosts[0]) else {
        panic!("it has succeeded");
    };
    assert_eq!((&stop.cause, stop.primary), (&Cause::Timeout, Primary::Restored));
    assert_matches!(Vec::from_iter(&stop.doubts)[..], [(name, Doubt::Absent(_))] if name == "n4",
        "{stop:?}"
    );
    assert_keyrings(&world, &hosts[..4], &[0, 1]);

    world.rotate(hosts[1], plan_skipping("n4"), key(1), |_| {});
    assert_matches!(
        await_outcome(&mut world, hosts[1]),
        Progress::Done { members: 4, .. }
    );
}

#[test]
fn of_two_rotations_that_overlap_at_most_one_removes_a_key() {
    let mut successes = 0;
    for (seed, delay) in (0..).zip((0..200).step_by(8)) {
        let (mut world, hosts) = cluster(seed, 6);
        let a = hosts[0];
        let b = hosts[seed as usize % 3];
        let mut watch = Watch::with(vec![Box::new(Readable::among(hosts[..4].to_vec()))]);
        match seed % 4 {
            0 | 1 => rotate_exclusively(&mut world, a, &hosts[..5], 1),
            _ => rotate(&mut world, a, 1),
        }
        watch.run_for(&mut world, millis(delay));
        match seed % 4 {
            0 | 2 => rotate_exclusively(&mut world, b, &[&hosts[..4], &hosts[5..]].concat(), 2),
            _ => rotate(&mut world, b, 2),
        }
        watch.run_for(&mut world, Duration::from_secs(10));
        assert_eq!(findings(&watch), "", "seed {seed}");

        let all: Vec<&RotationRun> = hosts
            .iter()
            .flat_map(|&host| &world.host(host).keys.led)
            .collect();
        let has_removed = |run: &RotationRun| {
            run.progress
                .iter()
                .any(|(_, it)| matches!(it, Progress::Began(Stage::Remove(_))))
        };
        assert!(
            all.iter().filter(|run| has_removed(run)).count() <= 1,
            "seed {seed}: {all:?}"
        );
        // A rotation that starts after the other has completed on its host keeps waiting for the excluded host.
        let is_explained = |run: &&RotationRun| {
            matches!(
                run.cause(),
                None | Some(Cause::Rival(_) | Cause::Refused | Cause::Superseded)
            )
        };
        assert!(all.iter().all(is_explained), "seed {seed}: {all:?}");
        successes += all.iter().filter(|run| run.is_done()).count();
    }

    assert!(successes > 10, "{successes}");
}

/// Replaces the key of these hosts with the key 2, by an exclusive rotation or by the three rounds of `-here`.
fn replace_key(world: &mut World, hosts: &[HostId], is_by_hand: bool) {
    if !is_by_hand {
        rotate_exclusively(world, hosts[1], hosts, 2);

        let end = await_outcome(world, hosts[1]);
        assert_matches!(end, Progress::Done { .. });
        return;
    }

    for change in [
        Change::Install(key(2)),
        Change::Use(String::new()),
        Change::RemoveOthers,
    ] {
        for &host in hosts {
            world.change_by_hand(host, change.clone());
        }
        world.run_for(millis(100));
    }
}

#[test]
fn a_waiting_leader_aborts_when_another_operator_replaces_the_key() {
    for (is_by_hand, missing) in [(false, 3), (false, 4), (true, 3), (true, 4)] {
        let (mut world, hosts) = cluster(9, 5);
        world.host_mut(hosts[missing]).keys.save_time = Duration::from_secs(20);
        rotate(&mut world, hosts[0], 1);
        run_to_stage(&mut world, hosts[0], Stage::Install);
        world.run_for(millis(500));
        replace_key(&mut world, &hosts[..3], is_by_hand);
        assert_eq!(last_rotation(&world, hosts[0]).cause(), Some(&Cause::Superseded));
        world.run_for(Duration::from_secs(60));
        assert_keyrings(&world, &hosts[..3], &[2]);
    }
}

#[test]
fn a_leader_stops_as_soon_as_its_lease_is_taken_even_if_its_disk_is_slow() {
    for (stage, keys) in [(Stage::Install, [0, 1]), (Stage::Use, [1, 0])] {
        let (mut world, hosts) = rotation_stalled_at(stage, millis(2000));
        world.host_mut(hosts[0]).keys.save_time = Duration::from_secs(10);
        rotate_exclusively(&mut world, hosts[1], &hosts[..2], 2);
        world.run_for(Duration::from_secs(5));
        assert_keyrings(&world, &hosts[2..], &keys);
        assert_eq!(
            last_rotation(&world, hosts[0]).cause(),
            Some(&Cause::Superseded),
            "{stage:?}"
        );
    }
}

/// Four hosts. The first rotates to the key 1, and waits at this stage for the disk of the last.
fn rotation_stalled_at(stage: Stage, save_time: Duration) -> (World, Vec<HostId>) {
    let (mut world, hosts) = cluster(9, 4);
    world.host_mut(hosts[3]).keys.save_time = save_time;
    rotate(&mut world, hosts[0], 1);
    run_to_stage(&mut world, hosts[0], stage);
    world.run_for(millis(500));
    world.host_mut(hosts[3]).keys.save_time = millis(5);
    (world, hosts)
}

#[test]
fn a_second_rotation_gives_way_to_the_first() {
    let (mut world, hosts) = rotation_stalled_at(Stage::Install, Duration::from_secs(12));
    rotate(&mut world, hosts[1], 2);
    await_outcome(&mut world, hosts[1]);
    assert_eq!(
        last_rotation(&world, hosts[1]).cause(),
        Some(&Cause::Rival("n0".to_owned()))
    );
    await_outcome(&mut world, hosts[0]);
    assert_keyrings(&world, &hosts, &[1]);
}

#[test]
fn the_lease_of_a_failed_leader_ends_early() {
    let (mut world, hosts) = rotation_stalled_at(Stage::Install, millis(600));
    world.crash(hosts[0]);
    world.rotate(hosts[1], plan_skipping("n0"), key(1), |_| {});
    world.run_for(LEASE - Duration::from_secs(1));
    assert_keyrings(&world, &hosts[1..], &[1]);
}

#[track_caller]
fn assert_stops_before_the_switch(world: &mut World, leader: HostId, cause: Cause) {
    let end = await_outcome(world, leader);
    let expected = (&cause, Some(Stage::Install), Primary::Unchanged);
    assert_matches!(&end, Progress::Stopped(stop) if (&stop.cause, stop.stage, stop.primary) == expected);
}

#[test]
fn no_member_switches_if_one_cannot_save_the_new_key() {
    let (mut world, hosts) = cluster(9, 4);
    world.set_disk(hosts[2], Disk::Fails);
    rotate(&mut world, hosts[0], 1);
    assert_stops_before_the_switch(&mut world, hosts[0], Cause::Refused);
}

/// A cluster in which the hosts at these indices cannot save their keyrings.
fn with_failing_snapshots(failing: &[usize]) -> (World, Vec<HostId>) {
    let (mut world, hosts) = cluster(9, 4);
    for &place in failing {
        world.host_mut(hosts[place]).keys.is_stored = true;
        world.set_disk(hosts[place], Disk::Fails);
    }
    (world, hosts)
}

#[test]
fn the_new_key_is_installed_but_not_made_primary_if_a_member_cannot_persist_it() {
    for failing in [&[2][..], &[0], &[0, 1, 3]] {
        let (mut world, hosts) = with_failing_snapshots(failing);
        let name = |place: &usize| (world.host(hosts[*place]).name().to_owned(), Doubt::Unsaved);
        let doubts = failing.iter().map(name).collect();

        // The second attempt changes no keyring.
        for _ in 0..2 {
            rotate(&mut world, hosts[0], 1);
            assert_stops_before_the_switch(&mut world, hosts[0], Cause::Timeout);

            let end = await_outcome(&mut world, hosts[0]);
            assert_matches!(&end, Progress::Stopped(stop) if stop.doubts == doubts);
            assert_keyrings(&world, &hosts, &[0, 1]);
        }
    }
}

#[test]
fn a_rotation_goes_on_when_the_new_key_is_stored_within_the_timeout() {
    let (mut world, hosts) = with_failing_snapshots(&[2]);
    rotate(&mut world, hosts[0], 1);
    world.run_for(Duration::from_secs(20));
    assert_keyrings(&world, &hosts, &[0, 1]);

    world.set_disk(hosts[2], Disk::Swift);
    assert_matches!(await_outcome(&mut world, hosts[0]), Progress::Done { .. });
    assert_keyrings(&world, &hosts, &[1]);
}

#[test]
fn an_unsaved_switch_stops_only_an_ordinary_rotation() {
    let (mut world, hosts) = with_failing_snapshots(&[2]);
    // The leader learns of the failed disk from a lease renewal, while it waits for this slow host.
    world.host_mut(hosts[1]).keys.save_time = Duration::from_secs(7);
    rotate_exclusively(&mut world, hosts[0], &hosts[..3], 1);
    world.run_for(Duration::from_secs(1));
    world.host_mut(hosts[1]).keys.save_time = millis(5);
    assert_matches!(await_outcome(&mut world, hosts[0]), Progress::Done { .. });

    let (mut world, hosts) = cluster(9, 4);
    world.host_mut(hosts[2]).keys.is_stored = true;
    rotate(&mut world, hosts[0], 1);
    run_to_stage(&mut world, hosts[0], Stage::Use);
    world.set_disk(hosts[2], Disk::Fails);
    await_outcome(&mut world, hosts[0]);
    assert_eq!(last_rotation(&world, hosts[0]).cause(), Some(&Cause::Timeout));
    assert_keyrings(&world, &hosts, &[0, 1]);
}

#[test]
fn a_member_failure_stops_a_rotation_unless_it_confirmed_the_last_stage() {
    let (mut world, hosts) = rotation_stalled_at(Stage::Install, Duration::from_secs(12));
    world.crash(hosts[2]);
    assert_stops_before_the_switch(&mut world, hosts[0], Cause::Timeout);

    let (mut world, hosts) = rotation_stalled_at(Stage::Use, millis(600));
    world.host_mut(hosts[3]).keys.save_time = Duration::from_secs(12);
    run_to_stage(&mut world, hosts[0], Stage::Remove(Some(key(0).fingerprint())));
    world.run_for(millis(500));
    world.crash(hosts[2]);

    let end = await_outcome(&mut world, hosts[0]);
    assert_matches!(end, Progress::Done { .. });
}

#[test]
fn a_leader_paused_until_its_leases_expire_still_completes_the_rotation() {
    let (mut world, hosts) = cluster(10, 4);
    rotate(&mut world, hosts[0], 1);
    run_to_stage(&mut world, hosts[0], Stage::Install);
    world.freeze(hosts[0]);
    world.run_for(LEASE + Duration::from_secs(1));
    world.thaw(hosts[0]);

    let end = await_outcome(&mut world, hosts[0]);
    assert_matches!(end, Progress::Done { members: 4, .. });
}

#[test]
fn a_key_query_is_not_retried_after_a_manual_key_change() {
    let (mut world, hosts) = cluster(11, 3);
    world.net.links.partition(&hosts[..2], &hosts[2..]);
    let op = KeyOp::Install;
    let key = KeyBytes(key(1).to_wire());
    world.command(hosts[0], Command::Keys { op, key });
    world.run_for(millis(300));

    replace_key(&mut world, &hosts, true);
    world.net.links.heal();
    world.run_for(Duration::from_secs(10));
    assert_keyrings(&world, &hosts, &[2]);
}

fn leave(world: &mut World, host: HostId) {
    world.ask(host, Command::Leave);
    world.crash(host);
}

#[test]
fn a_member_that_leaves_and_rejoins_during_a_rotation_gets_the_new_key() {
    for stage in [None, Some(Stage::Install), Some(Stage::Use)] {
        let (mut world, hosts) = cluster(12, 4);
        // The rotation lasts longer than the leave.
        world.host_mut(hosts[2]).keys.save_time = millis(2500);
        if let Some(stage) = stage {
            rotate(&mut world, hosts[0], 1);
            run_to_stage(&mut world, hosts[0], stage);
        }
        leave(&mut world, hosts[3]);
        if stage.is_none() {
            rotate(&mut world, hosts[0], 1);
        }
        world.run_for(Duration::from_secs(20));
        world.start(hosts[3]);
        world.join_without_replay(hosts[3], hosts[0]);

        let end = await_outcome(&mut world, hosts[0]);
        assert_matches!(end, Progress::Done { members: 4, .. }, "{stage:?}: {end:?}");
        assert_keyrings(&world, &hosts, &[1]);
    }
}

/// Starts n3 without a snapshot, and runs the world until n0 has heard of it. Returns the status that n0 lists.
fn reinstall(world: &mut World, hosts: &[HostId]) -> MemberStatus {
    world.start_with(hosts[3], |config| config.records = false);
    world.join_without_replay(hosts[3], hosts[0]);
    let has_heard = |world: &World| world.host(hosts[0]).status_of("n3") == Some(MemberStatus::Alive);
    assert!(world.run_until(Duration::from_secs(5), has_heard));
    world.node(hosts[0]).members()[3].status
}

/// Without a snapshot, the member's incarnation does not prove that it has returned. So it is listed as left until it
/// answers.
#[test]
fn a_reinstalled_member_that_has_just_joined_gets_the_new_key() {
    for seconds_away in [60, 300] {
        let (mut world, hosts) = cluster(12, 4);
        leave(&mut world, hosts[3]);
        world.run_for(Duration::from_secs(seconds_away));
        assert_eq!(reinstall(&mut world, &hosts), MemberStatus::Left);
        rotate(&mut world, hosts[0], 1);

        let end = await_outcome(&mut world, hosts[0]);
        assert_matches!(
            end,
            Progress::Done { members: 4, .. },
            "{seconds_away} s: {end:?}"
        );
        assert_keyrings(&world, &hosts, &[1]);
    }
}

#[test]
fn a_failed_member_that_returns_does_not_count_as_restarting() {
    let (mut world, hosts) = cluster(12, 4);
    world.crash(hosts[3]);
    world.run_for(Duration::from_secs(120));
    assert_eq!(reinstall(&mut world, &hosts), MemberStatus::Failed);
    assert_eq!(world.node(hosts[0]).recently_left(world.now()).count(), 0);
}

#[test]
fn the_wait_for_a_member_that_has_left_is_limited() {
    // The seconds since the leave, whether another host forces the leave after 5 s, and the duration.
    for (age, is_forced, seconds) in [(0, false, 118), (60, false, 58), (0, true, 5), (121, false, 0)] {
        let (mut world, hosts) = cluster(13, 4);
        leave(&mut world, hosts[3]);
        world.run_for(Duration::from_secs(age));
        let start = world.now();
        rotate(&mut world, hosts[0], 1);
        if is_forced {
            world.run_for(Duration::from_secs(5));
            let name = "n3".to_owned();
            let prune = false;
            world.command(hosts[1], Command::ForceLeave { name, prune });
        }

        await_outcome(&mut world, hosts[0]);
        let cause = (!is_forced).then_some(&Cause::MembersLeft);
        assert_eq!(last_rotation(&world, hosts[0]).cause(), cause);
        let took = world.now().since(start).as_secs();
        assert!(
            (seconds..seconds + 3).contains(&took),
            "{took} s instead of {seconds}"
        );
    }
}

#[test]
fn an_unresponsive_leader_blocks_another_rotation_only_until_its_lease_expires() {
    let (mut world, hosts) = cluster(3, 5);
    rotate_exclusively(&mut world, hosts[0], &hosts[..4], 1);
    run_to_stage(&mut world, hosts[0], Stage::Use);
    world.freeze(hosts[0]);
    world.run_for(millis(100));

    let start = world.now();
    rotate_exclusively(&mut world, hosts[1], &hosts[1..4], 2);
    assert_matches!(
        await_outcome(&mut world, hosts[1]),
        Progress::Done { members: 3, .. }
    );
    assert!(world.now().since(start) < LEASE + Duration::from_secs(2));

    world.thaw(hosts[0]);
    assert_matches!(await_outcome(&mut world, hosts[0]), Progress::Stopped(_));
    assert_keyrings(&world, &hosts[1..4], &[2]);
}

#[test]
fn a_cancelled_rotation_removes_nothing_and_releases_its_members() {
    let (mut world, hosts) = cluster(4, 5);
    rotate(&mut world, hosts[0], 1);
    run_to_stage(&mut world, hosts[0], Stage::Use);
    let install = || Command::Keys {
        op: KeyOp::Install,
        key: KeyBytes(key(1).to_wire()),
    };
    let succeeds = |answer| matches!(answer, Answer::Keys(report) if key_verdict(&report).is_ok());
    assert!(
        !succeeds(world.ask(hosts[1], install())),
        "the lease refuses other changes"
    );

    world.cancel_rotations(hosts[0]);
    await_outcome(&mut world, hosts[0]);
    assert_eq!(last_rotation(&world, hosts[0]).cause(), Some(&Cause::Cancelled));
    assert!(hosts.iter().all(|&host| keys_of(&world, host).len() == 2));
    assert!(succeeds(world.ask(hosts[1], install())));
}

#[test]
fn the_key_of_an_exclusive_rotation_can_be_withdrawn_until_a_host_removes_the_old_key() {
    for (stage, remaining) in [(Stage::Use, Some([0])), (Stage::Remove(None), None)] {
        let (mut world, hosts) = cluster(5, 5);
        rotate_exclusively(&mut world, hosts[0], &hosts[..4], 1);
        run_to_stage(&mut world, hosts[0], stage);
        world.run_for(millis(5));
        world.cancel_rotations(hosts[0]);
        world.run_for(Duration::from_secs(1));
        rotate(&mut world, hosts[0], 2);
        await_outcome(&mut world, hosts[0]);
        assert_eq!(last_rotation(&world, hosts[0]).cause(), Some(&Cause::Refused));

        let plan = Plan::Withdrawal {
            fingerprint: key(1).fingerprint().to_string(),
            is_forced: false,
        };
        world.rotate(hosts[0], plan, key(1), |_| {});
        // No host may drop the key while another still encrypts with it.
        for _ in 0..200 {
            world.run_for(millis(2));
            let rings: Vec<_> = hosts[..4].iter().map(|&host| keys_of(&world, host)).collect();
            assert!(
                rings
                    .iter()
                    .all(|own| rings.iter().all(|other| own.contains(&other[0]))),
                "{rings:?}"
            );
        }

        let withdrawal = await_outcome(&mut world, hosts[0]);
        assert_eq!(
            last_rotation(&world, hosts[0]).is_done(),
            remaining.is_some(),
            "{withdrawal:?}"
        );
        match remaining {
            Some(keys) => assert_keyrings(&world, &hosts, &keys),
            None => assert!(hosts[..4].iter().all(|&host| keys_of(&world, host)[0] == key(1))),
        }
    }
}

#[test]
fn hosts_included_in_an_exclusive_rotation_store_its_notes_before_any_key_is_removed() {
    let (mut world, hosts) = cluster(6, 4);
    let notes = ["one".to_owned(), "t".repeat(fyrd_core::rotation::NOTE_MAX)];
    let plan = Plan::Exclusive {
        key: key(1),
        hosts: ["n1".to_owned(), "n2".to_owned()].into(),
    };

    world.rotate(hosts[0], plan, key(1), |run| run.notes = notes.to_vec());
    run_to_stage(&mut world, hosts[0], Stage::Remove(None));
    let stored: Vec<usize> = hosts
        .iter()
        .map(|&host| world.host(host).keys.notes.len())
        .collect();
    assert_eq!(stored, [2, 2, 2, 0]);
}

/// The excluded host suspects the others once it cannot decrypt their messages. Their refutations raise their
/// incarnations, which invalidates their confirmations.
#[test]
fn a_host_behind_a_relay_completes_a_rotation_after_its_incarnation_has_changed() {
    let (mut world, hosts) = cluster(3, 4);
    let leader = hosts[0];
    let far = hosts[2];
    world.net.links.cut(leader, far);
    world.host_mut(leader).keys.save_time = millis(1500);

    rotate_exclusively(&mut world, leader, &hosts[1..3], 1);
    run_to_stage(&mut world, leader, Stage::Use);
    let uses_new = |world: &World, host| {
        world
            .host(host)
            .keyring()
            .is_some_and(|ring| *ring.primary() == key(1))
    };
    assert!(world.run_until(millis(20_000), |world| uses_new(world, hosts[1])
        && uses_new(world, far)));

    world.crash(hosts[3]);
    world.command(far, Command::SetTags([("a".to_owned(), "b".to_owned())].into()));

    let end = await_outcome(&mut world, leader);
    assert_matches!(end, Progress::Done { .. });
    assert_keyrings(&world, &hosts[..3], &[1]);
}

#[test]
fn the_checker_detects_a_member_that_cannot_decrypt_its_peers() {
    let (mut world, hosts) = cluster(8, 3);
    let mut watch = Watch::with(vec![Box::new(Readable::default())]);
    world.plant(Fault::SkipInstall(hosts[2]));

    rotate(&mut world, hosts[0], 1);
    for _ in 0..20 {
        watch.run_for(&mut world, millis(10));
    }
    assert!(
        findings(&watch).contains("n2 cannot read"),
        "{}",
        findings(&watch)
    );

    // The leader notices it, too.
    await_outcome(&mut world, hosts[0]);
    assert!(hosts.iter().all(|&host| keys_of(&world, host)[0] == key(0)));
}

#[test]
fn a_rotation_waits_for_a_rebooting_member_as_long_as_its_timeout() {
    for (timeout, down_for, is_awaited) in [
        (30, 33, false),
        (120, 110, true),
        (240, 150, true),
        (240, 245, false),
    ] {
        let (mut world, hosts) = cluster(1, 3);
        world.ask(hosts[2], Command::Leave);
        world.stop(hosts[2]);
        rotate_with_timeout(&mut world, hosts[0], Duration::from_secs(timeout));

        world.run_for(Duration::from_secs(down_for));
        assert_eq!(
            last_rotation(&world, hosts[0]).is_running(),
            is_awaited,
            "{timeout} s"
        );
        world.start(hosts[2]);
        world.join_without_replay(hosts[2], hosts[0]);
        await_outcome(&mut world, hosts[0]);
        assert_keyrings(&world, &hosts[..2], &[1]);
        assert_keyrings(&world, &hosts[2..], &[u8::from(is_awaited)]);
    }
}
