//! A reload that removes `retry_join` entries from an agent that has other live members.

use std::time::{Duration, Instant};

use crate::support::{Agent, KEY_32, Kind, Plan, all_alive, side_by_side, until};

const APPLIED: &str = "Configuration reloaded, applied: retry_join";
const DEFERRED: &str = "'retry_join' has changed in the configuration, but takes effect only after a restart";

/// With the reconnect interval of [`settings`], a missing seed is dialled several times within this time.
const SEVERAL_DIALS: Duration = Duration::from_secs(3);

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .arg("-profile=local")
}

fn settings(seeds: &[&Agent]) -> String {
    let seeds = Vec::from_iter(seeds.iter().map(|seed| seed.address()));
    serde_json::json!({"retry_join": seeds, "reconnect_interval": "1s"}).to_string()
}

fn start_with(seeds: &[&Agent]) -> Agent {
    let agent = plan("agent")
        .with_file("agent.json", &settings(seeds))
        .arg("-config-file=agent.json")
        .start();
    all_alive(&[seeds, &[&agent]].concat());
    agent
}

fn reload(agent: &Agent, seeds: &[&Agent]) {
    agent.write("agent.json", &settings(seeds));
    agent.signal("HUP");
    agent.says("Configuration reloaded");
}

/// Has the seed leave, and starts it as a cluster of its own.
fn separate(seed: &mut Agent, from: &[&Agent]) {
    seed.cli(&["leave"]).success();
    seed.ended();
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
fn stay_alone(agents: &[&Agent]) {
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
    side_by_side(&cases, |names| {
        let [mut right, mut wrong, new] = ["right", "wrong", "new"].map(|name| plan(name).start());
        let agent = start_with(&[&right, &wrong]);
        let joins = agent.times_said("Joining cluster");
        let mut seeds = vec![&right, &new];
        seeds.retain(|seed| names.contains(&seed.name()));
        reload(&agent, &seeds);
        separate(&mut wrong, &[&agent, &right]);
        stay_alone(&[&wrong, &new]);
        assert_eq!(agent.times_said(APPLIED), 1);
        assert_eq!(agent.log().contains(DEFERRED), names.contains(&"new"));
        assert_eq!(agent.times_said("Joining cluster"), joins);
        if names.contains(&"right") {
            separate(&mut right, &[&agent]);
            until("the remaining seed is joined again", || !is_alone(&right));
        }
    });
}

#[test]
fn the_old_seeds_stay_if_all_are_replaced() {
    let [mut old, new] = ["old", "new"].map(|name| plan(name).start());
    let agent = start_with(&[&old]);
    reload(&agent, &[&new]);
    agent.says(DEFERRED);
    separate(&mut old, &[&agent]);
    all_alive(&[&agent, &old]);
    assert!(is_alone(&new));
}

/// A lone host that replaces a failed member is joined only if it has the address of a seed.
#[test]
fn a_stranger_at_the_address_of_the_last_removed_seed_is_not_joined() {
    let mut seed = plan("seed").start();
    let agent = start_with(&[&seed]);
    // This proves that the agent has resolved the seed since its first join.
    separate(&mut seed, &[&agent]);
    all_alive(&[&agent, &seed]);
    reload(&agent, &[]);
    seed.kill();
    agent.says("EventMemberFailed: seed");
    seed.rename("stranger");
    seed.restart();
    stay_alone(&[&seed]);
}
