//! Sends one key operation to all members, and reports those that refuse it or do not answer.

use super::survey::Survey;
use super::{Wording, held, missed};
use crate::cli::progress::Progress;
use crate::cli::{Failure, Terminal, rpc, table};
use crate::rpc::client::{Client, ClientError, KeyOperation};
use crate::rpc::types::KeyResponse;

/// Performs the operation on all members. Fails unless all of them confirm it.
pub(super) async fn perform(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    operation: KeyOperation,
    wording: &Wording,
) -> Result<KeyResponse, Failure> {
    perform_or_show(terminal, client, operation, wording, |_, _| {}).await
}

/// Like [`perform`], but if a listing fails, `show` prints the keys of the members that have answered. That happens
/// only on a terminal, because a script could take them for the complete list.
pub(super) async fn perform_or_show(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    operation: KeyOperation,
    wording: &Wording,
    show: impl FnOnce(&mut Terminal<'_>, &KeyResponse),
) -> Result<KeyResponse, Failure> {
    let cuts_off = operation.cuts_off();
    let (mut response, error) = send(terminal, client, operation).await.map_err(|error| {
        terminal.line("");
        rpc::failed(wording.failure)(error)
    })?;
    if error.is_empty() {
        return Ok(response);
    }
    if terminal.is_screen() && response.keys.as_ref().is_some_and(|keys| !keys.is_empty()) {
        terminal.line("==> Keys of the members that answered:");
        show(terminal, &response);
    }
    held::show(terminal, &held::take_from(&mut response.messages));
    let failures: Vec<String> = response
        .messages
        .iter()
        .map(|(node, text)| format!("failed: |{node}|{text}"))
        .collect();
    if !failures.is_empty() {
        terminal.line(table::columns(&failures));
    }
    terminal.line("");
    // The members that answered have changed their keys, so the other ones are cut off.
    if cuts_off && response.num_resp > response.num_err && response.num_resp < response.num_nodes {
        missed::tell(terminal, client, &response).await;
    } else {
        missed::tell_unanswered(terminal, client, &response).await;
    }
    Err(rpc::failed(wording.failure)(ClientError::Refused(error)))
}

/// [`Client::keys`] with a progress line.
pub(super) async fn send(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    operation: KeyOperation,
) -> Result<(KeyResponse, String), ClientError> {
    let text = match operation {
        KeyOperation::List => LISTING,
        _ => CHANGING,
    };
    Progress::start()
        .wait(terminal, text, client.keys(operation))
        .await
}

/// Lists the keys of all members, with a progress line.
pub(super) async fn survey(terminal: &mut Terminal<'_>, client: &mut Client) -> Result<Survey, ClientError> {
    let survey = Survey::take(client, KeyOperation::List);
    Progress::start().wait(terminal, LISTING, survey).await
}

const LISTING: &str = "Waiting for all members to list their keys";
const CHANGING: &str = "Waiting for all members to confirm the change";
