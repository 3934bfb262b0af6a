//! The outer layers of packets: label, encryption, and the choice of compression.
//!
//! ```text
//! datagram = label header | encrypted( CRC | compressed message )
//! stream   = label header | encrypted( compressed message )     the answer carries no label header
//! ```
//!
//! Reusing a nonce with the same key breaks the encryption. The caller passes in each nonce: the driver draws it from
//! the operating system, the simulator from its seed.

mod assembly;
mod replay;

use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use fyrd_keys::{Fingerprint, HEADROOM, Key, Keyring, NONCE_LEN, OpenError, PeerKeys};

use crate::wire::{self, DecodeError, STREAM_MESSAGE_MAX, StreamDecoder, StreamMessage};

use crate::time::Time;
pub use assembly::{Assembly, Received, Unreadable};
use replay::ReplayWindow;
pub use replay::Stale;

/// Twelve bytes. No two packets with the same key may have the same nonce.
pub type Nonce = [u8; NONCE_LEN];

/// A fresh nonce, or the error of the random generator. Without a nonce, no packet is encrypted.
pub type NonceResult = Result<Nonce, String>;

/// Adds the outer layers to the packets of one node, and removes them from the packets of its peers.
#[derive(Debug)]
pub struct Envelope {
    keyring: Option<Keyring>,
    step: EncryptionStep,
    peers: PeerKeys,
    label: Vec<u8>,
    compress: bool,
    /// The replay window. If it is set, nonces carry the time, and packets outside of the window are refused.
    window: Option<ReplayWindow>,
    datagram: Vec<u8>,
}

/// The progress of a member with a keyring in enabling encryption (docs/encryption.md#encrypt-an-existing-cluster).
/// Members at adjacent steps can communicate. Before the last step, a member counts as unencrypted for all other purposes.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncryptionStep {
    /// The member sends plaintext, and accepts both forms.
    Decrypts = 1,
    /// The member encrypts, and still accepts plaintext.
    Encrypts = 2,
    /// The member rejects plaintext.
    #[default]
    Done = 3,
}

/// The reason why a datagram failed the label check or decryption.
#[derive(Debug, thiserror::Error)]
pub enum Unopened {
    /// The label header is damaged.
    #[error("{0}")]
    Malformed(#[from] DecodeError),
    /// The datagram belongs to another cluster.
    #[error("discarding packet with {0}")]
    Label(OtherLabel),
    /// No key decrypts the datagram.
    #[error("Decrypt packet failed: {0}")]
    Sealed(#[from] OpenError),
    /// The datagram is outside of the replay window.
    #[error("{0}")]
    Stale(Stale),
}

/// An encryption mismatch that prevents two nodes from communicating.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// Both nodes encrypt, but this node has no key that decrypts the other's messages.
    #[error("No installed keys could decrypt the message")]
    OtherKey,
    /// Only this node encrypts.
    #[error("Encryption is configured but remote state is not encrypted")]
    PeerIsPlain,
    /// Only the other node encrypts.
    #[error("Remote state is encrypted and encryption is not configured")]
    PeerIsSealed,
}

/// The reason why a stream message could not be decrypted. The error message is sent to the peer, and is the same as
/// Serf's.
#[derive(Debug, thiserror::Error)]
pub enum Sealed {
    /// The encryption of the two nodes differs.
    #[error("{0}")]
    Mismatch(#[from] Mismatch),
    /// The message is damaged.
    #[error("{0}")]
    Damaged(OpenError),
    /// The message is outside of the replay window.
    #[error("{0}")]
    Stale(Stale),
}

impl From<OpenError> for Sealed {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::NoKey => Sealed::Mismatch(Mismatch::OtherKey),
            error => Sealed::Damaged(error),
        }
    }
}

/// The error for a packet with the label of another cluster. A packet without a label has an empty label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherLabel {
    /// The label that was received.
    pub met: Vec<u8>,
    /// The label of this node's cluster.
    pub own: Vec<u8>,
}

impl fmt::Display for OtherLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |label| String::from_utf8_lossy(label).into_owned();
        write!(
            f,
            "unacceptable label {:?}: this cluster's label is ",
            shown(&self.met)
        )?;
        if self.own.is_empty() {
            f.write_str("none (-label)")
        } else {
            write!(f, "{:?} (-label)", shown(&self.own))
        }
    }
}

/// A decrypted stream message. Call [`Opened::message`] to decode it.
#[derive(Debug)]
pub enum Opened {
    /// The message was encrypted.
    Sealed {
        /// The block that contains the decrypted message.
        block: Vec<u8>,
        /// The byte range of the message in `block`.
        plain: Range<usize>,
        /// Receives the decompressed message.
        inflated: Vec<u8>,
    },
    /// The message was not encrypted.
    Plain(Box<StreamDecoder>),
}

impl Opened {
    /// Decodes the message.
    pub fn message(&mut self) -> Result<StreamMessage<'_>, DecodeError> {
        match self {
            Opened::Sealed {
                block,
                plain,
                inflated,
            } => {
                let plain = block.get(plain.clone()).unwrap_or_default();
                wire::decode_stream(plain, inflated, STREAM_MESSAGE_MAX)
            }
            Opened::Plain(decoder) => decoder.message(),
        }
    }
}

impl Envelope {
    /// Creates the envelope of one node. Without a keyring, packets are not encrypted. With an empty label, they have
    /// no label header.
    pub fn new(keyring: Option<Keyring>, label: Vec<u8>, compress: bool) -> Envelope {
        Envelope {
            keyring,
            step: EncryptionStep::Done,
            peers: PeerKeys::new(),
            label,
            compress,
            window: None,
            datagram: Vec::new(),
        }
    }

    /// Adds a replay window: packets carry the time, and a packet that was encrypted more than `width` before or after
    /// the current time is refused. The caller must tell the current time by [`Envelope::set_time`].
    pub fn with_replay_window(mut self, width: Option<Duration>) -> Envelope {
        self.window = width.map(ReplayWindow::new);
        self
    }

    /// Sets the time of day. Call this before each packet that is sent or received, unless there is no replay
    /// window.
    pub fn set_time(&mut self, now: Time) {
        if let Some(window) = &mut self.window {
            window.set_time(now);
        }
    }

    /// An envelope with the same label and replay window, whose keyring has only this key.
    pub(crate) fn with_only_key(&self, key: Key) -> Envelope {
        Envelope {
            window: self.window,
            ..Envelope::new(Some(Keyring::new(key)), self.label.clone(), self.compress)
        }
    }

    pub(crate) fn step(&self) -> EncryptionStep {
        self.step
    }

    /// Sets the progress in enabling encryption. Has no effect without a keyring.
    pub(crate) fn set_step(&mut self, step: EncryptionStep) {
        self.step = self.keyring.as_ref().map_or(EncryptionStep::Done, |_| step);
    }

    /// The keyring, unless plaintext is accepted.
    pub(crate) fn enforced_keyring(&self) -> Option<&Keyring> {
        if self.step == EncryptionStep::Done {
            self.keyring()
        } else {
            None
        }
    }

    /// The cluster's label.
    pub fn label(&self) -> &[u8] {
        &self.label
    }

    /// The number of bytes that the label adds to a packet.
    pub fn label_overhead(&self) -> usize {
        label_overhead(&self.label)
    }

    /// The number of bytes that encryption adds to a datagram.
    pub fn seal_overhead(&self) -> usize {
        self.keyring.as_ref().map_or(0, Keyring::overhead)
    }

    /// The keyring, or `None` if packets are not encrypted.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.keyring.as_ref()
    }

    /// Mutable access to the keyring. Changes apply from the next packet on.
    pub fn keyring_mut(&mut self) -> &mut Option<Keyring> {
        &mut self.keyring
    }

    /// Removes label and encryption from a datagram, in place.
    pub fn open_datagram<'b>(
        &mut self,
        from: SocketAddr,
        packet: &'b mut [u8],
    ) -> Result<&'b [u8], Unopened> {
        let (label, body) = wire::split_label(packet)?;
        if label != self.label {
            return Err(Unopened::Label(OtherLabel {
                met: label.to_vec(),
                own: self.label.clone(),
            }));
        }

        let skip = packet.len() - body.len();
        let body = packet.get_mut(skip..).unwrap_or_default();
        let Some(keyring) = &self.keyring else {
            return Ok(body);
        };

        let head: [u8; HEADROOM] = body.first_chunk().copied().unwrap_or_default();
        let (len, key) = match keyring.open_datagram(&self.label, body, self.peers.hint(&from)) {
            Ok((plain, key)) => (plain.len(), key),
            // The first byte does not distinguish plaintext from ciphertext. A failed decryption leaves plaintext
            // unchanged.
            Err(_) if self.step != EncryptionStep::Done => return Ok(body),
            Err(error) => return Err(error.into()),
        };
        self.peers.remember(keyring, from, key);

        if let Some(window) = &self.window {
            window.check(&head).map_err(Unopened::Stale)?;
        }
        Ok(&body[HEADROOM..HEADROOM + len])
    }

    /// Adds all layers to a datagram. The result is valid until the next call. `nonce` is called only if
    /// packets are encrypted.
    pub fn close_datagram(
        &mut self,
        nonce: impl FnOnce() -> NonceResult,
        plain: &[u8],
        crc: bool,
    ) -> Result<&[u8], String> {
        let out = &mut self.datagram;
        out.clear();
        wire::put_label(&self.label, out);
        let start = out.len();
        let keyring = if self.step == EncryptionStep::Decrypts {
            None
        } else {
            self.keyring.as_ref()
        };
        let headroom = keyring.map_or(0, |_| HEADROOM);
        out.resize(start + headroom, 0);
        wire::write_datagram(plain, self.compress, crc, out);
        if let Some(keyring) = keyring {
            let nonce = timestamped_nonce(self.window.as_ref(), nonce)?;
            keyring.seal_datagram_in(&nonce, &self.label, out, start);
        }
        Ok(out)
    }

    /// Adds all layers to the first message of a stream.
    pub fn close_request(
        &self,
        nonce: impl FnOnce() -> NonceResult,
        plain: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        wire::put_label(&self.label, &mut out);
        let sealed = self.close_reply(nonce, plain)?;
        if out.is_empty() {
            return Ok(sealed);
        }
        out.extend_from_slice(&sealed);
        Ok(out)
    }

    /// Adds all layers to the answer on a stream. The answer has no label header, but its encryption
    /// authenticates the label.
    pub fn close_reply(
        &self,
        nonce: impl FnOnce() -> NonceResult,
        plain: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let plain = wire::finish_stream(plain, self.compress);
        match self.keyring() {
            Some(keyring) if self.step != EncryptionStep::Decrypts => keyring
                .seal_stream(
                    &timestamped_nonce(self.window.as_ref(), nonce)?,
                    &self.label,
                    &plain,
                )
                .map_err(|error| error.to_string()),
            _ => Ok(plain),
        }
    }

    /// The key with which [`Envelope::close_reply`] encrypts, if any.
    pub(crate) fn reply_key(&self) -> Option<Fingerprint> {
        let keyring = self.keyring().filter(|_| self.step != EncryptionStep::Decrypts)?;
        Some(keyring.primary().fingerprint())
    }

    /// Decrypts a stream message. The error tells how the encryption of the two nodes differs.
    pub fn unseal_stream(&self, from: SocketAddr, received: Received) -> Result<Opened, Sealed> {
        Ok(self.decrypt_stream_with_key(from, received)?.0)
    }

    /// Like [`Envelope::unseal_stream`], but also returns the key that has decrypted the message.
    pub(crate) fn decrypt_stream_with_key(
        &self,
        from: SocketAddr,
        received: Received,
    ) -> Result<(Opened, Option<Fingerprint>), Sealed> {
        match (&self.keyring, received) {
            (_, Received::Plain(_)) if self.enforced_keyring().is_some() => Err(Mismatch::PeerIsPlain.into()),
            (_, Received::Plain(decoder)) => Ok((Opened::Plain(decoder), None)),
            (None, Received::Sealed { .. }) => Err(Mismatch::PeerIsSealed.into()),
            (Some(keyring), Received::Sealed { header, mut block }) => {
                // The peer's key is rarely cached for this address, because the cache is indexed by the source ports of
                // datagrams.
                let (plain, key) =
                    keyring.open_stream(&header, &self.label, &mut block, self.peers.hint(&from))?;
                let plain = HEADROOM..HEADROOM + plain.len();
                if let Some(window) = &self.window {
                    window.check(&block).map_err(Sealed::Stale)?;
                }
                let inflated = Vec::new();
                Ok((
                    Opened::Sealed {
                        block,
                        plain,
                        inflated,
                    },
                    Some(key),
                ))
            }
        }
    }
}

/// Generates a nonce, with a timestamp if there is a replay window.
fn timestamped_nonce(window: Option<&ReplayWindow>, nonce: impl FnOnce() -> NonceResult) -> NonceResult {
    let nonce = nonce()?;
    Ok(window.map_or(nonce, |window| window.stamp(nonce)))
}

/// The number of bytes that a label adds to a packet.
pub(crate) fn label_overhead(label: &[u8]) -> usize {
    if label.is_empty() { 0 } else { 2 + label.len() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    const OTHER_KEY: &str = "EBESExQVFhcYGRobHB0eHw==";

    fn envelope(key: Option<&str>, label: &str) -> Envelope {
        let ring = key.map(|key| Keyring::new(key.parse().unwrap()));
        Envelope::new(ring, label.as_bytes().to_vec(), true)
    }

    fn nonce() -> NonceResult {
        Ok([1; NONCE_LEN])
    }

    fn from() -> SocketAddr {
        "127.0.0.1:1".parse().unwrap()
    }

    #[test]
    fn datagrams_need_the_same_key_and_label() {
        let kinds = [
            (None, ""),
            (None, "lab"),
            (Some(KEY), ""),
            (Some(KEY), "lab"),
            (Some(OTHER_KEY), "lab"),
        ];
        for sender in kinds {
            for receiver in kinds {
                let mut packet = envelope(sender.0, sender.1)
                    .close_datagram(nonce, b"\x08hello", false)
                    .unwrap()
                    .to_vec();
                let mut opener = envelope(receiver.0, receiver.1);
                let opened = opener.open_datagram(from(), &mut packet);
                // Ciphertext looks like a message to a node without keys; decoding refuses it later.
                let is_accepted = sender == receiver || (receiver.0.is_none() && sender.1 == receiver.1);
                assert_eq!(opened.is_ok(), is_accepted, "{sender:?} -> {receiver:?}");
                if sender == receiver {
                    assert_eq!(opened.unwrap(), b"\x08hello");
                }
            }
        }
    }

    #[test]
    fn each_packet_has_the_nonce_it_was_given() {
        let mut sealer = envelope(Some(KEY), "lab");
        let datagram = sealer
            .close_datagram(|| Ok([7; NONCE_LEN]), b"\x08x", false)
            .unwrap();
        let (label, block) = wire::split_label(datagram).unwrap();
        assert_eq!((label, &block[1..HEADROOM]), (&b"lab"[..], &[7; NONCE_LEN][..]));

        let reply = sealer
            .close_reply(|| Ok([8; NONCE_LEN]), b"\x08x".to_vec())
            .unwrap();
        assert_eq!(reply[6..5 + HEADROOM], [8; NONCE_LEN]);
        let request = sealer
            .close_request(|| Ok([8; NONCE_LEN]), b"\x08x".to_vec())
            .unwrap();
        assert_eq!(request, [b"\xf4\x03lab", &reply[..]].concat());

        let none = || Err("no randomness".to_owned());
        let refused = sealer.close_datagram(none, b"\x08x", false);
        assert_eq!(refused, Err("no randomness".to_owned()));
        let plain = envelope(None, "")
            .close_datagram(none, b"\x08x", false)
            .map(<[u8]>::to_vec);
        assert_eq!(plain, Ok(b"\x08x".to_vec()), "nothing is sealed");
    }

    #[test]
    fn encryption_mismatches_on_streams_give_serfs_error_messages() {
        let sealed = |key| {
            let mut message = Vec::new();
            StreamMessage::Err("x").encode(&mut message);
            let stream = envelope(Some(key), "").close_reply(nonce, message).unwrap();
            let (header, block) = stream.split_first_chunk().unwrap();
            Received::Sealed {
                header: *header,
                block: block.to_vec(),
            }
        };
        let plain = || Received::Plain(Box::default());
        let ours = envelope(Some(KEY), "");

        let mut opened = ours.unseal_stream(from(), sealed(KEY)).unwrap();
        assert_eq!(opened.message(), Ok(StreamMessage::Err("x")));

        for (refused, text) in [
            (
                ours.unseal_stream(from(), sealed(OTHER_KEY)),
                "No installed keys could decrypt the message",
            ),
            (
                ours.unseal_stream(from(), plain()),
                "Encryption is configured but remote state is not encrypted",
            ),
            (
                envelope(None, "").unseal_stream(from(), sealed(KEY)),
                "Remote state is encrypted and encryption is not configured",
            ),
        ] {
            assert_eq!(refused.unwrap_err().to_string(), text);
        }
    }
}
