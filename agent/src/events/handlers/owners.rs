//! Assigns the runs of handlers with `once` (docs/handlers.md#handlers-with-once).
//!
//! A host discards a job that may be its own only if it has run it, or its peers had reason to choose another owner.
//!
//! Only the event loop assigns jobs, and it reviews the older ones first, with the same member list. So a job that is
//! taken over, or was kept, runs before newer ones.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use tracing::{info, warn};

use super::queue::Job;
use super::{Handler, Handlers, Shared};
use crate::events::once::{Owner, OwnersAtArrival, Skip, View};
use crate::events::standby::{STANDBY_JOBS_MAX, Standby};
use fyrd_core::node::Node;
use fyrd_core::serf::{Event, Member, MemberEventKind};
use fyrd_core::swim::Outage;
use fyrd_runtime::clock;
use fyrd_runtime::members::owner::Quorum;
use fyrd_runtime::snapshot::{RunId, Stage};

/// The jobs of one handler that are not in its queue.
#[derive(Debug, Default)]
pub(super) struct Ownership {
    at_arrival: OwnersAtArrival,
    standby: Standby<Detached>,
}

/// A [`Job`] without its handler, which a reload may replace.
#[derive(Debug)]
struct Detached {
    event: Arc<Event>,
    stored: Option<RunId>,
    is_resumed: bool,
    rank: u64,
}

/// A job that needs a new owner, with the member that has failed to run it.
type Reopened = (Job, Option<Arc<str>>);

impl Handlers {
    /// True if jobs wait until the member list can be trusted. Call [`Handlers::review_jobs`] regularly meanwhile.
    pub fn keeps_jobs(&self) -> bool {
        let active = self.active.borrow();
        active
            .iter()
            .any(|handler| handler.ownership.borrow().standby.has_kept())
    }

    /// Call this as soon as members have failed or left.
    pub async fn note_gone(&self, members: &[Arc<Member>]) {
        let is_affected = |handler: &Rc<Handler>| {
            let standby = &handler.ownership.borrow().standby;
            members.iter().any(|member| standby.watches(&member.name))
        };
        if self.active.borrow().iter().any(is_affected) {
            self.review_jobs().await;
        }
    }

    /// Reads the member list, and finds owners for the jobs of failed members and for those from an isolation.
    pub async fn review_jobs(&self) {
        self.review(|_| ()).await;
    }

    /// Like [`Handlers::review_jobs`], for a new user event. Returns true if peers have assigned its jobs without this host.
    pub(super) async fn review_arrival(&self, event: &Arc<Event>) -> bool {
        let event = Arc::clone(event);
        let was_reassigned = move |node: &Node| match &*event {
            Event::User {
                ltime, name, payload, ..
            } => node.was_reassigned(*ltime, name, payload),
            _ => false,
        };
        self.review(was_reassigned).await.unwrap_or(false)
    }

    pub(super) fn has_job_for(&self, event: &Event) -> bool {
        let active = self.active.borrow();
        let mut with_once = active.iter().filter(|handler| handler.spec.rule.once.is_some());
        with_once.any(|handler| handler.spec.filters.iter().any(|filter| filter.matches(event)))
    }

    /// Logs the jobs that still wait for the end of an isolation at the shutdown.
    pub(super) fn note_kept_jobs(&self) {
        for handler in &*self.active.borrow() {
            for job in handler.take_kept() {
                if job.may_be_ours(&self.shared) {
                    job.note_unstarted(&self.shared);
                }
            }
        }
    }

    async fn review<T: Send + 'static>(&self, also: impl FnOnce(&Node) -> T + Send + 'static) -> Option<T> {
        let shared = &self.shared;
        let last_outage = shared.last_outage.get();
        let read = move |node: &Node| (node.outages_after(last_outage), also(node));
        let (outages, result) = View::update(&shared.view, &shared.node, read).await?;
        if let Some(last) = outages.last() {
            shared.last_outage.set(last.number);
        }
        self.reassign(&outages);
        Some(result)
    }

    fn reassign(&self, outages: &[Outage]) {
        let shared = &self.shared;
        let mut jobs = Vec::new();
        for handler in &*self.active.borrow() {
            jobs.extend(handler.take_orphans(shared, outages));
            jobs.extend(handler.release_kept(shared));
        }
        jobs.sort_by_key(|(job, _)| job.rank);
        let mut own = BTreeMap::<_, usize>::new();
        for (job, failed) in jobs {
            let owner = job.handler.owner(shared, &job.event, failed.as_deref());
            if owner == Owner::Me {
                *own.entry((job.handler.id.label.clone(), failed)).or_default() += 1;
            }
            job.give_to(shared, owner);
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
        self.spec.rule.once.is_some_and(|quorum| quorum != Quorum::None)
    }

    /// Notes the owner of a user event that has just arrived. Returns the stage in which this host stores a run, if it does.
    pub(super) fn note_arrival(
        &self,
        shared: &Shared,
        event: &Arc<Event>,
        is_reassigned: bool,
    ) -> Option<Stage> {
        if self.spec.rule.once.is_none() {
            return Some(Stage::Waiting);
        }
        let owner = if is_reassigned
            && shared
                .view
                .borrow()
                .has_other_candidate(&shared.name, &self.spec.rule)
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
        self.ownership.borrow_mut().at_arrival.note(event, owner);
        stage
    }

    /// Call this when a reload has removed the handler.
    pub(super) fn drop_kept_jobs(self: &Rc<Self>, shared: &Shared) {
        for job in self.take_kept() {
            job.skip(shared, Skip::Isolated);
        }
    }

    fn take_orphans(self: &Rc<Self>, shared: &Shared, outages: &[Outage]) -> Vec<Reopened> {
        if outages.is_empty() {
            return Vec::new();
        }
        let mut ownership = self.ownership.borrow_mut();
        for Outage { member, .. } in outages {
            ownership
                .at_arrival
                .replace(member, |event| self.owner(shared, event, Some(member)));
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

    fn release_kept(self: &Rc<Self>, shared: &Shared) -> Vec<Reopened> {
        let view = shared.view.borrow();
        if view.is_alone {
            return Vec::new();
        }
        let confirmed = |job: Job| {
            let event = view.confirmed_part(&job.event)?;
            Some((Job { event, ..job }, None))
        };
        self.take_kept().into_iter().filter_map(confirmed).collect()
    }

    fn take_kept(self: &Rc<Self>) -> Vec<Job> {
        let kept = self.ownership.borrow_mut().standby.take_kept();
        kept.into_iter().map(|job| job.attach(self)).collect()
    }

    fn owner(&self, shared: &Shared, event: &Event, failed: Option<&str>) -> Owner {
        shared
            .view
            .borrow()
            .owner(&shared.name, &self.spec, event, failed)
    }

    fn would_own(&self, shared: &Shared, event: &Event) -> bool {
        shared.view.borrow().would_own(&shared.name, &self.spec, event)
    }
}

impl Job {
    /// Queues a new job if it is this host's. Call [`Handlers::review_jobs`] first.
    pub(super) fn assign(mut self, shared: &Rc<Shared>) {
        self.rank = shared.next_rank();
        let noted = self.handler.ownership.borrow_mut().at_arrival.take(&self.event);
        let owner = noted.unwrap_or_else(|| self.handler.owner(shared, &self.event, None));
        self.give_to(shared, owner);
    }

    /// Keeps a job of the last agent until its owner is known.
    pub(super) fn keep(mut self, shared: &Rc<Shared>) {
        self.rank = shared.next_rank();
        self.give_to(shared, Owner::Unknown);
    }

    fn give_to(mut self, shared: &Rc<Shared>, owner: Owner) {
        let handler = Rc::clone(&self.handler);
        match owner {
            Owner::Me => self.enqueue(shared),
            Owner::Other(owner) => {
                shared.forget(self.stored.take());
                handler
                    .ownership
                    .borrow_mut()
                    .standby
                    .watch(clock::now(), self.detach(), owner);
            }
            Owner::Reassigned => self.skip(shared, Skip::Missed),
            Owner::Nobody => self.skip(shared, Skip::NoQuorum),
            Owner::Unknown if outlasts_isolation(&self.event) => {
                let dropped = handler.ownership.borrow_mut().standby.keep(self.detach());
                if let Some(oldest) = dropped {
                    oldest.attach(&handler).skip(shared, Skip::Isolated);
                }
            }
            Owner::Unknown => {}
        }
    }

    fn skip(self, shared: &Shared, reason: Skip) {
        if self.may_be_ours(shared) {
            shared.skipped.note(reason, &self.handler, &self.event);
        }
        shared.forget(self.stored);
    }

    fn may_be_ours(&self, shared: &Shared) -> bool {
        self.stored.is_some() || self.handler.would_own(shared, &self.event)
    }

    fn detach(self) -> Detached {
        Detached {
            event: self.event,
            stored: self.stored,
            is_resumed: self.resumed.is_some(),
            rank: self.rank,
        }
    }
}

impl Detached {
    fn attach(self, handler: &Rc<Handler>) -> Job {
        Job {
            resumed: self.is_resumed.then_some(Stage::NeedsQuorum),
            rank: self.rank,
            ..Job::new(Rc::clone(handler), self.event, self.stored)
        }
    }
}

impl Shared {
    fn next_rank(&self) -> u64 {
        self.jobs_seen.replace(self.jobs_seen.get() + 1)
    }
}

/// A host that returns sees joins and updates that are no news to its cluster.
fn outlasts_isolation(event: &Event) -> bool {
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
    use crate::events::handlers::test_host::{Cluster, TestHost, run_of, spec, user_event};
    use crate::events::spec::HandlerSpec;
    use crate::logged::Lines;
    use crate::scripts::shell::quoted;
    use fyrd_runtime::snapshot::Run;

    /// A handler that notes its mark and the Lamport time. Of the hosts `a` and `b`, [`OWNER`] owns it.
    fn job(file: &NamedTempFile, mark: &str) -> HandlerSpec {
        let path = quoted(&file.path().to_string_lossy());
        let command = format!("printf '%s ' {mark}$SERF_USER_LTIME >>{path}");
        HandlerSpec {
            name: "job".into(),
            ..spec(json!({"command": command, "once": "yes"}))
        }
    }

    const OWNER: &str = "a";
    const OTHER: &str = "b";

    #[tokio::test(flavor = "local")]
    async fn jobs_are_taken_over_in_order_even_after_a_reload_and_the_owners_return() {
        let file = NamedTempFile::new().unwrap();
        let first = job(&file, "x");
        let mut second = job(&file, "y");
        let host = TestHost::start(OTHER, Cluster::Single, &[&first, &second]).await;
        let owner = TestHost::start(OWNER, Cluster::Single, &[]).await;
        host.node.join(&owner.node).await;
        host.deliver(&user_event(1)).await;
        host.deliver(&user_event(2)).await;
        let coalesced = user_event(3);
        let reserved = host.handlers.reserve(&coalesced).await;
        second.rule.timeout = Some(std::time::Duration::from_secs(99));
        host.reload(&[&first, &second]);
        assert_eq!(host.settle().await, 0);

        let lines = Lines::with("Taking over once jobs");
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

    #[tokio::test(flavor = "local")]
    async fn an_isolated_host_keeps_jobs_and_later_runs_its_own_before_newer_ones() {
        for (name, peer, expected) in [(OWNER, OTHER, "1 2 3 4 "), (OTHER, OWNER, "")] {
            let file = NamedTempFile::new().unwrap();
            let job = job(&file, "");
            let plain = spec(json!({"command": "true"}));
            let host = TestHost::start(name, Cluster::Unreachable, &[&job, &plain]).await;
            // The last agent has kept one job, and has crashed before it had matched the next event.
            host.resume(run_of(&job, Stage::NeedsQuorum));
            host.resume(Run::waiting(&user_event(2)).unwrap());
            host.become_ready();
            host.deliver(&user_event(3)).await;
            assert_eq!(
                (host.settle().await, host.stored()),
                (2, vec![Stage::NeedsQuorum; 3])
            );

            let peer = TestHost::start(peer, Cluster::Single, &[]).await;
            host.node.join(&peer.node).await;
            host.deliver(&user_event(4)).await;
            host.settle().await;
            assert_eq!(std::fs::read_to_string(file).unwrap(), expected);
            assert_eq!((host.handlers.keeps_jobs(), host.stored()), (false, vec![]));
            tokio::join!(host.stop(), peer.stop());
        }
    }
}
