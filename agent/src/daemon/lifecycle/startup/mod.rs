//! The phases of the agent's start, in the order of [`start_agent`]: open the sockets and the snapshot, spawn the
//! tasks, and join the cluster.
//!
//! See [`crate::daemon`] for the terms *node* and *driver*.

mod banner;
mod join;
mod listeners;
mod node;
mod state;

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::task::{JoinHandle, spawn_local};
use tracing::{info, warn};

use super::reload::Reloader;
use super::service_manager::{self, Notification, STATUS_SERVING};
use super::shutdown::{self, EXIT_FAILURE, RpcShutdownPolicy, RunningAgent, ScriptShutdownPolicy};
use super::signals::{SignalSource, Signals};
use super::{first_checks, predecessor};
use crate::daemon::discovery::mdns::Discovery;
use crate::daemon::event_loop::{self, EventLoop};
use crate::daemon::log::console::Console;
use crate::daemon::servers::dns::DnsListener;
use crate::daemon::servers::http::HttpListener;
use crate::daemon::setup::Setup;
use crate::daemon::setup::own_address::{self, AddressWaiter};
use crate::daemon::setup::snapshot::{self, Placement, Predecessor, SnapshotPlan};
use crate::daemon::status::silent_sites;
use crate::daemon::{Agent, required_handlers, telemetry};
use crate::events::directory::{HandlerDirectory, wait_for_emptied_files};
use crate::go;
use crate::listen::Listener;
use crate::rpc::server;
#[cfg(target_os = "linux")]
use crate::scripts::orphans;
use banner::print_banner;
use fyrd_runtime::driver::AddressError;
use fyrd_runtime::instance::Instance;
use fyrd_runtime::panics::supervise;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::{OpenError, PendingSnapshot};
use join::{first_join, forward_seeds, seeds_from_options};
use listeners::{listen_for_dns, listen_for_http, listen_for_rpc, log_rpc_exposure};
use node::{create_node, open_gossip_sockets};
use state::create_agent;

/// While repeated log lines are being suppressed, how often the agent checks whether a summary of them is
/// due.
const LOG_SUMMARY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a start.
pub(super) enum StartOutcome {
    Running(Box<RunningAgent>),
    /// A signal has stopped the agent during its start, with this exit code.
    Exited(u8),
}

/// Starts all parts of the agent, in order.
pub(super) async fn start_agent(
    mut setup: Setup,
    reload: Reloader,
    signals: SignalSource,
    console: &Console,
) -> Result<StartOutcome, Problem> {
    let mut signals =
        Signals::new(signals).map_err(|e| format!("Failed to start the Serf agent: {}", go::os_error(&e)))?;
    info!(target: "agent", "Serf agent starting");
    info!(target: "agent", "Fyrd version {}", env!("CARGO_PKG_VERSION"));

    let Some(parts) = open_components(&mut setup, &reload, &mut signals, console).await? else {
        return Ok(StartOutcome::Exited(EXIT_FAILURE));
    };
    let offline = AddressWaiter::if_host_has_no_address(&mut setup);
    let has_members_to_rejoin = parts.has_members_to_rejoin;

    let running = spawn_tasks(parts, &mut setup, reload, signals, console).await?;
    finish_start(running, &setup, offline, has_members_to_rejoin, console).await
}

/// The components of an agent after their files and sockets are opened, and before their tasks are started.
struct OpenedComponents {
    agent: Agent,
    instance: Instance,
    rpc: Listener,
    http: Option<HttpListener>,
    dns: Option<DnsListener>,
    discovery: Option<Discovery>,
    /// True if the snapshot has members to rejoin.
    has_members_to_rejoin: bool,
}

/// Opens all sockets, and then the snapshot and the host key, so that a failed start does not change these. Returns `None`
/// if a signal has aborted the start.
async fn open_components(
    setup: &mut Setup,
    reload: &Reloader,
    signals: &mut Signals,
    console: &Console,
) -> Result<Option<OpenedComponents>, Problem> {
    let placement = tokio::select! {
        biased;
        placement = place_snapshot(setup) => placement?,
        () = signals.wait_for_stop(|| reload.request()) => return Ok(None),
    };

    crate::daemon::servers::admin_socket::export_address(&setup.options);
    let config = setup
        .snapshot
        .as_deref()
        .map(|path| snapshot::config(setup, path));
    let mut snapshot = PendingSnapshot::prepare(config).map_err(|error| explain_lock(error, setup))?;
    let Some(checks) = first_checks::start(setup, signals, || reload.request()).await? else {
        return Ok(None);
    };

    if !setup.options.handler_dir.is_empty() {
        tokio::select! {
            () = wait_for_emptied_files(setup.options.handler_dir.as_ref()) => {}
            () = signals.wait_for_stop(|| reload.request()) => {
                checks.finish().await;
                return Ok(None);
            }
        }
    }

    // The address to announce is chosen first, so that no socket is opened if there is none.
    let chosen = own_address::choose(setup, || snapshot.find_members_to_rejoin());
    let bind = chosen.map_err(|error| match error {
        AddressError::Missing(problem) => node_error(problem),
        AddressError::Snapshot(error) => snapshot_error(error),
    })?;
    let sockets = open_gossip_sockets(setup, bind).await.map_err(node_error)?;

    let node = setup.node();
    let discovery = setup.mdns.as_ref();
    let discovery = discovery
        .map(|settings| Discovery::open_or_wait(settings, &node.name, node.socket()))
        .transpose()
        .map_err(|problem| problem.about("Error starting mDNS listener"))?;

    let rpc = listen_for_rpc(setup)
        .await
        .map_err(|problem| problem.about("Error starting RPC listener"))?;
    let http = listen_for_http(setup, console).await?;
    let dns = listen_for_dns(setup, console).await?;

    setup.driver.restored = snapshot.open().map_err(snapshot_error)?;
    let has_keys = setup.driver.endpoint.keyring.is_some();
    let has_members_to_rejoin = setup.driver.restored.has_members_to_rejoin();
    let instance = create_node(setup, sockets).map_err(node_error)?;
    if let Some(refusal) = placement.confirm(&setup.options) {
        instance.handle.key_store().refuse_new_keys(refusal);
    }

    let agent = create_agent(setup, &instance, &rpc, has_keys, checks, console)?;
    Ok(Some(OpenedComponents {
        agent,
        instance,
        rpc,
        http,
        dns,
        discovery,
        has_members_to_rejoin,
    }))
}

/// Finds, creates or moves the snapshot, once a previous agent has exited.
async fn place_snapshot(setup: &mut Setup) -> Result<Placement, Problem> {
    let make_plan = |setup: &Setup, predecessor| {
        SnapshotPlan::make(setup, predecessor)
            .map_err(|problem| problem.about("Failed to start the Serf agent"))
    };
    let mut plan = make_plan(setup, Predecessor::MayRun)?;
    setup.snapshot = plan.current_path().map(Into::into);
    if predecessor::wait_for_exit(setup).await {
        plan = make_plan(setup, Predecessor::Gone)?;
    }
    if plan.finish_interrupted_move().map_err(snapshot_error)? {
        plan = make_plan(setup, Predecessor::Gone)?;
    }

    plan.confirm_key(setup).await;
    plan.apply(setup).map_err(snapshot_error)
}

/// Adds advice if another agent is using the default snapshot.
fn explain_lock(error: OpenError, setup: &Setup) -> Problem {
    if !matches!(error, OpenError::InUse { .. }) || setup.options.has_snapshot_setting() {
        return snapshot_error(error);
    }
    snapshot_error(format_args!(
        "{error}. If this is the same agent, stop that one first. For another agent, choose another -node, or set \
         -snapshot=NEW_DIR"
    ))
}

fn node_error(problem: Problem) -> Problem {
    problem.about("Failed to start the Serf agent: Error creating Serf")
}

fn snapshot_error(error: impl std::fmt::Display) -> Problem {
    node_error(format!("Failed to setup snapshot: failed to open snapshot: {error}").into())
}

/// Starts the tasks of all components, and notifies the service manager that the agent is ready.
async fn spawn_tasks(
    parts: OpenedComponents,
    setup: &mut Setup,
    mut reload: Reloader,
    signals: Signals,
    console: &Console,
) -> Result<RunningAgent, Problem> {
    let agent = parts.agent;
    let handle = agent.0.driver.clone();
    agent.set_current_options(&reload.current_options());

    let handler_dir = &setup.options.handler_dir;
    if !handler_dir.is_empty() {
        // The path must be absolute, because commands show it to users in other working directories.
        let handler_dir = std::path::absolute(handler_dir).unwrap_or_else(|_| handler_dir.into());
        // The handlers are ready before the join, which causes the first events.
        let handlers = &agent.0.handlers;
        handlers.load_directory(&handler_dir, HandlerDirectory::read(&handler_dir))?;
        spawn_local(supervise(
            "the handler directory watcher",
            Rc::clone(handlers).watch_directory(handler_dir),
        ));
    }

    let (events, finish_events) = spawn_subscribers(&agent, setup).await?;
    #[cfg(target_os = "linux")]
    spawn_local(supervise("the process reaper", orphans::reap()));
    reload.watch_configured_key(handle.key_store());
    let driver = parts.instance.start().await;

    console.headline("Starting Serf agent RPC...");
    log_rpc_exposure(&agent, &setup.options.rpc_addr);
    let left_by_rpc = Rc::new(Notify::new());
    let rpc = spawn_local(supervise(
        "the RPC server",
        server::serve(parts.rpc, agent.clone(), Rc::clone(&left_by_rpc)),
    ));
    if let Some(http) = parts.http {
        reload.http_token = http.serve(&agent);
    }
    if let Some(dns) = parts.dns {
        dns.serve(&agent);
    }
    if let Some(discovery) = parts.discovery {
        spawn_local(supervise("the mDNS discovery", discovery.run(agent.clone())));
    }

    print_banner(setup, matches!(handle.keys().await, Ok(Some(_))), console);
    let joining = format!("Serving; joining {}", setup.options.start_join.join(", "));
    let status = if setup.options.start_join.is_empty() {
        STATUS_SERVING
    } else {
        &joining
    };
    service_manager::notify(Notification::Ready(status));

    let templates = std::mem::take(&mut setup.reloadable.templates);
    agent.0.templates.replace(templates, &agent);
    agent.0.checks.tell(&agent);
    service_manager::feed_watchdog(agent.0.driver.clone());
    service_manager::spawn_status_updates(agent.clone());
    silent_sites::spawn_monitor(agent.clone());

    Ok(RunningAgent {
        agent,
        driver_task: driver,
        rpc_task: rpc,
        left_by_rpc,
        signals,
        reloader: Rc::new(reload),
        event_loop: events,
        stop_event_loop: finish_events,
    })
}

/// Performs the first join. If it succeeds, starts streaming the log and spawns the remaining tasks.
async fn finish_start(
    mut running: RunningAgent,
    setup: &Setup,
    offline: Option<AddressWaiter>,
    has_members_to_rejoin: bool,
    console: &Console,
) -> Result<StartOutcome, Problem> {
    if let Some(outcome) = first_join(setup, &mut running, has_members_to_rejoin, console).await {
        shutdown::shut_down(
            running,
            ScriptShutdownPolicy::Detach,
            RpcShutdownPolicy::CloseEarly,
        )
        .await;
        return outcome.map(StartOutcome::Exited);
    }

    console.print_plain("");
    console.headline("Log data will now stream in as it occurs:\n");
    console.flush_startup_buffer();
    service_manager::notify(Notification::Status(STATUS_SERVING));
    if let Some(site) = &setup.driver.endpoint.site
        && !setup.node().tags.contains_key(site.tag())
    {
        warn!(target: "agent", "This host has no {} tag, so it is not part of any site (-site-tag)", site.tag());
    }

    running
        .reloader
        .seeds
        .send_replace(seeds_from_options(&setup.options));
    let seeds = running.reloader.seeds.subscribe();
    spawn_local(supervise(
        "the seed list",
        forward_seeds(running.agent.0.driver.clone(), seeds, offline),
    ));
    spawn_local(supervise(
        "the reloader",
        Rc::clone(&running.reloader).serve(running.agent.clone(), console.clone()),
    ));
    spawn_local(supervise(
        "the event handlers",
        event_loop::report_readiness(running.agent.clone()),
    ));
    spawn_local(supervise(
        "the required handlers",
        required_handlers::publish(running.agent.clone()),
    ));
    spawn_local(supervise(
        "the log summaries",
        summarise_suppressed_lines(console.clone()),
    ));
    Ok(StartOutcome::Running(Box::new(running)))
}

/// Logs summaries of suppressed lines for as long as the agent runs.
async fn summarise_suppressed_lines(console: Console) {
    let suppressed = console.suppression_notify();
    loop {
        suppressed.notified().await;
        while console.log_suppression_summaries() {
            tokio::time::sleep(LOG_SUMMARY_POLL_INTERVAL).await;
        }
    }
}

/// Starts the subscribers of the node's events. Call this before the driver runs, because the first event is the node's
/// own join. Returns the event loop, and the sender that ends it.
async fn spawn_subscribers(
    agent: &Agent,
    setup: &Setup,
) -> Result<(JoinHandle<()>, oneshot::Sender<()>), Problem> {
    let shared = &agent.0;
    let node = &shared.driver;
    if let Ok(events) = node.subscribe(telemetry::EVENT_QUEUE_CAPACITY).await {
        spawn_local(supervise(
            "the telemetry",
            telemetry::run(shared.telemetry.clone(), node.clone(), events),
        ));
    }
    let (finish_events, finish) = oneshot::channel();
    let event_loop = EventLoop::new(&setup.node().profile.serf, agent.clone());
    let events = node
        .subscribe(event_loop::EVENT_QUEUE_CAPACITY)
        .await
        .map_err(|stopped| format!("Failed to start the Serf agent: {stopped}"))?;
    Ok((
        spawn_local(supervise("the event loop", event_loop.run(events, finish))),
        finish_events,
    ))
}
