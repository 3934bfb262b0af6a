//! File system helpers for the snapshot: private permissions, durable renames, and detection of replaced
//! files.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use sha2::{Digest, Sha256};

use fyrd_keys::replace::{parent, sync_directory};

/// The names in a directory, without entries that cannot be read.
pub(super) fn file_names(path: &Path) -> Vec<String> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

/// Applies [`close_to_others`] to a file, or to a directory and all that it contains.
pub(super) fn make_private(path: &Path) {
    close_to_others(path);
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
        for name in file_names(path) {
            make_private(&path.join(name));
        }
    }
}

/// Removes the permissions of group and others, unless the path is a symbolic link. Errors are ignored.
#[cfg(unix)]
pub(super) fn close_to_others(path: &Path) {
    use std::os::unix::fs::PermissionsExt;

    const GROUP_AND_OTHER_BITS: u32 = 0o077;
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return;
    };
    let mut permissions = metadata.permissions();
    if permissions.mode() & GROUP_AND_OTHER_BITS != 0 && !metadata.is_symlink() {
        permissions.set_mode(permissions.mode() & !GROUP_AND_OTHER_BITS);
        let _ = fs::set_permissions(path, permissions);
    }
}

/// Does nothing: on Windows, files inherit the access list of their directory.
#[cfg(not(unix))]
pub(super) fn close_to_others(_: &Path) {}

/// True if the directory has the sticky bit, and so is meant for several users, like `/tmp`.
#[cfg(unix)]
pub(super) fn is_sticky(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;

    const STICKY_BIT: u32 = 0o1000;
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & STICKY_BIT != 0)
}

#[cfg(not(unix))]
pub(super) fn is_sticky(_: &Path) -> bool {
    false
}

/// Creates a directory that only its owner can use.
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    #[cfg_attr(not(unix), expect(unused_mut))]
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(path)?;
    sync_directory(parent(path))
}

/// Like [`make_directory`], but also creates the missing parents. The directory may exist.
pub(super) fn make_directories(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if is_missing(parent(path)) && parent(path) != path {
        make_directories(parent(path))?;
    }
    match make_directory(path) {
        // Agents that start together create the same parents.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        result => result,
    }
}

/// The path itself if it exists, or else its nearest ancestor that does.
pub fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(path)
}

/// A hash of these strings. It is stored in files and their names, so it must never change.
pub(super) fn short_hash<'a>(parts: impl IntoIterator<Item = &'a str>) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    hasher
        .finalize()
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Creates a temporary directory, in memory where that is possible.
pub(super) fn scratch_directory() -> io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}

/// The options to open or create a file that only its owner can read and write.
pub(super) fn private_file_options() -> fs::OpenOptions {
    let mut options = File::options();
    options.read(true).write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// The length of the file at `path`; `None` if it is missing, or is no longer the same file as the open
/// `file`.
pub(super) fn length_if_same(file: Option<&File>, path: &Path) -> Option<u64> {
    let at_path = fs::metadata(path).ok()?;
    // On Windows, an open file cannot be removed or replaced.
    #[cfg(unix)]
    if let Some(file) = file {
        use std::os::unix::fs::MetadataExt;
        let held = file.metadata().ok()?;
        if held.nlink() == 0 || (held.dev(), held.ino()) != (at_path.dev(), at_path.ino()) {
            return None;
        }
    }
    #[cfg(not(unix))]
    let _ = file;
    Some(at_path.len())
}

/// The current UTC time for use in file names, precise enough to make them unique.
pub(super) fn timestamp() -> impl Display {
    Timestamp::now().strftime("%Y%m%dT%H%M%S%.6fZ")
}

pub(super) fn is_missing(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// True if the disk cannot be written at the moment: it is full or read-only, as the root of a container may be.
pub(super) fn is_unwritable(error: &io::Error) -> bool {
    is_out_of_space(error) || error.kind() == ErrorKind::ReadOnlyFilesystem
}

/// True if the file belongs to another user than this process.
#[cfg(unix)]
pub(super) fn has_other_owner(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    fs::symlink_metadata(path).is_ok_and(|file| file.uid() != nix::unistd::geteuid().as_raw())
}

/// Windows has no state directories of other users to search.
#[cfg(not(unix))]
pub(super) fn has_other_owner(_: &Path) -> bool {
    false
}

/// The absolute path without links. Its last parts need not exist.
pub fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let existing = nearest_existing(&path);
    let missing = path.strip_prefix(existing).unwrap_or(Path::new(""));
    match fyrd_keys::replace::destination(existing) {
        Ok(real) => real.components().chain(missing.components()).collect(),
        Err(_) => path,
    }
}

/// Renames a directory or file. Returns once the new name is on the disk.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry_until_closed(|| fs::rename(from, to))?;
    sync_directory(parent(from))?;
    sync_directory(parent(to))
}

/// On Windows, retries `run` until it succeeds or times out. Windows cannot rename or remove open files, and
/// sled's threads close their files only a moment after the database is dropped.
pub(super) fn retry_until_closed(mut run: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    let deadline = Instant::now() + FILE_CLOSE_TIMEOUT;
    loop {
        match run() {
            Err(_) if cfg!(windows) && Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// How long to wait for sled's threads to close their files.
const FILE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between two attempts to lock, rename or remove a file.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The size of a file, or of all files below a directory, without those that cannot be read.
pub(super) fn total_size(path: &Path) -> u64 {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => {
            let names = file_names(path);
            names.iter().map(|name| total_size(&path.join(name))).sum()
        }
        found => found.map_or(0, |metadata| metadata.len()),
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn making_a_directory_private_does_not_follow_symbolic_links() {
        let directory = tempfile::tempdir().unwrap();
        let outside = tempfile::NamedTempFile::new().unwrap();
        fs::set_permissions(&outside, fs::Permissions::from_mode(0o644)).unwrap();
        symlink(&outside, directory.path().join("link")).unwrap();

        make_private(directory.path());
        assert_eq!(
            fs::metadata(&outside).unwrap().permissions().mode() & 0o777,
            0o644
        );
    }

    #[test]
    fn a_failed_file_operation_is_not_retried_on_unix() {
        let mut calls = 0;
        let result = retry_until_closed(|| {
            calls += 1;
            Err(ErrorKind::PermissionDenied.into())
        });
        assert!(result.is_err());
        assert_eq!(calls, 1);
    }
}
