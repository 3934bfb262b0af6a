//! Errors from opening a snapshot, and from reading or writing its files.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};

use super::SCHEMA;
use crate::go;

/// The reason why a snapshot cannot be opened. The agent shows it after Serf's prefix
/// `Failed to setup snapshot: failed to open snapshot: `. Operating system errors are worded as in Go.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// A system call failed.
    #[error("{what} {}: {}", path.display(), os_error_message(source))]
    Io {
        /// The name of the call: `open`, `mkdir`, `rename`.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error that the call returned.
        source: io::Error,
    },
    /// Another process has the snapshot open.
    #[error("snapshot {} is in use by {}", path.display(), describe_lock_holder(*pid, node.as_deref()))]
    InUse {
        /// The path of the snapshot.
        path: PathBuf,
        /// The ID of the process that holds the lock, if it is known and still running.
        pid: Option<u32>,
        /// The name of that process's node.
        node: Option<String>,
    },
    /// The directory holds a file that does not belong to a snapshot.
    #[error(
        "open {}: this directory is not a snapshot, because it contains '{found}'; use a dedicated file or directory",
        path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The name of the unexpected file.
        found: String,
    },
    /// A later version of the program wrote the snapshot.
    #[error(
        "open {}: the snapshot has schema {found}, but this version supports only up to {known}; run the newer \
         version",
        path.display()
    )]
    Newer {
        /// The path of the snapshot.
        path: PathBuf,
        /// The schema of the snapshot.
        found: u32,
        /// The newest schema that this program knows.
        known: u32,
    },
    /// Both copies of the snapshot are damaged. Starting an agent recovers the entries that are still
    /// readable.
    #[error(
        "open {}: the snapshot is damaged; start the agent once to recover what is still readable",
        path.display()
    )]
    Damaged {
        /// The path of the snapshot.
        path: PathBuf,
    },
    /// The path leads to something that is not a snapshot.
    #[error("open {}: {found}", path.display())]
    NoSnapshot {
        /// The path at which a snapshot was expected.
        path: PathBuf,
        /// The kind of file at the path.
        found: PathContents,
    },
    /// The snapshot has been moved to another path.
    #[error("open {}: the snapshot has been moved to {}; start the agent with that path", path.display(), to.display())]
    Moved {
        /// The directory that had the snapshot.
        path: PathBuf,
        /// Its new path.
        to: PathBuf,
    },
}

/// What was found at a path instead of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathContents {
    /// A regular file instead of a directory.
    #[error("this file is not a Fyrd snapshot, but may be a Serf snapshot")]
    File,
    /// A directory without files.
    #[error("this directory is empty")]
    Empty,
    /// A directory in which an agent has started but not written anything.
    #[error("this directory does not contain a snapshot yet")]
    NothingYet,
}

impl OpenError {
    pub(super) fn io(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| OpenError::Io { what, path, source }
    }

    /// Converts an error of the store or the log into the error for the user.
    pub(super) fn storage(path: &Path, error: StorageError) -> Self {
        let path = path.to_owned();
        match error {
            StorageError::Newer(found) => OpenError::Newer {
                path,
                found,
                known: SCHEMA,
            },
            StorageError::Io(source) => OpenError::io("open", path)(source),
            _ => OpenError::Damaged { path },
        }
    }
}

fn describe_lock_holder(pid: Option<u32>, node: Option<&str>) -> String {
    match (pid, node) {
        (Some(pid), Some(node)) => format!("process {pid} (node '{node}')"),
        (Some(pid), None) => format!("process {pid}"),
        _ => "another process".to_owned(),
    }
}

/// The message for an operating system error. sled clones errors, and only the kind of a clone is reliable.
pub(super) fn os_error_message(error: &io::Error) -> String {
    go::os_error_kind(error.kind()).map_or_else(|| go::os_error(error), str::to_owned)
}

/// The reason why the store (the sled database) or the log cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(super) enum StorageError {
    #[error("{}", os_error_message(.0))]
    Io(#[from] io::Error),
    /// An error message from sled.
    #[error("{0}")]
    Sled(String),
    #[error("its contents differ from what was written")]
    Damaged,
    #[error("it is empty")]
    Empty,
    /// The store is undamaged, but the log has later batches.
    #[error("it is behind the last flush (missing batches: {0})")]
    Behind(u64),
    /// Reading timed out. sled waits forever if one of its threads has panicked on damaged data.
    #[error("it cannot be read to the end")]
    ReadTimeout,
    /// A later version of the program wrote the store, with this schema.
    #[error("schema {0} is from a newer version")]
    Newer(u32),
    #[error("{} was removed, replaced or truncated", .0.display())]
    FileLost(PathBuf),
    #[error(
        "it is neither a Fyrd snapshot (a directory) nor a Serf snapshot (a text file); use another path, or move it \
         elsewhere"
    )]
    NoSnapshot,
    #[error("it is a single mounted file, but a snapshot is a directory; mount a directory instead")]
    MountedFile,
    #[error(
        "another snapshot has appeared there, perhaps on a volume that was mounted late; restart the agent to use it, \
         because it is overwritten once this node has reached another member"
    )]
    Replaced,
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl From<sled::Error> for StorageError {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Io(error) => StorageError::Io(error),
            sled::Error::Corruption { .. } => StorageError::Sled("checksum mismatch".to_owned()),
            other => StorageError::Sled(other.to_string()),
        }
    }
}

/// Runs code that uses sled, and turns a panic into an error, because sled panics on some kinds of damage.
/// Dropping a store can panic too, so drop it inside `run`.
pub(super) fn catch_sled_panic<T>(run: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
    panic::catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        let line = text.and_then(|text| text.lines().next());
        Err(StorageError::Sled(
            line.unwrap_or("the storage engine (sled) failed").to_owned(),
        ))
    })
}

/// Drops a value that holds a store, and ignores a panic.
pub(super) fn close<T>(store: T) {
    let _ = catch_sled_panic(|| {
        drop(store);
        Ok(())
    });
}
