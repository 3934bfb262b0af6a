//! The storage of an agent with a keyring file. A change that cannot be saved there is refused.
//!
//! A step of a rotation that excludes a host is always applied, and its write is retried, so that a full disk cannot
//! keep a stolen host in the cluster.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use fyrd_keys::{Fingerprint, Keyring, file};
use tracing::{info, warn};

use super::lock;
use super::retired::RetiredKeys;
use super::storage::{Durability, KeyChange, Report, Storage, fingerprints, unsaved_warning};
use crate::members::report::KeysAtRestart;
use crate::problem::Problem;

pub(super) struct KeyringFile {
    path: PathBuf,
    /// Only disk jobs lock it.
    retired: Mutex<RetiredKeys>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The keys in use, the primary first.
    keys: Vec<Fingerprint>,
    /// The keys in use and the error, if a rotation that excludes a host could not write them.
    unsaved: Option<(Keyring, String)>,
    /// How the file differs from the keys in use.
    mismatch: Option<String>,
}

impl KeyringFile {
    /// The storage for a file that has these keys.
    pub fn open(path: PathBuf, ring: &Keyring) -> KeyringFile {
        KeyringFile {
            retired: Mutex::new(RetiredKeys::open(&path, ring.clone())),
            state: Mutex::new(State {
                keys: fingerprints(ring),
                ..State::default()
            }),
            path,
        }
    }

    /// False for a pipe, as in `-keyring-file=<(...)`, which cannot be read twice.
    fn can_be_reread(&self) -> bool {
        self.path.is_file() || !self.path.exists()
    }

    /// Rewrites the file if another program has put a retired primary key back, which would lock this host out.
    fn undo_reset(&self) {
        if self.can_be_reread()
            && let Ok(found) = file::load(&self.path)
            && let Some(ring) = lock(&self.retired).replacement_for(&found)
        {
            let outcome = match file::save(&self.path, &ring) {
                Ok(()) => "has been rewritten with the keys in use".to_owned(),
                Err(error) => format!("cannot be rewritten: {error}"),
            };
            warn!(
                target: "agent",
                "The keyring file {} was reset to the retired key {}, and {outcome}. Stop the program that overwrites it",
                self.path.display(),
                found.primary().fingerprint()
            );
        }
    }
}

impl Storage for KeyringFile {
    fn location(&self) -> Option<String> {
        Some(self.path.display().to_string())
    }

    fn main_file(&self) -> Option<PathBuf> {
        Some(self.path.clone())
    }

    fn accept(&self, _: &KeyChange) -> Result<Durability, Problem> {
        Ok(Durability::Required)
    }

    fn write(&self, change: &KeyChange) -> Result<(), Problem> {
        let unsaved = match save_file(&self.path, &change.old, &change.new) {
            Ok(()) => None,
            Err(problem) if change.is_exclusive() => {
                let reason = problem.to_string();
                warn!(target: "agent", "{}", unsaved_warning(self.path.display(), &reason));
                Some((change.new.clone(), reason))
            }
            Err(problem) => return Err(problem),
        };

        lock(&self.retired).record_change(&change.new);
        *lock(&self.state) = State {
            keys: fingerprints(&change.new),
            unsaved,
            mismatch: None,
        };
        Ok(())
    }

    fn write_error(&self) -> Option<String> {
        let state = lock(&self.state);
        state.unsaved.as_ref().map(|(_, reason)| reason.clone())
    }

    fn needs_repairs(&self) -> bool {
        lock(&self.state).unsaved.is_some()
    }

    fn repair(&self) {
        let unsaved = lock(&self.state).unsaved.clone();
        if let Some((ring, _)) = unsaved
            && file::save(&self.path, &ring).is_ok()
        {
            let mut state = lock(&self.state);
            state.unsaved = None;
            state.mismatch = None;
            info!(target: "agent", "The keyring is now stored in {}", self.path.display());
        }
    }

    fn has_files(&self) -> bool {
        true
    }

    fn verify(&self) {
        if !self.can_be_reread() {
            return;
        }

        let found = file::load(&self.path).map(|ring| fingerprints(&ring));
        let mut state = lock(&self.state);
        state.mismatch = match found {
            Ok(keys) if are_same_keys(&keys, &state.keys) => None,
            Ok(keys) => Some(format!(
                "has changed, so the next restart will use different keys: {} instead of {} (primary first)",
                format_list(&keys),
                format_list(&state.keys)
            )),
            Err(error) => Some(format!("cannot be read, so the next restart will fail: {error}")),
        };
    }

    fn reload(&self) {
        self.undo_reset();
        self.verify();
    }

    fn finish(&self) {
        self.repair();
        self.undo_reset();
    }

    fn was_primary(&self, _: Fingerprint) -> bool {
        false
    }

    fn report(&self, keys: &[Fingerprint]) -> Report {
        let file = self.path.display();
        let state = lock(&self.state);
        let at_restart = match (&state.unsaved, &state.mismatch, keys.first()) {
            (Some((_, reason)), ..) => Some((KeysAtRestart::Unsaved, unsaved_warning(&file, reason))),
            (None, Some(mismatch), Some(primary)) => {
                let warning = format!(
                    "The keyring file {file} {mismatch}. If that was not intended, rewrite it with the keys in \
                     use: run 'fyrd keys use {primary}'"
                );
                Some((KeysAtRestart::FileChanged, warning))
            }
            _ => None,
        };
        Report {
            source: format!("keyring file {file}"),
            stored_keyring: None,
            configured_key: None,
            at_restart,
            is_exposed: false,
        }
    }
}

/// True if both lists have the same primary key, and the same other keys in any order.
fn are_same_keys(a: &[Fingerprint], b: &[Fingerprint]) -> bool {
    a.first() == b.first() && a.len() == b.len() && a.iter().all(|key| b.contains(key))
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
