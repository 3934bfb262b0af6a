//! User events arrive exactly once, even in bursts and on an unreliable network.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fyrd_core::serf::{Answer, Command, JoinTarget};
use fyrd_core::wire::{Message, Scratch, SerfMessage, UserEvent, decode_datagram};
use fyrd_sim::{World, WorldConfig};

use crate::support::{delivered_names, encode_serf, secs, unreliable_link, user_event};

const SEEDS: [u64; 4] = [11, 12, 13, 14];

fn world(seed: u64) -> World {
    World::new(WorldConfig::new(seed))
}

fn forged_event(ltime: u64, name: &str, payload: &[u8]) -> Vec<u8> {
    encode_serf(&SerfMessage::UserEvent(UserEvent {
        ltime,
        name,
        payload,
        coalesce: false,
        ..UserEvent::default()
    }))
}

#[test]
fn user_events_arrive_exactly_once_on_an_unreliable_network() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(12);
        world.net.links.set_usual(unreliable_link());

        let mut sent = BTreeSet::new();
        for i in 0..24_u8 {
            let host = hosts[usize::from(i) % hosts.len()];
            assert_eq!(world.ask(host, user_event("deploy", [i])), Answer::Done);
            sent.insert(vec![i]);
            // Several at once, then a pause, so that senders share Lamport times and then do not.
            if i % 8 == 7 {
                world.run_for(secs(1));
            }
        }
        world.run_for(secs(90));
        for &host in &hosts {
            let seen: Vec<_> = world
                .host(host)
                .user_events()
                .into_iter()
                .map(|(_, payload)| payload)
                .collect();
            assert_eq!(seen.len(), sent.len(), "seed {seed}, {host:?}: lost or doubled");
            assert_eq!(
                seen.into_iter().collect::<BTreeSet<_>>(),
                sent,
                "seed {seed}, {host:?}"
            );
        }
    }
}

#[test]
fn a_burst_from_every_node_at_one_lamport_time_is_delivered_whole() {
    let mut world = world(5);
    let hosts = world.cluster(15);
    for (i, &host) in hosts.iter().enumerate() {
        for j in 0..20_u8 {
            world.command(host, user_event("burst", [i as u8, j]));
        }
    }
    world.run_for(secs(30));

    for &host in &hosts {
        assert_eq!(world.host(host).user_events().len(), 15 * 20);
    }
}

#[test]
fn an_event_that_fits_no_packet_travels_by_push_pull_and_leaves_no_backlog() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(12);
        let speaker = world.add_with("speaker", |config| config.user_event_size_limit = 9216);
        world.join_without_replay(speaker, hosts[0]);
        world.run_for(secs(10));
        assert_eq!(world.ask(speaker, user_event("long", [7; 9000])), Answer::Done);
        let heard = |world: &World| {
            hosts
                .iter()
                .all(|&host| world.host(host).user_events().len() == 1)
        };
        assert!(
            world.run_until(secs(30), heard),
            "seed {seed}: not all have heard it"
        );
        assert_eq!(world.node(speaker).stats().event_queue, 0, "seed {seed}");
    }
}

#[test]
fn a_mass_join_does_not_starve_user_events() {
    let mut world = world(1);
    let hosts = world.cluster(40);
    world.run_for(secs(30));

    for i in 0..60 {
        let late = world.add_with(&format!("late-node-with-a-name-{i}"), |config| {
            config.tags = [("text".to_owned(), "x".repeat(150))].into();
        });
        world.join_without_replay(late, hosts[0]);
    }
    world.run_for(Duration::from_millis(600));
    for i in 0..10 {
        assert_eq!(world.ask(hosts[7], user_event("busy", [i; 300])), Answer::Done);
    }

    let sent = world.now();
    let heard = |world: &World| {
        hosts
            .iter()
            .all(|&host| world.host(host).user_events().len() == 10)
    };
    assert!(
        world.run_until(secs(6), heard),
        "after {:?}",
        world.now().since(sent)
    );
}

#[test]
fn events_of_one_lamport_time_are_told_apart_and_old_ones_are_dropped() {
    let mut world = world(1);
    let hosts = world.cluster(2);
    let from = world.host(hosts[1]).addr();
    let mut expected = Vec::new();

    for (ltime, name, payload, delivered) in [
        (9000, "a", &b"1"[..], true),
        (9000, "a", b"2", true),
        (9000, "b", b"1", true),
        (9000, "a", b"1", false),
        // The clock is at 9001 now: 9001 - 8192 = 809 is the oldest that counts.
        (808, "old", b"", false),
        (809, "edge", b"", true),
        (809, "edge", b"", false),
        (3000, "late", b"", true),
        (9001, "next", b"", true),
        (809, "edge again", b"", false),
    ] {
        world.forge(from, hosts[0], forged_event(ltime, name, payload));
        // The first event leaves a gap, and is held for 13 s.
        world.run_for(secs(14));
        if delivered {
            expected.push((name.to_owned(), payload.to_vec()));
        }
        assert_eq!(
            world.host(hosts[0]).user_events(),
            expected,
            "after {name} at {ltime}"
        );
        // The first node forwards every event that it accepts, and none that it rejects.
        let mut other = world.host(hosts[1]).user_events();
        other.sort();
        let mut sorted = expected.clone();
        sorted.sort();
        assert_eq!(other, sorted);
    }
    assert_eq!(world.node(hosts[0]).stats().event_time, 9002);
}

#[test]
fn a_join_that_ignores_old_events_gets_new_ones_only() {
    for (ignore_old, expected) in [(true, vec!["new"]), (false, vec!["old", "new"])] {
        let mut world = world(3);
        let hosts = world.cluster(3);
        world.ask(hosts[0], user_event("old", b""));
        world.run_for(secs(10));

        let late = world.add("late");
        let join = Command::Join {
            targets: vec![JoinTarget {
                name: None,
                addr: world.host(hosts[1]).addr(),
            }],
            ignore_old,
        };

        let joined = world.ask(late, join);
        assert_matches!(joined, Answer::Joined { contacted: 1, .. });

        // Later push/pulls offer the old events again, which must still be ignored.
        world.run_for(secs(120));
        world.ask(hosts[2], user_event("new", b""));
        world.run_for(secs(10));
        assert_eq!(delivered_names(&world, late), expected);
    }
}

#[test]
fn each_node_gossips_an_event_up_to_the_retransmit_limit() {
    // 4 x ceil(log10(n + 1)) sends from each node, as with real Serf.
    for (count, limit) in [(4, 4), (12, 8)] {
        let mut world = world(8);
        let hosts = world.cluster(count);
        world.run_for(secs(20));
        world.tap();
        world.ask(hosts[0], user_event("count-me", b""));
        world.run_for(secs(30));

        let mut sends = BTreeMap::new();
        for packet in world.tapped().iter().filter(|packet| packet.is_datagram) {
            let mut scratch = Scratch::default();
            let datagram = decode_datagram(&packet.plain, &mut scratch).expect("readable");
            let hits = datagram.messages.iter().filter(|message| {
                matches!(message, Message::User(bytes) if bytes.windows(8).any(|window| window == b"count-me"))
            });
            *sends.entry(packet.from).or_insert(0) += hits.count();
        }
        let expected: BTreeMap<_, _> = hosts.iter().map(|&host| (host, limit)).collect();
        assert_eq!(
            sends
                .into_iter()
                .filter(|(_, sends)| *sends > 0)
                .collect::<BTreeMap<_, _>>(),
            expected
        );
    }
}
