//! Carries the runs of user events over a restart (docs/handlers.md#handlers-and-restarts).
//!
//! A run is stored from the arrival of its event until its script has exited. The next agent queues the runs that
//! had not started, and waits for the scripts that are still running. For that, the run of a member event is stored
//! while its script runs. So is that of a query with a timeout, which the next agent enforces without waiting.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::queue::Job;
use super::{Handler, Handlers, Shared, count};
use crate::events::filter::kind;
use crate::events::label::label;
use crate::events::spec::HandlerSpec;
use crate::scripts::survivor;
use fyrd_core::node::Node;
use fyrd_core::serf::Event;
use fyrd_runtime::members::outlook::User;
use fyrd_runtime::members::owner::Quorum;
use fyrd_runtime::snapshot::{
    Backlog, Edit, HandlerFacts, HandlerId, Payload, Run, RunId, Stage, State, Watch,
};

/// The longest time that a script waits for its start to be on the disk.
const FLUSH_WAIT: Duration = Duration::from_millis(250);

/// The Lamport time in the run of an event that is no user event.
const NO_LTIME: u64 = 0;

/// The interval at which a run that needs a quorum checks for the rejoin.
const REJOIN_POLL: Duration = Duration::from_millis(100);

/// The handlers' part of the snapshot.
#[derive(Debug)]
pub(super) struct Stored {
    backlog: Backlog,
    watch: Watch,
}

/// The stored runs of an event that has not been queued yet.
#[derive(Debug, Default)]
pub struct Reserved(VecDeque<(Rc<Handler>, RunId)>);

impl Reserved {
    /// Takes out the next run of this handler.
    pub(super) fn take(&mut self, handler: &Rc<Handler>) -> Option<RunId> {
        let place = self.0.iter().position(|(of, _)| Rc::ptr_eq(of, handler))?;
        self.0.remove(place).map(|(_, id)| id)
    }
}

/// Whether a run that the last agent has started runs again. Only one that has started in a leave can.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Never,
    Now,
    /// This entry keeps it queued while its script runs, because the host may still go down.
    IfKilled(RunId),
}

/// Identifies a handler by its command line, so that a new timeout or condition does not cost it its runs.
pub(super) fn identify(spec: &HandlerSpec) -> HandlerId {
    Arc::new(HandlerFacts {
        digest: Sha256::digest(spec.script.as_bytes()).to_vec(),
        label: label(&spec.text),
    })
}

/// True if the first entry keeps the run of the second one queued; see [`Job::keep_queued`].
fn keeps_queued(queued: &Run, started: &Run) -> bool {
    queued.stage == Stage::Waiting
        && (&queued.handler, queued.ltime, &queued.name, &queued.payload)
            == (&started.handler, started.ltime, &started.name, &started.payload)
}

fn was_killed(run: &Run) -> bool {
    matches!(&run.stage, Stage::Started(Some(process)) if survivor::was_killed(process))
}

impl Handlers {
    /// Stores runs in this snapshot from now on. Returns the runs of the last agent, for [`Handlers::resume`].
    pub fn store_in(&self, watch: &Watch) -> Vec<(RunId, Arc<Run>)> {
        let stored = self.shared.stored.get_or_init(|| Stored {
            backlog: watch.backlog(),
            watch: watch.clone(),
        });
        stored.backlog.edit(|edit| edit.open())
    }

    /// Stores a run of this user event for each handler that wants it. A handler with `once` gets one only if this
    /// host is its owner now, or may be, because the next agent cannot tell who the owner was.
    pub async fn reserve(&self, event: &Arc<Event>) -> Reserved {
        let shared = &self.shared;
        let is_reassigned = self.has_job_for(event) && self.review_arrival(event).await;
        let with_stage = |(handler, _): (Rc<Handler>, _)| {
            let stage = handler.note_arrival(shared, event, is_reassigned)?;
            Some((handler, stage))
        };
        let runs: Vec<_> = self.wanting(event).into_iter().filter_map(with_stage).collect();
        let reserved = shared.edit(|edit| {
            edit.remove_arrival(event);
            let add = |(handler, stage): (Rc<Handler>, Stage)| {
                let id = edit.add(handler.stored_run(event, stage)?)?;
                Some((handler, id))
            };
            runs.into_iter().filter_map(add).collect()
        });
        Reserved(reserved.unwrap_or_default())
    }

    /// Removes stored runs that will not be queued.
    pub fn cancel(&self, reserved: Reserved) {
        for (_, id) in reserved.0 {
            self.shared.forget(Some(id));
        }
    }

    /// Begins the shutdown. Returns true if the stored runs that have not started are left to the next agent.
    pub fn suspend(&self) -> bool {
        let works = self.shared.is_recording();
        self.shared.change_schedule(|schedule| {
            schedule.suspend(works);
            schedule.leaves_stored()
        })
    }

    /// Queues the runs of the last agent. Call this before any other event is queued.
    pub fn resume(&self, runs: Vec<(RunId, Arc<Run>)>) {
        let (started, mut waiting): (Vec<_>, Vec<_>) = runs
            .into_iter()
            .partition(|(_, run)| matches!(run.stage, Stage::Started(_)));
        for (id, run) in started {
            let place = waiting
                .iter()
                .position(|(earlier, queued)| *earlier < id && keeps_queued(queued, &run));
            let repeat = match place {
                None => Repeat::Never,
                Some(_) if was_killed(&run) || self.is_job(&run) => Repeat::Now,
                Some(place) => Repeat::IfKilled(waiting.remove(place).0),
            };
            self.report_interrupted(id, &run, repeat);
        }
        let mut resumed = 0;
        let mut dropped = BTreeMap::<&str, usize>::new();
        for (id, run) in &waiting {
            let event = Arc::new(run.event());
            let Some(wanted) = &run.handler else {
                self.resume_arrival(*id, &event);
                continue;
            };
            let Some(handler) = self.find(wanted, Some(&event)) else {
                *dropped.entry(&wanted.label).or_default() += 1;
                self.shared.forget(Some(*id));
                continue;
            };
            resumed += 1;
            let job = Job {
                resumed: Some(run.stage.clone()),
                ..Job::new(handler, event, Some(*id))
            };
            // Without a quorum to confirm, it is the owner that the last agent has left open.
            if run.stage == Stage::NeedsQuorum && job.handler.spec.rule.once == Some(Quorum::None) {
                job.keep(&self.shared);
            } else {
                job.enqueue(&self.shared);
            }
        }
        for (label, runs) in dropped {
            warn!(target: "agent", "Dropping queued runs of handler '{label}', which is no longer configured: {runs}");
        }
        if resumed > 0 {
            info!(target: "agent", "Resuming handler runs that were queued when the agent stopped: {resumed}; they start once the agent is ready");
        }
    }

    /// Queues an event that the last agent had stored but not yet matched against its handlers.
    fn resume_arrival(&self, id: RunId, event: &Arc<Event>) {
        let stage = |handler: &Handler| match handler.spec.rule.once {
            Some(_) => Stage::NeedsQuorum,
            None => Stage::Waiting,
        };
        let wanting = self.wanting(event);
        let ids = self.shared.edit(|edit| {
            edit.remove(id);
            let runs = wanting
                .iter()
                .map(|(handler, ..)| handler.stored_run(event, stage(handler)));
            runs.map(|run| edit.add(run?)).collect::<Vec<_>>()
        });
        for ((handler, event), id) in wanting.into_iter().zip(ids.unwrap_or_default()) {
            let mut job = Job::new(handler, event, id);
            job.resumed = Some(stage(&job.handler));
            if job.handler.spec.rule.once.is_some() {
                job.keep(&self.shared);
            } else {
                job.enqueue(&self.shared);
            }
        }
    }

    /// Logs and counts a run that the last agent has started and not seen finish. If its script still runs, it
    /// counts as running, and the handler's queue waits for it unless it handles a query.
    fn report_interrupted(&self, id: RunId, run: &Run, repeat: Repeat) {
        let forget = move |shared: &Shared| {
            if let Repeat::IfKilled(queued) = repeat {
                shared.forget(Some(queued));
            }
            shared.forget(Some(id));
        };
        let (Some(wanted), Stage::Started(process)) = (&run.handler, &run.stage) else {
            forget(&self.shared);
            return;
        };
        let event = (run.ltime != NO_LTIME).then(|| run.event());
        let found = self.find(wanted, event.as_ref());
        let ltime = event.as_ref().map(|_| format!(" (Lamport time {})", run.ltime));
        let label = &wanted.label;
        let name = &run.name;
        let ltime = ltime.unwrap_or_default();
        let what = format!("Handler '{label}' was running for event '{name}'{ltime} when the agent stopped");
        if repeat == Repeat::Now {
            warn!(target: "agent", "{what}. It had started during the leave, and may have failed. Running it again");
        }
        let Some(process) = process.clone().filter(survivor::is_running) else {
            if repeat == Repeat::Now {
                forget(&self.shared);
                return;
            }
            if event.is_some() {
                warn!(target: "agent", "{what}. It may not have finished, and will not be run again");
            }
            // Each shutdown starts the scripts for the last member events, so their end is no failure.
            if let Some(handler) = found
                && event.is_some()
                && was_killed(run)
            {
                handler.note_ended("the host or container stopped during the run");
            }
            forget(&self.shared);
            return;
        };
        let blocks = !run.is_query();
        let effect = if blocks { ". Later runs wait for it" } else { "" };
        warn!(target: "agent", "{what}, and is still running as process {}{effect}", process.id);
        let own_limit = found.as_ref().and_then(|handler| handler.spec.rule.timeout);
        let limit = own_limit.or(self.shared.time_limit.get());
        let lane = found
            .as_ref()
            .map_or_else(|| (wanted.digest.clone(), 0), |handler| handler.lane.clone());
        let shared = Rc::clone(&self.shared);
        if blocks {
            shared.change_schedule(|schedule| schedule.occupy(lane.clone()));
        }
        found.as_ref().inspect(|handler| count(&handler.running));
        self.shared.spawn(async move {
            tokio::select! {
                is_ended = survivor::adopt(&process, limit) => {
                    if is_ended && let Some(handler) = &found {
                        handler.note_ended("timed out");
                    }
                    forget(&shared);
                }
                never = survivor::remind(&process, &what), if blocks => match never {},
                // The next agent takes over the wait.
                () = shared.stopped() => {}
            }
            if !survivor::is_running(&process) {
                info!(target: "agent", "{what}, and has now exited; its result is unknown");
            }
            found.inspect(|handler| handler.running.update(|running| running - 1));
            if blocks {
                shared.change_schedule(|schedule| schedule.release(&lane));
            }
        });
    }

    /// True if the handler of this run for a user event has `once`.
    fn is_job(&self, run: &Run) -> bool {
        let handler = run
            .handler
            .as_ref()
            .and_then(|id| self.find(id, Some(&run.event())));
        handler.is_some_and(|handler| handler.spec.rule.once.is_some())
    }

    /// The handler with this command line whose filters match the event, if that is known.
    fn find(&self, wanted: &HandlerId, event: Option<&Event>) -> Option<Rc<Handler>> {
        let active = self.active.borrow();
        let same = active.iter().filter(|handler| {
            let matches = |event| handler.spec.filters.iter().any(|filter| filter.matches(event));
            handler.id.digest == wanted.digest && event.is_none_or(matches)
        });
        // Several handlers can share a command line.
        same.min_by_key(|handler| handler.id != *wanted).cloned()
    }
}

impl Shared {
    fn edit<T>(&self, change: impl FnOnce(&mut Edit<'_>) -> T) -> Option<T> {
        Some(self.stored.get()?.backlog.edit(change))
    }

    /// True if there is a snapshot, and it works.
    pub(super) fn is_recording(&self) -> bool {
        let stored = self.stored.get();
        stored.is_some_and(|stored| stored.watch.status().state == State::Recording)
    }

    /// Removes a stored run.
    pub(super) fn forget(&self, id: Option<RunId>) {
        if let Some(id) = id {
            self.edit(|edit| edit.remove(id));
        }
    }

    /// Waits until the node has met the members of its last run. Alone, it would be its own quorum.
    pub(super) async fn has_rejoined(&self) -> bool {
        let rejoined = async {
            while !matches!(self.node.read_outlook(|_| ()).await, Ok((outlook, ())) if outlook.allows(User::Once))
            {
                sleep(REJOIN_POLL).await;
            }
        };
        timeout(self.rejoin_timeout, rejoined).await.is_ok()
    }
}

impl Handler {
    fn stored_run(&self, event: &Arc<Event>, stage: Stage) -> Option<Run> {
        let none = Payload::Own(Vec::new());
        let (ltime, name, payload) = match (&**event, &stage) {
            (Event::User { ltime, name, .. }, Stage::Started(_)) => (*ltime, name.clone(), none),
            (Event::User { ltime, name, .. }, _) => (*ltime, name.clone(), Payload::Of(Arc::clone(event))),
            (_, Stage::Started(Some(_))) => (NO_LTIME, kind(event).to_owned(), none),
            _ => return None,
        };
        Some(Run {
            handler: Some(Arc::clone(&self.id)),
            stage,
            ltime,
            name,
            payload,
        })
    }
}

impl Job {
    /// Stores the run in this stage, if the next agent needs it.
    pub(super) fn store(&mut self, shared: &Shared, stage: Stage) {
        let Some(mut run) = self.handler.stored_run(&self.event, stage) else {
            return;
        };
        if self.still_queued.is_some() {
            // Tied events differ only in their payloads.
            run.payload = Payload::Of(Arc::clone(&self.event));
        }
        shared.edit(|edit| match self.stored {
            Some(id) => edit.replace(id, run),
            None => self.stored = edit.add(run),
        });
    }

    /// Keeps the run queued in the snapshot while its script runs, and gives its start a second, later entry. A script that
    /// starts in a leave may go down with its host.
    pub(super) fn keep_queued(&mut self) {
        self.still_queued = self.stored.take();
    }

    /// True if the next agent could run this again.
    pub(super) fn can_retry(&self, shared: &Shared) -> bool {
        self.still_queued.is_some() && shared.is_recording()
    }

    /// Leaves a run that has failed in a leave to the next agent, with all that are stored behind it.
    pub(super) fn retry_after_restart(self, shared: &Shared) {
        shared.forget(self.stored);
        shared.schedule.borrow_mut().halt(&self.handler.lane);
        warn!(
            target: "agent",
            "Handler '{}' has failed during the leave. It stays queued, and runs again when this agent starts",
            self.handler.id.label
        );
    }

    /// Stores the start ahead of the script if the last agent may have started it, too. A script that takes its agent
    /// down at once would otherwise beat the flush again at each start.
    pub(super) async fn store_start_if_repeatable(&self, shared: &Shared) {
        let (Some(id), Some(run)) = (
            self.stored,
            self.handler.stored_run(&self.event, Stage::Started(None)),
        ) else {
            return;
        };
        if self.resumed.is_none() && run.ltime >= shared.node.read(Node::fetched_before).await.unwrap_or(0) {
            return;
        }
        let flushed = shared.edit(|edit| {
            edit.replace(id, run);
            edit.flushed()
        });
        if let Some(flushed) = flushed {
            let _ = timeout(FLUSH_WAIT, flushed).await;
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{Cluster, TestHost, run_of, spec, user_event};
    use fyrd_core::serf::{Answer, Command};

    #[tokio::test(flavor = "local")]
    async fn every_host_stores_a_plain_run_and_only_the_owner_a_run_with_once() {
        let plain = spec(json!({"command": "true"}));
        let job = spec(json!({"command": "true job", "once": "majority"}));
        let a = TestHost::start("a", Cluster::Single, &[&plain, &job]).await;
        let b = TestHost::start("b", Cluster::Single, &[&plain, &job]).await;
        a.node.join(&b.node).await;
        a.handlers.reserve(&user_event(1)).await;
        b.handlers.reserve(&user_event(1)).await;
        let mut stored = [a.stored(), b.stored()];
        stored.sort_by_key(Vec::len);
        assert_eq!(
            stored,
            [vec![Stage::Waiting], vec![Stage::Waiting, Stage::NeedsQuorum]]
        );
        tokio::join!(a.stop(), b.stop());
    }

    #[tokio::test(flavor = "local")]
    async fn a_resumed_run_goes_only_to_the_same_command_if_it_still_wants_the_event() {
        let old = spec(json!({"command": "true", "on": "user:deploy"}));
        for (command, on, runs) in [
            ("true", "user", 1),
            ("true other", "user:deploy", 0),
            ("true", "user:backup", 0),
        ] {
            let new = spec(json!({"command": command, "on": on}));
            let host = TestHost::start("a", Cluster::Single, &[&new]).await;
            host.resume(run_of(&old, Stage::Waiting));
            host.become_ready();
            assert_eq!(
                (host.settle().await, host.stored()),
                (runs, vec![]),
                "{on}={command}"
            );
            host.stop().await;
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "local")]
    async fn an_interrupted_run_is_a_failure_only_if_a_reboot_ended_it_during_a_user_event() {
        let job = spec(json!({"command": "true"}));
        // The scripts are gone: their process ID now belongs to this test, which started at another time.
        let own = survivor::identify(std::process::id(), None).unwrap();
        let this_boot = format!("{}1", own.birth);
        for (ltime, name, birth, ended) in [
            (1, "deploy", "last-boot 1", 1),
            (1, "deploy", &this_boot, 0),
            (NO_LTIME, "member-leave", "last-boot 1", 0),
        ] {
            let host = TestHost::start("a", Cluster::Single, &[&job]).await;
            let mut process = own.clone();
            process.birth = birth.to_owned();
            host.resume(Run {
                ltime,
                name: name.to_owned(),
                ..run_of(&job, Stage::Started(Some(process)))
            });
            assert_eq!(
                host.handlers.statistics()[&job.text].ended,
                ended,
                "{name}, {birth}"
            );
            host.stop().await;
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "local")]
    async fn a_job_that_started_in_a_leave_runs_again_unless_it_was_seen_to_succeed() {
        let job = spec(json!({"command": "true", "once": "yes"}));
        let own = survivor::identify(std::process::id(), None).unwrap();
        let started = |birth: &str| {
            let mut process = own.clone();
            process.birth = birth.to_owned();
            run_of(&job, Stage::Started(Some(process)))
        };
        let (killed, exited) = (started("last-boot 1"), started(&format!("{}1", own.birth)));
        let queued = run_of(&job, Stage::Waiting);
        let tied = Run {
            payload: Payload::Own(b"other".to_vec()),
            ..queued.clone()
        };
        for (entries, repeats, case) in [
            ([&queued, &killed], 1, "the host has rebooted"),
            ([&queued, &exited], 1, "only the agent has restarted"),
            ([&tied, &exited], 0, "another event has the same Lamport time"),
            (
                [&exited, &queued],
                0,
                "two filters of the handler match the event",
            ),
        ] {
            let host = TestHost::start("a", Cluster::Single, &[&job]).await;
            let lines = crate::logged::Lines::with("Running it again");
            let entries = entries.map(|run| (host.store(run.clone()), Arc::new(run.clone())));
            host.handlers.resume(entries.into());
            host.become_ready();
            assert_eq!((host.settle().await, host.stored()), (1, vec![]), "{case}");
            assert_eq!(lines.count(), repeats, "{case}");
            host.stop().await;
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "local")]
    async fn a_plain_run_that_started_in_a_leave_runs_again_only_after_a_reboot() {
        let plain = spec(json!({"command": "true"}));
        let own = survivor::identify(std::process::id(), None).unwrap();
        let this_boot = format!("{}1", own.birth);
        for (earlier, birth, runs) in [
            (Stage::Waiting, "last-boot 1", 1),
            (Stage::Waiting, &this_boot, 0),
            // This entry has never started, so it belongs to another handler with the same command.
            (Stage::NeedsQuorum, &this_boot, 1),
        ] {
            let host = TestHost::start("a", Cluster::Single, &[&plain]).await;
            let mut process = own.clone();
            process.birth = birth.to_owned();
            let entries = [earlier.clone(), Stage::Started(Some(process))].map(|stage| run_of(&plain, stage));
            let entries = entries.map(|run| (host.store(run.clone()), Arc::new(run)));
            host.handlers.resume(entries.into());
            host.become_ready();
            assert_eq!(
                (host.settle().await, host.stored()),
                (runs, vec![]),
                "{earlier:?}, {birth}"
            );
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn a_plain_run_of_a_leave_stays_queued_until_the_next_agent_sees_it_exit() {
        let last = TestHost::start("a", Cluster::Single, &[]).await;
        let slow = spec(json!({"command": last.slow_command()}));
        last.reload(&[&slow]);
        last.handlers.begin_leave();
        last.become_ready();
        last.resume(run_of(&slow, Stage::Waiting));
        last.slow_command_started().await;
        assert!(matches!(last.stored()[..], [Stage::Waiting, Stage::Started(_)]));

        let next = TestHost::start("a", Cluster::Single, &[&slow]).await;
        let runs = last.stored().into_iter().map(|stage| run_of(&slow, stage));
        next.handlers
            .resume(runs.map(|run| (next.store(run.clone()), Arc::new(run))).collect());
        next.become_ready();
        assert_eq!(next.stored(), last.stored());
        last.stop().await;
        assert_eq!((next.settle().await, next.stored()), (0, vec![]));
        next.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn a_start_is_stored_ahead_of_the_script_if_the_last_agent_may_have_run_it() {
        let job = spec(json!({"command": "true"}));
        let host = TestHost::start("a", Cluster::Single, &[&job]).await;
        let peer = TestHost::start("b", Cluster::Single, &[]).await;
        let event = Command::UserEvent {
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
        };
        assert_eq!(peer.node.handle.command(event).await, Ok(Answer::Done));
        host.node.join(&peer.node).await;
        let (before_join, after_join) = (1, 100);
        for (ltime, resumed, stage) in [
            (after_join, None, Stage::Waiting),
            (before_join, None, Stage::Started(None)),
            (after_join, Some(Stage::Waiting), Stage::Started(None)),
        ] {
            let handler = Rc::clone(&host.handlers.active.borrow()[0]);
            let id = host.store(run_of(&job, Stage::Waiting));
            let run = Job {
                resumed,
                ..Job::new(handler, user_event(ltime), Some(id))
            };
            run.store_start_if_repeatable(&host.handlers.shared).await;
            assert_eq!(host.stored().pop(), Some(stage), "{ltime}, {:?}", run.resumed);
        }
        tokio::join!(host.stop(), peer.stop());
    }
}
