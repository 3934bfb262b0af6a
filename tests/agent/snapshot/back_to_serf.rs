//! Rolling back to Serf: an export in its text format replaces Fyrd's snapshot.

use std::fs;

use crate::support::{AgentBuilder, CommandOutput, Kind};

fn snapshot(args: &[&str]) -> CommandOutput {
    Kind::Fyrd.run(&[&["snapshot"], args].concat())
}

#[test]
fn an_export_can_take_the_place_of_the_snapshot_and_be_imported_again() {
    export_in_place("");
}

#[test]
fn an_export_in_place_accepts_a_trailing_slash() {
    export_in_place("/");
}

fn export_in_place(suffix: &str) {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-snapshot=snap"])
        .start();
    agent.cli(&["event", "e1"]).success();
    let path = agent.file("snap");
    let snap = &format!("{}{suffix}", path.display());
    let output = format!("-output={snap}");

    let in_use = snapshot(&["export", "-force", &output, snap]);
    assert!(in_use.code == Some(1) && path.is_dir(), "{in_use:?}");
    agent.signal("INT");
    assert_eq!(agent.wait_for_exit(), Some(0));
    let exists = snapshot(&["export", &output, snap]);
    assert!(exists.code == Some(1) && path.is_dir(), "{exists:?}");

    let kept = format!("{}.fyrd-exported", path.display());
    let printed = snapshot(&["export", "-force", &output, snap]).success();
    assert!(printed.contains(&kept), "{printed}");
    assert!(fs::read_to_string(&path).unwrap().contains("event-clock: 1\n"));
    assert!(snapshot(&["inspect", &kept]).success().contains("kind = fyrd"));

    agent.restart();
    assert!(path.is_dir() && agent.file("snap.serf-imported").is_file());
}

#[test]
fn an_export_never_replaces_an_unrelated_directory() {
    let mut agent = AgentBuilder::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-snapshot=snap"])
        .start();
    agent.kill();
    let directory = agent.file("photos");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("one"), "1").unwrap();
    let snap = agent.file("snap");
    let output = format!("-output={}", directory.display());

    let refused = snapshot(&["export", "-force", &output, snap.to_str().unwrap()]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stdout.contains("it is a directory"), "{refused:?}");
    assert_eq!(fs::read_to_string(directory.join("one")).unwrap(), "1");
}
