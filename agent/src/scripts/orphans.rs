//! Reaps child processes that the agent did not start as scripts.
//!
//! If the agent is the first process of a container, or a subreaper, it inherits the processes that scripts leave
//! behind. Other children are older than the agent, which replaced their parent (`helper & exec fyrd agent`).
//!
//! Scripts are reaped by the code that starts them, because it needs their exit status.

use std::cell::RefCell;
use std::collections::BTreeSet;

/// Marks the process of a running script, so that this module does not reap it.
#[derive(Debug)]
pub struct Own(Option<i32>);

thread_local! {
    static OWN: RefCell<BTreeSet<i32>> = const { RefCell::new(BTreeSet::new()) };
}

impl Own {
    /// Marks this process. Call it right after starting the process, before another task can run on the agent's thread.
    pub fn new(id: Option<u32>) -> Own {
        let id = id.and_then(|id| i32::try_from(id).ok());
        OWN.with_borrow_mut(|own| own.extend(id));
        Own(id)
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            OWN.with_borrow_mut(|own| own.remove(&id));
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

    use super::OWN;

    /// The delay before the next attempt while an ended script hides other processes. The script itself is reaped in a
    /// moment.
    const AGAIN: Duration = Duration::from_millis(200);

    /// Reaps orphans whenever a child process ends. Returns only if the agent cannot receive the signal.
    pub async fn reap() {
        let mut ended = match signal(SignalKind::child()) {
            Ok(ended) => ended,
            Err(error) => {
                warn!(target: "agent", "Cannot reap orphaned script processes: {error}");
                return;
            }
        };
        loop {
            if all() {
                ended.recv().await;
            } else {
                // An event and the timeout both lead to the next attempt.
                let _ = timeout(AGAIN, ended.recv()).await;
            }
        }
    }

    /// Reaps all orphans that have ended. Returns false if the system first reports a script's process, which
    /// may hide other processes.
    fn all() -> bool {
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG;
        // The exit status does not matter. The process must be reaped because it occupies a process number until then.
        while let Ok(status) = waitid(Id::All, flags | WaitPidFlag::WNOWAIT) {
            let Some(process) = status.pid() else { return true };
            if OWN.with_borrow(|own| own.contains(&process.as_raw())) {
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
