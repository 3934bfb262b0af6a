//! The command line: finds the command and runs it. Each command has a file or directory with its flags, help,
//! action and output. The commands share `flags`, `help`, `output`, `rpc` and `service_directory`.
//!
//! Results and errors of a command go to stdout. Only requested help and errors of the flag parser go to
//! stderr (docs/internals/serf-reference.md#the-dispatcher). On a terminal, requested help goes to stdout.

pub mod flags;
pub mod help;

mod agent;
mod drain;
mod event;
mod events;
mod force_leave;
mod from_serf;
mod handlers;
mod info;
mod join;
mod keygen;
mod keys;
mod leave;
mod members;
mod monitor;
mod output;
#[cfg(target_os = "linux")]
mod own_arguments;
mod owner;
mod ping;
mod process_list;
mod query;
mod reachability;
mod render;
mod rpc;
mod rtt;
mod service;
#[cfg(windows)]
mod service_directory;
mod simulate;
mod snapshot;
mod systemd;
mod tags;
mod tilde;
mod validate;
mod version;
mod wait;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Arg, Command};

use crate::go::{self, printable};
use crate::suggest::suggest;
use flags::{FlagError, powershell};
use fyrd_runtime::problem::Problem;
use help::Page;
pub use output::terminal::{Terminal, has_pipe};
pub use process_list::hide_secret_arguments;

/// The exit code of a command that failed.
const FAILED: u8 = 1;
/// The exit code if the command line has no known command.
const NO_COMMAND: u8 = 127;

/// An entry in the table of commands.
struct Subcommand {
    /// Returns the command's name, texts and flags.
    define: fn() -> Command,
    /// Runs the command with the arguments after its name.
    run: fn(&mut Terminal<'_>, &[OsString]) -> Result<(), Failure>,
}

/// All commands, sorted by name.
const SUBCOMMANDS: &[Subcommand] = &[
    Subcommand {
        define: agent::define,
        run: agent::run,
    },
    Subcommand {
        define: drain::define,
        run: drain::run,
    },
    Subcommand {
        define: event::define,
        run: event::run,
    },
    Subcommand {
        define: events::define,
        run: events::run,
    },
    Subcommand {
        define: force_leave::define,
        run: force_leave::run,
    },
    Subcommand {
        define: from_serf::define,
        run: from_serf::run,
    },
    Subcommand {
        define: handlers::define,
        run: handlers::run,
    },
    Subcommand {
        define: info::define,
        run: info::run,
    },
    Subcommand {
        define: join::define,
        run: join::run,
    },
    Subcommand {
        define: keygen::define,
        run: keygen::run,
    },
    Subcommand {
        define: keys::define,
        run: keys::run,
    },
    Subcommand {
        define: leave::define,
        run: leave::run,
    },
    Subcommand {
        define: members::define,
        run: members::run,
    },
    Subcommand {
        define: monitor::define,
        run: monitor::run,
    },
    Subcommand {
        define: owner::define,
        run: owner::run,
    },
    Subcommand {
        define: ping::define,
        run: ping::run,
    },
    Subcommand {
        define: query::define,
        run: query::run,
    },
    Subcommand {
        define: reachability::define,
        run: reachability::run,
    },
    Subcommand {
        define: render::define,
        run: render::run,
    },
    Subcommand {
        define: rtt::define,
        run: rtt::run,
    },
    Subcommand {
        define: service::define,
        run: service::run,
    },
    Subcommand {
        define: simulate::define,
        run: simulate::run,
    },
    Subcommand {
        define: snapshot::define,
        run: snapshot::run,
    },
    Subcommand {
        define: tags::define,
        run: tags::run,
    },
    Subcommand {
        define: validate::define,
        run: validate::run,
    },
    Subcommand {
        define: version::define,
        run: version::run,
    },
    Subcommand {
        define: wait::define,
        run: wait::run,
    },
];

/// The result of a command that did not succeed.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure {
    /// An error for the user; exit code 1.
    Error(Problem),
    /// Wrong arguments: the usage, and an error if there is one; exit code 1.
    Usage(Option<&'static str>),
    /// An unknown subcommand: the usage, and a suggestion; exit code 1.
    Word(BadSubcommand),
    /// Wrong flags: the usage; exit code 1.
    Flags(FlagError),
    /// The command has already printed its output. The process exits with this exit code.
    Exit(u8),
}

impl Failure {
    fn error(problem: impl Into<Problem>) -> Failure {
        Failure::Error(problem.into())
    }
}

/// An unknown subcommand, and the valid ones.
#[derive(Debug, PartialEq, Eq)]
pub struct BadSubcommand {
    word: String,
    known: &'static [&'static str],
}

impl BadSubcommand {
    /// The error for a command whose subcommand must be one of `known`. If the subcommand is missing, only the usage is
    /// printed.
    fn of(word: Option<&OsString>, known: &'static [&'static str]) -> Failure {
        match word {
            None => Failure::Usage(None),
            Some(word) => Failure::Word(BadSubcommand {
                word: word.to_string_lossy().into_owned(),
                known,
            }),
        }
    }

    fn report(&self, terminal: &mut Terminal<'_>) {
        let word = go::quote(&self.word);
        match suggest(&self.word, self.known.iter().copied()) {
            Some(suggestion) => print_suggestion(
                &format!("unknown subcommand {word}"),
                &go::quote(suggestion),
                terminal,
            ),
            None => terminal.hint(&format!(
                "unknown subcommand {word}; must be one of {}",
                self.known.join(", ")
            )),
        }
    }
}

impl From<FlagError> for Failure {
    fn from(error: FlagError) -> Failure {
        Failure::Flags(error)
    }
}

/// Runs a command line and returns the exit code. The first argument is the program's name.
pub fn run(arguments: &[OsString], terminal: &mut Terminal<'_>) -> u8 {
    // A process inherits the signals that its parent has blocked, and passes them on to its threads and scripts.
    #[cfg(unix)]
    let _ = nix::sys::signal::SigSet::empty().thread_set_mask();

    let code = dispatch(arguments.get(1..).unwrap_or_default(), terminal);
    // A command fails if its output could not be written.
    if terminal.finish() { code } else { code.max(FAILED) }
}

/// The definitions of all commands, for documentation and shell completion.
pub fn commands() -> Vec<Command> {
    let define = |subcommand: &Subcommand| (subcommand.define)();
    SUBCOMMANDS.iter().map(define).collect()
}

/// The name by which the program was called, which is `serf` for a link of this name.
pub fn program_name(arguments: &[OsString]) -> String {
    let path = arguments.first().map(Path::new);
    let stem = path.and_then(|path| {
        if cfg!(windows) {
            path.file_stem()
        } else {
            path.file_name()
        }
    });
    stem.filter(|name| !name.is_empty())
        .unwrap_or(OsStr::new("fyrd"))
        .to_string_lossy()
        .into_owned()
}

fn dispatch(words: &[OsString], terminal: &mut Terminal<'_>) -> u8 {
    let mut line = CommandLine::read(words);
    // Serf looks for these flags everywhere, even after `--` and among payloads.
    if words.iter().any(|word| word == "-v" || word == "--version") {
        line = CommandLine {
            name: Some(version::NAME.as_ref()),
            flag_before_name: false,
            ..line
        };
    }
    if terminal.shows_hints() {
        line = line.with_interactive_aliases(words);
    }

    let Some(subcommand) = line.name.and_then(find) else {
        let help = help::general_help(terminal.program(), &commands());
        if line.help && line.name.is_none() {
            terminal.requested_help(&help);
            return 0;
        }
        terminal.help(&help);
        if let Some(name) = line.name.or(words.first().map(OsString::as_os_str)) {
            report_unknown_command(&name.to_string_lossy(), terminal);
        }
        return NO_COMMAND;
    };

    let define = subcommand.define;
    let page = || Page::for_arguments(&define(), line.rest);
    if line.help {
        terminal.requested_help(&format!("{}\n", full_help(&page(), terminal)));
        return 0;
    }
    if line.flag_before_name {
        terminal.help(&format!(
            "Invalid flags before the subcommand. If these flags are for\n\
             the subcommand, please put them after the subcommand.\n\n{}\n",
            usage(&page(), terminal)
        ));
        return FAILED;
    }

    let repaired = cfg!(windows).then(|| powershell::rejoin(define, line.rest));
    let result = (subcommand.run)(terminal, repaired.as_deref().unwrap_or(line.rest));

    // As in Serf, errors go to stdout, where scripts read them. A user of `fyrd members -format=json | jq` only sees
    // stderr, so the error goes there as well.
    if let Err(Failure::Error(problem)) = &result
        && terminal.is_piped()
        && asks_for_json(line.rest)
    {
        terminal.help(&format!("{problem}\n"));
    }
    report_result(result, define, line.rest, terminal)
}

fn asks_for_json(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().map(|word| word.to_string_lossy()).collect();
    let is_format = |word: &str| ["-format", "--format"].contains(&word);
    let is_attached = |word: &str| word.strip_suffix("=json").is_some_and(is_format);
    words.iter().any(|word| is_attached(word))
        || words
            .windows(2)
            .any(|pair| is_format(&pair[0]) && pair[1] == "json")
}

fn find(name: &OsStr) -> Option<&'static Subcommand> {
    let mut subcommands = SUBCOMMANDS.iter();
    subcommands.find(|subcommand| OsStr::new((subcommand.define)().get_name()) == name)
}

/// Reports an unknown command.
fn report_unknown_command(name: &str, terminal: &mut Terminal<'_>) {
    let definitions = commands();
    let suggestion = suggest(
        name.trim_start_matches('-'),
        definitions.iter().map(Command::get_name),
    );
    let about = format!("unknown command {}", go::quote(name));
    // These three are commands of Consul.
    match (name, suggestion) {
        ("maint", _) => print_suggestion(&about, "\"drain\"", terminal),
        ("keyring", _) => print_suggestion(&about, "\"keys\"", terminal),
        ("reload", _) if cfg!(windows) => {
            print_suggestion(&about, "\"sc.exe control fyrd paramchange\"", terminal)
        }
        ("reload", _) => print_suggestion(
            &about,
            "\"systemctl reload fyrd\", or sending SIGHUP to the agent",
            terminal,
        ),
        (_, Some(suggestion)) => print_suggestion(&about, &go::quote(suggestion), terminal),
        (_, None) => terminal.hint(&about),
    }
}

/// Suggests the nearest flag for an unknown one.
fn suggest_flag(error: &FlagError, definition: &Command, terminal: &mut Terminal<'_>) {
    if let FlagError::Unknown(name) = error
        && let Some(suggestion) = suggest(name, definition.get_arguments().filter_map(Arg::get_long))
    {
        print_suggestion(
            &format!("unknown flag -{name}"),
            &format!("-{suggestion}"),
            terminal,
        );
    }
}

/// Prints a "did you mean" line. It is printed even without a terminal, because users look for the error in their logs.
fn print_suggestion(about: &str, suggestion: &str, terminal: &mut Terminal<'_>) {
    let line = printable::lines(about);
    terminal.help(&format!("{line}; did you mean {suggestion}?\n"));
}

/// Prints a failure and returns the exit code. The definition of the command is only built here, because an agent would
/// keep it in memory.
fn report_result(
    result: Result<(), Failure>,
    define: fn() -> Command,
    words: &[OsString],
    terminal: &mut Terminal<'_>,
) -> u8 {
    let page = || Page::for_arguments(&define(), words);
    match result {
        Ok(()) => return 0,
        Err(Failure::Exit(code)) => return code,
        Err(Failure::Error(problem)) => {
            terminal.line(problem.to_string());
            if let Some(advice) = problem.advice() {
                terminal.hint(advice);
            }
        }
        Err(Failure::Word(wrong)) => {
            terminal.line(usage(&page(), terminal));
            wrong.report(terminal);
        }
        Err(Failure::Usage(problem)) => {
            if let Some(problem) = problem {
                terminal.line(format!("{problem}\n"));
            }
            terminal.line(usage(&page(), terminal));
            // A person does not see stdout if it is redirected.
            if let Some(problem) = problem
                && !terminal.is_screen()
            {
                terminal.hint(problem);
            }
        }
        Err(Failure::Flags(error)) => report_flag_error(&error, &define(), &page(), terminal),
    }
    FAILED
}

/// Reports invalid flags. A terminal gets a hint instead of Go's error line.
fn report_flag_error(error: &FlagError, definition: &Command, page: &Page, terminal: &mut Terminal<'_>) {
    let hint = if terminal.shows_hints() {
        error.hint(definition)
    } else {
        None
    };
    if hint.is_none()
        && let Some(line) = error.line()
    {
        terminal.help(&format!("{line}\n"));
        suggest_flag(error, definition, terminal);
    }

    terminal.line(usage_after(error, page, terminal));
    if let Some(hint) = hint {
        terminal.hint(&format!("\n{hint}"));
    }
}

/// The text that follows a flag error: the full help if the user asked for it, otherwise the usage lines.
fn usage_after(error: &FlagError, page: &Page, terminal: &Terminal<'_>) -> String {
    match error {
        FlagError::Help => full_help(page, terminal),
        _ => usage(page, terminal),
    }
}

/// The command's usage lines.
fn usage(page: &Page, terminal: &Terminal<'_>) -> String {
    if has_help(page, terminal) {
        help::short_help(terminal.program(), page)
    } else {
        String::new()
    }
}

fn full_help(page: &Page, terminal: &Terminal<'_>) -> String {
    if has_help(page, terminal) {
        help::command_help(terminal.program(), page)
    } else {
        String::new()
    }
}

/// As in Serf, the help of `version` is an empty line, except on a terminal.
fn has_help(page: &Page, terminal: &Terminal<'_>) -> bool {
    page.name != version::NAME || terminal.shows_hints()
}

/// The parts of a command line: before, at and after the command's name.
struct CommandLine<'a> {
    name: Option<&'a OsStr>,
    rest: &'a [OsString],
    help: bool,
    flag_before_name: bool,
}

impl<'a> CommandLine<'a> {
    fn read(words: &'a [OsString]) -> CommandLine<'a> {
        let mut line = CommandLine {
            name: None,
            rest: &[],
            help: false,
            flag_before_name: false,
        };
        let mut rest = words;
        while let Some((word, after)) = rest.split_first() {
            rest = after;
            let is_flag = word.as_encoded_bytes().starts_with(b"-");
            if word == "--" {
                break;
            } else if ["-h", "-help", "--help"].iter().any(|help| word == help) {
                line.help = true;
            } else if line.name.is_none() && is_flag {
                line.flag_before_name = true;
            } else if line.name.is_none() && !word.is_empty() {
                line.name = Some(word);
                line.rest = after;
            }
        }
        line
    }

    /// Accepts `help COMMAND` and `-version` as well, which Serf does not have. Call this only on a terminal.
    fn with_interactive_aliases(mut self, words: &'a [OsString]) -> CommandLine<'a> {
        if self.name == Some(OsStr::new("help")) {
            self.help = true;
            self.name = self.rest.first().map(OsString::as_os_str);
            self.rest = self.rest.get(1..).unwrap_or_default();
        } else if words.first().is_some_and(|word| word == "-version") && self.name.is_none() {
            self.name = Some(version::NAME.as_ref());
            self.flag_before_name = false;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_args(words: &[&str]) -> (u8, String, String) {
        run_with_hints(false, words)
    }

    /// The exit code, and the text on stderr of a terminal.
    fn run_on_terminal(words: &[&str]) -> (u8, String) {
        let (code, _, err) = run_with_hints(true, words);
        (code, err)
    }

    fn run_with_hints(shows_hints: bool, words: &[&str]) -> (u8, String, String) {
        let arguments: Vec<OsString> = ["/usr/bin/serf"]
            .iter()
            .chain(words)
            .map(OsString::from)
            .collect();
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut terminal =
            Terminal::new(program_name(&arguments), &mut out, &mut err).with_hints(shows_hints);
        let code = run(&arguments, &mut terminal);
        (
            code,
            String::from_utf8(out).unwrap(),
            String::from_utf8(err).unwrap(),
        )
    }

    #[test]
    fn command_definitions_are_valid_and_sorted() {
        for subcommand in SUBCOMMANDS {
            (subcommand.define)().debug_assert();
        }
        let names: Vec<String> = SUBCOMMANDS
            .iter()
            .map(|subcommand| (subcommand.define)().get_name().to_owned())
            .collect();
        assert!(
            names.is_sorted(),
            "the reference lists commands by name: {names:?}"
        );
    }

    #[test]
    fn a_missing_or_unknown_command_prints_general_help_and_exits_with_127() {
        for words in [
            [].as_slice(),
            &["bogus"],
            &["help"],
            &[""],
            &["-x"],
            &["--", "members"],
            &["-h", "bogus"],
        ] {
            let (code, out, err) = run_args(words);
            assert_eq!((code, out.as_str()), (NO_COMMAND, ""), "{words:?}");
            assert!(
                err.starts_with("Usage: serf [--version] [--help] <command> [<args>]\n"),
                "{err}"
            );
            assert!(err.ends_with("\n\n"));
        }
    }

    #[test]
    fn unknown_commands_and_flags_get_a_suggestion() {
        #[rustfmt::skip]
        let table: [(&[&str], u8, &str); 12] = [
            (&["mebers"], 127, "\nunknown command \"mebers\"; did you mean \"members\"?\n"),
            (&["restart"], 127, "\nunknown command \"restart\"\n"),
            (&["-h", "bogus"], 127, "\nunknown command \"bogus\"\n"),
            (&["-verbose"], 127, "\nunknown command \"-verbose\"\n"),
            (&["help", "mebers"], 127, "\nunknown command \"mebers\"; did you mean \"members\"?\n"),
            (&["members", "-stauts=alive"], 1, "unknown flag -stauts; did you mean -status?\n"),
            (&["members", "-nosuch"], 1, "unknown flag -nosuch\n"),
            (&["agent", "-bnid=::1"], 1, "unknown flag -bnid; did you mean -bind?\n"),
            (&["query", "-timeout=5", "x"], 1, "invalid value \"5\" for flag -timeout: parse error\n"),
            (&["keys", "rotat"], 1, "unknown subcommand \"rotat\"; did you mean \"rotate\"?\n"),
            (&["keys", "x"], 1, "unknown subcommand \"x\"; must be one of install, use, remove, list, export, recover, rotate, hosts, trust, renew, token\n"),
            (&["snapshot", "inspekt", "x"], 1, "unknown subcommand \"inspekt\"; did you mean \"inspect\"?\n"),
        ];

        for (words, code, end) in table {
            let (got, err) = run_on_terminal(words);
            assert!(got == code && err.ends_with(end), "{words:?}: {got} {err}");
            // Programs get the suggestion too, for their logs.
            let (_, _, logged) = run_args(words);
            if end.contains("did you mean") && words[0] != "help" {
                assert!(logged.ends_with(end.trim_start()), "{words:?}: {logged}");
            }
        }
    }

    #[test]
    fn on_a_terminal_requested_help_goes_to_stdout() {
        for (words, start) in [
            (["help", "members"].as_slice(), "Usage: serf members [options]"),
            (&["members", "-h"], "Usage: serf members [options]"),
            (&["help", "keys", "use"], "Usage: serf keys use "),
            (&["help"], "Usage: serf [--version]"),
            (&["-help"], "Usage: serf [--version]"),
            (&["version", "-h"], "Usage: serf version"),
        ] {
            let (code, out, err) = run_with_hints(true, words);
            assert_eq!((code, err.as_str()), (0, ""), "{words:?}");
            assert!(out.starts_with(start), "{words:?}: {out}");
        }
    }

    #[test]
    fn on_a_terminal_the_help_after_a_dispatch_error_stays_on_stderr() {
        for (words, expected) in [
            ([].as_slice(), NO_COMMAND),
            (&["bogus"], NO_COMMAND),
            (&["-h", "bogus"], NO_COMMAND),
            (&["-x", "members"], FAILED),
        ] {
            let (code, out, err) = run_with_hints(true, words);
            assert_eq!((code, out.as_str()), (expected, ""), "{words:?}");
            assert!(err.contains("Usage: serf "), "{words:?}: {err}");
        }
    }

    #[test]
    fn on_a_terminal_the_version_flag_takes_one_dash() {
        assert_eq!(
            run_with_hints(true, &["-version"]),
            run_with_hints(true, &["version"])
        );
    }

    #[test]
    fn a_usage_error_prints_the_usage_lines_but_not_the_help() {
        let expected = "At least one address to join must be specified.\n\nUsage: serf join [options] address ...\n\n\
                        Run 'serf join -help' for options and examples.\n";
        assert_eq!(run_args(&["join"]), (FAILED, expected.to_owned(), String::new()));
        for words in [
            ["keys"].as_slice(),
            &["keys", "install"],
            &["keys", "x"],
            &["agent", "-nosuch"],
        ] {
            let (code, out, _) = run_args(words);
            assert!(
                code == FAILED && out.contains("Usage: serf ") && out.lines().count() < 12,
                "{out}"
            );
        }
    }

    #[test]
    fn join_and_validate_explain_a_comma_separated_list() {
        let (_, err) = run_on_terminal(&["join", "-rpc-addr=unix:no-such-socket", "a,b"]);
        assert!(err.contains("give each address separately: a b\n"), "{err}");
        let (_, out, _) = run_args(&["validate", "-bind=127.0.0.1", "-join=127.0.0.1:1,127.0.0.1:2"]);
        assert!(
            out.contains("separately: -join=127.0.0.1:1 -join=127.0.0.1:2\n"),
            "{out}"
        );
    }

    #[test]
    fn a_help_flag_works_in_any_position() {
        assert_eq!(run_args(&["-h"]).0, 0);
        for words in [
            ["members", "-h"].as_slice(),
            &["members", "x", "--help"],
            &["-help", "-x", "members"],
        ] {
            let (code, out, err) = run_args(words);
            assert_eq!((code, out.as_str()), (0, ""), "{words:?}");
            assert!(err.starts_with("Usage: serf members [options]\n\n"), "{err}");
        }
        assert_eq!(run_args(&["version", "-h"]), (0, String::new(), "\n".to_owned()));
    }

    #[test]
    fn flags_before_the_command_are_refused() {
        let (code, out, err) = run_args(&["-x", "members"]);
        assert_eq!((code, out.as_str()), (FAILED, ""));
        assert!(err.starts_with("Invalid flags before the subcommand."), "{err}");
        assert!(err.contains("\n\nUsage: serf members [options]\n"), "{err}");
    }

    #[test]
    fn a_version_flag_in_any_position_overrides_the_command() {
        let plain = run_args(&["version", "junk", "-x"]);
        assert_eq!(plain.0, 0);
        for words in [
            ["-v"].as_slice(),
            &["--version"],
            &["event", "x", "-v"],
            &["members", "--", "-v", "-h"],
        ] {
            assert_eq!(run_args(words), plain, "{words:?}");
        }
    }

    #[test]
    fn flag_errors_go_to_stderr_and_usage_to_stdout() {
        let (code, out, err) = run_args(&["members", "-nosuch"]);
        assert_eq!(
            (code, err.as_str()),
            (FAILED, "flag provided but not defined: -nosuch\n")
        );
        assert!(out.starts_with("Usage: serf members [options]\n"), "{out}");

        let (code, out, err) = run_args(&["members", "--h"]);
        assert_eq!((code, err.as_str()), (FAILED, ""));
        assert!(out.starts_with("Usage: serf members [options]\n"), "{out}");
    }
}
