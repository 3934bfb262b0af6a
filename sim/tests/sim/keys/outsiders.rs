//! A host without the key learns nothing, and changes nothing.

use std::assert_matches;

use fyrd_core::serf::{Answer, Command, JoinTarget, MemberStatus, Tags};
use fyrd_sim::{World, WorldConfig};

use crate::support::{secs, user_event};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

#[test]
fn encrypted_packets_leak_no_names_and_fit_the_size_limit() {
    let mut config = WorldConfig::new(21);
    config.key = Some(KEY.parse().expect("a key"));
    // Uncompressed, so that a leak would be readable and packets are as long as they get.
    config.compress = false;
    let mut world = World::new(config);
    world.tap();
    let tags = Tags::from([("secretrole".to_owned(), "x".repeat(300))]);
    let hosts: Vec<_> = (0..20)
        .map(|i| world.add_with(&format!("secretname{i}"), |config| config.tags = tags.clone()))
        .collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(60), |world| world.all_alive(&hosts)));

    for i in 0..30_u8 {
        world.ask(hosts[3], user_event("secretevent", [i; 200]));
    }
    world.run_for(secs(30));
    world.ask(hosts[4], Command::Leave);

    let packets = world.tapped();
    assert!(packets.len() > 1000);
    let leaked = |bytes: &[u8]| bytes.windows(6).any(|window| window == b"secret");
    assert!(
        packets.iter().any(|packet| leaked(&packet.plain)),
        "the search finds nothing at all"
    );
    assert!(!packets.iter().any(|packet| leaked(&packet.bytes)));

    let longest = hosts
        .iter()
        .map(|&host| world.host(host).counters().datagram_max)
        .max();
    assert!((1300..=1400).contains(&longest.unwrap_or(0)), "{longest:?}");
    for &host in &hosts {
        assert_eq!(world.host(host).counters().unreadable, 0);
        assert_eq!(world.host(host).user_events().len(), 30);
    }
}

#[test]
fn a_peer_without_the_key_cannot_join_and_changes_nothing() {
    let run = |key: Option<&str>| {
        let mut config = WorldConfig::new(22);
        config.key = Some(KEY.parse().expect("a key"));
        let mut world = World::new(config);
        let hosts = world.cluster(3);
        let stranger = world.add("stranger");
        world.set_key(stranger, key.map(|key| key.parse().expect("a key")));

        let joined = world.ask(
            stranger,
            Command::Join {
                targets: vec![JoinTarget {
                    name: None,
                    addr: world.host(hosts[0]).addr(),
                }],
                ignore_old: false,
            },
        );
        assert_matches!(joined, Answer::Joined { contacted: 0, .. });
        world.run_for(secs(30));
        assert!(world.all_alive(&hosts));
        assert!(
            hosts
                .iter()
                .all(|&host| world.host(host).status_of("stranger").is_none())
        );
        assert_eq!(world.host(stranger).status_of("n0"), None::<MemberStatus>);
    };

    run(None);
    run(Some("//////////////////////////////////////////8="));
}
