//! Members that miss a key change keep their old keys, and are locked out when they come back. This module waits for
//! those that are restarting, and names the others.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::super::Terminal;
pub(super) use super::names::some;
use super::progress::{has_host_keys, stat};
use super::survey::{Survey, counted};
use crate::cli::progress::Progress;
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::stats;
use crate::rpc::types::{KeyResponse, Member};
use fyrd_core::rotation::RETURN_WAIT;

const BY_TOKEN: &str = "To restore a member that missed the key, run 'fyrd keys token NAME' here and pass the token to \
     'fyrd keys install -here' on that host. If it runs Serf or has no host key, give it the current key or \
     keyring file and restart it.";

const BY_HAND: &str = "To restore a member that missed the key, configure the current key on that host ('fyrd keys \
     list -print' shows it) and restart its agent.";

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Gives the members that have just left time to return, at most `timeout`.
pub(super) async fn await_restarts(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    timeout: Duration,
) -> Result<(), ClientError> {
    let end = Instant::now() + timeout.min(RETURN_WAIT);
    let mut told = String::new();
    while Instant::now() < end
        && let Some(names) = stat(client, stats::RESTARTING).await?
    {
        if names != told {
            terminal.help(&format!(
                "Waiting for members that may be restarting: {}\n",
                word(&names)
            ));
            told = names;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Warns on stderr about the members that have left and are not among `told`, and adds them there.
pub(super) async fn tell_left(terminal: &mut Terminal<'_>, client: &mut Client, told: &mut BTreeSet<String>) {
    let mut names = members_that_left(client).await;
    names.retain(|name| told.insert(name.clone()));
    if let Some(text) = left(&names) {
        terminal.help(&format!("{text} {}\n", advice(client).await));
    }
}

/// Warns on stderr about the members that have left, while they can still return with their old key.
pub(super) async fn tell_not_installed(terminal: &mut Terminal<'_>, client: &mut Client) {
    if let Some(text) = left(&members_that_left(client).await) {
        terminal.help(&format!(
            "{text} Before 'keys use', start any host that must return, and repeat 'keys install'.\n"
        ));
    }
}

async fn members_that_left(client: &mut Client) -> BTreeSet<String> {
    // The names are only for a warning, so an error does not fail the command.
    let members = counted(client).await.unwrap_or_default().into_iter();
    members
        .filter(|member| member.status == "left")
        .map(|member| member.name)
        .collect()
}

async fn advice(client: &mut Client) -> &'static str {
    if has_host_keys(client).await {
        BY_TOKEN
    } else {
        BY_HAND
    }
}

/// Prints the names of the members that missed a change of keys to stderr. Call this after the change, even if only
/// some members made it.
pub(super) async fn tell(terminal: &mut Terminal<'_>, client: &mut Client, response: &KeyResponse) {
    // The keys are changed already, so an error of this request is ignored.
    let members = counted(client).await.unwrap_or_default();
    let silent = find_silent(terminal, client, &Survey::of_counts(response, &members)).await;
    if let Some(text) = missed(&members, &silent) {
        terminal.help(&format!("{text} {}\n", advice(client).await));
    }
}

/// Names the missing members on stderr, if answers are missing after an operation that locks nobody out.
pub(super) async fn tell_unanswered(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    response: &KeyResponse,
) {
    if response.num_resp >= response.num_nodes {
        return;
    }
    // The command fails with the operation's error, so an error of this request is ignored.
    let members = counted(client).await.unwrap_or_default();
    let survey = Survey::of_counts(response, &members);
    let silent = find_silent(terminal, client, &survey).await;
    tell_missing(terminal, &survey, &silent);
}

/// Names the silent and the absent members on stderr. An absent one may have failed while the command waited for it.
pub(super) fn tell_missing(terminal: &mut Terminal<'_>, survey: &Survey, silent: &BTreeSet<String>) {
    let silent = silent.iter().map(|name| word(name).into_owned());
    let absent = survey
        .absent
        .iter()
        .map(|(name, status)| format!("{} ({status})", word(name)));
    let names: Vec<String> = silent.chain(absent).collect();
    if !names.is_empty() {
        terminal.help(&format!(
            "These members did not answer: {}.\n",
            some(&names, ", ")
        ));
    }
}

/// [`Survey::silent`] with a progress line.
pub(super) async fn find_silent(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    survey: &Survey,
) -> BTreeSet<String> {
    let text = "Checking which members do not answer";
    Progress::start()
        .wait(terminal, text, survey.silent(client))
        .await
}

/// The message about members that missed the change; `None` if there are none. `silent` are the members that count as
/// alive but did not answer.
fn missed(members: &[Member], silent: &BTreeSet<String>) -> Option<String> {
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
        some(&missed, ", ")
    ))
}

/// The warning about members that have left; `None` if there are none.
fn left(names: &BTreeSet<String>) -> Option<String> {
    let names: Vec<String> = names.iter().map(|name| word(name).into_owned()).collect();
    let verb = match names.len() {
        0 => return None,
        1 => "has",
        _ => "have",
    };
    Some(format!(
        "{} {verb} left and will not receive the new key.",
        some(&names, " and ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> BTreeSet<String> {
        (1..=count).map(|number| format!("h{number:02}")).collect()
    }

    #[test]
    fn members_that_have_left_are_named() {
        assert_eq!(left(&names(0)), None);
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
            let text = left(&names(count)).unwrap();
            assert!(text.starts_with(beginning), "{text}");
        }
    }

    #[test]
    fn members_that_missed_a_change_are_named() {
        let member = |name: &str, status: &str| Member {
            name: name.to_owned(),
            status: status.to_owned(),
            ..Member::default()
        };
        assert_eq!(missed(&[member("n1", "alive")], &BTreeSet::new()), None);
        let members = [
            member("n1", "alive"),
            member("n2", "failed"),
            member("n3", "left"),
        ];
        for (silent, expected) in [
            ("", "n2 (failed), n3 (left)"),
            ("n1", "n1, n2 (failed), n3 (left)"),
        ] {
            let text = missed(&members, &[silent.to_owned()].into()).unwrap();
            assert!(
                text.starts_with(&format!(
                    "These members did not answer: {expected}. They are locked out"
                )),
                "{text}"
            );
        }
    }
}
