//! Go's notations for values: `%q` and `%#v`.

use std::fmt::Write;
use std::sync::LazyLock;

use regex::Regex;

/// A string in double quotes, escaped like Go's `strconv.Quote`.
pub fn quote(text: &str) -> String {
    let mut quoted = String::from("\"");
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            '\u{7}' => quoted.push_str("\\a"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{b}' => quoted.push_str("\\v"),
            _ if is_printable(character) => quoted.push(character),
            _ => push_escape(&mut quoted, u32::from(character)),
        }
    }
    quoted.push('"');
    quoted
}

/// A byte slice in Go's notation `%#v`, with the type name that Go shows in this place. An empty slice is written as
/// nil, because Serf sends empty payloads as nil.
pub fn bytes(type_name: &str, bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "<nil>".to_owned();
    }
    let mut shown = format!("{type_name}{{");
    for (index, byte) in bytes.iter().enumerate() {
        let comma = if index == 0 { "" } else { ", " };
        // Writing to a String cannot fail.
        let _ = write!(shown, "{comma}{byte:#x}");
    }
    shown.push('}');
    shown
}

pub(super) fn push_escape(quoted: &mut String, code: u32) {
    // Writing to a String cannot fail.
    let _ = match code {
        0..=0x7f => write!(quoted, "\\x{code:02x}"),
        0x80..=0xffff => write!(quoted, "\\u{code:04x}"),
        _ => write!(quoted, "\\U{code:08x}"),
    };
}

/// True if Go prints this character as it is: a letter, a mark, a number, punctuation, a symbol or the ASCII space.
fn is_printable(character: char) -> bool {
    static PRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").expect("a constant pattern"));

    // Most runs never need to compile the pattern.
    if character.is_ascii() {
        return !character.is_ascii_control();
    }
    PRINTABLE.is_match(character.encode_utf8(&mut [0; 4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_as_go_does() {
        let cases = [
            ("", r#""""#),
            ("plain 'text'", r#""plain 'text'""#),
            ("a\"b\\c", r#""a\"b\\c""#),
            ("\u{7}\u{8}\u{c}\n\r\t\u{b}", r#""\a\b\f\n\r\t\v""#),
            ("\u{1}\u{7f}", r#""\x01\x7f""#),
            ("\u{e4}\u{4e16}", "\"\u{e4}\u{4e16}\""),
            ("\u{a0}\u{200b}", r#""\u00a0\u200b""#),
            ("e\u{301}", "\"e\u{301}\""),
            ("\u{10ffff}", r#""\U0010ffff""#),
        ];
        for (text, expected) in cases {
            assert_eq!(quote(text), expected);
        }
    }

    #[test]
    fn byte_slices_are_formatted_as_go_literals() {
        assert_eq!(bytes("[]byte", b"p\0"), "[]byte{0x70, 0x0}");
        assert_eq!(bytes("[]byte", b""), "<nil>");
    }
}
