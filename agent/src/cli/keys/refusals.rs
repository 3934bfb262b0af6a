//! Stops a key change before it locks a member out, or gives the cluster's key to a host that was excluded. Subcommands and
//! Serf's flags share these checks, and `-force` skips them.
//!
//! See [`crate::cli::keys`] for the terms *survey* and *silent*.

use fyrd_core::rotation::Doubt;
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_keys::Key;

use super::action::KeyChange;
use super::messages::LEFT_MEMBERS_ERROR;
use super::survey::Survey;
use super::{agent_state, lockout_checks, lockout_warnings, progress};
use crate::cli::output::table;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::Client;
use crate::rpc::stats;
use crate::rpc::types::{RotateAction, RotateRequest};

/// Fails if other members refuse this host's key. A request would then reach only the hosts that still have that key,
/// which may have been excluded, and would give them the key in the request.
pub(super) async fn refuse_if_locked_out(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    verb: KeyChange,
) -> Result<(), Failure> {
    if !agent_state::is_locked_out(client).await {
        return Ok(());
    }
    let reason = format!(
        "other members refuse this host's key, so the command could send the key to a host that was excluded. \
         {OTHER_KEY_ADVICE}. If this host has the current key, and the others are the ones locked out, pass -force"
    );
    Err(refusal(terminal, verb, &reason))
}

/// Fails if a member cannot store its keys, because its next restart would lock it out. Unless `skips_left` is true, it
/// also fails if members have left and stay off. A Serf agent knows of neither.
pub(super) async fn refuse_later_lockout(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    verb: KeyChange,
    key: &Key,
    skips_left: bool,
) -> Result<(), Failure> {
    let failed = rpc::failed(verb.messages().failure);
    let Some(primary) = agent_state::read_stat(client, stats::PRIMARY_KEY)
        .await
        .map_err(&failed)?
    else {
        return Ok(());
    };
    if primary == key.fingerprint().to_string() {
        return Ok(());
    }

    let inspect = RotateRequest {
        action: RotateAction::Inspect,
        ..RotateRequest::default()
    };
    let found = client.rotate(inspect).await.map_err(&failed)?;
    let unsaved: Vec<&String> = found.unsaved.union(&found.cannot_save).collect();
    if !unsaved.is_empty() {
        print_members(terminal, unsaved, &Doubt::Unsaved.to_string());
        let reason = "members cannot store their keys, and a restart would lock them out. Free up space or repair \
            their disks, or pass -force";
        return Err(refusal(terminal, verb, reason));
    }

    if !skips_left && !found.left.is_empty() {
        print_members(terminal, &found.left, "left");
        let reason = format!(
            "{LEFT_MEMBERS_ERROR}. Start them and repeat 'keys install', remove them with 'force-leave', or pass \
             -skip-left"
        );
        return Err(refusal(terminal, verb, &reason));
    }
    Ok(())
}

/// Fails if removing or using the key could lock a member out, and prints the members at risk.
pub(super) async fn refuse_lockout(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    verb: KeyChange,
    key: &Key,
    survey: &Survey,
) -> Result<(), Failure> {
    let silent = lockout_warnings::find_silent_members(terminal, client, survey).await;
    let failure = verb.messages().failure;
    let (objections, mut advice) = match verb {
        KeyChange::Use => (
            lockout_checks::lockout_risks_of_use(key, survey, &silent),
            lockout_checks::use_refused_message(key, survey),
        ),
        _ => (
            lockout_checks::lockout_risks_of_removal(key, survey, &silent),
            lockout_checks::removal_refused_message(key, survey),
        ),
    };

    if objections.is_empty() {
        // Members reject a key that they lack, but learn it from the request.
        if survey.holder_count(key) == 0 {
            refuse_if_locked_out(terminal, client, verb).await?;
        }
        if verb == KeyChange::Remove
            && let Some(why) = lockout_checks::still_primary_error(key, survey)
        {
            return Err(Failure::error(format!("\n{failure}: {why}")));
        }
        return Ok(());
    }

    terminal.line(table::columns(&objections));
    // On a terminal, the table above already shows the missing members, so do not repeat them on stderr.
    if !terminal.is_screen() && survey.response_count < survey.queried_count {
        lockout_warnings::warn_of_missing_members(terminal, survey, &silent);
    } else if !silent.is_empty() {
        terminal.help(progress::PING_ADVICE);
    }
    if agent_state::is_locked_out(client).await {
        advice = lockout_checks::locked_out_message(verb, key);
    } else if survey.is_confirmed_by_all() {
        // All members have answered, so the only objection is that some of them lack a key.
        terminal.help("A host may have joined after the new key was installed: repeat 'keys install'.\n");
    }

    Err(refusal(terminal, verb, &advice))
}

fn print_members<'n>(terminal: &mut Terminal<'_>, names: impl IntoIterator<Item = &'n String>, why: &str) {
    let rows: Vec<_> = names
        .into_iter()
        .map(|name| vec!["in doubt:", name, why])
        .collect();
    terminal.line(table::cells(&rows));
}

fn refusal(terminal: &mut Terminal<'_>, verb: KeyChange, reason: &str) -> Failure {
    terminal.line("");
    Failure::error(format!("{}: {reason}", verb.messages().failure))
}
