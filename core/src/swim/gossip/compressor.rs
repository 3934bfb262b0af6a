//! Estimates how many more messages fit into a gossip packet because of compression
//! (docs/internals/protocol.md#a19-gossip).
//!
//! memberlist fills packets by their size before compression, and so sends a quarter of what a datagram could
//! carry. How well a packet compresses is known only once it is full. So the ratio is estimated from the last
//! packets, and a packet that turns out too long is split.

use super::packet::PacketBuilder;
use crate::wire::{DATAGRAM_PLAIN_MAX, deflate};

/// The fixed-point scale of the compression ratio: this value stands for a ratio of 1.
const RATIO_SCALE: usize = 64;

/// A packet holds at most this multiple of what fits without compression. More would gain little.
const MAX_RATIO: usize = 4;

/// When a packet compresses better than estimated, the estimate rises by the difference divided by this.
const RATIO_RISE_DIVISOR: usize = 2;

/// The percentage of the estimated capacity that is filled, as a safety margin.
const FILL_PERCENT: usize = 90;

/// While compression gains nothing, one in this many packets is still compressed, to see whether that has
/// changed.
const PACKETS_PER_SAMPLE: u32 = 16;

/// Compresses gossip packets, and estimates how many bytes of messages fit into the next one.
#[derive(Debug)]
pub(super) struct Compressor {
    compress: bool,
    /// The estimate: the number of plain bytes that compress to [`RATIO_SCALE`] bytes.
    ratio: usize,
    /// The number of packets since the last one that was compressed.
    since_sample: u32,
}

impl Compressor {
    /// Starts with an estimate of no gain.
    pub fn new(compress: bool) -> Compressor {
        Compressor {
            compress,
            ratio: RATIO_SCALE,
            since_sample: PACKETS_PER_SAMPLE,
        }
    }

    /// Creates an empty packet of at most `size` bytes on the wire, with the capacity that compression will
    /// probably allow.
    pub fn packet(&self, size: usize, overhead: usize) -> PacketBuilder {
        let packet = PacketBuilder::new(size, overhead);
        let room = packet.limit() * self.ratio * FILL_PERCENT / (100 * RATIO_SCALE);
        packet.with_room(room.min(DATAGRAM_PLAIN_MAX - size))
    }

    /// Finishes a packet. The result is one datagram, or several if one would be too long. A compressed
    /// datagram begins with the type byte of the compress message.
    pub fn finish(&mut self, packet: PacketBuilder) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::with_capacity(1);
        self.finish_into(packet, &mut datagrams);
        datagrams
    }

    /// Adds the datagrams of a packet to `datagrams`. A packet that is too long is split, and each half is
    /// handled in the same way.
    fn finish_into(&mut self, mut packet: PacketBuilder, datagrams: &mut Vec<Vec<u8>>) {
        let fits = packet.worth() <= 1;
        if fits && !self.should_try_compression(&packet) {
            datagrams.push(packet.finish());
            return;
        }

        let limit = packet.limit();
        let plain = packet.plain();
        let deflated = deflate(plain);
        let before = plain.len();
        let after = deflated.len();
        self.update_ratio(before, after);

        if after <= limit && after < before {
            datagrams.push(deflated);
        } else if fits {
            datagrams.push(packet.finish());
        } else {
            let (first, second) = packet.split();
            self.finish_into(first, datagrams);
            self.finish_into(second, datagrams);
        }
    }

    /// Returns true if this packet should be compressed. One that is less than half full needs no extra
    /// space, and says little about the ratio of full ones.
    fn should_try_compression(&mut self, packet: &PacketBuilder) -> bool {
        if !self.compress || 2 * packet.used() < packet.limit() {
            return false;
        }
        self.since_sample += 1;
        self.ratio > RATIO_SCALE || self.since_sample >= PACKETS_PER_SAMPLE
    }

    /// Updates the estimated ratio. It falls at once and rises slowly, because splitting a packet costs more
    /// than sending one that is not full.
    fn update_ratio(&mut self, plain: usize, compressed: usize) {
        self.since_sample = 0;
        let measured = (plain * RATIO_SCALE / compressed.max(1)).clamp(RATIO_SCALE, MAX_RATIO * RATIO_SCALE);
        self.ratio = match measured.checked_sub(self.ratio) {
            Some(better) => self.ratio + better.div_ceil(RATIO_RISE_DIVISOR),
            None => measured,
        };
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::wire::{Datagram, Message, Scratch, decode_datagram, finish_datagram};

    const SIZE: usize = 1400;
    const OVERHEAD: usize = 29;

    /// Fills a packet with messages from `next`, and finishes it. Returns the datagrams, and the messages in
    /// them.
    fn round(compressor: &mut Compressor, mut next: impl FnMut() -> Vec<u8>) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
        let mut packet = compressor.packet(SIZE, OVERHEAD);
        let mut pushed = Vec::new();
        loop {
            let message = [vec![8], next()].concat();
            if !packet.push(&message) {
                break;
            }
            pushed.push(message);
        }

        let datagrams = compressor.finish(packet);

        let mut decoded = Vec::new();
        for datagram in &datagrams {
            let wire = finish_datagram(datagram, false, true);
            assert!(wire.len() + OVERHEAD <= SIZE, "{} bytes", wire.len());
            let mut scratch = Scratch::default();
            let Datagram {
                messages, refused, ..
            } = decode_datagram(&wire, &mut scratch).unwrap();
            assert_eq!(refused, 0);
            decoded.extend(messages.iter().map(|message| match message {
                Message::User(body) => [&[8], *body].concat(),
                other => panic!("{other:?}"),
            }));
        }
        assert_eq!(decoded, pushed, "every message once, in order");
        (datagrams, pushed)
    }

    fn update(number: u32) -> Vec<u8> {
        [
            b"a node with a name, tags and versions, number ".to_vec(),
            number.to_string().into(),
            vec![0; 60],
        ]
        .concat()
    }

    fn noise(rng: &mut Xoshiro256PlusPlus) -> Vec<u8> {
        let mut bytes = vec![0; 110];
        rng.fill_bytes(&mut bytes);
        bytes
    }

    #[test]
    fn compression_fits_several_times_as_many_compressible_messages_into_a_packet() {
        let mut compressor = Compressor::new(true);
        let mut number = 0;
        let mut next = || {
            number += 1;
            update(number)
        };
        let first = round(&mut compressor, &mut next).1.len();
        let last = (0..10).map(|_| round(&mut compressor, &mut next)).last().unwrap();
        assert_eq!(last.0.len(), 1);
        assert!(last.1.len() > 3 * first, "{} after {first}", last.1.len());
        assert!(last.1.len() <= MAX_RATIO * first + 1);
    }

    /// The packet itself is split.
    #[test]
    fn an_overfull_packet_lowers_the_estimated_compression_ratio_at_once() {
        let mut compressor = Compressor::new(true);
        for number in 0..100 {
            round(&mut compressor, || update(number));
        }
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(1);
        let (datagrams, pushed) = round(&mut compressor, || noise(rng));
        assert!(
            datagrams.len() > 1 && pushed.len() > 20,
            "{} in {}",
            pushed.len(),
            datagrams.len()
        );
        assert_eq!(round(&mut compressor, || noise(rng)).0.len(), 1);
    }

    #[test]
    fn a_packet_that_compresses_worse_than_estimated_is_split_into_compressed_parts() {
        let mut compressor = Compressor::new(true);
        for number in 0..100 {
            round(&mut compressor, || update(number));
        }
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(3);
        let half = || [noise(rng).split_off(50), vec![0; 50]].concat();
        let (datagrams, _) = round(&mut compressor, half);
        assert!(datagrams.len() > 1);
        assert!(
            datagrams.iter().all(|datagram| datagram[0] == 9),
            "all are compressed"
        );
    }

    #[test]
    fn incompressible_traffic_is_sampled_so_that_compression_resumes() {
        let mut compressor = Compressor::new(true);
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(2);
        let mut tried = 0;
        for _ in 0..64 {
            round(&mut compressor, || noise(rng));
            tried += u32::from(compressor.since_sample == 0);
        }
        assert_eq!(tried, 64 / PACKETS_PER_SAMPLE);
        for number in 0..2 * PACKETS_PER_SAMPLE {
            round(&mut compressor, || update(number));
        }
        assert!(compressor.ratio > 2 * RATIO_SCALE);
    }

    #[test]
    fn with_compression_off_each_packet_is_one_plain_compound() {
        let mut compressor = Compressor::new(false);
        for number in 0..100 {
            let (datagrams, _) = round(&mut compressor, || update(number));
            assert_eq!((datagrams.len(), datagrams[0][0]), (1, 7));
        }
    }

    #[test]
    fn a_packet_never_exceeds_the_decompressed_size_that_peers_accept() {
        let mut compressor = Compressor::new(true);
        compressor.ratio = MAX_RATIO * RATIO_SCALE;
        let mut packet = compressor.packet(65_507, OVERHEAD);
        while packet.push(&[8; 1000]) {}
        assert!(packet.finish().len() <= DATAGRAM_PLAIN_MAX);
    }
}
