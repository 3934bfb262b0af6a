//! Chooses the keys at the start: the configured ones, or those of the stored keyring.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use fyrd_keys::stored::{Found, StorageKey, StoredKeyring};
use fyrd_keys::{Key, Keyring};
use tracing::{info, warn};

use super::retired::RetiredKeys;
use super::unused::Unused;
use super::{KeyStore, NO_KEY_WARNING, Shared, State, fingerprints};
use crate::problem::Problem;

impl KeyStore {
    /// Opens the store. If the configured key in `ring` decrypts a stored keyring, that keyring replaces it.
    /// Call this while holding the snapshot's lock.
    pub(in crate::driver) fn open(
        ring: &mut Option<Keyring>,
        file: Option<PathBuf>,
        snapshot: Option<&Path>,
    ) -> Result<KeyStore, Problem> {
        let configured = if file.is_none() {
            ring.as_ref().map(Keyring::primary)
        } else {
            None
        };
        let mut state = State {
            configured_key: configured.map(Key::fingerprint),
            storage_key: configured.map(StorageKey::derive),
            ..State::default()
        };

        let configured = configured.cloned();
        let stored = snapshot.map(StoredKeyring::in_directory);
        if let Some(stored) = &stored {
            restore(stored, configured.as_ref(), ring, &mut state)?;
        }
        state.keys = ring.as_ref().map(fingerprints).unwrap_or_default();
        if let Some(warning) = state.exposure_warning() {
            warn!(target: "agent", "{warning}");
        }

        let retired = file.as_deref().zip(ring.clone());
        Ok(KeyStore(Arc::new(Shared {
            retired: retired.map(|(file, ring)| Mutex::new(RetiredKeys::open(file, ring))),
            keyring_file: file,
            primary_at_start: state.keys.first().copied(),
            stored,
            state: Mutex::new(state),
            ..Shared::default()
        })))
    }
}

/// Replaces `ring` with the stored keyring if the configured key decrypts it, and logs which keys are used.
fn restore(
    stored: &StoredKeyring,
    key: Option<&Key>,
    ring: &mut Option<Keyring>,
    state: &mut State,
) -> Result<(), Problem> {
    let files = stored.pattern();
    let instead = match (key, &ring) {
        (Some(key), _) => format!("the configured key {}", key.fingerprint()),
        (None, Some(_)) => "the keyring file".to_owned(),
        (None, None) => {
            if stored.exists() {
                let sign = format!("the stored keyring {files} is not used; configure the key");
                warn!(target: "agent", "{NO_KEY_WARNING}: {sign}");
                state.missing_key_reasons.push(sign);
            }
            return Ok(());
        }
    };

    let unused = match stored.load(key).map_err(|error| error.to_string())? {
        Found::Nothing => return Ok(()),
        Found::Keys {
            ring: keys,
            key: storage_key,
            content,
            is_only_copy,
        } => {
            let count = keys.len();
            let primary = keys.primary().fingerprint();
            if !keys.keys().eq(key) {
                info!(target: "agent", "Using the stored keyring (keys: {count}, primary: {primary}) instead of {instead}");
            }
            if is_only_copy {
                warn!(target: "agent", "One copy of the stored keyring is damaged or out of date; nothing is lost");
            }

            *ring = Some(keys);
            state.storage_key = Some(*storage_key);
            state.expected_file_content = Some(content);
            return Ok(());
        }
        Found::OtherKey(_) if key.is_none() => Unused::KeyringFile,
        Found::OtherKey(fingerprint) => Unused::OtherKey(fingerprint),
        _ => Unused::Damaged,
    };

    warn!(target: "agent", "Using {instead}. The stored keyring {}", unused.describe_with_retention(&files));
    state.unused = Some(unused);
    Ok(())
}
