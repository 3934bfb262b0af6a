//! Logs one line when a site (datacenter) becomes silent, which means that all its hosts have failed. Also
//! warns about site names that look like typos.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::daemon::Agent;
use fyrd_runtime::members::sites::lookalike_warnings;
use fyrd_runtime::panics::supervise;

/// The interval at which the agent looks for silent sites.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The sites in which all hosts have failed, each with its number of hosts.
#[derive(Debug, Default)]
pub(crate) struct SiteOutageMonitor(RefCell<BTreeMap<String, usize>>);

impl SiteOutageMonitor {
    /// A message for the agent's status that lists the silent sites; `None` if there are none.
    pub(crate) fn status_message(&self) -> Option<String> {
        let sites = self.0.borrow();
        let named = sites
            .iter()
            .map(|(name, hosts)| format!("{name} ({hosts} hosts)"));
        let named: Vec<String> = named.collect();
        (!named.is_empty()).then(|| format!("has lost contact with all hosts of site {}", named.join(", ")))
    }

    /// Replaces the silent sites, and logs the differences.
    fn replace(&self, tag: &str, silent: BTreeMap<String, usize>) {
        let old = self.0.replace(silent);
        let new = self.0.borrow();
        for (name, hosts) in new.iter().filter(|(name, _)| !old.contains_key(*name)) {
            warn!(target: "agent", "Site {tag}={name} is silent: all {hosts} of its hosts have failed");
        }
        for name in old.keys().filter(|name| !new.contains_key(*name)) {
            info!(target: "agent", "Site {tag}={name} is no longer silent");
        }
    }
}

/// Spawns a task that monitors the sites until the agent stops. Call this within a `LocalRuntime`.
pub(crate) fn spawn_monitor(agent: Agent) {
    if agent.0.site.is_none() {
        return;
    }

    spawn_local(supervise("the site monitor", async move {
        let mut seen = None;
        let mut warned = Vec::new();
        while let Ok(version) = agent.0.driver.read(|node| node.members_version()).await {
            if seen.replace(version) != Some(version)
                && let Some(sites) = agent.sites().await
            {
                let silent = sites.silent().map(|site| (site.name.clone(), site.members.len()));
                agent.0.site_outage_monitor.replace(&sites.tag, silent.collect());

                let warnings = lookalike_warnings(sites.list.iter().map(|site| site.name.as_str()));
                for warning in warnings.iter().filter(|warning| !warned.contains(*warning)) {
                    warn!(target: "agent", "{warning}");
                }
                warned = warnings;
            }
            sleep(POLL_INTERVAL).await;
        }
    }));
}
