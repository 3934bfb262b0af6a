//! Keeps a handler from the handler directory while its file is missing or not executable for a moment, as it
//! is when a deployment deletes the file and writes it again.
//!
//! The scan of the directory and all runs of a handler share one grace period, which begins when the first of
//! them misses the file.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::info;

use super::Handler;
use crate::events::directory;
use fyrd_core::serf::Event;

/// How long a handler is kept, and its runs wait, while its file is missing or not executable.
const MISSING_FILE_GRACE: Duration = Duration::from_secs(10);

const MISSING_FILE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Handler {
    /// Records that the handler's file is missing or not executable. Returns true during the grace period.
    pub(super) fn record_missing_file(&self) -> bool {
        if let Some(since) = self.file_missing_since.get() {
            return since.elapsed() < MISSING_FILE_GRACE;
        }
        self.file_missing_since.set(Some(Instant::now()));
        info!(
            target: "agent",
            "The file of handler '{}' is missing or not executable; waiting up to {MISSING_FILE_GRACE:?} for it",
            self.id.label
        );
        true
    }

    /// Waits until the handler's file, if it has one, can be executed. Returns false if the run must be dropped.
    /// A query does not wait for a missing file, because its sender would time out.
    pub(super) async fn wait_for_file(&self, event: &Event) -> bool {
        let Some(file) = &self.spec.file else {
            return true;
        };
        while !directory::wait_until_written(file).await {
            if !self.record_missing_file() || matches!(event, Event::Query { .. }) {
                return false;
            }
            sleep(MISSING_FILE_POLL_INTERVAL).await;
        }

        // No scan has accepted the file that has returned, which may have no header or unsafe permissions.
        if self.file_missing_since.get().is_some() && !directory::is_handler(file).await {
            return false;
        }
        self.file_missing_since.set(None);
        true
    }
}
