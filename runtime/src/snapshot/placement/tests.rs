use fyrd_core::time::Time;
use fyrd_keys::stored::StorageKey;
use fyrd_keys::{Cipher, Key};

use super::*;
use crate::snapshot::batch::Batch;
use crate::snapshot::image::{Image, Owner};
use crate::snapshot::log::Log;

fn key(byte: u8) -> Key {
    Key::from_bytes(Cipher::Aes256Gcm, &[byte; 32]).unwrap()
}

fn ring(byte: u8) -> Keyring {
    Keyring::new(key(byte))
}

fn agent(state: &Path, node: &str, address: &str, label: &str) -> DefaultSnapshots {
    let binding = Binding {
        address: address.parse().unwrap(),
        label: label.to_owned(),
    };
    DefaultSnapshots::new(state, node, binding)
}

/// Writes what an agent leaves that has started with the first key, and has rotated to each of the others.
fn run(snapshots: &DefaultSnapshots, keys: &[u8]) -> PathBuf {
    let path = snapshots.create(&ring(keys[0])).unwrap();
    snapshots.binding.record(&path).unwrap();
    store_keys(&path, keys);
    let batch = Batch {
        key: Some(key_tag(Some(&key(keys[keys.len() - 1])))),
        ..Batch::default()
    };
    Log::create(&path, &Image::of(&Owner::default(), &batch, 1, Time::ZERO)).unwrap();
    path
}

fn store_keys(path: &Path, keys: &[u8]) {
    let mut storage = StorageKey::derive(&key(keys[0]));
    for next in &keys[1..] {
        let content = storage.encrypt(&ring(*next)).unwrap();
        StoredKeyring::in_directory(path).store(&content).unwrap();
    }
}

#[test]
fn the_first_an_intermediate_and_the_current_key_find_the_snapshot_but_no_other_key() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let path = run(&snapshots, &[1, 2, 3]);

    for configured in [1, 2, 3] {
        assert_eq!(snapshots.find(&ring(configured)).unwrap().as_ref(), Some(&path));
    }
    assert_eq!(snapshots.find(&ring(4)).unwrap(), None);
    assert_ne!(snapshots.create(&ring(4)).unwrap(), path);
}

#[test]
fn a_snapshot_belongs_to_a_name_a_port_and_a_label_but_not_to_an_address() {
    let state = tempfile::tempdir().unwrap();
    run(&agent(state.path(), "a.b", "10.0.0.1:7946", ""), &[1]);

    for (node, address, label, is_own, is_renamed) in [
        ("a.b", "10.0.0.2:7946", "", true, false),
        ("a.b", "10.0.0.1:7947", "", false, false),
        ("a.b", "10.0.0.1:7946", "test", false, false),
        ("a_b", "10.0.0.1:7946", "", false, true),
        ("c", "10.0.0.2:7946", "", false, false),
        ("c", "10.0.0.1:7946", "test", false, false),
    ] {
        let snapshots = agent(state.path(), node, address, label);
        let found = (
            snapshots.find(&ring(1)).unwrap().is_some(),
            snapshots.find_any().is_some(),
            snapshots.find_under_other_name(&ring(1)).unwrap().is_some(),
        );
        assert_eq!(found, (is_own, is_own, is_renamed), "{node} {address} {label}");
        assert_eq!(snapshots.find_under_other_name(&ring(2)).unwrap(), None);
    }
}

/// A key change in the new cluster would overwrite the only copy of the old cluster's key.
#[test]
fn a_retired_first_key_gets_a_new_directory_although_the_old_one_has_its_name() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let old = run(&snapshots, &[1, 2, 3]);
    store_keys(&old, &[2, 3]);

    assert_eq!(snapshots.find(&ring(1)).unwrap(), None);
    let new = run(&snapshots, &[1]);
    assert_ne!(new, old);
    assert_eq!(snapshots.find(&ring(1)).unwrap(), Some(new));
    assert_eq!(snapshots.find(&ring(2)).unwrap(), Some(old));
}

#[test]
fn a_snapshot_with_a_damaged_log_is_still_found() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let path = run(&snapshots, &[1]);
    fs::write(path.join(log::FILE_NAME), "damaged").unwrap();
    assert_eq!(snapshots.find(&ring(1)).unwrap(), Some(path));
}

#[test]
fn the_directory_of_a_failed_start_counts_for_nothing() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let path = snapshots.create(&ring(1)).unwrap();
    Log::create(
        &path,
        &Image::of(&Owner::default(), &Batch::default(), 1, Time::ZERO),
    )
    .unwrap();

    assert_eq!(snapshots.find_any(), None);
    assert_eq!(snapshots.find(&ring(1)).unwrap(), None);
    assert_eq!(snapshots.create(&ring(1)).unwrap(), path);
}

#[test]
fn a_snapshot_that_was_moved_aside_is_not_used() {
    for suffix in [
        ".old",
        "-old",
        "2",
        "-1",
        "-02",
        "-2027",
        "-2.bak",
        "-",
        "-original",
        ".fyrd-exported",
    ] {
        let state = tempfile::tempdir().unwrap();
        let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
        let path = run(&snapshots, &[1, 2]);
        fs::rename(&path, format!("{}{suffix}", path.display())).unwrap();

        assert_eq!(snapshots.find_any(), None, "{suffix}");
        for node in ["a", "b"] {
            let snapshots = agent(state.path(), node, "10.0.0.1:7946", "");
            assert_eq!(snapshots.find(&ring(1)).unwrap(), None, "{node} {suffix}");
            let renamed = snapshots.find_under_other_name(&ring(1)).unwrap();
            assert_eq!(renamed, None, "{node} {suffix}");
        }
    }
}

/// A date has the form of a fingerprint.
#[test]
fn a_backup_with_a_date_is_not_used() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let path = run(&snapshots, &[1]);
    fs::rename(&path, format!("{}-20270106", path.display())).unwrap();

    assert_eq!(snapshots.find(&ring(1)).unwrap(), None);
    assert_eq!(snapshots.find_under_other_name(&ring(1)).unwrap(), None);
}

/// Serf has run without that file, so it does not tell which events the host has handled.
#[test]
fn a_snapshot_that_was_exported_for_serf_is_not_used_or_overwritten() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let exported = run(&snapshots, &[1]);
    crate::snapshot::replace_with_text(&exported, "event-clock: 1\n").unwrap();

    assert_eq!(snapshots.find(&ring(1)).unwrap(), None);
    assert_eq!(snapshots.find_created_with(&ring(1)), None);
    assert_eq!(snapshots.find_under_other_name(&ring(1)).unwrap(), None);
    let new = run(&snapshots, &[1]);
    assert_ne!(new, exported);
    assert_eq!(snapshots.find(&ring(1)).unwrap(), Some(new));
}

/// Without the setting, Serf has run without that file too.
#[cfg(unix)]
#[test]
fn the_link_to_a_moved_snapshot_is_not_followed_after_an_export_for_serf() {
    let state = tempfile::tempdir().unwrap();
    let snapshots = agent(state.path(), "a", "10.0.0.1:7946", "");
    let link = run(&snapshots, &[1]);
    let moved = state.path().join("moved");
    fs::rename(&link, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &link).unwrap();
    crate::snapshot::replace_with_text(&moved, "event-clock: 1\n").unwrap();

    assert_eq!(snapshots.find(&ring(1)).unwrap(), None);
    assert_eq!(snapshots.find_broken_link(), None);
}

/// If the name changed, an upgraded agent would lose its snapshot and its key.
#[test]
fn the_name_of_a_directory_matches_released_versions() {
    let snapshots = agent(Path::new("state"), "../web 1.example", "10.0.0.1:7946", "prod");
    let expected = Path::new("state/fyrd/___web_1_example-e16b4c67-3d18caa8");
    assert_eq!(snapshots.first_path(&ring(1), is_missing), expected);
}
