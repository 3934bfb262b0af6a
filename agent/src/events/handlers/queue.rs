//! Queues handler runs for member and user events in the [`Schedule`], and starts or cancels them as it
//! decides.
//!
//! A once job may need a quorum of reachable members.
//!
//! See [`crate::events`] for the terms *run*, *stored run*, *once job* and *owner*.

use std::rc::Rc;
use std::sync::Arc;

use tracing::warn;

use super::removal::Removal;
use super::results::UNSTARTED;
use super::schedule::{Persistence, Schedule, Step, Ticket};
use super::skipped::SkipReason;
use super::{Handler, Shared};
use fyrd_core::serf::Event;
use fyrd_runtime::snapshot::{Outcome, RunId, Stage};

/// Identifies the queue of a handler: the digest of its command line, and a number among the handlers that share it.
pub(super) type Lane = (Vec<u8>, usize);

/// One run of a handler for one event, from the time it is queued until its script exits.
#[derive(Debug)]
pub(super) struct Job {
    pub handler: Rc<Handler>,
    pub event: Arc<Event>,
    /// The ID of the run's entry in the snapshot; `None` if the run is not stored.
    pub stored_id: Option<RunId>,
    /// The ID of a second entry, which keeps the run queued in the snapshot while its script runs during a
    /// leave. A restart can then repeat the run; see [`Job::keep_retry_entry`].
    pub retry_id: Option<RunId>,
    /// The stage in which the run was found in the snapshot after a restart; `None` for a new run.
    pub resumed_stage: Option<Stage>,
    /// For a handler with `once`, the run's position among all such runs. It restores their order after they
    /// have waited for an owner.
    pub sequence: u64,
}

impl Job {
    pub fn new(handler: Rc<Handler>, event: Arc<Event>, stored: Option<RunId>) -> Job {
        Job {
            handler,
            event,
            stored_id: stored,
            retry_id: None,
            resumed_stage: None,
            sequence: 0,
        }
    }

    /// Queues a run that this host must execute, or drops it if the handler's queue is full. A once job
    /// confirms its quorum first.
    pub fn enqueue(self, shared: &Rc<Shared>) {
        if !self.handler.queue_usage.try_add(&self.event) {
            self.record_outcome(shared, Outcome::Dropped, "the handler's queue was full");
            shared.remove_stored_run(self.stored_id, Removal::QueueFull(&self.handler));
            return;
        }
        self.record_outcome(shared, Outcome::Queued, "");
        let lane = &self.handler.lane;
        let ticket = match *self.event {
            Event::Member { .. } => shared.schedule.borrow_mut().reserve_member_run(lane),
            _ => shared.schedule.borrow_mut().reserve(lane),
        };
        if self.handler.spec.conditions.once.is_none() || self.resumed_stage == Some(Stage::Waiting) {
            self.fill_reserved_slot(shared, ticket);
        } else {
            shared.start_task(self.confirm_quorum(Rc::clone(shared), ticket));
        }
    }

    /// Discards a once job. That is a loss only for a user event that this host may own: each host sees its
    /// own member events, and some have no owner, such as the joins in a new cluster.
    pub fn skip(&self, shared: &Shared, reason: SkipReason) {
        let removal = if !self.is_once_job_for_user_event() || !self.may_be_owned_locally(shared) {
            Removal::NotOwned
        } else if reason == SkipReason::SentWhileAbsent {
            shared.skipped_jobs.record(reason, &self.handler, &self.event);
            Removal::NotOwned
        } else {
            Removal::Lost(&self.handler, &self.event, reason)
        };
        if matches!(removal, Removal::NotOwned) {
            self.record_outcome(shared, Outcome::OtherOwner, "");
        }
        shared.remove_stored_run(self.stored_id, removal);
    }

    /// Records the outcome of a run that has not started.
    pub fn record_outcome(&self, shared: &Shared, outcome: Outcome, reason: &str) {
        self.handler
            .record_outcome(shared, &self.event, UNSTARTED, outcome, reason);
    }

    /// Records for the log that the shutdown has kept this run from starting. If it is stored, it stays so,
    /// because the next agent may find it even in a snapshot that is failing now.
    pub fn record_skipped_at_shutdown(&self, shared: &Shared) {
        let is_kept = self.stored_id.is_some() && shared.is_snapshot_writable();
        let reason = match (self.is_once_job_for_user_event(), is_kept) {
            (true, true) => SkipReason::Postponed,
            (true, false) => SkipReason::Dropped,
            (false, true) => return,
            (false, false) => SkipReason::Shutdown,
        };
        shared.skipped_jobs.record(reason, &self.handler, &self.event);
    }

    fn is_once_job_for_user_event(&self) -> bool {
        self.handler.spec.conditions.once.is_some() && matches!(*self.event, Event::User { .. })
    }

    /// Stores the run in the snapshot, and puts it into the queue position that `ticket` has reserved.
    fn fill_reserved_slot(mut self, shared: &Rc<Shared>, ticket: Ticket) {
        if self.stored_id.is_none() || self.handler.spec.conditions.once.is_some() {
            self.store(shared, Stage::Waiting);
        }
        let persistence = match (self.stored_id, &self.resumed_stage) {
            (None, _) => Persistence::Unstored,
            (Some(_), None) => Persistence::Stored,
            (Some(_), Some(_)) => Persistence::Resumed,
        };
        let lane = self.handler.lane.clone();
        shared.update_schedule(|schedule| schedule.fill(&lane, ticket, Some((self, persistence))));
    }

    /// Checks the quorum, and then queues or cancels the run. The check happens when the event arrives, so
    /// that it does not wait for slow scripts earlier in the queue.
    async fn confirm_quorum(self, shared: Rc<Shared>, ticket: Ticket) {
        let handler = Rc::clone(&self.handler);
        let _guard = handler.quorum_lock.lock().await;

        let is_stored = self.stored_id.is_some();
        let is_postponed = is_stored && shared.schedule.borrow().postpones_stored_runs_of(&handler.lane);
        if !is_postponed && self.has_quorum(&shared).await {
            self.fill_reserved_slot(&shared, ticket);
            return;
        }

        // During the shutdown, members may no longer answer this host. Keep the run stored, so that the
        // quorum is checked again after the restart.
        if is_stored && shared.schedule.borrow().postpones_stored_runs() {
            self.record_skipped_at_shutdown(&shared);
            shared.schedule.borrow_mut().postpone_after(&handler.lane, ticket);
        } else {
            self.skip(&shared, SkipReason::NoQuorum);
        }

        handler.release_queue_slot(&self.event);
        shared.update_schedule(|schedule| schedule.fill(&handler.lane, ticket, None));
    }

    async fn has_quorum(&self, shared: &Shared) -> bool {
        if self.resumed_stage.is_none() || !self.handler.needs_quorum() {
            return self.handler.check_quorum(shared).await;
        }
        let has_rejoined = tokio::select! {
            has_rejoined = shared.wait_for_rejoin() => has_rejoined,
            () = shared.wait_until_stopped() => return false,
        };
        if !has_rejoined {
            let name = &self.handler.spec.name;
            warn!(target: "agent", "Skipping handler {name}: it needs a quorum, and no member answers");
        }
        has_rejoined && self.handler.check_quorum(shared).await
    }
}

impl Shared {
    /// Changes the schedule, and starts the runs that it then allows.
    pub(super) fn update_schedule<T>(
        self: &Rc<Self>,
        change: impl FnOnce(&mut Schedule<Lane, Job>) -> T,
    ) -> T {
        let mut schedule = self.schedule.borrow_mut();
        let result = change(&mut schedule);
        if self.is_rpc_closed.get() {
            for job in schedule.remove_runs(|job| self.is_too_late_for(&job.event)) {
                self.skip_at_shutdown(&job);
            }
        }
        while let Some(step) = schedule.poll() {
            match step {
                Step::Start(job) => self.start_task(Rc::clone(self).run(job)),
                Step::Skip(job) => self.skip_at_shutdown(&job),
            }
        }
        result
    }

    fn skip_at_shutdown(&self, job: &Job) {
        job.record_skipped_at_shutdown(self);
        job.handler.release_queue_slot(&job.event);
    }

    async fn run(self: Rc<Self>, job: Job) {
        let handler = Rc::clone(&job.handler);
        handler.run(&self, job).await;
        self.update_schedule(|schedule| schedule.mark_exited(&handler.lane));
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, member_event, query, stored_run_of, user_event,
    };

    #[tokio::test(flavor = "local")]
    async fn handler_with_the_once_option_runs_on_only_one_of_two_hosts() {
        let job = handler_spec(json!({"command": "true", "once": "yes"}));
        let a = TestHost::start("a", ClusterState::Single, &[&job]).await;
        let b = TestHost::start("b", ClusterState::Single, &[&job]).await;
        a.node.join(&b.node).await;
        for (event, total) in [user_event(1), member_event(), query()].iter().zip(1..) {
            a.deliver(event).await;
            b.deliver(event).await;
            assert_eq!(a.settle().await + b.settle().await, total, "{event:?}");
        }
        tokio::join!(a.stop(), b.stop());
    }

    #[tokio::test(flavor = "local")]
    async fn resumed_run_needs_a_quorum_unless_one_was_confirmed_before_the_restart() {
        for (once, stage, cluster, runs) in [
            ("majority", Stage::NeedsQuorum, ClusterState::Single, 1),
            ("majority", Stage::NeedsQuorum, ClusterState::MostlyFailed, 0),
            // The host has not rejoined. It lists only itself, and must not count as its own majority.
            ("majority", Stage::NeedsQuorum, ClusterState::Unreachable, 0),
            ("majority", Stage::Waiting, ClusterState::Unreachable, 1),
            // The operator has removed `once` before the restart.
            ("no", Stage::NeedsQuorum, ClusterState::Unreachable, 1),
        ] {
            let job = handler_spec(json!({"command": "true", "once": once}));
            let host = TestHost::start("a", cluster, &[&job]).await;
            host.resume(stored_run_of(&job, stage.clone()));
            host.become_ready();
            assert_eq!(host.settle().await, runs, "{once}, {stage:?}, {cluster:?}");
            assert_eq!(host.stored_stages(), []);
            assert_eq!(host.handlers.statistics()[&job.text].dropped, 1 - runs);
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn quorum_confirmation_is_stored_while_the_run_is_queued() {
        let job = handler_spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        // The run waits, because the agent is not ready.
        host.resume(stored_run_of(&job, Stage::NeedsQuorum));
        assert_eq!(
            (host.settle().await, host.stored_stages()),
            (0, vec![Stage::Waiting])
        );
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn shutdown_postpones_the_quorum_check_of_a_persisted_run() {
        let job = handler_spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        let event = user_event(1);
        let reserved = host.handlers.reserve_runs(&event).await;
        assert!(host.handlers.begin_shutdown());
        host.handlers.handle(&event, reserved).await;
        assert_eq!(
            (host.settle().await, host.stored_stages()),
            (0, vec![Stage::NeedsQuorum])
        );
        // Once jobs for member events are not stored, so they cannot be postponed.
        host.deliver(&member_event()).await;
        assert_eq!(host.settle().await, 1);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn run_of_a_handler_added_while_the_event_is_coalesced_is_persisted() {
        let host = TestHost::start("a", ClusterState::Single, &[]).await;
        let event = user_event(1);
        let reserved = host.handlers.reserve_runs(&event).await;
        host.reload(&[&handler_spec(json!({"command": "true"}))]);
        assert!(host.handlers.begin_shutdown());
        host.handlers.handle(&event, reserved).await;
        assert_eq!(
            (host.settle().await, host.stored_stages()),
            (0, vec![Stage::Waiting])
        );
        host.stop().await;
    }
}
