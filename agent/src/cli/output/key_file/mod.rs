//! Writes the key files of `keygen -out` and `keys export -out`.
//!
//! Root runs these commands in directories that another user controls, such as /var/lib/fyrd. So neither the path nor
//! an existing file is trusted.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind, Write};
use std::path::{self, Path, PathBuf};

use fyrd_keys::Key;
use fyrd_keys::file::{self, KeyringFileError, MAX_FILE_LEN};
use fyrd_keys::replace::{self, Access, ReplaceError, Staged};
use fyrd_keys::text::{Text, read_at_most};
use zeroize::Zeroizing;

use crate::cli::flags::Flags;
use crate::cli::{Failure, Terminal};
use crate::daemon::config::paths::TILDE_ADVICE;
use crate::daemon::config::secret_files::world_readable_warning;
use crate::go;
#[cfg(unix)]
use unix::Location;
#[cfg(windows)]
use windows::Location;

/// The value of `-out`. An unset shell variable must neither print the key, nor make the next flag a file name.
pub fn path_from_flags(flags: &Flags) -> Result<Option<&str>, Failure> {
    match flags.string("out") {
        Some(path) if path.is_empty() || path.starts_with('-') || path.ends_with(path::is_separator) => Err(
            Failure::error("Error: -out needs the name of a file, as in -out=fyrd.key"),
        ),
        path => Ok(path),
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Creation {
    Written,
    /// The file has a key or a keyring already.
    Kept,
}

/// Writes the key to a file that is missing or empty.
pub fn create(path: &Path, key: &Key) -> Result<Creation, KeyFileError> {
    let location = Location::resolve(path)?;

    let mut content = inspect(&location)?;
    if matches!(content, Content::Missing) {
        match stage_private(&location, key)?.rename_unless_exists() {
            Ok(()) => return Ok(Creation::Written),
            // A concurrent command was faster.
            Err(error) if error.source.kind() == ErrorKind::AlreadyExists => content = inspect(&location)?,
            Err(error) => return Err(error.into()),
        }
    }

    match content {
        Content::Missing | Content::Empty => {
            stage_private(&location, key)?.rename()?;
            Ok(Creation::Written)
        }
        Content::OneKey { .. } | Content::Keyring(_) => Ok(Creation::Kept),
    }
}

/// Writes the key to a file that is missing, is empty, or has one key.
///
/// An agent may depend on a file that has a key. So the same users can read that file afterwards, and it keeps its JSON
/// form, which Serf requires.
pub fn update(path: &Path, key: &Key) -> Result<(), KeyFileError> {
    let location = Location::resolve(path)?;
    let staged = match inspect(&location)? {
        Content::Missing | Content::Empty => stage_private(&location, key)?,
        Content::OneKey { metadata, is_json } => {
            let text = if is_json { as_json(key) } else { as_line(key) };
            replace::stage_entry(&location.path, Some(metadata.clone()), Access::Kept, |new| {
                #[cfg(unix)]
                location.keep_readers(&metadata, new).map_err(io::Error::other)?;
                new.write_all(text.as_bytes())
            })?
        }
        Content::Keyring(count) => return Err(KeyFileError::Keyring(count)),
    };
    Ok(staged.rename()?)
}

pub fn warn_if_world_readable(terminal: &mut Terminal<'_>, path: &str) {
    if let Some(warning) = world_readable_warning(path) {
        terminal.help(&format!("Warning: {warning}\n"));
        // This command cannot know under which user the agent runs.
        terminal.help("Make sure that the agent's user can still read the file afterwards.\n");
    }
}

/// The reason why a key file was not written. No error quotes the file's content, or advises deleting the file: it may
/// have the only copy of a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("{}", go::os_error(.0))]
    Io(#[from] io::Error),
    #[error("the existing file cannot be read: {}", go::os_error(.0))]
    Unreadable(io::Error),
    #[error("it is not a regular file. Choose another path")]
    NotRegular,
    #[error("it contains something other than keys, so it is unchanged. Choose another path")]
    OtherContent,
    #[error(
        "it looks like a keyring with invalid JSON, so it is unchanged. Fix the error at or before \
         line {line}, column {column}"
    )]
    InvalidJson { line: usize, column: usize },
    #[error("it is a keyring with {0} keys, so it is unchanged. Choose another path")]
    Keyring(usize),
    #[cfg(unix)]
    #[error(
        "replacing it would change its owner, and with that who can read it, so it is unchanged. Run the \
         command as its owner"
    )]
    OwnerNotKept,
    #[cfg(unix)]
    #[error(
        "it is another user's world-readable file, so everyone could read the key. It is unchanged. Choose \
         another path, or have its owner restrict it and run the command"
    )]
    WorldReadable,
    #[cfg(unix)]
    #[error(
        "replacing it would change its group, and with that who can read it, so it is unchanged. Run the \
         command as a member of its group, as with 'sudo -g GROUP'"
    )]
    GroupNotKept,
    #[cfg(target_os = "linux")]
    #[error("its ACL cannot be preserved ({}), so it is unchanged. Choose another path", go::os_error(.0))]
    AclNotKept(io::Error),
    #[error(
        "it belongs to neither you nor the owner of its directory, so someone else may have planted it. \
         If you trust it, run the command as its owner"
    )]
    ForeignOwner,
    #[error(
        "{} is a symbolic link that another user could redirect. If you trust its target, pass that path instead",
        .0.display()
    )]
    UntrustedLink(PathBuf),
}

impl KeyFileError {
    pub fn into_failure(self, path: &str) -> Failure {
        let absolute = path::absolute(path).unwrap_or_else(|_| path.into());
        let problem = format!("Error writing the key to {}: {self}", absolute.display());
        match self.io_advice(path) {
            Some(advice) => Failure::error(format!("{problem}. {advice}")),
            None => Failure::error(problem),
        }
    }

    fn io_advice(&self, path: &str) -> Option<&'static str> {
        match self {
            KeyFileError::Io(error) => match error.kind() {
                ErrorKind::NotFound if path.starts_with('~') => Some(TILDE_ADVICE),
                ErrorKind::NotFound => Some("Create its directory first"),
                ErrorKind::PermissionDenied => {
                    Some("Run the command as a user who can write to its directory")
                }
                ErrorKind::ResourceBusy => {
                    Some("A mount point cannot be replaced, so mount its directory instead")
                }
                _ => None,
            },
            KeyFileError::Unreadable(error) if error.kind() == ErrorKind::PermissionDenied => {
                Some("Run the command as a user who can read it")
            }
            _ => None,
        }
    }
}

impl From<ReplaceError> for KeyFileError {
    fn from(error: ReplaceError) -> KeyFileError {
        // `update` passes its own errors through the function that writes the file.
        error.source.downcast().unwrap_or_else(KeyFileError::Io)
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

    let opened = location.open().map_err(KeyFileError::Unreadable)?;
    let bytes = read_at_most(opened, MAX_FILE_LEN as usize)?;
    let text = Text::decode(&bytes).map_err(|_| KeyFileError::OtherContent)?;
    if text.as_str().trim().is_empty() {
        return Ok(Content::Empty);
    }

    let is_json = text.entries().first().is_some_and(|line| line.starts_with('['));
    let ring = file::parse(&bytes, &location.path).map_err(|error| match error {
        KeyringFileError::Json { line, column, .. } if is_json && contains_quoted_key(&text) => {
            KeyFileError::InvalidJson { line, column }
        }
        _ => KeyFileError::OtherContent,
    })?;
    Ok(match ring.len() {
        1 => Content::OneKey { metadata, is_json },
        count => Content::Keyring(count),
    })
}

fn contains_quoted_key(text: &Text) -> bool {
    text.as_str().split('"').any(|part| Key::parse(part).is_ok())
}

fn stage_private(location: &Location, key: &Key) -> Result<Staged, ReplaceError> {
    replace::stage_entry(&location.path, None, Access::Owner, |new| {
        new.write_all(as_line(key).as_bytes())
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
