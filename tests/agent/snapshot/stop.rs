//! A clean shutdown retries a failed disk, and warns about what it cannot save (docs/snapshot.md#disk-problems).

use std::fs;
use std::process::Command;

use crate::support::{Agent, AgentBuilder, KEY_16, KEY_32, Kind, run_in_parallel, until};

/// A handler that records its payload. The run for `slow` lasts until the file `go` exists.
const HANDLER: &str = r#"#!/bin/sh
read -r payload
echo "$payload" >>runs
while [ "$payload" = slow ] && [ ! -e go ] && [ -e runs ]; do sleep 0.05; done
"#;

/// An agent that cannot save a new key, because a file has taken the place of its disk. Its next retry is seconds
/// away.
fn with_failed_disk() -> Agent {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("handler", HANDLER)
        .with_file("disk/empty", "")
        .key(Some(KEY_16))
        .args(["-snapshot=disk/state", "-rejoin", "-event-handler=user=./handler"])
        .start();
    fs::rename(agent.file("disk"), agent.file("away")).expect("a directory");
    agent.write("disk", "");
    send(&agent, "slow");
    send(&agent, "queued");
    agent.wait_for_log("cannot be written");
    agent.cli(&["keys", "install", KEY_32]).success();
    agent
}

fn repair_disk(agent: &Agent) {
    fs::remove_file(agent.file("disk")).expect("a file");
    fs::rename(agent.file("away"), agent.file("disk")).expect("a directory");
}

fn send(agent: &Agent, payload: &str) {
    agent
        .cli(&["event", "-coalesce=false", "deploy", payload])
        .success();
}

#[test]
fn a_stop_right_after_the_repair_of_the_disk_loses_and_repeats_nothing() {
    run_in_parallel(&["INT", "TERM"], |signal| {
        let mut agent = with_failed_disk();
        repair_disk(&agent);
        agent.signal(signal);
        agent.wait_for_log("requesting serf shutdown");
        agent.write("go", "");
        agent.wait_for_exit();
        assert_eq!(agent.log_count("could not be saved"), 0);

        agent.restart();
        assert_eq!(agent.info()["serf"]["event_time"], "3");
        agent.wait_for_log("Using the stored keyring (keys: 2");
        send(&agent, "last");
        until("all have run", || agent.read("runs").ends_with("last\n"));
        assert_eq!(agent.lines("runs"), ["slow", "queued", "last"]);
    });
}

#[test]
fn the_snapshot_is_saved_if_the_disk_recovers_during_a_leave() {
    let mut agent = with_failed_disk();
    agent.cli(&["leave"]).success();
    repair_disk(&agent);
    agent.write("go", "");
    agent.wait_for_exit();
    agent.restart();
    assert_eq!(agent.info()["serf"]["event_time"], "3");
}

#[test]
fn a_stop_warns_of_what_it_cannot_save() {
    let mut agent = with_failed_disk();
    agent.write("go", "");
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    agent.wait_for_log("disk/state could not be saved at shutdown");
    agent.wait_for_log("The keyring could not be saved at shutdown");
    assert_eq!(agent.log_count("not responding"), 0);
}

#[test]
fn a_stop_gives_up_on_a_disk_that_hangs() {
    let mut agent = with_failed_disk();
    // Opening a pipe blocks until it has a writer.
    let log = agent.file("away/state/essence-1");
    fs::remove_file(&log).expect("a log");
    assert!(
        Command::new("mkfifo")
            .arg(log)
            .status()
            .expect("mkfifo")
            .success()
    );
    repair_disk(&agent);
    agent.write("go", "");
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    agent.wait_for_log("could not be saved at shutdown: the disk is not responding");
}
