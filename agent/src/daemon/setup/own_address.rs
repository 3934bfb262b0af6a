//! Chooses the agent's first address, and lets an agent without one wait.

use std::net::SocketAddr;
use std::time::Duration;

use tracing::warn;

use super::Setup;
use fyrd_runtime::address::local::Scope;
use fyrd_runtime::driver::Patience;
use fyrd_runtime::problem::Problem;

/// The interval at which a waiting agent looks for an address before its first join.
const POLL: Duration = Duration::from_millis(250);

/// Sets the address that the node announces first. `remembers` is true if the snapshot has members. Returns the address
/// to bind to.
pub(crate) fn choose(setup: &mut Setup, remembers: bool) -> Result<SocketAddr, Problem> {
    let patience = if remembers || super::waits(&setup.options) {
        Patience::Waits
    } else if setup.options.start_join.is_empty() {
        Patience::None
    } else {
        Patience::Seeds
    };
    let interface = setup.interface.as_deref();
    if let Some(name) = interface
        && patience != Patience::Waits
        && setup.bind.ip().is_unspecified()
    {
        (setup.bind, _) = super::address_on(setup.bind, name)?;
    }
    setup
        .driver
        .follow((setup.bind, interface), setup.advertise, patience)
}

/// An agent that has started before its host has an address.
pub(crate) struct Offline {
    scope: Scope,
    bind: SocketAddr,
}

impl Offline {
    /// `None` if the host has an address. Otherwise the seeds of `-join` become seeds of `-retry-join`, because the first
    /// attempt must not end the agent.
    pub fn detect(setup: &mut Setup) -> Option<Offline> {
        let offline = Offline {
            scope: setup.driver.scope.clone()?,
            bind: setup.bind,
        };
        if !offline.lasts() {
            return None;
        }
        match &offline.scope {
            Scope::Interface(name) => {
                warn!(target: "agent", "The interface '{name}' has no address yet; waiting for one")
            }
            _ => {
                warn!(target: "agent", "This host has no IP address yet; waiting for one (or set -bind or -advertise)")
            }
        }
        setup.options.retry_join.append(&mut setup.options.start_join);
        Some(offline)
    }

    fn lasts(&self) -> bool {
        self.scope
            .list(self.bind.ip(), None)
            .is_ok_and(|list| list.is_empty())
    }

    /// Waits for an address, so that no attempt to join is used up before.
    pub async fn wait(self) {
        while self.lasts() {
            tokio::time::sleep(POLL).await;
        }
    }
}
