//! Migration from Serf to Fyrd and back: one binary replaces the other in a running, encrypted cluster, with the same
//! flags and snapshot.

use std::fs;
use std::net::TcpListener;

use crate::support::{
    Agent, AgentBuilder, KEY_32, Kind, TIMEOUT, eventually, until, wait_all_alive, wait_for_statuses,
};

/// How the agent ends before it is replaced.
#[derive(Clone, Copy, Debug, PartialEq)]
enum StopMode {
    Killed,
    Left,
}

fn builder(kind: Kind, name: &str) -> AgentBuilder {
    let builder = AgentBuilder::new(kind, name)
        .arg("-profile=local")
        .key(Some(KEY_32));
    builder.arg("-event-handler=user=[ $SERF_USER_EVENT = flush ] || echo $SERF_USER_EVENT >>events")
}

/// Two permanent members, and the one to migrate, which has no `-join`.
fn cluster(flags: &[&str]) -> (Agent, Agent, Agent) {
    let s = builder(Kind::Serf, "s").start();
    let f = builder(Kind::Fyrd, "f").join(&s).start();
    let migrant = builder(Kind::Serf, "mover")
        .arg("-snapshot=snap")
        .args(flags.iter().copied())
        .start();
    migrant.cli(&["join", &s.address()]).success();
    wait_all_alive(&[&s, &f, &migrant]);
    (s, f, migrant)
}

/// Sends an event, and waits until the agent has handled it.
#[track_caller]
fn send_and_wait(agent: &Agent, from: &Agent, event: &str) {
    from.cli(&["event", event]).success();
    wait_for_event(agent, event);
}

#[track_caller]
fn wait_for_event(agent: &Agent, event: &str) {
    eventually(&format!("{event} is handled"), TIMEOUT, || {
        let found = events(agent);
        if found.lines().any(|line| line == event) {
            Ok(())
        } else {
            Err(found)
        }
    });
}

fn events(agent: &Agent) -> String {
    fs::read_to_string(agent.file("events")).unwrap_or_default()
}

fn stop(migrant: &mut Agent, mode: StopMode) {
    migrant.wait_for_serf_snapshot(&migrant.file("snap"));
    match mode {
        StopMode::Killed => migrant.kill(),
        StopMode::Left => leave(migrant),
    }
}

fn leave(agent: &mut Agent) {
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
}

/// Replaces the snapshot with an export in Serf's format.
fn export(migrant: &Agent) {
    let snap = migrant.file("snap");
    let text = migrant.file("text");
    let kept = migrant.file("kept");
    let output = format!("-output={}", text.display());
    let line = [
        "snapshot",
        "export",
        "-format=serf",
        &output,
        snap.to_str().unwrap(),
    ];
    Kind::Fyrd.run(&line).success();
    fs::rename(&snap, kept).unwrap();
    fs::rename(text, snap).unwrap();
}

/// Migrates to Fyrd and back, without a leave.
#[test]
#[ignore = "tools"]
fn migrating_a_killed_serf_agent_to_fyrd_and_back_loses_and_repeats_no_event() {
    let (s, f, mut migrant) = cluster(&[]);
    send_and_wait(&migrant, &s, "e1");
    stop(&mut migrant, StopMode::Killed);
    s.cli(&["event", "e2"]).success();

    migrant.set_kind(Kind::Fyrd);
    migrant.restart();
    wait_all_alive(&[&s, &f, &migrant]);
    // It rejoins from its snapshot, or through a member that pings it first.
    until("it has rejoined", || {
        let log = migrant.log();
        let log_lines = [
            "Re-joined to previously known node: ",
            ", which had pinged this node",
        ];
        log_lines.iter().any(|way| log.contains(way))
    });
    wait_for_event(&migrant, "e2");
    send_and_wait(&migrant, &f, "e3");

    // The imported text is kept, and is not imported again.
    assert!(
        fs::read_to_string(migrant.file("snap.serf-imported"))
            .unwrap()
            .contains("alive: ")
    );
    // Otherwise the restart could repeat events.
    migrant.flush_snapshot();
    migrant.kill();
    s.cli(&["event", "e4"]).success();
    migrant.restart();
    wait_all_alive(&[&s, &f, &migrant]);
    wait_for_event(&migrant, "e4");

    migrant.signal("TERM");
    assert_eq!(migrant.wait_for_exit(), Some(1));
    export(&migrant);
    f.cli(&["event", "e5"]).success();
    migrant.set_kind(Kind::Serf);
    migrant.restart();
    wait_all_alive(&[&s, &f, &migrant]);
    wait_for_event(&migrant, "e5");
    send_and_wait(&migrant, &s, "e6");
    assert_eq!(events(&migrant), "e1\ne2\ne3\ne4\ne5\ne6\n");
}

#[test]
#[ignore = "tools"]
fn a_migrated_agent_that_left_returns_with_rejoin() {
    let (s, f, mut migrant) = cluster(&["-rejoin"]);
    send_and_wait(&migrant, &s, "e1");
    stop(&mut migrant, StopMode::Left);
    wait_for_statuses(&[&s, &f], &[("f", "alive"), ("mover", "left"), ("s", "alive")]);

    migrant.set_kind(Kind::Fyrd);
    migrant.restart();
    wait_all_alive(&[&s, &f, &migrant]);
    assert!(
        migrant
            .log()
            .contains("[INFO] serf: Ignoring previous leave in snapshot"),
        "{}",
        migrant.log()
    );
    send_and_wait(&migrant, &f, "e2");
    leave(&mut migrant);
    wait_for_statuses(&[&s, &f], &[("f", "alive"), ("mover", "left"), ("s", "alive")]);

    export(&migrant);
    migrant.set_kind(Kind::Serf);
    migrant.restart();
    wait_all_alive(&[&s, &f, &migrant]);
    send_and_wait(&migrant, &s, "e3");
    assert_eq!(events(&migrant), "e1\ne2\ne3\n");
}

#[test]
#[ignore = "tools"]
fn a_migrated_agent_that_left_stays_out_without_rejoin() {
    let (s, f, mut migrant) = cluster(&[]);
    stop(&mut migrant, StopMode::Left);
    let without = [("f", "alive"), ("mover", "left"), ("s", "alive")];
    wait_for_statuses(&[&s, &f], &without);

    migrant.set_kind(Kind::Fyrd);
    migrant.restart();
    // A rejoin would start within a second, and these steps take longer.
    send_and_wait(&s, &f, "e1");
    send_and_wait(&f, &s, "e2");
    f.cli(&["query", "-timeout=1s", "tick"]).success();
    assert_eq!(migrant.statuses().unwrap().len(), 1);
    assert!(!migrant.log().contains("re-join"), "{}", migrant.log());
    wait_for_statuses(&[&s, &f], &without);

    migrant.cli(&["join", &s.address()]).success();
    wait_all_alive(&[&s, &f, &migrant]);
}

#[test]
fn an_agent_without_peers_keeps_trying_to_rejoin() {
    let mut a = builder(Kind::Fyrd, "a").arg("-snapshot=snap").start();
    let mut b = builder(Kind::Fyrd, "b").start();
    a.cli(&["join", &b.address()]).success();
    wait_all_alive(&[&a, &b]);

    a.flush_snapshot();
    a.kill();
    b.kill();

    // A listener that accepts and never answers.
    let silent = TcpListener::bind(b.address()).unwrap();
    a.restart();
    let failed = "[WARN] serf: Failed to re-join any previously known node";
    eventually("the first round has failed", TIMEOUT, || {
        a.log().contains(failed).then_some(()).ok_or(a.log())
    });
    let attempt = format!(
        "[INFO] serf: Attempting re-join to previously known node: b: {}",
        b.address()
    );
    assert_eq!(a.log().matches(&attempt).count(), 1, "{}", a.log());

    drop(silent);
    b.restart();
    wait_all_alive(&[&a, &b]);
}
