//! A host that leaves loses no `once` job, and repeats none that succeeds (docs/handlers.md#when-the-owner-leaves).

use std::thread;
use std::time::Duration;

use serde_json::json;

use crate::support::hosts::Hosts;
use crate::support::network::Routed;
use crate::support::{Agent, Kind, Plan, all_alive, side_by_side, until};

/// Notes its payload. The run for `slow` lasts until the file `go` exists.
const JOB: &str = r#"#!/bin/sh
read -r payload
echo "$payload" >>jobs
while [ "$payload" = slow ] && [ ! -e go ] && [ -e jobs ]; do sleep 0.05; done
"#;

/// With this profile, only a leave or an event without coalescing releases the held events.
const HOLDING: &str =
    "base = \"lan\"\n[serf]\nuser_coalesce_period = \"1h\"\nuser_quiescent_period = \"1h\"\n";

const SNAPSHOT: &[&str] = &["-snapshot=snapshot", "-rejoin"];
const SNAPSHOT_AND_HOLDING: &[&str] = &["-snapshot=snapshot", "-rejoin", "-profile=./holding.toml"];

pub(super) fn plan(name: &str, once: &str, flags: &[&str]) -> Plan {
    let config = json!({"event_handlers": [{"command": "./job", "on": "user", "once": once}]});
    Plan::new(Kind::Fyrd, name)
        .with_file("job", JOB)
        .with_file("holding.toml", HOLDING)
        .with_file("agent.json", &config.to_string())
        .args(["-config-file=agent.json", "-profile=lan"])
        .args(flags.iter().copied())
}

/// Three agents, the owner of the job first.
fn cluster(once: &str, flags: &[&str]) -> Vec<Agent> {
    let mut agents = vec![plan("a", once, flags).start()];
    for name in ["b", "c"] {
        let seed = format!("-retry-join={}", agents[0].address());
        agents.push(plan(name, once, flags).arg(seed).start());
    }
    all_alive(&Vec::from_iter(&agents));
    agents.sort_by_cached_key(|agent| !is_owner(agent));
    agents
}

pub(super) fn is_owner(agent: &Agent) -> bool {
    agent.cli(&["owner", "-self", "./job"]).code == Some(0)
}

pub(super) fn send_at_once(agent: &Agent, payload: &str) {
    agent.cli(&["event", "-coalesce=false", "now", payload]).success();
}

/// The jobs that these running agents have run. One more job shows that their owner has no other in its queue.
pub(super) fn jobs(agents: &[Agent]) -> Vec<String> {
    let all = || agents.iter().flat_map(|agent| agent.lines("jobs"));
    let markers = || all().filter(|job| job == "marker").count();
    until("one of them is the owner", || agents.iter().any(is_owner));
    let (owner, before) = (agents.iter().find(|agent| is_owner(agent)), markers());
    send_at_once(owner.expect("the owner"), "marker");
    until("the marker has run", || markers() > before);
    all().filter(|job| job != "marker").collect()
}

#[test]
fn a_job_runs_once_if_its_owner_leaves_up_to_three_seconds_after_the_event() {
    side_by_side(
        &[("yes", 0), ("majority", 0), ("yes", 950), ("majority", 3000)],
        |&(once, millis)| {
            let mut agents = cluster(once, SNAPSHOT);
            agents[0].cli(&["event", "retire", "host"]).success();
            thread::sleep(Duration::from_millis(millis));
            agents[0].signal("INT");
            agents[0].ended();
            assert_eq!(agents[0].lines("jobs"), ["host"]);
            assert_eq!(jobs(&agents[1..]), [""; 0]);
            agents[0].restart();
            all_alive(&Vec::from_iter(&agents));
            assert_eq!(jobs(&agents), ["host"]);
        },
    );
}

#[test]
fn jobs_have_run_in_order_when_fyrd_leave_returns_even_without_a_snapshot() {
    side_by_side(&[SNAPSHOT_AND_HOLDING, &["-profile=./holding.toml"]], |flags| {
        let agents = cluster("majority", flags);
        for (name, payload) in [("z", "superseded"), ("z", "first"), ("a", "second")] {
            agents[0].cli(&["event", name, payload]).success();
        }
        agents[0].cli(&["leave"]).success();
        assert_eq!(agents[0].lines("jobs"), ["first", "second"]);
        assert_eq!(jobs(&agents[1..]), [""; 0]);
    });
}

#[test]
fn a_job_runs_once_if_all_hosts_stop_together() {
    side_by_side(&["yes", "majority"], |once| {
        let mut agents = cluster(once, SNAPSHOT_AND_HOLDING);
        agents[1].cli(&["event", "retire", "all"]).success();
        until("all have the event", || {
            agents
                .iter()
                .all(|agent| agent.info()["serf"]["event_time"] == "2")
        });
        agents.iter().for_each(|agent| agent.signal("INT"));
        for agent in &mut agents {
            agent.ended();
        }
        assert_eq!(agents[0].lines("jobs"), ["all"]);
        Agent::restart_together(agents.iter_mut().collect());
        all_alive(&Vec::from_iter(&agents));
        assert_eq!(jobs(&agents), ["all"]);
    });
}

#[test]
fn a_job_that_cannot_start_is_named_and_stored_and_one_that_outlives_the_agent_is_repeated() {
    let mut agent = plan("a", "yes", SNAPSHOT_AND_HOLDING).start();
    agent.cli(&["event", "backup", "slow"]).success();
    agent.cli(&["event", "retire", "late"]).success();
    agent.signal("INT");
    assert_eq!(agent.ended(), Some(0));
    assert_eq!(agent.lines("jobs"), ["slow"]);
    agent.says("Keeping once jobs that could not start before the shutdown: 1 ('user=job' for event 'retire' (Lamport time 2))");
    agent.write("go", "");
    agent.restart();
    assert_eq!(jobs(&[agent]), ["slow", "slow", "late"]);
}

#[test]
fn a_job_in_a_leave_follows_earlier_handlers_and_runs_again_if_it_fails() {
    let config = json!({"event_handlers": [
        "user=echo fetch >>runs",
        {"command": "echo migrate >>runs; test -e database", "on": "user", "once": "yes"},
        "user=echo restart >>runs",
    ]});
    let mut agent = plan("a", "yes", SNAPSHOT_AND_HOLDING)
        .with_file("agent.json", &config.to_string())
        .start();
    agent.cli(&["event", "deploy"]).success();
    agent.signal("INT");
    assert_eq!(agent.ended(), Some(0));
    assert_eq!(agent.lines("runs"), ["fetch", "migrate"]);
    agent.write("database", "");
    agent.restart();
    until("the last handler has run", || {
        agent.read("runs").contains("restart")
    });
    assert_eq!(agent.lines("runs"), ["fetch", "migrate", "migrate", "restart"]);
}

#[test]
fn a_job_that_can_neither_start_nor_be_stored_is_named() {
    let mut agent = plan("a", "yes", &[]).start();
    send_at_once(&agent, "slow");
    send_at_once(&agent, "late");
    agent.signal("INT");
    agent.ended();
    agent.says("Dropping once jobs that could not start before the shutdown: 1 (");
}

/// The next owner takes over the jobs of a host that fails, so they would run twice.
#[test]
fn an_agent_that_stops_without_a_leave_starts_no_stored_job() {
    let mut agent = plan("a", "yes", SNAPSHOT_AND_HOLDING).start();
    agent.cli(&["event", "retire", "host"]).success();
    agent.signal("TERM");
    agent.ended();
    assert_eq!(agent.read("jobs"), "");
    agent.says("Keeping once jobs that could not start before the shutdown: 1 (");
    agent.restart();
    assert_eq!(jobs(&[agent]), ["host"]);
}

#[test]
#[ignore = "namespaces"]
fn a_host_whose_leave_nobody_heard_counts_the_jobs_that_it_skips() {
    let mut network = Routed::new(2).expect("two networks");
    let on = |host: usize, name| {
        // With `wan`, the outage ends long before a member is declared failed.
        let plan = plan(name, "yes", SNAPSHOT).arg("-profile=wan");
        plan.host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let mut agents = [on(0, "a").start(), on(1, "b").start()];
    agents[0].cli(&["join", &agents[1].address()]).success();
    all_alive(&Vec::from_iter(&agents));
    agents.sort_by_cached_key(|agent| !is_owner(agent));

    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    agents[0].signal("INT");
    agents[0].ended();
    send_at_once(&agents[1], "one");
    send_at_once(&agents[1], "two");
    agents[0].restart();
    network.heal();
    agents[0].says("Skipping once jobs that were sent while this host was out of the cluster: 2 (");
    assert_eq!(
        agents
            .each_ref()
            .map(|agent| agent.times_said("Skipping once jobs")),
        [1, 0]
    );
}

#[test]
#[ignore = "root"]
fn the_shutdown_of_a_packaged_host_runs_its_jobs_and_the_boot_repeats_one_that_was_killed() {
    let hosts = Hosts::cluster(&["a"]);
    let config =
        json!({"event_handlers": [{"command": "cd /var/lib/fyrd; ./job", "on": "user", "once": "yes"}]});
    hosts.succeed(
        0,
        &format!(
            "cd /var/lib/fyrd
        printf %s '{JOB}' >job
        chmod 755 job
        printf %s '{HOLDING}' >holding.toml
        echo '{config}' >/etc/fyrd/test.json
        echo '{{\"profile\": \"/var/lib/fyrd/holding.toml\"}}' >/etc/fyrd/zz.json
        systemctl restart fyrd
        fyrd event retire quick
        fyrd event backup slow"
        ),
    );
    hosts.reboot(0);
    let jobs = || hosts.succeed(0, "cat /var/lib/fyrd/jobs || true");
    until("three jobs have started", || jobs().lines().count() >= 3);
    assert_eq!(jobs(), "quick\nslow\nslow\n");
}

#[test]
#[ignore = "root"]
fn a_plain_run_that_a_leave_has_started_is_repeated_after_a_reboot_but_not_after_a_restart() {
    let hosts = Hosts::cluster(&["a"]);
    let config = json!({"profile": "/var/lib/fyrd/holding.toml", "event_handlers": [
        "user=cd /var/lib/fyrd; ./job",
        {"command": "echo once >>/var/lib/fyrd/jobs", "on": "user", "once": "yes"},
    ]});
    let jobs = || hosts.succeed(0, "cat /var/lib/fyrd/jobs");
    hosts.succeed(
        0,
        &format!(
            "cd /var/lib/fyrd
        printf %s '{JOB}' >job
        chmod 755 job
        printf %s '{HOLDING}' >holding.toml
        rm /etc/fyrd/test.json
        echo '{config}' >/etc/fyrd/zz.json
        systemctl restart fyrd
        fyrd event deploy slow
        systemctl restart fyrd
        touch go"
        ),
    );
    until("the job has run", || jobs().ends_with("once\n"));
    assert_eq!(jobs(), "slow\nonce\n");

    hosts.succeed(0, "cd /var/lib/fyrd; rm go jobs; fyrd event deploy slow");
    hosts.reboot(0);
    hosts.succeed(0, "touch /var/lib/fyrd/go");
    until("the job has run", || jobs().ends_with("once\n"));
    assert_eq!(jobs(), "slow\nslow\nonce\n");
}
