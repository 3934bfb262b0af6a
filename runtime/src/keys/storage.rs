//! The interface between the [`KeyStore`](super::KeyStore) and the place where an agent's keys go.

use std::fmt::Display;
use std::path::PathBuf;

use fyrd_keys::{Fingerprint, Key, Keyring};

use crate::members::report::KeysAtRestart;
use crate::problem::Problem;

/// A keyring file, or a configured key with its stored keyring. The methods that say so block on the disk. The store runs
/// one of those at a time.
pub(super) trait Storage: Send + Sync {
    /// The files, for messages; `None` if changes stay in memory.
    fn location(&self) -> Option<String>;

    /// A file beside which a change creates others.
    fn main_file(&self) -> Option<PathBuf>;

    /// Takes a change before it is written, and says what the write means for it.
    fn accept(&self, change: &KeyChange) -> Result<Durability, Problem>;

    /// Writes an accepted change. Blocks.
    fn write(&self, change: &KeyChange) -> Result<(), Problem>;

    /// Why the last change has not reached the disk; `None` if it has.
    fn write_error(&self) -> Option<String>;

    /// True while [`Storage::repair`] has something to write or to check.
    fn needs_repairs(&self) -> bool;

    /// Repeats a write that has failed, and rewrites damaged files that only the agent writes. Blocks.
    fn repair(&self);

    /// True if [`Storage::verify`] has files to read.
    fn has_files(&self) -> bool;

    /// Compares the files with the keys in use, for the status. Blocks.
    fn verify(&self);

    /// Reads what the operator may have changed: the configured key, or the keyring file. Blocks.
    fn reload(&self);

    /// Makes sure that the next start has the keys in use. Blocks.
    fn finish(&self);

    /// True if the files show that this key has been the primary one.
    fn was_primary(&self, key: Fingerprint) -> bool;

    /// Where these keys, which are in use, come from, and what a restart does to them.
    fn report(&self, keys: &[Fingerprint]) -> Report;
}

pub(super) struct KeyChange {
    pub old: Keyring,
    pub new: Keyring,
    /// True if the change is for this agent alone (`-here`, `recover`).
    pub is_manual: bool,
}

impl KeyChange {
    /// True for a step of a rotation that excludes a host.
    pub fn is_exclusive(&self) -> bool {
        !self.is_manual && (self.old.holds_back() || self.new.holds_back())
    }

    /// True if another key becomes primary, and both keyrings have both keys.
    pub fn is_switch(&self) -> bool {
        let old = self.old.primary();
        let new = self.new.primary();
        old != new && self.old.contains(new) && self.new.contains(old)
    }

    /// True for the last step of a replacement after a theft, which removes the keys that the thief has.
    pub fn removes_stolen_keys(&self) -> bool {
        !self.new.holds_back() && self.old.is_held(self.new.primary())
    }
}

/// What the write means for a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durability {
    /// The change waits for the write, and is refused if that fails.
    Required,
    /// The change waits only briefly. It applies in any case, and the write is repeated.
    Retried,
}

/// A storage's part of the [status](super::KeyStoreStatus).
pub(super) struct Report {
    pub source: String,
    /// The files of the stored keyring, if the keys in use are there.
    pub stored_keyring: Option<String>,
    /// The configured key; `None` with a keyring file.
    pub configured_key: Option<Fingerprint>,
    /// If the next start will not have the keys in use: the reason, and a warning for the operator.
    pub at_restart: Option<(KeysAtRestart, String)>,
    /// True if a key that was replaced after a theft still opens the stored keyring.
    pub is_exposed: bool,
}

pub(super) fn unsaved_warning(files: impl Display, reason: &str) -> String {
    format!(
        "Failed to store the keyring in {files}: {reason}. The agent keeps retrying; until it succeeds, a restart \
         loses the latest key changes"
    )
}

pub(super) fn fingerprints(ring: &Keyring) -> Vec<Fingerprint> {
    ring.keys().map(Key::fingerprint).collect()
}
