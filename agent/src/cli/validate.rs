//! `validate`: checks an agent's configuration.

use std::ffi::OsString;

use clap::Command;

use super::{Failure, Terminal, agent, flags, process_list, rpc, tilde};
use crate::daemon::config::schema::schema;
use crate::daemon::log::console::{Level, format_for_stdout};
use crate::daemon::validate;
use crate::hidden_keys::{hide_keys, hide_keys_in};

pub(super) fn define() -> Command {
    Command::new("validate")
        .about("Check an agent's configuration")
        .long_about(
            "Check a configuration without starting an agent or writing any files. The command takes the \
             same flags and environment variables as 'fyrd agent'. It reports every error in every config \
             file, and checks that addresses, keys, profiles, event handlers, templates and directories \
             exist and are accessible to the current user.\n\n\
             Errors and warnings are printed one per line. The exit code is 1 if there are errors.\n\n\
             When run from ExecReload= in a systemd unit, the command fails only on errors that would \
             prevent the agent from starting. If it has no flags there, it uses those of the running agent.",
        )
        .after_help(
            "# Check the packaged service's configuration, as the service user\n\
             runuser -u fyrd -- fyrd validate -config-dir=/etc/fyrd",
        )
        .override_usage("validate [options]")
        .arg(flags::boolean(
            SCHEMA_FLAG,
            "Print the JSON Schema for config files and exit.",
        ))
        .args(agent::arguments())
}

/// The name of a flag that `validate` has and `agent` does not.
const SCHEMA_FLAG: &str = "schema";

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let environment = validate::environment();
    let variable = |wanted: &str| {
        let given = environment.iter().find(|(name, _)| name == wanted);
        given.map(|(_, value)| value.clone())
    };
    let main_pid = variable(validate::MAIN_PID_VARIABLE);
    let agent = if words.is_empty() {
        main_pid.as_deref()
    } else {
        None
    };
    let words = match agent.map(process_list::agent_arguments) {
        None => words.to_vec(),
        Some(Some(words)) => words,
        Some(None) => {
            let text = "warning: nothing was checked, because the unit's main process is not an agent";
            terminal.line(format_for_stdout(Level::Warn, text));
            return Ok(());
        }
    };

    // If the check fails, the package's upgrade shows only lines with this priority.
    let refuse = |reason: String| Failure::error(format_for_stdout(Level::Err, &format!("error: {reason}")));
    let flags = flags::parse_leading(define(), &words).map_err(|error| match error.line() {
        Some(line) if main_pid.is_some() => refuse(line),
        _ => error.into(),
    })?;
    let checked = flags.refuse_arguments(define, &words);
    checked.map_err(|problem| refuse(problem.to_string()))?;
    if flags.is_set(SCHEMA_FLAG) {
        let text = serde_json::to_string_pretty(&schema()).map_err(|e| Failure::error(e.to_string()))?;
        terminal.line(text);
        return Ok(());
    }

    tilde::check_flags(terminal, &flags, &["config-file", "config-dir"]);
    let paths = agent::paths(&flags, variable);
    let options = agent::options(&flags)
        .map_err(hide_keys_in)
        .map_err(rpc::failed("error"))?;
    let findings = validate::validate(&paths, &environment, &options);

    let warn = |terminal: &mut Terminal<'_>, warning: &str| {
        let warning = hide_keys(warning.trim_start_matches("Warning: "));
        terminal.line(format_for_stdout(Level::Warn, &format!("warning: {warning}")));
    };
    for warning in &findings.file_warnings {
        warn(terminal, warning);
    }
    for problem in &findings.errors {
        let mut text = format!("error: {problem}");
        for cause in problem.causes() {
            text += &format!("\n{cause}");
        }
        if let Some(advice) = problem.advice() {
            text += &format!("\n    {advice}");
        }
        terminal.line(format_for_stdout(Level::Err, &hide_keys(&text)));
    }
    for warning in &findings.warnings {
        warn(terminal, warning);
    }

    let is_valid = findings.errors.is_empty();
    if is_valid {
        terminal.line("The configuration is valid");
    }
    if paths.is_empty() && main_pid.is_none() {
        terminal.help(&format!(
            "No configuration file was read, only flags and environment variables. To check the \
             configuration of the installed service, run: {VALIDATE_SERVICE_COMMAND}\n"
        ));
    }
    if is_valid { Ok(()) } else { Err(Failure::Exit(1)) }
}

/// The command that checks the configuration of the packaged service.
const VALIDATE_SERVICE_COMMAND: &str = if cfg!(windows) {
    // The service resolves relative paths against this directory.
    r"cd C:\ProgramData\Fyrd; fyrd validate -config-dir=C:\ProgramData\Fyrd"
} else if cfg!(target_os = "linux") {
    "runuser -u fyrd -- fyrd validate -config-dir=/etc/fyrd"
} else {
    "fyrd validate -config-dir=/usr/local/etc/fyrd"
};
