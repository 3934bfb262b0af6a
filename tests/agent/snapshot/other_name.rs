//! A start under another name, and a second agent, take nothing from a host (docs/snapshot.md#another-node-name).

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use crate::support::agent::STATE_DIRECTORY;
use crate::support::keys::{fingerprint, own_fingerprint};
use crate::support::restarts::{
    assert_handles, plain, primary_key, rotate, send, snapshot_path, stop, wait_for_end_of_gossip,
};
use crate::support::{
    Agent, AgentBuilder, KEY_24, KEY_32, Kind, tier, until, wait_all_alive, wait_for_statuses,
};

/// An agent with a host key. Its handler logs each event, but waits while the file `hold` exists.
fn with_keyring_file(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .with_file("ring", KEY_32)
        .args([
            "-profile=local",
            "-keyring-file=ring",
            "-snapshot=snapshot",
            "-event-handler=user=echo $SERF_USER_EVENT >>runs; while [ -e hold ]; do sleep 0.1; done",
        ])
}

fn restart_as(agent: &mut Agent, name: &str) {
    stop(agent, "TERM");
    agent.rename(name);
    agent.restart();
}

/// The files in which the agent has set aside the state or the host key of another name.
fn set_aside(agent: &Agent) -> Vec<String> {
    let entries = ["", "snapshot"].map(|directory| fs::read_dir(agent.file(directory)).unwrap());
    let names = entries
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().file_name());
    let names = names.map(|name| name.into_string().unwrap());
    names.filter(|name| name.contains(".former-")).collect()
}

/// Returns `a`, and `b` with a handler run in progress for `v1` and a queued one for `v2`.
fn pair_with_queued_run() -> (Agent, Agent) {
    let a = with_keyring_file("a").start();
    let b = with_keyring_file("b").start();
    b.cli(&["join", &a.address()]).success();
    wait_all_alive(&[&a, &b]);
    b.write("hold", "");
    send(&a, "v1");
    send(&a, "v2");
    assert_handles(&b, &["v1", "v2"]);
    until("the first run starts", || b.lines("runs") == ["v1"]);
    // A new install that gets gossip starts a push/pull with its sender.
    wait_for_end_of_gossip(&a);
    (a, b)
}

#[test]
fn a_name_that_returns_gets_back_its_members_its_queued_runs_and_its_host_key() {
    let (a, mut b) = pair_with_queued_run();
    let host_key = own_fingerprint(&b);

    for name in ["dhcp-1", "dhcp-2"] {
        restart_as(&mut b, name);
        wait_for_statuses(&[&b], &[(name, "alive")]);
        assert_ne!(own_fingerprint(&b), host_key);
    }
    fs::remove_file(b.file("hold")).unwrap();
    // The new name skips the events from before its join.
    b.cli(&["join", &a.address()]).success();
    stop(&mut b, "TERM");
    send(&a, "v3");

    b.rename("b");
    b.restart();
    until("all runs are done", || b.lines("runs").len() >= 3);
    assert_eq!(b.lines("runs"), ["v1", "v2", "v3"]);
    assert_eq!(own_fingerprint(&b), host_key);
}

#[test]
fn a_name_that_returns_after_an_event_runs_nothing_old() {
    let (a, mut b) = pair_with_queued_run();
    restart_as(&mut b, "dhcp");
    fs::remove_file(b.file("hold")).unwrap();
    assert_eq!(set_aside(&b).len(), 2);
    b.cli(&["join", &a.address()]).success();
    send(&a, "v3");
    until("the old name expires", || set_aside(&b).is_empty());
    until("v3 runs", || b.lines("runs") == ["v1", "v3"]);

    restart_as(&mut b, "b");
    b.cli(&["join", &a.address()]).success();
    send(&a, "v4");
    until("v4 runs", || b.lines("runs").contains(&"v4".to_owned()));
    assert_eq!(b.lines("runs"), ["v1", "v3", "v4"]);
}

#[test]
fn a_clone_forgets_its_origin_and_deletes_its_host_key_when_they_meet() {
    let a = with_keyring_file("a").start();
    let mut clone = with_keyring_file("clone").start();
    let _b = with_keyring_file("b").join(&a).start();
    stop(&mut clone, "TERM");
    a.info();
    let mut copy = Command::new("sh");
    copy.args([
        "-c",
        "rm -r snapshot ring* && cp -a \"$0\"/snapshot \"$0\"/ring* .",
    ]);
    a.signal("STOP");
    assert!(
        copy.arg(a.file(""))
            .current_dir(clone.file(""))
            .status()
            .unwrap()
            .success()
    );
    a.signal("CONT");

    clone.restart();
    wait_for_statuses(&[&clone], &[("clone", "alive")]);
    assert_ne!(own_fingerprint(&clone), own_fingerprint(&a));
    clone.cli(&["join", &a.address()]).success();
    until("nothing of the origin is left", || set_aside(&clone).is_empty());
}

#[test]
fn the_default_snapshot_follows_a_rename_with_the_key_and_repeats_no_event() {
    let (a, mut b) = (plain("a").start(), plain("b").start());
    b.cli(&["join", &a.address()]).success();
    rotate(&a, KEY_32, KEY_24);
    let path = snapshot_path(&b);

    restart_as(&mut b, "c");
    assert_eq!(snapshot_path(&b), path);
    assert_eq!(primary_key(&b), fingerprint(KEY_24));
    b.cli(&["join", &a.address()]).success();
    send(&a, "renamed");
    assert_handles(&b, &["renamed"]);

    restart_as(&mut b, "b");
    b.cli(&["join", &a.address()]).success();
    send(&a, "back");
    assert_handles(&b, &["renamed", "back"]);
}

#[test]
#[ignore = "namespaces"]
fn a_hostname_of_localhost_is_refused_only_if_the_snapshot_has_a_real_name() {
    let mut launcher = tier::unshare("--uts");
    launcher.extend(["sh", "-c", "hostname localhost && exec \"$@\"", "sh"]);
    let launcher: Vec<String> = launcher.into_iter().map(str::to_owned).collect();

    for builder in [plain(""), plain("").arg("-snapshot=snapshot")] {
        // An empty name stands for the hostname.
        let mut agent = builder.launcher(&launcher).start();
        restart_as(&mut agent, "");
        restart_as(&mut agent, "web-1");
        stop(&mut agent, "INT");

        agent.rename("");
        let exit = agent.try_restart().unwrap_err();
        assert!(exit.output.contains("belongs to node 'web-1'"), "{exit:?}");

        agent.rename("localhost");
        agent.restart();
    }
}

#[test]
fn a_second_agent_cannot_take_the_snapshot_during_the_first_health_checks() {
    let check = r#"{"checks": [{"name": "slow", "command": "touch checking; while [ -e hold ]; do sleep 0.1; done",
        "timeout": "30s", "interval": "30s"}]}"#;
    let builder = plain("a").with_file("agent.json", check);
    let mut agent = builder
        .args(["-snapshot=snapshot", "-config-file=agent.json"])
        .start();
    stop(&mut agent, "INT");
    let (snapshot, checking, hold) = (agent.file("snapshot"), agent.file("checking"), agent.file("hold"));
    fs::remove_file(&checking).unwrap();
    agent.write("hold", "");

    std::thread::scope(|scope| {
        scope.spawn(|| {
            until("the check runs", || checking.exists());
            let is_locked = fyrd_runtime::snapshot::is_locked(&snapshot);
            fs::remove_file(hold).unwrap();
            assert!(is_locked);
        });
        agent.restart();
    });
    assert_eq!(agent.info()["snapshot"]["state"], "recording");
}

/// Replaces the link to the state directory, which for the agent is the same as a mount.
fn mount(agent: &Agent, volume: &str) {
    fs::create_dir_all(agent.file(volume)).unwrap();
    symlink(volume, agent.file("link")).unwrap();
    fs::rename(agent.file("link"), agent.file(STATE_DIRECTORY)).unwrap();
}

/// Returns `a`, and `b`, whose real snapshot has appeared after its start and lacks the event `missed`.
fn pair_with_late_volume() -> (Agent, Agent) {
    let a = plain("a").start();
    let mut b = plain("b").start();
    b.cli(&["join", &a.address()]).success();
    stop(&mut b, "INT");
    send(&a, "missed");
    fs::rename(b.file(STATE_DIRECTORY), b.file("volume")).unwrap();

    mount(&b, "root");
    b.restart();
    mount(&b, "volume");
    b.cli(&["tags", "-set=causes=a-write"]).success();
    b.wait_for_log("another snapshot has appeared there");
    (a, b)
}

#[test]
fn a_snapshot_on_a_late_volume_survives_while_the_agent_is_alone() {
    let (_a, mut b) = pair_with_late_volume();
    assert_eq!(b.info()["snapshot"]["state"], "degraded");
    stop(&mut b, "INT");
    b.restart();
    assert_handles(&b, &["missed"]);
}

#[test]
fn a_snapshot_on_a_late_volume_is_replaced_once_the_agent_has_reached_a_peer() {
    let (a, mut b) = pair_with_late_volume();
    b.cli(&["join", &a.address()]).success();
    b.wait_for_log("snapshot: recording again");
    send(&a, "since-boot");
    b.wait_for_log("user-event: since-boot");

    stop(&mut b, "INT");
    send(&a, "last");
    b.restart();
    assert_handles(&b, &["since-boot", "last"]);
}
