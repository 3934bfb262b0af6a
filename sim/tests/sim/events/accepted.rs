//! An accepted event is handled, whenever it is sent: at boot, together with others, or while the only other host is off.

use std::assert_matches;

use fyrd_core::serf::{Answer, Command, Event, RetryJoin, Seeds};
use fyrd_core::swim::profile::Profile;
use fyrd_keys::{Cipher, Key};
use fyrd_sim::check::{ExactlyOnce, Watch};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{delivered_names, millis};

/// A cluster with the `wan` profile, encryption and snapshots.
fn cluster(seed: u64, count: usize) -> (World, Vec<HostId>) {
    let mut world = World::new(WorldConfig {
        key: Key::from_bytes(Cipher::Aes256Gcm, &[1; 32]).ok(),
        profile: Profile::builtin("wan").unwrap(),
        ..WorldConfig::new(seed)
    });
    let hosts: Vec<HostId> = (0..count).map(|_| add_stopped_host(&mut world)).collect();

    for &host in &hosts {
        world.start(host);
    }
    for &host in &hosts[1..] {
        retry_join(&mut world, host, &hosts[..1]);
    }
    world.run_for(millis(70_000));
    (world, hosts)
}

/// A new host that is down.
fn add_stopped_host(world: &mut World) -> HostId {
    let host = world.add_with(&format!("n{}", world.hosts().count()), |config| {
        config.records = true;
        config.rejoin_after_leave = true;
        config.profile.serf.tombstone_timeout = millis(60_000);
    });
    world.crash(host);
    host
}

fn retry_join(world: &mut World, host: HostId, seeds: &[HostId]) {
    let retry = Some(RetryJoin {
        names: seeds
            .iter()
            .map(|&seed| world.host(seed).name().to_owned())
            .collect(),
        every: millis(30_000),
        max: None,
    });
    let joined = Vec::new();
    world.seeds(host, Seeds { joined, retry });
}

fn start_expecting_seeds(world: &mut World, host: HostId) {
    world.host_mut(host).has_seeds = true;
    world.start(host);
}

fn event(name: &str, payload: &str, coalesce: bool) -> Command {
    let name = name.to_owned();
    let payload = payload.into();
    Command::UserEvent {
        name,
        payload,
        coalesce,
    }
}

fn send(world: &mut World, host: HostId, name: &str) {
    let id = world.command(host, event(name, "", false));
    assert_eq!(world.host(host).answers[&id].1, Answer::Done);
}

#[test]
fn a_host_that_joins_a_partitioned_seed_gets_exactly_the_events_since_its_join() {
    let (mut world, hosts) = cluster(1, 3);
    let seed = hosts[0];
    let others = &hosts[1..];
    let new = add_stopped_host(&mut world);
    let mut watch = Watch::with(vec![Box::new(ExactlyOnce::default())]);

    world.net.links.partition(&[seed, new], others);
    send(&mut world, others[0], "before the join");
    watch.run_for(&mut world, millis(200_000));
    start_expecting_seeds(&mut world, new);
    retry_join(&mut world, new, &[seed]);
    watch.run_for(&mut world, millis(19_000));
    send(&mut world, others[0], "before the contact");
    watch.run_for(&mut world, millis(60_000));

    world.net.links.heal();
    watch.run_for(&mut world, millis(200_000));
    send(&mut world, others[0], "later");
    watch.run_for(&mut world, millis(1000));

    assert_eq!(delivered_names(&world, new), ["before the contact", "later"]);
    assert!(!watch.is_waiting() && watch.exemptions().is_empty());
}

#[test]
fn an_event_at_boot_follows_those_that_the_host_has_missed() {
    let (mut world, hosts) = cluster(1, 3);
    world.crash(hosts[2]);
    for name in ["v2", "v3"] {
        send(&mut world, hosts[0], name);
    }
    world.run_for(millis(60_000));

    world.start(hosts[2]);
    for name in ["v4", "v5"] {
        send(&mut world, hosts[2], name);
    }
    world.run_for(millis(900));

    for host in hosts {
        assert_eq!(delivered_names(&world, host), ["v2", "v3", "v4", "v5"]);
    }
}

#[test]
fn an_event_at_boot_waits_only_while_a_join_is_pending() {
    let [live, silent, refusing, itself] = [0, 1, 2, 3].map(HostId);
    for (seeds, wait) in [
        (&[live][..], 0),
        (&[live, silent], 1000),
        (&[refusing], 60_000),
        (&[itself], 0),
        (&[itself, refusing], 0),
    ] {
        let (mut world, _) = cluster(1, 3);
        world.vanish(silent);
        world.crash(refusing);
        assert_eq!(add_stopped_host(&mut world), itself);
        start_expecting_seeds(&mut world, itself);
        send(&mut world, itself, "up");
        assert!(delivered_names(&world, itself).is_empty());

        let start = world.now();
        retry_join(&mut world, itself, seeds);
        world.run_until(millis(70_000), |world| {
            delivered_names(world, itself) == ["up"] || !world.host(itself).unstamped_deliveries().is_empty()
        });
        let waited = world.now().since(start);
        assert!(
            (millis(wait)..=millis(wait + 100)).contains(&waited),
            "{seeds:?}: {waited:?}"
        );
    }
}

#[test]
fn an_event_at_boot_reaches_a_seed_that_starts_after_the_first_tries_to_join() {
    for late in [3_000, 45_000] {
        let (mut world, _) = cluster(1, 1);
        let [seed, new] = [(); 2].map(|()| add_stopped_host(&mut world));
        start_expecting_seeds(&mut world, new);
        retry_join(&mut world, new, &[seed]);
        world.run_for(millis(500));
        send(&mut world, new, "up");
        world.run_for(millis(late));
        world.start(seed);
        world.run_for(millis(120_000));
        assert_eq!(delivered_names(&world, seed), ["up"], "{late} ms");
    }
}

#[test]
fn without_a_snapshot_queued_boot_events_keep_their_order_on_leave_and_timeout() {
    for leaves in [false, true] {
        let (mut world, _) = cluster(1, 1);
        let host = add_stopped_host(&mut world);
        world.host_mut(host).config.records = false;
        start_expecting_seeds(&mut world, host);
        world.run_for(millis(55_000));
        let too_large = world.ask(host, event("large", &"x".repeat(500), false));
        assert_matches!(too_large, Answer::Failed(_));

        let mut names: Vec<String> = (0..255).map(|number| number.to_string()).collect();
        for name in &names {
            send(&mut world, host, name);
        }
        world.run_for(millis(6000));
        assert!(delivered_names(&world, host).is_empty());

        if leaves {
            world.command(host, Command::Leave);
        } else {
            send(&mut world, host, "late");
            names.push("late".to_owned());
        }
        assert_eq!(delivered_names(&world, host), names);
    }
}

#[test]
fn a_host_without_seeds_or_peers_sends_at_once() {
    let (mut world, hosts) = cluster(1, 1);
    world.crash(hosts[0]);
    world.start(hosts[0]);
    send(&mut world, hosts[0], "up");
    assert_eq!(delivered_names(&world, hosts[0]), ["up"]);
}

#[test]
fn only_concurrent_coalescable_events_of_one_name_share_a_lamport_time() {
    // Each event has the pause before it, its sender, its name, whether it is coalescable, and its Lamport time.
    for events in [
        [
            (0, 0, "a", true, 1),
            (200, 1, "a", true, 1),
            (200, 2, "a", true, 1),
        ],
        [
            (0, 0, "a", true, 1),
            (300, 1, "a", true, 1),
            (300, 2, "a", true, 2),
        ],
        [(0, 0, "a", true, 1), (50, 1, "a", true, 1), (50, 1, "a", true, 2)],
        [(0, 0, "a", true, 1), (50, 1, "a", true, 1), (50, 0, "a", true, 2)],
        [
            (0, 0, "a", true, 1),
            (50, 1, "b", true, 2),
            (50, 2, "b", false, 3),
        ],
        [
            (0, 0, "a", true, 1),
            (50, 1, "a", false, 2),
            (50, 2, "a", true, 3),
        ],
    ] {
        let (mut world, hosts) = cluster(1, 3);
        for (number, (pause, sender, name, coalesce, _)) in events.into_iter().enumerate() {
            world.run_for(millis(pause));
            world.command(hosts[sender], event(name, &number.to_string(), coalesce));
        }
        world.run_for(millis(500));

        for host in hosts {
            let ltimes = world
                .host(host)
                .events
                .iter()
                .filter_map(|(_, event)| match **event {
                    Event::User { ltime, .. } => Some(ltime),
                    _ => None,
                });
            assert_eq!(Vec::from_iter(ltimes), events.map(|event| event.4), "{events:?}");
        }
    }
}

/// Coalescing may have delivered the earlier event already, and then nothing would run after the later one.
#[test]
fn a_repeat_of_the_only_event_at_a_lamport_time_gets_the_next_time() {
    for (payloads, expected) in [
        (["ok", "ok", "ok"], &[(1, "ok"), (2, "ok"), (3, "ok")][..]),
        (["ok", "fail", "ok"], &[(1, "ok"), (1, "fail"), (1, "ok")]),
        (["ok", "ok", "fail"], &[(1, "ok"), (2, "ok"), (2, "fail")]),
    ] {
        let (mut world, hosts) = cluster(1, 3);
        for (&host, payload) in hosts.iter().zip(payloads) {
            world.command(host, event("a", payload, true));
            world.run_for(millis(100));
        }

        for host in hosts {
            let events = world.host(host).events.iter();
            let heard = events.filter_map(|(_, event)| match &**event {
                Event::User { ltime, payload, .. } => Some((*ltime, str::from_utf8(payload).unwrap())),
                _ => None,
            });
            assert_eq!(Vec::from_iter(heard), expected);
        }
    }
}

#[test]
fn concurrent_senders_keep_their_own_order_over_slow_lossy_links() {
    let mut late = 0;
    let mut all = 0;
    for seed in 0..40 {
        let (mut world, hosts) = cluster(seed, 10);
        world.net.links.set_usual(Link {
            latency_min: millis(20),
            latency_max: millis(120),
            loss: 0.05,
            ..Link::default()
        });

        for number in 0..3 {
            for &sender in &hosts[..3] {
                world.command(sender, event(&sender.0.to_string(), &number.to_string(), false));
            }
            world.run_for(millis(20));
        }
        world.run_for(millis(30_000));

        for &host in &hosts {
            let events = world.host(host).user_events();
            assert_eq!((events.len(), world.node(host).missed_events()), (9, 0));
            for (place, (sender, number)) in events.iter().enumerate() {
                all += 1;
                late += usize::from(
                    events[..place]
                        .iter()
                        .any(|earlier| earlier.0 == *sender && earlier.1 > *number),
                );
            }
        }
    }

    assert_eq!(late, 0, "of {all}");
}

/// A host that has forgotten its only peer, has sent `deploy`, and has restarted. Both have handled `first`.
fn lone_restarted_sender(seed: u64) -> (World, HostId, HostId) {
    let (mut world, hosts) = cluster(seed, 2);
    let [a, b] = hosts[..] else { unreachable!() };
    send(&mut world, a, "first");
    world.run_for(millis(1000));
    world.ask(b, Command::Leave);
    world.crash(b);
    assert!(world.run_until(millis(200_000), |world| world.node(a).known() == 1));

    send(&mut world, a, "deploy");
    world.crash(a);
    world.start(a);
    world.run_for(millis(5000));
    (world, a, b)
}

#[test]
fn a_host_that_its_only_peer_has_forgotten_catches_up() {
    for seed in 0..8 {
        let (mut world, a, b) = lone_restarted_sender(seed);
        world.start(b);
        world.run_for(millis(seed * 3000 + 500));
        send(&mut world, a, "next");
        world.run_until(millis(20_000), |world| delivered_names(world, b).len() == 3);
        assert_eq!(
            delivered_names(&world, b),
            ["first", "deploy", "next"],
            "seed {seed}"
        );
    }
}

#[test]
fn a_lone_host_that_joins_a_cluster_with_the_same_key_and_first_event_brings_no_events() {
    for was_called in [false, true] {
        let (mut world, moved, _) = lone_restarted_sender(1);
        let [caller, production] = [(); 2].map(|()| add_stopped_host(&mut world));
        world.start(production);
        send(&mut world, production, "first");
        if was_called {
            world.start(caller);
            retry_join(&mut world, caller, &[moved]);
            world.run_for(millis(20_000));
        }

        retry_join(&mut world, moved, &[production]);
        world.run_for(millis(10_000));
        world.join_without_replay(production, moved);
        world.run_for(millis(300_000));
        assert_eq!(delivered_names(&world, production), ["first"]);
    }
}
