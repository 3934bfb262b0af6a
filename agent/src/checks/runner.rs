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
use crate::checks::state::{BOOTING, Standing, State};
use crate::scripts::environment;
use crate::scripts::script::{self, Failure, Outcome, OutputLimit, Script};
use crate::scripts::shell::Shell;
use fyrd_core::serf::Tags;
use fyrd_core::time::Time;
use fyrd_runtime::clock;
use fyrd_runtime::members::ready::UNREADY;
use fyrd_runtime::problem::Problem;

/// The number of bytes to keep from the end of a check's output. They must hold the part of the last line that is
/// shown.
const OUTPUT: usize = 2 * 1024;

/// The number of characters to show of a line.
const LINE: usize = 300;

/// The minimum time between two changes of the tag `unready`, so that flapping checks do not flood the cluster.
const PAUSE: Duration = Duration::from_secs(1);

/// The delay before the agent retries a failed change of the tag.
const RETRY: Duration = Duration::from_secs(5);

/// The pause after the first failed run of a check that keeps its host out of service. Each further pause is twice as
/// long, up to the check's interval.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The time that running checks get to end when the agent ends.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Publishes the host's failing checks in the cluster.
#[expect(async_fn_in_trait, reason = "all is done on the agent's own thread")]
pub trait Host: Clone + 'static {
    /// Sets the host's tag to the checks that fail at this moment. Returns false if it is too early, and the caller
    /// must try again.
    async fn announce(&self) -> Result<bool, Problem>;
}

/// All checks of an agent.
#[derive(Debug)]
pub struct Checks {
    shared: Rc<Shared>,
    active: RefCell<Vec<Active>>,
    workers: RefCell<JoinSet<()>>,
    /// True once a task publishes changes.
    is_told: Cell<bool>,
}

/// The state that the commands of all checks share.
#[derive(Debug)]
struct Shared {
    /// The node's name.
    name: String,
    /// The Unix socket for commands to the agent, as `unix:PATH`.
    rpc_socket: Option<String>,
    /// The node's tags.
    tags: RefCell<Tags>,
    /// Counts first results and changes of state.
    changes: watch::Sender<u64>,
    /// True while the host is out of service because it boots.
    is_booting: Cell<bool>,
}

#[derive(Debug)]
struct Active {
    spec: Rc<Spec>,
    record: Rc<RefCell<Record>>,
    /// A message makes the check start over. Dropping the sender ends the check.
    orders: watch::Sender<()>,
}

/// The state of a check, with details of the last run.
#[derive(Clone, Debug)]
struct Record {
    standing: Standing,
    since: Time,
    took: Duration,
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
    /// Creates an empty set of checks for a node with this name and these tags. `rpc_addr_variable` is the agent's Unix socket
    /// for commands, as `unix:PATH`, if it has one.
    pub fn new(name: String, rpc_socket: Option<String>, tags: Tags) -> Checks {
        Checks {
            shared: Rc::new(Shared {
                name,
                rpc_socket,
                tags: RefCell::new(tags),
                changes: watch::Sender::new(0),
                is_booting: Cell::new(false),
            }),
            active: RefCell::default(),
            workers: RefCell::default(),
            is_told: Cell::new(false),
        }
    }

    /// Replaces the checks. Call this within a `LocalRuntime`. Checks with an unchanged definition go on. A check with
    /// a new definition runs at once, and keeps its state until the first result.
    pub fn replace(&self, specs: Vec<Spec>) {
        let mut old = self.active.take();
        let mut new = Vec::with_capacity(specs.len());
        for spec in specs {
            let place = old.iter().position(|active| active.spec.name == spec.name);
            new.push(match place.map(|place| old.swap_remove(place)) {
                Some(active) if *active.spec == spec => active,
                Some(active) => {
                    let mut record = active.record.borrow().clone();
                    record.standing = record.standing.renewed();
                    self.start(spec, record)
                }
                None => self.start(spec, Record::new()),
            });
        }
        self.active.replace(new);
        self.shared.note_change();
    }

    fn start(&self, spec: Spec, record: Record) -> Active {
        let (orders, received) = watch::channel(());
        let active = Active {
            spec: Rc::new(spec),
            record: Rc::new(RefCell::new(record)),
            orders,
        };
        let task = Task {
            spec: Rc::clone(&active.spec),
            record: Rc::clone(&active.record),
            shared: Rc::clone(&self.shared),
        };
        let mut workers = self.workers.borrow_mut();
        while workers.try_join_next().is_some() {}
        workers.spawn_local(task.run(received));
        active
    }

    /// Lists [`BOOTING`] among the failing checks until `booted` completes. Call this within a `LocalRuntime`.
    pub fn boot_until(&self, booted: impl Future<Output = ()> + 'static) {
        let shared = Rc::clone(&self.shared);
        shared.is_booting.set(true);
        spawn_local(async move {
            booted.await;
            shared.is_booting.set(false);
            shared.note_change();
        });
    }

    /// True while the host is out of service because it boots.
    pub fn is_booting(&self) -> bool {
        self.shared.is_booting.get()
    }

    /// Waits until each check has a result. After `max_wait`, checks without a result count as failing.
    pub async fn first_results(&self, max_wait: Duration) {
        self.wait(max_wait, false, Standing::has_result).await;
    }

    /// Runs all checks at once, and waits until each has passed in a new run and the boot is over. After `max_wait`, checks without a new
    /// result count as failing.
    pub async fn renew(&self, max_wait: Duration) {
        for active in &*self.active.borrow() {
            let mut record = active.record.borrow_mut();
            record.standing = record.standing.renewed();
            active.orders.send_replace(());
        }
        let passes = |standing: Standing| standing.has_result() && standing.state() == State::Passing;
        self.wait(max_wait, true, passes).await;
    }

    async fn wait(&self, max_wait: Duration, includes_boot: bool, is_over: impl Fn(Standing) -> bool) {
        let mut changes = self.shared.changes.subscribe();
        let deadline = Instant::now() + max_wait;
        let waits = |active: &Active| !is_over(active.record.borrow().standing);
        while self.active.borrow().iter().any(waits) || (includes_boot && self.is_booting()) {
            // This cannot fail, because the sender lives as long as the checks.
            if timeout_at(deadline, changes.changed()).await.is_err() {
                break;
            }
        }
        for active in &*self.active.borrow() {
            let mut record = active.record.borrow_mut();
            if record.standing.give_up() {
                record.since = clock::now();
                let name = &active.spec.name;
                warn!(target: "agent", "Check {name} is marked as failing: no result after {max_wait:?}");
            }
        }
    }

    /// Starts to publish each change through `host`, if there are checks.
    pub fn tell(&self, host: &impl Host) {
        // The boot may have ended since the node got its first tags.
        let has_tag = self.shared.tags.borrow().contains_key(UNREADY);
        if (self.is_empty() && !has_tag) || self.is_told.replace(true) {
            return;
        }
        let host = host.clone();
        let mut changes = self.shared.changes.subscribe();
        spawn_local(async move {
            loop {
                changes.mark_unchanged();
                let is_told = match host.announce().await {
                    Ok(is_told) => is_told,
                    Err(reason) => {
                        warn!(target: "agent", "Failed to publish the failing checks to the cluster: {reason}");
                        sleep(RETRY).await;
                        continue;
                    }
                };
                sleep(PAUSE).await;
                if is_told && changes.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Ends all checks and their running commands. The states stay, so the agent does not announce at the last moment
    /// that this host is fit.
    pub async fn finish(&self) {
        for active in &mut *self.active.borrow_mut() {
            active.orders = watch::Sender::new(());
        }
        let mut workers = self.workers.take();
        let _ = timeout(TIMEOUT, async { while workers.join_next().await.is_some() {} }).await;
    }

    /// Sets the tags that commands find in their environment from now on.
    pub fn learn_tags(&self, tags: &Tags) {
        self.shared.tags.replace(tags.clone());
    }

    /// True if nothing can make the host unready: there are no checks, and it does not boot.
    pub fn is_empty(&self) -> bool {
        self.active.borrow().is_empty() && !self.is_booting()
    }

    /// The names of the checks that fail, in the order of the configuration, and [`BOOTING`] during a boot.
    pub fn failing(&self) -> Vec<String> {
        let active = self.active.borrow();
        let failing = active.iter().filter(|active| active.state() == State::Failing);
        let booting = self.is_booting().then(|| BOOTING.to_owned());
        failing
            .map(|active| active.spec.name.clone())
            .chain(booting)
            .collect()
    }

    /// The state of each check, in the order of the configuration.
    pub fn reports(&self) -> Vec<Report> {
        self.active.borrow().iter().map(Active::report).collect()
    }
}

impl Shared {
    /// Reports a first result or a change of state.
    fn note_change(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// The variables with this node's name, its tags and the agent's Unix socket. Event handlers also get the
    /// token of the RPC port, but checks do not.
    fn variables(&self) -> Vec<(String, String)> {
        let mut variables = environment::node_variables(&self.name, &self.tags.borrow());
        variables.extend(environment::rpc_addr_variable(self.rpc_socket.as_deref()));
        variables
    }
}

impl Active {
    fn state(&self) -> State {
        self.record.borrow().standing.state()
    }

    fn report(&self) -> Report {
        let record = self.record.borrow();
        Report {
            name: self.spec.name.clone(),
            state: record.standing.state(),
            since: record.since,
            seconds: record.took.as_secs_f64(),
            first_line: record.first_line.clone(),
            last_line: record.last_line.clone(),
            failure: record.failure.clone(),
        }
    }
}

impl Record {
    fn new() -> Record {
        Record {
            standing: Standing::default(),
            since: clock::now(),
            took: Duration::ZERO,
            first_line: String::new(),
            last_line: String::new(),
            failure: None,
        }
    }

    /// Notes the result of a run. Returns true if the state has changed.
    fn take(&mut self, spec: &Spec, took: Duration, outcome: &Outcome) -> bool {
        let start = match outcome.output_head.as_slice() {
            [] => &outcome.output,
            start => start,
        };
        self.first_line = line(start, false);
        self.last_line = line(&outcome.output, true);
        self.failure = outcome.result.as_ref().err().map(Failure::to_string);
        self.took = took;
        let changed = self.standing.take(outcome.result.is_ok(), spec.fall, spec.rise);
        if changed {
            self.since = clock::now();
        }
        changed
    }
}

/// The first or the last line of an output that is not blank.
fn line(output: &[u8], last: bool) -> String {
    let text = script::decode_output(output);
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let line = if last { lines.next_back() } else { lines.next() };
    line.unwrap_or_default().chars().take(LINE).collect()
}

/// The task that runs one check.
struct Task {
    spec: Rc<Spec>,
    record: Rc<RefCell<Record>>,
    shared: Rc<Shared>,
}

impl Task {
    async fn run(self, mut orders: watch::Receiver<()>) {
        let mut pause = FIRST_PAUSE;
        loop {
            let start = Instant::now();
            let script = Script {
                command: &self.spec.command,
                shell: Shell::System,
                variables: self.shared.variables(),
                input: Vec::new(),
                time_limit: Some(self.spec.timeout),
                output_limit: OutputLimit::Last(OUTPUT),
                inherit_stderr: false,
            };
            let stopped = async {
                let _ = orders.changed().await;
            };
            let run = script::run_periodic(&script, stopped);
            let mut is_noted = false;
            let outcome =
                script::await_and_report_unkillable(run, self.spec.timeout, self.spec.interval, |failure| {
                    self.note(start.elapsed(), &Outcome::failed(failure));
                    is_noted = true;
                });
            let outcome = outcome.await;
            match orders.has_changed() {
                Err(_) => return,
                Ok(is_old) if is_old || outcome.result == Err(Failure::Stopped) => {
                    orders.mark_unchanged();
                    pause = FIRST_PAUSE;
                    continue;
                }
                Ok(_) => {}
            }
            if !is_noted {
                self.note(start.elapsed(), &outcome);
            }
            let mut next = start + self.spec.interval;
            // A failing check runs again soon, because a server that has just started must not wait for the next
            // regular run. Before a check fails, its runs keep their interval, so that one hiccup does not count as
            // several failures.
            if self.record.borrow().standing.state() == State::Failing {
                next = next.min(Instant::now() + pause);
                pause = pause.saturating_mul(2).min(self.spec.interval);
            } else {
                pause = FIRST_PAUSE;
            }
            tokio::select! {
                () = sleep_until(next) => {}
                order = orders.changed() => match order {
                    Ok(()) => pause = FIRST_PAUSE,
                    Err(_) => return,
                },
            }
        }
    }

    fn note(&self, took: Duration, outcome: &Outcome) {
        let name = &self.spec.name;
        let said = outcome.output_excerpt();
        let is_first = !self.record.borrow().standing.has_result();
        let changed = self.record.borrow_mut().take(&self.spec, took, outcome);
        match &outcome.result {
            Ok(()) if changed => info!(target: "agent", "Check {name} is passing"),
            Ok(()) => {}
            Err(failure) if changed => warn!(target: "agent", "Check {name} is failing: {failure}{said}"),
            Err(failure) => debug!(target: "agent", "Check {name}: {failure}{said}"),
        }
        if changed || is_first {
            self.shared.note_change();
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
        let checks = Checks::new("a".to_owned(), None, Tags::new());
        checks.replace(vec![spec]);
        checks.first_results(TIMEOUT).await;
        checks
    }

    #[tokio::test(flavor = "local")]
    async fn a_check_that_fails_still_fails_when_the_agent_ends() {
        let checks = check("exit 1".to_owned()).await;
        checks.finish().await;
        assert_eq!(checks.failing(), ["web"]);
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "local")]
    async fn a_check_recovers_after_more_failures_than_its_pause_can_double() {
        let directory = tempfile::tempdir().unwrap();
        let runs = directory.path().join("runs");
        let checks = Checks::new("a".to_owned(), None, Tags::new());
        checks.replace(vec![Spec {
            name: "web".to_owned(),
            command: format!("echo >>{0}; [ $(wc -l <{0}) -gt 70 ]", runs.display()),
            interval: Duration::from_millis(1),
            timeout: TIMEOUT,
            fall: 1,
            rise: 1,
        }]);
        let passes = |standing: Standing| standing.has_result() && standing.state() == State::Passing;
        checks.wait(TIMEOUT, true, passes).await;
        assert!(checks.failing().is_empty());
        assert!(std::fs::read(&runs).unwrap().len() > 70);
    }

    #[cfg(unix)]
    #[tokio::test(flavor = "local")]
    async fn a_renewed_check_passes_by_a_new_run_and_runs_again_soon_while_it_fails() {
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
        assert!(start.elapsed() >= 3 * FIRST_PAUSE);
        // Its time is over before the next result.
        checks.renew(Duration::ZERO).await;
        assert_eq!(checks.failing(), ["web"]);
    }
}
