//! Which keys an agent has after a restart, and the warnings when they are not the keys in use.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use fyrd::Key;

use super::interrupted_rotations::{OTHER_KEY as BY_HAND, fingerprint, here};
use crate::library::embedded::{on, wait};
use crate::support::disk::Disk;
use crate::support::port::Port;
use crate::support::tier::Tier;
use crate::support::{Agent, KEY_16 as OLD, KEY_24 as OTHER, KEY_32 as NEW, Kind, Plan, all_alive, until};

const COPIES: [&str; 2] = ["state/.keyring-1", "state/.keyring-2"];

/// An agent with a snapshot, whose configured key is in the file `key`.
fn plan(name: &str, key: &str) -> Plan {
    let plan = Plan::new(Kind::Fyrd, name).with_file("key", key);
    plan.args(["-encrypt-file=key", "-snapshot=state"])
}

#[track_caller]
fn assert_uses(agent: &Agent, key: &str) {
    assert_eq!(agent.info()["encryption"]["primary_key"], fingerprint(key));
}

fn restart_warning(agent: &Agent) -> String {
    let warning = agent.info()["encryption"].get("restart_warning").cloned();
    warning.unwrap_or_default()
}

/// Rotates to this key, and returns what the command prints on stderr.
#[track_caller]
fn rotate(agent: &Agent, key: &str) -> String {
    let done = agent.cli(&["keys", "rotate", key]);
    assert_eq!(done.code, Some(0), "{done:?}");
    done.stderr
}

fn crash(agent: &mut Agent) {
    agent.kill();
    agent.restart();
}

#[test]
fn the_configured_key_applies_again_only_if_both_copies_are_damaged() {
    let mut agent = plan("a", OLD).start();
    assert_eq!(agent.info()["encryption"]["source"], "configured key");
    assert!(!agent.file(COPIES[0]).exists());
    rotate(&agent, NEW);
    for copy in COPIES {
        agent.kill();
        agent.write(copy, "damaged");
        agent.restart();
        assert_uses(&agent, NEW);
        until("the copy is repaired", || {
            agent.read(COPIES[0]) == agent.read(COPIES[1])
        });
    }
    agent.says("Using the stored keyring (keys: 1");
    assert_eq!(agent.times_said("delete"), 0, "that would lock the host out");
    let info = &agent.info()["encryption"];
    assert!(info["source"].starts_with("stored keyring"), "{info:?}");
    assert!(
        info["stored_keyring"].ends_with("delete state/.keyring-*"),
        "{info:?}"
    );
    fs::remove_file(agent.file(COPIES[0])).expect("a copy");
    until("the running agent writes it again", || {
        agent.info();
        agent.file(COPIES[0]).exists()
    });
    agent.kill();
    let exported = Kind::Fyrd.run(&["snapshot", "export", &agent.file("state").to_string_lossy()]);
    assert!(
        exported.stderr.contains("Serf cannot read the stored keyring"),
        "{exported:?}"
    );
    COPIES.iter().for_each(|copy| agent.write(copy, "damaged"));
    agent.restart();
    assert_uses(&agent, OLD);
    agent.says("both copies are damaged");
}

#[test]
fn another_configured_key_applies_and_the_stored_keyring_stays_until_a_member_is_met() {
    let mut agent = plan("a", OLD).start();
    rotate(&agent, NEW);
    // A wrong key that the operator takes back loses nothing.
    for (configured, used) in [(OTHER, OTHER), (OLD, NEW), (OTHER, OTHER)] {
        agent.write("key", configured);
        crash(&mut agent);
        assert_uses(&agent, used);
    }
    assert!(agent.info()["encryption"]["stored_keyring"].contains("is not used"));
    let _member = plan("b", OTHER).join(&agent).start();
    agent.says("Deleted the unused stored keyring");
    agent.write("key", OLD);
    crash(&mut agent);
    assert_uses(&agent, OLD);
}

#[test]
fn a_failed_join_names_a_stored_keyring_that_disagrees_with_the_configured_key() {
    let seed = plan("seed", OLD).start();
    let mut agent = plan("a", OLD).start();
    rotate(&agent, NEW);
    agent.kill();
    let join = format!("-join={}", seed.address());
    let mut start_with = |key: &str| {
        agent.set_args(vec![
            format!("-encrypt={key}"),
            "-snapshot=state".to_owned(),
            join.clone(),
        ]);
        agent.try_restart().unwrap_err().output
    };
    assert!(start_with(OLD).contains("from its stored keyring instead of the configured key"));
    assert!(start_with(OTHER).contains("The stored keyring state/.keyring-* is not used"));
    assert!(!start_with(NEW).contains("stored keyring"));
}

#[test]
fn a_retired_key_in_the_configuration_does_not_come_back() {
    let mut agent = plan("a", OLD).start();
    rotate(&agent, OTHER);
    agent.write("key", OTHER);
    assert_eq!(rotate(&agent, NEW), "");
    // A start with the current key ends the use of all earlier ones.
    for (configured, used) in [(OTHER, NEW), (OLD, NEW), (NEW, NEW), (OTHER, OTHER), (OLD, OLD)] {
        agent.write("key", configured);
        crash(&mut agent);
        assert_uses(&agent, used);
    }
}

#[test]
fn a_start_without_a_key_names_the_likely_cause_and_keeps_the_stored_keyring() {
    let plan = Plan::new(Kind::Fyrd, "a").with_file("a.json", &format!(r#"{{"encrypt_key": "{OLD}"}}"#));
    let variables = ["env", "FYRD_ENCRYPT=secret-1", "FYRD_ENCRYPT_KEY_FILE=secret-2"].map(str::to_owned);
    let plan = plan.launcher(&variables);
    let mut agent = plan.args(["-config-file=a.json", "-snapshot=state"]).start();
    rotate(&agent, NEW);
    assert!(!agent.log().contains("FYRD_ENCRYPT"));
    let config = agent.read("a.json");
    agent.write("a.json", r#"{"encrypt_key": "", "keyring_file": ""}"#);
    crash(&mut agent);
    let member = Plan::new(Kind::Fyrd, "b").join(&agent).start();
    all_alive(&[&agent, &member]);
    let warning = &agent.info()["encryption"]["key_warning"];
    for sign in [
        "the stored keyring state/.keyring-* is not used",
        "FYRD_ENCRYPT is ignored",
        "FYRD_ENCRYPT_KEY_FILE is ignored",
        "encrypt_key in 'a.json' is empty",
        "keyring_file in 'a.json' is empty",
    ] {
        assert!(warning.contains(sign), "{warning}");
        agent.says(sign);
    }
    assert!(!format!("{warning}{}", agent.log()).contains("secret-"));
    assert!(!agent.log().contains("will be deleted"));
    agent.write("a.json", &config);
    crash(&mut agent);
    assert_uses(&agent, NEW);
}

#[test]
fn the_key_can_be_replaced_by_hand_with_a_stored_keyring() {
    let mut agent = plan("a", OLD).start();
    agent.write("state/.keyring-1/obstacle", "");
    let refused = here(&agent, &["install"]);
    assert!(refused.stdout.contains("could not be saved"), "{refused:?}");
    assert_eq!(agent.info()["encryption"]["held_back"], "none");
    fs::remove_dir_all(agent.file(COPIES[0])).expect("the obstacle");
    for round in ["install", "use"] {
        here(&agent, &[round]).success();
        crash(&mut agent);
        assert!(agent.info()["encryption"]["held_back"].contains("installed by hand"));
    }
    let advice = format!("Configure the current key, {}, and restart", fingerprint(BY_HAND));
    assert!(here(&agent, &["remove"]).stderr.contains(&advice));
    agent.says(&advice);
    for (configured, warns) in [(OLD, true), (BY_HAND, false)] {
        agent.write("key", configured);
        crash(&mut agent);
        assert_uses(&agent, BY_HAND);
        assert_eq!(agent.info()["encryption"].contains_key("key_warning"), warns);
    }
    let forgets = Plan::new(Kind::Fyrd, "b").key(Some(OLD)).start();
    let refused = here(&forgets, &["install"]);
    assert!(refused.stdout.contains("requires a snapshot"), "{refused:?}");
}

#[test]
fn key_changes_wait_for_a_member_that_restarts_and_name_one_that_stays_away() {
    let a = plan("a", OLD).start();
    let mut b = plan("b", OLD).join(&a).start();
    let leave = |b: &mut Agent| {
        all_alive(&[&a, b]);
        b.cli(&["leave"]).success();
        b.ended();
        until("b has left", || {
            a.statuses().is_ok_and(|seen| seen["b"] == "left")
        });
    };
    all_alive(&[&a, &b]);
    a.cli(&["keys", "install", OTHER]).success();
    for (words, key) in [
        (["use", OTHER], OTHER),
        (["remove", OLD], OTHER),
        (["rotate", NEW], NEW),
    ] {
        leave(&mut b);
        let mut command = Command::new(Kind::Fyrd.program())
            .args(["keys", &format!("-rpc-addr=127.0.0.1:{}", a.rpc_port())])
            .args(words)
            .stdout(fs::File::create(a.file("out")).expect("a file"))
            .stderr(fs::File::create(a.file("err")).expect("a file"))
            .spawn()
            .expect("the command");
        until("the command waits", || {
            a.read("out").contains("waiting for b (left)") || a.read("err").contains("restarting: b")
        });
        b.restart();
        assert!(
            command.wait().expect("the command").success(),
            "{}",
            a.read("out")
        );
        assert_uses(&b, key);
    }
    leave(&mut b);
    let told = a.cli(&["keys", "rotate", "-timeout=1s"]);
    assert!(
        told.code == Some(0) && told.stderr.contains("b has left"),
        "{told:?}"
    );
    assert!(
        !told.stderr.contains("keys token"),
        "it needs host keys: {told:?}"
    );
}

#[test]
fn an_agent_that_crashes_after_key_commands_obeys_none_of_them_again() {
    let start = |name| plan(name, OLD).arg("-profile=wan");
    let a = start("a").start();
    let mut b = start("b").join(&a).start();
    all_alive(&[&a, &b]);
    for (old, new) in [(OLD, NEW), (NEW, OTHER), (OTHER, BY_HAND)] {
        for flag in [
            format!("-install={new}"),
            format!("-use={new}"),
            format!("-remove={old}"),
        ] {
            a.cli(&["keys", &flag]).success();
        }
        b.kill();
        let obeyed =
            |b: &Agent| ["install", "use", "remove"].map(|op| b.times_said(&format!("Received {op}-key")));
        let before = obeyed(&b);
        b.restart();
        until("gossip has ended", || a.info()["serf"]["query_queue"] == "0");
        assert_eq!(obeyed(&b), before);
    }
}

#[test]
fn a_member_keeps_no_text_of_a_retired_key_in_memory() {
    let a = plan("a", OLD).start();
    let b = plan("b", OLD).join(&a).start();
    all_alive(&[&a, &b]);
    rotate(&a, NEW);
    a.cli(&["keys", "list"]).success();
    rotate(&a, OTHER);
    // The allocator overwrites the start of a free block.
    let text = regex::bytes::Regex::new(&regex::escape(&NEW[20..40])).expect("a pattern");
    let memory = fs::File::open(format!("/proc/{}/mem", b.pid())).expect("the agent's memory");
    let has_copy = |mapping: &str| {
        let (start, end) = mapping.split_once(" rw")?.0.split_once('-')?;
        let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).expect("an address"));
        let mut bytes = vec![0; (end - start) as usize];
        memory.read_exact_at(&mut bytes, start).ok()?;
        Some(text.is_match(&bytes))
    };
    until("the cached answers have expired, and no copy is left", || {
        let maps = fs::read_to_string(format!("/proc/{}/maps", b.pid())).expect("its mappings");
        let found: Vec<bool> = maps.lines().filter_map(has_copy).collect();
        !found.is_empty() && !found.contains(&true)
    });
}

#[test]
#[ignore = "namespaces"]
fn members_that_will_lose_the_key_are_named_and_a_full_disk_fails_no_change() {
    let disk = Disk::new(4 << 20).expect("a small disk");
    let kept = plan("kept", OLD).start();
    let forgets = Plan::new(Kind::Fyrd, "forgets")
        .key(Some(OLD))
        .join(&kept)
        .start();
    let changed = plan("changed", OLD).join(&kept).start();
    let mut full = Plan::new(Kind::Fyrd, "full")
        .launcher(&disk.launcher())
        .key(Some(OLD))
        .arg(format!("-snapshot={}/state", disk.path().display()))
        .arg(format!("-retry-join={}", kept.address()))
        .start();
    all_alive(&[&kept, &forgets, &changed, &full]);
    disk.shell("cat /dev/zero >full");
    changed.write("key", OTHER);
    assert_eq!(kept.cli(&["keys", "install", NEW]).stderr, "");
    let (by_flag, remove) = (format!("-use={NEW}"), format!("-remove={OLD}"));
    for words in [
        &["use", NEW][..],
        &[&by_flag],
        &["remove", OLD],
        &[&remove],
        &["rotate", NEW],
    ] {
        let done = kept.cli(&[&["keys"], words].concat());
        assert_eq!(done.code, Some(0), "{done:?}");
        for (name, why) in [
            ("forgets", "no snapshot"),
            ("changed", "the configured key has changed"),
            ("full", "the keyring cannot be written"),
        ] {
            let line = format!("Warning: {name} will lose this change at the next restart: {why}");
            assert!(done.stderr.contains(&line), "{done:?}");
        }
    }
    assert!(restart_warning(&full).contains("no space left"));
    disk.shell("rm full");
    full.says("The keyring is now stored");
    crash(&mut full);
    assert_uses(&full, NEW);
    changed.write("key", NEW);
    changed.signal("HUP");
    until("the reload ends the warning", || {
        restart_warning(&changed).is_empty()
    });
}

#[test]
#[ignore = "namespaces"]
fn a_rotation_stops_after_the_installation_while_a_member_cannot_store_the_key() {
    let disk = Disk::new(4 << 20).expect("a small disk");
    let a = plan("a", OLD).start();
    let mut full = Plan::new(Kind::Fyrd, "full")
        .launcher(&disk.launcher())
        .key(Some(OLD))
        .arg(format!("-snapshot={}/state", disk.path().display()))
        .join(&a)
        .start();
    all_alive(&[&a, &full]);
    disk.shell("cat /dev/zero >full");
    let (old, new) = (fingerprint(OLD), fingerprint(NEW));
    for leader in [&full, &a] {
        let stopped = leader.cli(&["keys", "rotate", "-timeout=3s", NEW]);
        assert_eq!(stopped.code, Some(1), "{stopped:?}");
        for text in [
            "in doubt:  full  cannot store the new key",
            "not every member has stored the new key",
            &format!("run 'keys use {new}' and 'keys remove {old}'"),
            "Fix the errors above",
        ] {
            assert!(stopped.stdout.contains(text), "{stopped:?}");
        }
        assert_eq!(a.cli(&["keys", "list"]).success().matches("[2/2]").count(), 2);
        assert_uses(&a, OLD);
    }
    disk.shell("rm full");
    rotate(&a, &new);
    crash(&mut full);
    assert_uses(&full, NEW);
}

#[test]
#[ignore = "tools"]
fn keys_are_stored_on_a_file_system_that_cannot_sync_directories() {
    Tier::Tools.require();
    let failing = |error: &str| {
        let script = format!(
            r#"[ "$1" = agent ] || exec "$0" "$@"
            exec strace -D -f -o trace -e trace=fsync -e inject=fsync:error={error} -P "$PWD" -P "$PWD/state" "$0" "$@""#
        );
        plan("a", OLD).launcher(&["sh", "-c", &script].map(str::to_owned))
    };
    for error in ["EINVAL", "EOPNOTSUPP"] {
        let mut agent = failing(error).start();
        assert_eq!(rotate(&agent, NEW), "");
        until("a sync has failed", || agent.read("trace").contains("(INJECTED)"));
        assert!(!format!("{:?}", agent.info()).contains("degraded"));
        crash(&mut agent);
        assert_uses(&agent, NEW);
    }
    assert!(failing("EIO").try_start().is_err(), "other errors count");
}

#[test]
fn a_keyring_file_that_changes_under_the_agent_is_reported() {
    let agent = Plan::new(Kind::Fyrd, "a")
        .with_file("ring", OLD)
        .arg("-keyring-file=ring")
        .start();
    rotate(&agent, NEW);
    assert_eq!(restart_warning(&agent), "");
    agent.write("ring", OLD);
    let warning = "has changed, so the next restart will use different keys";
    until("info warns", || restart_warning(&agent).contains(warning));
    agent.signal("HUP");
    agent.says(warning);
    agent.cli(&["keys", "use", &fingerprint(NEW)]).success();
    assert_eq!(restart_warning(&agent), "");
    fs::remove_file(agent.file("ring")).expect("the file");
    until("info warns", || {
        restart_warning(&agent).contains("the next restart will fail")
    });
}

#[test]
fn the_primary_key_is_marked_on_a_terminal_and_in_json_and_flags_may_follow_the_subcommand() {
    let agent = plan("a", OLD).start();
    agent.cli(&["keys", "install", NEW]).success();
    let line = format!(
        "{} keys list -rpc-addr=127.0.0.1:{}",
        Kind::Fyrd.program(),
        agent.rpc_port()
    );
    let shown = Command::new("script").args(["-qec", &line, "/dev/null"]).output();
    let shown = String::from_utf8(shown.expect("util-linux's script").stdout).expect("text");
    let marked: Vec<&str> = shown.lines().filter(|line| line.contains("primary")).collect();
    assert!(
        marked.len() == 1 && marked[0].starts_with(&fingerprint(OLD)),
        "{shown}"
    );
    assert!(!shown.contains("Warning"), "{shown}");
    assert!(!agent.cli(&["keys", "list"]).success().contains("primary"));
    let json = agent.cli(&["keys", "list", "-format=json"]).success();
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    for key in json["keys"].as_array().expect("keys") {
        assert_eq!(key["primary"], key["fingerprint"] == fingerprint(OLD), "{json}");
    }
}

#[test]
fn a_program_keeps_its_rotated_key_even_under_another_node_name() {
    let directory = tempfile::tempdir().expect("a directory");
    let (old, new) = (Key::parse(OLD).expect("a key"), Key::parse(NEW).expect("a key"));
    let start = |name: &str, snapshot: &Path| {
        wait(
            on(&Port::reserve(), name)
                .key(old.clone())
                .snapshot(snapshot)
                .start(),
        )
        .expect("an agent")
    };
    let agent = start("a", directory.path());
    wait(agent.keys().install(&new)).expect("installed");
    wait(agent.keys().use_key(&new)).expect("used");
    wait(agent.keys().remove(&old)).expect("removed");
    wait(agent.leave()).expect("left");
    drop(agent);
    let agent = start("renamed", directory.path());
    let keys = wait(agent.keys().list()).expect("keys");
    assert_eq!(
        keys.into_iter().map(|listed| listed.key).collect::<Vec<_>>(),
        [new]
    );
}
