//! `keys rotate`: chooses the keys of a rotation, has the agent run it, and shows its progress.
//!
//! The command sends three requests: `Start` lists the members' keys, `Switch` installs the new key and makes
//! it primary, and `Finish` removes the old keys. In responses, `doubts` maps each member that has not
//! confirmed a step to the reason.

mod choice;
pub(super) mod offline;
mod outcome;
mod recipients;
pub(super) mod withdraw;
pub(super) mod without;

use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_keys::Key;

use super::progress::{self, send_and_print_progress};
use super::rejoin_wait::WaitNotice;
use super::survey::{Survey, display_name};
use super::{agent_state, lockout_warnings, unsaved};
use crate::cli::{Failure, Terminal};
use crate::rpc::client::Client;
use crate::rpc::types::{
    RotateAction, RotateEvent, RotateRequest, RotateResponse, RotationPrimary, RotationStage, StopCause,
};
pub(super) use choice::Options;
use choice::RotationKeys;
use offline::OfflineMembers;
use outcome::{Remedy, RotationError};

const MISSED_ROTATION_ADVICE: &str = "If this host has missed a rotation, remove no member: pipe the current key to \
    'fyrd keys recover' instead.\n";

const SERF_AGENT_ERROR: &str = "the agent runs Serf, which cannot lead a rotation. Run this command on a host that runs \
    Fyrd, or rotate step by step with 'fyrd keys install', 'use' and 'remove'";

/// Runs the command.
pub(super) async fn rotate(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
) -> Result<(), Failure> {
    agent_state::require_encryption(client).await?;

    let mut resume_command = None;
    let result = match agent_state::read_held_back_keys(client).await {
        Ok(Some(_)) => rotate_through_agent(terminal, client, options, &mut resume_command).await,
        Ok(None) => Err(RotationError::Other(SERF_AGENT_ERROR.into())),
        Err(error) => Err(error.into()),
    };
    if let Err(stop) = result {
        let mut remedy = Remedy::Remove;
        if let RotationError::Unconfirmed { is_refused, .. } = stop {
            remedy = choose_remedy(client, options).await;
            let advises_removal = !is_refused && remedy != Remedy::Recover;
            // A host does not know of its lock-out before it has dialled a member, or if most hosts share it.
            if advises_removal && options.new.is_some() && resume_command.is_none() {
                terminal.help(MISSED_ROTATION_ADVICE);
            }
        }
        return Err(stop.report(terminal, resume_command.as_deref(), remedy));
    }

    unsaved::warn_if_not_persisted(terminal, client).await;
    Ok(())
}

async fn choose_remedy(client: &mut Client, options: &Options) -> Remedy {
    if agent_state::is_locked_out(client).await {
        Remedy::Recover
    } else if options.offline.is_some() {
        Remedy::WaitUntilFailed
    } else if agent_state::has_host_keys(client).await {
        Remedy::RemoveOrRotateOffline
    } else {
        Remedy::Remove
    }
}

/// Has the agent run the rotation, and prints its progress. Sets `resume_command` to the command line that
/// continues the rotation if it stops.
async fn rotate_through_agent(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
    resume_command: &mut Option<String>,
) -> Result<(), RotationError> {
    if options.offline.is_some() && !agent_state::has_host_keys(client).await {
        return Err(RotationError::Other(offline::NO_HOST_KEYS_ERROR.into()));
    }
    let offline = OfflineMembers::find_and_print(terminal, client, options.offline).await?;

    let mut notice = WaitNotice::new(options.step_timeout());
    let start = RotateRequest {
        action: RotateAction::Start,
        members: offline.failed.iter().cloned().collect(),
        timeout: progress::saturating_nanos(options.step_timeout()),
        rejoin_wait: options.rejoin_wait().map_or(0, progress::saturating_nanos),
        skip_left: options.skip_left,
        ..RotateRequest::default()
    };
    let surveyed = send_and_print_progress(terminal, client, start, Some(&mut notice), |_| None).await?;
    let surveyed = expect_event(RotateEvent::Surveyed, surveyed, None, options)?;
    let survey = Survey::new(surveyed.survey, &client.members().await?);
    if options.new.is_none() && survey.keys.len() > 1 {
        fail_if_rotation_unfinished(client, &survey, options).await?;
    }

    let choice = choose_and_announce_keys(terminal, client, &survey, options).await?;
    if options.offline.is_none() {
        offline::warn_if_offline_hosts_await_key(terminal, client).await;
    }
    *resume_command = Some(outcome::resume_command(&choice, options, 0));

    let title = |began: &RotateResponse| match began.stage {
        RotationStage::Install => Some(format!(
            "Installing key {} on all members",
            display_name(&choice.new)
        )),
        RotationStage::Use => Some("Changing primary key on all members".to_owned()),
        _ => Some(format!(
            "Removing key {} from all members",
            display_name(&choice.old[removed_key_count(&choice, began)?])
        )),
    };
    let switch = RotateRequest {
        action: RotateAction::Switch,
        key: choice.new.to_text(),
        old: choice.old.iter().map(Key::to_text).collect(),
        fallback: choice.rollback_key.as_ref().map_or_default(Key::to_text),
        ..RotateRequest::default()
    };
    let switched = send_and_print_progress(terminal, client, switch, Some(&mut notice), title).await?;
    if switched.event == RotateEvent::Stopped && switched.holders == 0 {
        // No member could resolve the fingerprint.
        *resume_command = None;
    }
    expect_event(RotateEvent::Switched, switched, Some(&choice), options)?;

    // Issue the recovery tokens now: all members use the new key, and none has removed the old one.
    offline.issue_tokens(terminal, client).await?;

    let finish = RotateRequest {
        action: RotateAction::Finish,
        ..RotateRequest::default()
    };
    let done = send_and_print_progress(terminal, client, finish, Some(&mut notice), title).await?;
    let removed = removed_key_count(&choice, &done).unwrap_or(0);
    *resume_command = Some(outcome::resume_command(&choice, options, removed));
    lockout_warnings::warn_of_left_members(terminal, client).await;
    let done = expect_event(RotateEvent::Done, done, Some(&choice), options)?;

    outcome::print_success(terminal, done.members, &choice.new, options.print_key);
    Ok(())
}

/// Fails if the members have two keys and agree on which they installed last, which suggests an unfinished
/// rotation. The error leaves the choice to the operator, because that key can also be a retired one.
async fn fail_if_rotation_unfinished(
    client: &mut Client,
    survey: &Survey,
    options: &Options,
) -> Result<(), RotationError> {
    let inspect = RotateRequest {
        action: RotateAction::Inspect,
        ..RotateRequest::default()
    };
    let newest = client.rotate(inspect).await?.newest;
    let Some(new) = newest.first() else {
        return Ok(());
    };
    if newest.len() != 1 || survey.keys.len() != 2 {
        return Ok(());
    }
    let flags = outcome::repeated_flags(options);
    let problem = format!(
        "members have 2 keys, possibly from an unfinished rotation, and {new} was installed last. If it is \
         the new key, finish with 'fyrd keys rotate {new}{flags}'; otherwise specify the key to keep"
    );
    Err(RotationError::Other(problem.into()))
}

/// Chooses the new and old keys, and prints them.
async fn choose_and_announce_keys(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    survey: &Survey,
    options: &Options,
) -> Result<RotationKeys, RotationError> {
    if survey.is_truncated {
        let problem = "members have too many keys to list; remove some first";
        return Err(RotationError::Other(problem.into()));
    }

    let choice = choice::choose_keys(survey, options).map_err(RotationError::Other)?;
    if options.new.is_some()
        && survey.holder_count(&choice.new) == 0
        && agent_state::is_locked_out(client).await
    {
        let problem = format!(
            "other members refuse this host's key, so the command could send the key to a host that was excluded. \
             {OTHER_KEY_ADVICE}. If this host has the current key, first run 'fyrd keys install -force' with the new one"
        );
        return Err(RotationError::Other(problem.into()));
    }

    let old = match choice.old.iter().map(display_name).collect::<Vec<_>>() {
        names if names.is_empty() => "no other key".to_owned(),
        names => names.join(" and "),
    };
    terminal.line(format!(
        "==> Rotating from {old} to {}...",
        display_name(&choice.new)
    ));
    Ok(choice)
}

/// The number of old keys that are already removed, which is the index of the key that `response` is about.
/// `None` unless the rotation is removing an old key.
fn removed_key_count(choice: &RotationKeys, response: &RotateResponse) -> Option<usize> {
    let is_current = |key: &Key| key.fingerprint().to_string() == response.removes;
    choice.old.iter().position(is_current)
}

/// Returns the response if it reports the expected `event`. Otherwise the rotation has stopped, and the error
/// describes the cause and the state of the keyrings.
fn expect_event(
    event: RotateEvent,
    response: RotateResponse,
    choice: Option<&RotationKeys>,
    options: &Options,
) -> Result<RotateResponse, RotationError> {
    if response.event == event {
        return Ok(response);
    }

    let is_unsaved = !response.cannot_save.is_empty();
    let state = match (choice, response.primary) {
        _ if response.cause == StopCause::Superseded => progress::ABANDONED_ADVICE.to_owned(),
        (None, _) => outcome::NOTHING_CHANGED.to_owned(),
        _ if response.stage == RotationStage::Survey && response.cause == StopCause::Offline => {
            outcome::NOTHING_CHANGED.to_owned()
        }
        (Some(choice), RotationPrimary::Unchanged | RotationPrimary::Restored) if is_unsaved => {
            outcome::describe_unsaved_key(choice)
        }
        (Some(choice), RotationPrimary::Unchanged) => {
            outcome::describe_unused_key(&choice.new, response.holders, response.members)
        }
        (Some(choice), RotationPrimary::New) => format!(
            "The others encrypt with {}, and some members still have the old key.",
            display_name(&choice.new)
        ),
        (Some(choice), primary) => {
            outcome::describe_interrupted_switch(choice, primary == RotationPrimary::Restored)
        }
    };

    let rows = response
        .doubts
        .iter()
        .map(|(name, why)| format!("in doubt: |{name}|{why}"))
        .collect();
    let what = match response.stage {
        _ if is_unsaved => "not every member has stored the new key",
        RotationStage::Survey if response.cause == StopCause::Refused => "some members rejected the request",
        RotationStage::Survey => "not every member answered",
        RotationStage::Install if response.primary == RotationPrimary::Unchanged => {
            "not every member has the new key"
        }
        RotationStage::Remove => "not every member has removed the old key",
        _ => "not every member uses the new key",
    };
    let what = match response.cause {
        StopCause::Timeout => format!("{what} (waited for {} s)", options.step_timeout().as_secs_f64()),
        StopCause::Refused => what.to_owned(),
        StopCause::Offline => {
            return Err(RotationError::MembersLeft {
                rows,
                cluster_state: state,
            });
        }
        StopCause::Rival => {
            let advice = progress::CONCURRENT_ROTATION_ADVICE;
            return Err(RotationError::Other(
                format!(
                    "{}.\n{state}\n{advice}",
                    progress::describe_concurrent_rotation(&response)
                )
                .into(),
            ));
        }
        StopCause::Superseded | StopCause::Error => {
            return Err(RotationError::Other(
                format!("{}.\n{state}", response.reason).into(),
            ));
        }
    };

    Err(RotationError::Unconfirmed {
        rows,
        is_refused: response.cause == StopCause::Refused || is_unsaved,
        has_silent_member: !response.silent.is_empty(),
        problem: what,
        cluster_state: state,
    })
}
