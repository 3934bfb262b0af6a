//! Only the member lists of current members are evidence that an address is unreachable.

use fyrd_core::serf::Command;

use super::*;

#[test]
fn a_former_member_running_alone_causes_no_address_warning_and_is_not_rejoined() {
    for row @ (is_joiner, pause, has_failed_member) in [
        (true, 2, false),
        (false, 2, false),
        (true, 8, true),
        (false, 60, true),
    ] {
        let mut world = World::new(WorldConfig::new(1));
        let leaver = world.add("leaver");
        let stays = add_stopped_host(&mut world, "stays");
        world.start(stays);
        if is_joiner {
            world.join_without_replay(stays, leaver);
        } else {
            world.join_without_replay(leaver, stays);
        }
        world.run_for(secs(10));
        if has_failed_member {
            let third = world.add("third");
            world.join_without_replay(third, leaver);
            world.run_for(secs(10));
            world.crash(third);
        }

        world.ask(leaver, Command::Leave);
        world.crash(leaver);
        world.run_for(secs(pause));
        world.start(leaver);

        let is_wrong = |world: &World| {
            world.node(stays).stats().accused > 0
                || obstacle(world, stays).is_some()
                || world.node(leaver).known() > 1
        };
        assert!(!world.run_until(secs(300), is_wrong), "{row:?}");
    }
}

#[test]
fn a_host_reports_itself_unreachable_when_nat_blocks_its_only_peer() {
    let mut world = World::new(WorldConfig::new(1));
    let peer = world.add("peer");
    let host = add_stopped_host(&mut world, "host");
    start_with_seeds(&mut world, host, &[peer]);
    world.run_for(secs(10));

    put_behind_nat(&mut world, host);
    assert!(world.run_until(secs(120), |world| obstacle(world, host).is_some()));
}
