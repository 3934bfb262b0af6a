//! Warns about the members that will lose a key change at their next restart.

use std::collections::BTreeMap;

use super::super::Terminal;
use super::names::join_names;
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::types::{Member, MemberReport, MembersFilteredRequest};
use fyrd_runtime::members::report::KeysAtRestart;

/// Asks the live members whether their keyring survives a restart, and warns on stderr if it does not or if
/// that is unknown. This must be the command's last request, because a Serf agent closes the connection on
/// it.
pub(super) async fn warn_if_not_persisted(terminal: &mut Terminal<'_>, client: &mut Client) {
    warn_if_not_persisted_on(terminal, client, |_| true).await;
}

/// Like [`warn_if_not_persisted`], but only about the members for whose name `has_key` returns true.
pub(super) async fn warn_if_not_persisted_on(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    has_key: impl Fn(&str) -> bool,
) {
    // The keys have changed already, so errors of these requests do not fail the command.
    let members = client.members().await.unwrap_or_default();

    // Ask only live members. A host that was just locked out cannot answer, and would delay the result.
    let alive = MembersFilteredRequest {
        status: "alive".to_owned(),
        ..MembersFilteredRequest::default()
    };
    let mut reports: Vec<_> = match client.members_long(alive).await {
        Ok((reports, _)) => reports,
        Err(_) => members
            .into_iter()
            .map(|member| (member, MemberReport::default()))
            .collect(),
    };
    reports.retain(|(member, _)| has_key(&member.name));

    for warning in warnings_by_cause(&reports) {
        terminal.help(&format!("Warning: {warning}\n"));
    }
}

/// Groups the live members by the reason why they may lose their keys, and returns a warning for each group.
fn warnings_by_cause(reports: &[(Member, MemberReport)]) -> Vec<String> {
    let mut names: BTreeMap<Option<KeysAtRestart>, Vec<String>> = BTreeMap::new();
    for (member, report) in reports.iter().filter(|(member, _)| member.status == "alive") {
        let group = names.entry(KeysAtRestart::parse(&report.keys)).or_default();
        group.push(word(&member.name).into_owned());
    }

    let warning = |(cause, mut names): (Option<KeysAtRestart>, Vec<String>)| {
        names.sort();
        let names = join_names(&names, " and ");
        let (why, advice) = match cause {
            Some(KeysAtRestart::Kept) => return None,
            Some(KeysAtRestart::NoStorage) => (
                "no snapshot and no keyring file",
                "Put the current key in the configuration ('fyrd keys export' shows it), and add \
                 -snapshot=PATH -retry-join=MEMBER, so that the agent keeps future changes and rejoins \
                 after a restart. MEMBER is another member's address.",
            ),
            Some(KeysAtRestart::Unsaved) => (
                "the keyring cannot be written",
                "Free up space or repair the disk. The agent keeps retrying, and 'fyrd info' shows a warning \
                 until it succeeds.",
            ),
            Some(KeysAtRestart::Reconfigured) => (
                "the configured key has changed since the agent started",
                "Put the current key in the configuration ('fyrd keys export' shows it), and restart the \
                 agent.",
            ),
            Some(KeysAtRestart::FileChanged) => (
                "another program has changed the keyring file",
                "Stop that program from overwriting the file, then run 'fyrd keys use' with the current key.",
            ),
            None => {
                return Some(format!(
                    "cannot tell whether {names} will keep this change after a restart (Serf, or no \
                     answer). On hosts without a keyring file, put the current key in the \
                     configuration ('fyrd keys export' shows it)."
                ));
            }
        };
        Some(format!(
            "{names} will lose this change at the next restart: {why}. {advice}"
        ))
    };

    names.into_iter().rev().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_about_key_loss_at_restart_group_live_members_by_cause() {
        let report = |(name, status, keys): (&str, &str, &str)| {
            let member = Member {
                name: name.to_owned(),
                status: status.to_owned(),
                ..Member::default()
            };
            let report = MemberReport {
                keys: keys.to_owned(),
                ..MemberReport::default()
            };
            (member, report)
        };

        let reports = [
            ("a", "alive", "kept"),
            ("b", "failed", ""),
            ("d", "alive", "no-storage"),
            ("c", "alive", "no-storage"),
            ("e", "alive", ""),
            ("f", "alive", "of-a-later-version"),
        ]
        .map(report);

        assert!(warnings_by_cause(&reports[..2]).is_empty());
        let all = warnings_by_cause(&reports);
        assert_eq!(all.len(), 2, "{all:?}");
        assert!(all[0].starts_with("c and d will lose this change at the next restart: no snapshot"));
        assert!(all[0].contains("-snapshot=PATH"));
        assert!(all[1].starts_with("cannot tell whether e and f will keep"));
    }

    #[test]
    fn warning_about_unsaved_keys_can_be_limited_to_selected_members() {
        let mut agent = super::super::testing::MockAgent::new();
        agent.without_storage = vec!["a", "b"];
        let warn_about_b = |terminal: &mut Terminal<'_>, words: &[std::ffi::OsString]| {
            let (_, flags) = super::super::action::Action::parse(words)?;
            crate::cli::rpc::with_agent(&flags, terminal, async |terminal, mut client| {
                warn_if_not_persisted_on(terminal, &mut client, |name| name == "b").await;
                Ok(())
            })
        };
        let outcome = agent.run_command(warn_about_b, "list");
        outcome
            .transcript
            .assert_is("stderr: Warning: b will lose this change *");
    }
}
