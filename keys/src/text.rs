//! Reads text files in the encodings that editors and shells use.
//!
//! Every file that a user writes is read here: keys, configuration, profiles, tags and templates. A file is UTF-8, or
//! UTF-16 with a byte-order mark, as Windows PowerShell writes it. The mark is removed, and lines end with LF.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{DecoderResult, UTF_8};
use zeroize::Zeroizing;

use crate::replace::retry_while_held;

/// The maximum size in bytes of a file that a user writes. It stops the read of an endless one, such as /dev/urandom.
pub const TEXT_FILE_MAX: usize = 16 << 20;

/// The decoded content of a file. It may hold a secret, so it is zeroized on drop.
#[derive(PartialEq, Eq)]
pub struct Text(Zeroizing<String>);

/// A decoding error: the file is in a legacy code page, is UTF-16 without a byte-order mark, or is binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8; save the file as UTF-8, or restore it if it is damaged")]
pub struct NotText {
    /// The first line with invalid bytes or a NUL, counted from 1.
    pub line: usize,
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Text({} bytes)", self.0.len())
    }
}

impl Text {
    /// Reads a file or a pipe of at most [`TEXT_FILE_MAX`] bytes.
    pub fn read(path: impl AsRef<Path>) -> io::Result<Text> {
        Text::from_reader(retry_while_held(|| File::open(&path))?)
    }

    /// Like [`Text::read`], for input that is open.
    pub fn from_reader(input: impl Read) -> io::Result<Text> {
        let content = read_at_most(input, TEXT_FILE_MAX)?;
        Text::decode(&content).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Decodes the content of a file.
    pub fn decode(content: &[u8]) -> Result<Text, NotText> {
        // The decoder switches to UTF-16 if the byte-order mark says so.
        let mut decoder = UTF_8.new_decoder();
        // A buffer that grows would leave a copy of the text in memory.
        let capacity = decoder.max_utf8_buffer_length_without_replacement(content.len());
        let mut text = Text(Zeroizing::new(String::with_capacity(capacity.unwrap_or(0))));
        let (result, _) = decoder.decode_to_string_without_replacement(content, &mut text.0, true);
        text.end_lines_with_lf();

        let valid = text.0.split('\0').next().unwrap_or_default();
        if result == DecoderResult::InputEmpty && valid.len() == text.0.len() {
            return Ok(text);
        }
        let line = 1 + valid.matches('\n').count();
        Err(NotText { line })
    }

    /// The decoded text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The non-empty lines, without surrounding quotes. Lines that begin with `#` are skipped as comments, unless the
    /// file has no other lines.
    pub fn entries(&self) -> Vec<&str> {
        let lines = self.0.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty());
        let (comments, entries): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with('#'));
        let entries = if entries.is_empty() { comments } else { entries };
        entries.into_iter().map(without_quotes).collect()
    }

    /// Replaces CRLF by LF. In a text without any LF, as some programs write it on a Mac, each CR ends a line.
    fn end_lines_with_lf(&mut self) {
        // The text is changed in place, so that no copy stays in memory.
        let mut bytes = std::mem::take(&mut *self.0).into_bytes();
        let has_lf = bytes.contains(&b'\n');
        let mut kept = 0;
        for at in 0..bytes.len() {
            bytes[kept] = match bytes[at] {
                b'\r' if bytes.get(at + 1) == Some(&b'\n') => continue,
                b'\r' if !has_lf => b'\n',
                other => other,
            };
            kept += 1;
        }
        bytes.truncate(kept);
        *self.0 = String::from_utf8(bytes).unwrap_or_default();
    }
}

/// Reads all of `input`, and leaves no copy of it in memory. More than `limit` bytes are an error of the kind
/// [`ErrorKind::FileTooLarge`].
pub fn read_at_most(mut input: impl Read, limit: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    const FIRST_CAPACITY: usize = 4096;

    let mut content = Zeroizing::new(Vec::new());
    while content.len() <= limit {
        // A vector that grows by itself does not zeroize its old buffer.
        let capacity = (2 * content.len()).max(FIRST_CAPACITY).min(limit + 1);
        let mut larger = Zeroizing::new(Vec::with_capacity(capacity));
        larger.extend_from_slice(&content);
        content = larger;

        let room = capacity - content.len();
        if input.by_ref().take(room as u64).read_to_end(&mut content)? < room {
            return Ok(content);
        }
    }
    let message = format!("it is longer than {limit} bytes");
    Err(io::Error::new(ErrorKind::FileTooLarge, message))
}

/// Pairs of quotes that shells, spreadsheets and word processors put around a text.
const QUOTES: [(char, char); 6] = [
    ('"', '"'),
    ('\'', '\''),
    ('`', '`'),
    ('“', '”'),
    ('„', '“'),
    ('‘', '’'),
];

/// Removes white space and one pair of quotes around a string.
pub fn without_quotes(text: &str) -> &str {
    let text = text.trim();
    let inner = |(open, close): &(char, char)| text.strip_prefix(*open)?.strip_suffix(*close);
    QUOTES.iter().find_map(inner).map_or(text, str::trim)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn decoded(content: &[u8]) -> Result<String, NotText> {
        Text::decode(content).map(|text| text.as_str().to_owned())
    }

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_encodings_and_line_endings_decode_to_the_same_text() {
        let text = "{\"node\": \"Zürich 🏔\"}\nend";
        let windows = text.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");

        for content in [
            text.as_bytes().to_vec(),
            text.replace('\n', "\r").into_bytes(),
            windows.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf_16(&marked, u16::to_le_bytes),
            utf_16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decoded(&content).unwrap(), text, "{content:?}");
        }

        assert_eq!(decoded(b"").unwrap(), "");
        assert_eq!(decoded(b"a\rb\r\r\n\r").unwrap(), "a\rb\r\n\r");
    }

    #[test]
    fn invalid_bytes_and_nuls_are_refused_with_their_line() {
        let table: [(&[u8], usize); 7] = [
            (b"\r\ncity: Z\xfcrich\nstreet: Stra\xdfe", 2),
            (b"a\rb\r\xfc", 3),
            (b"a\nb\0\n\xfc", 2),
            // Half a code unit, and half a surrogate pair.
            (b"\xff\xfea\0b", 1),
            (b"\xff\xfea\0\x00\xd8", 1),
            (&utf_16("{}", u16::to_le_bytes), 1),
            (&utf_16("{}", u16::to_be_bytes), 1),
        ];
        for (content, line) in table {
            assert_eq!(decoded(content), Err(NotText { line }), "{content:?}");
        }
        assert!(decoded("a\u{fffd}b".as_bytes()).is_ok());
    }

    #[test]
    fn entries_are_lines_without_quotes_and_comments() {
        #[rustfmt::skip]
        let table: [(&str, &[&str]); 8] = [
            ("AAAA", &["AAAA"]),
            ("# web\r\n\r\n\"AAAA\"\r\n", &["AAAA"]),
            ("'A A'\n “B” \n„C“", &["A A", "B", "C"]),
            ("#token", &["#token"]),
            ("\"\"", &[""]),
            ("\"", &["\""]),
            ("\"half", &["\"half"]),
            (" \n", &[]),
        ];
        for (text, expected) in table {
            assert_eq!(
                Text::decode(text.as_bytes()).unwrap().entries(),
                expected,
                "{text:?}"
            );
        }
    }

    #[test]
    fn reading_a_file_decodes_it_or_says_why_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::write(&path, b"\xff\xfea\0\r\0\n\0").unwrap();
        assert_eq!(Text::read(&path).unwrap().as_str(), "a\n");
        fs::write(&path, b"a\n\xe4").unwrap();
        let error = Text::read(&path).unwrap_err();
        assert_eq!(
            error.to_string(),
            "line 2 is not UTF-8; save the file as UTF-8, or restore it if it is damaged"
        );
        assert_eq!(
            Text::read(dir.path().join("b")).unwrap_err().kind(),
            ErrorKind::NotFound
        );
    }

    #[test]
    fn input_is_read_up_to_its_limit_and_refused_beyond() {
        for limit in [0, 4095, 4096, 8192, 10_000] {
            let content: Vec<u8> = (0..limit).map(|at| at as u8).collect();
            assert_eq!(*read_at_most(&content[..], limit).unwrap(), content);
            let endless = read_at_most(io::repeat(b'a'), limit).unwrap_err();
            assert_eq!(endless.kind(), ErrorKind::FileTooLarge);
        }
    }

    #[test]
    fn debug_output_shows_only_the_length_of_a_text() {
        assert_eq!(format!("{:?}", Text::decode(b"secret").unwrap()), "Text(6 bytes)");
    }

    #[test]
    fn the_buffer_fits_the_text_that_expands_most() {
        let text = "€".repeat(100);
        let content = utf_16(&format!("\u{feff}{text}"), u16::to_le_bytes);
        assert_eq!(decoded(&content).unwrap(), text);
    }

    #[test]
    fn a_byte_order_mark_is_removed_only_at_the_start() {
        assert_eq!(decoded("\u{feff}a\u{feff}b".as_bytes()).unwrap(), "a\u{feff}b");
    }
}
