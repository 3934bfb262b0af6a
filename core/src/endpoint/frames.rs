//! The framing of a TCP tunnel (docs/internals/protocol.md#a25-gateways). The connecting side sends one byte
//! as a preamble. After that, each datagram in either direction has a two-byte length prefix.
//!
//! See [`crate::endpoint`] for the term *tunnel*.

use std::net::SocketAddr;

use crate::wire::guest::put_source;

const LENGTH_PREFIX_BYTES: usize = size_of::<u16>();

/// Frames a datagram. `forward_to` is its destination if the gateway has to forward it. Returns `None` if the
/// datagram is too long for a frame.
pub(super) fn encode(forward_to: Option<SocketAddr>, packet: &[u8]) -> Option<Vec<u8>> {
    let mut frame = vec![0; LENGTH_PREFIX_BYTES];
    if let Some(to) = forward_to {
        put_source(to, &mut frame);
    }
    let len = u16::try_from(frame.len() - LENGTH_PREFIX_BYTES + packet.len()).ok()?;
    frame[..LENGTH_PREFIX_BYTES].copy_from_slice(&len.to_be_bytes());
    frame.extend_from_slice(packet);
    Some(frame)
}

/// Splits the bytes of a tunnel into datagrams. Its memory grows with the bytes that arrive, not with the length that a
/// frame announces.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    partial: Vec<u8>,
}

impl Decoder {
    /// Consumes `input` up to the end of the next frame. Returns its datagram once it is complete.
    pub fn read(&mut self, input: &mut &[u8]) -> Option<Vec<u8>> {
        self.fill(input, LENGTH_PREFIX_BYTES);
        let end = LENGTH_PREFIX_BYTES + usize::from(u16::from_be_bytes(*self.partial.first_chunk()?));
        self.fill(input, end);
        if self.partial.len() < end {
            return None;
        }
        self.partial.drain(..LENGTH_PREFIX_BYTES);
        Some(std::mem::take(&mut self.partial))
    }

    fn fill(&mut self, input: &mut &[u8], len: usize) {
        let missing = len.saturating_sub(self.partial.len());
        let (taken, rest) = input.split_at(missing.min(input.len()));
        self.partial.extend_from_slice(taken);
        *input = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_frame_encoding_is_stable() {
        assert_eq!(encode(None, b"abc").unwrap(), b"\0\x03abc");
        let forward_to = Some(([10, 0, 0, 1], 258).into());
        assert_eq!(
            encode(forward_to, b"abc").unwrap(),
            b"\0\x0a\xf5\x0a\0\0\x01\x01\x02abc"
        );
        assert!(encode(None, &[0; 65_535]).is_some());
        assert_eq!(encode(forward_to, &[0; 65_529]), None);
    }

    #[test]
    fn frames_decode_the_same_for_any_chunk_size() {
        let packets = [vec![1; 300], vec![], vec![2], vec![3; 256]];
        let bytes: Vec<u8> = packets
            .iter()
            .flat_map(|packet| encode(None, packet).unwrap())
            .collect();
        for size in [1, 2, 3, 301, 302, 303, bytes.len()] {
            let (mut decoder, mut found) = (Decoder::default(), Vec::new());
            for mut chunk in bytes.chunks(size) {
                found.extend(std::iter::from_fn(|| decoder.read(&mut chunk)));
            }
            assert_eq!(found, packets, "in chunks of {size}");
        }
    }
}
