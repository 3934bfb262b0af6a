//! Finds a key file on Windows, and reads its owner.

use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use fyrd_keys::access;
use fyrd_keys::replace::{parent, retry_while_held};

use super::KeyFileError;

/// The directory entry of a key file, which need not exist.
pub(super) struct Location {
    pub path: PathBuf,
}

impl Location {
    pub fn resolve(path: &Path) -> Result<Location, KeyFileError> {
        let path = path.to_owned();
        if path.is_symlink() {
            return Err(KeyFileError::UntrustedLink(path));
        }
        Ok(Location { path })
    }

    pub fn open(&self) -> io::Result<File> {
        retry_while_held(|| File::open(&self.path))
    }

    /// The files that an administrator or the service creates belong to the administrators or to SYSTEM.
    pub(crate) fn has_trusted_owner(&self, _: &Metadata) -> io::Result<bool> {
        Ok(access::is_trusted(&self.path)? || access::have_same_owner(&self.path, parent(&self.path))?)
    }
}
