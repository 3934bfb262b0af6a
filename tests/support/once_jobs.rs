//! Agents with a `once` handler that records its jobs.

use serde_json::json;

use super::{Agent, AgentBuilder, Kind, until};

/// A handler that records its payload. The run for `slow` lasts until the file `go` exists.
pub const JOB_SCRIPT: &str = r#"#!/bin/sh
read -r payload
echo "$payload" >>jobs
while [ "$payload" = slow ] && [ ! -e go ] && [ -e jobs ]; do sleep 0.05; done
"#;

/// With this profile, only a leave or an event without coalescing releases the held events.
pub const LONG_COALESCE_PROFILE: &str =
    "base = \"lan\"\n[serf]\nuser_coalesce_period = \"1h\"\nuser_quiescent_period = \"1h\"\n";

pub fn builder(name: &str, once: &str, flags: &[&str]) -> AgentBuilder {
    let config = json!({"event_handlers": [{"command": "./job", "on": "user", "once": once}]});
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("job", JOB_SCRIPT)
        .with_file("holding.toml", LONG_COALESCE_PROFILE)
        .with_file("agent.json", &config.to_string())
        .args(["-config-file=agent.json", "-profile=lan"])
        .args(flags.iter().copied())
}

pub fn is_owner(agent: &Agent) -> bool {
    agent.cli(&["owner", "-self", "./job"]).code == Some(0)
}

pub fn send_uncoalesced(agent: &Agent, payload: &str) {
    agent.cli(&["event", "-coalesce=false", "now", payload]).success();
}

/// The payloads of the jobs that these agents have run. Runs a marker job first, to be sure that the owner's queue is
/// empty.
pub fn jobs(agents: &[Agent]) -> Vec<String> {
    let all = || agents.iter().flat_map(|agent| agent.lines("jobs"));
    let markers = || all().filter(|job| job == "marker").count();
    until("one of them is the owner", || agents.iter().any(is_owner));
    let owner = agents.iter().find(|agent| is_owner(agent));
    let before = markers();
    send_uncoalesced(owner.expect("the owner"), "marker");
    until("the marker has run", || markers() > before);
    all().filter(|job| job != "marker").collect()
}
