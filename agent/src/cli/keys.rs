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
mod exclude;
mod export;
mod guard;
mod held_back;
mod hosts;
mod local;
mod missed;
mod missed_switch;
mod names;
mod offline;
mod progress;
mod reboot;
mod recipients;
mod request;
mod rotate;
mod survey;
mod unsaved;
mod withdraw;

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{Arg, Command};
use fyrd_keys::{Key, KeyError};
use serde::Serialize;
use zeroize::Zeroizing;

use super::flags::Flags;
use super::{FAILED, Failure, Terminal, flags, rpc, table};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError, KeyOperation};
use crate::rpc::types::{KeyResponse, Member, OwnKeysRequest};
use action::{Action, KeyChange};
use fyrd_runtime::problem::Problem;
use request::{run_on_all_members, run_or_show_partial_keys};
use survey::Survey;

pub(super) fn define() -> Command {
    Command::new("keys")
        .about("Manage the cluster's encryption keys")
        .long_about(
            "Manage the encryption keys of the whole cluster.\n\n\
             install\tAdd a key to every member's keyring.\n\
             use\tMake an installed key the primary key.\n\
             remove\tRemove an old key. Refuses if that could lock out a live or failed member.\n\
             list\tList the installed keys and how many members have each.\n\
             export\tPrint the cluster's current key, for a new host or one that missed a rotation. Refuses \
             if the members that answer use different primary keys.\n\
             rotate\tReplace the current key: install a new key, use it, and remove the old one. Generates \
             the new key unless you supply one.\n\n\
             All keys in a keyring decrypt; the primary key encrypts. Keys are shown by fingerprint, and \
             you can refer to an installed key by its fingerprint. A change fails unless every live \
             member confirms it. It is safe to run a failed command again.\n\n\
             Run 'rotate' on one host only: rotations that start at the same time can stop each other. \
             A rotation waits for all members to confirm each step. If a member has failed, the rotation stops \
             safely and prints the command that resumes it. 'use', 'remove' and 'rotate' wait up to two minutes \
             for a member that has left, in case it is rebooting (see -timeout). If it does not return, they \
             print a warning and continue, and the member is locked out unless it has the new key.\n\n\
             An agent needs a keyring file or a snapshot to keep key changes across restarts. 'use', \
             'remove' and 'rotate' warn about members that would lose them.\n\n\
             Put the new key in the configuration (-encrypt or encrypt_key) only after 'use' or 'rotate' has \
             succeeded. An agent that restarts with it earlier has only that key, and is isolated until the \
             others use it too.\n\n\
             Each host also has its own key pair, the host key. Fyrd uses host keys to lock out a stolen \
             host (-without) and to deliver a new key to hosts that were offline (-offline). Host keys \
             require an agent with -keyring-file. These subcommands manage them:\n\n\
             hosts\tList the known host keys, and check that 'rotate -without' would reach every live \
             host.\n\
             trust\tAccept the new host key of a reinstalled host, or readmit a host that was locked out.\n\
             renew\tReplace this host's host key.\n\
             token\tPrint a recovery token for a host that missed a rotation. Pass it to 'install -here' on \
             that host.\n\n\
             With -here, a subcommand applies only to the local agent, so you can distribute a new key over \
             SSH instead of gossip. The agent needs a keyring file or a snapshot. Finish each step on all hosts before you start the next:\n\n\
             install -here\tRead the new key from standard input. The key is 'held back' (hidden from other \
             members) until the last step.\n\
             use -here\tMake the new key the primary key.\n\
             remove -here\tRemove all other keys. To cancel the change instead, pass the new key's \
             fingerprint.\n\n\
             'install -here' also accepts a recovery token, and then performs all three steps at once.",
        )
        .after_help(
            "# Rotate the key in one command\n\
             fyrd keys rotate\n\
             # Rotate it step by step\n\
             key=$(fyrd keygen)\n\
             fyrd keys install \"$key\"\n\
             fyrd keys use \"$key\"\n\
             fyrd keys list\n\
             fyrd keys remove OLD_FINGERPRINT\n\
             # Save the current key for a new host\n\
             fyrd keys export -out=cluster.key\n\
             # Lock out a stolen host\n\
             fyrd keys rotate -without=laptop-7",
        )
        .override_usage(
            "keys [options]...\n\
             keys install|use|remove [options] key\n\
             keys list|export [options]\n\
             keys rotate [options] [key]\n\
             keys hosts|renew [options]\n\
             keys trust fingerprint\n\
             keys token name...",
        )
        .args(general_flags())
        .args(rotation_flags().map(|arg| arg.help_heading("Options for rotate")))
        .args(serf_flags().map(|arg| arg.help_heading("Serf-compatible options")))
        .args(rpc::arguments())
}

fn general_flags() -> [Arg; 6] {
    [
        flags::boolean(
            "force",
            "With 'use' and 'remove': proceed even if members would be locked out.",
        ),
        flags::string(
            "format",
            "text",
            "With 'list' and 'hosts': output format, text or json.",
        ),
        flags::boolean("here", "Change or list only the local agent's keys."),
        flags::string(
            "out",
            "<file>",
            "With 'export': write the key to this file instead of printing it. An existing file must be empty or \
             have one key.",
        ),
        flags::boolean(
            "print",
            "With 'list' and 'rotate': print the keys themselves, not just their fingerprints.",
        ),
        flags::duration(
            "timeout",
            "<duration>",
            "How long to wait for members that are offline. 'rotate', 'use' and 'remove' wait for a member that \
             has left, in case it is rebooting: by default for 2m (30s with -offline), counted from its leave or \
             from this agent's start, whichever is later. 'use' and 'remove' treat a value above 2m as 2m. Each \
             step of a rotation, or of cancelling one with 'remove', also waits this long for members that have \
             failed or do not answer: by default for 30s.",
        ),
    ]
}

fn rotation_flags() -> [Arg; 6] {
    [
        flags::string(
            "cipher",
            "aes256gcm",
            "Cipher of the generated key: aes256gcm or chacha20poly1305. Defaults to chacha20poly1305 if the \
             cluster already uses it.",
        ),
        flags::list(
            "old",
            "<key>",
            "Old key to remove. Required if the keyring has several old keys. Can be repeated.",
        ),
        flags::duration(
            "offline",
            "<duration>",
            "Do not wait for failed members. If they return within this time, such as 336h, they fetch the \
             new key automatically. Hosts that return later need the recovery tokens that the command \
             prints. Requires agents with -keyring-file.",
        ),
        flags::list(
            "without",
            "<name>",
            "Lock out this host, for example because it was stolen. It does not receive the new key. Can be \
             repeated.",
        ),
        flags::string(
            "since",
            "<date>",
            "With -without: date of the theft, such as 2026-03-01. Hosts first seen on or after this date \
             are also locked out. Defaults to a week ago.",
        ),
        flags::list(
            "trust",
            "<name>",
            "With -without: give the new key to this host even if -since would lock it out. Can be repeated.",
        ),
    ]
}

fn serf_flags() -> [Arg; 4] {
    [
        flags::string("install", "<key>", "Like 'install', with Serf's output."),
        flags::string(
            "use",
            "<key>",
            "Like 'use', with Serf's output, but never waits for rebooting members. Refuses only if a live \
             member reports that it lacks the key.",
        ),
        flags::string(
            "remove",
            "<key>",
            "Like 'remove', with Serf's output, but never waits for rebooting members.",
        ),
        flags::boolean(
            "list",
            "Like 'list', with Serf's output, which shows the keys themselves.",
        ),
    ]
}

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

    rpc::with_agent(&flags, terminal, async |terminal, mut client| {
        let client = &mut client;
        if !matches!(action, Action::LocalKeyring(_)) {
            rpc::warn_if_list_incomplete(terminal, client).await;
        }

        match action {
            Action::SerfFlag(operation, wording) => {
                run_serf_form(terminal, client, operation, &wording, &flags).await
            }
            Action::Change(verb, key) => change_keys(terminal, client, verb, &key, &flags).await,
            Action::List { json: true } => list_as_json(terminal, client, flags.is_set("print")).await,
            Action::List { json: false } => list_as_text(terminal, client, flags.is_set("print")).await,
            Action::Export { path } => export::run(terminal, client, path.as_deref()).await,
            Action::Rotate(options) => rotate::rotate(terminal, client, &options).await,
            Action::RotateWithout(options) => exclude::rotate(terminal, client, &options).await,
            Action::HostKeys { request, json } => hosts::run(terminal, client, request, json).await,
            Action::LocalKeyring(request) => local::run(terminal, client, request).await,
        }
    })
}

/// The messages that the command prints at the start of a key operation, on success and on failure.
#[derive(Clone, Copy, Debug)]
struct OperationMessages {
    start: &'static str,
    success: &'static str,
    failure: &'static str,
}

const INSTALL_MESSAGES: OperationMessages = OperationMessages {
    start: "Installing key on all members...",
    success: "Successfully installed key!",
    failure: "Error installing key",
};
const USE_MESSAGES: OperationMessages = OperationMessages {
    start: "Changing primary key on all members...",
    success: "Successfully changed primary key!",
    failure: "Error changing primary key",
};
const REMOVE_MESSAGES: OperationMessages = OperationMessages {
    start: "Removing key on all members...",
    success: "Successfully removed key!",
    failure: "Error removing key",
};
const LIST_MESSAGES: OperationMessages = OperationMessages {
    start: "Asking all members for installed keys...",
    success: "Keys gathered, listing cluster keys...",
    failure: "Failed to gather member keys",
};

/// Runs `-install`, `-use`, `-remove` or `-list`, with the same output as Serf.
async fn run_serf_form(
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

    // An agent that rejects the listing rejects the change too, with the error that scripts expect.
    let mut before_switch = None;
    if let KeyOperation::Use(text) = &operation
        && !flags.is_set("force")
        && let Ok(key) = Key::parse(text)
        && is_listing_safe_for_serf(terminal, client).await
        && let Ok(survey) = request::list_member_keys(terminal, client).await
    {
        refuse_partial_switch(terminal, &survey, &key)?;
        before_switch = Some(survey);
    }
    let mut warning = None;
    if let KeyOperation::Remove(text) = &operation
        && !flags.is_set("force")
        && let Ok(key) = Key::parse(text)
    {
        let survey = check_removal(terminal, client, &key).await?;
        warning = guard::nothing_removed_warning(&key, &survey);
    }

    let is_install = matches!(operation, KeyOperation::Install(_));
    let can_lock_out = operation.can_lock_out();
    let response = run_or_show_partial_keys(terminal, client, operation, messages, print_keys).await?;
    if let Some(survey) = &before_switch {
        fail_if_silent_members_were_skipped(terminal, client, survey, &response).await?;
    }

    terminal.line(format!("==> {}", messages.success));
    if let Some(warning) = warning {
        terminal.help(&warning);
    }
    if is_install {
        missed::warn_of_missed_install(terminal, client).await;
    }
    if can_lock_out {
        missed::warn_of_lockout(terminal, client, &response).await;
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
    if !matches!(progress::read_held_back_keys(client).await, Ok(Some(_))) {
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
        "Warning: not checking that all members have the key, because listing {count} keys can crash Serf 0.9.4. \
         Remove old keys with 'keys -remove=KEY -force'.\n"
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

/// Runs the subcommand `install`, `use` or `remove`. `key_argument` is a key, or the fingerprint of one.
async fn change_keys(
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
                let waited =
                    reboot::wait_for_restarting_members(terminal, client, progress::explicit_timeout(flags))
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
                    warning = guard::nothing_removed_warning(&key, &survey);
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
        missed::warn_of_missed_install(terminal, client).await;
    } else {
        missed::warn_of_lockout(terminal, client, &response).await;
    }
    print_absent_members(terminal, client)
        .await
        .map_err(rpc::failed(messages.failure))?;
    if matches!(verb, KeyChange::Use | KeyChange::Remove) {
        unsaved::warn_if_not_persisted(terminal, client).await;
    }
    Ok(())
}

async fn list_as_text(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    reveals_keys: bool,
) -> Result<(), Failure> {
    terminal.line(format!("==> {}", LIST_MESSAGES.start));
    let show = |terminal: &mut Terminal<'_>, response: &KeyResponse| {
        print_fingerprints(terminal, response, reveals_keys)
    };
    let mut response =
        run_or_show_partial_keys(terminal, client, KeyOperation::List, &LIST_MESSAGES, show).await?;

    terminal.line(format!("==> {}", LIST_MESSAGES.success));
    show(terminal, &response);

    held_back::print_held_back_keys(
        terminal,
        &held_back::extract_from_messages(&mut response.messages),
    );
    for (node, text) in &response.messages {
        terminal.line(format!("{}: {}", word(node), word(text)));
    }
    let printed = print_absent_members(terminal, client).await;
    printed.map_err(rpc::failed(LIST_MESSAGES.failure))
}

/// The output of `keys list -format=json`.
#[derive(Serialize)]
struct JsonKeys<'a> {
    keys: Vec<JsonKey<'a>>,
    /// The keys of an unfinished rotation, which members have installed but do not reveal.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    held_back: Vec<held_back::HeldBackKey>,
    /// The number of members that were asked.
    members: i64,
    /// The errors that members reported, by the member's name.
    errors: BTreeMap<&'a str, &'a str>,
    /// The members that were not asked, with their status, by name.
    not_asked: BTreeMap<&'a str, &'a str>,
    /// The reason why the list may be incomplete; empty if it is complete.
    #[serde(skip_serializing_if = "str::is_empty")]
    error: &'a str,
}

#[derive(Serialize)]
struct JsonKey<'a> {
    fingerprint: Option<String>,
    cipher: Option<String>,
    /// The number of members that hold the key.
    members: i64,
    /// True if any member encrypts with the key; null if the agent does not report that.
    primary: Option<bool>,
    /// The number of members that encrypt with the key; null if the agent does not report that.
    primary_members: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
}

async fn list_as_json(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    reveals_keys: bool,
) -> Result<(), Failure> {
    let failed = rpc::failed(LIST_MESSAGES.failure);
    let (mut response, error) = request::send_with_progress(terminal, client, KeyOperation::List)
        .await
        .map_err(&failed)?;
    let held_back = held_back::extract_from_messages(&mut response.messages);
    let members = client.members().await.map_err(&failed)?;

    let keys = response.keys.iter().flatten().map(|(text, count)| {
        let key = Key::parse(text).ok();
        let users = primary_key_users(&response, text);
        JsonKey {
            fingerprint: key.as_ref().map(|key| key.fingerprint().to_string()),
            cipher: key.as_ref().map(|key| key.cipher().to_string()),
            members: *count,
            primary: users.map(|users| users > 0),
            primary_members: users,
            key: reveals_keys.then_some(text.as_str()),
        }
    });
    let absent = members.iter().filter(|member| is_absent(member));
    let all = JsonKeys {
        keys: keys.collect(),
        held_back,
        members: response.num_nodes,
        errors: response
            .messages
            .iter()
            .map(|(node, text)| (node.as_str(), text.as_str()))
            .collect(),
        not_asked: absent
            .map(|member| (member.name.as_str(), member.status.as_str()))
            .collect(),
        error: &error,
    };

    // The buffer is large enough from the start. Growing it would leave a copy of the keys in memory.
    let mut json = Zeroizing::new(Vec::with_capacity(JSON_BUFFER_BYTES));
    let written = serde_json::to_writer_pretty(&mut *json, &all);
    written.map_err(|error| Failure::error(format!("Encoding error: {error}")))?;
    terminal.raw(json.as_slice());

    missed::warn_if_unanswered(terminal, client, &response).await;
    if error.is_empty() {
        Ok(())
    } else {
        Err(Failure::Exit(FAILED))
    }
}

/// The initial capacity of the buffer for JSON output. The listing of a full keyring fits without
/// reallocation.
const JSON_BUFFER_BYTES: usize = 64 * 1024;

/// True for a member that is neither alive nor has left, such as a failed one. It may still return.
fn is_absent(member: &Member) -> bool {
    !["alive", "left"].contains(&member.status.as_str())
}

/// The number of members that encrypt with a key; `None` if the agent is Serf's, which does not report it.
fn primary_key_users(response: &KeyResponse, key: &str) -> Option<i64> {
    let mut primary = response.primary_keys.as_ref()?.iter();
    let found = primary.find(|(text, _)| text.as_str() == key);
    Some(found.map_or(0, |(_, users)| *users))
}

/// Prints the keys by fingerprint. The primary key is marked only on a terminal, because scripts read the columns.
fn print_fingerprints(terminal: &mut Terminal<'_>, response: &KeyResponse, reveals_keys: bool) {
    let nodes = response.num_nodes;
    let rows: Vec<Zeroizing<String>> = response
        .keys
        .iter()
        .flatten()
        .map(|(text, count)| {
            let mut row = Zeroizing::new(match Key::parse(text) {
                Ok(key) => format!("{}|{}|[{count}/{nodes}]", key.fingerprint(), key.cipher()),
                Err(_) => format!("?|unknown|[{count}/{nodes}]"),
            });
            let mark = match primary_key_users(response, text) {
                _ if !terminal.is_screen() => String::new(),
                None | Some(0) => String::new(),
                Some(users) if users == nodes => "|primary".to_owned(),
                Some(users) => format!("|primary on {users} of {nodes}"),
            };

            if reveals_keys {
                // Reserve before appending the key: a later reallocation would leave a copy of it in freed
                // memory.
                row.reserve_exact(text.len() + 1 + mark.len());
                row.push('|');
                row.push_str(text);
            }
            row.push_str(&mark);
            row
        })
        .collect();

    print_table(terminal, &rows);
}

fn print_table(terminal: &mut Terminal<'_>, rows: &[Zeroizing<String>]) {
    let rows: Vec<&str> = rows.iter().map(|row| row.as_str()).collect();
    terminal.line("");
    terminal.line(Zeroizing::new(table::columns(&rows)).as_str());
}

/// Prints the members that were not asked because they are failed or leaving.
async fn print_absent_members(terminal: &mut Terminal<'_>, client: &mut Client) -> Result<(), ClientError> {
    let absent: Vec<String> = client
        .members()
        .await?
        .iter()
        .filter(|member| is_absent(member))
        .map(|member| format!("not asked: |{}|{}", member.name, member.status))
        .collect();
    if !absent.is_empty() {
        terminal.line("");
        terminal.line(table::columns(&absent));
    }
    Ok(())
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
        "Nothing was changed: {} is missing on {lacking} of {asked} members, which would be locked out. Repeat \
         'keys -install', then this command, or pass -force to use the key anyway.\n",
        survey::display_name(key)
    ));
    terminal.line("");
    Err(Failure::error(format!(
        "{}: {lacking}/{asked} nodes reported failure",
        USE_MESSAGES.failure
    )))
}

/// A member can be declared failed while the listing waits for it, and the switch then succeeds without it.
/// It was alive when the command began, so this fails as Serf does.
async fn fail_if_silent_members_were_skipped(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    listing: &Survey,
    switch: &KeyResponse,
) -> Result<(), Failure> {
    let asked = listing.queried_count;
    if listing.response_count >= asked || switch.num_resp >= asked {
        return Ok(());
    }

    missed::warn_of_lockout(terminal, client, switch).await;
    terminal.line("");
    Err(Failure::error(format!(
        "{}: {}/{asked} nodes reported success",
        USE_MESSAGES.failure, switch.num_resp
    )))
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
    Ok(survey)
}

/// Fails if removing or using the key could lock a member out, and prints the members at risk.
async fn refuse_lockout(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    verb: KeyChange,
    key: &Key,
    survey: &Survey,
) -> Result<(), Failure> {
    let silent = missed::find_silent_members(terminal, client, survey).await;
    let (objections, advice, failure) = match verb {
        KeyChange::Use => (
            guard::lockout_risks_of_use(key, survey, &silent),
            guard::use_refused_message(key),
            USE_MESSAGES.failure,
        ),
        _ => (
            guard::lockout_risks_of_removal(key, survey, &silent),
            guard::removal_refused_message(key),
            REMOVE_MESSAGES.failure,
        ),
    };

    if objections.is_empty() {
        if verb == KeyChange::Remove
            && let Some(why) = guard::still_primary_error(key, survey)
        {
            return Err(Failure::error(format!("\n{failure}: {why}")));
        }
        return Ok(());
    }

    terminal.line(table::columns(&objections));
    // On a terminal, the table above already shows the missing members, so do not repeat them on stderr.
    if !terminal.is_screen() && survey.response_count < survey.queried_count {
        missed::warn_of_missing_members(terminal, survey, &silent);
    } else if !silent.is_empty() {
        terminal.help(progress::PING_ADVICE);
    }
    // If all members have answered, the only objection is that some of them lack a key.
    if survey.is_confirmed_by_all() {
        terminal.help("A host may have joined after the new key was installed: repeat 'keys install'.\n");
    }

    terminal.line("");
    Err(Failure::error(format!("{failure}: {advice}")))
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
