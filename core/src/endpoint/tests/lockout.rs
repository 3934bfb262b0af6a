//! A locked-out host tries a key on the hosts that it knows, and joins one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::*;
use crate::node::Failure;
use crate::serf::memory::MemberRecord;
use crate::serf::{Event, LookedUp, MemberStatus};
use crate::swim::members::Facts;

/// Host 2, with the old key and these failed members.
fn locked_out(members: impl IntoIterator<Item = (String, SocketAddr)>) -> Config {
    let mut node = NodeConfig::new("n2", addr(2), Profile::builtin("lan").unwrap(), 1);
    for (name, addr) in members {
        let facts = Facts {
            name: name.into(),
            addr: addr.ip().into(),
            port: addr.port(),
            meta: Box::default(),
            vsn: [1, 5, 2, 2, 5, 4],
        };
        node.memory.members.push(MemberRecord {
            facts: Arc::new(facts),
            incarnation: 1,
            status: MemberStatus::Failed,
            status_ltime: 0,
            since: Time::ZERO,
            listed_since: None,
        });
    }
    Config::new(node).with_keyring(ring(OTHER_KEY))
}

fn knowing_host_1_as(name: &str) -> Config {
    locked_out([(name.to_owned(), addr(1))])
}

fn resolve_seeds(endpoint: &mut Endpoint, addrs: &[SocketAddr]) {
    let seed = LookedUp {
        name: "seeds".into(),
        found: Ok(addrs
            .iter()
            .map(|&addr| JoinTarget { name: None, addr })
            .collect()),
    };
    endpoint.handle_input(at(0), Input::LookedUp(vec![seed]));
}

/// Lets host 2 try the cluster's key.
fn probe(network: &mut Network) -> KeyProbeReport {
    let now = network.now;
    network.host(2).probe_key(now, KEY.parse().unwrap());
    network.settle();
    let report = network.outputs.drain(..).find_map(|(_, output)| match output {
        Output::KeyProbed(report) => Some(report),
        _ => None,
    });
    report.expect("the probe has ended")
}

/// Gives host 2 the cluster's key, and lets it join host 1.
fn rejoin(network: &mut Network) {
    let now = network.now;
    network.host(2).change_keyring(|keys| *keys = Some(ring(KEY)));
    network.host(2).join_after_lockout(now, CommandId(2), addr(1));
    network.run(1_000);
}

#[test]
fn a_probe_uses_the_label_and_the_replay_window_and_joins_nobody() {
    let configs = [config(1), knowing_host_1_as("n1")];
    let mut network = Network::new(configs.map(|config| {
        config
            .with_label("blue")
            .with_replay_window(Duration::from_secs(60))
    }));
    assert_eq!(probe(&mut network).found, Some(addr(1)));

    network.run(1_000);
    assert_eq!(network.host(1).node().members().len(), 1);
    assert!(
        network
            .host(2)
            .keyring()
            .unwrap()
            .keys()
            .eq(ring(OTHER_KEY).keys())
    );
}

#[test]
fn a_host_that_has_the_key_but_encrypts_with_another_does_not_confirm_it() {
    let mut keys = ring(OTHER_KEY);
    keys.install(KEY.parse().unwrap()).unwrap();
    let report = probe(&mut Network::new([
        config(1).with_keyring(keys),
        knowing_host_1_as("n1"),
    ]));
    assert_eq!((report.found, report.other_key), (None, 1));
}

#[test]
fn an_error_reply_under_the_key_does_not_confirm_it() {
    let with_window = config(1).with_replay_window(Duration::from_secs(60));
    let report = probe(&mut Network::new([with_window, knowing_host_1_as("n1")]));
    assert_eq!((report.found, report.silent), (None, 1));
}

#[test]
fn a_stranger_at_a_members_address_confirms_the_key_only_if_it_is_a_seed() {
    let mut network = Network::new([config(1), knowing_host_1_as("gone")]);
    assert_eq!(probe(&mut network).found, None);
    resolve_seeds(network.host(2), &[addr(1)]);
    assert_eq!(probe(&mut network).found, Some(addr(1)));
}

/// Hosts 2 and 3 are locked out together, and host 2 has just failed to join host 1, which has this key.
fn after_failed_join_with_a_peer(key: &str) -> Network {
    let target = config(1).with_keyring(ring(key));
    let peer = config(3).with_keyring(ring(OTHER_KEY));
    let mut network = Network::new([target, locked_out([]), peer]);
    network.join(2, 3);
    network.run(1_000);
    network.join(2, 1);
    assert_eq!(network.host(2).node().members().len(), 2);
    network
}

#[test]
fn a_host_with_a_peer_tries_the_key_on_the_target_of_a_failed_join() {
    let mut network = after_failed_join_with_a_peer(KEY);
    assert_eq!(probe(&mut network).found, Some(addr(1)));
}

#[test]
fn a_host_with_a_peer_reports_no_mismatch_after_a_failed_join() {
    let mut network = after_failed_join_with_a_peer(KEY);
    assert!(network.host(2).node().mismatch().is_none());
}

#[test]
fn the_target_of_a_failed_join_that_lacks_the_key_learns_no_key_and_is_not_joined() {
    const EXCLUDED_HOSTS_KEY: &str = "BwcHBwcHBwcHBwcHBwcHBw==";
    let mut network = after_failed_join_with_a_peer(EXCLUDED_HOSTS_KEY);

    let report = probe(&mut network);
    network.run(60_000);

    assert_eq!((report.found, report.other_key), (None, 2));
    let keys = network.host(1).keyring().unwrap().keys();
    assert!(keys.eq(ring(EXCLUDED_HOSTS_KEY).keys()));
    let member_counts = [1, 2].map(|host| network.host(host).node().members().len());
    assert_eq!(member_counts, [1, 2]);
}

#[test]
fn a_host_does_not_confirm_its_own_key() {
    let mut network = Network::new([config(1), config(2)]);
    resolve_seeds(network.host(2), &[addr(2)]);
    assert_eq!(probe(&mut network), KeyProbeReport::default());
}

#[test]
fn a_guest_without_a_port_tries_its_gateway_and_joins_at_once() {
    let guest = locked_out([]).with_nat_mode(NatMode::Guest(Some(addr(1))));
    let mut network = Network::new([gateway_config(), guest]);
    network.run(60_000);
    assert_eq!(probe(&mut network).found, Some(addr(1)));

    rejoin(&mut network);
    assert_eq!(network.host(1).node().status_of("n2"), Some(MemberStatus::Alive));
}

#[test]
fn the_join_skips_earlier_events_only_at_the_first_contact_of_an_install() {
    let event = |name: &str| Command::UserEvent {
        name: name.into(),
        payload: Vec::new(),
        coalesce: false,
    };
    for had_contact in [false, true] {
        let mut new_install = knowing_host_1_as("gone");
        new_install.node.memory.install = Some(Default::default());
        let mut network = Network::new([config(1), new_install, config(3).with_keyring(ring(OTHER_KEY))]);
        if had_contact {
            network.join(2, 3);
        }
        network.command(1, event("missed"));
        rejoin(&mut network);

        let is_delivered = network.outputs.iter().any(|output| {
            matches!(output, (2, Output::Node(Effect::Event(event))) if matches!(**event, Event::User { .. }))
        });
        assert_eq!(is_delivered, had_contact);
    }
}

/// What a probe has done when all of its pings have failed.
#[derive(Default)]
struct FailedProbe {
    report: KeyProbeReport,
    dialled: Vec<SocketAddr>,
    most_connections: usize,
    took: Duration,
}

/// Runs a probe in which each ping fails for this cause: at its timeout if it is unanswered, and otherwise at once.
fn fail_probe(endpoint: &mut Endpoint, cause: Cause) -> FailedProbe {
    let started = endpoint.now;
    let mut now = started;
    let mut probe = FailedProbe::default();
    let mut open = BTreeMap::new();
    endpoint.probe_key(now, KEY.parse().unwrap());

    loop {
        for output in outputs(endpoint) {
            match output {
                Output::Dial { id, to, timeout, .. } if KeyProber::is_probe_exchange(id) => {
                    let ends = if cause == Cause::Unanswered {
                        now + timeout
                    } else {
                        now
                    };
                    open.insert((ends, id), to);
                    probe.dialled.push(to);
                }
                Output::KeyProbed(report) => {
                    probe.report = report;
                    probe.took = now.since(started);
                    return probe;
                }
                _ => {}
            }
        }
        probe.most_connections = probe.most_connections.max(open.len());

        let next = open.first_entry().expect("an open connection");
        let (ends, id) = *next.key();
        now = endpoint
            .next_deadline()
            .map_or(ends, |due| due.min(ends))
            .max(now);
        if now == ends {
            endpoint.handle_dialled(now, id, next.remove(), Err(Failure::new(cause, "failed")));
        } else {
            endpoint.handle_timeout(now);
        }
    }
}

fn with_3000_members() -> Endpoint {
    start(locked_out((1..=3000).map(|port| {
        (format!("m{port}"), SocketAddr::new(addr(9).ip(), port))
    })))
}

#[test]
fn a_probe_of_3000_silent_members_is_bounded_and_the_next_one_tries_others() {
    let mut endpoint = with_3000_members();
    resolve_seeds(&mut endpoint, &[addr(1)]);
    let first = fail_probe(&mut endpoint, Cause::Unanswered);
    assert_eq!(first.dialled[0], addr(1));
    assert_eq!(
        (first.most_connections, first.took),
        (128, Duration::from_secs(10))
    );
    assert_eq!(first.report.silent + first.report.untried, 3001);
    assert!(first.report.silent > 200, "{:?}", first.report);

    let second = fail_probe(&mut endpoint, Cause::Unanswered);
    let tried: BTreeSet<_> = first.dialled.iter().chain(&second.dialled).collect();
    assert!(tried.len() > 400, "{}", tried.len());
}

#[test]
fn a_probe_passes_any_number_of_closed_ports_but_few_hosts_with_another_key() {
    let closed = fail_probe(&mut with_3000_members(), Cause::Refused);
    assert_eq!((closed.report.silent, closed.most_connections), (3000, 8));

    let refused = fail_probe(&mut with_3000_members(), Cause::Encryption(Mismatch::OtherKey));
    assert!(
        (128..=136).contains(&refused.report.other_key),
        "{:?}",
        refused.report
    );
}
