//! `keys`: changes or lists the encryption keys of all members.
//!
//! The command has two forms. The form with flags, such as `-install=KEY`, has Serf's output. The form with
//! subcommands shows fingerprints, and accepts a fingerprint instead of a key if a member holds that key.
//!
//! Terms that the files of this directory share (see also docs/internals/keyring.md):
//!
//! * A *survey* is the result of one key operation on all members, together with the agent's member list.
//! * An *absent* member is failed or leaving, so it is not asked but may return. A *silent* member is listed
//!   as alive but does not answer. Both are *unconfirmed*, like a member that refuses an operation.
//! * A *held-back* key is a new key that a member has installed but does not reveal to its peers until the
//!   rotation is complete. `-without` and `-here` install such keys.
//! * A *host key* is a host's own key pair. A *recovery token* is the cluster's new key, encrypted to the
//!   host key of an offline host. A *grant* lets that host fetch its token automatically when it returns.

mod action;
mod agent_state;
mod change;
mod definition;
mod export;
mod held_back;
mod here;
mod hosts;
mod list;
mod lockout_warnings;
mod messages;
mod names;
mod progress;
mod recover;
mod rejoin_wait;
mod request;
mod rotate;
mod serf_agent;
mod subcommands;
mod survey;
mod unsaved;

use std::ffi::OsString;

use super::{Failure, Terminal, rpc};
use action::Action;
use change::change_keys;
pub(super) use definition::define;
use list::{list_as_json, list_as_text, list_like_serf};

pub(super) fn run(terminal: &mut Terminal<'_>, words: &[OsString]) -> Result<(), Failure> {
    let parsed = Action::parse(words);
    let is_export = match &parsed {
        Ok((action, _)) => matches!(action, Action::Export { .. }),
        Err(_) => words.iter().any(|word| word == "export"),
    };
    if is_export {
        terminal.reserve_stdout();
    }

    let (action, flags) = parsed?;
    for flag in action.ignored_flags(&flags) {
        terminal.help(&format!("Warning: -{flag} has no effect on this command\n"));
    }

    rpc::with_trusted_agent(&flags, terminal, async |terminal, mut client| {
        let client = &mut client;
        if !matches!(action, Action::LocalKeyring(_) | Action::Recover(_)) {
            rpc::warn_if_list_incomplete(terminal, client).await;
        }

        let has_file_as_key = action.has_file_as_key();
        let result = match action {
            Action::SerfList => list_like_serf(terminal, client).await,
            Action::Change(change) => change_keys(terminal, client, &change, &flags).await,
            Action::List { json: true } => list_as_json(terminal, client, flags.is_set("print")).await,
            Action::List { json: false } => list_as_text(terminal, client, flags.is_set("print")).await,
            Action::Export { path } => export::run(terminal, client, path.as_deref()).await,
            Action::Recover(input) => recover::run(terminal, client, input, flags.is_set("force")).await,
            Action::Rotate(options) => rotate::rotate(terminal, client, &options).await,
            Action::RotateWithout(options) => rotate::without::rotate(terminal, client, &options).await,
            Action::HostKeys { request, json } => hosts::run(terminal, client, request, json).await,
            Action::LocalKeyring(request) => here::run(terminal, client, request).await,
        };
        match result {
            Err(Failure::Error(problem)) if has_file_as_key => {
                Err(Failure::Error(problem.with_advice(KEY_FILE_ADVICE)))
            }
            result => result,
        }
    })
}

const KEY_FILE_ADVICE: &str = "This command takes the key itself, but the argument names a file. Pass its content, as in \"$(cat FILE)\".";

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
