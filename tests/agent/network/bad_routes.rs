//! Agents on hosts with bad routes, addresses or starts.

use std::time::Duration;

use crate::support::network::Routed;
use crate::support::{Agent, KEY_32, Kind, Plan, TIMEOUT, all_alive, all_see, eventually, until};

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).key(Some(KEY_32))
}

/// The number of times that this agent's handler got an event of this kind about the member.
fn told(agent: &Agent, kind: &str, name: &str) -> usize {
    let line = format!("{kind} {name}");
    agent.lines("told").iter().filter(|told| **told == line).count()
}

/// Writes what comes and goes into the file `told`.
const TELL: &str =
    "-event-handler=member-join,member-failed=while read name rest; do echo $SERF_EVENT $name; done >>told";

#[test]
fn a_seed_that_restarts_without_state_is_joined_by_members_that_ping_it() {
    let mut seed = plan("seed").start();
    let others: Vec<Agent> = (0..2)
        .map(|i| plan(&format!("n{i}")).join(&seed).start())
        .collect();
    let all: Vec<&Agent> = others.iter().chain([&seed]).collect();
    all_alive(&all);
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
    // Mostly because it was pinged; the others may also have tried it again just then.
    all_alive(&others.iter().chain([&seed]).collect::<Vec<_>>());
}

/// The usual profile, but for the time between push/pulls, by which a host hears what is said of it.
fn push_pulls(plan: Plan, every: &str) -> Plan {
    let profile = format!("base = \"lan\"\npush_pull_interval = \"{every}\"\n");
    plan.with_file("profile.toml", &profile)
        .arg("-profile=profile.toml")
        .arg("-log-level=debug")
        .arg(TELL)
}

#[test]
fn an_unreachable_host_is_told_and_causes_no_handler_to_run() {
    // Longer than a suspicion, so that it is failed before it can refute.
    let plan = |name: &str| push_pulls(plan(name), "7s");
    let seed = plan("n0").start();
    let other = plan("n1").join(&seed).start();
    all_alive(&[&seed, &other]);
    // No agent listens at the announced address.
    let closed = plan("closed")
        .arg("-advertise=127.99.99.99:9")
        .join(&seed)
        .start();
    eventually("its own operator is told", 2 * TIMEOUT, || {
        let info = closed.info();
        info.get("accused").map(|_| ()).ok_or(format!("{info:?}"))
    });
    closed.says("No member can reach this host at 127.99.99.99:9: a firewall or NAT blocks its gossip port");
    assert_ne!(closed.cli(&["owner", "job"]).code, Some(0));
    for agent in [&seed, &other] {
        until("its handlers have heard of the failure", || {
            told(agent, "member-failed", "closed") > 0
        });
        assert_eq!(told(agent, "member-join", "closed"), 1);
        assert_eq!(told(agent, "member-failed", "closed"), 1);
        assert!(!agent.info().contains_key("accused"));
    }
}

#[test]
#[ignore = "namespaces"]
fn an_agent_without_routes_reports_no_failures_and_learns_them_later() {
    let network =
        Routed::new(3).unwrap_or_else(|reason| panic!("this test needs networks of its own: {reason}"));
    let mut agents: Vec<Agent> = Vec::new();
    for index in 0..3 {
        let mut plan = push_pulls(plan(&format!("n{index}")), "2s")
            .host(&network.address(index))
            .launcher(&network.launcher(index));
        if let Some(seed) = agents.first() {
            plan = plan.join(seed);
        }
        agents.push(plan.start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    // Each way in which a system can refuse to send: no such host, forbidden, invalid.
    for (kind, to) in [("unreachable", 1), ("prohibit", 2)] {
        network.forbid(0, to, kind);
    }
    all_see(
        &[&agents[1], &agents[2]],
        &[("n0", "failed"), ("n1", "alive"), ("n2", "alive")],
    );
    agents[0].says("This host cannot send to n");
    agents[0].says("check this host's routes and firewall");
    // With three members a suspicion takes four seconds.
    std::thread::sleep(Duration::from_secs(6));
    for other in ["n1", "n2"] {
        assert_eq!(told(&agents[0], "member-failed", other), 0);
    }
    all_see(
        &[&agents[0]],
        &[("n0", "alive"), ("n1", "alive"), ("n2", "alive")],
    );
    // One route is lost for good, and the host behind it does not answer.
    network.allow(0, 2);
    all_see(
        &[&agents[1], &agents[2]],
        &[("n0", "alive"), ("n1", "alive"), ("n2", "alive")],
    );
    agents[1].kill();
    all_see(
        &[&agents[0], &agents[2]],
        &[("n0", "alive"), ("n1", "failed"), ("n2", "alive")],
    );
}
