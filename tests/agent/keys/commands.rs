//! `keys` does only what its command line says, and names the next step when it refuses.

use std::process::Command;

use crate::support::keys::fingerprint;
use crate::support::{
    Agent, AgentBuilder, KEY_16, KEY_24, KEY_32, Kind, run_in_parallel, until, wait_all_alive,
    wait_for_statuses,
};

fn builder(name: &str) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, name)
        .key(Some(KEY_32))
        .arg("-profile=local")
}

#[test]
fn a_contradictory_command_line_changes_no_key() {
    let agent = builder("a").start();
    let has_key = || agent.cli(&["keys", "-list"]).success().contains(KEY_16);
    let refused = agent.cli(&["keys", "-without=b", &format!("-install={KEY_16}")]);
    assert!(refused.code == Some(1) && !has_key(), "{refused:?}");
    let installed = agent.cli(&["keys", "install", "-print", KEY_16]);
    assert!(installed.stderr.contains("-print has no effect"), "{installed:?}");
    let refused = agent.cli(&["keys", "list", &format!("-remove={KEY_16}")]);
    assert!(refused.code == Some(1) && has_key(), "{refused:?}");
}

#[test]
fn keys_use_requires_another_install_if_a_new_member_lacks_the_key() {
    let mut a = builder("a").arg("-snapshot=snapshot").start();
    a.cli(&["keys", "install", KEY_16]).success();
    // A restart drops the broadcast, which would bring the key to the new host.
    a.kill();
    a.restart();
    let b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    let refused = a.cli(&["keys", "use", KEY_16]);
    assert!(refused.stderr.contains("repeat 'keys install'"), "{refused:?}");
    assert!(refused.stdout.ends_with("would be locked out\n"), "{refused:?}");
    a.cli(&["keys", "install", KEY_16]).success();
    a.cli(&["keys", "use", KEY_16]).success();
}

#[test]
fn an_install_names_the_members_that_have_left_while_they_can_still_return() {
    let a = builder("a").start();
    let mut b = builder("b").join(&a).start();
    wait_all_alive(&[&a, &b]);
    b.cli(&["leave"]).success();
    b.wait_for_exit();
    wait_for_statuses(&[&a], &[("a", "alive"), ("b", "left")]);

    for form in ["install", "-install"] {
        let installed = a.cli(&["keys", form, KEY_16]);
        assert!(installed.stderr.contains("b has left"), "{installed:?}");
        assert!(installed.success().ends_with("Successfully installed key!\n"));
    }

    b.restart();
    wait_all_alive(&[&a, &b]);
    assert_eq!(a.cli(&["keys", "install", KEY_16]).stderr, "");
    a.cli(&["keys", "use", KEY_16]).success();
}

#[test]
fn serfs_flags_do_not_lock_out_a_host_that_was_down_during_the_install() {
    let a = builder("a").start();
    let [b, mut c] = ["b", "c"].map(|name| builder(name).join(&a).start());
    wait_all_alive(&[&a, &b, &c]);
    c.kill();
    wait_for_statuses(&[&a, &b], &[("a", "alive"), ("b", "alive"), ("c", "failed")]);

    let installed = a.cli(&["keys", "-install", KEY_16]);
    assert!(installed.stderr.contains("c (failed)"), "{installed:?}");
    assert!(installed.success().ends_with("Successfully installed key!\n"));
    until("the install is no longer gossiped", || {
        [&a, &b]
            .iter()
            .all(|agent| agent.info()["serf"]["query_queue"] == "0")
    });
    c.restart();
    wait_all_alive(&[&a, &b, &c]);

    let refused = a.cli(&["keys", "-use", KEY_16]);
    let error = "\n\nError changing primary key: 1/3 nodes reported failure\n";
    assert!(
        refused.code == Some(1) && refused.stdout.ends_with(error),
        "{refused:?}"
    );
    for agent in [&a, &b, &c] {
        assert_eq!(agent.info()["encryption"]["primary_key"], fingerprint(KEY_32));
    }

    a.cli(&["keys", "-install", KEY_16]).success();
    a.cli(&["keys", "-use", KEY_16]).success();
    assert_eq!(c.info()["encryption"]["primary_key"], fingerprint(KEY_16));
}

/// The commands of docs/keys.md#rotate-on-a-schedule.
#[test]
fn a_scheduled_rotation_recovers_from_an_interruption_at_any_step() {
    let [old, new] = [KEY_32, KEY_16];
    let keyrings: [[&[&str]; 2]; 6] = [
        [&[old, new], &[old]],
        [&[old], &[old, new]],
        [&[old, new], &[new, old]],
        [&[new, old], &[new, old]],
        [&[new, old], &[new]],
        [&[new], &[new, old]],
    ];
    run_in_parallel(&keyrings, |[of_a, of_b]| {
        let builder = |name, keys: &[&str]| {
            AgentBuilder::new(Kind::Fyrd, name)
                .with_file("ring", &serde_json::json!(keys).to_string())
                .args(["-keyring-file=ring", "-profile=local"])
        };
        let a = builder("a", of_a).start();
        let b = builder("b", of_b).join(&a).start();
        wait_all_alive(&[&a, &b]);
        assert_eq!(a.cli(&["keys", "rotate"]).code, Some(1));

        a.cli(&["keys", "rotate", &a.info()["encryption"]["primary_key"]])
            .success();
        a.cli(&["keys", "rotate"]).success();
        let ring = a.read("ring");
        assert!(!ring.contains(old) && !ring.contains(new), "{ring}");
        assert_eq!(b.read("ring"), ring);
    });
}

#[test]
fn the_removal_of_a_key_that_no_member_has_says_so() {
    let agent = builder("a").arg("-snapshot=state").start();
    for form in ["remove", "-remove"] {
        let removed = agent.cli(&["keys", form, KEY_24]);
        assert!(removed.stderr.contains("no member had the key"), "{removed:?}");
        assert!(removed.success().ends_with("Successfully removed key!\n"));
        agent.cli(&["keys", "install", KEY_16]).success();
        assert_eq!(agent.cli(&["keys", form, KEY_16]).stderr, "");
    }
    agent.wait_for_log_count(&format!("Removed key {}", fingerprint(KEY_16)), 2);
    assert_eq!(agent.log_count("Removed key"), 2);
}

#[test]
fn an_offline_rotation_without_host_keys_says_what_to_do_instead() {
    let refused = builder("a")
        .arg("-snapshot=")
        .start()
        .cli(&["keys", "rotate", "-offline=1h"]);
    assert!(
        refused.code == Some(1) && refused.stdout.contains("Rotate without -offline"),
        "{refused:?}"
    );
}

/// Three agents, of which `c` is frozen. Probes are off, so it stays listed as alive.
fn with_a_silent_member() -> [Agent; 3] {
    let builder = |name| {
        AgentBuilder::new(Kind::Fyrd, name)
            .key(Some(KEY_32))
            .with_file("quiet.toml", "base = \"lan\"\nprobe_interval = \"0s\"\n")
            .arg("-profile=quiet.toml")
    };
    let a = builder("a").start();
    let [b, c] = ["b", "c"].map(|name| builder(name).join(&a).start());
    wait_all_alive(&[&a, &b, &c]);
    a.cli(&["keys", "install", KEY_16]).success();
    c.signal("STOP");
    [a, b, c]
}

#[test]
fn a_silent_member_is_named_on_stderr_and_piped_output_has_no_partial_list() {
    let [a, _b, _c] = with_a_silent_member();
    let install =
        "==> Installing key on all members...\n\nError installing key: 2/3 nodes reported success\n";
    let list = "==> Asking all members for installed keys...\n\nFailed to gather member keys: 2/3 nodes reported success\n";
    let cases: [(&[&str], &str); 7] = [
        (&["keys", "install", KEY_16], install),
        (&["keys", "-install", KEY_16], install),
        (&["keys", "list"], list),
        (&["keys", "-list"], list),
        (&["keys", "list", "-format=json"], "2/3 nodes reported success"),
        (&["keys", "use", KEY_16], "in doubt:  c  no answer"),
        (&["keys", "remove", KEY_16], "in doubt:  c  no answer"),
    ];

    run_in_parallel(&cases, |(line, stdout)| {
        let failed = a.cli(line);
        assert!(
            failed.code == Some(1) && failed.stdout.contains(stdout),
            "{failed:?}"
        );
        let (names, advice) = failed.stderr.split_once('\n').expect("two lines");
        assert_eq!(names, "These members did not answer: c.");
        assert!(advice.contains("'fyrd ping NAME' first"), "{failed:?}");
    });
}

#[test]
fn a_rotation_that_a_silent_member_stops_advises_a_ping() {
    let [a, _b, _c] = with_a_silent_member();

    let stopped = a.cli(&["keys", "rotate", "-timeout=1s"]);

    assert_eq!(stopped.code, Some(1), "{stopped:?}");
    assert!(stopped.stdout.contains("'fyrd ping NAME' first"), "{stopped:?}");
}

#[test]
fn a_terminal_shows_the_wait_for_a_silent_member_and_the_keys_of_the_others() {
    let [a, _b, _c] = with_a_silent_member();
    let cases = [
        (
            format!("install {KEY_16}"),
            "confirm the change",
            "did not answer: c.".to_owned(),
        ),
        (
            format!("use {KEY_16}"),
            "confirm the change",
            "c  no answer".to_owned(),
        ),
        ("list".to_owned(), "list their keys", fingerprint(KEY_32)),
        ("-list".to_owned(), "list their keys", format!("{KEY_32}  [2/3]")),
    ];

    run_in_parallel(&cases, |(arguments, wait, result)| {
        let program = Kind::Fyrd.program();
        let port = a.rpc_port();
        let line = format!("{program} keys -rpc-addr=127.0.0.1:{port} {arguments}");
        let output = Command::new("script").args(["-qec", &line, "/dev/null"]).output();
        let output = output.expect("util-linux's script");
        let shown = String::from_utf8_lossy(&output.stdout);

        assert_eq!(output.status.code(), Some(1), "{shown}");
        assert!(
            shown.contains(&format!("Waiting for all members to {wait}")),
            "{shown}"
        );
        assert!(shown.contains(result), "{shown}");
        assert_eq!(shown.contains(KEY_32), arguments == "-list", "{shown}");
    });
}

#[test]
fn a_rotation_that_all_hosts_start_at_once_can_be_repeated_on_one() {
    let a = builder("a").start();
    let [b, c] = ["b", "c"].map(|name| builder(name).join(&a).start());
    wait_all_alive(&[&a, &b, &c]);

    run_in_parallel(&[&a, &b, &c], |agent| {
        let output = agent.cli(&["keys", "rotate", KEY_16]).stdout;
        let has_advice = output.contains("both may have stopped") && output.contains("on one host only");
        assert_eq!(output.contains("is in progress"), has_advice, "{output}");
    });

    b.cli(&["keys", "rotate", KEY_16]).success();
    let listed = c.cli(&["keys", "-list"]).success();
    assert!(
        listed.contains(&format!("{KEY_16}  [3/3]")) && !listed.contains(KEY_32),
        "{listed}"
    );
}

#[test]
fn configuring_the_new_key_after_use_keeps_the_host_in_the_cluster() {
    let help = Kind::Fyrd.run(&["keys", "-help"]);
    let help = Vec::from_iter((help.stdout + &help.stderr).split_whitespace()).join(" ");
    assert!(
        help.contains("(-encrypt or encrypt_key) only after 'use'"),
        "{help}"
    );

    let a = builder("a").start();
    let mut b = builder("b").arg("-snapshot=snapshot").join(&a).start();
    wait_all_alive(&[&a, &b]);
    a.cli(&["keys", "install", KEY_16]).success();
    a.cli(&["keys", "use", KEY_16]).success();

    b.kill();
    b.set_args(vec![
        format!("-encrypt={KEY_16}"),
        "-snapshot=snapshot".to_owned(),
    ]);
    b.restart();
    wait_all_alive(&[&a, &b]);
}

#[test]
#[ignore = "tools"]
fn the_use_flag_does_not_crash_serf_members_that_have_many_keys() {
    for count in [16, 17, 24] {
        let keys: Vec<String> = (0..count).map(|number| format!("{number:042}A=")).collect();
        let builder = |kind, name| {
            let ring = serde_json::to_string(&keys).expect("JSON");
            AgentBuilder::new(kind, name)
                .with_file("ring", &ring)
                .arg("-keyring-file=ring")
        };
        let fyrd = builder(Kind::Fyrd, "fyrd").start();
        let mut serf = builder(Kind::Serf, "serf").join(&fyrd).start();
        crate::support::wait_all_alive(&[&fyrd, &serf]);

        let used = fyrd.cli(&["keys", &format!("-use={}", keys[1])]);
        assert_eq!(used.stderr.contains("can crash Serf"), count > 16, "{used:?}");
        used.success();
        fyrd.cli(&["keys", &format!("-remove={}", keys[0]), "-force"])
            .success();
        serf.assert_running();
    }
}
