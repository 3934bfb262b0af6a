//! Datagrams: messages, and the layers around them in their fixed order (docs/internals/protocol.md#a10-nesting-order).

use super::error::{DecodeError, Fault};
use super::kind;
use super::lzw;
use super::lzw_decode::Span;
use super::message::Message;
use crate::msgpack;

/// The number of messages in one compound. The format has one byte for it.
pub const COMPOUND_BODIES_MAX: usize = 255;

/// The number of bytes in a datagram after decompression. A plain UDP datagram cannot be longer, so no honest
/// sender compresses more.
pub const DATAGRAM_PLAIN_MAX: usize = 64 * 1024;

/// The content of a datagram.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Datagram<'a> {
    /// The messages that could be read, in their order in the datagram.
    pub messages: Vec<Message<'a>>,
    /// The number of messages in a compound that were truncated or could not be read.
    pub refused: usize,
    /// The reason why the first of the refused messages could not be read.
    pub first_refusal: Option<DecodeError>,
}

/// Buffers for reading datagrams. Keep them for the next datagram, so that reading allocates no memory.
#[derive(Debug, Default)]
pub struct Scratch {
    inflated: Vec<u8>,
    spans: Vec<Span>,
    buffer: MessageBuffer,
}

/// An empty list of messages whose memory the next datagram can use.
#[derive(Debug, Default)]
pub struct MessageBuffer(Vec<Message<'static>>);

impl Scratch {
    /// The number of decompressed bytes that fit without an allocation.
    pub fn capacity(&self) -> usize {
        self.inflated.capacity()
    }

    /// Recycles the message list of a datagram that has been handled.
    pub fn keep(&mut self, buffer: MessageBuffer) {
        self.buffer = buffer;
    }
}

impl Datagram<'_> {
    /// Drops the messages, and returns their allocation. Pass it to [`Scratch::keep`].
    pub fn into_buffer(self) -> MessageBuffer {
        let mut messages = self.messages;
        messages.clear();
        // No message is kept. The empty list keeps the old list's memory, and borrows from no datagram.
        MessageBuffer(messages.into_iter().map_while(|_| None).collect())
    }

    fn refuse(&mut self, bodies: usize, error: DecodeError) {
        self.refused += bodies;
        self.first_refusal.get_or_insert(error);
    }
}

/// Reads a decrypted datagram without its label.
///
/// If the datagram was compressed, `scratch` receives the decompressed bytes. Use it again for the next
/// datagram, best after [`Scratch::keep`]. An error means that no message of the datagram is usable. If one
/// message in a compound cannot be read, it is only counted.
pub fn decode_datagram<'a>(plain: &'a [u8], scratch: &'a mut Scratch) -> Result<Datagram<'a>, DecodeError> {
    decode_news(plain, scratch, |_| false)
}

/// Like [`decode_datagram`], but leaves out the messages for which `is_known` returns true. `is_known` gets
/// the bytes of each message. Most messages repeat earlier messages, and need not be read again.
pub fn decode_news<'a>(
    plain: &'a [u8],
    scratch: &'a mut Scratch,
    mut is_known: impl FnMut(&[u8]) -> bool,
) -> Result<Datagram<'a>, DecodeError> {
    let plain = match plain.split_first() {
        Some((&kind::CRC, body)) => verify_checksum(body)?,
        _ => plain,
    };
    let plain = match plain.split_first() {
        Some((&kind::COMPRESS, body)) => {
            let out = &mut scratch.inflated;
            let spans = &mut scratch.spans;
            lzw::inflate(body, DATAGRAM_PLAIN_MAX, out, spans)?;
            scratch.inflated.as_slice()
        }
        _ => plain,
    };

    let mut messages = std::mem::take(&mut scratch.buffer.0);
    match plain.split_first() {
        Some((&kind::COMPOUND, body)) => decode_compound(body, messages, is_known),
        _ => {
            if !is_known(plain) {
                messages.push(Message::decode(plain)?);
            }
            Ok(Datagram {
                messages,
                ..Datagram::default()
            })
        }
    }
}

fn verify_checksum(body: &[u8]) -> Result<&[u8], DecodeError> {
    let fail = |fault| DecodeError::new("checksum", 0, fault);
    let (sum, message) = body
        .split_first_chunk()
        .ok_or_else(|| fail(Fault::Value(msgpack::Fault::Truncated)))?;
    let found = u32::from_be_bytes(*sum);
    let computed = crc32fast::hash(message);
    if found == computed {
        Ok(message)
    } else {
        Err(fail(Fault::Checksum { found, computed }))
    }
}

fn decode_compound<'a>(
    body: &'a [u8],
    mut messages: Vec<Message<'a>>,
    mut is_known: impl FnMut(&[u8]) -> bool,
) -> Result<Datagram<'a>, DecodeError> {
    let truncated = |offset| DecodeError::new("compound", offset, Fault::Value(msgpack::Fault::Truncated));
    let (&count, rest) = body.split_first().ok_or_else(|| truncated(0))?;
    let count = usize::from(count);
    let (lengths, mut bodies) = rest.split_at_checked(2 * count).ok_or_else(|| truncated(1))?;

    messages.reserve(count);
    let mut datagram = Datagram {
        messages,
        ..Datagram::default()
    };

    for (index, length) in lengths.as_chunks().0.iter().enumerate() {
        let Some((message, rest)) = bodies.split_at_checked(usize::from(u16::from_be_bytes(*length))) else {
            datagram.refuse(count - index, truncated(body.len()));
            break;
        };
        bodies = rest;
        if is_known(message) {
            continue;
        }
        match Message::decode(message) {
            Ok(message) => datagram.messages.push(message),
            Err(error) => datagram.refuse(1, error),
        }
    }
    Ok(datagram)
}

/// Appends a compound of encoded messages.
///
/// # Panics
///
/// When there are no messages or more than 255, or when a message is longer than 65,535 bytes. A sender that
/// fills one datagram never does this.
pub fn encode_compound(bodies: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    assert!(
        (1..=COMPOUND_BODIES_MAX).contains(&bodies.len()),
        "a compound holds 1 to 255 messages"
    );
    out.push(kind::COMPOUND);
    out.push(bodies.len() as u8);
    for body in bodies {
        let len = u16::try_from(body.as_ref().len()).expect("a message of a compound fits a datagram");
        out.extend_from_slice(&len.to_be_bytes());
    }
    for body in bodies {
        out.extend_from_slice(body.as_ref());
    }
}

/// Makes a compound of a ping, an ack or a compound, and a user message. Returns `None` for anything else.
pub(crate) fn with_message(plain: &[u8], message: &[u8]) -> Option<Vec<u8>> {
    let length = |bytes: &[u8]| u16::try_from(bytes.len()).ok().map(u16::to_be_bytes);
    let whole = length(plain)?;
    let (count, (lengths, bodies)) = match plain {
        _ if message.first() != Some(&kind::USER) => return None,
        [kind::PING | kind::ACK, ..] => (1, (&whole[..], plain)),
        [kind::COMPOUND, count, rest @ ..] => (*count, rest.split_at_checked(2 * usize::from(*count))?),
        _ => return None,
    };
    let head = [kind::COMPOUND, count.checked_add(1)?];
    Some([&head, lengths, &length(message)?, bodies, message].concat())
}

/// Appends a message or compound with its outer layers.
///
/// With `compress`, the message is compressed if that makes it smaller. A bare ping or ack is too short for that,
/// and is not tried. With `crc`, a checksum is added after that. The caller adds encryption and label.
pub fn write_datagram(plain: &[u8], compress: bool, crc: bool, out: &mut Vec<u8>) {
    let is_dense = matches!(plain.first(), Some(&(kind::COMPRESS | kind::PING | kind::ACK)));
    let smaller = (compress && !is_dense).then(|| lzw::deflate(plain));
    let smaller = smaller.filter(|smaller| smaller.len() < plain.len());
    let body = smaller.as_deref().unwrap_or(plain);
    // Encrypting in place must not make the buffer grow, which would leave the plaintext in memory.
    out.reserve(body.len() + 32);
    if crc {
        out.push(kind::CRC);
        out.extend(crc32fast::hash(body).to_be_bytes());
    }
    out.extend_from_slice(body);
}

/// Like [`write_datagram`], but returns a new buffer.
pub fn finish_datagram(plain: &[u8], compress: bool, crc: bool) -> Vec<u8> {
    let mut out = Vec::new();
    write_datagram(plain, compress, crc, &mut out);
    out
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::super::message::{Nack, Suspect};
    use super::*;
    use crate::msgpack::Fault::Truncated;

    const NACK: Message<'static> = Message::Nack(Nack { seq_no: 18 });
    const SUSPECT: Message<'static> = Message::Suspect(Suspect {
        refused: false,
        incarnation: 1,
        node: "gamma",
        from: "beta",
    });

    fn encoded(message: Message<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        message.encode(&mut out);
        out
    }

    fn compound(bodies: &[Vec<u8>]) -> Vec<u8> {
        let mut out = Vec::new();
        encode_compound(bodies, &mut out);
        out
    }

    #[test]
    fn only_a_user_message_is_added_to_a_datagram() {
        let (nack, user) = (encoded(NACK), encoded(Message::User(b"answer")));
        let datagram = compound(std::slice::from_ref(&nack));
        assert_eq!(with_message(&datagram, &datagram), None);
        assert_eq!(with_message(&user, &user), None);
        assert_eq!(with_message(&datagram, &user), Some(compound(&[nack, user])));
    }

    /// Decodes a datagram. Returns the numbers of decoded and of rejected messages, and the first error.
    fn outcome(datagram: &[u8]) -> Result<(usize, usize, Option<Fault>), Fault> {
        let mut scratch = Scratch::default();
        decode_datagram(datagram, &mut scratch)
            .map(|read| {
                (
                    read.messages.len(),
                    read.refused,
                    read.first_refusal.map(|error| error.fault),
                )
            })
            .map_err(|error| error.fault)
    }

    #[test]
    fn a_compressed_compound_with_a_checksum_round_trips() {
        let plain = compound(&[
            encoded(NACK),
            encoded(SUSPECT),
            encoded(SUSPECT),
            encoded(SUSPECT),
        ]);
        let datagram = finish_datagram(&plain, true, true);
        assert_eq!((datagram[0], datagram[5]), (kind::CRC, kind::COMPRESS));
        let mut scratch = Scratch::default();
        let read = decode_datagram(&datagram, &mut scratch).expect("well-formed");
        assert_eq!(read.messages, [NACK, SUSPECT, SUSPECT, SUSPECT]);
        assert_eq!((read.refused, read.first_refusal), (0, None));
    }

    #[test]
    fn compression_is_used_only_when_it_helps() {
        let nack = encoded(NACK);
        assert_eq!(finish_datagram(&nack, true, false), nack);
        let long = encoded(Message::User(&[7; 300]));
        assert!(finish_datagram(&long, true, false).len() < long.len());
        assert_eq!(finish_datagram(&long, false, false), long);
    }

    #[test]
    fn known_messages_are_skipped_without_decoding() {
        let (nack, bad) = (encoded(NACK), vec![kind::ALIVE, 0x93]);
        let datagram = compound(&[bad.clone(), nack.clone(), bad.clone()]);
        for (datagram, news) in [(&datagram, &[NACK][..]), (&bad, &[]), (&nack, &[NACK])] {
            let mut scratch = Scratch::default();
            let read = decode_news(datagram, &mut scratch, |message| message == bad).expect("well-formed");
            assert_eq!((read.messages.as_slice(), read.refused), (news, 0));
        }
    }

    #[test]
    fn an_invalid_message_does_not_discard_the_rest_of_a_compound() {
        let bad = vec![kind::ALIVE, 0x93];
        let datagram = compound(&[encoded(NACK), bad, vec![], vec![99], encoded(SUSPECT)]);
        assert_eq!(outcome(&datagram), Ok((2, 3, Some(Fault::Value(Truncated)))));
    }

    #[test]
    fn a_truncated_compound_keeps_its_complete_messages() {
        let whole = compound(&[encoded(NACK), encoded(SUSPECT), encoded(NACK)]);
        let cut = &whole[..whole.len() - 10];
        assert_eq!(outcome(cut), Ok((1, 2, Some(Fault::Value(Truncated)))));
        assert_eq!(
            outcome(&whole[..7]),
            Err(Fault::Value(Truncated)),
            "in the table of lengths"
        );
        assert_eq!(outcome(&whole[..1]), Err(Fault::Value(Truncated)));
        let mut longer = whole.clone();
        longer.extend_from_slice(b"junk");
        assert_eq!(outcome(&longer), Ok((3, 0, None)));
        assert_eq!(outcome(b"\x07\x00"), Ok((0, 0, None)));
    }

    #[test]
    fn layers_in_another_order_are_refused() {
        let nack = encoded(NACK);
        let crc = finish_datagram(&nack, false, true);
        let compress = lzw::deflate(&nack);

        assert_eq!(outcome(&crc), Ok((1, 0, None)));
        assert_eq!(outcome(&compress), Ok((1, 0, None)));
        assert_eq!(
            outcome(&finish_datagram(&crc, false, true)),
            Err(Fault::Type(kind::CRC))
        );
        assert_eq!(
            outcome(&lzw::deflate(&compress)),
            Err(Fault::Type(kind::COMPRESS))
        );
        assert_eq!(outcome(&lzw::deflate(&crc)), Err(Fault::Type(kind::CRC)));

        for inner in [crc, compress, compound(std::slice::from_ref(&nack))] {
            let kind = inner[0];
            let datagram = compound(&[inner, nack.clone()]);
            assert_eq!(outcome(&datagram), Ok((1, 1, Some(Fault::Type(kind)))));
        }
    }

    #[test]
    fn stream_only_and_unknown_types_are_refused() {
        for kind in [kind::PUSH_PULL, kind::ENCRYPT, kind::ERR, kind::LABEL, 14, 255] {
            assert_eq!(outcome(&[kind, 0x80]), Err(Fault::Type(kind)));
        }
        assert_eq!(outcome(b""), Err(Fault::Value(Truncated)));
    }

    #[test]
    fn a_damaged_checksum_drops_the_packet() {
        let mut datagram = finish_datagram(&encoded(NACK), false, true);
        *datagram.last_mut().expect("not empty") ^= 1;
        assert_matches!(outcome(&datagram), Err(Fault::Checksum { .. }));
        assert_eq!(outcome(&datagram[..4]), Err(Fault::Value(Truncated)));
    }

    #[test]
    fn a_datagram_inflates_to_64_kib_at_most() {
        let user = |len: usize| lzw::deflate(&encoded(Message::User(&vec![0; len])));
        assert_eq!(outcome(&user(DATAGRAM_PLAIN_MAX - 1)), Ok((1, 0, None)));
        assert_eq!(
            outcome(&user(DATAGRAM_PLAIN_MAX)),
            Err(Fault::Inflates(DATAGRAM_PLAIN_MAX))
        );
    }

    #[test]
    fn compressed_messages_are_not_compressed_again() {
        let mut packet = vec![kind::COMPRESS];
        packet.resize(400, 0);
        assert_eq!(finish_datagram(&packet, true, false), packet);
        packet[0] = kind::COMPOUND;
        assert!(finish_datagram(&packet, true, false).len() < 100);
    }
}
