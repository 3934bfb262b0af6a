//! Updates the output files of templates when members change. Updates are debounced, and happen only if they are safe.
//!
//! A file stays as it is in three cases:
//! - The member list may be incomplete, because this node has not joined yet, is isolated, or is leaving.
//! - The output would contain too few members.
//! - The check fails.
//!
//! So a load balancer never ends up empty by accident.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tracing::{Level, error, info, warn};

use super::command::{PendingWrite, SharedCommand};
use super::engine::{self, Rendered};
use super::file::{self, Version};
use super::spec::Spec;
use super::view::View;
use crate::events::handlers::LOGGED_OUTPUT_MAX_BYTES;
use crate::events::source::MemberSource;
use crate::go;
use crate::scripts::program;
use crate::scripts::script::{self, OutputLimit, Script};
use crate::scripts::shell::{Shell, quoted};
use crate::unreadable;
use fyrd_core::serf::Event;
use fyrd_core::time::Time;
use fyrd_keys::replace::is_device;
use fyrd_keys::text::Text;
use fyrd_runtime::clock;
use fyrd_runtime::log_throttle::LogThrottle;
use fyrd_runtime::panics::{isolate, supervise};
use fyrd_runtime::problem::Problem;
use fyrd_runtime::queue::Next;

/// The pause before the agent tries a failed template again. A change of members or another written file ends the
/// pause.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The interval at which the agent checks again whether it knows all members. Not every answer of a member causes an
/// event.
const INCOMPLETE_LIST_RECHECK: Duration = Duration::from_secs(1);

/// The interval at which the agent checks whether another program has removed or replaced an output file.
const OUTPUT_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// While members keep changing, a file is updated after at most this many debounce intervals.
const DEBOUNCE_ROUNDS_MAX: u32 = 10;

/// The interval at which the log repeats the same problem.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(300);

/// The prefix of the variables that give a command the paths of its template (`SRC`) and output file (`DST`).
const VARIABLE_PREFIX: &str = "FYRD_TEMPLATE_";

/// All templates of an agent.
#[derive(Debug)]
pub struct Templates {
    active: RefCell<Vec<ActiveTemplate>>,
    /// Counts changes of the cluster.
    changes: watch::Sender<u64>,
    /// Counts written files. A failed check is tried again when another file is written, because it may depend on that
    /// file.
    written: watch::Sender<u64>,
    /// The commands of the templates. Several templates may share a command.
    commands: RefCell<BTreeMap<String, Rc<SharedCommand>>>,
}

#[derive(Debug)]
struct ActiveTemplate {
    spec: Rc<Spec>,
    report: Rc<RefCell<Report>>,
    /// Requests an update without a change of members.
    rerender: Rc<Notify>,
    /// Ends the task when it is dropped.
    _alive: watch::Sender<()>,
}

/// The state of a template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The reason why the file does not match the cluster; `None` if it does.
    stale_reason: Option<String>,
    /// The same reason without the text of the command, which may contain secrets.
    pub reason: Option<String>,
    /// The time since which the file is out of date.
    pub since: Option<Time>,
    /// True if the reason is an error, and false if the agent waits for a safe moment.
    pub failed: bool,
    /// The number of times that the file was written.
    pub written: u64,
    /// The number of failures in rendering, check, writing and command.
    pub failures: u64,
    /// The members that the last rendering left out, with the reasons.
    warnings: Vec<String>,
}

impl Report {
    /// True if the file matches the cluster.
    pub fn is_current(&self) -> bool {
        self.stale_reason.is_none()
    }

    /// The name of the state.
    pub fn state(&self) -> &'static str {
        match (self.is_current(), self.failed) {
            (true, _) => "current",
            (false, false) => "held",
            (false, true) => "failed",
        }
    }

    /// The state, the counters and the reason in one line. The reason quotes a failed command only if `shows_command`.
    pub fn summary(&self, shows_command: bool) -> String {
        let counters = format!(
            "{} written={} failures={}",
            self.state(),
            self.written,
            self.failures
        );
        let reason = if shows_command {
            &self.stale_reason
        } else {
            &self.reason
        };
        match reason.as_ref().or(self.warnings.first()) {
            Some(reason) => format!("{counters} ({reason})"),
            None => counters,
        }
    }
}

impl Default for Templates {
    fn default() -> Templates {
        Templates {
            active: RefCell::default(),
            changes: watch::Sender::new(0),
            written: watch::Sender::new(0),
            commands: RefCell::default(),
        }
    }
}

impl Templates {
    /// Replaces the templates. Unchanged templates are rendered again, because their source may have changed.
    /// Needs a `LocalRuntime`.
    pub fn replace(&self, specs: Vec<Spec>, source: &impl MemberSource) {
        let mut old = self.active.take();
        let is_listening = !old.is_empty();
        let mut new = Vec::with_capacity(specs.len());
        for spec in specs {
            new.push(match old.iter().position(|active| *active.spec == spec) {
                Some(index) => {
                    let active = old.swap_remove(index);
                    active.rerender.notify_one();
                    active
                }
                None => self.start(spec, source.clone()),
            });
        }

        if !is_listening && !new.is_empty() {
            spawn_local(supervise(
                "the templates",
                count_changes(source.clone(), self.changes.clone()),
            ));
        }
        self.active.replace(new);
        let is_used =
            |_: &String, shared_command: &mut Rc<SharedCommand>| Rc::strong_count(shared_command) > 1;
        self.commands.borrow_mut().retain(is_used);
    }

    /// The state of each template, by its output file.
    pub fn reports(&self) -> BTreeMap<String, Report> {
        let active = self.active.borrow();
        let reports = active.iter().map(|a| (a.spec.name(), a.report.borrow().clone()));
        reports.collect()
    }

    fn start(&self, spec: Spec, source: impl MemberSource) -> ActiveTemplate {
        let (alive, ended) = watch::channel(());
        let active = ActiveTemplate {
            spec: Rc::new(spec),
            report: Rc::default(),
            rerender: Rc::default(),
            _alive: alive,
        };

        let command = active.spec.command.clone().unwrap_or_default();
        let shared_command = Rc::clone(self.commands.borrow_mut().entry(command).or_default());
        let task = Task {
            spec: Rc::clone(&active.spec),
            report: Rc::clone(&active.report),
            rerender: Rc::clone(&active.rerender),
            source,
            command_due: false,
            has_warned_of_ownership: false,
            version: None,
            written_digest: None,
            written: self.written.clone(),
            other_writes: self.written.subscribe(),
            log_throttle: LogThrottle::new(LOG_REPEAT_INTERVAL),
            pending_write: Some(PendingWrite::new(&shared_command)),
            shared_command,
            last_seen_run: Cell::default(),
            required_writes: *self.written.borrow(),
        };
        spawn_local(supervise(
            "the templates",
            task.run(self.changes.subscribe(), ended),
        ));
        active
    }
}

/// Counts changes that may affect a file, until there are no templates or the node has ended.
async fn count_changes(source: impl MemberSource, changes: watch::Sender<u64>) {
    let Some(mut events) = source.events().await else {
        return;
    };
    // Count one change now, because existing members cause no event.
    changes.send_modify(|count| *count += 1);
    loop {
        let next = tokio::select! {
            next = events.next() => next,
            () = changes.closed() => return,
        };
        match next {
            Next::Item(event) if matches!(*event, Event::User { .. } | Event::Query { .. }) => {}
            Next::Item(_) | Next::Woken => changes.send_modify(|count| *count += 1),
            Next::End => return,
        }
    }
}

/// The task for one file.
struct Task<S> {
    spec: Rc<Spec>,
    report: Rc<RefCell<Report>>,
    rerender: Rc<Notify>,
    source: S,
    /// True if the command has not succeeded since the file changed.
    command_due: bool,
    /// True once the log has said that the file lost its owner or group, which another program may keep restoring.
    has_warned_of_ownership: bool,
    /// The version of the file after the last success.
    version: Version,
    /// The digest of the last text that this task has written. A device cannot be read to find out.
    written_digest: Option<[u8; 32]>,
    written: watch::Sender<u64>,
    /// Notifies this task when another task writes a file.
    other_writes: watch::Receiver<u64>,
    log_throttle: LogThrottle,
    /// The command, which other templates may share.
    shared_command: Rc<SharedCommand>,
    /// Exists while this task is about to write its file. The shared command waits until then.
    pending_write: Option<PendingWrite>,
    /// The last run of the command that this task knows.
    last_seen_run: Cell<u64>,
    /// The number of files that were written when this task wrote its own file. The command must run after
    /// that.
    required_writes: u64,
}

/// The reason why a file does not match the cluster.
enum StaleReason {
    /// The agent may not know all members. The agent logs this state itself, and it occurs at each start and leave.
    IncompleteList(String),
    /// An update would not be safe.
    Held(String),
    /// An error.
    Failed(Problem),
    /// The template's check or command failed.
    CommandFailed {
        what: &'static str,
        command: String,
        error_text: String,
    },
}

impl<S: MemberSource> Task<S> {
    async fn run(mut self, mut changes: watch::Receiver<u64>, mut ended: watch::Receiver<()>) {
        self.recover_previous_state().await;
        loop {
            changes.mark_unchanged();
            self.other_writes.mark_unchanged();
            let Some(mut member_view) = self.source.view(None).await else {
                return;
            };
            member_view.members = member_view.take_for_routing();
            let names = member_view.members.iter().map(|member| Arc::clone(&member.name));
            let Some(details) = self.source.details(names.collect()).await else {
                return;
            };

            // A reload may have replaced this template during the debounce interval.
            if ended.has_changed().is_err() {
                return;
            }

            let refresh = async {
                let view = View::of(&member_view, &details);
                self.refresh(view, member_view.render_blocked_reason, &ended)
                    .await
            };
            let result = isolate("a template", refresh)
                .await
                .unwrap_or_else(|panicked| Err(StaleReason::Failed(panicked.into())));
            let is_list_incomplete = matches!(result, Err(StaleReason::IncompleteList(_)));
            let failed = matches!(
                result,
                Err(StaleReason::Failed(_) | StaleReason::CommandFailed { .. })
            );
            let is_current = result.is_ok();
            self.pending_write = None;
            self.record_result(result);

            let mut other_writes = self.other_writes.clone();
            let dst = self.spec.dst.clone();
            let version = self.version;
            // The template's command may move the file away on purpose.
            let can_be_missing = self.spec.command.is_some();
            let retry = async {
                if failed {
                    tokio::select! {
                        () = sleep(RETRY_DELAY) => {}
                        _ = other_writes.changed() => {}
                    }
                } else if is_list_incomplete {
                    sleep(INCOMPLETE_LIST_RECHECK).await;
                } else if is_current {
                    until_replaced(dst, version, can_be_missing).await;
                } else {
                    std::future::pending().await
                }
            };

            tokio::select! {
                changed = changes.changed() => match changed {
                    Ok(()) => {
                        self.pending_write = Some(PendingWrite::new(&self.shared_command));
                        self.debounce(&mut changes).await;
                    }
                    Err(_) => return,
                },
                () = self.rerender.notified() => {}
                () = retry => {}
                _ = ended.changed() => return,
            }
        }
    }

    /// Waits until the members have not changed for the template's `wait` time.
    async fn debounce(&self, changes: &mut watch::Receiver<u64>) {
        let start = Instant::now();
        while start.elapsed() < self.spec.wait * DEBOUNCE_ROUNDS_MAX {
            tokio::select! {
                () = sleep(self.spec.wait) => return,
                changed = changes.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// Checks whether the command is still due from before a restart or reload, and removes leftover staged files.
    async fn recover_previous_state(&mut self) {
        let dst = self.spec.dst.clone();
        let has_command = self.spec.command.is_some();
        let due = blocking(move || {
            file::sweep(&dst);
            if !has_command {
                file::clear_due(&dst);
            }
            Ok(has_command && file::is_due(&dst))
        });
        self.command_due = due.await.unwrap_or(false);
    }

    async fn refresh(
        &mut self,
        view: View,
        blocked_reason: Option<String>,
        ended: &watch::Receiver<()>,
    ) -> Result<(), StaleReason> {
        if let Some(blocked_reason) = blocked_reason {
            return Err(StaleReason::IncompleteList(blocked_reason));
        }

        let spec = Rc::clone(&self.spec);
        let rendered = render(&spec, view).await.map_err(StaleReason::Failed)?;
        self.warn(rendered.warnings);
        if rendered.named < spec.min {
            return Err(StaleReason::Held(format!(
                "the output would list too few live members ({}, but min is {}); a member counts if its name or \
                 address appears, so add {{{{ m.name }}}} in a comment, or set min to 0",
                rendered.named, spec.min
            )));
        }

        let named = rendered.named;
        let path = spec.dst.clone();
        let mode = spec.mode;
        let written_digest = self.written_digest;
        let staged = blocking(move || {
            let digest = Sha256::digest(&rendered.text).into();
            if written_digest == Some(digest) && is_device(&path) {
                return Ok(None);
            }
            let staged = file::stage(&path, &rendered.text, mode)?;
            Ok(staged.map(|staged| (staged, digest)))
        });
        if let Some((staged, digest)) = staged.await.map_err(StaleReason::Failed)? {
            let checked = self.check(staged.path()).await;
            // The check may have taken long, and a reload may have replaced this template. The file then belongs to the
            // new settings.
            if checked.is_err() || ended.has_changed().is_err() {
                // Dropping the staged file deletes it, which can wait for the disk.
                let _ = fyrd_runtime::blocking::run(move || drop(staged)).await;
                return checked;
            }

            let dst = spec.dst.clone();
            let has_command = spec.command.is_some();
            let committed = blocking(move || {
                // The marker is written before the change. After a crash in between, the command runs once more instead
                // of never.
                if has_command {
                    file::mark_due(&dst);
                }
                file::commit(&dst, staged)
            });
            if let Some(warning) = committed.await.map_err(StaleReason::Failed)?
                && !self.has_warned_of_ownership
            {
                self.has_warned_of_ownership = true;
                warn!(target: "agent", "Template {}: {warning}", spec.name());
            }

            self.written_digest = Some(digest);
            self.report.borrow_mut().written += 1;
            self.command_due = has_command;
            self.notify_written();
            let members = if named == 1 { "member" } else { "members" };
            info!(target: "agent", "Template {}: written with {named} {members}", spec.name());
        }

        if self.command_due
            && let Some(command) = spec.command.as_deref()
        {
            self.run_command(command).await?;
            self.command_due = false;
            let dst = spec.dst.clone();
            let cleared = blocking(move || {
                file::clear_due(&dst);
                Ok(())
            });
            cleared.await.map_err(StaleReason::Failed)?;
        }

        let dst = spec.dst.clone();
        let version = blocking(move || Ok(file::version(&dst)));
        self.version = version.await.map_err(StaleReason::Failed)?;
        Ok(())
    }

    /// Tells the tasks of the other templates that this task has written its file.
    fn notify_written(&mut self) {
        let has_unseen_write = self.other_writes.has_changed().unwrap_or(false);
        self.written.send_modify(|count| *count += 1);
        self.required_writes = *self.written.borrow();
        if !has_unseen_write {
            self.other_writes.mark_unchanged();
        }
    }

    fn warn(&self, warnings: Vec<String>) {
        let mut report = self.report.borrow_mut();
        for warning in warnings
            .iter()
            .filter(|warning| !report.warnings.contains(warning))
        {
            warn!(target: "agent", "Template {}: {warning}", self.spec.name());
        }
        report.warnings = warnings;
    }

    async fn check(&self, staged: &Path) -> Result<(), StaleReason> {
        let Some(check) = &self.spec.check else {
            return Ok(());
        };
        let command = check.replace("{}", &quoted(&staged.to_string_lossy()));
        self.execute("check", &command).await
    }

    /// Runs the command once for all templates that share it. A command that uses the paths of a template runs once for
    /// each template.
    async fn run_command(&mut self, command: &str) -> Result<(), StaleReason> {
        self.pending_write = None;
        let line = command.to_owned();
        if blocking(move || Ok(uses_path_variables(&line)))
            .await
            .unwrap_or(true)
        {
            return self.execute("command", command).await;
        }

        let run = async || match self.execute("command", command).await {
            Err(StaleReason::CommandFailed { error_text, .. }) => Err(Problem::from(error_text)),
            _ => Ok(()),
        };
        let result = self.shared_command.run(
            &self.written,
            self.required_writes,
            &self.last_seen_run,
            self.spec.timeout,
            run,
        );
        result.await.map_err(|error_text| StaleReason::CommandFailed {
            what: "command",
            command: command.to_owned(),
            error_text: error_text.to_string(),
        })
    }

    async fn execute(&self, what: &'static str, command: &str) -> Result<(), StaleReason> {
        let script = Script {
            command,
            shell: Shell::System,
            variables: vec![
                (
                    format!("{VARIABLE_PREFIX}SRC"),
                    self.spec.src.display().to_string(),
                ),
                (
                    format!("{VARIABLE_PREFIX}DST"),
                    self.spec.dst.display().to_string(),
                ),
            ],
            input: Vec::new(),
            time_limit: Some(self.spec.timeout),
            output_limit: OutputLimit::Last(LOGGED_OUTPUT_MAX_BYTES),
            inherit_stderr: false,
        };
        let stale_reason = |error_text: String| StaleReason::CommandFailed {
            what,
            command: command.to_owned(),
            error_text,
        };

        let run = script::run(&script, std::future::pending());
        let outcome = script::await_and_report_unkillable(run, self.spec.timeout, RETRY_DELAY, |failure| {
            self.record_result(Err(stale_reason(failure.to_string())));
        });
        let outcome = outcome.await;
        let excerpt = outcome.output_excerpt();
        outcome
            .result
            .map_err(|failure| stale_reason(format!("{failure}{excerpt}")))
    }

    fn record_result(&self, result: Result<(), StaleReason>) {
        let name = self.spec.name();
        let mut report = self.report.borrow_mut();
        let mut reason = None;
        let (stale_reason, level) = match result {
            Ok(()) => {
                if report.stale_reason.take().is_some() {
                    info!(target: "agent", "Template {name}: up to date again");
                }
                report.failed = false;
                report.reason = None;
                report.since = None;
                return;
            }
            Err(StaleReason::IncompleteList(stale_reason)) => (stale_reason, Level::INFO),
            Err(StaleReason::Held(stale_reason)) => (stale_reason, Level::WARN),
            Err(StaleReason::Failed(problem)) => (problem.to_string(), Level::ERROR),
            Err(StaleReason::CommandFailed {
                what,
                command,
                error_text,
            }) => {
                reason = Some(format!("{what}: {error_text}"));
                (format!("{what} '{command}': {error_text}"), Level::ERROR)
            }
        };

        let failed = level == Level::ERROR;
        report.failures += u64::from(failed);
        let is_new = report.stale_reason.as_ref() != Some(&stale_reason);
        if self.log_throttle.allows(Instant::now()) || is_new {
            match level {
                Level::ERROR => error!(target: "agent", "Template {name}: {stale_reason}"),
                Level::WARN => warn!(target: "agent", "Template {name} is not updated: {stale_reason}"),
                _ => info!(target: "agent", "Template {name} is not updated: {stale_reason}"),
            }
        }

        report.reason = reason.or_else(|| Some(stale_reason.clone()));
        report.since = report.since.or_else(|| Some(clock::now()));
        report.stale_reason = Some(stale_reason);
        report.failed = failed;
    }
}

/// True if a command line or its program contains the name of a variable with the template's paths.
fn uses_path_variables(line: &str) -> bool {
    let of_program = || {
        let program = std::fs::read(program::program_path(line, Shell::System)?).ok()?;
        let mut parts = program.windows(VARIABLE_PREFIX.len());
        Some(parts.any(|part| part == VARIABLE_PREFIX.as_bytes()))
    };
    line.contains(VARIABLE_PREFIX) || of_program().unwrap_or(false)
}

async fn render(spec: &Spec, view: View) -> Result<Rendered, Problem> {
    let src = spec.src.clone();
    let dst = spec.dst.clone();
    blocking(move || {
        let name = src.display().to_string();
        let real = |path: &Path| fs::canonicalize(path).ok();
        if real(&src).is_some_and(|src| real(&dst) == Some(src)) {
            return Err(format!("{name} is the template itself, which would be overwritten").into());
        }
        let source = Text::read(&src).map_err(|error| {
            let message = format!("cannot read {name}: {}", go::os_error(&error));
            match unreadable::advice(&src, &error) {
                Some(advice) => format!("{message}. {advice}"),
                None => message,
            }
        })?;
        engine::render(&name, source.as_str(), &view)
    })
    .await
}

/// Waits until another program has removed or replaced the file.
async fn until_replaced(dst: PathBuf, version: Version, can_be_missing: bool) {
    loop {
        sleep(OUTPUT_CHECK_INTERVAL).await;
        let dst = dst.clone();
        let found = blocking(move || Ok(file::version(&dst))).await;
        if found.map_or(true, |found| is_replaced(found, version, can_be_missing)) {
            return;
        }
    }
}

/// True if another program has removed or replaced the file since it had this version.
fn is_replaced(found: Version, version: Version, can_be_missing: bool) -> bool {
    // Without a version, the file was removed before the agent could read its version.
    found != version || (version.is_none() && !can_be_missing)
}

/// Runs `work` on another thread, so that slow disks and templates do not delay gossip.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let done = fyrd_runtime::blocking::run(work).await;
    done.unwrap_or_else(|error| Err(error.to_string().into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_removed_before_its_version_was_read_counts_as_replaced() {
        assert!(is_replaced(None, None, false));
    }

    #[test]
    fn a_file_that_its_command_moves_is_not_written_again() {
        assert!(!is_replaced(None, None, true));
    }
}
