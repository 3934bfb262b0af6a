//! Only a member's list counts against an address.

use fyrd_core::serf::Command;

use super::*;

#[test]
fn a_host_that_has_left_and_runs_alone_raises_no_alarm_and_is_not_pulled_back() {
    for (seed, has_failed_member) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut world = World::new(WorldConfig::new(seed));
        let leaver = world.add("leaver");
        let stays = add(&mut world, "stays");
        world.start(stays);
        world.join(stays, leaver);
        world.run_for(secs(10));
        if has_failed_member {
            let third = world.add("third");
            world.join(third, leaver);
            world.run_for(secs(10));
            world.crash(third);
        }
        world.ask(leaver, Command::Leave);
        world.crash(leaver);
        world.run_for(secs(60));
        world.start(leaver);
        let is_wrong = |world: &World| obstacle(world, stays).is_some() || world.node(leaver).known() > 1;
        assert!(
            !world.run_until(secs(300), is_wrong),
            "seed {seed}, {has_failed_member}"
        );
    }
}

#[test]
fn one_of_two_hosts_notices_that_the_other_cannot_reach_it() {
    let mut world = World::new(WorldConfig::new(1));
    let peer = world.add("peer");
    let host = add(&mut world, "host");
    start(&mut world, host, &[peer]);
    world.run_for(secs(10));
    hide(&mut world, host);
    assert!(world.run_until(secs(120), |world| obstacle(world, host).is_some()));
}
