//! Key rotations wait for slow members, but not for silent ones.

use fyrd_core::rotation::{Cause, Doubt, Progress, Stage};

use super::*;

#[test]
fn a_rotation_succeeds_with_round_trips_of_four_seconds() {
    for (round_trip, is_exclusive) in [(3500, false), (3500, true), (4000, false), (4000, true)] {
        for leader in [0, 3].map(HostId) {
            let (mut world, hosts) = cluster(1, 4, 0);
            set_round_trip(&mut world, hosts[3], millis(round_trip));
            let plan = if is_exclusive {
                let hosts = hosts
                    .iter()
                    .map(|&host| world.host(host).name().to_owned())
                    .collect();
                Plan::Exclusive { key: key(1), hosts }
            } else {
                ordinary()
            };

            world.rotate(leader, plan, key(1), |_| {});
            world.run_for(secs(40));
            let run = &world.host(leader).keys.led[0];
            assert!(run.is_done(), "{round_trip} ms: {:?}", run.progress);
        }
    }
}

#[test]
fn a_silent_member_is_named_after_three_seconds() {
    let (mut world, hosts) = cluster(1, 3, 0);
    world.freeze(hosts[2]);
    world.rotate(hosts[0], ordinary(), key(1), |_| {});
    let doubts = [(world.host(hosts[2]).name().to_owned(), Doubt::Silent)].into();

    for (wait, expected) in [
        (2900, Progress::Began(Stage::Survey)),
        (400, Progress::Waiting(doubts)),
    ] {
        world.run_for(millis(wait));
        let progress = &world.host(hosts[0]).keys.led[0].progress;
        assert_eq!(progress.last().expect("a report").1, expected);
    }
}

#[test]
fn a_member_that_falls_silent_in_the_switch_does_not_prolong_a_short_timeout() {
    for timeout in [2, 5] {
        let (mut world, hosts) = cluster(1, 3, 0);
        set_round_trip(&mut world, hosts[2], millis(100));
        world.rotate(hosts[0], ordinary(), key(1), |run| run.timeout = secs(timeout));
        for _ in 0..1000 {
            let progress = &world.host(hosts[0]).keys.led[0].progress;
            if !matches!(progress.last(), Some((_, Progress::Began(Stage::Use)))) {
                world.run_for(millis(5));
            }
        }

        world.freeze(hosts[2]);
        world.run_for(secs(7));
        assert_eq!(
            world.host(hosts[0]).keys.led[0].cause(),
            Some(&Cause::Timeout),
            "{timeout} s"
        );
        assert_eq!(*world.host(hosts[1]).keyring().expect("keys").primary(), key(0));
    }
}
