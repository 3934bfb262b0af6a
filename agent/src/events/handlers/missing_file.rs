//! Keeps a handler from the handler directory while its file is missing or cannot run for a moment, as
//! when a deployment writes the file again.
//!
//! The scan of the directory and all runs of a handler share one grace period, which begins when the first of
//! them misses the file.

use std::sync::Arc;
use std::time::Instant;

use tokio::time::sleep;
use tracing::info;

use super::skipped::SkipReason;
use super::{Handler, Shared};
use crate::events::directory::{self, CurrentFile, MISSING_FILE_GRACE, MISSING_FILE_POLL_INTERVAL};
use fyrd_core::serf::Event;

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
    /// Records that the handler's file is missing or cannot run. Returns true during the grace period.
    pub(super) fn record_missing_file(&self) -> bool {
        if let Some(since) = self.file_missing_since.get() {
            return since.elapsed() < MISSING_FILE_GRACE;
        }
        self.file_missing_since.set(Some(Instant::now()));
        info!(
            target: "agent",
            "The file of handler '{}' is missing or cannot run; waiting up to {MISSING_FILE_GRACE:?} for it",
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
        let spec = loop {
            // The file may have changed since the scan: it can have another header, none, or unsafe permissions.
            match directory::current_file(file, &self.spec).await {
                CurrentFile::Handler(spec) => break *spec,
                CurrentFile::Retired => return FileWait::Lost(SkipReason::FileMissing),
                CurrentFile::Unusable => {}
            }
            if !self.record_missing_file() || matches!(**event, Event::Query { .. }) {
                return FileWait::Lost(SkipReason::FileMissing);
            }
            if shared.schedule.borrow().is_shutting_down() {
                return FileWait::Interrupted;
            }
            sleep(MISSING_FILE_POLL_INTERVAL).await;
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
