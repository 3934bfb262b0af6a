//! The key commands. Even an error is answered with a body, because clients show which members failed.

use std::collections::BTreeMap;

use base64::Engine;
use fyrd_keys::{Key, KeyError};
use zeroize::Zeroizing;

use super::Backend;
use super::outbox::Reply;
use crate::rpc::types::{
    HostsRequest, HostsResponse, KeyResponse, OwnKeyReport, OwnKeysRequest, OwnKeysResponse,
    RecoverKeyRequest, RecoverKeyResponse, RotateRequest, RotateResponse, RotateWithoutRequest,
    RotateWithoutResponse, SecretCounts,
};
use fyrd_core::rotation::Change;
use fyrd_core::serf::KeyReport;
use fyrd_core::serf::keyring::{KeyBytes, KeyOp, KeyText};
use fyrd_runtime::driver::LocalKey;
use fyrd_runtime::host_keys::is_fingerprint;
use fyrd_runtime::host_keys::lead::Rotation;
use fyrd_runtime::problem::Problem;

/// Installs, uses or removes a key.
pub(super) async fn change(
    backend: &impl Backend,
    reply: &Reply,
    op: KeyOp,
    text: &str,
) -> Result<(), Problem> {
    let report = match decode_key(text) {
        Ok(key) => backend.keys(op, key).await,
        Err(problem) => Err(problem),
    };
    answer(reply, report).await
}

pub(super) async fn list(backend: &impl Backend, reply: &Reply) -> Result<(), Problem> {
    let report = backend.keys(KeyOp::List, KeyBytes::default()).await;
    answer(reply, report).await
}

/// Changes or lists the keys of this agent alone.
pub(super) async fn change_own(
    backend: &impl Backend,
    reply: &Reply,
    body: &OwnKeysRequest,
) -> Result<(), Problem> {
    let change = match body.change.as_str() {
        "install" => Key::parse(&body.key)
            .map(Change::Install)
            .map(Some)
            .map_err(Problem::from),
        "use" if body.key.is_empty() => Ok(Some(Change::Use(String::new()))),
        "use" => fingerprint(&body.key).map(Change::Use).map(Some),
        "remove" => Ok(Some(Change::RemoveOthers)),
        "withdraw" => fingerprint(&body.key).map(Change::Withdraw).map(Some),
        "list" | "open" => Ok(None),
        other => Err(format!(
            "unknown operation '{other}': must be install, open, use, remove, withdraw or list"
        )
        .into()),
    };

    let changed = match change {
        Ok(_) if body.change == "open" => backend.redeem_recovery_token(&body.key).await,
        Ok(change) => backend.own_keys(change).await,
        Err(problem) => Err(problem),
    };
    let keys = match changed {
        Ok(keys) => keys,
        Err(problem) => {
            let no_keys = OwnKeysResponse::default();
            return reply.send(&problem.to_string(), Some(&no_keys)).await;
        }
    };

    let report = |key: LocalKey| OwnKeyReport {
        cipher: key.cipher.to_string(),
        fingerprint: key.fingerprint.to_string(),
        held_back: key.is_held_back,
    };
    let keys = keys.into_iter().map(report).collect();
    reply.answer(&OwnKeysResponse { keys }).await
}

pub(super) async fn recover(
    backend: &impl Backend,
    reply: &Reply,
    body: &RecoverKeyRequest,
) -> Result<(), Problem> {
    let recovered = match Key::parse(&body.key) {
        Ok(key) => backend.recover_key(key, body.force).await,
        Err(error) => Err(error.into()),
    };
    match recovered {
        Ok(recovered) => {
            let response = RecoverKeyResponse {
                joined: recovered.joined.unwrap_or_default(),
                replaced: recovered.is_replaced,
            };
            reply.answer(&response).await
        }
        Err(problem) => {
            let nothing = RecoverKeyResponse::default();
            reply.send(&problem.to_string(), Some(&nothing)).await
        }
    }
}

/// Returns the fingerprint for an argument that is either a key or a fingerprint.
fn fingerprint(text: &str) -> Result<String, Problem> {
    match Key::parse(text) {
        Ok(key) => Ok(key.fingerprint().to_string()),
        Err(_) if is_fingerprint(text) => Ok(text.to_ascii_lowercase()),
        Err(_) => Err("the argument is neither a key nor a fingerprint; see 'fyrd keys list -here'".into()),
    }
}

/// Lists the keys of hosts, after trusting a new one if the client names it.
pub(super) async fn hosts(backend: &impl Backend, reply: &Reply, body: HostsRequest) -> Result<(), Problem> {
    match backend.hosts(body).await {
        Ok(hosts) => reply.answer(&hosts).await,
        Err(problem) => {
            let no_hosts = HostsResponse::default();
            reply.send(&problem.to_string(), Some(&no_hosts)).await
        }
    }
}

/// Starts, continues or follows the client's rotation.
pub(super) async fn rotate(
    backend: &impl Backend,
    reply: &Reply,
    slot: &mut Option<Rotation>,
    body: RotateRequest,
) -> Result<(), Problem> {
    match backend.rotate(slot, body).await {
        Ok(answer) => reply.answer(&answer).await,
        Err(problem) => {
            reply
                .send(&problem.to_string(), Some(&RotateResponse::default()))
                .await
        }
    }
}

/// Creates recovery tokens with the new key of the client's rotation.
pub(super) async fn rotate_without(
    backend: &impl Backend,
    reply: &Reply,
    slot: &mut Option<Rotation>,
    body: RotateWithoutRequest,
) -> Result<(), Problem> {
    match backend.rotate_without(slot, &body.step, body.members).await {
        Ok(answer) => reply.answer(&answer).await,
        Err(problem) => {
            let nothing = RotateWithoutResponse::default();
            reply.send(&problem.to_string(), Some(&nothing)).await
        }
    }
}

async fn answer(reply: &Reply, report: Result<(KeyResponse, String), Problem>) -> Result<(), Problem> {
    let (response, error) = report.unwrap_or_else(|problem| (KeyResponse::default(), problem.to_string()));
    reply.send(&error, Some(&response)).await
}

/// Decodes a key from base64. As in Serf, each member refuses a key of a wrong length, not this function.
fn decode_key(text: &str) -> Result<KeyBytes, Problem> {
    match Key::parse(text) {
        Ok(key) => Ok(KeyBytes(key.to_wire())),
        Err(KeyError::AesSize) => {
            let engine = base64::engine::general_purpose::STANDARD;
            let text = Zeroizing::new(text.replace(['\r', '\n'], ""));
            let bytes = engine.decode(text.as_bytes());
            bytes
                .map(|bytes| KeyBytes(Zeroizing::new(bytes)))
                .map_err(|_| KeyError::AesSize.into())
        }
        Err(error) => Err(error.into()),
    }
}

pub(crate) fn key_response(report: KeyReport, is_listing: bool) -> KeyResponse {
    let number = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let counts = |keys: BTreeMap<KeyText, usize>| -> SecretCounts {
        let keys = keys.into_iter();
        keys.map(|(key, count)| (key.0, number(count))).collect()
    };
    let has_primary = is_listing && !report.primary_keys.is_empty();
    KeyResponse {
        keys: is_listing.then(|| counts(report.keys)),
        primary_keys: has_primary.then(|| counts(report.primary_keys)),
        messages: report.messages,
        num_err: number(report.errors),
        num_nodes: number(report.nodes),
        num_resp: number(report.responses),
    }
}
