//! The part of an alive message that stays the same while the member announces nothing new: all fields except
//! the incarnation.

use std::hash::{Hash, Hasher};

use super::kind;
use crate::msgpack::{Writer, key};

/// The first bytes of an alive message that Fyrd writes: the type, a map of six fields, and the name of the
/// first field. A message with the field `Reached` has seven fields, and so begins differently.
const HEAD: [u8; 7] = [kind::ALIVE, 0x86, 0xa4, b'A', b'd', b'd', b'r'];
const INCARNATION: [u8; 12] = key("Incarnation");

/// An alive message without its incarnation. The message must have the form in which Fyrd writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AliveFields<'a> {
    addr: &'a [u8],
    /// The bytes after the incarnation.
    rest: &'a [u8],
}

impl<'a> AliveFields<'a> {
    /// Splits an alive message into its incarnation and all other fields. Returns `None` for other messages, and for an
    /// alive message in another encoding.
    #[inline]
    pub fn split(message: &'a [u8]) -> Option<(AliveFields<'a>, u32)> {
        let (head, behind) = message.strip_prefix(&HEAD)?.split_first()?;
        let (addr, behind) = match head {
            0xa4 => behind.split_at_checked(4)?,
            0xb0 => behind.split_at_checked(16)?,
            _ => return None,
        };
        // Only the forms that Fyrd writes are read. Reading all forms of a number would take longer than the
        // rest of this method.
        let (incarnation, rest) = match behind.strip_prefix(&INCARNATION)? {
            [number @ ..0x80, rest @ ..] | [0xcc, number, rest @ ..] => (u32::from(*number), rest),
            [0xcd, a, b, rest @ ..] => (u32::from_be_bytes([0, 0, *a, *b]), rest),
            [0xce, a, b, c, d, rest @ ..] => (u32::from_be_bytes([*a, *b, *c, *d]), rest),
            _ => return None,
        };
        Some((AliveFields { addr, rest }, incarnation))
    }

    /// Appends the alive message with these fields and this incarnation.
    pub fn write(&self, incarnation: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&HEAD);
        let mut writer = Writer::new(out);
        writer.raw(self.addr).key(&INCARNATION);
        writer.uint(incarnation);
        out.extend_from_slice(self.rest);
    }
}

impl Hash for AliveFields<'_> {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The lengths that slices add to a hash are left out, because hashing them takes as long as hashing
        // the address.
        state.write(self.rest);
        match self.addr.try_into() {
            Ok(v4) => state.write_u32(u32::from_ne_bytes(v4)),
            Err(_) => state.write(self.addr),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Alive;

    fn encoded(alive: Alive<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        alive.encode(&mut out);
        out
    }

    #[test]
    fn splitting_off_the_incarnation_round_trips() {
        let [v4, v6] = [&[10, 0, 0, 1][..], &[7; 16]];
        let of = |addr, incarnation| Alive {
            addr,
            incarnation,
            node: "n",
            port: 7946,
            meta: b"tags",
            vsn: &[1, 5, 2, 2, 5, 5],
            reached: false,
        };

        for addr in [v4, v6] {
            let usual = encoded(of(addr, 1));
            let fields = AliveFields::split(&usual).unwrap().0;
            for incarnation in [0, 1, 127, 128, 255, 256, 65_535, 65_536, u32::MAX] {
                let message = encoded(of(addr, incarnation));
                assert_eq!(AliveFields::split(&message), Some((fields, incarnation)));
                let mut out = Vec::new();
                fields.write(incarnation, &mut out);
                assert_eq!(out, message);
            }

            for other in [
                Alive {
                    node: "m",
                    ..of(addr, 1)
                },
                Alive {
                    port: 1,
                    ..of(addr, 1)
                },
                Alive {
                    meta: b"",
                    ..of(addr, 1)
                },
            ] {
                assert_ne!(
                    AliveFields::split(&encoded(other)).unwrap().0,
                    fields,
                    "{other:?}"
                );
            }
        }

        assert_ne!(
            AliveFields::split(&encoded(of(v4, 1))),
            AliveFields::split(&encoded(of(v6, 1)))
        );
    }

    #[test]
    fn truncated_and_extended_messages_are_not_split() {
        let alive = Alive {
            addr: &[10, 0, 0, 1],
            ..Alive::default()
        };
        let message = encoded(alive);
        let whole = HEAD.len() + 5 + INCARNATION.len() + 1;
        for len in 0..message.len() {
            assert_eq!(
                AliveFields::split(&message[..len]).is_some(),
                len >= whole,
                "{len}"
            );
        }
        let reached = Alive {
            reached: true,
            ..alive
        };
        assert_eq!(AliveFields::split(&encoded(reached)), None);
    }
}
