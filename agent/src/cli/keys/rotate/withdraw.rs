//! Cancels an unfinished rotation, when `keys remove` is given the fingerprint of that rotation's held-back
//! key.
//!
//! See [`crate::cli::keys`] for the term *held-back key*.

use crate::cli::flags::Flags;
use crate::cli::keys::held_back::is_fingerprint;
use crate::cli::keys::{agent_state, progress};
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::Client;
use crate::rpc::types::{RotateAction, RotateEvent, RotateRequest, StopCause};

const ERROR_PREFIX: &str = "Error removing key";

/// Removes a held-back key from all members, if `key_argument` is the fingerprint of a key that the agent
/// holds back. Otherwise changes nothing and returns false.
pub async fn remove_if_held_back(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    key_argument: &str,
    flags: &Flags,
) -> Result<bool, Failure> {
    let fingerprint = key_argument.to_ascii_lowercase();
    if !is_fingerprint(key_argument) {
        return Ok(false);
    }

    let held = agent_state::read_held_back_keys(client)
        .await
        .map_err(rpc::failed(ERROR_PREFIX))?;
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
        timeout: progress::saturating_nanos(progress::timeout_from_flags(flags)),
        ..RotateRequest::default()
    };
    let response = progress::send_and_print_progress(terminal, client, request, None, |_| None).await;
    let response = response.map_err(rpc::failed(ERROR_PREFIX))?;

    if response.event == RotateEvent::Done {
        terminal.line("==> Successfully removed key!");
        return Ok(true);
    }

    progress::print_unconfirmed(terminal, &response.doubts, &response.silent);
    let why = match response.cause {
        StopCause::Timeout | StopCause::Offline => {
            "not every member answered. Bring the missing members back or remove them with 'force-leave', \
             then run the command again; -force skips members that are not alive"
                .to_owned()
        }
        StopCause::Refused => format!(
            "some members refused. Finish the rotation instead. If the key was installed with -here, run \
             'fyrd keys remove -here' on each host once all hosts use this key. To cancel that change while all \
             hosts still have the old key, run 'fyrd keys remove -here {fingerprint}' on each host"
        ),
        StopCause::Rival => format!(
            "{}.\n{}",
            progress::describe_concurrent_rotation(&response),
            progress::CONCURRENT_ROTATION_ADVICE
        ),
        StopCause::Superseded | StopCause::Error => response.reason,
    };
    Err(Failure::error(format!("\n{ERROR_PREFIX}: {why}")))
}
