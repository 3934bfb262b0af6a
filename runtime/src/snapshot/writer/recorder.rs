//! The driver's interface to the snapshot. It queues the node's state changes (records) for the writer
//! thread, and reports which of them are on disk.
//!
//! After a failure, the node resends its *full state*, from which the store is rebuilt; each such request begins a
//! new *epoch*. See the [module documentation](crate::snapshot) for the other terms.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use tracing::warn;

use super::mailbox::{Backlog, Mailbox};
use super::worker::{Failure, Progress};
use crate::clock;
use crate::snapshot::format::batch::max_marks;
use crate::snapshot::format::codec::key_tag;
use crate::snapshot::format::leave::{LeaveCause, SeedsHash};
use fyrd_core::bounds::MAX_MEMBERS;
use fyrd_core::node::StoreStatus;
use fyrd_core::node::memory::{Commit, Marks, MemberRecord, Record};
use fyrd_core::serf::Event;
use fyrd_core::time::Time;
use fyrd_keys::Keyring;

/// The maximum number of records that are queued for the writer thread. On overflow, all are dropped, and the
/// store is rebuilt from the node's current state. The limit is twice the maximum number of members, because
/// the removal of a member is also a record.
const MAX_PENDING_RECORDS: usize = 2 * MAX_MEMBERS;

/// How long a write may take before the disk counts as unresponsive. It is shorter than the shortest
/// suspicion timeout, so that a slow disk does not make the node look dead.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(2);

const NOT_RESPONDING: &str = "the disk is not responding";

/// Whether the snapshot is currently being written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Records are being written to the disk.
    Recording,
    /// Writes fail, and records are dropped. The writer thread retries periodically.
    Degraded {
        /// When the failure began.
        since: Time,
        /// The error message of the failure.
        reason: String,
    },
}

/// The state of the snapshot, for `fyrd info` and the metrics.
#[derive(Clone, Debug)]
pub struct Status {
    /// The path of the snapshot.
    pub path: PathBuf,
    /// Whether records are being written.
    pub state: State,
    /// The clocks that are on the disk.
    pub durable: Marks,
    /// The size on the disk.
    pub bytes: u64,
    /// The number of entries: members, queries, and parts of events.
    pub records: u64,
    /// The number of successful flushes.
    pub flushes: u64,
    /// The number of times that the recording was interrupted.
    pub failures: u64,
    /// The time of the last successful flush.
    pub last_flush: Option<Time>,
}

/// A handle through which other tasks read the snapshot's status.
#[derive(Clone, Debug)]
pub struct Watch {
    path: PathBuf,
    progress: watch::Receiver<Progress>,
    backlog: Backlog,
}

impl Watch {
    /// A handle to the stored queue of event handler runs.
    pub fn backlog(&self) -> Backlog {
        self.backlog.clone()
    }

    /// Stores the optional commits so far, so that a crash does not repeat their queries.
    pub fn require_write(&self) {
        self.backlog.0.change(|pending| pending.is_required = true);
    }

    /// Says why the node is about to leave. Without this, a leave is recorded as a retirement.
    pub fn set_leave_cause(&self, cause: LeaveCause) {
        self.backlog.0.change(|pending| {
            if pending.leave_cause != Some(LeaveCause::Retirement) {
                pending.leave_cause = Some(cause);
            }
        });
    }

    /// If writes are failing, triggers a retry now and waits for its result. The driver must keep running
    /// meanwhile, because the retry requests the node's full state.
    pub async fn retry(&self, max_wait: Duration) {
        let mut progress = self.progress.clone();
        let before = progress.borrow().clone();
        if before.failure.is_none() {
            return;
        }
        self.backlog.0.retry_now();
        let tried =
            progress.wait_for(|now| now.failure.is_none() || now.failed_attempts > before.failed_attempts);
        let _ = timeout(max_wait, tried).await;
    }

    /// How long the current retry of a failed disk has been running; zero if there is none.
    pub(crate) fn retrying_for(&self) -> Duration {
        let progress = self.progress.borrow();
        match progress.busy_since {
            Some(since) if progress.failure.is_some() => clock::now().since(since),
            _ => Duration::ZERO,
        }
    }

    /// The current status.
    pub fn status(&self) -> Status {
        let progress = self.progress.borrow();
        let stalled = progress
            .busy_since
            .filter(|since| clock::now().since(*since) > DISK_STALL_TIMEOUT)
            .map(|since| Failure {
                since,
                reason: NOT_RESPONDING.to_owned(),
            });
        let state = match progress.failure.clone().or(stalled) {
            None => State::Recording,
            Some(Failure { since, reason }) => State::Degraded { since, reason },
        };

        Status {
            path: self.path.clone(),
            state,
            durable: progress.durable,
            bytes: progress.bytes,
            records: progress.records,
            flushes: progress.flushes,
            failures: progress.failures,
            last_flush: progress.last_flush,
        }
    }
}

/// Queues the node's records for the writer thread. No method blocks.
///
/// The records of a commit are written together with its clocks, so no record is newer than the clocks on the disk.
/// While the thread is busy, waiting commits are combined into one.
#[derive(Debug)]
pub struct Recorder {
    path: PathBuf,
    mailbox: Arc<Mailbox>,
    progress: watch::Receiver<Progress>,
    /// The number of the last request for the node's full state that was passed on. See [`Progress::epoch`].
    epoch: u64,
    /// True if the queue of records has overflowed and was dropped. The node must then resend its full state.
    overflowed: bool,
    /// The last commit that was reported to the node as stored.
    reported_commit: u64,
    /// False after a failure was reported to the node, until the node is asked for its full state.
    reported_healthy: bool,
    /// The members from before a graceful leave, which the node has not loaded. They stay in the store, as
    /// does the `left` flag, until the node records another member, so that a later start can still rejoin
    /// them.
    former_members: Vec<MemberRecord>,
    /// The seeds at that leave, if it was a stop. They stay with those members, whatever seeds this run has.
    former_stop: Option<SeedsHash>,
    /// True if the node has begun to leave in this run.
    is_leaving: bool,
    /// The tag of the primary key, written with each commit. It starts with the value from the last run.
    pub(in crate::snapshot) key: Option<NonZeroU64>,
    /// Whether the node sends encrypted messages, written with each commit.
    pub(crate) encrypts: Option<bool>,
}

impl Recorder {
    pub(in crate::snapshot) fn new(
        path: PathBuf,
        mailbox: Arc<Mailbox>,
        progress: watch::Receiver<Progress>,
    ) -> Self {
        let durable = progress.borrow().durable;
        let epoch = progress.borrow().epoch;
        mailbox.change(|pending| {
            pending.batch.marks = durable;
            pending.epoch = epoch;
        });

        Recorder {
            path,
            mailbox,
            progress,
            epoch,
            overflowed: false,
            reported_commit: 0,
            reported_healthy: true,
            former_members: Vec::new(),
            former_stop: None,
            is_leaving: false,
            key: None,
            encrypts: None,
        }
    }

    /// Keeps these members from before a graceful leave in the store, although the node has not loaded them.
    pub(in crate::snapshot) fn keep_former_members(
        &mut self,
        members: Vec<MemberRecord>,
        stop: Option<SeedsHash>,
    ) {
        if members.is_empty() {
            return;
        }
        self.mailbox.change(|pending| {
            pending.batch.left = true;
            pending.batch.stop = stop;
        });
        self.former_members = members;
        self.former_stop = stop;
    }

    /// Records that the node has reached another member. From then on, its state replaces any other snapshot that
    /// appears at the path.
    pub fn note_peer_reached(&self) {
        if !self.mailbox.has_reached_peer.swap(true, Ordering::Relaxed) && self.drops_records() {
            self.mailbox.retry_now();
        }
    }

    /// Stores a user event for the handlers. Call this before the commit that marks the event as seen.
    pub fn note_event(&mut self, event: &Arc<Event>) {
        if matches!(**event, Event::User { .. }) {
            Backlog(Arc::clone(&self.mailbox)).edit(|edit| edit.add_unmatched_event(event));
        }
    }

    /// Adds a record. It replaces an earlier record about the same member, event or query.
    pub fn note(&mut self, record: Record) {
        if matches!(record, Record::Member(_)) {
            for member in std::mem::take(&mut self.former_members) {
                self.note(Record::ForgetMember(Arc::clone(&member.facts.name)));
            }
        }
        if self.drops_records() {
            return;
        }

        self.overflowed = self.mailbox.change(|pending| {
            pending.has_uncommitted = true;
            pending.batch.note(record);
            pending.overflowed = pending.batch.len() > MAX_PENDING_RECORDS;
            if pending.overflowed {
                pending.batch.take();
            }
            pending.overflowed
        });
    }

    /// Records which key is the primary one. It is written with the next commit.
    pub(crate) fn note_keyring(&mut self, ring: Option<&Keyring>) {
        self.key = Some(key_tag(ring.map(Keyring::primary)));
    }

    /// Commits the records that were added since the last commit, together with the node's clocks. A commit
    /// with `hurry` is flushed at once, with all earlier commits. Other commits are flushed within 100 ms, but an
    /// optional one waits for the next write if the program has handlers: see [`Watch::require_write`].
    pub fn commit(&mut self, commit: Commit) {
        let drops_records = self.drops_records();
        self.is_leaving |= commit.left;
        self.mailbox.change_with_runs(|pending, runs| {
            pending.batch.key = self.key;
            pending.batch.encrypts = self.encrypts;
            pending.batch.left = self.is_leaving || !self.former_members.is_empty();
            pending.batch.stop = match pending.leave_cause {
                Some(LeaveCause::Retirement) if self.is_leaving => None,
                _ if !self.former_members.is_empty() => self.former_stop,
                Some(LeaveCause::Stop(seeds)) if self.is_leaving => Some(seeds),
                _ => None,
            };
            pending.batch.marks = max_marks(pending.batch.marks, commit.marks);
            pending.batch.marks.event_floor = commit.marks.event_floor;
            if !drops_records {
                pending.has_uncommitted = false;
                pending.last_commit = commit.number;
                pending.is_required |= !commit.is_optional || !runs.has_handlers();
                pending.flush_now |= commit.hurry;
            }
        });
    }

    /// Waits for the next status report for the node. Cancel safe.
    pub async fn next_status(&mut self) -> StoreStatus {
        loop {
            if let Some(status) = self.poll_status() {
                return status;
            }
            // An error means that the thread has ended.
            if self.progress.changed().await.is_err() {
                if self.reported_healthy {
                    self.reported_healthy = false;
                    return StoreStatus::Fails;
                }
                return std::future::pending().await;
            }
        }
    }

    fn poll_status(&mut self) -> Option<StoreStatus> {
        let drops_records = self.drops_records();
        let (stored_commit, epoch) = {
            let progress = self.progress.borrow_and_update();
            (progress.stored_commit, progress.epoch)
        };

        if stored_commit > self.reported_commit {
            self.reported_commit = stored_commit;
            return Some(StoreStatus::Stored(stored_commit));
        }

        if drops_records && self.reported_healthy {
            self.reported_healthy = false;
            return Some(StoreStatus::Fails);
        }

        if epoch > self.epoch {
            self.epoch = epoch;
            self.overflowed = false;
            self.reported_healthy = true;
            self.mailbox.change_with_runs(|pending, runs| {
                pending.batch.take();
                runs.record_all(&mut pending.batch);
                for member in &self.former_members {
                    pending.batch.note(Record::Member(member.clone()));
                }
                // Hold the write back until the node has sent and committed its full state.
                pending.has_uncommitted = true;
                pending.replaces_store = true;
                pending.epoch = epoch;
            });
            return Some(StoreStatus::WantsEverything);
        }
        None
    }

    /// True if records are being dropped, after an overflow or a disk failure, until the node resends its
    /// full state.
    fn drops_records(&self) -> bool {
        self.overflowed || self.progress.borrow().failed_epoch >= self.epoch
    }

    /// Returns a handle through which other tasks can read the status.
    pub fn watch(&self) -> Watch {
        Watch {
            path: self.path.clone(),
            progress: self.progress.clone(),
            backlog: Backlog(Arc::clone(&self.mailbox)),
        }
    }

    /// Writes all commits, and waits until the thread has released the lock. Gives up after `max_wait`. Warns if the
    /// snapshot is out of date.
    pub async fn finish(mut self, max_wait: Duration) {
        self.mailbox.stop();
        let ended = async { while self.progress.changed().await.is_ok() {} };
        let has_ended = timeout(max_wait, ended).await.is_ok();
        let reason = match self.progress.borrow().failure.clone() {
            _ if !has_ended => NOT_RESPONDING.to_owned(),
            Some(failure) => failure.reason,
            None => return,
        };

        warn!(
            target: "serf",
            "snapshot: {} could not be saved at shutdown: {reason}; the next start may have an older state, and run \
             handlers again",
            self.path.display()
        );
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.mailbox.stop();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::super::mailbox::{PendingWrite, Task};
    use super::*;

    struct Fixture {
        recorder: Recorder,
        mailbox: Arc<Mailbox>,
        progress: watch::Sender<Progress>,
    }

    fn fixture() -> Fixture {
        let (progress, view) = watch::channel(Progress::new(Marks::default()));
        let mailbox = Arc::new(Mailbox::default());
        Fixture {
            recorder: Recorder::new(PathBuf::new(), Arc::clone(&mailbox), view),
            mailbox,
            progress,
        }
    }

    impl Fixture {
        /// The writer thread's next task. `is_due` says whether the flush interval has passed.
        fn next(&self, is_due: bool) -> Task {
            let now = Instant::now();
            let due = if is_due {
                now
            } else {
                now + Duration::from_secs(3600)
            };
            self.mailbox.next_task(due, now)
        }

        fn pending(&self) -> Option<PendingWrite> {
            match self.next(true) {
                Task::Write(pending) => Some(*pending),
                _ => None,
            }
        }
    }

    fn commit(number: u64) -> Commit {
        Commit {
            number,
            ..Commit::default()
        }
    }

    fn optional_commit(number: u64) -> Commit {
        Commit {
            is_optional: true,
            ..commit(number)
        }
    }

    #[test]
    fn commits_are_merged_until_the_writer_thread_takes_them() {
        let mut fixture = fixture();
        fixture.recorder.note(Record::Query((1, 1)));
        assert!(fixture.pending().is_none(), "no commit has closed it");
        fixture.recorder.commit(commit(1));

        fixture.recorder.note(Record::ForgetQueries(1));
        fixture.recorder.note(Record::Query((1, 9)));
        assert!(fixture.pending().is_none(), "there are records behind the commit");

        fixture.recorder.commit(commit(2));
        let pending = fixture.pending().unwrap();
        let slot = &pending.batch.queries[&1];
        assert!(pending.last_commit == 2 && slot.clears_stored && slot.seen.iter().eq([&9]));
        assert!(fixture.pending().is_none());

        fixture.recorder.commit(commit(2));
        assert!(fixture.pending().is_none(), "the thread has that commit");
    }

    #[test]
    fn only_an_urgent_commit_or_shutdown_flushes_before_the_interval() {
        let mut fixture = fixture();
        fixture.recorder.commit(commit(1));
        assert!(matches!(fixture.next(false), Task::Idle));

        fixture.recorder.commit(Commit {
            hurry: true,
            ..commit(1)
        });
        assert!(matches!(fixture.next(false), Task::Write(pending) if pending.last_commit == 1));

        fixture.recorder.commit(commit(2));
        drop(fixture.recorder);
        let next =
            |mailbox: &Mailbox| mailbox.next_task(Instant::now() + Duration::from_secs(3600), Instant::now());
        assert!(matches!(next(&fixture.mailbox), Task::Write(pending) if pending.last_commit == 2));
        assert!(matches!(next(&fixture.mailbox), Task::Stop));
    }

    #[test]
    fn an_optional_commit_waits_for_a_delivery_a_required_commit_or_the_stop() {
        let triggers: [fn(&mut Fixture); 3] = [
            |fixture| fixture.recorder.watch().require_write(),
            |fixture| fixture.recorder.commit(commit(2)),
            |fixture| fixture.mailbox.stop(),
        ];
        for trigger in triggers {
            let mut fixture = fixture();
            fixture.recorder.watch().backlog().edit(|edit| edit.open());
            fixture.recorder.note(Record::Query((1, 1)));
            fixture.recorder.commit(optional_commit(1));
            assert!(fixture.pending().is_none());

            trigger(&mut fixture);
            assert_eq!(fixture.pending().unwrap().batch.len(), 1);
        }
    }

    /// The library does not say which queries its listeners get.
    #[test]
    fn a_program_without_handlers_writes_optional_commits_too() {
        let mut fixture = fixture();
        fixture.recorder.commit(optional_commit(1));
        assert!(fixture.pending().is_some());
    }

    #[tokio::test]
    async fn a_record_queue_overflow_requests_the_full_state() {
        let mut fixture = fixture();
        for name in 0..=MAX_PENDING_RECORDS {
            fixture
                .recorder
                .note(Record::ForgetMember(name.to_string().into()));
        }
        fixture.recorder.commit(commit(1));

        assert_eq!(fixture.recorder.next_status().await, StoreStatus::Fails);
        assert!(matches!(fixture.next(true), Task::RequestFullState));
        assert!(matches!(fixture.next(true), Task::Idle));

        fixture.progress.send_modify(|progress| progress.epoch += 1);
        assert_eq!(fixture.recorder.next_status().await, StoreStatus::WantsEverything);
        assert_eq!(fixture.recorder.poll_status(), None);

        fixture.recorder.note(Record::Query((2, 1)));
        fixture.recorder.commit(commit(2));
        let pending = fixture.pending().unwrap();
        assert!(pending.replaces_store && pending.batch.len() == 1);
    }

    #[tokio::test]
    async fn a_failure_or_exit_of_the_writer_thread_is_reported_once() {
        let mut fixture = fixture();
        let status = |fixture: &Fixture| fixture.recorder.watch().status().state;
        assert_eq!(status(&fixture), State::Recording);

        fixture
            .progress
            .send_modify(|progress| progress.fail("full".into()));
        assert_eq!(fixture.recorder.next_status().await, StoreStatus::Fails);
        assert_eq!(fixture.recorder.poll_status(), None);
        fixture.recorder.note(Record::Query((1, 1)));
        fixture.recorder.commit(commit(1));
        assert!(matches!(status(&fixture), State::Degraded { .. }) && fixture.pending().is_none());

        fixture.progress.send_modify(|progress| progress.epoch += 1);
        assert_eq!(fixture.recorder.next_status().await, StoreStatus::WantsEverything);
        fixture.recorder.commit(commit(2));
        let whole = fixture.pending().unwrap();
        assert!(whole.replaces_store && whole.epoch == 2 && whole.batch.len() == 0);

        fixture.progress.send_modify(|progress| progress.failure = None);
        assert_eq!(status(&fixture), State::Recording);

        let long_ago = clock::now() - DISK_STALL_TIMEOUT * 2;
        fixture
            .progress
            .send_modify(|progress| progress.busy_since = Some(long_ago));
        assert!(
            matches!(status(&fixture), State::Degraded { .. }),
            "the disk hangs"
        );

        drop(fixture.progress);
        assert_eq!(fixture.recorder.next_status().await, StoreStatus::Fails);
        fixture.recorder.finish(Duration::from_secs(60)).await;
    }

    #[test]
    fn a_rebuilt_store_remembers_a_graceful_leave() {
        let mut fixture = fixture();
        fixture.recorder.commit(Commit {
            left: true,
            ..commit(1)
        });
        assert!(fixture.pending().unwrap().batch.left);

        fixture.progress.send_modify(|progress| progress.epoch += 1);
        assert_eq!(fixture.recorder.poll_status(), Some(StoreStatus::WantsEverything));
        fixture.recorder.commit(commit(2));
        assert!(fixture.pending().unwrap().batch.left);
    }

    /// The exception is `event_floor`, the lowest Lamport time at which an event is still accepted.
    #[test]
    fn stored_clocks_never_decrease() {
        let mut fixture = fixture();
        let all = |at: u32| Marks {
            incarnation: at,
            member: at.into(),
            event: at.into(),
            query: at.into(),
            event_floor: at.into(),
            query_floor: at.into(),
        };

        for (number, at) in [(1, 5), (2, 3)] {
            fixture.recorder.commit(Commit {
                marks: all(at),
                ..commit(number)
            });
            let expected = Marks {
                event_floor: at.into(),
                ..all(5)
            };
            assert_eq!(fixture.pending().unwrap().batch.marks, expected);
        }
    }

    #[tokio::test]
    async fn a_retry_returns_once_the_write_attempt_succeeds_or_fails() {
        let fail: fn(&mut Progress) = |progress| progress.fail("full".to_owned());
        for result in [fail, |progress| progress.failure = None] {
            let fixture = fixture();
            let watch = fixture.recorder.watch();
            let hour = Duration::from_secs(3600);
            assert!(timeout(Duration::ZERO, watch.retry(hour)).await.is_ok());
            assert!(matches!(fixture.next(true), Task::Idle));

            fixture.progress.send_modify(fail);
            let mut retry = std::pin::pin!(watch.retry(hour));
            assert!(timeout(Duration::ZERO, &mut retry).await.is_err());
            assert!(matches!(fixture.next(true), Task::Retry));

            fixture.progress.send_modify(result);
            assert!(timeout(Duration::ZERO, retry).await.is_ok());
        }
    }

    #[test]
    fn retry_duration_is_zero_unless_a_write_has_failed() {
        for has_failed in [false, true] {
            let fixture = fixture();
            fixture.progress.send_modify(|progress| {
                if has_failed {
                    progress.fail("full".to_owned());
                }
                progress.busy_since = Some(Time::ZERO);
            });
            assert_eq!(
                fixture.recorder.watch().retrying_for() > Duration::ZERO,
                has_failed
            );
        }
    }
}
