//! Prints the progress of a rotation that the agent runs. The rotation is tied to the RPC connection, so it
//! stops when the command exits.
//!
//! In responses, `doubts` maps each member that has not confirmed a step to the reason.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::names::join_names;
use super::rejoin_wait::WaitNotice;
use crate::cli::Terminal;
use crate::cli::flags::Flags;
use crate::cli::output::table;
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::types::{RotateEvent, RotateRequest, RotateResponse};

pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The advice after another key change has superseded a rotation. The rotation's key must not be reused,
/// because a host that has since been locked out may know it.
pub(super) const ABANDONED_ADVICE: &str = "This rotation is abandoned: do not use its key again. When the other change has finished, check 'fyrd keys list'.";

/// The advice after a rotation has collided with another one. The agent cannot tell whether that one
/// continues.
pub(super) const CONCURRENT_ROTATION_ADVICE: &str = "If the two started at the same time, both may have stopped. Check 'fyrd keys \
    list', and if the keys have not changed as intended, repeat the command on one host only.";

/// The line of advice about a silent member. Probes fall back to TCP, so a member without UDP looks healthy.
pub(super) const PING_ADVICE: &str = "A member is listed as alive but does not answer. Run 'fyrd ping NAME' first: a firewall may be blocking UDP.\n";

/// Reads `-timeout`: how long each stage of a rotation waits for missing members.
pub(super) fn timeout_from_flags(flags: &Flags) -> Duration {
    explicit_timeout(flags).unwrap_or(DEFAULT_TIMEOUT)
}

/// The value of `-timeout`, if it is given. A negative one counts as zero.
pub(super) fn explicit_timeout(flags: &Flags) -> Option<Duration> {
    let nanos = u64::try_from(flags.duration("timeout")?.nanos);
    Some(Duration::from_nanos(nanos.unwrap_or_default()))
}

pub(super) fn saturating_nanos(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX)
}

/// Sends a `rotate` request, and prints progress until the rotation pauses or ends. `title` returns the
/// heading to print when a stage begins. Only an ordinary rotation has a `notice`.
pub(super) async fn send_and_print_progress(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    mut request: RotateRequest,
    mut notice: Option<&mut WaitNotice>,
    title: impl Fn(&RotateResponse) -> Option<String>,
) -> Result<RotateResponse, ClientError> {
    let mut last_line = String::new();
    loop {
        let response = client.rotate(std::mem::take(&mut request)).await?;
        if let Some(notice) = &mut notice {
            notice.handle_response(terminal, &response);
        }

        let line = match response.event {
            RotateEvent::None => None,
            RotateEvent::Began => title(&response).map(|title| format!("==> {title}...")),
            RotateEvent::Waiting => {
                let missing = response
                    .doubts
                    .iter()
                    .map(|(name, why)| format!("{} ({})", word(name), word(why)));
                Some(format!(
                    "    waiting for {}",
                    join_names(&missing.collect::<Vec<_>>(), ", ")
                ))
            }
            _ => return Ok(response),
        };

        if let Some(line) = line.filter(|line| *line != last_line) {
            terminal.line(&line);
            last_line = line;
        }
    }
}

/// Prints a row for each member that has not confirmed a step, and advice if any is `silent`.
pub(super) fn print_unconfirmed(
    terminal: &mut Terminal<'_>,
    doubts: &BTreeMap<String, String>,
    silent: &BTreeSet<String>,
) {
    let rows = doubts.iter().map(|(name, why)| vec!["in doubt:", name, why]);
    if !doubts.is_empty() {
        terminal.line(table::cells(&rows.collect::<Vec<_>>()));
    }
    if !silent.is_empty() {
        terminal.help(PING_ADVICE);
    }
}

/// The message that a concurrent rotation has stopped this one, with the name of its leader if that is known.
pub(super) fn describe_concurrent_rotation(response: &RotateResponse) -> String {
    match response.reason.as_str() {
        "" => "another rotation is in progress, and members already have its key".to_owned(),
        leader => format!("another rotation, led by {}, is in progress", word(leader)),
    }
}
