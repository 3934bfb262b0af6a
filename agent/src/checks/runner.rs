//! Runs the checks of an agent, each at its own interval, and tells the cluster which checks fail.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tracing::{debug, info, warn};

use super::spec::Spec;
use crate::checks::state::{BOOTING, DebouncedState, State};
use crate::scripts::environment;
use crate::scripts::script::{self, Failure, Outcome, OutputLimit, Script};
use crate::scripts::shell::Shell;
use fyrd_core::serf::Tags;
use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::members::ready::UNREADY;
use fyrd_runtime::panics::supervise;
use fyrd_runtime::problem::Problem;

/// The number of bytes to keep from the end of a check's output. They must hold the part of the last line that is
/// shown.
const OUTPUT_TAIL_BYTES: usize = 2 * 1024;

/// The number of characters to show of a line.
const LINE_CHARS_MAX: usize = 300;

/// The minimum time between two changes of the tag `unready`, so that flapping checks do not flood the cluster.
const PUBLISH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The delay before the agent retries a failed change of the tag.
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The delay before the first retry of a failing check. It doubles with each retry, up to the check's interval.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);

/// How long the agent waits at shutdown for running checks to exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Publishes the host's failing checks in the cluster.
pub trait Host: Clone + 'static {
    /// Sets the host's tag to the checks that fail at this moment. Returns false if it is too early, and the caller
    /// must try again.
    async fn announce(&self) -> Result<bool, Problem>;
}

/// All checks of an agent.
#[derive(Debug)]
pub struct Checks {
    shared: Rc<Shared>,
    active: RefCell<Vec<ActiveCheck>>,
    workers: RefCell<JoinSet<()>>,
    /// True once a task publishes changes.
    is_publishing: Cell<bool>,
}

/// The state that the commands of all checks share.
#[derive(Debug)]
struct Shared {
    /// The node's name.
    name: String,
    /// The node's tags.
    tags: RefCell<Tags>,
    /// Counts first results and changes of state.
    changes: watch::Sender<u64>,
    /// True while the host is out of service because it boots.
    is_booting: Cell<bool>,
    /// The entries for the required handlers that keep the host out of service.
    unfinished_handlers: RefCell<Vec<String>>,
}

#[derive(Debug)]
struct ActiveCheck {
    spec: Rc<Spec>,
    status: Rc<RefCell<CheckStatus>>,
    /// A message makes the check start over. Dropping the sender ends the check.
    restart: watch::Sender<()>,
}

/// The state of a check, with details of the last run.
#[derive(Clone, Debug)]
struct CheckStatus {
    debounced: DebouncedState,
    since: Time,
    elapsed: Duration,
    first_line: String,
    last_line: String,
    failure: Option<String>,
}

/// The state of a check, for HTTP clients.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The name of the check.
    pub name: String,
    /// The state that the check gives the host.
    pub state: State,
    /// The time since which the check has this state.
    #[serde(skip)]
    pub since: Time,
    /// The duration of the last run.
    pub seconds: f64,
    /// The first line that the last run printed.
    pub first_line: String,
    /// The last line that the last run printed.
    pub last_line: String,
    /// The reason why the last run failed; `None` if it succeeded.
    pub failure: Option<String>,
}

impl Checks {
    /// Creates an empty set of checks for a node with this name and these tags.
    pub fn new(name: String, tags: Tags) -> Checks {
        Checks {
            shared: Rc::new(Shared {
                name,
                tags: RefCell::new(tags),
                changes: watch::Sender::new(0),
                is_booting: Cell::new(false),
                unfinished_handlers: RefCell::default(),
            }),
            active: RefCell::default(),
            workers: RefCell::default(),
            is_publishing: Cell::new(false),
        }
    }

    /// Replaces the checks. Call this within a `LocalRuntime`. Checks with an unchanged definition go on. A check with
    /// a new definition runs at once, and keeps its state until the first result.
    pub fn replace(&self, specs: Vec<Spec>) {
        let mut old = self.active.take();
        let mut new = Vec::with_capacity(specs.len());
        for spec in specs {
            let index = old.iter().position(|active| active.spec.name == spec.name);
            new.push(match index.map(|index| old.swap_remove(index)) {
                Some(active) if *active.spec == spec => active,
                Some(active) => {
                    let mut status = active.status.borrow().clone();
                    status.debounced = status.debounced.renewed();
                    self.start(spec, status)
                }
                None => self.start(spec, CheckStatus::new()),
            });
        }

        self.active.replace(new);
        self.shared.notify_change();
    }

    fn start(&self, spec: Spec, status: CheckStatus) -> ActiveCheck {
        let (restart, restart_requests) = watch::channel(());
        let active = ActiveCheck {
            spec: Rc::new(spec),
            status: Rc::new(RefCell::new(status)),
            restart,
        };
        let task = Task {
            spec: Rc::clone(&active.spec),
            status: Rc::clone(&active.status),
            shared: Rc::clone(&self.shared),
        };

        let mut workers = self.workers.borrow_mut();
        while workers.try_join_next().is_some() {}
        workers.spawn_local(supervise("the health checks", task.run(restart_requests)));
        active
    }

    /// Lists [`BOOTING`] among the failing checks until `booted` completes. Call this within a `LocalRuntime`.
    pub(crate) fn boot_until(&self, booted: impl Future<Output = ()> + 'static) {
        let shared = Rc::clone(&self.shared);
        shared.is_booting.set(true);
        spawn_local(supervise("the boot monitor", async move {
            booted.await;
            shared.is_booting.set(false);
            shared.notify_change();
        }));
    }

    /// True while the host is out of service because it boots.
    pub(crate) fn is_booting(&self) -> bool {
        self.shared.is_booting.get()
    }

    /// Lists these entries for required handlers among the failing checks. Returns true if that is a change.
    pub(crate) fn set_unfinished_handlers(&self, mut entries: Vec<String>) -> bool {
        entries.sort_unstable();
        entries.dedup();
        let is_change = *self.shared.unfinished_handlers.borrow() != entries;
        if is_change {
            self.shared.unfinished_handlers.replace(entries);
            self.shared.notify_change();
        }
        is_change
    }

    /// The entries for the required handlers that keep the host out of service.
    pub(crate) fn unfinished_handlers(&self) -> Vec<String> {
        self.shared.unfinished_handlers.borrow().clone()
    }

    /// Waits until each check has a result. After `max_wait`, checks without a result count as failing.
    pub(crate) async fn first_results(&self, max_wait: Duration) {
        self.wait(max_wait, false, DebouncedState::has_result).await;
    }

    /// Runs all checks at once, and waits until each has passed in a new run and the boot is over. After `max_wait`,
    /// checks without a new result count as failing.
    pub async fn renew(&self, max_wait: Duration) {
        for active in &*self.active.borrow() {
            let mut status = active.status.borrow_mut();
            status.debounced = status.debounced.renewed();
            active.restart.send_replace(());
        }

        let passes =
            |debounced: DebouncedState| debounced.has_result() && debounced.state() == State::Passing;
        self.wait(max_wait, true, passes).await;
    }

    async fn wait(&self, max_wait: Duration, includes_boot: bool, is_done: impl Fn(DebouncedState) -> bool) {
        let mut changes = self.shared.changes.subscribe();
        let deadline = Instant::now() + max_wait;
        let is_pending = |active: &ActiveCheck| !is_done(active.status.borrow().debounced);
        while self.active.borrow().iter().any(is_pending) || (includes_boot && self.is_booting()) {
            // This cannot fail, because the sender lives as long as the checks.
            if timeout_at(deadline, changes.changed()).await.is_err() {
                break;
            }
        }

        for active in &*self.active.borrow() {
            let mut status = active.status.borrow_mut();
            if status.debounced.fail_if_no_result() {
                status.since = clock::now();
                let name = &active.spec.name;
                warn!(target: "agent", "Check {name} is marked as failing: no result after {max_wait:?}");
            }
        }
    }

    /// Starts to publish each change through `host`, if there are checks.
    pub fn tell(&self, host: &impl Host) {
        // The boot may have ended since the node got its first tags.
        let has_tag = self.shared.tags.borrow().contains_key(UNREADY);
        if (self.is_empty() && !has_tag) || self.is_publishing.replace(true) {
            return;
        }

        let host = host.clone();
        let mut changes = self.shared.changes.subscribe();
        spawn_local(supervise("the readiness publisher", async move {
            loop {
                changes.mark_unchanged();
                let is_published = match host.announce().await {
                    Ok(is_published) => is_published,
                    Err(reason) => {
                        warn!(target: "agent", "Failed to publish the failing checks to the cluster: {reason}");
                        sleep(PUBLISH_RETRY_DELAY).await;
                        continue;
                    }
                };
                sleep(PUBLISH_INTERVAL_MIN).await;
                if is_published && changes.changed().await.is_err() {
                    return;
                }
            }
        }));
    }

    /// Stops all checks and their running commands. The states are kept, so that an unhealthy host is not announced as
    /// ready during shutdown.
    pub async fn finish(&self) {
        for active in &mut *self.active.borrow_mut() {
            active.restart = watch::Sender::new(());
        }
        let mut workers = self.workers.take();
        let _ = timeout(SHUTDOWN_TIMEOUT, async {
            while workers.join_next().await.is_some() {}
        })
        .await;
    }

    /// Sets the tags that commands find in their environment from now on.
    pub(crate) fn learn_tags(&self, tags: &Tags) {
        self.shared.tags.replace(tags.clone());
    }

    /// True if nothing can make the host unready: there are no checks or unfinished handlers, and it is not booting.
    pub fn is_empty(&self) -> bool {
        self.active.borrow().is_empty()
            && !self.is_booting()
            && self.shared.unfinished_handlers.borrow().is_empty()
    }

    /// The names of the checks that fail, in the order of the configuration, the unfinished handlers, and [`BOOTING`] during a boot.
    pub fn failing(&self) -> Vec<String> {
        let active = self.active.borrow();
        let failing = active.iter().filter(|active| active.state() == State::Failing);
        let booting = self.is_booting().then(|| BOOTING.to_owned());
        failing
            .map(|active| active.spec.name.clone())
            .chain(self.unfinished_handlers())
            .chain(booting)
            .collect()
    }

    /// The state of each check, in the order of the configuration.
    pub fn reports(&self) -> Vec<Report> {
        self.active.borrow().iter().map(ActiveCheck::report).collect()
    }
}

impl Shared {
    /// Reports a first result or a change of state.
    fn notify_change(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// The variables with this node's name, its tags and the agent's Unix socket. Event handlers also get the
    /// token of the RPC port, but checks do not.
    fn variables(&self) -> Vec<(String, String)> {
        environment::node_variables(&self.name, &self.tags.borrow())
    }
}

impl ActiveCheck {
    fn state(&self) -> State {
        self.status.borrow().debounced.state()
    }

    fn report(&self) -> Report {
        let status = self.status.borrow();
        Report {
            name: self.spec.name.clone(),
            state: status.debounced.state(),
            since: status.since,
            seconds: status.elapsed.as_secs_f64(),
            first_line: status.first_line.clone(),
            last_line: status.last_line.clone(),
            failure: status.failure.clone(),
        }
    }
}

impl CheckStatus {
    fn new() -> CheckStatus {
        CheckStatus {
            debounced: DebouncedState::default(),
            since: clock::now(),
            elapsed: Duration::ZERO,
            first_line: String::new(),
            last_line: String::new(),
            failure: None,
        }
    }

    /// Records the result of a run. Returns true if the state has changed.
    fn add_result(&mut self, spec: &Spec, elapsed: Duration, outcome: &Outcome) -> bool {
        let start = match outcome.output_head.as_slice() {
            [] => &outcome.output,
            start => start,
        };
        self.first_line = nonblank_line(start, false);
        self.last_line = nonblank_line(&outcome.output, true);
        self.failure = outcome.result.as_ref().err().map(Failure::to_string);

        self.elapsed = elapsed;
        let changed = self
            .debounced
            .add_result(outcome.result.is_ok(), spec.fall, spec.rise);
        if changed {
            self.since = clock::now();
        }
        changed
    }
}

/// The first or the last line of an output that is not blank.
fn nonblank_line(output: &[u8], last: bool) -> String {
    let text = script::decode_output(output);
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let line = if last { lines.next_back() } else { lines.next() };
    line.unwrap_or_default().chars().take(LINE_CHARS_MAX).collect()
}

/// The task that runs one check.
struct Task {
    spec: Rc<Spec>,
    status: Rc<RefCell<CheckStatus>>,
    shared: Rc<Shared>,
}

impl Task {
    async fn run(self, mut restart: watch::Receiver<()>) {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let start = Instant::now();
            let script = Script {
                command: &self.spec.command,
                shell: Shell::System,
                variables: self.shared.variables(),
                input: Vec::new(),
                time_limit: Some(self.spec.timeout),
                output_limit: OutputLimit::Last(OUTPUT_TAIL_BYTES),
                inherit_stderr: false,
            };
            let stopped = async {
                let _ = restart.changed().await;
            };
            let run = script::run_periodic(&script, stopped);
            let mut is_recorded = false;
            let outcome =
                script::await_and_report_unkillable(run, self.spec.timeout, self.spec.interval, |failure| {
                    self.record_result(start.elapsed(), &Outcome::failed(failure));
                    is_recorded = true;
                });
            let outcome = outcome.await;

            match restart.has_changed() {
                Err(_) => return,
                Ok(is_stale) if is_stale || outcome.result == Err(Failure::Stopped) => {
                    restart.mark_unchanged();
                    backoff = INITIAL_BACKOFF;
                    continue;
                }
                Ok(_) => {}
            }
            if !is_recorded {
                self.record_result(start.elapsed(), &outcome);
            }

            let mut next = start + self.spec.interval;
            // A failing check runs again soon, because a server that has just started must not wait for the next
            // regular run. Before a check fails, its runs keep their interval, so that one hiccup does not count as
            // several failures.
            if self.status.borrow().debounced.state() == State::Failing {
                next = next.min(Instant::now() + backoff);
                backoff = backoff.saturating_mul(2).min(self.spec.interval);
            } else {
                backoff = INITIAL_BACKOFF;
            }

            tokio::select! {
                () = sleep_until(next) => {}
                request = restart.changed() => match request {
                    Ok(()) => backoff = INITIAL_BACKOFF,
                    Err(_) => return,
                },
            }
        }
    }

    fn record_result(&self, elapsed: Duration, outcome: &Outcome) {
        let name = &self.spec.name;
        let excerpt = outcome.output_excerpt();
        let is_first = !self.status.borrow().debounced.has_result();
        let changed = self.status.borrow_mut().add_result(&self.spec, elapsed, outcome);

        match &outcome.result {
            Ok(()) if changed => info!(target: "agent", "Check {name} is passing"),
            Ok(()) => {}
            Err(failure) if changed => warn!(target: "agent", "Check {name} is failing: {failure}{excerpt}"),
            Err(failure) => debug!(target: "agent", "Check {name}: {failure}{excerpt}"),
        }
        if changed || is_first {
            self.shared.notify_change();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// A check that runs once an hour.
    async fn check(command: String) -> Checks {
        let spec = Spec {
            name: "web".to_owned(),
            command,
            interval: Duration::from_secs(3600),
            timeout: TIMEOUT,
            fall: 2,
            rise: 1,
        };
        let checks = Checks::new("a".to_owned(), Tags::new());
        checks.replace(vec![spec]);
        checks.first_results(TIMEOUT).await;
        checks
    }

    #[tokio::test(flavor = "local")]
    async fn a_failing_check_stays_failing_at_shutdown() {
        let checks = check("exit 1".to_owned()).await;
        checks.finish().await;
        assert_eq!(checks.failing(), ["web"]);
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "local")]
    async fn the_backoff_does_not_overflow_after_many_failures() {
        let directory = tempfile::tempdir().unwrap();
        let runs = directory.path().join("runs");
        let checks = Checks::new("a".to_owned(), Tags::new());
        checks.replace(vec![Spec {
            name: "web".to_owned(),
            command: format!("echo >>{0}; [ $(wc -l <{0}) -gt 70 ]", runs.display()),
            interval: Duration::from_millis(1),
            timeout: TIMEOUT,
            fall: 1,
            rise: 1,
        }]);

        let passes =
            |debounced: DebouncedState| debounced.has_result() && debounced.state() == State::Passing;
        checks.wait(TIMEOUT, true, passes).await;

        assert!(checks.failing().is_empty());
        assert!(std::fs::read(&runs).unwrap().len() > 70);
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "local")]
    async fn renewing_check_results_reruns_a_failing_check_with_backoff_until_it_passes() {
        let dir = tempfile::tempdir().unwrap();
        let runs = dir.path().join("runs");
        // The second and the third run fail. The arithmetic removes the padding of BSD's wc.
        let shown = runs.display();
        let command = format!("echo >>{shown}; case $(($(wc -l <{shown}))) in 2 | 3) exit 1 ;; esac");
        let checks = check(command).await;
        assert!(checks.failing().is_empty());

        let start = Instant::now();
        checks.renew(TIMEOUT).await;

        assert!(checks.failing().is_empty());
        assert_eq!(std::fs::read(&runs).unwrap().len(), 4);
        assert!(start.elapsed() >= 3 * INITIAL_BACKOFF);

        // The timeout expires before the next result.
        checks.renew(Duration::ZERO).await;
        assert_eq!(checks.failing(), ["web"]);
    }
}
