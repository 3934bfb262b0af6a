//! Tests of the retries of this node's queries.

use std::collections::BTreeSet;

use super::*;

/// The times of all outputs with this prefix, in milliseconds from now.
fn times_of(node: &mut TestNode, prefix: &str, duration: Duration) -> Vec<u128> {
    let timeline = node.timeline(duration).into_iter();
    let matching = timeline.filter(|(_, line)| line.starts_with(prefix));
    matching.map(|(time, _)| time).collect()
}

/// Waits for the next retries, and returns the members that relay one to "a".
fn next_relays(node: &mut TestNode) -> Vec<String> {
    node.wait_for_output(secs(10));
    let lines = node.take();
    let relayed = lines.iter().filter(|line| line.contains("relay to a"));
    relayed.map(|line| line["udp ".len()..][..1].to_owned()).collect()
}

#[test]
fn a_silent_member_gets_retries_with_backoff_until_the_timeout() {
    let mut node = cluster(&["a"]);
    start(&mut node, &query_to(&["a"], secs(4)));
    let times = times_of(&mut node, "udp a: retry 1 load", secs(10));
    assert_eq!(times, [400, 600, 900, 1350, 1850, 2350, 2850, 3350, 3850]);

    // A retry has the remaining timeout, and the age of the query.
    let retry = node.last_query();
    assert_eq!(retry.timeout_ns, 150_000_000);
    assert_ne!(retry.flags & FLAG_NO_BROADCAST, 0);
    let original = Retry::of(node.sent.last().unwrap()).unwrap();
    assert_eq!((original.age_ms, original.id), (3850, retry.id));
}

#[test]
fn a_member_with_a_running_handler_is_only_polled_with_infrequent_pings() {
    let mut node = TestNode::in_cluster(&["a"]).ignoring(&["store", "status"]);
    let key = start(&mut node, &query_to(&["a"], secs(4)));
    node.take();
    let mut times = Vec::new();
    for _ in 0..3 {
        node.response(key, "a", FLAG_ACK | FLAG_RUNNING, b"");
        times.push(node.wait_for_output(secs(4)).as_millis());
        node.expect(&[
            "udp a: retry 1 _serf_ping",
            "fallback for a: relay to a: retry 1 _serf_ping",
        ]);
        assert!(node.last_query().filters.is_empty());
    }
    assert_eq!(times, [400, 950, 500]);
}

#[test]
fn no_retry_goes_to_a_member_that_has_responded_or_failed() {
    for flags in [0, FLAG_ACK, FLAG_ACK | FLAG_FINISHED] {
        let mut node = cluster(&["a", "b"]);
        let key = start(&mut node, &query_to(&["a", "b"], secs(4)));
        node.response(key, "a", flags, b"");
        node.dead("b");
        assert_eq!(times_of(&mut node, "udp", secs(3)), [], "{flags}");
        assert_eq!(node.length("own queries"), 1);
    }
}

/// Each round uses other relays.
#[test]
fn each_unanswered_retry_adds_a_relay_up_to_three() {
    let mut node = cluster(&["a", "b", "c", "d", "e", "f", "g"]);
    let key = start(&mut node, &query_to(&["a"], secs(10)));
    node.take();
    let rounds = [(); 5].map(|()| next_relays(&mut node));
    assert_eq!(rounds.each_ref().map(Vec::len), [0, 1, 2, 3, 3]);
    let relays: BTreeSet<_> = rounds[..4].iter().flatten().map(String::as_str).collect();
    assert_eq!(Vec::from_iter(relays), ["b", "c", "d", "e", "f", "g"]);
    let Ok(SerfMessage::Relay(relay)) = SerfMessage::decode(node.sent.last().unwrap()) else {
        panic!("the last copy is relayed");
    };
    assert_eq!(Retry::of(relay.inner).unwrap().via, rounds[4][2]);

    node.response(key, "a", FLAG_RUNNING, b"");
    node.take();
    assert_eq!(next_relays(&mut node), [""; 0]);
}

#[test]
fn an_unresponsive_member_relays_retries_only_as_a_last_resort() {
    for (members, expected) in [
        (&["a", "b", "c"][..], &["c"][..]),
        (&["a", "b"], &["b"]),
        (&["a"], &[]),
    ] {
        let mut node = cluster(members);
        start(&mut node, &query_to(&["a", "b"], secs(10)));
        node.take();
        next_relays(&mut node);
        for _ in 0..3 {
            assert_eq!(next_relays(&mut node), expected);
        }
    }
}

/// That includes members that have joined after the query began.
#[test]
fn retries_spread_their_relays_over_all_members() {
    let mut node = cluster(&["a", "b"]);
    let key = start(&mut node, &query_to(&["a", "b"], secs(10)));
    node.wait(millis(400));
    let mut node = node.joined(&["c", "d", "e", "f", "g", "h"]);
    node.wait(millis(200));
    let lines = node.take();
    let relayed = lines.iter().filter(|line| line.contains("relay to"));
    let relays: BTreeSet<_> = relayed.map(|line| &line[..5]).collect();
    assert!(relays.len() == 2 && relays.first() > Some(&"udp b"), "{lines:?}");
    node.serf.end_query(key);

    // Other queries pick other relays.
    let first_relays = (0..8).map(|_| {
        let key = start(&mut node, &query_to(&["a"], secs(10)));
        node.wait(millis(599));
        node.take();
        let relays = next_relays(&mut node);
        node.serf.end_query(key);
        relays
    });
    assert!(first_relays.collect::<BTreeSet<_>>().len() > 2);
}

#[test]
fn the_retries_of_all_queries_share_one_rate_limit() {
    let mut node = cluster(&["a", "b"]);
    for _ in 0..65 {
        start(&mut node, &query_to(&["a", "b"], secs(10)));
    }
    let times = times_of(&mut node, "udp", millis(625));
    let count = |time| times.iter().filter(|sent| **sent == time).count();
    // In the second round, each retry has a relayed copy.
    assert_eq!([400, 420, 600, 620].map(count), [128, 2, 128, 128]);
}

/// After two unanswered retries, it also gets a new Lamport time.
#[test]
fn each_retry_of_an_internal_query_has_a_new_id() {
    let mut node = cluster(&["a"]);
    let key = node.serf.send_request(node.now, "a", b"other".into()).unwrap();
    node.take();
    let mut ids = BTreeSet::from([key.1]);
    let mut next_ltime = |node: &mut TestNode| {
        node.wait_for_output(secs(1));
        node.take();
        assert!(ids.insert(node.last_query().id));
        node.last_query().ltime
    };
    assert_eq!([(); 3].map(|()| next_ltime(&mut node)), [0, 0, 1]);

    // Once the clock has advanced, its last time is worth a try.
    node.serf.advance_query_clock();
    assert_eq!([(); 2].map(|()| next_ltime(&mut node)), [1, 2]);

    // Serf responds under the ID of the retry, and has now seen its Lamport time.
    let retry = (2, node.last_query().id);
    node.response(retry, "a", FLAG_ACK, b"");
    node.expect(&["ack of a", "gossip: query 2 _serf_ping"]);
    assert_eq!(node.serf.stats().query_time, 3);
    node.wait(millis(1200));
    node.expect(&["udp a: retry 2 _serf_ping"; 3]);
}

#[test]
fn a_member_that_only_acks_a_report_request_gets_two_retries() {
    let mut node = cluster(&["a"]).ignoring(&["gossip", "ack"]);
    let params = QueryParams {
        name: PING_QUERY.to_owned(),
        payload: b"report".into(),
        ..query_to(&["a"], secs(10))
    };
    let key = start(&mut node, &params);
    for (pause_ms, expected) in [
        (400, "udp a: retry 1 _serf_ping"),
        (200, "udp a: retry 1 _serf_ping"),
        (300, "query done"),
    ] {
        node.response(key, "a", FLAG_ACK, b"");
        assert_eq!(node.wait_for_output(secs(10)), millis(pause_ms));
        node.expect(&[expected]);
    }

    // A member that does not acknowledge is asked until the timeout.
    start(&mut node, &params);
    assert_eq!(times_of(&mut node, "query done", secs(20)), [10_000]);
}

#[test]
fn a_retry_has_the_current_address_of_this_node() {
    let mut node = cluster(&["a"]);
    start(&mut node, &query_to(&["a"], secs(10)));
    node.serf.set_address(facts_of("x").addr, 7000);
    node.wait(millis(400));
    let retry = node.last_query();
    assert_eq!((retry.addr, retry.port), (&[10, 0, 0, b'x'][..], 7000));
    assert_eq!(node.serf.config().socket(), node.serf.own_facts().socket());
}
