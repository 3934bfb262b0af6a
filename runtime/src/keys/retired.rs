//! Remembers the primary keys that key commands have replaced, to recognise a keyring file that another program has
//! reset (docs/internals/keyring.md#a-keyring-file-that-was-reset).
//!
//! The list is a file beside the keyring file. Each line has a fingerprint: first that of the primary key, then those of
//! the retired keys, newest first.

use std::path::{Path, PathBuf};

use fyrd_keys::replace::{self, Access};
use fyrd_keys::{Key, Keyring};
use tracing::warn;

/// The length of the list. With a weekly rotation, it covers twenty years.
const KEYS_MAX: usize = 1024;

pub(super) struct RetiredKeys {
    path: PathBuf,
    /// The keys in use.
    ring: Keyring,
    /// The fingerprints of the former primary keys, newest first.
    retired: Vec<String>,
}

impl RetiredKeys {
    /// Reads the list of a keyring file that has the keys `ring`. A list that ends in another primary key is discarded:
    /// the operator has edited the file, and may have to revert that to any earlier key.
    pub fn open(keyring_file: &Path, ring: Keyring) -> RetiredKeys {
        let mut path = keyring_file.as_os_str().to_owned();
        path.push(".retired-keys");
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let mut lines = text.lines().map(str::to_owned);
        let last_primary = lines.next();

        let mut list = RetiredKeys {
            path: path.into(),
            ring,
            retired: lines.take(KEYS_MAX).collect(),
        };
        replace::sweep(&list.path);
        if last_primary.is_some_and(|last| last != fingerprint(list.ring.primary())) {
            list.retired.clear();
            list.save();
        }
        list
    }

    /// Records the result of a key command.
    pub fn record_change(&mut self, new: &Keyring) {
        let old = std::mem::replace(&mut self.ring, new.clone());
        if old.primary() == new.primary() {
            return;
        }

        let primary = fingerprint(new.primary());
        self.retired.retain(|retired| *retired != primary);
        self.retired.insert(0, fingerprint(old.primary()));
        self.retired.truncate(KEYS_MAX);
        self.save();
    }

    /// The keys to write over a keyring file that has the keys `found`; `None` unless its primary key is retired. They
    /// include the unknown keys of that file, which the operator may have added.
    pub fn replacement_for(&self, found: &Keyring) -> Option<Keyring> {
        let is_retired = |key: &Key| self.retired.contains(&fingerprint(key));
        if !is_retired(found.primary()) {
            return None;
        }

        let mut ring = self.ring.clone();
        for unknown in found.keys().filter(|key| !is_retired(key)) {
            // A full keyring has no room for the key, and the keys in use matter more.
            let _ = ring.install(unknown.clone());
        }
        Some(ring)
    }

    fn save(&self) {
        let text = format!(
            "{}\n{}",
            fingerprint(self.ring.primary()),
            self.retired.join("\n")
        );
        // The list matters only once the old key is removed, and that change syncs this directory.
        if let Err(error) = replace::replace_bytes_lazily(&self.path, Access::Owner, text.as_bytes()) {
            let path = self.path.display();
            warn!(target: "agent", "Failed to record the retired keys in {path}: {}", crate::go::os_error(&error.source));
        }
    }
}

fn fingerprint(key: &Key) -> String {
    key.fingerprint().to_string()
}
