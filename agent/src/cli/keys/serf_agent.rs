//! Performs a key change through an agent that checks nothing itself, as Serf's. The command lists the keys, and applies
//! the checks that Fyrd's agent would.
//!
//! See [`crate::cli::keys`] for the terms *survey* and *silent*.

use fyrd_core::rotation::{self, Doubt, Doubts, KeyChoice, KeyCount, SingleStep, StepReport, Verb};
use fyrd_core::serf::MemberStatus;
use fyrd_runtime::problem::Problem;
use zeroize::Zeroizing;

use super::survey::{ListedKey, Survey};
use super::{lockout_warnings, request};
use crate::cli::Terminal;
use crate::rpc::client::{Client, ClientError, KeyOperation};
use crate::rpc::key_step::{describe_objection, describe_report};
use crate::rpc::types::StepResponse;

pub(super) async fn run_step(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    step: &SingleStep,
) -> Result<StepResponse, Problem> {
    let is_unchecked = step.verb == Verb::Install || step.options.is_forced && step.options.is_serf_form;
    if let (KeyChoice::Key(key), true) = (&step.key, is_unchecked) {
        return Ok(send(terminal, client, step.verb, &key.to_text()).await?);
    }

    let listing = request::list_member_keys(terminal, client).await?;
    let key = match &step.key {
        KeyChoice::Key(key) => key.clone(),
        KeyChoice::Fingerprint(fingerprint) => listing.resolve_key(&fingerprint.to_string())?,
    };
    let mut survey = survey_of(&listing);
    if !step.options.is_forced {
        let silent = lockout_warnings::find_silent_members(terminal, client, &listing).await;
        survey
            .unconfirmed
            .extend(silent.into_iter().map(|name| (name, Doubt::Silent)));
    }
    if let Some(objection) = survey.objection(step.verb, &key, step.options) {
        return Ok(describe_objection(step, objection));
    }

    let mut report = StepReport::default();
    report.has_removed_nothing = step.verb == Verb::Remove && survey.is_missing_everywhere(&key);
    Ok(StepResponse {
        warnings: describe_report(step, report).warnings,
        ..send(terminal, client, step.verb, &key.to_text()).await?
    })
}

/// Sends Serf's request for a change.
pub(super) async fn send(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    verb: Verb,
    key: &Zeroizing<String>,
) -> Result<StepResponse, ClientError> {
    let operation = match verb {
        Verb::Install => KeyOperation::Install(key.clone()),
        Verb::Use => KeyOperation::Use(key.clone()),
        Verb::Remove => KeyOperation::Remove(key.clone()),
    };
    let (answers, error) = request::send_with_progress(terminal, client, operation).await?;
    Ok(StepResponse {
        answers,
        error,
        ..StepResponse::default()
    })
}

fn survey_of(listing: &Survey) -> rotation::Survey {
    let number = |count: i64| usize::try_from(count).unwrap_or_default();
    let count = |listed: &ListedKey| KeyCount {
        key: listed.key.clone(),
        holders: number(listed.holder_count),
        users: number(listed.primary_count),
    };

    let mut unconfirmed = Doubts::new();
    for (name, reason) in &listing.refusals {
        unconfirmed.insert(name.clone(), Doubt::Refused(reason.clone()));
    }
    for (name, status) in &listing.failed_or_leaving {
        let is_leaving = status == MemberStatus::Leaving.as_str();
        let status = if is_leaving {
            MemberStatus::Leaving
        } else {
            MemberStatus::Failed
        };
        unconfirmed.insert(name.clone(), Doubt::Absent(Some(status)));
    }

    let listed = number(listing.response_count).saturating_sub(listing.refusals.len());
    rotation::Survey {
        asked: number(listing.queried_count),
        listed,
        truncated: listed.saturating_sub(number(listing.complete_count)),
        refused: listing.refusals.len(),
        members: listing.alive.len() + listing.failed_or_leaving.len(),
        keys: listing.keys.iter().map(count).collect(),
        unconfirmed,
        ..rotation::Survey::default()
    }
}
