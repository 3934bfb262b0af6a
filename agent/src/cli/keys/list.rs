//! `keys list`: shows the keys of all members by fingerprint, as text or JSON.
//!
//! See [`crate::cli::keys`] for the terms *absent* and *held-back*.

use std::collections::BTreeMap;

use serde::Serialize;
use zeroize::Zeroizing;

use super::messages::LIST_MESSAGES;
use super::request::{self, list_or_show_partial_keys};
use super::survey::is_absent;
use super::{held_back, lockout_warnings};
use crate::cli::output::table;
use crate::cli::{FAILED, Failure, Terminal, rpc};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError, KeyOperation};
use crate::rpc::types::KeyResponse;
use fyrd_keys::Key;

pub(super) async fn list_as_text(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    reveals_keys: bool,
) -> Result<(), Failure> {
    terminal.line(format!("==> {}", LIST_MESSAGES.start));
    let show = |terminal: &mut Terminal<'_>, response: &KeyResponse| {
        print_fingerprints(terminal, response, reveals_keys)
    };
    let mut response = list_or_show_partial_keys(terminal, client, show).await?;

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

/// Runs `-list`, which prints the keys themselves, as Serf does.
pub(super) async fn list_like_serf(terminal: &mut Terminal<'_>, client: &mut Client) -> Result<(), Failure> {
    terminal.line(format!("==> {}", LIST_MESSAGES.start));
    let response = list_or_show_partial_keys(terminal, client, print_keys).await?;
    terminal.line(format!("==> {}", LIST_MESSAGES.success));
    print_keys(terminal, &response);
    Ok(())
}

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

pub(super) async fn list_as_json(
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

    lockout_warnings::warn_if_unanswered(terminal, client, &response).await;
    if error.is_empty() {
        Ok(())
    } else {
        Err(Failure::Exit(FAILED))
    }
}

/// The initial capacity of the buffer for JSON output. The listing of a full keyring fits without
/// reallocation.
const JSON_BUFFER_BYTES: usize = 64 * 1024;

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
pub(super) async fn print_absent_members(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
) -> Result<(), ClientError> {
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
