//! Commands for managing many hosts: `members -long`, and `wait` for rolling updates.

use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use crate::support::{Agent, AgentBuilder, CommandOutput, Kind, until, wait_all_alive, wait_for_statuses};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name).arg("-profile=local")
}

fn members_long(agent: &Agent) -> Vec<Value> {
    let text = agent.cli(&["members", "-long", "-format=json"]).success();
    let json: Value = serde_json::from_str(&text).expect("JSON");
    json["members"].as_array().expect("members").clone()
}

/// Runs `fyrd wait`, and asserts that it does not overrun its timeout by much.
fn wait(agent: &Agent, args: &[&str]) -> CommandOutput {
    let start = Instant::now();
    let finished = agent.cli(&[&["wait"], args].concat());
    assert!(
        start.elapsed() < Duration::from_secs(40),
        "{args:?}: {finished:?}"
    );
    finished
}

#[test]
fn members_long_shows_each_live_members_version_uptime_health_and_config() {
    let a = builder("a").start();
    let b = builder("b").arg("-tag=role=web").join(&a).start();
    let c = builder("c").arg("-log-level=debug").join(&a).start();
    let mut d = builder("d").join(&a).start();
    wait_all_alive(&[&a, &b, &c, &d]);
    d.signal("INT");
    assert_eq!(d.wait_for_exit(), Some(0));
    wait_for_statuses(
        &[&a],
        &[("a", "alive"), ("b", "alive"), ("c", "alive"), ("d", "left")],
    );

    let members = members_long(&a);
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
    let config = |index: usize| members[index]["config"].as_str().expect("a fingerprint");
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
    // The internal query reaches neither handlers nor logs.
    assert!(!c.log().contains("_serf_ping"), "{}", c.log());
}

#[test]
fn the_config_fingerprint_covers_the_values_in_profile_files() {
    for key in ["profile", "site_profile"] {
        let config = |file: &str, values: &str| {
            let agent = AgentBuilder::new(Kind::Fyrd, "a")
                .with_file(file, &format!("base = 'lan'\n{values}\n"))
                .with_file("c.json", &format!(r#"{{"{key}": "{file}", "site_tag": "dc"}}"#))
                .arg("-config-file=c.json")
                .start();
            members_long(&agent)[0]["config"]
                .as_str()
                .expect("a fingerprint")
                .to_owned()
        };
        let first = config("a.toml", "suspicion_mult = 7");
        assert_ne!(first, config("a.toml", "suspicion_mult = 8"), "{key}");
        assert_eq!(first, config("b.toml", "suspicion_mult=7 # the same"), "{key}");
    }
}

#[test]
fn members_long_shows_a_question_mark_for_an_unresponsive_member() {
    let a = builder("a").arg("-profile=lan").start();
    let b = builder("b").arg("-profile=lan").join(&a).start();
    wait_all_alive(&[&a, &b]);

    b.signal("STOP");
    let text = a.cli(&["members", "-long", "-name=b"]).success();
    b.signal("CONT");
    let row = text.lines().last().unwrap_or_default();
    assert!(row.contains("  ?  ") || row.contains("failed"), "{text}");
}

#[test]
fn wait_blocks_until_a_member_has_the_status() {
    let a = builder("a").start();
    let mut b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);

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
    assert_eq!(b.wait_for_exit(), Some(0));
}

#[test]
fn wait_since_ignores_an_older_status() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let a = builder("a").start();
    let mut b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    let started_at = now();
    until("a second is over", || now() > started_at + 1);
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

/// Waits until the system clock is within these milliseconds of a second, and returns that second.
fn second_at(millis: Range<u32>) -> u64 {
    let mut now = Duration::ZERO;
    until("the clock is there", || {
        now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        millis.contains(&now.subsec_millis())
    });
    now.as_secs()
}

fn check_since_is_exact(kind: Kind) {
    let a = builder("a").start();
    let join = |name: &str| {
        let member = AgentBuilder::new(kind, name)
            .arg("-profile=local")
            .join(&a)
            .start();
        until("it has joined", || {
            a.statuses().is_ok_and(|seen| seen.contains_key(name))
        });
        member
    };

    second_at(400..600);
    let _before = join("before");
    let joined_at = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    until("the second is over", || {
        SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() > joined_at
    });
    let early = wait(
        &a,
        &[
            "-name=before",
            &format!("-since={}", joined_at + 1),
            "-timeout=1ms",
        ],
    );
    assert!(
        early.stdout.contains("unchanged since before -since"),
        "{early:?}"
    );

    let since = format!("-since={}", second_at(0..200));
    let _after = join("after");
    wait(&a, &["-name=after", &since, "-timeout=1ms"]).success();
}

#[test]
fn wait_since_tells_fractions_of_a_second_apart() {
    check_since_is_exact(Kind::Fyrd);
}

#[test]
#[ignore = "tools"]
fn wait_since_tells_fractions_of_a_second_apart_for_serf_members() {
    check_since_is_exact(Kind::Serf);
}

/// The snapshot records when the other members joined, but not what they did while the agent was down.
fn check_since_after_local_restart(kind: Kind) {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut a = builder("a").arg("-snapshot=snapshot").start();
    let b = builder("b").join(&a).start();
    let steady = AgentBuilder::new(kind, "steady")
        .arg("-profile=local")
        .join(&b)
        .start();
    let mut other = AgentBuilder::new(kind, "other")
        .arg("-profile=local")
        .join(&b)
        .start();
    wait_all_alive(&[&a, &b, &steady, &other]);
    let joined_at = now();
    until("three seconds are over", || now() > joined_at + 3);
    let since = format!("-since={}", now());

    a.kill();
    other.kill();
    other.restart();
    a.restart();
    wait_all_alive(&[&a, &b, &steady, &other]);

    // A Serf member announces its restart only by gossip, which a restarting agent can miss.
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
fn a_local_restart_keeps_the_status_times_of_fyrd_members() {
    check_since_after_local_restart(Kind::Fyrd);
}

#[test]
#[ignore = "tools"]
fn a_local_restart_keeps_the_status_times_of_serf_members() {
    check_since_after_local_restart(Kind::Serf);
}

#[test]
#[ignore = "tools"]
fn serf_members_send_no_report_and_log_no_query() {
    let a = builder("a").start();
    let serf = AgentBuilder::new(Kind::Serf, "s")
        .args(["-profile=local", "-log-level=debug"])
        .join(&a)
        .start();
    wait_all_alive(&[&a, &serf]);

    let members = members_long(&a);
    assert!(members[0]["version"].is_string(), "{}", members[0]);
    assert!(
        members[1]["version"].is_null() && members[1]["answered"] == true,
        "{}",
        members[1]
    );
    assert!(!serf.log().contains("[WARN] serf: Unhandled"), "{}", serf.log());

    // A Serf agent supports only plain `members`.
    let refused = serf.cli_as(Kind::Fyrd, &["members", "-long"]);
    assert_eq!(refused.code, Some(1));
    assert!(refused.stdout.contains("it runs Serf"), "{refused:?}");
    assert_eq!(
        serf.cli_as(Kind::Fyrd, &["wait", "-name=a"]).success(),
        "a is alive\n"
    );
}
