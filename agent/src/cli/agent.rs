//! `agent`: runs an agent.

use std::ffi::OsString;

use clap::{Arg, Command};

use super::flags::{self, Flags};
use super::help::Page;
use super::{Failure, Terminal, suggest_flag, tilde, usage_after};
use crate::daemon;
use crate::daemon::config::groups;
use crate::daemon::config::options::{self, EmbeddedSetting, Entry, OptionKind, Options};
use crate::daemon::log::console::{Level, format_for_stdout};
use crate::hidden_keys::hide_keys;
use fyrd_runtime::problem::Problem;

pub(super) fn define() -> Command {
    let reloaded: Vec<&str> = groups::reloadable().map(|entry| entry.key).collect();
    Command::new("agent")
        .about("Run an agent")
        .long_about(format!(
            "Run the agent, which makes this host a member of a cluster. It runs in the foreground until it \
             is interrupted or told to leave.\n\n\
             Flags override environment variables, which override JSON config files. Lists and tags from \
             all sources are combined. Some options have no flag; configuration.md in the manual lists them \
             all.\n\n\
             Each flag has an environment variable: FYRD_NODE for -node, FYRD_RETRY_JOIN for -retry-join, \
             and so on. The one for -encrypt is FYRD_ENCRYPT_KEY. Separate multiple values with commas or \
             newlines; event handlers and templates need newlines.\n\n\
             SIGHUP reloads the config files and applies these options: {}. Other changes require a \
             restart. If a file has an error, the agent keeps its current configuration.",
            reloaded.join(", ")
        ))
        .after_help(
            "# Start the first node of an encrypted cluster\n\
             fyrd keygen -out=cluster.key\n\
             fyrd agent -node=web-1 -bind=10.0.0.1 -encrypt-file=cluster.key\n\
             # Join it from a second host that has a copy of the key\n\
             fyrd agent -node=web-2 -bind=10.0.0.2 -encrypt-file=cluster.key \\\n\
             \t-retry-join=10.0.0.1 -tag role=web\n\
             # Load the options from config files\n\
             fyrd agent -config-dir=/etc/fyrd",
        )
        .override_usage("agent [options]")
        .args(arguments())
}

/// The flags of the command `agent`.
pub(super) fn arguments() -> impl Iterator<Item = Arg> {
    groups::flags().map(|(heading, entry)| flag(entry).help_heading(heading))
}

fn flag(entry: &'static Entry) -> Arg {
    let name = entry.flag;
    let value = entry.placeholder();
    let help = entry.help;
    match entry.kind {
        OptionKind::Switch(_) | OptionKind::Choice(_) => flags::boolean(name, help),
        OptionKind::Number(_) | OptionKind::Count(_) | OptionKind::Bytes(_) => {
            flags::integer(name, value, help)
        }
        OptionKind::List(_) | OptionKind::Definitions(_) | OptionKind::Tags(_) | OptionKind::Source => {
            flags::list(name, value, help)
        }
        OptionKind::Text(_) | OptionKind::Secret(_) | OptionKind::Time(_) | OptionKind::Ignored => {
            flags::string(name, value, help)
        }
    }
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let refuse = |problem: Problem| {
        let text = hide_keys(&format!("==> Error: {problem}"));
        Failure::error(format_for_stdout(Level::Err, &text))
    };

    let flags = match flags::parse_leading(define(), words) {
        Ok(flags) => flags,
        Err(error) => {
            let hint = if terminal.shows_hints() {
                error.hint(&define())
            } else {
                None
            };
            if hint.is_none()
                && let Some(line) = error.line()
            {
                terminal.help(&format!("{}\n", format_for_stdout(Level::Err, &line)));
                suggest_flag(&error, &define(), terminal);
            }
            let usage = usage_after(&error, &Page::of(&define()), terminal);
            terminal.line(format!("==> {usage}"));
            if let Some(hint) = hint {
                terminal.hint(&format!("\n{hint}"));
            }
            return Err(Failure::Exit(1));
        }
    };

    flags.refuse_arguments(define, words).map_err(refuse)?;

    tilde::check_flags(terminal, &flags, &["config-file", "config-dir"]);
    let paths = paths(&flags, daemon::config::variables::env_var);
    let options = options(&flags).map_err(refuse)?;
    // The agent is long-lived, so free the parsed flags.
    drop(flags);

    match daemon::run(&paths, options) {
        0 => Ok(()),
        code => Err(Failure::Exit(code)),
    }
}

/// The paths of the configuration files. The paths from the environment come first, then those from the flags, in the
/// order of the command line.
pub(super) fn paths(flags: &Flags, variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let is_source = |entry: &&Entry| matches!(entry.kind, OptionKind::Source);
    let sources = options::TABLE.iter().filter(is_source);
    let mut paths = Vec::new();
    for entry in sources.clone() {
        let text = entry
            .env_var_name()
            .and_then(|name| variable(&name))
            .unwrap_or_default();
        paths.extend(entry.split_env_value(&text));
    }

    let names: Vec<&str> = sources.map(|entry| entry.flag).collect();
    paths.extend(flags.lists_in_order(&names));
    paths
}

/// The options from the flags. Durations are read last, as in configuration files, so that an error in another flag is
/// reported first.
pub(super) fn options(flags: &Flags) -> Result<Options, Problem> {
    let mut options = Options::default();
    let given = options::TABLE.iter().filter(|entry| !entry.flag.is_empty());
    let (times, others): (Vec<_>, Vec<_>) =
        given.partition(|entry| matches!(entry.kind, OptionKind::Time(_)));
    for entry in others.into_iter().chain(times) {
        for text in flags.texts(entry.flag) {
            let name = format!("-{}", entry.flag);
            entry.reject_empty_key(&name, text)?;
            entry.parse_into(&mut options, &name, text)?;
        }
        for (name, value) in flags.given().iter().filter(|(name, _)| name == entry.flag) {
            let found = EmbeddedSetting::in_values(entry, &format!("-{name}"), &[value]);
            options.embedded_settings.extend(found);
        }
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use fyrd_core::serf::Tags;

    use super::*;
    use crate::secret::Secret;

    fn parse(words: &[&str]) -> Flags {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        flags::parse(define(), &words).unwrap()
    }

    #[test]
    fn without_flags_no_option_is_set() {
        assert_eq!(options(&parse(&[])), Ok(Options::default()));
    }

    #[test]
    fn an_empty_encryption_key_or_key_file_path_is_rejected() {
        for flag in ["-encrypt=", "-encrypt= ", "-encrypt-file=", "-keyring-file="] {
            let error = options(&parse(&[flag])).unwrap_err().to_string();
            let name = flag.split('=').next().unwrap();
            assert!(
                error.starts_with(&format!("{name} is empty, it must be <")),
                "{error}"
            );
        }
        assert_eq!(
            options(&parse(&["-node=", "-advertise="])),
            Ok(Options::default())
        );
        let empty = |name: &str| (name == "FYRD_ENCRYPT_KEY").then(String::new);
        let error = Options::from_environment(empty).unwrap_err().to_string();
        assert!(
            error.starts_with("FYRD_ENCRYPT_KEY is empty, it must be <key>"),
            "{error}"
        );
    }

    #[test]
    fn each_agent_flag_sets_its_config_option() {
        #[rustfmt::skip]
        let flags = parse(&[
            "-node=n", "-role=r", "-tags-file=tf", "-bind=b", "-advertise=a", "-iface=i", "-discover=d", "-mdns-iface=mi",
            "-mdns-disable-ipv4", "-mdns-disable-ipv6", "-replay-window=60s", "-encrypt=e", "-encrypt-file=ef", "-keyring-file=k", "-log-level=l", "-log-format=lf", "-log-file=lp", "-profile=p",
            "-protocol=3", "-rpc-addr=ra", "-join=j1", "-join=j2", "-retry-join=rj", "-retry-interval=2s", "-retry-max=4",
            "-replay", "-event-handler=eh", "-handler-shell=hs", "-handler-order=ho", "-snapshot=s", "-rejoin", "-syslog", "-broadcast-timeout=3s",
            "-disable-compression", "-tag=x=1", "-tag=y=a=b", "-tag", "x=2",
        ]);

        let text = str::to_string;
        let expected = Options {
            node_name: text("n"),
            role: text("r"),
            tags: Tags::from([(text("x"), text("2")), (text("y"), text("a=b"))]),
            tags_file: text("tf"),
            bind: text("b"),
            advertise: text("a"),
            interface: text("i"),
            discover: text("d"),
            mdns_interface: text("mi"),
            mdns_disable_ipv4: true,
            mdns_disable_ipv6: true,
            replay_window: Duration::from_secs(60),
            encrypt_key: Secret::new(text("e")),
            encrypt_key_file: text("ef"),
            keyring_file: text("k"),
            log_level: text("l"),
            log_format: text("lf"),
            log_file: text("lp"),
            profile: text("p"),
            protocol: 3,
            rpc_addr: text("ra"),
            start_join: vec![text("j1"), text("j2")],
            retry_join: vec![text("rj")],
            retry_interval: Duration::from_secs(2),
            retry_max_attempts: 4,
            replay_on_join: true,
            event_handlers: vec![text("eh")],
            handler_shell: text("hs"),
            handler_order: text("ho"),
            snapshot_path: text("s"),
            rejoin_after_leave: true,
            enable_syslog: true,
            broadcast_timeout: Duration::from_secs(3),
            enable_compression: Some(false),
            ..Options::default()
        };
        assert_eq!(options(&flags), Ok(expected));
    }

    #[test]
    fn config_paths_keep_their_command_line_order_after_those_from_the_environment() {
        let flags = parse(&["-config-dir=a", "-config-file=b", "-config-dir", "c"]);
        assert_eq!(paths(&flags, |_| None), ["a", "b", "c"]);
        let variable = |name: &str| match name {
            "FYRD_CONFIG_FILE" => Some("x,y".to_owned()),
            "FYRD_CONFIG_DIR" => Some("z".to_owned()),
            _ => None,
        };
        assert_eq!(paths(&flags, variable), ["x", "y", "z", "a", "b", "c"]);
    }

    #[test]
    fn a_negative_protocol_version_is_treated_as_unset() {
        assert_eq!(options(&parse(&["-protocol=-1"])), Ok(Options::default()));
    }

    #[test]
    fn the_last_value_of_a_repeated_flag_wins() {
        let flags = parse(&[
            "-node=a",
            "-syslog",
            "-retry-max=1",
            "-node",
            "b",
            "-syslog=false",
            "-retry-max=0x10",
        ]);
        let expected = Options {
            node_name: "b".to_string(),
            retry_max_attempts: 16,
            ..Options::default()
        };
        assert_eq!(options(&flags), Ok(expected));
    }

    #[test]
    fn help_shows_every_flag_once_with_the_common_ones_first() {
        let help = crate::cli::help::command_help("fyrd", &Page::of(&define()));
        let (description, flags) = help.split_once("\nCommon options:\n").unwrap();
        let shown = flags.lines().filter_map(|line| line.strip_prefix("  -"));
        let mut shown: Vec<&str> = shown.filter_map(|line| line.split(['=', ' ']).next()).collect();
        assert_eq!(shown[..4], ["node", "bind", "advertise", "join"]);

        let flags = options::TABLE.iter().map(|entry| entry.flag);
        let mut flags: Vec<&str> = flags.filter(|flag| !flag.is_empty()).collect();
        shown.sort_unstable();
        flags.sort_unstable();
        assert_eq!(shown, flags);
        for entry in options::TABLE.iter().filter(|entry| entry.is_reloadable) {
            assert!(description.contains(entry.key), "{}", entry.key);
        }
    }

    #[test]
    fn an_encryption_flag_swallowed_by_an_escaped_quote_is_found() {
        for (word, is_found) in [
            (r#"-handler-dir=C:\dir" -encrypt=kW9qBzL3yXv0T2mN8sRdGg=="#, true),
            (r#"-snapshot=C:\a b" -rejoin --keyring-file ring"#, true),
            (r#"-event-handler="C:\a b\backup.exe" -encrypt"#, false),
            (r#"-handler-dir=C:\dir" -rejoin"#, false),
        ] {
            let settings = options(&parse(&[word])).unwrap().embedded_settings;
            let error = settings.iter().find_map(EmbeddedSetting::error_without_key);
            assert_eq!(error.is_some(), is_found, "{word}");
            assert!(error.is_none_or(|error| error.contains("remove that backslash") == cfg!(windows)));
        }
    }
}
