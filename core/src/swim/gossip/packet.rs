//! Builds one datagram from several messages within a fixed number of bytes.

/// The size of a compound message's header: its type byte and the number of messages.
const COMPOUND_HEADER_BYTES: usize = 2;
/// The number of bytes that a compound adds for each message: its length.
const COMPOUND_ENTRY_BYTES: usize = 2;
/// The number of bytes that a checksum adds to some packets (docs/internals/protocol.md#a6-crc).
const CRC_FRAME_BYTES: usize = 5;
/// The highest number of messages in a compound, which stores the number in one byte.
const MAX_COMPOUND_MESSAGES: usize = 255;
/// The number of message lengths for which memory is allocated at first.
const INITIAL_MESSAGE_CAPACITY: usize = 32;
/// The length of the longest header of a compound message. This much space is reserved in front of the
/// messages.
const MAX_HEADER_BYTES: usize = COMPOUND_HEADER_BYTES + COMPOUND_ENTRY_BYTES * MAX_COMPOUND_MESSAGES;
/// The type byte of a compound.
const COMPOUND_TYPE: u8 = 7;

/// A datagram under construction.
///
/// The builder leaves room for label, encryption, checksum and the header of the compound. So no packet of
/// this node is longer than the configured size.
#[derive(Debug)]
pub struct PacketBuilder {
    /// Reserved space for the header, then the messages. So the messages need not move when the header is
    /// written.
    bytes: Vec<u8>,
    lengths: Vec<u16>,
    /// The number of bytes for messages in a packet without compression.
    budget: usize,
    /// The number of bytes for messages in this packet. It exceeds `budget` if the packet will be compressed.
    room: usize,
}

impl PacketBuilder {
    /// Starts a packet of at most `size` bytes on the wire. Label and encryption take `overhead` of them.
    pub fn new(size: usize, overhead: usize) -> Self {
        let budget = size.saturating_sub(overhead + CRC_FRAME_BYTES + COMPOUND_HEADER_BYTES);
        let mut bytes = Vec::with_capacity(MAX_HEADER_BYTES + budget);
        bytes.resize(MAX_HEADER_BYTES, 0);
        PacketBuilder {
            bytes,
            lengths: Vec::with_capacity(INITIAL_MESSAGE_CAPACITY),
            budget,
            room: budget,
        }
    }

    /// Raises the capacity to `room` bytes of messages, because the packet will be compressed. Each single
    /// message must still fit into an uncompressed packet.
    pub(crate) fn with_room(self, room: usize) -> Self {
        PacketBuilder {
            room: room.max(self.budget),
            ..self
        }
    }

    /// The length of the longest message that still fits.
    pub fn remaining(&self) -> usize {
        if self.lengths.len() >= MAX_COMPOUND_MESSAGES {
            return 0;
        }
        self.room
            .saturating_sub(self.used() + COMPOUND_ENTRY_BYTES)
            .min(self.whole())
    }

    /// The number of further messages of this length that fit.
    pub fn fits(&self, length: usize) -> usize {
        if length > self.whole() {
            return 0;
        }
        let places = MAX_COMPOUND_MESSAGES.saturating_sub(self.lengths.len());
        let room = self.room.saturating_sub(self.used());
        places.min(room / (length + COMPOUND_ENTRY_BYTES))
    }

    /// The number of bytes that the messages and their lengths take so far.
    pub fn used(&self) -> usize {
        self.bytes.len() - MAX_HEADER_BYTES + COMPOUND_ENTRY_BYTES * self.lengths.len()
    }

    /// The number of packets that the messages would fill without compression, roughly.
    pub(crate) fn worth(&self) -> usize {
        self.used().div_ceil(self.budget.max(1))
    }

    /// The length of the longest message that fits into an empty packet.
    pub fn whole(&self) -> usize {
        self.budget.saturating_sub(COMPOUND_ENTRY_BYTES)
    }

    /// Adds a message without checking its size, such as the ping or ack for which the packet is built.
    pub(crate) fn push_base(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        write(&mut self.bytes);
        self.lengths
            .push(u16::try_from(self.bytes.len() - start).unwrap_or(u16::MAX));
    }

    /// Adds a message if it fits. Returns false if it does not fit.
    pub fn push(&mut self, message: &[u8]) -> bool {
        if message.len() > self.remaining() {
            return false;
        }
        self.push_base(|out| out.extend_from_slice(message));
        true
    }

    /// The messages so far.
    pub fn messages(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[MAX_HEADER_BYTES..];
        self.lengths.iter().map(move |&length| {
            let (message, behind) = rest.split_at(usize::from(length));
            rest = behind;
            message
        })
    }

    /// The lengths of the messages so far.
    pub fn lengths(&self) -> &[u16] {
        &self.lengths
    }

    /// Returns true if the packet has no message.
    pub fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// The largest allowed length of the finished packet, before encryption and after compression.
    pub fn limit(&self) -> usize {
        self.budget + COMPOUND_HEADER_BYTES
    }

    /// Splits the packet into two, each with half of the messages.
    pub fn split(mut self) -> (PacketBuilder, PacketBuilder) {
        let lengths = self.lengths.split_off(self.lengths.len() / 2);
        let first: usize = self.lengths.iter().map(|&length| usize::from(length)).sum();
        let mut bytes = vec![0; MAX_HEADER_BYTES];
        bytes.extend(self.bytes.drain(MAX_HEADER_BYTES + first..));
        let second = PacketBuilder {
            bytes,
            lengths,
            ..self
        };
        (self, second)
    }

    /// The finished packet: a single message as it is, or a compound of several messages.
    pub fn plain(&mut self) -> &[u8] {
        let start = self.write_header();
        &self.bytes[start..]
    }

    /// The finished packet as a vector.
    pub fn finish(mut self) -> Vec<u8> {
        let start = self.write_header();
        self.bytes.drain(..start);
        self.bytes
    }

    /// Writes the compound header right before the messages. Returns the offset at which the packet begins.
    fn write_header(&mut self) -> usize {
        if self.lengths.len() < 2 {
            return MAX_HEADER_BYTES;
        }
        let start = MAX_HEADER_BYTES - COMPOUND_HEADER_BYTES - COMPOUND_ENTRY_BYTES * self.lengths.len();
        let (head, lengths) = self.bytes[start..MAX_HEADER_BYTES].split_at_mut(COMPOUND_HEADER_BYTES);
        head.copy_from_slice(&[COMPOUND_TYPE, self.lengths.len() as u8]);
        for (place, length) in lengths.as_chunks_mut().0.iter_mut().zip(&self.lengths) {
            *place = length.to_be_bytes();
        }
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_packet_is_exactly_as_large_as_allowed() {
        for (overhead, first) in [(0, 10), (29, 100), (29 + 7, 1)] {
            let mut packet = PacketBuilder::new(1400, overhead);
            assert!(packet.push(&vec![1; first]));
            let rest = packet.remaining();
            assert!(!packet.push(&vec![2; rest + 1]));
            assert!(packet.push(&vec![2; rest]));
            assert!(!packet.push(&[3]));
            assert_eq!(packet.finish().len() + overhead + CRC_FRAME_BYTES, 1400);
        }
    }

    #[test]
    fn a_single_message_is_not_wrapped_in_a_compound() {
        let mut packet = PacketBuilder::new(1400, 0);
        assert!(packet.is_empty());
        packet.push(b"ab");
        assert_eq!(packet.finish(), b"ab");
        let mut packet = PacketBuilder::new(1400, 0);
        packet.push(b"ab");
        packet.push(b"c");
        assert_eq!(packet.finish(), [7, 2, 0, 2, 0, 1, b'a', b'b', b'c']);
    }

    #[test]
    fn a_compound_holds_at_most_255_messages() {
        let mut packet = PacketBuilder::new(65_000, 0);
        for _ in 0..300 {
            packet.push(b"x");
        }
        assert_eq!(packet.finish()[1], 255);
    }
}
