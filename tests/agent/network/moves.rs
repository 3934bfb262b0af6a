//! Address changes and name conflicts in a cluster with Serf. `sim/tests/sim/membership/address_changes.rs` checks the timing.

use crate::support::{Agent, AgentBuilder, Kind, TIMEOUT, eventually, run_in_parallel, wait_all_alive};

/// Waits until all of `seen_by` list `agent` as alive at its current address.
fn wait_for_current_address(seen_by: &[&Agent], agent: &Agent) {
    for viewer in seen_by {
        let what = format!("{} sees {} where it is", viewer.name(), agent.name());
        eventually(&what, TIMEOUT, || {
            let members = viewer.members()?;
            let here = members.iter().any(|member| {
                member.name == agent.name() && member.status == "alive" && member.addr == agent.address()
            });
            if here { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }
}

/// Serf keeps the old addresses until it reaps them, and logs conflicts. That must not stop any agent.
#[test]
#[ignore = "tools"]
fn a_rolling_restart_on_new_ports_stops_no_agent_in_a_mixed_cluster() {
    let mut agents: Vec<Agent> = Vec::new();
    for (number, kind) in [Kind::Serf, Kind::Serf, Kind::Fyrd, Kind::Fyrd, Kind::Fyrd]
        .into_iter()
        .enumerate()
    {
        let builder = AgentBuilder::new(kind, &format!("n{number}"));
        let agent = builder
            .args((kind == Kind::Fyrd).then_some("-snapshot=snap"))
            .start();
        if let Some(first) = agents.first() {
            agent.cli(&["join", &first.address()]).success();
        }
        agents.push(agent);
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());

    let (serfs, ours) = agents.split_at_mut(2);
    for index in 0..ours.len() {
        ours[index].kill();
        ours[index].change_gossip_port();
        ours[index].restart();
        let seen_by: Vec<&Agent> = ours.iter().collect();
        wait_for_current_address(&seen_by, &ours[index]);
    }

    for agent in ours.iter_mut().chain(serfs) {
        agent.assert_running();
    }
    for agent in &*ours {
        wait_for_current_address(&ours.iter().collect::<Vec<_>>(), agent);
        assert_eq!(agent.log_count("quitting"), 0);
    }
}

/// An odd and an even number of voters, half of them Serf.
#[test]
#[ignore = "tools"]
fn a_newcomer_loses_a_name_conflict_in_a_mixed_cluster() {
    run_in_parallel(&[4, 5], |&count| {
        let mut agents: Vec<Agent> = Vec::new();
        for number in 0..count {
            let kind = if number % 2 == 0 { Kind::Serf } else { Kind::Fyrd };
            let builder = AgentBuilder::new(kind, &format!("n{number}"));
            agents.push(match agents.first() {
                Some(first) => builder.join(first).start(),
                None => builder.start(),
            });
        }
        let mut all = agents.iter().collect::<Vec<_>>();
        wait_all_alive(&all);

        let mut twin = AgentBuilder::new(Kind::Fyrd, "n1").start();
        twin.cli(&["join", &agents[0].address()]).success();
        assert_eq!(twin.wait_for_exit(), Some(1));
        twin.wait_for_log("minority in name conflict resolution, quitting");
        all.retain(|agent| agent.name() != "n1");
        wait_for_current_address(&all, &agents[1]);
        wait_all_alive(&agents.iter().collect::<Vec<_>>());
    });
}
