//! A leave outlasts a short gap in the link, and does not outlast a restart.

use fyrd_core::serf::MemberStatus;

use super::*;

#[test]
fn a_leave_that_begins_in_a_short_gap_is_heard() {
    for size in [2, 3, 5] {
        let (mut world, hosts) = cluster(1, size, 0);
        world.net.links.partition(&hosts[..1], &hosts[1..]);
        world.command(hosts[0], Command::Leave);
        world.run_for(millis(950));
        world.net.links.heal();
        world.ask(hosts[0], Command::Leave);
        world.stop(hosts[0]);

        world.run_for(secs(2));
        assert!(
            world.all_see(&hosts[1..], hosts[0], MemberStatus::Left),
            "{size} hosts"
        );
        assert_eq!(world.failures(&hosts[1..], &hosts), [], "{size} hosts");
    }
}

#[test]
fn a_repeated_leave_that_arrives_after_the_restart_is_ignored() {
    let (mut world, hosts) = cluster(1, 2, 0);
    let far = add_host(&mut world, 7946);
    world.start(far);
    retry_join(&mut world, far, &hosts);
    world.run_for(secs(30));

    world.command(far, Command::Leave);
    world.run_for(millis(950));
    set_round_trip(&mut world, far, secs(6));
    world.ask(far, Command::Leave);
    world.stop(far);
    set_round_trip(&mut world, far, millis(10));
    world.start(far);

    world.run_for(secs(1));
    assert!(!world.run_until(secs(30), |world| !world.all_see(&hosts, far, MemberStatus::Alive)));
}
