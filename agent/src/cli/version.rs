//! `version`: prints the Fyrd version and the protocol version.

use std::ffi::OsString;

use clap::Command;
use serde::Serialize;

use super::output::format::Format;
use super::{Failure, Terminal, flags};
use fyrd_runtime::build::{COMMIT, TARGET};

/// The command's name. The flags `-v` and `--version` run the same command.
pub(super) const NAME: &str = "version";

/// The version of Serf that Fyrd replaces.
const SERF_VERSION: &str = "0.9.4";

/// The version of Serf's delegate protocol, and the lowest version that this program understands.
const PROTOCOL: (u8, u8) = (5, 2);

pub(super) fn define() -> Command {
    Command::new(NAME)
        .about("Show the version")
        .long_about(
            "Print the Fyrd version and the protocol version. On a terminal and in JSON, the output also \
             includes the commit and the target platform.",
        )
        .after_help("fyrd version -format=json")
        .override_usage(format!("{NAME} [options]"))
        .arg(Format::argument())
}

/// The output as JSON.
#[derive(Serialize)]
struct Version {
    program: &'static str,
    version: &'static str,
    commit: Option<&'static str>,
    target: Option<&'static str>,
    protocol: u8,
    protocol_min: u8,
}

/// Prints the version. Unknown arguments are ignored, because scripts for Serf may pass some.
pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let (protocol, protocol_min) = PROTOCOL;
    let version = env!("CARGO_PKG_VERSION");
    let flags = flags::parse(define(), words).ok();
    if flags.is_some_and(|flags| flags.string("format") == Some("json")) {
        let version = Version {
            program: "fyrd",
            version,
            commit: COMMIT,
            target: TARGET,
            protocol,
            protocol_min,
        };
        return Format::Json.print(terminal, &version, String::new);
    }

    let about = || {
        let commit = COMMIT.map_or("unknown commit".to_owned(), |commit| format!("commit {commit}"));
        format!("{commit}, {}", TARGET.unwrap_or("unknown platform"))
    };
    // If the program is called `serf`, tools expect a version of Serf.
    terminal.line(match (terminal.program() == "serf", terminal.is_screen()) {
        (true, false) => format!("Serf v{SERF_VERSION} (Fyrd {version})"),
        (true, true) => format!("Serf v{SERF_VERSION} (Fyrd {version}, {})", about()),
        (false, false) => version.to_owned(),
        (false, true) => format!("fyrd {version} ({})", about()),
    });
    terminal.line(format!(
        "Agent Protocol: {protocol} (Understands back to: {protocol_min})"
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_named_serf_prints_serfs_version() {
        let output = |program: &str| version_output(false, program, &[]);
        let version = env!("CARGO_PKG_VERSION");
        let protocol = "Agent Protocol: 5 (Understands back to: 2)";
        assert_eq!(
            output("serf"),
            format!("Serf v0.9.4 (Fyrd {version})\n{protocol}\n")
        );
        assert_eq!(output("fyrd"), format!("{version}\n{protocol}\n"));
    }

    fn version_output(is_screen: bool, program: &str, words: &[OsString]) -> String {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let terminal = Terminal::new(program.to_owned(), &mut out, &mut err);
        run(&mut terminal.with_screen(is_screen), words).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn terminal_and_json_output_include_commit_and_platform() {
        let version = env!("CARGO_PKG_VERSION");
        let target = TARGET.unwrap();
        let seen = version_output(true, "fyrd", &[]);
        assert!(seen.starts_with(&format!("fyrd {version} (")), "{seen}");
        assert_eq!(seen.lines().count(), 2, "{seen}");
        assert!(
            seen.lines().next().unwrap().ends_with(&format!(", {target})")),
            "{seen}"
        );

        let seen = version_output(true, "serf", &["junk".into()]);
        assert!(
            seen.starts_with(&format!("Serf v0.9.4 (Fyrd {version}, ")),
            "{seen}"
        );

        let json = version_output(false, "serf", &["-format=json".into()]);
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(
            (&json["program"], &json["target"]),
            (&"fyrd".into(), &target.into())
        );
        assert_eq!(json["version"], version);
    }
}
