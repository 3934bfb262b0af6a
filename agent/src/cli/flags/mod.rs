//! Go's flag syntax, which Serf's command line has, as an adapter over clap.
//!
//! A command declares its flags as a [`clap::Command`], with the functions below. [`parse`] parses the arguments by
//! Go's rules, with Go's error messages, and passes them to clap in an unambiguous form. Unlike Go, it refuses a flag
//! that would have no effect.

pub(super) mod powershell;
mod unused;

use std::any::TypeId;
use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::go;
use crate::hidden_keys::hide_keys;
use crate::suggest::suggest;

/// A boolean flag. It is true when given, and a value must be attached with `=`.
pub fn boolean(name: &'static str, help: &'static str) -> Arg {
    scalar(name, help).value_parser(go::parse_boolean)
}

/// A flag with a string. If the flag is repeated, the last value counts.
pub fn string(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    scalar(name, help).value_name(value_name)
}

/// A flag with an integer, in Go's notation.
pub fn integer(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    scalar(name, help)
        .value_name(value_name)
        .value_parser(go::parse_integer)
}

/// A flag with a duration, in Go's notation.
pub fn duration(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    scalar(name, help)
        .value_name(value_name)
        .value_parser(str::parse::<go::Duration>)
}

/// A flag that can be repeated. All its values are kept.
pub fn list(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    string(name, value_name, help).action(ArgAction::Append)
}

fn scalar(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::Set)
}

/// The flags and positional arguments of a command line.
#[derive(Debug)]
pub struct Flags {
    matches: ArgMatches,
    words: Vec<OsString>,
    /// The name and the value of each flag, in the order of the command line.
    given: Vec<(String, String)>,
}

impl Flags {
    /// True if a boolean flag is given without `=false`.
    pub fn is_set(&self, name: &str) -> bool {
        self.boolean(name).unwrap_or(false)
    }

    /// The value of a boolean flag; `None` if it is not given.
    pub fn boolean(&self, name: &str) -> Option<bool> {
        self.matches.get_one(name).copied()
    }

    /// The value of a string flag, which may be empty; `None` if it is not given.
    pub fn string(&self, name: &str) -> Option<&str> {
        self.matches.get_one::<String>(name).map(String::as_str)
    }

    /// The value of an integer flag; `None` if it is not given.
    pub fn integer(&self, name: &str) -> Option<i64> {
        self.matches.get_one(name).copied()
    }

    /// The value of a duration flag; `None` if it is not given.
    pub fn duration(&self, name: &str) -> Option<go::Duration> {
        self.matches.get_one(name).copied()
    }

    /// The values of a list flag, in the order of the command line.
    pub fn list(&self, name: &str) -> Vec<String> {
        self.matches
            .get_many::<String>(name)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    /// The values of a flag of any kind, as written on the command line.
    pub fn texts(&self, name: &str) -> impl Iterator<Item = &str> {
        let given = self.matches.get_raw(name).into_iter().flatten();
        given.filter_map(OsStr::to_str)
    }

    /// The values of several list flags, in the order of the command line.
    pub fn lists_in_order(&self, names: &[&str]) -> Vec<String> {
        let mut values: Vec<(usize, &String)> = Vec::new();
        for name in names {
            let indices = self.matches.indices_of(name).into_iter().flatten();
            values.extend(indices.zip(self.matches.get_many::<String>(name).into_iter().flatten()));
        }
        values.sort();
        values.into_iter().map(|(_, value)| value.clone()).collect()
    }

    /// The positional arguments.
    pub fn words(&self) -> &[OsString] {
        &self.words
    }

    /// The name and the value of each flag, including those that a later one overrides.
    pub fn given(&self) -> &[(String, String)] {
        &self.given
    }
}

/// The reason why the arguments are not valid flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagError {
    /// A spelling of `-h` that only the flag parser recognises. The command prints its usage, but no error.
    Help,
    /// The command does not have the flag with this name.
    Unknown(String),
    /// A flag lacks its value, and would take the next flag. The line quotes no value.
    FlagAsValue(String),
    /// Another error, with the line that Go prints for it.
    Bad(String),
}

impl FlagError {
    /// The line that Go prints, if it prints one.
    pub fn line(&self) -> Option<String> {
        match self {
            FlagError::Help => None,
            FlagError::Unknown(name) => Some(format!("flag provided but not defined: -{name}")),
            FlagError::FlagAsValue(line) | FlagError::Bad(line) => Some(line.clone()),
        }
    }

    /// The error for an interactive user, which suggests the most similar flag.
    pub fn hint(&self, command: &Command) -> Option<String> {
        let FlagError::Unknown(name) = self else {
            return self.line();
        };
        let known = command.get_arguments().filter_map(Arg::get_long);
        Some(match suggest(name, known) {
            Some(suggestion) => format!("unknown flag -{name}; did you mean -{suggestion}?"),
            None => format!("unknown flag -{name}"),
        })
    }
}

/// Parses the arguments after the command's name. Parsing stops at the first error, at the first argument that is not a
/// flag, or after `--`.
///
/// One of the command's flags among the positional arguments is an error, unless `--` precedes it.
pub fn parse(command: Command, words: &[OsString]) -> Result<Flags, FlagError> {
    let late = after_leading_flags(&command, words);
    let end = late.iter().position(|word| word == "--");
    let mut unprotected = late.iter().take(end.unwrap_or(late.len()));
    if let Some(name) = unprotected.find_map(|word| find(&command, word)?.get_long()) {
        return Err(FlagError::Bad(format!(
            "-{name} follows an argument, so it would have no effect; put flags first, or write -- before an \
             argument that only looks like a flag"
        )));
    }

    let mut flags = parse_leading(command, words)?;
    // A last `--` is an argument, such as a payload.
    if let Some(end) = end.filter(|end| end + 1 < flags.words.len()) {
        flags.words.remove(end);
    }
    Ok(flags)
}

/// Like [`parse`], for a command that takes no positional arguments.
pub(super) fn parse_only_flags(define: fn() -> Command, words: &[OsString]) -> Result<Flags, super::Failure> {
    let flags = parse_leading(define(), words)?;
    let checked = flags.refuse_arguments(define, words);
    checked.map_err(|problem| super::Failure::error(problem.about("Error")))?;
    Ok(flags)
}

/// The flag of the command that this argument names, with or without a value.
pub(super) fn find<'a>(command: &'a Command, word: &OsStr) -> Option<&'a Arg> {
    let name = name(word)?;
    command
        .get_arguments()
        .find(|arg| arg.get_long() == Some(name.as_str()))
}

/// Names an argument in a warning: a flag without its value, and anything else by its position. Either could be a secret.
pub(super) fn describe_argument(word: &OsStr, index: usize) -> String {
    match name(word) {
        Some(name) => format!("-{}", redact(&name)),
        None => format!("argument {}", index + 1),
    }
}

/// The flag's name, if the argument has the form of a flag.
fn name(word: &OsStr) -> Option<String> {
    split_flag(&flag_text(word)?).map(|(name, _)| name.to_owned())
}

/// The arguments from the first positional one on. Empty if `--` precedes it. Unlike [`parse`], this skips unknown
/// flags.
pub(super) fn after_leading_flags<'a>(command: &Command, words: &'a [OsString]) -> &'a [OsString] {
    let mut rest = words.iter();
    while let Some(word) = rest.as_slice().first()
        && let Some(text) = flag_text(word)
    {
        if text.is_empty() {
            return &[];
        }
        rest.next();
        // The next argument is the value of this flag.
        if !text.contains('=') && find(command, word).is_some_and(|arg| !is_boolean(arg)) {
            rest.next();
        }
    }
    rest.as_slice()
}

/// Like [`parse`], but does not look at the positional arguments.
pub fn parse_leading(command: Command, words: &[OsString]) -> Result<Flags, FlagError> {
    let command = command
        .no_binary_name(true)
        .disable_help_flag(true)
        .args_override_self(true);

    let mut given = Vec::new();
    let mut rest = words.iter();
    while let Some(text) = rest.as_slice().first().and_then(|word| flag_text(word)) {
        let word = rest.next().map_or_default(|word| word.to_string_lossy());
        if text.is_empty() {
            break;
        }

        let word = redact(&word);
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err(invalid(format!("flag is not valid UTF-8: {word}")));
        }
        let (name, attached) =
            split_flag(&text).ok_or_else(|| invalid(format!("bad flag syntax: {word}")))?;
        let Some(arg) = command.get_arguments().find(|arg| arg.get_long() == Some(name)) else {
            return Err(match name {
                "h" | "help" => FlagError::Help,
                _ => FlagError::Unknown(redact_name(name, &text)),
            });
        };

        let value = match attached {
            Some(value) => value.to_owned(),
            None if is_boolean(arg) => "true".to_owned(),
            None => {
                let next = rest
                    .next()
                    .ok_or_else(|| invalid(format!("flag needs an argument: -{name}")))?;
                unused::refuse_flag_as_value(&command, name, next)?;
                utf8(next).ok_or_else(|| {
                    invalid(format!(
                        "invalid value {} for flag -{name}: not valid UTF-8",
                        quote_value(name, next)
                    ))
                })?
            }
        };
        check_value(arg, name, &value)?;
        given.push((name.to_owned(), value));
    }

    let words = rest.cloned().collect();
    let normalized = given.iter().map(|(name, value)| format!("--{name}={value}"));
    let matches = command
        .try_get_matches_from(normalized)
        .map_err(|error| invalid(error.to_string()))?;
    Ok(Flags {
        matches,
        words,
        given,
    })
}

/// Like [`parse`], but also accepts flags between and after the positional arguments, up to `--`. Returns both.
pub fn parse_interspersed(
    define: fn() -> Command,
    words: &[OsString],
) -> Result<(Flags, Vec<OsString>), FlagError> {
    let mut flag_args = Vec::new();
    let mut positionals = Vec::new();
    let mut rest = words;
    loop {
        let after = parse_leading(define(), rest)?.words().len();
        let (read, left) = rest.split_at(rest.len() - after);
        let ends = read.last().is_some_and(|word| word == "--");
        flag_args.extend(read.iter().filter(|word| *word != "--").cloned());
        match left.split_first() {
            None => break,
            Some(_) if ends => {
                positionals.extend_from_slice(left);
                break;
            }
            Some((word, left)) => {
                positionals.push(word.clone());
                rest = left;
            }
        }
    }

    Ok((parse_leading(define(), &flag_args)?, positionals))
}

/// The text after the dashes of a flag: empty for `--`, and `None` if the argument is not a flag.
fn flag_text(word: &OsStr) -> Option<String> {
    let text = word.to_string_lossy();
    let after = text.strip_prefix('-')?;
    match after.strip_prefix('-') {
        Some(after) => Some(after.to_owned()),
        None if after.is_empty() => None,
        None => Some(after.to_owned()),
    }
}

/// The name of a flag and its attached value. `None` if Go does not accept the name.
fn split_flag(text: &str) -> Option<(&str, Option<&str>)> {
    if text.starts_with(['-', '=']) {
        return None;
    }
    Some(
        text.split_once('=')
            .map_or((text, None), |(name, value)| (name, Some(value))),
    )
}

fn utf8(word: &OsStr) -> Option<String> {
    word.to_str().map(str::to_owned)
}

/// An invalid value of the flag `name`, for an error message.
fn quote_value(name: &str, value: &OsStr) -> String {
    if SECRET_FLAGS.contains(&name) {
        return go::quote("...");
    }
    go::quote(&value.to_string_lossy())
}

/// The name of an unknown flag for an error message. `text` is the whole flag, which has the padding if the name is a
/// key.
fn redact_name(name: &str, text: &str) -> String {
    let redacted = redact(name);
    if redacted != name {
        return redacted;
    }
    hide_keys(text).split('=').next().unwrap_or_default().to_owned()
}

/// An invalid flag for an error message, without the secret in a typo such as `-encrypt:KEY`.
fn redact(word: &str) -> String {
    let lowercase = word.to_ascii_lowercase();
    let text = lowercase.trim_start_matches('-');
    let Some(rest) = SECRET_FLAGS.iter().find_map(|flag| text.strip_prefix(flag)) else {
        return hide_keys(word);
    };
    let (flag, rest) = word.split_at(word.len() - rest.len());
    let is_longer_name = rest.chars().all(|c| matches!(c, 'a'..='z' | '-' | '_'));
    if is_longer_name {
        word.to_owned()
    } else {
        format!("{flag}...")
    }
}

fn invalid(text: String) -> FlagError {
    FlagError::Bad(hide_keys(&text))
}

pub(super) fn is_boolean(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<bool>()
}

/// Checks a value by Go's rules and with Go's error text, before clap reports the same error in its own words.
fn check_value(arg: &Arg, name: &str, value: &str) -> Result<(), FlagError> {
    let kind = arg.get_value_parser().type_id();
    let reason = if kind == TypeId::of::<bool>() {
        return match go::parse_boolean(value) {
            Ok(_) => Ok(()),
            Err(error) => Err(invalid(format!(
                "invalid boolean value {} for -{name}: {error}",
                go::quote(value)
            ))),
        };
    } else if kind == TypeId::of::<i64>() {
        go::parse_integer(value).err().map(|error| error.to_string())
    } else if kind == TypeId::of::<go::Duration>() {
        // Go's flag package hides the reason.
        value
            .parse::<go::Duration>()
            .err()
            .map(|_| go::NumberError::Syntax.to_string())
    } else {
        None
    };

    match reason {
        Some(reason) => Err(invalid(format!(
            "invalid value {} for flag -{name}: {reason}",
            go::quote(value)
        ))),
        None => Ok(()),
    }
}

/// The flags of any command whose value is a key or a token.
pub(super) const SECRET_FLAGS: [&str; 6] = ["encrypt", "install", "use", "remove", "old", "rpc-auth"];

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn command() -> Command {
        Command::new("try").args([
            boolean("detailed", ""),
            string("name", "REGEXP", ""),
            integer("factor", "N", ""),
            duration("timeout", "D", ""),
            list("tag", "K=V", ""),
        ])
    }

    fn try_parse(words: &[&str]) -> Result<Flags, FlagError> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        parse(command(), &words)
    }

    #[test]
    fn a_flag_takes_one_or_two_dashes_and_an_attached_or_separate_value() {
        for words in [
            ["-name=x", "w"].as_slice(),
            &["--name=x", "w"],
            &["-name", "x", "w"],
            &["--name", "x", "w"],
        ] {
            let flags = try_parse(words).unwrap();
            assert_eq!(flags.string("name"), Some("x"), "{words:?}");
            assert_eq!(flags.words(), ["w"]);
        }

        assert_eq!(try_parse(&["-name="]).unwrap().string("name"), Some(""));
        assert_eq!(try_parse(&["-name", ""]).unwrap().string("name"), Some(""));
        assert_eq!(try_parse(&["-name", "-5"]).unwrap().string("name"), Some("-5"));
        assert_eq!(try_parse(&["-name=a=b"]).unwrap().string("name"), Some("a=b"));
    }

    #[test]
    fn a_boolean_flag_does_not_consume_the_next_argument() {
        let flags = try_parse(&["-detailed", "false", "x"]).unwrap();
        assert!(flags.is_set("detailed"));
        assert_eq!(flags.words(), ["false", "x"]);
        assert!(!try_parse(&["-detailed=F"]).unwrap().is_set("detailed"));
        assert_eq!(try_parse(&[]).unwrap().boolean("detailed"), None);
    }

    #[test]
    fn a_flag_that_would_have_no_effect_is_refused() {
        for (words, expected) in [
            (
                &["deploy", "-detailed=false"][..],
                "-detailed follows an argument",
            ),
            (&["-name", "x", "-", "--tag", "y"], "-tag follows an argument"),
            (&["", "-name=x", "--"], "-name follows an argument"),
            (
                &["-name", "-detailed"],
                "-name has no value, so it would take -detailed",
            ),
        ] {
            let error = try_parse(words).unwrap_err().line().unwrap();
            assert!(error.starts_with(expected), "{words:?}: {error}");
        }
    }

    #[test]
    fn two_dashes_protect_an_argument_and_other_dashes_pass() {
        for (words, expected) in [
            (&["--", "deploy", "-detailed"][..], &["deploy", "-detailed"][..]),
            (&["deploy", "--", "-detailed"], &["deploy", "-detailed"]),
            (&["--", "--", "a"], &["--", "a"]),
            (&["deploy", "--"], &["deploy", "--"]),
            (
                &["-name=-tag", "deploy", "-5", "-unknown", "-"],
                &["deploy", "-5", "-unknown", "-"],
            ),
        ] {
            assert_eq!(try_parse(words).unwrap().words(), expected, "{words:?}");
        }
    }

    #[test]
    fn a_repeated_scalar_is_overwritten_and_a_list_is_appended() {
        let flags = try_parse(&["-name=a", "-tag=x,y", "-name=b", "-tag", "z"]).unwrap();
        assert_eq!(flags.string("name"), Some("b"));
        assert_eq!(flags.list("tag"), ["x,y", "z"]);
        assert!(
            try_parse(&["-detailed=false", "-detailed"])
                .unwrap()
                .is_set("detailed")
        );
    }

    #[test]
    fn parses_integer_and_duration_values() {
        let flags = try_parse(&["-factor=0x10", "-timeout", "1.5s"]).unwrap();
        assert_eq!(flags.integer("factor"), Some(16));
        assert_eq!(
            flags.duration("timeout"),
            Some(go::Duration { nanos: 1_500_000_000 })
        );
    }

    #[test]
    fn error_messages_match_go() {
        let cases: &[(&[&str], &str)] = &[
            (&["-nosuch"], "flag provided but not defined: -nosuch"),
            (&["-nosuch=1"], "flag provided but not defined: -nosuch"),
            (&["-name"], "flag needs an argument: -name"),
            (&["---x"], "bad flag syntax: ---x"),
            (&["-=x"], "bad flag syntax: -=x"),
            (
                &["-detailed=maybe"],
                "invalid boolean value \"maybe\" for -detailed: parse error",
            ),
            (
                &["-detailed="],
                "invalid boolean value \"\" for -detailed: parse error",
            ),
            (
                &["-factor=abc"],
                "invalid value \"abc\" for flag -factor: parse error",
            ),
            (
                &["-factor=99999999999999999999"],
                "invalid value \"99999999999999999999\" for flag -factor: value out of range",
            ),
            (
                &["-timeout=5"],
                "invalid value \"5\" for flag -timeout: parse error",
            ),
            (
                &["-factor=x", "-nosuch"],
                "invalid value \"x\" for flag -factor: parse error",
            ),
        ];
        for (words, expected) in cases {
            assert_eq!(try_parse(words).unwrap_err().line().as_deref(), Some(*expected));
        }

        for words in [["--h"], ["-h=x"], ["-help"]] {
            assert_eq!(try_parse(&words).unwrap_err(), FlagError::Help);
        }
    }

    proptest! {
        #[test]
        fn flag_parsing_never_panics(words: Vec<String>) {
            let words: Vec<OsString> = words.into_iter().map(OsString::from).collect();
            let _ = parse(command(), &words);
            for word in &words {
                let _ = go::parse_integer(&word.to_string_lossy());
            }
        }
    }
}
