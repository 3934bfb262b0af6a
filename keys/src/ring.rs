//! The keys of a cluster, the primary first.

use std::fmt;

use crate::cipher::NONCE_LEN;
use crate::key::{Fingerprint, Key};
use crate::packet::{self, HEADROOM, OVERHEAD, OpenError, RingKey, STREAM_HEADER_LEN, SealError};

/// The maximum number of keys in a keyring.
///
/// Any peer that holds a key can install more keys, and a packet that no key decrypts costs one attempt for each key. A
/// cluster needs two or three keys during a rotation.
pub const MAX_KEYS: usize = 256;

/// The keys of a cluster. All keys decrypt; the first key, the primary, encrypts.
///
/// A keyring is never empty. Each key is kept with its key schedule. [`packet`] describes the wire format.
#[derive(Clone)]
pub struct Keyring {
    primary: RingKey,
    others: Vec<RingKey>,
}

impl Keyring {
    /// Creates a keyring with a single key.
    pub fn new(primary: Key) -> Self {
        Self {
            primary: RingKey::new(primary),
            others: Vec::new(),
        }
    }

    /// Creates a keyring from a list of keys, the primary first. Duplicates are ignored.
    pub fn from_keys(keys: Vec<Key>) -> Result<Self, RingError> {
        let mut keys = keys.into_iter();
        let mut ring = Self::new(keys.next().ok_or(RingError::Empty)?);
        for key in keys {
            ring.install(key)?;
        }
        Ok(ring)
    }

    /// Appends a key. Returns whether the key is new: installing a key again changes nothing.
    pub fn install(&mut self, key: Key) -> Result<bool, RingError> {
        if self.contains(&key) {
            return Ok(false);
        }
        if self.len() >= MAX_KEYS {
            return Err(RingError::Full);
        }
        self.others.push(RingKey::new(key));
        Ok(true)
    }

    /// Makes an installed key the primary key. The other keys keep their order.
    pub fn use_key(&mut self, key: &Key) -> Result<(), RingError> {
        if self.primary.key == *key {
            return Ok(());
        }
        let at = self
            .others
            .iter()
            .position(|entry| entry.key == *key)
            .ok_or(RingError::NotInRing)?;
        let chosen = self.others.remove(at);
        self.others
            .insert(0, std::mem::replace(&mut self.primary, chosen));
        Ok(())
    }

    /// Removes a key. Returns whether the keyring had it. The primary cannot be removed.
    pub fn remove(&mut self, key: &Key) -> Result<bool, RingError> {
        if self.primary.key == *key {
            return Err(RingError::Primary);
        }
        let before = self.others.len();
        self.others.retain(|entry| entry.key != *key);
        Ok(self.others.len() < before)
    }

    /// Installs a key on this host alone and holds it back: as long as the keyring has another key, no peer may learn
    /// this key ([`Keyring::told`]). Holding a key again changes nothing.
    ///
    /// A full keyring drops its newest key to make room, because any peer can fill a keyring.
    pub fn hold(&mut self, key: Key) -> Result<(), HoldError> {
        match self.entries().find(|entry| entry.key == key) {
            Some(entry) if entry.is_held => return Ok(()),
            Some(_) => return Err(HoldError::Known(key.fingerprint())),
            None => {}
        }

        if self.len() >= MAX_KEYS {
            let newest = self.others.iter().rposition(|entry| !entry.locks_keyring());
            self.others.remove(newest.ok_or(HoldError::Full)?);
        }
        let mut held = RingKey::new(key);
        held.is_held = true;
        self.others.push(held);
        Ok(())
    }

    /// Like [`Keyring::hold`], and [locks](Keyring::is_locked) the keyring until this key is the only one or is
    /// withdrawn.
    pub fn hold_by_hand(&mut self, key: Key) -> Result<(), HoldError> {
        if self.was_replaced_manually() && self.primary.key == key {
            return Ok(());
        }
        self.hold(key.clone())?;
        for entry in self.entries_mut().filter(|entry| entry.key == key) {
            entry.is_manual = true;
        }
        Ok(())
    }

    /// Makes a held-back key the primary key. Keys that were installed manually take precedence. If several candidates
    /// remain, `fingerprint` selects one.
    pub fn use_held(&mut self, fingerprint: &str) -> Result<(), HoldError> {
        let is_selected = |key: &Key| fingerprint.is_empty() || key.fingerprint().to_string() == fingerprint;
        if self.was_replaced_manually() && is_selected(&self.primary.key) {
            return Ok(());
        }

        let is_locked = self.is_locked();
        let held = self
            .entries()
            .filter(|entry| entry.is_held && entry.is_manual == is_locked && is_selected(&entry.key));
        let held: Vec<Key> = held.map(|entry| entry.key.clone()).collect();
        match held.as_slice() {
            [key] => self.use_key(key).map_err(|_| HoldError::NoneHeld),
            [] => Err(HoldError::NoneHeld),
            _ => Err(HoldError::Several),
        }
    }

    /// Removes all keys except the primary key, which is then no longer held back.
    pub fn remove_others(&mut self) -> Result<(), HoldError> {
        if self.holds_back() && !self.primary.is_held || self.is_locked() && !self.primary.locks_keyring() {
            return Err(HoldError::NotUsed);
        }
        self.others.clear();
        self.primary.is_held = false;
        Ok(())
    }

    /// Reverts to the previous primary key if `key` is both held back and the primary key.
    pub fn stop_using(&mut self, key: &Key) {
        if self.is_held(key)
            && self.primary.key == *key
            && let Some(previous) = self.others.first_mut()
        {
            std::mem::swap(&mut self.primary, previous);
        }
    }

    /// Removes `key` if it is held back, and otherwise does nothing.
    pub fn withdraw(&mut self, key: &Key) {
        if self.is_held(key) {
            self.stop_using(key);
            self.others.retain(|entry| entry.key != *key);
            self.primary.is_held &= !self.others.is_empty();
        }
    }

    /// Whether a key that was installed manually is held back. While this is so, not even the authenticated steps of a
    /// rotation may change the keyring.
    pub fn is_locked(&self) -> bool {
        self.holds_back() && self.entries().any(RingKey::locks_keyring)
    }

    /// Whether the only key was installed manually. Repeating a step of that replacement is then not an error.
    fn was_replaced_manually(&self) -> bool {
        self.others.is_empty() && self.primary.is_manual
    }

    /// The keys that are held back.
    pub fn held(&self) -> impl Iterator<Item = &Key> {
        let held = self
            .entries()
            .filter(|entry| entry.is_held && !self.others.is_empty());
        held.map(|entry| &entry.key)
    }

    /// The held-back keys that were installed manually. They [lock](Keyring::is_locked) the keyring.
    pub fn held_by_hand(&self) -> impl Iterator<Item = &Key> {
        let held = self
            .entries()
            .filter(|entry| entry.locks_keyring() && !self.others.is_empty());
        held.map(|entry| &entry.key)
    }

    /// Whether any key is held back. While this is so, peers must not change or learn the keys of this keyring.
    pub fn holds_back(&self) -> bool {
        !self.others.is_empty() && self.entries().any(|entry| entry.is_held)
    }

    /// Whether this key is held back.
    pub fn is_held(&self, key: &Key) -> bool {
        self.holds_back() && self.entries().any(|entry| entry.is_held && entry.key == *key)
    }

    /// The keys that peers may learn: all that are not held back.
    pub fn told(&self) -> impl Iterator<Item = &Key> {
        self.keys().filter(|key| !self.is_held(key))
    }

    /// Holds back the keys whose fingerprints are listed. A keyring's only key is never held back.
    pub(crate) fn hold_listed(&mut self, held: &[&str], by_hand: &[&str]) {
        if self.others.is_empty() {
            return;
        }
        for entry in self.entries_mut() {
            let fingerprint = entry.key.fingerprint().to_string();
            entry.is_held = held.contains(&fingerprint.as_str());
            entry.is_manual = entry.is_held && by_hand.contains(&fingerprint.as_str());
        }
    }

    /// All keys, the primary first.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.entries().map(|entry| &entry.key)
    }

    /// The primary key, which encrypts.
    pub fn primary(&self) -> &Key {
        &self.primary.key
    }

    /// Whether the keyring has this key.
    pub fn contains(&self, key: &Key) -> bool {
        self.keys().any(|own| own == key)
    }

    /// The number of keys, at least one.
    #[expect(clippy::len_without_is_empty, reason = "a ring is never empty")]
    pub fn len(&self) -> usize {
        self.others.len() + 1
    }

    /// The number of packets that the primary has encrypted on this host. Nonces are random: the risk that two are
    /// equal grows with the square of the number of packets that all hosts have encrypted with the key.
    pub fn sealed_by_primary(&self) -> u64 {
        self.primary.sealed()
    }

    /// The number of bytes that encryption with the primary adds to a datagram.
    pub fn overhead(&self) -> usize {
        OVERHEAD
    }

    /// Encrypts the datagram in `buf`: the block replaces the plaintext.
    ///
    /// The plaintext is moved to make room for the header; [`Keyring::seal_datagram_in`] avoids that copy.
    pub fn seal_datagram(&self, nonce: &[u8; NONCE_LEN], label: &[u8], buf: &mut Vec<u8>) {
        buf.reserve(OVERHEAD);
        buf.splice(..0, [0; HEADROOM]);
        self.seal_datagram_in(nonce, label, buf, 0);
    }

    /// Encrypts the datagram in `buf`, and leaves everything before `start` alone.
    ///
    /// The plaintext begins [`HEADROOM`] bytes after `start`, and goes up to the end of `buf`. The content of the
    /// headroom does not matter. Afterwards the block begins at `start`. Nothing is moved, and nothing is allocated if
    /// `buf` has room for [`TAG_LEN`](crate::TAG_LEN) more bytes.
    ///
    /// # Panics
    ///
    /// If `buf` ends before the headroom does.
    pub fn seal_datagram_in(&self, nonce: &[u8; NONCE_LEN], label: &[u8], buf: &mut Vec<u8>, start: usize) {
        self.primary.seal_block(nonce, label, buf, start);
    }

    /// Decrypts a datagram in place. Returns the plaintext and the fingerprint of the key that decrypted it.
    ///
    /// The key with the fingerprint `hint` is tried first, then the other keys in the order of the keyring. Keys whose
    /// cipher cannot have encrypted the packet are skipped.
    pub fn open_datagram<'b>(
        &self,
        label: &[u8],
        buf: &'b mut [u8],
        hint: Option<Fingerprint>,
    ) -> Result<(&'b [u8], Fingerprint), OpenError> {
        packet::open_block(self.decryption_order(hint), label, buf)
    }

    /// Encrypts a message for a stream. Returns the header and the block.
    pub fn seal_stream(
        &self,
        nonce: &[u8; NONCE_LEN],
        label: &[u8],
        plain: &[u8],
    ) -> Result<Vec<u8>, SealError> {
        self.primary.seal_stream(nonce, label, plain)
    }

    /// Decrypts the block of a stream in place. Returns the plaintext and the fingerprint of the key that decrypted it.
    ///
    /// [`packet::stream_block_len`] reads the length of the block from the header. The plaintext may be
    /// empty, though no peer has a reason to send an empty message.
    pub fn open_stream<'b>(
        &self,
        header: &[u8; STREAM_HEADER_LEN],
        label: &[u8],
        block: &'b mut [u8],
        hint: Option<Fingerprint>,
    ) -> Result<(&'b [u8], Fingerprint), OpenError> {
        packet::open_stream(self.decryption_order(hint), header, label, block)
    }

    /// The keys in the order in which they are tried: first those with the fingerprint `hint`, then the rest
    /// of the ring.
    fn decryption_order(&self, hint: Option<Fingerprint>) -> impl Iterator<Item = &RingKey> {
        let is_hinted = move |entry: &&RingKey| hint == Some(entry.key.fingerprint());
        let hinted = self
            .entries()
            .filter(move |entry| hint.is_some() && is_hinted(entry));
        hinted.chain(self.entries().filter(move |entry| !is_hinted(entry)))
    }

    fn entries(&self) -> impl Iterator<Item = &RingKey> {
        std::iter::once(&self.primary).chain(&self.others)
    }

    fn entries_mut(&mut self) -> impl Iterator<Item = &mut RingKey> {
        std::iter::once(&mut self.primary).chain(&mut self.others)
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keyring ")?;
        f.debug_list().entries(self.keys()).finish()
    }
}

/// Why a change to a keyring is refused. The keyring is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RingError {
    /// The keyring would have no keys.
    #[error("Keyring contains no keys")]
    Empty,
    /// The requested primary key is not installed.
    #[error("Requested key is not in the keyring")]
    NotInRing,
    /// The key to be removed is the primary.
    #[error("Removing the primary key is not allowed")]
    Primary,
    /// The keyring already has [`MAX_KEYS`] keys.
    #[error("The keyring is full ({MAX_KEYS} keys): remove one that is no longer used")]
    Full,
}

/// Why an operation on held-back keys is refused. The keyring is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HoldError {
    /// The keyring has the key already, and other members know it.
    #[error(
        "key {0} is already in the keyring, so other members know it. If this host has missed a rotation, run \
         'fyrd keys export' on a host that took part in the rotation, and pipe the key to 'fyrd keys recover'. To \
         replace a stolen key, generate a new one with 'fyrd keygen'"
    )]
    Known(Fingerprint),
    /// The keyring already has [`MAX_KEYS`] keys.
    #[error("the keyring is full ({MAX_KEYS} keys): remove one that is no longer used")]
    Full,
    /// No key is held back, or no held key has this fingerprint.
    #[error("no such key is held back on this host: install one first with 'fyrd keys install -here'")]
    NoneHeld,
    /// The key is not held back, or is not in the keyring.
    #[error("key {0} is not held back on this host")]
    NotHeld(Fingerprint),
    /// Several keys are held back, and no fingerprint selects one.
    #[error(
        "several keys are held back on this host: specify one by its fingerprint; see 'fyrd keys list -here'"
    )]
    Several,
    /// The old key is still the primary, so the key that is held back would be removed.
    #[error("this agent still encrypts with the old key: run 'fyrd keys use -here' on all hosts first")]
    NotUsed,
    /// The keyring has changed since the operation was requested.
    #[error("this agent's keys changed during the operation")]
    Changed,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cipher;
    use crate::testing::{K1, K2, key};

    fn numbered_key(n: u8) -> Key {
        key(Cipher::Aes128Gcm, n)
    }

    fn ring(numbers: &[u8]) -> Keyring {
        Keyring::from_keys(numbers.iter().copied().map(numbered_key).collect()).unwrap()
    }

    fn assert_order(ring: &Keyring, numbers: &[u8]) {
        let expected: Vec<Key> = numbers.iter().copied().map(numbered_key).collect();
        assert_eq!(ring.keys().cloned().collect::<Vec<_>>(), expected);
        assert_eq!(ring.len(), expected.len());
        assert_eq!(ring.primary(), &expected[0]);
    }

    #[test]
    fn keys_that_are_given_twice_count_once() {
        assert_order(&ring(&[1, 2, 1, 3, 2]), &[1, 2, 3]);
        assert_eq!(Keyring::from_keys(Vec::new()).unwrap_err(), RingError::Empty);
    }

    #[test]
    fn install_appends_and_is_idempotent() {
        let mut ring = ring(&[1]);
        assert_eq!(ring.install(numbered_key(2)), Ok(true));
        assert_eq!(ring.install(numbered_key(2)), Ok(false));
        assert_eq!(ring.install(numbered_key(1)), Ok(false));
        assert_order(&ring, &[1, 2]);
    }

    #[test]
    fn use_moves_a_key_to_the_front() {
        let mut ring = ring(&[1, 2, 3]);
        ring.use_key(&numbered_key(3)).unwrap();
        assert_order(&ring, &[3, 1, 2]);
        ring.use_key(&numbered_key(3)).unwrap();
        assert_order(&ring, &[3, 1, 2]);
        let error = ring.use_key(&numbered_key(9)).unwrap_err();
        assert_eq!(error.to_string(), "Requested key is not in the keyring");
        assert_order(&ring, &[3, 1, 2]);
    }

    #[test]
    fn remove_spares_the_primary() {
        let mut ring = ring(&[1, 2, 3]);
        assert_eq!(ring.remove(&numbered_key(2)), Ok(true));
        assert_eq!(ring.remove(&numbered_key(2)), Ok(false));
        let error = ring.remove(&numbered_key(1)).unwrap_err();
        assert_eq!(error.to_string(), "Removing the primary key is not allowed");
        assert_order(&ring, &[1, 3]);
    }

    #[test]
    fn a_key_is_held_back_until_it_is_the_only_one() {
        let mut ring = ring(&[1]);
        assert_eq!(ring.use_held(""), Err(HoldError::NoneHeld));
        let known = HoldError::Known(numbered_key(1).fingerprint());
        assert_eq!(ring.hold(numbered_key(1)), Err(known));

        for _ in 0..2 {
            assert_eq!(ring.hold(numbered_key(2)), Ok(()));
            assert!(ring.holds_back() && ring.told().eq([&numbered_key(1)]));
        }
        assert_eq!(ring.remove_others(), Err(HoldError::NotUsed));

        for word in ["", &numbered_key(2).fingerprint().to_string()] {
            assert_eq!(ring.use_held(word), Ok(()));
            assert_order(&ring, &[2, 1]);
            assert!(ring.told().eq([&numbered_key(1)]));
        }

        for _ in 0..2 {
            assert_eq!(ring.remove_others(), Ok(()));
            assert!(!ring.holds_back() && ring.told().eq([&numbered_key(2)]));
        }

        assert_eq!(ring.install(numbered_key(3)), Ok(true));
        assert!(!ring.holds_back(), "the key is an ordinary one now");
    }

    #[test]
    fn one_of_several_held_keys_is_chosen_by_its_fingerprint() {
        let mut ring = ring(&[1]);
        for n in [2, 3] {
            ring.hold(numbered_key(n)).unwrap();
        }

        assert_eq!(ring.use_held(""), Err(HoldError::Several));
        assert_eq!(ring.use_held("12345678"), Err(HoldError::NoneHeld));
        ring.use_held(&numbered_key(3).fingerprint().to_string()).unwrap();
        assert_order(&ring, &[3, 1, 2]);
        ring.withdraw(&numbered_key(2));
        assert!(ring.told().eq([&numbered_key(1)]), "the chosen key stays secret");
    }

    #[test]
    fn a_manual_key_can_be_installed_in_a_keyring_that_a_peer_has_filled() {
        let mut ring = Keyring::new(numbered_key(0));
        for n in 1..=255 {
            ring.hold(numbered_key(n)).unwrap();
        }
        ring.use_key(&numbered_key(255)).unwrap();

        let own = key(Cipher::Aes256Gcm, 0);
        ring.hold_by_hand(own.clone()).unwrap();
        assert!(ring.is_locked() && ring.len() == MAX_KEYS && ring.contains(&numbered_key(0)));
        assert_eq!(ring.remove_others(), Err(HoldError::NotUsed));

        // The second pass repeats all steps after the last one.
        for _ in 0..2 {
            assert_eq!(ring.hold_by_hand(own.clone()), Ok(()));
            assert_eq!(ring.use_held(""), Ok(()));
            assert_eq!(ring.remove_others(), Ok(()));
            assert!(!ring.is_locked() && ring.told().eq([&own]));
        }

        ring.hold_by_hand(numbered_key(1)).unwrap();
        assert!(
            ring.is_held(&numbered_key(1)),
            "the next replacement is no repetition"
        );
    }

    #[test]
    fn only_a_key_that_is_held_back_can_be_withdrawn() {
        let mut ring = ring(&[1, 2]);
        ring.hold_by_hand(numbered_key(3)).unwrap();
        ring.use_held("").unwrap();
        ring.withdraw(&numbered_key(2));
        assert_order(&ring, &[3, 1, 2]);
        ring.withdraw(&numbered_key(3));
        assert_order(&ring, &[1, 2]);
        assert!(!ring.holds_back() && !ring.is_locked());
    }

    #[test]
    fn a_full_keyring_rejects_new_keys() {
        let mut ring = Keyring::new(numbered_key(0));
        for n in 1..=255 {
            assert_eq!(ring.install(numbered_key(n)), Ok(true));
        }
        assert_eq!(ring.len(), MAX_KEYS);
        assert_eq!(ring.install(key(Cipher::Aes256Gcm, 0)), Err(RingError::Full));
        assert_eq!(
            ring.install(numbered_key(7)),
            Ok(false),
            "one that is there is still no error"
        );
    }

    #[test]
    fn the_hinted_key_is_tried_first_and_each_key_once() {
        let ring = ring(&[1, 2, 3]);
        let order = |hint: Option<u8>| -> Vec<Key> {
            ring.decryption_order(hint.map(|n| numbered_key(n).fingerprint()))
                .map(|entry| entry.key.clone())
                .collect()
        };

        assert_eq!(order(None), [1, 2, 3].map(numbered_key));
        assert_eq!(order(Some(1)), [1, 2, 3].map(numbered_key));
        assert_eq!(order(Some(3)), [3, 1, 2].map(numbered_key));
        assert_eq!(
            order(Some(9)),
            [1, 2, 3].map(numbered_key),
            "a hint to a removed key is no hint"
        );
    }

    #[test]
    fn usage_counters_are_per_key_and_shared_between_clones() {
        let mut ring = ring(&[1, 2]);
        let seal = |ring: &Keyring| ring.seal_datagram(&[7; 12], b"", &mut b"hello".to_vec());
        seal(&ring);
        let copy = ring.clone();
        seal(&copy);
        assert!(copy.seal_stream(&[7; 12], b"", b"hello").is_ok());
        assert_eq!((ring.sealed_by_primary(), copy.sealed_by_primary()), (3, 3));

        ring.use_key(&numbered_key(2)).unwrap();
        assert_eq!(ring.sealed_by_primary(), 0);
        seal(&ring);
        ring.use_key(&numbered_key(1)).unwrap();
        assert_eq!((ring.sealed_by_primary(), copy.sealed_by_primary()), (3, 3));
    }

    #[test]
    fn debug_shows_fingerprints_only() {
        let ring = Keyring::from_keys(vec![K1.parse().unwrap(), K2.parse().unwrap()]).unwrap();
        let shown = format!("{ring:?}");
        let prints: Vec<String> = ring.keys().map(|key| format!("{key:?}")).collect();
        assert_eq!(shown, format!("Keyring [{}, {}]", prints[0], prints[1]));
        assert!(!shown.contains(&K1[..8]) && !shown.contains(&K2[..8]));
    }

    #[test]
    fn the_key_in_use_is_refused_as_its_own_replacement() {
        let known = HoldError::Known(numbered_key(1).fingerprint());
        assert_eq!(ring(&[1]).hold_by_hand(numbered_key(1)), Err(known));
    }

    #[test]
    fn a_finished_manual_replacement_does_not_affect_the_next_key_change() {
        let mut ring = ring(&[1]);
        for n in [2, 3] {
            ring.hold_by_hand(numbered_key(n)).unwrap();
            ring.use_held("").unwrap();
            assert_order(&ring, &[n, n - 1]);
            ring.remove_others().unwrap();
        }

        assert_eq!(ring.use_held("12345678"), Err(HoldError::NoneHeld));
        ring.hold(numbered_key(4)).unwrap();
        assert!(!ring.is_locked(), "a rotation can go on");
    }

    #[test]
    fn stopping_a_key_that_is_unused_or_not_held_back_keeps_the_primary() {
        let mut ring = ring(&[1, 2]);
        ring.hold(numbered_key(3)).unwrap();
        for n in [1, 3] {
            ring.stop_using(&numbered_key(n));
            assert_order(&ring, &[1, 2, 3]);
        }
    }

    #[test]
    fn the_only_key_is_not_held_back_even_if_the_others_were_removed_one_by_one() {
        let mut ring = ring(&[1]);
        ring.hold_by_hand(numbered_key(2)).unwrap();
        ring.use_held("").unwrap();
        ring.remove(&numbered_key(1)).unwrap();

        assert!(!ring.holds_back() && !ring.is_locked());
        assert_eq!(ring.held().chain(ring.held_by_hand()).count(), 0);
        assert!(ring.told().eq([&numbered_key(2)]));
    }

    #[test]
    fn the_last_key_after_a_withdrawal_is_no_longer_held_back() {
        let mut ring = ring(&[1]);
        ring.hold(numbered_key(2)).unwrap();
        ring.hold(numbered_key(3)).unwrap();
        ring.use_key(&numbered_key(2)).unwrap();
        ring.remove(&numbered_key(1)).unwrap();

        ring.withdraw(&numbered_key(3));
        ring.install(numbered_key(4)).unwrap();
        assert!(ring.told().eq([&numbered_key(2), &numbered_key(4)]));
    }

    #[test]
    fn a_manual_mark_in_a_file_is_ignored_if_its_key_is_not_held_back() {
        let mut ring = ring(&[1, 2]);
        ring.hold_listed(&[], &[&numbered_key(1).fingerprint().to_string()]);
        ring.remove(&numbered_key(2)).unwrap();
        let known = HoldError::Known(numbered_key(1).fingerprint());
        assert_eq!(ring.hold_by_hand(numbered_key(1)), Err(known));
    }
}
