//! Lets a new agent wait for one that is exiting, as in `fyrd leave; fyrd agent`.
//!
//! An agent that has left keeps its ports and its snapshot while it waits for handlers.
//! `leave` cannot wait for that, because one of those handlers may have called it.

use std::time::{Duration, Instant};

use crate::daemon::setup::Setup;
use crate::listen;
use crate::rpc::dial::UNIX_PREFIX;
use fyrd_runtime::{address, snapshot};

/// Waits until a previous agent has released this agent's addresses and snapshot. Gives up after a timeout.
/// Startup then fails with its usual error. Returns true if there was such an agent.
pub(super) async fn wait_for_exit(setup: &Setup) -> bool {
    let options = &setup.options;
    let started = Instant::now();
    let mut has_waited = false;
    while started.elapsed() < EXIT_TIMEOUT {
        let serves_rpc = is_in_use(&options.rpc_addr);
        let has_node =
            listen::is_port_in_use(setup.bind) || setup.snapshot.as_deref().is_some_and(snapshot::is_locked);
        if !(serves_rpc || has_node || is_in_use(&options.http_addr) || is_in_use(&options.dns_addr)) {
            break;
        }
        has_waited = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    has_waited
}

fn is_in_use(text: &str) -> bool {
    match text.strip_prefix(UNIX_PREFIX) {
        Some(path) => listen::is_socket_in_use(path),
        None => !text.is_empty() && address::parse(text, None).is_ok_and(listen::is_port_in_use),
    }
}

/// The longest time that an agent needs from a leave to its exit: up to 4 s for handlers, and the last write
/// of the snapshot.
const EXIT_TIMEOUT: Duration = Duration::from_secs(6);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
