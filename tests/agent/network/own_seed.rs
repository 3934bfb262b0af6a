//! An agent whose seeds include a loopback address at its own port, as its host name does on Debian.

use crate::support::network::RoutedNetwork;
use crate::support::{AgentBuilder, Kind, wait_all_alive};

#[test]
#[ignore = "namespaces"]
fn an_agent_without_bind_skips_its_loopback_address_and_can_be_joined() {
    let network = RoutedNetwork::new(2).expect("namespaces");
    let first = AgentBuilder::new(Kind::Fyrd, "first")
        .launcher(&network.launcher(0))
        .host("0.0.0.0")
        .args([
            "-retry-join=127.0.1.1:{port}",
            "-retry-join=127.0.0.1:1",
            "-retry-max=1",
        ])
        .start();
    first.wait_for_log("this node is a seed itself");
    assert_eq!(first.log_count("Join completed"), 0);

    let second = AgentBuilder::new(Kind::Fyrd, "second")
        .launcher(&network.launcher(1))
        .host(&network.address(1))
        .arg(format!("-join={}:{}", network.address(0), first.gossip_port()))
        .start();
    wait_all_alive(&[&first, &second]);
}

#[test]
#[ignore = "namespaces"]
fn an_agent_with_bind_dials_another_loopback_address_at_its_port() {
    let network = RoutedNetwork::new(1).expect("namespaces");
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .launcher(&network.launcher(0))
        .args(["-retry-join=127.0.1.1:{port}", "-retry-join=127.0.0.1:1"])
        .start();
    agent.wait_for_log("Failed to join 127.0.1.1");
}
