//! Runs one handler for one event: checks that the run still applies to this host, executes the script,
//! records its result, and responds to a query with its output.
//!
//! See [`crate::events`] for the terms *run*, *once job* and *owner*.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, error, info, warn};

use super::missing_file::FileWait;
use super::queue::Job;
use super::removal::Removal;
use super::{Handler, LOGGED_OUTPUT_MAX_BYTES, Shared, increment};
use crate::events::environment;
use crate::events::filter::event_kind_name;
use crate::events::once::{Owner, OwnerView};
use crate::scripts::environment::handlers_token_variable;
use crate::scripts::script::{self, Failure, Outcome, OutputLimit, Script};
use crate::scripts::survivor;
use crate::scripts::tmpdir;
use fyrd_core::serf::{Answer, Command, Event, NoAnswer, STREAM_ANSWER_MAX};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::panics::isolate;
use fyrd_runtime::snapshot::{self, Stage};

/// The number of output lines that each get a log line. All further output lines share one log line.
const MAX_LOGGED_LINES: usize = 100;

/// The signals with which another process stops a script: SIGHUP, SIGINT, SIGQUIT, SIGKILL and SIGTERM.
/// Others, such as SIGSEGV or SIGPIPE, count as the script's own failure.
const STOP_SIGNALS: [i32; 5] = [1, 2, 3, 9, 15];

/// The outcomes of a run that is repeated after the restart.
const RETRIED: &[snapshot::Outcome] = &[snapshot::Outcome::Failed, snapshot::Outcome::TimedOut];

/// How a script has ended. The [`NoAnswer`] is the reason to report if its event is a query that gets no
/// response.
enum ScriptExit {
    Success(NoAnswer),
    Failure(NoAnswer),
    /// Another process has stopped the script with a signal, as happens when the host shuts down.
    Killed,
    /// The agent is stopping, and the script continues without it.
    Detached,
}

impl Handler {
    /// True if this host must run the handler for the query. With `once`, it must be the owner now and have a
    /// quorum: a query is never deferred or taken over.
    async fn should_handle_query(&self, shared: &Shared, query: &Event) -> bool {
        if self.spec.conditions.once.is_none() {
            return true;
        }
        OwnerView::update(&shared.member_view, &shared.node, |_| ()).await;
        let owner = shared
            .member_view
            .borrow()
            .owner(&shared.node_name, &self.spec, query, None);
        owner == Owner::Me && self.check_quorum(shared).await
    }

    pub(super) async fn check_quorum(&self, shared: &Shared) -> bool {
        let Shared {
            node,
            node_name: name,
            ..
        } = shared;
        tokio::select! {
            found = shared.quorum_checker.has_quorum(node, name, &self.spec) => found,
            () = shared.wait_until_stopped() => {
                warn!(target: "agent", "Handler {} has not confirmed its quorum before the shutdown", self.spec.name);
                false
            }
        }
    }

    /// Runs the handler's script for a queued event, unless the run no longer applies, and updates the
    /// snapshot. Returns the reason to report if the event is a query that gets no response.
    pub(super) async fn run(&self, shared: &Shared, mut job: Job) -> NoAnswer {
        // `None` if the run no longer applies to this host.
        let file_wait = if self.should_run(shared, &job.event).await {
            Some(tokio::select! {
                result = self.wait_for_file(shared, &job.event) => result,
                () = shared.wait_until_stopped() => FileWait::Interrupted,
            })
        } else {
            None
        };
        let is_due = matches!(file_wait, Some(FileWait::Ready(_)));
        if is_due {
            tmpdir::prepare().await;
        }
        let is_in_leave = shared.leave.has_begun() && matches!(*job.event, Event::User { .. });
        let is_once_job_in_leave = is_in_leave && self.spec.conditions.once.is_some();
        if is_due && !is_in_leave {
            job.persist_start_if_possibly_repeated(shared).await;
        }
        self.release_queue_slot(&job.event);

        if shared.is_too_late_for(&job.event) {
            job.store(shared, Stage::Waiting);
            job.record_skipped_at_shutdown(shared);
            return NoAnswer::Failed;
        }
        match file_wait {
            Some(FileWait::Ready(event)) => job.event = event,
            Some(FileWait::Interrupted) => {
                job.record_skipped_at_shutdown(shared);
                if job.stored_id.is_some() && shared.is_snapshot_writable() {
                    shared.schedule.borrow_mut().postpone_all(&self.lane);
                }
                return NoAnswer::Failed;
            }
            Some(FileWait::Lost(reason)) => {
                shared.remove_stored_run(job.stored_id, Removal::Lost(self, &job.event, reason));
                return NoAnswer::NoHandler;
            }
            None => {
                shared.remove_stored_run(job.stored_id, Removal::NotOwned);
                return NoAnswer::NoHandler;
            }
        }

        if is_in_leave {
            job.keep_retry_entry();
        }
        job.record_outcome(shared, snapshot::Outcome::Running, "");
        self.running.update(|running| running + 1);
        let exit = if is_once_job_in_leave {
            self.invoke_during_leave(shared, &mut job).await
        } else {
            self.invoke(shared, &mut job).await
        };
        self.running.update(|running| running - 1);

        let (reason, is_finished) = match exit {
            ScriptExit::Detached => return NoAnswer::Failed,
            ScriptExit::Success(reason) => (reason, true),
            // A once job that fails during a leave is retried: it may have needed the agent, or a service
            // that is stopping.
            ScriptExit::Failure(reason) => (reason, !is_once_job_in_leave),
            ScriptExit::Killed => (NoAnswer::Failed, false),
        };
        if !is_finished && job.can_retry(shared) {
            self.record_outcome(shared, &job.event, RETRIED, snapshot::Outcome::Queued, "");
            job.retry_after_restart(shared);
        } else {
            shared.remove_stored_run(job.retry_id, Removal::Finished);
            shared.remove_stored_run(job.stored_id, Removal::Finished);
        }
        reason
    }

    async fn should_run(&self, shared: &Shared, event: &Arc<Event>) -> bool {
        if shared.is_too_late_for(event) {
            return false;
        }
        // For other events, the owner was found before the run was scheduled.
        !matches!(**event, Event::Query { .. }) || self.should_handle_query(shared, event).await
    }

    async fn invoke_during_leave(&self, shared: &Shared, job: &mut Job) -> ScriptExit {
        shared.leave.record_job_start();
        let ended = self.invoke(shared, job).await;
        shared.leave.record_job_exit();
        ended
    }

    async fn invoke(&self, shared: &Shared, job: &mut Job) -> ScriptExit {
        let exit = isolate("a handler run", self.run_script(shared, job)).await;
        exit.unwrap_or_else(|_| {
            increment(&self.failed);
            let running = [snapshot::Outcome::Running];
            self.record_outcome(
                shared,
                &job.event,
                &running,
                snapshot::Outcome::Failed,
                "internal error",
            );
            ScriptExit::Failure(NoAnswer::Failed)
        })
    }

    async fn run_script(&self, shared: &Shared, job: &mut Job) -> ScriptExit {
        let event = &*Arc::clone(&job.event);
        let command = self.spec.script.as_str();
        // Read at the start of the script, because the tags and the age change while the event waits.
        let mut variables =
            environment::variables(event, &shared.node_name, &shared.tags.borrow(), clock::now());
        variables.extend(handlers_token_variable(shared.rpc_token.as_ref()));
        variables.extend(tmpdir::variable());
        let script = Script {
            command,
            shell: self.spec.shell,
            variables,
            input: environment::standard_input(event),
            time_limit: self.spec.conditions.timeout.or(shared.default_timeout.get()),
            output_limit: match event {
                Event::Query { .. } => OutputLimit::Whole(STREAM_ANSWER_MAX),
                _ => OutputLimit::Last(LOGGED_OUTPUT_MAX_BYTES),
            },
            inherit_stderr: false,
        };
        let started = |process| {
            // A query's script is stored only if it has a timeout, which the agent must enforce even after a
            // restart.
            if script.time_limit.is_some() || !matches!(event, Event::Query { .. }) {
                job.store(shared, Stage::Started(process));
            }
        };

        let begun = Instant::now();
        let outcome = script::run_as_handler(&script, shared.wait_until_stopped(), started).await;
        if outcome.result == Err(Failure::Stopped) {
            let fate = if survivor::is_container_init() {
                "is killed with the container"
            } else {
                "continues without the agent"
            };
            info!(target: "agent", "Script '{command}' is still running, and {fate}");
            return ScriptExit::Detached;
        }

        self.record_exit(shared, event, &outcome, begun.elapsed());
        self.log_output(event, &outcome);
        self.log_result(event, &outcome, begun.elapsed());
        match &outcome.result {
            Ok(()) => {
                increment(&self.succeeded);
                self.failing_since.set(None);
                ScriptExit::Success(self.respond(&shared.node, event, outcome).await)
            }
            Err(failure) => {
                increment(match failure {
                    Failure::TimedOut(_) => &self.killed,
                    _ => &self.failed,
                });

                let said = outcome.output_excerpt();
                error!(target: "agent", "Error invoking script '{command}': {failure}{said}");
                self.record_failure(format!("{failure}{said}"));

                if matches!(failure, Failure::Signal(signal) if STOP_SIGNALS.contains(signal)) {
                    return ScriptExit::Killed;
                }
                ScriptExit::Failure(match *failure {
                    Failure::ExitStatus(status) | Failure::NotRunnable { status, .. } => {
                        NoAnswer::ExitStatus(status)
                    }
                    Failure::TimedOut(_) => NoAnswer::TimedOut,
                    _ => NoAnswer::Failed,
                })
            }
        }
    }

    fn record_failure(&self, reason: String) {
        let now = clock::now();
        self.failing_since.update(|since| since.or(Some(now)));
        self.last_failure.replace(Some((now, reason)));
    }

    /// Counts a run from before the restart that was killed, by its timeout or with its host.
    pub(super) fn record_killed_run(&self, reason: &str) {
        increment(&self.killed);
        self.record_failure(reason.to_owned());
    }

    /// Logs the result of a run for a user event. It omits the payload and the output, which may contain
    /// secrets.
    fn log_result(&self, event: &Event, outcome: &Outcome, duration: Duration) {
        if let Event::User { name, ltime, .. } = event {
            let result = outcome
                .result
                .as_ref()
                .map_or_else(Failure::to_string, |()| "success".to_owned());
            let label = &self.id.label;
            let seconds = duration.as_secs_f64();
            info!(target: "agent", "Handler '{label}' finished event '{name}' (Lamport time {ltime}) in {seconds:.3}s: {result}");
        }
    }

    fn log_output(&self, event: &Event, outcome: &Outcome) {
        let start = outcome.output.len().saturating_sub(LOGGED_OUTPUT_MAX_BYTES);
        let shown = script::decode_output(outcome.output.get(start..).unwrap_or_default());
        // The log limits bursts of lines, so the rest of a long output becomes one line.
        for line in shown.trim_end().splitn(MAX_LOGGED_LINES, '\n') {
            debug!(target: "agent", "Event '{}' script output: {line}", event_kind_name(event));
        }
        // The output for a query is the answer, which is not truncated.
        if !matches!(event, Event::Query { .. }) && outcome.total_bytes > LOGGED_OUTPUT_MAX_BYTES as u64 {
            warn!(
                target: "agent",
                "Script '{}' generated {} bytes of output, truncated to {LOGGED_OUTPUT_MAX_BYTES}",
                self.spec.script, outcome.total_bytes
            );
        }
    }

    /// Responds to a query with the script's output, unless that is empty. Returns the reason to report in
    /// case the query gets no response. If there was output, that is always `TooLarge`, because the node
    /// refuses a response to an open query for no other reason.
    async fn respond(&self, node: &Handle, event: &Event, outcome: Outcome) -> NoAnswer {
        let (Event::Query { ltime, id, name, .. }, 1..) = (event, outcome.total_bytes) else {
            return NoAnswer::NoOutput;
        };

        let refused = if outcome.total_bytes > STREAM_ANSWER_MAX as u64 {
            Some(format!(
                "script '{}' generated {} bytes of output, but a response is limited to {STREAM_ANSWER_MAX}",
                self.spec.script, outcome.total_bytes
            ))
        } else {
            let ltime = *ltime;
            let id = *id;
            let payload = outcome.output;
            match node.command(Command::Respond { ltime, id, payload }).await {
                Ok(Answer::Failed(reason)) => Some(reason),
                _ => None,
            }
        };

        if let Some(reason) = refused {
            increment(&self.unsent_responses);
            warn!(target: "agent", "Failed to respond to query 'query: {name}': {reason}");
        }
        NoAnswer::TooLarge
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, member_event, query, user_event,
    };
    use crate::logged::LogCounter;

    #[tokio::test(flavor = "local")]
    async fn running_script_is_persisted_unless_it_handles_a_query_without_a_timeout() {
        for (event, timeout, is_stored) in [
            (user_event(1), None, true),
            (member_event(), None, true),
            (query(), Some("1m"), true),
            (query(), None, false),
        ] {
            let host = TestHost::start("a", ClusterState::Single, &[]).await;
            let mut slow = json!({"command": host.slow_command()});
            if let Some(timeout) = timeout {
                slow["timeout"] = timeout.into();
            }
            host.reload(&[&handler_spec(slow)]);

            host.deliver(&event).await;
            host.wait_for_slow_command().await;

            let stored = host.stored_stages();
            let has_process = matches!(stored[..], [Stage::Started(Some(_))]);
            assert_eq!(has_process, is_stored, "{event:?}, {timeout:?}: {stored:?}");
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn truncation_warning_is_logged_only_if_output_is_lost() {
        for (event, bytes, warnings) in [
            (user_event(1), LOGGED_OUTPUT_MAX_BYTES, 0),
            (user_event(1), LOGGED_OUTPUT_MAX_BYTES + 1, 1),
            (query(), LOGGED_OUTPUT_MAX_BYTES + 1, 0),
        ] {
            let lines = LogCounter::with("bytes of output, truncated");
            let talker = handler_spec(json!({"command": format!("printf %{bytes}s x")}));
            let host = TestHost::start("a", ClusterState::Single, &[&talker]).await;
            host.deliver(&event).await;
            assert_eq!(
                (host.settle().await, lines.count()),
                (1, warnings),
                "{event:?}, {bytes}"
            );
            host.stop().await;
        }
    }
}
