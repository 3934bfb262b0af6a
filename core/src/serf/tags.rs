//! Encodes and decodes a node's tags in its memberlist metadata (docs/internals/protocol.md#b2-tags).

use crate::serf::types::Tags;
use crate::wire::{META_MAX, decode_tags, encode_tags};

pub use crate::wire::{GATEWAY, GUEST, INSIDE};

/// The first Serf protocol whose messages have all tags. Earlier protocols have only the role.
const MIN_PROTOCOL_WITH_TAGS: u8 = 3;

/// Encodes tags for this version of the Serf protocol.
///
/// # Errors
/// When the encoded tags exceed 512 bytes. The message is Serf's.
pub fn write(tags: &Tags, protocol: u8) -> Result<Vec<u8>, String> {
    let mut meta = Vec::with_capacity(64);
    if protocol < MIN_PROTOCOL_WITH_TAGS {
        meta.extend_from_slice(tags.get("role").map_or("", String::as_str).as_bytes());
    } else {
        encode_tags(
            tags.iter().map(|(key, value)| (key.as_str(), value.as_str())),
            &mut meta,
        );
    }
    if meta.len() > META_MAX {
        return Err(format!(
            "Encoded length of tags exceeds limit of {META_MAX} bytes"
        ));
    }
    Ok(meta)
}

/// Decodes tags from a node's metadata. Malformed metadata gives no tags.
pub fn read(meta: &[u8]) -> Tags {
    decode_tags(meta)
        .into_iter()
        .map(|(key, value)| (key.into_owned(), value.into_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn tags_round_trip_except_that_protocol_2_keeps_only_the_role() {
        let both = tags(&[("role", "web"), ("dc", "x1")]);
        assert_eq!(read(&write(&both, 5).expect("fits")), both);
        assert_eq!(write(&both, 2).expect("fits"), b"web");
        assert_eq!(read(b"web"), tags(&[("role", "web")]));
        assert_eq!(write(&Tags::new(), 5).expect("fits"), [0xff, 0x80]);
    }

    #[test]
    fn the_tag_size_limit_applies_to_the_encoded_length() {
        // The overhead: the magic byte 0xff, the map header, the key with its header, and the value's header.
        let fits = 512 - 1 - 1 - 2 - 3;
        assert!(write(&tags(&[("k", &"v".repeat(fits))]), 5).is_ok());
        let error = write(&tags(&[("k", &"v".repeat(fits + 1))]), 5).expect_err("too long");
        assert_eq!(error, "Encoded length of tags exceeds limit of 512 bytes");
    }

    #[test]
    fn protocol_3_is_the_first_with_all_tags() {
        let both = tags(&[("role", "web"), ("dc", "x1")]);
        assert_eq!(read(&write(&both, 3).expect("fits")), both);
    }
}
