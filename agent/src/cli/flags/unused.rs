//! Refuses the arguments that Go's flag parser would drop or misread. One of them may hold the key, or choose the agent.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};
use fyrd_runtime::problem::Problem;

use super::{FlagError, Flags, SECRET_FLAGS, find, powershell};
use crate::daemon::config::options::{PLAINTEXT_ADVICE, may_provide_key};
use crate::look_alike::{is_typographic, strip_dashes};

impl Flags {
    /// Fails if there is a positional argument. `line` is what these flags were parsed from.
    ///
    /// Final arguments that are empty or repeat the last value, as in `-rejoin true`, change nothing and pass.
    pub(in crate::cli) fn refuse_arguments(
        &self,
        define: fn() -> Command,
        line: &[OsString],
    ) -> Result<(), Problem> {
        let last_value = self.given.last().map_or("", |(_, value)| value);
        if self
            .words
            .iter()
            .all(|word| word.is_empty() || word == last_value)
        {
            return Ok(());
        }

        let before = &line[..line.len() - self.words.len()];
        let first = &self.words[0];
        let follows_secret = self
            .given
            .last()
            .is_some_and(|(name, _)| SECRET_FLAGS.contains(&&**name));
        let mut message = match quotable(first) {
            Some(word) if !follows_secret => format!("'{word}' is not a flag"),
            _ => format!("argument {} is not a flag", before.len() + 1),
        };
        let command = define();
        if let Some(lost) = self.words.iter().find_map(|word| intended_flag(&command, word)) {
            message += &format!(", so -{lost} would be ignored");
        }
        message += &format!(". {}", advice(before.last(), first));

        let is_agent = find(&command, "-encrypt".as_ref()).is_some();
        if is_agent
            && self
                .words
                .iter()
                .any(|word| may_provide_key(&word.to_string_lossy()))
        {
            message += &format!(". {PLAINTEXT_ADVICE}");
        }
        Err(message.into())
    }
}

/// Fails if the separate value of the flag `name` is another flag. The error omits that flag's value, which may be a secret.
pub(super) fn refuse_flag_as_value(command: &Command, name: &str, value: &OsStr) -> Result<(), FlagError> {
    let Some(taken) = find(command, value).and_then(Arg::get_long) else {
        return Ok(());
    };
    let mut message = format!(
        "-{name} has no value, so it would take -{taken} as its value. Write -{name}=VALUE, or remove it; an unset \
         shell variable can cause this"
    );
    if may_provide_key(taken) {
        message += &format!(". {PLAINTEXT_ADVICE}");
    }
    Err(FlagError::FlagAsValue(message))
}

/// The flag that this argument is meant to be, whatever kind of dash it begins with.
fn intended_flag<'a>(command: &'a Command, word: &OsStr) -> Option<&'a str> {
    let flag = format!("-{}", strip_dashes(&word.to_string_lossy())?);
    find(command, flag.as_ref())?.get_long()
}

/// The argument, unless it is empty or could be a key.
fn quotable(word: &OsStr) -> Option<&str> {
    /// The length of 16 bytes in base64, without padding.
    const KEY_CHARS_MIN: usize = 22;

    // Part of a key can be short, but base64 has many capital letters.
    let is_harmless =
        |word: &&str| (1..KEY_CHARS_MIN).contains(&word.len()) && !word.contains(char::is_uppercase);
    word.to_str().filter(is_harmless)
}

fn advice(previous: Option<&OsString>, word: &OsStr) -> String {
    let advice = match word.to_string_lossy().chars().next() {
        _ if previous.is_some_and(|previous| previous == "--") => "'--' ends the flags; remove it",
        None => "It is empty; remove it",
        Some(first) if is_typographic(first) => {
            let code = u32::from(first);
            return format!("It begins with {first:?} (U+{code:04X}); retype that as an ASCII hyphen");
        }
        _ if previous.is_some_and(|previous| powershell::looks_split(previous, word)) => {
            "PowerShell splits an unquoted flag at '.' or '['; put each such flag in quotes, as in \"-bind=10.0.0.1\""
        }
        _ => {
            "This command takes only flags: write each as -NAME=VALUE, repeat it for several values, and quote \
             values with spaces"
        }
    };
    advice.to_owned()
}
