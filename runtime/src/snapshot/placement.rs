//! The directories of *default snapshots*, which agents with a key and no snapshot setting keep
//! (docs/internals/storage.md#default-snapshots).
//!
//! ```text
//! STATE/fyrd/NAME-ID-KEY/
//! ```
//!
//! `NAME` is the node name, and `ID` a hash of the node name, the bind port and the label. `KEY` is the fingerprint of
//! the key with which the directory was created. No directory is ever pruned: it may hold the only current key.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use fyrd_keys::Keyring;
use fyrd_keys::replace::{Access, parent, replace_bytes};
use fyrd_keys::stored::{StoredError, StoredKeyring};
use serde::{Deserialize, Serialize};

use super::codec::key_tag;
use super::error::OpenError;
use super::files::{self, file_names, is_missing, short_hash};
use super::names::BINDING_FILE;
use super::{as_owner_of, directory, log};

/// The maximum length of `NAME`, which leaves room within the path limit of Windows.
const MAX_NAME_CHARS: usize = 40;

/// Where an agent gossips. A default snapshot records it, so that the agent finds the snapshot under another name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The bind address.
    pub address: SocketAddr,
    /// The cluster's label; empty if it has none.
    pub label: String,
}

impl Binding {
    fn read(snapshot: &Path) -> Option<Binding> {
        serde_json::from_slice(&fs::read(snapshot.join(BINDING_FILE)).ok()?).ok()
    }

    /// Replaces the binding in a default snapshot that has been moved to a configured path. With the old one, another agent
    /// at that address would take the snapshot for its own.
    pub fn update(&self, snapshot: &Path) {
        if Binding::read(snapshot).is_some() && self.record(snapshot).is_err() {
            // A full disk still allows this.
            let _ = fs::remove_file(snapshot.join(BINDING_FILE));
        }
    }

    pub(super) fn record(&self, snapshot: &Path) -> io::Result<()> {
        if Binding::read(snapshot).as_ref() == Some(self) {
            return Ok(());
        }
        let file = snapshot.join(BINDING_FILE);
        replace_bytes(&file, Access::Owner, &serde_json::to_vec(self)?).map_err(|error| error.source)
    }
}

/// The default snapshots of one user, from the view of one agent. All methods block the thread, and the `find` methods
/// write nothing.
#[derive(Clone, Debug)]
pub struct DefaultSnapshots {
    root: PathBuf,
    /// `NAME-ID-`.
    prefix: String,
    binding: Binding,
}

impl DefaultSnapshots {
    /// The snapshots below this state directory, which need not exist.
    pub fn new(state: &Path, node: &str, binding: Binding) -> DefaultSnapshots {
        let id = short_hash([node, &binding.address.port().to_string(), &binding.label]) >> 32;
        DefaultSnapshots {
            root: state.join("fyrd"),
            prefix: format!("{}{id:08x}-", name_prefix(node)),
            binding,
        }
    }

    /// This agent's snapshot for these keys. Of several, the one that was written last.
    ///
    /// # Errors
    /// If a stored keyring cannot be read. It may be the only one with the cluster's key.
    pub fn find(&self, keys: &Keyring) -> Result<Option<PathBuf>, StoredError> {
        newest_for(keys, self.own())
    }

    /// Any snapshot of this agent, whatever its keys are.
    pub fn find_any(&self) -> Option<PathBuf> {
        self.own().find(|path| is_used(path))
    }

    /// A snapshot of this agent that was created with one of these keys. If [`DefaultSnapshots::find`] does not return it,
    /// that key has been retired since.
    pub fn find_created_with(&self, keys: &Keyring) -> Option<PathBuf> {
        self.own().find(|path| has_first_key(path, keys) && is_used(path))
    }

    /// The link to a moved snapshot that is missing, as on a volume that is not mounted.
    pub fn find_broken_link(&self) -> Option<PathBuf> {
        self.own().find(|path| path.is_symlink() && !is_used(path))
    }

    /// The link that a move to this path has left, under whatever name. The path need not exist.
    pub fn find_link_to(&self, path: &Path) -> Option<PathBuf> {
        let path = std::path::absolute(path).ok()?;
        let existing = files::nearest_existing(&path);
        let real = existing
            .canonicalize()
            .ok()?
            .join(path.strip_prefix(existing).ok()?);
        with_prefix(&self.root, "").find(|link| link.read_link().is_ok_and(|target| target == real))
    }

    /// The snapshot for these keys that an agent with another name has last used at this bind address.
    ///
    /// # Errors
    /// Like [`DefaultSnapshots::find`].
    pub fn find_under_other_name(&self, keys: &Keyring) -> Result<Option<PathBuf>, StoredError> {
        let others = snapshots_in(&self.root, |prefix| !prefix.starts_with(&self.prefix));
        newest_for(
            keys,
            others.filter(|path| Binding::read(path).as_ref() == Some(&self.binding)),
        )
    }

    /// Creates a directory for these keys. One that a failed start has left is used again.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create(&self, keys: &Keyring) -> Result<PathBuf, OpenError> {
        // On Windows, the file that an export has left looks like an unused directory.
        let path = self.first_path(keys, |path| !path.is_file() && !is_used(path));
        let new = path.clone();
        as_owner_of(files::nearest_existing(&path), move || {
            files::make_directories(&new).map_err(OpenError::io("mkdir", &new))
        })?;
        Ok(path)
    }

    /// Gives the snapshot from [`DefaultSnapshots::find_under_other_name`] this agent's name. Returns its new path.
    ///
    /// # Errors
    /// If an agent is using it, or it cannot be renamed.
    pub fn rename(&self, from: &Path, keys: &Keyring) -> Result<PathBuf, OpenError> {
        // Windows cannot rename a directory with an open file, so the lock is not kept.
        directory::lock_to_read(from)?;
        let to = self.first_path(keys, is_missing);
        files::rename(from, &to).map_err(OpenError::io("rename", from))?;
        Ok(to)
    }

    fn own(&self) -> impl Iterator<Item = PathBuf> {
        snapshots_in(&self.root, |prefix| prefix == self.prefix)
    }

    /// `NAME-ID-KEY`, with a number if that is not free. A directory keeps its name after its first key has been retired.
    fn first_path(&self, keys: &Keyring, is_free: impl Fn(&Path) -> bool) -> PathBuf {
        let name = format!("{}{}", self.prefix, keys.primary().fingerprint());
        let taken = file_names(&self.root).len();
        let mut path = self.root.join(&name);
        for number in 2..taken + 2 {
            if is_free(&path) {
                break;
            }
            path = self.root.join(format!("{name}-{number}"));
        }
        path
    }
}

/// The other default snapshots that this node may have written: at other ports, or with other keys.
pub(super) fn siblings(snapshot: &Path, node: &str) -> Vec<PathBuf> {
    let all = with_prefix(parent(snapshot), &name_prefix(node));
    all.filter(|path| path != snapshot).collect()
}

/// The default snapshots whose `NAME-ID-` is wanted. That leaves out backups such as `NAME-ID-KEY.old`, and the plain file
/// that an export for Serf leaves: Serf runs without it, so it lacks the events that Serf has handled.
fn snapshots_in(root: &Path, is_wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = PathBuf> {
    with_prefix(root, "")
        .filter(move |path| split_name(path).is_some_and(|(prefix, _)| is_wanted(prefix)))
        .filter(|path| !path.is_file())
}

/// The parts `NAME-ID-` and `KEY` of a default snapshot's name; `None` for any other name.
fn split_name(path: &Path) -> Option<(&str, &str)> {
    let name = path.file_name()?.to_str()?;
    // Any other number is a fingerprint, or belongs to a backup.
    let is_number = |part: &str| !part.starts_with('0') && matches!(part.parse::<u16>(), Ok(2..1000));
    let name = match name.rsplit_once('-') {
        Some((rest, last)) if is_number(last) => rest,
        _ => name,
    };

    let (prefix, key) = name.split_at(name.rfind('-')? + 1);
    let is_fingerprint = key.len() == 8 && key.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_fingerprint.then_some((prefix, key))
}

fn with_prefix(root: &Path, prefix: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let mut names = file_names(root);
    names.retain(|name| name.starts_with(prefix));
    let root = root.to_owned();
    names.into_iter().map(move |name| root.join(name))
}

/// `NAME-`, in characters that every file system accepts. Windows reserves names such as `con.example`.
fn name_prefix(node: &str) -> String {
    let portable = |character: char| match character {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '-' => character,
        _ => '_',
    };
    let name: String = node.chars().take(MAX_NAME_CHARS).map(portable).collect();
    name + "-"
}

/// False if no node has run from this directory, as after a start that failed to open its ports.
fn is_used(path: &Path) -> bool {
    let Ok(log) = log::read(path) else {
        return true;
    };
    let has_run = match &log.image {
        Some(image) => image.checkpoint.key.is_some() || !image.is_intact,
        None => log.exists || !is_missing(&directory::store_path(path)),
    };
    has_run || StoredKeyring::in_directory(path).exists()
}

fn newest_for(keys: &Keyring, paths: impl Iterator<Item = PathBuf>) -> Result<Option<PathBuf>, StoredError> {
    let mut found = Vec::new();
    for path in paths.filter(|path| is_used(path)) {
        let image = log::read(&path).ok().and_then(|log| log.image);
        let checkpoint = image.map(|image| image.checkpoint).unwrap_or_default();

        let has_last_primary = keys.keys().any(|key| Some(key_tag(Some(key))) == checkpoint.key);
        let opens_keyring = StoredKeyring::in_directory(&path).opens_with_any(keys)?;
        // The name finds a snapshot whose files are damaged. A keyring under another key is left to that key.
        if has_last_primary || opens_keyring.unwrap_or_else(|| has_first_key(&path, keys)) {
            found.push((checkpoint.written, path));
        }
    }
    Ok(found.into_iter().max().map(|(_, path)| path))
}

fn has_first_key(path: &Path, keys: &Keyring) -> bool {
    split_name(path).is_some_and(|(_, first)| keys.keys().any(|key| key.fingerprint().to_string() == first))
}

#[cfg(test)]
mod tests;
