//! `from-serf`: moves a host from the systemd unit that runs Serf to `fyrd.service`
//! (docs/compatibility.md#what-from-serf-does).

#[cfg(target_os = "linux")]
mod changes;
#[cfg(target_os = "linux")]
mod config_files;
#[cfg(target_os = "linux")]
mod migration;
#[cfg(target_os = "linux")]
mod source;
#[cfg(target_os = "linux")]
mod staging;
#[cfg(target_os = "linux")]
mod unit;

use std::ffi::OsString;

use clap::Command;

use super::help::Page;
use super::{FAILED, Failure, Terminal, flags, usage};
use crate::hidden_keys::hide_keys;
#[cfg(target_os = "linux")]
use migration::migrate;

/// The exit code after a usage error.
const BAD_USAGE: u8 = 2;

pub(super) fn define() -> Command {
    Command::new("from-serf")
        .about("Migrate a host from Serf's systemd unit to fyrd.service")
        .long_about(
            "Copy the configuration, flags, keys, tags and snapshot of the systemd unit that runs Serf to \
             /etc/fyrd and /var/lib/fyrd, and list what changes under fyrd.service. The unit may run Serf \
             or Fyrd. Its own files stay unchanged, and nothing is replaced until all copies are \
             validated. Requires Linux and root.\n\n\
             This command only copies files. The script in moving-from-serf.md also switches the services, \
             and checks that the host has rejoined its cluster.\n\n\
             DIR holds Serf's configuration, if that is not where the unit's flags say, or if the unit no \
             longer exists.\n\n\
             Errors are printed to stderr. The exit code is 1 after an error, and 2 after a usage error.",
        )
        .after_help(
            "# See what would change\n\
             fyrd from-serf -check\n\
             # Copy the files, switch the services, and check that the host has rejoined\n\
             /usr/share/doc/fyrd/examples/migrate-serf switch-service",
        )
        .override_usage("from-serf [options] [DIR]")
        .args([
            flags::boolean(
                "check",
                "Dry run with the same exit code. It is safe while Serf is running.",
            ),
            flags::string("unit", "serf.service", "The systemd unit that runs Serf."),
        ])
}

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let flags = match flags::parse(define(), words) {
        Ok(flags) if flags.words().len() <= 1 => flags,
        wrong => {
            let error = wrong.err().and_then(|error| error.hint(&define()));
            let error = error.map_or(String::new(), |error| error + "\n");
            terminal.help(&format!("{error}{}\n", usage(&Page::of(&define()), terminal)));
            return Err(Failure::Exit(BAD_USAGE));
        }
    };

    let unit = flags.string("unit");
    let directory = flags.words().first();
    migrate(terminal, unit, directory, flags.is_set("check")).map_err(|problem| {
        let causes: String = problem.causes().iter().map(|line| format!("{line}\n")).collect();
        terminal.help(&hide_keys(&format!("from-serf: {problem}\n{causes}")));
        Failure::Exit(FAILED)
    })
}

#[cfg(not(target_os = "linux"))]
fn migrate(
    _: &mut Terminal<'_>,
    _unit: Option<&str>,
    _directory: Option<&OsString>,
    _is_check: bool,
) -> Result<(), fyrd_runtime::problem::Problem> {
    Err("this command requires Linux with systemd; elsewhere, run 'fyrd agent' with Serf's flags".into())
}
