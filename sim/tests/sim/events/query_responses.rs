//! Acknowledgements and responses to queries: filters, relays and size limits.

use std::time::Duration;

use fyrd_core::addr::RawAddr;
use fyrd_core::serf::{Answer, Command, QueryParams, QueryUpdateKind, Tags};
use fyrd_core::swim::profile::Profile;
use fyrd_core::wire::{FLAG_ACK, FLAG_NO_BROADCAST, Query, SerfMessage};
use fyrd_sim::link::Link;
use fyrd_sim::{HostId, World, WorldConfig};

use crate::support::{encode_serf, secs, user_event};

const SEEDS: [u64; 4] = [11, 12, 13, 14];

fn world(seed: u64) -> World {
    World::new(WorldConfig::new(seed))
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
            filter_tags: tag.map_or_default(role),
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

    assert_eq!(world.ask(host, user_event("e", [0; 481])), Answer::Done);
    assert_eq!(
        world.ask(host, user_event("e", [0; 512])),
        failed("user event exceeds configured limit of 512 bytes before encoding")
    );
    assert_eq!(
        world.ask(host, user_event("e", [0; 500])),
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
