//! Keeps a host out of service during its boot, until its web servers have started (docs/operations.md#the-systemd-unit).
//!
//! systemd cannot start the agent after them, because a web server may itself be ordered after the agent. So
//! the units use a marker directory: `fyrd.service` creates it if a web server is still starting, and
//! `fyrd-leave.service`, which is ordered after all of them, removes it.
//!
//! Meanwhile, the tag `unready` tells load balancers to send the host no traffic.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::checks::{BOOTING, Checks};
use fyrd_runtime::blocking;
use fyrd_runtime::problem::Problem;

/// The longest wait for the web servers. It is systemd's default timeout for the start of a service.
const BOOT_TIMEOUT: Duration = Duration::from_secs(90);

/// The interval at which the agent checks whether the boot marker still exists.
const MARKER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Marks the host as not ready for as long as the boot marker exists. `tag_space` is an error if the tags
/// have no space for the `unready` tag; then this only warns. Call this within a `LocalRuntime`, before other
/// members see the node.
pub(super) fn wait_for_web_servers(checks: &Checks, tag_space: Result<(), Problem>) {
    let Some(marker) = find_boot_marker() else {
        return;
    };
    if let Err(problem) = tag_space {
        warn!(target: "agent", "This host is going into service before its web servers have started: {problem}");
        return;
    }
    info!(target: "agent", "This host is out of service until its web servers have started (unready={BOOTING})");
    checks.boot_until(async move {
        if wait_for_removal(marker, BOOT_TIMEOUT).await {
            info!(target: "agent", "The web servers have started")
        } else {
            warn!(
                target: "agent",
                "The web servers did not start within {BOOT_TIMEOUT:?}, so this host is no longer waiting \
                 for them; see 'systemctl list-jobs'"
            )
        }
    });
}

/// The path of the boot marker, if it exists. systemd sets `RUNTIME_DIRECTORY` for a unit with
/// `RuntimeDirectory=`.
fn find_boot_marker() -> Option<PathBuf> {
    let directories = std::env::var_os("RUNTIME_DIRECTORY")?;
    let mut markers = std::env::split_paths(&directories).map(|directory| directory.join(BOOTING));
    markers.find(|marker| marker.is_dir())
}

/// Waits until the marker is gone. Returns false after the timeout.
async fn wait_for_removal(marker: PathBuf, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    let exists = |path: PathBuf| blocking::run(move || path.exists());
    while exists(marker.clone()).await.unwrap_or(true) {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(MARKER_POLL_INTERVAL).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn boot_wait_ends_when_the_marker_file_is_removed_or_at_the_timeout() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!wait_for_removal(directory.path().to_owned(), MARKER_POLL_INTERVAL).await);
        assert!(wait_for_removal(directory.path().join("gone"), BOOT_TIMEOUT).await);
    }
}
