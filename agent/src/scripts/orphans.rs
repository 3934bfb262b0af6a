//! Reaps child processes that the agent did not start as scripts.
//!
//! If the agent is the first process of a container, or a subreaper, it inherits the processes that scripts
//! leave behind. It also inherits the children of a shell that it has replaced (`helper & exec fyrd agent`).
//!
//! Scripts are reaped by the code that starts them, because it needs their exit status.

use std::cell::RefCell;
use std::collections::BTreeSet;

/// Registers the process ID of a running script until it is dropped, so that this module does not reap the
/// script.
#[derive(Debug)]
pub struct ScriptPidGuard(Option<i32>);

thread_local! {
    static SCRIPT_PIDS: RefCell<BTreeSet<i32>> = const { RefCell::new(BTreeSet::new()) };
}

impl ScriptPidGuard {
    /// Registers this process. Call it right after starting the process, before another task can run on the
    /// agent's thread.
    pub fn new(id: Option<u32>) -> ScriptPidGuard {
        let id = id.and_then(|id| i32::try_from(id).ok());
        SCRIPT_PIDS.with_borrow_mut(|own| own.extend(id));
        ScriptPidGuard(id)
    }
}

impl Drop for ScriptPidGuard {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            SCRIPT_PIDS.with_borrow_mut(|own| own.remove(&id));
        }
    }
}

#[cfg(target_os = "linux")]
pub use linux::reap;

#[cfg(target_os = "linux")]
mod linux {
    use std::time::Duration;

    use nix::sys::wait::{Id, WaitPidFlag, waitid};
    use tokio::signal::unix::{SignalKind, signal};
    use tokio::time::timeout;
    use tracing::{debug, warn};

    use super::SCRIPT_PIDS;

    /// The delay before the next attempt if `waitid` reports an exited script, which may hide orphans behind
    /// it. The script's own task reaps it in a moment.
    const RETRY_DELAY: Duration = Duration::from_millis(200);

    /// Reaps orphans whenever a child process exits. Returns only if the agent cannot receive SIGCHLD.
    pub async fn reap() {
        let mut ended = match signal(SignalKind::child()) {
            Ok(ended) => ended,
            Err(error) => {
                warn!(target: "agent", "Cannot reap orphaned script processes: {error}");
                return;
            }
        };
        loop {
            if reap_exited_orphans() {
                ended.recv().await;
            } else {
                // Try again at the next SIGCHLD or after the delay, whichever comes first.
                let _ = timeout(RETRY_DELAY, ended.recv()).await;
            }
        }
    }

    /// Reaps all orphans that have exited. Returns false if it had to stop at an exited script, which it must
    /// not reap: `waitid` reports that process again and again, and hides any others.
    fn reap_exited_orphans() -> bool {
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
        // The exit status does not matter. A zombie must be reaped because it occupies a process ID until
        // then.
        while let Ok(status) = waitid(Id::All, flags | WaitPidFlag::WNOWAIT) {
            let Some(process) = status.pid() else { return true };
            if SCRIPT_PIDS.with_borrow(|own| own.contains(&process.as_raw())) {
                return false;
            }
            if waitid(Id::Pid(process), flags).is_err() {
                return true;
            }
            debug!(target: "agent", "Reaped orphaned script process {process}");
        }
        true
    }
}
