//! The directories of default snapshots, and their names.
//!
//! ```text
//! STATE/fyrd/NAME-ID-KEY/
//! ```
//!
//! `NAME` is the node name, `ID` a hash of the node name, the bind port and the label, and `KEY` the fingerprint of the
//! key. All three date from the directory's creation: it is never renamed, which would fail in a container's image.

use std::path::{Path, PathBuf};

use fyrd_keys::replace::parent;
use fyrd_keys::stored::StoredKeyring;

use crate::snapshot::directory;
use crate::snapshot::files::{file_names, is_missing, short_hash};
use crate::snapshot::format::log::LogState;
use crate::snapshot::names::Entry;

/// The directory of the default snapshots, below a state directory.
pub(super) const ROOT: &str = "fyrd";

/// The maximum length of `NAME`, which leaves room within the path limit of Windows.
const MAX_NAME_CHARS: usize = 40;

/// True if the path is missing, or is a directory without a store and a log.
pub fn is_vacant(path: &Path) -> bool {
    let is_state = |name: &String| Entry::of(path, name) == Entry::State;
    // A link whose target is missing does not exist either.
    matches!(path.try_exists(), Ok(false))
        || path.read_dir().is_ok() && !file_names(path).iter().any(is_state)
}

/// False if no node has run from this directory, as after a start that failed to open its ports.
pub(super) fn has_been_used(path: &Path, log: &LogState) -> bool {
    let has_run = match &log.image {
        Some(image) => image.checkpoint.key.is_some() || !image.is_intact,
        None => log.exists || !is_missing(&directory::store_path(path)),
    };
    has_run || StoredKeyring::in_directory(path).exists()
}

/// `NAME-ID-`.
pub(super) fn prefix(node: &str, port: u16, label: &str) -> String {
    let id = short_hash([node, &port.to_string(), label]) >> 32;
    format!("{}{id:08x}-", name_prefix(node))
}

/// The other directories that were created for this node name, beside a default snapshot.
pub(in crate::snapshot) fn siblings(snapshot: &Path, node: &str) -> Vec<PathBuf> {
    let root = parent(snapshot);
    let prefix = name_prefix(node);
    let names = file_names(root)
        .into_iter()
        .filter(|name| name.starts_with(&prefix));
    names
        .map(|name| root.join(name))
        .filter(|path| path != snapshot)
        .collect()
}

/// The parts `NAME-ID-` and `KEY` of a default snapshot's name; `None` for any other name, such as that of a backup.
pub(super) fn split_name(path: &Path) -> Option<(&str, &str)> {
    let name = path.file_name()?.to_str()?;
    // Any other number is a fingerprint, or belongs to a backup.
    let is_number = |part: &str| !part.starts_with('0') && matches!(part.parse::<u16>(), Ok(2..1000));
    let name = match name.rsplit_once('-') {
        Some((rest, last)) if is_number(last) => rest,
        _ => name,
    };

    let is_hash = |part: &str| part.len() == 8 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let (name_and_id, key) = name.rsplit_once('-')?;
    let (_, id) = name_and_id.rsplit_once('-')?;
    (is_hash(id) && is_hash(key)).then(|| name.split_at(name_and_id.len() + 1))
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
