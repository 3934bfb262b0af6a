//! A reload that removes `retry_join` entries from an agent that has other live members.

use std::time::{Duration, Instant};

use crate::support::{Agent, AgentBuilder, KEY_32, Kind, run_in_parallel, until, wait_all_alive};

const APPLIED: &str = "Configuration reloaded, applied: retry_join";
const DEFERRED: &str = "'retry_join' has changed in the configuration, but takes effect only after a restart";

/// With the reconnect interval of [`settings`], a missing seed is dialled several times within this time.
const SEVERAL_DIALS: Duration = Duration::from_secs(3);

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .arg("-profile=local")
}

fn settings(seeds: &[&Agent]) -> String {
    let seeds = Vec::from_iter(seeds.iter().map(|seed| seed.address()));
    serde_json::json!({"retry_join": seeds, "reconnect_interval": "1s"}).to_string()
}

fn start_with(seeds: &[&Agent]) -> Agent {
    let agent = builder("agent")
        .with_file("agent.json", &settings(seeds))
        .arg("-config-file=agent.json")
        .start();
    wait_all_alive(&[seeds, &[&agent]].concat());
    agent
}

fn reload(agent: &Agent, seeds: &[&Agent]) {
    agent.write("agent.json", &settings(seeds));
    agent.signal("HUP");
    agent.wait_for_log("Configuration reloaded");
}

/// Makes the seed leave, and restarts it as a cluster of its own.
fn split_off_seed(seed: &mut Agent, from: &[&Agent]) {
    seed.cli(&["leave"]).success();
    seed.wait_for_exit();
    until("the seed has left", || {
        from.iter()
            .all(|member| member.statuses().expect("members")[seed.name()] == "left")
    });
    seed.restart();
}

fn is_alone(agent: &Agent) -> bool {
    agent.members().expect("members").len() == 1
}

#[track_caller]
fn assert_stay_alone(agents: &[&Agent]) {
    let end = Instant::now() + SEVERAL_DIALS;
    until("a seed would have been dialled", || {
        for agent in agents {
            assert!(is_alone(agent), "{} was joined", agent.name());
        }
        Instant::now() > end
    });
}

#[test]
fn a_removed_seed_is_not_dialled_again_and_no_join_starts() {
    let cases: [&[&str]; 3] = [&[], &["right"], &["right", "new"]];
    run_in_parallel(&cases, |names| {
        let [mut right, mut wrong, new] = ["right", "wrong", "new"].map(|name| builder(name).start());
        let agent = start_with(&[&right, &wrong]);
        let joins = agent.log_count("Joining cluster");
        let mut seeds = vec![&right, &new];
        seeds.retain(|seed| names.contains(&seed.name()));

        reload(&agent, &seeds);
        split_off_seed(&mut wrong, &[&agent, &right]);
        assert_stay_alone(&[&wrong, &new]);

        assert_eq!(agent.log_count(APPLIED), 1);
        assert_eq!(agent.log().contains(DEFERRED), names.contains(&"new"));
        assert_eq!(agent.log_count("Joining cluster"), joins);
        if names.contains(&"right") {
            split_off_seed(&mut right, &[&agent]);
            until("the remaining seed is joined again", || !is_alone(&right));
        }
    });
}

#[test]
fn a_joined_agent_keeps_its_old_seeds_if_a_reload_replaces_them_all() {
    let [mut old, new] = ["old", "new"].map(|name| builder(name).start());
    let agent = start_with(&[&old]);
    reload(&agent, &[&new]);
    agent.wait_for_log(DEFERRED);
    split_off_seed(&mut old, &[&agent]);
    wait_all_alive(&[&agent, &old]);
    assert!(is_alone(&new));
}

/// A lone host that replaces a failed member is joined only if it has the address of a seed.
#[test]
fn another_node_at_the_address_of_a_removed_seed_is_not_joined() {
    let mut seed = builder("seed").start();
    let agent = start_with(&[&seed]);
    // This proves that the agent has resolved the seed since its first join.
    split_off_seed(&mut seed, &[&agent]);
    wait_all_alive(&[&agent, &seed]);

    reload(&agent, &[]);
    seed.kill();
    agent.wait_for_log("EventMemberFailed: seed");
    seed.rename("stranger");
    seed.restart();
    assert_stay_alone(&[&seed]);
}
