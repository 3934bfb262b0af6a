//! Which keys an agent has after a restart, and the warnings when they are not the keys in use.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use fyrd::Key;

use crate::support::disk::Disk;
use crate::support::embedded::{block_on, builder_on};
use crate::support::keys::{OTHER_KEY as BY_HAND, fingerprint, keys_here};
use crate::support::port::Port;
use crate::support::tier::Tier;
use crate::support::{
    Agent, AgentBuilder, KEY_16 as OLD, KEY_24 as OTHER, KEY_32 as NEW, Kind, until, wait_all_alive,
};

const KEYRING_COPIES: [&str; 2] = ["state/.keyring-1", "state/.keyring-2"];

/// An agent with a snapshot, whose configured key is in the file `key`.
fn builder(name: &str, key: &str) -> AgentBuilder {
    let builder = AgentBuilder::new(Kind::Fyrd, name).with_file("key", key);
    builder.args(["-encrypt-file=key", "-snapshot=state"])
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

fn crash_and_restart(agent: &mut Agent) {
    agent.kill();
    agent.restart();
}

#[test]
fn the_configured_key_applies_again_only_if_both_keyring_copies_are_damaged() {
    let mut agent = builder("a", OLD).start();
    assert_eq!(agent.info()["encryption"]["source"], "configured key");
    assert!(!agent.file(KEYRING_COPIES[0]).exists());
    rotate(&agent, NEW);

    for copy in KEYRING_COPIES {
        agent.kill();
        agent.write(copy, "damaged");
        agent.restart();
        assert_uses(&agent, NEW);
        until("the copy is repaired", || {
            agent.read(KEYRING_COPIES[0]) == agent.read(KEYRING_COPIES[1])
        });
    }

    agent.wait_for_log("Using the stored keyring (keys: 1");
    assert_eq!(agent.log_count("delete"), 0, "that would lock the host out");
    let info = &agent.info()["encryption"];
    assert!(info["source"].starts_with("stored keyring"), "{info:?}");
    assert_eq!(info["stored_keyring"], "state/.keyring-*");

    fs::remove_file(agent.file(KEYRING_COPIES[0])).expect("a copy");
    until("the running agent writes it again", || {
        agent.info();
        agent.file(KEYRING_COPIES[0]).exists()
    });

    agent.kill();
    let exported = Kind::Fyrd.run(&["snapshot", "export", &agent.file("state").to_string_lossy()]);
    assert!(
        exported.stderr.contains("Serf cannot read the stored keyring"),
        "{exported:?}"
    );

    KEYRING_COPIES
        .iter()
        .for_each(|copy| agent.write(copy, "damaged"));
    agent.restart();
    assert_uses(&agent, OLD);
    agent.wait_for_log("both copies are damaged");
}

#[test]
fn a_new_configured_key_wins_but_the_stored_keyring_is_kept_until_a_key_change() {
    let mut agent = builder("a", OLD).start();
    rotate(&agent, NEW);
    // Nothing is lost if the operator reverts a wrong key.
    for (configured, used) in [(OTHER, OTHER), (OLD, NEW), (OTHER, OTHER)] {
        agent.write("key", configured);
        crash_and_restart(&mut agent);
        assert_uses(&agent, used);
    }
    assert!(agent.info()["encryption"]["stored_keyring"].contains("is not used"));

    agent.cli(&["keys", "install", BY_HAND]).success();
    assert_eq!(agent.info()["encryption"]["stored_keyring"], "state/.keyring-*");
    agent.write("key", OLD);
    crash_and_restart(&mut agent);
    assert_uses(&agent, OLD);
}

#[test]
fn a_reverted_deploy_of_a_wrong_key_does_not_bring_back_a_removed_one() {
    let mut agents = ["a", "b"].map(|name| builder(name, OLD).start());
    let join = |[a, b]: &[Agent; 2]| {
        b.cli(&["join", &a.address()]).success();
        wait_all_alive(&[a, b]);
    };
    join(&agents);
    rotate(&agents[0], NEW);

    for (configured, used) in [(OTHER, OTHER), (OLD, NEW)] {
        // A graceful leave outlasts the interval at which an agent deletes an obsolete keyring.
        for agent in &mut agents {
            agent.signal("INT");
            agent.wait_for_exit();
        }
        for agent in &mut agents {
            agent.write("key", configured);
            agent.restart();
            assert_uses(agent, used);
        }
        join(&agents);
    }
}

#[test]
fn a_failed_join_names_a_stored_keyring_that_disagrees_with_the_configured_key() {
    let seed = builder("seed", OLD).start();
    let mut agent = builder("a", OLD).start();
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
    let mut agent = builder("a", OLD).start();
    rotate(&agent, OTHER);
    agent.write("key", OTHER);
    assert_eq!(rotate(&agent, NEW), "");
    // After a start with the current key, earlier keys no longer unlock the stored keyring.
    for (configured, used) in [(OTHER, NEW), (OLD, NEW), (NEW, NEW), (OTHER, OTHER), (OLD, OLD)] {
        agent.write("key", configured);
        crash_and_restart(&mut agent);
        assert_uses(&agent, used);
    }
}

#[test]
fn a_start_without_a_key_names_the_likely_cause_and_keeps_the_stored_keyring() {
    let builder =
        AgentBuilder::new(Kind::Fyrd, "a").with_file("a.json", &format!(r#"{{"encrypt_key": "{OLD}"}}"#));
    let variables = ["env", "FYRD_ENCRYPT=secret-1", "FYRD_ENCRYPT_KEY_FILE=secret-2"].map(str::to_owned);
    let builder = builder.launcher(&variables);
    let mut agent = builder.args(["-config-file=a.json", "-snapshot=state"]).start();
    rotate(&agent, NEW);
    assert!(!agent.log().contains("FYRD_ENCRYPT"));

    let config = agent.read("a.json");
    agent.write(
        "a.json",
        r#"{"encrypt_key": "", "keyring_file": "", "encrypt_verify_incoming": false}"#,
    );
    crash_and_restart(&mut agent);
    let member = AgentBuilder::new(Kind::Fyrd, "b").join(&agent).start();
    wait_all_alive(&[&agent, &member]);

    let warning = &agent.info()["encryption"]["key_warning"];
    for hint in [
        "the stored keyring state/.keyring-* is not used",
        "FYRD_ENCRYPT is ignored",
        "FYRD_ENCRYPT_KEY_FILE is ignored",
        "encrypt_key in 'a.json' is empty",
        "keyring_file in 'a.json' is empty",
    ] {
        assert!(warning.contains(hint), "{warning}");
        agent.wait_for_log(hint);
    }
    assert!(!format!("{warning}{}", agent.log()).contains("secret-"));
    assert_eq!(agent.log_count("delete"), 0, "that would lock the host out");

    agent.write("a.json", &config);
    crash_and_restart(&mut agent);
    assert_uses(&agent, NEW);
}

#[test]
fn the_key_can_be_replaced_by_hand_with_a_stored_keyring() {
    let mut agent = builder("a", OLD).start();
    agent.write("state/.keyring-1/obstacle", "");
    let refused = keys_here(&agent, &["install"]);
    assert!(refused.stdout.contains("could not be saved"), "{refused:?}");
    assert_eq!(agent.info()["encryption"]["held_back"], "none");

    fs::remove_dir_all(agent.file(KEYRING_COPIES[0])).expect("the obstacle");
    for round in ["install", "use"] {
        keys_here(&agent, &[round]).success();
        crash_and_restart(&mut agent);
        assert!(agent.info()["encryption"]["held_back"].contains("installed by hand"));
    }

    let advice = format!("Configure the current key, {}, and restart", fingerprint(BY_HAND));
    assert!(keys_here(&agent, &["remove"]).stderr.contains(&advice));
    agent.wait_for_log(&advice);
    for (configured, warns) in [(OLD, true), (BY_HAND, false)] {
        agent.write("key", configured);
        crash_and_restart(&mut agent);
        assert_uses(&agent, BY_HAND);
        assert_eq!(agent.info()["encryption"].contains_key("key_warning"), warns);
    }

    let forgets = AgentBuilder::new(Kind::Fyrd, "b")
        .key(Some(OLD))
        .arg("-snapshot=")
        .start();
    let refused = keys_here(&forgets, &["install"]);
    assert!(refused.stdout.contains("requires a snapshot"), "{refused:?}");
}

#[test]
fn key_changes_wait_for_a_restarting_member_and_name_an_absent_one() {
    let a = builder("a", OLD).start();
    let mut b = builder("b", OLD).join(&a).start();
    let leave = |b: &mut Agent| {
        wait_all_alive(&[&a, b]);
        b.cli(&["leave"]).success();
        b.wait_for_exit();
        until("b has left", || {
            a.statuses().is_ok_and(|seen| seen["b"] == "left")
        });
    };
    wait_all_alive(&[&a, &b]);
    a.cli(&["keys", "install", OTHER]).success();

    for (args, key) in [
        (["use", OTHER], OTHER),
        (["remove", OLD], OTHER),
        (["rotate", NEW], NEW),
    ] {
        leave(&mut b);
        let mut command = Command::new(Kind::Fyrd.program())
            .args(["keys", &format!("-rpc-addr=127.0.0.1:{}", a.rpc_port())])
            .args(args)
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
        assert_eq!(a.read("err").matches("up to 120 s").count(), 1, "{args:?}");
    }

    leave(&mut b);
    let output = a.cli(&["keys", "rotate", "-timeout=1s", "-skip-left"]);
    assert!(
        output.code == Some(0) && output.stderr.contains("b has left"),
        "{output:?}"
    );
    assert!(output.stderr.contains("keys token"), "{output:?}");
}

#[test]
fn key_commands_are_not_replayed_after_a_crash() {
    let start = |name| builder(name, OLD).arg("-profile=wan");
    let a = start("a").start();
    let mut b = start("b").join(&a).start();
    wait_all_alive(&[&a, &b]);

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
            |b: &Agent| ["install", "use", "remove"].map(|op| b.log_count(&format!("Received {op}-key")));
        let before = obeyed(&b);
        b.restart();
        until("gossip has ended", || a.info()["serf"]["query_queue"] == "0");
        assert_eq!(obeyed(&b), before);
    }
}

#[test]
fn a_retired_key_does_not_stay_in_memory() {
    let a = builder("a", OLD).start();
    let b = builder("b", OLD).join(&a).start();
    wait_all_alive(&[&a, &b]);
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
fn key_changes_succeed_but_warn_about_members_that_will_lose_them_on_restart() {
    let disk = Disk::new(4 << 20).expect("a small disk");
    let kept = builder("kept", OLD).start();
    let forgets = AgentBuilder::new(Kind::Fyrd, "forgets")
        .key(Some(OLD))
        .arg("-snapshot=")
        .join(&kept)
        .start();
    let changed = builder("changed", OLD).join(&kept).start();
    let mut full = AgentBuilder::new(Kind::Fyrd, "full")
        .launcher(&disk.launcher())
        .key(Some(OLD))
        .arg(format!("-snapshot={}/state", disk.path().display()))
        .arg(format!("-retry-join={}", kept.address()))
        .start();
    wait_all_alive(&[&kept, &forgets, &changed, &full]);

    disk.shell("cat /dev/zero >full");
    changed.write("key", OTHER);
    assert_eq!(kept.cli(&["keys", "install", NEW]).stderr, "");

    let by_flag = format!("-use={NEW}");
    let remove = format!("-remove={OLD}");
    for args in [
        &["use", NEW, "-force"][..],
        &[&by_flag, "-force"],
        &["remove", OLD, "-force"],
        &[&remove, "-force"],
        &["rotate", NEW],
    ] {
        let done = kept.cli(&[&["keys"], args].concat());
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
    full.wait_for_log("The keyring is now stored");
    crash_and_restart(&mut full);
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
    let a = builder("a", OLD).start();
    let mut full = AgentBuilder::new(Kind::Fyrd, "full")
        .launcher(&disk.launcher())
        .key(Some(OLD))
        .arg(format!("-snapshot={}/state", disk.path().display()))
        .join(&a)
        .start();
    wait_all_alive(&[&a, &full]);
    disk.shell("cat /dev/zero >full");
    let (old, new) = (fingerprint(OLD), fingerprint(NEW));

    for leader in [&full, &a] {
        let stopped = leader.cli(&["keys", "rotate", "-timeout=3s", NEW]);
        assert_eq!(stopped.code, Some(1), "{stopped:?}");
        for text in [
            "in doubt:  full  cannot store the new key",
            "not every member has stored the new key",
            &format!("run 'keys use -force {new}' and 'keys remove -force {old}'"),
            "Fix the errors above",
        ] {
            assert!(stopped.stdout.contains(text), "{stopped:?}");
        }
        assert_eq!(a.cli(&["keys", "list"]).success().matches("[2/2]").count(), 2);
        assert_uses(&a, OLD);
    }

    disk.shell("rm full");
    rotate(&a, &new);
    crash_and_restart(&mut full);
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
        builder("a", OLD).launcher(&["sh", "-c", &script].map(str::to_owned))
    };

    for error in ["EINVAL", "EOPNOTSUPP"] {
        let mut agent = failing(error).start();
        assert_eq!(rotate(&agent, NEW), "");
        until("a sync has failed", || agent.read("trace").contains("(INJECTED)"));
        assert!(!format!("{:?}", agent.info()).contains("degraded"));
        crash_and_restart(&mut agent);
        assert_uses(&agent, NEW);
    }
    assert!(failing("EIO").try_start().is_err(), "other errors count");
}

#[test]
fn a_keyring_file_that_changes_under_the_agent_is_reported() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("ring", OLD)
        .arg("-keyring-file=ring")
        .start();
    rotate(&agent, NEW);
    assert_eq!(restart_warning(&agent), "");

    agent.write("ring", OTHER);
    let warning = "has changed, so the next restart will use different keys";
    until("info warns", || restart_warning(&agent).contains(warning));
    agent.signal("HUP");
    agent.wait_for_log(warning);

    agent.cli(&["keys", "use", &fingerprint(NEW)]).success();
    assert_eq!(restart_warning(&agent), "");
    fs::remove_file(agent.file("ring")).expect("the file");
    until("info warns", || {
        restart_warning(&agent).contains("the next restart will fail")
    });
}

#[test]
fn keys_list_marks_the_primary_key_on_a_terminal_and_in_json() {
    let agent = builder("a", OLD).start();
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
fn an_embedded_agent_keeps_its_rotated_key_after_a_rename() {
    let directory = tempfile::tempdir().expect("a directory");
    let old = Key::parse(OLD).expect("a key");
    let new = Key::parse(NEW).expect("a key");
    let start = |name: &str, snapshot: &Path| {
        block_on(
            builder_on(&Port::reserve(), name)
                .key(old.clone())
                .snapshot(snapshot)
                .start(),
        )
        .expect("an agent")
    };

    let agent = start("a", directory.path());
    block_on(agent.keys().install(&new)).expect("installed");
    block_on(agent.keys().use_key(&new)).expect("used");
    block_on(agent.keys().remove(&old)).expect("removed");
    block_on(agent.leave()).expect("left");
    drop(agent);

    let agent = start("renamed", directory.path());
    let keys = block_on(agent.keys().list()).expect("keys");
    assert_eq!(
        keys.into_iter().map(|listed| listed.key).collect::<Vec<_>>(),
        [new]
    );
}
