//! The warning about a file with secrets that every user can read, on Unix.

use std::fs;
use std::os::unix::fs::MetadataExt;

use fyrd_keys::replace::parent;
use nix::unistd::{Gid, getegid, geteuid};

use crate::accounts::{ROOT_ID, group_name};

/// Returns a warning if every user of this host can read a file with a key or a token. Access for the file's
/// group causes no warning, because files of root are often made readable for the service's group.
pub fn world_readable_warning(path: &str) -> Option<String> {
    let file = fs::metadata(path).ok()?;
    if !file.is_file() || file.mode() & OTHERS_READ == 0 {
        return None;
    }
    let advice = match group_needing_access(path, file.uid()) {
        Some(group) => format!(
            "chgrp {} {path} && chmod 640 {path} (if the agent runs with another group, use that one)",
            group_name(group.as_raw())
        ),
        None => format!("chmod 600 {path}"),
    };
    Some(format!(
        "{path} contains secrets and is world-readable; run: {advice}"
    ))
}

/// The group that must keep its access, if the agent does not run as the file's owner.
fn group_needing_access(path: &str, owner: u32) -> Option<Gid> {
    if !geteuid().is_root() {
        return (geteuid().as_raw() != owner).then(getegid);
    }
    // Root may be validating the files of a service. The service's group is then that of the directory.
    let group = fs::metadata(parent(path.as_ref())).ok()?.gid();
    (owner == ROOT_ID && group != ROOT_ID).then(|| Gid::from_raw(group))
}

const OTHERS_READ: u32 = 0o004;
