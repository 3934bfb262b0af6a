//! Starts the agent: settings, sockets, node, RPC, and the first join.
//!
//! See [`crate::daemon`] for the terms *node*, *driver*, *gateway* and *guest*, and [`crate::daemon::config`]
//! for the *causes* of an error.

use std::cell::Cell;
use std::io::{self, Write};
use std::rc::Rc;
use std::time::Duration;

use tokio::runtime::LocalOptions;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_local};
use tracing::{info, warn};

use super::reload::Reloader;
use super::service_manager::{self, Notification, STATUS_SERVING};
use super::shutdown::{self, EXIT_FAILURE, RunningAgent, ScriptShutdownPolicy};
use super::signals::{Signal, SignalSource, Signals};
use super::{file_limit, first_checks, predecessor, service_wait};
use crate::checks::Checks;
use crate::daemon::config::files;
use crate::daemon::config::options::{NO_GATEWAY, Options, limit_to_usize};
use crate::daemon::discovery::mdns::Discovery;
use crate::daemon::discovery::seeds::resolve_seed;
use crate::daemon::event_loop::{self, EventLoop};
use crate::daemon::log::console::Console;
use crate::daemon::log::form::LogFormat;
use crate::daemon::servers::admin_socket;
use crate::daemon::servers::dns::DnsListener;
use crate::daemon::servers::http::HttpListener;
use crate::daemon::setup::findings::{CheckMode, Findings};
use crate::daemon::setup::own_address::{self, AddressWaiter};
use crate::daemon::setup::{self, ReloadableSettings, Setup};
use crate::daemon::status::silent_sites;
use crate::daemon::tags::OwnTags;
use crate::daemon::{Agent, AgentState, telemetry};
use crate::events::directory::HandlerDirectory;
use crate::events::handlers::Handlers;
use crate::go::{self, printable};
use crate::listen::Listener;
use crate::rpc::dial::UNIX_PREFIX;
use crate::rpc::server;
use crate::scripts::environment::RpcAccess;
#[cfg(target_os = "linux")]
use crate::scripts::orphans;
use fyrd_core::endpoint::NatMode;
use fyrd_core::node::{Input, Node};
use fyrd_core::serf::dial::OTHER_KEY_ADVICE;
use fyrd_core::serf::{MemberStatus, RetryJoin, Seeds};
use fyrd_runtime::address::{self, DEFAULT_PORT};
use fyrd_runtime::blocking;
use fyrd_runtime::clock;
use fyrd_runtime::driver::{Handle, Sockets};
use fyrd_runtime::instance::Instance;
use fyrd_runtime::members::ready::is_drained;
use fyrd_runtime::panics::{self, isolate, supervise};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::seeds::{JoinError, Resolve};
use fyrd_runtime::snapshot::Restored;

/// The interval at which the host name of the gateway (the relay in `-via`) is resolved again.
const GATEWAY_LOOKUP_INTERVAL: Duration = Duration::from_secs(60);

/// The interval at which the gateway's host name is resolved until that first succeeds.
const GATEWAY_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How long other threads get to finish when the agent exits.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// While repeated log lines are being suppressed, how often the agent checks whether a summary of them is
/// due.
const LOG_SUMMARY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The advice that is added to the error of a failed first join, if the snapshot has members to rejoin.
const RETRY_JOIN_ADVICE: &str = "With -retry-join instead of -join (retry_join instead of start_join in a config \
    file), the agent would keep running and rejoin the members in its snapshot.";

/// Runs an agent and returns its exit code. The options come from the files at `paths` and from `flags`.
pub fn run(paths: &[String], flags: Options) -> u8 {
    let code = run_with(Console::stdout(), SignalSource::Process, paths, flags);
    code.unwrap_or(EXIT_FAILURE)
}

/// Runs an agent with this console and this source of signals. If the agent could not start, the result is the error,
/// which is already printed on the console.
pub fn run_with(
    console: Console,
    signals: SignalSource,
    paths: &[String],
    flags: Options,
) -> Result<u8, Problem> {
    console.install_as_global_logger();
    let outcome = configure_and_run(paths, flags, signals, &console);

    let mut stderr_text = String::new();
    if let Err(problem) = &outcome {
        console.error(&problem.to_string());
        let causes = problem.causes();
        for cause in causes {
            console.hint(cause);
        }
        if let Some(advice) = problem.advice() {
            console.hint(advice);
        }
        if !console.is_read_by_humans() {
            stderr_text = causes
                .iter()
                .map(|cause| printable::lines(cause).into_owned() + "\n")
                .collect();
        }
    }

    console.finish();
    // The causes go to standard error, because programs compare standard output with Serf's. They are written last and
    // in one piece, because both outputs may be the same file. If this fails, there is no other place for them.
    let _ = io::stderr().write_all(stderr_text.as_bytes());
    outcome
}

/// Reads the configuration, and runs the agent until it exits.
fn configure_and_run(
    paths: &[String],
    flags: Options,
    signals: SignalSource,
    console: &Console,
) -> Result<u8, Problem> {
    let (mut options, sources) = files::read_options(paths, &flags)?;
    console.set_format(LogFormat::parse(&options.log_format)?);
    for notice in &sources.notices {
        console.warning(notice);
    }
    let is_windows_service = matches!(signals, SignalSource::ServiceManager(_));
    if is_windows_service {
        sources.require_service_config()?;
        #[cfg(windows)]
        for warning in crate::daemon::config::permissions::warnings(paths, &options) {
            console.warning(&format!("Warning: {warning}"));
        }
    }

    let hidden = sources.hidden_file_notices.clone();
    let explain = |problem: Problem| problem.with_causes(hidden.clone());
    let mut found = Findings::new(CheckMode::Start);
    let reloadable = ReloadableSettings::resolve(&mut options, &mut found);
    for warning in &found.warnings {
        console.warning(warning);
    }
    found.to_result().map_err(explain)?;

    console.set_level(reloadable.log_level);
    if let SignalSource::ServiceManager(pending) = &signals {
        // A starting service accepts no other request than a stop.
        let is_stopped = || !pending.is_empty();
        service_wait::open_logs_and_wait_for_addresses(&options, console, &is_stopped).map_err(explain)?;
        if is_stopped() {
            return Ok(0);
        }
    } else {
        setup::open_logs(&options, console).map_err(explain)?;
    }
    setup::recover_interrupted_writes(&options);

    let setup = Setup::resolve(options.clone(), reloadable, &mut found);
    for line in &found.headlines {
        console.headline(line);
    }
    let setup = setup.ok_or_else(|| explain(found.to_result().err().unwrap_or_default()))?;
    let reload = Reloader::new(paths, sources, flags, options);

    #[cfg(unix)]
    crate::scripts::survivor::cat_path();
    let cannot_start = |error| format!("Failed to start the Serf agent: {}", go::os_error(&error));
    blocking::keep_thread().map_err(cannot_start)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // This runtime replaces a `LocalSet`, which costs two system calls each time that a task wakes up.
        .build_local(LocalOptions::default())
        .map_err(cannot_start)?;

    let main_task = isolate("the main task", async {
        // The start needs much memory. Boxing its future frees that memory as soon as the start is complete.
        let started = Box::pin(start_agent(setup, reload, signals, console)).await?;
        match started {
            StartOutcome::Running(running) => Ok(shutdown::run_until_exit(*running, console).await),
            StartOutcome::Exited(code) => Ok(code),
        }
    });
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = main_task => outcome?,
            panicked = shutdown::deadline_after_panic() => Err(panicked.into()),
        }
    });

    // The timeout keeps a DNS lookup that gets no answer from delaying the exit. Abandoning threads cannot
    // damage files, because files are always replaced atomically.
    runtime.shutdown_timeout(THREAD_EXIT_TIMEOUT);
    blocking::finish(THREAD_EXIT_TIMEOUT);
    outcome
}

/// The result of a start.
enum StartOutcome {
    Running(Box<RunningAgent>),
    /// A signal has stopped the agent during its start, with this exit code.
    Exited(u8),
}

/// Starts all parts of the agent, in order.
async fn start_agent(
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

/// Opens the snapshot and all sockets. Returns `None` if a signal has aborted the start.
async fn open_components(
    setup: &mut Setup,
    reload: &Reloader,
    signals: &mut Signals,
    console: &Console,
) -> Result<Option<OpenedComponents>, Problem> {
    tokio::select! {
        biased;
        () = predecessor::wait_for_exit(setup) => {}
        () = signals.wait_for_stop(|| reload.request()) => return Ok(None),
    }

    setup.driver.restored = Restored::open(setup.snapshot.as_deref(), setup.node()).map_err(|error| {
        format!(
            "Failed to start the Serf agent: Error creating Serf: Failed to setup snapshot: failed to open \
             snapshot: {error}"
        )
    })?;
    let Some(checks) = first_checks::start(setup, signals, || reload.request()).await? else {
        return Ok(None);
    };

    let has_keys = setup.driver.keyring.is_some();
    let remembers_members = setup.driver.restored.has_members_to_rejoin();
    let instance = create_node(setup)
        .await
        .map_err(|problem| problem.about("Failed to start the Serf agent: Error creating Serf"))?;

    let node = setup.node();
    let discovery = setup.mdns.as_ref();
    let discovery = discovery
        .map(|settings| Discovery::open_or_wait(settings, &node.name, node.socket()))
        .transpose()
        .map_err(|problem| problem.about("Error starting mDNS listener"))?;

    let rpc = listen_for_rpc(
        &setup.options.rpc_addr,
        admin_socket::socket_path(&setup.options).as_deref(),
    )
    .await
    .map_err(|problem| problem.about("Error starting RPC listener"))?;
    let http = listen_for_http(setup, console).await?;
    let dns = listen_for_dns(setup, console).await?;

    let agent = create_agent(setup, &instance, has_keys, checks, console)?;
    Ok(Some(OpenedComponents {
        agent,
        instance,
        rpc,
        http,
        dns,
        discovery,
        has_members_to_rejoin: remembers_members,
    }))
}

/// Starts the tasks of all components, and notifies the service manager that the agent is ready.
async fn spawn_tasks(
    parts: OpenedComponents,
    setup: &mut Setup,
    reload: Reloader,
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
    let rpc = spawn_local(supervise(
        "the RPC server",
        server::serve(parts.rpc, agent.clone()),
    ));
    if let Some(http) = parts.http {
        http.serve(&agent);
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
        shutdown::shut_down(running, ScriptShutdownPolicy::Detach).await;
        return outcome.map(StartOutcome::Exited);
    }

    console.print_plain("");
    console.headline("Log data will now stream in as it occurs:\n");
    console.flush_startup_buffer();
    service_manager::notify(Notification::Status(STATUS_SERVING));
    if let Some(site) = &setup.site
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
        "the log summaries",
        summarise_suppressed_lines(console.clone()),
    ));
    Ok(StartOutcome::Running(Box::new(running)))
}

/// Logs who else can send commands to the agent's RPC address. Access from other hosts is a warning. Access
/// for all users of this host is Serf's default, and is logged at info level.
fn log_rpc_exposure(agent: &Agent, rpc_addr: &str) {
    let Some(warning) = &agent.0.rpc_warning else {
        return;
    };
    if address::parse(rpc_addr, None).is_ok_and(|addr| addr.ip().is_loopback()) {
        info!(target: "agent.ipc", "{warning}");
    } else {
        warn!(target: "agent.ipc", "{warning}");
    }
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

/// Opens the gossip sockets and creates the node.
async fn create_node(setup: &mut Setup) -> Result<Instance, Problem> {
    // The address to announce is chosen first, so that no socket is opened if there is none.
    let bind = own_address::choose(setup, setup.driver.restored.has_members_to_rejoin())?;
    let config = &mut setup.driver;
    let sockets = Sockets::open(bind)
        .await
        .map_err(|e| Problem::from(e).about("Failed to create memberlist"))?;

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
    config.has_seeds = !setup.options.start_join.is_empty() || !setup.options.retry_join.is_empty();
    config.uses_mdns = setup.mdns.is_some();
    config.site = setup.site.clone();
    config.site_local_address = setup.site_advertise.take();
    config.nat_mode = match (&setup.gateway, setup.options.via.as_str()) {
        (Some(limits), _) => NatMode::Gateway(limits.clone()),
        (None, "") => NatMode::Auto,
        (None, NO_GATEWAY) => NatMode::Off,
        (None, _) => NatMode::Guest(None),
    };

    let expects_join = config.has_seeds || config.uses_mdns;
    if !expects_join {
        warn_if_all_members_left(&config.restored);
        if setup.snapshot.is_none() {
            info!(target: "agent", "This agent has no snapshot and no seeds, so it will not rejoin its cluster after a \
                restart. To change that, start it with -snapshot=PATH -rejoin before you join the cluster");
        }
    }

    let port = sockets.local_addr().port();
    let resolve: Resolve = |seed, port| Box::pin(async move { resolve_seed(&seed, port).await });
    let mut instance = Instance::create(sockets, config, port, resolve)?;
    instance.driver.queue_events_until_joined(expects_join);

    if let NatMode::Guest(_) = config.nat_mode {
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

fn create_agent(
    setup: &mut Setup,
    instance: &Instance,
    has_keys: bool,
    checks: Checks,
    console: &Console,
) -> Result<Agent, Problem> {
    let options = &setup.options;
    let driver = &instance.handle;
    let watch = setup.driver.restored.watch.clone();

    let socket = Some(&options.rpc_addr).filter(|address| address.starts_with(UNIX_PREFIX));
    let token = admin_socket::socket_path(options).map(|_| admin_socket::generate_handlers_token());
    let token = token.transpose()?;
    let handlers = Handlers::new(
        driver.clone(),
        setup.node().name.clone(),
        RpcAccess::new(socket.cloned(), token.clone()),
    );
    handlers.replace_configured(
        std::mem::take(&mut setup.reloadable.handlers),
        setup.reloadable.handler_order,
        setup.reloadable.handler_timeout,
    );

    let node = setup.node();
    Ok(Agent(Rc::new(AgentState {
        driver: driver.clone(),
        event_hub: Rc::default(),
        console: console.clone(),
        handlers: Rc::new(handlers),
        checks,
        telemetry: telemetry::Metrics::new(&options.statsd_addr, &options.statsite_addr),
        name: node.name.clone(),
        rpc_auth: options.rpc_auth.clone(),
        handlers_token: token,
        rpc_warning: admin_socket::open_access_warning(options, has_keys),
        started_at: clock::now(),
        profile_name: node.profile.name.clone(),
        templates: Default::default(),
        rpc_limits: file_limit::fit_rpc_limits_to_file_limit(server::Limits {
            clients: limit_to_usize(options.rpc_max_clients),
            subscriptions: limit_to_usize(options.rpc_max_subscriptions),
        }),
        tags: OwnTags::new(
            driver.clone(),
            node.name.clone(),
            setup.tags_file.clone(),
            setup.tag_layers.clone(),
            watch.clone(),
        ),
        host_keys: instance.hosts.clone(),
        relay_port_count: setup.gateway.as_ref().map_or(0, |limits| limits.ports.len()),
        label: setup.driver.label.clone(),
        seed_joiner: instance.seed_joiner.clone(),
        has_left: Cell::new(false),
        snapshot: watch,
        site_tag: setup.site.as_ref().map(|site| site.tag().to_owned()),
        site_outage_monitor: Default::default(),
        config_fingerprint: Default::default(),
        options: Default::default(),
    })))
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

/// Gives the node its seeds once the host has an address, and again when a reload changes them.
async fn forward_seeds(driver: Handle, mut seeds: watch::Receiver<Seeds>, offline: Option<AddressWaiter>) {
    if let Some(offline) = offline {
        offline.wait().await;
    }
    seeds.mark_changed();
    while seeds.changed().await.is_ok() {
        let latest = seeds.borrow_and_update().clone();
        // An error means that the node has stopped. The agent then exits, too.
        let _ = driver.send_input(Input::Seeds(latest)).await;
    }
}

/// The seeds that the node keeps contacting after the start, from `start_join` and `retry_join`.
fn seeds_from_options(options: &Options) -> Seeds {
    let max = u64::try_from(options.retry_max_attempts).ok();
    Seeds {
        joined: options.start_join.clone(),
        retry: (!options.retry_join.is_empty()).then(|| RetryJoin {
            names: options.retry_join.clone(),
            every: options.retry_interval,
            max: max.filter(|max| *max > 0),
        }),
    }
}

async fn listen_for_rpc(text: &str, socket: Option<&str>) -> Result<Listener, Problem> {
    let listener = match text.strip_prefix(UNIX_PREFIX) {
        Some(path) => Listener::unix(path)?,
        None => listen_for_rpc_on_tcp(text).await?,
    };
    match socket {
        Some(path) => listener.with_admin_socket(path),
        None => Ok(listener),
    }
}

async fn listen_for_rpc_on_tcp(text: &str) -> Result<Listener, Problem> {
    let addr = address::parse(text, None).map_err(|problem| problem.about("listen tcp"))?;
    Listener::tcp(addr).await.map_err(|error| {
        error.explain(
            "This port is in use, perhaps by another agent. Choose a different one with -rpc-addr=IP:PORT.",
        )
    })
}

async fn listen_for_http(setup: &mut Setup, console: &Console) -> Result<Option<HttpListener>, Problem> {
    let Some(http) = setup.http.take() else {
        return Ok(None);
    };
    if let Some(warning) = http.exposure_warning() {
        console.warning(&warning);
    }
    let failed = |problem: Problem| problem.about("Error starting HTTP listener");
    http.listen().await.map(Some).map_err(failed)
}

async fn listen_for_dns(setup: &mut Setup, console: &Console) -> Result<Option<DnsListener>, Problem> {
    let Some(dns) = setup.dns.take() else {
        return Ok(None);
    };
    if let Some(warning) = dns.exposure_warning() {
        console.warning(&warning);
    }
    let failed = |problem: Problem| problem.about("Error starting DNS listener");
    dns.listen().await.map(Some).map_err(failed)
}

fn print_banner(setup: &Setup, encrypted: bool, console: &Console) {
    console.headline("Serf agent running!");

    let node = setup.node();
    console.detail(&format!("                  Node name: '{}'", node.name));
    console.detail(&format!("                  Bind addr: '{}'", setup.bind));
    if let Some(addr) = setup.advertise {
        console.detail(&format!("Advertise addr: '{addr}'"));
    }
    console.detail(&format!(
        "                   RPC addr: '{}'",
        setup.options.rpc_addr
    ));
    console.detail(&format!("                  Encrypted: {encrypted}"));
    let label = &setup.driver.label;
    if !label.is_empty() {
        console.detail(&format!("                      Label: '{label}'"));
    }
    console.detail(&format!(
        "                   Snapshot: {}",
        setup.snapshot.is_some()
    ));
    console.detail(&format!("                    Profile: {}", node.profile.name));
    console.detail(&format!("Message Compression Enabled: {}", node.compress));
    if let Some(settings) = &setup.mdns {
        console.detail(&format!("               mDNS cluster: {}", settings.cluster));
    }
}

/// Joins the members of `start_join`. Returns `None` if the start continues. Otherwise returns the join's
/// error, or the exit code after a signal.
async fn first_join(
    setup: &Setup,
    running: &mut RunningAgent,
    has_members_to_rejoin: bool,
    console: &Console,
) -> Option<Result<u8, Problem>> {
    if setup.options.start_join.is_empty() {
        return None;
    }

    let replay = setup.node().replay;
    console.headline(&format!("Joining cluster...(replay: {replay})"));
    let agent = running.agent.clone();
    let joining = agent.0.seed_joiner.join_seeds(&setup.options.start_join, replay);
    tokio::pin!(joining);

    loop {
        tokio::select! {
            joined = &mut joining => match joined {
                Ok(joined) => {
                    let contacted = joined.contacted;
                    console.detail(&format!("Join completed. Synced with {contacted} initial agents"));
                    return None;
                }
                Err(error) => {
                    // Only causes also reach the log of a host that boots unattended.
                    let advice = join_advice(&agent.0.driver, &error, has_members_to_rejoin).await;
                    return Some(Err(Problem::from(error.to_string()).with_causes(advice)));
                }
            },
            panicked = panics::failure() => return Some(Err(panicked.into())),
            signal = running.signals.next() => {
                console.headline(&format!("Caught signal: {}", signal.as_str()));
                if signal != Signal::Hangup {
                    return Some(Ok(EXIT_FAILURE));
                }
                // The reload itself runs after the start.
                running.reloader.request();
            }
        }
    }
}

/// The advice for a failed first join: about the key if that can be the cause, and otherwise about `-retry-join`.
async fn join_advice(driver: &Handle, error: &JoinError, has_members_to_rejoin: bool) -> Vec<String> {
    let mut lines = Vec::new();
    if matches!(driver.read(Node::key_may_explain_failed_join).await, Ok(true)) {
        // A failed start prints no log, so the error has to say which key was used.
        lines.extend(driver.key_store().join_hint());
    }

    if !lines.is_empty() || matches!(error, JoinError::OtherKey(_)) {
        lines.push(format!("{OTHER_KEY_ADVICE}."));
    } else if has_members_to_rejoin {
        lines.push(RETRY_JOIN_ADVICE.to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_max_attempts_limits_join_retries_only_if_it_is_positive() {
        for (retry_max_attempts, expected) in [(-1, None), (0, None), (1, Some(1))] {
            let options = Options {
                retry_join: vec!["seed".to_owned()],
                retry_max_attempts,
                ..Options::default()
            };
            assert_eq!(seeds_from_options(&options).retry.unwrap().max, expected);
        }
        assert!(seeds_from_options(&Options::default()).retry.is_none());
    }
}
