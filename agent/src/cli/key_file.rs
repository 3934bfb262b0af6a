//! Writes the key files of `keygen -out` and `keys export -out`.
//!
//! Root runs these commands in directories that another user controls, such as /var/lib/fyrd. So neither the path nor
//! an existing file is trusted.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind, Read};
use std::path::{self, Path, PathBuf};

use fyrd_keys::Key;
use fyrd_keys::file::{self, MAX_FILE_LEN};
use fyrd_keys::replace::{self, Access, ReplaceError};
use fyrd_keys::text::Text;
use zeroize::Zeroizing;

use super::Failure;
use super::flags::Flags;
use crate::go;
#[cfg(unix)]
use unix::Location;
#[cfg(windows)]
use windows::Location;

/// The value of `-out`. An unset shell variable must neither print the key, nor make the next flag a file name.
pub(super) fn path_from_flags(flags: &Flags) -> Result<Option<&str>, Failure> {
    match flags.string("out") {
        Some(path) if path.is_empty() || path.starts_with('-') || path.ends_with(path::is_separator) => Err(
            Failure::error("Error: -out needs the name of a file, as in -out=fyrd.key"),
        ),
        path => Ok(path),
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Creation {
    Written,
    /// The file has a key or a keyring already.
    Kept,
}

/// Writes the key to a file that is missing or empty.
pub(super) fn create(path: &Path, key: &Key) -> Result<Creation, KeyFileError> {
    let location = Location::resolve(path)?;
    let stage = || replace::stage_entry(&location.path, None, Access::Owner, as_line(key).as_bytes());

    let mut content = inspect(&location)?;
    if matches!(content, Content::Missing) {
        match stage()?.rename_unless_exists() {
            Ok(()) => return Ok(Creation::Written),
            // A concurrent command was faster.
            Err(error) if error.source.kind() == ErrorKind::AlreadyExists => content = inspect(&location)?,
            Err(error) => return Err(error.into()),
        }
    }

    match content {
        Content::Missing | Content::Empty => {
            stage()?.rename()?;
            Ok(Creation::Written)
        }
        Content::OneKey { .. } | Content::Keyring(_) => Ok(Creation::Kept),
    }
}

/// Writes the key to a file that is missing, is empty, or has one key.
///
/// An agent may depend on a file that has a key. So that file keeps its owner, its permissions unless all users can
/// read it, and its JSON form, which Serf requires.
pub(super) fn update(path: &Path, key: &Key) -> Result<(), KeyFileError> {
    let location = Location::resolve(path)?;
    let staged = match inspect(&location)? {
        Content::Missing | Content::Empty => {
            replace::stage_entry(&location.path, None, Access::Owner, as_line(key).as_bytes())?
        }
        Content::OneKey { metadata, is_json } => {
            let text = if is_json { as_json(key) } else { as_line(key) };
            let access = if location.is_open_to_all(&metadata)? {
                Access::Owner
            } else {
                Access::Kept
            };
            replace::stage_entry(&location.path, Some(metadata), access, text.as_bytes())?
        }
        Content::Keyring(count) => return Err(KeyFileError::Keyring(count)),
    };
    Ok(staged.rename()?)
}

/// The reason why a key file was not written. No error quotes the file's content.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyFileError {
    #[error("{}. Check that its directory exists, is writable and has free space", go::os_error(.0))]
    Io(#[from] io::Error),
    #[error("the existing file cannot be read: {}. Run the command as its owner, or choose another path", go::os_error(.0))]
    Unreadable(io::Error),
    #[error("it is not a regular file. Choose another path")]
    NotRegular,
    #[error(
        "it contains something other than keys, so it is unchanged. Choose another path, or delete the file"
    )]
    OtherContent,
    #[error("it is a keyring with {0} keys, so it is unchanged. Choose another path, or delete the file")]
    Keyring(usize),
    #[error(
        "it belongs to neither you nor the owner of its directory, so someone else may have planted it. Delete the \
         file, or change its owner if you trust it"
    )]
    ForeignOwner,
    #[error(
        "{} is a symbolic link that another user could redirect. If you trust its target, pass that path instead",
        .0.display()
    )]
    UntrustedLink(PathBuf),
}

impl KeyFileError {
    pub(super) fn into_failure(self, path: &str) -> Failure {
        Failure::error(format!("Error writing the key to {path}: {self}"))
    }
}

impl From<ReplaceError> for KeyFileError {
    fn from(error: ReplaceError) -> KeyFileError {
        KeyFileError::Io(error.source)
    }
}

enum Content {
    Missing,
    /// At most white space and a byte-order mark, as an editor saves an empty file.
    Empty,
    OneKey {
        metadata: Metadata,
        is_json: bool,
    },
    Keyring(usize),
}

fn inspect(location: &Location) -> Result<Content, KeyFileError> {
    let metadata = match fs::symlink_metadata(&location.path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Content::Missing),
        result => result?,
    };
    if !metadata.is_file() {
        return Err(KeyFileError::NotRegular);
    }
    if !location.has_trusted_owner(&metadata)? {
        return Err(KeyFileError::ForeignOwner);
    }
    if metadata.len() > MAX_FILE_LEN {
        return Err(KeyFileError::OtherContent);
    }

    // A buffer that grows would leave a copy of the keys in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_FILE_LEN as usize));
    let opened = location.open().map_err(KeyFileError::Unreadable)?;
    opened.take(MAX_FILE_LEN).read_to_end(&mut bytes)?;
    let text = Text::decode(&bytes);
    if text.as_str().trim().is_empty() {
        return Ok(Content::Empty);
    }

    let ring = file::parse(&bytes, &location.path).map_err(|_| KeyFileError::OtherContent)?;
    Ok(match ring.len() {
        1 => Content::OneKey {
            metadata,
            is_json: text.as_str().contains('['),
        },
        count => Content::Keyring(count),
    })
}

fn as_line(key: &Key) -> Zeroizing<String> {
    Zeroizing::new([&key.to_text(), "\n"].concat())
}

fn as_json(key: &Key) -> Zeroizing<String> {
    Zeroizing::new(["[\"", &key.to_text(), "\"]\n"].concat())
}

#[cfg(test)]
mod tests;
