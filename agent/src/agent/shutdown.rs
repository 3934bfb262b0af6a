//! Stops the agent after a signal, after a leave by RPC, or when it has lost a name conflict
//! (docs/serf-reference.md#signals).

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::Agent;
use super::reload::Reload;
use super::service_manager::{self, News};
use super::signals::{Signal, Signals};
use crate::agent::log::console::Console;
use fyrd_core::node::Input;
use fyrd_runtime::driver::Ended;
use fyrd_runtime::problem::Problem;

/// The exit code of an agent that could not start, or that ended without a leave.
pub(super) const FAILED: u8 = 1;

/// The time limit for a leave that a signal has started.
const LEAVE_PATIENCE: Duration = Duration::from_secs(3);

/// The time that handlers get after the agent has left.
const HANDLER_PATIENCE: Duration = Duration::from_secs(3);

/// The interval at which the agent checks whether all scripts have started.
const TURN: Duration = Duration::from_millis(10);

/// A running agent with its tasks.
pub(super) struct Running {
    pub agent: Agent,
    pub driver: JoinHandle<Ended>,
    /// The RPC server. It ends once a client has made the agent leave and has got its answer.
    pub rpc: JoinHandle<()>,
    pub signals: Signals,
    pub reload: Rc<Reload>,
    pub events: JoinHandle<()>,
    /// Makes the task `events` deliver all events and end.
    pub finish_events: oneshot::Sender<()>,
}

/// The reason why an agent ends.
enum Cause {
    /// A signal.
    Signal(Signal),
    /// A client has made the agent leave, and has its answer.
    Left,
    /// The network loop has ended.
    Driver(Ended),
}

/// Runs the agent until its end. Returns the exit code.
pub(super) async fn watch(mut running: Running, console: &Console) -> u8 {
    let code = loop {
        let cause = tokio::select! {
            signal = running.signals.next() => Cause::Signal(signal),
            served = &mut running.rpc => match served {
                Ok(()) => Cause::Left,
                Err(_) => Cause::Driver(Ended::Stopped),
            },
            ended = &mut running.driver => Cause::Driver(ended.unwrap_or(Ended::Stopped)),
        };
        match cause {
            Cause::Signal(Signal::Hangup) => {
                console.headline("Caught signal: hangup");
                running.reload.request();
            }
            Cause::Signal(signal) => break end_by_signal(signal, &mut running, console).await,
            Cause::Left => break 0,
            // The agent fails, so that its service manager restarts it.
            Cause::Driver(Ended::LostName | Ended::NotJoined | Ended::Stopped) => break FAILED,
        }
    };
    close(running).await;
    code
}

/// Ends the agent's tasks, and closes its sockets last.
pub(super) async fn close(mut running: Running) {
    service_manager::tell(News::Stopping);
    info!(target: "agent", "requesting serf shutdown");
    let (node, rpc) = (running.agent.0.driver.clone(), running.rpc.abort_handle());
    // RPC ends before the node. Without the node, the server would tell clients that the cluster has no members.
    if !running.agent.has_left() {
        rpc.abort();
    }
    let keeps_runs = running.agent.0.handlers.suspend();
    running.agent.0.checks.finish().await;
    if running.agent.has_left() {
        finish_handlers(running).await;
        rpc.abort();
        node.stop().await;
    } else {
        warn!(target: "serf", "Shutdown without a Leave");
        running.agent.0.handlers.keep_view().await;
        let _ = node.tell(Input::GatewayEnds(true)).await;
        // The snapshot closes with the node, and has to learn of the scripts that exit during the wait.
        let has_time = !keeps_runs || all_started(&running.agent, &mut running.signals).await;
        // The node stops before the last scripts, so that it reports no event that no script would handle.
        node.stop().await;
        if has_time {
            // An error means that the event loop has already ended.
            let _ = running.finish_events.send(());
            let _ = running.events.await;
            all_started(&running.agent, &mut running.signals).await;
        }
    }
    info!(target: "agent", "shutdown complete");
}

/// Waits until no event waits for its script any more. Returns false if the time is up or another signal comes first.
/// Running scripts go on, as in Serf, because one of them may be about to restart the agent.
async fn all_started(agent: &Agent, signals: &mut Signals) -> bool {
    let handlers = &agent.0.handlers;
    let mut waited = true;
    let waits = || handlers.figures().values().any(|handler| handler.queued > 0);
    let started = async {
        // Waits for one more iteration, so that the last script gets its input.
        while std::mem::replace(&mut waited, waits()) {
            tokio::time::sleep(TURN).await;
        }
    };
    tokio::select! {
        () = started => true,
        _ = signals.next() => false,
        () = tokio::time::sleep(HANDLER_PATIENCE) => false,
    }
}

/// Lets the handlers process all events up to this node's own leave. Another signal ends the wait.
async fn finish_handlers(mut running: Running) {
    // An error means that the event loop has already ended.
    let _ = running.finish_events.send(());
    let _ = running.events.await;
    let patience = async {
        tokio::select! {
            _ = running.signals.next() => {}
            () = tokio::time::sleep(HANDLER_PATIENCE) => {}
        }
    };
    running.agent.0.handlers.finish(patience).await;
}

/// Leaves the cluster if the options ask for a leave at this signal. A second signal or the time limit ends the agent
/// at once. Returns the exit code.
async fn end_by_signal(signal: Signal, running: &mut Running, console: &Console) -> u8 {
    console.headline(&format!("Caught signal: {}", signal.as_str()));
    let graceful = match signal {
        Signal::Interrupt => !running.reload.in_force().skip_leave_on_interrupt,
        Signal::Terminate => running.reload.in_force().leave_on_terminate,
        Signal::Hangup => false,
    };
    if !graceful {
        return FAILED;
    }
    running.agent.0.handlers.suspend();
    console.headline("Gracefully shutting down agent...");
    let agent = running.agent.clone();
    let leaving: JoinHandle<Result<(), Problem>> =
        tokio::task::spawn_local(async move { agent.leave_cluster().await });
    let left = async {
        if let Ok(Err(reason)) = leaving.await {
            console.error(&format!("Error: {reason}"));
            // A failed leave waits for the time limit, like any leave that does not finish.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = left => 0,
        _ = running.signals.next() => FAILED,
        () = tokio::time::sleep(LEAVE_PATIENCE) => FAILED,
    }
}
