//! Reports where the keys in use come from, and whether the next start will have them.

use fyrd_keys::Fingerprint;
use fyrd_keys::stored::{StorageKey, StoredKeyring};

use super::{NO_KEY_WARNING, Shared, State, unsaved_warning};
use crate::members::report::KeysAtRestart;

/// The state of a [`KeyStore`](super::KeyStore), without secrets.
#[derive(Clone, Debug)]
pub struct KeyStoreStatus {
    /// A description of where the keys in use were loaded from.
    pub source: String,
    /// The path of the stored keyring, with the reason if it is not used; `None` if there is none.
    pub stored_keyring_note: Option<String>,
    /// Whether the next start will have the keys in use.
    pub at_restart: KeysAtRestart,
    /// If the next start will have different keys: why, and what the operator should do.
    pub restart_warning: Option<String>,
    /// A security warning with advice: a replaced key still decrypts the stored keyring, or a key is missing.
    pub security_warning: Option<String>,
    /// The key that was most recently installed in this run, unless it was removed or is the only key.
    pub newest_key: Option<Fingerprint>,
}

impl Shared {
    pub(super) fn status(&self) -> KeyStoreStatus {
        let state = self.state();
        let (at_restart, warning) = match self.restart_warning(&state) {
            Some((at_restart, warning)) => (at_restart, Some(warning)),
            None => (KeysAtRestart::Kept, None),
        };
        let files = self
            .stored
            .as_ref()
            .map(StoredKeyring::pattern)
            .unwrap_or_default();
        let is_stored = state.expected_file_content.is_some();
        let started_with = state.storage_key.as_ref().map(StorageKey::configured);

        KeyStoreStatus {
            source: match (&self.keyring_file, started_with) {
                (Some(file), _) => format!("keyring file {}", file.display()),
                (None, Some(key)) if state.keys == [key] => "configured key".to_owned(),
                (None, Some(key)) if is_stored => {
                    format!("stored keyring, in place of the configured key {key}")
                }
                (None, _) => "key changes since the start, in memory only".to_owned(),
            },
            stored_keyring_note: match &state.unused {
                Some(unused) => Some(unused.describe_with_retention(&files)),
                None if is_stored => Some(files),
                None => self.new_key_refusal.get().map(|reason| format!("none: {reason}")),
            },
            at_restart,
            restart_warning: warning,
            security_warning: match state.missing_key_reasons.as_slice() {
                [] => state.exposure_warning(),
                signs => Some(format!("{NO_KEY_WARNING}: {}", signs.join("; "))),
            },
            newest_key: state
                .newest_key
                .filter(|key| state.keys.len() > 1 && state.keys.contains(key)),
        }
    }

    /// If the next start will not have the keys in use, returns the reason and a warning for the operator.
    fn restart_warning(&self, state: &State) -> Option<(KeysAtRestart, String)> {
        let primary = state.keys.first()?;
        if let Some(file) = &self.keyring_file {
            if let Some(reason) = &state.write_error {
                return Some((KeysAtRestart::Unsaved, unsaved_warning(file.display(), reason)));
            }
            let file = file.display();
            let mismatch = state.file_mismatch.as_ref()?;
            let warning = format!(
                "The keyring file {file} {mismatch}. If that was not intended, rewrite it with the keys in \
                 use: run 'fyrd keys use {primary}'"
            );
            return Some((KeysAtRestart::FileChanged, warning));
        }

        let configured = state.configured_key?;
        let is_reconfigured = !state.storage_key.as_ref()?.opens_with(configured);
        if !is_reconfigured && let Some(stored) = &self.stored {
            let warning = unsaved_warning(stored.pattern(), state.write_error.as_ref()?);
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
        (configured != *primary).then_some((at_restart, warning))
    }
}
