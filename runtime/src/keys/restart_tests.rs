//! Tests that a restart keeps the keys in use, and that the key store warns if it would not.
//!
//! See [`configured_key`](super::configured_key) for the stored keyring and manual changes.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use fyrd_keys::stored::StoredKeyring;
use fyrd_keys::{Key, Keyring, file};

use super::KeyStore;
use super::tests::open_store;
use crate::members::report::KeysAtRestart;

fn key(number: u8) -> Key {
    Key::from_wire(&[number; 16]).unwrap()
}

/// A keyring whose first key is the primary.
fn ring(numbers: &[u8]) -> Keyring {
    Keyring::from_keys(numbers.iter().copied().map(key).collect()).unwrap()
}

/// The four states of a keyring while its key is replaced manually: before, and after install, use and
/// remove.
fn manual_replacement_states(old: u8, new: u8) -> [Keyring; 4] {
    let mut installed = ring(&[old]);
    installed.hold_by_hand(key(new)).unwrap();
    let mut used = installed.clone();
    used.use_held("").unwrap();
    [ring(&[old]), installed, used, ring(&[new])]
}

fn with_file(path: &Path, keys: Keyring) -> KeyStore {
    open_store(&mut Some(keys), Some(path.to_owned()), None).unwrap()
}

/// Opens a store with the configured key 1 and this snapshot directory.
fn with_snapshot(directory: &Path) -> KeyStore {
    open_store(&mut Some(ring(&[1])), None, Some(directory)).unwrap()
}

/// Polls until `holds` is true. On a busy disk, the store may report an outdated status at first.
async fn wait_until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn wait_for_status(store: &KeyStore, expected: KeysAtRestart) {
    wait_until(&format!("the store reports {expected:?}"), async || {
        store.status().await.at_restart == expected
    })
    .await;
}

#[tokio::test]
async fn an_edited_keyring_file_is_reported_unless_only_secondary_keys_were_reordered() {
    for changed in [Some(&[2, 1, 3][..]), Some(&[1, 2]), Some(&[1, 2, 4]), None] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("keyring");
        let store = with_file(&path, ring(&[1, 2, 3]));
        if let Some(keys) = changed {
            file::save(&path, &ring(keys)).unwrap();
        }

        wait_for_status(&store, KeysAtRestart::FileChanged).await;
        file::save(&path, &ring(&[1, 3, 2])).unwrap();
        wait_for_status(&store, KeysAtRestart::Kept).await;
    }
}

/// The write is retried later. The same steps are refused as manual changes.
#[tokio::test]
async fn an_unwritable_keyring_file_does_not_block_a_rotation_that_excludes_a_host() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("missing/keyring");
    let store = with_file(&path, ring(&[1]));

    for step in manual_replacement_states(1, 2).windows(2) {
        let save = |is_manual| store.clone().save(step[0].clone(), step[1].clone(), is_manual);
        save(true).await.unwrap_err();
        save(false).await.unwrap();
        wait_for_status(&store, KeysAtRestart::Unsaved).await;
    }

    // `maintain` calls `has_reached_peer` before each attempt. Create the directory before the second attempt.
    let attempts = std::cell::Cell::new(0);
    let has_reached_peer = || {
        if attempts.replace(attempts.get() + 1) == 1 {
            fs::create_dir(path.parent().unwrap()).unwrap();
        }
        async { Some(true) }
    };
    tokio::select! {
        () = store.maintain(has_reached_peer) => unreachable!(),
        () = wait_until("the write is retried", async || !store.is_unsaved()) => {}
    }
    assert!(file::load(&path).unwrap().keys().eq([&key(2)]));
    wait_for_status(&store, KeysAtRestart::Kept).await;
}

#[tokio::test]
async fn a_finished_manual_key_replacement_warns_that_the_old_key_still_decrypts() {
    let [before, installed, used, replaced] = manual_replacement_states(1, 2);
    let [.., returning, returned] = manual_replacement_states(2, 1);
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
        assert_eq!(store.status().await.security_warning.is_some(), warns, "{case}");
    }
}

#[tokio::test]
async fn a_reload_warns_if_the_configured_key_cannot_decrypt_the_stored_keyring() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_snapshot(directory.path());
    store.clone().save(ring(&[1]), ring(&[2]), true).await.unwrap();

    store.set_configured_key_reader(|| Some(key(3)));
    store.reload().await;
    wait_for_status(&store, KeysAtRestart::Reconfigured).await;
}

#[tokio::test]
async fn a_status_request_restores_a_deleted_stored_keyring() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_snapshot(directory.path());
    store.clone().save(ring(&[1]), ring(&[2]), true).await.unwrap();
    let files = StoredKeyring::in_directory(directory.path());

    files.delete().unwrap();
    store.status().await;
    wait_until("the keyring is stored again", async || files.exists()).await;
}

/// A rotation would stop at a member that reports a failed write.
#[tokio::test]
async fn an_agent_without_storage_reports_no_failed_write() {
    let store = open_store(&mut Some(ring(&[1])), None, None).unwrap();
    store
        .clone()
        .save(ring(&[1]), ring(&[1, 2]), false)
        .await
        .unwrap();
    assert!(!store.is_unsaved());
}

/// `fyrd keys rotate` suggests finishing a rotation with the newest key, so that key must still be installed.
#[tokio::test]
async fn a_removed_key_is_not_reported_as_the_newest() {
    let store = open_store(&mut Some(ring(&[1, 2])), None, None).unwrap();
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

    assert_eq!(store.status().await.newest_key, None);
}

#[tokio::test]
async fn a_manual_key_change_supersedes_an_earlier_unsaved_keyring() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("missing");
    let store = with_snapshot(&snapshot);
    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    assert!(store.is_unsaved());

    fs::create_dir(&snapshot).unwrap();
    store.clone().save(ring(&[2]), ring(&[3]), true).await.unwrap();
    assert!(!store.is_unsaved());
    wait_for_status(&store, KeysAtRestart::Kept).await;

    let mut keys = Some(ring(&[1]));
    open_store(&mut keys, None, Some(&snapshot)).unwrap();
    assert!(keys.unwrap().keys().eq([&key(3)]));
}

/// Starts with this configured key. Returns the store and the keys that apply.
fn restart(directory: &Path, configured: u8) -> (KeyStore, Vec<Key>) {
    let mut keys = Some(ring(&[configured]));
    let store = open_store(&mut keys, None, Some(directory)).unwrap();
    (store, keys.unwrap().keys().cloned().collect())
}

/// Stores a keyring that has only the key `new`, under the configured key 1.
async fn store_key(directory: &Path, new: u8) {
    let store = with_snapshot(directory);
    store.save(ring(&[1]), ring(&[new]), true).await.unwrap();
}

/// Runs the background task of a store until `work` ends. `has_reached_peer` gets the number of each pass, from 1.
async fn while_maintained(
    store: &KeyStore,
    has_reached_peer: impl Fn(u32) -> bool,
    work: impl Future<Output = ()>,
) {
    let passes = std::cell::Cell::new(0);
    let next_pass = || {
        passes.set(passes.get() + 1);
        assert!(passes.get() < 100, "the task does not pause");
        std::future::ready(Some(has_reached_peer(passes.get())))
    };
    tokio::select! {
        biased;
        () = store.maintain(next_pass) => unreachable!(),
        () = work => {}
    }
}

/// The pause of the background task if nothing has to be retried.
const IDLE_PAUSE: Duration = Duration::from_secs(10);

#[tokio::test]
async fn the_background_task_restores_a_deleted_keyring_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    store_key(directory.path(), 2).await;
    let store = with_snapshot(directory.path());
    let files = StoredKeyring::in_directory(directory.path());
    files.delete().unwrap();

    let is_restored = async || directory.path().join(".keyring-2").exists();
    while_maintained(&store, |_| true, wait_until("both copies are back", is_restored)).await;
    assert_eq!(restart(directory.path(), 1).1, [key(2)]);
}

#[tokio::test]
async fn the_background_task_sleeps_until_a_key_change_gives_it_work() {
    let directory = tempfile::tempdir().unwrap();
    let unwritable = directory.path().join("missing/keyring");
    let [before, installed, ..] = manual_replacement_states(1, 2);
    let stores = [
        (with_snapshot(directory.path()), true),
        (with_snapshot(&directory.path().join("missing")), false),
        (with_file(&unwritable, ring(&[1])), false),
    ];

    for (store, is_manual) in stores {
        let last_pass = std::cell::Cell::new(0);
        let has_reached_peer = |pass| {
            last_pass.set(pass);
            true
        };
        let change = async {
            assert_eq!(last_pass.get(), 1);
            store
                .clone()
                .save(before.clone(), installed.clone(), is_manual)
                .await
                .unwrap();
            wait_until("the task wakes up", async || last_pass.get() > 1).await;
        };

        while_maintained(&store, has_reached_peer, change).await;
    }
}

#[tokio::test]
async fn a_failed_write_to_the_snapshot_is_retried_soon() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("missing");
    let store = with_snapshot(&snapshot);
    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    assert_eq!(store.describe_location(), "kept in memory only");

    // The change itself causes the second pass, so the third is the first retry.
    let started = Instant::now();
    let has_reached_peer = |pass| {
        if pass == 3 {
            assert!(started.elapsed() < IDLE_PAUSE);
            fs::create_dir(&snapshot).unwrap();
        }
        true
    };
    while_maintained(
        &store,
        has_reached_peer,
        wait_until("the write succeeds", async || !store.is_unsaved()),
    )
    .await;

    assert!(store.describe_location().starts_with("saved to "));
    assert_eq!(restart(&snapshot, 1).1, [key(2)]);
}

/// The configured key may be a typing error, and then the stored keyring has the only copy of the right one.
#[tokio::test]
async fn a_keyring_that_was_stored_under_another_key_is_kept_after_a_member_is_reached() {
    let directory = tempfile::tempdir().unwrap();
    store_key(directory.path(), 2).await;
    let (store, keys) = restart(directory.path(), 3);
    assert_eq!(keys, [key(3)]);

    let reason = format!("stored under the key {}", key(1).fingerprint());
    assert!(store.join_hint().unwrap().contains(&reason));
    let status = store.status().await;
    let note = status.stored_keyring_note.unwrap();
    assert!(note.contains(&format!("{reason}; it is kept")), "{note}");
    assert_eq!(status.source, "configured key");

    // The reload waits for any disk access that the first pass has begun.
    let first_pass = async {
        store.reload().await;
    };
    while_maintained(&store, |_| true, first_pass).await;
    assert_eq!(restart(directory.path(), 1).1, [key(2)]);
}

#[tokio::test]
async fn a_damaged_stored_keyring_is_deleted_only_after_a_member_is_reached() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(".keyring-1"), "damaged").unwrap();

    assert_deleted_after_contact(&with_snapshot(directory.path()), directory.path()).await;
}

#[tokio::test]
async fn a_stored_keyring_beside_a_keyring_file_is_deleted_only_after_a_member_is_reached() {
    let directory = tempfile::tempdir().unwrap();
    store_key(directory.path(), 2).await;
    let path = directory.path().join("keyring");
    let store = open_store(&mut Some(ring(&[2])), Some(path), Some(directory.path())).unwrap();

    assert_deleted_after_contact(&store, directory.path()).await;
}

async fn assert_deleted_after_contact(store: &KeyStore, directory: &Path) {
    let note = store.status().await.stored_keyring_note.unwrap();
    assert!(note.contains("it will be deleted"), "{note}");

    let files = StoredKeyring::in_directory(directory);
    let started = Instant::now();
    let has_reached_peer = |pass| {
        if pass == 2 {
            assert!(files.exists());
            assert!(started.elapsed() < IDLE_PAUSE);
        }
        pass >= 2
    };
    let is_deleted = async || store.status().await.stored_keyring_note.is_none();
    while_maintained(
        store,
        has_reached_peer,
        wait_until("the keyring is deleted", is_deleted),
    )
    .await;

    assert!(!files.exists());
    assert_eq!(store.join_hint(), None);
}

#[tokio::test]
async fn a_manual_change_replaces_a_keyring_that_was_stored_under_another_key() {
    let directory = tempfile::tempdir().unwrap();
    store_key(directory.path(), 2).await;
    let (store, _) = restart(directory.path(), 3);

    store.clone().save(ring(&[3]), ring(&[4]), true).await.unwrap();
    let status = store.status().await;
    assert!(status.stored_keyring_note.unwrap().ends_with(".keyring-*"));
    assert!(status.source.starts_with("stored keyring, in place of"));
    assert_eq!(restart(directory.path(), 3).1, [key(4)]);
}

#[tokio::test]
async fn a_manual_key_change_that_cannot_be_stored_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_snapshot(&directory.path().join("missing"));
    store
        .clone()
        .save(ring(&[1]), ring(&[2]), true)
        .await
        .unwrap_err();

    let status = store.status().await;
    assert_eq!(status.source, "configured key");
    assert_eq!(
        (status.at_restart, status.stored_keyring_note),
        (KeysAtRestart::Kept, None)
    );
}

/// It also rereads the configured key.
#[tokio::test]
async fn a_key_change_is_stored_without_the_background_task() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_snapshot(directory.path());
    store.set_configured_key_reader(|| Some(key(3)));

    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    wait_until("the keyring is stored", async || !store.is_unsaved()).await;
    assert_eq!(restart(directory.path(), 1).1, [key(2)]);
    wait_for_status(&store, KeysAtRestart::Reconfigured).await;
}

#[tokio::test]
async fn shutdown_retries_a_failed_write_of_the_stored_keyring() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("missing");
    let store = with_snapshot(&snapshot);
    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    fs::create_dir(&snapshot).unwrap();

    store.finish().await;
    wait_until("the keyring is stored", async || !store.is_unsaved()).await;
    assert_eq!(restart(&snapshot, 1).1, [key(2)]);
}

#[tokio::test]
async fn every_earlier_primary_key_decrypts_the_stored_keyring() {
    let directory = tempfile::tempdir().unwrap();
    store_key(directory.path(), 2).await;
    store_key(directory.path(), 3).await;
    for configured in [1, 2] {
        let (store, keys) = restart(directory.path(), configured);
        assert_eq!(keys, [key(3)]);
        assert!(store.join_hint().unwrap().contains("normal after a rotation"));
    }
}

#[tokio::test]
async fn a_keyring_file_takes_precedence_over_the_stored_keyring_and_the_configured_key() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("keyring");
    let open = || {
        let mut keys = Some(ring(&[1]));
        let store = open_store(&mut keys, Some(path.clone()), Some(directory.path())).unwrap();
        assert!(keys.unwrap().keys().eq([&key(1)]));
        store
    };

    let store = open();
    store.set_configured_key_reader(|| Some(key(3)));
    assert_eq!(
        store.reload().await.source,
        format!("keyring file {}", path.display())
    );
    assert_eq!(store.join_hint(), None);

    store_key(directory.path(), 2).await;
    assert!(
        open()
            .status()
            .await
            .stored_keyring_note
            .unwrap()
            .contains("is not used")
    );
}

/// A directory stands in for a pipe here: neither is a regular file.
#[tokio::test]
async fn a_keyring_that_came_from_a_pipe_is_not_read_again() {
    let directory = tempfile::tempdir().unwrap();
    let store = with_file(directory.path(), ring(&[1]));
    assert_eq!(store.reload().await.at_restart, KeysAtRestart::Kept);
}

/// The signs are an unused stored keyring, and an empty key variable.
#[tokio::test]
async fn an_agent_without_a_key_warns_if_it_was_probably_meant_to_have_one() {
    let directory = tempfile::tempdir().unwrap();
    let open = || open_store(&mut None, None, Some(directory.path())).unwrap();
    assert_eq!(open().status().await.security_warning, None);

    store_key(directory.path(), 2).await;
    let store = open();
    store.warn_of_missing_key("the key variable is empty");
    let danger = store.status().await.security_warning.unwrap();
    assert!(
        danger.contains("is not used") && danger.ends_with("; the key variable is empty"),
        "{danger}"
    );
}

#[tokio::test]
async fn a_key_change_without_storage_is_reported_as_in_memory_only() {
    let store = open_store(&mut Some(ring(&[1])), None, None).unwrap();
    store.clone().save(ring(&[1]), ring(&[2]), false).await.unwrap();
    assert_eq!(
        store.status().await.source,
        "key changes since the start, in memory only"
    );
    assert_eq!(store.describe_location(), "kept in memory only");
}
