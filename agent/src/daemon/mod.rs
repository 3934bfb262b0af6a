//! The daemon that `fyrd agent` runs.
//!
//! [`config`] reads the options, `setup` checks them, and [`run`] runs the agent until it exits. RPC clients reach
//! the agent through [`Agent`].

pub mod config;
mod discovery;
mod encryption;
mod event_loop;
mod lifecycle;
pub mod log;
mod servers;
mod setup;
mod status;
mod tags;
pub mod telemetry;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tracing::{error, info};

pub use lifecycle::startup::{run, run_with};
pub use lifecycle::{service_manager, signals};
pub use setup::keys::keyring_at_next_start;
pub use setup::{findings, validate};
pub use status::member_reports::parse_report;
pub(crate) use status::stats::format_uptime;

use crate::checks::Checks;
use crate::daemon::log::console::Console;
use crate::events::handlers::Handlers;
use crate::events::hub::Hub;
use crate::rpc::server::Limits;
use crate::secret::Secret;
use fyrd_core::serf::{Answer, Command, QueryParams};
use fyrd_core::time::Time;
use fyrd_runtime::driver::{CommandError, Handle, QueryAnswers, Stopped};
use fyrd_runtime::hosts::Hosts;
use fyrd_runtime::members::sites::Sites;
use fyrd_runtime::problem::Problem;

use fyrd_runtime::seeds::Seeker;
use fyrd_runtime::snapshot::Watch;

/// The error for requests to an agent that is about to end.
const STOPPED: &str = "Serf is shutting down";

/// A running agent. Clones refer to the same agent.
#[derive(Clone, Debug)]
pub struct Agent(Rc<Shared>);

#[derive(Debug)]
struct Shared {
    driver: Handle,
    /// Publishes events to the subscribers of streams.
    hub: Rc<Hub>,
    /// Gives monitors access to the log.
    console: Console,
    handlers: Rc<Handlers>,
    checks: Checks,
    telemetry: telemetry::Metrics,
    name: String,
    rpc_auth: Secret,
    /// The token for the agent's own event handlers, if there is a socket for orders.
    handlers_token: Option<Secret>,
    /// A warning if strangers have rights at the RPC port.
    rpc_warning: Option<String>,
    started: Time,
    /// The name of the timing profile.
    profile: String,
    templates: crate::templates::Templates,
    rpc_limits: Limits,
    tags: tags::OwnTags,
    /// The keys of hosts; `None` without encryption, and if this host has no key pair.
    hosts: Option<Arc<Hosts>>,
    /// The number of ports that this gateway has for guests. 0 if this host is no gateway.
    guest_ports: usize,
    /// The cluster's label; empty if it has none.
    label: String,
    seeker: Seeker,
    /// True once the agent has left the cluster.
    left: Cell<bool>,
    /// The state of the snapshot, if there is one.
    snapshot: Option<Watch>,
    /// The tag that names the site of a host, if there is one.
    site_tag: Option<String>,
    silent_sites: status::silent_sites::SilentSites,
    /// The fingerprint of the options in force.
    configuration: Cell<u32>,
    /// The options in force, without secrets.
    options: RefCell<config::options::Options>,
}

impl Shared {
    fn uptime(&self) -> std::time::Duration {
        fyrd_runtime::clock::now().since(self.started)
    }
}

impl Agent {
    /// Updates the values that the agent derives from its options. Call this when the options in force have changed.
    fn note_configuration(&self, options: &config::options::Options) {
        self.0.configuration.set(config::fingerprint::compute(options));
        self.0.options.replace(options.clone());
    }

    /// Runs this host's `once` jobs, and leaves the cluster. Returns when the node has left.
    pub async fn leave_cluster(&self) -> Result<(), Problem> {
        self.retry_snapshot().await;
        self.0.handlers.begin_leave();
        self.0.handlers.finish_jobs().await;
        self.announce_leave().await
    }

    /// Tries a failed snapshot again. Call this first in a stop, because its state decides whether queued handlers run now or
    /// after the restart.
    async fn retry_snapshot(&self) {
        const MAX_WAIT: Duration = Duration::from_secs(2);
        if let Some(snapshot) = &self.0.snapshot {
            snapshot.retry(MAX_WAIT).await;
        }
    }

    async fn announce_leave(&self) -> Result<(), Problem> {
        info!(target: "agent", "requesting graceful leave from Serf");
        let result = self.command(Command::Leave).await;
        match &result {
            Ok(()) => self.0.left.set(true),
            Err(reason) => error!(target: "agent", "failed to leave: {reason}"),
        }
        result
    }

    /// True if this agent has left the cluster.
    pub fn has_left(&self) -> bool {
        self.0.left.get()
    }

    /// The sites. `None` if no tag names them, or if the node has ended.
    async fn sites(&self) -> Option<Sites> {
        let tag = self.0.site_tag.clone()?;
        self.0.driver.read(move |node| Sites::of(node, &tag)).await.ok()
    }

    async fn ask(&self, params: QueryParams) -> Result<QueryAnswers, Problem> {
        let asked = self.0.driver.query(params).await;
        asked.map_err(|error| match error {
            CommandError::Refused(reason) => reason.into(),
            CommandError::Stopped(_) => STOPPED.into(),
        })
    }

    async fn command(&self, command: Command) -> Result<(), Problem> {
        done(self.0.driver.command(command).await)
    }
}

/// Converts the answer to a command that returns no data.
fn done(answer: Result<Answer, Stopped>) -> Result<(), Problem> {
    match answer {
        Ok(Answer::Failed(reason)) => Err(reason.into()),
        Ok(_) => Ok(()),
        Err(Stopped) => Err(STOPPED.into()),
    }
}
