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
//! There are two copies. The first is written first and removed last, so it has each change that was reported as stored,
//! and the first undamaged copy decides.
//!
//! Key slots, as in LUKS, let a later primary key open the same keyring when it is configured. Each slot holds the
//! derived key, encrypted under one such key. The slots have two files of their own, which older versions ignore:
//!
//! ```text
//! the same header | 1 if exposed, or 0 | slots: fingerprint (8 hex digits), encrypted derived key | SHA-256
//! ```
//!
//! The slot of a key that has been primary stays when that key is removed. An *installed slot*, for a key that has only been
//! installed, is deleted with its key. Its first byte has the high bit set, so it matches no key in Fyrd 0.2.0.

pub(crate) mod host_key_file;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::file::{self, MAX_FILE_LEN};
use crate::replace::{
    Access, is_sharing_violation, replace_bytes_lazily, retry_while_held, sweep, sync_directory,
};
use crate::{Fingerprint, HostKeyFile, Key, Keyring, NONCE_LEN, OVERHEAD};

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
    /// The slots of primary keys, oldest first.
    slots: Vec<Slot>,
    /// The installed slots, without their mark.
    installed: Vec<Slot>,
    /// The primary key of the keyring that was last read or encrypted.
    primary: Option<Fingerprint>,
    /// The keys of that keyring. Only a key that is new gets an installed slot, because the others may have been replaced.
    known: Vec<Fingerprint>,
    /// True if a key that opens the keyring was replaced manually, so that a thief may have it.
    pub is_exposed: bool,
}

type Slot = [u8; SLOT_LEN];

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
        /// The key for later changes. If the primary key is the configured one, it has only installed slots.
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
            installed: Vec::new(),
            primary: None,
            known: Vec::new(),
            is_exposed: false,
        }
    }

    /// The fingerprint of the configured key.
    pub fn configured(&self) -> Fingerprint {
        self.configured
    }

    /// The fingerprint of the key from which this one is derived. It differs from the configured key if that has a slot.
    pub fn stored_under(&self) -> String {
        fingerprint_in(&self.header)
    }

    pub(crate) fn encrypt_host_key(&self, text: &[u8]) -> io::Result<Vec<u8>> {
        seal(&self.derived, HOST_KEY_CONTEXT, text)
    }

    pub(crate) fn decrypt_host_key(&self, block: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        open(&self.derived, HOST_KEY_CONTEXT, block)
    }

    /// True if a start with this configured key opens the keyring.
    pub fn opens_with(&self, key: Fingerprint) -> bool {
        self.always_opens_with(key) || self.installed.iter().any(|slot| is_slot_for(slot, key))
    }

    /// True if the keyring was first stored under this key, or has had it as its primary key.
    pub fn was_primary(&self, key: Fingerprint) -> bool {
        self.always_opens_with(key) || self.primary == Some(key)
    }

    /// True if this key opens the keyring even after its removal.
    fn always_opens_with(&self, key: Fingerprint) -> bool {
        self.header.ends_with(key.to_string().as_bytes())
            || self.slots.iter().any(|slot| is_slot_for(slot, key))
    }

    /// The content of the files for this keyring. Its keys get slots.
    ///
    /// # Errors
    /// If the operating system provides no random numbers.
    pub fn encrypt(&mut self, ring: &Keyring) -> io::Result<Content> {
        let json = file::to_json(ring);
        let keyring = seal(&self.derived, &self.header, json.as_bytes())?;
        self.content(with_checksum([&self.header[..], &keyring].concat()), ring)
    }

    fn content(&mut self, keyring: Vec<u8>, ring: &Keyring) -> io::Result<Content> {
        self.update_slots(ring)?;
        if self.slots.is_empty() && self.installed.is_empty() {
            return Ok(Content { keyring, slots: None });
        }

        let mut slots = [
            &self.header[..],
            &[self.is_exposed.into()],
            self.slots.as_flattened(),
        ]
        .concat();
        slots.extend(self.installed.iter().copied().flat_map(toggle_installed_mark));
        let slots = Some(with_checksum(slots));
        Ok(Content { keyring, slots })
    }

    fn update_slots(&mut self, ring: &Keyring) -> io::Result<()> {
        // A new primary key keeps its installed slot until the next change, so that `use` need not write the slots.
        let primary = ring.primary().fingerprint();
        if let Some(last) = self.primary.replace(primary) {
            let used = self.installed.extract_if(.., |slot| is_slot_for(slot, last));
            self.slots.extend(used);
        }

        let kept: Vec<Fingerprint> = keys_with_slots(ring).map(Key::fingerprint).collect();
        self.installed
            .retain(|slot| kept.iter().any(|key| is_slot_for(slot, *key)));

        for key in keys_with_slots(ring) {
            let is_old = key != ring.primary() && self.known.contains(&key.fingerprint());
            if is_old || self.opens_with(key.fingerprint()) {
                continue;
            }
            let sealed = seal(&slot_key(key), &self.header, &self.derived.primary().to_wire())?;
            let slot = [key.fingerprint().to_string().as_bytes(), &sealed].concat();
            if key == ring.primary() {
                self.slots.extend(slot.first_chunk());
            } else {
                self.installed.extend(slot.first_chunk());
            }
        }

        self.known = ring.keys().map(Key::fingerprint).collect();

        while self.slots.len() > SLOTS_MAX {
            // The next start probably has the same configured key as this one.
            self.slots
                .remove(usize::from(is_slot_for(&self.slots[0], self.configured)));
        }
        Ok(())
    }

    /// The key for the files with this header, if `configured` is the key that it names, or has a slot.
    fn unlock(configured: &Key, header: &[u8], slots: &[u8]) -> Option<StorageKey> {
        let mut key = StorageKey::derive(configured);
        if let Some((is_exposed, slots)) = slots.split_first() {
            key.is_exposed = *is_exposed != 0;
            let (installed, lasting): (Vec<Slot>, _) =
                slots.as_chunks().0.iter().partition(|slot| is_installed(slot));
            key.slots = lasting;
            key.installed = installed.into_iter().map(toggle_installed_mark).collect();
        }
        if key.header != header {
            let mut slots = key.slots.iter().chain(&key.installed);
            let slot = slots.find(|slot| is_slot_for(slot, key.configured))?;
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

    /// The path of the copy that is written first.
    pub fn first_copy(&self) -> PathBuf {
        let [first, _] = self.copies(KEYRING_FILE);
        first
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

    /// The fingerprints of the keys that open the keyring, oldest first, except for those with installed slots. This writes
    /// nothing, so an agent may be using the directory.
    ///
    /// # Errors
    /// If a copy that may hold the newest keyring cannot be read.
    pub fn opening_keys(&self) -> Result<Vec<String>, StoredError> {
        let content = self.read_first_intact(KEYRING_FILE, true)?;
        let Some((header, _)) = content.as_deref().and_then(split) else {
            return Ok(Vec::new());
        };

        let slots = self.read_first_intact(SLOTS_FILE, true)?;
        let slots = slots_for(header, slots.as_deref()).get(1..).unwrap_or_default();
        let slots = slots.as_chunks().0.iter().filter(|slot| !is_installed(slot));
        let later = slots.map(|slot| slot[..FINGERPRINT_LEN].escape_ascii().to_string());
        Ok([fingerprint_in(header)].into_iter().chain(later).collect())
    }

    /// The keyring and its storage key, if `configured` opens it. Like [`StoredKeyring::opening_keys`], this writes nothing.
    ///
    /// # Errors
    /// If a copy that may hold the newest keyring cannot be read.
    pub fn read(&self, configured: &Key) -> Result<Option<(StorageKey, Keyring)>, StoredError> {
        let content = self.read_first_intact(KEYRING_FILE, true)?;
        let slots = self.read_first_intact(SLOTS_FILE, true)?;
        Ok(content.and_then(|content| decrypt(configured, &content, slots.as_deref())))
    }

    /// Reads the keyring, and removes temporary files that a crash has left. `configured` is `None` if no key is
    /// configured. If it is the keyring's primary key, the files are re-encrypted, so that no removed key opens them.
    /// A key with an installed slot becomes the primary key.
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
        let Some(content) = content else {
            return Ok(if self.exists() {
                Found::Damaged
            } else {
                Found::Nothing
            });
        };

        let opened = configured.and_then(|configured| decrypt(configured, &content, slots.as_deref()));
        let Some((mut key, ring)) = opened else {
            return Ok(Found::OtherKey(fingerprint_in(&content)));
        };

        let is_only_copy = !self
            .copies(KEYRING_FILE)
            .iter()
            .all(|copy| has_content(copy, &content));
        let has_switched = key.primary != Some(ring.primary().fingerprint());
        let mut content = if has_switched {
            key.encrypt(&ring)?
        } else {
            key.content(content, &ring)?
        };
        if Some(ring.primary()) == configured
            && let Some((new_key, new_content)) = self.re_encrypt(&key, &content, &ring)
        {
            key = new_key;
            content = new_content;
        }

        Ok(Found::Keys {
            ring,
            key: Box::new(key),
            content,
            is_only_copy,
        })
    }

    /// Stores the keyring and the host key under the keyring's primary key alone. After a crash, the keyring's first copy
    /// decides which file has the host key. Returns `None` if the old files have to stay.
    fn re_encrypt(
        &self,
        old: &StorageKey,
        content: &Content,
        ring: &Keyring,
    ) -> Option<(StorageKey, Content)> {
        let mut new = StorageKey::derive(ring.primary());
        new.known = old.known.clone();
        new.known
            .retain(|key| old.was_primary(*key) || !old.opens_with(*key));
        let host_key = HostKeyFile::in_snapshot(&self.directory, &new);
        let content = if new.header == old.header {
            new.installed = old.installed.clone();
            new.content(content.keyring.clone(), ring).ok()?
        } else {
            let content = new.encrypt(ring).ok()?;
            HostKeyFile::in_snapshot(&self.directory, old)
                .copy_to(&host_key)
                .ok()?;
            self.store(&content).ok()?;
            content
        };

        // After an error, the next start tries again.
        let _ = HostKeyFile::delete_in_snapshot(&self.directory, Some(&host_key));
        Some((new, content))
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
            self.replace(&self.copies(name), bytes)?;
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
            let mut outdated = copies.to_vec();
            outdated.retain(|copy| !has_content(copy, content));
            self.replace(&outdated, content)?;
        } else {
            for copy in copies.iter().rev().filter(|copy| copy.exists()) {
                retry_while_held(|| fs::remove_file(copy))?;
                sync_directory(&self.directory)?;
            }
        }
        Ok(())
    }

    /// Replaces these copies in turn. They share one sync of the directory.
    fn replace(&self, copies: &[PathBuf], content: &[u8]) -> io::Result<()> {
        if copies.is_empty() {
            return Ok(());
        }

        let mut copies = copies.iter();
        let replaced = copies.try_for_each(|copy| replace_bytes_lazily(copy, Access::Owner, content));
        // The first copy must be durable even if the second has failed.
        let synced = sync_directory(&self.directory);
        replaced.map_err(|error| error.source).and(synced)
    }

    fn copies(&self, name: &str) -> [PathBuf; 2] {
        copy_names(name).map(|copy| self.directory.join(copy))
    }
}

/// Opens an undamaged copy of the keyring, with the content of the slots' file.
fn decrypt(configured: &Key, content: &[u8], slots: Option<&[u8]>) -> Option<(StorageKey, Keyring)> {
    let (header, block) = split(content)?;
    let mut key = StorageKey::unlock(configured, header, slots_for(header, slots))?;
    let mut ring = file::parse(&open(&key.derived, header, block)?, Path::new("")).ok()?;
    key.primary = Some(ring.primary().fingerprint());
    key.known = ring.keys().map(Key::fingerprint).collect();

    if !key.was_primary(key.configured) {
        // After a crash, a slot can outlast its key.
        if !keys_with_slots(&ring).any(|key| key == configured) {
            return None;
        }
        // The cluster may have removed the stored primary key by now.
        ring.use_key(configured).ok()?;
    }
    Some((key, ring))
}

/// While a key is held back, the others may be stolen, so only the primary key gets a slot.
fn keys_with_slots(ring: &Keyring) -> impl Iterator<Item = &Key> {
    let count = if ring.holds_back() { 1 } else { ring.len() };
    ring.keys().take(count)
}

fn is_installed(slot: &Slot) -> bool {
    slot[0] & INSTALLED_MARK != 0
}

fn toggle_installed_mark(mut slot: Slot) -> Slot {
    slot[0] ^= INSTALLED_MARK;
    slot
}

fn fingerprint_in(header: &[u8]) -> String {
    header[HEADER_LEN - FINGERPRINT_LEN..HEADER_LEN]
        .escape_ascii()
        .to_string()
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

fn is_slot_for(slot: &Slot, key: Fingerprint) -> bool {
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

/// The bit that marks an installed slot in its file. No hexadecimal digit has it.
const INSTALLED_MARK: u8 = 0x80;

/// The associated data of an encrypted host key. It differs from each header, so neither file can stand in for the other.
const HOST_KEY_CONTEXT: &[u8] = b"fyrd host key 1";

const MAGIC: &[u8] = b"fyrdkeys";
const VERSION: u8 = 1;
const FINGERPRINT_LEN: usize = 8;
const HEADER_LEN: usize = MAGIC.len() + 1 + FINGERPRINT_LEN;
const SLOT_LEN: usize = FINGERPRINT_LEN + 32 + OVERHEAD;
const CHECKSUM_LEN: usize = 32;

#[cfg(test)]
mod tests {
    use std::assert_matches;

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

    /// Stores these keyrings in turn, under the configured key 0. The first key of each is its primary key.
    fn store_rings(stored: &StoredKeyring, rings: &[&[u8]]) -> StorageKey {
        let mut storage = StorageKey::derive(&key(0));
        for keys in rings {
            let ring = Keyring::from_keys(keys.iter().copied().map(key).collect()).unwrap();
            stored.store(&storage.encrypt(&ring).unwrap()).unwrap();
        }
        storage
    }

    /// The keys of a start with this configured key; none if it does not open the keyring.
    fn keys_at_start(stored: &StoredKeyring, configured: u8) -> Vec<u8> {
        match stored.load(Some(&key(configured))).unwrap() {
            Found::Keys { ring, .. } => ring.keys().map(|key| key.to_wire()[0]).collect(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn an_installed_key_opens_the_keyring_as_its_primary_key_until_it_is_removed() {
        for (rings, expected) in [
            (&[&[0, 1][..]][..], &[1, 0][..]),
            (&[&[0, 1], &[1, 0]], &[1, 0]),
            (&[&[0, 1], &[0]], &[]),
            (&[&[0, 1], &[2]], &[]),
            // A former primary key opens the keyring, but does not come back.
            (&[&[0, 1], &[1, 0], &[0, 1]], &[0, 1]),
            (&[&[0, 1], &[1, 0], &[2]], &[2]),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let stored = StoredKeyring::in_directory(directory.path());
            store_rings(&stored, rings);
            for _ in 0..2 {
                assert_eq!(keys_at_start(&stored, 1), expected, "{rings:?}");
            }
        }
    }

    #[test]
    fn a_replaced_key_opens_nothing_after_a_start_with_the_current_key() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        store_rings(&stored, &[&[0, 1, 2], &[1, 0, 2]]);
        for _ in 0..2 {
            assert_eq!(keys_at_start(&stored, 1), [1, 0, 2]);
        }

        assert_eq!(keys_at_start(&stored, 0), [0u8; 0]);
        assert_eq!(keys_at_start(&stored, 2)[0], 2);
    }

    #[test]
    fn a_removed_key_opens_nothing_even_if_a_crash_has_left_its_slot() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        let mut storage = store_rings(&stored, &[&[0, 1]]);
        let removed = storage.encrypt(&Keyring::new(key(0))).unwrap();
        assert_eq!(removed.slots, None);

        stored.write(KEYRING_FILE, Some(&removed.keyring)).unwrap();
        assert_eq!(keys_at_start(&stored, 1), [0u8; 0]);
    }

    #[test]
    fn no_secondary_key_gets_a_slot_while_a_key_is_held_back() {
        let mut ring = Keyring::from_keys(vec![key(0), key(1)]).unwrap();
        ring.hold(key(2)).unwrap();
        assert_eq!(StorageKey::derive(&key(0)).encrypt(&ring).unwrap().slots, None);
    }

    #[test]
    fn a_switch_to_an_installed_key_leaves_the_slots_as_they_are() {
        let directory = tempfile::tempdir().unwrap();
        let stored = StoredKeyring::in_directory(directory.path());
        let mut storage = store_rings(&stored, &[&[0, 1]]);
        assert!(!storage.was_primary(key(1).fingerprint()));

        let switched = Keyring::from_keys(vec![key(1), key(0)]).unwrap();
        let slots = storage.encrypt(&switched).unwrap().slots.unwrap();
        assert!(has_content(&stored.copies(SLOTS_FILE)[0], &slots));
        assert!(storage.was_primary(key(1).fingerprint()));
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
            assert_matches!(found, Found::Keys { key, .. } if key.is_exposed == is_exposed);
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
            assert_matches!(load("denied", Some(key(1))), Err(StoredError::Denied(_)));
            assert!(load("denied", None).is_ok());
            assert_matches!(load("no-file", Some(key(1))), Ok(Found::Damaged));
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
        assert_matches!(found, Ok(Found::Nothing));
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
            assert_matches!(
                found,
                Ok(Found::Keys {
                    is_only_copy: true,
                    ..
                }),
                "{program}: {found:?}"
            );
        }
    }
}
