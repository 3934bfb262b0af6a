//! Where a host key is kept: in plain text beside a keyring file, or encrypted in a snapshot
//! (docs/internals/keyring.md#host-keys-in-a-snapshot).
//!
//! In a snapshot, the file is named after the configured key from which its [`StorageKey`] is derived. A start with
//! another key thus never overwrites it, and it exists under both keys while the stored keyring is re-encrypted.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::host_error::HostFileError;
use crate::replace::{Access, parent, replace_bytes, retry_while_held, sweep, sync_directory, with_suffix};
use crate::stored::StorageKey;

/// The maximum size of a host key file. It has room for comments.
pub(crate) const MAX_FILE_LEN: u64 = 4096;

const SNAPSHOT_PREFIX: &str = ".host-key-";
const SET_ASIDE_SUFFIX: &str = ".former-";

/// The file of a host key. The path of a keyring file converts to the file beside it.
#[derive(Clone, Debug)]
pub struct HostKeyFile {
    path: PathBuf,
    encryption: Option<StorageKey>,
}

impl<P: AsRef<Path> + ?Sized> From<&P> for HostKeyFile {
    fn from(keyring: &P) -> HostKeyFile {
        HostKeyFile {
            path: with_suffix(keyring.as_ref(), ".host-key"),
            encryption: None,
        }
    }
}

impl From<&HostKeyFile> for HostKeyFile {
    fn from(file: &HostKeyFile) -> HostKeyFile {
        file.clone()
    }
}

impl HostKeyFile {
    /// The file in a snapshot whose keyring is stored under this key.
    #[doc(hidden)]
    pub fn in_snapshot(directory: &Path, key: &StorageKey) -> HostKeyFile {
        HostKeyFile {
            path: directory.join(format!("{SNAPSHOT_PREFIX}{}", key.stored_under())),
            encryption: Some(key.clone()),
        }
    }

    /// True if this name in a snapshot belongs to a host key, or to its temporary file.
    #[doc(hidden)]
    pub fn is_snapshot_entry(name: &str) -> bool {
        let without_dot = name.strip_prefix('.').unwrap_or_default();
        name.starts_with(SNAPSHOT_PREFIX) || without_dot.starts_with(SNAPSHOT_PREFIX)
    }

    /// The path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes this key, and those of former names, to another place.
    #[doc(hidden)]
    pub fn copy_to(&self, target: &HostKeyFile) -> Result<(), HostFileError> {
        // The key itself comes last, because it shows that the copy is complete.
        for suffix in self.set_aside_suffixes().into_iter().chain([String::new()]) {
            match self.with_suffix(&suffix).read() {
                Ok(Some(text)) => target.with_suffix(&suffix).write(&text)?,
                // A damaged key must not keep the old configured key valid.
                Ok(None) | Err(HostFileError::NoPair { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the host keys in a snapshot, except this file and the keys of its former names.
    #[doc(hidden)]
    pub fn delete_in_snapshot(directory: &Path, except: Option<&HostKeyFile>) -> io::Result<()> {
        let kept = except.map(HostKeyFile::name);
        for name in names_in(directory) {
            let is_kept = kept.as_ref().is_some_and(|kept| name.starts_with(kept));
            if HostKeyFile::is_snapshot_entry(&name) && !is_kept {
                retry_while_held(|| fs::remove_file(directory.join(&name)))?;
                sync_directory(directory)?;
            }
        }
        Ok(())
    }

    /// The text of the file; `None` if it does not exist.
    pub(crate) fn read(&self) -> Result<Option<Zeroizing<Vec<u8>>>, HostFileError> {
        sweep(&self.path);
        match fs::metadata(&self.path) {
            Ok(file) if file.len() > MAX_FILE_LEN => return Err(self.no_pair()),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(HostFileError::io("read", &self.path)(error)),
        }

        let content = retry_while_held(|| fs::read(&self.path)).map(Zeroizing::new);
        let content = content.map_err(HostFileError::io("read", &self.path))?;
        match &self.encryption {
            Some(key) => key
                .decrypt_host_key(&content)
                .map(Some)
                .ok_or_else(|| self.no_pair()),
            None => Ok(Some(content)),
        }
    }

    pub(crate) fn write(&self, text: &[u8]) -> Result<(), HostFileError> {
        let encrypted = self.encryption.as_ref().map(|key| key.encrypt_host_key(text));
        let encrypted = encrypted
            .transpose()
            .map_err(HostFileError::io("encrypt", &self.path))?;
        Ok(replace_bytes(
            &self.path,
            Access::Owner,
            encrypted.as_deref().unwrap_or(text),
        )?)
    }

    pub(crate) fn no_pair(&self) -> HostFileError {
        HostFileError::NoPair {
            path: self.path.clone(),
        }
    }

    /// Where the key of a former name is kept. A node name may contain any character, so the path has its hash.
    pub(crate) fn set_aside_path(&self, node: &str) -> PathBuf {
        let hash = Sha256::digest(node)
            .first_chunk()
            .map_or(0, |bytes| u64::from_be_bytes(*bytes));
        with_suffix(&self.path, &format!("{SET_ASIDE_SUFFIX}{hash:016x}"))
    }

    /// The paths of the keys of all former names.
    pub(crate) fn set_aside_paths(&self) -> Vec<PathBuf> {
        let suffixes = self.set_aside_suffixes().into_iter();
        suffixes.map(|suffix| with_suffix(&self.path, &suffix)).collect()
    }

    fn set_aside_suffixes(&self) -> Vec<String> {
        let own = self.name();
        let names = names_in(parent(&self.path));
        let suffixes = names.iter().filter_map(|name| name.strip_prefix(&own));
        let suffixes = suffixes.filter(|suffix| suffix.starts_with(SET_ASIDE_SUFFIX));
        suffixes.map(str::to_owned).collect()
    }

    fn name(&self) -> String {
        self.path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    }

    fn with_suffix(&self, suffix: &str) -> HostKeyFile {
        HostKeyFile {
            path: with_suffix(&self.path, suffix),
            encryption: self.encryption.clone(),
        }
    }
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::{Found, StoredKeyring};
    use crate::{Cipher, HostKey, Key, Keyring};

    fn key(byte: u8) -> Key {
        Key::from_bytes(Cipher::Aes256Gcm, &[byte; 32]).unwrap()
    }

    /// The host key's file at a start with this configured key.
    fn file_at_start(directory: &Path, configured: u8) -> HostKeyFile {
        let storage = match StoredKeyring::in_directory(directory).load(Some(&key(configured))) {
            Ok(Found::Keys { key, .. }) => *key,
            _ => StorageKey::derive(&key(configured)),
        };
        HostKeyFile::in_snapshot(directory, &storage)
    }

    fn rotate(directory: &Path, configured: u8, new: u8) {
        let content = StorageKey::derive(&key(configured)).encrypt(&Keyring::new(key(new)));
        StoredKeyring::in_directory(directory)
            .store(&content.unwrap())
            .unwrap();
    }

    #[test]
    fn a_host_key_in_a_snapshot_is_encrypted_and_survives_a_start_with_another_key() {
        let directory = tempfile::tempdir().unwrap();
        let file = file_at_start(directory.path(), 1);
        let first = HostKey::open(&file).unwrap().id();
        assert!(
            !fs::read(file.path())
                .unwrap()
                .escape_ascii()
                .to_string()
                .contains("x25519")
        );

        assert_ne!(
            HostKey::open(file_at_start(directory.path(), 9)).unwrap().id(),
            first
        );
        assert_eq!(
            HostKey::open(file_at_start(directory.path(), 1)).unwrap().id(),
            first
        );
    }

    #[test]
    fn a_start_with_the_current_key_re_encrypts_the_host_keys_of_all_names() {
        let directory = tempfile::tempdir().unwrap();
        let old = file_at_start(directory.path(), 1);
        let former = HostKey::open(&old).unwrap().id();
        HostKey::set_aside(&old, "former").unwrap();
        let current = HostKey::open(&old).unwrap().id();
        rotate(directory.path(), 1, 2);

        let new = file_at_start(directory.path(), 2);
        assert!(!old.path().exists() && old.set_aside_paths().is_empty());
        assert_eq!(HostKey::open(&new).unwrap().id(), current);
        assert!(HostKey::restore(&new, "former").unwrap());
        assert_eq!(HostKey::open(&new).unwrap().id(), former);
    }

    #[test]
    fn the_old_key_stays_valid_while_the_host_key_cannot_be_re_encrypted() {
        let directory = tempfile::tempdir().unwrap();
        let first = HostKey::open(file_at_start(directory.path(), 1)).unwrap().id();
        rotate(directory.path(), 1, 2);
        let blocked = HostKeyFile::in_snapshot(directory.path(), &StorageKey::derive(&key(2)));
        fs::create_dir_all(blocked.path().join("entry")).unwrap();

        for configured in [2, 1] {
            let file = file_at_start(directory.path(), configured);
            assert_eq!(HostKey::open(file).unwrap().id(), first);
        }
    }
}
