//! The way back to Serf: its text takes the place of Fyrd's snapshot.

use std::fs;

use crate::support::{Finished, Kind, Plan};

fn snapshot(words: &[&str]) -> Finished {
    Kind::Fyrd.run(&[&["snapshot"], words].concat())
}

#[test]
fn an_export_can_take_the_place_of_the_snapshot_and_be_imported_again() {
    let mut agent = Plan::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-snapshot=snap"])
        .start();
    agent.cli(&["event", "e1"]).success();
    let path = agent.file("snap");
    let snap = path.to_str().unwrap();
    let output = format!("-output={snap}");

    let in_use = snapshot(&["export", "-force", &output, snap]);
    assert!(in_use.code == Some(1) && path.is_dir(), "{in_use:?}");
    agent.signal("INT");
    assert_eq!(agent.ended(), Some(0));
    let exists = snapshot(&["export", &output, snap]);
    assert!(exists.code == Some(1) && path.is_dir(), "{exists:?}");

    let kept = format!("{snap}.fyrd-exported");
    let said = snapshot(&["export", "-force", &output, snap]).success();
    assert!(said.contains(&kept), "{said}");
    assert!(fs::read_to_string(&path).unwrap().contains("event-clock: 1\n"));
    assert!(snapshot(&["inspect", &kept]).success().contains("kind = fyrd"));

    agent.restart();
    assert!(path.is_dir() && agent.file("snap.serf-imported").is_file());
}

#[test]
fn an_export_replaces_no_folder_that_is_something_else() {
    let mut agent = Plan::new(Kind::Fyrd, "a")
        .args(["-profile=local", "-snapshot=snap"])
        .start();
    agent.kill();
    let folder = agent.file("photos");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("one"), "1").unwrap();
    let snap = agent.file("snap");
    let output = format!("-output={}", folder.display());
    let refused = snapshot(&["export", "-force", &output, snap.to_str().unwrap()]);
    assert_eq!(refused.code, Some(1), "{refused:?}");
    assert!(refused.stdout.contains("it is a directory"), "{refused:?}");
    assert_eq!(fs::read_to_string(folder.join("one")).unwrap(), "1");
}
