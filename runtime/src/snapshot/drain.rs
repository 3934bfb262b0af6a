//! Persists a drain, by which the operator takes this host out of service, and its reason across restarts.
//!
//! The drain has its own file, because the store holds only the node's clocks and its knowledge of other
//! members.

use std::fs;
use std::io;
use std::path::Path;

use fyrd_keys::replace::{Access, is_sharing_violation, replace_bytes, sync_directory};
use serde::{Deserialize, Serialize};

use super::error::OpenError;

/// The name of the file in the snapshot's directory.
pub(super) const DRAIN_FILE: &str = "drain";

#[derive(Serialize, Deserialize)]
struct Drain {
    /// The name of the drained node, so that a node with another name on a cloned disk is not drained.
    node: String,
    reason: String,
}

/// Stores the reason why this node is drained; `None` if it is not drained.
///
/// # Errors
/// If the file cannot be written or removed.
pub fn store_drain(path: &Path, node: &str, reason: Option<&str>) -> io::Result<()> {
    if stored_drain(path, node).as_deref() == reason {
        return Ok(());
    }
    let file = path.join(DRAIN_FILE);

    let Some(reason) = reason else {
        // Without the sync, a power cut could bring the drain back.
        return fs::remove_file(&file).and_then(|()| sync_directory(path));
    };
    let drain = Drain {
        node: node.to_owned(),
        reason: reason.to_owned(),
    };
    replace_bytes(&file, Access::Owner, &serde_json::to_vec(&drain)?).map_err(|error| error.source)
}

/// The stored reason why `node` is drained; `None` if it is not.
pub fn stored_drain(path: &Path, node: &str) -> Option<String> {
    let drain: Drain = serde_json::from_slice(&fs::read(path.join(DRAIN_FILE)).ok()?).ok()?;
    (drain.node == node).then_some(drain.reason)
}

/// Fails if another program has the drain file open exclusively. Starting without reading it would put a
/// drained host back into service.
pub(super) fn check_not_locked(path: &Path) -> Result<(), OpenError> {
    let file = path.join(DRAIN_FILE);
    match fs::read(&file) {
        Err(error) if is_sharing_violation(&error) => Err(OpenError::io("open", file)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_drain_applies_only_to_the_same_node_until_cleared() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(stored_drain(path, "a"), None);
        store_drain(path, "a", None).unwrap();

        for reason in ["disk\nreplaced", ""] {
            store_drain(path, "a", Some(reason)).unwrap();
            assert_eq!(stored_drain(path, "a").as_deref(), Some(reason));
            assert_eq!(stored_drain(path, "b"), None);
        }

        store_drain(path, "a", None).unwrap();
        assert_eq!(stored_drain(path, "a"), None);

        fs::write(path.join(DRAIN_FILE), "{").unwrap();
        assert_eq!(stored_drain(path, "a"), None);
        assert!(store_drain(&path.join("gone"), "a", Some("x")).is_err());
    }
}
