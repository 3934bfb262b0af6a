//! Passes the node's state changes (records) from the driver to the writer thread. Neither blocks the other:
//! the lock is held only while the driver adds a record, or the thread takes all records.
//!
//! See the [module documentation](crate::snapshot) for commit and run.

use std::mem;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::backlog::{Edit, Runs};
use crate::snapshot::format::batch::Batch;
use crate::snapshot::format::leave::LeaveCause;
use crate::snapshot::format::runs::Stage;

/// How long the write of a queued run waits for the run's start, so that one flush stores both.
const RUN_START_WAIT: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(in crate::snapshot) struct Mailbox {
    pending: Mutex<PendingWrite>,
    /// The stored runs of event handlers. Lock this only while holding the lock of `pending`.
    runs: Mutex<Runs>,
    changed: Condvar,
    /// True once the node has reached another member in this run.
    pub has_reached_peer: AtomicBool,
}

/// The handle through which event handlers persist their queued runs. No method waits for the disk.
#[derive(Clone, Debug)]
pub struct Backlog(pub(in crate::snapshot) Arc<Mailbox>);

impl Backlog {
    /// Edits the stored runs atomically. `change` must not block, because it holds a lock that the writer
    /// thread needs.
    pub fn edit<T>(&self, change: impl FnOnce(&mut Edit<'_>) -> T) -> T {
        self.0.change_with_runs(|pending, runs| {
            change(&mut Edit {
                runs,
                batch: &mut pending.batch,
                flush_now: &mut pending.flush_now,
                waiters: &mut pending.waiters,
            })
        })
    }
}

/// The records of all waiting commits, combined into one.
#[derive(Debug, Default)]
pub(in crate::snapshot) struct PendingWrite {
    pub batch: Batch,
    /// The number of the last commit in the write.
    pub last_commit: u64,
    /// False while the write has only optional commits, whose queries no handler or subscriber has got.
    pub is_required: bool,
    /// True if the write has records that came after the last commit.
    pub has_uncommitted: bool,
    /// The number of the last request for the node's full state. See
    /// [`Progress::epoch`](super::worker::Progress::epoch).
    pub epoch: u64,
    /// True if the write holds all records of the node and replaces the whole store.
    pub replaces_store: bool,
    /// True if the write must skip the flush interval, for example because outgoing messages wait for it.
    pub flush_now: bool,
    /// Dropped once the write has ended, which wakes the receivers.
    pub waiters: Vec<oneshot::Sender<()>>,
    /// True if the queued records exceeded their limit, and were dropped.
    pub overflowed: bool,
    /// The number of the last commit that the thread has taken.
    pub taken_commit: u64,
    /// True if the thread should retry a failed disk without waiting for the next regular attempt.
    pub retry_now: bool,
    /// True once the thread has been told to stop.
    pub is_stopping: bool,
    /// Why the node is about to leave, if its user has said so.
    pub leave_cause: Option<LeaveCause>,
}

/// What the writer thread must do next.
pub(in crate::snapshot) enum Task {
    Write(Box<PendingWrite>),
    /// Ask the node for all its records.
    RequestFullState,
    /// Try a failed disk again.
    Retry,
    /// The deadline has passed without any work.
    Idle,
    Stop,
}

impl PendingWrite {
    fn is_ready(&self) -> bool {
        // Results cost no flush of their own, except at a stop.
        let has_last_results = self.is_stopping && !self.batch.results.is_empty();
        let has_commit = self.last_commit > self.taken_commit && (self.is_required || self.is_stopping);
        (has_commit || !self.batch.runs.is_empty() || has_last_results)
            && !self.has_uncommitted
            && !self.overflowed
    }

    fn is_urgent(&self) -> bool {
        self.is_stopping || self.overflowed || (self.flush_now && self.is_ready())
    }

    /// The time for a write that is ready since `now`, and not urgent.
    fn due(&self, now: Instant, flush_at: Instant) -> Instant {
        let mut runs = self.batch.runs.values().flatten();
        if runs.any(|run| !matches!(run.stage, Stage::Started(_))) {
            flush_at.max(now + RUN_START_WAIT)
        } else {
            flush_at
        }
    }
}

impl Mailbox {
    pub fn new(runs: Runs) -> Mailbox {
        Mailbox {
            runs: Mutex::new(runs),
            ..Mailbox::default()
        }
    }

    fn runs(&self) -> MutexGuard<'_, Runs> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, PendingWrite> {
        // The lock stays usable after a panic, because no panic can leave a half-changed value.
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the pending write. Wakes the thread if the change gives it something to do.
    pub fn change<T>(&self, change: impl FnOnce(&mut PendingWrite) -> T) -> T {
        let mut pending = self.lock();
        let before = (pending.is_ready(), pending.is_urgent());
        let result = change(&mut pending);
        if (pending.is_ready(), pending.is_urgent()) > before {
            self.changed.notify_one();
        }
        result
    }

    /// Like [`Mailbox::change`], but also gives access to the stored runs of event handlers.
    pub fn change_with_runs<T>(&self, change: impl FnOnce(&mut PendingWrite, &mut Runs) -> T) -> T {
        self.change(|pending| change(pending, &mut self.runs()))
    }

    /// Tells the writer thread to retry a failed disk now.
    pub fn retry_now(&self) {
        self.lock().retry_now = true;
        self.changed.notify_one();
    }

    /// Tells the writer thread to exit after it has written the pending commits.
    pub fn stop(&self) {
        self.change(|pending| pending.is_stopping = true);
    }

    /// Waits for the next task, at most until `deadline`. A write that is not urgent is delayed until
    /// `flush_at`, and by [`RUN_START_WAIT`] if it has a queued run.
    pub fn next_task(&self, flush_at: Instant, deadline: Instant) -> Task {
        let mut pending = self.lock();
        let mut due = None;
        loop {
            let now = Instant::now();
            let is_ready = pending.is_ready();
            let is_urgent = pending.is_urgent();

            if mem::take(&mut pending.overflowed) {
                return Task::RequestFullState;
            }
            if mem::take(&mut pending.retry_now) {
                return Task::Retry;
            }

            let write_at = is_ready.then(|| *due.get_or_insert_with(|| pending.due(now, flush_at)));
            if write_at.is_some_and(|at| is_urgent || now >= at) {
                let rest = PendingWrite {
                    last_commit: pending.last_commit,
                    taken_commit: pending.last_commit,
                    epoch: pending.epoch,
                    is_stopping: pending.is_stopping,
                    leave_cause: pending.leave_cause,
                    ..PendingWrite::default()
                };
                let taken = mem::replace(&mut *pending, rest);
                pending.batch.marks = taken.batch.marks;
                pending.batch.left = taken.batch.left;
                pending.batch.stop = taken.batch.stop;
                self.runs().mark_all_written();
                return Task::Write(Box::new(taken));
            }

            if pending.is_stopping {
                return Task::Stop;
            }

            let deadline = write_at.map_or(deadline, |at| at.min(deadline));
            if now >= deadline {
                return Task::Idle;
            }
            let waited = self.changed.wait_timeout(pending, deadline - now);
            pending = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::{Payload, Run, RunId};

    fn run(stage: Stage) -> Run {
        Run {
            handler: None,
            stage,
            ltime: 1,
            name: "deploy".to_owned(),
            payload: Payload::Owned(Vec::new()),
            origin: None,
        }
    }

    /// Returns true if the thread gets a write within this time.
    fn writes_within(backlog: &Backlog, limit: Duration) -> bool {
        let now = Instant::now();
        matches!(backlog.0.next_task(now, now + limit), Task::Write(_))
    }

    #[test]
    fn a_run_that_starts_at_once_shares_one_flush_with_its_event() {
        let backlog = Backlog(Arc::default());
        let id = backlog.edit(|edit| edit.add(run(Stage::Waiting))).unwrap();
        assert!(!writes_within(&backlog, Duration::ZERO));

        backlog.edit(|edit| edit.replace(id, run(Stage::Started(None))));
        assert!(writes_within(&backlog, Duration::ZERO));
    }

    #[test]
    fn a_run_that_stays_queued_is_written_too() {
        let backlog = Backlog(Arc::default());
        backlog.edit(|edit| edit.add(run(Stage::Waiting)));
        assert!(writes_within(&backlog, Duration::from_secs(60)));
    }

    #[test]
    fn a_change_to_handler_runs_is_written_without_a_commit() {
        let mailbox = Mailbox::default();
        mailbox.change(|pending| pending.batch.runs.insert(RunId(0), None));
        let now = Instant::now();
        assert!(matches!(mailbox.next_task(now, now), Task::Write(_)));
    }

    /// [`Mailbox::change`] wakes the thread when the write becomes urgent.
    #[test]
    fn uncommitted_records_wake_the_writer_only_when_their_queue_overflows() {
        let mut pending = PendingWrite {
            has_uncommitted: true,
            flush_now: true,
            ..PendingWrite::default()
        };
        assert!(!pending.is_urgent());
        pending.overflowed = true;
        assert!(pending.is_urgent());
    }
}
