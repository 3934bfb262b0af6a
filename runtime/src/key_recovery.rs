//! `keys recover`: tries a key on the known hosts, makes it this agent's only key, and rejoins
//! (docs/internals/keyring.md#recovering-from-a-lock-out).

use std::net::SocketAddr;
use std::time::Duration;

use fyrd_core::endpoint::KeyProbeReport;
use fyrd_core::rotation::Change;
use fyrd_core::serf::Answer;
use fyrd_keys::{Fingerprint, Key};
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::driver::{Handle, LocalKey, Node, Stopped};
use crate::host_keys::HostKeys;
use crate::members::list_trust::has_synced_with_live_peer;

/// How long the joined host may take to refute its failure, and the interval at which that is checked.
const REFUTATION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a successful recovery.
#[derive(Debug)]
pub struct Recovered {
    /// False if the key was already in use, so that the keyring is unchanged.
    pub is_replaced: bool,
    /// The name of the host that the agent has joined, or its address. `None` if the recovery was forced.
    pub joined: Option<String>,
}

/// Why a recovery has failed. Only after `NotJoined` and `Stopped` can the keyring have changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The driver has stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
    /// There is no keyring, or it cannot be saved.
    #[error("{0}")]
    Keyring(String),
    /// Another key is being tried.
    #[error("another 'fyrd keys recover' is running on this host. Wait until it has finished")]
    Busy,
    /// This host has used the key before. It can still be the cluster's key, so the advice must not be to send this
    /// host's key the other way.
    #[error(
        "this host has replaced the key {0}, so nothing was changed. Go back to that key only if this host took a \
         wrong key, or rotated by mistake. If 'fyrd keys list' on the other members shows this key, add -force. \
         Never do that with a stolen key."
    )]
    Retired(Fingerprint),
    /// There is no host to try the key on.
    #[error(
        "this agent knows no member or seed to try the key on, so nothing was changed. If a stolen host may have \
         reached it, {RESTART_ADVICE}. Otherwise run 'fyrd join ADDRESS' with a member's address. If that fails \
         because the keys differ, repeat this command"
    )]
    NoHosts,
    /// No host has answered with the key.
    #[error(
        "no host answered with the key {key}, so nothing was changed ({}). Get the key with 'fyrd keys export' on a \
         host that took part in the rotation, and check that this host can reach a running member over TCP. \
         If a stolen host may have reached this agent, {RESTART_ADVICE}. \
         Otherwise, if it knows only hosts that are locked out too, run 'fyrd join ADDRESS' with a healthy member, \
         which fails, and repeat this command at once",
        describe_counts(.report)
    )]
    Unconfirmed {
        /// The key that was tried.
        key: Fingerprint,
        /// How the hosts have answered.
        report: KeyProbeReport,
    },
    /// The agent uses the key, but is not back in the cluster.
    #[error("this host encrypts with the key, but has not joined {host}: {reason}. Repeat this command")]
    NotJoined {
        /// The host that has answered with the key.
        host: SocketAddr,
        /// Why the join has failed.
        reason: String,
    },
}

/// The cure for an agent whose events must not reach the cluster. Errors give it before the cure by a join, because
/// operators obey the first advice that seems to fit.
const RESTART_ADVICE: &str = "restart it with the key, and with -retry-join=ADDRESS of a healthy member in place of \
    any -join";

/// Brings a locked-out agent back with the cluster's current key. `is_forced` skips the checks and the join.
pub async fn recover(
    driver: &Handle,
    host_keys: Option<&HostKeys>,
    key: Key,
    is_forced: bool,
) -> Result<Recovered, RecoveryError> {
    let fingerprint = key.fingerprint();
    let primary = primary_key(driver).await?;

    let mut host = None;
    if !is_forced {
        let was_primary = driver.key_store().was_primary(fingerprint)
            || host_keys.is_some_and(|hosts| hosts.was_primary(fingerprint));
        if was_primary && primary.fingerprint != fingerprint {
            return Err(RecoveryError::Retired(fingerprint));
        }
        host = Some(find_host(driver, &key).await?);
    }

    // The other keys of a healthy host may belong to a rotation, which can also go on during the probe.
    let is_in_use = |primary: LocalKey| primary.fingerprint == fingerprint && !primary.is_held_back;
    let is_replaced = !is_in_use(primary) && !is_in_use(primary_key(driver).await?);
    if is_replaced {
        let replaced = driver
            .change_or_list_local_keys(Some(Change::Replace(key)))
            .await?;
        replaced.map_err(RecoveryError::Keyring)?;
    }

    let joined = match host {
        Some(host) => Some(join(driver, host).await?),
        None => None,
    };
    Ok(Recovered { is_replaced, joined })
}

async fn primary_key(driver: &Handle) -> Result<LocalKey, RecoveryError> {
    let keys = driver.change_or_list_local_keys(None).await?;
    // A keyring is never empty.
    Ok(keys.map_err(RecoveryError::Keyring)?[0])
}

async fn find_host(driver: &Handle, key: &Key) -> Result<SocketAddr, RecoveryError> {
    let report = driver.probe_key(key.clone()).await?.ok_or(RecoveryError::Busy)?;
    match report.found {
        Some(host) => Ok(host),
        None if report == KeyProbeReport::default() => Err(RecoveryError::NoHosts),
        None => Err(RecoveryError::Unconfirmed {
            key: key.fingerprint(),
            report,
        }),
    }
}

/// Joins the host, and returns its name once this agent lists another live member.
async fn join(driver: &Handle, host: SocketAddr) -> Result<String, RecoveryError> {
    let failed = |reason| RecoveryError::NotJoined { host, reason };
    match driver.join_after_lockout(host).await? {
        Answer::Failed(reason) => return Err(failed(reason)),
        Answer::Joined { contacted: 0, errors } => {
            return Err(failed(errors.into_iter().map(|(_, reason)| reason).collect()));
        }
        _ => {}
    }

    // A push/pull alone proves too little: a seed can be a load balancer that leads back to this host.
    let deadline = Instant::now() + REFUTATION_TIMEOUT;
    while !driver.read(has_live_peer).await? {
        if Instant::now() >= deadline {
            return Err(failed(
                "it answers, but no other member is listed as alive".to_owned(),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }

    let name = driver.read(move |node| node.name_at(host)).await?;
    info!(target: "agent", "Joined {name} with the recovered key");
    Ok(name)
}

fn has_live_peer(node: &Node) -> bool {
    has_synced_with_live_peer(&node.stats())
}

fn describe_counts(report: &KeyProbeReport) -> String {
    let mut counts = format!(
        "hosts with another key: {}, not answering: {}",
        report.other_key, report.silent
    );
    if report.untried > 0 {
        counts += &format!(", not tried: {}", report.untried);
    }
    counts
}
