//! Follows a rotation that the agent leads. The rotation belongs to the connection, so it stops when the command exits.

use std::collections::BTreeMap;
use std::time::Duration;

use super::names::some;
use crate::cli::Failure;
use crate::cli::flags::Flags;
use crate::cli::{Terminal, table};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::stats::{self, Stat};
use crate::rpc::types::{RotateAction, RotateEvent, RotateRequest, RotateResponse};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Follows the reason why a rotation was superseded. Its key may be known to a host that has been locked out since.
pub(super) const ABANDONED: &str = "This rotation is abandoned: do not use its key again. When the other change has finished, check 'fyrd keys list'.";

/// Follows [`rival`]. A leader does not learn whether its rival goes on.
pub(super) const AFTER_RIVAL: &str = "If the two started at the same time, both may have stopped. Check 'fyrd keys \
    list', and if the keys have not changed as intended, repeat the command on one host only.";

/// The time for which each stage waits for missing members.
pub(super) fn timeout(flags: &Flags) -> Duration {
    let nanos = flags
        .duration("timeout")
        .map(|timeout| u64::try_from(timeout.nanos));
    nanos.map_or(DEFAULT_TIMEOUT, |nanos| {
        Duration::from_nanos(nanos.unwrap_or_default())
    })
}

pub(super) fn nanos(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX)
}

/// Fails if the agent does not encrypt. An operator who rotates such a cluster wants to turn encryption on.
pub(super) async fn require_encryption(client: &mut Client) -> Result<(), Failure> {
    let stats = client.stats().await.unwrap_or_default();
    match stats::ENCRYPTED.get(&stats) {
        Some("false") => Err(Failure::error(
            "Error rotating key: encryption is not enabled on this agent, or not fully. To turn it on without \
             downtime, see docs/keys.md#encrypt-an-existing-cluster",
        )),
        _ => Ok(()),
    }
}

/// The keys that the agent holds back, in words. `None` if the agent does not encrypt, or cannot lead a rotation: Serf
/// and older releases. They close the connection at an unknown request, so this must be asked first.
pub(super) async fn held_back(client: &mut Client) -> Result<Option<String>, ClientError> {
    stat(client, stats::HELD_BACK).await
}

/// True if the agent is known to have host keys, so that tokens, `-offline` and `-without` work on it.
pub(super) async fn has_host_keys(client: &mut Client) -> bool {
    matches!(stat(client, stats::HOST_KEY).await, Ok(Some(_)))
}

/// Sends a request that only reports. The answer is empty if the agent has no host keys, or is too old to know it.
pub(super) async fn report(client: &mut Client, action: RotateAction) -> Result<RotateResponse, ClientError> {
    if !has_host_keys(client).await {
        return Ok(RotateResponse::default());
    }
    client
        .rotate(RotateRequest {
            action,
            ..RotateRequest::default()
        })
        .await
}

/// One of the agent's statistics, if it has that one.
pub(super) async fn stat(client: &mut Client, stat: Stat) -> Result<Option<String>, ClientError> {
    Ok(stat.get(&client.stats().await?).map(str::to_owned))
}

/// Sends a request, and shows the progress until the rotation pauses or ends. `title` words the start of a stage.
pub(super) async fn follow(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    mut request: RotateRequest,
    title: impl Fn(&RotateResponse) -> Option<String>,
) -> Result<RotateResponse, ClientError> {
    let mut told = String::new();
    loop {
        let response = client.rotate(std::mem::take(&mut request)).await?;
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
                    some(&missing.collect::<Vec<_>>(), ", ")
                ))
            }
            _ => return Ok(response),
        };
        if let Some(line) = line.filter(|line| *line != told) {
            terminal.line(&line);
            told = line;
        }
    }
}

/// Prints a row for each member that has not confirmed a step.
pub(super) fn show_doubts(terminal: &mut Terminal<'_>, doubts: &BTreeMap<String, String>) {
    let rows = doubts.iter().map(|(name, why)| vec!["in doubt:", name, why]);
    if !doubts.is_empty() {
        terminal.line(table::cells(&rows.collect::<Vec<_>>()));
    }
}

/// Says which other rotation has stopped this one.
pub(super) fn rival(response: &RotateResponse) -> String {
    match response.reason.as_str() {
        "" => "another rotation is in progress, and members already have its key".to_owned(),
        leader => format!("another rotation, led by {}, is in progress", word(leader)),
    }
}
