//! Runs this host's pending once jobs before it leaves the cluster (docs/handlers.md#when-the-owner-leaves).
//!
//! Peers assign a job to the host that was its owner when the event arrived, and a host that leaves may never
//! return. So its jobs cannot wait in the snapshot for a restart, as other queued runs do.
//!
//! See [`crate::events`] for the terms *once job* and *owner*.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::schedule::Schedule;
use super::{Handlers, SHUTDOWN_POLL_INTERVAL};

/// The longest time for which once jobs delay the leave. They can still start after it, but can no longer
/// send events.
const ONCE_JOBS_TIMEOUT: Duration = Duration::from_secs(3);

/// The minimum time between the start of a once job and the leave. A peer that learns of the leave before it
/// receives the job's event picks another owner, and the job runs twice.
const MIN_DELAY_AFTER_JOB_START: Duration = Duration::from_millis(500);

/// Tracks the once jobs that run while this host is leaving the cluster.
#[derive(Debug, Default)]
pub(super) struct LeaveProgress {
    phase: watch::Sender<Phase>,
    /// The number of running once jobs that started after the leave began. Earlier jobs do not count, because
    /// one of them may have requested the leave and be waiting for it.
    running_jobs: Cell<usize>,
    last_job_start: Cell<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    NotLeaving,
    /// The event loop has yet to deliver the user events that it holds for coalescing.
    FlushingCoalescedEvents,
    RunningJobs,
}

impl LeaveProgress {
    pub fn has_begun(&self) -> bool {
        *self.phase.borrow() != Phase::NotLeaving
    }

    pub fn record_job_start(&self) {
        self.running_jobs.update(|running| running + 1);
        self.last_job_start.set(Some(Instant::now()));
    }

    pub fn record_job_exit(&self) {
        self.running_jobs.update(|running| running - 1);
    }

    fn must_wait_for_jobs(&self) -> bool {
        self.running_jobs.get() > 0
            || self
                .last_job_start
                .get()
                .is_some_and(|start| start.elapsed() < MIN_DELAY_AFTER_JOB_START)
    }

    async fn wait_for_phase(&self, phase: Phase) {
        // This cannot fail, because the sender outlives the wait.
        let _ = self.phase.subscribe().wait_for(|now| *now == phase).await;
    }
}

impl Handlers {
    /// Begins a leave: queued once jobs, and the runs ahead of them, may still start during the shutdown.
    /// Call this before [`Handlers::begin_shutdown`].
    pub fn begin_leave(&self) {
        if self.shared.leave.has_begun() {
            return;
        }
        self.shared
            .leave
            .phase
            .send_replace(Phase::FlushingCoalescedEvents);
        let active = self.active.borrow();
        let jobs = active
            .iter()
            .filter(|handler| handler.spec.conditions.once.is_some());
        let lanes = jobs.map(|handler| handler.lane.clone()).collect();
        self.shared
            .update_schedule(|schedule| schedule.exempt_from_shutdown(lanes));
    }

    /// Records that no restart is expected after this leave, so that the runs for departures start before the
    /// exit. Call this before [`Handlers::begin_shutdown`].
    pub(crate) fn retire(&self) {
        self.shared.update_schedule(Schedule::retire);
    }

    /// Waits until a leave begins. The event loop must then deliver the user events that it holds for
    /// coalescing, and call [`Handlers::confirm_coalescing_flushed`].
    pub(crate) async fn wait_for_flush_request(&self) {
        self.shared
            .leave
            .wait_for_phase(Phase::FlushingCoalescedEvents)
            .await;
    }

    /// Records that the event loop has delivered the user events that it held, so all once jobs are now
    /// queued.
    pub(crate) fn confirm_coalescing_flushed(&self) {
        self.shared.leave.phase.send_replace(Phase::RunningJobs);
    }

    /// Waits, with a timeout, until this host's once jobs have finished and the leave may be announced. A
    /// host without jobs does not wait.
    pub(crate) async fn wait_for_once_jobs(&self) {
        let leave = &self.shared.leave;
        let finished = async {
            leave.wait_for_phase(Phase::RunningJobs).await;
            while self.has_queued_once_jobs() || leave.must_wait_for_jobs() {
                sleep(SHUTDOWN_POLL_INTERVAL).await;
            }
        };
        let _ = timeout(ONCE_JOBS_TIMEOUT, finished).await;
    }

    fn has_queued_once_jobs(&self) -> bool {
        let active = self.active.borrow();
        let mut jobs = active
            .iter()
            .filter(|handler| handler.spec.conditions.once.is_some());
        jobs.any(|handler| handler.queue_usage.has_user_events())
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::Order;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, member_event, stored_run_of, user_event,
    };
    use fyrd_core::serf::{Answer, Command};
    use fyrd_runtime::snapshot::Stage;

    /// Begins a leave as the agent does on SIGINT.
    fn begin_leave_by_signal(host: &TestHost) {
        host.handlers.begin_leave();
        assert!(host.handlers.begin_shutdown());
        host.handlers.confirm_coalescing_flushed();
    }

    async fn may_leave(host: &TestHost) -> bool {
        timeout(Duration::ZERO, host.handlers.wait_for_once_jobs())
            .await
            .is_ok()
    }

    /// A run of another handler that is queued behind it does not start, and stays in the snapshot.
    #[tokio::test(flavor = "local")]
    async fn leave_waits_for_a_once_handler_to_run() {
        let plain = handler_spec(json!({"command": "true"}));
        let job = handler_spec(json!({"command": "true job", "once": "majority"}));
        let host = TestHost::start("a", ClusterState::Single, &[&job, &plain]).await;
        begin_leave_by_signal(&host);
        assert!(may_leave(&host).await);
        let began = Instant::now();
        host.deliver(&user_event(1)).await;
        host.handlers.wait_for_once_jobs().await;
        assert!(began.elapsed() >= MIN_DELAY_AFTER_JOB_START);
        assert_eq!(
            (host.settle().await, host.stored_stages()),
            (1, vec![Stage::Waiting])
        );
        assert_eq!(host.handlers.statistics()[&job.text].succeeded, 1);
        host.stop().await;
    }

    /// During a leave, a run must be retried if its script is killed, or if it is a once job that fails.
    #[tokio::test(flavor = "local")]
    async fn run_that_must_be_retried_after_a_leave_postpones_the_runs_behind_it() {
        use Order::{Independent, Sequential};
        // Each of two events triggers a handler without `once`, and then one with it.
        for row @ (order, is_signal, fetch, migrate, succeeded, stored) in [
            (Sequential, true, "true", "true job", 4, 0),
            (Sequential, true, "false", "true job", 2, 0),
            (Sequential, false, "false", "true job", 2, 0),
            (Sequential, true, "kill -USR1 $$", "true job", 2, 0),
            (Sequential, true, "kill -TERM $$", "true job", 0, 4),
            (Sequential, false, "kill -KILL $$", "true job", 0, 4),
            (Sequential, true, "true", "false job", 1, 3),
            (Independent, true, "true", "true job", 2, 2),
            (Independent, false, "false", "true job", 2, 0),
            (Independent, false, "true", "false job", 2, 2),
        ] {
            let host = TestHost::start("a", ClusterState::Single, &[]).await;
            let specs = [
                json!({"command": fetch}),
                json!({"command": migrate, "once": "yes"}),
            ];
            host.handlers
                .replace_configured(specs.map(handler_spec).into(), order, None);

            host.handlers.begin_leave();
            if is_signal {
                begin_leave_by_signal(&host);
            }
            host.deliver(&user_event(1)).await;
            host.deliver(&user_event(2)).await;

            let expected = (succeeded, vec![Stage::Waiting; stored]);
            assert_eq!((host.settle().await, host.stored_stages()), expected, "{row:?}");
            host.stop().await;
        }
    }

    /// The run for the user event stays in the snapshot. Only the run for the member event starts.
    #[tokio::test(flavor = "local")]
    async fn leave_does_not_wait_if_no_once_handler_matches_an_event() {
        let plain = handler_spec(json!({"command": "true"}));
        let job = handler_spec(json!({"command": "true job", "on": "user:other", "once": "yes"}));
        let host = TestHost::start("a", ClusterState::Single, &[&plain, &job]).await;
        begin_leave_by_signal(&host);
        host.deliver(&user_event(1)).await;
        host.deliver(&member_event()).await;
        assert!(may_leave(&host).await);
        assert_eq!(
            (host.settle().await, host.stored_stages()),
            (1, vec![Stage::Waiting])
        );
        assert_eq!(host.handlers.queued_run_count(), 0);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn timeout_of_an_earlier_handler_does_not_block_a_once_handler_during_a_leave() {
        let plain = handler_spec(json!({"command": "sleep 60", "timeout": "10ms"}));
        let job = handler_spec(json!({"command": "true", "once": "yes"}));
        let host = TestHost::start("a", ClusterState::Single, &[&plain, &job]).await;
        begin_leave_by_signal(&host);
        host.deliver(&user_event(1)).await;
        assert_eq!((host.settle().await, host.stored_stages()), (1, vec![]));
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn failed_once_run_is_not_retried_outside_a_leave() {
        for command in ["false", "kill -TERM $$"] {
            let job = handler_spec(json!({"command": command, "once": "yes"}));
            let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
            host.deliver(&user_event(1)).await;
            assert_eq!(
                (host.settle().await, host.stored_stages()),
                (0, vec![]),
                "{command}"
            );
            host.stop().await;
        }
    }

    /// Only such a run also stays queued in the snapshot, so that a restart can retry it.
    #[tokio::test(flavor = "local")]
    async fn leave_waits_only_for_once_runs_that_started_after_it_began() {
        for is_started_by_leave in [true, false] {
            let host = TestHost::start("a", ClusterState::Single, &[]).await;
            host.reload(&[&handler_spec(
                json!({"command": host.slow_command(), "once": "yes"}),
            )]);

            if is_started_by_leave {
                begin_leave_by_signal(&host);
            }
            host.deliver(&user_event(1)).await;
            host.wait_for_slow_command().await;
            begin_leave_by_signal(&host);
            host.handlers.shared.leave.last_job_start.take();

            assert_eq!(may_leave(&host).await, !is_started_by_leave);
            assert_eq!(
                host.stored_stages().contains(&Stage::Waiting),
                is_started_by_leave
            );
            host.stop().await;
        }
    }

    /// The handler needs a majority, so the host must also still count towards the quorum.
    #[tokio::test(flavor = "local")]
    async fn host_that_has_left_still_runs_its_once_handlers() {
        let job = handler_spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        begin_leave_by_signal(&host);
        let event = user_event(1);
        let reserved = host.handlers.reserve_runs(&event).await;
        assert_eq!(host.node.handle.command(Command::Leave).await, Ok(Answer::Done));
        host.handlers.handle(&event, reserved).await;
        host.deliver(&user_event(2)).await;
        assert_eq!((host.settle().await, host.stored_stages()), (2, vec![]));
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn once_run_does_not_overtake_a_run_postponed_until_the_restart() {
        let job = handler_spec(json!({"command": "true", "once": "majority"}));
        // The first run waits for the agent to be ready.
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        host.resume(stored_run_of(&job, Stage::Waiting));
        begin_leave_by_signal(&host);
        // A second request to leave changes nothing.
        begin_leave_by_signal(&host);
        host.deliver(&user_event(2)).await;
        assert_eq!((host.settle().await, host.stored_stages().len()), (0, 2));
        host.stop().await;

        // The first run finds no quorum.
        let host = TestHost::start("a", ClusterState::MostlyFailed, &[&job]).await;
        host.become_ready();
        begin_leave_by_signal(&host);
        host.resume(stored_run_of(&job, Stage::NeedsQuorum));
        host.resume(stored_run_of(&job, Stage::Waiting));
        assert_eq!((host.settle().await, host.stored_stages().len()), (0, 2));
        host.stop().await;
    }

    /// Nor does it wait for a once job of a user event that has already finished.
    #[tokio::test(flavor = "local")]
    async fn leave_does_not_wait_for_once_handlers_of_member_events() {
        let host = TestHost::start("a", ClusterState::Single, &[]).await;
        let quick = handler_spec(json!({"command": "true", "on": "user", "once": "yes"}));
        let slow = handler_spec(json!({"command": host.slow_command(), "on": "member-leave", "once": "yes"}));
        host.reload(&[&quick, &slow]);
        begin_leave_by_signal(&host);
        host.deliver(&user_event(1)).await;
        assert_eq!(host.settle().await, 1);
        // Skips the minimum delay after the start of a job.
        host.handlers.shared.leave.last_job_start.take();
        host.deliver(&member_event()).await;
        host.wait_for_slow_command().await;
        // A second request to leave does not wait for the event loop again.
        host.handlers.begin_leave();
        assert!(may_leave(&host).await);
        host.stop().await;
    }
}
