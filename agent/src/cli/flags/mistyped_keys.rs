//! Finds key flags that the flag parser would miss, so that a typo on the command line cannot turn encryption off.

use std::ffi::{OsStr, OsString};

use clap::Command;

use crate::cli::flags;
use crate::daemon::config::options::{ENCRYPTION_KEY_OPTIONS, TABLE};
use fyrd_runtime::problem::Problem;

/// Appended to each error, because the other hosts may have been started with the same typo.
pub const PLAINTEXT_ADVICE: &str =
    "If the cluster runs in plaintext, remove the key flag too, or this host will be isolated";

/// Fails if a key flag would become the value of another flag. Call this before the parser, whose errors quote values.
pub fn reject_if_taken_as_value(command: &Command, words: &[OsString]) -> Result<(), Problem> {
    let mut rest = words.iter();
    while let Some(word) = rest.next()
        && let Some(flag) = flags::find(command, word)
    {
        let name = flag.get_id().as_str();
        let mut value = word;
        if !flags::is_boolean(flag)
            && !word.as_encoded_bytes().contains(&b'=')
            && let Some(next) = rest.next()
        {
            if let Some(key_flag) = intended_key_flag(next) {
                return Err(format!(
                    "-{name} has no value, so it would take -{key_flag} as its value. Give -{name} a \
                     value, or remove it; an unset shell variable can cause this. {PLAINTEXT_ADVICE}"
                )
                .into());
            }
            value = next;
        }

        // A handler's command may have quotes and flags of its own.
        if name != "event-handler"
            && let Some(key_flag) = key_flag_after_quote(value)
        {
            return Err(format!(
                "the value of -{name} contains a quote followed by -{key_flag}, which would be ignored. \
                 On Windows, a backslash before the closing quote escapes it; remove that backslash. \
                 {PLAINTEXT_ADVICE}"
            )
            .into());
        }
    }
    Ok(())
}

/// The first key flag among arguments that the parser ignores, even if it has lost its hyphen.
pub fn find(words: &[OsString]) -> Option<&'static str> {
    let mut is_tag = false;
    for word in words {
        if let Some(key_flag) = intended_key_flag(word).or_else(|| key_flag_after_quote(word)) {
            return Some(key_flag);
        }
        let text = word.to_string_lossy();
        if !is_tag
            && let Some((name, _)) = text.trim_start().split_once('=')
            && let Some(key_flag) = key_flag(name)
        {
            return Some(key_flag);
        }
        is_tag = strip_dashes(&text) == Some("tag");
    }
    None
}

/// True for the dashes and quotes that web pages and word processors put in place of ASCII ones.
pub fn is_typographic(character: char) -> bool {
    !character.is_ascii() && !character.is_alphanumeric()
}

/// The agent's flag that this argument is meant to be, whatever kind of dash it begins with.
pub fn intended_flag(word: &OsStr) -> Option<&'static str> {
    let text = word.to_string_lossy();
    let name = strip_dashes(&text)?.split('=').next()?;
    let mut flags = TABLE.iter().map(|entry| entry.flag);
    flags.find(|flag| !flag.is_empty() && *flag == name)
}

fn intended_key_flag(word: &OsStr) -> Option<&'static str> {
    key_flag(intended_flag(word)?)
}

/// Strips the leading dashes, including typographic ones. `None` if there are none.
fn strip_dashes(word: &str) -> Option<&str> {
    let is_dash = |character| character == '-' || is_typographic(character);
    // When a command's lines are joined, a leftover backslash makes the space part of the next flag.
    Some(
        word.trim_start()
            .strip_prefix(is_dash)?
            .trim_start_matches(is_dash),
    )
}

fn key_flag(name: &str) -> Option<&'static str> {
    let entry = TABLE.iter().find(|entry| entry.flag == name)?;
    ENCRYPTION_KEY_OPTIONS.contains(&entry.key).then_some(entry.flag)
}

/// Windows passes `-handler-dir="C:\dir\" -encrypt=KEY` as one argument with a quote in it.
fn key_flag_after_quote(word: &OsStr) -> Option<&'static str> {
    if !cfg!(windows) {
        return None;
    }
    let word = word.to_string_lossy();
    let (_, swallowed) = word.split_once('"')?;
    swallowed
        .split([' ', '\t', '"'])
        .find_map(|part| intended_key_flag(part.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::agent;

    /// `|` separates the arguments.
    fn is_refused(line: &str) -> bool {
        let words: Vec<OsString> = line.split('|').map(OsString::from).collect();
        reject_if_taken_as_value(&agent::define(), &words).is_err()
    }

    #[test]
    fn an_encryption_flag_consumed_as_the_value_of_the_preceding_flag_is_rejected() {
        assert!(is_refused("-node|a|-rejoin|--tag|--keyring-file|ring"));
        assert!(is_refused("-event-handler|-encrypt-file=key"));
        for line in [
            "-rejoin|-encrypt=KEY",
            "-node=|-encrypt=KEY",
            "-node||-encrypt=KEY",
            "-node|-tag|-encrypt=KEY",
            "-tag=-encrypt=yes",
            "-tag|encrypt=yes",
            "-tag|-encrypted=yes",
            "--|-tag|-encrypt=KEY",
        ] {
            assert!(!is_refused(line), "{line}");
        }
    }

    #[test]
    fn an_encryption_flag_swallowed_by_an_escaped_quote_is_rejected_on_windows() {
        for line in [
            r#"-handler-dir=C:\dir" -encrypt=KEY"#,
            r#"-snapshot|C:\a b" -rejoin --keyring-file ring"#,
        ] {
            assert_eq!(is_refused(line), cfg!(windows), "{line}");
            assert_eq!(find(&[line.into()]).is_some(), cfg!(windows), "{line}");
        }
        for line in [
            r#"-event-handler="C:\a b\backup.exe" -encrypt"#,
            r#"-tag=flags=a -encrypt "b""#,
            r#"-handler-dir=C:\dir" -rejoin"#,
        ] {
            assert!(!is_refused(line), "{line}");
        }
    }
}
