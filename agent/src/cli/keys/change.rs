//! `keys install`, `use` and `remove`: changes the keyrings of all members, unless that could lock one out.
//!
//! See [`crate::cli::keys`] for the terms *survey* and *silent*.

use super::action::KeyChange;
use super::list::print_absent_members;
use super::messages::{INSTALL_MESSAGES, REMOVE_MESSAGES, USE_MESSAGES};
use super::request::{self, run_on_all_members};
use super::rotate::{offline, withdraw};
use super::survey::Survey;
use super::{agent_state, lockout_checks, lockout_warnings, missed_switch, progress, rejoin_wait, unsaved};
use crate::cli::flags::Flags;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal, rpc};
use crate::rpc::client::{Client, KeyOperation};
use fyrd_keys::Key;

/// Runs the subcommand `install`, `use` or `remove`. `key_argument` is a key, or the fingerprint of one.
pub(super) async fn change_keys(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    verb: KeyChange,
    key_argument: &str,
    flags: &Flags,
) -> Result<(), Failure> {
    let messages = match verb {
        KeyChange::Install => &INSTALL_MESSAGES,
        KeyChange::Use => &USE_MESSAGES,
        KeyChange::Remove => &REMOVE_MESSAGES,
    };
    if verb == KeyChange::Remove
        && withdraw::remove_if_held_back(terminal, client, key_argument, flags).await?
    {
        return Ok(());
    }

    terminal.line(format!("==> {}", messages.start));
    let mut warning = None;
    let operation = match verb {
        KeyChange::Install => {
            let key = Key::parse(key_argument).map_err(rpc::failed(messages.failure))?;
            KeyOperation::Install(key.to_text())
        }
        KeyChange::Use | KeyChange::Remove => {
            if verb == KeyChange::Use
                && missed_switch::switch_if_rotation_missed(terminal, client, key_argument).await?
            {
                return Ok(());
            }
            if !flags.is_set("force") {
                let waited = rejoin_wait::wait_for_restarting_members(
                    terminal,
                    client,
                    progress::explicit_timeout(flags),
                )
                .await;
                waited.map_err(rpc::failed(messages.failure))?;
            }

            let survey = request::list_member_keys(terminal, client)
                .await
                .map_err(rpc::failed(messages.failure))?;
            let key = survey
                .resolve_key(key_argument)
                .map_err(rpc::failed(messages.failure))?;
            if !flags.is_set("force") {
                refuse_lockout(terminal, client, verb, &key, &survey).await?;
            }

            match verb {
                KeyChange::Use => {
                    if survey.primary_count(&key) == 0 {
                        offline::warn_if_offline_hosts_await_key(terminal, client).await;
                    }
                    KeyOperation::Use(key.to_text())
                }
                _ => {
                    warning = lockout_checks::nothing_removed_warning(&key, &survey);
                    KeyOperation::Remove(key.to_text())
                }
            }
        }
    };

    let response = run_on_all_members(terminal, client, operation, messages).await?;
    terminal.line(format!("==> {}", messages.success));

    if let Some(warning) = warning {
        terminal.help(&warning);
    }
    if verb == KeyChange::Install {
        lockout_warnings::warn_of_missed_install(terminal, client).await;
    } else {
        lockout_warnings::warn_of_lockout(terminal, client, &response, messages).await;
    }
    print_absent_members(terminal, client)
        .await
        .map_err(rpc::failed(messages.failure))?;
    if matches!(verb, KeyChange::Use | KeyChange::Remove) {
        unsaved::warn_if_not_persisted(terminal, client).await;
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
    let (objections, mut advice, failure) = match verb {
        KeyChange::Use => (
            lockout_checks::lockout_risks_of_use(key, survey, &silent),
            lockout_checks::use_refused_message(key, survey),
            USE_MESSAGES.failure,
        ),
        _ => (
            lockout_checks::lockout_risks_of_removal(key, survey, &silent),
            lockout_checks::removal_refused_message(key, survey),
            REMOVE_MESSAGES.failure,
        ),
    };

    if objections.is_empty() {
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

    terminal.line("");
    Err(Failure::error(format!("{failure}: {advice}")))
}
