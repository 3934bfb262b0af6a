//! The codecs of fields that several messages share: names, addresses, metadata, versions.

use super::tags::META_MAX;
use crate::msgpack::{AtMost, Fault, FieldCodec, Reader, Writer};

/// Longest name of a member in bytes. Serf has no limit, but a longer name does not fit into its datagrams.
pub const PEER_NAME_MAX: usize = 1400;

/// Length of a version vector: minimum, maximum and current version of memberlist, then of Serf.
const VSN_LEN: usize = 6;

/// The name of a member, possibly empty.
pub(super) type Name = AtMost<PEER_NAME_MAX>;

/// Metadata of a member.
pub(super) type Meta = AtMost<META_MAX>;

/// The name of a sender, possibly empty.
///
/// The sender need not be a member that this node can list: its message counts in any case, and the first
/// [`PEER_NAME_MAX`] bytes are enough to tell senders apart. Serf allows names that are not UTF-8. Such a
/// name is read as empty, because a part of it could be the name of another member.
pub(super) struct SenderName;

impl<'a> FieldCodec<'a, &'a str> for SenderName {
    fn read(reader: &mut Reader<'a>) -> Result<&'a str, Fault> {
        let name = str::from_utf8(reader.bytes()?).unwrap_or_default();
        Ok(name
            .get(..name.floor_char_boundary(PEER_NAME_MAX))
            .unwrap_or(name))
    }

    fn write(value: &&'a str, writer: &mut Writer<'_>) {
        writer.raw(value);
    }
}

/// An IP address as raw bytes. Fyrd keeps it and passes it on exactly as received.
pub(super) struct Address;

impl<'a> FieldCodec<'a, &'a [u8]> for Address {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<&'a [u8], Fault> {
        reader.bytes()
    }

    #[inline]
    fn write(value: &&'a [u8], writer: &mut Writer<'_>) {
        writer.raw(value);
    }

    fn check(value: &&'a [u8]) -> Result<(), Fault> {
        match value.len() {
            4 | 16 => Ok(()),
            found => Err(Fault::Length {
                found,
                expected: "4 or 16",
            }),
        }
    }
}

/// A version vector: six bytes, or none. A vector of another length is refused, because it would break every
/// later push/pull of the nodes that store it (docs/internals/protocol.md#a13-merging-a-pushpull).
pub(super) struct Versions;

impl<'a> FieldCodec<'a, &'a [u8]> for Versions {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<&'a [u8], Fault> {
        let versions = reader.bytes()?;
        match versions.len() {
            0 | VSN_LEN => Ok(versions),
            found => Err(Fault::Length {
                found,
                expected: "0 or 6",
            }),
        }
    }

    #[inline]
    fn write(value: &&'a [u8], writer: &mut Writer<'_>) {
        writer.raw(value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::msgpack::table;

    table! {
        struct Named<'a>, "named" {
            0 Node: Name => node: &'a str,
        }
    }

    table! {
        struct Sent<'a>, "sent" {
            0 From: SenderName => from: &'a str,
        }
    }

    #[test]
    fn a_non_utf8_sender_name_decodes_as_empty() {
        for (name, expected) in [(&b"web"[..], "web"), (b"web\xfc", "")] {
            let mut body = b"\x81\xa4From".to_vec();
            Writer::new(&mut body).raw(name);
            let sent = Reader::new(&body).table::<Sent<'_>>().unwrap();
            assert_eq!(sent.from, expected);
        }
    }

    #[test]
    fn names_are_bounded_and_utf8() {
        let named = |name: &[u8]| {
            let mut body = b"\x81\xa4Node".to_vec();
            Writer::new(&mut body).raw(name);
            let read = Reader::new(&body).table::<Named<'_>>();
            read.map(|read| read.node.len()).map_err(|error| error.fault)
        };
        assert_eq!(named(&[b'a'; 1400]), Ok(1400));
        assert_eq!(named(&[b'a'; 1401]), Err(Fault::TooMany { len: 1401, max: 1400 }));
        assert_eq!(named(b"\xff"), Err(Fault::Utf8));
    }
}
