//! Hosts that were away, and come back to a cluster that has gone on.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use crate::support::{Agent, Kind, Plan, TIMEOUT, all_alive, all_see, eventually, http};

const OLD: &str = "HvY8ubRZMgafUOWvrOadwOckVa1wN3QWAo46FVKbVN8=";
const NEW: &str = "cGlJ1sKQp0hCMbZrSLwKxvGhEO1tF7DEgmYzqPaVYi0=";

/// Agents with keyring files, each a seed of the others.
fn cluster(folder: &tempfile::TempDir, names: &[&str]) -> Vec<Agent> {
    let mut agents: Vec<Agent> = Vec::new();
    for name in names {
        let file = keyring(folder, name);
        std::fs::write(&file, format!("[\"{OLD}\"]")).expect("a keyring");
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).expect("its mode");
        let mut plan = Plan::new(Kind::Fyrd, name)
            .arg(format!("-keyring-file={}", file.display()))
            .arg(format!("-snapshot={}", folder.path().join(name).display()))
            .arg("-rejoin")
            .arg(http::FLAG);
        if let Some(seed) = agents.first() {
            plan = plan.arg(format!("-retry-join={}", seed.address()));
        }
        agents.push(plan.start());
    }
    all_alive(&agents.iter().collect::<Vec<_>>());
    agents
}

fn keyring(folder: &tempfile::TempDir, name: &str) -> PathBuf {
    folder.path().join(format!("{name}.json"))
}

/// The rotation prints a warning and succeeds with the output that scripts know. The host that comes back
/// logs why it is alone, and the advice of the rotation brings it back.
#[test]
fn a_host_that_missed_a_key_rotation_is_named_and_logs_why_it_is_alone() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut agents = cluster(&folder, &["h1", "h2", "h3"]);
    let mut h3 = agents.pop().expect("h3");
    h3.signal("INT");
    h3.ended();
    let left = [("h1", "alive"), ("h2", "alive"), ("h3", "left")];
    all_see(&agents.iter().collect::<Vec<_>>(), &left);
    agents[0].cli(&["keys", "install", NEW]).success();
    let rotated = agents[0].cli(&["keys", "rotate", NEW]);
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
    h3.says("uses a different key");
    assert_eq!(h3.times_said("not joining it"), 0);
    h3.signal("INT");
    h3.ended();
    std::fs::copy(keyring(&folder, "h1"), keyring(&folder, "h3")).expect("a copy");
    h3.restart();
    agents.push(h3);
    all_alive(&agents.iter().collect::<Vec<_>>());
}

/// Serf says that all went well, and so does this; beside that it names those who are cut off by it.
#[test]
fn a_key_is_used_with_a_warning_about_missing_members() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut agents = cluster(&folder, &["h1", "h2", "h3"]);
    agents[2].kill();
    all_see(
        &[&agents[0]],
        &[("h1", "alive"), ("h2", "alive"), ("h3", "failed")],
    );
    agents[0].cli(&["keys", "-install", NEW]).success();
    let used = agents[0].cli(&["keys", "-use", NEW]);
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
    let folder = tempfile::tempdir().expect("a folder");
    let mut agents = cluster(&folder, &["h1", "h2", "h3"]);
    agents[0].cli(&["keys", "-install", NEW]).success();
    agents[2].kill();
    let failed = [("h1", "alive"), ("h2", "alive"), ("h3", "failed")];
    all_see(&[&agents[0], &agents[1]], &failed);
    agents[0].cli(&["keys", "-use", NEW]).success();
    eventually("the change is no longer passed on", TIMEOUT, || {
        let waiting = [0, 1].map(|index: usize| agents[index].info()["serf"]["query_queue"].clone());
        if waiting == ["0", "0"] {
            Ok(())
        } else {
            Err(format!("{waiting:?}"))
        }
    });
    agents[2].restart();
    all_alive(&agents.iter().collect::<Vec<_>>());
    for words in [["keys", "remove", OLD], ["keys", "-remove", OLD]] {
        let refused = agents[0].cli(&words);
        assert_eq!(refused.code, Some(1), "{refused:?}");
        assert!(
            refused
                .stdout
                .contains("is still the primary key on 1 of 3 members"),
            "{refused:?}"
        );
    }
    agents[0].cli(&["keys", "use", NEW]).success();
    agents[0].cli(&["keys", "remove", OLD]).success();
    let event = ["event", "-coalesce=false", "after"];
    agents[2].cli(&event).success();
    agents[0].says("Received event: user-event: after");
}

/// Until a lost member counts as failed, only some members make the change, which is an error as with Serf.
#[test]
fn a_change_that_only_some_members_make_is_an_error() {
    let folder = tempfile::tempdir().expect("a folder");
    let agents = cluster(&folder, &["h1", "h2", "h3"]);
    agents[0].cli(&["keys", "-install", NEW]).success();
    agents[2].signal("STOP");
    // Without -force, the member could be declared failed while the command lists the keys.
    let used = agents[0].cli(&["keys", "-force", "-use", NEW]);
    agents[2].signal("CONT");
    assert_eq!(used.code, Some(1), "{used:?}");
    assert!(
        used.stdout.contains("2/3 nodes reported success")
            && used.stderr.contains("These members did not answer: h3"),
        "{used:?}"
    );
}

#[test]
fn an_agent_that_is_its_own_seed_logs_it_once_and_continues() {
    let mut alone = Plan::new(Kind::Fyrd, "n1")
        .arg("-retry-join=127.0.0.1:{port}")
        .arg("-retry-interval=1s")
        .arg("-retry-max=2")
        .start();
    alone.says("The retry-join seeds resolve only to this node");
    let friend = Plan::new(Kind::Fyrd, "n2").join(&alone).start();
    all_alive(&[&alone, &friend]);
    std::thread::sleep(std::time::Duration::from_secs(4));
    alone.assert_running();
    assert_eq!(
        alone.times_said("The retry-join seeds resolve only to this node"),
        1
    );
    assert_eq!(
        alone.times_said("Join failed") + alone.times_said("error joining"),
        0
    );
    assert_eq!(alone.times_said("Joining cluster..."), 1);
}
