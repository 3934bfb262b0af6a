//! Persists the keyring, and reports whether the next start will have the keys in use
//! (docs/keys.md#the-stored-keyring).
//!
//! An agent with a *keyring file* saves each change there, and refuses a change that it cannot save. An agent
//! with a configured key and a snapshot keeps a *stored keyring* in the snapshot directory: two copies,
//! encrypted with a key that is derived from the configured one. If that write fails, the change is applied
//! anyway and the write is retried, so that a broken disk does not block the operator. A manual change
//! (`-here`) is refused instead, because a restart would restore a key that may be stolen.
//!
//! A step of a rotation that excludes a host is always applied, and its write is retried, so that a full disk
//! cannot keep a stolen host in the cluster.

mod disk;
mod open;
mod retired;
mod status;
mod unused;

use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use fyrd_keys::replace::{self, Access};
use fyrd_keys::stored::{Content, StorageKey, StoredKeyring};
use fyrd_keys::{Fingerprint, Key, Keyring, file};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use crate::blocking;
use crate::go;
use crate::problem::Problem;
use disk::save_file;
use retired::RetiredKeys;
use unused::Unused;

pub use status::KeyStoreStatus;

/// How long a key change waits for the stored keyring to be written.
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

/// Saves the agent's keyring to its keyring file or snapshot directory. Clones share the same state.
#[derive(Clone, Default)]
pub struct KeyStore(Arc<Shared>);

#[derive(Default)]
struct Shared {
    keyring_file: Option<PathBuf>,
    primary_at_start: Option<Fingerprint>,
    /// The stored keyring's files in the snapshot directory, if there is a snapshot.
    stored: Option<StoredKeyring>,
    /// The error for a new key, on an agent that has nowhere to store it and was not told to do without.
    new_key_refusal: OnceLock<String>,
    /// Reads the key from the configuration as it is now, which the next start would use.
    read_configured: OnceLock<Box<dyn Fn() -> Option<Key> + Send + Sync>>,
    state: Mutex<State>,
    /// `None` without a keyring file. Only disk jobs lock it.
    retired: Option<Mutex<RetiredKeys>>,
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
    /// The key that encrypts the stored keyring. It is derived from the configured key, if there is one.
    storage_key: Option<StorageKey>,
    /// The reasons to suspect that this agent, which has no key, was meant to have one.
    missing_key_reasons: Vec<String>,
    /// The key that the next start will find in its configuration.
    configured_key: Option<Fingerprint>,
    /// The encrypted bytes that the stored keyring's files should contain; `None` if nothing is stored yet.
    expected_file_content: Option<Content>,
    /// The keys in use, if a rotation that excludes a host could not write them to the keyring file.
    pending_keyring: Option<Keyring>,
    /// Why the last key change has not reached the disk; `None` if it has.
    write_error: Option<String>,
    /// True if the last write of the stored keyring has failed, and was not just slow.
    has_write_failed: bool,
    /// True once a failed write or deletion has been logged.
    is_error_logged: bool,
    /// Why the stored keyring that was found at the start is not used. `None` once it is deleted or replaced.
    unused: Option<Unused>,
    /// How the keyring file differs from the keys in use.
    file_mismatch: Option<String>,
    /// True if the last attempt to create a temporary file next to the keyring file has failed.
    cannot_save_file: bool,
    /// The start of the current one-second window of the rate limit for file checks.
    file_check_window_start: Option<Instant>,
    /// The number of file checks that were requested in that window.
    file_checks_in_window: u32,
}

impl State {
    fn has_obsolete_keyring(&self) -> bool {
        self.unused.as_ref().is_some_and(Unused::is_obsolete)
    }

    fn record_keys(&mut self, ring: &Keyring) {
        let old = std::mem::replace(&mut self.keys, fingerprints(ring));
        let added = self.keys.iter().find(|key| !old.contains(key));
        self.newest_key = added.copied().or(self.newest_key);
    }

    /// The warning that a manually replaced key still decrypts the stored keyring. It lasts until the agent
    /// is restarted with the new key in its configuration.
    fn exposure_warning(&self) -> Option<String> {
        if !self.storage_key.as_ref()?.is_exposed {
            return None;
        }
        Some(format!(
            "The key was replaced with -here, but the old key still decrypts the stored keyring. Configure the \
             current key, {}, and restart the agent; after a lock-out, do that only once this host has rejoined",
            self.keys.first()?
        ))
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
    pub(super) fn can_save(&self) -> bool {
        self.0.keyring_file.is_some() || self.0.stored.is_some()
    }

    /// True if the agent has started with this key, or has a key slot for it.
    pub(crate) fn was_primary(&self, key: Fingerprint) -> bool {
        let storage_key = &self.0.state().storage_key;
        self.0.primary_at_start == Some(key)
            || storage_key
                .as_ref()
                .is_some_and(|storage| storage.opens_with(key))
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
        self.0.state().missing_key_reasons.push(reason.to_owned());
    }

    /// A hint for a failed join, if the stored keyring is unusable or its primary key is not the configured
    /// key.
    pub fn join_hint(&self) -> Option<String> {
        let files = self.0.stored.as_ref()?.pattern();
        let state = self.0.state();
        if let Some(unused) = &state.unused {
            return Some(format!("The stored keyring {}.", unused.describe(&files)));
        }

        let primary = *state.keys.first()?;
        let configured = state.configured_key?;
        (primary != configured).then(|| {
            format!(
                "This agent used the key {primary} from its stored keyring instead of the configured key \
                 {configured}, which is normal after a rotation. Keep {files} unless 'fyrd keys list' on a \
                 member shows that the cluster uses {configured}; in that case, delete them."
            )
        })
    }

    /// Saves a changed keyring. If this fails, the caller must not apply the change.
    pub(super) async fn save(self, old: Keyring, new: Keyring, is_manual: bool) -> Result<(), Problem> {
        if let Some(path) = self.0.keyring_file.clone() {
            let is_exclusive = !is_manual && (old.holds_back() || new.holds_back());
            let saved = self.run_blocking(move |shared| {
                let write_error = match save_file(&path, &old, &new) {
                    Err(problem) if !is_exclusive => return Err(problem),
                    saved => saved.err().map(|problem| problem.to_string()),
                };
                if let Some(reason) = &write_error {
                    warn!(target: "agent", "{}", unsaved_warning(path.display(), reason));
                    shared.changed.notify_one();
                }

                if let Some(mut retired) = shared.retired() {
                    retired.record_change(&new);
                }

                let mut state = shared.state();
                state.record_keys(&new);
                state.pending_keyring = write_error.is_some().then_some(new);
                state.write_error = write_error;
                state.file_mismatch = None;
                Ok(())
            });
            return saved.await?;
        }

        // A manual change recovers a host that is locked out already.
        if let Some(reason) = self.0.new_key_refusal.get()
            && !is_manual
            && new.keys().any(|key| old.keys().all(|known| known != key))
        {
            return Err(reason.as_str().into());
        }

        if is_manual && self.can_save() {
            return self
                .run_blocking(move |shared| shared.store_or_fail(&old, &new))
                .await?;
        }

        // If the previous write is still blocked on the disk, wait only briefly for this one.
        let is_stuck = self.0.state().write_error.is_some() && self.0.disk_lock.try_lock().is_err();
        {
            let mut state = self.0.state();
            // Each encryption gives other bytes. A slow disk would never catch up with a rotation that repeats a step.
            let is_unchanged =
                state.expected_file_content.is_some() && file::to_json(&old) == file::to_json(&new);
            if self.0.stored.is_some()
                && !is_unchanged
                && let Some(key) = &mut state.storage_key
            {
                let content = key.encrypt(&new).map_err(|error| go::os_error(&error))?;
                state.expected_file_content = Some(content);
                state.unused = None;
                state.write_error = Some("the disk is not responding".to_owned());
            }
            state.record_keys(&new);
        }

        let stored = self.run_blocking(|shared| {
            shared.repair_stored_keyring();
            shared.reread_configured_key();
        });
        let max_wait = if is_stuck {
            FILE_CHECK_TIMEOUT
        } else {
            STORE_TIMEOUT
        };
        // The job records its result in `write_error`.
        let _ = timeout(max_wait, stored).await;
        self.0.changed.notify_one();
        Ok(())
    }

    /// True if the last key change has not reached the disk.
    pub(super) fn is_unsaved(&self) -> bool {
        self.0.state().write_error.is_some()
    }

    /// Describes where the last key change was saved, for the log.
    pub(super) fn describe_location(&self) -> String {
        let state = self.0.state();
        match (&self.0.keyring_file, &self.0.stored) {
            (Some(file), _) if state.write_error.is_none() => format!("saved to {}", file.display()),
            (None, Some(stored)) if state.write_error.is_none() => format!("saved to {}", stored.pattern()),
            _ => "kept in memory only".to_owned(),
        }
    }

    /// Sets the function that rereads the configured key, and returns `None` if it cannot. It runs after each
    /// key change and in [`KeyStore::reload`], on a thread that may block.
    pub fn set_configured_key_reader(&self, read: impl Fn() -> Option<Key> + Send + Sync + 'static) {
        self.0.read_configured.get_or_init(|| Box::new(read));
    }

    /// Like [`KeyStore::status`], but also reads the configured key again, and repairs a keyring file that was reset.
    pub async fn reload(&self) -> KeyStoreStatus {
        let read = self.run_blocking(|shared| {
            shared.reread_configured_key();
            shared.undo_reset_of_file();
            shared.verify_file();
        });
        let _ = timeout(STORE_TIMEOUT, read).await;
        self.status().await
    }

    /// Checks that the files match the keys in use, repairs the stored keyring if necessary, and returns the
    /// status.
    pub async fn status(&self) -> KeyStoreStatus {
        let has_files = self.0.keyring_file.is_some() || self.0.state().expected_file_content.is_some();
        if has_files && self.0.state().allow_file_check(Instant::now()) {
            let verified = self.run_blocking(|shared| {
                shared.verify_file();
                shared.repair_stored_keyring();
            });
            let _ = timeout(FILE_CHECK_TIMEOUT, verified).await;
        }
        self.0.status()
    }

    /// True if no file can be created next to the keyring file, for example on a full or read-only disk.
    pub(crate) async fn cannot_save_file(&self) -> bool {
        if let Some(path) = self.0.keyring_file.clone()
            && self.0.state().allow_file_check(Instant::now())
        {
            let tried = self.run_blocking(move |shared| {
                let staged = replace::stage(&path, Access::Owner, |file| file.write_all(b"\n"));
                shared.state().cannot_save_file = staged.is_err();
            });
            let _ = timeout(FILE_CHECK_TIMEOUT, tried).await;
        }
        self.0.state().cannot_save_file
    }

    /// Retries failed writes and repairs damaged copies until the node stops. Also deletes an obsolete stored
    /// keyring once the node has reached another member. `has_reached_peer` returns whether it has reached one,
    /// or `None` once the node has stopped.
    pub(in crate::driver) async fn maintain<F: Future<Output = Option<bool>>>(
        &self,
        has_reached_peer: impl Fn() -> F,
    ) {
        while let Some(has_reached_peer) = has_reached_peer().await {
            let (is_obsolete, is_stored, has_pending_keyring) = {
                let state = self.0.state();
                (
                    state.has_obsolete_keyring(),
                    state.expected_file_content.is_some(),
                    state.pending_keyring.is_some(),
                )
            };

            if has_pending_keyring {
                let _ = self.run_blocking(Shared::retry_file_write).await;
            } else if is_stored {
                let _ = self.run_blocking(Shared::repair_stored_keyring).await;
            } else if !is_obsolete {
                self.0.changed.notified().await;
                continue;
            } else if has_reached_peer {
                let _ = self.run_blocking(Shared::delete_obsolete).await;
            }

            let pause = if is_obsolete || self.0.state().write_error.is_some() {
                RETRY_INTERVAL
            } else {
                VERIFY_INTERVAL
            };
            let _ = timeout(pause, self.0.changed.notified()).await;
        }
    }

    /// Makes sure at shutdown that the files have the keys in use, and logs a warning if they remain unsaved.
    pub(in crate::driver) async fn finish(&self) {
        if !self.can_save() {
            return;
        }

        let stored = self.run_blocking(|shared| {
            shared.retry_file_write();
            shared.undo_reset_of_file();
            shared.repair_stored_keyring();
        });
        // The job records its result in `write_error`.
        let _ = timeout(STORE_TIMEOUT, stored).await;
        if let Some(reason) = &self.0.state().write_error {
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
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn retired(&self) -> Option<MutexGuard<'_, RetiredKeys>> {
        Some(
            self.retired
                .as_ref()?
                .lock()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }
}

impl std::fmt::Debug for KeyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyStore").finish_non_exhaustive()
    }
}

const NO_KEY_WARNING: &str = "This agent runs without a key";

fn unsaved_warning(files: impl std::fmt::Display, reason: &str) -> String {
    format!(
        "Failed to store the keyring in {files}: {reason}. The agent keeps retrying; until it succeeds, a restart \
         loses the latest key changes"
    )
}

fn fingerprints(ring: &Keyring) -> Vec<Fingerprint> {
    ring.keys().map(Key::fingerprint).collect()
}

#[cfg(test)]
mod tests;
