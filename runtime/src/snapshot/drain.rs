//! Persists a drain, by which the operator takes this host out of service, and its reason across restarts.
//!
//! The drain has its own file, because the store holds only the node's clocks and its knowledge of other
//! members.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use fyrd_keys::replace::{Access, replace_bytes, retry_while_held, sync_directory};
use serde::{Deserialize, Serialize};

/// The name of the file in the snapshot's directory.
pub(super) const DRAIN_FILE: &str = "drain";

/// A stored drain.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The name of the drained node, so that a node with another name on a cloned disk is not drained.
    node: String,
    /// The value of the `drain` tag.
    pub reason: String,
    /// True if the drain holds even if a tags file lacks it. Fyrd 0.1.24 does not set this, and leaves its
    /// drain here when an edit of the tags file ends it.
    #[serde(default)]
    pub overrides_tags_file: bool,
}

/// Stores the reason why this node is drained; `None` if it is not drained.
///
/// # Errors
/// If the file cannot be written or removed.
pub fn store_drain(path: &Path, node: &str, reason: Option<&str>) -> io::Result<()> {
    let file = path.join(DRAIN_FILE);
    let drain = reason.map(|reason| Drain {
        node: node.to_owned(),
        reason: reason.to_owned(),
        overrides_tags_file: true,
    });
    if read(&file, node).is_ok_and(|stored| stored == drain) {
        return Ok(());
    }

    let Some(drain) = drain else {
        retry_while_held(|| fs::remove_file(&file))?;
        // Without the sync, a power cut could bring the drain back.
        return sync_directory(path);
    };
    replace_bytes(&file, Access::Owner, &serde_json::to_vec(&drain)?).map_err(|error| error.source)
}

/// The stored drain of `node`; `None` if it is not drained.
///
/// # Errors
/// If the file is unreadable or damaged.
pub fn stored_drain(path: &Path, node: &str) -> io::Result<Option<Drain>> {
    retry_while_held(|| read(&path.join(DRAIN_FILE), node))
}

fn read(file: &Path, node: &str) -> io::Result<Option<Drain>> {
    let content = match fs::read(file) {
        // The snapshot is a file if it is Serf's, and could not be imported.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        result => result?,
    };
    let drain: Drain = serde_json::from_slice(&content)?;
    Ok((drain.node == node).then_some(drain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_drain_applies_only_to_the_same_node_until_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(stored_drain(path, "a").unwrap(), None);
        store_drain(path, "a", None).unwrap();

        for reason in ["disk\nreplaced", ""] {
            store_drain(path, "a", Some(reason)).unwrap();
            assert_eq!(stored_drain(path, "a").unwrap().unwrap().reason, reason);
            assert_eq!(stored_drain(path, "b").unwrap(), None);
        }

        store_drain(path, "a", None).unwrap();
        assert_eq!(stored_drain(path, "a").unwrap(), None);

        assert!(store_drain(&path.join("gone"), "a", Some("x")).is_err());
    }

    #[test]
    fn a_damaged_or_unreadable_drain_does_not_count_as_absent() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let file = path.join(DRAIN_FILE);

        fs::write(&file, "{").unwrap();
        assert!(stored_drain(path, "a").is_err());
        store_drain(path, "a", None).unwrap();
        assert!(!file.exists());

        fs::create_dir(&file).unwrap();
        assert!(stored_drain(path, "a").is_err());
        assert!(store_drain(path, "a", None).is_err());
    }

    #[test]
    fn a_serf_snapshot_has_no_drain() {
        let snapshot = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(stored_drain(snapshot.path(), "a").unwrap(), None);
    }
}
