//! The effects of a keyring change on queued key queries and on joins.
//!
//! While a stolen key is being replaced, the new key is *held back*: other members must not learn it from
//! this host.

use super::*;
use crate::rotation::{self, Change};
use crate::serf::keyring::{KeyBytes, KeyOp};
use crate::serf::{LookedUp, Seeds};

fn install_key() -> Command {
    Command::Keys {
        op: KeyOp::Install,
        key: KeyBytes(vec![7; 16].into()),
    }
}

fn has_key_request(network: &Network, host: u8) -> bool {
    let is_request = |output: &Output| matches!(output, Output::Node(Effect::Keyring { .. }));
    let mut outputs = network.outputs.iter();
    outputs.any(|(from, output)| *from == host && is_request(output))
}

/// The queues of the sender and of a receiver hold the encoded query.
#[test]
fn debug_output_hides_the_key_of_a_running_key_query() {
    let mut network = Network::new([1, 2, 3].map(config)).joined();
    network.command(3, install_key());
    for _ in 0..10 {
        for host in [1, 3] {
            let endpoint = network.host(host);
            let output = format!("{endpoint:?} {:?}", endpoint.node());
            assert!(!output.contains(&"7, ".repeat(15)), "host {host}");
        }
        network.run(10);
    }
    assert!(has_key_request(&network, 1));
}

/// That is so while the keyring holds a key back, and while the host still accepts plaintext.
#[test]
fn a_queued_key_query_is_dropped_if_forwarding_it_could_leak_a_key() {
    type Update = fn(&mut Endpoint, Time);
    let table: [(Update, bool); 4] = [
        (|host, _| host.change_keyring(|_| ()), true),
        (
            |host, now| host.set_encryption_step(now, EncryptionStep::Done),
            true,
        ),
        (
            |host, _| host.change_keyring(|keys| *keys = Some(holding_ring())),
            false,
        ),
        (
            |host, now| host.set_encryption_step(now, EncryptionStep::Encrypts),
            false,
        ),
    ];

    for (row, (update, is_forwarded)) in table.into_iter().enumerate() {
        let mut network = Network::new([1, 2, 3].map(config)).joined();
        network.filter = |datagram| datagram.to != addr(2);
        network.command(3, install_key());
        while !has_key_request(&network, 1) {
            assert!(network.now < at(11), "the query has not arrived");
            network.run(10);
        }
        let now = network.now;
        update(network.host(1), now);
        network.filter = |datagram| datagram.from != addr(3);
        network.run(1000);
        assert_eq!(has_key_request(&network, 2), is_forwarded, "{row}");
    }
}

/// A retry would be encrypted with the new key, and so make members install a key that an excluded host may know.
#[test]
fn a_key_query_is_not_retried_after_a_manual_key_install() {
    for is_held in [false, true] {
        let mut network = Network::new([config(1).with_key_management(), config(2)]).joined();
        let handle_keys = |network: &mut Network, input| {
            let now = network.now;
            network.host(1).handle_keys(now, input);
            network.settle();
        };

        network.filter = |_| false;
        network.command(1, install_key());
        handle_keys(&mut network, rotation::Input::Saved(Ok(())));
        if is_held {
            let change = Change::Install(OTHER_KEY.parse().unwrap());
            handle_keys(&mut network, rotation::Input::Change { id: 1, change });
            handle_keys(&mut network, rotation::Input::Saved(Ok(())));
        }
        assert_eq!(network.host(1).keyring().unwrap().holds_back(), is_held);

        network.filter = |_| true;
        network.run(5000);
        assert_eq!(has_key_request(&network, 2), !is_held);
    }
}

/// Only the key shows that the node at the seed's address belongs to this cluster.
#[test]
fn a_seed_that_restarts_under_another_name_is_joined_only_if_gossip_is_encrypted() {
    for keyring in [None, Some(ring(KEY))] {
        let configs = [1, 2].map(|host| config(host).with_keyring(keyring.clone()));
        let mut network = Network::new(configs).joined();
        let seeds = Seeds {
            joined: vec!["seed".to_owned()],
            retry: None,
        };
        let now = network.now;
        network.host(1).handle_input(now, Input::Seeds(seeds));
        resolve_seed(&mut network);

        let lan = Profile::builtin("lan").unwrap();
        let renamed = Config::new(NodeConfig::new("renamed", addr(2), lan, 2)).with_keyring(keyring.clone());
        *network.host(2) = Endpoint::new(renamed, now).unwrap();
        for _ in 0..6 {
            network.run(10_000);
            resolve_seed(&mut network);
        }
        assert_eq!(network.host(2).node().known() > 1, keyring.is_some());
    }
}

/// Tells host 1 that its seed resolves to host 2.
fn resolve_seed(network: &mut Network) {
    let target = JoinTarget {
        name: None,
        addr: addr(2),
    };
    let looked_up = LookedUp {
        name: "seed".into(),
        found: Ok(vec![target]),
    };
    let now = network.now;
    network
        .host(1)
        .handle_input(now, Input::LookedUp(vec![looked_up]));
    network.settle();
}

/// The seed can decrypt both offers, but its reply is encrypted with its primary key.
#[test]
fn a_seed_does_not_list_a_host_that_cannot_read_its_reply() {
    let both = |primary: &str, other: &str| {
        Keyring::from_keys(vec![primary.parse().unwrap(), other.parse().unwrap()]).unwrap()
    };
    for (keys, members) in [(ring(OTHER_KEY), 1), (both(OTHER_KEY, KEY), 2), (ring(KEY), 2)] {
        let mut joiner = config(2).with_keyring(keys);
        joiner.nat_mode = NatMode::Auto;
        let mut network = Network::new([config(1).with_keyring(both(KEY, OTHER_KEY)), joiner]);
        network.join(2, 1);
        network.run(1000);
        for host in [1, 2] {
            assert_eq!(network.host(host).node().stats().members, members, "host {host}");
        }
    }
}
