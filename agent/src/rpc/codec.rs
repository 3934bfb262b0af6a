//! MessagePack in the dialect of Serf's RPC protocol.
//!
//! Encoding is exact. String keys are in alphabetical order, byte strings are bin, and integers have their
//! smallest form. Integers that are not negative are unsigned. Where Go has a nil slice or map, the encoding
//! is nil.
//!
//! Decoding is as lenient as in Serf's agent, for clients in many languages. Nil and missing fields are zero
//! values. Unknown fields are skipped. An array is read by position. If a field is repeated, the last value
//! counts. Strings and byte strings can replace each other.

use std::fmt;

use fyrd_core::msgpack::{Fault, Reader, Shape};
use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde::{Serialize, Serializer, forward_to_deserialize_any};

use fyrd_runtime::problem::Advice;

/// The reason why bytes are not an object of the protocol.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The object, or a length field in it, exceeds the reader's limit.
    #[error("object exceeds the limit of {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: u64,
    },
    /// The bytes are not a complete MessagePack object.
    #[error("malformed MessagePack: {0}")]
    Malformed(String),
    /// A field has a wrong type, or its number is too large.
    #[error("{field}: {fault}")]
    Field {
        /// The field's name, or its position if the object is an array, or `body`.
        field: &'static str,
        /// What is wrong with it.
        fault: Fault,
    },
    /// A field has a text that is not among its possible values.
    #[error("{field}: unknown value {value:?}")]
    UnknownValue {
        /// The field's name.
        field: &'static str,
        /// The received text.
        value: String,
    },
}

impl Advice for CodecError {}

impl From<Fault> for CodecError {
    fn from(fault: Fault) -> CodecError {
        match fault {
            Fault::TooMany { max, .. } => CodecError::TooLarge { limit: max },
            other => CodecError::Malformed(other.to_string()),
        }
    }
}

impl de::Error for CodecError {
    fn custom<T: fmt::Display>(message: T) -> CodecError {
        CodecError::Malformed(message.to_string())
    }
}

/// Appends `value` to `out`, encoded as Serf does it.
///
/// This never fails for the protocol's own types. An error means that the value has a type that serde cannot express.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let mut serializer = rmp_serde::Serializer::new(out).with_struct_map();
    value
        .serialize(&mut serializer)
        .map_err(|error| CodecError::Malformed(error.to_string()))
}

/// Decodes one object. A scan must have found the object complete and within the limit.
pub fn decode<T: DeserializeOwned>(object: &[u8]) -> Result<T, CodecError> {
    let reader = &mut Reader::new(object);
    T::deserialize(LenientDeserializer {
        reader,
        field: "body",
    })
}

/// Deserializes one value. It keeps the name of the value's field for error messages.
struct LenientDeserializer<'r, 'de> {
    reader: &'r mut Reader<'de>,
    field: &'static str,
}

impl<'de> LenientDeserializer<'_, 'de> {
    fn read<T>(self, read: impl FnOnce(&mut Reader<'de>) -> Result<T, Fault>) -> Result<T, CodecError> {
        let field = self.field;
        read(self.reader).map_err(|fault| CodecError::Field { field, fault })
    }
}

macro_rules! numbers {
    ($($deserialize:ident, $read:expr, $visit:ident;)*) => {
        $(fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
            visitor.$visit(self.read($read)?)
        })*
    };
}

impl<'de> Deserializer<'de> for LenientDeserializer<'_, 'de> {
    type Error = CodecError;

    numbers! {
        deserialize_bool, Reader::bool, visit_bool;
        deserialize_u8, Reader::u8, visit_u8;
        deserialize_u16, Reader::u16, visit_u16;
        deserialize_u32, Reader::u32, visit_u32;
        deserialize_u64, Reader::u64, visit_u64;
        deserialize_i32, signed_32, visit_i32;
        deserialize_i64, Reader::i64, visit_i64;
        deserialize_f64, Reader::float, visit_f64;
    }

    /// Replaces bytes that are not UTF-8 instead of refusing the text.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        let bytes = self.read(Reader::bytes)?;
        match std::str::from_utf8(bytes) {
            Ok(text) => visitor.visit_borrowed_str(text),
            Err(_) => visitor.visit_string(String::from_utf8_lossy(bytes).into_owned()),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        visitor.visit_borrowed_bytes(self.read(Reader::bytes)?)
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        if self.reader.nil() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, CodecError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        let LenientDeserializer { reader, field } = self;
        let remaining = reader
            .open_array(usize::MAX)
            .map_err(|fault| CodecError::Field { field, fault })?;
        let list = visitor.visit_seq(Items {
            reader,
            field,
            remaining,
        })?;
        reader.close();
        Ok(list)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        let LenientDeserializer { reader, field } = self;
        let remaining = reader
            .open_map(usize::MAX)
            .map_err(|fault| CodecError::Field { field, fault })?;
        let map = visitor.visit_map(Items {
            reader,
            field,
            remaining,
        })?;
        reader.close();
        Ok(map)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, CodecError> {
        let found = self.read(|reader| find_fields(reader, names))?;
        visitor.visit_map(StructFields {
            fields: found.into_iter(),
            value: None,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, CodecError> {
        let field = self.field;
        let value = String::from_utf8_lossy(self.read(Reader::bytes)?);
        match names.iter().find(|name| **name == value) {
            Some(name) => visitor.visit_enum(StrDeserializer::new(name)),
            None => Err(CodecError::UnknownValue {
                field,
                value: value.into_owned(),
            }),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, CodecError> {
        self.read(Reader::skip)?;
        visitor.visit_unit()
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, CodecError> {
        Err(de::Error::custom("the type of a field must be known"))
    }

    forward_to_deserialize_any! { i8 i16 i128 u128 f32 char unit unit_struct tuple tuple_struct }
}

fn signed_32(reader: &mut Reader<'_>) -> Result<i32, Fault> {
    i32::try_from(reader.i64()?).map_err(|_| Fault::Range("a signed 32-bit integer"))
}

/// Finds the fields of a struct by name or by position. A position is written as digits, which are never the name of a
/// field.
fn find_fields<'de>(
    reader: &mut Reader<'de>,
    names: &'static [&'static str],
) -> Result<Vec<(&'static str, Reader<'de>)>, Fault> {
    let mut found: Vec<(&'static str, Reader<'de>)> = Vec::new();
    let (len, by_name) = match reader.open_struct()? {
        Shape::Map(len) => (len, true),
        Shape::Array(len) => (len, false),
    };

    for position in 0..len {
        let name = if by_name {
            // Keys that are not text are treated as unknown.
            let key = reader.clone().bytes().unwrap_or_default();
            reader.skip()?;
            names
                .iter()
                .find(|name| name.as_bytes() == key && !is_position(name))
        } else {
            names.iter().find(|name| name.parse() == Ok(position))
        };
        if let Some(name) = name {
            found.retain(|(earlier, _)| earlier != name);
            found.push((name, reader.clone()));
        }
        reader.skip()?;
    }

    reader.close();
    Ok(found)
}

fn is_position(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_digit())
}

/// The fields of a struct.
struct StructFields<'de> {
    fields: std::vec::IntoIter<(&'static str, Reader<'de>)>,
    value: Option<(&'static str, Reader<'de>)>,
}

impl<'de> MapAccess<'de> for StructFields<'de> {
    type Error = CodecError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, CodecError> {
        self.value = self.fields.next();
        match &self.value {
            Some((name, _)) => seed.deserialize(StrDeserializer::new(name)).map(Some),
            None => Ok(None),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, CodecError> {
        let (field, mut reader) = self.value.take().unwrap_or(("body", Reader::new(&[])));
        seed.deserialize(LenientDeserializer {
            reader: &mut reader,
            field,
        })
    }
}

/// The items of an array, or the keys and values of a map.
struct Items<'r, 'de> {
    reader: &'r mut Reader<'de>,
    field: &'static str,
    remaining: u32,
}

impl<'de> Items<'_, 'de> {
    fn item(&mut self) -> LenientDeserializer<'_, 'de> {
        LenientDeserializer {
            reader: self.reader,
            field: self.field,
        }
    }

    fn next_item<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, CodecError> {
        match self.remaining.checked_sub(1) {
            None => Ok(None),
            Some(remaining) => {
                self.remaining = remaining;
                seed.deserialize(self.item()).map(Some)
            }
        }
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = CodecError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, CodecError> {
        self.next_item(seed)
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = CodecError;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, CodecError> {
        self.next_item(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, CodecError> {
        seed.deserialize(self.item())
    }
}

/// A field with bytes, encoded as bin, or as nil if empty: `#[serde(with = "payload")]`.
pub(super) mod payload {
    use serde::ser::Serializer;
    pub(in super::super) use serde_bytes::deserialize;

    pub(in super::super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        if bytes.is_empty() {
            serializer.serialize_none()
        } else {
            serializer.serialize_bytes(bytes)
        }
    }
}

/// Encodes an empty list as nil.
pub(super) fn list_or_nil<T: Serialize, S: Serializer>(list: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    if list.is_empty() {
        serializer.serialize_none()
    } else {
        list.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct Sample<T> {
        #[serde(alias = "1")]
        a: T,
        #[serde(alias = "0")]
        b: String,
    }

    /// Decodes an object, and returns its field `A`.
    fn read<T: Default + DeserializeOwned>(object: &[u8]) -> Result<T, CodecError> {
        decode::<Sample<T>>(object).map(|sample| sample.a)
    }

    fn decode_field<T: Default + DeserializeOwned>(value: &[u8]) -> Result<T, CodecError> {
        read(&[&[0x81, 0xa1, b'A'], value].concat())
    }

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(transparent)]
    struct Payload(#[serde(with = "payload")] Vec<u8>);

    #[test]
    fn nil_and_missing_fields_are_zero_and_unknown_ones_are_skipped() {
        for object in [
            &[0xc0][..],
            &[0x80],
            &[0x90],
            &[0x81, 0xa1, b'A', 0xc0],
            &[0x81, 0xa1, b'a', 0x05],
            &[0x81, 0xa1, b'1', 0x05],
            &[0x81, 0xa1, b'z', 0xd4, 1, 1],
            &[0x82, 0x07, 0x05, 0xa1, b'z', 0x81, 0x01, 0x02],
        ] {
            assert_eq!(read(object), Ok(String::new()), "{object:02x?}");
            assert_eq!(read(object), Ok(Payload(Vec::new())));
            assert_eq!(read(object), Ok(0u64));
            assert_eq!(read(object), Ok(false));
            assert_eq!(read(object), Ok(0.0));
            assert_eq!(read(object), Ok(Vec::<String>::new()));
            assert_eq!(read(object), Ok(BTreeMap::<String, String>::new()));
            assert_eq!(read(object), Ok(None::<i64>));
        }
    }

    #[test]
    fn strings_and_bytes_are_interchangeable() {
        assert_eq!(decode_field(&[0xa1, b'x']), Ok(Payload(b"x".to_vec())));
        assert_eq!(decode_field(&[0xc4, 1, b'x']), Ok("x".to_owned()));
        assert_eq!(
            read(&[0x81, 0xc4, 1, b'A', 0xa1, b'x']),
            Ok("x".to_owned()),
            "key as bin"
        );
        assert_eq!(decode_field(&[0xa1, 0xff]), Ok("\u{fffd}".to_owned()));
        assert_eq!(decode_field(&[0xa1, 0xff]), Ok(Payload(vec![0xff])));
    }

    #[test]
    fn an_array_decodes_into_struct_fields_by_position() {
        let expected = Sample {
            a: 7u8,
            b: "x".to_owned(),
        };
        assert_eq!(decode(&[0x93, 0xa1, b'x', 0x07, 0x09]), Ok(expected));
    }

    #[test]
    fn the_last_value_of_a_repeated_field_wins() {
        assert_eq!(read(&[0x82, 0xa1, b'A', 0xa1, b'x', 0xa1, b'A', 7]), Ok(7u8));
    }

    #[test]
    fn numbers_convert_between_types_only_within_range() {
        assert_eq!(decode_field(&[1]), Ok(true));
        assert_eq!(decode_field(&[0xc3]), Ok(true));
        assert!(decode_field::<bool>(&[2]).is_err());
        assert_eq!(
            decode_field(&[0xd0, 5]),
            Ok(5u8),
            "a signed form of a positive number"
        );
        assert_eq!(decode_field(&[0xff]), Ok(-1i32));

        let out_of_range = |range| CodecError::Field {
            field: "A",
            fault: Fault::Range(range),
        };
        assert_eq!(
            decode_field::<u64>(&[0xff]),
            Err(out_of_range("0..=18446744073709551615"))
        );
        assert_eq!(decode_field::<u8>(&[0xcd, 1, 44]), Err(out_of_range("0..=255")));
        assert_eq!(
            decode_field::<i32>(&[0xce, 0x80, 0, 0, 0]),
            Err(out_of_range("a signed 32-bit integer"))
        );
        assert!(
            decode_field::<u8>(&[0xca, 0x3f, 0x80, 0, 0]).is_err(),
            "a float for an integer"
        );
        assert!(decode_field::<u8>(&[0xc3]).is_err());
        assert_eq!(decode_field(&[0xca, 0x3f, 0x80, 0, 0]), Ok(1.0));
        assert_eq!(decode_field(&[3]), Ok(3.0));
    }

    #[test]
    fn errors_name_the_field_and_not_its_content() {
        let error = decode_field::<String>(&[0x05]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "A: expected a string or bytes, found msgpack code 0x05"
        );
        let error = decode_field::<Vec<u64>>(&[0x91, 0xa6, b's', b'e', b'c', b'r', b'e', b't']).unwrap_err();
        assert_eq!(
            error.to_string(),
            "A: expected an integer, found msgpack code 0xa6"
        );
        let error = decode::<Sample<u8>>(&[0xa6, b's', b'e', b'c', b'r', b'e', b't']).unwrap_err();
        assert_eq!(error.to_string(), "body: expected a map, found msgpack code 0xa6");
    }

    #[test]
    fn decoding_rejects_extension_types_truncated_input_and_excessive_nesting() {
        assert!(decode_field::<String>(&[0xd4, 1, 1]).is_err());
        assert!(read::<String>(&[0x92, 1]).is_err());
        assert!(read::<String>(&[]).is_err());
        assert!(read::<String>(&[0x91; 100_000]).is_err());
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes: Vec<u8>) {
            let _ = decode::<Sample<BTreeMap<String, Vec<String>>>>(&bytes);
        }
    }
}
