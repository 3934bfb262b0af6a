//! Scenario tests of the exchange of host keys, driven through the whole Serf layer.
//!
//! *Statements* are numbered messages of a host for all others. The test names call them revocations, which
//! are one kind.

use std::time::Duration;

use super::*;
use crate::serf::QueryKey;
use crate::serf::testing::{TestNode, addr_of, encode, facts_of, millis, query_from_a, secs};
use crate::swim::delegate::Delegate;
use crate::wire::Ping;

const REQUEST_TO_A: &str = "udp a: query 0 _serf_ping";

/// A SWIM ping, and a compound packet that has a piggybacked message too.
const PING_TO_A: &str = "udp a: SWIM packet of type 0";
const COMPOUND_TO_A: &str = "udp a: SWIM packet of type 7";

/// A public key that is made from one letter.
fn key(letter: char) -> HostId {
    format!("x25519:{letter}{}=", "A".repeat(42)).parse().unwrap()
}

/// A stored host with the key "B", which has this many statements.
fn known(delivered: u64) -> Peer {
    Peer::new(Some(key('B')), delivered)
}

/// The answer of an idle member with the key "B", which has stored nothing for this node.
fn idle() -> HostKeyAnswer {
    HostKeyAnswer {
        key: Some(key('B')),
        accepts_statements: true,
        is_busy: false,
        requester_key: None,
    }
}

fn cluster(names: &[&str]) -> TestNode {
    TestNode::in_cluster(names).ignoring(&["store", "fallback", "dial", "member"])
}

/// A node with this many other members, from "n0" on.
fn large_cluster(count: usize) -> TestNode {
    let names: Vec<String> = (0..count).map(|number| format!("n{number}")).collect();
    cluster(&names.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Passes the stored state of a host with the key "A", whose last statement has the number `serial`.
fn store(node: &mut TestNode, serial: u64, peers: &[(&str, Peer)]) {
    let peers = peers.iter().map(|&(name, peer)| (name.into(), peer)).collect();
    let directory = Directory::new(key('A'), serial, Arc::new(peers));
    node.serf.handle_host_keys(node.now, Input::Stored(directory));
}

fn exchange(node: &TestNode) -> &Exchange {
    node.serf.host_keys().unwrap()
}

fn unsaved(node: &TestNode) -> Vec<&str> {
    exchange(node).unsaved().keys().map(|name| &**name).collect()
}

/// Waits for the next request, and returns its recipient, its Lamport time and ID, and the time until it.
#[track_caller]
fn next_request(node: &mut TestNode) -> (String, QueryKey, Duration) {
    let waited = node.wait_for_output(secs(7 * 3600));
    let lines = node.take();
    let query = node.last_query();
    assert_eq!((lines.len(), query.payload), (1, &b"report"[..]), "{lines:?}");
    let name = lines[0]["udp ".len()..].split(':').next().unwrap();
    (name.to_owned(), (query.ltime, query.id), waited)
}

/// Answers the next request. Returns its recipient, and the time until it.
#[track_caller]
fn answer_next(node: &mut TestNode, answer: HostKeyAnswer) -> (String, Duration) {
    let (name, request, waited) = next_request(node);
    node.response(request, &name, 0, &answer.encode());
    (name, waited)
}

/// Delivers a direct request of member "a".
fn request_from_a(node: &mut TestNode, flags: u32, payload: &[u8]) {
    let mut filter = Vec::new();
    Filter::Nodes(vec!["me"]).encode(&mut filter);
    node.receive(SerfMessage::Query(Query {
        flags: flags | FLAG_NO_BROADCAST,
        filters: vec![&filter],
        payload,
        ..query_from_a(0, PING_QUERY)
    }));
}

/// Requests this node's key as member "a", and returns the answer.
fn ask_for_key(node: &mut TestNode) -> HostKeyAnswer {
    request_from_a(node, FLAG_HOST_KEYS | FLAG_ACK, b"report");
    assert_eq!(node.take().len(), 1);
    match SerfMessage::decode(node.sent.last().unwrap()) {
        Ok(SerfMessage::QueryResponse(response)) => HostKeyAnswer::decode(response.payload),
        other => panic!("{other:?}"),
    }
}

fn delivered(node: &mut TestNode, serial: u64) {
    let to = "a".into();
    node.serf
        .handle_host_keys(node.now, Input::Delivered { to, serial });
}

/// Sends a SWIM ping to a member, as a probe does.
fn probe(node: &mut TestNode, name: &str) {
    let mut ping = Vec::new();
    Ping::default().encode(&mut ping);
    node.serf.send(addr_of(name), ping, false);
    node.serf.probe_sent(node.now, &facts_of(name));
}

#[test]
fn a_host_key_is_accepted_only_in_response_to_a_matching_request() {
    let mut node = cluster(&["a", "b"]);
    node.dead("b");
    node.wait(secs(1));
    store(&mut node, 0, &[]);
    assert_eq!(exchange(&node).pending(), 1);
    let (name, request, waited) = next_request(&mut node);
    assert_eq!(name, "a");
    assert!((millis(6)..=millis(300)).contains(&waited), "{waited:?}");
    node.response(request, "b", 0, &idle().encode());
    node.response((request.0, request.1 + 1), "a", 0, &idle().encode());
    node.expect(&[]);

    node.response(request, "a", 0, &idle().encode());
    node.response(request, "a", 0, &HostKeyAnswer::default().encode());
    node.wait(secs(60));
    node.expect(&["Learned"]);
    assert_eq!(exchange(&node).peer("a"), Some(known(0)));
    assert_eq!((unsaved(&node), exchange(&node).pending()), (vec!["a"], 0));
}

#[test]
fn a_learned_key_stays_unsaved_until_the_caller_has_stored_it() {
    let mut node = cluster(&["a"]);
    store(&mut node, 2, &[]);
    answer_next(&mut node, idle());
    delivered(&mut node, 2);
    for (stored, is_saved) in [
        (Peer::new(Some(key('C')), 2), false),
        (known(1), false),
        (known(2), true),
    ] {
        store(&mut node, 2, &[("a", stored)]);
        assert_eq!(unsaved(&node).is_empty(), is_saved, "{stored:?}");
    }
}

#[test]
fn delivery_progress_is_discarded_if_the_serial_number_goes_back() {
    let mut node = cluster(&["a"]);
    store(&mut node, 2, &[]);
    answer_next(&mut node, idle());
    delivered(&mut node, 2);
    store(&mut node, 1, &[]);
    assert_eq!((exchange(&node).peer("a"), exchange(&node).pending()), (None, 1));
}

#[test]
fn a_pruned_member_is_asked_for_its_host_key_again_on_return() {
    let mut node = cluster(&["a", "b"]).ignoring(&["gossip"]);
    store(&mut node, 0, &[]);
    let (answered, _) = answer_next(&mut node, idle());
    for name in ["a", "b"] {
        node.dead(name);
        node.prune_intent(name, 1);
    }
    store(&mut node, 0, &[]);
    assert_eq!((unsaved(&node), exchange(&node).pending()), (vec![], 0));
    store(&mut node, 0, &[(&answered, known(0))]);
    node.alive(&answered);
    assert_eq!(exchange(&node).pending(), 1);
}

/// From the fourth request on, they have a new Lamport time.
#[test]
fn unanswered_host_key_requests_are_retried_with_backoff() {
    let mut node = cluster(&["a"]);
    store(&mut node, 0, &[]);
    next_request(&mut node);
    let retries = [(); 4].map(|()| next_request(&mut node));
    let summary = retries
        .each_ref()
        .map(|(_, (ltime, _), waited)| (waited.as_secs(), *ltime));
    assert_eq!(summary, [(3, 0), (6, 0), (12, 1), (24, 1)]);

    // Serf acknowledges the request, and has then seen its Lamport time.
    node.response(retries[3].1, "a", FLAG_ACK, b"");
    node.expect(&["gossip: query 1 _serf_ping"]);
    node.wait(secs(48));
    node.expect(&["Learned", "udp a: query 1 _serf_ping"]);
}

#[test]
fn an_answered_host_key_retry_does_not_advance_the_query_clock() {
    let mut node = cluster(&["a"]);
    store(&mut node, 1, &[("a", known(0))]);
    for _ in 0..3 {
        next_request(&mut node);
    }
    answer_next(&mut node, idle());
    node.expect(&["statements due: a has 0"]);
    assert_eq!(next_request(&mut node).1.0, 0);
}

#[test]
fn a_stored_key_is_dropped_only_after_four_acks_without_an_answer() {
    let mut node = cluster(&["a"]);
    store(&mut node, 0, &[("a", known(0))]);
    for _ in 0..4 {
        let (_, request, _) = next_request(&mut node);
        assert_eq!(exchange(&node).peer("a"), Some(known(0)));
        node.response(request, "a", FLAG_ACK, b"");
        node.response(request, "a", FLAG_ACK, b"");
    }
    node.wait(secs(600));
    node.expect(&["Learned"]);
    assert_eq!(exchange(&node).peer("a"), Some(Peer::new(None, 0)));

    // A member that is stored without a key is not asked again.
    store(&mut node, 5, &[("a", Peer::new(None, 0))]);
    node.dead("a");
    node.alive("a");
    assert_eq!(exchange(&node).pending(), 0);
}

#[test]
fn a_failed_member_gets_no_host_key_request_until_it_returns() {
    let mut node = cluster(&["a"]);
    store(&mut node, 0, &[("a", known(0))]);
    node.dead("a");
    node.wait(secs(60));
    probe(&mut node, "a");
    node.expect(&[PING_TO_A]);
    assert_eq!(exchange(&node).pending(), 0);

    // Its spot check is still open, although the others have used up the rest.
    for name in ["b", "c"] {
        store(&mut node, 0, &["a", "b", "c"].map(|name| (name, known(0))));
        node.alive(name);
        answer_next(&mut node, idle());
    }
    node.alive("a");
    node.alive("me");
    assert_eq!(answer_next(&mut node, idle()).0, "a");
    assert_eq!(exchange(&node).pending(), 0);
}

#[test]
fn a_host_key_that_is_not_stored_is_requested_at_each_join() {
    let mut node = cluster(&[]);
    store(&mut node, 0, &[]);
    for (letter, expected) in [('B', &["Learned"][..]), ('B', &[]), ('C', &["Learned"])] {
        node.alive("a");
        let key = Some(key(letter));
        answer_next(&mut node, HostKeyAnswer { key, ..idle() });
        node.expect(expected);
        node.dead("a");
    }
}

/// If one of them has stored an outdated key for this node, all members are checked.
#[test]
fn a_restarted_node_verifies_its_host_key_with_only_three_members() {
    let names = ["a", "b", "c", "d", "e"];
    let current = HostKeyAnswer {
        requester_key: Some(Some(key('A'))),
        ..idle()
    };
    let mut node = cluster(&names);
    store(&mut node, 0, &names.map(|name| (name, known(0))));
    for _ in 0..3 {
        answer_next(&mut node, current);
    }
    store(&mut node, 0, &names.map(|name| (name, known(0))));
    assert_eq!(exchange(&node).pending(), 0);

    for outdated in [Some(key('Z')), None] {
        let mut node = cluster(&names);
        store(&mut node, 0, &names.map(|name| (name, known(0))));
        answer_next(&mut node, current);
        let asker = Some(outdated);
        let (name, _) = answer_next(
            &mut node,
            HostKeyAnswer {
                requester_key: asker,
                ..idle()
            },
        );
        node.expect(&[&format!("udp {name}: query 0 _serf_ping")]);
        assert_eq!(node.last_query().payload, b"hostkey");

        // The member with the outdated key is checked again, and so is each of the last three.
        assert_eq!(exchange(&node).pending(), 4);
        for _ in 0..4 {
            answer_next(&mut node, current);
        }
        store(&mut node, 0, &names.map(|name| (name, known(0))));
        assert_eq!(exchange(&node).pending(), 0);
    }
}

#[test]
fn a_members_stored_host_key_is_not_verified_again_after_a_successful_check() {
    let mut node = cluster(&["a"]);
    store(&mut node, 0, &[("a", known(0))]);
    answer_next(&mut node, idle());
    store(&mut node, 0, &[("a", known(0))]);
    assert_eq!(exchange(&node).pending(), 0);
}

#[test]
fn revocations_are_resent_with_backoff_until_the_member_has_them_all() {
    let mut node = cluster(&["a"]);
    store(&mut node, 3, &[("a", known(1))]);
    for pause in [0, 3] {
        assert_eq!(answer_next(&mut node, idle()).1.as_secs(), pause);
        node.expect(&["statements due: a has 1"]);
    }
    store(&mut node, 3, &[("a", known(1))]);
    delivered(&mut node, 1);
    node.wait(secs(1));
    node.expect(&[]);

    // Partial progress and a new statement both end the backoff.
    delivered(&mut node, 2);
    node.expect(&["Learned"]);
    assert_eq!(answer_next(&mut node, idle()).1.as_secs(), 0);
    node.expect(&["statements due: a has 2"]);
    store(&mut node, 4, &[("a", known(2))]);
    assert_eq!(answer_next(&mut node, idle()).1.as_secs(), 0);
    delivered(&mut node, 4);
    node.wait(secs(60));
    node.expect(&["statements due: a has 2", "Learned"]);
    assert_eq!(exchange(&node).peer("a"), Some(known(4)));
}

#[test]
fn delivering_revocations_does_not_cancel_a_pending_host_key_check() {
    let mut node = cluster(&["a"]);
    store(&mut node, 1, &[("a", known(0))]);
    answer_next(&mut node, idle());
    node.take();
    let asker = Some(None);
    answer_next(
        &mut node,
        HostKeyAnswer {
            requester_key: asker,
            ..idle()
        },
    );
    delivered(&mut node, 1);
    assert_eq!(exchange(&node).pending(), 1);
}

#[test]
fn a_member_with_a_new_host_key_is_sent_all_revocations_again() {
    let mut node = cluster(&["a"]);
    store(&mut node, 2, &[("a", Peer::new(Some(key('C')), 2))]);
    answer_next(&mut node, idle());
    node.expect(&["Learned", "statements due: a has 0"]);
}

/// A request from that member triggers a poll at once.
#[test]
fn a_member_that_takes_no_statements_is_polled_every_six_hours() {
    let report = format!("version=0.1.0 host={}", key('B'));
    let mut node = cluster(&["a"]);
    store(&mut node, 1, &[("a", known(0))]);
    for hours in [0, 6] {
        let (_, request, waited) = next_request(&mut node);
        assert_eq!(waited.as_secs(), hours * 3600);
        node.response(request, "a", 0, report.as_bytes());
        node.expect(&["statements due: a has 0, too old"]);
    }
    ask_for_key(&mut node);
    assert_eq!(next_request(&mut node).2.as_secs(), 0);
}

#[test]
fn a_member_that_ignored_five_key_requests_is_asked_again_as_soon_as_it_sends_one() {
    // The number of requests, whether the last one is answered, and the seconds until the next one.
    for (requests, is_answered, pause) in [(4, false, 24), (5, false, 0), (5, true, 48)] {
        let mut node = cluster(&["a"]).ignoring(&["statements"]);
        store(&mut node, 1, &[("a", known(0))]);
        let last = (0..requests).map(|_| next_request(&mut node).1).last().unwrap();
        if is_answered {
            node.response(last, "a", 0, &idle().encode());
        }
        ask_for_key(&mut node);
        assert_eq!(
            next_request(&mut node).2.as_secs(),
            pause,
            "{requests} {is_answered}"
        );
    }
}

/// The answer also has the key that this node has stored for the requester.
#[test]
fn host_key_requests_are_answered_only_for_other_members() {
    let own = HostKeyAnswer {
        key: Some(key('A')),
        ..idle()
    };
    let mut node = cluster(&[]);
    store(&mut node, 0, &[]);
    request_from_a(&mut node, FLAG_HOST_KEYS, b"report");
    node.receive(SerfMessage::Query(Query {
        source_node: "me",
        flags: FLAG_HOST_KEYS | FLAG_NO_BROADCAST,
        payload: b"hostkeyx",
        ..query_from_a(0, PING_QUERY)
    }));
    node.expect(&[]);

    node.alive("a");
    assert_eq!(ask_for_key(&mut node), own);
    for key in [None, Some(key('B'))] {
        store(&mut node, 0, &[("a", Peer::new(key, 0))]);
        assert_eq!(ask_for_key(&mut node).requester_key, Some(key));
    }
}

#[test]
fn a_host_key_is_fetched_again_only_when_its_host_asks_for_that() {
    for (flags, payload, expected) in [
        (FLAG_HOST_KEYS, &b"hostkey"[..], &[REQUEST_TO_A][..]),
        (FLAG_HOST_KEYS, b"hostkeyx", &["statement of a: x"]),
        (0, b"report", &["query 0 _serf_ping"]),
    ] {
        let mut node = cluster(&["a"]);
        store(&mut node, 0, &[("a", Peer::new(None, 0))]);
        request_from_a(&mut node, flags, payload);
        node.wait(secs(1));
        node.expect(expected);
    }
}

#[test]
fn a_host_key_request_needs_both_the_host_keys_and_no_broadcast_flags() {
    for flags in [FLAG_HOST_KEYS, FLAG_NO_BROADCAST] {
        let mut node = cluster(&["a"]).ignoring(&["gossip"]);
        store(&mut node, 0, &[("a", Peer::new(None, 0))]);
        node.receive(SerfMessage::Query(Query {
            flags,
            payload: b"report",
            ..query_from_a(0, PING_QUERY)
        }));
        node.wait(secs(1));
        node.expect(&["query 0 _serf_ping"]);
    }
}

#[test]
fn revocations_are_sent_only_to_live_members() {
    let mut node = cluster(&["a", "b"]);
    store(&mut node, 0, &[]);
    node.dead("b");
    for name in ["a", "b", "x"] {
        let body = b"x".to_vec();
        node.serf.handle_host_keys(
            node.now,
            Input::Send {
                to: name.into(),
                body,
            },
        );
    }
    node.expect(&[REQUEST_TO_A]);
    assert_eq!(node.last_query().payload, b"hostkeyx");
}

#[test]
fn no_revocations_are_exchanged_while_a_new_key_is_kept_secret() {
    let mut node = cluster(&["a"]);
    node.serf.set_key_restriction(KeyRestriction::PrimaryHeldBack);
    store(&mut node, 1, &[("a", known(0))]);
    answer_next(&mut node, idle());
    request_from_a(&mut node, FLAG_HOST_KEYS, b"hostkeyx");
    node.expect(&[]);
    node.serf.set_key_restriction(KeyRestriction::Unrestricted);
    answer_next(&mut node, idle());
    node.expect(&["statements due: a has 0"]);
}

#[test]
fn the_host_key_exchange_pauses_while_plaintext_is_accepted() {
    let mut node = cluster(&["a"]);
    store(&mut node, 0, &[]);
    node.serf.pause_host_keys(node.now, false);
    let (_, request, _) = next_request(&mut node);
    node.serf.pause_host_keys(node.now, true);
    node.serf.pause_host_keys(node.now, true);
    node.response(request, "a", 0, &idle().encode());
    node.wait(secs(60));
    node.expect(&[]);
    node.serf.pause_host_keys(node.now, false);
    assert_eq!(exchange(&node).pending(), 1);

    node.serf.set_key_restriction(KeyRestriction::AcceptsPlaintext);
    node.serf.pause_host_keys(node.now, true);
    store(&mut node, 0, &[("a", known(0))]);
    assert!(node.serf.host_keys().is_none());
    node.serf.set_key_restriction(KeyRestriction::Unrestricted);
    node.serf.pause_host_keys(node.now, false);
    assert_eq!(exchange(&node).peer("a"), Some(known(0)));
}

#[test]
fn host_key_requests_and_answers_are_piggybacked_on_probes() {
    let mut node = cluster(&["a", "b"]);
    store(&mut node, 0, &[("b", Peer::new(None, 0))]);
    node.wait(millis(1));
    probe(&mut node, "a");
    probe(&mut node, "a");
    node.expect(&[COMPOUND_TO_A, PING_TO_A]);
    assert_eq!(next_request(&mut node).2, secs(3));

    probe(&mut node, "a");
    request_from_a(&mut node, FLAG_HOST_KEYS, b"report");
    node.expect(&[COMPOUND_TO_A]);
    probe(&mut node, "b");
    request_from_a(&mut node, FLAG_HOST_KEYS, b"report");
    assert_eq!(node.take().len(), 2, "the ping has another destination");

    // Both messages together must fit into a datagram.
    let both = encode(&SerfMessage::Query(node.last_query())).len();
    node.serf.cx.config.profile.udp_buffer_size = both / 2;
    probe(&mut node, "a");
    request_from_a(&mut node, FLAG_HOST_KEYS, b"report");
    assert_eq!(node.take().len(), 2);
}

#[test]
fn unanswered_requests_are_limited_to_two_a_second_after_a_burst() {
    let mut node = large_cluster(100);
    store(&mut node, 0, &[]);
    let times: Vec<u128> = node
        .timeline(secs(20))
        .into_iter()
        .map(|(time, _)| time)
        .collect();
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 5), "{times:?}");
    assert!((66..=72).contains(&times.len()), "{times:?}");
    assert_eq!(times.iter().filter(|time| **time >= 10_000).count(), 20);
}

/// A member report does not.
#[test]
fn acks_and_answers_from_idle_members_refill_the_request_rate_limit() {
    for (flags, payload, is_fast) in [
        (0, idle().encode(), true),
        (FLAG_ACK, Vec::new(), true),
        (0, b"version=0.1.0".to_vec(), false),
    ] {
        let mut node = large_cluster(100).ignoring(&["Learned"]);
        store(&mut node, 0, &[]);
        let start = node.now;
        for _ in 0..100 {
            let (name, request, _) = next_request(&mut node);
            node.response(request, &name, flags, &payload);
        }
        assert_eq!(node.now.since(start) < secs(12), is_fast, "{flags} {payload:?}");
    }
}

#[test]
fn a_node_reports_busy_with_over_sixteen_unsent_host_key_requests() {
    let mut node = large_cluster(16).joined(&["a"]);
    store(&mut node, 0, &[]);
    assert!(ask_for_key(&mut node).is_busy);
    next_request(&mut node);
    assert!(!ask_for_key(&mut node).is_busy);
}

#[test]
fn busy_answers_do_not_delay_retries_to_other_members() {
    let busy = HostKeyAnswer {
        is_busy: true,
        ..idle()
    };
    let mut node = large_cluster(5).ignoring(&["Learned"]);
    store(&mut node, 0, &[]);
    let (silent, ..) = next_request(&mut node);
    for _ in 0..4 {
        answer_next(&mut node, busy);
    }
    let (name, _, waited) = next_request(&mut node);
    assert!(name == silent && waited <= secs(3), "{name} {waited:?}");
}

#[test]
fn after_four_busy_answers_new_requests_wait_to_piggyback_on_probes() {
    let busy = HostKeyAnswer {
        is_busy: true,
        ..idle()
    };
    // The number of busy answers, the last statement, the stored state of "a", and whether its request waits.
    for (answers, serial, stored, waits) in [
        (4, 0, None, true),
        (3, 0, None, false),
        (4, 1, None, false),
        (4, 0, Some(known(0)), false),
    ] {
        let mut node = large_cluster(answers).ignoring(&["Learned", "statements"]);
        store(&mut node, serial, stored.map(|peer| ("a", peer)).as_slice());
        for _ in 0..answers {
            answer_next(&mut node, busy);
        }
        node.alive("a");
        assert_eq!(ask_for_key(&mut node).is_busy, answers == 4);
        node.wait(secs(1));
        assert_eq!(node.take().is_empty(), waits, "{answers} {serial} {stored:?}");
    }

    let mut node = large_cluster(4).ignoring(&["Learned"]);
    store(&mut node, 0, &[]);
    for _ in 0..4 {
        answer_next(&mut node, busy);
    }
    for name in ["a", "b", "c"] {
        node.alive(name);
    }
    node.wait(secs(10));
    probe(&mut node, "a");
    node.expect(&[COMPOUND_TO_A]);
    node.dead("a");

    // The mass start is over, so a member that joins again is asked at once. The last one waits ten minutes.
    node.dead("b");
    node.alive("b");
    assert_eq!(answer_next(&mut node, idle()).0, "b");
    let (name, waited) = answer_next(&mut node, idle());
    assert!(
        name == "c" && (secs(589)..secs(591)).contains(&waited),
        "{name} {waited:?}"
    );
}

#[test]
fn a_host_key_request_is_deferred_at_most_once() {
    let mut node = large_cluster(4).ignoring(&["Learned"]);
    let answer_busy = |node: &mut TestNode| {
        let busy = HostKeyAnswer {
            is_busy: true,
            ..idle()
        };
        for _ in 0..4 {
            answer_next(node, busy);
        }
    };

    store(&mut node, 0, &[]);
    answer_busy(&mut node);

    node.alive("a");
    node.wait(secs(598));
    node.expect(&[]);

    for name in ["b", "c", "d", "e"] {
        node.alive(name);
    }
    answer_busy(&mut node);
    let (name, _, waited) = next_request(&mut node);
    assert!(name == "a" && waited < secs(4), "{name} {waited:?}");
}
