//! A `once` job survives a network outage of its owner (docs/handlers.md#when-the-owner-fails).

use crate::support::network::RoutedNetwork;
use crate::support::once_jobs::{builder, is_owner, jobs, send_uncoalesced};
use crate::support::{Agent, until, wait_all_alive};

/// Three agents with this profile. The first one owns the job, has lost its link, and knows that it is isolated.
fn with_isolated_owner(profile: &str) -> (RoutedNetwork, Vec<Agent>) {
    let mut network = RoutedNetwork::new(3).expect("three networks");
    let start = |(host, name)| {
        builder(name, "yes", &["-profile=./outage.toml"])
            .with_file("outage.toml", profile)
            .host(&network.address(host))
            .launcher(&network.launcher(host))
            .start()
    };
    let mut agents = Vec::from_iter(["a", "b", "c"].into_iter().enumerate().map(start));
    agents[0]
        .cli(&["join", &agents[1].address(), &agents[2].address()])
        .success();
    wait_all_alive(&Vec::from_iter(&agents));

    let owner = agents.iter().position(is_owner).expect("an owner");
    let others = [(owner + 1) % 3, (owner + 2) % 3];
    network.cut(&[owner], &others);
    network.cut(&others, &[owner]);
    agents.swap(0, owner);

    send_uncoalesced(&agents[1], "theirs");
    agents[0].wait_for_log("this host may be isolated");
    send_uncoalesced(&agents[0], "own");
    (network, agents)
}

#[test]
#[ignore = "namespaces"]
fn an_owner_that_was_never_declared_failed_runs_the_jobs_of_its_outage() {
    let (mut network, agents) = with_isolated_owner("base = \"local\"\nsuspicion_mult = 100\n");
    assert_eq!(agents[0].read("jobs"), "");
    network.heal();
    until("the owner has run both jobs", || {
        agents[0].lines("jobs").len() == 2
    });
    assert_eq!(jobs(&agents), ["own", "theirs"]);
}

#[test]
#[ignore = "namespaces"]
fn an_owner_that_was_declared_failed_runs_only_the_jobs_that_were_not_taken_over() {
    let (mut network, agents) = with_isolated_owner("base = \"local\"\n");
    until("the next owner has taken over", || {
        agents[1..].iter().any(|agent| agent.lines("jobs") == ["theirs"])
    });
    // Let gossip finish first, so that the owner learns of its failure and of the event only by push/pull.
    until("gossip has ended", || {
        agents[1..]
            .iter()
            .all(|agent| agent.log_count("Received event: member-failed") > 0)
    });

    network.heal();
    agents[0].wait_for_log("Skipping once jobs that were sent while this host was out of the cluster: 1 (");
    until("the owner has run its own job", || {
        agents[0].lines("jobs") == ["own"]
    });
}
