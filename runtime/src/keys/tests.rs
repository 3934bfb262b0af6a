//! Tests of the key store with failing and slow disks.

use std::path::Path;

use fyrd_keys::stored::StoredKeyring;
use fyrd_keys::{Cipher, file};

use super::keyring_file::save_file;
use super::*;
use crate::logged::LogCounter;
use crate::members::report::KeysAtRestart;

fn ring(keys: &[u8]) -> Keyring {
    let key = |byte: &u8| Key::from_bytes(Cipher::Aes256Gcm, &[*byte; 32]).unwrap();
    Keyring::from_keys(keys.iter().map(key).collect()).unwrap()
}

/// Opens the store of an agent without default snapshots.
pub(super) fn open_store(
    ring: &mut Option<Keyring>,
    file: Option<PathBuf>,
    snapshot: Option<&Path>,
) -> Result<KeyStore, Problem> {
    KeyStore::open(ring, file, snapshot, Default::default())
}

/// Opens a store with this configured key. Returns the store, and the keys that the agent would use.
fn start(configured: u8, snapshot: Option<&Path>) -> (KeyStore, Vec<Fingerprint>) {
    let mut keys = Some(ring(&[configured]));
    let store = open_store(&mut keys, None, snapshot).unwrap();
    (store, fingerprints(&keys.unwrap()))
}

/// Saves a keyring with these keys, and returns whether a restart would keep it.
async fn change(store: &KeyStore, keys: &[u8]) -> KeysAtRestart {
    store.clone().save(ring(&[0]), ring(keys), false).await.unwrap();
    // On a busy machine, the write may outlast the wait in `save`.
    store
        .run_blocking(|shared| shared.storage.repair())
        .await
        .unwrap();
    store.status().await.at_restart
}

#[test]
fn a_failed_save_of_the_keyring_file_names_the_path() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keyring.json");
    save_file(&path, &ring(&[1]), &ring(&[1, 2])).unwrap();
    assert!(file::load(&path).unwrap().keys().eq(ring(&[1, 2]).keys()));

    let nowhere = dir.path().join("none/keyring.json");
    let error = save_file(&nowhere, &ring(&[1]), &ring(&[1, 2])).unwrap_err();
    assert!(error.to_string().contains("none"), "{error}");
    assert!(
        !error.to_string().contains("holds the changed keyring"),
        "{error}"
    );
}

#[test]
fn file_checks_for_status_requests_are_rate_limited() {
    let mut state = State::default();
    let start = Instant::now();
    let allowed = (0..3000).filter(|ms| state.allow_file_check(start + Duration::from_millis(*ms)));
    assert_eq!(allowed.count(), 3 * FILE_CHECKS_PER_SECOND as usize);
}

#[tokio::test]
async fn without_a_snapshot_only_the_configured_key_survives_a_restart() {
    let (store, _) = start(1, None);
    assert_eq!(change(&store, &[1, 2]).await, KeysAtRestart::Kept);
    assert_eq!(change(&store, &[2, 1]).await, KeysAtRestart::NoStorage);
    assert_eq!(change(&store, &[1]).await, KeysAtRestart::Kept);
}

#[tokio::test]
async fn the_newest_key_is_reported_until_it_is_the_only_one() {
    let (store, _) = start(1, None);
    let new = fingerprints(&ring(&[2])).pop();
    for (keys, newest) in [(&[1, 2][..], new), (&[2, 1], new), (&[2], None)] {
        change(&store, keys).await;
        assert_eq!(store.status().await.newest_key, newest);
    }
}

#[tokio::test]
async fn a_hanging_disk_is_reported_but_does_not_block_a_key_change() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = start(1, Some(dir.path()));
    let hanging = store.0.disk_lock.lock().await;

    assert!(time_to_save(&store).await >= STORE_TIMEOUT);
    // Later changes wait only briefly. On a busy machine, one of them may be slow all the same.
    let is_quick = async || time_to_save(&store).await < STORE_TIMEOUT;
    assert!(is_quick().await || is_quick().await || is_quick().await);
    assert_eq!(store.status().await.at_restart, KeysAtRestart::Unsaved);

    drop(hanging);
    store
        .run_blocking(|shared| shared.storage.repair())
        .await
        .unwrap();
    assert_eq!(store.status().await.at_restart, KeysAtRestart::Kept);
    assert_eq!(start(1, Some(dir.path())).1, fingerprints(&ring(&[2])));
}

#[tokio::test]
async fn a_report_waits_for_a_slow_write_but_not_for_a_hanging_one() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = start(1, Some(dir.path()));
    let slow = store.0.disk_lock.lock().await;
    time_to_save(&store).await;
    let status = store.status_after_write(Duration::from_millis(10)).await;
    assert_eq!(status.at_restart, KeysAtRestart::Unsaved);

    let end_write = async {
        tokio::time::sleep(2 * FILE_CHECK_TIMEOUT).await;
        store.0.storage.repair();
        drop(slow);
    };
    let (status, ()) = tokio::join!(store.status_after_write(Duration::from_secs(60)), end_write);
    assert_eq!(status.at_restart, KeysAtRestart::Kept);
}

#[tokio::test]
async fn a_key_change_overwrites_a_keyring_stored_under_another_key() {
    let dir = tempfile::tempdir().unwrap();
    change(&start(1, Some(dir.path())).0, &[2]).await;
    let (store, keys) = start(3, Some(dir.path()));
    assert_eq!(keys, fingerprints(&ring(&[3])));

    assert_eq!(change(&store, &[4]).await, KeysAtRestart::Kept);
    store.run_blocking(Shared::delete_obsolete).await.unwrap();
    assert_eq!(start(3, Some(dir.path())).1, fingerprints(&ring(&[4])));
    assert_eq!(start(1, Some(dir.path())).1, fingerprints(&ring(&[1])));
}

#[tokio::test]
async fn shutdown_retries_a_failed_write_of_the_keyring_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keyring.json");
    let store = open_store(&mut Some(ring(&[1])), Some(path.clone()), None).unwrap();
    let mut holding = ring(&[2]);
    holding.hold(ring(&[3]).primary().clone()).unwrap();
    std::fs::remove_dir(dir.path()).unwrap();
    store.clone().save(holding, ring(&[2]), false).await.unwrap();
    assert!(store.is_unsaved());
    std::fs::create_dir(dir.path()).unwrap();

    store.finish().await;
    // On a busy machine, the write may outlast the wait.
    let _written = store.0.disk_lock.lock().await;
    assert!(file::load(&path).unwrap().keys().eq(ring(&[2]).keys()));
}

/// Saves a keyring with the key 2, as a rotation does. Returns how long that took.
async fn time_to_save(store: &KeyStore) -> Duration {
    let started = Instant::now();
    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    started.elapsed()
}

#[tokio::test]
async fn a_key_change_waits_for_a_slow_disk_even_if_the_last_write_has_failed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = start(1, Some(&dir.path().join("missing")));
    assert_eq!(change(&store, &[3]).await, KeysAtRestart::Unsaved);
    drop(store.0.disk_lock.lock().await);

    // The configuration is read in the same job as the write, so this function acts as a slow disk.
    let delay = FILE_CHECK_TIMEOUT + Duration::from_millis(50);
    store.set_configured_key_reader(move || {
        std::thread::sleep(delay);
        None
    });
    assert!(time_to_save(&store).await >= delay);
}

/// The status once all disk access has ended, without another inspection of the files.
async fn last_result(store: &KeyStore) -> KeysAtRestart {
    let _idle = store.0.disk_lock.lock().await;
    store.0.status().at_restart
}

/// Status requests above the rate limit for file checks get this cached status.
#[tokio::test]
async fn the_cached_keyring_file_status_follows_reloads_and_writes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keyring.json");
    let store = open_store(&mut Some(ring(&[1])), Some(path.clone()), None).unwrap();
    for _ in 0..FILE_CHECKS_PER_SECOND {
        lock(&store.0.state).allow_file_check(Instant::now());
    }

    store.reload().await;
    assert_eq!(last_result(&store).await, KeysAtRestart::FileChanged);
    time_to_save(&store).await;
    assert_eq!(last_result(&store).await, KeysAtRestart::Kept);
    assert_eq!(store.describe_location(), format!("saved to {}", path.display()));

    std::fs::remove_dir_all(dir.path()).unwrap();
    let mut holding = ring(&[2]);
    holding.hold(ring(&[3]).primary().clone()).unwrap();
    store.clone().save(ring(&[2]), holding, false).await.unwrap();
    assert_eq!(store.describe_location(), "kept in memory only");
    store.0.storage.verify();
    std::fs::create_dir(dir.path()).unwrap();
    store.0.storage.repair();
    assert_eq!(last_result(&store).await, KeysAtRestart::Kept);

    file::save(&path, &ring(&[4])).unwrap();
    store.0.storage.repair();
    let kept = file::load(&path).unwrap();
    assert!(
        kept.keys().eq(ring(&[4]).keys()),
        "the operator's later edit stays"
    );
}

#[tokio::test]
async fn a_write_failure_and_its_recovery_are_each_logged_once() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("snapshot");
    std::fs::create_dir(&snapshot).unwrap();
    let (store, _) = start(1, Some(&snapshot));
    store.clone().save(ring(&[1]), ring(&[2]), true).await.unwrap();
    let lines_of_three_attempts = |text| {
        let lines = LogCounter::with(text);
        for _ in 0..3 {
            store.0.storage.repair();
        }
        lines.count()
    };

    std::fs::remove_dir_all(&snapshot).unwrap();
    assert_eq!(lines_of_three_attempts("Failed to store the keyring"), 1);
    std::fs::create_dir(&snapshot).unwrap();
    assert_eq!(lines_of_three_attempts("The keyring is now stored"), 1);
}

#[test]
fn a_failing_deletion_is_logged_once() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join(".keyring-1")).unwrap();
    let (store, _) = start(1, Some(dir.path()));
    let lines = LogCounter::with("Failed to delete");

    for _ in 0..3 {
        store.0.delete_obsolete();
    }

    assert_eq!(lines.count(), 1);
    assert!(store.join_hint().unwrap().contains("both copies are damaged"));
}

/// Starts from a keyring file that has these keys, or with `None` from the file as it is.
fn start_with_file(path: &Path, keys: Option<&[u8]>) -> KeyStore {
    if let Some(keys) = keys {
        file::save(path, &ring(keys)).unwrap();
    }
    open_store(&mut Some(file::load(path).unwrap()), Some(path.to_owned()), None).unwrap()
}

/// Starts from a keyring file, and rotates from key 1 to key 2.
async fn rotated_file_store(path: &Path) -> KeyStore {
    let store = start_with_file(path, Some(&[1]));
    for keys in [&[1, 2][..], &[2, 1], &[2]] {
        change(&store, keys).await;
    }
    store
}

/// Overwrites the keyring file with `keys`, stops the store, and returns the keys that the file then has.
async fn keys_after_stop(store: KeyStore, path: &Path, keys: &[u8]) -> Vec<u8> {
    file::save(path, &ring(keys)).unwrap();
    store.finish().await;
    let _idle = store.0.disk_lock.lock().await;
    file::load(path)
        .unwrap()
        .keys()
        .map(|key| key.to_wire()[0])
        .collect()
}

#[tokio::test]
async fn a_stop_rewrites_a_keyring_file_only_if_its_primary_key_is_retired() {
    for (written, expected) in [
        (&[1][..], &[2][..]),
        (&[1, 9], &[2, 9]),
        (&[9], &[9]),
        (&[9, 1], &[9, 1]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keyring");
        rotated_file_store(&path).await;

        let restarted = start_with_file(&path, None);
        assert_eq!(keys_after_stop(restarted, &path, written).await, expected);
    }
}

#[tokio::test]
async fn a_reload_rewrites_a_keyring_file_that_was_reset_but_a_status_request_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keyring");
    let store = rotated_file_store(&path).await;
    file::save(&path, &ring(&[1])).unwrap();

    store.status().await;
    assert_eq!(last_result(&store).await, KeysAtRestart::FileChanged);
    store.reload().await;
    assert_eq!(last_result(&store).await, KeysAtRestart::Kept);
}

#[tokio::test]
async fn a_start_with_another_key_allows_a_return_to_any_retired_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keyring");
    rotated_file_store(&path).await;

    let wrong_deploy = start_with_file(&path, Some(&[9]));
    assert_eq!(keys_after_stop(wrong_deploy, &path, &[1]).await, [1]);
    let reverted = start_with_file(&path, None);
    assert_eq!(keys_after_stop(reverted, &path, &[1]).await, [1]);
}

#[tokio::test]
async fn a_stop_rewrites_a_stored_keyring_that_has_disappeared() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = start(1, Some(dir.path()));
    change(&store, &[2]).await;
    StoredKeyring::in_directory(dir.path()).delete().unwrap();

    store.finish().await;
    let _idle = store.0.disk_lock.lock().await;
    assert_eq!(start(1, Some(dir.path())).1, fingerprints(&ring(&[2])));
}
