//! Decodes text files in the encodings that editors and shells use.
//!
//! Every file that a user writes is read here: keys, configuration, profiles, tags and templates. A
//! byte-order mark is removed, UTF-16 (which Windows PowerShell writes) becomes UTF-8, and lines end with LF.

use std::fmt;
use std::fs;
use std::io;
use std::path::Path;

use zeroize::Zeroizing;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The decoded content of a file. It may hold a secret, so it is zeroized on drop.
#[derive(Default, PartialEq, Eq)]
pub struct Text {
    text: Zeroizing<String>,
    damage: Option<Damage>,
}

/// A decoding error: the file is in a legacy code page, or is binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8; save the file as UTF-8")]
pub struct Damage {
    /// The first line with invalid bytes, counted from 1.
    pub line: usize,
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Text({} bytes)", self.text.len())
    }
}

impl Text {
    /// Decodes the content of a file. Invalid bytes become U+FFFD, and [`Text::damage`] reports their position.
    pub fn decode(content: &[u8]) -> Text {
        // The buffer has room for the longest result from the start. If it grew, the old buffer would stay in
        // memory with the text.
        let capacity = content.len() + content.len() / 2 + BYTE_ORDER_MARK.len_utf8();
        let mut text = Text {
            text: Zeroizing::new(String::with_capacity(capacity)),
            damage: None,
        };
        match utf_16_decoder(content) {
            Some(unit) => text.push_utf_16(content, unit),
            None => text.push_utf_8(content),
        }
        if !text.text.contains('\n') {
            text.end_lines_with_lf();
        }
        text
    }

    /// The text, with U+FFFD in place of invalid bytes.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The position of the first invalid bytes, or `None` if there are none. Never write a damaged text back to its
    /// file.
    pub fn damage(&self) -> Option<Damage> {
        self.damage
    }

    /// The text if it is valid, otherwise the position of the first invalid bytes.
    pub fn whole(self) -> Result<Zeroizing<String>, Damage> {
        self.damage.map_or(Ok(self.text), Err)
    }

    /// The non-empty lines, without surrounding quotes. Lines that begin with `#` are skipped as comments, unless the
    /// file has no other lines.
    pub fn entries(&self) -> Vec<&str> {
        let lines = self.text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty());
        let (comments, entries): (Vec<&str>, Vec<&str>) = lines.partition(|line| line.starts_with('#'));
        let entries = if entries.is_empty() { comments } else { entries };
        entries.into_iter().map(without_quotes).collect()
    }

    fn push_utf_8(&mut self, content: &[u8]) {
        for chunk in content.utf8_chunks() {
            for character in chunk.valid().chars() {
                self.push(character);
            }
            if !chunk.invalid().is_empty() {
                self.push_damaged();
            }
        }
    }

    fn push_utf_16(&mut self, content: &[u8], unit: fn([u8; 2]) -> u16) {
        let (pairs, rest) = content.as_chunks::<2>();
        for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
            match character {
                Ok(character) => self.push(character),
                Err(_) => self.push_damaged(),
            }
        }
        if !rest.is_empty() {
            self.push_damaged();
        }
    }

    fn push(&mut self, character: char) {
        if character == BYTE_ORDER_MARK && self.text.is_empty() {
            return;
        }
        if character == '\n' && self.text.ends_with('\r') {
            self.text.pop();
        }
        self.text.push(character);
    }

    /// Ends lines with LF if each line ends with CR, as some programs write them on a Mac.
    fn end_lines_with_lf(&mut self) {
        // The text is changed in place, so that no copy stays in memory.
        let mut bytes = std::mem::take(&mut *self.text).into_bytes();
        for byte in bytes.iter_mut().filter(|byte| **byte == b'\r') {
            *byte = b'\n';
        }
        *self.text = String::from_utf8(bytes).unwrap_or_default();
    }

    fn push_damaged(&mut self) {
        let line = || 1 + self.text.matches('\n').count();
        self.damage = self.damage.or_else(|| Some(Damage { line: line() }));
        self.text.push(char::REPLACEMENT_CHARACTER);
    }
}

/// Reads a text file, as [`fs::read_to_string`] does, in any encoding that [`Text::decode`] knows.
pub fn read(path: &Path) -> io::Result<String> {
    let content = Zeroizing::new(fs::read(path)?);
    let text = Text::decode(&content).whole();
    text.map(|mut text| std::mem::take(&mut *text))
        .map_err(|damage| io::Error::new(io::ErrorKind::InvalidData, damage))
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

/// Detects UTF-16, and returns the function that decodes a code unit. Without a byte-order mark, the zero byte of the
/// first character gives the byte order.
fn utf_16_decoder(content: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match content {
        [0xff, 0xfe, ..] | [1..=u8::MAX, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=u8::MAX, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_and_line_endings_decode_to_the_same_text() {
        let text = "{\"node\": \"Zürich 🏔\"}\nend";
        let windows = text.replace('\n', "\r\n");
        let utf_16 = |text: &str, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(bytes).collect()
        };
        let marked = format!("\u{feff}{windows}");

        for content in [
            text.as_bytes().to_vec(),
            text.replace('\n', "\r").into_bytes(),
            windows.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf_16(&marked, u16::to_le_bytes),
            utf_16(&marked, u16::to_be_bytes),
            utf_16(text, u16::to_le_bytes),
            utf_16(text, u16::to_be_bytes),
        ] {
            let read = Text::decode(&content);
            assert_eq!((read.as_str(), read.damage()), (text, None), "{content:?}");
        }

        assert_eq!(Text::decode(b""), Text::default());
        assert_eq!(Text::decode(b"a\rb\r\r\n\r").as_str(), "a\rb\r\n\r");
    }

    #[test]
    fn a_legacy_code_page_is_noticed_with_its_line() {
        let cp1252 = b"\r\ncity: Z\xfcrich\nstreet: Stra\xdfe";
        let read = Text::decode(cp1252);
        assert_eq!(read.as_str(), "\ncity: Z\u{fffd}rich\nstreet: Stra\u{fffd}e");
        assert_eq!(read.damage(), Some(Damage { line: 2 }));
        assert_eq!(read.whole(), Err(Damage { line: 2 }));

        // Half a code unit, and half a surrogate pair.
        for utf_16 in [&b"\xff\xfea\0b"[..], b"\xff\xfea\0\x00\xd8"] {
            assert_eq!(Text::decode(utf_16).damage(), Some(Damage { line: 1 }));
        }
        let sent = "a\u{fffd}b";
        assert_eq!(Text::decode(sent.as_bytes()).damage(), None);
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
            assert_eq!(Text::decode(text.as_bytes()).entries(), expected, "{text:?}");
        }
    }

    #[test]
    fn reading_a_file_refuses_damaged_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        fs::write(&path, b"\xff\xfea\0\r\0\n\0").unwrap();
        assert_eq!(read(&path).unwrap(), "a\n");
        fs::write(&path, b"a\n\xe4").unwrap();
        let error = read(&path).unwrap_err();
        assert_eq!(error.to_string(), "line 2 is not UTF-8; save the file as UTF-8");
        assert_eq!(
            read(&dir.path().join("b")).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn debug_output_shows_only_the_length_of_a_text() {
        assert_eq!(format!("{:?}", Text::decode(b"secret")), "Text(6 bytes)");
    }

    /// A buffer that grows doubles, and leaves a copy of the secret in memory.
    #[test]
    fn the_buffer_fits_the_text_that_expands_most() {
        let text = format!("{BYTE_ORDER_MARK}{}", "€".repeat(100));
        let content: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let decoded = Text::decode(&content).text;
        assert!((300..320).contains(&decoded.capacity()), "{}", decoded.capacity());
    }

    #[test]
    fn a_byte_order_mark_is_removed_only_at_the_start() {
        assert_eq!(
            Text::decode("\u{feff}a\u{feff}b".as_bytes()).as_str(),
            "a\u{feff}b"
        );
    }
}
