//! Reads LZW data as Go does (docs/internals/protocol.md#a7-compression).
//!
//! Each string of the table also occurs in the output, where it was first written. So the table holds offsets into the
//! output instead of a tree of bytes. It has at most one entry for each code of the data.

use super::error::Fault;
use super::lzw_codes::{BitReader, CLEAR, END, FIRST_STRING_CODE, WIDTH_MAX, WIDTH_MIN};

/// The offset and length of a string in the output.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    start: usize,
    len: usize,
}

/// Decompresses at most `max` bytes. The result replaces the content of `out`. Bytes after the end code are
/// ignored. `spans` is memory for the table, which can be used again.
pub(super) fn lzw_decode(
    data: &[u8],
    max: usize,
    out: &mut Vec<u8>,
    spans: &mut Vec<Span>,
) -> Result<(), Fault> {
    out.clear();
    spans.clear();
    let mut codes = BitReader::new(data);
    let mut width = WIDTH_MIN;

    // A code has at least nine bits, and the table gets at most one string for each code.
    let most = (8 * data.len() / WIDTH_MIN as usize).min(1 << WIDTH_MAX);
    spans.reserve(most);

    // `last` is the previous string, if the next string completes a new entry; `newest` is the code of that
    // entry.
    let (mut last, mut newest): (Option<Span>, u32) = (None, FIRST_STRING_CODE - 1);
    loop {
        let code = codes.take(width).ok_or(Fault::Lzw)?;
        let start = out.len();
        if code == CLEAR {
            spans.clear();
            last = None;
            newest = FIRST_STRING_CODE - 1;
            width = WIDTH_MIN;
            continue;
        } else if code == END {
            return Ok(());
        } else if let Ok(byte) = u8::try_from(code) {
            if start == max {
                return Err(Fault::Inflates(max));
            }
            out.push(byte);
        } else {
            // The newest entry may be used before its last byte is known. That byte is then the first byte of
            // the same entry.
            let repeat = if code == newest {
                last.map(Span::with_next_byte)
            } else {
                None
            };
            let known = || spans.get((code - FIRST_STRING_CODE) as usize).copied();
            let Span { start: from, len } = repeat.or_else(known).ok_or(Fault::Lzw)?;
            if len > max - start {
                return Err(Fault::Inflates(max));
            }
            out.extend_from_within(from..start.min(from + len));
            if repeat.is_some() {
                out.extend_from_within(from..=from);
            }
        }

        spans.extend(last.map(Span::with_next_byte));
        let len = out.len() - start;
        last = Some(Span { start, len });
        newest += 1;
        if newest == 1 << width {
            if width < WIDTH_MAX {
                width += 1;
            } else {
                // The table is full. It stays unchanged until a code empties it.
                last = None;
                newest -= 1;
            }
        }
    }
}

impl Span {
    /// The string together with the byte that follows it.
    fn with_next_byte(self) -> Span {
        Span {
            len: self.len + 1,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weezl::{BitOrder, LzwStatus, decode::Decoder, encode::Encoder};

    use super::super::lzw_codes::BitWriter;
    use super::*;

    /// Decodes with the `weezl` crate as a reference. It succeeds only if it reaches the end code.
    fn decode_with_weezl(data: &[u8]) -> Option<Vec<u8>> {
        let mut out = vec![0; 1 << 20];
        let result = Decoder::new(BitOrder::Lsb, 8).decode_bytes(data, &mut out);
        out.truncate(result.consumed_out);
        matches!(result.status, Ok(LzwStatus::Done)).then_some(out)
    }

    fn decode_with_fyrd(data: &[u8]) -> Option<Vec<u8>> {
        let mut out = b"what was there before".to_vec();
        let mut spans = vec![Span { start: 7, len: 9 }];
        lzw_decode(data, 1 << 20, &mut out, &mut spans).ok().map(|()| out)
    }

    /// Packs codes of nine bits each.
    fn written(codes: &[u32]) -> Vec<u8> {
        let mut data = Vec::new();
        let mut bits = BitWriter::new(&mut data);
        codes.iter().for_each(|&code| bits.put(code, 9));
        bits.finish();
        data
    }

    #[test]
    fn codes_are_read_as_go_reads_them() {
        let (a, b) = (u32::from(b'a'), u32::from(b'b'));

        for (codes, plain) in [
            // The initial clear code is optional.
            (&[a, b, 258, END][..], Some("abab")),
            (&[CLEAR, a, 258, 259, END], Some("aaaaaa")),
            (
                &[CLEAR, CLEAR, a, b, 258, 259, CLEAR, b, 258, END],
                Some("ababbabbb"),
            ),
            (&[CLEAR, END], Some("")),
            // The code is not defined yet, or was cleared.
            (&[258, END], None),
            (&[CLEAR, a, 259, END], None),
            (&[CLEAR, a, b, 258, CLEAR, 258, END], None),
            // The end code is missing.
            (&[CLEAR, a, b], None),
            (&[], None),
        ] {
            let found =
                decode_with_fyrd(&written(codes)).map(|out| String::from_utf8_lossy(&out).into_owned());
            assert_eq!(found.as_deref(), plain, "{codes:?}");
        }
    }

    #[test]
    fn a_full_table_stays_in_use_until_it_is_cleared() {
        // The library clears one code later than Go does, after the table was full.
        let noise: Vec<u8> = (0..60_000_u32)
            .map(|i| (i.wrapping_mul(2_654_435_761) >> 27) as u8)
            .collect();
        for len in (3700..4300).step_by(7).chain([noise.len()]) {
            let data = Encoder::new(BitOrder::Lsb, 8).encode(&noise[..len]).unwrap();
            assert!(
                decode_with_fyrd(&data).is_some_and(|out| out == noise[..len]),
                "{len} bytes"
            );
        }

        // Without a clear code, strings and literals are still decoded after all 12-bit codes are used up.
        let mut data = Vec::new();
        let mut bits = BitWriter::new(&mut data);
        let mut expected = Vec::new();
        // The decoder's code width grows with the number of its table entries.
        let width = |written: u32| (FIRST_STRING_CODE - 1 + written).min(4095).ilog2() + 1;
        for written in 0..5000 {
            let byte = (written % 251) as u8;
            expected.push(byte);
            bits.put(u32::from(byte), width(written));
        }
        expected.extend([0, 1]);
        bits.put(258, 12);
        bits.put(END, 12);
        bits.finish();

        assert_eq!(decode_with_fyrd(&data), Some(expected));
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip(
            words in proptest::collection::vec(proptest::collection::vec(0..6_u8, 1..40), 1..20),
            picks in proptest::collection::vec(0..20_usize, 0..600),
        ) {
            let plain: Vec<u8> = picks.iter().flat_map(|pick| words[pick % words.len()].clone()).collect();
            let data = Encoder::new(BitOrder::Lsb, 8).encode(&plain).expect("bytes of 8 bits");
            prop_assert!(decode_with_fyrd(&data).is_some_and(|out| out == plain));
        }

        #[test]
        fn decoding_matches_weezl(
            codes in proptest::collection::vec(prop_oneof![0..259_u32, 256..300_u32, 0..512_u32], 0..200),
        ) {
            let data = written(&codes);
            if let Some(decode_with_weezl) = decode_with_weezl(&data) {
                prop_assert_eq!(decode_with_fyrd(&data), Some(decode_with_weezl));
            }
        }

        #[test]
        fn the_output_never_exceeds_its_limit(data: Vec<u8>, max in 0..200_usize) {
            let mut out = Vec::new();
            match lzw_decode(&data, max, &mut out, &mut Vec::new()) {
                Ok(()) => prop_assert!(out.len() <= max),
                Err(Fault::Inflates(bound)) => prop_assert!(bound == max && out.len() <= max),
                Err(fault) => prop_assert_eq!(fault, Fault::Lzw),
            }
        }
    }
}
