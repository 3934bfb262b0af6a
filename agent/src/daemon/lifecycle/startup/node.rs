//! Opens the gossip sockets and creates the node.
//!
//! See [`crate::daemon`] for the terms *node*, *driver*, *gateway* and *guest*.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::spawn_local;
use tracing::{info, warn};

use crate::daemon::discovery::seeds::resolve_seed;
use crate::daemon::setup::Setup;
use fyrd_core::endpoint::NatMode;
use fyrd_core::node::Input;
use fyrd_core::serf::MemberStatus;
use fyrd_runtime::address::{self, DEFAULT_PORT};
use fyrd_runtime::driver::{Handle, Sockets};
use fyrd_runtime::instance::Instance;
use fyrd_runtime::members::ready::is_drained;
use fyrd_runtime::panics::supervise;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::seeds::Resolve;
use fyrd_runtime::snapshot::Restored;

/// The interval at which the host name of the gateway (the relay in `-via`) is resolved again.
const GATEWAY_LOOKUP_INTERVAL: Duration = Duration::from_secs(60);

/// The interval at which the gateway's host name is resolved until that first succeeds.
const GATEWAY_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Opens the gossip sockets, and completes and checks the node's configuration. This changes no file.
pub(super) async fn open_gossip_sockets(setup: &mut Setup, bind: SocketAddr) -> Result<Sockets, Problem> {
    let sockets = Sockets::open(bind)
        .await
        .map_err(|e| Problem::from(e).about("Failed to create memberlist"))?;
    setup.driver.set_bound_port(sockets.local_addr().port());

    let config = &mut setup.driver.endpoint;
    if config.keyring.is_some() {
        disable_core_dumps();
    }
    if !config.is_encrypted() && address::is_public(config.node.addr.ip()) {
        warn!(target: "memberlist", "Binding to public address without encryption!");
    }
    if config.keyring.is_some() {
        if let Some(warning) = crate::daemon::encryption::step_warning(config.encryption_step) {
            warn!(target: "agent", "{warning}");
        }
    } else {
        warn!(target: "agent", "Gossip is not encrypted: anyone who can reach this host can join, read and forge \
            messages (set -encrypt or -keyring-file)");
    }

    config.is_draining = is_drained(&config.node.tags);
    setup.driver.check()?;
    Ok(sockets)
}

/// Creates the node from the open snapshot. This opens the host key, and replaces it if the host has another name.
pub(super) fn create_node(setup: &mut Setup, sockets: Sockets) -> Result<Instance, Problem> {
    let config = &mut setup.driver;
    let expects_join = config.has_seeds || config.uses_mdns;
    if !expects_join {
        warn_if_all_members_left(&config.restored);
        if setup.snapshot.is_none() {
            info!(target: "agent", "This agent has no snapshot and no seeds, so it will not rejoin its cluster after a \
                restart. To change that, start it with -snapshot=PATH before you join the cluster");
        }
    }

    let port = sockets.local_addr().port();
    let resolve: Resolve = |seed, port| Box::pin(async move { resolve_seed(&seed, port).await });
    let mut instance = Instance::create(sockets, config, port, resolve)?;
    instance.driver.queue_events_until_joined(expects_join);

    if let NatMode::Guest(_) = config.endpoint.nat_mode {
        spawn_local(supervise(
            "the gateway resolver",
            track_gateway_address(instance.handle.clone(), setup.options.via.clone()),
        ));
    }
    Ok(instance)
}

/// Warns the last host to leave its cluster. Members that have left are not dialled, and know only its old address.
fn warn_if_all_members_left(restored: &Restored) {
    let members = &restored.memory.members;
    if !members.is_empty() && members.iter().all(|member| member.status == MemberStatus::Left) {
        warn!(target: "agent", "All members in the snapshot had left, so there is none to rejoin. If this host stays \
            alone, run 'fyrd join ADDRESS', or start it with -retry-join");
    }
}

/// Resolves the gateway's host name at intervals, and passes each new address to the node. Returns when it
/// finds that the node has stopped.
async fn track_gateway_address(driver: Handle, gateway: String) {
    let mut known = None;
    let mut is_missing = false;
    loop {
        let found = resolve_seed(&gateway, DEFAULT_PORT).await;
        let was_missing = is_missing;
        is_missing = found.is_err();

        match found.map(|targets| targets.first().map(|target| target.addr)) {
            Ok(addr) if addr == known => {}
            Ok(addr) => {
                known = addr;
                if driver.send_input(Input::Via(addr)).await.is_err() {
                    return;
                }
            }
            Err(problem) if !was_missing => {
                warn!(target: "agent", "Failed to resolve the gateway {gateway}: {problem}");
            }
            Err(_) => {}
        }

        let interval = if known.is_some() {
            GATEWAY_LOOKUP_INTERVAL
        } else {
            GATEWAY_RETRY_INTERVAL
        };
        tokio::time::sleep(interval).await;
    }
}

/// Disables core dumps of the agent, because they would contain the keys. Scripts can raise the limit again for
/// themselves.
#[cfg(unix)]
fn disable_core_dumps() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let forbidden =
        getrlimit(Resource::RLIMIT_CORE).and_then(|(_, hard)| setrlimit(Resource::RLIMIT_CORE, 0, hard));
    if let Err(error) = forbidden {
        warn!(target: "agent", "Failed to disable core dumps, which would contain the encryption keys: {}", error.desc());
    }
}

/// Does nothing, because this system writes no core dumps by default.
#[cfg(not(unix))]
fn disable_core_dumps() {}
