//! Runs one handler for one event: checks that the run is due on this host, executes the script, records its result,
//! and answers a query with its output.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::{debug, error, info, warn};

use super::queue::Job;
use super::{HANDLER_OUTPUT, Handler, Shared, count};
use crate::events::filter::kind;
use crate::events::once::{Owner, View};
use crate::events::{directory, environment};
use crate::scripts::environment::lasting_tmpdir;
use crate::scripts::script::{self, Failure, Keep, Outcome, Script};
use crate::scripts::survivor;
use fyrd_core::serf::{Answer, Command, Event, NoAnswer, STREAM_ANSWER_MAX};
use fyrd_runtime::clock;
use fyrd_runtime::driver::Handle;
use fyrd_runtime::snapshot::Stage;

/// The number of output lines that each get a log line. All further output lines share one log line.
const SHOWN_LINES: usize = 100;

/// SIGHUP, SIGINT, SIGQUIT, SIGKILL and SIGTERM. A script causes others, such as SIGSEGV or SIGPIPE, by itself.
const STOP_SIGNALS: [i32; 5] = [1, 2, 3, 9, 15];

/// How a script has ended, with the reason to give if its event is a query and stays unanswered.
enum Exit {
    Success(NoAnswer),
    Failure(NoAnswer),
    /// Another process has ended it, as the shutdown of its host does.
    Killed,
    /// It goes on without the agent.
    Outlived,
}

impl Handler {
    /// True if this host handles the query. A query does not wait for another owner.
    async fn answers(&self, shared: &Shared, query: &Event) -> bool {
        if self.spec.rule.once.is_none() {
            return true;
        }
        View::update(&shared.view, &shared.node, |_| ()).await;
        let owner = shared.view.borrow().owner(&shared.name, &self.spec, query, None);
        owner == Owner::Me && self.finds_quorum(shared).await
    }

    pub(super) async fn finds_quorum(&self, shared: &Shared) -> bool {
        let Shared { node, name, .. } = shared;
        tokio::select! {
            found = shared.roll_call.finds_quorum(node, name, &self.spec) => found,
            () = shared.stopped() => {
                warn!(target: "agent", "Handler {} has not confirmed its quorum before the shutdown", self.spec.name);
                false
            }
        }
    }

    /// Runs the script if the event is still due. Until the script starts, the event counts as waiting. Returns the
    /// reason to give if the event is a query and stays unanswered.
    pub(super) async fn run(&self, shared: &Shared, mut job: Job) -> NoAnswer {
        let is_due = self.is_due(shared, &job.event).await;
        let is_in_leave = shared.leave.has_begun() && matches!(*job.event, Event::User { .. });
        let is_last_job = is_in_leave && self.spec.rule.once.is_some();
        if is_due && !is_in_leave {
            job.store_start_if_repeatable(shared).await;
        }
        self.dismiss(&job.event);
        if *shared.stop.borrow() {
            job.store(shared, Stage::Waiting);
            job.note_unstarted(shared);
            return NoAnswer::Failed;
        }
        if !is_due {
            shared.forget(job.stored);
            return NoAnswer::NoHandler;
        }
        if is_in_leave {
            job.keep_queued();
        }
        self.running.update(|running| running + 1);
        let exit = if is_last_job {
            self.invoke_last_job(shared, &mut job).await
        } else {
            self.invoke(shared, &mut job).await
        };
        self.running.update(|running| running - 1);
        let (reason, is_finished) = match exit {
            Exit::Outlived => return NoAnswer::Failed,
            Exit::Success(reason) => (reason, true),
            // A job may have needed the agent, or a service that is stopping.
            Exit::Failure(reason) => (reason, !is_last_job),
            Exit::Killed => (NoAnswer::Failed, false),
        };
        if !is_finished && job.can_retry(shared) {
            job.retry_after_restart(shared);
        } else {
            shared.forget(job.still_queued);
            shared.forget(job.stored);
        }
        reason
    }

    async fn is_due(&self, shared: &Shared, event: &Arc<Event>) -> bool {
        if *shared.stop.borrow() {
            return false;
        }
        // For other events, the owner was found before the run was scheduled.
        if matches!(**event, Event::Query { .. }) && !self.answers(shared, event).await {
            return false;
        }
        match &self.spec.file {
            Some(file) => directory::is_written(file).await,
            None => true,
        }
    }

    async fn invoke_last_job(&self, shared: &Shared, job: &mut Job) -> Exit {
        shared.leave.note_start();
        let ended = self.invoke(shared, job).await;
        shared.leave.note_exit();
        ended
    }

    async fn invoke(&self, shared: &Shared, job: &mut Job) -> Exit {
        let event = &*Arc::clone(&job.event);
        let command = self.spec.script.as_str();
        // Read at the start of the script, because the tags may have changed while the event waited.
        let mut variables = environment::variables(event, &shared.name, &shared.tags.borrow());
        variables.extend(shared.way_in.variables().chain(lasting_tmpdir()));
        let script = Script {
            command,
            shell: self.spec.shell,
            variables,
            input: environment::input(event),
            time_limit: self.spec.rule.timeout.or(shared.time_limit.get()),
            keep: match event {
                Event::Query { .. } => Keep::Whole(STREAM_ANSWER_MAX),
                _ => Keep::Last(HANDLER_OUTPUT),
            },
            complaints_apart: false,
        };
        let started = |process| {
            // All that the next agent does for the script of a query is to enforce its timeout.
            if script.time_limit.is_some() || !matches!(event, Event::Query { .. }) {
                job.store(shared, Stage::Started(process));
            }
        };
        let begun = Instant::now();
        let outcome = script::run_as_handler(&script, shared.stopped(), started).await;
        if outcome.result == Err(Failure::Stopped) {
            let fate = if survivor::is_init() {
                "is killed with the container"
            } else {
                "continues without the agent"
            };
            info!(target: "agent", "Script '{command}' is still running, and {fate}");
            return Exit::Outlived;
        }
        self.log_output(event, &outcome);
        self.log_result(event, &outcome, begun.elapsed());
        match &outcome.result {
            Ok(()) => {
                count(&self.done);
                self.failing_since.set(None);
                Exit::Success(self.respond(&shared.node, event, outcome).await)
            }
            Err(failure) => {
                count(match failure {
                    Failure::TimeLimit(_) => &self.ended,
                    _ => &self.failed,
                });
                let said = outcome.last_words();
                error!(target: "agent", "Error invoking script '{command}': {failure}{said}");
                self.note_failure(format!("{failure}{said}"));
                if matches!(failure, Failure::Signal(signal) if STOP_SIGNALS.contains(signal)) {
                    return Exit::Killed;
                }
                Exit::Failure(match *failure {
                    Failure::Status(status) | Failure::NotRunnable { status, .. } => {
                        NoAnswer::ExitStatus(status)
                    }
                    Failure::TimeLimit(_) => NoAnswer::TimedOut,
                    _ => NoAnswer::Failed,
                })
            }
        }
    }

    fn note_failure(&self, reason: String) {
        let now = clock::now();
        self.failing_since.update(|since| since.or(Some(now)));
        self.last_failure.replace(Some((now, reason)));
    }

    /// Counts a run of the last agent that was not allowed to finish.
    pub(super) fn note_ended(&self, reason: &str) {
        count(&self.ended);
        self.note_failure(reason.to_owned());
    }

    /// Records that this host has handled a user event. The payload and the output may contain secrets.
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
        let start = outcome.output.len().saturating_sub(HANDLER_OUTPUT);
        let shown = script::text(outcome.output.get(start..).unwrap_or_default());
        // The log accepts this many lines at once. The rest of a long output becomes one line.
        for line in shown.trim_end().splitn(SHOWN_LINES, '\n') {
            debug!(target: "agent", "Event '{}' script output: {line}", kind(event));
        }
        // The output for a query is the answer, which is not truncated.
        if !matches!(event, Event::Query { .. }) && outcome.written > HANDLER_OUTPUT as u64 {
            warn!(
                target: "agent",
                "Script '{}' generated {} bytes of output, truncated to {HANDLER_OUTPUT}",
                self.spec.script, outcome.written
            );
        }
    }

    /// Answers a query with the script's output, unless the output is empty. Returns the same as [`Handler::run`]:
    /// the node refuses an answer to an open query only for its size.
    async fn respond(&self, node: &Handle, event: &Event, outcome: Outcome) -> NoAnswer {
        let (Event::Query { ltime, id, name, .. }, 1..) = (event, outcome.written) else {
            return NoAnswer::NoOutput;
        };
        let refused = if outcome.written > STREAM_ANSWER_MAX as u64 {
            Some(format!(
                "script '{}' generated {} bytes of output, but a response is limited to {STREAM_ANSWER_MAX}",
                self.spec.script, outcome.written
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
            count(&self.unsent);
            warn!(target: "agent", "Failed to respond to query 'query: {name}': {reason}");
        }
        NoAnswer::TooLarge
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{Cluster, TestHost, member_event, query, spec, user_event};
    use crate::logged::Lines;

    #[tokio::test(flavor = "local")]
    async fn a_running_script_is_stored_if_the_next_agent_has_to_wait_for_it_or_end_it() {
        for (event, timeout, is_stored) in [
            (user_event(1), None, true),
            (member_event(), None, true),
            (query(), Some("1m"), true),
            (query(), None, false),
        ] {
            let host = TestHost::start("a", Cluster::Single, &[]).await;
            let mut slow = json!({"command": host.slow_command()});
            if let Some(timeout) = timeout {
                slow["timeout"] = timeout.into();
            }
            host.reload(&[&spec(slow)]);
            host.deliver(&event).await;
            host.slow_command_started().await;
            let stored = host.stored();
            let has_process = matches!(stored[..], [Stage::Started(Some(_))]);
            assert_eq!(has_process, is_stored, "{event:?}, {timeout:?}: {stored:?}");
            host.stop().await;
        }
    }

    #[tokio::test(flavor = "local")]
    async fn the_log_warns_only_of_output_that_is_lost() {
        for (event, bytes, warnings) in [
            (user_event(1), HANDLER_OUTPUT, 0),
            (user_event(1), HANDLER_OUTPUT + 1, 1),
            (query(), HANDLER_OUTPUT + 1, 0),
        ] {
            let lines = Lines::with("bytes of output, truncated");
            let talker = spec(json!({"command": format!("printf %{bytes}s x")}));
            let host = TestHost::start("a", Cluster::Single, &[&talker]).await;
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
