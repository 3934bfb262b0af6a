//! `keys export`: prints or saves the cluster's current key, for a new host or one that has missed a rotation.
//!
//! See [`crate::cli::keys`] for the terms *survey* and *held-back key*.

use std::path::Path;

use fyrd_keys::Key;

use super::names::join_names;
use super::request;
use super::survey::{Survey, display_name};
use crate::cli::output::key_file;
use crate::cli::{Failure, Terminal, rpc};
use crate::go::printable::word;
use crate::rpc::client::Client;
use crate::rpc::stats;
use fyrd_runtime::problem::Advice;

pub(super) async fn run(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    path: Option<&str>,
) -> Result<(), Failure> {
    let agent = rpc::stats(client).await?;
    if stats::ENCRYPTED.get(&agent) == Some("false") {
        return Err(rpc::failed(FAILURE)(ExportError::NotEncrypted));
    }
    let survey = request::list_member_keys(terminal, client)
        .await
        .map_err(rpc::failed(FAILURE))?;
    let key = current_key(&survey).map_err(rpc::failed(FAILURE))?;
    warn_of_missing_answers(terminal, &survey);

    match path {
        Some(path) => {
            key_file::update(Path::new(path), key).map_err(|error| error.into_failure(path))?;
            terminal.help(&format!("Wrote the key {} to {path}\n", display_name(key)));
            key_file::warn_if_world_readable(terminal, path);
        }
        None => terminal.raw(key.to_text().as_bytes()),
    }
    Ok(())
}

/// Hosts that have missed a rotation agree on the retired key, and cannot reach the others. This is only a warning,
/// because the hosts that have the new key see the same.
fn warn_of_missing_answers(terminal: &mut Terminal<'_>, survey: &Survey) {
    let mut warnings = Vec::new();
    if survey.response_count < survey.queried_count {
        warnings.push(format!(
            "only {} of {} live members answered",
            survey.response_count, survey.queried_count
        ));
    } else if survey.response_count == 1 {
        warnings.push("only this host answered".to_owned());
    }

    let absent: Vec<String> = survey
        .failed_or_leaving
        .iter()
        .map(|(name, status)| format!("{} ({status})", word(name)))
        .collect();
    if !absent.is_empty() {
        warnings.push(format!(
            "these members were not asked: {}",
            join_names(&absent, ", ")
        ));
    }

    if !warnings.is_empty() {
        terminal.help(&format!(
            "Warning: {}. {OUTDATED_KEY_ADVICE}\n",
            warnings.join(", and ")
        ));
    }
}

/// The key with which all members that have answered encrypt.
fn current_key(survey: &Survey) -> Result<&Key, ExportError> {
    // Members that hold a key back do not list it, and do not say which key is their primary.
    let Some(held) = survey.held_back.first() else {
        return primary_key(survey, 0);
    };

    // If all others use that key, its holders only have to catch up, which `keys recover` does with this export.
    let holder_count = i64::try_from(held.holders.len()).unwrap_or(i64::MAX);
    match primary_key(survey, holder_count) {
        Ok(key) if survey.held_back.len() == 1 && key.fingerprint().to_string() == held.fingerprint => {
            Ok(key)
        }
        _ => Err(ExportError::HeldBack(held.describe())),
    }
}

/// The only primary key in the survey. All members but `excused_count` must list it.
fn primary_key(survey: &Survey, excused_count: i64) -> Result<&Key, ExportError> {
    let primaries: Vec<_> = survey.keys.iter().filter(|key| key.primary_count > 0).collect();
    let current = match (primaries.as_slice(), survey.keys.as_slice()) {
        (&[only], _) | ([], [only]) => only,
        ([], []) => return Err(ExportError::NoAnswer),
        ([], _) => return Err(ExportError::PrimaryUnknown),
        _ => return Err(ExportError::DifferentPrimaries),
    };
    let key = current.key.as_ref().ok_or(ExportError::UnknownCipher)?;

    // Serf members before 0.9.4 report no primary key.
    if survey.lacking_count(key) > excused_count {
        return Err(ExportError::DifferentPrimaries);
    }
    Ok(key)
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(
        "encryption is not enabled on this agent, or not fully. See \
         docs/encryption.md#encrypt-an-existing-cluster"
    )]
    NotEncrypted,
    #[error("{0}, so a rotation is unfinished. 'fyrd keys list' shows how to finish or cancel it")]
    HeldBack(String),
    #[error("no member has listed a key. Run 'fyrd keys list' to see why")]
    NoAnswer,
    #[error(
        "several keys are installed, and this agent does not report which is the primary key. Run the command on a \
         member with a current version of Fyrd"
    )]
    PrimaryUnknown,
    #[error(
        "the members use different primary keys. If a rotation is running, try again when it has finished. \
         Otherwise choose a key from 'fyrd keys list', and run 'fyrd keys use FINGERPRINT'"
    )]
    DifferentPrimaries,
    #[error("this version of Fyrd does not know the key's cipher. Upgrade it")]
    UnknownCipher,
}

impl Advice for ExportError {}

const FAILURE: &str = "Error exporting key";
const OUTDATED_KEY_ADVICE: &str = "If this host has missed a key rotation, its key is out of date: run the \
    command on a host that took part in the rotation.";

#[cfg(test)]
mod tests {
    use super::super::survey::tests::{K1, K2};
    use super::super::testing::{MockAgent, listing, member};

    /// Two members that have `K1` and `K2`, with the number of members that report each as their primary key.
    fn cluster(primaries: &[(&str, i64)]) -> MockAgent {
        let mut agent = MockAgent::new();
        let counts = primaries
            .iter()
            .map(|&(key, users)| (key.to_owned().into(), users));
        agent.keys.primary_keys = Some(counts.collect());
        agent
    }

    #[track_caller]
    fn assert_refused(mut agent: MockAgent, reason: &str) {
        let expected = format!("request: list\nerror: Error exporting key: {reason}*");
        agent.run("export").transcript.assert_is(&expected);
    }

    #[test]
    fn export_prints_only_the_primary_key_and_names_a_failed_member() {
        for key in [K1, K2] {
            let mut agent = cluster(&[(key, 2)]);
            agent.members.push(member("c", "failed"));
            let outcome = agent.run("export");
            assert_eq!(outcome.stdout, format!("{key}\n"));
            assert!(outcome.stderr.contains("not asked: c (failed). If this host"));
        }
    }

    #[test]
    fn a_silent_member_causes_only_a_warning() {
        let mut agent = cluster(&[(K2, 2)]);
        agent.keys.num_nodes = 3;
        agent.run("export").transcript.assert_is(
            "request: list
             stderr: Warning: only 2 of 3 live members answered. If this host *
             <K2>",
        );
    }

    #[test]
    fn a_member_that_has_left_causes_no_warning() {
        let mut agent = cluster(&[(K1, 2)]);
        agent.members.push(member("c", "left"));
        assert_eq!(agent.run("export").stderr, "");
    }

    #[test]
    fn export_refuses_different_primary_keys() {
        assert_refused(cluster(&[(K1, 1), (K2, 1)]), "the members use different");
    }

    #[test]
    fn a_member_that_reports_no_primary_key_must_have_the_exported_one() {
        let mut agent = cluster(&[(K2, 1)]);
        assert_eq!(agent.run("export").stdout, format!("{K2}\n"));
        agent.keys.keys.as_mut().unwrap()[1].1 = 1;
        assert_refused(agent, "the members use different");
    }

    #[test]
    fn export_does_not_guess_the_primary_key() {
        let mut agent = MockAgent::new();
        agent.keys = listing(&[K2]);
        assert_eq!(agent.run("export").stdout, format!("{K2}\n"));
        agent.keys = listing(&[]);
        assert_refused(agent, "no member has listed");
        assert_refused(MockAgent::new(), "several keys are installed");
    }

    #[test]
    fn export_accepts_a_held_back_key_only_if_all_other_members_use_it() {
        let [k1, k2] = [K1, K2].map(|key| fyrd_keys::Key::parse(key).unwrap().fingerprint());
        let with_held_back = |fingerprints: String, members| {
            let mut agent = cluster(&[(K2, 1)]);
            agent.keys.keys.as_mut().unwrap()[1].1 = 1;
            agent.keys.messages = [("b".to_owned(), format!("holds back {fingerprints}"))].into();
            agent.keys.num_nodes = members;
            agent.keys.num_resp = members;
            agent
        };

        assert_eq!(
            with_held_back(k2.to_string(), 2).run("export").stdout,
            format!("{K2}\n")
        );
        assert_refused(with_held_back(k2.to_string(), 3), "* is held back on b");
        assert_refused(with_held_back(k1.to_string(), 2), "* is held back on b");
        assert_refused(with_held_back(format!("{k2} ffffffff"), 2), "* is held back on b");
    }

    #[test]
    fn export_refuses_while_another_member_holds_a_key_back() {
        let mut agent = cluster(&[(K1, 1)]);
        let held = fyrd_keys::Key::random().unwrap().fingerprint();
        agent.keys.messages = [("b".to_owned(), format!("holds back {held}"))].into();
        assert_refused(agent, "* is held back on b");
    }
}
