//! A host that leaves loses no `once` job, and repeats none that succeeds (docs/handlers.md#when-the-owner-leaves).

use std::thread;
use std::time::Duration;

use serde_json::json;

use crate::support::hosts::Hosts;
use crate::support::network::RoutedNetwork;
use crate::support::once_jobs::{
    JOB_SCRIPT, LONG_COALESCE_PROFILE, builder, is_owner, jobs, send_uncoalesced,
};
use crate::support::{Agent, run_in_parallel, until, wait_all_alive};

const SNAPSHOT_FLAGS: &[&str] = &["-snapshot=snapshot", "-rejoin"];
const LONG_COALESCE_FLAGS: &[&str] = &["-snapshot=snapshot", "-rejoin", "-profile=./holding.toml"];

/// Three agents, the owner of the job first.
fn cluster(once: &str, flags: &[&str]) -> Vec<Agent> {
    let mut agents = vec![builder("a", once, flags).start()];
    for name in ["b", "c"] {
        let seed = format!("-retry-join={}", agents[0].address());
        agents.push(builder(name, once, flags).arg(seed).start());
    }
    wait_all_alive(&Vec::from_iter(&agents));
    agents.sort_by_cached_key(|agent| !is_owner(agent));
    agents
}

#[test]
fn a_job_runs_once_if_its_owner_leaves_up_to_three_seconds_after_the_event() {
    run_in_parallel(
        &[("yes", 0), ("majority", 0), ("yes", 950), ("majority", 3000)],
        |&(once, millis)| {
            let mut agents = cluster(once, SNAPSHOT_FLAGS);
            agents[0].cli(&["event", "retire", "host"]).success();
            thread::sleep(Duration::from_millis(millis));

            agents[0].signal("INT");
            agents[0].wait_for_exit();
            assert_eq!(agents[0].lines("jobs"), ["host"]);
            assert_eq!(jobs(&agents[1..]), [""; 0]);

            agents[0].restart();
            wait_all_alive(&Vec::from_iter(&agents));
            assert_eq!(jobs(&agents), ["host"]);
        },
    );
}

#[test]
fn jobs_have_run_in_order_when_fyrd_leave_returns_even_without_a_snapshot() {
    run_in_parallel(&[LONG_COALESCE_FLAGS, &["-profile=./holding.toml"]], |flags| {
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
    run_in_parallel(&["yes", "majority"], |once| {
        let mut agents = cluster(once, LONG_COALESCE_FLAGS);
        agents[1].cli(&["event", "retire", "all"]).success();
        until("all have the event", || {
            agents
                .iter()
                .all(|agent| agent.info()["serf"]["event_time"] == "2")
        });

        agents.iter().for_each(|agent| agent.signal("INT"));
        for agent in &mut agents {
            agent.wait_for_exit();
        }
        assert_eq!(agents[0].lines("jobs"), ["all"]);

        Agent::restart_together(agents.iter_mut().collect());
        wait_all_alive(&Vec::from_iter(&agents));
        assert_eq!(jobs(&agents), ["all"]);
    });
}

#[test]
fn a_leave_stores_queued_jobs_and_the_restart_repeats_an_unfinished_one() {
    let mut agent = builder("a", "yes", LONG_COALESCE_FLAGS).start();
    agent.cli(&["event", "backup", "slow"]).success();
    agent.cli(&["event", "retire", "late"]).success();

    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    assert_eq!(agent.lines("jobs"), ["slow"]);
    agent.wait_for_log(
        "Keeping once jobs that could not start before the shutdown: 1 ('user=job' for event 'retire' \
         (Lamport time 2))",
    );

    agent.write("go", "");
    agent.restart();
    assert_eq!(jobs(&[agent]), ["slow", "slow", "late"]);
}

#[test]
fn a_second_signal_ends_the_wait_for_a_job_unless_it_is_sighup() {
    run_in_parallel(&[("INT", false), ("HUP", true)], |&(signal, leaves)| {
        let mut agent = builder("a", "yes", LONG_COALESCE_FLAGS).start();
        agent.cli(&["event", "backup", "slow"]).success();
        agent.signal("INT");
        until("the job runs", || agent.lines("jobs") == ["slow"]);

        agent.signal(signal);
        let code = agent.wait_for_exit();
        agent.write("go", "");
        assert_eq!(code, Some(i32::from(!leaves)));
        assert_eq!(agent.log().contains("requesting graceful leave"), leaves);
    });
}

#[test]
fn a_job_run_during_a_leave_keeps_handler_order_and_is_retried_on_failure() {
    let config = json!({"event_handlers": [
        "user=echo fetch >>runs",
        {"command": "echo migrate >>runs; test -e database", "on": "user", "once": "yes"},
        "user=echo restart >>runs",
    ]});
    let mut agent = builder("a", "yes", LONG_COALESCE_FLAGS)
        .with_file("agent.json", &config.to_string())
        .start();

    agent.cli(&["event", "deploy"]).success();
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    assert_eq!(agent.lines("runs"), ["fetch", "migrate"]);

    agent.write("database", "");
    agent.restart();
    until("the last handler has run", || {
        agent.read("runs").contains("restart")
    });
    assert_eq!(agent.lines("runs"), ["fetch", "migrate", "migrate", "restart"]);
}

#[test]
fn a_job_dropped_at_shutdown_is_logged() {
    let mut agent = builder("a", "yes", &[]).start();
    send_uncoalesced(&agent, "slow");
    send_uncoalesced(&agent, "late");
    agent.signal("INT");
    agent.wait_for_exit();
    agent.wait_for_log("Dropping once jobs that could not start before the shutdown: 1 (");
}

/// The next owner takes over the jobs of a host that fails, so they would run twice.
#[test]
fn an_agent_that_stops_without_a_leave_starts_no_stored_job() {
    let mut agent = builder("a", "yes", LONG_COALESCE_FLAGS).start();
    agent.cli(&["event", "retire", "host"]).success();
    agent.signal("TERM");
    agent.wait_for_exit();
    assert_eq!(agent.read("jobs"), "");
    agent.wait_for_log("Keeping once jobs that could not start before the shutdown: 1 (");
    agent.restart();
    assert_eq!(jobs(&[agent]), ["host"]);
}

#[test]
#[ignore = "namespaces"]
fn a_host_that_left_during_a_partition_logs_the_jobs_it_skips() {
    let mut network = RoutedNetwork::new(2).expect("two networks");
    let on = |host: usize, name| {
        // With `wan`, the outage ends long before a member is declared failed.
        let builder = builder(name, "yes", SNAPSHOT_FLAGS).arg("-profile=wan");
        builder
            .host(&network.address(host))
            .launcher(&network.launcher(host))
    };
    let mut agents = [on(0, "a").start(), on(1, "b").start()];
    agents[0].cli(&["join", &agents[1].address()]).success();
    wait_all_alive(&Vec::from_iter(&agents));
    agents.sort_by_cached_key(|agent| !is_owner(agent));

    network.cut(&[0], &[1]);
    network.cut(&[1], &[0]);
    agents[0].signal("INT");
    agents[0].wait_for_exit();
    send_uncoalesced(&agents[1], "one");
    send_uncoalesced(&agents[1], "two");

    agents[0].restart();
    network.heal();
    agents[0].wait_for_log("Skipping once jobs that were sent while this host was out of the cluster: 2 (");
    assert_eq!(
        agents
            .each_ref()
            .map(|agent| agent.log_count("Skipping once jobs")),
        [1, 0]
    );
}

#[test]
#[ignore = "root"]
fn a_system_shutdown_runs_pending_jobs_and_the_boot_repeats_a_killed_one() {
    let hosts = Hosts::cluster(&["a"]);
    let config =
        json!({"event_handlers": [{"command": "cd /var/lib/fyrd; ./job", "on": "user", "once": "yes"}]});
    hosts.succeed(
        0,
        &format!(
            "cd /var/lib/fyrd
        printf %s '{JOB_SCRIPT}' >job
        chmod 755 job
        printf %s '{LONG_COALESCE_PROFILE}' >holding.toml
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
fn a_handler_started_during_a_leave_is_repeated_only_after_a_reboot() {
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
        printf %s '{JOB_SCRIPT}' >job
        chmod 755 job
        printf %s '{LONG_COALESCE_PROFILE}' >holding.toml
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
