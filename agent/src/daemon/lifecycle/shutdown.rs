//! Stops the agent after a signal, a leave by RPC or a panic, or when it has lost a name conflict
//! (docs/internals/serf-reference.md#signals).

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::reload::Reloader;
use super::service_manager::{self, Notification};
use super::signals::{Signal, Signals};
use crate::daemon::Agent;
use crate::daemon::log::console::Console;
use crate::daemon::setup::snapshot::seeds_hash;
use crate::scripts::survivor;
use fyrd_core::node::Input;
use fyrd_runtime::driver::StopReason;
use fyrd_runtime::panics::{self, Panicked, supervise};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::LeaveCause;

/// The exit code of an agent that could not start, or that stopped without a leave.
pub(super) const EXIT_FAILURE: u8 = 1;

/// The timeout for a leave that a signal has started.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long each step of the shutdown waits for handler scripts to start or to exit.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for the shutdown after a panic, which may wait for the part that has died.
const PANIC_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// A running agent with its tasks.
pub(super) struct RunningAgent {
    pub agent: Agent,
    pub driver_task: JoinHandle<StopReason>,
    pub rpc_task: JoinHandle<()>,
    /// Notified after an RPC client has made the agent leave and has received the response.
    pub left_by_rpc: Rc<Notify>,
    pub signals: Signals,
    pub reloader: Rc<Reloader>,
    pub event_loop: JoinHandle<()>,
    /// Tells the event loop to deliver all remaining events and exit.
    pub stop_event_loop: oneshot::Sender<()>,
}

/// An event that ends the agent, or in the case of SIGHUP reloads it.
enum StopCause {
    /// The process has received a signal.
    Signal(Signal),
    /// An RPC client has made the agent leave, and has received the response.
    LeftByRpc,
    /// The network loop has ended.
    DriverEnded(StopReason),
    /// A supervised part has panicked.
    Panic,
}

/// Whether the shutdown waits for running handler scripts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScriptShutdownPolicy {
    /// Wait only briefly, then let the scripts continue without the agent. One of them may be waiting for it
    /// to exit.
    Detach,
    /// Wait until the scripts have exited, because they would be killed with the agent's container. The
    /// container engine that has sent the signal limits the wait.
    WaitForExit,
}

/// When an agent that has left stops serving RPC.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RpcShutdownPolicy {
    /// As soon as no handler for a member event or a query needs it. `fyrd leave` returns before the exit, and
    /// the commands that follow it may be meant for a new agent.
    CloseEarly,
    /// At the exit, so that handlers for user events can use it too.
    KeepUntilExit,
}

/// Handles signals until the agent must stop, and then shuts it down. Returns the exit code.
pub(super) async fn run_until_exit(mut running: RunningAgent, console: &Console) -> u8 {
    let mut rpc_policy = RpcShutdownPolicy::KeepUntilExit;
    let (code, scripts) = loop {
        let cause = tokio::select! {
            signal = running.signals.next() => StopCause::Signal(signal),
            () = running.left_by_rpc.notified() => StopCause::LeftByRpc,
            _ = &mut running.rpc_task => StopCause::Panic,
            _ = panics::failure() => StopCause::Panic,
            ended = &mut running.driver_task => StopCause::DriverEnded(ended.unwrap_or(StopReason::Stopped)),
        };
        match cause {
            StopCause::Signal(Signal::Hangup) => {
                console.headline("Caught signal: hangup");
                running.reloader.request();
            }
            StopCause::Signal(signal) => break handle_stop_signal(signal, &mut running, console).await,
            StopCause::LeftByRpc => {
                rpc_policy = RpcShutdownPolicy::CloseEarly;
                break (0, ScriptShutdownPolicy::Detach);
            }
            // Exit with an error, so that the service manager restarts the agent.
            StopCause::Panic
            | StopCause::DriverEnded(
                StopReason::LostNameConflict | StopReason::JoinAttemptsExhausted | StopReason::Stopped,
            ) => {
                break (EXIT_FAILURE, ScriptShutdownPolicy::Detach);
            }
        }
    };

    shut_down(running, scripts, rpc_policy).await;
    code
}

/// Completes when the agent must exit after a panic, even if its shutdown has not finished.
pub(super) async fn deadline_after_panic() -> Panicked {
    let panicked = panics::failure().await;
    tokio::time::sleep(PANIC_SHUTDOWN_TIMEOUT).await;
    panicked
}

/// Shuts the agent down: stops its tasks, runs handlers for the last events, and closes its sockets last.
pub(super) async fn shut_down(
    mut running: RunningAgent,
    scripts: ScriptShutdownPolicy,
    rpc_policy: RpcShutdownPolicy,
) {
    service_manager::notify(Notification::Stopping);
    info!(target: "agent", "requesting serf shutdown");

    let node = running.agent.0.driver.clone();
    let rpc = running.rpc_task.abort_handle();
    let handlers = &running.agent.0.handlers;
    let close_rpc = || {
        rpc.abort();
        handlers.mark_rpc_closed();
    };
    // Stop RPC before the node. Without the node, the server would tell clients that the cluster has no
    // members. After a leave, both stay for the handlers of that leave.
    if !running.agent.has_left() {
        close_rpc();
    }

    let signals = &mut running.signals;
    let postpones_runs = handlers.begin_shutdown();
    running.agent.0.checks.finish().await;

    let deliver_last_events = async {
        // An error means that the event loop has already ended.
        let _ = running.stop_event_loop.send(());
        let _ = running.event_loop.await;
    };
    let finish_scripts = async || {
        if scripts == ScriptShutdownPolicy::WaitForExit {
            handlers.wait_until_idle().await;
        }
    };

    let handle_last_events = async {
        if running.agent.has_left() {
            deliver_last_events.await;
            with_handler_timeout(async {
                if rpc_policy == RpcShutdownPolicy::CloseEarly {
                    handlers.wait_until_rpc_is_unneeded().await;
                    close_rpc();
                }
                handlers.wait_until_all_exited().await;
            })
            .await;
        } else {
            warn!(target: "serf", "Shutdown without a Leave");
            handlers.cache_member_view().await;
            let _ = node.send_input(Input::GatewayEnds(true)).await;
            // Without a snapshot, stop the node first, so that it accepts no event that would never be
            // handled. With one, stop it last: the snapshot closes with the node, and must record the scripts
            // that start and exit until then.
            if postpones_runs {
                finish_scripts().await;
            } else {
                node.stop().await;
            }
            let has_time = !postpones_runs || with_handler_timeout(handlers.wait_until_all_started()).await;
            deliver_last_events.await;
            if has_time {
                with_handler_timeout(handlers.wait_until_all_started()).await;
            }
        }
        finish_scripts().await;
    };

    tokio::select! {
        biased;
        () = handle_last_events => {}
        () = signals.wait_for_stop(skip_reload) => {}
    }

    handlers.close().await;
    rpc.abort();
    node.stop().await;
    info!(target: "agent", "shutdown complete");
}

/// A stopping agent ignores SIGHUP. Signals have no order, so it may have been sent before the stop signal.
fn skip_reload() {}

/// Waits for `handled`, at most for [`HANDLER_TIMEOUT`]. Returns false on timeout.
async fn with_handler_timeout(handled: impl Future<Output = ()>) -> bool {
    tokio::time::timeout(HANDLER_TIMEOUT, handled).await.is_ok()
}

/// Leaves the cluster if the options ask for a leave at this signal. A second stop signal or the timeout
/// aborts the leave. Returns the exit code, and whether the shutdown waits for running scripts.
async fn handle_stop_signal(
    signal: Signal,
    running: &mut RunningAgent,
    console: &Console,
) -> (u8, ScriptShutdownPolicy) {
    console.headline(&format!("Caught signal: {}", signal.as_str()));
    let graceful = match signal {
        Signal::Interrupt => !running.reloader.current_options().skip_leave_on_interrupt,
        Signal::Terminate => running.reloader.current_options().leave_on_terminate,
        Signal::Hangup => false,
    };
    let scripts = if survivor::is_container_init() {
        ScriptShutdownPolicy::WaitForExit
    } else {
        ScriptShutdownPolicy::Detach
    };

    running.agent.retry_snapshot().await;
    if !graceful {
        return (EXIT_FAILURE, scripts);
    }

    let seeds = seeds_hash(&running.reloader.current_options());
    running.agent.set_leave_cause(LeaveCause::Stop(seeds));
    let handlers = &running.agent.0.handlers;
    // Such a host stays out of the cluster after any leave.
    if running
        .reloader
        .current_options()
        .turned_off
        .contains("rejoin_after_leave")
    {
        handlers.retire();
    }
    handlers.begin_leave();
    handlers.begin_shutdown();
    console.headline("Gracefully shutting down agent...");
    tokio::select! {
        () = handlers.wait_for_once_jobs() => {}
        () = running.signals.wait_for_stop(skip_reload) => return (EXIT_FAILURE, ScriptShutdownPolicy::Detach),
    }

    let agent = running.agent.clone();
    let leaving: JoinHandle<Result<(), Problem>> = tokio::task::spawn_local(supervise(
        "the leave",
        async move { agent.announce_leave().await },
    ));
    let left = async {
        let left = leaving
            .await
            .unwrap_or_else(|_| Err("the leave has failed".into()));
        if let Err(reason) = left {
            console.error(&format!("Error: {reason}"));
            // A failed leave waits for the timeout, like any leave that does not finish.
            std::future::pending::<()>().await;
        }
    };

    tokio::select! {
        () = left => (0, scripts),
        () = running.signals.wait_for_stop(skip_reload) => (EXIT_FAILURE, ScriptShutdownPolicy::Detach),
        () = tokio::time::sleep(LEAVE_TIMEOUT) => (EXIT_FAILURE, scripts),
    }
}
