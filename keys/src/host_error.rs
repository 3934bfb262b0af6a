//! The errors of the files with host keys.

use std::io;
use std::path::{Path, PathBuf};

use crate::replace::ReplaceError;

/// An error reading or writing a host key file or known-hosts file. The errors never quote the file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostFileError {
    /// An I/O operation failed.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file holds no key pair.
    #[error("{} does not contain a host key: delete the file, and the agent generates a new key at its next start", path.display())]
    NoPair {
        /// The path of the file.
        path: PathBuf,
    },
    /// The file is not text, or is too large.
    #[error("{} is not a valid known-hosts file: {reason}", path.display())]
    NoList {
        /// The path of the file.
        path: PathBuf,
        /// The reason, with the position.
        reason: String,
    },
}

impl HostFileError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.into(),
            source,
        }
    }
}

impl From<ReplaceError> for HostFileError {
    fn from(error: ReplaceError) -> Self {
        let ReplaceError { action, path, source } = error;
        Self::Io { action, path, source }
    }
}
