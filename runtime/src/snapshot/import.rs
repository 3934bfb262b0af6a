//! Prepares the path of a snapshot: creates the directory, or replaces Serf's text snapshot with a Fyrd snapshot. For a
//! rollback to Serf, it converts a snapshot back to text.
//!
//! An import writes a log with the content of the text to `PATH.importing`. Then it renames the text to
//! `PATH.serf-imported`, and `PATH.importing` to `PATH`, from whose log the store is built as usual. After a
//! crash between the two renames, the next start does the second one. After an earlier crash, the import
//! begins again.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use super::SnapshotConfig;
use super::directory::SnapshotDirectory;
use super::error::{OpenError, StorageError};
use super::files::{self, is_missing, is_unwritable};
use super::format::batch::Batch;
use super::format::image::{Image, SnapshotNode, UNKNOWN_IDENTITY};
use super::format::log::{self, Log};
use super::serf_text::{self, Imported, ReadOptions, Unreadable};
use fyrd_core::time::Time;
use fyrd_keys::replace::{Access, replace};

/// The result of preparing a snapshot's path.
pub(super) struct PreparedPath {
    /// The locked directory, or the reason why there is none yet.
    pub directory: Result<SnapshotDirectory, StorageError>,
    /// The content of Serf's text snapshot, if one was at this path.
    pub text: Option<Imported>,
    /// The path to which Serf's text snapshot was moved.
    pub backup: Option<PathBuf>,
}

/// Creates the snapshot's directory, or imports the text snapshot at its path, and locks the directory. An
/// unwritable disk is not an error, because the writer thread retries later. `lock` is the directory's lock, if
/// the caller holds it already.
pub(super) fn prepare(
    config: &SnapshotConfig,
    lock: Option<File>,
    now: Time,
) -> Result<PreparedPath, OpenError> {
    let path = &config.path;
    let mut prepared = PreparedPath {
        directory: Err(StorageError::NoSnapshot),
        text: None,
        backup: None,
    };

    if let Err(error) = finish_interrupted_import(path) {
        prepared.directory = Err(error.into());
        return Ok(prepared);
    }

    let create = if config.is_default {
        files::make_directories
    } else {
        files::make_directory
    };
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => match create(path) {
            Err(error) if is_unwritable(&error) => {
                prepared.directory = Err(error.into());
                return Ok(prepared);
            }
            result => result.map_err(OpenError::io("open", path))?,
        },
        Err(error) => return Err(OpenError::io("open", path)(error)),
        Ok(metadata) if metadata.is_file() => {
            let Some(imported) = read_text(config, now)? else {
                return Ok(prepared);
            };
            let converted = convert(config, &imported, now);
            prepared.text = Some(imported);
            match converted {
                Ok(backup) => prepared.backup = Some(backup),
                Err(error) => {
                    let is_mounted = matches!(&error, StorageError::Io(cause) if is_mount_point(path, cause));
                    prepared.directory = Err(if is_mounted {
                        StorageError::MountedFile
                    } else {
                        error
                    });
                    return Ok(prepared);
                }
            }
        }
        Ok(_) => {}
    }

    prepared.directory = Ok(SnapshotDirectory::lock(path, &config.node, lock)?);
    Ok(prepared)
}

/// True if the error from replacing a file shows that the file is a mount point.
fn is_mount_point(file: &Path, error: &io::Error) -> bool {
    match error.kind() {
        ErrorKind::ResourceBusy => cfg!(unix),
        ErrorKind::ReadOnlyFilesystem => fs::File::options().append(true).open(file).is_ok(),
        _ => false,
    }
}

/// Finishes an import that a crash has interrupted between its two renames.
fn finish_interrupted_import(path: &Path) -> io::Result<()> {
    let staging = with_suffix(path, "importing");
    if !is_missing(path) || is_missing(&staging) {
        return Ok(());
    }
    // Older releases stage a store instead of a log. It is complete once the file `current` exists.
    let is_complete = |name: &str| staging.join(name).exists();
    if is_complete(log::FILE_NAME) || is_complete("current") {
        files::rename(&staging, path)
    } else {
        fs::remove_dir_all(&staging)
    }
}

/// Reads the text snapshot at the path. Returns `None` if the file is not a Serf snapshot.
fn read_text(config: &SnapshotConfig, now: Time) -> Result<Option<Imported>, OpenError> {
    let reading = ReadOptions {
        node: Some(&config.node),
        rejoin_after_leave: config.rejoin.applies(None),
        now,
    };
    match serf_text::read(&config.path, reading) {
        Ok(imported) => Ok(Some(imported)),
        Err(Unreadable::Foreign) => Ok(None),
        Err(Unreadable::Io { what, source }) => Err(OpenError::io(what, &config.path)(source)),
    }
}

/// Replaces the text by a snapshot with the same content. Returns the path to which the text was moved.
fn convert(config: &SnapshotConfig, imported: &Imported, now: Time) -> Result<PathBuf, StorageError> {
    let path = &config.path;
    let staging = with_suffix(path, "importing");
    if !is_missing(&staging) {
        fs::remove_dir_all(&staging)?;
    }
    files::make_directory(&staging)?;

    let owner = SnapshotNode {
        node: config.node.clone(),
        identity: UNKNOWN_IDENTITY,
    };
    let mut batch = Batch::of(imported.memory.clone());
    batch.left = imported.left;
    // The log is closed at once, because Windows cannot rename a directory that has an open file.
    Log::create(&staging, &Image::of(&owner, &batch, 1, now))?.close();

    let backup = backup_path(path, "serf-imported");
    files::rename(path, &backup)?;
    files::rename(&staging, path)?;
    Ok(backup)
}

/// Replaces the snapshot at the path by a text for Serf. Returns the path to which the snapshot was moved. The text is
/// on the disk before the snapshot moves.
pub(super) fn replace_with_text(path: &Path, text: &str) -> io::Result<PathBuf> {
    let staging = with_suffix(path, "exporting");
    replace(&staging, Access::Usual, |file| file.write_all(text.as_bytes())).map_err(|error| error.source)?;
    let backup = backup_path(path, "fyrd-exported");
    files::rename(path, &backup)?;
    files::rename(&staging, path)?;
    Ok(backup)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

/// An unused path for a backup of `path`: with `suffix`, and with a timestamp if that exists already.
fn backup_path(path: &Path, suffix: &str) -> PathBuf {
    let plain = with_suffix(path, suffix);
    if is_missing(&plain) {
        plain
    } else {
        with_suffix(path, &format!("{suffix}-{}", files::timestamp()))
    }
}
