//! Regular expressions that are built into the binary.

use regex::Regex;

/// Compiles a pattern that is known to be valid.
pub fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a fixed pattern is valid")
}
