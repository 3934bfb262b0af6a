//! Writes LZW data as Go does (docs/internals/protocol.md#a7-compression).
//!
//! Compression takes most of the time that sending a packet costs, so the encoder is our own. The library's
//! encoder, which is the reference in the tests below, keeps a tree of tables of 256 codes. This encoder has
//! a small hash table that stays in the nearest cache, and takes half of the time.

use super::lzw_codes::{BitWriter, CLEAR, END, FIRST_STRING_CODE, WIDTH_MIN};

/// The last code for a string. After this code the table is full, and is emptied.
const LAST_STRING_CODE: u32 = 4094;

/// The number of slots for a full table. Strings take less than half of the slots.
const SLOTS_MAX: usize = 8192;
/// The number of slots that are kept on the stack: for a datagram, and for a single message.
const SLOTS_OF_DATAGRAM: usize = 4096;
const SLOTS_OF_MESSAGE: usize = 256;
/// The multiplier that spreads bytes over the table: 2^32 divided by the golden ratio.
const HASH_MULTIPLIER: u32 = 0x9E37_79B9;
/// The probe step after a collision. It is odd, so that probing visits every slot.
const PROBE_STEP: usize = 0x6D5;

/// Appends the LZW form of `plain`.
pub(super) fn lzw_encode(plain: &[u8], out: &mut Vec<u8>) {
    // Each byte of the input adds at most one string.
    let slots = (2 * plain.len().min(SLOTS_MAX)).next_power_of_two();
    // The table is on the stack: clearing it costs less than allocating memory for each packet.
    if slots <= SLOTS_OF_MESSAGE {
        let slots = &mut [0; SLOTS_OF_MESSAGE];
        encode(plain, StringTable { slots }, out);
    } else if slots <= SLOTS_OF_DATAGRAM {
        let slots = &mut [0; SLOTS_OF_DATAGRAM];
        encode(plain, StringTable { slots }, out);
    } else {
        let slots = &mut vec![0; SLOTS_MAX];
        encode(plain, StringTable { slots }, out);
    }
}

fn encode(plain: &[u8], mut strings: StringTable<'_>, out: &mut Vec<u8>) {
    let mut codes = CodeWriter::new(out);
    codes.put(CLEAR);

    let mut bytes = plain.iter().map(|&byte| u32::from(byte));
    if let Some(mut prefix) = bytes.next() {
        for byte in bytes {
            match strings.find(prefix, byte) {
                Ok(longer) => prefix = longer,
                Err(slot) => {
                    codes.put(prefix);
                    if codes.next() {
                        strings.set(slot, prefix, byte, codes.newest);
                    } else {
                        strings.clear();
                    }
                    prefix = byte;
                }
            }
        }
        codes.put(prefix);
        codes.next();
    }

    codes.put(END);
    codes.bits.finish();
}

/// The table of strings that have codes. Each string consists of a shorter string, given by its code, and one
/// more byte.
///
/// An entry holds the code of the shorter string in 12 bits, the byte in 8, and its own code in 12. An empty
/// slot is 0, which no entry can be, because no string has the code 0.
struct StringTable<'a> {
    /// The slots. Their number is a power of two.
    slots: &'a mut [u32],
}

impl StringTable<'_> {
    /// Returns the code of a string, or the free slot where the string belongs.
    fn find(&self, prefix: u32, byte: u32) -> Result<u32, usize> {
        let string = prefix << 8 | byte;
        let mask = self.slots.len() - 1;
        // The byte selects a slot, and the prefix offsets it: strings with the same last byte have different prefixes,
        // and so different slots. The prefix depends on the previous lookup, so it is mixed in with the cheapest
        // operation.
        let mut slot = (byte.wrapping_mul(HASH_MULTIPLIER) >> 19 ^ prefix) as usize;
        loop {
            let entry = self.slots[slot & mask];
            if entry >> 12 == string && entry != 0 {
                return Ok(entry & 0xfff);
            }
            if entry == 0 {
                return Err(slot & mask);
            }
            slot = slot.wrapping_add(PROBE_STEP);
        }
    }

    fn set(&mut self, slot: usize, prefix: u32, byte: u32, code: u32) {
        self.slots[slot] = prefix << 20 | byte << 12 | code;
    }

    fn clear(&mut self) {
        self.slots.fill(0);
    }
}

/// Writes codes, and tracks the code width as the decoder does.
struct CodeWriter<'a> {
    bits: BitWriter<'a>,
    width: u32,
    newest: u32,
}

impl<'a> CodeWriter<'a> {
    fn new(out: &'a mut Vec<u8>) -> Self {
        CodeWriter {
            bits: BitWriter::new(out),
            width: WIDTH_MIN,
            newest: FIRST_STRING_CODE - 1,
        }
    }

    fn put(&mut self, code: u32) {
        self.bits.put(code, self.width);
    }

    /// Gives the next code to a new string. When no code is left, this writes the code that empties the table
    /// and returns false. The caller must then empty its table.
    fn next(&mut self) -> bool {
        self.newest += 1;
        if self.newest == 1 << self.width {
            self.width += 1;
        }
        if self.newest <= LAST_STRING_CODE {
            return true;
        }
        self.put(CLEAR);
        self.width = WIDTH_MIN;
        self.newest = FIRST_STRING_CODE - 1;
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weezl::{BitOrder, decode::Decoder, encode::Encoder};

    use super::super::lzw_codes::BitReader;
    use super::*;

    /// Below this many codes, the output of `weezl` is identical. Above, it clears one code later than Go does.
    const IDENTICAL_CODES_MAX: usize = 3800;

    fn check(plain: &[u8]) {
        let mut ours = Vec::new();
        lzw_encode(plain, &mut ours);
        if plain.len() < IDENTICAL_CODES_MAX {
            let theirs = Encoder::new(BitOrder::Lsb, 8)
                .encode(plain)
                .expect("bytes of 8 bits");
            assert!(ours == theirs, "{} bytes differ from the library's", plain.len());
        }
        let back = Decoder::new(BitOrder::Lsb, 8).decode(&ours).expect("LZW");
        assert!(back == plain, "{} bytes do not come back", plain.len());
    }

    fn noise(len: usize) -> Vec<u8> {
        let mut state = 7_u32;
        let mut next = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        };
        (0..len).map(|_| next()).collect()
    }

    #[test]
    fn the_codes_widen_and_are_cleared_where_the_reader_expects_it() {
        let noise = noise(40_000);
        // Every length around each change of width and each clearing, where the end code may fall.
        for len in (0..4).chain(250..260).chain(500..520).chain(1000..1030) {
            check(&noise[..len]);
            check(&vec![0; len]);
        }
        for len in (2000..2060).chain(3700..4120).chain(7600..7900) {
            check(&noise[..len]);
        }
        check(&noise);
        check(&vec![0; 4 << 20]);
        check(&noise.iter().map(|byte| byte % 3).collect::<Vec<u8>>());
    }

    #[test]
    fn the_table_is_cleared_before_code_4095_as_in_go() {
        let mut data = Vec::new();
        lzw_encode(&noise(40_000), &mut data);
        let mut codes = BitReader::new(&data);
        assert_eq!(codes.take(9), Some(CLEAR));
        for newest in FIRST_STRING_CODE..4096 {
            let width = (newest - 1).ilog2() + 1;
            assert_ne!(codes.take(width), Some(CLEAR), "before code {newest}");
        }
        assert_eq!(codes.take(12), Some(CLEAR));
    }

    proptest! {
        #[test]
        fn encoding_matches_weezl(
            words in proptest::collection::vec(proptest::collection::vec(0..6_u8, 1..40), 1..20),
            picks in proptest::collection::vec(0..20_usize, 0..600),
        ) {
            let plain: Vec<u8> = picks.iter().flat_map(|pick| words[pick % words.len()].clone()).collect();
            check(&plain);
        }
    }
}
