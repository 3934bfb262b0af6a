//! Moves a default snapshot to a path that the operator has configured since.
//!
//! The path may be a mount point or on another file system, so the snapshot is copied. The log is written after the
//! keyring and in one step, so an interrupted move has either not happened or is complete.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use fyrd_keys::replace::{Access, replace_bytes};
use fyrd_keys::stored::StoredKeyring;

use super::directory::{self, SnapshotDirectory};
use super::disk::Disk;
use super::drain::DRAIN_FILE;
use super::error::{OpenError, StorageError, catch_sled_panic};
use super::files::{self, file_names, is_missing};
use super::names::{self, BINDING_FILE, BYPASSED_FILE, Entry};
use super::{as_owner_of, log, store};

/// True if the path is missing, or is a directory without a store and a log.
pub fn is_vacant(path: &Path) -> bool {
    let is_state = |name: &String| Entry::of(path, name) == Entry::State;
    is_missing(path) || path.is_dir() && !file_names(path).iter().any(is_state)
}

/// Moves the snapshot at `from` to `to`, which must be [vacant](is_vacant).
///
/// # Errors
/// If an agent is using either path, or the snapshot cannot be read or written. It then stays where it is.
pub fn relocate(from: &Path, to: &Path) -> Result<(), OpenError> {
    let lock = directory::lock_to_read(from)?;
    let log = log::read(from).map_err(|error| OpenError::storage(from, error))?;
    let image = match log.image {
        Some(image) if image.is_intact => image,
        damaged => store::read_copy(&directory::store_path(from))
            .or_else(|error| damaged.ok_or(error))
            .map_err(|error| OpenError::storage(from, error))?,
    };
    let other_files = read_other_files(from).map_err(OpenError::io("read", from))?;

    let target = to.to_owned();
    as_owner_of(to, move || {
        if is_missing(&target) {
            files::make_directory(&target).map_err(OpenError::io("open", &target))?;
        }
        let directory = SnapshotDirectory::lock(&target, &image.owner.node, None)?;
        let written = catch_sled_panic(|| {
            for (name, content) in &other_files {
                replace_bytes(&target.join(name), Access::Owner, content).map_err(|error| error.source)?;
            }
            Disk::replace(&directory, &image).map(drop)
        });
        match written {
            // The start builds the store from the log.
            Err(_) if target.join(log::FILE_NAME).exists() => Ok(()),
            Err(StorageError::Io(error)) => Err(OpenError::io("write", &target)(error)),
            written => written.map_err(|error| OpenError::storage(&target, error)),
        }
    })?;

    drop(lock);
    // What cannot be removed is marked as bypassed by this start, like any default snapshot that is not used.
    for entry in names::own_entries(from) {
        let _ = fs::remove_file(&entry).or_else(|_| fs::remove_dir_all(&entry));
    }
    // After an earlier move, `from` is a link.
    let _ = fs::remove_dir(from).or_else(|_| fs::remove_file(from));
    // Without this link, a start without the new path would lose the rotated keys. Windows allows links only to
    // administrators.
    #[cfg(unix)]
    let _ = to
        .canonicalize()
        .and_then(|to| std::os::unix::fs::symlink(to, from));
    Ok(())
}

/// The names and contents of the files that hold state besides the store and the log.
fn read_other_files(path: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut found = Vec::new();
    for name in
        StoredKeyring::file_names().chain([DRAIN_FILE, BYPASSED_FILE, BINDING_FILE].map(str::to_owned))
    {
        match fs::read(path.join(&name)) {
            Ok(content) => found.push((name, content)),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}
