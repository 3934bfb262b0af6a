//! The host key: an X25519 key pair with which a host can receive messages that no other member can decrypt. Messages
//! are sealed with HPKE (RFC 9180) in Auth mode.

use std::fmt;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use hpke::aead::{AeadTag, AesGcm256};
use hpke::inout::InOutBuf;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::rand_core::UnwrapErr;
use hpke::{
    Deserializable, HpkeError, Kem, OpModeR, OpModeS, Serializable, single_shot_open_inout_detached,
    single_shot_seal_inout_detached_with_rng,
};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::cipher::TAG_LEN;
use crate::host_error::HostFileError;
use crate::replace::{self, retry_while_held};
use crate::stored::host_key_file::{HostKeyFile, MAX_FILE_LEN};
use crate::text::Text;

type PublicKey = <X25519HkdfSha256 as Kem>::PublicKey;
type PrivateKey = <X25519HkdfSha256 as Kem>::PrivateKey;

/// The length of a public or private key in bytes.
const X25519_KEY_LEN: usize = 32;

/// The prefix of an encoded public key, which distinguishes it from a cluster key.
const PUBLIC_PREFIX: &str = "x25519:";

/// The prefix of an encoded private key.
const SECRET_PREFIX: &str = "x25519-secret:";

/// The prefix of an encoded private key from before a renewal.
const PREVIOUS_PREFIX: &str = "x25519-previous:";

/// The maximum number of previous key pairs in a file.
const MAX_PREVIOUS: usize = 8;

/// A host's public key. Every member may know it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId([u8; X25519_KEY_LEN]);

impl HostId {
    /// The fingerprint that operators compare and type: 32 hexadecimal digits, long enough to resist second-preimage
    /// attacks.
    pub fn fingerprint(&self) -> String {
        let digest = Sha256::new()
            .chain_update(b"fyrd host fingerprint\0")
            .chain_update(self.0)
            .finalize();
        let head = std::array::from_fn(|index| digest[index]);
        format!("{:032x}", u128::from_be_bytes(head))
    }
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PUBLIC_PREFIX}{}", STANDARD.encode(self.0))
    }
}

impl fmt::Debug for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for HostId {
    type Err = NoHostId;

    fn from_str(text: &str) -> Result<HostId, NoHostId> {
        let bytes = text
            .strip_prefix(PUBLIC_PREFIX)
            .and_then(|text| STANDARD.decode(text).ok());
        let key = bytes.and_then(|bytes| bytes.try_into().ok());
        key.map(HostId).ok_or(NoHostId)
    }
}

/// The string is not a valid public host key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid public host key: expected {PUBLIC_PREFIX} followed by {X25519_KEY_LEN} bytes in base64")]
pub struct NoHostId;

/// The key pair of this host. The private key is zeroized on drop, and `Debug` does not show it.
pub struct HostKey {
    secret: Box<Zeroizing<[u8; X25519_KEY_LEN]>>,
    id: HostId,
    /// The key pairs from before each renewal, the newest first.
    previous: Vec<HostKey>,
}

impl HostKey {
    /// Loads this host's key pair from its file, which is next to its keyring. If that file does not exist, generates a key
    /// pair and saves it there, readable only by the owner.
    pub fn open(file: impl Into<HostKeyFile>) -> Result<HostKey, HostFileError> {
        let file = file.into();
        match file.read()? {
            Some(text) => HostKey::parse(&text).ok_or_else(|| file.no_pair()),
            None => HostKey::create(&file, []),
        }
    }

    /// Generates a new key pair and saves it. The old one is discarded.
    pub fn replace(file: impl Into<HostKeyFile>) -> Result<HostKey, HostFileError> {
        HostKey::create(&file.into(), [])
    }

    /// Moves the key pair out of the way, for the day that the node with this name returns.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    pub fn set_aside(file: impl Into<HostKeyFile>, node: &str) -> io::Result<()> {
        let file = file.into();
        retry_while_held(|| fs::rename(file.path(), file.set_aside_path(node)))
    }

    /// Puts back the key pair that was [set aside](HostKey::set_aside) for this name. Returns false if there is none.
    ///
    /// # Errors
    /// If the file cannot be renamed.
    pub fn restore(file: impl Into<HostKeyFile>, node: &str) -> Result<bool, HostFileError> {
        let file = file.into();
        let from = file.set_aside_path(node);
        if !from.exists() {
            return Ok(false);
        }
        retry_while_held(|| fs::rename(&from, file.path()))
            .and_then(|()| replace::sync_directory(replace::parent(&from)))
            .map_err(HostFileError::io("rename", &from))?;
        Ok(true)
    }

    /// Deletes the key pairs that are [set aside](HostKey::set_aside), except those of these names. Errors are ignored.
    pub fn discard_set_aside<'a>(file: impl Into<HostKeyFile>, except: impl IntoIterator<Item = &'a str>) {
        let file = file.into();
        let kept: Vec<PathBuf> = except.into_iter().map(|node| file.set_aside_path(node)).collect();
        for path in file.set_aside_paths() {
            if !kept.contains(&path) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Generates a new key pair and saves it. This one is kept among its [previous](HostKey::previous) key pairs.
    pub fn renew(&self, file: impl Into<HostKeyFile>) -> Result<HostKey, HostFileError> {
        let previous = std::iter::once(self).chain(&self.previous).take(MAX_PREVIOUS);
        HostKey::create(&file.into(), previous)
    }

    /// This host's earlier key pairs, the newest first. They prove the renewal to hosts that were offline.
    pub fn previous(&self) -> &[HostKey] {
        &self.previous
    }

    /// The public key.
    pub fn id(&self) -> HostId {
        self.id
    }

    /// Seals a message for the host with the public key `to`. Only that host can open it, and it can verify the sender.
    /// `context` says what the message is for; it is not secret, and the receiver must pass the same value.
    ///
    /// # Errors
    /// When the operating system provides no random numbers, or when `to` is not a valid public key.
    pub fn seal(&self, to: &HostId, context: &[u8], message: &[u8]) -> io::Result<Vec<u8>> {
        let invalid = |error: HpkeError| io::Error::new(ErrorKind::InvalidInput, error.to_string());
        // The generator below panics without random numbers, so this call fails first.
        getrandom::fill(&mut [0; 1])?;
        let to = PublicKey::from_bytes(&to.0).map_err(invalid)?;
        let mode = OpModeS::Auth((
            self.private(),
            PublicKey::from_bytes(&self.id.0).map_err(invalid)?,
        ));

        let mut sealed = vec![0; X25519_KEY_LEN];
        sealed.extend_from_slice(message);
        let (head, body) = sealed.split_at_mut(X25519_KEY_LEN);
        let (encapped_key, tag) =
            single_shot_seal_inout_detached_with_rng::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
                &mode,
                &to,
                context,
                InOutBuf::from(body),
                b"",
                &mut UnwrapErr(SysRng),
            )
            .map_err(invalid)?;

        encapped_key.write_exact(head);
        sealed.extend_from_slice(&tag.to_bytes());
        Ok(sealed)
    }

    /// Opens a message that the host with the public key `from` has sealed for this host, with the same `context`.
    /// `None` if authentication fails.
    pub fn open_sealed(&self, from: &HostId, context: &[u8], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (encapped_key, rest) = sealed.split_at_checked(X25519_KEY_LEN)?;
        let (body, tag) = rest.split_at_checked(rest.len().checked_sub(TAG_LEN)?)?;
        let mut message = Zeroizing::new(body.to_vec());
        single_shot_open_inout_detached::<AesGcm256, HkdfSha256, X25519HkdfSha256>(
            &OpModeR::Auth(PublicKey::from_bytes(&from.0).ok()?),
            &self.private(),
            &<X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(encapped_key).ok()?,
            context,
            InOutBuf::from(message.as_mut_slice()),
            b"",
            &AeadTag::from_bytes(tag).ok()?,
        )
        .ok()?;
        Some(message)
    }

    fn private(&self) -> PrivateKey {
        PrivateKey::from_bytes(&**self.secret).expect("each 32 bytes are a secret key")
    }

    fn create<'k>(
        file: &HostKeyFile,
        previous: impl IntoIterator<Item = &'k HostKey>,
    ) -> Result<HostKey, HostFileError> {
        let mut secret = Zeroizing::new([0; X25519_KEY_LEN]);
        getrandom::fill(&mut *secret)
            .map_err(|error| HostFileError::io("make", file.path())(error.into()))?;

        // The buffer has room for the whole text. Growing it would leave a copy of the secret in memory.
        let mut text = Zeroizing::new(String::with_capacity(MAX_FILE_LEN as usize));
        text.push_str("# The secret key of this host. Do not copy it to another host.\n");
        let mut add = |prefix: &str, secret: &[u8]| {
            text.push_str(prefix);
            STANDARD.encode_string(secret, &mut text);
            text.push('\n');
        };
        add(SECRET_PREFIX, &*secret);
        for pair in previous {
            add(PREVIOUS_PREFIX, &**pair.secret);
        }

        let pair = HostKey::parse(text.as_bytes()).ok_or_else(|| file.no_pair())?;
        file.write(text.as_bytes())?;
        Ok(pair)
    }

    fn parse(content: &[u8]) -> Option<HostKey> {
        let text = Text::decode(content).ok()?;
        let entries = text.entries();
        let mut pair = HostKey::decode(
            entries
                .iter()
                .find_map(|entry| entry.strip_prefix(SECRET_PREFIX))?,
        )?;
        let previous = entries
            .iter()
            .filter_map(|entry| entry.strip_prefix(PREVIOUS_PREFIX));
        pair.previous = previous.filter_map(HostKey::decode).collect();
        Some(pair)
    }

    fn decode(base64: &str) -> Option<HostKey> {
        let mut secret = Box::new(Zeroizing::new([0; X25519_KEY_LEN]));
        // `decode_slice` asks for room for an estimate, which is longer than the key.
        let mut bytes = Zeroizing::new([0; X25519_KEY_LEN + 4]);
        let len = STANDARD.decode_slice(base64, &mut *bytes).ok()?;
        secret.copy_from_slice(bytes.get(..len).filter(|key| key.len() == X25519_KEY_LEN)?);
        HostKey::from_secret(secret)
    }

    fn from_secret(secret: Box<Zeroizing<[u8; X25519_KEY_LEN]>>) -> Option<HostKey> {
        let private = PrivateKey::from_bytes(&**secret).ok()?;
        let public = X25519HkdfSha256::sk_to_pk(&private).to_bytes();
        Some(HostKey {
            id: HostId(public.into()),
            secret,
            previous: Vec::new(),
        })
    }
}

impl fmt::Debug for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostKey({})", self.id)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_host_keeps_its_key_pair() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = dir.path().join("keyring");
        let first = HostKey::open(&keyring).unwrap();
        let again = HostKey::open(&keyring).unwrap();
        assert_eq!((first.id(), **first.secret), (again.id(), **again.secret));

        let path = dir.path().join("keyring.host-key");
        let text = fs::read_to_string(&path).unwrap();
        let secret = STANDARD.encode(**first.secret);
        assert!(text.contains(&secret) && !format!("{first:?}").contains(&secret));
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }

        fs::write(&path, text.replace('\n', "\r\n")).unwrap();
        assert_eq!(HostKey::open(&keyring).unwrap().id(), first.id());

        // A damaged file is not replaced: other hosts know the key that was in it.
        for damaged in ["", "x25519-secret:AAAA\n", &(text + &"#".repeat(5000))] {
            fs::write(&path, damaged).unwrap();
            let error = HostKey::open(&keyring).unwrap_err();
            assert_matches!(error, HostFileError::NoPair { .. }, "{error}");
            assert_eq!(fs::read_to_string(&path).unwrap(), damaged);
        }

        let nowhere = HostKey::open(&dir.path().join("none/keyring")).unwrap_err();
        assert_matches!(nowhere, HostFileError::Io { .. }, "{nowhere}");
    }

    #[test]
    fn a_renewal_keeps_earlier_key_pairs_and_a_replacement_keeps_none() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = dir.path().join("keyring");
        let mut ids = vec![HostKey::open(&keyring).unwrap().id()];
        for _ in 0..=MAX_PREVIOUS {
            ids.insert(0, HostKey::open(&keyring).unwrap().renew(&keyring).unwrap().id());
        }

        let pair = HostKey::open(&keyring).unwrap();
        let stored: Vec<HostId> = std::iter::once(&pair)
            .chain(pair.previous())
            .map(HostKey::id)
            .collect();
        assert_eq!(stored, ids[..=MAX_PREVIOUS]);

        let new = HostKey::replace(&keyring).unwrap().id();
        let pair = HostKey::open(&keyring).unwrap();
        assert!(pair.id() == new && !ids.contains(&new) && pair.previous().is_empty());
    }

    #[test]
    fn the_public_key_matches_rfc_7748() {
        let secret =
            crate::testing::unhex("77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a");
        let pair = HostKey::from_secret(Box::new(Zeroizing::new(secret.try_into().unwrap()))).unwrap();
        assert_eq!(
            crate::testing::hex(&pair.id().0),
            "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a"
        );
    }

    #[test]
    fn a_sealed_message_opens_only_for_its_host_and_purpose() {
        let dir = tempfile::tempdir().unwrap();
        let host = |name: &str| HostKey::open(&dir.path().join(name)).unwrap();
        let leader = host("a");
        let member = host("b");
        let thief = host("c");
        let sealed = leader.seal(&member.id(), b"one", b"the new key").unwrap();
        assert!(!sealed.windows(7).any(|part| part == b"new key"));
        let open = |by: &HostKey, from: &HostKey, context: &[u8], sealed: &[u8]| {
            let message = by.open_sealed(&from.id(), context, sealed);
            message.map(|message| message.to_vec())
        };

        assert_eq!(open(&member, &leader, b"one", &sealed).unwrap(), b"the new key");
        assert_eq!(open(&thief, &leader, b"one", &sealed), None);
        assert_eq!(open(&member, &thief, b"one", &sealed), None);
        assert_eq!(open(&member, &leader, b"two", &sealed), None);

        for len in 0..sealed.len() {
            assert_eq!(open(&member, &leader, b"one", &sealed[..len]), None);
            let mut damaged = sealed.clone();
            damaged[len] ^= 4;
            assert_eq!(open(&member, &leader, b"one", &damaged), None, "{len}");
        }

        assert!(leader.seal(&HostId([0; X25519_KEY_LEN]), b"", b"").is_err());
    }

    #[test]
    fn an_encoded_public_key_does_not_parse_as_a_cluster_key() {
        let id = HostId([7; X25519_KEY_LEN]);
        let text = id.to_string();
        assert_eq!(text.parse(), Ok(id));
        assert!(crate::Key::parse(&text).is_err());
        assert_eq!(id.fingerprint().len(), 32);
        for wrong in ["", "x25519:", "x25519:AAAA", &text[7..], &format!("{text}AAAA")] {
            assert_eq!(wrong.parse::<HostId>(), Err(NoHostId), "{wrong}");
        }
    }

    #[test]
    fn opening_a_key_pair_removes_the_secret_that_a_crash_has_left_behind() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = dir.path().join("keyring");
        let id = HostKey::open(&keyring).unwrap().id();
        let leftover = dir.path().join(".keyring.host-key-a0B3dE");
        fs::write(&leftover, "x25519-secret:").unwrap();

        assert_eq!(HostKey::open(&keyring).unwrap().id(), id);
        assert!(!leftover.exists());
    }

    #[test]
    fn comments_may_fill_a_host_key_file_up_to_its_size_limit() {
        let dir = tempfile::tempdir().unwrap();
        let keyring = dir.path().join("keyring");
        let id = HostKey::open(&keyring).unwrap().id();
        let path = dir.path().join("keyring.host-key");
        let mut content = fs::read(&path).unwrap();
        content.resize(MAX_FILE_LEN as usize, b'#');
        fs::write(&path, content).unwrap();

        assert_eq!(HostKey::open(&keyring).unwrap().id(), id);
    }

    /// The file may exist, and other hosts know the key in it.
    #[cfg(unix)]
    #[test]
    fn no_key_pair_is_generated_if_the_file_cannot_be_inspected() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("keyring.host-key", dir.path().join("keyring.host-key")).unwrap();
        let error = HostKey::open(&dir.path().join("keyring")).unwrap_err();
        assert_matches!(error, HostFileError::Io { action: "read", .. }, "{error}");
    }
}
