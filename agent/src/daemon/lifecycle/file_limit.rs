//! Raises the open file limit, and shares the descriptors between gossip and RPC clients.

use tracing::warn;

use crate::rpc::server::Limits;
use fyrd_runtime::driver::{DIALS_MAX, STREAMS_MAX};

/// The number of descriptors that are reserved for gossip, independent of the number of RPC clients. They suffice for
/// [`STREAMS_MAX`] inbound and [`DIALS_MAX`] outbound streams together.
const DESCRIPTORS_FOR_GOSSIP: usize = STREAMS_MAX + DIALS_MAX;

/// Raises the open file limit. If it is still too low, lowers the maximum number of RPC clients, so that the
/// descriptors for gossip stay reserved.
pub fn fit_rpc_limits_to_file_limit(mut limits: Limits) -> Limits {
    let Some(allowed) = system::raise_open_file_limit() else {
        return limits;
    };
    let rest = allowed
        .saturating_sub(DESCRIPTORS_FOR_GOSSIP)
        .max(MIN_RPC_CLIENTS);
    if rest < limits.clients {
        warn!(
            target: "agent",
            "Limiting RPC clients to {rest} instead of {} (rpc_max_clients): the open file limit is {allowed}",
            limits.clients
        );
        limits.clients = rest;
    }
    limits
}

/// The minimum number of RPC clients that is allowed, even if there are very few descriptors.
const MIN_RPC_CLIENTS: usize = 16;

#[cfg(unix)]
mod system {
    use nix::sys::resource::{Resource, getrlimit, rlim_t, setrlimit};

    /// The number of descriptors that the agent requests, if its limit is lower and the system allows more.
    const DESCRIPTORS_WANTED: rlim_t = 16_384;

    /// Raises the soft limit of open files towards the hard limit, as Go's runtime does. Returns the new limit.
    pub fn raise_open_file_limit() -> Option<usize> {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
        let wanted = hard.min(DESCRIPTORS_WANTED);
        let is_raised = soft < wanted && setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).is_ok();
        // The type of the limit depends on the system.
        Some(usize::try_from(if is_raised { wanted } else { soft }).unwrap_or(usize::MAX))
    }
}

#[cfg(not(unix))]
mod system {
    /// Always `None`, because this system has no such limit.
    pub fn raise_open_file_limit() -> Option<usize> {
        None
    }
}
