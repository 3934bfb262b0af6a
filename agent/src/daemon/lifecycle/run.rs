//! Runs the agent from its configuration to its exit: reads the options, creates the runtime, and reports a
//! failed start. [`super::startup`] has the phases of the start.
//!
//! See [`crate::daemon::config`] for the *causes* of an error.

use std::io::{self, Write};
use std::time::Duration;

use tokio::runtime::LocalOptions;

use super::reload::Reloader;
use super::service_wait;
use super::shutdown::{self, EXIT_FAILURE};
use super::signals::SignalSource;
use super::startup::{StartOutcome, start_agent};
use crate::daemon::config::files;
use crate::daemon::config::options::Options;
use crate::daemon::log::console::Console;
use crate::daemon::log::form::LogFormat;
use crate::daemon::setup::findings::{CheckMode, Findings};
use crate::daemon::setup::{self, ReloadableSettings, Setup};
use crate::go::{self, printable};
use crate::hidden_keys::hide_keys_in;
use fyrd_runtime::blocking;
use fyrd_runtime::panics::isolate;
use fyrd_runtime::problem::Problem;

/// How long other threads get to finish when the agent exits.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs an agent and returns its exit code. The options come from the files at `paths` and from `flags`.
pub fn run(paths: &[String], flags: Options) -> u8 {
    let code = run_with(Console::stdout(), SignalSource::Process, paths, flags);
    code.unwrap_or(EXIT_FAILURE)
}

/// Runs an agent with this console and this source of signals. If the agent could not start, the result is the error,
/// which is already printed on the console.
pub fn run_with(
    console: Console,
    signals: SignalSource,
    paths: &[String],
    flags: Options,
) -> Result<u8, Problem> {
    console.install_as_global_logger();
    let outcome = configure_and_run(paths, flags, signals, &console).map_err(hide_keys_in);

    let mut stderr_text = String::new();
    if let Err(problem) = &outcome {
        console.error(&problem.to_string());
        let causes = problem.causes();
        for cause in causes {
            console.hint(cause);
        }
        if let Some(advice) = problem.advice() {
            console.hint(advice);
        }
        if !console.is_read_by_humans() {
            stderr_text = causes
                .iter()
                .map(|cause| printable::lines(cause).into_owned() + "\n")
                .collect();
        }
    }

    console.finish();
    // The causes go to standard error, because programs compare standard output with Serf's. They are written last and
    // in one piece, because both outputs may be the same file. If this fails, there is no other place for them.
    let _ = io::stderr().write_all(stderr_text.as_bytes());
    outcome
}

/// Reads the configuration, and runs the agent until it exits.
fn configure_and_run(
    paths: &[String],
    flags: Options,
    signals: SignalSource,
    console: &Console,
) -> Result<u8, Problem> {
    let (mut options, sources) = files::read_options(paths, &flags)?;
    console.set_format(LogFormat::parse(&options.log_format)?);
    for notice in &sources.notices {
        console.warning(notice);
    }
    let is_windows_service = matches!(signals, SignalSource::ServiceManager(_));
    if is_windows_service {
        sources.require_service_config()?;
        #[cfg(windows)]
        for warning in crate::daemon::config::permissions::warnings(paths, &options) {
            console.warning(&format!("Warning: {warning}"));
        }
    }

    let hidden = sources.hidden_file_notices.clone();
    let explain = |problem: Problem| problem.with_causes(hidden.clone());
    let mut found = Findings::new(CheckMode::Start);
    let reloadable = ReloadableSettings::resolve(&mut options, &mut found);
    for warning in &found.warnings {
        console.warning(warning);
    }
    found.to_result().map_err(explain)?;

    console.set_level(reloadable.log_level);
    if let SignalSource::ServiceManager(pending) = &signals {
        // A starting service accepts no other request than a stop.
        let is_stopped = || !pending.is_empty();
        service_wait::open_logs_and_wait_for_addresses(&options, console, &is_stopped).map_err(explain)?;
        if is_stopped() {
            return Ok(0);
        }
    } else {
        setup::open_logs(&options, console).map_err(explain)?;
    }
    setup::recover_interrupted_writes(&options);

    let setup = Setup::resolve(options.clone(), reloadable, &mut found);
    for line in &found.headlines {
        console.headline(line);
    }
    let setup = setup.ok_or_else(|| explain(found.to_result().err().unwrap_or_default()))?;
    let reload = Reloader::new(paths, sources, flags, options);

    #[cfg(unix)]
    crate::scripts::survivor::cat_path();
    let cannot_start = |error| format!("Failed to start the Serf agent: {}", go::os_error(&error));
    blocking::keep_thread().map_err(cannot_start)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // This runtime replaces a `LocalSet`, which costs two system calls each time that a task wakes up.
        .build_local(LocalOptions::default())
        .map_err(cannot_start)?;

    let main_task = isolate("the main task", async {
        // The start needs much memory. Boxing its future frees that memory as soon as the start is complete.
        let started = Box::pin(start_agent(setup, reload, signals, console)).await?;
        match started {
            StartOutcome::Running(running) => Ok(shutdown::run_until_exit(*running, console).await),
            StartOutcome::Exited(code) => Ok(code),
        }
    });
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = main_task => outcome?,
            panicked = shutdown::deadline_after_panic() => Err(panicked.into()),
        }
    });

    // The timeout keeps a DNS lookup that gets no answer from delaying the exit. Abandoning threads cannot
    // damage files, because files are always replaced atomically.
    runtime.shutdown_timeout(THREAD_EXIT_TIMEOUT);
    blocking::finish(THREAD_EXIT_TIMEOUT);
    outcome
}
