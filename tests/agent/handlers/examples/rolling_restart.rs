//! The `rolling-restart` handler on real agents, with a `systemctl` that only records its arguments.

use super::EXAMPLES;
use crate::support::{Agent, AgentBuilder, Kind, run_in_parallel, until, wait_all_alive};

/// A test can extend this script with the file `systemctl-hook`, and the `fyrd` command with `fyrd-hook`.
const SYSTEMCTL: &str = "#!/bin/sh\necho \"$*\" >>calls\n. ./systemctl-hook\n";

fn web_host(name: &str) -> AgentBuilder {
    let fyrd = format!(
        "#!/bin/sh\n. ./fyrd-hook\nexec '{}' \"$@\"\n",
        Kind::Fyrd.program()
    );
    AgentBuilder::new(Kind::Fyrd, name)
        .args(["-profile=local", "-tag=role=web"])
        .arg("-event-handler=user:rolling-restart=. ./handler")
        .with_file("bin/systemctl", SYSTEMCTL)
        .with_file("bin/fyrd", &fyrd)
        .with_file("systemctl-hook", "")
        .with_file("fyrd-hook", "")
}

fn start(builder: AgentBuilder) -> Agent {
    let agent = builder.start();
    let port = agent.rpc_port();
    let handler = format!(
        "export PATH=\"$PWD/bin:$PATH\" SERF_RPC_ADDR=127.0.0.1:{port} CALM=1 PATIENCE=3
        '{EXAMPLES}/rolling-restart' >>output 2>&1
        echo $? >>codes"
    );
    agent.write("handler", &handler);
    agent
}

fn cluster(names: [&str; 3]) -> [Agent; 3] {
    let first = start(web_host(names[0]));
    let second = start(web_host(names[1]).join(&first));
    let third = start(web_host(names[2]).join(&first));
    wait_all_alive(&[&first, &second, &third]);
    [first, second, third]
}

/// Starts a rolling restart, and waits until one host reports its end.
fn roll(hosts: &[Agent]) {
    hosts[0].cli(&["event", "rolling-restart", "web"]).success();
    until("the rolling restart ends", || {
        hosts.iter().any(|host| {
            let has_failed = host.lines("codes").iter().any(|code| code != "0");
            has_failed || host.read("output").contains("last host")
        })
    });
}

fn has_restarted(host: &Agent) -> bool {
    host.read("calls") == "start web\nrestart web\n"
}

fn drain_tag(host: &Agent) -> Option<String> {
    host.info()["tags"].get("drain").cloned()
}

#[test]
fn hosts_with_numbers_as_names_are_all_restarted() {
    let hosts = cluster(["1", "10", "2"]);
    roll(&hosts);
    assert_eq!(hosts.each_ref().map(has_restarted), [true; 3]);
}

#[test]
fn a_first_host_that_was_off_does_not_begin_the_chain_again_but_begins_the_next() {
    let a = start(web_host("a").args(["-snapshot=snapshot", "-rejoin"]));
    let [b, c] = ["b", "c"].map(|name| start(web_host(name).join(&a)));
    let mut hosts = [a, b, c];
    wait_all_alive(&hosts.each_ref());
    hosts[0].cli(&["leave"]).success();
    hosts[0].wait_for_exit();
    until("the others have seen the leave", || {
        let has_left = |host: &Agent| host.statuses().is_ok_and(|statuses| statuses["a"] != "alive");
        hosts[1..].iter().all(has_left)
    });
    roll(&hosts[1..]);

    hosts[0].restart();
    until("the first host has decided", || {
        hosts[0].read("output").contains("another host has begun") || !hosts[0].read("calls").is_empty()
    });
    assert_eq!(hosts[0].read("calls"), "");
    assert_eq!(hosts.each_ref().map(has_restarted), [false, true, true]);

    wait_all_alive(&hosts.each_ref());
    for host in &hosts {
        host.write("calls", "");
        host.write("output", "");
    }
    roll(&hosts);
    assert_eq!(hosts.each_ref().map(has_restarted), [true; 3]);
}

#[test]
fn a_first_host_that_was_off_begins_a_chain_that_no_other_host_has_begun() {
    let mut hosts = [start(web_host("a").args(["-snapshot=snapshot", "-rejoin"]))];
    let builder = AgentBuilder::new(Kind::Fyrd, "db").arg("-profile=local");
    let sender = builder.join(&hosts[0]).start();
    wait_all_alive(&[&hosts[0], &sender]);
    hosts[0].cli(&["leave"]).success();
    hosts[0].wait_for_exit();
    sender.cli(&["event", "rolling-restart", "web"]).success();

    hosts[0].restart();
    until("the chain ends", || hosts[0].read("output").contains("last host"));
    assert!(has_restarted(&hosts[0]));
}

/// Runs the script as the agent does for an event with this payload and the Lamport time 7. It sends no events.
fn handle(host: &Agent, payload: &str, variables: &str) {
    host.write("fyrd-hook", r#"[ "$1" != event ] || { echo "$*" >>sent; exit; }"#);
    let script = format!(
        "export SERF_SELF_NAME={} SERF_SELF_ROLE=web SERF_USER_LTIME=7 {variables}; echo {payload} | sh ./handler",
        host.name()
    );
    let mut shell = std::process::Command::new("sh");
    super::output_of(shell.args(["-c", &script]).current_dir(host.file(""))).success();
}

#[test]
fn rolling_restarts_of_two_services_with_one_lamport_time_both_begin() {
    let host = start(web_host("a"));
    for payload in ["web", "php", "web a 7", "php a 7"] {
        handle(&host, payload, "STATE_DIRECTORY=state");
    }
    assert_eq!(
        host.read("calls"),
        "start web\nrestart web\nstart php\nrestart php\n"
    );
}

#[test]
fn a_rolling_restart_begins_without_a_writable_state_directory() {
    let host = start(web_host("a"));
    handle(&host, "web", "STATE_DIRECTORY= HOME=/dev/null/home");
    assert!(has_restarted(&host), "{}", host.read("output"));
}

#[test]
fn a_host_that_waits_for_its_join_neither_claims_nor_begins_a_rolling_restart() {
    let mut seed = start(web_host("a"));
    seed.kill();
    let host = start(web_host("b").arg(format!("-retry-join={}", seed.address())));
    host.cli(&["event", "rolling-restart", "web"]).success();
    handle(&host, "web", "STATE_DIRECTORY=state");
    assert_eq!(host.read("sent") + &host.read("calls"), "");
}

#[test]
fn a_host_that_an_operator_has_drained_is_skipped_and_stays_drained() {
    let hosts = cluster(["a", "b", "c"]);
    hosts[1].cli(&["tags", "-set=drain=no disk"]).success();
    roll(&hosts);
    assert_eq!(hosts.each_ref().map(has_restarted), [true, false, true]);
    assert_eq!(hosts[1].read("calls"), "");
    assert_eq!(
        hosts.each_ref().map(drain_tag),
        [None, Some("no disk".to_owned()), None]
    );
}

#[test]
fn only_a_drain_for_another_reason_prevents_the_restart() {
    let cases = [
        (" False ", true),
        ("NO", true),
        ("0", true),
        ("restart of web", true),
        ("restart of web2", false),
    ];
    run_in_parallel(&cases, |&(reason, restarts)| {
        let hosts = [start(web_host("a").arg(format!("-tag=drain={reason}")))];
        roll(&hosts);
        assert_eq!(has_restarted(&hosts[0]), restarts);
        assert_eq!(drain_tag(&hosts[0]).is_none(), restarts);
    });
}

#[test]
fn a_drain_that_an_operator_begins_during_the_restart_is_kept() {
    let hosts = [start(web_host("a"))];
    hosts[0].write("systemctl-hook", "[ $1 != restart ] || fyrd tags -set drain=disk");
    roll(&hosts);
    assert_eq!(drain_tag(&hosts[0]).as_deref(), Some("disk"));
}

#[test]
fn an_unready_host_ends_the_rolling_restart_even_if_its_name_looks_like_a_pattern() {
    let checks = r#"{"checks": [{"name": "web", "command": "false"}]}"#;
    let builder = web_host("a+b").with_file("checks.json", checks);
    let hosts = [start(builder.arg("-config-file=checks.json"))];
    roll(&hosts);
    assert!(hosts[0].read("output").ends_with("it does not become ready\n"));
    assert_eq!(drain_tag(&hosts[0]).as_deref(), Some("restart of web"));
}

/// Starts a host whose agent fails this many of the first readiness polls. The file `polls` gets a line for each poll.
fn start_with_absent_agent(failed_polls: u32) -> Agent {
    let host = start(web_host("a"));
    let hook = format!(
        "case $* in *-tag=unready*) echo poll >>polls; [ $(wc -l <polls) -gt {failed_polls} ] || exit 1 ;; esac"
    );
    host.write("fyrd-hook", &hook);
    host
}

#[test]
fn a_rolling_restart_waits_for_an_agent_that_is_briefly_down() {
    let hosts = [start_with_absent_agent(2)];
    roll(&hosts);
    assert_eq!(drain_tag(&hosts[0]), None, "{}", hosts[0].read("output"));
    assert_eq!(hosts[0].lines("polls").len(), 3);
}

#[test]
fn a_host_whose_agent_stays_down_does_not_count_as_ready() {
    let hosts = [start_with_absent_agent(u32::MAX)];
    roll(&hosts);
    assert!(hosts[0].read("output").ends_with("it does not become ready\n"));
    assert_eq!(drain_tag(&hosts[0]).as_deref(), Some("restart of web"));
}

#[test]
fn a_rolling_restart_fails_if_the_members_or_their_tags_cannot_be_listed() {
    let cases = [
        ("-status", "cannot list the members"),
        ("-name", "its tags cannot be read"),
    ];
    run_in_parallel(&cases, |(flag, error)| {
        let hosts = [start(web_host("a"))];
        hosts[0].write("fyrd-hook", &format!("case $2 in {flag}*) exit 1 ;; esac"));

        hosts[0].cli(&["event", "rolling-restart", "web"]).success();
        until("the handler fails", || hosts[0].read("codes").ends_with("1\n"));
        assert!(hosts[0].read("output").contains(error));
        assert_eq!(hosts[0].read("calls"), "");
    });
}
