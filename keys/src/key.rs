//! An encryption key: its string form, its bytes, and the fingerprint that identifies it in logs and output.

use std::fmt;
use std::io;
use std::str::FromStr;

use base64::Engine;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::cipher::{Cipher, ExpandedKey, MAX_KEY_LEN};

/// A secret key and its cipher.
///
/// The bytes stay in one place on the heap and are zeroized on drop. Comparisons run in constant time. `Debug` shows
/// only the cipher and the fingerprint.
#[derive(Clone)]
pub struct Key {
    cipher: Cipher,
    /// The key, zero-padded to the maximum length.
    bytes: Box<Zeroizing<[u8; MAX_KEY_LEN]>>,
    fingerprint: Fingerprint,
}

impl Key {
    /// Parses a key string: base64 of 16, 24 or 32 bytes for AES-GCM, or `chacha20poly1305:` and base64 of 32 bytes.
    /// Line breaks in the base64 are ignored. The padding can be missing, and the URL-safe alphabet is accepted too.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let Some((prefix, base64)) = text.split_once(':') else {
            let bytes = decode_base64(text, 0)?;
            let cipher = Cipher::aes_of_len(bytes.len()).ok_or(KeyError::AesSize)?;
            return Self::from_bytes(cipher, &bytes);
        };
        if prefix != CHACHA_PREFIX {
            return Err(KeyError::UnknownPrefix);
        }
        let bytes = decode_base64(base64, CHACHA_PREFIX.len() + 1)?;
        Self::from_bytes(Cipher::ChaCha20Poly1305, &bytes)
    }

    /// Describes a string that [`Key::parse`] refuses: its size, and the likely cause. Never quotes the string.
    #[doc(hidden)]
    pub fn describe_invalid(text: &str) -> String {
        let text = text
            .strip_prefix(CHACHA_PREFIX)
            .map_or(text, |rest| rest.trim_start_matches(':'));
        let length = text.chars().count();
        let digits = text.trim_start_matches("0x");
        let is_key = |bytes: &[u8]| str::from_utf8(bytes).is_ok_and(|text| Key::parse(text.trim()).is_ok());

        match decode_base64(text, 0) {
            _ if text.contains('#') && !text.starts_with('#') => {
                "a comment follows the key; move it to a line of its own".to_owned()
            }
            _ if [32, 48, 64].contains(&digits.len())
                && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) =>
            {
                format!(
                    "found {} hex digits; convert them with 'xxd -r -p | base64'",
                    digits.len()
                )
            }
            Ok(bytes) if is_key(&bytes) => {
                format!(
                    "found {} bytes, a key that was base64-encoded twice; decode it with 'base64 -d'",
                    bytes.len()
                )
            }
            Ok(bytes) => format!("found {} bytes in base64", bytes.len()),
            Err(_) => format!("found {length} characters that are not valid base64"),
        }
    }

    /// Creates a key from raw bytes, whose length must be the cipher's key length.
    pub fn from_bytes(cipher: Cipher, bytes: &[u8]) -> Result<Self, KeyError> {
        let mut key = Box::new(Zeroizing::new([0; MAX_KEY_LEN]));
        match key.get_mut(..cipher.key_len()) {
            Some(place) if place.len() == bytes.len() => place.copy_from_slice(bytes),
            _ => return Err(KeyError::CipherSize { cipher }),
        }
        Ok(Self {
            cipher,
            bytes: key,
            fingerprint: Fingerprint::of(cipher, bytes),
        })
    }

    /// Generates a random key for AES-256-GCM, which both Fyrd and Serf support.
    ///
    /// # Errors
    /// When the operating system provides no random numbers.
    pub fn random() -> io::Result<Self> {
        Ok(Self::generate(Cipher::Aes256Gcm, getrandom::fill)?)
    }

    /// Creates a random key. `fill` writes the random bytes straight into the key, so that no copy stays in memory.
    ///
    /// ```
    /// # use fyrd_keys::{Cipher, Key};
    /// # fn random(bytes: &mut [u8]) -> std::io::Result<()> { bytes.fill(4); Ok(()) }
    /// let key = Key::generate(Cipher::Aes256Gcm, |bytes| random(bytes))?;
    /// # Ok::<(), std::io::Error>(())
    /// ```
    pub fn generate<E>(cipher: Cipher, fill: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Self, E> {
        let mut key = Box::new(Zeroizing::new([0; MAX_KEY_LEN]));
        let bytes = &mut key[..cipher.key_len()];
        fill(bytes)?;
        let fingerprint = Fingerprint::of(cipher, bytes);
        Ok(Self {
            cipher,
            bytes: key,
            fingerprint,
        })
    }

    /// Decodes the key in a key query: the raw 16, 24 or 32 bytes of an AES key, as Serf sends them, or the string form
    /// of a ChaCha20-Poly1305 key.
    pub fn from_wire(wire: &[u8]) -> Result<Self, KeyError> {
        if let Some(cipher) = Cipher::aes_of_len(wire.len()) {
            return Self::from_bytes(cipher, wire);
        }
        match std::str::from_utf8(wire) {
            // A ChaCha20-Poly1305 key always has a colon. A text without a colon might be read as base64, and
            // Serf sends no keys as base64.
            Ok(text)
                if text
                    .split_once(':')
                    .is_some_and(|(prefix, _)| prefix == CHACHA_PREFIX) =>
            {
                Self::parse(text)
            }
            _ => Err(KeyError::AesSize),
        }
    }

    /// The key as key queries carry it; see [`Key::from_wire`].
    ///
    /// A ChaCha20-Poly1305 key is sent as a string, because peers would mistake its raw 32 bytes for an AES-256 key. A
    /// Serf peer rejects the string because of its length, so it never installs the key with the wrong cipher.
    pub fn to_wire(&self) -> Zeroizing<Vec<u8>> {
        match self.cipher {
            Cipher::ChaCha20Poly1305 => Zeroizing::new(std::mem::take(&mut *self.to_text()).into_bytes()),
            _ => Zeroizing::new(self.bytes().to_vec()),
        }
    }

    /// The secret key as a string, in the form that [`Key::parse`] reads.
    pub fn to_text(&self) -> Zeroizing<String> {
        // The buffer has room for the longest text from the start. If it grew, the old buffer would stay in
        // memory with the key.
        let mut text = Zeroizing::new(String::with_capacity(MAX_TEXT_LEN));
        if self.cipher == Cipher::ChaCha20Poly1305 {
            text.push_str(CHACHA_PREFIX);
            text.push(':');
        }
        BASE64.encode_string(self.bytes(), &mut text);
        text
    }

    /// Derives an AES-256 key for another purpose, with HKDF-SHA256 (RFC 5869). It reveals nothing about this key.
    pub fn derive(&self, purpose: &[u8]) -> Key {
        let hkdf = hkdf::Hkdf::<sha2::Sha256>::new(None, &self.to_wire());
        let derived = Key::generate(Cipher::Aes256Gcm, |bytes| hkdf.expand(purpose, bytes));
        derived.expect("HKDF-SHA256 yields up to 8,160 bytes")
    }

    /// The cipher that the key is for.
    pub fn cipher(&self) -> Cipher {
        self.cipher
    }

    /// The key's fingerprint, which is safe to log and display.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    pub(crate) fn prepare(&self) -> ExpandedKey {
        ExpandedKey::new(self.cipher, self.bytes()).expect("a key has the length that its cipher asks for")
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.cipher.key_len()]
    }
}

impl FromStr for Key {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        Self::parse(text)
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.cipher == other.cipher && bool::from(self.bytes.ct_eq(&**other.bytes))
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({} {})", self.cipher, self.fingerprint)
    }
}

/// A short identifier of a key that reveals nothing about its bytes, shown as eight hexadecimal digits.
///
/// It is the first four bytes of a SHA-256 over a fixed prefix, the cipher and the key. Two keys have the same
/// fingerprint by chance about once in four billion pairs. That does no harm: only the order in which keys are tried
/// depends on fingerprints.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Fingerprint([u8; 4]);

impl Fingerprint {
    fn of(cipher: Cipher, bytes: &[u8]) -> Self {
        let digest: [u8; 32] = Sha256::new()
            .chain_update(b"fyrd key fingerprint\0")
            .chain_update([cipher.version()])
            .chain_update(bytes)
            .finalize()
            .into();
        let [a, b, c, d, ..] = digest;
        Self([a, b, c, d])
    }
}

impl From<u32> for Fingerprint {
    fn from(number: u32) -> Fingerprint {
        Fingerprint(number.to_be_bytes())
    }
}

impl From<Fingerprint> for u32 {
    fn from(fingerprint: Fingerprint) -> u32 {
        u32::from_be_bytes(fingerprint.0)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An error parsing a key. The errors never quote the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The string is not padded standard base64.
    #[error("illegal base64 data at input byte {at}")]
    IllegalBase64 {
        /// The offset of the invalid byte, counted as in Go so that the error matches Serf's.
        at: usize,
    },
    /// The key is not 16, 24 or 32 bytes long, as AES requires.
    #[error("key size must be 16, 24 or 32 bytes")]
    AesSize,
    /// The key has the wrong length for its cipher.
    #[error("key size must be {} bytes for {cipher}", cipher.key_len())]
    CipherSize {
        /// The requested cipher.
        cipher: Cipher,
    },
    /// The string has a colon, but its prefix is not `chacha20poly1305`.
    #[error(
        "unknown cipher prefix: a key is 16, 24 or 32 bytes in base64 (AES-GCM), or chacha20poly1305: \
         followed by 32 bytes in base64"
    )]
    UnknownPrefix,
}

const CHACHA_PREFIX: &str = "chacha20poly1305";

/// The length of the longest text of a key: the prefix, the colon and the base64 of 32 bytes.
pub(crate) const MAX_TEXT_LEN: usize = CHACHA_PREFIX.len() + 1 + 44;

/// Base64 as Go reads it. Go ignores the unused bits of the last symbol, so a key is valid whatever they are.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Forms of base64 that Go refuses, but that can mean only one key.
const LENIENT: [GeneralPurpose; 2] = {
    let config = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent);
    [
        GeneralPurpose::new(&alphabet::STANDARD, config),
        GeneralPurpose::new(&alphabet::URL_SAFE, config),
    ]
};

/// Decodes base64. The base64 begins `offset` bytes into the text of the key, and errors count from the start
/// of that text.
fn decode_base64(text: &str, offset: usize) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    let mut symbols = Zeroizing::new(Vec::with_capacity(text.len()));
    symbols.extend(text.bytes().filter(|byte| !is_line_break(*byte)));
    let decode = |engine: &GeneralPurpose| engine.decode(&*symbols).ok().map(Zeroizing::new);
    let Some(at) = illegal_base64(text.as_bytes()) else {
        return decode(&BASE64).ok_or(KeyError::IllegalBase64 { at: offset });
    };
    let is_key = |bytes: &Zeroizing<Vec<u8>>| Cipher::aes_of_len(bytes.len()).is_some();
    let meant = LENIENT.iter().find_map(decode).filter(is_key);
    meant.ok_or(KeyError::IllegalBase64 {
        at: offset.saturating_add(at),
    })
}

/// Finds the byte at which a text stops being padded base64. Go names the same byte: the first byte out of
/// place, the start of a group of four that is cut short, or the end if the second padding character is
/// missing.
fn illegal_base64(text: &[u8]) -> Option<usize> {
    let mut bytes = text
        .iter()
        .copied()
        .enumerate()
        .filter(|(_, byte)| !is_line_break(*byte));

    let mut in_group = 0;
    while let Some((at, byte)) = bytes.next() {
        if byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/' {
            in_group = (in_group + 1) % 4;
            continue;
        }
        if byte != b'=' || in_group < 2 {
            return Some(at);
        }
        if in_group == 2 {
            match bytes.next() {
                Some((_, b'=')) => {}
                Some((other, _)) => return Some(other.saturating_sub(1)),
                None => return Some(text.len()),
            }
        }
        return bytes.next().map(|(trailing, _)| trailing);
    }
    (in_group != 0).then(|| text.len().saturating_sub(in_group))
}

fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{CIPHERS, K1, K2, key};

    #[test]
    fn the_prefix_and_length_of_a_key_select_its_cipher() {
        let k1: Vec<u8> = (0..32).collect();
        assert_eq!(
            Key::parse(K1).unwrap(),
            Key::from_bytes(Cipher::Aes256Gcm, &k1).unwrap()
        );
        assert_eq!(Key::parse(K2).unwrap().cipher(), Cipher::Aes128Gcm);
        assert_eq!(Key::parse(&K1[..32]).unwrap().cipher(), Cipher::Aes192Gcm);
        let chacha = Key::parse(&format!("chacha20poly1305:{K1}")).unwrap();
        assert_eq!(chacha, Key::from_bytes(Cipher::ChaCha20Poly1305, &k1).unwrap());
    }

    /// All errors were captured from a Serf agent, except for the rows with a cipher prefix.
    #[test]
    fn parse_errors_match_go() {
        let rows = [
            ("abc", "illegal base64 data at input byte 0"),
            ("!AAA", "illegal base64 data at input byte 0"),
            ("A", "illegal base64 data at input byte 0"),
            ("=", "illegal base64 data at input byte 0"),
            ("A=AA", "illegal base64 data at input byte 1"),
            ("AAA\n", "illegal base64 data at input byte 1"),
            ("AA=\nA", "illegal base64 data at input byte 3"),
            ("AA=\n", "illegal base64 data at input byte 4"),
            ("AAA==", "illegal base64 data at input byte 4"),
            ("AAA=\n=", "illegal base64 data at input byte 5"),
            ("AAAA AAAA", "illegal base64 data at input byte 4"),
            ("AAAAAAAAAAAAAAAAAAAAAA=A", "illegal base64 data at input byte 22"),
            (
                "AAAAAAAAAAAAAAAAAAAAAA==A",
                "illegal base64 data at input byte 24",
            ),
            ("AAAAAAAAAAAAAAAAAAAAA===", "illegal base64 data at input byte 21"),
            ("AAAAAAAAAAAAAAAAAAAA-/==", "illegal base64 data at input byte 20"),
            (
                "AA\r\nAAAAAAAAAAAAAAAAAAAAAAAA=!",
                "illegal base64 data at input byte 28",
            ),
            ("AAAA", "key size must be 16, 24 or 32 bytes"),
            ("", "key size must be 16, 24 or 32 bytes"),
            ("chacha20poly1305:AA!A", "illegal base64 data at input byte 19"),
            (
                "chacha20poly1305:8PHy8/T19vf4+fr7/P3+/w==",
                "key size must be 32 bytes for ChaCha20-Poly1305",
            ),
        ];

        for (text, expected) in rows {
            assert_eq!(Key::parse(text).unwrap_err().to_string(), expected, "{text:?}");
        }

        let unknown = Key::parse("foo:AAAA").unwrap_err();
        assert_eq!(unknown, KeyError::UnknownPrefix);
        assert!(unknown.to_string().contains("chacha20poly1305:"));
    }

    #[test]
    fn trailing_bits_and_line_breaks_are_accepted_as_in_go() {
        let zero = key(Cipher::Aes128Gcm, 0);
        for text in ["AAAAAAAAAAAAAAAAAAAAAB==", "AAAA\r\nAAAAAAAAAAAAAAAAAA=\n=\n"] {
            assert_eq!(Key::parse(text).unwrap(), zero, "{text:?}");
        }
    }

    #[test]
    fn url_safe_and_unpadded_keys_are_the_same_keys() {
        let standard = "+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/s=";
        let key = Key::parse(standard).unwrap();
        let url_safe = standard.replace('+', "-").replace('/', "_");

        for text in [standard, &url_safe] {
            for text in [text, text.trim_end_matches('='), &format!("{text}\r\n")] {
                assert_eq!(Key::parse(text), Ok(key.clone()), "{text:?}");
                let chacha = Key::parse(&format!("chacha20poly1305:{text}")).unwrap();
                assert_eq!(
                    (chacha.cipher(), chacha.bytes()),
                    (Cipher::ChaCha20Poly1305, key.bytes())
                );
            }
        }

        for text in ["", "AAAAA", "AAAA-", &url_safe[..42], &format!("{url_safe}A")] {
            assert!(Key::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_key_of_the_wrong_length_is_rejected() {
        for cipher in CIPHERS {
            for len in 0..40 {
                let made = Key::from_bytes(cipher, &vec![1; len]);
                assert_eq!(made.is_ok(), len == cipher.key_len(), "{cipher}, {len} bytes");
            }
        }
    }

    #[test]
    fn a_generated_key_has_the_supplied_random_bytes() {
        for cipher in CIPHERS {
            let made = Key::generate(cipher, |bytes| {
                bytes.fill(9);
                Ok::<(), ()>(())
            });
            assert_eq!(made.unwrap(), key(cipher, 9));
        }
        assert_eq!(
            Key::generate(Cipher::Aes128Gcm, |_| Err("no entropy")).unwrap_err(),
            "no entropy"
        );
    }

    #[test]
    fn equal_bytes_with_different_ciphers_are_different_keys() {
        let aes = key(Cipher::Aes256Gcm, 1);
        let chacha = key(Cipher::ChaCha20Poly1305, 1);
        assert_ne!(aes, chacha);
        assert_ne!(aes.fingerprint(), chacha.fingerprint());
        // Filling up with zeros must not make a short key equal to a long one.
        assert_ne!(key(Cipher::Aes128Gcm, 0), key(Cipher::Aes256Gcm, 0));
        assert_ne!(
            key(Cipher::Aes128Gcm, 0).fingerprint(),
            key(Cipher::Aes256Gcm, 0).fingerprint()
        );
    }

    #[test]
    fn a_difference_in_any_byte_makes_another_key() {
        for at in 0..32 {
            let mut bytes = [5; 32];
            bytes[at] ^= 1;
            assert_ne!(
                Key::from_bytes(Cipher::Aes256Gcm, &bytes).unwrap(),
                key(Cipher::Aes256Gcm, 5),
                "{at}"
            );
        }
    }

    #[test]
    fn debug_output_and_errors_do_not_leak_the_key() {
        let key = Key::parse(K1).unwrap();
        let shown = format!("{key:?}");
        assert_eq!(shown, format!("Key(AES-256-GCM {})", key.fingerprint()));
        assert_eq!(key.fingerprint().to_string().len(), 8);
        for secret in [&K1[..8], "00010203", "0, 1, 2, 3"] {
            assert!(!shown.contains(secret), "{shown}");
        }

        // A key with a stray colon, one too long, one with a stray character.
        for text in [
            format!("{K1}:x"),
            format!("foo:{K1}"),
            K1.replace('=', "AAAA"),
            format!("{K1}!"),
        ] {
            let error = Key::parse(&text).unwrap_err();
            for shown in [error.to_string(), format!("{error:?}")] {
                assert!(!shown.contains(&K1[..8]), "{shown}");
            }
        }
    }

    #[test]
    fn the_wire_form_tells_the_ciphers_apart() {
        assert_eq!(
            &**Key::parse(K2).unwrap().to_wire(),
            &(0xf0..=0xff).collect::<Vec<u8>>()
        );
        for cipher in CIPHERS {
            let key = key(cipher, 3);
            assert_eq!(Key::from_wire(&key.to_wire()).unwrap(), key);
        }

        let base64 = b"chacha20poly1305AAAAAAAAAAAAAAAAAAAAAAAAAAA=";
        for wire in [
            &b""[..],
            b"short",
            &[0xff; 33],
            base64,
            b"chacha20poly1305:",
            &[0; 61],
        ] {
            assert!(Key::from_wire(wire).is_err(), "{wire:?}");
        }
    }

    proptest! {
        #[test]
        fn a_key_round_trips_through_its_string_form(which in 0..4_usize, bytes: [u8; 32]) {
            let cipher = CIPHERS[which];
            let key = Key::from_bytes(cipher, &bytes[..cipher.key_len()]).unwrap();
            let text = key.to_text();
            prop_assert!(text.len() <= MAX_TEXT_LEN);
            prop_assert_eq!(Key::parse(&text).unwrap(), key);
        }

        #[test]
        fn base64_validation_agrees_with_the_decoder(text in "[AB+/=\r\n!]{0,12}") {
            let symbols = text.replace(['\r', '\n'], "");
            let verdict = illegal_base64(text.as_bytes());
            prop_assert_eq!(verdict.is_none(), BASE64.decode(symbols).is_ok());
            prop_assert!(verdict.is_none_or(|at| at <= text.len()));
        }

        #[test]
        fn no_text_makes_the_parser_panic(text: String) {
            let _ = Key::parse(&text);
            let _ = Key::from_wire(text.as_bytes());
        }
    }

    #[test]
    fn an_invalid_key_is_described_without_being_quoted() {
        for (text, expected) in [
            (format!("{K1} # production"), "a comment follows"),
            ("0a".repeat(32), "found 64 hex digits"),
            (format!("0x{}", "0A".repeat(16)), "found 32 hex digits"),
            (
                BASE64.encode(K1),
                "found 44 bytes, a key that was base64-encoded twice",
            ),
            (BASE64.encode(format!("{K1}\n")), "found 45 bytes, a key that"),
            (K1[..28].to_owned(), "found 21 bytes in base64"),
            (format!("chacha20poly1305:{K2}"), "found 16 bytes in base64"),
            (K1[..41].to_owned(), "found 41 characters"),
        ] {
            assert!(Key::parse(&text).is_err(), "{text}");
            let described = Key::describe_invalid(&text);
            assert!(described.starts_with(expected), "{text}: {described}");
            assert!(!described.contains(&text[..6]), "{described}");
        }
    }
}
