//! Keeps the active handlers in step with the handler directory.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};

use super::Handlers;
use crate::events::directory::{self, Cause, HandlerDirectory, HeaderCache, IgnoredFile};
use crate::events::spec::HandlerSpec;
use crate::go;
use fyrd_runtime::blocking;
use fyrd_runtime::problem::Problem;

/// The interval at which the agent reads the directory of handlers.
const DIRECTORY_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The number of files that the agent scans per interval. It reads a larger directory, such as one with logs
/// or data, less often, so that the CPU time does not grow with it.
const FILES_PER_SCAN_INTERVAL: usize = 5000;

/// The longest pause between two scans, in intervals.
const MAX_SCAN_INTERVALS: u32 = 60;

fn pause_after_scan(file_count: usize) -> Duration {
    let intervals = u32::try_from(file_count.div_ceil(FILES_PER_SCAN_INTERVAL)).unwrap_or(u32::MAX);
    DIRECTORY_SCAN_INTERVAL * intervals.clamp(1, MAX_SCAN_INTERVALS)
}

impl Handlers {
    /// Applies the scan at the agent's start. Fails if another program holds a handler, because a start without
    /// that handler would drop its stored runs.
    pub(crate) fn load_directory(
        &self,
        path: &Path,
        read: io::Result<HandlerDirectory>,
    ) -> Result<(), Problem> {
        let held = match &read {
            Ok(found) => {
                let held = found.ignored.iter().find(|file| file.cause == Cause::Held);
                held.map(|file| file.path.as_path())
            }
            Err(error) => (Cause::of(error) == Cause::Held).then_some(path),
        };
        if let Some(held) = held {
            return Err(format!(
                "Failed to read the event handlers: {} is in use by another program, such as a backup. Start \
                 the agent again when that has finished",
                held.display()
            )
            .into());
        }

        self.apply_directory(path, read);
        Ok(())
    }

    /// Rescans the handler directory at once and then at intervals, and applies its changes.
    pub(crate) async fn watch_directory(self: Rc<Self>, directory: PathBuf) {
        let mut skipped_scans = 0;
        let mut headers = HeaderCache::default();
        loop {
            let path = directory.clone();
            let mut cache = std::mem::take(&mut headers);
            let scan = move || (HandlerDirectory::reread(&path, &mut cache), cache);
            let mut file_count = 0;
            if let Ok((read, cache)) = blocking::run(scan).await {
                headers = cache;
                file_count = read.as_ref().map_or(0, |found| found.file_count);
                self.apply_directory_if_stable(&directory, read, &mut skipped_scans);
            }
            sleep(pause_after_scan(file_count)).await;
        }
    }

    /// Applies a scan of the handler directory, unless a file has just changed. A partly written file may
    /// lack its conditions, so the old handler gets the events meanwhile. `skipped_scans` counts the
    /// consecutive scans that were skipped, which are limited.
    pub(super) fn apply_directory_if_stable(
        &self,
        path: &Path,
        read: io::Result<HandlerDirectory>,
        skipped_scans: &mut u32,
    ) {
        if read.as_ref().is_ok_and(|read| read.is_changing) && *skipped_scans < directory::MAX_SETTLE_WAITS {
            *skipped_scans += 1;
        } else {
            *skipped_scans = 0;
            self.apply_directory(path, read);
        }
    }

    /// Replaces the handlers from the handler directory, which run after those from the configuration. If the
    /// directory or a file could not be read, its old handlers stay.
    pub(crate) fn apply_directory(&self, path: &Path, read: io::Result<HandlerDirectory>) {
        let previous = self.specs(|spec| spec.file.is_some());
        let (handlers, ignored) = match read {
            Ok(found) => {
                let mut handlers = self.handlers_to_keep(&found);
                handlers.extend(found.handlers);
                handlers.sort_by(|a, b| a.file.cmp(&b.file));
                (handlers, found.ignored)
            }
            Err(error) => {
                let directory = IgnoredFile {
                    path: path.to_owned(),
                    reason: format!("the directory cannot be read: {}", go::os_error(&error)),
                    cause: Cause::of(&error),
                };
                (previous.clone(), vec![directory])
            }
        };

        let known = self.ignored_files.replace(ignored.clone());
        for file in ignored.iter().filter(|file| !known.contains(file)) {
            let action = if previous.iter().any(|spec| file.hides(spec)) {
                "Keeping the previous definition of"
            } else {
                "Ignoring"
            };
            warn!(target: "agent", "{action} handler {}: {}", file.path.display(), file.reason);
        }

        if handlers == previous {
            return;
        }

        let logged = directory::backup_copy_warnings(&previous);
        for warning in directory::backup_copy_warnings(&handlers) {
            if !logged.contains(&warning) {
                warn!(target: "agent", "{warning}");
            }
        }

        let mut specs = self.specs(|spec| spec.file.is_none());
        let count = handlers.len();
        specs.extend(handlers);
        self.set_active(specs);
        info!(target: "agent", "Handlers in {}: {count}", path.display());
    }

    /// The active handlers that stay although a scan has not found them, because their files could not be
    /// read, or have been unusable for only a moment. A file that no longer names an event is not among them.
    fn handlers_to_keep(&self, found: &HandlerDirectory) -> Vec<HandlerSpec> {
        let mut kept = Vec::new();
        for handler in &*self.active.borrow() {
            let spec = &handler.spec;
            let Some(file) = &spec.file else { continue };
            if found.handlers.iter().any(|new| new.file == spec.file) {
                handler.file_missing_since.set(None);
                continue;
            }
            let is_hidden = found.ignored.iter().any(|ignored| ignored.hides(spec));
            let is_missing = found.retired.binary_search(file).is_err();
            if is_hidden || (is_missing && handler.record_missing_file()) {
                kept.push(spec.clone());
            }
        }
        kept
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::Instant;

    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{ClusterState, TestHost, handler_spec, user_event};
    use crate::logged::LogCounter;

    #[test]
    fn a_large_directory_is_scanned_less_often() {
        let pauses = [0, 5000, 5001, 100_000, usize::MAX].map(|files| pause_after_scan(files).as_secs());
        assert_eq!(pauses, [1, 1, 2, 20, 60]);
    }

    #[tokio::test(flavor = "local")]
    async fn constantly_changing_directory_is_applied_after_a_limited_number_of_scans() {
        for (is_changing, skipped) in [(false, 0), (true, directory::MAX_SETTLE_WAITS)] {
            let host = TestHost::start("a", ClusterState::Single, &[]).await;
            let directory = HandlerDirectory {
                handlers: vec![handler_spec(json!({"command": "true"}))],
                is_changing,
                ..HandlerDirectory::default()
            };
            let mut waited = 0;
            let first = (0..100).find(|_| {
                let read = Ok(directory.clone());
                host.handlers
                    .apply_directory_if_stable(Path::new("handlers"), read, &mut waited);
                !host.handlers.scripts_by_filter().is_empty()
            });
            assert_eq!(first, Some(skipped));
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn handler_stays_while_its_file_or_subdirectory_cannot_be_read() {
        for unreadable in ["a/user", "a"] {
            let directory = tempfile::tempdir().unwrap();
            let directory = directory.path();
            fs::create_dir(directory.join("a")).unwrap();
            for name in ["a/user", "member-join", "query"] {
                fs::write(directory.join(name), "#!/bin/sh\n").unwrap();
                fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755)).unwrap();
            }
            let host = TestHost::start("a", ClusterState::Single, &[]).await;
            let scan = || {
                // No handler is within its grace period.
                for handler in &*host.handlers.active.borrow() {
                    handler
                        .file_missing_since
                        .set(Instant::now().checked_sub(Duration::from_secs(10)));
                }
                host.handlers
                    .apply_directory(directory, HandlerDirectory::read(directory));
                let specs = host.handlers.specs(|_| true);
                specs.into_iter().map(|spec| spec.name).collect::<Vec<_>>()
            };
            assert_eq!(scan(), ["user", "member-join", "query"]);

            // Not even root can read a link to itself.
            let unreadable = directory.join(unreadable);
            fs::rename(&unreadable, directory.join(".aside")).unwrap();
            symlink(&unreadable, &unreadable).unwrap();
            fs::set_permissions(directory.join("query"), fs::Permissions::from_mode(0o000)).unwrap();
            let warnings = LogCounter::with("Keeping the previous definition");
            for _ in 0..2 {
                assert_eq!(scan(), ["user", "member-join"]);
            }
            assert_eq!(warnings.count(), 1);

            host.deliver(&user_event(1)).await;
            host.settle().await;
            assert!(host.handlers.statistics().values().any(|runs| runs.failed == 1));

            fs::remove_file(&unreadable).unwrap();
            symlink("missing", &unreadable).unwrap();
            assert_eq!(scan(), ["member-join"]);
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn only_a_held_file_fails_the_start() {
        let host = TestHost::start("a", ClusterState::Single, &[]).await;
        let starts = |read| host.handlers.load_directory(Path::new("handlers"), read).is_ok();
        for (cause, expected) in [
            (Cause::Held, false),
            (Cause::ReadError, true),
            (Cause::Invalid, true),
        ] {
            let mut found = HandlerDirectory::default();
            found.ignored.push(IgnoredFile {
                path: "handlers/user.cmd".into(),
                reason: String::new(),
                cause,
            });
            assert_eq!(starts(Ok(found)), expected, "{cause:?}");
        }
        assert!(starts(Err(io::ErrorKind::NotFound.into())));
        host.stop().await;
    }
}
