//! Brings the runs of member and user events to the [`Schedule`], and carries out its steps.

use std::rc::Rc;
use std::sync::Arc;

use tracing::warn;

use super::schedule::{Origin, Schedule, Step, Ticket};
use super::{Handler, Shared};
use crate::events::once::Skip;
use fyrd_core::serf::Event;
use fyrd_runtime::snapshot::{RunId, Stage};

/// Identifies the queue of a handler: the digest of its command line, and a number among the handlers that share it.
pub(super) type Lane = (Vec<u8>, usize);

/// One run of a handler.
#[derive(Debug)]
pub(super) struct Job {
    pub handler: Rc<Handler>,
    pub event: Arc<Event>,
    /// The run's entry in the snapshot.
    pub stored: Option<RunId>,
    /// An entry that keeps the run queued while its script runs; see [`Job::keep_queued`].
    pub still_queued: Option<RunId>,
    /// The stage in which the last agent has left the run.
    pub resumed: Option<Stage>,
    /// With `once`, the position among all such runs. It restores their order after a wait for an owner.
    pub rank: u64,
}

impl Job {
    pub fn new(handler: Rc<Handler>, event: Arc<Event>, stored: Option<RunId>) -> Job {
        Job {
            handler,
            event,
            stored,
            still_queued: None,
            resumed: None,
            rank: 0,
        }
    }

    /// Queues a run that is due on this host, unless too many wait for its handler.
    pub fn enqueue(self, shared: &Rc<Shared>) {
        if !self.handler.admit(&self.event) {
            shared.forget(self.stored);
            return;
        }
        let ticket = shared.schedule.borrow_mut().reserve(&self.handler.lane);
        if self.handler.spec.rule.once.is_none() || self.resumed == Some(Stage::Waiting) {
            self.take_place(shared, ticket);
        } else {
            shared.spawn(self.confirm_quorum(Rc::clone(shared), ticket));
        }
    }

    /// Call this if the shutdown keeps the run from starting.
    pub fn note_unstarted(&self, shared: &Shared) {
        let reason = match self.stored {
            Some(_) if shared.is_recording() => Skip::Postponed,
            _ => Skip::Dropped,
        };
        shared.skipped.note(reason, &self.handler, &self.event);
    }

    fn take_place(mut self, shared: &Rc<Shared>, ticket: Ticket) {
        if self.stored.is_none() || self.handler.spec.rule.once.is_some() {
            self.store(shared, Stage::Waiting);
        }
        let origin = match (self.stored, &self.resumed) {
            (None, _) => Origin::Unstored,
            (Some(_), None) => Origin::Stored,
            (Some(_), Some(_)) => Origin::Resumed,
        };
        let lane = self.handler.lane.clone();
        shared.change_schedule(|schedule| schedule.fill(&lane, ticket, Some((self, origin))));
    }

    /// Asks the members as soon as the event comes, not when a slow script before it has finished.
    async fn confirm_quorum(self, shared: Rc<Shared>, ticket: Ticket) {
        let handler = Rc::clone(&self.handler);
        let _turn = handler.quorum_turn.lock().await;
        let is_stored = self.stored.is_some();
        let is_left = is_stored && shared.schedule.borrow().leaves_stored_of(&handler.lane);
        if !is_left && self.has_quorum(&shared).await {
            self.take_place(&shared, ticket);
            return;
        }
        // During the shutdown, the members may no longer answer this host. The next agent asks them again.
        if is_stored && shared.schedule.borrow().leaves_stored() {
            self.note_unstarted(&shared);
            shared.schedule.borrow_mut().halt_behind(&handler.lane, ticket);
        } else {
            shared.forget(self.stored);
        }
        handler.dismiss(&self.event);
        shared.change_schedule(|schedule| schedule.fill(&handler.lane, ticket, None));
    }

    async fn has_quorum(&self, shared: &Shared) -> bool {
        if self.resumed.is_none() || !self.handler.needs_quorum() {
            return self.handler.finds_quorum(shared).await;
        }
        let has_rejoined = tokio::select! {
            has_rejoined = shared.has_rejoined() => has_rejoined,
            () = shared.stopped() => return false,
        };
        if !has_rejoined {
            let name = &self.handler.spec.name;
            warn!(target: "agent", "Skipping handler {name}: it needs a quorum, and no member answers");
        }
        has_rejoined && self.handler.finds_quorum(shared).await
    }
}

impl Shared {
    /// Changes the schedule, and starts the runs that it then allows.
    pub(super) fn change_schedule<T>(
        self: &Rc<Self>,
        change: impl FnOnce(&mut Schedule<Lane, Job>) -> T,
    ) -> T {
        let mut schedule = self.schedule.borrow_mut();
        let result = change(&mut schedule);
        while let Some(step) = schedule.poll() {
            match step {
                Step::Start(job) => self.spawn(Rc::clone(self).run(job)),
                Step::Leave(job) => {
                    job.note_unstarted(self);
                    job.handler.dismiss(&job.event);
                }
            }
        }
        result
    }

    async fn run(self: Rc<Self>, job: Job) {
        let handler = Rc::clone(&job.handler);
        handler.run(&self, job).await;
        self.change_schedule(|schedule| schedule.release(&handler.lane));
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{
        Cluster, TestHost, member_event, query, run_of, spec, user_event,
    };

    #[tokio::test(flavor = "local")]
    async fn a_handler_with_once_runs_on_one_of_two_hosts() {
        let job = spec(json!({"command": "true", "once": "yes"}));
        let a = TestHost::start("a", Cluster::Single, &[&job]).await;
        let b = TestHost::start("b", Cluster::Single, &[&job]).await;
        a.node.join(&b.node).await;
        for (event, total) in [user_event(1), member_event(), query()].iter().zip(1..) {
            a.deliver(event).await;
            b.deliver(event).await;
            assert_eq!(a.settle().await + b.settle().await, total, "{event:?}");
        }
        tokio::join!(a.stop(), b.stop());
    }

    #[tokio::test(flavor = "local")]
    async fn a_resumed_run_needs_its_cluster_only_for_an_unconfirmed_quorum() {
        for (once, stage, cluster, runs) in [
            ("majority", Stage::NeedsQuorum, Cluster::Single, 1),
            ("majority", Stage::NeedsQuorum, Cluster::MostlyFailed, 0),
            // The host lists only itself, and would be its own majority.
            ("majority", Stage::NeedsQuorum, Cluster::Unreachable, 0),
            ("majority", Stage::Waiting, Cluster::Unreachable, 1),
            // The operator has removed `once` before the restart.
            ("no", Stage::NeedsQuorum, Cluster::Unreachable, 1),
        ] {
            let job = spec(json!({"command": "true", "once": once}));
            let host = TestHost::start("a", cluster, &[&job]).await;
            host.resume(run_of(&job, stage.clone()));
            host.become_ready();
            assert_eq!(host.settle().await, runs, "{once}, {stage:?}, {cluster:?}");
            assert_eq!(host.stored(), []);
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn a_confirmed_quorum_is_stored_while_the_run_waits() {
        let job = spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", Cluster::Single, &[&job]).await;
        // The run waits, because the agent is not ready.
        host.resume(run_of(&job, Stage::NeedsQuorum));
        assert_eq!((host.settle().await, host.stored()), (0, vec![Stage::Waiting]));
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn the_shutdown_leaves_a_stored_run_and_its_quorum_to_the_next_agent() {
        let job = spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", Cluster::Single, &[&job]).await;
        let event = user_event(1);
        let reserved = host.handlers.reserve(&event).await;
        assert!(host.handlers.suspend());
        host.handlers.handle(&event, reserved).await;
        assert_eq!(
            (host.settle().await, host.stored()),
            (0, vec![Stage::NeedsQuorum])
        );
        // Member events are not stored, so the owner runs them now or never.
        host.deliver(&member_event()).await;
        assert_eq!(host.settle().await, 1);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn the_run_of_a_handler_that_was_added_during_coalescing_survives_a_restart() {
        let host = TestHost::start("a", Cluster::Single, &[]).await;
        let event = user_event(1);
        let reserved = host.handlers.reserve(&event).await;
        host.reload(&[&spec(json!({"command": "true"}))]);
        assert!(host.handlers.suspend());
        host.handlers.handle(&event, reserved).await;
        assert_eq!((host.settle().await, host.stored()), (0, vec![Stage::Waiting]));
        host.stop().await;
    }
}
