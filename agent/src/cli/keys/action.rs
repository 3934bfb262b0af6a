//! Parses the command line of `keys` into one action, and decides which flags that action takes.
//!
//! There are two syntaxes: Serf's flags, as in `keys -install=KEY`, and subcommands, as in `keys install
//! KEY`.

use std::ffi::OsString;
use std::path::Path;

use fyrd_core::rotation::Verb;
use fyrd_keys::Key;
use zeroize::Zeroizing;

use super::definition::{define, subcommand_flags};
use super::messages::{INSTALL_MESSAGES, OperationMessages, REMOVE_MESSAGES, USE_MESSAGES};
use super::rotate::{self, offline, without};
use super::{here, hosts, recover};
use crate::cli::flags::{self, Flags};
use crate::cli::output::format::Format;
use crate::cli::output::key_file;
use crate::cli::{BadSubcommand, Failure, rpc};
use crate::rpc::types::{HostsRequest, OwnKeysRequest};

/// The operation that a `keys` command line requests.
pub(super) enum Action {
    /// `-list`.
    SerfList,
    Change(KeyChange),
    List {
        json: bool,
    },
    Export {
        path: Option<String>,
    },
    /// `recover`, with the key or the recovery token from standard input.
    Recover(Zeroizing<String>),
    Rotate(rotate::Options),
    /// `rotate -without`: a rotation that locks out stolen hosts.
    RotateWithout(without::Options),
    /// `hosts`, `trust`, `renew` or `token`.
    HostKeys {
        request: HostsRequest,
        json: bool,
    },
    /// A subcommand with `-here`, which affects only the local agent's keyring.
    LocalKeyring(OwnKeysRequest),
}

/// `install`, `use` or `remove` on all members.
pub(super) struct KeyChange {
    pub verb: Verb,
    /// A key, or the fingerprint of one.
    pub key: Zeroizing<String>,
    /// True for the flags `-install`, `-use` and `-remove`.
    pub is_serf_form: bool,
}

impl KeyChange {
    pub fn messages(&self) -> &'static OperationMessages {
        match self.verb {
            Verb::Install => &INSTALL_MESSAGES,
            Verb::Use => &USE_MESSAGES,
            Verb::Remove => &REMOVE_MESSAGES,
        }
    }
}

impl Action {
    pub fn parse(line: &[OsString]) -> Result<(Action, Flags), Failure> {
        // Serf's form has only flags. In the form with subcommands, flags may follow arguments.
        let (flags, words) = match serf_operation(&flags::parse_leading(define(), line)?)? {
            Some(_) => (flags::parse_only_flags(define, line)?, Vec::new()),
            None => flags::parse_interspersed(define, line)?,
        };
        let serf = serf_operation(&flags)?;
        let is_here = flags.is_set("here");

        // Ignoring -without would give the key to the very host that must not get it.
        let locks_out = !flags.list("without").is_empty();
        let is_rotation = serf.is_none() && !is_here && words.first().is_some_and(|verb| verb == "rotate");

        // Ignoring -out would leave an old key in a file that the user takes for updated.
        let is_export = words.first().is_some_and(|verb| verb == "export");
        if flags.string("out").is_some() && !is_export {
            return usage_error(OUT_USAGE_ERROR);
        }

        let action = match serf {
            _ if is_export && is_here => return usage_error("-here cannot be used with 'export'."),
            _ if is_here && subcommand(&words) == Some("recover") => {
                return usage_error("'recover' always applies to the local agent only. Omit -here.");
            }
            _ if locks_out && !is_rotation => return usage_error(WITHOUT_USAGE_ERROR),
            Some(_) if is_here => return usage_error(HERE_USAGE_ERROR),
            Some(action) if conflicts_with_subcommand(&words, &action) => {
                return usage_error(CONFLICTING_FORMS_ERROR);
            }
            Some(action) => action,
            None if is_here && is_json(&flags)? => return usage_error("-format cannot be used with -here."),
            None if is_here => Action::LocalKeyring(here::read_request(&words)?),
            None => Action::from_subcommand(&words, &flags)?,
        };
        Ok((action, flags))
    }

    /// The names of the flags on the command line that have no effect on this action.
    pub fn ignored_flags(&self, flags: &Flags) -> Vec<String> {
        let accepted: &[&str] = match self {
            Action::Change(change) => match (change.verb, change.is_serf_form) {
                (Verb::Install, _) | (Verb::Use, true) => &["force"],
                (Verb::Use, false) => &["force", "timeout", "skip-left"],
                (Verb::Remove, _) => &["force", "timeout"],
            },
            Action::List { .. } => &["format", "print"],
            Action::Export { .. } => &["out"],
            Action::Recover(_) => &["force"],
            Action::Rotate(_) => &["cipher", "print", "timeout", "old", "offline", "skip-left"],
            Action::RotateWithout(_) => &["cipher", "print", "timeout", "without", "since", "trust"],
            Action::HostKeys { .. } => &["format"],
            Action::LocalKeyring(_) => &["here"],
            Action::SerfList => &[],
        };
        subcommand_flags()
            .map(|flag| flag.get_id().to_string())
            .filter(|name| !accepted.contains(&name.as_str()) && flags.texts(name).next().is_some())
            .collect()
    }

    /// True if an argument that must be a key or a fingerprint is the path of a file.
    pub fn has_file_as_key(&self) -> bool {
        let is_file = |text: &str| Key::parse(text).is_err() && Path::new(text).is_file();
        match self {
            Action::Change(change) => is_file(&change.key),
            Action::Rotate(options) => options.new.iter().chain(&options.old).any(|key| is_file(key)),
            Action::LocalKeyring(request) => is_file(&request.key),
            _ => false,
        }
    }

    fn from_subcommand(words: &[OsString], flags: &Flags) -> Result<Action, Failure> {
        if let Some(request) = hosts::parse_request(words)? {
            let json = is_json(flags)?;
            if json && request != HostsRequest::default() {
                return usage_error(FORMAT_USAGE_ERROR);
            }
            return Ok(Action::HostKeys { request, json });
        }

        let verb = subcommand(words).ok_or_else(|| BadSubcommand::of(words.first(), SUBCOMMANDS))?;
        let key = words.get(1).map(|word| rpc::utf8_argument(word)).transpose()?;
        let key = key.filter(|key| !key.is_empty()).map(Zeroizing::new);

        if offline::duration_from_flags(flags)?.is_some()
            && (verb != "rotate" || !flags.list("without").is_empty())
        {
            return usage_error(OFFLINE_USAGE_ERROR);
        }

        let change = |verb, key| {
            Action::Change(KeyChange {
                verb,
                key,
                is_serf_form: false,
            })
        };
        match (verb, key, without::Options::from_flags(flags)?) {
            ("list", ..) if words.len() > 1 => usage_error("list takes no key."),
            ("export", ..) if words.len() > 1 => usage_error(EXPORT_USAGE_ERROR),
            ("export", ..) if is_json(flags)? => usage_error(FORMAT_USAGE_ERROR),
            ("export", ..) => Ok(Action::Export {
                path: key_file::path_from_flags(flags)?.map(str::to_owned),
            }),
            // A key on the command line would be visible to other users of the host.
            ("recover", ..) if words.len() > 1 => usage_error("recover reads the key from standard input."),
            ("recover", ..) if is_json(flags)? => usage_error(FORMAT_USAGE_ERROR),
            ("recover", ..) => recover::read_input().map(Action::Recover),
            _ if words.len() > 2 => usage_error("Too many command line arguments."),
            ("list", ..) => is_json(flags).map(|json| Action::List { json }),
            ("rotate", key, None) => rotate::Options::from_flags(flags, key).map(Action::Rotate),
            ("rotate", None, Some(options)) => Ok(Action::RotateWithout(options)),
            (.., Some(_)) => usage_error(WITHOUT_USAGE_ERROR),
            (_, None, _) => usage_error("A key must be specified."),
            _ if is_json(flags)? => usage_error(FORMAT_USAGE_ERROR),
            ("install", Some(key), _) => Ok(change(Verb::Install, key)),
            ("use", Some(key), _) => Ok(change(Verb::Use, key)),
            ("remove", Some(key), _) => Ok(change(Verb::Remove, key)),
            _ => Err(BadSubcommand::of(words.first(), SUBCOMMANDS)),
        }
    }
}

/// The operation that the flags of Serf's form ask for, if any. A flag with an empty value counts as not given.
fn serf_operation(flags: &Flags) -> Result<Option<Action>, Failure> {
    let mut chosen = Vec::new();
    for verb in [Verb::Install, Verb::Use, Verb::Remove] {
        if let Some(key) = flags.string(verb.as_str()).filter(|key| !key.is_empty()) {
            chosen.push(Action::Change(KeyChange {
                verb,
                key: Zeroizing::new(key.to_owned()),
                is_serf_form: true,
            }));
        }
    }
    chosen.extend(flags.is_set("list").then_some(Action::SerfList));

    if chosen.len() > 1 {
        return Err(Failure::error(
            "Only one of -install, -use, -remove, or -list allowed".to_owned(),
        ));
    }
    Ok(chosen.pop())
}

/// True if a subcommand names another operation or another key than Serf's flag does.
fn conflicts_with_subcommand(words: &[OsString], action: &Action) -> bool {
    let same = match action {
        Action::Change(change) => [change.verb.as_str(), &change.key],
        _ => ["list", ""],
    };
    subcommand(words).is_some() && words.iter().zip(same).any(|(word, same)| word != same)
}

fn subcommand(words: &[OsString]) -> Option<&str> {
    words.first()?.to_str().filter(|word| SUBCOMMANDS.contains(word))
}

fn is_json(flags: &Flags) -> Result<bool, Failure> {
    Ok(Format::of(flags)? == Format::Json)
}

fn usage_error<T>(text: &'static str) -> Result<T, Failure> {
    Err(Failure::Usage(Some(text)))
}

const SUBCOMMANDS: &[&str] = &[
    "install", "use", "remove", "list", "export", "recover", "rotate", "hosts", "trust", "renew", "token",
];

const CONFLICTING_FORMS_ERROR: &str =
    "The subcommand conflicts with -install, -use, -remove or -list. Use only one form.";
const EXPORT_USAGE_ERROR: &str = "export takes no argument. To write the key to a file, use -out=FILE.";
const FORMAT_USAGE_ERROR: &str = "-format can only be used with 'list' and 'hosts'.";
const HERE_USAGE_ERROR: &str = "-install, -use, -remove and -list apply to all members. Use -here with a subcommand, as in: \
    keys install -here";
const OFFLINE_USAGE_ERROR: &str = "-offline can only be used with 'rotate', and not with -without: an offline host may be the \
    stolen one.";
const OUT_USAGE_ERROR: &str = "-out can only be used with 'export'.";
const WITHOUT_USAGE_ERROR: &str = "-without can only be used with 'rotate', and without a key argument or -here: it generates \
    the new key.";

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::cli::flags::FlagError;

    fn parse(line: &str) -> Result<(Action, Flags), Failure> {
        Action::parse(&Vec::from_iter(line.split_whitespace().map(OsString::from)))
    }

    #[test]
    fn serf_compatible_syntax_requires_exactly_one_operation_flag() {
        assert!(matches!(
            parse("-use=abc -install="),
            Ok((
                Action::Change(KeyChange {
                    verb: Verb::Use,
                    is_serf_form: true,
                    ..
                }),
                _
            ))
        ));
        for line in ["", "-install=", "-list=false"] {
            assert_eq!(parse(line).err(), Some(Failure::Usage(None)));
        }
        let problem = "Only one of -install, -use, -remove, or -list allowed";
        assert_eq!(parse("-list -remove=x").err(), Some(Failure::error(problem)));
    }

    #[test]
    fn flags_are_accepted_before_between_and_after_arguments() {
        for line in [
            "-timeout=5s use abc",
            "use -timeout=5s abc",
            "use abc -timeout 5s",
            "-timeout=5s -- use abc",
        ] {
            let (action, flags) = parse(line).unwrap();
            assert!(flags.duration("timeout").is_some(), "{line}");
            assert!(
                matches!(action, Action::Change(KeyChange { verb: Verb::Use, key, .. }) if *key == "abc"),
                "{line}"
            );
        }

        assert!(matches!(parse("-list junk"), Err(Failure::Error(_))));
        assert!(matches!(parse("junk -list"), Ok((Action::SerfList, _))));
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
            ("export file", EXPORT_USAGE_ERROR),
            ("export -here", "-here cannot be used with 'export'."),
            ("export -format=json", FORMAT_USAGE_ERROR),
            ("rotate -out=file", OUT_USAGE_ERROR),
            ("-list -out=file", OUT_USAGE_ERROR),
            ("install", "A key must be specified."),
            ("use -here a b", "Too many command line arguments."),
            ("use a b", "Too many command line arguments."),
            ("rotate a b", "Too many command line arguments."),
            ("-install=abc -here", HERE_USAGE_ERROR),
            ("list -here -install=abc", HERE_USAGE_ERROR),
            ("-without=b -install=abc", WITHOUT_USAGE_ERROR),
            ("rotate -without=b -install=abc", WITHOUT_USAGE_ERROR),
            ("rotate -without=b abc", WITHOUT_USAGE_ERROR),
            ("install -here -without=b", WITHOUT_USAGE_ERROR),
            ("rotate -here -without=b", WITHOUT_USAGE_ERROR),
            ("token a -without=b", WITHOUT_USAGE_ERROR),
            ("list -remove=abc", CONFLICTING_FORMS_ERROR),
            ("rotate -list", CONFLICTING_FORMS_ERROR),
            ("remove abc -remove=def", CONFLICTING_FORMS_ERROR),
            ("use abc -offline=1h", OFFLINE_USAGE_ERROR),
            ("rotate -without=b -offline=1h", OFFLINE_USAGE_ERROR),
            ("rotate -since=2026-03-01", stray),
            ("rotate -trust=b", stray),
            ("use abc -format=json", FORMAT_USAGE_ERROR),
            ("renew -format=json", FORMAT_USAGE_ERROR),
        ] {
            assert_eq!(parse(line).err(), Some(Failure::Usage(Some(problem))), "{line}");
        }
    }

    #[test]
    fn flags_that_a_subcommand_ignores_are_reported() {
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
            assert_eq!(action.ignored_flags(&flags).join(" "), ignored, "{line}");
        }
    }

    #[test]
    fn every_subcommand_has_a_help() {
        let definition = define();
        let documented = definition.get_subcommands().map(clap::Command::get_name);
        assert_eq!(
            BTreeSet::from_iter(documented),
            BTreeSet::from_iter(SUBCOMMANDS.iter().copied())
        );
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
