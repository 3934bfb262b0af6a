//! Shows names and values from other hosts in messages.

use std::sync::LazyLock;

use regex::Regex;

/// Escapes quotes, backslashes, and control and invisible characters. Unlike [`str::escape_debug`], it keeps combining
/// marks, which are the vowels of scripts such as Devanagari and Thai.
pub fn escaped(text: &str) -> String {
    static VISIBLE_MARK: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\pM--\p{Default_Ignorable_Code_Point}]").expect("a constant pattern"));

    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        if !letter.is_ascii() && VISIBLE_MARK.is_match(letter.encode_utf8(&mut [0; 4])) {
            shown.push(letter);
        } else {
            shown.extend(letter.escape_debug());
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_any_script_stay_readable() {
        for name in ["web-1", "हिन्दी", "ที่นี่", "cafe\u{301}", "東京"] {
            assert_eq!(escaped(name), name);
        }
    }

    #[test]
    fn characters_that_could_mislead_are_escaped() {
        assert_eq!(
            escaped("'\n\u{1b}\u{202e}\u{200b}\u{fe0f}\\"),
            r"\'\n\u{1b}\u{202e}\u{200b}\u{fe0f}\\"
        );
    }
}
