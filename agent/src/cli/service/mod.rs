//! `service`: runs an agent as a Windows service.

use std::ffi::OsString;

use clap::Command;

use super::{Failure, Terminal, flags, rpc, tilde};

#[cfg(not(windows))]
#[path = "elsewhere.rs"]
mod system;
#[cfg(windows)]
#[path = "windows.rs"]
mod system;

/// The default name of the service.
const NAME: &str = "fyrd";

pub(super) fn define() -> Command {
    Command::new("service")
        .about("Run the agent as a Windows service (experimental)")
        .long_about(
            "Install, remove or run the agent as a Windows service. Windows support is experimental: it has \
             been tested under Wine, not on Windows itself.\n\n\
             install\tRegister a service that starts at boot and runs this binary, from its current \
             location, with the configuration in -config-dir. Also register an event log source. Requires \
             administrator rights.\n\
             uninstall\tStop the service, and remove it and its event log source. The configuration is \
             kept. Requires administrator rights.\n\
             run\tRun the service. Only the service manager calls this.\n\n\
             The configuration directory holds keys and names scripts that run as SYSTEM. If it is the \
             default directory, or 'install' creates it, access is restricted to administrators. A new \
             installation in the default directory also gets an RPC token that only administrators can \
             read.\n\n\
             The service reads its settings from config files and environment variables, and refuses to \
             start if there are none. Its working directory is the configuration directory. It logs to the \
             Application event log (source Fyrd) at the level set by log_level. If the agent fails, it is \
             restarted after 2 seconds, or after 30 seconds once it has failed repeatedly.\n\n\
             Stopping the service or shutting down Windows acts like SIGTERM: the agent leaves the cluster \
             if leave_on_terminate is set. 'sc.exe control fyrd paramchange' acts like SIGHUP and reloads \
             the configuration.",
        )
        .after_help(
            "fyrd service install\n\
             net start fyrd",
        )
        .override_usage("service install|uninstall|run [options]")
        .args([
            flags::string(
                "name",
                "fyrd",
                "Service name. Set it to run several agents on one host.",
            ),
            flags::string(
                "config-dir",
                "<path>",
                "Config file, or directory of config files. Defaults to %ProgramData%\\Fyrd, usually \
                 C:\\ProgramData\\Fyrd.",
            ),
        ])
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Install,
    Uninstall,
    Run,
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let (action, name, config) = parse_args(words)?;
    tilde::check_paths(terminal, "config-dir", config.as_deref());

    let line = match action {
        Action::Install => system::install(&name, config.as_deref()),
        Action::Uninstall => system::uninstall(&name),
        Action::Run => system::run(&name, config.as_deref()),
    };
    match line.map_err(rpc::failed("Error"))? {
        line if line.is_empty() => {}
        line => terminal.line(line),
    }
    Ok(())
}

/// Parses the subcommand, the service's name and the configuration path. Flags may precede or follow the subcommand.
fn parse_args(words: &[OsString]) -> Result<(Action, String, Option<String>), Failure> {
    const MISSING_SUBCOMMAND: Failure =
        Failure::Usage(Some("A subcommand must be specified: install, uninstall or run."));
    let (flags, words) = flags::parse_interspersed(define, words)?;
    let (action, rest) = words.split_first().ok_or(MISSING_SUBCOMMAND)?;
    let action = match action.to_str() {
        Some("install") => Action::Install,
        Some("uninstall") => Action::Uninstall,
        Some("run") => Action::Run,
        _ => return Err(MISSING_SUBCOMMAND),
    };
    if !rest.is_empty() {
        return Err(Failure::Usage(Some("Too many command line arguments.")));
    }

    let given = |flag: &str| {
        flags
            .string(flag)
            .filter(|text| !text.is_empty())
            .map(str::to_owned)
    };
    let name = given("name").unwrap_or_else(|| NAME.to_owned());
    check_name(&name)?;
    Ok((action, name, given("config-dir")))
}

/// Checks the name by the rules of the Windows service manager.
fn check_name(name: &str) -> Result<(), Failure> {
    const NAME_MAX: usize = 256;
    let reason = if name.chars().count() > NAME_MAX {
        format!("it is longer than {NAME_MAX} characters")
    } else if let Some(c) = name
        .chars()
        .find(|c| ['/', '\\', '"'].contains(c) || c.is_control())
    {
        format!("it must not contain {c:?}")
    } else {
        return Ok(());
    };
    Err(Failure::error(format!(
        "Error: Invalid service name {name:?}: {reason}"
    )))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse_strs(words: &[&str]) -> Result<(Action, String, Option<String>), Failure> {
        parse_args(&words.iter().map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn flags_may_precede_or_follow_the_subcommand() {
        let plain = (Action::Run, NAME.to_owned(), None);
        assert_eq!(parse_strs(&["run"]), Ok(plain));
        let full = (Action::Install, "two".to_owned(), Some(r"C:\a b\c".to_owned()));
        for words in [
            ["install", "-name=two", r"-config-dir=C:\a b\c"],
            ["-name=two", "install", r"-config-dir=C:\a b\c"],
            ["-name=two", r"-config-dir=C:\a b\c", "install"],
        ] {
            assert_eq!(parse_strs(&words), Ok(full.clone()), "{words:?}");
        }

        for words in [&[][..], &["start"], &["-name=x"], &["run", "now"]] {
            assert_matches!(parse_strs(words), Err(Failure::Usage(Some(_))), "{words:?}");
        }
        assert_matches!(parse_strs(&["run", "-nosuch"]), Err(Failure::Flags(_)));
    }

    #[test]
    fn invalid_service_names_are_refused() {
        let long = "x".repeat(257);
        for name in ["a/b", r"a\b", "a\"b", "a\nb", &long] {
            let error = parse_strs(&["run", &format!("-name={name}")]).unwrap_err();
            assert_matches!(&error, Failure::Error(text) if text.to_string().contains("Invalid service name")
            );
        }
        assert!(parse_strs(&["run", "-name=Fyrd (two)"]).is_ok());
    }

    #[cfg(not(windows))]
    #[test]
    fn the_command_fails_as_windows_only_on_other_systems() {
        for action in ["install", "uninstall", "run"] {
            let (mut out, mut err) = (Vec::new(), Vec::new());
            let mut terminal = Terminal::new("fyrd".into(), &mut out, &mut err);
            let error = run(&mut terminal, &[action.into()]).unwrap_err();
            assert_matches!(&error, Failure::Error(text) if text.to_string().contains("Windows"));
        }
    }
}
