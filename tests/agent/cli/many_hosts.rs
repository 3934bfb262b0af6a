//! Commands for many hosts: `members -long`, and `wait` for scripts that update one host after the other.

use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use crate::support::{Agent, Finished, Kind, Plan, all_alive, all_see, until};

fn plan(name: &str) -> Plan {
    Plan::new(Kind::Fyrd, name).arg("-profile=local")
}

fn long(agent: &Agent) -> Vec<Value> {
    let text = agent.cli(&["members", "-long", "-format=json"]).success();
    let json: Value = serde_json::from_str(&text).expect("JSON");
    json["members"].as_array().expect("members").clone()
}

/// `wait`, which has to end within its time and a little more.
fn wait(agent: &Agent, words: &[&str]) -> Finished {
    let start = Instant::now();
    let finished = agent.cli(&[&["wait"], words].concat());
    assert!(
        start.elapsed() < Duration::from_secs(40),
        "{words:?}: {finished:?}"
    );
    finished
}

#[test]
fn members_long_shows_the_reports_of_members() {
    let a = plan("a").start();
    let b = plan("b").arg("-tag=role=web").join(&a).start();
    let c = plan("c").arg("-log-level=debug").join(&a).start();
    let mut d = plan("d").join(&a).start();
    all_alive(&[&a, &b, &c, &d]);
    d.signal("INT");
    assert_eq!(d.ended(), Some(0));
    all_see(
        &[&a],
        &[("a", "alive"), ("b", "alive"), ("c", "alive"), ("d", "left")],
    );

    let members = long(&a);
    let names: Vec<&str> = members
        .iter()
        .filter_map(|member| member["name"].as_str())
        .collect();
    assert_eq!(names, ["a", "b", "c", "d"]);
    for member in &members[..3] {
        assert_eq!(member["version"], env!("CARGO_PKG_VERSION"), "{member}");
        assert!(
            member["uptime_seconds"].is_u64() && member["health"].is_u64(),
            "{member}"
        );
        assert_eq!(member["answered"], true);
    }
    let config = |place: usize| members[place]["config"].as_str().expect("a fingerprint");
    assert_eq!(config(0), config(1), "names, ports, tags and seeds do not count");
    assert_ne!(config(0), config(2));
    assert!(
        members[3]["version"].is_null() && members[3]["since"].is_string(),
        "{}",
        members[3]
    );

    let text = a
        .cli(&["members", "-long", "-status=left", "-sort=since"])
        .success();
    let lines: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(lines[0][..5], ["NAME", "ADDRESS", "STATUS", "SINCE", "VERSION"]);
    assert!(
        lines.len() == 2 && lines[1][0] == "d" && lines[1][4..8] == ["-"; 4],
        "{text}"
    );
    // No member's handlers or log hear of the question.
    assert!(!c.log().contains("_serf_ping"), "{}", c.log());
}

#[test]
fn missing_answers_and_missing_reports_are_distinguished() {
    let a = plan("a").arg("-profile=lan").start();
    let b = plan("b").arg("-profile=lan").join(&a).start();
    all_alive(&[&a, &b]);
    b.signal("STOP");
    let text = a.cli(&["members", "-long", "-name=b"]).success();
    b.signal("CONT");
    let row = text.lines().last().unwrap_or_default();
    assert!(row.contains("  ?  ") || row.contains("failed"), "{text}");
}

#[test]
fn a_script_waits_for_a_member() {
    let a = plan("a").start();
    let mut b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    let there = wait(&a, &["-name=b"]);
    assert_eq!((there.code, there.stdout.as_str()), (Some(0), "b is alive\n"));
    let never = wait(&a, &["-name=b", "-status=left", "-timeout=1s"]);
    assert_eq!(never.code, Some(1));
    assert_eq!(never.stdout, "Timed out waiting for status left: b is alive\n");
    let nobody = wait(&a, &["-name=c", "-timeout=1s"]);
    assert_eq!(
        (nobody.code, nobody.stdout.contains("no member c")),
        (Some(1), true),
        "{nobody:?}"
    );
    b.signal("INT");
    assert_eq!(
        wait(&a, &["-name=b", "-status=left|failed", "-timeout=30s"]).success(),
        "b is left\n"
    );
    assert_eq!(b.ended(), Some(0));
}

#[test]
fn a_status_from_before_a_restart_does_not_count() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let a = plan("a").start();
    let mut b = plan("b").join(&a).start();
    all_alive(&[&a, &b]);
    let begun = now();
    until("a second is over", || now() > begun + 1);
    let since = format!("-since={}", now());
    let early = wait(&a, &["-name=b", &since, "-timeout=1s"]);
    assert_eq!(
        (early.code, early.stdout.contains("unchanged since before -since")),
        (Some(1), true),
        "{early:?}"
    );
    b.kill();
    b.restart();
    assert_eq!(
        wait(&a, &["-name=b", &since, "-timeout=30s"]).success(),
        "b is alive\n"
    );
}

/// The snapshot knows since when the others are here, but not what they did while the agent was down.
fn restart_beside(kind: Kind) {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut a = plan("a").arg("-snapshot=snapshot").start();
    let b = plan("b").join(&a).start();
    let steady = Plan::new(kind, "steady").arg("-profile=local").join(&b).start();
    let mut other = Plan::new(kind, "other").arg("-profile=local").join(&b).start();
    all_alive(&[&a, &b, &steady, &other]);
    let come = now();
    until("three seconds are over", || now() > come + 3);
    let since = format!("-since={}", now());
    a.kill();
    other.kill();
    other.restart();
    a.restart();
    all_alive(&[&a, &b, &steady, &other]);
    // A member that runs Serf tells of its restart by gossip alone, which an agent that restarts can miss.
    if kind == Kind::Fyrd {
        assert_eq!(
            wait(&a, &["-name=other", &since, "-timeout=30s"]).success(),
            "other is alive\n"
        );
    }
    for name in ["b", "steady"] {
        let early = wait(&a, &[&format!("-name={name}"), &since, "-timeout=1s"]);
        assert!(
            early.stdout.contains("is alive, unchanged since before -since"),
            "{name}: {early:?}"
        );
    }
}

#[test]
fn a_restart_of_the_asked_agent_does_not_make_the_others_new() {
    restart_beside(Kind::Fyrd);
}

#[test]
#[ignore = "tools"]
fn a_restart_of_the_asked_agent_does_not_make_serfs_members_new() {
    restart_beside(Kind::Serf);
}

#[test]
#[ignore = "tools"]
fn serf_members_send_no_report_and_log_no_query() {
    let a = plan("a").start();
    let serf = Plan::new(Kind::Serf, "s")
        .args(["-profile=local", "-log-level=debug"])
        .join(&a)
        .start();
    all_alive(&[&a, &serf]);
    let members = long(&a);
    assert!(members[0]["version"].is_string(), "{}", members[0]);
    assert!(
        members[1]["version"].is_null() && members[1]["answered"] == true,
        "{}",
        members[1]
    );
    assert!(!serf.log().contains("[WARN] serf: Unhandled"), "{}", serf.log());

    // Serf's agent knows only `members`.
    let refused = serf.cli_of(Kind::Fyrd, &["members", "-long"]);
    assert_eq!(refused.code, Some(1));
    assert!(
        refused.stdout.contains("it is Serf, or an older version of Fyrd"),
        "{refused:?}"
    );
    assert_eq!(
        serf.cli_of(Kind::Fyrd, &["wait", "-name=a"]).success(),
        "a is alive\n"
    );
}
