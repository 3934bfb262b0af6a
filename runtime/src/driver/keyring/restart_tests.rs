//! Whether the next start has the keys in use, and whether the store warns if it does not.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fyrd_keys::stored::StoredKeyring;
use fyrd_keys::{Key, Keyring, file};

use super::KeyStore;
use crate::members::report::KeysAtRestart;

fn key(number: u8) -> Key {
    Key::from_wire(&[number; 16]).unwrap()
}

/// A keyring whose first key is the primary.
fn ring(numbers: &[u8]) -> Keyring {
    Keyring::from_keys(numbers.iter().copied().map(key).collect()).unwrap()
}

/// The keyring before a manual replacement, and after each of its three steps.
fn replacement(old: u8, new: u8) -> [Keyring; 4] {
    let mut installed = ring(&[old]);
    installed.hold_by_hand(key(new)).unwrap();
    let mut used = installed.clone();
    used.use_held("").unwrap();
    [ring(&[old]), installed, used, ring(&[new])]
}

fn with_file(path: &Path, keys: Keyring) -> KeyStore {
    KeyStore::open(&mut Some(keys), Some(path.to_owned()), None).unwrap()
}

/// Starts with the configured key 1.
fn with_snapshot(directory: &Path) -> KeyStore {
    KeyStore::open(&mut Some(ring(&[1])), None, Some(directory)).unwrap()
}

/// The store waits only briefly for a busy disk, and then reports its last result.
async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn reports(store: &KeyStore, expected: KeysAtRestart) {
    until(&format!("the store reports {expected:?}"), async || {
        store.status().await.at_restart == expected
    })
    .await;
}

#[tokio::test]
async fn any_change_of_the_keyring_file_is_reported_except_the_order_of_its_other_keys() {
    for changed in [Some(&[2, 1, 3][..]), Some(&[1, 2]), Some(&[1, 2, 4]), None] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keyring");
        let store = with_file(&path, ring(&[1, 2, 3]));
        if let Some(keys) = changed {
            file::save(&path, &ring(keys)).unwrap();
        }
        reports(&store, KeysAtRestart::FileChanged).await;
        file::save(&path, &ring(&[1, 3, 2])).unwrap();
        reports(&store, KeysAtRestart::Kept).await;
    }
}

#[tokio::test]
async fn an_unwritable_keyring_file_stops_a_manual_change_but_no_step_of_an_exclusive_rotation() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("missing/keyring");
    let store = with_file(&path, ring(&[1]));
    for step in replacement(1, 2).windows(2) {
        let save = |is_manual| store.clone().save(step[0].clone(), step[1].clone(), is_manual);
        save(true).await.unwrap_err();
        save(false).await.unwrap();
        reports(&store, KeysAtRestart::Unsaved).await;
    }

    // The store asks before each attempt, so the first one fails and the second succeeds.
    let attempts = std::cell::Cell::new(0);
    let has_met = || {
        if attempts.replace(attempts.get() + 1) == 1 {
            fs::create_dir(path.parent().unwrap()).unwrap();
        }
        async { Some(true) }
    };
    tokio::select! {
        () = store.maintain(has_met) => unreachable!(),
        () = until("the write is retried", async || !store.is_unsaved()) => {}
    }
    assert!(file::load(&path).unwrap().keys().eq([&key(2)]));
    reports(&store, KeysAtRestart::Kept).await;
}

#[tokio::test]
async fn only_a_finished_manual_replacement_warns_that_the_configured_key_opens_the_stored_keyring() {
    let [before, installed, used, replaced] = replacement(1, 2);
    let [.., returning, returned] = replacement(2, 1);
    for (case, old, new, warns) in [
        ("finished", &used, &replaced, true),
        ("unfinished", &installed, &used, false),
        ("withdrawn", &used, &before, false),
        ("no key was held back", &ring(&[2, 1]), &replaced, false),
        ("the new key is the configured one", &returning, &returned, false),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let store = with_snapshot(directory.path());
        assert!(store.can_save());
        store.clone().save(old.clone(), new.clone(), true).await.unwrap();
        assert_eq!(store.status().await.danger.is_some(), warns, "{case}");
    }
}

#[tokio::test]
async fn a_reload_warns_if_the_configured_key_no_longer_opens_the_stored_keyring() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_snapshot(directory.path());
    store.clone().save(ring(&[1]), ring(&[2]), true).await.unwrap();
    store.follow_configuration(|| Some(key(3)));
    store.reload().await;
    reports(&store, KeysAtRestart::Reconfigured).await;
}

#[tokio::test]
async fn a_report_restores_a_stored_keyring_that_was_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_snapshot(directory.path());
    store.clone().save(ring(&[1]), ring(&[2]), true).await.unwrap();
    let files = StoredKeyring::in_directory(directory.path());
    files.delete().unwrap();
    store.status().await;
    until("the keyring is stored again", async || files.exists()).await;
}

/// A rotation stops at a member whose write has failed.
#[tokio::test]
async fn an_agent_without_storage_reports_no_failed_write() {
    let store = KeyStore::open(&mut Some(ring(&[1])), None, None).unwrap();
    store
        .clone()
        .save(ring(&[1]), ring(&[1, 2]), false)
        .await
        .unwrap();
    assert!(!store.is_unsaved());
}

/// `keys rotate` advises to finish a rotation with the newest key.
#[tokio::test]
async fn a_removed_key_is_not_reported_as_the_newest() {
    let store = KeyStore::open(&mut Some(ring(&[1, 2])), None, None).unwrap();
    store
        .clone()
        .save(ring(&[1, 2]), ring(&[1, 2, 3]), false)
        .await
        .unwrap();
    store
        .clone()
        .save(ring(&[1, 2, 3]), ring(&[1, 2]), false)
        .await
        .unwrap();
    assert_eq!(store.status().await.newest, None);
}

#[tokio::test]
async fn a_retry_does_not_bring_back_the_keyring_from_before_a_manual_change() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("missing");
    let store = with_snapshot(&snapshot);
    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    assert!(store.is_unsaved());
    fs::create_dir(&snapshot).unwrap();
    store.clone().save(ring(&[2]), ring(&[3]), true).await.unwrap();
    assert!(!store.is_unsaved());
    reports(&store, KeysAtRestart::Kept).await;

    let mut keys = Some(ring(&[1]));
    KeyStore::open(&mut keys, None, Some(&snapshot)).unwrap();
    assert!(keys.unwrap().keys().eq([&key(3)]));
}
