//! Starts the single steps of a key change: for Serf's key commands, and for the actions `install`, `use` and `remove` of
//! `rotate`.

use std::time::Duration;

use fyrd_keys::Key;
use tracing::info;

use crate::daemon::{Agent, SHUTDOWN_ERROR};
use crate::rpc::key_step::{describe_objection, describe_report, parse_key_choice};
use crate::rpc::server::key_response;
use crate::rpc::types::{KeyResponse, RotateRequest, StepResponse};
use fyrd_core::rotation::{
    Cause, KeyChoice, Objection, Progress, SingleStep, StepOptions, StepReport, Stop, Verb,
};
use fyrd_core::serf::keyring::{KeyBytes, KeyOp, key_verdict};
use fyrd_core::serf::{Answer, Command};
use fyrd_runtime::host_keys::lead::Rotation;
use fyrd_runtime::problem::Problem;

/// Executes one of Serf's key commands. Returns the members' answers, and the error.
pub(super) async fn run_for_serf_client(
    agent: &Agent,
    op: KeyOp,
    key: KeyBytes,
) -> Result<(KeyResponse, String), Problem> {
    let verb = match op {
        KeyOp::Install => Some(Verb::Install),
        KeyOp::Use => Some(Verb::Use),
        KeyOp::Remove => Some(Verb::Remove),
        KeyOp::List => None,
    };
    log_start(verb);
    // An invalid key changes no keyring, and gets the members' own errors.
    let (Some(verb), Ok(valid)) = (verb, Key::from_wire(&key.0)) else {
        return ask_members(agent, op, key).await;
    };

    let step = SingleStep {
        verb,
        key: KeyChoice::Key(valid),
        options: StepOptions {
            is_serf_form: true,
            ..StepOptions::default()
        },
    };
    match Rotation::run_single(&agent.0.driver, step.clone(), Duration::ZERO).await? {
        Progress::Stepped(result) => Ok(for_serf_client(describe(&step, result))),
        Progress::Stopped(Stop {
            cause: Cause::Invalid(reason),
            ..
        }) => Err(reason.into()),
        _ => Err(SHUTDOWN_ERROR.into()),
    }
}

/// The step that a `rotate` request asks for.
pub(super) fn requested_step(verb: Verb, request: &RotateRequest) -> Result<SingleStep, Problem> {
    log_start(Some(verb));
    Ok(SingleStep {
        verb,
        key: parse_key_choice(&request.key)?,
        options: StepOptions {
            is_forced: request.force,
            skip_left: request.skip_left,
            is_serf_form: request.serf_form,
            ..StepOptions::default()
        },
    })
}

pub(super) fn describe(step: &SingleStep, result: Result<Box<StepReport>, Objection>) -> StepResponse {
    match result {
        Ok(report) => describe_report(step, *report),
        Err(objection) => describe_objection(step, objection),
    }
}

/// Serf's CLI shows only the members' messages and the error, and has none of the flags that a refusal names.
fn for_serf_client(response: StepResponse) -> (KeyResponse, String) {
    if !response.is_refused {
        return (response.answers, response.error);
    }

    let mut parts = vec![format!("{}.", response.error)];
    parts.extend(response.warnings);
    parts.push("Only 'fyrd keys' has -force.".to_owned());
    let answers = KeyResponse {
        messages: response.risks,
        ..KeyResponse::default()
    };
    (answers, parts.join(" "))
}

async fn ask_members(agent: &Agent, op: KeyOp, key: KeyBytes) -> Result<(KeyResponse, String), Problem> {
    match agent.0.driver.command(Command::Keys { op, key }).await {
        Ok(Answer::Keys(report)) => {
            let error = key_verdict(&report).err().unwrap_or_default();
            Ok((key_response(report, op == KeyOp::List), error))
        }
        Ok(Answer::Failed(reason)) => Err(reason.into()),
        _ => Err(SHUTDOWN_ERROR.into()),
    }
}

fn log_start(verb: Option<Verb>) {
    let what = match verb {
        Some(Verb::Install) => "key installation",
        Some(Verb::Use) => "primary key change",
        Some(Verb::Remove) => "key removal",
        None => "key listing",
    };
    info!(target: "agent", "Initiating {what}");
}
