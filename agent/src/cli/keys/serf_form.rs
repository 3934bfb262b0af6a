//! `keys -install`, `-use`, `-remove` and `-list`, which keep Serf's output and exit codes.
//!
//! See [`crate::cli::keys`] for the terms *survey* and *silent*.

use zeroize::Zeroizing;

use super::action::KeyChange;
use super::list::print_table;
use super::messages::{OperationMessages, REMOVE_MESSAGES, USE_MESSAGES};
use super::refusals::{refuse_if_locked_out, refuse_later_lockout, refuse_lockout};
use super::request::{self, run_or_show_partial_keys};
use super::rotate::withdraw;
use super::survey::{self, Survey};
use super::{agent_state, lockout_checks, lockout_warnings, unsaved};
use crate::cli::flags::Flags;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, KeyOperation};
use crate::rpc::types::{KeyResponse, OwnKeysRequest};
use fyrd_keys::{Key, KeyError};
use fyrd_runtime::problem::Problem;

/// Runs `-install`, `-use`, `-remove` or `-list`, with the same output as Serf.
pub(super) async fn run_serf_form(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    operation: KeyOperation,
    messages: &OperationMessages,
    flags: &Flags,
) -> Result<(), Failure> {
    if let KeyOperation::Remove(word) = &operation
        && withdraw::remove_if_held_back(terminal, client, word, flags).await?
    {
        return Ok(());
    }
    terminal.line(format!("==> {}", messages.start));
    let operation = resolve_fingerprint(terminal, client, operation)
        .await
        .map_err(|problem| {
            terminal.line("");
            Failure::Error(problem.about(messages.failure))
        })?;

    if matches!(operation, KeyOperation::Install(_)) && !flags.is_set("force") {
        refuse_if_locked_out(terminal, client, KeyChange::Install).await?;
    }
    if let KeyOperation::Use(text) = &operation
        && !flags.is_set("force")
        && let Ok(key) = Key::parse(text)
    {
        check_switch(terminal, client, &key).await?;
    }
    let mut warning = None;
    if let KeyOperation::Remove(text) = &operation
        && !flags.is_set("force")
        && let Ok(key) = Key::parse(text)
    {
        let survey = check_removal(terminal, client, &key).await?;
        warning = lockout_checks::nothing_removed_warning(&key, &survey);
    }

    let is_install = matches!(operation, KeyOperation::Install(_));
    let can_lock_out = operation.can_lock_out();
    let response = run_or_show_partial_keys(terminal, client, operation, messages, print_keys).await?;

    terminal.line(format!("==> {}", messages.success));
    if let Some(warning) = warning {
        terminal.help(&warning);
    }
    if is_install {
        lockout_warnings::warn_of_missed_install(terminal, client).await;
    }
    if can_lock_out {
        lockout_warnings::warn_of_lockout(terminal, client, &response, messages).await;
        unsaved::warn_if_not_persisted(terminal, client).await;
    }
    print_keys(terminal, &response);
    Ok(())
}

/// Serf 0.9.4 crashes if it has to list 20 to 32 keys (its bug 647). The margin is for members that have a few more
/// keys than the local agent.
const SAFELY_LISTED_KEYS_MAX: usize = 16;

/// Returns false, with a warning, if the agent has so many keys that a listing could crash Serf members.
async fn is_listing_safe_for_serf(terminal: &mut Terminal<'_>, client: &mut Client) -> bool {
    // Serf does not report its own keys, and closes the connection if asked.
    if !matches!(agent_state::read_held_back_keys(client).await, Ok(Some(_))) {
        return true;
    }
    let list = OwnKeysRequest {
        change: "list".to_owned(),
        ..OwnKeysRequest::default()
    };
    let count = client.own_keys(list).await.unwrap_or_default().len();
    if count <= SAFELY_LISTED_KEYS_MAX {
        return true;
    }

    terminal.help(&format!(
        "Warning: not checking that all members have the key, because listing {count} keys can crash Serf \
         0.9.4. Remove old keys with 'keys -remove=KEY -force'.\n"
    ));
    false
}

/// Prints the keys themselves, as Serf does, if the response is a listing.
fn print_keys(terminal: &mut Terminal<'_>, response: &KeyResponse) {
    if let Some(keys) = &response.keys {
        let nodes = response.num_nodes;
        let rows: Vec<Zeroizing<String>> = keys
            .iter()
            .map(|(key, count)| Zeroizing::new(format!("{} | [{count}/{nodes}]", key.as_str())))
            .collect();
        print_table(terminal, &rows);
    }
}

/// Replaces a fingerprint in a `use` or `remove` operation by its key. Members would otherwise parse the
/// fingerprint as a key: it is valid base64 but too short, and removing such a key succeeds without effect.
async fn resolve_fingerprint(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    operation: KeyOperation,
) -> Result<KeyOperation, Problem> {
    let (KeyOperation::Use(text) | KeyOperation::Remove(text)) = &operation else {
        return Ok(operation);
    };
    if !matches!(Key::parse(text), Err(KeyError::AesSize)) {
        return Ok(operation);
    }
    let survey = request::list_member_keys(terminal, client).await?;
    let key = survey.resolve_key(text)?.to_text();
    Ok(match operation {
        KeyOperation::Use(_) => KeyOperation::Use(key),
        _ => KeyOperation::Remove(key),
    })
}

/// Fails if some members would reject `key` as their primary key while others might switch to it. Scripts
/// written for Serf get the error line that the change itself would cause.
fn refuse_partial_switch(terminal: &mut Terminal<'_>, survey: &Survey, key: &Key) -> Result<(), Failure> {
    let lacking = survey.lacking_count(key);
    let asked = survey.queried_count;
    if lacking == 0 || lacking == asked {
        return Ok(());
    }

    terminal.help(&format!(
        "Nothing was changed: {} is missing on {lacking} of {asked} members, which would be locked out. \
         Repeat 'keys -install', then this command, or pass -force to use the key anyway.\n",
        survey::display_name(key)
    ));
    terminal.line("");
    Err(Failure::error(format!(
        "{}: {lacking}/{asked} nodes reported failure",
        USE_MESSAGES.failure
    )))
}

/// Fails if making `key` the primary key could lock out a member that has not left.
async fn check_switch(terminal: &mut Terminal<'_>, client: &mut Client, key: &Key) -> Result<(), Failure> {
    if is_listing_safe_for_serf(terminal, client).await {
        // An agent that rejects the listing rejects the change too, with the error that scripts expect.
        let Ok(survey) = request::list_member_keys(terminal, client).await else {
            return Ok(());
        };
        refuse_partial_switch(terminal, &survey, key)?;
        if !survey.is_confirmed_by_all() || !survey.is_truncated {
            refuse_lockout(terminal, client, KeyChange::Use, key, &survey).await?;
        }
    } else {
        let members = survey::all_known_members(client)
            .await
            .map_err(rpc::failed(USE_MESSAGES.failure))?;
        let unlisted = Survey {
            is_truncated: true,
            ..Survey::from_counts(&KeyResponse::default(), &members)
        };
        if !unlisted.failed_or_leaving.is_empty() {
            refuse_lockout(terminal, client, KeyChange::Use, key, &unlisted).await?;
        }
    }
    refuse_later_lockout(terminal, client, KeyChange::Use, key, true).await
}

/// Lists the keys of all members, and fails if removing `key` could lock one of them out.
async fn check_removal(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    key: &Key,
) -> Result<Survey, Failure> {
    let survey = match request::list_member_keys(terminal, client).await {
        Ok(survey) => survey,
        Err(error) => {
            terminal.line("");
            return Err(rpc::failed(REMOVE_MESSAGES.failure)(error));
        }
    };
    refuse_lockout(terminal, client, KeyChange::Remove, key, &survey).await?;
    if survey.holder_count(key) > 0 {
        refuse_later_lockout(terminal, client, KeyChange::Remove, key, true).await?;
    }
    Ok(survey)
}
