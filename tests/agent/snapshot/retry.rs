//! The snapshot resumes within seconds after a disk failure of any length (docs/snapshot.md#disk-problems).

use std::fs;
use std::time::Duration;

use crate::support::{AgentBuilder, Kind, eventually};

/// Long enough for a doubling pause to exceed [`RESUME_TIMEOUT`].
const OUTAGE: Duration = Duration::from_secs(33);

const RESUME_TIMEOUT: Duration = Duration::from_secs(15);

#[test]
fn recording_resumes_soon_after_a_long_failure_which_is_logged_once() {
    let agent = AgentBuilder::new(Kind::Fyrd, "a")
        .with_file("disk/empty", "")
        .arg("-snapshot=disk/state")
        .start();
    fs::rename(agent.file("disk"), agent.file("away")).expect("a directory");
    agent.write("disk", "");
    agent.cli(&["event", "deploy"]).success();
    agent.wait_for_log("cannot be written");
    std::thread::sleep(OUTAGE);

    fs::remove_file(agent.file("disk")).expect("a file");
    fs::rename(agent.file("away"), agent.file("disk")).expect("a directory");
    eventually("the snapshot records again", RESUME_TIMEOUT, || {
        let state = agent.info()["snapshot"]["state"].clone();
        (state == "recording").then_some(()).ok_or(state)
    });
    assert_eq!(agent.log_count("cannot be written"), 1);
    assert_eq!(agent.info()["snapshot"]["failures"], "1");
}
