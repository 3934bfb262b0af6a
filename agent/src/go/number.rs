//! Booleans and integers in Go's notation.

use std::num::IntErrorKind;

/// The reason why a text is not a boolean or number, with the text of Go's flag package.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NumberError {
    /// The text is not in Go's notation.
    #[error("parse error")]
    Syntax,
    /// The number is too large.
    #[error("value out of range")]
    Range,
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub fn parse_boolean(text: &str) -> Result<bool, NumberError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(NumberError::Syntax),
    }
}

/// Parses an integer like Go's `strconv.ParseInt` with base 0: `0x`, `0o`, `0b` or a leading `0` set the base, and
/// underscores may separate digits.
pub fn parse_integer(text: &str) -> Result<i64, NumberError> {
    let unsigned = text.trim_prefix(['-', '+']);
    let lower = unsigned.to_ascii_lowercase();
    let (base, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, lower.get(2..)),
        [b'0', b'o', ..] => (8, lower.get(2..)),
        [b'0', b'b', ..] => (2, lower.get(2..)),
        [b'0', _, ..] => (8, lower.get(1..)),
        _ => (10, Some(lower.as_str())),
    };
    let digits = digits.unwrap_or_default();

    let after_prefix = base != 10;
    let misplaced =
        digits.ends_with('_') || digits.contains("__") || (!after_prefix && digits.starts_with('_'));
    if misplaced || digits.starts_with(['-', '+']) {
        return Err(NumberError::Syntax);
    }

    let sign = if text.starts_with('-') { "-" } else { "" };
    let plain = format!("{sign}{}", digits.replace('_', ""));
    i64::from_str_radix(&plain, base).map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => NumberError::Range,
        _ => NumberError::Syntax,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_integers_in_go_notation() {
        let cases = [
            ("0", Ok(0)),
            ("-7", Ok(-7)),
            ("+7", Ok(7)),
            ("017", Ok(15)),
            ("0o17", Ok(15)),
            ("0b101", Ok(5)),
            ("0XfF", Ok(255)),
            ("1_000", Ok(1000)),
            ("0x_ff", Ok(255)),
            ("-9223372036854775808", Ok(i64::MIN)),
            ("9223372036854775808", Err(NumberError::Range)),
            ("", Err(NumberError::Syntax)),
            ("-", Err(NumberError::Syntax)),
            ("--1", Err(NumberError::Syntax)),
            ("08", Err(NumberError::Syntax)),
            ("0x", Err(NumberError::Syntax)),
            ("1__0", Err(NumberError::Syntax)),
            ("_1", Err(NumberError::Syntax)),
            ("1.0", Err(NumberError::Syntax)),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_integer(text), expected, "{text}");
        }
    }
}
