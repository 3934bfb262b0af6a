//! Collects the bytes of a stream until its message is complete.

use std::fmt;

use super::{Mismatch, OtherLabel};
use crate::msgpack;
use crate::wire::{DecodeError, Fault, StreamDecoder, StreamPrefix, is_reply_type};

/// A complete stream message as it arrived, but without its label.
#[derive(Debug)]
pub enum Received {
    /// An encrypted frame.
    Sealed {
        /// The type and length of the frame. The encryption authenticates them.
        header: [u8; 5],
        /// The bytes after the header.
        block: Vec<u8>,
    },
    /// An unencrypted message.
    Plain(Box<StreamDecoder>),
}

/// The reason why no message could be read from a stream.
#[derive(Debug)]
pub enum Unreadable {
    /// The driver must send this text to the peer as an answer, and close the stream.
    Refused(String),
    /// Only one of the two nodes encrypts. The driver must send the text of the mismatch to the peer as an
    /// answer.
    Encryption(Mismatch),
    /// The driver must close the stream without an answer. This text is for the log.
    Dropped(String),
    /// The peer belongs to another cluster. The driver must close the stream without an answer.
    OtherLabel(OtherLabel),
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unreadable::Refused(reason) | Unreadable::Dropped(reason) => f.write_str(reason),
            Unreadable::Encryption(mismatch) => write!(f, "{mismatch}"),
            Unreadable::OtherLabel(other) => write!(f, "discarding stream with {other}"),
        }
    }
}

/// Collects one stream message while its bytes arrive.
#[derive(Debug)]
pub struct Assembly<'a> {
    /// The bytes that are not processed yet. Append the bytes that arrive, then call [`Assembly::advance`].
    pub bytes: Vec<u8>,
    /// The label that must come first, or `None` once it has been removed.
    label: Option<&'a [u8]>,
    /// True if the message answers a request of this node.
    is_reply: bool,
    /// Whether the message must be encrypted; `None` accepts both forms.
    encrypted: Option<bool>,
    /// The decoder of an unencrypted message.
    decoder: Option<Box<StreamDecoder>>,
}

impl<'a> Assembly<'a> {
    /// Starts to collect a message. `label` is the label that the peer must send first. Pass `None` for the
    /// answer on a stream, which has no label header.
    pub fn new(label: Option<&'a [u8]>, encrypted: bool) -> Self {
        Assembly::expecting(label, Some(encrypted))
    }

    pub(crate) fn expecting(label: Option<&'a [u8]>, encrypted: Option<bool>) -> Self {
        Assembly {
            bytes: Vec::new(),
            label,
            is_reply: label.is_none(),
            encrypted,
            decoder: None,
        }
    }

    /// Processes the bytes that have arrived. Returns the message once it is complete.
    pub fn advance(&mut self) -> Result<Option<Received>, Unreadable> {
        if self.decoder.is_none() && !self.take_label()? {
            return Ok(None);
        }
        if self.decoder.is_some() {
            return self.collect_plain();
        }

        match StreamPrefix::parse(&self.bytes).map_err(refusal)? {
            StreamPrefix::NeedMore => Ok(None),
            StreamPrefix::Label { .. } => {
                let reason = "discarding stream with a label where there must be none";
                Err(Unreadable::Dropped(reason.to_owned()))
            }
            StreamPrefix::Encrypted { .. } if self.encrypted == Some(false) => {
                Err(Unreadable::Encryption(Mismatch::PeerIsSealed))
            }
            StreamPrefix::Encrypted { len, header } if self.bytes.len() >= header.len() + len => {
                let mut block = std::mem::take(&mut self.bytes);
                block.drain(..header.len());
                block.truncate(len);
                Ok(Some(Received::Sealed { header, block }))
            }
            StreamPrefix::Encrypted { .. } => Ok(None),
            StreamPrefix::Plain if self.encrypted == Some(true) => Err(self.unexpected_plaintext()),
            StreamPrefix::Plain => {
                self.decoder = Some(Box::default());
                self.collect_plain()
            }
        }
    }

    /// Removes the label. Returns false if the label has not arrived completely.
    fn take_label(&mut self) -> Result<bool, Unreadable> {
        let Some(expected) = self.label else {
            return Ok(true);
        };
        match StreamPrefix::parse(&self.bytes).map_err(refusal)? {
            StreamPrefix::NeedMore => return Ok(false),
            StreamPrefix::Label { label, len } if label == expected => {
                self.bytes.drain(..len);
            }
            StreamPrefix::Label { label, .. } => return Err(other_label(label, expected)),
            _ if !expected.is_empty() => return Err(other_label(b"", expected)),
            _ => {}
        }
        self.label = None;
        Ok(true)
    }

    /// The error for unencrypted bytes where encryption is required. A reply from another program, such as a proxy's
    /// HTTP error, says nothing about the peer's encryption. Every request gets the same answer as from memberlist.
    fn unexpected_plaintext(&self) -> Unreadable {
        if self.is_reply && !self.bytes.first().copied().is_some_and(is_reply_type) {
            let reason = "the reply is not a gossip message (a proxy, or another program's port)";
            return Unreadable::Dropped(reason.to_owned());
        }
        Unreadable::Encryption(Mismatch::PeerIsPlain)
    }

    fn collect_plain(&mut self) -> Result<Option<Received>, Unreadable> {
        let Some(mut decoder) = self.decoder.take() else {
            return Ok(None);
        };
        decoder.push(&self.bytes);
        self.bytes.clear();
        if decoder
            .is_complete()
            .map_err(|error| Unreadable::Dropped(error.to_string()))?
        {
            return Ok(Some(Received::Plain(decoder)));
        }
        self.decoder = Some(decoder);
        Ok(None)
    }
}

fn other_label(met: &[u8], own: &[u8]) -> Unreadable {
    Unreadable::OtherLabel(OtherLabel {
        met: met.to_vec(),
        own: own.to_vec(),
    })
}

/// Maps a decoding error to the reaction to the peer. An oversized frame is answered with Serf's error message. After
/// any other error, the stream is closed.
fn refusal(error: DecodeError) -> Unreadable {
    match error.fault {
        Fault::Value(msgpack::Fault::TooMany { len, .. }) => {
            Unreadable::Refused(format!("Remote node state is larger than limit ({len})"))
        }
        _ => Unreadable::Dropped(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::wire::{Ack, PushPull, StreamMessage, finish_stream};

    /// The first bytes from an HTTP proxy, an SSH server, a TLS server and an HTTP/2 server.
    const FOREIGN: [&[u8]; 4] = [
        b"HTTP/1.1 400 Bad Request\r\n",
        b"SSH-2.0-OpenSSH\r\n",
        b"\x15\x03\x03\x00\x02\x02\x32",
        b"\x00\x00\x00\x04\x00\x00\x00\x00\x00",
    ];

    /// The error with which a node that encrypts refuses these bytes.
    fn refuse(label: Option<&[u8]>, bytes: &[u8]) -> Unreadable {
        let mut assembly = Assembly::new(label, true);
        assembly.bytes = bytes.to_vec();
        assembly.advance().unwrap_err()
    }

    fn is_peer_plain(error: &Unreadable) -> bool {
        matches!(error, Unreadable::Encryption(Mismatch::PeerIsPlain))
    }

    #[test]
    fn a_reply_from_another_program_is_no_encryption_mismatch() {
        for reply in FOREIGN {
            let error = refuse(None, reply);
            assert_matches!(error, Unreadable::Dropped(_), "{reply:?}: {error}");
        }
    }

    #[test]
    fn each_unencrypted_reply_of_an_agent_is_an_encryption_mismatch() {
        for message in [
            StreamMessage::Err("no key"),
            StreamMessage::Ack(Ack::default()),
            StreamMessage::PushPull(PushPull::default()),
            StreamMessage::User(b"x"),
        ] {
            for compress in [false, true] {
                let mut plain = Vec::new();
                message.encode(&mut plain);
                let error = refuse(None, &finish_stream(plain, compress));
                assert!(is_peer_plain(&error), "{message:?} {compress}: {error}");
            }
        }
    }

    #[test]
    fn any_unencrypted_request_is_an_encryption_mismatch() {
        for request in FOREIGN {
            assert!(is_peer_plain(&refuse(Some(b""), request)), "{request:?}");
            let labelled = [b"\xf4\x04blue", request].concat();
            assert!(is_peer_plain(&refuse(Some(b"blue"), &labelled)), "{request:?}");
        }
    }
}
