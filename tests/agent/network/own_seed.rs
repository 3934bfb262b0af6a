//! An agent whose seeds include a loopback address at its own port, as its host name does on Debian.

use std::time::Duration;

use crate::support::network::RoutedNetwork;
use crate::support::{
    Agent, AgentBuilder, Kind, TIMEOUT, eventually, until, wait_all_alive, wait_for_statuses,
};

/// The exit code of `fyrd owner` if the owner is unknown.
const OWNER_UNKNOWN: Option<i32> = Some(2);

/// The time in which a new agent without peers names no owner.
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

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

/// Starts an agent with a snapshot. Its seeds are its own loopback address, and one that is down.
fn start_seed(network: &RoutedNetwork, host: usize) -> Agent {
    AgentBuilder::new(Kind::Fyrd, &format!("n{host}"))
        .launcher(&network.launcher(host))
        .host("0.0.0.0")
        .with_file("config.json", r#"{"reconnect_interval": "2s"}"#)
        .args([
            "-profile=local",
            "-config-file=config.json",
            "-snapshot=snapshot",
            "-retry-join=127.0.1.1:{port}",
            "-retry-join=127.0.0.1:1",
        ])
        .start()
}

fn start_three_seeds(network: &RoutedNetwork) -> [Agent; 3] {
    let agents = [0, 1, 2].map(|host| start_seed(network, host));
    for agent in &agents[1..] {
        join_first_host(network, agent, &agents[0]);
    }
    wait_all_alive(&agents.each_ref());
    agents
}

fn join_first_host(network: &RoutedNetwork, agent: &Agent, first: &Agent) {
    let address = format!("{}:{}", network.address(0), first.gossip_port());
    agent.cli(&["join", &address]).success();
}

fn isolate_first_host(network: &mut RoutedNetwork) {
    network.cut(&[0], &[1, 2]);
    network.cut(&[1, 2], &[0]);
}

/// Stops an agent without a leave, and lets it save its snapshot.
fn stop(agent: &mut Agent) {
    agent.signal("TERM");
    agent.wait_for_exit();
}

fn owner_exit_code(agent: &Agent) -> Option<i32> {
    agent.cli(&["owner", "-self", "backup"]).code
}

fn wait_until_owner(agent: &Agent) {
    eventually(
        "the agent owns the job",
        STARTUP_PERIOD + TIMEOUT,
        || match owner_exit_code(agent) {
            Some(0) => Ok(()),
            code => Err(format!("exit code {code:?}")),
        },
    );
}

#[test]
#[ignore = "namespaces"]
fn unlike_a_new_first_host_a_restarted_seed_without_peers_owns_no_job_until_it_joins_itself() {
    let mut network = RoutedNetwork::new(4).expect("namespaces");
    let [mut seed, _second, _third] = start_three_seeds(&network);
    stop(&mut seed);
    isolate_first_host(&mut network);
    seed.restart();
    for peer in ["n1", "n2"] {
        seed.cli(&["force-leave", peer]).success();
    }

    // This host starts later, so its wait also covers the seed's startup period.
    let new_first_host = start_seed(&network, 3);
    wait_until_owner(&new_first_host);
    assert_eq!(owner_exit_code(&seed), OWNER_UNKNOWN);

    join_first_host(&network, &seed, &seed);
    until("the seed owns the job", || owner_exit_code(&seed) == Some(0));
}

#[test]
#[ignore = "namespaces"]
fn a_seed_that_restarts_after_all_peers_have_failed_owns_only_jobs_without_a_quorum() {
    let mut network = RoutedNetwork::new(3).expect("namespaces");
    let [mut seed, _second, _third] = start_three_seeds(&network);
    isolate_first_host(&mut network);
    wait_for_statuses(&[&seed], &[("n0", "alive"), ("n1", "failed"), ("n2", "failed")]);
    stop(&mut seed);
    seed.restart();

    wait_until_owner(&seed);
    for quorum in ["-quorum=half", "-quorum=majority"] {
        let found = seed.cli(&["owner", "-self", quorum, "backup"]);
        assert_eq!(found.code, OWNER_UNKNOWN, "{found:?}");
        assert!(found.stderr.contains("only 1 of 3"), "{found:?}");
    }
}
