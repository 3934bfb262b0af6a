//! The framing of a tunnel (docs/internals/protocol.md#a25-gateways). The guest sends one byte as a preamble. Then each
//! datagram, in either direction, follows its length in two bytes.

use std::net::SocketAddr;

use crate::wire::guest::put_source;

const LENGTH: usize = size_of::<u16>();

/// Frames a datagram. `beyond` is its destination if the gateway has to forward it. Returns `None` if the datagram is
/// too long for a frame.
pub(super) fn encode(beyond: Option<SocketAddr>, packet: &[u8]) -> Option<Vec<u8>> {
    let mut frame = vec![0; LENGTH];
    if let Some(to) = beyond {
        put_source(to, &mut frame);
    }
    let len = u16::try_from(frame.len() - LENGTH + packet.len()).ok()?;
    frame[..LENGTH].copy_from_slice(&len.to_be_bytes());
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
        self.fill(input, LENGTH);
        let end = LENGTH + usize::from(u16::from_be_bytes(*self.partial.first_chunk()?));
        self.fill(input, end);
        if self.partial.len() < end {
            return None;
        }
        self.partial.drain(..LENGTH);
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
    fn frames_have_the_released_bytes() {
        assert_eq!(encode(None, b"abc").unwrap(), b"\0\x03abc");
        let beyond = Some(([10, 0, 0, 1], 258).into());
        assert_eq!(
            encode(beyond, b"abc").unwrap(),
            b"\0\x0a\xf5\x0a\0\0\x01\x01\x02abc"
        );
        assert!(encode(None, &[0; 65_535]).is_some());
        assert_eq!(encode(beyond, &[0; 65_529]), None);
    }

    #[test]
    fn datagrams_are_the_same_however_the_bytes_are_split() {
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
