//! `keys rotate`: chooses the keys of a rotation, lets the agent lead it, and shows its progress.

mod choice;
mod fallback;
mod outcome;

use std::collections::BTreeSet;

use fyrd_keys::Key;

use super::super::{Failure, Terminal};
use super::offline::{self, Offline};
use super::progress::{self, follow};
use super::survey::{Survey, name};
use super::{missed, restart};
use crate::rpc::client::Client;
use crate::rpc::types::{
    RotateAction, RotateEvent, RotateRequest, RotateResponse, RotationPrimary, RotationStage, StopCause,
};
use choice::Choice;
pub(super) use choice::{Options, cipher};
use outcome::Stop;

/// Runs the command.
pub(super) async fn rotate(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
) -> Result<(), Failure> {
    progress::require_encryption(client).await?;
    let mut again = outcome::again(None, options, 0);
    let result = match progress::held_back(client).await {
        Ok(Some(_)) => lead(terminal, client, options, &mut again).await,
        Ok(None) if options.offline.is_some() => Err(Stop::Error(
            "the agent is too old for -offline; upgrade and restart it".into(),
        )),
        Ok(None) => fallback::rotate(terminal, client, options, &mut again).await,
        Err(error) => Err(error.into()),
    };
    if let Err(stop) = result {
        let can_skip = matches!(stop, Stop::Doubt { .. }) && progress::has_host_keys(client).await;
        return Err(stop.report(terminal, &again, can_skip));
    }
    restart::warn(terminal, client).await;
    Ok(())
}

/// Lets the agent lead the rotation. `again` becomes the command that continues it.
async fn lead(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    options: &Options,
    again: &mut String,
) -> Result<(), Stop> {
    if options.offline.is_some() && !progress::has_host_keys(client).await {
        return Err(Stop::Error(offline::NO_KEYRING_FILE.into()));
    }
    let offline = Offline::list(terminal, client, options.offline).await?;
    let start = RotateRequest {
        action: RotateAction::Start,
        members: offline.failed.iter().cloned().collect(),
        timeout: progress::nanos(options.timeout),
        ..RotateRequest::default()
    };
    let surveyed = follow(terminal, client, start, |_| None).await?;
    let surveyed = expect(RotateEvent::Surveyed, surveyed, None, options)?;
    let survey = Survey::new(surveyed.survey, String::new(), &client.members().await?);
    if options.new.is_none() && survey.keys.len() > 1 {
        unfinished(client, &survey).await?;
    }
    let mut left = BTreeSet::new();
    let choice = begin(terminal, client, &survey, options, &mut left).await?;
    if options.offline.is_none() {
        offline::warn_of_grants(terminal, client).await;
    }
    *again = outcome::again(Some(&choice), options, 0);
    let title = |began: &RotateResponse| match began.stage {
        RotationStage::Install => Some(format!("Installing key {} on all members", name(&choice.new))),
        RotationStage::Use => Some("Changing primary key on all members".to_owned()),
        _ => Some(format!(
            "Removing key {} from all members",
            name(&choice.old[removed(&choice, began)?])
        )),
    };
    let switch = RotateRequest {
        action: RotateAction::Switch,
        key: choice.new.to_text(),
        old: choice.old.iter().map(Key::to_text).collect(),
        fallback: choice.fallback.as_ref().map(Key::to_text).unwrap_or_default(),
        ..RotateRequest::default()
    };
    let switched = follow(terminal, client, switch, title).await?;
    expect(RotateEvent::Switched, switched, Some(&choice), options)?;
    // All members use the new key, and none has removed the old one.
    offline.provide(terminal, client).await?;
    let finish = RotateRequest {
        action: RotateAction::Finish,
        ..RotateRequest::default()
    };
    let done = follow(terminal, client, finish, title).await?;
    *again = outcome::again(Some(&choice), options, removed(&choice, &done).unwrap_or(0));
    missed::tell_left(terminal, client, &mut left).await;
    let done = expect(RotateEvent::Done, done, Some(&choice), options)?;
    outcome::celebrate(terminal, done.members, &choice.new, options.print);
    Ok(())
}

/// Fails with the command that finishes an earlier rotation, if members agree on which key they have installed last.
async fn unfinished(client: &mut Client, survey: &Survey) -> Result<(), Stop> {
    let inspect = RotateRequest {
        action: RotateAction::Inspect,
        ..RotateRequest::default()
    };
    // An older agent does not know the request. The command then fails with a more general error.
    let newest = client.rotate(inspect).await.unwrap_or_default().newest;
    let Some(new) = newest.first() else {
        return Ok(());
    };
    if newest.len() != 1 || survey.keys.len() != 2 {
        return Ok(());
    }
    let problem = format!(
        "members have 2 keys, possibly from an unfinished rotation, and {new} is the new one. To finish, run 'fyrd \
         keys rotate {new}'; or specify the key to keep"
    );
    Err(Stop::Error(problem.into()))
}

/// Chooses the keys, and says which they are. `left` becomes the members that have left.
async fn begin(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    survey: &Survey,
    options: &Options,
    left: &mut BTreeSet<String>,
) -> Result<Choice, Stop> {
    if survey.is_truncated {
        let problem = "members have too many keys to list; remove some first";
        return Err(Stop::Error(problem.into()));
    }
    let choice = choice::choose(survey, options).map_err(Stop::Error)?;
    missed::tell_left(terminal, client, left).await;
    let old = match choice.old.iter().map(name).collect::<Vec<_>>() {
        names if names.is_empty() => "no other key".to_owned(),
        names => names.join(" and "),
    };
    terminal.line(format!("==> Rotating from {old} to {}...", name(&choice.new)));
    Ok(choice)
}

/// The number of old keys that all members have removed, in the stage of a removal.
fn removed(choice: &Choice, response: &RotateResponse) -> Option<usize> {
    let is_current = |key: &Key| key.fingerprint().to_string() == response.removes;
    choice.old.iter().position(is_current)
}

/// Returns the response if it has this event. Otherwise the rotation has stopped.
fn expect(
    event: RotateEvent,
    response: RotateResponse,
    choice: Option<&Choice>,
    options: &Options,
) -> Result<RotateResponse, Stop> {
    if response.event == event {
        return Ok(response);
    }
    let is_unsaved = !response.cannot_save.is_empty();
    let state = match (choice, response.primary) {
        _ if response.superseded => progress::ABANDONED.to_owned(),
        (None, _) => outcome::UNCHANGED.to_owned(),
        (Some(choice), _) if is_unsaved => outcome::unsaved(choice),
        (Some(choice), RotationPrimary::Unchanged) => {
            outcome::unused(&choice.new, response.holders, response.members)
        }
        (Some(choice), RotationPrimary::New) => format!(
            "The others encrypt with {}, and some members still have the old key.",
            name(&choice.new)
        ),
        (Some(choice), primary) => outcome::switching(choice, primary == RotationPrimary::Restored),
    };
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
        StopCause::Timeout => format!("{what} (waited for {} s)", options.timeout.as_secs_f64()),
        StopCause::Refused => what.to_owned(),
        StopCause::Rival => {
            let advice = progress::AFTER_RIVAL;
            return Err(Stop::Error(
                format!("{}.\n{state}\n{advice}", progress::rival(&response)).into(),
            ));
        }
        StopCause::Error => return Err(Stop::Error(format!("{}.\n{state}", response.reason).into())),
    };
    let rows = response
        .doubts
        .iter()
        .map(|(name, why)| format!("in doubt: |{name}|{why}"));
    Err(Stop::Doubt {
        rows: rows.collect(),
        refused: response.cause == StopCause::Refused || is_unsaved,
        what,
        state,
    })
}
