//! Chooses the agent's initial IP address, and waits for one if the host has none yet.

use std::net::SocketAddr;
use std::time::Duration;

use tracing::warn;

use super::Setup;
use fyrd_runtime::address::local::Scope;
use fyrd_runtime::driver::{AddressError, AddressSettings, MissingAddressPolicy};
use fyrd_runtime::snapshot::OpenError;

/// The interval at which a waiting agent looks for an address before its first join.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Sets the address that the node advertises first, and returns the address to bind to.
pub(crate) fn choose(
    setup: &mut Setup,
    has_stored_members: impl FnOnce() -> Result<bool, OpenError>,
) -> Result<SocketAddr, AddressError> {
    let if_missing = if super::always_waits_for_address(&setup.options) {
        MissingAddressPolicy::Wait
    } else if setup.options.start_join.is_empty() {
        MissingAddressPolicy::Fail
    } else {
        MissingAddressPolicy::AllowPublic
    };
    let settings = AddressSettings {
        bind: setup.bind,
        interface: setup.interface.as_deref(),
        advertise: setup.advertise,
        follows_network: true,
        if_missing,
    };
    setup.driver.choose_address(settings, has_stored_members)
}

/// Waits for an IP address, for an agent that has started before its host has one.
pub(crate) struct AddressWaiter {
    scope: Scope,
    bind: SocketAddr,
}

impl AddressWaiter {
    /// Returns `None` if the host has an address. Otherwise moves the seeds of `-join` to `-retry-join`, so
    /// that a failed first attempt does not make the agent exit.
    pub fn if_host_has_no_address(setup: &mut Setup) -> Option<AddressWaiter> {
        let waiter = AddressWaiter {
            scope: setup.driver.watched_addresses.clone()?,
            bind: setup.bind,
        };
        if !waiter.has_no_address() {
            return None;
        }
        match &waiter.scope {
            Scope::Interface(name) => {
                warn!(target: "agent", "The interface '{name}' has no address yet; waiting for one")
            }
            _ => {
                warn!(target: "agent", "This host has no IP address yet; waiting for one (or set -bind or -advertise)")
            }
        }
        setup.options.retry_join.append(&mut setup.options.start_join);
        Some(waiter)
    }

    fn has_no_address(&self) -> bool {
        self.scope
            .list(self.bind.ip(), None)
            .is_ok_and(|list| list.is_empty())
    }

    /// Waits until the host has an address, so that no join attempts are wasted before then.
    pub async fn wait(self) {
        while self.has_no_address() {
            tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
        }
    }
}
