//! The RPC command `hosts`: lists and changes host keys, and makes recovery tokens.
//!
//! A *host key* is a host's public key. A *recovery token* is the cluster key, encrypted for one host. A
//! *grant* allows an offline host to fetch its token automatically when it returns.

use std::sync::Arc;

use crate::daemon::Agent;
use crate::rpc::types::{HostReport, HostsRequest, HostsResponse};
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_runtime::host_keys::{Exclusion, HostKeys, ListedHost, recovery_token};
use fyrd_runtime::problem::Problem;

/// What a request needs host keys for. Each purpose has its own alternative for an agent that has none.
#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Exclusion,
    Recovery,
    Management,
}

impl Purpose {
    pub(super) fn of(request: &HostsRequest) -> Purpose {
        if !request.without.is_empty() {
            Purpose::Exclusion
        } else if !request.tokens.is_empty() {
            Purpose::Recovery
        } else {
            Purpose::Management
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Purpose::Exclusion => {
                "To lock out a stolen host without them, start with 'fyrd keys install -here' (see 'fyrd keys -help')"
            }
            Purpose::Recovery => OTHER_KEY_ADVICE,
            Purpose::Management => "To get them, see docs/key-recovery.md#host-keys",
        }
    }
}

pub(super) fn require(agent: &Agent, purpose: Purpose) -> Result<&Arc<HostKeys>, Problem> {
    agent.0.host_keys.as_ref().ok_or_else(|| {
        Problem::from(format!(
            "This agent keeps no host keys, because it has neither a snapshot nor a keyring_file, or cannot write \
             its host key there. {}",
            purpose.advice()
        ))
    })
}

/// Handles a `hosts` request. `address` is the gossip address of this agent.
pub(super) async fn handle_request(
    hosts: &HostKeys,
    address: &str,
    request: HostsRequest,
) -> Result<HostsResponse, Problem> {
    if !request.trust.is_empty() {
        hosts.trust(&request.trust).await?;
    }
    if request.renew {
        hosts.renew().await?;
    }
    if let Some(seconds) = request.grant {
        hosts
            .grant(&request.tokens, std::time::Duration::from_secs(seconds))
            .await?;
    }

    let tokens = if request.tokens.is_empty() {
        Default::default()
    } else {
        recovery_token::tokens(hosts, address, request.tokens).await?
    };

    let exclusion = Exclusion {
        without: request.without.into_iter().collect(),
        since: request.since,
        trusted: request.admit.into_iter().collect(),
    };
    let has_cutoff = !exclusion.since.is_empty();
    let listing = hosts.list(has_cutoff.then_some(&exclusion)).await?;
    let usable = hosts.trusted().await?;

    let report = |host: ListedHost| {
        let (confirmed_by, confirmed_on) = host.confirmed.unwrap_or_default();
        HostReport {
            confirmed_by,
            confirmed_on,
            day: host.day,
            fingerprint: host.key.map_or_default(|key| key.fingerprint()),
            has_left: host.has_left,
            is_own: host.is_own,
            is_usable: host.is_own || usable.contains_key(&host.name),
            last_seen: host.last_seen,
            name: host.name,
            remark: host.remark,
            state: host.state.as_str().to_owned(),
        }
    };
    Ok(HostsResponse {
        hosts: listing.hosts.into_iter().map(report).collect(),
        problems: listing.problems,
        revocations: listing.revocations,
        tokens,
    })
}
