//! The thread that writes the snapshot.
//!
//! Flushes are at least [`MIN_FLUSH_INTERVAL`] apart, unless outgoing messages wait for one. If the disk
//! fails, the thread closes the store (a sled database), because sled stops working after an error. It then
//! periodically asks the driver for the node's full state, and tries to write a new store. Until that
//! succeeds, the log keeps the last stored state.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;
use tracing::{info, warn};

use super::mailbox::{Mailbox, PendingWrite, Task};
use crate::clock;
use crate::log_throttle::LogThrottle;
use crate::panics::panic_if_planted;
use crate::snapshot::SnapshotConfig;
use crate::snapshot::directory::SnapshotDirectory;
use crate::snapshot::disk::Disk;
use crate::snapshot::error::{StorageError, close};
use crate::snapshot::files::is_out_of_space;
use crate::snapshot::format::image::SnapshotNode;
use crate::snapshot::format::log;
use crate::snapshot::import::{self, PreparedPath};
use crate::snapshot::placement::paths::siblings;
use crate::snapshot::reserve;
use fyrd_core::node::memory::Marks;
use fyrd_core::time::Time;

/// The minimum time between two flushes, unless an outgoing message waits for one.
const MIN_FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// The pause before a failed disk is retried. It is short, because a crash in this time repeats every event since the
/// failure.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The minimum time between two log lines about the same failure.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The interval at which the files are checked while nothing is written, so that the operator soon learns if they were
/// removed. A check costs three system calls.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The writer thread's status, which it publishes to the recorder.
#[derive(Clone, Debug, Default)]
pub(in crate::snapshot) struct Progress {
    /// The clocks that have been synced to the disk.
    pub durable: Marks,
    /// The number of the last commit that is on the disk, with all earlier ones.
    pub stored_commit: u64,
    /// Starts at 1, and is incremented each time the thread requests the node's full state.
    pub epoch: u64,
    /// The last epoch in which the disk failed. Writes of this or an earlier epoch are dropped.
    pub failed_epoch: u64,
    /// `None` while the disk works.
    pub failure: Option<Failure>,
    /// When the disk operation in progress began, if there is one.
    pub busy_since: Option<Time>,
    pub bytes: u64,
    pub records: u64,
    pub flushes: u64,
    pub failures: u64,
    /// Unlike `failures`, this also counts each retry that fails.
    pub failed_attempts: u64,
    pub last_flush: Option<Time>,
}

/// When recording stopped, and why.
#[derive(Clone, Debug)]
pub(in crate::snapshot) struct Failure {
    pub since: Time,
    pub reason: String,
}

impl Progress {
    pub fn new(durable: Marks) -> Self {
        Progress {
            durable,
            epoch: 1,
            ..Progress::default()
        }
    }

    /// Records a failed write. All records of the current epoch are dropped from now on.
    pub fn fail(&mut self, reason: String) {
        if let Some(failure) = &mut self.failure {
            failure.reason = reason;
        } else {
            self.failures += 1;
            self.failure = Some(Failure {
                since: clock::now(),
                reason,
            });
        }
        self.failed_attempts += 1;
        self.failed_epoch = self.epoch;
        self.busy_since = None;
    }
}

pub(in crate::snapshot) struct Worker {
    config: SnapshotConfig,
    owner: SnapshotNode,
    mailbox: Arc<Mailbox>,
    /// The open store and log; `None` after a failure.
    disk: Option<Disk>,
    /// The number of the last batch that this thread has written.
    serial: u64,
    /// The time of the next attempt after a failure.
    retry_at: Instant,
    /// True if the node's full state has been requested, but has not arrived yet.
    awaits_full_state: bool,
    /// The earliest time for the next write that is not urgent.
    flush_at: Instant,
    /// The time of the next check of the files.
    check_files_at: Instant,
    /// The offset between the wall clock and the monotonic clock at the last check, to detect a clock step.
    clock_offset: i64,
    failure_log_limit: LogThrottle,
    /// True if the log has a line about the present failure.
    is_failure_logged: bool,
    has_reserve: bool,
    /// The other directories of this node's name that were beside a default snapshot at the start.
    known_siblings: BTreeSet<PathBuf>,
    // Declared before `progress`, so that the lock is released before the recorder sees that the thread has
    // ended.
    directory: Option<SnapshotDirectory>,
    progress: watch::Sender<Progress>,
}

impl Worker {
    /// The name under which a panic is logged.
    pub const PART: &str = "the snapshot writer";

    /// Creates the worker. If `directory` or `disk` is unavailable, it retries opening them later.
    pub fn new(
        config: SnapshotConfig,
        owner: SnapshotNode,
        directory: Option<SnapshotDirectory>,
        disk: Result<Disk, StorageError>,
        mailbox: Arc<Mailbox>,
        progress: watch::Sender<Progress>,
    ) -> Self {
        let now = Instant::now();
        let known_siblings = if config.is_default {
            siblings(&config.path, &config.node).into_iter().collect()
        } else {
            BTreeSet::new()
        };
        let mut worker = Worker {
            is_failure_logged: false,
            has_reserve: false,
            known_siblings,
            config,
            owner,
            mailbox,
            disk: None,
            serial: 0,
            retry_at: now,
            awaits_full_state: false,
            flush_at: now,
            check_files_at: now + FILE_CHECK_INTERVAL,
            clock_offset: clock::offset(),
            failure_log_limit: LogThrottle::new(FAILURE_LOG_INTERVAL),
            directory,
            progress,
        };

        match disk {
            Ok(disk) => {
                worker.disk = Some(disk);
                worker.publish(|_| {});
            }
            Err(error) => worker.fail(&error),
        }
        worker
    }

    /// Writes batches until the recorder ends.
    pub fn run(mut self) {
        self.keep_reserve();
        loop {
            let awaits_retry = self.disk.is_none() && !self.awaits_full_state;
            let deadline = if awaits_retry {
                self.retry_at
            } else {
                self.check_files_at
            };
            match self.mailbox.next_task(self.flush_at, deadline) {
                Task::Write(pending) => self.write(&pending),
                Task::RequestFullState => self.request_full_state(),
                Task::Retry => self.retry_at = Instant::now(),
                Task::Idle => self.check_files(),
                Task::Stop => break,
            }
            panic_if_planted(Worker::PART);
            self.check_clock();
            self.retry();
        }
        close(self.disk.take());
    }

    fn write(&mut self, pending: &PendingWrite) {
        if pending.epoch <= self.progress.borrow().failed_epoch {
            return;
        }
        self.mark_busy();
        let written = self.try_write(pending).and_then(|()| {
            self.report_stored(pending);
            self.compact_if_needed()
        });
        if let Err(error) = written {
            self.fail(&error);
        }
        self.keep_reserve();
    }

    fn try_write(&mut self, pending: &PendingWrite) -> Result<(), StorageError> {
        let gone = || StorageError::FileLost(self.config.path.clone());
        let directory = self.directory.as_ref().ok_or_else(gone)?;
        if pending.replaces_store {
            close(self.disk.take());
            self.disk = Some(Disk::create(directory, &self.owner, &pending.batch, now())?);
            return Ok(());
        }
        let disk = self.disk.as_mut().ok_or_else(gone)?;
        disk.write(directory, &pending.batch, now())
    }

    /// Rewrites the store if sled's file has grown too much, because the file does not shrink by itself.
    fn compact_if_needed(&mut self) -> Result<(), StorageError> {
        if let Some(directory) = &self.directory
            && let Some(disk) = self.disk.take_if(|disk| disk.needs_compaction())
        {
            self.mark_busy();
            self.disk = Some(disk.compact(directory)?);
            self.publish(|_| {});
        }
        Ok(())
    }

    /// Records that a disk operation has begun. This wakes no task, because none waits for this value.
    fn mark_busy(&self) {
        self.progress.send_if_modified(|progress| {
            progress.busy_since = Some(clock::now());
            false
        });
    }

    /// Reports that a write is on the disk.
    fn report_stored(&mut self, pending: &PendingWrite) {
        let now = Instant::now();
        self.flush_at = now + MIN_FLUSH_INTERVAL;
        self.check_files_at = now + FILE_CHECK_INTERVAL;
        self.awaits_full_state = false;

        let failure = self.progress.borrow().failure.clone();
        self.publish(|progress| {
            progress.durable = pending.batch.marks;
            progress.stored_commit = pending.last_commit;
            progress.failure = None;
            progress.flushes += 1;
            progress.last_flush = Some(clock::now());
        });

        if let Some(failure) = failure {
            let lasted = clock::now().since(failure.since);
            // A full disk can fail and recover many times a second.
            let is_lasting = lasted >= DISK_RETRY_INTERVAL;
            if std::mem::take(&mut self.is_failure_logged) || is_lasting {
                info!(target: "serf", "snapshot: recording again after {}s", lasted.as_secs());
            }
            if is_lasting {
                self.failure_log_limit.reset();
            }
        }
    }

    /// Applies `change` to the published status, updates the snapshot's size, and marks the disk as idle.
    fn publish(&mut self, change: impl FnOnce(&mut Progress)) {
        self.serial = self.disk.as_ref().map_or(self.serial, Disk::serial);
        let bytes = self.disk.as_ref().map_or(0, Disk::bytes);
        let records = self.disk.as_ref().map_or(0, Disk::entries);
        self.progress.send_modify(|progress| {
            progress.bytes = bytes;
            progress.records = records;
            progress.busy_since = None;
            change(progress);
        });
    }

    /// Checks that the files have not been removed, replaced or truncated while the thread was idle.
    fn check_files(&mut self) {
        self.check_files_at = Instant::now() + FILE_CHECK_INTERVAL;
        if let (Some(disk), Some(directory)) = (&self.disk, &self.directory)
            && let Err(error) = disk.check_files(directory)
        {
            self.fail(&error);
        }
        self.keep_reserve();
    }

    fn keep_reserve(&mut self) {
        if self.disk.is_some() && !self.has_reserve {
            self.has_reserve = reserve::keep(&self.config.path);
        }
    }

    /// Handles a write error: closes the store, logs the error, and schedules a retry.
    fn fail(&mut self, error: &StorageError) {
        // If only a file was removed, the disk may be fine. A full one has room once the reserve or the old store is gone.
        let is_gone = matches!(error, StorageError::FileLost(_));
        let is_full = matches!(error, StorageError::Io(error) if is_out_of_space(error));
        let has_freed_reserve =
            matches!(error, StorageError::Io(error) if reserve::free_after(error, &self.config.path));
        self.has_reserve = false;
        let wait = if has_freed_reserve || self.disk.is_some() && (is_gone || is_full) {
            Duration::ZERO
        } else {
            DISK_RETRY_INTERVAL
        };
        self.retry_at = Instant::now() + wait;
        self.awaits_full_state = false;
        close(self.disk.take());

        let reason = error.to_string();
        let path = self.config.path.display();
        // This follows a lost file at once, and needs the operator.
        let is_known = self
            .progress
            .borrow()
            .failure
            .as_ref()
            .is_some_and(|last| last.reason == reason);
        if matches!(error, StorageError::Replaced) && !is_known {
            self.failure_log_limit.reset();
        }
        if self.failure_log_limit.allows(Instant::now()) {
            self.is_failure_logged = true;
            warn!(
                target: "serf",
                "snapshot: {path} cannot be written: {reason}; the node keeps running and will retry"
            );
        }
        self.progress.send_modify(|progress| progress.fail(reason));
    }

    /// If a retry of the failed disk is due, starts it by requesting the node's full state.
    fn retry(&mut self) {
        if self.disk.is_some() || self.awaits_full_state || Instant::now() < self.retry_at {
            return;
        }
        self.mark_busy();
        match self.ensure_directory() {
            Ok(()) => self.request_full_state(),
            Err(error) => self.fail(&error),
        }
    }

    /// Requests the node's full state if the wall clock was stepped, because each member's entry holds the
    /// wall-clock time of its last status change.
    fn check_clock(&mut self) {
        let offset = clock::offset();
        let was_set = offset != self.clock_offset;
        self.clock_offset = offset;
        if was_set && self.disk.is_some() {
            self.request_full_state();
        }
    }

    fn request_full_state(&mut self) {
        self.awaits_full_state = true;
        self.progress.send_modify(|progress| progress.epoch += 1);
    }

    /// Makes sure that the directory exists and is locked, even if it was missing at the start or was removed since.
    fn ensure_directory(&mut self) -> Result<(), StorageError> {
        if self
            .directory
            .as_ref()
            .is_some_and(SnapshotDirectory::is_unchanged_on_disk)
        {
            return Ok(());
        }

        self.directory = None;
        // A node that has reached a peer may handle events, and the other snapshot would repeat them.
        if !self.mailbox.has_reached_peer.load(Ordering::Relaxed) && self.finds_other_snapshot() {
            return Err(StorageError::Replaced);
        }

        let PreparedPath {
            directory, backup, ..
        } = import::prepare(&self.config, None, now())?;
        let directory = directory?;

        if let Some(backup) = backup {
            info!(target: "serf", "Imported the Serf snapshot; the original is kept as {}", backup.display());
        }
        if let Some(warning) = &directory.warning {
            warn!(target: "serf", "{warning}");
        }
        self.directory = Some(directory);
        Ok(())
    }

    /// True if the path has a snapshot that this thread has not written.
    fn finds_other_snapshot(&self) -> bool {
        // On a volume that was mounted late, the real default snapshot may be named after an earlier key.
        if self.config.is_default && !self.config.path.exists() {
            let node = &self.config.node;
            let is_own = |path: &PathBuf| crate::snapshot::node_name(path).as_ref() == Some(node);
            let mut appeared = siblings(&self.config.path, node);
            appeared.retain(|path| !self.known_siblings.contains(path));
            return appeared.iter().any(is_own);
        }

        let log = log::read(&self.config.path);
        match log.map(|log| log.image) {
            Ok(Some(image)) => {
                // A write that has failed may have reached the log.
                image.owner.identity != self.owner.identity || image.checkpoint.serial > self.serial + 1
            }
            Ok(None) => false,
            Err(_) => true,
        }
    }
}

/// The system's time since the Unix epoch.
pub(in crate::snapshot) fn now() -> Time {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Time::ZERO + since
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::snapshot::format::batch::Batch;

    fn disk_full_error() -> StorageError {
        StorageError::Sled("full".to_owned())
    }

    /// A worker with a new snapshot in a temporary directory.
    struct Fixture {
        worker: Worker,
        progress: watch::Receiver<Progress>,
        directory: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Fixture {
            let directory = tempfile::tempdir().unwrap();
            let locked = SnapshotDirectory::lock(directory.path(), "a", None).unwrap();
            let owner = SnapshotNode::default();
            let disk = Disk::create(&locked, &owner, &Batch::default(), now());
            let (sender, progress) = watch::channel(Progress::new(Marks::default()));
            let config = SnapshotConfig::new(directory.path(), "a");
            Fixture {
                worker: Worker::new(config, owner, Some(locked), disk, Arc::default(), sender),
                progress,
                directory,
            }
        }

        fn progress(&self) -> Progress {
            self.progress.borrow().clone()
        }

        /// Makes the worker retry the disk now.
        fn retry(&mut self) {
            self.worker.retry_at = Instant::now();
            self.worker.retry();
        }
    }

    fn marks(event: u64) -> Marks {
        Marks {
            event,
            ..Marks::default()
        }
    }

    /// A full-state write in which `number` is both the commit number and the event clock.
    fn full_state_write(number: u64, epoch: u64) -> PendingWrite {
        PendingWrite {
            batch: Batch {
                marks: marks(number),
                ..Batch::default()
            },
            last_commit: number,
            epoch,
            replaces_store: true,
            ..PendingWrite::default()
        }
    }

    /// Otherwise such a write would make the disk look healthy, while the recorder keeps dropping all
    /// records.
    #[test]
    fn a_write_queued_before_the_last_failure_is_dropped() {
        let mut fixture = Fixture::new();
        fixture.worker.fail(&disk_full_error());
        fixture.worker.write(&full_state_write(1, 1));
        let seen = fixture.progress();
        assert!(seen.failure.is_some());
        assert_eq!((seen.stored_commit, seen.durable), (0, marks(0)));

        fixture.retry();
        assert_eq!(fixture.progress().epoch, 2);
        fixture.worker.write(&full_state_write(2, 2));
        let seen = fixture.progress();
        assert!(seen.failure.is_none());
        assert_eq!(
            (seen.stored_commit, seen.durable, seen.failures),
            (2, marks(2), 1)
        );
    }

    /// The failure is logged and counted only once.
    #[test]
    fn a_failing_disk_is_retried_at_a_fixed_interval() {
        let mut fixture = Fixture::new();
        let mut failed = Instant::now();
        fixture.worker.fail(&disk_full_error());
        // Replace the store's directory with a file, so that every attempt to write a store fails.
        let store = fixture.directory.path().join("gen-000001");
        fs::remove_dir_all(&store).unwrap();
        fs::write(store, "").unwrap();
        let log_limit = fixture.worker.failure_log_limit.clone();

        for epoch in 2..10 {
            assert!(fixture.worker.retry_at >= failed + DISK_RETRY_INTERVAL);
            assert!(fixture.worker.retry_at <= Instant::now() + DISK_RETRY_INTERVAL);
            // Postpone the retry, so that it is not due even on a slow machine.
            fixture.worker.retry_at += Duration::from_secs(3600);
            fixture.worker.retry();
            assert_eq!(fixture.progress().epoch, epoch - 1, "it was not due");
            fixture.retry();
            assert_eq!(fixture.progress().epoch, epoch);
            failed = Instant::now();
            fixture.worker.write(&full_state_write(epoch, epoch));
        }

        assert_eq!(fixture.worker.failure_log_limit, log_limit);
        assert_eq!(fixture.progress().failures, 1);
    }

    #[cfg(unix)]
    #[test]
    fn a_truncated_log_is_detected_while_the_writer_is_idle() {
        let mut fixture = Fixture::new();
        let log = fs::File::options().write(true).open(
            fixture
                .directory
                .path()
                .join(crate::snapshot::format::log::FILE_NAME),
        );
        log.unwrap().set_len(10).unwrap();

        fixture.worker.check_files();
        let failure = fixture.progress().failure.map(|failure| failure.reason);
        assert!(failure.is_some_and(|reason| reason.contains(crate::snapshot::format::log::FILE_NAME)));
    }

    /// The recorder reports a disk that stays busy as unresponsive.
    #[test]
    fn a_finished_write_marks_the_disk_as_idle() {
        let mut fixture = Fixture::new();
        fixture.worker.mark_busy();
        assert!(fixture.progress().busy_since.is_some());
        fixture.worker.write(&full_state_write(1, 1));
        assert_eq!(fixture.progress().busy_since, None);
    }

    #[test]
    fn a_wall_clock_step_triggers_a_single_request_for_the_full_state() {
        let mut fixture = Fixture::new();
        fixture.worker.clock_offset += 1;
        for _ in 0..2 {
            fixture.worker.check_clock();
            assert_eq!(fixture.progress().epoch, 2);
        }
    }

    /// Otherwise the thread would spin, or sync the disk for each commit.
    #[test]
    fn flushes_and_file_checks_respect_their_intervals() {
        let mut fixture = Fixture::new();
        let before = Instant::now();
        fixture.worker.write(&full_state_write(1, 1));
        assert!(fixture.worker.flush_at >= before + MIN_FLUSH_INTERVAL);
        assert!(fixture.worker.check_files_at >= before + FILE_CHECK_INTERVAL);
        fixture.worker.check_files();
        assert!(fixture.worker.check_files_at >= before + FILE_CHECK_INTERVAL);
    }

    #[test]
    fn only_the_first_retry_after_a_removed_file_is_immediate() {
        let mut fixture = Fixture::new();
        let gone = StorageError::FileLost("log".into());
        fixture.worker.fail(&gone);
        let now = Instant::now();
        assert!(fixture.worker.retry_at <= now);
        fixture.worker.fail(&gone);
        assert!(fixture.worker.retry_at >= now + DISK_RETRY_INTERVAL);
    }

    #[test]
    fn after_a_write_failure_the_full_state_is_requested_once_by_the_retry() {
        let mut fixture = Fixture::new();
        fixture.worker.fail(&disk_full_error());
        fixture.worker.clock_offset += 1;
        fixture.worker.check_clock();
        assert_eq!(fixture.progress().epoch, 1);
        for _ in 0..2 {
            fixture.retry();
            assert_eq!(fixture.progress().epoch, 2);
        }
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn an_idle_writer_thread_wakes_up_to_check_its_files() {
        let mut fixture = Fixture::new();
        fs::remove_file(
            fixture
                .directory
                .path()
                .join(crate::snapshot::format::log::FILE_NAME),
        )
        .unwrap();
        fixture.worker.check_files_at = Instant::now();
        fixture.worker.retry_at += Duration::from_secs(3600);
        let mailbox = Arc::clone(&fixture.worker.mailbox);

        let thread = std::thread::spawn(move || fixture.worker.run());
        let failure = fixture.progress.wait_for(|progress| progress.failure.is_some());
        let is_noticed = tokio::time::timeout(Duration::from_secs(60), failure)
            .await
            .is_ok();
        mailbox.stop();
        thread.join().unwrap();

        assert!(is_noticed);
    }
}
