//! Tags in a member's metadata (docs/internals/protocol.md#b2-tags).

use std::borrow::Cow;

use crate::msgpack::{Fault, Reader, Writer};

/// The tag of a member that has another address for hosts of its own site. Its value is `ADDRESS:PORT/TAG`. Hosts with
/// the same value of TAG are in the same site. The node itself sets it.
pub const INSIDE: &str = "fyrd-inside";

/// The tag of a member that other members reach only through a gateway. Its value is `ADDRESS:PORT/NETWORK`.
/// The first part is the member's address in its own network. The second part has eight hexadecimal digits,
/// which are the same for all guests from one outer address. The node itself sets this tag.
pub const GUEST: &str = "fyrd-guest";

/// The tag of a member that keeps ports for guests. Its value is `1`. The node itself sets this tag, so that
/// a host that needs a gateway finds all gateways in the member list.
pub const GATEWAY: &str = "fyrd-gateway";

/// Longest encoded tags of a node in bytes. This is memberlist's own limit, which every sender checks.
pub const META_MAX: usize = 512;

/// The number of tags of one member. The shortest tag takes two bytes, so [`META_MAX`] bytes have no room for
/// more.
pub const TAGS_MAX: usize = 256;

/// Tags that were read from a member's metadata. Invalid UTF-8 in a value is replaced, not refused.
pub type WireTags<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// The first byte of metadata that holds a map of tags.
pub(super) const TAGS: u8 = 0xff;

/// Returns true if this metadata has the tag.
pub fn has_tag(meta: &[u8], tag: &str) -> bool {
    decode_tags(meta).iter().any(|(key, _)| key == tag)
}

/// Appends metadata that holds these tags, in the given order. The caller must keep the result within
/// [`META_MAX`] bytes. Do not call this for a member that speaks Serf protocol 2, because its metadata is the
/// bare value of its role.
pub fn encode_tags<I, K, V>(tags: I, out: &mut Vec<u8>)
where
    I: IntoIterator<Item = (K, V), IntoIter: ExactSizeIterator>,
    K: AsRef<str>,
    V: AsRef<str>,
{
    out.push(TAGS);
    let tags = tags.into_iter();
    let mut writer = Writer::new(out);
    writer.map(tags.len());
    for (key, value) in tags {
        writer.raw(key.as_ref()).raw(value.as_ref());
    }
}

/// Reads tags from metadata. This never fails. Metadata without the marker is the value of the tag `role`, as
/// old members send it. A broken map has no tags. If a tag occurs twice, the last value counts.
pub fn decode_tags(meta: &[u8]) -> WireTags<'_> {
    match meta.split_first() {
        Some((&TAGS, body)) => decode_map(body).unwrap_or_default(),
        _ => vec![(Cow::Borrowed("role"), String::from_utf8_lossy(meta))],
    }
}

/// The bytes that follow the map of tags in this metadata. `None` if it has no valid map.
pub(super) fn bytes_after_tags(meta: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::new(meta.strip_prefix(&[TAGS])?);
    reader.skip().ok()?;
    Some(reader.rest())
}

fn decode_map(body: &[u8]) -> Result<WireTags<'_>, Fault> {
    let mut tags = WireTags::new();
    Reader::new(body).map(TAGS_MAX, |reader| {
        let key = String::from_utf8_lossy(reader.bytes()?);
        let value = String::from_utf8_lossy(reader.bytes()?);
        match tags.iter_mut().find(|(known, _)| *known == key) {
            Some((_, old)) => *old = value,
            None => tags.push((key, value)),
        }
        Ok(())
    })?;
    Ok(tags)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(meta: &[u8]) -> Vec<(String, String)> {
        decode_tags(meta)
            .into_iter()
            .map(|(key, value)| (key.into_owned(), value.into_owned()))
            .collect()
    }

    fn pairs(tags: &[(&str, &str)]) -> Vec<(String, String)> {
        tags.iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect()
    }

    #[test]
    fn tags_are_written_as_serf_writes_them() {
        let mut out = Vec::new();
        encode_tags([("role", "web"), ("dc", "x1")], &mut out);
        assert_eq!(out, b"\xff\x82\xa4role\xa3web\xa2dc\xa2x1");
        out.clear();
        encode_tags(std::iter::empty::<(&str, &str)>(), &mut out);
        assert_eq!(out, b"\xff\x80");
    }

    #[test]
    fn tags_are_read_as_serf_reads_them() {
        for (meta, tags) in [
            (
                &b"\xff\x82\xa4role\xa3web\xa2dc\xa2x1"[..],
                &[("role", "web"), ("dc", "x1")][..],
            ),
            (b"\xff\x80", &[]),
            (b"\xff\xc0", &[]),
            (b"\xff\xde\x00\x01\xd9\x01a\xc4\x01b", &[("a", "b")]),
            (b"\xff\x81\xa1a\xc0", &[("a", "")]),
            (b"\xff\x82\xa1a\xa1b\xa1a\xa1c", &[("a", "c")]),
            (b"", &[("role", "")]),
            (b"web", &[("role", "web")]),
            (b"\xff", &[]),
            (b"\xff\x82\xa1a\xa1b", &[]),
            (b"\xff\x81\x01\x02", &[]),
            (b"\xff\xdf\xff\xff\xff\xff", &[]),
            (b"\xff\x81\xa1a\xa1\xfe", &[("a", "\u{fffd}")]),
            (b"\xfe", &[("role", "\u{fffd}")]),
        ] {
            assert_eq!(decoded(meta), pairs(tags), "{meta:x?}");
        }
    }
}
