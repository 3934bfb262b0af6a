//! Creates the directory of a new default snapshot.

use std::path::{Path, PathBuf};

use fyrd_keys::Fingerprint;

use super::card::{AgentIdentity, Card};
use super::paths::{ROOT, has_been_used, prefix};
use crate::snapshot::as_owner_of;
use crate::snapshot::error::OpenError;
use crate::snapshot::files::{self, is_out_of_space};
use crate::snapshot::format::log;

/// Creates a default snapshot's directory below this state directory. One that a failed start has left is used again.
/// On a full disk, this only chooses the path, and the snapshot's writer retries.
///
/// # Errors
/// If it cannot be created for another reason.
pub fn create(state: &Path, agent: &AgentIdentity, key: Fingerprint) -> Result<PathBuf, OpenError> {
    let path = free_path(state, agent, key);
    let new = path.clone();
    as_owner_of(
        files::nearest_existing(&path),
        move || match files::make_directories(&new) {
            Err(error) if is_out_of_space(&error) => Ok(()),
            result => result.map_err(OpenError::io("mkdir", &new)),
        },
    )?;
    Ok(path)
}

/// `NAME-ID-KEY`, with a number if another snapshot has that name.
pub(super) fn free_path(state: &Path, agent: &AgentIdentity, key: Fingerprint) -> PathBuf {
    let name = format!("{}{key}", prefix(&agent.node, agent.address.port(), &agent.label));
    let is_free = |path: &Path| {
        // On Windows, the file that an export has left looks like an unused directory.
        let is_taken =
            path.is_file() || path.is_symlink() || Card::read(path).is_some_and(|card| card.node.is_some());
        !is_taken && log::read(path).is_ok_and(|log| !has_been_used(path, &log))
    };

    let mut path = state.join(ROOT).join(&name);
    for number in 2..1000 {
        if is_free(&path) {
            break;
        }
        path.set_file_name(format!("{name}-{number}"));
    }
    path
}
