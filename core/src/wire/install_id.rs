//! The install ID, which follows the tags in a member's metadata (docs/internals/protocol.md#b2-tags).

use super::tags::{META_MAX, TAGS, bytes_after_tags};

/// A random number that identifies a member's snapshot. It stays the same over restarts, and changes when the host gets
/// a new disk. So it tells a member from a reinstalled host with the same name. Fyrd 0.2.0 needs it to catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallId(pub u64);

impl InstallId {
    /// Reads the ID from a member's metadata, if that has one.
    pub fn of(meta: &[u8]) -> Option<InstallId> {
        let bytes = bytes_after_tags(meta)?.strip_prefix(&[UINT_64])?.first_chunk()?;
        Some(InstallId(u64::from_be_bytes(*bytes)))
    }

    /// Appends the ID to encoded tags. Does nothing if it does not fit, or the metadata is a bare role.
    pub(crate) fn append_to(self, meta: &mut Vec<u8>) {
        // One byte stays free for the padding in the announcement of a new address.
        if meta.first() == Some(&TAGS) && meta.len() + ENCODED_LEN < META_MAX {
            meta.push(UINT_64);
            meta.extend(self.0.to_be_bytes());
        }
    }
}

/// The first byte of a 64-bit number in msgpack.
const UINT_64: u8 = 0xcf;

const ENCODED_LEN: usize = 9;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{decode_tags, encode_tags};

    const ID: InstallId = InstallId(0x0102_0304_0506_0708);

    #[test]
    fn the_id_follows_the_tags_and_leaves_them_unchanged() {
        let mut meta = b"\xff\x81\xa1a\xa1b".to_vec();
        ID.append_to(&mut meta);

        assert_eq!(meta, b"\xff\x81\xa1a\xa1b\xcf\x01\x02\x03\x04\x05\x06\x07\x08");
        assert_eq!(decode_tags(&meta), [("a".into(), "b".into())]);
        assert_eq!(InstallId::of(&meta), Some(ID));
        assert_eq!(InstallId::of(&[&meta, &b" "[..]].concat()), Some(ID));
        for len in 0..meta.len() {
            assert_eq!(InstallId::of(&meta[..len]), None, "{len}");
        }
    }

    #[test]
    fn neither_a_tag_value_nor_a_bare_role_is_taken_for_an_id() {
        assert_eq!(InstallId::of(b"\xff\x81\xa1a\xa9\xcf12345678"), None);
        assert_eq!(InstallId::of(b"\x80\xcf12345678"), None);

        let mut role = b"web".to_vec();
        ID.append_to(&mut role);
        assert_eq!(role, b"web");
    }

    #[test]
    fn the_id_is_omitted_if_the_tags_leave_no_room() {
        for (len, expected) in [(502, Some(ID)), (503, None), (META_MAX, None)] {
            let mut meta = Vec::new();
            encode_tags([("k", "v".repeat(len - 7))], &mut meta);
            assert_eq!(meta.len(), len);

            ID.append_to(&mut meta);
            assert_eq!(InstallId::of(&meta), expected, "{len}");
            assert!(meta.len() <= META_MAX);
        }
    }
}
