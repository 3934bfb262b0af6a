//! `keys hosts`, `trust`, `renew` and `token`: manage host keys and recovery tokens.
//!
//! With host keys, `keys rotate -without` can send a new cluster key to all hosts but a stolen one.
//!
//! See [`crate::cli::keys`] for the terms *host key* and *recovery token*.

use std::collections::BTreeMap;
use std::ffi::OsString;

use serde::Serialize;

use super::agent_state;
use super::names::join_names;
use crate::cli::output::table;
use crate::cli::{Failure, Terminal, rpc};
use crate::go;
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{HostReport, HostsRequest, HostsResponse, Member, RotateAction};
use fyrd_runtime::host_keys::Exclusion;

/// How many days ago a theft is assumed to have happened if `-since` is not given. A host whose key was first
/// seen since then may belong to the thief.
const DEFAULT_DAYS_SINCE_THEFT: i64 = 7;

/// Parses `hosts`, `trust`, `renew` or `token` with its arguments. Returns `None` for any other subcommand.
pub(super) fn parse_request(words: &[OsString]) -> Result<Option<HostsRequest>, Failure> {
    let mut request = HostsRequest::default();
    let usage = |text| Err(Failure::Usage(Some(text)));

    match (words.first().and_then(|word| word.to_str()), words) {
        (Some("hosts"), [_]) => {}
        (Some("renew"), [_]) => request.renew = true,
        (Some("hosts" | "renew"), _) => return usage("'hosts' and 'renew' take no arguments."),
        (Some("trust"), [_, fingerprint]) if !fingerprint.is_empty() => {
            request.trust = rpc::utf8_argument(fingerprint)?
        }
        (Some("trust"), _) => {
            return usage("'trust' requires the fingerprint of a host key; see 'keys hosts'.");
        }
        (Some("token"), [_, names @ ..]) if !names.is_empty() => {
            request.tokens = names
                .iter()
                .map(|name| rpc::utf8_argument(name))
                .collect::<Result<_, _>>()?;
        }
        (Some("token"), _) => return usage("'token' requires at least one host name; see 'keys hosts'."),
        _ => return Ok(None),
    }
    Ok(Some(request))
}

pub(super) async fn run(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    request: HostsRequest,
    is_json: bool,
) -> Result<(), Failure> {
    let failed = match &request {
        HostsRequest { renew: true, .. } => "Error renewing the host key",
        HostsRequest { tokens, .. } if !tokens.is_empty() => "Error creating a recovery token",
        HostsRequest { trust, .. } if !trust.is_empty() => "Error trusting the host key",
        _ => "Error reading host keys",
    };

    let mut answer = client.hosts(request.clone()).await.map_err(rpc::failed(failed))?;

    if request.renew || !request.tokens.is_empty() {
        if request.renew
            && let Some(own) = answer.hosts.iter().find(|host| host.is_own)
        {
            terminal.line(format!(
                "==> The new host key is {}. The agent will announce it to all other hosts.",
                own.fingerprint
            ));
        }
        print_tokens(terminal, &answer.tokens);
        return Ok(());
    }

    if !is_json {
        terminal.line(table::cells(
            &answer.hosts.iter().map(table_row).collect::<Vec<_>>(),
        ));
    }

    if is_json || terminal.is_screen() {
        let members = client.members().await.map_err(rpc::failed(failed))?;
        let inspected = agent_state::query_rotation_state(client, RotateAction::Inspect).await;
        let cannot_save = inspected.map_err(rpc::failed(failed))?.cannot_save;
        let problem = "cannot save its keyring: the directory is read-only, or the disk is full";
        answer.problems.extend(
            cannot_save
                .iter()
                .map(|name| format!("{}: {problem}", word(name))),
        );

        let readiness = RotationReadiness::new(&answer, &members);
        if is_json {
            terminal.json(&go::json(&readiness).map_err(|error| Failure::error(error.to_string()))?);
        } else {
            readiness.print(terminal);
        }
    }
    Ok(())
}

/// Prints recovery tokens, each below the name of its host.
pub(super) fn print_tokens(terminal: &mut Terminal<'_>, tokens: &BTreeMap<String, String>) {
    if tokens.is_empty() {
        return;
    }

    terminal.line("==> On each host, pass its recovery token to 'fyrd keys recover' on standard input:");
    for (name, token) in tokens {
        terminal.line(format!("\n{}:\n{token}", word(name)));
    }
    terminal.line("");
}

/// Lists the revoked host keys on stderr, so that the operator can undo revocations that a thief has made.
pub(super) async fn print_revocations(terminal: &mut Terminal<'_>, client: &mut Client) {
    // The agent may keep no host keys.
    let answer = client.hosts(HostsRequest::default()).await.unwrap_or_default();
    if !answer.revocations.is_empty() {
        terminal.help(&format!(
            "Revoked host keys ('fyrd keys trust FINGERPRINT' undoes a revocation):\n    {}\n",
            answer.revocations.join("\n    ")
        ));
    }
}

/// The default for `-since`, the assumed date of the theft, as YYYY-MM-DD.
pub(super) fn default_since() -> String {
    let theft = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(24 * DEFAULT_DAYS_SINCE_THEFT);
    theft.strftime("%F").to_string()
}

fn table_row(host: &HostReport) -> Vec<String> {
    let confirmed = (!host.confirmed_by.is_empty()).then(|| describe_confirmation(host));
    let remarks: Vec<String> = Some(host.remark.clone())
        .filter(|remark| !remark.is_empty())
        .into_iter()
        .chain(confirmed)
        .collect();
    vec![
        host.name.clone(),
        host.day.clone(),
        host.fingerprint.clone(),
        remarks.join("; "),
    ]
}

/// Describes when a host's key was renewed by the host itself, or when and by whom it was confirmed.
pub(super) fn describe_confirmation(host: &HostReport) -> String {
    if host.confirmed_by == host.name {
        format!("renewed on {}", host.confirmed_on)
    } else {
        format!("confirmed on {} by {}", host.confirmed_on, host.confirmed_by)
    }
}

/// Whether `keys rotate -without` would reach all live hosts today. This is also the output of `-format=json`.
#[derive(Debug, Serialize)]
struct RotationReadiness<'a> {
    ready: bool,
    problems: &'a [String],
    /// The live hosts that were first seen too recently to get the key without `-trust` or `-since`.
    young: Vec<String>,
    /// The live members without a host key.
    without_key: Vec<String>,
    revocations: &'a [String],
    hosts: Vec<JsonHost<'a>>,
}

#[derive(Debug, Serialize)]
struct JsonHost<'a> {
    name: &'a str,
    status: &'a str,
    state: &'a str,
    own: bool,
    fingerprint: Option<&'a str>,
    known_since: Option<&'a str>,
    last_seen: Option<&'a str>,
    confirmed_by: Option<&'a str>,
    confirmed_on: Option<&'a str>,
    remark: Option<&'a str>,
}

impl<'a> RotationReadiness<'a> {
    fn new(answer: &'a HostsResponse, members: &'a [Member]) -> RotationReadiness<'a> {
        let statuses: BTreeMap<&str, &str> = members
            .iter()
            .map(|member| (&*member.name, &*member.status))
            .collect();
        let non_empty = |text: &'a String| Some(text.as_str()).filter(|text| !text.is_empty());
        let json = |host: &'a HostReport| JsonHost {
            name: &host.name,
            status: statuses.get(&*host.name).copied().unwrap_or(if host.has_left {
                "left"
            } else {
                "offline"
            }),
            state: &host.state,
            own: host.is_own,
            fingerprint: non_empty(&host.fingerprint),
            known_since: non_empty(&host.day),
            last_seen: non_empty(&host.last_seen),
            confirmed_by: non_empty(&host.confirmed_by),
            confirmed_on: non_empty(&host.confirmed_on),
            remark: non_empty(&host.remark),
        };
        let hosts: Vec<JsonHost<'a>> = answer.hosts.iter().map(json).collect();

        let live = || hosts.iter().filter(|host| host.status == "alive" && !host.own);
        let default_exclusion = Exclusion {
            since: default_since(),
            ..Exclusion::default()
        };
        let is_young = |host: &&JsonHost<'_>| {
            host.state == "trusted"
                && !default_exclusion.admits(host.name, host.known_since.unwrap_or_default())
        };
        let young: Vec<String> = live().filter(is_young).map(|host| host.name.to_owned()).collect();
        let without_key = live().filter(|host| host.state == "no-key");

        RotationReadiness {
            ready: answer.problems.is_empty()
                && young.is_empty()
                && live().all(|host| host.state == "trusted"),
            problems: &answer.problems,
            without_key: without_key.map(|host| host.name.to_owned()).collect(),
            young,
            revocations: &answer.revocations,
            hosts,
        }
    }

    fn print(&self, terminal: &mut Terminal<'_>) {
        if self.ready {
            terminal.line("\n==> A rotation after a theft would reach all live hosts today.");
            return;
        }

        terminal.line("\n==> A rotation after a theft would not reach all live hosts today:");
        for problem in self.problems {
            terminal.line(format!("    {problem}"));
        }
        for (names, reason) in [
            (
                &self.young,
                "first seen less than a week ago; would need -trust or -since",
            ),
            (
                &self.without_key,
                "no host key; would need the new key installed manually",
            ),
        ] {
            if !names.is_empty() {
                terminal.line(format!("    {}: {reason}", join_names(names, ", ")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn host_key_subcommands_reject_missing_or_extra_arguments() {
        let read = |words: &[&str]| parse_request(&words.iter().map(OsString::from).collect::<Vec<_>>());
        let request = |words| read(words).unwrap().unwrap();
        assert_eq!(request(&["hosts"]), HostsRequest::default());
        assert_eq!(request(&["trust", "12ab"]).trust, "12ab");
        assert_eq!(request(&["token", "a", "b"]).tokens, ["a", "b"]);
        assert!(request(&["renew"]).renew);
        assert_eq!(read(&["list"]), Ok(None));
        for wrong in [
            &["trust"][..],
            &["trust", ""],
            &["trust", "a", "b"],
            &["hosts", "a"],
            &["renew", "a"],
            &["token"],
        ] {
            assert_matches!(read(wrong), Err(Failure::Usage(Some(_))), "{wrong:?}");
        }
    }
}
