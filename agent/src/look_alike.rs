//! Characters that look like quotes, spaces and hyphens. Word processors and web pages put them in place of the real
//! ones.

/// Characters that look like straight quotes.
const QUOTES: [char; 9] = ['“', '”', '„', '‟', '«', '»', '‘', '’', '‚'];

/// Characters that look like a space or are invisible.
const BLANKS: [char; 8] = [
    '\u{a0}', '\u{2007}', '\u{202f}', '\u{3000}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{feff}',
];

/// True for a curly quote or an unusual space.
pub fn is_look_alike(letter: char) -> bool {
    QUOTES.contains(&letter) || BLANKS.contains(&letter)
}

/// Names the character and tells the user what to do about it.
pub fn describe(letter: char) -> String {
    if QUOTES.contains(&letter) {
        return format!("{letter} is a curly quote; type \" instead");
    }
    let code = u32::from(letter);
    format!("there is an invisible character (U+{code:04X}) here, perhaps in place of a space; delete it")
}

/// True for the dashes and quotes that web pages and word processors put in place of ASCII ones.
pub fn is_typographic(character: char) -> bool {
    !character.is_ascii() && !character.is_alphanumeric()
}

/// Strips the leading dashes, including typographic ones. `None` if there are none.
pub fn strip_dashes(word: &str) -> Option<&str> {
    let is_dash = |character| character == '-' || is_typographic(character);
    // When a command's lines are joined, a leftover backslash makes the space part of the next flag.
    Some(
        word.trim_start()
            .strip_prefix(is_dash)?
            .trim_start_matches(is_dash),
    )
}
