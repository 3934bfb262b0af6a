//! User events, queries, names and coordinates on a simulated network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fyrd_core::addr::RawAddr;
use fyrd_core::serf::coordinate::distance;
use fyrd_core::serf::{
    Answer, Command, JoinTarget, MemberEventKind, MemberStatus, QueryParams, QueryUpdateKind, Tags,
};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::{
    Alive, FLAG_ACK, FLAG_NO_BROADCAST, Message, Query, Scratch, SerfMessage, UserEvent, decode_datagram,
};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::secs;

const SEEDS: [u64; 4] = [11, 12, 13, 14];
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn world(seed: u64) -> World {
    World::new(WorldConfig::new(seed))
}

fn unreliable_link() -> Link {
    Link {
        loss: 0.25,
        duplicate: 0.25,
        reorder: 0.25,
        ..Link::default()
    }
}

fn event(name: &str, payload: &[u8]) -> Command {
    Command::UserEvent {
        name: name.to_owned(),
        payload: payload.to_vec(),
        coalesce: false,
    }
}

fn encode_serf(message: &SerfMessage<'_>) -> Vec<u8> {
    let mut plain = vec![8];
    message.encode(&mut plain);
    plain
}

fn forged_event(ltime: u64, name: &str, payload: &[u8]) -> Vec<u8> {
    encode_serf(&SerfMessage::UserEvent(UserEvent {
        ltime,
        name,
        payload,
        coalesce: false,
    }))
}

/// Runs a query to completion, and returns its ID.
fn run_query(world: &mut World, host: HostId, params: QueryParams) -> u32 {
    let Answer::QueryStarted { id, .. } = world.ask(host, Command::Query(params)) else {
        panic!("the query was refused");
    };
    let over = |world: &World| {
        let updates = &world.host(host).updates;
        updates
            .iter()
            .any(|(_, update)| update.id == id && update.kind == QueryUpdateKind::Done)
    };
    assert!(world.run_until(secs(30), over), "the query did not end");
    id
}

fn query_named(name: &str) -> QueryParams {
    QueryParams {
        name: name.to_owned(),
        request_ack: true,
        ..QueryParams::default()
    }
}

#[test]
fn only_a_ping_query_with_a_payload_reaches_the_application() {
    let mut world = world(1);
    let hosts = world.cluster(3);
    run_query(&mut world, hosts[0], query_named("_serf_ping"));
    assert!(
        world.host(hosts[1]).queries().is_empty(),
        "the node answers a plain ping"
    );

    let question = QueryParams {
        payload: b"?".to_vec(),
        ..query_named("_serf_ping")
    };
    run_query(&mut world, hosts[0], question);
    assert_eq!(world.host(hosts[1]).queries(), ["_serf_ping"]);
}

#[test]
fn a_member_records_the_time_of_its_last_status_change() {
    let mut world = world(2);
    let hosts = world.cluster(3);
    let name = world.host(hosts[2]).name().to_owned();
    let since = |world: &World| world.host(hosts[0]).node().unwrap().since(&name);
    let came = since(&world);
    world.run_for(secs(100));
    assert!(
        since(&world) == came && came < Some(world.now() - secs(99)),
        "{came:?}"
    );

    world.crash(hosts[2]);
    world.run_for(secs(60));
    let gone = since(&world);
    assert!(
        gone > Some(world.now() - secs(60)) && gone < Some(world.now()),
        "{gone:?}"
    );
    assert_eq!(world.host(hosts[0]).node().unwrap().since("nobody"), None);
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
            assert_eq!(world.ask(host, event("deploy", &[i])), Answer::Done);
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
            world.command(host, event("burst", &[i as u8, j]));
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
        assert_eq!(world.ask(speaker, event("long", &[7; 9000])), Answer::Done);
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
        assert_eq!(world.ask(hosts[7], event("busy", &[i; 300])), Answer::Done);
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
        world.ask(hosts[0], event("old", b""));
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
        assert!(
            matches!(joined, Answer::Joined { contacted: 1, .. }),
            "{joined:?}"
        );

        // Later push/pulls offer the old events again, which must still be ignored.
        world.run_for(secs(120));
        world.ask(hosts[2], event("new", b""));
        world.run_for(secs(10));
        let names: Vec<_> = world
            .host(late)
            .user_events()
            .into_iter()
            .map(|(name, _)| name)
            .collect();
        assert_eq!(names, expected);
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
        world.ask(hosts[0], event("count-me", b""));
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

#[test]
fn every_member_acknowledges_and_answers_a_query_exactly_once() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(7);
        world.net.links.set_usual(Link {
            duplicate: 0.5,
            reorder: 0.5,
            ..Link::default()
        });
        for &host in &hosts {
            let name = world.host(host).name().as_bytes().to_vec();
            world.host_mut(host).responder = Some(name);
        }

        let id = run_query(&mut world, hosts[2], query_named("load"));
        let mut acks = world.host(hosts[2]).acks(id);
        acks.sort();
        let names: Vec<String> = (0..7).map(|i| format!("n{i}")).collect();
        assert_eq!(acks, names, "seed {seed}");
        let mut responses = world.host(hosts[2]).responses(id);
        responses.sort();
        let expected: Vec<_> = names
            .iter()
            .map(|name| (name.clone(), name.as_bytes().to_vec()))
            .collect();
        assert_eq!(responses, expected, "seed {seed}");
        for &host in &hosts {
            assert_eq!(world.host(host).queries(), ["load"], "seed {seed}");
        }
    }
}

#[test]
fn an_internal_ping_by_a_user_is_acknowledged_and_causes_no_event() {
    let mut world = world(4);
    let hosts = world.cluster(5);
    let id = run_query(&mut world, hosts[0], query_named("_serf_ping"));
    assert_eq!(world.host(hosts[0]).acks(id).len(), 5);
    for &host in &hosts {
        assert!(world.host(host).queries().is_empty());
    }
}

#[test]
fn filters_choose_the_nodes_that_answer() {
    let mut world = world(6);
    let role = |value: &str| Tags::from([("role".to_owned(), value.to_owned())]);
    let hosts: Vec<_> = ["web-1", "web-2", "db", ""]
        .iter()
        .enumerate()
        .map(|(i, value)| {
            world.add_with(&format!("n{i}"), |config| {
                config.tags = if value.is_empty() {
                    Tags::new()
                } else {
                    role(value)
                };
            })
        })
        .collect();
    for &host in &hosts[1..] {
        world.join_without_replay(host, hosts[0]);
    }
    assert!(world.run_until(secs(20), |world| world.all_alive(&hosts)));

    for (nodes, tag, expected) in [
        (vec![], None, vec!["n0", "n1", "n2", "n3"]),
        (vec!["n1", "n3", "nobody"], None, vec!["n1", "n3"]),
        // Unanchored, and a missing tag is empty.
        (vec![], Some("web"), vec!["n0", "n1"]),
        (vec![], Some("^web-1$"), vec!["n0"]),
        (vec![], Some(".*"), vec!["n0", "n1", "n2", "n3"]),
        (vec![], Some(".+"), vec!["n0", "n1", "n2"]),
        (vec!["n1", "n2"], Some("web"), vec!["n1"]),
        (vec![], Some("web("), vec![]),
    ] {
        let params = QueryParams {
            filter_nodes: nodes.iter().map(|name| (*name).to_owned()).collect(),
            filter_tags: tag.map(role).unwrap_or_default(),
            ..query_named("filtered")
        };
        let id = run_query(&mut world, hosts[3], params);
        let mut acks = world.host(hosts[3]).acks(id);
        acks.sort();
        assert_eq!(acks, expected, "{nodes:?} {tag:?}");
    }
}

#[test]
fn relays_recover_answers_that_would_be_lost() {
    let acks = |relay_factor| {
        let mut heard = 0;
        for seed in 1..=10 {
            // Disable retries, which would recover all answers.
            let mut config = WorldConfig::new(seed);
            config.profile.repair_interval = Duration::ZERO;
            let mut world = World::new(config);
            let hosts = world.cluster(10);
            // Only packets to the querying node have 50 % loss, so the query itself spreads well.
            for &host in &hosts[1..] {
                let loss = Link {
                    loss: 0.5,
                    ..Link::default()
                };
                world.net.links.set_one_way(host, hosts[0], loss);
            }
            let params = QueryParams {
                relay_factor,
                ..query_named("relayed")
            };
            let id = run_query(&mut world, hosts[0], params);
            heard += world.host(hosts[0]).acks(id).len();
        }
        heard
    };

    let direct = acks(0);
    let relayed = acks(4);
    // Expect 10 + 90 × 0.5 acks without relays. With four relays, one in 32 is lost.
    assert!((40..=70).contains(&direct), "{direct}");
    assert!((93..=100).contains(&relayed), "{relayed}");
}

#[test]
fn a_query_with_the_no_broadcast_flag_is_not_passed_on_and_repeats_count_once() {
    let mut world = world(7);
    let hosts = world.cluster(5);
    let asker = world.host(hosts[1]).addr();
    let addr = RawAddr::from(asker.ip());

    for (flags, id, reach) in [(FLAG_NO_BROADCAST | FLAG_ACK, 5, 1), (0, 6, 5)] {
        let before: usize = hosts.iter().map(|&host| world.host(host).queries().len()).sum();
        let query = Query {
            ltime: 3,
            id,
            addr: addr.as_bytes(),
            port: asker.port(),
            source_node: "n1",
            filters: vec![],
            flags,
            relay_factor: 0,
            timeout_ns: 1_000_000_000,
            name: "forged",
            payload: b"",
        };
        for _ in 0..3 {
            world.forge(asker, hosts[0], encode_serf(&SerfMessage::Query(query.clone())));
            world.run_for(secs(3));
        }
        let after: usize = hosts.iter().map(|&host| world.host(host).queries().len()).sum();
        assert_eq!(after - before, reach, "flags {flags}");
    }
}

#[test]
fn oversized_and_late_messages_fail_with_serfs_error_messages() {
    let mut world = world(2);
    let hosts = world.cluster(2);
    let host = hosts[0];
    let failed = |text: &str| Answer::Failed(text.to_owned());

    assert_eq!(world.ask(host, event("e", &[0; 481])), Answer::Done);
    assert_eq!(
        world.ask(host, event("e", &[0; 512])),
        failed("user event exceeds configured limit of 512 bytes before encoding")
    );
    assert_eq!(
        world.ask(host, event("e", &[0; 500])),
        failed("encoded user event exceeds configured limit of 512 bytes after encoding")
    );

    let large = QueryParams {
        payload: vec![0; 1000],
        ..query_named("large")
    };
    assert_eq!(
        world.ask(host, Command::Query(large)),
        failed("query exceeds limit of 1024 bytes")
    );

    let Answer::QueryStarted { ltime, id } = world.ask(host, Command::Query(query_named("q"))) else {
        panic!("the query was refused");
    };
    world.run_for(Duration::from_millis(800));
    let mut respond = |len| {
        world.ask(
            hosts[1],
            Command::Respond {
                ltime,
                id,
                payload: vec![0; len],
            },
        )
    };
    assert_eq!(
        respond(1 << 20),
        failed("failed to respond to key query: response exceeds limit of 1048576 bytes")
    );
    // Too large for a datagram, so it travels by stream.
    assert_eq!(respond(50_000), Answer::Done);
    assert_eq!(
        respond(1),
        failed("failed to respond to key query: response already sent")
    );

    world.run_for(secs(10));
    let late = world.ask(
        hosts[1],
        Command::Respond {
            ltime,
            id,
            payload: vec![],
        },
    );
    assert_eq!(
        late,
        failed("failed to respond to key query: response is past the deadline")
    );
    let responses = world.host(host).responses(id);
    assert_eq!(responses, [("n1".to_owned(), vec![0; 50_000])]);
}

#[test]
fn a_large_answer_is_rejected_if_the_query_does_not_allow_streams() {
    let mut world = world(2);
    let hosts = world.cluster(2);
    let asker = world.host(hosts[0]).addr();
    let addr = RawAddr::from(asker.ip());
    // Like a query from Serf, this one lacks the flag that allows answers by stream.
    let query = Query {
        ltime: 3,
        id: 7,
        addr: addr.as_bytes(),
        port: asker.port(),
        source_node: "n0",
        timeout_ns: 5_000_000_000,
        name: "q",
        ..Query::default()
    };
    world.forge(asker, hosts[1], encode_serf(&SerfMessage::Query(query)));
    world.run_for(Duration::from_millis(500));

    let mut respond = |len| {
        world.ask(
            hosts[1],
            Command::Respond {
                ltime: 3,
                id: 7,
                payload: vec![0; len],
            },
        )
    };
    let reason = "failed to respond to key query: response exceeds limit of 1024 bytes";
    assert_eq!(respond(990), Answer::Failed(reason.to_owned()));
    assert_eq!(respond(970), Answer::Done);
}

#[test]
fn a_new_node_loses_a_name_conflict_with_an_existing_member() {
    for seed in SEEDS {
        let mut world = world(seed);
        let hosts = world.cluster(6);

        let twin = world.add("n2");
        world.join_without_replay(twin, hosts[0]);
        let lost = |world: &World| world.host(twin).lost_name.is_some();
        assert!(world.run_until(secs(60), lost), "seed {seed}");
        world.crash(twin);
        world.run_for(secs(60));
        assert!(world.all_alive(&hosts), "seed {seed}");
        for &host in &hosts {
            assert_eq!(world.host(host).lost_name, None, "seed {seed}, {host:?}");
            assert!(
                world
                    .host(host)
                    .member_events(MemberEventKind::Failed, "n2")
                    .is_empty()
            );
        }
    }
}

#[test]
fn a_forged_name_conflict_stops_no_node() {
    let forged = |name| {
        let mut plain = Vec::new();
        let alive = Alive {
            incarnation: 9,
            node: name,
            addr: &[10, 7, 7, 7],
            port: 7946,
            meta: &[0xff, 0x80],
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        };
        Message::Alive(alive).encode(&mut plain);
        plain
    };

    let from = "10.7.7.7:7946".parse().expect("address");
    for count in [1, 2, 5] {
        let mut world = world(3);
        let hosts = if count == 1 {
            world.add_many(1)
        } else {
            world.cluster(count)
        };
        for _ in 0..5 {
            world.forge(from, hosts[0], forged("n0"));
            world.run_for(secs(20));
        }
        assert_eq!(world.host(hosts[0]).lost_name, None, "{count} nodes");
        assert!(world.all_alive(&hosts), "{count} nodes");
    }
}

#[test]
fn network_coordinates_predict_round_trip_times_in_a_line_topology() {
    let mut world = world(1);
    let hosts = world.add_many(8);
    for (i, &a) in hosts.iter().enumerate() {
        for (j, &b) in hosts.iter().enumerate().skip(i + 1) {
            world
                .net
                .links
                .set(a, b, Link::steady(Duration::from_millis(5 * (j - i) as u64)));
        }
        world.join_without_replay(a, hosts[0]);
    }
    world.run_for(secs(1800));

    let mut errors = Vec::new();
    for (i, &a) in hosts.iter().enumerate() {
        for (j, &b) in hosts.iter().enumerate().filter(|(j, _)| *j != i) {
            let own = world.node(a).coordinate(&format!("n{i}")).expect("its own");
            let other = world.node(b).coordinate(&format!("n{j}")).expect("its own");
            let rtt = 0.010 * i.abs_diff(j) as f64;
            errors.push((distance(&own, &other) - rtt).abs() / rtt);
            // Node a knows b's coordinate of some seconds ago.
            assert!(world.node(a).coordinate(&format!("n{j}")).is_some());
        }
    }
    let mean = errors.iter().sum::<f64>() / errors.len() as f64;
    assert!(mean < 0.05, "mean error {mean}");
}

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
        world.ask(hosts[3], event("secretevent", &[i; 200]));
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
        assert!(
            matches!(joined, Answer::Joined { contacted: 0, .. }),
            "{joined:?}"
        );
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

#[test]
fn queries_reach_all_of_a_small_cluster_with_the_profile_local() {
    // With memberlist's limit of two transmissions per node, one query in nine missed one of the four members.
    let mut config = WorldConfig::new(61);
    config.profile = Profile::builtin("local").unwrap();
    let mut world = World::new(config);
    let hosts = world.cluster(4);
    world.run_for(secs(10));

    for i in 0..40 {
        let params = query_named(&format!("q{i}"));
        world.ask(hosts[i % 4], Command::Query(params));
        world.run_for(secs(3));
    }

    for &host in &hosts {
        assert_eq!(
            world.host(host).queries().len(),
            40,
            "{}",
            world.host(host).name()
        );
    }
}
