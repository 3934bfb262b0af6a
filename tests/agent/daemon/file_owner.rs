//! The owner of an agent's files if root runs it by hand in a service's directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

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

    // The agent chowns files that root left there, but a hard link must not give the service a file from elsewhere.
    let elsewhere = directory.path().join("elsewhere");
    fs::write(snapshot.join("left by root"), "").unwrap();
    fs::write(&elsewhere, "").unwrap();
    let author = fs::metadata(&elsewhere).unwrap().uid();
    fs::hard_link(&elsewhere, snapshot.join("link")).unwrap();

    agent.restart();
    agent.kill();
    assert_eq!(fs::metadata(&elsewhere).unwrap().uid(), author);
    fs::remove_file(snapshot.join("link")).unwrap();

    let mut found = Vec::new();
    collect_owners(&snapshot, &mut found);
    collect_owners(&log, &mut found);
    found.retain(|(uid, _)| *uid != owner);
    assert_eq!(found, []);
}
