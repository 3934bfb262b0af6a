//! Where an agent keeps its host key and `known-hosts`: beside its keyring file, or else in its snapshot.

use std::fs;
use std::path::{Path, PathBuf};

use fyrd_keys::replace::{Access, replace_bytes};
use fyrd_keys::stored::{StorageKey, StoredKeyring};
use fyrd_keys::{HostFileError, HostKeyFile, Key, Keyring, KnownHosts};

use crate::snapshot::KNOWN_HOSTS_FILE;

/// The files with this host's key pair, and with the public keys of the others.
#[derive(Clone, Debug)]
pub struct HostKeyFiles {
    /// The key pair.
    pub own: HostKeyFile,
    /// The path of `known-hosts`.
    pub known_hosts: PathBuf,
}

impl HostKeyFiles {
    /// The files beside this keyring file.
    pub fn beside(keyring: &Path) -> HostKeyFiles {
        HostKeyFiles {
            own: keyring.into(),
            known_hosts: KnownHosts::path(keyring),
        }
    }

    pub(super) fn in_snapshot(snapshot: &Path, key: &StorageKey) -> HostKeyFiles {
        HostKeyFiles {
            own: HostKeyFile::in_snapshot(snapshot, key),
            known_hosts: snapshot.join(KNOWN_HOSTS_FILE),
        }
    }

    /// The files that an agent with one of these keys configured has left in a snapshot.
    pub fn find_in_snapshot(snapshot: &Path, ring: &Keyring) -> Option<HostKeyFiles> {
        let storage_key = |key: &Key| match StoredKeyring::in_directory(snapshot).read(key) {
            Ok(Some((storage_key, _))) => storage_key,
            _ => StorageKey::derive(key),
        };
        ring.keys()
            .map(|key| HostKeyFiles::in_snapshot(snapshot, &storage_key(key)))
            .find(|files| files.own.path().exists())
    }

    /// Moves the files from a snapshot to `target`, beside a keyring file. A host key that is there already stays, because
    /// the members have known it first.
    ///
    /// # Errors
    /// If a file cannot be read or written. The snapshot then keeps its own.
    pub fn move_from_snapshot(&self, snapshot: &Path, target: &HostKeyFiles) -> Result<(), HostFileError> {
        if !target.own.path().exists() {
            if let Ok(list) = fs::read(&self.known_hosts) {
                replace_bytes(&target.known_hosts, Access::Owner, &list)?;
            }
            self.own.copy_to(&target.own)?;
        }

        // After an error, the next start tries again.
        let _ = fs::remove_file(&self.known_hosts);
        let _ = HostKeyFile::delete_in_snapshot(snapshot, None);
        Ok(())
    }
}
