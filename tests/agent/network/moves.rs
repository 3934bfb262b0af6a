//! Agents that come back at another address, and two that claim the same name, beside the real Serf.
//! `sim/tests/sim/address_changes.rs` checks the times.

use crate::support::{Agent, Kind, Plan, TIMEOUT, all_alive, eventually, side_by_side};

/// Waits until all of `seen_by` list this agent as alive where it is.
fn is_seen_there(seen_by: &[&Agent], agent: &Agent) {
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

/// The real Serf keeps the old addresses until it forgets them, and logs conflicts. No agent ends because of
/// it.
#[test]
#[ignore = "tools"]
fn fyrd_agents_restart_one_by_one_at_new_ports_beside_serf_and_none_ends() {
    let mut agents: Vec<Agent> = Vec::new();
    for (number, kind) in [Kind::Serf, Kind::Serf, Kind::Fyrd, Kind::Fyrd, Kind::Fyrd]
        .into_iter()
        .enumerate()
    {
        let plan = Plan::new(kind, &format!("n{number}"));
        let agent = plan
            .args((kind == Kind::Fyrd).then_some("-snapshot=snap"))
            .start();
        if let Some(first) = agents.first() {
            agent.cli(&["join", &first.address()]).success();
        }
        agents.push(agent);
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    let (serfs, ours) = agents.split_at_mut(2);
    for moves in 0..ours.len() {
        ours[moves].kill();
        ours[moves].move_away();
        ours[moves].restart();
        let seen_by: Vec<&Agent> = ours.iter().collect();
        is_seen_there(&seen_by, &ours[moves]);
    }
    for agent in ours.iter_mut().chain(serfs) {
        agent.assert_running();
    }
    for agent in &*ours {
        is_seen_there(&ours.iter().collect::<Vec<_>>(), agent);
        assert_eq!(agent.times_said("quitting"), 0);
    }
}

/// An odd and an even number of voters, half of them the real Serf.
#[test]
#[ignore = "tools"]
fn a_newcomer_with_a_taken_name_ends_where_serfs_vote_too() {
    side_by_side(&[4, 5], |&count| {
        let mut agents: Vec<Agent> = Vec::new();
        for number in 0..count {
            let kind = if number % 2 == 0 { Kind::Serf } else { Kind::Fyrd };
            let plan = Plan::new(kind, &format!("n{number}"));
            agents.push(match agents.first() {
                Some(first) => plan.join(first).start(),
                None => plan.start(),
            });
        }
        let mut all = agents.iter().collect::<Vec<_>>();
        all_alive(&all);
        let mut twin = Plan::new(Kind::Fyrd, "n1").start();
        twin.cli(&["join", &agents[0].address()]).success();
        assert_eq!(twin.ended(), Some(1));
        twin.says("minority in name conflict resolution, quitting");
        all.retain(|agent| agent.name() != "n1");
        is_seen_there(&all, &agents[1]);
        all_alive(&agents.iter().collect::<Vec<_>>());
    });
}
