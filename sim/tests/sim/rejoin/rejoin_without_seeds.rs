//! Hosts find their cluster without seeds: after a partition that outlasts `reconnect_timeout`, and after they
//! have swapped addresses (docs/internals/membership.md#dialling).

use std::time::Duration;

use fyrd_core::serf::memory::PersistedState;
use fyrd_core::serf::{Answer, Command, MemberEventKind, MemberStatus};
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::secs;

const RECONNECT_TIMEOUT: Duration = Duration::from_secs(300);

fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut config = WorldConfig::new(seed);
    config.profile.serf.reconnect_timeout = RECONNECT_TIMEOUT;
    let mut world = World::new(config);
    let add = |number| world.add_with(&format!("n{number}"), |config| config.records = true);
    let hosts: Vec<HostId> = (0..count).map(add).collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));
    (world, hosts)
}

/// Runs until each of the hosts lists only this many members.
fn run_until_reaped(world: &mut World, hosts: &[HostId], known: usize) {
    let reaped = |world: &World| hosts.iter().all(|host| world.node(*host).known() == known);
    assert!(world.run_until(RECONNECT_TIMEOUT * 4, reaped));
}

/// Removes the addresses that two partitioned sides keep of each other.
pub fn forget_each_other(world: &mut World, one: &[HostId], other: &[HostId]) {
    for (side, lost) in [(one, other), (other, one)] {
        for &host in lost {
            let name = world.host(host).name().to_owned();
            world.ask(side[0], Command::ForceLeave { name, prune: true });
        }
    }
    // Let the leave intents finish spreading, so that they never reach the other side.
    world.run_for(secs(60));
}

/// Crashes a host, and returns what its disk holds.
fn crash_and_read_snapshot(world: &mut World, host: HostId) -> PersistedState {
    let mut persisted = PersistedState::default();
    world.crash(host);
    world.start_with(host, |config| persisted = config.memory.clone());
    world.crash(host);
    persisted
}

#[test]
fn sides_that_have_reaped_each_other_meet_again_even_after_a_restart() {
    for (seed, count, cut, restarts) in [
        (1, 2, 1, false),
        (2, 5, 1, true),
        (3, 6, 3, false),
        (4, 6, 3, true),
        (5, 7, 3, true),
    ] {
        let (mut world, hosts) = cluster(seed, count);
        let (one, other) = hosts.split_at(cut);
        world.net.links.partition(one, other);
        run_until_reaped(&mut world, one, one.len());
        run_until_reaped(&mut world, other, other.len());

        if restarts {
            for &host in &hosts {
                world.crash(host);
                world.start(host);
                assert_eq!(world.node(host).known(), 1, "reaped members are not listed again");
            }
        }
        world.run_for(RECONNECT_TIMEOUT * 2);
        let name = world.host(other[0]).name();
        let reaps = world.host(one[0]).member_events(MemberEventKind::Reap, name);
        assert_eq!(reaps.len(), 1, "seed {seed}");
        world.net.links.heal();

        let met = world.run_until(secs(300), |world| world.all_alive(&hosts));
        assert!(met, "seed {seed}");
    }
}

#[test]
fn an_isolated_host_keeps_16_reaped_addresses_and_dials_one_every_30_s() {
    let (mut world, hosts) = cluster(6, 25);
    for host in &hosts[1..] {
        world.crash(*host);
    }
    run_until_reaped(&mut world, &hosts[..1], 1);

    let dials = |world: &World| world.host(hosts[0]).counters().streams_dialled;
    let before = dials(&world);
    world.run_for(secs(3000));
    let dialled = dials(&world) - before;
    assert!((90..=101).contains(&dialled), "{dialled}");
    assert_eq!(crash_and_read_snapshot(&mut world, hosts[0]).members.len(), 16);
}

#[test]
fn a_host_in_a_healthy_cluster_keeps_no_reaped_member_in_its_snapshot() {
    let (mut world, hosts) = cluster(7, 5);
    world.crash(hosts[3]);
    world.crash(hosts[4]);
    run_until_reaped(&mut world, &hosts[..3], 3);
    assert_eq!(crash_and_read_snapshot(&mut world, hosts[0]).members.len(), 2);
}

#[test]
fn a_host_drops_reaped_members_from_its_snapshot_once_it_has_rejoined() {
    let (mut world, hosts) = cluster(8, 5);
    world.net.links.partition(&hosts[..1], &hosts[1..]);
    world.crash(hosts[4]);
    run_until_reaped(&mut world, &hosts[..1], 1);

    world.net.links.heal();
    assert!(world.run_until(secs(300), |world| world.all_alive(&hosts[..4])));
    world.run_for(secs(60));
    assert_eq!(crash_and_read_snapshot(&mut world, hosts[0]).members.len(), 3);
}

#[test]
fn the_snapshot_keeps_no_reaped_member_that_left_or_was_forced_to_leave() {
    let (mut world, hosts) = cluster(9, 7);
    assert_eq!(world.ask(hosts[6], Command::Leave), Answer::Done);
    for host in &hosts[2..] {
        world.crash(*host);
    }
    run_until_reaped(&mut world, &hosts[..2], 3);

    for (name, prune) in [("n4", false), ("n5", true)] {
        let name = name.to_owned();
        world.ask(hosts[0], Command::ForceLeave { name, prune });
    }
    world.run_for(secs(10));

    for &host in &hosts[..2] {
        let members = crash_and_read_snapshot(&mut world, host).members;
        let failed = members.iter().filter(|it| it.status == MemberStatus::Failed);
        assert_eq!(failed.map(|it| &*it.facts.name).collect::<Vec<_>>(), ["n2", "n3"]);
    }
}

#[test]
fn hosts_that_come_back_with_each_others_addresses_find_each_other() {
    for (seed, count, shift, had_failed) in [
        (10, 4, 1, false),
        (11, 12, 6, false),
        (12, 12, 5, false),
        (13, 4, 1, true),
    ] {
        let (mut world, hosts) = cluster(seed, count);
        if had_failed {
            // The switch loses power before the hosts do.
            for place in 1..count {
                world.net.links.partition(&hosts[..place], &hosts[place..]);
            }
            world.run_for(secs(120));
            world.net.links.heal();
        }
        for host in &hosts {
            world.crash(*host);
        }

        let states: Vec<PersistedState> = hosts
            .iter()
            .map(|host| crash_and_read_snapshot(&mut world, *host))
            .collect();
        for (place, &host) in hosts.iter().enumerate() {
            let was = (place + shift) % count;
            world.host_mut(host).config.name = format!("n{was}");
            world.start_with(host, |config| config.memory = states[was].clone());
        }

        let within = secs(if had_failed { 120 } else { 30 });
        assert!(
            world.run_until(within, |world| world.all_alive(&hosts)),
            "seed {seed}"
        );
    }
}

#[test]
fn an_unknown_node_at_a_members_address_is_not_joined_and_learns_of_no_member() {
    let (mut world, hosts) = cluster(14, 2);
    for host in &hosts {
        world.crash(*host);
    }
    world.host_mut(hosts[1]).config.name = "stranger".to_owned();
    world.start_with(hosts[1], |config| config.memory = PersistedState::default());

    world.start(hosts[0]);
    world.run_for(secs(600));
    assert_eq!(hosts.iter().map(|host| world.node(*host).known()).max(), Some(1));
}
