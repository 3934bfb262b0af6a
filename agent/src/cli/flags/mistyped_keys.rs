//! Finds key flags that the flag parser would miss, so that a typo on the command line cannot turn encryption off.

use std::ffi::{OsStr, OsString};

use clap::Command;

use crate::cli::flags;
use crate::daemon::config::options::{ENCRYPTION_KEY_OPTIONS, Entry, PLAINTEXT_ADVICE, TABLE};
use crate::look_alike::strip_dashes;
use fyrd_runtime::problem::Problem;

/// Fails if a key flag would become the value of another flag. Call this before the parser, whose errors quote values.
pub fn reject_if_taken_as_value(command: &Command, words: &[OsString]) -> Result<(), Problem> {
    let mut rest = words.iter();
    while let Some(word) = rest.next()
        && let Some(flag) = flags::find(command, word)
    {
        let name = flag.get_id().as_str();
        if !flags::is_boolean(flag)
            && !word.as_encoded_bytes().contains(&b'=')
            && let Some(next) = rest.next()
            && let Some(key_flag) = intended_key_flag(next)
        {
            return Err(format!(
                "-{name} has no value, so it would take -{key_flag} as its value. Give -{name} a \
                 value, or remove it; an unset shell variable can cause this. {PLAINTEXT_ADVICE}"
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
        if let Some(key_flag) = intended_key_flag(word) {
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

/// The option whose flag this argument is meant to be, whatever kind of dash it begins with.
pub fn intended_option(word: &OsStr) -> Option<&'static Entry> {
    let text = word.to_string_lossy();
    let name = strip_dashes(&text)?.split('=').next()?;
    TABLE
        .iter()
        .find(|entry| !entry.flag.is_empty() && entry.flag == name)
}

fn intended_key_flag(word: &OsStr) -> Option<&'static str> {
    key_flag(intended_option(word)?.flag)
}

fn key_flag(name: &str) -> Option<&'static str> {
    let entry = TABLE.iter().find(|entry| entry.flag == name)?;
    ENCRYPTION_KEY_OPTIONS.contains(&entry.key).then_some(entry.flag)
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
}
