//! Hides encryption keys in messages about the command line and the configuration. Such messages quote values, and
//! any value can be a misplaced key, so they are filtered on their way out.

use std::collections::HashSet;
use std::sync::LazyLock;

use fyrd_keys::Key;
use fyrd_runtime::problem::Problem;
use regex::{Captures, Regex};

use crate::pattern::pattern;

/// The text, with a placeholder for each word that looks like a key.
pub fn hide_keys(text: &str) -> String {
    // A seed is read as NAME/HOST, so an error about one also quotes the part of a key after its first slash.
    let keys = BASE64_WORD.captures_iter(text).filter(is_key);
    let tails: HashSet<&str> = keys
        .filter_map(|key| Some(key.name("symbols")?.as_str().split_once('/')?.1))
        .collect();

    let hidden = BASE64_WORD.replace_all(text, |found: &Captures<'_>| {
        if is_key(found) || tails.contains(&found["symbols"]) {
            format!("{}{PLACEHOLDER}", &found["escape"])
        } else {
            found[0].to_owned()
        }
    });
    hidden.into_owned()
}

/// Applies [`hide_keys`] to an error's text, causes and advice.
pub fn hide_keys_in(problem: Problem) -> Problem {
    let causes = problem.causes().iter().map(|cause| hide_keys(cause));
    let hidden = Problem::from(hide_keys(&problem.to_string())).with_causes(causes);
    match problem.advice() {
        Some(advice) => hidden.with_advice(hide_keys(advice)),
        None => hidden,
    }
}

/// True if the text begins with a valid key that is unlikely to be a path or a name. Anything may follow the key.
pub fn starts_with_key(text: &str) -> bool {
    let base64 = text.trim_prefix(CIPHER_PREFIX);
    BASE64_WORD
        .captures(base64)
        .is_some_and(|word| base64.starts_with(&word[0]) && is_key(&word) && Key::parse(&word[0]).is_ok())
}

/// Paths and names can be valid base64, too. But they have no padding, and few capitals or few small letters.
fn is_key(word: &Captures<'_>) -> bool {
    let symbols = &word["symbols"];
    // After a shorter word, `=` is an assignment or a comparison.
    let is_padded = match &word["padding"] {
        "==" => symbols.len() >= SYMBOLS_OF_16_BYTES,
        "=" => symbols.len() >= SYMBOLS_OF_32_BYTES,
        _ => false,
    };
    let has_enough = |is_of_case: fn(&u8) -> bool| symbols.bytes().filter(is_of_case).count() >= LETTERS_MIN;
    let has_both_cases = has_enough(u8::is_ascii_uppercase) && has_enough(u8::is_ascii_lowercase);
    is_padded || has_both_cases && Key::parse(symbols).is_ok()
}

/// Matches a word of base64. In a quoted value, an escape such as `\n` can precede it.
static BASE64_WORD: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?<escape>\\[nrt]|\\u[0-9a-f]{4}|)(?<symbols>[A-Za-z0-9+/_-]+)(?<padding>={0,2})")
});

const PLACEHOLDER: &str = "<hidden key>";
const CIPHER_PREFIX: &str = "chacha20poly1305:";

/// The lengths of keys in base64, without padding.
const SYMBOLS_OF_16_BYTES: usize = 22;
const SYMBOLS_OF_32_BYTES: usize = 43;

/// The number of letters of each case from which a word without padding counts as a key.
const LETTERS_MIN: usize = 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_hidden_whatever_surrounds_it() {
        for key in [
            "kW9qBzL3yXv0T2m/8sRdGg==",
            "kW9qBzL3yXv0T2m_8sRdGg",
            "b0Zr4yQmW1Xh7uKpTgD2sVn9LcJeA6Rf",
            "AAAAAAAAAAAAAAAAAAAAAA==",
            "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
            "ABCDEabcde000000000000",
        ] {
            for text in [
                "@",
                "open @: '@'",
                "[@ @]",
                "-encrypt=@,a",
                "chacha20poly1305:@",
                r#""a\n@""#,
                r#""a\u00a0@""#,
            ] {
                assert_eq!(hide_keys(&text.replace('@', key)), text.replace('@', PLACEHOLDER));
            }
        }
    }

    #[test]
    fn the_host_part_of_a_key_that_is_read_as_a_seed_is_hidden() {
        assert_eq!(
            hide_keys("kW9/BzL3yXv0T2m/8sRdGg==: lookup BzL3yXv0T2m/8sRdGg==: no such host"),
            "<hidden key>: lookup <hidden key>: no such host"
        );
    }

    #[test]
    fn paths_and_names_stay_visible() {
        for text in [
            "/run/secrets/gossipkey",
            "/opt/Acme/bin/encrypt1",
            "/Users/Bob/Library/Application/Fyrd/Config",
            "FYRD_BROADCAST_TIMEOUT=-1s",
            "ABCDabcde0000000000000",
            "ABCDEabcd0000000000000",
            r"C:\temp\a-long-name-of-a-directory",
            "a==b",
        ] {
            assert_eq!(hide_keys(text), text);
        }
    }

    #[test]
    fn keys_are_hidden_in_the_causes_and_the_advice_of_an_error() {
        let problem = |text: &str| {
            Problem::from(text)
                .with_causes([text.to_owned()])
                .with_advice(text)
        };
        assert_eq!(
            hide_keys_in(problem("kW9qBzL3yXv0T2mN8sRdGg==")),
            problem(PLACEHOLDER)
        );
    }
}
