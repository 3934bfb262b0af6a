//! Lets the Windows service wait for its IP addresses and its log file. At boot, Windows starts services before the
//! network is configured, and it may not retry a failed start.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use socket2::Type;
use tracing::{info, warn};

use crate::daemon::config::options::Options;
use crate::daemon::log::console::Console;
use crate::daemon::log::file::append_to;
use crate::daemon::setup;
use crate::{go, listen};
use fyrd_keys::replace::is_sharing_violation;
use fyrd_runtime::address;
use fyrd_runtime::problem::Problem;

/// Opens the logs once the log file is free, then waits until the host has the addresses to listen on. After the
/// timeout, the start continues, and fails with its usual error. Returns early once the service is stopped.
pub(super) fn open_logs_and_wait_for_addresses(
    options: &Options,
    console: &Console,
    is_stopped: &dyn Fn() -> bool,
) -> Result<(), Problem> {
    let deadline = Instant::now() + TIMEOUT;
    // While this handle is open, no other program can open the file exclusively.
    let _log = wait_for_log_file(&options.log_file, deadline, is_stopped);
    if is_stopped() {
        return Ok(());
    }
    setup::open_logs(options, console)?;
    wait_for_addresses(options, deadline, is_stopped);
    Ok(())
}

fn wait_for_log_file(path: &str, deadline: Instant, is_stopped: &dyn Fn() -> bool) -> Option<File> {
    if path.is_empty() {
        return None;
    }
    let what = format!("the log file {path}");
    retry(
        &what,
        deadline,
        is_stopped,
        || append_to(Path::new(path)),
        is_sharing_violation,
    )
}

fn wait_for_addresses(options: &Options, deadline: Instant, is_stopped: &dyn Fn() -> bool) {
    let gossip =
        address::parse_bind(&options.bind).and_then(|bind| address::with_scope(bind, &options.interface));
    let servers =
        [&options.rpc_addr, &options.http_addr, &options.dns_addr].map(|text| address::parse(text, None));
    let is_missing = |error: &io::Error| error.kind() == ErrorKind::AddrNotAvailable;

    for mut addr in gossip.into_iter().chain(servers.into_iter().flatten()) {
        addr.set_port(0);
        let what = format!("the address {}", addr.ip());
        // Not UDP, which wine 8 binds even to a missing address.
        let bind = || listen::socket(addr, Type::STREAM)?.bind(&addr.into());
        retry(&what, deadline, is_stopped, bind, is_missing);
    }
}

/// Repeats `attempt` while its error is transient and the service is not stopped, and logs the first such error.
fn retry<T>(
    what: &str,
    deadline: Instant,
    is_stopped: &dyn Fn() -> bool,
    mut attempt: impl FnMut() -> io::Result<T>,
    is_transient: fn(&io::Error) -> bool,
) -> Option<T> {
    let mut has_warned = false;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let error = match attempt() {
            Err(error) if is_transient(&error) && !remaining.is_zero() => error,
            result => return result.ok(),
        };
        if is_stopped() {
            info!(target: "agent", "Stopped while waiting for {what}");
            return None;
        }
        if !has_warned {
            let seconds = remaining.as_secs_f64();
            warn!(target: "agent", "Waiting up to {seconds:.0} s for {what}: {}", go::os_error(&error));
            has_warned = true;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// The timeout for all waits together.
const TIMEOUT: Duration = Duration::from_secs(50);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried_and_only_until_the_deadline_or_a_stop() {
        for (kind, timeout, is_stopped, expected) in [
            (ErrorKind::WouldBlock, TIMEOUT, false, Some(())),
            (ErrorKind::WouldBlock, TIMEOUT, true, None),
            (ErrorKind::WouldBlock, Duration::ZERO, false, None),
            (ErrorKind::NotFound, TIMEOUT, false, None),
        ] {
            let mut results = [Err(kind.into()), Ok(())].into_iter();
            let attempt = || results.next().unwrap();
            let is_transient = |error: &io::Error| error.kind() == ErrorKind::WouldBlock;
            let result = retry(
                "a test",
                Instant::now() + timeout,
                &|| is_stopped,
                attempt,
                is_transient,
            );
            assert_eq!(result, expected, "{kind}, {timeout:?}");
        }
    }
}
