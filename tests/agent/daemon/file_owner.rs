//! The owner of an agent's files if root runs it by hand in a service's directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use crate::support::tree::Tree;
use crate::support::{AgentBuilder, Kind, TIMEOUT, eventually};

const SERVICE_UID: u32 = 12345;

fn collect_owners(path: &Path, found: &mut Vec<(u32, String)>) {
    found.push((
        fs::symlink_metadata(path).unwrap().uid(),
        path.display().to_string(),
    ));
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect_owners(&entry.unwrap().path(), found);
        }
    }
}

#[test]
fn snapshot_and_log_belong_to_the_service_even_if_root_runs_the_agent() {
    let directory = tempfile::tempdir().unwrap();
    // Without root this fails, and all files belong to the test's user.
    let _ = chown(directory.path(), Some(SERVICE_UID), Some(SERVICE_UID));
    let owner = fs::metadata(directory.path()).unwrap().uid();
    let snapshot = directory.path().join("snapshot");
    let log = directory.path().join("log");

    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .arg(format!("-snapshot={}", snapshot.display()))
        .arg(format!("-log-file={}", log.display()))
        .start();
    agent.cli(&["event", "deploy"]).success();
    eventually("the event is stored", TIMEOUT, || {
        let info = agent.info();
        match info.get("snapshot").and_then(|group| group.get("event_time")) {
            Some(time) if time != "0" && time != "1" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    agent.kill();

    // The agent chowns its own files that root left there, but neither a stray file nor one that is linked elsewhere.
    let elsewhere = directory.path().join("elsewhere");
    let stray = snapshot.join("left by root");
    let link = snapshot.join("gen-000001/link");
    for file in [&elsewhere, &stray, &snapshot.join(".keyring-slots-1")] {
        fs::write(file, "").unwrap();
    }
    let author = fs::metadata(&elsewhere).unwrap().uid();
    fs::hard_link(&elsewhere, &link).unwrap();

    agent.restart();
    agent.kill();
    for file in [&link, &stray] {
        assert_eq!(fs::metadata(file).unwrap().uid(), author, "{file:?}");
        fs::remove_file(file).unwrap();
    }

    let mut found = Vec::new();
    collect_owners(&snapshot, &mut found);
    collect_owners(&log, &mut found);
    found.retain(|(uid, _)| *uid != owner);
    assert_eq!(found, []);
}

#[test]
fn a_refused_directory_of_another_user_keeps_roots_files() {
    let directory = tempfile::tempdir().unwrap();
    // Without root this fails, and all files belong to the test's user.
    let _ = chown(directory.path(), Some(SERVICE_UID), Some(SERVICE_UID));
    fs::create_dir(directory.path().join("bin")).unwrap();
    for name in ["bin/backup", "lock"] {
        fs::write(directory.path().join(name), "").unwrap();
    }
    let before = Tree::read(directory.path());

    let started = AgentBuilder::new(Kind::Fyrd, "a")
        .arg(format!("-snapshot={}", directory.path().display()))
        .try_start();

    let exit = started.expect_err("a refusal");
    assert!(exit.output.contains("because it contains 'bin'"), "{exit:?}");
    before.assert_unchanged();
}
