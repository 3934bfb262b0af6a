//! A join takes two round trips, unless its first exchange has to be a preview.

use fyrd_core::serf::MemberStatus;

use super::*;

const ROUND_TRIP_MS: u64 = 1200;

/// Runs until the host and one of the peers list each other, and returns the number of round trips that this takes.
fn round_trips_until_joined(world: &mut World, host: HostId, peers: &[HostId]) -> u64 {
    let has_joined = |world: &World| peers.iter().any(|&peer| world.all_alive(&[peer, host]));
    // The margin is for the disk, and for the random delay before a rejoin.
    world.run_for(millis(ROUND_TRIP_MS / 4));
    let count = (1..20).find(|_| {
        world.run_for(millis(ROUND_TRIP_MS));
        has_joined(world)
    });
    count.expect("a join")
}

#[test]
fn a_first_join_and_a_rejoin_take_two_round_trips() {
    for (size, old_events) in [(1, 0), (3, 0), (3, 40), (3, 100), (14, 0), (14, 100)] {
        let case = format!("{size} members, {old_events} events");
        let (mut world, peers) = cluster(1, size, 0);
        send_large_events(&mut world, peers[0], 0..old_events);
        world.run_for(secs(30));

        let far = add_host(&mut world, 7946);
        set_round_trip(&mut world, far, millis(ROUND_TRIP_MS));
        world.start(far);
        retry_join(&mut world, far, &peers[..size.min(3)]);
        assert_eq!(round_trips_until_joined(&mut world, far, &peers), 2, "{case}");

        send_large_events(&mut world, peers[0], 1000..1000 + old_events);
        world.run_for(secs(30));
        world.ask(far, Command::Leave);
        world.stop(far);
        world.take_events(far);
        send_event(&mut world, peers[0], "missed", Vec::new());
        world.run_for(secs(30));

        world.start(far);
        assert_eq!(round_trips_until_joined(&mut world, far, &peers), 2, "{case}");
        world.run_for(secs(5));
        assert_eq!(delivered_names(&world, far), ["missed"], "{case}");
    }
}

#[test]
fn no_member_learns_the_private_address_of_a_host_behind_nat() {
    let (mut world, peers) = cluster(1, 3, 1);
    let hidden = add_host(&mut world, 7946);
    world.net.links.hide(hidden, public_address());
    let private = world.host(hidden).addr();
    let name = world.host(hidden).name().to_owned();
    world.start(hidden);
    retry_join(&mut world, hidden, &peers[1..]);

    let has_joined = world.run_until(secs(30), |world| {
        for &peer in &peers {
            let members = world.host(peer).node().expect("a running node").members();
            let mut listed = members.iter().filter(|member| *member.name == *name);
            assert!(listed.all(|member| member.addr.socket(member.port) != private));
        }
        world.all_see(&peers, hidden, MemberStatus::Alive)
    });
    assert!(has_joined);
}

#[test]
fn a_seed_that_never_answers_does_not_make_a_new_host_run_old_events() {
    for is_frozen in [false, true] {
        let (mut world, peers) = cluster(1, 3, 0);
        let new = add_host(&mut world, 7946);
        if is_frozen {
            world.freeze(peers[0]);
        } else {
            world.net.links.partition(&[new], &peers[..1]);
        }
        world.start(new);
        retry_join(&mut world, new, &peers[..1]);

        world.run_for(secs(5));
        send_event(&mut world, peers[1], "reboot", Vec::new());
        world.run_for(secs(10));
        world.join_without_replay(new, peers[1]);
        assert!(world.run_until(secs(5), |world| world.all_alive(&[new, peers[1]])));
        send_event(&mut world, peers[1], "deploy", Vec::new());
        world.run_for(secs(130));

        assert_eq!(delivered_names(&world, new), ["deploy"], "frozen: {is_frozen}");
    }
}

/// The Serf seed needs two exchanges, and the other seed may accept the offer in between.
#[test]
fn a_new_host_handles_a_serf_members_event_that_is_sent_once_that_member_lists_it() {
    for serf_round_trip in [20, 200, 400, 450, 500, 600, 1200, 3000] {
        for is_serf_first in [false, true] {
            let (mut world, peers) = cluster(1, 2, 0);
            let serf = world.add_with("serf", |config| {
                config.profile =
                    Profile::parse("serf.toml", "base = 'wan'\nas_serf = true").expect("a profile");
            });
            world.join_without_replay(serf, peers[0]);
            world.run_for(secs(30));

            let new = add_host(&mut world, 7946);
            set_round_trip(&mut world, new, millis(ROUND_TRIP_MS));
            world
                .net
                .links
                .set(new, serf, Link::steady(millis(serf_round_trip) / 2));
            world.start(new);
            let seeds = if is_serf_first {
                [serf, peers[0]]
            } else {
                [peers[0], serf]
            };
            retry_join(&mut world, new, &seeds);

            let is_listed = |world: &World| world.all_see(&[serf], new, MemberStatus::Alive);
            assert!(world.run_until(secs(10), is_listed));
            send_event(&mut world, serf, "deploy", Vec::new());
            world.run_for(secs(130));
            assert_eq!(
                delivered_names(&world, new),
                ["deploy"],
                "{serf_round_trip} ms, Serf first: {is_serf_first}"
            );
        }
    }
}
