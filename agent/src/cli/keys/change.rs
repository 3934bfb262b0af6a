//! `keys install`, `use` and `remove`: changes the keyrings of all members, unless that could lock one out.

use super::action::KeyChange;
use super::list::print_absent_members;
use super::refusals::{refuse_if_locked_out, refuse_later_lockout, refuse_lockout};
use super::request::{self, run_on_all_members};
use super::rotate::{offline, withdraw};
use super::{lockout_checks, lockout_warnings, missed_switch, progress, rejoin_wait, unsaved};
use crate::cli::flags::Flags;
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
    let messages = verb.messages();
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
            if !flags.is_set("force") {
                refuse_if_locked_out(terminal, client, verb).await?;
            }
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
                if survey.holder_count(&key) > 0 {
                    let skips_left = verb == KeyChange::Remove || flags.is_set("skip-left");
                    refuse_later_lockout(terminal, client, verb, &key, skips_left).await?;
                }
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
    if verb == KeyChange::Use {
        terminal.help(
            "New hosts, and containers without a volume, need this key. 'fyrd keys export' shows it.\n",
        );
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
