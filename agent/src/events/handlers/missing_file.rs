//! Keeps a handler from the handler directory while its file is missing or not executable for a moment, as it
//! is when a deployment deletes the file and writes it again.
//!
//! The scan of the directory and all runs of a handler share one grace period, which begins when the first of
//! them misses the file.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use tracing::info;

use super::skipped::SkipReason;
use super::{Handler, Shared};
use crate::events::directory;
use fyrd_core::serf::Event;

/// How long a handler is kept, and its runs wait, while its file is missing or not executable.
const MISSING_FILE_GRACE: Duration = Duration::from_secs(10);

const MISSING_FILE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a run's wait for its handler's file.
pub(super) enum FileWait {
    /// The script may start for this event, which has only the members that the file's header selects.
    Ready(Arc<Event>),
    /// The run must be dropped.
    Lost(SkipReason),
    /// The shutdown has ended the wait.
    Interrupted,
}

impl Handler {
    /// Records that the handler's file is missing or not executable. Returns true during the grace period.
    pub(super) fn record_missing_file(&self) -> bool {
        if let Some(since) = self.file_missing_since.get() {
            return since.elapsed() < MISSING_FILE_GRACE;
        }
        self.file_missing_since.set(Some(Instant::now()));
        self.has_missed_file.set(true);
        info!(
            target: "agent",
            "The file of handler '{}' is missing or not executable; waiting up to {MISSING_FILE_GRACE:?} for it",
            self.id.label
        );
        true
    }

    /// Waits until the handler's file, if it has one, can be executed. A query does not wait for a missing file,
    /// because its sender would time out. No run does during the shutdown, because it would hold up the handler
    /// of the host's own leave.
    pub(super) async fn wait_for_file(&self, shared: &Shared, event: &Arc<Event>) -> FileWait {
        let Some(file) = &self.spec.file else {
            return FileWait::Ready(Arc::clone(event));
        };
        while !directory::wait_until_written(file).await {
            if !self.record_missing_file() || matches!(**event, Event::Query { .. }) {
                return FileWait::Lost(SkipReason::FileMissing);
            }
            if shared.schedule.borrow().is_shutting_down() {
                return FileWait::Interrupted;
            }
            sleep(MISSING_FILE_POLL_INTERVAL).await;
        }
        if !self.has_missed_file.get() {
            return FileWait::Ready(Arc::clone(event));
        }

        // The file that has returned may have another header, none, or unsafe permissions.
        let Some(spec) = directory::reread_handler(file, &self.spec).await else {
            return FileWait::Lost(SkipReason::FileMissing);
        };
        self.file_missing_since.set(None);
        if spec == self.spec {
            return FileWait::Ready(Arc::clone(event));
        }
        let is_selected = spec.filters.iter().any(|filter| filter.matches(event));
        match spec.conditions.filter_event(event, &shared.tags.borrow()) {
            Some(part) if is_selected => FileWait::Ready(part),
            _ => FileWait::Lost(SkipReason::NoLongerMatches),
        }
    }
}
