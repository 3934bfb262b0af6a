//! A snapshot's directory that other programs use: the agent changes only its own files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use crate::support::tree::{Tree, mode};
use crate::support::{AgentBuilder, Kind, wait_all_alive};

fn builder(snapshot: &Path) -> AgentBuilder {
    AgentBuilder::new(Kind::Fyrd, "a").arg(format!("-snapshot={}", snapshot.display()))
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Creates files that all users can read, with their directories.
fn create_files(directory: &Path, names: &[&str]) {
    for name in names {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "precious").unwrap();
        set_mode(path.parent().unwrap(), 0o755);
        set_mode(&path, 0o644);
    }
    set_mode(directory, 0o755);
}

#[track_caller]
fn assert_refused_and_untouched(directory: &Path) {
    let before = Tree::read(directory);
    let exit = builder(directory).try_start().expect_err("a refusal");
    assert!(
        exit.output.contains("this directory is not a snapshot"),
        "{exit:?}"
    );
    before.assert_unchanged();
}

#[test]
fn a_directory_with_generated_code_is_refused_and_untouched() {
    let directory = tempfile::tempdir().unwrap();
    create_files(directory.path(), &["gen-go/api.go", "gen-py/api.py"]);
    assert_refused_and_untouched(directory.path());
}

#[test]
fn a_deploy_tree_is_refused_and_untouched() {
    let directory = tempfile::tempdir().unwrap();
    create_files(directory.path(), &["releases/1/index.html"]);
    symlink("releases/1", directory.path().join("current")).unwrap();
    assert_refused_and_untouched(directory.path());
}

#[test]
fn the_directory_becomes_private_only_without_foreign_entries_and_the_sticky_bit() {
    for (files, before, after) in [
        (&[][..], 0o755, 0o700),
        (&["lost+found/#12"], 0o755, 0o700),
        (&[".bashrc"], 0o755, 0o755),
        (&[], 0o1777, 0o1777),
    ] {
        let directory = tempfile::tempdir().unwrap();
        create_files(directory.path(), files);
        set_mode(directory.path(), before);

        builder(directory.path()).start();

        assert_eq!(mode(directory.path()), after, "{files:?} in {before:o}");
        for file in files {
            assert_eq!(mode(&directory.path().join(file)), 0o644, "{file}");
        }
    }
}

#[test]
fn a_snapshot_that_shares_its_directory_keeps_working_with_its_own_files_private() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let peer = AgentBuilder::new(Kind::Fyrd, "b").start();
    let mut agent = builder(directory.path()).arg("-rejoin").start();
    agent.cli(&["join", &peer.address()]).success();
    agent.cli(&["leave"]).success();
    agent.wait_for_exit();

    let foreign = [
        "gen-go/api.go",
        "gen-000001.bak/db",
        "unreadable-1/mail",
        "unreadable-2/mail",
        "unreadable-3/mail",
        "unreadable-10/mail",
        ".essence-1-backup",
        "notes",
    ];
    create_files(directory.path(), &foreign);
    let before = foreign.map(|name| Tree::read(&path(name.split('/').next().unwrap())));
    set_mode(&path("essence-1"), 0o644);
    set_mode(&path("lock"), 0o644);
    fs::remove_file(path("owner")).unwrap();
    symlink("notes", path("owner")).unwrap();
    // A store that is set aside makes the agent remove the oldest of its kind.
    fs::write(path("gen-000001/db"), "x").unwrap();

    agent.restart();
    wait_all_alive(&[&agent, &peer]);
    agent.wait_for_log("and has been moved to");

    before.iter().for_each(Tree::assert_unchanged);
    assert_eq!(mode(directory.path()), 0o755);
    for name in ["lock", "owner", "essence-1", "gen-000001", "gen-000001/db"] {
        assert_eq!(mode(&path(name)) & 0o077, 0, "{name}");
    }
}
