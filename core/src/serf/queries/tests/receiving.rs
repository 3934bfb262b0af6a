//! Tests of the queries of other nodes, and of this node's responses.

use std::assert_matches;

use super::*;
use crate::serf::{CACHED_ANSWER_BYTES_MAX, MAX_OPEN_QUERIES, NoAnswer, PAST_DEADLINE, STREAM_ANSWER_MAX};
use crate::wire::{Filter, Relay};

/// The Lamport time and ID of [`load`].
const KEY: QueryKey = (5, 7);

/// The flags with which Fyrd sends a user's query.
const FYRD_FLAGS: u32 = FLAG_ACK | FLAG_STATUS | FLAG_STREAM_ANSWERS;

fn load(flags: u32) -> Query<'static> {
    Query {
        flags,
        ..query_from_a(KEY.0, "load")
    }
}

fn receive(node: &mut TestNode, query: Query<'_>) {
    node.receive(SerfMessage::Query(query));
}

/// Delivers a retry of `query`, directly or through the member `via`.
fn receive_retry(node: &mut TestNode, mut query: Query<'_>, via: &str, age_ms: u64) {
    let retry = Retry {
        age_ms,
        id: query.id,
        ltime: query.ltime,
        via,
    };
    query.flags |= FLAG_NO_BROADCAST;
    let mut message = encode(&SerfMessage::Query(query));
    retry.add_to(&mut message, 1);
    node.serf.user_message(node.now, &message);
}

/// A node whose handler is running for `query`.
fn handling(query: Query<'_>) -> TestNode {
    let mut node = cluster(&["a", "b"]);
    receive(&mut node, query);
    node.take();
    node
}

/// The payload size at which a response of "me" to [`load`] has exactly `len` bytes.
fn payload_for(len: usize) -> Vec<u8> {
    let mut node = handling(load(0));
    node.serf.respond(KEY, &[0; 500]).unwrap();
    node.take();
    vec![0; len - (node.sent.last().unwrap().len() - 500)]
}

/// It is delivered, stored and rebroadcast once, and can be answered only once.
#[test]
fn a_query_received_twice_is_handled_once() {
    let mut node = TestNode::in_cluster(&["a"]);
    for _ in 0..2 {
        receive(&mut node, load(FLAG_ACK));
    }
    node.expect(&[
        "store: query 5",
        "udp a: ack",
        "query 5 load",
        "fallback for a: relay to a: ack",
        "gossip: query 5 load",
    ]);
    assert_eq!(node.serf.stats().query_time, 6);
    node.serf.decline_query(KEY, NoAnswer::NoOutput, false);
    assert_eq!(node.serf.respond(KEY, b"0.3"), Ok(()));
    node.expect(&["udp a: answer '0.3'", "fallback for a: relay to a: answer '0.3'"]);
    assert!(
        node.serf
            .respond(KEY, b"0.4")
            .unwrap_err()
            .ends_with("already sent")
    );
    assert_eq!(node.length("bytes of cached answers"), 0, "Serf sends no retry");

    node.wait(secs(10));
    receive(&mut node, load(FLAG_ACK));
    assert_eq!(node.serf.respond(KEY, b"0.4").unwrap_err(), PAST_DEADLINE);
    node.expect(&[]);
    assert_eq!(node.serf.take_measures().queries, 1);
}

/// It is rebroadcast in either case.
#[test]
fn a_query_is_delivered_only_if_all_filters_match() {
    let encoded = |filter: Filter<'_>| {
        let mut bytes = Vec::new();
        filter.encode(&mut bytes);
        bytes
    };
    let nodes = |name| encoded(Filter::Nodes(vec![name]));
    let role = |expr| encoded(Filter::Tag { tag: "role", expr });

    for (filters, is_delivered, is_refused) in [
        (vec![nodes("me"), role("^w")], true, false),
        (vec![nodes("b"), role("^w")], false, false),
        (vec![nodes("me"), role("^d")], false, false),
        (vec![role("(")], false, false),
        (vec![vec![9]], false, false),
        (vec![role("(?:.{0,50}){0,20}")], false, true),
    ] {
        let mut node = cluster(&["a"]).ignoring(&["member"]);
        node.serf
            .member_updated(node.now, &facts_with_tags("me", &[("role", "web")]));
        let filters = filters.iter().map(Vec::as_slice).collect();
        receive(&mut node, Query { filters, ..load(0) });
        node.expect(&["query 5 load", "gossip: query 5 load"][usize::from(!is_delivered)..]);
        assert_eq!(refused(&node), u64::from(is_refused));
    }
}

/// They are also deleted from the snapshot.
#[test]
fn queries_older_than_the_query_buffer_are_ignored() {
    let mut node = TestNode::start(&PersistedState::default(), |config| {
        config.profile.serf.query_buffer = 4
    })
    .ignoring(&["query", "gossip"]);
    for (ltime, expected) in [
        (1, &["store: query 1"][..]),
        (5, &["store: forget queries 1", "store: query 5"]),
        (1, &[]),
        (2, &["store: query 2"]),
        (u64::MAX, &[]),
    ] {
        receive(&mut node, query_from_a(ltime, PING_QUERY));
        node.expect(expected);
    }
    assert_eq!((node.serf.stats().query_time, refused(&node)), (6, 1));

    // A restart deletes the stored queries that have left the window.
    let mut persisted = node.stored();
    persisted.marks.query = 7;
    let mut next_run = TestNode::start(&persisted, |config| config.profile.serf.query_buffer = 4);
    next_run.expect(&["store: forget queries 2"]);

    // The clock also covers stored queries that the stored clock lacks.
    let mut persisted = node.stored();
    persisted.marks.query = 0;
    assert_eq!(TestNode::start(&persisted, |_| {}).serf.stats().query_time, 6);
}

#[test]
fn a_flood_of_queries_is_tracked_in_bounded_tables() {
    let mut node = cluster(&["a"]);
    for id in 0..=MAX_OPEN_QUERIES as u32 {
        receive(&mut node, Query { id, ..load(0) });
    }
    let lengths = |node: &TestNode| (node.length("remembered queries"), node.length("open queries"));
    assert_eq!((lengths(&node), refused(&node)), ((4096, 4096), 1));
    receive(&mut node, query_from_a(6, "load"));
    assert_eq!((lengths(&node), refused(&node)), ((4097, 4096), 2));
    assert_eq!(node.serf.respond((5, 0), b"").unwrap_err(), PAST_DEADLINE);
    assert_eq!(node.serf.respond((5, 1), b""), Ok(()));
}

#[test]
fn internal_queries_are_answered_without_an_event() {
    for (name, payload, expected) in [
        (PING_QUERY, &b""[..], &["udp a: ack+finished"][..]),
        (
            PING_QUERY,
            b"report",
            &["udp a: ack+running", "query 5 _serf_ping"],
        ),
        (
            PING_QUERY,
            b"rotate?",
            &["udp a: ack+running", "keys: query 5 _serf_ping"],
        ),
        ("load", b"rotate?", &["udp a: ack+running", "query 5 load"]),
        ("_serf_unknown", b"x", &["udp a: ack+finished"]),
        (
            "_serf_conflict",
            b"b",
            &["udp a: ack+finished", "udp a: answer b"],
        ),
        (
            "_serf_conflict",
            b"x",
            &["udp a: ack+finished", "udp a: answer unknown"],
        ),
        ("_serf_conflict", b"me", &["udp a: ack+finished"]),
    ] {
        let mut node = cluster(&["a", "b"]).ignoring(&["gossip"]);

        receive(
            &mut node,
            Query {
                name,
                payload,
                ..load(FYRD_FLAGS)
            },
        );

        node.expect(expected);
        let is_running = expected[0].ends_with("running");
        assert_eq!(node.length("open queries"), usize::from(is_running), "{name}");
    }
}

#[test]
fn a_direct_ping_query_bypasses_deduplication_and_the_query_clock() {
    // The query's name and further flags, Serf mode, the acks for two copies, and the clock.
    for (name, flags, is_serf, acks, clock) in [
        (PING_QUERY, FLAG_NO_BROADCAST | FLAG_STATUS, false, 2, 1),
        (PING_QUERY, FLAG_NO_BROADCAST, false, 2, 6),
        (PING_QUERY, FLAG_NO_BROADCAST | FLAG_STATUS, true, 1, 6),
        (PING_QUERY, FLAG_STATUS, false, 1, 6),
        ("_serf_unknown", FLAG_NO_BROADCAST | FLAG_STATUS, false, 1, 6),
    ] {
        let mut node = cluster(&["a"]);
        if is_serf {
            node = node.behaving_as_serf();
        }

        for _ in 0..2 {
            receive(
                &mut node,
                Query {
                    name,
                    ..load(FLAG_ACK | flags)
                },
            );
        }

        let lines = node.take();
        let count = |prefix| lines.iter().filter(|line| line.starts_with(prefix)).count();
        let rebroadcasts = usize::from(flags & FLAG_NO_BROADCAST == 0);
        assert_eq!(
            (count("udp a: ack"), count("gossip")),
            (acks, rebroadcasts),
            "{lines:?}"
        );
        assert_eq!(node.serf.stats().query_time, clock, "{name} {flags}");
    }
}

#[test]
fn a_large_jump_of_the_query_clock_is_broadcast_once() {
    let direct = |ltime| Query {
        flags: FLAG_NO_BROADCAST,
        ..query_from_a(ltime, PING_QUERY)
    };
    let mut node = cluster(&["a"]);
    receive(&mut node, direct(130));
    receive(&mut node, direct(131));
    node.expect(&["gossip: query 128 _serf_ping"]);
    let own_ping = node.sent.last().unwrap().clone();
    node.serf.user_message(node.now, &own_ping);
    node.expect(&[]);

    receive(&mut node, query_from_a(300, PING_QUERY));
    node.expect(&["gossip: query 300 _serf_ping"]);
    node.push_pull(crate::wire::PushPullState {
        query_ltime: 600,
        ..Default::default()
    });
    node.expect(&["gossip: query 512 _serf_ping"]);

    let mut node = cluster(&["a"]).behaving_as_serf();
    receive(&mut node, direct(130));
    node.expect(&[]);
}

/// The retry gets the handler's status, or the cached answer.
#[test]
fn a_retried_query_does_not_run_the_handler_again() {
    let mut node = handling(load(FYRD_FLAGS));
    receive_retry(&mut node, load(FYRD_FLAGS), "", 0);
    node.expect(&["udp a: ack+running 'still running'"]);
    node.serf.decline_query(KEY, NoAnswer::NoHandler, false);
    receive_retry(&mut node, load(FYRD_FLAGS), "", 0);
    node.expect(&["udp a: ack+running 'no handler'"; 2]);
    node.serf.decline_query(KEY, NoAnswer::NoOutput, true);
    node.serf.decline_query(KEY, NoAnswer::Failed, true);
    receive_retry(&mut node, load(FYRD_FLAGS), "", 0);
    node.expect(&["udp a: ack+finished 'no output'"; 2]);

    node.serf.respond(KEY, b"0.3").unwrap();
    node.serf.decline_query(KEY, NoAnswer::Failed, true);
    receive_retry(&mut node, load(FYRD_FLAGS), "", 0);
    node.expect(&["udp a: answer '0.3'"; 2]);
    assert_eq!(node.length("bytes of cached answers"), 3);

    node.wait(secs(10));
    assert_eq!(node.length("bytes of cached answers"), 0);
    receive_retry(&mut node, load(FYRD_FLAGS), "", 0);
    node.expect(&["udp a: finished"]);
}

#[test]
fn a_retry_runs_a_missed_query_unless_the_query_predates_a_restart() {
    for (name, age_ms, expected) in [
        ("load", 500, &["udp a: ack+running", "query 5 load"][..]),
        ("load", 501, &["udp a: finished"]),
        ("_serf_unknown", 501, &["udp a: ack+finished"]),
    ] {
        let mut node = cluster(&["a"]);
        receive_retry(
            &mut node,
            Query {
                name,
                ..load(FYRD_FLAGS)
            },
            "",
            age_ms,
        );
        node.expect(expected);
    }
}

#[test]
fn the_retry_field_of_a_gossiped_query_is_ignored() {
    let mut node = cluster(&["a"]);
    let mut message = encode(&SerfMessage::Query(load(0)));
    let retry = Retry {
        ltime: 3,
        ..Retry::default()
    };
    retry.add_to(&mut message, 1);
    node.serf.user_message(node.now, &message);
    node.expect(&["query 5 load", "gossip: retry 5 load"]);
}

#[test]
fn in_serf_mode_a_retry_is_an_ordinary_query_without_status() {
    let mut node = cluster(&["a"]).behaving_as_serf();
    for _ in 0..2 {
        receive_retry(&mut node, load(FYRD_FLAGS), "b", 9000);
    }
    node.serf.decline_query(KEY, NoAnswer::NoOutput, true);
    node.expect(&["udp a: ack", "query 5 load"]);
}

#[test]
fn responses_follow_the_address_and_the_relay_of_the_last_retry() {
    let mut node = handling(Query {
        relay_factor: 1,
        ..load(FYRD_FLAGS)
    });
    let moved = Query {
        port: 7000,
        ..load(FYRD_FLAGS)
    };
    receive_retry(&mut node, moved, "b", 0);
    node.take();
    node.serf.respond(KEY, b"0.3").unwrap();
    node.expect(&[
        "udp b: relay to a: answer '0.3'",
        "udp 10.0.0.97:7000: answer '0.3'",
    ]);
}

#[test]
fn a_response_is_copied_to_as_many_live_relays_as_the_query_asks_for() {
    let mut node = cluster(&["a", "b", "c"]);
    node.dead("b");
    let mut old = (*facts_of("c")).clone();
    old.vsn[1] = 4;
    node.serf.member_updated(node.now, &old.into());

    let relayed = ["udp a: answer", "udp a: relay to a: answer"];
    for (ltime, relay_factor, lines) in [(1, 0, 1), (2, 1, 2), (3, 3, 2), (4, 4, 1)] {
        receive(
            &mut node,
            Query {
                ltime,
                relay_factor,
                ..load(0)
            },
        );
        node.take();
        node.serf.respond((ltime, 7), b"").unwrap();
        node.expect(&relayed[..lines]);
    }
}

#[test]
fn a_response_above_the_size_limit_is_sent_over_tcp_or_fails() {
    // The query's flags and relay factor, the length of the response, its routes, and a part of the error.
    for (flags, relay_factor, len, routes, error) in [
        (0, 0, 1024, "udp a, fallback for a", ""),
        (FLAG_STATUS, 0, 1024, "udp a", ""),
        (FLAG_STATUS, 0, 900, "udp a, fallback for a", ""),
        (
            0,
            1,
            1024,
            "udp a, fallback for a",
            "relayed response exceeds limit of 1024",
        ),
        (0, 0, 1025, "", "limit of 1024"),
        (FLAG_STREAM_ANSWERS, 0, 1025, "fallback for a, tcp a", ""),
        (FYRD_FLAGS, 0, STREAM_ANSWER_MAX - 2, "tcp a", ""),
        (FYRD_FLAGS, 0, STREAM_ANSWER_MAX - 1, "", "limit of 1048576"),
    ] {
        let mut node = TestNode::in_cluster(&["a"]);
        receive(
            &mut node,
            Query {
                relay_factor,
                ..load(flags)
            },
        );
        node.take();

        // The length field of a payload above 64 KiB has two more bytes.
        let result = node.serf.respond(KEY, &payload_for(len));

        let lines = node.take();
        let found: Vec<_> = lines.iter().map(|line| line.split(':').next().unwrap()).collect();
        assert_eq!(found.join(", "), routes, "{flags} {len}");
        assert_eq!(result.is_ok(), error.is_empty(), "{flags} {len}");
        assert!(result.err().unwrap_or_default().contains(error));
    }
}

#[test]
fn a_relayed_copy_may_be_exactly_as_long_as_the_size_limit() {
    let respond = |len: usize| {
        let mut node = TestNode::in_cluster(&["a"]);
        receive(
            &mut node,
            Query {
                relay_factor: 1,
                ..load(0)
            },
        );
        node.take();
        let is_ok = node.serf.respond(KEY, &vec![0; len]).is_ok();
        let has_fallback = node.take().last().unwrap().contains("relay to a");
        (is_ok, has_fallback, node.sent.last().unwrap().len())
    };
    let longest = 1024 - (respond(500).2 - 500);
    assert_eq!(respond(longest), (true, true, 1024));
    assert_matches!(respond(longest + 1), (false, false, _));
}

#[test]
fn a_response_to_an_unverified_address_is_no_larger_than_the_query() {
    let padding = [0; 400];
    let from_elsewhere = Query {
        addr: &[10, 0, 0, b'x'],
        payload: &padding,
        ..load(FYRD_FLAGS)
    };
    // The field names count as 90 bytes, and the response has a type byte.
    let longest = 90 + "load".len() + padding.len() + "a".len() - 1;
    let mut node = handling(from_elsewhere.clone());
    assert!(node.serf.respond(KEY, &payload_for(longest + 1)).is_err());
    assert_eq!((node.take().len(), refused(&node)), (0, 1));
    receive_retry(&mut node, from_elsewhere.clone(), "b", 0);
    node.expect(&["udp x: ack+running 'still running'"]);
    assert_eq!(node.serf.respond(KEY, &payload_for(longest)), Ok(()));

    let padding = [0; 2000];
    let mut node = handling(Query {
        payload: &padding,
        ..from_elsewhere
    });
    assert!(
        node.serf.respond(KEY, &[0; 1500]).is_err(),
        "only members get a stream"
    );
}

#[test]
fn a_name_conflict_query_is_answered_even_at_an_unverified_address() {
    let mut node = cluster(&["a"]).ignoring(&["gossip"]);
    let conflict = Query {
        addr: &[10, 0, 0, b'x'],
        payload: b"a",
        ..query_from_a(5, "_serf_conflict")
    };
    receive(&mut node, conflict);
    node.expect(&["udp x: answer a"]);
}

#[test]
fn a_large_answer_is_resent_with_a_backoff_for_each_route() {
    let mut node = handling(load(FYRD_FLAGS));
    node.serf.respond(KEY, &[0; 2000]).unwrap();
    node.take();
    let direct = "tcp a: answer of 2000 bytes";
    let relayed = "tcp b: relay to a: answer of 2000 bytes";
    for (pause_ms, via, expected) in [
        (1249, "", &[][..]),
        (0, "b", &[]),
        (1, "", &[direct]),
        (0, "b", &[relayed]),
        (2499, "", &[]),
        (1, "", &[direct]),
    ] {
        node.wait(millis(pause_ms));
        receive_retry(&mut node, load(FYRD_FLAGS), via, 0);
        node.expect(expected);
    }
}

#[test]
fn the_oldest_cached_answers_are_dropped_above_the_size_limit() {
    let mut node = cluster(&["a"]);
    let payload = vec![0; CACHED_ANSWER_BYTES_MAX / 16];

    for ltime in 1..=17 {
        receive(
            &mut node,
            Query {
                ltime,
                ..load(FYRD_FLAGS)
            },
        );
        node.serf.respond((ltime, 7), &payload).unwrap();
    }
    assert_eq!(node.length("bytes of cached answers"), CACHED_ANSWER_BYTES_MAX);

    node.wait(secs(2));
    node.take();
    for ltime in [1, 2] {
        receive_retry(
            &mut node,
            Query {
                ltime,
                ..load(FYRD_FLAGS)
            },
            "",
            0,
        );
    }
    node.expect(&["udp a: ack+finished", "tcp a: answer of 524288 bytes"]);
}

#[test]
fn a_relay_message_is_forwarded_only_to_a_member() {
    let mut node = cluster(&["a", "b"]);
    let event = |payload| {
        encode(&SerfMessage::UserEvent(crate::wire::UserEvent {
            ltime: 1,
            name: "deploy",
            payload,
            ..Default::default()
        }))
    };
    // A datagram holds 1,400 bytes, of which one is the type byte.
    let padding = [0; 1400];
    let longest = 1399 - (event(&padding).len() - padding.len());

    for (dest_name, host, len, expected) in [
        ("b", b'b', longest, &["udp b: event 1 deploy"][..]),
        ("b", b'b', longest + 1, &["tcp b: event 1 deploy"]),
        ("", b'b', 0, &["udp b: event 1 deploy"]),
        ("b", b'x', 0, &[]),
        (
            "me",
            1,
            longest + 1,
            &["event 1 deploy", "gossip: event 1 deploy"],
        ),
    ] {
        node.receive(SerfMessage::Relay(Relay {
            dest_addr: &[10, 0, 0, host],
            dest_port: 7946,
            dest_name,
            inner: &event(&padding[..len]),
        }));
        node.expect(expected);
    }

    assert_eq!(refused(&node), 1);
}
