//! Key changes that stop instead of locking a member out, and those that must go on.

use std::assert_matches;

use fyrd::{Error, Key};

use crate::support::disk::Disk;
use crate::support::embedded::{block_on, builder_on};
use crate::support::keys::fingerprint;
use crate::support::lockout::{
    NEW, OLD, WRONG, builder, change_key, cluster, key_count, run_step, start, stop, wait_for_status,
};
use crate::support::port::Port;
use crate::support::theft::with_known_hosts;
use crate::support::{Agent, AgentBuilder, Kind, until, wait_all_alive};

const SHORT_WAIT: &str = "-timeout=2s";

fn keys(agent: &Agent, args: &[&str]) -> String {
    agent.cli(&[&["keys"], args].concat()).success()
}

/// Requires that a key command fails with this text, and keeps the primary key.
#[track_caller]
fn assert_refused(agent: &Agent, args: &[&str], text: &str) {
    let primary = || agent.info()["encryption"]["primary_key"].clone();
    let before = primary();
    let output = agent.cli(&[&["keys"], args].concat());
    assert!(
        output.code == Some(1) && output.stdout.contains(text),
        "{args:?}: {output:?}"
    );
    assert_eq!(primary(), before);
}

fn key(text: &str) -> Key {
    Key::parse(text).expect("a key")
}

/// Starts a program that embeds the library, and joins `seed`.
fn embed(port: &Port, seed: &Agent, state: &tempfile::TempDir) -> fyrd::Agent {
    let builder = builder_on(port, "program").key(key(OLD)).profile("local");
    let builder = builder
        .snapshot(state.path().join("state"))
        .join([seed.address()]);
    let program = block_on(builder.start()).expect("the program's agent");
    until("the program has joined", || {
        seed.statuses().is_ok_and(|seen| seen.contains_key("program"))
    });
    program
}

#[track_caller]
fn assert_would_lock_out(result: Result<(), Error>, name: &str, why: &str) {
    let is_named = matches!(&result, Err(Error::WouldLockOut(members)) if members[name] == why);
    assert!(is_named, "{result:?}");
}

#[test]
fn a_host_that_was_shut_down_stops_a_new_primary_key_and_can_return() {
    let [a, mut b] = cluster(["a", "b"]);
    stop(&mut b, &a);
    assert_refused(&a, &["rotate", SHORT_WAIT], "in doubt:  b  left\n");
    assert_eq!(key_count(&a), 1);
    keys(&a, &["install", NEW]);
    assert_refused(&a, &["use", SHORT_WAIT, NEW], "in doubt:  b  left\n");

    keys(&a, &["use", SHORT_WAIT, OLD]);
    keys(&a, &["remove", SHORT_WAIT, NEW]);
    b.restart();
    wait_all_alive(&[&a, &b]);
}

#[test]
fn a_host_that_was_shut_down_stops_an_offline_rotation() {
    let mut builders = with_known_hosts(&["a", "b"]).into_iter();
    let a = builders.next().expect("a builder").start();
    let mut b = builders.next().expect("a builder").join(&a).start();
    stop(&mut b, &a);
    assert_refused(&a, &["rotate", "-offline=1h", SHORT_WAIT], "in doubt:  b  left\n");
    keys(&a, &["rotate", "-offline=1h", SHORT_WAIT, "-skip-left"]);
}

/// These are the commands of the timer in docs/keys.md. A host that has missed one rotation does not stop the next.
#[test]
fn scheduled_rotations_go_on_in_an_autoscaled_cluster() {
    let [mut a, b, mut c, mut d] = cluster(["a", "b", "c", "d"]);
    for scaled_in in [&mut c, &mut d] {
        stop(scaled_in, &a);
        keys(
            &a,
            &["rotate", SHORT_WAIT, &a.info()["encryption"]["primary_key"]],
        );
        assert_refused(&a, &["rotate", SHORT_WAIT], "-skip-left");
        keys(&a, &["rotate", SHORT_WAIT, "-skip-left"]);
    }
    keys(&b, &["rotate", SHORT_WAIT]);

    stop(&mut a, &b);
    a.restart();
    wait_for_status(&a, &b, "alive");
    keys(&a, &["rotate", SHORT_WAIT]);
}

#[test]
fn a_new_member_refuses_for_a_host_that_left_before_it_joined_until_any_host_removes_that() {
    let [a, mut b] = cluster(["a", "b"]);
    stop(&mut b, &a);
    let new = builder("new").join(&a).start();
    assert_refused(&new, &["rotate"], "in doubt:  b  offline");

    a.cli(&["force-leave", "b"]).success();
    until("the rotation succeeds", || {
        new.cli(&["keys", "rotate"]).code == Some(0)
    });
}

#[test]
#[ignore = "tools"]
fn serfs_forms_stop_for_fyrd_that_has_left_and_for_a_failed_host_but_not_for_serf_that_has_left() {
    let [a, mut b, mut c] = cluster(["a", "b", "c"]);
    let mut serf = AgentBuilder::new(Kind::Serf, "serf")
        .key(Some(OLD))
        .join(&a)
        .start();
    wait_all_alive(&[&a, &b, &c, &serf]);
    keys(&a, &["install", NEW]);
    stop(&mut b, &a);
    stop(&mut serf, &a);

    let flag = format!("-use={NEW}");
    assert_refused(&a, &[&flag], "in doubt:  b  left\n\n");
    let refused = a.cli_as(Kind::Serf, &["keys", &flag]);
    let has_cure = refused.stdout.contains("b  left") && refused.stdout.contains("force-leave");
    assert!(refused.code == Some(1) && has_cure, "{refused:?}");
    a.cli_as(Kind::Serf, &["force-leave", "b"]).success();
    until("all members know of the removal", || {
        a.cli_as(Kind::Serf, &["keys", &flag]).code == Some(0)
    });

    c.kill();
    wait_for_status(&a, &c, "failed");
    assert_refused(&a, &[&format!("-use={OLD}")], "in doubt:  c  failed\n");
}

#[test]
fn a_host_that_was_reaped_stops_a_new_primary_key_until_it_is_removed() {
    let config = r#"{"tombstone_timeout": "1s", "reconnect_timeout": "1s"}"#;
    let builder = |name| {
        builder(name)
            .with_file("short.json", config)
            .arg("-config-file=short.json")
    };
    let [mut a, b, c, mut left, mut failed] = start(["a", "b", "c", "left", "failed"].map(builder));
    stop(&mut left, &a);
    failed.kill();
    until("both are reaped", || {
        a.statuses().is_ok_and(|seen| seen.len() == 3)
    });
    a.kill();
    a.restart();
    wait_all_alive(&[&a, &b, &c]);

    assert_refused(&a, &["rotate"], "in doubt:  failed  offline");
    assert_eq!(
        a.cli(&["force-leave", "-failed-for=1s"]).success(),
        "failed\nleft\n"
    );
    keys(&a, &["rotate", SHORT_WAIT]);
}

#[test]
fn a_host_that_was_off_during_remove_drops_the_key_unless_it_was_installed_again() {
    let [mut a, mut b] = cluster(["a", "b"]);
    keys(&a, &["install", NEW]);
    keys(&a, &["use", NEW]);
    stop(&mut b, &a);
    keys(&a, &["remove", SHORT_WAIT, OLD]);

    b.restart();
    until("b has dropped the key", || key_count(&b) == 1);
    wait_all_alive(&[&a, &b]);

    // Now "a" misses the installation, and still reports the removal.
    stop(&mut a, &b);
    keys(&b, &["install", OLD]);
    a.restart();
    wait_all_alive(&[&a, &b]);
    a.cli(&["join", &b.address()]).success();
    assert_eq!([key_count(&a), key_count(&b)], [1, 2]);
}

#[test]
fn the_library_refuses_a_key_that_a_new_member_lacks() {
    let [a] = cluster(["a"]);
    let port = Port::reserve();
    let state = tempfile::tempdir().expect("a directory");
    let program = embed(&port, &a, &state);
    block_on(program.keys().install(&key(NEW))).expect("installed");

    let _new = builder("new").join(&a).start();
    until("the program lists it", || program.members().len() == 3);
    let refused = block_on(program.keys().use_key(&key(NEW)));
    assert_matches!(refused, Err(Error::Refused(_)));
    assert_eq!(a.info()["encryption"]["primary_key"], fingerprint(OLD));
}

#[test]
fn a_host_that_is_pruned_just_after_a_restart_stays_pruned() {
    let [mut a, mut b] = cluster(["a", "b"]);
    a.kill();
    b.kill();
    a.restart();
    a.cli(&["force-leave", "-prune", "b"]).success();
    a.signal("TERM");
    a.wait_for_exit();
    a.restart();
    keys(&a, &["rotate", SHORT_WAIT]);
}

#[test]
fn a_locked_out_host_does_not_send_the_current_key_to_a_retired_one() {
    let [a, b, c, retired] = cluster(["a", "b", "c", "retired"]);
    for step in ["install", "use", "remove"] {
        for host in [&a, &c] {
            run_step(host, step, NEW).success();
        }
    }
    until("b is locked out", || {
        b.info()["encryption"].contains_key("key_refused_by")
    });

    let flags = [format!("-install={NEW}"), format!("-use={NEW}")];
    for args in [&["install", NEW][..], &["use", NEW], &[&flags[0]], &[&flags[1]]] {
        assert_refused(&b, args, "'fyrd keys recover'");
    }
    assert_eq!(
        retired.log_count("use-key query") + retired.log_count("install-key query"),
        0
    );
    keys(&b, &["install", "-force", WRONG]);
}

#[test]
#[ignore = "namespaces"]
fn a_full_disk_stops_use_and_remove_in_all_forms_unless_forced() {
    let disk = Disk::new(4 << 20).expect("a small disk");
    let a = builder("a").arg("-snapshot=").start();
    let full = builder("full").launcher(&disk.launcher()).join(&a);
    let full = full
        .arg(format!("-snapshot={}/state", disk.path().display()))
        .start();
    let port = Port::reserve();
    let state = tempfile::tempdir().expect("a directory");
    let program = embed(&port, &a, &state);
    wait_for_status(&a, &full, "alive");
    disk.shell("cat /dev/zero >full");
    keys(&a, &["install", NEW]);

    let why = "cannot store the new key";
    assert_refused(&a, &["use", NEW], why);
    assert_refused(&a, &[&format!("-use={NEW}")], why);
    assert_would_lock_out(block_on(program.keys().use_key(&key(NEW))), "full", why);
    keys(&a, &["use", "-force", NEW]);
    assert_refused(&a, &["remove", OLD], why);
    assert_refused(&a, &[&format!("-remove={OLD}")], why);
    assert_would_lock_out(block_on(program.keys().remove(&key(OLD))), "full", why);

    // "a" stores nothing on purpose.
    disk.shell("rm full");
    full.wait_for_log("The keyring is now stored");
    keys(&a, &["remove", OLD]);
}

#[test]
fn the_library_refuses_a_new_primary_key_while_a_member_is_down() {
    let [a, mut b, mut c] = cluster(["a", "b", "c"]);
    stop(&mut b, &a);
    let port = Port::reserve();
    let state = tempfile::tempdir().expect("a directory");
    let program = embed(&port, &a, &state);
    block_on(program.keys().install(&key(NEW))).expect("installed");
    assert_would_lock_out(
        block_on(program.keys().use_key(&key(NEW))),
        "b",
        "offline, and no longer listed",
    );
    block_on(program.keys().skip_left().use_key(&key(NEW))).expect("used");

    c.kill();
    until("c has failed", || {
        program
            .members()
            .iter()
            .any(|member| member.status() == fyrd::MemberStatus::Failed)
    });
    assert_would_lock_out(block_on(program.keys().use_key(&key(OLD))), "c", "failed");
    assert_would_lock_out(block_on(program.keys().remove(&key(OLD))), "c", "failed");
    block_on(program.keys().force().remove(&key(OLD))).expect("removed");
}

#[test]
fn a_keyring_file_that_is_reset_before_a_restart_does_not_lock_its_host_out() {
    let mut a = with_known_hosts(&["a"]).remove(0).start();
    let deployed = a.read("ring");
    change_key(&a);

    a.write("ring", &deployed);
    a.signal("TERM");
    a.wait_for_exit();
    assert!(a.log().contains("was reset to the retired key"));
    a.restart();
    assert_eq!(a.info()["encryption"]["primary_key"], fingerprint(NEW));
}

#[test]
fn an_agent_that_has_encrypted_starts_without_a_key_only_after_it_has_returned_to_plaintext() {
    let encrypted = format!(r#"{{"encrypt_key": "{OLD}"}}"#);
    let builder = AgentBuilder::new(Kind::Fyrd, "a").with_file("a.json", &encrypted);
    let mut a = builder.args(["-config-file=a.json", "-snapshot=state"]).start();
    a.write("keyless.json", "{}");
    let validate = |agent: &Agent| {
        let config = format!("-config-file={}", agent.file("keyless.json").display());
        let snapshot = agent.file("state").display().to_string();
        Kind::Fyrd.run_with(&["validate", &config], &[], &[("FYRD_SNAPSHOT", &snapshot)])
    };
    until("validate fails", || {
        validate(&a).stdout.contains("its last run was encrypted")
    });

    a.kill();
    a.write("a.json", "{}");
    for _ in 0..2 {
        let refused = a.try_restart().expect_err("a refusal");
        assert!(
            format!("{refused:?}").contains("its last run was encrypted"),
            "{refused:?}"
        );
    }

    a.write("a.json", &encrypted);
    a.restart();
    let step_one = r#", "encrypt_verify_incoming": false, "encrypt_verify_outgoing": false}"#;
    a.write("a.json", &encrypted.replace('}', step_one));
    a.signal("HUP");
    until("validate passes", || validate(&a).code == Some(0));
    a.kill();
    a.write("a.json", "{}");
    a.restart();
}

/// Members go on gossiping a request for seconds after all have answered it.
#[test]
fn a_host_that_joins_just_after_key_changes_does_not_obey_them() {
    let builder = |name| builder(name).arg("-profile=wan");
    let a = builder("a").start();
    let b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    for (step, key) in [("install", NEW), ("use", NEW), ("use", OLD), ("remove", NEW)] {
        keys(&a, &[step, "-force", key]);
    }

    let new = builder("new").join(&a).start();
    until("the gossip has ended", || {
        [&a, &b, &new]
            .iter()
            .all(|agent| agent.info()["serf"]["query_queue"] == "0")
    });
    assert_eq!(new.log_count("-key query"), 0);
}
