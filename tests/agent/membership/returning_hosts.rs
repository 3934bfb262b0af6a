//! Hosts that return after missing changes in their cluster.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use crate::support::{
    Agent, AgentBuilder, Kind, TIMEOUT, eventually, http, wait_all_alive, wait_for_statuses,
};

const OLD_KEY: &str = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=";
const NEW_KEY: &str = "cGlJ1sKQp0hCMbZrSLwKxvGhEO1tF7DEgmYzqPaVYi0=";

/// Agents with keyring files and snapshots. The first is the seed of the others.
fn cluster(directory: &tempfile::TempDir, names: &[&str]) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for name in names {
        let file = keyring(directory, name);
        std::fs::write(&file, format!("[\"{OLD_KEY}\"]")).expect("a keyring");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("its mode");
        let mut builder = AgentBuilder::new(Kind::Fyrd, name)
            .arg(format!("-keyring-file={}", file.display()))
            .arg(format!("-snapshot={}", directory.path().join(name).display()))
            .arg("-rejoin")
            .arg(http::FLAG);
        if let Some(seed) = agents.first() {
            builder = builder.arg(format!("-retry-join={}", seed.address()));
        }
        agents.push(builder.start());
    }
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    agents
}

fn keyring(directory: &tempfile::TempDir, name: &str) -> PathBuf {
    directory.path().join(format!("{name}.json"))
}

/// The rotation warns on stderr, and succeeds with its usual output. The returning host logs why it is alone, and
/// following the rotation's advice brings it back.
#[test]
fn a_host_that_missed_a_key_rotation_is_named_and_logs_why_it_is_alone() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut agents = cluster(&directory, &["h1", "h2", "h3"]);
    let mut h3 = agents.pop().expect("h3");
    h3.signal("INT");
    h3.wait_for_exit();
    let left = [("h1", "alive"), ("h2", "alive"), ("h3", "left")];
    wait_for_statuses(&agents.iter().collect::<Vec<_>>(), &left);

    agents[0].cli(&["keys", "install", NEW_KEY]).success();
    let rotated = agents[0].cli(&["keys", "rotate", "-timeout=5s", "-skip-left", NEW_KEY]);
    assert!(
        rotated
            .stderr
            .contains("h3 has left and will not receive the new key"),
        "{rotated:?}"
    );
    let stdout = rotated.success();
    let (wait, rest) = stdout.split_once("==> Rotating").expect("a rotation");
    assert!(wait.contains("waiting for h3 (left)"), "{stdout}");
    assert!(
        rest.contains("Successfully rotated! All 2 members") && !rest.contains("h3"),
        "{stdout}"
    );

    h3.restart();
    let reason = eventually("h3 says why it is alone", TIMEOUT, || {
        let answer = http::get(&h3, "/readyz");
        if answer.body.contains("uses a different key") {
            Ok(answer)
        } else {
            Err(format!("{answer:?}"))
        }
    });
    assert_eq!(reason.status, 503);
    let names = ["h1 uses a different key", "h2 uses a different key"];
    assert!(names.iter().any(|name| reason.body.contains(name)), "{reason:?}");
    h3.wait_for_log("uses a different key");
    assert_eq!(h3.log_count("not joining it"), 0);

    h3.signal("INT");
    h3.wait_for_exit();
    std::fs::copy(keyring(&directory, "h1"), keyring(&directory, "h3")).expect("a copy");
    h3.restart();
    agents.push(h3);
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
}

/// With `-force`, the command reports success like Serf, but it also names the members that may be locked out.
#[test]
fn keys_use_warns_about_failed_members() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut agents = cluster(&directory, &["h1", "h2", "h3"]);
    agents[2].kill();
    wait_for_statuses(
        &[&agents[0]],
        &[("h1", "alive"), ("h2", "alive"), ("h3", "failed")],
    );
    agents[0].cli(&["keys", "-install", NEW_KEY]).success();

    let used = agents[0].cli(&["keys", "-force", "-use", NEW_KEY]);
    assert!(
        used.stderr.contains("These members did not answer: h3 (failed)."),
        "{used:?}"
    );
    let expected = "==> Changing primary key on all members...\n==> Successfully changed primary key!\n";
    assert_eq!(used.success(), expected);
}

/// A member that was away while the others began to use a new key still encrypts with the old one.
#[test]
fn a_key_that_a_member_still_uses_is_not_removed() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut agents = cluster(&directory, &["h1", "h2", "h3"]);
    agents[0].cli(&["keys", "-install", NEW_KEY]).success();
    agents[2].kill();
    let failed = [("h1", "alive"), ("h2", "alive"), ("h3", "failed")];
    wait_for_statuses(&[&agents[0], &agents[1]], &failed);
    agents[0].cli(&["keys", "-force", "-use", NEW_KEY]).success();
    eventually("the change is no longer passed on", TIMEOUT, || {
        let waiting = [0, 1].map(|index: usize| agents[index].info()["serf"]["query_queue"].clone());
        if waiting == ["0", "0"] {
            Ok(())
        } else {
            Err(format!("{waiting:?}"))
        }
    });

    agents[2].restart();
    wait_all_alive(&agents.iter().collect::<Vec<_>>());
    for args in [["keys", "remove", OLD_KEY], ["keys", "-remove", OLD_KEY]] {
        let refused = agents[0].cli(&args);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(
            refused
                .stdout
                .contains("is still the primary key on 1 of 3 members"),
            "{refused:?}"
        );
    }

    agents[0].cli(&["keys", "use", NEW_KEY]).success();
    agents[0].cli(&["keys", "remove", OLD_KEY]).success();
    let event = ["event", "-coalesce=false", "after"];
    agents[2].cli(&event).success();
    agents[0].wait_for_log("Received event: user-event: after");
}

/// Until an unresponsive member is declared failed, its missing confirmation is an error, as with Serf.
#[test]
fn keys_use_fails_and_names_a_member_that_does_not_answer() {
    // Without -force, the member can be declared failed while the command lists the keys.
    for (force, error, warning) in [
        (
            "-force",
            "2/3 nodes reported success",
            "These members did not answer: h3",
        ),
        ("-force=false", "would be locked out", "h3"),
    ] {
        let directory = tempfile::tempdir().expect("a directory");
        let agents = cluster(&directory, &["h1", "h2", "h3"]);
        agents[0].cli(&["keys", "-install", NEW_KEY]).success();

        agents[2].signal("STOP");
        let used = agents[0].cli(&["keys", force, "-use", NEW_KEY]);
        agents[2].signal("CONT");

        assert_eq!(used.code, Some(1), "{used:?}");
        assert!(used.stdout.contains(error), "{used:?}");
        assert!(
            format!("{}{}", used.stdout, used.stderr).contains(warning),
            "{used:?}"
        );
    }
}

#[test]
fn an_agent_that_is_its_own_seed_logs_it_once_and_continues() {
    let mut alone = AgentBuilder::new(Kind::Fyrd, "n1")
        .arg("-retry-join=127.0.0.1:{port}")
        .arg("-retry-interval=1s")
        .arg("-retry-max=2")
        .start();
    alone.wait_for_log("The retry-join seeds resolve only to this node");
    let peer = AgentBuilder::new(Kind::Fyrd, "n2").join(&alone).start();
    wait_all_alive(&[&alone, &peer]);

    std::thread::sleep(std::time::Duration::from_secs(4));
    alone.assert_running();
    assert_eq!(
        alone.log_count("The retry-join seeds resolve only to this node"),
        1
    );
    assert_eq!(
        alone.log_count("Join failed") + alone.log_count("error joining"),
        0
    );
    assert_eq!(alone.log_count("Joining cluster..."), 1);
}
