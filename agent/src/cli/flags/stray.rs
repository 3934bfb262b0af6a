//! An argument of `agent` that is not a flag. As in Serf, the agent ignores it and all later arguments.

use std::ffi::{OsStr, OsString};
use std::fmt;

use super::{Flags, mistyped_keys, powershell};
use crate::daemon::config::options::PLAINTEXT_ADVICE;
use crate::look_alike::is_typographic;

/// The first ignored argument. It is displayed by its position if it could be a key.
pub struct StrayArgument<'a> {
    word: &'a OsStr,
    /// The arguments that the parser has read.
    pub before: &'a [OsString],
    /// This argument and all later ones.
    ignored: &'a [OsString],
    /// The first key flag among the ignored arguments.
    pub key_flag: Option<&'static str>,
}

impl<'a> StrayArgument<'a> {
    /// Finds the first ignored argument among the `words` from which `flags` were parsed.
    pub fn find(words: &'a [OsString], flags: &Flags) -> Option<StrayArgument<'a>> {
        let (before, ignored) = words.split_at(words.len() - flags.words().len());
        Some(StrayArgument {
            word: ignored.first()?,
            before,
            ignored,
            key_flag: mistyped_keys::find(ignored),
        })
    }

    /// The reason not to start, if a split flag would make the agent run without its key.
    pub fn refusal(&self) -> Option<String> {
        let key_flag = self.key_flag?;
        powershell::looks_split(self.before.last()?, self.word).then(|| {
            format!(
                "{self} is not a flag, so -{key_flag} after it would be ignored. PowerShell splits an \
                 unquoted flag at '.' or '['; put each such flag in quotes, as in \"-bind=10.0.0.1\""
            )
        })
    }

    /// The reason not to start unless another flag, a variable or a config file gives a key.
    pub fn error_unless_encrypted(&self) -> Option<String> {
        let key_flag = self.key_flag?;
        let cause = if self.before.last().is_some_and(|word| word == "--") {
            "'--' ends the flags. Remove it".to_owned()
        } else if self.word.is_empty() {
            format!("argument {} is empty. Remove it", self.before.len() + 1)
        } else if self.lacks_hyphen() {
            format!(
                "{self} does not begin with an ASCII hyphen. Type '-' before the flag's name, and nothing else"
            )
        } else {
            format!(
                "{self} is not a flag. Write a boolean as in -rejoin=true, repeat a flag for each of its values, and \
                 quote values with spaces"
            )
        };

        Some(format!(
            "Refusing to start without encryption: -{key_flag} would be ignored, because {cause}. \
             {PLAINTEXT_ADVICE}"
        ))
    }

    /// The warning of an agent that starts anyway.
    pub fn warning(&self) -> String {
        let including = self.key_flag.map(|flag| format!(", including -{flag}"));
        let mut sentences = vec![format!(
            "{self} is not a flag; ignoring it and all later arguments{}",
            including.unwrap_or_default()
        )];
        sentences.push(self.dash_advice().unwrap_or_else(|| QUOTE_ADVICE.to_owned()));
        sentences.extend(self.ignored_config());
        sentences.join(". ")
    }

    /// Names the character that stands in place of the hyphen, if the argument is otherwise a flag.
    pub fn dash_advice(&self) -> Option<String> {
        let flag = mistyped_keys::intended_option(self.word)?.flag;
        let first = self.word.to_string_lossy().chars().next()?;
        let code = u32::from(first);
        is_typographic(first).then(|| {
            format!(
                "The flag begins with {first:?} (U+{code:04X}); retype it as -{flag}, with an ASCII hyphen"
            )
        })
    }

    /// Says that a config file is among the ignored arguments, because it may hold the key.
    fn ignored_config(&self) -> Option<String> {
        self.ignored.iter().find_map(|word| {
            let flag = mistyped_keys::intended_option(word)?.flag;
            let source = match flag {
                "config-file" => "file",
                "config-dir" => "directory",
                _ => return None,
            };
            Some(format!(
                "The {source} given with -{flag} is ignored, and so is any encryption key in it"
            ))
        })
    }

    fn lacks_hyphen(&self) -> bool {
        self.word.to_string_lossy().starts_with(is_typographic)
            || mistyped_keys::find(&[self.word.to_owned()]).is_some()
    }
}

impl fmt::Display for StrayArgument<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = self.word.to_string_lossy();
        // Part of a key can be short, but base64 has many capital letters.
        if word.len() >= KEY_CHARS_MIN || word.contains(char::is_uppercase) {
            write!(f, "argument {}", self.before.len() + 1)
        } else {
            write!(f, "'{word}'")
        }
    }
}

const QUOTE_ADVICE: &str = "If it is part of the previous flag, put that whole flag in quotes";

/// The length of 16 bytes in base64, without padding.
const KEY_CHARS_MIN: usize = 22;
