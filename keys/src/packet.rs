//! Encrypted datagrams and streams.
//!
//! ```text
//! block    = version u8 | nonce[12] | ciphertext | tag[16]
//! datagram = block                                    associated data: the label
//! stream   = 0a | length of block, u32 BE | block     associated data: those 5 bytes, the label
//! ```
//!
//! | version | cipher | plaintext | sent |
//! |---|---|---|---|
//! | 0 | AES-GCM | padded to a multiple of 16 with PKCS7 | never |
//! | 1 | AES-GCM | as it is | yes |
//! | 2 | ChaCha20-Poly1305 | as it is | yes; Fyrd only |
//!
//! The label is the cluster's label, which is empty in most clusters. Encryption authenticates the label but does not
//! write it: the caller sends it in a header of its own (docs/internals/protocol.md#a9-label).
//!
//! Decryption works in place. The ciphers verify the tag first, so a wrong key leaves the buffer unchanged, and the
//! next key can be tried.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::cipher::{ExpandedKey, NONCE_LEN, TAG_LEN};
use crate::key::{Fingerprint, Key};

/// The number of bytes before the ciphertext of a block: the version and the nonce.
pub const HEADROOM: usize = 1 + NONCE_LEN;

/// The number of bytes that encryption adds to a plaintext.
pub const OVERHEAD: usize = HEADROOM + TAG_LEN;

/// The maximum length of a block that a stream may announce. memberlist has the same limit.
pub const MAX_STREAM_BLOCK: usize = 20 * 1024 * 1024;

/// The number of bytes before the block of a stream: the message type and the length of the block.
pub const STREAM_HEADER_LEN: usize = 5;

/// The type byte of an encrypted stream message.
const ENCRYPTED: u8 = 10;

/// The plaintext of version 0 is padded to a multiple of this length. So this is also the length of its
/// shortest ciphertext.
const PADDING_BLOCK: usize = 16;

/// A key in a keyring, with its key schedule and usage counter.
#[derive(Clone)]
pub(crate) struct RingKey {
    pub(crate) key: Key,
    expanded: ExpandedKey,
    /// The number of blocks that this key has encrypted. Clones of a keyring share the counter, because they draw
    /// nonces for the same key.
    sealed: Arc<AtomicU64>,
    /// Whether this host keeps the key secret from peers, see [`Keyring::hold`](crate::Keyring::hold).
    pub(crate) is_held: bool,
    /// Whether an operator of this host has installed the key, see
    /// [`Keyring::hold_by_hand`](crate::Keyring::hold_by_hand).
    pub(crate) is_manual: bool,
}

impl RingKey {
    pub(crate) fn new(key: Key) -> Self {
        Self {
            expanded: key.prepare(),
            key,
            sealed: Arc::default(),
            is_held: false,
            is_manual: false,
        }
    }

    pub(crate) fn locks_keyring(&self) -> bool {
        self.is_held && self.is_manual
    }

    /// The number of blocks that this key has encrypted.
    pub(crate) fn sealed(&self) -> u64 {
        self.sealed.load(Ordering::Relaxed)
    }

    /// Encrypts the plaintext in `buf`, which begins [`HEADROOM`] bytes after `start`. The resulting block begins at
    /// `start`.
    pub(crate) fn seal_block(&self, nonce: &[u8; NONCE_LEN], aad: &[u8], buf: &mut Vec<u8>, start: usize) {
        let block = buf
            .get_mut(start..)
            .and_then(|block| block.split_first_chunk_mut::<HEADROOM>());
        let Some(([version, nonce_place @ ..], body)) = block else {
            panic!("the buffer must have {HEADROOM} bytes of headroom at {start}");
        };
        *version = self.key.cipher().version();
        *nonce_place = *nonce;
        let tag = self.expanded.seal(nonce, aad, body);
        self.sealed.fetch_add(1, Ordering::Relaxed);
        buf.extend_from_slice(&tag);
    }

    /// Encrypts a message for a stream. Returns the header and the block.
    pub(crate) fn seal_stream(
        &self,
        nonce: &[u8; NONCE_LEN],
        label: &[u8],
        plain: &[u8],
    ) -> Result<Vec<u8>, SealError> {
        let block_len = plain.len().saturating_add(OVERHEAD);
        let header = match u32::try_from(block_len) {
            Ok(len) if block_len <= MAX_STREAM_BLOCK => stream_header(len),
            _ => return Err(SealError::TooLong { len: block_len }),
        };

        let mut stream = Vec::with_capacity(STREAM_HEADER_LEN + block_len);
        stream.extend_from_slice(&header);
        stream.extend_from_slice(&[0; HEADROOM]);
        stream.extend_from_slice(plain);
        self.seal_block(nonce, &stream_aad(&header, label), &mut stream, STREAM_HEADER_LEN);
        Ok(stream)
    }
}

/// The length of the block that follows a stream header. A length above the limit is an error.
///
/// The header is not authenticated yet, so do not allocate this length up front: grow the buffer as bytes arrive.
pub fn stream_block_len(header: &[u8; STREAM_HEADER_LEN]) -> Result<usize, OpenError> {
    let &[kind, a, b, c, d] = header;
    if kind != ENCRYPTED {
        return Err(OpenError::NotEncrypted { kind });
    }
    let announced = u32::from_be_bytes([a, b, c, d]);
    match usize::try_from(announced) {
        Ok(len) if len > MAX_STREAM_BLOCK => Err(OpenError::TooLong { len: announced }),
        Ok(len) if len < OVERHEAD => Err(OpenError::TooShort { len, min: OVERHEAD }),
        Ok(len) => Ok(len),
        Err(_) => Err(OpenError::TooLong { len: announced }),
    }
}

/// Why a message cannot be encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The block is longer than peers accept.
    #[error("encrypted message of {len} bytes exceeds the limit of {MAX_STREAM_BLOCK} bytes for a stream")]
    TooLong {
        /// The length of the block.
        len: usize,
    },
}

/// Why a packet cannot be decrypted. The buffer is unchanged, except after [`OpenError::BadPadding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The block is too short to hold a message.
    #[error("encrypted block of {len} bytes is too short, it needs at least {min}")]
    TooShort {
        /// The length of the block.
        len: usize,
        /// The minimum length for its encryption version.
        min: usize,
    },
    /// The first byte of the block is not a known encryption version.
    #[error("unknown encryption version {version}, it must be 0, 1 or 2")]
    UnknownVersion {
        /// The version found.
        version: u8,
    },
    /// No key can decrypt the packet. The key or the label is wrong, or the packet was tampered with: these causes
    /// cannot be told apart.
    #[error("No installed keys could decrypt the message")]
    NoKey,
    /// The key was right, but the padding of a version 0 message is not PKCS7.
    #[error("encrypted block of version 0 has malformed padding")]
    BadPadding,
    /// The stream header has another message type.
    #[error("message type {kind} is not an encrypted stream, it must be {ENCRYPTED}")]
    NotEncrypted {
        /// The type found.
        kind: u8,
    },
    /// The stream header announces a block above the limit.
    #[error("encrypted stream announces {len} bytes, more than the limit of {MAX_STREAM_BLOCK}")]
    TooLong {
        /// The length announced.
        len: u32,
    },
    /// The given block does not have the length that the stream header announces.
    #[error("encrypted stream announces {announced} bytes, but the block has {got}")]
    LengthMismatch {
        /// The length announced.
        announced: usize,
        /// The length of the given block.
        got: usize,
    },
}

/// Decrypts the block of a stream with the first of `candidates` that authenticates it.
pub(crate) fn open_stream<'k, 'b>(
    candidates: impl Iterator<Item = &'k RingKey>,
    header: &[u8; STREAM_HEADER_LEN],
    label: &[u8],
    block: &'b mut [u8],
) -> Result<(&'b [u8], Fingerprint), OpenError> {
    let announced = stream_block_len(header)?;
    if announced != block.len() {
        return Err(OpenError::LengthMismatch {
            announced,
            got: block.len(),
        });
    }
    open_block(candidates, &stream_aad(header, label), block)
}

/// Decrypts a block with the first of `candidates` that authenticates it.
pub(crate) fn open_block<'k, 'b>(
    candidates: impl Iterator<Item = &'k RingKey>,
    aad: &[u8],
    block: &'b mut [u8],
) -> Result<(&'b [u8], Fingerprint), OpenError> {
    let len = block.len();
    let too_short = |min| OpenError::TooShort { len, min };
    let version = *block.first().ok_or(too_short(OVERHEAD))?;
    let min = match version {
        0 => OVERHEAD + PADDING_BLOCK,
        1 | 2 => OVERHEAD,
        _ => return Err(OpenError::UnknownVersion { version }),
    };
    if len < min {
        return Err(too_short(min));
    }

    let (head, rest) = block.split_first_chunk_mut::<HEADROOM>().ok_or(too_short(min))?;
    let (body, tag) = rest.split_last_chunk_mut::<TAG_LEN>().ok_or(too_short(min))?;
    let [_, nonce @ ..] = &*head;

    let opened_by = candidates
        .filter(|entry| entry.key.cipher().can_decrypt(version))
        .find(|entry| entry.expanded.open(nonce, aad, body, tag))
        .ok_or(OpenError::NoKey)?
        .key
        .fingerprint();
    let plain = if version == 0 {
        unpad(body).ok_or(OpenError::BadPadding)?
    } else {
        body
    };
    Ok((plain, opened_by))
}

/// Removes PKCS7 padding. Returns `None` if the padding is malformed.
///
/// The padding is authenticated before this is called, so the time that the check takes reveals nothing.
fn unpad(padded: &[u8]) -> Option<&[u8]> {
    let count = *padded.last()?;
    let pad_len = usize::from(count);
    if !(1..=PADDING_BLOCK).contains(&pad_len) || !padded.len().is_multiple_of(PADDING_BLOCK) {
        return None;
    }
    let (plain, padding) = padded.split_at_checked(padded.len().checked_sub(pad_len)?)?;
    padding.iter().all(|byte| *byte == count).then_some(plain)
}

fn stream_header(block_len: u32) -> [u8; STREAM_HEADER_LEN] {
    let [a, b, c, d] = block_len.to_be_bytes();
    [ENCRYPTED, a, b, c, d]
}

fn stream_aad(header: &[u8; STREAM_HEADER_LEN], label: &[u8]) -> Vec<u8> {
    [header, label].concat()
}

#[cfg(test)]
mod tests;
