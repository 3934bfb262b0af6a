//! Logs the runs that this host skips although it may be expected to execute them. One fault can cost
//! hundreds, so they are summarised in one log line for each reason.
//!
//! See [`crate::events`] for the terms *run*, *once job* and *owner*.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::sleep;
use tracing::warn;

use super::Handler;
use crate::events::filter::event_kind_name;
use fyrd_core::escape::escaped;
use fyrd_core::serf::Event;
use fyrd_runtime::panics::isolate_task;

/// How long skipped jobs are collected before they are logged. It covers the default coalescing period.
const LOG_DELAY: Duration = Duration::from_secs(4);

/// The maximum number of jobs that one log line names.
const MAX_JOBS_PER_LINE: usize = 20;

/// The reason why this host skips a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SkipReason {
    /// The event of a once job was sent while this host was out of the cluster.
    SentWhileAbsent,
    /// This host is isolated and cannot keep a once job until that ends: too many jobs wait, or the handler
    /// was removed.
    Isolated,
    NoQuorum,
    /// The agent is shutting down. The once job stays in the snapshot, and runs after the restart.
    Postponed,
    /// The agent is shutting down, and cannot store the once job in a snapshot.
    Dropped,
    /// Like `Dropped`, for any other run.
    Shutdown,
    /// The handler's file was missing or could not run when the run was due.
    FileMissing,
    /// The handler was removed, or stopped matching the event, while that was held for coalescing or waited for
    /// the handler's file.
    NoLongerMatches,
}

impl SkipReason {
    /// The reason in the result of a run.
    pub fn as_str(self) -> &'static str {
        match self {
            SkipReason::SentWhileAbsent | SkipReason::Isolated => "the host was out of contact",
            SkipReason::NoQuorum => "no quorum",
            SkipReason::Postponed | SkipReason::Dropped | SkipReason::Shutdown => "the agent stopped",
            SkipReason::FileMissing => "the handler's file was missing",
            SkipReason::NoLongerMatches => "the handler was removed or changed",
        }
    }
}

/// The skipped runs that have not been logged yet.
#[derive(Debug, Default)]
pub(super) struct SkippedJobs {
    by_reason: RefCell<BTreeMap<SkipReason, JobSummary>>,
    /// The number of runs from before the restart whose handler is gone, by the handler's label.
    unconfigured: RefCell<BTreeMap<String, usize>>,
}

#[derive(Debug, Default)]
struct JobSummary {
    count: usize,
    names: Vec<String>,
}

impl SkippedJobs {
    /// Records a skipped run, to be logged after a delay.
    pub fn record(self: &Rc<Self>, reason: SkipReason, handler: &Handler, event: &Event) {
        let mut skipped = self.by_reason.borrow_mut();
        if skipped.is_empty() {
            let this = Rc::clone(self);
            spawn_local(isolate_task("a log summary", async move {
                sleep(LOG_DELAY).await;
                this.flush_to_log();
            }));
        }

        let jobs = skipped.entry(reason).or_default();
        jobs.count += 1;
        if jobs.names.len() < MAX_JOBS_PER_LINE {
            let label = &handler.id.label;
            jobs.names.push(format!("'{label}' for {}", describe(event)));
        }
    }

    /// Records a run whose handler is gone, for the next [`SkippedJobs::flush_to_log`].
    pub fn record_unconfigured(&self, label: &str) {
        *self
            .unconfigured
            .borrow_mut()
            .entry(label.to_owned())
            .or_default() += 1;
    }

    pub fn flush_to_log(&self) {
        for (label, count) in self.unconfigured.take() {
            warn!(target: "agent", "Dropping queued runs of handler '{label}', which is no longer configured: {count}");
        }
        for (reason, JobSummary { count, names }) in self.by_reason.take() {
            let more = if count > names.len() { ", ..." } else { "" };
            let (what, advice) = message_and_advice(reason);
            warn!(target: "agent", "{what}: {count} ({}{more}). {advice}", names.join(", "));
        }
    }
}

fn describe(event: &Event) -> String {
    match event {
        Event::User { name, ltime, .. } => format!("event '{}' (Lamport time {ltime})", escaped(name)),
        _ => event_kind_name(event).to_owned(),
    }
}

/// The log message for a reason, and the advice for the operator.
fn message_and_advice(reason: SkipReason) -> (&'static str, &'static str) {
    const CHECK: &str = "If no other host has run them, send the events again";
    const RESEND: &str = "If this host needs them, send the events again";
    match reason {
        SkipReason::SentWhileAbsent => (
            "Skipping once jobs that were sent while this host was out of the cluster",
            "Another host has run them, unless the members still listed this host as alive",
        ),
        SkipReason::Isolated => (
            "Skipping once jobs that cannot wait until this host is in contact with its cluster",
            CHECK,
        ),
        SkipReason::NoQuorum => ("Skipping once jobs that have no quorum", CHECK),
        SkipReason::Postponed => (
            "Keeping once jobs that could not start before the shutdown",
            "They run when this agent starts again. If it will not, send the events again",
        ),
        SkipReason::Dropped => (
            "Dropping once jobs that could not start before the shutdown",
            CHECK,
        ),
        SkipReason::Shutdown => (
            "Dropping queued runs that could not start before the shutdown",
            "Only runs for user events and for departed members survive a restart, and only with a working snapshot",
        ),
        SkipReason::FileMissing => (
            "Dropping queued runs whose handler file is missing or cannot run",
            RESEND,
        ),
        SkipReason::NoLongerMatches => (
            "Dropping queued runs whose handler was removed or no longer matches",
            RESEND,
        ),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::events::handlers::test_host::{
        ClusterState, TestHost, handler_spec, member_event, user_event,
    };
    use crate::events::standby::STANDBY_JOBS_MAX;

    /// Takes the skipped jobs that have not been logged: each reason, its number of jobs, and how many are
    /// named.
    fn take_skipped(host: &TestHost) -> Vec<(SkipReason, usize, usize)> {
        let skipped = host.handlers.shared.skipped_jobs.by_reason.take().into_iter();
        skipped
            .map(|(reason, jobs)| (reason, jobs.count, jobs.names.len()))
            .collect()
    }

    #[tokio::test(flavor = "local")]
    async fn once_run_skipped_for_lack_of_a_quorum_is_logged() {
        let job = handler_spec(json!({"command": "true", "once": "majority"}));
        let host = TestHost::start("a", ClusterState::MostlyFailed, &[&job]).await;
        host.deliver(&member_event()).await;
        host.deliver(&user_event(1)).await;
        assert_eq!(
            (host.settle().await, take_skipped(&host)),
            (0, vec![(SkipReason::NoQuorum, 1, 1)])
        );
        assert_eq!(host.handlers.statistics()[&job.text].dropped, 1);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn log_line_counts_all_skipped_runs_but_names_only_a_limited_number() {
        let job = handler_spec(json!({"command": "true", "once": "yes"}));
        let host = TestHost::start("a", ClusterState::Unreachable, &[&job]).await;
        for ltime in 1..=STANDBY_JOBS_MAX + 30 {
            host.deliver(&user_event(ltime as u64)).await;
        }
        assert_eq!(
            take_skipped(&host),
            [(SkipReason::Isolated, 30, MAX_JOBS_PER_LINE)]
        );
        assert_eq!(host.stored_stages().len(), STANDBY_JOBS_MAX);
        host.reload(&[]);
        assert_eq!(
            take_skipped(&host),
            [(SkipReason::Isolated, STANDBY_JOBS_MAX, MAX_JOBS_PER_LINE)]
        );
        assert_eq!(host.stored_stages(), []);
        host.stop().await;
    }

    #[tokio::test(flavor = "local")]
    async fn shutdown_logs_postponed_runs_of_once_handlers_only() {
        let plain = handler_spec(json!({"command": "true"}));
        let job = handler_spec(json!({"command": "true job", "once": "yes"}));
        let host = TestHost::start("a", ClusterState::Unreachable, &[&plain, &job]).await;
        assert!(host.handlers.begin_shutdown());
        host.deliver(&user_event(1)).await;
        host.handlers.drain_deferred_jobs();
        assert_eq!(take_skipped(&host), [(SkipReason::Postponed, 1, 1)]);
        host.stop().await;
    }
}
