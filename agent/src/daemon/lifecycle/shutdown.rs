//! Stops the agent after a signal, after a leave by RPC, or when it has lost a name conflict
//! (docs/internals/serf-reference.md#signals).

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::{info, warn};

use super::reload::Reload;
use super::service_manager::{self, News};
use super::signals::{Signal, Signals};
use crate::daemon::Agent;
use crate::daemon::log::console::Console;
use crate::scripts::survivor;
use fyrd_core::node::Input;
use fyrd_runtime::driver::Ended;
use fyrd_runtime::problem::Problem;

/// The exit code of an agent that could not start, or that ended without a leave.
pub(super) const FAILED: u8 = 1;

/// The time limit for a leave that a signal has started.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The time that the shutdown waits for handlers.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(3);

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

/// What the shutdown does about running scripts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scripts {
    /// It waits only briefly. One of them may be waiting for the agent to exit.
    LetGo,
    /// It waits until they have exited, because they would be killed with the agent's container. The engine that has
    /// sent the signal limits the wait.
    Await,
}

/// Runs the agent until its end. Returns the exit code.
pub(super) async fn watch(mut running: Running, console: &Console) -> u8 {
    let (code, scripts) = loop {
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
            Cause::Left => break (0, Scripts::LetGo),
            // The agent fails, so that its service manager restarts it.
            Cause::Driver(Ended::LostName | Ended::NotJoined | Ended::Stopped) => {
                break (FAILED, Scripts::LetGo);
            }
        }
    };
    close(running, scripts).await;
    code
}

/// Ends the agent's tasks, and closes its sockets last.
pub(super) async fn close(mut running: Running, scripts: Scripts) {
    service_manager::tell(News::Stopping);
    info!(target: "agent", "requesting serf shutdown");
    let node = running.agent.0.driver.clone();
    let rpc = running.rpc.abort_handle();
    // RPC ends before the node. Without the node, the server would tell clients that the cluster has no members.
    if !running.agent.has_left() {
        rpc.abort();
    }
    let handlers = &running.agent.0.handlers;
    let signals = &mut running.signals;
    let keeps_runs = handlers.suspend();
    running.agent.0.checks.finish().await;
    let deliver_last_events = async {
        // An error means that the event loop has already ended.
        let _ = running.finish_events.send(());
        let _ = running.events.await;
    };
    let finish_scripts = async || {
        if scripts == Scripts::Await {
            handlers.all_idle().await;
        }
    };
    let handle_last_events = async {
        if running.agent.has_left() {
            deliver_last_events.await;
            in_time(handlers.all_exited()).await;
        } else {
            warn!(target: "serf", "Shutdown without a Leave");
            handlers.keep_view().await;
            let _ = node.tell(Input::GatewayEnds(true)).await;
            // Without a snapshot, the node must report no event that no script would handle. With one, it stops last: the
            // snapshot closes with it, and has to learn of the scripts that start and exit until then.
            if keeps_runs {
                finish_scripts().await;
            } else {
                node.stop().await;
            }
            if !keeps_runs || in_time(handlers.all_started()).await {
                deliver_last_events.await;
                in_time(handlers.all_started()).await;
            }
        }
        finish_scripts().await;
    };
    tokio::select! {
        biased;
        () = handle_last_events => {}
        _ = signals.next() => {}
    }
    handlers.close().await;
    rpc.abort();
    node.stop().await;
    info!(target: "agent", "shutdown complete");
}

/// Waits for the handlers. Returns false if the time is up.
async fn in_time(handled: impl Future<Output = ()>) -> bool {
    tokio::time::timeout(HANDLER_TIMEOUT, handled).await.is_ok()
}

/// Leaves the cluster if the options ask for a leave at this signal. A second signal or the time limit ends the agent
/// at once. Returns the exit code, and what to do about running scripts.
async fn end_by_signal(signal: Signal, running: &mut Running, console: &Console) -> (u8, Scripts) {
    console.headline(&format!("Caught signal: {}", signal.as_str()));
    let graceful = match signal {
        Signal::Interrupt => !running.reload.in_force().skip_leave_on_interrupt,
        Signal::Terminate => running.reload.in_force().leave_on_terminate,
        Signal::Hangup => false,
    };
    let scripts = if survivor::is_init() {
        Scripts::Await
    } else {
        Scripts::LetGo
    };
    running.agent.retry_snapshot().await;
    if !graceful {
        return (FAILED, scripts);
    }
    let handlers = &running.agent.0.handlers;
    handlers.begin_leave();
    handlers.suspend();
    console.headline("Gracefully shutting down agent...");
    tokio::select! {
        () = handlers.finish_jobs() => {}
        _ = running.signals.next() => return (FAILED, Scripts::LetGo),
    }
    let agent = running.agent.clone();
    let leaving: JoinHandle<Result<(), Problem>> =
        tokio::task::spawn_local(async move { agent.announce_leave().await });
    let left = async {
        if let Ok(Err(reason)) = leaving.await {
            console.error(&format!("Error: {reason}"));
            // A failed leave waits for the time limit, like any leave that does not finish.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = left => (0, scripts),
        _ = running.signals.next() => (FAILED, Scripts::LetGo),
        () = tokio::time::sleep(LEAVE_TIMEOUT) => (FAILED, scripts),
    }
}
