//! Scenario tests of the queries that change and list keyrings.
//!
//! See [`crate::serf::keys`] for the term *held-back key*.

use zeroize::Zeroizing;

use super::*;
use crate::serf::keyring::{HELD_BACK, KeyBytes, KeyList, NOT_FULLY_ENCRYPTED};
use crate::serf::testing::{TestNode, encode, millis, query_from_a, secs};
use crate::serf::{CommandId, KeyQueryOwner, PING_QUERY, QueryParams};
use crate::swim::delegate::Delegate;
use crate::wire::retry::{FLAG_STATUS, Retry};
use crate::wire::{
    FLAG_NO_BROADCAST, FLAG_STREAM_ANSWERS, KeyRequest, KeyResponse, PushPullState, Query, Relay, SerfMessage,
};

const INSTALL: &str = "_serf_install-key";
const LIST: &str = "_serf_list-keys";

/// The ID of the keyring operation for [`key_query`].
const ID: KeyringId = KeyringId((5, 7));

fn cluster(names: &[&str]) -> TestNode {
    TestNode::in_cluster(names).ignoring(&["store", "fallback", "dial"])
}

/// Encodes a key query of member "a" for the key "k1".
fn key_query(name: &str, flags: u32) -> Vec<u8> {
    encode(&SerfMessage::Query(Query {
        payload: &encode(&SerfMessage::KeyRequest(KeyRequest { key: b"k1" })),
        flags,
        ..query_from_a(5, name)
    }))
}

fn receive(node: &mut TestNode, message: &[u8]) {
    node.serf.user_message(node.now, message);
}

fn receive_retry(node: &mut TestNode, name: &str) {
    let mut message = key_query(name, FLAG_STATUS | FLAG_NO_BROADCAST);
    let retry = Retry {
        ltime: 5,
        id: 7,
        ..Retry::default()
    };
    retry.add_to(&mut message, 1);
    receive(node, &message);
}

/// Starts a key operation on all members, and returns its query's Lamport time and ID.
fn start(node: &mut TestNode, op: KeyOp) -> QueryKey {
    let key = KeyBytes(Zeroizing::new(b"k1".to_vec()));
    node.serf.key_query(
        node.now,
        KeyQueryOwner::User(CommandId(1)),
        op,
        &key,
        &Extras::default(),
    );
    node.take();
    (node.last_query().ltime, node.last_query().id)
}

fn confirm(node: &mut TestNode, query: QueryKey, from: &str, result: bool) {
    let response = KeyResponse {
        result,
        ..KeyResponse::default()
    };
    node.response(query, from, 0, &encode(&SerfMessage::KeyResponse(response)));
}

/// The names of the queries that are retried in the next second.
fn retried(node: &mut TestNode) -> Vec<String> {
    node.wait(secs(1));
    let lines = node.take();
    let retries = lines.iter().filter(|line| line.starts_with("udp a: retry"));
    let mut names: Vec<_> = retries
        .map(|line| line.rsplit(' ').next().unwrap().to_owned())
        .collect();
    names.sort();
    names.dedup();
    names
}

#[test]
fn a_retried_key_query_gets_the_cached_result() {
    for (result, expected) in [
        (
            Ok(KeyList::default()),
            "udp a: answer ok=true keys=0 primary= 'fine'",
        ),
        (
            Err("no".to_owned()),
            "udp a: answer ok=false keys=0 primary= 'no'",
        ),
    ] {
        let mut node = cluster(&["a"]);
        receive(&mut node, &key_query(INSTALL, FLAG_STATUS));
        receive(&mut node, &key_query(INSTALL, FLAG_STATUS));
        node.expect(&["keys: Install k1", "gossip: query 5 _serf_install-key"]);

        node.serf.answer_key_query(ID, &result, "fine", None);
        node.serf.handle_keyring(ID, &result);
        receive_retry(&mut node, INSTALL);
        node.expect(&[expected; 2]);
        assert_eq!(node.length("open key queries"), 0);
    }
}

fn peer_state(query_ltime: u64, names: &[&'static str]) -> PushPullState<'static> {
    PushPullState {
        query_ltime,
        status_ltimes: names.iter().map(|name| (*name, 0)).collect(),
        ..PushPullState::default()
    }
}

#[test]
fn a_key_change_from_before_the_join_is_obeyed_only_as_a_direct_retry() {
    let mut node = cluster(&["a"]);
    node.push_pull(peer_state(6, &["a"]));
    node.take();
    receive(&mut node, &key_query(INSTALL, FLAG_STATUS));
    node.expect(&[]);

    receive_retry(&mut node, INSTALL);
    node.expect(&["keys: Install k1"]);
}

#[test]
fn a_gossiped_key_change_is_ignored_until_the_first_push_pull() {
    let mut node = TestNode::start(&Default::default(), |_| {});
    node.take();
    receive(&mut node, &key_query(INSTALL, FLAG_STATUS));
    node.expect(&[]);
}

#[test]
fn a_later_push_pull_does_not_hide_a_key_change_from_a_member() {
    for state in [peer_state(5, &["a"]), peer_state(6, &["a", "me"])] {
        let mut node = cluster(&["a"]);
        node.push_pull(peer_state(1, &["a"]));
        node.push_pull(state);
        node.take();
        receive(&mut node, &key_query(INSTALL, FLAG_STATUS));
        node.expect(&["keys: Install k1", "gossip: query 5 _serf_install-key"]);
    }
}

#[test]
fn debug_output_hides_the_key_of_a_key_query() {
    let mut node = cluster(&["a"]);
    let key = KeyBytes(vec![7; 16].into());
    node.serf.key_query(
        node.now,
        KeyQueryOwner::User(CommandId(1)),
        KeyOp::Install,
        &key,
        &Extras::default(),
    );
    assert!(!format!("{:?}", node.serf).contains(&"7, ".repeat(15)));
}

#[test]
fn malformed_or_excess_key_queries_are_not_applied() {
    let mut node = cluster(&["a"]).ignoring(&["gossip"]);
    node.receive(SerfMessage::Query(query_from_a(5, INSTALL)));
    node.expect(&[]);
    assert_eq!(node.serf.stats().refused_messages, 1);

    let payload = &encode(&SerfMessage::KeyRequest(KeyRequest { key: b"k1" }));
    for ltime in 10..=10 + MAX_OPEN_QUERIES as u64 {
        node.receive(SerfMessage::Query(Query {
            payload,
            ..query_from_a(ltime, INSTALL)
        }));
    }
    assert_eq!(node.length("open key queries"), MAX_OPEN_QUERIES);
}

/// While a key is held back, the list names no primary key.
#[test]
fn a_key_list_is_truncated_to_the_response_size_limit() {
    let truncated = "primary=k00 'truncated key list response, showing first";
    for (keys, len, flags, is_held, expected) in [
        (
            2,
            3,
            0,
            false,
            "udp a: answer ok=true keys=2 primary=k00 ''".to_owned(),
        ),
        (
            2,
            3,
            0,
            true,
            "udp a: answer ok=true keys=2 primary= ''".to_owned(),
        ),
        (
            50,
            3,
            0,
            false,
            format!("udp a: answer ok=true keys=40 {truncated} 40 of 50 keys'"),
        ),
        (
            50,
            44,
            0,
            false,
            format!("udp a: answer ok=true keys=19 {truncated} 19 of 50 keys'"),
        ),
        (
            2,
            1000,
            0,
            false,
            format!("udp a: answer ok=true keys=1 {truncated} 1 of 2 keys'"),
        ),
        (
            50,
            44,
            FLAG_STREAM_ANSWERS,
            false,
            "tcp a: answer ok=true keys=50 primary=k00 ''".to_owned(),
        ),
    ] {
        let mut node = cluster(&["a"]);
        if is_held {
            node.serf.set_key_restriction(KeyRestriction::PrimaryHeldBack);
        }
        receive(&mut node, &key_query(LIST, FLAG_STATUS | flags));
        node.take();

        let others = std::iter::repeat_n("x".repeat(len), keys - 1);
        let list = ["k00".to_owned()]
            .into_iter()
            .chain(others)
            .map(Zeroizing::new)
            .collect();
        node.serf.handle_keyring(ID, &Ok(KeyList(list)));

        node.expect(&[&expected]);
    }
}

/// That status ends the retries of the query's sender.
#[test]
fn an_oversized_key_list_is_replaced_by_a_finished_status() {
    let mut node = cluster(&["a"]);
    receive(&mut node, &key_query(LIST, FLAG_STATUS));
    node.take();
    let list = KeyList(vec![Zeroizing::new("x".repeat(1000))]);
    node.serf.handle_keyring(ID, &Ok(list));
    node.expect(&["udp a: ack+finished"]);
}

#[test]
fn a_key_operation_ends_when_all_live_members_have_answered() {
    let mut node = cluster(&["a", "b", "c"]);
    node.dead("c");
    let query = start(&mut node, KeyOp::Install);
    node.serf
        .handle_keyring(KeyringId(query), &Ok(KeyList::default()));
    confirm(&mut node, query, "a", true);
    confirm(&mut node, query, "a", false);
    // A node that was not listed at the start counts as one more, and does not replace the answer of "b".
    node.response(query, "x", crate::wire::FLAG_ACK, b"");
    confirm(&mut node, query, "x", true);
    node.expect(&[]);
    confirm(&mut node, query, "b", false);
    node.expect(&["4 of 4 answered, 1 failed"]);

    let query = start(&mut node, KeyOp::List);
    node.response(query, "a", 0, b"junk");
    node.wait(secs(4));
    assert_eq!(node.take().last().unwrap(), "1 of 3 answered, 1 failed");
}

/// The early retry keeps the ID of the query.
#[test]
fn a_key_query_is_retried_sooner_in_a_small_cluster() {
    for (members, expected) in [(32, [200, 800, 1000]), (33, [800, 1000, 1300])] {
        let names: Vec<String> = (2..members).map(|number| format!("n{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let mut node = cluster(&["a"]).joined(&names);
        let query = start(&mut node, KeyOp::Use);
        for name in names.into_iter().chain(["me"]) {
            confirm(&mut node, query, name, true);
        }
        let mut elapsed = 0;
        for (round, time) in expected.into_iter().enumerate() {
            elapsed += node.wait_for_output(secs(1)).as_millis();
            let copies = node.take().len();
            assert_eq!(elapsed, time, "{members}");
            assert_eq!(node.last_query().id == query.1, time == 200);
            assert_eq!(copies, 1 + round.saturating_sub(usize::from(members == 32)));
        }
    }
}

#[test]
fn a_keyring_change_stops_the_retries_of_all_other_key_changes() {
    let mut node = cluster(&["a"]);
    let install = start(&mut node, KeyOp::Install);
    start(&mut node, KeyOp::Use);
    start(&mut node, KeyOp::List);
    let load = QueryParams {
        name: "load".to_owned(),
        ..QueryParams::default()
    };
    node.serf.query(node.now, &load).unwrap();
    node.serf.stop_key_change_retries(Some(KeyringId(install)));
    assert_eq!(retried(&mut node), [INSTALL, LIST, "load"]);
    node.serf.stop_key_change_retries(None);
    assert_eq!(retried(&mut node), [LIST, "load"]);
    node.serf.set_key_restriction(KeyRestriction::AcceptsPlaintext);
    assert_eq!(retried(&mut node), ["load"]);
}

/// That is the case while it holds a key back, or accepts plaintext.
#[test]
fn a_node_starts_no_key_change_that_could_leak_a_key() {
    for (holding, op, error) in [
        (KeyRestriction::SecondaryHeldBack, KeyOp::Install, Some(HELD_BACK)),
        (KeyRestriction::PrimaryHeldBack, KeyOp::Remove, Some(HELD_BACK)),
        (KeyRestriction::PrimaryHeldBack, KeyOp::List, None),
        (
            KeyRestriction::AcceptsPlaintext,
            KeyOp::Install,
            Some(NOT_FULLY_ENCRYPTED),
        ),
        (
            KeyRestriction::AcceptsPlaintext,
            KeyOp::List,
            Some(NOT_FULLY_ENCRYPTED),
        ),
    ] {
        let mut node = cluster(&["a"]);
        node.serf.set_key_restriction(holding);

        node.serf.key_query(
            node.now,
            KeyQueryOwner::User(CommandId(1)),
            op,
            &KeyBytes::default(),
            &Extras::default(),
        );

        match error {
            Some(error) => node.expect(&[&format!("error: {error}")]),
            None => node.expect(&["keys: List", "gossip: query 1 _serf_list-keys"]),
        }
    }
}

#[test]
fn key_messages_are_not_forwarded_while_a_new_key_is_kept_secret() {
    let mut node = cluster(&["a", "b"]).ignoring(&["keys", "query"]);
    receive(&mut node, &key_query(LIST, 0));
    node.receive(SerfMessage::Query(query_from_a(6, "load")));
    node.serf.set_key_restriction(KeyRestriction::PrimaryHeldBack);
    node.serf.drop_key_broadcasts();
    node.receive(SerfMessage::Query(query_from_a(7, LIST)));
    node.receive(SerfMessage::Relay(Relay {
        dest_addr: &[10, 0, 0, b'b'],
        dest_port: 7946,
        dest_name: "b",
        inner: &key_query(INSTALL, 0),
    }));
    node.expect(&["gossip: query 6 load"]);
}

#[test]
fn a_node_that_accepts_plaintext_answers_key_commands_only_with_an_error() {
    let refusal = format!("udp a: answer ok=false keys=0 primary= '{NOT_FULLY_ENCRYPTED}'");
    let mut node = cluster(&["a"]);
    node.serf.set_key_restriction(KeyRestriction::AcceptsPlaintext);

    receive(&mut node, &key_query(INSTALL, 0));
    receive(&mut node, &key_query(INSTALL, 0));
    node.expect(&[&refusal]);

    node.wait(millis(1));
    receive_retry(&mut node, INSTALL);
    node.expect(&[&refusal]);

    for (ltime, payload) in [
        (6, &b"rotate?"[..]),
        (7, b"rotate=x"),
        (8, b"rotate!x"),
        (9, b"hostkeyx"),
    ] {
        node.receive(SerfMessage::Query(Query {
            payload,
            ..query_from_a(ltime, PING_QUERY)
        }));
        node.expect(&[&refusal]);
    }
    assert_eq!(node.serf.stats().refused_messages, 6);

    node.receive(SerfMessage::Query(query_from_a(10, "load")));
    node.expect(&["query 10 load", "gossip: query 10 load"]);
}
