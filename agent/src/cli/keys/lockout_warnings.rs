//! Members that miss a key change keep their old keys, and are locked out when they return. This module warns
//! about them.
//!
//! See [`crate::cli::keys`] for the term *silent*.

use std::collections::BTreeSet;

use super::agent_state::{has_host_keys, is_locked_out};
use super::messages::OperationMessages;
use super::names::join_names;
use super::progress::PING_ADVICE;
use super::survey::{Survey, all_known_members, is_absent};
use crate::cli::Terminal;
use crate::cli::output::progress::Progress;
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{KeyResponse, Member};

const RESTORE_ADVICE: &str = "To restore a member that missed the key, run 'fyrd keys export' on a host that took \
     part in the rotation. On the member, with its agent running, pipe that key to 'fyrd keys recover'. Serf needs a \
     restart with the key instead.";

const TOKEN_ADVICE: &str = "A member with a host key also accepts the token from 'fyrd keys token NAME', which is safe to send by email.";

/// Warns on stderr about the members that have left.
pub(super) async fn warn_of_left_members(terminal: &mut Terminal<'_>, client: &mut Client) {
    // The names are only for a warning, so an error does not fail the command.
    let members = all_known_members(client).await.unwrap_or_default();
    if let Some(text) = left_members_warning(&members_that_left(&members)) {
        terminal.help(&format!("{text} {}\n", restore_advice(client).await));
    }
}

/// Warns on stderr that the members that are not alive did not get a newly installed key. Until that key is used,
/// they can still rejoin with the old one.
pub(super) async fn warn_of_missed_install(terminal: &mut Terminal<'_>, client: &mut Client) {
    // The key is installed already, so an error of this request is ignored.
    let members = all_known_members(client).await.unwrap_or_default();
    let mut warnings = Vec::new();
    warnings.extend(left_members_warning(&members_that_left(&members)));
    warnings.extend(absent_members_warning(&members));

    if warnings.is_empty() {
        return;
    }
    // From a locked-out host, an install reaches only hosts with the old key, which may have been excluded.
    if !is_locked_out(client).await {
        warnings.push(
            "Before 'keys use', start any host that must return, and repeat 'keys install'.".to_owned(),
        );
    }
    terminal.help(&format!("{}\n", warnings.join(" ")));
}

fn members_that_left(members: &[Member]) -> BTreeSet<String> {
    members
        .iter()
        .filter(|member| member.status == "left")
        .map(|member| member.name.clone())
        .collect()
}

async fn restore_advice(client: &mut Client) -> String {
    if has_host_keys(client).await {
        format!("{RESTORE_ADVICE} {TOKEN_ADVICE}")
    } else {
        RESTORE_ADVICE.to_owned()
    }
}

/// Warns on stderr that the members that missed a `use` or `remove` may be locked out. Call this after the
/// change, even if it succeeded on only some members.
pub(super) async fn warn_of_lockout(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    response: &KeyResponse,
    messages: &OperationMessages,
) {
    // The keys are changed already, so an error of this request is ignored.
    let members = all_known_members(client).await.unwrap_or_default();
    let silent = find_silent_members(terminal, client, &Survey::from_counts(response, &members)).await;
    if let Some(mut text) = lockout_warning(&members, &silent) {
        if let Some(advice) = messages.if_missed {
            text = format!("{text} {advice}");
        }
        terminal.help(&format!("{text} {}\n", restore_advice(client).await));
    }
    if !silent.is_empty() {
        terminal.help(PING_ADVICE);
    }
}

/// Prints to stderr which members did not answer an operation that cannot lock anyone out, such as a listing.
pub(super) async fn warn_if_unanswered(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    response: &KeyResponse,
) {
    if response.num_resp >= response.num_nodes {
        return;
    }
    // The command fails with the operation's error, so an error of this request is ignored.
    let members = all_known_members(client).await.unwrap_or_default();
    let survey = Survey::from_counts(response, &members);
    let silent = find_silent_members(terminal, client, &survey).await;
    warn_of_missing_members(terminal, &survey, &silent);
}

/// Prints to stderr the live members that did not answer, and the failed or leaving ones. The latter may have
/// failed while the command waited for them.
pub(super) fn warn_of_missing_members(
    terminal: &mut Terminal<'_>,
    survey: &Survey,
    silent: &BTreeSet<String>,
) {
    let live = silent.iter().map(|name| word(name).into_owned());
    let absent = survey
        .failed_or_leaving
        .iter()
        .map(|(name, status)| format!("{} ({status})", word(name)));
    let names: Vec<String> = live.chain(absent).collect();

    if !names.is_empty() {
        terminal.help(&format!(
            "These members did not answer: {}.\n",
            join_names(&names, ", ")
        ));
    }
    if !silent.is_empty() {
        terminal.help(PING_ADVICE);
    }
}

/// Finds the live members that do not answer a ping, and shows a progress line meanwhile.
pub(super) async fn find_silent_members(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    survey: &Survey,
) -> BTreeSet<String> {
    let text = "Checking which members do not answer";
    Progress::start()
        .wait(terminal, text, survey.find_silent_members(client))
        .await
}

/// The warning about members that missed a key change; `None` if there are none. `silent` are the members
/// that are listed as alive but did not answer.
fn lockout_warning(members: &[Member], silent: &BTreeSet<String>) -> Option<String> {
    let missed = members
        .iter()
        .filter(|member| member.status != "alive" || silent.contains(&member.name));
    let missed: Vec<String> = missed
        .map(|member| match member.status.as_str() {
            "alive" => word(&member.name).into_owned(),
            status => format!("{} ({status})", word(&member.name)),
        })
        .collect();
    if missed.is_empty() {
        return None;
    }
    Some(format!(
        "These members did not answer: {}. They are locked out unless they already have the key.",
        join_names(&missed, ", ")
    ))
}

/// The warning about failed or leaving members that missed an install; `None` if there are none.
fn absent_members_warning(members: &[Member]) -> Option<String> {
    let names: Vec<String> = members
        .iter()
        .filter(|member| is_absent(member))
        .map(|member| format!("{} ({})", word(&member.name), member.status))
        .collect();
    if names.is_empty() {
        return None;
    }
    Some(format!(
        "{} did not receive the new key.",
        join_names(&names, " and ")
    ))
}

/// The warning about members that have left; `None` if there are none.
fn left_members_warning(names: &BTreeSet<String>) -> Option<String> {
    let names: Vec<String> = names.iter().map(|name| word(name).into_owned()).collect();
    let verb = match names.len() {
        0 => return None,
        1 => "has",
        _ => "have",
    };
    Some(format!(
        "{} {verb} left and will not receive the new key.",
        join_names(&names, " and ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered_names(count: usize) -> BTreeSet<String> {
        (1..=count).map(|number| format!("h{number:02}")).collect()
    }

    #[test]
    fn warning_lists_at_most_ten_members_that_have_left() {
        assert_eq!(left_members_warning(&numbered_names(0)), None);
        for (count, beginning) in [
            (1, "h01 has left and will not receive the new key."),
            (2, "h01 and h02 have left and"),
            (3, "h01, h02 and h03 have left and"),
            (
                10,
                "h01, h02, h03, h04, h05, h06, h07, h08, h09 and h10 have left",
            ),
            (
                12,
                "h01, h02, h03, h04, h05, h06, h07, h08, h09, h10 and 2 others have left and",
            ),
        ] {
            let text = left_members_warning(&numbered_names(count)).unwrap();
            assert!(text.starts_with(beginning), "{text}");
        }
    }

    #[test]
    fn lockout_warning_lists_unresponsive_failed_and_left_members() {
        let member = |name: &str, status: &str| Member {
            name: name.to_owned(),
            status: status.to_owned(),
            ..Member::default()
        };
        assert_eq!(lockout_warning(&[member("n1", "alive")], &BTreeSet::new()), None);

        let members = [
            member("n1", "alive"),
            member("n2", "failed"),
            member("n3", "left"),
        ];
        for (silent, expected) in [
            ("", "n2 (failed), n3 (left)"),
            ("n1", "n1, n2 (failed), n3 (left)"),
        ] {
            let text = lockout_warning(&members, &[silent.to_owned()].into()).unwrap();
            assert!(
                text.starts_with(&format!(
                    "These members did not answer: {expected}. They are locked out"
                )),
                "{text}"
            );
        }
    }
}
