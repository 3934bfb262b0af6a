//! Reads msgpack values from the front of a slice.

use super::fault::{DecodeError, Fault, MSGPACK_DEPTH_MAX};
use super::scan::ValueScan;
use super::write::Writer;

/// Reads values from the front of a slice.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    total: usize,
    depth: usize,
}

/// A struct with named fields. The macro `table!` implements this trait.
pub(crate) trait Table<'a>: Sized {
    /// The name of the struct in errors.
    const NAME: &'static str;
    /// The names of the fields, in encoding order. The number is the field's index in Go's declaration, which is used
    /// when the struct arrives as an array.
    const FIELDS: &'static [(&'static str, u32)];
    /// A compile-time check that the fields of a table are in order.
    const ASSERT_FIELD_ORDER: () = assert!(
        is_valid_field_order(Self::FIELDS),
        "fields stand in the order of their names, each with a place of its own"
    );

    /// The value of a struct that arrives without any field.
    fn absent() -> Self;

    /// Reads the value of the field `key`. Returns false, and reads nothing, if the struct has no such field.
    fn read_field(&mut self, key: &[u8], reader: &mut Reader<'a>) -> Result<bool, Fault>;

    /// Reads up to `len` fields of a map, as long as they arrive in the order of [`Table::FIELDS`]. Such
    /// fields need no search by name. Returns the number of fields read.
    fn read_sorted(&mut self, len: u32, reader: &mut Reader<'a>) -> Result<u32, (&'static str, Fault)>;

    /// Checks the struct after all fields are read. The error names the field.
    fn check(&self) -> Result<(), (&'static str, Fault)>;

    /// Writes the struct as a map.
    fn write(&self, writer: &mut Writer<'_>);
}

/// The form in which a struct arrives, with the number of its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A map: each field follows its name.
    Map(u32),
    /// An array: the fields follow in the order of Go's declaration.
    Array(u32),
}

impl<'a> Reader<'a> {
    /// Reads from the start of `input`.
    pub fn new(input: &'a [u8]) -> Reader<'a> {
        Reader {
            rest: input,
            total: input.len(),
            depth: 0,
        }
    }

    /// The unread bytes.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// The number of bytes read.
    pub(crate) fn offset(&self) -> usize {
        self.total - self.rest.len()
    }

    /// Enters a struct; nil is a struct without fields. Call [`Reader::close`] after the last field.
    pub fn open_struct(&mut self) -> Result<Shape, Fault> {
        let code = self.byte()?;
        let shape = match code {
            0x80..=0x8f | 0xde | 0xdf | 0xc0 => Shape::Map(self.count(code)?),
            0x90..=0x9f | 0xdc | 0xdd => Shape::Array(self.count(code)?),
            found => {
                return Err(Fault::Kind {
                    expected: "a map",
                    found,
                });
            }
        };
        self.depth += 1;
        Ok(shape)
    }

    /// Enters an array and returns the number of its items; nil is an empty array. An array of more than
    /// `max` items is an error. Call [`Reader::close`] after the last item.
    pub fn open_array(&mut self, max: usize) -> Result<u32, Fault> {
        match self.byte()? {
            code @ (0x90..=0x9f | 0xdc | 0xdd | 0xc0) => self.open(code, max),
            found => Err(Fault::Kind {
                expected: "an array",
                found,
            }),
        }
    }

    /// Enters a map, as [`Reader::open_array`] enters an array.
    pub fn open_map(&mut self, max: usize) -> Result<u32, Fault> {
        match self.byte()? {
            code @ (0x80..=0x8f | 0xde | 0xdf | 0xc0) => self.open(code, max),
            found => Err(Fault::Kind {
                expected: "a map",
                found,
            }),
        }
    }

    /// Leaves a container. Call this after all its items are read.
    pub fn close(&mut self) {
        self.depth -= 1;
    }

    fn open(&mut self, code: u8, max: usize) -> Result<u32, Fault> {
        let len = self.count(code)?;
        Fault::bound(len as usize, max)?;
        self.depth += 1;
        Ok(len)
    }

    /// Reads the number of items of a container that begins with this code.
    #[inline]
    fn count(&mut self, code: u8) -> Result<u32, Fault> {
        Ok(match code {
            0x80..=0x9f => u32::from(code & 0x0f),
            0xdc | 0xde => u32::from(self.be16()?),
            0xdd | 0xdf => self.be32()?,
            _ => 0,
        })
    }

    /// Reads an array: `item` is called for each item. Nil is an empty array. An array of more than `max`
    /// items is an error.
    pub(crate) fn array(
        &mut self,
        max: usize,
        item: impl FnMut(&mut Reader<'a>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let len = self.open_array(max)?;
        self.items(len, item)
    }

    /// Reads a map: `entry` is called for each entry. Nil is an empty map. A map of more than `max` entries
    /// is an error.
    pub(crate) fn map(
        &mut self,
        max: usize,
        entry: impl FnMut(&mut Reader<'a>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        let len = self.open_map(max)?;
        self.items(len, entry)
    }

    fn items(
        &mut self,
        len: u32,
        mut item: impl FnMut(&mut Reader<'a>) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        for _ in 0..len {
            item(self)?;
        }
        self.close();
        Ok(())
    }

    /// Reads bytes in any form that peers send; nil is empty.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], Fault> {
        match self.short_bytes() {
            Some(bytes) => Ok(bytes),
            None => self.any_bytes(),
        }
    }

    /// Reads bytes whose length is part of the code, as in nearly all keys and names. Returns `None`, and
    /// reads nothing, for other values. The function is small, so that it is inlined and its result stays in
    /// registers.
    #[inline]
    fn short_bytes(&mut self) -> Option<&'a [u8]> {
        let (&code @ 0xa0..=0xbf, rest) = self.rest.split_first()? else {
            return None;
        };
        let (bytes, rest) = rest.split_at_checked(usize::from(code & 0x1f))?;
        self.rest = rest;
        Some(bytes)
    }

    #[inline(never)]
    fn any_bytes(&mut self) -> Result<&'a [u8], Fault> {
        let code = self.byte()?;
        let len = match code {
            0xa0..=0xbf => usize::from(code & 0x1f),
            0xc4 | 0xd9 => usize::from(self.byte()?),
            0xc5 | 0xda => usize::from(self.be16()?),
            0xc6 | 0xdb => self.be32()? as usize,
            0xc0 => 0,
            found => {
                return Err(Fault::Kind {
                    expected: "a string or bytes",
                    found,
                });
            }
        };
        self.take(len)
    }

    /// Reads text in any form that peers send; nil is empty.
    #[inline]
    pub fn text(&mut self) -> Result<&'a str, Fault> {
        std::str::from_utf8(self.bytes()?).map_err(|_| Fault::Utf8)
    }

    /// Reads an integer of any code.
    #[inline]
    fn integer(&mut self) -> Result<Integer, Fault> {
        let code = self.byte()?;
        Ok(match code {
            0x00..=0x7f => Integer::Unsigned(u64::from(code)),
            0xe0..=0xff => Integer::Signed(i64::from(code as i8)),
            0xcc => Integer::Unsigned(u64::from(self.byte()?)),
            0xcd => Integer::Unsigned(u64::from(self.be16()?)),
            0xce => Integer::Unsigned(u64::from(self.be32()?)),
            0xcf => Integer::Unsigned(self.be64()?),
            0xd0 => Integer::Signed(i64::from(self.byte()? as i8)),
            0xd1 => Integer::Signed(i64::from(self.be16()? as i16)),
            0xd2 => Integer::Signed(i64::from(self.be32()? as i32)),
            0xd3 => Integer::Signed(self.be64()? as i64),
            0xc0 => Integer::Unsigned(0),
            found => {
                return Err(Fault::Kind {
                    expected: "an integer",
                    found,
                });
            }
        })
    }

    /// Reads an unsigned integer that fits `T`. The error names the type by `range`.
    #[inline]
    fn unsigned<T: TryFrom<u64>>(&mut self, range: &'static str) -> Result<T, Fault> {
        let number = match self.integer()? {
            Integer::Unsigned(number) => Some(number),
            Integer::Signed(number) => u64::try_from(number).ok(),
        };
        number
            .and_then(|number| T::try_from(number).ok())
            .ok_or(Fault::Range(range))
    }

    /// Reads an unsigned integer that fits into 8 bits.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, Fault> {
        self.unsigned("0..=255")
    }

    /// Reads an unsigned integer that fits into 16 bits.
    #[inline]
    pub fn u16(&mut self) -> Result<u16, Fault> {
        self.unsigned("0..=65535")
    }

    /// Reads an unsigned integer that fits into 32 bits.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, Fault> {
        self.unsigned("0..=4294967295")
    }

    /// Reads an unsigned integer that fits into 64 bits.
    pub fn u64(&mut self) -> Result<u64, Fault> {
        self.unsigned("0..=18446744073709551615")
    }

    /// Reads a signed integer.
    pub fn i64(&mut self) -> Result<i64, Fault> {
        match self.integer()? {
            Integer::Unsigned(number) => {
                i64::try_from(number).map_err(|_| Fault::Range("a signed 64-bit integer"))
            }
            Integer::Signed(number) => Ok(number),
        }
    }

    /// Reads a boolean: true or false, 1 or 0, or nil for false.
    pub fn bool(&mut self) -> Result<bool, Fault> {
        match self.byte()? {
            0xc3 | 0x01 => Ok(true),
            0xc2 | 0x00 | 0xc0 => Ok(false),
            found => Err(Fault::Kind {
                expected: "true or false",
                found,
            }),
        }
    }

    /// Reads a finite number. Integers are accepted too, as in Go.
    pub fn float(&mut self) -> Result<f64, Fault> {
        let number = match self.rest.first() {
            Some(0xcb) => {
                self.byte()?;
                f64::from_bits(self.be64()?)
            }
            Some(0xca) => {
                self.byte()?;
                f64::from(f32::from_bits(self.be32()?))
            }
            _ => match self.integer()? {
                Integer::Unsigned(number) => number as f64,
                Integer::Signed(number) => number as f64,
            },
        };
        if number.is_finite() {
            Ok(number)
        } else {
            Err(Fault::NotFinite)
        }
    }

    /// Like [`Reader::table`], but recovers from invalid field values. If the msgpack is well-formed, the reader skips
    /// the struct, and the inner result has the error.
    pub(crate) fn table_or_skip<T: Table<'a>>(
        &mut self,
    ) -> Result<Result<T, DecodeError<Fault>>, DecodeError<Fault>> {
        let start = self.clone();
        let result = self.table();
        if result.is_err() {
            *self = start;
            self.skip()
                .map_err(|fault| DecodeError::new(T::NAME, self.offset(), fault))?;
        }
        Ok(result)
    }

    /// Reads a struct: a map, an array in declaration order, or nil for a struct of zeros.
    #[inline]
    pub(crate) fn table<T: Table<'a>>(&mut self) -> Result<T, DecodeError<Fault>> {
        let () = T::ASSERT_FIELD_ORDER;
        let mut value = T::absent();
        let fail = |reader: &Reader<'a>, field, fault: Fault| {
            DecodeError::in_field(T::NAME, field, reader.offset(), fault)
        };

        let shape = self.open_struct().map_err(|fault| fail(self, "", fault))?;
        match shape {
            Shape::Map(len) => {
                let read = value.read_sorted(len, self);
                let read = read.map_err(|(field, fault)| fail(self, field, fault))?;
                for _ in read..len {
                    let key = self.bytes().map_err(|fault| fail(self, "", fault))?;
                    self.read_or_skip_field(&mut value, key)
                        .map_err(|fault| fail(self, name_of::<T>(key), fault))?;
                }
            }
            Shape::Array(len) => {
                for index in 0..len {
                    let key = name_at::<T>(index);
                    self.read_or_skip_field(&mut value, key.as_bytes())
                        .map_err(|fault| fail(self, key, fault))?;
                }
            }
        }

        self.close();
        value.check().map_err(|(field, fault)| fail(self, field, fault))?;
        Ok(value)
    }

    fn read_or_skip_field<T: Table<'a>>(&mut self, value: &mut T, key: &[u8]) -> Result<(), Fault> {
        if value.read_field(key, self)? {
            Ok(())
        } else {
            self.skip()
        }
    }

    /// If the next value is this key, skips the key and returns true. The function [`key`](super::key)
    /// makes `key`.
    #[inline]
    pub(crate) fn key(&mut self, key: &[u8]) -> bool {
        match self.rest.strip_prefix(key) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    /// If the next value is nil, skips it and returns true.
    pub fn nil(&mut self) -> bool {
        match self.rest.split_first() {
            Some((0xc0, rest)) => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Skips one value of any kind.
    pub fn skip(&mut self) -> Result<(), Fault> {
        let mut scan = ValueScan::new(0, MSGPACK_DEPTH_MAX.saturating_sub(self.depth), self.rest.len());
        match scan.advance(self.rest) {
            Ok(Some(end)) => self.take(end).map(drop),
            // The scan's limit is the end of the input, so a value that exceeds it is truncated.
            Ok(None) | Err(Fault::TooMany { .. }) => Err(Fault::Truncated),
            Err(fault) => Err(fault),
        }
    }

    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], Fault> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(Fault::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline]
    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        let (taken, rest) = self.rest.split_first_chunk::<N>().ok_or(Fault::Truncated)?;
        self.rest = rest;
        Ok(*taken)
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, Fault> {
        self.fixed().map(|[byte]| byte)
    }

    fn be16(&mut self) -> Result<u16, Fault> {
        self.fixed().map(u16::from_be_bytes)
    }

    fn be32(&mut self) -> Result<u32, Fault> {
        self.fixed().map(u32::from_be_bytes)
    }

    fn be64(&mut self) -> Result<u64, Fault> {
        self.fixed().map(u64::from_be_bytes)
    }
}

/// An integer, by the kind of its msgpack code.
enum Integer {
    Unsigned(u64),
    Signed(i64),
}

/// The `'static` name of a field from [`Table::FIELDS`], for errors that outlive `key`; empty for an unknown field.
fn name_of<'a, T: Table<'a>>(key: &[u8]) -> &'static str {
    let mut names = T::FIELDS.iter().map(|(name, _)| *name);
    names.find(|name| name.as_bytes() == key).unwrap_or("")
}

/// The name of the field with this index in Go's declaration; empty if there is none.
fn name_at<'a, T: Table<'a>>(index: u32) -> &'static str {
    let field = T::FIELDS.iter().find(|(_, found)| *found == index);
    field.map_or("", |(name, _)| *name)
}

/// Returns true if the names are sorted bytewise, and no two fields have the same index.
pub(super) const fn is_valid_field_order(mut fields: &[(&str, u32)]) -> bool {
    let mut taken = 0u64;
    while let [(first, index), rest @ ..] = fields {
        if let [(second, _), ..] = rest
            && !is_before(first.as_bytes(), second.as_bytes())
        {
            return false;
        }
        if taken & 1 << *index != 0 {
            return false;
        }
        taken |= 1 << *index;
        fields = rest;
    }
    true
}

const fn is_before(mut left: &[u8], mut right: &[u8]) -> bool {
    loop {
        match (left, right) {
            ([first, left_rest @ ..], [second, right_rest @ ..]) => {
                if *first != *second {
                    return *first < *second;
                }
                left = left_rest;
                right = right_rest;
            }
            (_, right) => return !right.is_empty() && left.is_empty(),
        }
    }
}
