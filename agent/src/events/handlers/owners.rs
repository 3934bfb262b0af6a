//! Assigns each run of a `once` handler (a job) to the one host that must execute it, its owner
//! (docs/handlers.md#handlers-with-once).
//!
//! A host remembers the jobs of other owners, to take them over if those fail. While it is isolated, it
//! cannot tell who the owner is, and defers jobs. It discards a job that may be its own only after running
//! it, or if its peers had reason to choose another owner.
//!
//! Before the event loop assigns a new job, it reassigns the older ones, using the same member list. So a job
//! that is taken over, or was deferred, runs before newer ones.
//!
//! See [`crate::events`] for the terms *job*, *owner* and *isolated*.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use tracing::{info, warn};

use super::queue::Job;
use super::removal::Removal;
use super::skipped::SkipReason;
use super::{Handler, Handlers, Shared};
use crate::events::once::{Owner, OwnerView, OwnersAtArrival};
use crate::events::standby::{STANDBY_JOBS_MAX, StandbyJobs};
use fyrd_core::node::Node;
use fyrd_core::serf::{Event, Member, MemberEventKind};
use fyrd_core::swim::Outage;
use fyrd_runtime::clock;
use fyrd_runtime::members::owner::Quorum;
use fyrd_runtime::snapshot::{Outcome, RunId, Stage};

/// The once jobs of one handler that are not in its queue, because they are being coalesced, belong to
/// another host, or have no known owner.
#[derive(Debug, Default)]
pub(super) struct UnqueuedJobs {
    owners_at_arrival: OwnersAtArrival,
    standby: StandbyJobs<DetachedJob>,
}

/// A [`Job`] without its handler, which a reload may replace.
#[derive(Debug)]
struct DetachedJob {
    event: Arc<Event>,
    stored_id: Option<RunId>,
    is_resumed: bool,
    sequence: u64,
}

/// A job that needs a new owner, with the name of the previous owner if that has failed.
type UnassignedJob = (Job, Option<Arc<str>>);

impl Handlers {
    /// True if once jobs are deferred until this host can trust its member list. Call
    /// [`Handlers::reassign_jobs`] regularly meanwhile.
    pub(crate) fn has_deferred_jobs(&self) -> bool {
        let active = self.active.borrow();
        active
            .iter()
            .any(|handler| handler.unqueued_jobs.borrow().standby.has_deferred())
    }

    /// Reassigns the recent once jobs of these members, if they own any. Call this as soon as they have
    /// failed or left.
    pub(crate) async fn take_over_jobs_of(&self, members: &[Arc<Member>]) {
        let is_affected = |handler: &Rc<Handler>| {
            let standby = &handler.unqueued_jobs.borrow().standby;
            members.iter().any(|member| standby.has_jobs_of(&member.name))
        };
        if self.active.borrow().iter().any(is_affected) {
            self.reassign_jobs().await;
        }
    }

    /// Refreshes the member list, and finds owners for the jobs of failed members and for deferred jobs.
    pub(crate) async fn reassign_jobs(&self) {
        self.refresh_view_and_reassign(|_| ()).await;
    }

    /// Like [`Handlers::reassign_jobs`], when a user event arrives. Returns true if peers handled that event
    /// while they listed this host as gone, so that they chose another owner.
    pub(super) async fn reassign_jobs_on_arrival(&self, event: &Arc<Event>) -> bool {
        let event = Arc::clone(event);
        let was_reassigned = move |node: &Node| match &*event {
            Event::User {
                ltime, name, payload, ..
            } => node.was_handled_during_absence(*ltime, name, payload),
            _ => false,
        };
        self.refresh_view_and_reassign(was_reassigned)
            .await
            .unwrap_or(false)
    }

    pub(super) fn has_once_handler_for(&self, event: &Event) -> bool {
        let active = self.active.borrow();
        let mut with_once = active
            .iter()
            .filter(|handler| handler.spec.conditions.once.is_some());
        with_once.any(|handler| handler.spec.filters.iter().any(|filter| filter.matches(event)))
    }

    /// Removes the deferred jobs at the shutdown, and records for the log those that this host may own.
    pub(super) fn drain_deferred_jobs(&self) {
        for handler in &*self.active.borrow() {
            for job in handler.take_deferred_jobs() {
                if job.may_be_owned_locally(&self.shared) {
                    job.record_skipped_at_shutdown(&self.shared);
                }
            }
        }
    }

    /// Refreshes the member list and reassigns jobs. Returns what `also` reads from the node at the same
    /// moment, or `None` if the node has stopped.
    async fn refresh_view_and_reassign<T: Send + 'static>(
        &self,
        also: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Option<T> {
        let shared = &self.shared;
        let last_outage = shared.last_outage_number.get();
        let read = move |node: &Node| (node.outages_after(last_outage), also(node));
        let (outages, result) = OwnerView::update(&shared.member_view, &shared.node, read).await?;
        if let Some(last) = outages.last() {
            shared.last_outage_number.set(last.number);
        }
        self.reassign(&outages);
        Some(result)
    }

    fn reassign(&self, outages: &[Outage]) {
        let shared = &self.shared;
        let mut jobs = Vec::new();
        for handler in &*self.active.borrow() {
            jobs.extend(handler.take_orphaned_jobs(shared, outages));
            jobs.extend(handler.release_deferred_jobs(shared));
        }
        jobs.sort_by_key(|(job, _)| job.sequence);

        let mut own = BTreeMap::<_, usize>::new();
        for (job, failed) in jobs {
            let owner = job.handler.owner(shared, &job.event, failed.as_deref());
            if owner == Owner::Me {
                *own.entry((job.handler.id.label.clone(), failed)).or_default() += 1;
            }
            job.dispatch(shared, owner);
        }

        for ((label, failed), count) in own {
            if let Some(failed) = failed {
                warn!(target: "agent", "Taking over once jobs of handler '{label}' from {failed}, which stopped responding and may have run some of them: {count}");
            } else {
                info!(target: "agent", "Running once jobs of handler '{label}' that have waited for contact with the cluster: {count}");
            }
        }
    }
}

impl Handler {
    pub(super) fn needs_quorum(&self) -> bool {
        self.spec
            .conditions
            .once
            .is_some_and(|quorum| quorum != Quorum::None)
    }

    /// Records the owner of a user event that has just arrived. Returns the stage in which this host must
    /// store a run for it in the snapshot, or `None` if the run is not this host's.
    pub(super) fn record_arrival(
        &self,
        shared: &Shared,
        event: &Arc<Event>,
        is_reassigned: bool,
    ) -> Option<Stage> {
        if self.spec.conditions.once.is_none() {
            return Some(Stage::Waiting);
        }

        let owner = if is_reassigned
            && shared
                .member_view
                .borrow()
                .has_other_candidate(&shared.node_name, &self.spec.conditions)
        {
            Owner::Reassigned
        } else {
            self.owner(shared, event, None)
        };
        let stage = match owner {
            Owner::Me if !self.needs_quorum() => Some(Stage::Waiting),
            Owner::Me => Some(Stage::NeedsQuorum),
            Owner::Unknown if self.would_own(shared, event) => Some(Stage::NeedsQuorum),
            _ => None,
        };

        self.unqueued_jobs
            .borrow_mut()
            .owners_at_arrival
            .record(event, owner);
        stage
    }

    /// Discards the deferred jobs of a handler that a reload has removed, and logs those that this host may
    /// own.
    pub(super) fn drop_deferred_jobs(self: &Rc<Self>, shared: &Shared) {
        for job in self.take_deferred_jobs() {
            job.skip(shared, SkipReason::Isolated);
        }
    }

    /// Removes and returns the jobs whose owners had one of these outages, and so may not have run them.
    fn take_orphaned_jobs(self: &Rc<Self>, shared: &Shared, outages: &[Outage]) -> Vec<UnassignedJob> {
        if outages.is_empty() {
            return Vec::new();
        }

        let mut ownership = self.unqueued_jobs.borrow_mut();
        for Outage { member, .. } in outages {
            ownership
                .owners_at_arrival
                .reassign_from(member, |event| self.owner(shared, event, Some(member)));
        }

        let orphans = ownership.standby.take_orphans(outages);
        if orphans.has_overflowed {
            warn!(
                target: "agent",
                "The owner of handler '{}' has failed, and only its last {STANDBY_JOBS_MAX} once jobs can be taken over. \
                 If it has not run the earlier ones, send the events again",
                self.id.label
            );
        }

        let jobs = orphans.jobs.into_iter();
        jobs.map(|orphan| (orphan.job.attach(self), Some(orphan.owner)))
            .collect()
    }

    /// Removes and returns the deferred jobs, unless this host is still isolated. Failures and leaves that
    /// the member list no longer confirms are dropped.
    fn release_deferred_jobs(self: &Rc<Self>, shared: &Shared) -> Vec<UnassignedJob> {
        let view = shared.member_view.borrow();
        if view.is_isolated {
            return Vec::new();
        }
        let confirmed = |job: Job| {
            let event = view.filter_to_confirmed_members(&job.event)?;
            Some((Job { event, ..job }, None))
        };
        self.take_deferred_jobs()
            .into_iter()
            .filter_map(confirmed)
            .collect()
    }

    fn take_deferred_jobs(self: &Rc<Self>) -> Vec<Job> {
        let deferred = self.unqueued_jobs.borrow_mut().standby.take_deferred();
        deferred.into_iter().map(|job| job.attach(self)).collect()
    }

    fn owner(&self, shared: &Shared, event: &Event, failed: Option<&str>) -> Owner {
        shared
            .member_view
            .borrow()
            .owner(&shared.node_name, &self.spec, event, failed)
    }

    fn would_own(&self, shared: &Shared, event: &Event) -> bool {
        shared
            .member_view
            .borrow()
            .would_own(&shared.node_name, &self.spec, event)
    }
}

impl Job {
    /// Finds the owner of a new once job, and queues the job if that is this host. Call
    /// [`Handlers::reassign_jobs`] first, so that older jobs stay ahead of it.
    pub(super) fn assign(mut self, shared: &Rc<Shared>) {
        self.sequence = shared.next_job_sequence();
        let recorded = self
            .handler
            .unqueued_jobs
            .borrow_mut()
            .owners_at_arrival
            .take(&self.event);
        let owner = recorded.unwrap_or_else(|| self.handler.owner(shared, &self.event, None));
        self.dispatch(shared, owner);
    }

    /// Defers a job that was resumed from the snapshot until its owner is known.
    pub(super) fn defer(mut self, shared: &Rc<Shared>) {
        self.sequence = shared.next_job_sequence();
        self.dispatch(shared, Owner::Unknown);
    }

    /// Queues the job if this host owns it, remembers it for a takeover if another host does, and otherwise
    /// defers or skips it.
    fn dispatch(mut self, shared: &Rc<Shared>, owner: Owner) {
        let handler = Rc::clone(&self.handler);
        match owner {
            Owner::Me => self.enqueue(shared),
            Owner::Other(owner) => {
                self.record_outcome(shared, Outcome::OtherOwner, "");
                shared.remove_stored_run(self.stored_id.take(), Removal::NotOwned);
                handler.unqueued_jobs.borrow_mut().standby.remember_for_takeover(
                    clock::now(),
                    self.detach(),
                    owner,
                );
            }
            Owner::Reassigned => self.skip(shared, SkipReason::SentWhileAbsent),
            Owner::Nobody => self.skip(shared, SkipReason::NoQuorum),
            Owner::Unknown if is_deferred_while_isolated(&self.event) => {
                self.record_outcome(shared, Outcome::Queued, "");
                let dropped = handler.unqueued_jobs.borrow_mut().standby.defer(self.detach());
                if let Some(oldest) = dropped {
                    oldest.attach(&handler).skip(shared, SkipReason::Isolated);
                }
            }
            Owner::Unknown => {}
        }
    }

    /// True if this host has stored the job, or would own it if peers listed this host as alive.
    pub(super) fn may_be_owned_locally(&self, shared: &Shared) -> bool {
        self.stored_id.is_some() || self.handler.would_own(shared, &self.event)
    }

    fn detach(self) -> DetachedJob {
        DetachedJob {
            event: self.event,
            stored_id: self.stored_id,
            is_resumed: self.resumed_stage.is_some(),
            sequence: self.sequence,
        }
    }
}

impl DetachedJob {
    fn attach(self, handler: &Rc<Handler>) -> Job {
        Job {
            resumed_stage: self.is_resumed.then_some(Stage::NeedsQuorum),
            sequence: self.sequence,
            ..Job::new(Rc::clone(handler), self.event, self.stored_id)
        }
    }
}

impl Shared {
    fn next_job_sequence(&self) -> u64 {
        self.once_job_count.replace(self.once_job_count.get() + 1)
    }
}

/// True if an isolated host defers the once jobs for this event instead of dropping them. Joins and updates
/// are dropped, because a host that reconnects sees those of members that its cluster has known all along.
fn is_deferred_while_isolated(event: &Event) -> bool {
    match event {
        Event::User { .. } => true,
        Event::Member { kind, .. } => matches!(kind, MemberEventKind::Failed | MemberEventKind::Leave),
        Event::Isolation { .. } | Event::Query { .. } => false,
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;
    use tempfile::NamedTempFile;

    use super::*;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, stored_run_of, user_event,
    };
    use crate::events::spec::HandlerSpec;
    use crate::logged::LogCounter;
    use crate::scripts::shell::quoted;
    use fyrd_runtime::snapshot::Run;

    /// A `once` handler that appends `mark` and the event's Lamport time to `file`. In a cluster of the hosts
    /// `a` and `b`, [`OWNER`] owns it.
    fn logging_once_handler(file: &NamedTempFile, mark: &str) -> HandlerSpec {
        let path = quoted(&file.path().to_string_lossy());
        let command = format!("printf '%s ' {mark}$SERF_USER_LTIME >>{path}");
        HandlerSpec {
            name: "job".into(),
            ..handler_spec(json!({"command": command, "once": "yes"}))
        }
    }

    const OWNER: &str = "a";
    const NON_OWNER: &str = "b";

    /// The order also holds across a reload. The owner is listed as alive again, so it keeps the last event.
    #[tokio::test(flavor = "local")]
    async fn runs_taken_over_from_a_failed_host_execute_in_event_order() {
        let file = NamedTempFile::new().unwrap();
        let first = logging_once_handler(&file, "x");
        let mut second = logging_once_handler(&file, "y");
        let host = TestHost::start(NON_OWNER, ClusterState::Single, &[&first, &second]).await;
        let owner = TestHost::start(OWNER, ClusterState::Single, &[]).await;
        host.node.join(&owner.node).await;
        host.deliver(&user_event(1)).await;
        host.deliver(&user_event(2)).await;
        let coalesced = user_event(3);
        let reserved = host.handlers.reserve_runs(&coalesced).await;
        second.conditions.timeout = Some(std::time::Duration::from_secs(99));
        host.reload(&[&first, &second]);
        assert_eq!(host.settle().await, 0);

        let lines = LogCounter::with("Taking over once jobs");
        host.handlers.reassign(&[Outage {
            number: 1,
            member: OWNER.into(),
            last_alive: Default::default(),
            declared: clock::now(),
        }]);
        host.handlers.handle(&coalesced, reserved).await;
        host.deliver(&user_event(4)).await;
        host.settle().await;
        assert_eq!(std::fs::read_to_string(file).unwrap(), "x1 y1 x2 y2 x3 y3 ");
        assert_ne!(lines.count(), 0);
        tokio::join!(host.stop(), owner.stop());
    }

    /// After the join, it executes those that it owns, in order, and removes the others from the snapshot.
    #[tokio::test(flavor = "local")]
    async fn isolated_host_defers_once_runs_until_it_has_joined() {
        for (name, peer, expected) in [(OWNER, NON_OWNER, "1 2 3 4 "), (NON_OWNER, OWNER, "")] {
            let file = NamedTempFile::new().unwrap();
            let job = logging_once_handler(&file, "");
            let plain = handler_spec(json!({"command": "true"}));
            let host = TestHost::start(name, ClusterState::Unreachable, &[&job, &plain]).await;
            // The previous agent deferred one job, and crashed before it had matched the next event against
            // its handlers.
            host.resume(stored_run_of(&job, Stage::NeedsQuorum));
            host.resume(Run::waiting(&user_event(2)).unwrap());
            host.become_ready();
            host.deliver(&user_event(3)).await;
            assert_eq!(
                (host.settle().await, host.stored_stages()),
                (2, vec![Stage::NeedsQuorum; 3])
            );

            let peer = TestHost::start(peer, ClusterState::Single, &[]).await;
            host.node.join(&peer.node).await;
            host.deliver(&user_event(4)).await;
            host.settle().await;
            assert_eq!(std::fs::read_to_string(file).unwrap(), expected);
            assert_eq!(
                (host.handlers.has_deferred_jobs(), host.stored_stages()),
                (false, vec![])
            );
            tokio::join!(host.stop(), peer.stop());
        }
    }
}
