//! `keys install`, `use` and `remove`, and their flags in Serf's form. The agent decides whether a change is safe; the
//! command passes the options to it, and prints the result.

use std::time::Duration;

use fyrd_core::rotation::{KeyChoice, REJOIN_WAIT, SingleStep, StepOptions, Verb, rejoin_wait_cutoff};
use fyrd_keys::KeyError;

use super::action::KeyChange;
use super::list::print_absent_members;
use super::messages::OperationMessages;
use super::names::join_names;
use super::rejoin_wait::WaitNotice;
use super::rotate::{offline, withdraw};
use super::{lockout_warnings, progress, request, serf_agent, unsaved};
use crate::cli::flags::Flags;
use crate::cli::output::progress::Progress;
use crate::cli::{Failure, Terminal, rpc};
use crate::go::printable::word;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::key_step::parse_key_choice;
use crate::rpc::stats;
use crate::rpc::types::{RotateAction, RotateEvent, RotateRequest, StepResponse};

const OLD_AGENT_ERROR: &str = "the agent runs an older version, which cannot tell this command whether the change is safe. \
    Restart the agent to finish its upgrade, or run the command on an upgraded host";

pub(super) async fn change_keys(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    change: &KeyChange,
    flags: &Flags,
) -> Result<(), Failure> {
    let messages = change.messages();
    if change.verb == Verb::Remove
        && withdraw::remove_if_held_back(terminal, client, &change.key, flags).await?
    {
        return Ok(());
    }

    terminal.line(format!("==> {}", messages.start));
    let result = run_step(terminal, client, change, flags).await.inspect_err(|_| {
        if change.is_serf_form {
            terminal.line("");
        }
    })?;
    if result.is_refused {
        return Err(print_refusal(terminal, &result, messages));
    }

    if !result.rejoin.is_empty() {
        warn_of_missed_rotation(terminal, &result);
        // Other hosts that have missed the rotation may refuse the key, so the join comes before their errors. If it
        // fails, the agent reconnects by itself, only later.
        let _ = client.join(vec![result.rejoin.clone()], false).await;
    }
    if !result.error.is_empty() {
        let can_lock_out = change.verb != Verb::Install;
        return Err(request::report_failure(
            terminal,
            client,
            result.answers,
            result.error,
            can_lock_out,
            messages,
        )
        .await);
    }

    terminal.line(format!("==> {}", messages.success));
    print_warnings(terminal, client, change, &result).await
}

/// Has the agent perform the step, or performs it through a Serf agent.
async fn run_step(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    change: &KeyChange,
    flags: &Flags,
) -> Result<StepResponse, Failure> {
    let failure = change.messages().failure;
    let key = match (parse_key_choice(&change.key), change.verb) {
        (Ok(KeyChoice::Fingerprint(_)), Verb::Install) => Err(KeyError::AesSize),
        (key, _) => key,
    };
    let key = match key {
        Ok(key) => key,
        // Members would report the removal of a key that is too short as a success.
        Err(error) if !change.is_serf_form || error == KeyError::AesSize && change.verb != Verb::Install => {
            return Err(rpc::failed(failure)(error));
        }
        // The agent or its members reject the key, with the errors that scripts for Serf expect.
        Err(_) => {
            let sent = serf_agent::send(terminal, client, change.verb, &change.key).await;
            return sent.map_err(rpc::failed(failure));
        }
    };
    let step = SingleStep {
        verb: change.verb,
        key,
        options: StepOptions {
            is_forced: flags.is_set("force"),
            skip_left: flags.is_set("skip-left") && !change.is_serf_form,
            is_serf_form: change.is_serf_form,
            ..StepOptions::default()
        },
    };

    let stats = client.stats().await.map_err(rpc::failed(failure))?;
    let primary = stats::PRIMARY_KEY.get(&stats);
    if stats::OFFLINE_KEY_HOLDERS.get(&stats).is_none() {
        let is_locked_out = stats::KEY_REFUSED_BY.get(&stats).is_some();
        if primary.is_some() && !step.options.is_forced && (step.verb != Verb::Install || is_locked_out) {
            return Err(Failure::error(format!("{failure}: {OLD_AGENT_ERROR}")));
        }
        let result = serf_agent::run_step(terminal, client, &step).await;
        return result.map_err(|problem| Failure::Error(problem.about(failure)));
    }

    if step.verb == Verb::Use && primary != Some(&step.key.fingerprint().to_string()) {
        offline::warn_if_offline_hosts_await_key(terminal, client).await;
    }
    let timeout = progress::explicit_timeout(flags);
    let result = follow_agent(terminal, client, change, &step, timeout).await;
    let result = result.map_err(rpc::failed(failure))?;
    if result.is_key_unknown {
        // A listing tells whether the fingerprint is ambiguous, or that of a held-back key.
        let survey = request::list_member_keys(terminal, client)
            .await
            .map_err(rpc::failed(failure))?;
        survey.resolve_key(&change.key).map_err(rpc::failed(failure))?;
    }
    Ok(result)
}

/// Starts the step on the agent, and shows for which members it waits.
async fn follow_agent(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    change: &KeyChange,
    step: &SingleStep,
    timeout: Option<Duration>,
) -> Result<StepResponse, ClientError> {
    let mut request = RotateRequest {
        action: match step.verb {
            Verb::Install => RotateAction::Install,
            Verb::Use => RotateAction::Use,
            Verb::Remove => RotateAction::Remove,
        },
        key: change.key.clone(),
        force: step.options.is_forced,
        serf_form: step.options.is_serf_form,
        skip_left: step.options.skip_left,
        timeout: progress::saturating_nanos(total_wait(step, timeout)),
        ..RotateRequest::default()
    };

    let mut notice = WaitNotice::new(timeout.unwrap_or(REJOIN_WAIT));
    loop {
        let next_event = async {
            loop {
                let response = client.rotate(std::mem::take(&mut request)).await?;
                if response.event != RotateEvent::None {
                    return Ok::<_, ClientError>(response);
                }
            }
        };
        let response = Progress::start()
            .wait(terminal, request::CHANGE_PROGRESS_TEXT, next_event)
            .await?;
        match response.event {
            RotateEvent::Stepped => return Ok(response.step),
            RotateEvent::Waiting => {
                let names: Vec<String> = response
                    .doubts
                    .keys()
                    .map(|name| word(name).into_owned())
                    .collect();
                terminal.help(&format!(
                    "Waiting for members that may be restarting: {}\n",
                    join_names(&names, ", ")
                ));
                notice.handle_response(terminal, &response);
            }
            _ => return Err(ClientError::Refused(response.reason)),
        }
    }
}

/// The limit of the wait for all members that have just left. The default allows for those that leave meanwhile, as a
/// rotation does.
fn total_wait(step: &SingleStep, timeout: Option<Duration>) -> Duration {
    match timeout {
        _ if step.verb == Verb::Install || step.options.is_forced || step.options.is_serf_form => {
            Duration::ZERO
        }
        Some(timeout) => timeout.min(REJOIN_WAIT),
        None => rejoin_wait_cutoff(REJOIN_WAIT) + REJOIN_WAIT,
    }
}

fn print_refusal(
    terminal: &mut Terminal<'_>,
    result: &StepResponse,
    messages: &OperationMessages,
) -> Failure {
    // On a terminal, the table shows these members already.
    if !terminal.is_screen() && !result.silent.is_empty() {
        let names: Vec<String> = result.silent.iter().map(|name| word(name).into_owned()).collect();
        terminal.help(&format!(
            "These members did not answer: {}.\n",
            join_names(&names, ", ")
        ));
    }
    progress::print_unconfirmed(terminal, &result.risks, &result.silent);
    for advice in &result.warnings {
        terminal.help(&format!("{advice}\n"));
    }
    terminal.line("");
    Failure::error(format!("{}: {}", messages.failure, result.error))
}

fn warn_of_missed_rotation(terminal: &mut Terminal<'_>, result: &StepResponse) {
    let missing = result.risks.iter();
    let missing: Vec<String> = missing
        .map(|(name, why)| format!("{} ({})", word(name), word(why)))
        .collect();
    if !missing.is_empty() {
        terminal.help(&format!(
            "This host seems to have missed a rotation, so it has switched without {}. Any of them that lacks this key \
             is locked out.\n",
            join_names(&missing, ", ")
        ));
    }
    terminal
        .help("This host accepts the old key until a member reports its removal. Check 'fyrd keys list'.\n");
}

/// Prints what the operator has to know after a success.
async fn print_warnings(
    terminal: &mut Terminal<'_>,
    client: &mut Client,
    change: &KeyChange,
    result: &StepResponse,
) -> Result<(), Failure> {
    let messages = change.messages();
    for warning in &result.warnings {
        terminal.help(&format!("{warning}\n"));
    }
    if change.verb == Verb::Use && !change.is_serf_form {
        terminal.help(
            "New hosts, and containers without a volume, need this key. 'fyrd keys export' shows it.\n",
        );
    }

    if change.verb == Verb::Install {
        lockout_warnings::warn_of_missed_install(terminal, client).await;
    } else if result.rejoin.is_empty() {
        lockout_warnings::warn_of_lockout(terminal, client, &result.answers, messages).await;
    }
    if !change.is_serf_form && result.rejoin.is_empty() {
        print_absent_members(terminal, client)
            .await
            .map_err(rpc::failed(messages.failure))?;
    }
    if change.verb != Verb::Install && !result.is_stored {
        unsaved::warn_if_not_persisted(terminal, client).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_wait_allows_for_consecutive_reboots() {
        let step = SingleStep {
            verb: Verb::Use,
            key: KeyChoice::Fingerprint(1.into()),
            options: StepOptions::default(),
        };
        for (timeout, seconds) in [(None, 360), (Some(30), 30), (Some(600), 120)] {
            assert_eq!(
                total_wait(&step, timeout.map(Duration::from_secs)).as_secs(),
                seconds
            );
        }
    }
}
