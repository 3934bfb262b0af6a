//! Runs this host's `once` jobs when it leaves (docs/handlers.md#when-the-owner-leaves).
//!
//! Peers go by the owner at the arrival of an event, and a host that leaves may never return. So its jobs cannot wait
//! for the next agent, as other stored runs do.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Handlers, START_POLL};

/// The longest time for which jobs delay the leave. They can still start after it, but no longer send events.
const JOBS_TIMEOUT: Duration = Duration::from_secs(3);

/// The least time from the start of a job to the leave. A peer that learns of the leave before it has the job's event
/// picks another owner, and the job runs twice.
const HEAD_START: Duration = Duration::from_millis(500);

/// The progress of the handlers in a leave.
#[derive(Debug, Default)]
pub(super) struct Leave {
    phase: watch::Sender<Phase>,
    /// The jobs that have started since the leave began, and still run. An earlier one may be waiting for the leave.
    running: Cell<usize>,
    last_start: Cell<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Staying,
    /// The event loop has yet to deliver the user events that it holds.
    EndingCoalescing,
    RunningJobs,
}

impl Leave {
    pub fn has_begun(&self) -> bool {
        *self.phase.borrow() != Phase::Staying
    }

    pub fn note_start(&self) {
        self.running.update(|running| running + 1);
        self.last_start.set(Some(Instant::now()));
    }

    pub fn note_exit(&self) {
        self.running.update(|running| running - 1);
    }

    fn is_delayed(&self) -> bool {
        self.running.get() > 0
            || self
                .last_start
                .get()
                .is_some_and(|start| start.elapsed() < HEAD_START)
    }

    async fn reaches(&self, phase: Phase) {
        // This cannot fail, because the sender outlives the wait.
        let _ = self.phase.subscribe().wait_for(|now| *now == phase).await;
    }
}

impl Handlers {
    /// Lets the stored runs of handlers with `once` start during the shutdown, after those ahead of them. Call this before
    /// [`Handlers::suspend`].
    pub fn begin_leave(&self) {
        if self.shared.leave.has_begun() {
            return;
        }
        self.shared.leave.phase.send_replace(Phase::EndingCoalescing);
        let active = self.active.borrow();
        let jobs = active.iter().filter(|handler| handler.spec.rule.once.is_some());
        let lanes = jobs.map(|handler| handler.lane.clone()).collect();
        self.shared
            .change_schedule(|schedule| schedule.finish_in_shutdown(lanes));
    }

    /// Waits until the event loop must deliver the user events that it holds, and call [`Handlers::note_coalescing_ended`].
    pub async fn coalescing_must_end(&self) {
        self.shared.leave.reaches(Phase::EndingCoalescing).await;
    }

    /// See [`Handlers::coalescing_must_end`].
    pub fn note_coalescing_ended(&self) {
        self.shared.leave.phase.send_replace(Phase::RunningJobs);
    }

    /// Waits until the leave may be announced. A host without jobs does not wait.
    pub async fn finish_jobs(&self) {
        let leave = &self.shared.leave;
        let finished = async {
            leave.reaches(Phase::RunningJobs).await;
            while self.has_waiting_jobs() || leave.is_delayed() {
                sleep(START_POLL).await;
            }
        };
        let _ = timeout(JOBS_TIMEOUT, finished).await;
    }

    fn has_waiting_jobs(&self) -> bool {
        let active = self.active.borrow();
        let mut jobs = active.iter().filter(|handler| handler.spec.rule.once.is_some());
        jobs.any(|handler| handler.waiting.has_user_events())
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::Order;
    use crate::events::handlers::test_host::{Cluster, TestHost, member_event, run_of, spec, user_event};
    use fyrd_core::serf::{Answer, Command};
    use fyrd_runtime::snapshot::Stage;

    /// Begins a leave as a signal does.
    fn interrupt(host: &TestHost) {
        host.handlers.begin_leave();
        assert!(host.handlers.suspend());
        host.handlers.note_coalescing_ended();
    }

    async fn may_leave(host: &TestHost) -> bool {
        timeout(Duration::ZERO, host.handlers.finish_jobs()).await.is_ok()
    }

    #[tokio::test(flavor = "local")]
    async fn a_leave_runs_jobs_with_a_head_start_and_keeps_later_runs_stored() {
        let plain = spec(json!({"command": "true"}));
        let job = spec(json!({"command": "true job", "once": "majority"}));
        let host = TestHost::start("a", Cluster::Single, &[&job, &plain]).await;
        interrupt(&host);
        assert!(may_leave(&host).await);
        let began = Instant::now();
        host.deliver(&user_event(1)).await;
        host.handlers.finish_jobs().await;
        assert!(began.elapsed() >= HEAD_START);
        assert_eq!((host.settle().await, host.stored()), (1, vec![Stage::Waiting]));
        assert_eq!(host.handlers.statistics()[&job.text].done, 1);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_job_follows_the_runs_ahead_of_it_and_an_unfinished_one_keeps_the_rest_queued() {
        use Order::{Independent, Sequential};
        // Each of two events has a plain run, and then a job.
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
            let host = TestHost::start("a", Cluster::Single, &[]).await;
            let specs = [
                json!({"command": fetch}),
                json!({"command": migrate, "once": "yes"}),
            ];
            host.handlers.replace(specs.map(spec).into(), order, None);
            host.handlers.begin_leave();
            if is_signal {
                interrupt(&host);
            }
            host.deliver(&user_event(1)).await;
            host.deliver(&user_event(2)).await;
            let expected = (succeeded, vec![Stage::Waiting; stored]);
            assert_eq!((host.settle().await, host.stored()), expected, "{row:?}");
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn a_leave_without_jobs_starts_no_stored_run_and_waits_for_none() {
        let plain = spec(json!({"command": "true"}));
        let job = spec(json!({"command": "true job", "on": "user:other", "once": "yes"}));
        let host = TestHost::start("a", Cluster::Single, &[&plain, &job]).await;
        interrupt(&host);
        host.deliver(&user_event(1)).await;
        host.deliver(&member_event()).await;
        assert!(may_leave(&host).await);
        assert_eq!((host.settle().await, host.stored()), (1, vec![Stage::Waiting]));
        assert_eq!(host.handlers.waiting(), 0);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_run_that_times_out_in_a_leave_does_not_hold_up_a_job() {
        let plain = spec(json!({"command": "sleep 60", "timeout": "10ms"}));
        let job = spec(json!({"command": "true", "once": "yes"}));
        let host = TestHost::start("a", Cluster::Single, &[&plain, &job]).await;
        interrupt(&host);
        host.deliver(&user_event(1)).await;
        assert_eq!((host.settle().await, host.stored()), (1, vec![]));
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_job_that_fails_or_is_killed_outside_a_leave_is_not_repeated() {
        for command in ["false", "kill -TERM $$"] {
            let job = spec(json!({"command": command, "once": "yes"}));
            let host = TestHost::start("a", Cluster::Single, &[&job]).await;
            host.deliver(&user_event(1)).await;
            assert_eq!((host.settle().await, host.stored()), (0, vec![]), "{command}");
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn only_a_job_that_the_leave_has_started_delays_it_and_stays_queued() {
        for is_started_by_leave in [true, false] {
            let host = TestHost::start("a", Cluster::Single, &[]).await;
            host.reload(&[&spec(json!({"command": host.slow_command(), "once": "yes"}))]);
            if is_started_by_leave {
                interrupt(&host);
            }
            host.deliver(&user_event(1)).await;
            host.slow_command_started().await;
            interrupt(&host);
            host.handlers.shared.leave.last_start.take();
            assert_eq!(may_leave(&host).await, !is_started_by_leave);
            assert_eq!(host.stored().contains(&Stage::Waiting), is_started_by_leave);
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn an_owner_that_has_left_still_runs_new_jobs_and_counts_for_their_quorum() {
        let job = spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", Cluster::Single, &[&job]).await;
        interrupt(&host);
        let event = user_event(1);
        let reserved = host.handlers.reserve(&event).await;
        assert_eq!(host.node.handle.command(Command::Leave).await, Ok(Answer::Done));
        host.handlers.handle(&event, reserved).await;
        host.deliver(&user_event(2)).await;
        assert_eq!((host.settle().await, host.stored()), (2, vec![]));
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn no_job_overtakes_one_that_is_left_to_the_next_agent() {
        let job = spec(json!({"command": "true", "once": "majority"}));
        // The first run waits for the agent to be ready.
        let host = TestHost::start("a", Cluster::Single, &[&job]).await;
        host.resume(run_of(&job, Stage::Waiting));
        interrupt(&host);
        // A second request to leave changes nothing.
        interrupt(&host);
        host.deliver(&user_event(2)).await;
        assert_eq!((host.settle().await, host.stored().len()), (0, 2));
        host.stop().await;

        // The first run finds no quorum.
        let host = TestHost::start("a", Cluster::MostlyFailed, &[&job]).await;
        host.become_ready();
        interrupt(&host);
        host.resume(run_of(&job, Stage::NeedsQuorum));
        host.resume(run_of(&job, Stage::Waiting));
        assert_eq!((host.settle().await, host.stored().len()), (0, 2));
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn leave_waits_neither_for_finished_jobs_nor_for_jobs_of_member_events() {
        let host = TestHost::start("a", Cluster::Single, &[]).await;
        let quick = spec(json!({"command": "true", "on": "user", "once": "yes"}));
        let slow = spec(json!({"command": host.slow_command(), "on": "member-leave", "once": "yes"}));
        host.reload(&[&quick, &slow]);
        interrupt(&host);
        host.deliver(&user_event(1)).await;
        assert_eq!(host.settle().await, 1);
        // Skips the minimum delay after the start of a job.
        host.handlers.shared.leave.last_start.take();
        host.deliver(&member_event()).await;
        host.slow_command_started().await;
        // A second request to leave does not wait for the event loop again.
        host.handlers.begin_leave();
        assert!(may_leave(&host).await);
        host.stop().await;
    }
}
