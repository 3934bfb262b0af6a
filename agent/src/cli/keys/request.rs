//! Sends one key operation to all members, and reports those that refuse it or do not answer.

use super::messages::{LIST_MESSAGES, OperationMessages};
use super::survey::Survey;
use super::{held_back, lockout_warnings};
use crate::cli::output::progress::Progress;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, ClientError, KeyOperation};
use crate::rpc::types::KeyResponse;

/// Lists the keys of all members. Fails unless all of them answer; on a terminal, `show` then prints the keys of those that
/// have. A script could mistake these for the complete list.
pub(super) async fn list_or_show_partial_keys(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    show: impl FnOnce(&mut Terminal<'_>, &KeyResponse),
) -> Result<KeyResponse, Failure> {
    let (response, error) = send_with_progress(terminal, client, KeyOperation::List)
        .await
        .map_err(|error| {
            terminal.line("");
            rpc::failed(LIST_MESSAGES.failure)(error)
        })?;
    if error.is_empty() {
        return Ok(response);
    }

    if terminal.is_screen() && response.keys.as_ref().is_some_and(|keys| !keys.is_empty()) {
        terminal.line("==> Keys of the members that answered:");
        show(terminal, &response);
    }
    Err(report_failure(terminal, client, response, error, false, &LIST_MESSAGES).await)
}

/// Prints the members that have refused an operation or have not answered, and returns the command's failure.
pub(super) async fn report_failure(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    mut response: KeyResponse,
    error: String,
    can_lock_out: bool,
    messages: &OperationMessages,
) -> Failure {
    held_back::print_held_back_keys(
        terminal,
        &held_back::extract_from_messages(&mut response.messages),
    );

    let failures: Vec<String> = response
        .messages
        .iter()
        .map(|(node, text)| format!("failed: |{node}|{text}"))
        .collect();
    if !failures.is_empty() {
        terminal.line(table::columns(&failures));
    }
    terminal.line("");

    // If some members have changed their keys and others did not answer, the latter may be locked out.
    if can_lock_out && response.num_resp > response.num_err && response.num_resp < response.num_nodes {
        lockout_warnings::warn_of_lockout(terminal, client, &response, messages).await;
    } else {
        lockout_warnings::warn_if_unanswered(terminal, client, &response).await;
    }
    rpc::failed(messages.failure)(ClientError::Refused(error))
}

/// Sends the operation with [`Client::keys`], and shows a progress line while it waits.
pub(super) async fn send_with_progress(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    operation: KeyOperation,
) -> Result<(KeyResponse, String), ClientError> {
    let text = match operation {
        KeyOperation::List => LIST_PROGRESS_TEXT,
        _ => CHANGE_PROGRESS_TEXT,
    };
    Progress::start()
        .wait(terminal, text, client.keys(operation))
        .await
}

/// Lists the keys of all members, with a progress line.
pub(super) async fn list_member_keys(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
) -> Result<Survey, ClientError> {
    let survey = Survey::perform(client, KeyOperation::List);
    Progress::start().wait(terminal, LIST_PROGRESS_TEXT, survey).await
}

const LIST_PROGRESS_TEXT: &str = "Waiting for all members to list their keys";
pub(super) const CHANGE_PROGRESS_TEXT: &str = "Waiting for all members to confirm the change";
