//! `keys remove` of a held-back key: cancels an unfinished rotation.

use super::held::is_fingerprint;
use super::progress;
use crate::cli::flags::Flags;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::Client;
use crate::rpc::types::{RotateAction, RotateEvent, RotateRequest, StopCause};

const FAILED: &str = "Error removing key";

/// Takes a key back on all members if `word` is the fingerprint of a key that the agent holds back. Returns false if it
/// is not.
pub(super) async fn withdraw(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    word: &str,
    flags: &Flags,
) -> Result<bool, Failure> {
    let fingerprint = word.to_ascii_lowercase();
    if !is_fingerprint(word) {
        return Ok(false);
    }
    let held = progress::held_back(client).await.map_err(rpc::failed(FAILED))?;
    if !held.is_some_and(|held| held.contains(&fingerprint)) {
        return Ok(false);
    }
    terminal.line(format!(
        "==> Removing held-back key {fingerprint} from all members..."
    ));
    let request = RotateRequest {
        action: RotateAction::Withdraw,
        key: fingerprint.clone().into(),
        force: flags.is_set("force"),
        timeout: progress::nanos(progress::timeout(flags)),
        ..RotateRequest::default()
    };
    let response = progress::follow(terminal, client, request, |_| None).await;
    let response = response.map_err(rpc::failed(FAILED))?;
    if response.event == RotateEvent::Done {
        terminal.line("==> Successfully removed key!");
        return Ok(true);
    }
    progress::show_doubts(terminal, &response.doubts);
    let why = match response.cause {
        StopCause::Timeout => {
            "not every member answered. Bring the missing members back or remove them with 'force-leave', \
             then run the command again; -force skips members that are not alive"
                .to_owned()
        }
        StopCause::Refused => format!(
            "some members refused. Finish the rotation instead or, if the key was installed with -here, run \
             'fyrd keys remove -here {fingerprint}' on each host"
        ),
        StopCause::Rival => format!("{}.\n{}", progress::rival(&response), progress::AFTER_RIVAL),
        StopCause::Error => response.reason,
    };
    Err(Failure::error(format!("\n{FAILED}: {why}")))
}
