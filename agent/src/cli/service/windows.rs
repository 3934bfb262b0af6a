//! The service on Windows.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{env, io};

use tokio::sync::mpsc;
use windows_service::service::{
    Service, ServiceAccess, ServiceAction, ServiceActionType, ServiceControl, ServiceControlAccept,
    ServiceErrorControl, ServiceExitCode, ServiceFailureActions, ServiceFailureResetPeriod, ServiceInfo,
    ServiceStartType, ServiceState, ServiceStatus, ServiceType,
};
use windows_service::service_control_handler::{self, ServiceControlHandlerResult, ServiceStatusHandle};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};
use windows_service::{define_windows_service, service_dispatcher};

use crate::cli::{FAILED, service_directory as directory};
use crate::daemon::config::options::Options;
use crate::daemon::log::console::{Console, Level};
use crate::daemon::log::event_log;
use crate::daemon::run_with;
use crate::daemon::service_manager::ON_READY;
use crate::daemon::signals::{Signal, SignalSource};
use fyrd_runtime::problem::Problem;

/// The name that the system's list of services shows.
const DISPLAY_NAME: &str = "Fyrd cluster agent";
const DESCRIPTION: &str = "Tracks cluster membership and runs event handlers.";

/// Error numbers of the service manager.
const ERROR_SERVICE_DOES_NOT_EXIST: i32 = 1060;
const ERROR_SERVICE_CANNOT_ACCEPT_CTRL: i32 = 1061;
const ERROR_SERVICE_NOT_ACTIVE: i32 = 1062;
const ERROR_FAILED_SERVICE_CONTROLLER_CONNECT: i32 = 1063;

/// The time that the service manager gives an agent to stop. It exceeds the agent's own limit.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time that the service manager gives an agent to start. It may wait 50 s for its address, and 10 s for the first
/// results of checks.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// The delay before a failed agent is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// A number of failures, and the longer restart delay that applies after them. All programs share the system's event
/// log, and a crash loop would fill it.
const RESTART_BACKOFF: (usize, Duration) = (10, Duration::from_secs(30));

/// After this time without a failure, the count of failures starts again from zero.
const FAILURE_COUNT_RESET: Duration = Duration::from_secs(600);

/// Registers the service and its event source. Returns a message for the user.
pub fn install(name: &str, config: Option<&str>) -> Result<String, Problem> {
    let program = env::current_exe().map_err(|e| format!("Cannot find the path of this binary: {e}"))?;
    let config = config_path(config)?;
    let manager = manager(ServiceManagerAccess::CONNECT | ServiceManagerAccess::CREATE_SERVICE)?;
    let notes = directory::prepare(&config)?;

    let info = ServiceInfo {
        name: name.into(),
        display_name: if name == super::NAME {
            DISPLAY_NAME.into()
        } else {
            format!("{DISPLAY_NAME} ({name})").into()
        },
        service_type: ServiceType::OWN_PROCESS,
        start_type: ServiceStartType::AutoStart,
        error_control: ServiceErrorControl::Normal,
        executable_path: program,
        launch_arguments: launch_arguments(name, &config),
        dependencies: Vec::new(),
        account_name: None,
        account_password: None,
    };

    // The service manager only restarts a service if this access includes the right to start it.
    let access = ServiceAccess::CHANGE_CONFIG | ServiceAccess::START | ServiceAccess::DELETE;
    let service = manager
        .create_service(&info, access)
        .map_err(|e| format!("Service '{name}' was not installed: {}", reason(&e)))?;

    // If this fails, Windows waits its default of 10 s, which suffices unless the disk hangs.
    let _ = service.set_preshutdown_timeout(STOP_TIMEOUT);

    // If the description or the event source cannot be set, the service still works.
    let described = service.set_description(DESCRIPTION).map_err(|e| reason(&e));
    let registered = event_log::register().map_err(|e| e.to_string());
    let mut line = format!(
        "Service '{name}' is installed. It reads {}. Start it with: {}",
        config.display(),
        start_command(name)
    );
    for note in &notes {
        line.push_str(&format!("\n{note}"));
    }
    if let Err(e) = restart_after_failures(&service) {
        line.push_str(&format!(
            "\nThe service will not be restarted after a crash: {}",
            reason(&e)
        ));
    }
    if let Err(e) = described.and(registered) {
        line.push_str(&format!("\nIts event log entries will have no description: {e}"));
    }
    Ok(line)
}

/// The command that starts a service. It uses `net`, because in PowerShell `sc` is another command, which
/// writes a file.
fn start_command(name: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_.".contains(c);
    if name.chars().all(is_plain) {
        format!("net start {name}")
    } else {
        format!("net start \"{name}\"")
    }
}

/// Makes the service manager restart the service after a crash, and after an agent that ends with an error.
fn restart_after_failures(service: &Service) -> windows_service::Result<()> {
    let restart = |delay| ServiceAction {
        action_type: ServiceActionType::Restart,
        delay,
    };
    let (failures, later) = RESTART_BACKOFF;
    // The last action counts for all further failures.
    let mut actions = vec![restart(RESTART_DELAY); failures];
    actions.push(restart(later));

    service.update_failure_actions(ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::After(FAILURE_COUNT_RESET),
        reboot_msg: None,
        command: None,
        actions: Some(actions),
    })?;
    service.set_failure_actions_on_non_crash_failures(true)
}

/// Stops the service, and removes the service and its event source. Returns a message for the user.
pub fn uninstall(name: &str) -> Result<String, Problem> {
    let manager = manager(ServiceManagerAccess::CONNECT)?;
    let access = ServiceAccess::QUERY_STATUS | ServiceAccess::STOP | ServiceAccess::DELETE;
    let failed = |e: windows_service::Error| match os_code(&e) {
        Some(ERROR_SERVICE_DOES_NOT_EXIST) => format!("There is no service '{name}'"),
        _ => format!("Service '{name}' was not uninstalled: {}", reason(&e)),
    };

    let service = manager.open_service(name, access).map_err(failed)?;
    stop(&service).map_err(failed)?;
    service.delete().map_err(failed)?;
    // The event source may be missing, because the service never wrote an entry, or shared the source with another
    // service.
    let _ = event_log::deregister();
    Ok(format!(
        "Service '{name}' is uninstalled. Its configuration was kept."
    ))
}

/// Stops the service, and waits for up to [`STOP_TIMEOUT`]. After that, Windows itself terminates the service.
fn stop(service: &Service) -> windows_service::Result<()> {
    let ignored_errors = [ERROR_SERVICE_CANNOT_ACCEPT_CTRL, ERROR_SERVICE_NOT_ACTIVE];
    if let Err(e) = service.stop()
        && !os_code(&e).is_some_and(|code| ignored_errors.contains(&code))
    {
        return Err(e);
    }

    let deadline = Instant::now() + STOP_TIMEOUT;
    while service.query_status()?.current_state != ServiceState::Stopped && Instant::now() < deadline {
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(())
}

fn manager(access: ServiceManagerAccess) -> Result<ServiceManager, Problem> {
    ServiceManager::local_computer(None::<&str>, access).map_err(|e| {
        let reason = reason(&e);
        format!("Cannot connect to the service manager: {reason}. Run this command as an administrator")
            .into()
    })
}

fn launch_arguments(name: &str, config: &Path) -> Vec<OsString> {
    let mut config_flag = OsString::from("-config-dir=");
    config_flag.push(config);
    vec![
        "service".into(),
        "run".into(),
        format!("-name={name}").into(),
        config_flag,
    ]
}

/// The absolute path of the configuration file. It must be absolute, because a service starts in another directory.
fn config_path(given: Option<&str>) -> Result<PathBuf, Problem> {
    match given {
        Some(path) => std::path::absolute(path).map_err(|e| format!("-config-dir={path}: {e}").into()),
        None => directory::default()
            .ok_or_else(|| "The variable ProgramData is not set, so -config-dir must be given".into()),
    }
}

/// The arguments for [`service_main`]. They are kept here because the service manager calls that function.
static SERVICE_ARGS: OnceLock<(String, PathBuf)> = OnceLock::new();

define_windows_service!(raw_service_main, service_main);

/// Connects to the service manager that started this process. Runs the agent until the manager stops it.
pub fn run(name: &str, config: Option<&str>) -> Result<String, Problem> {
    let config = config_path(config)?;
    SERVICE_ARGS.get_or_init(|| (name.to_owned(), config));
    match service_dispatcher::start(name, raw_service_main) {
        Ok(()) => Ok(String::new()),
        Err(e) if os_code(&e) == Some(ERROR_FAILED_SERVICE_CONTROLLER_CONNECT) => Err(format!(
            "Only the service manager can run this command. Start the service with '{}', or run an agent in \
             the foreground with 'fyrd agent'",
            start_command(name)
        )
        .into()),
        Err(e) => Err(format!("Service manager error: {}", reason(&e)).into()),
    }
}

/// Runs the agent on the service's own thread. Errors can only go to the event log.
fn service_main(_arguments: Vec<OsString>) {
    std::panic::set_hook(Box::new(|panic| {
        let _ = event_log::report(Level::Err, &panic.to_string());
    }));
    if let Some((name, config)) = SERVICE_ARGS.get()
        && let Err(problem) = serve(name, config)
    {
        let _ = event_log::report(Level::Err, &problem.to_string());
    }
    // The manager already knows that the service has stopped, and the process has no other service. On some systems
    // (wine), the main thread does not return by itself.
    std::process::exit(0);
}

fn serve(name: &str, config: &Path) -> Result<(), Problem> {
    let (manager, signals) = mpsc::unbounded_channel();
    let stopping = Arc::new(AtomicBool::new(false));
    let handle: Arc<OnceLock<ServiceStatusHandle>> = Arc::default();
    let control_handle = Arc::clone(&handle);
    let was_stopped = Arc::clone(&stopping);
    let is_stopping = Arc::clone(&stopping);

    let control = move |control| match control {
        ServiceControl::Stop | ServiceControl::Preshutdown => {
            stopping.store(true, Ordering::Release);
            if let Some(handle) = control_handle.get() {
                // If this fails, the service manager only shows an older state.
                let _ =
                    handle.set_service_status(status(ServiceState::StopPending, ServiceExitCode::NO_ERROR));
            }
            let _ = manager.send(Signal::Terminate);
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::ParamChange => {
            let _ = manager.send(Signal::Hangup);
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::Interrogate => ServiceControlHandlerResult::NoError,
        _ => ServiceControlHandlerResult::NotImplemented,
    };

    let failed = |e: windows_service::Error| Problem::from(format!("Service manager error: {}", reason(&e)));
    let registered = service_control_handler::register(name, control).map_err(failed)?;
    let handle = *handle.get_or_init(|| registered);
    let set_status = move |state, code| handle.set_service_status(status(state, code)).map_err(failed);
    set_status(ServiceState::StartPending, ServiceExitCode::NO_ERROR)?;
    ON_READY.get_or_init(|| {
        Box::new(move || {
            if !is_stopping.load(Ordering::Acquire) {
                // If this fails, the service manager only shows an older state.
                let _ = set_status(ServiceState::Running, ServiceExitCode::NO_ERROR);
            }
        })
    });

    let code = match run_agent(config, SignalSource::ServiceManager(signals)) {
        0 => ServiceExitCode::NO_ERROR,
        // An agent that is stopped without a leave returns an error code, but the service has not failed.
        _ if was_stopped.load(Ordering::Acquire) => ServiceExitCode::NO_ERROR,
        code => ServiceExitCode::ServiceSpecific(code.into()),
    };
    set_status(ServiceState::Stopped, code)
}

/// Runs the agent in the directory of its configuration, with the event log as its console. Returns its exit code.
fn run_agent(config: &Path, signals: SignalSource) -> u8 {
    let directory = if config.is_dir() {
        Some(config)
    } else {
        config.parent()
    };
    if let Some(directory) = directory {
        // If this fails, relative paths refer to the directory in which the service has started.
        let _ = env::set_current_dir(directory);
    }

    let console = Console::new(Box::new(io::sink()));
    // Without the event log, the agent still runs, and it may have a log file.
    if let Ok(sink) = event_log::connect() {
        console.add_sink(sink);
    }

    let paths = [config.to_string_lossy().into_owned()];
    let problem = match run_with(console, signals, &paths, Options::default()) {
        Ok(code) => return code,
        Err(problem) => problem,
    };

    // The error itself is already in the log.
    let advice = problem.advice().map(str::to_owned);
    let more: Vec<String> = problem.causes().iter().cloned().chain(advice).collect();
    if !more.is_empty() {
        let _ = event_log::report(Level::Err, &more.join("\n"));
    }
    FAILED
}

fn status(current_state: ServiceState, exit_code: ServiceExitCode) -> ServiceStatus {
    ServiceStatus {
        service_type: ServiceType::OWN_PROCESS,
        current_state,
        controls_accepted: match current_state {
            // The start can wait a long time for an address that never comes.
            ServiceState::StartPending => ServiceControlAccept::STOP,
            // SHUTDOWN comes only after Windows has begun to end other processes, so queued handlers would start
            // and be killed.
            ServiceState::Running => {
                ServiceControlAccept::STOP
                    | ServiceControlAccept::PRESHUTDOWN
                    | ServiceControlAccept::PARAM_CHANGE
            }
            _ => ServiceControlAccept::empty(),
        },
        exit_code,
        checkpoint: 0,
        wait_hint: match current_state {
            ServiceState::StartPending => START_TIMEOUT,
            ServiceState::StopPending => STOP_TIMEOUT,
            _ => Duration::ZERO,
        },
        process_id: None,
    }
}

/// The error text of the system, without the library's own words.
fn reason(error: &windows_service::Error) -> String {
    match error {
        windows_service::Error::Winapi(error) => error.to_string(),
        other => other.to_string(),
    }
}

fn os_code(error: &windows_service::Error) -> Option<i32> {
    match error {
        windows_service::Error::Winapi(error) => error.raw_os_error(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_service_asks_to_be_stopped_before_a_shutdown() {
        let accepted = status(ServiceState::Running, ServiceExitCode::NO_ERROR).controls_accepted;
        assert!(accepted.contains(ServiceControlAccept::PRESHUTDOWN));
    }

    /// The wait for an address takes any signal for a stop.
    #[test]
    fn a_starting_service_accepts_only_a_stop() {
        let accepted = status(ServiceState::StartPending, ServiceExitCode::NO_ERROR).controls_accepted;
        assert_eq!(accepted, ServiceControlAccept::STOP);
    }
}
