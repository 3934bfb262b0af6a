//! A host that has missed a key rotation fetches a *recovery token*, which contains the current key. Its
//! request is encrypted with a *ticket*, a key that is derived from the retired one.

use fyrd_keys::Key;

use super::*;
use crate::serf::host_keys::{Directory, Event, Input as HostKeys, ticket};
use crate::serf::keyring::MissedPrimaryKeyChange;

fn old_key() -> Key {
    OTHER_KEY.parse().unwrap()
}

fn start_host_keys(endpoint: &mut Endpoint) {
    let own = format!("x25519:{:042}A=", 1).parse().unwrap();
    let directory = Directory::new(own, 0, Default::default());
    endpoint.handle_host_keys(at(0), HostKeys::Stored(directory));
}

/// Host 1 has the cluster's key, and accepts the ticket of the old one. Host 2 has these keys.
fn after_rotation(keys: Keyring) -> Network {
    let mut network = Network::new([config(1), config(2).with_keyring(keys)]);
    network
        .host(1)
        .handle_host_keys(at(0), HostKeys::Tickets(vec![ticket(&old_key())]));
    start_host_keys(network.host(2));
    network
}

/// Takes the token requests that host 1 has received from host 2.
fn token_requests(network: &mut Network) -> Vec<StreamId> {
    let request = |(_, output)| match output {
        Output::HostKeys(Event::TokenWanted {
            stream,
            name,
            ticket: shown,
        }) => {
            assert_eq!((&*name, shown), ("n2", ticket(&old_key())));
            Some(stream)
        }
        _ => None,
    };
    network.outputs.drain(..).filter_map(request).collect()
}

fn answer(network: &mut Network, stream: StreamId, token: Option<&str>) {
    let now = network.now;
    let token = token.map(str::to_owned);
    network
        .host(1)
        .handle_host_keys(now, HostKeys::Token { stream, token });
    network.settle();
}

#[test]
fn a_host_with_a_retired_key_requests_its_recovery_token_after_a_failed_join() {
    let mut network = after_rotation(ring(OTHER_KEY));
    network.join(2, 1);
    let [stream] = token_requests(&mut network)[..] else {
        panic!("not one request");
    };
    answer(&mut network, stream, Some("the token"));
    let [(2, Output::HostKeys(Event::Token { token, replaces }))] = &network.outputs[..] else {
        panic!("{:?}", network.outputs);
    };
    assert_eq!((&**token, *replaces), ("the token", old_key().fingerprint()));
}

/// Only one runs at a time, and the next follows at least a second after it has ended.
#[test]
fn recovery_token_requests_are_rate_limited() {
    let mut network = after_rotation(ring(OTHER_KEY));
    network.join(2, 1);
    network.join(2, 1);
    let [stream] = token_requests(&mut network)[..] else {
        panic!("not one request");
    };
    answer(&mut network, stream, None);
    assert!(network.outputs.is_empty(), "{:?}", network.outputs);
    for (millis, requests) in [(990, 0), (10, 1)] {
        network.run(millis);
        network.join(2, 1);
        assert_eq!(token_requests(&mut network).len(), requests);
    }
}

#[test]
fn no_recovery_token_is_requested_during_a_key_replacement_or_without_a_host_key() {
    let mut holding = ring(OTHER_KEY);
    holding.hold(Key::from_wire(&[9; 16]).unwrap()).unwrap();
    let mut without_host_key = after_rotation(ring(OTHER_KEY));
    *without_host_key.host(2) = start(config(2).with_keyring(ring(OTHER_KEY)));
    for mut network in [after_rotation(holding), without_host_key] {
        network.join(2, 1);
        assert_eq!(token_requests(&mut network), []);
    }
}

#[test]
fn a_nonce_failure_does_not_block_the_next_recovery_token_request() {
    let mut network = after_rotation(ring(OTHER_KEY));
    network.host(2).fetch_token(addr(1));
    while network.host(2).poll(|| Err("no randomness".to_owned())).is_some() {}
    network.join(2, 1);
    assert_eq!(token_requests(&mut network).len(), 1);
}

/// The host then also requests its recovery token.
#[test]
fn a_failed_join_reveals_a_missed_change_of_the_primary_key() {
    let new: Key = KEY.parse().unwrap();
    let mut network = after_rotation(Keyring::from_keys(vec![old_key(), new.clone()]).unwrap());
    network.join(2, 1);
    let missed = MissedPrimaryKeyChange {
        member: addr(1),
        key: new.fingerprint(),
        is_held: false,
    };
    assert_eq!(network.host(2).node().missed_primary_key_change(), Some(missed));
    assert_eq!(token_requests(&mut network).len(), 1);
}

#[test]
fn an_error_reply_under_the_local_primary_key_indicates_no_missed_rotation() {
    for (text, fetches) in [(Mismatch::OtherKey.to_string(), 1), ("too large".to_owned(), 0)] {
        let mut endpoint = start(config(1));
        start_host_keys(&mut endpoint);
        join(&mut endpoint, addr(2));
        let Some(Output::Dial { id, to, .. }) = outputs(&mut endpoint).pop() else {
            panic!("no dial");
        };
        let mut plain = Vec::new();
        StreamMessage::Err(&text).encode(&mut plain);
        let reply = assemble(
            endpoint.framing().reply(),
            envelope(KEY).close_reply(nonce, plain).unwrap(),
        );
        endpoint.handle_dialled(at(0), id, to, Ok(reply.ok()));
        assert_eq!(endpoint.node().missed_primary_key_change(), None);
        assert_eq!(outputs(&mut endpoint).len(), fetches, "{text}");
    }
}

/// A host behind NAT that has no relay port yet has no other connection that could fail.
#[test]
fn a_host_without_udp_requests_a_recovery_token_when_its_tunnel_is_closed() {
    let guest = config(2)
        .with_keyring(ring(OTHER_KEY))
        .with_nat_mode(NatMode::Guest(Some(addr(1))));
    let mut network = Network::new([gateway_config(), guest]);
    network
        .host(1)
        .handle_host_keys(at(0), HostKeys::Tickets(vec![ticket(&old_key())]));
    start_host_keys(network.host(2));
    network.filter = |_| false;
    network.run(20_000);
    assert_eq!(token_requests(&mut network).len(), 1);
}

/// Passes a request with a valid ticket and a name of this length. Returns true if it is accepted.
fn is_asked_for_token(endpoint: &mut Endpoint, now: Time, stream: u64, name_len: usize) -> bool {
    let bytes = Keyring::new(ticket(&old_key())).seal_stream(&[1; 12], b"", &vec![b'n'; name_len]);
    let request = assemble(endpoint.framing().request(), bytes.unwrap());
    let is_member = endpoint.handle_stream(now, Link::Gossip, addr(2), StreamId(stream), request);
    assert!(!is_member, "a ticket is no cluster key");
    match outputs(endpoint).first() {
        Some(Output::HostKeys(Event::TokenWanted { .. })) => true,
        Some(Output::Close(_) | Output::Reply { .. }) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn token_requests_are_limited_in_size_and_number() {
    let mut network = after_rotation(ring(OTHER_KEY));
    network.settle();
    let endpoint = network.host(1);
    let longest = 512 - fyrd_keys::OVERHEAD;
    assert!(!is_asked_for_token(endpoint, at(0), 1, longest + 1));
    let accepted = (2..30).filter(|stream| is_asked_for_token(endpoint, at(0), *stream, longest));
    assert_eq!(accepted.count(), 16);
    assert!(!is_asked_for_token(endpoint, at(9), 30, 1));
    assert!(
        is_asked_for_token(endpoint, at(10), 31, 1),
        "unanswered requests expire"
    );
}

#[test]
fn a_host_requests_its_recovery_token_in_a_cluster_with_a_label() {
    let behind = config(2).with_keyring(ring(OTHER_KEY));
    let mut network = Network::new([config(1).with_label("blue"), behind.with_label("blue")]);
    network
        .host(1)
        .handle_host_keys(at(0), HostKeys::Tickets(vec![ticket(&old_key())]));
    start_host_keys(network.host(2));
    network.join(2, 1);
    assert_eq!(token_requests(&mut network).len(), 1);
}
