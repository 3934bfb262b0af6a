//! A new host does not download the events that it skips, and misses none that it is owed.

use super::*;

const OLD_EVENTS: usize = 200;

fn cluster_with_events(seed: u64) -> (World, Vec<HostId>) {
    let (mut world, hosts) = cluster(seed, 3, 0);
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    for _ in 0..OLD_EVENTS {
        send_event(
            &mut world,
            hosts[0],
            "old",
            (0..300).map(|_| rng.random()).collect(),
        );
        world.run_for(millis(100));
    }
    world.run_for(secs(30));
    (world, hosts)
}

#[test]
fn a_new_host_downloads_no_old_events_in_its_join_or_later() {
    let (mut world, hosts) = cluster_with_events(1);
    let far = add_host(&mut world, 7946);
    set_round_trip(&mut world, far, secs(3));
    world.tap();
    world.start(far);
    retry_join(&mut world, far, &hosts);
    world.run_for(secs(180));

    assert!(world.all_alive(&[hosts[0], far]));
    let to_far = world.host(far).addr();
    let packets = world.tapped();
    let streams = packets
        .iter()
        .filter(|packet| packet.to == to_far && !packet.is_datagram);
    let bytes: usize = streams.map(|packet| packet.bytes.len()).sum();
    assert!(bytes < 15_000, "{bytes} bytes");
}

#[test]
fn a_new_host_handles_each_event_from_its_join_on_once() {
    for round_trip in [10, 600, 3000] {
        let (mut world, hosts) = cluster_with_events(round_trip);
        let far = add_host(&mut world, 7946);
        set_round_trip(&mut world, far, millis(round_trip));
        world.start(far);
        retry_join(&mut world, far, &hosts);

        let mut owed = Vec::new();
        for number in 0..100 {
            if world.all_alive(&[hosts[1], far]) {
                owed.push(number.to_string());
            }
            send_event(&mut world, hosts[1], &number.to_string(), Vec::new());
            world.run_for(millis(300));
        }
        world.run_for(secs(10));

        let handled = event_names(&world, far);
        assert!(!owed.is_empty() && handled.ends_with(&owed), "{handled:?}");
        assert!(
            event_names(&world, hosts[1])[OLD_EVENTS..].ends_with(&handled),
            "{handled:?}"
        );
    }
}

#[test]
fn a_replay_and_a_restart_get_their_events_in_the_join() {
    let (mut world, hosts) = cluster_with_events(1);
    let far = add_host(&mut world, 7946);
    world.start_with(far, |config| config.replay = true);
    retry_join(&mut world, far, &hosts);
    world.run_for(millis(400));
    assert_eq!(event_names(&world, far).len(), OLD_EVENTS);

    world.run_for(secs(30));
    world.crash(far);
    world.take_events(far);
    send_event(&mut world, hosts[0], "missed", Vec::new());
    world.run_for(secs(30));
    world.start(far);
    world.run_for(millis(400));
    assert_eq!(event_names(&world, far), ["missed"]);
}
