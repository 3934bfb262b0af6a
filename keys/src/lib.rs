//! Keys, keyring and packet encryption, wire compatible with memberlist.
//!
//! All of Fyrd's encryption is in this crate. It has no sockets and no clock, and nonces come from the caller. Other
//! crates handle key bytes too, to read, send and print keys: see the callers of [`Key::parse`], [`Key::to_text`] and
//! [`Key::to_wire`], and docs/internals/keyring.md#keys.
//!
//! - [`Key`] is typed by its [`Cipher`]: AES-GCM, written as plain base64 as Serf does, or ChaCha20-Poly1305,
//!   written `chacha20poly1305:BASE64`.
//! - [`Keyring`] holds the keys of a cluster, the primary first. All keys decrypt; the primary key encrypts. Datagrams
//!   are processed in place, and stream messages as one block.
//! - [`PeerKeys`] remembers which key last decrypted a packet of a peer, so that this key is tried first.
//! - [`mod@file`] loads and saves the keyring file.
//! - [`HostKey`] is the key pair of this host, and [`KnownHosts`] are the public keys of others.
//!
//! The crate also holds the general code for private files, which the snapshot, the configuration and templates share:
//!
//! - [`text`] reads text files in the encodings that editors use.
//! - [`replace`] replaces a file so that a crash leaves either the old content or the new, and sets its permissions.
//! - `access` reads and sets access control lists, on Windows.
//!
//! The wire format is described in [`packet`].
//!
//! Key bytes are kept on the heap and zeroized on drop, as are the key schedules.
//! `Debug`, errors and logs name a key by its [`Fingerprint`], never by its bytes.
//!
//! # Example
//!
//! ```
//! use fyrd_keys::{Key, Keyring};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut keyring = Keyring::new("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".parse()?);
//!
//! // A nonce must never be used twice with one key: draw it from the random generator of the system.
//! let nonce = [7; 12];
//! let mut packet = b"hello".to_vec();
//! keyring.seal_datagram(&nonce, b"", &mut packet);
//! assert_eq!(packet.len(), 5 + keyring.overhead());
//!
//! // A rotation: the new key is installed everywhere before any member encrypts with it.
//! let new: Key = "chacha20poly1305:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=".parse()?;
//! keyring.install(new.clone())?;
//! keyring.use_key(&new)?;
//!
//! // Packets encrypted with the old key can still be decrypted.
//! let (plain, opened_by) = keyring.open_datagram(b"", &mut packet, None)?;
//! assert_eq!(plain, b"hello");
//! assert_ne!(opened_by, keyring.primary().fingerprint());
//! # Ok(())
//! # }
//! ```

#[cfg(windows)]
pub mod access;
mod cipher;
pub mod file;
mod host;
mod host_error;
mod key;
mod known_hosts;
pub mod packet;
mod peers;
pub mod replace;
mod ring;
#[doc(hidden)]
pub mod stored;
pub mod text;

pub use cipher::{Cipher, NONCE_LEN, TAG_LEN};
pub use host::{HostId, HostKey, NoHostId};
pub use host_error::HostFileError;
pub use key::{Fingerprint, Key, KeyError};
pub use known_hosts::{KnownHost, KnownHosts, MAX_HOSTS};
pub use packet::{HEADROOM, MAX_STREAM_BLOCK, OVERHEAD, OpenError, STREAM_HEADER_LEN, SealError};
pub use peers::{MAX_PEERS, PeerKeys};
pub use ring::{HoldError, Keyring, MAX_KEYS, RingError};
pub use stored::host_key_file::HostKeyFile;

#[cfg(test)]
mod testing;
