//! Runs event handlers, which are scripts.
//!
//! Scripts for member and user events run one after the other: in the order of the events and, for one event, in the
//! order of the configuration. Serf does the same, and scripts that share a file rely on it. With
//! [`Order::Independent`], each handler has a queue of its own. [`schedule`] has the exact rules.
//!
//! A query does not wait for earlier events. Its scripts run in the order of the configuration, and the first output is
//! the answer. Different queries run at the same time, but each handler takes one query at a time.
//!
//! A slow script delays neither gossip nor streams. A limited number of events waits for each handler; further events
//! are dropped, counted and logged.

mod leave;
mod owners;
mod queue;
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
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::directory::{self, HandlerDirectory, Ignored};
use super::once::View;
use super::quorum::RollCall;
use super::spec::HandlerSpec;
use crate::go;
use crate::scripts::environment::WayIn;
use fyrd_core::serf::{Event, Member, MemberEventKind, NoAnswer, Tags};
use fyrd_core::time::Time;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::pace::Pace;
use fyrd_runtime::problem::Problem;
use fyrd_runtime::snapshot::HandlerId;
use leave::Leave;
use owners::Ownership;
use queue::{Job, Lane};
pub use schedule::Readiness;
use schedule::{REJOIN_WAIT, Schedule};
use skipped::SkippedJobs;
pub use stored::Reserved;
use stored::Stored;
use waiting::Waiting;

/// The number of bytes that the log shows from the end of a script's output. Serf has the same limit. The
/// answer to a query is the whole output, up to [`STREAM_ANSWER_MAX`](fyrd_core::serf::STREAM_ANSWER_MAX).
pub const HANDLER_OUTPUT: usize = 8 * 1024;

/// The minimum time between two log lines about dropped events of one handler.
const DROP_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The interval at which the agent reads the directory of handlers.
const DIRECTORY_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the shutdown checks whether all scripts have started or exited.
const START_POLL: Duration = Duration::from_millis(10);

/// The time that tasks get to let go of their scripts at the end of the shutdown.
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
                "Invalid handler order: '{text}'. It must be sequential (one script at a time, in event order) or \
                 independent (a separate queue for each handler)"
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
    ignored: RefCell<Vec<Ignored>>,
}

/// The state that all scripts share.
#[derive(Debug)]
struct Shared {
    node: Handle,
    name: String,
    way_in: WayIn,
    /// This node's tags, from the last event about itself.
    tags: RefCell<Tags>,
    time_limit: Cell<Option<Duration>>,
    /// The longest time that a resumed run waits for the rejoin before its quorum is checked.
    rejoin_timeout: Duration,
    roll_call: RollCall,
    view: RefCell<View>,
    /// The number of the last outage whose jobs were taken over.
    last_outage: Cell<u64>,
    /// The number of runs with `once` so far, on any host.
    jobs_seen: Cell<u64>,
    /// Turns `true` when the agent no longer waits for anything. Running scripts go on without it.
    stop: watch::Sender<bool>,
    /// Empty without a snapshot.
    stored: OnceCell<Stored>,
    schedule: RefCell<Schedule<Lane, Job>>,
    leave: Leave,
    skipped: Rc<SkippedJobs>,
    /// Each task holds a receiver.
    tasks: watch::Sender<()>,
}

/// A handler with its queue counters and statistics.
#[derive(Debug)]
struct Handler {
    spec: HandlerSpec,
    id: HandlerId,
    lane: Lane,
    /// Locked while the handler runs for a query. It stays with the lane over a reload.
    query_turn: Rc<Mutex<()>>,
    /// Locked while the quorum for an event is being confirmed.
    quorum_turn: Mutex<()>,
    waiting: Waiting,
    running: Cell<u64>,
    done: Cell<u64>,
    failed: Cell<u64>,
    ended: Cell<u64>,
    dropped: Cell<u64>,
    unsent: Cell<u64>,
    failing_since: Cell<Option<Time>>,
    last_failure: RefCell<Option<(Time, String)>>,
    drops_told: Pace,
    /// True if events were dropped since the last log line with their count.
    has_unlogged_drops: Cell<bool>,
    /// Used only with `once`. It stays with the lane over a reload.
    ownership: RefCell<Ownership>,
}

/// The counters of a handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandlerStatistics {
    /// Events that wait for the handler.
    pub queued: u64,
    /// Scripts that are running.
    pub running: u64,
    /// Runs that succeeded.
    pub done: u64,
    /// Runs that failed.
    pub failed: u64,
    /// Runs that the agent ended, because of the timeout, and runs that ended with their host or container.
    pub ended: u64,
    /// Events that were dropped because too many were waiting.
    pub dropped: u64,
    /// Answers that could not be sent.
    pub unsent: u64,
    /// The time of the first failure since the last success; `None` if the last run succeeded.
    pub failing_since: Option<Time>,
}

impl std::fmt::Display for HandlerStatistics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let HandlerStatistics {
            queued,
            running,
            done,
            failed,
            ended,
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
    /// Creates an empty set of handlers for the node `name`. Commands in scripts reach the agent by `way_in`.
    pub fn new(node: Handle, name: String, way_in: WayIn) -> Handlers {
        Handlers {
            shared: Rc::new(Shared {
                node,
                name,
                way_in,
                tags: RefCell::default(),
                time_limit: Cell::new(None),
                rejoin_timeout: REJOIN_WAIT,
                roll_call: RollCall::default(),
                view: RefCell::default(),
                jobs_seen: Cell::default(),
                last_outage: Cell::default(),
                stop: watch::Sender::new(false),
                stored: OnceCell::new(),
                schedule: RefCell::default(),
                leave: Leave::default(),
                skipped: Rc::default(),
                tasks: watch::Sender::new(()),
            }),
            active: RefCell::default(),
            ignored: RefCell::default(),
        }
    }

    /// Replaces the handlers of the configuration, beginning with the next event. Call this within a `LocalRuntime`.
    /// Unchanged handlers keep their waiting events, and removed handlers still process theirs. Handlers in the directory
    /// stay.
    pub fn replace(&self, mut specs: Vec<HandlerSpec>, order: Order, time_limit: Option<Duration>) {
        self.shared.time_limit.set(time_limit);
        self.shared.change_schedule(|schedule| schedule.order = order);
        specs.extend(self.specs(|spec| spec.file.is_some()));
        self.arrange(specs);
    }

    /// Follows the directory of handlers, beginning at once.
    pub async fn follow(self: Rc<Self>, directory: PathBuf) {
        let mut waited = 0;
        loop {
            let path = directory.clone();
            // An error means that the runtime ends.
            let Ok(read) = spawn_blocking(move || HandlerDirectory::read(&path)).await else {
                return;
            };
            self.take_directory_if_quiet(&directory, read, &mut waited);
            sleep(DIRECTORY_INTERVAL).await;
        }
    }

    /// An incomplete file may lack its conditions, so the old handler gets the events until the file is complete.
    /// `waited` counts the reads that were skipped in a row.
    fn take_directory_if_quiet(&self, path: &Path, read: io::Result<HandlerDirectory>, waited: &mut u32) {
        if read.as_ref().is_ok_and(|read| read.is_changing) && *waited < directory::QUIET_ROUNDS_MAX {
            *waited += 1;
        } else {
            *waited = 0;
            self.take_directory(path, read);
        }
    }

    /// Sets the handlers of the directory, which follow those of the configuration. If the directory cannot be read, the old
    /// handlers stay.
    pub fn take_directory(&self, path: &Path, read: io::Result<HandlerDirectory>) {
        let HandlerDirectory {
            handlers, ignored, ..
        } = read.unwrap_or_else(|error| HandlerDirectory {
            handlers: self.specs(|spec| spec.file.is_some()),
            ignored: vec![Ignored {
                path: path.to_owned(),
                reason: format!("the directory cannot be read: {}", go::os_error(&error)),
            }],
            is_changing: false,
        });
        let known = self.ignored.replace(ignored.clone());
        for Ignored { path, reason } in ignored.iter().filter(|ignored| !known.contains(ignored)) {
            warn!(target: "agent", "Ignoring handler {}: {reason}", path.display());
        }
        if handlers == self.specs(|spec| spec.file.is_some()) {
            return;
        }
        let mut specs = self.specs(|spec| spec.file.is_none());
        let count = handlers.len();
        specs.extend(handlers);
        self.arrange(specs);
        info!(target: "agent", "Handlers in {}: {count}", path.display());
    }

    /// The definitions of the current handlers that `wanted` selects.
    fn specs(&self, wanted: impl Fn(&HandlerSpec) -> bool) -> Vec<HandlerSpec> {
        let active = self.active.borrow();
        let specs = active.iter().map(|handler| &handler.spec);
        specs.filter(|spec| wanted(spec)).cloned().collect()
    }

    fn arrange(&self, specs: Vec<HandlerSpec>) {
        let mut old = self.active.take();
        let keep = |spec: &HandlerSpec| {
            let place = old.iter().position(|handler| handler.spec == *spec)?;
            Some(old.remove(place))
        };
        let kept: Vec<Option<Rc<Handler>>> = specs.iter().map(keep).collect();
        let mut taken = kept
            .iter()
            .flatten()
            .map(|handler| handler.lane.clone())
            .collect();
        let handlers = specs.into_iter().zip(kept).map(|(spec, kept)| {
            kept.unwrap_or_else(|| {
                self.shared.spawn(tell_mistake(spec.clone()));
                Rc::new(Handler::new(spec, &mut taken, &old))
            })
        });
        self.active.replace(handlers.collect());
        for removed in old {
            removed.drop_kept_jobs(&self.shared);
        }
    }

    /// Updates this node's tags from a member event, for scripts that start later.
    pub fn learn_tags(&self, kind: MemberEventKind, members: &[Arc<Member>]) {
        let me = |member: &&Arc<Member>| *member.name == *self.shared.name;
        if let (MemberEventKind::Join | MemberEventKind::Update, Some(member)) =
            (kind, members.iter().find(me))
        {
            self.shared.tags.replace(member.tags.clone());
        }
    }

    /// Queues a member event or user event for every handler whose conditions match. `reserved` are its stored runs.
    pub async fn handle(&self, event: &Arc<Event>, mut reserved: Reserved) {
        if self.has_job_for(event) {
            self.review_jobs().await;
        }
        for (handler, event) in self.wanting(event) {
            let stored = reserved.take(&handler);
            let job = Job::new(handler, event, stored);
            if job.handler.spec.rule.once.is_some() {
                job.assign(&self.shared);
            } else {
                job.enqueue(&self.shared);
            }
        }
        // A reload may have removed a handler while the event was held for coalescing.
        self.cancel(reserved);
    }

    /// The handlers whose conditions match, each with its part of the event. A handler is listed once
    /// for each of its filters that matches.
    fn wanting(&self, event: &Arc<Event>) -> Vec<(Rc<Handler>, Arc<Event>)> {
        let active = self.active.borrow();
        let tags = self.shared.tags.borrow();
        let wanting = active.iter().flat_map(|handler| {
            let matching = handler.spec.filters.iter().filter(|filter| filter.matches(event));
            let part = handler.spec.rule.part_of(event, &tags);
            matching.filter_map(move |_| Some((Rc::clone(handler), part.clone()?)))
        });
        wanting.collect()
    }

    /// Runs the handlers of a query one after the other. If none answers, the asker is told why. That is final,
    /// unless the query `is_streamed` to an RPC client, which may answer at any time.
    pub fn handle_query(&self, query: &Arc<Event>, is_streamed: bool) {
        let Event::Query { ltime, id, .. } = **query else {
            return;
        };
        let wanting = self.wanting(query).into_iter().map(|(handler, ..)| handler);
        let (chain, full): (Vec<_>, Vec<_>) = wanting.partition(|handler| handler.admit(query));
        let mut reason = if full.is_empty() {
            NoAnswer::NoHandler
        } else {
            NoAnswer::Failed
        };
        let shared = Rc::clone(&self.shared);
        let query = Arc::clone(query);
        self.shared.spawn(async move {
            for handler in chain {
                let _turn = handler.query_turn.lock().await;
                let job = Job::new(Rc::clone(&handler), Arc::clone(&query), None);
                reason = reason.max(handler.run(&shared, job).await);
            }
            // An error means that the node has stopped.
            let _ = shared.node.decline_query((ltime, id), reason, !is_streamed).await;
        });
    }

    /// Keeps the node's current members, for events that are handled after the node has ended.
    pub async fn keep_view(&self) {
        View::update(&self.shared.view, &self.shared.node, |_| ()).await;
    }

    /// Returns true once the agent is ready for the runs of the last agent. Call this until then, if the start has
    /// succeeded.
    pub fn observe(&self, agent: Readiness) -> bool {
        self.shared.change_schedule(|schedule| schedule.observe(agent))
    }

    /// Waits until no event waits for its script any more.
    pub async fn all_started(&self) {
        let mut waited = true;
        // Waits for one more iteration, so that the last script gets its input.
        while std::mem::replace(&mut waited, self.waiting() > 0) {
            sleep(START_POLL).await;
        }
    }

    /// Waits until all scripts that may still start have exited.
    pub async fn all_exited(&self) {
        self.shared.tasks.closed().await;
    }

    /// Waits until no script runs. Unlike [`Handlers::all_exited`], this does not wait for a quorum or a rejoin.
    pub async fn all_idle(&self) {
        let answers_query = |handler: &Rc<Handler>| handler.running.get() > 0;
        while self.shared.schedule.borrow().is_busy() || self.active.borrow().iter().any(answers_query) {
            sleep(START_POLL).await;
        }
    }

    /// Starts no more scripts, and lets the running ones go on without the agent: one of them may be restarting it.
    pub async fn close(&self) {
        let queued = self.waiting();
        let keeps_runs = self.shared.schedule.borrow().leaves_stored();
        if queued > 0 {
            let except = if keeps_runs {
                ", except user events, which run after the restart"
            } else {
                ""
            };
            warn!(target: "agent", "Stopping event handlers (queued events: {queued}); queued events are dropped{except}");
        }
        self.shared.change_schedule(Schedule::close);
        self.shared.stop.send_replace(true);
        let _ = timeout(CLOSE_TIMEOUT, self.all_exited()).await;
        self.note_kept_jobs();
        self.shared.skipped.log();
    }

    /// The number of runs that this agent still means to start.
    fn waiting(&self) -> u64 {
        let active = self.active.borrow();
        let all: u64 = active.iter().map(|handler| handler.waiting.count()).sum();
        all.saturating_sub(self.shared.schedule.borrow().parked() as u64)
    }

    /// The definitions of all handlers in their order, each with its mistake if it has one, and the files that cannot
    /// run.
    pub async fn definitions(&self) -> (Vec<(HandlerSpec, Option<String>)>, Vec<Ignored>) {
        let specs = self.specs(|_| true);
        let ignored = self.ignored.borrow().clone();
        let looked = spawn_blocking(|| {
            let with_mistake = |spec: HandlerSpec| (spec.mistake(), spec);
            specs
                .into_iter()
                .map(with_mistake)
                .map(|(mistake, spec)| (spec, mistake))
                .collect()
        });
        // An error means that the runtime ends.
        (looked.await.unwrap_or_default(), ignored)
    }

    /// The time and the reason of the last failed run of a handler.
    pub fn last_failure(&self, spec: &HandlerSpec) -> Option<(Time, String)> {
        let active = self.active.borrow();
        let same = active.iter().filter(|handler| handler.spec == *spec);
        same.filter_map(|handler| handler.last_failure.borrow().clone())
            .max()
    }

    /// The scripts by filter, for RPC clients (docs/internals/serf-reference.md#commands).
    pub fn scripts(&self) -> BTreeMap<String, String> {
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
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let running = self.tasks.subscribe();
        spawn_local(async move {
            task.await;
            drop(running);
        });
    }

    async fn stopped(&self) {
        // This cannot fail, because the sender lives as long as the handlers.
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }
}

impl Handler {
    /// Creates a handler in the first lane of its command line that is not `taken`. It continues the lane of one of
    /// the `replaced` handlers, so a new timeout or condition does not let two of its scripts overlap.
    fn new(spec: HandlerSpec, taken: &mut BTreeSet<Lane>, replaced: &[Rc<Handler>]) -> Handler {
        let id = stored::identify(&spec);
        let mut number = 0;
        while !taken.insert((id.digest.clone(), number)) {
            number += 1;
        }
        let lane = (id.digest.clone(), number);
        let replaced = replaced.iter().find(|old| old.lane == lane);
        let ownership = match replaced {
            Some(old) if spec.rule.once.is_some() => old.ownership.take(),
            _ => Ownership::default(),
        };
        Handler {
            id,
            spec,
            lane,
            query_turn: replaced.map(|old| Rc::clone(&old.query_turn)).unwrap_or_default(),
            quorum_turn: Mutex::default(),
            waiting: Waiting::default(),
            running: Cell::default(),
            done: Cell::default(),
            failed: Cell::default(),
            ended: Cell::default(),
            dropped: Cell::default(),
            unsent: Cell::default(),
            failing_since: Cell::default(),
            last_failure: RefCell::default(),
            drops_told: Pace::new(DROP_LOG_INTERVAL),
            has_unlogged_drops: Cell::default(),
            ownership: RefCell::new(ownership),
        }
    }

    /// Reserves room for one more event. Returns false, and counts the event as dropped, if too many are waiting.
    fn admit(self: &Rc<Self>, event: &Event) -> bool {
        if self.waiting.add(event) {
            return true;
        }
        count(&self.dropped);
        let logs = self.drops_told.allows(Instant::now());
        self.has_unlogged_drops.set(!logs);
        if logs {
            warn!(
                target: "agent",
                "Script '{}' is falling behind: its queue of {} events is full (dropped so far: {})",
                self.spec.script, self.waiting.count(), self.dropped.get()
            );
            let handler = Rc::clone(self);
            spawn_local(async move {
                sleep(DROP_LOG_INTERVAL).await;
                handler.log_drops();
            });
        }
        false
    }

    /// Frees the room of an event that no longer waits.
    fn dismiss(&self, event: &Event) {
        self.waiting.remove(event);
        // The shutdown empties the queue, too, and does not wait for the timer.
        if self.waiting.count() == 0 {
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
            queued: self.waiting.count(),
            running: self.running.get(),
            done: self.done.get(),
            failed: self.failed.get(),
            ended: self.ended.get(),
            dropped: self.dropped.get(),
            unsent: self.unsent.get(),
            failing_since: self.failing_since.get(),
        }
    }
}

/// Warns about a new handler that cannot run, so that operators know before an event is lost.
async fn tell_mistake(spec: HandlerSpec) {
    if let Ok(Some(mistake)) = spawn_blocking(move || spec.mistake()).await {
        warn!(target: "agent", "Invalid event handler: {mistake}");
    }
}

fn count(counter: &Cell<u64>) {
    counter.update(|count| count + 1);
}

#[cfg(test)]
mod tests {
    #[cfg(unix)]
    use serde_json::json;

    #[cfg(unix)]
    use super::test_host::{Cluster, TestHost, query, spec, user_event};
    use super::*;

    #[test]
    fn orders() {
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
    async fn a_directory_that_keeps_changing_takes_effect_late_but_not_never() {
        for (is_changing, skipped) in [(false, 0), (true, directory::QUIET_ROUNDS_MAX)] {
            let host = TestHost::start("a", Cluster::Single, &[]).await;
            let directory = HandlerDirectory {
                handlers: vec![spec(json!({"command": "true"}))],
                ignored: Vec::new(),
                is_changing,
            };
            let mut waited = 0;
            let first = (0..100).find(|_| {
                let read = Ok(directory.clone());
                host.handlers
                    .take_directory_if_quiet(Path::new("handlers"), read, &mut waited);
                !host.handlers.scripts().is_empty()
            });
            assert_eq!(first, Some(skipped));
            host.stop().await;
        }
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "local")]
    async fn a_container_waits_for_the_scripts_of_queries_and_of_removed_handlers() {
        for (event, is_removed) in [(query(), false), (user_event(1), true)] {
            let host = TestHost::start("a", Cluster::Single, &[]).await;
            let is_idle = async || timeout(Duration::ZERO, host.handlers.all_idle()).await.is_ok();
            host.reload(&[&spec(json!({"command": host.slow_command()}))]);
            assert!(is_idle().await);
            host.deliver(&event).await;
            host.slow_command_started().await;
            if is_removed {
                host.reload(&[]);
            }
            assert!(!is_idle().await, "{event:?}");
            host.stop().await;
        }
    }
}
