//! Agents with missing routes, unreachable addresses, or lost state.

use std::time::Duration;

use crate::support::network::RoutedNetwork;
use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, until, wait_all_alive, wait_for_statuses,
};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).key(Some(KEY_32))
}

/// The number of times that this agent's handler got an event of this kind about the member.
fn event_count(agent: &Agent, kind: &str, name: &str) -> usize {
    let line = format!("{kind} {name}");
    agent
        .lines("told")
        .iter()
        .filter(|recorded| **recorded == line)
        .count()
}

/// Records joins and failures in the file `told`.
const RECORDING_HANDLER: &str =
    "-event-handler=member-join,member-failed=while read name rest; do echo $SERF_EVENT $name; done >>told";

#[test]
fn a_seed_that_restarts_without_state_is_joined_by_members_that_ping_it() {
    let mut seed = builder("seed").start();
    let others: Vec<Agent> = (0..2)
        .map(|i| builder(&format!("n{i}")).join(&seed).start())
        .collect();
    let all: Vec<&Agent> = others.iter().chain([&seed]).collect();
    wait_all_alive(&all);

    seed.kill();
    seed.restart();
    let joined = Duration::from_secs(15);
    eventually("the seed sees the others", joined, || {
        let statuses = seed.statuses()?;
        if statuses.len() == 3 {
            Ok(())
        } else {
            Err(format!("{statuses:?}"))
        }
    });
    // Usually a ping triggers the join, but a reconnect attempt by the others may come first.
    wait_all_alive(&others.iter().chain([&seed]).collect::<Vec<_>>());
}

/// The `lan` profile with another push/pull interval. An unreachable host learns of suspicions only by push/pull.
fn with_push_pull_interval(builder: AgentBuilder, every: &str) -> AgentBuilder {
    let profile = format!("base = \"lan\"\npush_pull_interval = \"{every}\"\n");
    builder
        .with_file("profile.toml", &profile)
        .arg("-profile=profile.toml")
        .arg("-log-level=debug")
        .arg(RECORDING_HANDLER)
}

#[test]
fn an_unreachable_host_warns_and_does_not_flap_in_handlers() {
    // Longer than the suspicion timeout, so that the host is declared failed before it can refute.
    let builder = |name: &str| with_push_pull_interval(builder(name), "7s");
    let seed = builder("n0").start();
    let other = builder("n1").join(&seed).start();
    wait_all_alive(&[&seed, &other]);

    // No agent listens at the announced address.
    let closed = builder("closed")
        .arg("-advertise=127.99.99.99:9")
        .join(&seed)
        .start();
    eventually("its own operator is told", 2 * TIMEOUT, || {
        let info = closed.info();
        info.get("accused").map(|_| ()).ok_or(format!("{info:?}"))
    });
    closed.wait_for_log(
        "No member can reach this host at 127.99.99.99:9: a firewall or NAT blocks its gossip port",
    );
    assert_ne!(closed.cli(&["owner", "job"]).code, Some(0));

    for agent in [&seed, &other] {
        until("its handlers have heard of the failure", || {
            event_count(agent, "member-failed", "closed") > 0
        });
        assert_eq!(event_count(agent, "member-join", "closed"), 1);
        assert_eq!(event_count(agent, "member-failed", "closed"), 1);
        assert!(!agent.info().contains_key("accused"));
    }
}

#[test]
#[ignore = "namespaces"]
fn an_agent_without_routes_reports_no_failures_and_learns_them_later() {
    let network = RoutedNetwork::new(3)
        .unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for index in 0..3 {
        let mut builder = with_push_pull_interval(builder(&format!("n{index}")), "2s")
            .host(&network.address(index))
            .launcher(&network.launcher(index));
        if let Some(seed) = agents.first() {
            builder = builder.join(seed);
        }
        agents.push(builder.start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    // These route types make a send fail with different errors.
    for (kind, to) in [("unreachable", 1), ("prohibit", 2)] {
        network.block_route(0, to, kind);
    }
    wait_for_statuses(
        &[&agents[1], &agents[2]],
        &[("n0", "failed"), ("n1", "alive"), ("n2", "alive")],
    );
    agents[0].wait_for_log("This host cannot send to n");
    agents[0].wait_for_log("check this host's routes and firewall");

    // With three members a suspicion takes four seconds.
    std::thread::sleep(Duration::from_secs(6));
    for other in ["n1", "n2"] {
        assert_eq!(event_count(&agents[0], "member-failed", other), 0);
    }
    wait_for_statuses(
        &[&agents[0]],
        &[("n0", "alive"), ("n1", "alive"), ("n2", "alive")],
    );

    // One route stays blocked, and the host behind it dies.
    network.unblock_route(0, 2);
    wait_for_statuses(
        &[&agents[1], &agents[2]],
        &[("n0", "alive"), ("n1", "alive"), ("n2", "alive")],
    );
    agents[1].kill();
    wait_for_statuses(
        &[&agents[0], &agents[2]],
        &[("n0", "alive"), ("n1", "failed"), ("n2", "alive")],
    );
}
