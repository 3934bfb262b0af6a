//! Reports where the keys in use come from, and whether the next start will have them.

use std::time::Duration;

use fyrd_keys::Fingerprint;

use super::{KeyStore, NO_KEY_WARNING, Shared, State, lock};
use crate::members::report::KeysAtRestart;
use fyrd_core::serf::keyring::Storage;

/// The state of a [`KeyStore`], without secrets.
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

impl KeyStore {
    /// Checks the files, and whether another keyring could be saved, in time to answer a query with this timeout.
    pub(crate) async fn check(self, query_timeout: Duration) {
        self.status_after_write(query_timeout).await;
        self.cannot_save_file().await;
    }

    /// What the last save or check has shown.
    pub(crate) fn storage(&self) -> Storage {
        let cannot_save = lock(&self.0.state).cannot_save_file;
        match self.0.status().at_restart {
            _ if cannot_save => Storage::Failing,
            KeysAtRestart::Unsaved => Storage::Failing,
            KeysAtRestart::Kept => Storage::Durable,
            _ => Storage::Volatile,
        }
    }
}

impl Shared {
    pub(super) fn status(&self) -> KeyStoreStatus {
        let state = lock(&self.state);
        let report = self.storage.report(&state.keys);
        let (at_restart, restart_warning) = match report.at_restart {
            Some((at_restart, warning)) => (at_restart, Some(warning)),
            None => (KeysAtRestart::Kept, None),
        };
        let refusal = self.new_key_refusal.get().map(|reason| format!("none: {reason}"));

        KeyStoreStatus {
            source: report.source,
            stored_keyring_note: match &state.unused {
                Some(unused) => Some(unused.describe_with_retention()),
                None => report.stored_keyring.or(refusal),
            },
            at_restart,
            restart_warning,
            security_warning: match state.missing_key_reasons.as_slice() {
                [] if report.is_exposed => exposure_warning(&state),
                [] => None,
                signs => Some(format!("{NO_KEY_WARNING}: {}", signs.join("; "))),
            },
            newest_key: state
                .newest_key
                .filter(|key| state.keys.len() > 1 && state.keys.contains(key)),
        }
    }

    /// A hint for a failed join, if the stored keyring is unusable or its primary key is not the configured key.
    pub(super) fn join_hint(&self) -> Option<String> {
        let state = lock(&self.state);
        if let Some(unused) = &state.unused {
            return Some(format!("The stored keyring {}.", unused.describe()));
        }

        let report = self.storage.report(&state.keys);
        let files = report.stored_keyring?;
        let primary = *state.keys.first()?;
        let configured = report.configured_key?;
        (primary != configured).then(|| {
            format!(
                "This agent used the key {primary} from its stored keyring instead of the configured key \
                 {configured}, which is normal after a rotation. Keep {files} unless 'fyrd keys list' on a \
                 member shows that the cluster uses {configured}; in that case, delete them."
            )
        })
    }
}

/// The warning that a stolen key still decrypts the snapshot's keys. It lasts until the agent is restarted with the new key
/// in its configuration.
fn exposure_warning(state: &State) -> Option<String> {
    let mut warning = format!(
        "The key was replaced with -without or -here, but the old key still decrypts the stored keyring and the host \
         key. Configure the current key, {}, and restart the agent; after a lock-out, do that only once this host has \
         rejoined",
        state.keys.first()?
    );

    let paths = state.abandoned.iter().map(|path| path.display().to_string());
    let paths: Vec<String> = paths.collect();
    if !paths.is_empty() {
        warning += ". The old key also opens these snapshots, which no agent is using; delete those that you do not need: ";
        warning += &paths.join(", ");
    }
    Some(warning)
}
