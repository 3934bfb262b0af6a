//! The keyring that an agent with a configured key stores in its snapshot directory
//! (docs/keys.md#the-stored-keyring).
//!
//! ```text
//! "fyrdkeys" | version (1) | fingerprint of the configured key (8 hex digits) | encrypted keyring file | SHA-256
//! ```
//!
//! The keyring is encrypted with AES-256-GCM, under a key that HKDF-SHA256 (RFC 5869) derives from the configured one.
//! The checksum distinguishes a corrupt file from one that was stored under another key.
//!
//! There are two copies. The first is written first and removed last, so it is never older than the second, and the
//! first undamaged copy decides.
//!
//! Key slots, as in LUKS, let a later primary key open the same keyring when it is configured. Each slot holds the
//! derived key, encrypted under one such key. The slots have two files of their own, which older versions ignore:
//!
//! ```text
//! the same header | 1 if exposed, or 0 | slots: fingerprint (8 hex digits), encrypted derived key | SHA-256
//! ```

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::file::{self, MAX_FILE_LEN};
use crate::replace::{Access, is_sharing_violation, replace_bytes, retry_while_held, sweep, sync_directory};
use crate::{Fingerprint, Key, Keyring, NONCE_LEN, OVERHEAD};

/// The files of a stored keyring. All methods block the thread.
#[derive(Clone, Debug)]
pub struct StoredKeyring {
    directory: PathBuf,
}

/// The key that encrypts a stored keyring, and the slots through which other keys open it.
#[derive(Clone, Debug)]
pub struct StorageKey {
    configured: Fingerprint,
    /// The header of all files. It names the key from which `derived` is derived.
    header: Vec<u8>,
    derived: Keyring,
    /// The key slots, oldest first.
    slots: Vec<[u8; SLOT_LEN]>,
    /// True if a key that opens the keyring was replaced manually, so that a thief may have it.
    pub is_exposed: bool,
}

/// The content of the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Content {
    keyring: Vec<u8>,
    slots: Option<Vec<u8>>,
}

/// What the agent finds in the directory at startup.
#[derive(Debug)]
#[non_exhaustive]
pub enum Found {
    /// No keyring is stored.
    Nothing,
    /// A keyring that the configured key opens.
    Keys {
        /// The keys.
        ring: Keyring,
        /// The key for later changes. If the primary key is the configured one, it has no slots.
        key: Box<StorageKey>,
        /// The content that the files must have from now on.
        content: Content,
        /// True if the other copy is damaged, missing or out of date.
        is_only_copy: bool,
    },
    /// A keyring that was stored under the key with this fingerprint, which is not the configured one.
    OtherKey(String),
    /// All copies are damaged.
    Damaged,
}

/// Why a stored keyring cannot be read although it may be intact. The configured key must not apply then.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoredError {
    /// This user may not read the file.
    #[error("the stored keyring {} cannot be read: permission denied; give the agent's user access to it", .0.display())]
    Denied(PathBuf),
    /// Another program has opened the file exclusively.
    #[error(
        "the stored keyring {} is in use by another program; start the agent again when that program has finished",
        .0.display()
    )]
    InUse(PathBuf),
    /// A later version has written the file.
    #[error(
        "the stored keyring {} was written by a later version; run that version, or configure the cluster's current \
         key and delete the .keyring files",
        .0.display()
    )]
    Newer(PathBuf),
    /// The operating system provides no random numbers.
    #[error("the stored keyring cannot be encrypted: {0}")]
    Random(#[from] io::Error),
}

impl StorageKey {
    /// Derives the key from the configured one.
    pub fn derive(configured: &Key) -> StorageKey {
        StorageKey {
            configured: configured.fingerprint(),
            header: [MAGIC, &[VERSION], configured.fingerprint().to_string().as_bytes()].concat(),
            derived: Keyring::new(configured.derive(b"fyrd stored keyring")),
            slots: Vec::new(),
            is_exposed: false,
        }
    }

    /// The fingerprint of the configured key.
    pub fn configured(&self) -> Fingerprint {
        self.configured
    }

    /// True if a start with this configured key opens the keyring.
    pub fn opens_with(&self, key: Fingerprint) -> bool {
        self.header.ends_with(key.to_string().as_bytes())
            || self.slots.iter().any(|slot| is_slot_for(slot, key))
    }

    /// The content of the files for this keyring. Its primary key gets a slot.
    ///
    /// # Errors
    /// If the operating system provides no random numbers.
    pub fn encrypt(&mut self, ring: &Keyring) -> io::Result<Content> {
        let json = file::to_json(ring);
        let keyring = seal(&self.derived, &self.header, json.as_bytes())?;
        self.content(with_checksum([&self.header[..], &keyring].concat()), ring)
    }

    fn content(&mut self, keyring: Vec<u8>, ring: &Keyring) -> io::Result<Content> {
        let primary = ring.primary();
        if !self.opens_with(primary.fingerprint()) {
            let sealed = seal(
                &slot_key(primary),
                &self.header,
                &self.derived.primary().to_wire(),
            )?;
            let slot = [primary.fingerprint().to_string().as_bytes(), &sealed].concat();
            self.slots.extend(slot.first_chunk());
        }

        if self.slots.len() > SLOTS_MAX {
            // The next start probably has the same configured key as this one.
            self.slots
                .remove(usize::from(is_slot_for(&self.slots[0], self.configured)));
        }

        let slots = [
            &self.header[..],
            &[self.is_exposed.into()],
            self.slots.as_flattened(),
        ]
        .concat();
        let slots = (!self.slots.is_empty()).then(|| with_checksum(slots));
        Ok(Content { keyring, slots })
    }

    /// The key for the files with this header, if `configured` is the key that it names, or has a slot.
    fn unlock(configured: &Key, header: &[u8], slots: &[u8]) -> Option<StorageKey> {
        let mut key = StorageKey::derive(configured);
        if let Some((is_exposed, slots)) = slots.split_first() {
            key.is_exposed = *is_exposed != 0;
            key.slots = slots.as_chunks().0.to_vec();
        }
        if key.header != header {
            let slot = key.slots.iter().find(|slot| is_slot_for(slot, key.configured))?;
            let derived = open(&slot_key(configured), header, &slot[FINGERPRINT_LEN..])?;
            key.derived = Keyring::new(Key::from_wire(&derived).ok()?);
            key.header = header.to_vec();
        }
        Some(key)
    }
}

impl StoredKeyring {
    /// The keyring in this snapshot directory. It need not exist.
    pub fn in_directory(directory: &Path) -> StoredKeyring {
        StoredKeyring {
            directory: directory.to_owned(),
        }
    }

    /// A shell pattern for all files, for messages.
    pub fn pattern(&self) -> String {
        self.directory.join(".keyring-*").display().to_string()
    }

    /// The names of all files that a stored keyring can have.
    #[doc(hidden)]
    pub fn file_names() -> impl Iterator<Item = String> {
        [KEYRING_FILE, SLOTS_FILE].into_iter().flat_map(copy_names)
    }

    /// True if there is at least one copy.
    pub fn exists(&self) -> bool {
        self.copies(KEYRING_FILE).iter().any(|copy| copy.exists())
    }

    /// True if one of these keys opens the keyring; `None` if there is no undamaged copy. This writes nothing, so an agent
    /// may be using the directory.
    ///
    /// # Errors
    /// If a copy that may hold the newest keyring cannot be read.
    pub fn opens_with_any(&self, keys: &Keyring) -> Result<Option<bool>, StoredError> {
        let content = self.read_first_intact(KEYRING_FILE, true)?;
        let Some((header, block)) = content.as_deref().and_then(split) else {
            return Ok(None);
        };

        let slots = self.read_first_intact(SLOTS_FILE, true)?;
        let slots = slots_for(header, slots.as_deref());
        let mut unlocked = keys
            .keys()
            .filter_map(|key| StorageKey::unlock(key, header, slots));
        Ok(Some(
            unlocked.any(|key| open(&key.derived, header, block).is_some()),
        ))
    }

    /// Reads the keyring, and removes temporary files that a crash has left. `configured` is `None` if no key is
    /// configured.
    ///
    /// # Errors
    /// If a key is configured, and a copy that may hold the newest keyring cannot be read.
    pub fn load(&self, configured: Option<&Key>) -> Result<Found, StoredError> {
        for name in StoredKeyring::file_names() {
            sweep(&self.directory.join(name));
        }

        let is_needed = configured.is_some();
        let content = self.read_first_intact(KEYRING_FILE, is_needed)?;
        let slots = self.read_first_intact(SLOTS_FILE, is_needed)?;
        let Some(((header, block), content)) = content.as_deref().and_then(split).zip(content.as_ref())
        else {
            return Ok(if self.exists() {
                Found::Damaged
            } else {
                Found::Nothing
            });
        };

        let slots = slots_for(header, slots.as_deref());
        let opened = configured.and_then(|configured| {
            let key = StorageKey::unlock(configured, header, slots)?;
            let ring = file::parse(&open(&key.derived, header, block)?, Path::new("")).ok()?;
            Some((configured, key, ring))
        });
        let Some((configured, mut key, ring)) = opened else {
            return Ok(Found::OtherKey(
                header[HEADER_LEN - FINGERPRINT_LEN..].escape_ascii().to_string(),
            ));
        };

        let is_only_copy = !self
            .copies(KEYRING_FILE)
            .iter()
            .all(|copy| has_content(copy, content));
        if ring.primary() == configured {
            key = StorageKey::derive(configured);
        }
        let content = if key.header == header {
            key.content(content.clone(), &ring)?
        } else {
            key.encrypt(&ring)?
        };

        Ok(Found::Keys {
            ring,
            key: Box::new(key),
            content,
            is_only_copy,
        })
    }

    /// Writes each copy that does not have this content.
    ///
    /// # Errors
    /// If a copy cannot be written. Each copy then has its old content or the new one.
    pub fn store(&self, content: &Content) -> io::Result<()> {
        self.write(KEYRING_FILE, Some(&content.keyring))?;
        self.write(SLOTS_FILE, content.slots.as_deref())
    }

    /// Like [`StoredKeyring::store`], but also writes the copies that have this content.
    #[doc(hidden)]
    pub fn rewrite(&self, content: &Content) -> io::Result<()> {
        for (name, bytes) in [
            (KEYRING_FILE, Some(&content.keyring)),
            (SLOTS_FILE, content.slots.as_ref()),
        ] {
            let Some(bytes) = bytes else {
                return self.write(name, None);
            };
            for copy in self.copies(name) {
                replace_bytes(&copy, Access::Owner, bytes).map_err(|error| error.source)?;
            }
        }
        Ok(())
    }

    /// Deletes all files.
    ///
    /// # Errors
    /// If a copy cannot be deleted.
    pub fn delete(&self) -> io::Result<()> {
        self.write(KEYRING_FILE, None)?;
        self.write(SLOTS_FILE, None)
    }

    /// The content of the first undamaged copy of a file.
    fn read_first_intact(&self, name: &str, is_needed: bool) -> Result<Option<Vec<u8>>, StoredError> {
        for path in self.copies(name).into_iter().filter(|copy| copy.exists()) {
            match read(&path) {
                Err(error) if error.kind() == ErrorKind::PermissionDenied && is_needed => {
                    return Err(StoredError::Denied(path));
                }
                Err(error) if is_sharing_violation(&error) && is_needed => {
                    return Err(StoredError::InUse(path));
                }
                Ok(content) if split(&content).is_some() => {
                    return if content[MAGIC.len()] != VERSION && is_needed {
                        Err(StoredError::Newer(path))
                    } else {
                        Ok(Some(content))
                    };
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Gives both copies of a file this content, or deletes them.
    fn write(&self, name: &str, content: Option<&[u8]>) -> io::Result<()> {
        let copies = self.copies(name);
        if let Some(content) = content {
            for copy in copies.iter().filter(|copy| !has_content(copy, content)) {
                replace_bytes(copy, Access::Owner, content).map_err(|error| error.source)?;
            }
        } else {
            for copy in copies.iter().rev().filter(|copy| copy.exists()) {
                retry_while_held(|| fs::remove_file(copy))?;
                sync_directory(&self.directory)?;
            }
        }
        Ok(())
    }

    fn copies(&self, name: &str) -> [PathBuf; 2] {
        copy_names(name).map(|copy| self.directory.join(copy))
    }
}

fn copy_names(name: &str) -> [String; 2] {
    [1, 2].map(|number| format!("{name}-{number}"))
}

/// The body of a file of slots, if it has this header. An older version leaves the slots behind when it replaces the keyring.
fn slots_for<'a>(header: &[u8], content: Option<&'a [u8]>) -> &'a [u8] {
    match content.and_then(split) {
        Some((of, slots)) if of == header => slots,
        _ => &[],
    }
}

fn slot_key(key: &Key) -> Keyring {
    Keyring::new(key.derive(b"fyrd keyring slot"))
}

fn is_slot_for(slot: &[u8; SLOT_LEN], key: Fingerprint) -> bool {
    slot.starts_with(key.to_string().as_bytes())
}

fn seal(key: &Keyring, header: &[u8], secret: &[u8]) -> io::Result<Vec<u8>> {
    let mut nonce = [0; NONCE_LEN];
    getrandom::fill(&mut nonce)?;
    // The buffer never grows, because that would leave a copy of the secret in memory.
    let mut block = Vec::with_capacity(secret.len() + OVERHEAD);
    block.extend_from_slice(secret);
    key.seal_datagram(&nonce, header, &mut block);
    Ok(block)
}

fn open(key: &Keyring, header: &[u8], block: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let mut block = Zeroizing::new(block.to_vec());
    let (secret, _) = key.open_datagram(header, &mut block, None).ok()?;
    Some(Zeroizing::new(secret.to_vec()))
}

fn with_checksum(mut content: Vec<u8>) -> Vec<u8> {
    content.extend_from_slice(&Sha256::digest(&content));
    content
}

fn has_content(path: &Path, content: &[u8]) -> bool {
    read(path).is_ok_and(|found| found == content)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a named pipe would block.
    if !fs::metadata(path)?.is_file() {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut content = Vec::new();
    retry_while_held(|| File::open(path))?
        .take(MAX_FILE_LEN)
        .read_to_end(&mut content)?;
    Ok(content)
}

/// The header and the body of a copy; `None` if it is damaged.
fn split(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (checked, checksum) = content.split_last_chunk::<CHECKSUM_LEN>()?;
    let is_intact = checked.starts_with(MAGIC) && Sha256::digest(checked)[..] == checksum[..];
    if !is_intact {
        return None;
    }
    checked.split_at_checked(HEADER_LEN)
}

/// The names begin with a dot, because released versions refuse a new snapshot directory with unknown files.
const KEYRING_FILE: &str = ".keyring";
const SLOTS_FILE: &str = ".keyring-slots";

/// The number of primary keys that open a keyring besides the key that it was first stored under. It lasts
/// for almost three years of daily rotations, and keeps the file within [`MAX_FILE_LEN`].
const SLOTS_MAX: usize = 1024;

const MAGIC: &[u8] = b"fyrdkeys";
const VERSION: u8 = 1;
const FINGERPRINT_LEN: usize = 8;
const HEADER_LEN: usize = MAGIC.len() + 1 + FINGERPRINT_LEN;
const SLOT_LEN: usize = FINGERPRINT_LEN + 32 + OVERHEAD;
const CHECKSUM_LEN: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cipher;

    fn key(byte: u8) -> Key {
        Key::from_bytes(Cipher::Aes256Gcm, &[byte; 32]).unwrap()
    }

    /// The content of a copy with the one key `stored`, under the key `configured`.
    fn content(configured: u8, stored: u8) -> Vec<u8> {
        let mut storage = StorageKey::derive(&key(configured));
        storage.encrypt(&Keyring::new(key(stored))).unwrap().keyring
    }

    /// What a start with the key 1 finds in these copies.
    fn start_with(copies: [Option<&[u8]>; 2]) -> String {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        for (path, content) in stored.copies(KEYRING_FILE).iter().zip(copies) {
            if let Some(content) = content {
                fs::write(path, content).unwrap();
            }
        }

        match stored.load(Some(&key(1))) {
            Ok(Found::Keys {
                ring, is_only_copy, ..
            }) => {
                let copies = if is_only_copy { "once" } else { "twice" };
                format!("key {} {copies}", ring.primary().to_wire()[0])
            }
            Ok(found) => format!("{found:?}"),
            Err(StoredError::Newer(_)) => "newer".to_owned(),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn the_first_undamaged_copy_is_used() {
        let old = content(1, 2);
        let new = content(1, 3);
        let foreign = content(9, 4);
        let old = Some(&old[..]);
        let new = Some(&new[..]);
        let foreign = Some(&foreign[..]);
        let other = format!("OtherKey(\"{}\")", key(9).fingerprint());

        for (copies, expected) in [
            ([None, None], "Nothing"),
            ([new, new], "key 3 twice"),
            // A crash between the two writes.
            ([new, None], "key 3 once"),
            ([new, old], "key 3 once"),
            ([new, foreign], "key 3 once"),
            ([foreign, old], &other),
            ([None, new], "key 3 once"),
            ([Some(b""), Some(b"x")], "Damaged"),
        ] {
            assert_eq!(start_with(copies), expected);
        }
    }

    /// Starts with a configured key, and makes these keys the only one in turn. Returns the primary key at the start.
    fn restart_and_rotate(
        stored: &StoredKeyring,
        configured: u8,
        rotations: impl IntoIterator<Item = u8>,
    ) -> Option<u8> {
        let (primary, mut storage) = match stored.load(Some(&key(configured))).unwrap() {
            Found::Keys {
                ring, key, content, ..
            } => {
                stored.store(&content).unwrap();
                (Some(ring.primary().to_wire()[0]), *key)
            }
            _ => (None, StorageKey::derive(&key(configured))),
        };

        for new in rotations {
            let content = storage.encrypt(&Keyring::new(key(new))).unwrap();
            stored.store(&content).unwrap();
        }
        primary
    }

    #[test]
    fn retired_keys_open_the_keyring_until_the_primary_key_is_configured() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        restart_and_rotate(&stored, 0, [1, 2, 3]);
        fs::write(&stored.copies(SLOTS_FILE)[0], "damaged").unwrap();

        let starts = [1, 0, 2, 9, 3, 0, 1, 2].map(|configured| restart_and_rotate(&stored, configured, []));
        assert_eq!(
            starts,
            [Some(3), Some(3), Some(3), None, Some(3), None, None, None]
        );
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[test]
    fn the_oldest_key_slots_are_evicted_except_for_the_configured_key() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        restart_and_rotate(&stored, 0, [1, 2]);
        let Ok(Found::Keys { key: mut storage, .. }) = stored.load(Some(&key(1))) else {
            panic!("the key 1 has a slot");
        };
        for number in [3, 4] {
            storage.encrypt(&Keyring::new(key(number))).unwrap();
        }
        // These keys fill all slots but those of the keys 1 and 4.
        let mut content = None;
        for number in 2..SLOTS_MAX {
            let filler = Keyring::new(key(0).derive(&number.to_be_bytes()));
            content = Some(storage.encrypt(&filler).unwrap());
        }
        stored.store(&content.unwrap()).unwrap();

        let opens = [0, 1, 3, 4].map(|configured| restart_and_rotate(&stored, configured, []).is_some());
        assert_eq!(opens, [true, true, false, true]);
    }

    #[test]
    fn the_slots_of_a_keyring_that_an_older_version_has_replaced_are_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        restart_and_rotate(&stored, 0, [1]);
        stored.write(KEYRING_FILE, Some(&content(5, 1))).unwrap();
        assert_eq!(restart_and_rotate(&stored, 5, [2]), Some(1));
        assert_eq!(restart_and_rotate(&stored, 1, []), Some(2));
    }

    #[test]
    fn the_exposed_flag_is_persisted_with_the_keyring() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        for is_exposed in [false, true] {
            let mut storage = StorageKey::derive(&key(0));
            storage.is_exposed = is_exposed;
            stored
                .store(&storage.encrypt(&Keyring::new(key(1))).unwrap())
                .unwrap();

            let found = stored.load(Some(&key(0))).unwrap();
            assert!(matches!(found, Found::Keys { key, .. } if key.is_exposed == is_exposed));
            stored.delete().unwrap();
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        }
    }

    /// After damage, the agent goes back to the configured key, which the cluster may have retired.
    #[cfg(target_os = "linux")]
    #[test]
    #[ignore = "namespaces"]
    fn a_copy_without_read_permission_is_not_taken_for_damage() {
        let test = "stored::tests::a_copy_without_read_permission_is_not_taken_for_damage";
        let setup = "mkdir -p denied no-file/.keyring-1; install -m 0 /dev/null denied/.keyring-1";
        crate::testing::in_container(test, setup, || {
            let load = |directory, key: Option<Key>| {
                StoredKeyring::in_directory(Path::new(directory)).load(key.as_ref())
            };
            assert!(matches!(
                load("denied", Some(key(1))),
                Err(StoredError::Denied(_))
            ));
            assert!(load("denied", None).is_ok());
            assert!(matches!(load("no-file", Some(key(1))), Ok(Found::Damaged)));
        });
    }

    #[test]
    fn a_copy_of_version_1_opens() {
        use base64::Engine;
        let text = "ZnlyZGtleXMBM2QxOGNhYTgBlPFJly1d3u2YF3Ke16tLcx4tCiGxeuksmCuWIZPMtUgNwNbmh2wo2fMOzCNhNjPg\
                    PWYmOkG2YECMcrNTJe2J84IQ0m4eRoQibFI4/7mpz8GBwenbJ3iql9wwJFvGbkshZmYe8+X4StjmgNRXIOk+vw==";
        let copy = base64::engine::general_purpose::STANDARD.decode(text).unwrap();
        assert_eq!(start_with([Some(&copy), Some(&copy)]), "key 2 twice");
    }

    /// An agent of 0.1.3 with the configured key 1 has written these files, after rotations to the keys 2 and 3.
    #[test]
    fn key_slots_of_version_1_open() {
        use base64::Engine;
        let ring = "ZnlyZGtleXMBM2QxOGNhYTgBtfE6VB+PISyVzUgGbvSlJR577muvVCZ+1+t4teT6PJdVgOonOxNfe1GZbpuE/wN8\
                     ZuLw6BNV42PJ8Uq5Ei7ovR4vUdzDZs/tRNHjvuz5lP0WtMeddwZZbIoPiXAQGK3Fh38cYKPgQU8vf/LLsjV57A==";
        let slots = "ZnlyZGtleXMBM2QxOGNhYTgAMjc1MjExMDUBtUVtOwU5jJ8xEtmds8Zf4mgDLp4Gh9kDShr7os1CDD4a2YE6BQAS\
                     9I6yEzzSfLD7mq9dOW0fHA94hUsPYmU1N2FjOGEBD5a0mppooQxNUArYGAQahdBwl2zXK7ezb6YTV9qy3ATj//lp\
                     HEFNQZ6HGEbGT1OF/U+ZxGJMMBvpcSvUK40d2em5qU2X55zgpDGCDDQymk7zrqdr688RYgFQVCw=";

        for (configured, primary) in [(1, Some(3)), (2, Some(3)), (3, Some(3)), (4, None)] {
            let directory = tempfile::tempdir().unwrap();
            for (name, text) in [(".keyring", ring), (".keyring-slots", slots)] {
                let content = base64::engine::general_purpose::STANDARD.decode(text).unwrap();
                for copy in [1, 2] {
                    fs::write(directory.path().join(format!("{name}-{copy}")), &content).unwrap();
                }
            }
            let stored = StoredKeyring::in_directory(directory.path());
            assert_eq!(
                restart_and_rotate(&stored, configured, []),
                primary,
                "{configured}"
            );
        }
    }

    #[test]
    fn any_damage_to_one_copy_loses_nothing() {
        let whole = content(1, 2);
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            for damaged in [&changed[..], &whole[..at]] {
                assert_eq!(start_with([Some(damaged), Some(&whole)]), "key 2 once", "{at}");
            }
        }
    }

    #[test]
    fn a_copy_of_a_later_version_is_not_taken_for_damage() {
        let mut later = content(1, 2);
        later.truncate(later.len() - CHECKSUM_LEN);
        later[MAGIC.len()] += 1;
        let checksum = Sha256::digest(&later);
        later.extend_from_slice(&checksum);

        assert_eq!(start_with([Some(&later), None]), "newer");

        // An agent with a keyring file does not need the copy, and starts.
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        fs::write(&stored.copies(KEYRING_FILE)[0], later).unwrap();
        assert!(stored.load(None).is_ok());
    }

    #[test]
    fn a_copy_reveals_no_key_and_is_not_encrypted_with_the_configured_key_itself() {
        let content = content(1, 2);
        for secret in [key(1), key(2)] {
            for form in [&secret.to_wire()[..], secret.to_text().as_bytes()] {
                assert!(!content.windows(form.len()).any(|window| window == form));
            }
        }

        let (header, block) = split(&content).unwrap();
        let gossip = Keyring::new(key(1));
        assert!(gossip.open_datagram(header, &mut block.to_vec(), None).is_err());
    }

    #[test]
    fn loading_removes_the_temporary_files_of_a_crash() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["..keyring-1-a0B3dE", "..keyring-slots-2-a0B3dE"] {
            fs::write(directory.path().join(name), content(1, 2)).unwrap();
        }

        let found = StoredKeyring::in_directory(directory.path()).load(Some(&key(1)));
        assert!(matches!(found, Ok(Found::Nothing)), "{found:?}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    /// The agent verifies the copies every few seconds, which must not wear out a flash disk.
    #[cfg(unix)]
    #[test]
    fn storing_rewrites_only_the_copies_that_differ() {
        use std::os::unix::fs::MetadataExt;

        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        let content = StorageKey::derive(&key(1))
            .encrypt(&Keyring::new(key(2)))
            .unwrap();
        stored.store(&content).unwrap();
        let [first, second] = stored.copies(KEYRING_FILE);
        let inode = fs::metadata(&first).unwrap().ino();

        fs::write(&second, "damaged").unwrap();
        stored.store(&content).unwrap();

        assert_eq!(fs::metadata(&first).unwrap().ino(), inode);
        assert_eq!(fs::read(&second).unwrap(), content.keyring);
    }

    /// AES-GCM reveals both plaintexts if a nonce is used twice.
    #[test]
    fn each_encryption_uses_a_new_nonce() {
        assert_ne!(content(1, 2), content(1, 2));
    }

    #[test]
    fn a_file_of_another_format_counts_as_damaged_despite_a_valid_checksum() {
        let foreign = with_checksum(b"otherfmt\x01 and more than a header".to_vec());
        assert_eq!(start_with([Some(&foreign), Some(&content(1, 2))]), "key 2 once");
    }

    #[cfg(unix)]
    #[test]
    fn a_directory_or_fifo_counts_as_a_damaged_copy_and_does_not_block() {
        for program in ["mkdir", "mkfifo"] {
            let directory = tempfile::tempdir().unwrap();
            let stored = StoredKeyring::in_directory(directory.path());
            let [first, second] = stored.copies(KEYRING_FILE);
            assert!(
                std::process::Command::new(program)
                    .arg(first)
                    .status()
                    .unwrap()
                    .success()
            );
            fs::write(second, content(1, 2)).unwrap();

            let found = stored.load(Some(&key(1)));
            assert!(
                matches!(
                    found,
                    Ok(Found::Keys {
                        is_only_copy: true,
                        ..
                    })
                ),
                "{program}: {found:?}"
            );
        }
    }
}
