//! Declarative descriptions of message structs, called tables. The decoder, the encoder and the field names in errors
//! are generated from them.

use std::marker::PhantomData;

use super::fault::Fault;
use super::read::{Reader, Table};
use super::write::Writer;

/// Reads and writes a field of type `T`.
pub(crate) trait FieldCodec<'a, T> {
    fn read(reader: &mut Reader<'a>) -> Result<T, Fault>;

    fn write(value: &T, writer: &mut Writer<'_>);

    /// The value of a field that the message does not have.
    fn absent() -> T
    where
        T: Default,
    {
        T::default()
    }

    /// Returns true if the writer leaves out a field with this value.
    fn is_omitted(_: &T) -> bool {
        false
    }

    /// Checks the field after the whole struct is read, even if the message does not have the field.
    fn check(_: &T) -> Result<(), Fault> {
        Ok(())
    }
}

/// Defines a struct and its msgpack encoding.
///
/// Each line describes one field: its index in Go's declaration, its name in the message, its [`FieldCodec`], and the
/// field in Rust. The lines are sorted by name. A struct that is a complete message also names its type byte, and gets
/// a method `encode`.
macro_rules! table {
    ($(#[$attr:meta])* $vis:vis struct $name:ident<$life:lifetime>, $title:literal $(, $byte:path)? {
        $($(#[$doc:meta])* $index:literal $key:ident: $form:ty => $fvis:vis $field:ident: $ty:ty,)*
    }) => {
        $(#[$attr])* $vis struct $name<$life> { $($(#[$doc])* $fvis $field: $ty,)* }
        $crate::msgpack::table!(@impl $life ($name<$life>), $title { $($index $key: $form => $field: $ty,)* });
        $(impl $name<'_> { $crate::msgpack::table!(@encode $byte); })?
    };
    ($(#[$attr:meta])* $vis:vis struct $name:ident, $title:literal $(, $byte:path)? {
        $($(#[$doc:meta])* $index:literal $key:ident: $form:ty => $fvis:vis $field:ident: $ty:ty,)*
    }) => {
        $(#[$attr])* $vis struct $name { $($(#[$doc])* $fvis $field: $ty,)* }
        $crate::msgpack::table!(@impl 'a ($name), $title { $($index $key: $form => $field: $ty,)* });
        $(impl $name { $crate::msgpack::table!(@encode $byte); })?
    };
    (@key $key:ident) => {
        const { &$crate::msgpack::key::<{ stringify!($key).len() + 1 }>(stringify!($key)) }
    };
    (@encode $byte:path) => {
        /// Appends the type byte and the struct.
        pub fn encode(&self, out: &mut Vec<u8>) {
            out.push($byte);
            $crate::msgpack::Table::write(self, &mut $crate::msgpack::Writer::new(out));
        }
    };
    (@impl $life:lifetime ($($target:tt)*), $title:literal {
        $($index:literal $key:ident: $form:ty => $field:ident: $ty:ty,)*
    }) => {
        impl<$life> $crate::msgpack::Table<$life> for $($target)* {
            const NAME: &'static str = $title;
            const FIELDS: &'static [(&'static str, u32)] = &[$((stringify!($key), $index)),*];

            fn absent() -> Self {
                Self { $($field: <$form as $crate::msgpack::FieldCodec<$life, $ty>>::absent(),)* }
            }

            fn read_field(
                &mut self,
                key: &[u8],
                reader: &mut $crate::msgpack::Reader<$life>,
            ) -> Result<bool, $crate::msgpack::Fault> {
                $(if key == stringify!($key).as_bytes() {
                    self.$field = <$form as $crate::msgpack::FieldCodec<$life, $ty>>::read(reader)?;
                    return Ok(true);
                })*
                Ok(false)
            }

            #[inline]
            fn read_sorted(
                &mut self,
                len: u32,
                reader: &mut $crate::msgpack::Reader<$life>,
            ) -> Result<u32, (&'static str, $crate::msgpack::Fault)> {
                let mut read = 0;
                $(if read < len && reader.key($crate::msgpack::table!(@key $key)) {
                    self.$field = <$form as $crate::msgpack::FieldCodec<$life, $ty>>::read(reader)
                        .map_err(|fault| (stringify!($key), fault))?;
                    read += 1;
                })*
                Ok(read)
            }

            fn check(&self) -> Result<(), (&'static str, $crate::msgpack::Fault)> {
                $(<$form as $crate::msgpack::FieldCodec<$life, $ty>>::check(&self.$field)
                    .map_err(|fault| (stringify!($key), fault))?;)*
                Ok(())
            }

            fn write(&self, writer: &mut $crate::msgpack::Writer<'_>) {
                let left_out = [$(<$form as $crate::msgpack::FieldCodec<$life, $ty>>::is_omitted(&self.$field)),*];
                writer.map(left_out.iter().filter(|is_omitted| !**is_omitted).count());
                $(if !<$form as $crate::msgpack::FieldCodec<$life, $ty>>::is_omitted(&self.$field) {
                    writer.key($crate::msgpack::table!(@key $key));
                    <$form as $crate::msgpack::FieldCodec<$life, $ty>>::write(&self.$field, writer);
                })*
            }
        }
    };
}
pub(crate) use table;

/// The encoded name of a field, as it is written before the value.
pub(crate) const fn key<const LEN: usize>(name: &str) -> [u8; LEN] {
    assert!(
        name.len() < 32 && name.len() + 1 == LEN,
        "the length fits the code"
    );
    let mut key = [0xa0 | name.len() as u8; LEN];
    let (_, rest) = key.split_at_mut(1);
    rest.copy_from_slice(name.as_bytes());
    key
}

/// The default codec for numbers, booleans, strings and bytes.
pub(crate) struct Plain;

macro_rules! plain {
    ($($ty:ty: $read:ident, $write:ident;)*) => {
        $(impl<'a> FieldCodec<'a, $ty> for Plain {
            #[inline]
            fn read(reader: &mut Reader<'a>) -> Result<$ty, Fault> {
                reader.$read()
            }

            #[inline]
            fn write(value: &$ty, writer: &mut Writer<'_>) {
                writer.$write(*value);
            }
        })*
    };
}

plain! {
    bool: bool, bool;
    u8: u8, uint;
    u16: u16, uint;
    u32: u32, uint;
    u64: u64, uint;
    i64: i64, int;
    f64: float, float;
    &'a str: text, raw;
    &'a [u8]: bytes, raw;
}

/// A value that is written as nil when it is empty, as Go writes a nil slice. Nil and empty mean the same to
/// every receiver.
pub(crate) struct OrNil<K>(PhantomData<K>);

impl<'a, K: FieldCodec<'a, &'a [u8]>> FieldCodec<'a, &'a [u8]> for OrNil<K> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<&'a [u8], Fault> {
        K::read(reader)
    }

    #[inline]
    fn write(value: &&'a [u8], writer: &mut Writer<'_>) {
        if value.is_empty() {
            writer.nil();
        } else {
            K::write(value, writer);
        }
    }
}

impl<'a, T, K: FieldCodec<'a, Vec<T>>> FieldCodec<'a, Vec<T>> for OrNil<K> {
    fn read(reader: &mut Reader<'a>) -> Result<Vec<T>, Fault> {
        K::read(reader)
    }

    fn write(value: &Vec<T>, writer: &mut Writer<'_>) {
        if value.is_empty() {
            writer.nil();
        } else {
            K::write(value, writer);
        }
    }
}

/// A field that is left out when it is zero or empty.
pub(crate) struct OmitEmpty<K>(PhantomData<K>);

impl<'a, T: Default + PartialEq, K: FieldCodec<'a, T>> FieldCodec<'a, T> for OmitEmpty<K> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<T, Fault> {
        K::read(reader)
    }

    #[inline]
    fn write(value: &T, writer: &mut Writer<'_>) {
        K::write(value, writer);
    }

    fn is_omitted(value: &T) -> bool {
        *value == T::default()
    }

    fn check(value: &T) -> Result<(), Fault> {
        if Self::is_omitted(value) {
            Ok(())
        } else {
            K::check(value)
        }
    }
}

/// Text or bytes of at most `MAX` bytes.
pub(crate) struct AtMost<const MAX: usize>;

impl<'a, T: AsRef<[u8]>, const MAX: usize> FieldCodec<'a, T> for AtMost<MAX>
where
    Plain: FieldCodec<'a, T>,
{
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<T, Fault> {
        let value = Plain::read(reader)?;
        Fault::bound(value.as_ref().len(), MAX)?;
        Ok(value)
    }

    #[inline]
    fn write(value: &T, writer: &mut Writer<'_>) {
        Plain::write(value, writer);
    }
}

/// Text that must not be missing or empty.
pub(crate) struct NonEmpty<K>(PhantomData<K>);

impl<'a, K: FieldCodec<'a, &'a str>> FieldCodec<'a, &'a str> for NonEmpty<K> {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<&'a str, Fault> {
        K::read(reader)
    }

    #[inline]
    fn write(value: &&'a str, writer: &mut Writer<'_>) {
        K::write(value, writer);
    }

    fn check(value: &&'a str) -> Result<(), Fault> {
        if value.is_empty() {
            Err(Fault::Empty)
        } else {
            Ok(())
        }
    }
}

/// A struct within a struct.
pub(crate) struct Nested;

impl<'a, T: Table<'a>> FieldCodec<'a, T> for Nested {
    fn read(reader: &mut Reader<'a>) -> Result<T, Fault> {
        reader.table().map_err(|error| error.fault)
    }

    fn write(value: &T, writer: &mut Writer<'_>) {
        value.write(writer);
    }

    fn absent() -> T {
        T::absent()
    }

    fn check(value: &T) -> Result<(), Fault> {
        value.check().map_err(|(_, fault)| fault)
    }
}

/// An array of at most `MAX` entries.
pub(crate) struct List<K, const MAX: usize>(PhantomData<K>);

impl<'a, T, K: FieldCodec<'a, T>, const MAX: usize> FieldCodec<'a, Vec<T>> for List<K, MAX> {
    fn read(reader: &mut Reader<'a>) -> Result<Vec<T>, Fault> {
        let mut list = Vec::new();
        reader.array(MAX, |reader| {
            list.push(K::read(reader)?);
            Ok(())
        })?;
        Ok(list)
    }

    fn write(value: &Vec<T>, writer: &mut Writer<'_>) {
        writer.array(value.len());
        for item in value {
            K::write(item, writer);
        }
    }
}

/// A map of at most `MAX` entries, in the order in which they come.
pub(crate) struct Pairs<K, V, const MAX: usize>(PhantomData<(K, V)>);

impl<'a, A, B, K: FieldCodec<'a, A>, V: FieldCodec<'a, B>, const MAX: usize> FieldCodec<'a, Vec<(A, B)>>
    for Pairs<K, V, MAX>
{
    fn read(reader: &mut Reader<'a>) -> Result<Vec<(A, B)>, Fault> {
        let mut pairs = Vec::new();
        reader.map(MAX, |reader| {
            pairs.push((K::read(reader)?, V::read(reader)?));
            Ok(())
        })?;
        Ok(pairs)
    }

    fn write(value: &Vec<(A, B)>, writer: &mut Writer<'_>) {
        writer.map(value.len());
        for (key, value) in value {
            K::write(key, writer);
            V::write(value, writer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::msgpack::DecodeError;
    use crate::msgpack::read::is_valid_field_order;

    table! {
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        struct Ping<'a>, "ping" {
            2 Nack: Plain => nack: bool,
            1 Node: Plain => node: &'a str,
            0 SeqNo: Plain => seq_no: u32,
            3 SourceNode: Plain => source_node: &'a str,
            4 SourcePort: Plain => source_port: u16,
        }
    }

    table! {
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        struct Ack<'a>, "ack" {
            1 Payload: OrNil<Plain> => payload: &'a [u8],
            0 SeqNo: Plain => seq_no: u32,
        }
    }

    table! {
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        struct Alive<'a>, "alive" {
            1 Incarnation: Plain => incarnation: u32,
            0 Node: NonEmpty<Plain> => node: &'a str,
        }
    }

    fn ping(body: &[u8]) -> Result<Ping<'_>, Fault> {
        Reader::new(body)
            .table()
            .map_err(|error: DecodeError<Fault>| error.fault)
    }

    fn joined(parts: &[&[u8]]) -> Vec<u8> {
        parts.concat()
    }

    /// Fields must be sorted by name, and have distinct indices.
    #[test]
    fn unsorted_or_duplicate_fields_are_detected() {
        assert!(is_valid_field_order(&[("A", 1), ("AB", 0), ("B", 2)]));
        assert!(!is_valid_field_order(&[("B", 0), ("A", 1)]));
        assert!(!is_valid_field_order(&[("AB", 0), ("A", 1)]));
        assert!(!is_valid_field_order(&[("A", 0), ("A", 1)]));
        assert!(!is_valid_field_order(&[("A", 1), ("B", 1)]));
    }

    #[test]
    fn encodings_of_the_old_and_new_go_codec_are_accepted() {
        let expected = Ping {
            seq_no: 7,
            node: "alpha",
            ..Ping::default()
        };
        let unknown_nested: &[u8] =
            b"\xa1x\x82\xa1a\x93\x01\xc4\x02\xff\xfe\xd6\x00\x01\x02\x03\x04\xa1b\x81\xc0\xc7\x03\x05abc";
        let cases: Vec<(&str, Vec<u8>)> = vec![
            ("sorted", joined(&[b"\x82\xa4Node\xa5alpha\xa5SeqNo\x07"])),
            ("another order", joined(&[b"\x82\xa5SeqNo\x07\xa4Node\xa5alpha"])),
            (
                "a key twice, of which the last counts",
                joined(&[b"\x83\xa4Node\xa1x\xa5SeqNo\x07\xa4Node\xa5alpha"]),
            ),
            (
                "unknown key",
                joined(&[b"\x83", unknown_nested, b"\xa5SeqNo\x07\xa4Node\xa5alpha"]),
            ),
            (
                "unknown key of another kind",
                joined(&[b"\x83\xa5seqno\x63\xa5SeqNo\x07\xa4Node\xa5alpha"]),
            ),
            (
                "nil for a field",
                joined(&[b"\x83\xaaSourceNode\xc0\xa5SeqNo\x07\xa4Node\xa5alpha"]),
            ),
            (
                "str8 key and value",
                joined(&[b"\x82\xd9\x05SeqNo\x07\xa4Node\xd9\x05alpha"]),
            ),
            (
                "str16",
                joined(&[b"\x82\xda\0\x05SeqNo\x07\xa4Node\xda\0\x05alpha"]),
            ),
            (
                "str32",
                joined(&[b"\x82\xdb\0\0\0\x05SeqNo\x07\xa4Node\xdb\0\0\0\x05alpha"]),
            ),
            ("bin8 text", joined(&[b"\x82\xa5SeqNo\x07\xa4Node\xc4\x05alpha"])),
            (
                "bin16 text",
                joined(&[b"\x82\xa5SeqNo\x07\xa4Node\xc5\0\x05alpha"]),
            ),
            (
                "bin32 text",
                joined(&[b"\x82\xa5SeqNo\x07\xa4Node\xc6\0\0\0\x05alpha"]),
            ),
            ("an array in declaration order", joined(&[b"\x92\x07\xa5alpha"])),
            ("array16", joined(&[b"\xdc\0\x02\x07\xa5alpha"])),
            ("array32", joined(&[b"\xdd\0\0\0\x02\x07\xa5alpha"])),
            (
                "a longer array",
                joined(&[b"\x97\x07\xa5alpha\xc0\xc0\xc0\x81\xa1x\x01\x02"]),
            ),
            ("map16", joined(&[b"\xde\0\x02\xa4Node\xa5alpha\xa5SeqNo\x07"])),
            (
                "map32",
                joined(&[b"\xdf\0\0\0\x02\xa4Node\xa5alpha\xa5SeqNo\x07"]),
            ),
            (
                "bytes after it",
                joined(&[b"\x82\xa4Node\xa5alpha\xa5SeqNo\x07rest"]),
            ),
        ];

        for (what, body) in cases {
            assert_eq!(ping(&body), Ok(expected), "{what}");
        }

        assert_eq!(ping(b"\x80"), Ok(Ping::default()), "missing keys");
        assert_eq!(ping(b"\xc0"), Ok(Ping::default()), "nil for the struct");
        assert_eq!(
            ping(b"\x81\xa5seqno\x07"),
            Ok(Ping::default()),
            "a key in other case"
        );
    }

    #[test]
    fn every_integer_code_is_accepted_for_every_integer_field() {
        for code in [
            &b"\x07"[..],
            b"\xcc\x07",
            b"\xcd\0\x07",
            b"\xce\0\0\0\x07",
            b"\xcf\0\0\0\0\0\0\0\x07",
            b"\xd0\x07",
            b"\xd1\0\x07",
            b"\xd2\0\0\0\x07",
            b"\xd3\0\0\0\0\0\0\0\x07",
        ] {
            let body = joined(&[b"\x82\xa5SeqNo", code, b"\xaaSourcePort", code]);
            let ping = ping(&body).expect("an integer");
            assert_eq!((ping.seq_no, ping.source_port), (7, 7), "{code:x?}");
            assert_eq!(Reader::new(code).i64(), Ok(7));
            assert_eq!(Reader::new(code).u64(), Ok(7));
            assert_eq!(Reader::new(code).u8(), Ok(7));
        }

        assert_eq!(Reader::new(b"\xce\xff\xff\xff\xff").u32(), Ok(u32::MAX));
        assert_eq!(
            Reader::new(b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff").u64(),
            Ok(u64::MAX)
        );
        assert_eq!(Reader::new(b"\xd3\x80\0\0\0\0\0\0\0").i64(), Ok(i64::MIN));

        for (code, value) in [
            (&b"\xff"[..], -1),
            (b"\xe0", -32),
            (b"\xd0\x80", -128),
            (b"\xd1\xff\0", -256),
        ] {
            assert_eq!(Reader::new(code).i64(), Ok(value));
        }
    }

    #[test]
    fn numbers_that_do_not_fit_are_refused() {
        let seq_no = |code: &[u8]| ping(&joined(&[b"\x81\xa5SeqNo", code])).map(|ping| ping.seq_no);
        let range = Err(Fault::Range("0..=4294967295"));
        assert_eq!(seq_no(b"\xcf\0\0\0\x01\0\0\0\x01"), range);
        assert_eq!(seq_no(b"\xff"), range);
        assert_eq!(seq_no(b"\xd3\xff\xff\xff\xff\xff\xff\xff\xff"), range);

        let kind = |found| {
            Err(Fault::Kind {
                expected: "an integer",
                found,
            })
        };
        assert_eq!(seq_no(b"\xcb\x40\x1c\0\0\0\0\0\0"), kind(0xcb));
        assert_eq!(seq_no(b"\xca\x40\xe0\0\0"), kind(0xca));
        assert_eq!(seq_no(b"\xa1\x31"), kind(0xa1));

        assert_eq!(Reader::new(b"\xcd\x01\0").u8(), Err(Fault::Range("0..=255")));
        assert_eq!(
            Reader::new(b"\xce\0\x01\0\0").u16(),
            Err(Fault::Range("0..=65535"))
        );
        assert!(Reader::new(b"\xcf\x80\0\0\0\0\0\0\0").i64().is_err());
    }

    #[test]
    fn booleans_may_be_numbers_or_nil() {
        for (code, nack) in [(0xc3, true), (0xc2, false), (1, true), (0, false), (0xc0, false)] {
            let body = joined(&[b"\x82\xa4Nack", &[code], b"\xa6Target\xa4abcd"]);
            let ping: Ping<'_> = Reader::new(&body).table().expect("a boolean");
            assert_eq!(ping.nack, nack);
        }
        assert!(Reader::new(b"\x02").bool().is_err());
    }

    #[test]
    fn bytes_may_be_str_bin_or_nil_but_not_an_array() {
        for body in [
            &b"\x81\xa7Payload\xa2ab"[..],
            b"\x81\xa7Payload\xc4\x02ab",
            b"\x81\xa7Payload\xd9\x02ab",
        ] {
            assert_eq!(
                Reader::new(body).table(),
                Ok(Ack {
                    payload: b"ab",
                    ..Ack::default()
                })
            );
        }
        for body in [&b"\x81\xa7Payload\xc0"[..], b"\x81\xa7Payload\xa0"] {
            assert_eq!(Reader::new(body).table(), Ok(Ack::default()));
        }

        let error = Reader::new(b"\x81\xa7Payload\x92\x01\x02")
            .table::<Ack<'_>>()
            .expect_err("an array");
        assert_eq!(
            error.fault,
            Fault::Kind {
                expected: "a string or bytes",
                found: 0x92
            }
        );
    }

    #[test]
    fn an_error_names_message_field_and_offset() {
        let error = Reader::new(b"\x82\xa5SeqNo\x07\xa4Node\x05")
            .table::<Ping<'_>>()
            .expect_err("no text");
        assert_eq!(
            error.to_string(),
            "ping Node at byte 14: expected a string or bytes, found msgpack code 0x05"
        );
        let error = Reader::new(b"\x81\xabIncarnation\x01")
            .table::<Alive<'_>>()
            .expect_err("no name");
        assert_eq!(error.to_string(), "alive Node at byte 14: must not be empty");
    }

    #[test]
    fn unknown_values_may_nest_eight_levels_and_no_deeper() {
        let nested = |levels: usize| {
            // The struct itself is the first level.
            let mut body = b"\x81\xa1x".to_vec();
            body.extend(std::iter::repeat_n(0x91, levels - 1));
            body.push(0);
            body
        };
        assert_eq!(ping(&nested(8)), Ok(Ping::default()));
        assert_eq!(ping(&nested(9)), Err(Fault::Depth));
        assert_eq!(ping(&nested(100_000)), Err(Fault::Depth));
    }

    #[test]
    fn counts_and_lengths_beyond_the_input_are_refused_at_once() {
        for body in [
            &b"\xdf\xff\xff\xff\xff"[..],
            b"\xdd\xff\xff\xff\xff",
            b"\x81\xa1x\xdf\xff\xff\xff\xff",
            b"\x81\xa1x\xdd\xff\xff\xff\xff",
            b"\x81\xa1x\xdb\xff\xff\xff\xff",
            b"\x81\xa1x\xc9\xff\xff\xff\xff",
            b"\x81\xa4Node\xdb\xff\xff\xff\xffabc",
            b"\x81\xdb\xff\xff\xff\xffabc",
            b"",
        ] {
            assert_eq!(ping(body), Err(Fault::Truncated), "{body:x?}");
        }
        assert_eq!(
            ping(b"\x81\xa1x\xc1"),
            Err(Fault::Kind {
                expected: "a value",
                found: 0xc1
            })
        );
    }

    #[test]
    fn a_struct_decodes_equally_from_a_map_and_an_array() {
        let alive = Alive {
            incarnation: 7,
            node: "a",
        };
        let mut out = Vec::new();
        alive.write(&mut Writer::new(&mut out));
        assert_eq!(out, b"\x82\xabIncarnation\x07\xa4Node\xa1a");
        assert_eq!(Reader::new(&out).table(), Ok(alive));
        assert_eq!(Reader::new(b"\x92\xa1a\x07").table(), Ok(alive));
    }
}
