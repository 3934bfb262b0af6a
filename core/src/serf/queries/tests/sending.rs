//! Tests of this node's queries: how they are sent, and how responses are collected.

use super::*;
use crate::serf::{MAX_OWN_QUERIES, Tags};
use crate::swim::queue::Token;
use crate::wire::WireMember;

/// The query is gossiped, and also handled on this node.
#[test]
fn each_ack_and_response_to_a_query_is_reported_once() {
    let mut node = cluster(&["a", "b"]);
    let params = QueryParams {
        request_ack: true,
        ..query_to(&[], secs(10))
    };
    let key = start(&mut node, &params);
    node.expect(&["query 1 load", "ack of me", "gossip: query 1 load"]);
    assert_eq!(node.serf.sent_clocks().query, 2);

    for _ in 0..2 {
        node.response(key, "a", FLAG_ACK, b"");
        node.response(key, "b", 0, b"0.3");
    }
    node.response(key, "b", FLAG_ACK | FLAG_FINISHED, b"no output");
    node.response((key.0, key.1 + 1), "a", 0, b"other");
    node.serf.respond(key, b"0.1").unwrap();
    node.expect(&["ack of a", "ack of b", "answer of b: 0.3", "answer of me: 0.1"]);
    let measures = node.serf.take_measures();
    assert_eq!((measures.acks, measures.duplicate_acks), (3, 1));
    assert_eq!((measures.responses, measures.duplicate_responses), (2, 1));

    assert_eq!(node.wait_for_output(secs(60)), secs(10));
    node.response(key, "a", 0, b"late");
    node.expect(&["query done"]);
}

#[test]
fn duplicate_and_outdated_query_statuses_are_not_reported() {
    let mut node = cluster(&["a"]);
    let key = start(&mut node, &query_to(&["a"], secs(10)));
    node.take();

    for (from, flags, reason, expected) in [
        ("a", FLAG_ACK, "still running", &[][..]),
        (
            "a",
            FLAG_RUNNING,
            "still running",
            &["status of a: still running"],
        ),
        ("a", FLAG_RUNNING, "still running", &[]),
        (
            "a",
            FLAG_FINISHED,
            "no output",
            &["status of a: no output, final"],
        ),
        ("a", FLAG_RUNNING, "handler failed", &[]),
        ("x", FLAG_FINISHED, "no output", &[]),
    ] {
        node.response(key, from, flags, reason.as_bytes());
        node.expect(expected);
    }
}

#[test]
fn only_responses_from_non_members_are_limited_in_number() {
    for (first, second) in [(FLAG_ACK, 0), (0, FLAG_ACK)] {
        let mut node = cluster(&["a"]);
        let params = QueryParams {
            request_ack: first == FLAG_ACK,
            ..query_to(&["a"], secs(10))
        };
        let key = start(&mut node, &params);

        for name in ["v", "w", "x", "y"] {
            node.response(key, name, first, b"");
        }
        assert_eq!(refused(&node), 0);

        node.take();
        node.response(key, "z", 0, b"");
        node.expect(&[]);

        node.response(key, "y", second, b"");
        node.response(key, "a", 0, b"");
        assert_eq!(refused(&node), 1);
    }
}

#[test]
fn the_flags_of_a_query_depend_on_the_expected_response() {
    for (name, payload, request_ack, is_serf, flags) in [
        ("load", "", false, false, FLAG_ACK | FLAG_STATUS),
        ("load", "", false, true, 0),
        ("load", "", true, true, FLAG_ACK),
        (PING_QUERY, "", false, false, FLAG_ACK | FLAG_STATUS),
        (PING_QUERY, "report", false, false, FLAG_ACK | FLAG_STATUS),
        (PING_QUERY, "other", false, false, FLAG_STATUS),
        ("_serf_other", "", false, false, 0),
    ] {
        let mut node = cluster(&["a"]);
        if is_serf {
            node = node.behaving_as_serf();
        }
        let params = QueryParams {
            name: name.to_owned(),
            payload: payload.into(),
            request_ack,
            ..query_to(&["a"], Duration::ZERO)
        };

        start(&mut node, &params);
        node.take();

        let query = node.last_query();
        assert_eq!(query.flags, flags | FLAG_STREAM_ANSWERS, "{name} {payload}");
        assert_eq!(query.timeout_ns, 3_200_000_000, "zero selects the default");
    }
}

/// The limits are on its size, on the cost of its filters, and on the number of running queries.
#[test]
fn a_query_that_exceeds_a_limit_is_rejected_without_effect() {
    let mut node = cluster(&["a"]);
    let with_payload = |len| QueryParams {
        payload: vec![0; len],
        ..query_to(&["a"], secs(10))
    };
    start(&mut node, &with_payload(500));
    node.take();
    let longest = 1024 - (node.sent[0].len() - 500);
    let error = node.serf.query(node.now, &with_payload(longest + 1)).unwrap_err();
    assert_eq!(error, "query exceeds limit of 1024 bytes");
    let expensive = QueryParams {
        filter_tags: Tags::from([("role".to_owned(), "(?:.{0,50}){0,20}".to_owned())]),
        ..query_to(&[], secs(10))
    };
    assert!(
        node.serf
            .query(node.now, &expensive)
            .unwrap_err()
            .contains("too expensive")
    );
    node.expect(&[]);

    start(&mut node, &with_payload(longest));
    for _ in 2..MAX_OWN_QUERIES {
        start(&mut node, &with_payload(0));
    }
    assert!(node.serf.query(node.now, &with_payload(0)).is_err());
    assert_eq!(node.serf.stats().query_time, MAX_OWN_QUERIES as u64 + 1);
}

/// The member must be alive.
#[test]
fn a_query_to_one_member_ends_when_that_member_answers() {
    let mut node = cluster(&["a", "b"]);
    node.dead("b");
    node.take();
    assert!(node.serf.send_request(node.now, "b", b"other".into()).is_err());
    let key = node.serf.send_request(node.now, "a", b"other".into()).unwrap();
    node.response(key, "a", FLAG_ACK, b"");
    node.response(key, "a", FLAG_ACK | FLAG_RUNNING, b"still running");
    node.expect(&["udp a: query 0 _serf_ping", "ack of a"]);
    node.response(key, "a", 0, b"yes");
    node.expect(&["answer of a: yes", "query done"]);
    assert_eq!(node.serf.stats().query_time, 1);

    node.serf.advance_query_clock();
    let key = node.serf.send_request(node.now, "a", b"other".into()).unwrap();
    node.serf.end_query(key);
    node.wait(secs(10));
    node.expect(&["udp a: query 1 _serf_ping", "query done"]);
}

#[test]
fn only_live_members_that_match_the_filters_get_a_retry() {
    for (nodes, role, expected) in [
        (&[][..], None, &["udp b: retry 1 load", "udp a: retry 1 load"][..]),
        (&["b", "c", "x"], None, &["udp b: retry 1 load"]),
        (&[], Some("web"), &["udp a: retry 1 load"]),
        (&[], Some("("), &[]),
    ] {
        let mut node = cluster(&["a", "b", "c"]);
        node.serf
            .member_updated(node.now, &facts_with_tags("a", &[("role", "web")]));
        node.dead("c");

        let params = QueryParams {
            filter_tags: Tags::from_iter(role.map(|expr| ("role".to_owned(), expr.to_owned()))),
            ..query_to(nodes, secs(10))
        };
        let key = start(&mut node, &params);
        let _ = node.serf.respond(key, b"");

        node.alive("c");
        node.take();
        node.wait(millis(400));
        node.expect(expected);
    }
}

/// Reports a second node with this node's name, at the address of "x".
fn report_conflict(node: &mut TestNode, name: &str) {
    let rival = facts_at(name, "x");
    node.serf
        .name_conflict(node.now, &facts_of(name), rival.addr, rival.port);
}

#[test]
fn a_conflict_over_this_nodes_name_starts_exactly_one_vote() {
    let mut node = cluster(&["a"]);
    report_conflict(&mut node, "a");
    node.expect(&[]);
    node.wait(secs(1));
    report_conflict(&mut node, "me");
    report_conflict(&mut node, "me");
    node.wait(secs(3));
    report_conflict(&mut node, "me");
    node.expect(&["gossip: query 1 _serf_conflict"]);
    node.wait(secs(1));
    node.serf.begin_leave(node.now, Token(1));
    report_conflict(&mut node, "me");
    node.expect(&["gossip: leave me 1"]);

    let mut node = TestNode::start(&PersistedState::default(), |config| {
        config.resolve_name_conflicts = false
    });
    report_conflict(&mut node, "me");
    node.expect(&[]);
}

#[test]
fn a_node_loses_its_name_if_most_voters_list_it_elsewhere() {
    // For each voter, the last byte of the address at which it lists the name, or `None` for an invalid vote.
    for (votes, expected) in [
        ([Some(1), Some(1), Some(b'x')], &[][..]),
        ([Some(1), Some(b'x'), Some(b'x')], &["LostName"]),
        ([Some(1), None, None], &[]),
    ] {
        let mut node = cluster(&["a", "b", "c"]);
        report_conflict(&mut node, "me");
        node.take();
        let key = (node.last_query().ltime, node.last_query().id);

        for (voter, vote) in ["a", "b", "c"].into_iter().zip(votes) {
            let payload = vote.map(|host| {
                encode(&SerfMessage::ConflictResponse(Some(WireMember {
                    name: "me",
                    addr: &[10, 0, 0, host],
                    port: 7946,
                    ..WireMember::default()
                })))
            });
            node.response(key, voter, 0, &payload.unwrap_or_default());
        }

        node.wait(secs(10));
        node.expect(expected);
    }
}
