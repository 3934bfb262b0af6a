//! Stable hashes, for data that nodes compare with each other.

/// Hashes `parts`. The result is the same in every process and version, because nodes send it to each other.
pub fn stable_hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for part in parts {
        // The length is hashed too, so that "ab", "c" and "a", "bc" have different hashes.
        let length = (part.len() as u64).to_be_bytes();
        for byte in length.iter().chain(part) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
    // FNV mixes the high bits badly, which matters because these hashes are added up.
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

/// A hash that is as stable as [`stable_hash`], and several times faster because it takes eight bytes at a time.
#[derive(Clone, Copy, Debug)]
pub struct WordHash(u64);

impl WordHash {
    pub fn new(kind: u64) -> WordHash {
        WordHash(0xcbf2_9ce4_8422_2325).word(kind)
    }

    pub fn word(self, word: u64) -> WordHash {
        let product = u128::from(self.0 ^ word) * 0x9e37_79b9_7f4a_7c15;
        WordHash(product as u64 ^ (product >> 64) as u64)
    }

    /// Adds the length, the whole words, and a last word that is padded with zeros. Words are little-endian.
    pub fn bytes(self, bytes: &[u8]) -> WordHash {
        let (words, rest) = bytes.as_chunks();
        let words = words.iter().map(|word| u64::from_le_bytes(*word));
        let last = rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
        words
            .fold(self.word(bytes.len() as u64), WordHash::word)
            .word(last)
    }

    pub fn finish(self) -> u64 {
        self.word(0).0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_values_never_change() {
        assert_eq!(
            stable_hash([&b"n1"[..], &1_u32.to_be_bytes()]),
            0x781b_078c_e794_516b
        );
        assert_ne!(stable_hash([&b"ab"[..], b"c"]), stable_hash([&b"a"[..], b"bc"]));
    }
}
