//! Stores handler runs in the snapshot, and resumes them after a restart
//! (docs/handlers.md#handlers-and-restarts).
//!
//! A run for a user event, or a plain run for a departure of other members, is stored from the arrival of
//! the event until its script has exited. After a restart, the agent queues the
//! runs that had not started, and waits for the scripts that are still running. For that wait, a run for any
//! other member event is stored too, but only while its script runs. So is a run for a query with a timeout,
//! which the new agent enforces without delaying other runs.
//!
//! See [`crate::events`] for the terms *run*, *plain run*, *departure*, *once job* and *owner*.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::departures::NO_LTIME;
use super::queue::Job;
use super::removal::Removal;
use super::skipped::SkipReason;
use super::{Handler, Handlers, Shared, departures, increment};
use crate::events::filter::event_kind_name;
use crate::events::label::label;
use crate::events::spec::HandlerSpec;
use crate::scripts::survivor;
use fyrd_core::node::Node;
use fyrd_core::serf::Event;
use fyrd_runtime::members::list_trust::User;
use fyrd_runtime::members::owner::Quorum;
use fyrd_runtime::snapshot::{
    Backlog, Edit, HandlerId, HandlerIdentity, Outcome, Payload, Run, RunId, Stage, State, StoredOrigin,
    Watch,
};

/// The longest time that the start of a script waits for its snapshot entry to be flushed to disk.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// How often a resumed run that needs a quorum checks whether the node has rejoined its cluster.
const REJOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Access to the handler runs in the snapshot, and to the snapshot's status.
#[derive(Debug)]
pub(super) struct RunStore {
    backlog: Backlog,
    snapshot_status: Watch,
}

/// The runs for an event that has arrived but is not queued yet: their handlers, and their snapshot
/// entries if they are stored.
#[derive(Debug, Default)]
pub struct ReservedRuns {
    event: Option<Arc<Event>>,
    runs: VecDeque<(Rc<Handler>, Option<RunId>)>,
}

impl FromIterator<(Rc<Handler>, Option<RunId>)> for ReservedRuns {
    fn from_iter<I: IntoIterator<Item = (Rc<Handler>, Option<RunId>)>>(runs: I) -> ReservedRuns {
        ReservedRuns {
            event: None,
            runs: runs.into_iter().collect(),
        }
    }
}

impl ReservedRuns {
    pub(super) fn into_ids(self) -> impl Iterator<Item = RunId> {
        self.runs.into_iter().filter_map(|(_, id)| id)
    }

    /// Removes and returns the ID of this handler's first entry.
    pub(super) fn take(&mut self, handler: &Rc<Handler>) -> Option<RunId> {
        let index = self.runs.iter().position(|(of, _)| Rc::ptr_eq(of, handler))?;
        self.runs.remove(index).and_then(|(_, id)| id)
    }

    /// Removes the runs that are left after `event` was queued for the handlers in `queued`. A reload may have
    /// changed or removed their handlers while the event was held for coalescing.
    pub(super) fn remove_rest(self, shared: &Shared, event: &Event, queued: &[HandlerId]) {
        for (handler, id) in self.runs {
            if queued.iter().any(|new| new.digest == handler.id.digest) {
                shared.remove_stored_run(id, Removal::Superseded);
            } else {
                shared.remove_stored_run(id, Removal::Lost(&handler, event, SkipReason::NoLongerMatches));
            }
        }
    }
}

/// Whether to repeat a run that a restart has interrupted. Only runs that started during a leave are
/// repeated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RepeatPolicy {
    Never,
    Now,
    /// Repeat it only if the host goes down before its script exits. The entry with this ID keeps it queued
    /// until then.
    IfKilled(RunId),
}

/// The ID of a handler in the snapshot. It depends on the command line, so that a handler keeps its stored
/// runs when its timeout or conditions change.
pub(super) fn handler_id(spec: &HandlerSpec) -> HandlerId {
    Arc::new(HandlerIdentity {
        digest: Sha256::digest(spec.script.as_bytes()).to_vec(),
        label: label(&spec.text),
    })
}

/// True if `queued` is the entry that allows the `started` run to be repeated; see [`Job::keep_retry_entry`].
fn is_retry_entry_for(queued: &Run, started: &Run) -> bool {
    queued.stage == Stage::Waiting && queued.handler == started.handler && queued.has_same_event(started)
}

fn was_killed(run: &Run) -> bool {
    matches!(&run.stage, Stage::Started(Some(process)) if survivor::was_killed_with_host(process))
}

impl Handlers {
    /// Stores runs in this snapshot from now on. Returns the runs that it already has, for
    /// [`Handlers::resume`].
    pub(crate) fn attach_snapshot(&self, watch: &Watch) -> Vec<(RunId, Arc<Run>)> {
        let stored = self.shared.run_store.get_or_init(|| RunStore {
            backlog: watch.backlog(),
            snapshot_status: watch.clone(),
        });
        self.shared.ledger.attach(watch.backlog());
        stored.backlog.edit(|edit| edit.open())
    }

    /// Stores a run in the snapshot for each handler that matches this user event. A `once` handler gets one
    /// only if this host is or may be its owner now, because after a restart the agent cannot tell who the
    /// owner was.
    pub(crate) async fn reserve_runs(&self, event: &Arc<Event>) -> ReservedRuns {
        let shared = &self.shared;
        let is_missed = self.is_missed_and_required(event).await;
        let is_reassigned = self.has_once_handler_for(event) && self.reassign_jobs_on_arrival(event).await;
        let with_stage = |(handler, _): (Rc<Handler>, _)| {
            let stage = handler.record_arrival(shared, event, is_reassigned)?;
            Some((handler, stage))
        };
        let runs: Vec<_> = self
            .matching_handlers(event)
            .into_iter()
            .filter_map(with_stage)
            .collect();

        self.record_matches(event, |handler| {
            runs.iter().any(|(own, _)| Rc::ptr_eq(own, handler))
        });
        if is_missed {
            for (handler, _) in &runs {
                handler.hold_if_required(shared, event);
            }
        }

        let mut reserved: VecDeque<_> = runs
            .iter()
            .map(|(handler, _)| (Rc::clone(handler), None))
            .collect();
        shared.edit_stored_runs(|edit| {
            edit.remove_unmatched_event(event);
            for ((handler, stage), (_, id)) in runs.into_iter().zip(&mut reserved) {
                *id = handler.stored_run(event, stage).and_then(|run| edit.add(run));
            }
        });
        ReservedRuns {
            event: Some(Arc::clone(event)),
            runs: reserved,
        }
    }

    /// Removes the reserved runs of an event from the snapshot, because a newer event supersedes it.
    pub(crate) fn cancel_reserved_runs(&self, reserved: ReservedRuns) {
        if let Some(event) = &reserved.event {
            self.shared.ledger.mark_coalesced(event);
        }
        for (_, id) in reserved.runs {
            self.shared.remove_stored_run(id, Removal::Superseded);
        }
    }

    /// Begins the shutdown. Returns true if the stored runs that have not started are postponed until the
    /// restart.
    pub(crate) fn begin_shutdown(&self) -> bool {
        let is_snapshot_working = self.shared.is_snapshot_writable();
        self.shared.update_schedule(|schedule| {
            schedule.begin_shutdown(is_snapshot_working);
            schedule.postpones_stored_runs()
        })
    }

    /// Queues the runs that were in the snapshot at the start. Call this before any other event is queued.
    pub fn resume(&self, runs: Vec<(RunId, Arc<Run>)>) {
        let (started, mut waiting): (Vec<_>, Vec<_>) = runs
            .into_iter()
            .partition(|(_, run)| matches!(run.stage, Stage::Started(_)));
        for (id, run) in started {
            let index = waiting
                .iter()
                .position(|(earlier, queued)| *earlier < id && is_retry_entry_for(queued, &run));
            let repeat = match index {
                None => RepeatPolicy::Never,
                Some(_) if was_killed(&run) || self.is_once_job(&run) => RepeatPolicy::Now,
                Some(index) => RepeatPolicy::IfKilled(waiting.remove(index).0),
            };
            self.recover_interrupted_run(id, &run, repeat);
        }

        let mut resumed = 0;
        for (id, run) in &waiting {
            let (wanted, event) = match departures::decode(run) {
                Some((handler, event)) => (Some(handler), Arc::new(event)),
                None => (run.handler.clone(), Arc::new(run.event())),
            };
            if wanted.is_none() {
                self.record_matches(&event, |_| true);
                if !self.matching_handlers(&event).is_empty() {
                    self.resume_unmatched_event(*id, &event);
                    continue;
                }
            }
            let Some(handler) = wanted.and_then(|wanted| self.find_handler(&wanted, Some(&event))) else {
                self.unclaimed_runs.borrow_mut().push((*id, Arc::clone(run)));
                continue;
            };

            if let Some(stored) = &run.handler {
                handler.record_resumed(&self.shared, &event, &stored.label, Outcome::Queued);
            }
            handler.hold_if_required(&self.shared, &event);
            resumed += 1;
            let job = Job {
                resumed_stage: Some(run.stage.clone()),
                ..Job::new(handler, event, Some(*id))
            };
            // If the handler needs no quorum, this stage means that the job's owner was still unknown at the
            // shutdown.
            if run.stage == Stage::NeedsQuorum && job.handler.spec.conditions.once == Some(Quorum::None) {
                job.defer(&self.shared);
            } else {
                job.enqueue(&self.shared);
            }
        }

        self.drop_unclaimed_runs_if_ready();
        self.shared.skipped_jobs.flush_to_log();
        if resumed > 0 {
            info!(target: "agent", "Resuming handler runs that were queued when the agent stopped: {resumed}; they start once the agent is ready");
        }
    }

    /// Removes the stored runs for which [`Handlers::resume`] has found no handler, once the agent is ready.
    pub(super) fn drop_unclaimed_runs_if_ready(&self) {
        if !self.shared.schedule.borrow().is_ready() || self.unclaimed_runs.borrow().is_empty() {
            return;
        }

        for (id, run) in self.unclaimed_runs.take() {
            let reason = run
                .handler
                .as_ref()
                .map_or(Removal::Unmatched, Removal::Unconfigured);
            self.shared.remove_stored_run(Some(id), reason);
        }
        self.shared.skipped_jobs.flush_to_log();
    }

    /// Queues the runs for an event that was stored before the restart, but not yet matched against the
    /// handlers.
    fn resume_unmatched_event(&self, id: RunId, event: &Arc<Event>) {
        let stage = |handler: &Handler| match handler.spec.conditions.once {
            Some(_) => Stage::NeedsQuorum,
            None => Stage::Waiting,
        };
        let matched = self.matching_handlers(event);

        let ids = self.shared.edit_stored_runs(|edit| {
            edit.remove(id);
            let runs = matched
                .iter()
                .map(|(handler, ..)| handler.stored_run(event, stage(handler)));
            runs.map(|run| edit.add(run?)).collect::<Vec<_>>()
        });

        for ((handler, event), id) in matched.into_iter().zip(ids.unwrap_or_default()) {
            handler.hold_if_required(&self.shared, &event);
            let mut job = Job::new(handler, event, id);
            job.resumed_stage = Some(stage(&job.handler));
            if job.handler.spec.conditions.once.is_some() {
                job.defer(&self.shared);
            } else {
                job.enqueue(&self.shared);
            }
        }
    }

    /// Logs and counts a run whose script was running when the previous agent stopped. If the script still
    /// runs, it counts as running, and the handler's queue waits for it unless it handles a query.
    fn recover_interrupted_run(&self, id: RunId, run: &Run, repeat: RepeatPolicy) {
        let forget = move |shared: &Shared| {
            if let RepeatPolicy::IfKilled(queued) = repeat {
                shared.remove_stored_run(Some(queued), Removal::Finished);
            }
            shared.remove_stored_run(Some(id), Removal::Finished);
        };
        let (Some(wanted), Stage::Started(process)) = (&run.handler, &run.stage) else {
            forget(&self.shared);
            return;
        };

        let event = (run.ltime != NO_LTIME).then(|| run.event());
        let found = self.find_handler(wanted, event.as_ref());
        let ltime = event.as_ref().map(|_| format!(" (Lamport time {})", run.ltime));
        let label = &wanted.label;
        let name = &run.name;
        let ltime = ltime.unwrap_or_default();
        let what = format!("Handler '{label}' was running for event '{name}'{ltime} when the agent stopped");
        if repeat == RepeatPolicy::Now {
            warn!(target: "agent", "{what}. It had started during the leave, and may have failed. Running it again");
        }

        let Some(process) = process.clone().filter(survivor::is_running) else {
            if repeat == RepeatPolicy::Now {
                forget(&self.shared);
                return;
            }
            if event.is_some() {
                warn!(target: "agent", "{what}. It may not have finished, and will not be run again");
            }
            // Every shutdown starts scripts for its last member events, so it is not a failure if those were
            // killed.
            if let Some(handler) = found
                && event.is_some()
                && was_killed(run)
            {
                handler.record_killed_run("the host or container stopped during the run");
            }
            forget(&self.shared);
            return;
        };

        let adopted = found.clone().zip(event);
        if let Some((handler, event)) = &adopted {
            handler.record_resumed(&self.shared, event, label, Outcome::Running);
        }

        let blocks = !run.is_query();
        let effect = if blocks { ". Later runs wait for it" } else { "" };
        warn!(target: "agent", "{what}, and is still running as process {}{effect}", process.id);

        let own_limit = found.as_ref().and_then(|handler| handler.spec.conditions.timeout);
        let limit = own_limit.or(self.shared.default_timeout.get());
        let lane = found
            .as_ref()
            .map_or_else(|| (wanted.digest.clone(), 0), |handler| handler.lane.clone());
        let shared = Rc::clone(&self.shared);
        if blocks {
            shared.update_schedule(|schedule| schedule.mark_running(lane.clone()));
        }
        found.as_ref().inspect(|handler| increment(&handler.running));

        self.shared.start_task(async move {
            tokio::select! {
                has_timed_out = survivor::adopt(&process, limit) => {
                    if has_timed_out && let Some(handler) = &found {
                        handler.record_killed_run("timed out");
                    }
                    if let Some((handler, event)) = &adopted {
                        let (outcome, reason) = if has_timed_out {
                            (Outcome::TimedOut, "timed out")
                        } else {
                            (Outcome::Interrupted, "the agent restarted during the run, so its result is unknown")
                        };
                        handler.record_outcome(&shared, event, &[Outcome::Running], outcome, reason);
                    }
                    forget(&shared);
                }
                never = survivor::warn_periodically(&process, &what), if blocks => match never {},
                // This agent is stopping too. The run stays stored, so the next agent continues the wait.
                () = shared.wait_until_stopped() => {}
            }

            if !survivor::is_running(&process) {
                info!(target: "agent", "{what}, and has now exited; its result is unknown");
            }
            found.inspect(|handler| handler.running.update(|running| running - 1));
            if blocks {
                shared.update_schedule(|schedule| schedule.mark_exited(&lane));
            }
        });
    }

    /// True if the handler of this run for a user event has `once`.
    fn is_once_job(&self, run: &Run) -> bool {
        let handler = run
            .handler
            .as_ref()
            .and_then(|id| self.find_handler(id, Some(&run.event())));
        handler.is_some_and(|handler| handler.spec.conditions.once.is_some())
    }

    /// The active handler with the command line of `wanted`. If `event` is given, its filters must match that
    /// event.
    fn find_handler(&self, wanted: &HandlerId, event: Option<&Event>) -> Option<Rc<Handler>> {
        let active = self.active.borrow();
        let same = active.iter().filter(|handler| {
            let matches = |event| handler.spec.filters.iter().any(|filter| filter.matches(event));
            handler.id.digest == wanted.digest && event.is_none_or(matches)
        });
        // Several handlers can share a command line. Prefer the one that also has the same label.
        same.min_by_key(|handler| handler.id != *wanted).cloned()
    }
}

impl Shared {
    pub(super) fn edit_stored_runs<T>(&self, change: impl FnOnce(&mut Edit<'_>) -> T) -> Option<T> {
        Some(self.run_store.get()?.backlog.edit(change))
    }

    /// True if the agent has a snapshot and can currently write to it.
    pub(super) fn is_snapshot_writable(&self) -> bool {
        let stored = self.run_store.get();
        stored.is_some_and(|stored| stored.snapshot_status.status().state == State::Recording)
    }

    /// Waits until the node is back in contact with its cluster after a restart; returns false on timeout.
    /// Until then it may list only itself, and would be its own quorum.
    pub(super) async fn wait_for_rejoin(&self) -> bool {
        let rejoined = async {
            while !matches!(self.node.read_with_list_trust(|_| ()).await, Ok((outlook, ())) if outlook.allows(User::Once))
            {
                sleep(REJOIN_POLL_INTERVAL).await;
            }
        };
        timeout(self.rejoin_timeout, rejoined).await.is_ok()
    }
}

impl Handler {
    fn stored_run(&self, event: &Arc<Event>, stage: Stage) -> Option<Run> {
        let none = Payload::Owned(Vec::new());
        let (ltime, name, payload) = match (&**event, &stage) {
            (Event::User { ltime, name, .. }, Stage::Started(_)) => (*ltime, name.clone(), none),
            (Event::User { ltime, name, .. }, _) => {
                (*ltime, name.clone(), Payload::Shared(Arc::clone(event)))
            }
            (_, Stage::Started(_)) => (NO_LTIME, event_kind_name(event).to_owned(), none),
            _ => return None,
        };
        Some(Run {
            handler: Some(Arc::clone(&self.id)),
            stage,
            ltime,
            name,
            payload,
            origin: StoredOrigin::of(event),
        })
    }
}

impl Job {
    /// The run's snapshot entry in this stage; `None` if a restart needs none.
    fn stored_run(&self, shared: &Shared, stage: Stage) -> Option<Run> {
        let handler = &self.handler;
        let is_user_event = matches!(*self.event, Event::User { .. });
        match stage {
            Stage::Waiting if !is_user_event && handler.spec.conditions.once.is_none() => {
                departures::encode(&handler.id, &self.event, &shared.node_name)
            }
            // There is neither a process to wait for, nor a queued entry to replace.
            Stage::Started(None) if !is_user_event && self.stored_id.is_none() => None,
            _ => handler.stored_run(&self.event, stage),
        }
    }

    /// Records the run in the snapshot with this stage, unless a restart does not need it.
    pub(super) fn store(&mut self, shared: &Shared, stage: Stage) {
        let Some(mut run) = self.stored_run(shared, stage) else {
            return;
        };
        if self.retry_id.is_some() {
            // Include the payload, so that this entry can be matched to its retry entry. Events with the same
            // Lamport time and name may differ only in their payloads.
            run.payload = Payload::Shared(Arc::clone(&self.event));
        }
        shared.edit_stored_runs(|edit| match self.stored_id {
            Some(id) => edit.replace(id, run),
            None => self.stored_id = edit.add(run),
        });
    }

    /// Keeps the run's snapshot entry queued while its script runs, so that a restart can repeat the run. The
    /// start is recorded in a second entry. This is for scripts that start during a leave, which may go down
    /// with their host.
    pub(super) fn keep_retry_entry(&mut self) {
        self.retry_id = self.stored_id.take();
    }

    /// True if the run has a retry entry and the snapshot works, so that it can be repeated after a restart.
    pub(super) fn can_retry(&self, shared: &Shared) -> bool {
        self.retry_id.is_some() && shared.is_snapshot_writable()
    }

    /// Postpones a run that has failed during a leave until the restart, together with all stored runs behind
    /// it.
    pub(super) fn retry_after_restart(self, shared: &Shared) {
        shared.remove_stored_run(self.stored_id, Removal::Finished);
        shared.schedule.borrow_mut().postpone_all(&self.handler.lane);
        warn!(
            target: "agent",
            "Handler '{}' has failed during the leave. It stays queued, and runs again when this agent starts",
            self.handler.id.label
        );
    }

    /// Flushes the run's start to disk before its script starts, if the previous agent may have started it
    /// too. Otherwise a script that kills the agent at once would be repeated after every restart.
    /// Departures are rare, so their starts are always flushed.
    pub(super) async fn persist_start_if_possibly_repeated(&self, shared: &Shared) {
        let (Some(id), Some(run)) = (self.stored_id, self.stored_run(shared, Stage::Started(None))) else {
            return;
        };

        if self.resumed_stage.is_none()
            && run.ltime != NO_LTIME
            && run.ltime >= shared.node.read(Node::fetched_before).await.unwrap_or(0)
        {
            return;
        }

        let flushed = shared.edit_stored_runs(|edit| {
            edit.replace(id, run);
            edit.flushed()
        });
        if let Some(flushed) = flushed {
            let _ = timeout(FLUSH_TIMEOUT, flushed).await;
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, stored_run_of, user_event, user_event_from,
    };
    use fyrd_core::serf::{Answer, Command};

    /// The run of a handler without `once` is stored on all hosts.
    #[tokio::test(flavor = "local")]
    async fn only_the_owner_persists_the_run_of_a_once_handler() {
        let plain = handler_spec(json!({"command": "true"}));
        let job = handler_spec(json!({"command": "true job", "once": "majority"}));
        let a = TestHost::start("a", ClusterState::Single, &[&plain, &job]).await;
        let b = TestHost::start("b", ClusterState::Single, &[&plain, &job]).await;
        a.node.join(&b.node).await;
        a.handlers.reserve_runs(&user_event(1)).await;
        b.handlers.reserve_runs(&user_event(1)).await;
        let mut stored = [a.stored_stages(), b.stored_stages()];
        stored.sort_by_key(Vec::len);
        assert_eq!(
            stored,
            [vec![Stage::Waiting], vec![Stage::Waiting, Stage::NeedsQuorum]]
        );
        tokio::join!(a.stop(), b.stop());
    }

    #[tokio::test(flavor = "local")]
    async fn resumed_run_needs_a_handler_with_the_same_command_and_a_matching_filter() {
        let old = handler_spec(json!({"command": "true", "on": "user:deploy"}));
        for (command, on, runs) in [
            ("true", "user", 1),
            ("true other", "user:deploy", 0),
            ("true", "user:backup", 0),
        ] {
            let new = handler_spec(json!({"command": command, "on": on}));
            let host = TestHost::start("a", ClusterState::Single, &[&new]).await;
            host.resume(stored_run_of(&old, Stage::Waiting));
            host.become_ready();
            assert_eq!(
                (host.settle().await, host.stored_stages()),
                (runs, vec![]),
                "{on}={command}"
            );
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn resumed_run_gets_the_origin_of_its_event_unless_an_older_release_has_stored_it() {
        let last = TestHost::start("a", ClusterState::Single, &[]).await;
        let next = TestHost::start("a", ClusterState::Single, &[]).await;
        let text = "${SERF_USER_STAMP:-none} ${SERF_USER_SENDER:-none} $((${SERF_USER_AGE:-0} / 3600))";
        let job = handler_spec(json!({"command": next.journal_command(text)}));
        last.reload(&[&job]);
        next.reload(&[&job]);
        let event = user_event_from("b", Duration::from_hours(50));
        last.handlers.reserve_runs(&event).await;

        next.resume_from(&last);
        next.resume(stored_run_of(&job, Stage::Waiting));
        next.become_ready();
        next.settle().await;

        assert_eq!(next.journal(), ["1000 b 50", "none none 0"]);
        tokio::join!(last.stop(), next.stop());
    }

    #[tokio::test(flavor = "local")]
    async fn runs_without_a_handler_stay_stored_until_the_agent_is_ready() {
        let missing = handler_spec(json!({"command": "true"}));
        let host = TestHost::start("a", ClusterState::Single, &[]).await;
        host.resume(stored_run_of(&missing, Stage::Waiting));
        host.resume(Run::waiting(&user_event(2)).unwrap());
        assert_eq!(host.entry_count(), 2);

        host.become_ready();
        assert_eq!(host.entry_count(), 0);

        host.resume(stored_run_of(&missing, Stage::Waiting));
        assert_eq!(host.entry_count(), 0, "the agent is ready already");
        host.stop().await;
    }

    /// An interrupted run for a member event never counts.
    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "local")]
    async fn interrupted_run_of_a_user_event_counts_as_killed_only_after_a_reboot() {
        let job = handler_spec(json!({"command": "true"}));
        // The scripts are gone: their process ID now belongs to this test, which started at another time.
        let own = survivor::identify_process(std::process::id(), None).unwrap();
        let this_boot = format!("{}1", own.birth);

        for (ltime, name, birth, ended) in [
            (1, "deploy", "last-boot 1", 1),
            (1, "deploy", &this_boot, 0),
            (NO_LTIME, "member-leave", "last-boot 1", 0),
        ] {
            let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
            let mut process = own.clone();
            process.birth = birth.to_owned();

            host.resume(Run {
                ltime,
                name: name.to_owned(),
                ..stored_run_of(&job, Stage::Started(Some(process)))
            });
            assert_eq!(
                host.handlers.statistics()[&job.text].killed,
                ended,
                "{name}, {birth}"
            );
            host.stop().await;
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "local")]
    async fn once_run_started_during_a_leave_is_repeated_after_a_restart() {
        let job = handler_spec(json!({"command": "true", "once": "yes"}));
        let own = survivor::identify_process(std::process::id(), None).unwrap();
        let started = |birth: &str| {
            let mut process = own.clone();
            process.birth = birth.to_owned();
            stored_run_of(&job, Stage::Started(Some(process)))
        };
        let killed = started("last-boot 1");
        let exited = started(&format!("{}1", own.birth));
        let queued = stored_run_of(&job, Stage::Waiting);
        let tied = Run {
            payload: Payload::Owned(b"other".to_vec()),
            ..queued.clone()
        };
        let equal = Run {
            origin: StoredOrigin::of(&user_event_from("b", Duration::ZERO)),
            ..queued.clone()
        };

        for (entries, repeats, case) in [
            ([&queued, &killed], 1, "the host has rebooted"),
            ([&queued, &exited], 1, "only the agent has restarted"),
            ([&tied, &exited], 0, "another event has the same Lamport time"),
            ([&equal, &exited], 0, "another host has sent an equal event"),
            (
                [&exited, &queued],
                0,
                "two filters of the handler match the event",
            ),
        ] {
            let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
            let lines = crate::logged::LogCounter::with("Running it again");
            let entries = entries.map(|run| (host.store_run(run.clone()), Arc::new(run.clone())));

            host.handlers.resume(entries.into());
            host.become_ready();

            assert_eq!((host.settle().await, host.stored_stages()), (1, vec![]), "{case}");
            assert_eq!(lines.count(), repeats, "{case}");
            host.stop().await;
        }
    }

    /// This applies to handlers without `once`.
    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "local")]
    async fn run_started_during_a_leave_is_repeated_only_after_a_reboot() {
        let plain = handler_spec(json!({"command": "true"}));
        let own = survivor::identify_process(std::process::id(), None).unwrap();
        let this_boot = format!("{}1", own.birth);

        for (earlier, birth, runs) in [
            (Stage::Waiting, "last-boot 1", 1),
            (Stage::Waiting, &this_boot, 0),
            // This entry has never started, so it belongs to another handler with the same command.
            (Stage::NeedsQuorum, &this_boot, 1),
        ] {
            let host = TestHost::start("a", ClusterState::Single, &[&plain]).await;
            let mut process = own.clone();
            process.birth = birth.to_owned();
            let entries =
                [earlier.clone(), Stage::Started(Some(process))].map(|stage| stored_run_of(&plain, stage));
            let entries = entries.map(|run| (host.store_run(run.clone()), Arc::new(run)));

            host.handlers.resume(entries.into());
            host.become_ready();

            assert_eq!(
                (host.settle().await, host.stored_stages()),
                (runs, vec![]),
                "{earlier:?}, {birth}"
            );
            host.stop().await;
        }
    }

    /// The handler has no `once`, and its script outlives the agent. The next agent does not repeat the run.
    #[tokio::test(flavor = "local")]
    async fn run_started_during_a_leave_stays_persisted_until_the_script_exits() {
        let last = TestHost::start("a", ClusterState::Single, &[]).await;
        let slow = handler_spec(json!({"command": last.slow_command()}));
        last.reload(&[&slow]);
        last.handlers.begin_leave();
        last.become_ready();
        last.resume(stored_run_of(&slow, Stage::Waiting));
        last.wait_for_slow_command().await;
        assert_matches!(last.stored_stages()[..], [Stage::Waiting, Stage::Started(_)]);

        let next = TestHost::start("a", ClusterState::Single, &[&slow]).await;
        let runs = last
            .stored_stages()
            .into_iter()
            .map(|stage| stored_run_of(&slow, stage));
        next.handlers.resume(
            runs.map(|run| (next.store_run(run.clone()), Arc::new(run)))
                .collect(),
        );
        next.become_ready();
        assert_eq!(next.stored_stages(), last.stored_stages());
        last.stop().await;
        assert_eq!((next.settle().await, next.stored_stages()), (0, vec![]));
        next.stop().await;
    }

    /// That is so for a resumed run, and for an event that was sent before this host joined.
    #[tokio::test(flavor = "local")]
    async fn start_is_persisted_first_if_the_previous_agent_may_have_run_the_script() {
        let job = handler_spec(json!({"command": "true"}));
        let host = TestHost::start("a", ClusterState::Single, &[&job]).await;
        let peer = TestHost::start("b", ClusterState::Single, &[]).await;
        let event = Command::UserEvent {
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
        };
        assert_eq!(peer.node.handle.command(event).await, Ok(Answer::Done));
        host.node.join(&peer.node).await;

        let before_join = 1;
        let after_join = 100;
        for (ltime, resumed, stage) in [
            (after_join, None, Stage::Waiting),
            (before_join, None, Stage::Started(None)),
            (after_join, Some(Stage::Waiting), Stage::Started(None)),
        ] {
            let handler = Rc::clone(&host.handlers.active.borrow()[0]);
            let id = host.store_run(stored_run_of(&job, Stage::Waiting));
            let run = Job {
                resumed_stage: resumed,
                ..Job::new(handler, user_event(ltime), Some(id))
            };

            run.persist_start_if_possibly_repeated(&host.handlers.shared)
                .await;
            assert_eq!(
                host.stored_stages().pop(),
                Some(stage),
                "{ltime}, {:?}",
                run.resumed_stage
            );
        }
        tokio::join!(host.stop(), peer.stop());
    }
}
