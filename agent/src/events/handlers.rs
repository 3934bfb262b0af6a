//! Runs event handlers, which are scripts.
//!
//! Scripts for member and user events run one after the other: in the order of the events and, for one event, in the
//! order of the configuration. Serf does the same, and scripts that share a file rely on it. With
//! [`Order::Independent`], each handler has a queue of its own. `schedule.rs` has the exact rules.
//!
//! A query does not wait for earlier events. Its scripts run in the order of the configuration, and the first output is
//! the answer. Different queries run at the same time, but each handler takes one query at a time.
//!
//! A slow script delays neither gossip nor streams. A limited number of events waits for each handler; further events
//! are dropped, counted and logged.
//!
//! Runs for user events and departures are stored in the snapshot, so that the next agent process can resume them
//! after a restart. A *lane* identifies a handler's queue, and stays the same across reloads.
//!
//! See [`crate::events`] for the terms *run*, *stored run*, *departure*, *once job* and *owner*.

mod by_label;
mod departures;
mod leave;
mod missing_file;
mod owners;
mod queue;
mod removal;
mod rescan;
mod reserved_departures;
mod results;
mod run;
#[cfg(all(test, unix))]
mod scenario_tests;
mod schedule;
mod skipped;
mod stored;
#[cfg(all(test, unix))]
mod test_host;
mod waiting;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use tracing::warn;

pub(crate) use by_label::by_label;
pub(crate) use departures::is_departure;
pub(crate) use reserved_departures::ReservedDepartures;

use super::directory::IgnoredFile;
use super::once::OwnerView;
use super::quorum::QuorumChecker;
use super::spec::HandlerSpec;
use crate::results::Ledger;
use crate::secret::Secret;
use fyrd_core::serf::{Event, Member, MemberEventKind, NoAnswer, Tags};
use fyrd_core::time::Time;
use fyrd_runtime::blocking;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::log_throttle::LogThrottle;
use fyrd_runtime::panics::{isolate_task, supervise};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::{HandlerId, Run, RunId};
use leave::LeaveProgress;
use owners::UnqueuedJobs;
use queue::{Job, Lane};
pub(crate) use schedule::REJOIN_TIMEOUT;
pub use schedule::Readiness;
use schedule::Schedule;
use skipped::SkippedJobs;
pub use stored::ReservedRuns;
use stored::RunStore;
use waiting::QueueUsage;

/// The number of bytes that the log shows from the end of a script's output. Serf has the same limit. The
/// answer to a query is the whole output, up to [`STREAM_ANSWER_MAX`](fyrd_core::serf::STREAM_ANSWER_MAX).
pub const LOGGED_OUTPUT_MAX_BYTES: usize = 8 * 1024;

/// The minimum time between two log lines about dropped events of one handler.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The interval at which the shutdown checks whether all scripts have started or exited.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long the end of the shutdown waits for the handlers' tasks to detach from their running scripts.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The order in which scripts for member and user events run (`handler_order`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// All handlers together run one script at a time.
    #[default]
    Sequential,
    /// Each handler runs one script at a time.
    Independent,
}

impl Order {
    /// Parses the setting.
    pub fn parse(text: &str) -> Result<Order, Problem> {
        match text {
            "" | "sequential" => Ok(Order::Sequential),
            "independent" => Ok(Order::Independent),
            _ => Err(format!(
                "Invalid handler order: '{text}'. It must be sequential (one script at a time, in event \
                 order) or independent (a separate queue for each handler)"
            )
            .into()),
        }
    }
}

/// The event handlers of an agent.
#[derive(Debug)]
pub struct Handlers {
    shared: Rc<Shared>,
    /// The handlers of the current configuration, in its order.
    active: RefCell<Vec<Rc<Handler>>>,
    /// Files in the directory of handlers that cannot run.
    ignored_files: RefCell<Vec<IgnoredFile>>,
    /// Stored runs from before the restart that no handler takes. They stay in the snapshot until the agent is ready,
    /// so that a failed start does not lose them.
    unclaimed_runs: RefCell<Vec<(RunId, Arc<Run>)>>,
}

/// The state that all handlers and their tasks share.
#[derive(Debug)]
struct Shared {
    node: Handle,
    node_name: String,
    rpc_token: Option<Secret>,
    /// This node's tags, from the last member event about it.
    tags: RefCell<Tags>,
    /// The timeout for handlers that have none of their own (`handler_timeout`).
    default_timeout: Cell<Option<Duration>>,
    /// How long a run that is resumed after a restart waits for the node to rejoin, before it is skipped for
    /// lack of a quorum.
    rejoin_timeout: Duration,
    quorum_checker: QuorumChecker,
    member_view: RefCell<OwnerView>,
    /// The sequence number of the last member outage that was checked for once jobs to take over.
    last_outage_number: Cell<u64>,
    /// The number of once jobs seen so far, whichever host owns them. It gives each job its sequence number.
    once_job_count: Cell<u64>,
    /// Becomes `true` at the end of the shutdown. No script starts after that; running ones continue without
    /// the agent.
    is_stopped: watch::Sender<bool>,
    /// True once scripts can no longer reach the agent; see [`Handlers::mark_rpc_closed`].
    is_rpc_closed: Cell<bool>,
    /// Access to the runs in the snapshot; unset if the agent has no snapshot.
    run_store: OnceCell<RunStore>,
    ledger: Rc<Ledger>,
    schedule: RefCell<Schedule<Lane, Job>>,
    leave: LeaveProgress,
    skipped_jobs: Rc<SkippedJobs>,
    /// Tracks the spawned tasks. Each holds a receiver, so the channel is closed when all have finished.
    task_tracker: watch::Sender<()>,
}

/// A handler with its queue counters and statistics.
#[derive(Debug)]
struct Handler {
    spec: HandlerSpec,
    id: HandlerId,
    lane: Lane,
    /// Held while the handler runs for a query, so that it handles one at a time. A reload passes it on to
    /// the handler with the same `lane`.
    query_lock: Rc<Mutex<()>>,
    /// Locked while the quorum for an event is being confirmed.
    quorum_lock: Mutex<()>,
    /// Since when the handler's file has been missing or unable to run.
    file_missing_since: Cell<Option<Instant>>,
    queue_usage: QueueUsage,
    running: Cell<u64>,
    /// Runs that succeeded. This and the next counters are described at [`HandlerStatistics`].
    succeeded: Cell<u64>,
    failed: Cell<u64>,
    killed: Cell<u64>,
    dropped: Cell<u64>,
    unsent_responses: Cell<u64>,
    failing_since: Cell<Option<Time>>,
    last_failure: RefCell<Option<(Time, String)>>,
    drop_log_throttle: LogThrottle,
    /// True if events were dropped since the last log line with their count.
    has_unlogged_drops: Cell<bool>,
    /// The once jobs that are not in the handler's queue. A reload passes them on to the handler with the
    /// same `lane`.
    unqueued_jobs: RefCell<UnqueuedJobs>,
}

/// The counters of a handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandlerStatistics {
    /// Events that wait for the handler.
    pub queued: u64,
    /// Scripts that are running.
    pub running: u64,
    /// Runs that succeeded.
    pub succeeded: u64,
    /// Runs that failed.
    pub failed: u64,
    /// Runs that the agent killed at their timeout, and runs that were interrupted because their host or
    /// container stopped.
    pub killed: u64,
    /// Runs that were lost before their start, for example because the queue was full.
    pub dropped: u64,
    /// Responses to queries that could not be sent.
    pub unsent: u64,
    /// The time of the first failure since the last success; `None` if the last run succeeded.
    pub failing_since: Option<Time>,
}

impl std::fmt::Display for HandlerStatistics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let HandlerStatistics {
            queued,
            running,
            succeeded: done,
            failed,
            killed: ended,
            dropped,
            unsent,
            failing_since: _,
        } = self;
        write!(
            f,
            "queued={queued} running={running} done={done} failed={failed} ended={ended} dropped={dropped} \
             unsent={unsent}"
        )
    }
}

impl Handlers {
    /// Creates an empty set of handlers for the node `name`. `rpc_token` lets commands in scripts reach this
    /// agent.
    pub fn new(node: Handle, name: String, rpc_token: Option<Secret>) -> Handlers {
        Handlers {
            shared: Rc::new(Shared {
                node,
                ledger: Rc::new(Ledger::new(&name)),
                node_name: name,
                rpc_token,
                tags: RefCell::default(),
                default_timeout: Cell::new(None),
                rejoin_timeout: REJOIN_TIMEOUT,
                quorum_checker: QuorumChecker::default(),
                member_view: RefCell::default(),
                once_job_count: Cell::default(),
                last_outage_number: Cell::default(),
                is_stopped: watch::Sender::new(false),
                is_rpc_closed: Cell::new(false),
                run_store: OnceCell::new(),
                schedule: RefCell::default(),
                leave: LeaveProgress::default(),
                skipped_jobs: Rc::default(),
                task_tracker: watch::Sender::new(()),
            }),
            active: RefCell::default(),
            ignored_files: RefCell::default(),
            unclaimed_runs: RefCell::default(),
        }
    }

    /// Replaces the handlers from the configuration, with effect from the next event. Unchanged handlers keep
    /// their queued events, and removed handlers still process theirs. Handlers from the handler directory
    /// are not affected. Call this within a `LocalRuntime`.
    pub fn replace_configured(
        &self,
        mut specs: Vec<HandlerSpec>,
        order: Order,
        time_limit: Option<Duration>,
    ) {
        self.shared.default_timeout.set(time_limit);
        self.shared.update_schedule(|schedule| schedule.order = order);
        specs.extend(self.specs(|spec| spec.file.is_some()));
        self.set_active(specs);
    }

    /// The definitions of the current handlers that `wanted` selects.
    fn specs(&self, wanted: impl Fn(&HandlerSpec) -> bool) -> Vec<HandlerSpec> {
        let active = self.active.borrow();
        let specs = active.iter().map(|handler| &handler.spec);
        specs.filter(|spec| wanted(spec)).cloned().collect()
    }

    /// Makes these the active handlers. A handler whose definition is unchanged keeps its queue and
    /// statistics.
    fn set_active(&self, specs: Vec<HandlerSpec>) {
        let mut old = self.active.take();
        let keep = |spec: &HandlerSpec| {
            let index = old.iter().position(|handler| handler.spec == *spec)?;
            Some(old.remove(index))
        };
        let kept: Vec<Option<Rc<Handler>>> = specs.iter().map(keep).collect();

        let mut taken = kept
            .iter()
            .flatten()
            .map(|handler| handler.lane.clone())
            .collect();
        let handlers = specs.into_iter().zip(kept).map(|(spec, kept)| {
            kept.unwrap_or_else(|| {
                self.shared.start_task(warn_if_misconfigured(spec.clone()));
                Rc::new(Handler::new(spec, &mut taken, &old))
            })
        });
        self.active.replace(handlers.collect());

        for removed in old {
            removed.drop_deferred_jobs(&self.shared);
        }
        // Other handlers may be required now.
        self.shared.ledger.notify();
    }

    /// Updates this node's tags from a member event, for scripts that start later.
    pub fn update_own_tags(&self, kind: MemberEventKind, members: &[Arc<Member>]) {
        let me = |member: &&Arc<Member>| *member.name == *self.shared.node_name;
        if let (MemberEventKind::Join | MemberEventKind::Update, Some(member)) =
            (kind, members.iter().find(me))
        {
            self.shared.tags.replace(member.tags.clone());
            // The tags decide which handlers are required.
            self.shared.ledger.notify();
        }
    }

    /// Queues a member event or user event for every handler whose conditions match. `reserved` holds the
    /// runs that were stored when the event arrived.
    pub async fn handle(&self, event: &Arc<Event>, mut reserved: ReservedRuns) {
        if self.has_once_handler_for(event) {
            self.reassign_jobs().await;
        }
        self.record_matches(event, |_| true);
        let mut queued = Vec::new();
        for (handler, event) in self.matching_handlers(event) {
            queued.push(Arc::clone(&handler.id));
            let mut stored = reserved.take(&handler);
            if handler.spec.conditions.once.is_some() {
                Job::new(handler, event, stored).assign(&self.shared);
            } else if is_departure(&event) && self.shared.run_store.get().is_some() {
                // The reserved run is that for the other members, which comes first.
                for part in departures::split_off_own(event, &self.shared.node_name) {
                    Job::new(Rc::clone(&handler), part, stored.take()).enqueue(&self.shared);
                }
            } else {
                Job::new(handler, event, stored).enqueue(&self.shared);
            }
        }
        reserved.remove_rest(&self.shared, event, &queued);
    }

    /// The handlers whose conditions match, each with the event reduced to the members that it selects. A
    /// handler is listed once for each of its filters that matches.
    fn matching_handlers(&self, event: &Arc<Event>) -> Vec<(Rc<Handler>, Arc<Event>)> {
        let active = self.active.borrow();
        let tags = self.shared.tags.borrow();
        let matched = active.iter().flat_map(|handler| {
            let matching = handler.spec.filters.iter().filter(|filter| filter.matches(event));
            let part = handler.spec.conditions.filter_event(event, &tags);
            matching.filter_map(move |_| Some((Rc::clone(handler), part.clone()?)))
        });
        matched.collect()
    }

    /// True if a handler's filter matches the event, even if its conditions exclude this host now.
    pub(crate) fn has_filter_for(&self, event: &Event) -> bool {
        let active = self.active.borrow();
        let mut filters = active.iter().flat_map(|handler| &handler.spec.filters);
        filters.any(|filter| filter.matches(event))
    }

    /// Runs the handlers of a query one after the other. If none responds, tells the query's sender why. With
    /// `is_streamed`, an RPC client has the query too and may still respond, so the sender keeps waiting.
    pub fn handle_query(&self, query: &Arc<Event>, is_streamed: bool) {
        let Event::Query { ltime, id, .. } = **query else {
            return;
        };

        let matched = self
            .matching_handlers(query)
            .into_iter()
            .map(|(handler, ..)| handler);
        let (chain, full): (Vec<_>, Vec<_>) = matched.partition(|handler| handler.queue_usage.try_add(query));
        for handler in &full {
            handler.record_full_queue();
        }
        let mut reason = if full.is_empty() {
            NoAnswer::NoHandler
        } else {
            NoAnswer::Failed
        };

        let shared = Rc::clone(&self.shared);
        let query = Arc::clone(query);
        self.shared.start_task(async move {
            for handler in chain {
                let _guard = handler.query_lock.lock().await;
                let job = Job::new(Rc::clone(&handler), Arc::clone(&query), None);
                reason = reason.max(handler.run(&shared, job).await);
            }
            // An error means that the node has stopped.
            let _ = shared.node.decline_query((ltime, id), reason, !is_streamed).await;
        });
    }

    /// Caches the node's current member list, to find the owners of events that are handled after the node
    /// has stopped.
    pub async fn cache_member_view(&self) {
        OwnerView::update(&self.shared.member_view, &self.shared.node, |_| ()).await;
    }

    /// Reports the agent's state to the schedule. Returns true once the agent is ready to start the runs that
    /// it has resumed from the snapshot. After a successful start, call this repeatedly until then.
    pub fn update_readiness(&self, agent: Readiness) -> bool {
        let is_ready = self
            .shared
            .update_schedule(|schedule| schedule.update_readiness(agent));
        self.drop_unclaimed_runs_if_ready();
        is_ready
    }

    /// Records that the agent no longer serves RPC. From now on, only scripts for user events start. The others
    /// often ask the agent for its members, and would take the error for the list.
    pub(crate) fn mark_rpc_closed(&self) {
        self.shared.is_rpc_closed.set(true);
        self.shared.update_schedule(|_| ());
    }

    /// Waits until no run for a member event or a query is queued or running.
    pub(crate) async fn wait_until_rpc_is_unneeded(&self) {
        let needs_rpc = |handler: &Rc<Handler>| {
            handler.queue_usage.has_other_than_user_events() || handler.query_lock.try_lock().is_err()
        };
        while self.shared.schedule.borrow().has_member_runs() || self.active.borrow().iter().any(needs_rpc) {
            sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Waits until the scripts for all queued events have started.
    pub async fn wait_until_all_started(&self) {
        let mut waited = true;
        // Waits for one more iteration, so that the last script gets its input.
        while std::mem::replace(&mut waited, self.queued_run_count() > 0) {
            sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Waits until all scripts that may still start have exited.
    pub async fn wait_until_all_exited(&self) {
        self.shared.task_tracker.closed().await;
    }

    /// Waits until no script runs. Unlike [`Handlers::wait_until_all_exited`], this does not wait for runs
    /// that are still waiting for a quorum or a rejoin.
    pub async fn wait_until_idle(&self) {
        let answers_query = |handler: &Rc<Handler>| handler.running.get() > 0;
        while self.shared.schedule.borrow().has_running_script()
            || self.active.borrow().iter().any(answers_query)
        {
            sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Stops starting scripts, and detaches from the running ones instead of killing them: one of them may be
    /// restarting the agent.
    pub async fn close(&self) {
        let queued = self.queued_run_count();
        let keeps_runs = self.shared.schedule.borrow().postpones_stored_runs();
        if queued > 0 {
            let except = if keeps_runs {
                ", except user events and those of departed members, which run after the restart"
            } else {
                ""
            };
            warn!(target: "agent", "Stopping event handlers (queued events: {queued}); queued events are dropped{except}");
        }
        self.shared.update_schedule(Schedule::close);
        self.shared.is_stopped.send_replace(true);
        let _ = timeout(CLOSE_TIMEOUT, self.wait_until_all_exited()).await;
        self.drain_deferred_jobs();
        self.shared.skipped_jobs.flush_to_log();
    }

    /// The number of queued runs that this agent still intends to start.
    fn queued_run_count(&self) -> u64 {
        let active = self.active.borrow();
        let all: u64 = active.iter().map(|handler| handler.queue_usage.count()).sum();
        all.saturating_sub(self.shared.schedule.borrow().parked_count() as u64)
    }

    /// The definitions of all handlers in their order, each with its configuration error if it has one, and
    /// the files in the handler directory that cannot run.
    pub async fn definitions(&self) -> (Vec<(HandlerSpec, Option<String>)>, Vec<IgnoredFile>) {
        let specs = self.specs(|_| true);
        let ignored = self.ignored_files.borrow().clone();
        let checked = blocking::run(|| {
            let with_error = |spec: HandlerSpec| (spec.find_problem(), spec);
            specs
                .into_iter()
                .map(with_error)
                .map(|(error, spec)| (spec, error))
                .collect()
        });
        (checked.await.unwrap_or_default(), ignored)
    }

    /// The time and the reason of the last failed run of a handler.
    pub fn last_failure(&self, spec: &HandlerSpec) -> Option<(Time, String)> {
        let active = self.active.borrow();
        let same = active.iter().filter(|handler| handler.spec == *spec);
        same.filter_map(|handler| handler.last_failure.borrow().clone())
            .max()
    }

    /// The scripts by filter, for RPC clients (docs/internals/serf-reference.md#commands).
    pub fn scripts_by_filter(&self) -> BTreeMap<String, String> {
        let mut scripts = BTreeMap::new();
        for handler in &*self.active.borrow() {
            for filter in &handler.spec.filters {
                scripts.insert(
                    format!("{}:{}", filter.event, filter.name),
                    handler.spec.script.clone(),
                );
            }
        }
        scripts
    }

    /// The counters of each handler, by its definition.
    pub fn statistics(&self) -> BTreeMap<String, HandlerStatistics> {
        let mut statistics = BTreeMap::new();
        for handler in &*self.active.borrow() {
            let mut key = handler.spec.text.clone();
            while statistics.contains_key(&key) {
                key.push_str(" (again)");
            }
            statistics.insert(key, handler.statistics());
        }
        statistics
    }
}

impl Shared {
    fn start_task(&self, task: impl Future<Output = ()> + 'static) {
        let running = self.task_tracker.subscribe();
        spawn_local(supervise("the event handlers", async move {
            task.await;
            drop(running);
        }));
    }

    /// True if the shutdown has gone too far for a script to start for this event.
    fn is_too_late_for(&self, event: &Event) -> bool {
        *self.is_stopped.borrow() || (self.is_rpc_closed.get() && !matches!(event, Event::User { .. }))
    }

    async fn wait_until_stopped(&self) {
        // This cannot fail, because the sender lives as long as the handlers.
        let _ = self.is_stopped.subscribe().wait_for(|stop| *stop).await;
    }
}

impl Handler {
    /// Creates a handler, and gives it the first queue (lane) of its command line that is not `taken`. If one
    /// of the `replaced` handlers had that lane, it inherits that handler's state, so that changing a timeout
    /// or condition does not let two of its scripts overlap.
    fn new(spec: HandlerSpec, taken: &mut BTreeSet<Lane>, replaced: &[Rc<Handler>]) -> Handler {
        let id = stored::handler_id(&spec);
        let mut number = 0;
        while !taken.insert((id.digest.clone(), number)) {
            number += 1;
        }
        let lane = (id.digest.clone(), number);

        let replaced = replaced.iter().find(|old| old.lane == lane);
        let ownership = match replaced {
            Some(old) if spec.conditions.once.is_some() => old.unqueued_jobs.take(),
            _ => UnqueuedJobs::default(),
        };

        Handler {
            id,
            spec,
            lane,
            query_lock: replaced.map_or_default(|old| Rc::clone(&old.query_lock)),
            quorum_lock: Mutex::default(),
            file_missing_since: Cell::default(),
            queue_usage: QueueUsage::default(),
            running: Cell::default(),
            succeeded: Cell::default(),
            failed: Cell::default(),
            killed: Cell::default(),
            dropped: Cell::default(),
            unsent_responses: Cell::default(),
            failing_since: Cell::default(),
            last_failure: RefCell::default(),
            drop_log_throttle: LogThrottle::new(DROP_LOG_INTERVAL),
            has_unlogged_drops: Cell::default(),
            unqueued_jobs: RefCell::new(ownership),
        }
    }

    /// Counts and logs an event that is dropped because the queue is full.
    fn record_full_queue(self: &Rc<Self>) {
        increment(&self.dropped);
        let logs = self.drop_log_throttle.allows(Instant::now());
        self.has_unlogged_drops.set(!logs);

        if logs {
            warn!(
                target: "agent",
                "Script '{}' is falling behind: its queue of {} events is full (dropped so far: {})",
                self.spec.script, self.queue_usage.count(), self.dropped.get()
            );
            let handler = Rc::clone(self);
            spawn_local(isolate_task("a log summary", async move {
                sleep(DROP_LOG_INTERVAL).await;
                handler.log_drops();
            }));
        }
    }

    /// Releases the queue space of an event whose run has started or was cancelled.
    fn release_queue_slot(&self, event: &Event) {
        self.queue_usage.remove(event);
        // Log the drops now, because the shutdown also empties the queue and would not wait for the log
        // timer.
        if self.queue_usage.count() == 0 {
            self.log_drops();
        }
    }

    fn log_drops(&self) {
        if self.has_unlogged_drops.take() {
            let script = &self.spec.script;
            let dropped = self.dropped.get();
            warn!(target: "agent", "Script '{script}' has missed events because its queue was full (dropped in total: {dropped})");
        }
    }

    fn statistics(&self) -> HandlerStatistics {
        HandlerStatistics {
            queued: self.queue_usage.count(),
            running: self.running.get(),
            succeeded: self.succeeded.get(),
            failed: self.failed.get(),
            killed: self.killed.get(),
            dropped: self.dropped.get(),
            unsent: self.unsent_responses.get(),
            failing_since: self.failing_since.get(),
        }
    }
}

/// Warns about a new handler that cannot run, so that operators know before an event is lost.
async fn warn_if_misconfigured(spec: HandlerSpec) {
    if let Ok(Some(error)) = blocking::run(move || spec.find_problem()).await {
        warn!(target: "agent", "Invalid event handler: {error}");
    }
}

fn increment(counter: &Cell<u64>) {
    counter.update(|count| count + 1);
}

#[cfg(test)]
mod tests {
    #[cfg(unix)]
    use serde_json::json;

    #[cfg(unix)]
    use super::test_host::{ClusterState, TestHost, handler_spec, query, user_event};
    use super::*;

    #[test]
    fn handler_order_accepts_only_sequential_and_independent() {
        assert_eq!(Order::parse(""), Ok(Order::Sequential));
        assert_eq!(Order::parse("sequential"), Ok(Order::Sequential));
        assert_eq!(Order::parse("independent"), Ok(Order::Independent));
        let error = Order::parse("Independent").unwrap_err().to_string();
        assert!(
            error.contains("'Independent'") && error.contains("or independent"),
            "{error}"
        );
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "local")]
    async fn handlers_are_not_idle_while_a_query_script_or_a_removed_handler_runs() {
        for (event, is_removed) in [(query(), false), (user_event(1), true)] {
            let host = TestHost::start("a", ClusterState::Single, &[]).await;
            let is_idle = async || {
                timeout(Duration::ZERO, host.handlers.wait_until_idle())
                    .await
                    .is_ok()
            };
            host.reload(&[&handler_spec(json!({"command": host.slow_command()}))]);
            assert!(is_idle().await);
            host.deliver(&event).await;
            host.wait_for_slow_command().await;
            if is_removed {
                host.reload(&[]);
            }
            assert!(!is_idle().await, "{event:?}");
            host.stop().await;
        }
    }
}
