//! Asks the local agent about its encryption, its host keys and any unfinished rotation.
//!
//! See [`crate::cli::keys`] for the terms *held-back key* and *host key*.

use crate::cli::Failure;
use crate::rpc::client::{Client, ClientError};
use crate::rpc::stats::{self, Stat};
use crate::rpc::types::{RotateAction, RotateRequest, RotateResponse};

/// Fails if the agent does not encrypt. The error points to the procedure for enabling encryption.
pub(super) async fn require_encryption(client: &mut Client) -> Result<(), Failure> {
    let stats = client.stats().await.unwrap_or_default();
    match stats::ENCRYPTED.get(&stats) {
        Some("false") => Err(Failure::error(
            "Error rotating key: encryption is not enabled on this agent, or not fully. To turn it on without \
             downtime, see docs/encryption.md#encrypt-an-existing-cluster",
        )),
        _ => Ok(()),
    }
}

/// The agent's statistic that lists its held-back keys. `None` if the agent does not encrypt, or runs Serf.
/// Serf closes the connection on a `rotate` request, so check this first.
pub(super) async fn read_held_back_keys(client: &mut Client) -> Result<Option<String>, ClientError> {
    read_stat(client, stats::HELD_BACK).await
}

/// True if the agent is known to have host keys, so that tokens, `-offline` and `-without` work on it.
pub(super) async fn has_host_keys(client: &mut Client) -> bool {
    matches!(read_stat(client, stats::HOST_KEY).await, Ok(Some(_)))
}

/// True if the agent has lost its cluster, and members refuse its key.
pub(super) async fn is_locked_out(client: &mut Client) -> bool {
    matches!(read_stat(client, stats::KEY_REFUSED_BY).await, Ok(Some(_)))
}

/// Sends a read-only `rotate` request, such as `Grants` or `Inspect`. The response is empty if the agent has
/// no host keys.
pub(super) async fn query_rotation_state(
    client: &mut Client,
    action: RotateAction,
) -> Result<RotateResponse, ClientError> {
    if !has_host_keys(client).await {
        return Ok(RotateResponse::default());
    }
    client
        .rotate(RotateRequest {
            action,
            ..RotateRequest::default()
        })
        .await
}

/// Reads one value from the agent's `stats`; `None` if the agent does not report it.
pub(super) async fn read_stat(client: &mut Client, stat: Stat) -> Result<Option<String>, ClientError> {
    Ok(stat.get(&client.stats().await?).map(str::to_owned))
}
