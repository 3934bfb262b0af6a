//! Executes the RPC requests for key rotation. A rotation belongs to the connection that started it, and ends
//! when that connection closes.
//!
//! `slot` holds that connection's rotation. An *exclusive* rotation locks out stolen hosts: it encrypts the
//! new key for each recipient's public *host key*. *Doubts* are the members that have not confirmed a step,
//! with the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fyrd_keys::{Cipher, Key};
use tracing::info;

use super::host_keys::{self, Purpose};
use super::key_steps;
use crate::daemon::Agent;
use crate::rpc::server::key_response;
use crate::rpc::types::{
    RotateAction, RotateEvent, RotateRequest, RotateResponse, RotateWithoutResponse, RotationPrimary,
    RotationStage, StopCause,
};
use fyrd_core::rotation::{Cause, Command, Doubt, Doubts, Plan, Primary, Progress, Stage, Stop, Verb};
use fyrd_runtime::host_keys::lead::{ExclusiveOptions, Rotation};
use fyrd_runtime::host_keys::{Exclusion, recovery_token};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::survey::KeyringReports;

/// How long a request waits for progress. It is short, because the server notices a disconnected client only
/// between two requests.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(200);

const NOT_STARTED_ERROR: &str =
    "no rotation was started on this connection, or the agent has restarted: start the rotation again";

const SUPERSEDED_REASON: &str = "another rotation or command has changed this agent's keys";

/// Performs the action of a `rotate` request, and waits a moment for progress.
pub(super) async fn rotate(
    agent: &Agent,
    slot: &mut Option<Rotation>,
    request: RotateRequest,
) -> Result<RotateResponse, Problem> {
    let driver = &agent.0.driver;
    let hosts = agent.0.host_keys.as_ref();
    let timeout = Duration::from_nanos(request.timeout);
    let members = request.members.iter().cloned().collect();
    let mut rejoin_wait = 0;

    let command = match request.action {
        RotateAction::Start => {
            info!(target: "agent", "Initiating key rotation");
            rejoin_wait = match request.rejoin_wait {
                0 => request.timeout,
                nanos => nanos,
            };
            let plan = Plan::Ordinary {
                skip: members,
                rejoin_wait: Duration::from_nanos(rejoin_wait),
                skip_left: request.skip_left,
            };
            *slot = None;
            *slot = Some(Rotation::start(driver, hosts, plan, timeout).await?);
            None
        }
        RotateAction::Exclude => {
            info!(target: "agent", "Initiating key rotation without {}", request.without.join(", "));
            let exclusion = Exclusion {
                without: request.without.into_iter().collect(),
                since: request.since,
                trusted: request.admit.into_iter().collect(),
            };
            let options = ExclusiveOptions {
                recipients: members,
                exclusion,
                cipher: parse_cipher(&request.cipher)?,
            };
            *slot = None;
            *slot = Some(
                Rotation::start_exclusive(
                    driver,
                    host_keys::require(agent, Purpose::Exclusion)?,
                    options,
                    timeout,
                )
                .await?,
            );
            None
        }
        RotateAction::Withdraw => {
            let plan = Plan::Withdrawal {
                fingerprint: request.key.to_string(),
                is_forced: request.force,
            };
            *slot = None;
            *slot = Some(Rotation::start(driver, hosts, plan, timeout).await?);
            None
        }
        action @ (RotateAction::Install | RotateAction::Use | RotateAction::Remove) => {
            let verb = match action {
                RotateAction::Install => Verb::Install,
                RotateAction::Use => Verb::Use,
                _ => Verb::Remove,
            };
            let plan = Plan::Single(key_steps::requested_step(verb, &request)?);
            *slot = None;
            *slot = Some(Rotation::start(driver, hosts, plan, timeout).await?);
            None
        }
        RotateAction::Switch => {
            let old: Result<Vec<Key>, _> = request.old.iter().map(|text| Key::parse(text)).collect();
            let fallback = Some(&request.fallback).filter(|text| !text.is_empty());
            Some(Command::Switch {
                new: Key::parse(&request.key)?,
                old: old?,
                fallback: fallback.map(|text| Key::parse(text)).transpose()?,
            })
        }
        RotateAction::Finish => Some(Command::Finish),
        RotateAction::Wait => None,
        RotateAction::Inspect => return Ok(inspect_member_keys(agent).await),
        RotateAction::Grants => {
            let (granted, behind) = host_keys::require(agent, Purpose::Recovery)?
                .absent_hosts()
                .await?;
            return Ok(RotateResponse {
                behind,
                granted,
                ..RotateResponse::default()
            });
        }
    };

    let rotation = slot.as_mut().ok_or(NOT_STARTED_ERROR)?;
    if let Some(command) = command {
        rotation.command(command).await?;
    }

    let mut response = match (rotation.progress(PROGRESS_TIMEOUT).await?, rotation.single_step()) {
        (Some(Progress::Stepped(result)), Some(step)) => RotateResponse {
            event: RotateEvent::Stepped,
            step: key_steps::describe(step, result),
            ..RotateResponse::default()
        },
        (progress, _) => progress.map_or_default(progress_response),
    };
    response.rejoin_wait = rejoin_wait;
    if let (RotateEvent::Done, Ok(leading)) = (response.event, rotation.new_key()) {
        response.key = leading.key.to_text();
    }
    Ok(response)
}

/// Handles `rotate-without`: encrypts the new key of this connection's rotation for each of these offline hosts.
pub(super) async fn create_recovery_tokens(
    agent: &Agent,
    slot: &Option<Rotation>,
    step: &str,
    members: Vec<String>,
) -> Result<RotateWithoutResponse, Problem> {
    if step != "seal" {
        return Err(format!(
            "unknown rotation step '{step}': must be seal. To exclude a host, send 'rotate' with the action 'exclude'"
        )
        .into());
    }

    let hosts = host_keys::require(agent, Purpose::Exclusion)?;
    let new_key = slot.as_ref().ok_or(NOT_STARTED_ERROR)?.new_key()?;
    let address = agent.0.driver.address().announced.to_string();
    let texts = recovery_token::seal(hosts, new_key, &address, members).await?;
    Ok(RotateWithoutResponse { texts })
}

async fn inspect_member_keys(agent: &Agent) -> RotateResponse {
    let reports = KeyringReports::collect(&agent.0.driver).await;
    RotateResponse {
        cannot_save: reports.cannot_save,
        newest: reports.newest,
        unsaved: reports.unsaved,
        ..RotateResponse::default()
    }
}

fn parse_cipher(name: &str) -> Result<Option<Cipher>, Problem> {
    match name {
        "" => Ok(None),
        "aes256gcm" => Ok(Some(Cipher::Aes256Gcm)),
        "chacha20poly1305" => Ok(Some(Cipher::ChaCha20Poly1305)),
        _ => Err(format!("unknown cipher '{name}': must be aes256gcm or chacha20poly1305").into()),
    }
}

fn progress_response(progress: Progress) -> RotateResponse {
    let mut response = RotateResponse::default();
    response.event = match progress {
        Progress::Began(stage) => {
            set_stage(&mut response, stage);
            RotateEvent::Began
        }
        Progress::Waiting(doubts) => {
            response.doubts = reasons_by_member(doubts);
            RotateEvent::Waiting
        }
        Progress::Surveyed(report) => {
            response.survey = key_response(report, true);
            RotateEvent::Surveyed
        }
        Progress::Switched => RotateEvent::Switched,
        Progress::Done { members } => {
            response.members = members as u64;
            RotateEvent::Done
        }
        Progress::Stopped(stop) => {
            set_stop_details(&mut response, stop);
            RotateEvent::Stopped
        }
        _ => RotateEvent::None,
    };
    response
}

fn set_stage(response: &mut RotateResponse, stage: Stage) {
    response.stage = match stage {
        Stage::Install => RotationStage::Install,
        Stage::Use => RotationStage::Use,
        Stage::Remove(key) => {
            response.removes = key.map_or_default(|key| key.to_string());
            RotationStage::Remove
        }
        Stage::Withdraw => RotationStage::Withdraw,
        _ => RotationStage::Survey,
    };
}

fn set_stop_details(response: &mut RotateResponse, stop: Stop) {
    if let Some(stage) = stop.stage {
        set_stage(response, stage);
    }

    (response.cause, response.reason) = match stop.cause {
        Cause::Timeout => (StopCause::Timeout, String::new()),
        Cause::MembersLeft => (StopCause::Offline, String::new()),
        Cause::Refused => (StopCause::Refused, String::new()),
        Cause::Rival(leader) => (StopCause::Rival, leader),
        Cause::Superseded => (StopCause::Superseded, SUPERSEDED_REASON.to_owned()),
        Cause::Invalid(reason) => (StopCause::Error, reason),
        _ => (
            StopCause::Error,
            "the rotation timed out waiting for the command to continue".to_owned(),
        ),
    };
    response.primary = match stop.primary {
        Primary::Unchanged => RotationPrimary::Unchanged,
        Primary::Restored => RotationPrimary::Restored,
        Primary::New => RotationPrimary::New,
        _ => RotationPrimary::Mixed,
    };

    response.members = stop.members as u64;
    response.holders = stop.holders as u64;
    response.cannot_save = members_with(&stop.doubts, &Doubt::Unsaved);
    response.silent = members_with(&stop.doubts, &Doubt::Silent);
    response.doubts = reasons_by_member(stop.doubts);
}

fn members_with(doubts: &Doubts, wanted: &Doubt) -> BTreeSet<String> {
    doubts
        .iter()
        .filter(|(_, doubt)| *doubt == wanted)
        .map(|(name, _)| name.clone())
        .collect()
}

fn reasons_by_member(doubts: Doubts) -> BTreeMap<String, String> {
    doubts
        .into_iter()
        .map(|(name, doubt)| (name, doubt.to_string()))
        .collect()
}
