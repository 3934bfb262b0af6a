//! The daemon that `fyrd agent` runs.
//!
//! [`config`] reads the options, `setup` checks them, and [`run`] runs the agent until it exits. RPC clients
//! reach the agent through [`Agent`].
//!
//! The *node* is the protocol state, and the *driver* is the task that runs its network loop. A *site* is the
//! set of hosts with the same value of the tag that `site_tag` names, such as a datacenter. A *gateway* is a
//! member that relays traffic for *guests*, which are hosts behind NAT.

pub mod config;
mod discovery;
mod encryption;
mod event_loop;
mod lifecycle;
pub mod log;
mod required_handlers;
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

pub use lifecycle::run::{run, run_with};
pub use lifecycle::{service_manager, signals};
pub(crate) use setup::dry_run::placeholder_key;
pub use setup::keys::keyring_at_next_start;
pub use setup::{findings, validate};
pub use status::member_reports::parse_report;
pub(crate) use status::stats::format_uptime;

use crate::checks::Checks;
use crate::daemon::log::console::Console;
use crate::events::handlers::Handlers;
use crate::events::hub::Hub;
use crate::results::Reporter;
use crate::rpc::server::Limits;
use crate::secret::Secret;
use crate::status::Status;
use fyrd_core::node::SiteSettings;
use fyrd_core::serf::{Answer, Command, QueryParams};
use fyrd_core::swim::profile::Profile;
use fyrd_core::time::Time;
use fyrd_runtime::driver::{CommandError, Handle, NodeStatus, QueryReplies, Stopped};
use fyrd_runtime::host_keys::HostKeys;
use fyrd_runtime::members::sites::Sites;
use fyrd_runtime::problem::Problem;

use fyrd_runtime::seeds::SeedJoiner;
use fyrd_runtime::snapshot::{LeaveCause, Watch};

/// The error for requests to an agent that is shutting down.
const SHUTDOWN_ERROR: &str = "Serf is shutting down";

/// A running agent. Clones refer to the same agent.
#[derive(Clone, Debug)]
pub struct Agent(Rc<AgentState>);

/// The state of a running agent, which all clones of an [`Agent`] share.
#[derive(Debug)]
struct AgentState {
    driver: Handle,
    /// Publishes events to the subscribers of streams.
    event_hub: Rc<Hub>,
    /// The log output, to which `fyrd monitor` clients subscribe.
    console: Console,
    handlers: Rc<Handlers>,
    checks: Checks,
    telemetry: telemetry::Metrics,
    name: String,
    rpc_auth: Secret,
    /// The RPC token for the agent's own event handlers. Set if there is an admin socket (`rpc_socket`).
    handlers_token: Option<Secret>,
    /// A warning if unauthenticated clients can read or control the agent through the RPC port.
    rpc_warning: Option<String>,
    started_at: Time,
    /// The timing profile.
    profile: Profile,
    templates: crate::templates::Templates,
    rpc_limits: Limits,
    tags: tags::OwnTags,
    /// The store of the hosts' public keys. `None` without encryption, or if this host has no key pair.
    host_keys: Option<Arc<HostKeys>>,
    /// The number of ports that this host, as a gateway (relay), can allocate to hosts behind NAT. 0 if it is
    /// not a gateway.
    relay_port_count: usize,
    /// The cluster's label; empty if it has none.
    label: String,
    /// Resolves seed addresses and joins them.
    seed_joiner: SeedJoiner,
    /// True once the agent has left the cluster.
    has_left: Cell<bool>,
    /// The state of the snapshot, if there is one.
    snapshot: Option<Watch>,
    /// The tag that names the site of a host, and the timing within a site, if there is such a tag.
    site: Option<SiteSettings>,
    /// Tracks the sites in which all hosts have failed.
    site_outage_monitor: status::silent_sites::SiteOutageMonitor,
    /// The fingerprint of the current options.
    config_fingerprint: Cell<u32>,
    /// The current options, without secrets.
    options: RefCell<config::options::Options>,
}

impl AgentState {
    fn uptime(&self) -> std::time::Duration {
        fyrd_runtime::clock::now().since(self.started_at)
    }

    /// Completes the node's status with that of the other components.
    fn status(&self, node: NodeStatus) -> Status {
        Status {
            name: self.name.clone(),
            profile: self.profile.name.clone(),
            started: self.started_at,
            uptime: self.uptime(),
            is_gateway: self.relay_port_count > 0,
            encryption_warning: encryption::encryption_step_warning_for_keys(node.keys),
            node,
            host_key_problems: self.host_keys.as_ref().map(|hosts| hosts.problems()),
            handlers: self.handlers.statistics().into_iter().collect(),
            templates: self.templates.reports().into_iter().collect(),
            snapshot: self.snapshot.as_ref().map(Watch::status),
            checks: self.checks.reports(),
            is_booting: self.checks.is_booting(),
            unfinished_handlers: self.checks.unfinished_handlers(),
        }
    }
}

impl Agent {
    /// Stores the current options and their fingerprint. Call this whenever the options change.
    fn set_current_options(&self, options: &config::options::Options) {
        let fingerprint = config::fingerprint::compute(options, &self.0.profile, self.0.site.as_ref());
        self.0.config_fingerprint.set(fingerprint);
        self.0.options.replace(options.clone());
    }

    /// Finishes the runs of `once` handlers that are assigned to this host, and leaves the cluster. Returns
    /// when the node has left.
    pub async fn leave_cluster(&self) -> Result<(), Problem> {
        self.set_leave_cause(LeaveCause::Retirement);
        self.retry_snapshot().await;
        self.0.handlers.retire();
        self.0.handlers.begin_leave();
        self.0.handlers.wait_for_once_jobs().await;
        self.announce_leave().await
    }

    /// Tells the snapshot why the agent is about to leave, which decides whether its next start rejoins.
    fn set_leave_cause(&self, cause: LeaveCause) {
        if let Some(snapshot) = &self.0.snapshot {
            snapshot.set_leave_cause(cause);
        }
    }

    /// Retries writing the snapshot if it has failed. Call this first in a shutdown, because the snapshot's
    /// state decides whether queued handlers run now or after the restart.
    async fn retry_snapshot(&self) {
        const MAX_WAIT: Duration = Duration::from_secs(2);
        if let Some(snapshot) = &self.0.snapshot {
            snapshot.retry(MAX_WAIT).await;
        }
    }

    async fn announce_leave(&self) -> Result<(), Problem> {
        info!(target: "agent", "requesting graceful leave from Serf");
        let result = self.run_command(Command::Leave).await;
        match &result {
            Ok(()) => self.0.has_left.set(true),
            Err(reason) => error!(target: "agent", "failed to leave: {reason}"),
        }
        result
    }

    fn reporter(&self) -> Reporter {
        Reporter {
            driver: self.0.driver.clone(),
            ledger: Rc::clone(self.0.handlers.ledger()),
            has_snapshot: self.0.snapshot.is_some(),
        }
    }

    /// True if this agent has left the cluster.
    pub fn has_left(&self) -> bool {
        self.0.has_left.get()
    }

    /// The members, grouped by site. `None` if `site_tag` is not set, or if the node has stopped.
    async fn sites(&self) -> Option<Sites> {
        let tag = self.0.site.as_ref()?.tag().to_owned();
        self.0.driver.read(move |node| Sites::of(node, &tag)).await.ok()
    }

    async fn send_query(&self, params: QueryParams) -> Result<QueryReplies, Problem> {
        let asked = self.0.driver.query(params).await;
        asked.map_err(|error| match error {
            CommandError::Refused(reason) => reason.into(),
            CommandError::Stopped(_) => SHUTDOWN_ERROR.into(),
        })
    }

    async fn run_command(&self, command: Command) -> Result<(), Problem> {
        command_result(self.0.driver.command(command).await)
    }
}

/// Converts the node's answer to a command that returns no data into a `Result`.
fn command_result(answer: Result<Answer, Stopped>) -> Result<(), Problem> {
    match answer {
        Ok(Answer::Failed(reason)) => Err(reason.into()),
        Ok(_) => Ok(()),
        Err(Stopped) => Err(SHUTDOWN_ERROR.into()),
    }
}
