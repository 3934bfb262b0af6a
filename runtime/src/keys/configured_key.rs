//! The storage of an agent with a configured key: the *stored keyring* in its snapshot, or else its memory
//! (docs/keys.md#the-stored-keyring).
//!
//! If a write fails, the change is applied anyway and the write is retried, so that a broken disk does not block the
//! operator. A manual change is refused instead, because a restart would restore a key that may be stolen.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use fyrd_keys::stored::{Content, StorageKey, StoredKeyring};
use fyrd_keys::{Fingerprint, Key, Keyring, file};
use tracing::{info, warn};

use super::lock;
use super::storage::{Durability, KeyChange, Report, Storage, unsaved_warning};
use crate::go;
use crate::members::report::KeysAtRestart;
use crate::problem::Problem;

/// Reads the key from the configuration as it is now, which the next start would use.
pub(super) type KeyReader = Arc<OnceLock<Box<dyn Fn() -> Option<Key> + Send + Sync>>>;

/// The default is the storage of an agent without a key.
#[derive(Default)]
pub(super) struct ConfiguredKey {
    /// The files in the snapshot, if there is one.
    files: Option<StoredKeyring>,
    reader: KeyReader,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The key that encrypts the stored keyring.
    storage_key: Option<StorageKey>,
    /// The key that the next start will find in its configuration.
    configured_key: Option<Fingerprint>,
    /// The encrypted bytes that the files should contain; `None` if nothing is stored yet.
    content: Option<Content>,
    /// Why the last key change has not reached the disk; `None` if it has.
    write_error: Option<String>,
    /// True if the last write has failed, and was not just slow.
    has_write_failed: bool,
    /// True once a failed write has been logged.
    is_error_logged: bool,
}

impl ConfiguredKey {
    /// The storage for files that have this content, or none yet.
    pub fn new(
        files: Option<StoredKeyring>,
        storage_key: StorageKey,
        content: Option<Content>,
        reader: KeyReader,
    ) -> ConfiguredKey {
        let state = State {
            configured_key: Some(storage_key.configured()),
            storage_key: Some(storage_key),
            content,
            ..State::default()
        };
        ConfiguredKey {
            files,
            reader,
            state: Mutex::new(state),
        }
    }

    /// Writes the new keyring. On failure, tries to restore the old one and returns the error.
    fn store_or_fail(&self, files: &StoredKeyring, change: &KeyChange) -> Result<(), Problem> {
        let mut key = lock(&self.state).storage_key.clone().ok_or("there is no key")?;
        let failed = |error| format!("write {}: {}", files.pattern(), go::os_error(&error));
        let before = key.encrypt(&change.old).map_err(failed)?;
        let content = encrypt(&mut key, change).map_err(failed)?;

        if let Err(error) = files.store(&content) {
            // The first copy may already have the new content, so restore the old one. If that fails too, the
            // first write has most likely failed as well.
            let _ = files.store(&before);
            return Err(failed(error).into());
        }

        let mut state = lock(&self.state);
        state.storage_key = Some(key);
        state.content = Some(content);
        state.write_error = None;
        Ok(())
    }

    /// If the next start will not have this primary key, returns the reason and a warning for the operator.
    fn restart_warning(&self, state: &State, primary: Fingerprint) -> Option<(KeysAtRestart, String)> {
        let configured = state.configured_key?;
        let is_reconfigured = !state.storage_key.as_ref()?.opens_with(configured);
        if !is_reconfigured && let Some(files) = &self.files {
            let warning = unsaved_warning(files.pattern(), state.write_error.as_ref()?);
            return Some((KeysAtRestart::Unsaved, warning));
        }

        let (at_restart, advice) = if is_reconfigured {
            (
                KeysAtRestart::Reconfigured,
                "Put the cluster's current key into the configuration, then reload",
            )
        } else {
            (
                KeysAtRestart::NoStorage,
                "Put the cluster's current key into the configuration; with a snapshot, later key changes \
                 survive a restart",
            )
        };
        let warning = format!(
            "The next restart will use the configured key {configured} instead of the key in use, {primary}. {advice}"
        );
        (configured != primary).then_some((at_restart, warning))
    }
}

impl Storage for ConfiguredKey {
    fn location(&self) -> Option<String> {
        self.files.as_ref().map(StoredKeyring::pattern)
    }

    fn main_file(&self) -> Option<PathBuf> {
        self.files.as_ref().map(StoredKeyring::first_copy)
    }

    fn accept(&self, change: &KeyChange) -> Result<Durability, Problem> {
        if self.files.is_none() {
            return Ok(Durability::Retried);
        }
        if change.is_manual {
            return Ok(Durability::Required);
        }

        let mut state = lock(&self.state);
        // Each encryption gives other bytes. A slow disk would never catch up with a rotation that repeats a step.
        let is_unchanged = state.content.is_some() && is_same_keyring(&change.old, &change.new);
        if !is_unchanged && let Some(key) = &mut state.storage_key {
            state.content = Some(encrypt(key, change).map_err(|error| go::os_error(&error))?);
            state.write_error = Some("the disk is not responding".to_owned());
        }
        Ok(Durability::Retried)
    }

    fn write(&self, change: &KeyChange) -> Result<(), Problem> {
        if let Some(files) = &self.files
            && change.is_manual
        {
            return self.store_or_fail(files, change);
        }
        self.repair();
        self.reload();
        Ok(())
    }

    fn write_error(&self) -> Option<String> {
        lock(&self.state).write_error.clone()
    }

    fn needs_repairs(&self) -> bool {
        self.has_files()
    }

    fn repair(&self) {
        let content = lock(&self.state).content.clone();
        let (Some(files), Some(content)) = (&self.files, content) else {
            return;
        };

        // After a failed sync, a copy can have the right content without being on the disk.
        let has_write_failed = lock(&self.state).has_write_failed;
        let result = if has_write_failed {
            files.rewrite(&content)
        } else {
            files.store(&content)
        };
        let mut state = lock(&self.state);
        state.has_write_failed = result.is_err();
        if state.content.as_ref() != Some(&content) {
            // The keys have changed again meanwhile.
            return;
        }

        state.write_error = result.err().map(|error| go::os_error(&error));
        let was_logged = state.is_error_logged;
        state.is_error_logged = state.write_error.is_some();
        match (&state.write_error, was_logged) {
            (Some(reason), false) => warn!(target: "agent", "{}", unsaved_warning(files.pattern(), reason)),
            (None, true) => info!(target: "agent", "The keyring is now stored in {}", files.pattern()),
            _ => {}
        }
    }

    fn has_files(&self) -> bool {
        lock(&self.state).content.is_some()
    }

    fn verify(&self) {
        self.repair();
    }

    fn reload(&self) {
        let has_key = lock(&self.state).storage_key.is_some();
        if has_key
            && let Some(read) = self.reader.get()
            && let Some(key) = read()
        {
            lock(&self.state).configured_key = Some(key.fingerprint());
        }
    }

    fn finish(&self) {
        self.repair();
    }

    fn was_primary(&self, key: Fingerprint) -> bool {
        let state = lock(&self.state);
        state
            .storage_key
            .as_ref()
            .is_some_and(|storage| storage.was_primary(key))
    }

    fn report(&self, keys: &[Fingerprint]) -> Report {
        let state = lock(&self.state);
        let is_stored = state.content.is_some();
        let source = match state.storage_key.as_ref().map(StorageKey::configured) {
            Some(key) if keys == [key] => "configured key".to_owned(),
            Some(key) if is_stored => format!("stored keyring, in place of the configured key {key}"),
            _ => "key changes since the start, in memory only".to_owned(),
        };
        Report {
            source,
            stored_keyring: if is_stored { self.location() } else { None },
            configured_key: state.configured_key,
            at_restart: keys
                .first()
                .and_then(|primary| self.restart_warning(&state, *primary)),
            is_exposed: state.storage_key.as_ref().is_some_and(|key| key.is_exposed),
        }
    }
}

/// The content of the files after a change. It records whether a stolen key opens them.
fn encrypt(key: &mut StorageKey, change: &KeyChange) -> std::io::Result<Content> {
    key.is_exposed |= change.removes_stolen_keys() && change.new.primary().fingerprint() != key.configured();
    key.encrypt(&change.new)
}

fn is_same_keyring(a: &Keyring, b: &Keyring) -> bool {
    file::to_json(a) == file::to_json(b)
}
