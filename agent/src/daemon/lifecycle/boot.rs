//! Keeps a host out of service during its boot, until its web servers have started (docs/operations.md#the-systemd-unit).
//!
//! The agent cannot be ordered after them, because a web server may be ordered after the agent. So the units tell it:
//! `fyrd.service` creates a marker if a web server is still starting, and `fyrd-leave.service`, which is ordered after
//! all of them, removes it.

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::checks::{BOOTING, Checks};
use fyrd_runtime::problem::Problem;

/// The longest wait, which is systemd's default timeout for the start of a service.
const BOOT_WAIT: Duration = Duration::from_secs(90);

/// The interval at which the agent looks for the marker.
const MARKER_POLL: Duration = Duration::from_millis(100);

/// Takes the host out of service for as long as the marker exists. Call this within a `LocalRuntime`, before other
/// members see the node. `room` tells whether the tags have room for `unready`.
pub(super) fn wait_for_web_servers(checks: &Checks, room: Result<(), Problem>) {
    let Some(marker) = marker() else {
        return;
    };
    if let Err(problem) = room {
        warn!(target: "agent", "This host is going into service before its web servers have started: {problem}");
        return;
    }
    info!(target: "agent", "This host is out of service until its web servers have started (unready={BOOTING})");
    checks.boot_until(async move {
        if disappears(marker, BOOT_WAIT).await { info!(target: "agent", "The web servers have started") } else { warn!(
                target: "agent",
                "The web servers did not start within {BOOT_WAIT:?}, so this host is no longer waiting for them; see \
                 'systemctl list-jobs'"
            ) }
    });
}

/// The path of the marker, if it exists. systemd sets the variable for a unit with `RuntimeDirectory=`.
fn marker() -> Option<PathBuf> {
    let directories = std::env::var_os("RUNTIME_DIRECTORY")?;
    let mut markers = std::env::split_paths(&directories).map(|directory| directory.join(BOOTING));
    markers.find(|marker| marker.is_dir())
}

/// Waits until the marker is gone. Returns false after the timeout.
async fn disappears(marker: PathBuf, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while marker.exists() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(MARKER_POLL).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_wait_ends_with_the_marker_or_after_the_timeout() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!disappears(directory.path().to_owned(), MARKER_POLL).await);
        assert!(disappears(directory.path().join("gone"), BOOT_WAIT).await);
    }
}
