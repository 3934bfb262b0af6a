//! Parses the command line of `keys` into one action, and decides which flags that action takes.

use std::ffi::OsString;

use zeroize::Zeroizing;

use super::{INSTALL, LIST, REMOVE, USE, Wording, define, here, hosts, offline, rotate, without};
use crate::cli::flags::{self, Flags};
use crate::cli::info::Format;
use crate::cli::{Failure, WrongWord, rpc};
use crate::rpc::client::KeyOperation;
use crate::rpc::types::{HostsRequest, OwnKeysRequest};

/// What the operator asks for.
pub(super) enum Action {
    /// `-install`, `-use`, `-remove` or `-list`.
    Serf(KeyOperation, Wording),
    /// A step on all members, with a key or its fingerprint.
    Change(Verb, Zeroizing<String>),
    List {
        json: bool,
    },
    Rotate(rotate::Options),
    /// `rotate -without`.
    LockOut(without::Options),
    /// `hosts`, `trust`, `renew` or `token`.
    Hosts {
        request: HostsRequest,
        json: bool,
    },
    /// A subcommand with `-here`.
    Here(OwnKeysRequest),
}

/// A step of a key change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Install,
    Use,
    Remove,
}

impl Action {
    pub fn parse(line: &[OsString]) -> Result<(Action, Flags), Failure> {
        // In Serf's form, everything from the first argument on is ignored. In Fyrd's, flags may follow arguments.
        let (flags, words) = match operation(&flags::parse_front(define(), line)?)? {
            Some(_) => (flags::parse(define(), line)?, Vec::new()),
            None => flags::parse_between(define, line)?,
        };
        let serf = operation(&flags)?;
        let is_here = flags.is_set("here");
        // Ignoring -without would give the key to the very host that must not get it.
        let is_without = |word: &OsString| word.to_string_lossy().contains("-without");
        let locks_out = !flags.list("without").is_empty() || flags.words().iter().any(is_without);
        let is_rotation = serf.is_none() && !is_here && words.first().is_some_and(|verb| verb == "rotate");
        let action = match serf {
            _ if locks_out && !is_rotation => return usage(WITHOUT),
            Some(_) if is_here => return usage(HERE),
            Some((operation, _)) if conflicts(&words, &operation) => return usage(CONFLICT),
            Some((operation, wording)) => Action::Serf(operation, wording),
            None if is_here && is_json(&flags)? => return usage("-format cannot be used with -here."),
            None if is_here => Action::Here(here::read(&words)?),
            None => Action::of_subcommand(&words, &flags)?,
        };
        Ok((action, flags))
    }

    /// The given flags that have no effect on this action.
    pub fn ignored(&self, flags: &Flags) -> Vec<String> {
        let taken: &[&str] = match self {
            Action::Serf(KeyOperation::Use(_), _) => &["force"],
            Action::Serf(KeyOperation::Remove(_), _) => &["force", "timeout"],
            Action::Change(Verb::Use | Verb::Remove, _) => &["force", "timeout"],
            Action::List { .. } => &["format", "print"],
            Action::Rotate(_) => &["cipher", "print", "timeout", "old", "offline"],
            Action::LockOut(_) => &["cipher", "print", "timeout", "without", "since", "trust"],
            Action::Hosts { .. } => &["format"],
            Action::Here(_) => &["here"],
            Action::Serf(..) | Action::Change(Verb::Install, _) => &[],
        };
        let all = super::general_flags().into_iter().chain(super::rotation_flags());
        all.map(|flag| flag.get_id().to_string())
            .filter(|name| !taken.contains(&name.as_str()) && flags.texts(name).next().is_some())
            .collect()
    }

    fn of_subcommand(words: &[OsString], flags: &Flags) -> Result<Action, Failure> {
        if let Some(request) = hosts::read(words)? {
            let json = is_json(flags)?;
            if json && request != HostsRequest::default() {
                return usage(FORMAT);
            }
            return Ok(Action::Hosts { request, json });
        }
        let verb = verb(words).ok_or_else(|| WrongWord::of(words.first(), VERBS))?;
        let key = words.get(1).map(|word| rpc::text_word(word)).transpose()?;
        let key = key.filter(|key| !key.is_empty()).map(Zeroizing::new);
        if offline::duration(flags)?.is_some() && (verb != "rotate" || !flags.list("without").is_empty()) {
            return usage(OFFLINE);
        }
        match (verb, key, without::Options::of(flags)?) {
            ("list", ..) if words.len() > 1 => usage("list takes no key."),
            _ if words.len() > 2 => usage("Too many command line arguments."),
            ("list", ..) => is_json(flags).map(|json| Action::List { json }),
            ("rotate", key, None) => rotate::Options::of(flags, key).map(Action::Rotate),
            ("rotate", None, Some(options)) => Ok(Action::LockOut(options)),
            (.., Some(_)) => usage(WITHOUT),
            (_, None, _) => usage("A key must be specified."),
            _ if is_json(flags)? => usage(FORMAT),
            ("install", Some(key), _) => Ok(Action::Change(Verb::Install, key)),
            ("use", Some(key), _) => Ok(Action::Change(Verb::Use, key)),
            ("remove", Some(key), _) => Ok(Action::Change(Verb::Remove, key)),
            _ => Err(WrongWord::of(words.first(), VERBS)),
        }
    }
}

/// The operation that the flags of Serf's form ask for, if any. A flag with an empty value counts as not given.
fn operation(flags: &Flags) -> Result<Option<(KeyOperation, Wording)>, Failure> {
    let key = |name| {
        flags
            .string(name)
            .filter(|key| !key.is_empty())
            .map(|key| Zeroizing::new(key.to_owned()))
    };
    let mut chosen = Vec::new();
    chosen.extend(key("install").map(|key| (KeyOperation::Install(key), INSTALL)));
    chosen.extend(key("use").map(|key| (KeyOperation::Use(key), USE)));
    chosen.extend(key("remove").map(|key| (KeyOperation::Remove(key), REMOVE)));
    chosen.extend(flags.is_set("list").then_some((KeyOperation::List, LIST)));
    if chosen.len() > 1 {
        return Err(Failure::error(
            "Only one of -install, -use, -remove, or -list allowed".to_owned(),
        ));
    }
    Ok(chosen.pop())
}

/// True if a subcommand names another operation or another key than Serf's flag does.
fn conflicts(words: &[OsString], operation: &KeyOperation) -> bool {
    let same = match operation {
        KeyOperation::Install(key) => ["install", key],
        KeyOperation::Use(key) => ["use", key],
        KeyOperation::Remove(key) => ["remove", key],
        _ => ["list", ""],
    };
    verb(words).is_some() && words.iter().zip(same).any(|(word, same)| word != same)
}

fn verb(words: &[OsString]) -> Option<&str> {
    words.first()?.to_str().filter(|word| VERBS.contains(word))
}

fn is_json(flags: &Flags) -> Result<bool, Failure> {
    Ok(Format::of(flags)? == Format::Json)
}

fn usage<T>(text: &'static str) -> Result<T, Failure> {
    Err(Failure::Usage(Some(text)))
}

const VERBS: &[&str] = &[
    "install", "use", "remove", "list", "rotate", "hosts", "trust", "renew", "token",
];

const CONFLICT: &str = "The subcommand conflicts with -install, -use, -remove or -list. Use only one form.";
const FORMAT: &str = "-format can only be used with 'list' and 'hosts'.";
const HERE: &str = "-install, -use, -remove and -list apply to all members. Use -here with a subcommand, as in: \
    keys install -here";
const OFFLINE: &str = "-offline can only be used with 'rotate', and not with -without: an offline host may be the \
    stolen one.";
const WITHOUT: &str = "-without can only be used with 'rotate', and without a key argument or -here: it generates \
    the new key.";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::flags::FlagError;

    fn parse(line: &str) -> Result<(Action, Flags), Failure> {
        Action::parse(&Vec::from_iter(line.split_whitespace().map(OsString::from)))
    }

    #[test]
    fn one_operation_at_most() {
        assert!(matches!(
            parse("-use=abc -install="),
            Ok((Action::Serf(KeyOperation::Use(_), _), _))
        ));
        for line in ["", "-install=", "-list=false"] {
            assert_eq!(parse(line).err(), Some(Failure::Usage(None)));
        }
        let problem = "Only one of -install, -use, -remove, or -list allowed";
        assert_eq!(parse("-list -remove=x").err(), Some(Failure::error(problem)));
    }

    #[test]
    fn flags_may_stand_among_the_arguments() {
        for line in [
            "-timeout=5s use abc",
            "use -timeout=5s abc",
            "use abc -timeout 5s",
            "-timeout=5s -- use abc",
        ] {
            let (action, flags) = parse(line).unwrap();
            assert!(flags.duration("timeout").is_some(), "{line}");
            assert!(
                matches!(action, Action::Change(Verb::Use, key) if *key == "abc"),
                "{line}"
            );
        }
        // As with Serf, everything from the first argument on is ignored.
        assert!(matches!(parse("-list junk -nosuch"), Ok((Action::Serf(..), _))));
        assert!(matches!(parse("junk -list"), Ok((Action::Serf(..), _))));
        assert!(matches!(
            parse("rotate -nosuch"),
            Err(Failure::Flags(FlagError::Unknown(_)))
        ));
        assert!(matches!(parse("junk"), Err(Failure::Word(_))));
    }

    #[test]
    fn contradictory_command_lines_are_refused() {
        let stray = "-since and -trust can only be used with 'rotate -without=NAME'.";
        for (line, problem) in [
            ("list abc", "list takes no key."),
            ("install", "A key must be specified."),
            ("use -here a b", "Too many command line arguments."),
            ("use a b", "Too many command line arguments."),
            ("rotate a b", "Too many command line arguments."),
            ("-install=abc -here", HERE),
            ("list -here -install=abc", HERE),
            ("-without=b -install=abc", WITHOUT),
            ("-install=abc rotate -without=b", WITHOUT),
            ("rotate -without=b -install=abc", WITHOUT),
            ("rotate -without=b abc", WITHOUT),
            ("install -here -without=b", WITHOUT),
            ("rotate -here -without=b", WITHOUT),
            ("token a -without=b", WITHOUT),
            ("list -remove=abc", CONFLICT),
            ("rotate -list", CONFLICT),
            ("remove abc -remove=def", CONFLICT),
            ("use abc -offline=1h", OFFLINE),
            ("rotate -without=b -offline=1h", OFFLINE),
            ("rotate -since=2026-03-01", stray),
            ("rotate -trust=b", stray),
            ("use abc -format=json", FORMAT),
            ("renew -format=json", FORMAT),
        ] {
            assert_eq!(parse(line).err(), Some(Failure::Usage(Some(problem))), "{line}");
        }
    }

    #[test]
    fn flags_without_an_effect_are_named() {
        for (line, ignored) in [
            ("rotate -format=json -force -print", "force format"),
            ("rotate -cipher=aes256gcm", ""),
            ("rotate -without=b -old=abc -trust=c", "old"),
            ("-list -format=json", "format"),
            ("list -here -print", "print"),
            ("remove -remove=abc -force", ""),
            ("hosts -format=json", ""),
        ] {
            let (action, flags) = parse(line).unwrap();
            assert_eq!(action.ignored(&flags).join(" "), ignored, "{line}");
        }
    }

    #[test]
    fn empty_argument_is_not_a_key() {
        let parse = |subcommand: &str| Action::parse(&[subcommand.into(), OsString::new()]);
        assert!(matches!(parse("rotate"), Ok((Action::Rotate(options), _)) if options.new.is_none()));
        assert_eq!(
            parse("remove").err(),
            Some(Failure::Usage(Some("A key must be specified.")))
        );
    }
}
