//! Queries complete despite packet loss, among Fyrd agents and in a cluster with Serf.

use crate::support::network::Network;
use crate::support::{Agent, AgentBuilder, Kind, wait_all_alive};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn network() -> Network {
    Network::new().unwrap_or_else(|reason| panic!("this test needs a network of its own: {reason}"))
}

/// A cluster that loses 10 % of its packets. The handler of `load` adds a line to the file `runs`.
fn lossy_cluster(network: &Network, kinds: &[Kind]) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for (number, &kind) in (1..).zip(kinds) {
        let builder = AgentBuilder::new(kind, &format!("n{number}"))
            .key(Some(KEY))
            .host(&format!("127.0.1.{number}"))
            .launcher(&network.launcher())
            .args([
                "-profile=lan",
                "-event-handler=query:load=echo $SERF_QUERY_LTIME >>runs; echo fine",
            ]);
        agents.push(agents.iter().take(1).fold(builder, AgentBuilder::join).start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    network.lose(10);
    agents
}

/// The numbers of acknowledgements and of answers in the output of `query`.
fn counts(output: &str) -> (usize, usize) {
    let count = |start| output.lines().filter(|line| line.starts_with(start)).count();
    (count("Ack from"), count("Response from"))
}

#[test]
#[ignore = "root"]
fn all_of_100_queries_complete_among_18_agents_at_ten_percent_loss() {
    let network = network();
    let agents = lossy_cluster(&network, &[Kind::Fyrd; 18]);

    std::thread::scope(|scope| {
        for agent in &agents[..5] {
            scope.spawn(move || {
                for _ in 0..20 {
                    let output = agent.cli(&["query", "-wait=18", "load"]).success();
                    assert_eq!(counts(&output), (18, 18), "{output}");
                }
            });
        }
    });

    for agent in &agents {
        assert_eq!(agent.lines("runs").len(), 100, "{}", agent.name());
    }
}

#[test]
#[ignore = "root"]
fn internal_queries_are_repeated_for_serf_and_its_handlers_run_once() {
    let network = network();
    let agents = lossy_cluster(
        &network,
        &[Kind::Fyrd, Kind::Serf, Kind::Serf, Kind::Serf, Kind::Fyrd],
    );

    for _ in 0..10 {
        let keys = agents[0].cli(&["keys", "-list"]).success();
        assert!(keys.contains("[5/5]"), "{keys}");
        let members = agents[0].cli(&["members", "-long"]).success();
        assert!(!members.contains('?'), "{members}");
        agents[0].cli(&["query", "-wait=3", "load"]).success();
    }
    for agent in &agents {
        crate::support::until("each query has run once", || agent.lines("runs").len() == 10);
    }
}

#[test]
#[ignore = "namespaces"]
fn an_agent_that_cannot_reach_its_advertised_address_gets_its_own_responses() {
    let network = network();
    let agent = AgentBuilder::new(Kind::Fyrd, "alone")
        .launcher(&network.launcher())
        .args([
            "-advertise=192.0.2.1:{port}",
            "-event-handler=query:load=echo fine",
        ])
        .start();
    let output = agent.cli(&["query", "-wait=1", "load"]).success();
    assert_eq!(counts(&output), (1, 1), "{output}");
}
