//! Events that are sent during a network partition, in which both sides use the same Lamport times.

use crate::support::event_scope::{assert_handles_in_any_order, let_events_age, sync_and_send_end};
use crate::support::network::RoutedNetwork;
use crate::support::restarts::{assert_handles, plain, send, wait_for_end_of_gossip};
use crate::support::{AgentBuilder, wait_all_alive};

fn on_host(network: &RoutedNetwork, host: usize, name: &str) -> AgentBuilder {
    plain(name)
        .host(&network.address(host))
        .launcher(&network.launcher(host))
}

#[test]
#[ignore = "namespaces"]
fn a_worker_that_joins_during_a_senders_outage_runs_only_its_later_event() {
    let mut network = RoutedNetwork::new(3).unwrap();
    let seed = on_host(&network, 0, "seed").start();
    let sender = on_host(&network, 1, "sender").join(&seed).start();
    wait_all_alive(&[&seed, &sender]);

    network.cut(&[1], &[0, 2]);
    network.cut(&[0, 2], &[1]);
    send(&sender, "before");
    send(&seed, "v1");
    send(&seed, "v2");
    wait_for_end_of_gossip(&seed);
    let_events_age();
    let worker = on_host(&network, 2, "worker").join(&seed).start();
    send(&sender, "after");
    network.heal();
    assert_handles_in_any_order(&seed, &["before", "v1", "v2", "after"]);

    sync_and_send_end(&[&seed, &sender, &worker]);
    assert_handles_in_any_order(&worker, &["after", "end"]);
    assert_handles_in_any_order(&sender, &["before", "v1", "v2", "after", "end"]);
}

#[test]
#[ignore = "namespaces"]
fn equal_events_of_two_hosts_both_run() {
    let mut network = RoutedNetwork::new(2).unwrap();
    let a = on_host(&network, 0, "a").start();
    let b = on_host(&network, 1, "b").join(&a).start();
    wait_all_alive(&[&a, &b]);

    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    send(&a, "backup");
    send(&b, "backup");
    network.heal();

    sync_and_send_end(&[&a, &b]);
    for agent in [&a, &b] {
        assert_handles(agent, &["backup", "backup", "end"]);
    }
}
