//! Chooses the keys at the start, and where their changes go (docs/internals/keyring.md#the-keys-at-startup).

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use fyrd_keys::Keyring;
use fyrd_keys::stored::{Found, StorageKey, StoredKeyring};
use tracing::{info, warn};

use super::configured_key::ConfiguredKey;
use super::keyring_file::KeyringFile;
use super::storage::{KeyChange, Storage, fingerprints};
use super::unused::{Reason, UnusedKeyring};
use super::{HostKeyFiles, KeyStore, NO_KEY_WARNING, Shared, State};
use crate::problem::Problem;
use crate::snapshot::placement::{CardKeeper, KeyHistory};

impl KeyStore {
    /// Opens the store. If the configured key in `ring` decrypts a stored keyring, that keyring replaces it.
    /// Call this while holding the snapshot's lock.
    pub(crate) fn open(
        ring: &mut Option<Keyring>,
        file: Option<PathBuf>,
        snapshot: Option<&Path>,
        history: KeyHistory,
    ) -> Result<KeyStore, Problem> {
        let mut shared = Shared::default();
        let mut state = State {
            abandoned: history.abandoned,
            ..State::default()
        };
        match (ring.as_mut(), file) {
            (Some(ring), Some(file)) => shared.use_keyring_file(file, ring, snapshot, &mut state)?,
            (Some(ring), None) => {
                shared.use_configured_key(ring, snapshot, &mut state)?;
                if let Some(inherited) = history.inherited {
                    shared.inherit(ring, inherited, &mut state)?;
                }
            }
            (None, _) => state
                .missing_key_reasons
                .extend(snapshot.and_then(warn_of_stored_keyring)),
        }

        state.keys = ring.as_ref().map_or_default(fingerprints);
        shared.primary_at_start = state.keys.first().copied();
        shared.state = Mutex::new(state);
        shared.card = snapshot
            .zip(history.agent)
            .map(|(path, agent)| CardKeeper::new(path, agent));
        // Inherited keys are stored by now. With only the card, the next start would use the configured key.
        shared.update_card();
        shared.warn_if_exposed();
        Ok(KeyStore(Arc::new(shared)))
    }
}

impl Shared {
    fn use_keyring_file(
        &mut self,
        file: PathBuf,
        ring: &Keyring,
        snapshot: Option<&Path>,
        state: &mut State,
    ) -> Result<(), Problem> {
        self.host_key_files = Some(HostKeyFiles::beside(&file));
        self.storage = Box::new(KeyringFile::open(file, ring));
        let Some(snapshot) = snapshot else {
            return Ok(());
        };

        if let Some(old) = HostKeyFiles::find_in_snapshot(snapshot, ring)
            && let Some(new) = &self.host_key_files
            && let Err(error) = old.move_from_snapshot(snapshot, new)
        {
            warn!(target: "agent", "Failed to move the host key from the snapshot to the keyring file's directory: {error}");
            // A new key would take its place for good.
            self.host_key_files = None;
        }

        let files = StoredKeyring::in_directory(snapshot);
        let reason = match files.load(None).map_err(|error| error.to_string())? {
            Found::Nothing => return Ok(()),
            Found::OtherKey(_) => Reason::KeyringFile,
            _ => Reason::Damaged,
        };
        state.unused = Some(warn_of_unused(files, reason, "the keyring file"));
        Ok(())
    }

    /// Replaces `ring` with the stored keyring if its key decrypts that, and logs which keys are used.
    fn use_configured_key(
        &mut self,
        ring: &mut Keyring,
        snapshot: Option<&Path>,
        state: &mut State,
    ) -> Result<(), Problem> {
        let configured = ring.primary().clone();
        let instead = format!("the configured key {}", configured.fingerprint());
        let files = snapshot.map(StoredKeyring::in_directory);
        let mut storage_key = StorageKey::derive(&configured);
        let mut stored_content = None;

        if let Some(files) = &files {
            let unused = |reason| Some(warn_of_unused(files.clone(), reason, &instead));
            match files.load(Some(&configured)).map_err(|error| error.to_string())? {
                Found::Nothing => {}
                Found::Keys {
                    ring: stored,
                    key,
                    content,
                    is_only_copy,
                } => {
                    if !stored.keys().eq([&configured]) {
                        info!(target: "agent", "Using the stored keyring ({}) instead of {instead}", summary(&stored));
                    }
                    if is_only_copy {
                        warn!(target: "agent", "One copy of the stored keyring is damaged or out of date; nothing is lost");
                    }
                    if *stored.primary() == configured && key.stored_under() != storage_key.stored_under() {
                        warn!(target: "agent", "{}", NOT_RE_ENCRYPTED_WARNING);
                    }
                    *ring = stored;
                    storage_key = *key;
                    stored_content = Some(content);
                }
                Found::OtherKey(fingerprint) => state.unused = unused(Reason::OtherKey(fingerprint)),
                _ => state.unused = unused(Reason::Damaged),
            }
        }

        self.host_key_files = snapshot.map(|snapshot| HostKeyFiles::in_snapshot(snapshot, &storage_key));
        let reader = Arc::clone(&self.key_reader);
        self.storage = Box::new(ConfiguredKey::new(files, storage_key, stored_content, reader));
        Ok(())
    }

    /// Replaces `ring` with the newer keys of another snapshot, and stores them like those of a rotation.
    fn inherit(
        &self,
        ring: &mut Keyring,
        (from, new): (PathBuf, Keyring),
        state: &mut State,
    ) -> Result<(), Problem> {
        info!(
            target: "agent",
            "The configured key has been replaced. Using the keyring of the snapshot {} ({})",
            from.display(),
            summary(&new)
        );
        let change = KeyChange {
            old: std::mem::replace(ring, new.clone()),
            new,
            is_manual: false,
        };
        self.storage.accept(&change)?;
        state.unused = None;
        self.storage.write(&change)
    }
}

const NOT_RE_ENCRYPTED_WARNING: &str = "The stored keyring could not be re-encrypted, so earlier keys still open it. \
    Restart the agent once its disk can be written";

/// Returns the reason to suspect that an agent without a key was meant to have one, if there is a stored keyring.
fn warn_of_stored_keyring(snapshot: &Path) -> Option<String> {
    let files = StoredKeyring::in_directory(snapshot);
    if !files.exists() {
        return None;
    }
    let reason = format!(
        "the stored keyring {} is not used; configure the key",
        files.pattern()
    );
    warn!(target: "agent", "{NO_KEY_WARNING}: {reason}");
    Some(reason)
}

fn warn_of_unused(files: StoredKeyring, reason: Reason, instead: &str) -> UnusedKeyring {
    let unused = UnusedKeyring::new(files, reason);
    warn!(target: "agent", "Using {instead}. The stored keyring {}", unused.describe_with_retention());
    unused
}

fn summary(ring: &Keyring) -> String {
    format!("keys: {}, primary: {}", ring.len(), ring.primary().fingerprint())
}

impl Default for Box<dyn Storage> {
    fn default() -> Self {
        Box::new(ConfiguredKey::default())
    }
}
