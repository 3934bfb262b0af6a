//! Tests of the scan and of moves, with real directories.

use std::assert_matches;
use std::fs;
use std::path::Path;

use fyrd_core::time::Time;
use fyrd_keys::stored::{StorageKey, StoredKeyring};
use fyrd_keys::{Cipher, Key};
use tempfile::TempDir;

use super::card::Card;
use super::*;
use crate::snapshot::format::batch::Batch;
use crate::snapshot::format::codec::key_tag;
use crate::snapshot::format::image::{Image, SnapshotNode};
use crate::snapshot::format::log::{self, Log};
use crate::snapshot::names::{BYPASSED_FILE, CARD_FILE};
use crate::snapshot::{OpenError, PendingSnapshot, SnapshotConfig, directory, resolved};

fn key(byte: u8) -> Key {
    Key::from_bytes(Cipher::Aes256Gcm, &[byte; 32]).unwrap()
}

fn start(node: &str, configured: u8) -> Start {
    Start {
        agent: AgentIdentity::new(node, "127.0.0.1:7946".parse().unwrap(), ""),
        keys: ConfiguredKeys::Key(key(configured)),
        setting: Setting::Default,
        ignores_locks: false,
    }
}

struct State(TempDir);

impl State {
    fn new() -> State {
        State(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        resolved(&self.0.path().join(name))
    }

    /// Writes what Fyrd 0.2.0 leaves of `a`, which has started with the first key, and has rotated to each of the others.
    fn run_old(&self, keys: &[u8]) -> PathBuf {
        let path = create(&self.path(""), &start("a", 0).agent, key(keys[0]).fingerprint()).unwrap();
        fs::write(path.join(CARD_FILE), r#"{"address":"127.0.0.1:7946","label":""}"#).unwrap();
        fs::write(path.join("lock"), "").unwrap();
        store_keys(&path, keys);
        write_log(&path, keys.last().copied());
        path
    }

    /// Like [`State::run_old`], for this version.
    fn run(&self, keys: &[u8]) -> PathBuf {
        let path = self.run_old(keys);
        for primary in keys {
            let keeper = CardKeeper::new(&path, start("a", 0).agent);
            keeper.record(key(*primary).fingerprint()).unwrap();
        }
        path
    }

    fn choose(&self, start: &Start) -> Result<Option<Candidate>, Refusal> {
        let found = scan(start, Some(&self.path("")), &[]);
        choose(start, &found).map(|choice| choice.own.cloned())
    }

    fn find(&self, node: &str, configured: u8) -> Option<PathBuf> {
        self.choose(&start(node, configured)).unwrap().map(|own| own.path)
    }

    /// Moves the snapshot of `a` with the key 1.
    fn relocate(&self, name: &str) -> Result<PathBuf, OpenError> {
        let own = self.choose(&start("a", 1)).unwrap().unwrap();
        relocate(&own, &start("a", 1), &self.path(name)).map(|()| self.path(name))
    }
}

fn store_keys(path: &Path, keys: &[u8]) {
    let mut storage = StorageKey::derive(&key(keys[0]));
    for next in &keys[1..] {
        let content = storage.encrypt(&Keyring::new(key(*next))).unwrap();
        StoredKeyring::in_directory(path).store(&content).unwrap();
    }
}

fn write_log(path: &Path, primary: Option<u8>) {
    let batch = Batch {
        key: primary.map(|primary| key_tag(Some(&key(primary)))),
        ..Batch::default()
    };
    let owner = SnapshotNode {
        node: "a".to_owned(),
        identity: 7,
    };
    Log::create(path, &Image::of(&owner, &batch, 1, Time::ZERO)).unwrap();
}

#[test]
fn the_first_an_intermediate_and_the_current_key_find_the_snapshot_under_any_name() {
    for run in [State::run, State::run_old] {
        let state = State::new();
        let path = run(&state, &[1, 2, 3]);
        for node in ["a", "b"] {
            for configured in [1, 2, 3] {
                assert_eq!(state.find(node, configured).as_ref(), Some(&path));
            }
            assert_eq!(state.find(node, 4), None);
        }
    }
}

/// Stores these keyrings in turn under the key 1, without a change of the card.
fn store_rings(path: &Path, rings: &[&[u8]]) {
    let mut storage = StorageKey::derive(&key(1));
    for keys in rings {
        let ring = Keyring::from_keys(keys.iter().copied().map(key).collect()).unwrap();
        let content = storage.encrypt(&ring).unwrap();
        StoredKeyring::in_directory(path).store(&content).unwrap();
    }
}

#[test]
fn an_installed_key_finds_the_agents_own_snapshot_until_it_is_removed() {
    let state = State::new();
    let path = state.run(&[1]);
    store_rings(&path, &[&[1, 2]]);
    assert_eq!(state.find("a", 2).as_ref(), Some(&path));
    assert_eq!(state.find("a", 1).as_ref(), Some(&path));
    assert_eq!(state.find("b", 2), None);

    store_rings(&path, &[&[1, 2], &[1]]);
    assert_eq!(state.find("a", 2), None);
}

#[test]
fn a_new_member_inherits_a_switch_that_the_card_lacks() {
    let state = State::new();
    let path = state.run(&[1]);
    store_rings(&path, &[&[1, 2], &[2, 1]]);

    let mut new = start("b", 1);
    new.agent.address.set_port(1);
    let found = scan(&new, Some(&state.path("")), &[]);
    assert_eq!(choose(&new, &found).unwrap().keys_from.unwrap().path, path);
}

#[test]
fn a_rotation_by_the_last_release_counts_although_the_card_lacks_it() {
    let state = State::new();
    let path = state.run(&[1]);
    store_keys(&path, &[1, 2]);
    assert_eq!(state.find("a", 2), Some(path));
}

#[test]
fn the_log_of_the_last_release_shows_the_key_of_a_keyring_file() {
    let state = State::new();
    let path = state.run_old(&[1]);
    write_log(&path, Some(2));

    let with_file = Start {
        keys: ConfiguredKeys::File(Keyring::new(key(2))),
        ..start("a", 2)
    };
    assert_eq!(state.choose(&with_file).unwrap().unwrap().path, path);
    assert_eq!(state.find("a", 2), Some(path));
}

#[test]
fn a_key_that_no_longer_opens_the_snapshot_is_refused() {
    for (run, replaced) in [
        (State::run as fn(&State, &[u8]) -> PathBuf, &[1, 2][..]),
        (State::run_old, &[1]),
    ] {
        let state = State::new();
        let path = run(&state, &[1, 2, 3, 4]);
        store_keys(&path, &[3, 4]);
        for configured in replaced {
            let refusal = state.choose(&start("a", *configured)).unwrap_err();
            assert_eq!(refusal, Refusal::ReplacedKey(path.clone()));
        }
    }
}

#[test]
fn a_snapshot_with_a_damaged_log_or_card_is_still_found() {
    for damaged in [&[log::FILE_NAME][..], &[CARD_FILE], &[log::FILE_NAME, CARD_FILE]] {
        let state = State::new();
        let path = state.run(&[1, 2]);
        for name in damaged {
            fs::write(path.join(name), "damaged").unwrap();
        }
        assert_eq!(state.find("a", 2), Some(path), "{damaged:?}");
    }
}

#[test]
fn the_directory_of_a_failed_start_counts_for_nothing() {
    let state = State::new();
    let path = state.run_old(&[1]);
    write_log(&path, None);

    let without_key = Start {
        keys: ConfiguredKeys::None,
        ..start("a", 1)
    };
    assert!(state.choose(&without_key).unwrap().is_none());
    assert_eq!(state.find("a", 1), None);
    assert_eq!(state.run(&[1]), path);
}

#[test]
fn a_backup_is_not_used() {
    let suffixes = [
        ".old",
        "-old",
        "2",
        "-1",
        "-02",
        "-2027",
        "-2.bak",
        "-",
        ".fyrd-exported",
        "-20270106",
    ];
    for suffix in suffixes {
        let state = State::new();
        let path = state.run(&[1, 2]);
        fs::rename(&path, format!("{}{suffix}", path.display())).unwrap();
        assert_eq!((state.find("a", 1), state.find("b", 1)), (None, None), "{suffix}");
    }
}

/// Serf has run without that file, so it does not tell which events the host has handled.
#[test]
fn a_snapshot_that_was_exported_for_serf_is_not_used_or_overwritten() {
    for is_moved in [false, true] {
        let state = State::new();
        let first = state.run(&[1]);
        let exported = if is_moved {
            state.relocate("moved").unwrap()
        } else {
            first.clone()
        };
        crate::snapshot::replace_with_text(&exported, "event-clock: 1\n").unwrap();

        assert_eq!(state.find("a", 1), None);
        let new = state.run(&[1]);
        assert_ne!(new, first);
        assert_eq!(state.find("a", 1), Some(new));
    }
}

/// If the name changed, an upgraded agent would lose its snapshot and its key.
#[test]
fn the_name_of_a_directory_matches_released_versions() {
    let agent = AgentIdentity::new("../web 1.example", "10.0.0.1:7946".parse().unwrap(), "prod");
    let expected = Path::new("state/fyrd/___web_1_example-e16b4c67-3d18caa8");
    assert_eq!(
        creation::free_path(Path::new("state"), &agent, key(1).fingerprint()),
        expected
    );
}

#[test]
fn a_move_takes_all_files_along_and_leaves_only_the_card_and_the_lock() {
    let state = State::new();
    let default = state.run(&[1, 2]);
    let files = [
        ".former-0123456789abcdef/essence-1",
        ".host-key-78b465da",
        ".known-hosts",
        "drain",
    ];
    for name in files {
        fs::create_dir_all(default.join(name).parent().unwrap()).unwrap();
        fs::write(default.join(name), name).unwrap();
    }

    let moved = state.relocate("moved").unwrap();
    for name in files {
        assert_eq!(fs::read_to_string(moved.join(name)).unwrap(), name);
    }
    assert_eq!(fs::read_dir(&default).unwrap().count(), 2);
    assert_eq!(state.find("a", 2), Some(moved));

    let opened = PendingSnapshot::prepare(Some(SnapshotConfig::new(&default, "a")));
    assert_matches!(opened, Err(OpenError::Moved { .. }));
}

#[test]
fn a_snapshot_can_be_moved_again_and_back() {
    let state = State::new();
    let default = state.run(&[1, 2]);
    let first = state.relocate("first").unwrap();
    let second = state.relocate("second").unwrap();
    fs::remove_dir_all(first).unwrap();
    assert_eq!(state.find("a", 1), Some(second));

    state.relocate(default.to_str().unwrap()).unwrap();
    assert_eq!(state.find("a", 1).as_ref(), Some(&default));
    assert!(!card::is_bypassed(&default));
}

#[test]
fn a_start_that_has_lost_the_race_for_a_move_deletes_nothing() {
    let state = State::new();
    state.run(&[1, 2]);
    let seen_before = state.choose(&start("a", 1)).unwrap().unwrap();
    let moved = state.relocate("moved").unwrap();

    relocate(&seen_before, &start("a", 1), &moved).unwrap();
    let elsewhere = relocate(&seen_before, &start("a", 1), &state.path("other"));
    assert_matches!(elsewhere, Err(OpenError::Moved { .. }));
    assert_eq!(state.find("a", 2), Some(moved));
}

#[test]
fn a_move_that_fails_leaves_the_snapshot_in_use() {
    let state = State::new();
    let default = state.run(&[1, 2]);
    assert!(state.relocate("no/parent").is_err());

    let lock = directory::lock_to_read(&default).unwrap();
    assert_matches!(state.relocate("moved"), Err(OpenError::InUse { .. }));
    drop(lock);

    let own = state.choose(&start("a", 1)).unwrap().unwrap();
    assert_eq!((own.path, own.unfinished_move), (default.clone(), None));
    assert!(!card::is_bypassed(&default));
}

#[test]
fn an_interrupted_move_does_not_give_way_to_another_snapshot_at_its_target() {
    let state = State::new();
    let default = state.run(&[1, 2]);
    let target = state.path("moved");
    let mut card = Card::read(&default).unwrap();
    card.moving_to = Some(target.clone());
    card.write(&default).unwrap();
    fs::create_dir(&target).unwrap();
    Log::create(
        &target,
        &Image::of(&SnapshotNode::default(), &Batch::default(), 9, Time::ZERO),
    )
    .unwrap();

    finish_move(&default, &target).unwrap();
    assert_eq!(state.find("a", 2), Some(default));
}

#[test]
fn a_snapshot_that_is_out_of_date_stays_so_after_a_move() {
    for by_old_release in [false, true] {
        let state = State::new();
        let default = state.run(&[1]);
        if by_old_release {
            fs::write(default.join(BYPASSED_FILE), "").unwrap();
        } else {
            leave_note(&default, &start("a", 1).agent, Note::None).unwrap();
        }
        assert!(card::is_bypassed(&state.relocate("moved").unwrap()));
    }
}

#[cfg(unix)]
#[test]
fn the_link_of_the_last_release_leads_to_its_moved_snapshot() {
    let state = State::new();
    let link = state.run_old(&[1, 2]);
    let moved = state.path("moved");
    fs::rename(&link, &moved).unwrap();
    std::os::unix::fs::symlink(&moved, &link).unwrap();
    assert_eq!(state.find("a", 2).as_ref(), Some(&moved));

    let again = state.relocate("again").unwrap();
    assert_eq!(state.find("a", 2), Some(again));

    fs::remove_dir_all(&moved).unwrap();
    let refusal = state.choose(&start("a", 2)).unwrap_err();
    assert_eq!(
        refusal,
        Refusal::Missing {
            entry: link,
            path: moved
        }
    );
}
