//! An attacker records packets and sends them again.

use std::time::Duration;

use fyrd_core::serf::Answer;
use fyrd_keys::Key;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::user_event;

const WINDOW: Duration = Duration::from_secs(60);

fn world(seed: u64, replay_window: Option<Duration>) -> World {
    let key: Key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
        .parse()
        .expect("a key");
    World::new(WorldConfig {
        key: Some(key),
        replay_window,
        ..WorldConfig::new(seed)
    })
}

/// Records 20 s of traffic and replays it after the given delay. Returns the numbers of replayed and of rejected
/// packets.
fn record_and_replay(window: Option<Duration>, after: Duration) -> (u64, u64) {
    let mut world = world(51, window);
    let hosts = world.cluster(3);

    world.tap();
    let joining = world.join_without_replay(hosts[0], hosts[1]);
    world.run_for(Duration::from_secs(20));
    assert!(world.host(hosts[0]).answers.contains_key(&joining));
    let recorded = world.tapped();
    assert!(recorded.iter().any(|packet| !packet.is_datagram), "streams too");

    world.run_for(after);
    let unreadable = |world: &World| {
        hosts
            .iter()
            .map(|&host| world.host(host).counters().unreadable)
            .sum::<u64>()
    };
    assert_eq!(unreadable(&world), 0, "nothing honest is refused");

    // Replay only datagrams and requests, because a stream reply has no destination of its own.
    let is_request = |packet: &&fyrd_sim::Tapped| packet.is_datagram || packet.bytes.first() == Some(&0x0a);
    let sent: Vec<_> = recorded.iter().filter(is_request).collect();
    for packet in &sent {
        world.replay(packet);
    }
    world.run_for(Duration::from_secs(1));
    assert!(world.all_alive(&hosts));
    (sent.len() as u64, unreadable(&world))
}

#[test]
fn replayed_packets_are_rejected_once_the_replay_window_has_passed() {
    let (sent, refused) = record_and_replay(Some(WINDOW), Duration::from_secs(61));
    assert!(sent > 100, "{sent}");
    assert_eq!(refused, sent, "all of them");
    let (_, refused) = record_and_replay(Some(WINDOW), Duration::from_secs(1));
    assert_eq!(refused, 0, "within the window they are taken");
    let (_, refused) = record_and_replay(None, Duration::from_secs(61));
    assert_eq!(refused, 0, "and without one at any time");
}

/// If a clock is wrong by more than the window, its host is kept out, and no other.
#[test]
fn a_host_with_clock_skew_beyond_the_window_cannot_join() {
    let mut world = world(52, Some(WINDOW));
    let hosts = world.cluster(2);
    let join = |world: &mut World, name: &str, ahead: u64| -> (HostId, Vec<String>) {
        let host = world.add(name);
        world.jump_clock(host, Duration::from_secs(ahead));
        let joining = world.join_without_replay(host, hosts[0]);
        world.run_for(Duration::from_secs(20));
        match &world.host(host).answers[&joining].1 {
            Answer::Joined { errors, .. } => {
                (host, errors.iter().map(|(_, reason)| reason.clone()).collect())
            }
            other => panic!("unexpected {other:?}"),
        }
    };

    let (_, errors) = join(&mut world, "late", 100);
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(world.all_alive(&hosts) && world.host(hosts[0]).status_of("late").is_none());

    let (near, errors) = join(&mut world, "near", 30);
    assert!(errors.is_empty(), "{errors:?}");
    let all: Vec<HostId> = hosts.iter().copied().chain([near]).collect();
    assert!(world.run_until(Duration::from_secs(60), |world| world.all_alive(&all)));
    let event = user_event("deploy", "");
    assert_eq!(world.ask(near, event), Answer::Done);
}
