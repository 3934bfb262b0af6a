//! Characters that look like quotes and spaces. Word processors and web pages put them in place of the real ones.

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
