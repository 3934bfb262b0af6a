//! The jobs that read and write the key store's files. They block, so [`super::KeyStore`] runs them on another thread.

use std::path::Path;

use fyrd_keys::{Fingerprint, Keyring, file};
use tracing::{info, warn};

use super::{Shared, fingerprints, unsaved_warning};
use crate::go;
use crate::problem::Problem;

impl Shared {
    /// Writes `new` as the stored keyring. On failure, tries to restore `old` and returns the error.
    pub(super) fn store_or_fail(&self, old: &Keyring, new: &Keyring) -> Result<(), Problem> {
        let key = self.state().storage_key.clone();
        let (stored, mut key) = self.stored.as_ref().zip(key).ok_or("there is no snapshot")?;
        let failed = |error| format!("write {}: {}", stored.pattern(), go::os_error(&error));
        let before = key.encrypt(old).map_err(failed)?;

        let is_replaced = !new.holds_back()
            && old.is_held(new.primary())
            && new.primary().fingerprint() != key.configured();
        key.is_exposed |= is_replaced;
        let content = key.encrypt(new).map_err(failed)?;

        if let Err(error) = stored.store(&content) {
            // The first copy may already have the new content, so restore the old one. If that fails too, the
            // first write has most likely failed as well.
            let _ = stored.store(&before);
            return Err(failed(error).into());
        }

        let mut state = self.state();
        state.record_keys(new);
        state.storage_key = Some(key);
        state.expected_file_content = Some(content);
        state.unused = None;
        state.write_error = None;
        if is_replaced && let Some(warning) = state.exposure_warning() {
            warn!(target: "agent", "{warning}");
        }
        self.changed.notify_one();
        Ok(())
    }

    /// Rewrites each copy of the stored keyring that is missing, damaged or out of date.
    pub(super) fn repair_stored_keyring(&self) {
        let content = self.state().expected_file_content.clone();
        let (Some(stored), Some(content)) = (&self.stored, content) else {
            return;
        };

        // After a failed sync, a copy can have the right content without being on the disk.
        let has_write_failed = self.state().has_write_failed;
        let result = if has_write_failed {
            stored.rewrite(&content)
        } else {
            stored.store(&content)
        };
        let mut state = self.state();
        state.has_write_failed = result.is_err();
        if state.expected_file_content.as_ref() != Some(&content) {
            // The keys have changed again meanwhile.
            return;
        }

        state.write_error = result.err().map(|error| go::os_error(&error));
        let was_logged = state.is_error_logged;
        state.is_error_logged = state.write_error.is_some();
        match (&state.write_error, was_logged) {
            (Some(reason), false) => warn!(target: "agent", "{}", unsaved_warning(stored.pattern(), reason)),
            (None, true) => info!(target: "agent", "The keyring is now stored in {}", stored.pattern()),
            _ => {}
        }
    }

    /// Retries a write of the keyring file that has failed.
    pub(super) fn retry_file_write(&self) {
        let pending_keyring = self.state().pending_keyring.clone();
        if let (Some(path), Some(ring)) = (&self.keyring_file, pending_keyring)
            && file::save(path, &ring).is_ok()
        {
            let mut state = self.state();
            state.pending_keyring = None;
            state.write_error = None;
            state.file_mismatch = None;
            info!(target: "agent", "The keyring is now stored in {}", path.display());
        }
    }

    pub(super) fn reread_configured_key(&self) {
        let is_configured = self.state().storage_key.is_some();
        if is_configured
            && let Some(read) = self.read_configured.get()
            && let Some(key) = read()
        {
            self.state().configured_key = Some(key.fingerprint());
        }
    }

    /// The keyring file, unless it is a pipe, as in `-keyring-file=<(...)`, which cannot be read twice.
    fn readable_file(&self) -> Option<&Path> {
        self.keyring_file
            .as_deref()
            .filter(|path| path.is_file() || !path.exists())
    }

    /// Rewrites the keyring file if another program has put a retired primary key back, which would lock this host out.
    pub(super) fn undo_reset_of_file(&self) {
        if let Some(path) = self.readable_file()
            && let Ok(found) = file::load(path)
            && let Some(ring) = self.retired().and_then(|retired| retired.replacement_for(&found))
        {
            let outcome = match file::save(path, &ring) {
                Ok(()) => "has been rewritten with the keys in use".to_owned(),
                Err(error) => format!("cannot be rewritten: {error}"),
            };
            warn!(
                target: "agent",
                "The keyring file {} was reset to the retired key {}, and {outcome}. Stop the program that overwrites it",
                path.display(),
                found.primary().fingerprint()
            );
        }
    }

    /// Records whether the keyring file still contains the keys in use.
    pub(super) fn verify_file(&self) {
        let Some(path) = self.readable_file() else {
            return;
        };

        let found = file::load(path).map(|ring| fingerprints(&ring));
        let mut state = self.state();
        state.file_mismatch = match found {
            Ok(keys) if is_subset_with_same_primary(&keys, &state.keys) && keys.len() == state.keys.len() => {
                None
            }
            Ok(keys) => Some(format!(
                "has changed, so the next restart will use different keys: {} instead of {} (primary first)",
                format_list(&keys),
                format_list(&state.keys)
            )),
            Err(error) => Some(format!("cannot be read, so the next restart will fail: {error}")),
        };
    }

    pub(super) fn delete_obsolete(&self) {
        let Some(stored) = &self.stored else {
            return;
        };
        if !self.state().has_obsolete_keyring() {
            return;
        }

        let result = stored.delete();
        let files = stored.pattern();
        let mut state = self.state();
        match result {
            Ok(()) => {
                state.unused = None;
                info!(target: "agent", "Deleted the unused stored keyring {files}");
            }
            Err(error) if !state.is_error_logged => {
                state.is_error_logged = true;
                let reason = go::os_error(&error);
                warn!(target: "agent", "Failed to delete the unused stored keyring {files}: {reason}; retrying");
            }
            Err(_) => {}
        }
    }
}

/// True if both lists have the same primary key, and `all` has each key of `some`.
fn is_subset_with_same_primary(some: &[Fingerprint], all: &[Fingerprint]) -> bool {
    some.first() == all.first() && some.iter().all(|key| all.contains(key))
}

fn format_list(keys: &[Fingerprint]) -> String {
    let keys: Vec<String> = keys.iter().map(Fingerprint::to_string).collect();
    keys.join(", ")
}

/// Saves `new` to the keyring file. If that fails after the file was replaced, restores `old`; if that fails
/// too, the error says so.
pub(super) fn save_file(path: &Path, old: &Keyring, new: &Keyring) -> Result<(), Problem> {
    let Err(error) = file::save(path, new) else {
        return Ok(());
    };
    let replaced = file::load(path).is_ok_and(|found| found.keys().eq(new.keys()));
    if replaced && let Err(again) = file::save(path, old) {
        return Err(format!(
            "{error}; the file now holds the changed keyring, and restoring the old one failed: {again}"
        )
        .into());
    }
    Err(error.to_string().into())
}
