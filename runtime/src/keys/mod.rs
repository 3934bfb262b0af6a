//! Where an agent's keys are kept, and whether the next start will have the keys in use.
//!
//! | file | part |
//! | --- | --- |
//! | `storage` | the interface to the place where key changes go |
//! | `keyring_file`, `retired` | that place with a keyring file |
//! | `configured_key` | that place with a configured key: the stored keyring in the snapshot, or the memory |
//! | `open`, `unused` | the keys at the start, and a stored keyring that is not among them |
//! | `host_key_files` | the host key and `known-hosts`, which lie with the keyring |
//! | `status` | what operators see |

mod configured_key;
mod host_key_files;
mod keyring_file;
mod open;
#[cfg(test)]
mod restart_tests;
mod retired;
mod status;
mod storage;
mod unused;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use fyrd_keys::{Fingerprint, Key, Keyring, replace};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use crate::blocking;
use crate::problem::Problem;
use crate::snapshot;
use crate::snapshot::placement::CardKeeper;
use configured_key::KeyReader;
use storage::{Durability, KeyChange, Storage, fingerprints};
use unused::UnusedKeyring;

pub use host_key_files::HostKeyFiles;
pub use status::KeyStoreStatus;

/// How long a key change waits for the stored keyring to be written. The member must answer before the query ends, so
/// the next report waits for the rest of a slower write.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a status request waits for the files to be checked. After that, it returns the previous result.
const FILE_CHECK_TIMEOUT: Duration = Duration::from_millis(250);

/// The number of status requests per second that check the files. Further ones return the previous result,
/// because a check costs many times more than the rest of a `stats` request.
const FILE_CHECKS_PER_SECOND: u32 = 20;

/// The interval at which a failed write or a pending deletion is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which both copies of a stored keyring are verified, like the rest of the snapshot.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);

const NO_KEY_WARNING: &str = "This agent runs without a key";

/// Saves the agent's keyring to its keyring file or snapshot directory. Clones share the same state.
#[derive(Clone, Default)]
pub struct KeyStore(Arc<Shared>);

#[derive(Default)]
struct Shared {
    storage: Box<dyn Storage>,
    /// Records the primary keys on the snapshot's card, if it has one.
    card: Option<CardKeeper>,
    host_key_files: Option<HostKeyFiles>,
    primary_at_start: Option<Fingerprint>,
    /// The error for a new key, on an agent that has nowhere to store it and was not told to do without.
    new_key_refusal: OnceLock<String>,
    key_reader: KeyReader,
    state: Mutex<State>,
    /// Held during all disk access, so that a hanging disk blocks at most one thread.
    disk_lock: Arc<tokio::sync::Mutex<()>>,
    /// Wakes [`KeyStore::maintain`] after a key change.
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// The keys in use, the primary first.
    keys: Vec<Fingerprint>,
    /// The key that was most recently added to the keyring.
    newest_key: Option<Fingerprint>,
    /// The reasons to suspect that this agent, which has no key, was meant to have one.
    missing_key_reasons: Vec<String>,
    /// The stored keyring that was found at the start and is not used. `None` once it is deleted or replaced.
    unused: Option<UnusedKeyring>,
    /// The other default snapshots that the configured key opens.
    abandoned: Vec<PathBuf>,
    /// True if the card lacks the primary key: after a switch, or because it could not be written.
    is_card_outdated: bool,
    /// True if the last attempt to create a temporary file next to the keyring has failed.
    cannot_save_file: bool,
    /// The start of the current one-second window of the rate limit for file checks.
    file_check_window_start: Option<Instant>,
    /// The number of file checks that were requested in that window.
    file_checks_in_window: u32,
}

impl State {
    fn has_obsolete_keyring(&self) -> bool {
        self.unused.as_ref().is_some_and(UnusedKeyring::is_obsolete)
    }

    /// Counts a requested file check, and returns true if it is within the rate limit.
    fn allow_file_check(&mut self, now: Instant) -> bool {
        let is_new_second = self
            .file_check_window_start
            .is_none_or(|since| now >= since + Duration::from_secs(1));
        if is_new_second {
            self.file_check_window_start = Some(now);
            self.file_checks_in_window = 0;
        }
        self.file_checks_in_window = self.file_checks_in_window.saturating_add(1);
        self.file_checks_in_window <= FILE_CHECKS_PER_SECOND
    }
}

impl KeyStore {
    /// True if the agent has a keyring file or a snapshot.
    pub(crate) fn can_save(&self) -> bool {
        self.0.storage.location().is_some()
    }

    /// Where the agent keeps its host key; `None` without a key, or without a keyring file and a snapshot.
    pub(crate) fn host_key_files(&self) -> Option<&HostKeyFiles> {
        self.0.host_key_files.as_ref()
    }

    /// True if the agent has started with this key, or has a key slot for it.
    pub(crate) fn was_primary(&self, key: Fingerprint) -> bool {
        self.0.primary_at_start == Some(key) || self.0.storage.was_primary(key)
    }

    /// Makes an agent without a keyring file and a snapshot refuse new keys from other members, with this error. A
    /// restart would lose them, and lock the agent out.
    pub fn refuse_new_keys(&self, reason: String) {
        if !self.can_save() {
            self.0.new_key_refusal.get_or_init(|| reason);
        }
    }

    /// Logs and records a reason to suspect that this agent, which has no key, was meant to have one.
    pub fn warn_of_missing_key(&self, reason: &str) {
        warn!(target: "agent", "{NO_KEY_WARNING}: {reason}");
        lock(&self.0.state).missing_key_reasons.push(reason.to_owned());
    }

    /// A hint for a failed join, if the stored keyring is unusable or its primary key is not the configured
    /// key.
    pub fn join_hint(&self) -> Option<String> {
        self.0.join_hint()
    }

    /// Saves a changed keyring. If this fails, the caller must not apply the change.
    pub(crate) async fn save(self, old: Keyring, new: Keyring, is_manual: bool) -> Result<(), Problem> {
        // A manual change recovers a host that is locked out already.
        if let Some(reason) = self.0.new_key_refusal.get()
            && !is_manual
            && new.keys().any(|key| !old.contains(key))
        {
            return Err(reason.as_str().into());
        }

        // If the previous write is still blocked on the disk, wait only briefly for this one.
        let is_stuck = self.is_unsaved() && self.0.disk_lock.try_lock().is_err();
        let max_wait = if is_stuck {
            FILE_CHECK_TIMEOUT
        } else {
            STORE_TIMEOUT
        };

        let change = KeyChange { old, new, is_manual };
        let durability = self.0.storage.accept(&change)?;
        if durability == Durability::Retried {
            self.0.record_keys(&change.new);
        }

        let written = self.run_blocking(move |shared| shared.write(&change, durability));
        let result = match durability {
            Durability::Required => written.await.flatten(),
            Durability::Retried => {
                // The storage records the result.
                let _ = timeout(max_wait, written).await;
                Ok(())
            }
        };
        self.0.changed.notify_one();
        result
    }

    /// True if the last key change has not reached the disk.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.0.storage.write_error().is_some()
    }

    /// Describes where the last key change was saved, for the log.
    pub(crate) fn describe_location(&self) -> String {
        match self.0.storage.location() {
            Some(files) if !self.is_unsaved() => format!("saved to {files}"),
            _ => "kept in memory only".to_owned(),
        }
    }

    /// Sets the function that rereads the configured key, and returns `None` if it cannot. It runs after each
    /// key change and in [`KeyStore::reload`], on a thread that may block.
    pub fn set_configured_key_reader(&self, read: impl Fn() -> Option<Key> + Send + Sync + 'static) {
        self.0.key_reader.get_or_init(|| Box::new(read));
    }

    /// Like [`KeyStore::status`], but also reads the configured key again, and repairs a keyring file that was reset.
    pub async fn reload(&self) -> KeyStoreStatus {
        let read = self.run_blocking(|shared| shared.storage.reload());
        let _ = timeout(STORE_TIMEOUT, read).await;
        self.status().await
    }

    /// Checks that the files match the keys in use, repairs the stored keyring if necessary, and returns the
    /// status.
    pub async fn status(&self) -> KeyStoreStatus {
        if self.0.storage.has_files() && lock(&self.0.state).allow_file_check(Instant::now()) {
            let verified = self.run_blocking(|shared| shared.storage.verify());
            let _ = timeout(FILE_CHECK_TIMEOUT, verified).await;
        }
        self.0.status()
    }

    /// Like [`KeyStore::status`], but first waits for a key change that is still being written, so that a slow disk
    /// does not count as a failed one. It returns in time to answer a query with this timeout.
    pub(crate) async fn status_after_write(&self, query_timeout: Duration) -> KeyStoreStatus {
        if self.is_unsaved() {
            // Two file checks may follow, and a quarter is left for the network.
            let max_wait = query_timeout.saturating_sub(2 * FILE_CHECK_TIMEOUT) / 4 * 3;
            // The lock is fair, so this gets it after the write.
            let _ = timeout(max_wait, self.0.disk_lock.lock()).await;
        }
        self.status().await
    }

    /// True if no file can be created next to the keyring, for example on a full or read-only disk.
    pub(crate) async fn cannot_save_file(&self) -> bool {
        if let Some(path) = self.0.storage.main_file()
            && lock(&self.0.state).allow_file_check(Instant::now())
        {
            let tried = self.run_blocking(move |shared| {
                let probed = replace::probe(&path);
                lock(&shared.state).cannot_save_file = probed.is_err();
            });
            let _ = timeout(FILE_CHECK_TIMEOUT, tried).await;
        }
        lock(&self.0.state).cannot_save_file
    }

    /// Retries failed writes and repairs damaged copies until the node stops. Also deletes an obsolete stored
    /// keyring once the node has reached another member. `has_reached_peer` returns whether it has reached one,
    /// or `None` once the node has stopped.
    pub(crate) async fn maintain<F: Future<Output = Option<bool>>>(&self, has_reached_peer: impl Fn() -> F) {
        while let Some(has_reached_peer) = has_reached_peer().await {
            if !self.0.has_unfinished_work() && !self.0.storage.needs_repairs() {
                self.0.changed.notified().await;
                continue;
            }

            let repaired = self.run_blocking(move |shared| {
                shared.storage.repair();
                shared.update_card();
                if has_reached_peer {
                    shared.delete_obsolete();
                }
            });
            let _ = repaired.await;

            let pause = if self.0.has_unfinished_work() {
                RETRY_INTERVAL
            } else {
                VERIFY_INTERVAL
            };
            let _ = timeout(pause, self.0.changed.notified()).await;
        }
    }

    /// Makes sure at shutdown that the files have the keys in use, and logs a warning if they remain unsaved.
    pub(crate) async fn finish(&self) {
        if !self.can_save() {
            return;
        }

        let stored = self.run_blocking(|shared| {
            shared.storage.finish();
            shared.update_card();
        });
        // The storage records the result.
        let _ = timeout(STORE_TIMEOUT, stored).await;
        if let Some(reason) = self.0.storage.write_error() {
            warn!(
                target: "agent",
                "The keyring could not be saved at shutdown: {reason}. The next start may lack the latest key \
                 changes; if it cannot join, pipe the cluster's current key to 'fyrd keys recover'"
            );
        }
    }

    /// Runs a disk job on a blocking thread, because an fsync would delay gossip. A job that has started runs
    /// to completion, even if the caller stops waiting.
    async fn run_blocking<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Shared) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let shared = Arc::clone(&self.0);
        let disk = Arc::clone(&self.0.disk_lock).lock_owned().await;
        let done = blocking::run(move || {
            let _disk = disk;
            job(&shared)
        });
        Ok(done.await.map_err(|error| error.to_string())?)
    }
}

impl Shared {
    /// Writes a change that the storage has accepted, and the card. Blocks.
    fn write(&self, change: &KeyChange, durability: Durability) -> Result<(), Problem> {
        // After a crash, a key of the new keyring must find the snapshot. In a switch, the old primary key does. A key
        // that the old keyring lacks comes second: the card would show the only key on the disk as replaced.
        let primary = change.new.primary();
        if let Some(card) = &self.card
            && change.old.contains(primary)
            && !change.is_switch()
        {
            // The update below notices a disk that fails.
            let _ = card.record(primary.fingerprint());
        }

        let result = self.storage.write(change);
        if durability == Durability::Required && result.is_ok() {
            self.record_keys(&change.new);
        }
        if change.is_switch() {
            // The background task writes the card, so that the answer need not wait for it.
            lock(&self.state).is_card_outdated = self.card.is_some();
        } else {
            self.update_card();
        }
        if change.removes_stolen_keys() {
            self.warn_if_exposed();
        }
        result
    }

    fn record_keys(&self, ring: &Keyring) {
        let mut state = lock(&self.state);
        let old = std::mem::replace(&mut state.keys, fingerprints(ring));
        let added = state.keys.iter().find(|key| !old.contains(key));
        state.newest_key = added.copied().or(state.newest_key);
        if self.storage.report(&state.keys).stored_keyring.is_some() {
            state.unused = None;
        }
    }

    /// Blocks.
    fn update_card(&self) {
        let primary = lock(&self.state).keys.first().copied();
        if let (Some(card), Some(primary)) = (&self.card, primary) {
            let is_outdated = card.record(primary).is_err();
            lock(&self.state).is_card_outdated = is_outdated;
        }
    }

    /// Logs that a stolen key opens the snapshot, if it does. Blocks.
    fn warn_if_exposed(&self) {
        if !self.storage.report(&[]).is_exposed {
            return;
        }

        let mut abandoned = lock(&self.state).abandoned.clone();
        abandoned.retain(|path| path.exists() && !snapshot::is_locked(path));
        lock(&self.state).abandoned = abandoned;
        if let Some(warning) = self.status().security_warning {
            warn!(target: "agent", "{warning}");
        }
    }

    fn has_unfinished_work(&self) -> bool {
        let state = lock(&self.state);
        state.has_obsolete_keyring() || state.is_card_outdated || self.storage.write_error().is_some()
    }

    /// Blocks.
    fn delete_obsolete(&self) {
        let unused = lock(&self.state).unused.clone();
        if let Some(unused) = unused.filter(UnusedKeyring::is_obsolete) {
            let remaining = unused.delete();
            // A key change may have replaced the keyring meanwhile. Its write follows this job.
            let mut state = lock(&self.state);
            if state.unused.is_some() {
                state.unused = remaining;
            }
        }
    }
}

impl std::fmt::Debug for KeyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyStore").finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
