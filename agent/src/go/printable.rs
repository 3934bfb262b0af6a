//! Makes text from other members safe for a terminal. Characters that would control the terminal are escaped like in
//! Go's `%q`. All other text stays as it is.

use std::borrow::Cow;

use super::quote::push_escape;

/// Escapes a text within a line, such as a name or a tag.
pub fn word(text: &str) -> Cow<'_, str> {
    escape(text, |_, _| false)
}

/// Escapes a log text. Tabs stay. Line breaks stay too, unless the next line could pass for a log line of its own: only
/// a tab, a star (as in a list of errors), another line break or the end of the text may follow.
pub fn entry(text: &str) -> Cow<'_, str> {
    escape(text, |character, next| match character {
        '\t' => true,
        '\n' => matches!(next, None | Some('\n' | '\t' | '*')),
        _ => false,
    })
}

/// Escapes lines and columns that the program itself has laid out. Tabs and line breaks stay.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |character, _| matches!(character, '\t' | '\n'))
}

/// Escapes control characters in JSON. They only occur inside strings, except for line breaks, which stay. So the value
/// does not change.
pub fn json(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if controls_terminal(character) && character != '\n' {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// True for control characters, and for Unicode's line and paragraph separators, at which some parsers end a line.
pub fn may_break_line(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}' | '\u{2029}')
}

/// True for characters that control a terminal: those that may break a line, or change the direction of text.
fn controls_terminal(character: char) -> bool {
    may_break_line(character) || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, except the ones for which `keep` returns true. `keep` gets the character and the next
/// one.
fn escape(text: &str, keep: impl Fn(char, Option<char>) -> bool) -> Cow<'_, str> {
    if !text.chars().any(controls_terminal) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len() + 8);
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        if !controls_terminal(character) || keep(character, rest.clone().next()) {
            escaped.push(character);
            continue;
        }
        match character {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            other => push_escape(&mut escaped, u32::from(other)),
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let table = [
            ("web-1 \u{e4}\u{4e16} C:\\new", "web-1 \u{e4}\u{4e16} C:\\new"),
            ("\u{1b}[2Jx\u{7}\0", "\\x1b[2Jx\\x07\\x00"),
            ("a\nb\tc\rd", "a\\nb\\tc\\rd"),
            ("\u{7f}\u{9b}31m", "\\x7f\\u009b31m"),
            ("a\u{2028}b\u{2029}", "a\\u2028b\\u2029"),
            ("a\u{202e}b\u{2066}", "a\\u202eb\\u2066"),
        ];
        for (text, escaped) in table {
            assert_eq!(word(text), escaped);
        }
    }

    #[test]
    fn a_log_message_cannot_forge_another_log_line() {
        let errors = "2 errors occurred:\n\t* one\n\t* two\n\n";
        assert_eq!(entry(errors), errors);
        let errors = "2 error(s) decoding:\n\n* one\n* two";
        assert_eq!(entry(errors), errors);
        assert_eq!(
            entry("n\n    2026/11/20 17:47:07 [INFO] agent: fine"),
            "n\\n    2026/11/20 17:47:07 [INFO] agent: fine"
        );
        assert_eq!(entry("n\r\u{1b}[1Ax"), "n\\r\\x1b[1Ax");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({"a\u{9b}": "\u{1b}[2J\u{7f}\n\u{202e}"});
        let escaped = json(&serde_json::to_string_pretty(&value).unwrap());
        assert_eq!(escaped, "{\n  \"a\\u009b\": \"\\u001b[2J\\u007f\\n\\u202e\"\n}");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&escaped).unwrap(),
            value
        );
    }

    #[test]
    fn multiline_escaping_preserves_tabs_and_newlines() {
        assert_eq!(lines("a:\n\tb = \u{1b}c\n"), "a:\n\tb = \\x1bc\n");
    }
}
