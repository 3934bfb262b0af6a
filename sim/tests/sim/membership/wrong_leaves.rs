//! A member is not listed as left because of an outdated leave, or that of its clone. Real leaves still spread.

use fyrd_core::rotation::Plan;
use fyrd_core::serf::{Answer, Command, MemberEventKind, MemberStatus};
use fyrd_core::swim::profile::Profile;
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{key, secs};

const A: HostId = HostId(0);
const B: HostId = HostId(1);
const C: HostId = HostId(2);
const D: HostId = HostId(3);

fn add_host(world: &mut World, name: &str) -> HostId {
    world.add_with(name, |config| {
        config.records = true;
        config.rejoin_after_leave = true;
    })
}

fn four_hosts(seed: u64) -> World {
    let mut config = WorldConfig::new(seed);
    config.profile = Profile::builtin("wan").expect("a profile");
    config.key = Some(key(0));
    let mut world = World::new(config);
    world.net.links.set_usual(Link::wan());
    add_host(&mut world, "a");
    for name in ["b", "c", "d"] {
        let host = add_host(&mut world, name);
        world.join_without_replay(host, A);
    }
    world.run_for(secs(30));
    assert!(world.all_alive(&[A, B, C, D]));
    world
}

fn leave(world: &mut World, host: HostId) {
    assert_eq!(world.ask(host, Command::Leave), Answer::Done);
    world.stop(host);
}

/// `d` leaves. While `b` is cut off or down, `d` rejoins and fails. `b` returns so many seconds later.
fn after_missed_return(seed: u64, is_down: bool, delay_secs: u64) -> World {
    let mut world = four_hosts(seed);
    leave(&mut world, D);
    world.run_for(secs(10));
    if is_down {
        world.vanish(B);
    } else {
        world.net.links.partition(&[B], &[A, C, D]);
    }
    world.start(D);
    world.run_for(secs(20));
    world.vanish(D);
    world.run_for(secs(delay_secs));

    if is_down {
        world.start(B);
    } else {
        world.net.links.heal();
    }
    world.run_for(secs(600));
    world
}

#[test]
fn an_old_leave_does_not_override_a_later_failure() {
    for is_down in [false, true] {
        for delay_secs in [0, 1, 5, 20, 60, 200] {
            let mut world = after_missed_return(delay_secs, is_down, delay_secs);
            assert!(
                world.all_see(&[A, C], D, MemberStatus::Failed),
                "down: {is_down}, {delay_secs} s"
            );

            world.rotate(A, Plan::ordinary(), key(1), |_| {});
            world.run_for(secs(90));
            world.start(D);
            assert!(world.run_until(secs(30), |world| world.all_alive(&[A, B, C, D])));
        }
    }
}

#[test]
fn a_host_that_hears_of_the_failure_but_not_of_the_return_spreads_no_leave() {
    for seed in 0..10 {
        let mut world = four_hosts(seed);
        leave(&mut world, D);
        world.net.links.partition(&[B], &[A, C, D]);
        world.start(D);
        world.run_for(secs(10));
        world.crash(D);
        assert!(world.run_until(secs(120), |world| world.all_see(&[A], D, MemberStatus::Failed)));

        world.net.links.heal();
        world.run_for(secs(2));
        world.join_without_replay(B, A);
        world.run_for(secs(120));
        assert!(world.all_see(&[A, C], D, MemberStatus::Failed), "seed {seed}");
    }
}

#[test]
fn a_disagreement_on_a_leave_causes_no_extra_push_pulls() {
    let mut world = after_missed_return(1, false, 200);
    assert!(world.all_see(&[B], D, MemberStatus::Left));
    let before = world.host(B).counters().streams_dialled;
    world.run_for(secs(600));
    let streams = world.host(B).counters().streams_dialled - before;
    assert!(streams <= 10, "{streams} streams");
}

#[test]
fn force_leave_on_either_side_ends_the_disagreement() {
    for host in [A, B] {
        let mut world = after_missed_return(1, false, 200);
        let name = "d".to_owned();
        world.ask(host, Command::ForceLeave { name, prune: false });
        world.run_for(secs(5));
        assert!(world.all_see(&[A, B, C], D, MemberStatus::Left), "{host:?}");
    }
}

#[test]
fn a_leave_that_only_one_host_has_seen_spreads() {
    let mut world = after_missed_return(1, false, 200);
    world.start(D);
    world.run_for(secs(30));
    world.net.links.partition(&[A, C], &[B, D]);
    leave(&mut world, D);
    world.run_for(secs(300));
    assert!(world.all_see(&[A, C], D, MemberStatus::Failed));

    world.net.links.heal();
    assert!(world.run_until(secs(300), |world| world.all_see(
        &[A, B, C],
        D,
        MemberStatus::Left
    )));
}

/// Returns a clone of `d` whose vote on its name is running.
fn add_clone(world: &mut World) -> HostId {
    let clone = add_host(world, "d");
    world.join_without_replay(clone, A);
    world.run_for(secs(3));
    assert_eq!(world.host(clone).lost_name, None);
    clone
}

#[test]
fn a_clone_that_restarts_during_the_vote_announces_no_leave_but_records_it() {
    for seed in 0..8 {
        let mut world = four_hosts(seed);
        let clone = add_clone(&mut world);
        leave(&mut world, clone);
        world.start(clone);
        assert!(world.host(clone).config.left, "seed {seed}");

        assert!(
            world.run_until(secs(30), |world| world.host(clone).lost_name.is_some()),
            "seed {seed}"
        );
        assert_eq!(world.host(D).lost_name, None, "seed {seed}");
        for host in [A, B, C] {
            let leaves = world.host(host).member_events(MemberEventKind::Leave, "d");
            assert_eq!(leaves, [], "seed {seed}");
        }
    }
}

#[test]
fn the_leave_of_the_original_is_heard_while_a_clone_runs() {
    for seed in 0..8 {
        let mut world = four_hosts(seed);
        let clone = add_clone(&mut world);
        // This makes the original hold a vote, too.
        world.join_without_replay(clone, D);
        world.run_for(secs(1));
        leave(&mut world, D);
        for host in [A, B, C] {
            let leaves = world.host(host).member_events(MemberEventKind::Leave, "d");
            assert_eq!(leaves.len(), 1, "seed {seed}");
        }
    }
}
